//! The identifiers of recent publishes, by which a shard recognizes a message that a client sends again through another node.

use std::collections::BTreeSet;

/// The identifiers in one of the two generations. A publisher leaves about one behind, so a shard covers a fleet of this size in less
/// than 10 MiB. A forgotten identifier can cause a duplicate, but no loss.
const GENERATION_IDS: usize = 1 << 17;

/// Identifies a message and its retransmissions. No other message ever has the same identifier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PublishId {
    /// The connection that received the message first.
    pub connection: u64,
    /// The message's number on that connection.
    pub number: u64,
}

/// What an idempotent publish tells a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishIdentity {
    /// The identifier of the message.
    pub id: PublishId,
    /// The messages of `id.connection` with a lower number are never sent again.
    pub completed_below: u64,
}

/// The identifiers that a shard has accepted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PublishIds {
    /// The current generation and the previous one.
    pub generations: [BTreeSet<PublishId>; 2],
}

impl PublishIds {
    /// Whether the shard has accepted this message.
    #[must_use]
    pub fn contains(&self, id: PublishId) -> bool {
        self.generations.iter().any(|generation| generation.contains(&id))
    }

    /// Records an accepted message, and forgets the completed messages of its connection.
    pub fn record(&mut self, PublishIdentity { id, completed_below }: PublishIdentity) {
        let completed = PublishId { number: 0, ..id }..PublishId { number: completed_below, ..id };
        for generation in &mut self.generations {
            generation.extract_if(completed.clone(), |_| true).for_each(drop);
        }
        let [current, previous] = &mut self.generations;
        if current.len() >= GENERATION_IDS {
            *previous = std::mem::take(current);
        }
        current.insert(id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(connection: u64, number: u64) -> PublishId {
        PublishId { connection, number }
    }

    #[test]
    fn only_the_completed_messages_of_the_same_connection_are_forgotten() {
        let mut ids = PublishIds::default();
        for (id, completed_below) in [(id(1, 0), 0), (id(2, 0), 0), (id(2, 1), 0), (id(2, 3), 1)] {
            ids.record(PublishIdentity { id, completed_below });
        }
        let known = [id(1, 0), id(2, 0), id(2, 1), id(2, 2), id(2, 3)].map(|id| ids.contains(id));
        assert_eq!(known, [true, false, true, false, true]);
    }

    #[test]
    fn an_identifier_outlives_one_generation_but_not_two() {
        let (mut ids, generation) = (PublishIds::default(), GENERATION_IDS as u64);
        (0..=2 * generation)
            .for_each(|connection| ids.record(PublishIdentity { id: id(connection, 0), completed_below: 0 }));
        assert!(ids.contains(id(generation, 0)) && !ids.contains(id(generation - 1, 0)));
    }
}
