//! Taking selected messages of a queue for an operation that moves them elsewhere ([`Op::Pick`](crate::Op::Pick)).
//!
//! A *mover* holds its messages as a channel holds those of a `basic.get`, but no client has seen them. They therefore return to their
//! position without the redelivered flag and without a failure. Picking is not logged.

use std::collections::BTreeSet;

use crate::host::{Context, Pause};
use crate::slot::State;
use crate::{Admission, ConsumerId, Intervals, Machine, Outcome, Sequence};

impl ConsumerId {
    const MOVER: u32 = u32::MAX;

    /// The mover of a connection.
    #[must_use]
    pub fn mover(connection: u64) -> Self {
        Self { connection, local: Self::MOVER }
    }

    /// Whether this is a mover.
    #[must_use]
    pub fn is_mover(self) -> bool {
        self.local == Self::MOVER
    }
}

impl Machine {
    /// Reads the unindexed ones of these messages if the queue has a limit in bytes, so that picking them keeps its size exact.
    pub(crate) fn load_to_pick<A: Admission>(
        &mut self,
        sequences: &Intervals,
        cx: &mut Context<'_, A>,
    ) -> Result<(), Pause> {
        let has_limit = self.settings.rule(|limits| limits.max_length_bytes).is_some();
        let wanted: BTreeSet<Sequence> = sequences.iter().take_while(|_| has_limit).collect();
        for &sequence in &wanted {
            if self.slots.get(sequence.0).is_none() && self.contains(sequence) {
                self.index_chunk(sequence, |it| wanted.contains(&it), cx)?;
            }
        }
        Ok(())
    }

    /// Gives the ready ones of these messages to a mover, wherever they are in the queue, and returns them.
    pub fn pick(&mut self, mover: ConsumerId, sequences: &Intervals) -> Intervals {
        let mut picked = Intervals::default();
        for sequence in sequences.iter() {
            if self.ensure_slot(sequence).is_some_and(|slot| slot.state == State::Ready) {
                self.unlink(sequence);
                self.hold(sequence, mover);
                self.watch_key(sequence);
                picked.push(sequence);
            }
        }
        picked
    }

    /// Settles the messages that a mover acknowledges without holding them, because it picked them under an earlier leader.
    pub(crate) fn settle_moved(&mut self, sequences: &Intervals, outcome: Outcome) {
        for sequence in sequences.iter().filter(|_| outcome == Outcome::Ack) {
            if !self.may_have_dropped_copy(sequence)
                && self
                    .ensure_slot_to_take(sequence)
                    .is_some_and(|slot| matches!(slot.state, State::Ready | State::Delayed))
            {
                self.unlink(sequence);
                self.discard(sequence);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{KeyOf, Message, QueueId, QueueLimits, Settings, Stamp};

    const MOVER: ConsumerId = ConsumerId { connection: 1, local: ConsumerId::MOVER };
    const OTHER: ConsumerId = ConsumerId { connection: 2, local: 1 };

    fn queue(messages: u64) -> Machine {
        let mut machine = Machine::new(QueueId(1), Settings::default());
        for number in 0..messages {
            machine.enqueue(Message::from_parts(b"\0\0", b"\0\0", &number.to_be_bytes()), Stamp::default(), 0);
        }
        machine
    }

    fn numbers(numbers: &[u64]) -> Intervals {
        numbers.iter().map(|&number| Sequence(number)).collect()
    }

    fn got(machine: &mut Machine) -> Vec<(u64, bool)> {
        std::iter::from_fn(|| machine.get(OTHER, false)).map(|got| (got.sequence.0, got.redelivered)).collect()
    }

    #[test]
    fn picked_messages_are_nobody_elses_and_come_back_unmarked_to_their_places() {
        let mut machine = queue(6);
        assert_eq!(machine.get(OTHER, false).map(|got| got.sequence), Some(Sequence(0)));
        assert_eq!(machine.pick(MOVER, &numbers(&[0, 2, 4, 9])), numbers(&[2, 4]), "one is taken, one is not there");
        assert_eq!(machine.pick(MOVER, &numbers(&[2])), numbers(&[]));
        assert_eq!((machine.counts().ready, machine.counts().unacked), (3, 3));
        machine.settle(MOVER, &numbers(&[4]), Outcome::Ack);
        machine.settle(MOVER, &numbers(&[2]), Outcome::Requeue);
        assert_eq!(got(&mut machine), [(1, false), (2, false), (3, false), (5, false)]);
    }

    #[test]
    fn what_a_mover_has_comes_back_when_it_is_gone() {
        let mut machine = queue(4);
        machine.pick(MOVER, &numbers(&[1, 3]));
        assert_eq!(machine.holders(|connection| connection == 1), [MOVER]);
        machine.detach(MOVER, true);
        assert_eq!(got(&mut machine), [(0, false), (1, false), (2, false), (3, false)]);
    }

    #[test]
    fn a_moved_message_stays_if_its_copy_may_have_been_dropped_as_a_duplicate() {
        let unique = Some(KeyOf(|message| Some([message.body_bytes()[0]; 16])));
        let limits = Some(Box::new(QueueLimits { unique, ..QueueLimits::default() }));
        let mut machine = Machine::new(QueueId(1), Settings { limits, ..Settings::default() });
        let publish = |machine: &mut Machine, key: u8| {
            machine.enqueue(Message::from_parts(b"\0\0", b"\0\0", &[key]), Stamp::default(), 0);
        };
        // The duplicate of message 1 precedes the pick, so it is not a copy.
        [0, 1, 2, 1].into_iter().for_each(|key| publish(&mut machine, key));
        assert_eq!(machine.pick(MOVER, &numbers(&[0, 1])), numbers(&[0, 1]));
        publish(&mut machine, 0);
        // The mover has picked message 2 under an earlier leader.
        machine.settle(MOVER, &numbers(&[0, 1, 2]), Outcome::Ack);
        assert_eq!(got(&mut machine), [(0, false), (2, false)]);
    }

    #[test]
    fn the_next_leader_lets_a_message_go_that_was_picked_before() {
        let mut machine = queue(3);
        machine.settle(MOVER, &numbers(&[1]), Outcome::Ack);
        machine.settle(OTHER, &numbers(&[2]), Outcome::Ack);
        assert_eq!(got(&mut machine), [(0, false), (2, false)]);
    }
}
