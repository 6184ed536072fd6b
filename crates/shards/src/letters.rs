//! What shards send to the publisher of dead letters.

use queue::Letter;

/// A letter, and the shard that its queue is on.
#[derive(Debug)]
pub struct PendingDeadLetter {
    /// The shard, counted among all.
    pub shard: u32,
    /// The letter.
    pub letter: Letter,
}
