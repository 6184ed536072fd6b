//! Every confirmed message is consumed, dead-lettered, or removed by an operation or argument that was in force.

use super::model::{Copy, Model, Window};
use super::violation;
use crate::model::history::{NEVER, Operation, Route, Rule, Settlement, Violation};
use crate::model::topology::QueueType;

/// The messages that a queue must have received, or has delivered, and that nothing accounts for.
pub(super) fn lost_messages(model: &Model<'_>) -> Vec<Violation> {
    let history = model.history;
    let mut found = Vec::new();
    for (message, publish) in history.publishes.iter().enumerate() {
        let is_confirmed = publish.confirmed != NEVER && publish.returned == NEVER;
        for (queue, spec) in history.queues.iter().enumerate() {
            let copy = Copy { message, queue, origin: None };
            if matches!(publish.route, Route::Queue(other) if other != queue) {
                continue;
            }
            let is_owed = !model.deliveries_of(copy).is_empty() || (is_confirmed && model.must_route(publish, queue));
            if is_owed && !is_accounted_for(model, copy) {
                let (name, seen) = (&spec.name, model.deliveries_of(copy));
                found.push(violation(
                    Rule::Lost,
                    format!("message {message} in queue {queue} ({name}), deliveries {seen:?}"),
                ));
            }
        }
    }
    found
}

fn is_accounted_for(model: &Model<'_>, copy: Copy) -> bool {
    let history = model.history;
    let (publish, spec) = (&history.publishes[copy.message], &history.queues[copy.queue]);
    let deliveries = model.deliveries_of(copy);
    let is_consumed = |&id: &usize| match spec.kind {
        // Consumers do not remove messages from a stream, so the final reader must find them all.
        QueueType::Stream => history.requests[history.deliveries[id].request].sent > history.rest,
        _ => model.is_settled(id, Settlement::Ack),
    };
    if deliveries.iter().any(is_consumed) || model.may_be_removed(copy.queue, publish.channel, publish.sent, NEVER) {
        return true;
    }
    let is_safe = publish.confirmed != NEVER && (publish.content.persistent || spec.kind != QueueType::Classic);
    if !is_safe && model.has_fault(publish.sent, NEVER) {
        return true;
    }

    // A purge or a receiver can only have taken the message after it was last ready again.
    let ready =
        deliveries.iter().map(|&id| model.released(id)).filter(|&time| time != NEVER).fold(publish.sent, u64::max);
    let ready = if model.may_fail_over(publish.sent, NEVER) { publish.sent } else { ready };
    let is_taken = model.requests_of(copy.queue).any(|(_, request)| match request.operation {
        Operation::Purge { .. } => {
            let purge = Window::of(request);
            purge.overlaps(publish.channel, publish.sent, NEVER) && purge.to >= ready
        }
        _ => Model::is_no_ack(request) && model.blind_window(request).is_some_and(|window| window.to >= ready),
    });
    let may_die =
        || model.death_reasons(copy, history.latest).any(|reason| reason != "maxlen" || spec.overflow.is_none());
    is_taken
        || match spec.dead_letter_queue {
            None => may_die(),
            Some(queue) => {
                let letter = Copy { message: copy.message, queue, origin: Some(copy.queue) };
                (!model.deliveries_of(letter).is_empty() || may_die()) && is_accounted_for(model, letter)
            }
        }
}

/// The confirmed direct replies that did not reach a consumer that stayed until the end of the workload.
pub(super) fn lost_replies(model: &Model<'_>) -> Vec<Violation> {
    let history = model.history;
    let is_lost = |message: usize| {
        let publish = &history.publishes[message];
        let Route::Reply(consumer) = publish.route else { return false };
        publish.confirmed != NEVER
            && model.stopping(&history.requests[consumer]) > history.rest
            && !model.has_fault(publish.sent, NEVER)
            && !history.deliveries.iter().any(|delivery| delivery.message == message)
    };
    let lost = (0..history.publishes.len()).filter(|&message| is_lost(message));
    lost.map(|message| violation(Rule::Lost, format!("message {message}, a direct reply"))).collect()
}
