//! A temporary file for a buffer that would take too much memory, such as an incomplete message or a large HTTP response.

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use storage::FileSystem;
use storage::fs::File;

use crate::spill::SPILL;

static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);

/// Bytes that are appended and then read once, in order. The file is not synced. It is deleted with this value, or at startup.
pub struct Spool {
    fs: Arc<dyn FileSystem>,
    path: PathBuf,
    is_created: bool,
    file: Option<Arc<dyn File>>,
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
        let path = data_dir.join(SPILL).join(format!("{}.spool", NEXT_NUMBER.fetch_add(1, Ordering::Relaxed)));
        let (written, read, block_ends) = Default::default();
        Self { fs: Arc::clone(fs), path, is_created: false, file: None, written, read, block_ends, has_failed: false }
    }

    /// The number of bytes that are written and not read yet.
    #[must_use]
    pub fn unread_bytes(&self) -> usize {
        self.written.bytes - self.read.bytes
    }

    /// Appends bytes. After `false`, the contents are unchanged, and the caller must keep the bytes.
    #[must_use]
    pub fn append(&mut self, bytes: &[u8]) -> bool {
        if self.has_failed {
            return false;
        }
        let offset = self.written.bytes as u64;
        match self.open().and_then(|file| file.write_at(&[IoSlice::new(bytes)], offset)) {
            Ok(()) => {
                self.written.add(bytes);
                self.block_ends.push_back(self.written);
            }
            Err(error) => {
                tracing::error!(path = %self.path.display(), %error, "cannot write a temporary file; its data remains in memory");
                // The part that was written must not take the space that the log needs.
                self.file.iter().for_each(|file| _ = file.truncate(offset));
                self.has_failed = true;
            }
        }
        !self.has_failed
    }

    /// Closes the file descriptor until the next write or read.
    pub fn close(&mut self) {
        self.file = None;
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
        let length = self.open()?.read_at(buffer, self.read.bytes as u64)?;
        self.read.add(buffer);
        let passed = self.block_ends.partition_point(|end| end.bytes <= self.read.bytes);
        let end = self.block_ends.drain(..passed).next_back().filter(|end| end.bytes == self.read.bytes);
        if length < buffer.len() || end.is_some_and(|end| end != self.read) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the temporary file is corrupt"));
        }
        Ok(())
    }

    /// Reads and verifies the bytes of the next append.
    ///
    /// # Errors
    /// The file is unreadable or corrupt.
    pub fn read_block(&mut self) -> io::Result<Vec<u8>> {
        let mut block = vec![0; self.block_ends.front().map_or(0, |end| end.bytes - self.read.bytes)];
        self.read(&mut block)?;
        Ok(block)
    }

    fn open(&mut self) -> io::Result<Arc<dyn File>> {
        let file = match self.file.take() {
            Some(file) => file,
            None if self.is_created => self.fs.open(&self.path)?,
            None => {
                self.fs.create_dir(self.path.parent().expect("the path is in the spill directory"))?;
                self.fs.create(&self.path)?
            }
        };
        self.is_created = true;
        Ok(Arc::clone(self.file.insert(file)))
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        if self.is_created {
            // After a failure, the next start deletes the file.
            let _ = self.fs.remove(&self.path);
        }
    }
}

impl fmt::Debug for Spool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Spool").field("path", &self.path).field("written", &self.written).finish_non_exhaustive()
    }
}
