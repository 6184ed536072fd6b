//! Reading the messages that one queue has in a log entry.

use bytes::Bytes;
use queue::{Chunk, ChunkKind, Message, MessageRef, QueueId};
use storage::{FileId, Location, Log, StorageError};

use crate::entry::{self, LogOp};

/// An entry is read as a whole if a queue's messages are at least one in this many of its bytes.
const DENSE_SHARE: u64 = 4;
/// The bytes that are first read from the end of an entry. They contain the ops of a few hundred messages.
const TAIL_BYTES: u32 = 2048;
/// Messages that are at most this far apart are read together, because another read would cost more than the gap.
const MAX_GAP_BYTES: u32 = 8192;

/// The location of a chunk of the log.
pub(crate) fn location(chunk: &Chunk) -> Location {
    Location { file: FileId::from_raw(chunk.file), offset: chunk.offset, length: chunk.length }
}

/// Reads the messages of a chunk of the log, in order, each with its offset in the file. They share their buffers with other data.
/// Returns `None`, and logs an error, if the entry does not have the messages that the queue expects.
///
/// # Errors
/// The file is gone, corrupt or unreadable.
pub(crate) fn read_messages(
    log: &Log,
    queue: QueueId,
    chunk: &Chunk,
) -> Result<Option<Vec<(Message, u32)>>, StorageError> {
    let entry = location(chunk);
    let whole = (u64::from(chunk.bytes) * DENSE_SHARE >= chunk.length.into()).then(|| log.read(entry)).transpose()?;
    let read = |start: u32, length: u32| match &whole {
        Some(whole) => Ok(whole.slice(start as usize..start as usize + length as usize)),
        None => log.read(entry.slice(start, length)),
    };
    let Some(references) = find_messages(queue, chunk, read)? else { return Ok(None) };
    let end = |reference: &MessageRef| reference.start + reference.len;
    let are_near = |a: &MessageRef, b: &MessageRef| b.start.checked_sub(end(a)).is_some_and(|gap| gap <= MAX_GAP_BYTES);
    let mut messages = Vec::with_capacity(references.len());
    for near in references.chunk_by(are_near) {
        let start = near[0].start;
        let buffers = [read(start, end(&near[near.len() - 1]) - start)?];
        for reference in near {
            let Some(message) = MessageRef { start: reference.start - start, ..*reference }.resolve(&buffers) else {
                return Ok(None);
            };
            messages.push((message, chunk.offset + reference.start));
        }
    }
    Ok(Some(messages))
}

/// Reads where the messages of a chunk are within its entry. `None` is as in [`read_messages`].
///
/// # Errors
/// The file is gone, corrupt or unreadable.
pub(crate) fn read_references(
    log: &Log,
    queue: QueueId,
    chunk: &Chunk,
) -> Result<Option<Vec<MessageRef>>, StorageError> {
    find_messages(queue, chunk, |start, length| log.read(location(chunk).slice(start, length)))
}

/// `read` takes a start and a length within the entry.
fn find_messages(
    queue: QueueId,
    chunk: &Chunk,
    read: impl Fn(u32, u32) -> Result<Bytes, StorageError>,
) -> Result<Option<Vec<MessageRef>>, StorageError> {
    if let ChunkKind::Message { envelope_bytes, properties_bytes } = chunk.kind {
        return Ok(Some(vec![MessageRef { buffer: 0, start: 0, len: chunk.length, envelope_bytes, properties_bytes }]));
    }
    let read_tail = |length: u32| read(chunk.length - length.min(chunk.length), length.min(chunk.length));
    let mut tail = read_tail(TAIL_BYTES)?;
    if let Some(needed) = entry::tail_bytes(&tail).filter(|&needed| needed > TAIL_BYTES) {
        tail = read_tail(needed)?;
    }
    let Some(decoded) = entry::decode_after(chunk.length as usize - tail.len(), &tail) else {
        tracing::error!(?queue, ?chunk, "write-ahead log entry is corrupt; its messages are lost on this node");
        return Ok(None);
    };
    let (skip, count) = (chunk.skip as usize, chunk.count as usize);
    let of_queue = decoded.ops.into_iter().filter_map(|op| match op {
        LogOp::Enqueue { targets, message, .. } if targets.as_slice().contains(&queue) => Some(message),
        _ => None,
    });
    let messages: Vec<MessageRef> = of_queue.skip(skip).take(count).collect();
    if messages.len() < count {
        tracing::error!(
            ?queue,
            ?chunk,
            found = messages.len(),
            "write-ahead log entry has fewer messages than the queue expects"
        );
        return Ok(None);
    }
    Ok(Some(messages))
}
