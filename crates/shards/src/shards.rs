//! Starts the shards of a node, and passes batches to them.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use durable::Store;
use inboxes::{ClientInput, ShardInput, ShardSlot, work_or_time};
use metadata::Directory;
use parking_lot::Mutex;
use queue::{Batch, Op};
use replication::Membership;
use runtime::{YieldPolicy, abort_on_panic, clock};
use topology::{ConnectionId, ShardId};

use crate::context::{ShardContext, ShardSettings};
use crate::memory::MemoryShard;
use crate::replica::Replica;
use crate::replica_snapshot::Restored;
use crate::task::{durable_shard, remote_memory};

/// A connection applies a batch of at most this many ops to an idle in-memory shard itself, which costs less than a wake-up. Larger
/// batches occur under load, where the shard's task works in parallel with the connection.
const DIRECT_OPS: usize = 16;

/// The shards of a node. It dereferences to the state that they share.
pub struct Shards {
    context: Arc<ShardContext>,
    /// This node's in-memory shards, by slot. Their locks precede those of the topologies.
    memory_shards: Vec<Mutex<MemoryShard>>,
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
        Self { context, memory_shards }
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

    /// Calls a replica between two of its turns. Returns `None` if it is not open on this node.
    pub(crate) fn with_replica<T>(&self, id: ShardId, call: impl FnOnce(&mut Replica) -> T) -> Option<T> {
        durable_shard::with_replica(self, id, call)
    }
}

/// Starts the task of a durable shard, with its replica.
pub fn start_replica(shards: &Shards, id: ShardId, restored: Restored) {
    durable_shard::start(&shards.context, id, restored);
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
        let deadline_ms = shard.lock().next_wake_up();
        work_or_time(mailbox, &mut timer, deadline_ms).await;
        let load = shard.lock().take_turn(&shards, mailbox);
        yield_policy.pause(mailbox, load).await;
    }
}
