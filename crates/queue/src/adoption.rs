//! Consumers across a leader change.
//!
//! The log does not record which consumer holds which message. The consumers' nodes keep that ([`Holding`]), and report it to the next
//! leader before it delivers anything. No message is then delivered twice, and later acknowledgements still apply.

use std::collections::BTreeSet;

use rustc_hash::FxHashSet;

use crate::{ConsumerId, ConsumerSpec, Intervals, Machine, QueueId, Sequence, Shard};

/// A consumer or holder of a queue, and its unacknowledged messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holding {
    /// The queue.
    pub queue: QueueId,
    /// The consumer or holder.
    pub consumer: ConsumerId,
    /// How it is served. `None` if it receives no more messages.
    pub spec: Option<ConsumerSpec>,
    /// Its position among all consumers that the queue ever had. It decides the single active consumer.
    pub arrival: u64,
    /// Its unacknowledged messages.
    pub held: Intervals,
}

impl Machine {
    /// All consumers and holders. A single active consumer comes first.
    #[must_use]
    pub fn holdings(&self) -> Vec<Holding> {
        // The next leader cannot resolve an alias, so it has to deliver that message again.
        let aliased: FxHashSet<Sequence> = self.aliased().collect();
        let holding = |consumer, spec, arrival| {
            let (mut held, requeuing) = (self.holders.messages(consumer, &self.slots), self.requeuing_of(consumer));
            if !aliased.is_empty() || !requeuing.is_empty() {
                held = held.iter().filter(|it| !aliased.contains(it) && !requeuing.contains_sorted(*it)).collect();
            }
            Holding { queue: self.id, consumer, spec, arrival, held }
        };
        let consumers = self.consumers.in_order().map(|it| holding(it.id, Some(it.spec), it.arrival()));
        let others = self.holders.ids().filter(|&id| !self.consumers.contains(id));
        consumers.chain(others.map(|id| holding(id, None, 0)).filter(|holding| !holding.held.is_empty())).collect()
    }

    /// Takes over a consumer and its messages, without reading them. A message that this leader delivered to it, but that is not in
    /// `holding`, never arrived. It becomes ready again and does not count as returned.
    pub fn adopt(&mut self, holding: &Holding) {
        let id = holding.consumer;
        self.cancel_requeues(id);
        if holding.spec.is_none() {
            // It was cancelled under another leader, and an earlier report of its node may have arrived late.
            self.detach(id, false);
        }
        let is_new = holding.spec.is_some() && !self.consumers.contains(id);
        if let Some(spec) = holding.spec.filter(|_| is_new) {
            self.consumers.take_over(id, spec, holding.arrival);
        }
        let reported = holding.held.sorted();
        self.return_early(id, |alias| !is_new && reported.contains_sorted(alias));
        let claimed = reported.iter().map(|sequence| self.resolve(sequence)).collect::<Intervals>().sorted();
        // A consumer that had ended here has no credit for its messages, so all of them are claimed again.
        let held = self.holders.messages(id, &self.slots);
        let lost: Intervals = held.iter().filter(|&sequence| is_new || !claimed.contains_sorted(sequence)).collect();
        let count = self.release_held(id, &lost, |machine, sequence| {
            if id.is_mover() {
                return machine.make_ready_or_delayed(sequence);
            }
            machine.slot_mut(sequence).mark_redelivered();
            machine.make_ready(sequence);
        });
        self.consumers.credit(id, count);
        let mut count = 0;
        for sequence in claimed.iter() {
            let is_claimed = !self.may_have_dropped_relayed_copy(id, sequence) && self.claim(sequence, id);
            count += u32::from(is_claimed);
            if is_claimed && !id.is_mover() {
                self.slot_mut(sequence).mark_adopted();
            }
        }
        self.consumers.hold(id, count);
        // If an earlier leader had parked it, no resume would arrive here.
        self.consumers.resume(id);
    }
}

impl Shard {
    /// The consumers and holders of all queues.
    #[must_use]
    pub fn holdings(&self) -> Vec<Holding> {
        let mut queues: Vec<(QueueId, &Machine)> = self.queues().collect();
        queues.sort_unstable_by_key(|(queue, _)| *queue);
        queues.into_iter().flat_map(|(_, machine)| machine.holdings()).collect()
    }

    /// Takes over a consumer. Returns `false` if the consumer has to be cancelled: the queue does not exist, or an exclusive consumer
    /// would have to share it. The client can still settle what it holds.
    pub fn adopt(&mut self, holding: &Holding) -> bool {
        let Some(machine) = self.queue_mut(holding.queue) else { return false };
        let consumers = &machine.consumers;
        let conflicts = |spec: ConsumerSpec| consumers.has_exclusive() || (spec.exclusive && consumers.len() > 0);
        let is_refused = !consumers.contains(holding.consumer) && holding.spec.is_some_and(conflicts);
        if is_refused {
            machine.adopt(&Holding { spec: None, ..holding.clone() });
        } else {
            machine.adopt(holding);
        }
        if holding.spec.is_some() {
            self.used(holding.queue);
        }
        self.look_at(holding.queue);
        !is_refused
    }

    /// The node of these connections has reported all their holdings. Their other consumers end, and their other deliveries, which
    /// never arrived, become ready again.
    pub fn forget_unnamed(&mut self, connections: &BTreeSet<u64>, holdings: &[Holding]) {
        let named: BTreeSet<(QueueId, ConsumerId)> =
            holdings.iter().map(|holding| (holding.queue, holding.consumer)).collect();
        let queues: Vec<QueueId> = self.queues().map(|(queue, _)| queue).collect();
        for queue in queues {
            let machine = self.queue_mut(queue).expect("the key was listed above");
            let mut holders = machine.holders(|connection| connections.contains(&connection));
            holders.retain(|&holder| !named.contains(&(queue, holder)));
            for &consumer in &holders {
                machine.adopt(&Holding { queue, consumer, spec: None, arrival: 0, held: Intervals::default() });
                machine.detach(consumer, true);
            }
            if !holders.is_empty() {
                self.used(queue);
                self.look_at(queue);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{KeyOf, Message, Outcome, QueueLimits, Settings, Stamp};

    const A: ConsumerId = ConsumerId { connection: 1, local: 1 };
    const B: ConsumerId = ConsumerId { connection: 2, local: 1 };

    fn queue(messages: u64) -> Machine {
        let mut machine = Machine::new(QueueId(1), Settings::default());
        for number in 0..messages {
            machine.enqueue(Message::from_parts(b"\0\0", b"\0\0", &[number as u8]), Stamp::default(), 0);
        }
        machine
    }

    fn delivered(machine: &mut Machine) -> Vec<(ConsumerId, u64)> {
        machine
            .serve_for_test(0)
            .into_iter()
            .filter_map(|effect| match effect {
                crate::Effect::Deliver(delivery) => Some((delivery.consumer, delivery.sequence.0)),
                _ => None,
            })
            .collect()
    }

    #[test]
    fn the_next_leader_delivers_what_nobody_holds_and_settles_what_somebody_does() {
        let mut old = queue(6);
        let spec = ConsumerSpec { prefetch: 2, ..ConsumerSpec::default() };
        old.attach(A, spec).expect("alone");
        old.attach(B, spec).expect("not exclusive");
        assert_eq!(delivered(&mut old), [(A, 0), (B, 1), (A, 2), (B, 3)]);
        let holdings = old.holdings();
        assert_eq!(holdings.len(), 2);

        let mut new = queue(6);
        holdings.iter().for_each(|holding| new.adopt(holding));
        assert_eq!((new.counts().ready, new.counts().unacked, new.counts().consumers), (2, 4, 2));
        assert_eq!(delivered(&mut new), [], "both have their prefetch");
        new.settle(A, &Intervals::one(Sequence(0)), Outcome::Ack);
        assert!(!new.contains(Sequence(0)));
        assert_eq!(delivered(&mut new), [(A, 4)]);
        new.settle(B, &Intervals::one(Sequence(2)), Outcome::Ack);
        assert!(new.contains(Sequence(2)), "the other consumer holds it");
    }

    #[test]
    fn the_single_active_consumer_is_the_one_that_holds_messages_in_whatever_order_they_are_taken_over() {
        let settings = || Settings { consumer_strategy: crate::ConsumerStrategy::OneByPriority, ..Settings::default() };
        let next = || {
            let mut machine = Machine::new(QueueId(1), settings());
            for number in 0..3 {
                machine.enqueue(Message::from_parts(b"\0\0", b"\0\0", &[number]), Stamp::default(), 0);
            }
            machine
        };
        let mut old = next();
        old.attach(A, ConsumerSpec { prefetch: 1, ..ConsumerSpec::default() }).expect("alone");
        assert_eq!(delivered(&mut old), [(A, 0)]);
        old.attach(B, ConsumerSpec { priority: 1, ..ConsumerSpec::default() }).expect("not exclusive");
        let mut holdings = old.holdings();
        assert_eq!(holdings[0].consumer, A, "the active one comes first");
        for _ in 0..2 {
            let mut new = next();
            holdings.iter().for_each(|holding| new.adopt(holding));
            assert_eq!(
                (new.counts().active, delivered(&mut new)),
                (Some(A), vec![]),
                "it is busy, and will be followed"
            );
            new.settle(A, &Intervals::one(Sequence(0)), Outcome::Ack);
            assert_eq!(delivered(&mut new), [(B, 1), (B, 2)]);
            holdings.reverse();
        }
    }

    #[test]
    fn who_came_first_is_active_in_whatever_order_consumers_are_taken_over() {
        let next = || {
            let settings = Settings { consumer_strategy: crate::ConsumerStrategy::OneByArrival, ..Settings::default() };
            let mut machine = Machine::new(QueueId(1), settings);
            machine.enqueue(Message::from_parts(b"\0\0", b"\0\0", b""), Stamp::default(), 0);
            machine
        };
        let mut old = Machine::new(QueueId(1), next().settings().clone());
        for consumer in [B, A] {
            old.attach(consumer, ConsumerSpec::default()).expect("not exclusive");
        }
        let holdings = old.holdings();
        let mut new = next();
        holdings.iter().rev().for_each(|holding| new.adopt(holding));
        assert_eq!(delivered(&mut new), [(B, 0)]);
        // One that is heard of late has its turn when the other has nothing left.
        let mut new = next();
        new.adopt(&holdings[1]);
        assert_eq!(delivered(&mut new), [(A, 0)]);
        new.adopt(&holdings[0]);
        new.enqueue(Message::from_parts(b"\0\0", b"\0\0", b""), Stamp::default(), 0);
        assert_eq!(delivered(&mut new), []);
        new.settle(A, &Intervals::one(Sequence(0)), Outcome::Ack);
        assert_eq!(delivered(&mut new), [(B, 1)]);
    }

    #[test]
    fn what_never_reached_its_consumer_is_delivered_again() {
        let mut machine = queue(4);
        machine.attach(A, ConsumerSpec { prefetch: 3, ..ConsumerSpec::default() }).expect("alone");
        assert_eq!(delivered(&mut machine), [(A, 0), (A, 1), (A, 2)]);
        let mut holding = machine.holdings().remove(0);
        holding.held = Intervals::one(Sequence(1));
        machine.adopt(&holding);
        assert_eq!((machine.counts().ready, machine.counts().unacked), (3, 1));
        assert_eq!(delivered(&mut machine), [(A, 0), (A, 2)]);
    }

    #[test]
    fn what_a_node_does_not_know_of_its_connections_never_reached_them() {
        let mut shard = Shard::new();
        shard.restore(QueueId(1), queue(4));
        let machine = shard.queue_mut(QueueId(1)).expect("just made");
        let holder = |local| ConsumerId { connection: 1, local };
        machine.get(holder(2), false).expect("there are some");
        let known = machine.holdings();
        // Two answers are lost on the way: that of a get, and that of a consumer, with its first delivery.
        machine.get(holder(3), false).expect("there are some");
        machine.attach(A, ConsumerSpec { prefetch: 1, ..ConsumerSpec::default() }).expect("alone");
        assert_eq!(delivered(machine), [(A, 2)]);
        machine.get(B, false).expect("there are some");
        shard.forget_unnamed(&[1].into(), &known);
        let machine = shard.queue_mut(QueueId(1)).expect("it is still there");
        let counts = machine.counts();
        assert_eq!((counts.ready, counts.unacked, counts.consumers), (2, 2, 0));
        machine.attach(A, ConsumerSpec::default()).expect("it asks again");
        assert_eq!(delivered(machine), [(A, 1), (A, 2)]);
    }

    #[test]
    fn a_consumer_that_ended_without_its_node_knowing_gives_everything_back_in_the_end() {
        let mut machine = queue(4);
        machine.attach(A, ConsumerSpec { prefetch: 2, ..ConsumerSpec::default() }).expect("alone");
        assert_eq!(delivered(&mut machine), [(A, 0), (A, 1)]);
        let holding = machine.holdings().remove(0);
        assert!(machine.detach(A, false));
        machine.adopt(&holding);
        assert_eq!((machine.counts().ready, machine.counts().unacked), (2, 2));
        assert_eq!(delivered(&mut machine), [], "it has its prefetch");
        assert!(machine.detach(A, true));
        assert_eq!((machine.counts().ready, machine.counts().unacked), (4, 0));
    }

    #[test]
    fn a_consumer_that_has_ended_elsewhere_gets_nothing_more() {
        let mut old = queue(3);
        old.attach(A, ConsumerSpec { prefetch: 1, ..ConsumerSpec::default() }).expect("alone");
        assert_eq!(delivered(&mut old), [(A, 0)]);
        let mut holding = old.holdings().remove(0);
        let mut next = queue(3);
        next.adopt(&holding);
        holding.spec = None;
        next.adopt(&holding);
        assert_eq!((next.counts().unacked, next.counts().consumers), (1, 0));
        next.settle(A, &holding.held, Outcome::Ack);
        assert_eq!((next.counts().ready, next.counts().unacked), (2, 0));
        assert_eq!(delivered(&mut next), []);
    }

    #[test]
    fn a_relay_gets_a_requeued_message_again_because_its_copy_may_have_been_dropped() {
        let relay = ConsumerId { local: 1 | ConsumerId::RELAY, ..A };
        for (holder, is_awaited, remaining) in [(relay, false, 1), (relay, true, 0), (A, false, 0)] {
            let unique = Some(KeyOf(|_| Some([0; 16])));
            let limits = Some(Box::new(QueueLimits { unique, ..QueueLimits::default() }));
            let mut machine = Machine::new(QueueId(1), Settings { limits, ..Settings::default() });
            machine.enqueue(Message::from_parts(b"\0\0", b"\0\0", b""), Stamp::default(), 0);
            machine.get(holder, false).expect("the message is ready");
            let holding = machine.holdings().remove(0);
            machine.detach(holder, true);
            (machine.reservation.awaits_reports, machine.reservation.marked) = (is_awaited, Sequence(1));
            machine.adopt(&holding);
            machine.settle(holder, &holding.held, Outcome::Ack);
            assert_eq!((machine.counts().ready, machine.counts().unacked), (remaining, 0), "{holder:?}, {is_awaited}");
        }
    }

    #[test]
    fn a_holder_that_consumes_no_more_keeps_what_it_has() {
        let mut machine = queue(3);
        machine.get(B, false).expect("there are some");
        let holdings = machine.holdings();
        assert_eq!(holdings[0].spec, None);
        let mut next = queue(3);
        next.adopt(&holdings[0]);
        assert_eq!((next.counts().ready, next.counts().consumers), (2, 0));
        assert!(!next.detach(B, true), "no consumer");
        assert_eq!(next.counts().ready, 3);
    }
}
