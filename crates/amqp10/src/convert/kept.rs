//! What a message of AMQP 1.0 says beyond the properties and the body of 0-9-1.

use crate::encode;
use crate::message::{Message, section};
use crate::value::{Items, Reader, Value};

/// What is kept of a message beside its form in 0-9-1, as the header [`amqp::SECTIONS`] has it.
///
/// ```text
/// u32 length │ message annotations, as they are encoded; length 0: there are none
/// u32 length │ a part of the bare message, as it is encoded │ u32 so many bytes of the body follow it        once or more
/// u32 0xFFFFFFFF │ an extension                                                                              optional
/// ```
///
/// Annotations that consumers have added ([`super::annotated`]) are in front of one whose key is `null`.
///
/// So sections in front of the data, between two pieces of data and behind them are here, and the data is in the body only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kept<'a> {
    /// The message annotations.
    pub annotations: Items<'a>,
    parts: &'a [u8],
}

/// Precedes the extension. No part has this length, so releases without extensions stop reading there.
pub(super) const EXTENSION_MARKER: [u8; 4] = [0xFF; 4];

impl<'a> Kept<'a> {
    /// What is to be kept of a message. `None`: it comes back from its form in 0-9-1 without that.
    #[must_use]
    pub fn of(message: &Message<'_>) -> Option<Vec<u8>> {
        if message.annotations.is_empty() && plain_data(message).is_some() {
            return None;
        }
        let mut kept = Vec::with_capacity(64 + message.bare.len() - message.body.len());
        let mut annotations = bytes::BytesMut::new();
        if !message.annotations.is_empty() {
            encode::value(&mut annotations, Value::Map(message.annotations));
        }
        put(&mut kept, &annotations);
        let head = &message.bare[..message.bare.len() - message.body.len()];
        let Some(mut data) = message.data() else {
            // The whole body is encoded in the body of 0-9-1.
            put(&mut kept, head);
            kept.extend_from_slice(&length(message.body));
            return Some(kept);
        };
        let mut front = head.to_vec();
        for (encoded, data) in data.by_ref() {
            front.extend_from_slice(encoded);
            put(&mut kept, &front);
            kept.extend_from_slice(&length(data));
            front.clear();
        }
        if !data.rest().is_empty() {
            put(&mut kept, data.rest());
            kept.extend_from_slice(&[0; 4]);
        }
        Some(kept)
    }

    /// What is to be kept of a message whose bare form is these bytes and then so many of the body.
    pub(super) fn of_parts(annotations: &[u8], front: &[u8], body_bytes: usize) -> Vec<u8> {
        let mut kept = Vec::with_capacity(annotations.len() + front.len() + 12);
        put(&mut kept, annotations);
        put(&mut kept, front);
        kept.extend_from_slice(&u32::try_from(body_bytes).expect("messages are smaller than 4 GiB").to_be_bytes());
        kept
    }

    /// The sections of a message that another protocol published, followed by data that only that protocol reads. `front` is the bare
    /// message up to the body.
    #[must_use]
    pub fn with_extension(annotations: &[u8], front: &[u8], body_bytes: usize, extension: &[u8]) -> Vec<u8> {
        [&Self::of_parts(annotations, front, body_bytes)[..], &EXTENSION_MARKER, extension].concat()
    }

    /// The extension of [`Self::with_extension`].
    #[must_use]
    pub fn extension(&self) -> Option<&'a [u8]> {
        let parts_bytes: usize = self.parts().map(|(part, _)| part.len() + 8).sum();
        self.parts.get(parts_bytes..)?.strip_prefix(&EXTENSION_MARKER)
    }

    /// The same with other annotations.
    pub(super) fn with_annotations(&self, annotations: &[u8]) -> Vec<u8> {
        let mut kept = Vec::with_capacity(annotations.len() + self.parts.len() + 4);
        put(&mut kept, annotations);
        kept.extend_from_slice(self.parts);
        kept
    }

    /// The annotations that consumers have added.
    pub(super) fn added(&self) -> impl Iterator<Item = (Value<'a>, Value<'a>)> + use<'a> {
        let is_parted = self.annotations.pairs().any(|(key, _)| key == Value::Null);
        self.annotations.pairs().take_while(move |(key, _)| is_parted && *key != Value::Null)
    }

    /// Those that it came with.
    pub(super) fn own(&self) -> impl Iterator<Item = (Value<'a>, Value<'a>)> + use<'a> {
        let added = self.added().count();
        self.annotations.pairs().skip(added).filter(|(key, _)| *key != Value::Null)
    }

    /// Reads what was kept.
    #[must_use]
    pub fn decode(kept: &'a [u8]) -> Option<Self> {
        let mut rest = kept;
        let annotations = match take(&mut rest)? {
            [] => Items::default(),
            encoded => match Reader::new(encoded).value() {
                Ok(Value::Map(annotations)) => annotations,
                _ => return None,
            },
        };
        Some(Self { annotations, parts: rest })
    }

    /// The parts of the bare message, each with how many bytes of the body follow it.
    pub fn parts(&self) -> impl Iterator<Item = (&'a [u8], usize)> + use<'a> {
        let mut rest = self.parts;
        std::iter::from_fn(move || {
            let part = take(&mut rest)?;
            let (bytes, after) = rest.split_first_chunk::<4>()?;
            rest = after;
            Some((part, u32::from_be_bytes(*bytes) as usize))
        })
    }
}

/// The data of a message that is one piece of it, encoded as it is here, and nothing else.
#[inline]
pub(super) fn plain_data<'a>(message: &Message<'a>) -> Option<&'a [u8]> {
    let data = message.bare.get(if message.bare.get(3) == Some(&0xA0) { 5 } else { 8 }..)?;
    let (front, front_bytes) = data_front(data.len());
    message.bare.starts_with(&front[..front_bytes]).then_some(data)
}

/// What stands in front of data of so many bytes: the first so many of these.
pub(super) fn data_front(bytes: usize) -> ([u8; 8], usize) {
    const DATA: u8 = section::DATA as u8;
    match u32::try_from(bytes).expect("messages are smaller than 4 GiB").to_be_bytes() {
        [0, 0, 0, bytes] => ([0, 0x53, DATA, 0xA0, bytes, 0, 0, 0], 5),
        [a, b, c, d] => ([0, 0x53, DATA, 0xB0, a, b, c, d], 8),
    }
}

fn put(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&length(bytes));
    out.extend_from_slice(bytes);
}

fn length(bytes: &[u8]) -> [u8; 4] {
    u32::try_from(bytes.len()).expect("messages are smaller than 4 GiB").to_be_bytes()
}

fn take<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, after) = rest.split_first_chunk::<4>()?;
    let (taken, after) = after.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    *rest = after;
    Some(taken)
}
