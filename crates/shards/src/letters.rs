//! What shards tell the publisher of dead letters.

use queue::{Letter, QueueId};

/// A letter, and the shard that its queue is on.
#[derive(Debug)]
pub struct PendingDeadLetter {
    /// The shard, counted among all.
    pub shard: u32,
    /// The letter.
    pub letter: Letter,
    /// Queues that accepted it in earlier attempts.
    pub accepted_by: Vec<QueueId>,
}

/// What the task is told.
#[derive(Debug)]
pub enum DeadLetterInput {
    /// A message leaves a queue.
    Due(PendingDeadLetter),
    /// A queue was purged: of its letters none is tried again.
    Purged(QueueId),
}
