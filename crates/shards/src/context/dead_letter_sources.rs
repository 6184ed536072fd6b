//! The last records of the queues that have had a dead letter exchange.
//!
//! A message that has left its queue follows that record, even if a policy has removed the exchange since. The record of a non-durable
//! queue also outlives the queue's deletion, because its shard still sends the remaining dead letters.

use std::sync::{Arc, Weak};

use metadata::Vhost;
use queue::QueueId;
use rustc_hash::FxHashMap;
use topology::QueueRecord;

/// The record of a deleted queue is kept for at least this long after its last use.
const KEEP_DELETED_MS: u64 = queue::DRAIN_TIMEOUT_MS;

type Sources = FxHashMap<QueueId, (Weak<Vhost>, Arc<QueueRecord>)>;

#[derive(Debug, Default)]
pub(crate) struct DeadLetterSources {
    existing: Sources,
    /// Deleted queues that were deleted or used since `rotated_at_ms`.
    recent: Sources,
    /// Those of the period before.
    expiring: Sources,
    /// A monotonic time.
    rotated_at_ms: u64,
}

impl DeadLetterSources {
    pub(crate) fn remember(&mut self, vhost: &Arc<Vhost>, record: &Arc<QueueRecord>) {
        self.existing.insert(record.id, (Arc::downgrade(vhost), Arc::clone(record)));
    }

    pub(crate) fn deleted(&mut self, queue: QueueId, now_ms: u64) {
        if now_ms.saturating_sub(self.rotated_at_ms) >= KEEP_DELETED_MS {
            (self.expiring, self.rotated_at_ms) = (std::mem::take(&mut self.recent), now_ms);
        }
        if let Some(source) = self.existing.remove(&queue).filter(|(_, record)| !record.durable) {
            self.recent.insert(queue, source);
        }
        topology::shrink_if_sparse(&mut self.existing);
    }

    pub(crate) fn get(&mut self, queue: QueueId) -> Option<(Weak<Vhost>, Arc<QueueRecord>)> {
        self.recent.extend(self.expiring.remove_entry(&queue));
        self.existing.get(&queue).or_else(|| self.recent.get(&queue)).cloned()
    }
}
