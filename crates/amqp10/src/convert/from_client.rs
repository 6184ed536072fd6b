//! From AMQP 1.0 to 0-9-1.

use std::borrow::Cow;

use amqp::{ArrayWriter, MAX_NAME_BYTES, PropertiesBuilder, RawValue, TableWriter};

use super::kept::plain_data;
use super::{AMQP10_TYPE, DEATHS, Kept, OPT_DEATHS, death, urn};
use crate::address;
use crate::message::Message;
use crate::value::{Items, Value};

/// Properties with a delivery mode alone, which is 2 (AMQP 0-9-1 section 4.2.6.1).
const DURABLE: [u8; 3] = [0x10, 0, 2];
/// Annotations that say what this server wrote there itself when the message came to a client.
const OF_THE_SERVER: [&str; 2] = ["x-routing-key", "x-exchange"];

/// A header, before all are in order.
enum Header<'a> {
    Value(Value<'a>),
    Deaths(ArrayWriter),
}

/// Appends properties and body of a message as 0-9-1 has them, with what is kept beside them. Returns the length of the properties, in bytes.
///
/// # Panics
/// If the message is larger than 4 GiB, which no limit allows.
pub fn from_client(message: &Message<'_>, out: &mut Vec<u8>) -> u32 {
    let start = out.len();
    if let Some((properties, data)) = bare_parts(message) {
        out.extend_from_slice(properties);
        out.extend_from_slice(data);
        return properties.len() as u32;
    }
    out.extend_from_slice(&properties(message));
    let properties_bytes = out.len() - start;
    match message.data() {
        Some(data) => data.for_each(|(_, data)| out.extend_from_slice(data)),
        None => out.extend_from_slice(message.body),
    }
    u32::try_from(properties_bytes).expect("messages are smaller than 4 GiB")
}

/// The 0-9-1 properties and body of a message that needs no conversion, because it has only data and a durability flag.
#[inline]
#[must_use]
pub fn bare_parts<'a>(message: &Message<'a>) -> Option<(&'static [u8], &'a [u8])> {
    let data = says_little(message).then(|| plain_data(message))??;
    Some((if message.header.durable { &DURABLE } else { &[0, 0] }, data))
}

/// Whether a message says nothing but that it is durable, and what it has to say: many do not.
fn says_little(message: &Message<'_>) -> bool {
    let items = [message.annotations, message.property_fields, message.application_properties];
    let header = &message.header;
    items.iter().all(Items::is_empty) && header.priority.is_none() && header.ttl_ms.is_none()
}

fn properties(message: &Message<'_>) -> Vec<u8> {
    let Message { header, properties, .. } = message;
    let mut headers = headers(message);
    let mut builder = PropertiesBuilder::new();
    if header.durable {
        builder = builder.set_delivery_mode(2);
    }
    if let Some(priority) = header.priority {
        builder = builder.set_priority(priority);
    }
    if let Some(ttl_ms) = header.ttl_ms {
        builder = builder.set_expiration(ttl_ms.to_string().as_bytes());
    }
    if let Some(id) = id(properties.message_id, "x-message-id", &mut headers) {
        builder = builder.set_message_id(id.as_bytes());
    }
    if let Some(id) = id(properties.correlation_id, "x-correlation-id", &mut headers) {
        builder = builder.set_correlation_id(id.as_bytes());
    }
    let is_text = |text: &&[u8]| text.len() <= MAX_NAME_BYTES && !text.contains(&0) && str::from_utf8(text).is_ok();
    if let Some(user) = properties.user_id.filter(is_text) {
        builder = builder.set_user_id(user);
    }
    let short = |text: Option<&str>| text.filter(|text| text.len() <= MAX_NAME_BYTES).map(str::to_owned);
    let reply_to = short(properties.reply_to).and_then(|address| match address.strip_prefix("/queues/") {
        Some(queue) => address::decode(queue).map(Cow::into_owned),
        None => Some(address),
    });
    if let Some(reply_to) = reply_to {
        builder = builder.set_reply_to(reply_to.as_bytes());
    }
    if let Some(content_type) = short(properties.content_type) {
        builder = builder.set_content_type(content_type.as_bytes());
    }
    if let Some(content_encoding) = short(properties.content_encoding) {
        builder = builder.set_content_encoding(content_encoding.as_bytes());
    }
    if let Some(seconds) = properties.creation_time_ms.and_then(|ms| u64::try_from(ms / 1000).ok()) {
        builder = builder.set_timestamp(seconds);
    }
    if let Some(group) = short(properties.group_id) {
        builder = builder.set_app_id(group.as_bytes());
    }
    let kind = match message.annotation("x-basic-type") {
        _ if message.data().is_none() => Some(AMQP10_TYPE),
        Some(kind) => kind.text(),
        None => None,
    };
    if let Some(kind) = kind {
        builder = builder.set_message_type(kind.as_bytes());
    }
    let table = table(headers);
    if let Some(kept) = Kept::of(message) {
        builder = builder.set_headers_and_sections(table, &kept);
    } else if !table.table().is_empty() {
        builder = builder.set_headers_raw(&table.finish());
    }
    builder.build()
}

/// Annotations and application properties as headers; where two have the same name, the first counts.
fn headers<'a>(message: &Message<'a>) -> Vec<(&'a str, Header<'a>)> {
    let of_annotation = |(key, value): (Value<'a>, Value<'a>)| {
        let name = key.text().filter(|name| name.len() <= MAX_NAME_BYTES)?;
        match name {
            "x-cc" => Some(("CC", Header::Value(value))),
            "x-opt-rabbitmq-received-time" => match value {
                Value::Timestamp(ms) => Some(("timestamp_in_ms", Header::Value(Value::Long(ms)))),
                _ => None,
            },
            OPT_DEATHS => death::from_annotation(value).map(|deaths| (DEATHS, Header::Deaths(deaths))),
            DEATHS => None,
            name if name.starts_with("x-basic-") || OF_THE_SERVER.contains(&name) => None,
            name => Some((name, Header::Value(value))),
        }
    };
    let of_application = |(key, value): (Value<'a>, Value<'a>)| match key {
        Value::String(name) if name.len() <= MAX_NAME_BYTES => Some((name, Header::Value(value))),
        _ => None,
    };
    let annotations = message.annotations.pairs().filter_map(of_annotation);
    annotations.chain(message.application_properties.pairs().filter_map(of_application)).collect()
}

/// An id as text. What is none becomes a header.
fn id<'a>(id: Value<'a>, header: &'a str, headers: &mut Vec<(&'a str, Header<'a>)>) -> Option<Cow<'a, str>> {
    match id {
        Value::Uuid(uuid) => Some(urn(uuid).into()),
        Value::Ulong(number) => Some(number.to_string().into()),
        Value::String(text) if text.len() <= MAX_NAME_BYTES => Some(text.into()),
        Value::String(_) | Value::Binary(_) => {
            headers.push((header, Header::Value(id)));
            None
        }
        _ => None,
    }
}

fn table(mut headers: Vec<(&str, Header<'_>)>) -> TableWriter {
    headers.sort_by_key(|(name, _)| *name);
    headers.dedup_by_key(|(name, _)| *name);
    let mut table = TableWriter::new();
    for (name, header) in headers {
        match header {
            // Ids keep their type.
            Header::Value(Value::Binary(id)) if matches!(name, "x-message-id" | "x-correlation-id") => {
                table.put(name, RawValue::Bytes(id));
            }
            Header::Value(value) => put_value(value, &mut |value| table.put(name, value)),
            Header::Deaths(deaths) => table.put(name, RawValue::Array(deaths.array())),
        }
    }
    table
}

/// Hands `put` a value as a field of a table. Characters and decimal numbers have no type there that RabbitMQ would use, and are left out.
///
/// It recurses, so the value must have passed [`Value::check`].
pub(super) fn put_value(value: Value<'_>, put: &mut dyn FnMut(RawValue<'_>)) {
    put(match value {
        Value::Null => RawValue::Void,
        Value::Bool(value) => RawValue::Bool(value),
        Value::Ubyte(value) => RawValue::U8(value),
        Value::Ushort(value) => RawValue::U16(value),
        Value::Uint(value) => RawValue::U32(value),
        Value::Ulong(value) => RawValue::I64(value.cast_signed()),
        Value::Byte(value) => RawValue::I8(value),
        Value::Short(value) => RawValue::I16(value),
        Value::Int(value) => RawValue::I32(value),
        Value::Long(value) => RawValue::I64(value),
        Value::Float(value) => RawValue::F32(value),
        Value::Double(value) => RawValue::F64(value),
        Value::Timestamp(ms) => RawValue::Timestamp((ms / 1000).cast_unsigned()),
        Value::Binary(bytes) => RawValue::LongStr(bytes),
        Value::String(text) | Value::Symbol(text) => RawValue::LongStr(text.as_bytes()),
        Value::Uuid(uuid) => return put(RawValue::LongStr(urn(uuid).as_bytes())),
        Value::Char(_) | Value::Decimal(_) => return,
        Value::Described(described) => return put_value(described.value().unwrap_or(Value::Null), put),
        Value::List(items) => return put_items(items.iter().map_while(Result::ok), put),
        Value::Array(items) => return put_items(items.iter().map_while(Result::ok), put),
        Value::Map(map) => {
            let mut table = TableWriter::new();
            for (key, value) in map.pairs() {
                if let Some(name) = key.text().filter(|name| name.len() <= MAX_NAME_BYTES) {
                    put_value(value, &mut |value| table.put(name, value));
                }
            }
            return put(RawValue::Table(table.table()));
        }
    });
}

fn put_items<'a>(items: impl Iterator<Item = Value<'a>>, put: &mut dyn FnMut(RawValue<'_>)) {
    let mut array = ArrayWriter::new();
    items.for_each(|item| put_value(item, &mut |item| array.put(item)));
    put(RawValue::Array(array.array()));
}
