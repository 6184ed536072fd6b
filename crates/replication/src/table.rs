//! The shards of a node: their mailboxes, their local replicas and their load.

use std::any::Any;
use std::ops::Range;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cluster::{MAX_MEMBERS, MemberId};
use inboxes::{ReplicaInput, ShardInput, ShardSlot};
use parking_lot::{Mutex, RwLock};
use queue::QueueId;
use runtime::Mailbox;
use storage::Term;
use tokio::runtime::Handle;
use topology::{QueueLocation, ShardId};

/// Assigned queues that have not appeared after this time no longer count: their declarations have failed.
const DECLARE_TIMEOUT: Duration = Duration::from_secs(2);

/// The load of a durable shard. Every replica applies every entry, so each node measures all shards.
#[derive(Debug, Default)]
pub struct ShardLoad {
    queues: AtomicU64,
    /// Queues that this node has assigned to the shard and that do not exist yet.
    declaring: AtomicU64,
    messages: AtomicU64,
}

impl ShardLoad {
    /// Sets the number of queues. Only the replica calls it.
    pub fn set_queues(&self, count: usize) {
        let (count, before) = (count as u64, self.queues());
        if count != before {
            self.queues.store(count, Relaxed);
            let created = count.saturating_sub(before);
            let _ = self.declaring.fetch_update(Relaxed, Relaxed, |declaring| Some(declaring.saturating_sub(created)));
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

    /// The number of published messages that this node has applied since it started.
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
    /// Runs the replica's turn on this thread if the replica is idle and the turn is within `limits`. Otherwise wakes its task.
    fn take_turn(&self, inbox: &Mailbox<ShardInput>, runtime: &Handle, limits: InlineLimits);
}

#[derive(Debug, Default)]
struct DurableShard {
    /// `None` while this node has no replica. The shard's task owns the replica.
    replica: RwLock<Option<Weak<dyn InlineTurn>>>,
    /// The leader announcement with the highest term so far.
    announced: Mutex<Option<(Term, MemberId)>>,
    load: ShardLoad,
}

/// Maps queue locations to mailboxes.
#[derive(Debug)]
pub struct ShardTable {
    /// By slot: this node's in-memory shards, then the durable shards, then the in-memory shards of other nodes.
    mailboxes: Box<[Arc<Mailbox<ShardInput>>]>,
    /// The slots of the durable shards.
    durable_range: Range<usize>,
    /// By [`ShardId`].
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
        let durable_range = memory_shards..memory_shards + durable_shards as usize;
        let remote = if has_links { MAX_MEMBERS - 1 } else { 0 };
        Self {
            mailboxes: (0..durable_range.end + remote).map(|_| Arc::default()).collect(),
            durable_range,
            durable: (0..durable_shards).map(|_| DurableShard::default()).collect(),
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
            QueueLocation::Durable(shard) => self.durable_range.start + shard.index(),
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
        self.durable_range.end + find(owner).unwrap_or_else(assign)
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
        let last = ShardSlot::from_index(self.mailboxes.len() - 1);
        let owners = self.remote_slots().zip(self.remote_owners.iter().map(|owner| owner.load(Acquire)));
        let owners = owners.chain(surplus.into_iter().map(|owner| (last, owner)));
        owners.filter_map(|(slot, owner)| Some((slot, MemberId::from_raw(owner)?))).collect()
    }

    /// The location of an in-memory queue that this node owns.
    pub fn memory_location(&self, queue: QueueId) -> QueueLocation {
        QueueLocation::LocalMemory((metadata::index_of(queue) % self.durable_range.start as u64) as u32)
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
        self.mailboxes.iter().for_each(|mailbox| mailbox.send(input()));
    }

    /// The durable shard in a slot.
    pub fn shard_id(&self, slot: ShardSlot) -> Option<ShardId> {
        self.is_durable(slot).then(|| ShardId((slot.index() - self.durable_range.start) as u32))
    }

    /// Whether a slot has one of this node's in-memory shards.
    pub fn is_local_memory(&self, slot: ShardSlot) -> bool {
        slot.index() < self.durable_range.start
    }

    /// Whether a slot has a durable shard.
    pub fn is_durable(&self, slot: ShardSlot) -> bool {
        self.durable_range.contains(&slot.index())
    }

    /// Whether a slot has another node's in-memory shard.
    pub fn is_remote(&self, slot: ShardSlot) -> bool {
        slot.index() >= self.durable_range.end
    }

    /// All slots.
    pub fn slots(&self) -> impl ExactSizeIterator<Item = ShardSlot> + Clone + use<> {
        slots(0..self.mailboxes.len())
    }

    /// All slots except the remote ones.
    pub fn own_slots(&self) -> impl ExactSizeIterator<Item = ShardSlot> + Clone + use<> {
        slots(0..self.durable_range.end)
    }

    /// The slots of this node's in-memory shards.
    pub fn memory_slots(&self) -> impl ExactSizeIterator<Item = ShardSlot> + Clone + use<> {
        slots(0..self.durable_range.start)
    }

    /// The slots of the durable shards.
    pub fn durable_slots(&self) -> impl ExactSizeIterator<Item = ShardSlot> + Clone + use<> {
        slots(self.durable_range.clone())
    }

    /// The slots for the in-memory shards of other nodes.
    pub fn remote_slots(&self) -> impl ExactSizeIterator<Item = ShardSlot> + Clone + use<> {
        slots(self.durable_range.end..self.mailboxes.len())
    }

    /// All durable shards of the cluster.
    pub fn shard_ids(&self) -> impl ExactSizeIterator<Item = ShardId> + Clone + use<> {
        ShardId::all(self.durable.len() as u32)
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

    /// Records a leader announcement and passes it to the shard. Returns `None` if the shard does not exist.
    pub(crate) fn leader_announced(&self, shard: ShardId, term: Term, leader: MemberId) -> Option<()> {
        let mut announced = self.durable.get(shard.index())?.announced.lock();
        if announced.is_none_or(|(known, _)| known <= term) {
            *announced = Some((term, leader));
            self.durable_mailbox(shard).send(ShardInput::LeaderAnnounced { term, leader });
        }
        Some(())
    }

    pub(crate) fn announced_leader(&self, shard: ShardId) -> Option<(Term, MemberId)> {
        *self.durable.get(shard.index())?.announced.lock()
    }

    /// The load of a durable shard.
    pub fn load(&self, shard: ShardId) -> &ShardLoad {
        &self.durable[shard.index()].load
    }

    /// Assigns a new queue to the shard that `choose` returns. The queue counts as load from now on.
    pub(crate) fn assign_queue(&self, now: Duration, choose: impl FnOnce() -> ShardId) -> ShardId {
        let mut assigned_at = self.assigned_at.lock();
        if now.saturating_sub(std::mem::replace(&mut *assigned_at, now)) > DECLARE_TIMEOUT {
            self.durable.iter().for_each(|shard| shard.load.declaring.store(0, Relaxed));
        }
        let shard = choose();
        self.load(shard).declaring.fetch_add(1, Relaxed);
        shard
    }

    /// Chooses round-robin among the shards that this node `leads`, or among all shards if it leads none.
    pub(crate) fn next_led_shard(&self, leads: impl Fn(&ShardId) -> bool) -> ShardId {
        let turn = self.round_robin.fetch_add(1, Relaxed);
        let led: Vec<ShardId> = self.shard_ids().filter(leads).collect();
        if led.is_empty() { ShardId((turn % self.durable.len()) as u32) } else { led[turn % led.len()] }
    }

    /// The shard with the fewest queues, on the node with the fewest queues. A shard counts for its preferred leader, so a short outage
    /// does not skew the lasting distribution.
    pub(crate) fn least_loaded_shard(&self, leaders: &[MemberId]) -> ShardId {
        let leader_of = |shard: ShardId| leaders.get(shard.index()).copied();
        let counts: Vec<u64> =
            self.durable.iter().map(|it| it.load.queues() + it.load.declaring.load(Relaxed)).collect();
        let shards = self.shard_ids();
        let of_node = |node: Option<MemberId>| -> u64 {
            shards.clone().filter(|shard| leader_of(*shard) == node).map(|shard| counts[shard.index()]).sum()
        };
        shards.clone().min_by_key(|shard| (of_node(leader_of(*shard)), counts[shard.index()])).unwrap_or_default()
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
            .chain([9, 7].map(QueueLocation::RemoteMemory));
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
