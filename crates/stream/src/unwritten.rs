//! Chunks for which there is no space, or no file descriptor, at present.
//!
//! They are committed and in the node's log, so they cannot be refused. They wait in memory, in order, while the node takes no more messages; readers
//! get them when they are written.

use std::io;
use std::ops::Range;
use std::sync::atomic::Ordering;

use rustix::io::Errno;

use crate::chunk::ChunkBuilder;
use crate::reader::OffsetSpec;
use crate::stream::{Settings, Stream, Writer};

/// Most bytes that wait, of all streams. What publishers have on its way, or a start reads again from the log, is less; beyond it the shortage is an error.
const MAX_UNWRITTEN_BYTES: usize = 1 << 30;

/// A chunk with all that decides where and how it is written, so that a second attempt writes over what the first left.
pub(crate) struct Unwritten {
    pub(crate) chunk: ChunkBuilder,
    pub(crate) timestamp_ms: i64,
    pub(crate) settings: Settings,
}

impl Unwritten {
    /// The chunk's offsets if the previous chunk ends at `previous_end`.
    pub(crate) fn offsets(&self, previous_end: u64) -> Range<u64> {
        match &self.chunk.restored {
            Some(restored) => restored.0.first_offset..restored.0.next_offset(),
            None => previous_end..previous_end + u64::from(self.chunk.records()),
        }
    }
}

/// Whether an error passes, and says nothing of what the disk has.
fn is_shortage(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) || is_descriptor_shortage(error)
}

fn is_descriptor_shortage(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

impl Stream {
    /// The offset after all messages that can be older than this time, including corrupt, missing and unwritten ones.
    ///
    /// # Errors
    /// The disk cannot be read.
    pub fn end_before(&self, ms: i64) -> io::Result<u64> {
        Ok(self.resolve_logged(OffsetSpec::Timestamp(ms))?.max(*self.offsets_of_time(ms)?.end()))
    }

    /// Appends a chunk: readers have it when this returns, unless it has to wait for the disk. An empty one is nothing.
    ///
    /// # Errors
    /// The disk has failed, or too much waits for it.
    pub fn append(&self, chunk: ChunkBuilder, timestamp_ms: i64) -> io::Result<()> {
        if chunk.is_empty() {
            return Ok(());
        }
        let mut staged = self.staged.lock();
        self.discard(&mut staged)?;
        let mut writer = self.writer.lock();
        let (bytes, unwritten) = (chunk.data_bytes, Unwritten { chunk, timestamp_ms, settings: self.settings() });
        let written =
            if writer.unwritten.is_empty() { self.write(&mut writer, &unwritten).map(|()| true) } else { Ok(false) };
        if let Ok(true) = written {
            return Ok(());
        }
        // Also after a failure: nothing that follows may take its offsets, and no state may say that it is there.
        writer.unwritten.push_back(unwritten);
        let before = self.unwritten_bytes.fetch_add(bytes, Ordering::Relaxed);
        match written {
            Err(error) if !is_shortage(&error) => return Err(error),
            Err(error) => tracing::warn!(stream = self.id, %error, "stream cannot grow; publishers wait until it can"),
            Ok(_) => {}
        }
        if before > MAX_UNWRITTEN_BYTES { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    /// Whether chunks wait for the disk.
    #[must_use]
    pub fn has_unwritten(&self) -> bool {
        !self.writer.lock().unwritten.is_empty()
    }

    /// As [`Self::resolve`], but includes the unwritten chunks. The result is the same as on a replica that has written them.
    ///
    /// # Errors
    /// The disk cannot be read.
    pub fn resolve_logged(&self, spec: OffsetSpec) -> io::Result<u64> {
        let writer = self.writer.lock();
        let written_end = self.view.lock().next_offset;
        let (mut starts, mut end) = (Vec::new(), written_end);
        for unwritten in &writer.unwritten {
            let offsets = unwritten.offsets(end);
            starts.push((offsets.start, unwritten.timestamp_ms));
            end = offsets.end;
        }
        drop(writer);
        let resolved = self.resolve(spec)?;
        let Some(&(last_chunk, _)) = starts.last() else { return Ok(resolved) };
        Ok(match spec {
            OffsetSpec::Last => last_chunk,
            OffsetSpec::Next => end,
            OffsetSpec::Offset(offset) => resolved.max(offset.min(end)),
            OffsetSpec::Timestamp(ms) if resolved >= written_end => {
                starts.iter().find(|(_, timestamp_ms)| *timestamp_ms >= ms).map_or(end, |(offset, _)| *offset)
            }
            OffsetSpec::First | OffsetSpec::Timestamp(_) => resolved,
        })
    }

    /// The end of the written part of a range. The range must not extend beyond [`Self::logged_end`].
    ///
    /// # Errors
    /// The range starts in an unwritten chunk.
    pub fn readable_end(&self, offsets: Range<u64>) -> io::Result<u64> {
        let written_end = self.view.lock().next_offset;
        if offsets.is_empty() || offsets.start < written_end {
            return Ok(offsets.end.min(written_end.max(offsets.start)));
        }
        Err(io::Error::other(format!(
            "the messages from offset {written_end} on are not written yet, because the node lacks disk space or file descriptors"
        )))
    }

    /// Writes what waits, as far as the disk takes it now.
    ///
    /// # Errors
    /// The disk has failed.
    pub fn write_unwritten(&self) -> io::Result<()> {
        let mut writer = self.writer.lock();
        writer.lacks_descriptor = false;
        while let Some(first) = writer.unwritten.pop_front() {
            if let Err(error) = self.write(&mut writer, &first) {
                writer.unwritten.push_front(first);
                writer.lacks_descriptor = is_descriptor_shortage(&error);
                return if is_shortage(&error) { Ok(()) } else { Err(error) };
            }
            self.unwritten_bytes.fetch_sub(first.chunk.data_bytes, Ordering::Relaxed);
        }
        Ok(())
    }

    /// The stream is deleted, or replaced by another node's copy.
    pub(crate) fn forget_unwritten(&self, writer: &mut Writer) {
        let bytes = writer.unwritten.drain(..).map(|unwritten| unwritten.chunk.data_bytes).sum();
        self.unwritten_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}
