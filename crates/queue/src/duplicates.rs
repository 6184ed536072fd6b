//! Queues that drop a message if an earlier one with the same key is still ready, delayed or unacknowledged.
//!
//! The queue keeps a fixed-size digest of each key, so it needs no bodies. A key is free again when its message is settled or
//! dead-lettered. It is also free when its message has expired and no consumer holds it, because the removal can come much later.
//!
//! The queue drops a duplicate only if it is certain that the first message was still present. Otherwise the later message takes over the key.
//!
//! A shovel or federation link acknowledges a message after it has published a copy, and that copy can return to this queue first. A
//! message therefore does not keep its key while such a [relay](ConsumerId::RELAY) holds it.
//!
//! A message that a mover has picked keeps its key, and its copy can return before the mover acknowledges it. The queue cannot tell that
//! copy from another duplicate. It therefore keeps the original if it may have dropped any duplicate since the pick.

use crate::collections::{SequenceMap, SortedSet};
use crate::slot::State;
use crate::{ConsumerId, Intervals, Machine, Message, Order, Overflow, Sequence, Stamp};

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

impl ConsumerId {
    /// The bit of a consumer number that marks a relay: a consumer that forwards its messages, such as a shovel. It is part of the number, so it
    /// outlasts the consumer while its deliveries are unacknowledged. A leader of an earlier release ignores it.
    pub const RELAY: u32 = 1 << 31;

    fn is_relay(self) -> bool {
        self.local & Self::RELAY != 0 && !self.is_mover()
    }
}

/// A key whose message can expire. It has the times of the stamp, because the message's slot can be evicted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct ExpiringKey {
    digest: KeyDigest,
    number: u64,
    enqueued_at_ms: u64,
    ttl_ms: u64,
}

/// The keys in use. `digests` and `by_message` have the same entries.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    digests: SortedSet<(KeyDigest, u64)>,
    by_message: SequenceMap<KeyDigest>,
    /// The keys whose messages had a deadline when they were registered.
    expiring: SortedSet<ExpiringKey>,
    /// The keys of picked messages for which no duplicate has arrived since the last pick.
    removable: SortedSet<KeyDigest>,
}

impl Keys {
    pub(crate) fn memory_bytes(&self) -> usize {
        let sets = self.digests.memory_bytes() + self.expiring.memory_bytes() + self.removable.memory_bytes();
        sets + self.by_message.memory_bytes()
    }

    /// The message that has this key.
    fn owner(&self, digest: KeyDigest) -> Option<Sequence> {
        self.digests.first_from((digest, 0)).filter(|(found, _)| *found == digest).map(|(_, number)| Sequence(number))
    }

    fn expiring(&self, digest: KeyDigest) -> Option<ExpiringKey> {
        self.expiring.first_from(ExpiringKey { digest, ..ExpiringKey::default() }).filter(|key| key.digest == digest)
    }

    fn is_removable(&self, digest: KeyDigest) -> bool {
        self.removable.first_from(digest) == Some(digest)
    }

    fn clear_removable(&mut self, digest: KeyDigest) {
        if self.is_removable(digest) {
            self.removable.remove(digest);
        }
    }

    /// Releases the keys of all messages but these, which are sorted. Returns the old tables.
    pub(crate) fn keep_only(&mut self, kept: &Intervals) -> Self {
        let old = std::mem::take(self);
        for (number, &digest) in kept.runs().iter().flat_map(|&(first, last)| old.by_message.range(first, last)) {
            self.digests.insert((digest, number));
            self.by_message.insert(number, digest);
            old.expiring(digest).into_iter().for_each(|key| self.expiring.insert(key));
        }
        old
    }
}

impl Machine {
    fn digest_of(&self, message: &Message) -> Option<KeyDigest> {
        self.settings.rule(|limits| limits.unique).and_then(|KeyOf(key_of)| key_of(message))
    }

    /// Whether a TTL or a length limit is about to remove messages, and this new message has the key of any message in the queue.
    #[inline]
    pub(crate) fn may_duplicate_removed(&self, message: &Message, now: u64) -> bool {
        let is_taken = |digest| self.upkeep.as_ref().is_some_and(|upkeep| upkeep.keys.owner(digest).is_some());
        self.settings.deduplicates()
            && (self.must_drop_head() || self.next_expiry().is_some_and(|at| at <= now))
            && self.digest_of(message).is_some_and(is_taken)
    }

    /// Whether the message that has this key has expired.
    fn has_key_expired(&self, digest: KeyDigest, now: u64) -> bool {
        let expiring = self.upkeep.as_ref().and_then(|upkeep| upkeep.keys.expiring(digest));
        let deadline = expiring.and_then(|ExpiringKey { number, enqueued_at_ms, ttl_ms, .. }| {
            self.lifetimes().deadline(Sequence(number), Stamp { enqueued_at_ms, ttl_ms, priority: None })
        });
        deadline.is_some_and(|deadline| deadline <= now)
    }

    /// Whether an earlier leader may have applied the settlement of `first` before `later` arrived. The consumer's node repeats that
    /// settlement after its report, and it can arrive after any number of publishes.
    fn may_be_settled_before(&self, first: Sequence, later: Sequence) -> bool {
        let is_adopted = self.slots.get(first.0).is_some_and(|slot| slot.state == State::Held && slot.is_adopted());
        first < self.reservation.marked && (is_adopted || self.reservation.awaits_reports || later < self.begun.0)
    }

    /// Whether the queue may have dropped a relay's copy of this message while it did not know that the relay had the message. The
    /// relay must then receive the message again, because its acknowledgement would remove the only copy.
    pub(crate) fn may_have_dropped_relayed_copy(&self, holder: ConsumerId, sequence: Sequence) -> bool {
        let was_awaited = self.reservation.awaits_reports && sequence < self.reservation.marked;
        holder.is_relay() && self.settings.deduplicates() && !was_awaited
    }

    /// Whether a postponed enforcement of the length limit may drop the ready message `first` in favour of those before `later`.
    fn may_be_displaced_before(&self, first: Sequence, later: Sequence) -> bool {
        let Some(limits) = self.settings.limits.as_deref() else { return false };
        let drops_oldest = limits.order == Order::Arrival && self.groups().is_none();
        let is_within_limit =
            limits.max_length_bytes.is_none() && limits.max_length.is_some_and(|max| later.0 - first.0 <= max);
        limits.overflow == Overflow::DropHead
            && self.exceeds_limits(self.ready.len(), self.ready_body_bytes())
            && !(drops_oldest && is_within_limit)
    }

    /// Whether the message `first` keeps its key, so that `later` is a duplicate.
    fn keeps_key(&self, digest: KeyDigest, first: Sequence, later: Sequence, now: u64) -> bool {
        let slot = self.slots.get(first.0);
        let state = slot.map_or(State::Ready, |slot| slot.state);
        let may_have_left = self.may_be_settled_before(first, later)
            || slot.is_some_and(|slot| state == State::Held && self.holders.id(slot.holder).is_relay())
            || (state != State::Held && self.has_key_expired(digest, now))
            || (state == State::Ready && first < later && self.may_be_displaced_before(first, later));
        !may_have_left
    }

    /// Registers the key of a message, if it has one. Returns `false` if another message has that key.
    pub(crate) fn claim_key(&mut self, sequence: Sequence, message: &Message, stamp: Stamp, now: u64) -> bool {
        let Some(digest) = self.digest_of(message) else { return true };
        let is_leaving = self.slots.get(sequence.0).is_some_and(|slot| slot.state == State::Leaving);
        if is_leaving || self.need_upkeep().keys.by_message.get(sequence.0).is_some() {
            return true;
        }
        if let Some(first) = self.need_upkeep().keys.owner(digest) {
            if self.keeps_key(digest, first, sequence, now) {
                self.need_upkeep().keys.clear_removable(digest);
                return false;
            }
            self.release_key(first);
        }
        let can_expire = self.lifetimes().deadline(sequence, stamp).is_some();
        let keys = &mut self.need_upkeep().keys;
        keys.digests.insert((digest, sequence.0));
        keys.by_message.insert(sequence.0, digest);
        if can_expire {
            let Stamp { enqueued_at_ms, ttl_ms, .. } = stamp;
            keys.expiring.insert(ExpiringKey { digest, number: sequence.0, enqueued_at_ms, ttl_ms });
        }
        true
    }

    /// Starts to watch for duplicates of a message that a mover has picked.
    pub(crate) fn watch_key(&mut self, sequence: Sequence) {
        if let Some(upkeep) = &mut self.upkeep
            && let Some(&digest) = upkeep.keys.by_message.get(sequence.0)
            && !upkeep.keys.is_removable(digest)
        {
            upkeep.keys.removable.insert(digest);
        }
    }

    /// Whether the queue may have dropped the copy of a moved message as a duplicate. The original can then be the only copy.
    pub(crate) fn may_have_dropped_copy(&self, sequence: Sequence) -> bool {
        let Some(upkeep) = &self.upkeep else { return false };
        match upkeep.keys.by_message.get(sequence.0) {
            Some(&digest) => !upkeep.keys.is_removable(digest),
            // A new leader does not know all keys before its scan ends.
            None => self.settings.rule(|limits| limits.unique).is_some() && self.is_scanning(),
        }
    }

    #[inline(always)]
    pub(crate) fn release_key(&mut self, sequence: Sequence) {
        if let Some(upkeep) = &mut self.upkeep
            && let Some(digest) = upkeep.keys.by_message.remove(sequence.0)
        {
            upkeep.keys.digests.remove((digest, sequence.0));
            upkeep.keys.clear_removable(digest);
            if let Some(key) = upkeep.keys.expiring(digest) {
                upkeep.keys.expiring.remove(key);
            }
        }
    }

    pub(crate) fn release_keys_within(&mut self, mut first: u64, last: u64) {
        while let Some(number) = self.upkeep.as_ref().and_then(|it| it.keys.by_message.first_within(first, last)) {
            self.release_key(Sequence(number));
            first = number + 1;
        }
    }
}
