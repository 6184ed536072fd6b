//! A file system that imitates a slow device, for benchmarks and tests.

use std::{
    io::{self, IoSlice},
    os::fd::BorrowedFd,
    path::Path,
    sync::Arc,
    thread,
    time::Duration,
};

use crate::fs::{File, FileSystem, Inode, Listed, Lock};

/// Adds a delay to every sync of a file, and can limit the write rate of the write-ahead log.
pub struct SlowSync<F> {
    below: F,
    delay: Duration,
    /// 0 means unlimited.
    log_bytes_per_second: u64,
}

impl<F: FileSystem> SlowSync<F> {
    /// Each sync of a file takes at least `delay` longer.
    pub fn new(below: F, delay: Duration) -> SlowSync<F> {
        SlowSync { below, delay, log_bytes_per_second: 0 }
    }

    /// Delays each write to a file in a directory named `log`, in proportion to its size. 0 means no delay.
    #[must_use]
    pub fn with_log_write_rate(self, log_bytes_per_second: u64) -> SlowSync<F> {
        SlowSync { log_bytes_per_second, ..self }
    }

    fn wrap(&self, path: &Path, file: Arc<dyn File>) -> Arc<dyn File> {
        let is_log = path.parent().is_some_and(|dir| dir.ends_with("log"));
        let bytes_per_second = if is_log { self.log_bytes_per_second } else { 0 };
        Arc::new(SlowFile { file, delay: self.delay, bytes_per_second })
    }
}

impl<F: FileSystem> FileSystem for SlowSync<F> {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(self.wrap(path, self.below.create(path)?))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(self.wrap(path, self.below.open(path)?))
    }

    fn open_direct(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(self.wrap(path, self.below.open_direct(path)?))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<Listed>> {
        self.below.list(dir)
    }

    fn inode(&self, path: &Path) -> io::Result<Inode> {
        self.below.inode(path)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.below.create_dir(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.below.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.below.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.below.sync_dir(dir)
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        self.below.free_bytes(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Lock>> {
        self.below.lock(path)
    }

    fn random(&self) -> io::Result<[u8; 16]> {
        self.below.random()
    }
}

struct SlowFile {
    file: Arc<dyn File>,
    delay: Duration,
    /// 0 means unlimited.
    bytes_per_second: u64,
}

impl File for SlowFile {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn preallocate_while(&self, size: u64, go_on: &dyn Fn(u64) -> bool) -> io::Result<()> {
        self.file.preallocate_while(size, go_on)
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        self.file.allocate(size)
    }

    fn write_at(&self, buffers: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        let bytes: u64 = buffers.iter().map(|buffer| buffer.len() as u64).sum();
        if let Some(micros) = (bytes * 1_000_000).checked_div(self.bytes_per_second) {
            thread::sleep(Duration::from_micros(micros));
        }
        self.file.write_at(buffers, offset)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buffer, offset)
    }

    fn sync(&self) -> io::Result<()> {
        thread::sleep(self.delay);
        self.file.sync()
    }

    fn truncate(&self, size: u64) -> io::Result<()> {
        self.file.truncate(size)
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.file.descriptor()
    }
}
