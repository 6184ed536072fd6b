//! Queues that take no message twice: one with the same key as a message that is still there goes at once.
//!
//! The key is whatever the queue's [`KeyOf`] finds in a message. It is free again when the message has left or is settled, so that who
//! acknowledges something can publish it anew.

use std::collections::BTreeMap;

use crate::live::State;
use crate::{Machine, Message, Sequence};

/// How the key of a message is found. All queues of a program use the same one.
#[derive(Clone, Copy, Debug)]
pub struct KeyOf(pub fn(&Message) -> Option<Box<[u8]>>);

impl PartialEq for KeyOf {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for KeyOf {}

/// The messages of such a queue by key. One that has gone may still be named, until somebody looks.
pub(crate) type Keys = BTreeMap<Box<[u8]>, Sequence>;

impl Machine {
    fn message_key(&self, message: &Message) -> Option<Box<[u8]>> {
        self.settings.rule(|limits| limits.unique).and_then(|KeyOf(key_of)| key_of(message))
    }

    /// A message has just come, or came back from disk. If an earlier one with its key is there, it goes again.
    pub(crate) fn refuse_duplicate(&mut self, sequence: Sequence) {
        let Some(KeyOf(key_of)) = self.settings.rule(|limits| limits.unique) else { return };
        let slot = self.live.get(sequence).expect("the entry was inserted above");
        let (Some(key), is_ready) = (key_of(&slot.message), slot.state == State::Ready) else { return };
        let state_of = |other: Sequence| self.live.get(other).map(|slot| slot.state);
        let earlier = self.timers.as_ref().and_then(|timers| state_of(*timers.keys.get(&key)?));
        if is_ready && matches!(earlier, Some(State::Ready | State::Delayed | State::Out(_))) {
            self.leave_line(sequence);
            self.discard(sequence);
        } else {
            self.need_upkeep().keys.insert(key, sequence);
        }
    }

    /// A message is not there any more.
    pub(crate) fn forget_key(&mut self, message: &Message, sequence: Sequence) {
        if let Some(key) = self.message_key(message)
            && let Some(timers) = &mut self.timers
            && timers.keys.get(&key) == Some(&sequence)
        {
            timers.keys.remove(&key);
        }
    }
}
