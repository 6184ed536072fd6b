//! The cached bodies of a queue: loading them from disk, and evicting them.
//!
//! Eviction is by age, whatever the state of a message. Messages that arrived together share a buffer, even across queues, so only
//! this order frees whole buffers. It also leaves a queue alone whose consumers keep up.

use crate::host::{Context, DISK_UNITS, Pause};
use crate::machine::body_bytes;
use crate::slot::{Slot, State};
use crate::{
    Admission, Chunk, ChunkKind, LoadedMessage, Machine, Marks, Message, Order, Sequence, SpilledMessage, Stamp,
};

/// A spilled chunk is closed at this size, because it is read as a whole.
const SPILL_CHUNK_BYTES: usize = 256 * 1024;
/// A spilled chunk covers at most this many sequence numbers, because a read returns an element for each.
const SPILL_CHUNK_NUMBERS: u64 = 4096;
/// In deadline order, a read also caches the messages that are due within this many milliseconds.
const READ_AHEAD_MS: u64 = 1000;
/// Eviction checks its time slice after this many bodies.
const EVICTION_STEP: usize = 1024;

/// A cached message.
#[derive(Debug)]
pub(crate) struct Body {
    pub(crate) message: Message,
    /// When it was enqueued or last read, in milliseconds since the Unix epoch.
    cached_at_ms: u64,
}

/// Adapts the number of messages per read to how many are used before their eviction. Few are, if many queues take turns under a
/// small budget.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadAhead {
    /// The numbers that the last read covered are `first..first + count`.
    first: u64,
    count: u32,
    /// The most numbers that it could have covered.
    limit: u32,
}

impl Default for ReadAhead {
    fn default() -> Self {
        Self { first: 0, count: 0, limit: u32::MAX }
    }
}

impl ReadAhead {
    /// The state after a read that begins at `wanted`, in a chunk that ends at `end`.
    fn next(self, wanted: u64, end: u64) -> Self {
        let limit = match wanted.checked_sub(self.first).filter(|&used| used < self.count.into()) {
            Some(used) => (used as u32).max(1),
            None => self.limit.saturating_mul(2),
        };
        Self { first: wanted, count: (end - wanted).min(limit.into()) as u32, limit }
    }
}

impl Machine {
    #[inline(always)]
    pub(crate) fn cache(&mut self, sequence: Sequence, message: Message, now: u64) {
        self.cached_bytes += message.body_len() as u64;
        self.unstored_bytes += if sequence.0 < self.stored_below { 0 } else { message.len() as u64 };
        self.bodies.insert(sequence.0, Body { message, cached_at_ms: now });
    }

    #[inline(always)]
    pub(crate) fn uncache(&mut self, sequence: Sequence) -> Option<Message> {
        let message = self.bodies.remove(sequence.0)?.message;
        self.cached_bytes -= message.body_len() as u64;
        self.unstored_bytes -= if sequence.0 < self.stored_below { 0 } else { message.len() as u64 };
        Some(message)
    }

    #[inline]
    pub(crate) fn cached(&self, sequence: Sequence) -> Option<&Message> {
        self.bodies.get(sequence.0).map(|body| &body.message)
    }

    /// The number of unsettled messages whose body is only on disk.
    pub(crate) fn uncached(&self) -> u64 {
        self.unindexed.count() + (self.slots.len() - self.bodies.len()) as u64
    }

    // ---- loading ----------------------------------------------------------------------------------------------------

    /// Reads a message whose body is not cached. Afterwards the message is cached, or it is lost and gone. Neighbours in its chunk
    /// that will be needed soon are cached too.
    #[cold]
    pub(crate) fn load<A: Admission>(&mut self, wanted: Sequence, cx: &mut Context<'_, A>) -> Result<(), Pause> {
        let chunk = self.locations.find(wanted.0).expect("an uncached message has a location");
        if self.is_scattered(wanted, &chunk) {
            return self.load_alone(wanted, chunk, cx);
        }
        let ahead = self.read_ahead.next(wanted.0, chunk.end());
        let part = if ahead.limit >= chunk.count {
            chunk
        } else {
            let end = wanted.0 + u64::from(ahead.count);
            let live: u64 = self.locations.live().within(wanted.0, end - 1).map(|(first, last)| last - first + 1).sum();
            chunk.part(wanted.0, end, live as u32)
        };
        let messages = self.read(&part, cx)?;
        self.read_ahead = ahead;
        let Some((_, loaded)) = messages.iter().find(|(sequence, _)| *sequence == wanted) else { return Ok(()) };
        let by_deadline = self.settings.order() == Order::Deadline;
        let horizon = self.settings.lane_of(&loaded.stamp).max(if by_deadline { cx.now + READ_AHEAD_MS } else { 0 });
        for (sequence, loaded) in messages {
            let is_held = || self.slots.get(sequence.0).is_some_and(|slot| slot.state == State::Held);
            let is_needed = sequence == wanted || (self.settings.lane_of(&loaded.stamp) <= horizon && !is_held());
            let is_far_back = || sequence != wanted && self.groups().is_some_and(|it| it.is_far_back(sequence));
            if is_needed && !is_far_back() && self.cached(sequence).is_none() {
                self.index(sequence, &loaded, &chunk);
                if self.contains(sequence) {
                    self.cache(sequence, loaded.message, cx.now);
                }
            }
        }
        Ok(())
    }

    /// Reads the unsettled messages of a chunk, and removes those that are lost.
    pub(crate) fn read<A: Admission>(
        &mut self,
        chunk: &Chunk,
        cx: &mut Context<'_, A>,
    ) -> Result<Vec<(Sequence, LoadedMessage)>, Pause> {
        let mut records = cx.read(self.id, chunk)?;
        self.tally.read += records.len() as u64;
        let mut messages = Vec::with_capacity(records.len());
        for number in self.live_in(chunk).into_iter().flat_map(|(first, last)| first..=last) {
            let sequence = Sequence(number);
            match records.get_mut((number - chunk.first) as usize).and_then(Option::take) {
                _ if !self.contains(sequence) => {}
                Some(loaded) => messages.push((sequence, loaded)),
                // The cached copy can still be delivered.
                None if self.cached(sequence).is_some() => {}
                None => {
                    self.forget_within(number, number);
                    self.locations.remove(number, number, true, cx.releases);
                }
            }
        }
        Ok(messages)
    }

    /// Gives an unsettled message that was read from `chunk` an exact slot.
    pub(crate) fn index(&mut self, sequence: Sequence, loaded: &LoadedMessage, chunk: &Chunk) {
        let (stamp, bytes) = (loaded.stamp, body_bytes(&loaded.message));
        if stamp.ttl_ms != Stamp::NO_TTL {
            self.need_upkeep();
        }
        let Some(&slot) = self.slots.get(sequence.0) else {
            // The size of a run can be an estimate, which must be subtracted as it was added.
            let is_estimate = self.unindexed.is_estimated(sequence.0) && matches!(chunk.kind, ChunkKind::Run { .. });
            let counted =
                if is_estimate { chunk.share(chunk.body_bytes, sequence.0, sequence.0) } else { bytes.into() };
            return self.add_slot(sequence, Slot::new(stamp, bytes), counted);
        };
        if !slot.is_estimated() {
            return;
        }
        let corrected = |total: u64| total - u64::from(slot.body_bytes) + u64::from(bytes);
        match slot.state {
            State::Ready => self.unlink(sequence),
            State::Held => self.unacked_bytes = corrected(self.unacked_bytes),
            State::Leaving => self.need_upkeep().letters.body_bytes = corrected(self.need_upkeep().letters.body_bytes),
            State::Delayed => {}
        }
        self.slot_mut(sequence).refine(stamp, bytes);
        if slot.state == State::Ready {
            self.make_ready(sequence);
        }
    }

    /// The slot of an unsettled message. An unindexed message gets an estimated one, so that its state can change without a read.
    pub(crate) fn ensure_slot(&mut self, sequence: Sequence) -> Option<Slot> {
        if self.slots.get(sequence.0).is_none() && self.ready.normal.contains(sequence.0) {
            let average = self.unindexed.average(sequence.0);
            self.add_slot(sequence, Slot::estimated(u32::try_from(average).unwrap_or(u32::MAX)), average);
        }
        self.slots.get(sequence.0).copied()
    }

    /// Like [`Self::ensure_slot`], for a message that is about to leave the ready ones. If its size is unknown, so is the total of the
    /// others, which is then measured again before a limit in bytes applies.
    pub(crate) fn ensure_slot_to_take(&mut self, sequence: Sequence) -> Option<Slot> {
        let is_unindexed = self.slots.get(sequence.0).is_none() && self.ready.normal.contains(sequence.0);
        if is_unindexed && !self.unindexed.is_estimated(sequence.0) {
            self.unindexed.mark_estimated(self.next);
        }
        self.ensure_slot(sequence)
    }

    /// Indexes a message in the state that the log has recorded for it. `counted` is its part of the unindexed bytes.
    fn add_slot(&mut self, sequence: Sequence, slot: Slot, counted: u64) {
        self.unindexed.subtract(sequence.0, 1, counted);
        self.slots.insert(sequence.0, slot);
        let leaving = self.returns.leaving(sequence);
        if leaving.is_none() && self.key_of(sequence, &slot).lane == self.ready.normal_lane() {
            self.ready_bytes += u64::from(slot.body_bytes);
            return;
        }
        self.ready.normal.remove(sequence.0);
        match leaving {
            Some(reason) => self.add_letter(sequence, reason),
            None => self.make_ready_or_delayed(sequence),
        }
    }

    // ---- eviction ---------------------------------------------------------------------------------------------------

    /// Evicts the bodies that were cached before `before_ms`. Returns when the oldest remaining one was cached. Bodies that cannot
    /// be spilled remain, and count as cached at `before_ms`.
    pub(crate) fn evict<A: Admission>(
        &mut self,
        before_ms: u64,
        cx: &mut Context<'_, A>,
    ) -> Result<Option<u64>, Pause> {
        let (mut from, mut oldest, mut old) = (0, None, Vec::new());
        let mut last = u64::MAX;
        if self.stored_below < self.next.0 && !cx.host.can_spill() {
            let Some(last_stored) = self.stored_below.checked_sub(1) else { return Ok(Some(before_ms)) };
            (last, oldest) = (last_stored, Some(before_ms));
        }
        loop {
            for (number, body) in self.bodies.range(from, last) {
                from = number + 1;
                if body.cached_at_ms >= before_ms {
                    oldest = Some(body.cached_at_ms.min(oldest.unwrap_or(u64::MAX)));
                    continue;
                }
                old.push(Sequence(number));
                if old.len() == EVICTION_STEP {
                    break;
                }
            }
            if old.is_empty() {
                break;
            }
            for sequence in old.drain(..) {
                while sequence.0 >= self.stored_below {
                    if !self.spill(cx)? {
                        return Ok(Some(before_ms));
                    }
                }
                cx.spend(1)?;
                self.evict_one(sequence);
            }
        }
        self.shrink();
        Ok(oldest)
    }

    /// Frees the unused capacity of the per-message tables.
    pub(crate) fn shrink(&mut self) {
        self.bodies.shrink();
        self.slots.shrink();
        self.upkeep.iter_mut().for_each(|upkeep| upkeep.hints.shrink());
        self.holders.shrink();
        self.locations.free_if(|locations| locations.live().is_empty());
    }

    /// Drops the body of a stored message. Also drops its slot, unless that has something that a read would not restore.
    pub(crate) fn evict_one(&mut self, sequence: Sequence) {
        self.uncache(sequence);
        let Some(&slot) = self.slots.get(sequence.0) else { return };
        let is_plain = slot.state == State::Ready
            && !slot.is_redelivered()
            && self.key_of(sequence, &slot).lane == self.ready.normal_lane();
        // The expiry timer needs the stamp of the head.
        if is_plain && self.ready.normal.first() != Some(sequence.0) {
            self.slots.remove(sequence.0);
            self.upkeep.iter_mut().for_each(|upkeep| _ = upkeep.hints.remove(sequence.0));
            self.ready_bytes -= u64::from(slot.body_bytes);
            self.unindexed.add(sequence.0, 1, slot.body_bytes.into());
        }
    }

    /// Writes the oldest messages without a location, up to one chunk of them. Returns whether the write succeeded.
    ///
    /// They extend the previous chunk if they fit, because a chunk takes about 300 bytes of memory and a slow queue spills its
    /// messages one by one. Young messages are included to save writes.
    fn spill<A: Admission>(&mut self, cx: &mut Context<'_, A>) -> Result<bool, Pause> {
        let (mut messages, mut marks, mut bytes, mut body_bytes) = (Vec::new(), Marks::default(), 0, 0);
        let first = self.bodies.first_within(self.stored_below, u64::MAX).expect("the needed message is cached");
        for (number, Body { message, .. }) in self.bodies.range(first, first + SPILL_CHUNK_NUMBERS - 1) {
            if !messages.is_empty() && bytes + message.len() > SPILL_CHUNK_BYTES {
                break;
            }
            let stamp = self.slots.get(number).expect("a cached message has a slot").stamp();
            marks = marks | stamp.into();
            (bytes, body_bytes) = (bytes + message.len(), body_bytes + message.body_len());
            messages.push(SpilledMessage { sequence: Sequence(number), message, stamp });
        }
        cx.spend(DISK_UNITS)?;
        let end = messages.last().map_or(first, |last| last.sequence.0) + 1;
        let chunk = Chunk {
            kind: ChunkKind::Run { records: messages.len() as u32 },
            first,
            count: (end - first) as u32,
            bytes: bytes as u32,
            body_bytes: body_bytes as u32,
            marks,
            ..Chunk::default()
        };
        let numbers = messages.iter().map(|message| message.sequence.0);
        let has_room =
            |last: &Chunk| last.bytes as usize + bytes <= SPILL_CHUNK_BYTES && end - last.first <= SPILL_CHUNK_NUMBERS;
        // A chunk with removed messages is not extended, because their disk space is freed only with the whole chunk.
        let last = self.locations.last_if_all_live().filter(has_room);
        if last.is_some_and(|last| cx.host.extend_spilled(last.file, &messages)) {
            self.locations.extend_run(&chunk, numbers);
        } else {
            let Some(file) = cx.host.spill(&messages) else { return Ok(false) };
            self.locations.push_run(Chunk { file, ..chunk }, numbers);
        }
        self.stored_below = end;
        self.unstored_bytes -= bytes as u64;
        Ok(true)
    }
}
