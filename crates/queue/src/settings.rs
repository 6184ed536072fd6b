//! How a queue behaves: what it was declared with and what policies add.

use crate::{Attempts, Dispatch, KeyOf};

/// How a queue behaves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The queue goes when its last consumer goes.
    pub auto_delete: bool,
    /// Which of its consumers get messages.
    pub consumer_strategy: ConsumerStrategy,
    /// Messages leave only by [`Machine::remove`](crate::Machine::remove), after the removal is in the log; what is to be removed
    /// is in the journal.
    pub durable: bool,
    /// Whether a durable queue may deliver a message before it is committed. `None` means the default of the leader's node.
    pub deliver_before_sync: Option<bool>,
    /// Whatever bounds time, length or attempts, or orders by priority. Most queues have none of it.
    pub limits: Option<Box<QueueLimits>>,
}

/// What only some queues have. `None`: not set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueLimits {
    /// Messages expire after this many milliseconds in the queue.
    pub message_ttl_ms: Option<u64>,
    /// Messages do not expire, whatever their TTL or that of the queue.
    pub ignores_ttl: bool,
    /// The queue goes after this many milliseconds without use.
    pub expires_ms: Option<u64>,
    /// A declare is no use of it.
    pub expires_though_declared: bool,
    /// At most this many ready messages.
    pub max_length: Option<u64>,
    /// At most this many bytes in the bodies of ready messages.
    pub max_length_bytes: Option<u64>,
    /// What happens beyond these.
    pub overflow: Overflow,
    /// Messages that are refused, expired or too many are to be published elsewhere.
    pub dead_letters: bool,
    /// Which message goes first.
    pub order: Order,
    /// How often messages came back is counted and told to consumers, and those that did go before all others. Without this the rules
    /// below mean nothing.
    pub tracks_returns: bool,
    /// A message that fails more often than this goes.
    pub delivery_limit: Option<u32>,
    /// Messages that come back are held back for a while.
    pub retry: Option<Retry>,
    /// Of messages with the same key only one is there at a time.
    pub unique: Option<KeyOf>,
    /// The pause, the delivery rate and the message groups.
    pub dispatch: Dispatch,
}

/// Which message of a queue goes first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Order {
    /// The one that came first.
    #[default]
    Arrival,
    /// The one with the highest priority.
    Priority(Priorities),
    /// The one that expires first. The time to live of such a queue never changes.
    Deadline,
}

/// Messages have priorities from 0 to `max`; what is above counts as that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Priorities {
    /// The highest.
    pub max: u8,
    /// That of a message that names none; not above `max`.
    pub normal: u8,
}

/// Messages that come back are held back for a while, longer each time that they fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Retry {
    /// Which ones.
    pub returns: RetryOf,
    /// After the first failure.
    pub min_ms: u64,
    /// At most.
    pub max_ms: u64,
}

/// Which of the messages that come back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RetryOf {
    /// All.
    All,
    /// Those that count as failed.
    Failed,
    /// The others.
    Returned,
}

impl Retry {
    /// How long a message is held back that came back; `None`: not at all.
    pub(crate) fn delay_ms(&self, failed: bool, attempts: Attempts) -> Option<u64> {
        let applies = match self.returns {
            RetryOf::All => true,
            RetryOf::Failed => failed,
            RetryOf::Returned => !failed,
        };
        let delay = self.min_ms.saturating_mul(attempts.failed.max(1).into()).min(self.max_ms);
        (applies && delay > 0).then_some(delay)
    }
}

/// Which consumers of a queue get messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum ConsumerStrategy {
    /// All of them.
    #[default]
    All,
    /// One at a time: the one that came first.
    OneByArrival,
    /// One at a time: the one with the highest priority, and of those the one that came first.
    OneByPriority,
}

/// What happens when a queue is full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Overflow {
    /// The oldest ready messages go.
    #[default]
    DropHead,
    /// New messages are refused.
    RejectPublish,
    /// New messages are refused and dead-lettered.
    RejectPublishDlx,
}

impl Settings {
    pub(crate) fn rule<T>(&self, get: impl FnOnce(&QueueLimits) -> Option<T>) -> Option<T> {
        self.limits.as_deref().and_then(get)
    }

    pub(crate) fn order(&self) -> Order {
        let ungrouped = self.limits.as_deref().filter(|limits| limits.dispatch.grouping.is_none());
        ungrouped.map_or(Order::Arrival, |limits| limits.order)
    }

    /// Returns `None` if the queue delivers whenever a consumer has room.
    pub(crate) fn dispatch(&self) -> Option<&Dispatch> {
        let dispatch = &self.limits.as_deref()?.dispatch;
        (dispatch.is_paused || dispatch.rate.is_some() || dispatch.grouping.is_some()).then_some(dispatch)
    }

    pub(crate) fn dead_letters(&self) -> bool {
        self.limits.as_deref().is_some_and(|limits| limits.dead_letters)
    }

    /// Whether the queue drops a message whose key another of its messages has.
    #[must_use]
    pub fn deduplicates(&self) -> bool {
        self.limits.as_deref().is_some_and(|limits| limits.unique.is_some())
    }

    pub(crate) fn tracks_returns(&self) -> bool {
        self.limits.as_deref().is_some_and(|limits| limits.tracks_returns)
    }

    /// Whether new messages are refused when it is full.
    pub(crate) fn refuses_publishes(&self) -> bool {
        let refuses = |limits: &QueueLimits| {
            limits.overflow != Overflow::DropHead && (limits.max_length.is_some() || limits.max_length_bytes.is_some())
        };
        self.limits.as_deref().is_some_and(refuses)
    }

    /// Whether a queue with these settings needs an [`Upkeep`](crate::upkeep::Upkeep) from the start.
    pub(crate) fn need_upkeep(&self) -> bool {
        let is_remembered_to_be_used = self.auto_delete && self.durable;
        let needs = |limits: &QueueLimits| {
            limits.message_ttl_ms.is_some()
                || limits.expires_ms.is_some()
                || limits.max_length.is_some()
                || limits.max_length_bytes.is_some()
                || limits.dead_letters
                || limits.retry.is_some()
                || limits.unique.is_some()
        };
        is_remembered_to_be_used || self.dispatch().is_some() || self.limits.as_deref().is_some_and(needs)
    }
}
