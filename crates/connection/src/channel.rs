//! A channel: what it has open, and what it waits for.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use amqp::methods::AMQPClass;
use amqp::{Assembler, FieldTable, MethodId};
use inboxes::{Limiter, ReplyConsumer};
use queue::QueueId;
use rustc_hash::FxHashMap;
use shards::Record;

use crate::channel_tally::ChannelTally;
use crate::confirms::Confirms;
use crate::recent_history::Bound;
use crate::stream_consumer::StreamConsumer;
use crate::transaction::Transaction;
use crate::unacked::UnackedTable;

/// Where a channel is in its life.
///
/// ```text
/// (none) ──open──▶ Open ──close──▶ (none)
///                   │ exception
///                   ▼
///                Closing ──close-ok──▶ (none)
/// ```
/// `Unopened` is a number on which a publish came without an open: the error is due when its content is complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChannelState {
    Open,
    /// `channel.close` was sent: all but close and close-ok is dropped.
    Closing,
    Unopened,
}

/// A method whose answer comes from a shard or from the metadata. While it waits, nothing more of the channel is taken from the socket.
#[derive(Debug)]
pub(crate) enum Pending {
    /// A declare of a queue that was there; kept whole, because it starts again if the queue has gone meanwhile.
    Declare(Box<amqp::methods::queue::Declare>),
    Purge {
        name: Box<str>,
        nowait: bool,
    },
    /// A client of AMQP 1.0 wants to know how many messages there are for a consumer.
    Count {
        local: u32,
    },
    Delete {
        name: Box<str>,
        queue: QueueId,
        /// Kept because the method is repeated if the queue is not found.
        delete: Box<amqp::methods::queue::Delete>,
    },
    /// A declare of an address for direct replies that a requester of another node may have.
    Requester {
        address: Box<str>,
        nowait: bool,
    },
    /// A declare of a durable queue that was not there.
    DeclareNew {
        name: Box<str>,
        declare: Box<amqp::methods::queue::Declare>,
    },
    /// Any other change; `ok` is the answer to the client, if it wants one.
    Change {
        ok: Option<Box<AMQPClass>>,
        /// The binding that it makes, if it makes one.
        binds: Option<Box<Bound>>,
    },
    /// A method that found something in its way that is gone soon, and is handled again then.
    Retry(Box<AMQPClass>),
    Get {
        name: Box<str>,
        queue: QueueId,
        shard: u32,
        holder: Option<(QueueId, u32)>,
    },
    Consume {
        name: Box<str>,
        local: u32,
        nowait: bool,
    },
    Cancel {
        tag: Arc<str>,
        local: u32,
        nowait: bool,
    },
    Commit {
        turn: u64,
    },
    /// The channel is closing. The client learns of that when the channel's consumers are detached from their queues.
    Close {
        turn: u64,
        /// Why the node closes the channel; `None` if the client does.
        exception: Option<Box<amqp::Exception>>,
    },
}

impl Pending {
    /// The turn whose batches are to be done first.
    pub(crate) fn turn(&self) -> Option<u64> {
        match self {
            Self::Commit { turn } | Self::Close { turn, .. } => Some(*turn),
            _ => None,
        }
    }

    /// Whether `connection.close` has to wait for the answer, because closing first would lose a message, commit half of a
    /// transaction or leave the name of an exclusive queue locked.
    pub(crate) fn precedes_connection_close(&self) -> bool {
        match self {
            Self::Get { holder, .. } => holder.is_none(),
            Self::DeclareNew { declare, .. } => declare.exclusive,
            Self::Commit { .. } | Self::Close { .. } => true,
            _ => false,
        }
    }
}

/// A publish of which not all content is there.
#[derive(Debug, Default)]
pub(crate) struct Incoming {
    /// The bytes received so far.
    pub(crate) record: Record,
    pub(crate) mandatory: bool,
    /// Whole size of the body, in bytes, once the header is there.
    pub(crate) body_bytes: u64,
    /// It is larger than allowed: its body is counted and not kept.
    pub(crate) oversized: bool,
}

/// A consumer, as its connection knows it.
#[derive(Debug)]
pub(crate) struct Consumer {
    pub(crate) channel: u16,
    pub(crate) tag: Arc<str>,
    pub(crate) no_ack: bool,
    pub(crate) exclusive: bool,
    pub(crate) prefetch: u32,
    /// How long it may take to settle a delivery; `None`: for ever.
    pub(crate) timeout: Option<Duration>,
    /// What it said itself of that, in milliseconds.
    pub(crate) own_timeout_ms: Option<u64>,
    pub(crate) arguments: FieldTable,
    pub(crate) queue: QueueId,
    pub(crate) shard: u32,
    /// What it reads, if its queue is a stream.
    pub(crate) stream: Option<Box<StreamConsumer>>,
}

/// An open channel.
#[derive(Debug)]
pub(crate) struct Channel {
    pub(crate) state: ChannelState,
    /// Tells this use of the channel's number from earlier ones.
    pub(crate) epoch: u32,
    pub(crate) pending: Option<Pending>,
    pub(crate) assembler: Assembler,
    pub(crate) incoming: Incoming,
    pub(crate) next_delivery_tag: u64,
    pub(crate) unacked: UnackedTable,
    /// By tag.
    pub(crate) consumers: FxHashMap<Arc<str>, u32>,
    /// For consumers that start from now on; 0 is no limit.
    pub(crate) prefetch: u32,
    pub(crate) limiter: Option<Arc<Limiter>>,
    /// The last consumer that was told of room within that limit.
    pub(crate) resumed_last: u32,
    /// Those that are told next, if there still is some.
    pub(crate) to_resume: VecDeque<u32>,
    pub(crate) confirms: Option<Box<Confirms>>,
    pub(crate) transaction: Option<Box<Transaction>>,
    /// The queue that was declared last: what an empty name stands for.
    pub(crate) last_queue: Option<Box<str>>,
    /// The queue that gets all that is published here, as messages that move from another broker want it.
    pub(crate) moves_to: Option<Arc<str>>,
    /// Takes direct replies.
    pub(crate) reply_consumer: Option<Box<ReplyConsumer>>,
    /// Who holds what came by `basic.get`.
    pub(crate) holder: Option<u32>,
    /// What happened to messages on it.
    pub(crate) tally: ChannelTally,
    /// Shards with a log in which something of this channel was settled, each once.
    pub(crate) settled_in: Vec<u32>,
    /// Consumers that ended with it.
    pub(crate) ended_consumers: usize,
}

impl Channel {
    pub(crate) fn new(state: ChannelState, epoch: u32) -> Self {
        Self {
            state,
            epoch,
            pending: None,
            assembler: Assembler::new(),
            incoming: Incoming::default(),
            next_delivery_tag: 1,
            unacked: UnackedTable::default(),
            consumers: FxHashMap::default(),
            prefetch: 0,
            limiter: None,
            resumed_last: 0,
            to_resume: VecDeque::new(),
            confirms: None,
            transaction: None,
            last_queue: None,
            moves_to: None,
            reply_consumer: None,
            holder: None,
            tally: ChannelTally::default(),
            settled_in: Vec::new(),
            ended_consumers: 0,
        }
    }

    /// The tag for the next delivery or get.
    pub(crate) fn delivery_tag(&mut self) -> u64 {
        let tag = self.next_delivery_tag;
        self.next_delivery_tag += 1;
        tag
    }
}

/// Why the handling of a frame ended without success.
#[derive(Debug)]
pub(crate) enum Fault {
    /// The peer is told.
    Exception(amqp::Exception),
    /// RabbitMQ drops the socket without a word here, and so do we.
    Drop(String),
    /// Nothing was done: another server has to say first whether the user may. Then the frame is handled again.
    Ask(Box<auth_backends::Question>),
}

impl From<amqp::Exception> for Fault {
    fn from(exception: amqp::Exception) -> Self {
        Self::Exception(exception)
    }
}

impl From<amqp::DecodeError> for Fault {
    fn from(error: amqp::DecodeError) -> Self {
        match error {
            amqp::DecodeError::Exception(exception) => Self::Exception(exception),
            amqp::DecodeError::Drop { method: MethodId { class, method }, reason } => {
                Self::Drop(format!("method {class},{method}: {reason}"))
            }
        }
    }
}
