//! The requests with which a replica fetches queue messages and stream chunks. `docs/formats.md` specifies the layout.

use bytes::Bytes;
use durable::shared_copy::{BodyId, Identity, Origin};
use durable::stored::{Span, is_valid_record};
use queue::QueueId;
use storage::{FileId, Location, NewMessage, QueueKey, varint};
use stream::Supply;
use topology::ShardId;

/// The most spans in a request. It bounds the time for which a request holds a replica's lock.
pub(crate) const MAX_SPANS: usize = 1024;

const MESSAGES: u64 = 0;
const CHUNKS: u64 = 1;
/// The kinds in between are in `streams/protocol.rs`.
const IDENTITIES: u64 = 9;
const LOSS_RECORD: u64 = 10;
const KEPT_FILES: u64 = 11;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) shard_id: ShardId,
    /// The requester's state includes the log up to this entry.
    pub(crate) index: u64,
    pub(crate) wanted: Wanted,
    /// The epoch of that state. A replica of another epoch has other messages under the same numbers.
    pub(crate) epoch: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Wanted {
    Messages(Vec<Span>),
    Chunks {
        stream: QueueId,
        offset: u64,
    },
    /// It requires `FeatureLevel::SHARED_FETCH`.
    Identities(Vec<Span>),
    /// Only earlier releases send it. The responder needs no replica.
    LossRecord,
    /// Whether a repair at startup has kept files of the shard that no catch-up has verified yet. An earlier release does not answer.
    KeptFiles,
}

/// An empty response means that the replica cannot answer at present.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Response {
    /// The replica has applied the requested entry, so whatever it lacks was removed. Otherwise it is catching up itself.
    pub(crate) is_current: bool,
    pub(crate) data: Data,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Data {
    Messages {
        /// The response covers the requested spans up to here. `None`: it covers all of them.
        rest: Option<(QueueId, u64)>,
        /// Live messages that are corrupt on this replica.
        unreadable: Vec<Span>,
        messages: Vec<NewMessage>,
    },
    Chunks(Supply),
    Identities {
        /// As for messages.
        rest: Option<(QueueId, u64)>,
        /// The responder. It is encoded once, and replaces the origin of each decoded identity.
        origin: Origin,
        /// In order. An omitted message can still be live.
        identities: Vec<Identity>,
    },
    /// Whether the responder has ever given up corrupt messages, in any shard.
    HasLossRecord(bool),
    /// The answer to [`Wanted::KeptFiles`] if the responder has such files. Otherwise it does not answer.
    HasKeptFiles,
}

pub(super) fn put_all(out: &mut Vec<u8>, numbers: &[u64]) {
    numbers.iter().for_each(|number| varint::put(out, *number));
}

fn put_spans(out: &mut Vec<u8>, spans: &[Span]) {
    varint::put(out, spans.len() as u64);
    spans.iter().for_each(|span| put_all(out, &[span.queue.0, span.first, span.end - span.first]));
}

/// Accepts only sorted, disjoint spans. The input bounds their number.
fn take_spans(input: &mut &[u8]) -> Option<Vec<Span>> {
    let mut spans: Vec<Span> = Vec::new();
    for _ in 0..varint::take(input)? {
        let (queue, first) = (QueueId(varint::take(input)?), varint::take(input)?);
        let end = first.checked_add(varint::take(input)?).filter(|end| *end > first)?;
        if spans.last().is_some_and(|last| (last.queue, last.end) > (queue, first)) {
            return None;
        }
        spans.push(Span { queue, first, end });
    }
    Some(spans)
}

impl Request {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        put_all(&mut out, &[self.shard_id.0.into(), self.index]);
        match &self.wanted {
            Wanted::Messages(spans) => {
                varint::put(&mut out, MESSAGES);
                put_spans(&mut out, spans);
            }
            Wanted::Chunks { stream, offset } => put_all(&mut out, &[CHUNKS, stream.0, *offset]),
            Wanted::Identities(spans) => {
                varint::put(&mut out, IDENTITIES);
                put_spans(&mut out, spans);
            }
            Wanted::LossRecord => varint::put(&mut out, LOSS_RECORD),
            Wanted::KeptFiles => varint::put(&mut out, KEPT_FILES),
        }
        if self.epoch > 0 {
            varint::put(&mut out, self.epoch);
        }
        out.into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let input = &mut &*bytes;
        let (shard_id, index) = (ShardId(varint::take_as(input)?), varint::take(input)?);
        let wanted = match varint::take(input)? {
            MESSAGES => Wanted::Messages(take_spans(input).filter(|spans| spans.len() <= MAX_SPANS)?),
            IDENTITIES => Wanted::Identities(take_spans(input).filter(|spans| spans.len() <= MAX_SPANS)?),
            LOSS_RECORD => Wanted::LossRecord,
            KEPT_FILES => Wanted::KeptFiles,
            CHUNKS => Wanted::Chunks { stream: QueueId(varint::take(input)?), offset: varint::take(input)? },
            _ => return None,
        };
        let epoch = if input.is_empty() { 0 } else { varint::take(input)? };
        input.is_empty().then_some(Self { shard_id, index, wanted, epoch })
    }
}

impl Response {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = vec![u8::from(self.is_current)];
        match &self.data {
            Data::Messages { rest, unreadable, messages } => {
                match rest {
                    None => out.push(0),
                    Some((queue, sequence)) => put_all(&mut out, &[1, queue.0, *sequence]),
                }
                put_spans(&mut out, unreadable);
                for message in messages {
                    put_all(&mut out, &[message.queue.0, message.sequence, message.body.len() as u64]);
                    out.extend_from_slice(&message.body);
                }
            }
            Data::Chunks(Supply::Chunks { bytes, starts_segment }) => {
                out.push(2 + u8::from(*starts_segment));
                out.extend_from_slice(bytes);
            }
            Data::Chunks(Supply::Expired(offset)) => put_all(&mut out, &[4, *offset]),
            Data::Chunks(Supply::Corrupt(offset)) => put_all(&mut out, &[5, *offset]),
            Data::Chunks(Supply::Unavailable) => out.push(6),
            Data::Identities { rest, origin, identities } => {
                match rest {
                    None => out.push(7),
                    Some((queue, sequence)) => put_all(&mut out, &[8, queue.0, *sequence]),
                }
                put_all(&mut out, &[origin.member, origin.incarnation]);
                put_identities(&mut out, identities);
            }
            Data::HasLossRecord(has_record) => out.push(9 + u8::from(*has_record)),
            Data::HasKeptFiles => out.push(11),
        }
        out.into()
    }

    pub(crate) fn decode(bytes: &Bytes) -> Option<Self> {
        let (&[is_current @ (0 | 1), kind], mut input) = bytes.split_first_chunk()? else { return None };
        let input = &mut input;
        let data = match kind {
            0 | 1 => {
                let rest = if kind == 1 { Some((QueueId(varint::take(input)?), varint::take(input)?)) } else { None };
                Data::Messages { rest, unreadable: take_spans(input)?, messages: take_messages(input, bytes)? }
            }
            2 | 3 => Data::Chunks(Supply::Chunks { bytes: input.to_vec(), starts_segment: kind == 3 }),
            4 => Data::Chunks(Supply::Expired(varint::take(input)?)),
            5 => Data::Chunks(Supply::Corrupt(varint::take(input)?)),
            6 => Data::Chunks(Supply::Unavailable),
            7 | 8 => {
                let rest = if kind == 8 { Some((QueueId(varint::take(input)?), varint::take(input)?)) } else { None };
                let member = varint::take(input).filter(|member| *member != Origin::default().member)?;
                let origin = Origin { member, incarnation: varint::take(input)? };
                Data::Identities { rest, origin, identities: take_identities(input, origin)? }
            }
            9 | 10 => Data::HasLossRecord(kind == 10),
            11 => Data::HasKeptFiles,
            _ => return None,
        };
        Some(Self { is_current: is_current == 1, data })
    }
}

/// Each number is XORed with the same number of the previous identity, so most take one byte.
fn put_identities(out: &mut Vec<u8>, identities: &[Identity]) {
    let mut previous = [0_u64; 6];
    for &Identity { queue, sequence, body } in identities {
        let Location { file, offset, length } = body.location;
        let numbers = [queue.0, sequence, file.to_raw(), offset.into(), length.into(), body.enqueued_at_ms];
        numbers.iter().zip(previous).for_each(|(number, previous)| varint::put(out, number ^ previous));
        previous = numbers;
    }
}

/// Accepts only identities in ascending order.
fn take_identities(input: &mut &[u8], origin: Origin) -> Option<Vec<Identity>> {
    let (mut identities, mut numbers) = (Vec::<Identity>::new(), [0_u64; 6]);
    while !input.is_empty() {
        for number in &mut numbers {
            *number ^= varint::take(input)?;
        }
        let [queue, sequence, file, offset, length, enqueued_at_ms] = numbers;
        let (offset, length) = (u32::try_from(offset).ok()?, u32::try_from(length).ok()?);
        let is_sorted = identities.last().is_none_or(|last| (last.queue.0, last.sequence) < (queue, sequence));
        if !is_sorted || sequence == u64::MAX {
            return None;
        }
        let location = Location { file: FileId::from_raw(file), offset, length };
        identities.push(Identity {
            queue: QueueId(queue),
            sequence,
            body: BodyId { origin, location, enqueued_at_ms },
        });
    }
    Some(identities)
}

/// Accepts only well-formed messages in ascending order.
fn take_messages(input: &mut &[u8], whole: &Bytes) -> Option<Vec<NewMessage>> {
    let mut messages: Vec<NewMessage> = Vec::new();
    while !input.is_empty() {
        let (queue, sequence) = (QueueKey(varint::take(input)?), varint::take(input)?);
        let length = varint::take_as(input)?;
        let (body, rest) = input.split_at_checked(length)?;
        *input = rest;
        let body = whole.slice_ref(body);
        let is_sorted = messages.last().is_none_or(|last| (last.queue, last.sequence) < (queue, sequence));
        if !is_sorted || sequence == u64::MAX || !is_valid_record(&body) {
            return None;
        }
        messages.push(NewMessage { queue, sequence, body, starts_run: false });
    }
    Some(messages)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SPAN: Span = Span { queue: QueueId(7), first: 300, end: 302 };
    /// A head without a time, an empty envelope, empty properties and a body.
    const RECORD: &[u8] = b"\x02\0\x02\0\0\0\0\0\0\0hi";

    fn message(sequence: u64) -> NewMessage {
        NewMessage { queue: QueueKey(7), sequence, body: Bytes::from_static(RECORD), starts_run: false }
    }

    fn response(messages: Vec<NewMessage>) -> Response {
        let data = Data::Messages { rest: Some((QueueId(7), 9)), unreadable: vec![SPAN], messages };
        Response { is_current: true, data }
    }

    #[test]
    fn requests_have_a_stable_encoding() {
        let cases: [(Wanted, &[u8]); 3] = [
            (Wanted::Identities(vec![SPAN]), &[3, 9, 9, 1, 7, 0xAC, 2, 2]),
            (Wanted::Messages(vec![SPAN]), &[3, 9, 0, 1, 7, 0xAC, 2, 2]),
            (Wanted::Chunks { stream: QueueId(7), offset: 5 }, &[3, 9, 1, 7, 5]),
        ];
        for (wanted, bytes) in cases {
            let request = Request { shard_id: ShardId(3), index: 9, wanted, epoch: 0 };
            assert_eq!(request.encode(), bytes);
            let recovered = Request { epoch: 2, ..request.clone() };
            assert_eq!(recovered.encode(), [bytes, &[2]].concat());
            assert_eq!(Request::decode(&recovered.encode()), Some(recovered));
            assert_eq!(Request::decode(bytes), Some(request));
            assert!((0..bytes.len()).all(|length| Request::decode(&bytes[..length]).is_none()));
        }
    }

    #[test]
    fn responses_have_a_stable_encoding() {
        let chunks = |supply| Response { is_current: false, data: Data::Chunks(supply) };
        let origin = Origin { member: 2, incarnation: 3 };
        let location = Location { file: FileId::from_raw(5), offset: 88, length: 12 };
        let body = BodyId { origin, location, enqueued_at_ms: 9 };
        let identities = [6, 7].map(|queue| Identity { queue: QueueId(queue), sequence: 4, body }).to_vec();
        let data = Data::Identities { rest: Some((QueueId(7), 5)), origin, identities };
        let cases = [
            (Response { is_current: true, data }, vec![1, 8, 7, 5, 2, 3, 6, 4, 5, 88, 12, 9, 1, 0, 0, 0, 0, 0]),
            (response(vec![message(4)]), [&[1, 1, 7, 9, 1, 7, 0xAC, 2, 2, 7, 4, 12], RECORD].concat()),
            (chunks(Supply::Chunks { bytes: vec![8, 8], starts_segment: true }), vec![0, 3, 8, 8]),
            (chunks(Supply::Expired(9)), vec![0, 4, 9]),
            (chunks(Supply::Corrupt(9)), vec![0, 5, 9]),
            (chunks(Supply::Unavailable), vec![0, 6]),
        ];
        for (response, bytes) in cases {
            assert_eq!(response.encode(), bytes);
            assert_eq!(Response::decode(&bytes.into()), Some(response));
        }
    }

    #[test]
    fn unsorted_and_malformed_messages_are_rejected() {
        let malformed = NewMessage { body: Bytes::from_static(&RECORD[..8]), ..message(4) };
        for messages in [vec![message(4), message(4)], vec![message(5), message(4)], vec![malformed]] {
            assert_eq!(Response::decode(&response(messages).encode()), None);
        }
        assert_eq!(Response::decode(&Bytes::new()), None);
    }
}
