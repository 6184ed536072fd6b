//! The MQTT adapter. `docs/internals/features.md` describes how MQTT maps to queues and metadata.
//!
//! A connection uses one channel of its [`Session`]. It reads no packet while a CONNECT, SUBSCRIBE or UNSUBSCRIBE is in progress, or while
//! publishes wait for a metadata commit, so packets take effect in order.

mod access;
mod connect;
mod deliver;
mod exactly_once;
mod progress;
mod publish;
mod queue_history;
mod retained_progress;
mod subscribe;
mod subscriptions;
mod takeover;
mod wills;

use std::sync::Arc;
use std::time::{Duration, Instant};

use inboxes::{Event, MetadataInput, ReplyTo};
use metadata::mqtt::{Eviction, MqttOp, QueueHistory};
use metadata::{Applied, Change};
use mqtt::convert::Mapping;
use mqtt::topic::KeyMapping;
use mqtt::{AckKind, FixedHeader, Packet, Reason, Version, encode};
use node::{MqttSettings, Node};
use queue::{Message, Token};
use session::{Delivered, ErrorKind, Output, Refusal, Session};

use self::connect::Connecting;
use self::deliver::{Outbound, Place};
use self::exactly_once::ExactlyOnce;
use self::publish::Inbound;
use self::subscribe::Request;
use self::subscriptions::Subscriptions;
use self::takeover::Takeover;
pub use self::wills::publish_wills;
use crate::protocol::{self, Protocol, Timeout, Wire};

const CHANNEL: u16 = 1;
/// The unacknowledged messages that an MQTT 5.0 client may send. This bounds the QoS 2 state that each save replicates.
const RECEIVE_MAXIMUM: u16 = 1024;
/// The publishes and QoS 2 packets that can await their response. A client has no more packet identifiers than this.
const MAX_AWAITED_RESPONSES: usize = 1 << 16;
/// How long the input of a client that exceeded a limit is discarded.
const LINGER: Duration = Duration::from_secs(1);

// The tokens of the adapter's own metadata changes. Those of the session's channels are below 2^48.
const CLAIM: Token = Token(1 << 62);
const SAVE: Token = Token(CLAIM.0 + 1);
const REQUEST: Token = Token(CLAIM.0 + 2);
const RETAIN: Token = Token(CLAIM.0 + 3);
const CANCEL_WILL: Token = Token(CLAIM.0 + 4);
const ASSIGN: Token = Token(CLAIM.0 + 5);

/// Why a packet or a step was not completed.
#[derive(Debug)]
enum Stop {
    /// It is repeated when the session resumes.
    Retry(session::Retry),
    /// It stays in the input until the connection wants input again.
    Later,
    /// It failed, with this reason code and this text for the log.
    Failed(Reason, String),
}

impl From<mqtt::Error> for Stop {
    fn from(error: mqtt::Error) -> Self {
        Self::Failed(error.reason, error.text.to_owned())
    }
}

impl From<Refusal> for Stop {
    fn from(refusal: Refusal) -> Self {
        let reason = match refusal.kind() {
            // This closes the connection, so that the client repeats its request.
            ErrorKind::PermissionDenied if refusal.is_unverified() => Reason::SERVER_BUSY,
            ErrorKind::PermissionDenied => Reason::NOT_AUTHORIZED,
            ErrorKind::LimitExceeded => Reason::QUOTA_EXCEEDED,
            ErrorKind::Forced => Reason::ADMINISTRATIVE_ACTION,
            ErrorKind::InvalidCredential => Reason::MAXIMUM_CONNECT_TIME,
            _ => Reason::IMPLEMENTATION_SPECIFIC_ERROR,
        };
        Self::Failed(reason, refusal.text().to_owned())
    }
}

impl From<session::Error> for Stop {
    fn from(error: session::Error) -> Self {
        match error {
            session::Error::Retry(retry) => Self::Retry(retry),
            session::Error::Refused(refusal) => refusal.into(),
        }
    }
}

impl From<amqp::LimitError> for Stop {
    fn from(error: amqp::LimitError) -> Self {
        Refusal::from(error).into()
    }
}

#[derive(Debug)]
enum Phase {
    AwaitingConnect,
    Connecting(Box<Connecting>),
    Connected,
    Closing,
}

/// What the connection stores in its replicated session when it ends.
#[derive(Debug, Default)]
struct Farewell {
    /// The connection has asked for the session, and may own it.
    is_claimed: bool,
    /// The connection has loaded the session's state.
    is_loaded: bool,
    /// The session had an earlier connection, possibly of another user.
    is_resumed: bool,
    /// A restore was running or interrupted at the CONNACK, so the session can get subscriptions that this connection has not authorized.
    began_during_restore: bool,
    /// The routing key of a will that must be published.
    will_key: Option<Box<str>>,
    expiry_secs: u32,
}

/// An MQTT connection.
#[derive(Debug)]
pub(crate) struct Mqtt {
    /// The session has it too, but settings are borrowed while the session changes.
    node: Arc<Node>,
    phase: Phase,
    is_websocket: bool,
    version: Version,
    client_id: Box<str>,
    /// The queue position of the delivery that the session is handling.
    place: Option<Place>,
    /// The session is or was persistent, and all nodes had `FeatureLevel::EXACTLY_ONCE` when the client connected.
    tracks_progress: bool,
    /// A request waits for [`Output::Resumed`].
    awaits_retry: bool,
    /// The input starts with an incomplete packet that no alarm has stopped.
    is_packet_begun: bool,
    history: QueueHistory,
    /// The session has lost subscriptions, and the client may not have received the CONNACK that reports it.
    has_lost_subscriptions: bool,
    farewell: Farewell,
    inbound: Inbound,
    /// The box keeps the connection's task in a size class of the allocator that is 512 bytes smaller.
    outbound: Box<Outbound>,
    exactly_once: Option<Box<ExactlyOnce>>,
    subscriptions: Subscriptions,
    request: Option<Box<Request>>,
    /// Starts the consumer of a resumed session whose queue still has that of the previous connection. Packets are read between its attempts.
    deferred: Option<Box<Request>>,
    takeover: Option<Box<Takeover>>,
}

fn key_mapping(settings: &MqttSettings) -> KeyMapping {
    KeyMapping { sparkplug: settings.sparkplug }
}

fn mapping(node: &Node) -> Mapping<'_> {
    let settings = &node.settings().mqtt;
    Mapping { exchange: &settings.exchange, keys: key_mapping(settings) }
}

/// Proposes a change of a virtual host's MQTT state. It is retried until it is applied.
fn propose(session: &Session, op: MqttOp, token: Option<Token>) {
    let change = Change { vhost: session.vhost().name().into(), op: op.into() };
    let reply_to = token.map(|token| ReplyTo { handle: Arc::clone(session.handle()), token });
    session.node().metadata().send(MetadataInput::Change { change, reply_to });
}

impl Mqtt {
    pub(crate) fn new(node: &Arc<Node>, is_websocket: bool) -> Self {
        Self {
            node: Arc::clone(node),
            phase: Phase::AwaitingConnect,
            is_websocket,
            version: Version::V311,
            client_id: Box::default(),
            awaits_retry: false,
            is_packet_begun: false,
            place: None,
            tracks_progress: false,
            history: QueueHistory::default(),
            has_lost_subscriptions: false,
            farewell: Farewell::default(),
            inbound: Inbound::default(),
            outbound: Box::default(),
            exactly_once: None,
            subscriptions: Subscriptions::default(),
            request: None,
            deferred: None,
            takeover: None,
        }
    }

    #[inline]
    fn with<'a>(&'a mut self, session: &'a mut Session, wire: &'a mut Wire) -> Adapter<'a> {
        Adapter { mqtt: self, session, wire }
    }

    fn max_packet_bytes(&self) -> usize {
        let MqttSettings { max_packet_bytes, max_connect_bytes, .. } = self.node.settings().mqtt;
        (if let Phase::Connected = self.phase { max_packet_bytes } else { max_connect_bytes }) as usize
    }
}

impl Protocol for Mqtt {
    #[inline]
    fn input(&mut self, session: &mut Session, wire: &mut Wire, data: &[u8]) -> Result<usize, session::Retry> {
        Ok(self.with(session, wire).read_packets(data))
    }

    fn frame_bytes(&self, data: &[u8]) -> Option<usize> {
        let header = FixedHeader::decode(data).ok()??;
        Some(header.packet_bytes).filter(|bytes| *bytes <= self.max_packet_bytes())
    }

    #[inline]
    fn deliver(&mut self, session: &mut Session, wire: &mut Wire, delivery: Delivered<&Message>) {
        let place = self.place.take();
        self.with(session, wire).deliver(delivery, place);
    }

    fn output(&mut self, session: &mut Session, wire: &mut Wire, output: Output) {
        self.with(session, wire).output(output);
    }

    /// Only clients send keep-alive packets.
    fn heartbeat(&mut self, _: &mut Wire) {}

    fn timed_out(&mut self, session: &mut Session, wire: &mut Wire, _: Timeout) {
        let (reason, text) = match self.phase {
            Phase::AwaitingConnect => (Reason::UNSPECIFIED_ERROR, "no CONNECT within mqtt.login_timeout"),
            Phase::Connecting(_) => (Reason::SERVER_UNAVAILABLE, "the connection could not be opened in time"),
            Phase::Connected | Phase::Closing => (Reason::KEEP_ALIVE_TIMEOUT, "keep-alive timeout"),
        };
        self.with(session, wire).fail(reason, text);
    }

    #[inline]
    fn intercept(&mut self, session: &mut Session, wire: &mut Wire, event: &Event) -> bool {
        self.place =
            if let Event::Deliver(delivery) = event { Some((delivery.queue, delivery.sequence)) } else { None };
        self.place.is_none() && self.with(session, wire).intercept(event)
    }

    #[inline]
    fn wants_input(&self) -> bool {
        let gated = self.exactly_once.as_ref().map_or(0, |state| state.gated_packets());
        match &self.phase {
            Phase::AwaitingConnect | Phase::Closing => true,
            Phase::Connecting(connecting) => connecting.watches_socket(),
            Phase::Connected => {
                self.request.is_none()
                    && !self.inbound.is_holding()
                    && self.inbound.awaited_acks() + gated < MAX_AWAITED_RESPONSES
            }
        }
    }

    #[inline]
    fn advance(&mut self, session: &mut Session, wire: &mut Wire) -> bool {
        self.with(session, wire).advance()
    }

    #[inline]
    fn end_turn(&mut self, session: &mut Session, wire: &mut Wire) {
        self.with(session, wire).end_turn();
    }

    fn next_turn(&self, session: &Session, wire: &Wire) -> Option<Instant> {
        match &self.phase {
            Phase::Connecting(connecting) => connecting.poll_at(),
            Phase::Connected if self.takeover.is_some() => self.takeover.as_deref().map(Takeover::closes_at),
            Phase::Connected if self.outbound.can_send_retained(wire) => Some(session.now()),
            Phase::Connected if self.request.is_some() || self.awaits_retry => self.outbound.requeue_at(),
            Phase::Connected => {
                let start_at = self.deferred.as_ref().and_then(|request| request.start_at());
                start_at.into_iter().chain(self.outbound.requeue_at()).min()
            }
            Phase::AwaitingConnect | Phase::Closing => None,
        }
    }

    fn movable_bytes(&self) -> usize {
        self.outbound.waiting.movable_bytes()
    }

    fn offload(&mut self, node: &Node) {
        self.outbound.waiting.offload(node);
    }

    fn shrink(&mut self) {
        self.inbound.shrink();
        self.outbound.shrink();
    }

    fn awaits_destructive_request(&self) -> bool {
        matches!(&self.phase, Phase::Connecting(connecting) if connecting.is_disruptive())
            || self.request.as_deref().is_some_and(Request::is_destructive)
    }

    /// The session is released later, when the confirms of QoS 2 messages have arrived.
    fn hang_up(&mut self, _: &mut Session) {
        self.phase = Phase::Closing;
    }

    fn end(&mut self, session: &mut Session, wire: &mut Wire, has_panicked: bool) {
        let mut adapter = self.with(session, wire);
        if has_panicked { adapter.release_claim() } else { adapter.finish() }
    }
}

/// A connection's state together with its session and its output, for the duration of a call.
struct Adapter<'a> {
    mqtt: &'a mut Mqtt,
    session: &'a mut Session,
    wire: &'a mut Wire,
}

impl Adapter<'_> {
    fn settings(&self) -> &MqttSettings {
        &self.mqtt.node.settings().mqtt
    }

    fn is_closing(&self) -> bool {
        matches!(self.mqtt.phase, Phase::Closing)
    }

    // ---- input ------------------------------------------------------------------------------------------------------

    /// Handles the complete packets of `input`, and returns the number of bytes that it has used.
    fn read_packets(&mut self, input: &[u8]) -> usize {
        if let Phase::Connecting(connecting) = &mut self.mqtt.phase {
            connecting.end_watch();
        }
        let mut used = 0;
        // Consecutive publishes can join those that are held, so that they share a commit.
        while matches!(self.mqtt.phase, Phase::AwaitingConnect | Phase::Connected)
            && self.mqtt.request.is_none()
            && self.session.wants_input()
        {
            match self.read_packet(&input[used..]) {
                Ok(bytes) => {
                    used += bytes;
                    self.session.end_request();
                }
                Err(stop) => {
                    self.stop(stop);
                    break;
                }
            }
        }
        if used > 0 {
            if self.mqtt.has_lost_subscriptions {
                self.forget_lost_subscriptions();
            }
            self.note_activity();
        }
        used
    }

    #[inline]
    fn read_packet(&mut self, input: &[u8]) -> Result<usize, Stop> {
        let header = FixedHeader::decode(input)?.ok_or(Stop::Later)?;
        let is_first = matches!(self.mqtt.phase, Phase::AwaitingConnect);
        if self.mqtt.inbound.is_holding() && !header.is_publish() && !header.is_ack() {
            return Err(Stop::Later);
        }
        if is_first && !header.is_connect() {
            return Err(mqtt::Error::protocol("the first packet is not an MQTT CONNECT").into());
        }
        let (bytes, max) = (header.packet_bytes, self.mqtt.max_packet_bytes());
        if bytes > max {
            let key = if is_first { "unauthenticated" } else { "authenticated" };
            let text = format!("a packet of {bytes} bytes exceeds mqtt.max_packet_size_{key} ({max})");
            return Err(Stop::Failed(Reason::PACKET_TOO_LARGE, text));
        }
        // An alarm stops a publish at its header. A packet that was begun earlier is completed, because its buffer cannot be evicted.
        if header.is_publish() && !self.mqtt.is_packet_begun && self.session.block_on_alarm() {
            return Err(Stop::Later);
        }
        let body = header.body(input);
        self.mqtt.is_packet_begun = body.is_none();
        let body = body.ok_or(Stop::Later)?;
        if is_first {
            self.connect(body)?;
            return Ok(bytes);
        }
        match Packet::decode(self.mqtt.version, header.first_byte, body)? {
            Packet::Publish(publish) => self.receive_publish(publish)?,
            Packet::Ack(ack) if ack.kind == AckKind::Release => self.receive_release(ack.packet_id),
            Packet::Ack(ack) => self.receive_ack(ack),
            Packet::Subscribe { packet_id, filters } => self.begin_request(Request::subscribe(packet_id, &filters)),
            Packet::Unsubscribe { packet_id, filters } => self.begin_request(Request::unsubscribe(packet_id, &filters)),
            Packet::PingRequest => encode::ping_response(self.wire.outbox.buffer()),
            Packet::Disconnect { reason, session_expiry_secs } => self.disconnect(reason, session_expiry_secs)?,
        }
        Ok(bytes)
    }

    fn stop(&mut self, stop: Stop) {
        match stop {
            Stop::Later => {}
            Stop::Retry(retry) => {
                self.mqtt.awaits_retry = true;
                self.session.wait(retry);
            }
            Stop::Failed(reason, text) => self.fail(reason, &text),
        }
    }

    /// Closes the connection, and tells the client why if its protocol version can express that.
    fn fail(&mut self, reason: Reason, text: &str) {
        let is_still_sending = self.mqtt.version == Version::V5
            && matches!(reason, Reason::PACKET_TOO_LARGE | Reason::RECEIVE_MAXIMUM_EXCEEDED);
        match self.mqtt.phase {
            Phase::Closing => return,
            Phase::Connected => encode::disconnect(self.wire.outbox.buffer(), self.mqtt.version, reason),
            _ => encode::connack(self.wire.outbox.buffer(), self.mqtt.version, reason, false, &[]),
        }
        let (connection, client_id) = (self.session.log_name(), &*self.mqtt.client_id);
        if matches!(reason, Reason::SERVER_SHUTTING_DOWN | Reason::ADMINISTRATIVE_ACTION) {
            tracing::info!(connection, client_id, reason = text, "closing MQTT connection");
        } else {
            tracing::warn!(connection, client_id, reason = text, "closing MQTT connection");
        }
        self.close();
        // Closing a socket with unread input resets the connection, and the client could miss the DISCONNECT.
        if is_still_sending {
            self.wire.phase = protocol::Phase::Lingering { until: self.session.now() + LINGER };
        }
    }

    fn close(&mut self) {
        (self.mqtt.phase, self.wire.phase) = (Phase::Closing, protocol::Phase::Gone);
    }

    // ---- events and outputs -----------------------------------------------------------------------------------------

    /// Handles an event that is meant for the adapter, and returns whether it was one.
    fn intercept(&mut self, event: &Event) -> bool {
        match event {
            &Event::Metadata {
                token: token @ (CLAIM | SAVE | REQUEST | RETAIN | CANCEL_WILL | ASSIGN),
                ref result,
            } => match result {
                _ if self.is_closing() => {}
                Ok(applied) => self.changed(token, *applied),
                Err(exception) if token == CLAIM && exception.code == amqp::ReplyCode::ResourceLocked => {
                    self.claim_again()
                }
                Err(exception) => self.stop(Refusal::from(exception.clone()).into()),
            },
            Event::Close(text) if **text == *Eviction::TakenOver.text() => self.begin_takeover(),
            Event::Shutdown => self.fail(Reason::SERVER_SHUTTING_DOWN, "the node is shutting down"),
            _ => return false,
        }
        true
    }

    fn changed(&mut self, token: Token, applied: Applied) {
        match token {
            CLAIM => self.claimed(),
            CANCEL_WILL => self.will_cancelled(),
            RETAIN => self.retained(applied),
            ASSIGN => self.assigned(applied == Applied::Changed),
            _ if applied == Applied::Unchanged => self.close_taken_over(),
            SAVE => self.saved(),
            _ => self.request_replied(Ok(None)),
        }
    }

    fn output(&mut self, output: Output) {
        match output {
            Output::Confirms { confirms, .. } => self.confirmed(&confirms),
            Output::Resumed => {
                if self.mqtt.outbound.is_authorizing {
                    // The next packet would discard a refusal of the backend.
                    self.send_waiting();
                }
                self.mqtt.awaits_retry = false;
                self.note_activity();
            }
            _ if self.is_closing() => {}
            Output::Deliver(delivered) => self.deliver(delivered.borrowed(), None),
            Output::Reply { reply, .. } => {
                self.record_queues();
                self.request_replied(reply.map(Some));
            }
            Output::Authenticated(result) => self.authenticated(result.is_ok()),
            Output::Opened(result) => self.opened(result),
            Output::Cancelled { refusal: Some(refusal), .. }
            | Output::ChannelFailed { refusal, .. }
            | Output::Terminate(refusal) => self.stop(refusal.into()),
            Output::Cancelled { .. } => {
                self.fail(Reason::IMPLEMENTATION_SPECIFIC_ERROR, "a queue of the session was deleted");
            }
            _ => {}
        }
    }

    /// Runs the next step of the CONNECT, the subscription request or the held publishes. Returns whether there was one.
    #[inline]
    fn advance(&mut self) -> bool {
        if self.mqtt.deferred.is_some() && self.mqtt.request.is_none() {
            let now = self.session.now();
            self.mqtt.request = self.mqtt.deferred.take_if(|request| request.start_at() <= Some(now));
        }
        let step = match self.mqtt.phase {
            _ if self.mqtt.awaits_retry => return false,
            Phase::Connecting(_) => Self::continue_connect,
            Phase::Connected if self.mqtt.request.is_some() => Self::continue_request,
            Phase::Connected if self.mqtt.inbound.is_holding() && !self.session.is_fan_out_full() => Self::publish_held,
            _ => return false,
        };
        self.session.begin_input();
        match step(self) {
            Ok(()) => self.session.end_request(),
            Err(Stop::Later) => return false,
            Err(stop) => self.stop(stop),
        }
        self.note_activity();
        true
    }

    #[inline]
    fn end_turn(&mut self) {
        if self.mqtt.takeover.is_some() {
            self.continue_takeover();
        }
        self.send_waiting();
        self.settle_acknowledged();
        self.save_packet_ids();
        // A takeover does not have to wait until the client has read its last packets.
        if self.is_closing()
            && self.mqtt.farewell.is_claimed
            && !self.mqtt.inbound.is_holding()
            && self.mqtt.inbound.unconfirmed_exactly_once().is_empty()
            && !self.will_awaits_confirms()
        {
            self.release_claim_and_session();
        }
    }

    // ---- QoS 2 ------------------------------------------------------------------------------------------------------

    fn exactly_once(&mut self) -> &mut ExactlyOnce {
        self.mqtt.exactly_once.get_or_insert_default()
    }

    /// Sends a packet of a QoS 2 exchange as soon as the session's state is safe, and then acknowledges the delivery `tag`.
    fn send_when_saved(&mut self, ack: mqtt::Ack, tag: u64) {
        if self.mqtt.farewell.expiry_secs > 0 {
            return self.exactly_once().changed(Some((ack, tag)));
        }
        self.send_ack(ack);
        self.acknowledge(tag);
    }

    fn save_packet_ids(&mut self) {
        let Some(state) = self
            .mqtt
            .exactly_once
            .as_mut()
            .filter(|_| self.mqtt.farewell.expiry_secs > 0 && self.mqtt.farewell.is_claimed)
        else {
            return;
        };
        if state.begin_save() {
            self.propose_save(Some(SAVE));
        }
    }

    fn saves_progress(&self) -> bool {
        self.mqtt.tracks_progress && self.mqtt.farewell.expiry_secs > 0
    }

    fn propose_save(&mut self, token: Option<Token>) {
        let Some(state) = &mut self.mqtt.exactly_once else { return };
        let (client_id, connection, packet_ids) =
            (self.mqtt.client_id.clone(), self.session.handle().id.0, state.packet_ids());
        let op = if self.mqtt.tracks_progress {
            let progress = state.progress.begin_save(connection, |turn| self.session.is_turn_done(turn));
            MqttOp::SaveProgress {
                client_id,
                connection: Some(connection),
                packet_ids,
                progress,
                assigned: state.assigned(),
            }
        } else {
            MqttOp::SavePacketIds { client_id, connection, packet_ids }
        };
        propose(self.session, op, token);
    }

    fn saved(&mut self) {
        for (ack, tag) in self.exactly_once().end_save() {
            self.send_ack(ack);
            self.acknowledge(tag);
        }
        self.settle_acknowledged();
        let turn = self.session.expedite_turn();
        self.exactly_once().progress.end_save(turn);
    }

    #[inline]
    fn send_ack(&mut self, ack: mqtt::Ack) {
        if !self.is_closing() {
            encode::ack(self.wire.outbox.buffer(), self.mqtt.version, ack);
        }
    }
}
