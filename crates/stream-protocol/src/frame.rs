//! Frames, and the keys of commands.
//!
//! ```text
//! u32 size of what follows │ u1 response? │ u15 key │ u16 version │ fields of the command
//! ```

use crate::read::{Malformed, Reader};

/// Set in the key of an answer.
pub(crate) const RESPONSE: u16 = 1 << 15;
/// Bytes of the size in front of a frame.
pub const SIZE_BYTES: usize = 4;

macro_rules! keys {
    ($($(#[$doc:meta])* $name:ident = $value:literal $text:literal $versions:expr),* $(,)?) => {
        /// Which command a frame is.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[repr(u16)]
        pub enum Key {
            $($(#[$doc])* $name = $value),*
        }

        impl Key {
            /// All keys, in the order of their numbers.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The key with this number.
            #[must_use]
            pub const fn from_number(number: u16) -> Option<Self> {
                match number {
                    $($value => Some(Self::$name),)*
                    _ => None,
                }
            }

            /// The name, for logs.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => $text),*
                }
            }

            /// The highest version of what a server takes under this key; `None`: it comes from servers, or before versions are agreed on.
            #[must_use]
            pub const fn max_version(self) -> Option<u16> {
                match self {
                    $(Self::$name => $versions),*
                }
            }
        }
    };
}

keys! {
    /// A publisher begins.
    DeclarePublisher = 1 "declare-publisher" Some(1),
    /// Messages of a publisher.
    Publish = 2 "publish" Some(2),
    /// They are safe.
    PublishConfirm = 3 "publish-confirm" None,
    /// They are not stored.
    PublishError = 4 "publish-error" None,
    /// What a publisher's reference published last.
    QueryPublisherSequence = 5 "query-publisher-sequence" Some(1),
    /// A publisher ends.
    DeletePublisher = 6 "delete-publisher" Some(1),
    /// A subscription begins.
    Subscribe = 7 "subscribe" Some(1),
    /// A chunk for a subscription.
    Deliver = 8 "deliver" None,
    /// A subscription may have more chunks.
    Credit = 9 "credit" Some(1),
    /// Keeps an offset under a name.
    StoreOffset = 10 "store-offset" Some(1),
    /// Asks for it.
    QueryOffset = 11 "query-offset" Some(1),
    /// A subscription ends.
    Unsubscribe = 12 "unsubscribe" Some(1),
    /// Makes a stream.
    Create = 13 "create" Some(1),
    /// Deletes it.
    Delete = 14 "delete" Some(1),
    /// Where streams are.
    Metadata = 15 "metadata" Some(1),
    /// A stream is not where it was.
    MetadataUpdate = 16 "metadata-update" None,
    /// Who is there.
    PeerProperties = 17 "peer-properties" None,
    /// How clients can log in.
    SaslHandshake = 18 "sasl-handshake" None,
    /// The login.
    SaslAuthenticate = 19 "sasl-authenticate" None,
    /// How large frames may be, and how often each side is to be heard of.
    Tune = 20 "tune" None,
    /// Opens a virtual host.
    Open = 21 "open" None,
    /// The end.
    Close = 22 "close" Some(1),
    /// Says that somebody is there.
    Heartbeat = 23 "heartbeat" Some(1),
    /// Where a routing key leads in a super stream.
    Route = 24 "route" Some(1),
    /// The streams of a super stream.
    Partitions = 25 "partitions" Some(1),
    /// A single active consumer begins or ends to be the active one.
    ConsumerUpdate = 26 "consumer-update" None,
    /// Which versions of commands each side knows.
    ExchangeCommandVersions = 27 "exchange-command-versions" None,
    /// Numbers of a stream.
    StreamStats = 28 "stream-stats" Some(1),
    /// Makes a super stream with all that belongs to it.
    CreateSuperStream = 29 "create-super-stream" Some(1),
    /// Deletes it.
    DeleteSuperStream = 30 "delete-super-stream" Some(1),
    /// Which offset another way to say it stands for.
    ResolveOffsetSpec = 31 "resolve-offset-spec" Some(1),
}

/// A frame that is larger than it may be. Nothing behind it can be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("frame of {bytes} bytes exceeds the maximum of {max} bytes")]
pub struct TooLarge {
    /// Its size.
    pub bytes: u32,
    /// The limit.
    pub max: u32,
}

/// A frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The command.
    pub key: Key,
    /// It answers one.
    pub is_response: bool,
    /// The version of the command.
    pub version: u16,
    /// Its fields.
    pub body: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Reads what is behind the size.
    ///
    /// # Errors
    /// No such command.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, Malformed> {
        let mut reader = Reader::new(bytes);
        let (key, version) = (reader.u16()?, reader.u16()?);
        let known = Key::from_number(key & !RESPONSE).ok_or(Malformed("unknown command key"))?;
        Ok(Self { key: known, is_response: key & RESPONSE != 0, version, body: reader.rest() })
    }
}

/// Finds frames in a stream of bytes.
#[derive(Clone, Copy, Debug)]
pub struct FrameDecoder {
    /// Largest frame that is taken, in bytes without its size; 0 is no limit.
    pub frame_max: u32,
}

impl FrameDecoder {
    /// What is in the first frame, and how many bytes it takes with its size. `None`: it is not all there.
    ///
    /// # Errors
    /// It is too large.
    pub fn decode<'a>(&self, data: &'a [u8]) -> Result<Option<(&'a [u8], usize)>, TooLarge> {
        let Some(needed) = self.needed(data)? else { return Ok(None) };
        Ok(data.get(SIZE_BYTES..needed).map(|frame| (frame, needed)))
    }

    /// How many bytes the first frame has with its size, if that can be seen: so much room it needs.
    ///
    /// # Errors
    /// It is too large.
    pub fn needed(&self, data: &[u8]) -> Result<Option<usize>, TooLarge> {
        let Some(size) = data.first_chunk() else { return Ok(None) };
        let bytes = u32::from_be_bytes(*size);
        if self.frame_max != 0 && bytes > self.frame_max {
            return Err(TooLarge { bytes, max: self.frame_max });
        }
        Ok(Some(SIZE_BYTES + bytes as usize))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_found_whole_or_not_at_all() {
        let stream = b"\0\0\0\x05\x80\x16\0\x01x\0\0\0\x04\0\x17\0\x01";
        let decoder = FrameDecoder { frame_max: 5 };
        for end in 0..9 {
            assert_eq!(decoder.decode(&stream[..end]), Ok(None));
        }
        let (first, bytes) = decoder.decode(stream).expect("small").expect("whole");
        assert_eq!(bytes, 9);
        let frame = Frame::decode(first).expect("a frame");
        assert_eq!(frame, Frame { key: Key::Close, is_response: true, version: 1, body: b"x" });
        let (second, _) = decoder.decode(&stream[bytes..]).expect("small").expect("whole");
        assert_eq!(Frame::decode(second).expect("a frame").key, Key::Heartbeat);
    }

    #[test]
    fn a_frame_over_the_limit_is_refused_by_its_size_alone() {
        assert_eq!(FrameDecoder { frame_max: 4096 }.decode(b"\0\0\x10\x01"), Err(TooLarge { bytes: 4097, max: 4096 }));
        assert_eq!(FrameDecoder { frame_max: 0 }.decode(b"\xff\xff\xff\xff"), Ok(None));
    }

    #[test]
    fn keys_and_numbers_are_the_same_thing() {
        for (number, key) in (1..).zip(Key::ALL) {
            assert_eq!((*key as u16, Key::from_number(number)), (number, Some(*key)));
        }
        assert!(Key::from_number(0).is_none() && Key::from_number(32).is_none());
        assert!(Frame::decode(b"\0\x63\0\x01").is_err() && Frame::decode(b"\0").is_err());
    }
}
