//! The ready messages of a queue, in delivery order.
//!
//! Messages wait in *lanes*, and lower lanes are served first. Lane 0 has the requeued messages of a queue that tracks returns,
//! in the order of their return. Then each priority has a lane, highest first. In a queue that is ordered by deadline, the
//! deadline is the lane. These lanes are in sequence order, so a requeued message returns to its original position.
//!
//! The *normal* lane has the messages without a priority or deadline. Only its messages can be without a slot.

use crate::collections::{IntervalSet, SortedSet};
use crate::slot::Slot;
use crate::{Machine, Marks, Order, Sequence, Settings, Stamp};

/// The lane of returned messages.
pub(crate) const RETURNED: u64 = 0;
/// Lanes below this one have an interval set each: the returned lane and 256 priorities. Higher ones are deadlines.
const DENSE_LANES: u64 = 257;

/// The position of a ready message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) lane: u64,
    /// The turn of the return in the returned lane, else the sequence number.
    pub(crate) place: u64,
}

/// The lanes of a queue. A ready message is in exactly one of them.
#[derive(Debug, Default)]
pub(crate) struct Ready {
    /// The number of the normal lane under the current settings.
    normal_lane: u64,
    pub(crate) normal: IntervalSet,
    /// The number of messages in `others`.
    others_len: u64,
    /// Allocated with its first message.
    others: Option<Box<OtherLanes>>,
}

#[derive(Debug, Default)]
struct OtherLanes {
    /// Turn and sequence number.
    returned: SortedSet<(u64, u64)>,
    /// Indexed by lane.
    dense: Vec<IntervalSet>,
    /// Lane and sequence number.
    sparse: SortedSet<(u64, u64)>,
}

impl Ready {
    pub(crate) fn new(settings: &Settings) -> Self {
        let by_deadline = settings.order() == Order::Deadline;
        let normal_lane = if by_deadline { u64::MAX } else { settings.lane_of(&Stamp::default()) };
        Self { normal_lane, ..Self::default() }
    }

    #[inline]
    pub(crate) fn normal_lane(&self) -> u64 {
        self.normal_lane
    }

    #[inline]
    pub(crate) fn len(&self) -> u64 {
        self.normal.len() + self.others_len
    }

    /// The number of messages in the returned lane.
    pub(crate) fn returned_len(&self) -> u64 {
        self.others.as_ref().map_or(0, |others| others.returned.len() as u64)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let others = self.others.as_deref().map_or(0, |OtherLanes { returned, dense, sparse }| {
            returned.memory_bytes() + sparse.memory_bytes() + dense.iter().map(IntervalSet::memory_bytes).sum::<usize>()
        });
        self.normal.memory_bytes() + others
    }

    #[inline]
    pub(crate) fn insert(&mut self, key: Key, Sequence(number): Sequence) {
        if key.lane == self.normal_lane {
            return self.normal.insert(number, number);
        }
        self.insert_other(key, number);
    }

    #[inline(never)]
    fn insert_other(&mut self, key: Key, number: u64) {
        self.others_len += 1;
        let others = self.others.get_or_insert_default();
        match key.lane {
            RETURNED => others.returned.insert((key.place, number)),
            lane @ ..DENSE_LANES => {
                others.dense.resize_with(others.dense.len().max(lane as usize + 1), IntervalSet::default);
                others.dense[lane as usize].insert(number, number);
            }
            lane => others.sparse.insert((lane, number)),
        }
    }

    /// Removes a message that is ready at `key`.
    #[inline]
    pub(crate) fn remove(&mut self, key: Key, Sequence(number): Sequence) {
        let was_ready =
            if key.lane == self.normal_lane { self.normal.remove(number) } else { self.remove_other(key, number) };
        debug_assert!(was_ready, "a ready message is in its lane");
    }

    #[inline(never)]
    fn remove_other(&mut self, key: Key, number: u64) -> bool {
        let was_ready = self.others.as_mut().is_some_and(|others| match key.lane {
            RETURNED => others.returned.remove((key.place, number)),
            lane @ ..DENSE_LANES => others.dense.get_mut(lane as usize).is_some_and(|lane| lane.remove(number)),
            lane => others.sparse.remove((lane, number)),
        });
        self.others_len -= u64::from(was_ready);
        was_ready
    }

    /// The next message to deliver.
    #[inline]
    pub(crate) fn head(&self) -> Option<Sequence> {
        if self.others_len == 0 {
            return self.normal.first().map(Sequence);
        }
        self.head_from(RETURNED).map(|(_, sequence)| sequence)
    }

    /// The first messages of a lane. In deadline order, they continue with the later lanes.
    pub(crate) fn upcoming(&self, lane: u64, count: usize) -> Vec<u64> {
        let of_intervals =
            |set: &IntervalSet| set.intervals().flat_map(|(first, last)| first..=last).take(count).collect();
        let of_pairs = |set: &SortedSet<(u64, u64)>| set.iter().take(count).map(|(_, number)| number).collect();
        match self.others.as_deref().filter(|_| lane != self.normal_lane) {
            None => of_intervals(&self.normal),
            Some(others) if lane == RETURNED => of_pairs(&others.returned),
            Some(others) if lane < DENSE_LANES => others.dense.get(lane as usize).map(of_intervals).unwrap_or_default(),
            Some(others) => of_pairs(&others.sparse),
        }
    }

    /// The first message in this lane or a higher one, and its lane.
    pub(crate) fn head_from(&self, lane: u64) -> Option<(u64, Sequence)> {
        let normal = self.normal.first().filter(|_| lane <= self.normal_lane).map(|first| (self.normal_lane, first));
        let other = self.others.as_deref().filter(|_| self.others_len > 0).and_then(|others| {
            let returned = others.returned.first().filter(|_| lane == RETURNED).map(|(_, first)| (RETURNED, first));
            let mut dense = (0..).zip(&others.dense).skip(lane.min(DENSE_LANES) as usize);
            returned
                .or_else(|| dense.find_map(|(lane, messages)| Some((lane, messages.first()?))))
                .or_else(|| others.sparse.first_from((lane, 0)))
        });
        normal.into_iter().chain(other).min().map(|(lane, number)| (lane, Sequence(number)))
    }
}

impl Settings {
    /// The lane of a message that has not been returned.
    #[inline]
    pub(crate) fn lane_of(&self, stamp: &Stamp) -> u64 {
        match self.order() {
            Order::Arrival => RETURNED + 1,
            Order::Priority(priorities) => {
                let priority = stamp.priority.map_or(priorities.normal, |priority| priority.min(priorities.max));
                RETURNED + 1 + u64::from(priorities.max - priority)
            }
            Order::Deadline => {
                let ttl = self.rule(|limits| limits.message_ttl_ms);
                stamp.deadline(ttl).map_or(u64::MAX, |deadline| deadline.clamp(RETURNED + 1, u64::MAX - 1))
            }
        }
    }

    /// Whether a chunk with these marks must be read before the first delivery, because its messages may belong in other lanes
    /// or may have deduplication keys.
    pub(crate) fn must_scan(&self, marks: Marks) -> bool {
        match self.order() {
            _ if self.rule(|limits| limits.unique).is_some() => true,
            Order::Arrival => false,
            Order::Priority(_) => marks.ranked,
            Order::Deadline => marks.timed || self.rule(|limits| limits.message_ttl_ms).is_some(),
        }
    }
}

impl Machine {
    /// The position that a message has while it is ready.
    #[inline(always)]
    pub(crate) fn key_of(&self, sequence: Sequence, slot: &Slot) -> Key {
        if let Some(returned) = self.returns.get(sequence) {
            return Key { lane: RETURNED, place: returned.turn };
        }
        let is_normal = self.settings.limits.is_none() || slot.is_estimated();
        let lane = if is_normal { self.ready.normal_lane() } else { self.settings.lane_of(&slot.stamp()) };
        Key { lane, place: sequence.0 }
    }

    /// The next lane whose head may expire before the head of this one.
    pub(crate) fn lane_after(&self, lane: u64) -> Option<u64> {
        // In deadline order, the first lane expires first, and millions may follow it.
        let is_last = self.settings.order() == Order::Deadline && lane != RETURNED;
        if is_last { None } else { lane.checked_add(1) }
    }
}
