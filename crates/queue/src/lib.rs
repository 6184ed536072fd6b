//! The queue state machine: ops in, effects out. It has no I/O, clock, randomness or runtime.
//!
//! A [`Shard`] owns many queues, each a [`Machine`]. It receives a [`Batch`] of [`Op`]s and returns [`Effect`]s, such
//! as deliveries and replies, for its task to perform.
//!
//! A machine's state has two parts:
//!
//! - *Replicated state*: the live messages, their order and their delivery counts. Only [`Machine::enqueue`] and
//!   [`Machine::remove`] change it. In a durable shard they run after the op is committed.
//! - *Leader-local state*: consumers, credit, and which messages are ready or delivered. It changes immediately
//!   ([`Machine::settle`], [`Machine::attach`], [`Machine::pump`]), and a new leader rebuilds it.
//!
//! A message's sequence number never changes. Messages at and above the *cursor* have never been delivered. Requeued
//! messages are in a separate index that is served first, so they keep their original order. Messages with a
//! non-default priority are in that index too (`order.rs`).
//!
//! Time is an input: the task calls [`Shard::set_now`] before each turn, and each logged message has its publish time.
//! The leader decides on expiry and length limits (`timers_and_limits.rs`) and records the results as removals.

mod adoption;
mod annotations;
mod cold;
mod consumers;
mod duplicates;
mod early;
mod interval_set;
mod intervals;
mod line;
mod live;
mod look;
mod machine;
mod message;
mod op;
mod order;
mod paging;
mod picking;
mod reservation;
mod returns;
mod role_change;
mod settings;
mod shard;
mod tally;
mod timers_and_limits;

pub use adoption::Holding;
pub use annotations::{AnnotationRules, Annotations, MAX_ANNOTATION_BYTES, MAX_ANNOTATION_BYTES_OF_QUEUE};
pub use cold::{Chunk, ChunkKind, Marks, Release};
pub use consumers::ConsumerSpec;
pub use duplicates::KeyOf;
pub use early::Origin;
pub use intervals::Intervals;
pub use live::Place;
pub use look::{Lifetimes, Look, Seen, Sight, Standing};
pub use machine::{Admission, AttachRefused, Journal, Machine, Paged};
pub use message::{Message, MessageRef, Stamp};
pub use op::{
    Batch, ConsumerId, Counts, Delivery, Effect, Enqueue, GetReply, Letter, Op, Outcome, Reason, Reply, Targets, Token,
};
pub use reservation::Reserved;
pub use returns::{Attempts, Return, Returned};
pub use role_change::{FailoverTimeouts, Locate};
pub use settings::{ConsumerStrategy, Order, Overflow, Priorities, QueueLimits, Retry, RetryOf, Settings};
pub use shard::{CommittedMessage, MemoryChange, Shard, Taken};
pub use tally::{Figures, Tally};
pub use timers_and_limits::LETTERS_IN_FLIGHT;

/// The identity of a queue: the metadata index of its creation, so a re-declared name is never the old queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct QueueId(pub u64);

impl QueueId {
    /// Set in the identities of streams, so that code that has a message for one knows without asking.
    const STREAM: u64 = 1 << 62;

    /// The same identity, as that of a stream. Its [`Machine`] has consumers and no messages: these are in files that consumers read by themselves.
    #[must_use]
    pub fn of_stream(self) -> Self {
        Self(self.0 | Self::STREAM)
    }

    /// Whether it is that of a stream.
    #[must_use]
    pub fn is_stream(self) -> bool {
        self.0 & Self::STREAM != 0
    }
}

/// The place of a message in its queue. Given at enqueue, kept for life, never given again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Sequence(pub u64);
