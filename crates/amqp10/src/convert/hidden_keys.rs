//! The keys of a removed `BCC` header. They stay with a stored message in the [extension](Kept::extension), which no client sees or sets.

use amqp::{ArrayWriter, Properties, PropertiesBuilder, RawArray, RawValue, TableWriter};
use bytes::BytesMut;

use super::Kept;
use super::kept::EXTENSION_MARKER;
use super::to_client::{annotations_of_091, bare_of_091};
use crate::encode;

/// The first byte of this extension. In that of an MQTT message it would mean QoS 3, so releases without hidden keys ignore the rest.
const KIND: u8 = 3;

/// The properties of a message with hidden routing keys. Clients of all protocols receive the same message as without them.
///
/// `None`: the message has sections already. It then comes from a protocol that has no `BCC` header.
#[must_use]
pub fn with_hidden_keys(properties: Properties<'_>, body: &[u8], keys: &[&str]) -> Option<Vec<u8>> {
    if properties.sections().is_some() {
        return None;
    }
    let (mut annotations, mut front) = (BytesMut::new(), BytesMut::new());
    encode::map(&mut annotations, |map| annotations_of_091(map, properties, |_| false));
    bare_of_091(&mut front, properties, body);
    let mut array = ArrayWriter::new();
    keys.iter().for_each(|key| array.put(RawValue::LongStr(key.as_bytes())));
    let extension = [&[KIND], array.array().items()].concat();
    let sections = Kept::with_extension(&annotations, &front, body.len(), &extension);
    let mut headers = TableWriter::new();
    headers.copy_without(properties.headers().unwrap_or_default(), &[amqp::SECTIONS]);
    let builder = PropertiesBuilder::from(properties);
    Some(match properties.headers() {
        Some(own) if own.iter().next().is_none() => builder.set_empty_headers_and_sections(&sections).build(),
        _ => builder.set_headers_and_sections(headers, &sections).build(),
    })
}

/// The keys of [`with_hidden_keys`].
pub fn hidden_keys(properties: Properties<'_>) -> impl Iterator<Item = &str> {
    let extension = properties.sections().and_then(Kept::decode).and_then(|kept| kept.extension());
    let items = extension.and_then(|extension| extension.strip_prefix(&[KIND])).unwrap_or_default();
    RawArray::new(items).iter().filter_map(|key| key.as_str())
}

/// The properties without their hidden keys, or `None` if they have none. Annotations that consumers have added stay.
#[must_use]
pub fn without_hidden_keys(properties: Properties<'_>) -> Option<Vec<u8>> {
    let sections = properties.sections()?;
    let extension = Kept::decode(sections)?.extension().filter(|extension| extension.first() == Some(&KIND))?;
    let mut headers = TableWriter::new();
    headers.copy_without(properties.headers().unwrap_or_default(), &[amqp::SECTIONS]);
    let sections = &sections[..sections.len() - extension.len() - EXTENSION_MARKER.len()];
    Some(PropertiesBuilder::from(properties).set_headers_and_sections(headers, sections).build())
}
