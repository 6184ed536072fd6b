//! Builds a log entry from the messages and ops of batches.

use bytes::Bytes;
use durable::entry::Ops;
use durable::{BatchId, BatchResult};
use inboxes::Payload;
use queue::{Batch, Enqueue, Marks, MessageRef, Op, Outcome, QueueId, Stamp};

use super::Environment;

/// An entry with more bytes of messages accepts no further batch.
const ENTRY_BYTES: usize = 256 * 1024;
/// An entry with more bytes of ops accepts no further batch and no further annotations. Raft would refuse an oversized entry forever.
const MAX_OPS_BYTES: usize = 8 << 20;
/// A batch with this many bytes of messages gets an entry of its own, so that they are not copied.
const UNCOPIED_BYTES: usize = 8 * 1024;
/// The usual size of an encoded op. Reserving it with the message avoids a reallocation when the entry is closed.
const OP_BYTES: usize = 32;

/// An entry with this many deferred messages is logged. Their queue's reservation is renewed by entries, and must not run out.
const MAX_DEFERRED: usize = 16;

/// Whether no client waits for a batch to be logged: it has only publishes without confirms, and acknowledgements.
pub(super) fn is_unawaited(batch: &Batch) -> bool {
    let is_unawaited = |op: &Op| match op {
        Op::Enqueue(enqueue) => enqueue.publish == 0 && !enqueue.targets.as_slice().is_empty(),
        op => matches!(op, Op::Settle { outcome: Outcome::Ack, .. }),
    };
    !batch.urgent && batch.ops.iter().all(is_unawaited)
}

/// The size of a batch's messages and their ops in an entry.
pub(crate) fn bytes_of(batch: &Batch) -> usize {
    let bytes = |op: &Op| if let Op::Enqueue(enqueue) = op { enqueue.message.len as usize + OP_BYTES } else { 0 };
    batch.ops.iter().map(bytes).sum()
}

/// Whether the messages of a batch are in one large buffer, which is logged without a copy.
pub(super) fn is_entry_by_itself(batch: &Batch) -> bool {
    matches!(&batch.buffers[..], [buffer] if buffer.len() >= UNCOPIED_BYTES)
}

/// An open entry.
#[derive(Default)]
pub(super) struct EntryBuilder {
    /// The copied messages.
    messages: Vec<u8>,
    /// The buffer of a single batch. If it is set, `messages` is empty.
    uncopied: Bytes,
    /// `None` while the entry is empty. The first op fixes the entry's time.
    ops: Option<Ops>,
    /// Rejected publishes that are not in `ops` yet: the batch, and the first and last of a range.
    rejections: Vec<(BatchId, u64, u64)>,
    /// It must be logged at the end of the turn.
    pub(super) is_urgent: bool,
    /// The queues of its *deferred* messages, once per message. No confirm waits for them, and they are delivered before the sync.
    pub(super) deferred: Vec<QueueId>,
}

impl EntryBuilder {
    pub(super) fn ops(&mut self, env: &impl Environment) -> &mut Ops {
        self.ops.get_or_insert_with(|| Ops::new(env.entry_time_ms()))
    }

    /// Returns the ops, for a change that must be logged in this turn.
    pub(super) fn urgent_ops(&mut self, env: &impl Environment) -> &mut Ops {
        self.is_urgent = true;
        self.ops(env)
    }

    pub(super) fn add_rejections(&mut self, id: BatchId, (first, last): (u64, u64), env: &impl Environment) {
        self.urgent_ops(env);
        match self.rejections.last_mut() {
            Some((batch, _, end)) if *batch == id && end.checked_add(1) == Some(first) => *end = last,
            _ => self.rejections.push((id, first, last)),
        }
    }

    /// Allocates room for the messages of several batches at once.
    pub(super) fn reserve<'a>(&mut self, batches: impl Iterator<Item = &'a Batch>) {
        let bytes: usize = batches.filter(|batch| !is_entry_by_itself(batch)).map(bytes_of).sum();
        self.messages.reserve(bytes.min(ENTRY_BYTES));
    }

    pub(super) fn is_full(&self) -> bool {
        self.messages.len() > ENTRY_BYTES || self.has_too_many_ops()
    }

    pub(super) fn has_too_many_ops(&self) -> bool {
        self.ops.as_ref().is_some_and(|ops| ops.encoded_bytes() > MAX_OPS_BYTES)
    }

    /// Whether it has to be logged even if nothing is settled.
    pub(super) fn is_needed(&self) -> bool {
        self.is_urgent || !self.deferred.is_empty()
    }

    /// Ends the deferral of its messages.
    pub(super) fn end_deferral(&mut self) {
        self.is_urgent = self.is_needed();
        self.deferred.clear();
    }

    /// Adds the messages of a batch. `may_defer`: their queues may deliver them before the sync.
    pub(super) fn add(&mut self, id: BatchId, batch: &Batch, may_defer: bool, time_ms: impl FnOnce() -> u64) {
        self.is_urgent |= !(may_defer && is_unawaited(batch));
        for op in &batch.ops {
            if self.is_urgent {
                break;
            }
            if let Op::Enqueue(enqueue) = op {
                self.deferred.extend(enqueue.targets.as_slice());
                self.is_urgent = self.deferred.len() >= MAX_DEFERRED;
            }
        }
        let ops = self.ops.get_or_insert_with(|| Ops::new(time_ms()));
        ops.reserve((batch.ops.len() + 1) * OP_BYTES);
        ops.batch(id.incarnation, id.number);
        let is_copied = !is_entry_by_itself(batch);
        if is_copied {
            self.messages.reserve(bytes_of(batch));
        } else {
            debug_assert!(self.messages.is_empty() && self.uncopied.is_empty(), "the entry before was closed");
            self.uncopied = batch.buffers[0].clone();
        }
        for op in &batch.ops {
            match op {
                Op::DeadLetterDone { queue, sequences } => ops.remove(*queue, sequences),
                Op::Identify(identity) => ops.identify(*identity),
                _ => {}
            }
            let Op::Enqueue(Enqueue { targets, message, ttl_ms, priority, .. }) = op else { continue };
            let marks = Marks { timed: *ttl_ms != Stamp::NO_TTL, ranked: priority.is_some() };
            if !is_copied {
                ops.enqueue(targets.as_slice(), message, marks);
                continue;
            }
            let start = u32::try_from(self.messages.len()).expect("entries are smaller than 4 GiB");
            let bytes = &batch.buffers[message.buffer as usize];
            self.messages.extend_from_slice(&bytes[message.start as usize..(message.start + message.len) as usize]);
            let place = MessageRef { buffer: 0, start, ..*message };
            ops.enqueue(targets.as_slice(), &place, marks);
        }
    }

    /// Returns `None` if the entry is empty.
    pub(super) fn finish(self, env: &impl Environment) -> Option<Payload> {
        let (mut ops, mut messages) = (self.ops?, self.messages);
        self.rejections.into_iter().for_each(|(id, first, last)| ops.result(id, BatchResult::Rejected { first, last }));
        if !self.uncopied.is_empty() {
            return Some(Payload { messages: self.uncopied, ops: ops.into_bytes().into() });
        }
        ops.finish(&mut messages);
        Some(Payload { messages: Bytes::new(), ops: env.hold(messages) })
    }
}

#[cfg(test)]
mod tests {
    use queue::{ConsumerId, Intervals, Targets};

    use super::*;

    fn publish(publish: u64) -> Batch {
        let message = MessageRef { buffer: 0, start: 0, len: 4, envelope_bytes: 2, properties_bytes: 2 };
        let enqueue =
            Enqueue { targets: Targets::One(QueueId(1)), message, ttl_ms: Stamp::NO_TTL, priority: None, publish };
        Batch { ops: vec![Op::Enqueue(enqueue)], buffers: vec![vec![0; 4].into()], ..Batch::default() }
    }

    fn is_urgent(batches: &[Batch], may_defer: bool) -> bool {
        let mut entry = EntryBuilder::default();
        batches.iter().for_each(|batch| entry.add(BatchId::default(), batch, may_defer, || 0));
        assert!(entry.is_needed());
        entry.is_urgent
    }

    #[test]
    fn only_a_few_messages_without_confirms_are_deferred() {
        let unconfirmed = |count| (0..count).map(|_| publish(0)).collect::<Vec<_>>();
        assert!(!is_urgent(&unconfirmed(MAX_DEFERRED - 1), true));
        assert!(is_urgent(&unconfirmed(MAX_DEFERRED), true));
        assert!(is_urgent(&unconfirmed(1), false), "the queue delivers after the sync");
        assert!(is_urgent(&[publish(7), publish(0)], true), "a confirm waits");
        assert!(is_urgent(&[publish(0), Batch { urgent: true, ..publish(0) }], true), "a close or a commit waits");
    }

    #[test]
    fn a_returned_message_is_awaited_because_its_redelivery_needs_the_commit() {
        let settle = |outcome| {
            let (consumer, sequences) = (ConsumerId { connection: 1, local: 1 }, Intervals::default());
            Batch { ops: vec![Op::Settle { queue: QueueId(1), consumer, outcome, sequences }], ..Batch::default() }
        };
        assert!(is_unawaited(&settle(Outcome::Ack)) && !is_unawaited(&settle(Outcome::Requeue)));
    }
}
