//! Runs the task of a durable shard, and shares it with the log thread and with background work.
//!
//! The log thread runs a small turn itself after a sync, and for a hosted connection. It also writes the resulting confirms and deliveries, because waking other
//! threads would take longer. It never waits for the task's lock, and never reads from disk.

use std::any::Any;
use std::sync::{Arc, Weak};
use std::time::Duration;

use inboxes::{ReplicaInput, ShardInput};
use parking_lot::{Mutex, MutexGuard};
use replication::{InlineLimits, InlineTurn};
use runtime::{AbortOnPanic, Mailbox, TurnLoad, YieldPolicy, abort_on_panic, clock};
use tokio::runtime::Handle;
use topology::ShardId;

use super::deadline::Deadline;
use super::turn_watch::TurnWatch;
use super::{ShardTask, lock_shard};
use crate::catch_up::{Follower, Transfers};
use crate::connections::Disk;
use crate::context::ShardContext;
use crate::replica::Replica;
use crate::replica_snapshot::Restored;
use crate::replica_state::ReplicaState;

/// How often a closing replica checks whether its background work and all backups have ended.
const DETACH_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct SharedTask {
    /// The holder of the lock runs a turn.
    task: Mutex<ShardTask>,
    deadline: Deadline,
    watch: TurnWatch,
}

pub(crate) fn with_replica<T>(context: &ShardContext, id: ShardId, call: impl FnOnce(&mut Replica) -> T) -> Option<T> {
    let shared: Arc<dyn Any> = context.table().local_replica(id)?;
    shared.downcast_ref::<SharedTask>()?.lock().replica.as_mut().map(call)
}

/// Runs for as long as the node does.
async fn run(shared: Arc<SharedTask>, mailbox: Arc<Mailbox<ShardInput>>) {
    shared.between_turns(&mut |transfers, state| transfers.compact_incoming(state));
    let (mut timer, mut yield_policy) = (clock::Timer::default(), YieldPolicy::default());
    loop {
        shared.deadline.wait(&mailbox, &mut timer).await;
        yield_policy.pause(&mailbox, shared.watch.during(|| shared.turn(&mailbox))).await;
    }
}

impl SharedTask {
    pub(crate) fn start(context: &Arc<ShardContext>, id: ShardId, restored: Option<Restored>) -> Weak<Self> {
        let task = Mutex::new(ShardTask::new(Arc::clone(context), context.table().durable_slot(id)));
        let shared = Arc::new(Self { task, deadline: Deadline::default(), watch: TurnWatch::default() });
        if let Some(restored) = restored {
            shared.attach_replica(context, id, restored);
        }
        abort_on_panic::spawn(run(Arc::clone(&shared), Arc::clone(context.table().durable_mailbox(id))));
        Arc::downgrade(&shared)
    }

    pub(crate) fn attach_replica(self: &Arc<Self>, context: &Arc<ShardContext>, id: ShardId, restored: Restored) {
        let (this, mut task) = (Arc::downgrade(self), self.lock());
        assert!(task.replica.is_none(), "shard {id} has at most one replica on a node");
        let replica = task.replica.insert(Replica::new(Arc::clone(context), id, restored, this.clone()));
        let disk = Disk::Log(replica.state().reader.clone(), Arc::clone(context.memory()));
        task.clients.connections.disk = disk;
        context.table().set_replica(id, Some(this));
    }

    /// Removes the replica when its files are no longer in use. Its Raft group must have stopped.
    pub(crate) async fn detach_replica(&self, context: &ShardContext, id: ShardId) -> Option<Replica> {
        context.table().set_replica(id, None);
        // The replica first handles the last events of its group.
        let (done, handled) = tokio::sync::oneshot::channel();
        context.table().send_to_replica(id, ReplicaInput::Flush(done));
        handled.await.ok()?;
        loop {
            if let ShardTask { replica, clients, .. } = &mut *self.lock()
                && replica.as_mut()?.stop(clients)
            {
                clients.connections.disk = Disk::Remote;
                return replica.take();
            }
            tokio::time::sleep(DETACH_POLL_INTERVAL).await;
        }
    }

    /// See [`TurnWatch::blocked_for`].
    pub(crate) fn blocked_for(&self, context: &ShardContext, id: ShardId) -> Option<Duration> {
        self.watch.blocked_for(context.peers().now(), || context.groups().status(id).is_some_and(|view| view.leading))
    }

    fn lock(&self) -> MutexGuard<'_, ShardTask> {
        lock_shard(&self.task)
    }

    fn turn(&self, mailbox: &Mailbox<ShardInput>) -> TurnLoad {
        // Inputs leave the mailbox under the lock, so that an inline turn cannot overtake them.
        let (mut task, mut inputs) = (self.lock(), Vec::new());
        mailbox.take(&mut inputs);
        let items = inputs.len();
        task.turn(inputs);
        self.deadline.set(task.next_timer());
        TurnLoad {
            items,
            has_more_work: task.replica.as_ref().is_some_and(|it| it.state().queues.has_unfinished_work()),
        }
    }
}

impl InlineTurn for SharedTask {
    fn take_turn(&self, mailbox: &Mailbox<ShardInput>, runtime: &Handle, limits: InlineLimits) -> bool {
        let _abort_on_panic = AbortOnPanic::new();
        let Some(mut task) = self.task.try_lock() else {
            mailbox.wake();
            return false;
        };
        let mut inputs = Vec::new();
        mailbox.take_over(&mut inputs);
        if inputs.is_empty() {
            return true;
        }
        let ShardTask { replica, clients, .. } = &mut *task;
        if !replica.as_mut().is_some_and(|replica| replica.prepare_inline(&inputs, &clients.connections, limits)) {
            mailbox.put_back(&mut inputs);
            return false;
        }
        let _runtime = runtime.enter();
        task.clients.connections.is_inline = true;
        task.turn(inputs);
        task.clients.connections.is_inline = false;
        self.deadline.set_inline(task.next_timer(), mailbox);
        if task.replica.as_ref().is_some_and(Replica::has_effects) {
            mailbox.send(ShardInput::Wake);
        }
        true
    }
}

impl Follower for SharedTask {
    fn between_turns(&self, call: &mut dyn FnMut(&mut Transfers, &mut ReplicaState)) {
        if let Some((transfers, state)) = self.lock().replica.as_mut().and_then(Replica::as_follower) {
            call(transfers, state);
        }
    }
}
