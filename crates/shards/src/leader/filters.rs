//! Removes the messages of a batch that must not be logged, and reports rejections to publishers.

use std::collections::BTreeSet;
use std::sync::Arc;

use cluster::MemberId;
use durable::{BatchId, BatchResults};
use inboxes::Event;
use queue::{Batch, Effect, Enqueue, Op, Overflow, PublishId, Shard};

use super::{Context, Environment};
use crate::forwarder::token_of;

pub(super) fn enqueues(batch: &Batch) -> impl Iterator<Item = &Enqueue> {
    batch.ops.iter().filter_map(|op| if let Op::Enqueue(enqueue) = op { Some(enqueue) } else { None })
}

/// Whether a batch has messages, or the identifiers of messages.
pub(super) fn has_enqueue(batch: &Batch) -> bool {
    batch.ops.iter().any(|op| matches!(op, Op::Enqueue(_) | Op::Identify(_)))
}

/// Whether a target queue rejects messages when it is full.
fn may_reject(enqueue: &Enqueue, queues: &Shard) -> bool {
    let machines = enqueue.targets.as_slice().iter().filter_map(|queue| queues.queue(*queue));
    machines.filter_map(|it| it.settings().limits.as_deref()).any(|limits| limits.overflow != Overflow::DropHead)
}

pub(super) fn reject<E>(from: Option<MemberId>, id: BatchId, batch: &Batch, publish: u64, cx: &mut Context<'_, E>) {
    match from {
        _ if publish == 0 => {}
        Some(node) => cx.connections.sessions.reject(node, id.incarnation, batch, publish),
        None => cx.effects.push(Effect::Rejected { connection: batch.connection, number: batch.number, publish }),
    }
}

/// Repeats the nacks of a batch that was served before. Returns whether it has any.
pub(super) fn repeat_rejections<E>(
    from: Option<MemberId>,
    id: BatchId,
    batch: &Batch,
    results: &BatchResults,
    cx: &mut Context<'_, E>,
) -> bool {
    let rejected = enqueues(batch).filter(|enqueue| results.may_be_rejected(id, enqueue.publish));
    rejected.map(|enqueue| reject(from, id, batch, enqueue.publish, cx)).count() > 0
}

/// The publishes that an earlier leader may have rejected without logging it, because a member ran an older release when the batch
/// was sent. They are nacked, because a duplicate is better than a loss.
pub(super) fn possibly_rejected(id: BatchId, batch: &Batch, cx: &Context<'_, impl Environment>) -> Vec<u64> {
    if batch.logs_rejections {
        return Vec::new();
    }
    let is_last_logged = cx.applied.batches.get(&id.incarnation) == Some(&id.number);
    let may_be_oversized = !is_last_logged && cx.env.needs_own_file(buffer_bytes(batch));
    enqueues(batch).filter(|it| may_be_oversized || may_reject(it, cx.queues)).map(|it| it.publish).collect()
}

/// Rejects a batch that needs a log file of its own if a disk has no room for it. It would block all later messages.
/// Returns whether it did.
pub(super) fn reject_oversized(
    from: Option<MemberId>,
    id: BatchId,
    batch: &Batch,
    cx: &mut Context<'_, impl Environment>,
) -> bool {
    let bytes = buffer_bytes(batch);
    if !cx.env.needs_own_file(bytes) || cx.env.claim_disk_space(bytes) {
        return false;
    }
    tracing::error!(bytes, "not enough disk space for a message; rejected the message");
    if from.is_none() {
        let text = format!("not enough disk space for a message of {bytes} bytes");
        cx.connections.send(batch.connection, Event::Close(text.into()));
    }
    enqueues(batch).for_each(|enqueue| reject(from, id, batch, enqueue.publish, cx));
    true
}

fn buffer_bytes(batch: &Batch) -> u64 {
    batch.buffers.iter().map(|buffer| buffer.len() as u64).sum()
}

/// Removes the messages of a batch. A message that was to move within this shard stays in its source queue.
pub(super) fn remove_messages(batch: &mut Arc<Batch>) {
    let is_kept = |op: &&Op| !matches!(op, Op::Enqueue(_) | Op::Identify(_) | Op::DeadLetterDone { .. });
    let ops = batch.ops.iter().filter(is_kept).cloned().collect();
    *batch = Arc::new(Batch { ops, buffers: batch.buffers.clone(), ..**batch });
}

/// Omits the removals of a resent batch that moves messages. Its entry has those whose copies were logged, and the others must not happen.
pub(super) fn remove_moved_sources(batch: &mut Arc<Batch>) {
    let is_removal = |op: &Op| matches!(op, Op::DeadLetterDone { .. });
    if batch.ops.iter().any(is_removal) {
        let follows_copy = |at: usize| at > 0 && matches!(batch.ops[at - 1], Op::Enqueue(_));
        let kept = batch.ops.iter().enumerate().filter(|(at, op)| !(is_removal(op) && follows_copy(*at)));
        let ops = kept.map(|(_, op)| op.clone()).collect();
        *batch = Arc::new(Batch { ops, buffers: batch.buffers.clone(), ..**batch });
    }
}

/// Removes the requests that the forwarder has omitted from its `resent` copy of a batch. They were answered or withdrawn.
pub(super) fn remove_answered(batch: &mut Arc<Batch>, resent: &Batch) {
    let unanswered: Vec<_> = resent.ops.iter().filter_map(token_of).collect();
    let is_kept = |op: &&Op| token_of(op).is_none_or(|token| unanswered.contains(&token));
    let ops = batch.ops.iter().filter(is_kept).cloned().collect();
    *batch = Arc::new(Batch { ops, buffers: batch.buffers.clone(), ..**batch });
}

/// Removes the messages that are already in the log. The caller must log the result.
pub(super) fn remove_duplicates<E>(
    batch: &mut Arc<Batch>,
    proposed: &mut BTreeSet<PublishId>,
    cx: &mut Context<'_, E>,
) {
    // Only clients publish with identifiers, and they send no dead letters.
    let ops = match batch.ops.iter().find(|op| matches!(op, Op::DeadLetterDone { .. } | Op::Identify(_))) {
        None => return,
        Some(Op::Identify(_)) => without_retransmissions(batch, proposed, cx),
        Some(_) => without_moved(batch, cx.queues),
    };
    *batch = Arc::new(Batch { ops, buffers: batch.buffers.clone(), ..**batch });
}

/// A message that moves within this shard is enqueued and removed in one entry. Omits those that have moved already.
fn without_moved(batch: &Batch, queues: &mut Shard) -> Vec<Op> {
    let mut ops = Vec::with_capacity(batch.ops.len());
    for op in &batch.ops {
        if let Op::DeadLetterDone { queue, sequences } = op
            && !queues.move_on(batch.connection, *queue, sequences)
        {
            ops.pop_if(|before| matches!(before, Op::Enqueue(_)));
            // A message action holds it. A removal without the enqueue would lose it.
            if queues.contains_any(*queue, sequences) {
                continue;
            }
        }
        ops.push(op.clone());
    }
    ops
}

/// Omits the messages whose identifiers are committed or proposed. The identifiers stay, so the batch needs an entry and is not
/// done before the first copies are committed.
#[cold]
fn without_retransmissions<E>(batch: &Batch, proposed: &mut BTreeSet<PublishId>, cx: &Context<'_, E>) -> Vec<Op> {
    let (mut ops, mut remaining) = (Vec::with_capacity(batch.ops.len()), batch.ops.iter().peekable());
    while let Some(op) = remaining.next() {
        if let Op::Identify(identity) = op {
            let Some(Op::Enqueue(enqueue)) = remaining.peek() else { continue };
            // The identifier is logged before a queue decides, so it could stand for a message that no queue has.
            if may_reject(enqueue, cx.queues) {
                continue;
            }
            if !proposed.insert(identity.id) || cx.applied.publishes.contains(identity.id) {
                remaining.next();
            }
        }
        ops.push(op.clone());
    }
    ops
}
