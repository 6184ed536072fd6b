//! The queue engine: the tasks that own in-memory and replicated queues.
//!
//! [`Shards`] provides access to them, and publishers collect their batches in a [`Staging`].
//!
//! A durable shard is a Raft group. Each node has a `Replica`, which applies committed entries. The leader assigns
//! messages to consumers. The other nodes are *forwarders*: they send their clients' batches to the leader and pass its
//! events back. An in-memory queue is always led by the node where it was declared, and other nodes reach it in the
//! same way ([`RemoteTransientQueues`]).
//!
//! Batches are numbered within an incarnation of their node, and each log entry names the batches that it contains. A
//! batch that is pending during a leader change is resent and takes effect once.

mod body_cache;
mod capture;
mod catch_up_space;
mod catching_up;
pub mod convert;
mod credits;
mod dead_letter_sources;
pub mod discarded;
mod disk;
mod entry_builder;
mod fetch;
mod forwarded_clients;
mod forwarder;
mod full_log;
mod held_inputs;
mod idempotence;
mod incremental;
mod inline;
mod integrity;
mod keeper;
mod leading;
mod lease_check;
mod letters;
mod local_shard;
mod manifest;
mod places;
mod queue_settings;
mod rate_limit;
mod refusals;
mod remote_transient_queues;
mod repair;
mod replica;
pub mod replica_snapshot;
mod routes;
mod routing_keys;
mod scrubber;
mod sequence_set;
mod settings_gate;
mod shard_connections;
mod shards;
mod staging;
mod stream_appends;
mod stream_barrier;
mod stream_repair;
mod stream_states;
mod stream_transfer;
mod streams;
mod transfer;
mod turns;

pub use body_cache::{BodyCache, run_eviction};
pub use capture::PinnedFiles;
pub use inline::start_replica;
pub use integrity::{Corruption, Integrity, IntegrityCounts, IntegritySettings, start_integrity_tasks};
pub use keeper::LogKeeper;
pub use lease_check::LeaseCheck;
pub use letters::PendingDeadLetter;
pub use local_shard::run_local_shard;
pub use places::Place;
pub use remote_transient_queues::RemoteTransientQueues;
pub use routes::{Route, RouteCache, Versions};
pub use routing_keys::{sender_selected, split_envelope, without_bcc};
pub use scrubber::ScrubReport;
pub use shards::{ShardSettings, Shards};
pub use staging::{OWN_BUFFER_BYTES, Record, Sent, Staging};
pub use streams::keep_streams;
pub use turns::{PUBLISH_NUMBER_BITS, Turn, Turns};
