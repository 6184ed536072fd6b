//! What the cluster's metadata records about restores: which one is running, and which queues an interrupted one has left incomplete.
//!
//! The records are runtime parameters of the internal component [`RESTORE`]. `docs/formats.md` lists them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use inboxes::MetadataInput;
use metadata::{AdminOp, Change, OwnerNode, RESTORE, RESTORE_CLAIM_PREFIX, RESTORE_PROGRESS_PREFIX};
use node::Node;
use queue::QueueId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use topology::ShardId;

use super::TURN_TIMEOUT;
use crate::{Admin, AdminError};

/// The queues in one parameter. Each takes about 100 bytes, and a metadata change has at most 1 MiB.
const QUEUES_PER_PARAMETER: usize = 5000;
/// How often a restore looks whether a competing one has withdrawn.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The value of [`Progress::next`] for a replaced queue that is empty in the backup.
pub(super) const NOTHING_MISSING: u64 = u64::MAX;

/// A queue that a restore has begun to fill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Progress {
    /// Identifies the backup.
    pub(super) backup: String,
    /// The first sequence number of the backup that the queue lacks. `None`: unknown, because messages were in flight, or after a recovery.
    pub(super) next: Option<u64>,
    /// The restore has replaced the queue's earlier messages, so repeating it must not do that again.
    pub(super) is_replace: bool,
}

/// By queue ID.
pub(super) type Incomplete = BTreeMap<u64, Progress>;

/// The right to restore. Dropping it withdraws the claim, also when the command is interrupted.
pub(super) struct Claim {
    node: Arc<Node>,
    name: String,
    /// The epochs of the recovered shards when the restore began.
    epochs: BTreeMap<ShardId, u64>,
}

impl Claim {
    /// Fails if another restore has removed the claim, because this node was unreachable. It also fails after the recovery of a
    /// shard, which can lack restored messages. It waits for current metadata, because the shards can answer first after a network
    /// partition.
    pub(super) async fn check(&self) -> anyhow::Result<()> {
        let is_current = self.node.catch_up(node::ANSWER_PATIENCE).await;
        ensure!(is_current, "timed out waiting for the cluster: this node cannot reach a majority");
        let is_held = self.node.directory().parameters().of_component(RESTORE).any(|(_, name, _)| name == self.name);
        ensure!(is_held, "another restore has taken over while this node was unreachable");
        ensure!(
            self.node.membership().epochs() == self.epochs,
            "a shard was recovered during the restore, and can lack messages"
        );
        Ok(())
    }

    /// Withdraws the claim, and waits until all nodes know that.
    pub(super) async fn release(self, admin: &mut Admin) {
        // After a timeout, the change is still applied later.
        let _ = admin.link.change(change(&self.name, None)).await;
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.node.metadata().send(MetadataInput::Change { change: change(&self.name, None), reply_to: None });
    }
}

/// Sets or clears a record.
pub(super) fn change(name: &str, value: Option<Value>) -> Change {
    let (component, name) = (RESTORE.into(), name.into());
    let op = match value {
        Some(value) => AdminOp::SetParameter { component, name, value: value.to_string().into() },
        None => AdminOp::ClearParameter { component, name },
    };
    Change { vhost: "".into(), op: op.into() }
}

impl Admin {
    pub(super) fn restore_parameters(&self, prefix: &str) -> Vec<(String, Value)> {
        let parameters = self.node.directory().parameters();
        let found = parameters.of_component(RESTORE).filter(|(_, name, _)| name.starts_with(prefix));
        found.map(|(_, name, value)| (name.to_owned(), value.clone())).collect()
    }

    /// The node on which a restore is running.
    pub(crate) fn restoring_node(&self) -> Option<String> {
        let (_, claim) = self
            .restore_parameters(RESTORE_CLAIM_PREFIX)
            .into_iter()
            .find(|(_, claim)| self.node.is_live_restore_claim(claim))?;
        Some(claim["node"].as_str()?.to_owned())
    }

    /// Makes this restore the only one in the cluster.
    ///
    /// A restore proceeds when its own claim is applied and it sees no other. Of several claims, those with higher names withdraw.
    pub(super) async fn claim_restore(&mut self) -> anyhow::Result<Claim> {
        let OwnerNode { run, member } = self.node.peers().owner_node();
        let name = format!("{RESTORE_CLAIM_PREFIX}{run:020}");
        let claim = Claim { node: Arc::clone(&self.node), name, epochs: self.node.membership().epochs() };
        let value = json!({"run": run, "member": member, "node": self.node.settings().node_name});
        self.link.change(change(&claim.name, Some(value))).await.context("cannot record the restore")?;
        let deadline = Instant::now() + TURN_TIMEOUT;
        loop {
            let others =
                self.restore_parameters(RESTORE_CLAIM_PREFIX).into_iter().filter(|(name, _)| *name != claim.name);
            let (live, stale): (Vec<_>, Vec<_>) = others.partition(|(_, other)| self.node.is_live_restore_claim(other));
            let Some((name, other)) = live.first() else {
                self.link.changes(stale.iter().map(|(name, _)| change(name, None)).collect()).await;
                return Ok(claim);
            };
            if *name < claim.name || Instant::now() >= deadline {
                bail!("another restore is running on node {}", other["node"].as_str().unwrap_or_default());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The existing queues that a restore has not completed.
    pub(super) fn incomplete_queues(&self) -> Incomplete {
        let parameters = self.restore_parameters(RESTORE_PROGRESS_PREFIX).into_iter();
        let all = parameters.flat_map(|(_, value)| serde_json::from_value::<Incomplete>(value).unwrap_or_default());
        all.filter(|(queue, _)| self.node.directory().vhost_of(QueueId(*queue)).is_some()).collect()
    }

    /// The IDs of those among them that can lack messages.
    pub(crate) fn incompletely_restored(&self) -> impl Iterator<Item = QueueId> + use<> {
        let lacking = self.incomplete_queues().into_iter().filter(|(_, it)| it.next != Some(NOTHING_MISSING));
        lacking.map(|(queue, _)| QueueId(queue))
    }

    /// Whether a restore is running, or was interrupted.
    pub(super) fn has_unfinished_restore(&self) -> bool {
        self.restoring_node().is_some()
            || self.nodes_with_pending_definitions().next().is_some()
            || self.incompletely_restored().next().is_some()
    }

    /// Marks the positions of an interrupted restore in a shard as unknown. A recovered shard can lack the messages before them.
    pub(crate) async fn invalidate_restore_progress(&mut self, shard: ShardId) -> Result<(), AdminError> {
        for (name, value) in self.restore_parameters(RESTORE_PROGRESS_PREFIX) {
            let Ok(mut queues) = serde_json::from_value::<Incomplete>(value) else { continue };
            for (id, progress) in &mut queues {
                let record = self.node.directory().queue_record(QueueId(*id));
                if record.is_some_and(|record| record.location.shard() == Some(shard)) {
                    progress.next = progress.next.filter(|next| *next == NOTHING_MISSING);
                }
            }
            self.link.change(change(&name, Some(json!(queues)))).await?;
        }
        Ok(())
    }

    /// Replaces the record of incomplete queues.
    pub(super) async fn store_incomplete(&mut self, claim: &Claim, queues: &Incomplete) -> anyhow::Result<()> {
        let mut parameters: BTreeMap<String, Option<Value>> =
            self.restore_parameters(RESTORE_PROGRESS_PREFIX).into_iter().map(|(name, _)| (name, None)).collect();
        for (number, part) in Vec::from_iter(queues).chunks(QUEUES_PER_PARAMETER).enumerate() {
            let part: BTreeMap<_, _> = part.iter().copied().collect();
            parameters.insert(format!("{RESTORE_PROGRESS_PREFIX}{number:06}"), Some(serde_json::to_value(part)?));
        }
        self.store_records(claim, Vec::from_iter(parameters)).await.context("cannot record the progress of the restore")
    }

    /// Sets or clears records by name, and waits for their commits.
    pub(super) async fn store_records(
        &mut self,
        claim: &Claim,
        records: Vec<(String, Option<Value>)>,
    ) -> anyhow::Result<()> {
        claim.check().await?;
        let results = self.link.changes(records.into_iter().map(|(name, value)| change(&name, value)).collect()).await;
        Ok(results.into_iter().try_for_each(|result| result.map(drop))?)
    }
}
