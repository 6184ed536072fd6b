//! Idempotent publishes on the leader of a durable shard. The identifier of a message is in the same log entry as the message.

use std::sync::Arc;

use queue::{Batch, Op};

use crate::replica::Replica;

impl Replica {
    /// Removes the messages whose identifiers are committed or proposed. The caller must log the result.
    ///
    /// Their identifiers stay in the batch. It therefore needs an entry, and is not done before the first copies are committed.
    #[cold]
    pub(crate) fn without_retransmissions(&mut self, batch: &Batch) -> Arc<Batch> {
        let mut ops = Vec::with_capacity(batch.ops.len());
        let mut remaining = batch.ops.iter().peekable();
        while let Some(op) = remaining.next() {
            if let Op::Identify(identity) = op {
                let Some(Op::Enqueue(enqueue)) = remaining.peek() else { continue };
                // The log does not record rejections, so the identifier could stand for a message that no queue has.
                if enqueue.targets.as_slice().iter().any(|queue| self.may_refuse(*queue)) {
                    continue;
                }
                let is_proposed =
                    self.leading.as_mut().is_some_and(|leading| !leading.proposed_ids.insert(identity.id));
                if is_proposed || self.runs.publishes.contains(identity.id) {
                    remaining.next();
                }
            }
            ops.push(op.clone());
        }
        Arc::new(Batch { ops, buffers: batch.buffers.clone(), ..*batch })
    }
}
