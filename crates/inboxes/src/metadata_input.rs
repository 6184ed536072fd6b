//! The inputs of the metadata task.

use std::sync::Arc;

use amqp::Exception;
use metadata::{Applied, Change};
use queue::Token;
use storage::{Index, StorageError};

use crate::handle::{ConnectionHandle, Event};

/// The most changes in a [`MetadataInput::ChangeGroup`]. A queue ID contains the position of its declaration in the log entry, and the
/// other half of the positions is left for the changes that share the entry.
pub const MAX_GROUP_CHANGES: usize = 1 << (metadata::PLACE_BITS - 1);

/// The recipient of a response.
#[derive(Clone, Debug)]
pub struct ReplyTo {
    /// The connection.
    pub handle: Arc<ConnectionHandle>,
    /// Identifies the request within the connection.
    pub token: Token,
}

impl ReplyTo {
    /// Sends the result of the request.
    pub fn answer(self, result: Result<Applied, Exception>) {
        self.handle.mailbox.send(Event::Metadata { token: self.token, result });
    }
}

/// An input of the metadata task.
#[derive(Debug)]
#[expect(missing_docs, reason = "the text of a variant says what its fields are")]
pub enum MetadataInput {
    /// Proposes a change, and responds when it is applied.
    Change { change: Change, reply_to: Option<ReplyTo> },
    /// Proposes at most [`MAX_GROUP_CHANGES`] changes in one log entry, and responds to each. Declarations and bindings of one virtual
    /// host then become visible together.
    ChangeGroup(Vec<(Change, ReplyTo)>),
    /// Responds when this node's earlier changes have taken effect.
    Barrier(ReplyTo),
    /// Responds when all nodes that serve clients have applied what this node has applied.
    AwaitPropagation(ReplyTo),
    /// An event of the metadata's Raft group.
    Group(cluster::Event),
    /// The numbered changes that another node forwards to the leader. If they depend on a user or a virtual host, the number is the
    /// last metadata index that the sender had applied.
    Forwarded(bytes::Bytes, Option<u64>),
    /// An inter-node connection has opened.
    Link(cluster::MemberId),
    /// A read barrier: responds when this node has applied all changes that completed before it.
    CatchUp(ReplyTo),
    /// Another node's applied index or lease message.
    Progress(cluster::MemberId, Progress),
    /// Another node's message about the state of exchanges.
    ExchangeStateSync(cluster::MemberId, ExchangeStateSync),
    /// An incarnation of another node has ended.
    IncarnationEnded,
    /// The snapshot on disk is corrupt and must be stored again.
    StoreSnapshot,
    /// The result of storing the snapshot that ends with this entry.
    Stored(Index, Result<(), StorageError>),
}

/// Replicates the state of deduplication and recent-history exchanges.
#[derive(Debug)]
#[expect(missing_docs, reason = "the text of a variant says what its fields are")]
pub enum ExchangeStateSync {
    /// Requests the state of all exchanges.
    Request,
    /// State of one exchange in this virtual host, to or from a node without stamps.
    State { vhost: Box<str>, state: topology::ExchangeState },
    /// The bytes at this offset of an encoded batch of states. The sender waits for the acknowledgement before its next piece.
    Piece { number: u64, offset: usize, is_last: bool, bytes: bytes::Bytes },
    /// Acknowledges the piece with this number.
    ///
    /// A `resync_index` other than 0 means that the receiver has ignored state. It requests a resync for the time when the sender has applied
    /// that metadata index.
    Ack { number: u64, resync_index: u64 },
    /// Ends the response to a request.
    Done,
}

/// The messages of the metadata lease protocol. Times are on the clock of the node that requests the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the text of a variant says what its fields are")]
pub enum Progress {
    /// The sender's applied index. It goes to the leader immediately, and to the other nodes periodically.
    Applied(u64),
    /// To the leader: requests a lease, and reports the applied index.
    LeaseRequest { asked_at_us: u64, applied: u64 },
    /// From the leader: the metadata up to `applied` was current at the time of the request.
    Lease { asked_at_us: u64, applied: u64 },
    /// From the leader: all lease holders have applied the entries up to this index.
    KnownToAll(u64),
}

/// Whether a task has verified that this node's metadata is current.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Freshness {
    /// It is not verified. The next operation that depends on it checks the lease.
    #[default]
    Open,
    /// Operations wait for the response to a [`MetadataInput::CatchUp`].
    Awaited,
    /// It is current for the operations that have waited.
    Enough,
}
