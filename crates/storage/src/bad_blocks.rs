//! Reads of files that have bad blocks.
//!
//! A bad sector, and a checksum mismatch on btrfs or ZFS, make a read fail with EIO. A network disk that is briefly
//! unavailable returns the same error. The data of a bad block is therefore unavailable, but it is not known to be lost.
//!
//! If the bad block holds a file's inode, the file cannot be opened. All blocks of that file then count as bad.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, IoSlice},
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustix::io::Errno;

use crate::{
    error::StorageError,
    fs::{BLOCK_BYTES, File, FileSystem, REFUSAL_INTERVAL, zeroed},
    types::FileId,
};

const BLOCK: u64 = BLOCK_BYTES as u64;
/// The contents of a bad block in a read buffer. Zeros would pass the checksum of a message body that consists of zeros.
const FILLER: u8 = 0xbd;
/// How long a caller that may discard data retries the first bad block of a file. It outlasts a reset of the device's link.
const RETRY_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the device or the file system cannot return stored data, as opposed to a lack of memory, descriptors or permissions.
pub fn is_read_error(error: &io::Error) -> bool {
    // ext4 and XFS report their own checksum failures as EBADMSG. The block layer can pass on the last two.
    matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::BADMSG | Errno::NODATA | Errno::ILSEQ))
        || platform::is_corrupt_structure(error)
}

/// Deletes a file that is no longer needed. A file that the file system cannot look up stays in place.
///
/// # Errors
/// Any error that is not a [read error](is_read_error).
pub fn remove_obsolete(fs: &dyn FileSystem, path: &Path) -> io::Result<()> {
    match fs.remove(path) {
        Err(error) if is_read_error(&error) => {
            tracing::warn!(file = %path.display(), %error, "cannot delete an obsolete file; repair the file system");
            Ok(())
        }
        removed => removed,
    }
}

/// Stands in for a file that cannot be opened. Every read and write fails as the open did.
struct UnopenedFile {
    errno: Errno,
    bytes: u64,
}

impl File for UnopenedFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.bytes)
    }

    fn preallocate_while(&self, _: u64, _: &dyn Fn(u64) -> bool) -> io::Result<()> {
        Err(self.errno.into())
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        Err(self.errno.into())
    }

    fn write_at(&self, _: &[IoSlice<'_>], _: u64) -> io::Result<()> {
        Err(self.errno.into())
    }

    fn read_at(&self, _: &mut [u8], _: u64) -> io::Result<usize> {
        Err(self.errno.into())
    }

    fn sync(&self) -> io::Result<()> {
        Err(self.errno.into())
    }

    fn truncate(&self, _: u64) -> io::Result<()> {
        Err(self.errno.into())
    }
}

/// Reads a file, and substitutes filler bytes for its bad blocks.
///
/// The caller must verify all bytes with a checksum. After a mismatch, [`Self::bad_block`] tells a read error from corruption.
pub struct TolerantReader {
    file: Arc<dyn File>,
    path: PathBuf,
    retry_timeout: Duration,
    is_unopened: bool,
    bad: Mutex<BadBlocks>,
}

/// A bad block is not read again, because a failing read can take seconds, and repeated reads must return the same bytes.
#[derive(Default)]
struct BadBlocks {
    numbers: BTreeSet<u64>,
    error: Option<io::Error>,
}

impl TolerantReader {
    /// A reader that does not wait. Its caller must not discard the data of a bad block.
    pub fn new(file: Arc<dyn File>, path: &Path) -> Self {
        Self { file, path: path.into(), retry_timeout: Duration::ZERO, is_unopened: false, bad: Mutex::default() }
    }

    /// A reader that waits for a transient error to end, and logs a permanent one.
    pub fn with_retries(file: Arc<dyn File>, path: &Path) -> Self {
        Self { retry_timeout: RETRY_TIMEOUT, ..Self::new(file, path) }
    }

    /// Opens a file like [`Self::new`]. After a [read error](is_read_error), the file appears as bad blocks of `expected_bytes`,
    /// or as one bad block if the caller does not know the size.
    ///
    /// # Errors
    /// Any other error.
    pub fn open(fs: &dyn FileSystem, path: &Path, expected_bytes: Option<u64>) -> io::Result<Self> {
        match fs.open(path) {
            Err(error) if is_read_error(&error) => Ok(Self::unopened(path, expected_bytes, error)),
            opened => Ok(Self::new(opened?, path)),
        }
    }

    /// Like [`Self::open`], but waits for a transient error to end, and logs a permanent one.
    ///
    /// # Errors
    /// Any error that is not a [read error](is_read_error).
    pub fn open_with_retries(fs: &dyn FileSystem, path: &Path, expected_bytes: Option<u64>) -> io::Result<Self> {
        let started = Instant::now();
        loop {
            match fs.open(path) {
                Err(error) if is_read_error(&error) && started.elapsed() < RETRY_TIMEOUT => {
                    thread::sleep(REFUSAL_INTERVAL)
                }
                Err(error) if is_read_error(&error) => {
                    tracing::error!(file = %path.display(), %error, "file cannot be opened; treating it as corrupt");
                    return Ok(Self::unopened(path, expected_bytes, error));
                }
                opened => return Ok(Self::with_retries(opened?, path)),
            }
        }
    }

    fn unopened(path: &Path, expected_bytes: Option<u64>, error: io::Error) -> Self {
        let errno = Errno::from_io_error(&error).unwrap_or(Errno::IO);
        let file = Arc::new(UnopenedFile { errno, bytes: expected_bytes.unwrap_or(BLOCK) });
        // A read beyond the expected size must not look like a truncated file, whose data is known to be lost.
        let bad = Mutex::new(BadBlocks { numbers: BTreeSet::from([0]), error: Some(error) });
        Self { is_unopened: true, bad, ..Self::new(file, path) }
    }

    /// Whether the open has failed with a read error.
    pub(crate) fn is_unopened(&self) -> bool {
        self.is_unopened
    }

    /// The underlying file.
    pub fn file(&self) -> &Arc<dyn File> {
        &self.file
    }

    /// Reads until the buffer is full or the file ends, and returns the number of bytes.
    ///
    /// # Errors
    /// Any error that is not a [read error](is_read_error).
    pub fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        if self.bad_block_in(offset..offset + buffer.len() as u64).is_none() {
            match self.file.read_at(buffer, offset) {
                Err(error) if is_read_error(&error) => {}
                result => return result,
            }
        }
        let end = self.file.size()?.clamp(offset, offset + buffer.len() as u64);
        let mut at = offset;
        while at < end {
            let next = (at + 1).next_multiple_of(BLOCK).min(end);
            let read = self.read_block(&mut buffer[(at - offset) as usize..(next - offset) as usize], at)?;
            at += read as u64;
            if at < next {
                break;
            }
        }
        Ok((at - offset) as usize)
    }

    /// Reads `length` bytes, or fewer at the end of the file.
    pub(crate) fn read_up_to(&self, offset: u64, length: usize) -> Result<Vec<u8>, StorageError> {
        let mut bytes = zeroed(length);
        let read = self.read_at(&mut bytes, offset).map_err(|error| StorageError::io("read", &self.path)(error))?;
        bytes.truncate(read);
        Ok(bytes)
    }

    pub(crate) fn size(&self) -> Result<u64, StorageError> {
        self.file.size().map_err(|error| StorageError::io("read", &self.path)(error))
    }

    /// Reads the whole file, and returns whether it has a bad block.
    ///
    /// # Errors
    /// Any error that is not a [read error](is_read_error).
    pub fn find_bad_blocks(&self) -> io::Result<bool> {
        let (mut buffer, mut offset) = (vec![0; 256 << 10], 0);
        while let read @ 1.. = self.read_at(&mut buffer, offset)? {
            offset += read as u64;
        }
        Ok(self.bad_block().is_some())
    }

    /// The smallest size from `size` on to which the file can be truncated. A truncation within a block reads that block, and
    /// fails if it is bad.
    ///
    /// # Errors
    /// Any error that is not a [read error](is_read_error).
    pub fn truncatable_size(&self, size: u64) -> io::Result<u64> {
        let last = size.saturating_sub(1);
        self.read_at(&mut [0; 1], last)?;
        Ok(if self.bad_block_in(last..size).is_some() { size.next_multiple_of(BLOCK) } else { size })
    }

    /// The error for the first bad block that a read has met.
    pub fn bad_block(&self) -> Option<StorageError> {
        self.bad_block_in(0..u64::MAX)
    }

    /// The error for the first known bad block that overlaps a range of the file.
    pub fn bad_block_in(&self, range: Range<u64>) -> Option<StorageError> {
        let bad = self.bad.lock();
        let offset = bad.numbers.range(range.start / BLOCK..).next()? * BLOCK;
        let error = bad.error.as_ref().filter(|_| offset < range.end)?;
        Some(StorageError::unreadable(&self.path, offset, error))
    }

    /// Replaces the filler with zeros in bytes that were read at `offset`.
    pub(crate) fn zero_bad_blocks(&self, bytes: &mut [u8], offset: u64) {
        let length = bytes.len() as u64;
        let index = |position: u64| position.saturating_sub(offset).min(length) as usize;
        for number in self.bad.lock().numbers.range(offset / BLOCK..=(offset + length) / BLOCK) {
            bytes[index(number * BLOCK)..index((number + 1) * BLOCK)].fill(0);
        }
    }

    fn read_block(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let (mut bad, started) = (self.bad.lock(), Instant::now());
        while !bad.numbers.contains(&(offset / BLOCK)) {
            let error = match self.file.read_at(buffer, offset) {
                Err(error) if is_read_error(&error) => error,
                result => return result,
            };
            if bad.error.is_none() && !self.retry_timeout.is_zero() {
                if started.elapsed() < self.retry_timeout {
                    thread::sleep(REFUSAL_INTERVAL);
                    continue;
                }
                tracing::error!(file = %self.path.display(), offset, %error, "file has an unreadable block; treating it as corrupt");
            }
            bad.numbers.insert(offset / BLOCK);
            bad.error = Some(error);
        }
        buffer.fill(FILLER);
        Ok(buffer.len())
    }
}

/// Reads a whole file that has a checksum. A block or inode that stays unreadable makes that checksum fail.
///
/// # Errors
/// Any error that is not a [read error](is_read_error).
pub fn read_checksummed(fs: &dyn FileSystem, path: &Path) -> io::Result<Vec<u8>> {
    let reader = TolerantReader::open_with_retries(fs, path, None)?;
    let mut bytes = zeroed(usize::try_from(reader.file.size()?).map_err(io::Error::other)?);
    let read = reader.read_at(&mut bytes, 0)?;
    bytes.truncate(read);
    Ok(bytes)
}

/// The read errors that have not been reported yet, at most one for each file.
#[derive(Default)]
pub(crate) struct ReadErrors(Mutex<BTreeMap<FileId, StorageError>>);

impl ReadErrors {
    pub(crate) fn note(&self, file: FileId, error: &StorageError) {
        self.0.lock().insert(file, error.clone());
    }

    pub(crate) fn take(&self) -> BTreeMap<FileId, StorageError> {
        std::mem::take(&mut self.0.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{SimFault, SimFs};

    fn file(fs: &SimFs, path: &Path) -> Arc<dyn File> {
        let file = fs.create(path).unwrap();
        file.write_at(&[IoSlice::new(&[1; 14_000])], 0).unwrap();
        file
    }

    #[test]
    fn only_the_bad_blocks_are_substituted() {
        let (fs, path) = (SimFs::new(1), Path::new("file"));
        let reader = TolerantReader::new(file(&fs, path), path);
        fs.add_bad_block(path, 5000);
        fs.add_bad_block(path, 13_000);
        let mut bytes = reader.read_up_to(96, 20_000).unwrap();
        assert!(bytes == [&[1; 4000][..], &[FILLER; 4096], &[1; 4096], &[FILLER; 1712]].concat());
        assert!(reader.bad_block_in(0..4096).is_none() && reader.bad_block_in(8192..12_288).is_none());
        assert!(matches!(reader.bad_block_in(8191..8192), Some(StorageError::Unreadable(at)) if at.offset == 4096));
        reader.zero_bad_blocks(&mut bytes, 96);
        assert!(bytes == [&[1; 4000][..], &[0; 4096], &[1; 4096], &[0; 1712]].concat());
    }

    #[test]
    fn retries_outlast_a_transient_error() {
        let (fs, path) = (SimFs::new(1), Path::new("file"));
        file(&fs, path);
        (0..3).for_each(|calls| fs.fail_after(SimFault::BadRead, calls));
        assert!(read_checksummed(&fs, path).unwrap() == [1; 14_000]);
    }
}
