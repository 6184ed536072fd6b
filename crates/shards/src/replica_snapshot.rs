//! The state of a replica on disk.
//!
//! If there are streams, it begins with how far these are: `crate::stream_states`.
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
use queue::{QueueId, Settings, Shard};
use replication::StartError;
use storage::{FileSystem, StorageError};
use stream::State;

use crate::incremental::{checkpoint_path, read_checkpoint, remove_checkpoint};
use crate::stream_appends;
use crate::stream_states::{StreamStates, put_in_front, states_of, streams_of, take_off};

/// A replica as its disk has it.
#[derive(Debug, Default)]
pub struct Restored {
    /// The queues.
    pub shard: Shard,
    /// The last batch of each run that the log has.
    pub runs: Runs,
    /// How far its streams are.
    pub(crate) streams: StreamStates,
    /// The last entry that counts in it.
    pub applied: u64,
    /// Messages that lay in accepted damage.
    pub lost: Lost,
    /// The streams that may have staged chunks from an interrupted catch-up.
    pub(crate) staged: Vec<QueueId>,
}

/// The file of a shard's state in a data directory.
pub fn path(dir: &Path, durable_shard: u32) -> PathBuf {
    dir.join(format!("replica-{durable_shard}.snapshot"))
}

/// A state that came from another node, until the log has taken it over.
pub(crate) fn incoming_path(dir: &Path, durable_shard: u32) -> PathBuf {
    dir.join(format!("incoming-{durable_shard}.snapshot"))
}

/// What came from another node is the state from now on.
pub(crate) fn take_over(fs: &dyn FileSystem, dir: &Path, durable_shard: u32) -> io::Result<()> {
    fs.rename(&incoming_path(dir, durable_shard), &path(dir, durable_shard))?;
    fs.sync_dir(dir)
}

/// The state after the entry `applied`.
pub fn encode(shard: &Shard, runs: &Runs, streams: &StreamStates, applied: u64) -> Vec<u8> {
    let mut out = runs.encode();
    out.extend_from_slice(&snapshot::encode(shard, applied));
    put_in_front(streams, out)
}

/// Reads the state; each queue is to behave as `settings` says.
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
    let (streams, bytes) = take_off(bytes)?;
    let (runs, queues) = Runs::decode(bytes)?;
    let (applied, saved) = snapshot::decode(queues)?;
    Some((streams, runs, applied, saved))
}

/// Writes a catch-up checkpoint to the directory `to` with the stream positions of a shard in the directory `from`. A replica that
/// starts without a snapshot then keeps the chunks before these positions. It fetches the streams that have no readable position.
///
/// # Errors
/// The checkpoint cannot be written.
pub fn checkpoint_streams(fs: &dyn FileSystem, from: &Path, to: &Path, durable_shard: u32) -> Result<(), StorageError> {
    // The positions have their own checksum, so they survive corruption in the rest of a snapshot.
    let read = |path: PathBuf| Some(take_off(&storage::read_checksummed(fs, &path).ok()?)?.0);
    let files = [path(from, durable_shard), checkpoint_path(from, durable_shard)];
    let positions: BTreeMap<QueueId, State> = files.into_iter().filter_map(read).flatten().collect();
    if positions.is_empty() {
        return Ok(());
    }
    let bytes = put_in_front(&positions.into_iter().collect(), Vec::new());
    snapshot::store_at(fs, to, &checkpoint_path(to, durable_shard), &bytes)
}

/// Reads all replicas of a node. Each on a thread of its own: while one waits for the disk, others compute.
///
/// # Errors
/// As `restore`, and data on more shards.
pub fn restore_all(store: &Store, durable_shards: u32, me: MemberId) -> Result<Vec<Restored>, StartError> {
    if store.log().status(shard_group(durable_shards)).is_some() {
        let text = format!(
            "the data directory has more than the {durable_shards} durable shards that the node is configured \
                 with"
        );
        return Err(StartError::Links(text));
    }
    crate::transfer::remove_temporary_files(&**store.fs(), store.dir());
    std::thread::scope(|scope| {
        let restore = |durable_shard: u32| {
            scope.spawn(move || {
                let members = cluster::stored_members(store.log(), shard_group(durable_shard))?;
                let is_only_one = members.is_some_and(|members| members.members() == [me]);
                Ok(restore(store, durable_shard, is_only_one)?)
            })
        };
        let shards: Vec<_> = (0..durable_shards).map(restore).collect();
        let restored = shards.into_iter().map(|it| it.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        restored.collect()
    })
}

/// Reads a replica from disk, and tells the log what of it is needed. `is_only_one`: no other node has it, so all that the log has of it counts.
///
/// # Errors
/// A damaged snapshot, or messages that are gone: the replica has to come from the others, if there are any.
fn restore(store: &Store, durable_shard: u32, is_only_one: bool) -> Result<Restored, StorageError> {
    let group = shard_group(durable_shard);
    let compacted = store.log().status(group).map_or(0, |status| status.compacted.0.0);
    let mut restored = read_or_accept(store, &path(store.dir(), durable_shard), durable_shard)?;
    if restored.applied < compacted {
        // The node ended between the log's taking over of a state from another node and ours.
        let incoming = read_or_accept(store, &incoming_path(store.dir(), durable_shard), durable_shard)?;
        if incoming.applied == compacted {
            let taken = take_over(&**store.fs(), store.dir(), durable_shard);
            taken.map_err(|source| StorageError::Io {
                action: "rename",
                path: store.dir().into(),
                source: Arc::new(source),
            })?;
            restored = incoming;
        }
    }
    let is_replicated = !is_only_one && !store.accepts_damage();
    restored.staged = restore_streams(store, durable_shard, &restored.streams, is_replicated)
        .map_err(|error| error.downcast().unwrap_or_else(StorageError::io("read", store.dir())))?;
    if store.accepts_damage() {
        if restored.applied >= compacted || compacted <= cluster::FIRST_INDEX.0 {
            stream_appends::forget_young(store, durable_shard, restored.applied)?;
        }
        restored = pass_over_damage(store, durable_shard, restored)?;
    } else if is_only_one {
        if restored.applied < compacted && compacted > cluster::FIRST_INDEX.0 {
            let what = format!("the snapshot of shard {durable_shard} up to entry {compacted} is missing");
            return Err(StorageError::damaged(path(store.dir(), durable_shard), 0, what));
        }
        stream_appends::forget_young(store, durable_shard, restored.applied)?;
        let Restored { shard, runs, applied, streams, .. } = &mut restored;
        let stored = std::mem::replace(applied, durable::replay_own(store, durable_shard, *applied, shard, runs)?);
        stream_appends::replay(store, durable_shard, shard, stored, *applied)?;
        let ended = streams.extract_if(.., |(queue, _)| shard.queue(*queue).is_none());
        ended.for_each(|(queue, _)| store.streams().delete(queue.0));
    }
    if is_replicated {
        // Its other segments stay until it is clear that no catch-up needs them.
        durable::retain(store, &restored.shard);
    } else {
        account(store, group, &restored.shard);
    }
    Ok(restored)
}

/// Restores the streams of a shard. Returns those that keep the staged chunks of an interrupted catch-up.
fn restore_streams(
    store: &Store,
    durable_shard: u32,
    states: &StreamStates,
    may_resume: bool,
) -> io::Result<Vec<QueueId>> {
    if !may_resume {
        remove_checkpoint(store, durable_shard)?;
    }
    let mut checkpoint: BTreeMap<QueueId, State> = read_checkpoint(store, durable_shard).into_iter().collect();
    let staged = checkpoint.keys().copied().collect();
    for (queue, state) in states {
        let position = checkpoint.remove(queue).filter(|position| position.generation == state.generation);
        store.streams().restore_with_staged(queue.0, state.clone(), position.map_or(0, |it| it.next_offset))?;
    }
    // These streams were created after the stored state.
    for (queue, State { next_offset, generation, .. }) in checkpoint {
        store.streams().restore_with_staged(queue.0, State { generation, ..State::default() }, next_offset)?;
    }
    Ok(staged)
}

/// A replica that is the only one goes on without what is lost. The state behind it is stored: what the log has up to there is never applied again.
fn pass_over_damage(store: &Store, durable_shard: u32, restored: Restored) -> Result<Restored, StorageError> {
    let Restored { mut shard, mut runs, streams, applied, .. } = restored;
    let replayed = durable::replay_replica(store, durable_shard, applied, &mut shard, &mut runs)?;
    let Some((last, lost)) = replayed else {
        return Ok(Restored { shard, runs, streams, applied, ..Restored::default() });
    };
    stream_appends::replay(store, durable_shard, &shard, applied, last)?;
    let ids = streams_of(&shard);
    store.streams().sync(ids.iter().map(|stream| stream.0))?;
    let states = states_of(store.streams(), &ids).ok_or_else(|| StorageError::Full { dir: store.dir().to_owned() })?;
    let state = encode(&shard, &runs, &states, last);
    snapshot::store_at(&**store.fs(), store.dir(), &path(store.dir(), durable_shard), &state)?;
    let stored = decode(&state, |_| follower_settings()).expect("a snapshot that was just encoded is decodable");
    Ok(Restored { lost, ..stored })
}

/// Reads a state. One that is damaged counts as none, and is kept under another name, if that is accepted.
fn read_or_accept(store: &Store, path: &Path, durable_shard: u32) -> Result<Restored, StorageError> {
    match read(store, path, durable_shard) {
        Err(StorageError::Damaged(damage)) if store.accepts_damage() => {
            let aside = storage::fs::free_name(&**store.fs(), path, "damaged")?;
            store.fs().rename(path, &aside).map_err(StorageError::io("rename", path))?;
            tracing::error!(error = %damage, file = %aside.display(), "shard snapshot is corrupt; quarantined it and started without it");
            Ok(Restored::default())
        }
        restored => restored,
    }
}

/// The last entry that is in the stored state of a durable shard, and its queues. A damaged state has none.
///
/// # Errors
/// The state cannot be read.
pub fn saved_queues(store: &Store, durable_shard: u32) -> Result<(u64, Vec<QueueId>), StorageError> {
    match read(store, &path(store.dir(), durable_shard), durable_shard) {
        Err(StorageError::Damaged(_)) => Ok((0, Vec::new())),
        restored => restored.map(|it| (it.applied, it.shard.queues().map(|(queue, _)| queue).collect())),
    }
}

fn read(store: &Store, path: &Path, durable_shard: u32) -> Result<Restored, StorageError> {
    let bytes = match storage::read_checksummed(&**store.fs(), path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Restored::default()),
        Err(error) => return Err(StorageError::Io { action: "read", path: path.into(), source: Arc::new(error) }),
    };
    let what = format!("the snapshot of shard {durable_shard} is unreadable");
    decode(&bytes, |_| follower_settings()).ok_or_else(|| StorageError::damaged(path, 0, what))
}

#[cfg(test)]
mod tests {
    use queue::{Machine, PublishId, PublishIdentity};

    use super::*;

    #[test]
    fn a_replica_comes_back_and_a_changed_byte_is_found() {
        let mut shard = Shard::new();
        shard.restore(QueueId(5), Machine::new(QueueId(5), follower_settings()));
        let mut runs = Runs { batches: [(7, 8), (9, 10)].into_iter().collect(), ..Runs::default() };
        assert!(runs.encode().starts_with(b"WMQREPL1"), "earlier releases read a snapshot without publish identifiers");
        runs.publishes.record(PublishIdentity { id: PublishId { connection: 3, number: 4 }, completed_below: 0 });
        let bytes = encode(&shard, &runs, &Vec::new(), 77);
        let restored = decode(&bytes, |_| follower_settings()).expect("it is whole");
        assert_eq!((restored.applied, &restored.runs, restored.shard.len()), (77, &runs, 1));
        for at in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[at] ^= 4;
            assert!(decode(&bad, |_| follower_settings()).is_none(), "byte {at}");
        }
    }
}
