//! What a session reports to its adapter.

use std::borrow::{Borrow, Cow};
use std::sync::Arc;

use amqp::{Properties, PropertiesBuilder, RawValue, TableWriter};
use inboxes::ConnectionHandle;
use queue::{Attempts, Counts, Message};
use shards::Route;
use topology::DestinationKind;
use topology::auth::LoginError;

use crate::error::Refusal;

/// A result or notification. Adapters take these from [`Session::next_output`](crate::Session::next_output), in the order in which
/// the client must see them.
#[derive(Debug)]
#[expect(missing_docs, reason = "the documentation of a variant covers its fields")]
pub enum Output {
    /// A message for a consumer.
    Deliver(Delivered),
    /// A message for the channel's direct reply consumer. It is lost if the adapter cannot send it.
    DirectReply { channel: u16, consumer_tag: Arc<str>, message: Message },
    /// The outcomes of publishes on a channel in confirm mode.
    Confirms { channel: u16, confirms: Vec<Confirm> },
    /// A mandatory message reached no queue. This precedes its confirm.
    Returned { channel: u16, message: Message },
    /// The end of the request that the channel waited for.
    Reply { channel: u16, reply: Result<Reply, Refusal> },
    /// The broker cancelled a consumer. `refusal` is set if the user may no longer read from its queue.
    Cancelled { channel: u16, consumer_tag: Arc<str>, refusal: Option<Refusal> },
    /// A consumer became the single active consumer of its queue, or stopped being it. `ready` messages wait in the queue.
    Activity { channel: u16, consumer: u32, is_active: bool, ready: u64 },
    /// These deliveries timed out and were requeued, under [`TimeoutPolicy::Release`](crate::TimeoutPolicy::Release).
    Released { channel: u16, tags: Vec<u64> },
    /// The adapter must release the channel, because a consumer timed out.
    ChannelFailed { channel: u16, refusal: Refusal },
    /// A request that failed with [`Error::Retry`](crate::Error::Retry) can be repeated.
    Resumed,
    /// The result of [`Session::authenticate`](crate::Session::authenticate).
    Authenticated(Result<(), AuthenticationFailure>),
    /// The result of [`Session::open`](crate::Session::open).
    Opened(Result<(), Refusal>),
    /// The result of [`Session::update_secret`](crate::Session::update_secret). After a refusal, the adapter must close the connection.
    SecretUpdated(Result<(), Refusal>),
    /// A resource alarm was set or cleared.
    AlarmChanged,
    /// A resource alarm blocks the connection, for this reason.
    Blocked(&'static str),
    /// The connection is no longer blocked.
    Unblocked,
    /// The adapter must close the connection.
    Terminate(Refusal),
    /// [`Session::close`](crate::Session::close) is complete.
    Closed,
}

/// Why a client is not authenticated.
#[derive(Debug)]
pub enum AuthenticationFailure {
    /// The SASL mechanism is not offered to this client.
    UnsupportedMechanism,
    /// The response is not valid for the mechanism.
    MalformedResponse,
    /// The credentials were refused. The reason has been logged and is not meant for the client.
    Refused(LoginError),
}

/// The successful result of a request on a channel.
#[derive(Debug)]
#[expect(missing_docs, reason = "each variant is named after its request")]
pub enum Reply {
    ChannelOpened,
    ChannelClosed,
    ChannelReleased,
    QueueDeclared {
        name: Box<str>,
        messages: u64,
        consumers: u32,
    },
    QueuePurged {
        messages: u64,
    },
    QueueDeleted {
        messages: u64,
    },
    ExchangeDeclared,
    ExchangeDeleted,
    Bound(DestinationKind),
    Unbound(DestinationKind),
    /// `consumer` is `None` for a direct reply consumer.
    Subscribed {
        tag: Arc<str>,
        consumer: Option<u32>,
    },
    Unsubscribed {
        tag: Arc<str>,
    },
    /// `None` if the queue is empty.
    Got(Option<Box<Got>>),
    /// `None` if the queue was deleted.
    Counted(Option<Counts>),
    Committed,
}

/// A message for a consumer. Adapters receive it with a borrowed message, so that the hot path copies nothing.
#[derive(Clone, Copy, Debug)]
pub struct Delivered<M = Message> {
    /// The consumer's channel.
    pub channel: u16,
    /// The consumer's number, which the connection never reuses.
    pub consumer: u32,
    /// The delivery's number within its channel, starting at 1.
    pub tag: u64,
    /// The message may have been delivered before.
    pub redelivered: bool,
    /// How often it was returned, if its queue tracks that.
    pub attempts: Attempts,
    /// The message.
    pub message: M,
}

/// A message that was fetched without a consumer.
#[derive(Debug)]
pub struct Got {
    /// The delivery.
    pub delivery: Delivered,
    /// The messages that are still ready in the queue.
    pub remaining: u64,
}

impl<M> Delivered<M> {
    /// The same delivery with another form of its message.
    #[inline]
    pub fn with_message<N>(&self, message: N) -> Delivered<N> {
        let &Self { channel, consumer, tag, redelivered, attempts, .. } = self;
        Delivered { channel, consumer, tag, redelivered, attempts, message }
    }
}

impl<M: Borrow<Message>> Delivered<M> {
    /// The same delivery with a borrowed message.
    #[inline]
    pub fn borrowed(&self) -> Delivered<&Message> {
        self.with_message(self.message.borrow())
    }

    /// The message's properties, with the delivery counts as headers if it was returned before.
    #[must_use]
    #[inline]
    pub fn properties(&self) -> Cow<'_, [u8]> {
        let properties = self.message.borrow().properties();
        match self.attempts.acquired {
            0 => Cow::Borrowed(properties),
            _ => Cow::Owned(with_attempts(properties, self.attempts)),
        }
    }
}

fn with_attempts(properties: &[u8], attempts: Attempts) -> Vec<u8> {
    const ACQUIRED_COUNT: &str = "x-acquired-count";
    const DELIVERY_COUNT: &str = "x-delivery-count";
    let properties = Properties::from_raw_trusted(properties);
    let mut writer = TableWriter::new();
    writer.copy_without(properties.headers().unwrap_or_default(), &[ACQUIRED_COUNT, DELIVERY_COUNT]);
    writer.put(ACQUIRED_COUNT, RawValue::I64(attempts.acquired.into()));
    if attempts.failed > 0 {
        writer.put(DELIVERY_COUNT, RawValue::I64(attempts.failed.into()));
    }
    PropertiesBuilder::from(properties).set_headers_raw(&writer.finish()).build()
}

/// The bytes that a delivery counts against the connection's limit until it is written to the socket.
#[must_use]
#[inline]
pub fn delivery_cost(message: &Message) -> usize {
    message.len() + ConnectionHandle::DELIVERY_OVERHEAD
}

/// The outcome of the publish with the number `tag`. With `multiple`, it also applies to all earlier publishes that have no outcome yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the documentation of the type covers the fields")]
pub enum Confirm {
    /// Every queue has accepted the message.
    Ack { tag: u64, multiple: bool },
    /// A queue rejected the message.
    Nack { tag: u64, multiple: bool },
}

/// What is known about a message as soon as it is published.
#[derive(Debug)]
pub struct Published {
    /// The number that its [`Confirm`] will have. Zero if the channel is not in confirm mode.
    pub number: u64,
    /// The message reached no queue. This is `false` in a transaction, where the commit decides.
    pub is_unroutable: bool,
    /// Its route, if a queue on it may reject the message.
    pub rejectable_route: Option<Arc<Route>>,
}
