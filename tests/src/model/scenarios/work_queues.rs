//! The scenarios of message groups, paused queues, queue updates and delayed messages. Each function runs one round.

use super::round::{Round, attempt, connect};
use crate::methods::{ack, consume, nack, table, text};
use crate::model::history::Rule;
use amq_protocol::types::FieldTable;
use serde_json::json;
use std::time::Duration;

/// The messages of a group.
const GROUP_MESSAGES: u64 = 20;
/// How long a consumer of a paused queue watches for deliveries. Most leader changes fit into it.
const PAUSE_WATCH: Duration = Duration::from_millis(1500);
/// Some pauses between two steps are longer than this delay.
const SHORT_DELAY_MS: u64 = 300;
/// Longer than any injected clock error.
const LONG_DELAY_MS: u64 = 20 * 24 * 3_600_000;

/// A message is never delivered after a later one of its group, although its worker requeues messages or loses its node.
pub(super) fn ordered_group(round: &mut Round<'_>) {
    let (_, mut publisher, queue) = round.begin(table([("x-message-group-by", text("routing_key"))]));
    let bodies = publisher.fill(&queue, GROUP_MESSAGES);
    let mut newest = 0;
    let finished = [round.home, round.other, round.home].into_iter().any(|endpoint| {
        let work = || {
            let mut worker = connect(endpoint);
            worker.call(consume(&queue, "worker"));
            while newest + 1 < bodies.len() {
                let delivery = worker.delivery();
                let position = bodies.iter().position(|body| body == delivery.text()).expect("a published message");
                if !(newest..=newest + 1).contains(&position) {
                    round
                        .claims
                        .report(Rule::Reordered, format!("{queue} delivered message {position} after {newest}"));
                }
                newest = position;
                let tag = delivery.method.delivery_tag;
                if round.random.percent(20) {
                    round.pause();
                    worker.send(nack(tag, true));
                } else {
                    worker.send(ack(tag));
                }
            }
        };
        attempt(work).is_ok()
    });
    round.claims.absent(&queue, bodies[..newest].to_vec());
    assert!(finished, "no worker has received all messages");
}

/// A paused queue delivers nothing until it is resumed.
pub(super) fn paused_queue(round: &mut Round<'_>) {
    let (mut publisher, mut worker, queue) = round.begin(FieldTable::default());
    worker.call(consume(&queue, "worker"));
    round.pause();
    round.other.http.done("PUT", &format!("/api/queues/%2F/{queue}/pause"), "");
    publisher.fill(&queue, 1);
    if worker.comes_within(PAUSE_WATCH) {
        round.claims.report(Rule::Unexpected, format!("{queue} delivered {} while paused", worker.delivery().text()));
    }
    round.home.http.done("PUT", &format!("/api/queues/%2F/{queue}/resume"), "");
    worker.delivery();
}

/// An update keeps ready and unacknowledged messages.
pub(super) fn updated_queue(round: &mut Round<'_>) {
    let (mut publisher, mut worker, queue) = round.begin(FieldTable::default());
    round.claims.present(&[&queue], publisher.fill(&queue, 4));
    worker.get(&queue).expect("the queue has messages");
    round.pause();
    let update = json!({ "arguments": { "x-queue-type": "quorum", "x-max-length": 100 } });
    round.other.http.done("PATCH", &format!("/api/queues/%2F/{queue}"), &update.to_string());
    publisher.declare(&queue, FieldTable::default());
    round.claims.present(&[&queue], publisher.fill(&queue, 2));
}

/// A delayed message that an action has counted is routed as the action says, even if it was about to become due.
pub(super) fn delayed_action(round: &mut Round<'_>) {
    let (_, _, name) = round.begin(FieldTable::default());
    let (http, exchange) = (&round.home.http, format!("/api/exchanges/%2F/{name}"));
    let declaration =
        json!({ "type": "x-delayed-message", "durable": true, "arguments": { "x-delayed-type": "fanout" } });
    http.done("PUT", &exchange, &declaration.to_string());
    http.done("POST", &format!("/api/bindings/%2F/e/{name}/q/{name}"), "{}");
    for (id, delay, mut action) in [
        ("deleted", SHORT_DELAY_MS, json!({ "action": "delete" })),
        ("postponed", SHORT_DELAY_MS, json!({ "action": "reschedule", "delay": LONG_DELAY_MS })),
        ("advanced", LONG_DELAY_MS, json!({ "action": "reschedule", "delay": 0 })),
    ] {
        let properties = json!({ "message_id": id, "delivery_mode": 2, "headers": { "x-delay": delay } });
        let message =
            json!({ "properties": properties, "routing_key": "", "payload": id, "payload_encoding": "string" });
        assert_eq!(http.ask("POST", &format!("{exchange}/publish"), &message.to_string()).status, 200);
        round.pause();
        action["filter"] = json!({ "message_id": id });
        let report = round.other.http.ask("POST", &format!("{exchange}/messages/actions"), &action.to_string()).json();
        match (report["done"].as_u64().expect("a report"), delay) {
            (0, _) => {}
            (_, SHORT_DELAY_MS) => round.claims.absent(&name, [id.to_owned()]),
            _ => round.claims.present(&[&name], [id.to_owned()]),
        }
    }
}
