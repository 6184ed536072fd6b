//! Reference records: messages whose bodies are in earlier records of the same segment.
//!
//! The body of a reference record has three varints for each message:
//!
//! 1. The number of sequence numbers that are skipped, from the record's own or from the one after the previous message.
//! 2. The distance from the end of the previous message's body (0 at first) to the start of this one's, in zigzag encoding.
//! 3. The length of the body.

use std::collections::HashSet;

use super::format::{SEGMENT_HEADER_BYTES, SEGMENT_RECORD_BYTES, SegmentFault};
use crate::{sharing::Sharing, varint};

/// The most messages in one reference record. Corruption of the record loses all of them.
pub(super) const MAX_REFERENCES: usize = 128;

/// The body of a message record within its segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Extent {
    pub(crate) offset: u32,
    pub(crate) length: u32,
}

impl Extent {
    /// Where the record starts.
    pub(super) fn record_offset(self) -> u32 {
        self.offset - SEGMENT_RECORD_BYTES as u32
    }

    pub(super) fn end(self) -> u32 {
        self.offset + self.length
    }
}

/// A message in a reference record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reference {
    pub(super) sequence: u64,
    pub(super) body: Extent,
}

/// The body of a reference record whose own sequence number is `first`. The sequence numbers rise from there.
pub(super) fn encode(first: u64, references: &[Reference]) -> Vec<u8> {
    let (mut bytes, mut next, mut end) = (Vec::new(), first, 0);
    for Reference { sequence, body } in references {
        let distance = i64::from(body.offset) - i64::from(end);
        for number in [sequence - next, ((distance << 1) ^ (distance >> 63)).cast_unsigned(), body.length.into()] {
            varint::put(&mut bytes, number);
        }
        (next, end) = (sequence.saturating_add(1), body.end());
    }
    bytes
}

/// Decodes the body of the reference record at `offset`. Every extent of the result lies between the file's header and that record.
pub(super) fn decode(first: u64, mut bytes: &[u8], offset: u32) -> Result<Vec<Reference>, SegmentFault> {
    let mut references: Vec<Reference> = Vec::new();
    while !bytes.is_empty() {
        let reference = take(&mut bytes, first, references.last(), offset);
        references.push(reference.filter(|_| references.len() < MAX_REFERENCES).ok_or(SegmentFault::Damaged)?);
    }
    Ok(references)
}

fn take(input: &mut &[u8], first: u64, previous: Option<&Reference>, limit: u32) -> Option<Reference> {
    let (next, end) = match previous {
        Some(previous) => (previous.sequence.checked_add(1)?, previous.body.end()),
        None => (first, 0),
    };
    let sequence = next.checked_add(varint::take(input)?)?;
    let zigzag = varint::take(input)?;
    let distance = (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed();
    let offset = u32::try_from(i64::from(end).checked_add(distance)?).ok()?;
    let length = varint::take_as(input)?;
    let is_inside =
        offset as usize >= SEGMENT_HEADER_BYTES + SEGMENT_RECORD_BYTES && offset.checked_add(length)? <= limit;
    is_inside.then_some(Reference { sequence, body: Extent { offset, length } })
}

/// Counts the references of a segment, and the bodies that they name.
#[derive(Default)]
pub(super) struct ReferenceCounter {
    bodies: HashSet<u32>,
    references: u64,
}

impl ReferenceCounter {
    pub(super) fn add(&mut self, body: Extent) {
        self.bodies.insert(body.offset);
        self.references += 1;
    }

    pub(super) fn sharing(&self) -> Sharing {
        let stored = self.bodies.len() as u64;
        Sharing { stored, counted: stored + self.references }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn references_survive_their_encoding_and_stay_before_their_record() {
        let references = [(7, 5000, 100), (8, 5124, 0), (u64::MAX, 88, 12)]
            .map(|(sequence, offset, length)| Reference { sequence, body: Extent { offset, length } });
        let bytes = encode(7, &references);
        assert_eq!(decode(7, &bytes, 5124), Ok(references.to_vec()));
        assert!(decode(7, &bytes, 5123).is_err());
        assert!(decode(8, &bytes, 5124).is_err(), "the last sequence number overflows");
    }

    proptest! {
        #[test]
        fn any_numbers_decode_to_extents_inside_the_file(
            numbers in prop::collection::vec(prop_oneof![0..400_u64, any::<u64>()], 0..9),
            limit: u32,
        ) {
            let mut bytes = Vec::new();
            numbers.into_iter().for_each(|number| varint::put(&mut bytes, number));
            for Reference { body, .. } in decode(0, &bytes, limit).unwrap_or_default() {
                prop_assert!(body.record_offset() as usize >= SEGMENT_HEADER_BYTES && body.end() <= limit);
            }
        }
    }
}
