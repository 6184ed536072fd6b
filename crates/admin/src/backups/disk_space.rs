//! Distributes the queues of a restore over the shards by their sizes, and checks that every node has the disk space for its part.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::ensure;
use backup::QueueKind;
use backup::block::BLOCK_BYTES;
use backup::protocol::{Report, RestorePlan};
use cluster::MemberId;
use cluster::placement::MIN_VOTERS;
use serde_json::Value;
use tokio::time::{Instant, sleep};
use topology::ShardId;

use super::replacement::Replaced;
use crate::shard_placement::Replicas;
use crate::{Admin, Row};

/// The write-ahead log files that a large restore needs in addition to its messages. The log preallocates one file, and only if there is
/// room for another. It also keeps two files of entries that are already in stream segments.
const WORKING_LOG_FILES: u64 = 4;

/// How long a restore waits for the first placement, which normally takes about a second. It then uses the current one.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A node has ample room while the restore needs at most this part of its available space. The rest is left for live traffic.
const AMPLE_ROOM_PERCENT: u64 = 50;

/// A queue or a delayed exchange that a restore declares. The internal queues of an exchange share one shard.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NewResource {
    pub(crate) vhost: String,
    pub(crate) name: String,
    pub(crate) is_exchange: bool,
}

#[derive(Clone, Debug, Default)]
struct NodeLoad {
    member: Option<MemberId>,
    /// The bytes above its disk limit, if it has reported them.
    available: Option<u64>,
    /// The bytes that the restore adds.
    added: u64,
    /// The queues in the shards that it leads.
    led_queues: u64,
}

#[derive(Debug)]
struct ShardLoad {
    /// The positions of the nodes that store it, or will after its moves.
    nodes: Vec<usize>,
    leader: Option<usize>,
    queues: u64,
    takes_queues: bool,
}

/// The load of a cluster after a restore.
#[derive(Debug)]
struct Distribution {
    nodes: Vec<NodeLoad>,
    /// By shard number.
    shards: Vec<ShardLoad>,
    working_bytes: u64,
}

impl Distribution {
    /// The disk space that restoring this many bytes takes.
    fn needed(&self, bytes: u64) -> u64 {
        bytes.saturating_add(bytes.min(self.working_bytes))
    }

    fn add(&mut self, shard: usize, queues: u64, bytes: u64) {
        let Some(shard) = self.shards.get_mut(shard) else { return };
        shard.queues = shard.queues.saturating_add(queues);
        if let Some(leader) = shard.leader.map(|leader| &mut self.nodes[leader]) {
            leader.led_queues = leader.led_queues.saturating_add(queues);
        }
        for &node in &shard.nodes {
            self.nodes[node].added = self.nodes[node].added.saturating_add(bytes);
        }
    }

    /// Adds a new queue, and returns its shard. The caller adds the largest queues first. Among the shards with ample room, those with the
    /// fewest queues are preferred, because a backlog is temporary and a queue never changes its shard. Otherwise the emptiest disks are.
    fn place(&mut self, bytes: u64) -> Option<usize> {
        let rank = |(_, shard): &(usize, &ShardLoad)| {
            let nodes = || shard.nodes.iter().filter(|_| bytes > 0).map(|node| &self.nodes[*node]);
            let percent_used = |node: &NodeLoad| {
                let needed = self.needed(node.added.saturating_add(bytes));
                node.available.map_or(0, |available| needed.saturating_mul(100).div_ceil(available.max(1)))
            };
            let fullest = nodes().map(percent_used).fold(AMPLE_ROOM_PERCENT, u64::max);
            let added = nodes().fold((0, 0_u64), |(max, sum), it| (it.added.max(max), sum.saturating_add(it.added)));
            (fullest, shard.queues, added, shard.leader.map(|node| self.nodes[node].led_queues))
        };
        let (shard, _) = self.shards.iter().enumerate().filter(|(_, shard)| shard.takes_queues).min_by_key(rank)?;
        self.add(shard, 1, bytes);
        Some(shard)
    }
}

/// The size of the log files that hold a queue's messages. A block does not span files, so up to one block of each file stays unused.
fn bytes_in_log(messages: u64, bytes: u64, file_bytes: u64) -> u64 {
    let block = bytes.div_ceil(messages.max(1)).max(bytes.min(BLOCK_BYTES as u64));
    let (unused, used) = (block.min(file_bytes), block.max(file_bytes.saturating_sub(block)).max(1));
    bytes.saturating_add((u128::from(bytes) * u128::from(unused) / u128::from(used)) as u64)
}

impl Admin {
    /// Chooses the shards of the new queues under partial replication, and refuses a restore that would raise the disk alarm on a node. The
    /// space of replaced messages does not count, because it is freed later. A standby's alarm blocks no publisher, so it only causes a warning.
    pub(super) async fn plan_disk_space(
        &mut self,
        plan: &RestorePlan,
        replaced: &Replaced<'_>,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        let (figures, nodes) = (self.node_figures().await, self.node.membership().nodes());
        let cluster_node = |row: &Row| nodes.iter().find(|node| row["name"] == *node.name);
        let load = |row: &Row| {
            let [free, limit] = ["disk_free", "disk_free_limit"].map(|field| row.get(field).and_then(Value::as_u64));
            let available = free.zip(limit).map(|(free, limit)| free.saturating_sub(limit));
            NodeLoad { member: cluster_node(row).map(|node| node.member), available, ..NodeLoad::default() }
        };
        let mut distribution = self.current_distribution(figures.iter().map(load).collect());
        let accepted: BTreeSet<u64> = report.accepted.iter().copied().collect();
        let recreated: BTreeSet<u64> = replaced.recreated.iter().map(|entry| entry.id).collect();
        let file_bytes = u64::from(self.node.shards().settings().log_file_bytes);
        let (mut total, mut sizes) = (0_u64, BTreeMap::<NewResource, u64>::new());
        for entry in plan.manifest.queues.iter().filter(|entry| accepted.contains(&entry.id)) {
            let existing = self.target_of(plan, entry).filter(|_| !recreated.contains(&entry.id));
            let (messages, bytes) = plan.remaining(entry, report);
            // Only an import has an overhead, and it has a single queue.
            let bytes = bytes.saturating_add(plan.overhead_bytes);
            let is_stream = existing.as_ref().map_or(entry.kind == QueueKind::Stream, |record| record.id.is_stream());
            let bytes = if is_stream { bytes } else { bytes_in_log(messages, bytes, file_bytes) };
            total = total.saturating_add(bytes);
            if let Some(shard) = existing.and_then(|record| record.location.shard()) {
                distribution.add(shard.index(), 0, bytes);
            } else {
                let is_exchange = matches!(entry.kind, QueueKind::Delayed(_));
                let resource = NewResource { vhost: entry.vhost.clone(), name: entry.name.clone(), is_exchange };
                sizes.entry(resource).and_modify(|size| *size = size.saturating_add(bytes)).or_insert(bytes);
            }
        }
        let is_partial = self.node.membership().shard_map().is_partial();
        let mut sizes = Vec::from_iter(sizes.into_iter().filter(|_| is_partial));
        sizes.sort_by_key(|(_, bytes)| Reverse(*bytes));
        let place = |(resource, bytes)| Some((resource, ShardId(distribution.place(bytes)? as u32)));
        self.planned_shards = sizes.into_iter().filter_map(place).collect();
        for (row, load) in figures.iter().zip(&distribution.nodes) {
            let is_standby = cluster_node(row).is_some_and(|node| node.is_standby);
            let needed = distribution.needed(if is_partial && !is_standby { load.added } else { total });
            let (name, Some(available)) = (row["name"].as_str().unwrap_or_default(), load.available) else { continue };
            if is_standby && needed > available {
                report.notes.push(format!(
                    "warning: the restore needs {needed} bytes of disk space, and standby {name} has {available} above its limit. \
                     The standby can fall behind until it has more space"
                ));
            }
            ensure!(
                is_standby || needed <= available,
                "the restore needs {needed} bytes of disk space, and node {name} has {available} above its limit. Free disk space, \
                 for example by purging the queues to be replaced, or select fewer queues. Nothing has changed"
            );
        }
        Ok(())
    }

    /// Waits until a new cluster has given up its surplus replicas. Until then, every node would need space for all queues.
    pub(super) async fn await_first_placement(&self) {
        let has_surplus = || {
            let mut shards = self.node.shards().table().shard_ids().map(|shard| self.replicas_of_shard(shard));
            // The target is empty until the first plan.
            self.node.peers().members().len() > MIN_VOTERS && shards.any(|it| it.current.len() > it.target.len())
        };
        let deadline = Instant::now() + PLACEMENT_TIMEOUT;
        while has_surplus() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The shard that the running restore has chosen for a new queue or delayed exchange, unless it has become unavailable.
    pub(crate) fn planned_shard(&self, vhost: &str, name: &str, is_exchange: bool) -> Option<ShardId> {
        let shard = self.planned_shards.get(&NewResource { vhost: vhost.into(), name: name.into(), is_exchange })?;
        self.node.membership().has_writable_quorum(durable::shard_group(*shard)).then_some(*shard)
    }

    fn current_distribution(&self, nodes: Vec<NodeLoad>) -> Distribution {
        let (membership, table) = (self.node.membership(), self.node.shards().table());
        let (leaders, usable) = (membership.preferred_leaders(), membership.shards_for_new_queues());
        let position = |member: &MemberId| nodes.iter().position(|node| node.member == Some(*member));
        let describe = |shard: ShardId| {
            let Replicas { current, target } = self.replicas_of_shard(shard);
            let nodes: BTreeSet<usize> = current.iter().chain(&target).filter_map(position).collect();
            let leader = leaders.get(shard.index()).and_then(position);
            ShardLoad { nodes: nodes.into_iter().collect(), leader, queues: 0, takes_queues: usable.contains(&shard) }
        };
        let mut distribution = Distribution {
            shards: table.shard_ids().map(describe).collect(),
            nodes,
            working_bytes: WORKING_LOG_FILES * u64::from(self.node.shards().settings().log_file_bytes),
        };
        table.shard_ids().for_each(|shard| distribution.add(shard.index(), table.load(shard).queues(), 0));
        distribution
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Twelve shards, each on three consecutive nodes of six.
    fn distribution(available: [u64; 6]) -> Distribution {
        let shard = |number: usize| {
            let nodes = (number..number + 3).map(|node| node % 6).collect();
            ShardLoad { nodes, leader: Some(number % 6), queues: 0, takes_queues: true }
        };
        let nodes = available.map(|bytes| NodeLoad { available: Some(bytes), ..NodeLoad::default() }).into();
        Distribution { nodes, shards: (0..12).map(shard).collect(), working_bytes: 0 }
    }

    #[test]
    fn large_queues_fill_the_nodes_evenly_and_small_ones_the_shards() {
        let mut distribution = distribution([10_000; 6]);
        [1000; 4].into_iter().chain([0; 20]).for_each(|bytes| _ = distribution.place(bytes));
        assert!(distribution.nodes.iter().all(|node| (node.added, node.led_queues) == (2000, 4)), "{distribution:?}");
        assert!(distribution.shards.iter().all(|shard| shard.queues == 2), "{distribution:?}");
    }

    #[test]
    fn a_queue_avoids_a_small_disk_and_an_unavailable_shard() {
        let mut distribution = distribution([3500, 99_000, 99_000, 99_000, 99_000, 99_000]);
        distribution.shards[1].takes_queues = false;
        (0..24).for_each(|_| _ = distribution.place(1000));
        assert_eq!((distribution.nodes[0].added, distribution.shards[1].queues), (1000, 0));
    }

    #[test]
    fn large_messages_leave_the_ends_of_log_files_unused() {
        const MIB: u64 = 1 << 20;
        assert_eq!(bytes_in_log(3, 48 * MIB, 64 * MIB), 64 * MIB);
        assert_eq!(bytes_in_log(100_000, 127 * MIB, 64 * MIB), 128 * MIB);
        assert_eq!(bytes_in_log(0, 0, 64 * MIB), 0);
    }
}
