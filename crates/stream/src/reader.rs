//! Goes through a stream, chunk by chunk, and waits at its end. Any number of readers do, and none holds anything up.

use std::io;
use std::ops::RangeInclusive;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use storage::{File, TolerantReader};

use crate::chunk::{HEADER_BYTES, Header};
use crate::error::ReadError;
use crate::files::{Files, Name};
use crate::filter::FilterSpec;
use crate::segment::{self, FIRST_CHUNK, MAX_HEAD_BYTES, Segment, Stopped};
use crate::stream::{Stream, View};

/// Read at once, at least: a header, and all of a small chunk.
const LEAST_AHEAD: usize = 4 * 1024;
/// The same for who finds many small chunks.
const MOST_AHEAD: usize = 64 * 1024;
/// So many chunks are passed over for one call: others want to run, too.
const MOST_PASSED: usize = 256;

/// So much at the end of a stream is taken for being in the system's memory.
const IN_MEMORY_BYTES: u64 = 64 * 1024 * 1024;

/// A reader that follows the end of a stream does not verify a large chunk that is younger than this. The chunk is still in the page cache,
/// and goes to the socket without being read. All other chunks are verified on every read.
const JUST_WRITTEN: Duration = Duration::from_millis(500);

/// Where a reader begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetSpec {
    /// With the oldest message.
    First,
    /// With the last chunk.
    Last,
    /// With what comes from now on.
    Next,
    /// With the chunk that has this offset, or the nearest.
    Offset(u64),
    /// With the first chunk that was published then or later, in milliseconds since 1970.
    Timestamp(i64),
}

/// A chunk. It keeps its file open, so it stays readable after a deletion. See [`ChunkRef::is_file_deleted`] before storing one.
#[derive(Clone)]
pub struct ChunkRef {
    header: Header,
    file: Arc<dyn File>,
    position: u64,
    data: Option<Bytes>,
}

impl ChunkRef {
    /// What its header says.
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// The data, if it was read already: small chunks are.
    #[must_use]
    pub fn data(&self) -> Option<&Bytes> {
        self.data.as_ref()
    }

    /// The data.
    ///
    /// # Errors
    /// The disk cannot be read.
    pub fn read(&self) -> io::Result<Bytes> {
        match &self.data {
            Some(data) => Ok(data.clone()),
            None => read_exactly(&*self.file, self.position, self.header.data_bytes as usize),
        }
    }

    /// The file that has the data, for `sendfile`. `None`: it is no file of the system.
    #[must_use]
    pub fn file(&self) -> Option<BorrowedFd<'_>> {
        self.file.descriptor()
    }

    /// Whether the file was deleted or replaced. Its disk space stays allocated until this value is dropped.
    #[must_use]
    pub fn is_file_deleted(&self) -> bool {
        self.file().is_some_and(|file| rustix::fs::fstat(file).is_ok_and(|stat| stat.st_nlink == 0))
    }

    /// Where the data begins in its file.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.position
    }
}

impl std::fmt::Debug for ChunkRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ChunkRef")
            .field("header", &self.header)
            .field("position", &self.position)
            .finish_non_exhaustive()
    }
}

fn read_exactly(file: &dyn File, position: u64, bytes: usize) -> io::Result<Bytes> {
    let mut buffer = vec![0; bytes];
    match file.read_at(&mut buffer, position)? {
        read if read == bytes => Ok(buffer.into()),
        _ => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

/// A reader.
pub struct Reader {
    stream: Arc<Stream>,
    filter: Option<FilterSpec>,
    /// Until there is a place: what comes next has this offset, or is the first behind it.
    next_offset: u64,
    place: Option<Place>,
    /// Bytes that were read, and where they are in the segment.
    ahead: (u64, Bytes),
    ahead_bytes: usize,
    /// Since which wake-up it waits, and who is woken.
    waits: Option<(u64, Arc<Waker>)>,
    /// The last offset for which it requested a repair. If that offset is still unreadable afterwards, the repair has failed.
    repair_requested: Option<u64>,
    awaits_repair: bool,
}

/// The segment file that a reader has open. Other tasks close it after the segment was replaced or deleted, because an idle reader
/// would keep its space allocated.
pub(crate) struct ReaderFile {
    pub(crate) name: Name,
    open: Mutex<Option<OpenFile>>,
}

struct OpenFile {
    file: Arc<TolerantReader>,
    /// The time of the first idle check after the last read. A read only clears it, and therefore needs no clock.
    idle_since: Option<Instant>,
}

impl ReaderFile {
    fn get(&self) -> Option<Arc<TolerantReader>> {
        let mut guard = self.open.lock();
        let open = guard.as_mut()?;
        open.idle_since = None;
        Some(Arc::clone(&open.file))
    }

    /// Closes the file if no read has occurred since a call that is at least `timeout` old.
    pub(crate) fn close_if_idle(&self, now: Instant, timeout: Duration) {
        let is_idle = |open: &mut OpenFile| now.duration_since(*open.idle_since.get_or_insert(now)) >= timeout;
        let file = self.open.lock().take_if(is_idle);
        drop(file);
    }

    pub(crate) fn close(&self) {
        // Closing a large deleted file is slow, so the lock is released first.
        let file = self.open.lock().take();
        drop(file);
    }
}

struct Place {
    /// The first offset of the next segment, if one existed when this one was opened. The file can contain discarded chunks after it.
    end_offset: Option<u64>,
    segment: Segment,
    file: Arc<ReaderFile>,
    position: u64,
    /// When `segment` was copied from the view.
    refreshed_at: Instant,
    /// All chunks from `position` on were written after this time.
    written_after: Option<Instant>,
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (stream, next_offset) = (self.stream.id, self.next_offset);
        f.debug_struct("Reader").field("stream", &stream).field("next_offset", &next_offset).finish_non_exhaustive()
    }
}

impl Stream {
    /// A reader that begins there. With a filter chunks are passed over that have nothing for it.
    ///
    /// # Errors
    /// The disk cannot be read.
    pub fn reader(self: &Arc<Self>, from: OffsetSpec, filter: Option<FilterSpec>) -> io::Result<Reader> {
        Ok(Reader {
            next_offset: self.resolve(from)?,
            stream: Arc::clone(self),
            filter,
            place: None,
            ahead: (0, Bytes::new()),
            ahead_bytes: LEAST_AHEAD,
            waits: None,
            repair_requested: None,
            awaits_repair: false,
        })
    }

    /// When its first message was published, in milliseconds since 1970. `None`: there is none.
    ///
    /// # Errors
    /// The disk cannot be read.
    pub fn first_timestamp_ms(&self) -> io::Result<Option<i64>> {
        let Some(first) = self.view.lock().segments.front().cloned() else { return Ok(None) };
        match first_time(&self.files, &first) {
            // It went meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            time => time.map(|time| Some(time).filter(|time| *time != i64::MIN)),
        }
    }

    /// The offset that is meant.
    ///
    /// # Errors
    /// The disk cannot be read.
    pub fn resolve(&self, spec: OffsetSpec) -> io::Result<u64> {
        let view = self.view.lock();
        Ok(match spec {
            OffsetSpec::First => view.first_offset(),
            OffsetSpec::Last => {
                // The last chunk is unknown while it waits for its repair.
                view.last_chunk.unwrap_or(view.next_offset.saturating_sub(1).max(view.first_offset()))
            }
            OffsetSpec::Next => view.next_offset,
            OffsetSpec::Offset(offset) => offset.clamp(view.first_offset(), view.next_offset),
            OffsetSpec::Timestamp(ms) => {
                drop(view);
                *self.offsets_of_time(ms)?.start()
            }
        })
    }

    /// The offsets at which the messages of this time or later can begin. They differ if corrupt or missing chunks hide the exact one.
    pub(crate) fn offsets_of_time(&self, ms: i64) -> io::Result<RangeInclusive<u64>> {
        let view = self.view.lock();
        let (segments, next_offset) = (Vec::from_iter(view.segments.iter().cloned()), view.next_offset);
        drop(view);
        find_time(&self.files, &segments, next_offset, ms)
    }
}

/// See [`Stream::offsets_of_time`].
fn find_time(files: &Files, segments: &[Segment], next_offset: u64, ms: i64) -> io::Result<RangeInclusive<u64>> {
    // The time and offset of the first segment from this one on that has a readable first chunk.
    let known_start = |from: usize| -> io::Result<Option<(i64, u64)>> {
        for segment in &segments[from..] {
            match first_time(files, segment) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Ok(i64::MIN) => {}
                time => return Ok(Some((time?, segment.first_offset()))),
            }
        }
        Ok(None)
    };
    let (mut low, mut high, mut latest) = (0, segments.len(), next_offset);
    while low < high {
        let middle = (low + high) / 2;
        match known_start(middle)? {
            Some((time, _)) if time < ms => low = middle + 1,
            start => (high, latest) = (middle, start.map_or(next_offset, |(_, offset)| offset)),
        }
    }
    let later = segments.get(low).map_or(next_offset, Segment::first_offset);
    let Some(segment) = low.checked_sub(1).map(|before| &segments[before]) else { return Ok(later..=latest) };
    let file = match files.read_segment(segment) {
        // Retention has just deleted it.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(later..=latest),
        opened => opened?,
    };
    let place = segment::last_place(files, segment, |place| place.timestamp_ms < ms);
    let (from, mut earliest) = place.map_or((FIRST_CHUNK, segment.first_offset()), |it| (it.position, it.first_offset));
    let stopped = segment::walk_past_corruption(
        files,
        segment,
        &file,
        from,
        |_| file.bad_block().is_none(),
        |_, header| {
            if header.timestamp_ms >= ms {
                latest = header.first_offset;
                return std::ops::ControlFlow::Break(());
            }
            earliest = header.next_offset();
            std::ops::ControlFlow::Continue(())
        },
    )?;
    fail_at_bad_block(&file, stopped)?;
    Ok(earliest..=latest)
}

pub(crate) fn first_time(files: &Files, segment: &Segment) -> io::Result<i64> {
    let file = files.read_segment(segment)?;
    let mut time = i64::MIN;
    let stopped = segment::walk(&file, FIRST_CHUNK, segment.bytes, |_, header| {
        time = header.timestamp_ms;
        std::ops::ControlFlow::Break(())
    })?;
    fail_at_bad_block(&file, stopped)?;
    Ok(time)
}

/// A search that continued after a bad block would skip messages that may be readable later.
fn fail_at_bad_block(file: &TolerantReader, stopped: Stopped) -> io::Result<()> {
    file.bad_block().filter(|_| stopped.is_damaged).map_or(Ok(()), |error| Err(io::Error::other(error)))
}

impl Reader {
    /// The stream.
    #[must_use]
    pub fn stream(&self) -> &Arc<Stream> {
        &self.stream
    }

    /// Whether the stream was deleted, or it was closed and the reader has returned the rest of its current segment.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        let is_exhausted = |place: &Place| place.position >= place.segment.bytes || place.file.get().is_none();
        self.stream.has_ended() && self.place.as_ref().is_none_or(is_exhausted)
    }

    /// See [`Stream::set_outdated`].
    #[must_use]
    pub fn is_outdated(&self) -> bool {
        self.stream.view.lock().is_outdated
    }

    /// Moves to another position.
    ///
    /// # Errors
    /// The disk cannot be read.
    pub fn seek(&mut self, to: OffsetSpec) -> io::Result<()> {
        (self.next_offset, self.place) = (self.stream.resolve(to)?, None);
        Ok(())
    }

    /// The size of the buffer that [`Reader::release_buffer`] frees.
    #[must_use]
    pub fn buffer_bytes(&self) -> usize {
        self.ahead.1.len()
    }

    /// Frees the bytes that were read ahead. The position does not change.
    pub fn release_buffer(&mut self) {
        (self.ahead, self.ahead_bytes) = ((0, Bytes::new()), LEAST_AHEAD);
    }

    /// The offset behind the last chunk that it had, or where it begins.
    #[must_use]
    pub fn next_offset(&self) -> u64 {
        self.next_offset
    }

    /// The next chunk. `None`: the reader is at the end, waits for a repair, or yields after skipping many chunks; [`Reader::poll_readable`]
    /// says when to continue. A corrupt chunk that cannot be repaired is logged and skipped. A reader that is behind retention continues
    /// with the oldest chunk.
    ///
    /// # Errors
    /// The stream was deleted, a segment is missing and cannot be repaired, a repair is postponed, or the disk cannot be read.
    pub fn next_chunk(&mut self) -> Result<Option<ChunkRef>, ReadError> {
        for _ in 0..MOST_PASSED {
            self.awaits_repair = self.is_repair_pending();
            if self.awaits_repair {
                return Ok(None);
            }
            let is_within = self.place.as_ref().is_some_and(|place| place.position < place.segment.bytes);
            if !is_within && !self.find_place()? {
                return Ok(None);
            }
            if let Some(chunk) = self.look()? {
                return Ok(Some(chunk));
            }
        }
        Ok(None)
    }

    /// The offset of the next chunk that may match the filter, or the offset at which the search has stopped.
    #[must_use]
    pub fn first_match(mut self) -> u64 {
        match self.next_chunk() {
            Ok(Some(chunk)) => chunk.header().first_offset,
            _ => self.next_offset,
        }
    }

    /// Whether the last call of [`Self::next_chunk`] has stopped at a chunk whose repair it has requested.
    #[must_use]
    pub fn awaits_repair(&self) -> bool {
        self.awaits_repair
    }

    fn is_repair_pending(&self) -> bool {
        self.awaits_repair && self.stream.repairs.is_pending(self.stream.id, self.next_offset)
    }

    /// The next offset is unreadable. Returns whether the reader waits for a repair and then seeks to it again.
    fn await_repair(&mut self) -> bool {
        let is_first_attempt = self.repair_requested.replace(self.next_offset) != Some(self.next_offset);
        self.awaits_repair = is_first_attempt && self.stream.repairs.report(self.stream.id, self.next_offset);
        if self.awaits_repair {
            self.place = None;
        }
        self.awaits_repair
    }

    /// Fails if the next offset may still be repaired. The next call requests another attempt.
    fn fail_if_repairable(&mut self) -> io::Result<()> {
        if !self.stream.repairs.is_postponed(self.stream.id, self.next_offset) {
            return Ok(());
        }
        (self.place, self.repair_requested) = (None, None);
        Err(io::Error::other(format!("the chunk at offset {} waits for its repair", self.next_offset)))
    }

    /// Fails if a bad block is the cause of a checksum mismatch. The next call reads the chunk again, because the error can be transient.
    fn fail_if_unreadable(&mut self, file: &TolerantReader) -> io::Result<()> {
        let Some(error) = file.bad_block() else { return Ok(()) };
        (self.place, self.repair_requested) = (None, None);
        Err(io::Error::other(error))
    }

    /// Finds where there is more. `false`: nowhere.
    fn find_place(&mut self) -> Result<bool, ReadError> {
        loop {
            let now = Instant::now();
            let (segment, end_offset, replacements) = {
                let view = self.stream.view.lock();
                if view.is_deleted || view.is_closed {
                    return Err(ReadError::Deleted);
                }
                let Some(segment) = next_segment(&view, self.place.as_ref(), self.next_offset) else {
                    return Ok(false);
                };
                let following = view.segments.partition_point(|other| other.name <= segment.name);
                (segment.clone(), view.segments.get(following).map(Segment::first_offset), view.replacements)
            };
            if let Some(place) = self.place.as_mut().filter(|place| place.segment.name == segment.name) {
                place.segment = segment;
                place.written_after = Some(std::mem::replace(&mut place.refreshed_at, now));
                return Ok(true);
            }
            let path = self.stream.files.segment(segment.name);
            let file = match self.stream.shared_files.read_segment(&self.stream.files, &segment) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    if !self.stream.view.lock().has(segment.name) {
                        // Retention has just deleted it.
                        continue;
                    }
                    let is_after_gap = segment.first_offset() > self.next_offset;
                    if is_after_gap && !self.skip_to(segment.first_offset())? || self.await_repair() {
                        return Ok(false);
                    }
                    self.repair_requested = None;
                    let text = format!(
                        "segment {} is missing. Start any stopped cluster members, restore the file, or delete its index file and restart the node to skip its messages",
                        path.display()
                    );
                    return Err(io::Error::new(io::ErrorKind::NotFound, text).into());
                }
                opened => opened?,
            };
            let position = if segment.first_offset() >= self.next_offset {
                FIRST_CHUNK
            } else {
                segment::find_offset(&self.stream.files, &segment, &file, self.next_offset)?.position
            };
            self.ahead = (0, Bytes::new());
            let is_at_end = position >= segment.bytes;
            let open = Mutex::new(Some(OpenFile { file: Arc::new(file), idle_since: None }));
            let file = Arc::new(ReaderFile { name: segment.name, open });
            let mut view = self.stream.view.lock();
            if view.replacements != replacements {
                continue;
            }
            view.add_reader_file(&file)?;
            drop(view);
            self.place = Some(Place { end_offset, segment, file, position, refreshed_at: now, written_after: None });
            if !is_at_end {
                return Ok(true);
            }
        }
    }

    /// The chunk at this place. `None`: it is passed over.
    fn look(&mut self) -> Result<Option<ChunkRef>, ReadError> {
        let place = self.place.as_mut().expect("the segment was located earlier");
        if place.end_offset.is_some_and(|end| self.next_offset >= end) {
            place.position = place.segment.bytes;
            return Ok(None);
        }
        let Some(segment_file) = place.file.get() else {
            // The file was replaced or deleted. The reader seeks to its offset again.
            self.place = None;
            return Ok(None);
        };
        let (position, left) = (place.position, place.segment.bytes - place.position);
        let head_bytes = usize::try_from(left).map_or(MAX_HEAD_BYTES, |left| left.min(MAX_HEAD_BYTES));
        let mut bytes = slice_at(&self.ahead, position);
        if bytes.len() < head_bytes {
            let wanted = usize::try_from(left).map_or(self.ahead_bytes, |left| left.min(self.ahead_bytes));
            let mut buffer = vec![0; wanted];
            let read = segment_file.read_at(&mut buffer, position)?;
            buffer.truncate(read);
            bytes = buffer.into();
            self.ahead = (position, bytes.clone());
        }
        let found = Header::from_disk(&bytes).filter(|(header, _)| header.chunk_bytes() <= left);
        let Some((header, filter)) = found else {
            if !self.await_repair() {
                self.fail_if_unreadable(&segment_file)?;
                self.fail_if_repairable()?;
                self.skip_corrupt_header(&segment_file)?;
            }
            return Ok(None);
        };
        let head = HEADER_BYTES + usize::from(header.filter_bytes);
        let (data_at, data_bytes) = (position + head as u64, header.data_bytes as usize);
        let is_wanted = self.filter.as_ref().is_none_or(|wanted| wanted.may_match(filter));
        let data = if !is_wanted {
            None
        } else if bytes.len() >= head + data_bytes {
            self.ahead_bytes = (self.ahead_bytes * 2).min(MOST_AHEAD);
            Some(bytes.slice(head..head + data_bytes))
        } else if place.written_after.is_some_and(|at| at.elapsed() < JUST_WRITTEN) {
            self.ahead_bytes = LEAST_AHEAD;
            None
        } else {
            self.ahead_bytes = LEAST_AHEAD;
            // A truncated file fails the checksum.
            let mut buffer = vec![0; data_bytes];
            let read = segment_file.read_at(&mut buffer, data_at)?;
            buffer.truncate(read);
            Some(buffer.into())
        };
        let (file, name, stream) = (Arc::clone(segment_file.file()), place.segment.name, self.stream.id);
        if header.first_offset > self.next_offset && !self.skip_to(header.first_offset)? {
            return Ok(None);
        }
        let is_corrupt = data.as_ref().is_some_and(|data| crc32fast::hash(data) != header.crc32);
        if is_corrupt {
            if self.await_repair() {
                return Ok(None);
            }
            self.fail_if_unreadable(&segment_file)?;
            self.fail_if_repairable()?;
            let (offset, messages, path) = (header.first_offset, header.records, self.stream.files.segment(name));
            tracing::error!(stream, offset, messages, path = %path.display(), position, "stream chunk is corrupt; consumers on this node skip it");
        }
        self.place.as_mut().expect("the segment was located earlier").position = position + header.chunk_bytes();
        self.next_offset = header.next_offset();
        Ok((is_wanted && !is_corrupt).then_some(ChunkRef { header, file, position: data_at, data }))
    }

    /// The next chunk starts at a later offset than expected. Returns `false` if the reader waits for a repair instead of skipping the gap.
    fn skip_to(&mut self, offset: u64) -> io::Result<bool> {
        let (stream, wanted) = (self.stream.id, self.next_offset);
        if self.stream.view.lock().first_offset() > wanted {
            tracing::info!(
                stream,
                requested_offset = wanted,
                offset,
                "stream consumer fell behind retention; resuming at the oldest retained message"
            );
        } else if self.await_repair() {
            return Ok(false);
        } else {
            self.fail_if_repairable()?;
            let messages = offset - wanted;
            tracing::error!(
                stream,
                offset = wanted,
                messages,
                "stream messages are missing on this node; consumers skip them"
            );
        }
        self.next_offset = offset;
        Ok(true)
    }

    /// Continues with the next chunk that can be located, or with the next segment.
    fn skip_corrupt_header(&mut self, file: &TolerantReader) -> io::Result<()> {
        let Place { segment, position, .. } = self.place.as_mut().expect("the reader has a position");
        let (files, from) = (&self.stream.files, *position);
        let next = segment::place_after(files, segment, file, from, self.next_offset)?;
        *position = next.map_or(segment.bytes, |next| next.position);
        let (stream, path, bytes) = (self.stream.id, files.segment(segment.name), *position - from);
        self.fail_if_unreadable(file)?;
        tracing::error!(stream, path = %path.display(), position = from, bytes, "stream chunk header is corrupt; consumers on this node skip the unreadable data");
        Ok(())
    }

    /// Ready when there is more to read, or the stream was deleted.
    pub fn poll_readable(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let mut view = self.stream.view.lock();
        let is_within = self.place.as_ref().is_some_and(|place| place.position < place.segment.bytes);
        let has_more = is_within || next_segment(&view, self.place.as_ref(), self.next_offset).is_some();
        if view.is_deleted || view.is_closed || has_more && !self.is_repair_pending() {
            return Poll::Ready(());
        }
        let waits =
            self.waits.as_ref().is_some_and(|(since, waker)| *since == view.wakes && waker.will_wake(context.waker()));
        if !waits {
            let waker = Arc::new(context.waker().clone());
            view.add_waiting(&waker);
            self.waits = Some((view.wakes, waker));
        }
        Poll::Pending
    }

    /// Whether what comes next was written so recently that the system has it in memory: reading it waits for no disk.
    #[must_use]
    pub fn is_near_end(&self) -> bool {
        self.lags_less_than(IN_MEMORY_BYTES)
    }

    /// Whether the reader is known to have less than `bytes` to read. It has nothing while its next segment is missing or being repaired.
    #[must_use]
    pub fn lags_less_than(&self, bytes: u64) -> bool {
        let view = self.stream.view.lock();
        match (&self.place, view.segments.back()) {
            (Some(place), Some(last)) if place.segment.name == last.name => last.bytes - place.position < bytes,
            (place, _) => {
                let is_within = place.as_ref().is_some_and(|place| place.position < place.segment.bytes);
                let has_more = is_within || next_segment(&view, place.as_ref(), self.next_offset).is_some();
                self.next_offset >= view.next_offset || !has_more || self.is_repair_pending()
            }
        }
    }

    /// The id of the last chunk that all may read.
    #[must_use]
    pub fn committed_chunk(&self) -> Option<u64> {
        self.stream.view.lock().last_chunk
    }
}

/// The segment that has more for a reader.
fn next_segment<'a>(view: &'a View, place: Option<&Place>, next_offset: u64) -> Option<&'a Segment> {
    // What came from another node has taken the place of what was here.
    let Some(place) = place.filter(|place| place.segment.name.generation == view.generation) else {
        let behind = view.segments.partition_point(|segment| segment.first_offset() <= next_offset);
        return view.segments.get(behind.saturating_sub(1)).filter(|_| next_offset < view.next_offset);
    };
    let at = view.segments.partition_point(|segment| segment.name < place.segment.name);
    let found = view.segments.get(at)?;
    let has_more = found.name > place.segment.name || found.bytes > place.position;
    if has_more { Some(found) } else { view.segments.get(at + 1) }
}

fn slice_at((at, bytes): &(u64, Bytes), position: u64) -> Bytes {
    let start = position.checked_sub(*at).and_then(|start| usize::try_from(start).ok());
    start.filter(|start| *start < bytes.len()).map_or_else(Bytes::new, |start| bytes.slice(start..))
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Weak;

    use storage::SimFs;

    use super::*;
    use crate::{ChunkBuilder, Settings, State, Streams};

    fn append(stream: &Stream) {
        let mut chunk = ChunkBuilder::default();
        chunk.message(&[&Bytes::from_static(b"message")], b"");
        stream.append(chunk, 0).unwrap();
    }

    /// A stream with three chunks in one unsynced segment, a reader after the first chunk, and the open files of the writer and the reader.
    fn stream_in_use() -> (Streams, Reader, [Weak<dyn File>; 2]) {
        let streams = Streams::open(Arc::new(SimFs::new(1)), Path::new("data/streams")).unwrap();
        let stream = streams.of(7);
        (0..3).for_each(|_| append(&stream));
        let mut reader = stream.reader(OffsetSpec::First, None).unwrap();
        let read = Arc::downgrade(&reader.next_chunk().unwrap().unwrap().file);
        let written = Arc::downgrade(&stream.writer.lock().unsynced[0].1);
        (streams, reader, [written, read])
    }

    #[test]
    fn a_reader_has_nothing_to_read_after_a_catch_up_has_deleted_all_segments() {
        let (streams, ..) = stream_in_use();
        let stream = streams.of(7);
        let reader = stream.reader(OffsetSpec::First, None).unwrap();
        assert!(!reader.is_near_end());
        stream.view.lock().segments.clear();
        assert!(reader.is_near_end());
    }

    fn open_count(files: &[Weak<dyn File>]) -> usize {
        files.iter().filter(|file| file.strong_count() > 0).count()
    }

    fn offsets(reader: &mut Reader) -> Vec<u64> {
        std::iter::from_fn(|| reader.next_chunk().unwrap()).map(|chunk| chunk.header.first_offset).collect()
    }

    #[test]
    fn the_writer_and_an_idle_reader_close_a_replaced_segment() {
        let (streams, mut reader, files) = stream_in_use();
        streams.of(7).replace_segment(Name::default()).unwrap();
        assert_eq!(open_count(&files), 0);
        append(&streams.of(7));
        assert_eq!(offsets(&mut reader), [1, 2, 3]);
    }

    #[test]
    fn the_writer_closes_the_segments_that_a_transfer_replaces() {
        let (streams, _reader, files) = stream_in_use();
        streams.install(7, &[], State { generation: 1, ..State::default() }).unwrap();
        assert_eq!(open_count(&files[..1]), 0);
    }

    #[test]
    fn a_deleted_segment_is_closed_when_its_reader_is_idle() {
        const TIMEOUT: Duration = Duration::from_secs(60);
        let deletions: [fn(&Stream); 2] =
            [|stream| assert_eq!(stream.retain_as_of(0, u64::MAX).unwrap(), 1), |stream| stream.expire_before(3)];
        for delete in deletions {
            let (streams, mut reader, files) = stream_in_use();
            let (stream, start) = (streams.of(7), Instant::now());
            stream.configure(Settings { segment_bytes: 1, max_bytes: Some(1), ..Settings::default() });
            append(&stream);
            streams.close_deleted_segments(start, Duration::ZERO);
            delete(&stream);
            assert_eq!(open_count(&files), 1, "the segment still existed at the check");

            streams.close_deleted_segments(start, TIMEOUT);
            assert_eq!(reader.next_chunk().unwrap().unwrap().header.first_offset, 1);
            streams.close_deleted_segments(start + TIMEOUT, TIMEOUT);
            assert_eq!(open_count(&files), 1, "a read restarts the timeout");

            streams.close_deleted_segments(start + 2 * TIMEOUT, TIMEOUT);
            assert_eq!(open_count(&files), 0);
            assert_eq!(offsets(&mut reader), [3]);
        }
    }
}
