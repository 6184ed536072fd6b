//! The performative that each message has, read and written by hand (section 2.7.5 of the specification).

use crate::frame::FRAME_HEADER_BYTES;
use crate::performative::Transfer;

const NULL: u8 = 0x40;
const TRUE: u8 = 0x41;
const FALSE: u8 = 0x42;

/// What [`head`] takes of a frame at most, in bytes.
pub const HEAD_BYTES: usize = FRAME_HEADER_BYTES + 25;

/// What a sender says in front of a part of a message.
#[derive(Clone, Copy, Debug)]
pub struct Head {
    /// The session.
    pub channel: u16,
    /// The link.
    pub handle: u32,
    /// The message's number on the session.
    pub delivery_id: u32,
    /// Its name on the link. `None`: it is sent settled.
    pub tag: Option<u32>,
}

/// Appends the beginning of a frame, which so many bytes of a message follow. `more`: they are not its last.
///
/// # Panics
/// If they are more than a frame can have.
#[inline]
pub fn head(out: &mut bytes::BytesMut, head: Head, payload_bytes: usize, more: bool) {
    let more = if more { TRUE } else { FALSE };
    let length = if head.tag.is_some() { HEAD_BYTES } else { HEAD_BYTES - 4 };
    let size = u32::try_from(length + payload_bytes).expect("frames are smaller than 4 GiB");
    let mut bytes = [0; HEAD_BYTES];
    bytes[..4].copy_from_slice(&size.to_be_bytes());
    let [high, low] = head.channel.to_be_bytes();
    bytes[4..15].copy_from_slice(&[2, 0, high, low, 0, 0x53, 0x14, 0xC0, (length - 13) as u8, 6, 0x70]);
    bytes[15..19].copy_from_slice(&head.handle.to_be_bytes());
    bytes[19] = 0x70;
    bytes[20..24].copy_from_slice(&head.delivery_id.to_be_bytes());
    // Tag, format 0, settled, more.
    bytes[24..].copy_from_slice(&match head.tag.map(u32::to_be_bytes) {
        Some([a, b, c, d]) => [0xA0, 4, a, b, c, d, 0x43, FALSE, more],
        None => [0xA0, 0, 0x43, TRUE, more, 0, 0, 0, 0],
    });
    out.extend_from_slice(&bytes[..length]);
}

impl<'a> Transfer<'a> {
    /// The body of a frame, if it is a first transfer as clients write it, and its payload. All else is for [`Performative::decode`](crate::performative::Performative::decode).
    #[inline]
    #[must_use]
    pub fn decode_usual(body: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (count, fields_bytes, rest) = match body {
            [0, 0x53, 0x14, 0xC0, bytes, count, rest @ ..] => (*count, bytes.checked_sub(1)?, rest),
            [0, 0x53, 0x14, 0xD0, 0, 0, 0, bytes, 0, 0, 0, count, rest @ ..] => (*count, bytes.checked_sub(4)?, rest),
            _ => return None,
        };
        let (fields, payload) = rest.split_at_checked(fields_bytes.into())?;
        let (handle, fields) = uint(fields)?;
        let (delivery_id, [0xA0, tag_bytes, fields @ ..]) = uint(fields)? else { return None };
        let (delivery_tag, [0x43, flags @ ..]) = fields.split_at_checked((*tag_bytes).into())? else { return None };
        let settled = match flags {
            [] | [NULL] | [NULL, NULL | FALSE] => None,
            [settled @ (TRUE | FALSE)] | [settled @ (TRUE | FALSE), NULL | FALSE] => Some(*settled == TRUE),
            _ => return None,
        };
        let transfer = Self { handle, delivery_id: Some(delivery_id), delivery_tag, settled, ..Self::default() };
        (usize::from(count) == 4 + flags.len()).then_some((transfer, payload))
    }
}

#[inline]
fn uint(bytes: &[u8]) -> Option<(u32, &[u8])> {
    match *bytes {
        [0x43, ref rest @ ..] => Some((0, rest)),
        [0x52, small, ref rest @ ..] => Some((small.into(), rest)),
        [0x70, a, b, c, d, ref rest @ ..] => Some((u32::from_be_bytes([a, b, c, d]), rest)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::performative::Performative;

    #[test]
    fn what_is_read_by_hand_is_what_the_general_decoder_reads() {
        for tag in [None, Some(9)] {
            let mut frame = bytes::BytesMut::new();
            head(&mut frame, Head { channel: 1, handle: 2, delivery_id: 70_000, tag }, 2, false);
            frame.extend_from_slice(b"hi");
            assert_eq!(usize::from(frame[3]), frame.len());
            let body = &frame[FRAME_HEADER_BYTES..];
            let (read, payload) = Transfer::decode_usual(body).expect("a usual one");
            assert_eq!(
                (read.handle, read.delivery_id, read.settled, payload),
                (2, Some(70_000), Some(tag.is_none()), &b"hi"[..])
            );
            for (at, byte) in (0..body.len()).flat_map(|at| (0..=u8::MAX).map(move |byte| (at, byte))) {
                let mut changed = body.to_vec();
                changed[at] = byte;
                if let Some((transfer, payload)) = Transfer::decode_usual(&changed) {
                    assert_eq!(
                        Performative::decode(&changed).ok(),
                        Some((Performative::Transfer(transfer), payload)),
                        "{byte} at {at}"
                    );
                }
            }
        }
    }
}
