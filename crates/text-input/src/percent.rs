//! Percent-encoding (RFC 3986, section 2.1), with the strict checks that the `percent-encoding` crate omits.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

/// All ASCII characters except letters, digits and `-._~` (RFC 3986, section 2.3).
pub const RESERVED: AsciiSet = NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Encodes the characters of `set`, and all bytes that are not ASCII.
#[must_use]
pub fn encode(text: impl AsRef<[u8]>, set: &'static AsciiSet) -> String {
    percent_encode(text.as_ref(), set).to_string()
}

/// Whether two hexadecimal digits follow every `%`.
#[must_use]
pub fn is_well_formed(text: &str) -> bool {
    text.split('%').skip(1).all(|rest| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2)
}

/// Decodes text. Returns `None` if an escape is malformed or the result is not UTF-8.
#[must_use]
pub fn decode(text: &str) -> Option<Cow<'_, str>> {
    percent_decode_str(text).decode_utf8().ok().filter(|_| is_well_formed(text))
}

/// Decodes text. Keeps malformed escapes, and replaces invalid UTF-8 with U+FFFD.
#[must_use]
pub fn decode_lossy(text: &str) -> Cow<'_, str> {
    percent_decode_str(text).decode_utf8_lossy()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_text_decodes_to_the_original() {
        assert_eq!(encode("a/b c+%~ü", &RESERVED), "a%2Fb%20c%2B%25~%C3%BC");
        assert_eq!(decode("a%2fb%20c+%25~%C3%BC").as_deref(), Some("a/b c+%~ü"));
    }

    #[test]
    fn only_the_lossy_decoder_accepts_malformed_text() {
        for (text, lossy) in
            [("%", "%"), ("a%2", "a%2"), ("%zz", "%zz"), ("%+1", "%+1"), ("%%41", "%A"), ("%ff", "\u{fffd}")]
        {
            assert_eq!((decode(text), &*decode_lossy(text)), (None, lossy), "{text}");
        }
    }
}
