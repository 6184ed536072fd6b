//! The floor's inter-node protocol. One connection carries the log and the bytes of the follower's clients as numbered streams.

use bytes::{Buf as _, BufMut as _, BytesMut};

/// The stream of the log. A client's stream is its connection ID on the follower, where 0 is the inter-node connection.
pub(super) const LOG: usize = 0;
/// The kind, the stream and a number.
const HEADER_BYTES: usize = 1 + 4 + 8;

pub(super) enum Header {
    /// `length` bytes of a stream follow.
    Data { stream: usize, length: usize },
    /// The follower has synced this many bytes of the log.
    Synced(u64),
    /// A client has disconnected.
    Closed { stream: usize },
}

impl Header {
    pub(super) fn encode(&self, out: &mut BytesMut) {
        let (kind, stream, number) = match *self {
            Self::Data { stream, length } => (0, stream, length as u64),
            Self::Synced(position) => (1, LOG, position),
            Self::Closed { stream } => (2, stream, 0),
        };
        out.put_u8(kind);
        out.put_u32(stream as u32);
        out.put_u64(number);
    }
}

pub(super) enum Event<'a> {
    /// A piece of a frame's data. `is_last` marks the end of the frame.
    Data {
        stream: usize,
        bytes: &'a [u8],
        is_last: bool,
    },
    Synced(u64),
    Closed {
        stream: usize,
    },
}

/// Passes data on as it arrives, so that a large frame needs no buffer of its own.
#[derive(Default)]
pub(super) struct Decoder {
    stream: usize,
    remaining: usize,
}

impl Decoder {
    pub(super) fn next<'a>(&mut self, input: &mut &'a [u8]) -> Option<Event<'a>> {
        if self.remaining == 0 {
            let mut header = input.split_off(..HEADER_BYTES)?;
            match (header.get_u8(), header.get_u32() as usize, header.get_u64()) {
                (0, stream, length) => (self.stream, self.remaining) = (stream, length as usize),
                (1, _, position) => return Some(Event::Synced(position)),
                (_, stream, _) => return Some(Event::Closed { stream }),
            }
        }
        let bytes = input.split_off(..self.remaining.min(input.len())).filter(|bytes| !bytes.is_empty())?;
        self.remaining -= bytes.len();
        Some(Event::Data { stream: self.stream, bytes, is_last: self.remaining == 0 })
    }
}
