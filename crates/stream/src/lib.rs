//! Streams on disk: logs of messages that are read again and again, and end at their beginning.
//!
//! A [`Stream`] is one on this node. The replica that replicates it appends what is committed, in the same order on all nodes ([`ChunkBuilder`],
//! [`Stream::append`]), so that all have the same offsets. A [`Reader`] goes through it and waits at its end. [`Streams`] has all of a node.
//!
//! ```text
//! stream = segments, each a file: 8 bytes of magic │ chunk │ chunk │ ...      and beside it a sparse index
//! chunk  = header (48 bytes) │ filter │ data: entries, one behind the other
//! entry  = u32 length │ message, as AMQP 1.0 encodes it              or a batch of several messages, compressed perhaps
//! ```
//!
//! A chunk has the form in which subscribers of the stream protocol get it, so it goes to their sockets as it lies there. Nothing of a stream is in
//! memory: what was just written is in the system's cache.
//!
//! Files are written without a sync of their own. [`Stream::state`] says how far a stream is; before that is stored, so that a log may forget
//! what it has, [`Streams::sync`] makes the files last. After a crash [`Streams::restore`] cuts off what is behind that point: it comes again from the log, to the
//! same offsets. The formats are drawn in `docs/formats.md`.
//!
//! This crate knows no AMQP but for the length of a message, no runtime, and no other node.

#![forbid(unsafe_code)]

mod chunk;
mod error;
mod files;
mod filter;
mod index;
mod reader;
mod record;
mod repair;
mod restore;
mod retention;
mod segment;
mod stream;
mod streams;
mod tracking;
mod transfer;
mod unwritten;

pub use chunk::{Batch, ChunkBuilder, Entries, Entry, HEADER_BYTES, Header, MAX_ENTRIES};
pub use error::ReadError;
pub use filter::FilterSpec;
pub use reader::{ChunkRef, OffsetSpec, Reader};
pub use record::{Record, RecordBuilder};
pub use repair::{Defect, Patched};
pub use stream::{Settings, Status, Stream};
pub use streams::Streams;
pub use tracking::{MAX_REFERENCE_BYTES, State};
pub use transfer::{Arrived, ArrivingSegment, StreamCopy};
