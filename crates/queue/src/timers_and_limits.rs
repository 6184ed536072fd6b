//! What a queue needs beyond delivering: messages expire at its head, too many go, dead letters leave, and an unused queue ends.
//!
//! All of it is decided by the node that owns the queue, and becomes removals in its log: followers need no clock. Time comes from the shard
//! with each turn. A queue that needs nothing of this has no [`TimersAndLimits`], and pays one look at an empty pointer per turn.
//!
//! A message that came since the last turn is *fresh*: a consumer that waits may get it although its time to live is zero.
//!
//! A dead letter is live until its targets have it. Until then it is `Leaving`: nobody gets it. In a durable queue that is in the log, too: should
//! the node go down, the letter leaves once more, for the same reason. Not more than [`LETTERS_IN_FLIGHT`] of a queue leave at a time; what should expire or go
//! beyond that waits, undelivered, for its turn.

use std::collections::{BTreeSet, VecDeque};

use crate::duplicates::Keys;
use crate::live::{Slot, State};
use crate::{
    Chunk, Effect, FailoverTimeouts, Intervals, Journal, Letter, Machine, Message, Overflow, Place, Reason, Sequence,
    Stamp, Tally,
};

/// Dead letters of a queue that are on their way at a time: each is in memory twice, in its queue and with its new headers.
pub const LETTERS_IN_FLIGHT: usize = 1000;

/// A use is in the log as one for this part of the queue's time to live longer, so that not each of many uses has to be: the next leader
/// keeps the queue for so much longer at most.
const USE_ROUNDED_TO: u64 = 16;

/// The state that only some queues have.
#[derive(Debug, Default)]
pub(crate) struct TimersAndLimits {
    /// The time of this turn, in milliseconds since 1970.
    pub(crate) now: u64,
    /// From here on messages are fresh.
    fresh_from: Sequence,
    /// When the queue was last used.
    used_at: u64,
    /// Until when the log says that it is; 0: it does not say.
    used_until_ms: u64,
    /// [`FailoverTimeouts::consumers_return_ms`] at the last leader change.
    consumers_return_ms: Option<u64>,
    /// Cold chunks that are to be brought back before anything is delivered.
    to_hold: Vec<u64>,
    /// Messages that stood in the line beyond the cursor were handed out up to here.
    pub(crate) out_up_to: Sequence,
    /// Messages that came back and are held back, by the time until which they are.
    pub(crate) delayed: BTreeSet<(u64, Sequence)>,
    letters: Letters,
    /// Messages that failed too often and went nowhere, since somebody was told.
    pub(crate) given_up: u64,
    /// Of a queue without duplicates.
    pub(crate) keys: Keys,
}

#[derive(Debug, Default)]
struct Letters {
    /// Not handed out yet. Beyond the limit only by what consumers refused, which had the room while it was out with them.
    waiting: VecDeque<Waiting>,
    in_flight: usize,
    /// None is handed out before this time, in milliseconds since 1970.
    held_until_ms: u64,
}

#[derive(Debug)]
struct Waiting {
    sequence: Sequence,
    reason: Reason,
    is_purged: bool,
}

impl Machine {
    /// Whether there is more to do than delivering.
    #[must_use]
    pub fn has_upkeep(&self) -> bool {
        self.timers.is_some()
    }

    /// The time of this turn.
    pub(crate) fn set_now(&mut self, now: u64) {
        if let Some(timers) = &mut self.timers {
            timers.now = now;
        }
    }

    /// It is used, or was until now: its time without use begins anew. Comes after a consumer did, or went.
    pub(crate) fn used(&mut self, now: u64) {
        let Some(timers) = &mut self.timers else { return };
        timers.used_at = now;
        let expires_ms = self.settings.rule(|limits| limits.expires_ms);
        let goes_with_consumers = self.settings.auto_delete;
        if !self.settings.durable || (expires_ms.is_none() && !goes_with_consumers) {
            return;
        }
        let was_consumed = timers.used_until_ms == Journal::IN_USE;
        // That there was a consumer is remembered of a queue that goes with the last one.
        let is_consumed = self.consumers.len() > 0 || (was_consumed && goes_with_consumers);
        let is_over = expires_ms.is_some() && now > timers.used_until_ms;
        if is_consumed != was_consumed || is_over {
            let rounded = now.saturating_add(expires_ms.unwrap_or(0) / USE_ROUNDED_TO);
            self.log_use(if is_consumed { Journal::IN_USE } else { rounded });
        }
    }

    fn log_use(&mut self, until_ms: u64) {
        self.note_use(until_ms);
        self.journal.used_until_ms = Some(until_ms);
    }

    /// Until when the log says that it is used; 0: it does not say.
    #[must_use]
    pub fn used_until_ms(&self) -> u64 {
        self.timers.as_ref().map_or(0, |timers| timers.used_until_ms)
    }

    /// The log says that the queue counts as used until then.
    pub fn note_use(&mut self, until_ms: u64) {
        if self.used_until_ms() != Journal::DELETED {
            self.need_upkeep().used_until_ms = until_ms;
        }
    }

    /// It was declared again, which may be a use.
    pub(crate) fn declared(&mut self, now: u64) {
        if self.settings.rule(|limits| (!limits.expires_though_declared).then_some(())).is_some() {
            self.used(now);
        }
    }

    /// The node takes the queue over. Its time without use goes on, but for the time before `up_since`, when the node started. `after_start`: its
    /// consumers ended with the nodes, and it waits for new ones, whether or not it goes with them.
    pub(crate) fn begin(&mut self, now: u64, up_since: u64, after_start: bool, timeouts: FailoverTimeouts) {
        self.begin_to_hand_out();
        if after_start {
            // What was read from the disk is no news.
            self.tally = Tally::default();
        }
        if after_start && self.settings.auto_delete && self.used_until_ms() == Journal::IN_USE {
            self.log_use(now);
        }
        self.begun = (self.next_sequence(), now);
        if !after_start && self.settings.dead_letters() {
            self.need_upkeep().letters.held_until_ms = now.saturating_add(timeouts.dead_letters_arrive_ms);
        }
        if let Some(timers) = &mut self.timers {
            timers.consumers_return_ms = Some(timeouts.consumers_return_ms);
        }
        let to_hold = self.chunks_that_stand_out();
        if !to_hold.is_empty() || self.cold.marks().timed {
            self.need_upkeep().to_hold = to_hold;
        }
        match &mut self.timers {
            Some(timers) if (1..Journal::IN_USE).contains(&timers.used_until_ms) => {
                timers.used_at = timers.used_until_ms.min(now).max(up_since);
            }
            _ => self.used(now),
        }
    }

    pub(crate) fn need_upkeep(&mut self) -> &mut TimersAndLimits {
        let fresh_from = self.next_sequence();
        self.timers.get_or_insert_with(|| Box::new(TimersAndLimits { fresh_from, ..TimersAndLimits::default() }))
    }

    /// Other settings count from now on.
    pub(crate) fn configure(&mut self, settings: crate::Settings, now: u64) {
        let had_expiry = self.settings.rule(|limits| limits.expires_ms).is_some();
        self.settings = settings;
        if self.settings.need_upkeep() {
            self.need_upkeep();
        }
        if !had_expiry {
            self.used(now);
        }
        self.set_now(now);
    }

    /// The end of a turn: what comes from now on is fresh.
    pub(crate) fn end_turn(&mut self) {
        let next = self.next_sequence();
        if let Some(timers) = &mut self.timers {
            timers.fresh_from = next;
        }
    }

    // ---- time -------------------------------------------------------------------------------------------------------

    fn deadline_of(&self, sequence: Sequence) -> Option<u64> {
        self.lifetimes().deadline(sequence, self.live.get(sequence)?.stamp)
    }

    /// Whether the message that would be delivered next has expired. A fresh one has not, yet.
    pub(crate) fn is_stale(&self, sequence: Sequence) -> bool {
        self.timers.as_ref().is_some_and(|timers| sequence < timers.fresh_from) && self.is_due(sequence)
    }

    /// Whether the message's time is over, fresh or not.
    fn is_due(&self, sequence: Sequence) -> bool {
        let now = self.timers.as_ref().map_or(0, |timers| timers.now);
        self.deadline_of(sequence).is_some_and(|deadline| deadline <= now)
    }

    /// Lets go of what has expired at the head; in a queue with priorities, at the head of each lane. `fresh_too`: also what came in this turn.
    pub(crate) fn expire(&mut self, fresh_too: bool) {
        let Some(timers) = &self.timers else { return };
        let fresh_from = timers.fresh_from;
        let mut lane = Some(0);
        while let Some(from) = lane
            && self.may_leave()
        {
            let Some((found, head)) = self.head_from(from) else { break };
            let is_due = self.is_due(head);
            if is_due && (fresh_too || head < fresh_from) {
                self.take_out(head);
                self.dispose(head, Reason::Expired);
            } else {
                lane = if is_due { found.checked_add(1) } else { self.lane_after(found) };
            }
        }
    }

    /// When something is to be done next, if nobody asks for anything before.
    pub(crate) fn deadline(&mut self) -> Option<u64> {
        let letters = &self.timers.as_ref()?.letters;
        let held_until_ms =
            Some(letters.held_until_ms).filter(|_| letters.in_flight == 0 && !letters.waiting.is_empty());
        // While letters wait for others to arrive, their arrival is what goes on from.
        let mut next = [self.abandoned_at(), self.next_wake(), held_until_ms].into_iter().flatten().min();
        let mut lane = if self.may_leave() { Some(0) } else { None };
        while let Some(from) = lane {
            let Some((found, head)) = self.head_from(from) else { break };
            next = [next, self.deadline_of(head)].into_iter().flatten().min();
            lane = self.lane_after(found);
        }
        next
    }

    /// Whether the queue was without use for so long that it ends.
    pub(crate) fn is_abandoned(&self) -> bool {
        let now = self.timers.as_ref().map(|timers| timers.now);
        self.abandoned_at().is_some_and(|at| now >= Some(at))
    }

    /// When the queue ends unless it is used before.
    fn abandoned_at(&self) -> Option<u64> {
        let timers = self.timers.as_ref().filter(|_| self.consumers.len() == 0)?;
        let expires_ms = self.settings.rule(|limits| limits.expires_ms);
        // Here the last consumer would have taken it along: it went when another node led.
        let is_left_over = self.settings.auto_delete && timers.used_until_ms == Journal::IN_USE;
        let return_ms = timers.consumers_return_ms.unwrap_or(FailoverTimeouts::DEFAULT.consumers_return_ms);
        let patience_ms = is_left_over.then_some(return_ms);
        Some(timers.used_at.saturating_add(expires_ms.into_iter().chain(patience_ms).min()?))
    }

    // ---- length -----------------------------------------------------------------------------------------------------

    fn is_beyond(&self, messages: u64, bytes: u64) -> bool {
        let Some(limits) = self.settings.limits.as_deref() else { return false };
        limits.max_length.is_some_and(|max| messages > max) || limits.max_length_bytes.is_some_and(|max| bytes > max)
    }

    /// Bytes in the bodies of ready messages; what is on disk only is an estimate.
    pub(crate) fn ready_body_bytes(&self) -> u64 {
        let cold = if self.cold_ready() == 0 { 0 } else { self.cold.live_body_bytes() };
        self.ready_bytes + cold
    }

    /// Whether a new message with such a body is refused.
    pub(crate) fn is_full_for(&self, body_bytes: u64) -> bool {
        if !self.settings.refuses_publishes() {
            return false;
        }
        let (ready, due_out) = (self.ready + self.cold_ready(), self.due_out());
        let ready_bytes = if due_out == ready { 0 } else { self.ready_body_bytes() };
        self.is_beyond(ready - due_out + 1, ready_bytes + body_bytes)
    }

    fn is_too_long(&self) -> bool {
        self.settings.rule(|limits| (limits.overflow == Overflow::DropHead).then_some(())).is_some()
            && self.is_beyond(self.ready + self.cold_ready(), self.ready_body_bytes())
    }

    /// Lets go of what has expired, and of the oldest ready messages while there are too many; behind these there may be expired ones. Answers
    /// which chunk is to be brought back before it can go on.
    pub(crate) fn enforce_limits(&mut self) -> Option<Chunk> {
        loop {
            self.expire(true);
            // What has expired is not one too many.
            let chunk = self.chunk_that_may_expire();
            if chunk.is_some() {
                return chunk;
            }
            if !self.drop_excess() {
                let wants_more = self.has_more_behind() && self.is_too_long() && self.next_ready().is_none();
                return if wants_more { self.cold.front().copied() } else { None };
            }
        }
    }

    /// Answers whether there were too many.
    fn drop_excess(&mut self) -> bool {
        let mut dropped = false;
        while self.is_too_long()
            && self.may_leave()
            && let Some(head) = self.next_ready()
        {
            // One that was behind the last may have expired.
            let reason = if self.is_due(head) { Reason::Expired } else { Reason::MaxLen };
            self.take_out(head);
            self.dispose(head, reason);
            dropped = true;
        }
        dropped
    }

    /// A message that came while the queue was full. One of the log has its number all the same, and stays in memory until its removal is in the
    /// log, too: it may come to nothing.
    pub(crate) fn refuse(&mut self, message: Message, stamp: Stamp, place: Option<Place>) {
        let overflow = self.settings.rule(|limits| Some(limits.overflow));
        let leaves = overflow == Some(Overflow::RejectPublishDlx) && self.settings.dead_letters();
        if !leaves && !self.settings.durable {
            return;
        }
        // Its letter may have to wait for long.
        let (message, state) = if leaves { (message.detached(), State::Leaving) } else { (message, State::Settled) };
        let sequence = self.put_last(Slot { message, state, redelivered: false, stamp, place });
        if leaves {
            self.letter(sequence, Reason::MaxLen);
        } else {
            self.journal.removed.push(sequence);
        }
    }

    // ---- letters ----------------------------------------------------------------------------------------------------

    /// Whether a message may go that need not go now.
    fn may_leave(&self) -> bool {
        !self.settings.dead_letters()
            || self
                .timers
                .as_ref()
                .is_none_or(|timers| timers.letters.waiting.len() + timers.letters.in_flight < LETTERS_IN_FLIGHT)
    }

    /// A message that nobody has and nobody shall get goes, as a dead letter if the queue has an exchange for these.
    pub(crate) fn dispose(&mut self, sequence: Sequence, reason: Reason) {
        if !self.settings.dead_letters() {
            return self.discard(sequence);
        }
        self.live.get_mut(sequence).expect("only live messages are removed").state = State::Leaving;
        self.letter(sequence, reason);
    }

    fn letter(&mut self, sequence: Sequence, reason: Reason) {
        if self.settings.durable && self.returns.leaving(sequence).is_none() {
            self.returns.note_leaving(sequence, reason);
            match self.journal.leaving.last_mut() {
                Some((last, sequences)) if *last == reason => sequences.push(sequence),
                _ => self.journal.leaving.push((reason, Intervals::one(sequence))),
            }
        }
        self.need_upkeep().letters.waiting.push_back(Waiting { sequence, reason, is_purged: false });
    }

    /// A message goes for good: at once, or, if it is in the log, when its removal is.
    pub(crate) fn discard(&mut self, sequence: Sequence) {
        if self.settings.durable {
            self.journal.removed.push(sequence);
            if let Some(slot) = self.live.get_mut(sequence) {
                slot.state = State::Settled;
            }
        } else {
            if let Some(slot) = self.live.remove(sequence) {
                self.forget_key(&slot.message, sequence);
            }
            self.returns.forget(sequence);
        }
    }

    /// Hands out letters, as many as may be on their way, and says how many messages were given up.
    pub(crate) fn post(&mut self, effects: &mut Vec<Effect>) {
        let Some(timers) = &mut self.timers else { return };
        if timers.given_up > 0 {
            effects.push(Effect::GivenUp { queue: self.id, messages: std::mem::take(&mut timers.given_up) });
        }
        let letters = &mut timers.letters;
        if timers.now < letters.held_until_ms {
            return;
        }
        while letters.in_flight < LETTERS_IN_FLIGHT
            && let Some(Waiting { sequence, reason, is_purged }) = letters.waiting.pop_front()
        {
            let slot = self.live.get(sequence).filter(|slot| slot.state == State::Leaving);
            let Some(message) = slot.map(|slot| slot.message.clone()) else { continue };
            let message = match self.returns.annotations.get(sequence) {
                Some(added) => (added.rules.apply)(&message, &added.bytes),
                None => message,
            };
            letters.in_flight += 1;
            let letter = Letter { queue: self.id, sequence, reason, is_purged, message };
            effects.push(Effect::DeadLetter(Box::new(letter)));
        }
    }

    /// How many dead letters are on their way, or wait for that.
    pub(crate) fn letters(&self) -> u64 {
        self.timers.as_ref().map_or(0, |timers| (timers.letters.waiting.len() + timers.letters.in_flight) as u64)
    }

    /// Dead letters that nobody takes go with the next purge, instead of being tried again. Returns whether some are on their way.
    pub(crate) fn purge_letters(&mut self) -> bool {
        let Some(timers) = &mut self.timers else { return false };
        timers.letters.waiting.iter_mut().for_each(|waiting| waiting.is_purged = true);
        timers.letters.in_flight > 0
    }

    /// Letters have arrived. They are in memory, if they are still there.
    pub(crate) fn posted(&mut self, sequences: &Intervals) {
        for sequence in sequences.iter() {
            if let Some(timers) = &mut self.timers {
                timers.letters.in_flight = timers.letters.in_flight.saturating_sub(1);
            }
            if self.take_letter(sequence) {
                self.discard(sequence);
            }
        }
    }

    /// A letter is nobody's any more. Returns `false` if it was not here: its message has gone already. This queue need not know that it is one: the node that led it
    /// before may not have had the time to say so.
    pub(crate) fn take_letter(&mut self, sequence: Sequence) -> bool {
        let Some(slot) = self.live.get(sequence) else { return false };
        let (state, stamp) = (slot.state, slot.stamp);
        match state {
            State::Leaving => {}
            State::Ready => self.take_from_anywhere(sequence, &stamp),
            State::Delayed => self.forget_delayed(sequence),
            State::Out(_) | State::Settled => return false,
        }
        self.live.get_mut(sequence).expect("the entry was checked above").state = State::Settled;
        true
    }

    // ---- what is on disk only -----------------------------------------------------------------------------------------

    /// A chunk that is to be held in memory although others before it are not.
    pub(crate) fn chunk_to_hold(&mut self) -> Option<Chunk> {
        while let Some(first) = self.timers.as_mut()?.to_hold.pop() {
            if let Some(chunk) = self.cold.find(first).filter(|chunk| chunk.first == first) {
                return Some(*chunk);
            }
        }
        None
    }

    /// The chunk could not be read: it is answered again the next time.
    pub(crate) fn hold_later(&mut self, chunk: &Chunk) {
        self.need_upkeep().to_hold.push(chunk.first);
    }

    /// The chunk that must be brought back although nobody may want its messages: its first one may have expired.
    pub(crate) fn chunk_that_may_expire(&mut self) -> Option<Chunk> {
        if !self.has_more_behind() {
            return None;
        }
        let front = self.cold.front().copied()?;
        let timed = front.marks.timed || self.settings.rule(|limits| limits.message_ttl_ms).is_some();
        // Behind what movers have there may be messages whose time is over.
        ((timed || self.is_all_picked(&front)) && self.runs_dry()).then_some(front)
    }
}
