//! Publishes a message to exactly one queue with its original routing key, using only standard AMQP.
//!
//! The original exchange would route the message to other queues again. The default exchange would replace the routing key, which
//! consumers and dead-lettering depend on. The lane therefore declares a fanout exchange that is bound only to its queue.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use amqp::methods::{AMQPClass, exchange, queue};
use amqp::{FieldTable, MAX_NAME_BYTES, Name, Properties, encode};
use bytes::BytesMut;

/// The prefix of these exchanges. The user of [`super::Lanes`] deletes them when it has finished.
pub const ENTRY_EXCHANGE_PREFIX: &str = "warrenmq-migrate.";

/// The route into one queue.
#[derive(Debug)]
pub(super) struct Entry {
    queue: Name,
    exchange: String,
    is_declared: bool,
    envelope: Vec<u8>,
}

impl Entry {
    pub(super) fn new(queue: &Name) -> Self {
        let mut exchange = format!("{ENTRY_EXCHANGE_PREFIX}{queue}");
        if exchange.len() > MAX_NAME_BYTES {
            let mut hasher = DefaultHasher::new();
            exchange.hash(&mut hasher);
            let suffix = format!(".{:016x}", hasher.finish());
            exchange.truncate(exchange.floor_char_boundary(MAX_NAME_BYTES - suffix.len()));
            exchange += &suffix;
        }
        Self { queue: queue.clone(), exchange, is_declared: false, envelope: Vec::new() }
    }

    /// The envelope for a message that was delivered with `original`. Declares the exchange on `channel` when it is first needed.
    pub(super) fn envelope(
        &mut self,
        original: &[u8],
        properties: Properties<'_>,
        out: &mut BytesMut,
        channel: u16,
    ) -> &[u8] {
        let key = original.first().and_then(|&length| original.get(usize::from(length) + 1..)).unwrap_or(&[0]);
        // The default exchange would also route by the keys in these headers.
        let has_more_keys = || properties.headers().is_some_and(|it| it.get("CC").or_else(|| it.get("BCC")).is_some());
        let uses_default = key.get(1..) == Some(self.queue.as_bytes()) && !has_more_keys();
        if !uses_default && !self.is_declared {
            self.declare(out, channel);
        }
        let exchange = if uses_default { "" } else { &self.exchange };
        self.envelope.clear();
        self.envelope.push(u8::try_from(exchange.len()).expect("`new` limits the length"));
        self.envelope.extend_from_slice(exchange.as_bytes());
        self.envelope.extend_from_slice(key);
        &self.envelope
    }

    /// The exchange is auto-delete, so a publish fails if the queue was deleted, even under an `alternate-exchange` policy.
    fn declare(&mut self, out: &mut BytesMut, channel: u16) {
        self.is_declared = true;
        let declare = exchange::Declare {
            exchange: self.exchange.as_str().into(),
            kind: "fanout".into(),
            passive: false,
            durable: true,
            auto_delete: true,
            internal: false,
            nowait: false,
            arguments: FieldTable::default(),
        };
        let bind = queue::Bind {
            queue: self.queue.to_short(),
            exchange: self.exchange.as_str().into(),
            routing_key: "".into(),
            nowait: false,
            arguments: FieldTable::default(),
        };
        encode::method(out, channel, &AMQPClass::Exchange(exchange::AMQPMethod::Declare(declare)));
        encode::method(out, channel, &AMQPClass::Queue(queue::AMQPMethod::Bind(bind)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(queue: &str) -> Entry {
        Entry::new(&Name::new(queue).expect("a short name"))
    }

    #[test]
    fn the_routing_key_is_kept() {
        let (mut entry, mut out) = (entry("q"), BytesMut::new());
        assert_eq!(entry.envelope(b"\x01x\x01q", Properties::default(), &mut out, 2), b"\0\x01q");
        assert!(out.is_empty(), "the default exchange keeps this key");
        assert_eq!(entry.envelope(b"\x01x\x01k", Properties::default(), &mut out, 2), b"\x12warrenmq-migrate.q\x01k");
        assert!(!out.is_empty(), "the exchange is declared");
    }

    #[test]
    fn queues_with_long_names_get_distinct_exchanges() {
        let [a, b] = ["a", "b"].map(|last| entry(&("ä".repeat(127) + last)).exchange);
        assert!(a != b && a.len() <= MAX_NAME_BYTES, "{a} {b}");
    }
}
