//! A segment: a file with chunks, one behind the other.

use std::io;
use std::ops::{ControlFlow, Range};
use std::time::Instant;

use storage::{File, TolerantReader};

use crate::chunk::{self, HEADER_BYTES, Header};
use crate::files::{Files, Name};
use crate::index::{self, Place};
use crate::repair::MAX_PENDING_REPAIRS;

/// The first bytes of a segment.
pub(crate) const MAGIC: [u8; 8] = *b"WMQSTRM1";
/// Where the first chunk is.
pub(crate) const FIRST_CHUNK: u64 = MAGIC.len() as u64;
/// Bytes that are read at once by who looks for a chunk.
const LOOK_BYTES: usize = 64 * 1024;
/// A header with the longest filter.
pub(crate) const MAX_HEAD_BYTES: usize = HEADER_BYTES + u8::MAX as usize;

/// A segment as the stream knows it.
#[derive(Clone, Debug)]
pub(crate) struct Segment {
    pub(crate) name: Name,
    /// Up to the end of its last chunk.
    pub(crate) bytes: u64,
    /// `None` until it was written or looked up in this run.
    pub(crate) last_chunk: Option<LastChunk>,
    /// Chunks are missing at its end. Nothing is appended, so a repair can restore them.
    pub(crate) is_sealed: bool,
    /// When this process created or found the segment. The messages of all earlier segments were published before that.
    pub(crate) known_since: Instant,
}

/// Where and when the last chunk of a segment was written.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LastChunk {
    pub(crate) position: u64,
    pub(crate) timestamp_ms: i64,
}

impl Segment {
    pub(crate) fn new(name: Name, bytes: u64) -> Self {
        Self { name, bytes: bytes.max(FIRST_CHUNK), last_chunk: None, is_sealed: false, known_since: Instant::now() }
    }

    pub(crate) fn first_offset(&self) -> u64 {
        self.name.first_offset
    }
}

/// Reads whole chunks of a segment through a buffer.
pub(crate) struct Scanner<'a> {
    file: &'a TolerantReader,
    end: u64,
    buffer: Vec<u8>,
    /// The position of the buffer in the file.
    at: u64,
}

impl<'a> Scanner<'a> {
    pub(crate) fn new(file: &'a TolerantReader, end: u64) -> Self {
        Self { file, end, buffer: Vec::new(), at: 0 }
    }

    /// The chunk at a position, with its data unverified. `None`: the header is corrupt or beyond the end.
    pub(crate) fn chunk(&mut self, position: u64) -> io::Result<Option<(Header, &[u8])>> {
        let left = self.end.saturating_sub(position);
        let head = self.read(position, left.min(MAX_HEAD_BYTES as u64))?;
        let header = Header::from_disk(head).map(|(header, _)| header).filter(|header| header.chunk_bytes() <= left);
        header.map(|header| Ok((header, self.read(position, header.chunk_bytes())?))).transpose()
    }

    /// Returns fewer bytes if the file is too short.
    fn read(&mut self, position: u64, bytes: u64) -> io::Result<&[u8]> {
        let length = usize::try_from(bytes).map_err(io::Error::other)?;
        if position < self.at || position + bytes > self.at + self.buffer.len() as u64 {
            self.buffer.resize(length.max(LOOK_BYTES), 0);
            let read = self.file.read_at(&mut self.buffer, position)?;
            self.buffer.truncate(read);
            self.at = position;
        }
        let start = usize::try_from(position - self.at).expect("within the buffer");
        Ok(&self.buffer[start..self.buffer.len().min(start + length)])
    }
}

/// Where somebody who went through chunks stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stopped {
    /// The place of the first chunk that was not passed.
    pub(crate) position: u64,
    /// What is there is no chunk.
    pub(crate) is_damaged: bool,
}

/// Goes through the headers of chunks, from one on, until `visit` has found what it wants.
pub(crate) fn walk(
    segment: &TolerantReader,
    from: u64,
    end: u64,
    mut visit: impl FnMut(u64, &Header) -> ControlFlow<()>,
) -> io::Result<Stopped> {
    let (mut buffer, mut at, mut filled) = (vec![0; LOOK_BYTES], from, 0);
    let mut position = from;
    while position < end {
        let wanted = (end - position).min(MAX_HEAD_BYTES as u64);
        if position < at || position + wanted > at + filled as u64 {
            at = position;
            let ahead = usize::try_from(end - at).map_or(LOOK_BYTES, |left| left.min(LOOK_BYTES));
            filled = segment.read_at(&mut buffer[..ahead], at)?;
        }
        let start = usize::try_from(position - at).expect("within the buffer");
        let found =
            Header::from_disk(&buffer[start..filled]).filter(|(header, _)| position + header.chunk_bytes() <= end);
        let Some((header, _)) = found else { return Ok(Stopped { position, is_damaged: true }) };
        if visit(position, &header).is_break() {
            break;
        }
        position += header.chunk_bytes();
    }
    Ok(Stopped { position, is_damaged: false })
}

/// The last place in the index that is `before`.
pub(crate) fn last_place(files: &Files, segment: &Segment, before: impl Fn(&Place) -> bool) -> Option<Place> {
    let places = files.fs.open(&files.index(segment.name)).and_then(|index| index::read(&*index, segment.bytes));
    let places = places
        .inspect_err(|error| tracing::debug!(%error, "stream segment has no readable index; scanning the segment"))
        .ok()?;
    places.partition_point(before).checked_sub(1).map(|last| places[last])
}

/// Searches `positions` for the first chunk within `offsets`. The range must end at a chunk boundary.
///
/// A message body can contain bytes that look like a chunk. A header therefore counts only if the next header continues its offsets,
/// or if its chunk ends the range.
fn search(file: &TolerantReader, positions: Range<u64>, offsets: Range<u64>) -> io::Result<Option<Place>> {
    let end = positions.end;
    let (mut buffer, mut next) = (vec![0; LOOK_BYTES + MAX_HEAD_BYTES], [0; MAX_HEAD_BYTES]);
    for start in positions.step_by(LOOK_BYTES) {
        let filled @ 1.. = file.read_at(&mut buffer, start)? else { break };
        let candidates = (0..filled.min(LOOK_BYTES)).zip(start..end);
        for (at, position) in candidates.filter(|(at, _)| buffer[*at] == chunk::MAGIC) {
            let Some((header, _)) = Header::from_disk(&buffer[at..filled]) else { continue };
            let chunk_end = position + header.chunk_bytes();
            if header.first_offset < offsets.start || header.next_offset() > offsets.end || chunk_end > end {
                continue;
            }
            let read = file.read_at(&mut next, chunk_end)?;
            let next_offset = Header::from_disk(&next[..read]).map(|(next, _)| next.first_offset);
            if chunk_end == end || next_offset == Some(header.next_offset()) {
                let Header { first_offset, timestamp_ms, .. } = header;
                return Ok(Some(Place { first_offset, timestamp_ms, position }));
            }
        }
    }
    Ok(None)
}

/// The first chunk after the corrupt header at `position` that starts after `offset`. The index, if it is readable, limits the search.
pub(crate) fn place_after(
    files: &Files,
    segment: &Segment,
    file: &TolerantReader,
    position: u64,
    offset: u64,
) -> io::Result<Option<Place>> {
    let places = files.fs.open(&files.index(segment.name)).and_then(|index| index::read(&*index, segment.bytes));
    let indexed = places.unwrap_or_default().into_iter().find(|it| it.position > position && it.first_offset > offset);
    let (end, end_offset) = indexed.map_or((segment.bytes, u64::MAX), |place| (place.position, place.first_offset));
    Ok(search(file, position + 1..end, offset.saturating_add(1)..end_offset)?.or(indexed))
}

/// Like [`walk`], but continues after a corrupt header if `may_resume` accepts the next chunk.
pub(crate) fn walk_past_corruption(
    files: &Files,
    segment: &Segment,
    file: &TolerantReader,
    mut from: u64,
    may_resume: impl Fn(&Place) -> bool,
    mut visit: impl FnMut(u64, &Header) -> ControlFlow<()>,
) -> io::Result<Stopped> {
    let mut offset = segment.first_offset();
    loop {
        let stopped = walk(file, from, segment.bytes, |position, header| {
            offset = header.next_offset();
            visit(position, header)
        })?;
        if !stopped.is_damaged {
            return Ok(stopped);
        }
        match place_after(files, segment, file, stopped.position, offset)?.filter(&may_resume) {
            Some(next) => from = next.position,
            None => return Ok(stopped),
        }
    }
}

/// The position from which to search for the first chunk that is not `before`.
pub(crate) fn look_from(files: &Files, segment: &Segment, before: impl Fn(&Place) -> bool) -> u64 {
    last_place(files, segment, before).map_or(FIRST_CHUNK, |place| place.position)
}

/// The chunk with this offset, or the end of the segment.
pub(crate) fn find_offset(files: &Files, segment: &Segment, file: &TolerantReader, offset: u64) -> io::Result<Stopped> {
    let is_before = |place: &Place| place.first_offset <= offset;
    let from = look_from(files, segment, is_before);
    walk_past_corruption(files, segment, file, from, is_before, |_, header| match header.next_offset() > offset {
        true => ControlFlow::Break(()),
        false => ControlFlow::Continue(()),
    })
}

/// What [`verify_and_index`] found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Verified {
    /// The first offsets of corrupt or missing chunks.
    pub(crate) corrupt: Vec<u64>,
    /// The offset after the last chunk that has a valid header.
    pub(crate) next_offset: u64,
}

/// Verifies the chunks of a segment that came from another node, and writes its index.
pub(crate) fn verify_and_index(segment: &Segment, file: &TolerantReader, index: &dyn File) -> io::Result<Verified> {
    let mut found = Verified { corrupt: Vec::new(), next_offset: segment.first_offset() };
    let mut scanner = Scanner::new(file, segment.bytes);
    let (mut position, mut places, mut indexed_at) = (FIRST_CHUNK, 0, 0);
    while let Some((header, chunk)) = scanner.chunk(position)? {
        let is_intact = header.first_offset == found.next_offset && header.matches(chunk);
        if !is_intact && found.corrupt.len() < MAX_PENDING_REPAIRS {
            found.corrupt.push(found.next_offset);
        }
        if places == 0 || position >= indexed_at + index::EVERY_BYTES {
            let place = Place { first_offset: header.first_offset, timestamp_ms: header.timestamp_ms, position };
            place.write(index, places)?;
            (places, indexed_at) = (places + 1, position);
        }
        (position, found.next_offset) = (position + header.chunk_bytes(), header.next_offset());
    }
    Ok(found)
}
