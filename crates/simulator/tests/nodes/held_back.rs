//! Scenarios of messages that a delayed exchange holds back: each is to come once, whatever happens long before.

use std::sync::Arc;

use amqp::{AMQPValue, FieldTable};
use dead_letter::delayed_message::DelayedMessage;
use inboxes::MetadataInput;
use metadata::{Binding, Change, Op};
use queue::QueueId;
use runtime::clock;
use topology::{ExchangeKind, QueueRecord};

use crate::client::QueueRef;
use crate::scenario::{Scenario, name};
use crate::shard_client::ShardClient;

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
        let delays = Op::DeclareDelays { id: QueueId(0), shard: 0, exchange: exchange.clone() };
        let bind = Op::BindQueue(Binding {
            destination: name(queue.number).into(),
            source: exchange,
            routing_key: "".into(),
            arguments: FieldTable::default(),
        });
        for op in [declare, delays, bind] {
            let process = scenario.world.process(0).expect("all are there");
            let change = Change { vhost: "/".into(), op };
            process.within(|process| {
                process.node.cluster().metadata().send(MetadataInput::Change { change, reply_to: None })
            });
        }
        scenario.pass(500);
        let process = scenario.world.process(0).expect("all are there");
        let vhost = process.node.vhost("/").expect("there is always one");
        let ranges = Arc::clone(vhost.read().delays_of(EXCHANGE).expect("it was declared"));
        let roles = scenario.roles(QueueRef { shard: ranges[0].shard, ..queue });
        let drainer = scenario.drainer(roles[1], queue);
        Self { scenario, queue, ranges, roles, drainer }
    }

    /// Publishes messages that are due after `wait_ms`, and stay in the queue of a range for `stay_ms`. This bypasses the session, which
    /// would choose a later range only for a delay that is too long to simulate.
    fn publish(&mut self, range: usize, stay_ms: u64, wait_ms: u64) {
        let Scenario { world, checker, .. } = &mut self.scenario;
        let (mut client, first) = (ShardClient::new(world, self.roles[2]), &self.ranges[range]);
        let due_ms = world.process(self.roles[2]).expect("the node is running").within(|_| clock::now_ms()) + wait_ms;
        let envelope = [&[EXCHANGE.len() as u8], EXCHANGE.as_bytes(), &[0]].concat();
        for _ in 0..MESSAGES {
            let (_, body) = checker.publish(self.queue.number, client.id(), &mut world.rng);
            let delayed = DelayedMessage { due_ms, is_history_of_client: false, properties: &[0, 0], body: &body };
            client.enqueue(first.shard, first.id, delayed.pack_for(&envelope, stay_ms));
        }
        client.flush(world);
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
            (crate::trials::group_of(QueueRef { shard: held.ranges[0].shard, ..held.queue }), held.roles[1]);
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
