//! A client of one node: what a connection's session does with shards, without frames. It publishes, consumes, gets and settles as its luck has it,
//! and tells the checker all that it does and hears.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::Bytes;
use inboxes::{ConnectionHandle, Event};
use queue::{ConsumerId, ConsumerSpec, Delivery, GetReply, Op, Outcome, QueueId, Reply, Sequence, Targets, Token};
use shards::{Record, Staging, Turns};
use storage::SimRng;

use super::checker::{Checker, Delivered, Settled};
use crate::node::Node;

/// Publishes that may wait for their confirms.
const UNCONFIRMED: usize = 60;
/// Consumers that a client has at a time.
const CONSUMERS: usize = 3;

/// A queue, as its clients find it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    /// Its number in the story.
    pub(super) number: usize,
    pub(super) id: QueueId,
    pub(super) shard: u32,
    /// It goes with its last consumer. Nothing is published to such a queue.
    pub(super) is_passing: bool,
}

/// What it is up to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mood {
    /// Anything.
    Busy,
    /// It settles what it has, and waits for what it is owed.
    Finishing,
    /// It takes and acknowledges whatever there is.
    Draining,
}

/// A message that is to be settled.
#[derive(Clone, Copy, Debug)]
struct Held {
    place: Place,
    local: u32,
    sequence: Sequence,
    message: u64,
    /// When it came.
    at: u64,
}

#[derive(Debug)]
enum Asked {
    Attach(u32),
    Detach(u32),
    Get(u32, Place),
}

/// What a turn promised, once it is done.
#[derive(Debug, Default)]
struct Promise {
    /// By their names in the turn's batches, from 1 on.
    published: Vec<(usize, u64)>,
    settled: Vec<Settled>,
}

/// The client.
pub(super) struct Client {
    /// The node it is connected to, and which life of it.
    pub(super) host: usize,
    broker: Arc<Node>,
    handle: Arc<ConnectionHandle>,
    staging: Staging,
    turns: Turns,
    promises: BTreeMap<u64, Promise>,
    /// Of the turn that is being gathered.
    next: Promise,
    unconfirmed: usize,
    consumers: BTreeMap<u32, Place>,
    held: Vec<Held>,
    asked: BTreeMap<u64, Asked>,
    last_local: u32,
    last_token: u64,
    pub(super) mood: Mood,
    pub(super) act_at: u64,
    /// Its task runs next.
    pub(super) hear_at: u64,
    resumed_at: Duration,
    /// What it took while it was draining: queues and messages.
    pub(super) taken: Vec<(usize, u64)>,
    /// Its node is being stopped.
    pub(super) is_dismissed: bool,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("host", &self.host)
            .field("connection", &self.handle.id)
            .field("promises", &self.promises)
            .field("consumers", &self.consumers)
            .field("held", &self.held)
            .field("asked", &self.asked)
            .finish_non_exhaustive()
    }
}

impl Client {
    pub(super) fn new(host: usize, broker: &Arc<Node>, mood: Mood) -> Self {
        let handle = ConnectionHandle::new(broker.connections().new_id());
        Self {
            host,
            broker: Arc::clone(broker),
            staging: Staging::new(handle.id.0),
            handle,
            turns: Turns::default(),
            promises: BTreeMap::new(),
            next: Promise::default(),
            unconfirmed: 0,
            consumers: BTreeMap::new(),
            held: Vec::new(),
            asked: BTreeMap::new(),
            last_local: 0,
            last_token: 0,
            mood,
            act_at: 0,
            hear_at: 0,
            resumed_at: Duration::ZERO,
            taken: Vec::new(),
            is_dismissed: false,
        }
    }

    pub(super) fn broker(&self) -> &Arc<Node> {
        &self.broker
    }

    pub(super) fn connection(&self) -> u64 {
        self.handle.id.0
    }

    /// It ends what it began.
    pub(super) fn finish(&mut self) {
        (self.mood, self.act_at) = (Mood::Finishing, 0);
    }

    /// Nobody owes it anything, and it owes nothing.
    pub(super) fn is_idle(&self) -> bool {
        self.promises.is_empty() && self.asked.is_empty() && self.held.is_empty() && self.consumers.is_empty()
    }

    // ---- what it hears --------------------------------------------------------------------------------------------------

    /// Takes what its node has for it.
    pub(super) fn hear(&mut self, now: u64, checker: &mut Checker) {
        let mut events = Vec::new();
        let _ = self.handle.mailbox.poll_take(&mut Context::from_waker(Waker::noop()), &mut events);
        let is_late = !events.is_empty() && self.broker.cluster().resumed_from_pause(&mut self.resumed_at);
        for event in events {
            match event {
                Event::Deliver(delivery) if is_late => self.give_back(&delivery),
                Event::Reply { token, reply: Reply::Get(Some(got)) } if is_late => self.get_again(token, &got),
                event => self.event(event, now, checker),
            }
        }
    }

    /// As [`crate::connection`] has it.
    fn give_back(&mut self, delivery: &Delivery) {
        let Delivery { consumer, queue, sequence, message, .. } = delivery;
        let place = self.consumers[&consumer.local];
        tracing::trace!(?consumer, ?sequence, "gives back");
        self.staging.settle(place.shard, *queue, *consumer, Outcome::Requeue, *sequence);
        self.written(message.len());
    }

    fn get_again(&mut self, token: Token, got: &GetReply) {
        let Asked::Get(local, place) = self.asked[&token.0] else { panic!("{token:?} was no get") };
        let holder = ConsumerId { connection: self.handle.id.0, local };
        self.staging.settle(place.shard, place.id, holder, Outcome::Requeue, got.sequence);
        self.staging.op(place.shard, Op::Get { queue: place.id, holder, no_ack: false, token });
    }

    fn written(&mut self, message_bytes: usize) {
        if self.handle.written(message_bytes + ConnectionHandle::DELIVERY_OVERHEAD) {
            for (&local, place) in &self.consumers {
                let consumer = ConsumerId { connection: self.handle.id.0, local };
                self.staging.op(place.shard, Op::Resume { queue: place.id, consumer });
            }
        }
    }

    fn event(&mut self, event: Event, now: u64, checker: &mut Checker) {
        tracing::trace!(connection = self.handle.id.0, ?event, "hears");
        match event {
            Event::BatchDone { shard, number } => {
                if let (_, Some(turn)) = self.turns.batch_done(shard, number) {
                    let refused: Vec<u64> = turn.refused().collect();
                    let promise = self.promises.remove(&turn.id).expect("a turn is done once");
                    self.unconfirmed -= promise.published.len();
                    for (name, (queue, message)) in (1..).zip(promise.published) {
                        checker.answered(queue, message, !refused.contains(&name));
                    }
                    promise.settled.iter().for_each(|settled| checker.settled(settled));
                }
            }
            Event::Rejected { shard, number, publish } => self.turns.refused(shard, number, publish),
            Event::Deliver(delivery) => {
                let local = delivery.consumer.local;
                let Some(&place) = self.consumers.get(&local) else { panic!("a delivery for nobody: {delivery:?}") };
                assert_eq!(place.id, delivery.queue, "a consumer gets messages of its queue");
                let delivered = Delivered {
                    queue: place.number,
                    sequence: delivery.sequence.0,
                    redelivered: delivery.redelivered,
                    by: (self.host, self.handle.id.0, local),
                };
                self.take(place, local, delivered, delivery.message.body_bytes(), now, checker);
                self.written(delivery.message.len());
            }
            Event::Reply { token, reply } => match (self.asked.remove(&token.0), reply) {
                (Some(Asked::Get(..)), Reply::Get(None)) => {}
                (Some(Asked::Attach(local)), Reply::Attached { .. }) => {
                    let place = self.consumers.get(&local).filter(|place| place.is_passing);
                    checker.visited.extend(place.map(|place| place.number));
                }
                (Some(Asked::Detach(local)), Reply::Detached) => _ = self.consumers.remove(&local),
                (Some(Asked::Attach(local) | Asked::Detach(local)), Reply::Gone) => self.queue_gone(local),
                (Some(Asked::Get(local, place)), Reply::Get(Some(got))) => {
                    let delivered = Delivered {
                        queue: place.number,
                        sequence: got.sequence.0,
                        redelivered: got.redelivered,
                        by: (self.host, self.handle.id.0, local),
                    };
                    self.take(place, local, delivered, got.message.body_bytes(), now, checker);
                }
                (asked, reply) => panic!("{reply:?} is no answer to a question: {}", asked.is_some()),
            },
            Event::Cancelled { consumer } => self.queue_gone(consumer),
            Event::Shutdown => self.is_dismissed = true,
            // Of these a session would tell its client.
            _ => {}
        }
    }

    fn queue_gone(&mut self, local: u32) {
        let place = self.consumers.remove(&local);
        assert!(place.is_none_or(|place| place.is_passing), "{place:?} is gone, and nobody deleted it");
    }

    fn take(&mut self, place: Place, local: u32, delivered: Delivered, body: &[u8], now: u64, checker: &mut Checker) {
        let (sequence, message) = (Sequence(delivered.sequence), checker.delivered(&delivered, body, now));
        self.held.push(Held { place, local, sequence, message, at: now });
    }

    // ---- what it does ---------------------------------------------------------------------------------------------------

    /// Does what it feels like, and answers after how many milliseconds it will again.
    pub(super) fn act(&mut self, rng: &mut SimRng, places: &[Place], now: u64, checker: &mut Checker) -> u64 {
        let (passing, lasting): (Vec<Place>, Vec<Place>) = places.iter().partition(|place| place.is_passing);
        let any_of = |places: &[Place], rng: &mut SimRng| places[rng.below(places.len() as u64) as usize];
        let any = |rng: &mut SimRng| any_of(&lasting, rng);
        match self.mood {
            Mood::Busy => {
                if self.unconfirmed < UNCONFIRMED {
                    (0..rng.below(4)).for_each(|_| self.publish(any(rng), rng, checker));
                }
                if self.consumers.len() < CONSUMERS && rng.one_in(20) {
                    let _ = self.consume(any(rng), 1 + rng.below(20) as u32);
                }
                if !passing.is_empty() && rng.one_in(100) {
                    let _ = self.consume(any_of(&passing, rng), 0);
                }
                if rng.one_in(12) {
                    self.get(any(rng));
                }
                if rng.one_in(60)
                    && let Some((&local, _)) = self.consumers.first_key_value()
                {
                    self.cancel(local);
                }
                self.settle_some(rng, now, checker);
            }
            Mood::Finishing => {
                let consumers: Vec<u32> = self.consumers.keys().copied().collect();
                consumers.into_iter().for_each(|local| self.cancel(local));
                self.settle_some(rng, now, checker);
            }
            Mood::Draining => {
                self.taken.extend(self.held.iter().map(|held| (held.place.number, held.message)));
                self.settle_all(Outcome::Ack, checker);
            }
        }
        self.flush(rng.one_in(10));
        1 + rng.below(20)
    }

    pub(super) fn publish(&mut self, place: Place, rng: &mut SimRng, checker: &mut Checker) {
        let pack = |body: &[u8]| Record { bytes: [&[0; 4], body].concat(), envelope_bytes: 2, properties_bytes: 2 };
        self.publish_by(place, (place.shard, place.id), pack, rng, checker);
    }

    /// Publishes a message for a queue that goes to another one first.
    pub(super) fn publish_by(
        &mut self,
        place: Place,
        (shard, queue): (u32, QueueId),
        pack: impl FnOnce(&[u8]) -> Record,
        rng: &mut SimRng,
        checker: &mut Checker,
    ) {
        let (message, body) = checker.publish(place.number, self.handle.id.0, rng);
        tracing::trace!(connection = self.handle.id.0, queue = place.number, number = message, "publishes");
        self.next.published.push((place.number, message));
        self.unconfirmed += 1;
        let Record { bytes, envelope_bytes, properties_bytes } = pack(&body);
        let name = self.next.published.len() as u64;
        let (targets, bytes) = (Targets::One(queue), Bytes::from(bytes));
        self.staging.enqueue_own(shard, targets, bytes, envelope_bytes, properties_bytes, name);
    }

    fn token(&mut self, asked: Asked) -> Token {
        self.last_token += 1;
        self.asked.insert(self.last_token, asked);
        Token(self.last_token)
    }

    /// Becomes a consumer of a queue. Returns its number.
    pub(super) fn consume(&mut self, place: Place, prefetch: u32) -> u32 {
        self.last_local += 1;
        let local = self.last_local;
        self.consumers.insert(local, place);
        let consumer = ConsumerId { connection: self.handle.id.0, local };
        let spec = ConsumerSpec { prefetch, ..ConsumerSpec::default() };
        let token = Some(self.token(Asked::Attach(local)));
        tracing::trace!(?consumer, queue = place.number, "consumes");
        self.staging.op(place.shard, Op::Attach { queue: place.id, consumer, spec, token });
        local
    }

    /// Consumes no more. What is on its way still comes, and what it has it may settle.
    pub(super) fn cancel(&mut self, local: u32) {
        if self.asked.values().any(|asked| matches!(asked, Asked::Detach(other) if *other == local)) {
            return;
        }
        let place = self.consumers[&local];
        let consumer = ConsumerId { connection: self.handle.id.0, local };
        let token = Some(self.token(Asked::Detach(local)));
        tracing::trace!(?consumer, queue = place.number, "cancels");
        self.staging.op(place.shard, Op::Detach { queue: place.id, consumer, requeue: false, token });
    }

    pub(super) fn get(&mut self, place: Place) {
        self.last_local += 1;
        let holder = ConsumerId { connection: self.handle.id.0, local: self.last_local };
        let token = self.token(Asked::Get(self.last_local, place));
        tracing::trace!(?holder, queue = place.number, "gets");
        self.staging.op(place.shard, Op::Get { queue: place.id, holder, no_ack: false, token });
    }

    /// Settles all that it has, when it hands over next.
    pub(super) fn settle_all(&mut self, outcome: Outcome, checker: &mut Checker) {
        let held = std::mem::take(&mut self.held);
        held.into_iter().for_each(|held| self.settle(held, outcome, checker));
    }

    fn settle_some(&mut self, rng: &mut SimRng, now: u64, checker: &mut Checker) {
        let mut kept = Vec::new();
        for held in std::mem::take(&mut self.held) {
            let outcome = match rng.below(24) {
                _ if self.mood == Mood::Busy && now < held.at + 30 => None,
                0 => Some(Outcome::Requeue),
                1 => Some(Outcome::Fail),
                2 => Some(Outcome::Discard),
                3..=12 => Some(Outcome::Ack),
                _ => None,
            };
            match outcome {
                Some(outcome) => self.settle(held, outcome, checker),
                None => kept.push(held),
            }
        }
        self.held = kept;
    }

    fn settle(&mut self, held: Held, outcome: Outcome, checker: &mut Checker) {
        let Held { place, local, sequence, message, at } = held;
        let consumer = ConsumerId { connection: self.handle.id.0, local };
        self.staging.settle(place.shard, place.id, consumer, outcome, sequence);
        tracing::trace!(?consumer, queue = place.number, ?sequence, ?outcome, "settles");
        let settled = Settled { queue: place.number, message, outcome, host: self.host, since: at };
        checker.settles(&settled);
        self.next.settled.push(settled);
    }

    /// Hands over what it did.
    pub(super) fn flush(&mut self, urgent: bool) {
        let turn = self.turns.current();
        let mut batches = Vec::new();
        self.staging.flush(self.broker.shards(), &self.handle, urgent, |sent| {
            batches.push((sent.shard, sent.number, sent.bytes))
        });
        let promise = std::mem::take(&mut self.next);
        tracing::trace!(connection = self.handle.id.0, ?batches, "hands over");
        if self.turns.end(batches, Vec::new()).is_none() {
            self.promises.insert(turn, promise);
        }
    }

    /// Its connection ends. As [`crate::connection`] has it: what it holds goes back, or, if it ends in a panic, the shards find out what that is.
    pub(super) fn end(mut self, in_panic: bool, checker: &mut Checker) {
        let connection = self.handle.id.0;
        checker.gone(connection);
        if in_panic {
            self.broker.shards().abandon(self.handle.id);
            return;
        }
        let consumers = self.consumers.iter().map(|(&local, &place)| (local, place));
        let holders = self.held.iter().map(|held| (held.local, held.place));
        let getters = self.asked.values().filter_map(|asked| match asked {
            Asked::Get(local, place) => Some((*local, *place)),
            _ => None,
        });
        let all: BTreeMap<u32, Place> = consumers.chain(holders).chain(getters).collect();
        for (local, place) in all {
            let consumer = ConsumerId { connection, local };
            self.staging.op(place.shard, Op::Detach { queue: place.id, consumer, requeue: true, token: None });
        }
        self.flush(false);
        self.staging.unregister(self.broker.shards());
    }
}
