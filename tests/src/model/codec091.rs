//! Translates between the records of a history and AMQP 0-9-1 methods and properties.

use super::history::{History, MessageId, Operation, RequestId};
use super::message::{Received, key_header};
use super::topology::{Exchange, KEY_HEADER, QueueType};
use crate::With;
use crate::bytes::method_bytes;
use crate::methods::{self, table, text};
use amq_protocol::protocol::{BasicProperties, basic, channel, confirm, queue, tx};
use amq_protocol::types::AMQPValue;

/// The pseudo-queue of direct reply-to.
const REPLY_TO: &str = "amq.rabbitmq.reply-to";

/// The class id and method id of an operation. The method id of the reply is one higher, with few exceptions.
pub(super) fn method_ids(operation: Operation) -> (u16, u16) {
    match operation {
        Operation::Open => (20, 10),
        Operation::Close => (20, 40),
        Operation::DeclareExchange(_) => (40, 10),
        Operation::DeleteExchange(_) => (40, 20),
        Operation::BindExchange { .. } => (40, 30),
        Operation::Declare { .. } => (50, 10),
        Operation::Bind(_) => (50, 20),
        Operation::Purge { .. } => (50, 30),
        Operation::Delete { .. } => (50, 40),
        Operation::Unbind(_) => (50, 50),
        Operation::Qos(_) => (60, 10),
        Operation::Consume { .. } | Operation::ConsumeReplies => (60, 20),
        Operation::Cancel { .. } => (60, 30),
        Operation::AttachSender(_) => (60, 40),
        Operation::Get { .. } => (60, 70),
        Operation::Recover => (60, 110),
        Operation::ConfirmSelect => (85, 10),
        Operation::TxSelect => (90, 10),
        Operation::Commit => (90, 20),
        Operation::Rollback => (90, 30),
    }
}

/// The method frame of a request. The tag of a consumer is the id of its request.
pub(super) fn request_frame(history: &History, id: RequestId, number: u16) -> Vec<u8> {
    let (operation, nowait) = (history.requests[id].operation, history.requests[id].no_wait);
    let name = operation.queue().map_or("", |queue| &history.queues[queue].name);
    let exchange_name = |exchange: Exchange| exchange.name(&history.prefix);
    match operation {
        Operation::Open => method_bytes(number, channel::Open {}),
        Operation::Close => method_bytes(number, methods::channel_close()),
        Operation::ConfirmSelect => method_bytes(number, confirm::Select { nowait }),
        Operation::TxSelect => method_bytes(number, tx::Select {}),
        Operation::Commit => method_bytes(number, tx::Commit {}),
        Operation::Rollback => method_bytes(number, tx::Rollback {}),
        Operation::Recover => method_bytes(number, basic::Recover { requeue: true }),
        Operation::Qos(prefetch) => method_bytes(number, methods::qos(prefetch)),
        Operation::DeclareExchange(exchange) => {
            let mut declare = methods::exchange_declare(&exchange_name(exchange), exchange.kind());
            (declare.durable, declare.nowait) = (true, nowait);
            if exchange == Exchange::Fallback {
                declare.arguments = table([("alternate-exchange", text(&exchange_name(Exchange::Direct)))]);
            }
            method_bytes(number, declare)
        }
        Operation::DeleteExchange(exchange) => method_bytes(number, methods::exchange_delete(&exchange_name(exchange))),
        Operation::BindExchange { source, destination } => {
            method_bytes(number, methods::exchange_bind(&exchange_name(destination), &exchange_name(source), ""))
        }
        Operation::Declare { queue, passive } => {
            let spec = &history.queues[queue];
            let (durable, exclusive, auto_delete) = (spec.durable, spec.owner.is_some(), spec.auto_delete);
            let (queue, arguments) = (name.into(), spec.arguments(&history.queues));
            method_bytes(number, queue::Declare { queue, passive, durable, exclusive, auto_delete, nowait, arguments })
        }
        Operation::Delete { if_unused, if_empty, .. } => {
            method_bytes(number, queue::Delete { queue: name.into(), if_unused, if_empty, nowait })
        }
        Operation::Purge { .. } => method_bytes(number, queue::Purge { queue: name.into(), nowait }),
        Operation::Bind(binding) => {
            let (key, arguments) = binding.key_and_arguments();
            let bind = methods::queue_bind(name, &exchange_name(binding.exchange), key);
            method_bytes(number, queue::Bind { nowait, arguments, ..bind })
        }
        Operation::Unbind(binding) => {
            let (key, arguments) = binding.key_and_arguments();
            let unbind = methods::queue_unbind(name, &exchange_name(binding.exchange), key);
            method_bytes(number, queue::Unbind { arguments, ..unbind })
        }
        Operation::Get { no_ack, .. } => method_bytes(number, basic::Get { queue: name.into(), no_ack }),
        Operation::Consume { queue, no_ack, exclusive, priority } => {
            let arguments = match history.queues[queue].kind {
                QueueType::Stream => table([("x-stream-offset", text("first"))]),
                _ if priority != 0 => table([("x-priority", AMQPValue::LongInt(priority))]),
                _ => table([]),
            };
            let consume = methods::consume(name, &id.to_string());
            method_bytes(number, basic::Consume { no_ack, exclusive, nowait, arguments, ..consume })
        }
        Operation::ConsumeReplies => {
            method_bytes(number, methods::consume(REPLY_TO, &id.to_string()).with(|consume| consume.no_ack = true))
        }
        Operation::Cancel { consumer } => {
            method_bytes(number, basic::Cancel { consumer_tag: consumer.to_string().into(), nowait })
        }
        Operation::AttachSender(_) => unreachable!("AMQP 0-9-1 has no links"),
    }
}

/// The properties of a message.
pub(super) fn properties(history: &History, id: MessageId) -> BasicProperties {
    let (route, content) = (history.publishes[id].route, &history.publishes[id].content);
    let mut properties = BasicProperties::default();
    if content.persistent {
        properties = properties.with_delivery_mode(2);
    }
    if content.has_id {
        properties = properties.with_message_id(id.to_string().into());
    }
    if content.has_headers {
        let headers = [(KEY_HEADER, text(key_header(route))), ("x-deduplication-header", text(&id.to_string()))];
        properties = properties.with_headers(table(headers));
    }
    if let Some(priority) = content.priority {
        properties = properties.with_priority(priority);
    }
    if let Some(ttl) = content.expiration {
        properties = properties.with_expiration(ttl.to_string().into());
    }
    if content.reply_to.is_some() {
        properties = properties.with_reply_to(REPLY_TO.into());
    }
    properties
}

/// A message that arrived with these properties, still without its body and envelope.
pub(super) fn received(properties: &BasicProperties) -> Received {
    let header = |name: &str| properties.headers().as_ref().and_then(|headers| headers.inner().get(name));
    let string = |name: &str| header(name).and_then(AMQPValue::as_long_string).map(ToString::to_string);
    Received {
        id: properties.message_id().as_ref().map(ToString::to_string),
        key_header: string(KEY_HEADER),
        death: string("x-first-death-queue").zip(string("x-first-death-reason")),
        offset: header("x-stream-offset").and_then(AMQPValue::as_long_long_int).map(|offset| offset as u64),
        reply_to: properties.reply_to().as_ref().map(ToString::to_string),
        ..Received::default()
    }
}
