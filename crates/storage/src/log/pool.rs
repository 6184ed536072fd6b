//! Files waiting to become log files: recycled or new ones (`free-N`), and the small reserve for a full disk (`reserve-N`).
//!
//! Making a file takes as long as writing 64 MiB of zeros, so it is done under a lock of its own, which only those wait for
//! who need a file that is not there. While the log is busy there are no zeros: they would take as much of the disk as the log itself, and
//! more time than they save.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::{
    error::{StorageError, is_full},
    fs::{File, FileSystem, Inode, is_displaced},
    log::LogOptions,
};

/// A preallocated file that holds nothing of worth.
pub(crate) struct FreeFile {
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn File>,
    pub(crate) capacity: u32,
    /// Beyond this offset there are only zeros.
    pub(crate) dirty_end: u32,
    /// What `path` named when the file entered the pool.
    inode: Option<Inode>,
}

impl FreeFile {
    pub(crate) fn new(fs: &dyn FileSystem, path: PathBuf, file: Arc<dyn File>, capacity: u32, dirty_end: u32) -> Self {
        Self { inode: fs.inode(&path).ok(), path, file, capacity, dirty_end }
    }
}

/// The files in waiting.
pub(crate) struct Pool {
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    options: LogOptions,
    making: Mutex<()>,
    /// The log waits for the file that is being made.
    is_awaited: AtomicBool,
    /// The disk is below its free space limit.
    pub(crate) is_space_low: AtomicBool,
    /// That limit.
    pub(crate) free_limit_bytes: AtomicU64,
    /// See [`super::Log::set_extra_free_bytes`].
    pub(crate) extra_free_bytes: AtomicU64,
    /// Bytes that the log has written.
    written: AtomicU64,
    /// The sum of all [`InTransit`].
    transit_bytes: AtomicU64,
    waiting: Mutex<Waiting>,
}

/// Counts files that are neither in the pool nor in the log, until it is dropped.
pub(crate) struct InTransit<'a> {
    total: &'a AtomicU64,
    bytes: u64,
}

impl Drop for InTransit<'_> {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::SeqCst);
    }
}

/// New files get zeros while the log writes less than one byte for so many of them: then the disk has time for it.
const ZEROS_PER_BYTE: u64 = 8;
/// Freeing this many bytes holds up the device for about as long as one sync.
const SHRINK_STEP_BYTES: usize = 1 << 20;
/// The pause after each step lets waiting syncs pass.
const SHRINK_PAUSE: Duration = Duration::from_millis(1);
/// The second file of the log leaves only this fraction of [`LogOptions::min_free_bytes`] free. The newest file is never compacted, so a
/// log with one file cannot free any space. The fraction is enough to rewrite a segment that is half dead.
const SECOND_FILE_DIVISOR: u64 = 2;
/// A refused entry is submitted again within this time for as long as its group needs it.
const RESUBMISSION_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Waiting {
    free: Vec<FreeFile>,
    /// The fewest free files there were since the last look at what is not needed.
    fewest_free: usize,
    reserve: Vec<FreeFile>,
    next_name: u64,
    /// The last attempt to make a file found no space.
    full: bool,
    /// Why, as the system said.
    reason: String,
    /// It was told that the log waits for that.
    is_told: bool,
    /// When [`Pool::make_large`] last found no space.
    large_file_refused_at: Option<Instant>,
    /// The space of a reserve file was given up, and the reserve is not complete since.
    given_up: bool,
    /// [`Pool::overwrite`] has deleted a file, and the reserve is not complete since.
    is_space_released: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Free,
    Reserve,
}

const UNFINISHED: &str = ".new";

impl Kind {
    fn prefix(self) -> &'static str {
        match self {
            Kind::Free => "free-",
            Kind::Reserve => "reserve-",
        }
    }
}

impl Pool {
    /// Takes up the files that an earlier run left, and removes unfinished ones.
    pub(crate) fn open(fs: Arc<dyn FileSystem>, dir: &Path, options: LogOptions) -> Result<Pool, StorageError> {
        let mut waiting = Waiting::default();
        for listed in fs.list(dir).map_err(StorageError::io("list", dir))? {
            let path = dir.join(&listed.name);
            let kinds = [(Kind::Free, options.file_bytes), (Kind::Reserve, options.reserve_bytes)];
            let known = kinds.into_iter().find(|(kind, _)| listed.name.starts_with(kind.prefix()));
            let Some((kind, capacity)) = known else { continue };
            let number = listed.name[kind.prefix().len()..].parse::<u64>();
            let Ok(number) = number else {
                fs.remove(&path).map_err(StorageError::io("remove", &path))?;
                continue;
            };
            waiting.next_name = waiting.next_name.max(number);
            match (listed.bytes == u64::from(capacity)).then(|| fs.open(&path)) {
                Some(Ok(file)) => waiting.of(kind).push(FreeFile::new(&*fs, path, file, capacity, capacity)),
                Some(Err(error)) if !crate::is_read_error(&error) => {
                    return Err(StorageError::io("open", &path)(error));
                }
                _ => crate::remove_obsolete(&*fs, &path).map_err(StorageError::io("remove", &path))?,
            }
        }
        Ok(Pool::with(fs, dir, options, waiting))
    }

    /// A pool for a log that is only read. It leaves the spare files closed, so that their deletion frees their space.
    pub(crate) fn empty(fs: Arc<dyn FileSystem>, dir: &Path, options: LogOptions) -> Pool {
        Pool::with(fs, dir, options, Waiting::default())
    }

    fn with(fs: Arc<dyn FileSystem>, dir: &Path, options: LogOptions, waiting: Waiting) -> Pool {
        Pool {
            fs,
            dir: dir.to_path_buf(),
            options,
            making: Mutex::new(()),
            is_awaited: AtomicBool::new(false),
            is_space_low: AtomicBool::new(false),
            free_limit_bytes: AtomicU64::new(0),
            extra_free_bytes: AtomicU64::new(0),
            written: AtomicU64::new(0),
            transit_bytes: AtomicU64::new(0),
            waiting: Mutex::new(waiting),
        }
    }

    /// Whether there is no file for ordinary submissions, and no space to make one.
    pub(crate) fn is_exhausted(&self) -> bool {
        let mut waiting = self.waiting.lock();
        waiting.tell_if_exhausted();
        waiting.full && waiting.free.is_empty()
    }

    /// Whether an entry that needs a file of its own is being refused for lack of space.
    pub(crate) fn awaits_space(&self) -> bool {
        self.waiting.lock().large_file_refused_at.is_some_and(|at| at.elapsed() < RESUBMISSION_TIMEOUT)
    }

    /// Whether publishers wait for disk space.
    pub(crate) fn blocks_publishers(&self) -> bool {
        self.is_exhausted() || self.is_space_low.load(Ordering::Relaxed)
    }

    /// Whether the last attempt to make a file found no space.
    pub(crate) fn is_full(&self) -> bool {
        self.waiting.lock().full
    }

    /// The log has written so much more.
    pub(crate) fn note_written(&self, bytes: u32) {
        self.written.fetch_add(bytes.into(), Ordering::Relaxed);
    }

    /// A file for the log to go on in, made now if none is at hand; `in_haste`: all that was submitted waits for it.
    /// `log_files` is the number of files that the log has.
    pub(crate) fn take(&self, in_haste: bool, log_files: usize) -> Result<FreeFile, StorageError> {
        if let Some(free) = self.first_intact(|| self.pop(Kind::Free)) {
            return Ok(free);
        }
        self.is_awaited.store(in_haste, Ordering::Relaxed);
        let _making = self.making.lock();
        let taken = match self.first_intact(|| self.pop(Kind::Free)) {
            Some(free) => Ok(free),
            None => self.make(Kind::Free, log_files),
        };
        self.is_awaited.store(false, Ordering::Relaxed);
        taken
    }

    /// A file for something that does not fit into an ordinary one. It is written once and not kept, so it is not filled with zeros.
    pub(crate) fn make_large(&self, capacity: u32) -> Result<FreeFile, StorageError> {
        let name = self.waiting.lock().name(Kind::Free);
        let made = self.try_make(capacity, self.options.min_free_bytes, &name, |file, size| file.allocate(size));
        let mut waiting = self.waiting.lock();
        match &made {
            Ok(_) => waiting.goes_on(),
            Err(error) if error.is_full() => {
                waiting.large_file_refused_at = Some(Instant::now());
                waiting.waits(error);
            }
            Err(_) => {}
        }
        made
    }

    /// A file of the reserve. One is not to be had: its space is for what makes the log shorter.
    pub(crate) fn take_reserve(&self) -> Option<FreeFile> {
        self.first_intact(|| {
            let mut waiting = self.waiting.lock();
            let kept = usize::from(!waiting.given_up && !waiting.is_space_released);
            if waiting.reserve.len() > kept { waiting.reserve.pop() } else { None }
        })
    }

    /// Takes files until one has not been deleted, replaced or truncated by another program. Discards the others.
    fn first_intact(&self, mut pop: impl FnMut() -> Option<FreeFile>) -> Option<FreeFile> {
        loop {
            let free = pop()?;
            if !is_displaced(&*self.fs, &free.path, free.inode, free.capacity.into()) {
                return Some(free);
            }
            tracing::warn!(file = %free.path.display(), "a spare write-ahead log file was deleted, replaced or truncated; using another one");
            // Best effort: the next start reuses or deletes a remaining file.
            let _ = self.remove(free);
        }
    }

    /// Removes a file of the reserve, so that others can use its space. Returns false if that was done, and the reserve is not complete again.
    pub(crate) fn give_up_reserve(&self) -> Result<bool, StorageError> {
        let given_up = {
            let mut waiting = self.waiting.lock();
            if waiting.given_up { None } else { waiting.reserve.pop() }
        };
        let Some(given_up) = given_up else { return Ok(false) };
        self.waiting.lock().given_up = true;
        self.remove(given_up)?;
        Ok(true)
    }

    /// Runs a write within an allocated file. A copy-on-write file system needs free space for it, and cannot use the space of
    /// the files here. Those files are therefore deleted, one at a time, until the write succeeds.
    pub(crate) fn overwrite<T>(&self, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        loop {
            let error = match write() {
                Err(error) if is_full(&error) => error,
                result => return result,
            };
            // Dropping the descriptor allows the file system to free the space.
            let Some(FreeFile { path, .. }) = self.pop(Kind::Free).or_else(|| self.pop(Kind::Reserve)) else {
                return Err(error);
            };
            {
                let mut waiting = self.waiting.lock();
                waiting.is_space_released = true;
                waiting.found_none(&StorageError::Full { dir: self.dir.clone() });
            }
            self.remove_path(&path)?;
            self.fs.sync_dir(&self.dir)?;
            tracing::warn!(file = %path.display(), "disk is full; deleted a spare write-ahead log file to make room");
        }
    }

    fn pop(&self, kind: Kind) -> Option<FreeFile> {
        let mut waiting = self.waiting.lock();
        let popped = waiting.of(kind).pop();
        waiting.fewest_free = waiting.fewest_free.min(waiting.free.len());
        popped
    }

    /// Takes in a file that holds nothing of worth any more, under its free or reserve name.
    pub(crate) fn put_back(&self, free: FreeFile) {
        let kind = if free.capacity == self.options.file_bytes { Kind::Free } else { Kind::Reserve };
        let mut waiting = self.waiting.lock();
        if kind == Kind::Free {
            waiting.found_room();
        }
        waiting.of(kind).push(free);
    }

    /// A name for a file that leaves the log; `None` if a file of its size is of no use.
    pub(crate) fn name_for(&self, capacity: u32) -> Option<PathBuf> {
        let mut waiting = self.waiting.lock();
        let kind = match capacity {
            bytes if bytes == self.options.file_bytes => Kind::Free,
            bytes if bytes == self.options.reserve_bytes && waiting.reserve.len() < self.options.reserve_files => {
                Kind::Reserve
            }
            _ => return None,
        };
        Some(self.dir.join(waiting.name(kind)))
    }

    /// Makes the files that should be at hand, the reserve first: it gets the space of a free file if there is no other. What cannot be made
    /// for want of space is tried again at the next call. `log_files` returns the number of files that the log has or is starting.
    pub(crate) fn fill(&self, want_free: bool, log_files: impl Fn() -> usize) -> Result<(), StorageError> {
        let _making = self.making.lock();
        loop {
            let kind = {
                let mut waiting = self.waiting.lock();
                let is_incomplete = waiting.reserve.len() < self.options.reserve_files;
                waiting.given_up &= is_incomplete;
                waiting.is_space_released &= is_incomplete;
                if is_incomplete {
                    Kind::Reserve
                } else if waiting.free.is_empty() && (want_free || waiting.full) {
                    Kind::Free
                } else {
                    return Ok(());
                }
            };
            let _transit = self.in_transit(self.options.file_bytes.into());
            match self.make(kind, log_files()) {
                Ok(free) => self.waiting.lock().of(kind).push(free),
                // Space would not help.
                Err(StorageError::NoFile { .. }) => return Ok(()),
                Err(error) if error.is_full() => {
                    let for_reserve = if kind == Kind::Reserve { self.pop(Kind::Free) } else { None };
                    let Some(free) = for_reserve else { return Ok(()) };
                    self.remove(free)?;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Removes the free files that the log could have done without since the last call.
    pub(crate) fn trim_unused(&self) -> Result<(), StorageError> {
        let keep = {
            let mut waiting = self.waiting.lock();
            let keep = waiting.free.len() - waiting.fewest_free;
            waiting.fewest_free = keep;
            keep
        };
        let excess = self.take_excess(keep);
        let _transit = self.in_transit(excess.iter().map(|free| u64::from(free.capacity)).sum());
        excess.into_iter().try_for_each(|free| {
            self.shrink(&free);
            self.remove(free)
        })
    }

    /// Frees a file's blocks in steps, while the log is in use. Deleting 64 MiB at once can hold up the device for 10 ms.
    fn shrink(&self, free: &FreeFile) {
        for size in (0..free.capacity).step_by(SHRINK_STEP_BYTES).skip(1).rev() {
            // A file of the wrong size is removed at the next start.
            if self.is_full() || free.file.truncate(size.into()).is_err() {
                return;
            }
            std::thread::sleep(SHRINK_PAUSE);
        }
    }

    /// Removes files beyond those to keep.
    pub(crate) fn trim(&self, keep: usize) -> Result<(), StorageError> {
        self.take_excess(keep).into_iter().try_for_each(|free| self.remove(free))
    }

    fn take_excess(&self, keep: usize) -> Vec<FreeFile> {
        let mut waiting = self.waiting.lock();
        let keep = keep.min(waiting.free.len());
        waiting.fewest_free = waiting.fewest_free.min(keep);
        waiting.free.split_off(keep)
    }

    fn remove(&self, free: FreeFile) -> Result<(), StorageError> {
        self.remove_path(&free.path).map_err(StorageError::io("remove", &free.path))
    }

    /// Deletes a spare file, unless another program has deleted it already.
    fn remove_path(&self, path: &Path) -> io::Result<()> {
        match self.fs.remove(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Counts files that are being created, recycled, deleted or added to the log.
    pub(crate) fn in_transit(&self, bytes: u64) -> InTransit<'_> {
        self.transit_bytes.fetch_add(bytes, Ordering::SeqCst);
        InTransit { total: &self.transit_bytes, bytes }
    }

    /// See [`super::LogUsage::transit_bytes`].
    pub(crate) fn transit_bytes(&self) -> u64 {
        self.transit_bytes.load(Ordering::SeqCst)
    }

    /// Bytes on disk of all files here.
    pub(crate) fn bytes(&self) -> u64 {
        let waiting = self.waiting.lock();
        waiting.free.iter().chain(&waiting.reserve).map(|free| u64::from(free.capacity)).sum()
    }

    fn make(&self, kind: Kind, log_files: usize) -> Result<FreeFile, StorageError> {
        let name = self.waiting.lock().name(kind);
        let (capacity, keep_free) = match kind {
            Kind::Free if log_files == 1 => {
                (self.options.file_bytes, self.options.min_free_bytes / SECOND_FILE_DIVISOR)
            }
            Kind::Free => {
                (self.options.file_bytes, self.options.min_free_bytes + self.extra_free_bytes.load(Ordering::Relaxed))
            }
            // The log is using the space of the last reserve file that it deleted.
            Kind::Reserve if self.waiting.lock().is_space_released => {
                (self.options.reserve_bytes, self.options.reserve_bytes.into())
            }
            // The reserve is for the time when there is no space, so it may take the last.
            Kind::Reserve => (self.options.reserve_bytes, 0),
        };
        let written = || self.written.load(Ordering::Relaxed);
        let before = written();
        // The reserve is written on a full disk, where nothing is left for the file system to convert extents with.
        let is_calm = |zeros: u64| {
            let busy = (written() - before) * ZEROS_PER_BYTE > zeros + u64::from(self.options.frame_bytes);
            kind == Kind::Reserve || !busy && !self.is_awaited.load(Ordering::Relaxed)
        };
        let made = self.try_make(capacity, keep_free, &name, |file, size| file.preallocate_while(size, &is_calm));
        match &made {
            Ok(_) => self.waiting.lock().found_room(),
            Err(error) if error.is_full() => self.waiting.lock().found_none(error),
            Err(_) => {}
        }
        made
    }

    fn try_make(
        &self,
        capacity: u32,
        keep_free: u64,
        name: &str,
        allocate: impl FnOnce(&dyn File, u64) -> io::Result<()>,
    ) -> Result<FreeFile, StorageError> {
        let free = self.fs.free_bytes(&self.dir).map_err(StorageError::io("get the free disk space of", &self.dir))?;
        if free < u64::from(capacity) + keep_free {
            return Err(StorageError::Full { dir: self.dir.clone() });
        }
        let unfinished = self.dir.join(format!("{name}{UNFINISHED}"));
        let path = self.dir.join(name);
        let file =
            self.fs.create(&unfinished).map_err(|error| match StorageError::io("create", &unfinished)(error) {
                StorageError::Io { source, .. } => StorageError::NoFile { dir: self.dir.clone(), source },
                error => error,
            })?;
        let allocated = allocate(&*file, u64::from(capacity))
            .and_then(|()| file.sync())
            .and_then(|()| self.fs.rename(&unfinished, &path))
            .map_err(StorageError::io("allocate", &path));
        if let Err(error) = allocated {
            // Best effort: opening the log removes it, too.
            let _ = self.fs.remove(&unfinished);
            return Err(error);
        }
        Ok(FreeFile::new(&*self.fs, path, file, capacity, 0))
    }
}

impl Waiting {
    fn found_room(&mut self) {
        self.full = false;
        self.goes_on();
    }

    fn found_none(&mut self, error: &StorageError) {
        (self.full, self.reason) = (true, error.to_string());
        self.tell_if_exhausted();
    }

    fn tell_if_exhausted(&mut self) {
        if self.full && self.free.is_empty() {
            let reason = std::mem::take(&mut self.reason);
            self.waits(&reason);
            self.reason = reason;
        }
    }

    /// Says, once, that the log has nowhere to go on.
    fn waits(&mut self, error: &dyn std::fmt::Display) {
        if !std::mem::replace(&mut self.is_told, true) {
            tracing::warn!(%error, "write-ahead log cannot grow; publishers wait until it can");
        }
    }

    fn goes_on(&mut self) {
        if std::mem::take(&mut self.is_told) {
            tracing::info!("write-ahead log accepts messages again");
        }
    }

    fn of(&mut self, kind: Kind) -> &mut Vec<FreeFile> {
        match kind {
            Kind::Free => &mut self.free,
            Kind::Reserve => &mut self.reserve,
        }
    }

    fn name(&mut self, kind: Kind) -> String {
        self.next_name += 1;
        format!("{}{}", kind.prefix(), self.next_name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SimFs;

    #[test]
    fn an_unused_file_shrinks_in_steps_and_a_partly_shrunk_one_is_not_reused() {
        let (fs, dir, step) = (SimFs::new(1), Path::new("log"), SHRINK_STEP_BYTES as u64);
        let options = LogOptions { file_bytes: 4 * step as u32, reserve_files: 0, ..LogOptions::default() };
        let pool = Pool::open(Arc::new(fs.clone()), dir, options.clone()).unwrap();
        pool.put_back(pool.take(false, 0).unwrap());
        pool.trim_unused().unwrap();
        let observer = fs.open(&dir.join("free-1")).unwrap();
        pool.trim_unused().unwrap();
        assert_eq!(observer.size().unwrap(), step, "only the last step is freed by the removal");
        pool.take(false, 0).unwrap().file.truncate(2 * step).unwrap();
        assert_eq!(Pool::open(Arc::new(fs.clone()), dir, options).unwrap().bytes(), 0);
        assert_eq!(fs.list(dir).unwrap(), []);
    }

    #[test]
    fn free_files_that_the_log_did_not_need_are_given_up() {
        let options = LogOptions { file_bytes: 64 << 10, reserve_files: 0, ..LogOptions::default() };
        let pool = Pool::open(Arc::new(SimFs::new(1)), Path::new("log"), options).unwrap();
        let use_files = |count| {
            let taken: Vec<_> = (0..count).map(|_| pool.take(false, 0).unwrap()).collect();
            taken.into_iter().for_each(|file| pool.put_back(file));
        };
        let free_after_trim = || {
            pool.trim_unused().unwrap();
            pool.waiting.lock().free.len()
        };
        use_files(4);
        assert_eq!(free_after_trim(), 4, "all were in use");
        use_files(2);
        assert_eq!(free_after_trim(), 2, "two have been enough since");
        assert_eq!(free_after_trim(), 0, "none was needed since");
    }
}
