//! Stream storage: append-only logs of messages with retention.
//!
//! A [`Stream`] is this node's copy of a stream. Its replica appends committed messages in the same order on all nodes
//! ([`ChunkBuilder`], [`Stream::append`]), so offsets are identical. A [`Reader`] reads sequentially and waits at the
//! end. [`Streams`] holds all streams of a node.
//!
//! ```text
//! stream = segment files: 8-byte magic │ chunk │ chunk │ ...      each with a sparse index
//! chunk  = header (48 bytes) │ filter │ entries
//! entry  = u32 length │ AMQP 1.0 message                          or a batch, possibly compressed
//! ```
//!
//! Chunks are stored in the stream protocol's wire format, so they can be sent unchanged. Streams keep no messages in
//! memory and rely on the page cache.
//!
//! Appends are not synced. [`Stream::state`] returns a stream's position, and [`Streams::sync`] must be called before
//! that position is stored in a snapshot. After a crash, [`Streams::restore`] truncates the stream to that position,
//! and the write-ahead log replays the rest at the same offsets. `docs/formats.md` specifies the formats.
//!
//! This crate does not know about AMQP, the runtime or other nodes.

#![forbid(unsafe_code)]

mod backup;
mod bad_blocks;
mod chunk;
mod error;
mod files;
mod filter;
mod filter_space;
mod index;
mod open_files;
mod reader;
mod record;
mod repair;
mod restore;
mod retention;
mod scrub;
mod segment;
mod shared_files;
mod staging;
mod start;
mod stream;
mod streams;
mod tracking;
mod transfer;
mod unwritten;

pub use backup::StoredChunk;
pub use chunk::{Batch, ChunkBuilder, Entries, Entry, HEADER_BYTES, Header, MAX_ENTRIES};
pub use error::ReadError;
pub use filter::FilterSpec;
pub use reader::{ChunkRef, OffsetSpec, Reader};
pub use record::{Record, RecordBuilder};
pub use repair::{Defect, Patched, Supply, offset_after_chunks};
pub use scrub::{Finding, Scrub};
pub use start::STARTS_DIRECTORY;
pub use stream::{Settings, Status, Stream};
pub use streams::Streams;
pub use tracking::{MAX_REFERENCE_BYTES, State};
pub use transfer::{Arrived, ArrivingSegment, StreamCopy};
