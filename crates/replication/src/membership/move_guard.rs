//! Keeps replicas from before a move from electing a leader after a restart.
//!
//! A restored disk has an old configuration and no tombstone. The metadata shows that the shard has moved since. Records only express
//! what is desired, so the restriction ends if the recorded replicas cannot elect a leader.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::{AssignedReplicas, GroupStart, MemberId, Node};
use durable::{METADATA, shard_group};
use parking_lot::Mutex;
use topology::ShardId;

use super::ShardMap;
use crate::groups::Groups;

/// The restriction lasts for this many `cluster.full_restart_timeout`s. The recorded replicas wait up to three for an absent voter.
const RESTART_TIMEOUTS: u32 = 4;
/// The election timeouts that they get in addition.
const ELECTION_TIMEOUTS: u32 = 10;

/// Suspends the elections in the shards that only some members store, until the metadata is current.
pub(super) fn await_placement(node: &mut Node, starts: &[GroupStart]) {
    let members = node.view(METADATA).map(|view| view.configuration.members()).unwrap_or_default();
    for start in starts {
        if node.view(start.group).is_some_and(|view| !members.iter().all(|it| view.configuration.contains(*it))) {
            node.set_assigned_replicas(start.group, Some(AssignedReplicas::default()));
        }
    }
}

/// When the restriction ends for each shard that has no leader, although a majority of its recorded replicas is connected.
#[derive(Default)]
pub(super) struct MoveGuard(Mutex<BTreeMap<ShardId, Duration>>);

impl MoveGuard {
    /// Whether a shard may be waiting for the end of its restriction.
    pub(super) fn has_pending_deadline(&self, shard: ShardId, now: Duration) -> bool {
        self.0.lock().get(&shard).is_some_and(|deadline| now < *deadline)
    }

    /// Passes a current placement to the groups. The `removed` members can still be in any shard. It must be called periodically while
    /// the placement is partial.
    pub(super) fn update(&self, groups: &Groups, map: &ShardMap, removed: &[MemberId]) {
        let (peers, mut leaderless) = (groups.peers(), self.0.lock());
        let (now, connected, previous) = (peers.now(), peers.connected(), std::mem::take(&mut *leaderless));
        let timeout = Duration::from_millis(peers.settings().full_restart_timeout_ms) * RESTART_TIMEOUTS
            + peers.election_timeout() * ELECTION_TIMEOUTS;
        let mut restriction = |shard| {
            let record = map.partial_record(shard)?;
            let running = record.replicas.iter().filter(|it| **it == peers.me() || connected.contains(it)).count();
            if running * 2 > record.replicas.len() && groups.leader(shard).is_none() {
                let deadline = previous.get(&shard).copied().unwrap_or(now + timeout);
                leaderless.insert(shard, deadline);
                if now >= deadline {
                    return None;
                }
            }
            let is_settled = |node: &MemberId| record.next.contains(node) && map.members.contains(node);
            Some(AssignedReplicas {
                possible: [&record.replicas, &record.next, removed].concat(),
                settled: record.replicas.iter().copied().filter(is_settled).collect(),
            })
        };
        let all: Vec<_> = groups.table().shard_ids().map(|shard| (shard_group(shard), restriction(shard))).collect();
        groups.with_node(|node, _| all.into_iter().for_each(|(group, it)| node.set_assigned_replicas(group, it)));
    }
}
