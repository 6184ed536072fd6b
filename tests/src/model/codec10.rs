//! The part of the AMQP 1.0 type system and message format that the model test needs.

use super::history::{History, MessageId};
use super::message::{Received, body, key_header};
use super::topology::KEY_HEADER;

const HEADER: u64 = 0x70;
const MESSAGE_ANNOTATIONS: u64 = 0x72;
const PROPERTIES: u64 = 0x73;
const APPLICATION_PROPERTIES: u64 = 0x74;
const DATA: u64 = 0x75;

/// An AMQP 1.0 value. The decoder returns all integers as `Ulong`, and symbols as `String`.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Value {
    Null,
    Bool(bool),
    Ubyte(u8),
    Uint(u32),
    Ulong(u64),
    Binary(Vec<u8>),
    String(String),
    Symbol(&'static str),
    List(Vec<Value>),
    /// Keys and values, alternating.
    Map(Vec<Value>),
    Described(u64, Box<Value>),
}

/// A described list: a performative, a terminus, an outcome or a message section.
pub(super) fn composite(code: u64, fields: impl Into<Vec<Value>>) -> Value {
    Value::Described(code, Box::new(Value::List(fields.into())))
}

impl Value {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let mut sized = |constructor: u8, bytes: &[u8]| {
            out.push(constructor);
            out.extend((bytes.len() as u32).to_be_bytes());
            out.extend_from_slice(bytes);
        };
        match self {
            Value::Binary(bytes) => sized(0xb0, bytes),
            Value::String(text) => sized(0xb1, text.as_bytes()),
            Value::Symbol(text) => sized(0xb3, text.as_bytes()),
            Value::List(items) | Value::Map(items) => {
                let mut bytes = (items.len() as u32).to_be_bytes().to_vec();
                items.iter().for_each(|item| item.encode(&mut bytes));
                sized(if matches!(self, Value::List(_)) { 0xd0 } else { 0xd1 }, &bytes);
            }
            Value::Null => out.push(0x40),
            Value::Bool(value) => out.push(if *value { 0x41 } else { 0x42 }),
            Value::Ubyte(value) => out.extend([0x50, *value]),
            Value::Uint(value) => out.extend([0x70].into_iter().chain(value.to_be_bytes())),
            Value::Ulong(value) => out.extend([0x80].into_iter().chain(value.to_be_bytes())),
            Value::Described(code, value) => {
                out.extend([0, 0x53, *code as u8]);
                value.encode(out);
            }
        }
    }

    /// Decodes the value at the start of `input` and advances past it. Arrays and UUIDs become `Null`.
    pub(super) fn decode(input: &mut &[u8]) -> Option<Value> {
        let integer = |bytes: &[u8]| bytes.iter().fold(0, |value, &byte| value << 8 | u64::from(byte));
        let constructor = *input.split_off_first()?;
        if constructor == 0 {
            let code = Value::decode(input)?.number().unwrap_or(u64::MAX);
            return Some(Value::Described(code, Box::new(Value::decode(input)?)));
        }
        // The high nibble of a constructor gives the width of the value, or of its size field.
        let width = *[0, 1, 2, 4, 8, 16, 1, 4, 1, 4, 1, 4].get(usize::from(constructor >> 4).checked_sub(4)?)?;
        let mut bytes = input.split_off(..width)?;
        if constructor >= 0xa0 {
            bytes = input.split_off(..integer(bytes) as usize)?;
        }
        Some(match constructor {
            0x41 | 0x42 => Value::Bool(constructor == 0x41),
            0x56 => Value::Bool(bytes != [0]),
            0x45 => Value::List(Vec::new()),
            0x43 | 0x44 | 0x50..=0x8f => Value::Ulong(integer(bytes)),
            0xa0 | 0xb0 => Value::Binary(bytes.to_vec()),
            0xa1 | 0xa3 | 0xb1 | 0xb3 => Value::String(String::from_utf8_lossy(bytes).into_owned()),
            0xc0..=0xdf => {
                let count = integer(bytes.split_off(..width)?);
                let items = (0..count).map(|_| Value::decode(&mut bytes)).collect::<Option<_>>()?;
                if constructor & 1 == 0 { Value::List(items) } else { Value::Map(items) }
            }
            _ => Value::Null,
        })
    }

    /// The descriptor of a described value.
    pub(super) fn code(&self) -> Option<u64> {
        if let Value::Described(code, _) = self { Some(*code) } else { None }
    }

    /// A field of a list or described list. Absent fields are `Null`.
    pub(super) fn field(&self, index: usize) -> &Value {
        match self {
            Value::Described(_, value) => value.field(index),
            Value::List(items) => items.get(index).unwrap_or(&Value::Null),
            _ => &Value::Null,
        }
    }

    fn entry(&self, key: &str) -> &Value {
        let Value::Map(items) = self else { return &Value::Null };
        let found = items.as_chunks::<2>().0.iter().find(|pair| matches!(&pair[0], Value::String(name) if name == key));
        found.map_or(&Value::Null, |pair| &pair[1])
    }

    pub(super) fn number(&self) -> Option<u64> {
        if let Value::Ulong(value) = self { Some(*value) } else { None }
    }

    pub(super) fn text(&self) -> Option<String> {
        if let Value::String(text) = self { Some(text.clone()) } else { None }
    }

    pub(super) fn is_true(&self) -> bool {
        *self == Value::Bool(true)
    }
}

/// A frame of type `kind` (0 for AMQP, 1 for SASL).
pub(super) fn frame(kind: u8, channel: u16, performative: &Value, payload: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0, 0, 0, 0, 2, kind];
    bytes.extend(channel.to_be_bytes());
    performative.encode(&mut bytes);
    bytes.extend_from_slice(payload);
    let size = bytes.len() as u32;
    bytes[..4].copy_from_slice(&size.to_be_bytes());
    bytes
}

/// The sections of a message.
pub(super) fn encode_message(history: &History, id: MessageId) -> Vec<u8> {
    let (route, content) = (history.publishes[id].route, &history.publishes[id].content);
    let priority = content.priority.map_or(Value::Null, Value::Ubyte);
    let ttl = content.expiration.map_or(Value::Null, |ttl| Value::Uint(ttl as u32));
    let mut bytes = Vec::new();
    composite(HEADER, [Value::Bool(content.persistent), priority, ttl]).encode(&mut bytes);
    if content.has_id {
        composite(PROPERTIES, [Value::String(id.to_string())]).encode(&mut bytes);
    }
    if content.has_headers {
        let headers = Value::Map(vec![Value::String(KEY_HEADER.into()), Value::String(key_header(route).into())]);
        Value::Described(APPLICATION_PROPERTIES, Box::new(headers)).encode(&mut bytes);
    }
    Value::Described(DATA, Box::new(Value::Binary(body(id, content.length)))).encode(&mut bytes);
    bytes
}

/// A message, and whether its header marks it as redelivered.
pub(super) fn decode_message(mut bytes: &[u8]) -> Option<(Received, bool)> {
    let (mut received, mut redelivered) = (Received::default(), true);
    while !bytes.is_empty() {
        let Value::Described(code, section) = Value::decode(&mut bytes)? else { return None };
        match (code, *section) {
            (HEADER, header) => redelivered = !header.field(3).is_true() || header.field(4).number() > Some(0),
            (MESSAGE_ANNOTATIONS, map) => {
                received.death = map.entry("x-first-death-queue").text().zip(map.entry("x-first-death-reason").text());
                received.offset = map.entry("x-stream-offset").number();
            }
            (PROPERTIES, properties) => received.id = properties.field(0).text(),
            (APPLICATION_PROPERTIES, map) => received.key_header = map.entry(KEY_HEADER).text(),
            (DATA, Value::Binary(data)) => received.body.extend_from_slice(&data),
            _ => {}
        }
    }
    Some((received, redelivered))
}
