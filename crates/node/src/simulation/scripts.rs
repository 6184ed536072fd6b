//! Scripted clients that purge and delete queues and change policies, next to the random ones of `client.rs`.
//!
//! They mirror the scenarios of the fault-injection test (`tests/src/model/scenarios`). Each round uses a new queue and two nodes, and
//! records how many messages the queue must have at the end. A round is abandoned when one of its nodes dies.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::task::{Context, Waker};

use amqp::{AMQPValue, FieldTable};
use bytes::Bytes;
use inboxes::{ConnectionHandle, Event, MetadataInput, ReplyTo};
use metadata::{AdminOp, Change, DeclareQueue};
use queue::{Op, QueueId, Reply, Targets, Token};
use shards::Staging;
use storage::SimRng;
use topology::policy::POLICY;

use super::story::{find, name};
use super::world::{Process, SHARDS, World};
use crate::node::Node;

/// The number of the first round's queue. Lower numbers belong to the random clients.
pub(super) const FIRST_QUEUE: usize = 1000;
/// The longest pause between two steps, in milliseconds. Faults begin in the pauses, so that the next step meets them.
const MAX_PAUSE_MS: u64 = 150;
/// How many messages a publish step sends.
const MESSAGES: u64 = 3;
/// A message of this size closes its log entry.
const LARGE_BYTES: usize = 10_000;
/// A message TTL that is much longer than a simulation.
const LONG_TTL_MS: i32 = 3_600_000;
/// The token of a request that the script does not wait for.
const UNAWAITED: Token = Token(0);

/// Index of one of a round's two connections.
type Side = usize;

/// One step of a script. The next step begins when this one is answered.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Pause,
    Declare(Side),
    /// Declares the queue with [`LONG_TTL_MS`].
    DeclareWithTtl(Side),
    Publish(Side),
    Purge(Side),
    /// Does not wait for the reply.
    DeleteIfEmpty(Side),
    /// Abandons the round unless the number of ready messages is in the range.
    Count(Side, RangeInclusive<u64>),
    SetLimit(Side),
    ClearLimit(Side),
    /// From now on, the queue's final number of messages must be in this range.
    Claim(RangeInclusive<u64>),
}

const FILLED: RangeInclusive<u64> = MESSAGES..=MESSAGES;

/// `queue.delete` with `if-empty` does not delete messages that the queue has counted.
const CONDITIONAL_DELETE: &[Step] = &[
    Step::Declare(0),
    Step::Pause,
    Step::DeleteIfEmpty(0),
    Step::Pause,
    Step::Declare(1),
    Step::Publish(1),
    Step::Count(1, FILLED),
    Step::Claim(FILLED),
];

/// A purge that was answered stays done, and is not repeated.
const PURGE: &[Step] = &[
    Step::Declare(0),
    Step::Publish(1),
    Step::Pause,
    Step::Purge(0),
    Step::Claim(0..=MESSAGES),
    Step::Publish(1),
    Step::Claim(FILLED),
];

/// A length limit whose policy was deleted removes no message.
const LIFTED_LIMIT: &[Step] =
    &[Step::Declare(0), Step::SetLimit(1), Step::Pause, Step::ClearLimit(1), Step::Publish(0), Step::Claim(FILLED)];

/// A message does not expire long before its TTL.
const LONG_TTL: &[Step] = &[Step::DeclareWithTtl(0), Step::Publish(1), Step::Claim(FILLED)];

struct Connection {
    host: usize,
    broker: Arc<Node>,
    handle: Arc<ConnectionHandle>,
    staging: Staging,
}

impl Connection {
    fn open(host: usize, process: &Process) -> Self {
        let handle = ConnectionHandle::new(process.broker.connections().new_id());
        let staging = Staging::new(handle.id.0);
        Self { host, broker: Arc::clone(&process.broker), handle, staging }
    }

    /// Its node, unless that has died.
    fn process<'a>(&self, world: &'a World) -> Option<&'a Process> {
        world.process(self.host).filter(|process| Arc::ptr_eq(&process.broker, &self.broker))
    }

    fn reply_to(&self, token: Token) -> ReplyTo {
        ReplyTo { handle: Arc::clone(&self.handle), token }
    }

    fn change(&self, op: metadata::Op, token: Token) {
        let (change, reply_to) = (Change { vhost: "/".into(), op }, Some(self.reply_to(token)));
        self.broker.cluster().metadata().send(MetadataInput::Change { change, reply_to });
    }
}

/// What the current step waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    Until(u64),
    /// The metadata lease; the step is repeated afterwards.
    Lease,
    Reply,
    /// The batch with this number.
    Batch(u32, u64),
}

/// One execution of a script.
pub(super) struct Round {
    queue: usize,
    steps: Vec<Step>,
    connections: [Connection; 2],
    wait: Wait,
    /// Counts the requests, so that each has its own token.
    requests: u64,
}

/// The final number of messages that each queue must have.
pub(super) type Claims = BTreeMap<usize, RangeInclusive<u64>>;

impl Round {
    /// Starts a script through two hosts. Returns `None` if one of them does not serve clients.
    pub(super) fn start(world: &World, hosts: [usize; 2], queue: usize, script: &[Step]) -> Option<Self> {
        let open = |host| {
            let process = world.process(host).filter(|process| process.is_ready())?;
            Some(process.within(|process| Connection::open(host, process)))
        };
        let (connections, steps) = ([open(hosts[0])?, open(hosts[1])?], script.iter().rev().cloned().collect());
        Some(Self { queue, steps, connections, wait: Wait::Until(0), requests: 0 })
    }

    /// Starts a random script through random hosts.
    pub(super) fn random(world: &mut World, queue: usize) -> Option<Self> {
        let hosts = [(); 2].map(|()| world.rng.below(world.hosts.len() as u64) as usize);
        let script = [CONDITIONAL_DELETE, PURGE, LIFTED_LIMIT, LONG_TTL][world.rng.below(4) as usize];
        Self::start(world, hosts, queue, script)
    }

    /// Continues the script. Returns `None` when the round has ended, and closes its connections.
    pub(super) fn advance(mut self, world: &mut World, claims: &mut Claims) -> Option<Self> {
        let rng = &mut SimRng::new(world.rng.next_u64());
        if self.try_advance(world, rng, claims).is_some() {
            return Some(self);
        }
        for connection in self.connections {
            if let Some(process) = connection.process(world) {
                process.within(|process| process.broker.shards().abandon(connection.handle.id));
            }
        }
        None
    }

    fn try_advance(&mut self, world: &World, rng: &mut SimRng, claims: &mut Claims) -> Option<()> {
        let processes = [self.connections[0].process(world)?, self.connections[1].process(world)?];
        let step = self.steps.last()?.clone();
        let side = match step {
            Step::Pause => {
                self.wait = Wait::Until(world.now + rng.below(MAX_PAUSE_MS));
                return self.steps.pop().map(drop);
            }
            Step::Claim(range) => {
                claims.insert(self.queue, range);
                return self.steps.pop().map(drop);
            }
            Step::Declare(side) | Step::Publish(side) | Step::Purge(side) | Step::DeleteIfEmpty(side) => side,
            Step::DeclareWithTtl(side) | Step::Count(side, _) | Step::SetLimit(side) | Step::ClearLimit(side) => side,
        };
        if world.hosts[self.connections[side].host].paused_until > world.now {
            return Some(());
        }
        processes[side].within(|process| match self.wait {
            Wait::Until(time) if time > world.now => Some(()),
            Wait::Until(_) => self.send(&step, side, process, rng),
            _ => self.receive(&step, side),
        })
    }

    fn send(&mut self, step: &Step, side: Side, process: &Process, rng: &mut SimRng) -> Option<()> {
        self.requests += 1;
        let (connection, token, queue) = (&mut self.connections[side], Token(self.requests), name(self.queue));
        if !process.cluster.is_up_to_date() {
            process.cluster.metadata().send(MetadataInput::CatchUp(connection.reply_to(token)));
            self.wait = Wait::Lease;
            return Some(());
        }
        self.wait = Wait::Reply;
        let (component, policy) = (POLICY.into(), queue.as_str().into());
        let change = match step {
            Step::Declare(_) | Step::DeclareWithTtl(_) => {
                let (shard, mut arguments) = (rng.below(u64::from(SHARDS)) as u32, FieldTable::default());
                if matches!(step, Step::DeclareWithTtl(_)) {
                    arguments.insert("x-message-ttl".into(), AMQPValue::LongInt(LONG_TTL_MS));
                }
                let declare = DeclareQueue { id: QueueId(0), shard, name: policy, auto_delete: false, arguments };
                metadata::Op::DeclareQueue(declare)
            }
            Step::SetLimit(_) => {
                let value = serde_json::json!({ "pattern": format!("^{queue}$"), "definition": { "max-length": 1 } });
                AdminOp::SetParameter { component, name: policy, value: value.to_string().into() }.into()
            }
            Step::ClearLimit(_) => AdminOp::ClearParameter { component, name: policy }.into(),
            _ => return self.send_to_shard(step, side, process, rng),
        };
        connection.change(change, token);
        Some(())
    }

    fn send_to_shard(&mut self, step: &Step, side: Side, process: &Process, rng: &mut SimRng) -> Option<()> {
        let (place, token) = (find(process, self.queue)?, Token(self.requests));
        let (Connection { staging, handle, .. }, queue) = (&mut self.connections[side], place.id);
        match step {
            Step::Purge(_) => staging.op(place.shard, Op::Purge { queue, token: Some(token) }),
            Step::Count(..) => staging.op(place.shard, Op::Count { queue, token }),
            Step::DeleteIfEmpty(_) => {
                let delete = Op::Delete { queue, if_unused: false, if_empty: true, token: Some(UNAWAITED) };
                staging.op(place.shard, delete);
                self.wait = Wait::Until(0);
                self.steps.pop();
            }
            _ => {
                let body = Bytes::from(vec![0; if rng.one_in(3) { LARGE_BYTES } else { 10 }]);
                for number in 1..=MESSAGES {
                    staging.enqueue_own(place.shard, Targets::One(queue), body.clone(), 2, 2, number);
                }
            }
        }
        staging.flush(process.broker.shards(), handle, false, |sent| {
            if matches!(step, Step::Publish(_)) {
                self.wait = Wait::Batch(sent.shard, sent.number);
            }
        });
        Some(())
    }

    fn receive(&mut self, step: &Step, side: Side) -> Option<()> {
        let (mut events, awaited) = (Vec::new(), Token(self.requests));
        let _ = self.connections[side].handle.mailbox.poll_take(&mut Context::from_waker(Waker::noop()), &mut events);
        for event in events {
            match (event, step) {
                (Event::BatchDone { shard, number }, _) if self.wait == Wait::Batch(shard, number) => {}
                (Event::Metadata { token, result }, _) if token == awaited => _ = result.ok()?,
                (Event::Reply { token, reply: Reply::Purged(_) }, _) if token == awaited => {}
                (Event::Reply { token, reply: Reply::Counts(counts) }, Step::Count(_, range))
                    if token == awaited && range.contains(&counts.ready) => {}
                (Event::Reply { token, .. }, _) if token == awaited => return None,
                (Event::Rejected { .. }, _) => return None,
                _ => continue,
            }
            if std::mem::replace(&mut self.wait, Wait::Until(0)) != Wait::Lease {
                self.steps.pop();
            }
        }
        Some(())
    }
}
