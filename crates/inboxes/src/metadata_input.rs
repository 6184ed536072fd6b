//! What the metadata can be asked and told, and how who asked is answered.

use std::sync::Arc;

use amqp::Exception;
use metadata::{Applied, Change};
use queue::Token;
use storage::{Index, StorageError};

use crate::handle::{ConnectionHandle, Event};

/// Who waits for an answer.
#[derive(Clone, Debug)]
pub struct ReplyTo {
    /// The connection.
    pub handle: Arc<ConnectionHandle>,
    /// What the answer is known by there.
    pub token: Token,
}

impl ReplyTo {
    /// Tells what became of the question.
    pub fn answer(self, result: Result<Applied, Exception>) {
        self.handle.mailbox.send(Event::Metadata { token: self.token, result });
    }
}

/// What the task can be sent.
#[derive(Debug)]
#[expect(missing_docs, reason = "the text of a variant says what its fields are")]
pub enum MetadataInput {
    /// To be written and applied. `reply_to` is answered then.
    Change { change: Change, reply_to: Option<ReplyTo> },
    /// To be answered when what this node asked for before has taken effect.
    Barrier(ReplyTo),
    /// To be answered when all nodes that serve clients have applied what this node has applied.
    AwaitPropagation(ReplyTo),
    /// What becomes of the group.
    Group(cluster::Event),
    /// Changes that another node asks for, with its numbers.
    Forwarded(bytes::Bytes),
    /// There is a new link to a node.
    Link(cluster::MemberId),
    /// To be answered when this node surely knows what was changed until now.
    CatchUp(ReplyTo),
    /// What another node says of how far the metadata is.
    Progress(cluster::MemberId, Progress),
    /// What another node says about what exchanges remember.
    ExchangeStateSync(cluster::MemberId, ExchangeStateSync),
    /// A run of another node has ended.
    IncarnationEnded,
    /// The snapshot on disk is corrupt and must be stored again.
    StoreSnapshot,
    /// A snapshot up to this entry is on disk, or cannot be.
    Stored(Index, Result<(), StorageError>),
}

/// Replicates the state of deduplication and recent-history exchanges.
#[derive(Debug)]
#[expect(missing_docs, reason = "the text of a variant says what its fields are")]
pub enum ExchangeStateSync {
    /// Requests the state of all exchanges.
    Request,
    /// State of one exchange in this virtual host.
    State { vhost: Box<str>, state: topology::ExchangeState },
    /// Ends the response to a request.
    Done,
}

/// What nodes tell each other about how far the metadata is. Times are of the clock of the node that wants a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the text of a variant says what its fields are")]
pub enum Progress {
    /// To the leader at once, to the others now and then: the entries up to this one are applied.
    Applied(u64),
    /// To the leader: the same, and the node wants to rely on what it has.
    Question { asked_at_us: u64, applied: u64 },
    /// From the leader: what is applied up to this entry was up to date at that time.
    Lease { asked_at_us: u64, applied: u64 },
    /// From the leader: the entries up to this one are known to all.
    KnownToAll(u64),
}

/// Whether this node knows enough for something that is to be done: kept by the task that does it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Freshness {
    /// To be found out when something depends on it.
    #[default]
    Open,
    /// It is being found out ([`MetadataInput::CatchUp`]): what there is to do waits.
    Awaited,
    /// It is enough for what has been waiting.
    Enough,
}
