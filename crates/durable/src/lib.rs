//! The on-disk representation of durable queues: log entries, snapshots and segments.
//!
//! Every durable change to a queue is an *entry*: a batch's messages with their target queues, or a turn's removals. A
//! replica in the `shards` crate applies the entry when it is committed.
//!
//! [`Store`] is the open data directory. [`entry`] and [`snapshot`] define the formats. `recovery` runs at startup,
//! [`moving`] copies live messages out of old log files, and `salvage` handles corruption on a single node.
//! In a cluster, [`stored`] and [`catch_up`] let replicas exchange messages, and [`rejoin`] replaces corrupt Raft state.

mod annotations;
mod aside;
mod batch_results;
mod block_spool;
mod capture;
pub mod catch_up;
pub mod entry;
mod entry_reading;
#[doc(hidden)]
pub mod fuzzing;
mod looking;
pub mod moving;
mod output_path;
mod reader;
mod recovery;
pub mod rejoin;
mod repair;
mod runs;
mod salvage;
pub mod shared_copy;
mod sharing;
pub mod snapshot;
mod spill;
mod spool;
pub mod stamps;
mod store;
pub mod stored;

pub use annotations::annotations;
pub use aside::{FoundMessage, message_to_exact_json, message_to_json, read_aside};
pub use batch_results::{BatchId, BatchResult, BatchResults, RemovalStatus};
pub use block_spool::{BlockSpool, SharedBlocks};
pub use capture::{Capture, CaptureError, CapturedQueue};
pub use looking::read_to_look;
pub use moving::{Files, Guard, Moved};
pub use output_path::check_output_path;
pub use reader::Reader;
pub use recovery::{Lost, Recovered, account, replay, replay_own, replay_replica, retain};
pub use repair::repaired;
pub use runs::Runs;
pub use salvage::{Orphan, follower_settings, orphans, saved_queues};
pub use spill::{Spill, remove_spill_files};
pub use spool::Spool;
pub use stamps::{stamp_of, timestamp_of};
pub use storage::pin_data_dir;
pub use store::{
    HANDOVER, HANDOVER_INCOMPLETE, HISTORY, LAST_BACKUP, METADATA, Store, TRANSFER_DIRECTORY, TRUNCATED,
    abandon_repair, begin_leaving, cancel_leaving, complete_emptying, dismiss, dismissal, erase, for_each_entry,
    for_each_readable_entry, forget_dismissal, give_up_wiped_identity, group_shard, has_grown, has_left_cluster,
    is_awaiting_nodes, is_founded_on_empty_disk, is_leaving, is_repairing, is_unused, mark_awaiting_nodes,
    mark_founded_on_empty_disk, mark_grown, mark_left_cluster, open_snapshots, reasons_to_keep_data, retire,
    retired_files, shard_group, stored_node_id,
};
