//! Chooses the term of the first election after the start of a member, which may run on a restored disk.
//!
//! Such a member has forgotten a part of the group's history, and an absent member can still have that part. Raft compares logs by term,
//! so the new term must differ from all forgotten ones. It should also exceed them, or the absent member's log looks more current.
//! The term therefore follows the cluster time, plus a random number. For Raft, the jump is the same as a series of lost elections.

use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, StateRole};
use storage::Term;

use super::Group;
use super::epoch::{epoch_of, first_term};

/// 2026-01-01 in milliseconds since the Unix epoch. An earlier cluster time is wrong or unknown.
const TIME_ORIGIN_MS: u64 = 1_767_225_600_000;
/// The cluster time that corresponds to one term.
const MS_PER_TERM: u64 = 4;
/// Half of the terms of an epoch, or 69 years. A later cluster time is wrong, and must not use up the epoch.
const MAX_TIME_TERMS: u64 = 1 << 39;
/// The range of the random number if the term follows the time. Its 8 s are less than the default wait for an absent voter.
const TIME_JITTER_TERMS: u64 = 1 << 11;
/// The range of the random number otherwise. Two histories share a term with about the inverse of it as probability.
const MAX_SKIPPED_TERMS: u64 = 1 << 16;

/// The term that replaces `term` in a first election at this cluster time.
fn skipped_term(term: u64, time_ms: u64, random: u64) -> u64 {
    let elapsed = time_ms.checked_sub(TIME_ORIGIN_MS).map(|ms| ms / MS_PER_TERM).filter(|it| *it < MAX_TIME_TERMS);
    let time_term = elapsed.map(|elapsed| first_term(epoch_of(Term(term))).0 + elapsed);
    match time_term.filter(|time_term| term < time_term + MAX_SKIPPED_TERMS) {
        Some(time_term) => term.max(time_term) + random % TIME_JITTER_TERMS,
        None => term + random % MAX_SKIPPED_TERMS,
    }
}

impl Group {
    /// See [`crate::Node::set_time`].
    pub(crate) fn set_time(&mut self, time_ms: u64) {
        self.time_ms = time_ms;
    }

    /// Moves a new candidacy to a later term if this member or one of its voters may have forgotten terms.
    pub(super) fn skip_terms(&mut self) {
        let (last_term, ..) = self.last_raft_state;
        let term = self.term();
        let is_new_candidacy = self.raft.raft.state == StateRole::Candidate && term != last_term;
        if !is_new_candidacy || !self.follows_restart && self.is_history_confirmed() {
            return;
        }
        // With a random number for each failed election, the term would outrun the time.
        let random = if std::mem::take(&mut self.follows_restart) { self.next_random() } else { 0 };
        let later_term = skipped_term(term, self.time_ms, random);
        let raft = &mut self.raft.raft;
        raft.term = later_term;
        let is_request =
            |message: &&mut Message| message.get_msg_type() == MessageType::MsgRequestVote && message.term == term;
        raft.msgs.iter_mut().filter(is_request).for_each(|request| request.term = later_term);
    }

    /// The same for a restarted sole voter, which is never seen as a candidate. It ignores the time, which no majority has confirmed.
    pub(crate) fn skip_terms_of_sole_voter(&mut self) {
        if self.inherited.is_some() && self.is_sole_voter() {
            let term = self.term() + self.next_random() % MAX_SKIPPED_TERMS;
            self.raft.raft.become_follower(term, INVALID_ID);
            self.set_election_timeout();
            self.after_raft();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = TIME_ORIGIN_MS + 400 * 86_400_000;

    #[test]
    fn a_restored_member_exceeds_the_terms_of_all_earlier_restarts() {
        for epoch in [0, 3] {
            let copied = first_term(epoch).0 + 5;
            let restarts = (0..1000).map(|restart| NOW_MS + restart * 10_000);
            let forgotten = restarts.fold(copied, |term, time_ms| skipped_term(term + 1, time_ms, u64::MAX));
            let restored = skipped_term(copied + 1, NOW_MS + 1000 * 10_000, 0);
            assert!(restored > forgotten, "{restored} {forgotten}");
            assert_eq!(epoch_of(Term(restored)), epoch);
        }
    }

    #[test]
    fn the_term_is_random_and_never_decreases_whatever_the_time() {
        let current = skipped_term(1, NOW_MS, 0);
        for time_ms in [0, TIME_ORIGIN_MS, NOW_MS - 1000, NOW_MS, u64::MAX] {
            assert_eq!([0, 7].map(|random| skipped_term(current, time_ms, random)), [current, current + 7]);
        }
        assert_eq!(skipped_term(current, 0, u64::MAX), current + MAX_SKIPPED_TERMS - 1);
    }
}
