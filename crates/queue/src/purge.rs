//! Purging a queue in a time that does not depend on the number of purged messages.

use std::mem;

use crate::ready::Ready;
use crate::slot::State;
use crate::unindexed::Unindexed;
use crate::{Intervals, Machine};

/// Data that no queue uses any more. Freeing it takes time in proportion to its size.
pub type Garbage = Box<dyn std::fmt::Debug + Send + Sync>;

impl Machine {
    /// Settles all ready and delayed messages. The others move to new tables, and the old tables are returned.
    pub fn purge(&mut self) -> Garbage {
        if self.ready.len() + self.delayed() == 0 {
            return Box::new(());
        }
        let kept = self.held_and_leaving();
        let (slots, mut bodies) = (mem::take(&mut self.slots), mem::take(&mut self.bodies));
        let ready = mem::replace(&mut self.ready, Ready::new(&self.settings));
        (self.cached_bytes, self.ready_bytes, self.unindexed) = (0, 0, Unindexed::default());
        for sequence in kept.iter() {
            self.slots.insert(sequence.0, *slots.get(sequence.0).expect("held and leaving messages have slots"));
            if let Some(body) = bodies.remove(sequence.0) {
                self.cached_bytes += body.message.body_len() as u64;
                self.bodies.insert(sequence.0, body);
            }
        }
        let upkeep = self
            .upkeep
            .as_mut()
            .map(|upkeep| (mem::take(&mut upkeep.delayed), mem::take(&mut upkeep.hints), upkeep.keys.keep_only(&kept)));
        let starts = [0].into_iter().chain(kept.runs().iter().map(|&(_, last)| last + 1));
        let ends = kept.runs().iter().map(|&(first, _)| first).chain([self.next.0]);
        for (first, end) in starts.zip(ends).filter(|(first, end)| first < end) {
            if !self.settings.durable {
                self.returns.forget_within(first, end - 1);
            }
            // Messages that were settled before may be listed again, which has no effect.
            for (first, last) in self.locations.live().within(first, end - 1) {
                self.journal.removed.push_run(first, last);
            }
        }
        Box::new((slots, bodies, ready, upkeep))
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
