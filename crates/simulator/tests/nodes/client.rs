//! A client that publishes, consumes, gets and settles through a real session, and reports every request and result to the checker.
//!
//! The client queues its requests, as a socket would, and [`Client::turn`] takes the place of the connection task. All publishes use one
//! channel in confirm mode. Each consumer and each get has a channel of its own, so that their requests can be in flight together.
//!
//! The checker needs two facts that a session does not report:
//!
//! - The position of a message in its queue. The client reads it from the event before it passes the event to the session.
//! - When a settlement is committed. A confirm covers all ops of its turn, so the client adds an unroutable publish, called a *receipt*,
//!   to each turn that settles. The reply to a close also implies that the earlier settlements are committed.

use std::collections::{BTreeMap, VecDeque};

use amqp::{Name, Properties};
use inboxes::{Event, ShardSlot};
use queue::{Outcome, QueueId, Sequence};
use session::{
    Confirm, Credentials, ErrorKind, OpenSpec, Output, PublishOptions, Refusal, Reply, SubscribeSpec, Tags, new_record,
};
use shards::Record;
use storage::SimRng;

use crate::checker::{Checker, Delivered, Settled};
use crate::connection::{Connection, NO_PROPERTIES, USER, VHOST};
use crate::scenario::name;
use crate::world::Process;

/// The number of unconfirmed publishes at which a random client stops publishing.
const MAX_UNCONFIRMED: usize = 60;
/// The most consumers that a random client has on queues with messages.
const MAX_CONSUMERS: usize = 3;
/// A random client holds a delivery for at least this long, so that faults meet unsettled deliveries.
const HOLD_MS: u64 = 30;
const PUBLISH_CHANNEL: u16 = 1;
/// A tag that the session generates is random, which would make runs differ.
const CONSUMER_TAG: &str = "consumer";

/// A queue of a scenario.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueueRef {
    /// The number from which its name is derived.
    pub(super) number: usize,
    pub(super) id: QueueId,
    pub(super) shard: ShardSlot,
    /// Clients do not publish to auto-delete queues.
    pub(super) auto_delete: bool,
}

/// What a client does in [`Client::act`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// Makes random requests.
    Random,
    /// Makes only the requests of a test, and keeps its node's metadata lease valid so that they run without delay.
    Scripted,
    /// Cancels its consumers, settles its deliveries and closes its channels.
    Finishing,
    /// Acknowledges every delivery.
    Draining,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Open,
    /// [`Request::Close`] is queued or running.
    Closing,
    /// The session was closed, terminated or not admitted.
    Closed,
}

#[derive(Debug)]
enum Request {
    Authenticate,
    Open,
    OpenChannel(u16),
    EnableConfirms,
    /// Waits for a valid metadata lease.
    AwaitLease,
    Publish {
        queue: usize,
        message: u64,
        record: Record,
    },
    Subscribe {
        channel: u16,
        prefetch: u32,
    },
    Unsubscribe(u16),
    Get(u16),
    Settle(Unsettled, Outcome),
    CloseChannel(u16),
    Close,
}

/// The channel of one consumer or one get.
#[derive(Debug)]
struct Channel {
    queue: QueueRef,
    /// The requests that are queued or wait for their replies.
    pending: u32,
    /// The client has requested a consumer and has not requested its cancellation.
    is_consuming: bool,
    /// The session's number of the consumer, for as long as deliveries may arrive.
    consumer: Option<u32>,
    is_closing: bool,
}

/// A delivery that the client has not settled.
#[derive(Clone, Copy, Debug)]
struct Unsettled {
    queue: QueueRef,
    channel: u16,
    tag: u64,
    message: u64,
    delivered_at: u64,
}

/// A settlement that may not be committed yet.
#[derive(Debug)]
struct Uncommitted {
    settled: Settled,
    channel: u16,
    shard: ShardSlot,
    /// The publish number of its receipt. Without a metadata lease there is none, and the next receipt for the same shard applies.
    receipt: Option<u64>,
}

pub(super) struct Client {
    pub(super) connection: Connection,
    state: State,
    requests: VecDeque<Request>,
    channels: BTreeMap<u16, Channel>,
    /// The queue and message of each unconfirmed publish number, or `None` for a receipt.
    unconfirmed: BTreeMap<u64, Option<(usize, u64)>>,
    last_publish: u64,
    /// The publish number of this turn's receipt.
    receipt: Option<u64>,
    unsettled: Vec<Unsettled>,
    uncommitted: Vec<Uncommitted>,
    pub(super) mode: Mode,
    /// The time of the next [`act`](Self::act).
    pub(super) act_at: u64,
    /// Events stay in the mailbox until this time.
    pub(super) poll_at: u64,
    /// The queues and messages that it acknowledged in [`Mode::Draining`].
    pub(super) taken: Vec<(usize, u64)>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("host", &self.connection.host)
            .field("connection", &self.connection.id())
            .field("state", &self.state)
            .field("next_request", &self.requests.front())
            .field("channels", &self.channels)
            .field("unconfirmed", &self.unconfirmed)
            .field("unsettled", &self.unsettled)
            .field("uncommitted", &self.uncommitted)
            .finish_non_exhaustive()
    }
}

/// Creation, inspection and the end of the connection.
impl Client {
    /// A client that authenticates and opens the virtual host.
    pub(super) fn connect(host: usize, process: &Process, mode: Mode) -> Self {
        Self::new(Connection::unauthenticated(host, process), vec![Request::Authenticate, Request::Open], mode)
    }

    /// A client with an [unlisted](Connection::unlisted) session.
    pub(super) fn unlisted(host: usize, process: &Process, mode: Mode) -> Self {
        Self::new(Connection::unlisted(host, process), Vec::new(), mode)
    }

    fn new(connection: Connection, handshake: Vec<Request>, mode: Mode) -> Self {
        let confirm_channel = [Request::OpenChannel(PUBLISH_CHANNEL), Request::EnableConfirms];
        Self {
            connection,
            state: State::Open,
            requests: handshake.into_iter().chain(confirm_channel).collect(),
            channels: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
            last_publish: 0,
            receipt: None,
            unsettled: Vec::new(),
            uncommitted: Vec::new(),
            mode,
            act_at: 0,
            poll_at: 0,
            taken: Vec::new(),
        }
    }

    pub(super) fn host(&self) -> usize {
        self.connection.host
    }

    /// Whether the session has carried out all requests, and would carry out the next one immediately.
    pub(super) fn is_ready(&self) -> bool {
        let session = &self.connection.session;
        self.requests.is_empty() && session.wants_input() && session.node().metadata().is_up_to_date()
    }

    pub(super) fn awaits_reply(&self) -> bool {
        self.channels.values().any(|channel| channel.pending > 0)
    }

    pub(super) fn has_queued_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Whether every request has been answered and every delivery has been settled.
    pub(super) fn is_idle(&self) -> bool {
        self.state == State::Open && self.requests.is_empty() && self.unconfirmed.is_empty() && self.channels.is_empty()
    }

    /// Whether the caller must [`end`](Self::end) the client.
    pub(super) fn is_closed(&self) -> bool {
        self.state == State::Closed
    }

    /// Ends the connection without waiting, as when its socket closes.
    pub(super) fn end(mut self, checker: &mut Checker) {
        checker.gone(self.connection.id());
        self.connection.begin_turn();
        self.connection.session.end();
    }

    /// Ends the connection as after a panic of its task.
    pub(super) fn abandon(mut self, checker: &mut Checker) {
        checker.gone(self.connection.id());
        self.connection.session.abandon();
    }
}

/// The application, which queues requests.
impl Client {
    /// Queues the requests of its mode. Returns the milliseconds until the next call.
    pub(super) fn act(&mut self, rng: &mut SimRng, queues: &[QueueRef], now: u64, checker: &mut Checker) -> u64 {
        match self.mode {
            _ if self.state != State::Open => {}
            Mode::Scripted => {
                // A node renews its lease only while clients check it, and requests a new one only while a client waits.
                if !self.connection.session.node().metadata().is_up_to_date() && self.requests.is_empty() {
                    self.requests.push_back(Request::AwaitLease);
                }
                return 1;
            }
            Mode::Random => {
                self.request_randomly(rng, queues, checker);
                self.settle_some(rng, |delivery| delivery.delivered_at + HOLD_MS <= now);
                self.close_unused_channels();
            }
            Mode::Finishing => {
                self.consumers().into_iter().for_each(|channel| self.cancel(channel));
                self.settle_some(rng, |_| true);
                self.close_unused_channels();
            }
            Mode::Draining => {
                self.taken.extend(self.unsettled.iter().map(|delivery| (delivery.queue.number, delivery.message)));
                self.settle_all(Outcome::Ack);
            }
        }
        1 + rng.below(20)
    }

    fn request_randomly(&mut self, rng: &mut SimRng, queues: &[QueueRef], checker: &mut Checker) {
        let (auto_delete, permanent): (Vec<QueueRef>, Vec<QueueRef>) = queues.iter().partition(|it| it.auto_delete);
        let pick = |queues: &[QueueRef], rng: &mut SimRng| queues[rng.below(queues.len() as u64) as usize];
        let queued = self.requests.iter().filter(|request| matches!(request, Request::Publish { .. })).count();
        if queued + self.unconfirmed.values().flatten().count() < MAX_UNCONFIRMED {
            (0..rng.below(4)).for_each(|_| self.publish(pick(&permanent, rng), rng, checker));
        }
        if self.consumers().len() < MAX_CONSUMERS && rng.one_in(20) {
            self.consume(pick(&permanent, rng), 1 + rng.below(20) as u32);
        }
        if !auto_delete.is_empty() && rng.one_in(100) {
            self.consume(pick(&auto_delete, rng), 0);
        }
        if rng.one_in(12) {
            self.get(pick(&permanent, rng));
        }
        if rng.one_in(50)
            && let consumers @ [_, ..] = &self.consumers()[..]
        {
            let channel = consumers[rng.below(consumers.len() as u64) as usize];
            if rng.one_in(5) { self.close_channel(channel) } else { self.cancel(channel) }
        }
    }

    /// Switches to [`Mode::Finishing`].
    pub(super) fn finish(&mut self) {
        (self.mode, self.act_at) = (Mode::Finishing, 0);
    }

    pub(super) fn publish(&mut self, queue: QueueRef, rng: &mut SimRng, checker: &mut Checker) {
        let (message, body) = checker.publish(queue.number, self.connection.id(), rng);
        let record = new_record("", &name(queue.number), NO_PROPERTIES, &body).expect("the name is short");
        self.requests.push_back(Request::Publish { queue: queue.number, message, record });
    }

    /// Starts a consumer, and returns its channel.
    pub(super) fn consume(&mut self, queue: QueueRef, prefetch: u32) -> u16 {
        let channel = self.open_channel(queue);
        self.request_on(channel, Request::Subscribe { channel, prefetch }).is_consuming = true;
        channel
    }

    /// Cancels the consumer of a channel. The client keeps its deliveries, including those in flight.
    pub(super) fn cancel(&mut self, channel: u16) {
        self.request_on(channel, Request::Unsubscribe(channel)).is_consuming = false;
    }

    pub(super) fn get(&mut self, queue: QueueRef) {
        let channel = self.open_channel(queue);
        self.request_on(channel, Request::Get(channel));
    }

    pub(super) fn settle_all(&mut self, outcome: Outcome) {
        self.requests.extend(self.unsettled.drain(..).map(|delivery| Request::Settle(delivery, outcome)));
    }

    /// Closes the connection gracefully.
    pub(super) fn close(&mut self) {
        if self.state == State::Open {
            self.state = State::Closing;
            self.requests.push_back(Request::Close);
        }
    }

    fn settle_some(&mut self, rng: &mut SimRng, is_due: impl Fn(&Unsettled) -> bool) {
        self.unsettled.retain(|delivery| {
            let outcome = match rng.below(24) {
                _ if !is_due(delivery) || self.channels[&delivery.channel].is_closing => return true,
                0 => Outcome::Requeue,
                1 => Outcome::Fail,
                2 => Outcome::Discard,
                3..=12 => Outcome::Ack,
                _ => return true,
            };
            self.requests.push_back(Request::Settle(*delivery, outcome));
            false
        });
    }

    /// The channels that have a consumer.
    fn consumers(&self) -> Vec<u16> {
        self.channels.iter().filter(|(_, channel)| channel.is_consuming).map(|(&number, _)| number).collect()
    }

    /// Opens the lowest free channel, so that channel numbers are reused.
    fn open_channel(&mut self, queue: QueueRef) -> u16 {
        let number =
            (PUBLISH_CHANNEL + 1..=u16::MAX).find(|it| !self.channels.contains_key(it)).expect("a free number");
        self.channels
            .insert(number, Channel { queue, pending: 0, is_consuming: false, consumer: None, is_closing: false });
        self.request_on(number, Request::OpenChannel(number));
        number
    }

    fn close_channel(&mut self, number: u16) {
        let channel = self.request_on(number, Request::CloseChannel(number));
        (channel.is_consuming, channel.is_closing) = (false, true);
    }

    fn close_unused_channels(&mut self) {
        let is_unused = |(&number, channel): (&u16, &Channel)| {
            let has_deliveries = self.unsettled.iter().any(|delivery| delivery.channel == number);
            (channel.pending == 0 && !channel.is_consuming && !has_deliveries).then_some(number)
        };
        let unused: Vec<u16> = self.channels.iter().filter_map(is_unused).collect();
        unused.into_iter().for_each(|number| self.close_channel(number));
    }

    /// Queues a request that has a reply.
    fn request_on(&mut self, number: u16, request: Request) -> &mut Channel {
        self.requests.push_back(request);
        let channel = self.channel(number);
        channel.pending += 1;
        channel
    }

    fn channel(&mut self, number: u16) -> &mut Channel {
        self.channels.get_mut(&number).unwrap_or_else(|| panic!("channel {number} is not open"))
    }
}

/// The connection task, which drives the session.
impl Client {
    /// Runs one turn: handles the events, makes the queued requests and sends their ops to the shards.
    pub(super) fn turn(&mut self, now: u64, checker: &mut Checker) {
        let (events, was_paused) = if self.poll_at <= now { self.connection.take_events() } else { Default::default() };
        if events.is_empty() && self.requests.is_empty() {
            return;
        }
        self.connection.begin_turn();
        events.into_iter().for_each(|event| self.handle_event(event, was_paused, now, checker));
        self.make_requests(now, checker);
        // The simulated socket accepts all deliveries at once.
        self.connection.session.written(0, 0);
        self.connection.session.flush();
        self.receipt = None;
        self.take_outputs(None, now, checker);
        if self.connection.session.next_tick().is_some_and(|due| due <= self.connection.session.now()) {
            self.connection.session.tick();
            self.take_outputs(None, now, checker);
        }
    }

    fn handle_event(&mut self, event: Event, was_paused: bool, now: u64, checker: &mut Checker) {
        tracing::trace!(connection = self.connection.id(), ?event, was_paused, "event");
        let sequence = match &event {
            Event::Deliver(delivery) => {
                // The session would requeue such a delivery and hide the shard's error.
                let channel = self.channels.values().find(|it| it.consumer == Some(delivery.consumer.local));
                let is_expected = channel.is_some_and(|channel| channel.queue.id == delivery.queue);
                assert!(is_expected || self.state != State::Open, "no consumer expects {delivery:?}: {self:?}");
                Some(delivery.sequence)
            }
            Event::Reply { reply: queue::Reply::Get(Some(got)), .. } => Some(got.sequence),
            _ => None,
        };
        if let Some(delivery) = self.connection.session.event(event, was_paused) {
            self.delivered(&delivery, sequence, now, checker);
        }
        self.take_outputs(sequence, now, checker);
    }

    fn make_requests(&mut self, now: u64, checker: &mut Checker) {
        if self.requests.is_empty() || !self.connection.session.wants_input() {
            return;
        }
        self.connection.session.begin_input();
        while self.state != State::Closed
            && self.connection.session.wants_input()
            && let Some(mut request) = self.requests.pop_front()
        {
            let result = self.make_request(&mut request, checker);
            match (self.connection.complete(result), request) {
                (Some(Ok(())), _) => {}
                (Some(Err(refusal)), Request::Subscribe { channel, .. }) => {
                    self.subscription_refused(channel, &refusal)
                }
                (Some(Err(refusal)), request) => panic!("{request:?} is refused: {refusal}"),
                (None, request) => {
                    checker.retries += 1;
                    self.requests.push_front(request);
                }
            }
            self.take_outputs(None, now, checker);
        }
    }

    fn make_request(&mut self, request: &mut Request, checker: &mut Checker) -> session::Result {
        tracing::trace!(connection = self.connection.id(), ?request, "request");
        let session = &mut self.connection.session;
        let queue_of = |channel: u16| Name::new(&name(self.channels[&channel].queue.number));
        match *request {
            Request::Authenticate => {
                session.authenticate(Credentials::Password { user: USER, password: USER.as_bytes() })
            }
            Request::Open => session.open(&OpenSpec { vhost: VHOST.into(), ..OpenSpec::default() }),
            Request::OpenChannel(channel) => session.open_channel(channel),
            Request::AwaitLease => session.check_lease(),
            Request::EnableConfirms => Ok(session.enable_confirms(PUBLISH_CHANNEL)?),
            Request::Publish { queue, message, ref mut record } => self.send(record, Some((queue, message))),
            Request::Subscribe { channel, prefetch } => {
                session.set_prefetch(channel, prefetch)?;
                let (queue, tag) = (queue_of(channel)?, Name::new(CONSUMER_TAG)?);
                session.subscribe(channel, SubscribeSpec { queue, tag, ..SubscribeSpec::default() })
            }
            Request::Unsubscribe(channel) => session.unsubscribe(channel, CONSUMER_TAG),
            Request::Get(channel) => session.get(channel, &queue_of(channel)?, false),
            Request::Settle(delivery, outcome) => self.settle(delivery, outcome, checker),
            Request::CloseChannel(channel) => {
                session.close_channel(channel)?;
                let host = self.host();
                for delivery in self.unsettled.extract_if(.., |delivery| delivery.channel == channel) {
                    checker.settles(&delivery.settled(host, Outcome::Requeue));
                }
                Ok(())
            }
            Request::Close => session.close().map(|()| checker.gone(self.connection.id())),
        }
    }

    /// Publishes a message or a receipt. Every second publish tries the session's fast path first.
    fn send(&mut self, record: &mut Record, message: Option<(usize, u64)>) -> session::Result {
        let (session, number) = (&mut self.connection.session, self.last_publish + 1);
        let (envelope, properties, body) = record.parts();
        let properties = Properties::from_raw_trusted(properties);
        let is_published = number % 2 == 0
            && session.publish_run(PUBLISH_CHANNEL).is_some_and(|mut run| run.publish(envelope, properties, body));
        if !is_published {
            let published = session.publish(PUBLISH_CHANNEL, record, PublishOptions::default())?;
            assert_eq!((published.number, published.is_unroutable), (number, message.is_none()), "{message:?}");
        }
        self.last_publish = number;
        self.unconfirmed.insert(number, message);
        Ok(())
    }

    fn settle(&mut self, delivery: Unsettled, outcome: Outcome, checker: &mut Checker) -> session::Result {
        self.connection.session.settle(delivery.channel, Tags::One(delivery.tag), outcome)?;
        let (settled, shard) = (delivery.settled(self.host(), outcome), delivery.queue.shard);
        checker.settles(&settled);
        self.uncommitted.push(Uncommitted { settled, channel: delivery.channel, shard, receipt: None });
        // A settlement needs no metadata lease, so it does not wait for its receipt to be accepted.
        if self.receipt.is_none() && self.connection.session.check_lease().is_ok() {
            self.send(&mut new_record("", "receipt", NO_PROPERTIES, &[])?, None)?;
            self.receipt = Some(self.last_publish);
        }
        for uncommitted in self.uncommitted.iter_mut().filter(|it| it.shard == shard) {
            uncommitted.receipt = uncommitted.receipt.or(self.receipt);
        }
        Ok(())
    }

    /// Handles the session's outputs. `sequence` is the position of the message in the event that caused them.
    fn take_outputs(&mut self, sequence: Option<Sequence>, now: u64, checker: &mut Checker) {
        while let Some(output) = self.connection.session.next_output() {
            tracing::trace!(connection = self.connection.id(), ?output, "output");
            match output {
                Output::Authenticated(Ok(())) | Output::Opened(Ok(())) | Output::Resumed | Output::AlarmChanged => {}
                Output::Reply { channel: PUBLISH_CHANNEL, reply: Ok(Reply::ChannelOpened) } => {}
                Output::Reply { channel, reply: Ok(reply) } => self.replied(channel, reply, sequence, now, checker),
                Output::Reply { channel, reply: Err(refusal) } => self.subscription_refused(channel, &refusal),
                Output::Confirms { channel: PUBLISH_CHANNEL, confirms } => {
                    confirms.into_iter().for_each(|confirm| self.confirmed(confirm, checker));
                }
                Output::Cancelled { channel, .. } => self.queue_deleted(channel),
                Output::Closed => {
                    self.committed(|_| true, checker);
                    self.state = State::Closed;
                }
                Output::Opened(Err(refusal)) | Output::Terminate(refusal) => {
                    // A node also closes its connections when a snapshot replaces its metadata.
                    let is_stopping = self.connection.session.node().is_closed_to_clients();
                    assert!(is_stopping || refusal.text().ends_with("is resynchronizing"), "{refusal}");
                    self.state = State::Closed;
                }
                output => panic!("unexpected {output:?}: {self:?}"),
            }
        }
    }

    fn replied(&mut self, number: u16, reply: Reply, sequence: Option<Sequence>, now: u64, checker: &mut Checker) {
        let channel = self.answered(number);
        match reply {
            Reply::ChannelOpened | Reply::Got(None) => {}
            Reply::Got(Some(got)) => self.delivered(&got.delivery, sequence, now, checker),
            Reply::Subscribed { consumer, .. } => {
                channel.consumer = consumer;
                checker.visited.extend(channel.queue.auto_delete.then_some(channel.queue.number));
            }
            Reply::Unsubscribed { .. } => channel.consumer = None,
            Reply::ChannelClosed => {
                assert_eq!(channel.pending, 0, "channel {number} is closed before its last reply");
                self.channels.remove(&number);
                self.committed(|it| it.channel == number, checker);
            }
            reply => panic!("unexpected {reply:?}: {self:?}"),
        }
    }

    /// Counts a reply on a channel.
    fn answered(&mut self, number: u16) -> &mut Channel {
        let channel = self.channel(number);
        channel.pending = channel.pending.checked_sub(1).expect("a request has only one reply");
        channel
    }

    /// The only acceptable refusal is that of a consumer whose auto-delete queue was deleted.
    fn subscription_refused(&mut self, channel: u16, refusal: &Refusal) {
        assert_eq!(refusal.kind(), ErrorKind::NotFound, "{refusal}");
        self.answered(channel);
        self.queue_deleted(channel);
    }

    fn queue_deleted(&mut self, number: u16) {
        let channel = self.channel(number);
        assert!(channel.queue.auto_delete, "{:?} is missing, but no client deleted it", channel.queue);
        (channel.is_consuming, channel.consumer) = (false, None);
    }

    fn delivered(
        &mut self,
        delivery: &session::Delivered,
        sequence: Option<Sequence>,
        now: u64,
        checker: &mut Checker,
    ) {
        let &session::Delivered { channel, consumer, tag, redelivered, .. } = delivery;
        let (queue, sequence) = (self.channel(channel).queue, sequence.expect("the event contained a message").0);
        let by = (self.host(), self.connection.id(), consumer);
        let delivered = Delivered { queue: queue.number, sequence, redelivered, by };
        let message = checker.delivered(&delivered, delivery.message.body_bytes(), now);
        self.unsettled.push(Unsettled { queue, channel, tag, message, delivered_at: now });
    }

    fn confirmed(&mut self, confirm: Confirm, checker: &mut Checker) {
        let (Confirm::Ack { tag, multiple } | Confirm::Nack { tag, multiple }) = confirm;
        let is_ack = matches!(confirm, Confirm::Ack { .. });
        assert!(self.unconfirmed.contains_key(&tag), "{confirm:?} is for no unconfirmed publish: {self:?}");
        let covered: Vec<_> = self.unconfirmed.extract_if(if multiple { 0 } else { tag }..=tag, |_, _| true).collect();
        for (number, message) in covered {
            if let Some((queue, message)) = message {
                checker.answered(queue, message, is_ack);
            } else {
                assert!(is_ack, "no queue can reject a receipt");
                self.committed(|it| it.receipt == Some(number), checker);
            }
        }
    }

    /// Reports settlements as committed.
    fn committed(&mut self, is_committed: impl FnMut(&mut Uncommitted) -> bool, checker: &mut Checker) {
        self.uncommitted.extract_if(.., is_committed).for_each(|it| checker.settled(&it.settled));
    }
}

impl Unsettled {
    fn settled(self, host: usize, outcome: Outcome) -> Settled {
        Settled { queue: self.queue.number, message: self.message, outcome, host, since: self.delivered_at }
    }
}
