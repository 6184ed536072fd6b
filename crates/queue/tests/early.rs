//! Delivery before the sync, with the test in the role of the leader's log.

use std::collections::VecDeque;

use bytes::Bytes;
use warrenmq_queue::{
    Admission, Batch, Chunk, CommittedMessage, ConsumerId, ConsumerSpec, Delivery, Effect, Enqueue, Holding, Intervals,
    Message, MessageRef, Op, Outcome, QueueId, Sequence, Settings, Shard, Stamp, Targets,
};

const QUEUE: QueueId = QueueId(7);
const CONSUMER: ConsumerId = ConsumerId { connection: 1, local: 1 };

struct Unlimited;

impl Admission for Unlimited {
    fn admit(&mut self, _: ConsumerId, _: usize) -> bool {
        true
    }
}

struct Leader {
    shard: Shard,
    batches: u64,
    uncommitted: VecDeque<(u64, Message)>,
}

impl Leader {
    /// A queue with one consumer. Its first message, which is never delivered early, has been consumed.
    fn new(term: u64, prefetch: u32) -> Self {
        let mut leader = Self { shard: Shard::new(), batches: 0, uncommitted: VecDeque::new() };
        leader.shard.set_term(term);
        let settings = Settings { durable: true, deliver_before_sync: Some(true), ..Settings::default() };
        leader.execute(Op::Create { queue: QUEUE, settings });
        leader.shard.hand_out_freely();
        leader.attach(prefetch);
        assert_eq!(leader.propose("first"), []);
        let first = leader.commit();
        leader.settle(&first[0], Outcome::Ack);
        assert_eq!(leader.removed(), [0]);
        leader
    }

    fn attach(&mut self, prefetch: u32) -> Vec<Delivery> {
        let spec = ConsumerSpec { prefetch, ..ConsumerSpec::default() };
        self.execute(Op::Attach { queue: QUEUE, consumer: CONSUMER, spec, token: None })
    }

    fn execute(&mut self, op: Op) -> Vec<Delivery> {
        self.shard.execute(1, op, &mut Unlimited, &mut Vec::new());
        self.deliveries()
    }

    fn deliveries(&mut self) -> Vec<Delivery> {
        let mut effects = Vec::new();
        self.shard.deliver(&mut Unlimited, &mut effects);
        effects
            .into_iter()
            .filter_map(|effect| if let Effect::Deliver(it) = effect { Some(it) } else { None })
            .collect()
    }

    fn propose(&mut self, body: &str) -> Vec<Delivery> {
        let buffers = vec![Bytes::from([b"\0\0\0\0", body.as_bytes()].concat())];
        let len = u32::try_from(buffers[0].len()).expect("a short body");
        let message = MessageRef { buffer: 0, start: 0, len, envelope_bytes: 2, properties_bytes: 2 };
        self.batches += 1;
        self.uncommitted.push_back((self.batches, message.resolve(&buffers).expect("within the buffer")));
        let enqueue =
            Enqueue { targets: Targets::One(QUEUE), message, ttl_ms: Stamp::NO_TTL, priority: None, publish: 0 };
        let batch = Batch { ops: vec![Op::Enqueue(enqueue)], buffers, ..Batch::default() };
        self.shard.propose((1, self.batches), &batch, false);
        self.deliveries()
    }

    fn commit(&mut self) -> Vec<Delivery> {
        let (number, message) = self.uncommitted.pop_front().expect("a proposed message");
        let (stamp, chunk) = (Stamp::default(), Chunk { count: 1, ..Chunk::default() });
        let origin = (1, number, 0);
        let logged =
            CommittedMessage { targets: &[QUEUE], message, stamp, chunk, may_cache: true, may_deliver: true, origin };
        self.shard.enqueue_logged(logged, &mut Unlimited, &mut Vec::new());
        self.deliveries()
    }

    /// Returns whether the message was uncommitted.
    fn settle(&mut self, delivery: &Delivery, outcome: Outcome) -> bool {
        self.shard.settle(QUEUE, CONSUMER, &Intervals::one(delivery.sequence), outcome)
    }

    /// The sequence numbers whose removal the queue wants logged.
    fn removed(&mut self) -> Vec<u64> {
        let mut removed = Vec::new();
        self.shard.take_journals(|_, journal| removed.extend(journal.removed.iter().map(|Sequence(number)| number)));
        removed
    }
}

fn bodies(deliveries: &[Delivery]) -> Vec<(&str, bool)> {
    deliveries.iter().map(|it| (str::from_utf8(it.message.body_bytes()).expect("text"), it.redelivered)).collect()
}

#[test]
fn an_acknowledgement_frees_the_prefetch_at_once_and_is_logged_after_the_commit() {
    let mut leader = Leader::new(1, 1);
    let a = leader.propose("a");
    assert_eq!((bodies(&a), leader.propose("b")), (vec![("a", false)], vec![]));
    assert!(leader.settle(&a[0], Outcome::Ack));
    let b = leader.deliveries();
    assert_eq!((bodies(&b), leader.removed()), (vec![("b", false)], vec![]));
    assert_eq!((leader.commit(), leader.commit(), leader.removed()), (vec![], vec![], vec![1]));
    assert_eq!(leader.propose("c"), [], "b still takes the prefetch");
    assert!(!leader.settle(&b[0], Outcome::Ack));
    assert_eq!((bodies(&leader.deliveries()), leader.removed()), (vec![("c", false)], vec![2]));
}

#[test]
fn a_returned_message_precedes_later_ones() {
    for is_detached in [false, true] {
        let mut leader = Leader::new(1, 0);
        let a = leader.propose("a");
        if is_detached {
            leader.execute(Op::Detach {
                queue: QUEUE,
                consumer: CONSUMER,
                requeue: true,
                is_bulk_close: false,
                token: None,
            });
            assert_eq!(leader.attach(0), []);
        } else {
            leader.settle(&a[0], Outcome::Requeue);
        }
        assert_eq!(leader.propose("b"), []);
        assert_eq!(bodies(&leader.commit()), [("a", true), ("b", false)]);
        assert_eq!((leader.commit(), leader.removed()), (vec![], vec![]));
    }
}

#[test]
fn another_leader_ignores_the_acknowledgement_of_an_early_delivery() {
    let lost = Leader::new(1, 0).propose("lost");
    let mut leader = Leader::new(2, 0);
    leader.propose("kept");
    leader.settle(&lost[0], Outcome::Ack);
    leader.commit();
    leader.settle(&lost[0], Outcome::Ack);
    assert_eq!(leader.removed(), []);
    assert!(leader.shard.holdings()[0].held.is_empty(), "the next leader has to deliver it again");
}

#[test]
fn a_reconnected_node_keeps_the_early_deliveries_that_it_reports() {
    let mut leader = Leader::new(1, 0);
    let sent: Vec<Delivery> = ["a", "b", "c", "d"].into_iter().flat_map(|body| leader.propose(body)).collect();
    assert_eq!((leader.commit(), leader.commit()), (vec![], vec![]));
    let held = [&sent[0], &sent[2]].into_iter().map(|delivery| delivery.sequence).collect();
    let holding = Holding { queue: QUEUE, consumer: CONSUMER, spec: Some(ConsumerSpec::default()), arrival: 0, held };
    assert!(leader.shard.adopt(&holding));
    assert_eq!(bodies(&leader.deliveries()), [("b", true)]);
    assert_eq!(leader.commit(), []);
    assert_eq!(bodies(&leader.commit()), [("d", true)]);
    leader.settle(&sent[0], Outcome::Ack);
    leader.settle(&sent[2], Outcome::Ack);
    assert_eq!(leader.removed(), [1, 3]);
}

#[test]
fn the_aliases_of_two_leaders_differ_after_any_jump_of_the_term() {
    let alias = |term| Leader::new(term, 1).propose("a")[0].sequence;
    for bits in 0..48 {
        assert_ne!(alias(2), alias(2 + (1 << bits)), "a jump of 2^{bits}");
    }
}
