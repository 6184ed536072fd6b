//! Frames, written to the end of a buffer.

use bytes::{BufMut as _, BytesMut};

use crate::frame::{Key, RESPONSE};

/// Writes one field after the other.
#[derive(Debug)]
pub struct Writer<'a> {
    out: &'a mut BytesMut,
    start: usize,
}

impl<'a> Writer<'a> {
    /// Begins a frame of a command.
    #[must_use]
    pub fn command(out: &'a mut BytesMut, key: Key, version: u16) -> Self {
        Self::begin(out, key as u16, version)
    }

    /// Begins a frame that answers one.
    #[must_use]
    pub fn response(out: &'a mut BytesMut, key: Key) -> Self {
        Self::begin(out, key as u16 | RESPONSE, 1)
    }

    fn begin(out: &'a mut BytesMut, key: u16, version: u16) -> Self {
        let start = out.len();
        out.put_u32(0);
        out.put_u16(key);
        out.put_u16(version);
        Self { out, start }
    }

    /// Ends the frame: all is written, but for `more` bytes that follow from elsewhere.
    pub fn end(self, more: usize) {
        let size = u32::try_from(self.out.len() - self.start - 4 + more).expect("frames are smaller than 4 GiB");
        self.out[self.start..self.start + 4].copy_from_slice(&size.to_be_bytes());
    }

    /// A number.
    #[must_use]
    pub fn u8(self, value: u8) -> Self {
        self.out.put_u8(value);
        self
    }

    /// A number.
    #[must_use]
    pub fn u16(self, value: u16) -> Self {
        self.out.put_u16(value);
        self
    }

    /// A number.
    #[must_use]
    pub fn u32(self, value: u32) -> Self {
        self.out.put_u32(value);
        self
    }

    /// A number.
    #[must_use]
    pub fn u64(self, value: u64) -> Self {
        self.out.put_u64(value);
        self
    }

    /// A number.
    #[must_use]
    pub fn i64(self, value: i64) -> Self {
        self.out.put_i64(value);
        self
    }

    /// A text: as much of it as its length can say.
    #[must_use]
    pub fn string(self, text: &str) -> Self {
        let longest = text.floor_char_boundary(usize::from(u16::MAX) - 1);
        let length = u16::try_from(longest).expect("the length fits its field");
        self.out.put_u16(length);
        self.out.put_slice(&text.as_bytes()[..longest]);
        self
    }

    /// Bytes with their length in front.
    #[must_use]
    pub fn data(self, bytes: &[u8]) -> Self {
        self.out.put_u32(u32::try_from(bytes.len()).expect("frames are smaller than 4 GiB"));
        self.raw(bytes)
    }

    /// Bytes as they are.
    #[must_use]
    pub fn raw(self, bytes: &[u8]) -> Self {
        self.out.put_slice(bytes);
        self
    }

    /// A list, whose items `write` writes.
    #[must_use]
    pub fn list<T>(self, items: impl IntoIterator<Item = T>, mut write: impl FnMut(Self, T) -> Self) -> Self {
        let place = self.out.len();
        let mut writer = self.u32(0);
        let mut count = 0_u32;
        for item in items {
            writer = write(writer, item);
            count += 1;
        }
        writer.out[place..place + 4].copy_from_slice(&count.to_be_bytes());
        writer
    }

    /// Texts.
    #[must_use]
    pub fn strings(self, texts: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.list(texts, |writer, text| writer.string(text.as_ref()))
    }

    /// Names with values.
    #[must_use]
    pub fn pairs(self, pairs: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>) -> Self {
        self.list(pairs, |writer, (name, value)| writer.string(name.as_ref()).string(value.as_ref()))
    }
}
