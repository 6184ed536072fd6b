//! Decodes the frames of a client.

use std::borrow::Cow;

use memchr::{memchr, memchr_iter};

use crate::frame::{Frame, Header};

/// The most distinct headers of a frame, as in RabbitMQ.
pub const MAX_HEADERS: usize = 100;
/// The most header lines, including repeated names. It bounds the search for duplicates.
const MAX_HEADER_LINES: usize = 1000;

/// Why input is not a frame. The connection cannot continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum DecodeError {
    #[error("the frame exceeds the limit of {0} bytes")]
    TooLarge(usize),
    #[error("the frame has more than {MAX_HEADERS} headers")]
    TooManyHeaders,
    #[error("the frame does not start with a command; a TLS client must use a TLS listener")]
    NoCommand,
    #[error("a header line has no colon")]
    NoColon,
    #[error("a header has an undefined escape sequence")]
    BadEscape,
    #[error("a header has a carriage return that is not escaped")]
    BareCarriageReturn,
    #[error("content-length is not a number")]
    BadContentLength,
    #[error("the body is not followed by a NUL byte")]
    Unterminated,
}

/// The number of leading bytes that are heartbeats or padding between frames.
#[must_use]
pub fn padding(input: &[u8]) -> usize {
    input.iter().take_while(|byte| matches!(byte, b'\n' | b'\r' | 0)).count()
}

/// Decodes frames. It remembers how far it has searched, so a frame that arrives in many reads is scanned once.
#[derive(Debug, Default)]
pub struct Decoder {
    /// The bytes of the current frame that have been searched.
    scanned: usize,
    /// The offset of the body and its declared length, once the headers are complete.
    body: Option<(usize, Option<usize>)>,
}

impl Decoder {
    /// Decodes the frame at the start of `input`, and returns it with its length. The caller skips the [`padding`]. After
    /// `None`, the next call must pass the same bytes and more.
    ///
    /// # Errors
    /// The frame is malformed or longer than `max_bytes`.
    pub fn decode<'a>(&mut self, input: &'a [u8], max_bytes: usize) -> Result<Option<(Frame<'a>, usize)>, DecodeError> {
        let input = &input[..input.len().min(max_bytes)];
        let incomplete = || if input.len() == max_bytes { Err(DecodeError::TooLarge(max_bytes)) } else { Ok(None) };
        if input.first().is_some_and(u8::is_ascii_control) {
            return Err(DecodeError::NoCommand);
        }
        let mut head = None;
        let (start, length) = match self.body {
            Some(body) => body,
            None => {
                let Some(start) = self.find_body(input) else { return incomplete() };
                *self.body.insert((start, content_length(head.insert(parse_head(&input[..start])?))?))
            }
        };
        let end = match length {
            Some(length) if start.saturating_add(length) >= max_bytes => return Err(DecodeError::TooLarge(max_bytes)),
            Some(length) => start + length,
            None => {
                let rest = input.get(self.scanned..).unwrap_or_default();
                self.scanned += memchr(0, rest).unwrap_or(rest.len());
                self.scanned
            }
        };
        match input.get(end) {
            None => return incomplete(),
            Some(0) => *self = Self::default(),
            Some(_) => return Err(DecodeError::Unterminated),
        }
        let head = head.map_or_else(|| parse_head(&input[..start]), Ok)?;
        Ok(Some((Frame { body: &input[start..end], ..head }, end + 1)))
    }

    /// The length of the incomplete frame, if its headers declare it.
    #[must_use]
    pub fn expected_length(&self) -> Option<usize> {
        let (start, length) = self.body?;
        Some(start.saturating_add(length?).saturating_add(1))
    }

    /// Returns the offset after the empty line that ends the headers.
    fn find_body(&mut self, input: &[u8]) -> Option<usize> {
        let mut line_ends = memchr_iter(b'\n', input.get(self.scanned..)?).map(|offset| self.scanned + offset);
        let found = line_ends.find(|&end| matches!(input[..end], [.., b'\n'] | [.., b'\n', b'\r'])).map(|end| end + 1);
        self.scanned = found.unwrap_or(input.len());
        found
    }
}

/// Only SEND has a body. Like RabbitMQ, the decoder ignores the header on other frames, where some clients set it wrongly.
fn content_length(frame: &Frame<'_>) -> Result<Option<usize>, DecodeError> {
    match &*frame.command {
        "SEND" => frame.integer("content-length").map_err(|_| DecodeError::BadContentLength),
        _ => Ok(None),
    }
}

fn parse_head(head: &[u8]) -> Result<Frame<'_>, DecodeError> {
    let mut lines = head.split(|byte| *byte == b'\n').map(|line| line.strip_suffix(b"\r").unwrap_or(line));
    let command = String::from_utf8_lossy(lines.next().unwrap_or_default());
    // The specification has no escapes in these frames, but RabbitMQ resolves them. Both kinds of client are accepted.
    let is_connect = matches!(&*command, "CONNECT" | "STOMP");
    let resolve = |text| unescape(text).or(is_connect.then_some(Cow::Borrowed(text))).ok_or(DecodeError::BadEscape);
    let mut headers: Vec<Header<'_>> = Vec::with_capacity(8);
    for (index, line) in lines.take_while(|line| !line.is_empty()).enumerate() {
        if line.contains(&b'\r') {
            return Err(DecodeError::BareCarriageReturn);
        }
        let colon = memchr(b':', line).ok_or(DecodeError::NoColon)?;
        let ((name, _), (value, binary)) = (text(resolve(&line[..colon])?), text(resolve(&line[colon + 1..])?));
        if headers.iter().all(|header| header.name != name) {
            headers.push(Header { name, value, binary });
        }
        if headers.len() > MAX_HEADERS || index >= MAX_HEADER_LINES {
            return Err(DecodeError::TooManyHeaders);
        }
    }
    Ok(Frame { command, headers, body: &[] })
}

/// Converts bytes to text. Also returns the bytes if they are not UTF-8.
fn text(bytes: Cow<'_, [u8]>) -> (Cow<'_, str>, Option<Vec<u8>>) {
    if let Cow::Borrowed(bytes) = bytes
        && let Ok(text) = str::from_utf8(bytes)
    {
        return (text.into(), None);
    }
    match String::from_utf8(bytes.into_owned()) {
        Ok(text) => (text.into(), None),
        Err(error) => (String::from_utf8_lossy(error.as_bytes()).into_owned().into(), Some(error.into_bytes())),
    }
}

/// Returns `None` for an undefined escape sequence.
fn unescape(text: &[u8]) -> Option<Cow<'_, [u8]>> {
    if !text.contains(&b'\\') {
        return Some(text.into());
    }
    let (mut plain, mut bytes) = (Vec::with_capacity(text.len()), text.iter());
    while let Some(&byte) = bytes.next() {
        plain.push(match byte {
            b'\\' => match bytes.next()? {
                b'n' => b'\n',
                b'r' => b'\r',
                b'c' => b':',
                b'\\' => b'\\',
                _ => return None,
            },
            byte => byte,
        });
    }
    Some(plain.into())
}

/// Decodes one complete frame.
#[cfg(test)]
pub(crate) fn frame(input: &(impl AsRef<[u8]> + ?Sized)) -> Frame<'_> {
    Decoder::default().decode(input.as_ref(), usize::MAX).expect("valid").expect("complete").0
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn error(input: &[u8], max_bytes: usize) -> Option<DecodeError> {
        Decoder::default().decode(input, max_bytes).err()
    }

    #[test]
    fn headers_are_unescaped_and_the_first_occurrence_counts() {
        let frame = frame(b"SEND\r\na\\cb:1\\n2\\\\\\r\r\nk:x:y\nk:z\nraw:\xff\nempty:\n\r\nbody\0");
        assert_eq!((&*frame.command, frame.body), ("SEND", &b"body"[..]));
        assert_eq!([frame.get("a:b"), frame.get("k"), frame.get("empty")], [Some("1\n2\\\r"), Some("x:y"), Some("")]);
        assert_eq!((frame.headers.len(), frame.headers[2].bytes()), (4, &b"\xff"[..]));
    }

    #[test]
    fn connect_keeps_a_backslash_that_is_no_escape() {
        let frame = frame("CONNECT\nlogin:DOMAIN\\user\npasscode:a\\cb\n\n\0");
        assert_eq!([frame.get("login"), frame.get("passcode")], [Some("DOMAIN\\user"), Some("a:b")]);
    }

    #[test]
    fn content_length_allows_nul_in_the_body() {
        assert_eq!(frame("SEND\ncontent-length:3\n\na\0b\0").body, b"a\0b");
        assert_eq!(frame("ACK\ncontent-length:3\n\n\0").body, b"");
    }

    #[test]
    fn malformed_frames_are_errors() {
        for (input, expected) in [
            (&b"\x16\x03\x01"[..], DecodeError::NoCommand),
            (b"SEND\nname\n\n\0", DecodeError::NoColon),
            (b"SEND\nk:a\\t\n\n\0", DecodeError::BadEscape),
            (b"SEND\nk:a\\\n\n\0", DecodeError::BadEscape),
            (b"SEND\nk:a\rb\n\n\0", DecodeError::BareCarriageReturn),
            (b"SEND\ncontent-length:-1\n\n\0", DecodeError::BadContentLength),
            (b"SEND\ncontent-length:1\n\nab\0", DecodeError::Unterminated),
        ] {
            assert_eq!(error(input, 100), Some(expected), "{}", input.escape_ascii());
        }
    }

    #[test]
    fn limits_apply_before_the_frame_is_complete() {
        assert_eq!(error(b"SEND\n\nabc\0", 10), None);
        for input in [&b"SEND\n\nabcd"[..], b"SENDSENDSEND"] {
            assert_eq!(error(input, 10), Some(DecodeError::TooLarge(10)));
        }
        let huge = format!("SEND\ncontent-length:{}\n\n", usize::MAX);
        assert_eq!(error(huge.as_bytes(), 100), Some(DecodeError::TooLarge(100)));
        let with = |count: usize| format!("SEND\n{}\n\0", (0..count).map(|n| format!("{n}:\n")).collect::<String>());
        assert_eq!(error(with(MAX_HEADERS).as_bytes(), 9999), None);
        assert_eq!(error(with(MAX_HEADERS + 1).as_bytes(), 9999), Some(DecodeError::TooManyHeaders));
    }

    proptest! {
        #[test]
        fn the_result_does_not_depend_on_read_boundaries(
            input in "SEND(\r?\n(k|content-length):[0-3a\\\\n]{0,2}){0,3}\r?\n\r?\n[a\n\\x00]{0,6}",
            step in 1usize..9,
        ) {
            let (input, mut decoder) = (input.as_bytes(), Decoder::default());
            let ends = (0..input.len()).step_by(step).chain([input.len()]);
            let piecewise = ends.map(|end| decoder.decode(&input[..end], 60)).find(|result| *result != Ok(None));
            prop_assert_eq!(piecewise.unwrap_or(Ok(None)), Decoder::default().decode(input, 60));
        }
    }
}
