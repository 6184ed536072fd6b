//! The implementation for Linux.

mod memory;

use std::fs::{self, File};
use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{AtFlags, CWD, OFlags, StatxFlags, fcntl_getfl, fcntl_setfl, statx};
use rustix::net::{SendAncillaryBuffer, SendFlags, sendmsg};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};

pub use self::memory::{mapped_bytes, resident_bytes, total_memory_bytes};
use crate::{Inode, ProcessCounters};

/// Looks a path up, and follows symbolic links. It requests no timestamp, because the next write would then have to update the inode.
///
/// # Errors
/// The path does not exist, or cannot be read.
pub fn inode(path: &Path) -> io::Result<Inode> {
    let stat = statx(CWD, path, AtFlags::empty(), StatxFlags::INO | StatxFlags::SIZE)?;
    let device = rustix::fs::makedev(stat.stx_dev_major, stat.stx_dev_minor);
    Ok(Inode { id: (device, stat.stx_ino), bytes: stat.stx_size })
}

/// Writes past the page cache with `O_DIRECT`. The buffer's address, its length and the offset must be multiples of the
/// block size. Returns `false` if the file system declines.
///
/// # Errors
/// The write failed.
pub fn write_uncached(file: &File, bytes: &[u8], offset: u64) -> io::Result<bool> {
    let flags = fcntl_getfl(file)?;
    if fcntl_setfl(file, flags | OFlags::DIRECT).is_err() {
        return Ok(false);
    }
    let written = file.write_all_at(bytes, offset);
    fcntl_setfl(file, flags)?;
    match written {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(false),
        other => other.map(|()| true),
    }
}

/// Identifies the mount that contains an existing path. Two bind mounts of one file system differ, except before Linux 5.8.
#[must_use]
pub fn mount_id(path: &Path) -> Option<u64> {
    match statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID) {
        Ok(status) if status.stx_mask & StatxFlags::MNT_ID.bits() != 0 => Some(status.stx_mnt_id),
        _ => path.metadata().ok().map(|metadata| metadata.dev()),
    }
}

/// Opens an existing file for writes that bypass the page cache.
///
/// # Errors
/// The file cannot be opened, or its file system has no direct I/O.
pub fn open_direct(path: &std::path::Path) -> io::Result<File> {
    Ok(rustix::fs::open(path, OFlags::WRONLY | OFlags::DIRECT | OFlags::CLOEXEC, rustix::fs::Mode::empty())?.into())
}

/// Writes bytes that a call of [`send_file`] will follow. The kernel sends both in one packet. Returns how many bytes
/// the socket accepted.
///
/// # Errors
/// The socket's error, including `WouldBlock`.
pub fn send_before_file(socket: BorrowedFd<'_>, slices: &[IoSlice<'_>]) -> io::Result<usize> {
    Ok(sendmsg(socket, slices, &mut SendAncillaryBuffer::default(), SendFlags::MORE | SendFlags::NOSIGNAL)?)
}

/// Sends up to `length` bytes of a file with `sendfile`, and advances `position`. Returns 0 at the end of the file.
///
/// # Errors
/// The file's or the socket's error, including `WouldBlock`.
pub fn send_file(socket: BorrowedFd<'_>, file: BorrowedFd<'_>, position: &mut u64, length: usize) -> io::Result<usize> {
    Ok(rustix::fs::sendfile(socket, file, Some(position), length)?)
}

/// Creates a non-blocking timer that becomes readable when it expires.
///
/// # Errors
/// No file descriptor is available.
pub fn create_timer() -> io::Result<Option<OwnedFd>> {
    Ok(Some(timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?))
}

/// Sets a timer from [`create_timer`] to expire once, and discards an earlier expiry.
///
/// # Errors
/// The delay is out of range.
pub fn set_timer(timer: BorrowedFd<'_>, delay: Duration) -> io::Result<()> {
    // A zero delay would disarm the timer.
    let it_value = Timespec::try_from(delay.max(Duration::from_nanos(1))).map_err(io::Error::other)?;
    let it_interval = Timespec { tv_sec: 0, tv_nsec: 0 };
    timerfd_settime(timer, TimerfdTimerFlags::empty(), &Itimerspec { it_interval, it_value })?;
    Ok(())
}

/// The counters in `/proc/self/status` and `/proc/self/io`.
#[must_use]
pub fn process_counters() -> ProcessCounters {
    let [status, io] = ["/proc/self/status", "/proc/self/io"].map(|path| fs::read_to_string(path).unwrap_or_default());
    let number = |text: &str, name: &str| {
        text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap_or(0)
    };
    ProcessCounters {
        threads: number(&status, "Threads:"),
        read_calls: number(&io, "syscr:"),
        read_bytes: number(&io, "read_bytes:"),
        write_calls: number(&io, "syscw:"),
        written_bytes: number(&io, "write_bytes:"),
        context_switches: number(&status, "voluntary_ctxt_switches:"),
    }
}

/// The number of open file descriptors of this process.
#[must_use]
pub fn open_file_count() -> usize {
    fs::read_dir("/proc/self/fd").map_or(0, Iterator::count)
}

/// The highest soft limit on open files that the system accepts under this hard limit. `None` means unlimited.
#[must_use]
pub fn max_open_files(hard_limit: Option<u64>) -> Option<u64> {
    hard_limit
}

/// A short path to a directory. The path is valid while the directory is open.
#[must_use]
pub fn path_of_open_directory(directory: &File) -> Option<PathBuf> {
    Some(format!("/proc/self/fd/{}", directory.as_raw_fd()).into())
}

/// The ID and name of the process that listens on a TCP port, if this user may inspect that process.
#[must_use]
pub fn listening_process(port: u16) -> Option<(u32, String)> {
    /// `TCP_LISTEN` in the kernel's socket table.
    const LISTEN: &str = "0A";
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| fs::read_to_string(path).unwrap_or_default());
    let local = format!(":{port:04X}");
    let inode = tables.iter().flat_map(|table| table.lines()).find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let is_listener = fields.get(1)?.ends_with(&local) && *fields.get(3)? == LISTEN;
        is_listener.then(|| fields.get(9).map(|inode| format!("socket:[{inode}]")))?
    })?;
    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let pid: u32 = process.file_name().to_str()?.parse().ok()?;
        let mut files = fs::read_dir(process.path().join("fd")).ok()?.flatten();
        files.find(|file| fs::read_link(file.path()).is_ok_and(|link| link.to_str() == Some(inode.as_str())))?;
        let name = fs::read_to_string(process.path().join("comm")).ok()?;
        Some((pid, name.trim().to_owned()))
    })
}
