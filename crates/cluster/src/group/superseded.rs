//! Lets the user save entries that predate a restart, of this node or a peer, before a leader replaces them.
//!
//! Raft replaces only entries that were never committed. That holds only if no other voter has lost entries, and a member cannot
//! always tell. A member that does not know of a commit therefore reports such entries, and ignores the leader until they are saved.
//!
//! A snapshot replaces a log without comparing it, so the member compares the [term starts](super::term_starts) that precede it.

use std::collections::BTreeSet;

use raft::eraftpb::Message;
use storage::Index;

use super::term_starts::RECENT_TERM_STARTS;
use super::{Group, Output, Position};
use crate::event::Event;

/// The entries from before a restart that a leader lacks.
#[derive(Debug, Default)]
pub(super) struct Superseded {
    /// The last stored entry when a peer last restarted, or 0. That peer may have acknowledged the entries up to it, and lost them.
    before_peer_restart: u64,
    /// The lowest index at which a leader is known to have another entry.
    first: Option<u64>,
    /// The terms of received probes that began after the end of this log; at most [`RECENT_TERM_STARTS`].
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

    /// See [`crate::Node::possibly_committed`].
    pub(crate) fn possibly_committed(&self) -> Option<(Position, Position)> {
        let end = self.protected_end()?;
        let index =
            self.unconfirmed_end().filter(|_| self.watches_entries()).unwrap_or(0).min(self.last()).max(end.index);
        let term = self.raft.raft.raft_log.term(index).unwrap_or(0);
        Some((end, Position { index, min_term: term, max_term: term }))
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
        if append.get_entries().is_empty() && append.log_term > log.last_term() && missed.len() < RECENT_TERM_STARTS {
            missed.insert(append.log_term);
        }
        if missed.len() == RECENT_TERM_STARTS {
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
}
