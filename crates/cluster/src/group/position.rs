//! Compares the log of a stopped member with a leader's, without an exchange of entries.

use storage::{GroupId, Log};

use super::Group;
use super::hard_state::HardState;

/// An entry of a log whose exact term can be unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// Its index.
    pub index: u64,
    /// Its term is at most this.
    pub max_term: u64,
}

/// Where the readable part of a stopped member's log ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredEnd {
    /// The last entry that the member knows to be committed. Every later leader of the same history has it.
    pub committed: Position,
    /// The last entry.
    pub last: Position,
}

impl StoredEnd {
    /// Reads the end of a group from a log that may be corrupt. `None` if its hard state is unreadable.
    pub fn read(log: &Log, group: GroupId) -> Option<Self> {
        let status = log.status(group)?;
        let hard = HardState::decode(&status.hard_state).ok()?;
        let (compacted, compacted_term) = status.compacted;
        // Corruption can hide that an entry was replaced, so the term of the entry itself would not be a certain bound.
        let committed = Position { index: hard.commit.max(compacted.0), max_term: hard.term.max(compacted_term.0) };
        let last_term = log.term(group, status.last).map(|term| term.0).filter(|term| *term > 0);
        Some(Self { committed, last: Position { index: status.last.0, max_term: last_term.unwrap_or(hard.term) } })
    }
}

impl Group {
    /// Whether this log can have the entry. A compacted entry is compared with the recorded term starts.
    pub(crate) fn may_have(&self, Position { index, max_term }: Position) -> bool {
        index <= self.last()
            && self.raft.raft.raft_log.term(index).unwrap_or(0) <= max_term
            && self.term_starts().iter().all(|start| start.index.0 > index || start.term.0 <= max_term)
    }
}
