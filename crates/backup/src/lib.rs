//! The backup format, and the commands `warrenmq backup` and `warrenmq restore`.
//!
//! A backup is a [`Manifest`] and blocks of messages ([`block`]), stored as checksummed frames ([`frame`]). The commands exchange the
//! same frames with a node over its control socket ([`protocol`]). The node's side is in the `admin` crate. `docs/formats.md` specifies
//! the format.
//!
//! This crate does not know about the write-ahead log, shards or the configuration.

mod arguments;
pub mod block;
mod create;
pub mod definitions;
mod directory;
pub mod frame;
mod json_lines;
mod manifest;
mod progress;
pub mod protocol;
mod restore;
mod restore_records;
mod retained;
mod source;
#[cfg(test)]
mod tests;
mod verify;

pub use arguments::{BackupArgs, Connect, NodeArgs, RestoreArgs};
pub use create::{export, lower_priority, run as backup};
pub use manifest::{Manifest, Missing, QueueEntry, QueueKind, Ranges};
pub use restore::{PartlyMerged, merge, run as restore};
pub use retained::{MAX_RETAINED_BYTES, RetainedMessage};
