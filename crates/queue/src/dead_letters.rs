//! Messages that leave a queue for its dead-letter exchange.
//!
//! Such a message, a *letter*, stays in the state `Leaving` until its target queues have it. A durable queue logs that state, so
//! the next leader sends the letter again with the same reason.

use std::collections::{BTreeMap, VecDeque};

use crate::host::{Context, Pause};
use crate::slot::State;
use crate::{Admission, Effect, Intervals, Letter, Machine, Reason, Sequence};

/// The most letters of one queue that are in flight. Messages that expire or overflow beyond this wait, undelivered, for their turn.
pub const LETTERS_IN_FLIGHT: usize = 1000;
/// No further letter is sent while the queues of a shard have this many bytes in flight. The bodies of those letters cannot be evicted.
pub const LETTER_BYTES_IN_FLIGHT: usize = 2 << 20;
/// A queue with fewer bytes in flight may exceed that limit, so that a queue whose target is missing does not stop the others.
const GUARANTEED_BYTES: usize = 16 * 1024;
/// How long a queue waits when its host accepts no letters, in milliseconds.
const REFUSED_PAUSE_MS: u64 = 500;

#[derive(Debug, Default)]
pub(crate) struct Letters {
    /// Letters that have not been sent. Only rejected messages make it longer than [`LETTERS_IN_FLIGHT`].
    waiting: VecDeque<Waiting>,
    /// The length of each letter that has been sent and not confirmed, by sequence number.
    in_flight: BTreeMap<u64, usize>,
    /// The sum of those lengths.
    in_flight_bytes: usize,
    /// The body bytes of the slots in the state `Leaving`.
    pub(crate) body_bytes: u64,
    /// No letter is sent before this time in milliseconds since the Unix epoch.
    pub(crate) paused_until_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct Waiting {
    sequence: Sequence,
    reason: Reason,
    is_purged: bool,
}

impl Letters {
    fn len(&self) -> usize {
        self.waiting.len() + self.in_flight.len()
    }

    /// When sending resumes, if no confirmation will wake the queue.
    pub(crate) fn resume_at(&self) -> Option<u64> {
        (self.in_flight.is_empty() && !self.waiting.is_empty()).then_some(self.paused_until_ms)
    }

    /// The waiting letters and those in flight. Some of them may have been settled.
    pub(crate) fn sequences(&self) -> impl Iterator<Item = Sequence> + '_ {
        self.waiting.iter().map(|waiting| waiting.sequence).chain(self.in_flight.keys().copied().map(Sequence))
    }

    /// The next waiting letters.
    pub(crate) fn upcoming(&self, count: usize) -> Vec<u64> {
        self.waiting.iter().take(count).map(|waiting| waiting.sequence.0).collect()
    }

    fn next_to_send(&self, now: u64, bytes_of_shard: usize) -> Option<Waiting> {
        let has_room = self.in_flight.len() < LETTERS_IN_FLIGHT
            && (bytes_of_shard < LETTER_BYTES_IN_FLIGHT || self.in_flight_bytes < GUARANTEED_BYTES);
        self.waiting.front().copied().filter(|_| has_room && now >= self.paused_until_ms)
    }
}

impl Machine {
    /// The number of letters that are in flight or wait for that.
    pub(crate) fn letters(&self) -> u64 {
        self.upkeep.as_ref().map_or(0, |upkeep| upkeep.letters.len() as u64)
    }

    /// The length of the letters in flight.
    pub(crate) fn letter_bytes(&self) -> usize {
        self.upkeep.as_ref().map_or(0, |upkeep| upkeep.letters.in_flight_bytes)
    }

    /// Stops counting the letters in flight, because the queue is deleted. Returns their length.
    pub(crate) fn take_letter_bytes(&mut self) -> usize {
        let Some(upkeep) = &mut self.upkeep else { return 0 };
        upkeep.letters.in_flight.values_mut().for_each(|length| *length = 0);
        std::mem::take(&mut upkeep.letters.in_flight_bytes)
    }

    /// Whether there is room to expire or drop another message.
    pub(crate) fn may_dispose(&self) -> bool {
        !self.settings.dead_letters() || self.letters() < LETTERS_IN_FLIGHT as u64
    }

    /// Dead-letters an unlinked message, or discards it if the queue has no dead-letter exchange.
    pub(crate) fn dispose(&mut self, sequence: Sequence, reason: Reason) {
        if !self.settings.dead_letters() {
            return drop(self.discard(sequence));
        }
        if self.settings.durable && self.returns.leaving(sequence).is_none() {
            self.returns.note_leaving(sequence, reason);
            match self.journal.leaving.last_mut() {
                Some((last, sequences)) if *last == reason => sequences.push(sequence),
                _ => self.journal.leaving.push((reason, Intervals::one(sequence))),
            }
        }
        let slot = self.slot_mut(sequence);
        slot.state = State::Leaving;
        let body_bytes = u64::from(slot.body_bytes);
        self.release_key(sequence);
        let letters = &mut self.need_upkeep().letters;
        letters.body_bytes += body_bytes;
        letters.waiting.push_back(Waiting { sequence, reason, is_purged: false });
    }

    /// Sends waiting letters while there is room, and reports the messages that were dropped at their delivery limit.
    pub(crate) fn post<A: Admission>(
        &mut self,
        cx: &mut Context<'_, A>,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Pause> {
        let Some(upkeep) = &mut self.upkeep else { return Ok(()) };
        if upkeep.given_up > 0 {
            effects.push(Effect::GivenUp { queue: self.id, messages: std::mem::take(&mut upkeep.given_up) });
        }
        while let Some(Waiting { sequence, reason, is_purged }) =
            self.need_upkeep().letters.next_to_send(cx.now, *cx.letter_bytes)
        {
            if self.settings.durable && !cx.host.accepts_stored_letters() {
                self.need_upkeep().letters.paused_until_ms = cx.now + REFUSED_PAUSE_MS;
                break;
            }
            if self.slots.get(sequence.0).is_some_and(|slot| slot.state == State::Leaving) {
                let Some(message) = self.cached(sequence) else {
                    self.load(sequence, cx)?;
                    continue;
                };
                let message = self.annotated(sequence, message).unwrap_or_else(|| message.clone());
                let letters = &mut self.need_upkeep().letters;
                letters.in_flight.insert(sequence.0, message.len());
                letters.in_flight_bytes += message.len();
                *cx.letter_bytes += message.len();
                effects.push(Effect::DeadLetter(Box::new(Letter {
                    queue: self.id,
                    sequence,
                    reason,
                    is_purged,
                    message,
                })));
            }
            let waiting = &mut self.need_upkeep().letters.waiting;
            waiting.pop_front();
            if waiting.is_empty() {
                waiting.shrink_to(LETTERS_IN_FLIGHT);
            }
        }
        Ok(())
    }

    /// Marks the waiting letters as purged, so that they are not retried. Returns whether others are in flight.
    pub(crate) fn purge_letters(&mut self) -> bool {
        let Some(upkeep) = &mut self.upkeep else { return false };
        upkeep.letters.waiting.iter_mut().for_each(|waiting| waiting.is_purged = true);
        !upkeep.letters.in_flight.is_empty()
    }

    /// Removes letters that their target queues have confirmed.
    pub(crate) fn posted(&mut self, sequences: &Intervals) {
        for sequence in sequences.iter() {
            if let Some(Letters { in_flight, in_flight_bytes, .. }) = self.upkeep.as_mut().map(|it| &mut it.letters) {
                *in_flight_bytes -= in_flight.remove(&sequence.0).unwrap_or(0);
            }
            if self.take_letter(sequence) {
                self.log_removal(sequence);
            }
        }
    }

    /// Settles a letter, and leaves it to the caller to log the removal. Returns `false` if it is settled already, or is held.
    /// The message can also be ready or delayed, because an earlier leader may have sent it without logging that.
    pub(crate) fn take_letter(&mut self, sequence: Sequence) -> bool {
        if self.ensure_slot(sequence).is_none_or(|slot| slot.state == State::Held) {
            return false;
        }
        self.unlink(sequence);
        self.drop_slot(sequence);
        true
    }
}
