//! A temporary file for a buffer that would take too much memory, such as an incomplete message or a large HTTP response.

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use storage::FileSystem;
use storage::fs::File;

use crate::spill::SPILL;

static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);

/// A file in the spill directory. It is not synced. It is deleted with this value, or at startup.
pub(crate) struct TemporaryFile {
    fs: Arc<dyn FileSystem>,
    path: PathBuf,
    is_created: AtomicBool,
}

impl TemporaryFile {
    /// The first write creates the file.
    pub(crate) fn new(fs: &Arc<dyn FileSystem>, data_dir: &Path) -> Self {
        let path = data_dir.join(SPILL).join(format!("{}.spool", NEXT_NUMBER.fetch_add(1, Ordering::Relaxed)));
        Self { fs: Arc::clone(fs), path, is_created: AtomicBool::new(false) }
    }

    pub(crate) fn open(&self) -> io::Result<Arc<dyn File>> {
        if self.is_created.load(Ordering::Relaxed) {
            return self.fs.open(&self.path);
        }
        self.fs.create_dir(self.path.parent().expect("the path is in the spill directory"))?;
        self.fs.create(&self.path).inspect(|_| self.is_created.store(true, Ordering::Relaxed))
    }

    /// Opens the file unless `descriptor` has it open.
    fn open_in<'a>(&self, descriptor: &'a mut Option<Arc<dyn File>>) -> io::Result<&'a dyn File> {
        let file = descriptor.take().map_or_else(|| self.open(), Ok)?;
        Ok(&**descriptor.insert(file))
    }

    /// Writes at `end`, which is the length of the file. After `false`, the file is unchanged and the error is logged.
    pub(crate) fn append(&self, descriptor: &mut Option<Arc<dyn File>>, bytes: &[u8], end: u64) -> bool {
        let written = self.open_in(descriptor).and_then(|file| file.write_at(&[IoSlice::new(bytes)], end));
        if let Err(error) = &written {
            tracing::error!(path = %self.path.display(), %error, "cannot write a temporary file; its data remains in memory");
            // The part that was written must not take the space that the log needs.
            descriptor.iter().for_each(|file| _ = file.truncate(end));
        }
        written.is_ok()
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        if *self.is_created.get_mut() {
            // After a failure, the next start deletes the file.
            let _ = self.fs.remove(&self.path);
        }
    }
}

impl fmt::Debug for TemporaryFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}

pub(crate) fn corrupt() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the temporary file is corrupt")
}

/// Bytes in a temporary file that are appended and then read once, in order.
pub struct Spool {
    file: TemporaryFile,
    descriptor: Option<Arc<dyn File>>,
    written: Progress,
    read: Progress,
    /// The value of `written` after each append that is not completely read.
    block_ends: VecDeque<Progress>,
    /// A write has failed, and no further one is tried.
    has_failed: bool,
}

/// The length and CRC32C of a prefix of the file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Progress {
    bytes: usize,
    crc: u32,
}

impl Progress {
    fn add(&mut self, bytes: &[u8]) {
        (self.bytes, self.crc) = (self.bytes + bytes.len(), crc32c::crc32c_append(self.crc, bytes));
    }
}

impl Spool {
    /// An empty spool in a data directory. The first write creates its file.
    pub fn new(fs: &Arc<dyn FileSystem>, data_dir: &Path) -> Self {
        let (written, read, block_ends) = Default::default();
        Self { file: TemporaryFile::new(fs, data_dir), descriptor: None, written, read, block_ends, has_failed: false }
    }

    /// The number of bytes that are written and not read yet.
    #[must_use]
    pub fn unread_bytes(&self) -> usize {
        self.written.bytes - self.read.bytes
    }

    /// Appends bytes. After `false`, the contents are unchanged, and the caller must keep the bytes.
    #[must_use]
    pub fn append(&mut self, bytes: &[u8]) -> bool {
        self.has_failed = self.has_failed || !self.file.append(&mut self.descriptor, bytes, self.written.bytes as u64);
        if !self.has_failed {
            self.written.add(bytes);
            self.block_ends.push_back(self.written);
        }
        !self.has_failed
    }

    /// Closes the file descriptor until the next write or read.
    pub fn close(&mut self) {
        self.descriptor = None;
    }

    /// Fills `buffer`, which must not exceed [`Spool::unread_bytes`]. A read that ends where an append ended verifies the checksum of
    /// all bytes so far.
    ///
    /// # Errors
    /// The file is unreadable or corrupt.
    pub fn read(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        if buffer.is_empty() {
            return Ok(());
        }
        let length = self.file.open_in(&mut self.descriptor)?.read_at(buffer, self.read.bytes as u64)?;
        self.read.add(buffer);
        let passed = self.block_ends.partition_point(|end| end.bytes <= self.read.bytes);
        let end = self.block_ends.drain(..passed).next_back().filter(|end| end.bytes == self.read.bytes);
        if length < buffer.len() || end.is_some_and(|end| end != self.read) {
            return Err(corrupt());
        }
        Ok(())
    }
}

impl fmt::Debug for Spool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Spool").field("file", &self.file).field("written", &self.written).finish_non_exhaustive()
    }
}
