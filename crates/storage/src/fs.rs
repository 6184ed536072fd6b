//! The file system as the store sees it: a dozen calls behind two traits, so that the simulator can put a disk of its own
//! underneath ([`crate::SimFs`]) and benches a slow one ([`crate::SlowSync`]). [`DiskFs`] is the real one.

use std::{
    fs,
    io::{self, IoSlice},
    os::fd::{AsFd, BorrowedFd},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

pub use platform::Inode;
use rustix::fs::{FallocateFlags, FlockOperation};

use crate::error::StorageError;

/// The unit in which the page cache and direct I/O write to a device. No common device has larger blocks.
pub(crate) const BLOCK_BYTES: u32 = 4096;

/// Directories and names.
pub trait FileSystem: Send + Sync {
    /// Creates a file that must not exist, open for reading and writing.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>>;
    /// Opens a file that must exist, for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>>;
    /// Opens a file for writes that bypass the page cache. Their offsets, lengths and addresses must be multiples of
    /// 4096. They are durable after a [`File::sync`] of any descriptor. Fails if the system has no direct I/O.
    fn open_direct(&self, path: &Path) -> io::Result<Arc<dyn File>>;
    /// Reads the whole of a file that must exist.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.open(path)?;
        let length = usize::try_from(file.size()?).map_err(io::Error::other)?;
        read_up_to(&*file, 0, length)
    }
    /// Names and sizes of the files in a directory, in any order. Directories are not listed.
    fn list(&self, dir: &Path) -> io::Result<Vec<Listed>>;
    /// The file or directory that a path names now. A simulated file system returns `Unsupported`.
    fn inode(&self, _path: &Path) -> io::Result<Inode> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Creates a directory and its parents; it may exist.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;
    /// Renames a file, replacing the target. Durable only after [`FileSystem::sync_dir`].
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file. Durable only after [`FileSystem::sync_dir`].
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes creations, renames and removals in the directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Bytes that an unprivileged process may still allocate.
    fn free_bytes(&self, dir: &Path) -> io::Result<u64>;
    /// Locks a file (creating it) and its directory until the guard is dropped or the process ends; `WouldBlock` if another has it.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Lock>>;
    /// Sixteen random bytes: node ids and salts.
    fn random(&self) -> io::Result<[u8; 16]>;
}

/// A file in a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// Its name, without the directory.
    pub name: String,
    /// Its size, or 0 if its inode is unreadable.
    pub bytes: u64,
}

/// A held lock; dropping it releases.
pub trait Lock: Send + Sync {}

/// An open file.
pub trait File: Send + Sync {
    /// Size in bytes.
    fn size(&self) -> io::Result<u64>;
    /// Makes the file at least so long, with its blocks allocated and, beyond its old size, written as zeros. Writing them
    /// once halves the cost of each later sync: the file system has no extent to convert (`docs/formats.md`). Durable after
    /// [`File::sync`].
    fn preallocate(&self, size: u64) -> io::Result<()> {
        self.preallocate_while(size, &|_| true)
    }
    /// The same for as long as `go_on` says so, which is asked now and then with the bytes of zeros so far. The rest reads as zeros, too.
    fn preallocate_while(&self, size: u64, go_on: &dyn Fn(u64) -> bool) -> io::Result<()>;
    /// Makes the file at least so long, with its blocks allocated as far as the file system can: for one that is written only once.
    /// Durable after [`File::sync`].
    fn allocate(&self, size: u64) -> io::Result<()>;
    /// Writes all buffers one after the other from an offset. After an error any part may have been written.
    fn write_at(&self, buffers: &[IoSlice<'_>], offset: u64) -> io::Result<()>;
    /// Reads until the buffer is full or the file ends; returns the bytes read.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Makes contents and size durable (`fdatasync`, or `F_FULLFSYNC` on macOS).
    fn sync(&self) -> io::Result<()>;
    /// Cuts off what is behind so many bytes. Durable after [`File::sync`].
    fn truncate(&self, size: u64) -> io::Result<()>;
    /// The system's file, for `sendfile`; `None`: there is none.
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}

/// The real file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskFs;

struct DiskFile(fs::File);

/// The lock file and its directory. Closing them unlocks them, in this order, so a program that waits for the file finds both unlocked.
struct DiskLock {
    _directory: Option<fs::File>,
    _file: fs::File,
}

impl Lock for DiskLock {}

impl FileSystem for DiskFs {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let file = fs::OpenOptions::new().read(true).write(true).create_new(true).open(path)?;
        Ok(Arc::new(DiskFile(file)))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(DiskFile(fs::OpenOptions::new().read(true).write(true).open(path)?)))
    }

    fn open_direct(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(DiskFile(platform::open_direct(path)?)))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<Listed>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            // Opening follows a symbolic link, so a link must not look like a missing file. Recovery would truncate its target.
            let metadata =
                entry.metadata().and_then(|it| if it.is_symlink() { fs::metadata(entry.path()) } else { Ok(it) });
            let (is_file, bytes) = match metadata {
                // Another thread has renamed or removed the file since the directory was read, or a link has no target.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                // The file must not look missing, nor hide the others.
                Err(error) if crate::is_read_error(&error) => (!entry.file_type().is_ok_and(|it| it.is_dir()), 0),
                metadata => metadata.map(|it| (it.is_file(), it.len()))?,
            };
            if let (true, Ok(name)) = (is_file, entry.file_name().into_string()) {
                files.push(Listed { name, bytes });
            }
        }
        Ok(files)
    }

    fn inode(&self, path: &Path) -> io::Result<Inode> {
        platform::inode(path)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let deadline = Instant::now() + DIRECTORY_PATIENCE;
        loop {
            match crate::open_dirs::open(dir) {
                Err(error) if is_passing(&error) && Instant::now() < deadline => thread::sleep(REFUSAL_INTERVAL),
                opened => return opened?.sync_all(),
            }
        }
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(dir)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Lock>> {
        // The directory stays locked if an operator deletes the file. Not every file system can lock a directory.
        let directory = path.parent().and_then(|dir| fs::File::open(dir).ok());
        if let Some(directory) = &directory
            && rustix::fs::flock(directory, FlockOperation::NonBlockingLockExclusive)
                == Err(rustix::io::Errno::WOULDBLOCK)
        {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let file = fs::OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        Ok(Box::new(DiskLock { _file: file, _directory: directory }))
    }

    fn random(&self) -> io::Result<[u8; 16]> {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).map_err(|error| io::Error::other(error.to_string()))?;
        Ok(bytes)
    }
}

/// Names were changed already when a directory is to be synced: who has no descriptor left for that waits for one, so long at most.
const DIRECTORY_PATIENCE: Duration = Duration::from_secs(30);
/// How often somebody tries who waits for the system to open or read again.
pub(crate) const REFUSAL_INTERVAL: Duration = Duration::from_millis(20);

/// Whether the system may open or read in a moment what it refuses now: there are as many files open as may be, or no memory for another one, or the disk is away.
pub(crate) fn is_passing(error: &io::Error) -> bool {
    use rustix::io::Errno;
    let passing = [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::IO, Errno::STALE];
    error.raw_os_error().is_some_and(|raw| passing.iter().any(|errno| errno.raw_os_error() == raw))
}

impl DiskFs {
    /// Opens a file for reading only: one that may be somebody else's.
    pub(crate) fn open_to_read(path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(DiskFile(fs::File::open(path)?)))
    }
}

/// The kernel refuses more buffers than this in one call (IOV_MAX).
const MAX_BUFFERS: usize = 1024;

/// Zeros are written in pieces of this size, one after the other is on the disk: what others sync meanwhile waits for one of them at most.
const ZEROS_BYTES: usize = 1 << 20;
const DIRECT_ALIGNMENT: usize = BLOCK_BYTES as usize;

impl File for DiskFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn preallocate_while(&self, size: u64, go_on: &dyn Fn(u64) -> bool) -> io::Result<()> {
        let begin = self.size()?;
        // Where that cannot be done, the zeros below allocate as well.
        self.allocate(size)?;
        let mut at = begin;
        let buffer = vec![0; ZEROS_BYTES + DIRECT_ALIGNMENT];
        let zeros = &buffer[buffer.as_ptr().align_offset(DIRECT_ALIGNMENT).min(DIRECT_ALIGNMENT)..][..ZEROS_BYTES];
        while at < size && go_on(at - begin) {
            let length = usize::try_from(size - at).map_or(ZEROS_BYTES, |left| left.min(ZEROS_BYTES));
            let is_aligned = at.is_multiple_of(DIRECT_ALIGNMENT as u64) && length.is_multiple_of(DIRECT_ALIGNMENT);
            if !is_aligned || !platform::write_uncached(&self.0, &zeros[..length], at)? {
                self.0.write_all_at(&zeros[..length], at)?;
                self.0.sync_data()?;
            }
            at += length as u64;
        }
        Ok(())
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        let at = self.size()?;
        if at >= size {
            return Ok(());
        }
        match rustix::fs::fallocate(&self.0, FallocateFlags::empty(), at, size - at) {
            Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => self.0.set_len(size),
            other => Ok(other?),
        }
    }

    fn write_at(&self, buffers: &[IoSlice<'_>], mut offset: u64) -> io::Result<()> {
        for group in buffers.chunks(MAX_BUFFERS) {
            let total: usize = group.iter().map(|buffer| buffer.len()).sum();
            let mut written = loop {
                match rustix::io::pwritev(&self.0, group, offset) {
                    Ok(written) => break written,
                    Err(rustix::io::Errno::INTR) => {}
                    Err(error) => return Err(error.into()),
                }
            };
            if written < total {
                // Rare (a signal, a nearly full disk): the rest goes buffer by buffer.
                let mut at = offset + written as u64;
                for buffer in group {
                    let skip = written.min(buffer.len());
                    written -= skip;
                    self.0.write_all_at(&buffer[skip..], at)?;
                    at += (buffer.len() - skip) as u64;
                }
            }
            offset += total as u64;
        }
        Ok(())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.0.read_at(&mut buffer[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    fn sync(&self) -> io::Result<()> {
        platform::sync_data(&self.0)
    }

    fn truncate(&self, size: u64) -> io::Result<()> {
        self.0.set_len(size)
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.0.as_fd())
    }
}

/// Whether another program has deleted, replaced or truncated a file that had this inode and at least this size.
///
/// Writes and syncs on an open descriptor still succeed then, but a restart would not find their data.
pub fn is_displaced(fs: &dyn FileSystem, path: &Path, known: Option<Inode>, min_bytes: u64) -> bool {
    match fs.inode(path) {
        Ok(found) => known.is_some_and(|known| known.id != found.id) || found.bytes < min_bytes,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// If more quarantined copies of one file cannot be opened, the whole directory is probably unreadable.
const MAX_UNOPENED_COPIES: u32 = 100;

/// Creates a file, and first its directory if another program has deleted that.
///
/// # Errors
/// The file exists, or cannot be created.
pub fn create_with_dir(fs: &(impl FileSystem + ?Sized), path: &Path) -> io::Result<Arc<dyn File>> {
    match (fs.create(path), path.parent()) {
        (Err(error), Some(dir)) if error.kind() == io::ErrorKind::NotFound => {
            fs.create_dir(dir)?;
            dir.parent().map_or(Ok(()), |parent| fs.sync_dir(parent))?;
            tracing::error!(directory = %dir.display(), "a directory of the node was deleted; created it again");
            fs.create(path)
        }
        (created, _) => created,
    }
}

/// A name under which a file can be set aside: its own with this extension, and a number before it if there is one of that name already.
///
/// # Errors
/// Nobody can say whether a name is free.
pub fn free_name(fs: &dyn FileSystem, path: &Path, extension: &str) -> Result<PathBuf, StorageError> {
    let mut aside = path.with_extension(extension);
    for number in 2.. {
        match fs.open(&aside) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => break,
            Err(error) if !crate::is_read_error(&error) || number > MAX_UNOPENED_COPIES => {
                return Err(StorageError::io("open", aside)(error));
            }
            _ => aside = path.with_extension(format!("{number}.{extension}")),
        }
    }
    Ok(aside)
}

/// A read buffer.
///
/// For `calloc`, jemalloc clears a large recycled block by returning its pages to the kernel. The read then faults each
/// page in again, which costs more than the read itself. Filling the block keeps its pages.
pub(crate) fn zeroed(length: usize) -> Vec<u8> {
    /// jemalloc does not recycle the pages of blocks from this size on.
    const OVERSIZE_BYTES: usize = 8 << 20;
    if length >= OVERSIZE_BYTES {
        return vec![0; length];
    }
    // `resize` is slow in unoptimized builds, and an optimized build may turn it into `calloc`.
    static ZEROS: [u8; 4096] = [0; 4096];
    let mut bytes = Vec::with_capacity(length);
    while bytes.len() < length {
        bytes.extend_from_slice(&ZEROS[..ZEROS.len().min(length - bytes.len())]);
    }
    bytes
}

/// Reads exactly `length` bytes, or as many as there are.
pub(crate) fn read_up_to(file: &dyn File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = zeroed(length);
    let read = file.read_at(&mut bytes, offset)?;
    bytes.truncate(read);
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_of_many_buffers_arrive_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let file = DiskFs.create(&dir.path().join("f")).unwrap();
        let parts: Vec<[u8; 4]> = (0..3000u32).map(u32::to_le_bytes).collect();
        let slices: Vec<_> = parts.iter().map(|part| IoSlice::new(part)).collect();
        file.write_at(&slices, 5).unwrap();
        assert_eq!(read_up_to(&*file, 5, 12_000).unwrap(), parts.concat());
        assert_eq!(file.size().unwrap(), 12_005);
    }

    #[test]
    fn preallocation_keeps_what_is_there() {
        let dir = tempfile::tempdir().unwrap();
        let file = DiskFs.create(&dir.path().join("f")).unwrap();
        file.write_at(&[IoSlice::new(b"abc")], 0).unwrap();
        file.preallocate(3 << 20).unwrap();
        assert_eq!(read_up_to(&*file, 0, 5).unwrap(), b"abc\0\0");
        assert_eq!(file.size().unwrap(), 3 << 20);
    }

    #[test]
    fn preallocation_without_all_zeros_reads_the_same() {
        let dir = tempfile::tempdir().unwrap();
        let file = DiskFs.create(&dir.path().join("f")).unwrap();
        let asked = std::cell::Cell::new(0);
        let go_on = |zeros: u64| {
            assert_eq!(zeros, asked.replace(asked.get() + 1) * ZEROS_BYTES as u64);
            asked.get() < 3
        };
        file.preallocate_while(5 << 20, &go_on).unwrap();
        assert_eq!(asked.get(), 3);
        assert_eq!(read_up_to(&*file, 0, 6 << 20).unwrap(), vec![0; 5 << 20]);
    }

    #[test]
    fn a_lock_is_exclusive_until_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let held = DiskFs.lock(&path).unwrap();
        assert_eq!(DiskFs.lock(&path).err().unwrap().kind(), io::ErrorKind::WouldBlock);
        fs::remove_file(&path).unwrap();
        assert_eq!(DiskFs.lock(&path).err().unwrap().kind(), io::ErrorKind::WouldBlock);
        drop(held);
        DiskFs.lock(&path).unwrap();
    }
}
