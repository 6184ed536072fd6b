//! What a consumer of a stream gets: chunks, for each of which it asks for another one.

use bytes::BytesMut;
use stream_protocol::answer::Answer;
use stream_protocol::chunk::Chunk;
use stream_protocol::publish::Entry;
use stream_protocol::read::{Pairs, Reader};
use stream_protocol::request::{Call, OffsetSpec, Request};
use stream_protocol::{Code, Key};

use super::entries::body_head;
use super::{NUMBER, in_words, malformed, next};
use crate::content::Complete;
use crate::error::Error;
use crate::message::Stamp;

/// What came for a subscription.
pub(crate) enum Came<'a> {
    /// It is there.
    Attached,
    /// A chunk.
    Chunk(Chunk<'a>),
}

/// The subscription of a consumer.
#[derive(Debug)]
pub(crate) struct Subscription {
    stream: String,
    from: OffsetSpec,
    /// Chunks that the broker may send at once.
    credit: u16,
    body_head: Vec<u8>,
    /// The offset that is due; `None` before the first chunk.
    due: Option<u64>,
}

impl Subscription {
    pub(crate) fn new(stream: &str, from: OffsetSpec, credit: u16) -> Self {
        Self { stream: stream.to_owned(), from, credit, body_head: body_head(), due: None }
    }

    /// Asks for the subscription.
    pub(crate) fn attach(&self, out: &mut BytesMut) {
        let (stream, offset, credit) = (&*self.stream, self.from, self.credit);
        let subscribe = Call::Subscribe { subscription: NUMBER, stream, offset, credit, properties: Pairs::default() };
        Request::Call(0, subscribe).encode(out);
    }

    /// What came next. For a chunk, another one is asked for.
    ///
    /// # Errors
    /// The broker refuses the subscription, or has ended it.
    pub(crate) fn next<'a>(
        &self,
        input: &'a [u8],
        consumed: &mut usize,
        out: &mut BytesMut,
    ) -> Result<Option<Came<'a>>, Error> {
        while let Some(said) = next(input, consumed)? {
            match said {
                Answer::Response { key: Key::Subscribe, code: Ok(Code::Ok), .. } => return Ok(Some(Came::Attached)),
                Answer::Response { key: Key::Subscribe, code, .. } => return Err(Error::Ended(in_words(code))),
                Answer::Deliver { chunk, .. } => {
                    Request::Credit { subscription: NUMBER, credit: 1 }.encode(out);
                    return Ok(Some(Came::Chunk(Chunk::decode(chunk).map_err(malformed)?)));
                }
                _ => {}
            }
        }
        Ok(None)
    }

    /// Calls `take` with the messages of a chunk that were asked for. Returns how many offsets were left out in front of it.
    ///
    /// # Errors
    /// It cannot be read, or begins before the end of the last one.
    pub(crate) fn messages(&mut self, chunk: &Chunk<'_>, mut take: impl FnMut(Complete)) -> Result<u64, Error> {
        let due = self.due.unwrap_or(chunk.first_offset);
        let left_out = chunk.first_offset.checked_sub(due).ok_or_else(|| {
            Error::Protocol(format!("expected a chunk at offset {due}, got offset {}", chunk.first_offset))
        })?;
        let first_wanted = match self.from {
            OffsetSpec::Offset(offset) => offset,
            _ => 0,
        };
        self.due = Some(chunk.first_offset.saturating_add(chunk.messages.into()));
        for entry in chunk.entries() {
            let (first, entry) = entry.map_err(malformed)?;
            let mut data = Reader::new(entry.data());
            for offset in (first..).take(entry.messages() as usize) {
                let message = self.message(&entry, &mut data).map_err(malformed)?;
                // A chunk comes whole, so there may be something before the offset.
                if offset >= first_wanted {
                    take(message);
                }
            }
        }
        Ok(left_out)
    }

    /// The next message of an entry.
    fn message(&self, entry: &Entry<'_>, data: &mut Reader<'_>) -> Result<Complete, stream_protocol::Malformed> {
        let message = match entry.batch {
            None => data.rest(),
            Some(batch) if batch.compression == 0 => data.data()?.unwrap_or_default(),
            // Nobody here compresses: it is of somebody else.
            Some(_) => return Ok(Complete { stamp: None, size: 0 }),
        };
        let body = message.strip_prefix(&*self.body_head).and_then(|rest| rest.get(4..));
        let stamp = body.and_then(|body| body.first_chunk()).map(Stamp::decode);
        Ok(Complete { stamp, size: body.unwrap_or(message).len() as u64 })
    }
}
