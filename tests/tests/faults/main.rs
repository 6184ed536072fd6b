//! What a node survives: kills, power failures, full and failing disks, damage, malformed input.
//!
//! One program for all of them: each program is linked by itself, with all that clients need.

mod churn;
mod costly_patterns;
mod damage;
mod disk_full;
mod durability;
mod failed_sync;
mod fanout;
mod input_limits;
mod lost_metadata;
mod malformed_input;
mod old_data;
mod power_failure;
mod refusals;
mod replaced_files;
mod restarts;
mod shortages;
mod waiting;
