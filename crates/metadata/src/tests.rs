//! The metadata as a state machine: what is applied live, what is applied again, and what a snapshot makes of it.

use amqp::{AMQPValue, FieldTable};
use bytes::{Bytes, BytesMut};
use proptest::prelude::*;
use queue::QueueId;
use storage::Index;
use topology::{ConnectionId, ExchangeDeclare, ExchangeKind, QueueDeclare, QueueLocation, ShardId, Topology};

use crate::apply::{Applied, apply};
use crate::op::{Binding, Change, DeclareQueue, ENTRY_FORMAT, Op, decode_entry};
use crate::snapshot;

const DURABLE_SHARDS: u32 = 3;
const ME: ConnectionId = ConnectionId(7);

// ---- changes --------------------------------------------------------------------------------------------------------

fn change(op: Op) -> Change {
    Change { vhost: "/".into(), op }
}

fn declare_exchange(name: &str) -> Op {
    Op::DeclareExchange {
        name: name.into(),
        kind: ExchangeKind::Topic,
        auto_delete: name.starts_with("auto"),
        internal: false,
        arguments: FieldTable::default(),
    }
}

fn declare_queue(name: &str) -> Op {
    Op::DeclareQueue(DeclareQueue {
        id: QueueId(0),
        shard: ShardId(0),
        name: name.into(),
        auto_delete: false,
        arguments: FieldTable::default(),
    })
}

fn binding(destination: &str, source: &str, key: &str) -> Binding {
    let mut arguments = FieldTable::default();
    if key == "b" {
        arguments.insert("n".into(), AMQPValue::LongInt(1));
    }
    Binding { destination: destination.into(), source: source.into(), routing_key: key.into(), arguments }
}

/// What is durable, as text.
fn durable(topology: &Topology) -> Vec<String> {
    let exchanges = topology.durable_exchanges().map(|exchange| {
        let alternate = &exchange.alternate;
        format!("exchange {} {:?} {} {alternate:?}", exchange.name, exchange.kind, exchange.auto_delete)
    });
    let mut all: Vec<String> = exchanges.collect();
    // Places are used again, so exchanges have no order.
    all.sort();
    let queues = topology.queues().filter(|queue| queue.durable);
    all.extend(queues.map(|queue| format!("queue {} {:?} on {:?}", queue.name, queue.id, queue.location)));
    all.extend(
        topology.first_delays().map(|queue| format!("delays of {} {:?} on {:?}", queue.name, queue.id, queue.location)),
    );
    all.extend(topology.durable_bindings().map(|binding| format!("{binding:?}")));
    all
}

fn apply_to(topology: &mut Topology, op: &Op) -> Result<Applied, amqp::Exception> {
    apply(topology, op, &mut |_| {})
}

// ---- live, again, and from a snapshot ---------------------------------------------------------------------------------

const EXCHANGES: [&str; 5] = ["x", "y", "auto-1", "auto-2", "amq.topic"];
const QUEUES: [&str; 4] = ["q0", "q1", "q2", "q3"];
const KEYS: [&str; 3] = ["a", "b", "c.#"];

/// A step of a live node.
#[derive(Clone, Debug)]
enum Step {
    Change(Op),
    /// Deletes the durable queue of this name, if there is one.
    DeleteQueue(&'static str),
    /// Something in memory: an exclusive queue bound, or gone with its bindings.
    BindInMemory(&'static str),
    ForgetInMemory,
}

fn step() -> impl Strategy<Value = Step> {
    let exchange = || proptest::sample::select(EXCHANGES.to_vec());
    let queue = || proptest::sample::select(QUEUES.to_vec());
    let key = || proptest::sample::select(KEYS.to_vec());
    let to_queue = || (queue(), exchange(), key()).prop_map(|(queue, exchange, key)| binding(queue, exchange, key));
    let to_exchange = || (exchange(), exchange(), key()).prop_map(|(to, from, key)| binding(to, from, key));
    prop_oneof![
        3 => exchange().prop_map(|name| Step::Change(declare_exchange(name))),
        1 => (exchange(), any::<bool>())
            .prop_map(|(name, if_unused)| Step::Change(Op::DeleteExchange { name: name.into(), if_unused })),
        3 => queue().prop_map(|name| Step::Change(declare_queue(name))),
        1 => exchange().prop_map(|name| {
            Step::Change(Op::DeclareDelays { id: QueueId(0), shard: ShardId(0), exchange: name.into() })
        }),
        1 => queue().prop_map(Step::DeleteQueue),
        5 => to_queue().prop_map(|binding| Step::Change(Op::BindQueue(binding))),
        3 => to_queue().prop_map(|binding| Step::Change(Op::UnbindQueue(binding))),
        3 => to_exchange().prop_map(|binding| Step::Change(Op::BindExchange(binding))),
        2 => to_exchange().prop_map(|binding| Step::Change(Op::UnbindExchange(binding))),
        2 => exchange().prop_map(Step::BindInMemory),
        1 => Just(Step::ForgetInMemory),
    ]
}

/// A live node, in short: changes take effect at once, and what they use up is deleted by changes of their own.
struct Live {
    topology: Topology,
    entries: Vec<Bytes>,
}

impl Live {
    fn new() -> Self {
        Self { topology: Topology::new("/"), entries: Vec::new() }
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Change(op) => self.change(op.clone()),
            Step::DeleteQueue(name) => {
                if let Some(record) = self.topology.find_queue(name) {
                    self.change(Op::DeleteQueue { id: record.id });
                }
            }
            Step::BindInMemory(exchange) => {
                let exclusive = QueueDeclare {
                    name: "mine",
                    server_named: false,
                    passive: false,
                    durable: true,
                    exclusive: true,
                    auto_delete: false,
                    arguments: &FieldTable::default(),
                    connection: ME,
                };
                if self.topology.find_queue("mine").is_none() {
                    self.topology.create_queue(
                        QueueId(1 << 63 | self.entries.len() as u64),
                        QueueLocation::LocalMemory(0),
                        &exclusive,
                    );
                }
                let _ = self.topology.bind_queue("mine", exchange, "k", &FieldTable::default(), ME);
            }
            Step::ForgetInMemory => {
                if let Some(record) = self.topology.find_queue("mine").cloned() {
                    self.topology.delete_queue(record.id);
                }
            }
        }
        loop {
            let (used_up, orphans) = (self.topology.take_used_up(), self.topology.take_orphans());
            if used_up.is_empty() && orphans.is_empty() {
                break;
            }
            let first = orphans.iter().filter(|queue| queue.delays == Some(0));
            first.for_each(|queue| self.change(Op::DeleteQueue { id: queue.id }));
            used_up.into_iter().for_each(|name| self.change(Op::DeleteExchange { name, if_unused: true }));
        }
    }

    fn change(&mut self, mut op: Op) {
        // As a connection does it: an exchange that something in memory is bound to is in use.
        if let Op::DeleteExchange { name, if_unused: true } = &op
            && self.topology.check_delete_exchange(name, true).is_err()
        {
            return;
        }
        let place = self.entries.len();
        if let Op::DeclareQueue(DeclareQueue { id, shard, .. }) | Op::DeclareDelays { id, shard, .. } = &mut op {
            (*id, *shard) = (QueueId((place as u64 + 1) << 16), ShardId(place as u32 % DURABLE_SHARDS));
        }
        let mut entry = BytesMut::from(&[ENTRY_FORMAT][..]);
        change(op.clone()).encode(&mut entry);
        self.entries.push(entry.freeze());
        let _ = apply_to(&mut self.topology, &op);
    }

    fn snapshot(&self) -> Bytes {
        let mut builder = snapshot::Builder::new(Index(self.entries.len() as u64));
        builder.add(&self.topology);
        builder.finish()
    }
}

fn replay(topology: &mut Topology, entries: &[Bytes]) {
    for entry in entries {
        for change in decode_entry(entry).expect("the entry is as it was written") {
            let _ = apply_to(topology, &change.op);
            topology.take_used_up();
        }
    }
}

fn restore(contents: &[u8]) -> (Index, Topology) {
    let (_, index, changes) = snapshot::decode(contents).expect("the snapshot is as it was written");
    let mut topology = Topology::new("/");
    for change in changes {
        let change = change.expect("the snapshot is as it was written");
        let applied = apply_to(&mut topology, &change.op);
        assert_eq!(applied, Ok(Applied::Changed), "every change of a snapshot makes something: {change:?}");
    }
    (index, topology)
}

proptest! {
    #[test]
    fn entries_applied_again_and_snapshots_give_what_was_live(steps in proptest::collection::vec(step(), 1..60), at in 0..60_usize) {
        let mut live = Live::new();
        let mut taken = live.snapshot();
        for (number, step) in steps.iter().enumerate() {
            live.step(step);
            if number == at {
                taken = live.snapshot();
            }
        }
        let expected = durable(&live.topology);

        let mut again = Topology::new("/");
        replay(&mut again, &live.entries);
        prop_assert_eq!(&durable(&again), &expected, "from the entries alone");

        let (index, mut topology) = restore(&taken);
        replay(&mut topology, &live.entries[index.0 as usize..]);
        prop_assert_eq!(&durable(&topology), &expected, "from a snapshot and the entries behind it");

        let (_, topology) = restore(&live.snapshot());
        prop_assert_eq!(&durable(&topology), &expected, "from a snapshot alone");
    }

    #[test]
    fn any_bytes_are_a_snapshot_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
        if let Ok((.., changes)) = snapshot::decode(&bytes) {
            changes.for_each(drop);
        }
    }
}

#[test]
fn only_durable_things_are_looked_at() {
    let mut topology = Topology::new("/");
    let none = FieldTable::default();
    let exchange = ExchangeDeclare {
        name: "x",
        kind: "direct",
        passive: false,
        durable: false,
        auto_delete: false,
        internal: false,
        arguments: &none,
    };
    topology.declare_exchange(&exchange).expect("declared");
    let queue = QueueDeclare {
        name: "q",
        server_named: false,
        passive: false,
        durable: false,
        exclusive: false,
        auto_delete: false,
        arguments: &none,
        connection: ME,
    };
    topology.create_queue(QueueId(1 << 63), QueueLocation::LocalMemory(0), &queue);
    let refused = |topology: &mut Topology, op: Op| apply_to(topology, &op).expect_err("refused").reply_text();
    let bind = |to: &str, from: &str| binding(to, from, "k");
    let text = "NOT_FOUND - no exchange 'x' in vhost '/'";
    assert_eq!(refused(&mut topology, Op::BindQueue(bind("q", "x"))), text);
    assert_eq!(refused(&mut topology, Op::BindExchange(bind("x", "amq.topic"))), text);
    assert_eq!(refused(&mut topology, Op::BindQueue(bind("q", "amq.topic"))), "NOT_FOUND - no queue 'q' in vhost '/'");
    let delete = Op::DeleteExchange { name: "x".into(), if_unused: false };
    assert_eq!(apply_to(&mut topology, &delete), Ok(Applied::Unchanged));
    assert!(topology.find_exchange("x").is_some());
    let predeclared = Op::DeleteExchange { name: "amq.topic".into(), if_unused: false };
    assert!(refused(&mut topology, predeclared).starts_with("ACCESS_REFUSED"));
}
