//! A connection as a state machine: bytes, events and time in; an outbox and batches of ops out.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use amqp::methods::AMQPClass;
use amqp::{Exception, FieldTable, FrameDecoder, Outbox, encode};
use inboxes::{ConnectionHandle, Event, Freshness};
use metadata::{Counted, Sizes, Tally, Vhost};
use node::Node;
use node::quota::Question;
use queue::{QueueId, Token};
use rustc_hash::FxHashMap;
use shards::{RouteCache, Staging, Turns};
use tls::TlsSession;
use topology::auth::User;
use topology::{Kept, RouteSet};

use crate::alarms::Blocked;
use crate::amqp10::Amqp10;
use crate::channel::{Channel, Consumer, Fault};
use crate::close::CLOSING;
use crate::fan_out::FanOut;
use crate::permissions::Answers;

/// Bytes of a connection that its shards have not applied yet. At this much the socket is not read: that is how a flood
/// of publishes is slowed to the pace of the queues. Two full reads keep a shard busy while the next one is prepared.
const IN_FLIGHT_HIGH: usize = 1024 * 1024;
/// Bytes that wait for a client that does not read its answers (returns, confirms, replies; deliveries are limited by themselves). At
/// this much nothing more is read from it either.
const OUTBOX_STOP_READING: usize = 8 * 1024 * 1024;
/// The token by which the metadata says that this node knows what was changed until now.
pub(crate) const CAUGHT_UP: Token = Token(u64::MAX - 1);
/// The token by which other nodes say whether there is room for this connection.
const ROOM: Token = Token(u64::MAX - 2);
/// How long the socket stays open after something the specification wants closed without a word.
const DROP_DELAY: Duration = Duration::from_secs(3);
/// The frame of `connection.close-ok`.
pub(crate) const CONNECTION_CLOSE_OK: [u8; 12] = [1, 0, 0, 0, 0, 0, 4, 0, 10, 0, 51, 0xCE];
/// How long a client may take to answer `connection.close`, or to hang up after `close-ok`.
const CLOSE_PATIENCE: Duration = Duration::from_secs(30);

/// Where a connection is in its life.
///
/// ```text
/// Header ─▶ Start ─▶ Tune ─▶ Open ─▶ Running ──exception──▶ Closing ─▶ Gone
///                                      └──connection.close──▶ Lingering ─▶ Gone
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Eight bytes of protocol header are due.
    Header,
    /// `start-ok` is due.
    Start,
    /// `tune-ok` is due.
    Tune,
    /// `open` is due.
    Open,
    Running,
    /// `connection.close` was sent; all but `close-ok` is ignored.
    Closing {
        until: Instant,
        deaf: bool,
    },
    /// All is said; the client hangs up, or we do at this time.
    Lingering {
        until: Instant,
    },
    /// To be closed as soon as the outbox is empty.
    Gone,
}

/// What a client said it can do, in its `start-ok`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Client {
    pub(crate) name: Option<String>,
    pub(crate) consumer_cancel_notify: bool,
    pub(crate) connection_blocked: bool,
    pub(crate) authentication_failure_close: bool,
    /// All that it said, until the connection is open: then listings have it.
    pub(crate) properties: FieldTable,
}

/// A connection.
pub(crate) struct Session {
    pub(crate) node: Arc<Node>,
    pub(crate) handle: Arc<ConnectionHandle>,
    pub(crate) peer: SocketAddr,
    /// Our end of the socket.
    pub(crate) local: Option<SocketAddr>,
    /// What was agreed on with a client that has TLS.
    pub(crate) tls: Option<Arc<TlsSession>>,
    pub(crate) phase: Phase,
    /// The time of this turn.
    pub(crate) now: Instant,
    /// The same, in milliseconds since the connection was made.
    pub(crate) now_ms: u64,
    pub(crate) opened_at: Instant,
    /// When a delivery may have taken too long.
    pub(crate) settle_by: Option<Instant>,
    /// A commit or close was asked for in this turn: somebody waits for what is settled in it.
    pub(crate) urgent: bool,
    /// `connection.close-ok` follows when the batches of this turn are done.
    pub(crate) closing: Option<u64>,
    /// It also waits until the names of exclusive queues are free.
    pub(crate) closing_names: bool,
    pub(crate) decoder: FrameDecoder,
    pub(crate) outbox: Outbox,
    pub(crate) client: Client,
    pub(crate) frame_max: u32,
    pub(crate) channel_max: u16,
    /// Zero: no heartbeats.
    pub(crate) heartbeat: Duration,
    pub(crate) user: Option<Arc<User>>,
    /// When the user's credential expires and the connection is closed.
    pub(crate) expires_at: Option<Instant>,
    pub(crate) vhost: Option<Arc<Vhost>>,
    pub(crate) mechanism: Box<str>,
    pub(crate) channels: FxHashMap<u16, Channel>,
    pub(crate) consumers: FxHashMap<u32, Consumer>,
    pub(crate) next_local: u32,
    next_epoch: u32,
    pub(crate) staging: Staging,
    pub(crate) turns: Turns,
    /// Channels with publishes in this turn that want a confirm, each once.
    pub(crate) confirming: Vec<u16>,
    pub(crate) routes: RouteCache,
    pub(crate) route_set: RouteSet,
    /// Keys of messages that have not arrived yet.
    pub(crate) on_their_way: Vec<KeyOnItsWay>,
    /// Channels with consumers that are told of room within their limit if others have not taken it.
    pub(crate) resuming: Vec<u16>,
    /// What happened to messages on all channels.
    pub(crate) tally: Tally,
    /// How large the messages are that were published.
    pub(crate) sizes: Sizes,
    /// Turns with publishes that are to be confirmed, and when they were.
    pub(crate) confirming_since: VecDeque<(u64, Instant)>,
    pub(crate) in_flight_bytes: usize,
    pub(crate) fan_out: FanOut,
    /// Something was published since nothing was in flight.
    pub(crate) publishes_in_flight: bool,
    /// The channel whose pending answer holds the input up; 0: the connection waits for one.
    pub(crate) stalled: Option<u16>,
    /// What was said about the user, if another server knows what it may do.
    pub(crate) answers: Option<Box<Answers>>,
    /// What the client sent last depends on users, exchanges or queues, and this node may not know what others have changed.
    pub(crate) freshness: Freshness,
    /// The client wants to publish during an alarm, and is not read.
    pub(crate) blocked: Option<Blocked>,
    /// Alarms apply to the connection. They do not to the node's own events and to single publishes through the HTTP API.
    pub(crate) is_blockable: bool,
    /// Consumers whose queue is gone, to be told of after the answer to the delete that a channel waits for.
    pub(crate) held_cancels: Vec<u32>,
    /// Encoded deliveries that count in [`ConnectionHandle::outstanding`] until they are in the socket.
    pub(crate) unwritten_deliveries: usize,
    /// When this node last went on after it was stopped, as far as this connection knows.
    pub(crate) resumed_at: Duration,
    pub(crate) last_read: Instant,
    /// Nothing came for a while: the socket is read though much waits to be written to it.
    looks_for_life: bool,
    /// No client is there any more who could take what waits in the outbox.
    is_given_up: bool,
    last_write: Instant,
    /// What only clients of AMQP 1.0 have; `None`: this one speaks 0-9-1.
    pub(crate) amqp10: Option<Box<Amqp10>>,
}

/// The key by which a deduplicating exchange knows a message that is on its way to queues.
#[derive(Debug)]
pub(crate) struct KeyOnItsWay {
    /// Until when.
    pub(crate) turn: u64,
    /// As [`queue::Enqueue::publish`] names it; 0: no queue refuses it.
    pub(crate) publish: u64,
    pub(crate) key: Kept,
}

impl Session {
    pub(crate) fn new(node: Arc<Node>, handle: Arc<ConnectionHandle>, peer: SocketAddr, now: Instant) -> Self {
        let staging = Staging::new(handle.id.0, node.shards().shard_count());
        let route_set = RouteSet::near(node.shards().first_remote_shard());
        let settings = node.settings();
        Self {
            decoder: FrameDecoder::new(settings.initial_frame_max),
            frame_max: settings.frame_max,
            channel_max: settings.channel_max,
            staging,
            node,
            handle,
            peer,
            local: None,
            tls: None,
            phase: Phase::Header,
            now,
            now_ms: 0,
            opened_at: now,
            settle_by: None,
            urgent: false,
            closing: None,
            closing_names: false,
            outbox: Outbox::new(),
            client: Client::default(),
            heartbeat: Duration::ZERO,
            user: None,
            expires_at: None,
            vhost: None,
            mechanism: Box::default(),
            channels: FxHashMap::default(),
            consumers: FxHashMap::default(),
            next_local: 1,
            next_epoch: 1,
            turns: Turns::default(),
            confirming: Vec::new(),
            routes: RouteCache::default(),
            route_set,
            on_their_way: Vec::new(),
            resuming: Vec::new(),
            tally: Tally::default(),
            sizes: Sizes::default(),
            confirming_since: VecDeque::new(),
            in_flight_bytes: 0,
            fan_out: FanOut::default(),
            publishes_in_flight: false,
            stalled: None,
            answers: None,
            freshness: Freshness::Open,
            blocked: None,
            is_blockable: true,
            held_cancels: Vec::new(),
            unwritten_deliveries: 0,
            resumed_at: Duration::ZERO,
            last_read: now,
            looks_for_life: false,
            is_given_up: false,
            last_write: now,
            amqp10: None,
        }
    }

    // ---- what the task asks -----------------------------------------------------------------------------------------

    /// Says what time it is: before each turn.
    pub(crate) fn set_now(&mut self, now: Instant) {
        self.now = now;
        self.now_ms = u64::try_from(now.duration_since(self.opened_at).as_millis()).unwrap_or(u64::MAX);
    }

    /// Whether more bytes can be taken now.
    pub(crate) fn wants_input(&self) -> bool {
        self.stalled.is_none()
            && self.freshness != Freshness::Awaited
            && self.blocked.is_none()
            && !self.is_backlogged()
            && (self.outbox.len() < OUTBOX_STOP_READING || self.looks_for_life)
    }

    /// Whether the shards have so much of this connection's work left that it is not read.
    pub(crate) fn is_backlogged(&self) -> bool {
        self.in_flight_bytes >= IN_FLIGHT_HIGH || !self.fan_out.has_room(&self.staging)
    }

    /// Whether the socket is to be closed though it has not taken all: nobody is there to take it.
    pub(crate) fn gives_output_up(&self) -> bool {
        self.is_gone() && (self.is_given_up || self.now >= self.last_write + CLOSE_PATIENCE)
    }

    /// Whether the socket is to be closed once the outbox is empty.
    pub(crate) fn is_gone(&self) -> bool {
        self.phase == Phase::Gone
    }

    /// When [`Session::tick`] is due next, at the latest.
    pub(crate) fn next_tick(&self) -> Option<Instant> {
        match self.phase {
            Phase::Header | Phase::Start | Phase::Tune | Phase::Open => {
                Some(self.opened_at + self.node.settings().handshake_timeout)
            }
            Phase::Running => {
                let heartbeat = (!self.heartbeat.is_zero()).then(|| self.now + self.heartbeat / 4);
                let beat = self.amqp10_beat().map(|every| self.now + every / 2);
                [heartbeat, beat, self.settle_by, self.expires_at].into_iter().flatten().min()
            }
            Phase::Closing { until, .. } | Phase::Lingering { until } => Some(until),
            Phase::Gone => Some(self.last_write + CLOSE_PATIENCE),
        }
    }

    /// The name of the connection as RabbitMQ's tools show it, for logs.
    pub(crate) fn log_name(&self) -> String {
        match &self.client.name {
            Some(name) => format!("{} ({name})", self.peer),
            None => self.peer.to_string(),
        }
    }

    // ---- inputs -----------------------------------------------------------------------------------------------------

    /// Something has come from the socket.
    pub(crate) fn heard(&mut self) {
        (self.last_read, self.looks_for_life) = (self.now, false);
    }

    /// Takes bytes from the socket and answers how many it could use. The rest comes again, with more behind it.
    pub(crate) fn input(&mut self, data: &[u8]) -> usize {
        let mut used = 0;
        let mut is_sure = std::mem::replace(&mut self.freshness, Freshness::Open) == Freshness::Enough;
        if self.phase == Phase::Header {
            used = self.protocol_header(data);
        }
        if self.amqp10.is_some() {
            return used + self.amqp10_input(&data[used..], is_sure);
        }
        while self.wants_input() {
            let deaf = match self.phase {
                Phase::Header => break,
                Phase::Closing { deaf, .. } => deaf,
                Phase::Lingering { .. } | Phase::Gone => true,
                _ => false,
            };
            if deaf {
                // Where frames begin is not known any more; the one that is waited for is found by its bytes.
                if data[used..].windows(CONNECTION_CLOSE_OK.len()).any(|bytes| bytes == CONNECTION_CLOSE_OK) {
                    self.phase = Phase::Gone;
                }
                return data.len();
            }
            if is_sure {
                used += self.publish_run(&data[used..]);
                if self.is_backlogged() {
                    break;
                }
            }
            match self.decoder.decode(&data[used..]) {
                Ok(None) => break,
                Ok(Some((frame, bytes))) => {
                    if self.must_wait(&frame) {
                        break;
                    }
                    if !is_sure && self.asks_of_metadata(&frame) {
                        is_sure = self.node.cluster().is_up_to_date();
                        if !is_sure {
                            self.catch_up();
                            break;
                        }
                        // A publish can take the fast path now.
                        continue;
                    }
                    let handled = self.frame(frame);
                    if let Err(Fault::Ask(question)) = handled {
                        // The frame comes again with the answer.
                        self.ask(*question);
                        break;
                    }
                    used += bytes;
                    self.frame_is_done();
                    if let Err(fault) = handled {
                        self.fault(frame.channel, fault);
                    }
                }
                Err(exception) => {
                    self.connection_exception(exception);
                    if let Phase::Closing { deaf, .. } = &mut self.phase {
                        *deaf = true;
                    }
                }
            }
        }
        used
    }

    /// The client hung up.
    pub(crate) fn end_of_input(&mut self) {
        if self.phase == Phase::Running {
            tracing::info!(connection = %self.log_name(), "client unexpectedly closed TCP connection");
        }
        self.release_everything();
        self.phase = Phase::Gone;
    }

    /// Takes an event.
    pub(crate) fn event(&mut self, event: Event) {
        match event {
            Event::Deliver(delivery) => self.deliver(delivery),
            Event::BatchDone { shard, number } => self.batch_done(shard, number),
            Event::Rejected { shard, number, publish } => self.turns.refused(shard, number, publish),
            Event::Reply { token, reply } => self.reply(token, reply),
            Event::Metadata { token: CLOSING, .. } => self.names_are_free(),
            Event::Metadata { token: CAUGHT_UP, .. } => self.freshness = Freshness::Enough,
            Event::Metadata { token: ROOM, result } => self.room_is_known(result.map(|_| ())),
            Event::Metadata { token, result } => self.metadata(token, result),
            Event::Cancelled { consumer } => self.consumer_cancelled(consumer),
            Event::Activity { consumer, is_active, ready } => self.consumer_activity(consumer, is_active, ready),
            Event::StreamReadable { consumer } => self.read_stream(consumer),
            Event::StreamRead(read) => self.stream_was_read(*read),
            Event::DirectReply { channel, key, message } => self.direct_reply(channel, key, &message),
            Event::Alarm => self.alarm_changed(),
            Event::PoliciesChanged => self.look_up_timeouts(),
            Event::Shutdown => self.shutdown("broker forced connection closure with reason 'shutdown'"),
            Event::Close(text) => self.shutdown(&text),
            Event::LoggedIn(login) => self.login_is_known(&login.0, login.1),
            Event::Renewed(renewed) => self.secret_is_known(renewed),
            Event::Forbidden { consumer } => self.consumer_forbidden(consumer),
            Event::Answer(answer) => self.permission_is_known(answer.0, answer.1),
            Event::Describe(answer) => {
                // The caller may have lost patience.
                let _ = answer.send(self.describe());
            }
        }
        self.release_cancels();
        self.take_answers();
    }

    /// Time went by.
    pub(crate) fn tick(&mut self) {
        self.close_if_expired();
        if self.phase == Phase::Running && self.settle_by.is_some_and(|at| self.now >= at) {
            self.end_late_consumers();
        }
        match self.phase {
            Phase::Header | Phase::Start | Phase::Tune | Phase::Open
                if self.now >= self.opened_at + self.node.settings().handshake_timeout =>
            {
                tracing::warn!(connection = %self.log_name(), "handshake_timeout: the client did not complete the AMQP handshake; closing the connection");
                self.phase = Phase::Gone;
            }
            Phase::Running => self.beat(),
            Phase::Closing { until, .. } | Phase::Lingering { until } if self.now >= until => {
                self.say_last_words();
                (self.phase, self.is_given_up) = (Phase::Gone, true);
            }
            _ => {}
        }
        self.take_answers();
    }

    /// Ends a connection that is silent for too long, and is not silent itself.
    fn beat(&mut self) {
        if !self.heartbeat.is_zero() {
            // A client that is not read cannot be blamed for silence.
            let silent = self.now.duration_since(self.last_read);
            // One that takes nothing has to be read now and then, or it could be dead for ever.
            self.looks_for_life = silent > self.heartbeat;
            if silent > self.heartbeat * 2 && self.wants_input() {
                let timeout = self.heartbeat.as_secs();
                tracing::warn!(connection = %self.log_name(), "missed heartbeats from client, timeout: {timeout}s");
                if !self.close_idle() {
                    self.release_everything();
                    (self.phase, self.is_given_up) = (Phase::Gone, true);
                }
                return;
            }
        }
        let of_091 = || (!self.heartbeat.is_zero()).then(|| self.heartbeat / 2);
        let every = if self.amqp10.is_some() { self.amqp10_beat() } else { of_091() };
        if every.is_some_and(|every| self.now.duration_since(self.last_write) >= every) && self.outbox.is_empty() {
            match self.amqp10 {
                None => encode::heartbeat(self.outbox.buffer()),
                Some(_) => amqp10::frame::heartbeat(self.outbox.buffer()),
            }
        }
    }

    /// `bytes` of the outbox are in the socket.
    pub(crate) fn written(&mut self, bytes: usize) {
        ConnectionHandle::count_bytes(&self.handle.sent, bytes);
        self.outbox.advance(bytes);
        self.last_write = self.now;
        let all = self.outbox.is_empty();
        let done = if all { self.unwritten_deliveries } else { bytes.min(self.unwritten_deliveries) };
        self.unwritten_deliveries -= done;
        if done > 0 && self.handle.written(done) {
            self.resume_consumers(None);
        }
        if all {
            self.outbox.shrink();
        }
    }

    /// Something is gathered for the shards, and goes with the next turn.
    pub(crate) fn has_staged(&self) -> bool {
        self.staging.has_ops()
    }

    /// The end of a turn: what was gathered goes to the shards.
    pub(crate) fn flush(&mut self) {
        self.handle.tally.show(&self.tally);
        self.handle.sizes.show(&self.sizes);
        let turn = self.turns.current();
        self.fan_out.begin_turn(turn, self.staging.extra_copies(), self.node.alarms());
        let mut batches = Vec::new();
        self.staging.flush(self.node.shards(), &self.handle, self.urgent, |sent| {
            batches.push((sent.shard, sent.number, sent.bytes));
        });
        let mut waiting = Vec::new();
        for channel in self.confirming.drain(..) {
            if let Some(open) = self.channels.get_mut(&channel)
                && open.confirms.as_mut().is_some_and(|confirms| confirms.close_group(turn))
            {
                waiting.push((channel, open.epoch));
            }
        }
        self.in_flight_bytes += batches.iter().map(|&(_, _, bytes)| bytes).sum::<usize>();
        self.block_if_backlogged();
        self.add_waiting(turn, &mut waiting);
        if batches.is_empty() && waiting.is_empty() {
            return;
        }
        if !waiting.is_empty() {
            self.confirming_since.push_back((turn, self.now));
        }
        if let Some(done) = self.turns.end(batches, waiting) {
            self.turn_done(done);
            self.take_answers();
        }
    }

    fn batch_done(&mut self, shard: u32, number: u64) {
        let (bytes, done) = self.turns.batch_done(shard, number);
        self.in_flight_bytes -= bytes;
        self.publishes_in_flight &= self.in_flight_bytes > 0;
        if let Some(turn) = done {
            self.fan_out.end_turn(turn.id);
            self.turn_done(turn);
        }
        if !self.resuming.is_empty() {
            std::mem::take(&mut self.resuming).into_iter().for_each(|channel| self.resume_next(channel));
        }
    }

    // ---- frames -----------------------------------------------------------------------------------------------------

    /// Takes nothing more from the client until other nodes have said whether there is room for the connection.
    pub(crate) fn wait_for_room(&mut self, question: Question) {
        self.stalled = Some(0);
        self.node.quotas().ask_for_room(question, &self.handle, ROOM);
    }

    fn room_is_known(&mut self, result: Result<(), Exception>) {
        self.unstall(0);
        if self.phase == Phase::Open
            && let Err(fault) = result.map_err(Fault::from).and_then(|()| self.opened())
        {
            self.fault(0, fault);
        }
    }

    /// Something happened to messages from a queue.
    pub(crate) fn count_of_queue(&mut self, number: u16, queue: QueueId, what: Counted, messages: u64) {
        self.tally.add(what, messages);
        if let Some(channel) = self.channels.get_mut(&number) {
            channel.tally.of_queue(queue).add(what, messages);
        }
    }

    /// Something happened to a message with this envelope that was published.
    pub(crate) fn count_of_publish(&mut self, number: u16, envelope: &[u8], what: Counted) {
        self.tally.count(what);
        if let Some(channel) = self.channels.get_mut(&number) {
            channel.tally.publishes(envelope);
            channel.tally.of_publish(what, 1);
        }
    }

    // ---- helpers ----------------------------------------------------------------------------------------------------

    /// Puts a method in the outbox.
    pub(crate) fn send(&mut self, channel: u16, method: AMQPClass) {
        let Some(method) = self.keep_answer(channel, method) else { return };
        encode::method(self.outbox.buffer(), channel, &method);
    }

    /// An open channel. Handlers of methods are called for those only.
    pub(crate) fn open(&mut self, number: u16) -> &mut Channel {
        self.channels.get_mut(&number).expect("methods are handled on open channels")
    }

    /// The virtual host. Channels exist only after `connection.open`.
    pub(crate) fn vhost(&self) -> &Arc<Vhost> {
        self.vhost.as_ref().expect("a running connection has a virtual host")
    }

    /// The user. Channels exist only after the login.
    pub(crate) fn user(&self) -> &Arc<User> {
        self.user.as_ref().expect("a running connection has a user")
    }

    /// A number for a consumer or holder that this connection never used.
    pub(crate) fn new_local(&mut self) -> u32 {
        let local = self.next_local;
        self.next_local = self.next_local.checked_add(1).expect("consumer numbers fit 32 bits");
        local
    }

    /// A number that distinguishes this use of a channel number from earlier ones.
    pub(crate) fn new_epoch(&mut self) -> u32 {
        let epoch = self.next_epoch;
        self.next_epoch = epoch.wrapping_add(1);
        epoch
    }

    /// When a socket that is to be dropped in silence goes.
    pub(crate) fn drop_later(&mut self, reason: &str) {
        tracing::warn!(connection = %self.log_name(), reason, "AMQP handshake failed; closing the connection");
        self.phase = Phase::Lingering { until: self.now + DROP_DELAY };
    }

    pub(crate) fn close_deadline(&self) -> Instant {
        self.now + CLOSE_PATIENCE
    }
}
