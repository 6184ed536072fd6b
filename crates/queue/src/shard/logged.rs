//! The steps of a durable shard's turn. Its task logs the shard's decisions, and applies them when they are committed.

use std::iter;

use super::{Entry, OP_ALLOWANCE, Shard, Work};
use crate::early::Aliases;
use crate::host::Pause;
use crate::{
    Admission, Annotations, Attempts, Batch, Chunk, ConsumerId, Effect, FailoverTimeouts, Intervals, Journal, Machine,
    Message, Op, Origin, Outcome, QueueId, Reserved, Sequence, Settings, Stamp,
};

/// A committed message that is about to be enqueued.
#[derive(Debug)]
pub struct CommittedMessage<'a> {
    /// Its queues.
    pub targets: &'a [QueueId],
    /// The message.
    pub message: Message,
    /// Its enqueue time, TTL and priority.
    pub stamp: Stamp,
    /// Its location.
    pub chunk: Chunk,
    /// Whether the cache has room for its body.
    pub may_cache: bool,
    /// Whether a full queue may deliver, to make room for it.
    pub may_deliver: bool,
    /// Identifies it among the messages that [`Shard::propose`] has recorded.
    pub origin: Origin,
}

/// What became of a [`CommittedMessage`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Taken {
    /// The number of queues that retain its bytes on disk.
    pub queues: u64,
    /// A full queue has rejected it.
    pub refused: bool,
}

impl Shard {
    /// Whether a turn for these queues and the pending ones reads nothing from disk and continues no long work.
    pub fn is_in_memory(&self, queues: impl Iterator<Item = QueueId>) -> bool {
        let is_cached = |Entry { machine, .. }: &Entry| {
            machine.uncached() == 0 && machine.is_prepared() && !machine.is_indexing_groups()
        };
        self.paused.is_empty()
            && self
                .dirty
                .iter()
                .copied()
                .chain(queues)
                .all(|queue| self.queues.get(&queue).map(Box::as_ref).is_none_or(is_cached))
    }

    /// Adds a queue that does not exist.
    pub fn restore(&mut self, queue: QueueId, machine: Machine) {
        self.queues.insert(queue, Box::new(Entry::new(machine)));
    }

    /// The queues.
    pub fn queues(&self) -> impl Iterator<Item = (QueueId, &Machine)> {
        self.queues.iter().map(|(&queue, entry)| (queue, &entry.machine))
    }

    /// One of the queues.
    pub fn queue_mut(&mut self, queue: QueueId) -> Option<&mut Machine> {
        self.queues.get_mut(&queue).map(|entry| &mut entry.machine)
    }

    /// Settles deliveries at once; their removal waits in the journal. Returns whether any of the messages is uncommitted, so that its
    /// removal reaches the journal only with its commit.
    pub fn settle(&mut self, queue: QueueId, consumer: ConsumerId, sequences: &Intervals, outcome: Outcome) -> bool {
        let Some(Entry { machine, .. }) = self.queues.get_mut(&queue).map(Box::as_mut) else { return false };
        machine.set_now(self.work.now);
        let early = machine.early.is_some().then(|| machine.settle_early(consumer, sequences, outcome));
        machine.settle(consumer, early.as_ref().map_or(sequences, |(resolved, _)| resolved), outcome);
        self.look_at(queue);
        early.is_some_and(|(_, is_uncommitted)| is_uncommitted)
    }

    /// Sets the leader's term, which distinguishes its early deliveries from those of other leaders.
    pub fn set_term(&mut self, term: u64) {
        self.aliases = Aliases::of_term(term);
    }

    /// Offers the messages of a batch that is being proposed to the queues that deliver before the sync. From the first call on, it
    /// must see every batch with messages, in log order. `default` applies to queues whose settings do not decide.
    pub fn propose(&mut self, (run, number): (u64, u64), batch: &Batch, default: bool) {
        let enqueues =
            batch.ops.iter().filter_map(|op| if let Op::Enqueue(enqueue) = op { Some(enqueue) } else { None });
        for (position, enqueue) in enqueues.enumerate() {
            let message = enqueue.message.resolve(&batch.buffers).expect("a message lies in its batch's buffers");
            let ttl_ms = Some(enqueue.ttl_ms).filter(|&ttl_ms| ttl_ms != Stamp::NO_TTL);
            for &queue in enqueue.targets.as_slice().iter().filter(|queue| !queue.is_stream()) {
                let Some(entry) = self.queues.get_mut(&queue) else { continue };
                entry.machine.propose((run, number, position), &message, self.work.now, ttl_ms, default);
                if entry.machine.can_deliver_early() {
                    entry.mark_dirty(queue, &mut self.dirty);
                }
            }
        }
    }

    /// Adds annotations to messages at once, and records them in the journal.
    pub fn annotate(&mut self, queue: QueueId, sequences: &Intervals, annotations: &Annotations, until_ms: u64) {
        if let Some(entry) = self.queues.get_mut(&queue) {
            entry.machine.annotate(sequences, annotations, until_ms);
            if entry.machine.settings().durable {
                self.journaled.push(queue);
            }
        }
    }

    /// Applies an op other than an enqueue or a settlement.
    pub fn execute<A: Admission>(&mut self, connection: u64, op: Op, admission: &mut A, effects: &mut Vec<Effect>) {
        self.command(connection, op, admission, effects);
    }

    /// Executes an op that was postponed when its queue's next message had the number `at`. Its client may have timed out since, so a
    /// purge keeps the messages from that one on, and a deletion with `if_unused` fails if there are any.
    pub fn execute_postponed<A: Admission>(
        &mut self,
        connection: u64,
        (op, at): (Op, Option<Sequence>),
        admission: &mut A,
        effects: &mut Vec<Effect>,
    ) {
        self.postponed_at = at;
        self.command(connection, op, admission, effects);
        self.postponed_at = None;
    }

    /// Appends a committed message to its queues.
    pub fn enqueue_logged<A: Admission>(
        &mut self,
        logged: CommittedMessage<'_>,
        admission: &mut A,
        effects: &mut Vec<Effect>,
    ) -> Taken {
        let CommittedMessage { targets, message, stamp, chunk, may_cache, may_deliver, origin } = logged;
        let Self { queues, work, dirty, ended, rejects_nothing, journaled, .. } = self;
        let mut taken = Taken::default();
        for (&queue, message) in targets.iter().zip(iter::repeat_n(message, targets.len())) {
            let Some(entry) = queues.get_mut(&queue) else {
                if let Some(machine) = ended.as_mut().and_then(|ended| ended.get_mut(&queue)) {
                    machine.enqueue_stored(chunk);
                    taken.queues += 1;
                }
                continue;
            };
            taken.queues += 1;
            let is_delivered = entry.machine.is_delivered_early(origin);
            let refused = match may_deliver {
                _ if *rejects_nothing || is_delivered => false,
                true => entry.refuses(&message, work, admission, effects),
                false => entry.machine.is_full_for(&message),
            };
            let machine = &mut entry.machine;
            if refused {
                machine.refuse(message, stamp, Some(chunk), work.now);
            } else {
                machine.enqueue_committed(message, stamp, chunk, may_cache || is_delivered, work.now);
            }
            if machine.early.is_some() {
                machine.commit_early(origin, Sequence(machine.next_sequence().0 - 1));
                journaled.push(queue);
            }
            taken.refused |= refused;
            entry.mark_dirty(queue, dirty);
        }
        taken
    }

    /// Sets whether full queues accept the next logged messages.
    pub fn set_rejects_nothing(&mut self, rejects_nothing: bool) {
        self.rejects_nothing = rejects_nothing;
    }

    /// Sets the attempts of restored messages: those of the queue from `first` on. Only the leader calls this.
    pub fn restore_attempts(&mut self, queue: QueueId, first: Sequence, attempts: Attempts) {
        if let Some(machine) = self.queue_mut(queue) {
            machine.restore_attempts(first, attempts);
            self.look_at(queue);
        }
    }

    /// Applies a committed removal.
    pub fn remove(&mut self, queue: QueueId, sequences: &Intervals) {
        if let Some(entry) = self.queues.get_mut(&queue) {
            entry.machine.remove(sequences, &mut self.work.releases);
            self.mark(queue);
        } else if let Some(machine) = self.ended.as_mut().and_then(|ended| ended.get_mut(&queue)) {
            machine.remove(sequences, &mut self.work.releases);
        }
    }

    /// Whether the queue's reservation covers all of its messages.
    #[must_use]
    pub fn may_hand_out_all(&self, queue: QueueId) -> bool {
        self.queues.get(&queue).is_none_or(|entry| entry.machine.may_hand_out_all())
    }

    /// Whether an op has to wait. The task retries it after each commit and each timer.
    pub fn must_wait<A: Admission>(&mut self, op: &Op, admission: &mut A, effects: &mut Vec<Effect>) -> bool {
        match *op {
            Op::Get { queue, holder, .. } => {
                !admission.may_get(holder.connection) || self.get_must_wait(queue, admission, effects)
            }
            _ if self.depends_on_reports(op) => true,
            Op::Delete { queue, if_unused, if_empty, token: Some(_) } => {
                if let Some(machine) = self.queue_mut(queue).filter(|_| !if_unused && !if_empty) {
                    // The deletion also removes a late node's messages. The expired ones are dead-lettered first.
                    machine.reservation.awaits_reports = false;
                }
                self.deletion_must_wait(queue, admission, effects)
            }
            Op::Count { queue, .. } => self.count_must_wait(queue, admission, effects),
            _ => false,
        }
    }

    /// Counts a request as a use of its queue before the request runs. The queue could otherwise be deleted as unused while it waits.
    pub fn note_request(&mut self, op: &Op) {
        let (Op::Attach { queue, .. } | Op::Get { queue, .. } | Op::Declared { queue, .. }) = *op else { return };
        let (latest, timeouts) = (self.work.latest(), self.failover_timeouts);
        let Some(machine) = self.queue_mut(queue).filter(|machine| machine.may_be_abandoned()) else { return };
        match op {
            Op::Declared { .. } => machine.declared(latest),
            _ => machine.used(latest),
        }
        if let (Op::Attach { .. }, Some(upkeep)) = (op, &mut machine.upkeep) {
            // A new consumer cancels a postponed auto-delete.
            upkeep.consumers_return_ms = Some(timeouts.consumers_return_ms);
        }
        self.look_at(queue);
    }

    /// Whether a late node's report can change what this op deletes or cancels.
    fn depends_on_reports(&self, op: &Op) -> bool {
        let late = |queue| self.queue(queue).filter(|machine| machine.reservation.awaits_reports);
        match *op {
            Op::Purge { queue, .. } => late(queue).is_some_and(Machine::may_have_late_holders),
            Op::Attach { queue, spec, .. } if spec.exclusive => late(queue).is_some_and(|it| it.consumers.len() == 0),
            Op::Delete { queue, if_unused: true, token: Some(_), .. } => {
                late(queue).is_some_and(|it| it.consumers.len() == 0)
            }
            _ => false,
        }
    }

    /// Some nodes have not reported their consumers and unacknowledged messages to this leader. Until [`Self::end_reports`], no
    /// queue is deleted as unused, and no purge or limit removes messages that they may hold. A new leader calls it before [`Self::begin`].
    pub fn await_reports(&mut self) {
        self.queues.values_mut().for_each(|entry| entry.machine.reservation.awaits_reports = true);
    }

    /// Sets for how long clients have been able to use the queues. No queue expires directly after an outage.
    pub fn set_available_for(&mut self, duration_ms: u64) {
        self.outage_end_ms = self.work.latest().checked_sub(duration_ms);
    }

    /// Every node has reported or is considered dead.
    pub fn end_reports(&mut self) {
        for (&queue, entry) in &mut self.queues {
            if entry.machine.end_reports(self.work.latest(), self.failover_timeouts) {
                entry.mark_dirty(queue, &mut self.dirty);
            }
        }
    }

    /// If a queue can hold ready messages back, its count does not show whether a delivery is about to follow. The count therefore
    /// follows the deliveries that wait for the log. An AMQP 1.0 drain relies on that.
    fn count_must_wait<A: Admission>(&mut self, queue: QueueId, admission: &mut A, effects: &mut Vec<Effect>) -> bool {
        if self.queue(queue).is_none_or(|machine| machine.dispatcher.is_none()) {
            return false;
        }
        self.look_after(queue, admission, effects);
        self.look_at(queue);
        self.queue(queue).is_some_and(Machine::awaits_log)
    }

    /// A requested deletion waits until the messages that were rejected or have expired before it are dead-lettered.
    fn deletion_must_wait<A: Admission>(
        &mut self,
        queue: QueueId,
        admission: &mut A,
        effects: &mut Vec<Effect>,
    ) -> bool {
        self.look_after(queue, admission, effects);
        let now = self.work.now;
        let must_wait = self.queue_mut(queue).is_some_and(|machine| machine.delays_deletion(now));
        self.look_at(queue);
        must_wait
    }

    /// A `basic.get` waits if its message is not reserved or is unreadable, if its queue has not finished other work, or if the turn
    /// has reached its limit of replies.
    fn get_must_wait<A: Admission>(&mut self, queue: QueueId, admission: &mut A, effects: &mut Vec<Effect>) -> bool {
        if self.is_get_limit_reached() && self.queues.contains_key(&queue) {
            self.pause(queue, Pause::SliceOver);
            return true;
        }
        if !self.may_hand_out_all(queue) {
            self.look_after(queue, admission, effects);
        }
        let Some(entry) = self.queues.get_mut(&queue) else { return false };
        // The consumers are served first, and could take the last reserved message.
        if entry.is_paused && !entry.machine.may_hand_out_all() && entry.machine.consumers.next().is_some() {
            self.look_at(queue);
            return true;
        }
        let (machine, mut cx) = entry.with_context(&mut self.work, OP_ALLOWANCE, admission);
        machine.set_now(cx.now);
        let result = machine.load_head(&mut cx).map(|()| machine.must_wait());
        self.look_at(queue);
        result.inspect_err(|&pause| self.pause(queue, pause)).unwrap_or(true)
    }

    /// Applies a committed reservation: the messages below `up_to` may be delivered. Zero cancels the earlier reservations.
    pub fn note_handed_out(&mut self, queue: QueueId, up_to: Sequence) {
        if let Some(machine) = self.queue_mut(queue) {
            machine.note_handed_out(up_to);
            self.mark(queue);
        }
    }

    /// Applies the reservation of a queue's journal.
    pub fn note_reserved(&mut self, queue: QueueId, reserved: &Reserved) {
        reserved.said().for_each(|up_to| self.note_handed_out(queue, up_to));
    }

    /// Lets the queues deliver without reservations, because the log accepts no more entries.
    pub fn hand_out_freely(&mut self) {
        for (&queue, entry) in &mut self.queues {
            entry.machine.hand_out_freely();
            entry.mark_dirty(queue, &mut self.dirty);
        }
    }

    /// Reduces the reservations to what was delivered, at a graceful shutdown.
    pub fn end_to_hand_out(&mut self) {
        for (&queue, entry) in &mut self.queues {
            entry.machine.end_to_hand_out();
            self.journaled.push(queue);
        }
    }

    /// Takes the journals that are not empty.
    pub fn take_journals(&mut self, mut each: impl FnMut(QueueId, Journal)) {
        let mut journaled = std::mem::take(&mut self.journaled);
        for queue in journaled.drain(..) {
            let ended = self.ended.as_mut().and_then(|ended| ended.get_mut(&queue));
            if let Some(machine) = self.queues.get_mut(&queue).map(|entry| &mut entry.machine).or(ended) {
                let journal = machine.take_journal();
                if journal != Journal::default() {
                    each(queue, journal);
                }
            }
        }
        self.journaled = journaled;
    }

    // ---- replicas -------------------------------------------------------------------------------------------------------

    /// Reduces every queue to its replicated state and gives it new settings. A replica does this when it gains or loses leadership.
    pub fn reset(&mut self, mut settings: impl FnMut(QueueId) -> Settings) {
        self.revive_ended();
        let (mut queues, work) = (std::mem::take(&mut self.queues), std::mem::take(&mut self.work));
        for (&queue, entry) in &mut queues {
            entry.machine.reset(settings(queue));
            // The backlog is not fresh, or adopted consumers would receive its expired messages.
            entry.machine.end_turn();
            (entry.dirty, entry.is_paused, entry.is_unreadable) = (false, false, false);
            (entry.timer, entry.counted_bodies) = (None, 0);
        }
        *self = Self { queues, work: Work { letter_bytes: 0, step_ms: 0, ..work }, ..Self::default() };
    }

    /// Sets the timeouts that [`Shard::begin`] applies.
    pub fn set_failover_timeouts(&mut self, timeouts: FailoverTimeouts) {
        self.failover_timeouts = timeouts;
    }

    /// Keeps deleted queues until the log drops them, because the leader may be replaced before that. Clients cannot use such a queue,
    /// but committed entries apply to it as on every replica.
    pub fn keep_ended(&mut self) {
        self.ended.get_or_insert_default();
    }

    /// The queues in the log, including deleted ones that it has not dropped.
    pub fn logged_queues(&self) -> impl Iterator<Item = (QueueId, &Machine)> {
        let ended = self.ended.iter().flatten().map(|(&queue, machine)| (queue, machine));
        self.queues().chain(ended)
    }

    /// One of [`Self::logged_queues`].
    #[must_use]
    pub fn logged_queue(&self, queue: QueueId) -> Option<&Machine> {
        self.queue(queue).or_else(|| self.ended.as_ref()?.get(&queue))
    }

    /// Whether the queue is deleted and the log has not dropped it.
    #[must_use]
    pub fn is_ended(&self, queue: QueueId) -> bool {
        self.ended.as_ref().is_some_and(|ended| ended.contains_key(&queue))
    }

    /// Restores the deleted queues that the log has not dropped.
    pub fn revive_ended(&mut self) {
        for (queue, machine) in self.ended.take().into_iter().flatten() {
            self.restore(queue, machine);
        }
    }

    /// Applies a committed use or deletion. A deleted queue stays in the log until its record is removed from the metadata. A leader
    /// keeps its own later uses.
    pub fn commit_use(&mut self, queue: QueueId, until_ms: u64, is_leader: bool) {
        let ended = self.ended.as_mut().and_then(|ended| ended.get_mut(&queue));
        let Some(machine) = self.queues.get_mut(&queue).map(|entry| &mut entry.machine).or(ended) else { return };
        let own_ms = machine.used_until_ms();
        machine.note_use(until_ms);
        if is_leader && until_ms != Journal::DELETED {
            machine.need_upkeep().used_until_ms = own_ms;
        }
    }

    /// Ends a queue whose record is no longer in the metadata. [`Self::keep_ended`] keeps it until its drop is committed.
    pub fn end_queue(&mut self, queue: QueueId) {
        self.drop_queue(queue, &mut Vec::new());
    }

    /// Ends the queues whose deletion an earlier leader has committed.
    pub fn end_deleted(&mut self, effects: &mut Vec<Effect>) {
        let deleted = self.queues().filter(|(_, machine)| machine.used_until_ms() == Journal::DELETED);
        for queue in deleted.map(|(queue, _)| queue).collect::<Vec<_>>() {
            self.drop_queue(queue, effects);
        }
    }

    /// Replaces the settings of a queue without applying the old ones once more.
    pub fn reconfigure(&mut self, queue: QueueId, settings: Settings) {
        let time = (self.work.now, self.work.latest());
        if let Some(machine) = self.queue_mut(queue).filter(|machine| *machine.settings() != settings) {
            machine.configure(settings, time);
            self.look_at(queue);
        }
    }

    /// Applies the committed drop of a queue.
    pub fn drop_logged(&mut self, queue: QueueId) {
        let kept = self.ended.take();
        self.drop_queue(queue, &mut Vec::new());
        self.ended = kept;
        if let Some(machine) = self.ended.as_mut().and_then(|ended| ended.remove(&queue)) {
            self.work.releases.extend(machine.claims());
            self.work.free(machine.slots.len(), Box::new(machine));
        }
        if let Some(ended) = self.ended.as_mut().filter(|ended| ended.capacity() > 8 * (ended.len() + 16)) {
            ended.shrink_to(2 * ended.len());
        }
    }

    /// Settles letters that the next log entry moves to other queues of the shard. The mover of `connection` may have picked them.
    /// Returns `false` if one was settled before, or another mover holds it.
    pub fn move_on(&mut self, connection: u64, queue: QueueId, sequences: &Intervals) -> bool {
        let Some(machine) = self.queue_mut(queue) else { return false };
        machine.settle_held(ConsumerId::mover(connection), sequences, Outcome::Requeue);
        sequences.iter().all(|sequence| machine.take_letter(sequence))
    }

    /// Whether any of these messages is in the queue and is not settled.
    #[must_use]
    pub fn contains_any(&self, queue: QueueId, sequences: &Intervals) -> bool {
        self.queue(queue).is_some_and(|machine| sequences.iter().any(|sequence| machine.contains(sequence)))
    }

    /// Records a use of the queue.
    pub(crate) fn used(&mut self, queue: QueueId) {
        let latest = self.work.latest();
        if let Some(machine) = self.queue_mut(queue) {
            machine.used(latest);
        }
    }

    /// Schedules a queue that may have something to deliver or to log.
    pub(crate) fn look_at(&mut self, queue: QueueId) {
        self.journaled.push(queue);
        self.mark(queue);
    }
}
