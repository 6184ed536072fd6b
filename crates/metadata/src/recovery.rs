//! The metadata of a lone node, as releases kept it for which such a node was no cluster: the newest good snapshot, then the entries behind it.

use amqp::{AMQPValue, FieldTable};
use durable::{METADATA, Orphan};
use queue::{QueueId, Settings};
use rustc_hash::FxHashSet;
use storage::{Index, LoadedSnapshot, Log, Snapshots, StorageError};
use topology::ShardId;

use crate::apply::apply;
use crate::cluster_op::ClusterOp;
use crate::directory::Directory;
use crate::op::{Change, Changes, DeclareQueue, ENTRY_FORMAT, Op, OpError, WITHOUT_VHOSTS, check_format};
use crate::queue_ids::{PLACE_BITS, index_of};
use crate::{admin, snapshot};

/// Bytes of entries that are read at once.
const READ_BYTES: u64 = 4 << 20;
/// Takes the queues whose virtual host is unknown. It is created without permissions, so that no tenant reads another's messages.
pub const RECOVERED_VHOST: &str = "recovered";

/// Why the metadata cannot be recovered.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// The log or a snapshot cannot be read.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The log begins behind what the snapshots contain: one that is needed is damaged or missing.
    #[error(
        "metadata (exchanges, queues and bindings) is lost: {what}, and the log starts at entry {first}, but the \
         previous snapshot ends at entry {contained}; restore the file from a backup of the data directory"
    )]
    Gap {
        /// What is damaged or missing.
        what: String,
        /// The first entry in the log.
        first: Index,
        /// The last entry in the snapshots.
        contained: Index,
    },
    /// The bytes are whole, but not what this release writes.
    #[error("cannot read {place} of the metadata store: {source}")]
    Unreadable {
        /// Which entry, or the snapshot.
        place: String,
        /// What is wrong.
        source: OpError,
    },
    /// A queue with an identity that is taken, or that does not fit its place.
    #[error("{place} of the metadata store declares queue '{name}' with the invalid ID {id}")]
    QueueId {
        /// Which entry, or the snapshot.
        place: String,
        /// The queue's name.
        name: Box<str>,
        /// The identity.
        id: u64,
    },
    /// The node is set to fewer shards than the data directory was made for.
    #[error("queue '{name}' is on shard {shard}, but the node is configured with {shards} durable shards")]
    Shards {
        /// The queue.
        name: Box<str>,
        /// Its shard, from 0.
        shard: ShardId,
        /// The number of shards.
        shards: u32,
    },
}

/// By durable shard: the queues that are on it, and how they behave.
pub(crate) type RecoveredQueues = Vec<Vec<(QueueId, Settings)>>;

/// The state of a node that was alone is not needed any more.
///
/// # Errors
/// The disk.
pub fn remove_alone(snapshots: &Snapshots) -> Result<(), StorageError> {
    snapshots.remove(snapshot::NAME)
}

/// Fills the directory with what is durable. Returns the last entry that counts in it.
///
/// `orphans` finds queues that have messages and no record, among those for which it is told that theirs may be lost.
///
/// # Errors
/// Damage that loses something, unless `accept_damage`; data of a newer release or for more shards.
pub fn recover(
    log: &Log,
    snapshots: &Snapshots,
    directory: &Directory,
    durable_shards: u32,
    accept_damage: bool,
    orphans: &FindOrphans<'_>,
) -> Result<Index, RecoveryError> {
    let status = log.status(METADATA);
    let (compacted, last) = status.map_or((Index(0), Index(0)), |status| (status.compacted.0, status.last));
    let lost = LostEntries { up_to: Index(0), between: Vec::new(), behind: last };
    let mut replay = Replay { directory, durable_shards, ids: FxHashSet::default(), lost };
    let loaded = match snapshots.load(snapshot::NAME) {
        Err(StorageError::Damaged(damage)) if compacted == Index(0) => {
            tracing::error!(error = %damage, "all metadata snapshots are corrupt; recovering from the complete write-ahead log");
            None
        }
        Err(StorageError::Damaged(damage)) if accept_damage => {
            tracing::error!(error = %damage, "all metadata snapshots are corrupt; recovering what the write-ahead log still contains");
            snapshots.set_aside(snapshot::NAME)?;
            None
        }
        loaded => loaded?,
    };
    let mut newest = Index(0);
    if let Some(LoadedSnapshot { contents, .. }) = &loaded {
        let place = || "the snapshot".to_owned();
        let unreadable = |source| RecoveryError::Unreadable { place: place(), source };
        let (version, index, changes) = snapshot::decode(contents).map_err(unreadable)?;
        for change in changes {
            replay.apply(version, &change.map_err(unreadable)?, &place)?;
        }
        newest = index;
    }
    if compacted > newest {
        let (what, first, contained) = (missing(loaded.as_ref()), compacted.next(), newest);
        let error = RecoveryError::Gap { what, first, contained };
        if !accept_damage {
            return Err(error);
        }
        tracing::error!(%error, "part of the metadata is lost; starting without it");
        newest = compacted;
        replay.lost.up_to = compacted;
    }
    let mut applied = newest;
    while applied < last {
        let entries = log.entries(METADATA, applied.next(), READ_BYTES)?;
        if entries.is_empty() {
            break;
        }
        for entry in entries {
            match &entry.lost {
                Some(left) => replay.pass_over(entry.index, left)?,
                None => replay.entry(entry.index, &entry.payload)?,
            }
            applied = entry.index;
        }
    }
    if accept_damage {
        for orphan in orphans(&|id| replay.may_have_lost(id))? {
            replay.adopt(&orphan)?;
            // New queues get other identities.
            applied = applied.max(Index(index_of(orphan.id)));
        }
    }
    Ok(applied)
}

fn missing(loaded: Option<&LoadedSnapshot>) -> String {
    let damaged: Vec<String> =
        loaded.iter().flat_map(|loaded| &loaded.damaged).map(|damage| damage.file.display().to_string()).collect();
    if damaged.is_empty() { "a snapshot is missing".to_owned() } else { format!("{} is corrupt", damaged.join(", ")) }
}

/// The queues of all virtual hosts by shard.
pub fn recovered_queues(directory: &Directory, durable_shards: u32) -> RecoveredQueues {
    let mut queues: RecoveredQueues = (0..durable_shards).map(|_| Vec::new()).collect();
    for vhost in directory.vhosts() {
        for record in vhost.read().all_queues() {
            let Some(shard) = record.location.shard() else { continue };
            queues[shard.index()].push((record.id, record.machine_settings()));
        }
    }
    queues.iter_mut().for_each(|queues| queues.sort_unstable_by_key(|(id, _)| *id));
    queues
}

/// Finds queues without a record, of which a function says that they may have had one.
pub(crate) type FindOrphans<'a> = dyn Fn(&dyn Fn(QueueId) -> bool) -> Result<Vec<Orphan>, StorageError> + 'a;

/// Entries of the metadata that are lost in damage that was accepted.
#[derive(Debug, Default)]
pub struct LostEntries {
    /// All up to this one, with the state that contained them.
    pub up_to: Index,
    /// Single ones, in order.
    pub between: Vec<u64>,
    /// The log ends here. It may have gone on.
    pub behind: Index,
}

impl LostEntries {
    /// Whether the record of a queue may have been in one of them.
    pub fn may_have(&self, queue: QueueId) -> bool {
        let index = index_of(queue);
        index <= self.up_to.0 || index > self.behind.0 || self.between.binary_search(&index).is_ok()
    }
}

/// A record for a queue that has lost its own. Its messages may say what its name was.
pub fn record_for(directory: &Directory, orphan: &Orphan) -> Change {
    let vhosts = directory.vhosts();
    let vhost = if let [only] = &vhosts[..] { only.name().to_owned() } else { RECOVERED_VHOST.to_owned() };
    directory.put_vhost(&vhost, None);
    let made_up = format!("recovered-{}", orphan.id.0);
    let is_taken = |name: &String| {
        directory.vhost(&vhost).is_some_and(|vhost| vhost.read().all_queues().any(|queue| *queue.name == **name))
    };
    let name = orphan.name.clone().filter(|name| !is_taken(name)).unwrap_or(made_up);
    tracing::error!(
        queue = name,
        vhost,
        "queue definition is lost; recreated the queue without its arguments and bindings"
    );
    let (id, shard, mut arguments) = (orphan.id, orphan.shard, FieldTable::default());
    if id.is_stream() {
        arguments.insert("x-queue-type".into(), AMQPValue::LongString("stream".into()));
    } else {
        // The TTL of a message can be a delay, after which the lost definition would have routed the message.
        arguments.insert(topology::IGNORE_TTL.into(), AMQPValue::Boolean(true));
    }
    let declare = DeclareQueue { id, shard, name: name.into(), auto_delete: false, arguments };
    Change { vhost: vhost.into(), op: Op::DeclareQueue(declare) }
}

/// The application of what was written before.
struct Replay<'a> {
    directory: &'a Directory,
    durable_shards: u32,
    /// Of all queues that were ever made, or are known to have been deleted.
    ids: FxHashSet<QueueId>,
    lost: LostEntries,
}

impl Replay<'_> {
    fn entry(&mut self, index: Index, payload: &[u8]) -> Result<(), RecoveryError> {
        let place = || format!("entry {index}");
        let unreadable = |source| RecoveryError::Unreadable { place: place(), source };
        let (&version, changes) = payload.split_first().ok_or_else(|| unreadable(OpError::Length))?;
        check_format(version).map_err(unreadable)?;
        for (number, change) in Changes(changes).enumerate() {
            let change = change.map_err(unreadable)?;
            if let Some((name, id, _)) = change.op.new_queue()
                && id.0 != index.0 << PLACE_BITS | number as u64
            {
                return Err(RecoveryError::QueueId { place: place(), name: name.into(), id: id.0 });
            }
            self.apply(version, &change, &place)?;
        }
        Ok(())
    }

    /// An entry is lost, and this is left of it, unchecked. The record of a queue is good enough to keep its messages if it has the identity that belongs
    /// there.
    fn pass_over(&mut self, index: Index, left: &[u8]) -> Result<(), RecoveryError> {
        tracing::error!(entry = %index, "a metadata change was lost to corruption; check exchanges, bindings, users and policies");
        self.lost.between.push(index.0);
        let Some((&version, changes)) = left.split_first() else { return Ok(()) };
        let known = check_format(version).is_ok();
        for (number, change) in Changes(changes).map_while(Result::ok).enumerate().filter(|_| known) {
            if let Op::DeclareQueue(declare) = &change.op
                && declare.id.0 == index.0 << PLACE_BITS | number as u64
            {
                self.apply(version, &change, &|| format!("entry {index}"))?;
            }
        }
        Ok(())
    }

    /// Whether the record of this queue may have been in an entry that is lost.
    fn may_have_lost(&self, id: QueueId) -> bool {
        !self.ids.contains(&id) && self.lost.may_have(id)
    }

    /// Makes a record for a queue that has none.
    fn adopt(&mut self, orphan: &Orphan) -> Result<(), RecoveryError> {
        let change = record_for(self.directory, orphan);
        self.apply(ENTRY_FORMAT, &change, &|| "a lost entry".to_owned())
    }

    fn apply(&mut self, version: u8, change: &Change, place: &dyn Fn() -> String) -> Result<(), RecoveryError> {
        // What was refused at the time is refused again, and who asked is gone.
        if let Op::Admin(op) = &change.op {
            let _ = admin::apply(self.directory, &change.vhost, op);
            return Ok(());
        }
        if let Op::Cluster(op) = &change.op
            && let ClusterOp::Rejected { reason } = &**op
        {
            tracing::error!("skipped an invalid change in {} of the metadata log: {reason}", place());
        }
        if let Some((name, id, shard)) = change.op.new_queue() {
            let shards = self.durable_shards;
            if shard.0 >= shards {
                return Err(RecoveryError::Shards { name: name.into(), shard, shards });
            }
            if !self.ids.insert(id) {
                return Err(RecoveryError::QueueId { place: place(), name: name.into(), id: id.0 });
            }
        }
        if let Op::DeleteQueue { id } = &change.op {
            self.ids.insert(*id);
        }
        // The change that made it may be among what is lost.
        if version == WITHOUT_VHOSTS || !self.lost.between.is_empty() {
            self.directory.put_vhost(&change.vhost, None);
        }
        // A change that was on its way when its virtual host was deleted found it gone.
        let Some(vhost) = self.directory.vhost(&change.vhost) else { return Ok(()) };
        // Exchanges that are used up now were deleted by a change of their own, if they were not in use in memory.
        vhost.replay(|topology| {
            let _ = apply(topology, &change.op, &mut |_| {});
        });
        Ok(())
    }
}
