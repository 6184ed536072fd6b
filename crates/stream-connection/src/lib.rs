//! Client connections of the stream protocol.
//!
//! These connections do not use a `Session`, because streams have no deliveries to settle and published entries are not
//! parsed. The `stream_protocol` crate has the codec, `stream` has the storage, and `StreamClient` hides replication.
//!
//! One task serves each client (`task.rs`). A turn collects confirms, reads once, handles the frames, submits the
//! publishes, and adds chunks to the `Output`, which writes them without copying. A command that waits for the metadata
//! or an authorization backend pauses the whole connection, as in RabbitMQ.
//!
//! A publisher is not read while it has more than 4 MiB unconfirmed, or during a disk alarm. A subscription receives
//! chunks while it has credit and less than `OUTPUT_HIGH` is waiting for the socket.

mod accept;
mod calls;
mod describe;
mod endpoints;
mod groups;
mod input;
mod opening;
mod output;
mod publish_budget;
mod publish_lease;
mod publishers;
mod queries;
mod remote_reader;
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
