//! What servers say.

use bytes::BytesMut;

use crate::code::Code;
use crate::frame::{Frame, Key};
use crate::read::{Malformed, Reader};
use crate::write::Writer;

/// The correlation number of what a server asks when it closes a connection, and of answers without one.
const NO_CORRELATION: u32 = 1;

/// A broker, and how clients find it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Endpoint {
    /// Its host.
    pub host: String,
    /// Its port.
    pub port: u16,
}

/// Where a stream is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place<'a> {
    /// The stream.
    pub stream: &'a str,
    /// Whether it is there.
    pub code: Code,
    /// Who takes its messages, as a number among the brokers that are named.
    pub leader: Option<u16>,
    /// Who else has it.
    pub replicas: Vec<u16>,
}

/// Writes an answer that has nothing but a code.
pub fn response(out: &mut BytesMut, key: Key, correlation: u32, code: Code) {
    Writer::response(out, key).u32(correlation).u16(code as u16).end(0);
}

/// Writes an answer with fields behind its code.
pub fn response_with(
    out: &mut BytesMut,
    key: Key,
    correlation: u32,
    code: Code,
    fields: impl FnOnce(Writer<'_>) -> Writer<'_>,
) {
    fields(Writer::response(out, key).u32(correlation).u16(code as u16)).end(0);
}

/// Writes where streams are.
pub fn metadata(out: &mut BytesMut, correlation: u32, brokers: &[Endpoint], places: &[Place<'_>]) {
    let writer = Writer::response(out, Key::Metadata).u32(correlation);
    let numbered = (0..).zip(brokers);
    let writer = writer.list(numbered, |w, (number, at)| w.u16(number).string(&at.host).u32(at.port.into()));
    writer.list(places, write_place).end(0);
}

fn write_place<'a>(writer: Writer<'a>, place: &Place<'_>) -> Writer<'a> {
    let writer = writer.string(place.stream).u16(place.code as u16).u16(place.leader.unwrap_or(u16::MAX));
    writer.list(&place.replicas, |writer, replica| writer.u16(*replica))
}

/// Writes that entries are safe.
pub fn confirm(out: &mut BytesMut, publisher: u8, ids: impl IntoIterator<Item = u64>) {
    Writer::command(out, Key::PublishConfirm, 1).u8(publisher).list(ids, Writer::u64).end(0);
}

/// Writes that entries are not stored.
pub fn publish_error(out: &mut BytesMut, publisher: u8, code: Code, ids: impl IntoIterator<Item = u64>) {
    let writer = Writer::command(out, Key::PublishError, 1).u8(publisher);
    writer.list(ids, |writer, id| writer.u64(id).u16(code as u16)).end(0);
}

/// Writes what comes in front of a chunk of so many bytes. With `committed`, the first offset of the last chunk that all can read, as version 2 has it.
pub fn deliver(out: &mut BytesMut, subscription: u8, committed: Option<u64>, chunk_bytes: usize) {
    match committed {
        None => Writer::command(out, Key::Deliver, 1).u8(subscription).end(chunk_bytes),
        Some(committed) => Writer::command(out, Key::Deliver, 2).u8(subscription).u64(committed).end(chunk_bytes),
    }
}

/// Writes that a credit had no effect.
pub fn credit_refused(out: &mut BytesMut, subscription: u8, code: Code) {
    Writer::response(out, Key::Credit).u16(code as u16).u8(subscription).end(0);
}

/// Writes that a stream is not where it was.
pub fn metadata_update(out: &mut BytesMut, stream: &str, code: Code) {
    Writer::command(out, Key::MetadataUpdate, 1).u16(code as u16).string(stream).end(0);
}

/// Writes what frames and heartbeats are to be like.
pub fn tune(out: &mut BytesMut, frame_max: u32, heartbeat_secs: u32) {
    Writer::command(out, Key::Tune, 1).u32(frame_max).u32(heartbeat_secs).end(0);
}

/// Writes that a single active consumer begins or ends to be the active one.
pub fn consumer_update(out: &mut BytesMut, correlation: u32, subscription: u8, is_active: bool) {
    Writer::command(out, Key::ConsumerUpdate, 1).u32(correlation).u8(subscription).u8(is_active.into()).end(0);
}

/// Writes that the server closes the connection.
pub fn close(out: &mut BytesMut, code: Code, reason: &str) {
    Writer::command(out, Key::Close, 1).u32(NO_CORRELATION).u16(code as u16).string(reason).end(0);
}

/// Writes that the server is there.
pub fn heartbeat(out: &mut BytesMut) {
    Writer::command(out, Key::Heartbeat, 1).end(0);
}

/// A frame of a server, as clients read it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer<'a> {
    /// An answer to a command.
    Response {
        /// Which command.
        key: Key,
        /// Its number.
        correlation: u32,
        /// What became of it. Answers to `metadata` have none: then it is done.
        code: Result<Code, u16>,
        /// What else there is to say.
        fields: Reader<'a>,
    },
    /// Entries are safe.
    Confirm {
        /// Whose.
        publisher: u8,
        /// Their numbers, of eight bytes each.
        ids: Ids<'a>,
    },
    /// Entries are not stored.
    PublishError {
        /// Whose.
        publisher: u8,
        /// The first of them.
        id: u64,
        /// Why.
        code: Result<Code, u16>,
    },
    /// A chunk.
    Deliver {
        /// For whom.
        subscription: u8,
        /// It, as [`crate::chunk::Chunk`] reads it.
        chunk: &'a [u8],
    },
    /// A credit had no effect.
    CreditRefused {
        /// Whose.
        subscription: u8,
        /// Why.
        code: Result<Code, u16>,
    },
    /// A stream is not where it was.
    MetadataUpdate {
        /// The stream.
        stream: &'a str,
    },
    /// What frames and heartbeats are to be like.
    Tune {
        /// Largest frame in bytes.
        frame_max: u32,
        /// In seconds.
        heartbeat_secs: u32,
    },
    /// A single active consumer begins or ends to be the active one. To be answered.
    ConsumerUpdate {
        /// The number for the answer.
        correlation: u32,
        /// Which one.
        subscription: u8,
        /// It is the active one now.
        is_active: bool,
    },
    /// The server closes the connection.
    Close {
        /// Why.
        code: Result<Code, u16>,
        /// In words.
        reason: &'a str,
    },
    /// The server is there.
    Heartbeat,
}

/// Numbers of entries, as they lie in the frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ids<'a>(Reader<'a>);

impl Iterator for Ids<'_> {
    type Item = u64;

    fn next(&mut self) -> Option<u64> {
        self.0.u64().ok()
    }
}

impl<'a> Answer<'a> {
    /// Reads what is in a frame.
    ///
    /// # Errors
    /// It is nothing that a server says, or not all there.
    pub fn decode(frame: &Frame<'a>) -> Result<Self, Malformed> {
        let mut r = Reader::new(frame.body);
        Ok(match (frame.key, frame.is_response) {
            (Key::PublishConfirm, false) => {
                let publisher = r.u8()?;
                r.u32()?;
                Self::Confirm { publisher, ids: Ids(r) }
            }
            (Key::PublishError, false) => {
                let publisher = r.u8()?;
                r.u32()?;
                Self::PublishError { publisher, id: r.u64()?, code: r.code()? }
            }
            (Key::Deliver, false) => {
                let subscription = r.u8()?;
                if frame.version > 1 {
                    r.u64()?;
                }
                Self::Deliver { subscription, chunk: r.rest() }
            }
            (Key::Credit, true) => {
                let code = r.code()?;
                Self::CreditRefused { subscription: r.u8()?, code }
            }
            (Key::MetadataUpdate, false) => {
                r.code()?.ok();
                Self::MetadataUpdate { stream: r.string()? }
            }
            (Key::Tune, _) => Self::Tune { frame_max: r.u32()?, heartbeat_secs: r.u32()? },
            (Key::ConsumerUpdate, false) => {
                Self::ConsumerUpdate { correlation: r.u32()?, subscription: r.u8()?, is_active: r.u8()? != 0 }
            }
            (Key::Close, false) => {
                r.u32()?;
                Self::Close { code: r.code()?, reason: r.string()? }
            }
            (Key::Heartbeat, false) => Self::Heartbeat,
            (Key::Metadata, true) => {
                Self::Response { key: frame.key, correlation: r.u32()?, code: Ok(Code::Ok), fields: r }
            }
            (key, true) => {
                let (correlation, code) = (r.u32()?, r.code()?);
                Self::Response { key, correlation, code, fields: r }
            }
            (_, false) => return Err(Malformed("unexpected command from a server")),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::FrameDecoder;

    fn read(out: &BytesMut) -> Vec<Answer<'_>> {
        let (mut rest, mut answers) = (&out[..], Vec::new());
        let decoder = FrameDecoder { frame_max: 0 };
        while let Some((frame, bytes)) = decoder.decode(rest).expect("no limit") {
            answers.push(Answer::decode(&Frame::decode(frame).expect("a frame")).expect("an answer"));
            rest = &rest[bytes..];
        }
        assert!(rest.is_empty());
        answers
    }

    #[test]
    fn clients_read_what_servers_write() {
        let mut out = BytesMut::new();
        response(&mut out, Key::Create, 7, Code::StreamExists);
        confirm(&mut out, 3, [5, 9]);
        publish_error(&mut out, 3, Code::PublisherDoesNotExist, [6]);
        credit_refused(&mut out, 2, Code::PreconditionFailed);
        metadata_update(&mut out, "s", Code::StreamNotAvailable);
        tune(&mut out, 1 << 20, 60);
        consumer_update(&mut out, 4, 1, true);
        close(&mut out, Code::FrameTooLarge, "frame too large");
        heartbeat(&mut out);
        deliver(&mut out, 1, Some(2), 5);
        out.extend_from_slice(b"chunk");
        deliver(&mut out, 1, None, 0);
        let answers = read(&out);
        let [created, confirmed, ..] = answers[..] else { panic!("{answers:?}") };
        assert!(matches!(
            created,
            Answer::Response { key: Key::Create, correlation: 7, code: Ok(Code::StreamExists), .. }
        ));
        let Answer::Confirm { publisher: 3, ids } = confirmed else { panic!("{confirmed:?}") };
        assert_eq!(ids.collect::<Vec<_>>(), [5, 9]);
        let expected = [
            Answer::PublishError { publisher: 3, id: 6, code: Ok(Code::PublisherDoesNotExist) },
            Answer::CreditRefused { subscription: 2, code: Ok(Code::PreconditionFailed) },
            Answer::MetadataUpdate { stream: "s" },
            Answer::Tune { frame_max: 1 << 20, heartbeat_secs: 60 },
            Answer::ConsumerUpdate { correlation: 4, subscription: 1, is_active: true },
            Answer::Close { code: Ok(Code::FrameTooLarge), reason: "frame too large" },
            Answer::Heartbeat,
            Answer::Deliver { subscription: 1, chunk: b"chunk" },
            Answer::Deliver { subscription: 1, chunk: b"" },
        ];
        assert_eq!(answers[2..], expected);
    }

    #[test]
    fn a_stream_that_is_missing_has_no_leader() {
        let mut out = BytesMut::new();
        let brokers = [Endpoint { host: "h".to_owned(), port: 5552 }];
        let missing = Place { stream: "x", code: Code::StreamDoesNotExist, leader: None, replicas: Vec::new() };
        metadata(
            &mut out,
            1,
            &brokers,
            &[Place { stream: "s", code: Code::Ok, leader: Some(0), replicas: vec![1] }, missing],
        );
        let expected = b"\0\0\0\x31\x80\x0f\0\x01\0\0\0\x01\0\0\0\x01\0\0\0\x01h\0\0\x15\xb0\0\0\0\x02\0\x01s\0\x01\0\0\0\0\0\x01\0\x01\0\x01x\0\x02\xff\xff\0\0\0\0";
        assert_eq!(out[..], expected[..]);
    }
}
