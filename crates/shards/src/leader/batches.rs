//! The batches that a leader has accepted and that are not done, and the order in which their commands run.

use std::collections::VecDeque;
use std::sync::Arc;

use cluster::MemberId;
use durable::BatchId;
use queue::{Batch, Departure};
use rustc_hash::FxHashMap;

/// Replaces the entry number of a batch whose messages wait for room in the log.
pub(super) const BLOCKED: u64 = u64::MAX;

/// A batch that is queued, settling, or both.
#[derive(Clone)]
pub(super) struct OpenBatch {
    /// The forwarder's node. `None` for this node.
    pub(super) from: Option<MemberId>,
    pub(super) batch: Arc<Batch>,
    /// The op at which its commands continue. It is set exactly while the batch is queued.
    pub(super) next_op: Option<usize>,
    /// Its settlements are not committed yet.
    pub(super) is_settling: bool,
    /// Why it ends consumers, as of its arrival. Its connection and its node can be gone when its commands run.
    pub(super) departure: Departure,
}

#[derive(Default)]
pub(super) struct OpenBatches {
    open: FxHashMap<BatchId, OpenBatch>,
    /// The open batches whose commands wait, each with the entry that must be committed first. The entry numbers ascend.
    queue: VecDeque<(u64, BatchId)>,
    /// The number of batches in `queue`, by connection. No count is zero.
    queued_counts: FxHashMap<u64, u32>,
    /// The queued batches whose messages wait for room in the log, in order.
    blocked: Vec<BatchId>,
}

impl OpenBatches {
    pub(super) fn get(&self, id: BatchId) -> Option<&OpenBatch> {
        self.open.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: BatchId) -> &mut OpenBatch {
        self.open.get_mut(&id).expect("a queued or settling batch is open")
    }

    pub(super) fn insert(&mut self, id: BatchId, batch: OpenBatch) {
        self.open.insert(id, batch);
    }

    /// Records the progress of a batch. Removes and returns the batch if it is done.
    pub(super) fn update(&mut self, id: BatchId, change: impl FnOnce(&mut OpenBatch)) -> Option<OpenBatch> {
        let open = self.get_mut(id);
        change(open);
        if open.next_op.is_some() || open.is_settling { None } else { self.open.remove(&id) }
    }

    pub(super) fn queued(&self) -> impl ExactSizeIterator<Item = &Batch> {
        self.queue.iter().map(|(_, id)| &*self.open[id].batch)
    }

    pub(super) fn has_queued(&self, connection: u64) -> bool {
        self.queued_counts.contains_key(&connection)
    }

    /// Queues a batch whose messages are in `entry`. A batch without messages overtakes the blocked ones of other connections.
    pub(super) fn enqueue(&mut self, id: BatchId, connection: u64, entry: Option<u64>) {
        self.blocked.extend((entry == Some(BLOCKED)).then_some(id));
        let follows_blocked = || self.blocked.iter().any(|id| self.open[id].batch.connection == connection);
        let at = match entry.is_some() || self.blocked.is_empty() || follows_blocked() {
            true => self.queue.len(),
            false => self.queue.partition_point(|&(entry, _)| entry < BLOCKED),
        };
        let previous = at.checked_sub(1).map_or(0, |before| self.queue[before].0);
        self.queue.insert(at, (entry.unwrap_or(previous), id));
        *self.queued_counts.entry(connection).or_default() += 1;
    }

    /// The batch at this position of the queue, if its entry is committed.
    pub(super) fn ready_at(&self, at: usize, committed: u64) -> Option<BatchId> {
        self.queue.get(at).filter(|(entry, _)| *entry <= committed).map(|(_, id)| *id)
    }

    pub(super) fn dequeue(&mut self, at: usize, connection: u64) {
        self.queue.remove(at);
        let count = self.queued_counts.get_mut(&connection).expect("a queued batch is counted");
        *count -= 1;
        if *count == 0 {
            self.queued_counts.remove(&connection);
        }
    }

    pub(super) fn has_blocked(&self) -> bool {
        !self.blocked.is_empty()
    }

    /// Returns the blocked batches. The caller logs them, and passes their entries to [`Self::unblock`].
    pub(super) fn take_blocked(&mut self) -> Vec<BatchId> {
        std::mem::take(&mut self.blocked)
    }

    /// Replaces each [`BLOCKED`]. A batch without an entry waits for that of its predecessor.
    pub(super) fn unblock(&mut self, entries: &FxHashMap<BatchId, u64>) {
        let mut previous = 0;
        for (entry, id) in &mut self.queue {
            if *entry == BLOCKED {
                *entry = entries.get(id).copied().unwrap_or(previous);
            }
            previous = *entry;
        }
    }
}
