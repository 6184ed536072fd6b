//! Writes the stored messages of a queue or stream to the `discarded` directory, within the spare disk space.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::{ControlFlow, Range};
use std::path::PathBuf;

use durable::{CapturedQueue, Store};
use queue::{Chunk, Message, QueueId, Stamp};
use storage::{GroupId, StorageError};
use stream::{Entries, HEADER_BYTES, StreamCopy};

use super::file::PendingFile;
use super::{DIRECTORY, Line, lines_of_entry, message_file, write_name};
use crate::context::ShardContext;

/// The write-ahead log needs room for this many further files, in addition to `disk_free_limit`.
const SPARE_LOG_FILES: u64 = 2;
/// The free space is checked again after this many bytes.
const SPACE_CHECK_BYTES: usize = 1 << 20;

/// The virtual host and the name of a queue that the metadata has.
pub(crate) fn name_of(context: &ShardContext, queue: QueueId) -> Option<(String, String)> {
    let vhost = context.directory().vhost_of(queue)?;
    let name = vhost.read().find_queue_by_id(queue)?.name.to_string();
    Some((vhost.name().to_owned(), name))
}

/// Omits data that is corrupt, or that an incomplete catch-up has deleted. A read error can be transient, so it counts as corruption
/// only after `scrub --accept-loss`.
pub(crate) fn or_empty<T: Default>(context: &ShardContext, read: Result<T, StorageError>) -> Result<T, StorageError> {
    match read {
        Err(StorageError::Unreadable(damage)) if !context.integrity().is_loss_accepted(&damage.file) => {
            Err(StorageError::Unreadable(damage))
        }
        Err(error) if error.damage().is_some() || matches!(error, StorageError::Gone { .. }) => {
            tracing::warn!(%error, "skipped unreadable messages while saving a queue to a file");
            Ok(T::default())
        }
        result => result,
    }
}

/// The size of the `discarded` directory.
#[must_use]
pub fn directory_bytes(store: &Store) -> u64 {
    store.fs().list(&store.dir().join(DIRECTORY)).unwrap_or_default().iter().map(|file| file.bytes).sum()
}

/// The end of the range of live messages that contains a sequence number.
fn live_end(contents: &CapturedQueue, sequence: u64) -> Option<u64> {
    let range = contents.live.get(contents.live.partition_point(|(_, end)| *end <= sequence));
    range.filter(|(first, _)| *first <= sequence).map(|(_, end)| *end)
}

/// Reads the live messages of a chunk, with their sequence numbers.
pub(crate) fn read_live(
    context: &ShardContext,
    group: GroupId,
    queue: QueueId,
    contents: &CapturedQueue,
    chunk: &Chunk,
) -> Result<Vec<(u64, Message, Stamp)>, StorageError> {
    let read = || durable::read_to_look(context.store(), group, queue, chunk);
    let is_live = |sequence| (chunk.first..chunk.end()).contains(&sequence) && live_end(contents, sequence).is_some();
    // A compaction that began before the files were pinned can replace a segment once.
    let messages = or_empty(context, read().or_else(|_| read()))?.into_iter();
    Ok(messages.filter(|(sequence, ..)| is_live(*sequence)).collect())
}

/// The files of one queue. Each is created with its first line.
pub(crate) struct QueueFiles<'a> {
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

impl<'a> QueueFiles<'a> {
    /// `saved_bytes` is the size of the `discarded` directory.
    pub(crate) fn new(context: &'a ShardContext, stem: &str, saved_bytes: u64) -> Self {
        let names = [false, true].map(|is_compressed| message_file(stem, is_compressed));
        Self { context, names, files: BTreeMap::new(), saved_bytes, unchecked_bytes: SPACE_CHECK_BYTES }
    }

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

    /// Writes the live messages of a queue.
    pub(crate) fn write_queue(
        &mut self,
        group: GroupId,
        queue: QueueId,
        contents: &CapturedQueue,
    ) -> Result<(), StorageError> {
        let is_whole = |chunk: &&Chunk| live_end(contents, chunk.first).is_some_and(|end| end >= chunk.end());
        self.check_space(contents.chunks.iter().filter(is_whole).map(|chunk| u64::from(chunk.bytes)).sum())?;
        for chunk in &contents.chunks {
            for (_, message, _) in read_live(self.context, group, queue, contents, chunk)? {
                self.write(&Line::Message(message))?;
            }
        }
        Ok(())
    }

    /// Writes the messages of a stream before the offset `end`, at which a chunk starts or the stream has ended.
    pub(crate) fn write_stream(&mut self, stream: QueueId, end: u64) -> Result<(), StorageError> {
        let Some(stream) = self.store().streams().find(stream.0) else { return Ok(()) };
        let copy = stream.copy();
        if end <= copy.offsets().start {
            return Ok(());
        } else if end >= copy.offsets().end {
            self.check_space(stream.status().bytes)?;
        }
        self.write_chunks(&copy, 0..end)
    }

    /// Writes the messages that a catch-up has staged after the end of a stream.
    pub(crate) fn write_staged_chunks(&mut self, stream: QueueId) -> Result<(), StorageError> {
        let Some(stream) = self.store().streams().find(stream.0) else { return Ok(()) };
        let Some(copy) = stream.staged_copy() else { return Ok(()) };
        self.write_chunks(&copy, stream.status().next_offset..u64::MAX)
    }

    fn write_chunks(&mut self, copy: &StreamCopy, offsets: Range<u64>) -> Result<(), StorageError> {
        let mut written = Ok(());
        let visited = copy.for_each_chunk(offsets.start, |chunk| {
            if chunk.header.first_offset >= offsets.end {
                return ControlFlow::Break(());
            }
            let data = chunk.bytes.get(HEADER_BYTES + usize::from(chunk.header.filter_bytes)..).unwrap_or_default();
            written = Entries::new(data).flat_map(lines_of_entry).try_for_each(|line| self.write(&line));
            if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        let read_errors = visited.map_err(StorageError::io("read a stream in", self.store().dir()))?;
        written?;
        read_errors.into_iter().try_for_each(|error| or_empty(self.context, Err(error)))
    }

    pub(crate) fn write(&mut self, line: &Line) -> Result<(), StorageError> {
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

    /// The number of lines in these files.
    pub(crate) fn lines(&self) -> u64 {
        self.files.values().map(|(_, lines)| lines).sum()
    }

    /// Gives the files their names. Logs `event` for each file, and returns the size of the directory.
    pub(crate) fn commit(self, queue: QueueId, event: &str) -> Result<u64, StorageError> {
        self.finish(queue, event, PendingFile::commit)
    }

    /// The same, but the files keep their temporary names.
    pub(crate) fn stage(self, queue: QueueId, event: &str) -> Result<u64, StorageError> {
        self.finish(queue, event, PendingFile::stage)
    }

    /// The file for messages is the last one, because its existence shows that the queue is saved.
    fn finish(
        self,
        queue: QueueId,
        event: &str,
        finish_file: fn(PendingFile<'a>) -> Result<PathBuf, StorageError>,
    ) -> Result<u64, StorageError> {
        // After a reset, another cluster can give the ID to another queue.
        if let Some((vhost, name)) = name_of(self.context, queue).filter(|_| !self.files.is_empty()) {
            write_name(self.store(), queue, &vhost, &name)?;
        }
        for (file, messages) in self.files.into_values().rev() {
            let path = finish_file(file)?;
            tracing::warn!(file = %path.display(), messages, "{event}");
        }
        Ok(self.saved_bytes)
    }
}
