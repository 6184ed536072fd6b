//! Turns the blocks of a backup into batches for durable shards, without copying their messages.

use std::ops::Range;

use anyhow::Context as _;
use backup::QueueEntry;
use backup::block::{BLOCK_BYTES, MESSAGE_HEADER_BYTES, Message};
use backup::protocol::IfExists;
use bytes::Bytes;
use dead_letter::delayed_message::DelayedMessage;
use durable::stamps::ttl_and_priority;
use queue::{Attempts, Batch, Enqueue, MessageRef, Op, Stamp, Targets};
use runtime::clock;
use stream::Record;
use topology::QueueRecord;

/// A log entry has one enqueue time. Messages that can expire share an entry only if their times differ by at most this much.
const TTL_TOLERANCE_MS: u64 = 50;
/// The most tracking records in a batch. Each has less than 512 bytes.
const MAX_TRACKING_RECORDS: usize = BLOCK_BYTES / 512;

/// What a handover adds to the timestamps that decide an expiry, so that messages keep their age. The clock of the provisional cluster
/// may have been behind. Other restores add nothing.
pub(super) fn handover_shift_ms(if_exists: IfExists, created_ms: u64) -> u64 {
    if if_exists == IfExists::Merge { clock::latest_ms().saturating_sub(created_ms) } else { 0 }
}

/// A batch whose connection and number are not set yet.
fn batch(enqueued_at_ms: u64, enqueues: Vec<Op>, buffer: Bytes) -> Batch {
    batch_of_returned(enqueued_at_ms, (0, 0), enqueues, buffer)
}

fn batch_of_returned(enqueued_at_ms: u64, (acquired, failed): (u32, u32), enqueues: Vec<Op>, buffer: Bytes) -> Batch {
    let ops = std::iter::once(Op::Restore { enqueued_at_ms, attempts: Attempts { acquired, failed } })
        .chain(enqueues)
        .collect();
    Batch { ops, buffers: vec![buffer], ..Batch::default() }
}

fn enqueue(target: &QueueRecord, content: Range<usize>, envelope: usize, properties: usize) -> Enqueue {
    let short = |number: usize| u32::try_from(number).expect("a frame has at most 1 GiB");
    let envelope_bytes = u16::try_from(envelope).expect("a block stores this length in 16 bits");
    let (start, len) = (short(content.start), short(content.len()));
    let message = MessageRef { buffer: 0, start, len, envelope_bytes, properties_bytes: short(properties) };
    // A rejection is reported only for a publish that has a number.
    Enqueue { publish: 1, ..Enqueue::plain(Targets::One(target.id), message) }
}

/// Whether a delayed exchange can take all messages of an imported block.
#[must_use]
pub fn has_only_delayed_messages(mut block: &[u8]) -> bool {
    while let Ok(Message { envelope, properties, body, .. }) = Message::take(&mut block) {
        if DelayedMessage::open(&queue::Message::from_parts(envelope, properties, body)).is_none() {
            return false;
        }
    }
    true
}

/// The batch for imported messages of a delayed exchange. They leave `target` at once, and then wait until their due time.
pub(super) fn of_imported_delayed(
    target: &QueueRecord,
    mut block: &[u8],
    hold: impl FnOnce(Vec<u8>) -> Bytes,
) -> anyhow::Result<Batch> {
    let (mut buffer, mut ops) = (Vec::new(), Vec::new());
    while !block.is_empty() {
        let Message { envelope, properties, body, .. } = Message::take(&mut block)?;
        let stored = queue::Message::from_parts(envelope, properties, body);
        let delayed =
            DelayedMessage::open(&stored).context("a delayed exchange takes only its own discarded messages")?;
        let record = delayed.pack_for(envelope, 0);
        let content = buffer.len()..buffer.len() + record.bytes.len();
        let plain = enqueue(target, content, envelope.len(), record.properties_bytes as usize);
        ops.push(Op::Enqueue(Enqueue { ttl_ms: 0, ..plain }));
        buffer.extend(record.bytes);
    }
    Ok(batch(clock::latest_ms(), ops, hold(buffer)))
}

/// The batches for a block of messages from a backup that was made at `created_ms`.
pub(super) fn of_messages(
    target: &QueueRecord,
    entry: &QueueEntry,
    block: &Bytes,
    created_ms: u64,
) -> anyhow::Result<Vec<Batch>> {
    // A message keeps its age, and so its remaining TTL. A delayed message keeps its due time.
    let shift = if target.delays.is_some() { 0 } else { clock::latest_ms().saturating_sub(created_ms) };
    let restored_time = |time: u64| time.saturating_add(shift).min(clock::latest_ms());
    let has_ttl = target.settings.limits.message_ttl_ms.is_some();
    let (mut batches, mut ops, mut input) = (Vec::new(), Vec::new(), &block[..]);
    // The start of the current batch, its latest enqueue time, and the earliest one among its messages that can expire.
    let (mut start, mut latest, mut earliest) = (0, 0, u64::MAX);
    // The attempts of all its messages.
    let mut attempts = None;
    while !input.is_empty() {
        let position = block.len() - input.len();
        let message = Message::take(&mut input)?;
        let (time, (ttl_ms, priority)) = (message.enqueued_at_ms, ttl_and_priority(message.properties));
        let expiring_time = if has_ttl || ttl_ms != Stamp::NO_TTL { time } else { u64::MAX };
        let own_attempts = entry.attempts_of(message.sequence);
        let previous = attempts.replace(own_attempts).unwrap_or(own_attempts);
        if latest.max(time).saturating_sub(earliest.min(expiring_time)) > TTL_TOLERANCE_MS || previous != own_attempts {
            let (ops, buffer) = (std::mem::take(&mut ops), block.slice(start..position));
            batches.push(batch_of_returned(restored_time(latest), previous, ops, buffer));
            (start, latest, earliest) = (position, 0, u64::MAX);
        }
        (latest, earliest) = (latest.max(time), earliest.min(expiring_time));
        let content = position - start + MESSAGE_HEADER_BYTES..block.len() - input.len() - start;
        let plain = enqueue(target, content, message.envelope.len(), message.properties.len());
        ops.push(Op::Enqueue(Enqueue { ttl_ms, priority, ..plain }));
    }
    if let Some(attempts) = attempts {
        batches.push(batch_of_returned(restored_time(latest), attempts, ops, block.slice(start..)));
    }
    Ok(batches)
}

/// The batch for a block of stream chunks, which [`Record::CHUNKS_TRAILER`] follows in `record`.
pub(super) fn of_chunks(target: &QueueRecord, record: Bytes) -> Batch {
    let op = enqueue(target, 0..record.len(), 0, record.len() - Record::CHUNKS_TRAILER.len());
    batch(clock::latest_ms(), vec![Op::Enqueue(op)], record)
}

/// The batches for the publishing IDs and stored offsets of a stream.
pub(super) fn of_tracking(target: &QueueRecord, entry: &QueueEntry) -> Vec<Batch> {
    let publishers = entry.publishers.iter().map(|(name, id)| Record::publisher(name, *id));
    let records: Vec<_> = publishers
        .chain(entry.offsets.iter().map(|(name, offset)| Record::offset(name, entry.restored_offset(*offset))))
        .collect();
    let of_records = |records: &[Vec<u8>]| {
        let mut end = 0;
        let ops = records.iter().map(|record| {
            end += record.len();
            Op::Enqueue(enqueue(target, end - record.len()..end, 0, 0))
        });
        batch(clock::latest_ms(), ops.collect(), records.concat().into())
    };
    records.chunks(MAX_TRACKING_RECORDS).map(of_records).collect()
}
