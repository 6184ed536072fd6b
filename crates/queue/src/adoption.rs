//! Consumers over a change of leaders: what the old leader of a queue knew of them, and how the new one takes it over.
//!
//! What is out with whom is the leader's affair alone: it is in no log. So the nodes that consumers are connected to keep what each of them
//! holds ([`Holding`]), and tell the next leader before it delivers anything. Then nothing is handed out twice, and acknowledgements
//! that are still to come find what they are for.

use std::collections::BTreeSet;

use rustc_hash::FxHashMap;

use crate::live::State;
use crate::{Admission, ConsumerId, ConsumerSpec, Intervals, Machine, QueueId, Sequence, Shard};

/// Who consumes from a queue, or holds messages of it, and what is out with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holding {
    /// The queue.
    pub queue: QueueId,
    /// The consumer or holder.
    pub consumer: ConsumerId,
    /// How it is served. `None`: it gets nothing more, but has not settled everything.
    pub spec: Option<ConsumerSpec>,
    /// Its place among all that ever consumed: where one at a time does, who came earlier goes first.
    pub arrival: u64,
    /// What is out with it.
    pub held: Intervals,
}

impl Machine {
    /// All that consume or hold something; of a single active consumer's queue the active one first.
    pub fn holdings(&mut self) -> Vec<Holding> {
        let holding = |consumer, spec, arrival| {
            let (queue, held) = (self.id, Intervals::default());
            Holding { queue, consumer, spec, arrival, held }
        };
        let consumers = self.consumers.in_order();
        let mut holdings: Vec<Holding> =
            consumers.map(|consumer| holding(consumer.id, Some(consumer.spec), consumer.arrival())).collect();
        let mut places: FxHashMap<ConsumerId, usize> =
            holdings.iter().enumerate().map(|(place, holding)| (holding.consumer, place)).collect();
        // The next leader cannot resolve an alias, so it has to deliver that message again.
        let aliased: BTreeSet<Sequence> = self.aliased().collect();
        let in_memory = self.live.below(Sequence(u64::MAX)).filter_map(|(sequence, slot)| match slot.state {
            State::Out(consumer) if !aliased.contains(&sequence) => Some((sequence, consumer)),
            _ => None,
        });
        for (sequence, consumer) in in_memory.chain(self.cold.picks.out()) {
            let place = *places.entry(consumer).or_insert_with(|| {
                holdings.push(holding(consumer, None, 0));
                holdings.len() - 1
            });
            holdings[place].held.push(sequence);
        }
        holdings
    }

    /// Takes a consumer over with what it holds. What is out with it here but not in `holding` never reached it, and is ready again, without
    /// having come back.
    pub fn adopt(&mut self, holding: &Holding) {
        let id = holding.consumer;
        if holding.spec.is_none() {
            // It ended at another host; what its node said before that may have come late.
            self.detach(id, false);
        }
        let is_new = holding.spec.is_some() && !self.consumers.contains(id);
        if let Some(spec) = holding.spec.filter(|_| is_new) {
            self.consumers.take_over(id, spec, holding.arrival);
        }
        let claimed: BTreeSet<Sequence> = holding.held.iter().collect();
        self.return_early(id, |alias| !is_new && claimed.contains(&alias));
        let claimed: BTreeSet<Sequence> = claimed.into_iter().map(|sequence| self.resolve(sequence)).collect();
        let out = self.live.below(Sequence(u64::MAX)).filter(|(_, slot)| slot.state == State::Out(id));
        // Of one that had ended here, and whose node does not know that, all is counted anew.
        let lost: Vec<Sequence> =
            out.map(|(sequence, _)| sequence).filter(|sequence| is_new || !claimed.contains(sequence)).collect();
        self.return_lost(id, &lost);
        // What it has is in memory by now.
        self.put_back_picks(id);
        let mut count = 0;
        for sequence in claimed {
            count += u32::from(self.claim(sequence, id));
        }
        self.consumers.hold(id, count);
        // If it was turned away before, because too much was on its way, nobody else would say that this is over.
        self.consumers.resume(id);
    }
}

impl Shard {
    /// What all consumers and holders have, queue by queue.
    pub fn holdings(&mut self) -> Vec<Holding> {
        let mut queues: Vec<QueueId> = self.queues().map(|(queue, _)| queue).collect();
        queues.sort_unstable();
        queues
            .into_iter()
            .flat_map(|queue| self.queue_mut(queue).expect("the key was listed above").holdings())
            .collect()
    }

    /// Takes a consumer over, and reads the messages that it holds back from disk. Returns `false` if the consumer has to be cancelled:
    /// the queue does not exist, or an exclusive consumer would have to share it. The client can still settle what it holds.
    pub fn adopt<A: Admission>(&mut self, holding: &Holding, admission: &mut A) -> bool {
        self.bring_back(holding.queue, &holding.held, admission);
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

    /// The node of these connections has said all that they hold. What else is out with them here never reached them, and is ready again, without
    /// having come back; consumers that it does not know of are gone.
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
    use crate::{Message, Outcome, Settings, Stamp};

    const A: ConsumerId = ConsumerId { connection: 1, local: 1 };
    const B: ConsumerId = ConsumerId { connection: 2, local: 1 };

    struct All;

    impl Admission for All {
        fn admit(&mut self, _: ConsumerId, _: usize) -> bool {
            true
        }
    }

    fn queue(messages: u64) -> Machine {
        let mut machine = Machine::new(QueueId(1), Settings::default());
        for number in 0..messages {
            machine.enqueue(Message::from_parts(b"\0\0", b"\0\0", &[number as u8]), Stamp::default(), None);
        }
        machine
    }

    fn delivered(machine: &mut Machine) -> Vec<(ConsumerId, u64)> {
        let mut effects = Vec::new();
        machine.pump(&mut All, &mut effects);
        effects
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
        let settled = new.settle(A, &Intervals::one(Sequence(0)), Outcome::Ack);
        assert_eq!(settled, Intervals::one(Sequence(0)));
        assert_eq!(delivered(&mut new), [(A, 4)]);
        assert!(new.settle(B, &Intervals::one(Sequence(2)), Outcome::Ack).is_empty(), "that is with the other");
    }

    #[test]
    fn the_single_active_consumer_is_the_one_that_holds_messages_in_whatever_order_they_are_taken_over() {
        let settings = || Settings { consumer_strategy: crate::ConsumerStrategy::OneByPriority, ..Settings::default() };
        let next = || {
            let mut machine = Machine::new(QueueId(1), settings());
            for number in 0..3 {
                machine.enqueue(Message::from_parts(b"\0\0", b"\0\0", &[number]), Stamp::default(), None);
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
            machine.enqueue(Message::from_parts(b"\0\0", b"\0\0", b""), Stamp::default(), None);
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
        new.enqueue(Message::from_parts(b"\0\0", b"\0\0", b""), Stamp::default(), None);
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
        assert_eq!(next.settle(A, &Intervals::one(Sequence(0)), Outcome::Ack), holding.held);
        assert_eq!(delivered(&mut next), []);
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
