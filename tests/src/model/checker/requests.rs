//! The broker refuses a request or a message only for a cause, and reports correct counts at rest.

use super::model::{Copy, Model, Window};
use super::violation;
use crate::model::history::{
    ChannelError, NEVER, Operation, Publish, Request, RequestId, Route, Rule, Time, Violation,
};
use crate::model::topology::{QueueId, QueueType};

const ACCESS_REFUSED: u16 = 403;
const NOT_FOUND: u16 = 404;
const RESOURCE_LOCKED: u16 = 405;
const PRECONDITION_FAILED: u16 = 406;

/// The errors, nacks, returns, cancellations and disconnects that nothing explains.
pub(super) fn refusals(model: &Model<'_>) -> Vec<Violation> {
    let history = model.history;
    let mut found = Vec::new();
    let mut report = |text| found.push(violation(Rule::Refused, text));
    for (connection, at, reason) in &history.disconnects {
        let node = history.connections[*connection].node;
        if !history.faults.iter().any(|fault| fault.affects(node) && fault.from < *at) {
            report(format!("the broker closed connection {connection}: {reason}"));
        }
    }
    for (id, channel) in history.channels.iter().enumerate() {
        let is_explained =
            |error: &&ChannelError| error.candidates.iter().any(|&request| explains(model, request, error));
        if let Some(error) = channel.error.as_ref().filter(|error| !is_explained(error)) {
            report(format!(
                "channel {id} failed at one of the requests {:?}: {} {}",
                error.candidates, error.code, error.text
            ));
        }
    }
    for (id, consumer) in history.requests.iter().enumerate().filter(|(_, request)| request.revoked != NEVER) {
        let may_be_removed = |queue| model.may_be_removed(queue, consumer.channel, consumer.sent, consumer.revoked);
        if !consumer.operation.queue().is_some_and(may_be_removed) && !model.has_fault(consumer.sent, consumer.revoked)
        {
            report(format!("the broker cancelled consumer {id}"));
        }
    }
    for (id, publish) in history.publishes.iter().enumerate() {
        let mut queues = 0..history.queues.len();
        if publish.nacked != NEVER && !may_refuse(model, publish, publish.nacked) {
            report(format!("message {id} was nacked"));
        } else if publish.returned != NEVER {
            if !publish.mandatory || queues.any(|queue| model.must_route(publish, queue)) {
                report(format!("message {id} was returned"));
            }
        } else if publish.mandatory
            && publish.confirmed != NEVER
            && !matches!(publish.route, Route::Reply(_))
            && !queues.any(|queue| model.may_route(publish, queue))
        {
            report(format!("message {id} is mandatory and unroutable, but was confirmed without a return"));
        }
    }
    found
}

/// Whether a queue can have refused the message before the time `to`, because it was full or disappeared.
fn may_refuse(model: &Model<'_>, publish: &Publish, to: Time) -> bool {
    let mut queues = (0..model.history.queues.len()).filter(|&queue| model.may_route(publish, queue));
    model.has_fault(publish.sent, to)
        || queues.any(|queue| {
            (model.history.queues[queue].overflow.is_some() && model.may_be_full(queue, to))
                || !model.must_exist(queue, publish.channel, publish.sent, to)
        })
}

/// Whether a correct broker can answer the request with this error.
fn explains(model: &Model<'_>, id: RequestId, error: &ChannelError) -> bool {
    let history = model.history;
    let request = &history.requests[id];
    let Some(queue) = request.operation.queue() else {
        let in_commit = |publish: &&Publish| {
            publish.channel == request.channel && publish.confirmed == NEVER && publish.effective != NEVER
        };
        return (request.operation, error.code) == (Operation::Commit, PRECONDITION_FAILED)
            && history.publishes.iter().filter(in_commit).any(|publish| may_refuse(model, publish, error.at));
    };
    let spec = &history.queues[queue];
    match (error.code, request.operation) {
        (NOT_FOUND, Operation::Declare { passive: false, .. }) => {
            model.may_be_removed(queue, request.channel, request.sent, error.at)
        }
        (NOT_FOUND, _) => !model.must_exist(queue, request.channel, request.sent, error.at),
        (RESOURCE_LOCKED, _) => spec.owner.is_some_and(|owner| owner != history.channels[request.channel].connection),
        (PRECONDITION_FAILED, Operation::Delete { if_unused, if_empty, .. }) => if_unused || if_empty,
        (ACCESS_REFUSED, Operation::Consume { exclusive, .. }) => model.requests_of(queue).any(|(other_id, other)| {
            let conflicts =
                matches!(other.operation, Operation::Consume { exclusive: other, .. } if exclusive || other);
            let ended = other.cancelled.min(history.channels[other.channel].closed);
            other_id != id && conflicts && other.sent < error.at && ended > request.sent
        }),
        _ => false,
    }
}

/// The message counts that queues without consumers reported after the workload, unless a late request or a queue
/// argument can change the count.
fn counts_at_rest<'a>(model: &'a Model<'_>) -> impl Iterator<Item = (QueueId, &'a Request, usize)> {
    let history = model.history;
    history.requests.iter().filter(|request| request.sent > history.rest).filter_map(|request| {
        let (queue, (messages, 0)) = request.operation.queue().zip(request.counts)? else { return None };
        let may_run_late = model.requests_of(queue).any(|(_, other)| match other.operation {
            Operation::Purge { .. } => Window::of(other).to == NEVER,
            Operation::Get { .. } | Operation::Consume { .. } => other.answered == NEVER && other.sent < history.rest,
            _ => false,
        });
        let is_stable = history.queues[queue].kind != QueueType::Stream
            && !may_run_late
            && !model.may_be_removed(queue, request.channel, request.sent, NEVER);
        is_stable.then_some((queue, request, messages))
    })
}

/// The counts that are higher than the number of messages that the queue delivered afterwards.
pub(super) fn overcounts(model: &Model<'_>) -> Vec<Violation> {
    let history = model.history;
    let found = counts_at_rest(model).filter_map(|(queue, count, messages)| {
        let later = (0..history.deliveries.len()).filter(|&id| history.deliveries[id].at > count.sent);
        let delivered = later.filter(|&id| history.queue_of(id) == Some(queue)).count();
        let may_be_dropped = |(message, publish): (usize, &Publish)| {
            let copy = Copy { message, queue, origin: None };
            let is_consumed = model.deliveries_of(copy).iter().any(|&id| model.released(id) == NEVER);
            !is_consumed
                && model.may_route(publish, queue)
                && model.death_reasons(copy, history.latest).next().is_some()
        };
        let is_wrong = messages > delivered && !history.publishes.iter().enumerate().any(may_be_dropped);
        is_wrong.then(|| {
            violation(Rule::Count, format!("queue {queue} counted {messages} messages and delivered {delivered}"))
        })
    });
    found.collect()
}

/// The counts that are lower than the number of messages that were certainly ready.
pub(super) fn undercounts(model: &Model<'_>) -> Vec<Violation> {
    let history = model.history;
    let found = counts_at_rest(model).filter_map(|(queue, count, messages)| {
        let was_ready = |(copy, deliveries): &(&Copy, &Vec<usize>)| {
            let first = &history.deliveries[deliveries[0]];
            (copy.queue, copy.origin) == (queue, None)
                && history.publishes[copy.message].confirmed < count.sent
                && history.requests[first.request].sent > count.answered
                && !first.redelivered
        };
        let ready = model.copies.iter().filter(was_ready).count();
        (messages < ready)
            .then(|| violation(Rule::Count, format!("queue {queue} counted {messages} of {ready} ready messages")))
    });
    found.collect()
}
