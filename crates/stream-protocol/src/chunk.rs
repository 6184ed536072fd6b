//! Chunks, as subscriptions get them: a head, and entries.
//!
//! ```text
//! u8 0x50 │ u8 kind │ u16 entries │ u32 messages │ i64 time, ms since 1970 │ u64 epoch │ u64 first offset
//! u32 CRC-32 of the data │ u32 bytes of the data │ u32 bytes behind it │ u8 bytes of the filter │ u24 0 │ data
//! ```

use crate::publish::Entry;
use crate::read::{Malformed, Reader};

/// Bytes in front of the data.
pub const HEAD_BYTES: usize = 48;
/// The first byte: what it is, and its version.
pub const MAGIC: u8 = 0x50;

/// A chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Chunk<'a> {
    /// Entries in it.
    pub entries: u16,
    /// Messages in them, each with an offset.
    pub messages: u32,
    /// When it was written, in milliseconds since 1970.
    pub time_ms: i64,
    /// The offset of the first message.
    pub first_offset: u64,
    /// CRC-32 of the data, as gzip has it.
    pub checksum: u32,
    /// The entries.
    pub data: &'a [u8],
}

impl<'a> Chunk<'a> {
    /// Reads one. What is behind the data is left out.
    ///
    /// # Errors
    /// It is no chunk, or not all there.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, Malformed> {
        let mut reader = Reader::new(bytes);
        if reader.u8()? != MAGIC {
            return Err(Malformed("invalid chunk header"));
        }
        reader.u8()?;
        let (entries, messages, time_ms) = (reader.u16()?, reader.u32()?, reader.i64()?);
        reader.u64()?;
        let (first_offset, checksum, data_bytes) = (reader.u64()?, reader.u32()?, reader.u32()?);
        reader.u64()?;
        Ok(Self { entries, messages, time_ms, first_offset, checksum, data: reader.take(data_bytes as usize)? })
    }

    /// The entries, each with the offset of its first message.
    pub fn entries(&self) -> impl Iterator<Item = Result<(u64, Entry<'a>), Malformed>> + use<'a> {
        let (mut reader, mut offset) = (Reader::new(self.data), self.first_offset);
        std::iter::from_fn(move || {
            if reader.is_empty() {
                return None;
            }
            let entry = Entry::read(&mut reader);
            if entry.is_err() {
                reader = Reader::default();
            }
            Some(entry.map(|entry| {
                let first = offset;
                offset = offset.saturating_add(entry.messages().into());
                (first, entry)
            }))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_know_their_offsets() {
        let data = b"\0\0\0\x01a\x80\0\x03\0\0\0\x0c\0\0\0\0\0\0\0\x01b";
        let mut bytes = vec![MAGIC, 0, 0, 3, 0, 0, 0, 5];
        bytes.extend([0; 16]);
        bytes.extend(40_u64.to_be_bytes());
        bytes.extend(7_u32.to_be_bytes());
        bytes.extend((data.len() as u32).to_be_bytes());
        bytes.extend([0; 8]);
        assert_eq!(bytes.len(), HEAD_BYTES);
        assert!(Chunk::decode(&bytes).is_err(), "the data is not there");
        bytes.extend(data);
        let chunk = Chunk::decode(&bytes).expect("a chunk");
        assert_eq!((chunk.entries, chunk.messages, chunk.checksum), (3, 5, 7));
        let offsets: Vec<_> = chunk.entries().map(|entry| entry.expect("whole").0).collect();
        assert_eq!(offsets, [40, 41, 44]);
        assert!(Chunk::decode(&[0; 60]).is_err());
    }
}
