//! The steps of which a shard with a log makes its turn: what is decided is logged first, or at the same time, and takes effect when it is there.

use std::iter;

use super::{Entry, MemoryChange, Shard};
use crate::early::Aliases;
use crate::{
    Admission, Annotations, Batch, Chunk, ConsumerId, Effect, FailoverTimeouts, Intervals, Journal, Locate, Machine,
    Message, Op, Origin, Outcome, Place, QueueId, Release, Reserved, Sequence, Settings, Stamp,
};

/// A message that is in the log, on its way into queues.
#[derive(Debug)]
pub struct CommittedMessage<'a> {
    /// Where it goes.
    pub targets: &'a [QueueId],
    /// The message.
    pub message: Message,
    /// What it said when it was published.
    pub stamp: Stamp,
    /// Where it lies.
    pub place: Place,
    /// Its entry.
    pub chunk: Chunk,
    /// Whether it may stay in memory.
    pub hot: bool,
    /// Whether a full queue may deliver, to make room for it.
    pub may_deliver: bool,
    /// Identifies it among the messages that [`Shard::propose`] has recorded.
    pub origin: Origin,
}

/// What became of a [`CommittedMessage`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Taken {
    /// How many queues hold its bytes on disk now.
    pub queues: u64,
    /// A queue was full and refused it.
    pub refused: bool,
}

impl Shard {
    /// Whether these queues, and all that have something to do, are in memory as a whole: a turn then reads nothing from the disk.
    pub fn is_in_memory(&self, mut queues: impl Iterator<Item = QueueId>) -> bool {
        let is_cold = |queue: &QueueId| self.queues.get(queue).is_some_and(|entry| entry.machine.is_cold());
        !self.dirty.iter().any(is_cold) && !queues.any(|queue| is_cold(&queue))
    }

    /// Makes a queue from a snapshot, or an empty one.
    pub fn restore(&mut self, queue: QueueId, machine: Machine) {
        self.queues.insert(queue, Entry::new(machine));
    }

    /// The queues.
    pub fn queues(&self) -> impl Iterator<Item = (QueueId, &Machine)> {
        self.queues.iter().map(|(&queue, entry)| (queue, &entry.machine))
    }

    /// One of the queues, for what only its own methods can do.
    pub fn queue_mut(&mut self, queue: QueueId) -> Option<&mut Machine> {
        self.queues.get_mut(&queue).map(|entry| &mut entry.machine)
    }

    /// Settles deliveries at once; their removal waits in the journal. Returns whether any of the messages is uncommitted, so that its
    /// removal reaches the journal only with its commit.
    pub fn settle(&mut self, queue: QueueId, consumer: ConsumerId, sequences: &Intervals, outcome: Outcome) -> bool {
        let Some(Entry { machine, .. }) = self.queues.get_mut(&queue) else { return false };
        machine.set_now(self.now);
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
                entry.machine.propose((run, number, position), &message, self.now, ttl_ms, default);
                if entry.machine.can_deliver_early() {
                    entry.mark_dirty(queue, &mut self.dirty);
                }
            }
        }
    }

    /// Adds annotations to messages at once; that waits in the journal, too.
    pub fn annotate(&mut self, queue: QueueId, sequences: &Intervals, annotations: &Annotations, until_ms: u64) {
        if let Some(entry) = self.queues.get_mut(&queue) {
            entry.machine.annotate(sequences, annotations, until_ms);
            if entry.machine.settings().durable {
                self.journaled.push(queue);
            }
        }
    }

    /// Carries out an op that is neither an enqueue nor a settle.
    pub fn execute<A: Admission>(&mut self, connection: u64, op: Op, admission: &mut A, effects: &mut Vec<Effect>) {
        self.command(connection, op, admission, effects);
    }

    /// Puts a message that is in the log into its queues: into memory, or (if it is not hot) only its place, unless somebody waits for
    /// it.
    pub fn enqueue_logged<A: Admission>(
        &mut self,
        logged: CommittedMessage<'_>,
        admission: &mut A,
        effects: &mut Vec<Effect>,
    ) -> Taken {
        let CommittedMessage { targets, message, stamp, place, chunk, hot, may_deliver, origin } = logged;
        let Self { queues, accounts, dirty, ended, is_restoring, journaled, .. } = self;
        let mut taken = Taken::default();
        for (&queue, message) in targets.iter().zip(iter::repeat_n(message, targets.len())) {
            let Some(entry) = queues.get_mut(&queue) else {
                if let Some(machine) = ended.as_mut().and_then(|ended| ended.get_mut(&queue)) {
                    let skip = machine.count_in_entry(chunk.file, chunk.offset);
                    machine.enqueue_cold(chunk, skip);
                    taken.queues += 1;
                }
                continue;
            };
            taken.queues += 1;
            let skip = entry.machine.count_in_entry(chunk.file, chunk.offset);
            let body_bytes = message.body_len() as u64;
            let is_delivered = entry.machine.is_delivered_early(origin);
            let refused = match may_deliver {
                _ if *is_restoring || is_delivered => false,
                true => entry.refuses(queue, body_bytes, admission, accounts, effects),
                false => entry.machine.is_full_for(body_bytes),
            };
            let machine = &mut entry.machine;
            let may_stay = !machine.is_cold() && (hot || is_delivered || machine.has_waiting_consumer());
            if refused || may_stay || machine.stands_out(&stamp) {
                accounts.memory.added += message.len() as u64;
                if refused {
                    machine.refuse(message, stamp, Some(place));
                } else {
                    machine.enqueue(message, stamp, Some(place));
                }
            } else {
                machine.enqueue_cold(chunk, skip);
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

    /// Sets whether the next logged messages come from a backup. A full queue accepts them, because messages that were unacknowledged
    /// at the time of the backup did not count towards its length limit.
    pub fn set_restoring(&mut self, is_restoring: bool) {
        self.is_restoring = is_restoring;
    }

    /// Takes messages out whose removal is in the log.
    pub fn remove(&mut self, queue: QueueId, sequences: &Intervals) {
        if let Some(entry) = self.queues.get_mut(&queue) {
            self.accounts.memory.removed += entry.machine.remove(sequences, &mut self.accounts.releases);
            self.mark(queue);
        } else if let Some(machine) = self.ended.as_mut().and_then(|ended| ended.get_mut(&queue)) {
            self.accounts.memory.removed += machine.remove(sequences, &mut self.accounts.releases);
        }
    }

    /// Whether whatever a queue has may be handed out.
    #[must_use]
    pub fn may_hand_out_all(&self, queue: QueueId) -> bool {
        self.queues.get(&queue).is_none_or(|entry| entry.machine.may_hand_out_all())
    }

    /// Whether this op asks for a message that may not be handed out yet, or cannot be read at present. Then the log is asked to say so, and the op has to
    /// wait: it is tried again after what the log has written, and when a timer is due.
    pub fn must_wait<A: Admission>(&mut self, op: &Op, admission: &mut A, effects: &mut Vec<Effect>) -> bool {
        let &Op::Get { queue, .. } = op else { return false };
        if let Some(entry) = self.queues.get_mut(&queue) {
            entry.bring_next(queue, admission, &mut self.accounts);
            if entry.is_unreadable {
                self.set_timer(queue, None);
                return true;
            }
        }
        if self.may_hand_out_all(queue) || !self.look_after(queue, admission, effects) {
            return false;
        }
        let entry = self.queues.get_mut(&queue).expect("the queue was accessed above");
        entry.bring_next(queue, admission, &mut self.accounts);
        self.journaled.push(queue);
        entry.machine.must_wait()
    }

    /// The log says that everything below may be handed out, or (0) that what it said before does not count any more.
    pub fn note_handed_out(&mut self, queue: QueueId, up_to: Sequence) {
        if let Some(machine) = self.queue_mut(queue) {
            machine.note_handed_out(up_to);
            self.mark(queue);
        }
    }

    /// The log says what a queue wanted it to say of how far messages are handed out.
    pub fn note_reserved(&mut self, queue: QueueId, reserved: &Reserved) {
        reserved.said().for_each(|up_to| self.note_handed_out(queue, up_to));
    }

    /// The log will never say anything again: consumers go on without it.
    pub fn hand_out_freely(&mut self) {
        for (&queue, entry) in &mut self.queues {
            entry.machine.hand_out_freely();
            entry.mark_dirty(queue, &mut self.dirty);
        }
    }

    /// No client gets anything any more: the log is to say what was handed out.
    pub fn end_to_hand_out(&mut self) {
        for (&queue, entry) in &mut self.queues {
            entry.machine.end_to_hand_out();
            self.journaled.push(queue);
        }
    }

    /// What the durable queues want in the log since the last call.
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

    /// Bytes on disk that are needed no more, since the last call.
    pub fn take_releases(&mut self) -> Vec<Release> {
        std::mem::take(&mut self.accounts.releases)
    }

    /// Memory taken and given back since the last call.
    pub fn take_memory_change(&mut self) -> MemoryChange {
        std::mem::take(&mut self.accounts.memory)
    }

    // ---- replicas -------------------------------------------------------------------------------------------------------

    /// Reduces every queue to its replicated state and gives it new settings. A replica does this when it gains or loses leadership.
    pub fn reset(&mut self, mut settings: impl FnMut(QueueId) -> Settings, locate: Locate) {
        self.revive_ended();
        let (mut queues, accounts) = (std::mem::take(&mut self.queues), std::mem::take(&mut self.accounts));
        for (&queue, entry) in &mut queues {
            entry.machine.reset(settings(queue), locate);
            (entry.dirty, entry.timer, entry.is_unreadable) = (false, None, false);
        }
        *self = Self { queues, accounts, ..Self::default() };
    }

    /// Sets the timeouts that [`Shard::begin`] applies.
    pub fn set_failover_timeouts(&mut self, timeouts: FailoverTimeouts) {
        self.failover_timeouts = timeouts;
    }

    /// From now on queues that end are kept until the log says that they are gone: a leader may lose its place before. No client finds them, but what the
    /// log says of them is done, as on all replicas.
    pub fn keep_ended(&mut self) {
        self.ended.get_or_insert_default();
    }

    /// The queues that the log has: also those that have ended here.
    pub fn logged_queues(&self) -> impl Iterator<Item = (QueueId, &Machine)> {
        let ended = self.ended.iter().flatten().map(|(&queue, machine)| (queue, machine));
        self.queues().chain(ended)
    }

    /// One of [`Self::logged_queues`].
    #[must_use]
    pub fn logged_queue(&self, queue: QueueId) -> Option<&Machine> {
        self.queue(queue).or_else(|| self.ended.as_ref()?.get(&queue))
    }

    /// Whether this queue has ended, and its end is not in the log yet.
    #[must_use]
    pub fn is_ended(&self, queue: QueueId) -> bool {
        self.ended.as_ref().is_some_and(|ended| ended.contains_key(&queue))
    }

    /// Queues whose end is not in the log are there again.
    pub fn revive_ended(&mut self) {
        for (queue, machine) in self.ended.take().into_iter().flatten() {
            self.restore(queue, machine);
        }
    }

    /// The deletion of a queue is committed. The queue stays in the log until its record is removed from the metadata.
    pub fn note_deleted(&mut self, queue: QueueId) {
        let ended = self.ended.as_mut().and_then(|ended| ended.get_mut(&queue));
        if let Some(machine) = self.queues.get_mut(&queue).map(|entry| &mut entry.machine).or(ended) {
            machine.note_use(Journal::DELETED);
        }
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
        let now = self.now;
        if let Some(machine) = self.queue_mut(queue).filter(|machine| *machine.settings() != settings) {
            machine.configure(settings, now);
            self.look_at(queue);
        }
    }

    /// A queue that the log says is gone.
    pub fn drop_logged(&mut self, queue: QueueId) {
        let kept = self.ended.take();
        self.drop_queue(queue, &mut Vec::new());
        self.ended = kept;
        if let Some(mut machine) = self.ended.as_mut().and_then(|ended| ended.remove(&queue)) {
            self.accounts.memory.removed += machine.forget_all(&mut self.accounts.releases);
        }
    }

    /// Messages of a queue go on to other queues of the shard, with the next entry of its log. Returns whether they are still there: they may have gone
    /// on before.
    pub fn move_on<A: Admission>(&mut self, queue: QueueId, sequences: &Intervals, admission: &mut A) -> bool {
        self.bring_back(queue, sequences, admission);
        let Some(machine) = self.queue_mut(queue) else { return false };
        sequences.iter().all(|sequence| machine.take_letter(sequence))
    }

    /// Brings back those of these messages that are on disk only.
    pub(crate) fn bring_back<A: Admission>(&mut self, queue: QueueId, sequences: &Intervals, admission: &mut A) {
        let Some(entry) = self.queues.get_mut(&queue) else { return };
        for sequence in sequences.iter() {
            // One that cannot be read now is delivered again later: nothing here says that somebody has it.
            if let Some(chunk) = entry.machine.chunk_with(sequence)
                && !entry.hold(queue, &chunk, admission, &mut self.accounts)
            {
                return self.set_timer(queue, None);
            }
        }
    }

    /// The queue is used.
    pub(crate) fn used(&mut self, queue: QueueId) {
        let now = self.now;
        if let Some(machine) = self.queue_mut(queue) {
            machine.used(now);
        }
    }

    /// The queue may have something to deliver or to log.
    pub(crate) fn look_at(&mut self, queue: QueueId) {
        self.journaled.push(queue);
        self.mark(queue);
    }
}
