//! The inputs of a shard's task, grouped by the part that receives them.

use std::future::poll_fn;
use std::sync::Arc;

use cluster::MemberId;
use durable::{Files, Guard, Moved};
use queue::{Batch, ConsumerId, FailedLetter, Figures, Look, Op, QueueId, Sequence};
use runtime::{Mailbox, clock};
use storage::{Placed, StorageError};
use tokio::sync::oneshot::Sender;

use crate::forwarding::Request;
use crate::handle::{ConnectionHandle, Event};
use crate::limiter::Share;

/// An input of a shard's task. All inputs share one mailbox, so they keep their order.
#[derive(Debug)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum ShardInput {
    /// For the forwarder, or for the queues of an in-memory shard on this node.
    Client(ClientInput),
    /// For the forwarder: the leader's events for connections of this node.
    FromLeader { from: MemberId, session: u64, events: Vec<(u64, Event)> },
    /// For the forwarder: another node has announced that it leads the shard.
    LeaderAnnounced { term: storage::Term, leader: MemberId },
    /// For the forwarder: the shard was recovered, and its leaders before this term must not be used.
    Recovered(storage::Term),
    /// For the leader.
    Leader(LeaderInput),
    /// For the leader: dead letters that it must send again later.
    FailedLetters(Vec<FailedLetter>),
    /// For the leader. Other nodes drop the query, which closes its response channel.
    Query(Query),
    /// For this node's replica of a durable shard.
    Replica(ReplicaInput),
    /// For all parts: an inter-node connection has opened or closed.
    Link { member: MemberId, is_up: bool },
    /// Starts a turn, in which the shard checks the conditions that it waits for.
    Wake,
}

/// An input from a client of this node.
#[derive(Debug)]
pub enum ClientInput {
    /// The ops of a connection.
    Batch(Batch),
    /// Ops whose completion is not reported.
    Ops(Vec<Op>),
    /// Like [`Self::Ops`], for ops that name messages of this epoch. They are dropped if the shard has been recovered since.
    OpsOfEpoch(u64, Vec<Op>),
    /// Precedes the first batch of a connection.
    Register(Arc<ConnectionHandle>),
    /// Follows the last batch of a connection.
    Unregister(u64),
    /// Sets a consumer's link credit, or the prefetch that it shares with its channel.
    Limit(ConsumerId, Share),
    /// Responds when no earlier batch that ends a consumer is pending. An in-memory shard drops it, which closes the channel.
    AwaitDetachments(Sender<()>),
}

/// An input about the forwarder on another node.
#[derive(Debug)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum LeaderInput {
    /// A request in a forwarding session.
    Forwarded { from: MemberId, session: u64, request: Request },
    /// The node is considered dead, so the deliveries of its clients are requeued.
    ForwarderLost(MemberId),
}

/// A read-only request about queues.
#[derive(Debug)]
pub enum Query {
    /// The statistics of these queues, or of all.
    Survey(Option<Arc<[QueueId]>>, Sender<Vec<(QueueId, Figures)>>),
    /// The messages of a queue from a sequence on.
    Look(QueueId, Sequence, Sender<Option<Look>>),
    /// Up to this many message groups of a queue. The leader responds after it has applied all changed settings.
    MessageGroups(QueueId, usize, Sender<Option<queue::GroupListing>>),
    /// The size of each of these queues.
    StorageBytes(Vec<QueueId>, Sender<Vec<u64>>),
}

/// An input about the Raft group or the stored data of a durable shard.
#[derive(Debug)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum ReplicaInput {
    /// An event of the Raft group.
    Group(cluster::Event),
    /// Messages of an incoming full transfer are on disk.
    Written(Vec<Placed>),
    /// Messages of an incoming full transfer could not be written.
    WriteFailed(StorageError),
    /// Requests a snapshot, so that the log can drop old entries.
    MakeSnapshot,
    /// The snapshot that ends with this entry is on disk. `None` means that the write failed.
    SnapshotStored { applied: Option<u64> },
    /// Requests that the live messages are copied out of these files.
    Compact { files: Files, guard: Guard },
    /// Compaction or a repair has copied messages. `None` means that it failed.
    Moved { moved: Option<Moved>, guard: Guard },
    /// Responds when the results of all earlier inputs have been proposed.
    Flush(Sender<()>),
    /// A batch with a message. Responds when this replica has applied it, which on a follower is after the batch is done.
    ReadBarrier(Box<Batch>, Sender<()>),
    /// Starts a capture for a backup, and then responds. The capture ends when the sender drops it.
    Capture(std::sync::Weak<durable::Capture>, Sender<()>),
}

/// Waits until a shard's mailbox has an input, or until the deadline in cluster time.
pub async fn wait_for_input(inbox: &Mailbox<ShardInput>, timer: &mut clock::Timer, deadline_ms: Option<u64>) {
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
