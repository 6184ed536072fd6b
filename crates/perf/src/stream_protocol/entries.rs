//! Frames of a publisher, each with as many messages as it is to have.

use std::ops::RangeInclusive;

use amqp10::encode::descriptor_of;
use amqp10::message::section;
use bytes::{BufMut as _, BytesMut};
use stream_protocol::Key;
use stream_protocol::answer::Answer;
use stream_protocol::write::Writer;

use super::{NUMBER, next};
use crate::error::Error;
use crate::message::{Filling, Stamp};

/// Bytes of a frame beside its entries: size, key, version, publisher, count.
const FRAME_BYTES: usize = 13;
/// Bytes of an entry beside its message: number and size.
const ENTRY_BYTES: usize = 12;
/// A type of AMQP 1.0: binary data with a length of four bytes.
const LONG_BINARY: u8 = 0xb0;

/// What stands in front of a body: streams have messages of AMQP 1.0, and this is one with nothing but data.
pub(super) fn body_head() -> Vec<u8> {
    let mut head = BytesMut::new();
    descriptor_of(&mut head, section::DATA);
    head.put_u8(LONG_BINARY);
    head.to_vec()
}

/// The messages of a publisher on their way into frames.
#[derive(Debug)]
pub(crate) struct Entries {
    head: Vec<u8>,
    filling: Filling,
    /// Messages in a frame.
    batch: u32,
    /// Bytes of entries for which there is room in a frame.
    max_bytes: usize,
    /// The frame that is begun, and its messages.
    entries: BytesMut,
    count: u32,
}

impl Entries {
    /// Frames of up to `batch` messages and `frame_max` bytes. `sizes` of bodies in bytes.
    ///
    /// # Errors
    /// No message fits into a frame.
    pub(crate) fn new(batch: u32, frame_max: u32, sizes: RangeInclusive<usize>, seed: u64) -> Result<Self, Error> {
        let (head, filling) = (body_head(), Filling::new(sizes, seed));
        let max_bytes = (frame_max as usize).saturating_sub(FRAME_BYTES);
        let entries = Self { head, filling, batch, max_bytes, entries: BytesMut::new(), count: 0 };
        if entries.largest() > max_bytes {
            return Err(Error::Ended(format!(
                "the messages exceed the broker's frame size limit of {frame_max} bytes"
            )));
        }
        Ok(entries)
    }

    /// Bytes of the largest entry.
    fn largest(&self) -> usize {
        ENTRY_BYTES + self.head.len() + 4 + self.filling.largest()
    }

    /// Messages in a frame.
    pub(crate) fn batch(&self) -> usize {
        self.batch as usize
    }

    /// Adds a message with this stamp, and says how large its body is, in bytes.
    #[inline]
    pub(crate) fn write(&mut self, out: &mut BytesMut, stamp: Stamp) -> usize {
        let body = self.filling.next(stamp);
        let size = body.len();
        self.entries.reserve(ENTRY_BYTES + self.head.len() + 4 + size);
        self.entries.put_u64(stamp.sequence);
        self.entries.put_u32((self.head.len() + 4 + size) as u32);
        self.entries.put_slice(&self.head);
        self.entries.put_u32(size as u32);
        self.entries.put_slice(body);
        self.count += 1;
        if self.count == self.batch || self.entries.len() + self.largest() > self.max_bytes {
            self.flush(out);
        }
        size
    }

    /// Ends the frame that is begun, if one is.
    pub(crate) fn flush(&mut self, out: &mut BytesMut) {
        if self.count > 0 {
            out.reserve(FRAME_BYTES + self.entries.len());
            Writer::command(out, Key::Publish, 1).u8(NUMBER).u32(self.count).raw(&self.entries).end(0);
            self.entries.clear();
            self.count = 0;
        }
    }

    /// Calls `confirm` with the number of each message that the broker confirms.
    ///
    /// # Errors
    /// The broker refuses one, or has ended the publisher; those of `confirm`.
    pub(crate) fn take_confirms(
        input: &[u8],
        consumed: &mut usize,
        mut confirm: impl FnMut(u64) -> Result<(), Error>,
    ) -> Result<(), Error> {
        while let Some(said) = next(input, consumed)? {
            if let Answer::Confirm { mut ids, .. } = said {
                ids.try_for_each(&mut confirm)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stream_protocol::request::Request;
    use stream_protocol::{Frame, FrameDecoder};

    #[test]
    fn frames_have_as_many_messages_as_asked_for_and_as_there_is_room_for() {
        for (batch, frame_max, expected) in [(4, 1 << 20, vec![4, 4, 2]), (100, 150, vec![3, 3, 3, 1])] {
            let mut entries = Entries::new(batch, frame_max, 16..=16, 1).expect("room");
            let mut out = BytesMut::new();
            (0..10).for_each(|sequence| {
                entries.write(&mut out, Stamp { run: 1, publisher: 2, sequence, sent_us: 3 });
            });
            entries.flush(&mut out);
            let (decoder, mut rest, mut counts, mut ids) =
                (FrameDecoder { frame_max }, &out[..], Vec::new(), Vec::new());
            while let Some((frame, bytes)) = decoder.decode(rest).expect("not too large") {
                let request = Request::decode(&Frame::decode(frame).expect("a frame")).expect("a request");
                let Request::Publish { publisher: NUMBER, entries } = request else { panic!("{request:?}") };
                let published: Vec<_> = entries.map(|one| one.expect("whole").id).collect();
                counts.push(published.len());
                ids.extend(published);
                rest = &rest[bytes..];
            }
            assert_eq!((counts, ids), (expected, (0..10).collect()));
        }
        assert!(Entries::new(1, 100, 16..=100, 1).is_err());
    }
}
