//! Detects that this member's log belongs to another history than the leader's.
//!
//! Raft assumes that a disk never goes back in time. After a restore from snapshots of different ages, a majority can elect a leader that lacks
//! committed entries. Raft would overwrite them, or acknowledge them as if they were the leader's. This member stops instead, and keeps its log.
//!
//! The commit index is written lazily, so after a crash the last entries may be committed without this member knowing it. Normally Raft
//! protects them. Once a member is known to be restored ([`Group::distrust_leaders`]), they are treated as committed.

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};
use storage::Index;

use super::Group;
use crate::event::{Fault, SnapshotId};
use crate::member::MemberId;

/// The first election after a start skips fewer terms than this. Two histories share a term with about the inverse of it as probability.
const MAX_SKIPPED_TERMS: u64 = 1 << 16;

/// The part of the log that an earlier run wrote, until a leader has confirmed it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Inherited {
    pub(super) last: u64,
    /// A leader may lack entries of it that were committed.
    pub(super) is_protected: bool,
}

impl Group {
    /// These peers run on restored disks, so their votes prove nothing about the entries that they acknowledged before.
    pub(crate) fn distrust_leaders(&mut self, restored: &[MemberId]) {
        // A learner can have been promoted without this member.
        if restored.iter().any(|peer| self.configuration().contains(*peer))
            && let Some(inherited) = &mut self.inherited
        {
            inherited.is_protected = true;
        }
    }

    /// Whether the log of the earlier run is known to be part of the cluster's history.
    pub(crate) fn is_history_confirmed(&self) -> bool {
        self.inherited.is_none_or(|inherited| inherited.last < self.committed())
    }

    fn protected_inheritance(&self) -> Option<u64> {
        self.inherited.filter(|inherited| inherited.is_protected && !self.is_history_confirmed()).map(|it| it.last)
    }

    /// Whether this member has another entry at `index`, and must not give it up.
    fn conflicts(&self, index: u64, term: u64) -> bool {
        if index > self.committed().max(self.protected_inheritance().unwrap_or(0)) {
            return false;
        }
        match self.raft.raft.store().compacted() {
            // Terms never decrease along a log.
            (compacted, compacted_term) if index < compacted => term > compacted_term,
            _ => self.raft.raft.raft_log.term(index).is_ok_and(|own| own != 0 && own != term),
        }
    }

    /// Compares a leader's message with the log, before Raft sees it.
    pub(super) fn check_history(&mut self, message: &Message) -> Result<(), Fault> {
        if message.term < self.term() {
            return Ok(());
        }
        match message.get_msg_type() {
            // No member wins a later term without a sole voter. The leader's snapshot would replace what this one has committed alone.
            MessageType::MsgAppend | MessageType::MsgHeartbeat
                if message.term > self.term() && self.is_sole_voter() =>
            {
                return Err(Fault::RanAlone);
            }
            MessageType::MsgAppend => {
                let entries = message.get_entries().iter().map(|entry| (entry.index, entry.term));
                let mut places = std::iter::once((message.index, message.log_term)).chain(entries);
                if let Some((index, _)) = places.find(|&(index, term)| self.conflicts(index, term)) {
                    return Err(Fault::Diverged { index: Index(index) });
                }
            }
            // A heartbeat commits only entries that the leader has matched with this log.
            MessageType::MsgHeartbeat => _ = self.inherited.take_if(|inherited| inherited.last <= message.commit),
            _ => {}
        }
        Ok(())
    }

    /// The same for a snapshot that a leader of `term` offers. It would replace the log without a comparison.
    pub(crate) fn check_snapshot_history(&self, snapshot: SnapshotId, term: u64) -> Result<(), Fault> {
        let replaces_protected = self.protected_inheritance().is_some_and(|last| last < snapshot.index.0);
        if term >= self.term() && (replaces_protected || self.conflicts(snapshot.index.0, snapshot.term.0)) {
            return Err(Fault::Diverged { index: snapshot.index.min(Index(self.last())) });
        }
        Ok(())
    }

    /// Moves a new candidacy to a random later term if this member may have been restored. Entries are compared by index and term, so it must
    /// not reuse a term of the history that it has forgotten. For Raft this is the same as a series of lost elections.
    pub(super) fn skip_terms(&mut self) {
        let (term, ..) = self.last_raft_state;
        if self.raft.raft.state != StateRole::Candidate || self.term() == term || self.is_history_confirmed() {
            return;
        }
        let skipped = self.next_random() % MAX_SKIPPED_TERMS;
        let (term, raft) = (self.term(), &mut self.raft.raft);
        raft.term += skipped;
        let is_request =
            |message: &&mut Message| message.get_msg_type() == MessageType::MsgRequestVote && message.term == term;
        raft.msgs.iter_mut().filter(is_request).for_each(|request| request.term += skipped);
    }

    /// A candidate with another history gets no vote. If it won, the members that agree with each other would have to stop.
    pub(super) fn is_of_other_history(&self, request: &Message) -> bool {
        request.commit_term != 0 && self.conflicts(request.commit, request.commit_term)
    }
}
