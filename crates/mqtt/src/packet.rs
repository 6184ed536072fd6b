//! The packets that clients send (chapter 3).

use crate::properties::Allowed;
use crate::wire::{self, Reader};
use crate::{Error, Properties, Property, Reason, topic};

/// A protocol version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// MQTT 3.1.
    V31,
    /// MQTT 3.1.1.
    V311,
    /// MQTT 5.0.
    V5,
}

/// A quality of service level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Qos {
    /// QoS 0.
    #[default]
    AtMostOnce = 0,
    /// QoS 1.
    AtLeastOnce = 1,
    /// QoS 2.
    ExactlyOnce = 2,
}

impl Qos {
    /// The level in the two lowest bits.
    ///
    /// # Errors
    /// Both bits are set.
    #[inline]
    pub fn from_bits(bits: u8) -> Result<Self, Error> {
        match bits & 3 {
            0 => Ok(Self::AtMostOnce),
            1 => Ok(Self::AtLeastOnce),
            2 => Ok(Self::ExactlyOnce),
            _ => Err(Error::malformed("QoS 3 does not exist")),
        }
    }
}

/// The first two to five bytes of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FixedHeader {
    /// The packet type and its flags.
    pub first_byte: u8,
    /// The length of the fixed header.
    pub header_bytes: usize,
    /// The length of the whole packet.
    pub packet_bytes: usize,
}

impl FixedHeader {
    /// Decodes the header at the start of `input`, or returns `None` if it is incomplete.
    ///
    /// # Errors
    /// The length is malformed.
    #[inline]
    pub fn decode(input: &[u8]) -> Result<Option<Self>, Error> {
        let Some((&first_byte, rest)) = input.split_first() else { return Ok(None) };
        Ok(wire::variable(rest)?.map(|(remaining, length_bytes)| {
            let header_bytes = 1 + length_bytes;
            Self { first_byte, header_bytes, packet_bytes: header_bytes + remaining as usize }
        }))
    }

    /// The rest of the packet that starts `input`, or `None` if it is incomplete.
    #[inline]
    #[must_use]
    pub fn body<'a>(&self, input: &'a [u8]) -> Option<&'a [u8]> {
        input.get(self.header_bytes..self.packet_bytes)
    }

    /// Whether the packet is a CONNECT.
    #[must_use]
    pub fn is_connect(&self) -> bool {
        self.first_byte == 0x10
    }

    /// Whether the packet is a PUBLISH.
    #[inline]
    #[must_use]
    pub fn is_publish(&self) -> bool {
        self.first_byte >> 4 == 3
    }

    /// Whether the packet is a PUBACK, PUBREC, PUBREL or PUBCOMP.
    #[must_use]
    pub fn is_ack(&self) -> bool {
        (4..=7).contains(&(self.first_byte >> 4))
    }
}

/// An application message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Message<'a> {
    /// The topic name. In a PUBLISH with a topic alias it can be empty.
    pub topic: &'a str,
    /// The quality of service.
    pub qos: Qos,
    /// The RETAIN flag.
    pub retain: bool,
    /// The properties.
    pub properties: Properties<'a>,
    /// The payload.
    pub payload: &'a [u8],
}

/// The will of a CONNECT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Will<'a> {
    /// The message to publish.
    pub message: Message<'a>,
    /// The Will Delay Interval in seconds.
    pub delay_secs: u32,
}

/// A CONNECT packet. It has no `Debug` implementation because it contains a password.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Connect<'a> {
    /// The protocol version.
    pub version: Version,
    /// Clean Start, or Clean Session before MQTT 5.0.
    pub clean_start: bool,
    /// The keep-alive interval in seconds; 0 disables it.
    pub keep_alive_secs: u16,
    /// The properties.
    pub properties: Properties<'a>,
    /// The client identifier, which can be empty.
    pub client_id: &'a str,
    /// The will.
    pub will: Option<Will<'a>>,
    /// The user name.
    pub user: Option<&'a str>,
    /// The password.
    pub password: Option<&'a [u8]>,
}

const INVALID_TOPIC: Error = Error::new(Reason::TOPIC_NAME_INVALID, "the topic name is empty or contains a wildcard");

impl<'a> Connect<'a> {
    /// Reads the protocol version from the body of a CONNECT. It determines the form of the CONNACK, even if the rest is invalid.
    ///
    /// # Errors
    /// The protocol is not MQTT, or its version is unknown.
    pub fn version(body: &[u8]) -> Result<Version, Error> {
        Self::read_version(&mut Reader(body))
    }

    fn read_version(input: &mut Reader<'_>) -> Result<Version, Error> {
        // Mosquitto bridges set the highest bit. RabbitMQ does not support that extension either, and a bridge then retries without it.
        match (input.binary()?, input.u8()?) {
            (b"MQIsdp", 3) => Ok(Version::V31),
            (b"MQTT", 4) => Ok(Version::V311),
            (b"MQTT", 5) => Ok(Version::V5),
            (b"MQTT" | b"MQIsdp", _) => {
                Err(Error::new(Reason::UNSUPPORTED_PROTOCOL_VERSION, "unsupported protocol version"))
            }
            _ => Err(Error::malformed("unknown protocol name")),
        }
    }

    /// Decodes the body of a CONNECT.
    ///
    /// # Errors
    /// The packet is invalid.
    pub fn decode(body: &'a [u8]) -> Result<Self, Error> {
        let mut input = Reader(body);
        let version = Self::read_version(&mut input)?;
        let flags = input.u8()?;
        let has = |bit: u8| flags & bit != 0;
        if has(0x01) || (!has(0x04) && has(0x38) && version != Version::V31) {
            return Err(Error::malformed("invalid connect flags"));
        }
        let keep_alive_secs = input.u16()?;
        let properties = read_properties(&mut input, version, Allowed::CONNECT)?;
        let client_id = input.string()?;
        let will = has(0x04).then(|| read_will(&mut input, version, flags)).transpose()?;
        let user = has(0x80).then(|| input.string()).transpose()?;
        let password = has(0x40).then(|| input.binary()).transpose()?;
        input.finish()?;
        Ok(Self { version, clean_start: has(0x02), keep_alive_secs, properties, client_id, will, user, password })
    }
}

fn read_will<'a>(input: &mut Reader<'a>, version: Version, flags: u8) -> Result<Will<'a>, Error> {
    let properties = read_properties(input, version, Allowed::WILL)?;
    let (topic, payload) = (input.string()?, input.binary()?);
    if !topic::is_valid_name(topic) {
        return Err(INVALID_TOPIC);
    }
    let delay = properties.iter().find_map(|it| if let Property::WillDelay(secs) = it { Some(secs) } else { None });
    let message = Message { topic, qos: Qos::from_bits(flags >> 3)?, retain: flags & 0x20 != 0, properties, payload };
    Ok(Will { message, delay_secs: delay.unwrap_or(0) })
}

#[inline]
fn read_properties<'a>(input: &mut Reader<'a>, version: Version, allowed: Allowed) -> Result<Properties<'a>, Error> {
    if version == Version::V5 { Properties::decode(input, allowed) } else { Ok(Properties::default()) }
}

/// A PUBLISH packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Publish<'a> {
    /// The message.
    pub message: Message<'a>,
    /// The packet identifier; 0 for QoS 0.
    pub packet_id: u16,
    /// The topic alias.
    pub alias: Option<u16>,
    /// The DUP flag, which every retransmission has.
    pub dup: bool,
}

/// The packets that acknowledge a PUBLISH. The values are their first bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckKind {
    /// PUBACK.
    Ack = 0x40,
    /// PUBREC.
    Received = 0x50,
    /// PUBREL.
    Release = 0x62,
    /// PUBCOMP.
    Complete = 0x70,
}

/// A PUBACK, PUBREC, PUBREL or PUBCOMP packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack {
    /// The packet type.
    pub kind: AckKind,
    /// The packet identifier of the PUBLISH.
    pub packet_id: u16,
    /// The result.
    pub reason: Reason,
}

/// When a subscription receives retained messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RetainHandling {
    /// After every SUBSCRIBE.
    #[default]
    Always = 0,
    /// Only if the subscription is new.
    IfNew = 1,
    /// Never.
    Never = 2,
}

/// The options of a subscription (section 3.8.3.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SubscriptionOptions {
    /// The maximum QoS.
    pub qos: Qos,
    /// The client does not receive its own messages.
    pub no_local: bool,
    /// Forwarded messages keep their RETAIN flag.
    pub retain_as_published: bool,
    /// When retained messages are sent.
    pub retain_handling: RetainHandling,
    /// The subscription identifier; 0 means none.
    pub id: u32,
}

impl SubscriptionOptions {
    /// Decodes the options byte.
    ///
    /// # Errors
    /// A reserved bit or value is used.
    pub fn from_byte(byte: u8, id: u32) -> Result<Self, Error> {
        let retain_handling = match byte >> 4 {
            0 => RetainHandling::Always,
            1 => RetainHandling::IfNew,
            2 => RetainHandling::Never,
            3 => return Err(Error::protocol("retain handling 3 does not exist")),
            _ => return Err(Error::malformed("reserved subscription options are set")),
        };
        let (no_local, retain_as_published) = (byte & 4 != 0, byte & 8 != 0);
        Ok(Self { qos: Qos::from_bits(byte)?, no_local, retain_as_published, retain_handling, id })
    }

    /// The options byte.
    #[must_use]
    pub fn to_byte(self) -> u8 {
        let flags = u8::from(self.no_local) << 2 | u8::from(self.retain_as_published) << 3;
        self.qos as u8 | flags | (self.retain_handling as u8) << 4
    }
}

/// The most filters in a SUBSCRIBE or UNSUBSCRIBE. Each one is a change to the cluster's metadata.
const MAX_FILTERS: usize = 10_000;

/// A packet that a client may send after CONNECT.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are those of the specification")]
pub enum Packet<'a> {
    Publish(Publish<'a>),
    Ack(Ack),
    Subscribe { packet_id: u16, filters: Vec<(&'a str, SubscriptionOptions)> },
    Unsubscribe { packet_id: u16, filters: Vec<&'a str> },
    PingRequest,
    Disconnect { reason: Reason, session_expiry_secs: Option<u32> },
}

impl<'a> Packet<'a> {
    /// Decodes a packet. Topic filters are not validated, because an invalid filter fails only its own subscription.
    ///
    /// # Errors
    /// The packet is invalid, or a connected client must not send it.
    #[inline]
    pub fn decode(version: Version, first_byte: u8, body: &'a [u8]) -> Result<Self, Error> {
        let mut input = Reader(body);
        // MQTT 3.1 sets DUP on every kind of packet that it sends again.
        let first = if version == Version::V31 { first_byte & !0x08 } else { first_byte };
        let packet = match first {
            0x30..=0x3F => return read_publish(input, version, first).map(Self::Publish),
            0x40 => read_ack(&mut input, version, AckKind::Ack)?,
            0x50 => read_ack(&mut input, version, AckKind::Received)?,
            0x62 => read_ack(&mut input, version, AckKind::Release)?,
            0x70 => read_ack(&mut input, version, AckKind::Complete)?,
            0x82 => read_subscribe(&mut input, version)?,
            0xA2 => {
                let packet_id = input.packet_id()?;
                read_properties(&mut input, version, Allowed::UNSUBSCRIBE)?;
                Self::Unsubscribe { packet_id, filters: read_filters(&mut input, Reader::string)? }
            }
            0xC0 => Self::PingRequest,
            0xE0 => {
                let (reason, properties) = read_reason(&mut input, version, Allowed::DISCONNECT)?;
                Self::Disconnect { reason, session_expiry_secs: properties.session_expiry() }
            }
            0x10 => return Err(Error::protocol("the client sent a second CONNECT")),
            0x20 | 0x90 | 0xB0 | 0xD0 => {
                return Err(Error::protocol("the client sent a packet that only servers send"));
            }
            0xF0 => return Err(Error::protocol("AUTH is not supported")),
            _ => return Err(Error::malformed("unknown packet type or invalid flags")),
        };
        input.finish()?;
        Ok(packet)
    }
}

#[inline]
fn read_publish(mut input: Reader<'_>, version: Version, first: u8) -> Result<Publish<'_>, Error> {
    let qos = Qos::from_bits(first >> 1)?;
    let topic = input.string()?;
    let packet_id = if qos == Qos::AtMostOnce { 0 } else { input.packet_id()? };
    let properties = read_properties(&mut input, version, Allowed::PUBLISH)?;
    let mut alias = None;
    for property in properties.iter() {
        match property {
            Property::TopicAlias(value) => alias = Some(value),
            Property::SubscriptionId(_) => {
                return Err(Error::protocol("a PUBLISH from a client has a subscription identifier"));
            }
            _ => {}
        }
    }
    if topic.is_empty() && alias.is_none() {
        return Err(Error::protocol("a PUBLISH has neither a topic name nor a topic alias"));
    }
    if !topic.is_empty() && !topic::is_valid_name(topic) {
        return Err(INVALID_TOPIC);
    }
    let message = Message { topic, qos, retain: first & 1 != 0, properties, payload: input.0 };
    Ok(Publish { message, packet_id, alias, dup: first & 8 != 0 })
}

#[inline]
fn read_ack<'a>(input: &mut Reader<'a>, version: Version, kind: AckKind) -> Result<Packet<'a>, Error> {
    let packet_id = input.packet_id()?;
    let (reason, _) = read_reason(input, version, Allowed::ACK)?;
    Ok(Packet::Ack(Ack { kind, packet_id, reason }))
}

/// Reads a reason code and properties. Both are optional at the end of a packet.
#[inline]
fn read_reason<'a>(
    input: &mut Reader<'a>,
    version: Version,
    allowed: Allowed,
) -> Result<(Reason, Properties<'a>), Error> {
    if version != Version::V5 || input.is_empty() {
        return Ok((Reason::SUCCESS, Properties::default()));
    }
    let reason = Reason(input.u8()?);
    Ok((reason, if input.is_empty() { Properties::default() } else { Properties::decode(input, allowed)? }))
}

fn read_subscribe<'a>(input: &mut Reader<'a>, version: Version) -> Result<Packet<'a>, Error> {
    let packet_id = input.packet_id()?;
    let properties = read_properties(input, version, Allowed::SUBSCRIBE)?;
    let id = properties.iter().find_map(|it| if let Property::SubscriptionId(id) = it { Some(id) } else { None });
    let filters = read_filters(input, |input| {
        let (filter, byte) = (input.string()?, input.u8()?);
        if version != Version::V5 && byte > 3 {
            return Err(Error::malformed("reserved subscription options are set"));
        }
        let options = SubscriptionOptions::from_byte(byte, id.unwrap_or(0))?;
        if options.no_local && filter.starts_with(topic::SHARED_PREFIX) {
            return Err(Error::protocol("a shared subscription has the No Local option"));
        }
        Ok((filter, options))
    })?;
    Ok(Packet::Subscribe { packet_id, filters })
}

fn read_filters<'a, T>(
    input: &mut Reader<'a>,
    read: impl Fn(&mut Reader<'a>) -> Result<T, Error>,
) -> Result<Vec<T>, Error> {
    let mut filters = Vec::new();
    while !input.is_empty() {
        if filters.len() == MAX_FILTERS {
            return Err(Error::new(Reason::QUOTA_EXCEEDED, "the packet has more than 10,000 topic filters"));
        }
        filters.push(read(input)?);
    }
    if filters.is_empty() { Err(Error::protocol("the packet has no topic filter")) } else { Ok(filters) }
}
