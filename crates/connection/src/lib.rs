//! AMQP client connections: from bytes on a socket to ops for the shards, and back.
//!
//! `Session` holds the protocol logic. It takes bytes, events and the time, and fills an outbox and batches of ops. The
//! task in `task.rs` owns the socket, reads when the session has capacity, and writes the outbox. Connections start at
//! the [`Acceptor`].
//!
//! `Session::input` decodes frames. For a publish, `publish.rs` copies the message into the turn's buffer
//! (`shards::Staging`), routes it and stages one op per shard. The batches are sent at the end of the turn. Shards
//! respond with events: `consume.rs` encodes deliveries, and `confirms.rs` turns completed batches into publisher
//! confirms.
//!
//! AMQP 1.0 clients use the same session through the adapter in `amqp10/`. The stream protocol has its own crate,
//! `stream-connection`.
//!
//! The session never blocks. A method that needs a shard's reply leaves a `channel::Pending`, and the channel processes
//! no more frames until the reply arrives. Publishes and acknowledgements never wait for a reply.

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
mod interceptors;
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
