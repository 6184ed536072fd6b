//! System calls and process statistics that differ between Linux and macOS.
//!
//! The modules `linux` and `portable` have the same functions, and this crate exports those of the target. Other crates
//! contain no `cfg(target_os)`. The tests run against both modules on Linux.

mod direct_buffer;
#[cfg(target_os = "linux")]
mod linux;
#[cfg(any(test, not(target_os = "linux")))]
mod portable;

use std::fs::File;
use std::io;

use rustix::io::Errno;
use rustix::process::{Pid, Resource, getrlimit, test_kill_process};

pub use direct_buffer::DirectBuffer;
#[cfg(target_os = "linux")]
pub use linux::*;
#[cfg(not(target_os = "linux"))]
pub use portable::*;

/// Counters of the current process. A counter that the operating system does not provide is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProcessCounters {
    /// Threads.
    pub threads: u64,
    /// System calls that read.
    pub read_calls: u64,
    /// Bytes read from block devices.
    pub read_bytes: u64,
    /// System calls that write.
    pub write_calls: u64,
    /// Bytes written to block devices.
    pub written_bytes: u64,
    /// Voluntary context switches of the main thread.
    pub context_switches: u64,
}

/// The file or directory that a path names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inode {
    /// The device and inode numbers.
    pub id: (u64, u64),
    /// The size in bytes.
    pub bytes: u64,
}

/// Makes a file's contents and size durable.
///
/// On macOS, `fsync` leaves the data in the drive's cache, so this function uses `F_FULLFSYNC`. The standard library's
/// `File::sync_all` does the same.
///
/// # Errors
/// The system call failed. The data may not be durable.
pub fn sync_data(file: &File) -> io::Result<()> {
    #[cfg(target_vendor = "apple")]
    let synced = rustix::fs::fcntl_fullfsync(file);
    #[cfg(not(target_vendor = "apple"))]
    let synced = rustix::fs::fdatasync(file);
    Ok(synced?)
}

/// Whether the file system of a path has a fixed number of inodes, and none is free.
#[must_use]
pub fn lacks_inodes(path: &std::path::Path) -> bool {
    rustix::fs::statvfs(path).is_ok_and(|stat| stat.f_files > 0 && stat.f_favail == 0)
}

/// Whether a file system reports an invalid structure, such as a corrupt inode. Only Linux has an error code for that.
#[must_use]
pub fn is_corrupt_structure(error: &io::Error) -> bool {
    #[cfg(target_os = "linux")]
    let code = Some(Errno::UCLEAN);
    #[cfg(not(target_os = "linux"))]
    let code = None;
    code.is_some() && Errno::from_io_error(error) == code
}

/// The CPU time that the calling thread has used.
#[must_use]
pub fn thread_cpu_time() -> std::time::Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// Whether a process with this ID exists, under any user.
#[must_use]
pub fn process_exists(pid: u32) -> bool {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    pid.is_some_and(|pid| matches!(test_kill_process(pid), Ok(()) | Err(Errno::PERM)))
}

/// The soft limits on open files and on processes. `None` means unlimited.
#[must_use]
pub fn file_and_process_limits() -> (Option<u64>, Option<u64>) {
    (getrlimit(Resource::Nofile).current, getrlimit(Resource::Nproc).current)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_running_processes_exist() {
        assert!(process_exists(std::process::id()));
        // 0 would address the process group, and the others exceed every `pid_max`.
        for pid in [0, i32::MAX.unsigned_abs(), u32::MAX] {
            assert!(!process_exists(pid), "{pid}");
        }
    }

    /// The behaviour that both implementations share.
    macro_rules! contract {
        ($system:ident) => {
            mod $system {
                use std::io::{IoSlice, Read as _, Write as _};
                use std::net::{TcpListener, TcpStream};
                use std::os::fd::AsFd as _;
                use std::time::Duration;

                use crate::$system::*;

                #[test]
                fn a_directory_and_its_file_are_on_one_mount() {
                    let file = tempfile::NamedTempFile::new().unwrap();
                    let mount = mount_id(file.path());
                    assert!(mount.is_some() && mount == mount_id(file.path().parent().unwrap()));
                    assert_eq!(mount_id(&file.path().join("missing")), None);
                }

                #[test]
                fn a_replaced_file_has_another_inode() {
                    let (old, mut new) =
                        (tempfile::NamedTempFile::new().unwrap(), tempfile::NamedTempFile::new().unwrap());
                    new.write_all(b"abc").unwrap();
                    let (before, moved) = (inode(old.path()).unwrap(), inode(new.path()).unwrap());
                    std::fs::rename(new.path(), old.path()).unwrap();
                    assert_eq!(inode(old.path()).unwrap(), crate::Inode { id: moved.id, bytes: 3 });
                    assert_ne!(before.id, moved.id);
                    assert_eq!(inode(new.path()).unwrap_err().kind(), std::io::ErrorKind::NotFound);
                }

                #[test]
                fn a_header_and_a_file_range_arrive_in_order() {
                    let contents: Vec<u8> = (0..200_000_u32).map(|number| (number % 251) as u8).collect();
                    let mut file = tempfile::tempfile().unwrap();
                    file.write_all(&contents).unwrap();
                    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
                    let sender = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
                    let receiver = std::thread::spawn(move || {
                        let mut received = Vec::new();
                        listener.accept().unwrap().0.read_to_end(&mut received).unwrap();
                        received
                    });
                    assert_eq!(
                        send_before_file(sender.as_fd(), &[IoSlice::new(b"he"), IoSlice::new(b"ad")]).unwrap(),
                        4
                    );
                    let (mut position, mut left) = (7, 150_000);
                    while left > 0 {
                        left -= send_file(sender.as_fd(), file.as_fd(), &mut position, left).unwrap();
                    }
                    assert_eq!(position, 150_007);
                    assert_eq!(send_file(sender.as_fd(), file.as_fd(), &mut 200_000, 1).unwrap(), 0, "end of file");
                    drop(sender);
                    assert!(receiver.join().unwrap() == [b"head", &contents[7..150_007]].concat());
                }

                #[test]
                fn the_process_reports_its_resources() {
                    let (resident, total) = (resident_bytes().unwrap(), total_memory_bytes().unwrap());
                    assert!(resident > 0 && resident < total, "{resident} of {total}");
                    assert!(mapped_bytes().is_none_or(|mapped| mapped < total));
                    assert!(open_file_count() >= 3);
                    assert!(max_open_files(Some(100)) == Some(100));
                    assert!(process_counters().threads < 10_000);
                }

                #[test]
                fn optional_facilities_work_or_decline() {
                    let directory = tempfile::tempdir().unwrap();
                    let file = std::fs::File::create(directory.path().join("file")).unwrap();
                    let buffer = vec![1; 8192];
                    let block = &buffer[buffer.as_ptr().align_offset(4096)..][..4096];
                    let is_written = write_uncached(&file, block, 0).unwrap();
                    crate::sync_data(&file).unwrap();
                    assert_eq!(file.metadata().unwrap().len(), if is_written { 4096 } else { 0 });

                    if let Ok(mut direct) = open_direct(&directory.path().join("file")) {
                        direct.write_all(block).unwrap();
                        assert_eq!(std::fs::read(directory.path().join("file")).unwrap(), block);
                    }

                    let open = std::fs::File::open(directory.path()).unwrap();
                    assert!(path_of_open_directory(&open).is_none_or(|path| path.join("file").is_file()));

                    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
                    let owner = listening_process(listener.local_addr().unwrap().port());
                    assert!(owner.is_none_or(|(pid, _)| pid == std::process::id()));

                    match create_timer().unwrap() {
                        Some(timer) => set_timer(timer.as_fd(), Duration::from_secs(1)).unwrap(),
                        None => assert!(set_timer(file.as_fd(), Duration::from_secs(1)).is_err()),
                    }
                }
            }
        };
    }

    #[cfg(target_os = "linux")]
    contract!(linux);
    contract!(portable);
}
