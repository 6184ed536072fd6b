//! Building and editing messages in their stored form: envelope, AMQP 0-9-1 properties and body.

use amqp::{LimitError, Name};
use runtime::pool;
use shards::Record;

/// Begins a message with its envelope, and reserves `capacity` more bytes. Append the encoded properties, set
/// [`Record::properties_bytes`], and append the body.
///
/// # Errors
/// The exchange name or the routing key is too long.
#[inline]
pub fn begin_record(exchange: &str, routing_key: &str, capacity: usize) -> Result<Record, LimitError> {
    let mut bytes = pool::take_record();
    bytes.reserve_exact(exchange.len() + routing_key.len() + 2 + capacity);
    for text in [exchange, routing_key] {
        Name::check(text)?;
        bytes.push(u8::try_from(text.len()).expect("the length was checked"));
        bytes.extend_from_slice(text.as_bytes());
    }
    let envelope_bytes = u16::try_from(bytes.len()).expect("two names are at most 512 bytes");
    Ok(Record { bytes, envelope_bytes, properties_bytes: 0 })
}

/// Builds a message. `properties` must be valid, as [`amqp::PropertiesBuilder`] encodes them.
///
/// # Errors
/// The exchange name or the routing key is too long.
pub fn new_record(exchange: &str, routing_key: &str, properties: &[u8], body: &[u8]) -> Result<Record, LimitError> {
    let mut record = begin_record(exchange, routing_key, properties.len() + body.len())?;
    record.properties_bytes = u32::try_from(properties.len()).map_err(|_| LimitError::TooLarge(properties.len()))?;
    record.bytes.extend_from_slice(properties);
    record.bytes.extend_from_slice(body);
    Ok(record)
}

/// Replaces the properties of a message.
pub fn set_properties(record: &mut Record, properties: Vec<u8>) {
    let start = usize::from(record.envelope_bytes);
    let range = start..start + record.properties_bytes as usize;
    record.properties_bytes = u32::try_from(properties.len()).expect("properties are smaller than 4 GiB");
    let (old_length, new_end) = (record.bytes.len(), start + properties.len());
    let new_length = old_length - range.len() + properties.len();
    // `Vec::splice` would copy the properties byte by byte.
    record.bytes.resize(new_length.max(old_length), 0);
    record.bytes.copy_within(range.end..old_length, new_end);
    record.bytes[start..new_end].copy_from_slice(&properties);
    record.bytes.truncate(new_length);
}

/// Splits a message into envelope, properties and body.
pub(crate) fn split(bytes: &[u8], envelope_bytes: u16, properties_bytes: u32) -> Parts<'_> {
    let (envelope, rest) = bytes.split_at(usize::from(envelope_bytes));
    let (properties, body) = rest.split_at(properties_bytes as usize);
    (envelope, properties, body)
}

/// Envelope, properties and body.
pub(crate) type Parts<'a> = (&'a [u8], &'a [u8], &'a [u8]);
