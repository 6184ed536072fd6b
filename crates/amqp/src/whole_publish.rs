//! A publish whose three frames follow each other, read in one step.
//!
//! Clients write small messages in one piece. What is not exactly such a message, or is wrong in any way, is not recognised here: the caller then takes
//! it frame by frame, which has the exceptions.

use crate::assembly::{Assembler, Step};
use crate::frame::{FRAME_END, FRAME_HEADER_BYTES, FrameDecoder};
use crate::properties::Properties;

/// `basic.publish`, its content header and at most one body frame.
#[derive(Clone, Copy, Debug)]
pub struct WholePublish<'a> {
    /// The channel of all three.
    pub channel: u16,
    /// Exchange and routing key as they came. They are not checked: the caller compares them with an envelope that was.
    pub envelope: &'a [u8],
    /// The properties, checked.
    pub properties: Properties<'a>,
    /// The body.
    pub body: &'a [u8],
    /// The input behind the message.
    pub rest: &'a [u8],
}

impl FrameDecoder {
    /// The publish that `input` begins with, if all of it is there and it is not `immediate`.
    #[inline]
    #[must_use]
    pub fn whole_publish<'a>(&self, input: &'a [u8]) -> Option<WholePublish<'a>> {
        let &[_, high, low] = input.first_chunk()?;
        let (method, rest) = self.payload([1, high, low], input)?;
        let [0, 60, 0, 40, _, _, envelope @ .., 0 | 1] = method else { return None };
        let (header, rest) = self.payload([2, high, low], rest)?;
        let mut assembler = Assembler::new();
        assembler.publish_started();
        let Ok(Step::Header { header, complete }) = assembler.header(header) else { return None };
        let (body, rest) = if complete { (&[][..], rest) } else { self.payload([3, high, low], rest)? };
        let (channel, properties) = (u16::from_be_bytes([high, low]), header.properties);
        (channel != 0 && body.len() as u64 == header.body_size).then_some(WholePublish {
            channel,
            envelope,
            properties,
            body,
            rest,
        })
    }

    /// The payload of a frame that begins with this kind and channel, and what follows the frame.
    #[inline]
    fn payload<'a>(&self, start: [u8; 3], input: &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
        let (&[kind, high, low, size @ ..], rest) = input.split_first_chunk::<FRAME_HEADER_BYTES>()?;
        let size = u32::from_be_bytes(size);
        let (payload, [FRAME_END, rest @ ..]) = rest.split_at_checked(size as usize)? else { return None };
        ([kind, high, low] == start && size <= self.max_payload()).then_some((payload, rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{FrameKind, Method};

    const ENVELOPE: &[u8] = b"\x01e\x01k";
    const MESSAGE: &[u8] = b"\x01\0\x05\0\0\0\x0b\0\x3c\0\x28\0\0\x01e\x01k\0\xce\
        \x02\0\x05\0\0\0\x0f\0\x3c\0\0\0\0\0\0\0\0\0\x02\x10\0\x02\xce\
        \x03\0\x05\0\0\0\x02hi\xce";

    /// Properties and body of the first message, and the bytes behind it.
    fn frame_by_frame<'a>(decoder: &FrameDecoder, mut input: &'a [u8]) -> Option<[&'a [u8]; 3]> {
        let mut next = |kind| {
            let (frame, bytes) = decoder.decode(input).ok()??;
            input = &input[bytes..];
            (frame.kind == kind && frame.channel == 5).then_some(frame.payload)
        };
        let Ok(Method::Publish(publish)) = Method::decode(next(FrameKind::Method)?) else { return None };
        let mut assembler = Assembler::new();
        assembler.publish_started();
        let Ok(Step::Header { header, complete }) = assembler.header(next(FrameKind::Header)?) else { return None };
        let body = if complete { &[] } else { next(FrameKind::Body)? };
        (!publish.immediate && body.len() as u64 == header.body_size).then_some([header.properties.raw(), body, input])
    }

    #[test]
    fn only_what_is_the_same_message_frame_by_frame_is_recognised() {
        let decoder = FrameDecoder::new(4096);
        assert_eq!(
            decoder.whole_publish(MESSAGE).map(|it| (it.channel, it.envelope, it.body)),
            Some((5, ENVELOPE, &b"hi"[..]))
        );
        for at in 0..MESSAGE.len() {
            assert!(decoder.whole_publish(&MESSAGE[..at]).is_none(), "cut at {at}");
            for byte in 0..=u8::MAX {
                let mut changed = MESSAGE.to_vec();
                changed[at] = byte;
                if let Some(whole) = decoder.whole_publish(&changed).filter(|whole| whole.envelope == ENVELOPE) {
                    let parts = [whole.properties.raw(), whole.body, whole.rest];
                    assert_eq!(frame_by_frame(&decoder, &changed), Some(parts), "{byte} at {at}");
                }
            }
        }
    }
}
