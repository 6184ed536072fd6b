//! The codec of RabbitMQ's stream protocol, without I/O.
//!
//! # Protocol overview
//!
//! Both sides send *frames* ([`frame`]): a size, a command *key* and the command's version. A client identifies itself,
//! authenticates, negotiates the frame size and heartbeat (`tune`), and opens a virtual host. It can then create and
//! delete streams, declare *publishers* and *subscribe*. Publishers and subscriptions have a one-byte ID per
//! connection.
//!
//! Each published *entry* ([`publish`]) has a publishing ID, which is used for its confirm and, if the publisher has a
//! *reference*, for deduplication. An entry is a message or a batch, which may be compressed. The server stores entries
//! in *chunks* unchanged.
//!
//! A subscription receives whole chunks ([`chunk`]) and spends one *credit* for each. The client skips messages before
//! its requested offset. Among *single active consumers* with the same name, the server activates one with
//! `consumer-update`, and that consumer replies with its starting offset.
//!
//! [`request`] has the client's commands and [`answer`] the server's. Both can be encoded and decoded, so the server
//! and WarrenMQ's own clients share one codec.
//!
//! # Untrusted input
//!
//! Frame sizes are checked before the frames are read. Declared lengths and counts are validated and never used to
//! allocate. Lists and maps are read in place. The `stream_protocol` target in `fuzz/` tests these properties.
//!
//! This crate has no sockets, clock, users or streams; `stream-connection` has them. RabbitMQ specifies the protocol in
//! `deps/rabbitmq_stream/docs/PROTOCOL.adoc`.

#![forbid(unsafe_code)]

pub mod answer;
pub mod chunk;
pub mod client;
mod code;
pub mod frame;
pub mod publish;
pub mod read;
pub mod request;
#[cfg(test)]
mod request_tests;
pub mod write;

pub use code::Code;
pub use frame::{Frame, FrameDecoder, Key, TooLarge};
pub use read::{Malformed, Reader};
