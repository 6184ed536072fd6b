//! A pipelining AMQP 0-9-1 client that records everything it sends and receives in a [`History`].

use super::codec091::{self, method_ids};
use super::history::{
    ChannelId, ConnectionId, DeliveryId, History, MessageId, NEVER, Operation, RequestId, Route, Rule, Settlement,
};
use super::message::{self, Content, Received};
use super::transport::{Phase, Transport};
use crate::bytes::{Options, frame_bytes, header_bytes, method_bytes, start_ok};
use crate::methods;
use crate::wire::{FRAME_END, FRAME_OVERHEAD, PROTOCOL_HEADER};
use amq_protocol::frame::parsing::parse_content_header;
use amq_protocol::protocol::basic::AMQPMethod as Basic;
use amq_protocol::protocol::{AMQPClass, basic, channel, connection, parse_class, queue};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Values of `frame_max`: the smallest that RabbitMQ accepts, and its default.
const FRAME_SIZES: [usize; 2] = [8192, 131_072];

/// The class id and method id of `channel.open-ok`.
const OPEN_OK: [u8; 4] = [0, 20, 0, 11];

/// How a channel's publishes are acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Mode {
    #[default]
    Plain,
    Confirm,
    Transaction,
}

/// A message whose frames are arriving.
#[derive(Debug)]
struct Incoming {
    method: Basic,
    /// The announced body length and the message so far, once the content header has arrived.
    content: Option<(usize, Received)>,
}

/// The client's state of one channel.
#[derive(Debug, Default)]
pub(super) struct Channel {
    pub(super) id: ChannelId,
    pub(super) mode: Mode,
    /// Whether the client has sent `channel.close`.
    pub(super) closing: bool,
    /// Unsettled deliveries by delivery tag.
    pub(super) held: BTreeMap<u64, DeliveryId>,
    /// Consumers that neither side has cancelled.
    pub(super) consumers: Vec<RequestId>,
    pending: VecDeque<RequestId>,
    published: u64,
    unconfirmed: BTreeMap<u64, MessageId>,
    /// The publishes of the open or committing transaction.
    tx_publishes: Vec<MessageId>,
    tx_settlements: Vec<(u64, DeliveryId, Settlement)>,
    last_tag: u64,
    incoming: Option<Incoming>,
}

impl Channel {
    /// Whether the client may send on the channel. RabbitMQ allows no method while a commit is in progress, and the
    /// client cannot know which delivery tags are valid while a `basic.recover` is.
    pub(super) fn is_usable(&self, history: &History) -> bool {
        let blocks = |&id: &RequestId| matches!(history.requests[id].operation, Operation::Commit | Operation::Recover);
        !self.closing && !self.pending.iter().any(blocks)
    }
}

/// One connection.
pub(super) struct Client {
    pub(super) id: ConnectionId,
    pub(super) phase: Phase,
    pub(super) channels: BTreeMap<u16, Channel>,
    pub(super) transport: Transport,
    frame_max: usize,
    /// Numbers of channels that the broker has closed and not opened again. RabbitMQ can send deliveries behind its own
    /// `channel.close`, so the client discards frames with these numbers.
    failed: BTreeSet<u16>,
}

impl Client {
    /// Starts the handshake. Requests can be made immediately; the client sends them after the handshake.
    pub(super) fn new(id: ConnectionId, mut transport: Transport) -> Client {
        transport.send(PROTOCOL_HEADER);
        let frame_max = *transport.random.one_of(&FRAME_SIZES);
        Client { id, phase: Phase::Opening, channels: BTreeMap::new(), transport, frame_max, failed: BTreeSet::new() }
    }

    /// A description of each reply that the broker still owes.
    pub(super) fn outstanding<'a>(&'a self, history: &'a History) -> impl Iterator<Item = (&'static str, usize)> {
        let handshake = matches!(self.phase, Phase::Opening | Phase::Closing).then_some(("connection", self.id));
        handshake.into_iter().chain(self.channels.values().flat_map(|channel| {
            let requests = channel.pending.iter().filter(|&&id| !history.requests[id].no_wait);
            requests.map(|&id| ("request", id)).chain(channel.unconfirmed.values().map(|&id| ("message", id)))
        }))
    }

    fn channel(&mut self, number: u16) -> &mut Channel {
        self.channels.get_mut(&number).expect("the channel is open")
    }

    /// Opens a channel with the lowest free number, so that numbers are reused as early as possible.
    pub(super) fn open_channel(&mut self, history: &mut History, mode: Mode) -> u16 {
        let number = (1..).find(|number| !self.channels.contains_key(number)).expect("a free channel number");
        self.channels.insert(number, Channel { id: history.open_channel(self.id), mode, ..Channel::default() });
        self.request(history, number, Operation::Open, false);
        let no_wait = self.transport.random.percent(30);
        match mode {
            Mode::Plain => {}
            Mode::Confirm => drop(self.request(history, number, Operation::ConfirmSelect, no_wait)),
            Mode::Transaction => drop(self.request(history, number, Operation::TxSelect, false)),
        }
        number
    }

    /// Sends a request without waiting for the replies to earlier ones.
    pub(super) fn request(
        &mut self,
        history: &mut History,
        number: u16,
        operation: Operation,
        no_wait: bool,
    ) -> RequestId {
        let channel = self.channel(number);
        if operation == Operation::Commit {
            channel.tx_publishes.iter().for_each(|&message| history.publishes[message].effective = history.now());
            channel.tx_settlements.drain(..).for_each(|(_, delivery, how)| history.settle(delivery, how));
        }
        let id = history.request(channel.id, operation, no_wait);
        channel.pending.push_back(id);
        match operation {
            Operation::Close => channel.closing = true,
            Operation::Consume { .. } | Operation::ConsumeReplies => channel.consumers.push(id),
            Operation::Cancel { consumer } => channel.consumers.retain(|&other| other != consumer),
            Operation::Rollback => {
                channel.tx_publishes.clear();
                channel.held.extend(channel.tx_settlements.drain(..).map(|(tag, delivery, _)| (tag, delivery)));
            }
            _ => {}
        }
        self.transport.queue(number, codec091::request_frame(history, id, number));
        id
    }

    /// Publishes a message.
    pub(super) fn publish(
        &mut self,
        history: &mut History,
        number: u16,
        route: Route,
        content: Content,
        mandatory: bool,
    ) {
        let channel = self.channel(number);
        let length = content.length;
        let id = history.publish(channel.id, route, content, mandatory);
        match channel.mode {
            Mode::Plain => {}
            Mode::Confirm => {
                channel.published += 1;
                channel.unconfirmed.insert(channel.published, id);
            }
            Mode::Transaction => {
                history.publishes[id].effective = NEVER;
                channel.tx_publishes.push(id);
            }
        }
        let (exchange, key) = message::envelope(history, route);
        self.transport
            .queue(number, method_bytes(number, basic::Publish { mandatory, ..methods::publish(&exchange, &key) }));
        self.transport.queue(number, header_bytes(number, codec091::properties(history, id), length));
        for part in self.transport.cut(&message::body(id, length), self.frame_max - FRAME_OVERHEAD) {
            self.transport.queue(number, frame_bytes(3, number, part));
        }
    }

    /// Settles the delivery with this tag and, if `multiple` is set, all earlier ones.
    pub(super) fn settle(&mut self, history: &mut History, number: u16, tag: u64, multiple: bool, how: Settlement) {
        let channel = self.channel(number);
        for (tag, delivery) in channel.held.extract_if(if multiple { 0 } else { tag }..=tag, |_, _| true) {
            match channel.mode {
                Mode::Transaction => channel.tx_settlements.push((tag, delivery, how)),
                _ => history.settle(delivery, how),
            }
        }
        let requeue = how == Settlement::Requeue;
        let frame = match how {
            Settlement::Ack => method_bytes(number, basic::Ack { delivery_tag: tag, multiple }),
            _ if !multiple && self.transport.random.percent(50) => method_bytes(number, methods::reject(tag, requeue)),
            _ => method_bytes(number, basic::Nack { delivery_tag: tag, multiple, requeue }),
        };
        self.transport.queue(number, frame);
    }

    /// Sends `connection.close` behind all queued frames.
    pub(super) fn close(&mut self, history: &mut History) {
        let now = history.now();
        history.connection_closing(self.id, now);
        self.transport.schedule();
        self.transport.send(&method_bytes(0, methods::connection_close()));
        self.phase = Phase::Closing;
    }

    /// Writes, reads, and handles the frames that are complete. Returns whether any byte moved.
    pub(super) fn poll(&mut self, history: &mut History) -> bool {
        if self.phase == Phase::Open {
            self.transport.schedule();
        }
        let moved = self.transport.exchange().unwrap_or_else(|error| {
            history.disconnected(self.id, error.to_string());
            self.phase = Phase::Closed;
            true
        });
        let input = std::mem::take(&mut self.transport.input);
        let mut rest = input.as_slice();
        while let Some(&[kind, high, low, ref size @ ..]) =
            rest.first_chunk::<7>().filter(|_| self.phase != Phase::Closed)
        {
            let Some((frame, after)) = rest.split_at_checked(u32::from_be_bytes(*size) as usize + FRAME_OVERHEAD)
            else {
                break;
            };
            rest = after;
            let result = match frame.last() {
                Some(&FRAME_END) if frame.len() <= self.frame_max => {
                    self.on_frame(history, kind, u16::from_be_bytes([high, low]), &frame[7..frame.len() - 1])
                }
                _ => Err("a malformed or oversized frame".to_owned()),
            };
            if let Err(error) = result {
                history.report(Rule::Protocol, format!("connection {} received {error}", self.id));
                history.connection_closing(self.id, 0);
                self.phase = Phase::Closed;
            }
        }
        self.transport.input = rest.to_vec();
        moved
    }

    fn on_frame(&mut self, history: &mut History, kind: u8, number: u16, payload: &[u8]) -> Result<(), String> {
        if self.failed.contains(&number) {
            if (kind, payload.first_chunk()) != (1, Some(&OPEN_OK)) {
                return Ok(());
            }
            self.failed.remove(&number);
        }
        if kind == 1 {
            let method = parse_class(payload).map_err(|_| "a method that cannot be parsed")?.1;
            return match method {
                AMQPClass::Connection(method) => self.on_connection_method(history, method),
                method => self.on_method(history, number, method),
            };
        }
        if kind == 8 {
            return Ok(());
        }
        let channel = self.channels.get_mut(&number).ok_or("content on a closed channel")?;
        let incoming = channel.incoming.as_mut().ok_or("content without a method")?;
        match (kind, &mut incoming.content) {
            (2, content @ None) => {
                let header = parse_content_header(payload).map_err(|_| "properties that cannot be parsed")?.1;
                *content = Some((header.body_size as usize, codec091::received(&header.properties)));
            }
            (3, Some((_, received))) => received.body.extend_from_slice(payload),
            _ => return Err(format!("an unexpected frame of type {kind}")),
        }
        let is_complete =
            |incoming: &mut Incoming| incoming.content.as_ref().is_some_and(|(size, got)| got.body.len() >= *size);
        match channel.incoming.take_if(is_complete) {
            Some(Incoming { method, content: Some((_, received)) }) => channel.on_message(history, method, received),
            _ => Ok(()),
        }
    }

    fn on_connection_method(&mut self, history: &mut History, method: connection::AMQPMethod) -> Result<(), String> {
        match method {
            connection::AMQPMethod::Start(_) => self.transport.send(&method_bytes(0, start_ok(&Options::default()))),
            connection::AMQPMethod::Tune(tune) => {
                self.transport.send(&method_bytes(0, methods::tune_ok(tune.channel_max, self.frame_max as u32, 0)));
                self.transport.send(&method_bytes(0, methods::connection_open("/")));
            }
            connection::AMQPMethod::OpenOk(_) => self.phase = Phase::Open,
            connection::AMQPMethod::Close(close) => {
                history.disconnected(self.id, format!("{} {}", close.reply_code, close.reply_text));
                self.phase = Phase::Closed;
            }
            connection::AMQPMethod::CloseOk(_) if self.phase == Phase::Closing => {
                self.channels.values().for_each(|channel| history.channel_closed(channel.id));
                self.phase = Phase::Closed;
            }
            connection::AMQPMethod::Blocked(_) | connection::AMQPMethod::Unblocked(_) => {}
            other => return Err(format!("{other:?}")),
        }
        Ok(())
    }

    fn on_method(&mut self, history: &mut History, number: u16, method: AMQPClass) -> Result<(), String> {
        let channel = self.channels.get_mut(&number).ok_or_else(|| format!("{method:?} on a closed channel"))?;
        if channel.incoming.is_some() {
            return Err(format!("{method:?} in the middle of a message"));
        }
        let ids = (method.get_amqp_class_id(), method.get_amqp_method_id());
        match method {
            AMQPClass::Basic(method @ (Basic::Deliver(_) | Basic::GetOk(_) | Basic::Return(_))) => {
                channel.incoming = Some(Incoming { method, content: None });
            }
            AMQPClass::Basic(Basic::Ack(ack)) => channel.on_confirm(history, ack.delivery_tag, ack.multiple, true)?,
            AMQPClass::Basic(Basic::Nack(nack)) => {
                channel.on_confirm(history, nack.delivery_tag, nack.multiple, false)?
            }
            AMQPClass::Basic(Basic::Cancel(cancel)) => {
                let consumer = channel.consumer(history, cancel.consumer_tag.as_str())?;
                history.requests[consumer].revoked = history.now();
                channel.consumers.retain(|&other| other != consumer);
            }
            AMQPClass::Basic(Basic::GetEmpty(_)) => drop(channel.on_reply(history, (60, 70), None)?),
            AMQPClass::Basic(Basic::ConsumeOk(ok)) => {
                let consumer = channel.consumer(history, ok.consumer_tag.as_str())?;
                channel.on_reply(history, (60, 20), Some(consumer))?;
            }
            AMQPClass::Basic(Basic::CancelOk(ok)) => {
                let consumer = channel.consumer(history, ok.consumer_tag.as_str())?;
                let cancel = channel
                    .pending
                    .iter()
                    .find(|&&id| history.requests[id].operation == Operation::Cancel { consumer });
                channel.on_reply(history, (60, 30), cancel.copied())?;
            }
            AMQPClass::Queue(queue::AMQPMethod::DeclareOk(ok)) => {
                let id = channel.on_reply(history, (50, 10), None)?;
                history.requests[id].counts = Some((ok.message_count as usize, ok.consumer_count as usize));
                let name = &mut history.queues[history.requests[id].operation.queue().expect("a declare")].name;
                if name.is_empty() {
                    *name = ok.queue.to_string();
                } else if name != ok.queue.as_str() {
                    return Err(format!("declare-ok of {} in reply to request {id}", ok.queue));
                }
            }
            AMQPClass::Channel(channel::AMQPMethod::Close(close)) => {
                channel.on_error(history, &close);
                // If both sides close at the same time, the channel ends with the broker's `close-ok`.
                if !channel.closing {
                    self.channels.remove(&number);
                    self.failed.insert(number);
                }
                self.transport.queue(number, method_bytes(number, channel::CloseOk {}));
            }
            AMQPClass::Channel(channel::AMQPMethod::CloseOk(_)) => {
                channel.on_close_ok(history)?;
                self.channels.remove(&number);
            }
            _ => drop(channel.on_reply(history, (ids.0, ids.1.wrapping_sub(1)), None)?),
        }
        Ok(())
    }
}

impl Channel {
    fn consumer(&self, history: &History, tag: &str) -> Result<RequestId, String> {
        let is_ours = |id: &RequestId| history.requests.get(*id).is_some_and(|request| request.channel == self.id);
        tag.parse().ok().filter(is_ours).ok_or_else(|| format!("consumer tag {tag}, unknown on channel {}", self.id))
    }

    /// Matches a reply with the oldest pending request of its method, or with `exactly`. RabbitMQ's queues send
    /// `consume-ok` and `cancel-ok` themselves, so other replies can overtake these two.
    fn on_reply(
        &mut self,
        history: &mut History,
        ids: (u16, u16),
        exactly: Option<RequestId>,
    ) -> Result<RequestId, String> {
        let matches = |&id: &RequestId| {
            let request = &history.requests[id];
            !request.no_wait && method_ids(request.operation) == ids && exactly.is_none_or(|exactly| exactly == id)
        };
        let found = self.pending.iter().copied().find(matches);
        let id = found.ok_or_else(|| format!("a reply to method {ids:?} that channel {} did not send", self.id))?;
        self.pending.retain(|&other| {
            let is_done = other == id || (other < id && history.requests[other].no_wait);
            if is_done {
                history.answer(other);
            }
            !is_done
        });
        match history.requests[id].operation {
            Operation::Commit => {
                self.tx_publishes.drain(..).for_each(|message| history.publishes[message].confirmed = history.now())
            }
            Operation::Recover => {
                for delivery in std::mem::take(&mut self.held).into_values() {
                    history.deliveries[delivery].settled = Some((Settlement::Requeue, history.requests[id].sent));
                }
            }
            _ => {}
        }
        Ok(id)
    }

    fn on_confirm(&mut self, history: &mut History, tag: u64, multiple: bool, is_ack: bool) -> Result<(), String> {
        if tag > self.published || (!multiple && !self.unconfirmed.contains_key(&tag)) {
            return Err(format!("a confirm of tag {tag}, which is not outstanding on channel {}", self.id));
        }
        for (_, message) in self.unconfirmed.extract_if(if multiple { 0 } else { tag }..=tag, |_, _| true) {
            let now = history.now();
            let publish = &mut history.publishes[message];
            *(if is_ack { &mut publish.confirmed } else { &mut publish.nacked }) = now;
        }
        Ok(())
    }

    fn on_message(&mut self, history: &mut History, method: Basic, mut received: Received) -> Result<(), String> {
        let (request, tag, redelivered, exchange, key) = match method {
            Basic::Deliver(m) => {
                let consumer = self.consumer(history, m.consumer_tag.as_str())?;
                (consumer, m.delivery_tag, m.redelivered, m.exchange, m.routing_key)
            }
            Basic::GetOk(m) => {
                (self.on_reply(history, (60, 70), None)?, m.delivery_tag, m.redelivered, m.exchange, m.routing_key)
            }
            _ => {
                if let Some(message) = received.identify(history) {
                    history.publishes[message].returned = history.now();
                }
                return Ok(());
            }
        };
        self.last_tag += 1;
        if tag != self.last_tag {
            return Err(format!("delivery tag {tag} instead of {} on channel {}", self.last_tag, self.id));
        }
        received.envelope = Some((exchange.to_string(), key.to_string()));
        let operation = history.requests[request].operation;
        let needs_ack =
            matches!(operation, Operation::Get { no_ack: false, .. } | Operation::Consume { no_ack: false, .. });
        self.held.extend(
            received.record(history, request, redelivered).filter(|_| needs_ack).map(|delivery| (tag, delivery)),
        );
        Ok(())
    }

    fn on_error(&mut self, history: &mut History, close: &channel::Close) {
        let matches = |&id: &RequestId| method_ids(history.requests[id].operation) == (close.class_id, close.method_id);
        let mut candidates: Vec<_> = self.pending.iter().copied().filter(matches).collect();
        let is_named = |&id: &RequestId| {
            let queue = history.requests[id].operation.queue();
            queue.is_some_and(|queue| close.reply_text.as_str().contains(&format!("'{}'", history.queues[queue].name)))
        };
        if candidates.iter().any(is_named) {
            candidates.retain(is_named);
        }
        if candidates.is_empty() {
            // RabbitMQ names no method when a commit fails asynchronously.
            candidates.extend(self.pending.iter().filter(|&&id| history.requests[id].operation == Operation::Commit));
        }
        history.channel_failed(self.id, close.reply_code, close.reply_text.to_string(), candidates);
        self.pending.retain(|&id| history.requests[id].operation == Operation::Close);
        self.unconfirmed.clear();
    }

    fn on_close_ok(&mut self, history: &mut History) -> Result<(), String> {
        if history.channels[self.id].error.is_some() {
            return Ok(());
        }
        self.on_reply(history, (20, 40), None)?;
        for &id in &self.pending {
            if !matches!(method_ids(history.requests[id].operation), (60, 20 | 30)) {
                history.report(Rule::Unanswered, format!("channel.close-ok overtook the reply to request {id}"));
            }
        }
        Ok(())
    }
}
