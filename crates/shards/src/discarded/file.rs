//! Writes a file in the `discarded` directory so that it appears whole or not at all.

use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use storage::{File, FileSystem, StorageError};

use super::DIRECTORY;

/// Shorter parts are collected into one write.
const WRITE_BYTES: usize = 256 << 10;

/// A file under a temporary name. Dropping it deletes the file.
pub(crate) struct PendingFile<'a> {
    fs: &'a dyn FileSystem,
    directory: PathBuf,
    path: PathBuf,
    file: Arc<dyn File>,
    written_bytes: u64,
    buffer: Vec<u8>,
    is_staged: bool,
}

/// The extension that replaces that of a file until its commit.
pub(crate) const TEMPORARY_EXTENSION: &str = "new";

fn temporary(path: &Path) -> PathBuf {
    path.with_extension(TEMPORARY_EXTENSION)
}

impl<'a> PendingFile<'a> {
    pub(crate) fn create(fs: &'a dyn FileSystem, data_dir: &Path, name: &str) -> Result<Self, StorageError> {
        let directory = data_dir.join(DIRECTORY);
        let path = directory.join(name);
        let create = || {
            fs.create_dir(&directory)?;
            fs.sync_dir(data_dir)?;
            // It exists only after a crash.
            let _ = fs.remove(&temporary(&path));
            fs.create(&temporary(&path))
        };
        let file = create().map_err(StorageError::io("write", &path))?;
        Ok(Self { fs, directory, path, file, written_bytes: 0, buffer: Vec::new(), is_staged: false })
    }

    pub(crate) fn append(&mut self, part: &[u8]) -> Result<(), StorageError> {
        self.buffer.extend_from_slice(part);
        if self.buffer.len() >= WRITE_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        if !self.buffer.is_empty() {
            let written = self.file.write_at(&[IoSlice::new(&self.buffer)], self.written_bytes);
            written.map_err(StorageError::io("write", &self.path))?;
            self.written_bytes += self.buffer.len() as u64;
            self.buffer.clear();
        }
        Ok(())
    }

    /// Syncs the file, and keeps it under its temporary name. Returns the path that the caller has to give it.
    pub(crate) fn stage(mut self) -> Result<PathBuf, StorageError> {
        self.flush()?;
        self.file.sync().map_err(StorageError::io("write", &self.path))?;
        self.is_staged = true;
        Ok(self.path.clone())
    }

    /// Syncs the file, gives it its name, and returns its path.
    pub(crate) fn commit(mut self) -> Result<PathBuf, StorageError> {
        self.flush()?;
        let commit = || {
            self.file.sync()?;
            self.fs.rename(&temporary(&self.path), &self.path)?;
            self.fs.sync_dir(&self.directory)
        };
        commit().map_err(StorageError::io("write", &self.path))?;
        Ok(self.path.clone())
    }
}

impl Drop for PendingFile<'_> {
    fn drop(&mut self) {
        // After a commit, no file has this name.
        if !self.is_staged {
            let _ = self.fs.remove(&temporary(&self.path));
        }
    }
}
