//! What settles deliveries and publishes: ack, nack, reject, recover, confirm.select and the `tx` class.

use std::sync::Arc;

use amqp::methods::{AMQPClass, confirm, tx};
use amqp::{Exception, MethodId, ReplyCode};
use bytes::BytesMut;
use metadata::Counted;
use queue::{Annotations, ConsumerId, Op, Outcome};
use shards::Turn;
use topology::Remembered;

use crate::channel::{Fault, Pending};
use crate::confirms::{Confirm, Confirms};
use crate::methods::close_ok;
use crate::session::{KeyOnItsWay, Session};
use crate::trace::Traced;
use crate::transaction::{HeldPublish, Transaction};
use crate::unacked::Unacked;

/// What a consumer adds to messages that it gives back.
#[derive(Debug)]
pub(crate) struct AddedAnnotations {
    pub(crate) annotations: Annotations,
    /// It wants them to be held back until then, in milliseconds since 1970; 0: it does not say.
    pub(crate) until_ms: u64,
}

impl Session {
    /// `basic.ack`.
    pub(crate) fn ack(&mut self, number: u16, tag: u64, multiple: bool) -> Result<(), Fault> {
        self.settle(number, tag, multiple, Outcome::Ack, MethodId::BASIC_ACK)
    }

    /// `basic.nack` and `basic.reject`.
    pub(crate) fn reject(
        &mut self,
        number: u16,
        tag: u64,
        multiple: bool,
        requeue: bool,
        method: MethodId,
    ) -> Result<(), Fault> {
        let outcome = match (requeue, method) {
            (false, _) => Outcome::Discard,
            // RabbitMQ 4.3 takes a reject for a failure of the consumer, and a nack for a change of mind.
            (true, MethodId::BASIC_REJECT) => Outcome::Fail,
            (true, _) => Outcome::Requeue,
        };
        self.settle(number, tag, multiple, outcome, method)
    }

    fn settle(
        &mut self,
        number: u16,
        tag: u64,
        multiple: bool,
        outcome: Outcome,
        method: MethodId,
    ) -> Result<(), Fault> {
        let channel = self.channels.get_mut(&number).expect("methods are handled on open channels");
        let mut taken = Vec::new();
        if !channel.unacked.take(tag, multiple, &mut taken) {
            let text = format!("unknown delivery tag {tag}");
            return Err(Exception::new(ReplyCode::PreconditionFailed, text, method).into());
        }
        if outcome == Outcome::Ack {
            taken.iter().for_each(|entry| channel.tally.of_queue(entry.queue).count(Counted::Ack));
            self.tally.add(Counted::Ack, taken.len() as u64);
        }
        match &mut channel.transaction {
            Some(transaction) => transaction.settled.push((outcome, taken)),
            None => self.stage_settled(number, outcome, &taken),
        }
        Ok(())
    }

    /// Settles all deliveries from one tag to another that are out, as a client of AMQP 1.0 does, which may add something to the messages.
    pub(crate) fn settle_range(
        &mut self,
        number: u16,
        first: u64,
        last: u64,
        outcome: Outcome,
        added: Option<&AddedAnnotations>,
    ) {
        let taken = self.open(number).unacked.take_range(first, last);
        if let Some(AddedAnnotations { annotations, until_ms }) = added {
            let of_queues = taken.iter().filter(|entry| !entry.is_returned() && !entry.queue.is_stream());
            let of_queues: Vec<Unacked> = of_queues.copied().collect();
            for entries in of_queues.chunk_by(|one, next| one.queue == next.queue) {
                let (queue, shard) = (entries[0].queue, entries[0].shard);
                let sequences = entries.iter().map(|entry| entry.sequence).collect();
                let (annotations, until_ms) = (annotations.clone(), *until_ms);
                self.staging.op(shard, Op::Annotate { queue, sequences, annotations, until_ms });
            }
        }
        if outcome == Outcome::Ack {
            let channel = self.open(number);
            taken.iter().for_each(|entry| channel.tally.of_queue(entry.queue).count(Counted::Ack));
            self.tally.add(Counted::Ack, taken.len() as u64);
        }
        self.stage_settled(number, outcome, &taken);
    }

    fn stage_settled(&mut self, number: u16, outcome: Outcome, settled: &[Unacked]) {
        self.credit_streams(settled);
        let channel = &self.channels[&number];
        if let Some(limiter) = &channel.limiter {
            // Those that went back have a place until the client says something: it may be at work on them still.
            let from_consumers = settled.iter().filter(|entry| Some(entry.consumer) != channel.holder).count();
            let is_awaited = limiter.give_back(u32::try_from(from_consumers).unwrap_or(u32::MAX));
            if is_awaited || !channel.to_resume.is_empty() {
                // Before the settlements, which have shards look at these queues, too.
                self.resume_in_turn(number);
            }
        }
        let connection = self.handle.id.0;
        // A stream keeps its messages, whatever consumers say.
        for entry in settled.iter().filter(|entry| !entry.is_returned() && !entry.queue.is_stream()) {
            let consumer = ConsumerId { connection, local: entry.consumer };
            self.staging.settle(entry.shard, entry.queue, consumer, outcome, entry.sequence);
        }
        let channel = self.channels.get_mut(&number).expect("only open channels settle");
        for entry in settled {
            let is_logged = self.node.shards().is_durable(entry.shard) && !entry.queue.is_stream();
            if is_logged && !channel.settled_in.contains(&entry.shard) {
                channel.settled_in.push(entry.shard);
            }
        }
    }

    /// `basic.recover` and `recover-async`: all that is out with the channel goes back.
    pub(crate) fn recover(&mut self, number: u16, requeue: bool, method: MethodId) -> Result<(), Fault> {
        if !requeue {
            return Err(Exception::new(ReplyCode::NotImplemented, "requeue=false", method).into());
        }
        let mut taken = Vec::new();
        self.open(number).unacked.take(0, true, &mut taken);
        self.stage_settled(number, Outcome::Requeue, &taken);
        Ok(())
    }

    /// `confirm.select`.
    pub(crate) fn confirm_select(&mut self, number: u16, nowait: bool) -> Result<(), Fault> {
        let channel = self.open(number);
        if channel.transaction.is_some() {
            let text = "cannot switch from tx to confirm mode";
            return Err(Exception::new(ReplyCode::PreconditionFailed, text, MethodId::CONFIRM_SELECT).into());
        }
        channel.confirms.get_or_insert_with(|| Box::new(Confirms::new()));
        if !nowait {
            let ok = confirm::AMQPMethod::SelectOk(confirm::SelectOk {});
            self.send(number, AMQPClass::Confirm(ok));
        }
        Ok(())
    }

    /// All batches of a turn are done: what waited for it is told.
    pub(crate) fn turn_done(&mut self, turn: Turn) {
        self.look_after_keys(&turn);
        let since = self.confirming_since.binary_search_by_key(&turn.id, |(turn, _)| *turn).ok();
        if let Some((_, since)) = since.and_then(|place| self.confirming_since.remove(place)) {
            self.node.counters().confirm_latencies.count(self.now.duration_since(since));
        }
        let mut acks = Vec::new();
        for &(number, epoch) in &turn.waiting {
            let Some(channel) = self.channels.get_mut(&number).filter(|channel| channel.epoch == epoch) else {
                continue;
            };
            if let Some(confirms) = &mut channel.confirms {
                confirms.turn_done(turn.id, turn.refused_of(number), &mut acks, |exchange, confirmed| {
                    channel.tally.confirmed(exchange, confirmed);
                    self.tally.add(Counted::Confirm, confirmed);
                });
                if self.amqp10.is_none() {
                    tell_confirms(self.outbox.buffer(), number, &mut acks);
                }
            }
            if channel.pending.as_ref().and_then(Pending::turn) == Some(turn.id) {
                let pending = channel.pending.take();
                self.unstall(number);
                if matches!(pending, Some(Pending::Close { .. })) {
                    self.forget_channel(number);
                    self.send(number, close_ok());
                } else {
                    self.send(number, AMQPClass::Tx(tx::AMQPMethod::CommitOk(tx::CommitOk {})));
                }
            }
            if !acks.is_empty() {
                self.tell_outcomes(number, &acks);
                acks.clear();
            }
        }
        if self.closing == Some(turn.id) {
            self.closing = None;
            self.send_connection_close_ok();
        }
    }

    /// What queues refused did not come: its publisher may send it again. Of what arrived all nodes are to know.
    fn look_after_keys(&mut self, turn: &Turn) {
        if self.on_their_way.is_empty() {
            return;
        }
        let refused: Vec<u64> = turn.refused().collect();
        let vhost = Arc::clone(self.vhost());
        for KeyOnItsWay { publish, key, .. } in self.on_their_way.extract_if(.., |it| it.turn == turn.id) {
            if refused.contains(&publish) {
                key.forget();
            } else {
                let state = key.arrived();
                self.node.cluster().send_exchange_state(vhost.name(), || state);
            }
        }
    }

    /// Adds the channels whose commit or close waits for `turn`.
    pub(crate) fn add_waiting(&mut self, turn: u64, waiting: &mut Vec<(u16, u32)>) {
        if !std::mem::take(&mut self.urgent) {
            return;
        }
        for (&number, channel) in &self.channels {
            if channel.pending.as_ref().and_then(Pending::turn) == Some(turn) {
                waiting.push((number, channel.epoch));
            }
        }
    }

    // ---- transactions -----------------------------------------------------------------------------------------------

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

    /// `tx.commit`: publishes and settlements take effect together at the end of this turn; `commit-ok` follows when they did.
    pub(crate) fn tx_commit(&mut self, number: u16) -> Result<(), Fault> {
        let Transaction { publishes, settled } = self.take_transaction(number, MethodId::TX_COMMIT)?;
        for publish in publishes {
            let current = publish.current_route(&self.vhost().read());
            if self.is_traced() {
                let HeldPublish { ref message, envelope_bytes, properties_bytes, ref queues, .. } = publish;
                self.trace_publish(number, Traced::whole(message, envelope_bytes, properties_bytes), queues);
            }
            let HeldPublish { message, envelope_bytes, properties_bytes, mandatory, route, claims, .. } = publish;
            route.remember(self.node.shards(), self.vhost().name(), || Remembered {
                bytes: message.clone(),
                envelope_bytes,
                properties_bytes,
            });
            if !current.shards.is_empty() {
                let tally = &mut self.open(number).tally;
                tally.publishes(&message[..usize::from(envelope_bytes)]);
                tally.routed(&current);
                self.keep_claims(claims, 0);
                self.enqueue_own(&current, &message, envelope_bytes, properties_bytes, 0);
            } else if mandatory {
                self.return_message(number, &message, envelope_bytes, properties_bytes);
            }
        }
        for (outcome, entries) in settled {
            self.stage_settled(number, outcome, &entries);
        }
        let turn = self.turns.current();
        self.open(number).pending = Some(Pending::Commit { turn });
        self.urgent = true;
        Ok(())
    }

    /// `tx.rollback`: publishes are dropped; settlements are forgotten, and what they settled is out with the channel again.
    pub(crate) fn tx_rollback(&mut self, number: u16) -> Result<(), Fault> {
        let transaction = self.take_transaction(number, MethodId::TX_ROLLBACK)?;
        let forgotten = transaction.settled.into_iter().flat_map(|(_, entries)| entries).collect();
        self.open(number).unacked.restore(forgotten);
        self.send(number, AMQPClass::Tx(tx::AMQPMethod::RollbackOk(tx::RollbackOk {})));
        Ok(())
    }

    fn take_transaction(&mut self, number: u16, method: MethodId) -> Result<Transaction, Fault> {
        match &mut self.open(number).transaction {
            Some(transaction) => Ok(std::mem::take(&mut **transaction)),
            None => {
                let text = "channel is not transactional";
                Err(Exception::new(ReplyCode::PreconditionFailed, text, method).into())
            }
        }
    }
}

/// Appends `basic.ack` and `basic.nack`.
fn tell_confirms(out: &mut BytesMut, channel: u16, confirms: &mut Vec<Confirm>) {
    for confirm in confirms.drain(..) {
        match confirm {
            Confirm::Ack { tag, multiple } => amqp::encode::ack(out, channel, tag, multiple),
            Confirm::Nack { tag, multiple } => amqp::encode::nack(out, channel, tag, multiple, true),
        }
    }
}
