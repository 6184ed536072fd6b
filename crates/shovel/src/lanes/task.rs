//! The task of lanes: frames from the source to the destination, confirms back, and what lanes are told to do in between.

use std::future::{Future as _, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll};

use amqp::methods::{AMQPClass, basic, channel, confirm, queue};
use amqp::{AMQPValue, Delivery, FieldTable, FrameKind, Method, MethodId, Name, Properties, Step, encode};
use bytes::Buf as _;
use tokio::sync::mpsc;
use tokio::time::Sleep;

use super::lane::{Lane, Phase};
use super::stream::OFFSET;
use super::{Copying, END_PATIENCE, LaneState, Manner, Order, Statuses};
use crate::client::{CHANNEL, Client, check_close, decode};
use crate::error::Error;
use crate::transfer::{OUTPUT_HIGH, REFUSED_PAUSE, TURNS_PER_POLL};

/// Of a lane's consumer, where people who list consumers see it.
const CONSUMER_TAG: &str = "warrenmq-migrate";
/// Consumers of the source's own clients come first.
const CONSUMER_PRIORITY: i32 = -10;
/// Tells a WarrenMQ that what is published on this channel goes straight into the queue.
const MOVES_HERE: &str = "x-moves-here";
/// Places in [`Lane::is_open`].
const SOURCE: usize = 0;
const DESTINATION: usize = 1;

/// What does the work.
pub(super) struct Task {
    source: Client,
    destination: Client,
    manner: Manner,
    orders: mpsc::Receiver<Order>,
    statuses: Statuses,
    /// By the number of the channel.
    lanes: Vec<Option<Box<Lane>>>,
    /// Lanes in which something has happened.
    touched: Vec<u16>,
    /// Until messages that were refused go back.
    pause: Option<Pin<Box<Sleep>>>,
    /// All lanes are to end, at the latest then.
    ends_at: Option<Pin<Box<Sleep>>>,
}

impl Task {
    pub(super) fn new(
        source: Client,
        destination: Client,
        manner: Manner,
        orders: mpsc::Receiver<Order>,
        statuses: Statuses,
    ) -> Self {
        let (lanes, touched) = (Vec::new(), Vec::new());
        Self { source, destination, manner, orders, statuses, lanes, touched, pause: None, ends_at: None }
    }

    /// Moves messages until somebody ends it.
    ///
    /// # Errors
    /// One of the connections ended.
    pub(super) async fn run(mut self) -> Result<(), Error> {
        let outcome = poll_fn(|context| self.poll(context)).await;
        // Also when the destination has failed: what it did not confirm is in its queues again when the source says so, and the lane that moves them next finds them in order.
        let closed = self.source.close().await;
        outcome?;
        closed?;
        self.destination.close().await
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        for _ in 0..TURNS_PER_POLL {
            let mut has_more = self.take_orders(context);
            if self.destination.poll_read(context)?.is_ready() {
                self.take_destination()?;
                has_more = true;
            }
            let listens = self.listens();
            if listens && self.source.poll_read(context)?.is_ready() {
                self.take_source()?;
                has_more = true;
            }
            self.settle(context);
            let is_sent = self.destination.poll_write(context)?.is_ready();
            let is_told = self.source.poll_write(context)?.is_ready();
            self.source.poll_tick(context, listens)?;
            self.destination.poll_tick(context, true)?;
            if let Some(ends_at) = &mut self.ends_at {
                if is_sent && is_told && self.lanes.iter().all(Option::is_none) {
                    return Poll::Ready(Ok(()));
                }
                if ends_at.as_mut().poll(context).is_ready() {
                    return Poll::Ready(Err(Error::Timeout(END_PATIENCE)));
                }
            }
            if !has_more && (listens || !self.listens()) {
                return Poll::Pending;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Whether the source is listened to: there is room for what it sends.
    fn listens(&self) -> bool {
        !self.destination.is_blocked && self.destination.output.len() < OUTPUT_HIGH
    }

    // ---- orders ---------------------------------------------------------------------------------------------------------

    /// Answers whether there was one.
    fn take_orders(&mut self, context: &mut Context<'_>) -> bool {
        let mut has_more = false;
        while self.ends_at.is_none()
            && let Poll::Ready(order) = self.orders.poll_recv(context)
        {
            has_more = true;
            match order {
                Some(Order::Open(queue, copying)) => self.open(&queue, copying),
                Some(Order::Close(queue)) => {
                    if let Some(number) = self.numbers().find(|&number| self.has(number, &queue)) {
                        self.end(number);
                    }
                }
                // Nobody is there any more to say what is to be done.
                Some(Order::End) | None => {
                    self.ends_at = Some(Box::pin(tokio::time::sleep(END_PATIENCE)));
                    for number in self.numbers() {
                        self.end(number);
                    }
                }
            }
        }
        has_more
    }

    fn numbers(&self) -> impl Iterator<Item = u16> + use<> {
        0..u16::try_from(self.lanes.len()).unwrap_or(u16::MAX)
    }

    fn has(&self, number: u16, queue: &str) -> bool {
        self.lanes[usize::from(number)].as_ref().is_some_and(|lane| lane.queue == queue)
    }

    fn open(&mut self, queue: &Name, copying: Option<Copying>) {
        if self.numbers().any(|number| self.has(number, queue)) {
            return;
        }
        // The first numbers are the connection's own and that of the channel that is open already.
        let first = usize::from(CHANNEL) + 1;
        self.lanes.resize_with(self.lanes.len().max(first), || None);
        let place = (first..self.lanes.len()).find(|&place| self.lanes[place].is_none()).unwrap_or(self.lanes.len());
        let Ok(number) = u16::try_from(place) else { return };
        if place == self.lanes.len() {
            self.lanes.push(None);
        }
        self.open_destination(number, queue);
        self.open_source(number, queue, copying.as_ref().map(|copying| copying.offset));
        self.lanes[place] = Some(Box::new(Lane::new(queue.to_string(), self.manner, copying)));
    }

    /// Nothing of this is waited for: what comes first on a channel is done first, and an error closes it.
    fn open_destination(&mut self, number: u16, queue: &Name) {
        let mut arguments = FieldTable::default();
        if self.manner.keeps_envelope {
            arguments.insert(MOVES_HERE.into(), AMQPValue::Boolean(true));
        }
        let declare = queue::Declare {
            queue: queue.to_short(),
            passive: true,
            durable: false,
            exclusive: false,
            auto_delete: false,
            nowait: false,
            arguments,
        };
        self.destination.send(number, &AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {})));
        self.destination.send(number, &AMQPClass::Queue(queue::AMQPMethod::Declare(declare)));
        let select = confirm::Select { nowait: false };
        self.destination.send(number, &AMQPClass::Confirm(confirm::AMQPMethod::Select(select)));
    }

    /// `offset`: where to begin in a stream.
    fn open_source(&mut self, number: u16, queue: &Name, offset: Option<u64>) {
        let mut arguments = FieldTable::default();
        let (name, value) = match offset {
            Some(offset) => (OFFSET, AMQPValue::LongLongInt(i64::try_from(offset).unwrap_or(i64::MAX))),
            None => ("x-priority", AMQPValue::LongInt(CONSUMER_PRIORITY)),
        };
        arguments.insert(name.into(), value);
        let consume = basic::Consume {
            queue: queue.to_short(),
            consumer_tag: CONSUMER_TAG.into(),
            no_local: false,
            no_ack: false,
            exclusive: false,
            nowait: false,
            arguments,
        };
        let qos = basic::Qos { prefetch_count: self.manner.prefetch, global: false };
        self.source.send(number, &AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {})));
        self.source.send(number, &AMQPClass::Basic(basic::AMQPMethod::Qos(qos)));
        self.source.send(number, &AMQPClass::Basic(basic::AMQPMethod::Consume(consume)));
    }

    /// Asks the source for no more.
    fn end(&mut self, number: u16) {
        let Some(lane) = &mut self.lanes[usize::from(number)] else { return };
        if lane.phase == Phase::Running {
            lane.phase = Phase::Ending;
            let cancel = basic::Cancel { consumer_tag: CONSUMER_TAG.into(), nowait: false };
            self.source.send(number, &AMQPClass::Basic(basic::AMQPMethod::Cancel(cancel)));
        }
    }

    // ---- what comes -----------------------------------------------------------------------------------------------------

    /// Works off what the source sent.
    fn take_source(&mut self) -> Result<(), Error> {
        let out = &mut self.destination.output;
        let mut used = 0;
        let mut notices = Vec::new();
        while let Some((frame, bytes)) = self.source.decoder.decode(&self.source.input[used..])? {
            let raw = &self.source.input[used..used + bytes];
            used += bytes;
            let is_delivery =
                frame.kind == FrameKind::Method && MethodId::of(frame.payload) == Some(MethodId::BASIC_DELIVER);
            if frame.kind == FrameKind::Method && !is_delivery {
                notices.extend(decode(frame.payload)?.map(|method| (frame.channel, method)));
                continue;
            }
            // What still comes on a channel that is being closed goes back to its queue.
            let lane = self.lanes.get_mut(usize::from(frame.channel)).and_then(Option::as_deref_mut);
            let Some(lane) = lane.filter(|lane| lane.phase != Phase::Closing) else { continue };
            match frame.kind {
                FrameKind::Method => {
                    lane.assembler.method()?;
                    let delivery = Delivery::decode(&frame.payload[4..]);
                    let delivery = delivery.ok_or_else(|| Error::Protocol("malformed delivery".to_owned()))?;
                    if delivery.delivery_tag != lane.window.next() {
                        let (tag, next) = (delivery.delivery_tag, lane.window.next());
                        return Err(Error::Protocol(format!("expected delivery tag {next}, got {tag}")));
                    }
                    lane.assembler.publish_started();
                    lane.envelope.clear();
                    lane.envelope.extend_from_slice(delivery.envelope);
                    lane.is_redelivered = delivery.redelivered;
                    lane.again += u64::from(delivery.redelivered);
                    lane.window.sent();
                }
                FrameKind::Header => {
                    let Step::Header { header, .. } = lane.assembler.header(frame.payload)? else { continue };
                    let copy = match &mut lane.stream {
                        Some(stream) => {
                            let Some(copy) = stream.copy(lane.window.next() - 1, header.properties) else {
                                lane.window.pass_over();
                                touch(lane, frame.channel, &mut self.touched);
                                continue;
                            };
                            Some(copy)
                        }
                        None => None,
                    };
                    let properties = copy.as_deref().map_or(header.properties, Properties::from_raw_trusted);
                    encode::publish_method(out, frame.channel, true, lane.target());
                    match lane.properties(properties).or(copy) {
                        None => out.extend_from_slice(raw),
                        Some(properties) => {
                            let size = usize::try_from(header.body_size).unwrap_or(usize::MAX);
                            encode::content_header(out, frame.channel, size, &properties, 0);
                        }
                    }
                }
                FrameKind::Body => {
                    let Step::Body { fragment, .. } = lane.assembler.body(frame.payload)? else { continue };
                    if !lane.is_sent() {
                        continue;
                    }
                    if raw.len() <= self.destination.frame_max as usize {
                        out.extend_from_slice(raw);
                    } else {
                        encode::body(out, frame.channel, self.destination.frame_max, fragment);
                    }
                }
                FrameKind::Heartbeat => {}
            }
            touch(lane, frame.channel, &mut self.touched);
        }
        self.source.input.advance(used);
        notices.into_iter().try_for_each(|(number, method)| self.notice(SOURCE, number, method))
    }

    /// Works off what the destination sent.
    fn take_destination(&mut self) -> Result<(), Error> {
        let mut used = 0;
        let mut notices = Vec::new();
        while let Some((frame, bytes)) = self.destination.decoder.decode(&self.destination.input[used..])? {
            used += bytes;
            if frame.kind != FrameKind::Method {
                continue;
            }
            let (last, is_multiple, is_refused) = match Method::decode(frame.payload) {
                Ok(Method::Ack { delivery_tag, multiple }) => (delivery_tag, multiple, false),
                Ok(Method::Nack { delivery_tag, multiple, .. }) => (delivery_tag, multiple, true),
                Ok(Method::Other(_, method)) => {
                    notices.push((frame.channel, method));
                    continue;
                }
                _ => return Err(Error::Protocol("the destination sent a client-only method".to_owned())),
            };
            let lane = self.lanes.get_mut(usize::from(frame.channel)).and_then(Option::as_deref_mut);
            // The confirm of a message that came back does not count.
            let is_returned = |(number, method): &(u16, AMQPClass)| {
                *number == frame.channel && matches!(method, AMQPClass::Basic(basic::AMQPMethod::Return(_)))
            };
            let Some(lane) = lane.filter(|lane| lane.failure.is_none() && !notices.iter().any(is_returned)) else {
                continue;
            };
            let last = match &mut lane.stream {
                None => last,
                Some(stream) => match stream.delivery_tag(last, is_multiple) {
                    Some(delivery_tag) => delivery_tag,
                    None => continue,
                },
            };
            let count = lane.window.confirm(last, is_multiple, is_refused)?;
            if is_refused && lane.stream.is_some() {
                // It does not come again by itself.
                lane.fail("the destination rejected a message".to_owned());
            } else if is_refused {
                lane.has_refused = true;
                self.pause.get_or_insert_with(|| Box::pin(tokio::time::sleep(REFUSED_PAUSE)));
            } else {
                lane.moved += count;
            }
            touch(lane, frame.channel, &mut self.touched);
        }
        self.destination.input.advance(used);
        notices.into_iter().try_for_each(|(number, method)| self.notice(DESTINATION, number, method))
    }

    /// What a broker says beside messages and confirms.
    fn notice(&mut self, end: usize, number: u16, method: AMQPClass) -> Result<(), Error> {
        let client = if end == SOURCE { &mut self.source } else { &mut self.destination };
        if number == 0 {
            check_close(&method)?;
            client.notice(&method);
            return Ok(());
        }
        let lane = self.lanes.get_mut(usize::from(number)).and_then(Option::as_deref_mut);
        let Some(lane) = lane else { return check_close(&method) };
        match &method {
            AMQPClass::Channel(channel::AMQPMethod::Close(close)) => {
                let ok = AMQPClass::Channel(channel::AMQPMethod::CloseOk(channel::CloseOk {}));
                client.send(number, &ok);
                lane.is_open[end] = false;
                lane.fail(format!("{}: {}", close.reply_code, close.reply_text));
            }
            AMQPClass::Channel(channel::AMQPMethod::CloseOk(_)) => lane.is_open[end] = false,
            AMQPClass::Basic(basic::AMQPMethod::Cancel(_)) => {
                lane.fail("consumer cancelled: the queue was deleted or has moved".to_owned());
            }
            AMQPClass::Basic(basic::AMQPMethod::CancelOk(_)) if lane.phase == Phase::Ending => lane.phase = Phase::Last,
            AMQPClass::Basic(basic::AMQPMethod::Return(returned)) => {
                lane.fail(format!("the destination queue no longer exists ({})", returned.reply_text));
            }
            _ => return Ok(()),
        }
        touch(lane, number, &mut self.touched);
        Ok(())
    }

    // ---- what comes of it -----------------------------------------------------------------------------------------------

    /// Tells the source what is new of lanes in which something has happened, and closes those that have ended.
    fn settle(&mut self, context: &mut Context<'_>) {
        let mut is_paused = false;
        if let Some(pause) = &mut self.pause {
            is_paused = pause.as_mut().poll(context).is_pending();
        }
        if !is_paused && self.pause.take().is_some() {
            for number in self.numbers() {
                if let Some(lane) = self.lanes[usize::from(number)].as_deref_mut().filter(|lane| lane.has_refused) {
                    touch(lane, number, &mut self.touched);
                }
            }
        }
        if self.touched.is_empty() {
            return;
        }
        let mut statuses = self.statuses.lock();
        for number in std::mem::take(&mut self.touched) {
            let place = &mut self.lanes[usize::from(number)];
            let Some(lane) = place.as_deref_mut() else { continue };
            lane.is_touched = false;
            let waits = lane.has_refused && is_paused && lane.failure.is_none();
            if lane.phase != Phase::Closing && lane.is_open[SOURCE] && !waits {
                lane.window.settle(&mut self.source.output, number);
                lane.has_refused = false;
            }
            let is_done = lane.phase == Phase::Last && lane.window.open() == 0 && !waits;
            // No method may come into the middle of a message.
            let may_close = lane.assembler.is_idle() || !lane.is_open[DESTINATION];
            if lane.phase != Phase::Closing && may_close && (is_done || lane.failure.is_some()) {
                lane.phase = Phase::Closing;
                for (end, client) in [&mut self.source, &mut self.destination].into_iter().enumerate() {
                    if lane.is_open[end] {
                        client.send(number, &close());
                    }
                }
            }
            let is_gone = lane.phase == Phase::Closing && lane.is_open == [false; 2];
            if let Some(status) = statuses.get_mut(&lane.queue) {
                (status.moved, status.again, status.open) = (lane.moved, lane.again, lane.window.open());
                status.next_offset = lane.stream.as_ref().map_or(0, |stream| stream.next_offset);
                if is_gone {
                    status.state = lane.failure.take().map_or(LaneState::Closed, LaneState::Failed);
                    status.open = 0;
                }
            }
            if is_gone {
                *place = None;
            }
        }
    }
}

/// Notes that something has happened in a lane.
#[inline]
fn touch(lane: &mut Lane, number: u16, touched: &mut Vec<u16>) {
    if !lane.is_touched {
        lane.is_touched = true;
        touched.push(number);
    }
}

fn close() -> AMQPClass {
    let close = channel::Close { reply_code: 200, reply_text: "OK".into(), class_id: 0, method_id: 0 };
    AMQPClass::Channel(channel::AMQPMethod::Close(close))
}
