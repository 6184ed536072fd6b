//! The statistics of a queue.

use crate::groups::Groups;
use crate::host::{Context, Pause};
use crate::slot::State;
use crate::{Admission, Counts, Machine, Message, Sequence};

/// The search for the oldest message skips at most this many dead letters.
const HEAD_SLOTS: usize = 2 * crate::LETTERS_IN_FLIGHT;

/// Counters since this node became the leader of the queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Enqueued messages.
    pub published: u64,
    /// Deliveries to consumers that acknowledge.
    pub delivered: u64,
    /// Deliveries to consumers with automatic acknowledgement.
    pub delivered_no_ack: u64,
    /// Messages fetched with `basic.get` and manual acknowledgement.
    pub got: u64,
    /// Messages fetched with `basic.get` and automatic acknowledgement.
    pub got_no_ack: u64,
    /// Calls of `basic.get` that found no message.
    pub got_nothing: u64,
    /// Deliveries with the redelivered flag.
    pub redelivered: u64,
    /// Messages that were acknowledged.
    pub acknowledged: u64,
    /// Messages that were read from disk.
    pub read: u64,
}

/// A queue in numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Figures {
    /// Messages and consumers.
    pub counts: Counts,
    /// The counters.
    pub tally: Tally,
    /// Bytes in the bodies of ready messages.
    pub ready_bytes: u64,
    /// Bytes in the bodies of messages that are unacknowledged.
    pub unacked_bytes: u64,
    /// The memory of the queue's indexes and cached bodies, in bytes.
    pub memory_bytes: u64,
    /// Messages whose body is only on disk, in any state.
    pub on_disk: u64,
    /// Bytes in the cached bodies.
    pub bodies_in_memory: u64,
    /// The timestamp property of the oldest message.
    pub head_timestamp: Option<u64>,
    /// The enqueue time of the oldest message. Nodes of release 0.1.0 do not report it.
    pub head_enqueued_at_ms: Option<u64>,
    /// Dead-lettered messages that their target queues have not confirmed yet. They are included in [`Counts::delayed`].
    pub dead_letters: u64,
    /// Bytes in the bodies of those messages.
    pub dead_letter_bytes: u64,
    /// Ready messages that were requeued. Only queues that track returns report it.
    pub requeued: u64,
    /// The message groups that have messages.
    pub message_groups: u64,
}

impl Tally {
    /// Counts a delivery.
    pub(crate) fn handed_out(&mut self, is_got: bool, no_ack: bool, is_redelivered: bool) {
        let counter = match (is_got, no_ack) {
            (false, false) => &mut self.delivered,
            (false, true) => &mut self.delivered_no_ack,
            (true, false) => &mut self.got,
            (true, true) => &mut self.got_no_ack,
        };
        *counter += 1;
        self.redelivered += u64::from(is_redelivered);
    }
}

impl Machine {
    /// The queue in numbers. `head_timestamp` is that of the last call of [`Shard::figures`](crate::Shard::figures).
    #[must_use]
    pub fn figures(&self) -> Figures {
        let upkeep = self.upkeep.as_deref();
        let index_bytes = size_of::<Self>()
            + self.locations.memory_bytes()
            + self.slots.memory_bytes()
            + self.bodies.memory_bytes()
            + self.ready.memory_bytes()
            + self.returns.memory_bytes()
            + self.groups().map_or(0, Groups::memory_bytes)
            + upkeep.map_or(0, |upkeep| {
                upkeep.delayed.memory_bytes() + upkeep.keys.memory_bytes() + upkeep.hints.memory_bytes()
            });
        let remembered = self.head_timestamp.filter(|(sequence, _)| Some(*sequence) == self.oldest());
        Figures {
            counts: self.counts(),
            tally: self.tally,
            ready_bytes: self.ready_body_bytes(),
            unacked_bytes: self.unacked_bytes,
            memory_bytes: (index_bytes + self.letter_bytes()) as u64 + self.cached_bytes,
            on_disk: self.uncached(),
            bodies_in_memory: self.cached_bytes,
            head_timestamp: remembered.and_then(|(_, timestamp)| timestamp),
            head_enqueued_at_ms: remembered.map(|_| self.head_enqueued_at_ms).filter(|&ms| ms > 0),
            dead_letters: self.letters(),
            dead_letter_bytes: upkeep.map_or(0, |upkeep| upkeep.letters.body_bytes),
            requeued: self.ready.returned_len(),
            message_groups: self.groups().map_or(0, Groups::count),
        }
    }

    /// The oldest message that is ready, delayed or unacknowledged.
    fn oldest(&self) -> Option<Sequence> {
        let indexed = self.slots.iter().take(HEAD_SLOTS).find(|(_, slot)| slot.state != State::Leaving);
        indexed.map(|(number, _)| number).into_iter().chain(self.ready.normal.first()).min().map(Sequence)
    }

    /// Remembers the timestamp property and enqueue time of the oldest message. An evicted message is read once, and is not cached.
    pub(crate) fn find_head_timestamp<A: Admission>(
        &mut self,
        timestamp_of: fn(&Message) -> Option<u64>,
        cx: &mut Context<'_, A>,
    ) -> Result<(), Pause> {
        let Some(head) = self.oldest().filter(|&head| self.head_timestamp.is_none_or(|(known, _)| known != head))
        else {
            return Ok(());
        };
        let (timestamp, stamp) = match self.cached(head) {
            Some(message) => (timestamp_of(message), self.slots.get(head.0).map(|slot| slot.stamp())),
            None => {
                let chunk = self.locations.find(head.0).expect("an uncached message has a location");
                let records = cx.read(self.id, &chunk.part(head.0, head.0 + 1, 1))?;
                let record = records.first().and_then(Option::as_ref);
                (record.and_then(|loaded| timestamp_of(&loaded.message)), record.map(|loaded| loaded.stamp))
            }
        };
        self.head_timestamp = Some((head, timestamp));
        self.head_enqueued_at_ms = stamp.map_or(0, |stamp| stamp.enqueued_at_ms);
        Ok(())
    }
}
