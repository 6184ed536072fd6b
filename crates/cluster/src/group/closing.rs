//! Gives up a replica after its removal from the group, and keeps a tombstone.
//!
//! Raft assumes that a member never loses an entry that it has acknowledged, or a vote. A replica therefore closes in three steps:
//!
//! 1. It takes an [`AckMark`], and then asks the leader on the link that carried its acknowledgements.
//! 2. The leader confirms the [`Removal`]. It has received all of those acknowledgements, and does not count them.
//! 3. The replica closes if its mark is unchanged. Otherwise a leader may have added it again.
//!
//! The tombstone keeps the term, the vote and the removal index. A group that reopens on it does not vote, and accepts only a
//! snapshot that reaches the removal index.

use storage::{GroupId, Index, Log, Operation, Submission, Term, Ticket};

use super::{Group, hard_state::HardState};
use crate::member::MemberId;

/// Changes whenever a replica may have acknowledged entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AckMark(u64);

/// A leader's confirmation that a node is not in the committed configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Removal {
    /// The leader's term.
    pub term: Term,
    /// Its commit index. No later commit depends on the removed node.
    pub index: Index,
}

/// The state that remains of a closed group.
#[derive(Debug)]
#[must_use = "the replica's data must stay until the tombstone is on disk"]
pub struct Tombstone {
    group: GroupId,
    state: HardState,
}

impl Tombstone {
    /// The write that atomically replaces the group's log. It must complete before the group is reopened.
    pub fn submission(&self) -> Submission {
        let operations = vec![Operation::Forget, Operation::HardState(self.state.encode())];
        Submission { group: self.group, ticket: Ticket(1), critical: true, lazy: false, operations }
    }
}

/// Whether this node has closed a group, and has not installed a snapshot of it since.
pub fn has_tombstone(log: &Log, group: GroupId) -> bool {
    let state = log.status(group).and_then(|status| HardState::decode(&status.hard_state).ok());
    state.is_some_and(|state| state.removal_index().is_some())
}

impl Group {
    /// `None` while an acknowledgement may be waiting for a turn or for the disk.
    pub(crate) fn ack_mark(&self) -> Option<AckMark> {
        let is_idle = !self.failed && !self.is_leader() && self.writes.is_empty() && !self.raft.has_ready();
        is_idle.then_some(AckMark(self.counts.appends_received + self.counts.snapshots_installed))
    }

    /// Voters that do not know of the removal still need the removed node's vote. The removal is therefore confirmed only after
    /// this leader has stored it, and a majority knows that it is committed.
    pub(crate) fn removal_of(&self, member: MemberId) -> Option<Removal> {
        let (raft, configuration) = (&self.raft.raft, self.configuration());
        let knows = |voter: MemberId| {
            voter == self.me || raft.prs().get(voter.raw()).is_some_and(|it| it.committed_index >= self.configured_at())
        };
        let is_settled =
            self.is_leader() && self.leading && self.configuration_write.is_none() && !raft.has_pending_conf();
        (is_settled && !configuration.contains(member) && configuration.quorum(knows))
            .then(|| Removal { term: Term(self.term()), index: Index(self.committed()) })
    }

    /// `None` if the confirmation may be out of date.
    pub(crate) fn tombstone(&self, mark: AckMark, Removal { term, index }: Removal) -> Option<Tombstone> {
        let is_valid = [term.0, index.0].iter().all(|number| (1..=super::MAX_NUMBER).contains(number));
        // A member that has missed its removal can campaign into a term that the group never reaches. Without an entry of a later
        // leader it has helped that leader commit nothing, because a leader commits only by counting its own entries.
        let raft = &self.raft.raft;
        let has_only_voted = raft.leader_id == raft::INVALID_ID && raft.raft_log.last_term() <= term.0;
        let is_later = self.is_of_own_epoch(term.0)
            && (term.0 >= self.term() || has_only_voted)
            && index.0 >= self.configured_at();
        let is_current = self.ack_mark() == Some(mark) && is_later;
        let vote = if term.0 <= self.term() { raft.vote } else { raft::INVALID_ID };
        let state = HardState { term: term.0.max(self.term()), vote, configured_at: index.0, ..HardState::default() };
        (is_valid && is_current).then_some(Tombstone { group: self.id, state })
    }

    /// The tombstone of a fenced member, which has taken no part in the new epoch. `None` while it is busy.
    pub(crate) fn tombstone_of_fenced(&self) -> Option<Tombstone> {
        let term = super::first_term(self.fenced_by?).0;
        let state = HardState { term, configured_at: super::FIRST_INDEX.0, ..HardState::default() };
        self.ack_mark().map(|_| Tombstone { group: self.id, state })
    }

    /// The index of the entry that created the configuration.
    pub(crate) fn configured_at(&self) -> u64 {
        self.raft.raft.store().hard.configured_at
    }

    /// The removal index, while this group runs on a tombstone.
    pub(crate) fn removal_index(&self) -> Option<u64> {
        self.raft.raft.store().hard.removal_index()
    }
}
