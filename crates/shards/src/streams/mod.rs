//! Streams in durable shards.
//!
//! A stream's [`queue::Machine`] tracks only its consumers. Each replica appends the messages to the stream's own files, and a
//! consumer reads the files on its node. A node without a replica reads from another node (`fetch/streams/`).

pub(crate) mod appends;
pub mod convert;
pub(crate) mod retention;
pub(crate) mod states;
