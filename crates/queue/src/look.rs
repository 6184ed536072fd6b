//! Looking at the messages of a queue without taking them: nothing is handed out, marked, reordered or brought back from disk.
//!
//! A look is a step of bounded length, so that the queue's shard goes on with its clients between two of them. What is on disk only is answered as
//! places ([`Chunk`]): the caller reads them, beside the shard. Between two steps messages come and go. None is seen twice, because a
//! message keeps its sequence for life.

use crate::cold::Chunk;
use crate::live::{Slot, State};
use crate::{ConsumerId, Machine, Message, QueueId, Sequence, Shard, Stamp};

/// Places for messages that are looked at in one step: some dozens of microseconds.
const STEP_PLACES: usize = 1000;
/// Chunks of the part on disk that one step answers.
const STEP_CHUNKS: usize = 64;

/// Who has a message that is seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// Ready: it can be delivered.
    Ready,
    /// Delayed: it came back and is held back for a while.
    Delayed,
    /// A consumer, or a channel that got it.
    Out(ConsumerId),
    /// Leaving: it is on its way as a dead letter.
    Leaving,
}

/// A message in memory, as it was when somebody looked.
#[derive(Clone, Debug)]
pub struct Sight {
    /// Its place in the queue.
    pub sequence: Sequence,
    /// Who has it.
    pub standing: Standing,
    /// It may have been seen by a consumer before.
    pub redelivered: bool,
    /// What it said when it entered.
    pub stamp: Stamp,
    /// The message, which shares its memory with the queue.
    pub message: Message,
}

/// A part of what is seen, in the order of the sequences.
#[derive(Clone, Debug)]
pub enum Seen {
    /// A message in memory.
    Here(Sight),
    /// Messages that are on disk only: all of them are ready.
    OnDisk {
        /// Where they lie.
        chunk: Chunk,
        /// Which of the chunk's numbers are alive, from where the look began.
        alive: Vec<(u64, u64)>,
    },
}

/// How long messages of a queue live.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lifetimes {
    /// The queue's own time to live, in milliseconds.
    pub(crate) ttl_ms: Option<u64>,
    /// Messages below this were there when the node took the queue over, at this time in milliseconds since 1970.
    pub(crate) begun: (Sequence, u64),
}

impl Lifetimes {
    /// When a message expires, in milliseconds since 1970.
    #[must_use]
    pub fn deadline(&self, sequence: Sequence, mut stamp: Stamp) -> Option<u64> {
        let (end, begun_ms) = self.begun;
        if sequence < end {
            // The clock that gave it its time may have been ahead: it did not come after the queue was taken over.
            stamp.enqueued_at_ms = stamp.enqueued_at_ms.min(begun_ms);
        }
        stamp.deadline(self.ttl_ms)
    }
}

/// One step.
#[derive(Clone, Debug, Default)]
pub struct Look {
    /// What was seen.
    pub seen: Vec<Seen>,
    /// Where the next step begins; `None`: there is nothing more.
    pub next: Option<Sequence>,
    /// When messages expire.
    pub lifetimes: Lifetimes,
    /// What is on disk only and below this may have been seen by a consumer before.
    pub marked: Sequence,
    /// The number that the next message will get.
    pub end: Sequence,
}

impl Machine {
    pub(crate) fn lifetimes(&self) -> Lifetimes {
        Lifetimes { ttl_ms: self.settings.rule(|limits| limits.message_ttl_ms), begun: self.begun }
    }

    /// Looks at messages from a sequence on, as far as one step goes.
    #[must_use]
    pub fn look(&self, from: Sequence) -> Look {
        let mut look = Look {
            lifetimes: self.lifetimes(),
            marked: self.reservation.marked,
            end: self.next_sequence(),
            ..Look::default()
        };
        let mut places = STEP_PLACES;
        for (number, slot) in self.live.slots_from(from.0) {
            let Some(left) = places.checked_sub(1) else {
                look.next = Some(Sequence(number));
                return look;
            };
            places = left;
            look.seen.extend(slot.and_then(|slot| self.sight(number, slot)));
        }
        look.next = self.look_at_cold(from.0.max(self.live.next_sequence().0), places, &mut look.seen);
        look
    }

    /// The part of the queue in which messages are on disk only, but for some. Returns where to go on.
    fn look_at_cold(&self, from: u64, mut places: usize, seen: &mut Vec<Seen>) -> Option<Sequence> {
        let mut chunks = STEP_CHUNKS;
        for chunk in self.cold.chunks_from(from) {
            let first = chunk.first.max(from);
            if !chunk.is_held() {
                let (Some(left), Some(left_chunks)) = (places.checked_sub(1), chunks.checked_sub(1)) else {
                    return Some(Sequence(first));
                };
                (places, chunks) = (left, left_chunks);
                // What was purged is only waiting for its removal.
                if chunk.first >= self.purged_up_to {
                    let alive = self.cold.removed().gaps_within(first, chunk.end() - 1);
                    seen.push(Seen::OnDisk { chunk: *chunk, alive });
                }
                continue;
            }
            for number in first..chunk.end() {
                let Some(left) = places.checked_sub(1) else { return Some(Sequence(number)) };
                places = left;
                seen.extend(self.live.get(Sequence(number)).and_then(|slot| self.sight(number, slot)));
            }
        }
        None
    }
}

impl Machine {
    /// What is seen of a message in memory: nothing, if it was settled and only waits for its removal.
    fn sight(&self, number: u64, slot: &Slot) -> Option<Seen> {
        let standing = match slot.state {
            State::Ready => Standing::Ready,
            State::Delayed => Standing::Delayed,
            State::Out(holder) => Standing::Out(holder),
            State::Leaving => Standing::Leaving,
            State::Settled => return None,
        };
        let sequence = Sequence(number);
        let message = self.annotated(sequence).unwrap_or_else(|| slot.message.clone());
        Some(Seen::Here(Sight { sequence, standing, redelivered: slot.redelivered, stamp: slot.stamp, message }))
    }
}

impl Shard {
    /// Looks at messages of a queue, as [`Machine::look`]. `None`: there is no such queue.
    #[must_use]
    pub fn look(&self, queue: QueueId, from: Sequence) -> Option<Look> {
        self.queue(queue).map(|machine| machine.look(from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Intervals, Settings};

    const HOLDER: ConsumerId = ConsumerId { connection: 1, local: 1 };

    fn queue(messages: u64) -> Machine {
        let mut machine = Machine::new(QueueId(1), Settings::default());
        for number in 0..messages {
            machine.enqueue(Message::from_parts(b"\0\0", b"\0\0", &number.to_be_bytes()), Stamp::default(), None);
        }
        machine
    }

    /// All sequences with who has them, and how many steps that took.
    fn walk(machine: &Machine) -> (Vec<(u64, Standing)>, usize) {
        let (mut all, mut steps, mut from) = (Vec::new(), 0, Some(Sequence(0)));
        while let Some(next) = from {
            let look = machine.look(next);
            all.extend(look.seen.into_iter().map(|seen| match seen {
                Seen::Here(sight) => (sight.sequence.0, sight.standing),
                Seen::OnDisk { .. } => panic!("nothing is on disk"),
            }));
            (from, steps) = (look.next, steps + 1);
        }
        (all, steps)
    }

    #[test]
    fn a_look_sees_each_message_once_in_bounded_steps_and_changes_nothing() {
        let mut machine = queue(2500);
        let got = machine.get(HOLDER, false).expect("there are some");
        machine.remove(&Intervals::one(Sequence(7)), &mut Vec::new());
        let counts = machine.counts();
        let (all, steps) = walk(&machine);
        assert_eq!(steps, 3);
        assert_eq!(all.len(), 2499);
        assert_eq!(all[0], (got.sequence.0, Standing::Out(HOLDER)));
        assert!(all.windows(2).all(|pair| pair[0].0 < pair[1].0), "in the order of their places");
        assert!(all[1..].iter().all(|(number, standing)| *number != 7 && *standing == Standing::Ready));
        assert_eq!(machine.counts(), counts);
        assert_eq!(machine.get(HOLDER, false).map(|got| (got.sequence, got.redelivered)), Some((Sequence(1), false)));
    }
}
