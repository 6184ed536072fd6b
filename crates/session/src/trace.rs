//! The firehose: copies of published and delivered messages, sent to `amq.rabbitmq.trace` while tracing is on.
//!
//! A copy is staged in the turn that publishes or delivers its message.

use std::sync::Arc;

use amqp::{AMQPValue, FieldTable, Name, Properties, PropertiesBuilder};
use queue::{Message, QueueId};
use shards::{Route, split_envelope};
use topology::{MessageHeaders, QueueRecord, RouteSet};

use crate::context::Context;
use crate::record::{Parts, new_record};

const TRACE_EXCHANGE: &str = "amq.rabbitmq.trace";

/// Traces a published message, with the queues that it was routed to.
pub(crate) fn published(cx: &mut Context, channel: u16, message: Parts<'_>, queues: &[Arc<QueueRecord>]) {
    let (exchange, _) = split_envelope(message.0);
    let routed = texts(queues.iter().map(|queue| &*queue.name));
    trace(cx, channel, &format!("publish.{exchange}"), message, ("routed_queues", routed));
}

/// Traces a delivery from a queue.
pub(crate) fn delivered(cx: &mut Context, channel: u16, queue: QueueId, redelivered: bool, message: &Message) {
    let Some(record) = cx.queue_by_id(queue) else { return };
    let message = (message.envelope(), message.properties(), message.body_bytes());
    let redelivered = AMQPValue::LongInt(redelivered.into());
    trace(cx, channel, &format!("deliver.{}", record.name), message, ("redelivered", redelivered));
}

fn trace(cx: &mut Context, channel: u16, key: &str, (envelope, raw, body): Parts<'_>, extra: (&str, AMQPValue)) {
    let (exchange, routing_key) = split_envelope(envelope);
    if exchange == TRACE_EXCHANGE {
        return;
    }
    let without_sections = Properties::from_raw_trusted(raw).without_sections();
    let raw = without_sections.as_deref().unwrap_or(raw);
    let mut headers = FieldTable::default();
    let connection = cx.handle.info.get().map(|info| info.name()).unwrap_or_default();
    for (name, value) in [
        ("exchange_name", text(exchange)),
        ("routing_keys", texts([routing_key].into_iter())),
        ("properties", AMQPValue::FieldTable(properties(Properties::from_raw_trusted(raw)))),
        ("node", text(&cx.node.settings().node_name)),
        ("vhost", text(cx.vhost().name())),
        ("connection", text(&connection)),
        ("channel", AMQPValue::LongInt(channel.into())),
        ("user", text(cx.handle.user())),
        extra,
    ] {
        headers.insert(name.into(), value);
    }
    let properties = PropertiesBuilder::new().set_headers(&headers).build();
    let key = Name::truncated(key);
    let mut route = route_internally(cx, TRACE_EXCHANGE, &key, &properties);
    // The client's turn would wait for a shard without a majority, and its copies would accumulate.
    route.shards.retain(|(shard, _)| !cx.node.shards().outages().contains(*shard));
    stage(cx, &route, TRACE_EXCHANGE, &key, &properties, body);
}

/// Publishes a message of the node itself to an internal exchange.
pub(crate) fn publish_internal(cx: &mut Context, exchange: &str, key: &str, properties: &[u8], body: &[u8]) {
    let route = route_internally(cx, exchange, key, properties);
    stage(cx, &route, exchange, key, properties, body);
}

/// The route of a message, without the checks that apply to a client.
pub(crate) fn route_internally(cx: &Context, exchange: &str, key: &str, properties: &[u8]) -> Route {
    let mut queues = RouteSet::new();
    let headers = MessageHeaders(Properties::from_raw_trusted(properties));
    cx.vhost().read().route_internally(exchange, &[key], &headers, &mut queues);
    Route::to(queues.as_slice(), cx.node.shards().table())
}

fn stage(cx: &mut Context, route: &Route, exchange: &str, key: &str, properties: &[u8], body: &[u8]) {
    if !route.shards.is_empty()
        && let Ok(record) = new_record(exchange, key, properties, body)
    {
        cx.staging.enqueue_record(route, record, 0, cx.node.shards().memory());
    }
}

fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

fn texts<'a>(all: impl Iterator<Item = &'a str>) -> AMQPValue {
    AMQPValue::FieldArray(all.map(text).collect::<Vec<_>>().into())
}

/// The properties of a message as a table.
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
