//! What happened to the messages of a queue, in numbers that only grow: for rates.

use crate::live::State;
use crate::{Counts, Machine, Message, QueueId, Shard};

/// So many messages at the head are looked at for one that is not settled yet: more settled ones wait for the log only under load, and then the head changes all the time.
const HEAD_PLACES: usize = 64;

/// Counted since the node has the queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Messages that came in.
    pub published: u64,
    /// Deliveries to consumers that acknowledge.
    pub delivered: u64,
    /// Deliveries to consumers that do not.
    pub delivered_no_ack: u64,
    /// Messages that were got, to be acknowledged.
    pub got: u64,
    /// Messages that were got and settled at once.
    pub got_no_ack: u64,
    /// Gets that found nothing.
    pub got_nothing: u64,
    /// Of all that were handed out, those that may have been before.
    pub redelivered: u64,
    /// Messages that were acknowledged.
    pub acknowledged: u64,
    /// Messages that were brought back from disk.
    pub read: u64,
}

/// A queue in numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Figures {
    /// Messages and consumers.
    pub counts: Counts,
    /// What happened so far.
    pub tally: Tally,
    /// Bytes in the bodies of ready messages.
    pub ready_bytes: u64,
    /// Bytes in the bodies of messages that are out with a consumer or holder.
    pub unacked_bytes: u64,
    /// Memory that the queue takes, in bytes: of messages only what is not on disk alone.
    pub memory_bytes: u64,
    /// Ready messages that are on disk only.
    pub on_disk: u64,
    /// Bytes in the bodies of the others, and of what is out.
    pub bodies_in_memory: u64,
    /// The timestamp of the first message, if that names one and is in memory.
    pub head_timestamp: Option<u64>,
    /// Dead-lettered messages that their target queues have not confirmed yet. They are included in [`Counts::delayed`].
    pub dead_letters: u64,
    /// Bytes in the bodies of those messages. Only durable queues report it.
    pub dead_letter_bytes: u64,
    /// Ready messages that were requeued. Only queues that track returns report it.
    pub requeued: u64,
}

impl Tally {
    /// A message was handed out.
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
    /// The queue in numbers. `timestamp_of`: what a message says of its time.
    #[must_use]
    pub fn figures(&self, timestamp_of: fn(&Message) -> Option<u64>) -> Figures {
        let mut first = self.live.iter().take(HEAD_PLACES);
        let head = first.find(|(_, slot)| !matches!(slot.state, State::Settled | State::Leaving));
        let slot_in = |sequence, state| self.live.get(sequence).filter(|slot| slot.state == state);
        Figures {
            counts: self.counts(),
            tally: self.tally,
            ready_bytes: self.ready_body_bytes(),
            unacked_bytes: self.unacked_bytes,
            memory_bytes: size_of::<Self>() as u64 + self.ready_bytes + self.unacked_bytes,
            on_disk: self.cold_ready(),
            bodies_in_memory: self.ready_bytes + self.unacked_bytes,
            head_timestamp: head.and_then(|(_, slot)| timestamp_of(&slot.message)),
            dead_letters: self.letters(),
            dead_letter_bytes: self
                .leaving()
                .filter_map(|(sequence, _)| slot_in(sequence, State::Leaving))
                .map(|slot| slot.message.body_len() as u64)
                .sum(),
            requeued: self.returns.iter().filter_map(|(sequence, _)| slot_in(sequence, State::Ready)).count() as u64,
        }
    }
}

impl Shard {
    /// These queues in numbers, or all, as [`Machine::figures`] has them.
    #[must_use]
    pub fn figures(
        &self,
        only: Option<&[QueueId]>,
        timestamp_of: fn(&Message) -> Option<u64>,
    ) -> Vec<(QueueId, Figures)> {
        match only {
            Some(queues) => queues.iter().filter_map(|&id| Some((id, self.queue(id)?.figures(timestamp_of)))).collect(),
            None => self.queues().map(|(queue, machine)| (queue, machine.figures(timestamp_of))).collect(),
        }
    }
}
