//! A message is delivered only from a queue that it belongs in, and only once unless it is marked as redelivered.

use super::model::{Copy, Model, Window};
use super::violation;
use crate::model::history::{DeliveryId, NEVER, Operation, Route, Rule, Settlement, Violation};
use crate::model::topology::QueueType;
use std::collections::BTreeSet;

/// The deliveries that should not have happened at all.
pub(super) fn unexpected(model: &Model<'_>) -> Vec<Violation> {
    let deliveries = model.history.deliveries.iter().enumerate();
    let found = deliveries.filter_map(|(id, delivery)| {
        let objection = objection(model, id)?;
        Some(violation(Rule::Unexpected, format!("delivery {id}: message {} {objection}", delivery.message)))
    });
    found.collect()
}

fn objection(model: &Model<'_>, id: DeliveryId) -> Option<&'static str> {
    let history = model.history;
    let delivery = &history.deliveries[id];
    let (publish, receiver) = (&history.publishes[delivery.message], &history.requests[delivery.request]);
    if delivery.at < publish.effective {
        return Some("was not committed");
    }
    if publish.returned != NEVER {
        return Some("was returned as unroutable");
    }
    if delivery.at > receiver.cancelled {
        return Some("arrived after cancel-ok");
    }
    let Some(queue) = receiver.operation.queue() else {
        return (publish.route != Route::Reply(delivery.request)).then_some("is not a reply to this consumer");
    };
    if let Some((origin, reason)) = &delivery.death {
        if history.queues[*origin].dead_letter_queue != Some(queue) || !model.may_route(publish, *origin) {
            return Some("was not routed to the queue that dead-lettered it");
        }
        let copy = Copy { message: delivery.message, queue: *origin, origin: None };
        let is_justified = model.death_reasons(copy, delivery.at).any(|possible| possible == reason);
        return (!is_justified).then_some("was dead-lettered without a cause");
    }
    if !model.may_route(publish, queue) {
        return Some("was not routed to this queue");
    }
    let removes = |operation| match operation {
        Operation::Delete { .. } => true,
        // A new leader can lack a purge that its predecessor has answered.
        Operation::Purge { .. } if history.has_elections() => false,
        // A purge leaves the messages that a receiver holds.
        Operation::Purge { .. } => !delivery.redelivered && !model.may_hide(queue, delivery.request, delivery.at),
        _ => false,
    };
    let is_removed = model.requests_of(queue).any(|(_, request)| {
        publish.confirmed < request.sent && Window::of(request).to < receiver.sent && removes(request.operation)
    });
    is_removed.then_some("was purged or deleted with its queue")
}

/// The pairs of deliveries that cannot both be right.
pub(super) fn duplicates(model: &Model<'_>) -> Vec<Violation> {
    let history = model.history;
    let mut found = Vec::new();
    let mut report = |message: usize, a: DeliveryId, b: DeliveryId, text: &str| {
        found.push(violation(Rule::Duplicate, format!("deliveries {a} and {b}: message {message} {text}")));
    };
    for (copy, deliveries) in
        model.copies.iter().filter(|(copy, _)| history.queues[copy.queue].kind != QueueType::Stream)
    {
        let sent = history.publishes[copy.message].sent;
        for (index, &second) in deliveries.iter().enumerate() {
            let may_fail_over = model.may_fail_over(sent, history.deliveries[second].at);
            // Dead-lettering is at-least-once: a new leader publishes a dead letter again as a new message. So does a node whose
            // publish was delivered early and then lost.
            if may_fail_over && (copy.origin.is_some() || history.may_deliver_early(copy.queue)) {
                continue;
            }
            // Two connections can read their deliveries in the opposite order of the broker's.
            let follows = |a: DeliveryId, b: DeliveryId| {
                history.deliveries[b].redelivered && (may_fail_over || model.released(a) < history.deliveries[b].at)
            };
            if let Some(&first) =
                deliveries[..index].iter().find(|&&first| !follows(first, second) && !follows(second, first))
            {
                let is_marked = history.deliveries[second].redelivered;
                let text = if is_marked { "was still held or already settled" } else { "is not marked as redelivered" };
                report(copy.message, first, second, text);
            }
        }
        if let Some(origin) = copy.origin.filter(|_| !model.may_fail_over(sent, NEVER)) {
            let earlier = model.deliveries_of(Copy { message: copy.message, queue: origin, origin: None });
            let is_consumed = |&&id: &&DeliveryId| model.is_settled(id, Settlement::Ack) && model.released(id) == NEVER;
            if let Some(&first) = earlier.iter().find(is_consumed) {
                report(copy.message, first, deliveries[0], "was both consumed and dead-lettered");
            }
        }
    }

    // Streams and direct replies never redeliver: one consumer receives a message once.
    let mut seen = BTreeSet::new();
    for (id, delivery) in history.deliveries.iter().enumerate() {
        let never_redelivers = history.queue_of(id).is_none_or(|queue| history.queues[queue].kind == QueueType::Stream);
        if never_redelivers && !seen.insert((delivery.request, delivery.message)) {
            let text =
                format!("delivery {id}: consumer {} received message {} twice", delivery.request, delivery.message);
            found.push(violation(Rule::Duplicate, text));
        }
    }
    found
}
