//! The queue engine: the tasks that own in-memory and replicated queues.
//!
//! [`Shards`] provides access to them, and publishers collect their batches in a [`Staging`].
//!
//! A durable shard is a Raft group. Each node that stores it has a `Replica`, which applies committed entries. The leader assigns
//! messages to consumers. The other nodes are *forwarders*: they send their clients' batches to the leader and pass its
//! events back. An in-memory queue is always led by the node where it was declared, and other nodes reach it in the
//! same way.
//!
//! Batches are numbered within an incarnation of their node, and each log entry names the batches that it contains. A
//! batch that is pending during a leader change is resent and takes effect once.

mod capture;
mod catch_up;
mod clients;
mod connections;
mod context;
pub mod discarded;
mod early_deletions;
mod environment;
mod fetch;
mod former_replicas;
mod forwarder;
mod integrity;
mod keeper;
mod leader;
mod lease_check;
mod memory;
mod publish_name;
mod rate_limit;
mod read_barrier;
mod repeated;
mod replica;
pub mod replica_snapshot;
mod replica_state;
mod routing_keys;
mod saved_at_recovery;
mod saved_partial_copy;
mod saved_replica;
mod settings_gate;
mod shards;
mod staging;
mod streams;
mod task;
#[cfg(test)]
mod test_support;

pub use capture::PinnedFiles;
pub use context::body_cache::{BodyCache, run_eviction};
pub use context::integrity_state::{Corruption, Integrity, IntegrityCounts, IntegritySettings};
pub use context::loss_record::Loss;
pub use context::outages::Outages;
pub use context::outdated_replicas::watch_replica_lag;
pub use context::places::Place;
pub use context::{PendingDeadLetter, ShardContext, ShardSettings};
pub use fetch::streams::protocol::{FetchedChunks, StreamLookup, StreamRead};
pub use fetch::streams::{
    await_stream_offset, fetch_stream_chunks, look_up_in_stream, status_of_stream, stream_statuses,
};
pub use integrity::scrubber::{ScrubReport, scrub};
pub use integrity::start_integrity_tasks;
pub use keeper::LogKeeper;
pub use lease_check::LeaseCheck;
pub use publish_name::{PUBLISH_NUMBER_BITS, REASON_UNKNOWN};
pub use routing_keys::{sender_selected, split_envelope, without_bcc};
pub use saved_at_recovery::save_messages_at_risk;
pub use saved_partial_copy::save_partial_copy;
pub use saved_replica::{save_replica, save_unapplied};
pub use shards::{Shards, add_shards, close_replica, open_replica, start_memory_shards, start_replica};
pub use staging::routes::{Route, RouteCache, Versions};
pub use staging::turns::{Turn, Turns};
pub use staging::{OWN_BUFFER_BYTES, Record, Sent, Staging};
pub use streams::convert;
pub use streams::retention::keep_streams;
