//! Lets the user save entries that predate a restart, of this node or a peer, before a leader replaces them.
//!
//! Raft replaces only entries that were never committed. That holds only if no other voter has lost entries, and a member cannot
//! always tell. A member that does not know of a commit therefore reports such entries, and ignores the leader until they are saved.
//!
//! A snapshot replaces a log without comparing it. A leader therefore remembers where the last terms began.
//! It sends these positions as empty appends before each snapshot, and the member compares them with its log.

use std::collections::BTreeSet;

use raft::eraftpb::{Message, MessageType};
use storage::{Index, Term};

use super::{Group, Output};
use crate::event::Event;

/// The most term starts that a group remembers. A member that has missed this many elections cannot compare its log, and
/// reports all entries that it does not know to be committed.
const MAX_TERM_STARTS: usize = 64;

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

/// The entries from before a restart that a leader lacks.
#[derive(Debug, Default)]
pub(super) struct Superseded {
    /// The last stored entry when a peer last restarted, or 0. That peer may have acknowledged the entries up to it, and lost them.
    before_peer_restart: u64,
    /// The lowest index at which a leader is known to have another entry.
    first: Option<u64>,
    /// The terms of received probes that began after the end of this log; at most [`MAX_TERM_STARTS`].
    missed_terms: BTreeSet<u64>,
    state: State,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    /// The user does not want the entries.
    #[default]
    Unwanted,
    /// They are reported before they are replaced.
    Wanted,
    /// They were reported, and the user has not answered.
    Saving,
    /// They may be replaced.
    Saved,
}

impl Superseded {
    /// The entries after `last` have been replaced.
    pub(super) fn truncate(&mut self, last: u64) {
        self.before_peer_restart = self.before_peer_restart.min(last);
    }
}

impl Group {
    /// A peer has restarted while this member kept running.
    pub(crate) fn peer_restarted(&mut self) {
        self.follows_restart = true;
        // The saved range must not grow while it is being written.
        if self.superseded.state == State::Saving {
            return;
        }
        if self.superseded.state != State::Wanted || self.unconfirmed_end().is_none() {
            self.superseded = Superseded { state: State::Wanted, ..Superseded::default() };
        }
        self.superseded.before_peer_restart = self.raft.raft.raft_log.persisted;
    }

    pub(crate) fn report_superseded(&mut self) {
        if self.superseded.state == State::Unwanted {
            self.superseded.state = State::Wanted;
        }
    }

    /// Whether the user wants entries that are neither saved nor known to be committed.
    pub(crate) fn watches_entries(&self) -> bool {
        matches!(self.superseded.state, State::Wanted | State::Saving) && self.unconfirmed_end().is_some()
    }

    /// After a failure, the entries are reported again.
    pub(crate) fn superseded_saved(&mut self, is_saved: bool) {
        self.superseded.state = if is_saved { State::Saved } else { State::Wanted };
    }

    /// Compares an append with the log, and returns whether Raft may see it.
    pub(super) fn may_append(&mut self, append: &Message, out: &mut Output) -> bool {
        let Some(last) = self.unconfirmed_end().filter(|_| append.term >= self.term()) else { return true };
        let log = &self.raft.raft.raft_log;
        let missed = &mut self.superseded.missed_terms;
        if append.get_entries().is_empty() && append.log_term > log.last_term() && missed.len() < MAX_TERM_STARTS {
            missed.insert(append.log_term);
        }
        if missed.len() == MAX_TERM_STARTS {
            self.superseded.first = Some(log.committed + 1);
        }
        let differs =
            |&(index, term): &(u64, u64)| index > log.committed && index <= last && !log.match_term(index, term);
        let entries = append.get_entries().iter().map(|entry| (entry.index, entry.term));
        let Some((index, _)) = std::iter::once((append.index, append.log_term)).chain(entries).find(differs) else {
            return true;
        };
        self.superseded.first = Some(self.superseded.first.map_or(index, |first| first.min(index)));
        // Raft rejects an append whose predecessor differs, and the leader then tries an earlier one.
        index == append.index || self.may_replace_log(out)
    }

    /// Whether the log holds nothing that the user has yet to save. Reports it otherwise.
    pub(crate) fn may_replace_log(&mut self, out: &mut Output) -> bool {
        let range = self.superseded.first.zip(self.unconfirmed_end());
        let Some((first, last)) = range.filter(|(first, last)| first <= last) else { return true };
        if self.superseded.state == State::Wanted {
            self.superseded.state = State::Saving;
            out.events.push(Event::Superseded { first: Index(first), last: Index(last) });
        }
        self.superseded.state != State::Saving
    }

    fn unconfirmed_end(&self) -> Option<u64> {
        let last = self.inherited.map_or(0, |inherited| inherited.last).max(self.superseded.before_peer_restart);
        (last > self.committed()).then_some(last)
    }

    /// Oldest first.
    pub(crate) fn term_starts(&self) -> &[TermStart] {
        &self.term_starts
    }

    /// Takes a term start that an earlier run has stored, unless the log has lost it.
    pub(crate) fn add_term_start(&mut self, start: TermStart) {
        let is_compacted = start.index.0 < self.compacted();
        if is_compacted || self.raft.raft.raft_log.match_term(start.index.0, start.term.0) {
            if self.term_starts.len() == MAX_TERM_STARTS {
                self.term_starts.remove(0);
            }
            self.term_starts.push(start);
        }
    }

    /// Remembers the starts of the new terms that have a committed entry, as far as the log still has them.
    pub(crate) fn record_term_start(&mut self) {
        let log = &self.raft.raft.raft_log;
        let term_at = |index| log.term(index).unwrap_or(0);
        let known = self.term_starts.last().map_or(0, |last| last.term.0).max(term_at(self.compacted()));
        let (mut starts, mut end) = (Vec::new(), log.committed);
        while term_at(end) > known && starts.len() < MAX_TERM_STARTS {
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

    /// The empty appends that precede a snapshot.
    pub(super) fn probes_before(&self, snapshot: &Message) -> impl Iterator<Item = Message> {
        self.term_starts.iter().map(|start| {
            let mut probe = Message::default();
            probe.set_msg_type(MessageType::MsgAppend);
            (probe.from, probe.to, probe.term) = (snapshot.from, snapshot.to, snapshot.term);
            (probe.index, probe.log_term) = (start.index.0, start.term.0);
            probe
        })
    }
}
