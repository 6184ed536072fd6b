//! The change of a durable queue between follower and leader.
//!
//! Both roles start from the replicated state alone: no consumers, no timers, and every message on disk. A follower holds no messages
//! in memory, so its promotion takes constant time per queue, whatever the size of the backlog.

use crate::{Chunk, Machine, Message, Place, Sequence, Settings, Stamp};

/// Returns the chunk that refers to the stored copy of an in-memory message.
pub type Locate = fn(Sequence, &Message, Place, Stamp) -> Chunk;

/// How long a new leader waits for the other nodes, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailoverTimeouts {
    /// An auto-delete queue is deleted if none of its consumers is reported within this time.
    pub consumers_return_ms: u64,
    /// Dead-lettering is paused for this time, in which the leader learns which messages of its predecessor have arrived. That takes
    /// milliseconds, or one election if the leader of the target queue has failed too.
    pub dead_letters_arrive_ms: u64,
}

impl FailoverTimeouts {
    /// The timeouts for the default election timeout.
    pub const DEFAULT: Self = Self { consumers_return_ms: 6000, dead_letters_arrive_ms: 1000 };
}

impl Default for FailoverTimeouts {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl Machine {
    /// The locations of all stored messages, in sequence order.
    #[must_use]
    pub fn stored_chunks(&self, locate: Locate) -> Vec<Chunk> {
        let in_memory = self
            .messages()
            .filter_map(|(sequence, message, place, stamp)| Some(locate(sequence, message, place?, stamp)));
        let mut chunks: Vec<Chunk> = in_memory.chain(self.cold_chunks().copied()).collect();
        // A message in memory can follow messages that are only on disk.
        chunks.sort_by_key(|chunk| chunk.first);
        chunks.dedup_by(|next, last| last.end() == next.first && last.absorb(next));
        chunks
    }

    /// Discards the leader-local state. The result equals the queue that a snapshot would restore.
    pub(crate) fn reset(&mut self, settings: Settings, locate: Locate) {
        let (next, handed_out) = (self.next_sequence(), self.handed_out_up_to());
        let mut reset = if self.messages().next().is_some() {
            let removed: Vec<(u64, u64)> = self.cold_removed().collect();
            Self::restore(self.id, settings, next, handed_out, self.stored_chunks(locate), &removed)
        } else {
            let first = self.cold.front().map_or(next, |chunk| Sequence(chunk.first));
            let mut empty = Self::restore(self.id, settings, first, handed_out, Vec::new(), &[]);
            empty.cold = std::mem::take(&mut self.cold);
            empty.cold.picks = crate::picking::Picks::default();
            empty
        };
        reset.returns = std::mem::take(&mut self.returns);
        reset.returns.forget_unlogged();
        if self.used_until_ms() > 0 {
            reset.note_use(self.used_until_ms());
        }
        *self = reset;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ConsumerId, Intervals, Marks, QueueId, Reason};

    fn locate(sequence: Sequence, _: &Message, place: Place, _: Stamp) -> Chunk {
        Chunk { first: sequence.0, count: 1, file: place.file, offset: place.offset, ..Chunk::default() }
    }

    fn durable() -> Settings {
        Settings { durable: true, ..Settings::default() }
    }

    #[test]
    fn a_follower_is_promoted_without_copying_its_backlog() {
        let mut machine = Machine::new(QueueId(1), durable());
        for offset in 0..100 {
            let marks = Marks { timed: offset == 0, ranked: false };
            machine.enqueue_cold(Chunk { count: 10, file: 1, offset, marks, ..Chunk::default() }, 0);
        }
        machine.remove(&(5..8).map(Sequence).collect(), &mut Vec::new());
        machine.note_handed_out(Sequence(20));
        machine.note_leaving(Reason::Expired, &Intervals::one(Sequence(30)));
        machine.note_use(77);
        let address = machine.cold_chunks().next().map(std::ptr::from_ref);

        machine.reset(durable(), locate);
        assert_eq!(machine.cold_chunks().next().map(std::ptr::from_ref), address);
        assert_eq!((machine.counts().ready, machine.next_sequence()), (997, Sequence(1000)));
        assert_eq!((machine.handed_out_up_to(), machine.used_until_ms()), (Sequence(20), 77));
        assert!(machine.leaving().eq([(Sequence(30), Reason::Expired)]));
        assert!(machine.cold.marks().timed);
        machine.remove(&(0..10).map(Sequence).collect(), &mut Vec::new());
        assert!(!machine.cold.marks().timed);
    }

    #[test]
    fn a_former_leader_keeps_the_messages_whose_removal_is_not_logged() {
        for in_memory in [0, 3] {
            let mut machine = Machine::new(QueueId(1), durable());
            for offset in 0..in_memory {
                let message = Message::from_parts(b"\0\0", b"\0\0", b"body");
                machine.enqueue(message, Stamp::default(), Some(Place { file: 1, offset }));
            }
            machine.enqueue_cold(Chunk { count: 10, file: 2, ..Chunk::default() }, 0);
            machine.hand_out_freely();
            machine.get(ConsumerId { connection: 1, local: 1 }, false);
            machine.purge();
            assert_eq!(machine.counts().ready, 0);

            machine.reset(durable(), locate);
            assert_eq!((machine.counts().ready, machine.counts().unacked), (10 + u64::from(in_memory), 0));
            assert_eq!((machine.messages().count(), machine.take_journal()), (0, crate::Journal::default()));
        }
    }
}
