//! Continues a subscription from another node after this node's replica has closed or become outdated.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use node::{Alarms, Reservation};
use shards::{FetchedChunks, ShardContext, StreamRead};
use stream::FilterSpec;
use tokio::sync::{Semaphore, mpsc};
use topology::QueueRecord;

/// The most reads of one connection whose chunks no reservation covers. It bounds the memory of a client that does not read.
const MAX_CONNECTION_READS: usize = 4;
/// A subscription keeps this many bytes without a reservation, so that it does not repeat a whole read for each small chunk.
const UNRESERVED_BYTES: usize = 16 * 1024;

/// The permits for the remote reads of one connection.
#[derive(Clone, Debug)]
pub(crate) struct ReadPermits(Arc<Semaphore>);

impl Default for ReadPermits {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_CONNECTION_READS)))
    }
}

/// A subscription's position in a stream that other nodes store.
#[derive(Debug)]
pub(crate) struct RemoteReader {
    /// The undelivered chunks of the last read, each with its first offset. A chunk starts with its header.
    chunks: VecDeque<(u64, Bytes)>,
    /// The offset after the last read.
    read_to: u64,
    /// The next offset of the stream at the last read.
    end: Option<u64>,
    /// The result of the read in progress. Dropping it cancels that read, or returns its permit.
    read: Option<mpsc::Receiver<FetchedChunks>>,
    /// Covers `chunks` after the permit was returned.
    reservation: Option<Reservation>,
}

impl RemoteReader {
    pub(crate) fn new(offset: u64) -> Self {
        Self { chunks: VecDeque::new(), read_to: offset, end: None, read: None, reservation: None }
    }

    /// The offset from which the next chunk is searched.
    pub(crate) fn next_offset(&self) -> u64 {
        self.chunks.front().map_or(self.read_to, |(offset, _)| *offset)
    }

    /// The next offset of the stream at the last read.
    pub(crate) fn end(&self) -> Option<u64> {
        self.end
    }

    /// The first offset of the newest chunk that waits for its delivery.
    pub(crate) fn last_chunk(&self) -> Option<u64> {
        self.chunks.back().map(|(offset, _)| *offset)
    }

    /// Whether it has no chunks and no read in progress.
    pub(crate) fn is_idle(&self) -> bool {
        self.chunks.is_empty() && self.read.is_none()
    }

    /// Starts the next read. At the end of the stream, that read waits for a message.
    pub(crate) fn start_read(
        &mut self,
        shards: &Arc<ShardContext>,
        stream: &QueueRecord,
        filter: Option<FilterSpec>,
        permits: &ReadPermits,
    ) {
        let (shards, permits) = (Arc::clone(shards), Arc::clone(&permits.0));
        let shard = stream.location.shard().expect("a stream is durable");
        let read = StreamRead { stream: stream.id, offset: self.read_to, filter, with_headers: true };
        let is_at_end = self.end.is_some_and(|end| read.offset >= end);
        let (sender, receiver) = mpsc::channel(1);
        self.read = Some(receiver);
        tokio::spawn(async move {
            let fetch = async {
                if is_at_end {
                    shards::await_stream_offset(&shards, shard, read.stream, read.offset).await;
                }
                let (chunks, connection_permit, _) = shards::fetch_stream_chunks(&shards, shard, read, &permits).await;
                (chunks, connection_permit)
            };
            tokio::select! {
                () = sender.closed() => {}
                (chunks, _permit) = fetch => {
                    let _ = sender.try_send(chunks);
                    sender.closed().await;
                }
            }
        });
    }

    /// The next chunk with its first offset. `None` means that another read is needed.
    pub(crate) fn poll_chunk(&mut self, context: &mut Context<'_>) -> Poll<Option<(u64, Bytes)>> {
        if self.chunks.is_empty()
            && let Some(read) = &mut self.read
            && let Some(fetched) = std::task::ready!(read.poll_recv(context))
        {
            (self.chunks, self.read_to, self.end) = (fetched.chunks.into(), fetched.next_offset, Some(fetched.end));
        }
        let chunk = self.chunks.pop_front();
        if self.chunks.is_empty() {
            *self = Self { end: self.end, ..Self::new(self.read_to) };
        }
        Poll::Ready(chunk)
    }

    /// The subscription has used up its credit. It returns its permit, and keeps all its chunks only if the node's read-ahead budget has room.
    pub(crate) fn pause(&mut self, alarms: &Alarms) {
        if self.read.take().is_some() {
            self.reservation = alarms.reserve_read_ahead(self.chunks.iter().map(|(_, it)| it.len() as u64).sum());
            if self.reservation.is_none() {
                self.release_chunks();
            }
        }
    }

    /// Frees the chunks that a reservation covers. The position does not change.
    pub(crate) fn release_reserved(&mut self) {
        if self.reservation.is_some() {
            self.release_chunks();
        }
    }

    /// Frees the chunks after the first [`UNRESERVED_BYTES`].
    fn release_chunks(&mut self) {
        let mut bytes = 0;
        let exceeds_limit = |(_, chunk): &(u64, Bytes)| {
            bytes += chunk.len();
            bytes > UNRESERVED_BYTES
        };
        if let Some(first_freed) = self.chunks.iter().position(exceeds_limit) {
            self.read_to = self.chunks[first_freed].0;
            self.chunks.truncate(first_freed);
            self.chunks.shrink_to_fit();
        }
        self.reservation = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_read_starts_at_the_first_freed_chunk() {
        let chunks = (10..20).map(|offset| (offset, Bytes::from(vec![0; UNRESERVED_BYTES / 3]))).collect();
        let mut reader = RemoteReader { chunks, ..RemoteReader::new(20) };
        reader.release_chunks();
        let mut context = Context::from_waker(std::task::Waker::noop());
        for expected in [Some(10), Some(11), Some(12), None] {
            assert_eq!(reader.poll_chunk(&mut context).map(|chunk| chunk.map(|it| it.0)), Poll::Ready(expected));
        }
        assert!(reader.is_idle() && reader.next_offset() == 13);
    }
}
