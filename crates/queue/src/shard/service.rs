//! Serving the queues of a shard: deliveries, timers and other work that no op asks for.

use super::{Entry, Shard};
use crate::early::Aliases;
use crate::host::{Context, DISK_UNITS, Pause, Slice};
use crate::{Admission, Effect, Machine, Message, QueueId};

/// An unreadable queue retries after this many milliseconds. A failing disk can be slow to fail, and other queues wait meanwhile.
const READ_AGAIN_MS: u64 = 500;
/// The work that a queue may do for an op although the slice is over. With it, a small queue always answers exactly.
pub(super) const OP_ALLOWANCE: u32 = 8 * DISK_UNITS;

/// The result of serving a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Served {
    /// It has nothing more to do in this turn.
    Done,
    /// It continues after the other queues have had their turn.
    InTurn,
    /// It has been deleted.
    Gone,
}

impl Machine {
    /// Delivers committed messages, and then early ones. Returns whether it stopped for the turn of other queues.
    #[inline]
    fn pump_all<A: Admission>(
        &mut self,
        aliases: &mut Aliases,
        cx: &mut Context<'_, A>,
        effects: &mut Vec<Effect>,
    ) -> Result<bool, Pause> {
        Ok(self.pump(cx, effects)? || (self.can_deliver_early() && self.pump_early(cx.now, aliases, cx.host, effects)))
    }

    /// Does all that a queue with upkeep has to do, except for sending letters.
    fn maintain<A: Admission>(
        &mut self,
        aliases: &mut Aliases,
        cx: &mut Context<'_, A>,
        effects: &mut Vec<Effect>,
    ) -> Result<bool, Pause> {
        self.prepare(cx)?;
        self.retry_due(cx)?;
        self.prepare_groups(cx)?;
        let indexed = self.advance_frontier(false, cx);
        if indexed.is_err() {
            // The groups below the frontier are served while the scan continues.
            cx.allowance = OP_ALLOWANCE;
        }
        self.expire(false, cx)?;
        // Messages that consumers can take are neither expired nor beyond the length limit.
        let is_others_turn = self.pump_all(aliases, cx, effects)?;
        if !is_others_turn && !self.awaits_log() {
            self.enforce_limits(cx)?;
        }
        indexed.map(|()| is_others_turn)
    }

    /// Whether the queue rejects this message, after it has delivered what it can.
    pub(super) fn refuses<A: Admission>(
        &mut self,
        message: &Message,
        cx: &mut Context<'_, A>,
        effects: &mut Vec<Effect>,
    ) -> bool {
        self.set_now(cx.now);
        while self.prepare(cx).is_ok() && self.pump(cx, effects) == Ok(true) {}
        self.is_full_for(message)
    }

    /// Delivers what it can, and then applies the TTLs and length limits without waiting for the end of the turn.
    #[cold]
    pub(super) fn remove_due<A: Admission>(&mut self, cx: &mut Context<'_, A>, effects: &mut Vec<Effect>) {
        self.set_now(cx.now);
        let mut has_more = self.prepare(cx).map(|()| true);
        while has_more == Ok(true) {
            has_more = self.pump(cx, effects);
        }
        if has_more.is_ok() && !self.awaits_log() && !self.is_indexing_groups() {
            // The queue's next turn continues after a pause.
            _ = self.enforce_limits(cx);
        }
    }

    /// Serves a queue outside of a shard.
    #[cfg(test)]
    pub(crate) fn serve_for_test(&mut self, now: u64) -> Vec<Effect> {
        struct All;
        impl Admission for All {
            fn admit(&mut self, _: crate::ConsumerId, _: usize) -> bool {
                true
            }
        }
        let (mut releases, mut slice, mut is_unreadable, mut effects) = Default::default();
        let (releases, slice, is_unreadable) = (&mut releases, &mut slice, &mut is_unreadable);
        let budgets = &crate::host::Budgets::default();
        let mut cx = Context {
            host: &mut All,
            releases,
            slice,
            budgets,
            letter_bytes: &mut 0,
            allowance: 0,
            now,
            is_unreadable,
        };
        self.set_now(now);
        self.maintain(&mut Aliases::default(), &mut cx, &mut effects).expect("nothing is on disk");
        effects
    }
}

impl Shard {
    /// Like [`Shard::set_now`], for a time that is only known to lie between two bounds. Deadlines count from the upper bound and are
    /// compared with the lower bound, so nothing expires early.
    #[inline]
    pub fn set_time(&mut self, (now_ms, latest_ms): (u64, u64)) {
        self.set_now(now_ms);
        self.work.uncertainty_ms = latest_ms.saturating_sub(self.work.now);
    }

    /// Begins a turn at this time in milliseconds since the Unix epoch. An earlier time than the last one is ignored.
    pub fn set_now(&mut self, now_ms: u64) {
        self.clock_ms = self.clock_ms.max(self.work.now).max(now_ms);
        self.work.now = self.work.now.max(self.clock_ms.min(self.time_limit_ms.unwrap_or(u64::MAX)));
        (self.work.slice, self.work.get_bytes) = (Slice::default(), 0);
        self.lag.begin_turn();
        self.oldest_cached_ms.get_or_insert(self.work.now);
        if !self.paused.is_empty() {
            // They are served after the queues with new work. The one that used up the last slice comes last.
            let mut paused = std::mem::take(&mut self.paused);
            paused.rotate_left(1);
            for queue in paused.into_iter().rev() {
                if let Some(entry) = self.queues.get_mut(&queue) {
                    entry.is_paused = false;
                    entry.mark_dirty(queue, &mut self.dirty);
                }
            }
        }
        while let Some(&(deadline, queue)) = self.timers.first()
            && deadline <= self.work.now
        {
            self.timers.pop_first();
            if let Some(entry) = self.queues.get_mut(&queue) {
                entry.timer = None;
                entry.is_unreadable = false;
            }
            self.mark(queue);
        }
    }

    /// The latest time that was passed to [`Shard::set_now`], regardless of [`Shard::limit_time`].
    #[must_use]
    pub fn clock_ms(&self) -> u64 {
        self.clock_ms
    }

    /// Stops the time with which deadlines are compared at `limit_ms`, or lets it follow the clock again. Later deadlines and timers
    /// wait. New messages and uses still get the current time. [`Shard::reset`] removes the limit.
    ///
    /// If one limit follows another, a queue with a rate delivers the allowance of the interval between them at once.
    pub fn limit_time(&mut self, limit_ms: Option<u64>) {
        /// A longer step follows an outage, which must not earn a burst.
        const MAX_STEP_MS: u64 = 5000;
        let previous_ms = std::mem::replace(&mut self.time_limit_ms, limit_ms);
        if previous_ms != limit_ms {
            let step_ms = previous_ms.zip(limit_ms).map(|(from, to)| to.saturating_sub(from));
            self.work.step_ms = step_ms.filter(|step_ms| *step_ms <= MAX_STEP_MS).unwrap_or(0);
            self.set_time((self.clock_ms, self.work.latest()));
        }
    }

    /// Whether a queue has work left that did not fit into the time slice.
    #[must_use]
    pub fn has_unfinished_work(&self) -> bool {
        !self.paused.is_empty()
    }

    /// When the shard needs its next turn if no op arrives.
    #[must_use]
    pub fn next_timer(&self) -> Option<u64> {
        if self.has_unfinished_work() || self.lag.has_caught_up {
            return Some(self.work.now);
        }
        let deadline = self.timers.first().map(|&(deadline, _)| deadline);
        deadline.filter(|&deadline| self.time_limit_ms.is_none_or(|limit_ms| deadline <= limit_ms))
    }

    /// Serves the queues that have work.
    pub fn deliver<A: Admission>(&mut self, admission: &mut A, effects: &mut Vec<Effect>) {
        loop {
            while let Some(queue) = self.dirty.pop() {
                let Some(entry) = self.queues.get_mut(&queue) else { continue };
                entry.dirty = false;
                let durable = entry.machine.settings().durable;
                let allowance = self.lag.allowance(&entry.machine);
                if self.service(queue, allowance, admission, effects) == Served::InTurn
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

    /// Serves one queue before an op. Returns whether the queue exists.
    pub(super) fn look_after<A: Admission>(
        &mut self,
        queue: QueueId,
        admission: &mut A,
        effects: &mut Vec<Effect>,
    ) -> bool {
        loop {
            match self.service(queue, OP_ALLOWANCE, admission, effects) {
                Served::InTurn => {}
                served => return served == Served::Done,
            }
        }
    }

    fn service<A: Admission>(
        &mut self,
        queue: QueueId,
        allowance: u32,
        host: &mut A,
        effects: &mut Vec<Effect>,
    ) -> Served {
        let Some(entry) = self.queues.get_mut(&queue) else { return Served::Gone };
        let (is_draining, step_ms) = (entry.is_draining, self.work.step_ms);
        let (machine, mut cx) = entry.with_context(&mut self.work, allowance, host);
        if machine.consumers.has_news() {
            // The notification precedes the consumer's first delivery.
            machine.tell_activity(effects);
        }
        let mut result = Ok(false);
        if !machine.has_upkeep() {
            result = machine.pump_all(&mut self.aliases, &mut cx, effects);
        }
        // A read can find messages that need upkeep.
        if machine.has_upkeep() && result == Ok(false) {
            machine.set_now(cx.now);
            machine.set_time_step(step_ms);
            if let Some(end_ms) = self.outage_end_ms {
                machine.outlast_outage(end_ms);
            }
            let must_expire = machine.settings().dead_letters() && !is_draining;
            if (machine.is_abandoned() && !must_expire) || (is_draining && machine.is_drained()) {
                self.drop_queue(queue, effects);
                return Served::Gone;
            }
            result = machine.maintain(&mut self.aliases, &mut cx, effects);
            // After an outage, messages can be due for dead-lettering in the turn in which their queue expires.
            if result == Ok(false) && machine.is_abandoned() {
                self.drop_queue(queue, effects);
                return Served::Gone;
            }
            if result != Ok(true) {
                cx.allowance = OP_ALLOWANCE;
                result = machine.post(&mut cx, effects).and(result);
            }
        }
        machine.release_spilled(cx.releases);
        let is_finished = machine.has_upkeep() && result != Ok(true) && !machine.awaits_log();
        // Messages stay fresh while only the end of the time slice keeps them from a waiting consumer. A scan can take seconds.
        let is_delivering = result == Err(Pause::SliceOver)
            && machine.is_prepared()
            && !machine.is_indexing_groups()
            && machine.consumers.next().is_some();
        if is_finished && !is_delivering {
            machine.end_turn();
        }
        if result != Ok(true) {
            self.lag.update(machine, result == Err(Pause::SliceOver));
        }
        let deadline = (is_finished && result.is_ok()).then(|| machine.deadline());
        let is_unreadable = entry.is_unreadable;
        entry.recount(&mut self.cached_bodies);
        entry.shrink_if_idle(self.work.now);
        if let Err(pause) = result {
            self.pause(queue, pause);
        } else if deadline.is_some() || is_unreadable {
            self.set_timer(queue, deadline.flatten());
        }
        if result == Ok(true) { Served::InTurn } else { Served::Done }
    }

    /// Arranges for a queue to continue its work later.
    pub(super) fn pause(&mut self, queue: QueueId, pause: Pause) {
        let Some(entry) = self.queues.get_mut(&queue) else { return };
        if pause == Pause::SliceOver && !std::mem::replace(&mut entry.is_paused, true) {
            self.paused.push(queue);
        }
        if entry.is_unreadable {
            self.set_timer(queue, None);
        }
    }

    /// Sets the timer of a queue to `deadline`, or to its next retry if it is unreadable and that is earlier.
    fn set_timer(&mut self, queue: QueueId, deadline: Option<u64>) {
        let Some(entry) = self.queues.get_mut(&queue) else { return };
        // A retry that is scheduled is not postponed.
        let retries = [entry.timer, Some(self.work.now + READ_AGAIN_MS)].into_iter().flatten();
        let deadline = deadline.into_iter().chain(retries.filter(|_| entry.is_unreadable)).min();
        if entry.timer != deadline {
            if let Some(old) = entry.timer {
                self.timers.remove(&(old, queue));
            }
            self.timers.extend(deadline.map(|deadline| (deadline, queue)));
            entry.timer = deadline;
        }
    }

    /// Schedules a queue for [`Shard::deliver`] if it may have work.
    pub(super) fn mark(&mut self, queue: QueueId) {
        let Some(entry) = self.queues.get_mut(&queue) else { return };
        entry.recount(&mut self.cached_bodies);
        let Entry { machine, .. } = &mut **entry;
        machine.release_spilled(&mut self.work.releases);
        if machine.can_deliver() || machine.has_upkeep() || machine.consumers.has_news() || machine.can_deliver_early()
        {
            entry.mark_dirty(queue, &mut self.dirty);
        } else {
            entry.shrink_if_idle(self.work.now);
        }
    }
}
