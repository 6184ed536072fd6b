//! Chunks: what is appended, read and sent as a whole. Numbers are big-endian, as on the wire.
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 1 | magic 5, version 0 |
//! | 1 | 1 | type: 0, messages |
//! | 2 | 2 | entries |
//! | 4 | 4 | messages |
//! | 8 | 8 | time in milliseconds since 1970 |
//! | 16 | 8 | epoch: always 1, as offsets never change hands |
//! | 24 | 8 | offset of the first message: the chunk's id |
//! | 32 | 4 | CRC-32 of the data |
//! | 36 | 4 | bytes of data |
//! | 40 | 4 | bytes of the trailer that RabbitMQ has for these publishers; no trailer is stored or sent |
//! | 44 | 1 | bytes of filter |
//! | 45 | 3 | on disk the lower bits of the CRC-32 of all before and of the filter; zeros on the wire |
//!
//! An entry is a message behind its length, whose top bit is 0, or a batch: a byte with the top bit set and the compression in the next three,
//! `u16` messages, `u32` bytes when uncompressed, `u32` bytes, data.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::io::IoSlice;
use std::ops::Range;

use bytes::Bytes;

use crate::filter;

/// Length of a chunk's header.
pub const HEADER_BYTES: usize = 48;
/// Most entries of a chunk: their number has 16 bits.
pub const MAX_ENTRIES: usize = u16::MAX as usize;
/// A chunk with so much data takes no more: a reader has it in memory as a whole.
const FULL_BYTES: usize = 1024 * 1024;
/// A piece of at least this size is written from where it lies, not copied.
const COPY_BELOW_BYTES: usize = 4096;

/// The first byte of a header.
pub(crate) const MAGIC: u8 = 0x50;
const OF_MESSAGES: u8 = 0;
const EPOCH: u64 = 1;
const SEAL_AT: usize = 45;
const IS_BATCH: u8 = 0x80;
const BATCH_HEAD_BYTES: usize = 11;
const LENGTH_BYTES: usize = 4;
/// Bytes of a publisher's entry in RabbitMQ's trailer, without its reference: type, length of the reference and last publishing id.
const TRAILER_ENTRY_BYTES: usize = 10;

/// What the header of a chunk says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Entries in it.
    pub entries: u16,
    /// Messages in it: those in batches count one by one.
    pub records: u32,
    /// When it was published, in milliseconds since 1970.
    pub timestamp_ms: i64,
    /// The offset of its first message.
    pub first_offset: u64,
    /// CRC-32 of the data.
    pub crc32: u32,
    /// Length of the data.
    pub data_bytes: u32,
    /// Length of the trailer, as RabbitMQ reports it to clients. The trailer itself does not exist.
    pub trailer_bytes: u32,
    /// Length of the filter between header and data.
    pub filter_bytes: u8,
}

impl Header {
    /// As it goes to clients.
    #[must_use]
    pub fn to_wire(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        let mut put = |at: usize, field: &[u8]| bytes[at..at + field.len()].copy_from_slice(field);
        put(0, &[MAGIC, OF_MESSAGES]);
        put(2, &self.entries.to_be_bytes());
        put(4, &self.records.to_be_bytes());
        put(8, &self.timestamp_ms.to_be_bytes());
        put(16, &EPOCH.to_be_bytes());
        put(24, &self.first_offset.to_be_bytes());
        put(32, &self.crc32.to_be_bytes());
        put(36, &self.data_bytes.to_be_bytes());
        put(40, &self.trailer_bytes.to_be_bytes());
        put(44, &[self.filter_bytes]);
        bytes
    }

    /// The number of messages in a chunk that starts with the result of [`Self::to_wire`]. It is 0 if the header is incomplete.
    #[must_use]
    pub fn records_on_wire(chunk: &[u8]) -> u32 {
        chunk.first_chunk().map_or(0, |head| u32::from_be_bytes(field(head, 4)))
    }

    /// As it is on disk.
    pub(crate) fn to_disk(self, filter: &[u8]) -> [u8; HEADER_BYTES] {
        let mut bytes = self.to_wire();
        let seal = seal(&bytes[..SEAL_AT], filter);
        bytes[SEAL_AT..].copy_from_slice(&seal);
        bytes
    }

    /// Reads the header, and the filter behind it, from disk. `None`: it is none, it is damaged, or not all of it is there.
    pub(crate) fn from_disk(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (head, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
        let header = Self {
            entries: u16::from_be_bytes([head[2], head[3]]),
            records: u32::from_be_bytes(field(head, 4)),
            timestamp_ms: i64::from_be_bytes(field(head, 8)),
            first_offset: u64::from_be_bytes(field(head, 24)),
            crc32: u32::from_be_bytes(field(head, 32)),
            data_bytes: u32::from_be_bytes(field(head, 36)),
            trailer_bytes: u32::from_be_bytes(field(head, 40)),
            filter_bytes: head[44],
        };
        let filter = rest.get(..header.filter_bytes.into())?;
        let is_good = head[..2] == [MAGIC, OF_MESSAGES]
            && head[SEAL_AT..] == seal(&head[..SEAL_AT], filter)
            && header.first_offset.checked_add(header.records.into()).is_some();
        is_good.then_some((header, filter))
    }

    /// The offset behind its last message.
    #[must_use]
    pub fn next_offset(&self) -> u64 {
        self.first_offset + u64::from(self.records)
    }

    /// Whether the data of `chunk`, which starts with this header, has the header's checksum.
    pub(crate) fn matches(&self, chunk: &[u8]) -> bool {
        chunk
            .get(HEADER_BYTES + usize::from(self.filter_bytes)..)
            .is_some_and(|data| crc32fast::hash(data) == self.crc32)
    }

    /// Gives `chunk`, which starts with this header, a filter of another size. The values are unknown, so that filter matches all.
    pub(crate) fn with_filter_bytes(self, chunk: &[u8], filter_bytes: u8) -> (Self, Cow<'_, [u8]>) {
        if filter_bytes == self.filter_bytes {
            return (self, chunk.into());
        }
        let (header, filter) = (Self { filter_bytes, ..self }, vec![u8::MAX; filter_bytes.into()]);
        let data = &chunk[HEADER_BYTES + usize::from(self.filter_bytes)..];
        (header, [&header.to_disk(&filter)[..], &filter, data].concat().into())
    }

    /// Length of header, filter and data.
    pub(crate) fn chunk_bytes(&self) -> u64 {
        HEADER_BYTES as u64 + u64::from(self.filter_bytes) + u64::from(self.data_bytes)
    }
}

fn field<const N: usize>(head: &[u8; HEADER_BYTES], at: usize) -> [u8; N] {
    head[at..at + N].try_into().expect("fields are within the header")
}

fn seal(head: &[u8], filter: &[u8]) -> [u8; 3] {
    let mut crc = crc32fast::Hasher::new();
    crc.update(head);
    crc.update(filter);
    let [_, seal @ ..] = crc.finalize().to_be_bytes();
    seal
}

/// Several messages that their publisher put together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Batch<'a> {
    /// 0: none, 1: gzip, 2: snappy, 3: lz4, 4: zstd, up to 7 the publisher's own.
    pub compression: u8,
    /// Messages in it.
    pub records: u16,
    /// Length of the data without compression.
    pub uncompressed_bytes: u32,
    /// Messages, each behind its length of 32 bits; compressed as a whole.
    pub data: &'a [u8],
}

impl<'a> Batch<'a> {
    /// The messages; none if they are compressed.
    pub fn messages(&self) -> impl Iterator<Item = &'a [u8]> {
        let mut rest = if self.compression == 0 { self.data } else { &[] };
        std::iter::from_fn(move || take_message(&mut rest)).take(self.records.into())
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.push(IS_BATCH | (self.compression & 7) << 4);
        out.extend_from_slice(&self.records.to_be_bytes());
        out.extend_from_slice(&self.uncompressed_bytes.to_be_bytes());
        out.extend_from_slice(&length(self.data.len()));
        out.extend_from_slice(self.data);
    }
}

/// A message's length in front of it.
pub(crate) fn length(bytes: usize) -> [u8; LENGTH_BYTES] {
    u32::try_from(bytes).ok().filter(|bytes| bytes >> 31 == 0).expect("messages are smaller than 2 GiB").to_be_bytes()
}

fn take_message<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, after) = rest.split_first_chunk::<LENGTH_BYTES>()?;
    let (message, after) = after.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    *rest = after;
    Some(message)
}

/// An entry of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry<'a> {
    /// A message.
    Message(&'a [u8]),
    /// Several in one.
    Batch(Batch<'a>),
}

impl Entry<'_> {
    /// How many offsets it takes.
    #[must_use]
    pub fn records(&self) -> u32 {
        match self {
            Self::Message(_) => 1,
            Self::Batch(batch) => batch.records.into(),
        }
    }
}

/// The entries in the data of a chunk. Ends where the bytes are none.
#[derive(Clone, Debug)]
pub struct Entries<'a> {
    rest: &'a [u8],
}

impl<'a> Entries<'a> {
    /// Those in this data.
    #[must_use]
    pub fn new(data: &'a [u8]) -> Self {
        Self { rest: data }
    }

    /// What was not read yet, or could not be.
    #[must_use]
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = Entry<'a>;

    fn next(&mut self) -> Option<Entry<'a>> {
        let first = *self.rest.first()?;
        if first & IS_BATCH == 0 {
            return take_message(&mut self.rest).map(Entry::Message);
        }
        let (head, rest) = self.rest.split_first_chunk::<BATCH_HEAD_BYTES>()?;
        let &[_, r0, r1, u0, u1, u2, u3, l0, l1, l2, l3] = head;
        let (data, rest) = rest.split_at_checked(u32::from_be_bytes([l0, l1, l2, l3]) as usize)?;
        self.rest = rest;
        Some(Entry::Batch(Batch {
            compression: first >> 4 & 7,
            records: u16::from_be_bytes([r0, r1]),
            uncompressed_bytes: u32::from_be_bytes([u0, u1, u2, u3]),
            data,
        }))
    }
}

/// A piece of a chunk's data.
#[derive(Clone, Debug)]
enum Part {
    /// In the builder's own buffer.
    Own(Range<usize>),
    /// Where it came.
    Shared(Bytes),
}

/// A chunk in the making.
#[derive(Debug, Default)]
pub struct ChunkBuilder {
    own: Vec<u8>,
    parts: Vec<Part>,
    entries: usize,
    records: u32,
    pub(crate) data_bytes: usize,
    /// What messages say of themselves for filters; the empty one stands for those that say nothing.
    values: BTreeSet<Box<[u8]>>,
    /// The references of the named publishers whose messages it has.
    pub(crate) publishers: BTreeSet<Box<[u8]>>,
    /// The header and filter of a chunk from a backup. They are written unchanged.
    pub(crate) restored: Option<Box<(Header, Vec<u8>)>>,
}

impl ChunkBuilder {
    /// Whether nothing is in it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries == 0
    }

    /// Whether so many entries with so much data still go into it. One that is empty takes anything.
    #[must_use]
    pub fn has_room_for(&self, entries: usize, bytes: usize) -> bool {
        self.entries == 0 || (self.entries + entries <= MAX_ENTRIES && self.data_bytes + bytes <= FULL_BYTES)
    }

    /// Adds a message, which lies in these pieces.
    pub fn message(&mut self, pieces: &[&Bytes], filter_value: &[u8]) {
        let bytes = pieces.iter().map(|piece| piece.len()).sum();
        self.own(&length(bytes));
        for piece in pieces {
            if piece.len() < COPY_BELOW_BYTES {
                self.own(piece);
            } else {
                self.parts.push(Part::Shared((*piece).clone()));
            }
        }
        self.count(1, 1, LENGTH_BYTES + bytes, filter_value);
    }

    /// Adds entries that are encoded already.
    pub(crate) fn entries(&mut self, data: Bytes, entries: usize, records: u32) {
        self.entries += entries;
        self.records += records;
        self.data_bytes += data.len();
        self.parts.push(Part::Shared(data));
    }

    pub(crate) fn filter_value(&mut self, value: &[u8]) {
        if !self.values.contains(value) {
            self.values.insert(value.into());
        }
    }

    fn own(&mut self, bytes: &[u8]) {
        let start = self.own.len();
        self.own.extend_from_slice(bytes);
        match self.parts.last_mut() {
            Some(Part::Own(range)) => range.end = self.own.len(),
            _ => self.parts.push(Part::Own(start..self.own.len())),
        }
    }

    fn count(&mut self, entries: usize, records: u32, bytes: usize, filter_value: &[u8]) {
        self.entries += entries;
        self.records += records;
        self.data_bytes += bytes;
        self.filter_value(filter_value);
    }

    /// Messages in it.
    #[must_use]
    pub fn records(&self) -> u32 {
        self.records
    }

    /// The filter of this chunk, of this size; none if no message says anything of itself.
    pub(crate) fn filter(&self, bytes: u8) -> Vec<u8> {
        if let Some(restored) = &self.restored {
            return restored.1.clone();
        }
        filter::of_values(self.values.iter().map(AsRef::as_ref), bytes)
    }

    /// Its data so far, in pieces.
    pub fn data(&self) -> impl Iterator<Item = &[u8]> {
        self.parts.iter().map(|part| match part {
            Part::Own(range) => &self.own[range.clone()],
            Part::Shared(bytes) => bytes,
        })
    }

    pub(crate) fn header(&self, first_offset: u64, timestamp_ms: i64, filter: &[u8]) -> Header {
        if let Some(restored) = &self.restored {
            return restored.0;
        }
        let mut crc = crc32fast::Hasher::new();
        self.data().for_each(|part| crc.update(part));
        let trailer_bytes: usize = self.publishers.iter().map(|reference| TRAILER_ENTRY_BYTES + reference.len()).sum();
        Header {
            entries: u16::try_from(self.entries).expect("a builder that is full is not added to"),
            records: self.records,
            timestamp_ms,
            first_offset,
            crc32: crc.finalize(),
            data_bytes: u32::try_from(self.data_bytes).expect("entries of a log are smaller than 4 GiB"),
            trailer_bytes: u32::try_from(trailer_bytes).unwrap_or(u32::MAX),
            filter_bytes: u8::try_from(filter.len()).expect("filters have at most 255 bytes"),
        }
    }

    /// Header, filter and data, to be written.
    pub(crate) fn slices<'a>(&'a self, header: &'a [u8], filter: &'a [u8]) -> Vec<IoSlice<'a>> {
        [header, filter].into_iter().chain(self.data()).map(IoSlice::new).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_comes_back_and_a_changed_byte_is_found() {
        let header = Header {
            entries: 2,
            records: 7,
            timestamp_ms: 1_700_000_000_123,
            first_offset: 99,
            crc32: 5,
            data_bytes: 300,
            trailer_bytes: 15,
            filter_bytes: 3,
        };
        let bytes = [&header.to_disk(b"abc")[..], b"abc", b"data"].concat();
        assert_eq!(Header::from_disk(&bytes), Some((header, &b"abc"[..])));
        for at in 0..HEADER_BYTES + 3 {
            let mut bad = bytes.clone();
            bad[at] ^= 4;
            assert_eq!(Header::from_disk(&bad), None, "byte {at}");
        }
        assert_eq!(header.to_wire()[SEAL_AT..], [0; 3]);
    }

    #[test]
    fn entries_come_back_and_any_bytes_are_survived() {
        let batch = Batch { compression: 0, records: 2, uncompressed_bytes: 11, data: b"\0\0\0\x01a\0\0\0\x02bc" };
        let mut data = b"\0\0\0\x05hello".to_vec();
        batch.put(&mut data);
        let found: Vec<_> = Entries::new(&data).collect();
        assert_eq!(found, [Entry::Message(b"hello"), Entry::Batch(batch)]);
        assert_eq!(batch.messages().collect::<Vec<_>>(), [&b"a"[..], b"bc"]);
        for cut in 0..data.len() {
            assert!(Entries::new(&data[..cut]).count() < 2);
        }
    }
}
