//! Tracks whether this member is still receiving the entries that it missed while it was down or disconnected.
//!
//! A member that lags only under load does not count, so that leadership does not move back and forth.

use raft::eraftpb::Message;

use super::Group;

/// A member's progress since its start, or since it lost the connection to its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CatchUp {
    /// No leader has sent its commit index yet.
    Unknown,
    /// The log lacked entries up to this commit index when the last append arrived.
    Behind(u64),
    Complete,
}

impl Group {
    /// Compares a leader's append with its commit index.
    pub(super) fn track_catch_up(&mut self, append: &Message) {
        // The probes before a snapshot have no commit index.
        if append.term < self.term() || append.commit == 0 {
            return;
        }
        self.leader_commit = append.commit;
        if self.catch_up == CatchUp::Complete {
            return;
        }
        let accepted = if append.index <= self.last() { append.index + append.entries.len() as u64 } else { 0 };
        let is_behind = append.commit > accepted.max(self.last());
        self.catch_up = if is_behind { CatchUp::Behind(append.commit) } else { CatchUp::Complete };
    }

    /// The commit index in the latest append of a leader.
    pub(crate) fn leader_commit(&self) -> u64 {
        self.leader_commit
    }

    pub(crate) fn is_catching_up(&self) -> bool {
        matches!(self.catch_up, CatchUp::Behind(commit) if self.last() < commit) && self.leader().is_some()
    }
}
