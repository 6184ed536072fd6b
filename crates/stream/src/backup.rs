//! Reads chunks for a backup, and appends restored chunks with their original offsets, timestamps and filters.

use std::io;
use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use storage::StorageError;

use crate::chunk::{ChunkBuilder, HEADER_BYTES, Header};
use crate::segment::{self, Scanner, Segment};
use crate::stream::Stream;
use crate::transfer::StreamCopy;

/// A chunk in its on-disk form.
#[derive(Clone, Copy, Debug)]
pub struct StoredChunk<'a> {
    /// The decoded header.
    pub header: Header,
    /// The header, filter and data.
    pub bytes: &'a [u8],
}

impl<'a> StoredChunk<'a> {
    /// Takes a chunk from the front of `input`. Returns `None` if it is truncated or its header is corrupt.
    pub fn take(input: &mut &'a [u8]) -> Option<Self> {
        let (header, _) = Header::from_disk(input).filter(|(header, _)| header.entries > 0)?;
        let (bytes, rest) = input.split_at_checked(usize::try_from(header.chunk_bytes()).ok()?)?;
        *input = rest;
        Some(Self { header, bytes })
    }

    /// Replaces the first offset of each chunk in `chunks`, and adds `shift_ms` to its timestamp. It stops at a malformed chunk.
    pub fn rewrite(mut chunks: &mut [u8], new_offset: impl Fn(u64) -> u64, shift_ms: u64) {
        while let Some(StoredChunk { header, bytes }) = StoredChunk::take(&mut &*chunks) {
            let filter = &bytes[HEADER_BYTES..][..header.filter_bytes.into()];
            let timestamp_ms = header.timestamp_ms.saturating_add_unsigned(shift_ms);
            let encoded =
                Header { first_offset: new_offset(header.first_offset), timestamp_ms, ..header }.to_disk(filter);
            let length = bytes.len();
            chunks[..HEADER_BYTES].copy_from_slice(&encoded);
            chunks = &mut chunks[length..];
        }
    }
}

impl StreamCopy {
    /// The offsets that the copy holds.
    #[must_use]
    pub fn offsets(&self) -> Range<u64> {
        self.segments.first().map_or(self.next_offset, segment::Segment::first_offset)..self.next_offset
    }

    /// Visits the intact chunks, starting with the one that contains the offset `from`. As consumers do, it skips corrupt and missing
    /// chunks, and requests their repair. Returns the read error of each segment in which it may have skipped an intact chunk.
    ///
    /// # Errors
    /// A segment is temporarily unreadable.
    pub fn for_each_chunk(
        &self,
        from: u64,
        mut visit: impl FnMut(StoredChunk<'_>) -> ControlFlow<()>,
    ) -> io::Result<Vec<StorageError>> {
        let mut read_errors = Vec::new();
        if from >= self.next_offset {
            return Ok(read_errors);
        }
        let files = &self.stream.files;
        let request_repair = |offset| _ = self.stream.repairs.report(self.stream.id, offset);
        let skipped = self.segments.partition_point(|segment| segment.first_offset() <= from).saturating_sub(1);
        for (at, segment) in self.segments.iter().enumerate().skip(skipped) {
            // A segment that ends in a bad block can keep discarded chunks.
            let end = self.segments.get(at + 1).map_or(u64::MAX, Segment::first_offset);
            let mut next = from.max(segment.first_offset());
            let file = match files.read_segment(segment) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    request_repair(next);
                    continue;
                }
                opened => opened?,
            };
            let mut position = segment::find_offset(files, segment, &file, next)?.position;
            let mut scanner = Scanner::new(&file, segment.bytes);
            // The end of the visited chunks, up to the first gap.
            let mut complete_to = next;
            while position < segment.bytes && next < end {
                let Some((header, bytes)) = scanner.chunk(position)?.filter(|(header, _)| header.next_offset() > next)
                else {
                    request_repair(next);
                    let place = segment::place_after(files, segment, &file, position, next)?;
                    let Some(place) = place else { break };
                    (position, next) = (place.position, place.first_offset);
                    continue;
                };
                if !header.matches(bytes) {
                    request_repair(next);
                } else if visit(StoredChunk { header, bytes }).is_break() {
                    return Ok(read_errors);
                } else if header.first_offset <= complete_to {
                    complete_to = header.next_offset();
                }
                (position, next) = (position + header.chunk_bytes(), header.next_offset());
            }
            if let Some(error) = file.bad_block().filter(|_| complete_to < end.min(self.next_offset)) {
                request_repair(complete_to);
                read_errors.push(error);
            }
        }
        Ok(read_errors)
    }
}

impl Stream {
    /// Appends restored chunks. An empty stream starts at the offset of the first one. Returns `false`, and appends nothing more, at a
    /// chunk that is malformed or does not continue the stream.
    pub(crate) fn append_restored(&self, data: &Bytes) -> io::Result<bool> {
        let (mut input, mut end) = (&data[..], self.logged_end());
        while !input.is_empty() {
            let continues = |chunk: &StoredChunk<'_>| end == 0 || chunk.header.first_offset == end;
            let Some(StoredChunk { header, bytes }) = StoredChunk::take(&mut input).filter(continues) else {
                return Ok(false);
            };
            let (filter, entries) = bytes[HEADER_BYTES..].split_at(header.filter_bytes.into());
            let mut chunk = ChunkBuilder::default();
            chunk.entries(data.slice_ref(entries), header.entries.into(), header.records);
            chunk.restored = Some(Box::new((header, filter.to_vec())));
            self.append(chunk, header.timestamp_ms)?;
            end = header.next_offset();
        }
        Ok(true)
    }

    /// The next offset, including the chunks that wait for disk space. It is the same on all replicas.
    #[must_use]
    pub fn logged_end(&self) -> u64 {
        let writer = self.writer.lock();
        let written = self.view.lock().next_offset;
        writer.unwritten.iter().fold(written, |end, unwritten| unwritten.offsets(end).end)
    }
}
