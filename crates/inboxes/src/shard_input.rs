//! What the task of a shard can be sent, and how it waits for that.

use std::future::poll_fn;
use std::sync::Arc;

use cluster::MemberId;
use durable::{Files, Guard, Moved};
use queue::{Batch, ConsumerId, FailedLetter, Figures, Look, Op, QueueId, Sequence};
use runtime::{Mailbox, clock};
use storage::{Placed, StorageError};

use crate::forwarding::Request;
use crate::handle::{ConnectionHandle, Event};
use crate::limiter::Share;

/// What a shard can be sent.
#[derive(Debug)]
#[expect(missing_docs, reason = "the text of a variant says what its fields are")]
pub enum ShardInput {
    /// Ops of a connection.
    Batch(Batch),
    /// Ops that nobody waits for.
    Ops(Vec<Op>),
    /// A connection that will send batches; comes before its first one.
    Register(Arc<ConnectionHandle>),
    /// A connection is gone; comes after its last batch.
    Unregister(u64),
    /// A consumer shares a limit with the others of its channel.
    Limit(ConsumerId, Share),
    /// To a durable shard: what came from another node, and takes the place of its state, is on disk so far.
    Written(Vec<Placed>),
    /// To a durable shard: that could not be written.
    Failed(StorageError),
    /// To a durable shard: a snapshot of its state after this entry is stored; `None`: it could not be.
    SnapshotStored { applied: Option<u64> },
    /// To a durable shard: the log wants to be rid of old entries.
    MakeSnapshot,
    /// To a durable shard: these files are to go.
    Leave { files: Files, guard: Guard },
    /// To a durable shard: messages are copied, or (`None`) could not be.
    Moved { moved: Option<Moved>, guard: Guard },
    /// To a replica: what becomes of its group.
    Group(cluster::Event),
    /// Another node asks something for its clients.
    Forwarded { from: MemberId, session: u64, request: Request },
    /// The host of a shard says something to connections of this node.
    FromLeader { from: MemberId, session: u64, events: Vec<(u64, Event)> },
    /// There is a new link to a node, or there is none any more.
    Link { member: MemberId, is_up: bool },
    /// A node has been away for so long that its clients are taken for gone.
    ForwarderLost(MemberId),
    /// Dead letters that this node's shard has sent, and must send again later.
    FailedLetters(Vec<FailedLetter>),
    /// The transient queues of a node were deleted from the metadata.
    OwnerGone,
    /// Tell the numbers of the queues that are decided about here: of these, or of all.
    Survey(Option<Arc<[QueueId]>>, tokio::sync::oneshot::Sender<Vec<(QueueId, Figures)>>),
    /// Tell what messages a queue has from a sequence on, if it is decided about here.
    Look(QueueId, Sequence, tokio::sync::oneshot::Sender<Option<Look>>),
    /// Lists up to this many message groups of a queue. Only its leader responds, after it has applied all changed settings.
    MessageGroups(QueueId, usize, tokio::sync::oneshot::Sender<Option<queue::GroupListing>>),
    /// Report the size of each of these queues, if this node leads the shard.
    StorageBytes(Vec<QueueId>, tokio::sync::oneshot::Sender<Vec<u64>>),
    /// To a durable shard: see whether the log takes submissions again.
    Retry,
    /// To a durable shard: tell when all that came before is in the log's hands.
    Flush(tokio::sync::oneshot::Sender<()>),
    /// To a durable shard: a batch with a message, and who is told when this node has applied it. A follower hears that a batch is done
    /// before that.
    ReadBarrier(Box<Batch>, tokio::sync::oneshot::Sender<()>),
    /// To a durable shard: start a capture for a backup, and report when it has started. It ends when the sender drops it.
    Capture(std::sync::Weak<durable::Capture>, tokio::sync::oneshot::Sender<()>),
}

/// Waits until there is something in a shard's inbox, or it is time to look at the queues.
pub async fn work_or_time(inbox: &Mailbox<ShardInput>, timer: &mut clock::Timer, deadline_ms: Option<u64>) {
    let mut ready = std::pin::pin!(poll_fn(|context| inbox.poll_ready(context)));
    match deadline_ms {
        None => ready.await,
        Some(deadline) => tokio::select! {
            biased;
            () = &mut ready => {}
            () = timer.sleep_until(deadline) => {}
        },
    }
}
