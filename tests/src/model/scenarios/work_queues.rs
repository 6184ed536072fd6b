//! The scenarios of message groups, paused queues and queue updates. Each function runs one round.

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
    let update = json!({ "arguments": { "x-queue-type": "quorum", "x-single-active-consumer": true } });
    round.other.http.done("PATCH", &format!("/api/queues/%2F/{queue}"), &update.to_string());
    publisher.declare(&queue, FieldTable::default());
    round.claims.present(&[&queue], publisher.fill(&queue, 2));
}
