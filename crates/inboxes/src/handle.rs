//! What others hold of a connection: shards put deliveries and answers in its mailbox, the broker tells it of alarms and of the end.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use amqp::Exception;
use auth_backends::{Question, Refusal};
use bytes::Bytes;
use metadata::events::COMMAND_LINE_USER;
use metadata::{Applied, Shown, ShownSizes};
use queue::{Delivery, Message, Reply, Token};
use runtime::Mailbox;
use stream::{ReadError, Reader};
use tokio::sync::oneshot;
use topology::ConnectionId;
use topology::auth::{LoginError, User};

use crate::description::{ConnectionInfo, Description};
use crate::direct_replies::ReplyKey;

/// What a connection can be told.
#[derive(Debug)]
#[expect(missing_docs, reason = "the text of a variant says what its fields are")]
pub enum Event {
    /// A message for a consumer.
    Deliver(Delivery),
    /// All ops of a batch took effect.
    BatchDone { shard: u32, number: u64 },
    /// A queue is full and refused a publish of a batch; comes before its end.
    Rejected { shard: u32, number: u64, publish: u64 },
    /// An answer to an op.
    Reply { token: Token, reply: Reply },
    /// A change of something durable has taken effect, or was refused.
    Metadata { token: Token, result: Result<Applied, Exception> },
    /// The queue of a consumer is gone.
    Cancelled { consumer: u32 },
    /// A consumer of a quorum queue is the single active one now, with so many messages ready for it, or is it no more.
    Activity { consumer: u32, is_active: bool, ready: u64 },
    /// A reply for a channel that takes direct replies; its bytes count like a delivery's.
    DirectReply { channel: u16, key: ReplyKey, message: Message },
    /// There is more to read for a consumer of a stream.
    StreamReadable { consumer: u32 },
    /// Some of it was read.
    StreamRead(Box<ReadAhead>),
    /// An alarm was raised or cleared: look again.
    Alarm,
    /// Other policies count for queues.
    PoliciesChanged,
    /// The node stops.
    Shutdown,
    /// An operator wants it closed, with `320 CONNECTION_FORCED` and this text.
    Close(Arc<str>),
    /// The backend that knows the user of this name has let it in, or not.
    LoggedIn(Box<(String, Result<Arc<User>, LoginError>)>),
    /// It has looked at the user's new secret. `None`: the old one does not expire.
    Renewed(Result<Option<Arc<User>>, LoginError>),
    /// The user has no right any more on the queue of a consumer.
    Forbidden { consumer: u32 },
    /// It says what the user may do.
    Answer(Box<(Question, Result<bool, Refusal>)>),
    /// A listing wants to know what is open on it.
    Describe(oneshot::Sender<Description>),
}

/// What was read for a consumer on another thread.
#[derive(Debug)]
pub struct ReadAhead {
    /// The consumer's number on its connection.
    pub consumer: u32,
    /// Behind what was read.
    pub reader: Reader,
    /// First offsets and data.
    pub chunks: Vec<(u64, Bytes)>,
    /// Whether an error ended the reading.
    pub end: Result<(), ReadError>,
}

/// The task of a connection, as a thread with time to spare sees it.
pub trait ServeNow: Send + Sync {
    /// Takes events up to the socket, or leaves them in the mailbox of `handle`. Never waits.
    fn serve_now(&self, handle: &ConnectionHandle, events: &mut Vec<Event>);
}

/// The shared part of a connection.
#[derive(Debug)]
pub struct ConnectionHandle {
    /// Its number, which no other connection of the cluster has.
    pub id: ConnectionId,
    /// Bounded by what causes its events: deliveries by `outstanding`, the rest by the ops that the connection has in flight.
    pub mailbox: Mailbox<Event>,
    /// Bytes of deliveries that were handed over and are not yet in the socket.
    pub outstanding: AtomicUsize,
    /// A shard turned a consumer of this connection away: resume all when `outstanding` is low again.
    pub parked: AtomicBool,
    /// Set when the connection is open.
    pub info: OnceLock<ConnectionInfo>,
    /// The user in whose name it does things, if it has no socket.
    pub acts_for: OnceLock<Box<str>>,
    /// Open channels.
    pub channels: AtomicU32,
    /// What its channels did with messages.
    pub tally: Shown,
    /// How large the messages are that were published on them.
    pub sizes: ShownSizes,
    /// Bytes that came from the client, and in how many pieces.
    pub received: [AtomicU64; 2],
    /// Bytes that went to it, and in how many pieces.
    pub sent: [AtomicU64; 2],
    /// A limit forbids it, as other nodes said: it ends, and counts no more.
    pub is_refused: AtomicBool,
    /// The client is gone. Its exclusive queues are deleted, and its unanswered requests are not sent to another leader.
    pub is_released: AtomicBool,
    /// What serves it, for who has the time to do that at once.
    pub task: OnceLock<Weak<dyn ServeNow>>,
}

impl ConnectionHandle {
    /// From here on shards hold messages back. Half a megabyte keeps a socket busy for longer than a round over the shards takes.
    pub const OUTSTANDING_HIGH: usize = 512 * 1024;
    /// Below this the consumers are resumed.
    pub const OUTSTANDING_LOW: usize = Self::OUTSTANDING_HIGH / 2;
    /// What a delivery costs beside its bytes: its place in the mailbox and its frames.
    pub const DELIVERY_OVERHEAD: usize = 160;

    /// That of a connection which is not open yet.
    pub fn new(id: ConnectionId) -> Arc<Self> {
        Arc::new(Self {
            id,
            mailbox: Mailbox::default(),
            outstanding: AtomicUsize::new(0),
            parked: AtomicBool::new(false),
            info: OnceLock::new(),
            acts_for: OnceLock::new(),
            channels: AtomicU32::new(0),
            tally: Shown::default(),
            sizes: ShownSizes::default(),
            received: Default::default(),
            sent: Default::default(),
            is_refused: AtomicBool::new(false),
            is_released: AtomicBool::new(false),
            task: OnceLock::new(),
        })
    }

    /// Who is named for what is done over it.
    pub fn user(&self) -> &str {
        let of_client = self.info.get().map(|info| &*info.user);
        of_client.or_else(|| self.acts_for.get().map(AsRef::as_ref)).unwrap_or(COMMAND_LINE_USER)
    }

    /// So many bytes came or went at once. One task counts.
    pub fn count_bytes([all, pieces]: &[AtomicU64; 2], bytes: usize) {
        all.store(all.load(Ordering::Relaxed) + bytes as u64, Ordering::Relaxed);
        pieces.store(pieces.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    /// Counts `bytes` as on their way to the client, unless too much is already. The check after raising the flag closes the gap in
    /// which the connection may have drained meanwhile and seen no flag.
    #[inline]
    pub fn reserve(&self, bytes: usize) -> bool {
        let cost = bytes + Self::DELIVERY_OVERHEAD;
        if self.outstanding.load(Ordering::Relaxed) >= Self::OUTSTANDING_HIGH {
            self.parked.store(true, Ordering::SeqCst);
            // The flag stays up: it may be another consumer's too, and a resume too many does no harm.
            if self.outstanding.load(Ordering::SeqCst) >= Self::OUTSTANDING_LOW {
                return false;
            }
        }
        self.outstanding.fetch_add(cost, Ordering::Relaxed);
        true
    }

    /// Tells the connection of these events at once, on this thread, if it is free for that. Else its task is told.
    pub fn serve_now(&self, events: &mut Vec<Event>) {
        match self.task.get().and_then(Weak::upgrade) {
            Some(task) => task.serve_now(self, events),
            None => self.mailbox.send_all(events),
        }
    }

    /// `bytes` of deliveries are in the socket. Returns whether consumers are to be resumed.
    pub fn written(&self, bytes: usize) -> bool {
        let before = self.outstanding.fetch_sub(bytes, Ordering::SeqCst);
        before - bytes < Self::OUTSTANDING_LOW && self.parked.swap(false, Ordering::SeqCst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consumers_are_resumed_once_when_the_socket_has_drained() {
        let handle = ConnectionHandle::new(ConnectionId(1));
        handle.outstanding.store(ConnectionHandle::OUTSTANDING_HIGH, Ordering::SeqCst);
        handle.parked.store(true, Ordering::SeqCst);
        assert!(!handle.written(10), "still above the low mark");
        assert!(handle.written(ConnectionHandle::OUTSTANDING_LOW));
        assert!(!handle.written(10));
    }
}
