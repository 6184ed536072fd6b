//! Messages that leave a queue for its dead-letter exchange.
//!
//! Such a message, a *letter*, stays in the state `Leaving` until its target queues have it. A durable queue logs that state, so
//! the next leader sends the letter again with the same reason. A letter is *waiting*, *in flight*, or *parked* until a retry. The
//! body of a letter can be evicted unless the letter is in flight.

use std::collections::{BTreeMap, VecDeque};

use crate::groups::Progress;
use crate::host::{Context, Pause};
use crate::slot::State;
use crate::upkeep::Upkeep;
use crate::{Admission, Effect, Intervals, Letter, Machine, QueueId, Reason, Sequence};

/// The most letters of one queue that are in flight or parked. Messages that expire or overflow beyond this wait, undelivered, for
/// their turn.
pub const LETTERS_IN_FLIGHT: usize = 1000;
/// No further letter is sent while the queues of a shard have this many bytes in flight.
pub const LETTER_BYTES_IN_FLIGHT: usize = 2 << 20;
/// A queue with fewer bytes in flight may exceed that limit. A queue that has to wait therefore expects a result, which wakes it.
const GUARANTEED_BYTES: usize = 16 * 1024;
/// The shortest delay before a retry, in milliseconds.
const RETRY_DELAY_MS: u64 = 1000;
/// The delay grows by a millisecond for this many parked bytes, so a missing target costs about one MiB of reads per second.
const RETRY_BYTES_PER_MS: usize = 1024;
/// The longest delay, which bounds the wait after a target has recovered.
const MAX_RETRY_DELAY_MS: u64 = 180_000;
/// How long a deletion waits for the first attempt of its queue's letters. That covers the pause after a leader change.
const DELETION_WAIT_MS: u64 = 2000;
/// A deleted non-durable queue gives up its remaining letters when none has arrived for this many milliseconds. That covers the
/// failover of a target.
pub const DRAIN_TIMEOUT_MS: u64 = 10_000;

/// Each slot in the state `Leaving` is in `waiting`, `in_flight` or `parked`. These can also list settled messages.
#[derive(Debug, Default)]
pub(crate) struct Letters {
    /// In the order in which they are to be sent.
    waiting: VecDeque<Unsent>,
    /// The letters that were sent and have no result, with their lengths, by sequence number.
    in_flight: BTreeMap<u64, (Unsent, usize)>,
    /// The sum of those lengths.
    in_flight_bytes: usize,
    /// In the order of their failure.
    parked: Vec<Unsent>,
    parked_bytes: usize,
    /// When the first of them was parked, in milliseconds since the Unix epoch.
    parked_at_ms: u64,
    /// Set when a letter fails. Cleared by a purge, or when a letter arrives while none is parked. Not replicated.
    is_stalled: bool,
    /// The target queues that have accepted a letter which others have rejected, while it is parked or waiting.
    accepted_by: BTreeMap<u64, Vec<QueueId>>,
    /// The body bytes of the slots in the state `Leaving`.
    pub(crate) body_bytes: u64,
    /// No letter is sent before this time in milliseconds since the Unix epoch.
    pub(crate) paused_until_ms: u64,
    /// When a deletion stops waiting for the letters, in milliseconds since the Unix epoch. Not replicated.
    pub(crate) deletion_due_ms: Option<u64>,
    /// Set while a `basic.get` looks for its message.
    pub(crate) is_getting: bool,
}

#[derive(Clone, Copy, Debug)]
struct Unsent {
    sequence: Sequence,
    reason: Reason,
    /// The queue was purged, so the letter is dropped instead of parked.
    is_purged: bool,
    /// An earlier attempt has failed, or an earlier leader has logged the letter.
    is_retry: bool,
}

impl Letters {
    fn len(&self) -> usize {
        self.waiting.len() + self.in_flight.len() + self.parked.len()
    }

    fn has_room(&self) -> bool {
        self.in_flight.len() + self.parked.len() < LETTERS_IN_FLIGHT
    }

    fn retry_at(&self) -> Option<u64> {
        let delay_ms = (RETRY_DELAY_MS + (self.parked_bytes / RETRY_BYTES_PER_MS) as u64).min(MAX_RETRY_DELAY_MS);
        (!self.parked.is_empty()).then(|| self.parked_at_ms + delay_ms)
    }

    /// When sending resumes, unless a result wakes the queue earlier.
    pub(crate) fn resume_at(&self) -> Option<u64> {
        let is_paused = self.in_flight.is_empty() && !self.waiting.is_empty() && self.has_room();
        is_paused.then_some(self.paused_until_ms).into_iter().chain(self.retry_at()).min()
    }

    fn all(&self) -> impl Iterator<Item = &Unsent> {
        self.waiting.iter().chain(self.in_flight.values().map(|(letter, _)| letter)).chain(&self.parked)
    }

    /// All letters. Some of them may have been settled.
    pub(crate) fn sequences(&self) -> impl Iterator<Item = Sequence> + '_ {
        self.all().map(|letter| letter.sequence)
    }

    /// The next waiting letters.
    pub(crate) fn upcoming(&self, count: usize) -> Vec<u64> {
        self.waiting.iter().take(count).map(|waiting| waiting.sequence.0).collect()
    }

    /// Moves the letters of earlier leaders to the front, in queue order. A new leader can add letters before it has found them all.
    pub(crate) fn put_retries_first(&mut self) {
        self.waiting.make_contiguous().sort_by_key(|letter| if letter.is_retry { letter.sequence.0 } else { u64::MAX });
    }

    fn next_to_send(&self, now: u64, bytes_of_shard: usize) -> Option<Unsent> {
        let is_within_limit = bytes_of_shard < LETTER_BYTES_IN_FLIGHT || self.in_flight_bytes < GUARANTEED_BYTES;
        self.waiting.front().copied().filter(|_| self.has_room() && is_within_limit && now >= self.paused_until_ms)
    }

    fn take_in_flight(&mut self, sequence: Sequence) -> Option<(Unsent, usize)> {
        self.in_flight.remove(&sequence.0).inspect(|(_, length)| self.in_flight_bytes -= length)
    }

    fn take_parked(&mut self) -> Vec<Unsent> {
        self.parked_bytes = 0;
        std::mem::take(&mut self.parked)
    }
}

impl Machine {
    /// The number of letters.
    pub(crate) fn letters(&self) -> u64 {
        self.upkeep.as_ref().map_or(0, |upkeep| upkeep.letters.len() as u64)
    }

    /// Whether the queue has letters, or may find some in the log.
    pub(crate) fn may_have_letters(&self) -> bool {
        self.letters() > 0 || (!self.is_prepared() && self.leaving().next().is_some())
    }

    /// The length of the letters in flight.
    pub(crate) fn letter_bytes(&self) -> usize {
        self.upkeep.as_ref().map_or(0, |upkeep| upkeep.letters.in_flight_bytes)
    }

    /// Stops counting the letters in flight, because the queue is deleted. Returns their length.
    pub(crate) fn take_letter_bytes(&mut self) -> usize {
        let Some(upkeep) = &mut self.upkeep else { return 0 };
        upkeep.letters.in_flight.values_mut().for_each(|(_, length)| *length = 0);
        std::mem::take(&mut upkeep.letters.in_flight_bytes)
    }

    /// The number and the body bytes of the letters, if they wait for their target. The queue must then treat them as its backlog.
    pub(crate) fn stalled_letters(&self) -> (u64, u64) {
        let letters = self.upkeep.as_ref().map(|upkeep| &upkeep.letters).filter(|letters| letters.is_stalled);
        letters.map_or((0, 0), |letters| (letters.len() as u64, letters.body_bytes))
    }

    /// Whether a letter prevents a deletion with `if-empty`. The deletion of a non-durable queue does not wait for a first attempt,
    /// so such a letter does not count there.
    pub(crate) fn has_unsent_letters(&self) -> bool {
        let counts = |letter: &Unsent| !letter.is_purged && (letter.is_retry || self.settings.durable);
        self.upkeep.as_ref().is_some_and(|upkeep| upkeep.letters.all().any(counts))
    }

    /// Whether a deletion must wait for letters that are about to reach their target.
    pub(crate) fn delays_deletion(&mut self, now: u64) -> bool {
        let Some(letters) = self.upkeep.as_mut().map(|upkeep| &mut upkeep.letters) else { return false };
        let due_ms = letters.deletion_due_ms.unwrap_or(now.saturating_add(DELETION_WAIT_MS));
        let must_wait = letters.len() > 0 && !letters.is_stalled && now < due_ms;
        letters.deletion_due_ms = must_wait.then_some(due_ms);
        must_wait
    }

    /// Whether the queue has letters that their targets are expected to accept.
    pub(crate) fn is_sending_letters(&self) -> bool {
        self.upkeep.as_ref().is_some_and(|upkeep| upkeep.letters.len() > 0 && !upkeep.letters.is_stalled)
    }

    /// Starts or restarts the timeout of a deleted queue's letters.
    pub(crate) fn extend_drain(&mut self, now: u64) {
        self.need_upkeep().letters.deletion_due_ms = Some(now.saturating_add(DRAIN_TIMEOUT_MS));
    }

    /// Whether a deleted queue has nothing more to send.
    pub(crate) fn is_drained(&self) -> bool {
        let is_overdue = |upkeep: &Upkeep| upkeep.letters.deletion_due_ms.is_none_or(|due| due <= upkeep.now);
        !self.is_sending_letters() || self.upkeep.as_deref().is_none_or(is_overdue)
    }

    /// Whether another message may expire or be dropped now. A client waits neither for a late node's report, nor for room that
    /// stalled letters would have to make.
    pub(crate) fn may_dispose(&self) -> bool {
        let is_getting = self.upkeep.as_ref().is_some_and(|upkeep| upkeep.letters.is_getting);
        let has_client = || is_getting || self.consumers.next().is_some();
        (!self.may_have_late_holders() || has_client())
            && (!self.settings.dead_letters()
                || self.letters() < LETTERS_IN_FLIGHT as u64
                || (self.stalled_letters().0 > 0 && has_client()))
    }

    /// Dead-letters an unlinked message, or discards it if the queue has no dead-letter exchange.
    pub(crate) fn dispose(&mut self, sequence: Sequence, reason: Reason) {
        // A crash cannot make an expired message deliverable, so its group does not wait for the commit. If it did, a group whose
        // messages expire continuously would never deliver.
        if reason == Reason::Expired {
            self.leave_groups(sequence.0, sequence.0);
        }
        if self.settings.dead_letters() { self.add_letter(sequence, reason) } else { drop(self.discard(sequence)) }
    }

    /// Makes an unlinked message a letter. It stays one even if a policy removes the dead-letter exchange.
    pub(crate) fn add_letter(&mut self, sequence: Sequence, reason: Reason) {
        let is_retry = self.returns.leaving(sequence).is_some();
        if self.settings.durable && !is_retry {
            // The letters of a deduplicating queue wait for their commit. A record without one would let this replica skip it later.
            if !self.settings.deduplicates() {
                self.returns.note_leaving(sequence, reason);
            }
            self.log_leaving(sequence, reason);
        }
        self.push_letter(sequence, reason, is_retry);
    }

    /// Makes a rejected message a letter. The replicated state changes only when that is committed. Otherwise the next leader confirms
    /// the message, and this replica must then keep it.
    pub(crate) fn add_refused_letter(&mut self, sequence: Sequence) {
        if self.settings.durable {
            self.log_leaving(sequence, Reason::MaxLen);
        }
        self.push_letter(sequence, Reason::MaxLen, false);
    }

    fn log_leaving(&mut self, sequence: Sequence, reason: Reason) {
        match self.journal.leaving.last_mut() {
            Some((last, sequences)) if *last == reason => sequences.push(sequence),
            _ => self.journal.leaving.push((reason, Intervals::one(sequence))),
        }
    }

    fn push_letter(&mut self, sequence: Sequence, reason: Reason, is_retry: bool) {
        let slot = self.slot_mut(sequence);
        slot.state = State::Leaving;
        let body_bytes = u64::from(slot.body_bytes);
        self.release_key(sequence);
        self.update_group(sequence, Progress::Withdrawn);
        let letters = &mut self.need_upkeep().letters;
        letters.body_bytes += body_bytes;
        letters.waiting.push_back(Unsent { sequence, reason, is_purged: false, is_retry });
    }

    /// Sends letters while there is room, and reports the messages that were dropped at their delivery limit.
    pub(crate) fn post<A: Admission>(
        &mut self,
        cx: &mut Context<'_, A>,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Pause> {
        let Some(upkeep) = &mut self.upkeep else { return Ok(()) };
        if upkeep.given_up > 0 {
            effects.push(Effect::GivenUp { queue: self.id, messages: std::mem::take(&mut upkeep.given_up) });
        }
        let letters = &mut upkeep.letters;
        if letters.retry_at().is_some_and(|at| at <= cx.now) {
            letters.take_parked().into_iter().rev().for_each(|letter| letters.waiting.push_front(letter));
        }
        while let Some(next) = self.need_upkeep().letters.next_to_send(cx.now, *cx.letter_bytes) {
            let Unsent { sequence, reason, .. } = next;
            let is_leaving = self.slots.get(sequence.0).is_some_and(|slot| slot.state == State::Leaving);
            let cached = self.cached(sequence).filter(|_| is_leaving);
            if is_leaving && cached.is_none() {
                self.load(sequence, cx)?;
                continue;
            }
            let message = cached.map(|message| self.annotated(sequence, message).unwrap_or_else(|| message.clone()));
            let (queue, letters) = (self.id, &mut self.need_upkeep().letters);
            let accepted_by = letters.accepted_by.remove(&sequence.0).unwrap_or_default();
            if let Some(message) = message {
                letters.in_flight.insert(sequence.0, (next, message.len()));
                letters.in_flight_bytes += message.len();
                *cx.letter_bytes += message.len();
                effects.push(Effect::DeadLetter(Box::new(Letter { queue, sequence, reason, accepted_by, message })));
            }
            letters.waiting.pop_front();
            if letters.waiting.is_empty() {
                letters.waiting.shrink_to(LETTERS_IN_FLIGHT);
            }
        }
        Ok(())
    }

    /// Parks a letter in flight that not all of its targets have accepted.
    pub(crate) fn park_letter(&mut self, sequence: Sequence, accepted_by: Vec<QueueId>, now: u64) {
        let Some(letters) = self.upkeep.as_mut().map(|upkeep| &mut upkeep.letters) else { return };
        let Some((letter, length)) = letters.take_in_flight(sequence) else { return };
        if letter.is_purged {
            return self.remove_letter(sequence);
        }
        if letters.parked.is_empty() {
            letters.parked_at_ms = now;
        }
        letters.is_stalled = true;
        letters.parked.push(Unsent { is_retry: true, ..letter });
        letters.parked_bytes += length;
        if !accepted_by.is_empty() {
            letters.accepted_by.insert(sequence.0, accepted_by);
        }
    }

    /// Drops the stalled letters below `end`. Those in flight, and those of a queue whose target accepts them, get one attempt.
    pub(crate) fn purge_letters(&mut self, end: Sequence) {
        let Some(letters) = self.upkeep.as_mut().map(|upkeep| &mut upkeep.letters) else { return };
        let in_flight = letters.in_flight.values_mut().map(|(letter, _)| letter);
        letters.waiting.iter_mut().chain(in_flight).for_each(|letter| letter.is_purged |= letter.sequence < end);
        let waiting = if std::mem::take(&mut letters.is_stalled) {
            std::mem::take(&mut letters.waiting)
        } else {
            VecDeque::new()
        };
        let stalled = letters.take_parked().into_iter().chain(waiting);
        let (purged, newer): (Vec<Unsent>, Vec<Unsent>) = stalled.partition(|letter| letter.sequence < end);
        newer.into_iter().rev().for_each(|letter| letters.waiting.push_front(letter));
        purged.into_iter().for_each(|letter| self.remove_letter(letter.sequence));
    }

    /// Removes letters that their target queues have confirmed.
    pub(crate) fn posted(&mut self, sequences: &Intervals) {
        sequences.iter().for_each(|sequence| self.remove_letter(sequence));
        if let Some(upkeep) = &mut self.upkeep {
            upkeep.letters.is_stalled = !upkeep.letters.parked.is_empty();
        }
    }

    fn remove_letter(&mut self, sequence: Sequence) {
        if let Some(upkeep) = &mut self.upkeep {
            upkeep.letters.take_in_flight(sequence);
            upkeep.letters.accepted_by.remove(&sequence.0);
        }
        if self.take_letter(sequence) {
            self.log_removal(sequence);
        }
    }

    /// Settles a letter, and leaves it to the caller to log the removal. Returns `false` if it is settled already, if a mover holds
    /// it, or if this leader has delivered it.
    ///
    /// An earlier leader may have sent the letter without logging that, so the message can also be ready, delayed or adopted. A node
    /// reports a rejected message as held until the rejection is committed. The resent rejection must not send a second letter.
    pub(crate) fn take_letter(&mut self, sequence: Sequence) -> bool {
        if self.ensure_slot_to_take(sequence).is_none_or(|slot| slot.state == State::Held && !slot.is_adopted()) {
            return false;
        }
        self.unlink(sequence);
        self.drop_slot(sequence);
        true
    }
}
