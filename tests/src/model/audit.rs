//! The end of a run: closes the workload's channels, counts and drains every queue, and deletes what the run declared.
//!
//! The broker may still be processing requests from sockets that were closed. The audit therefore repeats each step
//! until the expected state appears, and reports a violation only after the timeout.

use super::checker;
use super::client091::Mode;
use super::clients::Clients;
use super::history::{
    ConnectionId, History, MILLISECOND, NEVER, Operation, Request, RequestId, Rule, Settlement, Time,
};
use super::topology::{Exchange, QueueId, QueueType};
use super::transport::{Framing, Phase};

/// The interval at which the audit repeats a request or consults the checker.
const RETRY_INTERVAL: Time = 30 * MILLISECOND;
/// The prefetch count of the consumers that drain the queues.
const PREFETCH: u16 = 100;

/// How far the audit of one queue is.
#[derive(Clone, Copy, Debug)]
enum Stage {
    /// The next step is a probe.
    Start,
    /// A probe was sent on the channel with this number.
    Counting(u16, RequestId),
    /// A consumer drains the queue.
    Draining(RequestId),
    /// The queue does not exist.
    Absent,
}

/// The audit of one run.
pub(super) struct Audit<'a> {
    clients: &'a mut Clients,
    /// The exclusive and auto-delete queues that must disappear when the audit's connections close.
    temporary: Vec<QueueId>,
}

impl<'a> Audit<'a> {
    /// Brings the brokers to rest and drains all queues. Returns `None` if a broker stopped answering.
    ///
    /// `add_faults` records the faults that the run did not inject. They change which messages the audit waits for.
    pub(super) fn drain(clients: &'a mut Clients, add_faults: impl Fn(&mut History)) -> Option<Audit<'a>> {
        add_faults(&mut clients.history);
        clients.history.rest = clients.history.now();
        repeat(clients, |clients| !checker::awaits_replies(&clients.history));
        cancel_consumers(clients);
        close_connections(clients, true)?;
        let auditor = connect(clients)?;
        let mut stages = vec![Stage::Start; clients.history.queues.len()];
        repeat(clients, |clients| {
            let is_quiet = !acknowledge_all(clients);
            for (queue, stage) in stages.iter_mut().enumerate() {
                *stage = advance(clients, auditor, queue, *stage);
            }
            is_quiet
                && stages.iter().all(|stage| matches!(stage, Stage::Draining(_) | Stage::Absent))
                && clients.outstanding().next().is_none()
                && !checker::awaits_messages(&clients.history)
        });
        clients.await_replies(0)?;
        acknowledge_all(clients);

        let history = &mut clients.history;
        add_faults(history);
        let mut temporary = Vec::new();
        for (queue, stage) in stages.into_iter().enumerate() {
            let spec = &history.queues[queue];
            let may_come_late = |request: &Request| {
                request.operation == Operation::Declare { queue, passive: false } && request.answered == NEVER
            };
            let ends_with_consumer = spec.auto_delete && !history.requests.iter().any(may_come_late);
            match stage {
                Stage::Draining(_) if ends_with_consumer || spec.owner.is_some() => temporary.push(queue),
                Stage::Draining(_) | Stage::Absent => {}
                _ if spec.owner.is_some_and(|owner| history.connections[owner].closing != NEVER) => {
                    history.report(Rule::Leaked, format!("exclusive queue {queue} outlived its connection"));
                }
                _ => history.report(Rule::Count, format!("queue {queue} still counts consumers after all have ended")),
            }
        }
        Some(Audit { clients, temporary })
    }

    /// The history up to now.
    pub(super) fn history(&mut self) -> &mut History {
        &mut self.clients.history
    }

    /// Closes all connections, waits for the temporary queues to disappear, and deletes the other queues.
    pub(super) fn clean_up(self) -> Option<()> {
        close_connections(self.clients, false)?;
        let auditor = connect(self.clients)?;
        let mut probes: Vec<_> = self.temporary.iter().map(|&queue| (queue, Stage::Start)).collect();
        repeat(self.clients, |clients| {
            probes.retain_mut(|(queue, stage)| {
                *stage = count(clients, auditor, *queue, *stage, false);
                !matches!(stage, Stage::Absent)
            });
            probes.is_empty()
        });
        for (queue, _) in probes {
            self.clients
                .history
                .report(Rule::Leaked, format!("queue {queue} outlived its connection or last consumer"));
        }
        let index = self.clients.find091(auditor)?;
        let Clients { history, amqp091, .. } = &mut *self.clients;
        let shared = (0..history.queues.len()).filter(|&queue| history.queues[queue].owner.is_none());
        let queues = shared.map(|queue| Operation::Delete { queue, if_unused: false, if_empty: false });
        for operation in queues.chain(Exchange::ALL.map(Operation::DeleteExchange)).collect::<Vec<_>>() {
            let number = amqp091[index].open_channel(history, Mode::Plain);
            amqp091[index].request(history, number, operation, false);
        }
        self.clients.await_replies(0)?;
        close_connections(self.clients, false)
    }
}

/// Serves the connections and runs `step` at intervals, until it returns `true` or the timeout passes.
fn repeat(clients: &mut Clients, mut step: impl FnMut(&mut Clients) -> bool) {
    let mut next = 0;
    clients.wait(|clients| {
        if clients.history.now() < next {
            return false;
        }
        let is_done = step(clients);
        next = clients.history.now() + RETRY_INTERVAL;
        is_done
    });
}

fn connect(clients: &mut Clients) -> Option<ConnectionId> {
    let node = clients.random.below(clients.addresses.len() as u64) as usize;
    clients.connect091(node, Framing::default()).map(|index| clients.amqp091[index].id)
}

/// Cancels the remaining AMQP 0-9-1 consumers. Closing the channel of a consumer without acknowledgements can discard
/// deliveries, so it would explain the loss of any earlier message of its queue. A cancellation discards none.
fn cancel_consumers(clients: &mut Clients) {
    for client in &mut clients.amqp091 {
        let consumers =
            client.channels.iter().flat_map(|(&number, channel)| channel.consumers.iter().map(move |&id| (number, id)));
        for (number, consumer) in consumers.collect::<Vec<_>>() {
            client.request(&mut clients.history, number, Operation::Cancel { consumer }, false);
        }
    }
}

/// Closes all connections. With `keep_owners`, a connection that owns an exclusive queue closes only its channels.
fn close_connections(clients: &mut Clients, keep_owners: bool) -> Option<()> {
    clients.await_replies(0)?;
    let history = &mut clients.history;
    for client in clients.amqp091.iter_mut().filter(|client| client.phase == Phase::Open) {
        if keep_owners && history.queues.iter().any(|queue| queue.owner == Some(client.id)) {
            for number in client.channels.keys().copied().collect::<Vec<_>>() {
                client.request(history, number, Operation::Close, false);
            }
        } else {
            client.close(history);
        }
    }
    clients.amqp10.iter_mut().filter(|client| client.phase == Phase::Open).for_each(|client| client.close(history));
    clients.await_replies(0)
}

/// Returns whether there was a delivery to acknowledge.
fn acknowledge_all(clients: &mut Clients) -> bool {
    let mut found = false;
    for client in &mut clients.amqp091 {
        let last_tags =
            client.channels.iter().filter_map(|(&number, channel)| Some((number, *channel.held.last_key_value()?.0)));
        for (number, tag) in last_tags.collect::<Vec<_>>() {
            client.settle(&mut clients.history, number, tag, true, Settlement::Ack);
            found = true;
        }
    }
    found
}

/// Takes the next step towards draining a queue.
fn advance(clients: &mut Clients, auditor: ConnectionId, queue: QueueId, stage: Stage) -> Stage {
    let owner = clients.history.queues[queue].owner.filter(|&owner| clients.find091(owner).is_some());
    match stage {
        Stage::Draining(consumer) => {
            let consumer = &clients.history.requests[consumer];
            let has_ended = consumer.revoked != NEVER || clients.history.channels[consumer.channel].error.is_some();
            if has_ended { Stage::Start } else { stage }
        }
        _ => count(clients, owner.unwrap_or(auditor), queue, stage, true),
    }
}

/// Probes a queue until it is absent or, with `then_drain`, until it has no consumers.
///
/// Without `then_drain`, the probe is a purge. A passive declaration would cancel the postponed deletion of a queue with `x-expires`.
fn count(clients: &mut Clients, connection: ConnectionId, queue: QueueId, stage: Stage, then_drain: bool) -> Stage {
    let Some(index) = clients.find091(connection) else { return Stage::Absent };
    let (history, client) = (&mut clients.history, &mut clients.amqp091[index]);
    let number = match stage {
        Stage::Start if history.queues[queue].name.is_empty() => return Stage::Absent,
        Stage::Start => client.open_channel(history, Mode::Plain),
        Stage::Counting(number, request) => {
            let request = &history.requests[request];
            match (&history.channels[request.channel].error, request.counts) {
                (Some(error), _) if error.code == 404 => return Stage::Absent,
                (Some(_), _) => client.open_channel(history, Mode::Plain),
                (None, _) if request.answered == NEVER => return stage,
                // RabbitMQ updates the counts of a stream only every few seconds.
                (None, Some((_, consumers)))
                    if then_drain && (consumers == 0 || history.queues[queue].kind == QueueType::Stream) =>
                {
                    client.request(history, number, Operation::Qos(PREFETCH), false);
                    let consume = Operation::Consume { queue, no_ack: false, exclusive: false, priority: 0 };
                    return Stage::Draining(client.request(history, number, consume, false));
                }
                (None, _) => number,
            }
        }
        Stage::Draining(_) | Stage::Absent => return stage,
    };
    let probe = if then_drain { Operation::Declare { queue, passive: true } } else { Operation::Purge { queue } };
    Stage::Counting(number, client.request(history, number, probe, false))
}
