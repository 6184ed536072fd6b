//! The state of a durable shard as one file, so that the log can forget the entries that led to it.
//!
//! ```text
//! ┌───────────────────┬────────────┬──────────────┬─────────────────┬──────────────┐
//! │ magic "WMQSHARD"  │ u32 format │ u64 applied  │ queues          │ u32 CRC32C   │
//! └───────────────────┴────────────┴──────────────┴─────────────────┴──────────────┘
//! queue = id, next sequence, handed out up to, chunks, removed runs, returns, leaving, used until, annotated   (varints; lists with their count in front)
//! chunk = kind (0 entry, 1 message, 2 run; 4 more if timed, 8 more if ranked), first (less the end of the one before), skip, count, bytes, file, offset,
//!         length, for a message its envelope and properties lengths, for a run its records; bytes of bodies, time of the entry
//! return = sequence, how often it came back, how often it failed, its turn, until when it is held back
//! leaving = sequence, number of the reason for which it becomes a dead letter
//! annotated = sequence, what consumers have added to the message behind its length
//! ```
//! Version 1 had no runs, version 2 no returns, and nothing of chunks behind
//! the records; version 3 said of returns only how often there was a failure, version 4 nothing of what leaves and of uses, version 5 nothing of annotations: it is still written where there are none, as the release before reads it. The file is written aside, synced and renamed, so it is whole or not there.

use std::io;
use std::path::{Path, PathBuf};

use queue::{
    Annotations, Attempts, Chunk, ChunkKind, Intervals, Machine, Marks, QueueId, Reason, Returned, Sequence, Settings,
    Shard,
};
use storage::{FileSystem, StorageError, varint};
use topology::ShardId;

use crate::annotations::annotations;
use crate::entry;

const MAGIC: &[u8; 8] = b"WMQSHARD";
/// The newest format that this version reads.
pub(crate) const FORMAT: u32 = 6;
const OLDEST_FORMAT: u32 = 1;

const ENTRY: u8 = 0;
const MESSAGE: u8 = 1;
const RUN: u8 = 2;
/// Added to the kind of a chunk in which a message may have a time to live of its own.
const TIMED: u8 = 4;
/// Added if one may name a priority.
const RANKED: u8 = 8;
/// Since this version chunks say how large their bodies are and when they came, and queues how often messages came back.
const FORMAT_WITH_TIMES: u32 = 3;
/// Since this version it is said of messages that came back in which order they did, and of chunks whether a priority is named.
const FORMAT_WITH_TURNS: u32 = 4;
/// Since this version it is said which messages leave as dead letters, and until when a queue counts as used.
const FORMAT_WITH_LETTERS: u32 = 5;
/// Since this version it is said what consumers have added to messages.
const FORMAT_WITH_ANNOTATIONS: u32 = 6;
const HEADER_BYTES: usize = MAGIC.len() + 4 + 8;
const CRC_BYTES: usize = 4;

/// A queue as a snapshot has it.
#[derive(Clone, Debug)]
pub struct SavedQueue {
    /// The queue's identity.
    pub id: QueueId,
    pub(crate) next: Sequence,
    handed_out_up_to: Sequence,
    /// The chunks as the file has them, and its format. Decoded, they would take several times the memory of the queue.
    chunks: (Vec<u8>, u32),
    pub(crate) removed: Vec<(u64, u64)>,
    returned: Vec<(Sequence, Returned)>,
    leaving: Vec<(Sequence, Reason)>,
    used_until_ms: u64,
    annotated: Vec<(Sequence, Annotations)>,
}

impl SavedQueue {
    /// The locations of the messages, in order.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = Chunk> + '_ {
        let (mut input, mut end) = (&self.chunks.0[..], 0);
        std::iter::from_fn(move || decode_chunk(&mut input, end, self.chunks.1).inspect(|chunk| end = chunk.end()))
    }

    pub(crate) fn set_chunks(&mut self, chunks: Vec<Chunk>) {
        self.chunks = (encode_chunks(chunks.into_iter()).1, FORMAT);
    }

    /// The queue, with the settings that the metadata has for it.
    pub fn into_machine(self, settings: Settings) -> Machine {
        let mut machine =
            Machine::restore(self.id, settings, self.next, self.handed_out_up_to, self.chunks(), &self.removed);
        self.returned.into_iter().for_each(|(sequence, returned)| machine.restore_returned(sequence, returned));
        for (sequence, reason) in self.leaving {
            machine.note_leaving(reason, &Intervals::one(sequence));
        }
        if self.used_until_ms > 0 {
            machine.note_use(self.used_until_ms);
        }
        for (sequence, annotations) in self.annotated {
            machine.note_annotations(&Intervals::one(sequence), &annotations);
        }
        machine
    }
}

/// Where the snapshot of a shard lies.
pub fn path(dir: &Path, durable_shard: ShardId) -> PathBuf {
    dir.join(format!("shard-{durable_shard}.snapshot"))
}

/// The state of a shard after the entry `applied`.
pub fn encode(shard: &Shard, applied: u64) -> Vec<u8> {
    let has_annotations = shard.logged_queues().any(|(_, machine)| machine.annotations().next().is_some());
    let format = if has_annotations { FORMAT_WITH_ANNOTATIONS } else { FORMAT_WITH_LETTERS };
    let mut out = Vec::new();
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&format.to_le_bytes());
    out.extend_from_slice(&applied.to_le_bytes());
    for (id, machine) in shard.logged_queues() {
        encode_queue(&mut out, id, machine, format);
    }
    let crc = crc32c::crc32c(&out);
    out.extend_from_slice(&crc.to_le_bytes());
    out
}

fn encode_queue(out: &mut Vec<u8>, id: QueueId, machine: &Machine, format: u32) {
    for number in [id.0, machine.next_sequence().0, machine.handed_out_up_to().0] {
        varint::put(out, number);
    }
    let mut removed = Vec::new();
    let (count, chunks) = encode_chunks(machine.chunks().inspect(|chunk| removed.extend(machine.removed_in(chunk))));
    varint::put(out, count);
    out.extend_from_slice(&chunks);
    varint::put(out, removed.len() as u64);
    for (first, last) in removed {
        varint::put(out, first);
        varint::put(out, last - first);
    }
    varint::put(out, machine.returned().count() as u64);
    for (sequence, Returned { attempts, turn, until_ms }) in machine.returned() {
        for number in [sequence.0, attempts.acquired.into(), attempts.failed.into(), turn, until_ms] {
            varint::put(out, number);
        }
    }
    varint::put(out, machine.leaving().count() as u64);
    for (sequence, reason) in machine.leaving() {
        varint::put(out, sequence.0);
        varint::put(out, entry::number_of(reason).into());
    }
    varint::put(out, machine.used_until_ms());
    if format >= FORMAT_WITH_ANNOTATIONS {
        varint::put(out, machine.annotations().count() as u64);
        for (sequence, annotations) in machine.annotations() {
            varint::put(out, sequence.0);
            varint::put(out, annotations.bytes.len() as u64);
            out.extend_from_slice(&annotations.bytes);
        }
    }
}

/// Returns the number of chunks and their encoding.
fn encode_chunks(chunks: impl Iterator<Item = Chunk>) -> (u64, Vec<u8>) {
    let (mut out, mut count, mut end) = (Vec::new(), 0, 0);
    for chunk in chunks {
        encode_chunk(&mut out, &chunk, end);
        (count, end) = (count + 1, chunk.end());
    }
    (count, out)
}

fn encode_chunk(out: &mut Vec<u8>, chunk: &Chunk, end: u64) {
    let kind = match chunk.kind {
        ChunkKind::Entry => ENTRY,
        ChunkKind::Message { .. } => MESSAGE,
        ChunkKind::Run { .. } => RUN,
    };
    let marks = [(chunk.marks.timed, TIMED), (chunk.marks.ranked, RANKED)];
    out.push(marks.into_iter().filter(|(is_set, _)| *is_set).fold(kind, |kind, (_, mark)| kind | mark));
    varint::put(out, chunk.first - end);
    for number in [chunk.skip, chunk.count, chunk.bytes] {
        varint::put(out, u64::from(number));
    }
    varint::put(out, chunk.file);
    varint::put(out, u64::from(chunk.offset));
    varint::put(out, u64::from(chunk.length));
    match chunk.kind {
        ChunkKind::Entry => {}
        ChunkKind::Message { envelope_bytes, properties_bytes } => {
            varint::put(out, u64::from(envelope_bytes));
            varint::put(out, u64::from(properties_bytes));
        }
        ChunkKind::Run { records } => varint::put(out, u64::from(records)),
    }
    varint::put(out, u64::from(chunk.body_bytes));
    varint::put(out, chunk.enqueued_at_ms);
}

/// The format of a snapshot if that is newer than what this version reads.
pub(crate) fn newer_format(bytes: &[u8]) -> Option<u32> {
    let (body, crc) = bytes.split_last_chunk()?;
    let is_whole = body.starts_with(MAGIC) && crc32c::crc32c(body) == u32::from_le_bytes(*crc);
    let format = u32::from_le_bytes(body.get(8..12)?.try_into().ok()?);
    (is_whole && format > FORMAT).then_some(format)
}

/// Takes a snapshot apart: the entry it was made after, and the queues. `None`: it is damaged.
pub fn decode(bytes: &[u8]) -> Option<(u64, Vec<SavedQueue>)> {
    let body_end = bytes.len().checked_sub(CRC_BYTES)?;
    let crc = u32::from_le_bytes(bytes[body_end..].try_into().ok()?);
    let body = bytes.get(..body_end)?;
    if body.len() < HEADER_BYTES || !body.starts_with(MAGIC) || crc32c::crc32c(body) != crc {
        return None;
    }
    let format = u32::from_le_bytes(body[8..12].try_into().ok()?);
    if !(OLDEST_FORMAT..=FORMAT).contains(&format) {
        return None;
    }
    let applied = u64::from_le_bytes(body[12..20].try_into().ok()?);
    let mut input = &body[HEADER_BYTES..];
    let mut queues = Vec::new();
    while !input.is_empty() {
        queues.push(decode_queue(&mut input, format)?);
    }
    Some((applied, queues))
}

fn decode_queue(input: &mut &[u8], format: u32) -> Option<SavedQueue> {
    let id = QueueId(varint::take(input)?);
    let next = Sequence(varint::take(input)?);
    let handed_out_up_to = Sequence(varint::take(input)?);
    let count: usize = varint::take_as(input)?;
    if count > input.len() {
        return None;
    }
    let (encoded, mut end) = (*input, 0);
    for _ in 0..count {
        let chunk = decode_chunk(input, end, format)?;
        end = chunk.first.checked_add(u64::from(chunk.count))?;
    }
    let chunks = (encoded[..encoded.len() - input.len()].to_vec(), format);
    let runs: usize = varint::take_as(input)?;
    if runs > input.len() {
        return None;
    }
    let mut removed = Vec::with_capacity(runs);
    for _ in 0..runs {
        let first = varint::take(input)?;
        removed.push((first, first.checked_add(varint::take(input)?).filter(|&last| last < u64::MAX)?));
    }
    let mut returned = Vec::new();
    if format >= FORMAT_WITH_TIMES {
        let count: usize = varint::take_as(input)?;
        if count > input.len() {
            return None;
        }
        for _ in 0..count {
            returned.push((Sequence(varint::take(input)?), decode_returned(input, format)?));
        }
    }
    let (mut leaving, mut used_until_ms) = (Vec::new(), 0);
    if format >= FORMAT_WITH_LETTERS {
        let count: usize = varint::take_as(input)?;
        if count > input.len() {
            return None;
        }
        for _ in 0..count {
            leaving.push((Sequence(varint::take(input)?), entry::reason_of(varint::take_as(input)?)?));
        }
        used_until_ms = varint::take(input)?;
    }
    let mut annotated = Vec::new();
    if format >= FORMAT_WITH_ANNOTATIONS {
        let count: usize = varint::take_as(input)?;
        if count > input.len() {
            return None;
        }
        for _ in 0..count {
            let (sequence, length) = (Sequence(varint::take(input)?), varint::take_as(input)?);
            let (added, rest) = input.split_at_checked(length)?;
            *input = rest;
            annotated.push((sequence, annotations(added)));
        }
    }
    Some(SavedQueue { id, next, handed_out_up_to, chunks, removed, returned, leaving, used_until_ms, annotated })
}

fn decode_returned(input: &mut &[u8], format: u32) -> Option<Returned> {
    let acquired = varint::take_as(input)?;
    if format < FORMAT_WITH_TURNS {
        return Some(Returned { attempts: Attempts { acquired, failed: acquired }, ..Returned::default() });
    }
    let attempts = Attempts { acquired, failed: varint::take_as(input)? };
    Some(Returned { attempts, turn: varint::take(input)?, until_ms: varint::take(input)? })
}

fn decode_chunk(input: &mut &[u8], end: u64, format: u32) -> Option<Chunk> {
    let (&kind, rest) = input.split_first()?;
    *input = rest;
    let mut chunk = Chunk {
        kind: ChunkKind::Entry,
        first: end.checked_add(varint::take(input)?)?,
        skip: varint::take_as(input)?,
        count: varint::take_as::<u32>(input).filter(|&count| count > 0)?,
        bytes: varint::take_as(input)?,
        file: varint::take(input)?,
        offset: varint::take_as(input)?,
        length: varint::take_as(input)?,
        ..Chunk::default()
    };
    let known = match format {
        FORMAT_WITH_TURNS.. => TIMED | RANKED,
        FORMAT_WITH_TIMES => TIMED,
        _ => 0,
    };
    let has = |mark| known & mark == 0 || kind & mark != 0;
    chunk.marks = Marks { timed: has(TIMED), ranked: has(RANKED) };
    match kind & !known {
        ENTRY => {}
        MESSAGE => {
            let envelope_bytes = varint::take_as(input)?;
            let properties_bytes = varint::take_as(input)?;
            chunk.kind = ChunkKind::Message { envelope_bytes, properties_bytes };
        }
        RUN => {
            let records = varint::take_as(input).filter(|records| (1..=chunk.count).contains(records))?;
            chunk.kind = ChunkKind::Run { records };
        }
        _ => return None,
    }
    if format >= FORMAT_WITH_TIMES {
        chunk.body_bytes = varint::take_as(input)?;
        chunk.enqueued_at_ms = varint::take(input)?;
    } else {
        chunk.body_bytes = chunk.bytes;
    }
    Some(chunk)
}

/// Stores bytes as a file of a directory: durably, and in the place of the one before.
pub fn store_at(fs: &dyn FileSystem, dir: &Path, target: &Path, bytes: &[u8]) -> Result<(), StorageError> {
    let aside = target.with_extension("new");
    match fs.remove(&aside) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(StorageError::io("remove", &aside)(error)),
        _ => {}
    }
    let write = || {
        let file = fs.create(&aside).map_err(StorageError::io("create", &aside))?;
        file.write_at(&[io::IoSlice::new(bytes)], 0).map_err(StorageError::io("write", &aside))?;
        file.sync().map_err(StorageError::io("sync", &aside))
    };
    if let Err(error) = write() {
        // What was written of it would take space that others need. The next attempt removes it, too.
        let _ = fs.remove(&aside);
        return Err(error);
    }
    fs.rename(&aside, target).map_err(StorageError::io("rename", &aside))?;
    fs.sync_dir(dir).map_err(StorageError::io("sync", dir))
}

#[cfg(test)]
mod tests {
    use queue::Return;

    use super::*;

    const SEGMENT: u64 = 1 << 63 | 4;

    fn machine() -> Machine {
        let marks = Marks { timed: true, ranked: false };
        let kind = ChunkKind::Message { envelope_bytes: 2, properties_bytes: 2 };
        let message = Chunk { kind, count: 1, bytes: 9, body_bytes: 5, file: 3, offset: 700, ..Chunk::default() };
        let message = Chunk { length: 9, enqueued_at_ms: 99, marks, ..message };
        let chunk = Chunk { count: 4, bytes: 40, body_bytes: 24, file: 3, offset: 900, length: 80, ..Chunk::default() };
        let chunk = Chunk { enqueued_at_ms: 1234, marks, first: 1, skip: 2, ..chunk };
        let run = Chunk { kind: ChunkKind::Run { records: 2 }, count: 3, file: SEGMENT, offset: 0, length: 0, ..chunk };
        let (settings, next) = (Settings { durable: true, ..Settings::default() }, Sequence(0));
        let chunks = [message, chunk, Chunk { first: 5, skip: 0, ..run }];
        let mut machine = Machine::restore(QueueId(5), settings, next, next, chunks, &[(6, 6)]);
        for (failed, until_ms, sequences) in [(true, 0, vec![2, 3]), (false, 7000, vec![3])] {
            let sequences = sequences.into_iter().map(Sequence).collect();
            machine.note_return(&Return { failed, until_ms, sequences });
        }
        machine.note_leaving(Reason::Rejected, &Intervals::one(Sequence(4)));
        machine.note_use(8000);
        machine.note_annotations(&Intervals::one(Sequence(3)), &annotations(b"added"));
        machine
    }

    #[test]
    fn a_snapshot_comes_back() {
        let mut shard = Shard::new();
        shard.restore(QueueId(5), machine());
        let bytes = encode(&shard, 77);
        let (applied, queues) = decode(&bytes).expect("it is whole");
        assert_eq!((applied, queues.len()), (77, 1));
        let settings = Settings { durable: true, ..Settings::default() };
        let restored = queues.into_iter().next().expect("one queue").into_machine(settings);
        assert_eq!(restored.next_sequence(), Sequence(8));
        assert_eq!(restored.counts().ready, 7);
        let chunks: Vec<_> = restored.chunks().map(|c| (c.first, c.skip, c.count, c.records(), c.file)).collect();
        assert_eq!(chunks, [(0, 0, 1, 1, 3), (1, 2, 4, 4, 3), (5, 0, 3, 2, SEGMENT)]);
        let times: Vec<_> = restored.chunks().map(|c| (c.enqueued_at_ms, c.marks.timed, c.body_bytes)).collect();
        assert_eq!(times, [(99, true, 5), (1234, true, 24), (1234, true, 24)]);
        let returned = |acquired, failed, turn, until_ms| {
            let attempts = Attempts { acquired, failed };
            Returned { attempts, turn, until_ms }
        };
        let expected = [(Sequence(2), returned(1, 1, 0, 0)), (Sequence(3), returned(2, 1, 0, 7000))];
        assert_eq!(restored.returned().collect::<Vec<_>>(), expected);
        assert_eq!(restored.leaving().collect::<Vec<_>>(), [(Sequence(4), Reason::Rejected)]);
        assert_eq!(restored.used_until_ms(), 8000);
        assert_eq!(restored.annotations().collect::<Vec<_>>(), [(Sequence(3), &annotations(b"added"))]);
    }

    #[test]
    fn the_release_before_reads_states_without_annotations() {
        let format = |shard: &Shard| encode(shard, 77)[8];
        let mut shard = Shard::new();
        assert_eq!(format(&shard), 5);
        shard.restore(QueueId(5), machine());
        assert_eq!(format(&shard), 6);
    }

    #[test]
    fn a_newer_format_is_told_from_damage() {
        let mut bytes = encode(&Shard::new(), 77);
        assert_eq!(newer_format(&bytes), None);
        bytes[8] = 7;
        assert_eq!(newer_format(&bytes), None, "a changed byte is damage");
        let end = bytes.len() - CRC_BYTES;
        let crc = crc32c::crc32c(&bytes[..end]);
        bytes[end..].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(newer_format(&bytes), Some(FORMAT + 1));
        assert!(decode(&bytes).is_none());
    }

    #[test]
    fn a_flipped_bit_anywhere_is_found() {
        let mut shard = Shard::new();
        shard.restore(QueueId(5), machine());
        let good = encode(&shard, 77);
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0x10;
            assert!(decode(&bad).is_none(), "byte {at}");
            assert!(decode(&good[..at]).is_none(), "cut at {at}");
        }
    }
}
