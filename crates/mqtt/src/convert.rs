//! Conversion between MQTT messages and stored messages, with RabbitMQ's mapping.
//!
//! | MQTT | AMQP 0-9-1 | AMQP 1.0 |
//! |---|---|---|
//! | QoS 1 or 2 | `delivery-mode` 2 | `durable` |
//! | Content Type | `content-type` | `content-type` |
//! | Correlation Data | `correlation-id`, or the header `x-correlation-id` | `correlation-id` |
//! | Response Topic | the header `x-reply-to-topic` | `reply-to` |
//! | Message Expiry Interval | `expiration` | `ttl` |
//! | User Property | headers | application properties, or annotations if the name starts with `x-` |
//! | Payload Format Indicator | | a string as `amqp-value` |
//!
//! What only MQTT subscribers need is stored in the [extension](Kept::extension) of the AMQP 1.0 sections, which no client can see or set:
//!
//! ```text
//! u8 flags (QoS in bits 0 and 1, RETAIN in bit 2) │ u64 expiry time in ms, or 0 │ string topic │ string publisher │ forwarded properties
//! ```

use std::borrow::Cow;
use std::collections::BTreeMap;

use amqp::{MAX_NAME_BYTES, MAX_TTL_MS, PropertiesBuilder, RawValue, TableWriter};
use amqp10::convert::{AMQP10_TYPE, Kept};
use amqp10::message::section;
use amqp10::value::Value;
use amqp10::{address, encode};
use bytes::{BufMut, Bytes, BytesMut};

use crate::topic::{self, KeyMapping};
use crate::wire::{Reader, as_string, put_binary};
use crate::{Message, Property, Qos};

const REPLY_TOPIC: &str = "x-reply-to-topic";
const CORRELATION_ID: &str = "x-correlation-id";
const CLIENT_ID: &str = "x-opt-mqtt-client-id";
/// The content type of a payload that is an encoded AMQP 1.0 body.
const AMQP10_CONTENT: &str = "message/vnd.rabbitmq.amqp";

/// Stored properties that have only a `delivery-mode`.
const TRANSIENT: &[u8] = &[0x10, 0, 1];
const PERSISTENT: &[u8] = &[0x10, 0, 2];
const RETAIN: u8 = 4;

/// The settings of the conversion.
#[derive(Clone, Copy, Debug)]
pub struct Mapping<'a> {
    /// The topic exchange of MQTT.
    pub exchange: &'a str,
    /// How topics map to keys.
    pub keys: KeyMapping,
}

/// What a stored message records about its publisher.
#[derive(Clone, Copy, Debug, Default)]
pub struct Publisher<'a> {
    /// The client identifier.
    pub client_id: &'a str,
    /// The publisher has a No Local subscription, which must recognize the message.
    pub has_no_local: bool,
    /// The client identifier is added as `x-opt-mqtt-client-id`.
    pub is_annotated: bool,
    /// Subscribers must be able to tell that the message comes from MQTT, because alias bindings exist.
    pub is_marked: bool,
}

/// The time at which a message expires that is published at `now_ms`.
#[must_use]
pub fn expiry_time(message: &Message<'_>, now_ms: u64) -> Option<u64> {
    message.properties.message_expiry().map(|secs| now_ms + u64::from(secs) * 1000)
}

/// The Message Expiry Interval of a message that is delivered at `now_ms`.
#[must_use]
pub fn remaining_secs(expires_at_ms: u64, now_ms: u64) -> u32 {
    u32::try_from(expires_at_ms.saturating_sub(now_ms).div_ceil(1000)).unwrap_or(u32::MAX)
}

/// The properties of a message that have an equivalent in AMQP.
#[derive(Default)]
struct Fields<'a> {
    is_text: bool,
    content_type: Option<&'a str>,
    reply_key: Option<String>,
    correlation: Option<&'a [u8]>,
    /// The first value of each user property.
    user: BTreeMap<&'a str, &'a str>,
}

impl Mapping<'_> {
    /// The AMQP 0-9-1 properties with which a message is stored. Its payload is the body. Most messages need no allocation.
    #[inline]
    pub fn to_stored(
        &self,
        message: &Message<'_>,
        publisher: Publisher<'_>,
        now_ms: impl FnOnce() -> u64,
    ) -> Cow<'static, [u8]> {
        let is_plain = !message.retain
            && !publisher.has_no_local
            && !publisher.is_annotated
            && !publisher.is_marked
            && message.properties.iter().all(|property| matches!(property, Property::TopicAlias(_)))
            && !self.keys.is_ambiguous(message.topic);
        match message.qos {
            Qos::AtMostOnce if is_plain => Cow::Borrowed(TRANSIENT),
            Qos::AtLeastOnce if is_plain => Cow::Borrowed(PERSISTENT),
            _ => Cow::Owned(self.extended(message, publisher, now_ms())),
        }
    }

    fn extended(&self, message: &Message<'_>, publisher: Publisher<'_>, now_ms: u64) -> Vec<u8> {
        let mut fields = self.fields(message);
        if publisher.is_annotated {
            fields.user.insert(CLIENT_ID, publisher.client_id);
        }
        let mut extension = vec![message.qos as u8 | if message.retain { RETAIN } else { 0 }];
        extension.put_u64(expiry_time(message, now_ms).unwrap_or(0));
        put_binary(&mut extension, if self.keys.is_ambiguous(message.topic) { message.topic.as_bytes() } else { &[] });
        put_binary(&mut extension, if publisher.has_no_local { publisher.client_id.as_bytes() } else { &[] });
        message.properties.encode_forwarded(&mut extension);

        let mut builder =
            PropertiesBuilder::new().set_delivery_mode(if message.qos == Qos::AtMostOnce { 1 } else { 2 });
        if let Some(content_type) = fields.content_type.filter(|text| text.len() <= MAX_NAME_BYTES) {
            builder = builder.set_content_type(content_type.as_bytes());
        }
        if let Some(secs) = message.properties.message_expiry() {
            builder = builder.set_expiration((u64::from(secs) * 1000).min(MAX_TTL_MS).to_string().as_bytes());
        }
        let is_header = |name: &str| name.len() <= MAX_NAME_BYTES && name != amqp::SECTIONS;
        let mut headers: BTreeMap<&str, &[u8]> = fields
            .user
            .iter()
            .filter(|(name, _)| is_header(name))
            .map(|(name, value)| (*name, value.as_bytes()))
            .collect();
        headers.extend(fields.reply_key.as_ref().map(|key| (REPLY_TOPIC, key.as_bytes())));
        match fields.correlation {
            Some(id) if id.len() <= MAX_NAME_BYTES && as_string(id).is_some() => {
                builder = builder.set_correlation_id(id)
            }
            Some(id) => _ = headers.insert(CORRELATION_ID, id),
            None => {}
        }
        let mut table = TableWriter::new();
        headers.iter().for_each(|(name, value)| table.put(name, RawValue::LongStr(value)));
        builder.set_headers_and_sections(table, &self.sections(&fields, message.payload, &extension)).build()
    }

    fn fields<'a>(&self, message: &Message<'a>) -> Fields<'a> {
        let mut fields = Fields::default();
        for property in message.properties.iter() {
            match property {
                Property::PayloadFormat(format) => fields.is_text = format == 1,
                Property::ContentType(text) if text.is_ascii() => fields.content_type = Some(text),
                Property::ResponseTopic(name) => self.keys.routing_key(name, fields.reply_key.insert(String::new())),
                Property::CorrelationData(id) => fields.correlation = Some(id),
                Property::User(name, value) => _ = fields.user.entry(name).or_insert(value),
                _ => {}
            }
        }
        fields
    }

    /// What AMQP 1.0 consumers receive around the payload.
    fn sections(&self, fields: &Fields<'_>, payload: &[u8], extension: &[u8]) -> Vec<u8> {
        let (annotated, application): (Vec<_>, Vec<_>) =
            fields.user.iter().partition(|(name, _)| name.starts_with("x-"));
        let mut annotations = BytesMut::new();
        if !annotated.is_empty() {
            encode::map(&mut annotations, |map| {
                for (name, value) in annotated.into_iter().filter(|(name, _)| name.is_ascii()) {
                    map.entry(Value::Symbol(name), Value::String(value));
                }
            });
        }
        let mut front = BytesMut::new();
        if fields.reply_key.is_some() || fields.correlation.is_some() || fields.content_type.is_some() {
            let reply_to = fields.reply_key.as_ref().map(|key| self.address_prefix() + &address::encode(key));
            encode::composite(&mut front, section::PROPERTIES, |properties| {
                properties.put(Value::Null).put(Value::Null).put(Value::Null).put(Value::Null);
                properties.put(reply_to.as_deref().map_or(Value::Null, Value::String));
                properties.put(fields.correlation.map_or(Value::Null, Value::Binary));
                properties.put(fields.content_type.map_or(Value::Null, Value::Symbol));
            });
        }
        if !application.is_empty() {
            encode::descriptor_of(&mut front, section::APPLICATION_PROPERTIES);
            encode::map(&mut front, |map| {
                application
                    .into_iter()
                    .for_each(|(name, value)| _ = map.entry(Value::String(name), Value::String(value)));
            });
        }
        const STR32: u8 = 0xB1;
        const VBIN32: u8 = 0xB0;
        let is_text = fields.is_text && str::from_utf8(payload).is_ok();
        encode::descriptor_of(&mut front, if is_text { section::VALUE } else { section::DATA });
        front.put_u8(if is_text { STR32 } else { VBIN32 });
        front.put_u32(u32::try_from(payload.len()).expect("an MQTT packet is smaller than 4 GiB"));
        Kept::with_extension(&annotations, &front, payload.len(), extension)
    }

    /// The AMQP 1.0 address of the exchange, up to the routing key.
    fn address_prefix(&self) -> String {
        format!("/exchanges/{}/", address::encode(self.exchange))
    }

    /// Reads a stored message. Its topic name replaces the contents of `name`. With `forwarded`, its MQTT 5.0 properties, except for the
    /// expiry interval, are appended there.
    #[inline]
    pub fn from_stored<'a>(
        &self,
        routing_key: &str,
        stored: amqp::Properties<'a>,
        body: Bytes,
        name: &mut String,
        forwarded: Option<&mut Vec<u8>>,
    ) -> Stored<'a> {
        let qos = if stored.delivery_mode() == Some(2) { Qos::AtLeastOnce } else { Qos::AtMostOnce };
        let mut message = Stored {
            qos,
            retain: false,
            expiry: None,
            publisher: "",
            has_exact_topic: false,
            is_marked: false,
            payload: body,
        };
        name.clear();
        if stored.raw() != PERSISTENT && stored.raw() != TRANSIENT {
            self.read_details(&mut message, routing_key, stored, name, forwarded);
        }
        if !message.has_exact_topic {
            self.keys.name(routing_key, name);
        }
        message
    }

    fn read_details<'a>(
        &self,
        message: &mut Stored<'a>,
        routing_key: &str,
        stored: amqp::Properties<'a>,
        name: &mut String,
        forwarded: Option<&mut Vec<u8>>,
    ) {
        let ttl_ms = stored.expiration().and_then(|ttl| str::from_utf8(ttl).ok()?.parse::<u64>().ok());
        let extension = stored.sections().and_then(Kept::decode).and_then(|kept| Extension::decode(kept.extension()?));
        let Some(extension) = extension else {
            message.expiry = ttl_ms.map(|ttl_ms| Expiry::AfterSecs(u32::try_from(ttl_ms / 1000).unwrap_or(u32::MAX)));
            let format = unwrap_amqp10_body(stored, &mut message.payload);
            return forwarded.into_iter().for_each(|out| self.put_amqp_properties(stored, format, out));
        };
        (message.qos, message.retain, message.publisher) = (extension.qos, extension.retain, extension.publisher);
        // Dead-lettering removes the TTL, and can replace the routing key.
        message.is_marked = stored.headers().is_none_or(|headers| headers.get("x-death").is_none());
        message.expiry = ttl_ms.map(|_| Expiry::AtMs(extension.expires_at_ms)).filter(|_| extension.expires_at_ms != 0);
        self.keys.routing_key(extension.topic, name);
        message.has_exact_topic = !extension.topic.is_empty() && name == routing_key;
        name.clear();
        if message.has_exact_topic {
            name.push_str(extension.topic);
        }
        forwarded.into_iter().for_each(|out| out.extend_from_slice(extension.properties));
    }

    /// Appends the MQTT properties of a message that another protocol published.
    fn put_amqp_properties(&self, stored: amqp::Properties<'_>, format: BodyFormat, out: &mut Vec<u8>) {
        let headers = stored.headers().unwrap_or_default();
        let bytes_of = |name| match headers.get(name) {
            Some(RawValue::LongStr(bytes) | RawValue::Bytes(bytes)) => Some(bytes),
            _ => None,
        };
        if format == BodyFormat::Text {
            Property::PayloadFormat(1).encode(out);
        }
        let content_type = match format {
            BodyFormat::Encoded => Some(AMQP10_CONTENT),
            _ => stored.content_type().and_then(as_string),
        };
        content_type.into_iter().for_each(|text| Property::ContentType(text).encode(out));
        let address = || address::decode(as_string(stored.reply_to()?)?.strip_prefix(&self.address_prefix())?);
        if let Some(key) = bytes_of(REPLY_TOPIC).and_then(as_string).map(Cow::Borrowed).or_else(address) {
            let mut name = String::new();
            self.keys.name(&key, &mut name);
            if topic::is_valid_name(&name) {
                Property::ResponseTopic(&name).encode(out);
            }
        }
        let correlation = stored.correlation_id().or_else(|| bytes_of(CORRELATION_ID));
        if let Some(id) = correlation.filter(|id| id.len() <= usize::from(u16::MAX)) {
            Property::CorrelationData(id).encode(out);
        }
        for (name, value) in headers.iter() {
            let name = as_string(name).filter(|name| ![REPLY_TOPIC, CORRELATION_ID].contains(name));
            if let (Some(name), Some(value)) = (name, header_text(value)) {
                Property::User(name, &value).encode(out);
            }
        }
    }
}

/// The exact key of a stored message, if it has an ambiguous topic and still has the routing key of that topic.
#[must_use]
pub fn exact_key(stored: amqp::Properties<'_>, routing_key: &str) -> Option<String> {
    let topic = Extension::decode(Kept::decode(stored.sections()?)?.extension()?)?.topic;
    // The routing key shows which mapping the publisher's node used.
    [false, true].into_iter().find_map(|sparkplug| {
        let (keys, mut key, mut exact) = (KeyMapping { sparkplug }, String::new(), String::new());
        keys.routing_key(topic, &mut key);
        keys.exact_key(topic, &mut exact);
        (key == routing_key && key != exact).then_some(exact)
    })
}

/// When a stored message expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// At this time, in milliseconds since the Unix epoch.
    AtMs(u64),
    /// This many seconds after it was enqueued. The time of that is not known.
    AfterSecs(u32),
}

/// A stored message, as MQTT sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored<'a> {
    /// The QoS with which it was published.
    pub qos: Qos,
    /// The RETAIN flag with which it was published.
    pub retain: bool,
    /// When it expires.
    pub expiry: Option<Expiry>,
    /// The client identifier of a publisher that has a No Local subscription; otherwise empty.
    pub publisher: &'a str,
    /// The topic name could not be derived from the routing key.
    pub has_exact_topic: bool,
    /// Its routing key is known to come from an MQTT client.
    pub is_marked: bool,
    /// The payload.
    pub payload: Bytes,
}

struct Extension<'a> {
    qos: Qos,
    retain: bool,
    expires_at_ms: u64,
    topic: &'a str,
    publisher: &'a str,
    properties: &'a [u8],
}

impl<'a> Extension<'a> {
    fn decode(bytes: &'a [u8]) -> Option<Self> {
        let mut input = Reader(bytes);
        let flags = input.u8().ok()?;
        Some(Self {
            qos: Qos::from_bits(flags).ok()?,
            retain: flags & RETAIN != 0,
            expires_at_ms: u64::from_be_bytes(input.array().ok()?),
            topic: input.string().ok()?,
            publisher: input.string().ok()?,
            properties: input.0,
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum BodyFormat {
    Bytes,
    Text,
    /// Encoded AMQP 1.0 sections.
    Encoded,
}

/// Replaces an AMQP 1.0 `amqp-value` body with the value itself, if that is binary data or can be written as text.
fn unwrap_amqp10_body(stored: amqp::Properties<'_>, body: &mut Bytes) -> BodyFormat {
    if stored.message_type() != Some(AMQP10_TYPE.as_bytes()) {
        return BodyFormat::Bytes;
    }
    let value = body.strip_prefix(&[0, 0x53, section::VALUE as u8]);
    let text = match value.and_then(|value| amqp10::value::Reader::new(value).value().ok()) {
        Some(Value::Binary(bytes)) => {
            *body = body.slice_ref(bytes);
            return BodyFormat::Bytes;
        }
        Some(Value::String(text) | Value::Symbol(text)) => text.to_owned(),
        Some(Value::Null) => String::new(),
        Some(Value::Bool(value)) => value.to_string(),
        Some(Value::Ubyte(value)) => value.to_string(),
        Some(Value::Ushort(value)) => value.to_string(),
        Some(Value::Uint(value)) => value.to_string(),
        Some(Value::Ulong(value)) => value.to_string(),
        Some(Value::Byte(value)) => value.to_string(),
        Some(Value::Short(value)) => value.to_string(),
        Some(Value::Int(value)) => value.to_string(),
        Some(Value::Long(value)) => value.to_string(),
        Some(Value::Float(value)) => value.to_string(),
        Some(Value::Double(value)) => value.to_string(),
        _ => return BodyFormat::Encoded,
    };
    *body = text.into();
    BodyFormat::Text
}

/// A header value as the value of a user property. Binary data, arrays and tables have none.
fn header_text(value: RawValue<'_>) -> Option<Cow<'_, str>> {
    Some(match value {
        RawValue::LongStr(bytes) => as_string(bytes)?.into(),
        RawValue::Void => "".into(),
        RawValue::Bool(value) => value.to_string().into(),
        RawValue::U64(value) | RawValue::Timestamp(value) => value.to_string().into(),
        RawValue::F32(value) => value.to_string().into(),
        RawValue::F64(value) => value.to_string().into(),
        other => other.as_i64()?.to_string().into(),
    })
}
