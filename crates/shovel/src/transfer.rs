//! The work itself: takes what the source delivers, publishes it at the destination, and settles it when that is sure.
//!
//! A message goes on frame by frame as it comes, so its size does not matter here, and a body is copied once. What was not settled when a
//! connection ends goes back to the source's queue: with confirms a message is never lost, and comes twice if the destination had it and could not say so.

use std::future::{Future as _, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use amqp::methods::{AMQPClass, basic};
use amqp::{Assembler, Delivery, FrameKind, Method, MethodId, Step, encode};
use bytes::{Buf as _, BytesMut};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, Sleep};

use crate::client::{CHANNEL, Client, check_close, decode};
use crate::definition::AckMode;
use crate::error::Error;
use crate::message::{Delivered, Rewrite, Rewritten};
use crate::status::Progress;
use crate::window::Window;

/// Bytes that wait for the destination. With this many nothing more is taken from the source: a few full reads.
pub(crate) const OUTPUT_HIGH: usize = 1 << 20;
/// Turns before other tasks of the thread get their chance.
pub(crate) const TURNS_PER_POLL: usize = 16;
/// After a message that the destination refused, as a full queue does. It comes again at once, and would be refused again.
const REFUSED_PAUSE: Duration = Duration::from_millis(200);
/// How long a shovel that is to stop waits for confirms, so that nothing comes twice.
const STOP_PATIENCE: Duration = Duration::from_secs(3);

/// Why the work ended without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// All that was to be moved was.
    Finished,
    /// An operator wants it to stop.
    Stopped,
}

/// How messages are to be moved.
pub(crate) struct Plan {
    pub(crate) ack_mode: AckMode,
    pub(crate) rewriting: Box<dyn Rewrite>,
    /// The destination must return unroutable messages.
    pub(crate) is_mandatory: bool,
    /// How many are to be moved; `None`: all that come.
    pub(crate) limit: Option<u64>,
    /// Unacknowledged messages must be requeued explicitly at the end. The bridge to an AMQP 1.0 source releases them itself.
    pub(crate) requeues: bool,
    /// Of the consumer at the source.
    pub(crate) consumer_tag: amqp::Name,
}

/// Frames that somebody wants to have sent to the source, between those of the transfer.
pub(crate) type Orders = Arc<Mutex<BytesMut>>;

/// Decides by the envelope and the properties for the destination whether a message must stay in the source queue.
pub(crate) type Retention = Box<dyn FnMut(&[u8], &[u8]) -> bool + Send>;

/// Messages on their way.
pub(crate) struct Transfer {
    source: Client,
    destination: Client,
    plan: Plan,
    window: Window,
    /// Where the source is within a message.
    assembler: Assembler,
    /// The message that is coming goes on.
    is_sent: bool,
    /// Where it was published, and whether it was delivered before.
    envelope: Vec<u8>,
    is_redelivered: bool,
    orders: Option<Orders>,
    retention: Option<Retention>,
    /// Decides whether a returned message is requeued or dropped. Without it, a return is an error.
    requeues_returned: Option<Box<dyn Fn() -> bool + Send>>,
    /// Messages that may still be sent on.
    to_send: Option<u64>,
    /// Messages that are still to be settled.
    to_settle: Option<u64>,
    /// Messages whose last byte was sent on.
    complete: u64,
    pause: Option<Pin<Box<Sleep>>>,
    /// When a shovel that is to stop does not wait any longer.
    stops_at: Option<Pin<Box<Sleep>>>,
    /// The source sends no more.
    is_cancelled: bool,
    progress: Arc<Progress>,
}

impl Transfer {
    /// `source` has a consumer, whose first delivery may have come; `destination` confirms if the plan wants that.
    pub(crate) fn new(source: Client, destination: Client, plan: Plan, progress: Arc<Progress>) -> Self {
        Self {
            source,
            destination,
            window: Window::default(),
            assembler: Assembler::new(),
            is_sent: false,
            envelope: Vec::new(),
            is_redelivered: false,
            orders: None,
            retention: None,
            requeues_returned: None,
            to_send: plan.limit,
            to_settle: plan.limit,
            complete: 0,
            pause: None,
            stops_at: None,
            is_cancelled: false,
            progress,
            plan,
        }
    }

    /// Sends to the source what others put into `orders`.
    pub(crate) fn with_orders(self, orders: &Orders) -> Self {
        Self { orders: Some(Arc::clone(orders)), ..self }
    }

    /// Requeues the messages that `retention` selects, as if the destination had rejected them.
    pub(crate) fn with_retention(self, retention: Option<Retention>) -> Self {
        Self { retention, ..self }
    }

    /// Continues after the destination has returned a message. The message is requeued if `requeues` says so, and dropped otherwise.
    pub(crate) fn with_returns(self, requeues: impl Fn() -> bool + Send + 'static) -> Self {
        Self { requeues_returned: Some(Box::new(requeues)), ..self }
    }

    /// Moves messages until all are, or somebody wants it to stop.
    ///
    /// # Errors
    /// One of the connections ended.
    pub(crate) async fn run(mut self, stop: &mut watch::Receiver<bool>) -> Result<Outcome, Error> {
        // What came with the answer to basic.consume.
        self.take_source()?;
        let outcome = tokio::select! {
            outcome = poll_fn(|context| self.poll(context)) => outcome,
            () = stopped(stop) => {
                self.stop();
                poll_fn(|context| self.poll(context)).await
            }
        };
        // When the source has closed, it has all acknowledgements and has requeued the unconfirmed messages.
        self.window.settle(&mut self.source.output, CHANNEL);
        let channels: &[u16] = if self.plan.requeues { &[CHANNEL] } else { &[] };
        let closed = self.source.requeue_and_close(channels, &self.plan.consumer_tag).await;
        let outcome = outcome?;
        closed?;
        self.destination.close().await?;
        Ok(outcome)
    }

    fn stop(&mut self) {
        self.stops_at = Some(Box::pin(tokio::time::sleep(STOP_PATIENCE)));
        if self.plan.ack_mode == AckMode::NoAck {
            // What the source sends until it has heard of this is in no queue any more.
            let cancel = basic::Cancel { consumer_tag: self.plan.consumer_tag.to_short(), nowait: false };
            self.source.send(CHANNEL, &AMQPClass::Basic(basic::AMQPMethod::Cancel(cancel)));
        } else {
            self.to_send = Some(0);
            self.is_cancelled = true;
        }
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<Outcome, Error>> {
        for _ in 0..TURNS_PER_POLL {
            let mut has_more = false;
            if self.destination.poll_read(context)?.is_ready() {
                self.take_destination()?;
                has_more = true;
            }
            let listens = self.listens(context);
            if listens && self.source.poll_read(context)?.is_ready() {
                self.take_source()?;
                has_more = true;
            }
            if self.destination.poll_write(context)?.is_ready() && self.plan.ack_mode == AckMode::OnPublish {
                self.settled_all()?;
            }
            self.window.settle(&mut self.source.output, CHANNEL);
            if let Some(orders) = &self.orders {
                let mut orders = orders.lock();
                self.source.output.extend_from_slice(&orders);
                orders.clear();
            }
            let is_told = self.source.poll_write(context)?.is_ready();
            self.source.poll_tick(context, listens)?;
            self.destination.poll_tick(context, true)?;
            self.show();
            if let Some(outcome) = self.outcome(context).filter(|_| is_told && self.destination.unwritten_bytes() == 0)
            {
                return Poll::Ready(Ok(outcome));
            }
            // Room that came of writing counts in the next turn.
            if !has_more && (listens || !self.listens(context)) {
                return Poll::Pending;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Whether the source is listened to: there is room for what it sends.
    fn listens(&mut self, context: &mut Context<'_>) -> bool {
        if self.pause.as_mut().is_some_and(|pause| pause.as_mut().poll(context).is_ready()) {
            self.pause = None;
        }
        self.pause.is_none() && !self.destination.is_blocked && self.destination.unwritten_bytes() < OUTPUT_HIGH
    }

    fn outcome(&mut self, context: &mut Context<'_>) -> Option<Outcome> {
        if self.to_settle == Some(0) {
            return Some(Outcome::Finished);
        }
        let stops_at = self.stops_at.as_mut()?;
        let is_settled = self.is_cancelled && self.window.open() == 0 && self.assembler.is_idle();
        (is_settled || stops_at.as_mut().poll(context).is_ready()).then_some(Outcome::Stopped)
    }

    fn show(&self) {
        self.progress.show(self.window.open(), self.to_settle, self.to_send);
    }

    /// Works off what the source sent.
    fn take_source(&mut self) -> Result<(), Error> {
        let out = &mut self.destination.output;
        out.reserve(self.source.input.len());
        let (mut used, mut retained) = (0, Vec::new());
        while let Some((frame, bytes)) = self.source.decoder.decode(&self.source.input[used..])? {
            let raw = &self.source.input[used..used + bytes];
            used += bytes;
            match frame.kind {
                FrameKind::Heartbeat => {}
                FrameKind::Method if MethodId::of(frame.payload) == Some(MethodId::BASIC_DELIVER) => {
                    self.assembler.method()?;
                    let delivery = Delivery::decode(&frame.payload[4..]);
                    let delivery = delivery.ok_or_else(|| Error::Protocol("malformed delivery".to_owned()))?;
                    self.assembler.publish_started();
                    self.is_sent = self.to_send != Some(0);
                    if !self.is_sent {
                        // It goes back to its queue when the connection is closed.
                        continue;
                    }
                    if delivery.delivery_tag != self.window.next() {
                        let (tag, next) = (delivery.delivery_tag, self.window.next());
                        return Err(Error::Protocol(format!("expected delivery tag {next}, got {tag}")));
                    }
                    self.envelope.clear();
                    self.envelope.extend_from_slice(delivery.envelope);
                    self.is_redelivered = delivery.redelivered;
                    self.window.sent();
                    self.to_send = self.to_send.map(|left| left - 1);
                }
                FrameKind::Method => take_notice(frame.payload, &mut self.is_cancelled)?,
                FrameKind::Header => {
                    let Step::Header { header, complete } = self.assembler.header(frame.payload)? else { continue };
                    if self.is_sent {
                        let delivered = Delivered { envelope: &self.envelope, is_redelivered: self.is_redelivered };
                        let mut rewritten = self.plan.rewriting.rewrite(delivered, header.properties.raw());
                        let properties = rewritten.properties.as_deref().unwrap_or(header.properties.raw());
                        let is_retained =
                            self.retention.as_mut().is_some_and(|retains| retains(rewritten.envelope, properties));
                        if is_retained {
                            retained.push(self.window.next() - 1);
                            rewritten = Rewritten::discarded();
                        }
                        encode::publish_method(
                            out,
                            CHANNEL,
                            self.plan.is_mandatory && !is_retained,
                            rewritten.envelope,
                        );
                        match rewritten.properties {
                            None => out.extend_from_slice(raw),
                            Some(properties) => {
                                let size = usize::try_from(header.body_size).unwrap_or(usize::MAX);
                                encode::content_header(out, CHANNEL, size, &properties, 0);
                            }
                        }
                        self.complete += u64::from(complete);
                    }
                }
                FrameKind::Body => {
                    let Step::Body { fragment, complete } = self.assembler.body(frame.payload)? else { continue };
                    if self.is_sent {
                        if raw.len() <= self.destination.frame_max as usize {
                            out.extend_from_slice(raw);
                        } else {
                            encode::body(out, CHANNEL, self.destination.frame_max, fragment);
                        }
                        self.complete += u64::from(complete);
                    }
                }
            }
        }
        self.source.input.advance(used);
        retained.into_iter().try_for_each(|number| self.settled(number, false, true))?;
        if self.plan.ack_mode == AckMode::NoAck {
            // Nobody waits for anything.
            self.settled_all()?;
            self.window.forget();
        }
        self.progress.forwarded(self.complete);
        Ok(())
    }

    /// Works off what the destination sent.
    fn take_destination(&mut self) -> Result<(), Error> {
        let mut used = 0;
        let (mut confirms, mut is_requeued) = (Vec::new(), None);
        while let Some((frame, bytes)) = self.destination.decoder.decode(&self.destination.input[used..])? {
            used += bytes;
            if frame.kind != FrameKind::Method {
                continue;
            }
            match Method::decode(frame.payload) {
                Ok(Method::Ack { delivery_tag, multiple }) => confirms.push((delivery_tag, multiple, false)),
                Ok(Method::Nack { delivery_tag, multiple, .. }) => confirms.push((delivery_tag, multiple, true)),
                Ok(Method::Other(_, AMQPClass::Basic(basic::AMQPMethod::Return(returned)))) => {
                    // Its confirm comes behind this, and must not count.
                    let Some(requeues) = &self.requeues_returned else {
                        let text = format!("the destination queue no longer exists ({})", returned.reply_text);
                        return Err(Error::Refused { code: returned.reply_code, text });
                    };
                    // A return has no publish number, so all unconfirmed messages are requeued.
                    if is_requeued.is_none() && *is_requeued.insert(requeues()) {
                        confirms.push((self.complete, true, true));
                    }
                }
                Ok(Method::Other(_, method)) => {
                    check_close(&method)?;
                    use amqp::methods::connection::AMQPMethod::{Blocked, Unblocked};
                    match method {
                        AMQPClass::Connection(Blocked(_)) => self.destination.is_blocked = true,
                        AMQPClass::Connection(Unblocked(_)) => self.destination.is_blocked = false,
                        _ => {}
                    }
                }
                _ => return Err(Error::Protocol("the destination sent a client-only method".to_owned())),
            }
        }
        self.destination.input.advance(used);
        self.progress.blocked(self.destination.is_blocked);
        confirms
            .into_iter()
            .try_for_each(|(number, is_multiple, is_refused)| self.settled(number, is_multiple, is_refused))
    }

    /// All that was sent on whole needs nothing more.
    fn settled_all(&mut self) -> Result<(), Error> {
        if self.complete > 0 { self.settled(self.complete, true, false) } else { Ok(()) }
    }

    fn settled(&mut self, number: u64, is_multiple: bool, is_refused: bool) -> Result<(), Error> {
        let count = self.window.confirm(number, is_multiple, is_refused)?;
        if is_refused {
            // They come again, and count then.
            self.to_send = self.to_send.filter(|_| self.stops_at.is_none()).map(|left| left + count).or(self.to_send);
            self.pause = Some(Box::pin(tokio::time::sleep_until(Instant::now() + REFUSED_PAUSE)));
        } else {
            self.to_settle = self.to_settle.map(|left| left.saturating_sub(count));
        }
        Ok(())
    }
}

/// Returns when a shovel is to stop.
pub(crate) async fn stopped(stop: &mut watch::Receiver<bool>) {
    let _ = stop.wait_for(|is_stopped| *is_stopped).await;
}

/// What the source says beside deliveries.
fn take_notice(payload: &[u8], is_cancelled: &mut bool) -> Result<(), Error> {
    let Some(method) = decode(payload)? else { return Ok(()) };
    check_close(&method)?;
    match method {
        AMQPClass::Basic(basic::AMQPMethod::Cancel(_)) => {
            Err(Error::Impossible("consumer cancelled: the source queue was deleted or has moved".to_owned()))
        }
        AMQPClass::Basic(basic::AMQPMethod::CancelOk(_)) => {
            *is_cancelled = true;
            Ok(())
        }
        _ => Ok(()),
    }
}
