//! Limits the messages of closed connections that wait for a shard without a majority. Clients that time out and reconnect would
//! otherwise raise the memory alarm, which blocks the publishers of all shards.
//!
//! The oldest batches are kept, and the messages of the later ones are dropped. None of them was confirmed. A connection therefore keeps
//! a prefix of its messages, which a deduplicating stream requires. The batches of an open connection are never dropped. Backpressure
//! limits them.

use std::sync::Arc;

use queue::{Batch, Op};
use rustc_hash::FxHashSet;

use super::{Forwarder, PendingBatch};
use crate::connections::ShardConnections;

#[derive(Default)]
pub(super) struct Outage {
    /// The limit for which the batches were counted. `None` if they must be counted again.
    limit_bytes: Option<usize>,
    /// Batches from this number on have not been counted.
    uncounted: u64,
    /// The size of the counted batches. It includes the dropped ones, so that a small batch is not kept after a large one was dropped.
    counted_bytes: usize,
    /// The open connections whose batches were skipped.
    open: FxHashSet<u64>,
    /// A drop was logged since the shard was last available.
    has_warned: bool,
}

impl Outage {
    pub(super) fn close_connection(&mut self, connection: u64) {
        if self.open.remove(&connection) {
            self.limit_bytes = None;
        }
    }
}

impl PendingBatch {
    /// Whether a connection has published messages in this batch. Connection 0 stands for the node itself.
    fn has_messages(&self) -> bool {
        self.batch.connection != 0 && self.batch.ops.iter().any(|op| matches!(op, Op::Enqueue(_)))
    }

    fn memory_bytes(&self) -> usize {
        let buffers: usize = self.batch.buffers.iter().map(|buffer| buffer.len()).sum();
        buffers + size_of::<Batch>() + self.batch.ops.capacity() * size_of::<Op>()
    }

    /// Returns the other ops of the batch, if it has any. A message that was to move within the shard stays in its source queue.
    #[cold]
    fn without_messages(self) -> Option<Self> {
        let is_kept = |op: &&Op| !matches!(op, Op::Enqueue(_) | Op::Identify(_) | Op::DeadLetterDone { .. });
        let ops: Vec<Op> = self.batch.ops.iter().filter(is_kept).cloned().collect();
        let batch = Batch { ops, buffers: Vec::new(), ..*self.batch };
        (!batch.ops.is_empty()).then(|| Self { number: self.number, batch: Arc::new(batch) })
    }
}

impl Forwarder {
    /// Drops the messages of closed connections beyond a limit. `None` means that the shard is available. This node must not be its leader.
    pub(crate) fn limit_messages(&mut self, limit_bytes: Option<usize>, connections: &ShardConnections) {
        let outage = &mut self.outage;
        let Some(limit) = limit_bytes else {
            (outage.limit_bytes, outage.has_warned) = (None, false);
            return;
        };
        if outage.limit_bytes != limit_bytes {
            (outage.limit_bytes, outage.uncounted, outage.counted_bytes) = (limit_bytes, 0, 0);
        }
        let start = self.pending.partition_point(|pending| pending.number < outage.uncounted);
        outage.uncounted = self.next;
        for pending in self.pending.split_off(start) {
            if !pending.has_messages() {
                self.pending.push_back(pending);
            } else if connections.is_local(pending.batch.connection) {
                outage.open.insert(pending.batch.connection);
                self.pending.push_back(pending);
            } else {
                outage.counted_bytes = outage.counted_bytes.saturating_add(pending.memory_bytes());
                let is_kept = outage.counted_bytes <= limit;
                if !is_kept && !std::mem::replace(&mut outage.has_warned, true) {
                    tracing::warn!(
                        limit_bytes = limit,
                        "too many unconfirmed messages of closed connections wait for a shard without a majority; dropping the newest"
                    );
                }
                self.pending.extend(if is_kept { Some(pending) } else { pending.without_messages() });
            }
        }
    }
}
