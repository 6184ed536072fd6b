//! The data types of section 1.5.

use bytes::BufMut;

use crate::Error;

/// The largest variable byte integer.
pub(crate) const MAX_VARIABLE: usize = (1 << 28) - 1;
/// The largest packet that the protocol can express, including its fixed header.
pub const MAX_PACKET_BYTES: usize = MAX_VARIABLE + 5;

const TRUNCATED: Error = Error::malformed("a field extends beyond the end of the packet");

/// The unread part of a packet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

impl<'a> Reader<'a> {
    #[inline]
    pub(crate) fn take(&mut self, bytes: usize) -> Result<&'a [u8], Error> {
        let (taken, rest) = self.0.split_at_checked(bytes).ok_or(TRUNCATED)?;
        self.0 = rest;
        Ok(taken)
    }

    #[inline]
    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        let (taken, rest) = self.0.split_first_chunk().ok_or(TRUNCATED)?;
        self.0 = rest;
        Ok(*taken)
    }

    #[inline]
    pub(crate) fn u8(&mut self) -> Result<u8, Error> {
        self.array().map(u8::from_be_bytes)
    }

    #[inline]
    pub(crate) fn u16(&mut self) -> Result<u16, Error> {
        self.array().map(u16::from_be_bytes)
    }

    pub(crate) fn u32(&mut self) -> Result<u32, Error> {
        self.array().map(u32::from_be_bytes)
    }

    #[inline]
    pub(crate) fn variable(&mut self) -> Result<u32, Error> {
        let (value, bytes) = variable(self.0)?.ok_or(TRUNCATED)?;
        self.0 = &self.0[bytes..];
        Ok(value)
    }

    #[inline]
    pub(crate) fn binary(&mut self) -> Result<&'a [u8], Error> {
        let bytes = self.u16()?;
        self.take(usize::from(bytes))
    }

    #[inline]
    pub(crate) fn string(&mut self) -> Result<&'a str, Error> {
        as_string(self.binary()?).ok_or(Error::malformed("a string is not valid UTF-8 or contains U+0000"))
    }

    #[inline]
    pub(crate) fn packet_id(&mut self) -> Result<u16, Error> {
        Some(self.u16()?).filter(|id| *id != 0).ok_or(Error::protocol("the packet identifier is 0"))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn finish(self) -> Result<(), Error> {
        if self.is_empty() { Ok(()) } else { Err(Error::malformed("the packet has bytes after its last field")) }
    }
}

/// The bytes as text, if they are a valid MQTT string.
#[inline]
pub(crate) fn as_string(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|_| bytes.len() <= usize::from(u16::MAX) && !bytes.contains(&0))
}

/// Decodes a variable byte integer and returns it with its length, or `None` if it is incomplete.
#[inline]
pub(crate) fn variable(input: &[u8]) -> Result<Option<(u32, usize)>, Error> {
    let mut value = 0;
    for (index, byte) in input.iter().take(4).enumerate() {
        value |= u32::from(byte & 0x7F) << (7 * index);
        if byte & 0x80 == 0 {
            return Ok(Some((value, index + 1)));
        }
    }
    if input.len() < 4 { Ok(None) } else { Err(Error::malformed("a variable byte integer is longer than 4 bytes")) }
}

#[inline]
pub(crate) fn variable_len(value: usize) -> usize {
    match value {
        0..0x80 => 1,
        0x80..0x4000 => 2,
        0x4000..0x20_0000 => 3,
        _ => 4,
    }
}

#[inline]
pub(crate) fn put_variable(out: &mut impl BufMut, mut value: usize) {
    while value >= 0x80 {
        out.put_u8(value as u8 | 0x80);
        value >>= 7;
    }
    out.put_u8(value as u8);
}

/// Appends a string or binary data. Callers pass at most 65,535 bytes; anything beyond is cut off.
#[inline]
pub(crate) fn put_binary(out: &mut impl BufMut, bytes: &[u8]) {
    let length = u16::try_from(bytes.len()).unwrap_or(u16::MAX);
    out.put_u16(length);
    out.put_slice(&bytes[..usize::from(length)]);
}
