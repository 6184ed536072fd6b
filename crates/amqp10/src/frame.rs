//! Frames (section 2.3 of the specification), and the eight bytes before the first of them.
//!
//! ```text
//! u32 size of all │ u8 offset of the body, in words of 4 bytes │ u8 kind │ u16 channel │ more header │ body: a performative, a payload
//! ```
//!
//! A frame without a body says that the peer is alive.

use bytes::{BufMut, BytesMut};

use crate::encode;
use crate::error::{Condition, Error};

/// Opens the layer in which a client logs in.
pub const SASL_HEADER: [u8; 8] = *b"AMQP\x03\x01\0\0";
/// Opens the connection behind it.
pub const AMQP_HEADER: [u8; 8] = *b"AMQP\0\x01\0\0";
/// Bytes of a frame's header.
pub const FRAME_HEADER_BYTES: usize = 8;
/// Every peer takes frames of this size.
pub const MIN_MAX_FRAME_SIZE: u32 = 512;
/// The least offset of the body: two words are the header itself.
const MIN_DATA_OFFSET: u8 = 2;

/// What a frame belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum FrameKind {
    /// The connection and its sessions.
    Amqp = 0,
    /// The login.
    Sasl = 1,
}

/// A frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The session, by the number that its sender gave it.
    pub channel: u16,
    /// Performative and payload. Empty: the peer is alive.
    pub body: &'a [u8],
}

/// Finds frames in a stream of bytes.
#[derive(Clone, Copy, Debug)]
pub struct FrameDecoder {
    /// Which frames are due.
    pub kind: FrameKind,
    /// Largest frame that is taken, in bytes.
    pub max_frame_size: u32,
}

impl FrameDecoder {
    /// The first frame and how many bytes it takes. `None`: it is not all there.
    ///
    /// # Errors
    /// [`Condition::FramingError`]: nobody knows where the next frame would begin.
    #[inline]
    pub fn decode<'a>(&self, data: &'a [u8]) -> Result<Option<(Frame<'a>, usize)>, Error> {
        let Some(&[s0, s1, s2, s3, offset, kind, c0, c1]) = data.first_chunk::<FRAME_HEADER_BYTES>() else {
            return Ok(None);
        };
        let size = u32::from_be_bytes([s0, s1, s2, s3]);
        let body = u32::from(offset) * 4;
        let refusal = if (size as usize) < FRAME_HEADER_BYTES {
            format!("frame size ({size} bytes) < minimum frame size ({FRAME_HEADER_BYTES} bytes)")
        } else if size > self.max_frame_size {
            format!("frame size ({size} bytes) > maximum frame size ({} bytes)", self.max_frame_size)
        } else if offset < MIN_DATA_OFFSET {
            format!("data offset ({offset}) < minimum data offset ({MIN_DATA_OFFSET})")
        } else if body > size {
            format!("data offset ({body} bytes) > frame size ({size} bytes)")
        } else if kind != self.kind as u8 {
            let (mode, expected) = (if self.kind == FrameKind::Sasl { "sasl" } else { "amqp" }, self.kind as u8);
            format!("unexpected frame type {kind} in {mode} mode (expected {expected})")
        } else {
            let size = size as usize;
            let frame = data.get(body as usize..size);
            return Ok(frame.map(|body| (Frame { channel: u16::from_be_bytes([c0, c1]), body }, size)));
        };
        Err(Error::new(Condition::FramingError, refusal))
    }

    /// How many bytes the frame at the front has, if that can be seen: so much room it needs.
    #[must_use]
    pub fn needed(&self, data: &[u8]) -> Option<usize> {
        let size = u32::from_be_bytes(*data.first_chunk()?);
        (size <= self.max_frame_size).then_some(size as usize)
    }
}

/// Appends a frame whose body `write` encodes.
pub fn frame(out: &mut BytesMut, kind: FrameKind, channel: u16, write: impl FnOnce(&mut BytesMut)) {
    let start = begin(out, kind, channel);
    write(out);
    end(out, start, 0);
}

/// Appends the header of a frame whose size is not known yet, and answers where it begins.
pub(crate) fn begin(out: &mut BytesMut, kind: FrameKind, channel: u16) -> usize {
    let start = out.len();
    out.put_slice(&[0, 0, 0, 0, MIN_DATA_OFFSET, kind as u8]);
    out.put_u16(channel);
    start
}

/// Says how long the frame is that begins at `start` and ends here, but for `more` bytes that follow from elsewhere.
pub(crate) fn end(out: &mut BytesMut, start: usize, more: usize) {
    let size = u32::try_from(out.len() - start + more).expect("frames are smaller than 4 GiB");
    out[start..start + 4].copy_from_slice(&size.to_be_bytes());
}

/// Appends a frame that says nothing but that this side is alive.
pub fn heartbeat(out: &mut BytesMut) {
    frame(out, FrameKind::Amqp, 0, |_| ());
}

/// Appends a frame of the connection or a session whose body is a performative with these fields.
pub fn performative(out: &mut BytesMut, channel: u16, descriptor: u64, write: impl FnOnce(&mut encode::Writer<'_>)) {
    frame(out, FrameKind::Amqp, channel, |out| encode::composite(out, descriptor, write));
}

#[cfg(test)]
mod tests {
    use super::*;

    const DECODER: FrameDecoder = FrameDecoder { kind: FrameKind::Amqp, max_frame_size: 131_072 };

    #[test]
    fn frames_are_found_whole_or_not_at_all() {
        let mut stream = BytesMut::new();
        frame(&mut stream, FrameKind::Amqp, 7, |out| out.put_slice(b"body"));
        heartbeat(&mut stream);
        for end in 0..12 {
            assert_eq!(DECODER.decode(&stream[..end]), Ok(None));
        }
        let (found, bytes) = DECODER.decode(&stream).expect("frames").expect("a whole one");
        assert_eq!((found, bytes), (Frame { channel: 7, body: b"body" }, 12));
        let (found, bytes) = DECODER.decode(&stream[bytes..]).expect("frames").expect("a whole one");
        assert_eq!((found.body, bytes), (&b""[..], 8));
        assert_eq!(DECODER.needed(&stream), Some(12));
    }

    #[test]
    fn more_header_than_needed_is_passed_over() {
        let (found, _) = DECODER.decode(b"\0\0\0\x0d\x03\0\0\0abcdX").expect("a frame").expect("a whole one");
        assert_eq!(found.body, b"X");
    }

    #[test]
    fn a_header_that_makes_no_sense_is_refused_before_anything_is_read() {
        for (header, text) in [
            (b"\0\0\0\x07\x02\0\0\0", "frame size (7 bytes) < minimum frame size (8 bytes)"),
            (b"\0\x02\0\x01\x02\0\0\0", "frame size (131073 bytes) > maximum frame size (131072 bytes)"),
            (b"\0\0\0\x0c\x01\0\0\0", "data offset (1) < minimum data offset (2)"),
            (b"\0\0\0\x08\x03\0\0\0", "data offset (12 bytes) > frame size (8 bytes)"),
            (b"\0\0\0\x08\x02\x01\0\0", "unexpected frame type 1 in amqp mode (expected 0)"),
        ] {
            let error = DECODER.decode(header).expect_err("refused");
            assert_eq!((error.condition, &*error.description), (Condition::FramingError, text));
        }
    }
}
