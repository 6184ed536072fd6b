//! The queues of one shard in memory, and the task that serves them: takes what waits in the inbox, applies it, and hands each connection
//! what is for it, all at once.

use std::fmt;
use std::sync::Arc;

use cluster::MemberId;
use durable::{Spill, Store, timestamp_of};
use inboxes::work_or_time;
use inboxes::{Request, ShardInput};
use queue::{Batch, Effect, Look, Op, QueueId, Seen, Sequence, Shard};
use replication::LogHost;
use runtime::{AbortOnPanic, Mailbox, MessageMemory, TurnLoad, YieldPolicy, clock};
use topology::ConnectionId;

use crate::disk::Disk;
use crate::forwarded_clients;
use crate::held_inputs::HeldInputs;
use crate::shard_connections::ShardConnections;
use crate::shards::Shards;

/// Effects are handed to connections at least this often within a turn, so that a long inbox does not hold them back.
const DISPATCH_AT: usize = 4096;
/// A connection makes the turn for a batch of at most so many ops by itself. Larger ones come under load: there the task, on another core,
/// takes many of them together while the connection reads on.
const DIRECT_OPS: usize = 16;

/// The queues of a shard in memory, and what a turn needs.
///
/// The holder of the lock around it makes a turn. Mostly that is the shard's task. A connection that has little work for the queues while nobody is at
/// them does it by itself ([`Shards::hand_over`]): to wake the task would cost several times as much.
///
/// Invariant: inputs are taken out of the inbox and applied under one lock, so they take effect in the order in which they were sent.
pub(crate) struct LocalShard {
    index: u32,
    shard: Shard,
    peers: ShardConnections,
    inputs: Vec<ShardInput>,
    effects: Vec<Effect>,
    /// `None` on a single node, whose settings are always current.
    held: Option<HeldInputs>,
    /// When the task will look at the queues, if nothing is in the inbox before.
    task_sleeps_until: Option<u64>,
}

/// The task of a shard in memory. Runs for as long as the node does.
pub async fn run_local_shard(shards: Arc<Shards>, index: u32) {
    let inbox = shards.shard_inbox(index as usize);
    let mut yield_policy = YieldPolicy::default();
    let mut timer = clock::Timer::default();
    loop {
        let deadline_ms = shards.local_shard(index).lock().task_sleeps();
        work_or_time(&inbox, &mut timer, deadline_ms).await;
        let load = shards.local_shard(index).lock().take_turn(&shards, &inbox);
        yield_policy.pause(&inbox, load).await;
    }
}

impl Shards {
    /// Gives a batch of a connection to a shard; it comes behind all that the connection sent there before. The caller holds no lock.
    pub fn hand_over(&self, shard: u32, batch: Batch) {
        let inbox = self.shard(shard);
        if shard < self.local_shard_count()
            && batch.ops.len() <= DIRECT_OPS
            && let Some(mut local) = self.local_shard(shard).try_lock()
            && inbox.is_empty()
        {
            return local.serve(self, inbox, batch);
        }
        if LogHost::is_caller_hosted() && self.is_durable(shard) {
            inbox.put(ShardInput::Batch(batch));
            return self.cluster().log_host().request_turn(shard - self.local_shard_count());
        }
        inbox.send(ShardInput::Batch(batch));
    }

    /// A connection is gone, and nobody knows what it had where: all shards look, behind what it sent them before.
    pub fn abandon(&self, connection: ConnectionId) {
        for shard in 0..self.shard_count() {
            let (connection, ops) = (connection.0, vec![Op::Abandon]);
            let batch = Batch { connection, number: u64::MAX, urgent: false, ops, buffers: Vec::new() };
            self.shard(shard).send(ShardInput::Batch(batch));
            self.shard(shard).send(ShardInput::Unregister(connection));
        }
    }
}

impl fmt::Debug for LocalShard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalShard")
            .field("index", &self.index)
            .field("queues", &self.shard.len())
            .finish_non_exhaustive()
    }
}

impl LocalShard {
    pub(crate) fn new(index: u32, store: &Store, memory: Arc<MessageMemory>, is_clustered: bool) -> Self {
        let spill = Spill::new(Arc::clone(store.fs()), store.dir(), index);
        Self {
            index,
            shard: Shard::new(),
            peers: ShardConnections::new(Disk::Spill(spill, memory)),
            inputs: Vec::new(),
            effects: Vec::new(),
            held: is_clustered.then(|| HeldInputs::new(index)),
            task_sleeps_until: None,
        }
    }

    /// The task is about to sleep: answers until when, at the latest.
    fn task_sleeps(&mut self) -> Option<u64> {
        self.task_sleeps_until = self.shard.next_timer();
        self.task_sleeps_until
    }

    /// Applies all that waits in the inbox.
    fn take_turn(&mut self, shards: &Shards, inbox: &Mailbox<ShardInput>) -> TurnLoad {
        let mut inputs = std::mem::take(&mut self.inputs);
        inbox.take(&mut inputs);
        let taken = inputs.len();
        self.turn(shards, &mut inputs);
        if let Disk::Spill(spill, _) = &mut self.peers.disk
            && shards.body_cache().is_disk_short()
        {
            spill.pause();
        }
        if shards.body_cache().evict(&mut self.shard, &mut self.peers) {
            inbox.send(ShardInput::Retry);
        } else if let Disk::Spill(spill, _) = &mut self.peers.disk {
            spill.end_eviction();
        }
        self.report_usage(shards);
        self.inputs = inputs;
        TurnLoad { items: taken, has_more_work: self.shard.has_unfinished_work() }
    }

    /// A turn for one batch, on behalf of the task.
    fn serve(&mut self, shards: &Shards, inbox: &Mailbox<ShardInput>, mut batch: Batch) {
        let _abort_on_panic = AbortOnPanic::new();
        self.shard.set_time(clock::bounds_ms());
        if self.held.as_mut().is_some_and(|held| !held.admit_ops(&mut batch.ops, shards, &mut self.shard)) {
            return inbox.send(ShardInput::Batch(batch));
        }
        self.shard.apply(batch, &mut self.peers, &mut self.effects);
        self.shard.deliver(&mut self.peers, &mut self.effects);
        self.dispatch(shards);
        self.report_usage(shards);
        let timer = self.shard.next_timer();
        if timer.is_some_and(|timer| self.task_sleeps_until.is_none_or(|until| timer < until)) {
            // With nothing to do, the task only finds out how long it may sleep now.
            self.task_sleeps_until = timer;
            inbox.send(ShardInput::Ops(Vec::new()));
        }
    }

    /// Applies all inputs and hands out the effects.
    fn turn(&mut self, shards: &Shards, inputs: &mut Vec<ShardInput>) {
        self.shard.set_time(clock::bounds_ms());
        let may_serve = self.held.as_mut().is_none_or(|held| held.admit(inputs, shards, &mut self.shard));
        for input in inputs.drain(..) {
            match input {
                ShardInput::Batch(batch) => self.shard.apply(batch, &mut self.peers, &mut self.effects),
                ShardInput::Ops(ops) => {
                    // Connection 0 is nobody: its replies go nowhere.
                    let batch = Batch { connection: 0, number: 0, urgent: false, ops, buffers: Vec::new() };
                    self.shard.apply(batch, &mut self.peers, &mut self.effects);
                }
                ShardInput::Register(handle) => self.peers.register(handle),
                ShardInput::Unregister(connection) => {
                    self.dispatch(shards);
                    self.peers.unregister(connection);
                }
                ShardInput::FailedLetters(letters) => self.shard.park_letters(letters),
                ShardInput::Limit(consumer, share) => self.peers.limit(consumer, share),
                ShardInput::Written(_)
                | ShardInput::Failed(_)
                | ShardInput::SnapshotStored { .. }
                | ShardInput::MakeSnapshot
                | ShardInput::Leave { .. }
                | ShardInput::Moved { .. }
                | ShardInput::Group(_)
                | ShardInput::ReadBarrier(..)
                | ShardInput::Capture(..)
                | ShardInput::Flush(_) => unreachable!("only durable shards have a log"),
                ShardInput::Forwarded { from, session, request } => {
                    if matches!(request, Request::Hello { .. } | Request::Ended { .. }) {
                        // Earlier effects belong to the session or connection that ends here.
                        self.dispatch(shards);
                    }
                    self.take_forwarded(from, session, request);
                }
                ShardInput::StorageBytes(queues, answer) => _ = answer.send(self.shard.storage_bytes(&queues)),
                // The caller may have timed out.
                ShardInput::Survey(only, answer) => {
                    _ = answer.send(self.shard.figures(only.as_deref(), timestamp_of, &mut self.peers));
                }
                ShardInput::Look(queue, from, answer) => _ = answer.send(self.look(queue, from)),
                ShardInput::MessageGroups(queue, count, answer) => {
                    if let Some(machine) = self.shard.queue(queue) {
                        let _ = answer.send(machine.message_groups(count));
                    }
                }
                ShardInput::ForwarderLost(member) => {
                    forwarded_clients::suspend(member, &mut self.shard, &mut self.peers, &mut self.effects);
                }
                ShardInput::Link { member, is_up: true } => self.peers.forwarders.await_hello(member),
                ShardInput::FromLeader { .. } | ShardInput::Link { .. } | ShardInput::OwnerGone | ShardInput::Retry => {
                }
            }
            if self.effects.len() >= DISPATCH_AT {
                self.shard.deliver(&mut self.peers, &mut self.effects);
                self.dispatch(shards);
            }
        }
        if may_serve {
            self.shard.deliver(&mut self.peers, &mut self.effects);
        }
        self.dispatch(shards);
    }

    fn take_forwarded(&mut self, from: MemberId, session: u64, request: Request) {
        let (shard, peers, effects) = (&mut self.shard, &mut self.peers, &mut self.effects);
        if let Some(mut forwarder) = forwarded_clients::take(from, session, request, shard, peers, effects) {
            if peers.forwarders.is_repeated(&forwarder) {
                // Its messages are in their queues already.
                forwarder.batch.ops.retain(|op| !matches!(op, Op::Enqueue(_)));
                peers.forwarders.refuse_again(&forwarder);
            }
            // Nodes of earlier releases pass on policies, past ones too.
            forwarder.batch.ops.retain(|op| !matches!(op, Op::Configure { .. }));
            peers.forwarders.refuse_lost(&forwarder, |queue| shard.queue(queue).is_some());
            peers.disk.count(&mut forwarder.batch);
            shard.apply(forwarder.batch, peers, effects);
        }
    }

    /// Browses a queue. Only the shard can read its spill files, so it does that here. The step ends at an unreadable chunk.
    fn look(&mut self, queue: QueueId, from: Sequence) -> Option<Look> {
        let mut look = self.shard.look(queue, from)?;
        for seen in std::mem::take(&mut look.seen) {
            let Seen::OnDisk { chunk, messages } = seen else {
                look.seen.push(seen);
                continue;
            };
            let Some(mut records) = self.peers.disk.read(queue, &chunk) else {
                look.next = messages.first().map(|first| first.sequence);
                break;
            };
            look.seen.extend(messages.iter().filter_map(|outline| {
                let loaded = records.get_mut((outline.sequence.0 - chunk.first) as usize)?.take()?;
                Some(Seen::Here(outline.complete(loaded.message, loaded.stamp)))
            }));
        }
        Some(look)
    }

    fn report_usage(&mut self, shards: &Shards) {
        if let Disk::Spill(spill, _) = &mut self.peers.disk {
            spill.release(&self.shard.take_releases());
        }
        shards.body_cache().report(self.index, &mut self.shard);
    }

    fn dispatch(&mut self, shards: &Shards) {
        self.peers.dispatch(shards, self.index, &mut self.effects);
    }
}
