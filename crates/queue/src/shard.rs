//! Many queues and the ops on them: what one shard task owns.

use std::collections::BTreeSet;
use std::iter;

use bytes::Bytes;
use rustc_hash::FxHashMap;

use crate::early::Aliases;
use crate::{
    Admission, Batch, Chunk, Effect, Enqueue, FailoverTimeouts, Machine, Op, Paged, QueueId, Release, Reply, Stamp,
    Token,
};

mod logged;

pub use logged::{CommittedMessage, Taken};

/// What could not be read from the disk is tried again after this, in milliseconds: soon for who waits, seldom for a disk that takes long to
/// say no.
const READ_AGAIN_MS: u64 = 500;

/// The queues of a shard.
#[derive(Debug, Default)]
pub struct Shard {
    queues: FxHashMap<QueueId, Entry>,
    /// Queues that may have something to deliver, each once.
    dirty: Vec<QueueId>,
    /// Of these the ones that go on when others have had their turn.
    in_turn: Vec<QueueId>,
    /// Durable queues whose journal may have something, perhaps more than once.
    journaled: Vec<QueueId>,
    accounts: Accounts,
    /// The time of this turn, in milliseconds since 1970.
    now: u64,
    /// When queues want to be looked at though nobody asks anything of them; each at most once.
    timers: BTreeSet<(u64, QueueId)>,
    /// Queues that have ended here, and whose end is not in the log yet; `None`: nobody wants them kept.
    ended: Option<FxHashMap<QueueId, Machine>>,
    /// See [`Shard::set_restoring`].
    is_restoring: bool,
    failover_timeouts: FailoverTimeouts,
    aliases: Aliases,
}

/// How much memory the messages of a shard's durable queues took and gave back, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryChange {
    /// Came into memory.
    pub added: u64,
    /// Went out of it.
    pub removed: u64,
}

/// What queues took and gave back since somebody asked.
#[derive(Debug, Default)]
struct Accounts {
    releases: Vec<Release>,
    memory: MemoryChange,
}

/// What became of a queue that was looked after.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Served {
    /// It has nothing more to do.
    Done,
    /// It has, when others have had their turn.
    InTurn,
    /// It has ended.
    Gone,
}

#[derive(Debug)]
struct Entry {
    machine: Machine,
    dirty: bool,
    /// Its place among the shard's timers.
    timer: Option<u64>,
    /// The disk could not be read. Until the timer nobody tries again: that may take long, and others wait meanwhile.
    is_unreadable: bool,
}

impl Entry {
    fn new(machine: Machine) -> Self {
        Self { machine, dirty: false, timer: None, is_unreadable: false }
    }

    /// Puts the queue, once, among those to be looked at.
    fn mark_dirty(&mut self, queue: QueueId, dirty: &mut Vec<QueueId>) {
        if !self.dirty {
            self.dirty = true;
            dirty.push(queue);
        }
    }

    fn read<A: Admission>(&mut self, queue: QueueId, chunk: &Chunk, admission: &mut A) -> Option<Vec<Option<Paged>>> {
        if self.is_unreadable {
            return None;
        }
        let messages = admission.read_chunk(queue, chunk);
        self.is_unreadable = messages.is_none();
        messages
    }

    /// Brings the first chunk back from disk. `false`: that cannot be read at present.
    #[must_use]
    fn page_in<A: Admission>(
        &mut self,
        queue: QueueId,
        chunk: &Chunk,
        admission: &mut A,
        accounts: &mut Accounts,
    ) -> bool {
        let Some(messages) = self.read(queue, chunk, admission) else { return false };
        accounts.memory.added += self.machine.page_in(messages, &mut accounts.releases);
        true
    }

    /// Brings any chunk back from disk. `false`: that cannot be read at present.
    #[must_use]
    fn hold<A: Admission>(
        &mut self,
        queue: QueueId,
        chunk: &Chunk,
        admission: &mut A,
        accounts: &mut Accounts,
    ) -> bool {
        if self.machine.cold.front().is_some_and(|front| front.first == chunk.first) {
            return self.page_in(queue, chunk, admission, accounts);
        }
        let Some(messages) = self.read(queue, chunk, admission) else { return false };
        accounts.memory.added += self.machine.hold(chunk, messages, &mut accounts.releases);
        true
    }

    /// Brings the next message back from disk, if it is there only.
    fn bring_next<A: Admission>(&mut self, queue: QueueId, admission: &mut A, accounts: &mut Accounts) {
        while let Some(chunk) = self.machine.wanted_chunk()
            && self.page_in(queue, &chunk, admission, accounts)
        {
            self.machine.expire(false);
        }
    }

    /// Delivers what the queue can, bringing back from disk what it needs. Returns whether it goes on when others have had their turn.
    fn pump<A: Admission>(
        &mut self,
        queue: QueueId,
        admission: &mut A,
        accounts: &mut Accounts,
        effects: &mut Vec<Effect>,
    ) -> bool {
        loop {
            if self.machine.pump(admission, effects) {
                return true;
            }
            let Some(chunk) = self.machine.wanted_chunk().filter(|_| self.machine.can_deliver()) else { return false };
            if !self.page_in(queue, &chunk, admission, accounts) {
                return false;
            }
        }
    }

    #[inline]
    fn pump_early<A: Admission>(
        &mut self,
        now: u64,
        aliases: &mut Aliases,
        admission: &mut A,
        effects: &mut Vec<Effect>,
    ) -> bool {
        self.machine.can_deliver_early() && self.machine.pump_early(now, aliases, admission, effects)
    }

    /// Whether the queue refuses a message with such a body, after it delivered what it could.
    fn refuses<A: Admission>(
        &mut self,
        queue: QueueId,
        body_bytes: u64,
        admission: &mut A,
        accounts: &mut Accounts,
        effects: &mut Vec<Effect>,
    ) -> bool {
        if !self.machine.is_full_for(body_bytes) {
            return false;
        }
        while self.pump(queue, admission, accounts, effects) {}
        self.machine.is_full_for(body_bytes)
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

    // ---- time -------------------------------------------------------------------------------------------------------

    /// What time it is, in milliseconds since 1970: said before each turn. Time that went back stands still.
    pub fn set_now(&mut self, now_ms: u64) {
        self.now = self.now.max(now_ms);
        while let Some(&(deadline, queue)) = self.timers.first()
            && deadline <= self.now
        {
            self.timers.pop_first();
            if let Some(entry) = self.queues.get_mut(&queue) {
                entry.timer = None;
                entry.is_unreadable = false;
            }
            self.mark(queue);
        }
    }

    /// When the shard wants to know what time it is, if nothing is asked of it before.
    #[must_use]
    pub fn next_timer(&self) -> Option<u64> {
        self.timers.first().map(|&(deadline, _)| deadline)
    }

    /// The queues that were restored are this node's from now on, which is up since then. The time of unused ones goes on where the log says
    /// until when they were used, and begins anew with the node. `after_start`: no node had them since this one started.
    pub fn begin(&mut self, now_ms: u64, up_since_ms: u64, after_start: bool) {
        self.set_now(now_ms);
        let queues: Vec<QueueId> = self.queues.keys().copied().collect();
        for queue in queues {
            self.queues.get_mut(&queue).expect("the key was listed above").machine.begin(
                self.now,
                up_since_ms,
                after_start,
                self.failover_timeouts,
            );
            self.look_at(queue);
        }
    }

    // ---- ops --------------------------------------------------------------------------------------------------------

    /// Carries out a batch, in order, and appends what it asks of the world. Deliveries that its messages give rise to
    /// wait until [`Shard::deliver`], so that many batches share them.
    pub fn apply<A: Admission>(&mut self, batch: Batch, admission: &mut A, effects: &mut Vec<Effect>) {
        let Batch { connection, number, ops, buffers, .. } = batch;
        for op in ops {
            match op {
                Op::Enqueue(enqueue) => {
                    if self.enqueue(&enqueue, &buffers, admission, effects) && enqueue.publish != 0 {
                        effects.push(Effect::Rejected { connection, number, publish: enqueue.publish });
                    }
                }
                Op::Settle { queue, consumer, outcome, sequences } => {
                    if let Some(entry) = self.queues.get_mut(&queue) {
                        entry.machine.set_now(self.now);
                        let settled = entry.machine.settle(consumer, &sequences, outcome);
                        if !settled.is_empty() {
                            entry.machine.remove(&settled, &mut self.accounts.releases);
                        }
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

    /// Delivers what can be delivered.
    pub fn deliver<A: Admission>(&mut self, admission: &mut A, effects: &mut Vec<Effect>) {
        loop {
            while let Some(queue) = self.dirty.pop() {
                let Some(entry) = self.queues.get_mut(&queue) else { continue };
                entry.dirty = false;
                let durable = entry.machine.settings().durable;
                if self.service(queue, admission, effects) == Served::InTurn
                    && let Some(entry) = self.queues.get_mut(&queue)
                {
                    entry.mark_dirty(queue, &mut self.in_turn);
                }
                if durable {
                    self.journaled.push(queue);
                }
            }
            if self.in_turn.is_empty() {
                return;
            }
            std::mem::swap(&mut self.dirty, &mut self.in_turn);
            self.dirty.reverse();
        }
    }

    /// Does all that one queue has to do. Returns `false` if the queue ended.
    fn look_after<A: Admission>(&mut self, queue: QueueId, admission: &mut A, effects: &mut Vec<Effect>) -> bool {
        loop {
            match self.service(queue, admission, effects) {
                Served::InTurn => {}
                served => return served == Served::Done,
            }
        }
    }

    /// Does what one queue has to do: delivers, and if there is more, that.
    fn service<A: Admission>(&mut self, queue: QueueId, admission: &mut A, effects: &mut Vec<Effect>) -> Served {
        let Self { queues, accounts, aliases, now, .. } = self;
        let Some(entry) = queues.get_mut(&queue) else { return Served::Gone };
        if entry.machine.consumers.has_news() {
            // Before the messages that it gets.
            entry.machine.tell_activity(effects);
        }
        if !entry.machine.has_upkeep() {
            let is_others_turn =
                entry.pump(queue, admission, accounts, effects) || entry.pump_early(*now, aliases, admission, effects);
            if entry.is_unreadable {
                self.set_timer(queue, None);
            }
            return if is_others_turn { Served::InTurn } else { Served::Done };
        }
        entry.machine.set_now(*now);
        if entry.machine.is_abandoned() {
            self.drop_queue(queue, effects);
            return Served::Gone;
        }
        while let Some(chunk) = entry.machine.chunk_to_hold() {
            if !entry.hold(queue, &chunk, admission, accounts) {
                // It goes before what is in memory, which waits with it.
                entry.machine.hold_later(&chunk);
                self.set_timer(queue, None);
                return Served::Done;
            }
        }
        entry.machine.wake();
        entry.machine.expire(false);
        // What consumers are to have is neither too old nor too much.
        if entry.pump(queue, admission, accounts, effects) || entry.pump_early(*now, aliases, admission, effects) {
            return Served::InTurn;
        }
        if entry.machine.awaits_log() {
            entry.machine.post(effects);
            return Served::Done;
        }
        while let Some(chunk) = entry.machine.enforce_limits() {
            if !entry.page_in(queue, &chunk, admission, accounts) {
                break;
            }
        }
        entry.machine.post(effects);
        entry.machine.end_turn();
        let deadline = entry.machine.deadline();
        self.set_timer(queue, deadline);
        Served::Done
    }

    /// Has a queue looked at then, and soon if the disk could not be read for it.
    fn set_timer(&mut self, queue: QueueId, deadline: Option<u64>) {
        let Some(entry) = self.queues.get_mut(&queue) else { return };
        // Once there is a moment to try again, nothing that happens meanwhile puts it off.
        let read_again = [entry.timer, Some(self.now + READ_AGAIN_MS)].into_iter().flatten();
        let deadline = deadline.into_iter().chain(read_again.filter(|_| entry.is_unreadable)).min();
        if entry.timer != deadline {
            if let Some(old) = entry.timer {
                self.timers.remove(&(old, queue));
            }
            self.timers.extend(deadline.map(|deadline| (deadline, queue)));
            entry.timer = deadline;
        }
    }

    // ---- within a turn ------------------------------------------------------------------------------------------------

    /// Ends all consumers of a connection and sends back what is out with it. Looks at every queue: for connections that went without
    /// saying what they held.
    pub fn forget_connection(&mut self, connection: u64, effects: &mut Vec<Effect>) {
        let queues: Vec<QueueId> = self.queues.keys().copied().collect();
        for queue in queues {
            let Some(entry) = self.queues.get_mut(&queue) else { continue };
            let machine = &mut entry.machine;
            machine.set_now(self.now);
            let mut was_consumer = false;
            for holder in machine.holders(|holder| holder == connection) {
                was_consumer |= machine.detach(holder, true);
                machine.used(self.now);
            }
            if was_consumer && machine.settings().auto_delete && machine.counts().consumers == 0 {
                self.drop_queue(queue, effects);
            } else {
                self.mark(queue);
            }
        }
    }

    /// Answers whether a queue was full and refused it.
    fn enqueue<A: Admission>(
        &mut self,
        enqueue: &Enqueue,
        buffers: &[Bytes],
        admission: &mut A,
        effects: &mut Vec<Effect>,
    ) -> bool {
        // A batch is made by this node's connections: a reference that points nowhere is a fault of ours.
        let message = enqueue.message.resolve(buffers).expect("a message lies in its batch's buffers");
        let stamp = Stamp { enqueued_at_ms: self.now, ttl_ms: enqueue.ttl_ms, priority: enqueue.priority };
        let Self { queues, accounts, dirty, .. } = self;
        let targets = enqueue.targets.as_slice();
        let mut refused = false;
        for (&queue, message) in targets.iter().zip(iter::repeat_n(message, targets.len())) {
            let Some(entry) = queues.get_mut(&queue) else { continue };
            if entry.refuses(queue, message.body_len() as u64, admission, accounts, effects) {
                refused = true;
                entry.machine.refuse(message, stamp, None);
            } else {
                entry.machine.enqueue(message, stamp, None);
            }
            entry.mark_dirty(queue, dirty);
        }
        refused
    }

    fn mark(&mut self, queue: QueueId) {
        if let Some(entry) = self.queues.get_mut(&queue)
            && (entry.machine.can_deliver()
                || entry.machine.has_upkeep()
                || entry.machine.consumers.has_news()
                || entry.machine.can_deliver_early())
        {
            entry.mark_dirty(queue, &mut self.dirty);
        }
    }

    /// The ops that are not on the hot path. What was enqueued before is delivered first, so that counts and gets see what a
    /// consumer would have left.
    fn command<A: Admission>(&mut self, connection: u64, op: Op, admission: &mut A, effects: &mut Vec<Effect>) {
        let answer = |token: Option<Token>, reply: Reply, effects: &mut Vec<Effect>| {
            if let Some(token) = token {
                effects.push(Effect::Reply { connection, token, reply });
            }
        };
        if let Op::Abandon = op {
            return self.forget_connection(connection, effects);
        }
        if let Op::Create { queue, settings } = op {
            let now = self.now;
            self.queues.entry(queue).or_insert_with(|| {
                let mut machine = Machine::new(queue, settings);
                machine.used(now);
                Entry::new(machine)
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
            Op::Restore { .. } => return,
            Op::Enqueue(_) | Op::Settle { .. } | Op::Annotate { .. } | Op::Create { .. } | Op::Abandon => {
                unreachable!("the operation was handled above")
            }
        };
        if !self.queues.contains_key(&queue) || !self.look_after(queue, admission, effects) {
            return answer(token, Reply::Gone, effects);
        }
        if let Op::DeadLetterDone { sequences, .. } = &op {
            self.bring_back(queue, sequences, admission);
        }
        if let Op::Purge { .. } = &op {
            // What movers have is not purged, and of what is on disk only all is.
            let picked = self.queues[&queue].machine.picked_on_disk();
            self.bring_back(queue, &picked, admission);
        }
        let now = self.now;
        let entry = self.queues.get_mut(&queue).expect("the entry was checked above");
        let machine = &mut entry.machine;
        if machine.settings().durable {
            self.journaled.push(queue);
        }
        match op {
            Op::Count { .. } => answer(token, Reply::Counts(machine.counts()), effects),
            Op::Declared { .. } => {
                machine.declared(now);
                answer(token, Reply::Counts(machine.counts()), effects);
                self.mark(queue);
            }
            Op::Configure { settings, .. } => {
                machine.configure(settings, now);
                self.mark(queue);
            }
            Op::DeadLetterDone { sequences, .. } => {
                machine.posted(&sequences);
                self.mark(queue);
            }
            Op::Purge { .. } => {
                let messages = machine.counts().ready + machine.delayed();
                let purged = machine.purge();
                if machine.purge_letters() {
                    effects.push(Effect::PurgeLetters { queue });
                }
                if !machine.settings().durable {
                    machine.remove(&purged, &mut self.accounts.releases);
                }
                answer(token, Reply::Purged(messages), effects);
                self.mark(queue);
            }
            Op::Get { holder, no_ack, .. } => {
                entry.machine.used(now);
                // Who cannot wait for what cannot be read at present hears that there is nothing, as when others have it all.
                entry.bring_next(queue, admission, &mut self.accounts);
                let mut got = entry.machine.get(holder, no_ack);
                while got.is_some()
                    && let Some(chunk) = entry.machine.chunk_that_may_expire()
                    && entry.page_in(queue, &chunk, admission, &mut self.accounts)
                {
                    entry.machine.expire(false);
                }
                if let Some(got) = &mut got {
                    got.remaining = entry.machine.counts().ready;
                }
                let is_unreadable = entry.is_unreadable;
                answer(token, Reply::Get(got), effects);
                if is_unreadable {
                    self.set_timer(queue, None);
                }
                self.mark(queue);
            }
            Op::Pick { mover, sequences, .. } => {
                answer(token, Reply::Picked(machine.pick(mover, &sequences)), effects);
                self.mark(queue);
            }
            Op::Attach { consumer, spec, .. } => {
                let attached = machine.attach(consumer, spec);
                machine.used(now);
                let reply = attached.map_or(Reply::InUse, |arrival| Reply::Attached { arrival });
                answer(token, reply, effects);
                self.mark(queue);
            }
            Op::Detach { consumer, requeue, .. } => {
                let was_consumer = machine.detach(consumer, requeue);
                machine.used(now);
                if was_consumer && machine.settings().auto_delete && machine.counts().consumers == 0 {
                    self.drop_queue(queue, effects);
                } else {
                    self.mark(queue);
                }
                answer(token, Reply::Detached, effects);
            }
            Op::Resume { consumer, .. } => {
                machine.resume(consumer);
                self.mark(queue);
            }
            Op::Restore { .. } => {}
            Op::Delete { if_unused, if_empty, .. } => {
                let (counts, held_back) = (machine.counts(), machine.delayed());
                if if_unused && counts.consumers > 0 {
                    answer(token, Reply::InUse, effects);
                } else if if_empty && counts.ready + held_back > 0 {
                    answer(token, Reply::NotEmpty, effects);
                } else {
                    let consumers: Vec<_> = machine.consumers().collect();
                    self.drop_queue(queue, effects);
                    answer(token, Reply::Deleted(counts.ready + held_back), effects);
                    effects.extend(consumers.into_iter().map(|consumer| Effect::CancelConsumer { consumer }));
                }
            }
            Op::Enqueue(_) | Op::Settle { .. } | Op::Annotate { .. } | Op::Create { .. } | Op::Abandon => {
                unreachable!("the operation was handled above")
            }
        }
    }

    fn drop_queue(&mut self, queue: QueueId, effects: &mut Vec<Effect>) {
        if let Some(mut entry) = self.queues.remove(&queue) {
            if let Some(deadline) = entry.timer {
                self.timers.remove(&(deadline, queue));
            }
            if let Some(ended) = &mut self.ended {
                ended.insert(queue, entry.machine);
            } else {
                // A queue of the log gives back what it has there.
                self.accounts.memory.removed += entry.machine.forget_all(&mut self.accounts.releases);
            }
        }
        if self.dirty.last() == Some(&queue) {
            self.dirty.pop();
        }
        effects.push(Effect::QueueGone { queue });
    }
}
