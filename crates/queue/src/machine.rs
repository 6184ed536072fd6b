//! The state of one queue, and how messages enter and leave it.

use std::sync::LazyLock;

use crate::cache::{Body, ReadAhead};
use crate::collections::{LazyBox, SequenceMap, SharedDefault};
use crate::consumers::Consumers;
use crate::dispatch::Dispatcher;
use crate::early::Early;
use crate::groups::Progress;
use crate::holders::Holders;
use crate::locations::Locations;
use crate::ready::Ready;
use crate::reservation::{Reservation, Reserved};
use crate::returns::Returns;
use crate::slot::{Slot, State};
use crate::unindexed::Unindexed;
use crate::upkeep::Upkeep;
use crate::{
    Annotations, Chunk, Counts, Intervals, Message, QueueId, Reason, Release, Return, Sequence, Settings, Stamp, Tally,
};

/// A journal sorts its removals if they have more intervals than this. Adjacent ones then merge, which makes them cheaper to log and
/// to apply.
const SORT_REMOVALS_ABOVE: usize = 256;

/// The changes of a durable queue that are not in the log yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Journal {
    /// Settled messages, which are to be removed.
    pub removed: Intervals,
    /// Requeued messages in the order of their return, in a queue that tracks returns.
    pub returned: Vec<Return>,
    /// Annotations that consumers have added.
    pub annotated: Vec<(Annotations, Intervals)>,
    /// Messages that are being dead-lettered, with the reason.
    pub leaving: Vec<(Reason, Intervals)>,
    /// The queue counts as used until this time in milliseconds since the Unix epoch, or [`Journal::IN_USE`].
    pub used_until_ms: Option<u64>,
    /// The new range of messages that may be delivered.
    pub reserved: Option<Reserved>,
    /// A message group waits for one of the removals, or a restore for its delivery counts. This flag is not logged.
    pub is_awaited: bool,
}

impl Journal {
    /// The queue has consumers, so it counts as used until further notice.
    pub const IN_USE: u64 = u64::MAX;
    /// The queue's leader has deleted it. Final: no later use replaces it.
    pub const DELETED: u64 = u64::MAX - 1;

    /// Whether a consumer waits for it.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        self.is_awaited || self.reserved.is_some_and(|reserved| reserved.is_urgent)
    }
}

impl SharedDefault for Journal {
    #[inline]
    fn shared_default() -> &'static Self {
        static EMPTY: LazyLock<Journal> = LazyLock::new(Journal::default);
        &EMPTY
    }
}

/// A queue.
///
/// A message has up to three independent parts: a location, a slot and a cached body.
///
/// - An unsettled message has a slot, or else it is *unindexed*: it is in the normal lane and has a location.
/// - An unsettled message has a location or a cached body. With a location, its body can be evicted in any state.
/// - A settled message has only a location, until its removal is applied.
#[derive(Debug)]
pub struct Machine {
    pub(crate) id: QueueId,
    pub(crate) settings: Settings,
    /// The number of the next message. It is higher than any number that was ever used.
    pub(crate) next: Sequence,
    pub(crate) locations: LazyBox<Locations>,
    /// Messages below this number have a location, and the others have none. It is `u64::MAX` in a durable queue.
    pub(crate) stored_below: u64,
    /// File and offset of the log entry that had the last message, and how many messages it has had so far.
    last_entry: (u64, u32, u32),
    pub(crate) slots: SequenceMap<Slot>,
    /// Each has a slot that is not estimated.
    pub(crate) bodies: SequenceMap<Body>,
    /// The total length of the bodies in `bodies`.
    pub(crate) cached_bytes: u64,
    /// The total length of the messages without a location, with their envelopes and properties.
    pub(crate) unstored_bytes: u64,
    pub(crate) read_ahead: ReadAhead,
    /// The unindexed messages, and the slots in the state `Ready`.
    pub(crate) ready: Ready,
    /// The body bytes of the slots in the state `Ready`.
    pub(crate) ready_bytes: u64,
    pub(crate) unindexed: Unindexed,
    /// Lists each slot in the state `Held` under its holder.
    pub(crate) holders: Holders,
    /// The number of slots in the state `Held`, and their body bytes.
    pub(crate) unacked: u64,
    pub(crate) unacked_bytes: u64,
    /// Every message that this leader has delivered is below this number.
    pub(crate) delivered_below: Sequence,
    pub(crate) consumers: Consumers,
    pub(crate) returns: Returns,
    /// Exists once the queue has needed more than delivery. Most queues never do.
    pub(crate) upkeep: Option<Box<Upkeep>>,
    /// Exists exactly if the settings have a pause, a rate or groups. The queue then has an `upkeep`.
    pub(crate) dispatcher: Option<Box<Dispatcher>>,
    pub(crate) reservation: Reservation,
    /// In a non-durable queue, only `removed` is used. It lists spilled messages until the end of the turn.
    pub(crate) journal: LazyBox<Journal>,
    /// The value of `next`, and the time, when this node became the queue's leader.
    pub(crate) begun: (Sequence, u64),
    /// Exists once the queue has been allowed to deliver before the sync.
    pub(crate) early: Option<Box<Early>>,
    pub(crate) tally: Tally,
    /// The oldest message when the figures were last taken, and its timestamp property.
    pub(crate) head_timestamp: Option<(Sequence, Option<u64>)>,
    /// The enqueue time of that message, or 0 if it is unreadable.
    pub(crate) head_enqueued_at_ms: u64,
}

impl Machine {
    /// An empty queue.
    #[must_use]
    pub fn new(id: QueueId, settings: Settings) -> Self {
        let mut machine = Self {
            id,
            next: Sequence(0),
            locations: LazyBox::default(),
            stored_below: if settings.durable { u64::MAX } else { 0 },
            last_entry: (0, 0, 0),
            slots: SequenceMap::default(),
            bodies: SequenceMap::default(),
            cached_bytes: 0,
            unstored_bytes: 0,
            read_ahead: ReadAhead::default(),
            ready: Ready::new(&settings),
            ready_bytes: 0,
            unindexed: Unindexed::default(),
            holders: Holders::default(),
            unacked: 0,
            unacked_bytes: 0,
            delivered_below: Sequence(0),
            consumers: Consumers::new(settings.consumer_strategy),
            returns: Returns::default(),
            upkeep: settings.need_upkeep().then(Box::default),
            dispatcher: None,
            reservation: Reservation::new(&settings),
            journal: LazyBox::default(),
            begun: (Sequence(0), 0),
            early: None,
            tally: Tally::default(),
            head_timestamp: None,
            head_enqueued_at_ms: 0,
            settings,
        };
        machine.configure_dispatch();
        machine
    }

    /// The queue's settings.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The number that the next message will get.
    #[must_use]
    pub fn next_sequence(&self) -> Sequence {
        self.next
    }

    /// The numbers of messages and consumers.
    #[must_use]
    pub fn counts(&self) -> Counts {
        let requeuing = self.requeuing();
        Counts {
            ready: self.ready.len() + requeuing,
            unacked: self.unacked - requeuing,
            consumers: u32::try_from(self.consumers.len()).unwrap_or(u32::MAX),
            delayed: self.delayed() + self.letters(),
            active: self.consumers.active(),
            is_waited_for: self.consumers.has_room(),
        }
    }

    /// Takes the changes that are to be logged.
    pub fn take_journal(&mut self) -> Journal {
        let Some(mut journal) = self.journal.take() else { return Journal::default() };
        if journal.removed.runs().len() > SORT_REMOVALS_ABOVE {
            journal.removed = journal.removed.sorted();
        }
        journal.is_awaited |= self.groups().is_some_and(|groups| groups.awaits(&journal.removed));
        *journal
    }

    // ---- entering ---------------------------------------------------------------------------------------------------

    /// Appends a message to a non-durable queue. `now` is the time of the turn.
    #[inline]
    pub fn enqueue(&mut self, message: Message, stamp: Stamp, now: u64) {
        if stamp.ttl_ms != Stamp::NO_TTL {
            self.need_upkeep();
        }
        self.tally.published += 1;
        let sequence = self.take_sequence();
        let slot = Slot::new(stamp, body_bytes(&message));
        if self.settings.limits.is_some() {
            if !self.claim_key(sequence, &message, stamp, now) {
                if self.settings.durable {
                    self.group_new(sequence, &message, stamp, Progress::Withdrawn);
                }
                return self.log_removal(sequence);
            }
            self.group_new(sequence, &message, stamp, Progress::Ready);
        }
        self.ready.insert(self.key_of(sequence, &slot), sequence);
        self.ready_bytes += u64::from(slot.body_bytes);
        self.slots.insert(sequence.0, slot);
        self.cache(sequence, message, now);
    }

    /// Appends a committed message to a durable queue. Its body is cached if `may_cache` and no backlog on disk precedes it
    /// in its lane or group, or if a consumer waits for it.
    #[inline]
    pub(crate) fn enqueue_committed(
        &mut self,
        message: Message,
        stamp: Stamp,
        chunk: Chunk,
        may_cache: bool,
        now: u64,
    ) {
        let has_own_lane = self.settings.limits.is_some() && self.settings.lane_of(&stamp) != self.ready.normal_lane();
        let is_cached = (may_cache && (has_own_lane || self.unindexed.count() == 0))
            || (self.ready.len() == 0 && self.consumers.next().is_some());
        let needs_index =
            has_own_lane || self.settings.rule(|limits| limits.unique).is_some() || self.groups().is_some();
        // A scan in progress indexes the message in its order.
        if (!is_cached && !needs_index) || self.is_scanning() {
            return self.enqueue_stored(chunk);
        }
        let sequence = self.next;
        self.store(chunk);
        self.enqueue(message, stamp, now);
        let is_near = || self.groups().is_some_and(|it| it.contains(sequence) && !it.is_far_back(sequence));
        if !(is_cached || (may_cache && is_near())) {
            self.evict_one(sequence);
        }
    }

    /// Appends messages of a log entry to a durable queue without indexing them. `first` and `skip` of the chunk are ignored.
    #[inline]
    pub fn enqueue_stored(&mut self, chunk: Chunk) {
        if chunk.marks.timed {
            self.need_upkeep();
        }
        self.store(chunk);
        self.tally.published += u64::from(chunk.count);
        let end = self.next.0 + u64::from(chunk.count);
        self.ready.normal.insert(self.next.0, end - 1);
        self.unindexed.add(self.next.0, chunk.count.into(), chunk.body_bytes.into());
        self.next = Sequence(end);
    }

    /// Records the location of the next messages.
    #[inline]
    pub(crate) fn store(&mut self, chunk: Chunk) {
        let (file, offset, count) = self.last_entry;
        let skip = if (file, offset) == (chunk.file, chunk.offset) { count } else { 0 };
        self.last_entry = (chunk.file, chunk.offset, skip + chunk.count);
        self.locations.push(Chunk { first: self.next.0, skip, ..chunk });
    }

    #[inline]
    pub(crate) fn take_sequence(&mut self) -> Sequence {
        self.next.0 += 1;
        Sequence(self.next.0 - 1)
    }

    // ---- changing state ---------------------------------------------------------------------------------------------

    /// Takes a message out of the lane, timer or holder of its current state. The caller must give it a new state or discard it.
    #[inline]
    pub(crate) fn unlink(&mut self, sequence: Sequence) {
        let slot = *self.slots.get(sequence.0).expect("only indexed messages change their state");
        match slot.state {
            State::Ready => {
                self.ready.remove(self.key_of(sequence, &slot), sequence);
                self.ready_bytes -= u64::from(slot.body_bytes);
            }
            State::Delayed => self.cancel_retry(sequence),
            State::Held => {
                self.consumers.credit(self.holders.id(slot.holder), 1);
                self.slot_mut(sequence).state = State::Ready;
                self.holders.release(slot.holder, 1, &self.slots);
                (self.unacked, self.unacked_bytes) =
                    (self.unacked - 1, self.unacked_bytes - u64::from(slot.body_bytes));
            }
            State::Leaving => self.need_upkeep().letters.body_bytes -= u64::from(slot.body_bytes),
        }
    }

    #[inline]
    pub(crate) fn slot_mut(&mut self, sequence: Sequence) -> &mut Slot {
        self.slots.get_mut(sequence.0).expect("only indexed messages change their state")
    }

    /// Whether a message is in the queue and is not settled.
    pub(crate) fn contains(&self, sequence: Sequence) -> bool {
        self.slots.get(sequence.0).is_some() || self.ready.normal.contains(sequence.0)
    }

    // ---- leaving ----------------------------------------------------------------------------------------------------

    /// Settles an unlinked message for good. Returns its body if that was cached.
    #[inline(always)]
    pub(crate) fn discard(&mut self, sequence: Sequence) -> Option<Message> {
        self.log_removal(sequence);
        self.drop_slot(sequence)
    }

    #[inline]
    pub(crate) fn log_removal(&mut self, sequence: Sequence) {
        if sequence.0 < self.stored_below {
            self.journal.removed.push(sequence);
        }
    }

    /// Drops the slot and the body of an unlinked message. Replicated state stays until the removal is applied.
    #[inline(always)]
    pub(crate) fn drop_slot(&mut self, sequence: Sequence) -> Option<Message> {
        if !self.settings.durable {
            self.returns.forget_within(sequence.0, sequence.0);
        }
        self.slots.remove(sequence.0);
        if let Some(upkeep) = &mut self.upkeep {
            upkeep.hints.remove(sequence.0);
            self.release_key(sequence);
            if self.settings.durable {
                self.update_group(sequence, Progress::Withdrawn);
            } else {
                self.leave_groups(sequence.0, sequence.0);
            }
        }
        self.uncache(sequence)
    }

    /// Applies the removal of messages, whatever their state. Appends the disk space that they retained to `releases`.
    pub fn remove(&mut self, sequences: &Intervals, releases: &mut Vec<Release>) {
        for &(first, last) in sequences.runs() {
            if first < self.next.0 {
                let last = last.min(self.next.0 - 1);
                self.forget_within(first, last);
                self.locations.remove(first, last, false, releases);
            }
        }
    }

    /// Removes everything of the messages `first..=last` except for their locations.
    pub(crate) fn forget_within(&mut self, first: u64, last: u64) {
        self.leave_groups(first, last);
        let mut from = first;
        while let Some(number) = self.slots.first_within(from, last) {
            self.unlink(Sequence(number));
            self.drop_slot(Sequence(number));
            from = number + 1;
        }
        while let Some((from, to)) = self.ready.normal.remove_first_within(first, last) {
            self.unindexed.subtract_unread(from, to);
            self.release_keys_within(from, to);
        }
        self.returns.forget_within(first, last);
    }

    /// Applies the removals of a non-durable queue, which wait for no log.
    #[inline]
    pub(crate) fn release_spilled(&mut self, releases: &mut Vec<Release>) {
        if !self.settings.durable && !self.journal.removed.is_empty() {
            for &(first, last) in std::mem::take(&mut self.journal.removed).runs() {
                self.locations.remove(first, last, false, releases);
            }
        }
    }
}

#[inline]
pub(crate) fn body_bytes(message: &Message) -> u32 {
    u32::try_from(message.body_len()).expect("messages are limited to less than 4 GiB")
}
