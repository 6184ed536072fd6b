//! Codec helpers for clients.

use bytes::BytesMut;

use crate::answer::Answer;
use crate::frame::{Frame, SIZE_BYTES};
use crate::read::Malformed;
use crate::write::Writer;

/// Decodes a frame from a server.
///
/// # Errors
/// The frame is malformed.
pub fn answer(frame: &[u8]) -> Result<Answer<'_>, Malformed> {
    Answer::decode(&Frame::decode(frame)?)
}

/// Encodes key-value pairs for [`crate::Reader::pairs`].
#[must_use]
pub fn pairs_of(pairs: &[(&str, &str)]) -> BytesMut {
    body(|writer| writer.pairs(pairs.iter().copied()))
}

/// Encodes fields without a frame header.
pub fn body(write: impl FnOnce(Writer<'_>) -> Writer<'_>) -> BytesMut {
    let mut out = BytesMut::new();
    write(Writer::command(&mut out, crate::Key::Heartbeat, 1)).end(0);
    out.split_off(SIZE_BYTES + 4)
}
