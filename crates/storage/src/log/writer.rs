//! The writing side: one turn takes all that was submitted, writes it as few frames, syncs once, and reports.
//!
//! What a turn must never do: report what is not synced; leave half of a submission; write a submission of a group after
//! one that failed; write anything after a failed write or sync.

mod displaced;
mod syncing;
mod waiting;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use super::{
    Completion, Entry, Message, Operation, Placed, Shared, Submission, Tenant, Written,
    builder::{Done, FrameBuilder},
    device::Device,
    direct::DirectWriter,
    files::{LogFile, log_path},
    frame::{FRAME_ALIGNMENT, FRAME_HEADER_BYTES},
    header::{FileHeader, HEADER_BYTES, MAX_FILE_BYTES},
    index::FramePlace,
    maintenance::wants_next,
    overlap::OverlappingSyncs,
    pool::{FreeFile, Pool},
    record::{MAX_HARD_STATE_BYTES, Record},
};
use crate::{
    error::StorageError,
    fs::{File, FileSystem, Inode},
    types::{FileNumber, FrameNumber, GroupId, Index, Ticket},
};

/// Room kept at the end of each file for the frame that names the next one.
const SEAL_BYTES: u32 = 2 * FRAME_HEADER_BYTES;

/// Room kept at the end of each file for compactions and for the news of files that leave: on a full disk these are what the next file
/// comes of. A hundred bytes each, one for every group.
const SHORTENING_BYTES: u32 = 2048;

/// What of a file is not for submissions at most, but for the groups' states in its first frame.
const FILE_OVERHEAD: u32 = HEADER_BYTES + 2 * (FRAME_HEADER_BYTES + FRAME_ALIGNMENT) + SHORTENING_BYTES + SEAL_BYTES;

/// Largest submission: the largest file less room for the states of very many groups. 768 MiB, for messages of 512 MiB with what came at the same time.
const MAX_SUBMISSION_BYTES: u32 = MAX_FILE_BYTES / 4 * 3;
const _: () = assert!(MAX_SUBMISSION_BYTES < MAX_FILE_BYTES - FILE_OVERHEAD);

/// The first of these turns writes what was submitted before the close, and the others what its completions submit. A follower keeps
/// receiving appends, so a turn without submissions may never come.
const MAX_TURNS_AFTER_CLOSE: u32 = 3;

/// What a turn did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    /// Nothing was submitted.
    Idle,
    /// Something was, and has been reported.
    Worked,
    /// The log was closed and everything submitted before has been reported.
    Closed,
}

/// The writing side of the log.
pub struct Writer {
    shared: Arc<Shared>,
    completion: Arc<dyn Completion>,
    file: CurrentFile,
    /// What the path of the current file named when the writer began to use it.
    inode: Option<Inode>,
    /// The current file was deleted, replaced or truncated, so it takes no further submission.
    is_displaced: bool,
    next_frame: FrameNumber,
    session: u32,
    session_begun: bool,
    /// The last frame is an empty one, or there is none yet: nothing to prove.
    proven: bool,
    /// Groups with a submission that failed, and why: nothing more of them until they resume.
    stalled: BTreeMap<GroupId, StorageError>,
    /// Groups as they will be when all that is written is synced.
    planned: BTreeMap<GroupId, Plan>,
    frame: FrameBuilder,
    /// Frames written since the last sync was started.
    unsynced: Vec<UnsyncedFrame>,
    /// The time that their direct writes took. A buffered write spends it in the sync.
    direct_time: Duration,
    direct: DirectWriter,
    overlapping: OverlappingSyncs,
    device: Device,
    /// [`Writer::run`] drives the writer. A simulation calls [`Writer::turn`], and must not depend on the real time.
    is_threaded: bool,
    /// The turns that began after [`super::Log::close`].
    turns_after_close: u32,
    tenant: Option<Box<dyn Tenant>>,
}

pub(super) struct CurrentFile {
    pub(super) number: FileNumber,
    pub(super) file: Arc<dyn File>,
    pub(super) path: PathBuf,
    pub(super) salt: u64,
    pub(super) capacity: u32,
    pub(super) end: u32,
    pub(super) synced: u32,
}

impl CurrentFile {
    pub(super) fn again(&self) -> CurrentFile {
        CurrentFile { file: self.file.clone(), path: self.path.clone(), ..*self }
    }
}

/// How far a group's log goes, for the order of submissions.
#[derive(Clone, Copy, Debug, Default)]
struct Plan {
    compacted: Index,
    last: Index,
}

pub(super) struct UnsyncedFrame {
    offset: u32,
    length: u32,
    records: Vec<Record>,
    done: Vec<Done>,
}

impl Writer {
    pub(super) fn new(
        shared: Arc<Shared>,
        completion: Arc<dyn Completion>,
        file: CurrentFile,
        next_frame: FrameNumber,
        session: u32,
    ) -> Writer {
        // A crash may have left a file whose first frame was torn off.
        let frame = if file.end == HEADER_BYTES { first_frame(&shared) } else { FrameBuilder::default() };
        Writer {
            inode: shared.fs.inode(&file.path).ok(),
            is_displaced: false,
            shared,
            completion,
            file,
            next_frame,
            session,
            session_begun: false,
            proven: false,
            stalled: BTreeMap::new(),
            planned: BTreeMap::new(),
            frame,
            unsynced: Vec::new(),
            direct_time: Duration::ZERO,
            direct: DirectWriter::default(),
            overlapping: OverlappingSyncs::default(),
            device: Device::default(),
            is_threaded: false,
            turns_after_close: 0,
            tenant: None,
        }
    }

    /// Writes, syncs and reports all that has been submitted. Only [`Writer::run`] may leave the sync in progress.
    pub fn turn(&mut self) -> Turn {
        let (messages, closed) = {
            let mut inbox = self.shared.inbox.lock();
            inbox.urgent = false;
            (std::mem::take(&mut inbox.messages), inbox.closed)
        };
        let idle = messages.is_empty();
        if !idle {
            self.check_current_file();
        }
        // The descriptors are opened before the writes, so that they see all errors of these writes.
        let may_overlap = !closed && self.device.wants_overlap() && self.overlapping.prepare(&self.shared, &self.file);
        for message in messages {
            match message {
                Message::Submit(submission) => self.take(submission),
                Message::Resume(group) => self.resume(group),
                Message::Oldest(file) => self.announce_oldest(file),
                Message::Retire(file) => self.retire(file),
            }
        }
        if may_overlap && self.overlapping.is_prepared(&self.file) {
            self.start_overlapping();
        } else {
            self.flush();
            self.sync();
        }
        self.turns_after_close += u32::from(closed);
        match (idle, closed) {
            (_, true) if idle || self.turns_after_close >= MAX_TURNS_AFTER_CLOSE => Turn::Closed,
            (true, false) => Turn::Idle,
            _ => Turn::Worked,
        }
    }

    /// Adds an empty frame if the last one has none after it. It need not be synced: wherever it is found later, it proves
    /// that the frame before was, so damage to that frame is not mistaken for a torn tail.
    pub fn idle(&mut self) {
        if self.can_prove() {
            self.write_frame();
            self.unsynced.clear();
            self.direct_time = Duration::ZERO;
            self.overlapping.close_file();
        }
    }

    fn can_prove(&self) -> bool {
        let idle = self.frame.is_empty() && self.unsynced.is_empty() && self.overlapping.is_idle();
        !self.proven && idle && self.fits(0, SHORTENING_BYTES) && self.stopped().is_none()
    }

    fn stopped(&self) -> Option<StorageError> {
        self.shared.stopped.read().clone()
    }

    /// Why nothing of the group can be written at present.
    fn refusal(&self, group: GroupId) -> Option<StorageError> {
        self.stopped().or_else(|| self.stalled.get(&group).cloned())
    }

    fn resume(&mut self, group: GroupId) {
        if self.stalled.contains_key(&group) {
            // The failed submissions are no longer planned; what was written before them has to be known again.
            self.flush();
            self.sync();
            self.stalled.remove(&group);
        }
    }

    /// Puts a submission into the frame in the making, or fails it.
    fn take(&mut self, submission: Submission) {
        if let Err(error) = self.try_take(&submission) {
            self.stalled.insert(submission.group, error.clone());
            return self.fail(&submission, &error);
        }
        let (records_bytes, payload_bytes) = submission.sizes();
        self.frame.add(submission, records_bytes, payload_bytes);
    }

    /// Makes room for a submission and plans it.
    fn try_take(&mut self, submission: &Submission) -> Result<(), StorageError> {
        let group = submission.group;
        self.refusal(group).map_or(Ok(()), Err)?;
        let plan = self.check(submission)?;
        let (records_bytes, payload_bytes) = submission.sizes();
        let bytes = records_bytes + payload_bytes;
        if !self.frame.is_empty() && self.frame.bytes() + bytes > self.shared.options.frame_bytes as usize {
            self.flush();
        }
        // What is left of a reserve file is for critical submissions alone.
        let reserved = self.file.capacity < self.shared.options.file_bytes && !submission.critical;
        let kept = if submission.only_compacts() { 0 } else { SHORTENING_BYTES };
        if reserved || self.is_displaced || !self.fits(bytes, kept) {
            self.flush();
            self.switch_file(submission.critical, bytes)?;
        }
        // Writing earlier frames may have stopped the log or stalled the group.
        self.refusal(group).map_or(Ok(()), Err)?;
        self.planned.insert(group, plan);
        Ok(())
    }

    /// Whether the submission continues its group's log, and how the group stands after it.
    fn check(&self, submission: &Submission) -> Result<Plan, StorageError> {
        if let Some(bytes) = submission.oversized_state() {
            return Err(StorageError::TooLarge { bytes, limit: MAX_HARD_STATE_BYTES as u64 });
        }
        let limit = u64::from(MAX_SUBMISSION_BYTES);
        let (records_bytes, payload_bytes) = submission.sizes();
        let bytes = (records_bytes + payload_bytes) as u64;
        if bytes > limit {
            return Err(StorageError::TooLarge { bytes, limit });
        }
        let mut plan = self.planned.get(&submission.group).copied().unwrap_or_else(|| {
            let state = self.shared.state.read();
            state
                .groups
                .get(&submission.group)
                .map_or(Plan::default(), |log| Plan { compacted: log.compacted().0, last: log.last() })
        });
        for operation in &submission.operations {
            let wrong = |got| Err(StorageError::OutOfOrder { group: submission.group, got, last: plan.last });
            match operation {
                Operation::Append(Entry { index, .. }) => {
                    if *index > plan.last.next() || *index <= plan.compacted {
                        return wrong(*index);
                    }
                    plan.last = *index;
                }
                Operation::HardState(_) => {}
                Operation::Truncate { from } => {
                    if *from <= plan.compacted {
                        return wrong(*from);
                    }
                    plan.last = plan.last.min(from.previous());
                }
                Operation::CompactTo { index, .. } => {
                    if *index > plan.last {
                        return wrong(*index);
                    }
                    plan.compacted = plan.compacted.max(*index);
                }
                Operation::SnapshotMark { index, .. } => plan = Plan { compacted: *index, last: *index },
                Operation::Forget => plan = Plan::default(),
            }
        }
        Ok(plan)
    }

    fn announce_oldest(&mut self, file: FileNumber) {
        let record = Record::OldestFile(file);
        // If there is no room, maintenance asks again in the next file.
        if self.fits(FRAME_HEADER_BYTES as usize, 0) && self.stopped().is_none() {
            self.frame.add_own(record);
        }
    }

    fn retire(&mut self, file: FileNumber) {
        if self.file.number == file {
            self.flush();
            if let Err(error) = self.switch_file(false, 0) {
                tracing::debug!(%error, "cannot replace a corrupt write-ahead log file yet");
            }
        }
    }

    /// Whether the current file has room for so many bytes more, and for `kept` behind them.
    fn fits(&self, bytes: usize, kept: u32) -> bool {
        let frame = self.frame.bytes() + bytes + (FRAME_HEADER_BYTES + FRAME_ALIGNMENT + kept + SEAL_BYTES) as usize;
        self.file.end as usize + frame <= self.file.capacity as usize
    }

    /// Writes the frame in the making.
    fn flush(&mut self) {
        if self.frame.is_empty() {
            return;
        }
        match self.stopped() {
            Some(error) => self.fail_frame(&error),
            None => self.write_frame(),
        }
    }

    fn write_frame(&mut self) {
        let built = self.frame.build(&self.file, self.next_frame, self.session, !self.session_begun);
        // Messages wait for space instead of using the reserve. An empty frame only proves the one before it.
        let submissions = &self.frame.submissions;
        let is_critical =
            submissions.iter().any(|it| it.critical) || submissions.is_empty() && !built.records.is_empty();
        let appended = match self.append(&built) {
            Err(error) if crate::error::is_full(&error) && (is_critical || self.frame.first_of_file) => {
                Arc::clone(&self.shared).pool.overwrite(|| self.append(&built))
            }
            appended => appended,
        };
        match appended {
            Ok(()) => {
                let done = self.frame.done(&self.file, &built);
                self.shared.activity.wrote(built.length, done.iter().map(|done| done.placed.len()).sum());
                self.proven = built.records.is_empty();
                self.unsynced.push(UnsyncedFrame {
                    offset: self.file.end,
                    length: built.length,
                    records: built.records,
                    done,
                });
                self.file.end += built.length;
                self.shared.pool.note_written(built.length);
                self.next_frame.0 += 1;
                self.session_begun = true;
                self.frame = FrameBuilder::default();
            }
            Err(error) if crate::error::is_full(&error) && !self.frame.first_of_file => {
                // Only a file system that copies on write runs out of space inside an allocated file. What was written
                // of the frame will be overwritten by the next one, which has the same number and place.
                self.fail_frame(&StorageError::Full { dir: self.shared.dir.clone() });
            }
            Err(error) => {
                let error = self.stop("write", &error);
                self.fail_frame(&error);
            }
        }
    }

    /// Lets readers see what is durable.
    fn publish(&mut self, frames: &[UnsyncedFrame]) {
        let mut state = self.shared.state.write();
        let wanted = |end| wants_next(end, self.file.capacity);
        let mut look = wanted(self.file.end) && !frames.first().is_some_and(|frame| wanted(frame.offset));
        for frame in frames {
            let place = FramePlace { file: self.file.number, offset: frame.offset };
            state.note_frame(place, frame.length);
            for record in &frame.records {
                look |= state.may_free_file(record);
                state.apply(record, place).expect("the order was checked before writing");
            }
        }
        drop(state);
        if self.unsynced.is_empty() && self.overlapping.is_idle() {
            self.planned.clear();
        }
        if look {
            self.shared.wake_maintenance();
        }
    }

    /// Tells the groups what is durable. Returns whether other submissions are waiting.
    fn report(&mut self, frames: Vec<UnsyncedFrame>) -> bool {
        let mut groups: BTreeMap<GroupId, (Ticket, Vec<Placed>)> = BTreeMap::new();
        let mut bytes = 0;
        for done in frames.into_iter().flat_map(|frame| frame.done) {
            bytes += done.payload_bytes;
            let (ticket, placed) = groups.entry(done.group).or_default();
            *ticket = done.ticket;
            if placed.is_empty() { *placed = done.placed } else { placed.extend(done.placed) }
        }
        let is_calm = {
            let mut inbox = self.shared.inbox.lock();
            inbox.pending_bytes -= bytes;
            !inbox.urgent
        };
        for (group, (up_to, placed)) in &groups {
            self.completion.written(Written { group: *group, up_to: *up_to, placed, is_calm });
        }
        !is_calm
    }

    /// Ends the current file and goes on in the next, which must have room for so many bytes.
    fn switch_file(&mut self, critical: bool, bytes: usize) -> Result<(), StorageError> {
        self.sync();
        self.stopped().map_or(Ok(()), Err)?;
        let frame = first_frame(&self.shared);
        self.shared.is_switching.store(true, Ordering::SeqCst);
        let shared = Arc::clone(&self.shared);
        let transit = shared.pool.in_transit(shared.options.file_bytes.into());
        let begun = self.next_file(critical, frame.bytes() + bytes).map(|free| self.begin_file(free));
        drop(transit);
        self.shared.is_switching.store(false, Ordering::SeqCst);
        let left = match begun? {
            Ok(left) => left,
            Err((what, error)) => return Err(self.stop(what, &error)),
        };
        self.shared.activity.began_file();
        self.overlapping.close_file();
        if let Err(error) = self.seal(&left) {
            return Err(self.stop("seal the predecessor of", &error));
        }
        self.frame = frame;
        self.write_frame();
        self.shared.wake_maintenance();
        self.stopped().map_or(Ok(()), Err)
    }

    /// A file with room for so many bytes; from the reserve only for what is critical.
    fn next_file(&self, critical: bool, bytes: usize) -> Result<FreeFile, StorageError> {
        let pool = &self.shared.pool;
        let needed = bytes as u64 + u64::from(FILE_OVERHEAD);
        if needed > u64::from(self.shared.options.file_bytes) {
            let limit = u64::from(MAX_FILE_BYTES - FILE_OVERHEAD);
            let too_large = StorageError::TooLarge { bytes: bytes as u64, limit };
            return pool
                .make_large(u32::try_from(needed).ok().filter(|&needed| needed <= MAX_FILE_BYTES).ok_or(too_large)?);
        }
        let log_files = self.shared.state.read().files.len();
        let taken = pool.take(true, log_files);
        if taken.as_ref().is_err_and(StorageError::is_full) {
            // It may sleep, and from now on it is to look for space again and again.
            self.shared.wake_maintenance();
        }
        let free = match taken {
            Err(error) if error.is_full() && critical => match pool.take_reserve() {
                Some(free) if bytes as u64 <= u64::from(free.capacity - FILE_OVERHEAD) => free,
                // Too much for the reserve, but not for a file that there will be space for.
                too_small => {
                    too_small.into_iter().for_each(|free| pool.put_back(free));
                    return Err(error);
                }
            },
            other => other?,
        };
        let limit = u64::from(free.capacity - FILE_OVERHEAD);
        if bytes as u64 > limit {
            pool.put_back(free);
            return Err(StorageError::TooLarge { bytes: bytes as u64, limit });
        }
        Ok(free)
    }

    /// Gives a free file its header, then its name, and returns the one that is left.
    fn begin_file(&mut self, free: FreeFile) -> Result<CurrentFile, (&'static str, io::Error)> {
        let number = self.file.number.next();
        let header = FileHeader {
            identity: self.shared.identity,
            number,
            salt: salt(&*self.shared.fs)?,
            first_frame: self.next_frame,
            capacity: free.capacity,
            previous: self.file.number,
            previous_end: self.file.end,
            session: self.session,
            dirty_end: free.dirty_end,
        };
        let (current, listed) = start_file(&*self.shared.fs, &self.shared.dir, &self.shared.pool, free, header)?;
        self.shared.state.write().files.insert(number, listed);
        (self.inode, self.is_displaced) = (self.shared.fs.inode(&current.path).ok(), false);
        Ok(std::mem::replace(&mut self.file, current))
    }

    /// Adds the last frame of the file that is left: it says that another follows, so a missing newest file is noticed. It
    /// has the number of the next file's first frame and is read only when that file is not there.
    fn seal(&self, left: &CurrentFile) -> io::Result<()> {
        let mut frame = FrameBuilder::default();
        frame.add_own(Record::Sealed { next: self.file.number });
        let built = frame.build(left, self.next_frame, self.session, !self.session_begun);
        self.shared.pool.overwrite(|| left.file.write_at(&built.slices(left), u64::from(left.end)))?;
        left.file.sync()
    }

    fn stop(&self, what: &str, error: &io::Error) -> StorageError {
        let reason: Arc<str> = format!("cannot {what} {}: {error}", self.file.path.display()).into();
        tracing::error!(%reason, "write-ahead log failed and accepts no more writes until the node restarts");
        let error = StorageError::Stopped { reason };
        *self.shared.stopped.write() = Some(error.clone());
        error
    }

    fn fail(&self, submission: &Submission, error: &StorageError) {
        self.shared.inbox.lock().pending_bytes -= submission.payload_bytes();
        self.completion.failed(submission.group, submission.ticket, error);
    }

    fn fail_frame(&mut self, error: &StorageError) {
        let frame = std::mem::take(&mut self.frame);
        for submission in &frame.submissions {
            self.planned.remove(&submission.group);
            self.stalled.insert(submission.group, error.clone());
            self.fail(submission, error);
        }
    }

    fn fail_unsynced(&self, frames: Vec<UnsyncedFrame>, error: &StorageError) {
        for done in frames.into_iter().flat_map(|frame| frame.done) {
            self.shared.inbox.lock().pending_bytes -= done.payload_bytes;
            self.completion.failed(done.group, done.ticket, error);
        }
    }
}

/// The frame that a file begins with: where each group stands, so that the files before need not be there.
fn first_frame(shared: &Shared) -> FrameBuilder {
    let mut frame = FrameBuilder { first_of_file: true, ..FrameBuilder::default() };
    let state = shared.state.read();
    for (&group, log) in &state.groups {
        frame.add_own(Record::GroupState(log.state(group)));
    }
    frame.add_own(Record::OldestFile(state.oldest));
    frame
}

/// A new salt.
pub(super) fn salt(fs: &dyn FileSystem) -> Result<u64, (&'static str, io::Error)> {
    let random = fs.random().map_err(|error| ("get random bytes for", error))?;
    Ok(u64::from_le_bytes(*random.first_chunk().expect("sixteen bytes")))
}

/// Writes the header, syncs it, and gives the file its name, durably: so a file of the log never has a torn header.
pub(super) fn start_file(
    fs: &dyn FileSystem,
    dir: &Path,
    pool: &Pool,
    free: FreeFile,
    header: FileHeader,
) -> Result<(CurrentFile, LogFile), (&'static str, io::Error)> {
    let path = log_path(dir, header.number);
    pool.overwrite(|| free.file.write_at(&[io::IoSlice::new(&header.encode())], 0))
        .map_err(|error| ("write", error))?;
    free.file.sync().map_err(|error| ("sync", error))?;
    fs.rename(&free.path, &path).map_err(|error| ("rename", error))?;
    fs.sync_dir(dir).map_err(|error| ("sync the directory of", error))?;
    let current = CurrentFile {
        number: header.number,
        file: free.file.clone(),
        path: path.clone(),
        salt: header.salt,
        capacity: header.capacity,
        end: HEADER_BYTES,
        synced: HEADER_BYTES,
    };
    Ok((current, LogFile::new(path, header)))
}
