//! Decides when a backup must release a node's files. Publishers and replication take precedence over it.

use std::time::Duration;

use node::Node;

/// How often a blocked copy is checked. A copy that is not blocked has this long to report the reason to the command.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const OUT_OF_SPACE: &str = "the node ran out of disk space, and cancelled the backup to free its log files";
const REPLICA_IS_NEEDED: &str = "the node cancelled the backup, because it must store a shard again that has moved away during the backup; try again";

/// The conditions for one backup on one node.
#[derive(Clone, Copy)]
pub(super) struct Cancellation {
    /// A backup that starts during a disk alarm is not cancelled by it, so that a full node can be backed up.
    had_disk_space: bool,
}

fn has_disk_space(node: &Node) -> bool {
    !node.store().is_full() && !node.alarms().local().contains(&("disk", true))
}

impl Cancellation {
    pub(super) fn new(node: &Node) -> Self {
        Self { had_disk_space: has_disk_space(node) }
    }

    /// Why the backup must end now. The log is not compacted during a backup, and no replica is deleted.
    pub(super) fn reason(self, node: &Node) -> Option<&'static str> {
        if self.had_disk_space && !has_disk_space(node) {
            return Some(OUT_OF_SPACE);
        }
        node.shards().is_closing_needed_replica().then_some(REPLICA_IS_NEEDED)
    }

    /// Returns when two consecutive checks have found a reason.
    pub(super) async fn wait(self, node: &Node) -> &'static str {
        loop {
            let previous = self.reason(node);
            tokio::time::sleep(CHECK_INTERVAL).await;
            if let Some(reason) = previous.and(self.reason(node)) {
                return reason;
            }
        }
    }
}
