//! Writes messages, sorted, into segment files.

use std::{
    io::IoSlice,
    ops::Deref,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{
    format::{SEGMENT_HEADER_BYTES, SEGMENT_RECORD_BYTES, SegmentHeader, SegmentIndex, SegmentRecord},
    references::{self, Extent, MAX_REFERENCES, Reference, ReferenceCounter},
    segment_path,
};
use crate::{
    error::StorageError,
    fs::{File, FileSystem},
    types::{GroupId, QueueKey, SegmentNumber},
};

/// Written at once.
const BUFFER_BYTES: usize = 1 << 20;

/// A segment that is being written, as `N.new`. Its file is removed unless [`Self::finish`] succeeds.
pub(super) struct SegmentWriter<F: Deref<Target: FileSystem>> {
    fs: F,
    dir: PathBuf,
    node: [u8; 16],
    number: SegmentNumber,
    group: GroupId,
    file: Arc<dyn File>,
    buffer: Vec<u8>,
    /// Where the buffer begins in the file.
    flushed: u64,
    records: u32,
    index: SegmentIndex,
    /// The references of `pending_queue` that are not in a record yet.
    pending: Vec<Reference>,
    pending_queue: QueueKey,
    counter: ReferenceCounter,
    /// The current name of the file, until the segment is durable.
    incomplete: Option<PathBuf>,
}

impl<F: Deref<Target: FileSystem>> Drop for SegmentWriter<F> {
    fn drop(&mut self) {
        // If this fails, the next start removes a file that has not been renamed.
        self.incomplete.iter().for_each(|path| _ = self.fs.remove(path));
    }
}

impl<F: Deref<Target: FileSystem>> SegmentWriter<F> {
    pub(super) fn create(
        fs: F,
        dir: &Path,
        node: [u8; 16],
        number: SegmentNumber,
        group: GroupId,
    ) -> Result<Self, StorageError> {
        let path = unfinished(dir, number);
        let file = crate::fs::create_with_dir(&*fs, &path).map_err(StorageError::io("create", &path))?;
        let buffer = vec![0; SEGMENT_HEADER_BYTES];
        let (index, pending, counter) = Default::default();
        Ok(SegmentWriter {
            fs,
            dir: dir.to_path_buf(),
            node,
            number,
            group,
            file,
            buffer,
            flushed: 0,
            records: 0,
            index,
            pending,
            pending_queue: QueueKey(0),
            counter,
            incomplete: Some(path),
        })
    }

    pub(super) fn number(&self) -> SegmentNumber {
        self.number
    }

    /// Bytes so far.
    pub(super) fn length(&self) -> u64 {
        self.flushed + self.buffer.len() as u64
    }

    /// Adds a message, which must be above the last one in queue and sequence. Returns where its body is.
    pub(super) fn add(&mut self, queue: QueueKey, sequence: u64, body: [&[u8]; 2]) -> Result<Extent, StorageError> {
        self.write_references()?;
        let extent = self.write_record(queue, sequence, body, false)?;
        self.index_message(queue, sequence, extent, extent.length);
        Ok(extent)
    }

    /// Like [`Self::add`], for a message whose body this writer has already written.
    pub(super) fn add_reference(&mut self, queue: QueueKey, sequence: u64, body: Extent) -> Result<(), StorageError> {
        if queue != self.pending_queue || self.pending.len() == MAX_REFERENCES {
            self.write_references()?;
        }
        self.pending_queue = queue;
        self.pending.push(Reference { sequence, body });
        Ok(())
    }

    fn write_references(&mut self) -> Result<(), StorageError> {
        let Some(first) = self.pending.first().map(|first| first.sequence) else { return Ok(()) };
        let (queue, pending) = (self.pending_queue, std::mem::take(&mut self.pending));
        let record = self.write_record(queue, first, [&[], &references::encode(first, &pending)], true)?;
        for Reference { sequence, body } in pending {
            self.index_message(queue, sequence, record, body.length);
            self.counter.add(body);
        }
        Ok(())
    }

    fn write_record(
        &mut self,
        queue: QueueKey,
        sequence: u64,
        body: [&[u8]; 2],
        has_references: bool,
    ) -> Result<Extent, StorageError> {
        let offset = self.length() as u32 + SEGMENT_RECORD_BYTES as u32;
        let start = self.buffer.len();
        self.buffer.extend_from_slice(&[0; SEGMENT_RECORD_BYTES]);
        body.iter().for_each(|part| self.buffer.extend_from_slice(part));
        let (header, body) = self.buffer[start..].split_at_mut(SEGMENT_RECORD_BYTES);
        header.copy_from_slice(&SegmentRecord { queue, sequence, body, has_references }.encode_header(self.number));
        let extent = Extent { offset, length: body.len() as u32 };
        if self.buffer.len() >= BUFFER_BYTES {
            self.flush()?;
        }
        Ok(extent)
    }

    /// Indexes a message of the record that has the body `record`.
    fn index_message(&mut self, queue: QueueKey, sequence: u64, record: Extent, body_bytes: u32) {
        let offset = record.record_offset();
        assert!(self.index.add(queue, sequence, offset, record.end() - offset, body_bytes), "messages come sorted");
        self.records += 1;
    }

    /// Makes the segment durable under its name, and returns its size and index.
    pub(super) fn finish(mut self) -> Result<(u64, SegmentIndex), StorageError> {
        self.write_references()?;
        self.index.sharing = self.counter.sharing();
        let records_end = self.length() as u32;
        let index = self.index.encode();
        let header = SegmentHeader {
            node: self.node,
            number: self.number,
            group: self.group,
            records: self.records,
            records_end,
            index_length: index.len() as u32,
            index_crc: crc32c::crc32c(&index),
        };
        self.buffer.extend_from_slice(&index);
        self.flush()?;
        let aside = unfinished(&self.dir, self.number);
        self.file.write_at(&[IoSlice::new(&header.encode())], 0).map_err(StorageError::io("write", &aside))?;
        self.file.sync().map_err(StorageError::io("sync", &aside))?;
        let path = segment_path(&self.dir, self.number);
        self.fs.rename(&aside, &path).map_err(StorageError::io("rename", &aside))?;
        self.incomplete = Some(path);
        self.fs.sync_dir(&self.dir).map_err(StorageError::io("sync", &self.dir))?;
        self.incomplete = None;
        Ok((self.flushed, std::mem::take(&mut self.index)))
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        self.file
            .write_at(&[IoSlice::new(&self.buffer)], self.flushed)
            .map_err(StorageError::io("write", unfinished(&self.dir, self.number)))?;
        self.flushed += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }
}

fn unfinished(dir: &Path, number: SegmentNumber) -> PathBuf {
    segment_path(dir, number).with_extension("new")
}
