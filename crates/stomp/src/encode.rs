//! Encodes the frames of the server.

use std::fmt::{Display, Write as _};

use bytes::{Buf as _, BufMut as _, BytesMut};
use memchr::memmem;

/// What follows a body. Like RabbitMQ, the server adds a line feed, which some clients expect.
pub const FRAME_END: &[u8] = b"\0\n";
/// The start of the last header line of a frame that has a body.
const CONTENT_LENGTH: &str = "content-length:";
/// The start of an [announcement](announce_frame). No frame starts with it.
const ANNOUNCEMENT: &str = "#";
/// A frame with a body up to this size is not announced, so that it is sent as a single WebSocket frame.
const MAX_UNANNOUNCED_BYTES: usize = 64 * 1024;

/// Writes one frame.
#[derive(Debug)]
#[must_use = "the frame is incomplete"]
pub struct FrameWriter<'a>(&'a mut BytesMut);

impl<'a> FrameWriter<'a> {
    /// Starts a frame.
    pub fn new(out: &'a mut BytesMut, command: &str) -> Self {
        out.put_slice(command.as_bytes());
        out.put_u8(b'\n');
        Self(out)
    }

    /// Writes an escaped header. A header is omitted if it contains NUL, which has no escape and would end the frame for
    /// many clients. An empty name is omitted because the grammar forbids it, and `content-length` because the writer adds its own.
    pub fn header(&mut self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        let (name, value) = (name.as_ref(), value.as_ref());
        if name.is_empty() || name.contains(&0) || value.contains(&0) || name == b"content-length" {
            return;
        }
        self.escaped(name);
        self.0.put_u8(b':');
        self.escaped(value);
        self.0.put_u8(b'\n');
    }

    /// Writes a header whose value needs no escapes, such as a number.
    pub fn plain_header(&mut self, name: &'static str, value: impl Display) {
        let _ = writeln!(self.0, "{name}:{value}");
    }

    /// Ends the headers. The caller appends the body and [`FRAME_END`].
    pub fn end_headers(self, body_length: usize) -> &'a mut BytesMut {
        if body_length > 0 {
            let _ = writeln!(self.0, "{CONTENT_LENGTH}{body_length}");
        }
        self.0.put_u8(b'\n');
        self.0
    }

    /// Ends the frame with a body.
    pub fn finish(self, body: &[u8]) {
        let out = self.end_headers(body.len());
        out.put_slice(body);
        out.put_slice(FRAME_END);
    }

    fn escaped(&mut self, mut text: &[u8]) {
        while let Some(index) = text.iter().position(|byte| matches!(byte, b':' | b'\\' | b'\n' | b'\r')) {
            self.0.put_slice(&text[..index]);
            self.0.put_slice(match text[index] {
                b':' => b"\\c",
                b'\\' => b"\\\\",
                b'\n' => b"\\n",
                _ => b"\\r",
            });
            text = &text[index + 1..];
        }
        self.0.put_slice(text);
    }
}

/// Inserts a line for the WebSocket encoder before a large frame, whose command and headers are `out[start..]`.
///
/// The line has the frame's length and whether it is valid UTF-8, so that the encoder can forward the frame without buffering all of it.
pub fn announce_frame(out: &mut BytesMut, start: usize, body: &[u8]) {
    if body.len() > MAX_UNANNOUNCED_BYTES {
        let head_bytes = out.len() - start;
        let is_text = str::from_utf8(&out[start..]).is_ok() && str::from_utf8(body).is_ok();
        let _ = writeln!(out, "{ANNOUNCEMENT}{} {is_text}", head_bytes + body.len() + FRAME_END.len());
        out[start..].rotate_left(head_bytes);
    }
}

/// Removes a complete [announcement](announce_frame) from the start of `output`, and returns its values.
pub fn take_announcement(output: &mut BytesMut) -> Option<(usize, bool)> {
    let rest = output.strip_prefix(ANNOUNCEMENT.as_bytes())?;
    let end = memchr::memchr(b'\n', rest)?;
    let (length, is_text) = str::from_utf8(&rest[..end]).ok()?.split_once(' ')?;
    let values = (length.parse().ok()?, is_text.parse().ok()?);
    output.advance(ANNOUNCEMENT.len() + end + 1);
    Some(values)
}

/// The length of the first frame or heartbeat in the output of [`FrameWriter`], or `None` if it is incomplete.
#[must_use]
pub fn server_frame_length(output: &[u8]) -> Option<usize> {
    if *output.first()? == b'\n' {
        return Some(1);
    }
    let head = &output[..memmem::find(output, b"\n\n")?];
    let last_line = head.rsplit(|byte| *byte == b'\n').next()?;
    let declared = last_line.strip_prefix(CONTENT_LENGTH.as_bytes());
    let body: usize = declared.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok()).unwrap_or(0);
    let length = (head.len() + 2 + FRAME_END.len()).checked_add(body)?;
    (length <= output.len()).then_some(length)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::decode::frame;

    #[test]
    fn headers_cannot_change_the_framing() {
        let mut out = BytesMut::new();
        let mut writer = FrameWriter::new(&mut out, "MESSAGE");
        writer.header("a:b", "\n\n\\\r");
        writer.header("nul", "\0ERROR");
        writer.header("content-length", "9");
        writer.header("", "unnamed");
        writer.finish(b"");
        assert_eq!(out, "MESSAGE\na\\cb:\\n\\n\\\\\\r\n\n\0\n");
    }

    proptest! {
        #[test]
        fn written_frames_are_delimited_and_decoded(name in "[a:\\\\\n]{1,4}", value in "[^\\x00]{0,8}", body: Vec<u8>) {
            let mut out = BytesMut::new();
            let mut writer = FrameWriter::new(&mut out, "SEND");
            writer.header(&name, &value);
            writer.finish(&body);
            let length = out.len();
            out.put_u8(b'\n');
            prop_assert_eq!(server_frame_length(&out), Some(length));
            prop_assert_eq!(server_frame_length(&out[..length - 1]), None);
            prop_assert_eq!(server_frame_length(&out[length..]), Some(1));
            let decoded = frame(&out);
            prop_assert_eq!((decoded.get(&name), decoded.body), (Some(&*value), &*body));
        }
    }
}
