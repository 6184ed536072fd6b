//! Repair of corrupt or missing chunks from another replica.
//!
//! All replicas apply the same log entries, so they have the same chunks at the same offsets. The code that finds corruption reports the offset.
//! A worker takes the report ([`Streams::poll_corrupt`]), locates the defect ([`Stream::find_defect`]), fetches the chunks from another node
//! ([`Stream::intact_chunks`]) and writes them in place ([`Stream::patch`]). Readers wait for the attempt to end ([`Streams::end_repair`]).

use std::collections::BTreeSet;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use storage::{File, TolerantReader};

use crate::chunk::Header;
use crate::files::Name;
use crate::filter_space::{FilterSpace, has_filter};
use crate::segment::{self, FIRST_CHUNK, MAGIC, MAX_HEAD_BYTES, Scanner, Segment};
use crate::stream::Stream;
use crate::streams::Streams;

/// Reports that can wait for the worker. Further corruption is reported again when it is read.
pub(crate) const MAX_PENDING_REPAIRS: usize = 4096;
/// [`Stream::intact_chunks`] adds no chunk beyond this size, so that other traffic between the nodes is not delayed.
const FETCH_BYTES: usize = 1024 * 1024;

/// The pending reports of all streams of a node.
#[derive(Default)]
pub(crate) struct Repairs {
    pending: Mutex<Pending>,
    /// See [`Streams::set_may_discard_bad_blocks`].
    pub(crate) may_discard_bad_blocks: AtomicBool,
    /// See [`Streams::set_alarm_threshold`].
    pub(crate) reserved_bytes: AtomicU64,
}

#[derive(Default)]
struct Pending {
    /// Stream and offset.
    reports: BTreeSet<(u64, u64)>,
    /// The reports whose last attempt has failed, although a replica may have the chunk. Readers must not skip them.
    postponed: BTreeSet<(u64, u64)>,
    /// `None` on a node without peers.
    worker: Option<Waker>,
}

impl Repairs {
    /// Reports an unreadable offset. Returns whether a worker will attempt a repair.
    pub(crate) fn report(&self, stream: u64, offset: u64) -> bool {
        let mut pending = self.pending.lock();
        if pending.reports.len() >= MAX_PENDING_REPAIRS {
            return false;
        }
        pending.reports.insert((stream, offset));
        pending.worker.as_ref().inspect(|worker| worker.wake_by_ref()).is_some()
    }

    /// Whether a later attempt can succeed. That includes a report for which there is no room.
    pub(crate) fn is_postponed(&self, stream: u64, offset: u64) -> bool {
        let pending = self.pending.lock();
        pending.postponed.contains(&(stream, offset))
            || pending.worker.is_some() && pending.reports.len() >= MAX_PENDING_REPAIRS
    }

    pub(crate) fn is_pending(&self, stream: u64, offset: u64) -> bool {
        self.pending.lock().reports.contains(&(stream, offset))
    }
}

/// The place of a corrupt or missing chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Defect {
    segment: Name,
    position: u64,
    /// The first offset of the chunk that belongs there.
    pub offset: u64,
    /// The cause is a bad block, so the chunk may be readable later.
    pub is_unreadable: bool,
}

/// The result of [`Stream::patch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patched {
    /// The defect is repaired.
    Completely,
    /// Some chunks were written or a bad block was found, and the defect continues here.
    UpTo(Defect),
    /// The bytes do not contain a chunk that fits.
    Nothing,
}

/// A segment and the offsets that it must contain.
struct Extent {
    segment: Segment,
    end_offset: u64,
    /// No writer appends to it, so a repair may.
    is_closed: bool,
}

/// What a replica can supply at an offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Supply {
    /// Verified chunks in their on-disk form.
    Chunks {
        /// The chunks.
        bytes: Vec<u8>,
        /// The first chunk is the first of its segment.
        starts_segment: bool,
    },
    /// Retention has deleted the offset. The stream starts at this later one.
    Expired(u64),
    /// The chunk is corrupt or missing. The next chunk that may be intact starts at this offset.
    Corrupt(u64),
    /// The replica has not written the offset yet.
    Unavailable,
}

impl Supply {
    /// Whether the first chunk has the offsets, the timestamp and the data checksum of `header`.
    #[must_use]
    pub fn starts_with(&self, header: &Header) -> bool {
        let Self::Chunks { bytes, .. } = self else { return false };
        let identity = |it: &Header| (it.first_offset, it.records, it.timestamp_ms, it.crc32);
        Header::from_disk(bytes).is_some_and(|(first, _)| identity(&first) == identity(header))
    }
}

/// The offset that follows the intact chunks at the start of `chunks`, if there are any.
#[must_use]
pub fn offset_after_chunks(mut chunks: &[u8]) -> Option<u64> {
    std::iter::from_fn(|| take_intact(&mut chunks)).last().map(|(header, _)| header.next_offset())
}

impl Streams {
    /// Requests the repair of the chunk at an offset.
    pub fn request_repair(&self, stream: u64, offset: u64) {
        self.repairs.report(stream, offset);
    }

    /// The stream and offset of a pending report. It stays pending until [`Self::end_repair`]. After the first call, readers wait for repairs.
    pub fn poll_corrupt(&self, context: &mut Context<'_>) -> Poll<(u64, u64)> {
        let mut pending = self.repairs.pending.lock();
        pending.worker = Some(context.waker().clone());
        pending.reports.first().copied().map_or(Poll::Pending, Poll::Ready)
    }

    /// Records whether the current attempt has failed for a temporary reason. Returns whether that differs from the previous attempt.
    pub fn set_repair_postponed(&self, stream: u64, offset: u64, is_postponed: bool) -> bool {
        let postponed = &mut self.repairs.pending.lock().postponed;
        if is_postponed { postponed.insert((stream, offset)) } else { postponed.remove(&(stream, offset)) }
    }

    /// Ends a repair attempt, successful or not, and wakes the readers that wait for it.
    pub fn end_repair(&self, stream: u64, offset: u64) {
        self.repairs.pending.lock().reports.remove(&(stream, offset));
        if let Some(stream) = self.find(stream) {
            let waiting = stream.view.lock().take_waiting();
            waiting.into_iter().for_each(Waker::wake);
        }
    }
}

impl Stream {
    fn extent_of(&self, offset: u64) -> Option<Extent> {
        let view = self.view.lock();
        let after = view.segments.partition_point(|segment| segment.first_offset() <= offset);
        let segment = view.segments.get(after.checked_sub(1)?).filter(|_| offset < view.next_offset)?.clone();
        let next = view.segments.get(after).map(Segment::first_offset);
        Some(Extent {
            end_offset: next.unwrap_or(view.next_offset),
            is_closed: next.is_some() || segment.is_sealed,
            segment,
        })
    }

    /// Verified chunks from `offset` on, in their on-disk form. Empty if this replica has no intact chunk that starts there.
    ///
    /// # Errors
    /// The segment cannot be read.
    pub fn intact_chunks(&self, mut offset: u64) -> io::Result<Vec<u8>> {
        let mut chunks = Vec::new();
        let Some(Extent { segment, end_offset, .. }) = self.extent_of(offset) else { return Ok(chunks) };
        let file = self.files.read_segment(&segment)?;
        let mut position = segment::find_offset(&self.files, &segment, &file, offset)?.position;
        let mut scanner = Scanner::new(&file, segment.bytes);
        while chunks.len() < FETCH_BYTES
            && offset < end_offset
            && let Some((header, chunk)) = scanner.chunk(position)?
            && header.first_offset == offset
            && header.matches(chunk)
        {
            chunks.extend_from_slice(chunk);
            (position, offset) = (position + header.chunk_bytes(), header.next_offset());
        }
        Ok(chunks)
    }

    /// What this replica can supply to another one that needs the chunks from `offset` on.
    ///
    /// It requests no repair. A repair asks the other replicas, so replicas with the same corruption would trigger each other in a loop.
    ///
    /// # Errors
    /// The segment is temporarily unreadable.
    pub fn supply(&self, offset: u64) -> io::Result<Supply> {
        self.supply_or_report_loss(offset, false)
    }

    /// Like [`Self::supply`]. If `is_loss_accepted`, a chunk in a bad block is reported as corrupt.
    ///
    /// # Errors
    /// The segment is temporarily unreadable.
    pub fn supply_or_report_loss(&self, offset: u64, is_loss_accepted: bool) -> io::Result<Supply> {
        let bytes = match self.intact_chunks(offset) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read?,
        };
        let Some(Extent { segment, end_offset, .. }) = self.extent_of(offset) else {
            let first = self.view.lock().first_offset();
            return Ok(if offset < first { Supply::Expired(first) } else { Supply::Unavailable });
        };
        if !bytes.is_empty() {
            return Ok(Supply::Chunks { bytes, starts_segment: segment.first_offset() == offset });
        }
        let Some(defect) = self.find_defect(offset)? else {
            // The chunk was written or repaired after the read above.
            return Ok(Supply::Unavailable);
        };
        if defect.is_unreadable && !is_loss_accepted {
            // From a replica that is catching up, any response would mean that it has no copy.
            return Err(io::Error::other("the disk cannot read the chunk"));
        }
        Ok(Supply::Corrupt(self.chunk_after(&segment, offset).unwrap_or(end_offset).min(end_offset)))
    }

    /// The offsets that bad blocks hide in the segment of `offset`. [`Self::patch`] gives up this replica's copy of all of them.
    ///
    /// # Errors
    /// The segment cannot be read for another reason.
    pub fn unreadable_offsets(&self, offset: u64) -> io::Result<Vec<Range<u64>>> {
        let mut ranges = Vec::new();
        let Some(Extent { segment, end_offset, .. }) = self.extent_of(offset) else { return Ok(ranges) };
        let mut first = segment.first_offset();
        while first < end_offset {
            if let Some(next) = offset_after_chunks(&self.intact_chunks(first)?).filter(|next| *next > first) {
                first = next;
                continue;
            }
            let end = self.chunk_after(&segment, first).unwrap_or(end_offset).clamp(first + 1, end_offset);
            if self.find_defect(first)?.is_some_and(|defect| defect.is_unreadable) {
                ranges.push(first..end);
            }
            first = end;
        }
        Ok(ranges)
    }

    /// Gives up this replica's copy of the [unreadable offsets](Self::unreadable_offsets) in the segment of a defect.
    ///
    /// # Errors
    /// The segment cannot be replaced.
    pub fn discard_unreadable(&self, defect: Defect) -> io::Result<()> {
        self.replace_segment(defect.segment)
    }

    /// The disk space that must be freed before a defect can be repaired. Only a segment with a bad block is copied.
    #[must_use]
    pub fn missing_space(&self, defect: Defect) -> u64 {
        let extent = self.extent_of(defect.offset).filter(|_| defect.is_unreadable);
        extent.map_or(0, |extent| self.repairs.missing_space(&self.files, extent.segment.bytes))
    }

    /// The first offset of the next chunk in a segment that can be located after the corrupt chunk at `offset`.
    fn chunk_after(&self, segment: &Segment, offset: u64) -> Option<u64> {
        let file = self.files.read_segment(segment).ok()?;
        let position = segment::find_offset(&self.files, segment, &file, offset).ok()?.position;
        match Scanner::new(&file, segment.bytes).chunk(position).ok()? {
            Some((header, _)) => Some(header.next_offset()).filter(|next| *next > offset),
            None => segment::place_after(&self.files, segment, &file, position, offset)
                .ok()?
                .map(|place| place.first_offset),
        }
    }

    /// The defect that makes `offset` unreadable, if there is one.
    ///
    /// # Errors
    /// The segment cannot be read.
    pub fn find_defect(&self, offset: u64) -> io::Result<Option<Defect>> {
        let Some(Extent { segment, .. }) = self.extent_of(offset) else { return Ok(None) };
        let mut at = Defect {
            segment: segment.name,
            position: FIRST_CHUNK,
            offset: segment.first_offset(),
            is_unreadable: false,
        };
        let file = match self.files.read_segment(&segment) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Some(at)),
            opened => opened?,
        };
        if let Some(place) = segment::last_place(&self.files, &segment, |place| place.first_offset <= offset) {
            (at.position, at.offset) = (place.position, place.first_offset);
        }
        let mut scanner = Scanner::new(&file, segment.bytes);
        loop {
            let Some((header, chunk)) = scanner.chunk(at.position)? else {
                // An earlier chunk that no replica can supply must not prevent the repair of this one.
                let next = segment::place_after(&self.files, &segment, &file, at.position, at.offset)?;
                let Some(next) = next.filter(|next| next.first_offset <= offset) else { break };
                (at.position, at.offset) = (next.position, next.first_offset);
                continue;
            };
            if header.first_offset != at.offset {
                break;
            }
            if header.next_offset() > offset {
                if header.matches(chunk) {
                    return Ok(None);
                }
                break;
            }
            (at.position, at.offset) = (at.position + header.chunk_bytes(), header.next_offset());
        }
        // The scanner stops at the end of a sealed segment, where a bad block can hide the next header.
        file.read_at(&mut [0; MAX_HEAD_BYTES], at.position)?;
        Ok(Some(Defect { is_unreadable: file.bad_block().is_some(), ..at }))
    }

    /// Overwrites a defect with chunks from another replica, up to the next intact chunk. Each chunk is verified first.
    ///
    /// # Errors
    /// The segment cannot be read or written.
    pub fn patch(&self, defect: Defect, mut chunks: &[u8]) -> io::Result<Patched> {
        if take_intact(&mut &chunks[..]).is_none() {
            return Ok(Patched::Nothing);
        }
        if defect.is_unreadable {
            self.replace_segment(defect.segment)?;
        }
        let file = self.open_or_recreate(defect.segment)?;
        let extent = self.extent_of(defect.offset).filter(|extent| extent.segment.name == defect.segment);
        // Retention has deleted the segment, or a snapshot has replaced it.
        let (Some(file), Some(Extent { segment, end_offset, is_closed })) = (file, extent) else {
            return Ok(Patched::Completely);
        };
        let reader = TolerantReader::new(Arc::clone(&file), &self.files.segment(segment.name));
        let (mut at, mut scanner) = (Defect { is_unreadable: false, ..defect }, Scanner::new(&reader, segment.bytes));
        let (mut measured_until, mut space, mut last_written) = (0, None, None);
        let patched = loop {
            let local = scanner.chunk(at.position)?;
            let is_intact = |(local, chunk): (Header, &[u8])| local.first_offset == at.offset && local.matches(chunk);
            if at.offset >= end_offset || local.is_some_and(is_intact) {
                break Patched::Completely;
            }
            let local = local.map(|(header, _)| header);
            // A write may not fix a bad block, so the file must be replaced. The search for the defect may not have read this far.
            match reader.bad_block() {
                Some(error) if defect.is_unreadable => return Err(io::Error::other(error)),
                Some(_) => break Patched::UpTo(Defect { is_unreadable: true, ..at }),
                None => {}
            }
            if at.offset >= measured_until {
                space = None;
                if local.is_none() {
                    // A closed segment can have been truncated, so its size does not tell where its last chunk ends.
                    let last = (!is_closed).then_some((end_offset, segment.bytes));
                    let next = if has_filter(chunks) { self.next_intact_chunk(&segment, at)?.or(last) } else { None };
                    measured_until = next.map_or(end_offset, |(offset, _)| offset);
                    space = next
                        .and_then(|(offset, end)| FilterSpace::measure(chunks, offset, end.checked_sub(at.position)?));
                }
            }
            let is_wanted =
                |(header, _): &(Header, &[u8])| header.first_offset == at.offset && header.next_offset() <= end_offset;
            let fitted = take_intact(&mut chunks).filter(is_wanted).map(|(header, chunk)| {
                let known = local.map(|local| local.filter_bytes);
                let filter_bytes = match &mut space {
                    Some(space) if header.filter_bytes > 0 => space.take(known),
                    _ => known.unwrap_or(header.filter_bytes),
                };
                header.with_filter_bytes(chunk, filter_bytes)
            });
            // A chunk of another length would overwrite its neighbour.
            let fits = |(header, _): &(Header, _)| {
                local.is_none_or(|local| (local.first_offset, local.data_bytes) == (at.offset, header.data_bytes))
                    && (is_closed || at.position + header.chunk_bytes() <= segment.bytes)
            };
            let Some((header, chunk)) = fitted.filter(fits) else {
                break if at.offset == defect.offset { Patched::Nothing } else { Patched::UpTo(at) };
            };
            file.write_at(&[IoSlice::new(&chunk)], at.position)?;
            last_written = Some(header.first_offset);
            (at.position, at.offset) = (at.position + header.chunk_bytes(), header.next_offset());
        };
        file.sync()?;
        let mut view = self.view.lock();
        if let Some(grown) = view.segments.iter_mut().find(|it| it.name == at.segment && it.bytes < at.position) {
            (grown.bytes, grown.last_chunk) = (at.position, None);
        }
        view.last_chunk = view.last_chunk.max(last_written.filter(|_| at.offset == view.next_offset));
        drop(view);
        if is_closed && at.offset >= end_offset {
            self.index_if_missing(&Segment::new(at.segment, at.position), &reader)?;
        }
        Ok(patched)
    }

    /// The offset and position of the first known chunk after a corrupt header.
    fn next_intact_chunk(&self, segment: &Segment, at: Defect) -> io::Result<Option<(u64, u64)>> {
        let file = self.files.read_segment(segment)?;
        let next = segment::place_after(&self.files, segment, &file, at.position, at.offset)?;
        Ok(next.map(|place| (place.first_offset, place.position)))
    }

    /// Rebuilds an index that was lost with its segment. Every seek would otherwise scan the segment.
    fn index_if_missing(&self, segment: &Segment, reader: &TolerantReader) -> io::Result<()> {
        // Retention takes this lock before it removes a file.
        let writer = self.writer.lock();
        if !self.view.lock().has(segment.name) {
            return Ok(());
        }
        let index = match self.files.fs.create(&self.files.index(segment.name)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
            created => created?,
        };
        drop(writer);
        segment::verify_and_index(segment, reader, &*index)?;
        index.sync()
    }

    /// `None`: the segment is no longer part of the stream.
    fn open_or_recreate(&self, name: Name) -> io::Result<Option<Arc<dyn File>>> {
        // Retention takes this lock before it removes a file, so it cannot miss the new one.
        let mut writer = self.writer.lock();
        if !self.view.lock().has(name) {
            return Ok(None);
        }
        let path = self.files.segment(name);
        match self.files.fs.open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let file = self.files.create(&path)?;
                file.write_at(&[IoSlice::new(&MAGIC)], 0)?;
                // The writer may still have the removed file open.
                writer.active = None;
                Ok(Some(file))
            }
            opened => opened.map(Some),
        }
    }
}

/// Takes the first chunk off `chunks` if it is complete and matches its checksums.
pub(crate) fn take_intact<'a>(chunks: &mut &'a [u8]) -> Option<(Header, &'a [u8])> {
    let (header, _) = Header::from_disk(chunks)?;
    let (chunk, rest) = chunks.split_at_checked(usize::try_from(header.chunk_bytes()).ok()?)?;
    *chunks = rest;
    header.matches(chunk).then_some((header, chunk))
}
