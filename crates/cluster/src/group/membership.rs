//! Membership changes: the leader moves the group's Raft configuration to the desired one, one change at a time.

use std::collections::BTreeSet;

use super::Group;
use crate::member::{Configuration, ConfigurationChange, MemberChange, MemberId};
use crate::placement::{MIN_VOTERS, leader_by_number};

/// The Raft configuration that the placement assigns to a group.
#[derive(Clone, Debug)]
pub(crate) struct Desired {
    /// The members that should vote. The list is sorted, has no duplicates and is not empty.
    voters: Vec<MemberId>,
    /// The members that should replicate the log without voting. None of them is in `voters`.
    learners: Vec<MemberId>,
}

impl Group {
    /// Sets the desired voters and learners. Only a leader acts on them. An empty `voters` clears the desired configuration.
    pub(crate) fn set_desired(&mut self, mut voters: Vec<MemberId>, mut learners: Vec<MemberId>) {
        voters.sort_unstable();
        voters.dedup();
        learners.retain(|learner| !voters.contains(learner));
        self.desired = (!voters.is_empty()).then_some(Desired { voters, learners });
    }

    /// Whether the desired configuration removes or demotes a voter. Such a voter transfers its leadership before that change.
    pub(crate) fn is_leaving(&self, voter: MemberId) -> bool {
        self.desired.as_ref().is_some_and(|desired| !desired.voters.contains(&voter))
    }

    /// Sets the member that the placement assigns as the leader. Returns whether that is a change.
    pub(crate) fn set_preferred_leader(&mut self, leader: MemberId) -> bool {
        self.assigned_leader.replace(leader) != Some(leader)
    }

    /// The voter that should lead, among those for which `may_lead` holds.
    pub(crate) fn preferred_leader(&self, may_lead: impl Fn(MemberId) -> bool) -> Option<MemberId> {
        let voters = &self.configuration().voters;
        let assigned = self.assigned_leader.filter(|leader| voters.contains(leader) && may_lead(*leader));
        assigned.or_else(|| leader_by_number(self.id, voters, may_lead))
    }

    /// Proposes the next change towards the desired configuration, unless a change is in progress. A new member joins as a learner.
    /// When all future voters have caught up, one change promotes them, and demotes or removes the other members.
    ///
    /// A change needs a majority of the new voters to complete, and blocks the group until then. It is therefore proposed only if
    /// that majority and every learner that it promotes are reachable and have caught up. A `lost` member stays a learner if enough other
    /// voters are desired, so that it does not block the change. The leader keeps its own vote until a voter can take over that
    /// reaches the same members. `is_linked` tells whether two peers reach each other. A voter for which `keeps_leadership` is false,
    /// such as a drained one, would hand the group back before it can promote a learner.
    pub(crate) fn reconcile(
        &mut self,
        is_reachable: impl Fn(MemberId) -> bool,
        is_linked: impl Fn(MemberId, MemberId) -> bool,
        keeps_leadership: impl Fn(MemberId) -> bool,
        may_keep_vote: impl Fn(MemberId) -> bool,
        lost: &BTreeSet<MemberId>,
        standbys: &BTreeSet<MemberId>,
    ) {
        if !self.may_change_members() {
            return;
        }
        if self.configuration().is_joint() {
            // An outgoing voter can be elected. It transfers leadership first, so that the group avoids an election timeout.
            let is_outgoing = !self.configuration().voters.contains(&self.me);
            if is_outgoing && let Some(transferee) = self.successor(&is_reachable, &keeps_leadership) {
                self.transfer(transferee);
                return;
            }
            // An empty change leaves the joint configuration. If Raft refuses the proposal, the next tick retries it.
            let _ = self.change_members(&ConfigurationChange::default());
            return;
        }
        let Some(Desired { mut voters, mut learners }) = self.desired.clone() else { return };
        let configuration = self.configuration().clone();
        // A sole voter confirms messages from one disk, so a second one is worth having without a third.
        let enough = MIN_VOTERS.min(configuration.voters.len() + 1);
        if voters.iter().filter(|voter| !lost.contains(voter)).count() >= enough {
            learners
                .extend(voters.extract_if(.., |voter| lost.contains(voter) && !configuration.voters.contains(voter)));
        }
        let missing = voters.iter().chain(&learners).find(|member| !configuration.contains(**member));
        if let Some(member) = missing {
            let _ = self.change_members(&ConfigurationChange(vec![MemberChange::Learner(*member)]));
            return;
        }
        let is_current = |member| member == self.me || is_reachable(member) && self.has_caught_up(member);
        let is_copying = |member| member != self.me && is_reachable(member) && self.needs_snapshot(member);
        let has_quorum = Configuration::of_voters(voters.iter().copied()).quorum(is_current);
        // A current voter is not demoted or removed beside one that is down or needs a snapshot. The latter is demoted instead, until it has caught
        // up. A mere lag does not count, because it is normal for a distant zone.
        let is_unusable = |it: MemberId| configuration.voters.contains(&it) && (!is_reachable(it) || is_copying(it));
        let can_stay = |it: &MemberId| configuration.voters.contains(it) && is_current(*it) && may_keep_vote(*it);
        // A future learner is preferred to a member that is to leave the group.
        let leaving = configuration.voters.iter().filter(|it| !voters.contains(it) && !learners.contains(it));
        let substitutes: Vec<MemberId> = learners.iter().chain(leaving).copied().filter(can_stay).collect();
        for (voter, substitute) in voters.iter_mut().filter(|it| has_quorum && is_unusable(**it)).zip(substitutes) {
            learners.retain(|learner| *learner != substitute);
            learners.push(std::mem::replace(voter, substitute));
        }
        let to_promote: Vec<_> = voters.iter().filter(|member| configuration.learners.contains(member)).collect();
        let is_incomplete = voters.iter().chain(&learners).any(|it| !standbys.contains(it) && is_copying(*it));
        let mut changes: Vec<_> = to_promote.iter().map(|member| MemberChange::Voter(**member)).collect();
        for member in configuration.members().into_iter().filter(|member| !voters.contains(member)) {
            // A running member keeps its copy as a learner until the remaining replicas are complete.
            let is_spare = is_incomplete && is_reachable(member) && !is_copying(member);
            if !learners.contains(&member) && !is_spare {
                changes.push(MemberChange::Remove(member));
            } else if configuration.voters.contains(&member) {
                changes.push(MemberChange::Learner(member));
            }
        }
        if !has_quorum || !to_promote.iter().all(|member| is_current(**member)) {
            // A shard keeps its learners meanwhile, because their copies can be needed again. Group 0 holds the metadata, and gives up
            // a member only after all shards have.
            let is_released = |member: &MemberId| self.id.0 == 0 && configuration.learners.contains(member);
            changes.retain(|change| matches!(change, MemberChange::Remove(member) if is_released(member)));
        }
        let ends_own_vote = |change: &MemberChange| {
            *change == MemberChange::Remove(self.me) || *change == MemberChange::Learner(self.me)
        };
        if changes.iter().any(ends_own_vote) {
            // A leader must be a voter, so the next leader makes this change.
            let can_complete = |member| {
                let reaches = |other| is_reachable(other) && is_linked(member, other);
                Configuration::of_voters(voters.iter().copied()).quorum(reaches)
                    && to_promote.iter().all(|it| reaches(**it) && keeps_leadership(member))
            };
            let is_successor = |member| voters.contains(&member) && is_reachable(member) && can_complete(member);
            if let Some(transferee) = self.successor(is_successor, &keeps_leadership) {
                self.transfer(transferee);
                return;
            }
            // No voter can take over yet, so this change only promotes the learners.
            changes.retain(|change| matches!(change, MemberChange::Voter(_)));
        }
        if !changes.is_empty() {
            let _ = self.change_members(&ConfigurationChange(changes));
        }
    }

    /// Demotes an absent voter while [`Self::reconcile`] waits for a future voter to catch up. That can take hours, in which one more
    /// failure would cost the majority. A voter is absent if it is unreachable, and `lost` or leaving. A current learner takes its vote.
    /// Without one, only a `dispensable` voter is demoted, and at least [`MIN_VOTERS`] remain.
    pub(crate) fn demote_absent_voter(
        &mut self,
        is_reachable: impl Fn(MemberId) -> bool,
        may_vote: impl Fn(MemberId) -> bool,
        lost: &BTreeSet<MemberId>,
        dispensable: &BTreeSet<MemberId>,
    ) {
        let (Some(desired), configuration) = (&self.desired, self.configuration()) else { return };
        let is_absent =
            |voter: &&MemberId| !is_reachable(**voter) && (lost.contains(voter) || self.is_leaving(**voter));
        let all_absent = configuration.voters.iter().filter(is_absent);
        let Some(&absent) = all_absent.min_by_key(|voter| !dispensable.contains(voter)) else { return };
        let is_current = |learner: MemberId| is_reachable(learner) && self.has_caught_up(learner);
        let is_awaited =
            |voter: &MemberId| configuration.learners.contains(voter) && !lost.contains(voter) && !is_current(*voter);
        if !self.may_change_members() || configuration.is_joint() || !desired.voters.iter().any(is_awaited) {
            return;
        }
        let mut replicas = desired.voters.iter().chain(&desired.learners).copied();
        let substitute = replicas.find(|it| configuration.learners.contains(it) && may_vote(*it) && is_current(*it));
        if substitute.is_some() || dispensable.contains(&absent) && configuration.voters.len() > MIN_VOTERS {
            let changes = substitute.map(MemberChange::Voter).into_iter().chain([MemberChange::Learner(absent)]);
            let _ = self.change_members(&ConfigurationChange(changes.collect()));
        }
    }

    /// The voter that takes over from a leader that loses its vote. Those that would keep the leadership are preferred.
    fn successor(
        &self,
        is_eligible: impl Fn(MemberId) -> bool,
        keeps_leadership: impl Fn(MemberId) -> bool,
    ) -> Option<MemberId> {
        self.transferee(|voter| is_eligible(voter) && keeps_leadership(voter)).or_else(|| self.transferee(is_eligible))
    }

    /// Whether this node leads, and no other change is in progress.
    fn may_change_members(&self) -> bool {
        self.is_leader() && self.leading && self.configuration_write.is_none() && !self.raft.raft.has_pending_conf()
    }
}
