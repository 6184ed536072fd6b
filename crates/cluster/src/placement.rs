//! Placement: which nodes store each group, which of them vote, and which voter leads.
//!
//! The functions are pure. Every node computes the same result from the same replicated [`Rules`], so a change of leader does not
//! change the voters.

mod planner;
#[cfg(test)]
mod planner_tests;
mod rebalance;
mod targets;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use storage::GroupId;

use crate::member::{Configuration, MemberId};

pub use planner::{MAX_INCOMING_MOVES, Planner, ROOM_PER_BYTE, Recovery, ShardReport};
pub use rebalance::rebalance;

/// The voters of a group in a cluster of three or four nodes. They tolerate one failure.
pub const MIN_VOTERS: usize = 3;
/// The voters of a group in a larger cluster. They tolerate two failures; more voters would add latency for little gain.
pub const LARGE_CLUSTER_VOTERS: usize = 5;

/// The inputs of the placement that operators control.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// The number of voters per group. `None`: chosen by the size and the zones of the cluster.
    pub voters: Option<usize>,
    /// The zone of each node. A node without one counts as a zone of its own.
    pub zones: BTreeMap<MemberId, Box<str>>,
    /// Leaders that an operator has chosen.
    pub leaders: BTreeMap<GroupId, MemberId>,
    /// Other leaders follow from the group's number alone, as on nodes of earlier releases.
    pub leads_by_number: bool,
    /// The members that store every group, and neither vote nor lead.
    pub standbys: BTreeSet<MemberId>,
    /// The members that an operator has shrunk. They can be stopped together, so they vote in the metadata group only if it lacks other
    /// nodes. The records of the shards leave them out.
    pub shrunk: BTreeSet<MemberId>,
    /// The replicas per shard. `None` while a member runs a release without partial replication.
    pub factor: Option<usize>,
    /// The number of shards.
    pub shard_count: u32,
    /// The stored records of the shards. A shard without one has the default record.
    pub shards: BTreeMap<GroupId, ShardRecord>,
}

/// The stored placement of a shard. All lists are sorted. The last three are empty while every member stores the shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardRecord {
    /// The number of forced recoveries. See [`crate::epoch_of`].
    pub epoch: u64,
    /// The first voters of a new shard or a new epoch. The list is cleared when they have elected a leader.
    pub founders: Vec<MemberId>,
    /// The nodes that had the shard when its last move ended.
    pub replicas: Vec<MemberId>,
    /// The replicas after the current move, which adds at most one node. It equals `replicas` between moves.
    pub next: Vec<MemberId>,
    /// The replicas after all planned moves.
    pub target: Vec<MemberId>,
}

impl ShardRecord {
    /// The node that is copying the shard.
    pub fn incoming(&self) -> Option<MemberId> {
        self.next.iter().copied().find(|node| !self.replicas.contains(node))
    }
}

/// The placement of one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// The voters, sorted. All other replicas are learners.
    pub voters: Vec<MemberId>,
    /// The node that leads while it is healthy.
    pub leader: MemberId,
}

impl Rules {
    /// The placement of the groups `0..=shards`; empty if there are no nodes. `members` is sorted. `lost` are the nodes that have been down
    /// for so long that other nodes replace them as voters.
    pub fn assign(&self, shards: u32, members: &[MemberId], lost: &BTreeSet<MemberId>) -> Vec<Assignment> {
        let active = self.without_standbys(members);
        let metadata_nodes = self.metadata_nodes(&active, lost);
        let mut led: BTreeMap<MemberId, u32> = BTreeMap::new();
        let assign = |group: GroupId| {
            let record = self.partial_record(group, members);
            let all = if group.0 == 0 { &metadata_nodes } else { &active };
            let nodes = record.map_or(all, |record| &record.next);
            // A record names a removed member until its replica is rebuilt, which can wait for disk space.
            let removed = nodes.iter().filter(|node| !members.contains(node));
            let lost: &BTreeSet<MemberId> = &lost.iter().chain(removed).copied().collect();
            let count = self.voter_count(nodes);
            let remaining = nodes.iter().filter(|node| !lost.contains(node)).count();
            // Three remaining nodes tolerate another failure only if they are the only voters. A move that adds a fourth must not
            // return its vote to a lost node, because the group would wait for that node to catch up.
            let drops_lost = remaining == MIN_VOTERS || remaining > MIN_VOTERS && record.is_some();
            let is_dropped = |voter: &MemberId| {
                drops_lost && lost.contains(voter) && (self.voters.is_none() || !members.contains(voter))
            };
            let chosen = self.leaders.get(&group).copied().filter(|leader| nodes.contains(leader));
            let (mut voters, spare) = self.select(candidates(group, nodes, count, chosen), count);
            voters.sort_unstable();
            let in_turn = voters.iter().cycle().skip(group.0 as usize % voters.len().max(1)).take(voters.len());
            let load = |voter: &MemberId| led.get(voter).copied().filter(|_| !self.leads_by_number).unwrap_or(0);
            let leader = chosen.or_else(|| in_turn.copied().min_by_key(load))?;
            // Group 0 holds the metadata, which carries little load.
            *led.entry(leader).or_default() += u32::from(group.0 > 0);
            self.replace_lost(&mut voters, spare, lost);
            voters.retain(|voter| !is_dropped(voter));
            voters.sort_unstable();
            let leader = if self.leads_by_number { leader_by_number(group, &voters, |_| true)? } else { leader };
            Some(Assignment { voters, leader })
        };
        (0..=shards).map(GroupId).filter_map(assign).collect()
    }

    /// The candidates for the metadata's votes. Shrunk nodes are added only until the metadata tolerates as many failures as a shard, so
    /// that they do not become the majority when one other node is lost.
    fn metadata_nodes(&self, active: &[MemberId], lost: &BTreeSet<MemberId>) -> Vec<MemberId> {
        let needed = self.factor.unwrap_or(MIN_VOTERS).clamp(MIN_VOTERS, LARGE_CLUSTER_VOTERS);
        let staying = Vec::from_iter(active.iter().copied().filter(|node| !self.shrunk.contains(node)));
        if staying.len() == active.len() || staying.iter().filter(|node| !lost.contains(node)).count() >= needed {
            return staying;
        }
        let mut nodes = active.to_vec();
        nodes.sort_by_key(|node| (lost.contains(node), self.shrunk.contains(node)));
        nodes.truncate(needed);
        nodes.sort_unstable();
        nodes
    }

    /// The members that can vote. A standby does if no other member exists.
    pub fn without_standbys(&self, nodes: &[MemberId]) -> Vec<MemberId> {
        let active: Vec<MemberId> = nodes.iter().copied().filter(|node| !self.standbys.contains(node)).collect();
        if active.is_empty() { nodes.to_vec() } else { active }
    }

    /// The record of a shard that only some of these members store. A record that names none of them is left from before a recovery.
    pub fn partial_record(&self, group: GroupId, nodes: &[MemberId]) -> Option<&ShardRecord> {
        self.shards.get(&group).filter(|record| record.next.iter().any(|node| nodes.contains(node)))
    }

    /// The zones whose loss would leave these voters without a majority.
    pub fn critical_zones(&self, configuration: &Configuration) -> BTreeSet<&str> {
        let zones = self.zones.values().map(|zone| &**zone);
        zones.filter(|zone| !configuration.quorum(|voter| self.zone_of(voter) != Some(zone))).collect()
    }

    fn zone_of(&self, node: MemberId) -> Option<&str> {
        self.zones.get(&node).map(|zone| &**zone)
    }

    /// Five voters where there are five nodes, unless only three voters can survive the loss of a zone, as with 3+1+1 nodes.
    fn voter_count(&self, nodes: &[MemberId]) -> usize {
        let survives_zone = |count| {
            let (voters, _) = self.select(nodes.to_vec(), count);
            self.critical_zones(&Configuration::of_voters(voters)).is_empty()
        };
        let is_large = || {
            nodes.len() >= LARGE_CLUSTER_VOTERS && (survives_zone(LARGE_CLUSTER_VOTERS) || !survives_zone(MIN_VOTERS))
        };
        self.voters.unwrap_or_else(|| if is_large() { LARGE_CLUSTER_VOTERS } else { MIN_VOTERS }).max(1)
    }

    /// Splits the candidates into `count` voters and the rest.
    fn select(&self, mut candidates: Vec<MemberId>, count: usize) -> (Vec<MemberId>, Vec<MemberId>) {
        let mut voters = Vec::new();
        while voters.len() < count
            && let Some(next) = self.take_next(&mut candidates, &voters)
        {
            voters.push(next);
        }
        (voters, candidates)
    }

    /// Removes the first candidate whose zone has the fewest voters.
    fn take_next(&self, candidates: &mut Vec<MemberId>, voters: &[MemberId]) -> Option<MemberId> {
        let in_zone = |zone| voters.iter().filter(|voter| self.zone_of(**voter) == Some(zone)).count();
        let next = (0..candidates.len()).min_by_key(|at| self.zone_of(candidates[*at]).map_or(0, in_zone))?;
        Some(candidates.remove(next))
    }

    fn replace_lost(&self, voters: &mut Vec<MemberId>, mut spare: Vec<MemberId>, lost: &BTreeSet<MemberId>) {
        spare.retain(|node| !lost.contains(node));
        let missing: Vec<MemberId> = voters.extract_if(.., |voter| lost.contains(voter)).collect();
        for voter in missing {
            voters.push(self.take_next(&mut spare, voters).unwrap_or(voter));
        }
    }
}

/// The nodes in the order in which a group prefers them as voters. Each run of `count` groups starts `count` nodes further on, which
/// spreads the votes. A chosen leader comes first, so that it votes.
fn candidates(group: GroupId, nodes: &[MemberId], count: usize, leader: Option<MemberId>) -> Vec<MemberId> {
    let mut candidates = nodes.to_vec();
    candidates.rotate_left(group.0 as usize / count * count % nodes.len().max(1));
    candidates.sort_by_key(|node| Some(*node) != leader);
    candidates
}

/// The leader that follows from a group's number. The groups of a voter that cannot lead are spread over the other voters.
pub(crate) fn leader_by_number(
    group: GroupId,
    voters: &[MemberId],
    may_lead: impl Fn(MemberId) -> bool,
) -> Option<MemberId> {
    let count = voters.len().max(1);
    let first = *voters.get(group.0 as usize % count)?;
    if may_lead(first) {
        return Some(first);
    }
    let others: Vec<MemberId> = voters.iter().copied().filter(|voter| may_lead(*voter)).collect();
    others.get(group.0 as usize / count % others.len().max(1)).copied()
}
