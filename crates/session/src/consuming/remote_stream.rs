//! The background work of a stream consumer whose node has no current replica of the stream.

use std::io;
use std::sync::Arc;
use std::task::Wake as _;
use std::time::Duration;

use amqp10::filter::Filters;
use inboxes::ReadPosition;
use runtime::background;
use shards::{FetchedChunks, ShardContext, Shards, StreamLookup, StreamRead};
use stream::{FilterSpec, OffsetSpec, Reader, Status};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;
use topology::{QueueRecord, ShardId};

use super::stream_reader::{Signal, await_consumer, copy_matches};

/// How long a subscription waits for the stream's leader to resolve its start position.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);

/// A consumer's access to the replicas of its stream.
pub(super) struct RemoteStream {
    shards: Arc<ShardContext>,
    record: Arc<QueueRecord>,
    shard: ShardId,
    filter: Option<FilterSpec>,
}

impl RemoteStream {
    pub(super) fn new(shards: &Shards, record: &Arc<QueueRecord>, filter: Option<FilterSpec>) -> Self {
        let shard = record.location.shard().expect("a stream is durable");
        Self { shards: Arc::clone(shards.context()), record: Arc::clone(record), shard, filter }
    }

    /// Whether this node has a current replica of the stream.
    pub(super) fn is_local(&self) -> bool {
        self.shards.reads_locally(self.shard)
    }

    /// Whether this node's replica is current, or has the requested offset.
    fn can_read_locally(&self, from: OffsetSpec) -> bool {
        let has_offset = |status: Status| matches!(from, OffsetSpec::Offset(offset) if (status.first_offset..status.next_offset).contains(&offset));
        self.is_local() || self.shards.stream_status(self.record.id).is_some_and(has_offset)
    }

    /// A reader of this node's replica, if [`Self::can_read_locally`] holds.
    pub(super) fn local_reader(&self, from: OffsetSpec) -> io::Result<Option<Reader>> {
        if self.can_read_locally(from) { self.reader_after_barrier(from) } else { Ok(None) }
    }

    /// A reader of this node's replica, even if that has become outdated since.
    pub(super) fn reader_after_barrier(&self, from: OffsetSpec) -> io::Result<Option<Reader>> {
        let stream = self.shards.store().streams().find(self.record.id.0);
        let Some(stream) = stream.filter(|_| self.shards.has_replica(self.shard)) else { return Ok(None) };
        let reader = stream.reader(from, self.filter.clone())?;
        // The position is wrong if the replica has deleted its files meanwhile.
        Ok((!stream.has_ended()).then_some(reader))
    }

    /// The offset of a start position. Returns `None` on timeout, or if the stream was deleted.
    pub(super) async fn resolve(&self, from: OffsetSpec) -> Option<u64> {
        timeout(RESOLVE_TIMEOUT, shards::look_up_in_stream(&self.shards, &self.record, StreamLookup::Position(from)))
            .await
            .ok()??
    }

    /// Closes the result and wakes the consumer when the stream has a message with this offset. Dropping the result ends the wait.
    pub(super) fn wait(self: &Arc<Self>, offset: u64, signal: &Arc<Signal>) -> oneshot::Receiver<()> {
        let (this, signal, (mut waiting, result)) = (Arc::clone(self), Arc::clone(signal), oneshot::channel());
        tokio::spawn(async move {
            tokio::select! {
                () = waiting.closed() => return,
                () = shards::await_stream_offset(&this.shards, this.shard, this.record.id, offset) => {}
            }
            drop(waiting);
            signal.wake();
        });
        result
    }

    /// Sends the next chunks to the connection as an event. Dropping the result cancels the read, or returns its permits.
    pub(super) fn read(
        self: &Arc<Self>,
        offset: u64,
        filters: &Arc<Filters>,
        scan_permits: Option<Arc<Semaphore>>,
        signal: &Arc<Signal>,
    ) -> oneshot::Sender<()> {
        let (this, filters, signal) = (Arc::clone(self), Arc::clone(filters), Arc::clone(signal));
        let (guard, mut guard_dropped) = oneshot::channel();
        tokio::spawn(async move {
            let connection_permits = Arc::clone(&signal.connection_permits);
            let read = StreamRead { stream: this.record.id, offset, filter: this.filter.clone(), with_headers: false };
            let fetch = shards::fetch_stream_chunks(&this.shards, this.shard, read, &connection_permits.remote);
            let (FetchedChunks { chunks, next_offset, end }, _connection_permit, read_permit) = tokio::select! {
                biased;
                _ = &mut guard_dropped => return,
                fetched = fetch => fetched,
            };
            let position = ReadPosition::Remote { offset: next_offset, is_at_end: next_offset >= end };
            match scan_permits.filter(|_| !filters.are_none()) {
                None => signal.send_read(position, chunks, Ok(())),
                Some(permits) => {
                    let (_scan_permit, (finish, finished)) = (permits.acquire().await, oneshot::channel::<()>());
                    background::run(move || {
                        let mut matches = Vec::new();
                        chunks.iter().for_each(|(offset, data)| copy_matches(&filters, *offset, data, &mut matches));
                        signal.send_read(position, matches, Ok(()));
                        drop(finish);
                    });
                    let _ = finished.await;
                }
            }
            await_consumer(guard_dropped, read_permit).await;
        });
        guard
    }
}
