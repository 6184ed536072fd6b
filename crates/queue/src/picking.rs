//! Taking certain messages of a queue for an action that moves them elsewhere ([`Op::Pick`](crate::Op::Pick)).
//!
//! A message that is picked is with its mover as one that was got is with a channel: consumers do not get it, and it leaves the queue when its mover
//! has settled it. But no client has seen it. So it comes back as it was, to its old place, without a mark and without a failure that counts. What is
//! picked is the leader's affair alone: after a change of leaders the message is there again, unless its mover is heard of before.
//!
//! Messages that are on disk only stay there: their numbers are noted ([`Picks`]), in case they are brought back while somebody has them.

use std::collections::BTreeMap;

use crate::live::State;
use crate::{Chunk, ConsumerId, Intervals, Machine, Order, Outcome, Sequence};

impl ConsumerId {
    const MOVER: u32 = u32::MAX;

    /// Who moves messages in the name of this connection.
    #[must_use]
    pub fn mover(connection: u64) -> Self {
        Self { connection, local: Self::MOVER }
    }

    /// Whether messages that come back from it were seen by nobody.
    #[must_use]
    pub fn is_mover(self) -> bool {
        self.local == Self::MOVER
    }
}

/// What became of a message that was picked while it was on disk only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pick {
    /// This mover has it.
    With(ConsumerId),
    /// It leaves when its removal is in the log.
    Settled,
}

/// Messages that are alive, on disk only, and not ready, by sequence.
#[derive(Clone, Debug, Default)]
pub(crate) struct Picks(BTreeMap<u64, Pick>);

impl Picks {
    pub(crate) fn len(&self) -> u64 {
        self.0.len() as u64
    }

    /// Messages that movers have.
    pub(crate) fn out(&self) -> impl Iterator<Item = (Sequence, ConsumerId)> + '_ {
        self.0.iter().filter_map(|(&number, pick)| match pick {
            Pick::With(mover) => Some((Sequence(number), *mover)),
            Pick::Settled => None,
        })
    }

    /// The message comes into memory.
    pub(crate) fn take(&mut self, number: u64) -> Option<Pick> {
        if self.0.is_empty() { None } else { self.0.remove(&number) }
    }

    /// These are gone.
    pub(crate) fn forget_within(&mut self, first: u64, last: u64) {
        while let Some((&number, _)) = self.0.range(first..=last).next() {
            self.0.remove(&number);
        }
    }

    pub(crate) fn retain(&mut self, is_there: impl Fn(u64) -> bool) {
        self.0.retain(|&number, _| is_there(number));
    }
}

impl Machine {
    /// Takes those of these messages for a mover that are ready, wherever they stand, and answers which.
    pub fn pick(&mut self, mover: ConsumerId, sequences: &Intervals) -> Intervals {
        let mut picked = Intervals::default();
        for sequence in sequences.iter() {
            let state = self.live.get(sequence).map(|slot| slot.state);
            let is_free = match state {
                Some(state) => state == State::Ready,
                None => self.is_ready_on_disk(sequence) && !self.cold.picks.0.contains_key(&sequence.0),
            };
            if !is_free {
                continue;
            }
            match state {
                Some(_) => {
                    self.leave_line(sequence);
                    self.hand_to(mover, sequence);
                }
                None => _ = self.cold.picks.0.insert(sequence.0, Pick::With(mover)),
            }
            picked.push(sequence);
        }
        picked
    }

    fn is_ready_on_disk(&self, sequence: Sequence) -> bool {
        self.chunk_with(sequence).is_some_and(|chunk| chunk.first >= self.purged_up_to)
    }

    /// A message in memory that is not counted as ready any more is with a mover from now on.
    pub(crate) fn hand_to(&mut self, mover: ConsumerId, sequence: Sequence) {
        let slot = self.live.get_mut(sequence).expect("only live messages are picked");
        slot.state = State::Out(mover);
        self.unacked += 1;
        self.unacked_bytes += slot.message.body_len() as u64;
        // From now on the cursor has to see what it passes over.
        let timers = self.need_upkeep();
        timers.out_up_to = timers.out_up_to.max(Sequence(sequence.0 + 1));
    }

    /// A message comes back from the consumer that had it.
    pub(crate) fn come_back(&mut self, holder: ConsumerId, sequence: Sequence, failed: bool) {
        if holder.is_mover() { self.settle_down(sequence) } else { self.give_back(sequence, failed) }
    }

    /// Settles a message that is not out in memory with who says so. It means something for movers alone: theirs may be on disk only, or another node led
    /// the queue when they picked it, and it seems to be ready here. Returns whether it is to be removed.
    pub(crate) fn settle_moved(&mut self, mover: ConsumerId, sequence: Sequence, outcome: Outcome) -> bool {
        if !mover.is_mover() {
            return false;
        }
        let is_gone = outcome == Outcome::Ack;
        if let Some(slot) = self.live.get(sequence) {
            // A dead letter that is on its way is not the mover's any more.
            let is_free = matches!(slot.state, State::Ready | State::Delayed);
            return is_gone && is_free && self.take_letter(sequence);
        }
        let pick = self.cold.picks.0.get(&sequence.0).copied();
        if pick.is_some_and(|pick| pick != Pick::With(mover)) {
            return false;
        }
        if is_gone && self.is_ready_on_disk(sequence) {
            self.cold.picks.0.insert(sequence.0, Pick::Settled);
            return true;
        }
        self.cold.picks.0.remove(&sequence.0);
        false
    }

    /// Whether movers have all that is alive of a chunk, and what is behind it may expire on disk. Where messages go by deadline those that have one are in
    /// memory.
    pub(crate) fn is_all_picked(&self, chunk: &Chunk) -> bool {
        let picks = &self.cold.picks.0;
        if picks.is_empty() || self.settings.order() == Order::Deadline {
            return false;
        }
        let removed = self.cold.removed().count_within(chunk.first, chunk.end() - 1);
        picks.range(chunk.first..chunk.end()).count() as u64 == u64::from(chunk.count) - removed
    }

    /// A mover is gone: what it had on disk only is ready.
    pub(crate) fn put_back_picks(&mut self, mover: ConsumerId) {
        self.cold.picks.0.retain(|_, pick| *pick != Pick::With(mover));
    }

    /// Messages that are on disk only and with movers.
    pub(crate) fn picked_on_disk(&self) -> Intervals {
        self.cold.picks.out().map(|(sequence, _)| sequence).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Message, QueueId, Settings, Stamp};

    const MOVER: ConsumerId = ConsumerId { connection: 1, local: ConsumerId::MOVER };
    const OTHER: ConsumerId = ConsumerId { connection: 2, local: 1 };

    fn queue(messages: u64) -> Machine {
        let mut machine = Machine::new(QueueId(1), Settings::default());
        for number in 0..messages {
            machine.enqueue(Message::from_parts(b"\0\0", b"\0\0", &number.to_be_bytes()), Stamp::default(), None);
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
        assert_eq!(machine.settle(MOVER, &numbers(&[4]), Outcome::Ack), numbers(&[4]));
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
    fn the_next_leader_lets_a_message_go_that_was_picked_before() {
        let mut machine = queue(3);
        assert_eq!(machine.settle(MOVER, &numbers(&[1]), Outcome::Ack), numbers(&[1]));
        assert!(machine.settle(OTHER, &numbers(&[2]), Outcome::Ack).is_empty(), "no consumer can do that");
        assert_eq!(got(&mut machine), [(0, false), (2, false)]);
    }
}
