//! The shards of a node: their mailboxes, their local replicas and their load.

use std::any::Any;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cluster::{MAX_MEMBERS, MemberId};
use inboxes::{ReplicaInput, ShardInput, ShardSlot};
use parking_lot::{Mutex, RwLock};
use queue::QueueId;
use runtime::Mailbox;
use tokio::runtime::Handle;
use topology::{QueueLocation, ShardId};

use crate::wire::ShardStatus;

/// Assigned queues that have not appeared after this time no longer count: their declarations have failed.
const DECLARE_TIMEOUT: Duration = Duration::from_secs(2);

/// The load of a durable shard. The local replica measures it. Without one, it comes from the leader's announcements.
#[derive(Debug, Default)]
pub struct ShardLoad {
    queues: AtomicU64,
    /// Queues that this node has assigned to the shard and that do not exist yet.
    declaring: AtomicU64,
    messages: AtomicU64,
    /// When it was last seen without a leader, in milliseconds since this node's start.
    outage_end_ms: AtomicU64,
}

impl ShardLoad {
    /// Records that the shard has no leader now.
    pub(crate) fn record_outage(&self, now: Duration) {
        self.outage_end_ms.store(u64::try_from(now.as_millis()).unwrap_or(u64::MAX), Relaxed);
    }

    /// For how long the shard has had a leader.
    pub fn available_for(&self, now: Duration) -> Duration {
        now.saturating_sub(Duration::from_millis(self.outage_end_ms.load(Relaxed)))
    }

    /// Sets the number of queues.
    pub fn set_queues(&self, count: usize) {
        let (count, before) = (count as u64, self.queues());
        if count != before {
            self.queues.store(count, Relaxed);
            let created = count.saturating_sub(before);
            let _ = self.declaring.try_update(Relaxed, Relaxed, |declaring| Some(declaring.saturating_sub(created)));
        }
    }

    /// Counts published messages.
    pub fn add_messages(&self, count: u64) {
        self.messages.fetch_add(count, Relaxed);
    }

    /// The number of queues and streams.
    pub fn queues(&self) -> u64 {
        self.queues.load(Relaxed)
    }

    /// The number of published messages that this node has counted since it started.
    pub fn messages(&self) -> u64 {
        self.messages.load(Relaxed)
    }
}

/// The most work that the log thread does in a replica's turn. Larger turns are left to the replica's task.
#[derive(Clone, Copy, Debug)]
pub struct InlineLimits {
    /// Batches, enqueues and removals.
    pub steps: usize,
    /// Bytes of messages, which have to be copied to sockets.
    pub bytes: usize,
}

/// The log thread's interface to a replica.
pub trait InlineTurn: Any + Send + Sync {
    /// Runs the replica's turn on this thread if the replica is idle and the turn is within `limits`. Otherwise wakes its task,
    /// and returns `false`.
    fn take_turn(&self, inbox: &Mailbox<ShardInput>, runtime: &Handle, limits: InlineLimits) -> bool;
}

/// A leader's status message.
#[derive(Clone, Debug)]
pub struct Announcement {
    /// The sender.
    pub leader: MemberId,
    /// When it arrived, on the clock of [`crate::Peers::now`].
    pub received_at: Duration,
    /// Its contents.
    pub status: ShardStatus,
}

#[derive(Debug, Default)]
struct DurableShard {
    /// `None` while this node has no replica. The shard's task owns the replica.
    replica: RwLock<Option<Weak<dyn InlineTurn>>>,
    /// The latest announcement of the highest term so far.
    announced: Mutex<Option<Arc<Announcement>>>,
    load: ShardLoad,
}

/// Maps queue locations to mailboxes.
#[derive(Debug)]
pub struct ShardTable {
    /// By slot: this node's in-memory shards, the initial durable shards, the in-memory shards of other nodes, and all durable shards
    /// that can be added. A connection's state grows with its highest slot, so the rare slots are last.
    mailboxes: Box<[Arc<Mailbox<ShardInput>>]>,
    /// The number of this node's in-memory shards.
    memory_count: usize,
    /// The slots for the in-memory shards of other nodes.
    remote_range: Range<usize>,
    /// The number of durable shards that exist. It only grows.
    shard_count: AtomicU32,
    /// By [`ShardId`], for all shards that can exist.
    durable: Box<[DurableShard]>,
    /// The raw member ID that each remote slot is assigned to, or 0. It changes only while `surplus_owners` is locked.
    remote_owners: Box<[AtomicU64]>,
    /// The nodes that found no free remote slot. They share the last one.
    surplus_owners: Mutex<Vec<u64>>,
    /// When this node last assigned a queue to a shard. It stays locked during an assignment.
    assigned_at: Mutex<Duration>,
    /// The number of round-robin assignments so far.
    round_robin: AtomicUsize,
}

fn slots(range: Range<usize>) -> impl ExactSizeIterator<Item = ShardSlot> + Clone {
    range.map(ShardSlot::from_index)
}

impl ShardTable {
    /// Creates the mailboxes. A node that `has_links` also gets a slot for each other node that a cluster can have.
    pub fn new(memory_shards: usize, durable_shards: u32, has_links: bool) -> Self {
        let remote_start = memory_shards + durable_shards as usize;
        let remote = if has_links { MAX_MEMBERS - 1 } else { 0 };
        Self {
            mailboxes: (0..memory_shards + remote + ShardId::MAX_COUNT as usize).map(|_| Arc::default()).collect(),
            memory_count: memory_shards,
            remote_range: remote_start..remote_start + remote,
            shard_count: AtomicU32::new(durable_shards),
            durable: (0..ShardId::MAX_COUNT).map(|_| DurableShard::default()).collect(),
            remote_owners: (0..remote).map(|_| AtomicU64::new(0)).collect(),
            surplus_owners: Mutex::default(),
            assigned_at: Mutex::default(),
            round_robin: AtomicUsize::new(0),
        }
    }

    /// The slot through which this node reaches a location. Only the first lookup of another node takes a lock.
    #[inline]
    pub fn slot(&self, location: QueueLocation) -> ShardSlot {
        ShardSlot::from_index(match location {
            QueueLocation::LocalMemory(index) => index as usize,
            QueueLocation::Durable(shard) => match self.memory_count + shard.index() {
                initial if initial < self.remote_range.start => initial,
                added => added + self.remote_range.len(),
            },
            QueueLocation::RemoteMemory(owner) => self.remote_index(owner),
        })
    }

    /// The slot of a durable shard.
    pub fn durable_slot(&self, shard: ShardId) -> ShardSlot {
        self.slot(QueueLocation::Durable(shard))
    }

    /// The slot of another node's in-memory shard. It is assigned on first use.
    pub fn remote_slot(&self, owner: MemberId) -> ShardSlot {
        self.slot(QueueLocation::RemoteMemory(owner.raw()))
    }

    fn remote_index(&self, owner: u64) -> usize {
        // Without links, the owner is an earlier incarnation. Its queues are deleted before clients are served.
        let Some(last) = self.remote_owners.len().checked_sub(1) else { return 0 };
        let find = |owner| self.remote_owners.iter().position(|it| it.load(Acquire) == owner);
        let assign = || {
            let mut surplus = self.surplus_owners.lock();
            if !surplus.contains(&owner) {
                if let Some(index) = find(owner).or_else(|| find(0)) {
                    self.remote_owners[index].store(owner, Release);
                    return index;
                }
                surplus.push(owner);
            }
            last
        };
        self.remote_range.start + find(owner).unwrap_or_else(assign)
    }

    /// Frees the remote slots of all nodes except those to `keep`.
    pub(crate) fn retain_remote_slots(&self, keep: impl Fn(u64) -> bool) {
        let mut surplus = self.surplus_owners.lock();
        surplus.retain(|owner| keep(*owner));
        let is_unused = |owner| owner != 0 && !keep(owner);
        self.remote_owners.iter().filter(|it| is_unused(it.load(Acquire))).for_each(|it| it.store(0, Release));
    }

    /// The remote slots that are assigned, with their nodes.
    pub fn remote_owners(&self) -> Vec<(ShardSlot, MemberId)> {
        let surplus = self.surplus_owners.lock().clone();
        let last = ShardSlot::from_index(self.remote_range.end - 1);
        let owners = self.remote_slots().zip(self.remote_owners.iter().map(|owner| owner.load(Acquire)));
        let owners = owners.chain(surplus.into_iter().map(|owner| (last, owner)));
        owners.filter_map(|(slot, owner)| Some((slot, MemberId::from_raw(owner)?))).collect()
    }

    /// The location of an in-memory queue that this node owns.
    pub fn memory_location(&self, queue: QueueId) -> QueueLocation {
        QueueLocation::LocalMemory((metadata::index_of(queue) % self.memory_count as u64) as u32)
    }

    /// The mailbox of a shard's task.
    #[inline]
    pub fn mailbox(&self, slot: ShardSlot) -> &Arc<Mailbox<ShardInput>> {
        &self.mailboxes[slot.index()]
    }

    /// The mailbox of a durable shard's task.
    pub fn durable_mailbox(&self, shard: ShardId) -> &Arc<Mailbox<ShardInput>> {
        self.mailbox(self.durable_slot(shard))
    }

    /// Sends an input to this node's replica of a shard.
    pub fn send_to_replica(&self, shard: ShardId, input: ReplicaInput) {
        self.durable_mailbox(shard).send(ShardInput::Replica(input));
    }

    pub(crate) fn broadcast(&self, input: impl Fn() -> ShardInput) {
        self.slots().for_each(|slot| self.mailbox(slot).send(input()));
    }

    /// The durable shard in a slot.
    pub fn shard_id(&self, slot: ShardSlot) -> Option<ShardId> {
        let skipped = if slot.index() < self.remote_range.start { 0 } else { self.remote_range.len() };
        self.is_durable(slot).then(|| ShardId((slot.index() - self.memory_count - skipped) as u32))
    }

    /// Whether a slot has one of this node's in-memory shards.
    pub fn is_local_memory(&self, slot: ShardSlot) -> bool {
        slot.index() < self.memory_count
    }

    /// Whether a slot has a durable shard.
    pub fn is_durable(&self, slot: ShardSlot) -> bool {
        !self.is_local_memory(slot) && !self.is_remote(slot)
    }

    /// Whether a slot has another node's in-memory shard.
    pub fn is_remote(&self, slot: ShardSlot) -> bool {
        self.remote_range.contains(&slot.index())
    }

    /// The number of slots that can ever exist.
    pub fn capacity(&self) -> usize {
        self.mailboxes.len()
    }

    /// All slots that exist.
    pub fn slots(&self) -> impl ExactSizeIterator<Item = ShardSlot> + Clone + use<> {
        slots(0..self.memory_count + self.remote_range.len() + self.shard_count() as usize)
    }

    /// All slots except the remote ones.
    pub fn own_slots(&self) -> impl Iterator<Item = ShardSlot> + Clone + use<> {
        self.memory_slots().chain(self.durable_slots())
    }

    /// The slots of this node's in-memory shards.
    pub fn memory_slots(&self) -> impl ExactSizeIterator<Item = ShardSlot> + Clone + use<> {
        slots(0..self.memory_count)
    }

    /// The slots of the durable shards.
    pub fn durable_slots(&self) -> impl Iterator<Item = ShardSlot> + Clone + use<> {
        slots(self.memory_count..self.remote_range.start).chain(slots(self.remote_range.end..self.slots().len()))
    }

    /// The slots for the in-memory shards of other nodes.
    pub fn remote_slots(&self) -> impl ExactSizeIterator<Item = ShardSlot> + Clone + use<> {
        slots(self.remote_range.clone())
    }

    /// The number of durable shards.
    pub fn shard_count(&self) -> u32 {
        self.shard_count.load(Acquire)
    }

    /// Raises the number of durable shards. The caller has started their tasks.
    pub fn grow(&self, count: u32) {
        self.shard_count.fetch_max(count.min(ShardId::MAX_COUNT), Release);
    }

    /// All durable shards of the cluster.
    pub fn shard_ids(&self) -> impl ExactSizeIterator<Item = ShardId> + Clone + use<> {
        ShardId::all(self.shard_count())
    }

    /// Registers or removes this node's replica of a shard.
    pub fn set_replica(&self, shard: ShardId, replica: Option<Weak<dyn InlineTurn>>) {
        *self.durable[shard.index()].replica.write() = replica;
    }

    /// This node's replica of a shard.
    pub fn local_replica(&self, shard: ShardId) -> Option<Arc<dyn InlineTurn>> {
        self.durable.get(shard.index())?.replica.read().as_ref()?.upgrade()
    }

    /// Whether this node stores the messages at a location.
    pub fn is_stored_locally(&self, location: QueueLocation) -> bool {
        location.shard().map_or(!location.is_remote(), |shard| self.local_replica(shard).is_some())
    }

    /// Records an announcement. Returns `false` if one of a later term is known.
    pub(crate) fn record_announcement(&self, new: Announcement) -> bool {
        let shard = &self.durable[new.status.shard.index()];
        let mut announced = shard.announced.lock();
        if announced.as_ref().is_some_and(|known| known.status.term > new.status.term) {
            return false;
        }
        if shard.replica.read().is_none() {
            shard.load.set_queues(usize::try_from(new.status.queues).unwrap_or(usize::MAX));
            let previous = announced.as_ref().filter(|known| known.status.term == new.status.term);
            shard.load.add_messages(previous.map_or(0, |it| new.status.messages.saturating_sub(it.status.messages)));
        }
        *announced = Some(Arc::new(new));
        true
    }

    /// The latest announcement of a shard. Its sender may have failed since.
    pub fn announcement(&self, shard: ShardId) -> Option<Arc<Announcement>> {
        self.durable.get(shard.index())?.announced.lock().clone()
    }

    /// The load of a durable shard.
    pub fn load(&self, shard: ShardId) -> &ShardLoad {
        &self.durable[shard.index()].load
    }

    /// Assigns a new queue to the shard that `choose` returns. The queue counts as load from now on.
    pub(crate) fn assign_queue(&self, now: Duration, choose: impl FnOnce() -> ShardId) -> ShardId {
        let mut assigned_at = self.assigned_at.lock();
        if now.saturating_sub(std::mem::replace(&mut *assigned_at, now)) > DECLARE_TIMEOUT {
            self.shard_ids().for_each(|shard| self.load(shard).declaring.store(0, Relaxed));
        }
        let shard = choose();
        self.load(shard).declaring.fetch_add(1, Relaxed);
        shard
    }

    /// Chooses round-robin among these shards.
    pub(crate) fn next_in_turn(&self, shards: &[ShardId]) -> ShardId {
        let turn = self.round_robin.fetch_add(1, Relaxed);
        shards.get(turn % shards.len().max(1)).copied().unwrap_or_default()
    }

    /// Among the `candidates`, the shard with the fewest queues, on the node with the fewest queues. A shard counts for its preferred
    /// leader, so a short outage does not skew the lasting distribution.
    pub(crate) fn least_loaded_shard(&self, candidates: &[ShardId], leaders: &[MemberId]) -> ShardId {
        let leader_of = |shard: ShardId| leaders.get(shard.index()).copied();
        let count = |shard| self.load(shard).queues().saturating_add(self.load(shard).declaring.load(Relaxed));
        let mut of_nodes: BTreeMap<Option<MemberId>, u64> = BTreeMap::new();
        for shard in self.shard_ids() {
            let total = of_nodes.entry(leader_of(shard)).or_default();
            *total = total.saturating_add(count(shard));
        }
        let rank = |shard: &ShardId| (of_nodes.get(&leader_of(*shard)), count(*shard));
        candidates.iter().copied().min_by_key(rank).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_location_has_its_own_slot() {
        let table = ShardTable::new(2, 3, true);
        let locations = [0, 1]
            .map(QueueLocation::LocalMemory)
            .into_iter()
            .chain(table.shard_ids().map(QueueLocation::Durable))
            .chain((1..MAX_MEMBERS as u64).map(QueueLocation::RemoteMemory))
            .chain([3, 4].map(ShardId).map(QueueLocation::Durable));
        table.grow(5);
        assert_eq!(locations.clone().count(), table.slots().len());
        assert!(table.durable_slots().eq(table.shard_ids().map(|shard| table.durable_slot(shard))));
        for (location, slot) in locations.zip(table.slots()) {
            assert_eq!(table.slot(location), slot);
            assert_eq!((table.shard_id(slot), table.is_remote(slot)), (location.shard(), location.is_remote()));
        }
    }

    #[test]
    fn a_node_keeps_its_remote_slot_until_it_is_released() {
        let table = ShardTable::new(1, 3, true);
        let slot = |owner| table.slot(QueueLocation::RemoteMemory(owner));
        let surplus = MAX_MEMBERS as u64;
        let before: Vec<_> = (1..=surplus).map(slot).collect();
        assert_eq!(slot(surplus), slot(surplus - 1));
        table.retain_remote_slots(|owner| owner != 1);
        assert_eq!((2..=surplus).map(slot).collect::<Vec<_>>(), before[1..]);
        assert_eq!(slot(surplus + 1), before[0]);
    }
}
