//! Records the log positions that justify the early deletions of a catch-up.
//!
//! A catch-up can delete data that the leader no longer has before the replica has applied the entries that remove it. If the majority is
//! then restored from older copies, those entries never arrive. The replica therefore records the position of the snapshot first, as the
//! name of an empty file, `incoming-SHARD.deleted-INDEX-TERM`. An empty file needs no data block on a full disk.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use cluster::SnapshotId;
use storage::{FileSystem, Index, StorageError, Term};
use topology::ShardId;

/// The index and the term of a snapshot.
type Position = (Index, Term);

/// The recorded positions of one replica. A snapshot adds at most one, and the end of the catch-up removes them all.
#[derive(Debug, Default)]
pub(crate) struct EarlyDeletions(BTreeSet<Position>);

impl EarlyDeletions {
    pub(crate) fn load(fs: &dyn FileSystem, dir: &Path, shard_id: ShardId) -> Result<Self, StorageError> {
        let (files, prefix) = (fs.list(dir).map_err(StorageError::io("list", dir))?, prefix(shard_id));
        let parse = |name: &str| {
            let (index, term) = name.strip_prefix(prefix.as_str())?.split_once('-')?;
            Some((Index(index.parse().ok()?), Term(term.parse().ok()?)))
        };
        Ok(Self(files.iter().filter_map(|file| parse(&file.name)).collect()))
    }

    /// Makes the position of a snapshot durable. It must precede the deletion.
    pub(crate) fn record(
        &mut self,
        fs: &dyn FileSystem,
        dir: &Path,
        shard_id: ShardId,
        snapshot: SnapshotId,
    ) -> Result<(), StorageError> {
        let position = (snapshot.index, snapshot.term);
        if !self.0.contains(&position) {
            create(fs, dir, &path(dir, shard_id, position))?;
            self.0.insert(position);
        }
        Ok(())
    }

    /// Creates the same records in another directory.
    pub(crate) fn copy_to(&self, fs: &dyn FileSystem, dir: &Path, shard_id: ShardId) -> Result<(), StorageError> {
        self.0.iter().try_for_each(|position| create(fs, dir, &path(dir, shard_id, *position)))
    }

    /// Removes the records up to an index. A file that cannot be deleted only causes another check after the next start.
    pub(crate) fn remove_up_to(&mut self, fs: &dyn FileSystem, dir: &Path, shard_id: ShardId, up_to: u64) {
        let removed: Vec<Position> = self.0.iter().copied().filter(|(index, _)| index.0 <= up_to).collect();
        for position in removed {
            self.0.remove(&position);
            if let Err(error) = fs.remove(&path(dir, shard_id, position)).and_then(|()| fs.sync_dir(dir)) {
                tracing::warn!(shard = shard_id.0, %error, "cannot delete a marker file of a finished catch-up");
            }
        }
    }

    /// Whether a replica that has applied this index lacks data that is live at that index.
    #[inline]
    pub(crate) fn has_any_after(&self, applied: u64) -> bool {
        self.0.last().is_some_and(|(index, _)| index.0 > applied)
    }

    pub(crate) fn has_any_up_to(&self, applied: u64) -> bool {
        self.0.first().is_some_and(|(index, _)| index.0 <= applied)
    }

    /// Whether a snapshot certainly includes all positions after `applied`. A single leader has written all entries of a term.
    pub(crate) fn are_included_in(&self, snapshot: SnapshotId, applied: u64) -> bool {
        self.after(applied).all(|(index, term)| index <= snapshot.index && term == snapshot.term)
    }

    /// A position after `applied` that cannot be part of a log that is committed up to `committed`.
    pub(crate) fn find_conflict(
        &self,
        applied: u64,
        committed: Index,
        term_at: impl Fn(Index) -> Option<Term>,
    ) -> Option<Index> {
        let conflicts = |&(index, term): &Position| {
            // Terms never decrease along a log.
            term_at(index.min(committed)).is_some_and(|own| if index <= committed { own != term } else { own > term })
        };
        self.after(applied).find(conflicts).map(|(index, _)| index)
    }

    fn after(&self, applied: u64) -> impl Iterator<Item = Position> {
        self.0.iter().copied().filter(move |(index, _)| index.0 > applied)
    }
}

fn prefix(shard_id: ShardId) -> String {
    format!("incoming-{shard_id}.deleted-")
}

fn path(dir: &Path, shard_id: ShardId, (index, term): Position) -> PathBuf {
    dir.join(format!("{}{}-{}", prefix(shard_id), index.0, term.0))
}

fn create(fs: &dyn FileSystem, dir: &Path, path: &Path) -> Result<(), StorageError> {
    let created = match fs.create(path) {
        // An earlier attempt has failed to sync it.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created.and_then(|file| file.sync()),
    };
    created.and_then(|()| fs.sync_dir(dir)).map_err(StorageError::io("create", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_log_that_cannot_contain_the_position_conflicts() {
        let deletions = EarlyDeletions([(Index(100), Term(5))].into());
        let conflicts = |applied, committed, term| {
            deletions.find_conflict(applied, Index(committed), |_| Some(Term(term))).is_some()
        };
        assert!(!conflicts(10, 50, 4) && !conflicts(10, 50, 5) && !conflicts(10, 150, 5));
        assert!(conflicts(10, 50, 6) && conflicts(10, 100, 4) && conflicts(10, 150, 6));
        assert!(!conflicts(100, 150, 6), "the position was verified before");
    }
}
