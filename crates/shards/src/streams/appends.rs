//! Applies a log entry to streams. Every replica does the same, so offsets are equal on all nodes.
//!
//! The messages of an entry become one chunk per stream, or several if they are large. Readers never use the log, only
//! the stream's own files.

use std::io;
use std::sync::Arc;

use bytes::BytesMut;
use cluster::PROPOSED_TAG;
use durable::entry::{self, LogOp};
use durable::{Store, for_each_entry, shard_group};
use queue::{Message, QueueId, Shard};
use storage::{Index, StorageError};
use stream::{ChunkBuilder, Record, Stream, Streams};
use topology::ShardId;

use crate::streams::convert;

/// The streams of a shard are idle after this long without a message. Only a stream with a lower rate can meet append batching.
const IDLE_AFTER_MS: u64 = 10_000;

/// The replay at startup keeps the stream files within one part in this many of the open file limit. The start needs the others.
const REPLAY_DESCRIPTOR_DIVISOR: u64 = 4;

/// The open chunks of one entry.
#[derive(Default)]
pub(crate) struct StreamAppends {
    chunks: Vec<(QueueId, Arc<Stream>, ChunkBuilder)>,
    scratch: BytesMut,
    /// The time of the last entry that had a stream message.
    last_ms: Option<u64>,
}

impl StreamAppends {
    /// Whether a stream of the shard has received a message within [`IDLE_AFTER_MS`].
    pub(crate) fn is_active(&self, now_ms: u64) -> bool {
        self.last_ms.is_some_and(|last_ms| now_ms.saturating_sub(last_ms) < IDLE_AFTER_MS)
    }

    /// Adds a message to a stream's chunk. Returns `false` if the stream rejects it.
    ///
    /// # Errors
    /// A chunk cannot be written.
    pub(crate) fn add(
        &mut self,
        streams: &Streams,
        queue: QueueId,
        message: &Message,
        now_ms: u64,
    ) -> io::Result<bool> {
        let at = match self.chunks.iter().position(|(id, ..)| *id == queue) {
            Some(at) => at,
            None => {
                self.chunks.push((queue, streams.of(queue.0), ChunkBuilder::default()));
                self.chunks.len() - 1
            }
        };
        let (_, stream, chunk) = &mut self.chunks[at];
        let time = now_ms.cast_signed();
        if message.is_record() {
            let (data, trailer) = message.record();
            return match Record::decode(data, trailer) {
                Some(record) => stream.take(record, chunk, time),
                None => {
                    tracing::error!(?stream, "skipped a stream record written by a newer release");
                    Ok(true)
                }
            };
        }
        if !chunk.has_room_for(1, message.len()) {
            stream.append(std::mem::take(chunk), time)?;
        }
        let repaired = durable::repaired(queue, message);
        convert::put(repaired.as_ref().unwrap_or(message), chunk, &mut self.scratch);
        Ok(true)
    }

    /// Whether [`StreamAppends::add`] can return `false` for a message.
    pub(crate) fn may_reject(message: &Message) -> bool {
        message.is_record() && {
            let (data, trailer) = message.record();
            matches!(Record::decode(data, trailer), Some(Record::Chunks(_)))
        }
    }

    /// Drops the open chunks, which can be incomplete after a failure.
    pub(crate) fn discard(&mut self) {
        self.chunks.clear();
    }

    /// Appends the chunks, which makes their messages readable. Returns whether a stream has begun a segment.
    ///
    /// # Errors
    /// As [`StreamAppends::add`].
    pub(crate) fn finish(&mut self, now_ms: u64) -> io::Result<bool> {
        self.finish_each(now_ms, || ())
    }

    fn finish_each(&mut self, now_ms: u64, after_chunk: impl Fn()) -> io::Result<bool> {
        let (mut has_new_segment, mut appended) = (false, Ok(()));
        for (_, stream, chunk) in self.chunks.drain(..) {
            self.last_ms = Some(now_ms);
            // The other streams get their chunks also after an error. Their later offsets would otherwise differ between the replicas.
            appended = appended.and(stream.append(chunk, now_ms.cast_signed()));
            after_chunk();
            has_new_segment |= stream.take_new_segment();
        }
        appended.map(|()| has_new_segment)
    }
}

/// Reads the log after `applied`, if the node has stream files that are not restored yet.
///
/// # Errors
/// The log is corrupt. The stream files can then have the only intact copy of the messages in those entries.
pub(crate) fn verify_log(store: &Store, shard_id: ShardId, applied: u64) -> Result<(), StorageError> {
    let (log, group) = (store.log(), shard_group(shard_id));
    let Some(status) = log.status(group).filter(|_| store.streams().has_found()) else { return Ok(()) };
    for_each_entry(log, group, status.compacted.0.max(Index(applied)), status.last, |_| Ok(()))
}

/// Deletes the files of streams that were created after the snapshot at `applied`. The replay writes them again.
///
/// # Errors
/// The log cannot be read.
pub(crate) fn delete_newer_streams(store: &Store, shard_id: ShardId, applied: u64) -> Result<(), StorageError> {
    let (log, group) = (store.log(), shard_group(shard_id));
    let Some(status) = log.status(group).filter(|_| store.streams().has_found()) else { return Ok(()) };
    for_each_entry(log, group, status.compacted.0.max(Index(applied)), status.last, |stored| {
        let Some(decoded) = entry::decode(&stored.payload).filter(|_| stored.tag == PROPOSED_TAG) else {
            return Ok(());
        };
        for op in &decoded.ops {
            if let LogOp::Enqueue { targets, .. } = op {
                let streams = targets.as_slice().iter().filter(|queue| queue.is_stream());
                streams.for_each(|queue| store.streams().forget_found(queue.0));
            }
        }
        Ok(())
    })
}

/// Replays the intact entries after `applied`, up to `last`, into the streams of a sole replica.
///
/// # Errors
/// The log cannot be read, or a chunk cannot be written.
pub(crate) fn replay(
    store: &Store,
    shard_id: ShardId,
    shard: &Shard,
    applied: u64,
    last: u64,
) -> Result<(), StorageError> {
    if !shard.queues().any(|(queue, _)| queue.is_stream()) {
        return Ok(());
    }
    let (log, group, mut appends) = (store.log(), shard_group(shard_id), StreamAppends::default());
    let max_files = platform::file_and_process_limits().0.unwrap_or(u64::MAX) / REPLAY_DESCRIPTOR_DIVISOR;
    let applied = log.status(group).map_or(Index(0), |status| status.compacted.0).max(Index(applied));
    for_each_entry(log, group, applied, Index(last), |stored| {
        let is_intact = stored.lost.is_none() && stored.tag == PROPOSED_TAG;
        let Some(decoded) = entry::decode(&stored.payload).filter(|_| is_intact) else { return Ok(()) };
        let mut append = || {
            for op in &decoded.ops {
                let LogOp::Enqueue { targets, message, .. } = op else { continue };
                let streams =
                    targets.as_slice().iter().filter(|queue| queue.is_stream() && shard.queue(**queue).is_some());
                for queue in streams {
                    let message =
                        message.resolve(std::slice::from_ref(&stored.payload)).expect("checked when it was decoded");
                    appends.add(store.streams(), *queue, &message, decoded.now_ms)?;
                    store.streams().close_files_beyond(max_files);
                }
            }
            // One entry can append to thousands of streams.
            appends.finish_each(decoded.now_ms, || store.streams().close_files_beyond(max_files)).map(drop)
        };
        append().map_err(StorageError::io("write", store.dir()))
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use bytes::Bytes;
    use storage::{SimFault, SimFs};

    use super::*;

    #[test]
    fn a_failed_write_does_not_drop_the_chunks_of_other_streams() {
        let fs = SimFs::new(1);
        let streams = Streams::open(Arc::new(fs.clone()), Path::new("data/streams")).expect("the disk works");
        let mut appends = StreamAppends::default();
        for id in [1, 2] {
            let mut chunk = ChunkBuilder::default();
            chunk.message(&[&Bytes::from_static(b"message")], b"");
            appends.chunks.push((QueueId(id), streams.of(id), chunk));
        }
        fs.fail_after(SimFault::Write, 0);
        assert!(appends.finish(0).is_err());
        assert_eq!([1, 2].map(|id| streams.of(id).logged_end()), [1, 1]);
    }
}
