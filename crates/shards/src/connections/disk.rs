//! Where the evicted messages of a shard are.

use std::sync::Arc;

use bytes::Bytes;
use durable::{Reader, Spill};
use queue::{Chunk, LoadedMessage, Place, QueueId, SpilledMessage};
use runtime::{MessageMemory, background};
use storage::FileId;

/// The storage of a shard. Each variant counts the buffers that it reads.
pub(crate) enum Disk {
    /// The log and the segments of a durable shard.
    Log(Reader, Arc<MessageMemory>),
    /// The spill files of an in-memory shard.
    Spill(Spill, Arc<MessageMemory>),
    /// The queues are on another node.
    Remote,
}

impl Disk {
    /// A read can hang, for example at a bad sector. The worker's other tasks, which include the node's heartbeats, continue meanwhile.
    pub(crate) fn read(&mut self, queue: QueueId, chunk: &Chunk) -> Option<Vec<Option<LoadedMessage>>> {
        match self {
            Self::Log(reader, memory) => background::in_place(|| reader.read_chunk(queue, chunk, memory)),
            Self::Spill(spill, memory) => background::in_place(|| spill.read(chunk, memory)),
            Self::Remote => None,
        }
    }

    pub(crate) fn read_unchecked(&self, place: Place, length: u32) -> Option<Bytes> {
        let Self::Log(reader, memory) = self else { return None };
        let end = u64::from(place.offset) + u64::from(length);
        let read =
            background::in_place(|| reader.log().read_unchecked(FileId::from_raw(place.file), place.offset, end));
        read.ok().map(|bytes| memory.hold(bytes))
    }

    pub(crate) fn can_spill(&self) -> bool {
        matches!(self, Self::Spill(spill, _) if !spill.is_paused())
    }

    pub(crate) fn spill(&mut self, messages: &[SpilledMessage<'_>]) -> Option<u64> {
        if let Self::Spill(spill, _) = self { spill.write(messages) } else { None }
    }

    pub(crate) fn extend_spilled(&mut self, chunk: u64, messages: &[SpilledMessage<'_>]) -> bool {
        if let Self::Spill(spill, _) = self { spill.extend(chunk, messages) } else { false }
    }

    /// Counts the buffers of a batch from another node, as a connection counts those of its own batches.
    pub(crate) fn count(&self, batch: &mut queue::Batch) {
        if let Self::Log(_, memory) | Self::Spill(_, memory) = self {
            batch.buffers.iter_mut().for_each(|buffer| *buffer = memory.hold_shared(std::mem::take(buffer)));
        }
    }
}
