//! Decides whether a turn is small enough for the log thread.

use cluster::Event as GroupEvent;
use durable::entry::{self, LogOp};
use inboxes::{ClientInput, Event, LeaderInput, ReplicaInput, Request, ShardInput};
use queue::{Op, Outcome};
use replication::InlineLimits;

use super::Replica;
use crate::connections::ShardConnections;
use crate::leader::entry_builder::bytes_of;

impl Replica {
    /// Whether the inputs are few publishes and acknowledgements, their commits or their results, and the turn needs no disk.
    /// The entries that it decodes are kept for the next turn, on whichever thread that runs.
    pub(crate) fn prepare_inline(
        &mut self,
        inputs: &[ShardInput],
        connections: &ShardConnections,
        limits: InlineLimits,
    ) -> bool {
        self.decoded.clear();
        let (mut steps, mut bytes, mut queues) = (0, 0, Vec::new());
        for input in inputs {
            let entries = match input {
                ShardInput::Replica(ReplicaInput::Group(GroupEvent::Committed { entries, .. })) => entries,
                ShardInput::FromLeader { events, .. } => {
                    for (_, event) in events {
                        match event {
                            Event::Deliver(delivery) => bytes += delivery.message.len(),
                            Event::BatchDone { .. } => {}
                            _ => return false,
                        }
                    }
                    steps += events.len();
                    continue;
                }
                ShardInput::Client(ClientInput::Batch(batch))
                | ShardInput::Leader(LeaderInput::Forwarded { request: Request::Batch(batch), .. })
                    if steps + batch.ops.len() <= limits.steps =>
                {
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
                // A report that resumes a consumer can cause reads from any queue.
                ShardInput::Leader(LeaderInput::Forwarded { request: Request::Taken { connection, .. }, .. })
                    if !connections.has_parked_consumers(*connection) =>
                {
                    steps += 1;
                    continue;
                }
                _ => return false,
            };
            for committed in entries {
                bytes += committed.payload.len();
                let decoded = (bytes <= limits.bytes).then(|| entry::decode_committed(committed)).flatten();
                let Some(decoded) = decoded else { return false };
                for op in &decoded.ops {
                    match op {
                        LogOp::Enqueue { targets, .. } => queues.extend(targets.as_slice()),
                        LogOp::Remove { queue, .. } | LogOp::Delivered { queue, .. } => queues.push(*queue),
                        LogOp::Batch { .. } => {}
                        _ => return false,
                    }
                    steps += 1;
                }
                if steps > limits.steps {
                    return false;
                }
                self.decoded.push_back((committed.index, decoded));
            }
        }
        bytes <= limits.bytes
            && steps.max(queues.len()) <= limits.steps
            && !self.state.is_snapshot_due()
            && match &self.leader {
                Some(leader) => {
                    leader.has_little_queued(limits.steps) && self.state.queues.is_in_memory(queues.into_iter())
                }
                // A follower reads no messages, but it writes stream files.
                None => !queues.iter().any(|queue| queue.is_stream()),
            }
    }

    /// Whether an inline turn has left effects for the task.
    pub(crate) fn has_effects(&self) -> bool {
        !self.effects.is_empty()
    }
}
