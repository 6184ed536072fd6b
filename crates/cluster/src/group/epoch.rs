//! Separates the histories of a group before and after a forced recovery.
//!
//! A recovery gives a group one new founder, although its former replicas can return and still form a majority among themselves.
//! The high bits of each term are therefore the group's *epoch*, which a recovery increments. A member exchanges messages only within
//! its epoch. A member that learns of a later epoch is *fenced*: it stops, until it becomes the founder or gives up its log.

use std::time::Duration;

use raft::INVALID_ID;
use storage::{Index, Term};

use super::{Group, GroupStart};
use crate::error::ClusterError;
use crate::member::Configuration;

/// The bits of a term below its epoch. Each restart skips up to 2^16 terms, so they last for 2^24 restarts.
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
        Group::open_in_epoch(self.me, &self.config, &self.disk, &self.log(), &start, epoch, now).map(Some)
    }
}
