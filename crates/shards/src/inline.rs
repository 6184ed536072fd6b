//! What the log's thread does of a replica's work.
//!
//! Mostly a replica's task takes its turns. When the log's thread has written something small and nothing else waits for it, it makes the next turn itself, up to
//! the sockets of publisher and consumer: to wake others for that takes longer than to do it.

use std::sync::{Arc, Weak};

use cluster::Event as GroupEvent;
use durable::entry::{self, LogOp};
use inboxes::{ShardInput, work_or_time};
use parking_lot::Mutex;
use queue::{Effect, Op};
use replication::{InlineTurn, MAX_INLINE_STEPS};
use runtime::{AbortOnPanic, Mailbox, YieldPolicy, abort_on_panic, clock};
use tokio::runtime::Handle;

use crate::replica::Replica;
use crate::replica_snapshot::Restored;
use crate::shards::Shards;

/// And so many bytes of messages, which have to be copied to sockets.
const MAX_INLINE_BYTES: usize = 64 * 1024;

/// A replica behind its lock, whose holder makes a turn.
pub(crate) struct SharedReplica(Mutex<Replica>);

impl Shards {
    /// Calls a replica between two of its turns. Returns `None` if the shard has not started.
    pub(crate) fn with_replica<T>(&self, durable_shard: u32, call: impl FnOnce(&mut Replica) -> T) -> Option<T> {
        let replica = self.replicas.read().get(durable_shard as usize)?.upgrade()?;
        let mut replica = replica.0.lock();
        Some(call(&mut replica))
    }
}

/// Starts the replica of the next durable shard.
pub fn start_replica(shards: &Arc<Shards>, durable_shard: u32, restored: Restored) {
    let cluster = shards.cluster();
    let replica = Replica::new(Arc::clone(shards), Arc::clone(cluster), durable_shard, restored);
    let replica = Arc::new(SharedReplica(Mutex::new(replica)));
    cluster.add_replica(Arc::downgrade(&replica) as Weak<dyn InlineTurn>);
    shards.replicas.write().push(Arc::downgrade(&replica));
    abort_on_panic::spawn(run(replica));
}

/// The task of a replica. Runs for as long as the node does.
async fn run(shared: Arc<SharedReplica>) {
    let replica = &shared.0;
    let (inbox, mut yield_policy) = (replica.lock().begin(), YieldPolicy::default());
    let mut timer = clock::Timer::default();
    loop {
        let deadline_ms = replica.lock().task_sleeps();
        work_or_time(&inbox, &mut timer, deadline_ms).await;
        let taken = replica.lock().take_turn();
        yield_policy.pause(&inbox, taken).await;
    }
}

impl InlineTurn for SharedReplica {
    fn take_turn(&self, inbox: &Mailbox<ShardInput>, runtime: &Handle) {
        let _abort_on_panic = AbortOnPanic::new();
        let Some(mut replica) = self.0.try_lock() else { return inbox.wake() };
        let mut inputs = Vec::new();
        inbox.take_over(&mut inputs);
        if replica.is_little(&inputs) {
            let _runtime = runtime.enter();
            replica.turn_inline(&mut inputs);
        } else {
            inbox.put_back(&mut inputs);
        }
    }
}

/// Effects that can be handed out without waiting for anybody.
pub(crate) fn is_quick(effect: &Effect) -> bool {
    matches!(effect, Effect::Deliver(_) | Effect::BatchDone { .. } | Effect::Rejected { .. })
}

impl Replica {
    /// Whether this is only what was committed, little of it, and nothing that it leads to is on the disk only.
    fn is_little(&self, inputs: &[ShardInput]) -> bool {
        let (mut steps, mut bytes, mut queues) = (0, 0, Vec::new());
        for input in inputs {
            let ShardInput::Group(GroupEvent::Committed { entries, .. }) = input else { return false };
            for committed in entries {
                bytes += committed.payload.len();
                let decoded = (bytes <= MAX_INLINE_BYTES).then(|| entry::decode_committed(committed)).flatten();
                for op in decoded.map(|decoded| decoded.ops).unwrap_or_default() {
                    match op {
                        LogOp::Enqueue { targets, .. } => queues.extend(targets.as_slice()),
                        LogOp::Remove { queue, .. } | LogOp::Delivered { queue, .. } => queues.push(queue),
                        LogOp::Batch { .. } => {}
                        _ => return false,
                    }
                    steps += 1;
                }
            }
        }
        let is_plain = |op: &Op| matches!(op, Op::Enqueue(_) | Op::Settle { .. });
        bytes <= MAX_INLINE_BYTES
            && steps.max(queues.len()) <= MAX_INLINE_STEPS
            && self.leading.as_ref().is_some_and(|leading| leading.has_little_in_line(is_plain))
            && self.shard.is_in_memory(queues.into_iter())
    }

    fn turn_inline(&mut self, inputs: &mut Vec<ShardInput>) {
        self.shard.set_now(clock::now_ms());
        self.peers.is_inline = true;
        self.turn(inputs);
        self.peers.is_inline = false;
        let timer = self.next_timer();
        let is_earlier = timer.is_some_and(|timer| self.task_sleeps_until.is_none_or(|until| timer < until));
        if is_earlier || !self.effects.is_empty() {
            // With nothing else to do, the task only finds out how long it may sleep now.
            self.task_sleeps_until = timer;
            self.wake_task();
        }
    }

    /// The task is about to sleep: answers until when, at the latest.
    fn task_sleeps(&mut self) -> Option<u64> {
        self.task_sleeps_until = self.next_timer();
        self.task_sleeps_until
    }
}
