//! The mark of a batch whose consumers end because their node stops or is drained.
//!
//! The leader can serve the batch after the node has gone down or was revived, so the node's current state does not tell why they
//! ended. The mark is an empty settlement for no queue. A leader of an earlier release treats it as a barrier.

use queue::{Batch, ConsumerId, Intervals, Op, Outcome, QueueId};

/// The consumer number of the mark. Barriers of earlier releases use the highest number.
const NODE_STOP: u32 = u32::MAX - 1;

/// Adds the mark if the batch has a detachment and this node `is_draining`.
#[inline]
pub(crate) fn mark(batch: &mut Batch, is_draining: impl FnOnce() -> bool) {
    if batch.ops.iter().any(|op| matches!(op, Op::Detach { .. })) && is_draining() {
        let (consumer, sequences) =
            (ConsumerId { connection: batch.connection, local: NODE_STOP }, Intervals::default());
        batch.ops.push(Op::Settle { queue: QueueId(0), consumer, outcome: Outcome::Ack, sequences });
    }
}

#[inline]
pub(crate) fn is_mark(op: &Op) -> bool {
    matches!(op, Op::Settle { queue: QueueId(0), consumer: ConsumerId { local: NODE_STOP, .. }, .. })
}
