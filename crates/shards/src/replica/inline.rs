//! Decides whether a turn is small enough for the log thread.

use cluster::Event as GroupEvent;
use durable::entry::{self, LogOp};
use inboxes::{ClientInput, ReplicaInput, ShardInput};
use queue::{Op, Outcome};
use replication::InlineLimits;

use super::Replica;
use crate::leader::entry_builder::bytes_of;

impl Replica {
    /// Whether the inputs are few publishes and acknowledgements, or their commits, for queues whose messages are in memory.
    pub(crate) fn can_run_inline(&self, inputs: &[ShardInput], limits: InlineLimits) -> bool {
        let (mut steps, mut bytes, mut queues) = (0, 0, Vec::new());
        for input in inputs {
            let entries = match input {
                ShardInput::Replica(ReplicaInput::Group(GroupEvent::Committed { entries, .. })) => entries,
                ShardInput::Client(ClientInput::Batch(batch)) if steps + batch.ops.len() <= limits.steps => {
                    for op in &batch.ops {
                        match op {
                            Op::Enqueue(enqueue) => queues.extend(enqueue.targets.as_slice()),
                            Op::Settle { queue, outcome: Outcome::Ack, .. } => queues.push(*queue),
                            _ => return false,
                        }
                    }
                    (steps, bytes) = (steps + batch.ops.len(), bytes + bytes_of(batch));
                    continue;
                }
                _ => return false,
            };
            for committed in entries {
                bytes += committed.payload.len();
                let decoded = (bytes <= limits.bytes).then(|| entry::decode_committed(committed)).flatten();
                for op in decoded.map(|decoded| decoded.ops).unwrap_or_default() {
                    match op {
                        LogOp::Enqueue { targets, .. } => queues.extend(targets.as_slice()),
                        LogOp::Remove { queue, .. } | LogOp::Delivered { queue, .. } => queues.push(queue),
                        LogOp::Batch { .. } => {}
                        _ => return false,
                    }
                    steps += 1;
                }
            }
        }
        bytes <= limits.bytes
            && steps.max(queues.len()) <= limits.steps
            && self.leader.as_ref().is_some_and(|leader| leader.has_little_queued(limits.steps))
            && self.state.queues.is_in_memory(queues.into_iter())
    }

    /// Whether an inline turn has left effects for the task.
    pub(crate) fn has_effects(&self) -> bool {
        !self.effects.is_empty()
    }
}
