//! The size of a queue, for the storage limit of its virtual host.

use crate::{Machine, QueueId, Shard};

impl Machine {
    /// The size of all messages in any state, with their envelopes and properties. The messages of a partly consumed chunk count
    /// with the chunk's average size.
    #[must_use]
    pub fn storage_bytes(&self) -> u64 {
        self.locations.bytes().saturating_add(self.unstored_bytes)
    }

    /// Recomputes `unstored_bytes` after the table of bodies was changed as a whole.
    pub(crate) fn recount_unstored(&mut self) {
        if !self.settings.durable {
            let unstored = self.bodies.range(self.stored_below, u64::MAX);
            self.unstored_bytes = unstored.map(|(_, body)| body.message.len() as u64).sum();
        }
    }
}

impl Shard {
    /// [`Machine::storage_bytes`] of each of these queues, or 0 if it does not exist.
    #[must_use]
    pub fn storage_bytes(&self, queues: &[QueueId]) -> Vec<u64> {
        queues.iter().map(|&queue| self.queue(queue).map_or(0, Machine::storage_bytes)).collect()
    }
}
