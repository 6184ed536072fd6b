//! The state of an AMQP 1.0 connection, its endpoints and their links, and how errors end them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use amqp::Name;
use amqp10::convert::LastHead;
use amqp10::frame::FrameDecoder;
use amqp10::session::{Arrived, Credit, LinkRequest, Session as Machine};
use amqp10::{Condition, Error, Fault};
use bytes::{Bytes, BytesMut};
use inboxes::LinkCredit;
use queue::Outcome;
use rustc_hash::FxHashMap;
use session::{ErrorKind, Refusal, Retry, Session};
use shards::Route;

use super::alarms::Grace;
use crate::protocol::{CLOSE_TIMEOUT, Phase, Wire};
use crate::spooled_output::{SpooledOutput, UNREADABLE_OUTPUT};
use crate::spooled_prefix::SpooledPrefix;

/// How long the socket stays open after a failed handshake.
const REFUSAL_DELAY: Duration = Duration::from_millis(2500);

/// The state of a connection that only this protocol needs.
#[derive(Debug)]
pub(crate) struct Amqp10 {
    pub(super) decoder: FrameDecoder,
    pub(super) handshake: Handshake,
    /// The client's container ID.
    pub(super) container: Box<str>,
    /// The largest frame that the client accepts, in bytes.
    pub(super) max_frame_size: u32,
    /// The highest negotiated session number.
    pub(super) channel_max: u16,
    /// By the number of their channel in the session core.
    pub(super) endpoints: FxHashMap<u16, Endpoint>,
    /// A buffer for encoding message sections.
    pub(super) scratch: BytesMut,
    pub(super) last_head: LastHead,
    pub(super) grace: Grace,
    /// A framing error has occurred, so frame boundaries are unknown.
    pub(super) is_out_of_sync: bool,
    /// Deliveries could not be read from their temporary file.
    pub(super) has_lost_output: bool,
}

/// What the client has to send next during the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Handshake {
    SaslInit,
    Header,
    Open,
    /// Authentication has failed. The client is told after a delay.
    Refused,
}

/// An AMQP 1.0 session.
#[derive(Debug)]
pub(super) struct Endpoint {
    pub(super) machine: Machine,
    pub(super) links: BTreeMap<u32, Link>,
    /// The names and addresses of the links, for listings.
    pub(super) names: BTreeMap<u32, (Box<str>, Box<str>)>,
    /// The spooled parts of the incomplete messages, by link.
    pub(super) prefixes: BTreeMap<u32, SpooledPrefix>,
    /// Exists while deliveries that wait for the client's window are on disk.
    pub(super) spooled: Option<Box<SpooledOutput>>,
    /// The messages without an outcome, in the order of their publish numbers.
    pub(super) published: VecDeque<Published>,
    /// The publish number of the first of them.
    pub(super) first_published: u64,
    pub(super) awaited: Option<Awaited>,
}

#[derive(Debug)]
pub(super) enum Link {
    /// The client sends messages.
    Sender(Sender),
    /// The client receives messages from a queue. A `temporary` queue is deleted with the link.
    Receiver { consumer: u32, credit: Arc<LinkCredit>, temporary: Option<Box<str>>, activity: Activity },
    /// The client receives direct replies.
    Replies,
    /// The client sends management requests.
    Requests { name: Box<str> },
    /// The client receives management responses.
    Responses { name: Box<str> },
}

/// What a client knows about its consumer being the single active one. It is told with its first credit, and after each change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Activity {
    /// As on RabbitMQ, only quorum queues report it.
    Unreported,
    Unknown,
    Known(bool),
}

/// The target of a link on which the client sends.
#[derive(Debug)]
pub(super) struct Sender {
    /// `None` for the anonymous terminus, where each message has its own address.
    pub(super) exchange: Option<String>,
    /// `None` if the subject of each message is its routing key.
    pub(super) key: Option<String>,
    /// The exchange and the routing key as two short strings, if the link fixes both.
    pub(super) envelope: Option<Box<[u8]>>,
    /// The queue that is deleted with the link.
    pub(super) temporary: Option<Box<str>>,
}

impl Sender {
    pub(super) fn new(exchange: Option<String>, key: Option<String>) -> Self {
        let record = exchange
            .as_ref()
            .zip(key.as_ref())
            .and_then(|(exchange, key)| session::begin_record(exchange, key, 0).ok());
        Self { exchange, key, envelope: record.map(|record| record.bytes[..].into()), temporary: None }
    }
}

/// A published message whose outcome is not known yet.
#[derive(Debug)]
pub(super) struct Published {
    pub(super) handle: u32,
    pub(super) delivery_id: u32,
    /// The client wants no outcome.
    pub(super) settled: bool,
    /// It is unsettled and reached no queue.
    pub(super) is_released: bool,
    /// Its route, if a queue on it may reject the message.
    pub(super) route: Option<Arc<Route>>,
    pub(super) has_outcome: bool,
}

/// What an endpoint continues with.
#[derive(Debug)]
pub(super) enum Awaited {
    /// The reply to a step of an attach.
    Attach(Box<Attaching>),
    /// The reply to a management request.
    Request(Box<Request>),
    /// The counts of a consumer's queue.
    Drain(Drain),
    /// The cancellation of a link's consumer.
    Detach(Detaching),
    /// The retry of a step of an attach. Earlier steps have had effects, so the frame cannot be handled again.
    AttachRetry(Box<Attaching>),
    /// The retry of a message or management request. Its transfers have been counted, so they cannot be handled again.
    MessageRetry(Box<Arrived<'static>>),
}

/// A link that is being attached.
#[derive(Debug)]
pub(super) struct Attaching {
    pub(super) link: LinkRequest,
    /// The queue that the steps refer to. Empty until the server has generated its name.
    pub(super) queue: Name,
    /// The remaining steps, the next one last.
    pub(super) steps: Vec<Step>,
    pub(super) role: Role,
}

#[derive(Debug)]
pub(super) enum Step {
    Declare { durable: bool, exclusive: bool },
    Bind { exchange: Name, key: Name },
    Subscribe,
}

#[derive(Debug)]
pub(super) enum Role {
    Sender(Sender),
    /// The consumer's number is set by the last step.
    Receiver(Arc<LinkCredit>, Option<u32>),
    Replies,
}

/// A management request that waits for its reply.
#[derive(Debug)]
pub(super) struct Request {
    /// The handle of the link for the response.
    pub(super) responses: u32,
    /// The encoded message ID.
    pub(super) id: Bytes,
    pub(super) subject: Subject,
}

/// What the response to a management request describes.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Subject {
    Queue {
        is_new: bool,
        durable: Option<bool>,
    },
    /// The requester behind a direct reply address.
    Requester,
    /// The number of removed messages.
    Count,
    Exchange,
    Token,
    Nothing,
}

/// A flow frame that asks for a link's state, or for all messages that are available now.
#[derive(Debug)]
pub(super) struct Drain {
    pub(super) credit: Credit,
    pub(super) consumer: u32,
    /// Until when ready messages are waited for.
    pub(super) until: Instant,
}

/// A link whose consumer is being cancelled.
#[derive(Debug)]
pub(super) struct Detaching {
    pub(super) handle: u32,
    pub(super) closed: bool,
    pub(super) consumer: u32,
    /// How its unsettled deliveries return to the queue.
    pub(super) outcome: Outcome,
}

/// Why a frame was not handled.
#[derive(Debug)]
pub(super) enum Failure {
    /// An error that ends a link, a session or the connection.
    Fault(Fault),
    Retry(Retry),
}

impl Failure {
    pub(super) fn of_session(condition: Condition, text: impl Into<String>) -> Self {
        Fault::Session(Error::new(condition, text)).into()
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

/// A refusal ends the session, unless the caller handles it.
impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Fault::Session(error_of(&refusal)).into()
    }
}

impl From<session::Error> for Failure {
    fn from(error: session::Error) -> Self {
        match error {
            session::Error::Refused(refusal) => refusal.into(),
            session::Error::Retry(retry) => Self::Retry(retry),
        }
    }
}

pub(super) fn error_of(refusal: &Refusal) -> Error {
    let condition = match refusal.kind() {
        ErrorKind::PermissionDenied | ErrorKind::AccessRefused | ErrorKind::InvalidCredential => {
            Condition::UnauthorizedAccess
        }
        ErrorKind::NotFound => Condition::NotFound,
        ErrorKind::Locked => Condition::ResourceLocked,
        ErrorKind::PreconditionFailed | ErrorKind::InvalidProperty | ErrorKind::Rejected => {
            Condition::PreconditionFailed
        }
        ErrorKind::LimitExceeded | ErrorKind::Unavailable => Condition::ResourceLimitExceeded,
        ErrorKind::NotAllowed | ErrorKind::NotAccepting => Condition::NotAllowed,
        ErrorKind::NotImplemented => Condition::NotImplemented,
        ErrorKind::InvalidRequest => Condition::InvalidField,
        ErrorKind::Internal => Condition::InternalError,
        ErrorKind::Forced => {
            return Error::new(Condition::InternalError, format!("Connection forced: {:?}", refusal.text()));
        }
    };
    Error::new(condition, refusal.text())
}

/// Everything that a handler works with.
pub(super) struct Adapter<'a> {
    pub(super) state: &'a mut Amqp10,
    pub(super) session: &'a mut Session,
    pub(super) wire: &'a mut Wire,
}

impl Adapter<'_> {
    pub(super) fn has_endpoint(&self, number: u16) -> bool {
        self.state.endpoints.contains_key(&number)
    }

    pub(super) fn endpoint(&mut self, number: u16) -> &mut Endpoint {
        self.state.endpoints.get_mut(&number).expect("the frame's session exists")
    }

    /// An endpoint's state machine, and the buffer that it writes to.
    pub(super) fn machine(&mut self, number: u16) -> (&mut Machine, &mut BytesMut) {
        let endpoint = self.state.endpoints.get_mut(&number).expect("the frame's session exists");
        (&mut endpoint.machine, self.wire.outbox.buffer())
    }

    /// Sends the frames that wait for the client's session window, as far as it is open.
    pub(super) fn pump(&mut self, number: u16) {
        if let Some(endpoint) = self.state.endpoints.get_mut(&number) {
            let mut cost = endpoint.machine.pump(&mut self.wire.outbox);
            if endpoint.spooled.is_some() {
                match endpoint.pump_spooled(&mut self.wire.outbox) {
                    Ok(more) => cost += more,
                    Err(error) => {
                        tracing::error!(connection = %self.session.log_name(), %error, "{UNREADABLE_OUTPUT}");
                        // The callers expect the endpoint to exist. The end of the turn closes the connection.
                        self.state.has_lost_output = true;
                    }
                }
            }
            self.session.undefer_deliveries(cost);
            if cost > 0 {
                self.set_grace(Grace::Unneeded);
            }
        }
    }

    /// Ends what the fault calls for.
    pub(super) fn raise(&mut self, number: u16, fault: Fault) {
        let connection = self.session.log_name();
        match fault {
            Fault::Link(handle, error) if self.has_endpoint(number) => {
                tracing::warn!(%connection, channel = number, handle, %error, "detached an AMQP 1.0 link with an error");
                self.remove_link(number, handle);
                let (machine, out) = self.machine(number);
                machine.fail(handle, &error, out);
            }
            Fault::Link(_, error) | Fault::Session(error) if self.wire.phase == Phase::Running => {
                tracing::warn!(%connection, channel = number, %error, "ended an AMQP 1.0 session with an error");
                self.remove_links(number);
                self.session.remove_channel(number);
                self.state.endpoints.remove(&number);
                Machine::end(number - 1, Some(&error), self.wire.outbox.buffer());
            }
            Fault::Link(_, error) | Fault::Session(error) | Fault::Connection(error) => self.close_with(&error),
        }
    }

    /// Closes the connection with an error.
    pub(super) fn close_with(&mut self, error: &Error) {
        if self.wire.phase != Phase::Running {
            return self.fail_handshake(&error.to_string());
        }
        tracing::warn!(connection = %self.session.log_name(), %error, "Error on AMQP connection: closing the AMQP 1.0 connection");
        self.session.release();
        self.state.endpoints.clear();
        amqp10::opening::close(self.wire.outbox.buffer(), Some(error));
        self.wire.phase = Phase::Closing { until: self.session.now() + CLOSE_TIMEOUT };
    }

    pub(super) fn fail_handshake(&mut self, reason: &str) {
        self.wire.fail_handshake(self.session, reason, REFUSAL_DELAY);
    }

    /// Removes a link with its consumer and its temporary queue. Returns whether it existed.
    pub(super) fn remove_link(&mut self, number: u16, handle: u32) -> bool {
        let endpoint = self.endpoint(number);
        let Some(dropped_cost) = endpoint.machine.forget(handle) else { return false };
        endpoint.names.remove(&handle);
        endpoint.prefixes.remove(&handle);
        let temporary = match endpoint.links.remove(&handle) {
            Some(Link::Receiver { consumer, temporary, .. }) => {
                self.session.abort_consumer(consumer);
                // A consumer that the broker has cancelled keeps its deliveries, and its queue can still exist.
                self.session.return_deliveries(number, consumer, queue::Outcome::Requeue);
                temporary
            }
            Some(Link::Sender(sender)) => sender.temporary,
            Some(Link::Replies) => {
                self.session.abort_reply_consumer(number);
                None
            }
            _ => None,
        };
        self.session.undefer_deliveries(dropped_cost);
        if let Some(queue) = temporary {
            self.session.delete_exclusive_queue(&queue);
        }
        true
    }

    /// Removes all links of an endpoint that ends.
    pub(super) fn remove_links(&mut self, number: u16) {
        let Some(endpoint) = self.state.endpoints.get_mut(&number) else { return };
        endpoint.awaited = None;
        for handle in endpoint.links.keys().copied().collect::<Vec<_>>() {
            self.remove_link(number, handle);
        }
    }
}
