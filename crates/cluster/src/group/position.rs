//! Compares the log of a stopped member with a leader's, without an exchange of entries.

use storage::{GroupId, Index, Log};

use super::Group;
use super::hard_state::HardState;

/// An entry of a log whose exact term can be unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// Its index.
    pub index: u64,
    /// Its term is at least this.
    pub min_term: u64,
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
        let (index, max_term) = (hard.commit.max(compacted.0), hard.term.max(compacted_term.0));
        let term_at = |index: Index| if index == compacted { Some(compacted_term) } else { log.term(group, index) };
        // Corruption can hide that an entry was replaced, so its term is certain only if the member has seen no later one.
        let is_current = term_at(Index(index)).is_some_and(|term| term.0 == max_term);
        let min_term = if is_current { max_term } else { compacted_term.0 };
        let committed = Position { index, min_term, max_term };
        let last_term = term_at(status.last).map(|term| term.0).filter(|term| *term > 0);
        let (min_term, max_term) = last_term.map_or((min_term, max_term), |term| (term, term));
        Some(Self { committed, last: Position { index: status.last.0, min_term, max_term } })
    }
}

impl Group {
    /// Whether this log certainly has the entry, and has committed it. Both logs are then identical up to that entry.
    ///
    /// A later entry of the same term proves a compacted one, because a single leader has written both. That entry is the compaction
    /// point, or the predecessor of a recorded term start. The start itself is no proof, because the record can omit terms.
    pub(crate) fn has_committed_entry(&self, Position { index, min_term, max_term }: Position) -> bool {
        let is_in_log = self.raft.raft.raft_log.match_term(index.max(self.compacted()), min_term);
        let is_recorded =
            self.term_starts().iter().any(|start| index < start.index.0 && start.previous_term.0 == min_term);
        index <= self.committed() && min_term == max_term && min_term > 0 && (is_in_log || is_recorded)
    }

    /// Whether this log can have the entry. A compacted entry is compared with the recorded term starts.
    pub(crate) fn may_have(&self, Position { index, min_term, max_term }: Position) -> bool {
        let term_at = |index| self.raft.raft.raft_log.term(index).ok().filter(|term| *term > 0);
        // Terms never decrease along a log.
        index <= self.last()
            && term_at(index).is_none_or(|term| term <= max_term)
            && term_at(index.max(self.compacted())).is_none_or(|term| term >= min_term)
            && self.term_starts().iter().all(|start| match start.index.0 > index {
                true => start.previous_term.0 == 0 || start.previous_term.0 >= min_term,
                false => start.term.0 <= max_term,
            })
    }
}
