//! Keeping files at hand and letting go of those that are not needed: what the maintenance thread does, or the simulator
//! between two turns.

use std::{ops::RangeInclusive, sync::atomic::Ordering};

use super::{
    Log, Message, State,
    files::{ASIDE, LogFile},
    index::GroupIndex,
    pool::FreeFile,
};
use crate::{
    error::StorageError,
    fs::free_name,
    types::{FileNumber, GroupId},
};

/// Files to copy out at once: enough for the segments that come of it to be of a good size, few enough to be quick.
const COPY_OUT_FILES: usize = 8;
/// What is live in the files to copy out at once, in bytes, is hardly more than this: a segment's worth, so that the list of what is copied
/// stays small.
const COPY_OUT_BYTES: u64 = 64 << 20;

/// Whether a file is so full that the next one is to be at hand.
pub(super) fn wants_next(end: u32, capacity: u32) -> bool {
    end > capacity / 2
}

impl Log {
    /// Recycles what is not needed, prepares the next file, fills the reserve. Quick when there is nothing to do. Calls
    /// from several threads wait for each other.
    pub fn maintain(&self) -> Result<(), StorageError> {
        self.recycle()?;
        let shared = &*self.shared;
        let want_free = {
            let state = shared.state.read();
            let newest = state.files.values().next_back();
            newest.is_some_and(|file| wants_next(file.end, file.header.capacity))
        };
        // The flag is read first, so that a concurrent switch counts at least once.
        let log_files = || usize::from(shared.is_switching.load(Ordering::SeqCst)) + shared.state.read().files.len();
        shared.pool.fill(want_free, log_files)?;
        shared.pool.trim(shared.options.free_files)
    }

    /// Gives back the space of recycled files: for a node that has been idle for a while. The reserve stays.
    pub fn release_free_files(&self) -> Result<(), StorageError> {
        self.shared.pool.trim(0)
    }

    /// Gives back the space of those that the log could have done without since the last call: for a node whose log was longer once.
    pub fn release_unused_files(&self) -> Result<(), StorageError> {
        self.shared.pool.trim_unused()
    }

    /// Gives up a reserve file, so that something can be written by which the log gets shorter (a snapshot). Returns whether there was one. It
    /// is made again as soon as there is space, and only then another is given up.
    pub fn give_up_reserve(&self) -> Result<bool, StorageError> {
        self.shared.pool.give_up_reserve()
    }

    /// The oldest files, if it is time to copy what is live in them into segments: the log exceeds its budget, or is much
    /// larger than what is live in it. `slack_bytes` replaces the option when given (an idle node wants less).
    ///
    /// The caller writes the survivors of all groups, moves its queues to the new places, and releases the old ones; the
    /// files leave by themselves. Files whose entries are not compacted yet are not named: copying them would not free them.
    pub fn copy_out_due(&self, slack_bytes: Option<u64>) -> Option<RangeInclusive<FileNumber>> {
        let state = self.shared.state.read();
        if !state.accounted {
            return None;
        }
        let newest = *state.files.keys().next_back()?;
        let mut due = None;
        let mut excess = self.excess(&state, slack_bytes);
        let mut copied = 0;
        // There is space for a copy of one file then ([`super::LogOptions::min_free_bytes`]).
        let files = if self.shared.pool.blocks_publishers() { 1 } else { COPY_OUT_FILES };
        for (&number, file) in state.files.iter().take(files) {
            if number == newest || excess == 0 || !file.is_compacted(&state.groups) {
                break;
            }
            // An upper bound, because messages with a shared body become a single segment.
            copied += file.live().min(file.end.into());
            if due.is_some() && copied > COPY_OUT_BYTES {
                break;
            }
            excess = excess.saturating_sub(u64::from(file.header.capacity));
            due = Some(number);
        }
        due.map(|last| *state.files.keys().next().expect("the collection is not empty")..=last)
    }

    /// Reports the disk's free space limit, and whether its alarm is set. Compaction then frees all dead space, one file at a time.
    pub fn set_disk_alarm(&self, free_limit_bytes: u64, is_low: bool) {
        self.shared.pool.free_limit_bytes.store(free_limit_bytes, Ordering::Relaxed);
        self.shared.pool.is_space_low.store(is_low, Ordering::Relaxed);
    }

    /// Whether the dead space must be freed soon: it is larger than the free disk space above the limit, or publishers already wait for space.
    pub fn must_free_dead_space(&self) -> bool {
        let shared = &self.shared;
        let limit = shared.pool.free_limit_bytes.load(Ordering::Relaxed);
        shared.pool.blocks_publishers()
            || shared
                .fs
                .free_bytes(&shared.dir)
                .is_ok_and(|free| free.saturating_sub(limit) < self.excess_bytes(Some(0)))
    }

    /// Makes compaction free the dead space in the current files, even if it is below the usual threshold.
    pub fn reclaim_dead_space(&self) {
        let mut state = self.shared.state.write();
        state.reclaim_before = state.files.keys().next_back().copied().unwrap_or_default();
    }

    /// By how many bytes the log is larger than its budget, or than what is live in it allows. `slack_bytes` replaces the option when given.
    pub fn excess_bytes(&self, slack_bytes: Option<u64>) -> u64 {
        self.excess(&self.shared.state.read(), slack_bytes)
    }

    fn excess(&self, state: &State, slack_bytes: Option<u64>) -> u64 {
        let options = &self.shared.options;
        let live: u64 = state.files.values().map(LogFile::occupied).sum();
        // On a full disk whatever is not alive keeps publishers waiting.
        let is_reclaiming = state.files.keys().next().is_some_and(|oldest| *oldest < state.reclaim_before);
        let times = if is_reclaiming || self.shared.pool.blocks_publishers() { 1 } else { 2 };
        let allowed = live.saturating_mul(times).saturating_add(slack_bytes.unwrap_or(options.slack_bytes));
        state.log_bytes().saturating_sub(allowed.min(options.budget_bytes)).max(state.retired_bytes())
    }

    /// Whether the log has such a file. One that is missing left it, or was lost in damage that was accepted.
    pub fn has_file(&self, file: FileNumber) -> bool {
        self.shared.state.read().files.contains_key(&file)
    }

    /// Whether the log has what lies at a place: not if it is lost in damage that was accepted.
    pub fn has(&self, file: FileNumber, offset: u32) -> bool {
        self.shared.state.read().files.get(&file).is_some_and(|file| file.has(offset))
    }

    /// The oldest file of the log: what lies in earlier ones is in segments.
    pub fn oldest_file(&self) -> FileNumber {
        self.shared.state.read().files.keys().next().copied().unwrap_or_default()
    }

    /// The size of the largest file up to `last` that exceeds [`super::LogOptions::file_bytes`], or 0. The newest file does not count,
    /// because it cannot be compacted.
    pub fn oversized_file_bytes(&self, last: FileNumber) -> u64 {
        let state = self.shared.state.read();
        let older = state.files.iter().take(state.files.len().saturating_sub(1));
        let sizes = older.take_while(|(number, _)| **number <= last).map(|(_, file)| file.header.capacity);
        sizes.filter(|bytes| *bytes > self.shared.options.file_bytes).max().map_or(0, u64::from)
    }

    /// Makes new files leave this much space free in addition to [`super::LogOptions::min_free_bytes`].
    pub fn set_extra_free_bytes(&self, bytes: u64) {
        self.shared.pool.extra_free_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Where the log ends, as far as it is durable: file and offset.
    pub fn end(&self) -> (FileNumber, u32) {
        let state = self.shared.state.read();
        state.files.last_key_value().map_or_else(Default::default, |(&number, file)| (number, file.end))
    }

    /// The oldest file with entries that are still needed, and the groups that need them: what to compact to free space.
    pub fn most_retentive_groups(&self) -> Option<(Vec<GroupId>, FileNumber)> {
        let state = self.shared.state.read();
        let file = state.groups.values().filter_map(GroupIndex::oldest_file).min()?;
        let needs_it = state.groups.iter().filter(|(_, log)| log.oldest_file() == Some(file));
        Some((needs_it.map(|(&group, _)| group).collect(), file))
    }

    /// The file of a group's last entry, unless that is compacted.
    pub fn newest_file_of(&self, group: GroupId) -> Option<FileNumber> {
        self.shared.state.read().groups.get(&group)?.newest_file()
    }

    /// Whether the space of a leaving file is needed to copy the next one. If the file were recycled, new messages would take it, and
    /// the dead files behind a long backlog could never leave a full disk.
    fn needs_space_to_copy(&self, capacity: u32) -> bool {
        let shared = &*self.shared;
        // A segment can be somewhat larger than its messages were in the log.
        let needed = shared.options.min_free_bytes / 4 * 5;
        // A full log is compacted without slack, up to its newest file.
        let is_compacting_all = || shared.pool.is_exhausted() && shared.state.read().files.len() > 1;
        capacity == shared.options.file_bytes
            && shared.fs.free_bytes(&shared.dir).is_ok_and(|free| free < needed)
            && (self.excess_bytes(None) > 0 || is_compacting_all())
    }

    /// Lets go of the oldest files in two steps: first a durable record says that they may be missing, then they leave.
    /// Otherwise a crash in between would look like damage.
    fn recycle(&self) -> Result<(), StorageError> {
        let shared = &*self.shared;
        let (leaving, announce) = {
            let mut state = shared.state.write();
            let oldest_needed = state.oldest_needed();
            let announced = state.oldest;
            let mut leaving = Vec::new();
            while let Some(entry) = state.files.first_entry().filter(|entry| *entry.key() < announced) {
                leaving.push(entry.remove());
            }
            (leaving, oldest_needed.filter(|&needed| needed > announced))
        };
        if let Some(oldest) = announce {
            shared.inbox.lock().messages.push(Message::Oldest(oldest));
            self.interrupt();
        }
        if leaving.is_empty() {
            return Ok(());
        }
        let pool = &shared.pool;
        let _transit = pool.in_transit(leaving.iter().map(|file| u64::from(file.header.capacity)).sum());
        let (mut free, mut result) = (Vec::new(), Ok(()));
        // Only a restart finds these files again, so an error for one of them must not leave the others on the disk.
        for file in leaving {
            match self.recycle_file(&file) {
                Ok(reused) => free.extend(reused),
                Err(error) => result = result.and(Err(error)),
            }
        }
        // Only when the old names are gone for good may the contents be overwritten.
        shared.fs.sync_dir(&shared.dir).map_err(StorageError::io("sync", &shared.dir))?;
        for file in free {
            pool.put_back(file);
        }
        result
    }

    /// Quarantines, deletes or renames a file that has left the log. Returns it if it can be reused.
    fn recycle_file(&self, file: &LogFile) -> Result<Option<FreeFile>, StorageError> {
        let shared = &*self.shared;
        shared.reading.lock().forget(file.number());
        let capacity = file.header.capacity;
        if file.is_damaged() {
            let aside = free_name(&*shared.fs, &file.path, ASIDE)?;
            match shared.fs.rename(&file.path, &aside) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
                renamed => renamed.map_err(StorageError::io("rename", &file.path))?,
            }
            tracing::warn!(file = %aside.display(), "quarantined a corrupt write-ahead log file that is no longer needed; unless it was repaired, check it with `warrenmq salvage` before you delete it");
            return Ok(None);
        }
        // To be used again it has to be opened, for which there may be no descriptor left.
        let is_reusable = |_: &_| !file.has_read_error() && !self.needs_space_to_copy(capacity);
        let name = shared.pool.name_for(capacity).filter(is_reusable);
        let Some((path, open)) = name.and_then(|path| Some((path, shared.fs.open(&file.path).ok()?))) else {
            crate::remove_obsolete(&*shared.fs, &file.path).map_err(StorageError::io("remove", &file.path))?;
            return Ok(None);
        };
        shared.fs.rename(&file.path, &path).map_err(StorageError::io("rename", &file.path))?;
        Ok(Some(FreeFile::new(&*shared.fs, path, open, capacity, capacity)))
    }
}

impl State {
    /// The first file that cannot leave: the newest at the latest.
    fn oldest_needed(&self) -> Option<FileNumber> {
        let newest = *self.files.keys().next_back()?;
        if !self.accounted {
            return None;
        }
        let needed = |file: &&LogFile| file.live() > 0 || !file.is_compacted(&self.groups);
        Some(self.files.values().find(needed).map_or(newest, LogFile::number).min(newest))
    }
}
