//! Clients of the stream protocol, which publish to streams and read them, chunk by chunk.
//!
//! Such a connection has nothing of a `Session` but its socket: streams have no deliveries to settle, and a publisher's entries are not looked into.
//! What the bytes mean is in the crate `stream_protocol`, what a stream is in `stream`; how it is replicated is behind `StreamClient`.
//!
//! One task serves a client (`task.rs`). A turn of it takes what was confirmed, reads once, works off the frames, hands on what was published,
//! and puts chunks for subscriptions into the `Output`, from where they go to the socket without being copied. Commands that have to wait for
//! somebody (the metadata, a server that knows permissions) are awaited, and the connection does nothing else meanwhile, as with RabbitMQ.
//!
//! What holds a client up: a publisher is not read while more than 4 MiB of what it sent is not confirmed, or the disk alarm is on; a subscription gets as many chunks as
//! it has credit for, while less than `OUTPUT_HIGH` waits for the socket.

mod accept;
mod calls;
mod describe;
mod endpoints;
mod groups;
mod input;
mod opening;
mod output;
mod publishers;
mod single_active;
mod socket;
mod stream_client;
mod streaming;
mod subscriptions;
mod super_streams;
mod task;

pub use stream_client::store_offset;
pub use streaming::Streaming;
pub use super_streams::partitions_of;
