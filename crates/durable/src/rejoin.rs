//! Gives a data directory a new node ID, so that a node that has lost Raft state can rejoin its cluster as a new member.
//!
//! The log, the snapshots and the identity move to `quarantine-N`. Segments and streams stay, because they hold only
//! committed messages, and the catch-up reuses them. They move too without proof that they belong to the cluster's history,
//! if the disk has room for a second copy.
//!
//! The new files are written to `rejoin.new`. Renaming that directory to `rejoin` is the commit point. Before it, the stored
//! data is unchanged. After it, the next start completes the switch before it reads any other file.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use storage::{DiskFs, FileSystem, Identity, Log, LogOptions, Snapshots, StorageError, remove_obsolete};

use crate::snapshot::store_at;

const STAGING: &str = "rejoin.new";
pub(crate) const COMMITTED: &str = "rejoin";
pub(crate) const QUARANTINE_PREFIX: &str = "quarantine-";
pub(crate) const PENDING_REPAIR: &str = "repairing";
/// The marker in a quarantine directory that has a replica from before `recover_shard`.
const REPLACED_SHARD: &str = "replaced-shard";
/// The directories that belong to the old node ID.
const RAFT_DIRECTORIES: [&str; 2] = ["log", "snapshots"];
/// The directories with messages. One moves to the quarantine if the staged files include a replacement.
const MESSAGE_DIRECTORIES: [&str; 3] = ["segments", "streams", stream::STARTS_DIRECTORY];
/// The name prefixes of the files that belong to the old node ID.
const RAFT_FILES: [&str; 4] = ["shard-", "replica-", "incoming-", "identity"];
/// The name prefixes of the log's preallocated files, which hold no data.
const SPARE_LOG_FILES: [&str; 2] = ["free-", "reserve-"];

/// The files of the new member, before they replace the old ones. The caller holds the lock of the data directory.
#[derive(Debug)]
pub struct Rejoin {
    dir: PathBuf,
    node: [u8; 16],
    quarantine: u64,
}

impl Rejoin {
    /// Creates the new identity.
    ///
    /// # Errors
    /// The data directory cannot be written, or the file system cannot look up a file that has to move.
    pub fn begin(dir: &Path) -> Result<Self, StorageError> {
        storage::check_data_dir(dir).map_err(StorageError::io("repair", dir))?;
        // After the commit, such a file would leave the switch half done.
        for name in names(dir).map_err(StorageError::io("list", dir))?.into_iter().filter(|it| is_raft_state(it)) {
            let path = dir.join(name);
            fs::symlink_metadata(&path).map_err(StorageError::io("move", &path))?;
        }
        let staging = dir.join(STAGING);
        ignore_missing(fs::remove_dir_all(&staging)).map_err(StorageError::io("remove", &staging))?;
        // The new member cannot use the old log's spare files, and a full disk has no other room for the staged ones.
        let log = dir.join("log");
        ignore_missing(remove_spare_files(&log)).map_err(StorageError::io("remove spare files in", &log))?;
        let is_unused = |number: &u64| !quarantine_path(dir, *number).exists();
        let quarantine = (1..).find(is_unused).expect("a directory has fewer than 2^64 entries");
        fs::create_dir_all(quarantine_path(&staging, quarantine)).map_err(StorageError::io("create", &staging))?;
        Ok(Self { dir: dir.to_owned(), node: Identity::create(&DiskFs, &staging)?.node, quarantine })
    }

    /// The directory whose contents will move to the data directory.
    #[must_use]
    pub fn staging_dir(&self) -> PathBuf {
        self.dir.join(STAGING)
    }

    /// The snapshots of the new member.
    ///
    /// # Errors
    /// Their directory cannot be created.
    pub fn snapshots(&self) -> Result<Snapshots, StorageError> {
        Snapshots::open(Arc::new(DiskFs), &self.staging_dir().join("snapshots"), self.node)
    }

    /// Makes the switch also quarantine the segments and streams.
    ///
    /// # Errors
    /// The staging directory cannot be written.
    pub fn quarantine_messages(&self) -> Result<(), StorageError> {
        let staging = self.staging_dir();
        let created = MESSAGE_DIRECTORIES.iter().try_for_each(|name| fs::create_dir(staging.join(name)));
        created.and_then(|()| DiskFs.sync_dir(&staging)).map_err(StorageError::io("create directories in", &staging))
    }

    /// Records that the quarantine can have messages that `recover_shard` has given up. The repair then keeps its whole log.
    ///
    /// # Errors
    /// The staging directory cannot be written.
    pub fn mark_replaced_shard(&self) -> Result<(), StorageError> {
        let quarantine = quarantine_path(&self.staging_dir(), self.quarantine);
        store_at(&DiskFs, &quarantine, &quarantine.join(REPLACED_SHARD), &[])
    }

    /// Switches to the new identity because of corruption in `file`. Returns the quarantine directory.
    ///
    /// # Errors
    /// A file system error. The next start finds the old state, or completes the switch.
    pub fn commit(self, file: PathBuf, detail: String) -> Result<PathBuf, StorageError> {
        let (dir, staging) = (&self.dir, self.staging_dir());
        PendingRepair { quarantine: self.quarantine, file, detail }.store(&staging)?;
        let renamed = fs::rename(&staging, dir.join(COMMITTED)).and_then(|()| DiskFs.sync_dir(dir));
        renamed.map_err(StorageError::io("rename", &staging))?;
        complete(dir)?;
        Ok(quarantine_path(dir, self.quarantine))
    }
}

/// Completes a committed switch, if there is one. Every step can be repeated.
pub(crate) fn complete(dir: &Path) -> Result<(), StorageError> {
    let staged = dir.join(COMMITTED);
    if !crate::store::has_marker(dir, COMMITTED)? {
        return Ok(());
    }
    let failed = || StorageError::io("move files in", dir);
    // The quarantine directory leaves `staged` first. From then on, the files in `dir` are the new ones.
    if let Some(name) = names(&staged).map_err(failed())?.into_iter().find(|it| it.starts_with(QUARANTINE_PREFIX)) {
        let is_replaced = |name: &str| MESSAGE_DIRECTORIES.contains(&name) && staged.join(name).exists();
        if let (Some(old), Some(new)) = (Identity::load(&DiskFs, dir)?, Identity::load(&DiskFs, &staged)?)
            && !is_replaced("segments")
        {
            storage::segment::change_owner(&DiskFs, &dir.join("segments"), old.node, new.node)?;
        }
        move_entries(dir, &staged.join(&name), |it| is_raft_state(it) || is_replaced(it)).map_err(failed())?;
        move_entries(&staged, dir, |it| it == name).map_err(failed())?;
    }
    move_entries(&staged, dir, |_| true).map_err(failed())?;
    fs::remove_dir(&staged).and_then(|()| DiskFs.sync_dir(dir)).map_err(failed())
}

/// Whether an entry of the data directory belongs to the old node ID.
fn is_raft_state(name: &str) -> bool {
    RAFT_DIRECTORIES.contains(&name) || RAFT_FILES.iter().any(|start| name.starts_with(start))
}

fn remove_spare_files(log: &Path) -> io::Result<()> {
    let is_spare = |name: &String| SPARE_LOG_FILES.iter().any(|prefix| name.starts_with(prefix));
    names(log)?.into_iter().filter(is_spare).try_for_each(|name| remove_obsolete(&DiskFs, &log.join(name)))
}

fn move_entries(from: &Path, to: &Path, is_moved: impl Fn(&str) -> bool) -> io::Result<()> {
    for name in names(from)?.into_iter().filter(|name| is_moved(name)) {
        fs::rename(from.join(&name), to.join(&name))?;
    }
    DiskFs.sync_dir(to)?;
    DiskFs.sync_dir(from)
}

fn names(dir: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

fn quarantine_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{QUARANTINE_PREFIX}{number}"))
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Corruption that kept the node from starting. The record exists until the node is a full replica again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingRepair {
    /// The number of the quarantine directory; 0 if there is none.
    pub quarantine: u64,
    /// The corrupt file, at its original path.
    pub file: PathBuf,
    /// What was wrong with it.
    pub detail: String,
}

impl PendingRepair {
    /// Writes the record to a data directory.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn store(&self, dir: &Path) -> Result<(), StorageError> {
        let text = format!("{}\n{}\n{}", self.quarantine, self.file.display(), self.detail);
        store_at(&DiskFs, dir, &dir.join(PENDING_REPAIR), text.as_bytes())
    }

    /// Reads the record. An unreadable one counts as absent, because no data depends on it.
    #[must_use]
    pub fn load(fs: &dyn FileSystem, dir: &Path) -> Option<Self> {
        let text = String::from_utf8(fs.read(&dir.join(PENDING_REPAIR)).ok()?).ok()?;
        let mut lines = text.splitn(3, '\n');
        let quarantine = lines.next()?.parse().ok()?;
        Some(Self { quarantine, file: lines.next()?.into(), detail: lines.next()?.to_owned() })
    }

    /// The node ID from before the repair, unless the quarantine has been deleted.
    #[must_use]
    pub fn former_node(&self, fs: &dyn FileSystem, dir: &Path) -> Option<[u8; 16]> {
        Some(Identity::load(fs, &quarantine_path(dir, self.quarantine)).ok()??.node)
    }

    /// Opens the quarantined log for reading. Returns `None` if it is missing or unreadable.
    #[must_use]
    pub fn open_quarantined_log(&self, fs: &Arc<dyn FileSystem>, dir: &Path) -> Option<Log> {
        let quarantine = quarantine_path(dir, self.quarantine);
        let identity = Identity::load(&**fs, &quarantine).ok()??;
        // The options apply only to writes.
        let opened = Log::open_read_only(Arc::clone(fs), &quarantine.join("log"), identity, LogOptions::default());
        opened.ok().map(|(log, _)| log)
    }

    /// Like [`Rejoin::mark_replaced_shard`], for a recovery after the switch. It does nothing if the quarantine was deleted.
    ///
    /// # Errors
    /// The quarantine cannot be written.
    pub fn mark_replaced_shard(&self, fs: &dyn FileSystem, dir: &Path) -> Result<(), StorageError> {
        let quarantine = quarantine_path(dir, self.quarantine);
        if !may_contain(&quarantine, "log") {
            return Ok(());
        }
        store_at(fs, &quarantine, &quarantine.join(REPLACED_SHARD), &[])
    }

    /// Prunes the quarantined log, and deletes the record. The log stays complete if it can have the only copy of messages: if it
    /// [has a replaced shard](has_replaced_shard), or if the segments were quarantined too.
    ///
    /// # Errors
    /// A file cannot be deleted.
    pub fn finish(&self, dir: &Path) -> io::Result<()> {
        let quarantine = quarantine_path(dir, self.quarantine);
        if !has_replaced_shard(&quarantine) && !may_contain(&quarantine, "segments") {
            self.prune_log(dir)?;
        }
        ignore_missing(fs::remove_file(dir.join(PENDING_REPAIR)))
    }

    /// Deletes most of the quarantined log, which can be very large. The corrupt file and the newest one stay.
    ///
    /// # Errors
    /// A file cannot be deleted.
    pub fn prune_log(&self, dir: &Path) -> io::Result<()> {
        storage::check_data_dir(dir)?;
        let log = quarantine_path(dir, self.quarantine).join("log");
        let files = if log.exists() { names(&log)? } else { Vec::new() };
        let newest = files.iter().filter(|name| name.ends_with(".log")).max();
        let is_kept = |name: &String| Some(name) == newest || self.file.ends_with(name) || name.ends_with(".lost");
        files.iter().filter(|name| !is_kept(name)).try_for_each(|name| remove_obsolete(&DiskFs, &log.join(name)))
    }

    /// The size of the quarantine directory.
    #[must_use]
    pub fn quarantined_bytes(&self, dir: &Path) -> u64 {
        directory_bytes(&quarantine_path(dir, self.quarantine))
    }
}

/// Whether a quarantine directory has the mark of [`Rejoin::mark_replaced_shard`], or a read error may hide it.
#[must_use]
pub fn has_replaced_shard(quarantine: &Path) -> bool {
    may_contain(quarantine, REPLACED_SHARD)
}

fn may_contain(dir: &Path, name: &str) -> bool {
    dir.join(name).try_exists().unwrap_or_else(|error| error.kind() != ErrorKind::NotADirectory)
}

/// The size of the segments and streams of a data directory.
#[must_use]
pub fn message_bytes(dir: &Path) -> u64 {
    MESSAGE_DIRECTORIES.iter().map(|name| file_bytes(&dir.join(name))).sum()
}

/// The name and size of each quarantine directory in a data directory, sorted by name.
#[must_use]
pub fn quarantines(dir: &Path) -> Vec<(String, u64)> {
    let mut found = names(dir).unwrap_or_default();
    found.retain(|name| name.starts_with(QUARANTINE_PREFIX));
    found.sort_unstable();
    found.iter().map(|name| (name.clone(), directory_bytes(&dir.join(name)))).collect()
}

/// The quarantined stream segments of a data directory: their relative paths and their sizes.
#[must_use]
pub fn quarantined_stream_segments(dir: &Path) -> Vec<(String, u64)> {
    let files = DiskFs.list(&dir.join("streams")).unwrap_or_default();
    let quarantined = files.iter().filter(|file| file.name.contains(".damaged"));
    quarantined.map(|file| (format!("streams/{}", file.name), file.bytes)).collect()
}

/// The size of a quarantine directory.
fn directory_bytes(quarantine: &Path) -> u64 {
    let raft_bytes: u64 = RAFT_DIRECTORIES.iter().map(|name| file_bytes(&quarantine.join(name))).sum();
    file_bytes(quarantine) + raft_bytes + message_bytes(quarantine)
}

/// The size of the files in a directory, without its subdirectories. An unreadable directory counts as empty.
fn file_bytes(dir: &Path) -> u64 {
    DiskFs.list(dir).unwrap_or_default().iter().map(|file| file.bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG_FILES: [&str; 4] = ["log/1.log", "log/2.log", "log/3.log", "log/free-1"];

    /// A data directory with a staged switch.
    fn staged() -> (tempfile::TempDir, Identity, Rejoin) {
        let dir = tempfile::tempdir().unwrap();
        let old = Identity::create(&DiskFs, dir.path()).unwrap();
        for file in LOG_FILES.into_iter().chain(["snapshots/old", "streams/kept", "incoming-0.streams", "cookie"]) {
            let path = dir.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "old").unwrap();
        }
        let rejoin = Rejoin::begin(dir.path()).unwrap();
        rejoin.snapshots().unwrap().store("cluster", &["new".into()]).unwrap();
        fs::write(rejoin.staging_dir().join("incoming-0.streams"), "new").unwrap();
        (dir, old, rejoin)
    }

    #[test]
    fn the_next_start_completes_a_switch_that_was_interrupted_after_any_rename() {
        let renames = [
            ("identity", "rejoin/quarantine-1/identity"),
            ("snapshots", "rejoin/quarantine-1/snapshots"),
            ("log", "rejoin/quarantine-1/log"),
            ("incoming-0.streams", "rejoin/quarantine-1/incoming-0.streams"),
            ("rejoin/quarantine-1", "quarantine-1"),
            ("rejoin/incoming-0.streams", "incoming-0.streams"),
            ("rejoin/identity", "identity"),
            ("rejoin/snapshots", "snapshots"),
        ];
        for done in 0..=renames.len() {
            let (dir, old, rejoin) = staged();
            let path = |name: &str| dir.path().join(name);
            fs::rename(rejoin.staging_dir(), path(COMMITTED)).unwrap();
            renames[..done].iter().for_each(|(from, to)| fs::rename(path(from), path(to)).unwrap());

            let (snapshots, _lock) = crate::open_snapshots(dir.path()).unwrap();
            assert_eq!(snapshots.load("cluster").unwrap().unwrap().contents, "new", "after {done} renames");
            assert_eq!(Identity::load(&DiskFs, &path("quarantine-1")).unwrap(), Some(old));
            let read = |name| fs::read_to_string(path(name)).unwrap();
            assert_eq!(read("incoming-0.streams"), "new");
            for name in ["quarantine-1/log/1.log", "quarantine-1/incoming-0.streams", "streams/kept", "cookie"] {
                assert_eq!(read(name), "old");
            }
            assert!(!path("log").exists() && !path(COMMITTED).exists());
        }
    }

    #[test]
    fn a_switch_that_was_not_committed_deletes_only_spare_files() {
        let (dir, old, _rejoin) = staged();
        drop(crate::open_snapshots(dir.path()).unwrap());
        assert_eq!(Identity::load(&DiskFs, dir.path()).unwrap(), Some(old));
        assert_eq!(LOG_FILES.map(|file| dir.path().join(file).exists()), [true, true, true, false]);
    }

    #[test]
    fn a_finished_repair_keeps_the_whole_log_of_an_unverified_history() {
        let (dir, _, rejoin) = staged();
        fs::create_dir(dir.path().join("segments")).unwrap();
        rejoin.quarantine_messages().unwrap();
        let quarantine = rejoin.commit(dir.path().join("log/1.log"), String::new()).unwrap();
        PendingRepair::load(&DiskFs, dir.path()).unwrap().finish(dir.path()).unwrap();
        assert_eq!(LOG_FILES.map(|file| quarantine.join(file).exists()), [true, true, true, false]);
    }

    #[test]
    fn a_finished_repair_keeps_the_corrupt_and_the_newest_log_file() {
        let (dir, _, rejoin) = staged();
        let (file, detail) = (dir.path().join("log/1.log"), "two\nlines".to_owned());
        let quarantine = rejoin.commit(file.clone(), detail.clone()).unwrap();
        let pending = PendingRepair::load(&DiskFs, dir.path()).unwrap();
        assert_eq!(pending, PendingRepair { quarantine: 1, file, detail });
        pending.finish(dir.path()).unwrap();
        assert_eq!(LOG_FILES.map(|file| quarantine.join(file).exists()), [true, false, true, false]);
        assert_eq!(PendingRepair::load(&DiskFs, dir.path()), None);
        crate::erase(dir.path()).unwrap();
        assert!(!quarantine.exists());
    }
}
