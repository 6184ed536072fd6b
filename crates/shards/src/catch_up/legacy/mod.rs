//! The full transfer of a replica's state with all its messages. It is used only with nodes of earlier releases.
//!
//! The sender freezes the state, and a thread writes it to a file with all messages in it, from which pieces are sent while it grows; the queues go
//! on. The receiver puts the messages into its own log, in a group beside that of the shard, so that they lie on disk like any others, and
//! then has its queues point to them. What is removed meanwhile is missing in the file, and its removal comes with the entries behind.
//!
//! ```text
//! ┌────────────────────────────┬───────────────────────────────────┬─────┐
//! │ u32 bytes │ state as saved │ u32 bytes │ runs │ entry of a log │ ... │
//! └────────────────────────────┴───────────────────────────────────┴─────┘
//! runs = count, then of each: queue, first sequence, count, skip, bytes, bytes of bodies, time, 1 if one may expire + 2 if one may name a priority (varints)
//! ```
//! Behind that are the segments of streams: [`streams`].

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
use storage::{File, FileId, FileKind, FileSystem, Index, Location, varint};
use stream::Streams;

use self::streams::{IncomingStreams, MARK, OutgoingStreams};
use crate::replica_snapshot::{self, Restored};

/// Messages are gathered to entries of this size.
const ENTRY_BYTES: usize = 256 * 1024;
/// A part is not longer than the largest entry, or a state of a million queues.
const MAX_PART_BYTES: usize = 1 << 30;

/// A state that is being sent.
pub(crate) struct Outgoing {
    pub(crate) snapshot: SnapshotId,
    fs: Arc<dyn FileSystem>,
    path: PathBuf,
    file: Arc<dyn File>,
    progress: Arc<Progress>,
    streams: OutgoingStreams,
    /// Pieces that were asked for before they were there.
    pub(crate) asked: Vec<(MemberId, u64, usize)>,
}

#[derive(Default)]
struct Progress {
    written: AtomicU64,
    is_whole: AtomicBool,
    has_failed: AtomicBool,
    is_unwanted: AtomicBool,
}

impl Outgoing {
    /// Begins to write a state to a file. `more` is called whenever there is more of it.
    pub(crate) fn begin(
        snapshot: SnapshotId,
        fs: &Arc<dyn FileSystem>,
        dir: &Path,
        state: Vec<u8>,
        reader: Reader,
        streams: OutgoingStreams,
        more: impl Fn() + Send + 'static,
    ) -> io::Result<Self> {
        let dir = dir.join(replica_snapshot::TRANSFER_DIRECTORY);
        fs.create_dir(&dir)?;
        let path = dir.join(format!("{}-{}", reader.group(), snapshot.index));
        match fs.remove(&path) {
            // An earlier run of the node left it.
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        let file = fs.create(&path)?;
        let progress = Arc::new(Progress::default());
        let (target, shared) = (Arc::clone(&file), Arc::clone(&progress));
        background::run(move || {
            if let Err(error) = write(&*target, &state, &reader, &shared, &more) {
                tracing::error!(%error, "cannot prepare a snapshot for another node");
                shared.has_failed.store(true, Ordering::Release);
            }
            more();
        });
        Ok(Self { snapshot, fs: Arc::clone(fs), path, file, progress, streams, asked: Vec::new() })
    }

    /// Bytes from there on, and whether they are the last; `None`: they are not there yet.
    pub(crate) fn piece(&self, offset: u64, max_bytes: usize) -> Option<(Bytes, bool)> {
        // Whole first: what was written before that is then seen.
        let is_whole = self.progress.is_whole.load(Ordering::Acquire);
        let written = self.progress.written.load(Ordering::Acquire);
        if is_whole && offset >= written && !self.streams.is_empty() {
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
        if length < max_bytes && !is_whole {
            return None;
        }
        let mut piece = vec![0; length];
        let read = self.file.read_at(&mut piece, offset).ok()?;
        (read == length).then(|| (piece.into(), is_whole && length as u64 == left && self.streams.is_empty()))
    }

    /// It will never be whole.
    pub(crate) fn has_failed(&self) -> bool {
        self.progress.has_failed.load(Ordering::Acquire)
    }
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        self.progress.is_unwanted.store(true, Ordering::Release);
        if let Err(error) = self.fs.remove(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "cannot delete a temporary snapshot file");
        }
    }
}

/// Messages of one queue that follow each other in an entry.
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
    more: &dyn Fn(),
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let Restored { shard, .. } =
        replica_snapshot::decode(state, |_| follower_settings()).ok_or("cannot decode the snapshot")?;
    let mut written = 0;
    let mut put = |part: &[&[u8]]| -> io::Result<()> {
        let length: usize = part.iter().map(|bytes| bytes.len()).sum();
        let head = u32::try_from(length).map_err(io::Error::other)?.to_le_bytes();
        let all: Vec<IoSlice<'_>> = std::iter::once(&head[..]).chain(part.iter().copied()).map(IoSlice::new).collect();
        target.write_at(&all, written)?;
        written += 4 + length as u64;
        progress.written.store(written, Ordering::Release);
        more();
        Ok(())
    };
    put(&[state])?;
    let mut entry = Builder::default();
    for (queue, machine) in shard.queues() {
        for chunk in machine.chunks() {
            if progress.is_unwanted.load(Ordering::Acquire) {
                return Ok(());
            }
            // A file that is gone had nothing alive in it any more.
            if !has_file(reader, &chunk) {
                continue;
            }
            // Who wants the state asks again.
            let messages =
                reader.read_chunk(queue, &chunk, &Arc::default()).ok_or("messages are temporarily unreadable")?;
            let alive = machine.live_in(&chunk).into_iter().flat_map(|(first, last)| first..=last);
            for sequence in alive {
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
    progress.is_whole.store(true, Ordering::Release);
    Ok(())
}

fn has_file(reader: &Reader, chunk: &Chunk) -> bool {
    match FileId::from_raw(chunk.file).kind() {
        FileKind::Log(file) => reader.log().has_file(file),
        FileKind::Segment(segment) => reader.segments().has(reader.group(), segment),
    }
}

#[derive(Default)]
struct Builder {
    messages: Vec<u8>,
    places: Vec<(QueueId, MessageRef, Marks)>,
    runs: Vec<Run>,
    /// The chunk of the sender that the last run is in: no run goes over its end.
    within: u64,
    counts: FxHashMap<QueueId, u32>,
}

impl Builder {
    fn add(&mut self, queue: QueueId, sequence: u64, within: u64, message: &queue::Message, stamp: Stamp) {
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
            (run.queue, run.chunk.end(), self.within, run.chunk.enqueued_at_ms)
                == (queue, sequence, within, stamp.enqueued_at_ms)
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
        self.within = within;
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

/// A state that comes in.
#[derive(Default)]
pub(crate) struct Incoming {
    pub(crate) snapshot: Option<SnapshotId>,
    input: BytesMut,
    state: Option<Bytes>,
    /// Entries that were given to the log and are not on disk yet, in order.
    waiting: VecDeque<(Index, Vec<Run>)>,
    chunks: BTreeMap<QueueId, Vec<Chunk>>,
    pub(crate) streams: IncomingStreams,
    /// Bytes that were taken in, and whether they are all.
    pub(crate) received: u64,
    pub(crate) is_whole: bool,
}

/// What a peer sent is no state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode the snapshot received from another node")]
pub(crate) struct Unreadable;

impl Incoming {
    pub(crate) fn new(snapshot: SnapshotId) -> Self {
        Self { snapshot: Some(snapshot), streams: IncomingStreams::new(snapshot.index.0), ..Self::default() }
    }

    /// Takes a piece, and gives entries to the log, which says where they will be.
    pub(crate) fn take(
        &mut self,
        piece: &Bytes,
        last: bool,
        streams: &Streams,
        mut log: impl FnMut(Bytes) -> Index,
    ) -> Result<(), Unreadable> {
        self.received += piece.len() as u64;
        self.is_whole = last;
        self.input.extend_from_slice(piece);
        loop {
            if self.streams.is_within() || self.input.starts_with(&MARK) {
                let goes_on = self.streams.take(streams, &mut self.input).map_err(|error| {
                    tracing::error!(%error, "cannot store a stream received from another node");
                    Unreadable
                })?;
                if goes_on { continue } else { break }
            }
            let Some(length) = self.input.first_chunk() else { break };
            let length = u32::from_le_bytes(*length) as usize;
            if length > MAX_PART_BYTES {
                return Err(Unreadable);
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
            let runs = read_runs(&mut rest).ok_or(Unreadable)?;
            let index = log(part.slice_ref(rest));
            self.waiting.push_back((index, runs));
        }
        let is_cut = !self.input.is_empty() || self.streams.is_within();
        if last && is_cut { Err(Unreadable) } else { Ok(()) }
    }

    /// An entry is on disk there. Returns how many bytes of it are needed: none, if it came with another state.
    pub(crate) fn placed(&mut self, index: Index, location: Location) -> u64 {
        let mut bytes = 0;
        let Some((_, runs)) = self.waiting.pop_front_if(|(waiting, _)| *waiting == index) else { return 0 };
        for Run { queue, chunk } in runs {
            let (file, offset, length) = (location.file.to_raw(), location.offset, location.length);
            bytes += u64::from(chunk.bytes);
            self.chunks.entry(queue).or_default().push(Chunk { kind: ChunkKind::Entry, file, offset, length, ..chunk });
        }
        bytes
    }

    /// All that was taken in is on disk.
    pub(crate) fn is_settled(&self) -> bool {
        self.waiting.is_empty()
    }

    /// The same, and it is all that there is.
    pub(crate) fn is_complete(&self) -> bool {
        self.is_whole && self.is_settled()
    }

    /// The replica, with its messages where they lie here.
    pub(crate) fn finish(self) -> Result<(Restored, IncomingStreams), Unreadable> {
        let mut restored =
            replica_snapshot::decode(&self.state.ok_or(Unreadable)?, |_| follower_settings()).ok_or(Unreadable)?;
        let queues: Vec<QueueId> = restored.shard.queues().map(|(queue, _)| queue).collect();
        for queue in queues {
            let runs = self.chunks.get(&queue).map_or(&[][..], Vec::as_slice);
            let machine = restored.shard.queue_mut(queue).expect("the key was listed above");
            machine.relocate(&|_| true, runs, &mut Vec::new(), &mut FxHashMap::default());
        }
        self.streams.name_files(&mut restored.streams);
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
