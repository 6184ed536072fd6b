//! Coordinates a backup: chooses one replica of each shard, captures them, and builds the manifest.
//!
//! Every step ends on all participants before the next one starts. The last read barrier therefore starts when all snapshots exist, as
//! `shards::capture` requires.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use backup::definitions::items;
use backup::{Manifest, QueueEntry, QueueKind};
use cluster::MemberId;
use node::Node;
use runtime::clock;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use topology::{QueueRecord, ShardId};

use super::cancellation::Cancellation;
use super::copy;
use super::participant::{FinishedCapture, StartedCapture};
use super::remote::{RemoteCapture, Step, on_all};
use super::{Connection, has_majority, on_thread, read_barrier};
use crate::Admin;

/// How long a backup waits for a shard's majority. It covers an election and a reconnection.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(5);
const MAJORITY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A backup fails if the replicas change during this many captures.
const MAX_ATTEMPTS: usize = 3;

/// The node that captures each shard.
#[derive(Default, PartialEq, Eq)]
struct Participants {
    local: Vec<ShardId>,
    remote: BTreeMap<MemberId, Vec<ShardId>>,
    /// The shards without a majority or a leader.
    unavailable: BTreeSet<ShardId>,
}

impl Participants {
    /// Prefers this node's replica unless it is about to move away, and then the leader.
    ///
    /// A retry also avoids a leader whose replica is about to move away. The first attempt does not, because a follower can be far behind.
    fn choose(node: &Node, is_retry: bool) -> Self {
        let (mut participants, connected) = (Self::default(), node.peers().connected());
        let (map, me) = (node.membership().shard_map(), node.peers().me());
        let frozen = node.peers().frozen_nodes();
        // The replicas behind a saturated connection become outdated one after another, and each would fail an attempt.
        let is_behind = is_retry && node.shards().has_outdated_replicas();
        let is_usable = |member| connected.contains(&member) && !frozen.contains(&member);
        for shard in node.shards().table().shard_ids() {
            let (record, leader) = (map.partial_record(shard), node.groups().leader(shard));
            let is_leaving = !node.is_standby() && record.is_some_and(|it| !it.target.contains(&me));
            let substitute = record.zip(leader).filter(|_| is_retry).and_then(|(record, leader)| {
                substitute_for_leader(leader, &record.replicas, &record.target, is_usable)
            });
            match substitute.or(leader).filter(|source| connected.contains(source)) {
                _ if !has_majority(node, shard) => _ = participants.unavailable.insert(shard),
                Some(source) if is_leaving || is_behind => participants.remote.entry(source).or_default().push(shard),
                _ if node.shards().reads_locally(shard) => participants.local.push(shard),
                Some(source) => participants.remote.entry(source).or_default().push(shard),
                None => _ = participants.unavailable.insert(shard),
            }
        }
        participants
    }

    async fn await_majorities(node: &Node, is_retry: bool) -> Self {
        let deadline = Instant::now() + MAJORITY_TIMEOUT;
        loop {
            let participants = Self::choose(node, is_retry);
            if participants.unavailable.is_empty() || Instant::now() >= deadline {
                return participants;
            }
            sleep(MAJORITY_POLL_INTERVAL).await;
        }
    }

    fn shard_count(&self) -> usize {
        self.local.len() + self.unavailable.len() + self.remote.values().map(Vec::len).sum::<usize>()
    }
}

/// A usable node that has a replica and keeps it, if the leader's replica is about to move away.
fn substitute_for_leader(
    leader: MemberId,
    replicas: &[MemberId],
    target: &[MemberId],
    is_usable: impl Fn(MemberId) -> bool,
) -> Option<MemberId> {
    if target.contains(&leader) {
        return None;
    }
    replicas.iter().copied().find(|member| target.contains(member) && is_usable(*member))
}

/// The captures of all available shards.
struct Captures {
    /// The contents of the queues, by ID.
    entries: BTreeMap<u64, QueueEntry>,
    own: FinishedCapture,
    remote: Vec<RemoteCapture>,
    was_restoring: bool,
}

impl Admin {
    async fn capture(&self, participants: &Participants) -> anyhow::Result<Captures> {
        let (node, local) = (&self.node, &participants.local);
        let remote = participants.remote.iter().map(|(member, shards)| RemoteCapture::new(node, *member, shards));
        let remote: Vec<_> = remote.collect();
        // The first barrier keeps the recording short, and makes the stored offsets current.
        tokio::try_join!(read_barrier(node, local), on_all::<()>(&remote, Step::Prepare))?;
        let was_restoring = self.has_unfinished_restore();
        let (started, remote_started) =
            tokio::join!(StartedCapture::new(node, local.clone()), on_all::<()>(&remote, Step::Start));
        remote_started?;
        let ((own_entries, own), remote_entries) =
            tokio::try_join!(started.finish(node), on_all::<Vec<QueueEntry>>(&remote, Step::Finish))?;
        if !remote.is_empty() {
            // The manifest must have every queue that a participant has captured.
            read_barrier(node, &[]).await?;
        }
        // A message can have moved to a shard that was added after the choice of the participants.
        let shard_count = node.shards().table().shard_ids().len();
        ensure!(shard_count == participants.shard_count(), "the cluster has added shards; try again");
        let entries = own_entries.into_iter().chain(remote_entries.into_iter().flatten());
        Ok(Captures { entries: entries.map(|entry| (entry.id, entry)).collect(), own, remote, was_restoring })
    }

    /// Also returns the unavailable shards. It starts again if a replica moves, a participant fails or a shard returns during the capture.
    async fn capture_all(&self) -> anyhow::Result<(Captures, BTreeSet<ShardId>)> {
        let mut attempts = 0;
        loop {
            // A node without the metadata's majority fails here, instead of reporting every shard as unavailable.
            read_barrier(&self.node, &[]).await?;
            let participants = Participants::await_majorities(&self.node, attempts > 0).await;
            attempts += 1;
            match self.capture(&participants).await {
                Err(_) if attempts < MAX_ATTEMPTS && Participants::choose(&self.node, true) != participants => {}
                // The capture waits for the end of a network partition of this node, during which all shards seem unavailable.
                Ok(_)
                    if attempts < MAX_ATTEMPTS
                        && !participants.unavailable.is_subset(&Participants::choose(&self.node, true).unavailable) => {
                }
                result => return result.map(|captures| (captures, participants.unavailable)),
            }
        }
    }

    pub(super) async fn back_up(&mut self, connection: &Connection) -> anyhow::Result<()> {
        self.audit("backup.create", "", "").started();
        let node = Arc::clone(&self.node);
        let (Captures { entries: mut captured, own, remote, was_restoring }, unavailable) = self.capture_all().await?;

        let records = all_queues(&node);
        let mut manifest = Manifest {
            product_version: env!("CARGO_PKG_VERSION").into(),
            cluster_id: self.cluster_id(),
            cluster_name: self.node.cluster_name(),
            definitions: self.export_exact_definitions(),
            has_unfinished_restore: was_restoring || self.has_unfinished_restore(),
            ..Manifest::default()
        };
        self.capture_retained(&mut manifest);
        let defined = items(&manifest.definitions, "queues").iter();
        let defined: BTreeSet<_> = defined.filter_map(|it| it["vhost"].as_str().zip(it["name"].as_str())).collect();
        // A queue that was deleted meanwhile may be missing from the definitions.
        for (vhost, record) in records.iter().filter(|(_, record)| self.node.directory().vhost_of(record.id).is_some())
        {
            let is_defined = record.delays.is_some() || defined.contains(&(vhost.as_str(), &*record.name));
            let Some(shard) = record.location.shard().filter(|_| is_defined) else {
                manifest.transient_queues += 1;
                continue;
            };
            // A queue that its participant did not know was declared after the capture.
            let mut entry = describe(captured.remove(&record.id.0).unwrap_or_default(), vhost, record);
            if unavailable.contains(&shard) {
                entry.mark_unavailable();
            }
            manifest.queues.push(entry);
        }
        manifest.created_ms = clock::now_ms();
        let socket = connection.socket()?;
        let remote = remote.into_iter().map(|participant| participant.into_blocking(&records)).collect();
        let cancellation = Cancellation::new(&node);
        let (copying, copied) = oneshot::channel();
        let sent = on_thread(move || copy::send(&node, &socket, manifest, own, remote, copying))?;
        tokio::select! {
            biased;
            _ = copied => {}
            reason = cancellation.wait(&self.node) => {
                // The thread cannot check that while it is blocked on the socket.
                connection.shut_down();
                bail!(reason);
            }
        }
        sent.await
    }
}

/// All queues with their virtual hosts, including the internal queues of delayed exchanges.
pub(super) fn all_queues(node: &Node) -> Vec<(String, Arc<QueueRecord>)> {
    let mut records = Vec::new();
    for vhost in node.directory().vhosts() {
        records.extend(vhost.read().all_queues().map(|record| (vhost.name().to_owned(), Arc::clone(record))));
    }
    records
}

/// Adds the name and type of a queue to its entry.
pub(super) fn describe(contents: QueueEntry, vhost: &str, record: &QueueRecord) -> QueueEntry {
    let kind = match record.delays {
        Some(range) => QueueKind::Delayed(range),
        None if record.id.is_stream() => QueueKind::Stream,
        None => QueueKind::Queue,
    };
    let dead_letters = record.last_dead_letter_route().is_some();
    QueueEntry { id: record.id.0, vhost: vhost.into(), name: (*record.name).into(), kind, dead_letters, ..contents }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_stays_substitutes_for_a_leader_that_moves_away() {
        let [leaving, first, second, receiver] = [1, 2, 3, 4].map(|raw| MemberId::from_raw(raw).unwrap());
        let (replicas, target) = ([leaving, first, second], [receiver, first, second]);
        assert_eq!(substitute_for_leader(leaving, &replicas, &target, |_| true), Some(first));
        assert_eq!(substitute_for_leader(leaving, &replicas, &target, |it| it != first), Some(second));
        assert_eq!(substitute_for_leader(leaving, &replicas, &target, |it| it == receiver), None);
        assert_eq!(substitute_for_leader(second, &replicas, &target, |_| true), None);
    }
}
