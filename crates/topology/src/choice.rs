//! Exchanges that send each message to one of their bindings: by chance, or by a hash of the routing key.

use std::hash::{BuildHasher, RandomState};

use super::bindings::BindingId;
use super::route::Found;
use super::stable_hash::{mixed, stable_hash};
use super::targets::Target;

/// Chance enough to spread messages. Nothing is kept secret by it.
#[derive(Debug)]
pub(super) struct Dice(u64);

impl Default for Dice {
    fn default() -> Self {
        Self(RandomState::new().hash_one(0))
    }
}

impl Dice {
    /// A number below `count`, which is not 0.
    fn below(&mut self, count: usize) -> usize {
        // The steps of SplitMix64.
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        remainder(mixed(self.0), count)
    }
}

fn remainder(number: u64, count: usize) -> usize {
    usize::try_from(number % count as u64).expect("the index is below the count")
}

/// What a [`Choice`] goes by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum By {
    Chance,
    /// The same among the queues that are not in the memory of another node.
    ChanceNearby,
    /// The first one, if a message has several.
    RoutingKey,
}

/// The bindings of such an exchange, in the order in which they were made, so that a routing key leads to the same one after a restart.
/// A destination that is bound several times is as many times as likely.
#[derive(Debug)]
pub(super) struct Choice {
    by: By,
    bindings: Vec<(BindingId, Target)>,
}

impl Choice {
    pub(super) fn new(by: By) -> Self {
        Self { by, bindings: Vec::new() }
    }

    /// The binding of a recreated queue returns to its earlier position.
    pub(super) fn add(&mut self, id: BindingId, target: Target) {
        let at = self.bindings.partition_point(|(other, _)| *other < id);
        self.bindings.insert(at, (id, target));
    }

    pub(super) fn remove(&mut self, id: BindingId) {
        let at = self.bindings.binary_search_by_key(&id, |(id, _)| *id).expect("a removed binding exists");
        self.bindings.remove(at);
    }

    /// Adds one of the targets; false when there is none.
    pub(super) fn collect(&self, keys: &[&str], dice: &mut Dice, found: &mut Found) -> bool {
        found.varies |= self.by != By::RoutingKey;
        let count = match self.by {
            By::ChanceNearby => self.nearby().count(),
            By::Chance | By::RoutingKey => self.bindings.len(),
        };
        if count == 0 {
            return false;
        }
        let target = match self.by {
            By::Chance => &self.bindings[dice.below(count)].1,
            By::ChanceNearby => self.nearby().nth(dice.below(count)).expect("the index is below the count"),
            By::RoutingKey => &self.bindings[remainder(stable_hash(keys[0].as_bytes()), count)].1,
        };
        target.collect(found);
        true
    }

    fn nearby(&self) -> impl Iterator<Item = &Target> {
        let is_nearby = |target: &&Target| !matches!(target, Target::Queue(queue) if queue.location.is_remote());
        self.bindings.iter().map(|(_, target)| target).filter(is_nearby)
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.bindings.is_empty()
    }
}
