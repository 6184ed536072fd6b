//! Purging a queue. If few messages stay, its time does not depend on the number of purged ones.

use std::mem;

use crate::ready::Ready;
use crate::slot::State;
use crate::unindexed::Unindexed;
use crate::{Intervals, Machine, Sequence};

/// A purge moves the held and leaving messages to new tables if they are at most this many, or a small share of the indexed ones.
/// Moving one costs several times as much as visiting it.
const MAX_MOVED: u64 = 64 * 1024;
const MOVED_SHARE: u64 = 5;

/// Data that no queue uses any more. Freeing it takes time in proportion to its size.
pub type Garbage = Box<dyn std::fmt::Debug + Send + Sync>;

impl Machine {
    /// Settles all ready and delayed messages. Returns the tables that are no longer used.
    pub fn purge(&mut self) -> Garbage {
        if self.ready.len() + self.delayed() == 0 {
            return Box::new(());
        }
        let (purged, tables) = if self.unacked + self.letters() <= MAX_MOVED.max(self.slots.len() as u64 / MOVED_SHARE)
        {
            self.move_remaining()
        } else {
            self.remove_in_place()
        };
        if let Some(groups) = self.groups_mut() {
            groups.clear();
        }
        self.recount_unstored();
        let ready = mem::replace(&mut self.ready, Ready::new(&self.settings));
        (self.ready_bytes, self.unindexed) = (0, Unindexed::default());
        let upkeep = self.upkeep.as_mut().map(|upkeep| (mem::take(&mut upkeep.delayed), mem::take(&mut upkeep.hints)));
        for &(first, last) in purged.runs() {
            self.release_keys_within(first, last);
            if !self.settings.durable {
                self.returns.forget_within(first, last);
            }
            // Messages that were settled before may be listed again, which has no effect.
            for (first, last) in self.locations.live().within(first, last) {
                self.journal.removed.push_run(first, last);
            }
        }
        Box::new((tables, ready, upkeep))
    }

    /// Settles the ready and delayed messages below `end`. Their return counts end before the commit, which at worst allows further
    /// deliveries.
    pub(crate) fn purge_below(&mut self, Sequence(end): Sequence) {
        // The sizes of the purged messages are not read, so the total of the others becomes an estimate.
        self.unindexed.mark_estimated(self.next);
        for &(first, last) in gaps_below(&self.held_and_leaving(), end).runs() {
            self.forget_within(first, last);
            for (first, last) in self.locations.live().within(first, last) {
                self.journal.removed.push_run(first, last);
            }
        }
    }

    /// Moves the held and leaving messages to new tables. Returns all other numbers, and the old tables.
    fn move_remaining(&mut self) -> (Intervals, Garbage) {
        let kept = self.held_and_leaving();
        let (slots, mut bodies) = (mem::take(&mut self.slots), mem::take(&mut self.bodies));
        self.cached_bytes = 0;
        for sequence in kept.iter() {
            self.slots.insert(sequence.0, *slots.get(sequence.0).expect("held and leaving messages have slots"));
            if let Some(body) = bodies.remove(sequence.0) {
                self.cached_bytes += body.message.body_len() as u64;
                self.bodies.insert(sequence.0, body);
            }
        }
        let keys = self.upkeep.as_mut().map(|upkeep| upkeep.keys.keep_only(&kept));
        (gaps_below(&kept, self.next.0), Box::new((slots, bodies, keys)))
    }

    /// Removes the slots and bodies of the ready and delayed messages. Returns these messages.
    fn remove_in_place(&mut self) -> (Intervals, Garbage) {
        let mut purged = Intervals::default();
        self.ready.normal.intervals().for_each(|(first, last)| purged.push_run(first, last));
        self.slots.retain(|number, slot| {
            let is_purged = matches!(slot.state, State::Ready | State::Delayed);
            if is_purged {
                purged.push(Sequence(number));
            }
            !is_purged
        });
        self.bodies.retain(|number, body| {
            let stays = self.slots.get(number).is_some();
            self.cached_bytes -= if stays { 0 } else { body.message.body_len() as u64 };
            stays
        });
        (purged.sorted(), Box::new(()))
    }

    /// The messages that a purge leaves in the queue, sorted.
    fn held_and_leaving(&self) -> Intervals {
        let letters = self.upkeep.iter().flat_map(|upkeep| upkeep.letters.sequences());
        let mut all: Intervals =
            letters.filter(|it| self.slots.get(it.0).is_some_and(|slot| slot.state == State::Leaving)).collect();
        for holder in self.holders.ids() {
            let held = self.holders.messages(holder, &self.slots);
            held.runs().iter().for_each(|&(first, last)| all.push_run(first, last));
        }
        all.sorted()
    }
}

/// The numbers below `end` that are not among the sorted `kept` ones.
fn gaps_below(kept: &Intervals, end: u64) -> Intervals {
    let starts = [0].into_iter().chain(kept.runs().iter().map(|&(_, last)| last + 1));
    let ends = kept.runs().iter().map(|&(first, _)| first.min(end)).chain([end]);
    let mut gaps = Intervals::default();
    starts.zip(ends).filter(|(first, end)| first < end).for_each(|(first, end)| gaps.push_run(first, end - 1));
    gaps
}
