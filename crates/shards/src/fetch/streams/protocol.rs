//! The requests with which a node reads a stream that it does not store.
//!
//! They are `Fetch` requests, and need [`inboxes::FeatureLevel::PARTIAL_REPLICATION`]. All numbers are varints, and a string is its
//! length and its bytes. A request starts with the shard, a zero and its kind.
//!
//! | Kind | Request | Response after the byte 1 |
//! |---|---|---|
//! | 2, status | The number of streams, and their IDs | For each stream: first and next offset, first and last chunk (optional), segments, bytes |
//! | 3, read | Stream, offset, filter | The offset after the response, the stream's next offset, then chunks as first offset and string |
//! | 4, wait | Stream, offset | The stream's next offset, once it exceeds the offset or after a timeout |
//! | 5, position | Stream, position type (0 first, 1 last, 2 next, 3 offset, 4 timestamp), value | An optional number |
//! | 6, stored offset | Stream, reference | An optional number |
//! | 7, publishing ID | Stream, reference | An optional number |
//! | 8, chunk | Stream, position type, value, filter | An optional number |
//! | 12, read with headers | As kind 3, from [`inboxes::FeatureLevel::CHUNK_HEADERS`] | As kind 3; each string starts with the header that clients receive |
//!
//! A filter is 0 for none, or 1 plus `match_unfiltered`, then the number of values and the values. An optional number is 0, or 1 and the
//! number. An empty response means that the node cannot answer at present.

use bytes::Bytes;
use queue::QueueId;
use storage::varint;
use stream::{FilterSpec, OffsetSpec, Status};
use topology::ShardId;

use crate::fetch::protocol::put_all;

/// The most streams in a status request, which keeps it small enough not to delay other inter-node traffic.
pub(super) const MAX_STREAMS: usize = 4096;
/// The first byte of a response that is not empty.
pub(super) const ANSWERED: u8 = 1;

const STATUS: u64 = 2;
const READ: u64 = 3;
const WAIT: u64 = 4;
const POSITION: u64 = 5;
const STORED_OFFSET: u64 = 6;
const PUBLISHING_ID: u64 = 7;
const CHUNK: u64 = 8;
const READ_WITH_HEADERS: u64 = 12;

/// A number that only the stream's leader reports, because it must include everything that was confirmed before.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamLookup {
    /// The offset of a start position.
    Position(OffsetSpec),
    /// The first offset of the first chunk from a start position on that may match the filter.
    Chunk(OffsetSpec, Option<FilterSpec>),
    /// The offset that a consumer has stored under this reference.
    StoredOffset(String),
    /// The last publishing ID under this reference.
    PublishingId(String),
}

/// A request for the chunks of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamRead {
    /// The stream.
    pub stream: QueueId,
    /// The first wanted offset.
    pub offset: u64,
    /// Chunks that cannot match it are skipped.
    pub filter: Option<FilterSpec>,
    /// Each chunk starts with its header in the stream protocol's format. It needs [`inboxes::FeatureLevel::CHUNK_HEADERS`].
    pub with_headers: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    Status(Vec<QueueId>),
    Read(StreamRead),
    Wait { stream: QueueId, offset: u64 },
    Lookup(QueueId, StreamLookup),
}

/// The chunks that one read has returned.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FetchedChunks {
    /// The first offset and the entries of each chunk. The first chunk can start before the requested offset.
    pub chunks: Vec<(u64, Bytes)>,
    /// Where the next read starts.
    pub next_offset: u64,
    /// The offset of the stream's next message.
    pub end: u64,
}

fn put_string(out: &mut Vec<u8>, bytes: &[u8]) {
    varint::put(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

fn take_string<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length: usize = varint::take_as(input)?;
    input.split_off(..length)
}

pub(super) fn put_optional(out: &mut Vec<u8>, number: Option<u64>) {
    varint::put(out, number.is_some().into());
    put_all(out, number.as_slice());
}

/// The outer `None` means malformed input.
pub(super) fn take_optional(input: &mut &[u8]) -> Option<Option<u64>> {
    if varint::take(input)? == 0 { Some(None) } else { varint::take(input).map(Some) }
}

fn put_filter(out: &mut Vec<u8>, filter: Option<&FilterSpec>) {
    let Some(filter) = filter else { return out.push(0) };
    put_all(out, &[1 + u64::from(filter.match_unfiltered), filter.values.len() as u64]);
    filter.values.iter().for_each(|value| put_string(out, value));
}

/// The input bounds the number of values.
fn take_filter(input: &mut &[u8]) -> Option<Option<FilterSpec>> {
    let match_unfiltered = match varint::take(input)? {
        0 => return Some(None),
        kind => kind == 2,
    };
    let values = (0..varint::take(input)?).map(|_| take_string(input).map(<[u8]>::to_vec)).collect::<Option<_>>()?;
    Some(Some(FilterSpec { values, match_unfiltered }))
}

fn put_position(out: &mut Vec<u8>, position: OffsetSpec) {
    let fields = match position {
        OffsetSpec::First => [0, 0],
        OffsetSpec::Last => [1, 0],
        OffsetSpec::Next => [2, 0],
        OffsetSpec::Offset(offset) => [3, offset],
        OffsetSpec::Timestamp(ms) => [4, ms.cast_unsigned()],
    };
    put_all(out, &fields);
}

fn take_position(input: &mut &[u8]) -> Option<OffsetSpec> {
    Some(match (varint::take(input)?, varint::take(input)?) {
        (0, _) => OffsetSpec::First,
        (1, _) => OffsetSpec::Last,
        (2, _) => OffsetSpec::Next,
        (3, offset) => OffsetSpec::Offset(offset),
        (4, ms) => OffsetSpec::Timestamp(ms.cast_signed()),
        _ => return None,
    })
}

pub(super) fn put_status(out: &mut Vec<u8>, status: Status) {
    put_all(out, &[status.first_offset, status.next_offset]);
    put_optional(out, status.first_chunk);
    put_optional(out, status.last_chunk);
    put_all(out, &[status.segments, status.bytes]);
}

pub(super) fn take_status(input: &mut &[u8]) -> Option<Status> {
    let (first_offset, next_offset) = (varint::take(input)?, varint::take(input)?);
    Some(Status {
        first_offset,
        next_offset,
        messages: next_offset.checked_sub(first_offset)?,
        first_chunk: take_optional(input)?,
        last_chunk: take_optional(input)?,
        segments: varint::take(input)?,
        bytes: varint::take(input)?,
    })
}

impl Request {
    pub(super) fn encode(&self, shard: ShardId) -> Bytes {
        let out = &mut Vec::new();
        put_all(out, &[shard.0.into(), 0]);
        match self {
            Self::Status(streams) => {
                put_all(out, &[STATUS, streams.len() as u64]);
                streams.iter().for_each(|stream| varint::put(out, stream.0));
            }
            Self::Read(StreamRead { stream, offset, filter, with_headers }) => {
                put_all(out, &[if *with_headers { READ_WITH_HEADERS } else { READ }, stream.0, *offset]);
                put_filter(out, filter.as_ref());
            }
            Self::Wait { stream, offset } => put_all(out, &[WAIT, stream.0, *offset]),
            Self::Lookup(stream, StreamLookup::Position(position)) => {
                put_all(out, &[POSITION, stream.0]);
                put_position(out, *position);
            }
            Self::Lookup(stream, StreamLookup::Chunk(position, filter)) => {
                put_all(out, &[CHUNK, stream.0]);
                put_position(out, *position);
                put_filter(out, filter.as_ref());
            }
            Self::Lookup(stream, StreamLookup::StoredOffset(reference)) => {
                put_all(out, &[STORED_OFFSET, stream.0]);
                put_string(out, reference.as_bytes());
            }
            Self::Lookup(stream, StreamLookup::PublishingId(reference)) => {
                put_all(out, &[PUBLISHING_ID, stream.0]);
                put_string(out, reference.as_bytes());
            }
        }
        std::mem::take(out).into()
    }

    /// Returns `None` for the requests of replicas, which have other kinds.
    pub(crate) fn decode(mut bytes: &[u8]) -> Option<(ShardId, Self)> {
        let input = &mut bytes;
        let (shard, _index) = (ShardId(varint::take_as(input)?), varint::take(input)?);
        let (kind, first) = (varint::take(input)?, varint::take(input)?);
        let stream = QueueId(first);
        let reference = |input: &mut &[u8]| String::from_utf8(take_string(input)?.to_vec()).ok();
        let request = match kind {
            STATUS if first <= MAX_STREAMS as u64 => {
                Self::Status((0..first).map(|_| varint::take(input).map(QueueId)).collect::<Option<_>>()?)
            }
            READ | READ_WITH_HEADERS => Self::Read(StreamRead {
                stream,
                offset: varint::take(input)?,
                filter: take_filter(input)?,
                with_headers: kind == READ_WITH_HEADERS,
            }),
            WAIT => Self::Wait { stream, offset: varint::take(input)? },
            POSITION => Self::Lookup(stream, StreamLookup::Position(take_position(input)?)),
            CHUNK => Self::Lookup(stream, StreamLookup::Chunk(take_position(input)?, take_filter(input)?)),
            STORED_OFFSET => Self::Lookup(stream, StreamLookup::StoredOffset(reference(input)?)),
            PUBLISHING_ID => Self::Lookup(stream, StreamLookup::PublishingId(reference(input)?)),
            _ => return None,
        };
        input.is_empty().then_some((shard, request))
    }
}

impl FetchedChunks {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        put_all(out, &[self.next_offset, self.end]);
        for (offset, data) in &self.chunks {
            varint::put(out, *offset);
            put_string(out, data);
        }
    }

    /// Each chunk gets its own buffer, because a consumer counts its memory by chunk.
    pub(super) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let input = &mut bytes;
        let mut read = Self { next_offset: varint::take(input)?, end: varint::take(input)?, chunks: Vec::new() };
        while !input.is_empty() {
            read.chunks.push((varint::take(input)?, Bytes::copy_from_slice(take_string(input)?)));
        }
        Some(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_have_a_stable_encoding() {
        let (stream, filter) = (QueueId(7), FilterSpec { values: vec![b"e".to_vec()], match_unfiltered: true });
        let lookup = |lookup| Request::Lookup(stream, lookup);
        let read = |filter, with_headers| Request::Read(StreamRead { stream, offset: 5, filter, with_headers });
        let cases: [(Request, &[u8]); 8] = [
            (Request::Status(vec![stream, QueueId(8)]), &[3, 0, 2, 2, 7, 8]),
            (read(Some(filter), false), &[3, 0, 3, 7, 5, 2, 1, 1, b'e']),
            (read(None, true), &[3, 0, 12, 7, 5, 0]),
            (Request::Wait { stream, offset: 5 }, &[3, 0, 4, 7, 5]),
            (lookup(StreamLookup::Position(OffsetSpec::Timestamp(9))), &[3, 0, 5, 7, 4, 9]),
            (lookup(StreamLookup::Chunk(OffsetSpec::Last, None)), &[3, 0, 8, 7, 1, 0, 0]),
            (lookup(StreamLookup::StoredOffset("r".into())), &[3, 0, 6, 7, 1, b'r']),
            (lookup(StreamLookup::PublishingId("r".into())), &[3, 0, 7, 7, 1, b'r']),
        ];
        for (request, bytes) in cases {
            assert_eq!(request.encode(ShardId(3)), bytes);
            assert_eq!(Request::decode(bytes), Some((ShardId(3), request)));
            assert!((0..bytes.len()).all(|length| Request::decode(&bytes[..length]).is_none()));
        }
    }
}
