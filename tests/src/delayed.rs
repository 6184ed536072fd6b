//! The delayed exchange `later`, which routes everything to the durable queue `due`.

use std::collections::BTreeMap;

use amq_protocol::protocol::{BasicProperties, confirm};
use amq_protocol::types::AMQPValue;
use serde_json::Value;

use crate::methods::{exchange_declare, publish, queue_bind, queue_declare, table, text};
use crate::{Http, Node, Wire, With, eventually};

/// An hour in milliseconds.
pub const HOUR: i64 = 3_600_000;
/// The route that lists the messages.
pub const MESSAGES: &str = "/api/exchanges/%2F/later/messages";
/// The route that deletes or reschedules them.
pub const ACTIONS: &str = "/api/exchanges/%2F/later/messages/actions";

/// Declares the exchange and the queue, and publishes messages with these delays. A name is both the body and the message ID.
pub fn schedule(node: &Node, messages: impl IntoIterator<Item = (impl AsRef<str>, i64)>) {
    let (mut client, mut count) = (Wire::open(node), 0);
    let arguments = table([("x-delayed-type", text("fanout"))]);
    client.call(exchange_declare("later", "x-delayed-message").with(|m| (m.durable, m.arguments) = (true, arguments)));
    client.call(queue_declare("due").with(|m| m.durable = true));
    client.call(queue_bind("due", "later", ""));
    client.call(confirm::Select::default());
    for (name, delay) in messages {
        let (name, headers): (&str, _) = (name.as_ref(), table([("x-delay", AMQPValue::LongLongInt(delay))]));
        let properties = BasicProperties::default().with_headers(headers).with_message_id(name.into());
        client.publish_with(publish("later", "key"), properties, name);
        count += 1;
    }
    client.all_confirmed(1..=count);
}

/// The due times of the waiting messages by name, from all pages.
pub fn waiting(http: &Http, query: &str) -> BTreeMap<String, i64> {
    let (mut found, mut from) = (BTreeMap::new(), Some(String::new()));
    while let Some(cursor) = from {
        let page = http.get(&format!("{MESSAGES}?from={cursor}&{query}"));
        for message in page["messages"].as_array().expect("a list") {
            found.insert(
                message["payload"].as_str().expect("text").to_owned(),
                message["due"].as_i64().expect("a time"),
            );
        }
        from = page["next"].as_str().map(str::to_owned);
    }
    found
}

/// Runs an action, and returns its final report.
#[track_caller]
pub fn act(http: &Http, request: &Value) -> Value {
    let response = http.ask("POST", ACTIONS, &request.to_string());
    assert_eq!(response.status, 200, "{response:?}");
    let mut report = response.json();
    let path = format!("/api/message-actions/{}", report["id"].as_str().expect("an ID"));
    eventually("the action ends", || {
        report = http.get(&path);
        report["state"] != "running"
    });
    assert_eq!(report["state"], "done", "{report}");
    report
}
