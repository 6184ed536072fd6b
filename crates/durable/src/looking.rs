//! Reading messages that are on disk only for somebody who looks at them: beside the shard, which keeps them where they are.
//!
//! The shard may have had them moved since it said where they lie. That is no loss here: it is asked again.

use bytes::Bytes;
use queue::{Chunk, ChunkKind, Message, QueueId, Stamp};
use storage::{GroupId, QueueKey, StorageError};

use crate::entry_reading::read_messages;
use crate::reader::split;
use crate::repair::repaired;
use crate::stamps::stamp_of;
use crate::store::Store;

/// What a chunk holds for a queue, with the sequences; without what is lost. Blocks while the disk is read.
///
/// # Errors
/// The chunk lies elsewhere by now, or cannot be read.
pub fn read_to_look(
    store: &Store,
    group: GroupId,
    queue: QueueId,
    chunk: &Chunk,
) -> Result<Vec<(u64, Message, Stamp)>, StorageError> {
    if let ChunkKind::Run { .. } = chunk.kind {
        return read_run(store, group, queue, chunk);
    }
    let messages = read_messages(store.log(), queue, chunk)?.unwrap_or_default();
    let found = (chunk.first..).zip(messages).map(|(sequence, (message, _))| {
        let stamp = stamp_of(message.properties(), chunk.enqueued_at_ms);
        (sequence, repaired(queue, &message).unwrap_or(message), stamp)
    });
    Ok(found.collect())
}

fn read_run(
    store: &Store,
    group: GroupId,
    queue: QueueId,
    chunk: &Chunk,
) -> Result<Vec<(u64, Message, Stamp)>, StorageError> {
    let (mut found, mut next) = (Vec::new(), chunk.first);
    while next < chunk.end() {
        let records = store.segments().read_queue(group, QueueKey(queue.0), next, chunk.bytes.into())?;
        let Some(last) = records.last() else { break };
        next = last.sequence.saturating_add(1);
        for record in records.into_iter().filter(|record| record.sequence < chunk.end()) {
            let Some((reference, enqueued_at_ms)) = split(&record.body) else { continue };
            let body: Bytes = record.body;
            if let Some(message) = reference.resolve(&[body]) {
                let stamp = stamp_of(message.properties(), enqueued_at_ms);
                found.push((record.sequence, repaired(queue, &message).unwrap_or(message), stamp));
            }
        }
    }
    Ok(found)
}
