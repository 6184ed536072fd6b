//! Withholds dead letters until the log has the decisions that caused them.
//!
//! A letter that was sent removes its message, also under the next leader. If that leader does not know of the letter, it can confirm a
//! publish because of that message: a resent publish that a `reject-publish-dlx` queue had rejected, or a duplicate in a deduplicating
//! queue. The removal would then lose a confirmed message.

use std::collections::VecDeque;

use queue::Effect;

/// Stands for the entry that will have the current changes of the queues. Its number is not known until it is closed.
const UNLOGGED: u64 = u64::MAX;

#[derive(Default)]
pub(super) struct WithheldLetters {
    /// The entry that new letters wait for.
    awaited_entry: u64,
    /// Each letter with the entry that must be committed first, ascending. The queues count them as in flight, which bounds them.
    letters: VecDeque<(u64, Effect)>,
}

impl WithheldLetters {
    /// Makes new letters wait until the current changes of the queues are committed.
    pub(super) fn await_changes(&mut self) {
        self.awaited_entry = UNLOGGED;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.letters.is_empty()
    }

    /// Whether a letter waits for a call of [`Self::logged`].
    pub(super) fn has_unlogged(&self) -> bool {
        self.letters.back().is_some_and(|(entry, _)| *entry == UNLOGGED)
    }

    /// All changes of the queues are in the entries up to this one.
    #[inline]
    pub(super) fn logged(&mut self, entry: u64) {
        if self.awaited_entry == UNLOGGED {
            self.awaited_entry = entry;
            self.letters.iter_mut().rev().take_while(|it| it.0 == UNLOGGED).for_each(|it| it.0 = entry);
        }
    }

    /// Removes the letters that must wait from `effects`, and adds those whose wait has ended. Keeps the order of the letters.
    #[inline]
    pub(super) fn filter(&mut self, effects: &mut Vec<Effect>, last_committed: u64) {
        if self.awaited_entry <= last_committed && self.letters.is_empty() {
            return;
        }
        let new = effects.extract_if(.., |effect| matches!(effect, Effect::DeadLetter(_)));
        self.letters.extend(new.map(|letter| (self.awaited_entry, letter)));
        let ready = self.letters.partition_point(|(entry, _)| *entry <= last_committed);
        effects.extend(self.letters.drain(..ready).map(|(_, letter)| letter));
    }
}
