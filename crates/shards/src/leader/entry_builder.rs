//! Entries of a leader in the making: the messages of batches, and what is said of them.

use bytes::Bytes;
use durable::entry::Ops;
use queue::{Batch, Enqueue, Marks, MessageRef, Op, Outcome, QueueId, Stamp};
use runtime::clock;

/// A batch with so many bytes of messages is an entry by itself, so that they need not be copied.
const UNCOPIED_BYTES: usize = 8 * 1024;
/// What an op takes at the end of an entry, in most cases: room for it is made with that for its message, or all would be moved in the end.
const OP_BYTES: usize = 32;

/// An entry with this many deferred messages is logged. Their queue's reservation is renewed by entries, and must not run out.
const MAX_DEFERRED: usize = 16;

/// Whether no client waits for a batch to be logged: it has only publishes without confirms, and acknowledgements.
pub(crate) fn is_unawaited(batch: &Batch) -> bool {
    let is_unawaited = |op: &Op| match op {
        Op::Enqueue(enqueue) => enqueue.publish == 0 && !enqueue.targets.as_slice().is_empty(),
        op => matches!(op, Op::Settle { outcome: Outcome::Ack, .. }),
    };
    !batch.urgent && batch.ops.iter().all(is_unawaited)
}

/// What the messages of a batch take in an entry, with their ops.
pub(crate) fn bytes_of(batch: &Batch) -> usize {
    let bytes = |op: &Op| if let Op::Enqueue(enqueue) = op { enqueue.message.len as usize + OP_BYTES } else { 0 };
    batch.ops.iter().map(bytes).sum()
}

/// Whether the messages of a batch lie in one buffer, which goes to the log as it is.
pub(crate) fn is_entry_by_itself(batch: &Batch) -> bool {
    matches!(&batch.buffers[..], [buffer] if buffer.len() >= UNCOPIED_BYTES)
}

/// An entry in the making.
#[derive(Default)]
pub(crate) struct EntryBuilder {
    pub(crate) messages: Vec<u8>,
    /// In their place: the messages of a single batch, as they came.
    pub(crate) uncopied: Bytes,
    /// Begun with the first op: an entry says when it was made.
    pub(crate) ops: Option<Ops>,
    /// It must be logged at the end of the turn.
    pub(crate) is_pressing: bool,
    /// The queues of its *deferred* messages, once per message. No confirm waits for them, and they are delivered before the sync.
    pub(crate) deferred: Vec<QueueId>,
}

impl EntryBuilder {
    pub(crate) fn ops(&mut self) -> &mut Ops {
        self.ops.get_or_insert_with(|| Ops::new(clock::latest_ms()))
    }

    /// Whether it has to be logged even if nothing is settled.
    pub(crate) fn is_needed(&self) -> bool {
        self.is_pressing || !self.deferred.is_empty()
    }

    /// Ends the deferral of its messages.
    pub(crate) fn hurry(&mut self) {
        self.is_pressing = self.is_needed();
        self.deferred.clear();
    }

    /// Adds the messages of a batch. `may_defer`: their queues may deliver them before the sync.
    pub(crate) fn add(&mut self, run: u64, number: u64, batch: &Batch, may_defer: bool) {
        self.is_pressing |= !(may_defer && is_unawaited(batch));
        for op in &batch.ops {
            if self.is_pressing {
                break;
            }
            if let Op::Enqueue(enqueue) = op {
                self.deferred.extend(enqueue.targets.as_slice());
                self.is_pressing = self.deferred.len() >= MAX_DEFERRED;
            }
        }
        self.ops().reserve((batch.ops.len() + 1) * OP_BYTES);
        self.ops().batch(run, number);
        let is_copied = !is_entry_by_itself(batch);
        if is_copied {
            self.messages.reserve(bytes_of(batch));
        } else {
            debug_assert!(self.messages.is_empty() && self.uncopied.is_empty(), "the entry before was closed");
            self.uncopied = batch.buffers[0].clone();
        }
        for op in &batch.ops {
            match op {
                Op::DeadLetterDone { queue, sequences } => self.ops().remove(*queue, sequences),
                Op::Identify(identity) => self.ops().identify(*identity),
                _ => {}
            }
            let Op::Enqueue(Enqueue { targets, message, ttl_ms, priority, .. }) = op else { continue };
            let marks = Marks { timed: *ttl_ms != Stamp::NO_TTL, ranked: priority.is_some() };
            if !is_copied {
                self.ops().enqueue(targets.as_slice(), message, marks);
                continue;
            }
            let start = u32::try_from(self.messages.len()).expect("entries are smaller than 4 GiB");
            let bytes = &batch.buffers[message.buffer as usize];
            self.messages.extend_from_slice(&bytes[message.start as usize..(message.start + message.len) as usize]);
            let place = MessageRef { buffer: 0, start, ..*message };
            self.ops().enqueue(targets.as_slice(), &place, marks);
        }
    }

    pub(crate) fn create_queue(&mut self, queue: QueueId) {
        self.is_pressing = true;
        self.ops().create(queue);
    }

    pub(crate) fn delete_queue(&mut self, queue: QueueId) {
        self.is_pressing = true;
        self.ops().deleted(queue);
    }

    pub(crate) fn drop_queue(&mut self, queue: QueueId) {
        self.is_pressing = true;
        self.ops().drop_queue(queue);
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

    fn is_pressing(batches: &[Batch], may_defer: bool) -> bool {
        let mut entry = EntryBuilder::default();
        batches.iter().for_each(|batch| entry.add(1, 1, batch, may_defer));
        assert!(entry.is_needed());
        entry.is_pressing
    }

    #[test]
    fn only_a_few_messages_without_confirms_are_deferred() {
        let unconfirmed = |count| (0..count).map(|_| publish(0)).collect::<Vec<_>>();
        assert!(!is_pressing(&unconfirmed(MAX_DEFERRED - 1), true));
        assert!(is_pressing(&unconfirmed(MAX_DEFERRED), true));
        assert!(is_pressing(&unconfirmed(1), false), "the queue delivers after the sync");
        assert!(is_pressing(&[publish(7), publish(0)], true), "a confirm waits");
        assert!(is_pressing(&[publish(0), Batch { urgent: true, ..publish(0) }], true), "a close or a commit waits");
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
