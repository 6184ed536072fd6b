//! Builds a frame: what its header says, which records it holds, and the payloads, which stay where they are.

use std::io::IoSlice;
use std::sync::LazyLock;

use bytes::Bytes;

use super::{
    Operation, Placed, Submission,
    frame::{FRAME_ALIGNMENT, FRAME_HEADER_BYTES, FrameHeader},
    record::{ENTRY_RECORD_BYTES, EntryRecord, Record},
    writer::CurrentFile,
};
use crate::{
    fs::BLOCK_BYTES,
    types::{FileId, FileNumber, FrameNumber, GroupId, Location, Ticket},
};

/// A frame in the making.
#[derive(Default)]
pub(super) struct FrameBuilder {
    pub(super) records_bytes: usize,
    pub(super) payload_bytes: usize,
    pub(super) submissions: Vec<Submission>,
    /// The writer's own records, before those of submissions.
    pub(super) own: Vec<Record>,
    pub(super) first_of_file: bool,
    /// The number of [`FILLER`] records after all others.
    pub(super) fillers: usize,
}

/// A submission that waits for the sync.
pub(super) struct Done {
    pub(super) group: GroupId,
    pub(super) ticket: Ticket,
    pub(super) placed: Vec<Placed>,
    pub(super) payload_bytes: u64,
}

/// A frame ready to be written: header and records in one buffer, the payloads where they are.
pub(super) struct Built {
    pub(super) head: Vec<u8>,
    pub(super) payloads: Vec<Bytes>,
    padding: usize,
    pub(super) length: u32,
    pub(super) records: Vec<Record>,
}

/// A record without effect, which every release reads.
const FILLER: Record = Record::OldestFile(FileNumber(0));
const FILLER_BYTES: usize = 9;
/// The most that [`FrameBuilder::fill_block`] adds.
pub(super) const MAX_FILL_BYTES: usize = 2 * BLOCK_BYTES as usize;
static ENCODED_FILLERS: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut filler = Vec::new();
    FILLER.encode(&mut filler);
    filler.repeat(MAX_FILL_BYTES / FILLER_BYTES)
});

const PADDING: [u8; (FRAME_ALIGNMENT + BLOCK_BYTES) as usize] = [0; (FRAME_ALIGNMENT + BLOCK_BYTES) as usize];

impl Built {
    /// The frame, followed by zeros up to the end of its last block if that block is new to the page cache. Otherwise the
    /// file system would read the block before writing part of it. The next frame overwrites the zeros.
    pub(super) fn slices(&self, file: &CurrentFile) -> Vec<IoSlice<'_>> {
        let end = file.end + self.length;
        let is_cached = end / BLOCK_BYTES == file.end / BLOCK_BYTES && !file.end.is_multiple_of(BLOCK_BYTES);
        let blank = if is_cached { 0 } else { end.next_multiple_of(BLOCK_BYTES).min(file.capacity) - end };
        self.parts(blank as usize)
    }

    /// The frame, followed by `blank` zeros.
    pub(super) fn parts(&self, blank: usize) -> Vec<IoSlice<'_>> {
        let head = std::iter::once(IoSlice::new(&self.head));
        let payloads = self.payloads.iter().map(|payload| IoSlice::new(payload));
        let zeros = IoSlice::new(&PADDING[..self.padding + blank]);
        head.chain(payloads).chain([zeros]).filter(|slice| !slice.is_empty()).collect()
    }
}

impl FrameBuilder {
    pub(super) fn is_empty(&self) -> bool {
        self.submissions.is_empty() && self.own.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.records_bytes + self.payload_bytes
    }

    pub(super) fn add(&mut self, submission: Submission, records_bytes: usize, payload_bytes: usize) {
        self.records_bytes += records_bytes;
        self.payload_bytes += payload_bytes;
        self.submissions.push(submission);
    }

    pub(super) fn add_own(&mut self, record: Record) {
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        self.records_bytes += bytes.len();
        self.own.push(record);
    }

    /// Extends the frame so that it ends at a block boundary if it is written at `offset`. This must be the last change.
    pub(super) fn fill_block(&mut self, offset: u32) {
        let end = offset as usize + FRAME_HEADER_BYTES as usize + self.bytes();
        let fillers_up_to = |boundary: usize| {
            let gap = boundary - end;
            (gap % FILLER_BYTES < FRAME_ALIGNMENT as usize).then_some(gap / FILLER_BYTES)
        };
        // Steps of nine bytes can miss the last eight bytes of one block, but not of two in a row.
        let boundary = end.next_multiple_of(BLOCK_BYTES as usize);
        self.fillers = fillers_up_to(boundary).or_else(|| fillers_up_to(boundary + BLOCK_BYTES as usize)).unwrap_or(0);
    }

    pub(super) fn build(&self, file: &CurrentFile, number: FrameNumber, session: u32, first_of_session: bool) -> Built {
        let filler_bytes = self.fillers * FILLER_BYTES;
        let mut head = Vec::with_capacity(FRAME_HEADER_BYTES as usize + self.records_bytes + filler_bytes);
        head.resize(FRAME_HEADER_BYTES as usize, 0);
        let mut payloads = Vec::new();
        let mut records = self.own.clone();
        for submission in &self.submissions {
            for operation in &submission.operations {
                records.push(operation.record(submission.group));
                if let Operation::Append(entry) = operation {
                    payloads.extend([entry.payload.clone(), entry.tail.clone()]);
                }
            }
        }
        for record in &records {
            record.encode(&mut head);
        }
        head.extend_from_slice(&ENCODED_FILLERS[..filler_bytes]);
        let payload_length: usize = payloads.iter().map(Bytes::len).sum();
        let header = FrameHeader {
            salt: file.salt,
            file: file.number,
            number,
            session,
            synced: file.synced,
            records_length: (head.len() - FRAME_HEADER_BYTES as usize) as u32,
            records_crc: crc32c::crc32c(&head[FRAME_HEADER_BYTES as usize..]),
            payload_length: payload_length as u32,
            first_of_session,
            first_of_file: self.first_of_file,
        };
        header.encode(&mut head);
        let length = header.frame_length() as u32;
        let padding = length as usize - head.len() - payload_length;
        Built { head, payloads, padding, length, records }
    }

    /// The submissions of the frame just written at the end of `file`, with the places of their entries.
    pub(super) fn done(&self, file: &CurrentFile, built: &Built) -> Vec<Done> {
        let mut offset = file.end + built.head.len() as u32;
        let done = self.submissions.iter().map(|submission| {
            let mut placed = Vec::new();
            for operation in &submission.operations {
                let Operation::Append(entry) = operation else { continue };
                let length = entry.payload_bytes() as u32;
                let location = Location { file: FileId::log(file.number), offset, length };
                placed.push(Placed { index: entry.index, location });
                offset += length;
            }
            Done {
                group: submission.group,
                ticket: submission.ticket,
                placed,
                payload_bytes: submission.payload_bytes(),
            }
        });
        done.collect()
    }
}

impl Operation {
    fn record(&self, group: GroupId) -> Record {
        match self {
            Operation::Append(entry) => Record::Entry(EntryRecord {
                group,
                index: entry.index,
                term: entry.term,
                tag: entry.tag,
                length: entry.payload_bytes() as u32,
                crc: entry.crc,
            }),
            Operation::HardState(state) => Record::HardState { group, state: state.clone() },
            Operation::Truncate { from } => Record::Truncate { group, from: *from },
            Operation::CompactTo { index, term } => Record::Compact { group, index: *index, term: *term },
            Operation::SnapshotMark { index, term } => Record::SnapshotMark { group, index: *index, term: *term },
            Operation::Forget => Record::Forget { group },
        }
    }
}

impl Submission {
    /// Bytes of records and of payloads.
    pub(super) fn sizes(&self) -> (usize, usize) {
        self.operations.iter().fold((0, 0), |(records, payloads), operation| match operation {
            Operation::Append(entry) => (records + ENTRY_RECORD_BYTES, payloads + entry.payload_bytes()),
            Operation::HardState(state) => (records + 7 + state.len(), payloads),
            Operation::Truncate { .. } => (records + 13, payloads),
            Operation::CompactTo { .. } | Operation::SnapshotMark { .. } => (records + 21, payloads),
            Operation::Forget => (records + 5, payloads),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{FileSystem, Index, SimFs, Term, log::Entry, log::frame::Frame};

    #[test]
    fn a_filled_frame_of_any_length_ends_at_a_block_boundary() {
        let file = SimFs::new(1).create("file".as_ref()).unwrap();
        let (number, path) = (FileNumber(1), "file".into());
        let file = CurrentFile { number, file, path, salt: 0, capacity: 1 << 20, end: 4104, synced: 0 };
        for length in 0..=BLOCK_BYTES as usize {
            let (index, term) = (Index(1), Term(1));
            let operations = vec![
                Operation::Append(Entry::new(index, term, 0, vec![7; length].into())),
                Operation::HardState(Bytes::from_static(b"state")),
                Operation::Truncate { from: index },
                Operation::CompactTo { index, term },
                Operation::Forget,
            ];
            let submission =
                Submission { group: GroupId(1), ticket: Ticket(1), critical: false, lazy: false, operations };
            let (mut frame, (records_bytes, payload_bytes)) = (FrameBuilder::default(), submission.sizes());
            frame.add(submission, records_bytes, payload_bytes);
            frame.fill_block(file.end);
            let built = frame.build(&file, FrameNumber(1), 1, false);
            assert_eq!((file.end + built.length) % BLOCK_BYTES, 0, "payload of {length} bytes");
            let bytes: Vec<u8> = built.parts(0).iter().flat_map(|part| part.to_vec()).collect();
            assert_eq!(Frame::decode(&bytes).unwrap().records[..5], built.records);
        }
    }
}
