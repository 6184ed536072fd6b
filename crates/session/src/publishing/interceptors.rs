//! Message interceptors: the headers that a message gets before it is routed, and when it is delivered.

use std::borrow::Cow;
use std::time::{SystemTime, UNIX_EPOCH};

use amqp::{Properties, PropertiesBuilder, RawValue, TableWriter};
use amqp10::value::Value;
use bytes::{Bytes, BytesMut};
use node::{Interceptors, Settings};
use shards::Record;

use crate::Session;
use crate::record::set_properties;

const TIMESTAMP_HEADER: &str = "timestamp_in_ms";
const ROUTING_NODE_HEADER: &str = "x-routed-by";
/// The name of the timestamp among the message annotations of AMQP 1.0.
const TIMESTAMP_ANNOTATION: &str = "x-opt-rabbitmq-received-time";
const SENT_TIME_HEADER: &str = "x-opt-rabbitmq-sent-time";

/// Applies the configured interceptors to a published message.
#[inline]
pub(super) fn apply(settings: &Settings, record: &mut Record) {
    if settings.interceptors.is_empty() {
        return;
    }
    let properties = Properties::from_raw_trusted(record.parts().1);
    let rewritten = intercepted(properties, settings.interceptors, &settings.node_name, now_ms());
    set_properties(record, rewritten);
}

impl Session {
    /// Applies the outgoing interceptor to the encoded properties of a delivery.
    #[must_use]
    #[inline]
    pub fn intercept_outgoing<'a>(&self, properties: impl Into<Cow<'a, [u8]>>) -> Cow<'a, [u8]> {
        let properties = properties.into();
        if self.node().settings().interceptors.sent_time { with_sent_time(&properties).into() } else { properties }
    }
}

fn now_ms() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_millis()).unwrap_or(i64::MAX)
}

fn with_sent_time(properties: &[u8]) -> Vec<u8> {
    let (properties, now_ms) = (Properties::from_raw_trusted(properties), now_ms());
    let annotated = properties.sections().map(|_| {
        let mut added = BytesMut::new();
        amqp10::encode::map(&mut added, |map| _ = map.entry(Value::Symbol(SENT_TIME_HEADER), Value::Long(now_ms)));
        amqp10::convert::annotated(properties, &Bytes::new(), &added)
    });
    let properties = annotated.as_deref().map_or(properties, Properties::from_raw_trusted);
    let mut headers = TableWriter::new();
    headers.copy_without(properties.headers().unwrap_or_default(), &[SENT_TIME_HEADER]);
    headers.put(SENT_TIME_HEADER, RawValue::I64(now_ms));
    PropertiesBuilder::from(properties).set_headers_raw(&headers.finish()).build()
}

/// The encoded properties after the interceptors have run.
fn intercepted(properties: Properties<'_>, interceptors: Interceptors, node_name: &str, now_ms: i64) -> Vec<u8> {
    let applies = |overwrite: Option<bool>, exists: bool| overwrite.is_some_and(|overwrite| overwrite || !exists);
    let has_header = |name| properties.headers().is_some_and(|headers| headers.get(name).is_some());
    let sets_time = applies(interceptors.timestamp, has_header(TIMESTAMP_HEADER));
    let sets_node = applies(interceptors.routing_node, has_header(ROUTING_NODE_HEADER));

    // A message with AMQP 1.0 sections reaches AMQP 1.0 consumers without its headers, so it needs annotations too.
    let annotated = properties.sections().map(|_| {
        let mut added = BytesMut::new();
        amqp10::encode::map(&mut added, |map| {
            if sets_time {
                map.entry(Value::Symbol(TIMESTAMP_ANNOTATION), Value::Timestamp(now_ms));
            }
            if sets_node {
                map.entry(Value::Symbol(ROUTING_NODE_HEADER), Value::String(node_name));
            }
        });
        amqp10::convert::annotated(properties, &Bytes::new(), &added)
    });
    let properties = annotated.as_deref().map_or(properties, Properties::from_raw_trusted);

    let mut headers = TableWriter::new();
    headers.copy_except(properties.headers().unwrap_or_default(), |name| {
        (sets_time && name == TIMESTAMP_HEADER.as_bytes()) || (sets_node && name == ROUTING_NODE_HEADER.as_bytes())
    });
    if sets_time {
        headers.put(TIMESTAMP_HEADER, RawValue::I64(now_ms));
    }
    if sets_node {
        headers.put(ROUTING_NODE_HEADER, RawValue::LongStr(node_name.as_bytes()));
    }
    let mut builder = PropertiesBuilder::from(properties).set_headers_raw(&headers.finish());
    if applies(interceptors.timestamp, properties.timestamp().is_some()) {
        builder = builder.set_timestamp(now_ms.unsigned_abs() / 1000);
    }
    builder.build()
}

#[cfg(test)]
mod tests {
    use amqp10::convert::Kept;

    use super::*;

    #[test]
    fn a_message_with_amqp10_sections_gets_headers_and_annotations() {
        let plain = PropertiesBuilder::new().build();
        let mut none = BytesMut::new();
        amqp10::encode::map(&mut none, |_| {});
        let sent = amqp10::convert::annotated(Properties::from_raw_trusted(&plain), &Bytes::new(), &none);

        let both = Interceptors { timestamp: Some(true), routing_node: Some(true), sent_time: false };
        let stored = intercepted(Properties::from_raw_trusted(&sent), both, "rabbit@one", 5_500);
        let stored = Properties::from_raw_trusted(&stored);
        assert_eq!(stored.timestamp(), Some(5));
        assert_eq!(stored.headers().unwrap().get(TIMESTAMP_HEADER).and_then(|value| value.as_i64()), Some(5_500));
        let annotations: Vec<_> = Kept::decode(stored.sections().unwrap()).unwrap().annotations.pairs().collect();
        assert!(annotations.contains(&(Value::Symbol(ROUTING_NODE_HEADER), Value::String("rabbit@one"))));
        assert!(annotations.contains(&(Value::Symbol(TIMESTAMP_ANNOTATION), Value::Timestamp(5_500))));
    }
}
