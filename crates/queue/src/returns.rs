//! Messages that came back: how often, in which order, and until when they are held back.
//!
//! Only queues that track returns ([`QueueLimits::tracks_returns`](crate::QueueLimits::tracks_returns)) know this. It is replicated: each return is in
//! the log ([`Journal::returned`](crate::Journal::returned)) with the time until which the message waits, so that a replay needs no clock. Other queues
//! count how often consumers said that they had failed with a message, for as long as they are led by the same node.

use std::collections::BTreeMap;

use crate::annotations::AnnotatedMessages;
use crate::live::State;
use crate::{Intervals, Machine, Reason, Sequence};

/// How often a message came back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Attempts {
    /// All times; 0 in queues that do not track that.
    pub acquired: u32,
    /// Those that count against the delivery limit: a consumer refused it, or went without a word.
    pub failed: u32,
}

/// Messages that came back together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Return {
    /// It counts as a failure.
    pub failed: bool,
    /// They are held back until this time, in milliseconds since 1970; 0: not at all.
    pub until_ms: u64,
    /// Which, in the order in which they came back.
    pub sequences: Intervals,
}

/// What is known of a message that came back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Returned {
    /// How often.
    pub attempts: Attempts,
    /// Who came back earlier goes first.
    pub turn: u64,
    /// It is held back until this time, in milliseconds since 1970; 0: it is not.
    pub until_ms: u64,
}

/// What is known of all.
#[derive(Debug, Default)]
pub(crate) struct Returns {
    of: BTreeMap<u64, Returned>,
    next_turn: u64,
    /// Messages that leave a durable queue as dead letters, and why: the node that leads it next sends them on, and delivers them no more.
    leaving: BTreeMap<u64, Reason>,
    /// How often consumers failed with messages of a queue that does not track returns.
    failures: BTreeMap<u64, u32>,
    /// What consumers have added to messages.
    pub(crate) annotations: AnnotatedMessages,
}

impl Returns {
    pub(crate) fn get(&self, sequence: Sequence) -> Option<&Returned> {
        // In most queues nothing ever comes back.
        if self.of.is_empty() { None } else { self.of.get(&sequence.0) }
    }

    pub(crate) fn attempts(&self, sequence: Sequence) -> Attempts {
        let failures = || if self.failures.is_empty() { None } else { self.failures.get(&sequence.0).copied() };
        let untracked = || Attempts { acquired: 0, failed: failures().unwrap_or_default() };
        self.get(sequence).map_or_else(untracked, |returned| returned.attempts)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Sequence, Returned)> + '_ {
        self.of.iter().map(|(&sequence, &returned)| (Sequence(sequence), returned))
    }

    /// A message came back once more. Returns how often by now.
    pub(crate) fn count(&mut self, sequence: Sequence, failed: bool) -> Attempts {
        let turn = self.take_turn();
        let returned = self.of.entry(sequence.0).or_default();
        returned.turn = turn;
        returned.until_ms = 0;
        returned.attempts.acquired = returned.attempts.acquired.saturating_add(1);
        returned.attempts.failed = returned.attempts.failed.saturating_add(failed.into());
        returned.attempts
    }

    /// A message that came back is held back until then.
    pub(crate) fn hold(&mut self, sequence: Sequence, until_ms: u64) {
        self.of.get_mut(&sequence.0).expect("only requeued messages are delayed").until_ms = until_ms;
    }

    /// A message is held back no more: it stands behind those that came back meanwhile.
    pub(crate) fn release(&mut self, sequence: Sequence) {
        let turn = self.take_turn();
        if let Some(returned) = self.of.get_mut(&sequence.0) {
            returned.turn = turn;
            returned.until_ms = 0;
        }
    }

    pub(crate) fn restore(&mut self, sequence: Sequence, returned: Returned) {
        self.next_turn = self.next_turn.max(returned.turn.saturating_add(1));
        self.of.insert(sequence.0, returned);
    }

    /// Discards the failure counts and delays that only the current leader knows.
    pub(crate) fn forget_unlogged(&mut self) {
        self.failures.clear();
        self.annotations.forget_delays();
    }

    pub(crate) fn forget(&mut self, sequence: Sequence) {
        if !self.of.is_empty() {
            self.of.remove(&sequence.0);
        }
        if !self.leaving.is_empty() {
            self.leaving.remove(&sequence.0);
        }
        if !self.failures.is_empty() {
            self.failures.remove(&sequence.0);
        }
        if !self.annotations.is_empty() {
            self.annotations.forget_within(sequence.0, sequence.0);
        }
    }

    pub(crate) fn forget_within(&mut self, first: u64, last: u64) {
        while let Some((&sequence, _)) = self.of.range(first..=last).next() {
            self.of.remove(&sequence);
        }
        while let Some((&sequence, _)) = self.leaving.range(first..=last).next() {
            self.leaving.remove(&sequence);
        }
        while let Some((&sequence, _)) = self.failures.range(first..=last).next() {
            self.failures.remove(&sequence);
        }
        self.annotations.forget_within(first, last);
    }

    pub(crate) fn note_leaving(&mut self, sequence: Sequence, reason: Reason) {
        self.leaving.insert(sequence.0, reason);
    }

    pub(crate) fn leaving(&self, sequence: Sequence) -> Option<Reason> {
        if self.leaving.is_empty() { None } else { self.leaving.get(&sequence.0).copied() }
    }

    fn take_turn(&mut self) -> u64 {
        self.next_turn = self.next_turn.saturating_add(1);
        self.next_turn - 1
    }
}

impl Machine {
    /// What came back, of messages that did.
    pub fn returned(&self) -> impl Iterator<Item = (Sequence, Returned)> + '_ {
        self.returns.iter()
    }

    /// Messages that are on their way as dead letters, and why.
    pub fn leaving(&self) -> impl Iterator<Item = (Sequence, Reason)> + '_ {
        self.returns.leaving.iter().map(|(&sequence, &reason)| (Sequence(sequence), reason))
    }

    /// The log says that messages leave as dead letters.
    pub fn note_leaving(&mut self, reason: Reason, sequences: &Intervals) {
        let next = self.next_sequence();
        for sequence in sequences.iter().filter(|&sequence| sequence < next) {
            self.returns.note_leaving(sequence, reason);
        }
    }

    /// The log says that messages came back.
    pub fn note_return(&mut self, returned: &Return) {
        let next = self.next_sequence();
        for sequence in returned.sequences.iter().filter(|&sequence| sequence < next) {
            // A replica that follows a log does not see that messages are handed out.
            let state = self.live.get(sequence).map(|slot| slot.state);
            match state {
                Some(State::Ready) => drop(self.leave_line(sequence)),
                Some(State::Delayed) => self.forget_delayed(sequence),
                _ => {}
            }
            self.returns.count(sequence, returned.failed);
            self.returns.hold(sequence, returned.until_ms);
            if let Some(State::Ready | State::Delayed) = state {
                self.settle_down(sequence);
            }
        }
    }

    /// A snapshot says what is known of a message.
    pub fn restore_returned(&mut self, sequence: Sequence, returned: Returned) {
        if sequence < self.next_sequence() {
            self.returns.restore(sequence, returned);
        }
    }

    /// How often a message was returned. A delivery that may have happened before this node took the queue over counts as one failure.
    #[inline]
    pub(crate) fn attempts(&self, sequence: Sequence) -> Attempts {
        let mut attempts = self.returns.attempts(sequence);
        if sequence < self.reservation.marked && attempts.acquired == 0 {
            attempts.failed = attempts.failed.saturating_add(1);
        }
        attempts
    }

    /// A message that was out comes back, unless it has failed too often.
    pub(crate) fn give_back(&mut self, sequence: Sequence, failed: bool) {
        let Some(limits) = self.settings.limits.as_deref().filter(|limits| limits.tracks_returns) else {
            if failed {
                let failures = self.returns.failures.entry(sequence.0).or_default();
                *failures = failures.saturating_add(1);
            }
            return self.make_ready(sequence);
        };
        let (limit, retry) = (limits.delivery_limit, limits.retry);
        let attempts = self.returns.count(sequence, failed);
        if limit.is_some_and(|limit| attempts.failed > limit) {
            if !self.settings.dead_letters() {
                self.need_upkeep().given_up += 1;
            }
            return self.dispose(sequence, Reason::DeliveryLimit);
        }
        // What its consumer says counts more than what the queue does with all.
        let wanted = self.returns.annotations.take_until(sequence);
        let until_ms = match wanted.filter(|&until_ms| until_ms > self.need_upkeep().now) {
            Some(until_ms) => until_ms,
            None => {
                let delay = retry.and_then(|retry| retry.delay_ms(failed, attempts));
                delay.map_or(0, |delay| self.need_upkeep().now.saturating_add(delay))
            }
        };
        self.returns.hold(sequence, until_ms);
        if self.settings.durable {
            match self.journal.returned.last_mut() {
                Some(last) if (last.failed, last.until_ms) == (failed, until_ms) => last.sequences.push(sequence),
                _ => self.journal.returned.push(Return { failed, until_ms, sequences: Intervals::one(sequence) }),
            }
        }
        self.live.get_mut(sequence).expect("delivered messages are live").redelivered = true;
        self.settle_down(sequence);
    }

    /// A message that came back is ready, or held back.
    pub(crate) fn settle_down(&mut self, sequence: Sequence) {
        let until_ms = self.returns.get(sequence).map_or(0, |returned| returned.until_ms);
        let slot = self.live.get_mut(sequence).expect("requeued messages are live");
        if until_ms == 0 {
            slot.state = State::Ready;
            return self.line_up(sequence);
        }
        slot.state = State::Delayed;
        self.need_upkeep().delayed.insert((until_ms, sequence));
    }

    /// How many messages are held back.
    pub(crate) fn delayed(&self) -> u64 {
        self.timers.as_ref().map_or(0, |timers| timers.delayed.len() as u64)
    }

    /// When the next message is held back no more.
    pub(crate) fn next_wake(&self) -> Option<u64> {
        self.timers.as_ref()?.delayed.first().map(|&(until_ms, _)| until_ms)
    }

    /// Messages that were held back long enough are ready.
    pub(crate) fn wake(&mut self) {
        while let Some(timers) = &mut self.timers
            && let Some(&(until_ms, sequence)) = timers.delayed.first()
            && until_ms <= timers.now
        {
            timers.delayed.pop_first();
            self.returns.release(sequence);
            self.settle_down(sequence);
        }
    }

    /// A message that was held back is gone.
    pub(crate) fn forget_delayed(&mut self, sequence: Sequence) {
        if let (Some(returned), Some(timers)) = (self.returns.get(sequence), &mut self.timers) {
            timers.delayed.remove(&(returned.until_ms, sequence));
        }
    }

    /// None is held back any more: answers those that were, still in that state.
    pub(crate) fn take_delayed(&mut self) -> Vec<Sequence> {
        let delayed = self.timers.as_mut().map(|timers| std::mem::take(&mut timers.delayed));
        delayed.into_iter().flatten().map(|(_, sequence)| sequence).collect()
    }
}
