//! A log entry of a durable shard.
//!
//! ```text
//! ┌──────────────────────────┬───────────────────────────┬───────────────┐
//! │ messages, one after the  │ ops: what becomes of them │ u32 LE: bytes │
//! │ other, as on the wire    │ and of earlier ones       │ of the ops    │
//! └──────────────────────────┴───────────────────────────┴───────────────┘
//! ```
//! The messages come first so that they can be gathered before it is known how many there are, and so that they lie in the file as
//! they will be delivered. Numbers in the ops are varints. The log's frame has the checksum.
//!
//! Before the ops is the time at which the entry was made, by the clock of the node of the client that published: followers and replays take it
//! from there. Entries of version 1 have none.

use bytes::Bytes;
use cluster::Committed;
use queue::{
    Chunk, ChunkKind, Intervals, Journal, Marks, MessageRef, PublishId, PublishIdentity, QueueId, Reason, Return,
    Sequence, Targets, Token,
};
use storage::{Location, varint};

use crate::{BatchId, BatchResult};

/// The newest version of the format of the ops; the first byte of them.
pub const FORMAT: u8 = 7;
/// The version of ops with publish identifiers and without batch results.
const FORMAT_WITH_IDENTIFIERS: u8 = 6;
/// The version of ops with annotations and without publish identifiers.
const FORMAT_WITH_ANNOTATIONS: u8 = 5;
/// The version of ops without annotations, which the release before reads, too.
const FORMAT_WITHOUT_ANNOTATIONS: u8 = 4;
/// The oldest version that is still read.
const OLDEST_FORMAT: u8 = 1;
/// Since this version it is said of messages whether they name a priority.
const FORMAT_WITH_RANKS: u8 = 3;
/// Bytes of the length at the end.
const LENGTH_BYTES: usize = 4;
/// What an enqueue takes at least: its kind, one queue, and where the message lies.
const ENQUEUE_BYTES: usize = 7;
/// An entry is closed when it has this many bytes of messages, so that no single one holds up the disk for long.
pub const ENTRY_BYTES: usize = 1024 * 1024;

/// A message, by its marks.
const ENQUEUES: [(u8, Marks); 4] = [
    (1, Marks { timed: false, ranked: false }),
    (4, Marks { timed: true, ranked: false }),
    (7, Marks { timed: false, ranked: true }),
    (8, Marks { timed: true, ranked: true }),
];
const REMOVE: u8 = 2;
const DELIVERED: u8 = 3;
/// Written by version 2: messages that came back and failed.
const FAILED: u8 = 5;
const RETURNED: u8 = 6;
const LEAVING: u8 = 9;
const USED: u8 = 10;
const ANNOTATED: u8 = 11;
// Only in clusters, where the log alone says which queues there are and which batches took effect.
const BATCH: u8 = 16;
const CREATE: u8 = 17;
const DROP: u8 = 18;
const IDENTIFY: u8 = 19;
const REJECTED: u8 = 20;
const PURGED_OR_DELETED: u8 = 21;

/// Why messages leave as dead letters, as files have it.
const REASONS: [(u8, Reason); 4] =
    [(0, Reason::Rejected), (1, Reason::Expired), (2, Reason::MaxLen), (3, Reason::DeliveryLimit)];

/// The number of a reason in files.
pub(crate) fn number_of(reason: Reason) -> u8 {
    REASONS.iter().find(|(_, other)| *other == reason).map(|(number, _)| *number).expect("each reason has a number")
}

/// The reason with this number.
pub(crate) fn reason_of(number: u8) -> Option<Reason> {
    REASONS.iter().find(|(other, _)| *other == number).map(|(_, reason)| *reason)
}

/// An op as it is logged.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the text of a variant says what its fields are")]
pub enum LogOp {
    /// A message and its queues.
    Enqueue { targets: Targets, message: MessageRef, marks: Marks },
    /// Messages that left a queue.
    Remove { queue: QueueId, sequences: Intervals },
    /// Everything below may be handed out; 0: what was said of that before does not count any more.
    Delivered { queue: QueueId, up_to: Sequence },
    /// Messages that came back.
    Returned { queue: QueueId, returned: Return },
    /// Messages to which consumers have added something.
    Annotated { queue: QueueId, annotations: Box<[u8]>, sequences: Intervals },
    /// Messages that leave as dead letters.
    Leaving { queue: QueueId, reason: Reason, sequences: Intervals },
    /// A queue that goes when it is not used counts as used until then.
    Used { queue: QueueId, until_ms: u64 },
    /// The messages behind it are this batch of this run of a node.
    Batch { run: u64, number: u64 },
    /// There is a queue from now on.
    Create { queue: QueueId },
    /// A queue is gone.
    Drop { queue: QueueId },
    /// The message with this identifier is in this entry or in an earlier one.
    Identify(PublishIdentity),
    /// A result of a batch. The removals that it caused are in this entry, or for a rejection in a later one.
    Result { batch: BatchId, result: BatchResult },
}

/// An entry, taken apart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decoded {
    /// When it was made, in milliseconds since 1970; 0: it does not say.
    pub now_ms: u64,
    /// What is in it.
    pub ops: Vec<LogOp>,
}

/// Gathers the ops of an entry.
#[derive(Clone, Debug)]
pub struct Ops {
    bytes: Vec<u8>,
}

impl Ops {
    /// The ops of an entry that is made at this time, in milliseconds since 1970.
    pub fn new(now_ms: u64) -> Self {
        let mut bytes = vec![FORMAT_WITHOUT_ANNOTATIONS];
        varint::put(&mut bytes, now_ms);
        Self { bytes }
    }

    /// Makes room for so many more bytes of ops.
    pub fn reserve(&mut self, bytes: usize) {
        self.bytes.reserve(bytes);
    }

    /// Adds [`LogOp::Enqueue`].
    pub fn enqueue(&mut self, targets: &[QueueId], message: &MessageRef, marks: Marks) {
        let kind = ENQUEUES.iter().find(|(_, of_kind)| *of_kind == marks).map(|(kind, _)| *kind);
        self.bytes.push(kind.expect("there is a kind for all marks"));
        varint::put(&mut self.bytes, targets.len() as u64);
        for target in targets {
            varint::put(&mut self.bytes, target.0);
        }
        for number in [message.start, message.len, u32::from(message.envelope_bytes), message.properties_bytes] {
            varint::put(&mut self.bytes, u64::from(number));
        }
    }

    /// Adds [`LogOp::Batch`].
    pub fn batch(&mut self, run: u64, number: u64) {
        self.bytes.push(BATCH);
        varint::put(&mut self.bytes, run);
        varint::put(&mut self.bytes, number);
    }

    /// Adds [`LogOp::Identify`].
    pub fn identify(&mut self, PublishIdentity { id, completed_below }: PublishIdentity) {
        self.bytes[0] = self.bytes[0].max(FORMAT_WITH_IDENTIFIERS);
        self.bytes.push(IDENTIFY);
        for number in [id.connection, id.number, completed_below] {
            varint::put(&mut self.bytes, number);
        }
    }

    /// Adds [`LogOp::Result`].
    pub fn result(&mut self, batch: BatchId, result: BatchResult) {
        let (kind, first, second) = match result {
            BatchResult::Rejected { first, last } => (REJECTED, first, last - first),
            BatchResult::Removed { token, messages } => (PURGED_OR_DELETED, token.0, messages),
        };
        self.bytes[0] = FORMAT;
        self.bytes.push(kind);
        for number in [batch.incarnation, batch.number, first, second] {
            varint::put(&mut self.bytes, number);
        }
    }

    /// Adds [`LogOp::Create`].
    pub fn create(&mut self, queue: QueueId) {
        self.bytes.push(CREATE);
        varint::put(&mut self.bytes, queue.0);
    }

    /// Adds the decision to delete a queue: [`LogOp::Used`] with [`Journal::DELETED`].
    pub fn deleted(&mut self, queue: QueueId) {
        self.used(queue, Journal::DELETED);
    }

    /// Adds [`LogOp::Drop`].
    pub fn drop_queue(&mut self, queue: QueueId) {
        self.bytes.push(DROP);
        varint::put(&mut self.bytes, queue.0);
    }

    /// What a queue wants in the log.
    pub fn journal(&mut self, queue: QueueId, journal: &Journal) {
        journal.annotated.iter().for_each(|(added, sequences)| self.annotated(queue, &added.bytes, sequences));
        // What came back may have been settled since; the other way round there is nothing.
        journal.returned.iter().for_each(|returned| self.returned(queue, returned));
        journal.leaving.iter().for_each(|(reason, sequences)| self.leaving(queue, *reason, sequences));
        if let Some(until_ms) = journal.used_until_ms {
            self.used(queue, until_ms);
        }
        if !journal.removed.is_empty() {
            self.remove(queue, &journal.removed);
        }
        if let Some(reserved) = journal.reserved {
            reserved.said().for_each(|up_to| self.delivered(queue, up_to));
        }
    }

    /// The size of the encoded ops.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Adds [`LogOp::Remove`].
    pub fn remove(&mut self, queue: QueueId, sequences: &Intervals) {
        self.bytes.push(REMOVE);
        varint::put(&mut self.bytes, queue.0);
        self.intervals(sequences);
    }

    pub(crate) fn returned(&mut self, queue: QueueId, returned: &Return) {
        self.bytes.push(RETURNED);
        varint::put(&mut self.bytes, queue.0);
        self.bytes.push(returned.failed.into());
        varint::put(&mut self.bytes, returned.until_ms);
        self.intervals(&returned.sequences);
    }

    pub(crate) fn annotated(&mut self, queue: QueueId, annotations: &[u8], sequences: &Intervals) {
        self.bytes[0] = self.bytes[0].max(FORMAT_WITH_ANNOTATIONS);
        self.bytes.push(ANNOTATED);
        varint::put(&mut self.bytes, queue.0);
        varint::put(&mut self.bytes, annotations.len() as u64);
        self.bytes.extend_from_slice(annotations);
        self.intervals(sequences);
    }

    pub(crate) fn leaving(&mut self, queue: QueueId, reason: Reason, sequences: &Intervals) {
        self.bytes.push(LEAVING);
        varint::put(&mut self.bytes, queue.0);
        self.bytes.push(number_of(reason));
        self.intervals(sequences);
    }

    pub(crate) fn used(&mut self, queue: QueueId, until_ms: u64) {
        self.bytes.push(USED);
        varint::put(&mut self.bytes, queue.0);
        varint::put(&mut self.bytes, until_ms);
    }

    fn intervals(&mut self, sequences: &Intervals) {
        varint::put(&mut self.bytes, sequences.runs().len() as u64);
        for &(first, last) in sequences.runs() {
            varint::put(&mut self.bytes, first);
            varint::put(&mut self.bytes, last - first);
        }
    }

    pub(crate) fn delivered(&mut self, queue: QueueId, up_to: Sequence) {
        self.bytes.push(DELIVERED);
        varint::put(&mut self.bytes, queue.0);
        varint::put(&mut self.bytes, up_to.0);
    }

    /// The end of an entry whose messages lie elsewhere.
    pub fn into_bytes(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.bytes.len() + LENGTH_BYTES);
        self.finish(&mut bytes);
        bytes
    }

    /// Closes the entry whose messages are in `payload`.
    pub fn finish(self, payload: &mut Vec<u8>) {
        payload.extend_from_slice(&self.bytes);
        let length = u32::try_from(self.bytes.len()).expect("ops of an entry are less than 4 GiB");
        payload.extend_from_slice(&length.to_le_bytes());
    }
}

/// A message of an entry that lies there, as a chunk for its queues.
pub fn chunk_of(location: Location, message: &MessageRef, enqueued_at_ms: u64, marks: Marks) -> Chunk {
    Chunk {
        kind: ChunkKind::Entry,
        count: 1,
        bytes: message.len,
        file: location.file.to_raw(),
        offset: location.offset,
        length: location.length,
        body_bytes: message.body_len(),
        enqueued_at_ms,
        marks,
        ..Chunk::default()
    }
}

/// Takes an entry apart. `None`: it is not one, or of a newer format. Never trusts a length.
pub fn decode(payload: &Bytes) -> Option<Decoded> {
    decode_after(0, payload)
}

/// The same of an entry as the consensus core hands it out.
pub fn decode_committed(committed: &Committed) -> Option<Decoded> {
    let Committed { payload, tail, .. } = committed;
    if tail.is_empty() { decode(payload) } else { decode_after(payload.len(), tail) }
}

/// The length of the ops of an entry, including their length field, given at least the last four bytes of the entry.
pub(crate) fn tail_bytes(end_of_entry: &[u8]) -> Option<u32> {
    u32::from_le_bytes(*end_of_entry.last_chunk()?).checked_add(LENGTH_BYTES as u32)
}

/// The same of an entry in two pieces: so many bytes of messages, and what follows them.
pub(crate) fn decode_after(messages_bytes: usize, payload: &Bytes) -> Option<Decoded> {
    let end = payload.len().checked_sub(LENGTH_BYTES)?;
    let length = u32::from_le_bytes(payload[end..].try_into().ok()?) as usize;
    let start = end.checked_sub(length)?;
    let mut input = &payload[start..end];
    let start = messages_bytes + start;
    let (&format, rest) = input.split_first()?;
    if !(OLDEST_FORMAT..=FORMAT).contains(&format) {
        return None;
    }
    input = rest;
    let now_ms = if format == OLDEST_FORMAT { 0 } else { varint::take(&mut input)? };
    // Most are enqueues, which take so many bytes or a few more.
    let mut ops = Vec::with_capacity(input.len() / ENQUEUE_BYTES + 1);
    while let Some((&kind, rest)) = input.split_first() {
        input = rest;
        let mut op = decode_op(kind, &mut input)?;
        if let LogOp::Enqueue { marks, message, .. } = &mut op {
            if !lies_within(message, start) {
                // Releases up to 41fb3ac could write this, and then failed to apply it. The message was never confirmed.
                tracing::warn!("write-ahead log entry refers to a message outside the entry; skipped the message");
                continue;
            }
            // Earlier versions did not say.
            marks.ranked |= format < FORMAT_WITH_RANKS;
            marks.timed |= format == OLDEST_FORMAT;
        }
        ops.push(op);
    }
    Some(Decoded { now_ms, ops })
}

/// Whether all parts of a message are within the first `messages_bytes` of its entry.
fn lies_within(message: &MessageRef, messages_bytes: usize) -> bool {
    let head_bytes = u64::from(message.envelope_bytes) + u64::from(message.properties_bytes);
    head_bytes <= u64::from(message.len) && u64::from(message.start) + u64::from(message.len) <= messages_bytes as u64
}

fn decode_op(kind: u8, input: &mut &[u8]) -> Option<LogOp> {
    if let Some(&(_, marks)) = ENQUEUES.iter().find(|(enqueue, _)| *enqueue == kind) {
        return decode_enqueue(marks, input);
    }
    match kind {
        REMOVE => {
            let queue = QueueId(varint::take(input)?);
            Some(LogOp::Remove { queue, sequences: decode_intervals(input)? })
        }
        FAILED | RETURNED => {
            let queue = QueueId(varint::take(input)?);
            let (mut failed, mut until_ms) = (true, 0);
            if kind == RETURNED {
                failed = varint::take_as::<u8>(input)? != 0;
                until_ms = varint::take(input)?;
            }
            let returned = Return { failed, until_ms, sequences: decode_intervals(input)? };
            Some(LogOp::Returned { queue, returned })
        }
        DELIVERED => {
            let queue = QueueId(varint::take(input)?);
            Some(LogOp::Delivered { queue, up_to: Sequence(varint::take(input)?) })
        }
        ANNOTATED => {
            let (queue, length) = (QueueId(varint::take(input)?), varint::take_as(input)?);
            let (annotations, rest) = input.split_at_checked(length)?;
            *input = rest;
            Some(LogOp::Annotated { queue, annotations: annotations.into(), sequences: decode_intervals(input)? })
        }
        LEAVING => {
            let (queue, reason) = (QueueId(varint::take(input)?), reason_of(varint::take_as(input)?)?);
            Some(LogOp::Leaving { queue, reason, sequences: decode_intervals(input)? })
        }
        USED => Some(LogOp::Used { queue: QueueId(varint::take(input)?), until_ms: varint::take(input)? }),
        BATCH => Some(LogOp::Batch { run: varint::take(input)?, number: varint::take(input)? }),
        IDENTIFY => {
            let id = PublishId { connection: varint::take(input)?, number: varint::take(input)? };
            Some(LogOp::Identify(PublishIdentity { id, completed_below: varint::take(input)? }))
        }
        REJECTED | PURGED_OR_DELETED => {
            let batch = BatchId { incarnation: varint::take(input)?, number: varint::take(input)? };
            let (first, second) = (varint::take(input)?, varint::take(input)?);
            let result = match kind {
                REJECTED => BatchResult::Rejected { first, last: first.checked_add(second)? },
                _ => BatchResult::Removed { token: Token(first), messages: second },
            };
            Some(LogOp::Result { batch, result })
        }
        CREATE => Some(LogOp::Create { queue: QueueId(varint::take(input)?) }),
        DROP => Some(LogOp::Drop { queue: QueueId(varint::take(input)?) }),
        _ => None,
    }
}

fn decode_enqueue(marks: Marks, input: &mut &[u8]) -> Option<LogOp> {
    let count: usize = varint::take_as(input)?;
    // Each takes a byte at least: a count beyond that is a lie.
    if count == 0 || count > input.len() {
        return None;
    }
    let targets = if count == 1 {
        Targets::One(QueueId(varint::take(input)?))
    } else {
        let mut targets = Vec::with_capacity(count);
        for _ in 0..count {
            targets.push(QueueId(varint::take(input)?));
        }
        Targets::Many(targets.into())
    };
    let message = MessageRef {
        buffer: 0,
        start: varint::take_as(input)?,
        len: varint::take_as(input)?,
        envelope_bytes: varint::take_as(input)?,
        properties_bytes: varint::take_as(input)?,
    };
    Some(LogOp::Enqueue { targets, message, marks })
}

fn decode_intervals(input: &mut &[u8]) -> Option<Intervals> {
    let count: usize = varint::take_as(input)?;
    if count > input.len() {
        return None;
    }
    let mut sequences = Intervals::default();
    for _ in 0..count {
        let first = varint::take(input)?;
        let last = first.checked_add(varint::take(input)?)?;
        if last == u64::MAX {
            return None;
        }
        sequences.push_run(first, last);
    }
    Some(sequences)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn message(start: u32, len: u32) -> MessageRef {
        MessageRef { buffer: 0, start, len, envelope_bytes: 3, properties_bytes: 2 }
    }

    #[test]
    fn an_entry_comes_back() {
        let mut payload = b"..first....second...".to_vec();
        let mut ops = Ops::new(1_700_000_000_123);
        let sequences: Intervals = [1, 2, 3, 9].map(Sequence).into_iter().collect();
        ops.enqueue(&[QueueId(7), QueueId(1 << 40)], &message(0, 10), Marks::default());
        ops.enqueue(&[QueueId(7)], &message(10, 10), Marks { timed: true, ranked: false });
        ops.remove(QueueId(7), &sequences);
        ops.delivered(QueueId(7), Sequence(12));
        let returned = Return { failed: true, until_ms: 1_700_000_000_999, sequences: sequences.clone() };
        ops.returned(QueueId(7), &returned);
        ops.annotated(QueueId(7), b"added", &sequences);
        ops.leaving(QueueId(7), Reason::MaxLen, &sequences);
        ops.used(QueueId(7), u64::MAX);
        ops.batch(u64::MAX, 5);
        ops.create(QueueId(8));
        ops.drop_queue(QueueId(8));
        ops.finish(&mut payload);
        let payload = Bytes::from(payload);
        let decoded = decode(&payload).expect("it is an entry");
        assert_eq!(decoded.now_ms, 1_700_000_000_123);
        assert_eq!(
            decoded.ops,
            [
                LogOp::Enqueue {
                    targets: Targets::Many([QueueId(7), QueueId(1 << 40)].into()),
                    message: message(0, 10),
                    marks: Marks::default()
                },
                LogOp::Enqueue {
                    targets: Targets::One(QueueId(7)),
                    message: message(10, 10),
                    marks: Marks { timed: true, ranked: false },
                },
                LogOp::Remove { queue: QueueId(7), sequences: sequences.clone() },
                LogOp::Delivered { queue: QueueId(7), up_to: Sequence(12) },
                LogOp::Returned { queue: QueueId(7), returned },
                LogOp::Annotated { queue: QueueId(7), annotations: b"added"[..].into(), sequences: sequences.clone() },
                LogOp::Leaving { queue: QueueId(7), reason: Reason::MaxLen, sequences: sequences.clone() },
                LogOp::Used { queue: QueueId(7), until_ms: u64::MAX },
                LogOp::Batch { run: u64::MAX, number: 5 },
                LogOp::Create { queue: QueueId(8) },
                LogOp::Drop { queue: QueueId(8) },
            ]
        );
    }

    fn entry(ops: &[u8]) -> Bytes {
        let length = (ops.len() as u32).to_le_bytes();
        Bytes::from([b"0123456789", ops, &length].concat())
    }

    #[test]
    fn entries_of_earlier_versions_are_read() {
        let enqueue =
            LogOp::Enqueue { targets: Targets::One(QueueId(7)), message: message(0, 10), marks: Marks::UNKNOWN };
        let first = entry(&[1, 1, 1, 7, 0, 10, 3, 2]);
        assert_eq!(decode(&first), Some(Decoded { now_ms: 0, ops: vec![enqueue] }));
        let sequences = [3, 4].map(Sequence).into_iter().collect();
        let returned = Return { failed: true, until_ms: 0, sequences };
        let second = entry(&[2, 99, FAILED, 7, 1, 3, 1]);
        let ops = vec![LogOp::Returned { queue: QueueId(7), returned }];
        assert_eq!(decode(&second), Some(Decoded { now_ms: 99, ops }));
    }

    #[test]
    fn the_release_before_reads_entries_without_annotations() {
        let version = |ops: Ops| ops.into_bytes()[0];
        let mut ops = Ops::new(0);
        ops.used(QueueId(7), 1);
        assert_eq!(version(ops.clone()), 4);
        ops.annotated(QueueId(7), b"added", &Intervals::one(Sequence(1)));
        assert_eq!(version(ops.clone()), 5);
        ops.identify(PublishIdentity { id: PublishId { connection: 1, number: 1 }, completed_below: 0 });
        assert_eq!(version(ops), 6);
    }

    #[test]
    fn a_message_outside_its_entry_is_skipped() {
        let mut payload = b"0123456789".to_vec();
        let mut ops = Ops::new(0);
        ops.enqueue(&[QueueId(7)], &message(5, 6), Marks::default());
        ops.create(QueueId(8));
        ops.finish(&mut payload);
        let ops = vec![LogOp::Create { queue: QueueId(8) }];
        assert_eq!(decode(&Bytes::from(payload)), Some(Decoded { now_ms: 0, ops }));
    }

    proptest! {
        #[test]
        fn any_bytes_are_survived(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode(&Bytes::from(bytes));
        }

        #[test]
        fn any_ops_are_survived(bytes in proptest::collection::vec(any::<u8>(), 0..60)) {
            let mut payload = vec![0; 20];
            let ops = Ops { bytes: [vec![FORMAT], bytes].concat() };
            ops.finish(&mut payload);
            let _ = decode(&Bytes::from(payload));
        }
    }
}
