//! Replaces a segment that has bad blocks by a copy.
//!
//! In the copy, the chunks of those blocks fail their checksums. A repair then overwrites them, or readers skip them.

use std::io::{self, IoSlice};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use storage::{File, StorageError, TolerantReader};

use crate::files::{Files, Name, cannot_replace};
use crate::repair::Repairs;
use crate::segment::{FIRST_CHUNK, MAGIC};
use crate::stream::Stream;
use crate::streams::Streams;

/// The end of the name of an unfinished copy.
pub(crate) const REPLACEMENT_SUFFIX: &str = ".replacement";
/// The extension of a replaced segment that is kept for the operator. The node neither reads nor deletes that file.
const QUARANTINE_EXTENSION: &str = "damaged";
/// The size of one read and write.
const COPY_BYTES: u64 = 1 << 20;
/// A repair leaves this much space above the threshold of the disk alarm, for the writes between two of its checks.
const MARGIN_BYTES: u64 = 1 << 20;

impl Repairs {
    /// The disk space that must be freed before a copy of this size fits.
    pub(crate) fn missing_space(&self, files: &Files, bytes: u64) -> u64 {
        bytes.saturating_add(self.reserved_bytes.load(Ordering::Relaxed)).saturating_sub(files.free_bytes())
    }
}

/// An unfinished copy of a segment. Dropping it deletes the file.
pub(crate) struct Replacement<'a> {
    files: &'a Files,
    repairs: &'a Repairs,
    name: Name,
    source: TolerantReader,
    path: PathBuf,
    copy: Arc<dyn File>,
    copied: u64,
}

impl<'a> Replacement<'a> {
    /// Copies a segment up to the position `end`. Fails with `StorageFull` before the copy would set the disk alarm.
    pub(crate) fn begin(
        files: &'a Files,
        repairs: &'a Repairs,
        name: Name,
        source: TolerantReader,
        end: u64,
    ) -> io::Result<Self> {
        let path = files.segment(name).with_extension(&REPLACEMENT_SUFFIX[1..]);
        let mut replacement =
            Self { files, repairs, name, source, copy: files.create(&path)?, path, copied: FIRST_CHUNK };
        replacement.copy.write_at(&[IoSlice::new(&MAGIC)], 0)?;
        replacement.copy_up_to(end)?;
        Ok(replacement)
    }

    fn copy_up_to(&mut self, end: u64) -> io::Result<()> {
        let mut buffer = vec![0; end.saturating_sub(self.copied).min(COPY_BYTES) as usize];
        while self.copied < end {
            if let missing @ 1.. = self.repairs.missing_space(self.files, end - self.copied) {
                let text = format!("the copy of a stream segment needs {missing} more bytes of free disk space");
                return Err(io::Error::new(io::ErrorKind::StorageFull, text));
            }
            let length = (end - self.copied).min(COPY_BYTES) as usize;
            let read @ 1.. = self.source.read_at(&mut buffer[..length], self.copied)? else { break };
            self.copy.write_at(&[IoSlice::new(&buffer[..read])], self.copied)?;
            self.copied += read as u64;
        }
        self.copy.sync()
    }

    /// Gives the copy the segment's name, durably, and returns it.
    pub(crate) fn finish(self) -> io::Result<Arc<dyn File>> {
        let path = self.files.segment(self.name);
        self.files.fs.rename(&self.path, &path).map_err(|error| cannot_replace(&path, error))?;
        self.files.sync_dir()?;
        tracing::warn!(file = %path.display(), "replaced a stream segment that has unreadable blocks");
        Ok(Arc::clone(&self.copy))
    }

    /// Like [`Self::finish`], but keeps the original as `*.damaged`. Its read errors may be transient, and it may be the only intact copy.
    ///
    /// A failure between the two renames leaves an index without a segment. The next start reports that segment for repair.
    pub(crate) fn finish_and_quarantine(self) -> io::Result<Arc<dyn File>> {
        let (fs, path) = (&*self.files.fs, self.files.segment(self.name));
        let quarantined = storage::fs::free_name(fs, &path, QUARANTINE_EXTENSION).map_err(io::Error::other)?;
        fs.rename(&path, &quarantined).map_err(|error| cannot_replace(&path, error))?;
        // The new name must be durable before the copy takes the old one.
        self.files.sync_dir()?;
        tracing::error!(
            file = %quarantined.display(),
            "quarantined a stream segment whose end is unreadable; keep it until its repair has succeeded"
        );
        self.finish()
    }
}

impl Drop for Replacement<'_> {
    fn drop(&mut self) {
        // The next start deletes it, too.
        let _ = self.files.fs.remove(&self.path);
    }
}

impl Stream {
    /// Replaces a segment while the stream is in use. Appends wait only for the copy of the newest bytes.
    pub(crate) fn replace_segment(&self, name: Name) -> io::Result<()> {
        let bytes = self.view.lock().segments.iter().find(|it| it.name == name).map(|it| it.bytes);
        let Some(bytes) = bytes else { return Ok(()) };
        let path = self.files.segment(name);
        let source = TolerantReader::open_with_retries(&*self.files.fs, &path, Some(bytes))?;
        let mut replacement = Replacement::begin(&self.files, &self.repairs, name, source, bytes)?;
        // Retention takes the writer's lock before it removes a file, so it cannot miss the new one.
        let (mut staged, mut writer) = (self.staged.lock(), self.writer.lock());
        if !self.view.lock().has(name) {
            return Ok(());
        }
        replacement.copy_up_to(replacement.source.file().size()?)?;
        for writer in staged.iter_mut().map(|staged| &mut staged.writer).chain([&mut *writer]) {
            writer.active = None;
        }
        let copy = replacement.finish()?;
        // An open file keeps its disk space.
        for writer in staged.iter_mut().map(|staged| &mut staged.writer).chain([&mut *writer]) {
            writer.replace(name, &copy);
        }
        drop((staged, writer));
        let replaced: Vec<_> = {
            let mut view = self.view.lock();
            view.replacements += 1;
            view.reader_files().filter(|file| file.name == name).collect()
        };
        replaced.iter().for_each(|file| file.close());
        Ok(())
    }
}

impl Streams {
    /// Sets the free disk space below which the disk alarm is set. A repair waits if its copy would need that space.
    pub fn set_alarm_threshold(&self, bytes: u64) {
        self.repairs.reserved_bytes.store(bytes.saturating_add(MARGIN_BYTES), Ordering::Relaxed);
    }

    /// The free disk space that a repair must leave.
    #[must_use]
    pub fn reserved_bytes(&self) -> u64 {
        self.repairs.reserved_bytes.load(Ordering::Relaxed)
    }

    /// Sets whether restoring a stream may discard its end after a bad block, and quarantine the segment. Otherwise the restore fails.
    pub fn set_may_discard_bad_blocks(&self, may_discard: bool) {
        self.repairs.may_discard_bad_blocks.store(may_discard, Ordering::Relaxed);
    }

    /// Reads all segments, and replaces those with bad blocks. Call it before the streams are restored.
    ///
    /// # Errors
    /// A segment cannot be opened for another reason than a read error, or cannot be replaced.
    pub fn discard_bad_blocks(&self) -> Result<(), StorageError> {
        for (&stream, segments) in self.found.lock().iter() {
            let files = self.files(stream);
            for &(name, bytes) in segments.iter().filter(|(_, bytes)| *bytes > 0) {
                let path = files.segment(name);
                let replace = || {
                    let source = TolerantReader::open_with_retries(&*files.fs, &path, Some(bytes))?;
                    if source.find_bad_blocks()? {
                        Replacement::begin(&files, &self.repairs, name, source, bytes)?.finish()?;
                    }
                    Ok(())
                };
                replace().map_err(StorageError::io("replace", &path))?;
            }
        }
        Ok(())
    }
}
