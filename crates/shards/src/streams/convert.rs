//! Converts messages to and from the AMQP 1.0 encoding that streams store, as in RabbitMQ.

use amqp::{Properties, PropertiesBuilder, RawValue, TableWriter};
use amqp10::convert::{Outgoing, from_client, to_client};
use bytes::BytesMut;
use queue::Message;
use stream::ChunkBuilder;

use crate::routing_keys::split_envelope;

/// The header with the value by which consumers filter.
const FILTER_VALUE: &str = "x-stream-filter-value";
/// The header with the offset of a delivered message.
pub const OFFSET: &str = "x-stream-offset";
/// Longest exchange or routing key, in bytes.
const MAX_NAME_BYTES: usize = 255;

/// Adds a message to a chunk. `scratch` is a reusable buffer.
pub(crate) fn put(message: &Message, chunk: &mut ChunkBuilder, scratch: &mut BytesMut) {
    let (exchange, routing_key) = split_envelope(message.envelope());
    let properties = Properties::from_raw_trusted(message.properties());
    let body = message.body();
    let outgoing =
        Outgoing { exchange, routing_key, properties, body: &body, redelivered: false, acquired: 0, failed: 0 };
    let payload = to_client(&outgoing, scratch);
    let value = properties.headers().and_then(|headers| headers.get(FILTER_VALUE));
    let value = value.and_then(|value| value.as_str()).unwrap_or_default();
    chunk.message(&[&payload.head, &payload.body, &payload.tail], value.as_bytes());
}

/// Converts a stored message for delivery. Stream protocol clients can publish any bytes, so invalid AMQP 1.0 becomes
/// the body.
pub fn take(bytes: &[u8], stream: &str, offset: u64) -> Message {
    let Ok(message) = amqp10::message::Message::decode(bytes) else {
        return Message::from_parts(&envelope("", stream), &with_offset(&[0, 0], offset), bytes);
    };
    let annotation =
        |name| message.annotation(name).and_then(|value| value.text()).filter(|text| text.len() <= MAX_NAME_BYTES);
    let envelope =
        envelope(annotation("x-exchange").unwrap_or_default(), annotation("x-routing-key").unwrap_or(stream));
    let mut out = Vec::new();
    let properties_bytes = from_client(&message, &mut out) as usize;
    let (properties, body) = out.split_at(properties_bytes);
    Message::from_parts(&envelope, &with_offset(properties, offset), body)
}

fn envelope(exchange: &str, routing_key: &str) -> Vec<u8> {
    let mut envelope = Vec::with_capacity(exchange.len() + routing_key.len() + 2);
    for name in [exchange, routing_key] {
        envelope.push(u8::try_from(name.len()).expect("names are short strings"));
        envelope.extend_from_slice(name.as_bytes());
    }
    envelope
}

fn with_offset(properties: &[u8], offset: u64) -> Vec<u8> {
    let properties = Properties::from_raw_trusted(properties);
    let mut writer = TableWriter::new();
    writer.copy_without(properties.headers().unwrap_or_default(), &[OFFSET]);
    writer.put(OFFSET, RawValue::I64(offset.cast_signed()));
    PropertiesBuilder::from(properties).set_headers_raw(&writer.finish()).build()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use stream::{Entries, Entry};

    use super::*;

    /// Stores a message in a stream chunk, and reads it back.
    fn through(properties: &[u8]) -> Message {
        let message = Message::from_parts(b"\x01x\x01k", properties, b"body");
        let mut chunk = ChunkBuilder::default();
        put(&message, &mut chunk, &mut BytesMut::new());
        let data = chunk.data().collect::<Vec<_>>().concat();
        let Some(Entry::Message(bytes)) = Entries::new(&data).next() else { panic!("a message") };
        take(bytes, "s", 7)
    }

    #[test]
    fn a_stored_message_is_unchanged_and_has_its_offset() {
        let mut headers = TableWriter::new();
        headers.put("k", RawValue::LongStr(b"v"));
        headers.put(OFFSET, RawValue::I64(1));
        let properties = PropertiesBuilder::new().set_headers_raw(&headers.finish()).set_message_id(b"m").build();
        let message = through(&properties);
        assert_eq!((message.envelope(), message.body()), (&b"\x01x\x01k"[..], Bytes::from_static(b"body")));
        let found = Properties::from_raw_trusted(message.properties());
        assert_eq!(found.message_id(), Some(&b"m"[..]));
        let headers = found.headers().expect("it has some");
        assert_eq!(headers.get("k").and_then(|value| value.as_str()), Some("v"));
        assert_eq!(headers.iter().filter(|(name, _)| *name == OFFSET.as_bytes()).count(), 1);
        assert_eq!(headers.get(OFFSET).and_then(|value| value.as_i64()), Some(7));
    }

    #[test]
    fn invalid_amqp10_becomes_the_body() {
        let message = take(b"0", "s", 3);
        assert_eq!((message.envelope(), message.body()), (&b"\0\x01s"[..], Bytes::from_static(b"0")));
    }
}
