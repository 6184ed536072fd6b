//! The desired placement of the replicas.

use cluster::placement::{Assignment, Rules, ShardRecord};
use cluster::{Configuration, MemberId};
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
    pub(super) rules: Rules,
}

impl ShardMap {
    /// Whether some members do not store every shard.
    pub fn is_partial(&self) -> bool {
        self.rules.shards.keys().any(|group| self.rules.partial_record(*group, &self.members).is_some())
    }

    /// Whether the placement [is partial](Self::is_partial), or will be after the first plan for `expected_nodes` members. The cluster's
    /// factor is not final while members are missing from the map, so `configured_factor` applies until then.
    pub fn expects_partial(&self, expected_nodes: usize, configured_factor: usize) -> bool {
        let will_outnumber_factor = self.members.len() < expected_nodes
            && expected_nodes.saturating_sub(self.rules.standbys.len()) > configured_factor;
        will_outnumber_factor || self.outnumbers_factor() || self.is_partial()
    }

    pub(super) fn outnumbers_factor(&self) -> bool {
        self.rules.factor.is_some_and(|factor| self.rules.without_standbys(&self.members).len() > factor)
    }

    /// The rules from which the map was computed.
    pub fn rules(&self) -> &Rules {
        &self.rules
    }

    /// The record of a shard that only some members store.
    pub fn partial_record(&self, shard: ShardId) -> Option<&ShardRecord> {
        self.rules.partial_record(shard_group(shard), &self.members)
    }

    /// The desired voters of a group. The list is empty until the placement is known.
    pub fn voters(&self, group: GroupId) -> &[MemberId] {
        self.assignments.get(group.0 as usize).map_or(&[], |assignment| &assignment.voters)
    }

    /// The voters that the record of a shard implies. The result is empty if every member stores the shard.
    pub(super) fn assigned_voters(&self, shard: ShardId) -> Configuration {
        let voters = self.partial_record(shard).map_or(&[][..], |record| {
            // The receiver of a move has no vote until it has the data.
            let is_moving =
                !record.replicas.is_empty() && record.next.iter().any(|node| !record.replicas.contains(node));
            if is_moving { &record.replicas } else { self.voters(shard_group(shard)) }
        });
        Configuration::of_voters(voters.iter().copied())
    }

    /// The nodes that must start a new shard, or a new epoch of a shard.
    pub fn founders(&self, shard: ShardId) -> &[MemberId] {
        self.rules.shards.get(&shard_group(shard)).map_or(&[], |record| &record.founders)
    }

    /// Whether a node should store a shard. A node keeps its replica until the metadata has recorded the end of its move. `None` until
    /// the placement is known.
    pub fn has_replica(&self, shard: ShardId, member: MemberId) -> Option<bool> {
        let is_leaving = self.partial_record(shard).is_some_and(|record| record.replicas.contains(&member));
        Some(self.replicas(shard_group(shard))?.contains(&member) || is_leaving)
    }

    /// The desired members of a group. `None` while they are unknown. That includes the time from the arrival of more nodes than the
    /// replication factor until the first plan, so that those nodes do not begin to copy every shard.
    pub fn replicas(&self, group: GroupId) -> Option<Vec<MemberId>> {
        self.assignments.get(group.0 as usize)?;
        let Self { members, rules, .. } = self;
        let Some(record) = rules.partial_record(group, members) else {
            return (group == METADATA || !self.outnumbers_factor()).then(|| members.clone());
        };
        let standbys = members.iter().filter(|node| rules.standbys.contains(node) && !record.next.contains(node));
        Some(record.next.iter().chain(standbys).copied().collect())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn partial_replication_is_expected_before_the_first_plan() {
        let map = |members: u64, factor| ShardMap {
            members: (1..=members).filter_map(MemberId::from_raw).collect(),
            rules: Rules { factor, ..Rules::default() },
            ..ShardMap::default()
        };
        let all_copies = Some(cluster::MAX_MEMBERS);
        assert!(map(6, Some(5)).expects_partial(6, 5), "all nodes have joined");
        assert!(map(1, all_copies).expects_partial(6, 5), "the first node is alone");
        assert!(ShardMap::default().expects_partial(6, 5), "the placement is unknown");

        assert!(!map(1, all_copies).expects_partial(5, 5), "five nodes store everything");
        assert!(!map(6, all_copies).expects_partial(6, 5), "an upgraded cluster keeps every copy");
        assert!(!map(6, None).expects_partial(6, 5), "a member runs an earlier release");
        let mut with_standby = map(4, all_copies);
        with_standby.rules.standbys.extend(MemberId::from_raw(4));
        assert!(!with_standby.expects_partial(6, 5), "a standby does not count");
    }

    #[test]
    fn the_receiver_of_a_move_is_not_assumed_to_vote() {
        let members: Vec<MemberId> = (1..=4).filter_map(MemberId::from_raw).collect();
        let (replicas, next) = (members[..3].to_vec(), members[1..].to_vec());
        let record = ShardRecord { replicas: replicas.clone(), target: next.clone(), next, ..ShardRecord::default() };
        let rules = Rules { shards: [(shard_group(ShardId(0)), record)].into(), ..Rules::default() };
        let map = ShardMap { assignments: rules.assign(1, &members, &BTreeSet::new()), members, rules };
        assert_eq!(map.assigned_voters(ShardId(0)).voters, replicas);
    }
}
