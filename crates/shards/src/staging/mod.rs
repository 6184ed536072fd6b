//! Collects the ops and messages that a connection sends to the shards at the end of its turn.
//!
//! Small messages are copied, one after the other, into one buffer that all batches of the turn share. That buffer is private and
//! only accepts complete messages, so the bytes of two messages cannot mix. An incomplete message is a [`Record`] that its
//! channel owns.

pub(crate) mod routes;
pub(crate) mod turns;

use std::sync::Arc;

use bytes::Bytes;
use durable::{entry, stamps};
use inboxes::{ClientInput, ShardInput, ShardSlot};
use queue::{Annotations, Batch, ConsumerId, Enqueue, Intervals, MessageRef, Op, Outcome, QueueId, Sequence, Targets};
use runtime::{MessageMemory, pool};

use self::routes::Route;
use crate::shards::Shards;

/// A turn's buffer with fewer bytes is copied, so that its thread can reuse it.
const HAND_OVER_BYTES: usize = 32 * 1024;
/// A message this large gets a buffer of its own when it is complete.
pub const OWN_BUFFER_BYTES: usize = 16 * 1024;
/// A message this large becomes a log entry of its own. A smaller one costs less to copy than an entry does.
const OWN_ENTRY_BYTES: usize = 48 * 1024;
/// A batch ends after this many message copies. Each takes up to 10 bytes in an inter-node message and in a log entry, whose sizes are limited.
const MAX_BATCH_TARGETS: usize = 1 << 20;
/// A turn's buffer takes no further [`Record`] beyond this size, because it can become a single log entry. Only the trace copies of a
/// transaction reach it.
const MAX_TURN_BYTES: usize = 8 * 1024 * 1024;
/// The cost of an op in the bytes in flight, without its message.
const OP_BYTES: usize = 96;

/// A message in a buffer of its own.
#[derive(Debug, Default)]
pub struct Record {
    /// Envelope, properties and body.
    pub bytes: Vec<u8>,
    /// The length of the envelope.
    pub envelope_bytes: u16,
    /// The length of the properties.
    pub properties_bytes: u32,
}

impl Record {
    /// Begins a message with its envelope: exchange and routing key as two adjacent short strings.
    #[inline]
    pub fn begin(envelope: &[u8]) -> Self {
        let mut bytes = pool::take_record();
        bytes.extend_from_slice(envelope);
        let envelope_bytes = u16::try_from(envelope.len()).expect("two short strings are at most 512 bytes");
        Self { bytes, envelope_bytes, properties_bytes: 0 }
    }

    /// Envelope, properties and body.
    #[inline]
    pub fn parts(&self) -> (&[u8], &[u8], &[u8]) {
        let (envelope, rest) = self.bytes.split_at(usize::from(self.envelope_bytes));
        let (properties, body) = rest.split_at(self.properties_bytes as usize);
        (envelope, properties, body)
    }

    /// Makes the bytes shareable, and counts them in `memory`.
    pub fn share(self, memory: &Arc<MessageMemory>) -> Bytes {
        hold(self.bytes, memory)
    }
}

/// The most ops for which a turn reserves room: a full read of small messages.
const MAX_EXPECTED_OPS: usize = 1024;

#[derive(Debug, Default)]
struct Stage {
    ops: Vec<Op>,
    /// The number of ops in the last turn, as an estimate for the next.
    expected_ops: usize,
    /// The buffers of large messages. They are numbered from 1, because 0 is the turn's buffer.
    own: Vec<Bytes>,
    /// The size of those buffers and of the annotations.
    own_bytes: usize,
    registered: bool,
}

/// The ops and messages of a connection's current turn.
#[derive(Debug)]
pub struct Staging {
    data: Vec<u8>,
    /// See [`Staging::extra_copies`].
    extra_copies: u64,
    /// By shard, up to the highest one that the connection has used. Most connections use only one or two of them.
    stages: Vec<Option<Box<Stage>>>,
    /// Whether any stage has an op. Most turns only handle events.
    staged: bool,
    next_number: u64,
    connection: u64,
}

/// A batch that was handed over.
#[derive(Clone, Copy, Debug)]
pub struct Sent {
    /// The shard.
    pub shard: ShardSlot,
    /// The batch's number.
    pub number: u64,
    /// Its cost in the bytes in flight.
    pub bytes: usize,
}

impl Staging {
    /// The staging of a connection.
    pub fn new(connection: u64) -> Self {
        Self { data: Vec::new(), extra_copies: 0, stages: Vec::new(), staged: false, next_number: 1, connection }
    }

    #[inline(always)]
    fn stage(&mut self, shard: ShardSlot) -> &mut Stage {
        if shard.index() >= self.stages.len() {
            self.add_stages(shard.index() + 1);
        }
        self.stages[shard.index()].get_or_insert_default()
    }

    #[cold]
    fn add_stages(&mut self, count: usize) {
        self.stages.reserve_exact(count - self.stages.len());
        self.stages.resize_with(count, || None);
    }

    /// Allocates the turn's buffer with this capacity, unless it exists.
    pub fn expect(&mut self, bytes: usize) {
        if self.data.capacity() == 0 {
            self.data = Vec::with_capacity(bytes);
        }
    }

    /// How many queue entries the staged messages create beyond one per message.
    #[inline]
    pub fn extra_copies(&self) -> u64 {
        self.extra_copies
    }

    /// Copies a small message into the turn's buffer and stages it for all queues of a route.
    ///
    /// `publish` identifies the message if a queue rejects it; 0 means that a rejection is not reported.
    #[inline(always)]
    pub fn enqueue_parts(&mut self, route: &Route, envelope: &[u8], properties: &[u8], body: &[u8], publish: u64) {
        if self.data.capacity() == 0 {
            self.data = pool::take_stage();
        }
        let start = self.data.len();
        for part in [envelope, properties, body] {
            self.data.extend_from_slice(part);
        }
        let (ttl_ms, priority) = stamps::ttl_and_priority(properties);
        let message = MessageRef {
            buffer: 0,
            start: u32::try_from(start).expect("a turn gathers less than 4 GiB"),
            len: u32::try_from(self.data.len() - start).expect("a turn gathers less than 4 GiB"),
            envelope_bytes: u16::try_from(envelope.len()).expect("two short strings are at most 512 bytes"),
            properties_bytes: u32::try_from(properties.len()).expect("a frame is smaller than 4 GiB"),
        };
        self.extra_copies += route.copies.saturating_sub(1);
        for (shard, targets) in &route.shards {
            self.op(*shard, Op::Enqueue(Enqueue { targets: targets.clone(), message, ttl_ms, priority, publish }));
        }
    }

    /// Stages a complete message for all queues of a route. A small message is copied; a large one keeps its buffer.
    #[inline]
    pub fn enqueue_record(&mut self, route: &Route, record: Record, publish: u64, memory: &Arc<MessageMemory>) {
        if record.bytes.len() < OWN_BUFFER_BYTES && self.data.len() < MAX_TURN_BYTES {
            let (envelope, properties, body) = record.parts();
            self.enqueue_parts(route, envelope, properties, body, publish);
            return pool::put_record(record.bytes);
        }
        let Record { envelope_bytes, properties_bytes, .. } = record;
        self.enqueue_shared(route, &record.share(memory), envelope_bytes, properties_bytes, publish);
    }

    /// Stages a message in a shareable buffer for all queues of a route.
    pub fn enqueue_shared(
        &mut self,
        route: &Route,
        message: &Bytes,
        envelope_bytes: u16,
        properties_bytes: u32,
        publish: u64,
    ) {
        self.extra_copies += route.copies.saturating_sub(1);
        for (shard, targets) in &route.shards {
            self.enqueue_own(*shard, targets.clone(), message.clone(), envelope_bytes, properties_bytes, publish);
        }
    }

    /// Stages a message that has a buffer of its own.
    pub fn enqueue_own(
        &mut self,
        shard: ShardSlot,
        targets: Targets,
        buffer: Bytes,
        envelope_bytes: u16,
        properties_bytes: u32,
        publish: u64,
    ) {
        let properties = usize::from(envelope_bytes);
        let (ttl_ms, priority) = stamps::ttl_and_priority(&buffer[properties..properties + properties_bytes as usize]);
        let stage = self.stage(shard);
        let message = MessageRef {
            buffer: u32::try_from(stage.own.len() + 1).expect("fewer buffers than messages in a turn"),
            start: 0,
            len: u32::try_from(buffer.len()).expect("messages are limited to less than 4 GiB"),
            envelope_bytes,
            properties_bytes,
        };
        stage.own_bytes += buffer.len();
        stage.own.push(buffer);
        self.op(shard, Op::Enqueue(Enqueue { targets, message, ttl_ms, priority, publish }));
    }

    /// Stages the settlement of one delivery. Consecutive ones of the same consumer form one op.
    #[inline]
    pub fn settle(
        &mut self,
        shard: ShardSlot,
        queue: QueueId,
        consumer: ConsumerId,
        outcome: Outcome,
        sequence: Sequence,
    ) {
        self.settle_run(shard, queue, consumer, outcome, sequence..=sequence);
    }

    /// Like [`Self::settle`], for deliveries with consecutive sequence numbers.
    #[inline]
    pub fn settle_run(
        &mut self,
        shard: ShardSlot,
        queue: QueueId,
        consumer: ConsumerId,
        outcome: Outcome,
        run: std::ops::RangeInclusive<Sequence>,
    ) {
        let (first, last) = (run.start().0, run.end().0);
        let ops = &mut self.stage(shard).ops;
        if let Some(Op::Settle { queue: q, consumer: c, outcome: o, sequences }) = ops.last_mut()
            && (*q, *c, *o) == (queue, consumer, outcome)
        {
            sequences.push_run(first, last);
            return;
        }
        let mut sequences = Intervals::default();
        sequences.push_run(first, last);
        self.op(shard, Op::Settle { queue, consumer, outcome, sequences });
    }

    /// Stages annotations for delivered messages. See [`Op::Annotate`].
    pub fn annotate(
        &mut self,
        shard: ShardSlot,
        queue: QueueId,
        sequences: Intervals,
        annotations: Annotations,
        until_ms: u64,
    ) {
        self.stage(shard).own_bytes += annotations.bytes.len();
        self.op(shard, Op::Annotate { queue, sequences, annotations, until_ms });
    }

    /// Stages any op.
    #[inline(always)]
    pub fn op(&mut self, shard: ShardSlot, op: Op) {
        self.staged = true;
        let stage = self.stage(shard);
        if stage.ops.capacity() == 0 {
            stage.ops.reserve(stage.expected_ops);
        }
        stage.ops.push(op);
    }

    /// Whether there is any op since the last flush.
    pub fn has_ops(&self) -> bool {
        self.staged
    }

    /// Registers the connection with a shard once. This must precede its first batch.
    pub fn register(&mut self, shard: ShardSlot, shards: &Shards, handle: &Arc<inboxes::ConnectionHandle>) {
        let stage = self.stage(shard);
        if !stage.registered {
            stage.registered = true;
            shards.mailbox(shard).send(ShardInput::Client(ClientInput::Register(Arc::clone(handle))));
        }
    }

    /// Sends the staged batches, and passes each to `sent`. `urgent` means that a client waits for their settlements.
    pub fn flush(
        &mut self,
        shards: &Shards,
        handle: &Arc<inboxes::ConnectionHandle>,
        urgent: bool,
        mut sent: impl FnMut(Sent),
    ) {
        if !std::mem::take(&mut self.staged) {
            return self.end_turn();
        }
        // A single shard takes the turn's buffer. Otherwise the in-memory shards share it, and a durable shard gets a copy of its
        // part, because its batch is written to the log.
        let is_busy = |stage: &Option<Box<Stage>>| stage.as_ref().is_some_and(|stage| !stage.ops.is_empty());
        let sole = self.stages.iter().filter(|stage| is_busy(stage)).count() == 1;
        let durable = self.stages.iter().skip(shards.table().memory_slots().len()).any(is_busy);
        let mut shared: Option<Bytes> = None;
        let is_wide = self.extra_copies > MAX_BATCH_TARGETS as u64;
        for shard in 0..self.stages.len() {
            if !is_busy(&self.stages[shard]) {
                continue;
            }
            let index = ShardSlot::from_index(shard);
            self.register(index, shards, handle);
            let stage = self.stages[shard].get_or_insert_default();
            let ops = std::mem::take(&mut stage.ops);
            stage.expected_ops = ops.len().min(MAX_EXPECTED_OPS);
            let own = std::mem::take(&mut stage.own);
            let own_bytes = std::mem::take(&mut stage.own_bytes);
            let mut send = |number: &mut u64, ops: Vec<Op>, buffers: Vec<Bytes>, bytes: usize| {
                let bytes = bytes + ops.len() * OP_BYTES;
                let batch =
                    Batch { connection: self.connection, number: *number, urgent, ops, buffers, ..Batch::default() };
                sent(Sent { shard: index, number: *number, bytes });
                *number += 1;
                shards.hand_over(index, batch);
            };
            // A batch for another node is one inter-node message, whose size is limited. A transaction can exceed that limit.
            let is_durable = shards.table().is_durable(index);
            if is_durable || ((own_bytes > entry::ENTRY_BYTES || is_wide) && shards.table().is_remote(index)) {
                let turn = if sole && own_bytes == 0 && !is_wide {
                    Turn::Whole(&mut self.data)
                } else {
                    Turn::Part(&self.data)
                };
                // A client that waits for its turn may be committing a transaction, which is split as little as possible.
                let shares_from = if urgent && is_durable { usize::MAX } else { OWN_ENTRY_BYTES };
                for DurableEntry { ops, copied, shared } in durable_entries(ops, turn, &own, shares_from) {
                    let payload = shared.or_else(|| (!copied.is_empty()).then(|| hold(copied, shards.memory())));
                    let bytes = payload.as_ref().map_or(0, Bytes::len);
                    send(&mut self.next_number, ops, payload.into_iter().collect(), bytes);
                }
                continue;
            }
            let data = shared.get_or_insert_with(|| freeze(&mut self.data, durable, shards.memory())).clone();
            let bytes = data.len() + own_bytes;
            let buffers = std::iter::once(data).chain(own).collect();
            send(&mut self.next_number, ops, buffers, bytes);
        }
        self.end_turn();
    }

    /// Returns the turn's buffer to the pool, unless a shard has taken it.
    fn end_turn(&mut self) {
        self.extra_copies = 0;
        if self.data.capacity() > 0 {
            pool::put_stage(std::mem::take(&mut self.data));
        }
    }

    /// Unregisters the connection from all shards, after its last flush.
    pub fn unregister(&mut self, shards: &Shards) {
        for (shard, stage) in self.stages.iter_mut().enumerate() {
            if stage.as_mut().is_some_and(|stage| std::mem::take(&mut stage.registered)) {
                let shard = ShardSlot::from_index(shard);
                shards.mailbox(shard).send(ShardInput::Client(ClientInput::Unregister(self.connection)));
            }
        }
    }
}

/// Makes the turn's buffer shareable: as it is, or (`keep`, or it is mostly empty) as a copy of its exact size, so that a few small
/// messages do not pin a large buffer.
fn freeze(data: &mut Vec<u8>, keep: bool, memory: &Arc<MessageMemory>) -> Bytes {
    if data.is_empty() {
        Bytes::new()
    } else if keep || data.len() < HAND_OVER_BYTES {
        memory.hold(data.to_vec())
    } else {
        memory.hold(std::mem::take(data))
    }
}

/// Makes a buffer shareable, in a buffer of its size if it wastes much.
fn hold(mut buffer: Vec<u8>, memory: &Arc<MessageMemory>) -> Bytes {
    if buffer.len() * 2 < buffer.capacity() {
        buffer.shrink_to_fit();
    }
    memory.hold(buffer)
}

/// The turn's buffer, for a durable shard.
enum Turn<'a> {
    /// All of it is for this shard: it can be taken.
    Whole(&'a mut Vec<u8>),
    /// It is shared with others.
    Part(&'a [u8]),
}

/// A batch for a durable shard. Its messages are in one of the two buffers, which goes to the log as it is.
#[derive(Default)]
struct DurableEntry {
    ops: Vec<Op>,
    copied: Vec<u8>,
    /// The buffer of a single large message.
    shared: Option<Bytes>,
}

/// Splits ops into batches whose messages, targets and annotations make log entries of a bounded size. A message in its own buffer is not copied if it has
/// at least `shares_from` bytes.
fn durable_entries(ops: Vec<Op>, turn: Turn<'_>, own: &[Bytes], shares_from: usize) -> Vec<DurableEntry> {
    let data = match turn {
        Turn::Whole(data) if ops.iter().any(|op| matches!(op, Op::Enqueue(_))) => {
            // A few small messages are copied, so that the buffer stays with its thread.
            let copied = if data.len() < HAND_OVER_BYTES { data.clone() } else { std::mem::take(data) };
            return vec![DurableEntry { ops, copied, shared: None }];
        }
        Turn::Whole(_) => return vec![DurableEntry { ops, ..DurableEntry::default() }],
        Turn::Part(data) => data,
    };
    let (mut entries, mut current) = (Vec::new(), DurableEntry::default());
    // Most turns have one entry for a shard.
    current.ops.reserve(ops.len());
    let (mut annotation_bytes, mut target_count) = (0, 0);
    for mut op in ops {
        if let Op::Annotate { annotations, .. } = &op {
            if annotation_bytes > entry::ENTRY_BYTES {
                entries.push(std::mem::take(&mut current));
                annotation_bytes = 0;
            }
            annotation_bytes += annotations.bytes.len();
        }
        if let Op::Enqueue(Enqueue { message, targets, .. }) = &mut op {
            let buffer = message.buffer.checked_sub(1).map(|index| &own[index as usize]);
            let bytes = &buffer.map_or(data, |buffer| buffer)[message.start as usize..][..message.len as usize];
            let shared = buffer.filter(|buffer| buffer.len() == bytes.len() && bytes.len() >= shares_from);
            let is_full = shared.is_some()
                || current.copied.len() + bytes.len() > entry::ENTRY_BYTES
                || target_count >= MAX_BATCH_TARGETS;
            if current.shared.is_some() || is_full && !current.copied.is_empty() {
                let identity = current.ops.pop_if(|op| matches!(op, Op::Identify(_)));
                entries.push(std::mem::take(&mut current));
                current.ops.extend(identity);
                target_count = 0;
            }
            target_count += targets.as_slice().len();
            message.buffer = 0;
            message.start = u32::try_from(current.copied.len()).expect("entries are smaller than 4 GiB");
            match shared {
                Some(buffer) => current.shared = Some(buffer.clone()),
                None => current.copied.extend_from_slice(bytes),
            }
        }
        current.ops.push(op);
    }
    entries.push(current);
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wide_fan_out_is_split_into_bounded_entries() {
        let targets = Targets::Many(vec![QueueId(1); MAX_BATCH_TARGETS / 4].into());
        let message = MessageRef { buffer: 0, start: 0, len: 4, envelope_bytes: 2, properties_bytes: 2 };
        let op = |_| Op::Enqueue(Enqueue { targets: targets.clone(), message, ttl_ms: 0, priority: None, publish: 0 });
        let entries = durable_entries((0..10).map(op).collect(), Turn::Part(&[0; 4]), &[], usize::MAX);
        assert_eq!(Vec::from_iter(entries.iter().map(|entry| entry.ops.len())), [4, 4, 2]);
    }

    #[test]
    fn annotations_are_split_into_bounded_entries() {
        static RULES: queue::AnnotationRules =
            queue::AnnotationRules { merge: |_, new| new.to_vec(), apply: |message, _| message.clone() };
        let annotations = Annotations { bytes: vec![0; entry::ENTRY_BYTES / 4].into(), rules: &RULES };
        let op = |_| Op::Annotate {
            queue: QueueId(1),
            sequences: Intervals::default(),
            annotations: annotations.clone(),
            until_ms: 0,
        };
        let entries = durable_entries((0..12).map(op).collect(), Turn::Part(&[]), &[], usize::MAX);
        assert_eq!(Vec::from_iter(entries.iter().map(|entry| entry.ops.len())), [5, 5, 2]);
    }
}
