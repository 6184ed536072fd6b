//! What clients publish and get, told to the exchange `amq.rabbitmq.trace` while an operator wants it: RabbitMQ's firehose.
//!
//! A message is told as part of the turn that publishes or delivers it, to whatever queues are bound there; these are the operator's, and hold up nobody.

use std::sync::Arc;

use amqp::{AMQPValue, FieldTable, Properties, PropertiesBuilder};
use bytes::Bytes;
use queue::{Message, QueueId};
use shards::{Record, Route, split_envelope};
use topology::{MessageHeaders, QueueRecord, RouteSet};

use crate::session::Session;

const TRACE: &str = "amq.rabbitmq.trace";

/// A message as a client sent or gets it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Traced<'a> {
    envelope: &'a [u8],
    properties: &'a [u8],
    body: &'a [u8],
}

impl<'a> Traced<'a> {
    /// One that lies as a whole: envelope, properties and body.
    pub(crate) fn whole(bytes: &'a [u8], envelope_bytes: u16, properties_bytes: u32) -> Self {
        let (envelope, rest) = bytes.split_at(usize::from(envelope_bytes));
        let (properties, body) = rest.split_at(properties_bytes as usize);
        Self { envelope, properties, body }
    }
}

fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

fn texts<'a>(all: impl Iterator<Item = &'a str>) -> AMQPValue {
    AMQPValue::FieldArray(all.map(text).collect::<Vec<_>>().into())
}

/// The properties that a message has, by their names.
fn properties(of: Properties<'_>) -> FieldTable {
    let mut table = FieldTable::default();
    let texts = [
        ("content_type", of.content_type()),
        ("content_encoding", of.content_encoding()),
        ("correlation_id", of.correlation_id()),
        ("reply_to", of.reply_to()),
        ("expiration", of.expiration()),
        ("message_id", of.message_id()),
        ("type", of.message_type()),
        ("user_id", of.user_id()),
        ("app_id", of.app_id()),
        ("cluster_id", of.cluster_id()),
    ];
    for (name, value) in texts {
        if let Some(value) = value {
            table.insert(name.into(), AMQPValue::LongString(value.to_vec().into()));
        }
    }
    if let Some(headers) = of.headers() {
        table.insert("headers".into(), AMQPValue::FieldTable(headers.to_table()));
    }
    for (name, value) in [("delivery_mode", of.delivery_mode()), ("priority", of.priority())] {
        if let Some(value) = value {
            table.insert(name.into(), AMQPValue::LongInt(value.into()));
        }
    }
    if let Some(seconds) = of.timestamp() {
        table.insert("timestamp".into(), AMQPValue::Timestamp(seconds));
    }
    table
}

impl Session {
    /// Whether an operator wants to see what happens in this virtual host.
    #[inline]
    pub(crate) fn is_traced(&self) -> bool {
        self.vhost.as_ref().is_some_and(|vhost| vhost.is_traced())
    }

    /// Tells of a message that was published, with the queues that it went to.
    pub(crate) fn trace_publish(&mut self, number: u16, message: Traced<'_>, queues: &[Arc<QueueRecord>]) {
        let (exchange, _) = split_envelope(message.envelope);
        let routed = texts(queues.iter().map(|queue| &*queue.name));
        self.trace(number, &format!("publish.{exchange}"), message, ("routed_queues", routed));
    }

    /// Tells of a message that a client gets from a queue.
    pub(crate) fn trace_delivery(&mut self, number: u16, queue: QueueId, is_redelivered: bool, message: &Message) {
        let record = self.vhost().read().find_queue_by_id(queue).cloned();
        let Some(record) = record else { return };
        let body = message.body();
        let traced = Traced { envelope: message.envelope(), properties: message.properties(), body: &body };
        let redelivered = AMQPValue::LongInt(is_redelivered.into());
        self.trace(number, &format!("deliver.{}", record.name), traced, ("redelivered", redelivered));
    }

    fn trace(&mut self, number: u16, key: &str, message: Traced<'_>, more: (&str, AMQPValue)) {
        let (exchange, routing_key) = split_envelope(message.envelope);
        if exchange == TRACE {
            return;
        }
        // A key is a short string.
        let key = &key[..key.floor_char_boundary(usize::from(u8::MAX))];
        let mut headers = FieldTable::default();
        let connection = self.handle.info.get().map(|info| info.name()).unwrap_or_default();
        for (name, value) in [
            ("exchange_name", text(exchange)),
            ("routing_keys", texts([routing_key].into_iter())),
            ("properties", AMQPValue::FieldTable(properties(Properties::from_raw_trusted(message.properties)))),
            ("node", text(&self.node.settings().node_name)),
            ("vhost", text(self.vhost().name())),
            ("connection", text(&connection)),
            ("channel", AMQPValue::LongInt(number.into())),
            ("user", text(self.user().name())),
            more,
        ] {
            headers.insert(name.into(), value);
        }
        let properties = PropertiesBuilder::new().set_headers(&headers).build();
        self.publish_own(TRACE, key, &properties, message.body);
    }

    /// Publishes a message of the node's own to an exchange that clients cannot publish to. `properties` are flags and values, as on the wire.
    pub(crate) fn publish_own(&mut self, exchange: &str, key: &str, properties: &[u8], body: &[u8]) {
        let mut routes = RouteSet::near(self.node.shards().first_remote_shard());
        let wanted = MessageHeaders(Properties::from_raw_trusted(properties));
        self.vhost().read().route_internally(exchange, &[key], &wanted, &mut routes);
        let route = Route::to(routes.as_slice());
        if route.shards.is_empty() {
            return;
        }
        let mut envelope = Vec::with_capacity(exchange.len() + key.len() + 2);
        for text in [exchange, key] {
            envelope.push(u8::try_from(text.len()).expect("both are short strings"));
            envelope.extend_from_slice(text.as_bytes());
        }
        let record = Record {
            envelope_bytes: u16::try_from(envelope.len()).expect("two short strings are at most 512 bytes"),
            properties_bytes: u32::try_from(properties.len()).expect("headers are smaller than 4 GiB"),
            bytes: [&envelope, properties, body].concat(),
        };
        let bytes: Bytes = self.node.shards().memory().hold(record.bytes);
        self.staging.enqueue_shared(&route, &bytes, record.envelope_bytes, record.properties_bytes, 0);
    }
}
