//! Moving messages of a shard out of files that are to go: survivors of the oldest log files into segments, and those of mostly dead
//! segments into new ones.
//!
//! The shard lists what it has in these files (`list`); a thread copies it (`copy`) while the shard works on;
//! then the shard moves its queues to the new places, as far as they still have the messages (`move_queues`).

use std::ops::RangeInclusive;
use std::sync::Arc;

use queue::{Chunk, ChunkKind, Machine, Marks, Place, QueueId, Release, Shard};
use runtime::background;
use rustc_hash::FxHashMap;
use storage::{
    Alive, FileId, FileKind, FileNumber, Interval, QueueKey, Run, SegmentNumber, StorageError, Survivor, Survivors,
};

use crate::entry_reading::{location, read_references};
use crate::reader::{self, Reader};
use crate::shared_copy::{CopyBatch, SharedCopy};
use crate::stored::{Span, Stored};

/// A repair keeps about this many bytes of messages in memory.
const REPAIR_BATCH_BYTES: u64 = 16 << 20;
/// The typical size of a reference to a shared body in a segment.
const REFERENCE_BYTES: u64 = 4;
/// A compaction of the log copies about this many messages at a time. Each needs about 125 bytes of memory meanwhile.
const COPY_BATCH_MESSAGES: u64 = 1 << 16;

/// Files that are to go.
#[derive(Clone, Debug)]
pub enum Files {
    /// Of the log.
    Log(RangeInclusive<FileNumber>),
    /// Segments of the shard.
    Segments(Vec<SegmentNumber>),
    /// A corrupt or missing file.
    Corrupt {
        /// The file.
        file: FileId,
        /// Messages from this offset on are not moved. The log can still be appending to the file.
        end: u32,
    },
}

impl Files {
    /// Whether a location is in one of them.
    fn contains(&self, place: Place) -> bool {
        match (self, FileId::from_raw(place.file).kind()) {
            (Self::Corrupt { file, end }, _) => file.to_raw() == place.file && place.offset < *end,
            (Self::Log(files), FileKind::Log(file)) => files.contains(&file),
            (Self::Segments(segments), FileKind::Segment(segment)) => segments.contains(&segment),
            _ => false,
        }
    }
}

/// Alive as long as somebody moves messages: the task that started it knows when all are done.
pub type Guard = Arc<()>;

/// What a queue has in the files that are to go.
#[derive(Debug)]
pub(crate) struct Listed {
    queue: QueueId,
    /// In order.
    parts: Vec<Part>,
}

/// A chunk, or a message in memory.
#[derive(Debug)]
struct Part {
    chunk: Chunk,
    /// What of it is alive, as intervals.
    alive: Vec<(u64, u64)>,
    /// No run goes on from what is before: that or this is a cold chunk, which is replaced as a whole.
    starts_run: bool,
}

/// Messages were copied.
#[derive(Debug)]
pub struct Moved {
    /// What they were copied out of.
    files: Files,
    /// Where they lie now, by queue and in order.
    queues: Vec<(QueueId, Vec<Chunk>)>,
}

/// All that a shard has in these files.
pub(crate) fn list(shard: &Shard, files: &Files) -> Vec<Listed> {
    let mut listed = Vec::new();
    for (queue, machine) in shard.queues() {
        let part = |chunk| Part { chunk, alive: machine.live_in(&chunk), starts_run: true };
        let parts: Vec<_> = machine.chunks_in(&|place| files.contains(place)).map(part).collect();
        if !parts.is_empty() {
            listed.push(Listed { queue, parts });
        }
    }
    listed
}

/// Has what a shard needs of these files copied. Returns whether a copy has started, in which case `done` will be called.
pub fn leave(shard: &Shard, reader: &Reader, files: Files, done: impl FnOnce(Option<Moved>) + Send + 'static) -> bool {
    let listed = list(shard, &files);
    if listed.is_empty() {
        return false;
    }
    let reader = reader.clone();
    background::run(move || {
        let moved = copy(&reader, files, listed);
        match &moved {
            Ok(_) => {}
            // The last messages of a file were removed after they had been listed. The next compaction lists the rest again.
            Err(error @ StorageError::Gone { .. }) => {
                tracing::debug!(%error, "a file was released during its compaction")
            }
            Err(error) => reader
                .report_failure(error, "cannot copy messages during compaction; they remain in their current file"),
        }
        done(moved.ok());
    });
    true
}

/// Moves a shard's live messages out of a corrupt file. The caller fetches the unreadable ones from other replicas.
#[derive(Debug)]
pub struct Repair {
    files: Files,
    /// In order of queue and sequence number.
    located: std::vec::IntoIter<Stored>,
    /// The live messages of the current batch.
    batch: Vec<Span>,
    /// The messages at which a new run must start, in the same order.
    starts: Vec<(QueueKey, u64)>,
    queues: Vec<QueueId>,
    /// All batches go into one segment, so a message that several queues share is read and written once.
    output: SharedCopy,
    /// The estimated size of the whole copy.
    copy_bytes: u64,
}

/// The result of [`Repair::read_batch`].
#[derive(Debug)]
pub struct LocalBatch {
    /// What this node has.
    pub batch: CopyBatch,
    /// The messages that the caller must fetch.
    pub unreadable: Vec<Span>,
    /// The files in which a read has met a bad block. Their unreadable messages are not known to be lost.
    pub read_errors: Vec<FileId>,
}

impl Repair {
    /// Returns `None` if the shard has no messages in the file.
    #[must_use]
    pub fn of(shard: &Shard, reader: &Reader, file: FileId) -> Option<Self> {
        let mut listed = list(shard, &Files::Corrupt { file, end: u32::MAX });
        listed.sort_unstable_by_key(|listed| listed.queue);
        let parts = || listed.iter().flat_map(|listed| listed.parts.iter().map(|part| (listed.queue, part)));
        let end = parts().map(|(_, part)| part.chunk.offset.saturating_add(part.chunk.length.max(1))).max()?;
        let starts = parts().filter(|(_, part)| part.starts_run);
        Some(Self {
            files: Files::Corrupt { file, end },
            located: stored_of(&listed).into_iter(),
            batch: Vec::new(),
            starts: starts.map(|(queue, part)| (QueueKey(queue.0), part.chunk.first)).collect(),
            queues: listed.iter().map(|listed| listed.queue).collect(),
            output: SharedCopy::new(reader, listed.len() > 1),
            copy_bytes: copy_bytes(reader, file, &listed),
        })
    }

    /// An estimate of the disk space that the remaining batches need.
    #[must_use]
    pub fn remaining_bytes(&self) -> u64 {
        let unshared: u64 = self.located.as_slice().iter().map(|stored| u64::from(stored.chunk.bytes)).sum();
        unshared.min(self.copy_bytes.saturating_sub(self.output.body_bytes()))
    }

    /// Whether the file has messages of several queues.
    #[must_use]
    pub fn may_have_shared(&self) -> bool {
        self.queues.len() > 1
    }

    /// The copy so far.
    #[must_use]
    pub fn output(&self) -> &SharedCopy {
        &self.output
    }

    /// Reads the next messages, except for the bodies that the copy already has. Returns `None` at the end. Blocks.
    ///
    /// # Errors
    /// As for [`Reader::read_stored`].
    pub fn read_batch(&mut self, reader: &Reader) -> Result<Option<LocalBatch>, StorageError> {
        let (mut located, mut bytes) = (Vec::new(), 0);
        while bytes < REPAIR_BATCH_BYTES
            && let Some(stored) = self.located.next()
        {
            bytes += u64::from(stored.chunk.bytes);
            located.push(stored);
        }
        if located.is_empty() {
            return Ok(None);
        }
        self.batch = Span::list(located.iter().flat_map(|stored| stored.live.iter().copied()));
        let identities = if self.may_have_shared() { reader.identify(&located) } else { Vec::new() };
        let mut batch = CopyBatch { messages: Vec::new(), identities };
        let first = reader.read_stored(&Stored::select(&located, &self.output.to_read(&batch, &self.batch)))?;
        batch.messages = first.messages;
        // A message counts as unreadable only after its own read. The read for another queue can fail because of adjacent data.
        let unread = Span::subtract(&Span::subtract(&self.batch, &self.output.available(&batch)), &first.unreadable);
        let second = reader.read_stored(&Stored::select(&located, &unread))?;
        batch.messages.extend(second.messages);
        let unreadable = Span::subtract(&self.batch, &self.output.available(&batch));
        Ok(Some(LocalBatch { batch, unreadable, read_errors: [first.read_errors, second.read_errors].concat() }))
    }

    /// Writes the messages of a batch to the new segment. Blocks.
    ///
    /// # Errors
    /// The write failed. The caller must drop the repair, which deletes the copy.
    pub fn store(&mut self, batch: CopyBatch) -> Result<(), StorageError> {
        // A queue keeps every live message within a run, so a run must end at a message that is lost on all replicas.
        let lost = Span::subtract(&self.batch, &self.output.available(&batch));
        if !lost.is_empty() {
            self.starts.extend(lost.iter().map(|span| (QueueKey(span.queue.0), span.end)));
            self.starts.sort_unstable();
        }
        let (starts, mut previous) = (&self.starts, 0);
        let starts_run = |queue: QueueKey, sequence: u64| {
            let run = starts.partition_point(|start| *start <= (queue, sequence));
            std::mem::replace(&mut previous, run) != run
        };
        self.output.add(batch, starts_run)
    }

    /// Makes the copy durable after the last batch, and returns the new locations for [`arrive`]. Blocks.
    ///
    /// # Errors
    /// The write failed, or the new segment is unreadable. The copy is discarded.
    pub fn finish(self, reader: &Reader) -> Result<Moved, StorageError> {
        let runs = self.output.finish()?;
        let moved = Moved::new(self.files, self.queues, &runs);
        // While all reads fail, each copy would need another repair.
        if let Some(Err(error)) = runs.last().map(|run| reader.segments().index(run.segment)) {
            discard(reader, &moved);
            return Err(error);
        }
        Ok(moved)
    }
}

/// An estimate of the size of a copy of the listed messages of one file. A message that several queues share counts once.
fn copy_bytes(reader: &Reader, file: FileId, listed: &[Listed]) -> u64 {
    match file.kind() {
        FileKind::Log(_) => {
            // The chunks of one entry cannot have more distinct bytes than the entry.
            let (mut entries, mut messages) = (FxHashMap::<u32, u32>::default(), 0);
            for Part { chunk, .. } in listed.iter().flat_map(|listed| &listed.parts) {
                let bytes = entries.entry(chunk.offset).or_default();
                *bytes = bytes.saturating_add(chunk.bytes).min(chunk.length);
                messages += u64::from(chunk.count);
            }
            entries.into_values().map(u64::from).sum::<u64>() + messages * REFERENCE_BYTES
        }
        FileKind::Segment(segment) => {
            let of_queue = |listed: &Listed| listed.parts.iter().map(|part| u64::from(part.chunk.bytes)).sum::<u64>();
            let (all, largest) = (listed.iter().map(of_queue).sum::<u64>(), listed.iter().map(of_queue).max());
            match reader.segments().file_bytes(&[segment]) {
                // The segment was missing at startup, so its size is unknown.
                0 => all,
                // A truncated segment can be smaller than the messages of one queue.
                file_bytes => file_bytes.max(largest.unwrap_or(0)).min(all),
            }
        }
    }
}

impl Moved {
    fn new(files: Files, queues: Vec<QueueId>, runs: &[Run]) -> Self {
        let mut queues: Vec<(QueueId, Vec<Chunk>)> = queues.into_iter().map(|queue| (queue, Vec::new())).collect();
        queues.sort_unstable_by_key(|(queue, _)| *queue);
        for run in runs {
            let of_queue = queues.binary_search_by_key(&run.queue.0, |(queue, _)| queue.0);
            if let (Ok(at), Some(chunk)) = (of_queue, chunk_of_run(run)) {
                queues[at].1.push(chunk);
            }
        }
        Self { files, queues }
    }
}

fn stored_of(listed: &[Listed]) -> Vec<Stored> {
    let parts = listed.iter().flat_map(|listed| listed.parts.iter().map(|part| (listed.queue, part)));
    parts.map(|(queue, part)| Stored::new(queue, part.chunk, part.alive.iter().copied())).collect()
}

/// The messages of a shard lie in new places from now on. Returns what it needs no more in the old ones.
pub fn arrive(shard: &mut Shard, reader: &Reader, moved: &Moved) -> Vec<Release> {
    let mut releases = Vec::new();
    let alive = move_queues(shard, moved, &mut releases);
    let segments = alive.into_iter().filter_map(|(file, alive)| match FileId::from_raw(file).kind() {
        FileKind::Segment(segment) => Some((segment, alive)),
        FileKind::Log(_) => None,
    });
    reader.segments().adopt(segments);
    releases
}

/// The copies do not count: the shard has been put together anew since its messages were listed, and has more of them.
pub fn discard(reader: &Reader, moved: &Moved) {
    let runs = moved.queues.iter().flat_map(|(_, runs)| runs);
    let segments = runs.filter_map(|run| match FileId::from_raw(run.file).kind() {
        FileKind::Segment(segment) => Some((segment, 0)),
        FileKind::Log(_) => None,
    });
    reader.segments().adopt(segments);
}

/// Copies what was listed into segments. Blocks. On a replicated shard, it copies all messages or none, and reports the corrupt files.
pub(crate) fn copy(reader: &Reader, files: Files, listed: Vec<Listed>) -> Result<Moved, StorageError> {
    let parts = listed.iter().flat_map(|listed| &listed.parts);
    let live = parts.flat_map(|part| &part.alive).map(|(first, last)| last - first + 1).sum();
    let required = if reader.is_replicated() { live } else { 0 };
    let runs = match &files {
        Files::Segments(segments) => {
            let mut alive: FxHashMap<QueueKey, Alive> = listed.iter().map(alive_of).collect();
            let mut alive = |queue| alive.remove(&queue).unwrap_or_default();
            reader.segments().rewrite_at_least(reader.group(), segments, &mut alive, required)
        }
        Files::Log(_) | Files::Corrupt { .. } => copy_from_log(reader, &listed),
    };
    let queues = listed.iter().map(|listed| listed.queue).collect();
    let error = match runs {
        Ok(runs) if runs.iter().map(|run| run.count).sum::<u64>() >= required => {
            return Ok(Moved::new(files, queues, &runs));
        }
        Ok(runs) => {
            discard(reader, &Moved::new(files, queues, &runs));
            StorageError::damaged(reader.log().path_of(reader.log().oldest_file()), 0, "live messages are unreadable")
        }
        Err(error) => error,
    };
    if required > 0 && !error.is_refusal() {
        // Reading each part finds and reports the files that need a repair.
        stored_of(&listed).chunks(1).for_each(|stored| _ = reader.read_stored(stored));
    }
    Err(error)
}

fn alive_of(listed: &Listed) -> (QueueKey, Alive) {
    let mut alive = Alive::default();
    for part in &listed.parts {
        if let (Some(&(first, _)), true) = (part.alive.first(), part.starts_run) {
            alive.starts.push(first);
        }
        alive.intervals.extend(part.alive.iter().map(|&(first, last)| Interval { first, last }));
    }
    (QueueKey(listed.queue.0), alive)
}

/// Copies the listed messages in batches, in the order of the log. Entries that several queues share are therefore copied once.
fn copy_from_log(reader: &Reader, listed: &[Listed]) -> Result<Vec<Run>, StorageError> {
    let flat = listed.iter().flat_map(|listed| listed.parts.iter().map(|part| (listed.queue, part)));
    let mut parts: Vec<(QueueId, &Part)> = flat.collect();
    let place = |part: &Part| (part.chunk.file, part.chunk.offset);
    parts.sort_unstable_by_key(|(_, part)| place(part));
    let (mut runs, mut messages) = (Vec::<Run>::new(), 0);
    let is_same_batch = |(_, part): &(QueueId, &Part), (_, next): &(QueueId, &Part)| {
        if place(part) == place(next) {
            return true;
        }
        messages += part.alive.iter().map(|(first, last)| last - first + 1).sum::<u64>();
        let is_full = messages >= COPY_BATCH_MESSAGES;
        messages = if is_full { 0 } else { messages };
        !is_full
    };
    for batch in parts.chunk_by(is_same_batch) {
        match survivors(reader, batch).and_then(|it| reader.segments().copy_out(reader.log(), reader.group(), it)) {
            Ok(copied) => runs.extend(copied),
            Err(error) => {
                reader.segments().adopt(runs.iter().map(|run| (run.segment, 0)).collect::<FxHashMap<_, _>>());
                return Err(error);
            }
        }
    }
    runs.sort_by_key(|run| (run.queue, run.first));
    Ok(runs)
}

/// Where each message of these parts lies in the log.
fn survivors(reader: &Reader, parts: &[(QueueId, &Part)]) -> Result<Survivors, StorageError> {
    let mut survivors = Survivors::default();
    for &(queue, &Part { chunk, ref alive, starts_run }) in parts {
        let entry = location(&chunk);
        let messages = match read_references(reader.log(), queue, &chunk) {
            Ok(messages) => messages,
            Err(error @ StorageError::Damaged(_)) if !reader.is_replicated() => {
                tracing::error!(?queue, ?chunk, %error, "stored messages are corrupt and were lost during compaction");
                None
            }
            Err(error) => return Err(error),
        };
        let Some(messages) = messages else { continue };
        let mut starts_run = starts_run;
        for sequence in alive.iter().flat_map(|&(first, last)| first..=last) {
            let index = usize::try_from(sequence - chunk.first).ok();
            let Some(message) = index.and_then(|index| messages.get(index)) else { continue };
            survivors.push(Survivor {
                queue: QueueKey(queue.0),
                sequence,
                location: entry.slice(message.start, message.len),
                head: Some(reader::head(message.envelope_bytes, message.properties_bytes, chunk.enqueued_at_ms)),
                starts_run: std::mem::take(&mut starts_run),
            });
        }
    }
    Ok(survivors)
}

/// A run as a chunk of its queue.
pub(crate) fn chunk_of_run(run: &Run) -> Option<Chunk> {
    Some(Chunk {
        kind: ChunkKind::Run { records: u32::try_from(run.count).ok()? },
        first: run.first,
        skip: 0,
        count: u32::try_from(run.last - run.first).ok()?.checked_add(1)?,
        bytes: u32::try_from(run.bytes).ok()?,
        file: FileId::segment(run.segment).to_raw(),
        offset: 0,
        length: 0,
        // Each record says more; what is not known here is taken to be so.
        body_bytes: u32::try_from(run.bytes).ok()?,
        enqueued_at_ms: 0,
        marks: Marks::UNKNOWN,
    })
}

/// Moves queues to where their messages lie now. Returns how many are alive in each new segment.
pub(crate) fn move_queues(shard: &mut Shard, moved: &Moved, releases: &mut Vec<Release>) -> FxHashMap<u64, u64> {
    let mut alive: FxHashMap<u64, u64> = FxHashMap::default();
    for (queue, runs) in &moved.queues {
        // What dies meanwhile, or goes with its queue, is dead in the new segment from the start.
        runs.iter().for_each(|run| *alive.entry(run.file).or_default() += 0);
        if let Some(machine) = shard.queue_mut(*queue) {
            relocate(*queue, machine, moved, runs, releases, &mut alive);
        }
    }
    alive
}

fn relocate(
    queue: QueueId,
    machine: &mut Machine,
    moved: &Moved,
    runs: &[Chunk],
    releases: &mut Vec<Release>,
    alive: &mut FxHashMap<u64, u64>,
) {
    let lost = machine.relocate(&|place| moved.files.contains(place), runs, releases, alive);
    // A repair omits messages that the other replicas have already removed.
    if lost > 0 && !matches!(moved.files, Files::Corrupt { .. }) {
        tracing::error!(?queue, lost, files = ?moved.files, "unreadable messages were lost during compaction");
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use storage::{Completion, DiskFs, GroupId, NewMessage, StoreOptions, Ticket, Written};

    use super::*;
    use crate::follower_settings;
    use crate::shared_copy::{BodyId, Identity, Origin};

    const GROUP: GroupId = GroupId(1);
    /// With one copy for each queue, the message fills three batches.
    const QUEUES: u64 = 80;
    const MESSAGE_BYTES: u32 = 500_000;

    struct Ignored;

    impl Completion for Ignored {
        fn written(&self, _: Written<'_>) {}
        fn failed(&self, _: GroupId, _: Ticket, _: &StorageError) {}
    }

    fn open(dir: &std::path::Path) -> (storage::Store, Reader) {
        let (store, ..) =
            storage::Store::open(Arc::new(DiskFs), dir, StoreOptions::default(), Arc::new(Ignored)).unwrap();
        let reader = Reader::new(store.log.clone(), store.segments.clone(), GROUP);
        (store, reader)
    }

    /// A shard with one queue for each chunk.
    fn shard(chunks: impl Iterator<Item = Chunk>) -> Shard {
        let mut shard = Shard::new();
        for (queue, chunk) in (0..).map(QueueId).zip(chunks) {
            let mut machine = Machine::new(queue, follower_settings());
            machine.enqueue_stored(chunk);
            shard.restore(queue, machine);
        }
        shard
    }

    #[test]
    fn a_copy_remembers_a_limited_number_of_bodies() {
        let dir = tempfile::tempdir().unwrap();
        let (_store, reader) = open(dir.path());
        let identity = |queue, sequence: u64| {
            let location = storage::Location { file: FileId::log(FileNumber(1)), offset: 0, length: 8 };
            let body = BodyId { origin: Origin::default(), location, enqueued_at_ms: sequence };
            Identity { queue: QueueId(queue), sequence, body }
        };
        let message = |sequence: u64| {
            let body = sequence.to_le_bytes().to_vec().into();
            NewMessage { queue: QueueKey(0), sequence, body, starts_run: false }
        };
        let limit = storage::MAX_SHARED_BODIES as u64;
        let batch =
            |queue, messages| CopyBatch { messages, identities: (0..=limit).map(|it| identity(queue, it)).collect() };
        let mut copy = SharedCopy::new(&reader, true);
        copy.add(batch(0, (0..=limit).map(message).collect()), |_, _| false).unwrap();
        let wanted = Span { queue: QueueId(1), first: 0, end: limit + 1 };
        assert_eq!(copy.to_read(&batch(1, Vec::new()), &[wanted]), [Span { first: limit, ..wanted }]);
    }

    #[test]
    fn scattered_messages_of_one_chunk_need_one_read() {
        let file = FileId::log(FileNumber(1)).to_raw();
        let chunk = Chunk { file, length: MESSAGE_BYTES, count: 2000, bytes: MESSAGE_BYTES, ..Chunk::default() };
        let spans = Span::list((0..1000).map(|it| Span { queue: QueueId(0), first: 2 * it, end: 2 * it + 1 }));
        let (located, rest) = crate::stored::locate(&shard([chunk].into_iter()), &spans, 1 << 20);
        assert_eq!((located.len(), Stored::count(&located), rest), (1, 1000, None));
    }

    #[test]
    fn the_repair_of_a_log_file_counts_a_shared_message_once() {
        let dir = tempfile::tempdir().unwrap();
        let ((_store, reader), file) = (open(dir.path()), FileId::log(FileNumber(1)));
        let estimate = |entries: u64| {
            let (bytes, length) = (MESSAGE_BYTES, MESSAGE_BYTES + 100);
            let chunk = |queue: u64| {
                let offset = (queue % entries) as u32 * length;
                Chunk { file: file.to_raw(), offset, length, count: 1, bytes, ..Chunk::default() }
            };
            Repair::of(&shard((0..QUEUES).map(chunk)), &reader, file).unwrap().remaining_bytes()
        };
        for entries in [1, 2, QUEUES] {
            assert_eq!(estimate(entries) / u64::from(MESSAGE_BYTES), entries);
        }
    }

    #[test]
    fn the_repair_of_a_segment_counts_reads_and_copies_a_shared_message_once() {
        let dir = tempfile::tempdir().unwrap();
        let (_store, reader) = open(dir.path());
        let (segments, body) = (reader.segments(), Bytes::from(vec![7; MESSAGE_BYTES as usize]));
        let message = |queue| NewMessage { queue: QueueKey(queue), sequence: 0, body: body.clone(), starts_run: false };
        let runs = segments.store(GROUP, &(0..QUEUES).map(message).collect::<Vec<_>>()).unwrap();
        let (file, file_bytes) = (FileId::segment(runs[0].segment), segments.file_bytes(&segments.numbers()));

        let mut repair = Repair::of(&shard(runs.iter().filter_map(chunk_of_run)), &reader, file).unwrap();
        assert_eq!(repair.remaining_bytes(), file_bytes);
        for bodies in [1, 0, 0] {
            let read = repair.read_batch(&reader).unwrap().unwrap();
            assert_eq!((read.batch.messages.len(), read.unreadable.len()), (bodies, 0));
            repair.store(read.batch).unwrap();
        }
        assert!(repair.read_batch(&reader).unwrap().is_none());
        let moved = repair.finish(&reader).unwrap();
        assert_eq!(segments.file_bytes(&segments.numbers()), 2 * file_bytes);
        assert_eq!(moved.queues.len() as u64, QUEUES);
        for (queue, chunks) in &moved.queues {
            let read = reader.read_stored(&[Stored::new(*queue, chunks[0], [(0, 0)])]).unwrap();
            assert!(chunks[0].file != file.to_raw() && read.messages == [message(queue.0)], "{queue:?}");
        }
    }

    #[test]
    fn a_corrupt_shared_message_is_fetched_once_from_a_queue_that_still_has_it() {
        let dir = tempfile::tempdir().unwrap();
        let (_store, reader) = open(dir.path());
        let (segments, body) = (reader.segments(), Bytes::from(vec![7; MESSAGE_BYTES as usize]));
        let message = |queue| NewMessage { queue: QueueKey(queue), sequence: 0, body: body.clone(), starts_run: false };
        let runs = segments.store(GROUP, &(0..QUEUES).map(message).collect::<Vec<_>>()).unwrap();
        let (file, path) = (FileId::segment(runs[0].segment), segments.path_of(runs[0].segment));
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[MESSAGE_BYTES as usize / 2] ^= 1;
        std::fs::write(&path, bytes).unwrap();

        let mut repair = Repair::of(&shard(runs.iter().filter_map(chunk_of_run)), &reader, file).unwrap();
        let LocalBatch { mut batch, unreadable, .. } = repair.read_batch(&reader).unwrap().unwrap();
        assert!(batch.messages.is_empty() && unreadable.len() > 2);
        let remote = BodyId { origin: Origin { member: 1, incarnation: 1 }, ..batch.identities[0].body };
        batch.identities.extend(unreadable.iter().map(|it| Identity { queue: it.queue, sequence: 0, body: remote }));
        // The other replica removes the message from the first queue before it is fetched.
        let wanted = &unreadable[1..];
        assert_eq!(repair.output().to_read(&batch, wanted), [Span::of(&message(1))]);
        batch.messages.push(message(1));
        assert!(repair.output().to_read(&batch, wanted).is_empty());
        repair.store(batch).unwrap();
        while let Some(read) = repair.read_batch(&reader).unwrap() {
            assert!(read.batch.messages.is_empty() && read.unreadable.is_empty());
            repair.store(read.batch).unwrap();
        }
        for (queue, chunks) in &repair.finish(&reader).unwrap().queues {
            let read = reader.read_stored(&[Stored::new(*queue, chunks[0], [(0, 0)])]).unwrap();
            assert!(read.messages == [message(queue.0)], "{queue:?}");
        }
    }
}
