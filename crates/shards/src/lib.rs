//! The queue engine: the tasks that own queues, in memory or replicated.
//!
//! [`Shards`] is how they are reached, [`Staging`] how a publisher gathers batches for them.
//!
//! A durable shard is a group of replicas. Each node has a `Replica` of it, which applies what is committed. One of them leads, and decides which
//! consumer gets what. The others are *forwarders* for the clients that they have: they send the clients' batches to the leader, and what the leader says
//! back to the clients. Queues in memory have one leader for life, the node where they were made; other nodes reach them in the same way
//! ([`RemoteTransientQueues`]).
//!
//! Batches are numbered within a run of their node, and an entry of the log says which it contains. A batch that is not done when the leader changes is
//! sent again, and takes effect once.

mod catching_up;
pub mod convert;
mod entry_builder;
mod forwarded_clients;
mod forwarder;
mod full_log;
mod inline;
mod keeper;
mod leading;
mod letters;
mod link_credits;
mod local_shard;
mod places;
mod queue_settings;
mod refusals;
mod remote_transient_queues;
mod replica;
pub mod replica_snapshot;
mod routes;
mod routing_keys;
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

pub use inline::start_replica;
pub use keeper::LogKeeper;
pub use letters::{DeadLetterInput, PendingDeadLetter};
pub use local_shard::run_local_shard;
pub use places::Place;
pub use remote_transient_queues::RemoteTransientQueues;
pub use routes::{Route, RouteCache, Versions};
pub use routing_keys::{sender_selected, split_envelope, without_bcc};
pub use shards::{ShardSettings, Shards};
pub use staging::{OWN_BUFFER_BYTES, Record, Sent, Staging};
pub use streams::keep_streams;
pub use turns::{PUBLISH_NUMBER_BITS, Turn, Turns};
