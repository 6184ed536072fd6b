//! Discards the writes that a full disk has refused, because the entries that would free space are queued behind them.
//!
//! The member reopens its group from the disk. For Raft, this equals a restart: no message has acknowledged the discarded writes.
//! A sole member is elected again, and its application proposes removals first. A follower receives the entries again, or a snapshot once
//! the leader has compacted them.
//!
//! If the logs of a majority are full, the leader cannot commit those entries. It steps down, and lets a voter with a shorter log win
//! the election. That replaces the entries.

use std::time::Duration;

use super::{Group, GroupStart, writes::Writes};
use crate::{error::ClusterError, member::MemberId};
use storage::{Admission, Index};

/// A sole member keeps fewer refused bytes than this, because they fit into the log's reserve.
pub(super) const MIN_DISCARDED_BYTES: usize = 64 * 1024;
/// How long a follower retries a refused write. This limits how often its leader sends the same entries.
const FOLLOWER_RETRY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long an entry stays uncommitted before its leader steps down because of full logs. Compaction can make room meanwhile.
const STALLED_COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it then does not campaign, beyond the time that its followers need to discard their writes.
const ABSTAINED_ELECTION_TIMEOUTS: u32 = 4;

/// The state of a member whose entries may not fit into the logs of a majority.
#[derive(Clone, Copy, Default)]
pub(super) struct Stall {
    /// An uncommitted entry of this leader, and when it was the last one.
    awaited: Option<(u64, Duration)>,
    /// The member does not campaign before this time, unless another leader has been elected.
    pub(super) abstains_until: Option<Duration>,
}

impl Group {
    /// Steps down if full logs keep this leader from committing, and the `connected` voters can elect another one.
    pub(crate) fn step_down_if_stalled(&mut self, full: &[MemberId], connected: &[MemberId], now: Duration) {
        let (committed, last) = (self.committed(), self.last());
        // A few entries can still be committed through the log's reserve, so progress alone proves nothing.
        let awaited = self.stall.awaited.filter(|(index, _)| *index > committed).unwrap_or((last, now));
        self.stall.awaited = (self.is_leader() && committed < last).then_some(awaited);
        if self.stall.awaited.is_none_or(|(_, since)| now < since + STALLED_COMMIT_TIMEOUT)
            || self.transferring
            || self.configuration().quorum(|voter| !full.contains(&voter))
            || !self.configuration().quorum(|voter| connected.contains(&voter))
        {
            return;
        }
        tracing::warn!(group = %self.id, "the write-ahead logs of a majority are full; stepping down to discard uncommitted entries");
        let abstains_for = FOLLOWER_RETRY_TIMEOUT + self.config.election_timeout() * ABSTAINED_ELECTION_TIMEOUTS;
        self.stall = Stall { awaited: None, abstains_until: Some(now + abstains_for) };
        self.step_down();
    }

    /// Returns the member without the writes that the log has refused, or `None` if it must keep retrying them.
    ///
    /// # Errors
    /// As [`Group::open`].
    pub(crate) fn without_refused(&mut self, now: Duration) -> Result<Option<Group>, ClusterError> {
        let is_stalled_follower = self.is_stalled_follower(now);
        if !is_stalled_follower && !self.is_stalled_sole_member() {
            return Ok(None);
        }
        // The application may be applying the emitted entries.
        let applied = Index(self.emitted);
        let start =
            GroupStart { group: self.id, applied, bootstrap: None, accept_damage: false, force_sole_voter: false };
        let log = self.log();
        let mut reopened = Group::open(self.me, &self.config, &self.disk, &log, &start, now)?;
        log.resume(self.id);
        reopened.writes = Writes::after(&self.writes);
        (reopened.desired, reopened.counts) = (self.desired.take(), self.counts);
        reopened.rewrite = self.rewrite.after_refusal(now);
        if is_stalled_follower {
            // The process has not restarted, so its lease promise and its startup checks still apply.
            reopened.promised_until = self.promised_until;
            reopened.reported_leader = self.reported_leader;
            reopened.assigned_leader = self.assigned_leader;
            reopened.inherited = self.inherited;
            reopened.stall = self.stall;
            reopened.fenced_by = self.fenced_by;
            reopened.assigned_replicas = self.assigned_replicas.take();
            reopened.first_election = self.first_election.take();
            reopened.superseded = std::mem::take(&mut self.superseded);
            reopened.term_starts = std::mem::take(&mut self.term_starts);
        }
        self.lease_term.set(Duration::ZERO);
        tracing::debug!(group = %self.id, "disk is full; the Raft group discarded its unwritten entries");
        Ok(Some(reopened))
    }

    fn is_stalled_sole_member(&self) -> bool {
        // If the log is not full, only a large entry does not fit, and the user would propose it again at once.
        self.log().admission() == Admission::CriticalOnly
            && self.configuration().members() == [self.me]
            && self.leading
            && self.writes.is_blocked()
            && self.writes.entry_bytes() > MIN_DISCARDED_BYTES
    }

    fn is_stalled_follower(&self, now: Duration) -> bool {
        // It needs no leader, because its vote would be queued behind the refused writes.
        let is_following = !self.failed && !self.leading && !self.is_leader() && !self.is_sole_voter();
        // The application already relies on a pending membership change or snapshot.
        let may_discard =
            self.configuration_write.is_none() && !self.writes.has_snapshot() && self.raft.snap().is_none();
        is_following
            && may_discard
            && self.writes.are_all_refused()
            && self.writes.has_entries()
            && self.writes.late_by(now) > FOLLOWER_RETRY_TIMEOUT
    }
}
