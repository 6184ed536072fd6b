//! A stream after a start: as it was when its state was stored. What is behind that comes again from the log.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Waker;

use storage::TolerantReader;

use crate::bad_blocks::Replacement;
use crate::files::Name;
use crate::index::{self, PLACE_BYTES};
use crate::reader::OffsetSpec;
use crate::segment::{self, FIRST_CHUNK, LastChunk, Segment};
use crate::staging::Staged;
use crate::stream::{Stream, Writer};
use crate::streams::Found;
use crate::tracking::State;

/// As the next offset of a stream whose state is lost: it has all that its files have.
const ALL: u64 = u64::MAX;

impl Stream {
    /// Brings a stream to this state, which nobody appends to meanwhile. `found`: the files that there are for it, with their sizes, in order.
    pub(crate) fn restore(&self, found: &[(Name, u64)], state: State) -> io::Result<()> {
        self.restore_before(found, state, Tail::Truncate)
    }

    /// Like [`Self::restore`], for sizes in `found` that include no chunk after `state`. A bad block then cannot hide the end of the
    /// stream, and its segment is left to the repair, which first asks the other replicas for the unreadable chunks.
    pub(crate) fn restore_with_known_end(&self, found: &[(Name, u64)], state: State) -> io::Result<()> {
        self.restore_before(found, state, Tail::TruncateAtKnownEnd)
    }

    /// See [`Streams::keep_found`](crate::Streams::keep_found).
    pub(crate) fn restore_all_chunks(self: &Arc<Self>, found: &[(Name, u64)], stored: State) -> io::Result<()> {
        self.restore(found, State { next_offset: ALL, ..stored.clone() })?;
        let end = self.status().next_offset;
        if end == ALL || end <= stored.next_offset {
            return self.restore(found, stored);
        }
        let mut reader = self.reader(OffsetSpec::Offset(stored.next_offset), None)?;
        let (mut offset, mut last) = (reader.next_offset(), None);
        while let Ok(Some(chunk)) = reader.next_chunk()
            && chunk.header().first_offset == offset
        {
            (offset, last) = (chunk.header().next_offset(), Some(*chunk.header()));
        }
        // If the files have a gap, the whole replay is appended. That duplicates messages, but loses none.
        self.writer.lock().skips_through = last.filter(|_| offset == end);
        Ok(())
    }

    /// Ends the replay that follows [`Streams::keep_found`](crate::Streams::keep_found).
    pub fn end_replay(&self) {
        self.writer.lock().skips_through = None;
    }

    /// Like [`Self::restore`], but the chunks from the end of `state` up to `staged_end` remain staged.
    pub(crate) fn restore_with_staged(&self, found: &[(Name, u64)], state: State, staged_end: u64) -> io::Result<()> {
        let (end, generation) = (state.next_offset, state.generation);
        let is_kept = |(name, _): &&(Name, u64)| name.generation == generation && name.first_offset < staged_end;
        let (kept, others): (Found, Found) = found.iter().partition(is_kept);
        let Some(&(name, bytes)) = kept.last().filter(|_| staged_end > end) else { return self.restore(found, state) };
        let cut = self.cut(&Segment::new(name, bytes), staged_end, Tail::Truncate)?;
        if cut.next_offset <= end || cut.last_chunk.is_none() {
            let sizes =
                found.iter().map(|&(other, size)| (other, if other == name { size.min(cut.end) } else { size }));
            return self.restore(&sizes.collect::<Vec<_>>(), state);
        }
        others.iter().for_each(|(name, _)| self.files.remove(*name));
        let mut segments: Vec<Segment> = kept.iter().map(|(name, bytes)| Segment::new(*name, *bytes)).collect();
        segments
            .last_mut()
            .into_iter()
            .for_each(|last| (last.bytes, last.is_sealed) = (cut.end, cut.has_unreadable_end));
        let own = kept.partition_point(|(name, _)| name.first_offset < end);
        self.restore_before(&kept[..own], state, Tail::Keep)?;
        let (segments, writer) = (segments.split_off(own.saturating_sub(1)), Writer::at(cut.places, cut.indexed_at));
        *self.staged.lock() = Some(Staged { segments, next_offset: cut.next_offset, writer });
        Ok(())
    }

    fn restore_before(&self, found: &[(Name, u64)], state: State, tail: Tail) -> io::Result<()> {
        let State { mut next_offset, generation, tracking } = state;
        let end = next_offset;
        let counts = |name: &Name| name.generation == generation && name.first_offset < end;
        let (kept, others): (Vec<_>, Vec<_>) = found.iter().partition(|(name, _)| counts(name));
        others.iter().for_each(|(name, _)| self.files.remove(*name));
        let later = others.iter().filter(|(name, _)| name.generation == generation);
        let replayed_starts = later.map(|(name, _)| name.first_offset).collect();
        for (name, _) in kept.iter().filter(|(_, bytes)| *bytes == 0) {
            let (stream, path) = (self.id, self.files.segment(*name));
            tracing::error!(stream, offset = name.first_offset, path = %path.display(), "a stream segment is missing or empty");
            self.repairs.report(stream, name.first_offset);
        }
        let mut segments: Vec<Segment> = kept.iter().map(|(name, bytes)| Segment::new(*name, *bytes)).collect();
        let (mut last_chunk, mut places, mut indexed_at) = (None, 0, 0);
        if let Some(last) = segments.last_mut() {
            let cut = self.cut(last, next_offset, tail)?;
            (last_chunk, places, indexed_at) = (cut.last_chunk, cut.places, cut.indexed_at);
            (last.bytes, last.last_chunk) = (cut.end, cut.last_written);
            if next_offset == ALL {
                next_offset = cut.next_offset;
            } else if cut.has_unreadable_end {
                // An append to a bad block would fail.
                last.is_sealed = true;
                let last_chunk = cut.last_chunk.filter(|_| cut.next_offset == next_offset);
                self.repairs.report(self.id, last_chunk.unwrap_or(cut.next_offset));
            } else if cut.next_offset != next_offset {
                let (stream, missing) = (self.id, next_offset.saturating_sub(cut.next_offset));
                let path = self.files.segment(last.name);
                tracing::error!(stream, missing, path = %path.display(), position = cut.end, "end of a stream is corrupt; its messages are lost on this node");
                (last.is_sealed, last.last_chunk) = (true, None);
                self.repairs.report(stream, cut.next_offset);
            }
        }
        let mut writer = self.writer.lock();
        self.forget_unwritten(&mut writer);
        (writer.active, writer.places, writer.indexed_at) = (None, places, indexed_at);
        // The other segments are obsolete, and an open file keeps its disk space.
        writer.unsynced.retain(|(name, _)| segments.iter().any(|segment| segment.name == *name));
        writer.replayed_starts = replayed_starts;
        *self.tracking.lock() = tracking;
        let waiting = {
            let mut view = self.view.lock();
            (view.segments, view.generation) = (segments.into(), generation);
            (view.next_offset, view.last_chunk) = (next_offset, last_chunk);
            view.take_waiting()
        };
        waiting.into_iter().for_each(Waker::wake);
        Ok(())
    }
}

/// What happens to the bytes after the restored end of a segment.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tail {
    Truncate,
    /// Like `Truncate`, but the caller's size of the segment is its end.
    TruncateAtKnownEnd,
    Keep,
}

/// The last segment, up to an offset.
#[derive(Debug, Default)]
struct Cut {
    end: u64,
    next_offset: u64,
    last_chunk: Option<u64>,
    last_written: Option<LastChunk>,
    places: u64,
    indexed_at: u64,
    /// A bad block hides or contains the last chunk, and the file was not replaced.
    has_unreadable_end: bool,
}

impl Stream {
    /// Cuts off what a segment has from an offset on. Only what is behind the last place that its index has before that is looked at.
    ///
    /// Fails with a [`storage::StorageError`] inside if a bad block hides or contains an unknown end, and its data must not be discarded.
    fn cut(&self, last: &Segment, next_offset: u64, tail: Tail) -> io::Result<Cut> {
        let (files, path) = (&self.files, self.files.segment(last.name));
        let reader = match TolerantReader::open_with_retries(&*files.fs, &path, Some(last.bytes)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Cut { end: FIRST_CHUNK, next_offset: last.first_offset(), ..Cut::default() });
            }
            opened => opened?,
        };
        let mut file = Arc::clone(reader.file());
        let (index, mut places) = index::open_or_replace(files, last.name, last.bytes)?;
        places.truncate(places.partition_point(|place| place.first_offset < next_offset));
        let mut cut = Cut::default();
        loop {
            let from = places.last().map_or(FIRST_CHUNK, |place| place.position);
            (cut.next_offset, cut.last_chunk) = (last.first_offset(), None);
            let is_kept = |place: &index::Place| place.first_offset < next_offset;
            let stopped = segment::walk_past_corruption(files, last, &reader, from, is_kept, |position, header| {
                if header.next_offset() > next_offset {
                    return ControlFlow::Break(());
                }
                (cut.next_offset, cut.last_chunk) = (header.next_offset(), Some(header.first_offset));
                cut.last_written = Some(LastChunk { position, timestamp_ms: header.timestamp_ms });
                ControlFlow::Continue(())
            })?;
            cut.end = stopped.position.max(FIRST_CHUNK);
            // An index may know of what never came to the disk.
            if cut.last_chunk.is_some() || places.pop().is_none() {
                break;
            }
        }
        // A truncation or an append makes the file system read the last block, and fails if that block is bad.
        reader.read_at(&mut [0; 1], cut.end - 1)?;
        let ends_in_bad_block = tail != Tail::Keep && reader.bad_block_in(cut.end - 1..cut.end).is_some();
        let mut file_bytes = cut.end;
        if let Some(error) = reader.bad_block().filter(|_| cut.next_offset != next_offset || ends_in_bad_block) {
            if tail == Tail::TruncateAtKnownEnd {
                (cut.end, cut.last_written, cut.has_unreadable_end) = (last.bytes, None, true);
                // The rest of a bad block stays in the file. Readers leave a segment at the first offset of the next one.
                file_bytes = reader.truncatable_size(cut.end)?;
            } else if self.repairs.may_discard_bad_blocks.load(Ordering::Relaxed) {
                match Replacement::begin(files, &self.repairs, last.name, reader, cut.end) {
                    // The file stays unchanged until the repair has space. The stream continues in a new segment.
                    Err(error) if error.kind() == io::ErrorKind::StorageFull && next_offset != ALL => {
                        tracing::warn!(file = %path.display(), %error, "postponed the repair of a stream segment whose end is unreadable");
                        (cut.has_unreadable_end, file_bytes) = (true, u64::MAX);
                    }
                    replacement => file = replacement?.finish_and_quarantine()?,
                }
            } else {
                return Err(io::Error::other(error));
            }
        }
        (cut.places, cut.indexed_at) = (places.len() as u64, places.last().map_or(0, |place| place.position));
        if tail == Tail::Keep {
            return Ok(cut);
        }
        // A failed write can leave bytes after `last.bytes`.
        if file.size()? > file_bytes {
            file.truncate(file_bytes)?;
        }
        index.truncate(cut.places * PLACE_BYTES as u64)?;
        Ok(cut)
    }
}
