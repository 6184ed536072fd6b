//! Reads text that an operator supplies in a file or on standard input.
//!
//! Windows editors begin UTF-8 files with a byte order mark (BOM), and PowerShell redirects output as UTF-16. Every
//! reader of operator input uses this crate, so that a BOM never becomes part of a password, a key or a PEM header.
//!
//! | Input | Function |
//! |---|---|
//! | Text | [`read_file`], [`read`], [`decode`] |
//! | Text with comments in an unknown encoding, such as PEM | [`decode_lossy`] |
//! | Text or binary data, such as a secret or a CRL | [`read_bytes`], [`to_utf8`] |
//! | Parts of a URI | [`percent`] |

pub mod percent;

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

const BOM: char = '\u{feff}';
const UTF8_BOM: &[u8] = b"\xEF\xBB\xBF";

/// Reads a text file of at most `max_bytes`.
///
/// # Errors
/// The file cannot be opened, or [`read`] fails.
pub fn read_file(path: &Path, max_bytes: u64) -> io::Result<String> {
    read(File::open(path)?, max_bytes)
}

/// Reads text of at most `max_bytes` until the end of the input.
///
/// # Errors
/// [`read_bytes`] or [`decode`] fails.
pub fn read(input: impl Read, max_bytes: u64) -> io::Result<String> {
    decode(&read_bytes(input, max_bytes)?)
}

/// Reads at most `max_bytes` until the end of the input, without decoding them.
///
/// # Errors
/// The input cannot be read, or it is too long. It is never truncated.
pub fn read_bytes(input: impl Read, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(max_bytes.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max_bytes {
        return Err(io::Error::new(ErrorKind::FileTooLarge, format!("the input exceeds {max_bytes} bytes")));
    }
    Ok(bytes)
}

/// Decodes UTF-8, or UTF-16 with a BOM. Removes the BOM, and those that concatenation left at the start of a line.
///
/// # Errors
/// The input has another encoding. The error names the line.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let bytes = to_utf8(bytes);
    // UTF-16 without a BOM, and UTF-32, are often valid UTF-8 with NUL characters.
    let first_nul = bytes.iter().position(|byte| *byte == 0);
    let invalid_at = match (std::str::from_utf8(&bytes), first_nul) {
        (Ok(text), None) => return Ok(without_boms(text)),
        (Ok(_), Some(position)) => position,
        (Err(error), _) => error.valid_up_to(),
    };
    let line = bytes[..invalid_at].split(|byte| *byte == b'\n').count();
    Err(io::Error::new(ErrorKind::InvalidData, format!("line {line} is not valid UTF-8 text; save the input as UTF-8")))
}

/// Like [`decode`], but replaces invalid sequences with U+FFFD.
#[must_use]
pub fn decode_lossy(bytes: &[u8]) -> String {
    match utf16_units(bytes) {
        Some(units) => without_boms(&String::from_utf16_lossy(&units)),
        None => without_boms(&String::from_utf8_lossy(bytes)),
    }
}

/// Removes leading BOMs, and converts valid UTF-16 with a BOM to UTF-8. Returns other input unchanged.
#[must_use]
pub fn to_utf8(mut bytes: &[u8]) -> Cow<'_, [u8]> {
    let units = utf16_units(bytes).filter(|_| bytes.len().is_multiple_of(2));
    if let Some(text) = units.and_then(|units| String::from_utf16(&units).ok()) {
        return Cow::Owned(text.trim_start_matches(BOM).into());
    }
    // PowerShell can add a BOM to piped text that already has one.
    while let Some(rest) = bytes.strip_prefix(UTF8_BOM) {
        bytes = rest;
    }
    Cow::Borrowed(bytes)
}

/// The code units of input that starts with a UTF-16 BOM.
fn utf16_units(bytes: &[u8]) -> Option<Vec<u16>> {
    let unit: fn([u8; 2]) -> u16 = match bytes {
        [0xFF, 0xFE, ..] => u16::from_le_bytes,
        [0xFE, 0xFF, ..] => u16::from_be_bytes,
        _ => return None,
    };
    Some(bytes.as_chunks().0.iter().copied().map(unit).collect())
}

fn without_boms(text: &str) -> String {
    text.split_inclusive('\n').map(|line| line.trim_start_matches(BOM)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, order: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(order).collect()
    }

    #[test]
    fn every_encoding_with_a_bom_gives_the_same_text() {
        let (text, marked) = ("pässword 🐇\r\n", "\u{feff}pässword 🐇\r\n");
        let twice = format!("{BOM}{marked}");
        for bytes in
            [text.into(), marked.into(), twice.into(), utf16(marked, u16::to_le_bytes), utf16(marked, u16::to_be_bytes)]
        {
            assert_eq!(read(&bytes[..], 100).unwrap(), text, "{bytes:?}");
            assert_eq!(decode_lossy(&bytes), text, "{bytes:?}");
            assert_eq!(to_utf8(&bytes), text.as_bytes(), "{bytes:?}");
        }
    }

    #[test]
    fn concatenated_files_lose_each_bom() {
        let bytes = "\u{feff}one\n\u{feff}two\n".as_bytes();
        assert_eq!(decode(bytes).unwrap(), "one\ntwo\n");
        assert_eq!(decode_lossy(bytes), "one\ntwo\n");
    }

    #[test]
    fn other_encodings_are_refused_with_the_line() {
        let utf32 = "\u{feff}a".chars().flat_map(|character| u32::from(character).to_le_bytes()).collect();
        for (bytes, line) in [(b"a\np\xE4ss\n".to_vec(), 2), (utf16("secret", u16::to_le_bytes), 1), (utf32, 1)] {
            let error = decode(&bytes).unwrap_err().to_string();
            assert!(error.starts_with(&format!("line {line} is not valid UTF-8")), "{error}");
        }
    }

    #[test]
    fn binary_data_is_unchanged() {
        for bytes in [&b"\x30\x82\x00\xFF"[..], b"\xFF\xFEodd", b"\xFF\xFE\x00\xD8\x00\x00", b""] {
            assert_eq!(to_utf8(bytes), bytes);
        }
    }

    #[test]
    fn long_input_is_refused_and_not_truncated() {
        assert_eq!(read(&b"1234"[..], 4).unwrap(), "1234");
        assert_eq!(read(&b"12345"[..], 4).unwrap_err().kind(), ErrorKind::FileTooLarge);
    }
}
