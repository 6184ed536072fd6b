//! A leader of nobody but itself on a full disk.
//!
//! Removals make a log shorter, and are behind the messages that the disk has no room for: entries have one order. In a cluster of one nobody else has heard of what was
//! refused, so the member forgets it, and leads anew from what is on disk. Its user proposes again what still counts, removals first.

use std::time::Duration;

use super::{Group, GroupStart, writes::Writes};
use crate::error::ClusterError;
use storage::{Admission, Index};

/// With less than this in line the log's reserve takes it.
const LEAST_BYTES: usize = 64 * 1024;

impl Group {
    /// The member without what the log has refused for want of space. `None`: that is little, or others may have it.
    ///
    /// # Errors
    /// As [`Group::open`].
    pub(crate) fn without_refused(&mut self, now: Duration) -> Result<Option<Group>, ClusterError> {
        let is_alone = self.configuration().members() == [self.me];
        // Else only a large entry has no place, and its user would propose it again at once.
        let is_full = self.log().admission() == Admission::CriticalOnly;
        if !(is_full && is_alone && self.leading && self.writes.is_blocked() && self.writes.entry_bytes() > LEAST_BYTES)
        {
            return Ok(None);
        }
        // What was handed out is with the user, who may be applying it.
        let applied = Index(self.handed);
        let start =
            GroupStart { group: self.id, applied, bootstrap: None, accept_damage: false, force_sole_voter: false };
        let log = self.log();
        let mut anew = Group::open(self.me, &self.config, &self.disk, &log, &start, now)?;
        log.resume(self.id);
        anew.writes = Writes::after(&self.writes);
        (anew.desired, anew.counts) = (self.desired.take(), self.counts);
        self.lease_term.set(Duration::ZERO);
        tracing::debug!(group = %self.id, "disk is full; the Raft group discarded its unwritten entries");
        Ok(Some(anew))
    }
}
