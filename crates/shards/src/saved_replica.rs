//! Saves the messages of a replica that `recover_shard` has fenced, before the node deletes it.
//!
//! The replica can have confirmed messages that the recovered shard lacks. Sequence numbers do not identify them, because the new epoch
//! reuses those. The files therefore hold all messages of the replica.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::ControlFlow;
use std::sync::Arc;

use durable::{CapturedQueue, Store, shard_group};
use queue::{Chunk, QueueId};
use storage::{GroupId, Index, StorageError};
use stream::{Entries, HEADER_BYTES};
use topology::ShardId;

use crate::context::{ShardContext, blocking};
use crate::discarded::file::PendingFile;
use crate::discarded::{
    DIRECTORY, Files, Line, OMITTED_EXTENSION, RETRY_INTERVAL, lines_of_entry, message_file, read, write_file,
    write_name,
};
use crate::shards::Shards;

/// The write-ahead log needs room for this many further files, in addition to `disk_free_limit`.
const SPARE_LOG_FILES: u64 = 2;
/// The free space is checked again after this many bytes.
const SPACE_CHECK_BYTES: usize = 1 << 20;

/// Writes one file for each queue and stream of a fenced replica. Returns `false` if the attempt must be repeated.
///
/// The files can be much larger than the replica, and a disk alarm would block all publishers. A queue is therefore omitted if the
/// `discarded` directory would become larger than the spare disk space that remains.
pub async fn save_replica(shards: &Arc<Shards>, shard: ShardId) -> bool {
    let turn = shards.replica_save.lock().await;
    let (context, pinned) = (Arc::clone(shards.context()), shards.pin_files());
    // The view precedes the capture, so that no entry is in neither part.
    let Some(view) = shards.groups().status(shard) else { return false };
    let Some(capture) = shards.start_captures(&[shard]).await.pop() else { return false };
    let Ok(captured) = blocking(move || capture.finish()).await else { return false };
    let result = blocking(move || write_queues(&context, shard, captured, view.applied)).await;
    drop((pinned, turn));
    let Err(error) = result else { return true };
    tracing::error!(%shard, %error, "cannot save data that the cluster lacks; this replica waits until it can");
    tokio::time::sleep(RETRY_INTERVAL).await;
    false
}

fn write_queues(
    context: &ShardContext,
    shard: ShardId,
    mut captured: BTreeMap<QueueId, CapturedQueue>,
    applied: Index,
) -> Result<(), StorageError> {
    let (store, group) = (context.store(), shard_group(shard));
    let Some(status) = store.log().status(group) else { return Ok(()) };
    let term = store.log().term(group, status.last).unwrap_or(status.compacted.1).0;
    // A follower does not know which of its last entries were committed.
    let (mut tail, mut next) = (Files::new(), applied.max(status.compacted.0).next());
    while next <= status.last {
        or_empty(read(store.log(), group, &mut next, status.last, &mut tail))?;
        next = next.next();
    }
    // The metadata can lack a queue, because a restore has replaced it since the recovery.
    let mut queues: Vec<QueueId> = captured.keys().chain(tail.keys().map(|(queue, _)| queue)).copied().collect();
    queues.sort_by_key(|queue| (queue.is_stream(), *queue));
    queues.dedup();
    let existing = store.fs().list(&store.dir().join(DIRECTORY)).unwrap_or_default();
    let mut saved_bytes: u64 = existing.iter().map(|file| file.bytes).sum();
    for queue in queues {
        let stem = format!("queue-{}-{term}-{}-replica", queue.0, status.last.0);
        let names = [false, true].map(|is_compressed| message_file(&stem, is_compressed));
        let omission = format!("{stem}.{OMITTED_EXTENSION}");
        // It exists if an earlier attempt had no space.
        let _ = store.fs().remove(&store.dir().join(DIRECTORY).join(&omission));
        // An earlier attempt has saved this queue.
        if store.fs().open(&store.dir().join(DIRECTORY).join(&names[0])).is_ok() {
            continue;
        }
        let mut output =
            Output { context, names, files: BTreeMap::new(), saved_bytes, unchecked_bytes: SPACE_CHECK_BYTES };
        let written = match captured.remove(&queue) {
            Some(_) if queue.is_stream() => output.write_stream(queue),
            Some(contents) => output.write_queue(group, queue, &contents),
            None => Ok(()),
        };
        let mut lines = [false, true].into_iter().filter_map(|kind| tail.remove(&(queue, kind))).flatten();
        match written.and_then(|()| lines.try_for_each(|line| output.write(&line))).and_then(|()| output.commit(queue))
        {
            Err(error) if error.is_full() => {
                let (vhost, name) = name_of(context, queue).unwrap_or_default();
                tracing::error!(%shard, vhost, name, "no disk space to save a queue of a discarded replica");
                // The file is empty, so that thousands of them cannot raise the disk alarm. If it fails, the log is the only report.
                let _ = write_file(store, &omission, []);
            }
            result => saved_bytes = result?,
        }
    }
    Ok(())
}

/// The virtual host and the name of a queue that the metadata has.
fn name_of(context: &ShardContext, queue: QueueId) -> Option<(String, String)> {
    let vhost = context.directory().vhost_of(queue)?;
    let name = vhost.read().find_queue_by_id(queue)?.name.to_string();
    Some((vhost.name().to_owned(), name))
}

/// Omits data that is corrupt, or that an incomplete catch-up has deleted.
fn or_empty<T: Default>(read: Result<T, StorageError>) -> Result<T, StorageError> {
    match read {
        Err(error) if error.damage().is_some() || matches!(error, StorageError::Gone { .. }) => {
            tracing::warn!(%error, "skipped unreadable messages of a discarded replica");
            Ok(T::default())
        }
        result => result,
    }
}

/// The files of one queue. Each is created with its first line.
struct Output<'a> {
    context: &'a ShardContext,
    /// The file for messages, and the one for compressed batches.
    names: [String; 2],
    /// Each file with its number of lines, by whether it holds compressed batches.
    files: BTreeMap<bool, (PendingFile<'a>, u64)>,
    /// The size of the `discarded` directory, including these files.
    saved_bytes: u64,
    /// The bytes since the last check of the free space.
    unchecked_bytes: usize,
}

impl<'a> Output<'a> {
    fn store(&self) -> &'a Store {
        self.context.store()
    }

    /// Fails unless the disk has room for this many further bytes.
    fn check_space(&self, bytes: u64) -> Result<(), StorageError> {
        let store = self.store();
        let log_bytes = SPARE_LOG_FILES * u64::from(self.context.settings().log_file_bytes);
        let spare =
            |free: u64| free.saturating_sub(self.context.integrity().disk_free_limit()).saturating_sub(log_bytes);
        match store.fs().free_bytes(store.dir()) {
            Ok(free) if bytes > 0 && self.saved_bytes + bytes > spare(free).saturating_sub(bytes) => {
                Err(StorageError::Full { dir: store.dir().to_owned() })
            }
            _ => Ok(()),
        }
    }

    fn write_queue(&mut self, group: GroupId, queue: QueueId, contents: &CapturedQueue) -> Result<(), StorageError> {
        // The end of the range of live messages that contains a sequence number.
        let live_end = |sequence: u64| {
            let range = contents.live.get(contents.live.partition_point(|(_, end)| *end <= sequence));
            range.filter(|(first, _)| *first <= sequence).map(|(_, end)| *end)
        };
        let is_whole = |chunk: &&Chunk| live_end(chunk.first).is_some_and(|end| end >= chunk.end());
        self.check_space(contents.chunks.iter().filter(is_whole).map(|chunk| u64::from(chunk.bytes)).sum())?;
        for chunk in &contents.chunks {
            let read = || durable::read_to_look(self.store(), group, queue, chunk);
            // A compaction that began before the files were pinned can replace a segment once.
            for (sequence, message, _) in or_empty(read().or_else(|_| read()))? {
                if (chunk.first..chunk.end()).contains(&sequence) && live_end(sequence).is_some() {
                    self.write(&Line::Message(message))?;
                }
            }
        }
        Ok(())
    }

    fn write_stream(&mut self, stream: QueueId) -> Result<(), StorageError> {
        self.check_space(self.context.stream_status(stream).map_or(0, |status| status.bytes))?;
        let Some(stream) = self.store().streams().find(stream.0) else { return Ok(()) };
        let (copy, mut written) = (stream.copy(), Ok(()));
        let visited = copy.for_each_chunk(0, |chunk| {
            let data = chunk.bytes.get(HEADER_BYTES + usize::from(chunk.header.filter_bytes)..).unwrap_or_default();
            written = Entries::new(data).flat_map(lines_of_entry).try_for_each(|line| self.write(&line));
            if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        visited.map_err(StorageError::io("read a stream in", self.store().dir()))?;
        written
    }

    fn write(&mut self, line: &Line) -> Result<(), StorageError> {
        let (store, text) = (self.store(), line.encode());
        self.unchecked_bytes += text.len();
        if self.unchecked_bytes >= SPACE_CHECK_BYTES {
            self.unchecked_bytes = 0;
            self.check_space(text.len() as u64)?;
        }
        let (file, lines) = match self.files.entry(line.is_compressed()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let name = &self.names[usize::from(line.is_compressed())];
                entry.insert((PendingFile::create(&**store.fs(), store.dir(), name)?, 0))
            }
        };
        *lines += 1;
        self.saved_bytes += text.len() as u64;
        file.append(&text)
    }

    /// The file for messages is the last one, because its existence shows that the queue is saved. Returns the size of the directory.
    fn commit(self, queue: QueueId) -> Result<u64, StorageError> {
        // After a reset, another cluster can give the ID to another queue.
        if let Some((vhost, name)) = name_of(self.context, queue).filter(|_| !self.files.is_empty()) {
            write_name(self.store(), queue, &vhost, &name)?;
        }
        for (file, messages) in self.files.into_values().rev() {
            let path = file.commit()?;
            tracing::warn!(file = %path.display(), messages, "saved the messages of a discarded replica");
        }
        Ok(self.saved_bytes)
    }
}
