//! Starts the shards of a node, and passes batches to them.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use durable::Store;
use inboxes::{ClientInput, ShardInput, ShardSlot, wait_for_input};
use metadata::Directory;
use parking_lot::Mutex;
use queue::{Batch, Chunk, Op, QueueId};
use replication::Membership;
use runtime::{YieldPolicy, abort_on_panic, clock};
use topology::{ConnectionId, ShardId};

use crate::context::{ShardContext, ShardSettings, blocking};
use crate::former_replicas::FormerReplicas;
use crate::memory::MemoryShard;
use crate::replica::Replica;
use crate::replica_snapshot::{self, Restored};
use crate::task::durable_shard::{self, SharedTask};
use crate::task::{lock_shard, remote_memory};

/// A connection applies a batch of at most this many ops to an idle in-memory shard itself, which costs less than a wake-up. Larger
/// batches occur under load, where the shard's task works in parallel with the connection.
const DIRECT_OPS: usize = 16;
/// The delay after a disk error during the deletion of a replica.
const DELETE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The shards of a node. It dereferences to the state that they share.
pub struct Shards {
    context: Arc<ShardContext>,
    /// This node's in-memory shards, by slot. Their locks precede those of the topologies.
    memory_shards: Vec<Mutex<MemoryShard>>,
    /// The tasks of the durable shards, by ID. Each is set when it starts, and the runtime owns it.
    durable_tasks: Vec<OnceLock<Weak<SharedTask>>>,
    /// The shards whose replicas wait for a backup or for background work before they are deleted.
    closing: Mutex<BTreeSet<ShardId>>,
    /// Held during [`crate::save_replica`]. Concurrent saves would compete for memory and disk space.
    pub(crate) replica_save: tokio::sync::Mutex<()>,
    /// The error that keeps [`crate::save_messages_at_risk`] waiting.
    pub(crate) recovery_save_error: Mutex<Option<String>>,
    former_replicas: FormerReplicas,
}

impl fmt::Debug for Shards {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shards").finish_non_exhaustive()
    }
}

impl Deref for Shards {
    type Target = ShardContext;

    #[inline]
    fn deref(&self) -> &ShardContext {
        &self.context
    }
}

impl Shards {
    /// The error that keeps [`crate::save_messages_at_risk`] waiting.
    pub fn recovery_save_error(&self) -> Option<String> {
        self.recovery_save_error.lock().clone()
    }

    /// Creates the shards without starting their tasks.
    pub fn new(
        settings: ShardSettings,
        store: Arc<Store>,
        directory: Arc<Directory>,
        membership: Arc<Membership>,
    ) -> Self {
        let context = Arc::new(ShardContext::new(settings, store, directory, membership));
        let memory_shards =
            context.table().memory_slots().map(|it| Mutex::new(MemoryShard::new(it, &context))).collect();
        let durable_tasks = ShardId::all(ShardId::MAX_COUNT).map(|_| OnceLock::new()).collect();
        Self {
            context,
            memory_shards,
            durable_tasks,
            closing: Mutex::default(),
            replica_save: tokio::sync::Mutex::default(),
            recovery_save_error: Mutex::default(),
            former_replicas: FormerReplicas::default(),
        }
    }

    /// The replicas that this node had before its pending repair.
    pub fn former_replicas(&self) -> &FormerReplicas {
        &self.former_replicas
    }

    /// The state that the shards share.
    pub fn context(&self) -> &Arc<ShardContext> {
        &self.context
    }

    /// Passes a batch to a shard, after the connection's earlier inputs. The caller holds no lock.
    pub fn hand_over(&self, shard: ShardSlot, batch: Batch) {
        let mailbox = self.mailbox(shard);
        if batch.ops.len() <= DIRECT_OPS
            && let Some(mut memory) = self.memory_shards.get(shard.index()).and_then(Mutex::try_lock)
            && mailbox.is_empty()
        {
            return memory.serve(self, mailbox, batch);
        }
        self.groups().log_host().send(self.table(), shard, ShardInput::Client(ClientInput::Batch(batch)));
    }

    /// Releases the consumers and deliveries of a connection whose own state is lost, in all shards.
    pub fn abandon(&self, ConnectionId(connection): ConnectionId) {
        for shard in self.table().slots() {
            let batch = Batch { connection, number: u64::MAX, ops: vec![Op::Abandon], ..Batch::default() };
            self.mailbox(shard).send(ShardInput::Client(ClientInput::Batch(batch)));
            self.mailbox(shard).send(ShardInput::Client(ClientInput::Unregister(connection)));
        }
    }

    /// Reads a chunk as for a consumer, which reports its corruption. Returns whether other replicas can repair it. Blocks.
    pub fn check_chunk(&self, id: ShardId, queue: QueueId, chunk: &Chunk) -> bool {
        let Some(reader) = self.with_replica(id, |replica| replica.state().reader.clone()) else { return false };
        reader.read_chunk(queue, chunk, self.memory());
        reader.is_replicated()
    }

    /// The size of the messages in this node's replica of a shard. It visits every queue of the shard.
    pub fn replica_bytes(&self, id: ShardId) -> Option<u64> {
        self.with_replica(id, |replica| replica.state().stored_bytes())
    }

    /// The highest metadata index that declared a queue in this node's replica of a shard. A deleted queue counts until the log has
    /// dropped it.
    pub fn last_declaration(&self, id: ShardId) -> Option<u64> {
        // The IDs of streams and delay queues have further bits, so IDs do not ascend with their declarations.
        self.with_replica(id, |replica| {
            replica.state().queues.logged_queues().map(|(queue, _)| metadata::index_of(queue)).max()
        })?
    }

    /// Whether this node is to store a shard again whose previous replica it has not deleted yet. Backups must then release their files.
    pub fn is_closing_needed_replica(&self) -> bool {
        let (closing, me) = (self.closing.lock().clone(), self.peers().me());
        closing.into_iter().any(|shard| {
            let map = self.membership().shard_map();
            map.has_replica(shard, me) == Some(true) || map.founders(shard).contains(&me)
        })
    }

    /// Makes this node transfer its leaderships while the task of a shard that it leads is blocked. Call it periodically.
    pub fn watch_tasks(&self) {
        let blocked = self.table().shard_ids().filter_map(|id| self.durable_task(id)?.blocked_for(self, id));
        if let Some(duration) = blocked.max() {
            self.groups().note_stall(duration);
        }
    }

    fn durable_task(&self, id: ShardId) -> Option<Arc<SharedTask>> {
        self.durable_tasks[id.index()].get()?.upgrade()
    }

    /// Calls a replica between two of its turns. Returns `None` if it is not open on this node.
    pub(crate) fn with_replica<T>(&self, id: ShardId, call: impl FnOnce(&mut Replica) -> T) -> Option<T> {
        durable_shard::with_replica(self, id, call)
    }
}

/// Starts the task of a durable shard. Without `restored`, it has no replica and only forwards.
pub fn start_replica(shards: &Shards, id: ShardId, restored: Option<Restored>) {
    shards.durable_tasks[id.index()].get_or_init(|| SharedTask::start(&shards.context, id, restored));
}

/// Raises the number of durable shards. The new ones have no replica on this node yet.
pub fn add_shards(shards: &Shards, count: u32) {
    (shards.table().shard_count()..count.min(ShardId::MAX_COUNT))
        .for_each(|id| start_replica(shards, ShardId(id), None));
    shards.table().grow(count);
}

/// Gives a shard an empty replica on this node. The caller then opens its Raft group.
///
/// # Panics
/// The shard has a replica.
pub fn open_replica(shards: &Shards, id: ShardId) {
    let Some(task) = shards.durable_task(id) else { return };
    task.attach_replica(&shards.context, id, Restored::default());
    // The settings of streams were deleted with the previous replica.
    for vhost in shards.directory().vhosts() {
        vhost.read().queues().filter(|it| it.location.shard() == Some(id)).for_each(|it| shards.configure_stream(it));
    }
}

/// Deletes this node's replica of a shard, whose Raft group must have stopped. Clients keep their consumers and pending batches.
///
/// `tombstone` runs when no backup or background work uses the replica, and before anything is deleted. After a crash, the next start
/// therefore finds either the whole replica, or the tombstone and then completes the deletion.
pub async fn close_replica(shards: &Shards, id: ShardId, tombstone: impl Future<Output = ()>) {
    let Some(task) = shards.durable_task(id) else { return };
    shards.closing.lock().insert(id);
    let replica = task.detach_replica(shards, id).await;
    shards.closing.lock().remove(&id);
    tombstone.await;
    blocking(move || replica.map(Replica::release)).await;
    shards.store().log().reclaim_dead_space();
    loop {
        let store = Arc::clone(shards.store());
        let Err(error) = blocking(move || replica_snapshot::delete(&store, id)).await else { return };
        tracing::warn!(shard = id.0, %error, "cannot delete the files of a closed replica; retrying");
        tokio::time::sleep(DELETE_RETRY_DELAY).await;
    }
}

/// Starts the tasks for the in-memory shards of this node and of its peers.
pub fn start_memory_shards(shards: &Arc<Shards>) {
    for slot in shards.table().memory_slots() {
        abort_on_panic::spawn(run_memory_shard(Arc::clone(shards), slot));
    }
    for slot in shards.table().remote_slots() {
        abort_on_panic::spawn(remote_memory::run(Arc::clone(&shards.context), slot));
    }
}

async fn run_memory_shard(shards: Arc<Shards>, slot: ShardSlot) {
    let (shard, mailbox) = (&shards.memory_shards[slot.index()], shards.mailbox(slot));
    let (mut timer, mut yield_policy) = (clock::Timer::default(), YieldPolicy::default());
    loop {
        let deadline_ms = lock_shard(shard).next_wake_up();
        wait_for_input(mailbox, &mut timer, deadline_ms).await;
        let load = lock_shard(shard).take_turn(&shards, mailbox);
        yield_policy.pause(mailbox, load).await;
    }
}
