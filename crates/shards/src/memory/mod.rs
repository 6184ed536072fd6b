//! An in-memory shard of this node. It applies batches directly, without a log.

mod forwarded;
mod held_inputs;
mod postponed_gets;
mod throttle;

use std::sync::Arc;

use cluster::MemberId;
use durable::{BatchResults, Spill, timestamp_of};
use inboxes::{ClientInput, LeaderInput, Query, Request, ShardInput, ShardSlot};
use queue::{Batch, Effect, Look, QueueId, Seen, Sequence, Shard};
use runtime::{AbortOnPanic, Mailbox, TurnLoad, clock};

use self::forwarded::AcceptedBatch;
use self::held_inputs::HeldInputs;
use self::postponed_gets::PostponedGets;
use self::throttle::Throttle;
use crate::connections::{Disk, ShardConnections, sessions};
use crate::context::ShardContext;
use crate::environment::NodeEnvironment;

/// A turn dispatches its effects when it has this many, so that a long mailbox does not delay them.
const DISPATCH_AT: usize = 4096;

/// The queues of an in-memory shard, and their connections.
///
/// The holder of its lock runs a turn. That is the shard's task, or a connection with a small batch.
///
/// Inputs are removed from the mailbox and applied under one lock, so they take effect in the order in which they were sent.
pub(crate) struct MemoryShard {
    slot: ShardSlot,
    queues: Shard,
    connections: ShardConnections,
    inputs: Vec<ShardInput>,
    effects: Vec<Effect>,
    throttle: Throttle,
    /// The results of the batches of other nodes.
    results: BatchResults,
    postponed: PostponedGets,
    /// `None` on a single node, whose settings are always current.
    held: Option<HeldInputs>,
    /// The deadline for which the task is sleeping. A turn on another thread wakes the task if it needs an earlier one.
    wakes_at_ms: Option<u64>,
}

impl MemoryShard {
    pub(crate) fn new(slot: ShardSlot, context: &ShardContext) -> Self {
        let (store, index) = (context.store(), u32::try_from(slot.index()).expect("the shard count is small"));
        let spill = Spill::new(Arc::clone(store.fs()), store.dir(), index);
        let connections = ShardConnections::new(Disk::Spill(spill, Arc::clone(context.memory())));
        Self {
            slot,
            queues: Shard::new(),
            connections,
            inputs: Vec::new(),
            effects: Vec::new(),
            throttle: Throttle::default(),
            results: BatchResults::default(),
            postponed: PostponedGets::default(),
            held: context.peers().has_links().then(HeldInputs::default),
            wakes_at_ms: None,
        }
    }

    /// Records and returns the deadline for which the task will sleep.
    pub(crate) fn next_wake_up(&mut self) -> Option<u64> {
        self.wakes_at_ms = self.queues.next_timer();
        self.wakes_at_ms
    }

    /// Runs a turn for all inputs in the mailbox.
    pub(crate) fn take_turn(&mut self, context: &ShardContext, mailbox: &Mailbox<ShardInput>) -> TurnLoad {
        let mut inputs = std::mem::take(&mut self.inputs);
        mailbox.take(&mut inputs);
        let taken = inputs.len();
        self.turn(context, &mut inputs);
        if !inputs.is_empty() {
            if self.held.as_mut().is_some_and(|held| held.take_back(&mut inputs)) {
                mailbox.send(ShardInput::Wake);
            } else {
                mailbox.put_back(&mut inputs);
            }
        }
        if let Disk::Spill(spill, _) = &mut self.connections.disk
            && context.body_cache().is_disk_short()
        {
            spill.pause();
        }
        if context.body_cache().evict(&mut self.queues, &mut self.connections) {
            mailbox.send(ShardInput::Wake);
        } else if let Disk::Spill(spill, _) = &mut self.connections.disk {
            spill.end_eviction();
        }
        self.report_usage(context);
        self.inputs = inputs;
        TurnLoad { items: taken, has_more_work: self.queues.has_unfinished_work() }
    }

    /// A turn for one batch, on behalf of the task.
    pub(crate) fn serve(&mut self, context: &ShardContext, mailbox: &Mailbox<ShardInput>, mut batch: Batch) {
        let _abort_on_panic = AbortOnPanic::new();
        self.queues.set_time(clock::bounds_ms());
        let env = NodeEnvironment::new(context, self.slot);
        if self.held.as_mut().is_some_and(|held| !held.admit_ops(&mut batch.ops, &env, &mut self.queues)) {
            return mailbox.send(ShardInput::Client(ClientInput::Batch(batch)));
        }
        self.throttle.apply(&mut self.queues, batch, &mut self.connections, &mut self.effects);
        self.queues.deliver(&mut self.connections, &mut self.effects);
        self.throttle.release_due(&self.queues, &mut self.effects);
        self.dispatch(context);
        self.report_usage(context);
        let timer = self.queues.next_timer();
        if timer.is_some_and(|timer| self.wakes_at_ms.is_none_or(|until| timer < until)) {
            // The task's turn only renews its deadline.
            self.wakes_at_ms = timer;
            mailbox.send(ShardInput::Client(ClientInput::Ops(Vec::new())));
        }
    }

    /// Applies the inputs and dispatches their effects. The inputs after the turn's last `basic.get` can remain.
    fn turn(&mut self, context: &ShardContext, inputs: &mut Vec<ShardInput>) {
        self.queues.set_time(clock::bounds_ms());
        let env = NodeEnvironment::new(context, self.slot);
        let may_serve =
            self.held.as_mut().is_none_or(|held| held.admit(inputs, self.postponed.ops(), &env, &mut self.queues));
        let mut remaining = inputs.drain(..);
        while !self.queues.is_get_limit_reached()
            && let Some(input) = remaining.next()
        {
            match input {
                ShardInput::Client(ClientInput::Batch(batch)) => {
                    self.throttle.apply(&mut self.queues, batch, &mut self.connections, &mut self.effects)
                }
                ShardInput::Client(ClientInput::Ops(ops) | ClientInput::OpsOfEpoch(_, ops)) => {
                    // No connection has the ID 0, so replies are dropped.
                    let batch = Batch { ops, ..Batch::default() };
                    self.queues.apply(batch, &mut self.connections, &mut self.effects);
                }
                ShardInput::Client(ClientInput::Register(handle)) => self.connections.register(handle),
                ShardInput::Client(ClientInput::Unregister(connection)) => {
                    self.dispatch(context);
                    self.connections.unregister(connection);
                }
                ShardInput::FailedLetters(letters) => self.queues.park_letters(letters),
                ShardInput::Client(ClientInput::Limit(consumer, share)) => self.connections.limit(consumer, share),
                ShardInput::Replica(_) => unreachable!("only durable shards have a log"),
                ShardInput::Leader(LeaderInput::Forwarded { from, session, request }) => {
                    if matches!(request, Request::Hello { .. } | Request::Ended { .. }) {
                        // Earlier effects belong to the session or connection that ends here.
                        let ends = |id| !matches!(request, Request::Ended { connection } if connection != id);
                        match request {
                            Request::Ended { connection } => self.apply_abandoned(from, Some(connection)),
                            Request::Hello { run, .. }
                                if self.connections.sessions.is_superseded(from, run, session) => {}
                            _ => self.apply_abandoned(from, None),
                        }
                        self.throttle.release(ends, &mut self.effects);
                        self.dispatch(context);
                    }
                    self.receive(from, session, request);
                }
                ShardInput::Query(Query::StorageBytes(queues, response)) => {
                    _ = response.send(self.queues.storage_bytes(&queues))
                }
                // The caller may have timed out.
                ShardInput::Query(Query::Survey(only, response)) => {
                    _ = response.send(self.queues.figures(only.as_deref(), timestamp_of, &mut self.connections));
                }
                ShardInput::Query(Query::Look(queue, from, response)) => _ = response.send(self.look(queue, from)),
                ShardInput::Query(Query::MessageGroups(queue, count, response)) => {
                    if let Some(machine) = self.queues.queue(queue) {
                        let _ = response.send(machine.message_groups(count));
                    }
                }
                ShardInput::Leader(LeaderInput::ForwarderLost(member)) => {
                    self.apply_abandoned(member, None);
                    sessions::suspend(member, &mut self.queues, &mut self.connections, &mut self.effects);
                }
                ShardInput::Link { member, is_up: true } => self.connections.sessions.await_hello(member),
                ShardInput::Client(ClientInput::AwaitDetachments(_))
                | ShardInput::FromLeader { .. }
                | ShardInput::LeaderAnnounced { .. }
                | ShardInput::Recovered(_)
                | ShardInput::Link { .. }
                | ShardInput::Wake => {}
            }
            if self.effects.len() >= DISPATCH_AT {
                self.queues.deliver(&mut self.connections, &mut self.effects);
                self.dispatch(context);
            }
        }
        let mut remaining = Vec::from_iter(remaining);
        inputs.append(&mut remaining);
        if may_serve {
            while let Some(batch) = self.postponed.next(|node| self.connections.has_room_for_replies(node)) {
                self.apply_forwarded(batch);
            }
            self.connections.serve_backlog_waiters(&mut self.queues, &mut self.effects);
            self.queues.deliver(&mut self.connections, &mut self.effects);
        }
        self.throttle.release_due(&self.queues, &mut self.effects);
        self.dispatch(context);
    }

    fn receive(&mut self, from: MemberId, session: u64, request: Request) {
        let (queues, connections, effects) = (&mut self.queues, &mut self.connections, &mut self.effects);
        if let Some(mut forwarded) = sessions::receive(from, session, request, queues, connections, effects) {
            let is_repeated = connections.sessions.is_repeated(&forwarded);
            connections.disk.count(&mut forwarded.batch);
            let accepted = AcceptedBatch { incarnation: forwarded.incarnation, is_repeated, batch: forwarded.batch };
            if let Some(accepted) = self.postponed.admit(from, accepted, connections.has_room_for_replies(from)) {
                self.apply_forwarded(accepted);
            }
        }
    }

    fn apply_forwarded(&mut self, accepted: AcceptedBatch) {
        accepted.apply(&mut self.results, &mut self.queues, &mut self.effects, |queues, batch, effects| {
            self.throttle.apply(queues, batch, &mut self.connections, effects)
        });
    }

    /// Applies the postponed batches of a session that ends, or of one of its connections. They count as accepted, so their messages
    /// would be skipped if they were repeated.
    fn apply_abandoned(&mut self, node: MemberId, connection: Option<u64>) {
        while let Some(batch) = self.postponed.next_abandoned(node, connection) {
            self.apply_forwarded(batch);
        }
    }

    /// Browses a queue. Only the shard can read its spill files, so it does that here. The step ends at an unreadable chunk.
    fn look(&mut self, queue: QueueId, from: Sequence) -> Option<Look> {
        let mut look = self.queues.look(queue, from)?;
        for seen in std::mem::take(&mut look.seen) {
            let Seen::OnDisk { chunk, messages } = seen else {
                look.seen.push(seen);
                continue;
            };
            let Some(mut records) = self.connections.disk.read(queue, &chunk) else {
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

    fn report_usage(&mut self, context: &ShardContext) {
        if let Disk::Spill(spill, _) = &mut self.connections.disk {
            spill.release(&self.queues.take_releases());
        }
        context.body_cache().report(self.slot, &mut self.queues);
    }

    fn dispatch(&mut self, context: &ShardContext) {
        self.connections.dispatch(context, self.slot, &mut self.effects);
    }
}
