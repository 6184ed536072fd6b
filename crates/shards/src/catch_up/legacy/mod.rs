//! The full transfer of a replica's state with all its messages. It is used only with nodes of earlier releases.
//!
//! The sender encodes a snapshot. A background thread writes it and its messages to a temporary file, and pieces are
//! sent while that file grows. The queues keep running, so the file can lack messages that later log entries remove.
//! The receiver appends the messages to a separate group in its own log, and points its queues to those locations.
//!
//! ```text
//! ┌────────────────────────────┬───────────────────────────────────┬─────┐
//! │ u32 bytes │ snapshot       │ u32 bytes │ runs │ log entry      │ ... │
//! └────────────────────────────┴───────────────────────────────────┴─────┘
//! runs = count, then for each: queue, first sequence, count, skip, bytes, body bytes, time, flags (varints)
//! flags = 1 if a message may have a TTL + 2 if one may have a priority
//! ```
//! The stream segments follow; see [`streams`].

pub(super) mod streams;

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::{Buf, Bytes, BytesMut};
use cluster::{MemberId, SnapshotId};
use durable::entry::Ops;
use durable::{Reader, follower_settings};
use queue::{Chunk, ChunkKind, Marks, MessageRef, QueueId, Stamp};
use runtime::background;
use rustc_hash::FxHashMap;
use storage::{File, FileId, FileKind, FileSystem, Index, Location, Log, varint};
use stream::Streams;

use self::streams::{IncomingStreams, MARK, OutgoingStreams};
use crate::replica_snapshot::{self, Restored};

/// An entry is closed when it has this many bytes of messages.
const ENTRY_BYTES: usize = 256 * 1024;
/// The limit for one part. It covers the largest entry, and the snapshot of a million queues.
const MAX_PART_BYTES: usize = 1 << 30;

/// The sender's side of a transfer. Dropping it cancels the writer thread and deletes the temporary file.
pub(crate) struct Outgoing {
    pub(crate) snapshot: SnapshotId,
    fs: Arc<dyn FileSystem>,
    path: PathBuf,
    file: Arc<dyn File>,
    progress: Arc<Progress>,
    streams: OutgoingStreams,
    /// The requested pieces that are not written yet: receiver, offset and maximum size.
    pub(crate) asked: Vec<(MemberId, u64, usize)>,
}

/// The state that the writer thread shares with the replica.
#[derive(Default)]
struct Progress {
    /// The length of the file that may be read.
    written: AtomicU64,
    /// Set after the last update of `written`.
    is_complete: AtomicBool,
    has_failed: AtomicBool,
    is_cancelled: AtomicBool,
}

impl Outgoing {
    /// Starts to write the temporary file. `on_progress` is called whenever it grows, and at the end.
    pub(crate) fn begin(
        snapshot: SnapshotId,
        fs: &Arc<dyn FileSystem>,
        dir: &Path,
        state: Vec<u8>,
        reader: Reader,
        streams: OutgoingStreams,
        on_progress: impl Fn() + Send + 'static,
    ) -> io::Result<Self> {
        let dir = dir.join(replica_snapshot::TRANSFER_DIRECTORY);
        fs.create_dir(&dir)?;
        let path = dir.join(format!("{}-{}", reader.group(), snapshot.index));
        match fs.remove(&path) {
            // An earlier incarnation left the file.
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        let file = fs.create(&path)?;
        let progress = Arc::new(Progress::default());
        let (target, shared) = (Arc::clone(&file), Arc::clone(&progress));
        background::run(move || {
            if let Err(error) = write(&*target, &state, &reader, &shared, &on_progress) {
                tracing::error!(%error, "cannot prepare a snapshot for another node");
                shared.has_failed.store(true, Ordering::Release);
            }
            on_progress();
        });
        Ok(Self { snapshot, fs: Arc::clone(fs), path, file, progress, streams, asked: Vec::new() })
    }

    /// The piece at `offset`, and whether it is the last one. `None` if it is not written yet, or is unreadable.
    pub(crate) fn piece(&self, offset: u64, max_bytes: usize) -> Option<(Bytes, bool)> {
        // The flag is read first, so that `written` is final if it is set.
        let is_complete = self.progress.is_complete.load(Ordering::Acquire);
        let written = self.progress.written.load(Ordering::Acquire);
        if is_complete && offset >= written && !self.streams.is_empty() {
            return match self.streams.piece(offset - written, max_bytes) {
                Ok(piece) => Some(piece),
                Err(error) => {
                    tracing::warn!(%error, "cannot send a stream to another node: it was deleted, or the disk is unreadable");
                    self.progress.has_failed.store(true, Ordering::Release);
                    None
                }
            };
        }
        let left = written.saturating_sub(offset);
        let length = usize::try_from(left).unwrap_or(usize::MAX).min(max_bytes);
        if length < max_bytes && !is_complete {
            return None;
        }
        let mut piece = vec![0; length];
        let read = self.file.read_at(&mut piece, offset).ok()?;
        (read == length).then(|| (piece.into(), is_complete && length as u64 == left && self.streams.is_empty()))
    }

    /// Whether an error has ended the transfer.
    pub(crate) fn has_failed(&self) -> bool {
        self.progress.has_failed.load(Ordering::Acquire)
    }
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        self.progress.is_cancelled.store(true, Ordering::Release);
        if let Err(error) = self.fs.remove(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "cannot delete a temporary snapshot file");
        }
    }
}

/// Consecutive messages of one queue in an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Run {
    queue: QueueId,
    chunk: Chunk,
}

fn write(
    target: &dyn File,
    state: &[u8],
    reader: &Reader,
    progress: &Progress,
    on_progress: &dyn Fn(),
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let Restored { shard, .. } =
        replica_snapshot::decode(state, |_| follower_settings()).ok_or("cannot decode the snapshot")?;
    let mut written = 0;
    let mut put = |part: &[&[u8]]| -> io::Result<()> {
        let length: usize = part.iter().map(|bytes| bytes.len()).sum();
        let header = u32::try_from(length).map_err(io::Error::other)?.to_le_bytes();
        let all: Vec<IoSlice<'_>> =
            std::iter::once(&header[..]).chain(part.iter().copied()).map(IoSlice::new).collect();
        target.write_at(&all, written)?;
        written += 4 + length as u64;
        progress.written.store(written, Ordering::Release);
        on_progress();
        Ok(())
    };
    put(&[state])?;
    let mut entry = EntryBuilder::default();
    for (queue, machine) in shard.queues() {
        for chunk in machine.chunks() {
            if progress.is_cancelled.load(Ordering::Acquire) {
                return Ok(());
            }
            // A deleted file had no live messages left.
            if !has_file(reader, &chunk) {
                continue;
            }
            // After a failure, Raft requests a new snapshot.
            let messages =
                reader.read_chunk(queue, &chunk, &Arc::default()).ok_or("messages are temporarily unreadable")?;
            let live = machine.live_in(&chunk).into_iter().flat_map(|(first, last)| first..=last);
            for sequence in live {
                let place = usize::try_from(sequence - chunk.first).expect("a chunk is in memory as a whole");
                let Some(paged) = messages.get(place).and_then(Option::as_ref) else { continue };
                entry.add(queue, sequence, chunk.first, &paged.message, paged.stamp);
                if entry.messages.len() >= ENTRY_BYTES {
                    let (runs, payload) = std::mem::take(&mut entry).finish();
                    put(&[&runs, &payload])?;
                }
            }
        }
    }
    if !entry.runs.is_empty() {
        let (runs, payload) = entry.finish();
        put(&[&runs, &payload])?;
    }
    progress.is_complete.store(true, Ordering::Release);
    Ok(())
}

fn has_file(reader: &Reader, chunk: &Chunk) -> bool {
    match FileId::from_raw(chunk.file).kind() {
        FileKind::Log(file) => reader.log().has_file(file),
        FileKind::Segment(segment) => reader.segments().has(reader.group(), segment),
    }
}

#[derive(Default)]
struct EntryBuilder {
    messages: Vec<u8>,
    places: Vec<(QueueId, MessageRef, Marks)>,
    runs: Vec<Run>,
    /// The first sequence of the sender's chunk that contains the last run. A run never spans two chunks.
    source_chunk: u64,
    /// The number of messages in the entry, by queue.
    counts: FxHashMap<QueueId, u32>,
}

impl EntryBuilder {
    fn add(&mut self, queue: QueueId, sequence: u64, source_chunk: u64, message: &queue::Message, stamp: Stamp) {
        let start = u32::try_from(self.messages.len()).expect("entries are smaller than 4 GiB");
        self.messages.extend_from_slice(message.envelope());
        self.messages.extend_from_slice(message.properties());
        self.messages.extend_from_slice(message.body_bytes());
        let bytes = u32::try_from(message.len()).expect("messages are limited to less than 4 GiB");
        let body_bytes = u32::try_from(message.body_len()).expect("the length is within the message");
        let marks = Marks::from(stamp);
        let place = MessageRef {
            buffer: 0,
            start,
            len: bytes,
            envelope_bytes: u16::try_from(message.envelope().len()).expect("two short strings"),
            properties_bytes: u32::try_from(message.properties().len()).expect("properties fit a frame"),
        };
        self.places.push((queue, place, marks));
        let skip = self.counts.entry(queue).or_default();
        let follows = |run: &&mut Run| {
            (run.queue, run.chunk.end(), self.source_chunk, run.chunk.enqueued_at_ms)
                == (queue, sequence, source_chunk, stamp.enqueued_at_ms)
        };
        if let Some(run) = self.runs.last_mut().filter(follows) {
            run.chunk.count += 1;
            run.chunk.bytes += bytes;
            run.chunk.body_bytes += body_bytes;
            run.chunk.marks.timed |= marks.timed;
            run.chunk.marks.ranked |= marks.ranked;
        } else {
            let chunk = Chunk {
                first: sequence,
                count: 1,
                skip: *skip,
                bytes,
                body_bytes,
                enqueued_at_ms: stamp.enqueued_at_ms,
                marks,
                ..Chunk::default()
            };
            self.runs.push(Run { queue, chunk });
        }
        self.source_chunk = source_chunk;
        *skip += 1;
    }

    fn finish(self) -> (Vec<u8>, Vec<u8>) {
        let mut runs = Vec::new();
        varint::put(&mut runs, self.runs.len() as u64);
        for Run { queue, chunk } in &self.runs {
            let sizes = [chunk.count, chunk.skip, chunk.bytes, chunk.body_bytes].map(u64::from);
            let marks = u64::from(chunk.marks.timed) | (u64::from(chunk.marks.ranked) << 1);
            let numbers = [&[queue.0, chunk.first][..], &sizes, &[chunk.enqueued_at_ms, marks]].concat();
            numbers.into_iter().for_each(|number| varint::put(&mut runs, number));
        }
        let mut ops = Ops::new(0);
        for (queue, place, marks) in &self.places {
            ops.enqueue(&[*queue], place, *marks);
        }
        let mut payload = self.messages;
        ops.finish(&mut payload);
        (runs, payload)
    }
}

/// The receiver's side of a transfer.
#[derive(Default)]
pub(crate) struct Incoming {
    pub(crate) snapshot: Option<SnapshotId>,
    /// The received bytes that do not form a complete part yet.
    input: BytesMut,
    /// The encoded snapshot, which is the first part.
    state: Option<Bytes>,
    /// The entries that were submitted to the log and are not on disk yet, in order.
    unwritten: VecDeque<(Index, Vec<Run>)>,
    /// The local locations of the messages that are on disk.
    chunks: BTreeMap<QueueId, Vec<Chunk>>,
    pub(crate) streams: IncomingStreams,
    /// The number of bytes received.
    pub(crate) received: u64,
    /// The last piece has arrived.
    has_last_piece: bool,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum TransferError {
    #[error("cannot decode the snapshot received from another node")]
    Malformed,
    #[error("cannot store a stream received from another node: {0}")]
    Stream(#[from] io::Error),
}

impl Incoming {
    pub(crate) fn new(snapshot: SnapshotId) -> Self {
        Self { snapshot: Some(snapshot), streams: IncomingStreams::new(snapshot.index.0), ..Self::default() }
    }

    /// Decodes a piece, and passes each complete entry to `log`, which returns its index.
    pub(crate) fn take(
        &mut self,
        piece: &Bytes,
        last: bool,
        streams: &Streams,
        mut log: impl FnMut(Bytes) -> Index,
    ) -> Result<(), TransferError> {
        self.received += piece.len() as u64;
        self.has_last_piece = last;
        self.input.extend_from_slice(piece);
        loop {
            if self.streams.has_partial_segment() || self.input.starts_with(&MARK) {
                let has_progressed = self.streams.receive(streams, &mut self.input)?;
                if has_progressed { continue } else { break }
            }
            let Some(length) = self.input.first_chunk() else { break };
            let length = u32::from_le_bytes(*length) as usize;
            if length > MAX_PART_BYTES {
                return Err(TransferError::Malformed);
            }
            if self.input.len() < 4 + length {
                break;
            }
            self.input.advance(4);
            let part = self.input.split_to(length).freeze();
            if self.state.is_none() {
                self.state = Some(part);
                continue;
            }
            let mut rest = &part[..];
            let runs = read_runs(&mut rest).ok_or(TransferError::Malformed)?;
            let index = log(part.slice_ref(rest));
            self.unwritten.push_back((index, runs));
        }
        let is_truncated = !self.input.is_empty() || self.streams.has_partial_segment();
        if last && is_truncated { Err(TransferError::Malformed) } else { Ok(()) }
    }

    /// Records the location of a written entry. Returns the bytes to retain, which are 0 for an entry of another
    /// transfer.
    pub(crate) fn placed(&mut self, index: Index, location: Location) -> u64 {
        let mut bytes = 0;
        let Some((_, runs)) = self.unwritten.pop_front_if(|(unwritten, _)| *unwritten == index) else { return 0 };
        for Run { queue, chunk } in runs {
            let (file, offset, length) = (location.file.to_raw(), location.offset, location.length);
            bytes += u64::from(chunk.bytes);
            self.chunks.entry(queue).or_default().push(Chunk { kind: ChunkKind::Entry, file, offset, length, ..chunk });
        }
        bytes
    }

    /// Frees the disk space of an aborted transfer.
    pub(crate) fn discard(self, log: &Log, streams: &Streams) {
        for chunk in self.chunks.values().flatten() {
            if let FileKind::Log(file) = FileId::from_raw(chunk.file).kind() {
                log.release(file, u64::from(chunk.bytes));
            }
        }
        self.streams.discard(streams);
    }

    /// Whether all received entries are on disk.
    pub(crate) fn is_settled(&self) -> bool {
        self.unwritten.is_empty()
    }

    /// Whether the whole transfer has arrived and is on disk.
    pub(crate) fn is_complete(&self) -> bool {
        self.has_last_piece && self.is_settled()
    }

    /// Returns the replica's new state, with the local locations of its messages.
    pub(crate) fn finish(self) -> Result<(Restored, IncomingStreams), TransferError> {
        let mut restored =
            replica_snapshot::decode(&self.state.ok_or(TransferError::Malformed)?, |_| follower_settings())
                .ok_or(TransferError::Malformed)?;
        let queues: Vec<QueueId> = restored.shard.queues().map(|(queue, _)| queue).collect();
        for queue in queues {
            let runs = self.chunks.get(&queue).map_or(&[][..], Vec::as_slice);
            let machine = restored.shard.queue_mut(queue).expect("the key was listed above");
            machine.relocate(&|_| true, runs, &mut Vec::new(), &mut FxHashMap::default());
        }
        self.streams.set_generation(&mut restored.streams);
        Ok((restored, self.streams))
    }
}

fn marks_of(bits: u64) -> Option<Marks> {
    (bits < 4).then_some(Marks { timed: bits & 1 != 0, ranked: bits & 2 != 0 })
}

fn read_runs(input: &mut &[u8]) -> Option<Vec<Run>> {
    let count: usize = varint::take_as(input)?;
    if count > input.len() {
        return None;
    }
    let mut runs = Vec::with_capacity(count);
    for _ in 0..count {
        let (queue, first) = (QueueId(varint::take(input)?), varint::take(input)?);
        let chunk = Chunk {
            first,
            count: varint::take_as::<u32>(input).filter(|&count| count > 0)?,
            skip: varint::take_as(input)?,
            bytes: varint::take_as(input)?,
            body_bytes: varint::take_as(input)?,
            enqueued_at_ms: varint::take(input)?,
            marks: marks_of(varint::take(input)?)?,
            ..Chunk::default()
        };
        first.checked_add(u64::from(chunk.count))?;
        runs.push(Run { queue, chunk });
    }
    Some(runs)
}
