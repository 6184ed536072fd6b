//! Records where the terms of a log began, so that two logs can be compared after their entries were compacted.
//!
//! A leader sends these positions as empty appends before each offer of a snapshot. The recipient compares them with its log, and takes them over
//! with the snapshot.

use raft::eraftpb::{Message, MessageType};
use storage::{Index, Term};

use super::Group;
use crate::member::MemberId;

/// A group remembers this many of its latest term starts. A member that has missed them all reports every entry that it does not know
/// to be committed.
pub(super) const RECENT_TERM_STARTS: usize = 64;
/// It also remembers this many older ones whose election has skipped terms. Only those can begin another history, because it follows a
/// restart. Together they bound the messages before a snapshot.
const OLDER_TERM_STARTS: usize = 64;

/// The first entry of a term. It is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TermStart {
    /// Its index.
    pub index: Index,
    /// Its term.
    pub term: Term,
    /// The term of the entry before it; 0 if that is unknown.
    pub previous_term: Term,
}

/// The term starts that one leader has sent.
#[derive(Debug, Default)]
pub(super) struct OfferedTermStarts {
    leader_term: u64,
    /// The index and the term in its last empty append.
    last_probe: (u64, u64),
    /// Oldest first.
    starts: Vec<TermStart>,
}

/// Adds a start to a sorted list, unless the list has its index.
fn insert(starts: &mut Vec<TermStart>, start: TermStart) {
    if let Err(position) = starts.binary_search_by_key(&start.index, |known| known.index) {
        starts.insert(position, start);
        trim(starts);
    }
}

/// Restores the limits after one start was added. The oldest one that has skipped no term goes first.
fn trim(starts: &mut Vec<TermStart>) {
    let older = &starts[..starts.len().saturating_sub(RECENT_TERM_STARTS)];
    let ordinary = older.iter().position(|start| start.term.0.checked_sub(1) == Some(start.previous_term.0));
    if let Some(position) = ordinary.or((older.len() > OLDER_TERM_STARTS).then_some(0)) {
        starts.remove(position);
    }
}

impl Group {
    /// Oldest first.
    pub(crate) fn term_starts(&self) -> &[TermStart] {
        &self.term_starts
    }

    /// Takes the next term start, unless the log has lost it. A log whose corruption was accepted can continue in a lower term, which
    /// invalidates the earlier starts.
    pub(crate) fn add_term_start(&mut self, start: TermStart) {
        let (compacted, compacted_term) = self.raft.raft.store().compacted();
        let is_compacted = start.index.0 < compacted && start.term.0 <= compacted_term;
        if is_compacted || self.raft.raft.raft_log.match_term(start.index.0, start.term.0) {
            let limit = if start.previous_term.0 == 0 { start.term } else { start.previous_term };
            self.term_starts.retain(|earlier| earlier.term <= limit);
            self.term_starts.push(start);
            trim(&mut self.term_starts);
        }
    }

    /// Remembers the starts of the new terms that have a committed entry, as far as the log still has them.
    pub(crate) fn record_term_start(&mut self) {
        let log = &self.raft.raft.raft_log;
        let term_at = |index| log.term(index).unwrap_or(0);
        let known = self.term_starts.last().map_or(0, |last| last.term.0).max(term_at(self.compacted()));
        let (mut starts, mut end) = (Vec::new(), log.committed);
        while term_at(end) > known {
            let (term, mut before, mut start) = (term_at(end), self.compacted(), end);
            while before + 1 < start {
                let middle = before.midpoint(start);
                *if term_at(middle) < term { &mut before } else { &mut start } = middle;
            }
            starts.push(TermStart { index: Index(start), term: Term(term), previous_term: Term(term_at(before)) });
            end = before;
        }
        starts.into_iter().rev().for_each(|start| self.add_term_start(start));
    }

    /// The empty appends that precede an offer of a snapshot in this term. They name each term start and the entry before it.
    pub(crate) fn probes(&self, to: MemberId, term: u64) -> Vec<Message> {
        let entries = self.term_starts.iter().flat_map(|start| {
            [(start.index.0.saturating_sub(1), start.previous_term.0), (start.index.0, start.term.0)]
        });
        let probes = entries.filter(|(_, term)| *term > 0).map(|entry| {
            let mut probe = Message::default();
            probe.set_msg_type(MessageType::MsgAppend);
            (probe.from, probe.to, probe.term) = (self.me.raw(), to.raw(), term);
            (probe.index, probe.log_term) = entry;
            probe
        });
        probes.collect()
    }

    /// Collects the term starts that a leader's empty appends reveal. Two consecutive entries with different terms are one.
    pub(super) fn note_probe(&mut self, append: &Message) {
        if append.term < self.term() || !append.entries.is_empty() {
            return;
        }
        let offered = &mut self.offered_term_starts;
        if offered.leader_term != append.term {
            *offered = OfferedTermStarts { leader_term: append.term, ..OfferedTermStarts::default() };
        }
        let (index, term) = std::mem::replace(&mut offered.last_probe, (append.index, append.log_term));
        if index + 1 == append.index && (1..append.log_term).contains(&term) {
            let start =
                TermStart { index: Index(append.index), term: Term(append.log_term), previous_term: Term(term) };
            insert(&mut offered.starts, start);
        }
    }

    /// Takes over the term starts of the leader whose snapshot replaces the log up to `index`.
    pub(super) fn adopt_term_starts(&mut self, index: Index) {
        let offered = std::mem::take(&mut self.offered_term_starts);
        if offered.leader_term == self.term() {
            let committed = offered.starts.into_iter().filter(|start| start.index <= index);
            committed.for_each(|start| insert(&mut self.term_starts, start));
        }
    }
}
