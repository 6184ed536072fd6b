//! Who leads what: leaders are spread evenly, come back after an outage, and leave a node that drains or whose disk stalls.
//!
//! They also leave a node that does not hear somebody whom another hears. Where the network is broken between two nodes only, clients of the one
//! would wait for what the other leads. Each node says how many members it hears: if one hears more than the leader, it takes over. A node that is
//! dead is heard by nobody, and moves nothing.

use std::time::Duration;

use parking_lot::Mutex;
use storage::GroupId;

use super::Node;
use crate::{
    group::Group,
    member::MemberId,
    wire::{self, NodeStatus},
};

/// Between two moves that only make the balance better.
const MOVE_INTERVAL: Duration = Duration::from_millis(200);
/// Each node says so many times in an election timeout how it is.
const STATUSES: u32 = 2;
/// Who says nothing for so long, in such intervals, is not heard.
const UNHEARD_AFTER: u32 = 3;
/// A node that hears less than another hands over after so many: when a node dies or comes back, some hear of it a little earlier.
const OUTREACHED_AFTER: u32 = 2;

impl Node {
    /// This node is about to stop: others take over what it leads. Call until [`Node::is_drained`], with turns in between.
    pub fn drain(&mut self) {
        self.draining = true;
        self.announce();
    }

    /// This node does not stop after all.
    pub fn revive(&mut self) {
        self.draining = false;
        self.announce();
    }

    /// Whether a node, this one or a peer, is about to stop.
    pub fn is_draining(&self, member: MemberId) -> bool {
        if member == self.me { self.draining } else { self.peers.is_draining(member) }
    }

    /// This node leads nothing that another could, nor is about to: while a group elects its leader, that may be this one.
    pub fn is_drained(&self) -> bool {
        let can_vote = |member| member == self.me || self.peers.is_good(member);
        !self.groups.values().map(Mutex::lock).any(|group| match group.leader() {
            Some(_) => group.is_leader() && self.transferee(&group).is_some(),
            None => group.configuration().quorum(can_vote),
        })
    }

    /// The disk of this node stalls, or is full.
    pub fn is_stalled(&self) -> bool {
        self.stalled_at.is_some()
    }

    pub(super) fn watch_disk(&mut self, now: Duration) {
        let limit = self.config.stall_after;
        let stalls =
            self.groups.values().map(Mutex::lock).any(|group| group.is_blocked() || group.write_late_by(now) > limit);
        if stalls {
            if self.stalled_at.is_none() {
                let late_by = self
                    .groups
                    .values()
                    .map(Mutex::lock)
                    .map(|group| group.write_late_by(now))
                    .max()
                    .unwrap_or_default();
                tracing::warn!(
                    write_delay = ?late_by, "disk is slow; transferring leadership to nodes with faster disks, if there are any"
                );
            }
            self.stalled_at = Some(now);
        } else if self.stalled_at.is_some_and(|at| now.saturating_sub(at) > self.config.recovered_after) {
            tracing::info!("disk latency is back to normal");
            self.stalled_at = None;
        }
    }

    /// The nodes whose disks stall, or are full, as far as is known here.
    pub fn stalled(&self) -> Vec<MemberId> {
        self.peers.stalled().chain(self.is_stalled().then_some(self.me)).collect()
    }

    /// Whom this node hears, and whether it says so.
    pub(super) fn watch_peers(&mut self, now: Duration) {
        let interval = self.config.election_timeout() / STATUSES;
        let since = self.heard_since(now);
        let mut members: Vec<MemberId> =
            self.groups.values().map(Mutex::lock).flat_map(|group| group.configuration().members()).collect();
        members.sort_unstable();
        members.dedup();
        let heard = members.iter().filter(|member| **member == self.me || self.peers.is_heard(**member, since)).count();
        self.reach = u8::try_from(heard).unwrap_or(u8::MAX).max(1);
        let is_outreached = members.iter().any(|member| self.peers.reach(*member) > self.reach);
        self.outreached_since = is_outreached.then(|| self.outreached_since.unwrap_or(now));
        if now >= self.told_at + interval {
            self.told_at = now;
            self.tell_status();
        }
        self.announce();
    }

    /// Who has said something since then is heard.
    fn heard_since(&self, now: Duration) -> Duration {
        now.saturating_sub(self.config.election_timeout() / STATUSES * UNHEARD_AFTER)
    }

    /// Tells the peers how this node is, if that is news.
    fn announce(&mut self) {
        let status = NodeStatus { draining: self.draining, stalled: self.stalled_at.is_some(), reach: self.reach };
        if status != self.status {
            self.status = status;
            self.tell_status();
        }
    }

    fn tell_status(&mut self) {
        for peer in self.peers.connected() {
            self.outputs.sends.push((peer, wire::encode_status(self.status)));
        }
    }

    fn transferee(&self, group: &Group) -> Option<MemberId> {
        group.transferee(|member| self.peers.is_good(member))
    }

    pub(super) fn balance(&mut self, now: Duration) {
        let unfit = self.draining || self.stalled_at.is_some();
        let patience = self.config.election_timeout() / STATUSES * OUTREACHED_AFTER;
        let is_outreached = self.outreached_since.is_some_and(|since| now.saturating_sub(since) >= patience);
        let since = self.heard_since(now);
        let mut moves: Vec<(GroupId, MemberId)> = Vec::new();
        for (id, group) in self
            .groups
            .iter()
            .map(|(id, group)| (id, group.lock()))
            .filter(|(_, group)| group.is_leading() && !group.is_transferring())
        {
            // What one that is not heard has said of itself is old.
            let reaches_more = |member| {
                self.peers.is_good(member)
                    && self.peers.is_heard(member, since)
                    && self.peers.reach(member) > self.reach
            };
            let further = || group.transferee(reaches_more);
            let to = match unfit {
                true => self.transferee(&group),
                false => further().filter(|_| is_outreached).or_else(|| self.better_leader(*id, &group, now)),
            };
            moves.extend(to.map(|to| (*id, to)));
        }
        if !(unfit || is_outreached) {
            if now.saturating_sub(self.balanced_at) < MOVE_INTERVAL {
                return;
            }
            moves.truncate(1);
        }
        for (id, to) in moves {
            self.balanced_at = now;
            if let Some(group) = self.group_mut(id) {
                group.transfer(to);
            }
        }
    }

    /// Another node that should lead a group which this one leads, and has been able to for long enough.
    fn better_leader(&self, id: GroupId, group: &Group, now: Duration) -> Option<MemberId> {
        let voters = &group.configuration().voters;
        // Who does not say what it hears is taken to hear all.
        let reaches = |member| self.peers.reach(member) == 0 || self.peers.reach(member) >= self.reach;
        let is_good = |member| member == self.me || self.peers.is_good(member) && reaches(member);
        let preferred = preferred_leader(id, voters, is_good)?;
        let long_enough = self.peers.good_for(preferred, now) >= self.config.balance_after;
        // It must have all, so that the move takes one round.
        let near = group.matched(preferred).is_some_and(|matched| matched + 1024 >= group.last());
        (preferred != self.me && long_enough && near).then_some(preferred)
    }
}

/// Who should vote in a group, of all nodes in their order: so many of them that follow each other. As many groups have the same voters as there
/// are of these, so that each leads one; the next voters are those behind them. One that is lost is replaced by the next that is not.
pub fn voters_of(
    group: GroupId,
    nodes: &[MemberId],
    replicas: usize,
    is_lost: impl Fn(MemberId) -> bool,
) -> Vec<MemberId> {
    let first = group.0 as usize / replicas.max(1) * replicas;
    let mut voters: Vec<MemberId> =
        nodes.iter().cycle().skip(first % nodes.len().max(1)).take(nodes.len()).copied().collect();
    let others = voters.split_off(replicas.min(nodes.len()));
    let mut others = others.into_iter().filter(|other| !is_lost(*other));
    for lost in voters.iter_mut().filter(|voter| is_lost(**voter)) {
        *lost = others.next().unwrap_or(*lost);
    }
    voters
}

/// Who should lead a group: each voter an equal share, and what one that is away would lead spread over the others.
pub(crate) fn preferred_leader(
    group: GroupId,
    voters: &[MemberId],
    is_good: impl Fn(MemberId) -> bool,
) -> Option<MemberId> {
    let count = voters.len().max(1);
    let first = *voters.get(group.0 as usize % count)?;
    if is_good(first) {
        return Some(first);
    }
    let good: Vec<MemberId> = voters.iter().copied().filter(|voter| is_good(*voter)).collect();
    good.get(group.0 as usize / count % good.len().max(1)).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn votes_and_leaders_are_spread_evenly_over_more_nodes_than_there_are_replicas() {
        for count in 1..=9 {
            let nodes: Vec<MemberId> = (1..=count).filter_map(MemberId::from_raw).collect();
            let (mut votes, mut leads) = (vec![0; nodes.len()], vec![0; nodes.len()]);
            for group in (1..=12).map(GroupId) {
                let mut voters = voters_of(group, &nodes, 3, |_| false);
                assert_eq!(voters.len(), nodes.len().min(3));
                voters.sort_unstable();
                voters.iter().for_each(|voter| votes[voter.raw() as usize - 1] += 1);
                leads[preferred_leader(group, &voters, |_| true).expect("all are there").raw() as usize - 1] += 1;
            }
            let spread = |counts: &[i32]| counts.iter().max().unwrap() - counts.iter().min().unwrap();
            assert!(spread(&votes) <= 3 && spread(&leads) <= 1, "{count} nodes: votes {votes:?}, leads {leads:?}");
        }
    }

    #[test]
    fn the_votes_of_lost_nodes_go_to_others_as_long_as_there_are_some() {
        let nodes: Vec<MemberId> = (1..=5).filter_map(MemberId::from_raw).collect();
        let voters = |lost: &[u64]| {
            let voters = voters_of(GroupId(1), &nodes, 3, |member| lost.contains(&member.raw()));
            voters.into_iter().map(MemberId::raw).collect::<Vec<u64>>()
        };
        assert_eq!(voters(&[]), [1, 2, 3]);
        assert_eq!(voters(&[2, 4]), [1, 5, 3]);
        assert_eq!(voters(&[1, 2, 4]), [5, 2, 3]);
    }

    #[test]
    fn leaders_are_spread_evenly_and_a_dead_nodes_share_too() {
        let voters: Vec<MemberId> = (1..=3).filter_map(MemberId::from_raw).collect();
        let led = |by: u64, dead: u64| {
            let groups = (1..=12).map(GroupId);
            let leaders = groups.map(|group| preferred_leader(group, &voters, |member| member.raw() != dead));
            leaders.filter(|leader| leader.is_some_and(|leader| leader.raw() == by)).count()
        };
        assert_eq!([led(1, 0), led(2, 0), led(3, 0)], [4, 4, 4]);
        assert_eq!([led(1, 2), led(2, 2), led(3, 2)], [6, 0, 6]);
    }
}
