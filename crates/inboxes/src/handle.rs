//! The part of a connection that other tasks share: its mailbox, its delivery window and its counters.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use amqp::Exception;
use auth_backends::{Question, Refusal, Verdict};
use bytes::Bytes;
use metadata::events::COMMAND_LINE_USER;
use metadata::{Applied, Shown, Sizes};
use queue::{Delivery, Message, Reply, Token};
use runtime::Mailbox;
use stream::{ReadError, Reader};
use tokio::sync::oneshot;
use topology::ConnectionId;
use topology::auth::{LoginError, User};

use crate::delivery_window::Schedule;
use crate::description::{ConnectionInfo, Description};
use crate::direct_replies::{PausedResponder, ReplyKey};
use crate::forwarding::ShardSlot;

/// An event for a connection.
#[derive(Debug)]
#[expect(missing_docs, reason = "the documentation of a variant covers its fields")]
pub enum Event {
    /// A message for a consumer.
    Deliver(Delivery),
    /// All ops of a batch took effect.
    BatchDone { shard: ShardSlot, number: u64 },
    /// A full queue rejected a publish of a batch. This precedes `BatchDone`.
    Rejected { shard: ShardSlot, number: u64, publish: u64 },
    /// The original of a duplicate that the connection has published in this turn is stored, or rejected.
    OriginalSettled { turn: u64, publish: u64, is_stored: bool },
    /// The reply to an op.
    Reply { token: Token, reply: Reply },
    /// A metadata change was applied or refused.
    Metadata { token: Token, result: Result<Applied, Exception> },
    /// The queue of a consumer was deleted.
    Cancelled { consumer: u32 },
    /// A consumer of a quorum queue became the single active consumer, or stopped being it. `ready` messages wait for it.
    Activity { consumer: u32, is_active: bool, ready: u64 },
    /// A direct reply for a channel. It counts as outstanding, like a delivery.
    DirectReply { channel: u16, key: ReplyKey, message: Message },
    /// A responder waits until this connection's backlog of direct replies has shrunk.
    ResponderPaused(PausedResponder),
    /// A consumer was parked although the delivery window has room, so a wave is due.
    WindowOpen,
    /// A consumer's stream has more data.
    StreamReadable { consumer: u32 },
    /// A background read of a stream has finished.
    StreamRead(Box<ReadAhead>),
    /// A resource alarm was set or cleared, or a shard has lost its majority.
    Alarm,
    /// The policies of queues have changed.
    PoliciesChanged,
    /// The node shuts down.
    Shutdown,
    /// An operator closes the connection, with `320 CONNECTION_FORCED` and this text.
    Close(Arc<str>),
    /// A backend has accepted or rejected the credentials of the named user.
    LoggedIn(Box<(String, Result<Arc<User>, LoginError>)>),
    /// The backend has checked the user's new secret. `None`: the old one does not expire.
    Renewed(Result<Option<Arc<User>>, LoginError>),
    /// The user may no longer read from a consumer's queue.
    Forbidden { consumer: u32 },
    /// The backend has answered an authorization request.
    Answer(Box<(Question, Result<Verdict, Refusal>)>),
    /// A listing requests the channels and consumers.
    Describe(oneshot::Sender<Description>),
}

/// What was read for a consumer on another thread.
#[derive(Debug)]
pub struct ReadAhead {
    /// The consumer's number on its connection.
    pub consumer: u32,
    /// The position after the chunks.
    pub position: ReadPosition,
    /// First offsets and data.
    pub chunks: Vec<(u64, Bytes)>,
    /// Whether an error ended the reading.
    pub end: Result<(), ReadError>,
}

/// Where a stream consumer reads next.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "most consumers read locally, and their state is boxed already")]
pub enum ReadPosition {
    /// In this node's replica.
    Local(Reader),
    /// In the replica of another node.
    Remote {
        /// The offset of the next read.
        offset: u64,
        /// The last read has reached the end of the stream.
        is_at_end: bool,
    },
}

/// Lets an idle thread run a turn of a connection's task.
pub trait ServeNow: Send + Sync {
    /// Handles the events and writes the output, or leaves them in the mailbox of `handle`. Never waits.
    fn serve_now(&self, handle: &ConnectionHandle, events: &mut Vec<Event>);
}

/// The shared part of a connection.
#[derive(Debug)]
pub struct ConnectionHandle {
    /// Its number, which no other connection of the cluster has.
    pub id: ConnectionId,
    /// Bounded by what causes its events: deliveries by `outstanding`, the rest by the ops that the connection has in flight.
    pub mailbox: Mailbox<Event>,
    /// The cost of the deliveries that have left their queues and are not in the socket yet.
    pub outstanding: AtomicUsize,
    /// Shares the delivery window among the consumers.
    pub(crate) schedule: Schedule,
    /// The outstanding cost at which the responders of direct replies are paused.
    pub(crate) backlog_limit: AtomicUsize,
    /// The client has a backlog of direct replies and has stopped reading.
    pub(crate) is_stalled: AtomicBool,
    /// Set when the connection is open.
    pub info: OnceLock<ConnectionInfo>,
    /// The user on whose behalf a connection without a socket acts.
    pub acts_for: OnceLock<Box<str>>,
    /// Open channels.
    pub channels: AtomicU32,
    /// The message counters of its channels.
    pub tally: Shown,
    /// The sizes of the messages that were published on them.
    pub sizes: Sizes,
    /// Its deliveries and acknowledgements by queue type.
    pub consumed: crate::Consumed,
    /// The bytes received from the client, and the number of reads.
    pub received: [AtomicU64; 2],
    /// The bytes sent to the client, and the number of writes.
    pub sent: [AtomicU64; 2],
    /// A cluster-wide connection limit has refused it. It closes, and no longer counts against the limit.
    pub is_refused: AtomicBool,
    /// The broker closes it together with other connections. Its unsettled deliveries do not count as failed.
    pub is_closed_in_bulk: AtomicBool,
    /// The client is gone. Its exclusive queues are deleted, and its unanswered requests are not sent to another leader.
    pub is_released: AtomicBool,
    /// Its task, for [`serve_now`](Self::serve_now).
    pub task: OnceLock<Weak<dyn ServeNow>>,
}

impl ConnectionHandle {
    /// The handle of a connection that is not open yet.
    pub fn new(id: ConnectionId) -> Arc<Self> {
        Arc::new(Self {
            id,
            mailbox: Mailbox::default(),
            outstanding: AtomicUsize::new(0),
            schedule: Schedule::default(),
            backlog_limit: AtomicUsize::new(usize::MAX),
            is_stalled: AtomicBool::new(false),
            info: OnceLock::new(),
            acts_for: OnceLock::new(),
            channels: AtomicU32::new(0),
            tally: Shown::default(),
            sizes: Sizes::default(),
            consumed: crate::Consumed::default(),
            received: Default::default(),
            sent: Default::default(),
            is_refused: AtomicBool::new(false),
            is_closed_in_bulk: AtomicBool::new(false),
            is_released: AtomicBool::new(false),
            task: OnceLock::new(),
        })
    }

    /// The user that events and logs name for its operations.
    pub fn user(&self) -> &str {
        let of_client = self.info.get().map(|info| &*info.user);
        of_client.or_else(|| self.acts_for.get().map(AsRef::as_ref)).unwrap_or(COMMAND_LINE_USER)
    }

    /// Closes the connection as one of many, with `320 CONNECTION_FORCED` and this text.
    pub fn close_in_bulk(&self, text: Arc<str>) {
        self.is_closed_in_bulk.store(true, Ordering::Relaxed);
        self.mailbox.send(Event::Close(text));
    }

    /// Counts one read or write. Only the connection's task calls this.
    pub fn count_bytes([all, pieces]: &[AtomicU64; 2], bytes: usize) {
        all.store(all.load(Ordering::Relaxed) + bytes as u64, Ordering::Relaxed);
        pieces.store(pieces.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    /// Handles the events on this thread if the connection's task is idle, and sends them to its mailbox otherwise.
    pub fn serve_now(&self, events: &mut Vec<Event>) {
        match self.task.get().and_then(Weak::upgrade) {
            Some(task) => task.serve_now(self, events),
            None => self.mailbox.send_all(events),
        }
    }
}
