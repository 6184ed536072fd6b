//! The queues of one shard, and the ops on them.

use std::collections::BTreeSet;
use std::iter;

use bytes::Bytes;
use rustc_hash::FxHashMap;

use self::lag::Lag;
use self::service::OP_ALLOWANCE;
use crate::early::Aliases;
use crate::host::{Budgets, Context, Slice};
use crate::usage::NODE_STOP_MS;
use crate::{
    Activity, Admission, Batch, Departure, Effect, Enqueue, FailedLetter, FailoverTimeouts, Garbage, Machine, Message,
    Op, Outcome, QueueId, Release, Reply, Sequence, Stamp, Token,
};

mod lag;
mod logged;
mod service;
mod usage;

pub use logged::{CommittedMessage, Taken};

/// The allowance of work that an op needs to be finished before it takes effect.
const UNLIMITED: u32 = u32::MAX;

/// The remains of a purged or deleted queue are freed within the turn if it had at most this many indexed messages.
const FREE_AT_ONCE: usize = 16 * 1024;

/// The replies to `basic.get` after which a turn serves no further one. Their bodies can leave memory only after the turn.
const GET_BYTES_PER_TURN: usize = 4 << 20;

/// The queues of a shard.
#[derive(Debug, Default)]
pub struct Shard {
    /// An entry is large, and more than half of the table can be empty.
    queues: FxHashMap<QueueId, Box<Entry>>,
    /// Queues that may have work in this turn. An existing queue is here or in `in_turn` exactly if its entry is `dirty`.
    dirty: Vec<QueueId>,
    /// Queues that continue after those in `dirty`.
    in_turn: Vec<QueueId>,
    /// Queues that continue in the next turn. An existing queue is here exactly if its entry `is_paused`.
    paused: Vec<QueueId>,
    lag: Lag,
    /// Includes all durable queues whose journal is not empty, some more than once.
    journaled: Vec<QueueId>,
    work: Work,
    /// The `timer` of each entry that has one.
    timers: BTreeSet<(u64, QueueId)>,
    /// The sum of [`Entry::counted_bodies`].
    cached_bodies: u64,
    /// A lower bound of the times at which the cached bodies were cached.
    oldest_cached_ms: Option<u64>,
    /// The cutoff of an eviction that has not finished.
    evicting_before_ms: Option<u64>,
    /// Deleted queues whose deletion is not in the log yet. `None` if deleted queues are dropped at once.
    ended: Option<FxHashMap<QueueId, Machine>>,
    /// See [`Shard::set_rejects_nothing`].
    rejects_nothing: bool,
    /// Set only during [`Shard::execute_postponed`].
    postponed_at: Option<Sequence>,
    failover_timeouts: FailoverTimeouts,
    /// See [`Shard::set_available_for`].
    outage_end_ms: Option<u64>,
    /// See [`Shard::clock_ms`].
    clock_ms: u64,
    /// See [`Shard::limit_time`].
    time_limit_ms: Option<u64>,
    aliases: Aliases,
    /// The idempotent publishes that [`Shard::apply`] has accepted.
    publishes: crate::PublishIds,
}

/// What the queues share while they are served.
#[derive(Debug, Default)]
struct Work {
    /// The time of this turn in milliseconds since the Unix epoch. It never decreases.
    now: u64,
    /// How much later than `now` the true time can be. See [`Shard::set_time`].
    uncertainty_ms: u64,
    /// The distance between the last two time limits, while the time is limited. See [`Shard::limit_time`].
    step_ms: u64,
    slice: Slice,
    /// The length of the messages that `basic.get` has taken in this turn.
    get_bytes: usize,
    budgets: Budgets,
    /// Disk space that is no longer needed and has not been reported.
    releases: Vec<Release>,
    /// The sum of [`Machine::letter_bytes`] over the queues that are not deleted.
    letter_bytes: usize,
    /// See [`Shard::take_garbage`].
    garbage: Vec<Garbage>,
}

impl Work {
    /// The timestamp of a message or of a use in this turn.
    fn latest(&self) -> u64 {
        self.now + self.uncertainty_ms
    }

    /// Frees the remains of a queue that had this many indexed messages, or leaves that to the shard's task.
    fn free(&mut self, messages: usize, remains: Garbage) {
        if messages > FREE_AT_ONCE {
            self.garbage.push(remains);
        }
    }
}

#[derive(Debug)]
struct Entry {
    machine: Machine,
    dirty: bool,
    is_paused: bool,
    /// When the queue is served next if no op arrives.
    timer: Option<u64>,
    /// A read has failed, and `timer` is the retry at the latest.
    is_unreadable: bool,
    /// The number of cached bodies when the queue was last marked or served.
    counted_bodies: u64,
    /// The queue is deleted, and only sends its remaining dead letters. It is not durable.
    is_draining: bool,
    /// How often the queue is found without indexed messages.
    activity: Activity,
}

impl Entry {
    fn new(machine: Machine) -> Self {
        Self {
            machine,
            dirty: false,
            is_paused: false,
            timer: None,
            is_unreadable: false,
            counted_bodies: 0,
            is_draining: false,
            activity: Activity::default(),
        }
    }

    /// Frees the tables of an empty queue, unless it is busy. A fleet of devices has many queues that are rarely used.
    #[inline]
    fn shrink_if_idle(&mut self, now_ms: u64) {
        if self.machine.slots.is_empty() && self.activity.record(now_ms) {
            self.machine.shrink();
        }
    }

    #[inline]
    fn mark_dirty(&mut self, queue: QueueId, dirty: &mut Vec<QueueId>) {
        if !self.dirty {
            self.dirty = true;
            dirty.push(queue);
        }
    }

    #[inline]
    fn recount(&mut self, total: &mut u64) {
        let bodies = self.machine.bodies.len() as u64;
        *total = *total + bodies - std::mem::replace(&mut self.counted_bodies, bodies);
    }

    #[inline]
    fn with_context<'a, A>(
        &'a mut self,
        Work { now, slice, budgets, releases, letter_bytes, .. }: &'a mut Work,
        allowance: u32,
        host: &'a mut A,
    ) -> (&'a mut Machine, Context<'a, A>) {
        let is_unreadable = &mut self.is_unreadable;
        (
            &mut self.machine,
            Context { host, releases, slice, budgets, letter_bytes, allowance, now: *now, is_unreadable },
        )
    }

    /// Whether the queue rejects this message, after it has delivered what it can.
    #[inline(always)]
    fn refuses<A: Admission>(
        &mut self,
        message: &Message,
        work: &mut Work,
        host: &mut A,
        effects: &mut Vec<Effect>,
    ) -> bool {
        if self.machine.may_duplicate_removed(message, work.now) {
            let (machine, mut cx) = self.with_context(work, OP_ALLOWANCE, host);
            machine.remove_due(&mut cx, effects);
        }
        self.machine.is_full_for(message) && {
            let (machine, mut cx) = self.with_context(work, OP_ALLOWANCE, host);
            machine.refuses(message, &mut cx, effects)
        }
    }
}

impl Shard {
    /// A shard without queues.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// How many queues there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.queues.len()
    }

    /// Whether there is no queue.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// One of the queues.
    #[must_use]
    pub fn queue(&self, queue: QueueId) -> Option<&Machine> {
        self.queues.get(&queue).map(|entry| &entry.machine)
    }

    /// Makes this node, which started at `up_since_ms`, the leader of the restored queues. `after_start` means that no node has led
    /// them since then.
    pub fn begin(&mut self, now_ms: u64, up_since_ms: u64, after_start: bool) {
        self.set_now(now_ms);
        let queues: Vec<QueueId> = self.queues.keys().copied().collect();
        for queue in queues {
            self.queues.get_mut(&queue).expect("the key was listed above").machine.begin(
                (self.work.now, self.work.latest()),
                up_since_ms,
                after_start,
                self.failover_timeouts,
            );
            self.look_at(queue);
        }
    }

    // ---- ops --------------------------------------------------------------------------------------------------------

    /// Applies a batch to non-durable queues, in order. Deliveries wait for [`Shard::deliver`], so that many batches share them.
    pub fn apply<A: Admission>(&mut self, batch: Batch, admission: &mut A, effects: &mut Vec<Effect>) {
        let Batch { connection, number, ops, buffers, .. } = batch;
        let mut ops = ops.into_iter();
        while let Some(op) = ops.next() {
            match op {
                Op::Identify(identity) => {
                    let [Op::Enqueue(enqueue), ..] = ops.as_slice() else { continue };
                    if self.publishes.contains(identity.id) || !self.enqueue(enqueue, &buffers, admission, effects) {
                        self.publishes.record(identity);
                    } else if enqueue.publish != 0 {
                        effects.push(Effect::Rejected { connection, number, publish: enqueue.publish });
                    }
                    ops.next();
                }
                Op::Enqueue(enqueue) => {
                    if self.enqueue(&enqueue, &buffers, admission, effects) && enqueue.publish != 0 {
                        effects.push(Effect::Rejected { connection, number, publish: enqueue.publish });
                    }
                }
                Op::Settle { queue, consumer, outcome, sequences } => {
                    if let Some(entry) = self.queues.get_mut(&queue) {
                        entry.machine.set_now(self.work.now);
                        entry.machine.settle(consumer, &sequences, outcome);
                        self.mark(queue);
                    }
                }
                Op::Annotate { queue, sequences, annotations, until_ms } => {
                    self.annotate(queue, &sequences, &annotations, until_ms);
                }
                other => self.command(connection, other, admission, effects),
            }
        }
        effects.push(Effect::BatchDone { connection, number });
    }

    /// Whether a further `basic.get` should wait for the next turn.
    #[inline]
    #[must_use]
    pub fn is_get_limit_reached(&self) -> bool {
        self.work.get_bytes >= GET_BYTES_PER_TURN
    }

    /// Takes back letters in flight for a later retry.
    pub fn park_letters(&mut self, letters: Vec<FailedLetter>) {
        for FailedLetter { queue, sequence, accepted_by } in letters {
            let Some(Entry { machine, .. }) = self.queues.get_mut(&queue).map(Box::as_mut) else { continue };
            let before = machine.letter_bytes();
            machine.park_letter(sequence, accepted_by, self.work.now);
            self.work.letter_bytes -= before - machine.letter_bytes();
            // That also logs the removal of a purged letter.
            self.mark(queue);
        }
    }

    /// Ends all consumers of these connections and requeues their messages. It visits every queue, so it is only for connections
    /// that could not list what they held.
    pub fn forget_connections(&mut self, connections: &BTreeSet<u64>, effects: &mut Vec<Effect>) {
        self.forget_connections_if(connections, Departure::Client, effects, |_| true);
    }

    /// Like [`Self::forget_connections`], for the queues that `is_due` selects. It is called only for the queues that the connections use.
    /// In the other queues, a candidate for the single active consumer ends too, unless it is active and holds messages.
    pub fn forget_connections_if(
        &mut self,
        connections: &BTreeSet<u64>,
        departure: Departure,
        effects: &mut Vec<Effect>,
        mut is_due: impl FnMut(QueueId) -> bool,
    ) {
        if connections.is_empty() {
            return;
        }
        let queues: Vec<QueueId> = self.queues.keys().copied().collect();
        for queue in queues {
            let Some(entry) = self.queues.get_mut(&queue) else { continue };
            let machine = &mut entry.machine;
            machine.set_now(self.work.now);
            let mut was_consumer = false;
            let holders = machine.holders(|connection| connections.contains(&connection));
            if holders.is_empty() {
                continue;
            }
            if !is_due(queue) {
                // A disconnected consumer that became active would stop the queue. A higher priority can turn an idle active
                // consumer into a candidate again.
                if let Some(active) = machine.counts().active {
                    for holder in holders {
                        if holder != active || machine.holders.count(holder) == 0 {
                            machine.detach(holder, false);
                        }
                    }
                    self.mark(queue);
                }
                continue;
            }
            let outcome = if departure == Departure::Client { Outcome::Fail } else { Outcome::Requeue };
            for holder in holders {
                was_consumer |= machine.detach_with(holder, Some(outcome));
            }
            self.after_detachment(queue, was_consumer, departure, effects);
        }
    }

    /// Returns whether a full queue has rejected the message.
    #[inline(always)]
    fn enqueue<A: Admission>(
        &mut self,
        enqueue: &Enqueue,
        buffers: &[Bytes],
        admission: &mut A,
        effects: &mut Vec<Effect>,
    ) -> bool {
        // The batch was built or validated by this node.
        let message = enqueue.message.resolve(buffers).expect("a message lies in its batch's buffers");
        let stamp = Stamp { enqueued_at_ms: self.work.latest(), ttl_ms: enqueue.ttl_ms, priority: enqueue.priority };
        let Self { queues, work, dirty, .. } = self;
        let targets = enqueue.targets.as_slice();
        let mut refused = false;
        for (&queue, message) in targets.iter().zip(iter::repeat_n(message, targets.len())) {
            let Some(entry) = queues.get_mut(&queue).filter(|entry| !entry.is_draining) else { continue };
            if entry.refuses(&message, work, admission, effects) {
                refused = true;
                entry.machine.refuse(message, stamp, None, work.now);
            } else {
                entry.machine.enqueue(message, stamp, work.now);
            }
            entry.mark_dirty(queue, dirty);
        }
        refused
    }

    /// Applies an op other than an enqueue or a settlement. The queue is served first, so that a count or a get sees what its
    /// consumers have left. The exception is a detachment that requeues and has no reply.
    fn command<A: Admission>(&mut self, connection: u64, op: Op, admission: &mut A, effects: &mut Vec<Effect>) {
        let answer = |token: Option<Token>, reply: Reply, effects: &mut Vec<Effect>| {
            if let Some(token) = token {
                effects.push(Effect::Reply { connection, token, reply });
            }
        };
        if let Op::Abandon = op {
            return self.forget_connections(&[connection].into(), effects);
        }
        if let Op::Create { queue, settings } = op {
            let latest = self.work.latest();
            self.queues.entry(queue).or_insert_with(|| {
                let mut machine = Machine::new(queue, settings);
                machine.used(latest);
                Box::new(Entry::new(machine))
            });
            return self.mark(queue);
        }
        let (queue, token) = match &op {
            Op::Delete { queue, token, .. }
            | Op::Purge { queue, token }
            | Op::Attach { queue, token, .. }
            | Op::Detach { queue, token, .. } => (*queue, *token),
            Op::Count { queue, token }
            | Op::Declared { queue, token }
            | Op::Get { queue, token, .. }
            | Op::Pick { queue, token, .. } => (*queue, Some(*token)),
            Op::Resume { queue, .. } | Op::Configure { queue, .. } | Op::DeadLetterDone { queue, .. } => (*queue, None),
            Op::Restore { .. } | Op::Identify(_) => return,
            Op::Enqueue(_) | Op::Settle { .. } | Op::Annotate { .. } | Op::Create { .. } | Op::Abandon => {
                unreachable!("the operation was handled above")
            }
        };
        // A closing channel or connection detaches its consumers one by one. If the queue were served in between, each consumer would
        // receive the messages of the previous one, and one close would count as many failed deliveries.
        let exists = if matches!(op, Op::Detach { requeue: true, token: None, .. }) {
            self.queues.contains_key(&queue)
        } else {
            self.look_after(queue, admission, effects)
        };
        if !exists {
            if let Op::Attach { consumer, .. } | Op::Detach { consumer, .. } = op {
                admission.consumer_ended(consumer);
            }
            return answer(token, Reply::Gone, effects);
        }
        let (now, latest) = (self.work.now, self.work.latest());
        let entry = self.queues.get_mut(&queue).expect("the entry was checked above");
        if entry.is_draining {
            let Op::DeadLetterDone { .. } = op else { return answer(token, Reply::Gone, effects) };
            entry.machine.extend_drain(now);
        }
        let first_newer = self.postponed_at.filter(|&at| at < entry.machine.next_sequence());
        let departure = match op {
            Op::Detach { .. } => admission.departure(connection),
            _ => Departure::Client,
        };
        let (machine, mut cx) = entry.with_context(&mut self.work, UNLIMITED, admission);
        if machine.settings().durable {
            self.journaled.push(queue);
        }
        match op {
            Op::Count { .. } => answer(token, Reply::Counts(machine.counts()), effects),
            Op::Declared { .. } => {
                machine.declared(latest);
                answer(token, Reply::Counts(machine.counts()), effects);
                self.mark(queue);
            }
            Op::Configure { settings, .. } => {
                machine.configure(settings, (now, latest));
                self.mark(queue);
            }
            Op::DeadLetterDone { sequences, .. } => {
                let before = machine.letter_bytes();
                machine.posted(&sequences);
                *cx.letter_bytes -= before - machine.letter_bytes();
                self.mark(queue);
            }
            Op::Purge { .. } => {
                // It reads nothing, so it cannot pause.
                let _ = machine.prepare_states(&mut cx);
                let messages = machine.counts().ready + machine.delayed();
                let indexed = machine.slots.len();
                let remains: Garbage = match first_newer {
                    Some(end) => {
                        machine.purge_below(end);
                        Box::new(())
                    }
                    None => machine.purge(),
                };
                let end = first_newer.unwrap_or(machine.next_sequence());
                machine.purge_letters(end);
                answer(token, Reply::Purged(messages - machine.counts().ready - machine.delayed()), effects);
                self.work.free(indexed, remains);
                self.mark(queue);
            }
            Op::Get { holder, no_ack, .. } => {
                machine.used(latest);
                // An unreadable queue appears empty to a client that cannot wait.
                let mut result = machine.load_head(&mut cx);
                let mut got = machine.get(holder, no_ack);
                if let Some(got) = &mut got {
                    cx.host.count_get(holder.connection, got.message.len());
                    // Expired messages that have become the head do not count as remaining.
                    cx.allowance = OP_ALLOWANCE;
                    result = machine.expire(false, &mut cx);
                    got.remaining = machine.counts().ready;
                }
                self.work.get_bytes += got.as_ref().map_or(0, |got| got.message.len());
                answer(token, Reply::Get(got), effects);
                if let Err(pause) = result {
                    self.pause(queue, pause);
                }
                self.mark(queue);
            }
            Op::Pick { mover, sequences, .. } => {
                let result = machine.load_to_pick(&sequences, &mut cx);
                answer(token, Reply::Picked(machine.pick(mover, &sequences)), effects);
                if let Err(pause) = result {
                    self.pause(queue, pause);
                }
                self.mark(queue);
            }
            Op::Attach { consumer, spec, .. } => {
                let attached = machine.attach(consumer, spec);
                machine.used(latest);
                let reply = attached.map_or(Reply::InUse, |arrival| Reply::Attached { arrival });
                if matches!(reply, Reply::InUse) {
                    cx.host.consumer_ended(consumer);
                }
                answer(token, reply, effects);
                self.mark(queue);
            }
            Op::Detach { consumer, requeue, is_bulk_close, .. } => {
                let has_failed = departure == Departure::Client && !is_bulk_close;
                let outcome = if has_failed { Outcome::Fail } else { Outcome::Requeue };
                machine.set_now(now);
                let was_consumer = machine.detach_with(consumer, requeue.then_some(outcome));
                cx.host.consumer_ended(consumer);
                self.after_detachment(queue, was_consumer, departure, effects);
                answer(token, Reply::Detached, effects);
            }
            Op::Resume { consumer, .. } => {
                machine.resume(consumer);
                self.mark(queue);
            }
            Op::Restore { .. } | Op::Identify(_) => {}
            Op::Delete { if_unused, if_empty, .. } => {
                let (counts, delayed) = (machine.counts(), machine.delayed());
                // As in RabbitMQ, a plain classic queue is empty if it has only unacknowledged messages.
                let unacked = machine.settings().rule(|limits| limits.tracks_returns.then_some(counts.unacked));
                let messages = counts.ready + delayed + unacked.unwrap_or(0);
                if if_unused && (counts.consumers > 0 || first_newer.is_some()) {
                    answer(token, Reply::InUse, effects);
                } else if if_empty && (messages > 0 || machine.has_unsent_letters()) {
                    answer(token, Reply::NotEmpty, effects);
                } else {
                    let consumers: Vec<_> = machine.consumers().collect();
                    self.delete(queue, effects);
                    answer(token, Reply::Deleted(counts.ready + delayed), effects);
                    effects.extend(consumers.into_iter().map(|consumer| Effect::CancelConsumer { consumer }));
                }
            }
            Op::Enqueue(_) | Op::Settle { .. } | Op::Annotate { .. } | Op::Create { .. } | Op::Abandon => {
                unreachable!("the operation was handled above")
            }
        }
    }

    /// Records the last use of a queue by a consumer or holder that has ended. Deletes an unused auto-delete queue, unless it is durable
    /// and the consumer's node stops.
    fn after_detachment(
        &mut self,
        queue: QueueId,
        was_consumer: bool,
        departure: Departure,
        effects: &mut Vec<Effect>,
    ) {
        let Some(Entry { machine, .. }) = self.queues.get_mut(&queue).map(Box::as_mut) else { return };
        let latest = self.work.latest();
        machine.used(if departure == Departure::Client { latest } else { latest.saturating_add(NODE_STOP_MS) });
        let is_unused = was_consumer && machine.settings().auto_delete && machine.counts().consumers == 0;
        if is_unused && (departure == Departure::Client || !machine.settings().durable) {
            self.auto_delete(queue, effects);
        } else {
            // Without this record, the queue is deleted unless a consumer returns within the failover timeout.
            let counts = machine.counts();
            let has_messages = counts.ready + counts.unacked + counts.delayed > 0;
            if is_unused && (departure == Departure::ThisNodeStops || has_messages) {
                machine.log_use(latest);
                self.journaled.push(queue);
            }
            self.mark(queue);
        }
    }

    /// Deletes a queue whose last consumer has ended. A durable one waits for late nodes and for its letters, and is then abandoned.
    fn auto_delete(&mut self, queue: QueueId, effects: &mut Vec<Effect>) {
        let must_wait = |machine: &Machine| machine.reservation.awaits_reports || machine.may_have_letters();
        match self.queue_mut(queue).filter(|machine| machine.settings().durable && must_wait(machine)) {
            Some(machine) => {
                machine.need_upkeep().consumers_return_ms = Some(0);
                self.mark(queue);
            }
            None => self.delete(queue, effects),
        }
    }

    /// Deletes a queue. A non-durable one continues to send its letters, although clients no longer find it.
    fn delete(&mut self, queue: QueueId, effects: &mut Vec<Effect>) {
        let must_drain = |entry: &&mut Entry| !entry.machine.settings().durable && entry.machine.is_sending_letters();
        let Some(Entry { machine, is_draining, .. }) = self.queues.get_mut(&queue).map(Box::as_mut).filter(must_drain)
        else {
            return self.drop_queue(queue, effects);
        };
        *is_draining = true;
        Vec::from_iter(machine.consumers()).into_iter().for_each(|consumer| _ = machine.detach(consumer, false));
        machine.extend_drain(self.work.now);
        self.work.free(machine.slots.len(), machine.purge());
        self.mark(queue);
        effects.push(Effect::QueueGone { queue });
    }

    fn drop_queue(&mut self, queue: QueueId, effects: &mut Vec<Effect>) {
        if self.queues.get(&queue).is_none_or(|entry| !entry.is_draining) {
            effects.push(Effect::QueueGone { queue });
        }
        if let Some(mut entry) = self.queues.remove(&queue) {
            if let Some(deadline) = entry.timer {
                self.timers.remove(&(deadline, queue));
            }
            self.lag.remove(queue);
            self.cached_bodies -= entry.counted_bodies;
            self.work.letter_bytes -= entry.machine.take_letter_bytes();
            if let Some(ended) = &mut self.ended {
                entry.machine.cached_bytes = 0;
                self.work.free(entry.machine.bodies.len(), Box::new(std::mem::take(&mut entry.machine.bodies)));
                ended.insert(queue, entry.machine);
            } else {
                self.work.releases.extend(entry.machine.claims());
                self.work.free(entry.machine.slots.len(), Box::new(entry.machine));
            }
            if self.queues.capacity() > 8 * (self.queues.len() + 1) {
                self.queues.shrink_to(self.queues.len() * 2);
            }
        }
        // A follower never serves its dirty queues.
        if self.dirty.len() > 2 * self.queues.len() {
            self.dirty.retain(|queue| self.queues.contains_key(queue));
        }
    }
}

#[cfg(all(test, target_pointer_width = "64"))]
mod tests {
    use super::*;

    /// The next size class of the allocator costs each queue 256 bytes more.
    #[test]
    fn an_empty_queue_fits_into_1_kib() {
        assert!(size_of::<Entry>() <= 1024, "{} bytes", size_of::<Entry>());
    }
}
