//! Fields of frames, read in place.

use std::fmt;

use crate::code::Code;

/// Bytes that are not what they should be: a frame, a field, a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Malformed(pub &'static str);

const SHORT: Malformed = Malformed("truncated field");

/// Reads one field after the other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reader<'a>(&'a [u8]);

macro_rules! numbers {
    ($($name:ident),*) => {$(
        /// A number.
        ///
        /// # Errors
        /// There are too few bytes.
        pub fn $name(&mut self) -> Result<$name, Malformed> {
            let (bytes, rest) = self.0.split_first_chunk().ok_or(SHORT)?;
            self.0 = rest;
            Ok($name::from_be_bytes(*bytes))
        }
    )*};
}

impl<'a> Reader<'a> {
    /// Reads from here.
    #[must_use]
    pub fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    numbers!(u8, u16, u32, u64, i64);

    /// So many bytes.
    ///
    /// # Errors
    /// There are fewer.
    pub fn take(&mut self, bytes: usize) -> Result<&'a [u8], Malformed> {
        let (taken, rest) = self.0.split_at_checked(bytes).ok_or(SHORT)?;
        self.0 = rest;
        Ok(taken)
    }

    /// Bytes with their length in front, which counts up to 2 GiB; none are told by -1.
    ///
    /// # Errors
    /// There are fewer.
    pub fn data(&mut self) -> Result<Option<&'a [u8]>, Malformed> {
        match self.u32()? {
            u32::MAX => Ok(None),
            length => self.take(length as usize).map(Some),
        }
    }

    /// Bytes with a short length in front; none are told by -1.
    ///
    /// # Errors
    /// There are fewer.
    pub fn short_data(&mut self) -> Result<Option<&'a [u8]>, Malformed> {
        match self.u16()? {
            u16::MAX => Ok(None),
            length => self.take(usize::from(length)).map(Some),
        }
    }

    /// A text. None is an empty one.
    ///
    /// # Errors
    /// It is not all there, or not UTF-8.
    pub fn string(&mut self) -> Result<&'a str, Malformed> {
        let bytes = self.short_data()?.unwrap_or_default();
        std::str::from_utf8(bytes).map_err(|_| Malformed("string is not UTF-8"))
    }

    /// A code, or the number of one that is not known.
    ///
    /// # Errors
    /// There are too few bytes.
    pub fn code(&mut self) -> Result<Result<Code, u16>, Malformed> {
        let number = self.u16()?;
        Ok(Code::from_number(number).ok_or(number))
    }

    /// A list of texts.
    ///
    /// # Errors
    /// It is not all there, or not all is UTF-8.
    pub fn strings(&mut self) -> Result<Strings<'a>, Malformed> {
        let count = self.u32()?;
        let all = self.0;
        for _ in 0..count {
            self.string()?;
        }
        Ok(Strings { left: count, reader: Self(&all[..all.len() - self.0.len()]) })
    }

    /// Names with values.
    ///
    /// # Errors
    /// They are not all there, or not all is UTF-8.
    pub fn pairs(&mut self) -> Result<Pairs<'a>, Malformed> {
        let count = self.u32()?;
        let all = self.0;
        for _ in 0..count {
            self.string()?;
            self.string()?;
        }
        Ok(Pairs { left: count, reader: Self(&all[..all.len() - self.0.len()]) })
    }

    /// Names with values, of which there may be nothing at all.
    ///
    /// # Errors
    /// As [`Reader::pairs`].
    pub fn optional_pairs(&mut self) -> Result<Pairs<'a>, Malformed> {
        if self.is_empty() { Ok(Pairs::default()) } else { self.pairs() }
    }

    /// Whether nothing is left.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// All that is left.
    #[must_use]
    pub fn rest(&self) -> &'a [u8] {
        self.0
    }

    /// Nothing more may follow.
    ///
    /// # Errors
    /// Something does.
    pub fn end(&self) -> Result<(), Malformed> {
        if self.is_empty() { Ok(()) } else { Err(Malformed("trailing bytes after the command")) }
    }
}

/// Texts of a list, as they lie in the frame.
#[derive(Clone, Copy, Default)]
pub struct Strings<'a> {
    left: u32,
    reader: Reader<'a>,
}

impl<'a> Iterator for Strings<'a> {
    type Item = &'a str;

    fn next(&mut self) -> Option<&'a str> {
        self.left = self.left.checked_sub(1)?;
        Some(self.reader.string().expect("the list was validated when it was decoded"))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left as usize, Some(self.left as usize))
    }
}

impl ExactSizeIterator for Strings<'_> {}

/// By what they say: there are two ways to write an empty text.
impl PartialEq for Strings<'_> {
    fn eq(&self, other: &Self) -> bool {
        Iterator::eq(*self, *other)
    }
}

impl Eq for Strings<'_> {}

impl fmt::Debug for Strings<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(*self).finish()
    }
}

/// Names with values, as they lie in the frame.
#[derive(Clone, Copy, Default)]
pub struct Pairs<'a> {
    left: u32,
    reader: Reader<'a>,
}

impl<'a> Pairs<'a> {
    /// The last value with this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&'a str> {
        self.filter(|(other, _)| *other == name).last().map(|(_, value)| value)
    }
}

impl<'a> Iterator for Pairs<'a> {
    type Item = (&'a str, &'a str);

    fn next(&mut self) -> Option<Self::Item> {
        self.left = self.left.checked_sub(1)?;
        let mut text = || self.reader.string().expect("the map was validated when it was decoded");
        Some((text(), text()))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left as usize, Some(self.left as usize))
    }
}

impl ExactSizeIterator for Pairs<'_> {}

/// By what they say, as [`Strings`].
impl PartialEq for Pairs<'_> {
    fn eq(&self, other: &Self) -> bool {
        Iterator::eq(*self, *other)
    }
}

impl Eq for Pairs<'_> {}

impl fmt::Debug for Pairs<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(*self).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_allocates_nothing_and_must_be_true() {
        assert!(Reader::new(b"\xff\xff\xff\xff\0\x01a").strings().is_err());
        assert!(Reader::new(b"\xff\xff\xff\xff\0\x01a\0\0").pairs().is_err());
        let mut reader = Reader::new(b"\0\0\0\x02\0\x01a\0\x02bcX");
        let strings = reader.strings().expect("two");
        assert_eq!(strings.collect::<Vec<_>>(), ["a", "bc"]);
        assert_eq!(reader.rest(), b"X");
        assert!(reader.end().is_err());
        let list = |bytes| Reader::new(bytes).strings().expect("one");
        assert_eq!(list(b"\0\0\0\x01\xff\xff"), list(b"\0\0\0\x01\0\0"), "none is an empty one");
    }

    #[test]
    fn the_last_value_of_a_name_counts() {
        let pairs = Reader::new(b"\0\0\0\x02\0\x01k\0\x011\0\x01k\0\x012").pairs().expect("two");
        assert_eq!((pairs.get("k"), pairs.get("x"), pairs.len()), (Some("2"), None, 2));
        assert_eq!(format!("{pairs:?}"), r#"{"k": "1", "k": "2"}"#);
    }
}
