//! MQTT 5.0 properties (section 2.2.2).

use bytes::BufMut;

use crate::wire::{Reader, put_binary, put_variable};
use crate::{Error, Reason, topic};

/// The largest property list of a packet. A message's user properties are also stored as AMQP headers, which must fit into one frame of
/// the default size, 128 KiB.
pub const MAX_PROPERTIES_BYTES: usize = 100 * 1024;

/// A property that this server reads or writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are those of the specification")]
pub enum Property<'a> {
    PayloadFormat(u8),
    MessageExpiry(u32),
    ContentType(&'a str),
    ResponseTopic(&'a str),
    CorrelationData(&'a [u8]),
    SubscriptionId(u32),
    SessionExpiry(u32),
    AssignedClientId(&'a str),
    AuthenticationMethod(&'a str),
    AuthenticationData(&'a [u8]),
    RequestProblemInformation(u8),
    WillDelay(u32),
    RequestResponseInformation(u8),
    ServerReference(&'a str),
    ReasonString(&'a str),
    ReceiveMaximum(u16),
    TopicAliasMaximum(u16),
    TopicAlias(u16),
    User(&'a str, &'a str),
    MaximumPacketSize(u32),
}

const USER: u8 = 38;

/// The identifiers that a client may use in a property list, as a bit set.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Allowed(u64);

impl Allowed {
    pub(crate) const CONNECT: Self = Self::of(&[17, 21, 22, 23, 25, 33, 34, 39]);
    pub(crate) const WILL: Self = Self::of(&[1, 2, 3, 8, 9, 24]);
    pub(crate) const PUBLISH: Self = Self::of(&[1, 2, 3, 8, 9, 11, 35]);
    pub(crate) const ACK: Self = Self::of(&[31]);
    pub(crate) const SUBSCRIBE: Self = Self::of(&[11]);
    pub(crate) const UNSUBSCRIBE: Self = Self::of(&[]);
    pub(crate) const DISCONNECT: Self = Self::of(&[17, 28, 31]);

    const fn of(ids: &[u8]) -> Self {
        match ids {
            [] => Self(1 << USER),
            [first, rest @ ..] => Self(1 << *first | Self::of(rest).0),
        }
    }
}

impl<'a> Property<'a> {
    fn decode(input: &mut Reader<'a>) -> Result<Self, Error> {
        Ok(match input.u8()? {
            1 => Self::PayloadFormat(input.u8()?),
            2 => Self::MessageExpiry(input.u32()?),
            3 => Self::ContentType(input.string()?),
            8 => Self::ResponseTopic(input.string()?),
            9 => Self::CorrelationData(input.binary()?),
            11 => Self::SubscriptionId(input.variable()?),
            17 => Self::SessionExpiry(input.u32()?),
            18 => Self::AssignedClientId(input.string()?),
            21 => Self::AuthenticationMethod(input.string()?),
            22 => Self::AuthenticationData(input.binary()?),
            23 => Self::RequestProblemInformation(input.u8()?),
            24 => Self::WillDelay(input.u32()?),
            25 => Self::RequestResponseInformation(input.u8()?),
            28 => Self::ServerReference(input.string()?),
            31 => Self::ReasonString(input.string()?),
            33 => Self::ReceiveMaximum(input.u16()?),
            34 => Self::TopicAliasMaximum(input.u16()?),
            35 => Self::TopicAlias(input.u16()?),
            USER => Self::User(input.string()?, input.string()?),
            39 => Self::MaximumPacketSize(input.u32()?),
            _ => return Err(Error::malformed("unknown property")),
        })
    }

    fn id(&self) -> u8 {
        match self {
            Self::PayloadFormat(_) => 1,
            Self::MessageExpiry(_) => 2,
            Self::ContentType(_) => 3,
            Self::ResponseTopic(_) => 8,
            Self::CorrelationData(_) => 9,
            Self::SubscriptionId(_) => 11,
            Self::SessionExpiry(_) => 17,
            Self::AssignedClientId(_) => 18,
            Self::AuthenticationMethod(_) => 21,
            Self::AuthenticationData(_) => 22,
            Self::RequestProblemInformation(_) => 23,
            Self::WillDelay(_) => 24,
            Self::RequestResponseInformation(_) => 25,
            Self::ServerReference(_) => 28,
            Self::ReasonString(_) => 31,
            Self::ReceiveMaximum(_) => 33,
            Self::TopicAliasMaximum(_) => 34,
            Self::TopicAlias(_) => 35,
            Self::User(..) => USER,
            Self::MaximumPacketSize(_) => 39,
        }
    }

    fn check_value(&self) -> Result<(), Error> {
        match *self {
            Self::PayloadFormat(2..) | Self::RequestProblemInformation(2..) | Self::RequestResponseInformation(2..) => {
                Err(Error::protocol("a property that must be 0 or 1 has another value"))
            }
            Self::SubscriptionId(0) | Self::ReceiveMaximum(0) | Self::MaximumPacketSize(0) => {
                Err(Error::protocol("a property that must not be 0 is 0"))
            }
            Self::ResponseTopic(name) if !topic::is_valid_name(name) => {
                Err(Error::protocol("the response topic is empty or contains a wildcard"))
            }
            _ => Ok(()),
        }
    }

    /// Whether a server passes the property on to subscribers unchanged.
    #[must_use]
    pub fn is_forwarded(&self) -> bool {
        matches!(
            self,
            Self::PayloadFormat(_)
                | Self::ContentType(_)
                | Self::ResponseTopic(_)
                | Self::CorrelationData(_)
                | Self::User(..)
        )
    }

    /// Appends the property to a property list.
    pub fn encode(&self, out: &mut impl BufMut) {
        out.put_u8(self.id());
        match *self {
            Self::PayloadFormat(value)
            | Self::RequestProblemInformation(value)
            | Self::RequestResponseInformation(value) => out.put_u8(value),
            Self::ReceiveMaximum(value) | Self::TopicAliasMaximum(value) | Self::TopicAlias(value) => {
                out.put_u16(value);
            }
            Self::MessageExpiry(value)
            | Self::SessionExpiry(value)
            | Self::WillDelay(value)
            | Self::MaximumPacketSize(value) => out.put_u32(value),
            Self::SubscriptionId(value) => put_variable(out, value as usize),
            Self::ContentType(text)
            | Self::ResponseTopic(text)
            | Self::AssignedClientId(text)
            | Self::AuthenticationMethod(text)
            | Self::ServerReference(text)
            | Self::ReasonString(text) => put_binary(out, text.as_bytes()),
            Self::CorrelationData(bytes) | Self::AuthenticationData(bytes) => put_binary(out, bytes),
            Self::User(name, value) => {
                put_binary(out, name.as_bytes());
                put_binary(out, value.as_bytes());
            }
        }
    }
}

/// An encoded property list, without its length.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Properties<'a>(&'a [u8]);

impl<'a> Properties<'a> {
    /// A list that was validated earlier. If it is invalid nevertheless, iteration ends at the first invalid property.
    #[must_use]
    pub fn from_raw_trusted(raw: &'a [u8]) -> Self {
        Self(raw)
    }

    /// Reads and validates a list with its length.
    #[inline]
    pub(crate) fn decode(input: &mut Reader<'a>, allowed: Allowed) -> Result<Self, Error> {
        let bytes = input.variable()? as usize;
        let raw = input.take(bytes)?;
        if bytes > MAX_PROPERTIES_BYTES {
            return Err(Error::new(Reason::PACKET_TOO_LARGE, "the properties are larger than 100 KiB"));
        }
        let (mut rest, mut seen) = (Reader(raw), 0_u64);
        while !rest.is_empty() {
            let property = Property::decode(&mut rest)?;
            let bit = 1 << property.id();
            if allowed.0 & bit == 0 {
                return Err(Error::malformed("a property is not allowed in this packet"));
            }
            if seen & bit != 0 && property.id() != USER {
                return Err(Error::protocol("a property occurs twice"));
            }
            seen |= bit;
            property.check_value()?;
        }
        Ok(Self(raw))
    }

    /// The encoded list.
    #[must_use]
    pub fn raw(&self) -> &'a [u8] {
        self.0
    }

    /// The properties in the order in which they were sent.
    pub fn iter(&self) -> impl Iterator<Item = Property<'a>> + use<'a> {
        let mut rest = Reader(self.0);
        std::iter::from_fn(move || if rest.is_empty() { None } else { Property::decode(&mut rest).ok() }).fuse()
    }

    /// The Message Expiry Interval in seconds.
    #[must_use]
    pub fn message_expiry(&self) -> Option<u32> {
        self.iter().find_map(|it| if let Property::MessageExpiry(secs) = it { Some(secs) } else { None })
    }

    /// The Session Expiry Interval in seconds.
    #[must_use]
    pub fn session_expiry(&self) -> Option<u32> {
        self.iter().find_map(|it| if let Property::SessionExpiry(secs) = it { Some(secs) } else { None })
    }

    /// The encoded list without [disallowed characters](topic::has_disallowed_character), or `None` if it has none. They become `_` in
    /// a topic and a space in other text, which keeps JSON valid.
    #[must_use]
    pub fn without_disallowed_characters(&self) -> Option<Vec<u8>> {
        let is_affected = self.iter().any(|property| match property {
            Property::ContentType(text) | Property::ResponseTopic(text) => topic::has_disallowed_character(text),
            Property::User(name, value) => {
                topic::has_disallowed_character(name) || topic::has_disallowed_character(value)
            }
            _ => false,
        });
        is_affected.then(|| {
            let (mut out, clean) = (Vec::new(), |text: &str, with: &str| text.replace(topic::is_disallowed, with));
            for property in self.iter() {
                match property {
                    Property::ContentType(text) => Property::ContentType(&clean(text, " ")).encode(&mut out),
                    Property::ResponseTopic(name) => Property::ResponseTopic(&clean(name, "_")).encode(&mut out),
                    Property::User(name, value) => {
                        Property::User(&clean(name, " "), &clean(value, " ")).encode(&mut out)
                    }
                    other => other.encode(&mut out),
                }
            }
            out
        })
    }

    /// Appends the properties that are [forwarded](Property::is_forwarded).
    pub fn encode_forwarded(&self, out: &mut impl BufMut) {
        self.iter().filter(Property::is_forwarded).for_each(|property| property.encode(out));
    }
}
