//! What publishers send: entries with numbers.
//!
//! ```text
//! u64 publishing id │ version 2: filter value, a text │ entry
//!
//! entry:  u1 0 │ u31 size │ message                                                                                  one message
//!         u1 1 │ u3 compression │ u4 unused │ u16 messages │ u32 size before compression │ u32 size │ sizes and messages   many in one piece
//! ```
//!
//! An entry lies in a chunk as it comes.

use crate::read::{Malformed, Reader};

/// Set in the first byte of an entry that is many messages.
const BATCH: u8 = 1 << 7;
/// Ways to compress that clients know: none, gzip, snappy, lz4, zstd.
const COMPRESSIONS: u8 = 5;
/// Bytes in front of the messages of a batch.
const BATCH_HEAD_BYTES: usize = 11;
/// Bytes in front of each message.
const SIZE_BYTES: usize = 4;

/// Messages in one piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Batch {
    /// How it is compressed; 0: it is not.
    pub compression: u8,
    /// How many messages there are.
    pub messages: u16,
    /// Bytes of the messages when they are not compressed, each with its size.
    pub uncompressed_bytes: u32,
}

impl Batch {
    /// Looks whether readers can take it.
    ///
    /// # Errors
    /// Why not.
    pub fn check(&self, data: &[u8], max_uncompressed_bytes: u32) -> Result<(), Malformed> {
        let is_wrong = [
            (self.uncompressed_bytes > max_uncompressed_bytes, "the uncompressed batch exceeds the size limit"),
            (self.messages == 0, "the batch has no messages"),
            (
                u32::from(self.messages) * SIZE_BYTES as u32 > self.uncompressed_bytes,
                "the batch's message count exceeds its size",
            ),
            (self.compression >= COMPRESSIONS, "unknown compression type"),
            (self.compression != 0 && data.is_empty(), "the compressed batch is empty"),
        ];
        is_wrong.into_iter().find(|(is_wrong, _)| *is_wrong).map_or(Ok(()), |(_, text)| Err(Malformed(text)))
    }
}

/// A message, or many in one piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    /// All of it, as it lies in a chunk.
    pub bytes: &'a [u8],
    /// What it says of itself, if it is many.
    pub batch: Option<Batch>,
}

impl<'a> Entry<'a> {
    /// Reads the next one.
    ///
    /// # Errors
    /// It is not all there.
    pub fn read(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        let all = reader.rest();
        let first = all.first().copied().unwrap_or_default();
        let (batch, size) = if first & BATCH == 0 {
            (None, reader.u32()?)
        } else {
            let compression = (reader.u8()? & !BATCH) >> 4;
            let batch = Batch { compression, messages: reader.u16()?, uncompressed_bytes: reader.u32()? };
            (Some(batch), reader.u32()?)
        };
        reader.take(size as usize)?;
        Ok(Self { bytes: &all[..all.len() - reader.rest().len()], batch })
    }

    /// The message, or the messages with their sizes, which may be compressed.
    #[must_use]
    pub fn data(&self) -> &'a [u8] {
        &self.bytes[if self.batch.is_some() { BATCH_HEAD_BYTES } else { SIZE_BYTES }..]
    }

    /// How many messages it is.
    #[must_use]
    pub fn messages(&self) -> u32 {
        self.batch.map_or(1, |batch| batch.messages.into())
    }
}

/// An entry that is published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Published<'a> {
    /// The publisher's number for it.
    pub id: u64,
    /// By what subscriptions can leave it out.
    pub filter_value: Option<&'a [u8]>,
    /// What is stored.
    pub entry: Entry<'a>,
}

/// What a publisher sends in one frame. Each item is an error if it is not all there; nothing can be read behind that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entries<'a> {
    has_filter_values: bool,
    reader: Reader<'a>,
}

impl<'a> Entries<'a> {
    /// How many bytes those take that are left, with their ids.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.reader.rest().len()
    }

    pub(crate) fn new(version: u16, bytes: &'a [u8]) -> Self {
        Self { has_filter_values: version > 1, reader: Reader::new(bytes) }
    }

    fn read(&mut self) -> Result<Published<'a>, Malformed> {
        let id = self.reader.u64()?;
        let filter_value = if self.has_filter_values { self.reader.short_data()? } else { None };
        Ok(Published { id, filter_value, entry: Entry::read(&mut self.reader)? })
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = Result<Published<'a>, Malformed>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.reader.is_empty() {
            return None;
        }
        let next = self.read();
        if next.is_err() {
            self.reader = Reader::default();
        }
        Some(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_read_as_they_lie_in_chunks() {
        let message = b"\0\0\0\x02hi";
        let batch = b"\xa0\0\x02\0\0\0\x0c\0\0\0\x03zip";
        let frame = [&7_u64.to_be_bytes()[..], message, &8_u64.to_be_bytes(), batch].concat();
        let read: Vec<_> = Entries::new(1, &frame).collect::<Result<_, _>>().expect("two entries");
        let [first, second] = read[..] else { panic!("{read:?}") };
        assert_eq!(
            (first.id, first.entry.bytes, first.entry.data(), first.entry.messages()),
            (7, &message[..], &b"hi"[..], 1)
        );
        assert_eq!(
            (second.id, second.entry.bytes, second.entry.data(), second.entry.messages()),
            (8, &batch[..], &b"zip"[..], 2)
        );
        assert_eq!(second.entry.batch, Some(Batch { compression: 2, messages: 2, uncompressed_bytes: 12 }));
    }

    #[test]
    fn filter_values_come_with_version_2() {
        let frame = b"\0\0\0\0\0\0\0\x01\0\x02eu\0\0\0\x01a\0\0\0\0\0\0\0\x02\xff\xff\0\0\0\x01b";
        let values: Vec<_> = Entries::new(2, frame).map(|one| one.map(|one| one.filter_value)).collect();
        assert_eq!(values, [Ok(Some(&b"eu"[..])), Ok(None)]);
        assert!(Entries::new(1, frame).any(|one| one.is_err()), "as version 1 it makes no sense");
    }

    #[test]
    fn an_entry_that_is_cut_off_is_an_error_and_the_end() {
        let results: Vec<_> = Entries::new(1, b"\0\0\0\0\0\0\0\x01\0\0\0\x09a").collect();
        assert_eq!(results.len(), 1);
        assert!(results[0].is_err());
    }

    #[test]
    fn batches_that_no_reader_could_take_are_found() {
        let good = Batch { compression: 1, messages: 2, uncompressed_bytes: 12 };
        assert_eq!(good.check(b"x", 12), Ok(()));
        for bad in [
            Batch { messages: 0, ..good },
            Batch { messages: 4, ..good },
            Batch { compression: 5, ..good },
            Batch { uncompressed_bytes: 13, ..good },
        ] {
            assert!(bad.check(b"x", 12).is_err(), "{bad:?}");
        }
        assert!(good.check(b"", 12).is_err());
    }
}
