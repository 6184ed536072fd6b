//! The consumers of a queue and their dispatch order: highest priority first, and round robin within a priority.
//!
//! A consumer is *eligible* if it can take a message now. With a single active consumer, only that one can be eligible, and
//! [`ConsumerStrategy`] selects it. No operation scans the consumers.

use std::collections::{BTreeMap, BTreeSet};

use crate::{ConsumerId, ConsumerStrategy, SmallMap};

/// The options of a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct ConsumerSpec {
    /// Deliveries are settled when they are sent.
    pub no_ack: bool,
    /// The queue accepts no other consumer.
    pub exclusive: bool,
    /// The most unacknowledged deliveries. Zero is unlimited. It does not apply with `no_ack`.
    pub prefetch: u32,
    /// Consumers with a higher priority are served first.
    pub priority: i32,
}

/// A consumer and its dispatch state.
#[derive(Debug)]
pub(crate) struct Consumer {
    pub(crate) id: ConsumerId,
    pub(crate) spec: ConsumerSpec,
    /// Its position in the order in which consumers attached to the queue.
    arrival: u64,
    /// The number of its unacknowledged deliveries.
    pub(crate) unacked: u32,
    /// Whether it is in the ring of its priority.
    is_eligible: bool,
    /// The slots of its neighbours in the ring. They are valid only while it is eligible.
    previous: u32,
    next: u32,
    /// Admission has refused it, and it has not been resumed since.
    is_parked: bool,
}

impl Consumer {
    pub(crate) fn arrival(&self) -> u64 {
        self.arrival
    }

    fn is_limited(&self) -> bool {
        !self.spec.no_ack && self.spec.prefetch > 0
    }

    fn has_room(&self) -> bool {
        !self.is_parked && (!self.is_limited() || self.unacked < self.spec.prefetch)
    }

    /// Its contribution to [`Consumers::room`] while it is eligible.
    fn room(&self) -> u128 {
        if self.is_limited() { self.spec.prefetch.saturating_sub(self.unacked).into() } else { u64::MAX.into() }
    }
}

/// Orders the candidates for the single active consumer: negated priority, arrival and slot. The lowest rank wins.
type Rank = (i64, u64, u32);

/// The consumers of one queue.
///
/// The eligible consumers of each priority form a ring, a circular doubly linked list whose head is served next. A consumer that has
/// room is eligible. With a single active consumer, it must also be both the active one and the first candidate.
#[derive(Debug, Default)]
pub(crate) struct Consumers {
    slots: Vec<Option<Consumer>>,
    /// The empty slots.
    free: Vec<u32>,
    /// The slot of every consumer.
    index: SmallMap<ConsumerId, u32>,
    /// The priority and the head of the ring with the highest priority. `None` if no consumer is eligible.
    top: Option<(i32, u32)>,
    /// The heads of the other rings, by priority. No ring is empty.
    lower: BTreeMap<i32, u32>,
    /// The sum of [`Consumer::room`] over the eligible consumers.
    room: u128,
    /// The number of exclusive consumers.
    exclusive: u32,
    /// Greater than the arrival of every consumer.
    next_arrival: u64,
    consumer_strategy: ConsumerStrategy,
    /// All consumers if the queue has a single active consumer, and none otherwise.
    candidates: BTreeSet<Rank>,
    /// The single active consumer. If another one outranks it, it stays active without new messages until it has settled its own.
    active: Option<ConsumerId>,
    /// The consumer that was last notified that it is active.
    notified: Option<ConsumerId>,
}

impl Consumers {
    pub(crate) fn new(consumer_strategy: ConsumerStrategy) -> Self {
        Self { consumer_strategy, ..Self::default() }
    }

    /// Changes the strategy. The consumers keep their arrivals and their unacknowledged deliveries.
    pub(crate) fn set_strategy(&mut self, consumer_strategy: ConsumerStrategy) {
        let old = std::mem::replace(self, Self::new(consumer_strategy));
        for consumer in old.in_order() {
            self.take_over(consumer.id, consumer.spec, consumer.arrival);
            self.hold(consumer.id, consumer.unacked);
            if consumer.is_parked {
                self.park(self.index[&consumer.id]);
            }
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.index.len()
    }

    /// Whether a consumer with a priority of at least zero is eligible.
    pub(crate) fn has_room(&self) -> bool {
        self.top.is_some_and(|(priority, _)| priority >= 0)
    }

    pub(crate) fn has_exclusive(&self) -> bool {
        self.exclusive > 0
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = ConsumerId> + '_ {
        self.slots.iter().flatten().map(|consumer| consumer.id)
    }

    pub(crate) fn contains(&self, id: ConsumerId) -> bool {
        self.index.contains_key(&id)
    }

    /// The prefetch of a consumer. It is zero if the consumer has none or does not exist.
    pub(crate) fn prefetch(&self, id: ConsumerId) -> u32 {
        self.index.get(&id).map_or(0, |&slot| self.get(slot).spec.prefetch)
    }

    pub(crate) fn is_no_ack(&self, id: ConsumerId) -> bool {
        self.index.get(&id).is_some_and(|&slot| self.get(slot).spec.no_ack)
    }

    /// All consumers. The single active consumer is first, and the other candidates follow by rank.
    pub(crate) fn in_order(&self) -> impl Iterator<Item = &Consumer> + '_ {
        let waiting = self.candidates.iter().map(|&(.., slot)| self.get(slot)).filter(|it| self.active != Some(it.id));
        let others = self.slots.iter().flatten().filter(|_| self.consumer_strategy == ConsumerStrategy::All);
        self.active.map(|id| self.get(self.index[&id])).into_iter().chain(waiting).chain(others)
    }

    /// Counts deliveries that the consumer received outside of dispatch, for example from an earlier leader.
    pub(crate) fn hold(&mut self, id: ConsumerId, count: u32) {
        let Some(&slot) = self.index.get(&id) else { return };
        self.set_unacked(slot, self.get(slot).unacked + count);
        // The candidate that holds messages is the active one.
        if count > 0
            && let Some(active) = self.active.filter(|&active| active != id)
            && self.get(self.index[&active]).unacked == 0
        {
            self.unlink(self.index[&active]);
            self.active = Some(id);
            self.activate();
        }
    }

    /// Adds a new consumer, and returns its arrival.
    pub(crate) fn add(&mut self, id: ConsumerId, spec: ConsumerSpec) -> u64 {
        let arrival = self.next_arrival;
        self.take_over(id, spec, arrival);
        arrival
    }

    /// Adds a consumer with the arrival that an earlier leader of the queue assigned.
    pub(crate) fn take_over(&mut self, id: ConsumerId, spec: ConsumerSpec, arrival: u64) {
        self.next_arrival = self.next_arrival.max(arrival.saturating_add(1));
        let slot = self.free.pop().unwrap_or_else(|| {
            // Most queues have one consumer.
            self.slots.reserve_exact(usize::from(self.slots.is_empty()));
            self.slots.push(None);
            u32::try_from(self.slots.len() - 1).expect("the consumer count fits 32 bits")
        });
        self.slots[slot as usize] = Some(Consumer {
            id,
            spec,
            arrival,
            unacked: 0,
            is_eligible: false,
            previous: slot,
            next: slot,
            is_parked: false,
        });
        self.index.insert(id, slot);
        self.exclusive += u32::from(spec.exclusive);
        if self.consumer_strategy == ConsumerStrategy::All {
            return self.link(slot);
        }
        self.candidates.insert(self.rank(slot));
        self.activate();
    }

    /// Removes a consumer. Returns the number of its unacknowledged deliveries, or `None` if it does not exist.
    pub(crate) fn remove(&mut self, id: ConsumerId) -> Option<u32> {
        let slot = self.index.remove(&id)?;
        self.unlink(slot);
        self.candidates.remove(&self.rank(slot));
        let consumer = self.slots[slot as usize].take().expect("the index points at consumers");
        self.free.push(slot);
        self.exclusive -= u32::from(consumer.spec.exclusive);
        self.active = self.active.filter(|&active| active != id);
        self.activate();
        if self.index.is_empty() {
            // This frees the memory.
            *self = Self::new(self.consumer_strategy);
        }
        Some(consumer.unacked)
    }

    // ---- the single active consumer ---------------------------------------------------------------------------------

    /// The single active consumer.
    pub(crate) fn active(&self) -> Option<ConsumerId> {
        self.active
    }

    /// Whether a change of the active consumer has not been notified yet. As in RabbitMQ, only quorum queues notify their consumers.
    pub(crate) fn has_news(&self) -> bool {
        self.active != self.notified && self.consumer_strategy == ConsumerStrategy::OneByPriority
    }

    /// Returns the consumers to notify: the one that is no longer active, and the one that is.
    pub(crate) fn take_news(&mut self) -> [Option<ConsumerId>; 2] {
        let before = std::mem::replace(&mut self.notified, self.active);
        [before.filter(|id| self.contains(*id)), self.active]
    }

    fn rank(&self, slot: u32) -> Rank {
        let Consumer { spec, arrival, .. } = self.get(slot);
        let by_priority = self.consumer_strategy == ConsumerStrategy::OneByPriority;
        (if by_priority { -i64::from(spec.priority) } else { 0 }, *arrival, slot)
    }

    fn first_candidate(&self) -> Option<u32> {
        self.candidates.first().map(|&(.., slot)| slot)
    }

    /// Activates the first candidate once the active consumer has settled all its deliveries. This preserves the message order.
    fn activate(&mut self) {
        let Some(first) = self.first_candidate() else { return };
        if let Some(active) = self.active.map(|id| self.index[&id]).filter(|&active| active != first) {
            self.unlink(active);
            if self.get(active).unacked > 0 {
                return;
            }
        }
        self.active = Some(self.get(first).id);
        self.link(first);
    }

    // ---- dispatch ---------------------------------------------------------------------------------------------------

    /// The slot of the consumer that receives the next message.
    #[inline]
    pub(crate) fn next(&self) -> Option<u32> {
        self.top.map(|(_, head)| head)
    }

    /// How many more messages the eligible consumers can take, at most `limit`.
    pub(crate) fn room(&self, limit: u64) -> u64 {
        u64::try_from(self.room).map_or(limit, |room| room.min(limit))
    }

    #[inline]
    pub(crate) fn get(&self, slot: u32) -> &Consumer {
        self.slots[slot as usize].as_ref().expect("the slot holds a consumer")
    }

    #[inline]
    fn get_mut(&mut self, slot: u32) -> &mut Consumer {
        self.slots[slot as usize].as_mut().expect("the slot holds a consumer")
    }

    /// The [next](Self::next) consumer has received a message. It becomes the last of its ring, or leaves it if it is full.
    #[inline]
    pub(crate) fn served(&mut self, slot: u32) {
        debug_assert_eq!(self.next(), Some(slot), "consumers are served in order");
        let consumer = self.get_mut(slot);
        consumer.unacked += u32::from(!consumer.spec.no_ack);
        let (top, is_limited, has_room) =
            ((consumer.spec.priority, consumer.next), consumer.is_limited(), consumer.has_room());
        self.top = Some(top);
        self.room -= u128::from(is_limited);
        if !has_room {
            self.unlink(slot);
        }
    }

    /// Admission has refused a consumer. It is not eligible until [`Consumers::resume`].
    pub(crate) fn park(&mut self, slot: u32) {
        self.get_mut(slot).is_parked = true;
        self.unlink(slot);
    }

    pub(crate) fn resume(&mut self, id: ConsumerId) {
        let Some(&slot) = self.index.get(&id) else { return };
        self.get_mut(slot).is_parked = false;
        self.link(slot);
    }

    /// `count` deliveries of the consumer were settled.
    pub(crate) fn credit(&mut self, id: ConsumerId, count: u32) {
        let Some(&slot) = self.index.get(&id) else { return };
        let unacked = self.get(slot).unacked.saturating_sub(count);
        self.set_unacked(slot, unacked);
        if unacked == 0 {
            self.activate();
        }
        self.link(slot);
    }

    fn set_unacked(&mut self, slot: u32, unacked: u32) {
        let consumer = self.get_mut(slot);
        let before = consumer.room();
        consumer.unacked = unacked;
        if consumer.is_eligible {
            let (after, has_room) = (consumer.room(), consumer.has_room());
            self.room = self.room - before + after;
            if !has_room {
                self.unlink(slot);
            }
        }
    }

    // ---- rings ------------------------------------------------------------------------------------------------------

    /// Makes a consumer the last of its ring, if it has become eligible.
    fn link(&mut self, slot: u32) {
        let consumer = self.get(slot);
        let is_standby = || self.active != Some(consumer.id) || self.first_candidate() != Some(slot);
        if consumer.is_eligible
            || !consumer.has_room()
            || (self.consumer_strategy != ConsumerStrategy::All && is_standby())
        {
            return;
        }
        let (priority, room) = (consumer.spec.priority, consumer.room());
        self.room += room;
        let head = match self.top {
            Some((top, head)) if top == priority => head,
            Some((top, _)) if top > priority => *self.lower.entry(priority).or_insert(slot),
            _ => {
                self.lower.extend(self.top.replace((priority, slot)));
                slot
            }
        };
        let last = if head == slot { slot } else { self.get(head).previous };
        self.get_mut(last).next = slot;
        self.get_mut(head).previous = slot;
        let consumer = self.get_mut(slot);
        (consumer.is_eligible, consumer.previous, consumer.next) = (true, last, head);
    }

    /// Removes a consumer from its ring, if it is eligible.
    fn unlink(&mut self, slot: u32) {
        let consumer = self.get_mut(slot);
        if !std::mem::take(&mut consumer.is_eligible) {
            return;
        }
        let (priority, previous, next, room) =
            (consumer.spec.priority, consumer.previous, consumer.next, consumer.room());
        self.room -= room;
        self.get_mut(previous).next = next;
        self.get_mut(next).previous = previous;
        let is_alone = next == slot;
        if self.top == Some((priority, slot)) {
            self.top = if is_alone { self.lower.pop_last() } else { Some((priority, next)) };
        } else if is_alone {
            self.lower.remove(&priority);
        } else if let Some(head) = self.lower.get_mut(&priority).filter(|head| **head == slot) {
            *head = next;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(local: u32) -> ConsumerId {
        ConsumerId { connection: 1, local }
    }

    fn serve(consumers: &mut Consumers) -> Option<u32> {
        let slot = consumers.next()?;
        consumers.served(slot);
        Some(consumers.get(slot).id.local)
    }

    #[test]
    fn priorities_that_were_used_once_leave_nothing_behind() {
        let mut consumers = Consumers::new(ConsumerStrategy::All);
        consumers.add(id(0), ConsumerSpec::default());
        for (local, priority) in (1..).zip(-50..50) {
            consumers.add(id(local), ConsumerSpec { priority, ..ConsumerSpec::default() });
            consumers.remove(id(local));
        }
        assert!(consumers.lower.is_empty());
        assert_eq!(serve(&mut consumers), Some(0));
    }

    #[test]
    fn the_room_follows_deliveries_settlements_and_parking() {
        let mut consumers = Consumers::new(ConsumerStrategy::All);
        for (local, prefetch, priority) in [(1, 2, 0), (2, 1, 5), (3, 2, 0)] {
            consumers.add(id(local), ConsumerSpec { prefetch, priority, ..ConsumerSpec::default() });
        }
        assert_eq!((consumers.room(100), consumers.room(3)), (5, 3));
        assert_eq!([(); 4].map(|()| serve(&mut consumers)), [2, 1, 3, 1].map(Some));
        assert_eq!(consumers.room(100), 1);
        consumers.credit(id(1), 2);
        consumers.hold(id(3), 7);
        assert_eq!(consumers.room(100), 2);
        consumers.add(id(4), ConsumerSpec { priority: 1, ..ConsumerSpec::default() });
        assert_eq!(consumers.room(u64::MAX), u64::MAX);
        consumers.park(consumers.next().expect("a consumer is eligible"));
        assert_eq!(consumers.room(100), 2);
    }

    /// A scan per operation would take hours.
    #[test]
    fn many_consumers_attach_and_leave_in_linear_time() {
        const COUNT: u32 = 300_000;
        for (strategy, priorities) in
            [(ConsumerStrategy::All, 1), (ConsumerStrategy::All, COUNT), (ConsumerStrategy::OneByPriority, COUNT)]
        {
            let mut consumers = Consumers::new(strategy);
            for local in 0..COUNT {
                assert!(!consumers.has_exclusive());
                let priority = (local % priorities).cast_signed();
                consumers.add(id(local), ConsumerSpec { prefetch: 1, priority, ..ConsumerSpec::default() });
                assert!(consumers.room(u64::MAX) > 0);
            }
            (0..COUNT).for_each(|local| assert_eq!(consumers.remove(id(local)), Some(0)));
        }
    }
}
