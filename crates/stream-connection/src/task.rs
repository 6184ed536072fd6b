//! A connection of the stream protocol: the socket, and turns.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use connection::{OffloadSchedule, SuspendedOutput};
use inboxes::{ConnectionHandle, Event, Notice, ProtocolKind, unmapped};
use node::Node;
use runtime::{DisconnectWatch, Mailbox, STALL_CHECK_INTERVAL, STALL_TIMEOUT, is_read_closed};
use session::Session;
use stream_protocol::request::Request;
use stream_protocol::{Code, Frame, FrameDecoder, Key, Malformed, TooLarge, answer};
use tokio::time::Sleep;
use topology::ShardId;

use crate::input::Input;
use crate::opening::Opening;
use crate::output::Output;
use crate::publish_budget::BudgetShare;
use crate::publish_lease::PublishLease;
use crate::publishers::Publishers;
use crate::socket::Socket;
use crate::stream_client::StreamClient;
use crate::streaming::Streaming;
use crate::subscriptions::Subscriptions;

/// Turns before other tasks of the thread get their chance, when there is always more to do.
const TURNS_PER_POLL: usize = 16;
/// With so many bytes on their way to the socket subscriptions get nothing more: it keeps a socket busy for longer than a turn takes.
pub(crate) const OUTPUT_HIGH: usize = 1024 * 1024;
/// With so many bytes that a client does not take it is not read either: only its own commands can have caused them.
const OUTPUT_STOP_READING: usize = 8 * 1024 * 1024;
/// How long a client may take to answer `close`, or to take what was written before the end.
const CLOSE_PATIENCE: Duration = Duration::from_secs(10);
/// How often unsent output is checked for deleted segments. Retention runs at the same interval.
const DELETED_FILES_INTERVAL: Duration = Duration::from_secs(1);
/// The timer is never set for sooner than this.
const MIN_TICK: Duration = Duration::from_millis(10);

/// Where a connection is in its life.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// It is not open yet.
    Opening(Opening),
    Open,
    /// The server has sent `close`: all but the answer is ignored.
    Closing {
        until: Instant,
    },
    /// To be closed when all is written.
    Gone {
        until: Instant,
    },
}

/// What a turn leaves to be done.
enum Next {
    /// A frame that may have to wait for somebody.
    Call(Vec<u8>),
    Over,
}

/// A connection.
pub(crate) struct Connection {
    pub(crate) node: Arc<Node>,
    pub(crate) handle: Arc<ConnectionHandle>,
    pub(crate) streaming: Arc<Streaming>,
    pub(crate) socket: Socket,
    pub(crate) session: Session,
    pub(crate) phase: Phase,
    /// The time of this turn.
    pub(crate) now: Instant,
    opened_at: Instant,
    last_read: Instant,
    last_write: Instant,
    timer: Pin<Box<Sleep>>,
    input: Input,
    /// Covers what the client has published during a memory alarm, until that is stored.
    budget_share: BudgetShare,
    lease: PublishLease,
    pub(crate) output: Output,
    offloads: OffloadSchedule,
    /// Largest frame that is taken now, in bytes; 0 is no limit.
    pub(crate) decoder: FrameDecoder,
    /// What was agreed on, for when it is open.
    pub(crate) frame_max: u32,
    /// Zero: no heartbeats.
    pub(crate) heartbeat: Duration,
    /// What the client says of itself.
    pub(crate) properties: Vec<(String, String)>,
    pub(crate) client: StreamClient,
    /// The epochs of the recovered shards when the client connected.
    pub(crate) epochs: BTreeMap<ShardId, u64>,
    pub(crate) publishers: Publishers,
    pub(crate) subscriptions: Subscriptions,
    /// Bounded by the subscriptions and streams that there are.
    pub(crate) notices: Arc<Mailbox<Notice>>,
    /// The client takes chunks in version 2, with how far the stream is.
    pub(crate) wants_committed: bool,
    /// The client is not read, because it has published during a disk alarm.
    pub(crate) is_blocked: bool,
    /// Exists while an alarm, the metadata lease or a shard without a majority blocks the connection.
    watch: Option<DisconnectWatch>,
    events: Vec<Event>,
}

impl Connection {
    pub(crate) fn new(streaming: Arc<Streaming>, socket: Socket, peer: SocketAddr) -> Self {
        let node = Arc::clone(&streaming.node);
        let now = Instant::now();
        let settings = &node.settings().stream;
        let mut session = Session::new(&node, unmapped(peer), socket.local_addr().map(unmapped), now);
        session.set_protocol(ProtocolKind::Stream);
        if let Some(tls) = socket.tls() {
            session.set_tls(tls);
        }
        Self {
            handle: Arc::clone(session.handle()),
            streaming,
            session,
            socket,
            phase: Phase::Opening(Opening::default()),
            now,
            opened_at: now,
            last_read: now,
            last_write: now,
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
            input: Input::default(),
            budget_share: BudgetShare::default(),
            lease: PublishLease::default(),
            output: Output::default(),
            offloads: OffloadSchedule::default(),
            decoder: FrameDecoder { frame_max: settings.initial_frame_max },
            frame_max: settings.frame_max,
            heartbeat: Duration::ZERO,
            properties: Vec::new(),
            client: StreamClient::new(node.shards(), node.connections().new_id()),
            epochs: node.membership().epochs(),
            publishers: Publishers::default(),
            subscriptions: Subscriptions::default(),
            notices: Arc::default(),
            wants_committed: false,
            is_blocked: false,
            watch: None,
            events: Vec::new(),
            node,
        }
    }

    /// Serves the client until it has gone.
    pub(crate) async fn serve(mut self) {
        loop {
            match poll_fn(|context| self.turns(context)).await {
                Next::Over => return,
                Next::Call(frame) => {
                    let called = match Frame::decode(&frame).and_then(|frame| Request::decode(&frame)) {
                        Ok(Request::Call(correlation, call)) => self.call(correlation, call).await,
                        Ok(Request::StoreOffset { reference, stream, offset }) => {
                            self.store_offset(reference, stream, offset).await;
                            Ok(())
                        }
                        Ok(Request::ConsumerUpdated { correlation, offset }) => {
                            self.consumer_updated(correlation, offset).await;
                            Ok(())
                        }
                        _ => Ok(()),
                    };
                    if let Err(malformed) = called {
                        self.refuse(malformed);
                    }
                }
            }
        }
    }

    /// The name of the connection as RabbitMQ's tools show it, for logs.
    pub(crate) fn log_name(&self) -> String {
        self.session.log_name()
    }

    /// Runs a deletion, unless the client disconnects while its call is stalled. A late deletion would remove messages that were
    /// confirmed since.
    pub(crate) async fn unless_disconnected<T>(&self, deletion: impl Future<Output = T>) -> Option<T> {
        let disconnected = async {
            let is_stalled = || self.last_read.elapsed() >= STALL_TIMEOUT || self.session.has_just_resumed();
            while !(is_stalled() && is_read_closed(self.socket.tcp())) {
                tokio::time::sleep(STALL_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = disconnected => None,
            result = deletion => Some(result),
        }
    }

    fn turns(&mut self, context: &mut Context<'_>) -> Poll<Next> {
        for _ in 0..TURNS_PER_POLL {
            self.now = Instant::now();
            let mut progress = self.take_events();
            progress |= self.take_confirms(context);
            progress |= self.take_notices();
            match self.read(context) {
                Ok(read) => progress |= read,
                Err(()) => return Poll::Ready(Next::Over),
            }
            let unhandled_bytes = self.input.unhandled_bytes();
            let Ok(is_admitted) = self.admit_input(context) else { return Poll::Ready(Next::Over) };
            let call = if is_admitted { self.frames() } else { None };
            progress |= self.input.unhandled_bytes() < unhandled_bytes;
            self.client.flush();
            self.budget_share.shrink_to(self.client.in_flight_bytes());
            if !self.wants_input() {
                self.input.shrink();
            }
            progress |= self.deliver(context);
            match self.write(context) {
                Ok(written) => progress |= written,
                Err(error) => {
                    tracing::debug!(%error, "cannot write to a client");
                    return Poll::Ready(Next::Over);
                }
            }
            if self.offloads.count(&self.node, self.output.len()) {
                self.offload_if_due();
            }
            self.suspend_stalled_output();
            self.handle.tally.show(self.session.counters());
            if let Some(frame) = call {
                return Poll::Ready(Next::Call(frame));
            }
            if let Phase::Gone { until } = self.phase
                && (self.output.len() == 0 || self.now >= until)
            {
                if !self.output.is_suspended() {
                    self.socket.say_goodbye(context);
                }
                return Poll::Ready(Next::Over);
            }
            self.update_watch();
            progress |= self.tick(context);
            if !progress
                && self.handle.mailbox.poll_ready(context).is_pending()
                && self.notices.poll_ready(context).is_pending()
                && self.lease.poll_response(context, &self.node).is_pending()
            {
                if self.node.alarms().is_memory_short() {
                    self.subscriptions.release_read_ahead();
                    self.input.spool(&self.node, &self.decoder);
                }
                return Poll::Pending;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    // ---- the socket -------------------------------------------------------------------------------------------------

    /// Whether more frames can be taken now.
    fn wants_input(&self) -> bool {
        // Streams keep nothing in memory, so its alarm does not block them; less may be on the way then.
        let in_flight_high = if self.node.alarms().block_publishers() {
            StreamClient::IN_FLIGHT_LOW
        } else {
            StreamClient::IN_FLIGHT_HIGH
        };
        !self.is_blocked
            && !matches!(self.phase, Phase::Gone { .. })
            && self.client.in_flight_bytes() < in_flight_high
            && self.output.len() < OUTPUT_STOP_READING
    }

    /// Watches for a disconnect while the input can stay unread indefinitely.
    fn update_watch(&mut self) {
        let awaits_shard = self.node.shards().outages().any() && self.client.in_flight_bytes() > 0;
        if self.is_blocked || self.lease.is_awaited() || awaits_shard && !self.wants_input() {
            let now = self.now;
            self.watch.get_or_insert_with(|| DisconnectWatch::new(now));
        } else if let Some(watch) = self.watch.take() {
            watch.end(self.socket.tcp());
        }
    }

    /// Reads once, if what was read before is used up. `Err`: the connection is over.
    fn read(&mut self, context: &mut Context<'_>) -> Result<bool, ()> {
        if !self.wants_input() {
            return Ok(false);
        }
        let missing_bytes = self.input.missing_bytes(&self.decoder);
        if missing_bytes == Some(0) {
            return Ok(false);
        }
        let polled = self.input.poll_read(context, &mut self.socket, &self.node, missing_bytes.unwrap_or(0));
        match polled {
            Poll::Pending => {
                self.input.shrink();
                Ok(false)
            }
            Poll::Ready(Ok(bytes)) if bytes > 0 => {
                self.last_read = self.now;
                self.lease.begin_input();
                ConnectionHandle::count_bytes(&self.handle.received, bytes);
                Ok(true)
            }
            Poll::Ready(end) => {
                if let Err(error) = end {
                    tracing::debug!(%error, "cannot read from a client");
                } else if self.phase == Phase::Open {
                    tracing::info!(connection = %self.log_name(), "client unexpectedly closed TCP connection");
                }
                Err(())
            }
        }
    }

    fn write(&mut self, context: &mut Context<'_>) -> std::io::Result<bool> {
        let written = self.output.write(context, &self.node, &mut self.socket)?;
        if written > 0 {
            ConnectionHandle::count_bytes(&self.handle.sent, written);
            self.last_write = self.now;
        }
        self.handle.outstanding.store(self.output.len(), Ordering::Relaxed);
        Ok(written > 0)
    }

    // ---- frames -----------------------------------------------------------------------------------------------------

    /// Returns whether the input is in memory and may be handled now. `Err`: the connection is over.
    fn admit_input(&mut self, context: &mut Context<'_>) -> Result<bool, ()> {
        let missing_bytes = self.input.missing_bytes(&self.decoder);
        let is_ready = self.wants_input() && missing_bytes.is_none_or(|bytes| bytes == 0);
        let may_publish = is_ready && missing_bytes.is_some() && !self.publishers.all.is_empty();
        if !may_publish || !self.node.alarms().is_memory_short() {
            self.budget_share.cancel_request();
        } else if !self.budget_share.acquire(context, &self.streaming.publish_budget, self.input.unhandled_bytes()) {
            return Ok(false);
        }
        if is_ready && let Err(error) = self.input.restore(&self.node) {
            tracing::error!(connection = %self.log_name(), "{error}; closing the connection");
            return Err(());
        }
        Ok(is_ready)
    }

    /// Works off what was read. Returns a frame that may have to wait for somebody.
    fn frames(&mut self) -> Option<Vec<u8>> {
        while self.wants_input() {
            let input = std::mem::take(&mut self.input);
            let (used, call) = self.frame(input.bytes());
            self.input = input;
            self.input.advance(used);
            if call.is_some() || used == 0 {
                return call;
            }
        }
        None
    }

    /// Works off the first frame. Returns its length, or 0 if it is incomplete or waits for the metadata lease.
    fn frame(&mut self, bytes: &[u8]) -> (usize, Option<Vec<u8>>) {
        let (frame, used) = match self.decoder.decode(bytes) {
            Ok(Some(found)) => found,
            Ok(None) => return (0, None),
            Err(too_large) => {
                self.refuse_large(too_large);
                return (bytes.len(), None);
            }
        };
        let request = Frame::decode(frame).and_then(|frame| Request::decode(&frame));
        if matches!(self.phase, Phase::Closing { .. }) {
            if request == Ok(Request::Closed) {
                self.end();
            }
            return (used, None);
        }
        let is_open = self.phase == Phase::Open;
        let handled = match request {
            Ok(Request::Call(..)) => return (used, Some(frame.to_vec())),
            Ok(Request::Heartbeat) => Ok(()),
            Ok(Request::Tune { frame_max, heartbeat_secs }) if !is_open => {
                self.tuned(frame_max, heartbeat_secs);
                Ok(())
            }
            Ok(Request::Publish { .. }) if is_open && !self.lease.covers_input(&self.node) => return (0, None),
            Ok(Request::Publish { publisher, entries }) if is_open => self.publish(publisher, entries),
            Ok(Request::Credit { subscription, credit }) if is_open => {
                self.credit(subscription, credit);
                Ok(())
            }
            // It may have to ask whether the user may read.
            Ok(Request::StoreOffset { .. }) if is_open => return (used, Some(frame.to_vec())),
            // It may have to wait for this node's replica.
            Ok(Request::ConsumerUpdated { .. }) if is_open => return (used, Some(frame.to_vec())),
            Ok(_) => Err(Malformed("unexpected command")),
            Err(malformed) => Err(malformed),
        };
        if let Err(malformed) = handled {
            self.refuse(malformed);
        }
        (used, None)
    }

    /// A frame that makes no sense ends the connection: with a word, if it is open.
    pub(crate) fn refuse(&mut self, malformed: Malformed) {
        tracing::warn!(connection = %self.log_name(), "invalid stream protocol frame; closing the connection: {malformed}");
        self.close(Code::UnknownFrame, "unknown frame");
    }

    fn refuse_large(&mut self, too_large: TooLarge) {
        if !matches!(self.phase, Phase::Closing { .. }) {
            tracing::warn!(connection = %self.log_name(), "stream protocol frame is too large; closing the connection: {too_large}");
            self.close(Code::FrameTooLarge, "frame too large");
        }
    }

    fn close(&mut self, code: Code, reason: &str) {
        if self.phase != Phase::Open {
            return self.end();
        }
        self.count_error(code);
        answer::close(self.output.buffer(), code, reason);
        self.phase = Phase::Closing { until: self.now + CLOSE_PATIENCE };
    }

    /// The connection is to be closed when all is written.
    pub(crate) fn end(&mut self) {
        self.phase = Phase::Gone { until: self.now + CLOSE_PATIENCE };
    }

    /// Writes an answer that has nothing but a code.
    pub(crate) fn respond(&mut self, key: Key, correlation: u32, code: Code) {
        self.count_error(code);
        answer::response(self.output.buffer(), key, correlation, code);
    }

    // ---- events and time --------------------------------------------------------------------------------------------

    fn take_events(&mut self) -> bool {
        let mut events = std::mem::take(&mut self.events);
        self.handle.mailbox.take(&mut events);
        let any = !events.is_empty();
        for event in events.drain(..) {
            match event {
                Event::Alarm if self.is_blocked && !self.is_storage_short() => {
                    (self.is_blocked, self.last_read) = (false, self.now);
                }
                // Clients connect again when the socket is closed, but not after a `close`.
                Event::Shutdown => self.end(),
                Event::Close(reason) => {
                    tracing::info!(connection = %self.log_name(), %reason, "stream connection closed");
                    self.end();
                }
                Event::Describe(answer) => {
                    // The caller may have lost patience.
                    let _ = answer.send(self.describe());
                }
                _ => {}
            }
        }
        self.events = events;
        any
    }

    fn next_tick(&self) -> Option<Instant> {
        match self.phase {
            Phase::Opening(_) => Some(self.opened_at + self.node.settings().handshake_timeout),
            Phase::Open => {
                let heartbeat = (!self.heartbeat.is_zero()).then(|| self.now + self.heartbeat / 4);
                let login_ends = self.time_to_expiry().map(|left| self.now + left);
                let next_check = self.watch.as_ref().map(DisconnectWatch::next_check);
                [
                    heartbeat,
                    login_ends,
                    next_check,
                    self.subscriptions.next_tick(),
                    self.offload_at(),
                    self.suspend_at(),
                    self.output.has_files().then(|| self.now + DELETED_FILES_INTERVAL),
                ]
                .into_iter()
                .flatten()
                .min()
            }
            Phase::Closing { until } | Phase::Gone { until } => Some(until),
        }
    }

    /// When the output moves to disk, unless the client reads before.
    fn offload_at(&self) -> Option<Instant> {
        self.offloads.due_at(&self.node, self.last_write, self.output.len(), || self.output.movable_bytes())
    }

    fn offload_if_due(&mut self) {
        if self.offload_at().is_some_and(|at| at <= self.now) {
            self.output.offload(&self.node);
            self.offloads.record(self.now, self.output.movable_bytes());
        }
    }

    /// When the output is suspended, unless the client reads before.
    fn suspend_at(&self) -> Option<Instant> {
        let has_output = || self.output.len() > 0 || !self.socket.is_flushed();
        SuspendedOutput::due_at(&self.node, self.last_write).filter(|_| !self.output.is_suspended() && has_output())
    }

    /// Frees all output buffers of a client that does not read during a memory alarm. This follows a write, so the task is woken when the
    /// socket has room.
    fn suspend_stalled_output(&mut self) {
        if self.suspend_at().is_some_and(|at| at <= self.now) {
            self.offload_if_due();
            self.output.suspend(&mut self.socket);
        }
        self.output.spool_suspended(&self.node);
    }

    /// When the timer is to be set for.
    fn next_look(&self) -> Option<tokio::time::Instant> {
        Some(self.next_tick()?.max(self.now + MIN_TICK).into())
    }

    /// Looks whether it is time for something.
    fn tick(&mut self, context: &mut Context<'_>) -> bool {
        let Some(next) = self.next_look() else { return false };
        if next < self.timer.deadline() {
            self.timer.as_mut().reset(next);
        }
        if self.timer.as_mut().poll(context).is_pending() {
            return false;
        }
        match self.phase {
            Phase::Opening(_) if self.now >= self.opened_at + self.node.settings().handshake_timeout => {
                tracing::warn!(connection = %self.log_name(), "handshake_timeout: the client did not complete the stream protocol handshake; closing the \
                     connection");
                self.end();
            }
            Phase::Closing { until } if self.now >= until => self.end(),
            Phase::Open => {
                self.beat();
                self.offload_if_due();
                if let Err(error) = self.output.release_deleted_files() {
                    tracing::error!(connection = %self.log_name(), "cannot read a stream; closing the connection: {error}");
                    self.phase = Phase::Gone { until: self.now };
                } else if self.watch.as_mut().is_some_and(|it| it.take_due(self.now) && it.is_closed(self.socket.tcp()))
                {
                    tracing::warn!(connection = %self.log_name(), "blocked client closed its connection; its unread messages are discarded");
                    self.phase = Phase::Gone { until: self.now };
                } else if self.subscriptions.is_overdue(self.now) {
                    tracing::warn!(connection = %self.log_name(), "timed out waiting for a consumer update response; closing the connection");
                    self.end();
                } else if self.time_to_expiry().is_some_and(|left| left.is_zero()) {
                    tracing::warn!(connection = %self.log_name(), "credential expired; closing the stream connection");
                    self.end();
                }
            }
            _ => {}
        }
        if let Some(next) = self.next_look() {
            self.timer.as_mut().reset(next);
        }
        true
    }

    /// Ends a connection that is silent for too long, and is not silent itself.
    fn beat(&mut self) {
        if self.heartbeat.is_zero() {
            return;
        }
        // A client that is not read cannot be blamed for silence.
        if self.budget_share.is_waiting() || self.lease.is_awaited() {
            self.last_read = self.now;
        }
        if self.now.duration_since(self.last_read) > self.heartbeat * 2 && self.wants_input() {
            let timeout = self.heartbeat.as_secs();
            tracing::warn!(connection = %self.log_name(), "missed heartbeats from client, timeout: {timeout}s");
            self.phase = Phase::Gone { until: self.now };
        } else if self.now.duration_since(self.last_write) >= self.heartbeat / 2 && self.output.len() == 0 {
            answer::heartbeat(self.output.buffer());
        }
    }
}

/// However a connection ends: what it held goes back.
impl Drop for Connection {
    fn drop(&mut self) {
        self.leave_streams();
        self.session.end();
    }
}
