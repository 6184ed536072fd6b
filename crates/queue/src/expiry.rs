//! Message TTLs and length limits.
//!
//! The queue's leader decides, and logs the results as removals, so followers need no clock. Messages expire only at the head of
//! their lane or message group.

use crate::groups::{Groups, Progress};
use crate::host::{Context, Pause};
use crate::ready::RETURNED;
use crate::slot::Slot;
use crate::{Admission, Chunk, LETTERS_IN_FLIGHT, Machine, Message, Overflow, Reason, Sequence, Stamp};

/// A queue may exceed `max-length` by this many messages until its next time slice, so that a short overload leaves its size exact.
pub(crate) const TOLERATED_EXCESS: u64 = 100;
/// Each new message allows this many drops outside the time slice. With more than one, an existing excess shrinks.
const DROPS_PER_ENQUEUE: u64 = 2;
/// A read for a deadline also indexes the messages that expire within this many milliseconds. Eviction does not free such slots.
const INDEX_AHEAD_MS: u64 = 60_000;
/// [`Machine::stays_within_limits`] runs for each enqueue, so it adds up the sizes of at most this many indexed messages.
const MAX_SUMMED_SLOTS: usize = 1024;

/// Whether a message has been dead-lettered before. This crate does not parse properties, so it looks for the encoded header name.
fn has_death_history(message: &Message) -> bool {
    const NAME: &[u8] = b"\x07x-death";
    message.properties().windows(NAME.len()).any(|bytes| bytes == NAME)
}

impl Machine {
    /// When an indexed message expires.
    fn deadline_of(&self, sequence: Sequence) -> Option<u64> {
        let slot = self.slots.get(sequence.0).filter(|slot| !slot.is_estimated())?;
        self.lifetimes().deadline(sequence, slot.stamp())
    }

    /// Whether a message has expired and is not fresh.
    pub(crate) fn is_stale(&self, sequence: Sequence) -> bool {
        self.upkeep.as_ref().is_some_and(|upkeep| sequence < upkeep.fresh_from) && self.is_due(sequence)
    }

    pub(crate) fn is_due(&self, sequence: Sequence) -> bool {
        self.deadline_of(sequence).is_some_and(|deadline| deadline <= self.now())
    }

    fn lacks_stamp(&self, sequence: Sequence) -> bool {
        self.slots.get(sequence.0).is_none_or(Slot::is_estimated)
    }

    /// Whether a stored message may have its own TTL.
    #[must_use]
    pub fn may_have_message_ttl(&self) -> bool {
        self.locations.marks().timed
    }

    /// Whether a TTL or a length limit can remove messages.
    pub(crate) fn has_removal_rule(&self) -> bool {
        let limit =
            self.settings.rule(|limits| limits.max_length.or(limits.max_length_bytes).or(limits.message_ttl_ms));
        limit.is_some() || self.may_have_message_ttl()
    }

    /// Whether a stored message must be read to know when it expires.
    pub(crate) fn has_unknown_deadline(&self, sequence: Sequence) -> bool {
        self.lacks_stamp(sequence) && self.may_have_ttl(sequence)
    }

    fn may_have_ttl(&self, sequence: Sequence) -> bool {
        self.settings.rule(|limits| limits.message_ttl_ms).is_some()
            || (self.locations.marks().timed && self.locations.find(sequence.0).is_some_and(|chunk| chunk.marks.timed))
    }

    /// Reads a message to learn its deadline. It caches bodies only for a waiting consumer, and only if the cache has room. One
    /// `basic.get` can skip a whole expired backlog, so it caches no bodies for that.
    fn read_stamp<A: Admission>(&mut self, sequence: Sequence, cx: &mut Context<'_, A>) -> Result<(), Pause> {
        if self.need_upkeep().letters.is_getting {
            self.index_chunk(sequence, |_| true, cx)
        } else if cx.budgets.is_cache_full || self.consumers.next().is_none() || self.is_throttled() {
            self.index_expiring(sequence, cx)
        } else {
            self.load(sequence, cx)
        }
    }

    /// Indexes a message, and the others in its chunk whose deadlines are needed soon. It caches no bodies.
    pub(crate) fn index_expiring<A: Admission>(
        &mut self,
        wanted: Sequence,
        cx: &mut Context<'_, A>,
    ) -> Result<(), Pause> {
        let chunk = self.locations.find(wanted.0).expect("an uncached message has a location");
        let horizon = cx.now.saturating_add(INDEX_AHEAD_MS);
        for (sequence, loaded) in self.read(&chunk, cx)? {
            if sequence == wanted
                || self.lifetimes().deadline(sequence, loaded.stamp).is_some_and(|deadline| deadline <= horizon)
                || self.groups().is_some_and(|groups| groups.is_timed(sequence))
            {
                self.index(sequence, &loaded, &chunk);
            }
        }
        Ok(())
    }

    /// Drops or dead-letters a ready message, and charges its removal to the time slice.
    #[inline]
    fn remove_head<A: Admission>(&mut self, head: Sequence, reason: Reason, cx: &mut Context<'_, A>) {
        let intervals = self.journal.removed.runs().len();
        self.unlink(head);
        self.dispose(head, reason);
        cx.count_removal_intervals(self.journal.removed.runs().len().saturating_sub(intervals));
    }

    /// Removes the expired messages at the head of each lane. `fresh_too` includes those that were enqueued in this turn.
    pub(crate) fn expire<A: Admission>(&mut self, fresh_too: bool, cx: &mut Context<'_, A>) -> Result<(), Pause> {
        let result = self.expire_heads(fresh_too, cx);
        // With one lane and no consumer to take it, the head of an overlong queue is removed whether it has expired or not.
        if result == Err(Pause::SliceOver)
            && self.ready.len() == self.ready.normal.len()
            && self.consumers.next().is_none()
        {
            self.drop_excess_unread();
        }
        result
    }

    fn expire_heads<A: Admission>(&mut self, fresh_too: bool, cx: &mut Context<'_, A>) -> Result<(), Pause> {
        let Some(upkeep) = &self.upkeep else { return Ok(()) };
        let (fresh_from, mut lane) = (upkeep.fresh_from, Some(RETURNED));
        while let Some(from) = lane
            && self.may_dispose()
            && let Some((found, head)) = self.ready.head_from(from)
        {
            if self.has_unknown_deadline(head) {
                self.read_stamp(head, cx)?;
            } else if !self.is_due(head) {
                lane = self.lane_after(found);
            } else if fresh_too || head < fresh_from {
                cx.spend(1)?;
                self.remove_head(head, Reason::Expired, cx);
            } else {
                lane = found.checked_add(1);
            }
        }
        self.expire_in_groups(fresh_too, cx)
    }

    /// Removes the next delivery while it has expired. With `fresh_too`, it also removes the expired heads of the other groups.
    fn expire_in_groups<A: Admission>(&mut self, fresh_too: bool, cx: &mut Context<'_, A>) -> Result<(), Pause> {
        while let Some(groups) = self.groups().filter(|_| self.may_dispose()) {
            let timed = groups.next_expiry().filter(|&(at, _)| fresh_too && at <= self.now()).map(|(_, head)| head);
            let Some(head) = timed.or_else(|| groups.next().filter(|&next| self.is_stale(next))) else { break };
            cx.spend(1)?;
            if self.lacks_stamp(head) {
                self.read_stamp(head, cx)?;
            } else if self.is_due(head) {
                self.remove_head(head, Reason::Expired, cx);
            } else if let (deadline, Some(groups)) = (self.deadline_of(head), self.groups_mut()) {
                groups.postpone_expiry(deadline.unwrap_or(u64::MAX));
            }
        }
        Ok(())
    }

    /// When the next message expires. While dead letters wait for room, the arrival of others wakes the queue instead.
    pub(crate) fn next_expiry(&self) -> Option<u64> {
        let first = self.ready.head_from(RETURNED).filter(|_| self.may_dispose());
        let heads = std::iter::successors(first, |&(lane, _)| self.ready.head_from(self.lane_after(lane)?));
        let of_groups = first.and(self.groups()).and_then(Groups::next_expiry).map(|(at, _)| at);
        heads.filter_map(|(_, head)| self.deadline_of(head)).chain(of_groups.filter(|&at| at < u64::MAX)).min()
    }

    // ---- length -----------------------------------------------------------------------------------------------------

    pub(crate) fn exceeds_limits(&self, messages: u64, bytes: u64) -> bool {
        let Some(limits) = self.settings.limits.as_deref() else { return false };
        limits.max_length.is_some_and(|max| messages > max) || limits.max_length_bytes.is_some_and(|max| bytes > max)
    }

    /// Whether the queue is certain to stay within its length limits with these further messages, even if all of its messages
    /// become ready again.
    #[must_use]
    pub fn stays_within_limits(&self, messages: u64, body_bytes: u64) -> bool {
        let counts = self.counts();
        let has_byte_limit = self.settings.rule(|limits| limits.max_length_bytes).is_some();
        let present_bytes = if has_byte_limit { self.exact_body_bytes() } else { Some(0) };
        present_bytes.is_some_and(|present_bytes| {
            let messages = counts.ready + counts.unacked + counts.delayed + messages;
            !self.exceeds_limits(messages, present_bytes.saturating_add(body_bytes))
        })
    }

    /// The body bytes of all unsettled messages. `None` if a size is an estimate, or the sum is too costly.
    fn exact_body_bytes(&self) -> Option<u64> {
        let unindexed = self.unindexed.measured_bytes().filter(|_| self.slots.len() <= MAX_SUMMED_SLOTS)?;
        self.slots.range(0, self.next.0).try_fold(unindexed, |sum, (_, slot)| {
            (!slot.is_estimated()).then_some(sum.saturating_add(u64::from(slot.body_bytes)))
        })
    }

    /// The body bytes of the ready messages.
    pub(crate) fn ready_body_bytes(&self) -> u64 {
        self.ready_bytes.saturating_add(self.unindexed.bytes())
    }

    /// Whether the queue rejects this new message.
    #[inline]
    pub(crate) fn is_full_for(&self, message: &Message) -> bool {
        if !self.settings.refuses_publishes() {
            return false;
        }
        let (ready, due_out) = (self.ready.len(), self.due_out());
        let ready_bytes = if due_out == ready { 0 } else { self.ready_body_bytes() };
        // Stalled letters beyond their usual number would otherwise grow without a limit. They do not keep other letters out,
        // because the two queues of a retry loop would wait for each other.
        let (letters, letter_bytes) = Some(self.stalled_letters())
            .filter(|it| it.0 > LETTERS_IN_FLIGHT as u64 && !has_death_history(message))
            .unwrap_or_default();
        self.exceeds_limits(
            ready - due_out + letters + 1,
            ready_bytes.saturating_add(letter_bytes).saturating_add(message.body_len() as u64),
        )
    }

    pub(crate) fn must_drop_head(&self) -> bool {
        self.settings.limits.as_deref().is_some_and(|limits| limits.overflow == Overflow::DropHead)
            && self.exceeds_limits(self.ready.len(), self.ready_body_bytes())
            && self.may_dispose()
    }

    /// Whether a consumer may be waiting for the removal of dropped messages, which block their groups. Further drops wait too,
    /// because a group that overflows continuously would otherwise never deliver.
    fn awaits_dropped(&self) -> bool {
        let is_pending = |groups: &Groups| groups.last_dropped.is_some_and(|dropped| groups.contains(dropped));
        self.groups().is_some_and(is_pending) && self.consumers.next().is_some() && self.stalled_letters().0 == 0
    }

    /// Removes expired messages, and then the head while the queue is too long.
    pub(crate) fn enforce_limits<A: Admission>(&mut self, cx: &mut Context<'_, A>) -> Result<(), Pause> {
        self.expire(true, cx)?;
        let result = self.drop_excess(cx);
        if result == Err(Pause::SliceOver) {
            self.drop_excess_unread();
        }
        result
    }

    /// Enforces `max-length` after the time slice has ended. Enqueues have no time slice, so a wide fan-out would otherwise add
    /// messages faster than the shard drops them. The work is proportional to the enqueues of this turn, and reads nothing.
    #[cold]
    fn drop_excess_unread(&mut self) {
        let max = self.settings.rule(|limits| limits.max_length.filter(|_| limits.overflow == Overflow::DropHead));
        let (Some(max), Some(upkeep)) = (max, &self.upkeep) else { return };
        if self.settings.dead_letters() || self.groups().is_some() || !self.is_prepared() || self.awaits_log() {
            return;
        }
        let mut drops = DROPS_PER_ENQUEUE * self.next.0.saturating_sub(upkeep.fresh_from.0);
        while drops > 0
            && self.may_dispose()
            && self.ready.len().saturating_sub(max) > TOLERATED_EXCESS
            && let Some(head) = self.ready.head()
        {
            if self.slots.get(head.0).is_none() {
                self.unindexed.mark_estimated(self.next);
                // The message can turn out to be in another state or lane.
                self.ensure_slot(head);
                continue;
            }
            self.unlink(head);
            self.dispose(head, Reason::MaxLen);
            drops -= 1;
        }
    }

    fn drop_excess<A: Admission>(&mut self, cx: &mut Context<'_, A>) -> Result<(), Pause> {
        if self.settings.rule(|limits| limits.max_length_bytes).is_some_and(|max| self.ready_body_bytes() > max / 2) {
            self.measure(cx)?;
        }
        if !self.must_drop_head() || self.awaits_dropped() {
            return Ok(());
        }
        while self.must_drop_head()
            && let Some(head) = self.ready.head()
        {
            if self.lacks_stamp(head) {
                self.load(head, cx)?;
                continue;
            }
            cx.spend(1)?;
            let reason = if self.is_due(head) { Reason::Expired } else { Reason::MaxLen };
            self.remove_head(head, reason, cx);
            if let Some(groups) = self.groups_mut() {
                groups.last_dropped = Some(head);
            }
        }
        self.expire(true, cx)
    }

    /// Takes a message that the queue has rejected because it is full. A committed message, which has a `chunk`, uses up a
    /// sequence number like any other, because the followers do not know of the rejection.
    pub(crate) fn refuse(&mut self, message: Message, stamp: Stamp, chunk: Option<Chunk>, now: u64) {
        let overflow = self.settings.rule(|limits| Some(limits.overflow));
        // The publisher gets a nack, so the queue need not keep further messages while its target accepts none.
        let has_room = self.stalled_letters().0 < LETTERS_IN_FLIGHT as u64;
        let is_dead_lettered = overflow == Some(Overflow::RejectPublishDlx) && self.settings.dead_letters() && has_room;
        match chunk {
            Some(chunk) => self.store(chunk),
            None if !is_dead_lettered => return,
            None => {}
        }
        let sequence = self.take_sequence();
        self.group_new(sequence, &message, stamp, Progress::Withdrawn);
        if !is_dead_lettered {
            return self.log_removal(sequence);
        }
        self.slots.insert(sequence.0, Slot::new(stamp, crate::machine::body_bytes(&message)));
        self.cache(sequence, message, now);
        self.add_refused_letter(sequence);
    }
}
