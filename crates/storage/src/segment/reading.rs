//! Reading messages from segments: one by its place, or a queue's in order. Files are opened for each call, so that
//! thousands of segments need no open files and a deleted one frees its space at once.

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;

use super::{
    Segments, Shared,
    format::{SEGMENT_RECORD_BYTES, SegmentRecord},
    segment_path,
};
use crate::{
    error::StorageError,
    fs::{File, read_up_to},
    types::{FileId, FileKind, GroupId, Location, QueueKey, SegmentNumber},
};

/// Read at once by a reader in order: what it gets ahead.
const READ_AHEAD_BYTES: usize = 256 << 10;

/// A message as read from a segment. The body is a slice of what was read at once: copy what is kept long.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// Its queue.
    pub queue: QueueKey,
    /// Its sequence.
    pub sequence: u64,
    /// As the queue stored it.
    pub body: Bytes,
    /// Where the body lies.
    pub location: Location,
}

impl Segments {
    /// The message whose body lies at a place.
    ///
    /// # Errors
    /// `Gone` if the segment was rewritten or deleted: find the message by queue and sequence. `Damaged` if its checksum
    /// does not fit.
    pub fn read(&self, location: Location) -> Result<Message, StorageError> {
        let gone = || StorageError::Gone { what: format!("{:?}", location.file) };
        let FileKind::Segment(segment) = location.file.kind() else { return Err(gone()) };
        let start = location.offset.checked_sub(SEGMENT_RECORD_BYTES as u32).ok_or_else(gone)?;
        let end = u32::try_from(location.end()).map_err(|_| gone())?;
        let mut cursor = self.shared.cursor(segment, start, end)?;
        let message = cursor.next()?.ok_or_else(gone)?;
        if message.location == location { Ok(message) } else { Err(gone()) }
    }

    /// Reads the messages of a queue in `sequences` from one segment, including dead ones. Corrupt records are skipped,
    /// and the first such error is returned with the intact messages.
    ///
    /// # Errors
    /// `Gone` if the segment was deleted or rewritten. `Damaged` if its file is missing. `Io` if it is temporarily unreadable.
    pub fn read_range(
        &self,
        segment: SegmentNumber,
        queue: QueueKey,
        sequences: std::ops::Range<u64>,
    ) -> Result<(Vec<Message>, Option<StorageError>), StorageError> {
        let cursor = self.shared.cursor_at(segment, queue, sequences.start);
        let cursor = cursor.map_err(|error| self.shared.missing_if_known(segment, error))?;
        let mut cursor = cursor.ok_or_else(|| StorageError::Gone { what: format!("segment {segment}") })?;
        let (mut found, mut corruption) = (Vec::new(), None);
        loop {
            match self.shared.next_intact(&mut cursor, &mut corruption)? {
                Some(message) if message.sequence < sequences.start => {}
                Some(message) if message.sequence < sequences.end => {
                    let is_last = message.sequence + 1 == sequences.end;
                    found.push(message);
                    if is_last {
                        return Ok((found, corruption));
                    }
                }
                _ => return Ok((found, corruption)),
            }
        }
    }

    /// Whether a message was damaged and left out, here or when a segment was rewritten, since the start.
    #[must_use]
    pub fn has_lost(&self) -> bool {
        self.shared.has_lost.load(Ordering::Relaxed)
    }

    /// Where a message lies, if it is in a segment.
    pub fn find(&self, group: GroupId, queue: QueueKey, sequence: u64) -> Result<Option<Location>, StorageError> {
        let found = self.read_queue(group, queue, sequence, 0)?;
        Ok(found.first().filter(|message| message.sequence == sequence).map(|message| message.location))
    }

    /// A queue's messages in order, from a sequence on (or the next one there is), dead ones included, as long as the bodies
    /// stay within `max_bytes`, but at least one. One whose checksum does not fit is reported and left out.
    pub fn read_queue(
        &self,
        group: GroupId,
        queue: QueueKey,
        from: u64,
        max_bytes: u64,
    ) -> Result<Vec<Message>, StorageError> {
        let runs = self.runs(group, queue);
        let mut runs = runs.iter().filter(|run| run.last >= from).peekable();
        // Runs may overlap, so those that have begun are merged by sequence.
        let mut begun: Vec<(Message, Cursor)> = Vec::new();
        let mut found: Vec<Message> = Vec::new();
        let mut bytes = 0;
        loop {
            let lowest = begun.iter().map(|(message, _)| message.sequence).min();
            while let Some(run) = runs.next_if(|run| lowest.is_none_or(|lowest| run.first <= lowest)) {
                let Some(mut cursor) = self.shared.cursor_at(run.segment, queue, from)? else { continue };
                if let Some(message) = self.shared.next_good_from(&mut cursor, from)? {
                    begun.push((message, cursor));
                }
                if lowest.is_none() {
                    break;
                }
            }
            let Some(at) = (0..begun.len()).min_by_key(|&at| begun[at].0.sequence) else {
                if runs.peek().is_none() { return Ok(found) } else { continue }
            };
            if runs.peek().is_some_and(|run| run.first <= begun[at].0.sequence) {
                continue;
            }
            let (message, mut cursor) = begun.swap_remove(at);
            bytes += message.body.len() as u64;
            if bytes > max_bytes && !found.is_empty() {
                return Ok(found);
            }
            if let Some(next) = self.shared.next_good(&mut cursor)? {
                begun.push((next, cursor));
            }
            // A crash may have left a message in two segments.
            if found.last().is_none_or(|last| last.sequence < message.sequence) {
                found.push(message);
            }
        }
    }
}

/// Reads the records of a run one after the other, many at once from disk.
pub(super) struct Cursor {
    segment: SegmentNumber,
    file: Arc<dyn File>,
    path: std::path::PathBuf,
    /// Offset of the next record, and where the last one ends.
    pub(super) offset: u32,
    pub(super) end: u32,
    buffer: Bytes,
    buffer_start: u32,
}

impl Cursor {
    /// The next record.
    pub(super) fn next(&mut self) -> Result<Option<Message>, StorageError> {
        if self.offset >= self.end {
            return Ok(None);
        }
        self.fill(SEGMENT_RECORD_BYTES)?;
        let at = (self.offset - self.buffer_start) as usize;
        let length = self.buffer[at..].first_chunk().map_or(0, |length| u32::from_le_bytes(*length) as usize);
        self.fill(SEGMENT_RECORD_BYTES.saturating_add(length))?;
        let at = (self.offset - self.buffer_start) as usize;
        let Ok(SegmentRecord { queue, sequence, body }) = SegmentRecord::decode(&self.buffer[at..], self.segment)
        else {
            return Err(StorageError::damaged(&self.path, u64::from(self.offset), "a message is unreadable"));
        };
        let body = self.buffer.slice_ref(body);
        let start = self.offset + SEGMENT_RECORD_BYTES as u32;
        let location = Location { file: FileId::segment(self.segment), offset: start, length: body.len() as u32 };
        self.offset = start + location.length;
        Ok(Some(Message { queue, sequence, body, location }))
    }

    /// Where the next record begins if the length of the one at the offset is good.
    fn behind(&self) -> Option<u32> {
        let at = (self.offset - self.buffer_start) as usize;
        let length = u32::from_le_bytes(*self.buffer.get(at..)?.first_chunk()?);
        let behind = self.offset.checked_add(SEGMENT_RECORD_BYTES as u32)?.checked_add(length)?;
        (behind <= self.end).then_some(behind)
    }

    /// Has so many bytes from the offset on in the buffer, as far as the run goes.
    fn fill(&mut self, length: usize) -> Result<(), StorageError> {
        let have = (self.buffer_start as usize + self.buffer.len()).saturating_sub(self.offset as usize);
        let rest = (self.end - self.offset) as usize;
        if self.offset >= self.buffer_start && have >= length.min(rest) {
            return Ok(());
        }
        let length = length.max(READ_AHEAD_BYTES).min(rest);
        let bytes = read_up_to(&*self.file, u64::from(self.offset), length);
        self.buffer = bytes.map_err(StorageError::io("read", &self.path))?.into();
        self.buffer_start = self.offset;
        Ok(())
    }
}

impl Shared {
    /// The next record that is good. A bad one is reported; those behind it are found by its length, or from the next point of the
    /// index on, at most [`super::format::POINT_SPACING`] bytes later.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(super) fn next_good(&self, cursor: &mut Cursor) -> Result<Option<Message>, StorageError> {
        let mut corruption = None;
        let next = self.next_intact(cursor, &mut corruption);
        if let Some(error) = corruption {
            self.has_lost.store(true, Ordering::Relaxed);
            tracing::error!(%error, resumed_at_offset = cursor.offset, "messages in a segment are unreadable and are lost on this node");
        }
        next
    }

    /// The next intact record. If corrupt records were skipped, `corruption` holds the first error afterwards.
    fn next_intact(
        &self,
        cursor: &mut Cursor,
        corruption: &mut Option<StorageError>,
    ) -> Result<Option<Message>, StorageError> {
        match cursor.next() {
            Err(error @ StorageError::Damaged(_)) => _ = corruption.get_or_insert(error),
            other => return other,
        }
        self.mark_corrupt(cursor.segment);
        let (mut at, mut behind) = (cursor.offset, cursor.behind());
        loop {
            cursor.offset = behind.take().unwrap_or_else(|| {
                at = self.point_after(cursor.segment, at).map_or(cursor.end, |point| point.min(cursor.end));
                at
            });
            match cursor.next() {
                Err(StorageError::Damaged(_)) => {}
                other => return other,
            }
        }
    }

    fn next_good_from(&self, cursor: &mut Cursor, sequence: u64) -> Result<Option<Message>, StorageError> {
        while let Some(message) = self.next_good(cursor)? {
            if message.sequence >= sequence {
                return Ok(Some(message));
            }
        }
        Ok(None)
    }

    /// The next offset in a segment at which a record is known to begin.
    fn point_after(&self, segment: SegmentNumber, offset: u32) -> Option<u32> {
        let state = self.state.read();
        let runs = &state.segments.get(&segment)?.runs;
        let first = runs.partition_point(|known| known.end <= offset);
        let points = runs.get(first..)?.iter().flat_map(|known| &known.points);
        points.map(|&(_, point)| point).find(|&point| point > offset)
    }

    fn cursor(&self, segment: SegmentNumber, offset: u32, end: u32) -> Result<Cursor, StorageError> {
        let path = segment_path(&self.dir, segment);
        let file = self.fs.open(&path).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => StorageError::Gone { what: format!("segment {segment}") },
            _ => StorageError::io("open", &path)(error),
        })?;
        Ok(Cursor { segment, file, path, offset, end, buffer: Bytes::new(), buffer_start: offset })
    }

    /// A cursor near a sequence of a queue, at or before it; `None` if the segment has nothing of the queue.
    fn cursor_at(
        &self,
        segment: SegmentNumber,
        queue: QueueKey,
        sequence: u64,
    ) -> Result<Option<Cursor>, StorageError> {
        let place = {
            let state = self.state.read();
            state.segments.get(&segment).and_then(|known| known.run(queue)).map(|run| {
                let next = run.points.partition_point(|&(point, _)| point <= sequence);
                (run.points[next.saturating_sub(1)].1, run.end)
            })
        };
        place.map(|(offset, end)| self.cursor(segment, offset, end)).transpose()
    }

    /// A cursor over all records of a segment.
    pub(super) fn cursor_over(&self, segment: SegmentNumber) -> Result<Option<Cursor>, StorageError> {
        let ends = {
            let state = self.state.read();
            state.segments.get(&segment).map(|known| {
                let start = known.runs.first().map_or(0, |run| run.points[0].1);
                (start, known.runs.last().map_or(0, |run| run.end))
            })
        };
        ends.map(|(start, end)| self.cursor(segment, start, end)).transpose()
    }
}
