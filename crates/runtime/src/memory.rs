//! How much memory the node may use and how much it uses: the figures behind the memory alarm.

use std::sync::OnceLock;

pub use platform::{mapped_bytes, resident_bytes, total_memory_bytes as total_bytes};

static PURGE: OnceLock<fn()> = OnceLock::new();

/// Registers the function that makes the program's allocator return its free pages to the system. The first call applies.
pub fn set_allocator_purge(purge: fn()) {
    PURGE.get_or_init(|| purge);
}

/// Makes the allocator return its free pages to the system, if the program has registered how.
pub fn purge_allocator() {
    if let Some(purge) = PURGE.get() {
        purge();
    }
}

/// How much memory may be in use before publishers are blocked.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Watermark {
    /// A fraction of the total memory.
    Relative(f64),
    /// A number of bytes.
    Absolute(u64),
}

impl Default for Watermark {
    /// 60 %: the broker shares the machine with the page cache that its log needs.
    fn default() -> Self {
        Self::Relative(0.6)
    }
}

impl Watermark {
    /// The limit in bytes, of a total in bytes. A fraction below 0, or one that is no number, counts as 0.
    #[must_use]
    #[expect(clippy::cast_precision_loss, clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    pub fn limit_bytes(self, total_bytes: u64) -> u64 {
        match self {
            // The cast saturates at both ends and maps NaN to 0; a watermark needs no 53 bits.
            Self::Relative(fraction) => (total_bytes as f64 * fraction) as u64,
            Self::Absolute(bytes) => bytes,
        }
    }
}

/// A text that is no size.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
#[error("invalid size '{0}': expected a number of bytes, or a number with a unit such as 512MiB, 2GB or 64k")]
pub struct SizeError(String);

/// A number of bytes as RabbitMQ writes it: `1048576`, `200MB`, `2GiB`, `4Gi`, `64k`. Upper and lower case are the same; `kB`, `MB`, `GB`, `TB`,
/// `PB` are powers of 1000, `k`, `Ki`, `kiB` and so on powers of 1024.
///
/// # Errors
/// [`SizeError`]: anything else, fractions and spaces among it, and numbers above 2^64 - 1.
pub fn parse_size(text: &str) -> Result<u64, SizeError> {
    let error = || SizeError(text.to_owned());
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let unit = unit.to_ascii_lowercase();
    let (prefix, base) = match unit.as_bytes() {
        [] => (None, 1),
        [prefix] | [prefix, b'i'] | [prefix, b'i', b'b'] => (Some(prefix), 1024),
        [prefix, b'b'] => (Some(prefix), 1000),
        _ => return Err(error()),
    };
    let exponent = match prefix {
        None => 0,
        Some(prefix) => 1 + "kmgtp".bytes().position(|known| known == *prefix).ok_or_else(error)?,
    };
    let number: u64 = number.parse().map_err(|_| error())?;
    (0..exponent).try_fold(number, |bytes, _| bytes.checked_mul(base)).ok_or_else(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn sizes_with_and_without_units() {
        for (text, bytes) in [
            ("0", 0),
            ("1048576", 1 << 20),
            ("200MB", 200_000_000),
            ("2GiB", 2 * GIB),
            ("4Gi", 4 * GIB),
            ("1kB", 1000),
            ("1KB", 1000),
            ("1k", 1024),
            ("1K", 1024),
            ("1kiB", 1024),
            ("1m", 1 << 20),
            ("1mb", 1_000_000),
            ("1g", GIB),
            ("1TB", 1_000_000_000_000),
            ("1PiB", 1 << 50),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn what_is_no_size_is_refused() {
        for text in [
            "",
            "MB",
            "-1",
            "+1",
            "1.5GB",
            "1 MB",
            "1B",
            "1x",
            "1iB",
            "1MiBB",
            "1é",
            "18446744073709551616",
            "99999999PB",
        ] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn watermark_is_a_share_or_a_number() {
        assert_eq!(Watermark::Relative(0.5).limit_bytes(8 * GIB), 4 * GIB);
        assert_eq!(Watermark::Absolute(7).limit_bytes(8 * GIB), 7);
        assert_eq!(Watermark::Relative(0.0).limit_bytes(8 * GIB), 0);
        assert_eq!(Watermark::Relative(-1.0).limit_bytes(8 * GIB), 0);
        assert_eq!(Watermark::Relative(f64::NAN).limit_bytes(8 * GIB), 0);
        assert_eq!(Watermark::Relative(f64::INFINITY).limit_bytes(8 * GIB), u64::MAX);
    }
}
