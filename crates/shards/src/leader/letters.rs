//! Withholds dead letters until the earlier rejections of publishes are committed.
//!
//! A `reject-publish-dlx` queue dead-letters the messages that it rejects. If such a rejection is not committed, the next leader confirms
//! the message. A dead letter that was already sent would then remove a confirmed message from its queue.

use std::collections::VecDeque;

use queue::Effect;

#[derive(Default)]
pub(super) struct WithheldLetters {
    /// The number of the entry with the latest rejection.
    awaited_entry: u64,
    /// Each letter with the entry that must be committed first. The queues count them as in flight, which bounds them.
    letters: VecDeque<(u64, Effect)>,
}

impl WithheldLetters {
    /// This entry has a rejection.
    pub(super) fn await_entry(&mut self, entry: u64) {
        self.awaited_entry = entry;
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
