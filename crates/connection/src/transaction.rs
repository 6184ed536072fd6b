//! Transactions (the `tx` class): a channel holds its publishes and settlements until the commit.
//!
//! A commit has two steps. The publishes go first. The settlements follow when the queues have accepted the publishes, so a failure
//! in between can duplicate a message but cannot lose it.

use std::sync::Arc;

use amqp::methods::{AMQPClass, tx};
use amqp::{Exception, MethodId, ReplyCode};
use bytes::Bytes;
use dead_letter::delayed_message::HeldBack;
use inboxes::ReplyKey;
use node::Reservation;
use queue::Outcome;
use shards::{PUBLISH_NUMBER_BITS, Record, Route};
use topology::{Claim, QueueRecord, Remembered, Topology};

use crate::channel::{Fault, Pending};
use crate::fan_out;
use crate::publish::Destinations;
use crate::session::Session;
use crate::trace::Traced;
use crate::unacked::Unacked;

/// What a channel has published and settled since the last commit or rollback.
#[derive(Debug, Default)]
pub(crate) struct Transaction {
    publishes: Vec<HeldPublish>,
    /// A deduplicating exchange dropped one of the publishes.
    has_duplicate: bool,
    pub(crate) settled: Vec<(Outcome, Vec<Unacked>)>,
}

impl Transaction {
    pub(crate) fn uncommitted_messages(&self) -> usize {
        self.publishes.len()
    }
}

/// A publish that waits for the commit. It was routed to queue names when it arrived; the commit resolves the names.
#[derive(Debug)]
struct HeldPublish {
    /// Counts in the node's message memory.
    message: Bytes,
    envelope_bytes: u16,
    properties_bytes: u32,
    mandatory: bool,
    route: Arc<Route>,
    /// The queues of the route at the time of the publish.
    queues: Vec<Arc<QueueRecord>>,
    /// Requesters that receive the message as a direct reply.
    replies: Vec<ReplyKey>,
    /// Keys that deduplicating exchanges forget unless the message is committed.
    claims: Vec<Claim>,
    /// The memory that the commit will need in the queues of a fan-out.
    _fan_out: Option<Reservation>,
}

impl HeldPublish {
    /// The route at commit time. A queue that was deleted and declared again receives the message; a deleted queue does not.
    fn current_route(&self, topology: &Topology) -> Arc<Route> {
        let find = |queue: &Arc<QueueRecord>| topology.find_queue(&queue.name);
        if self.queues.iter().all(|queue| find(queue).is_some_and(|now| now.id == queue.id)) {
            return Arc::clone(&self.route);
        }
        let queues: Vec<_> = self.queues.iter().filter_map(|queue| find(queue).cloned()).collect();
        Arc::new(Route::to(&queues))
    }
}

impl Session {
    /// `tx.select`.
    pub(crate) fn tx_select(&mut self, number: u16) -> Result<(), Fault> {
        let channel = self.open(number);
        if channel.confirms.is_some() {
            let text = "cannot switch from confirm to tx mode";
            return Err(Exception::new(ReplyCode::PreconditionFailed, text, MethodId::TX_SELECT).into());
        }
        channel.transaction.get_or_insert_default();
        self.send(number, AMQPClass::Tx(tx::AMQPMethod::SelectOk(tx::SelectOk {})));
        Ok(())
    }

    /// Adds a message to the channel's transaction.
    pub(crate) fn hold_for_commit(&mut self, number: u16, record: Record, mut destinations: Destinations) {
        self.open(number).transaction.get_or_insert_default().has_duplicate |= destinations.duplicate.is_some();
        let delayed = std::mem::take(&mut destinations.delayed);
        let mandatory = self.open(number).incoming.mandatory && delayed.is_empty();
        let hold = |record: Record, destinations: Destinations, mandatory: bool| {
            let Destinations { route, replies, queues, claims, .. } = destinations;
            let Record { envelope_bytes, properties_bytes, .. } = record;
            let message = record.share(self.node.shards().memory());
            let _fan_out = fan_out::reserve(self.node.alarms(), route.copies.saturating_sub(1));
            HeldPublish {
                message,
                envelope_bytes,
                properties_bytes,
                mandatory,
                route,
                queues,
                replies,
                claims,
                _fan_out,
            }
        };
        let hold_delayed = |HeldBack { route, record }| hold(record, Destinations::of(Arc::new(route)), false);
        let mut publishes: Vec<HeldPublish> = delayed.into_iter().map(hold_delayed).collect();
        publishes.push(hold(record, destinations, mandatory));
        self.open(number).transaction.get_or_insert_default().publishes.append(&mut publishes);
    }

    /// `tx.commit`.
    pub(crate) fn tx_commit(&mut self, number: u16) -> Result<(), Fault> {
        let transaction = self.transaction(number, MethodId::TX_COMMIT)?;
        let publishes = std::mem::take(&mut transaction.publishes);
        let mut is_enqueued = std::mem::take(&mut transaction.has_duplicate);
        if is_enqueued {
            self.await_earlier_publishes();
        }
        for (place, publish) in (1..).zip(publishes) {
            is_enqueued |= self.commit_publish(number, place, publish);
        }
        if !is_enqueued {
            self.commit_settlements(number);
        }
        self.await_commit_step(number);
        Ok(())
    }

    /// The batches of a commit step are done. `is_rejected` means that a queue did not accept one of the messages.
    pub(crate) fn continue_commit(&mut self, number: u16, is_rejected: bool) {
        if is_rejected {
            // The text is RabbitMQ's. Closing the channel requeues the deliveries that the transaction would have settled.
            let exception = Exception::new(ReplyCode::PreconditionFailed, "partial tx completion", MethodId::TX_COMMIT);
            self.fault(number, exception.into());
        } else if self.commit_settlements(number) {
            self.await_commit_step(number);
        } else {
            self.send(number, AMQPClass::Tx(tx::AMQPMethod::CommitOk(tx::CommitOk {})));
        }
    }

    /// `tx.rollback`: drops the publishes, and makes the settled deliveries unacknowledged again.
    pub(crate) fn tx_rollback(&mut self, number: u16) -> Result<(), Fault> {
        let transaction = std::mem::take(self.transaction(number, MethodId::TX_ROLLBACK)?);
        let unsettled = transaction.settled.into_iter().flat_map(|(_, entries)| entries).collect();
        self.open(number).unacked.restore(unsettled);
        self.send(number, AMQPClass::Tx(tx::AMQPMethod::RollbackOk(tx::RollbackOk {})));
        Ok(())
    }

    /// Stages the message at this place in its transaction. Returns whether it goes to any queue.
    fn commit_publish(&mut self, number: u16, place: u64, publish: HeldPublish) -> bool {
        let current = publish.current_route(&self.vhost().read());
        let HeldPublish {
            message, envelope_bytes, properties_bytes, mandatory, route, queues, replies, claims, ..
        } = publish;
        if self.is_traced() {
            self.trace_publish(number, Traced::whole(&message, envelope_bytes, properties_bytes), &queues);
        }
        route.remember(self.node.shards(), self.vhost().name(), || Remembered {
            bytes: message.clone(),
            envelope_bytes,
            properties_bytes,
        });
        let (envelope, rest) = message.split_at(usize::from(envelope_bytes));
        let (properties, body) = rest.split_at(properties_bytes as usize);
        let is_replied = self.send_replies(&replies, (envelope, properties, body));
        if current.shards.is_empty() {
            if mandatory && !is_replied {
                self.return_message(number, &message, envelope_bytes, properties_bytes);
            }
            return false;
        }
        let tally = &mut self.open(number).tally;
        tally.publishes(envelope);
        tally.routed(&current);
        let publish = u64::from(number) << PUBLISH_NUMBER_BITS | place;
        self.keep_claims(claims, &current, publish);
        let name = current.name(self.node.shards(), publish);
        self.staging.enqueue_shared(&current, &message, envelope_bytes, properties_bytes, name);
        true
    }

    /// Stages the settlements of the transaction. Returns whether there were any.
    fn commit_settlements(&mut self, number: u16) -> bool {
        let settled = std::mem::take(&mut self.open(number).transaction.get_or_insert_default().settled);
        for (outcome, entries) in &settled {
            self.stage_settled(number, *outcome, entries);
        }
        !settled.is_empty()
    }

    fn await_commit_step(&mut self, number: u16) {
        let turn = self.turns.current();
        self.open(number).pending = Some(Pending::Commit { turn });
        self.urgent = true;
    }

    fn transaction(&mut self, number: u16, method: MethodId) -> Result<&mut Transaction, Exception> {
        let not_selected = || Exception::new(ReplyCode::PreconditionFailed, "channel is not transactional", method);
        self.open(number).transaction.as_deref_mut().ok_or_else(not_selected)
    }
}
