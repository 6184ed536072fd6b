//! The last records of the queues that have had a dead letter exchange.
//!
//! A message that has left its queue follows that record if the metadata lacks the route, as after a snapshot from an earlier release.
//! The record of a non-durable queue also outlives the queue's deletion, because its shard still sends the remaining dead letters.

use std::sync::{Arc, Weak};
use std::time::Duration;

use metadata::Vhost;
use queue::QueueId;
use rustc_hash::FxHashMap;
use topology::QueueRecord;

/// The record of a deleted queue is kept for at least this long after its last use.
pub(super) const ROTATION_INTERVAL: Duration = Duration::from_millis(queue::DRAIN_TIMEOUT_MS);

type Sources = FxHashMap<QueueId, (Weak<Vhost>, Arc<QueueRecord>)>;

#[derive(Debug, Default)]
pub(crate) struct DeadLetterSources {
    existing: Sources,
    /// Deleted queues that were deleted or used since the last rotation.
    recent: Sources,
    /// Those of the period before.
    expiring: Sources,
}

impl DeadLetterSources {
    pub(crate) fn remember(&mut self, vhost: &Arc<Vhost>, record: &Arc<QueueRecord>) {
        self.existing.insert(record.id, (Arc::downgrade(vhost), Arc::clone(record)));
    }

    /// Returns the deleted queues that were not used since the previous rotation.
    pub(super) fn rotate(&mut self) -> Sources {
        std::mem::replace(&mut self.expiring, std::mem::take(&mut self.recent))
    }

    pub(crate) fn deleted(&mut self, queue: QueueId) {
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
