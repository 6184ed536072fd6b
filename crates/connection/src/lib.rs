//! Client connections: from bytes on a socket to ops for the shards, and back.
//!
//! `Session` is the rules: it is given bytes, events and the time, and fills an outbox and batches of ops. It knows no socket.
//! The task around it (`task.rs`) owns the socket, reads when the session can take more, and writes the outbox. It begins at the [`Acceptor`].
//!
//! The way of a publish: `Session::input` decodes frames; `publish.rs` copies envelope, properties and body into the turn's buffer
//! (`shards::Staging`), routes, and stages an op per shard; at the end of the turn the batches go to the shards.
//! A shard's answer comes as an `Event`: deliveries are encoded at once (`consume.rs`), the end of a batch becomes
//! publisher confirms (`confirms.rs`).
//!
//! Clients of AMQP 1.0 use the same session through `amqp10/`, which says in their words what handlers answer. Those of the stream protocol have a connection of their own
//! kind, in the crate `stream-connection`.
//!
//! Nothing here waits. A method whose answer comes from a shard leaves a `channel::Pending` behind, and the channel takes nothing
//! more from the socket until the answer is there; publishes and acks are never answered and so never wait.

mod acceptor;
mod alarms;
mod amqp10;
mod announce;
mod changes;
mod channel;
mod channel_tally;
mod client;
mod close;
mod confirms;
mod consume;
mod content;
mod describe;
mod direct;
mod direct_reply;
mod event_publisher;
mod exchange_methods;
mod fan_out;
mod handshake;
mod local;
mod methods;
mod moving;
mod permissions;
mod publish;
mod publish_run;
mod queue_methods;
mod recent_history;
mod renewal;
mod replies;
mod routed_tally;
mod session;
mod settle;
mod socket;
mod stale_deliveries;
mod stream_consumer;
mod task;
mod timeouts;
mod trace;
mod transaction;
mod unacked;

pub use acceptor::Acceptor;
pub use client::{AckMode, Client, Got, MAX_GOT_BYTES, NewExchange, NewQueue};
pub use direct::Refusal;
pub use event_publisher::publish_events;
pub use handshake::server_properties;
pub use local::LocalConnection;
pub use socket::Pipe;
