//! The consumers of a queue and whose turn it is: highest priority first, round robin among equals, those without room passed over.
//!
//! In a queue with a single active consumer only one of them is ever in line, the *active* one; [`ConsumerStrategy`] says who that is.

use std::collections::VecDeque;

use rustc_hash::FxHashMap;

use crate::{ConsumerId, ConsumerStrategy};

/// How a consumer wants to be served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct ConsumerSpec {
    /// Deliveries count as settled when they are handed over.
    pub no_ack: bool,
    /// No other consumer beside it.
    pub exclusive: bool,
    /// Most deliveries that may be out with it; 0 is no limit. Means nothing with `no_ack`.
    pub prefetch: u32,
    /// Consumers with a higher one are served first.
    pub priority: i32,
}

/// A consumer and what it holds.
#[derive(Debug)]
pub(crate) struct Consumer {
    pub(crate) id: ConsumerId,
    pub(crate) spec: ConsumerSpec,
    /// Its place among all that ever consumed.
    arrival: u64,
    /// Deliveries that are out with it.
    pub(crate) unacked: u32,
    /// It stands in its priority's line.
    in_line: bool,
    /// Admission turned it away; it comes back by a resume.
    parked: bool,
}

impl Consumer {
    pub(crate) fn arrival(&self) -> u64 {
        self.arrival
    }

    fn has_room(&self) -> bool {
        !self.parked && (self.spec.no_ack || self.spec.prefetch == 0 || self.unacked < self.spec.prefetch)
    }
}

/// Consumers of one priority that have room, in the order in which they are served.
#[derive(Debug)]
struct Line {
    priority: i32,
    waiting: VecDeque<u32>,
}

/// The consumers of one queue.
///
/// Invariants: a consumer stands in the line of its priority exactly when `in_line` is set; a consumer that has room is in line
/// (with a single active consumer: only the active one is, and only while nobody has a better right).
#[derive(Debug, Default)]
pub(crate) struct Consumers {
    slots: Vec<Option<Consumer>>,
    free: Vec<u32>,
    index: FxHashMap<ConsumerId, u32>,
    /// Highest priority first.
    lines: Vec<Line>,
    next_arrival: u64,
    consumer_strategy: ConsumerStrategy,
    /// With a single active consumer: all, those with the best right to be active in front.
    candidates: Vec<ConsumerId>,
    /// The one that is active. It stays so, without new messages, while it has some and somebody with a better right waits.
    active: Option<ConsumerId>,
    /// Who was told last that it is.
    told: Option<ConsumerId>,
}

impl Consumers {
    pub(crate) fn new(consumer_strategy: ConsumerStrategy) -> Self {
        Self { consumer_strategy, ..Self::default() }
    }

    pub(crate) fn len(&self) -> usize {
        self.index.len()
    }

    /// Whether one whose priority is not below zero could take a message now.
    pub(crate) fn has_room(&self) -> bool {
        self.lines.iter().any(|line| line.priority >= 0 && !line.waiting.is_empty())
    }

    pub(crate) fn has_exclusive(&self) -> bool {
        self.slots.iter().flatten().any(|consumer| consumer.spec.exclusive)
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = ConsumerId> + '_ {
        self.slots.iter().flatten().map(|consumer| consumer.id)
    }

    pub(crate) fn contains(&self, id: ConsumerId) -> bool {
        self.index.contains_key(&id)
    }

    /// All, with how they are served; the single active one first, and then those with the best right to follow it.
    pub(crate) fn in_order(&self) -> impl Iterator<Item = &Consumer> + '_ {
        let waiting = self.candidates.iter().copied().filter(|id| self.active != Some(*id));
        let single = self.active.into_iter().chain(waiting).map(|id| self.get(self.index[&id]));
        let others = self.slots.iter().flatten().filter(|_| self.consumer_strategy == ConsumerStrategy::All);
        single.chain(others)
    }

    /// More is out with a consumer, though it was not served now.
    pub(crate) fn hold(&mut self, id: ConsumerId, count: u32) {
        let Some(&slot) = self.index.get(&id) else { return };
        let consumer = self.slots[slot as usize].as_mut().expect("the index points at consumers");
        consumer.unacked += count;
        if !consumer.has_room() {
            self.leave_line(slot);
        }
        // Of those who may be active the one is that has messages.
        if count > 0
            && let Some(active) = self.active.filter(|&active| active != id)
            && self.get(self.index[&active]).unacked == 0
        {
            self.leave_line(self.index[&active]);
            self.active = Some(id);
            self.activate();
        }
    }

    /// Adds one that has just come. Returns its place among all that ever did.
    pub(crate) fn add(&mut self, id: ConsumerId, spec: ConsumerSpec) -> u64 {
        let arrival = self.next_arrival;
        self.take_over(id, spec, arrival);
        arrival
    }

    /// Adds one that came to an earlier leader of the queue, at this place.
    pub(crate) fn take_over(&mut self, id: ConsumerId, spec: ConsumerSpec, arrival: u64) {
        self.next_arrival = self.next_arrival.max(arrival.saturating_add(1));
        let consumer = Consumer { id, spec, arrival, unacked: 0, in_line: false, parked: false };
        let slot = match self.free.pop() {
            Some(slot) => {
                self.slots[slot as usize] = Some(consumer);
                slot
            }
            None => {
                self.slots.push(Some(consumer));
                u32::try_from(self.slots.len() - 1).expect("the consumer count fits 32 bits")
            }
        };
        self.index.insert(id, slot);
        if self.consumer_strategy == ConsumerStrategy::All {
            return self.line_up(slot);
        }
        let by_priority = self.consumer_strategy == ConsumerStrategy::OneByPriority;
        let right =
            |consumer: &Consumer| (if by_priority { -i64::from(consumer.spec.priority) } else { 0 }, consumer.arrival);
        let own = right(self.get(slot));
        let place = self.candidates.partition_point(|other| right(self.get(self.index[other])) < own);
        self.candidates.insert(place, id);
        self.activate();
    }

    /// The single active consumer.
    pub(crate) fn active(&self) -> Option<ConsumerId> {
        self.active
    }

    /// Whether somebody is to be told that it is active now, or is no more. Only consumers of quorum queues are, as with RabbitMQ.
    pub(crate) fn has_news(&self) -> bool {
        self.active != self.told && self.consumer_strategy == ConsumerStrategy::OneByPriority
    }

    /// Who is active no more, and who is now.
    pub(crate) fn take_news(&mut self) -> [Option<ConsumerId>; 2] {
        let before = std::mem::replace(&mut self.told, self.active);
        [before.filter(|id| self.contains(*id)), self.active]
    }

    /// Sees to it that the right one is active, as soon as the one that was has settled all it had: two would break the order.
    fn activate(&mut self) {
        let Some(&first) = self.candidates.first() else { return };
        match self.active {
            Some(active) if active != first => {
                let slot = self.index[&active];
                self.leave_line(slot);
                if self.get(slot).unacked > 0 {
                    return;
                }
            }
            _ => {}
        }
        self.active = Some(first);
        self.line_up(self.index[&first]);
    }

    fn leave_line(&mut self, slot: u32) {
        let consumer = self.slots[slot as usize].as_mut().expect("a removed consumer exists");
        if std::mem::take(&mut consumer.in_line) {
            let priority = consumer.spec.priority;
            self.line_mut(priority).waiting.retain(|&waiting| waiting != slot);
        }
    }

    /// Takes a consumer away. Returns how many deliveries are out with it, if it was there.
    pub(crate) fn remove(&mut self, id: ConsumerId) -> Option<u32> {
        let slot = self.index.remove(&id)?;
        self.leave_line(slot);
        let consumer = self.slots[slot as usize].take().expect("the index points at consumers");
        // Clients choose priorities: lines in which nobody stands are made again when somebody does.
        self.lines.retain(|line| !line.waiting.is_empty());
        self.free.push(slot);
        if self.consumer_strategy != ConsumerStrategy::All {
            self.candidates.retain(|&other| other != id);
            self.active = self.active.filter(|&active| active != id);
            self.activate();
        }
        if self.index.is_empty() {
            // A queue without consumers keeps nothing of them.
            *self = Self::new(self.consumer_strategy);
        }
        Some(consumer.unacked)
    }

    /// Whose turn it is, without taking it.
    pub(crate) fn next(&self) -> Option<u32> {
        self.lines.iter().find_map(|line| line.waiting.front().copied())
    }

    /// How many more messages those whose turn may come can take, at most `limit`.
    pub(crate) fn room(&self, limit: u64) -> u64 {
        let mut room = 0;
        for &slot in self.lines.iter().flat_map(|line| &line.waiting) {
            let Consumer { spec, unacked, .. } = self.get(slot);
            let is_limited = !spec.no_ack && spec.prefetch > 0;
            room += if is_limited { u64::from(spec.prefetch.saturating_sub(*unacked)) } else { limit };
            if room >= limit {
                return limit;
            }
        }
        room
    }

    pub(crate) fn get(&self, slot: u32) -> &Consumer {
        self.slots[slot as usize].as_ref().expect("queued consumers exist")
    }

    /// The consumer whose turn it was took a message: it goes to the end of its line, if it has room for more.
    pub(crate) fn served(&mut self, slot: u32) {
        let consumer = self.slots[slot as usize].as_mut().expect("queued consumers exist");
        if !consumer.spec.no_ack {
            consumer.unacked += 1;
        }
        let (priority, stays) = (consumer.spec.priority, consumer.has_room());
        consumer.in_line = stays;
        let line = self.line_mut(priority);
        debug_assert_eq!(line.waiting.front(), Some(&slot), "consumers are served in order");
        if line.waiting.len() == 1 && stays {
            return;
        }
        line.waiting.pop_front();
        if stays {
            line.waiting.push_back(slot);
        }
    }

    /// The consumer whose turn it was cannot take more now: out of line until [`Consumers::resume`].
    pub(crate) fn park(&mut self, slot: u32) {
        let consumer = self.slots[slot as usize].as_mut().expect("queued consumers exist");
        consumer.parked = true;
        self.leave_line(slot);
    }

    pub(crate) fn resume(&mut self, id: ConsumerId) {
        let Some(&slot) = self.index.get(&id) else { return };
        self.slots[slot as usize].as_mut().expect("the index points at consumers").parked = false;
        self.line_up(slot);
    }

    /// `count` deliveries of the consumer were settled.
    pub(crate) fn credit(&mut self, id: ConsumerId, count: u32) {
        let Some(&slot) = self.index.get(&id) else { return };
        let consumer = self.slots[slot as usize].as_mut().expect("the index points at consumers");
        consumer.unacked = consumer.unacked.saturating_sub(count);
        if self.consumer_strategy != ConsumerStrategy::All && consumer.unacked == 0 {
            self.activate();
        }
        self.line_up(slot);
    }

    fn line_up(&mut self, slot: u32) {
        let consumer = self.slots[slot as usize].as_mut().expect("a queued consumer exists");
        if consumer.in_line || !consumer.has_room() {
            return;
        }
        let id = consumer.id;
        if self.consumer_strategy != ConsumerStrategy::All
            && (self.active != Some(id) || self.candidates.first() != Some(&id))
        {
            return;
        }
        consumer.in_line = true;
        let priority = consumer.spec.priority;
        self.line_mut(priority).waiting.push_back(slot);
    }

    fn line_mut(&mut self, priority: i32) -> &mut Line {
        let at = match self.lines.binary_search_by(|line| priority.cmp(&line.priority)) {
            Ok(at) => at,
            Err(at) => {
                self.lines.insert(at, Line { priority, waiting: VecDeque::new() });
                at
            }
        };
        &mut self.lines[at]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn priorities_that_were_used_once_leave_nothing_behind() {
        let mut consumers = Consumers::new(ConsumerStrategy::All);
        let id = |local| ConsumerId { connection: 1, local };
        consumers.add(id(0), ConsumerSpec::default());
        for local in 1..100u16 {
            let priority = i32::from(local);
            consumers.add(id(local.into()), ConsumerSpec { priority, ..ConsumerSpec::default() });
            consumers.remove(id(local.into()));
        }
        assert_eq!(consumers.lines.len(), 1);
        let first = consumers.next().expect("the first one still waits");
        assert_eq!(consumers.get(first).id, id(0));
    }
}
