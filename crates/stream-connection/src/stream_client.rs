//! Publishing to streams without AMQP: what a connection of the stream protocol has in place of a session.
//!
//! To shards it is a connection like others, with a number and a mailbox of its own. What it appends goes through the same batches as messages for queues, and
//! their end is the confirm: synced by a majority.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use inboxes::{ClientInput, ConnectionHandle, Event, ReplicaInput, ShardInput, ShardSlot};
use queue::{Batch, Enqueue, MessageRef, Op, QueueId, Targets};
use rustc_hash::FxHashMap;
use shards::Shards;
use stream::{Record, RecordBuilder};
use tokio::sync::oneshot;
use topology::{ConnectionId, QueueRecord};

/// The time that a query waits for the local replica or the leader. It exceeds an election, and is below the timeout of clients (10 s).
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(4);

/// The memory that a batch in flight takes beside its ops. Each stored offset is a batch of about 20 bytes.
const BATCH_OVERHEAD_BYTES: usize = 512;
/// The memory that an op takes beside its record.
const OP_OVERHEAD_BYTES: usize = 128;

/// Stores a consumer's offset for an operator. `false`: that is not known to be safe yet.
pub async fn store_offset(node: &node::Node, stream: &QueueRecord, reference: &str, offset: u64) -> bool {
    let mut client = StreamClient::new(node.shards(), node.connections().new_id());
    client.store_offset(stream, reference, offset);
    let is_committed = if node.shards().is_remote_stream(stream) {
        tokio::time::timeout(QUERY_TIMEOUT, client.commit(stream, node.connections().new_id())).await.is_ok()
    } else {
        client.catch_up(stream).await
    };
    // The recovery of a shard drops a pending offset, and closes its client.
    let mut events = Vec::new();
    client.handle.mailbox.take(&mut events);
    is_committed && !events.iter().any(|event| matches!(event, Event::Close(_)))
}

/// Something that was appended has come to an end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Done {
    /// As [`StreamClient::append`] has named it.
    pub(crate) ticket: u64,
    /// It is on the disks of a majority, or was so before. Otherwise the stream is gone.
    pub(crate) is_stored: bool,
}

/// What goes to one shard.
#[derive(Debug, Default)]
struct Staged {
    ops: Vec<Op>,
    buffers: Vec<bytes::Bytes>,
    tickets: Vec<u64>,
    offsets: Vec<StoredOffset>,
    bytes: usize,
}

/// How far a consumer said that it has read.
#[derive(Debug)]
struct StoredOffset {
    stream: QueueId,
    reference: Box<str>,
    offset: u64,
}

/// What was handed over.
#[derive(Debug)]
struct Sent {
    tickets: Vec<u64>,
    offsets: Vec<StoredOffset>,
    refused: Vec<u64>,
    bytes: usize,
}

/// A publisher.
#[derive(Debug)]
pub(crate) struct StreamClient {
    shards: Arc<Shards>,
    handle: Arc<ConnectionHandle>,
    staged: BTreeMap<ShardSlot, Staged>,
    /// By shard and batch.
    sent: FxHashMap<(ShardSlot, u64), Sent>,
    /// Shards that know this client.
    registered: Vec<ShardSlot>,
    next_batch: u64,
    next_ticket: u64,
    in_flight_bytes: usize,
    events: Vec<Event>,
}

impl StreamClient {
    /// With so many bytes on their way a client that sends them should not be read: that is how a flood is slowed to the pace of the disks.
    pub(crate) const IN_FLIGHT_HIGH: usize = 4 * 1024 * 1024;
    /// The same during an alarm: a thousand publishers hold 64 MiB, and a frame each.
    pub(crate) const IN_FLIGHT_LOW: usize = 64 * 1024;

    /// One that has published nothing.
    #[must_use]
    pub(crate) fn new(shards: &Arc<Shards>, connection: ConnectionId) -> Self {
        Self {
            handle: ConnectionHandle::new(connection),
            shards: Arc::clone(shards),
            staged: BTreeMap::new(),
            sent: FxHashMap::default(),
            registered: Vec::new(),
            next_batch: 1,
            next_ticket: 1,
            in_flight_bytes: 0,
            events: Vec::new(),
        }
    }

    /// Stages a record for a stream, and names it. It goes with the next [`StreamClient::flush`].
    pub(crate) fn append(&mut self, stream: &QueueRecord, record: RecordBuilder) -> u64 {
        let (record, data_bytes) = record.finish();
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.stage(stream, record, data_bytes, ticket);
        self.staged.entry(self.shards.slot(stream)).or_default().tickets.push(ticket);
        ticket
    }

    /// What is staged for a stream from now on goes into another chunk.
    pub(crate) fn end_chunk(&mut self, stream: &QueueRecord) {
        self.stage(stream, Record::boundary(), 0, 0);
    }

    /// Waits until this node's copy of a stream has all that its leader has taken from anybody until now. `false`: that takes too long.
    pub(crate) async fn catch_up(&mut self, stream: &QueueRecord) -> bool {
        self.end_chunk(stream);
        let staged = self.staged.remove(&self.shards.slot(stream)).expect("the boundary is staged");
        let (batch, (done, applied)) = (self.batch_of(self.shards.slot(stream), staged), oneshot::channel());
        self.shards
            .mailbox(self.shards.slot(stream))
            .send(ShardInput::Replica(ReplicaInput::ReadBarrier(Box::new(batch), done)));
        matches!(tokio::time::timeout(QUERY_TIMEOUT, applied).await, Ok(Ok(())))
    }

    /// Waits until the stream's shard has committed everything that this node has sent to it. It needs no local replica.
    /// `barrier_id` is an unused connection ID.
    pub(crate) async fn commit(&mut self, stream: &QueueRecord, barrier_id: ConnectionId) {
        self.flush();
        // A client of its own waits, so that the confirms of this one stay in its mailbox.
        let mut barrier = Self::new(&self.shards, barrier_id);
        barrier.end_chunk(stream);
        barrier.flush();
        loop {
            let mut events = Vec::new();
            std::future::poll_fn(|context| barrier.handle.mailbox.poll_take(context, &mut events)).await;
            if events.iter().any(|event| matches!(event, Event::BatchDone { .. })) {
                return;
            }
        }
    }

    /// Stages how far a consumer has read. No client hears whether that arrived; but it does, as long as there is the stream.
    pub(crate) fn store_offset(&mut self, stream: &QueueRecord, reference: &str, offset: u64) {
        self.stage(stream, Record::offset(reference, offset), 0, 0);
        let offsets = &mut self.staged.entry(self.shards.slot(stream)).or_default().offsets;
        offsets.push(StoredOffset { stream: stream.id, reference: reference.into(), offset });
    }

    /// What this client stored last for a consumer, if that is still on its way: a client that asks behind it has to find it.
    #[must_use]
    pub(crate) fn offset_on_its_way(&self, stream: &QueueRecord, reference: &str) -> Option<u64> {
        let of_shard = self.sent.iter().filter(|((shard, _), _)| *shard == self.shards.slot(stream));
        let mut sent: Vec<_> = of_shard.map(|((_, number), sent)| (*number, &sent.offsets)).collect();
        sent.sort_unstable_by_key(|(number, _)| *number);
        let staged = self.staged.get(&self.shards.slot(stream)).map(|staged| &staged.offsets);
        let mut all = sent.into_iter().map(|(_, offsets)| offsets).chain(staged).flatten();
        let found = all.rfind(|stored| stored.stream == stream.id && *stored.reference == *reference);
        found.map(|stored| stored.offset)
    }

    fn stage(&mut self, stream: &QueueRecord, record: Vec<u8>, data_bytes: usize, ticket: u64) {
        let staged = self.staged.entry(self.shards.slot(stream)).or_default();
        let message = MessageRef {
            buffer: u32::try_from(staged.buffers.len()).expect("a turn has fewer records"),
            start: 0,
            len: u32::try_from(record.len()).expect("frames are smaller than 4 GiB"),
            envelope_bytes: 0,
            properties_bytes: u32::try_from(data_bytes).expect("the length is within the record"),
        };
        staged.bytes += record.len();
        staged.buffers.push(self.shards.memory().hold(record));
        staged.ops.push(Op::Enqueue(Enqueue { publish: ticket, ..Enqueue::plain(Targets::One(stream.id), message) }));
    }

    /// Hands over what was staged: at the end of a turn, so that what came together is one entry of the log.
    pub(crate) fn flush(&mut self) {
        for (shard, staged) in std::mem::take(&mut self.staged) {
            let batch = self.batch_of(shard, staged);
            self.shards.hand_over(shard, batch);
        }
    }

    /// The next batch for a shard, which counts as sent.
    fn batch_of(&mut self, shard: ShardSlot, staged: Staged) -> Batch {
        if !self.registered.contains(&shard) {
            self.registered.push(shard);
            self.shards.mailbox(shard).send(ShardInput::Client(ClientInput::Register(Arc::clone(&self.handle))));
        }
        let number = self.next_batch;
        self.next_batch += 1;
        let Staged { ops, buffers, tickets, offsets, bytes } = staged;
        let bytes = bytes + BATCH_OVERHEAD_BYTES + ops.len() * OP_OVERHEAD_BYTES;
        self.in_flight_bytes += bytes;
        self.sent.insert((shard, number), Sent { tickets, offsets, refused: Vec::new(), bytes });
        Batch { connection: self.handle.id.0, number, ops, buffers, ..Batch::default() }
    }

    /// Adds what has come to an end; pending while nothing has.
    pub(crate) fn poll_done(&mut self, context: &mut Context<'_>, done: &mut Vec<Done>) -> Poll<()> {
        let before = done.len();
        while done.len() == before {
            let mut events = std::mem::take(&mut self.events);
            let polled = self.handle.mailbox.poll_take(context, &mut events);
            for event in events.drain(..) {
                self.take(event, done);
            }
            self.events = events;
            ready!(polled);
        }
        Poll::Ready(())
    }

    fn take(&mut self, event: Event, done: &mut Vec<Done>) {
        match event {
            Event::Rejected { shard, number, publish } => {
                if let Some(sent) = self.sent.get_mut(&(shard, number)) {
                    sent.refused.push(publish);
                }
            }
            Event::BatchDone { shard, number } => {
                let Some(Sent { tickets, refused, bytes, .. }) = self.sent.remove(&(shard, number)) else { return };
                self.in_flight_bytes -= bytes;
                done.extend(tickets.into_iter().map(|ticket| Done { ticket, is_stored: !refused.contains(&ticket) }));
            }
            _ => {}
        }
    }

    /// Bytes that were handed over and are not stored yet.
    #[must_use]
    pub(crate) fn in_flight_bytes(&self) -> usize {
        self.in_flight_bytes
    }
}

impl Drop for StreamClient {
    fn drop(&mut self) {
        for shard in &self.registered {
            self.shards.mailbox(*shard).send(ShardInput::Client(ClientInput::Unregister(self.handle.id.0)));
        }
    }
}
