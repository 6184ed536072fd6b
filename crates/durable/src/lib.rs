//! What durable queues have on disk: log entries, snapshots and segments.
//!
//! What changes a queue for good is an *entry*: the messages of a batch with the queues they go to, or the removals of a turn. A replica (crate `shards`)
//! applies it when it is committed.
//!
//! [`Store`] is the open data directory, [`entry`] the format of entries, [`snapshot`] that of the state which lets the log forget them. `recovery` is what
//! happens at a start, [`moving`] how messages leave old files, and `salvage` what becomes of damage.

mod annotations;
mod aside;
pub mod entry;
#[doc(hidden)]
pub mod fuzzing;
mod looking;
pub mod moving;
mod reader;
mod recovery;
mod repair;
mod salvage;
pub mod snapshot;
pub mod stamps;
mod store;

pub use annotations::annotations;
pub use aside::{FoundMessage, read_aside};
pub use looking::read_to_look;
pub use moving::{Files, Guard, Moved};
pub use reader::Reader;
pub use recovery::{Lost, Recovered, account, replay, replay_own, replay_replica};
pub use repair::repaired;
pub use salvage::{Orphan, follower_settings, orphans, saved_queues};
pub use stamps::{stamp_of, timestamp_of};
pub use store::{
    HISTORY, METADATA, Store, erase, for_each_entry, has_grown, is_leaving, is_unused, mark_grown, mark_leaving,
    open_snapshots, shard_group,
};
