//! The queue state machine: ops in, effects out. No I/O, no clock, no randomness, no runtime.
//!
//! A [`Shard`] owns many queues, one [`Machine`] each. It is given [`Op`]s in batches ([`Batch`]) and answers with
//! [`Effect`]s, which the task that drives it carries out: deliveries, replies, the end of a batch.
//!
//! What a machine holds falls in two parts, and the split is what makes replication possible:
//! - *replicated state*: which messages are live, their order, and how often they were handed out. It changes only by
//!   [`Machine::enqueue`] and [`Machine::remove`], which in a replicated shard run after the op is committed;
//! - *leader-local state*: consumers, credit, and which live message is ready and which is out with a consumer. It changes at
//!   once ([`Machine::settle`], [`Machine::attach`], [`Machine::pump`]) and is rebuilt by a new leader.
//!
//! A message keeps its sequence number for life. Messages that were never handed out lie at and above the *cursor*; those
//! handed out and given back stand in a line, which goes first: a requeued message takes its old place, whatever the order in which it came
//! back. Messages with a priority of their own stand there, too (`order.rs`).
//!
//! Time is an input: the task says what time it is before each turn ([`Shard::set_now`]), and each message of a log has the time at which
//! it was published. What a queue does because of time or length, in `timers_and_limits.rs`, is decided by its owner and becomes removals.

mod adoption;
mod annotations;
mod cold;
mod consumers;
mod duplicates;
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
mod settings;
mod shard;
mod tally;
mod timers_and_limits;

pub use adoption::Holding;
pub use annotations::{AnnotationRules, Annotations, MAX_ANNOTATION_BYTES, MAX_ANNOTATION_BYTES_OF_QUEUE};
pub use cold::{Chunk, ChunkKind, Marks, Release};
pub use consumers::ConsumerSpec;
pub use duplicates::KeyOf;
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
pub use settings::{ConsumerStrategy, Order, Overflow, Priorities, QueueLimits, Retry, RetryOf, Settings};
pub use shard::{CommittedMessage, MemoryChange, Shard, Taken};
pub use tally::{Figures, Tally};
pub use timers_and_limits::{CONSUMERS_RETURN_MS, LETTERS_IN_FLIGHT};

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
