//! The results of backups. A file has the last complete backup of this node, for its metrics. The metadata has the last results of the
//! whole cluster, for the management UI and `problems`.

use std::io;
use std::path::Path;

use inboxes::{FeatureLevel, MetadataInput};
use metadata::RESTORE;
use node::Node;
use runtime::clock;
use serde_json::{Value, json};

use super::record::change;
use crate::Admin;

const PREFIX: &str = "backup/";
const STORED: &str = "backup/stored";
const RESTORED: &str = "backup/restored";
const FAILED: &str = "backup/failed";
/// The part of an error that is recorded. The log has all of it.
const MAX_ERROR_CHARS: usize = 500;

/// Does not wait for the commit, because a backup must also work while the cluster's disks are full.
fn record(node: &Node, name: &str, value: Option<Value>) {
    // Earlier releases would list and export the record as a parameter.
    if node.peers().member_below(FeatureLevel::RELAXED_VALIDATION).is_none() {
        node.metadata().send(MetadataInput::Change { change: change(name, value), reply_to: None });
    }
}

pub(super) fn record_stored(node: &Node, LastBackup { created_ms, bytes }: LastBackup, missing_messages: u64) {
    let name = &node.settings().node_name;
    let value = json!({"node": name, "time": created_ms, "bytes": bytes, "missing_messages": missing_messages});
    record(node, STORED, Some(value));
    record(node, FAILED, None);
}

pub(super) fn record_failure(node: &Node, error: &str) {
    let error: String = error.chars().take(MAX_ERROR_CHARS).collect();
    record(node, FAILED, Some(json!({"node": node.settings().node_name, "time": clock::now_ms(), "error": error})));
}

pub(super) fn record_restore(node: &Node) {
    record(node, RESTORED, Some(json!({"time": clock::now_ms()})));
}

/// Whether a restore has begun at or after this time.
pub(super) fn has_restored_since(node: &Node, time_ms: u64) -> bool {
    let parameters = node.directory().parameters();
    parameters.get("", RESTORE, RESTORED).is_some_and(|record| record["time"].as_u64() >= Some(time_ms))
}

/// The last successful backup. Both fields are 0 if there was none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LastBackup {
    /// Its time in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Its size in bytes.
    pub bytes: u64,
}

impl LastBackup {
    pub(super) fn store(self, data_dir: &Path) -> io::Result<()> {
        let path = data_dir.join(durable::LAST_BACKUP);
        let new = path.with_extension("new");
        std::fs::write(&new, format!("{} {}\n", self.created_ms, self.bytes))?;
        std::fs::rename(new, path)
    }
}

impl Admin {
    /// The cluster's last stored backup, a failure after it, and the node on which a restore is running. Each can be null.
    #[must_use]
    pub fn backup_status(&self) -> Value {
        let records = self.restore_parameters(PREFIX);
        let find = |wanted: &str| records.iter().find(|(name, _)| name == wanted).map(|(_, value)| value);
        json!({"last_stored": find(STORED), "last_failure": find(FAILED), "restoring_node": self.restoring_node()})
    }

    /// The last successful backup that was made on this node.
    #[must_use]
    pub fn last_backup(&self) -> LastBackup {
        let read = || {
            let file = std::fs::File::open(self.node.store().dir().join(durable::LAST_BACKUP)).ok()?;
            let text = io::read_to_string(io::Read::take(file, 64)).ok()?;
            let (created_ms, bytes) = text.trim_end().split_once(' ')?;
            Some(LastBackup { created_ms: created_ms.parse().ok()?, bytes: bytes.parse().ok()? })
        };
        read().unwrap_or_default()
    }
}
