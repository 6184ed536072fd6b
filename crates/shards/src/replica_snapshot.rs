//! The snapshot files of a replica, and its recovery at startup.
//!
//! A snapshot begins with the stream positions (`streams/states.rs`), if the shard has streams.
//!
//! [`Runs`] follows, and then the queues as the snapshot of a durable shard ([`durable::snapshot`]).

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cluster::MemberId;
pub use durable::Runs;
use durable::snapshot::SavedQueue;
use durable::{Lost, Store, account, follower_settings, shard_group, snapshot};
use queue::{Machine, QueueId, Settings, Shard};
use replication::StartError;
use storage::{FileSystem, StorageError};
use stream::State;
use topology::ShardId;

use crate::early_deletions::EarlyDeletions;
use crate::streams::appends;
use crate::streams::states::{StreamStates, prepend_states, split_states, states_of, streams_of};

/// The state of a replica that was read from disk.
#[derive(Debug, Default)]
pub struct Restored {
    /// The queues.
    pub shard: Shard,
    /// The last logged batch of each incarnation.
    pub runs: Runs,
    /// The positions of its streams.
    pub(crate) streams: StreamStates,
    /// The index of the last entry that it includes.
    pub applied: u64,
    /// The messages that were lost to accepted corruption.
    pub lost: Lost,
    /// The streams that may have staged chunks from an interrupted catch-up.
    pub(crate) staged: Vec<QueueId>,
    /// The snapshots for which an interrupted catch-up has deleted data.
    pub(crate) deletions: EarlyDeletions,
}

/// The path of a shard's snapshot.
pub fn path(dir: &Path, shard_id: ShardId) -> PathBuf {
    dir.join(format!("replica-{shard_id}.snapshot"))
}

/// The path of a received snapshot that Raft has not installed yet.
pub(crate) fn incoming_path(dir: &Path, shard_id: ShardId) -> PathBuf {
    dir.join(format!("incoming-{shard_id}.snapshot"))
}

/// The file that records how far the staged chunks of a shard's streams are durable.
pub(crate) fn checkpoint_path(dir: &Path, shard_id: ShardId) -> PathBuf {
    dir.join(format!("incoming-{shard_id}.streams"))
}

/// Reads the checkpoint. Without a readable one, the staged chunks are fetched again.
fn read_checkpoint(store: &Store, shard_id: ShardId) -> StreamStates {
    let bytes = store.fs().read(&checkpoint_path(store.dir(), shard_id)).unwrap_or_default();
    split_states(&bytes).map(|(states, _)| states).unwrap_or_default()
}

/// Whether the checkpoint of a shard names a stream.
pub(crate) fn has_staged_streams(store: &Store, shard_id: ShardId) -> bool {
    !read_checkpoint(store, shard_id).is_empty()
}

/// Deletes the checkpoint, if there is one.
pub(crate) fn remove_checkpoint(store: &Store, shard_id: ShardId) -> io::Result<()> {
    remove_file(store, &checkpoint_path(store.dir(), shard_id))
}

/// Deletes the snapshots of a closed replica, and releases the segments that no queue has counted.
pub(crate) fn delete(store: &Store, shard_id: ShardId) -> Result<(), StorageError> {
    store.segments().release_uncounted(shard_group(shard_id));
    let (fs, dir) = (&**store.fs(), store.dir());
    EarlyDeletions::load(fs, dir, shard_id)?.remove_up_to(fs, dir, shard_id, u64::MAX);
    let files = [path, incoming_path, checkpoint_path].map(|path| path(store.dir(), shard_id));
    // An interrupted write leaves a temporary file.
    let mut files = files.into_iter().flat_map(|file| [file.with_extension("new"), file]);
    files.try_for_each(|file| remove_file(store, &file).map_err(StorageError::io("remove", &file)))
}

fn remove_file(store: &Store, path: &Path) -> io::Result<()> {
    match store.fs().remove(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| store.fs().sync_dir(store.dir())),
    }
}

/// The directory of the temporary files of outgoing full transfers.
pub(crate) const TRANSFER_DIRECTORY: &str = durable::TRANSFER_DIRECTORY;

/// Deletes the temporary files of transfers that a crash has interrupted.
fn remove_temporary_files(fs: &dyn FileSystem, dir: &Path) {
    let dir = dir.join(TRANSFER_DIRECTORY);
    for path in fs.list(&dir).unwrap_or_default().into_iter().map(|file| dir.join(file.name)) {
        if let Err(error) = fs.remove(&path) {
            tracing::warn!(path = %path.display(), %error, "cannot delete a temporary snapshot file");
        }
    }
}

/// Replaces the snapshot with the received one.
pub(crate) fn install_incoming(fs: &dyn FileSystem, dir: &Path, shard_id: ShardId) -> io::Result<()> {
    fs.rename(&incoming_path(dir, shard_id), &path(dir, shard_id))?;
    fs.sync_dir(dir)
}

/// Encodes the snapshot that ends with the entry `applied`.
pub fn encode(shard: &Shard, runs: &Runs, streams: &StreamStates, applied: u64) -> Vec<u8> {
    let mut out = runs.encode();
    out.extend_from_slice(&snapshot::encode(shard, applied));
    prepend_states(streams, out)
}

/// Decodes a snapshot, and gives each queue its `settings`.
pub fn decode(bytes: &[u8], settings: impl Fn(QueueId) -> Settings) -> Option<Restored> {
    let (streams, runs, applied, saved) = decode_parts(bytes)?;
    let mut shard = Shard::new();
    for queue in saved {
        let id = queue.id;
        shard.restore(id, queue.into_machine(settings(id)));
    }
    Some(Restored { shard, runs, streams, applied, ..Restored::default() })
}

/// Reads the stream positions, the last batches, the applied index and the queues.
pub(crate) fn decode_parts(bytes: &[u8]) -> Option<(StreamStates, Runs, u64, Vec<SavedQueue>)> {
    let (streams, bytes) = split_states(bytes)?;
    let (runs, queues) = Runs::decode(bytes)?;
    let (applied, saved) = snapshot::decode(queues)?;
    Some((streams, runs, applied, saved))
}

/// Writes a catch-up checkpoint to the directory `to` with the stream positions of a shard in the directory `from`. A replica that
/// starts without a snapshot then keeps the chunks before these positions. It fetches the streams that have no readable position.
///
/// A shard without streams gets an empty checkpoint, so that a start opens its replica and keeps its segments.
///
/// # Errors
/// The checkpoint cannot be written.
pub fn checkpoint_for_repair(
    fs: &dyn FileSystem,
    from: &Path,
    to: &Path,
    shard_id: ShardId,
) -> Result<(), StorageError> {
    // The positions have their own checksum, so they survive corruption in the rest of a snapshot.
    let read = |path: PathBuf| Some(split_states(&storage::read_checksummed(fs, &path).ok()?)?.0);
    let files = [path(from, shard_id), checkpoint_path(from, shard_id)];
    let positions: BTreeMap<QueueId, State> = files.into_iter().filter_map(read).flatten().collect();
    if !positions.is_empty() {
        // The reused streams still lack what an incomplete catch-up has deleted.
        EarlyDeletions::load(fs, from, shard_id)?.copy_to(fs, to, shard_id)?;
    }
    let bytes = prepend_states(&positions.into_iter().collect(), Vec::new());
    snapshot::store_at(fs, to, &checkpoint_path(to, shard_id), &bytes)
}

/// The last log index that the snapshot of a shard contains. `None` if it is missing or unreadable.
#[must_use]
pub fn applied_index(fs: &dyn FileSystem, dir: &Path, shard_id: ShardId) -> Option<u64> {
    decode_parts(&storage::read_checksummed(fs, &path(dir, shard_id)).ok()?).map(|(_, _, applied, _)| applied)
}

/// Whether the log or a snapshot has any state of a shard, which can be a tombstone, or a repair has kept its messages.
pub fn has_stored_state(store: &Store, shard_id: ShardId) -> bool {
    store.log().status(shard_group(shard_id)).is_some()
        || may_exist(store, &path(store.dir(), shard_id))
        // Without a repair, the node can be a founder of the cluster, and would bootstrap the shard's group again.
        || may_exist(store, &checkpoint_path(store.dir(), shard_id)) && durable::is_repairing(store.dir())
}

fn may_exist(store: &Store, file: &Path) -> bool {
    store.fs().open(file).err().is_none_or(|error| storage::is_read_error(&error))
}

/// Whether a replica is closed. One that was reopened keeps its tombstone until its catch-up ends, but has a checkpoint and no snapshot.
fn is_closed(store: &Store, shard_id: ShardId) -> bool {
    let has = |file: fn(&Path, ShardId) -> PathBuf| may_exist(store, &file(store.dir(), shard_id));
    cluster::has_tombstone(store.log(), shard_group(shard_id)) && (has(path) || !has(checkpoint_path))
}

/// Stores an empty checkpoint for a reopened replica that has none, so that the next start keeps the segments of its catch-up.
pub(crate) fn mark_reopened(store: &Store, shard_id: ShardId) -> Result<(), StorageError> {
    let checkpoint = checkpoint_path(store.dir(), shard_id);
    if !cluster::has_tombstone(store.log(), shard_group(shard_id)) || may_exist(store, &checkpoint) {
        return Ok(());
    }
    snapshot::store_at(&**store.fs(), store.dir(), &checkpoint, &[])
}

/// The number of shards that a data directory knows of: the `initial` ones, and the added ones up to the last that it stores.
pub fn stored_shard_count(store: &Store, initial: u32) -> u32 {
    (initial..ShardId::MAX_COUNT).rfind(|id| has_stored_state(store, ShardId(*id))).map_or(initial, |last| last + 1)
}

/// Recovers the replicas of `count` shards, in parallel. Returns `None` for a closed replica, and completes its deletion. It does the
/// same for a shard that was added after the `initial` ones and that this node has never stored.
/// If corruption is accepted, `declared_streams` names the streams that a shard must keep even if it has lost its record of them.
/// While the node `is_recovering`, every replica keeps the data of an incomplete catch-up, because its messages are yet to be saved.
///
/// # Errors
/// As `restore`.
pub fn restore_all(
    store: &Store,
    initial: u32,
    count: u32,
    me: MemberId,
    declared_streams: &[(ShardId, QueueId)],
    is_recovering: bool,
) -> Result<Vec<Option<Restored>>, StartError> {
    remove_temporary_files(&**store.fs(), store.dir());
    let restored: Result<_, StartError> = std::thread::scope(|scope| {
        let restore = |shard_id: ShardId| {
            scope.spawn(move || {
                let was_never_stored = shard_id.0 >= initial && !has_stored_state(store, shard_id);
                if was_never_stored || is_closed(store, shard_id) {
                    delete(store, shard_id)?;
                    return Ok(None);
                }
                let members = cluster::stored_members(store.log(), shard_group(shard_id))?;
                let is_sole_replica = members.is_some_and(|members| members.members() == [me]);
                let own = declared_streams.iter().filter(|(shard, _)| *shard == shard_id);
                let own: Vec<QueueId> = own.map(|(_, stream)| *stream).collect();
                Ok(Some(restore(store, shard_id, is_sole_replica, &own, is_recovering)?))
            })
        };
        let shards: Vec<_> = ShardId::all(count).map(restore).collect();
        let restored = shards.into_iter().map(|it| it.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        restored.collect()
    });
    let restored = restored?;
    store.streams().sync_closed_files().map_err(StorageError::io("sync", store.dir().join("streams")))?;
    Ok(restored)
}

/// Recovers a replica, and retains the files that it needs. The whole log of a sole replica is committed.
///
/// # Errors
/// The snapshot is corrupt, or messages are missing. The replica must then be copied from other nodes, if any exist.
fn restore(
    store: &Store,
    shard_id: ShardId,
    is_sole_replica: bool,
    declared_streams: &[QueueId],
    is_recovering: bool,
) -> Result<Restored, StorageError> {
    let group = shard_group(shard_id);
    let compacted = store.log().status(group).map_or(0, |status| status.compacted.0.0);
    let mut restored = read_or_accept(store, &path(store.dir(), shard_id), shard_id)?;
    if restored.applied < compacted {
        // The node stopped after Raft installed a received snapshot, and before the file was renamed.
        let incoming = read_or_accept(store, &incoming_path(store.dir(), shard_id), shard_id)?;
        if incoming.applied == compacted {
            let taken = install_incoming(&**store.fs(), store.dir(), shard_id);
            taken.map_err(|source| StorageError::Io {
                action: "rename",
                path: store.dir().into(),
                source: Arc::new(source),
            })?;
            restored = incoming;
        }
    }
    // This check precedes all changes to stream files, which would be deleted or truncated to outdated positions.
    let is_snapshot_lost = restored.applied < compacted && compacted > cluster::FIRST_INDEX.0;
    if is_snapshot_lost && !store.accepts_damage() {
        let what = format!("the snapshot of shard {shard_id} up to entry {compacted} is missing");
        return Err(StorageError::damaged(path(store.dir(), shard_id), 0, what));
    }
    // The files of a stream can have the only intact copy of its messages.
    let kept_streams = if is_snapshot_lost || store.has_lost_log_entries() { declared_streams } else { &[] };
    for stream in kept_streams {
        let stored = restored.streams.extract_if(.., |(id, _)| id == stream).next().map(|(_, state)| state);
        let kept = store.streams().keep_found(stream.0, stored.filter(|_| !is_snapshot_lost));
        kept.map_err(StorageError::io("read", store.dir()))?;
    }
    let is_replicated = !is_sole_replica && !store.accepts_damage();
    let stored = restored.applied;
    // Corruption in the log must end the start before the streams are truncated to the snapshot.
    if is_replicated {
        appends::verify_log(store, shard_id, stored)?;
    } else if !store.accepts_damage() {
        restored.applied = durable::replay_own(store, shard_id, stored, &mut restored.shard, &mut restored.runs)?;
    }
    let staged = restore_streams(store, shard_id, &restored.streams, is_replicated, is_recovering)
        .map_err(|error| error.downcast().unwrap_or_else(StorageError::io("read", store.dir().join("streams"))))?;
    if store.accepts_damage() {
        appends::delete_newer_streams(store, shard_id, restored.applied)?;
        restored = skip_corruption(store, shard_id, restored, kept_streams)?;
    } else if is_sole_replica {
        appends::delete_newer_streams(store, shard_id, stored)?;
        let Restored { shard, applied, streams, .. } = &mut restored;
        appends::replay(store, shard_id, shard, stored, *applied)?;
        let ended = streams.extract_if(.., |(queue, _)| shard.queue(*queue).is_none());
        ended.for_each(|(queue, _)| store.streams().delete(queue.0));
    }
    restored.staged = staged;
    let (fs, dir) = (&**store.fs(), store.dir());
    restored.deletions = EarlyDeletions::load(fs, dir, shard_id)?;
    if is_replicated && restored.deletions.has_any_up_to(stored) {
        // The node stopped during the installation of a snapshot. The repair asks the other replicas where the streams start.
        repair_stream_starts(store, restored.streams.iter().map(|(id, _)| (*id, 0)))?;
    }
    restored.deletions.remove_up_to(fs, dir, shard_id, if is_replicated { stored } else { u64::MAX });
    if is_replicated {
        // Its other segments stay until it is clear that no catch-up needs them.
        durable::retain(store, &restored.shard);
    } else {
        account(store, &restored.shard);
        if !is_recovering {
            store.segments().release_uncounted(group);
        }
    }
    Ok(restored)
}

/// Requests the repair of each stream that starts after the given offset. A restart repeats the request.
pub(crate) fn repair_stream_starts(
    store: &Store,
    first_offsets: impl IntoIterator<Item = (QueueId, u64)>,
) -> Result<(), StorageError> {
    let streams = store.streams();
    let lacks_start = |(id, first): &(QueueId, u64)| streams.find(id.0).is_some_and(|it| it.repair_start_from(*first));
    streams.sync(first_offsets.into_iter().filter(lacks_start).map(|(id, _)| id.0))
}

/// Restores the streams of a shard. Returns those that keep the staged chunks of an interrupted catch-up.
fn restore_streams(
    store: &Store,
    shard_id: ShardId,
    states: &StreamStates,
    is_replicated: bool,
    is_recovering: bool,
) -> io::Result<Vec<QueueId>> {
    if !is_replicated && !is_recovering {
        remove_checkpoint(store, shard_id)?;
    }
    let mut checkpoint: BTreeMap<QueueId, State> = read_checkpoint(store, shard_id).into_iter().collect();
    // A stream that was restored with all chunks of its files already has the staged ones.
    checkpoint.retain(|queue, _| store.streams().find(queue.0).is_none());
    let staged = checkpoint.keys().copied().collect();
    let restore = |queue: QueueId, state: State, staged_end: u64| {
        if is_replicated {
            store.streams().detect_lost_start(queue.0, state.generation, state.next_offset.max(staged_end));
        } else if !store.accepts_damage() {
            store.streams().note_lost_start(queue.0, state.generation, state.next_offset);
        }
        store.streams().restore_with_staged(queue.0, state, staged_end)
    };
    for (queue, state) in states {
        let position = checkpoint.remove(queue).filter(|position| position.generation == state.generation);
        restore(*queue, state.clone(), position.map_or(0, |it| it.next_offset))?;
    }
    // These streams were created after the stored state.
    for (queue, State { next_offset, generation, .. }) in checkpoint {
        restore(queue, State { generation, ..State::default() }, next_offset)?;
    }
    Ok(staged)
}

/// Replays a corrupt log without the lost entries. Stores a snapshot, so that this part of the log is never applied again.
fn skip_corruption(
    store: &Store,
    shard_id: ShardId,
    restored: Restored,
    kept_streams: &[QueueId],
) -> Result<Restored, StorageError> {
    let Restored { mut shard, mut runs, streams, applied, .. } = restored;
    let replayed = durable::replay_replica(store, shard_id, applied, &mut shard, &mut runs, !kept_streams.is_empty())?;
    let Some((last, lost)) = replayed else {
        return Ok(Restored { shard, runs, streams, applied, ..Restored::default() });
    };
    // The next start deletes the files of a stream that the new snapshot lacks.
    for &stream in kept_streams {
        if shard.queue(stream).is_none() {
            shard.restore(stream, Machine::new(stream, follower_settings()));
        }
    }
    appends::replay(store, shard_id, &shard, applied, last)?;
    kept_streams.iter().for_each(|stream| store.streams().of(stream.0).end_replay());
    let ids = streams_of(&shard);
    store.streams().sync(ids.iter().map(|stream| stream.0))?;
    let states = states_of(store.streams(), &ids).ok_or_else(|| StorageError::Full { dir: store.dir().to_owned() })?;
    let state = encode(&shard, &runs, &states, last);
    snapshot::store_at(&**store.fs(), store.dir(), &path(store.dir(), shard_id), &state)?;
    let stored = decode(&state, |_| follower_settings()).expect("a snapshot that was just encoded is decodable");
    Ok(Restored { lost, ..stored })
}

/// Reads a snapshot. If corruption is accepted, a corrupt one is quarantined and counts as empty.
fn read_or_accept(store: &Store, path: &Path, shard_id: ShardId) -> Result<Restored, StorageError> {
    match read(store, path, shard_id) {
        Err(StorageError::Damaged(damage)) if store.accepts_damage() => {
            let aside = storage::fs::free_name(&**store.fs(), path, "damaged")?;
            store.fs().rename(path, &aside).map_err(StorageError::io("rename", path))?;
            tracing::error!(error = %damage, file = %aside.display(), "shard snapshot is corrupt; quarantined it and started without it");
            Ok(Restored::default())
        }
        restored => restored,
    }
}

/// The last index and the queues of a shard's snapshot. A corrupt snapshot counts as empty.
///
/// # Errors
/// The state cannot be read.
pub fn saved_queues(store: &Store, shard_id: ShardId) -> Result<(u64, Vec<QueueId>), StorageError> {
    match read(store, &path(store.dir(), shard_id), shard_id) {
        Err(StorageError::Damaged(_)) => Ok((0, Vec::new())),
        restored => restored.map(|it| (it.applied, it.shard.queues().map(|(queue, _)| queue).collect())),
    }
}

fn read(store: &Store, path: &Path, shard_id: ShardId) -> Result<Restored, StorageError> {
    let bytes = match storage::read_checksummed(&**store.fs(), path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Restored::default()),
        Err(error) => return Err(StorageError::Io { action: "read", path: path.into(), source: Arc::new(error) }),
    };
    let what = format!("the snapshot of shard {shard_id} is unreadable");
    decode(&bytes, |_| follower_settings()).ok_or_else(|| StorageError::damaged(path, 0, what))
}

#[cfg(test)]
mod tests {
    use durable::{BatchId, BatchResult};
    use queue::{PublishId, PublishIdentity, Token};

    use super::*;

    #[test]
    fn a_snapshot_decodes_to_itself_and_corruption_is_detected() {
        let mut shard = Shard::new();
        shard.restore(QueueId(5), Machine::new(QueueId(5), follower_settings()));
        let mut runs = Runs { batches: [(7, 8), (9, 10)].into_iter().collect(), ..Runs::default() };
        assert!(runs.encode().starts_with(b"WMQREPL1"), "earlier releases read a snapshot without publish identifiers");
        runs.publishes.record(PublishIdentity { id: PublishId { connection: 3, number: 4 }, completed_below: 0 });
        assert!(runs.encode().starts_with(b"WMQREPL2"));
        let batch = BatchId { incarnation: 7, number: 8 };
        runs.results.record(batch, BatchResult::Rejected { first: 1, last: 2 });
        runs.results.record(batch, BatchResult::Removed { token: Token(3), messages: 4 });
        let bytes = encode(&shard, &runs, &Vec::new(), 77);
        let restored = decode(&bytes, |_| follower_settings()).expect("the snapshot is intact");
        assert_eq!((restored.applied, &restored.runs, restored.shard.len()), (77, &runs, 1));
        for at in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[at] ^= 4;
            assert!(decode(&bad, |_| follower_settings()).is_none(), "byte {at}");
        }
    }
}
