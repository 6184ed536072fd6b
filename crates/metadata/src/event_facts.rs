//! What RabbitMQ's events say of exchanges, queues, bindings, connections, channels and consumers: names and values of the headers. What is not there is an empty text.

use serde_json::{Value, json};
use topology::argument_terms;
use topology::{BindingFacts, DestinationKind, Happening, QueueKind, QueueRecord};

/// The routing key of an event about a topology, and its facts.
pub(crate) fn of_happening(node: &str, vhost: &str, user: &str, happening: &Happening) -> (&'static str, Value) {
    let (key, mut facts) = match happening {
        Happening::ExchangeCreated(exchange) => {
            let facts = json!({
                "name": &*exchange.name,
                "type": exchange.kind.name(),
                "durable": exchange.durable,
                "auto_delete": exchange.auto_delete,
                "internal": exchange.internal,
                "arguments": argument_terms(&exchange.arguments),
                "policy": exchange.policy.as_deref().unwrap_or_default(),
            });
            ("exchange.created", facts)
        }
        Happening::ExchangeDeleted(name) => ("exchange.deleted", json!({"name": &**name})),
        Happening::QueueCreated(record) => ("queue.created", of_queue(node, record)),
        Happening::QueueDeleted(record) => {
            ("queue.deleted", json!({"name": &*record.name, "type": record.kind.module()}))
        }
        Happening::BindingCreated(binding) => ("binding.created", of_binding(binding)),
        Happening::BindingDeleted(binding) => ("binding.deleted", of_binding(binding)),
    };
    facts["vhost"] = vhost.into();
    facts["user_who_performed_action"] = user.into();
    (key, facts)
}

fn of_queue(node: &str, record: &QueueRecord) -> Value {
    let mut facts = json!({
        "name": &*record.name,
        "type": record.kind.module(),
        "durable": record.durable,
        "auto_delete": record.auto_delete,
        "exclusive": record.exclusive_owner.is_some(),
        "arguments": argument_terms(&record.arguments),
    });
    if record.kind == QueueKind::Classic {
        let owner = record.exclusive_owner.map(|owner| connection_pid(node, owner.0));
        facts["owner_pid"] = owner.unwrap_or_default().into();
        facts["leader"] = node.into();
        facts["members"] = json!([node]);
    }
    facts
}

fn of_binding(binding: &BindingFacts) -> Value {
    json!({
        "source_name": &*binding.source,
        "source_kind": "exchange",
        "destination_name": &*binding.destination,
        "destination_kind": match binding.destination_kind {
            DestinationKind::Queue => "queue",
            DestinationKind::Exchange => "exchange",
        },
        "routing_key": &*binding.routing_key,
        "arguments": argument_terms(&binding.arguments),
    })
}

/// How a connection is named in listings, events and by who closes it.
pub fn connection_pid(node: &str, connection: u64) -> String {
    format!("<{node}.1.{connection}.0>")
}

/// The same of a channel.
pub fn channel_pid(node: &str, connection: u64, channel: u16) -> String {
    format!("<{node}.1.{connection}.{channel}>")
}
