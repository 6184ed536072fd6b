//! Leader balancing: moves each group to its preferred leader, and away from a node that drains, whose disk stalls or whose clock
//! is wrong.
//!
//! Leadership also leaves a node in a partial network partition, because the clients of the node at the other end would wait for it.
//! Each node reports its *reach*: the number of members with which it can communicate in both directions. A leader transfers its groups
//! to a node with a greater reach. A dead node lowers every reach equally, and so moves nothing.
//!
//! Packet loss can affect one direction only. A node therefore reports [`NodeStatus::NOT_RECEIVING`] to a peer from which it receives
//! nothing, and that peer lowers its reach too.
//!
//! A catch-up can saturate the connections of its node, and would delay all groups that the node leads. Such a node reports a reach
//! that is lower by one, unless no other node has its reach. A node that is still starting cannot serve its shards, so it always reports
//! the lower reach. Nodes that start together then have equal reaches.
//!
//! So does a *distant* node, whose round trips to a majority are too long for a lease. Its peers still count it as reached, so their
//! reach is greater. If all nodes are distant, their reaches are equal.
//!
//! An *outgoing* node was removed or is about to become a standby, but still votes. It yields to a member with an equal reach, and receives
//! leadership if its reach is greater. A leader does not yield to it because of a catch-up.

use std::{collections::BTreeSet, time::Duration};

use parking_lot::Mutex;
use storage::GroupId;

use super::Node;
use crate::{group::Group, member::MemberId, wire::NodeStatus};

/// The minimum time between two transfers that only improve the balance.
const MOVE_INTERVAL: Duration = Duration::from_millis(200);
/// The number of status messages per election timeout.
const STATUSES: u32 = 4;
/// A node with a lower reach than a peer transfers leadership after this many status intervals. Nodes notice a failure or a return at
/// slightly different times.
const OUTREACHED_AFTER: u32 = 3;
/// Replaces [`OUTREACHED_AFTER`] on a distant node. Round trips are sampled once per second, so its peers can take that much longer to
/// report that they are distant too. It grows with the election timeout.
const DISTANT_OUTREACHED_AFTER: Duration = Duration::from_secs(3);
/// A new leader does not yield to a leaving voter for this long. It needs a few round trips to its learners before it can remove that
/// voter, which would otherwise hand the group back at once. It grows with the election timeout.
const REMOVAL_GRACE: Duration = Duration::from_secs(2);
/// The lowest reach that a node reports. The lower values have other meanings.
const MIN_REACH: u8 = NodeStatus::NOT_RECEIVING + 1;
/// A disk counts as frozen when a write is overdue by this many election timeouts.
const FROZEN_AFTER: u32 = 10;

impl Node {
    /// Starts to transfer all leaderships, because this node is about to stop. Run turns until [`Node::is_drained`].
    pub fn drain(&mut self) {
        self.draining = true;
        self.announce();
    }

    /// Ends a drain.
    pub fn revive(&mut self) {
        self.draining = false;
        self.announce();
    }

    /// Sets whether this node is still starting, and would not serve a shard that it leads.
    pub fn set_starting(&mut self, is_starting: bool) {
        self.is_starting = is_starting;
    }

    /// See [`Self::set_starting`].
    pub fn is_starting(&self) -> bool {
        self.is_starting
    }

    /// Makes this node leave the leadership of its groups to the other voters, because it serves no clients. It reports a lower reach
    /// while a member has its reach, unless it is an [outgoing node](Self::set_outgoing_nodes), which the peers know without that.
    pub fn avoid_leadership(&mut self) {
        self.avoids_leadership = true;
    }

    /// Sets the nodes, this one included, that were removed or are about to become standbys. They yield to members with an equal reach.
    pub fn set_outgoing_nodes(&mut self, nodes: BTreeSet<MemberId>) {
        self.outgoing_nodes = nodes;
    }

    /// See [`Self::set_outgoing_nodes`].
    pub fn outgoing_nodes(&self) -> &BTreeSet<MemberId> {
        &self.outgoing_nodes
    }

    /// Sets the pairs of connected peers of which the first does not reach the second. A leader that is to lose its vote needs them to
    /// choose a successor that can make that change.
    pub fn set_missing_links(&mut self, links: BTreeSet<(MemberId, MemberId)>) {
        self.missing_links = links;
    }

    /// See [`Self::set_missing_links`].
    pub fn missing_links(&self) -> &BTreeSet<(MemberId, MemberId)> {
        &self.missing_links
    }

    /// Whether a peer is the better leader: it has a greater reach, or an equal one while only this node is outgoing.
    fn is_outreached_by(&self, peer: MemberId) -> bool {
        let is_member = |node| !self.outgoing_nodes.contains(&node);
        let own_reach = if is_member(peer) { self.reach } else { self.usable_reach };
        (self.peers.reach(peer), is_member(peer)) > (own_reach, is_member(self.me))
    }

    /// Whether a node, this one or a peer, is about to stop.
    pub fn is_draining(&self, member: MemberId) -> bool {
        if member == self.me { self.draining } else { self.peers.is_draining(member) }
    }

    /// Like [`Self::is_draining`], but a disconnected peer keeps its last state until it reconnects.
    pub fn has_announced_drain(&self, member: MemberId) -> bool {
        self.is_draining(member) || self.peers.was_draining(member)
    }

    /// Whether this node leads no group that another could take over. A pending election counts too, because this node could win it.
    pub fn is_drained(&self) -> bool {
        let can_vote = |member| member == self.me || self.peers.is_good(member) || self.is_only_slow(member);
        !self.groups.values().map(Mutex::lock).any(|group| match group.leader() {
            Some(_) => group.is_leader() && self.transferee(&group, |_| true).is_some(),
            None => group.configuration().quorum(can_vote),
        })
    }

    /// Whether this node's disk is stalled or full.
    pub fn is_stalled(&self) -> bool {
        self.stalled_at.is_some()
    }

    /// Sets the nodes, this one included, whose clocks are far from the majority. They lead only if no other voter can.
    pub fn set_clock_outliers(&mut self, outliers: BTreeSet<MemberId>, now: Duration) {
        for &corrected in self.clock_outliers.difference(&outliers) {
            self.peers.restart_good_since(corrected, now);
        }
        self.clock_outliers = outliers;
    }

    /// Sets the members that serve no clients. A connection to one of them does not count towards a node's reach.
    pub fn set_standbys(&mut self, standbys: BTreeSet<MemberId>) {
        self.standbys = standbys;
    }

    /// Whether a peer is connected and does not drain, and its disk and clock are in order.
    fn is_fit(&self, peer: MemberId) -> bool {
        self.peers.is_good(peer) && !self.clock_outliers.contains(&peer)
    }

    /// Whether a peer should receive leadership.
    fn may_lead(&self, peer: MemberId) -> bool {
        self.is_fit(peer) && !self.outgoing_nodes.contains(&peer)
    }

    /// Records the peers with a `full` log and those with a `frozen` disk. Call it periodically while there are any.
    pub fn note_blocked_peers(&mut self, full: &BTreeSet<MemberId>, frozen: BTreeSet<MemberId>, now: Duration) {
        self.blocked_peers.extend(full.union(&frozen).map(|peer| (*peer, now)));
        self.frozen_peers = frozen;
    }

    /// Whether a peer has reported a frozen disk. It still answers heartbeats, but no majority can rely on it.
    pub fn has_frozen_disk(&self, peer: MemberId) -> bool {
        self.frozen_peers.contains(&peer)
    }

    /// Whether a peer could lead, except that its disk is slow. A blocked peer reports a stall too, and could not store its vote.
    fn is_only_slow(&self, peer: MemberId) -> bool {
        !self.blocked_peers.contains_key(&peer)
            && !self.peers.is_draining(peer)
            && self.peers.stalled().any(|it| it == peer)
    }

    /// Records that a read or a write is overdue by `delay`. This node then avoids leadership for `recovered_after`.
    /// The log field is `write_delay` in both cases, because log queries depend on that name.
    pub fn note_stall(&mut self, delay: Duration, now: Duration) {
        if self.stalled_at.replace(now).is_none() {
            tracing::warn!(
                write_delay = ?delay,
                "disk is slow; transferring leadership to nodes with faster disks, if there are any"
            );
        }
    }

    pub(super) fn watch_disk(&mut self, now: Duration) {
        self.blocked_peers.retain(|_, at| now.saturating_sub(*at) <= self.config.recovered_after);
        self.frozen_peers.retain(|peer| self.blocked_peers.contains_key(peer));
        let (mut is_full, mut late_by) = (false, Duration::ZERO);
        for group in self.groups.values_mut().map(Mutex::get_mut) {
            is_full |= group.is_blocked();
            late_by = late_by.max(group.write_late_by(now));
        }
        self.is_frozen = !is_full && late_by >= self.config.election_timeout() * FROZEN_AFTER;
        if is_full || late_by > self.config.stall_after {
            self.note_stall(late_by, now);
        } else if self.stalled_at.is_some_and(|at| now.saturating_sub(at) > self.config.recovered_after) {
            tracing::info!("disk latency is back to normal");
            self.stalled_at = None;
        }
    }

    /// The nodes whose disks are known to be stalled or full.
    pub fn stalled(&self) -> Vec<MemberId> {
        self.peers.stalled().chain(self.is_stalled().then_some(self.me)).collect()
    }

    /// Records that the round trip to a peer is persistently too long for a lease. Call it periodically while that lasts.
    pub fn note_distant_peer(&mut self, peer: MemberId, now: Duration) {
        self.distant_peers.insert(peer, now);
    }

    /// Whether this node votes in a group whose lease it could not keep, because every majority includes a distant peer.
    pub fn is_distant(&self) -> bool {
        self.is_distant
    }

    /// Updates whether this node is distant. Only voters count, so a standby has no effect.
    pub(super) fn watch_round_trips(&mut self, now: Duration) {
        self.distant_peers.retain(|_, at| now.saturating_sub(*at) <= self.config.recovered_after);
        let needs_distant_peer = |group: &Group| {
            let configuration = group.configuration();
            configuration.voters.contains(&self.me)
                && !configuration.quorum(|voter| !self.distant_peers.contains_key(&voter))
        };
        let affected = || self.groups.values().map(Mutex::lock).filter(|group| needs_distant_peer(group));
        // Client traffic can delay the measurements on a saturated connection. Heartbeats overtake that traffic.
        let is_distant = !self.distant_peers.is_empty()
            && affected().next().is_some()
            && !affected().any(|group| group.has_fast_heartbeats());
        if is_distant && !self.is_distant {
            tracing::warn!(
                "round trips to a majority are too long for the election timeout; transferring leadership to closer nodes, if there are any"
            );
        } else if self.is_distant && !is_distant {
            tracing::info!("round trips to a majority are back to normal");
        }
        self.is_distant = is_distant;
    }

    /// Updates this node's reach, and sends the periodic status.
    pub(super) fn watch_peers(&mut self, now: Duration) {
        let interval = self.config.election_timeout() / STATUSES;
        self.peers.mark_silent(now.saturating_sub(self.config.election_timeout()));
        let mut members: Vec<MemberId> =
            self.groups.values().map(Mutex::lock).flat_map(|group| group.configuration().members()).collect();
        members.sort_unstable();
        members.dedup();
        members.retain(|member| !self.standbys.contains(member));
        let reached = members.iter().filter(|member| **member == self.me || self.peers.is_reachable(**member)).count();
        let reached = u8::try_from(reached).unwrap_or(u8::MAX);
        let can_replace = |peer: &MemberId| self.may_lead(*peer) && self.peers.reach(*peer) >= reached;
        let is_unsuitable = self.is_starting || self.is_distant;
        let prefers_to_follow =
            (self.avoids_leadership && !self.outgoing_nodes.contains(&self.me)) || self.is_catching_up();
        let yields = is_unsuitable || (prefers_to_follow && members.iter().any(can_replace));
        let reach = |yields: bool| reached.saturating_sub(yields.into()).max(MIN_REACH);
        (self.reach, self.usable_reach) = (reach(yields), reach(is_unsuitable));
        let is_outreached = members.iter().any(|member| self.is_outreached_by(*member));
        self.outreached_since = is_outreached.then(|| self.outreached_since.unwrap_or(now));
        let is_due = now >= self.status_sent_at + interval;
        if is_due {
            self.status_sent_at = now;
        }
        self.peers.send_status(self.status(), is_due, &mut self.outputs.sends);
    }

    fn is_catching_up(&self) -> bool {
        !self.transfers.receiving.is_empty() || self.groups.values().any(|group| group.lock().is_catching_up())
    }

    fn status(&self) -> NodeStatus {
        NodeStatus { draining: self.draining, stalled: self.stalled_at.is_some(), reach: self.reach }
    }

    /// Sends the status to the peers for which it has changed.
    pub(super) fn announce(&mut self) {
        self.peers.send_status(self.status(), false, &mut self.outputs.sends);
    }

    /// The successor, among the `candidates`, in a group that this node should no longer lead.
    fn transferee(&self, group: &Group, candidates: impl Fn(MemberId) -> bool) -> Option<MemberId> {
        let choose = |is_eligible: &dyn Fn(MemberId) -> bool| group.transferee(|it| candidates(it) && is_eligible(it));
        // A node that stops or cannot write prefers a peer with a wrong system clock to an election.
        let must_leave = self.draining || self.stalled_at.is_some();
        let has_better_clock = |peer| self.clock_outliers.contains(&self.me) && !self.clock_outliers.contains(&peer);
        // A peer with a lower reach may be starting or catching up.
        choose(&|member| self.may_lead(member) && self.has_equal_reach(member))
            .or_else(|| choose(&|member| self.may_lead(member)))
            .or_else(|| choose(&|member| has_better_clock(member) && self.peers.is_good(member)))
            .or_else(|| choose(&|member| must_leave && self.peers.is_good(member)))
            // A leader with a slow disk is better than one that stops.
            .or_else(|| choose(&|member| self.draining && self.is_only_slow(member)))
    }

    /// The successor of a leader whose disk is slow, but still completes its writes.
    fn faster_leader(&self, group: &Group) -> Option<MemberId> {
        // If every majority includes the slow disk, a transfer only adds a slow election.
        let is_dispensable = group.configuration().quorum(|voter| voter != self.me && self.peers.is_reachable(voter));
        // A leaving voter would hand the group back. A node with a lower reach could not serve all clients.
        self.transferee(group, |member| is_dispensable && !group.is_leaving(member) && self.has_equal_reach(member))
    }

    /// Whether a peer could store a vote, even if it drains or its disk is slow.
    fn can_write(&self, peer: MemberId) -> bool {
        self.peers.has_fast_disk(peer) || self.is_only_slow(peer)
    }

    /// Steps down in the groups that have elected this node, and wait for its frozen disk to store the first entry. Such a leader cannot
    /// transfer leadership, and its heartbeats would prevent an election.
    fn resign_pending_leaderships(&mut self) {
        let is_stuck = |group: &Group| {
            group.is_leader() && !group.is_leading() && group.configuration().quorum(|voter| self.can_write(voter))
        };
        let stuck = self.groups.iter().filter(|(_, group)| is_stuck(&group.lock()));
        for id in Vec::from_iter(stuck.map(|(id, _)| *id)) {
            tracing::warn!(group = %id, "the disk has not completed this leader's first write; stepping down");
            self.with_group(id, |group, _| group.step_down());
        }
    }

    /// Whether a peer's reach is at least that of this node.
    fn has_equal_reach(&self, peer: MemberId) -> bool {
        self.peers.has_reach(peer, self.reach)
    }

    pub(super) fn balance(&mut self, now: Duration) {
        if self.is_frozen {
            self.resign_pending_leaderships();
        }
        let must_leave = self.draining || self.clock_outliers.contains(&self.me);
        let unfit = must_leave || self.stalled_at.is_some();
        let delay = if self.is_distant {
            self.config.scaled(DISTANT_OUTREACHED_AFTER)
        } else {
            self.config.election_timeout() / STATUSES * OUTREACHED_AFTER
        };
        let is_outreached = self.outreached_since.is_some_and(|since| now.saturating_sub(since) >= delay);
        let mut moves: Vec<(GroupId, MemberId)> = Vec::new();
        for (id, group) in self
            .groups
            .iter()
            .map(|(id, group)| (id, group.lock()))
            .filter(|(_, group)| group.is_leading() && !group.is_transferring())
        {
            // The status of an unreachable peer is stale.
            let reaches_more =
                |member| self.is_fit(member) && self.peers.is_reachable(member) && self.is_outreached_by(member);
            let is_new = now.saturating_sub(group.leading_since()) < self.config.scaled(REMOVAL_GRACE);
            // A leaving voter hands the group back. This node's catch-up is no reason for that, and can depend on a stable leader.
            let is_ruled_out = |it| group.is_leaving(it) && (is_new || self.peers.reach(it) <= self.usable_reach);
            let reaches_more = |member| reaches_more(member) && !is_ruled_out(member);
            let further = || {
                let member = group.transferee(|member| self.may_lead(member) && reaches_more(member));
                member.or_else(|| group.transferee(reaches_more))
            };
            let to = match unfit {
                // A leader that is slow or drains is better than one with a frozen disk.
                true if self.is_frozen => {
                    self.transferee(&group, |_| true).or_else(|| group.transferee(|member| self.can_write(member)))
                }
                true if group.is_blocked() => self.transferee(&group, |_| true),
                true if must_leave || is_outreached => self.transferee(&group, |it| !(is_new && group.is_leaving(it))),
                true => self.faster_leader(&group),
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
        let is_good = |member| member == self.me || self.may_lead(member) && self.has_equal_reach(member);
        // A leaving voter would hand the group back, possibly before this node can complete the change.
        let preferred = group.preferred_leader(is_good).filter(|it| !group.is_leaving(*it))?;
        let long_enough = self.peers.good_for(preferred, now) >= self.config.balance_after;
        // An election that needs the vote of a slow disk can interrupt the group for many timeouts.
        let is_quick = || group.configuration().quorum(|voter| voter == self.me || self.peers.has_fast_disk(voter));
        // A transfer to a distant peer can time out. A peer that has just restarted does not know yet that it is distant.
        let is_near = !self.distant_peers.contains_key(&preferred);
        let is_harmless = || is_quick() && group.can_take_over_quickly(preferred) && !self.would_restart_copy(id);
        (preferred != self.me && long_enough && is_near && is_harmless()).then_some(preferred)
    }

    /// Whether a leader change would discard the progress of a snapshot transfer. A standby's transfer can last indefinitely.
    fn would_restart_copy(&self, group: GroupId) -> bool {
        self.transfers.sending.iter().any(|((of, to), sending)| {
            *of == group && sending.stored > 0 && !sending.is_leader_reassigned && !self.standbys.contains(to)
        })
    }
}
