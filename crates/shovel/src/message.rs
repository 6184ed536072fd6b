//! What becomes of a message on its way: where it is published, and what its properties say in the end.

use std::time::{SystemTime, UNIX_EPOCH};

use amqp::{AMQPValue, Properties, PropertiesBuilder, RawValue, TableWriter};

use crate::definition::Destination;

/// Where a message was, in the order of the latest first.
const ROUTE: &str = "x-shovelled";
/// When it was sent on, in seconds since 1970.
const TIMESTAMP: &str = "x-shovelled-timestamp";
/// The envelope of a message that must not be forwarded: the default exchange and a reserved queue name. Publishing such a message keeps
/// the publish numbers equal to the delivery tags.
pub(crate) const NOWHERE: &[u8] = b"\0\x16amq.federation.nowhere";

/// A message as the source delivers it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Delivered<'a> {
    /// Exchange and routing key as two adjacent short strings.
    pub(crate) envelope: &'a [u8],
    pub(crate) is_redelivered: bool,
}

/// The same as it is published.
#[derive(Debug)]
pub(crate) struct Rewritten<'a> {
    pub(crate) envelope: &'a [u8],
    /// Flags and values, if they are others.
    pub(crate) properties: Option<Vec<u8>>,
}

impl Rewritten<'_> {
    /// A message that reaches no queue. It has no properties, because a `CC` header would route it.
    pub(crate) fn discarded() -> Self {
        Self { envelope: NOWHERE, properties: Some(vec![0, 0]) }
    }
}

/// Decides what becomes of each message.
pub(crate) trait Rewrite: Send {
    /// `properties` are flags and values, as on the wire.
    fn rewrite<'a>(&'a mut self, delivery: Delivered<'a>, properties: &'a [u8]) -> Rewritten<'a>;
}

/// What a shovel does to each message.
#[derive(Debug, Default)]
pub(crate) struct Rewriting {
    /// Exchange as a short string, if it is always the same.
    exchange: Option<Vec<u8>>,
    /// The same for the routing key.
    routing_key: Option<Vec<u8>>,
    /// Flags and values of properties that are set.
    properties: Vec<u8>,
    /// What is said of the way.
    forward: Option<Vec<(&'static str, String)>>,
    adds_timestamp: bool,
    /// The last envelope.
    envelope: Vec<u8>,
}

pub(crate) fn short_string(text: &str) -> Vec<u8> {
    let bytes = &text.as_bytes()[..text.len().min(usize::from(u8::MAX))];
    let mut out = vec![u8::try_from(bytes.len()).expect("cut")];
    out.extend_from_slice(bytes);
    out
}

impl Rewriting {
    /// What a destination wants. `way`: what messages are to say of it, if they do.
    pub(crate) fn new(destination: &Destination, way: Vec<(&'static str, String)>) -> Self {
        let (exchange, routing_key) = match &destination.queue {
            Some(queue) => (Some(""), Some(queue.as_str())),
            None => (destination.exchange.as_deref(), destination.routing_key.as_deref()),
        };
        Self {
            exchange: exchange.map(short_string),
            routing_key: routing_key.map(short_string),
            properties: destination.properties.clone(),
            forward: destination.adds_forward_headers.then_some(way),
            adds_timestamp: destination.adds_timestamp,
            envelope: Vec::new(),
        }
    }

    /// Where a message with this envelope is published.
    #[inline]
    fn envelope<'a>(&'a mut self, delivered: &'a [u8]) -> &'a [u8] {
        if self.exchange.is_none() && self.routing_key.is_none() {
            return delivered;
        }
        let key_at = delivered.first().map_or(0, |&length| usize::from(length) + 1).min(delivered.len());
        self.envelope.clear();
        self.envelope.extend_from_slice(self.exchange.as_deref().unwrap_or(&delivered[..key_at]));
        self.envelope.extend_from_slice(self.routing_key.as_deref().unwrap_or(&delivered[key_at..]));
        &self.envelope
    }

    /// The properties of a message, if they are not what they were.
    #[inline]
    fn properties(&self, properties: &[u8]) -> Option<Vec<u8>> {
        let repaired = without_scalar_cc(properties);
        let properties = repaired.as_deref().unwrap_or(properties);
        let sets_some = !Properties::from_raw_trusted(&self.properties).is_empty() && !self.properties.is_empty();
        if !sets_some && self.forward.is_none() && !self.adds_timestamp {
            return repaired;
        }
        Some(self.rewrite(Properties::from_raw_trusted(properties), sets_some))
    }

    fn rewrite(&self, properties: Properties<'_>, sets_some: bool) -> Vec<u8> {
        let mut builder = PropertiesBuilder::from(properties);
        if sets_some {
            builder = builder.merge(Properties::from_raw_trusted(&self.properties));
        }
        if self.forward.is_none() && !self.adds_timestamp {
            return builder.build();
        }
        let headers = if sets_some { builder.clone().build() } else { properties.raw().to_vec() };
        let headers = Properties::from_raw_trusted(&headers).headers();
        let mut table = TableWriter::new();
        if let Some(headers) = headers {
            let replaced = [(ROUTE, self.forward.is_some()), (TIMESTAMP, self.adds_timestamp)];
            let replaced: Vec<&str> =
                replaced.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| name).collect();
            table.copy_without(headers, &replaced);
        }
        if let Some(way) = &self.forward {
            table.put_array(ROUTE, |stations| {
                stations.put_table(|station| {
                    for (name, value) in way {
                        station.put_value(name, &AMQPValue::LongString(value.as_str().into()));
                    }
                });
                if let Some(RawValue::Array(before)) = headers.and_then(|headers| headers.get(ROUTE)) {
                    stations.copy(before);
                }
            });
        }
        if self.adds_timestamp {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
            table.put_value(TIMESTAMP, &AMQPValue::LongLongInt(i64::try_from(now).unwrap_or(i64::MAX)));
        }
        builder.set_headers_raw(&table.finish()).build()
    }
}

impl Rewrite for Rewriting {
    fn rewrite<'a>(&'a mut self, delivery: Delivered<'a>, properties: &'a [u8]) -> Rewritten<'a> {
        let properties = self.properties(properties);
        Rewritten { envelope: self.envelope(delivery.envelope), properties }
    }
}

/// Removes a `CC` or `BCC` header that is not an array. MQTT and AMQP 1.0 clients can set one, but an AMQP 0-9-1 destination closes the
/// channel for it. Returns `None` if there is none.
#[inline]
pub(crate) fn without_scalar_cc(properties: &[u8]) -> Option<Vec<u8>> {
    let properties = Properties::from_raw_trusted(properties);
    let headers = properties.headers()?;
    let is_scalar = |name: &&str| headers.get(name).is_some_and(|value| !matches!(value, RawValue::Array(_)));
    let scalars: Vec<&str> = ["CC", "BCC"].into_iter().filter(is_scalar).collect();
    (!scalars.is_empty()).then(|| {
        let mut table = TableWriter::new();
        table.copy_without(headers, &scalars);
        PropertiesBuilder::from(properties).set_headers_raw(&table.finish()).build()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use topology::values;

    use super::*;
    use crate::definition::Definition;

    fn rewriting(more: serde_json::Value) -> Rewriting {
        let mut value = json!({"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://"});
        value.as_object_mut().expect("an object").extend(more.as_object().expect("an object").clone());
        Rewriting::new(
            &Definition::parse("s", &value).expect("valid").destination,
            vec![("shovel-name", "s".to_owned())],
        )
    }

    #[test]
    fn exchange_and_key_stay_unless_the_destination_names_others() {
        for (destination, expected) in [
            (json!({}), &b"\x01x\x01k"[..]),
            (json!({"dest-queue": "q1"}), b"\0\x02q1"),
            (json!({"dest-exchange": "y"}), b"\x01y\x01k"),
            (json!({"dest-exchange": "y", "dest-exchange-key": ""}), b"\x01y\0"),
            (json!({"dest-exchange-key": "z"}), b"\x01x\x01z"),
        ] {
            assert_eq!(rewriting(destination.clone()).envelope(b"\x01x\x01k"), expected, "{destination}");
        }
    }

    #[test]
    fn properties_stay_unless_something_is_to_be_said() {
        let raw = values::wire_properties(json!({"priority": 1}).as_object().expect("an object")).expect("valid");
        assert_eq!(rewriting(json!({"dest-queue": "q"})).properties(&raw), None);
        let set =
            rewriting(json!({"publish-properties": {"priority": 5, "app_id": "a"}})).properties(&raw).expect("others");
        assert_eq!(
            values::properties(Properties::from_raw_trusted(&set)),
            *json!({"priority": 5, "app_id": "a"}).as_object().expect("an object")
        );
    }

    #[test]
    fn the_way_of_a_message_begins_with_the_last_shovel() {
        let before = json!({"headers": {"n": 1, "x-shovelled": [{"shovel-name": "first"}]}});
        let raw = values::wire_properties(before.as_object().expect("an object")).expect("valid");
        let set =
            rewriting(json!({"dest-add-forward-headers": true, "dest-add-timestamp-header": true})).properties(&raw);
        let set = serde_json::Value::from(values::properties(Properties::from_raw_trusted(&set.expect("others"))));
        let headers = &set["headers"];
        assert_eq!(headers["x-shovelled"], json!([{"shovel-name": "s"}, {"shovel-name": "first"}]));
        assert_eq!(headers["n"], 1);
        assert!(headers["x-shovelled-timestamp"].as_i64().is_some_and(|seconds| seconds > 1_700_000_000), "{headers}");
    }
}
