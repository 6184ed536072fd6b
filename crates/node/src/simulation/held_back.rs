//! Stories of messages that a delayed exchange holds back: each is to come once, whatever happens long before.

use std::sync::Arc;

use amqp::{AMQPValue, FieldTable};
use dead_letter::delayed_message::DelayedMessage;
use inboxes::MetadataInput;
use metadata::{Binding, Change, Op};
use queue::QueueId;
use runtime::clock;
use topology::{ExchangeKind, QueueRecord};

use super::client::Place;
use super::story::{Story, name};
use super::world::World;

const EXCHANGE: &str = "late";
/// More than leave their queue in one turn.
const MESSAGES: usize = 300;

/// A cluster with a delayed exchange, and a queue that gets what it held back.
struct HeldBack {
    story: Story,
    place: Place,
    ranges: Arc<[Arc<QueueRecord>]>,
    /// Who leads the shard where messages wait, and the others.
    roles: [usize; 3],
    drainer: usize,
}

impl HeldBack {
    fn begin(seed: u64) -> Self {
        let (mut story, place) = Story::with_one_queue(seed);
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
            destination: name(place.number).into(),
            source: exchange,
            routing_key: "".into(),
            arguments: FieldTable::default(),
        });
        for op in [declare, delays, bind] {
            let process = story.world.process(0).expect("all are there");
            let change = Change { vhost: "/".into(), op };
            process.within(|process| {
                process.broker.cluster().metadata().send(MetadataInput::Change { change, reply_to: None })
            });
        }
        story.pass(500);
        let process = story.world.process(0).expect("all are there");
        let vhost = process.broker.vhost("/").expect("there is always one");
        let ranges = Arc::clone(vhost.read().delays_of(EXCHANGE).expect("it was declared"));
        let roles = story.roles(Place { shard: ranges[0].shard, ..place });
        let drainer = story.drainer(roles[1], place);
        Self { story, place, ranges, roles, drainer }
    }

    /// Publishes messages that are due after `wait_ms`, and stay in the first queue, that of a range, for `stay_ms`.
    fn publish(&mut self, range: usize, stay_ms: u64, wait_ms: u64) {
        let client = self.story.client(self.roles[2]);
        let Story { world, clients, checker, .. } = &mut self.story;
        let World { hosts, rng, .. } = world;
        let (client, first) = (&mut clients[client], &self.ranges[range]);
        hosts[client.host].process.as_ref().expect("it lives").within(|_| {
            let due_ms = clock::now_ms() + wait_ms;
            let envelope = [&[EXCHANGE.len() as u8], EXCHANGE.as_bytes(), &[0]].concat();
            for _ in 0..MESSAGES {
                let pack = |body: &[u8]| {
                    DelayedMessage { due_ms, is_history_of_client: false, properties: &[0, 0], body }
                        .pack_for(&envelope, stay_ms)
                };
                client.publish_by(self.place, (first.shard, first.id), pack, rng, checker);
            }
            client.flush(false);
        });
    }

    /// All have come within this time. The checker says whether one came twice.
    fn come(&mut self, patience_ms: u64) {
        let drainer = self.drainer;
        self.story.until(patience_ms, "not all come", |story| story.clients[drainer].taken.len() >= MESSAGES);
        self.story.pass(1500);
    }
}

#[test]
fn held_back_messages_come_once_though_their_leader_dies_while_they_move_on() {
    for commit_ms in 0..8 {
        let mut held = HeldBack::begin(1);
        held.publish(1, 300, 3000);
        held.story.pass(295 + 2 * commit_ms);
        held.story.world.crash(held.roles[0], false);
        held.come(10_000);
    }
}

#[test]
fn held_back_messages_come_once_though_another_node_leads_when_they_are_due() {
    for commit_ms in 0..8 {
        let mut held = HeldBack::begin(2);
        held.publish(0, 500, 500);
        held.story.pass(490 + 2 * commit_ms);
        let (group, next) =
            (super::trials::group_of(Place { shard: held.ranges[0].shard, ..held.place }), held.roles[1]);
        held.story.move_leader(group, next);
        held.come(10_000);
    }
}

#[test]
fn held_back_messages_come_once_though_their_leader_dies_while_they_wait() {
    let mut held = HeldBack::begin(3);
    held.publish(0, 1500, 1500);
    held.story.pass(500);
    held.story.world.crash(held.roles[0], false);
    held.come(10_000);
}
