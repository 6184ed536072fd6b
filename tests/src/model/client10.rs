//! A pipelining AMQP 1.0 client that records everything it sends and receives in a [`History`].
//!
//! Each link is a channel of the history: messages are ordered within a link, and its deliveries return to their queue
//! when it ends.

use super::codec10::Value::{self, Binary, Bool, Null, Symbol, Ubyte, Uint};
use super::codec10::{composite, decode_message, encode_message, frame};
use super::history::{
    ChannelId, ConnectionId, DeliveryId, History, MessageId, Operation, RequestId, Route, Rule, Settlement,
};
use super::message::{Content, envelope};
use super::transport::{Phase, Transport};
use crate::wire10::{AMQP, SASL};
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// Keeps a connection below the broker's idle timeout during a long fault.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(20);
const EMPTY_FRAME: [u8; 8] = [0, 0, 0, 8, 2, 0, 0, 0];

const OPEN: u64 = 0x10;
const BEGIN: u64 = 0x11;
const ATTACH: u64 = 0x12;
const FLOW: u64 = 0x13;
const TRANSFER: u64 = 0x14;
const DISPOSITION: u64 = 0x15;
const DETACH: u64 = 0x16;
const END: u64 = 0x17;
const CLOSE: u64 = 0x18;
const ACCEPTED: u64 = 0x24;
const REJECTED: u64 = 0x25;
const RELEASED: u64 = 0x26;
const MODIFIED: u64 = 0x27;
const SOURCE: u64 = 0x28;
const TARGET: u64 = 0x29;
const SASL_MECHANISMS: u64 = 0x40;
const SASL_INIT: u64 = 0x41;
const SASL_OUTCOME: u64 = 0x44;

/// The client's session window. No run transfers this many frames, so the window never closes.
const WINDOW: u32 = 1 << 30;
/// The largest payload of a transfer frame that the client sends. It fits in the default frame size of both brokers.
const TRANSFER_BYTES: usize = 30_000;
/// The client's `max-frame-size`. Large messages need several transfer frames.
const MAX_FRAME_BYTES: u32 = 16_384;

/// The client's state of one link.
#[derive(Debug, Default)]
pub(super) struct Link {
    channel: ChannelId,
    /// The request that attached the link.
    pub(super) request: RequestId,
    remote_handle: Option<u64>,
    pub(super) detaching: bool,
    delivery_count: u32,
    /// The delivery count up to which the sender has credit.
    limit: u32,
    /// Unsettled deliveries by delivery id.
    pub(super) held: BTreeMap<u32, DeliveryId>,
    /// The delivery id and payload of a message whose transfer frames are arriving.
    incoming: Option<(u32, Vec<u8>)>,
    unconfirmed: BTreeMap<u32, MessageId>,
}

impl Link {
    /// Whether the broker has attached the link and the client has not detached it.
    pub(super) fn is_attached(&self) -> bool {
        self.remote_handle.is_some() && !self.detaching
    }

    /// The remaining link credit.
    pub(super) fn credit(&self) -> u32 {
        self.limit.saturating_sub(self.delivery_count)
    }
}

/// The client's state of one session.
#[derive(Debug, Default)]
pub(super) struct Session {
    remote_channel: Option<u16>,
    ending: bool,
    next_incoming: u32,
    next_outgoing: u32,
    /// The transfer id at which the broker's incoming window ends.
    window_end: u32,
    next_delivery: u32,
    /// Transfer frames, and the frames behind them, that wait for the broker's window. `true` marks a transfer.
    backlog: VecDeque<(bool, Vec<u8>)>,
    pub(super) links: BTreeMap<u32, Link>,
}

impl Session {
    /// Whether the client may send on the session.
    pub(super) fn is_usable(&self) -> bool {
        self.remote_channel.is_some() && !self.ending && self.backlog.is_empty()
    }
}

/// One connection.
pub(super) struct Client {
    pub(super) id: ConnectionId,
    pub(super) phase: Phase,
    pub(super) sessions: BTreeMap<u16, Session>,
    pub(super) transport: Transport,
    last_heartbeat: Instant,
}

impl Client {
    /// Starts the handshake.
    pub(super) fn new(id: ConnectionId, mut transport: Transport) -> Client {
        transport.send(SASL);
        Client { id, phase: Phase::Opening, sessions: BTreeMap::new(), transport, last_heartbeat: Instant::now() }
    }

    /// A description of each reply that the broker still owes.
    pub(super) fn outstanding(&self) -> impl Iterator<Item = (&'static str, usize)> {
        let handshake = matches!(self.phase, Phase::Opening | Phase::Closing).then_some(("connection", self.id));
        let sessions = self.sessions.values().filter(|session| !session.is_usable());
        let links = self.sessions.values().flat_map(|session| session.links.values()).flat_map(|link| {
            let attach = (!link.is_attached()).then_some(("attach or detach of request", link.request));
            attach.into_iter().chain(link.unconfirmed.values().map(|&id| ("message", id)))
        });
        handshake.into_iter().chain(sessions.map(|_| ("session of connection", self.id))).chain(links)
    }

    fn session(&mut self, number: u16) -> &mut Session {
        self.sessions.get_mut(&number).expect("the session is open")
    }

    fn link(&mut self, number: u16, handle: u32) -> &mut Link {
        self.session(number).links.get_mut(&handle).expect("the link is attached")
    }

    fn send(&mut self, number: u16, performative: &Value) {
        self.session(number).backlog.push_back((false, frame(0, number, performative, &[])));
        self.release_backlog(number);
    }

    fn release_backlog(&mut self, number: u16) {
        let session = self.sessions.get_mut(&number).expect("the session is open");
        while let Some((is_transfer, frame)) =
            session.backlog.pop_front_if(|(is_transfer, _)| !*is_transfer || session.next_outgoing < session.window_end)
        {
            session.next_outgoing += u32::from(is_transfer);
            self.transport.queue(number, frame);
        }
    }

    /// Begins a session on the lowest free channel number.
    pub(super) fn begin(&mut self) {
        let number = (0..).find(|number| !self.sessions.contains_key(number)).expect("a free channel number");
        self.sessions.insert(number, Session::default());
        self.send(number, &composite(BEGIN, [Null, Uint(0), Uint(WINDOW), Uint(WINDOW)]));
    }

    /// Ends a session without detaching its links first.
    pub(super) fn end(&mut self, history: &mut History, number: u16) {
        let session = self.session(number);
        session.ending = true;
        session.links.values().for_each(|link| history.channel_closing(link.channel));
        self.send(number, &composite(END, []));
    }

    /// Attaches a link with the lowest free handle. `operation` is `AttachSender` or `Consume`.
    pub(super) fn attach(&mut self, history: &mut History, number: u16, operation: Operation) {
        let channel = history.open_channel(self.id);
        let request = history.request(channel, operation, false);
        let links = &mut self.session(number).links;
        let handle = (0..).find(|handle| !links.contains_key(handle)).expect("a free handle");
        links.insert(handle, Link { channel, request, ..Link::default() });
        let address = Value::String(match operation {
            Operation::AttachSender(route @ Route::Exchange(..)) => {
                let (exchange, key) = envelope(history, route);
                format!("/exchanges/{exchange}/{key}")
            }
            _ => format!("/queues/{}", history.queues[operation.queue().expect("a link to a queue")].name),
        });
        // The sender settle modes are 0 for unsettled, 1 for settled and 2 for mixed.
        let (is_receiver, mode, source, target, count) = match operation {
            Operation::Consume { no_ack, .. } => (true, u8::from(no_ack), address, Null, Null),
            _ => (false, 2, Null, address, Uint(0)),
        };
        let (name, source, target) =
            (Value::String(request.to_string()), composite(SOURCE, [source]), composite(TARGET, [target]));
        let fields = [name, Uint(handle), Bool(is_receiver), Ubyte(mode), Ubyte(0), source, target, Null, Null, count];
        self.send(number, &composite(ATTACH, fields));
    }

    /// Closes a link.
    pub(super) fn detach(&mut self, history: &mut History, number: u16, handle: u32) {
        let link = self.link(number, handle);
        link.detaching = true;
        history.channel_closing(link.channel);
        self.send(number, &composite(DETACH, [Uint(handle), Bool(true)]));
    }

    /// Adds credit to a receiving link.
    pub(super) fn grant(&mut self, number: u16, handle: u32, credit: u32) {
        let link = self.link(number, handle);
        link.limit += credit;
        let (count, credit) = (link.delivery_count, link.credit());
        let Session { next_incoming, next_outgoing, .. } = *self.session(number);
        let fields = [next_incoming, WINDOW, next_outgoing, WINDOW, handle, count, credit];
        self.send(number, &composite(FLOW, fields.map(Uint)));
    }

    /// Sends one message on each of several links of a session, and interleaves their transfer frames.
    pub(super) fn publish(&mut self, history: &mut History, number: u16, messages: Vec<(u32, Route, Content)>) {
        let mut transfers = Vec::new();
        for (handle, route, content) in messages {
            let settled = self.transport.random.percent(15);
            let link = self.link(number, handle);
            link.delivery_count += 1;
            let id = history.publish(link.channel, route, content, !settled);
            let bytes = encode_message(history, id);
            let parts: VecDeque<_> =
                self.transport.cut(&bytes, TRANSFER_BYTES).into_iter().map(<[u8]>::to_vec).collect();
            transfers.push((handle, id, settled, None, parts));
        }
        while !transfers.is_empty() {
            let random = &mut self.transport.random;
            let index = if random.percent(self.transport.framing.interleave) {
                random.below(transfers.len() as u64)
            } else {
                0
            };
            let (handle, id, settled, delivery, parts) = &mut transfers[index as usize];
            let session = self.session(number);
            let delivery = *delivery.get_or_insert_with(|| {
                session.next_delivery += 1;
                session.next_delivery - 1
            });
            let part = parts.pop_front().expect("a message has at least one section");
            let (tag, more) = (Binary(id.to_be_bytes().into()), !parts.is_empty());
            let transfer =
                composite(TRANSFER, [Uint(*handle), Uint(delivery), tag, Uint(0), Bool(*settled), Bool(more)]);
            session.backlog.push_back((true, frame(0, number, &transfer, &part)));
            if !more {
                self.link(number, *handle).unconfirmed.extend((!*settled).then_some((delivery, *id)));
                transfers.remove(index as usize);
            }
        }
        self.release_backlog(number);
    }

    /// Settles a delivery with one of the outcomes that have the effect of `how`.
    pub(super) fn settle(&mut self, history: &mut History, number: u16, handle: u32, id: u32, how: Settlement) {
        history.settle(self.link(number, handle).held.remove(&id).expect("an unsettled delivery"), how);
        let random = &mut self.transport.random;
        let outcome = match how {
            Settlement::Ack => composite(ACCEPTED, []),
            _ if random.percent(50) => composite(MODIFIED, [Bool(random.percent(50)), Bool(how == Settlement::Reject)]),
            Settlement::Requeue => composite(RELEASED, []),
            Settlement::Reject => composite(REJECTED, []),
        };
        self.send(number, &composite(DISPOSITION, [Bool(true), Uint(id), Null, Bool(true), outcome]));
    }

    /// Sends `close` behind all queued frames.
    pub(super) fn close(&mut self, history: &mut History) {
        let now = history.now();
        history.connection_closing(self.id, now);
        self.transport.schedule();
        self.transport.send(&frame(0, 0, &composite(CLOSE, []), &[]));
        self.phase = Phase::Closing;
    }

    /// Writes, reads, and handles the frames that are complete. Returns whether any byte moved.
    pub(super) fn poll(&mut self, history: &mut History) -> bool {
        if self.phase == Phase::Open {
            self.transport.schedule();
            if self.last_heartbeat.elapsed() >= HEARTBEAT_INTERVAL {
                self.last_heartbeat = Instant::now();
                self.transport.send(&EMPTY_FRAME);
            }
        }
        let moved = self.transport.exchange().unwrap_or_else(|error| {
            history.disconnected(self.id, error.to_string());
            self.phase = Phase::Closed;
            true
        });
        let input = std::mem::take(&mut self.transport.input);
        let mut rest = input.as_slice();
        while let Some(head @ &[ref size @ .., offset, _, high, low]) =
            rest.first_chunk::<8>().filter(|_| self.phase != Phase::Closed)
        {
            if head.starts_with(b"AMQP") {
                rest = &rest[head.len()..];
                continue;
            }
            let Some((frame, after)) = rest.split_at_checked(u32::from_be_bytes(*size) as usize) else { break };
            rest = after;
            let result = match frame.get(usize::from(offset) * 4..) {
                Some([]) if !frame.is_empty() => Ok(()),
                Some(body) if frame.len() <= MAX_FRAME_BYTES as usize => {
                    self.on_frame(history, u16::from_be_bytes([high, low]), body)
                }
                _ => Err("a malformed or oversized frame".to_owned()),
            };
            if let Err(error) = result {
                history.report(Rule::Protocol, format!("AMQP 1.0 connection {} received {error}", self.id));
                history.connection_closing(self.id, 0);
                self.phase = Phase::Closed;
            }
        }
        self.transport.input = rest.to_vec();
        moved
    }

    fn on_frame(&mut self, history: &mut History, remote: u16, mut payload: &[u8]) -> Result<(), String> {
        let performative = Value::decode(&mut payload).ok_or("a performative that cannot be parsed")?;
        let number = |index| performative.field(index).number().unwrap_or(0) as u32;
        match performative.code() {
            Some(SASL_MECHANISMS) => {
                let init = composite(SASL_INIT, [Symbol("PLAIN"), Binary(b"\0guest\0guest".into())]);
                self.transport.send(&frame(1, 0, &init, &[]));
            }
            Some(SASL_OUTCOME) => {
                let open = composite(OPEN, [Value::String(format!("model-{}", self.id)), Null, Uint(MAX_FRAME_BYTES)]);
                self.transport.send(&[AMQP, &frame(0, 0, &open, &[])].concat());
            }
            Some(OPEN) => self.phase = Phase::Open,
            Some(CLOSE) => {
                if self.phase != Phase::Closing || *performative.field(0) != Null {
                    history.disconnected(self.id, error_of(performative.field(0)).1);
                }
                self.phase = Phase::Closed;
            }
            Some(BEGIN) => {
                let session = self.sessions.get_mut(&(number(0) as u16)).ok_or("begin of an unknown session")?;
                (session.remote_channel, session.next_incoming, session.window_end) =
                    (Some(remote), number(1), number(2));
            }
            _ => {
                let found = self.sessions.iter().find(|(_, session)| session.remote_channel == Some(remote));
                let local = *found.ok_or_else(|| format!("{performative:?} on an unknown session"))?.0;
                return self.on_session_frame(history, local, &performative, payload);
            }
        }
        Ok(())
    }

    fn on_session_frame(
        &mut self,
        history: &mut History,
        local: u16,
        performative: &Value,
        payload: &[u8],
    ) -> Result<(), String> {
        let number = |index| performative.field(index).number().unwrap_or(0) as u32;
        let session = self.session(local);
        let handle_at = |session: &Session, index| {
            let remote = performative.field(index).number();
            let found = session.links.iter().find(|(_, link)| remote.is_some() && link.remote_handle == remote);
            found.map(|(&handle, _)| handle).ok_or_else(|| format!("{performative:?} on an unknown link"))
        };
        match performative.code() {
            Some(ATTACH) => {
                let request = performative.field(0).text().and_then(|name| name.parse().ok());
                let link = session.links.values_mut().find(|link| Some(link.request) == request);
                let link = link.ok_or("attach of an unknown link")?;
                link.remote_handle = performative.field(1).number();
                (link.delivery_count, link.limit) = (number(9), number(9));
                // The broker refuses a link with an empty terminus, and then detaches it.
                if *performative.field(if performative.field(2).is_true() { 6 } else { 5 }) != Null {
                    history.answer(link.request);
                }
            }
            Some(FLOW) => {
                session.window_end = number(0).saturating_add(number(1));
                if let Ok(handle) = handle_at(session, 4) {
                    let link = self.link(local, handle);
                    if matches!(history.requests[link.request].operation, Operation::AttachSender(_)) {
                        link.limit = number(5).saturating_add(number(6));
                    }
                }
                self.release_backlog(local);
            }
            Some(TRANSFER) => {
                session.next_incoming = session.next_incoming.wrapping_add(1);
                let handle = handle_at(session, 0)?;
                self.link(local, handle).on_transfer(history, performative, payload)?;
            }
            Some(DISPOSITION) => {
                let ids = number(1)..=number(1).max(number(2));
                for link in session.links.values_mut() {
                    for (_, message) in link.unconfirmed.extract_if(ids.clone(), |_, _| true) {
                        let now = history.now();
                        let publish = &mut history.publishes[message];
                        match performative.field(4).code() {
                            Some(ACCEPTED) => publish.confirmed = now,
                            Some(RELEASED) => publish.returned = now,
                            _ => publish.nacked = now,
                        }
                    }
                }
            }
            Some(DETACH) => {
                let handle = handle_at(session, 0)?;
                let link = session.links.remove(&handle).expect("the link was just found");
                if link.detaching && *performative.field(2) == Null {
                    history.channel_closed(link.channel);
                } else {
                    let (code, text) = error_of(performative.field(2));
                    history.channel_failed(link.channel, code, text, vec![link.request]);
                }
                if !link.detaching && !session.ending {
                    self.send(local, &composite(DETACH, [Uint(handle), Bool(true)]));
                }
            }
            Some(END) => {
                let session = self.sessions.remove(&local).expect("the session was just found");
                if !session.ending || *performative.field(0) != Null {
                    let (code, text) = error_of(performative.field(0));
                    let candidates: Vec<_> = session.links.values().map(|link| link.request).collect();
                    let channels: Vec<_> = session.links.values().map(|link| link.channel).collect();
                    for channel in if channels.is_empty() { vec![history.open_channel(self.id)] } else { channels } {
                        history.channel_failed(channel, code, text.clone(), candidates.clone());
                    }
                }
                if !session.ending || !session.backlog.is_empty() {
                    self.transport.queue(local, frame(0, local, &composite(END, []), &[]));
                }
            }
            _ => return Err(format!("{performative:?}")),
        }
        Ok(())
    }
}

impl Link {
    fn on_transfer(&mut self, history: &mut History, transfer: &Value, payload: &[u8]) -> Result<(), String> {
        let first_id = transfer.field(1).number().unwrap_or(0) as u32;
        self.incoming.get_or_insert((first_id, Vec::new())).1.extend_from_slice(payload);
        let Some((id, bytes)) = self.incoming.take_if(|_| !transfer.field(5).is_true()) else { return Ok(()) };
        if self.credit() == 0 {
            return Err(format!("a transfer without credit on the link of request {}", self.request));
        }
        self.delivery_count += 1;
        let (received, redelivered) = decode_message(&bytes).ok_or("a message that cannot be parsed")?;
        let needs_ack = matches!(history.requests[self.request].operation, Operation::Consume { no_ack: false, .. });
        self.held.extend(
            received.record(history, self.request, redelivered).filter(|_| needs_ack).map(|delivery| (id, delivery)),
        );
        Ok(())
    }
}

/// The equivalent AMQP 0-9-1 reply code of an error, and its description.
fn error_of(error: &Value) -> (u16, String) {
    let [condition, description] = [0, 1].map(|index| error.field(index).text().unwrap_or_default());
    let code = match condition.as_str() {
        "amqp:not-found" | "amqp:resource-deleted" => 404,
        // RabbitMQ reports this when it attaches a link to a queue that is being deleted.
        "amqp:internal-error" if description.ends_with("not_found") => 404,
        "amqp:resource-locked" => 405,
        _ => 541,
    };
    (code, format!("{condition} {description}"))
}
