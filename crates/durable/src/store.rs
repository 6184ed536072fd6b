//! The node's log as the broker uses it: one directory, one log, a group for the metadata and one for each durable shard.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use runtime::AbortOnPanic;
use storage::fs::Lock;
use storage::{
    Completion, DiskFs, FileSystem, GroupId, Identity, Index, Log, LogOptions, LogThreads, Recovered, SegmentOptions,
    Segments, Snapshots, StorageError, StoredEntry, Ticket, Written,
};
use stream::Streams;
use topology::ShardId;

use crate::rejoin::{self, COMMITTED, PENDING_REPAIR, PendingRepair, QUARANTINE_PREFIX};

/// How much of the log is read at once. At startup, all shards read at the same time.
const READ_BYTES: u64 = 1024 * 1024;
/// The most text that is read from the record of a dismissal or a reset. Either has a few hundred bytes.
const MAX_REASON_BYTES: u64 = 4096;

/// The group of the metadata.
pub const METADATA: GroupId = GroupId(0);

/// The name of an empty snapshot. It exists from the truncation of the log until every Raft group has recovered from it.
pub const TRUNCATED: &str = "truncated";

/// The group of a durable shard.
pub fn shard_group(shard: ShardId) -> GroupId {
    GroupId(shard.0 + 1)
}

/// The durable shard of a Raft group, or `None` for the metadata.
pub fn group_shard(group: GroupId) -> Option<ShardId> {
    group.0.checked_sub(1).map(ShardId)
}

/// Reads the entries of a group behind `applied`, up to `last`.
///
/// # Errors
/// The log cannot be read, or what `take` answers.
pub fn for_each_entry<E: From<StorageError>>(
    log: &Log,
    group: GroupId,
    applied: Index,
    last: Index,
    mut take: impl FnMut(&StoredEntry) -> Result<(), E>,
) -> Result<(), E> {
    let mut next = applied.next();
    while next <= last {
        let entries = log.entries(group, next, READ_BYTES)?;
        if entries.is_empty() {
            break;
        }
        // A read is limited by size, so it can return entries after `last`.
        for stored in entries.into_iter().take_while(|stored| stored.index <= last) {
            next = stored.index.next();
            take(&stored)?;
        }
    }
    Ok(())
}

/// Reads the entries from `first` to `last`. `on_error` gets the error of each entry that cannot be read, and returns `Ok` to skip it.
///
/// # Errors
/// What `on_error` returns.
pub fn for_each_readable_entry(
    log: &Log,
    group: GroupId,
    (first, last): (Index, Index),
    mut on_error: impl FnMut(StorageError) -> Result<(), StorageError>,
    mut take: impl FnMut(&StoredEntry),
) -> Result<(), StorageError> {
    let mut next = first;
    while next <= last {
        match log.intact_entries(group, next, READ_BYTES) {
            Ok(entries) if entries.is_empty() => break,
            Ok(entries) => {
                for stored in entries.iter().take_while(|stored| stored.index <= last) {
                    next = stored.index.next();
                    take(stored);
                }
            }
            Err(error) => {
                on_error(error)?;
                next = next.next();
            }
        }
    }
    Ok(())
}

/// The open data directory.
pub struct Store {
    log: Log,
    snapshots: Snapshots,
    segments: Segments,
    streams: Streams,
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    threads: Mutex<Option<LogThreads>>,
    accept_damage: bool,
    has_lost_log_entries: bool,
    /// See [`Self::record_truncation`].
    is_truncated: AtomicBool,
    listener: Arc<Listener>,
    identity: Identity,
    _lock: Box<dyn Lock>,
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("usage", &self.log.usage()).finish_non_exhaustive()
    }
}

/// The consensus core, which hears what became of submissions, once there is one.
#[derive(Default)]
struct Listener(OnceLock<Weak<dyn Completion>>);

impl Completion for Listener {
    fn written(&self, written: Written<'_>) {
        if let Some(core) = self.0.get().and_then(Weak::upgrade) {
            core.written(written);
        }
    }

    fn failed(&self, group: GroupId, ticket: Ticket, error: &StorageError) {
        if let Some(core) = self.0.get().and_then(Weak::upgrade) {
            core.failed(group, ticket, error);
        }
    }
}

impl Store {
    /// Opens or makes the data directory and recovers its log. Nothing is written before [`Store::start`].
    ///
    /// # Errors
    /// A directory that is in use, cannot be written, is of a newer format, or is damaged.
    pub fn open(
        fs: Arc<dyn FileSystem>,
        dir: &Path,
        options: LogOptions,
    ) -> Result<(Self, storage::Writer, Recovered), StorageError> {
        Self::open_telling(fs, dir, options, || ())
    }

    /// The same. `claimed` is called when nobody else can use the directory, before it is read.
    pub fn open_telling(
        fs: Arc<dyn FileSystem>,
        dir: &Path,
        options: LogOptions,
        claimed: impl FnOnce(),
    ) -> Result<(Self, storage::Writer, Recovered), StorageError> {
        let (lock, identity) = claim(&*fs, dir, options.accept_damage)?;
        let (fs, log_dir) = (storage::pin_directory(fs, dir), dir.join("log"));
        claimed();
        // An operator can also replace the contents of the data directory.
        fs.create_dir(&log_dir).map_err(io("create", &log_dir))?;
        let fs = storage::pin_directory(fs, &log_dir);
        let snapshots = Snapshots::open(Arc::clone(&fs), &dir.join("snapshots"), identity.node)?;
        let accept_damage = options.accept_damage;
        let streams = Streams::open(Arc::clone(&fs), &dir.join(STREAMS))?;
        let listener = Arc::new(Listener::default());
        let completion = Arc::clone(&listener) as Arc<dyn Completion>;
        let (log, writer, recovered) = Log::open(Arc::clone(&fs), &log_dir, identity, options, completion)?;
        let members = cluster::stored_members(&log, METADATA).ok().flatten();
        // A node that rejoins has segments before it knows the members.
        let repair = PendingRepair::load(&*fs, dir);
        let members = members.filter(|members| !members.is_empty());
        let is_replicated = members.map_or(repair.is_some(), |members| members.members().len() > 1);
        // A read error fails the start. The node then checks its peers, quarantines its log, and returns here.
        let has_healthy_peers = is_replicated && repair.is_some_and(|repair| repair.quarantine != 0);
        streams.set_may_discard_bad_blocks(has_healthy_peers || accept_damage);
        if accept_damage {
            streams.discard_bad_blocks()?;
        }
        let options_of_segments =
            SegmentOptions { accept_damage, is_replicated, has_healthy_peers, ..SegmentOptions::default() };
        let (segments, _) = Segments::open(Arc::clone(&fs), &dir.join("segments"), identity.node, options_of_segments)?;
        // The directories that were just made: what is promised of their contents holds for them, too.
        fs.sync_dir(dir).map_err(io("sync", dir))?;
        // This keeps a descriptor open for the later syncs.
        fs.sync_dir(&dir.join(STREAMS)).map_err(io("sync", &dir.join(STREAMS)))?;
        let (dir, threads) = (dir.to_path_buf(), Mutex::new(None));
        let store = Self {
            log,
            snapshots,
            segments,
            streams,
            fs,
            dir,
            threads,
            accept_damage,
            has_lost_log_entries: accept_damage && (recovered.frames == 0 || !recovered.damage.is_empty()),
            is_truncated: AtomicBool::new(false),
            listener,
            identity,
            _lock: lock,
        };
        Ok((store, writer, recovered))
    }

    /// Starts the log's threads.
    ///
    /// # Errors
    /// No thread could be started.
    pub fn start(&self, writer: storage::Writer) -> std::io::Result<()> {
        // On a running node, only the repair replaces a segment. It first asks the other replicas for the unreadable chunks.
        self.streams.set_may_discard_bad_blocks(false);
        *self.threads.lock() = Some(LogThreads::start(self.log.clone(), writer, &AbortOnPanic::new())?);
        Ok(())
    }

    /// The log of all groups.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// States that are stored under a name.
    pub fn snapshots(&self) -> &Snapshots {
        &self.snapshots
    }

    /// Messages that were moved out of the log.
    pub fn segments(&self) -> &Segments {
        &self.segments
    }

    /// This node's copies of streams.
    pub fn streams(&self) -> &Streams {
        &self.streams
    }

    /// Whether there is room only for what makes the log shorter: the log has no next file, or streams cannot be written.
    pub fn is_full(&self) -> bool {
        self.log().admission() == storage::Admission::CriticalOnly || self.streams().has_unwritten()
    }

    /// An estimate of the disk space that the messages of durable queues need: the live bytes of the log, and the segments.
    pub fn message_bytes(&self) -> u64 {
        self.log.usage().live_bytes + self.segments.usage().0
    }

    /// The file system: a real or a simulated one.
    pub fn fs(&self) -> &Arc<dyn FileSystem> {
        &self.fs
    }

    /// Writes something by which the log can get shorter. On a full disk it may have the space of the log's reserve: without it, a log that
    /// filled the disk could never give any of it back.
    pub fn write_to_shorten<T>(&self, write: impl Fn() -> Result<T, StorageError>) -> Result<T, StorageError> {
        loop {
            match write() {
                Err(error) if error.is_full() && self.log.give_up_reserve()? => {}
                result => return result,
            }
        }
    }

    /// Records that opening has truncated the log of a cluster member. The torn tail stays in the file until the record is on disk, so
    /// that no later start misses both.
    pub fn record_truncation(&self, torn: &storage::TornTail) {
        self.is_truncated.store(true, Ordering::Relaxed);
        let recorded = self.write_to_shorten(|| self.snapshots.store(TRUNCATED, &[]));
        if let Err(error) = recorded.and_then(|_| self.log.erase_torn_tail(torn)) {
            tracing::warn!(%error, "cannot record the truncation of the write-ahead log; the next start can report it again");
        }
    }

    /// Whether this start has truncated the log, or an earlier one whose [record](TRUNCATED) still exists.
    pub fn has_truncated_log(&self) -> bool {
        self.is_truncated.load(Ordering::Relaxed) || !matches!(self.snapshots.load(TRUNCATED), Ok(None))
    }

    /// Records that the cluster has dismissed this node. See [`dismissal`].
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn record_dismissal(&self, reason: &str) -> Result<(), StorageError> {
        let path = self.dir.join(DISMISSED);
        self.write_to_shorten(|| crate::snapshot::store_at(&*self.fs, &self.dir, &path, reason.as_bytes()))
    }

    /// Whether the node is to start without what is lost.
    pub fn accepts_damage(&self) -> bool {
        self.accept_damage
    }

    /// Whether this start has accepted a corrupt or missing log.
    pub fn has_lost_log_entries(&self) -> bool {
        self.has_lost_log_entries
    }

    /// The data directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The UUID of the node.
    pub fn node_id(&self) -> [u8; 16] {
        self.identity.node
    }

    /// The contents of the identity file.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Names who hears what became of submissions. Comes before the first.
    pub fn listen(&self, core: &Arc<dyn Completion>) {
        // It has the log, which has the listener: one of them must not keep the other.
        let is_first = self.listener.0.set(Arc::downgrade(core)).is_ok();
        debug_assert!(is_first, "there is one consensus core");
    }

    /// Writes what was submitted and ends the log's threads. Blocks for as long as that takes.
    pub fn close(&self) {
        if let Some(threads) = self.threads.lock().take() {
            threads.close();
        }
    }
}

/// Takes a data directory, and finds out whose it is. A new one gets an identity.
fn claim(fs: &dyn FileSystem, dir: &Path, accept_damage: bool) -> Result<(Box<dyn Lock>, Identity), StorageError> {
    storage::check_data_dir(dir).map_err(io("open", dir))?;
    fs.create_dir(dir).map_err(refusal("create", dir))?;
    let lock = fs.lock(&dir.join("lock")).map_err(refusal("lock", dir))?;
    finish_emptying(dir)?;
    // A node that serves clients must first cancel an interrupted reset, which needs its marker.
    has_marker(dir, LEAVING)?;
    rejoin::complete(dir)?;
    let loaded = match Identity::load(fs, dir) {
        // Under a new identity, the data would count as another node's.
        Ok(None) if holds_data(fs, dir)? => {
            let lost = "the node identity file is missing, but the directory contains data";
            Err(StorageError::damaged(dir.join("identity"), 0, lost))
        }
        loaded => loaded,
    };
    let stored = match loaded {
        Err(error @ StorageError::Damaged(_)) if accept_damage => {
            let identity = Identity::of_log(fs, &dir.join("log")).ok_or_else(|| error.clone())?;
            identity.store(fs, dir)?;
            tracing::warn!(%error, "restored the node identity from the write-ahead log");
            Some(identity)
        }
        stored => stored?,
    };
    let identity = match stored {
        Some(identity) => identity,
        None => {
            sync_parent(fs, dir);
            Identity::create(fs, dir)?
        }
    };
    Ok((lock, identity))
}

/// Completes an interrupted [`erase`] or [`retire`]. Until then, [`is_unused`] can be wrong in either direction.
///
/// # Errors
/// The directory is in use or cannot be written.
pub fn complete_emptying(dir: &Path) -> Result<(), StorageError> {
    if ![ERASING, RETIRING].iter().any(|name| dir.join(name).exists()) {
        return Ok(());
    }
    let _lock = DiskFs.lock(&dir.join("lock")).map_err(refusal("lock", dir))?;
    finish_emptying(dir)
}

/// The caller holds the lock of the directory.
fn finish_emptying(dir: &Path) -> Result<(), StorageError> {
    if has_marker(dir, ERASING)? {
        finish_erasing(dir).map_err(io("empty", dir))?;
    }
    if has_marker(dir, RETIRING)? {
        retire(dir).map_err(io("empty", dir))?;
    }
    Ok(())
}

/// The snapshots of a data directory, without its log. The lock is to be kept as long as they are used.
pub fn open_snapshots(dir: &Path) -> Result<(Snapshots, Box<dyn Lock>), StorageError> {
    let fs: Arc<dyn FileSystem> = Arc::new(DiskFs);
    let (lock, Identity { node, .. }) = claim(&*fs, dir, false)?;
    Ok((Snapshots::open(fs, &dir.join("snapshots"), node)?, lock))
}

/// Where in a data directory rates for charts are, which say nothing of whether a node has used it.
pub const HISTORY: &str = "history";
/// What a node keeps in its data directory: its main directories, and the name prefixes of its other entries.
const DIRECTORIES: [&str; 4] = ["log", "snapshots", "segments", STREAMS];
/// Where the segments of streams are.
const STREAMS: &str = "streams";
const FILES: [&str; 14] = [
    "shard-",
    "replica-",
    "incoming-",
    "identity",
    LEAVING,
    DISMISSED,
    GROWN,
    LAST_BACKUP,
    COMMITTED,
    PENDING_REPAIR,
    QUARANTINE_PREFIX,
    AWAITING_NODES,
    HANDOVER,
    stream::STARTS_DIRECTORY,
];
/// Exists until the cluster of a new node has reached a majority of its expected size.
const AWAITING_NODES: &str = "awaiting-nodes";
/// Exists if the node began on an empty directory. Its contents are ignored.
const FOUNDED_ON_EMPTY_DISK: &str = "founded-on-empty-disk";
/// Exists from a node's departure from its cluster until it serves clients again. Emptying the directory keeps it.
const LEFT_CLUSTER: &str = "left-cluster";
/// The backup of a provisional cluster. In a retired directory, it waits to be merged into the node's present cluster.
pub const HANDOVER: &str = "handover.wmqbackup";
/// The same after a merge that left some of its contents out.
pub const HANDOVER_INCOMPLETE: &str = "not-handed-over.wmqbackup";
/// The start of the names that [`retire`] gives to directories.
const RETIRED_PREFIX: &str = "before-reset-";
/// The file with the time and size of the last backup that this node made.
pub const LAST_BACKUP: &str = "last-backup";
/// Is there while the node leaves its cluster, until its data directory is empty.
const LEAVING: &str = "leaving";
/// Exists once the cluster has told the node that it is no longer a member. It contains the reason as text.
const DISMISSED: &str = "dismissed";
/// Is there when a node that was alone has become one of a cluster, whose secret is the one that the node made by itself.
const GROWN: &str = "grown";
/// Is there while a data directory is being emptied. A start that finds it goes on with that.
const ERASING: &str = "erasing";
/// The directory that [`retire`] fills. A start that finds it completes the move.
const RETIRING: &str = "retiring";
/// The directory with the temporary files of full snapshot transfers. A start empties it.
pub const TRANSFER_DIRECTORY: &str = "transfers";

/// Whether a node can delete or move the entry of its data directory that has this name.
pub(crate) fn is_reserved_name(name: &str) -> bool {
    DIRECTORIES.contains(&name)
        || [HISTORY, crate::spill::SPILL, TRANSFER_DIRECTORY, ERASING, RETIRING].contains(&name)
        || FILES.iter().any(|prefix| name.starts_with(prefix))
        || name.ends_with(".new")
}

/// Whether a node began to leave its cluster, and has not ended that: it is to be taken out, and then emptied.
#[must_use]
pub fn is_leaving(dir: &Path) -> bool {
    dir.join(LEAVING).exists()
}

/// Ends a repair at startup that cannot complete, and keeps its whole quarantine.
///
/// # Errors
/// The directory cannot be written.
pub fn abandon_repair(dir: &Path) -> std::io::Result<()> {
    if dir.join(PENDING_REPAIR).exists() { mark(dir, PENDING_REPAIR, false) } else { Ok(()) }
}

/// Whether the node has not completed a repair at startup. Its segments and its quarantine can have messages that its log lacks.
#[must_use]
pub fn is_repairing(dir: &Path) -> bool {
    has_marker(dir, PENDING_REPAIR).unwrap_or(true)
}

/// Deletes the record of [`begin_leaving`].
///
/// # Errors
/// There is no record, or the directory cannot be written.
pub fn cancel_leaving(dir: &Path) -> std::io::Result<()> {
    mark(dir, LEAVING, false)
}

/// Records that the node is leaving its cluster, and adds to its [reasons to keep the data](reasons_to_keep_data).
///
/// # Errors
/// The directory cannot be written.
pub fn begin_leaving(dir: &Path, reasons: &[String]) -> std::io::Result<()> {
    storage::check_data_dir(dir)?;
    let mut file = std::fs::File::options().create(true).append(true).open(dir.join(LEAVING))?;
    reasons.iter().try_for_each(|reason| file.write_all(format!("{reason}\n").as_bytes()))?;
    file.sync_all()?;
    std::fs::File::open(dir)?.sync_all()
}

/// Why the leaving node can have the only intact copy of some data, as sentences from all attempts of the current reset. After its
/// removal, it can no longer ask the other nodes.
///
/// # Errors
/// The record cannot be read.
pub fn reasons_to_keep_data(dir: &Path) -> std::io::Result<BTreeSet<String>> {
    let mut text = Vec::new();
    match std::fs::File::open(dir.join(LEAVING)) {
        Ok(file) => _ = file.take(MAX_REASON_BYTES).read_to_end(&mut text)?,
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    Ok(String::from_utf8_lossy(&text).lines().map(str::to_owned).collect())
}

/// Why the node of a data directory must not start, if its cluster has dismissed it or a read error may hide that.
#[must_use]
pub fn dismissal(dir: &Path) -> Option<String> {
    let path = dir.join(DISMISSED);
    let mut reason = Vec::new();
    // The file counts even if its text is unreadable.
    let _ = std::fs::File::open(&path).map(|file| file.take(MAX_REASON_BYTES).read_to_end(&mut reason));
    match path.try_exists() {
        Ok(true) => Some(format!("{} (recorded in {})", String::from_utf8_lossy(&reason), path.display())),
        Err(error) if storage::is_read_error(&error) => {
            Some(format!("cannot look up {}: {error}; repair the file system", path.display()))
        }
        // Opening the store reports an unusable directory.
        Ok(false) | Err(_) => None,
    }
}

/// Deletes the record of a dismissal, if there is one.
///
/// # Errors
/// The directory cannot be written.
pub fn forget_dismissal(dir: &Path) -> std::io::Result<()> {
    if dir.join(DISMISSED).exists() { mark(dir, DISMISSED, false) } else { Ok(()) }
}

/// Keeps a stopped node from starting. See [`dismissal`].
///
/// # Errors
/// The file cannot be created. A full disk loses only its text.
pub fn dismiss(dir: &Path, reason: &str) -> std::io::Result<()> {
    mark(dir, DISMISSED, true)?;
    let _ = std::fs::write(dir.join(DISMISSED), reason);
    Ok(())
}

/// Whether a node that nobody gave a secret is in a cluster all the same: others have joined it, or it has joined them.
#[must_use]
pub fn has_grown(dir: &Path) -> bool {
    dir.join(GROWN).exists()
}

/// Remembers that it is, or that this came to nothing.
///
/// # Errors
/// The system's.
pub fn mark_grown(dir: &Path, has_grown: bool) -> std::io::Result<()> {
    mark(dir, GROWN, has_grown)
}

/// Whether the node has not served clients yet, because its cluster is too small.
///
/// # Errors
/// The marker cannot be looked up.
pub fn is_awaiting_nodes(dir: &Path) -> Result<bool, StorageError> {
    has_marker(dir, AWAITING_NODES)
}

/// Whether the node began without an operator's decision, so that it gives way to a cluster that lists it.
#[must_use]
pub fn is_founded_on_empty_disk(dir: &Path) -> bool {
    dir.join(FOUNDED_ON_EMPTY_DISK).exists()
}

/// Sets [`is_founded_on_empty_disk`].
///
/// # Errors
/// A file system error.
pub fn mark_founded_on_empty_disk(dir: &Path, is_so: bool) -> std::io::Result<()> {
    mark(dir, FOUNDED_ON_EMPTY_DISK, is_so)
}

/// Whether the directory is empty because an operator has removed the node from its cluster.
#[must_use]
pub fn has_left_cluster(dir: &Path) -> bool {
    dir.join(LEFT_CLUSTER).exists()
}

/// Sets [`has_left_cluster`].
///
/// # Errors
/// A file system error.
pub fn mark_left_cluster(dir: &Path, has_left: bool) -> std::io::Result<()> {
    mark(dir, LEFT_CLUSTER, has_left)
}

/// Sets [`is_awaiting_nodes`].
///
/// # Errors
/// A file system error.
pub fn mark_awaiting_nodes(dir: &Path, is_awaiting: bool) -> std::io::Result<()> {
    mark(dir, AWAITING_NODES, is_awaiting)
}

/// The files with this name in the directories that [`retire`] has created.
#[must_use]
pub fn retired_files(dir: &Path, name: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let retired = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(RETIRED_PREFIX));
    let mut files: Vec<PathBuf> = retired.map(|entry| entry.path().join(name)).filter(|path| path.exists()).collect();
    files.sort();
    files
}

/// Whether a marker exists. One that an I/O error hides would take effect at a later start, and then apply to newer data.
pub(crate) fn has_marker(dir: &Path, name: &str) -> Result<bool, StorageError> {
    let path = dir.join(name);
    path.try_exists().map_err(io("look up", &path))
}

fn mark(dir: &Path, name: &str, is_so: bool) -> std::io::Result<()> {
    storage::check_data_dir(dir)?;
    let mark = dir.join(name);
    if is_so {
        std::fs::File::create(mark)?.sync_all()?
    } else {
        std::fs::remove_file(mark)?
    }
    std::fs::File::open(dir)?.sync_all()
}

/// Removes all that a node keeps in its data directory, which no broker uses. What others have there stays.
///
/// # Errors
/// The system's. The rest goes with the next attempt, or the next start.
pub fn erase(dir: &Path) -> std::io::Result<()> {
    mark(dir, ERASING, true)?;
    finish_erasing(dir)
}

fn finish_erasing(dir: &Path) -> std::io::Result<()> {
    for part in DIRECTORIES.into_iter().chain([HISTORY, crate::spill::SPILL]) {
        match std::fs::remove_dir_all(dir.join(part)) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if FILES.iter().any(|begin| entry.file_name().to_string_lossy().starts_with(begin)) {
            let remove = if entry.file_type()?.is_dir() { std::fs::remove_dir_all } else { std::fs::remove_file };
            remove(entry.path())?;
        }
    }
    std::fs::File::open(dir)?.sync_all()?;
    std::fs::remove_file(dir.join(ERASING))
}

/// Empties a data directory like [`erase`], but moves the node's data into a new subdirectory, which is itself a valid data directory.
/// Returns its path.
///
/// # Errors
/// A file system error. The next attempt or the next start completes the move.
pub fn retire(dir: &Path) -> std::io::Result<PathBuf> {
    storage::check_data_dir(dir)?;
    let sync = |dir: &Path| std::fs::File::open(dir)?.sync_all();
    let staging = dir.join(RETIRING);
    std::fs::create_dir_all(&staging)?;
    sync(dir)?;
    for entry in std::fs::read_dir(dir)?.collect::<Result<Vec<_>, _>>()? {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name == LEAVING {
            // With this marker, the copy would erase itself at its next start.
            std::fs::remove_file(entry.path())?;
        } else if name == HISTORY || DIRECTORIES.contains(&&*name) || FILES.iter().any(|it| name.starts_with(it)) {
            std::fs::rename(entry.path(), staging.join(name))?;
        }
    }
    sync(&staging)?;
    sync(dir)?;
    let mut names = (1_u64..).map(|number| dir.join(format!("{RETIRED_PREFIX}{number}")));
    let target = names.find(|path| !path.exists()).expect("a directory has fewer than 2^64 entries");
    std::fs::rename(&staging, &target)?;
    sync(dir)?;
    Ok(target)
}

/// Gives up the identity of a node that has neither a log nor snapshots. Under its old member ID, the node would vote without the
/// entries that it has acknowledged. No broker uses the directory.
///
/// If other data remains, a node that `may_have_peers` moves it as [`retire`] does, and the new subdirectory is returned. A standalone
/// node keeps that data and its identity.
///
/// # Errors
/// A file system error. A directory that is unreadable or in use stays unchanged, and the start reports it.
pub fn give_up_wiped_identity(dir: &Path, may_have_peers: bool) -> std::io::Result<Option<PathBuf>> {
    // An unreadable directory may contain anything.
    let has_entry = |dir: &Path, matches: fn(&str) -> bool| match std::fs::read_dir(dir) {
        Ok(mut entries) => entries.any(|entry| entry.ok().is_none_or(|it| matches(&it.file_name().to_string_lossy()))),
        Err(error) => error.kind() != ErrorKind::NotFound,
    };
    let is_wiped = || {
        !has_entry(&dir.join("log"), |name| name.ends_with(".log"))
            && !has_entry(&dir.join("snapshots"), |_| true)
            && ![COMMITTED, ERASING, RETIRING].iter().any(|name| dir.join(name).exists())
            && matches!(Identity::load(&DiskFs, dir), Ok(Some(_)))
    };
    let lock = is_wiped().then(|| DiskFs.lock(&dir.join("lock")).ok()).flatten();
    if lock.is_none() || !is_wiped() {
        return Ok(None);
    }
    let has_data = DIRECTORIES.iter().any(|part| has_entry(&dir.join(part), |_| true))
        || has_entry(dir, |name| ["shard-", "replica-", "incoming-"].iter().any(|prefix| name.starts_with(prefix)));
    if has_data {
        return may_have_peers.then(|| retire(dir)).transpose();
    }
    // A first start that crashed leaves the same state, and a new identity does not harm it.
    std::fs::rename(dir.join("identity"), dir.join("identity.old"))?;
    DiskFs.sync_dir(dir).map(|()| None)
}

/// Whether no node has used the data directory yet, or what it had there was erased.
#[must_use]
pub fn is_unused(dir: &Path) -> bool {
    !dir.join(COMMITTED).exists() && holds_data(&DiskFs, dir).is_ok_and(|holds_data| !holds_data)
}

/// The node ID in a data directory. `None` if it has no readable identity.
#[must_use]
pub fn stored_node_id(dir: &Path) -> Option<[u8; 16]> {
    Some(Identity::load(&DiskFs, dir).ok()??.node)
}

/// Whether a node has used the data directory.
fn holds_data(fs: &dyn FileSystem, dir: &Path) -> Result<bool, StorageError> {
    for part in DIRECTORIES.map(|part| dir.join(part)) {
        match fs.list(&part) {
            Ok(files) if !files.is_empty() => return Ok(true),
            // What cannot be looked into may hold anything.
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(io("list", &part)(error)),
            _ => {}
        }
    }
    Ok(false)
}

/// The name of a new data directory is to last as well. Its parent may be somebody else's, and not to be opened: then that is their affair.
fn sync_parent(fs: &dyn FileSystem, dir: &Path) {
    if let Some(parent) = dir.parent()
        && let Err(error) = fs.sync_dir(parent)
    {
        tracing::debug!(dir = %parent.display(), %error, "cannot sync the parent of the data directory");
    }
}

fn refusal<'a>(action: &'static str, dir: &'a Path) -> impl FnOnce(std::io::Error) -> StorageError + 'a {
    move |error| {
        let dir = dir.to_path_buf();
        match error.kind() {
            ErrorKind::WouldBlock => StorageError::InUse { dir },
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
                StorageError::NotWritable { dir, source: Arc::new(error) }
            }
            _ => io(action, &dir)(error),
        }
    }
}

fn io<'a>(action: &'static str, path: &'a Path) -> impl FnOnce(std::io::Error) -> StorageError + 'a {
    move |error| StorageError::Io { action, path: path.to_path_buf(), source: Arc::new(error) }
}
