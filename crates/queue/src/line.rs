//! The ready messages that do not simply follow each other, in the order in which they go.
//!
//! Messages of one priority come in the order in which they go, so a lane is mostly a FIFO: that costs the same whatever the backlog. What comes
//! in another order (a message that is ready again, deadlines) stands in a tree.

use std::collections::{BTreeMap, VecDeque};

use crate::Sequence;

/// Where a message stands in the line: lower lanes go first, and in a lane lower places.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) lane: u64,
    pub(crate) place: u64,
}

/// Lanes below have a FIFO: as many as there are priorities, and that of returned messages. Others are deadlines, of which each has few messages.
const LANES: u64 = 257;
/// Set in a number whose message has left from the middle.
const GONE: u64 = 1 << 63;
/// Shorter lanes are left alone, however few of their messages are still there.
const SHORT_LANE: usize = 64;
/// An empty lane with more room than this gives it back.
const KEEP_CAPACITY: usize = 4096;

/// The line.
///
/// Invariant: a message stands in one place, the FIFO of its lane or the tree.
#[derive(Debug, Default)]
pub(crate) struct Line {
    /// By lane; as many as were needed so far.
    lanes: Vec<Lane>,
    others: BTreeMap<Key, Sequence>,
    len: usize,
}

/// Messages whose place is their number, in rising order.
///
/// Invariants: the first and the last one are there; `gone` counts those that are not.
#[derive(Debug, Default)]
struct Lane {
    numbers: VecDeque<u64>,
    gone: usize,
}

impl Line {
    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn insert(&mut self, key: Key, sequence: Sequence) {
        self.len += 1;
        if key.lane < LANES && key.place == sequence.0 {
            let lane = key.lane as usize;
            if lane >= self.lanes.len() {
                self.lanes.resize_with(lane + 1, Lane::default);
            }
            let numbers = &mut self.lanes[lane].numbers;
            if numbers.back().is_none_or(|&last| last < sequence.0) {
                return numbers.push_back(sequence.0);
            }
        }
        let before = self.others.insert(key, sequence);
        debug_assert_eq!(before, None, "a message is queued once");
    }

    /// Answers whether the message stood there.
    pub(crate) fn remove(&mut self, key: Key, sequence: Sequence) -> bool {
        let lane = usize::try_from(key.lane).ok().and_then(|lane| self.lanes.get_mut(lane));
        let removed = (key.place == sequence.0 && lane.is_some_and(|lane| lane.remove(sequence.0)))
            || (!self.others.is_empty() && self.others.remove(&key).is_some());
        self.len -= usize::from(removed);
        removed
    }

    /// The first message of this lane or a later one, and its lane.
    pub(crate) fn first_from(&self, lane: u64) -> Option<(u64, Sequence)> {
        let from = usize::try_from(lane).unwrap_or(usize::MAX).min(self.lanes.len());
        let in_order = (lane..).zip(&self.lanes[from..]).find_map(|(lane, fifo)| {
            let &first = fifo.numbers.front()?;
            Some((Key { lane, place: first }, Sequence(first)))
        });
        let other = if self.others.is_empty() { None } else { self.others.range(Key { lane, place: 0 }..).next() };
        let other = other.map(|(&key, &sequence)| (key, sequence));
        [in_order, other].into_iter().flatten().min().map(|(key, sequence)| (key.lane, sequence))
    }

    /// All messages, in any order.
    pub(crate) fn into_sequences(self) -> impl Iterator<Item = Sequence> {
        let in_order = self.lanes.into_iter().flat_map(|lane| lane.numbers).filter(|number| number & GONE == 0);
        in_order.map(Sequence).chain(self.others.into_values())
    }
}

impl Lane {
    fn remove(&mut self, number: u64) -> bool {
        if self.numbers.front() == Some(&number) {
            self.numbers.pop_front();
        } else {
            let Ok(at) = self.numbers.binary_search_by_key(&number, |other| other & !GONE) else { return false };
            if self.numbers[at] & GONE != 0 {
                return false;
            }
            self.numbers[at] |= GONE;
            self.gone += 1;
        }
        self.trim();
        true
    }

    /// Restores the invariants, and lets go of the room of those that are gone.
    fn trim(&mut self) {
        while self.numbers.front().is_some_and(|number| number & GONE != 0) {
            self.numbers.pop_front();
            self.gone -= 1;
        }
        while self.numbers.back().is_some_and(|number| number & GONE != 0) {
            self.numbers.pop_back();
            self.gone -= 1;
        }
        if self.numbers.len() > SHORT_LANE && self.gone * 2 > self.numbers.len() {
            self.numbers.retain(|number| number & GONE == 0);
            self.gone = 0;
        }
        if self.numbers.capacity() > KEEP_CAPACITY && self.numbers.len() * 4 < self.numbers.capacity() {
            self.numbers.shrink_to(self.numbers.len() * 2);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(lane: u64, place: u64) -> Key {
        Key { lane, place }
    }

    /// The line does what a tree of keys does, in whatever order messages come and go.
    #[test]
    fn lanes_go_one_after_the_other_and_each_by_place() {
        let (mut line, mut tree) = (Line::default(), BTreeMap::new());
        let mut random = 1_u64;
        for step in 0..50_000_u64 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let (lane, choice) = ((random >> 33) % 5, (random >> 40) % 10);
            let lane = if lane == 4 { 1_700_000_000_000 + step } else { lane };
            if choice < 6 {
                // Some are older than those that stand there, and in the first lane the place is another number.
                let sequence = if choice == 0 { 1_000_000 - step } else { 2_000_000 + step };
                let place = if lane == 0 { step } else { sequence };
                line.insert(key(lane, place), Sequence(sequence));
                tree.insert(key(lane, place), Sequence(sequence));
            } else if let Some((&key, &sequence)) = tree.range(key(lane, (random >> 20) % 2_060_000)..).next() {
                assert!(line.remove(key, sequence) && !line.remove(key, sequence));
                tree.remove(&key);
            }
            let first = tree.range(key(lane, 0)..).next().map(|(key, &sequence)| (key.lane, sequence));
            assert_eq!(line.first_from(lane), first);
            assert_eq!(line.is_empty(), tree.is_empty());
        }
        assert!(tree.len() > 100, "{} are left to compare", tree.len());
        let mut left: Vec<Sequence> = line.into_sequences().collect();
        left.sort_unstable();
        let mut expected: Vec<Sequence> = tree.into_values().collect();
        expected.sort_unstable();
        assert_eq!(left, expected);
    }

    #[test]
    fn a_message_that_stays_does_not_keep_the_places_of_those_that_went() {
        let mut line = Line::default();
        for number in 0..200_000 {
            line.insert(key(1, number), Sequence(number));
            if number > 0 {
                assert!(line.remove(key(1, number), Sequence(number)));
            }
        }
        for number in 300_000..500_000 {
            line.insert(key(1, number), Sequence(number));
        }
        for number in 300_000..499_999 {
            assert!(line.remove(key(1, number), Sequence(number)));
        }
        assert!(line.lanes[1].numbers.capacity() <= KEEP_CAPACITY, "{}", line.lanes[1].numbers.capacity());
        assert_eq!(line.first_from(0), Some((1, Sequence(0))));
    }
}
