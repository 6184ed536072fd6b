//! Publisher confirms of a channel: which publishes are safe, told with as few `basic.ack` as possible.
//!
//! What a channel published within one turn forms a *group*; it is complete when all batches of that turn are done. Groups at the front
//! are acknowledged together with `multiple`, never past the lowest one that is still open; a group that is done
//! before an older one (which waits for another shard) is acknowledged number by number. What a queue refused because it is full is
//! told with `basic.nack` in the same way.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// What a publisher is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Confirm {
    /// `basic.ack`.
    Ack { tag: u64, multiple: bool },
    /// `basic.nack`.
    Nack { tag: u64, multiple: bool },
}

/// A range of publish sequence numbers, inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Group {
    first: u64,
    last: u64,
    /// The turn whose batches it waits for.
    turn: u64,
    done: bool,
}

/// The confirm state of a channel.
#[derive(Debug)]
pub(crate) struct Confirms {
    /// The number of the next publish; the first is 1.
    next: u64,
    /// The first number that is in no group yet.
    ungrouped: u64,
    groups: VecDeque<Group>,
    /// Where publishes went, each exchange with the first number from which on it was the one. From the lowest number on that is not confirmed.
    exchanges: VecDeque<(u64, Arc<str>)>,
}

impl Confirms {
    pub(crate) fn new() -> Self {
        Self { next: 1, ungrouped: 1, groups: VecDeque::new(), exchanges: VecDeque::new() }
    }

    /// The number that the next publish will have.
    pub(crate) fn next_number(&self) -> u64 {
        self.next
    }

    /// Counts a publish to an exchange.
    pub(crate) fn published(&mut self, exchange: &Arc<str>) {
        if !self.exchanges.back().is_some_and(|(_, last)| Arc::ptr_eq(last, exchange)) {
            self.exchanges.push_back((self.next, Arc::clone(exchange)));
        }
        self.next += 1;
    }

    /// How many publishes are not confirmed, those confirmed out of order left out.
    pub(crate) fn unconfirmed(&self) -> u64 {
        let waiting = self.groups.iter().filter(|group| !group.done);
        waiting.map(|group| group.last - group.first + 1).sum::<u64>() + self.next - self.ungrouped
    }

    /// Puts what was published since the last call into a group that waits for `turn`. Returns whether there was anything.
    pub(crate) fn close_group(&mut self, turn: u64) -> bool {
        if self.ungrouped == self.next {
            return false;
        }
        self.groups.push_back(Group { first: self.ungrouped, last: self.next - 1, turn, done: false });
        self.ungrouped = self.next;
        true
    }

    /// All batches of `turn` are done: appends what is to be told. `refused` are numbers that queues refused, in any order. `confirmed` hears how many were not,
    /// by exchange.
    pub(crate) fn turn_done(
        &mut self,
        turn: u64,
        refused: impl Iterator<Item = u64>,
        told: &mut Vec<Confirm>,
        confirmed: impl FnMut(&Arc<str>, u64),
    ) {
        let Ok(at) = self.groups.binary_search_by_key(&turn, |group| group.turn) else { return };
        let group = &self.groups[at];
        let (first, last) = (group.first, group.last);
        let refused: BTreeSet<u64> = refused.filter(|number| (first..=last).contains(number)).collect();
        self.tell_exchanges(first, last, &refused, confirmed);
        self.tell(at, &refused, told);
        let lowest = self.groups.front().map_or(self.ungrouped, |group| group.first);
        while self.exchanges.get(1).is_some_and(|(first, _)| *first <= lowest) {
            self.exchanges.pop_front();
        }
    }

    /// How many of a range of numbers were not refused, by exchange.
    fn tell_exchanges(
        &self,
        first: u64,
        last: u64,
        refused: &BTreeSet<u64>,
        mut confirmed: impl FnMut(&Arc<str>, u64),
    ) {
        let begin = self.exchanges.partition_point(|(from, _)| *from <= first).saturating_sub(1);
        for place in begin..self.exchanges.len() {
            let (from, exchange) = &self.exchanges[place];
            if *from > last {
                break;
            }
            let from = (*from).max(first);
            let behind = self.exchanges.get(place + 1).map_or(last + 1, |(next, _)| (*next).min(last + 1));
            let count = behind - from - refused.range(from..behind).count() as u64;
            if count > 0 {
                confirmed(exchange, count);
            }
        }
    }

    /// Appends what is to be told of a group that is done.
    fn tell(&mut self, at: usize, refused: &BTreeSet<u64>, told: &mut Vec<Confirm>) {
        let group = &mut self.groups[at];
        let answer = |number: u64| {
            if refused.contains(&number) {
                Confirm::Nack { tag: number, multiple: false }
            } else {
                Confirm::Ack { tag: number, multiple: false }
            }
        };
        if at > 0 {
            group.done = true;
            told.extend((group.first..=group.last).map(answer));
            return;
        }
        let front = self.groups.pop_front().expect("the group was found");
        // What is done behind it was told already.
        while self.groups.front().is_some_and(|group| group.done) {
            self.groups.pop_front();
        }
        // Up to each refused one all are acknowledged together, and refused ones in a row are refused together. RabbitMQ says `multiple`
        // also when it is one.
        let mut first = front.first;
        for &number in refused {
            if first < number {
                told.push(Confirm::Ack { tag: number - 1, multiple: number - 1 > first });
            }
            if !refused.contains(&(number + 1)) {
                told.push(Confirm::Nack { tag: number, multiple: true });
            }
            first = number + 1;
        }
        if first <= front.last {
            told.push(Confirm::Ack { tag: front.last, multiple: front.last > first });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publish(confirms: &mut Confirms, count: u64, turn: u64) {
        let exchange = "".into();
        for _ in 0..count {
            confirms.published(&exchange);
        }
        assert!(confirms.close_group(turn));
    }

    fn done(confirms: &mut Confirms, turn: u64) -> Vec<(u64, bool)> {
        let mut told = Vec::new();
        confirms.turn_done(turn, std::iter::empty(), &mut told, |_, _| ());
        let ack = |told| match told {
            Confirm::Ack { tag, multiple } => (tag, multiple),
            Confirm::Nack { tag, .. } => panic!("{tag} was not refused"),
        };
        told.into_iter().map(ack).collect()
    }

    #[test]
    fn what_was_refused_is_nacked_and_no_ack_covers_it_first() {
        use Confirm::{Ack, Nack};
        let mut confirms = Confirms::new();
        publish(&mut confirms, 6, 0);
        publish(&mut confirms, 3, 1);
        publish(&mut confirms, 1, 2);
        let mut told = Vec::new();
        confirms.turn_done(1, [8].into_iter(), &mut told, |_, _| ());
        let nack = Nack { tag: 8, multiple: false };
        assert_eq!(told, [Ack { tag: 7, multiple: false }, nack, Ack { tag: 9, multiple: false }]);
        told.clear();
        confirms.turn_done(0, [5, 1, 4, 77].into_iter(), &mut told, |_, _| ());
        let expected = [
            Nack { tag: 1, multiple: true },
            Ack { tag: 3, multiple: true },
            Nack { tag: 5, multiple: true },
            Ack { tag: 6, multiple: false },
        ];
        assert_eq!(told, expected);
        told.clear();
        confirms.turn_done(2, [10].into_iter(), &mut told, |_, _| ());
        assert_eq!(told, [Nack { tag: 10, multiple: true }]);
    }

    #[test]
    fn a_turn_is_one_cumulative_ack_and_a_single_message_a_plain_one() {
        let mut confirms = Confirms::new();
        publish(&mut confirms, 1, 0);
        publish(&mut confirms, 5, 1);
        assert!(!confirms.close_group(2));
        assert_eq!(done(&mut confirms, 0), [(1, false)]);
        assert_eq!(done(&mut confirms, 1), [(6, true)]);
    }

    #[test]
    fn an_ack_never_covers_a_publish_that_is_still_open() {
        let mut confirms = Confirms::new();
        publish(&mut confirms, 2, 0);
        publish(&mut confirms, 2, 1);
        publish(&mut confirms, 1, 2);
        assert_eq!(done(&mut confirms, 1), [(3, false), (4, false)]);
        assert_eq!(done(&mut confirms, 2), [(5, false)]);
        assert_eq!(done(&mut confirms, 0), [(2, true)]);
        publish(&mut confirms, 1, 3);
        assert_eq!(done(&mut confirms, 3), [(6, false)]);
    }

    #[test]
    fn what_is_confirmed_is_told_by_exchange() {
        let (logs, direct): (Arc<str>, Arc<str>) = ("logs".into(), "".into());
        let mut confirms = Confirms::new();
        // Numbers 1 to 3, 4 to 7 and 8; a turn ends behind 5.
        for exchange in [&logs, &logs, &logs, &direct, &direct] {
            confirms.published(exchange);
        }
        assert!(confirms.close_group(0));
        for exchange in [&direct, &direct, &logs] {
            confirms.published(exchange);
        }
        assert!(confirms.close_group(1));
        let mut told = Vec::new();
        let mut done = |turn, refused: &[u64]| {
            let refused = refused.iter().copied();
            confirms
                .turn_done(turn, refused, &mut Vec::new(), |exchange, count| told.push((exchange.to_string(), count)));
        };
        done(1, &[6]);
        done(0, &[2, 3, 4, 5]);
        assert_eq!(told, [("", 1), ("logs", 1), ("logs", 1)].map(|(exchange, count)| (exchange.to_owned(), count)));
        assert_eq!(confirms.exchanges.len(), 1, "what is confirmed is forgotten");
    }
}
