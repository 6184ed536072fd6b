//! Scenarios of messages that a delayed exchange holds back: each is to come once, whatever happens long before.

use std::sync::Arc;

use amqp::{AMQPValue, FieldTable};
use dead_letter::delayed_message::DelayedMessage;
use inboxes::{Event, MetadataInput};
use metadata::{Binding, Change, Op};
use queue::{ConsumerId, Intervals, QueueId, Reply, Sequence, Token};
use runtime::clock;
use topology::{ExchangeKind, QueueRecord, ShardId};

use crate::client::QueueRef;
use crate::scenario::{Scenario, name};
use crate::shard_client::ShardClient;
use crate::trials::slot_of;

const EXCHANGE: &str = "late";
/// More than leave their queue in one turn.
const MESSAGES: usize = 300;

/// A cluster with a delayed exchange, and a queue that gets what it held back.
struct HeldBack {
    scenario: Scenario,
    queue: QueueRef,
    ranges: Arc<[Arc<QueueRecord>]>,
    /// Who leads the shard where messages wait, and the others.
    roles: [usize; 3],
    drainer: usize,
}

impl HeldBack {
    fn begin(seed: u64) -> Self {
        let (mut scenario, queue) = Scenario::with_one_queue(seed);
        let mut arguments = FieldTable::default();
        arguments.insert("x-delayed-type".into(), AMQPValue::LongString("fanout".into()));
        let exchange: Box<str> = EXCHANGE.into();
        let declare = Op::DeclareExchange {
            name: exchange.clone(),
            kind: ExchangeKind::Delayed,
            auto_delete: false,
            internal: false,
            arguments,
        };
        let delays = Op::DeclareDelays { id: QueueId(0), shard: ShardId(0), exchange: exchange.clone() };
        let bind = Op::BindQueue(Binding {
            destination: name(queue.number).into(),
            source: exchange,
            routing_key: "".into(),
            arguments: FieldTable::default(),
        });
        for op in [declare, delays, bind] {
            let process = scenario.world.process(0).expect("all are there");
            let change = Change { vhost: "/".into(), op };
            process.within(|process| process.node.metadata().send(MetadataInput::Change { change, reply_to: None }));
        }
        scenario.pass(500);
        let process = scenario.world.process(0).expect("all are there");
        let vhost = process.node.vhost("/").expect("there is always one");
        let ranges = Arc::clone(vhost.read().delays_of(EXCHANGE).expect("it was declared"));
        let roles = scenario.roles(QueueRef { shard: slot_of(&ranges[0]), ..queue });
        let drainer = scenario.drainer(roles[1], queue);
        Self { scenario, queue, ranges, roles, drainer }
    }

    /// Publishes messages that are due after `wait_ms`, and stay in the queue of a range for `stay_ms`. This bypasses the session, which
    /// would choose a later range only for a delay that is too long to simulate. Returns the bodies.
    fn publish(&mut self, range: usize, stay_ms: u64, wait_ms: u64) -> Vec<Vec<u8>> {
        let Scenario { world, checker, .. } = &mut self.scenario;
        let (mut client, first) = (ShardClient::new(world, self.roles[2]), &self.ranges[range]);
        let due_ms = world.process(self.roles[2]).expect("the node is running").within(|_| clock::now_ms()) + wait_ms;
        let envelope = [&[EXCHANGE.len() as u8], EXCHANGE.as_bytes(), &[0]].concat();
        let mut bodies = Vec::new();
        for _ in 0..MESSAGES {
            let (_, body) = checker.publish(self.queue.number, client.id(), &mut world.rng);
            let delayed = DelayedMessage { due_ms, is_history_of_client: false, properties: &[0, 0], body: &body };
            client.enqueue(slot_of(first), first.id, delayed.pack_for(&envelope, stay_ms));
            bodies.push(body);
        }
        client.flush(world);
        bodies
    }

    /// Stages the replacement of the messages in range 1 by copies that are due after `wait_ms`, as a reschedule or a move does.
    fn replace(&self, client: &mut ShardClient, bodies: &[Vec<u8>], wait_ms: u64) {
        let process = self.scenario.world.process(self.roles[2]).expect("the node is running");
        let (due_ms, from) = (process.within(|_| clock::now_ms()) + wait_ms, &self.ranges[1]);
        for (number, body) in (0..).zip(bodies) {
            let delayed = DelayedMessage { due_ms, is_history_of_client: false, properties: &[0, 0], body };
            client.enqueue(slot_of(from), self.ranges[0].id, delayed.pack_for(&[0, 0], wait_ms));
            client.staging.op(
                slot_of(from),
                queue::Op::DeadLetterDone { queue: from.id, sequences: Intervals::one(Sequence(number)) },
            );
        }
    }

    /// Returns a client that has picked the first `count` messages of range 1.
    fn pick(&mut self, count: u64) -> ShardClient {
        self.scenario.pass(300);
        let mut client = ShardClient::new(&self.scenario.world, self.roles[2]);
        let (mover, sequences, from) =
            (ConsumerId::mover(client.id()), (0..count).map(Sequence).collect(), &self.ranges[1]);
        client.staging.op(slot_of(from), queue::Op::Pick { queue: from.id, mover, sequences, token: Token(1) });
        client.flush(&self.scenario.world);
        self.scenario.pass(100);
        let is_picked = |event: &Event| matches!(event, Event::Reply { reply: Reply::Picked(picked), .. } if picked.count() == count);
        assert!(client.take_events().iter().any(is_picked));
        client
    }

    /// All have come within this time. The checker says whether one came twice.
    fn come(&mut self, patience_ms: u64) {
        let drainer = self.drainer;
        self.scenario.until(patience_ms, "not all come", |scenario| scenario.clients[drainer].taken.len() >= MESSAGES);
        self.scenario.pass(1500);
    }
}

#[test]
fn held_back_messages_come_once_though_their_leader_dies_while_they_move_on() {
    for commit_ms in 0..8 {
        let mut held = HeldBack::begin(1);
        held.publish(1, 300, 3000);
        held.scenario.pass(295 + 2 * commit_ms);
        held.scenario.world.crash(held.roles[0], false);
        held.come(10_000);
    }
}

#[test]
fn held_back_messages_come_once_though_another_node_leads_when_they_are_due() {
    for commit_ms in 0..8 {
        let mut held = HeldBack::begin(2);
        held.publish(0, 500, 500);
        held.scenario.pass(490 + 2 * commit_ms);
        let (group, next) =
            (crate::trials::group_of(QueueRef { shard: slot_of(&held.ranges[0]), ..held.queue }), held.roles[1]);
        held.scenario.move_leader(group, next);
        held.come(10_000);
    }
}

#[test]
fn held_back_messages_come_once_though_their_leader_dies_while_they_wait() {
    let mut held = HeldBack::begin(3);
    held.publish(0, 1500, 1500);
    held.scenario.pass(500);
    held.scenario.world.crash(held.roles[0], false);
    held.come(10_000);
}

#[test]
fn rescheduled_messages_are_routed_once_and_not_early_although_their_leader_crashes() {
    for commit_ms in [0, 5] {
        let mut held = HeldBack::begin(4);
        let bodies = held.publish(1, 600, 600);
        let mut action = held.pick(MESSAGES as u64);
        held.replace(&mut action, &bodies, 5000);
        action.flush(&held.scenario.world);
        held.scenario.pass(2 * commit_ms);
        held.scenario.world.crash(held.roles[0], false);
        held.scenario.pass(4500);
        assert!(held.scenario.clients[held.drainer].taken.is_empty());
        held.come(10_000);
    }
}

#[test]
fn the_late_move_of_a_former_leader_does_not_remove_a_picked_message() {
    let mut held = HeldBack::begin(5);
    let bodies = held.publish(1, 60_000, 60_000);
    let mut action = held.pick(1);
    let mut former_leader = ShardClient::new(&held.scenario.world, held.roles[1]);
    held.replace(&mut former_leader, &bodies, 100);
    former_leader.flush(&held.scenario.world);
    held.scenario.pass(500);
    held.replace(&mut action, &bodies[..1], 100);
    action.flush(&held.scenario.world);
    held.come(10_000);
}
