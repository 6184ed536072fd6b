//! Queues that drop a message if an earlier one with the same key is still ready, delayed or unacknowledged.
//!
//! The queue keeps a fixed-size digest of each key, so it needs no bodies. A key is free again when its message is settled or
//! dead-lettered.

use crate::collections::{SequenceMap, SortedSet};
use crate::slot::State;
use crate::{Intervals, Machine, Message, Sequence};

/// A collision-resistant digest of a deduplication key.
pub type KeyDigest = [u8; 16];

/// Finds the key of a message. All queues of a program use the same function.
#[derive(Clone, Copy, Debug)]
pub struct KeyOf(pub fn(&Message) -> Option<KeyDigest>);

impl PartialEq for KeyOf {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for KeyOf {}

/// The keys in use. Both fields have the same entries.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    digests: SortedSet<KeyDigest>,
    by_message: SequenceMap<KeyDigest>,
}

impl Keys {
    pub(crate) fn memory_bytes(&self) -> usize {
        self.digests.memory_bytes() + self.by_message.memory_bytes()
    }

    /// Releases the keys of all messages but these, which are sorted. Returns the old tables.
    pub(crate) fn keep_only(&mut self, kept: &Intervals) -> Self {
        let old = std::mem::take(self);
        for (number, &digest) in kept.runs().iter().flat_map(|&(first, last)| old.by_message.range(first, last)) {
            self.digests.insert(digest);
            self.by_message.insert(number, digest);
        }
        old
    }
}

impl Machine {
    /// Registers the key of a message, if it has one. Returns `false` if another message has that key.
    pub(crate) fn claim_key(&mut self, sequence: Sequence, message: &Message) -> bool {
        let Some(digest) = self.settings.rule(|limits| limits.unique).and_then(|KeyOf(key_of)| key_of(message)) else {
            return true;
        };
        let is_leaving = self.slots.get(sequence.0).is_some_and(|slot| slot.state == State::Leaving);
        let keys = &mut self.need_upkeep().keys;
        if is_leaving || keys.by_message.get(sequence.0).is_some() {
            return true;
        }
        let is_free = keys.digests.first_from(digest) != Some(digest);
        if is_free {
            keys.digests.insert(digest);
            keys.by_message.insert(sequence.0, digest);
        }
        is_free
    }

    #[inline(always)]
    pub(crate) fn release_key(&mut self, sequence: Sequence) {
        if let Some(upkeep) = &mut self.upkeep
            && let Some(digest) = upkeep.keys.by_message.remove(sequence.0)
        {
            upkeep.keys.digests.remove(digest);
        }
    }

    pub(crate) fn release_keys_within(&mut self, mut first: u64, last: u64) {
        while let Some(number) = self.upkeep.as_ref().and_then(|it| it.keys.by_message.first_within(first, last)) {
            self.release_key(Sequence(number));
            first = number + 1;
        }
    }
}
