//! Reading messages from segments: one by its place, or a queue's in order. Files are opened for each call, so that
//! thousands of segments need no open files and a deleted one frees its space at once.

use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::{
    Segments, Shared,
    cursor::{Cursor, Item},
    format::SEGMENT_RECORD_BYTES,
    segment_path,
};
use crate::{
    error::StorageError,
    types::{FileKind, GroupId, Location, QueueKey, SegmentNumber},
};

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
    /// The message whose body lies at a place. For a shared body, that is the message of the first queue.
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
        let item = cursor.next()?.ok_or_else(gone)?;
        let message = cursor.load(item)?;
        if message.location == location { Ok(message) } else { Err(gone()) }
    }

    /// Reads the messages of a queue in `sequences` from one segment, including dead ones. Corrupt and unreadable records
    /// are skipped, and one such error is returned with the intact messages. `Unreadable` takes precedence.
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
        while let Some(item) = self.shared.next_item(&mut cursor, &mut corruption)?
            && item.sequence < sequences.end
        {
            let is_last = item.sequence + 1 == sequences.end;
            if item.sequence >= sequences.start {
                found.extend(self.shared.load_intact(&mut cursor, item, &mut corruption)?);
                if is_last {
                    break;
                }
            }
        }
        Ok((found, corruption))
    }

    /// The sequence number and the body's location of each message of a queue in `sequences`, including dead ones. It reads no referenced
    /// body, and skips corrupt records. The result is empty if the segment has no shared messages.
    ///
    /// # Errors
    /// The segment is missing or temporarily unreadable.
    pub fn shared_locations(
        &self,
        segment: SegmentNumber,
        queue: QueueKey,
        sequences: std::ops::Range<u64>,
    ) -> Result<Vec<(u64, Location)>, StorageError> {
        let has_shared = self.shared.state.read().segments.get(&segment).is_some_and(|it| !it.sharing.is_empty());
        let cursor = if has_shared { self.shared.cursor_at(segment, queue, sequences.start)? } else { None };
        let Some(mut cursor) = cursor else { return Ok(Vec::new()) };
        let (mut found, mut corruption) = (Vec::new(), None);
        while let Some(item) = self.shared.next_item(&mut cursor, &mut corruption)?
            && item.sequence < sequences.end
        {
            if item.sequence >= sequences.start {
                found.push((item.sequence, cursor.location(item.extent)));
            }
            if item.sequence + 1 == sequences.end {
                break;
            }
        }
        Ok(found)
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
        self.read_runs(group, queue, from, max_bytes, Skipped::Lost)
    }

    /// Like [`Segments::read_queue`], for a caller that repairs the missing messages. It reports no loss.
    pub fn read_intact(
        &self,
        group: GroupId,
        queue: QueueKey,
        from: u64,
        max_bytes: u64,
    ) -> Result<Vec<Message>, StorageError> {
        self.read_runs(group, queue, from, max_bytes, Skipped::Kept)
    }

    fn read_runs(
        &self,
        group: GroupId,
        queue: QueueKey,
        from: u64,
        max_bytes: u64,
        skipped: Skipped,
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
                if let Some(message) = self.shared.next_good_from(&mut cursor, from, skipped)? {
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
            if let Some(next) = self.shared.next_good_from(&mut cursor, from, skipped)? {
                begun.push((next, cursor));
            }
            // A crash may have left a message in two segments.
            if found.last().is_none_or(|last| last.sequence < message.sequence) {
                found.push(message);
            }
        }
    }
}

/// What becomes of the corrupt messages that a read skips.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Skipped {
    /// The caller continues without them.
    Lost,
    /// The caller detects that a live one is missing, and keeps its segment for a repair.
    Kept,
}

impl Shared {
    /// Runs a read that skips corruption, and reports a loss. Fails if it skipped a bad block.
    pub(super) fn skipping_corruption<T>(
        &self,
        cursor: &mut Cursor,
        skipped: Skipped,
        read: impl FnOnce(&mut Cursor, &mut Option<StorageError>) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let mut corruption = None;
        let result = read(cursor, &mut corruption);
        if let Some(error) = corruption {
            if error.is_refusal() {
                return Err(error);
            }
            if skipped == Skipped::Lost {
                self.has_lost.store(true, Ordering::Relaxed);
                tracing::error!(%error, resumed_at_offset = cursor.offset, "messages in a segment are unreadable and are lost on this node");
            }
        }
        result
    }

    /// The message of an item. `None` if its body is corrupt; `corruption` then holds the first error.
    pub(super) fn load_intact(
        &self,
        cursor: &mut Cursor,
        item: Item,
        corruption: &mut Option<StorageError>,
    ) -> Result<Option<Message>, StorageError> {
        match cursor.load(item) {
            Err(error) if error.damage().is_some() => self.note_skipped(cursor.segment, error, corruption),
            other => return other.map(Some),
        }
        Ok(None)
    }

    /// Keeps the first error in `corruption`, unless a later one is a read error.
    fn note_skipped(&self, segment: SegmentNumber, error: StorageError, corruption: &mut Option<StorageError>) {
        self.note_defect(segment, &error);
        if corruption.is_none() || error.is_refusal() {
            *corruption = Some(error);
        }
    }

    /// The next item of an intact record. If corrupt records were skipped, `corruption` holds the first error afterwards.
    ///
    /// The record after a corrupt one is found by that one's length, by a search, or at the next point of the index.
    pub(super) fn next_item(
        &self,
        cursor: &mut Cursor,
        corruption: &mut Option<StorageError>,
    ) -> Result<Option<Item>, StorageError> {
        match cursor.next() {
            Err(error) if error.damage().is_some() => self.note_skipped(cursor.segment, error, corruption),
            other => return other,
        }
        let (mut at, mut behind) = (cursor.offset, cursor.behind());
        loop {
            cursor.offset = match behind.take() {
                Some(behind) => behind,
                None => {
                    let point = self.point_after(cursor.segment, at).map_or(cursor.end, |point| point.min(cursor.end));
                    at = cursor.search(at, point)?.unwrap_or(point);
                    at
                }
            };
            match cursor.next() {
                Err(error) if error.damage().is_some() => self.note_skipped(cursor.segment, error, corruption),
                other => return other,
            }
        }
    }

    /// The next intact message from a sequence number on.
    fn next_good_from(
        &self,
        cursor: &mut Cursor,
        sequence: u64,
        skipped: Skipped,
    ) -> Result<Option<Message>, StorageError> {
        self.skipping_corruption(cursor, skipped, |cursor, corruption| {
            while let Some(item) = self.next_item(cursor, corruption)? {
                if item.sequence >= sequence
                    && let Some(message) = self.load_intact(cursor, item, corruption)?
                {
                    return Ok(Some(message));
                }
            }
            Ok(None)
        })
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
        let file = self.open_file(segment, &path)?;
        Ok(Cursor::new(segment, file, path, offset, end))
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
