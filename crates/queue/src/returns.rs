//! Requeued messages: how often they were returned, in which order, and when they are retried.
//!
//! A queue that [tracks returns](crate::QueueLimits::tracks_returns) logs each return with its retry time, so a replay needs no
//! clock. Other queues only count failures, and only for as long as they keep their leader.

use crate::annotations::AnnotatedMessages;
use crate::collections::SequenceMap;
use crate::groups::Progress;
use crate::host::{Context, Pause};
use crate::slot::{Slot, State, U48};
use crate::{Admission, Intervals, Machine, Reason, Sequence};

/// The highest count that a restore keeps. The log needs one record for each return of a batch.
const MAX_RESTORED_RETURNS: u32 = 1000;

/// How often a message was returned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Attempts {
    /// All returns; 0 in a queue that does not track them.
    pub acquired: u32,
    /// The returns that count towards the delivery limit: a consumer rejected the message or disconnected.
    pub failed: u32,
}

/// Messages that were returned together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Return {
    /// The return counts as a failure.
    pub failed: bool,
    /// They are delayed until this time in milliseconds since the Unix epoch; 0 if they are not delayed.
    pub until_ms: u64,
    /// The messages, in the order of their return.
    pub sequences: Intervals,
}

/// The history of a returned message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Returned {
    /// How often it was returned.
    pub attempts: Attempts,
    /// Its position in the returned lane.
    pub turn: u64,
    /// It is delayed until this time in milliseconds since the Unix epoch; 0 if it is not delayed.
    pub until_ms: u64,
}

/// A packed [`Returned`]. A delayed message gets a new turn when it is retried, so only one of the two is stored.
#[derive(Clone, Copy, Debug, Default)]
struct Record {
    acquired: [u8; 4],
    failed: [u8; 4],
    /// The retry time if `is_delayed`, else the turn.
    position: U48,
    is_delayed: bool,
}

/// Each delayed message has a record, so a larger one raises the memory use of a retry backlog.
const _: () = assert!(size_of::<Option<Record>>() == 15);

impl From<Returned> for Record {
    fn from(Returned { attempts, turn, until_ms }: Returned) -> Self {
        let is_delayed = until_ms > 0;
        let position = U48::new(if is_delayed { until_ms } else { turn });
        Self { acquired: attempts.acquired.to_le_bytes(), failed: attempts.failed.to_le_bytes(), position, is_delayed }
    }
}

impl From<Record> for Returned {
    fn from(record: Record) -> Self {
        let position = record.position.get();
        let (turn, until_ms) = if record.is_delayed { (0, position) } else { (position, 0) };
        Self { attempts: record.attempts(), turn, until_ms }
    }
}

impl Record {
    fn attempts(&self) -> Attempts {
        Attempts { acquired: u32::from_le_bytes(self.acquired), failed: u32::from_le_bytes(self.failed) }
    }
}

/// The retry time of a delayed message and its sequence number, in 48 bits each. It is ordered by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RetryTimer([u32; 3]);

impl RetryTimer {
    const MASK: u64 = (1 << 48) - 1;

    fn new(until_ms: u64, Sequence(number): Sequence) -> Self {
        let bits = u128::from(until_ms.min(Self::MASK)) << 48 | u128::from(number & Self::MASK);
        Self([64, 32, 0].map(|shift| (bits >> shift) as u32))
    }

    fn until_ms(self) -> u64 {
        u64::from(self.0[0]) << 16 | u64::from(self.0[1] >> 16)
    }

    /// The message. Its high bits follow from the queue's `next` number, because no queue spans 2^48 numbers.
    fn sequence(self, next: Sequence) -> Sequence {
        let low = u64::from(self.0[1]) << 32 | u64::from(self.0[2]);
        Sequence(next.0 - (next.0.wrapping_sub(low) & Self::MASK))
    }
}

/// What a queue knows of its returned and dead-lettered messages. Most queues have none.
#[derive(Debug, Default)]
pub(crate) struct Returns(Option<Box<Records>>);

/// Each field has entries only for messages whose removal has not been applied.
#[derive(Debug, Default)]
struct Records {
    /// Replicated.
    returned: SequenceMap<Record>,
    /// Higher than the turn of every record.
    next_turn: u64,
    /// Replicated. The next leader sends these letters again instead of delivering the messages.
    leaving: SequenceMap<Reason>,
    /// The failures in a queue that does not track returns. Not replicated.
    failures: SequenceMap<u32>,
    annotations: AnnotatedMessages,
}

impl Returns {
    fn records(&mut self) -> &mut Records {
        self.0.get_or_insert_default()
    }

    #[inline(always)]
    pub(crate) fn get(&self, sequence: Sequence) -> Option<Returned> {
        self.0.as_ref()?.returned.get(sequence.0).map(|&record| record.into())
    }

    #[inline]
    pub(crate) fn annotations(&self) -> Option<&AnnotatedMessages> {
        self.0.as_ref().map(|records| &records.annotations)
    }

    pub(crate) fn annotations_mut(&mut self) -> &mut AnnotatedMessages {
        &mut self.records().annotations
    }

    #[inline]
    fn attempts(&self, sequence: Sequence) -> Attempts {
        let Some(records) = &self.0 else { return Attempts::default() };
        let untracked = || Attempts { acquired: 0, failed: records.failures.get(sequence.0).copied().unwrap_or(0) };
        records.returned.get(sequence.0).map_or_else(untracked, Record::attempts)
    }

    /// The first message from this number on that is returned or leaving.
    pub(crate) fn first_from(&self, from: u64) -> Option<u64> {
        let Records { returned, leaving, .. } = self.0.as_deref()?;
        returned.first_within(from, u64::MAX).into_iter().chain(leaving.first_within(from, u64::MAX)).min()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.0.as_deref().map_or(0, |Records { returned, leaving, failures, .. }| {
            returned.memory_bytes() + leaving.memory_bytes() + failures.memory_bytes()
        })
    }

    /// The attempts of a message after one more return.
    fn next_attempts(&self, sequence: Sequence, failed: bool) -> Attempts {
        let before = self.get(sequence).unwrap_or_default().attempts;
        Attempts { acquired: before.acquired.saturating_add(1), failed: before.failed.saturating_add(failed.into()) }
    }

    /// Records a message behind all that were returned before it.
    fn append(&mut self, sequence: Sequence, attempts: Attempts, until_ms: u64) {
        let turn = self.records().next_turn;
        self.restore(sequence, Returned { attempts, turn, until_ms });
    }

    fn restore(&mut self, sequence: Sequence, returned: Returned) {
        let records = self.records();
        records.next_turn = records.next_turn.max(returned.turn.saturating_add(1));
        records.returned.insert(sequence.0, returned.into());
    }

    /// Discards the failure counts and delays that only the current leader knows.
    pub(crate) fn forget_unlogged(&mut self) {
        if let Some(records) = &mut self.0 {
            records.failures = SequenceMap::default();
            records.annotations.forget_delays();
        }
    }

    #[inline(always)]
    pub(crate) fn forget_within(&mut self, first: u64, last: u64) {
        if let Some(records) = &mut self.0 {
            records.returned.remove_within(first, last);
            records.leaving.remove_within(first, last);
            records.failures.remove_within(first, last);
            records.annotations.forget_within(first, last);
        }
    }

    pub(crate) fn note_leaving(&mut self, sequence: Sequence, reason: Reason) {
        self.records().leaving.insert(sequence.0, reason);
    }

    #[inline]
    pub(crate) fn leaving(&self, sequence: Sequence) -> Option<Reason> {
        self.0.as_ref()?.leaving.get(sequence.0).copied()
    }
}

impl Machine {
    /// The returned messages, for a snapshot.
    pub fn returned(&self) -> impl Iterator<Item = (Sequence, Returned)> + '_ {
        let records = self.returns.0.iter().flat_map(|records| records.returned.iter());
        records.map(|(number, &record)| (Sequence(number), record.into()))
    }

    /// The messages that are being dead-lettered, for a snapshot.
    pub fn leaving(&self) -> impl Iterator<Item = (Sequence, Reason)> + '_ {
        let records = self.returns.0.iter().flat_map(|records| records.leaving.iter());
        records.map(|(number, &reason)| (Sequence(number), reason))
    }

    /// The live messages among `sequences`. A replica ignores what the log says of other numbers.
    pub(crate) fn live_among(&self, sequences: &Intervals) -> Intervals {
        let mut live = Intervals::default();
        let found = sequences.runs().iter().flat_map(|&(first, last)| self.locations.live().within(first, last));
        found.for_each(|(first, last)| live.push_run(first, last));
        live
    }

    /// Applies the logged start of dead-lettering. A leader needs this for rejected publishes, and in a deduplicating queue.
    pub fn note_leaving(&mut self, reason: Reason, sequences: &Intervals) {
        self.live_among(sequences).iter().for_each(|sequence| self.returns.note_leaving(sequence, reason));
    }

    /// Applies a logged return on a follower, which has no slots.
    pub fn note_return(&mut self, returned: &Return) {
        debug_assert!(self.slots.is_empty(), "a leader records its returns when they happen");
        for sequence in self.live_among(&returned.sequences).iter() {
            self.returns.append(sequence, self.returns.next_attempts(sequence, returned.failed), returned.until_ms);
        }
    }

    /// Applies a record of a snapshot.
    pub fn restore_returned(&mut self, sequence: Sequence, returned: Returned) {
        if self.locations.live().contains(sequence.0) {
            self.returns.restore(sequence, returned);
        }
    }

    /// Gives the ready messages from `first` on the attempts that they had in a backup, and logs them as returns.
    pub(crate) fn restore_attempts(&mut self, first: Sequence, attempts: Attempts) {
        if !self.settings.limits.as_deref().is_some_and(|limits| limits.tracks_returns) {
            return;
        }
        let acquired = attempts.acquired.min(MAX_RESTORED_RETURNS);
        let (attempts, mut sequences) =
            (Attempts { acquired, failed: attempts.failed.min(acquired) }, Intervals::default());
        for sequence in (first.0..self.next.0).map(Sequence) {
            self.ensure_slot(sequence);
            if self.slots.get(sequence.0).is_some_and(|slot| slot.state == State::Ready) {
                self.unlink(sequence);
                self.returns.append(sequence, attempts, 0);
                self.make_ready(sequence);
                sequences.push(sequence);
            }
        }
        let logged = |count| Return { failed: count < attempts.failed, until_ms: 0, sequences: sequences.clone() };
        self.journal.returned.extend((0..acquired).filter(|_| sequences.count() > 0).map(logged));
        // The restore can report success before the usual delay of settlements has passed.
        self.journal.is_awaited |= !self.journal.returned.is_empty();
    }

    /// How often a message was returned. A delivery that an earlier leader may have made counts as one failure.
    #[inline]
    pub(crate) fn attempts(&self, sequence: Sequence) -> Attempts {
        let mut attempts = self.returns.attempts(sequence);
        if sequence < self.reservation.marked && attempts.acquired == 0 {
            attempts.failed = attempts.failed.saturating_add(1);
        }
        attempts
    }

    /// Whether a client may have received the message before.
    #[inline(always)]
    pub(crate) fn is_redelivered(&self, sequence: Sequence, slot: Option<&Slot>) -> bool {
        slot.is_some_and(Slot::is_redelivered)
            || sequence < self.reservation.marked
            || self.returns.get(sequence).is_some()
    }

    /// Requeues an unlinked message that a client has returned, unless it has failed too often.
    pub(crate) fn requeue(&mut self, sequence: Sequence, failed: bool) {
        self.slot_mut(sequence).mark_redelivered();
        let Some(limits) = self.settings.limits.as_deref().filter(|limits| limits.tracks_returns) else {
            if failed {
                let failures = &mut self.returns.records().failures;
                failures.insert(sequence.0, failures.get(sequence.0).map_or(1, |count| count.saturating_add(1)));
            }
            return self.make_ready(sequence);
        };
        let (limit, retry) = (limits.delivery_limit, limits.retry);
        let attempts = self.returns.next_attempts(sequence, failed);
        if limit.is_some_and(|limit| attempts.failed > limit) {
            self.returns.append(sequence, attempts, 0);
            if !self.settings.dead_letters() {
                self.need_upkeep().given_up += 1;
            }
            return self.dispose(sequence, Reason::DeliveryLimit);
        }
        // A delay that the consumer requests overrides the queue's.
        let requested = self.returns.annotations_mut().take_until(sequence);
        let until_ms = requested.filter(|&until_ms| until_ms > self.need_upkeep().now).unwrap_or_else(|| {
            let delay = retry.and_then(|retry| retry.delay_ms(failed, attempts));
            delay.map_or(0, |delay| self.need_upkeep().now.saturating_add(delay))
        });
        self.returns.append(sequence, attempts, until_ms);
        if self.settings.durable {
            match self.journal.returned.last_mut() {
                Some(last) if (last.failed, last.until_ms) == (failed, until_ms) => last.sequences.push(sequence),
                _ => self.journal.returned.push(Return { failed, until_ms, sequences: Intervals::one(sequence) }),
            }
        }
        self.make_ready_or_delayed(sequence);
    }

    /// Makes an unlinked message ready, or delayed if it has a retry time.
    pub(crate) fn make_ready_or_delayed(&mut self, sequence: Sequence) {
        match self.returns.get(sequence).map_or(0, |returned| returned.until_ms) {
            0 => self.make_ready(sequence),
            until_ms => {
                self.slot_mut(sequence).state = State::Delayed;
                self.update_group(sequence, Progress::Pending);
                self.need_upkeep().delayed.insert(RetryTimer::new(until_ms, sequence));
            }
        }
    }

    /// The number of messages that wait for a retry.
    pub(crate) fn delayed(&self) -> u64 {
        self.upkeep.as_ref().map_or(0, |upkeep| upkeep.delayed.len() as u64)
    }

    pub(crate) fn next_retry(&self) -> Option<u64> {
        self.upkeep.as_ref()?.delayed.first().map(RetryTimer::until_ms)
    }

    /// Makes the messages ready whose retry is due. They follow those that were returned in the meantime.
    pub(crate) fn retry_due<A: Admission>(&mut self, cx: &mut Context<'_, A>) -> Result<(), Pause> {
        while let Some(upkeep) = &mut self.upkeep
            && let Some(due) = upkeep.delayed.first()
            && due.until_ms() <= upkeep.now
        {
            cx.spend(1)?;
            upkeep.delayed.remove(due);
            let sequence = due.sequence(self.next);
            self.returns.append(sequence, self.returns.attempts(sequence), 0);
            self.make_ready(sequence);
        }
        Ok(())
    }

    /// Removes the timer of a delayed message.
    pub(crate) fn cancel_retry(&mut self, sequence: Sequence) {
        if let (Some(returned), Some(upkeep)) = (self.returns.get(sequence), &mut self.upkeep) {
            upkeep.delayed.remove(RetryTimer::new(returned.until_ms, sequence));
        }
    }
}
