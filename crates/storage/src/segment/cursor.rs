//! Reads the records of a segment in order, and the bodies that reference records name.

use std::{collections::VecDeque, path::PathBuf, sync::Arc};

use bytes::Bytes;

use super::{
    Message,
    format::{POINT_SPACING, SEGMENT_RECORD_BYTES, SegmentRecord},
    references::{self, Extent, Reference},
};
use crate::{
    bad_blocks::TolerantReader,
    error::StorageError,
    fs::File,
    types::{FileId, Location, QueueKey, SegmentNumber},
};

/// The most bytes of one read, unless a single message is larger.
pub(super) const READ_AHEAD_BYTES: u32 = 256 << 10;
/// A gap of up to this many bytes between two messages is read with them, to save a system call.
pub(super) const GAP_BYTES: u32 = 4 << 10;

/// The most offsets whose checksum a search tests. Each zeroed 4 KiB block has 170 candidates.
const MAX_CANDIDATES: usize = 4096;

/// A message that a cursor has reached. A referenced body is read only when [`Cursor::load`] asks for it.
pub(super) struct Item {
    pub(super) queue: QueueKey,
    pub(super) sequence: u64,
    pub(super) extent: Extent,
    /// `None` for a reference.
    body: Option<Bytes>,
}

/// Bytes of a file that are in memory.
#[derive(Default)]
pub(super) struct Window {
    pub(super) start: u32,
    pub(super) bytes: Bytes,
}

impl Window {
    /// The bytes at an offset of the file, if the window has all of them.
    pub(super) fn get(&self, offset: u32, length: usize) -> Option<&[u8]> {
        self.from(offset)?.get(..length)
    }

    fn from(&self, offset: u32) -> Option<&[u8]> {
        self.bytes.get(offset.checked_sub(self.start)? as usize..)
    }
}

/// Where a read of `start..end` should end, so that it includes the ranges that are needed next as long as they follow closely.
pub(super) fn read_ahead(start: u32, mut end: u32, upcoming: impl Iterator<Item = (u32, u32)>) -> u32 {
    for (next_start, next_end) in upcoming {
        if next_start < end || next_start - end > GAP_BYTES || next_end - start > READ_AHEAD_BYTES {
            break;
        }
        end = next_end;
    }
    end
}

/// A position in a range of records.
pub(super) struct Cursor {
    pub(super) segment: SegmentNumber,
    file: TolerantReader,
    path: PathBuf,
    /// The offset of the next record.
    pub(super) offset: u32,
    /// The end of the last record.
    pub(super) end: u32,
    records: Window,
    /// The remaining messages of the reference record before `offset`, and their queue.
    references: VecDeque<Reference>,
    queue: QueueKey,
    /// The records that references have named last.
    referenced: Window,
}

impl Cursor {
    pub(super) fn new(segment: SegmentNumber, file: Arc<dyn File>, path: PathBuf, offset: u32, end: u32) -> Self {
        let (records, references, referenced) = Default::default();
        let file = TolerantReader::new(file, &path);
        Self { segment, file, path, offset, end, records, references, queue: QueueKey(0), referenced }
    }

    /// The next message. After an error, `offset` is that of the unreadable record.
    pub(super) fn next(&mut self) -> Result<Option<Item>, StorageError> {
        loop {
            if let Some(Reference { sequence, body }) = self.references.pop_front() {
                return Ok(Some(Item { queue: self.queue, sequence, extent: body, body: None }));
            }
            if self.offset >= self.end {
                return Ok(None);
            }
            self.fill(SEGMENT_RECORD_BYTES)?;
            self.fill(self.record_length().unwrap_or(SEGMENT_RECORD_BYTES))?;
            let bytes = self.records.from(self.offset).unwrap_or_default();
            let record = SegmentRecord::decode(bytes, self.segment).map_err(|_| self.unreadable(self.offset))?;
            let SegmentRecord { queue, sequence, body, has_references } = record;
            let extent = Extent { offset: self.offset + SEGMENT_RECORD_BYTES as u32, length: body.len() as u32 };
            if !has_references {
                self.offset = extent.end();
                return Ok(Some(Item { queue, sequence, extent, body: Some(self.records.bytes.slice_ref(body)) }));
            }
            let references =
                references::decode(sequence, body, self.offset).map_err(|_| self.unreadable(self.offset))?;
            (self.references, self.queue, self.offset) = (references.into(), queue, extent.end());
        }
    }

    /// The message with its body, for the item that [`Self::next`] returned last.
    pub(super) fn load(&mut self, item: Item) -> Result<Message, StorageError> {
        let Item { queue, sequence, extent, body } = item;
        let body = body.map_or_else(|| self.read_referenced(extent), Ok)?;
        Ok(Message { queue, sequence, body, location: self.location(extent) })
    }

    pub(super) fn location(&self, extent: Extent) -> Location {
        Location { file: FileId::segment(self.segment), offset: extent.offset, length: extent.length }
    }

    /// Where the next record starts, if the length of the one at the offset is intact.
    pub(super) fn behind(&self) -> Option<u32> {
        self.offset.checked_add(u32::try_from(self.record_length()?).ok()?).filter(|&behind| behind <= self.end)
    }

    /// The first intact record after the corrupt one at `corrupt`, and before the index point `point`.
    ///
    /// A body can contain bytes that look like a record. A candidate therefore counts only if the lengths from it on lead to the point.
    pub(super) fn search(&mut self, corrupt: u32, point: u32) -> Result<Option<u32>, StorageError> {
        // A record that starts later than that has its own point.
        let starts = (point - corrupt).min(POINT_SPACING) as usize;
        let headers = self.read(corrupt, starts + SEGMENT_RECORD_BYTES)?.bytes;
        let mut leads_to_point = vec![false; starts];
        for start in (1..starts).rev() {
            let end = headers.get(start..).and_then(SegmentRecord::length_of).map(|length| start + length);
            leads_to_point[start] =
                end.is_some_and(|end| end == (point - corrupt) as usize || leads_to_point.get(end) == Some(&true));
        }
        for start in (1..starts).filter(|start| leads_to_point[*start]).take(MAX_CANDIDATES) {
            self.offset = corrupt + start as u32;
            self.fill(SEGMENT_RECORD_BYTES)?;
            self.fill(self.record_length().unwrap_or(SEGMENT_RECORD_BYTES))?;
            if SegmentRecord::decode(self.records.from(self.offset).unwrap_or_default(), self.segment).is_ok() {
                return Ok(Some(self.offset));
            }
        }
        Ok(None)
    }

    fn record_length(&self) -> Option<usize> {
        SegmentRecord::length_of(self.records.from(self.offset)?)
    }

    fn read_referenced(&mut self, extent: Extent) -> Result<Bytes, StorageError> {
        let (start, length) = (extent.record_offset(), SEGMENT_RECORD_BYTES + extent.length as usize);
        if self.referenced.get(start, length).is_none() {
            let upcoming = self.references.iter().map(|next| (next.body.record_offset(), next.body.end()));
            self.referenced = self.read(start, (read_ahead(start, extent.end(), upcoming) - start) as usize)?;
        }
        match SegmentRecord::decode(self.referenced.get(start, length).unwrap_or_default(), self.segment) {
            Ok(record) if !record.has_references && record.encoded_length() == length => {
                Ok(self.referenced.bytes.slice_ref(record.body))
            }
            _ => Err(self.unreadable(start)),
        }
    }

    /// Buffers `length` bytes from the offset on, as far as the range goes.
    fn fill(&mut self, length: usize) -> Result<(), StorageError> {
        let rest = (self.end - self.offset) as usize;
        if self.records.get(self.offset, length.min(rest)).is_none() {
            self.records = self.read(self.offset, length.max(READ_AHEAD_BYTES as usize).min(rest))?;
        }
        Ok(())
    }

    fn read(&self, start: u32, length: usize) -> Result<Window, StorageError> {
        Ok(Window { start, bytes: self.file.read_up_to(start.into(), length)?.into() })
    }

    fn unreadable(&self, offset: u32) -> StorageError {
        let corrupt = || StorageError::damaged(&self.path, offset.into(), "a message is unreadable");
        self.file.bad_block().unwrap_or_else(corrupt)
    }
}
