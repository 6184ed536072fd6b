//! Detects that this member's log belongs to another history than the leader's.
//!
//! Raft assumes that a disk never goes back in time. After a restore from snapshots of different ages, a majority can elect a leader that lacks
//! committed entries. Raft would overwrite them, or acknowledge them as if they were the leader's. This member stops instead, and keeps its log.
//!
//! The commit index is written lazily, so after a crash the last entries may be committed without this member knowing it. Normally Raft
//! protects them. Once a member is known to be restored ([`Group::distrust_leaders`]), they are treated as committed.

use raft::eraftpb::{Message, MessageType};
use storage::Index;

use super::{Group, Position};
use crate::event::{Fault, SnapshotId};
use crate::member::MemberId;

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
        let Some(end) = self.protected_end() else { return false };
        if index > end.index {
            // Terms never decrease along a log.
            (1..end.min_term).contains(&term)
        } else if index < self.compacted() {
            term != 0 && !self.may_have(Position { index, min_term: term, max_term: term })
        } else {
            self.raft.raft.raft_log.term(index).is_ok_and(|own| own != 0 && own != term)
        }
    }

    /// The last entry that this member must not give up. `None` if it has never received the group's state.
    pub(super) fn protected_end(&self) -> Option<Position> {
        let index = self.committed().max(self.protected_inheritance().unwrap_or(0).min(self.last()));
        let term = self.raft.raft.raft_log.term(index).unwrap_or(0);
        (index > 0).then_some(Position { index, min_term: term, max_term: term })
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

    /// Whether the log ends with an entry of this term. The whole log is then a prefix of the log of that term's leader.
    pub(super) fn ends_in_term(&self, term: u64) -> bool {
        self.raft.raft.raft_log.match_term(self.last(), term)
    }

    /// Whether the log is known to be a prefix of the current leader's. A diverged member follows a leader until it finds the conflict.
    pub(crate) fn matches_leader(&self) -> bool {
        !self.failed && self.ends_in_term(self.term())
    }

    /// The highest index that the response to `message` may acknowledge, if Raft could exceed it.
    ///
    /// Raft answers an append below the commit index with the commit index, although the leader can have other entries up to there.
    /// With this limit, the leader sends those entries, and [`Group::check_history`] compares them.
    ///
    /// A compacted entry is acknowledged unless its term is too high, because a healthy follower could not catch up otherwise. Such an entry
    /// precedes the leader's term, so its acknowledgement commits nothing.
    pub(super) fn acknowledgement_limit(&self, message: &Message) -> Option<u64> {
        let is_below_commit = message.get_msg_type() == MessageType::MsgAppend && message.index < self.committed();
        (is_below_commit && !self.ends_in_term(message.term)).then(|| message.index + message.entries.len() as u64)
    }

    /// Applies the limit to the responses in Raft's outbox, from position `first` on.
    pub(super) fn limit_acknowledgements(&mut self, first: usize, limit: u64) {
        for response in self.raft.raft.msgs.iter_mut().skip(first) {
            if response.get_msg_type() == MessageType::MsgAppendResponse {
                // A leader drops a response whose commit index exceeds its log.
                (response.index, response.commit) = (response.index.min(limit), response.commit.min(limit));
            }
        }
    }

    /// Returns `true` if a follower's response must be ignored, because its commit index is ahead of this leader's in the leader's own term.
    /// That follower has another history, or a later leader exists. Followers of earlier releases do not limit their acknowledgements.
    ///
    /// A heartbeat response is answered with an empty append, which stops the follower only if its committed entry has another term.
    pub(super) fn probe_diverged_follower(&mut self, response: &Message) -> bool {
        let kind = response.get_msg_type();
        let is_response = matches!(kind, MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse);
        if !is_response || response.commit <= self.committed() || response.term != self.term() || !self.is_leader() {
            return false;
        }
        let (index, raft) = (response.commit.min(self.last()), &mut self.raft.raft);
        // A new leader can be unaware that entries of earlier terms are committed.
        if !raft.raft_log.match_term(index, raft.term) {
            return false;
        }
        // The response to a probe causes no further probe, so the heartbeats limit their rate.
        if kind == MessageType::MsgHeartbeatResponse {
            let mut probe = Message::default();
            probe.set_msg_type(MessageType::MsgAppend);
            (probe.from, probe.to, probe.term) = (raft.id, response.from, raft.term);
            (probe.index, probe.log_term) = (index, raft.term);
            raft.msgs.push(probe);
            self.dirty = true;
        }
        true
    }

    /// A candidate with another history gets no vote. If it won, the members that agree with each other would have to stop.
    pub(super) fn is_of_other_history(&self, request: &Message) -> bool {
        request.commit_term != 0 && self.conflicts(request.commit, request.commit_term)
    }

    /// Adds the last committed entry to the pre-vote responses in Raft's outbox, from position `first` on. Raft adds it only to a rejection.
    ///
    /// A voter cannot compare a candidate's commit index that exceeds its own, so the candidate compares the voter's.
    pub(super) fn add_commit_to_pre_votes(&mut self, first: usize) {
        let commit = self.committed();
        let commit_term = self.raft.raft.raft_log.term(commit).unwrap_or(0);
        for response in self.raft.raft.msgs.iter_mut().skip(first) {
            if response.get_msg_type() == MessageType::MsgRequestPreVoteResponse {
                (response.commit, response.commit_term) = (commit, commit_term);
            }
        }
    }

    /// Whether this log lacks an entry that the sender of a pre-vote response has committed. Within one history, such a candidate cannot
    /// win. A candidate of another history can have a later last term, and its election would stop the majority.
    pub(super) fn lacks_commit_of_voter(&self, response: &Message) -> bool {
        let (index, term) = (response.commit, response.commit_term);
        term != 0 && !self.may_have(Position { index, min_term: term, max_term: term })
    }
}
