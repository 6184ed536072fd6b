//! Chunks of one queue, packed to about eight bytes each. The encoding exists only in memory.
//!
//! Each chunk is a byte of flags, followed by varints. Most fields are differences from the previous chunk, or from another
//! field. Differences wrap around, so any chunk can be packed.

use crate::{Chunk, ChunkKind, Marks, Place};

const MESSAGE: u8 = 1;
const RUN: u8 = 1 << 1;
const TIMED: u8 = 1 << 2;
const RANKED: u8 = 1 << 3;
/// The chunk does not begin where the previous one ends.
const HAS_GAP: u8 = 1 << 4;
const HAS_SKIP: u8 = 1 << 5;
/// The count is not one.
const HAS_COUNT: u8 = 1 << 6;
/// The chunk is in another file than the previous one.
const HAS_FILE: u8 = 1 << 7;
/// The [`ChunkPage::file`] of chunks in several files. A slow queue has only a few chunks in each log file.
const SEVERAL_FILES: u64 = u64::MAX;

/// Packed chunks in sequence order.
#[derive(Clone, Debug)]
pub(crate) struct ChunkPage {
    /// The file of all chunks, or [`SEVERAL_FILES`].
    file: u64,
    /// The sequence number after the last chunk.
    pub(crate) end: u64,
    packed: Box<[u8]>,
}

impl ChunkPage {
    /// Packs at least one chunk.
    pub(crate) fn pack(chunks: &[Chunk]) -> Self {
        let mut out = Vec::with_capacity(chunks.len() * 16);
        let file = if chunks.iter().all(|chunk| chunk.file == chunks[0].file) { chunks[0].file } else { SEVERAL_FILES };
        let mut previous = Chunk { first: chunks[0].first, file, ..Chunk::default() };
        for chunk in chunks {
            let (kind, extra) = match chunk.kind {
                ChunkKind::Entry => (0, None),
                ChunkKind::Message { envelope_bytes, properties_bytes } => {
                    (MESSAGE, Some(u64::from(properties_bytes) << u16::BITS | u64::from(envelope_bytes)))
                }
                ChunkKind::Run { records } => (RUN, Some(records.into())),
            };
            let gap = chunk.first - previous.end();
            let optional = [
                (HAS_GAP, (gap != 0).then_some(gap)),
                (HAS_SKIP, (chunk.skip != 0).then_some(chunk.skip.into())),
                (HAS_COUNT, (chunk.count != 1).then_some(chunk.count.into())),
                (kind, extra),
                (HAS_FILE, (chunk.file != previous.file).then_some(chunk.file.wrapping_sub(previous.file))),
            ];
            let marks = (u8::from(chunk.marks.timed) * TIMED) | (u8::from(chunk.marks.ranked) * RANKED);
            out.push(optional.iter().filter(|(_, value)| value.is_some()).fold(marks, |flags, (flag, _)| flags | flag));
            optional.iter().filter_map(|(_, value)| *value).for_each(|value| put(&mut out, value));
            put(&mut out, chunk.bytes.into());
            put_difference(&mut out, chunk.body_bytes.into(), chunk.bytes.into());
            put_difference(&mut out, chunk.length.into(), chunk.bytes.into());
            put_difference(&mut out, chunk.offset.into(), u64::from(previous.offset) + u64::from(previous.length));
            put_difference(&mut out, chunk.enqueued_at_ms, previous.enqueued_at_ms);
            previous = *chunk;
        }
        Self { file, end: previous.end(), packed: out.as_slice().into() }
    }

    /// The approximate memory in bytes, with the page's share of the tree that holds it.
    pub(crate) fn memory_bytes(&self) -> usize {
        2 * size_of::<(u64, Self)>() + self.packed.len()
    }

    /// Whether the place of a chunk can match. Within one file, the matching offsets must be a prefix or a suffix.
    pub(crate) fn may_match(&self, matches: &dyn Fn(Place) -> bool) -> bool {
        match self.file {
            SEVERAL_FILES => self.chunks(0).any(|chunk| matches(chunk.place())),
            file => [0, u32::MAX].into_iter().any(|offset| matches(Place { file, offset })),
        }
    }

    /// Unpacks the chunks. `first` is the sequence number of the first one.
    pub(crate) fn chunks(&self, first: u64) -> impl Iterator<Item = Chunk> + '_ {
        let (mut input, mut previous) = (&self.packed[..], Chunk { first, file: self.file, ..Chunk::default() });
        std::iter::from_fn(move || {
            let flags = *input.split_off_first()?;
            let mut optional = |flag: u8, default: u64| if flags & flag == 0 { default } else { take(&mut input) };
            let first = previous.end() + optional(HAS_GAP, 0);
            let (skip, count) = (optional(HAS_SKIP, 0) as u32, optional(HAS_COUNT, 1) as u32);
            let extra = optional(MESSAGE | RUN, 0);
            let file = previous.file.wrapping_add(optional(HAS_FILE, 0));
            let kind = match flags & (MESSAGE | RUN) {
                MESSAGE => {
                    ChunkKind::Message { envelope_bytes: extra as u16, properties_bytes: (extra >> u16::BITS) as u32 }
                }
                RUN => ChunkKind::Run { records: extra as u32 },
                _ => ChunkKind::Entry,
            };
            let bytes = take(&mut input);
            previous = Chunk {
                kind,
                first,
                skip,
                count,
                bytes: bytes as u32,
                file,
                body_bytes: take_difference(&mut input, bytes) as u32,
                length: take_difference(&mut input, bytes) as u32,
                offset: take_difference(&mut input, u64::from(previous.offset) + u64::from(previous.length)) as u32,
                enqueued_at_ms: take_difference(&mut input, previous.enqueued_at_ms),
                marks: Marks { timed: flags & TIMED != 0, ranked: flags & RANKED != 0 },
            };
            Some(previous)
        })
    }
}

fn put(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

#[inline]
fn take(input: &mut &[u8]) -> u64 {
    let (mut value, mut shift) = (0, 0);
    while let Some(&byte) = input.split_off_first() {
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            break;
        }
        shift += 7;
    }
    value
}

/// Writes a signed difference in zigzag encoding.
fn put_difference(out: &mut Vec<u8>, value: u64, base: u64) {
    let difference = value.wrapping_sub(base).cast_signed();
    put(out, ((difference << 1) ^ (difference >> 63)).cast_unsigned());
}

#[inline]
fn take_difference(input: &mut &[u8], base: u64) -> u64 {
    let zigzag = take(input);
    base.wrapping_add((zigzag >> 1) ^ (zigzag & 1).wrapping_neg())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_chunks_are_unpacked_unchanged(
            fields in prop::collection::vec((any::<[u32; 6]>(), any::<u64>(), any::<[u8; 4]>()), 1..6),
        ) {
            let mut end = 7;
            let chunks: Vec<Chunk> = fields.into_iter().map(|([a, b, c, d, e, f], time, [kind, gap, small, marks])| {
                let message = ChunkKind::Message { envelope_bytes: f as u16, properties_bytes: a };
                let chunk = Chunk {
                    kind: [ChunkKind::Entry, message, ChunkKind::Run { records: f }][usize::from(kind % 3)],
                    first: end + u64::from(gap % 3),
                    skip: a * u32::from(small & 1),
                    count: (b * u32::from(small >> 7)).max(1),
                    bytes: c,
                    file: [9, 9, time, u64::MAX][usize::from(marks >> 6)],
                    offset: d,
                    length: e,
                    body_bytes: f,
                    enqueued_at_ms: time,
                    marks: Marks { timed: marks & 1 != 0, ranked: marks & 2 != 0 },
                };
                end = chunk.end();
                chunk
            }).collect();
            let page = ChunkPage::pack(&chunks);
            prop_assert_eq!(page.end, end);
            prop_assert_eq!(page.chunks(chunks[0].first).collect::<Vec<_>>(), chunks);
        }
    }
}
