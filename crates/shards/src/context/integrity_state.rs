//! The shared state of scrubbing, repair and catch-up: the known corruption, the limits and the counters.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use replication::DataLoss;
use runtime::clock;
use storage::{FileId, Snapshots, StorageError};
use tokio::sync::{Notify, Semaphore};
use topology::ShardId;

use super::loss_record::{Loss, LossRecord};
use crate::rate_limit::RateLimit;

/// The most unrepaired findings that are tracked. The next scrub finds the others again.
const MAX_OPEN_FINDINGS: usize = 1024;
/// The most repaired findings that are remembered for reports.
const MAX_REPAIRED_FINDINGS: usize = 100;
/// Catch-up requests that a node has in flight, over all shards. Two keep the connection busy without delaying Raft traffic much.
const MAX_CATCH_UP_REQUESTS: usize = 2;
/// A disk counts as failing from this many I/O errors of catch-ups on. A single transient error must not cancel a move.
const FAILING_DISK_ERRORS: u32 = 3;
/// Those errors are forgotten this long after the last one. It exceeds the longest delay between two attempts.
const CATCH_UP_ERROR_TTL: Duration = Duration::from_secs(60);

/// The limits of catch-up and scrubbing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IntegritySettings {
    /// The most bytes per second that a node fetches during catch-up, or sends as old log entries. 0 means unlimited.
    pub catch_up_bytes_per_second: u64,
    /// The most bytes per second that the background scrub reads. 0 means unlimited.
    pub scrub_bytes_per_second: u64,
    /// The shortest pause between two background scrubs. Zero disables them.
    pub scrub_interval: Duration,
}

impl Default for IntegritySettings {
    fn default() -> Self {
        let scrub_interval = Duration::from_secs(30);
        Self { catch_up_bytes_per_second: 64 << 20, scrub_bytes_per_second: 16 << 20, scrub_interval }
    }
}

/// What is corrupt.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    /// A write-ahead log file or a queue segment.
    Messages(FileId),
    /// A chunk of a stream.
    Stream { id: u64, offset: u64 },
    /// The snapshot of a durable shard.
    ShardSnapshot(ShardId),
    /// A named snapshot, such as the metadata's.
    Snapshot(String),
    /// Corruption that kept the node from starting.
    Startup,
    /// A file that is rewritten as soon as its corruption is found, or that has no repair.
    Other(PathBuf),
}

/// Corruption in a file of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Corruption {
    /// The file.
    pub file: PathBuf,
    /// What is wrong with it.
    pub detail: String,
    /// When it was found, in milliseconds since 1970.
    pub found_at_ms: u64,
    /// When it was repaired, in milliseconds since 1970.
    pub repaired_at_ms: Option<u64>,
    /// The offset of the bad block, if the finding is a read error in a write-ahead log file or a queue segment.
    pub bad_block: Option<u64>,
    /// An operator has declared the read errors of the file permanent. They then count as corruption.
    pub is_loss_accepted: bool,
    /// The bytes of disk space that must be freed before the repair can continue. 0 if it does not wait for space.
    pub missing_space: u64,
}

/// Counters since the start of the node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IntegrityCounts {
    /// Findings of corruption.
    pub found: u64,
    /// Findings that were repaired.
    pub repaired: u64,
    /// Bytes that scrubs have verified.
    pub scrubbed_bytes: u64,
    /// Completed scrubs.
    pub scrubs: u64,
    /// When the last scrub completed, in milliseconds since 1970. 0 before the first.
    pub last_scrub_ms: u64,
    /// Bytes of messages and stream chunks that were received during catch-up.
    pub catch_up_received_bytes: u64,
}

#[derive(Debug, Default)]
struct State {
    open: BTreeMap<Subject, Corruption>,
    repaired: VecDeque<Corruption>,
    counts: IntegrityCounts,
    /// The estimated remaining bytes of each shard that is catching up.
    remaining: BTreeMap<ShardId, u64>,
    /// The shards whose catch-up has no disk space for its data.
    without_space: BTreeSet<ShardId>,
    catch_up_errors: Option<CatchUpErrors>,
}

/// The recent disk errors of all catch-ups, other than a full disk.
#[derive(Debug)]
struct CatchUpErrors {
    count: u32,
    last: String,
    expires_at: Instant,
}

/// The state of scrubbing, repair and catch-up on this node.
#[derive(Debug)]
pub struct Integrity {
    state: Mutex<State>,
    losses: LossRecord,
    pub(super) data_loss: OnceLock<DataLoss>,
    /// The free disk space below which the disk alarm is set.
    pub(crate) disk_free_limit_bytes: AtomicU64,
    /// Wakes the repair task.
    pub(crate) new_finding: Notify,
    pub(crate) catch_up_rate: RateLimit,
    pub(crate) catch_up_requests: Semaphore,
    /// Held during a scrub on request, so that repeated commands do not add up.
    pub(crate) requested_scrub: tokio::sync::Mutex<()>,
}

impl Integrity {
    pub(crate) fn new(settings: IntegritySettings, snapshots: Snapshots) -> Self {
        Self {
            state: Mutex::default(),
            losses: LossRecord::load(snapshots),
            data_loss: OnceLock::new(),
            disk_free_limit_bytes: AtomicU64::new(0),
            new_finding: Notify::new(),
            catch_up_rate: RateLimit::new(settings.catch_up_bytes_per_second),
            catch_up_requests: Semaphore::new(MAX_CATCH_UP_REQUESTS),
            requested_scrub: tokio::sync::Mutex::default(),
        }
    }

    /// The first loss that has stopped a Raft group. Its repair needs a restart of the broker.
    pub fn data_loss(&self) -> Option<&DataLoss> {
        self.data_loss.get()
    }

    pub(crate) fn disk_free_limit(&self) -> u64 {
        self.disk_free_limit_bytes.load(Ordering::Relaxed)
    }

    /// Sets the free disk space that a catch-up tries to leave.
    pub fn set_disk_free_limit(&self, bytes: u64) {
        self.disk_free_limit_bytes.store(bytes, Ordering::Relaxed);
    }

    /// The counters.
    pub fn counts(&self) -> IntegrityCounts {
        self.state.lock().counts
    }

    /// The corruption that is not repaired yet.
    pub fn unrepaired(&self) -> Vec<Corruption> {
        self.state.lock().open.values().cloned().collect()
    }

    /// The most recent repairs, oldest first.
    pub fn repaired(&self) -> Vec<Corruption> {
        self.state.lock().repaired.iter().cloned().collect()
    }

    /// The last corruption of messages that has ended without a repair, also from before a restart.
    pub fn last_loss(&self) -> Option<Loss> {
        self.losses.last()
    }

    pub(crate) fn record_loss(&self, description: String) {
        self.losses.record(description);
    }

    /// An estimate of the bytes that catch-up still has to fetch. `None` if no shard is catching up.
    pub fn catch_up_remaining_bytes(&self) -> Option<u64> {
        self.state.lock().remaining.values().copied().reduce(u64::saturating_add)
    }

    /// Whether the catch-up of any shard has no disk space for its data.
    pub fn catch_up_lacks_space(&self) -> bool {
        !self.state.lock().without_space.is_empty()
    }

    pub(crate) fn set_lacks_space(&self, shard_id: ShardId, lacks_space: bool) {
        let shards = &mut self.state.lock().without_space;
        if lacks_space {
            shards.insert(shard_id)
        } else {
            shards.remove(&shard_id)
        };
    }

    /// The last disk error of a catch-up, if such errors repeat.
    pub fn catch_up_error(&self) -> Option<String> {
        let state = self.state.lock();
        let errors = state.catch_up_errors.as_ref()?;
        (errors.count >= FAILING_DISK_ERRORS && Instant::now() < errors.expires_at).then(|| errors.last.clone())
    }

    pub(crate) fn count_catch_up_error(&self, error: &StorageError) {
        let (now, errors) = (Instant::now(), &mut self.state.lock().catch_up_errors);
        let count = errors.take().filter(|it| now < it.expires_at).map_or(1, |it| it.count.saturating_add(1));
        *errors = Some(CatchUpErrors { count, last: error.to_string(), expires_at: now + CATCH_UP_ERROR_TTL });
    }

    /// Records corruption, and has it repaired. Repeated reports have no effect.
    pub(crate) fn found(&self, subject: Subject, file: PathBuf, detail: &str) {
        self.record(subject, file, detail, None);
    }

    fn record(&self, subject: Subject, file: PathBuf, detail: &str, bad_block: Option<u64>) {
        let mut state = self.state.lock();
        if state.open.len() >= MAX_OPEN_FINDINGS || state.open.contains_key(&subject) {
            return;
        }
        tracing::error!(file = %file.display(), detail, "found corruption in stored data");
        let (detail, found_at_ms) = (detail.to_owned(), clock::system_ms());
        let corruption = Corruption {
            file,
            detail,
            found_at_ms,
            repaired_at_ms: None,
            bad_block,
            is_loss_accepted: false,
            missing_space: 0,
        };
        state.open.insert(subject, corruption);
        state.counts.found += 1;
        self.new_finding.notify_one();
    }

    /// Records an error if it is corruption or a bad block, and returns whether it is.
    pub(crate) fn found_in(&self, subject: Subject, error: &StorageError) -> bool {
        let Some(damage) = error.damage() else { return false };
        let bad_block = (error.is_refusal() && matches!(subject, Subject::Messages(_))).then_some(damage.offset);
        self.record(subject, damage.file.clone(), &format!("{} (at byte {})", damage.lost, damage.offset), bad_block);
        true
    }

    /// Records how much disk space the repair of a finding lacks.
    pub(crate) fn set_missing_space(&self, subject: &Subject, bytes: u64) {
        if let Some(finding) = self.state.lock().open.get_mut(subject)
            && std::mem::replace(&mut finding.missing_space, bytes) == 0
            && bytes > 0
        {
            tracing::warn!(file = %finding.file.display(), missing_bytes = bytes, "a repair waits for free disk space");
        }
    }

    /// Records that the data is intact again, or is no longer needed.
    pub(crate) fn resolved(&self, subject: &Subject) {
        let mut state = self.state.lock();
        let Some(corruption) = state.open.remove(subject) else { return };
        tracing::warn!(file = %corruption.file.display(), "repaired corruption in stored data");
        if state.repaired.len() == MAX_REPAIRED_FINDINGS {
            state.repaired.pop_front();
        }
        state.repaired.push_back(Corruption { repaired_at_ms: Some(clock::system_ms()), ..corruption });
        state.counts.repaired += 1;
    }

    /// Removes a finding whose data was deleted without a repair.
    pub(crate) fn forget(&self, subject: &Subject) {
        self.state.lock().open.remove(subject);
    }

    /// Removes a finding that has no repair, because its data is no longer in use.
    pub(crate) fn release(&self, subject: &Subject) {
        let released = self.state.lock().open.remove(subject);
        if let Some(Corruption { file, detail, .. }) = released.filter(|_| matches!(subject, Subject::Messages(_))) {
            self.record_loss(format!("{} was released without a repair: {detail}", file.display()));
        }
    }

    /// Declares the read errors in the file of a finding permanent, until the finding ends or the node restarts.
    pub(crate) fn accept_loss(&self, subject: &Subject) {
        if let Some(finding) = self.state.lock().open.get_mut(subject) {
            tracing::warn!(file = %finding.file.display(), "an operator has accepted the loss of unreadable messages");
            finding.is_loss_accepted = true;
        }
    }

    /// Whether a read error in any of these log files or queue segments can be transient.
    pub(crate) fn may_be_transient(&self, read_errors: &[FileId]) -> bool {
        let state = self.state.lock();
        read_errors.iter().any(|file| state.open.get(&Subject::Messages(*file)).is_none_or(|it| !it.is_loss_accepted))
    }

    /// Whether an operator has declared the read errors of a file permanent.
    pub(crate) fn is_loss_accepted(&self, file: &Path) -> bool {
        self.state.lock().open.values().any(|it| it.is_loss_accepted && it.file == file)
    }

    /// Ends the acceptance for a stream segment that has no bad blocks any more. Its findings can remain until retention.
    pub(crate) fn end_acceptance(&self, segment: &Path) {
        self.state.lock().open.values_mut().filter(|it| it.file == segment).for_each(|it| it.is_loss_accepted = false);
    }

    pub(crate) fn open_findings(&self) -> BTreeMap<Subject, Corruption> {
        self.state.lock().open.clone()
    }

    pub(crate) fn open_subjects(&self) -> Vec<Subject> {
        self.state.lock().open.keys().cloned().collect()
    }

    pub(crate) fn count_scrubbed(&self, bytes: u64) {
        self.state.lock().counts.scrubbed_bytes += bytes;
    }

    pub(crate) fn count_scrub(&self) {
        let counts = &mut self.state.lock().counts;
        (counts.scrubs, counts.last_scrub_ms) = (counts.scrubs + 1, clock::system_ms());
    }

    pub(crate) fn count_received(&self, bytes: u64) {
        self.state.lock().counts.catch_up_received_bytes += bytes;
    }

    pub(crate) fn set_remaining(&self, shard_id: ShardId, bytes: Option<u64>) {
        let remaining = &mut self.state.lock().remaining;
        match bytes {
            Some(bytes) => remaining.insert(shard_id, bytes),
            None => remaining.remove(&shard_id),
        };
    }
}
