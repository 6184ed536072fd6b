//! A queue delivers messages of equal priority in the order in which they were published, until one is requeued.

use super::model::Model;
use super::violation;
use crate::model::history::{DeliveryId, Operation, Publish, Rule, Violation};
use crate::model::topology::{QueueId, QueueType};
use std::collections::BTreeSet;

/// The first deliveries that overtook an older message, and the gaps that stream consumers saw.
pub(super) fn reordered(model: &Model<'_>) -> Vec<Violation> {
    let history = model.history;
    let mut by_queue = vec![Vec::new(); history.queues.len()];
    let mut seen = BTreeSet::new();
    for (id, delivery) in history.deliveries.iter().enumerate() {
        let Some(queue) = history.queue_of(id) else { continue };
        // The rule for duplicates judges an unmarked second delivery.
        let is_repeated = !seen.insert((queue, delivery.message)) && history.may_deliver_early(queue);
        if !delivery.redelivered && delivery.death.is_none() && !is_repeated {
            by_queue[queue].push(id);
        }
    }
    let mut found = Vec::new();
    for (queue, deliveries) in by_queue.iter().enumerate() {
        for (index, &late) in deliveries.iter().enumerate() {
            if let Some(early) = deliveries[..index].iter().find(|&&early| overtakes(model, queue, early, late)) {
                let text = format!("queue {queue}: delivery {early} came before delivery {late} of an older message");
                found.push(violation(Rule::Reordered, text));
            }
        }
    }
    found.extend(stream_gaps(model));
    found
}

fn is_published_before(a: &Publish, b: &Publish) -> bool {
    a.confirmed < b.sent || (a.channel == b.channel && a.sent < b.sent)
}

/// Whether `late` carries an older message than `early`, although the queue made the delivery `early` first.
fn overtakes(model: &Model<'_>, queue: QueueId, early: DeliveryId, late: DeliveryId) -> bool {
    let history = model.history;
    let (spec, early, late) = (&history.queues[queue], &history.deliveries[early], &history.deliveries[late]);
    let (newer, older) = (&history.publishes[early.message], &history.publishes[late.message]);
    if !is_published_before(older, newer) {
        return false;
    }
    if spec.kind == QueueType::Stream {
        return early.request == late.request;
    }
    let (first, second) = (&history.requests[early.request], &history.requests[late.request]);
    let are_gets = [first, second].iter().all(|request| matches!(request.operation, Operation::Get { .. }));
    let is_sequential =
        early.request == late.request || early.at < second.sent || (are_gets && first.channel == second.channel);
    let has_priorities = spec.kind == QueueType::Quorum || spec.max_priority.is_some();
    is_sequential
        && (!has_priorities || older.content.priority == newer.content.priority)
        && !model.may_hide(queue, late.request, late.at)
}

/// The offsets that a stream consumer receives increase, and skip no message that another consumer has received.
/// They need not be consecutive, because RabbitMQ also stores its own records in a stream.
fn stream_gaps(model: &Model<'_>) -> Vec<Violation> {
    let history = model.history;
    let offsets = (0..history.deliveries.len())
        .filter_map(|id| Some((id, history.queue_of(id)?, history.deliveries[id].offset?)));
    let known: BTreeSet<_> = offsets.clone().map(|(_, queue, offset)| (queue, offset)).collect();
    let mut last = vec![None; history.requests.len()];
    let mut found = Vec::new();
    for (id, queue, offset) in offsets {
        let consumer = history.deliveries[id].request;
        let Some(previous) = last[consumer].replace(offset) else { continue };
        let is_deleted =
            || model.requests_of(queue).any(|(_, request)| matches!(request.operation, Operation::Delete { .. }));
        if offset <= previous || (known.range((queue, previous + 1)..(queue, offset)).next().is_some() && !is_deleted())
        {
            found
                .push(violation(Rule::Reordered, format!("delivery {id} has stream offset {offset} after {previous}")));
        }
    }
    found
}
