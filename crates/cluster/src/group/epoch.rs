//! Separates the histories of a group before and after a forced recovery.
//!
//! A recovery gives a group one new founder, although its former replicas can return and still form a majority among themselves.
//! The high bits of each term are therefore the group's *epoch*, which a recovery increments. A member exchanges messages only within
//! its epoch. A member that learns of a later epoch is *fenced*: it stops, until it becomes the founder, joins that epoch or
//! gives up its log.
//!
//! A member may join only if the new epoch has committed its last entry. Its log is then a prefix of the new history. It keeps its log
//! and its state until a snapshot of the new epoch replaces both.

use std::time::Duration;

use raft::INVALID_ID;
use raft::eraftpb::{Message, MessageType};
use storage::{Index, Term};

use super::{Group, GroupStart, Position};
use crate::error::ClusterError;
use crate::member::Configuration;

/// The bits of a term below its epoch. The cluster time takes at most half of them. The rest lasts for 2^23 restarts.
const TERM_BITS: u32 = 40;
/// The last epoch whose terms are valid.
pub const MAX_EPOCH: u64 = (super::MAX_NUMBER >> TERM_BITS) - 1;

/// The epoch of a term. It is 0 in a group that was never recovered.
pub fn epoch_of(term: Term) -> u64 {
    term.0 >> TERM_BITS
}

/// The first term of an epoch. No leader has it.
pub fn first_term(epoch: u64) -> Term {
    Term(epoch.min(MAX_EPOCH) << TERM_BITS)
}

/// The state of a later epoch, as its leader has announced it.
#[derive(Clone, Debug)]
pub struct EpochMembers {
    /// The epoch.
    pub epoch: u64,
    /// A committed configuration of that epoch.
    pub configuration: Configuration,
    /// The index of the entry that created `configuration`.
    pub configured_at: Index,
}

/// How a fenced member enters the new epoch.
#[derive(Clone, Copy)]
pub(super) enum EpochEntry<'a> {
    /// As the only voter of this epoch.
    Founder(u64),
    /// As a learner.
    Learner(&'a EpochMembers),
}

impl Group {
    pub(crate) fn is_of_own_epoch(&self, term: u64) -> bool {
        self.fenced_by.is_none() && epoch_of(Term(term)) == epoch_of(Term(self.term()))
    }

    /// Stops this member if it belongs to an earlier epoch.
    pub(crate) fn fence(&mut self, epoch: u64) {
        if epoch > epoch_of(Term(self.term())) && !self.failed {
            self.fenced_by = Some(epoch);
            (self.campaign_at, self.first_election) = (None, None);
            let term = self.term();
            self.raft.raft.become_follower(term, INVALID_ID);
            self.after_raft();
        }
    }

    /// Returns this fenced member as the only voter of the new epoch. Its whole log becomes committed. `None` while it is busy.
    ///
    /// # Errors
    /// As [`Group::open`].
    pub(crate) fn as_founder(&self, now: Duration) -> Result<Option<Group>, ClusterError> {
        let Some(epoch) = self.fenced_by.filter(|_| self.ack_mark().is_some()) else { return Ok(None) };
        let start = GroupStart {
            group: self.id,
            applied: Index(self.emitted),
            bootstrap: Some(Configuration::of_voters([self.me])),
            accept_damage: false,
            force_sole_voter: true,
        };
        self.enter_epoch(&start, EpochEntry::Founder(epoch), now).map(Some)
    }

    /// Reopens this member in a new epoch. It keeps its term starts, which prove the compacted entries of an absent member.
    fn enter_epoch(&self, start: &GroupStart, entry: EpochEntry<'_>, now: Duration) -> Result<Group, ClusterError> {
        let mut entered =
            Group::open_in_epoch(self.me, &self.config, &self.disk, &self.log(), start, Some(entry), now)?;
        entered.term_starts.clone_from(&self.term_starts);
        Ok(entered)
    }

    /// The last entry of the log. `None` if this member has never received the group's state.
    pub(crate) fn last_position(&self) -> Option<Position> {
        let term = self.raft.raft.raft_log.term(self.last()).ok().filter(|term| *term > 0)?;
        Some(Position { index: self.last(), min_term: term, max_term: term })
    }

    /// Returns this fenced member as a learner of the new epoch, which has committed the entry `verified`. `None` while it is busy, or
    /// if the arguments are out of date.
    ///
    /// # Errors
    /// As [`Group::open`].
    pub(crate) fn as_learner(
        &self,
        members: &EpochMembers,
        verified: Position,
        now: Duration,
    ) -> Result<Option<Group>, ClusterError> {
        let may_join = self.fenced_by == Some(members.epoch)
            && members.configuration.learners.contains(&self.me)
            && self.last_position() == Some(verified)
            && self.ack_mark().is_some();
        if !may_join {
            return Ok(None);
        }
        let applied = Index(self.emitted);
        let start =
            GroupStart { group: self.id, applied, bootstrap: None, accept_damage: false, force_sole_voter: false };
        self.enter_epoch(&start, EpochEntry::Learner(members), now).map(Some)
    }

    /// Whether this member has joined its epoch, and has not installed a snapshot since. It cannot continue with log entries, because
    /// an incomplete catch-up can have deleted data from its state or from the founder's.
    pub(super) fn awaits_snapshot_of_epoch(&self) -> bool {
        let epoch = epoch_of(Term(self.term()));
        epoch > 0 && self.last_position().is_some_and(|last| epoch_of(Term(last.max_term)) < epoch)
    }

    /// Rejects an append as a member with an empty log does. The leader then sends a snapshot.
    pub(super) fn request_snapshot(&mut self, append: &Message) {
        let mut response = Message::default();
        response.set_msg_type(MessageType::MsgAppendResponse);
        (response.from, response.to, response.term) = (self.me.raw(), append.from, append.term);
        (response.index, response.reject) = (append.index, true);
        self.raft.raft.msgs.push(response);
        self.dirty = true;
    }
}
