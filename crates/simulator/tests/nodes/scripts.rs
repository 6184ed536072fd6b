//! Scripted clients that purge and delete queues and change policies, next to the random clients of `client.rs`.
//!
//! They mirror the scenarios of the fault-injection test (`tests/src/model/scenarios`). Each round uses a new queue and two nodes, and
//! records how many messages the queue must have at the end. A round is abandoned when one of its nodes exits or a request is refused.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use amqp::{AMQPValue, FieldTable, Name};
use inboxes::{ConnectionHandle, Event, MetadataInput, ReplyTo};
use metadata::{AdminOp, Change};
use queue::{Outcome, Token};
use session::{Confirm, DeclareMode, DeleteQueueSpec, Output, PublishOptions, QueueSpec, Reply, Tags, new_record};
use storage::SimRng;
use topology::policy::POLICY;

use crate::connection::{Connection, NO_PROPERTIES, VHOST};
use crate::scenario::name;
use crate::world::World;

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
const CHANNEL: u16 = 1;
/// The channel of requests whose replies the script ignores.
const UNAWAITED_CHANNEL: u16 = 2;

/// Index of one of a round's two connections.
type Side = usize;

/// One step of a script. The next step begins when this one is answered.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Pause,
    Declare(Side),
    /// Declares the queue with [`LONG_TTL_MS`].
    DeclareWithTtl(Side),
    /// Declares the queue so that all messages form one group.
    DeclareGrouped(Side),
    /// Gets a message if one is eligible, and checks that it is the newest one so far or its successor.
    Get(Side),
    /// Settles the message of the last successful get on this side.
    Settle(Side, Outcome),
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

/// A message is not delivered after a later one of its group.
const ORDERED_GROUP: &[Step] = &[
    Step::DeclareGrouped(0),
    Step::Publish(1),
    Step::Get(0),
    Step::Pause,
    Step::Get(1),
    Step::Settle(0, Outcome::Requeue),
    Step::Get(0),
    Step::Settle(0, Outcome::Ack),
    Step::Get(1),
    Step::Pause,
    Step::Get(1),
    Step::Settle(1, Outcome::Ack),
    Step::Pause,
    Step::Get(0),
];

/// What the current step waits for.
#[derive(Debug)]
enum Wait {
    /// The step has not begun, and does not begin before this time.
    Until(u64),
    /// The session's reply.
    Reply,
    /// The confirm of the publish with this number.
    Confirm(u64),
    /// The result of a policy change. Sessions do not change policies, so it arrives in a mailbox of its own.
    Policy(Arc<ConnectionHandle>),
}

/// One execution of a script.
pub(super) struct Round {
    queue: usize,
    /// The remaining steps, in reverse order.
    steps: Vec<Step>,
    connections: [Connection; 2],
    wait: Wait,
    /// The delivery tag that each side has yet to settle.
    unsettled: [Option<u64>; 2],
    /// The position of the newest message that a get has returned.
    newest: u8,
}

/// The final number of messages that each queue must have.
pub(super) type Claims = BTreeMap<usize, RangeInclusive<u64>>;

impl Step {
    fn side(&self) -> Option<Side> {
        match *self {
            Self::Pause | Self::Claim(_) => None,
            Self::DeclareGrouped(side) | Self::Get(side) | Self::Settle(side, _) => Some(side),
            Self::Declare(side) | Self::Publish(side) | Self::Purge(side) | Self::DeleteIfEmpty(side) => Some(side),
            Self::DeclareWithTtl(side) | Self::Count(side, _) | Self::SetLimit(side) | Self::ClearLimit(side) => {
                Some(side)
            }
        }
    }
}

impl Round {
    /// Starts a script through two hosts. Returns `None` if one of them does not serve clients.
    pub(super) fn start(world: &World, hosts: [usize; 2], queue: usize, script: &[Step]) -> Option<Self> {
        let open = |host| {
            let process = world.process(host).filter(|process| process.is_ready())?;
            Some(process.within(|process| {
                let mut connection = Connection::unlisted(host, process);
                connection.session.open_unlimited_channel(CHANNEL);
                connection.session.open_unlimited_channel(UNAWAITED_CHANNEL);
                connection.session.enable_confirms(CHANNEL).expect("the channel is not transactional");
                connection
            }))
        };
        let (connections, steps) = ([open(hosts[0])?, open(hosts[1])?], script.iter().rev().cloned().collect());
        Some(Self { queue, steps, connections, wait: Wait::Until(0), unsettled: [None; 2], newest: 0 })
    }

    /// Starts a random script through random hosts.
    pub(super) fn random(world: &mut World, queue: usize) -> Option<Self> {
        let hosts = [(); 2].map(|()| world.serving_host());
        let script = [CONDITIONAL_DELETE, PURGE, LIFTED_LIMIT, LONG_TTL, ORDERED_GROUP][world.rng.below(5) as usize];
        Self::start(world, hosts, queue, script)
    }

    /// Continues the script. Returns `None` when the round has ended, and closes its connections.
    pub(super) fn advance(mut self, world: &mut World, claims: &mut Claims) -> Option<Self> {
        let rng = &mut SimRng::new(world.rng.next_u64());
        if self.try_advance(world, rng, claims).is_some() {
            return Some(self);
        }
        for mut connection in self.connections {
            if let Some(process) = connection.process(world) {
                process.within(|_| connection.session.end());
            }
        }
        None
    }

    fn try_advance(&mut self, world: &World, rng: &mut SimRng, claims: &mut Claims) -> Option<()> {
        let processes = [self.connections[0].process(world)?, self.connections[1].process(world)?];
        // A node closes its connections when a snapshot replaces its metadata, but it cannot notify unlisted sessions.
        if self.connections.iter().any(|connection| connection.session.vhost().is_ended()) {
            return None;
        }
        let step = self.steps.last()?.clone();
        match &step {
            Step::Pause => self.finish_step(world.now + rng.below(MAX_PAUSE_MS)),
            Step::Claim(range) => {
                claims.insert(self.queue, range.clone());
                self.finish_step(0);
            }
            _ => {}
        }
        for (side, process) in processes.into_iter().enumerate() {
            let is_active = step.side() == Some(side);
            let has_work = is_active || !self.connections[side].session.handle().mailbox.is_empty();
            if has_work && world.hosts[self.connections[side].host].paused_until <= world.now {
                process.within(|_| self.turn(side, is_active.then_some(&step), world.now, rng))?;
            }
        }
        Some(())
    }

    fn finish_step(&mut self, next_at: u64) {
        self.steps.pop();
        self.wait = Wait::Until(next_at);
    }

    /// Runs one turn of a connection. `step` is the current step if it uses this connection.
    fn turn(&mut self, side: Side, step: Option<&Step>, now: u64, rng: &mut SimRng) -> Option<()> {
        let is_due = matches!(self.wait, Wait::Until(time) if time <= now);
        self.connections[side].begin_turn();
        let (events, was_paused) = self.connections[side].take_events();
        for event in events {
            // A round has no consumers, so there is no delivery.
            self.connections[side].session.event(event, was_paused);
            self.take_outputs(side)?;
        }
        if let Some(step) = step.filter(|_| is_due && self.connections[side].session.wants_input()) {
            self.connections[side].session.begin_input();
            let result = self.request(step, side, rng);
            match self.connections[side].complete(result).transpose().ok()? {
                Some(Some(wait)) => self.wait = wait,
                Some(None) => self.finish_step(0),
                None => {}
            }
        } else if let (Some(_), Wait::Policy(handle)) = (step, &self.wait) {
            let mut events = Vec::new();
            handle.mailbox.take(&mut events);
            if let Some(Event::Metadata { result, .. }) = events.pop() {
                result.ok()?;
                self.finish_step(0);
            }
        }
        self.connections[side].session.flush();
        self.take_outputs(side)
    }

    /// Makes the request of a step. Returns what the step waits for, if anything.
    fn request(&mut self, step: &Step, side: Side, rng: &mut SimRng) -> session::Result<Option<Wait>> {
        let (session, name) = (&mut self.connections[side].session, Name::new(&name(self.queue))?);
        match step {
            Step::Declare(_) | Step::DeclareWithTtl(_) | Step::DeclareGrouped(_) => {
                let mut arguments = FieldTable::default();
                // The default prefers shards that the client's node leads. Half of the queues may have a remote leader.
                if self.queue.is_multiple_of(2) {
                    arguments.insert("x-queue-leader-locator".into(), AMQPValue::LongString("balanced".into()));
                }
                if matches!(step, Step::DeclareWithTtl(_)) {
                    arguments.insert("x-message-ttl".into(), AMQPValue::LongInt(LONG_TTL_MS));
                }
                if matches!(step, Step::DeclareGrouped(_)) {
                    arguments.insert("x-message-group-by".into(), AMQPValue::LongString("routing_key".into()));
                }
                session.declare_queue(CHANNEL, QueueSpec { name, durable: true, arguments, ..QueueSpec::default() })?;
            }
            Step::Count(..) => {
                session
                    .declare_queue(CHANNEL, QueueSpec { name, mode: DeclareMode::Passive, ..QueueSpec::default() })?;
            }
            Step::Get(_) => session.get(CHANNEL, &name, false)?,
            &Step::Settle(_, outcome) => {
                if let Some(tag) = self.unsettled[side] {
                    session.settle(CHANNEL, Tags::One(tag), outcome)?;
                }
                self.unsettled[side] = None;
                return Ok(None);
            }
            Step::Purge(_) => session.purge_queue(CHANNEL, &name)?,
            Step::DeleteIfEmpty(_) => {
                session.delete_queue(UNAWAITED_CHANNEL, DeleteQueueSpec { name, if_unused: false, if_empty: true })?;
                return Ok(None);
            }
            Step::Publish(_) => {
                let (mut body, mut last) = (vec![0; if rng.one_in(3) { LARGE_BYTES } else { 10 }], 0);
                // Only the first publish can be retried, because the session checks the lease once per input.
                for position in 0..MESSAGES {
                    body[0] = position as u8;
                    let mut record = new_record("", &name, NO_PROPERTIES, &body)?;
                    last = session.publish(CHANNEL, &mut record, PublishOptions::default())?.number;
                }
                return Ok(Some(Wait::Confirm(last)));
            }
            Step::SetLimit(_) | Step::ClearLimit(_) => {
                session.check_lease()?;
                let (component, name): (_, Box<str>) = (POLICY.into(), (*name).into());
                let op = if matches!(step, Step::SetLimit(_)) {
                    let value =
                        serde_json::json!({ "pattern": format!("^{name}$"), "definition": { "max-length": 1 } });
                    AdminOp::SetParameter { component, name, value: value.to_string().into() }
                } else {
                    AdminOp::ClearParameter { component, name }
                };
                let handle = ConnectionHandle::new(session.node().connections().new_id());
                let reply_to = Some(ReplyTo { handle: Arc::clone(&handle), token: Token(1) });
                let change = Change { vhost: VHOST.into(), op: op.into() };
                session.node().metadata().send(MetadataInput::Change { change, reply_to });
                return Ok(Some(Wait::Policy(handle)));
            }
            Step::Pause | Step::Claim(_) => unreachable!("these steps use no connection"),
        }
        Ok(Some(Wait::Reply))
    }

    /// Finishes the current step if its result has arrived. Returns `None` if the result ends the round.
    fn take_outputs(&mut self, side: Side) -> Option<()> {
        while let Some(output) = self.connections[side].session.next_output() {
            match (output, &self.wait) {
                (Output::Reply { channel: UNAWAITED_CHANNEL, .. } | Output::Resumed, _) => {}
                (Output::Reply { reply: Ok(Reply::Got(Some(got))), .. }, Wait::Reply) => {
                    let (position, newest) = (got.delivery.message.body_bytes()[0], self.newest);
                    assert!((newest..=newest + 1).contains(&position), "a group delivered {position} after {newest}");
                    (self.newest, self.unsettled[side]) = (position, Some(got.delivery.tag));
                    self.finish_step(0);
                }
                (Output::Reply { reply, .. }, Wait::Reply) => {
                    if let (Reply::QueueDeclared { messages, .. }, Some(Step::Count(_, range))) =
                        (reply.ok()?, self.steps.last())
                        && !range.contains(&messages)
                    {
                        return None;
                    }
                    self.finish_step(0);
                }
                // The publishes of one turn share one confirm, unless a queue rejects some.
                (Output::Confirms { confirms, .. }, &Wait::Confirm(tag)) => {
                    (confirms == [Confirm::Ack { tag, multiple: true }]).then(|| self.finish_step(0))?;
                }
                (output, wait) => panic!("unexpected {output:?} while waiting for {wait:?}"),
            }
        }
        Some(())
    }
}
