//! What settles deliveries and publishes: ack, nack, reject, recover and confirm.select.

use std::sync::Arc;

use amqp::methods::{AMQPClass, confirm};
use amqp::{Exception, MethodId, ReplyCode};
use bytes::BytesMut;
use metadata::Counted;
use queue::{Annotations, ConsumerId, Op, Outcome};
use shards::Turn;

use crate::channel::{Fault, Pending};
use crate::confirms::{Confirm, Confirms};
use crate::session::{KeyOnItsWay, Session};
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

    pub(crate) fn stage_settled(&mut self, number: u16, outcome: Outcome, settled: &[Unacked]) {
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
                match pending {
                    Some(Pending::Close { exception, .. }) => self.finish_close(number, exception.as_deref()),
                    _ => self.continue_commit(number, turn.refused_of(number).next().is_some()),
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
