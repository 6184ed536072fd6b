//! Entries of a leader in the making: the messages of batches, and what is said of them.

use bytes::Bytes;
use durable::entry::Ops;
use queue::{Batch, Enqueue, Marks, MessageRef, Op, QueueId, Stamp};
use runtime::clock;

/// A batch with so many bytes of messages is an entry by itself, so that they need not be copied.
const UNCOPIED_BYTES: usize = 8 * 1024;
/// What an op takes at the end of an entry, in most cases: room for it is made with that for its message, or all would be moved in the end.
const OP_BYTES: usize = 32;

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
    /// It has more in it than what settlements lead to.
    pub(crate) is_pressing: bool,
}

impl EntryBuilder {
    pub(crate) fn ops(&mut self) -> &mut Ops {
        self.ops.get_or_insert_with(|| Ops::new(clock::now_ms()))
    }

    pub(crate) fn add(&mut self, run: u64, number: u64, batch: &Batch) {
        self.is_pressing = true;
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
            if let Op::DeadLetterDone { queue, sequences } = op {
                self.ops().remove(*queue, sequences);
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
