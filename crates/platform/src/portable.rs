//! The implementation for macOS. It uses only POSIX calls and the `sysinfo` crate, so the tests also run it on Linux.
#![cfg_attr(target_os = "linux", expect(unreachable_pub, reason = "exported on other systems"))]

use std::fs::File;
use std::io::{self, IoSlice};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System};

use crate::{Inode, ProcessCounters};

/// Bytes that [`send_file`] copies per call. The part that the socket does not accept is read again.
const COPY_BYTES: usize = 64 * 1024;

/// Looks a path up, and follows symbolic links.
///
/// # Errors
/// The path does not exist, or cannot be read.
pub fn inode(path: &Path) -> io::Result<Inode> {
    std::fs::metadata(path).map(|stat| Inode { id: (stat.dev(), stat.ino()), bytes: stat.len() })
}
/// `OPEN_MAX` of macOS. `setrlimit` can reject a higher soft limit even if the hard limit is unlimited.
const OPEN_MAX: u64 = 10_240;

/// Declines to write past the page cache: there is no `O_DIRECT`.
///
/// # Errors
/// None on this system.
pub fn write_uncached(_file: &File, _bytes: &[u8], _offset: u64) -> io::Result<bool> {
    Ok(false)
}

/// Identifies the file system that contains an existing path.
#[must_use]
pub fn mount_id(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|metadata| metadata.dev())
}

/// Fails, because there is no `O_DIRECT`.
///
/// # Errors
/// `Unsupported`.
pub fn open_direct(_path: &Path) -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Writes bytes that a call of [`send_file`] will follow. Returns how many the socket accepted.
///
/// # Errors
/// The socket's error, including `WouldBlock`.
pub fn send_before_file(socket: BorrowedFd<'_>, slices: &[IoSlice<'_>]) -> io::Result<usize> {
    Ok(rustix::io::writev(socket, slices)?)
}

/// Copies up to `length` bytes of a file to a socket, and advances `position`. Returns 0 at the end of the file.
///
/// # Errors
/// The file's or the socket's error, including `WouldBlock`.
pub fn send_file(socket: BorrowedFd<'_>, file: BorrowedFd<'_>, position: &mut u64, length: usize) -> io::Result<usize> {
    let mut buffer = vec![0; length.min(COPY_BYTES)];
    let read = rustix::io::pread(file, &mut buffer[..], *position)?;
    let sent = rustix::io::write(socket, &buffer[..read])?;
    *position += sent as u64;
    Ok(sent)
}

/// Returns `None`: there is no timer that is a file descriptor.
///
/// # Errors
/// None on this system.
pub fn create_timer() -> io::Result<Option<OwnedFd>> {
    Ok(None)
}

/// Fails, because [`create_timer`] creates no timers.
///
/// # Errors
/// `Unsupported`.
pub fn set_timer(_timer: BorrowedFd<'_>, _delay: Duration) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// The machine's physical memory in bytes.
#[must_use]
pub fn total_memory_bytes() -> Option<u64> {
    let mut system = System::new().ok()?;
    system.refresh_memory();
    Some(system.total_memory()).filter(|bytes| *bytes > 0)
}

/// The resident set size of this process in bytes.
#[must_use]
pub fn resident_bytes() -> Option<u64> {
    let (mut system, pid) = (System::new().ok()?, sysinfo::get_current_pid().ok()?);
    let memory = ProcessRefreshKind::nothing().with_memory();
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, memory);
    Some(system.process(pid)?.memory())
}

/// Returns `None`: the share of mapped files in the resident set is not available.
#[must_use]
pub fn mapped_bytes() -> Option<u64> {
    None
}

/// Returns zeros: the counters are not available.
#[must_use]
pub fn process_counters() -> ProcessCounters {
    ProcessCounters::default()
}

/// The number of open file descriptors of this process.
#[must_use]
pub fn open_file_count() -> usize {
    std::fs::read_dir("/dev/fd").map_or(0, Iterator::count)
}

/// The highest soft limit on open files that the system accepts under this hard limit. `None` means unlimited.
#[must_use]
pub fn max_open_files(hard_limit: Option<u64>) -> Option<u64> {
    Some(hard_limit.map_or(OPEN_MAX, |limit| limit.min(OPEN_MAX)))
}

/// Returns `None`: paths cannot pass through a file descriptor.
#[must_use]
pub fn path_of_open_directory(_directory: &File) -> Option<PathBuf> {
    None
}

/// Returns `None`: the owner of a port is not available.
#[must_use]
pub fn listening_process(_port: u16) -> Option<(u32, String)> {
    None
}
