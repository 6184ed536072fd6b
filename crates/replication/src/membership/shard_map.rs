//! The desired placement of the replicas.

use cluster::MemberId;
use cluster::placement::Assignment;
use durable::{METADATA, shard_group};
use storage::GroupId;
use topology::ShardId;

/// The desired replicas, voters and leader of each group. The Raft configurations follow it with a delay.
#[derive(Debug, Default)]
pub struct ShardMap {
    /// By group number. Empty until the placement is known.
    pub(super) assignments: Vec<Assignment>,
    /// All members of the cluster.
    pub(super) members: Vec<MemberId>,
    /// Only the voters of a shard have a replica of it.
    pub(super) is_partial: bool,
}

impl ShardMap {
    /// Whether a node should have a replica of a shard. `None` until the placement is known.
    pub fn has_replica(&self, shard: ShardId, member: MemberId) -> Option<bool> {
        Some(self.replicas(shard_group(shard))?.contains(&member))
    }

    pub(super) fn replicas(&self, group: GroupId) -> Option<&[MemberId]> {
        let voters = &self.assignments.get(group.0 as usize)?.voters;
        Some(if self.is_partial && group != METADATA { voters } else { &self.members })
    }
}
