//! The messages of a queue that are live, found by sequence number in constant time.
//!
//! Sequence numbers are dense when a queue is young: a ring indexed by number is the fastest and smallest table there is. A message
//! that stays for long while millions pass would stretch the ring, so when most of the ring is holes its old end is moved
//! to a tree: one old message pins one record, not a range. Messages that are in memory though others before them are on disk only are
//! there, too.

use std::collections::{BTreeMap, VecDeque};

use crate::cold::Release;
use crate::{ConsumerId, Message, Sequence, Stamp};

/// Below this length a ring is left alone, whatever its holes: it costs a few pages.
const SMALL_RING: usize = 1024;
/// A ring is thinned when more than this share of it (in quarters) is holes.
const MAX_HOLES_QUARTERS: usize = 3;
/// An empty ring with more room than this gives it back, so that a queue that was deep once is small again.
const KEEP_CAPACITY: usize = 4096;

/// Who has a live message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// Ready: it can be delivered.
    Ready,
    /// Delayed: it came back and is held back for a while.
    Delayed,
    /// A consumer, or a channel that got it.
    Out(ConsumerId),
    /// Gone: it was settled and leaves when its removal takes effect.
    Settled,
    /// Leaving: it is on its way to a dead-letter exchange, and is settled when it has arrived.
    Leaving,
}

/// A live message.
#[derive(Clone, Debug)]
pub(crate) struct Slot {
    pub(crate) message: Message,
    pub(crate) state: State,
    /// It was handed out before and came back.
    pub(crate) redelivered: bool,
    pub(crate) stamp: Stamp,
    /// Where it lies on disk; `None` in a queue that lives in memory.
    pub(crate) place: Option<Place>,
}

impl Slot {
    /// What it needs on disk, as long as it is there.
    pub(crate) fn release(&self) -> Option<Release> {
        self.place.map(|place| Release { file: place.file, bytes: self.message.len() as u64, messages: 1, lost: false })
    }
}

/// Where a message of a durable queue lies on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The file.
    pub file: u64,
    /// Where in it the envelope begins; properties and body follow. 0 in a segment, where messages are found by their sequence.
    pub offset: u32,
}

/// The table of live messages.
///
/// Invariants:
/// - `ring[i]` is the message with sequence `base + i`; the ring's first entry, if there is one, is not a hole;
/// - no sequence in `outliers` is in the range of the ring;
/// - `holes` is the number of `None` in `ring`.
#[derive(Debug, Default)]
pub(crate) struct Live {
    base: u64,
    ring: VecDeque<Option<Slot>>,
    holes: usize,
    outliers: BTreeMap<u64, Slot>,
}

impl Live {
    /// Adds a message behind all others.
    pub(crate) fn push(&mut self, slot: Slot) -> Sequence {
        let sequence = self.next_sequence();
        self.ring.push_back(Some(slot));
        sequence
    }

    /// Adds a message that has its number already: the next one, or one ahead of others that are not in memory.
    pub(crate) fn put(&mut self, sequence: Sequence, slot: Slot) {
        if sequence == self.next_sequence() {
            self.push(slot);
        } else {
            debug_assert!(sequence > self.next_sequence(), "numbers are used once");
            self.outliers.insert(sequence.0, slot);
        }
    }

    /// Uses up the next number: for a message that is gone already, or was put ahead.
    pub(crate) fn push_hole(&mut self) {
        let next = self.next_sequence().0;
        let ahead = if self.outliers.is_empty() { None } else { self.outliers.remove(&next) };
        self.holes += usize::from(ahead.is_none());
        self.ring.push_back(ahead);
        self.trim();
    }

    /// Uses up all numbers below `next`.
    pub(crate) fn advance_to(&mut self, next: Sequence) {
        if self.ring.is_empty() {
            self.base = self.base.max(next.0);
        }
        while self.next_sequence() < next {
            self.push_hole();
        }
    }

    /// Every live message, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Sequence, &Slot)> {
        let outlier = |(&sequence, slot)| (Sequence(sequence), slot);
        let old = self.outliers.range(..self.base).map(outlier);
        let ahead = self.outliers.range(self.base..).map(outlier);
        let base = self.base;
        let young = self
            .ring
            .iter()
            .enumerate()
            .filter_map(move |(index, slot)| Some((Sequence(base + index as u64), slot.as_ref()?)));
        old.chain(young).chain(ahead)
    }

    /// The places from a number on in order, also those without a message; but for what is in memory though others before it are not.
    pub(crate) fn slots_from(&self, from: u64) -> impl Iterator<Item = (u64, Option<&Slot>)> {
        let old = self.outliers.range(from.min(self.base)..self.base).map(|(&number, slot)| (number, Some(slot)));
        let start = usize::try_from(from.saturating_sub(self.base)).unwrap_or(usize::MAX).min(self.ring.len());
        let young = (self.base + start as u64..).zip(self.ring.range(start..).map(Option::as_ref));
        old.chain(young)
    }

    /// Of the numbers `first..=last` those of messages that are in memory though others before them are not.
    pub(crate) fn ahead_within(&self, first: u64, last: u64) -> impl Iterator<Item = Sequence> + '_ {
        let first = first.max(self.next_sequence().0);
        let range = (first <= last && !self.outliers.is_empty()).then(|| self.outliers.range(first..=last));
        range.into_iter().flatten().map(|(&sequence, _)| Sequence(sequence))
    }

    /// Messages that are in memory though others before them are not.
    pub(crate) fn ahead(&mut self) -> impl Iterator<Item = (Sequence, &mut Slot)> {
        let next = self.next_sequence().0;
        self.outliers.range_mut(next..).map(|(&sequence, slot)| (Sequence(sequence), slot))
    }

    /// The number that the next message will get.
    pub(crate) fn next_sequence(&self) -> Sequence {
        Sequence(self.base + self.ring.len() as u64)
    }

    /// Its place in the ring; far beyond the end if it is not in the ring's range.
    #[inline]
    fn index(&self, sequence: Sequence) -> usize {
        usize::try_from(sequence.0.wrapping_sub(self.base)).unwrap_or(usize::MAX)
    }

    #[inline]
    pub(crate) fn get(&self, sequence: Sequence) -> Option<&Slot> {
        match self.ring.get(self.index(sequence)) {
            Some(slot) => slot.as_ref(),
            None => self.outliers.get(&sequence.0),
        }
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, sequence: Sequence) -> Option<&mut Slot> {
        let index = self.index(sequence);
        match self.ring.get_mut(index) {
            Some(slot) => slot.as_mut(),
            None => self.outliers.get_mut(&sequence.0),
        }
    }

    /// Takes a message out.
    #[inline]
    pub(crate) fn remove(&mut self, sequence: Sequence) -> Option<Slot> {
        let index = self.index(sequence);
        let Some(slot) = self.ring.get_mut(index) else { return self.outliers.remove(&sequence.0) };
        let slot = slot.take()?;
        self.holes += 1;
        self.trim();
        Some(slot)
    }

    /// The first live sequence at or above `from` that has none before it that are not in memory.
    pub(crate) fn next_at(&self, from: Sequence) -> Option<Sequence> {
        if from.0 < self.base
            && let Some((&sequence, _)) = self.outliers.range(from.0..self.base).next()
        {
            return Some(Sequence(sequence));
        }
        let start = usize::try_from(from.0.saturating_sub(self.base)).ok()?;
        let offset = self.ring.range(start.min(self.ring.len())..).position(Option::is_some)?;
        Some(Sequence(self.base + (start + offset) as u64))
    }

    /// Every live message below `end`, those outside of the ring first.
    pub(crate) fn below(&mut self, end: Sequence) -> impl Iterator<Item = (Sequence, &mut Slot)> {
        self.within(0, end.0)
    }

    /// The live messages from `first` on, oldest first.
    pub(crate) fn iter_from(&self, first: u64) -> impl Iterator<Item = (Sequence, &Slot)> {
        let outlier = |(&sequence, slot)| (Sequence(sequence), slot);
        let old = self.outliers.range(first.min(self.base)..self.base).map(outlier);
        let ahead = self.outliers.range(first.max(self.base)..).map(outlier);
        let skipped = usize::try_from(first.saturating_sub(self.base)).unwrap_or(usize::MAX).min(self.ring.len());
        let young = (self.base + skipped as u64..).zip(self.ring.range(skipped..));
        old.chain(young.filter_map(|(sequence, slot)| Some((Sequence(sequence), slot.as_ref()?)))).chain(ahead)
    }

    /// Every live message from `first` to before `end`, those outside of the ring first.
    pub(crate) fn within(&mut self, first: u64, end: u64) -> impl Iterator<Item = (Sequence, &mut Slot)> {
        let base = self.base;
        let index =
            |sequence: u64| usize::try_from(sequence.saturating_sub(base)).unwrap_or(usize::MAX).min(self.ring.len());
        let (from, to) = (index(first), index(end));
        let young = self.ring.range_mut(from..to.max(from)).enumerate().filter_map(move |(offset, slot)| {
            let slot = slot.as_mut()?;
            Some((Sequence(base + (from + offset) as u64), slot))
        });
        let outliers = self.outliers.range_mut(first..end.max(first));
        outliers.map(|(&sequence, slot)| (Sequence(sequence), slot)).chain(young)
    }

    /// How many messages are live.
    #[cfg(test)]
    fn len(&self) -> usize {
        self.ring.len() - self.holes + self.outliers.len()
    }

    /// Restores the invariants after a removal.
    fn trim(&mut self) {
        while let Some(None) = self.ring.front() {
            self.ring.pop_front();
            self.base += 1;
            self.holes -= 1;
        }
        if self.ring.len() > SMALL_RING && self.holes * 4 > self.ring.len() * MAX_HOLES_QUARTERS {
            self.thin();
        }
        if self.ring.is_empty() && self.ring.capacity() > KEEP_CAPACITY {
            self.ring.shrink_to(SMALL_RING);
        }
    }

    /// Moves the old end of the ring to the tree, until at most half of what is left is holes. Each entry moves once in its life.
    fn thin(&mut self) {
        while self.ring.len() > SMALL_RING && self.holes * 2 > self.ring.len() {
            match self.ring.pop_front().expect("the ring is longer than a small one") {
                Some(mut slot) => {
                    // Most that came with it are gone, and the buffer they shared with it shall go, too.
                    slot.message = slot.message.detached();
                    self.outliers.insert(self.base, slot);
                }
                None => self.holes -= 1,
            }
            self.base += 1;
        }
        while let Some(None) = self.ring.front() {
            self.ring.pop_front();
            self.base += 1;
            self.holes -= 1;
        }
        if self.ring.capacity() > KEEP_CAPACITY && self.ring.len() * 4 < self.ring.capacity() {
            self.ring.shrink_to(self.ring.len() * 2);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::MessageRef;

    fn slot(body: u64) -> Slot {
        Slot {
            message: Message::from_parts(b"\0\0", b"\0\0", &body.to_be_bytes()),
            state: State::Ready,
            redelivered: false,
            stamp: Stamp::default(),
            place: None,
        }
    }

    #[test]
    fn old_messages_do_not_keep_the_buffers_of_those_that_came_with_them() {
        let mut live = Live::default();
        let mut buffers = Vec::new();
        for _ in 0..1000 {
            let buffer = Bytes::from(vec![0; 100 * 8]);
            for start in (0..800).step_by(8) {
                let message = MessageRef { buffer: 0, start, len: 8, envelope_bytes: 2, properties_bytes: 2 };
                let message = message.resolve(std::slice::from_ref(&buffer)).expect("lies in the buffer");
                let sequence = live.push(Slot { message, ..slot(0) });
                if start > 0 {
                    live.remove(sequence);
                }
            }
            buffers.push(buffer);
        }
        assert_eq!(live.len(), 1000);
        let kept = buffers.iter().filter(|buffer| !buffer.is_unique()).count();
        assert!(kept <= SMALL_RING / 100 + 1, "{kept} buffers are kept");
    }

    #[test]
    fn one_old_message_does_not_stretch_the_ring() {
        let mut live = Live::default();
        let old = live.push(slot(0));
        for n in 1..200_000 {
            let sequence = live.push(slot(n));
            assert!(live.remove(sequence).is_some());
        }
        assert!(live.ring.len() <= SMALL_RING + 1, "ring is {} long", live.ring.len());
        assert_eq!(live.len(), 1);
        assert_eq!(live.next_at(Sequence(0)), Some(old));
        assert_eq!(live.remove(old).map(|s| s.message), Some(slot(0).message));
        assert_eq!(live.len(), 0);
        assert_eq!(live.next_sequence(), Sequence(200_000));
    }

    #[test]
    fn a_message_that_was_put_ahead_is_found_and_gets_its_place_in_the_ring() {
        let mut live = Live::default();
        live.push(slot(0));
        live.put(Sequence(3), slot(3));
        assert_eq!(live.next_at(Sequence(1)), None, "others come before it");
        assert_eq!(live.iter().map(|(sequence, _)| sequence.0).collect::<Vec<_>>(), [0, 3]);
        assert_eq!(live.ahead().count(), 1);
        live.advance_to(Sequence(5));
        assert_eq!(live.next_at(Sequence(1)), Some(Sequence(3)));
        assert_eq!((live.ahead().count(), live.len()), (0, 2));
        assert!(live.remove(Sequence(3)).is_some() && live.get(Sequence(3)).is_none());
    }

    #[test]
    fn finds_the_next_live_message_over_holes_and_stragglers() {
        let mut live = Live::default();
        for n in 0..5000 {
            live.push(slot(n));
        }
        for n in 0..5000 {
            if n % 1000 != 7 {
                live.remove(Sequence(n));
            }
        }
        let mut found = Vec::new();
        let mut from = Sequence(0);
        while let Some(sequence) = live.next_at(from) {
            found.push(sequence.0);
            from = Sequence(sequence.0 + 1);
        }
        assert_eq!(found, [7, 1007, 2007, 3007, 4007]);
        assert_eq!(live.below(Sequence(2007)).map(|(s, _)| s.0).collect::<Vec<_>>(), [7, 1007]);
    }
}
