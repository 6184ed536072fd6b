//! The exchange between the commands and a node, after the control socket has accepted [`BACKUP`] or [`RESTORE`].
//!
//! ```text
//! backup:   command → previous manifest or null    node → manifest, blocks, missing if any, end    command → Stored    node → Report
//! restore:  command → RestorePlan    node → Report    command → blocks, end    node → Report
//! ```
//!
//! The node can send an error frame in place of any frame, and then closes the connection. The backup command can send one at any
//! time, which cancels the backup.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{Manifest, QueueEntry};

/// The control socket command that starts a backup.
pub const BACKUP: &str = "backup_v1";
/// The control socket command that starts a restore.
pub const RESTORE: &str = "restore_v1";

/// Reports that a backup is complete and synced.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Stored {
    /// The size of the whole backup, including the files of earlier backups that it uses.
    pub bytes: u64,
}

/// What a restore does with a queue or stream that already has messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
pub enum IfExists {
    /// Change nothing, and list the conflicts.
    Fail,
    /// Leave the queue unchanged. Also applies to an empty queue that has consumers.
    Skip,
    /// Add the messages after the existing ones. Not for streams.
    Append,
    /// Delete its messages first, and keep its bindings. Also overwrite users, permissions, policies and parameters that differ,
    /// except active shovels and federation upstreams.
    Replace,
    /// Append where that is possible, and report the other queues as problems. No definition is overwritten, and none is
    /// added that affects existing queues or users.
    Merge,
}

/// What a restore is going to send.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RestorePlan {
    /// The selected definitions and queues.
    pub manifest: Manifest,
    /// The action for queues that have messages.
    pub if_exists: IfExists,
    /// The messages come from JSON input. Their target must exist, and can be a queue or a stream.
    pub is_import: bool,
    /// The node only reports what it would do.
    pub is_dry_run: bool,
    /// The command names queues, so the definitions have a virtual host only in case it is missing.
    #[serde(default)]
    pub selects_queues: bool,
    /// The restore grants no access, not even to the default users of a new virtual host.
    #[serde(default)]
    pub omits_users: bool,
    /// A definitions document with all policies of the backup, selected or not. It is null for an import and from earlier releases.
    #[serde(default)]
    pub policies: serde_json::Value,
    /// The length of the largest block.
    pub largest_block: u32,
    /// The size of each queue's messages, by its ID. Commands of earlier releases send none.
    #[serde(default)]
    pub bytes: BTreeMap<u64, u64>,
    /// The IDs of the queues in which no message has its own TTL. Imports and commands of earlier releases send none.
    #[serde(default)]
    pub without_ttl: BTreeSet<u64>,
    /// The bytes that imported messages have besides their bodies. Commands of earlier releases send none.
    #[serde(default)]
    pub overhead_bytes: u64,
    /// An import has messages that a delayed exchange cannot take. Commands of earlier releases do not check that.
    #[serde(default)]
    pub has_ordinary_messages: bool,
}

impl RestorePlan {
    /// The size of a queue's messages, or 0 if it is unknown.
    #[must_use]
    pub fn bytes_of(&self, queue: &QueueEntry) -> u64 {
        self.bytes.get(&queue.id).copied().unwrap_or(0)
    }

    /// The messages of a queue that an interrupted restore has not added, and their estimated size.
    #[must_use]
    pub fn remaining(&self, queue: &QueueEntry, report: &Report) -> (u64, u64) {
        let messages = queue.live.count_within(report.resume_from.get(&queue.id).copied().unwrap_or(0), u64::MAX);
        (messages, self.bytes_of(queue).div_ceil(queue.live.count().max(1)).saturating_mul(messages))
    }
}

/// The node's answer.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The IDs of the queues whose blocks the node expects.
    pub accepted: Vec<u64>,
    /// For queues that an interrupted restore has partly filled: the first sequence number that they lack.
    #[serde(default)]
    pub resume_from: BTreeMap<u64, u64>,
    /// What the operator needs to know, such as overwritten definitions.
    pub notes: Vec<String>,
    /// What could not be restored.
    pub problems: Vec<String>,
    /// The messages of a merge that the cluster's definitions may drop later. A handover keeps its backup for them.
    #[serde(default)]
    pub at_risk: Vec<String>,
}

impl Report {
    /// Describes an item that is left out to protect the cluster. That is a problem unless the operator has chosen to skip conflicts.
    pub fn omit(&mut self, if_exists: IfExists, item: String) {
        match if_exists {
            IfExists::Skip => self.notes.push(format!("skipping {item}")),
            _ => self.problems.push(item),
        }
    }
}
