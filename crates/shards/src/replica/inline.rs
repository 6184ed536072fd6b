//! The turns of a replica that the log thread runs.
//!
//! A replica's task usually runs its turns. The log thread runs a small turn itself after a sync, and for the batches of hosted
//! connections. It also writes the resulting confirms and deliveries, because waking other threads would take longer. It never waits for
//! the replica's lock, and never reads from disk.

use std::sync::{Arc, Weak};

use cluster::Event as GroupEvent;
use durable::entry::{self, LogOp};
use inboxes::{ShardInput, work_or_time};
use parking_lot::Mutex;
use queue::{Effect, Op, Outcome};
use replication::{InlineLimits, InlineTurn};
use runtime::{AbortOnPanic, Mailbox, YieldPolicy, abort_on_panic, clock};
use tokio::runtime::Handle;

use crate::entry_builder::bytes_of;
use crate::replica::Replica;
use crate::replica_snapshot::Restored;
use crate::shards::Shards;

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
        let load = replica.lock().take_turn();
        yield_policy.pause(&inbox, load).await;
    }
}

impl InlineTurn for SharedReplica {
    fn take_turn(&self, inbox: &Mailbox<ShardInput>, runtime: &Handle, limits: InlineLimits) {
        let _abort_on_panic = AbortOnPanic::new();
        let Some(mut replica) = self.0.try_lock() else { return inbox.wake() };
        let mut inputs = Vec::new();
        inbox.take_over(&mut inputs);
        if replica.is_little(&inputs, limits) {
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
    /// Whether the inputs are few publishes and acknowledgements, or their commits, for queues whose messages are in memory.
    fn is_little(&self, inputs: &[ShardInput], limits: InlineLimits) -> bool {
        let (mut steps, mut bytes, mut queues) = (0, 0, Vec::new());
        for input in inputs {
            let entries = match input {
                ShardInput::Group(GroupEvent::Committed { entries, .. }) => entries,
                ShardInput::Batch(batch) if steps + batch.ops.len() <= limits.steps => {
                    for op in &batch.ops {
                        match op {
                            Op::Enqueue(enqueue) => queues.extend(enqueue.targets.as_slice()),
                            Op::Settle { queue, outcome: Outcome::Ack, .. } => queues.push(*queue),
                            _ => return false,
                        }
                    }
                    (steps, bytes) = (steps + batch.ops.len(), bytes + bytes_of(batch));
                    continue;
                }
                _ => return false,
            };
            for committed in entries {
                bytes += committed.payload.len();
                let decoded = (bytes <= limits.bytes).then(|| entry::decode_committed(committed)).flatten();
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
        bytes <= limits.bytes
            && steps.max(queues.len()) <= limits.steps
            && self.leading.as_ref().is_some_and(|leading| leading.has_little_in_line(limits.steps, is_plain))
            && self.shard.is_in_memory(queues.into_iter())
    }

    fn turn_inline(&mut self, inputs: &mut Vec<ShardInput>) {
        self.shard.set_time(clock::bounds_ms());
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
