//! A node's storage: the write-ahead log, segments, snapshots and their recovery. This crate knows groups, indexes and
//! bytes, but not AMQP or Raft.
//!
//! # Usage
//!
//! [`Store::open`] locks and recovers a data directory. It returns the [`Log`] with its [`Writer`], the [`Segments`]
//! and the [`Snapshots`]. A shard uses them as follows; `tests/copy_out_power_loss.rs` is a small, complete example.
//!
//! 1. Submit entries and hard state with [`Log::submit`]. All groups share the writer. Each of its turns writes all
//!    pending submissions as one frame, syncs once, and reports the locations to each group ([`Completion`]).
//! 2. When applying an entry, keep each body's [`Location`] instead of the body. Call [`Log::retain`] on enqueue and
//!    [`Log::release`] when the message is settled.
//! 3. Periodically store a snapshot ([`Snapshots::store`]) and compact the log up to it ([`Operation::CompactTo`]). Log
//!    files that are no longer needed are recycled automatically.
//! 4. When [`Log::copy_out_due`] returns files, copy their live messages into segments ([`Segments::copy_out`]), update
//!    the queues, account for the copies ([`Segments::adopt`]) and release the old locations. Handle
//!    [`Segments::rewrite_due`] in the same way.
//! 5. At startup, load the snapshot and replay the later entries ([`Log::entries`]). Then locate each message by queue
//!    and sequence number, because locations in a snapshot can be stale. It is in the log if its file is not older than
//!    [`Log::oldest_file`], and otherwise in a segment ([`Segments::find`], [`Segments::runs`]). Retain the former and
//!    count the latter ([`Segments::recount`]). When all shards are done, [`Log::accounting_complete`] allows files to
//!    be deleted.
//!
//! # Full disks
//!
//! The next log file is prepared in advance, so [`Log::admission`] returns [`Admission::CriticalOnly`] while the writes
//! in flight still fit. From then on, propose only what frees space. A submission that does not fit fails with
//! [`StorageError::Full`], as do all later ones of its group until [`Log::resume`]. A small reserve remains for
//! critical submissions. A failed write or sync stops the log permanently.
//!
//! `docs/internals/storage.md` explains the design, and `docs/formats.md` specifies the formats.

pub mod aside;
mod bad_blocks;
mod cache;
mod codec;
mod error;
pub mod fs;
pub mod identity;
mod interval;
mod latencies;
pub mod log;
mod open_dirs;
mod pinned_dir;
pub mod segment;
mod sharing;
mod sim_fs;
mod sim_rng;
mod slow_sync;
pub mod snapshot;
mod store;
mod types;
pub mod varint;

pub use bad_blocks::{TolerantReader, is_read_error, read_checksummed, remove_obsolete};
pub use error::{Damage, StorageError};
pub use fs::{DiskFs, File, FileSystem, Listed, Lock};
pub use identity::Identity;
pub use interval::Interval;
pub use latencies::{LATENCY_BOUNDS_US, Latencies, LatencyCounts};
pub use log::{
    Admission, Completion, Entry, GroupStatus, Log, LogActivity, LogOptions, LogThreads, LogUsage, Operation, Placed,
    Recovered, StoredEntry, Submission, Tenant, TornTail, Turn, Verify, Writer, Written,
};
pub use pinned_dir::{check_data_dir, pin_data_dir, pin_directory};
pub use segment::{
    Alive, HEAD_BYTES, IndexRun, MAX_SHARED_BODIES, Message, NewMessage, RUN_BYTES, Run, SegmentBuilder,
    SegmentOptions, Segments, SegmentsRecovered, StoredBody, Survivor, Survivors,
};
pub use sharing::Sharing;
pub use sim_fs::{SECTOR_BYTES, SimFault, SimFs};
pub use sim_rng::SimRng;
pub use slow_sync::SlowSync;
pub use snapshot::{LoadedSnapshot, Snapshots};
pub use store::{Store, StoreOptions, StoreRecovered};
pub use types::{
    FileId, FileKind, FileNumber, FrameNumber, GroupId, Index, Location, QueueKey, SegmentNumber, Term, Ticket,
};
