//! Delivering messages to consumers and channels, and settling them.

use std::collections::BTreeSet;

use crate::groups::Progress;
use crate::host::{Context, Pause};
use crate::slot::State;
use crate::{
    Admission, ConsumerId, ConsumerSpec, ConsumerStrategy, Delivery, Effect, GetReply, Intervals, Machine, Message,
    Order, Outcome, Reason, Sequence,
};

/// A holder's messages are requeued at once up to this number. More are requeued in steps, before the next delivery.
const REQUEUE_AT_ONCE: u64 = 32 * 1024;
/// The limit for a departing holder if its queue has more unacknowledged messages than that. Many holders can leave in one turn.
const REQUEUE_AT_ONCE_AMONG_MANY: u64 = 32;
/// The most failed deliveries of a departing holder in a queue with a delivery limit, unless its prefetch is higher. RabbitMQ delivers no
/// more to a consumer without a prefetch. A worker that keeps crashing would otherwise take the whole backlog to the limit.
const MAX_FAILURES_PER_DEPARTURE: u32 = 2000;

/// A consumer was refused because it, or an existing one, is exclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AttachRefused;

impl Machine {
    /// Whether a message is ready and a consumer has room.
    #[inline]
    #[must_use]
    pub fn can_deliver(&self) -> bool {
        self.ready.len() > 0 && self.consumers.next().is_some()
    }

    /// The consumers.
    pub fn consumers(&self) -> impl Iterator<Item = ConsumerId> + '_ {
        self.consumers.ids()
    }

    /// Whether a consumer is attached and uses automatic acknowledgement.
    #[must_use]
    pub fn is_no_ack(&self, consumer: ConsumerId) -> bool {
        self.consumers.is_no_ack(consumer)
    }

    /// The consumers and holders whose connection matches.
    #[must_use]
    pub fn holders(&self, matches: impl Fn(u64) -> bool) -> Vec<ConsumerId> {
        let all = self.consumers.ids().chain(self.holders.ids()).chain(self.early_holders());
        all.filter(|holder| matches(holder.connection)).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Starts a consumer. Returns its position among all consumers that the queue ever had.
    ///
    /// # Errors
    /// It or an existing consumer is exclusive, or it is exclusive in a queue with a single active consumer.
    pub fn attach(&mut self, consumer: ConsumerId, spec: ConsumerSpec) -> Result<u64, AttachRefused> {
        if self.consumers.has_exclusive()
            || (spec.exclusive
                && (self.consumers.len() > 0 || self.settings.consumer_strategy != ConsumerStrategy::All))
        {
            return Err(AttachRefused);
        }
        let arrival = self.consumers.add(consumer, spec);
        self.reserve_for_consumers();
        Ok(arrival)
    }

    /// Ends a consumer, and requeues what a consumer or holder has if `requeue` is set. Returns whether it was a consumer
    /// that counts for auto-delete.
    pub fn detach(&mut self, consumer: ConsumerId, requeue: bool) -> bool {
        self.detach_with(consumer, requeue.then_some(Outcome::Fail))
    }

    /// Like [`Machine::detach`], with the outcome of the requeued deliveries.
    pub(crate) fn detach_with(&mut self, consumer: ConsumerId, requeue: Option<Outcome>) -> bool {
        let max_failures = self.consumers.prefetch(consumer).max(MAX_FAILURES_PER_DEPARTURE) as usize;
        let was_consumer = self.consumers.remove(consumer).is_some() && consumer.counts_for_auto_delete();
        let Some(outcome) = requeue else { return was_consumer };
        let mut held = self.holders.messages(consumer, &self.slots);
        let is_large = self.unacked > REQUEUE_AT_ONCE && self.holders.count(consumer) > REQUEUE_AT_ONCE_AMONG_MANY;
        // The returned lane gets them in the order of their delivery. For a large number, that is worth a sort only if lanes decide it.
        if self.settings.tracks_returns() && !(is_large && self.settings.order() == Order::Arrival) {
            let mut sorted: Vec<Sequence> = held.iter().collect();
            sorted.sort_by_cached_key(|&it| self.slots.get(it.0).map(|slot| self.key_of(it, slot)));
            held = sorted.into_iter().collect();
        }
        let mut excess = Intervals::default();
        if held.count() > max_failures as u64 && self.settings.rule(|limits| limits.delivery_limit).is_some() {
            excess = held.iter().skip(max_failures).collect();
            held = held.iter().take(max_failures).collect();
        }
        for (sequences, outcome) in [(held, outcome), (excess, Outcome::Requeue)] {
            if is_large && !sequences.is_empty() {
                self.requeue_later(consumer, &sequences, outcome);
            } else {
                self.settle_held(consumer, &sequences, outcome);
            }
        }
        self.return_early(consumer, |_| false);
        was_consumer
    }

    /// Lets a consumer that [`Admission`] has refused receive messages again.
    pub fn resume(&mut self, consumer: ConsumerId) {
        self.consumers.resume(consumer);
    }

    /// Notifies the consumers whose status as the single active consumer has changed.
    pub(crate) fn tell_activity(&mut self, effects: &mut Vec<Effect>) {
        let ready = self.counts().ready;
        for (consumer, is_active) in self.consumers.take_news().into_iter().zip([false, true]) {
            let ready = if is_active { ready } else { 0 };
            effects.extend(consumer.map(|consumer| Effect::Activity { consumer, is_active, ready }));
        }
    }

    // ---- delivering -------------------------------------------------------------------------------------------------

    /// Delivers while messages are ready and consumers have room. Returns whether it stopped early for the turn of other queues.
    pub(crate) fn pump<A: Admission>(
        &mut self,
        cx: &mut Context<'_, A>,
        effects: &mut Vec<Effect>,
    ) -> Result<bool, Pause> {
        let mut is_others_turn = false;
        while !is_others_turn
            && let Some(sequence) = self.next_delivery()
            && let Some(turn) = self.consumers.next()
        {
            if self.upkeep.is_some() && self.is_stale(sequence) {
                self.expire(false, cx)?;
                if self.next_delivery() == Some(sequence) {
                    // It waits until there is room for more dead letters.
                    break;
                }
                continue;
            }
            let Some(message) = self.cached(sequence) else {
                self.reserve_ahead();
                if cx.host.has_room(self.consumers.get(turn).id) {
                    cx.check_read_limit()?;
                    self.load(sequence, cx)?;
                } else if self.has_unknown_deadline(sequence) {
                    // An expired message parks no consumer.
                    self.index_expiring(sequence, cx)?;
                } else {
                    self.consumers.park(turn);
                }
                continue;
            };
            if !self.reservation.covers(sequence) {
                self.await_log(sequence);
                break;
            }
            let consumer = self.consumers.get(turn);
            let (consumer, no_ack) = (consumer.id, consumer.spec.no_ack);
            let annotated = self.annotated(sequence, message);
            let bytes = annotated.as_ref().map_or(message.len(), Message::len);
            let is_admitted = cx.host.admit(consumer, bytes)
                || (self.upkeep.is_some() && self.is_due(sequence) && cx.host.admit_expiring(consumer, bytes));
            if !is_admitted {
                self.consumers.park(turn);
                continue;
            }
            let attempts = self.attempts(sequence);
            let (message, redelivered) = self.hand_out(sequence, consumer, no_ack);
            let message = annotated.unwrap_or(message);
            self.tally.handed_out(false, no_ack, redelivered);
            self.consumers.served(turn);
            effects.push(Effect::Deliver(Delivery {
                consumer,
                queue: self.id,
                sequence,
                redelivered,
                attempts,
                message,
            }));
            is_others_turn = cx.host.is_others_turn();
        }
        self.reserve_ahead();
        Ok(is_others_turn)
    }

    /// Does what must precede a `basic.get`: afterwards, the head is cached or cannot be delivered.
    pub(crate) fn load_head<A: Admission>(&mut self, cx: &mut Context<'_, A>) -> Result<(), Pause> {
        self.prepare(cx)?;
        self.prepare_groups(cx)?;
        loop {
            self.upkeep.iter_mut().for_each(|upkeep| upkeep.letters.is_getting = true);
            let expired = self.expire(false, cx);
            self.upkeep.iter_mut().for_each(|upkeep| upkeep.letters.is_getting = false);
            expired?;
            match self.next_delivery() {
                Some(head) if self.cached(head).is_none() => self.load(head, cx)?,
                None if self.is_indexing_groups() && !self.is_throttled() => self.advance_frontier(true, cx)?,
                _ => return Ok(()),
            }
        }
    }

    /// Takes the next message for `holder`, which is not a consumer. Returns `None` if the head is not cached or not reserved.
    pub fn get(&mut self, holder: ConsumerId, no_ack: bool) -> Option<GetReply> {
        let head = self
            .next_delivery()
            .filter(|&head| self.reservation.covers(head) && !self.is_stale(head) && !self.is_scanning());
        let Some((sequence, message)) = head.and_then(|head| Some((head, self.cached(head)?))) else {
            self.tally.got_nothing += 1;
            return None;
        };
        let (attempts, annotated) = (self.attempts(sequence), self.annotated(sequence, message));
        let (message, redelivered) = self.hand_out(sequence, holder, no_ack);
        let message = annotated.unwrap_or(message);
        self.tally.handed_out(true, no_ack, redelivered);
        self.reserve_ahead();
        Some(GetReply { queue: self.id, sequence, redelivered, attempts, message, remaining: self.counts().ready })
    }

    /// Takes a ready, cached message for a client. Returns it with its redelivered flag.
    #[inline]
    fn hand_out(&mut self, sequence: Sequence, to: ConsumerId, no_ack: bool) -> (Message, bool) {
        debug_assert!(self.reservation.covers(sequence), "a delivery is logged before it is sent");
        let slot = self.slots.get(sequence.0).expect("a cached message has a slot");
        let (redelivered, key) = (self.is_redelivered(sequence, Some(slot)), self.key_of(sequence, slot));
        self.ready_bytes -= u64::from(slot.body_bytes);
        self.ready.remove(key, sequence);
        self.delivered_below = self.delivered_below.max(Sequence(sequence.0 + 1));
        if self.dispatcher.is_some() {
            self.count_dispatched();
        }
        let message = if no_ack {
            self.discard(sequence)
        } else {
            self.hold(sequence, to);
            self.cached(sequence).cloned()
        };
        (message.expect("only cached messages are delivered"), redelivered)
    }

    /// Gives an unlinked message to a holder.
    #[inline]
    pub(crate) fn hold(&mut self, sequence: Sequence, holder: ConsumerId) {
        self.update_group(sequence, if holder.is_mover() { Progress::Withdrawn } else { Progress::Unacked });
        let holder = self.holders.add(holder, sequence);
        let slot = self.slot_mut(sequence);
        slot.hold(holder);
        self.unacked_bytes += u64::from(slot.body_bytes);
        self.unacked += 1;
    }

    /// Gives a ready or delayed message to the consumer that received it from an earlier leader, or before its commit.
    /// Returns whether the message was available.
    pub(crate) fn claim(&mut self, sequence: Sequence, consumer: ConsumerId) -> bool {
        if !self.ensure_slot_to_take(sequence).is_some_and(|slot| matches!(slot.state, State::Ready | State::Delayed)) {
            return false;
        }
        self.unlink(sequence);
        self.hold(sequence, consumer);
        self.delivered_below = self.delivered_below.max(Sequence(sequence.0 + 1));
        true
    }

    // ---- settling ---------------------------------------------------------------------------------------------------

    /// Settles deliveries of `consumer`. Numbers that it does not hold are ignored.
    pub fn settle(&mut self, consumer: ConsumerId, sequences: &Intervals, outcome: Outcome) {
        if matches!(outcome, Outcome::Requeue | Outcome::Fail) && sequences.count() > REQUEUE_AT_ONCE {
            return self.requeue_later(consumer, sequences, outcome);
        }
        // The order of acknowledgements has no effect, and slots are visited faster in their own.
        let is_scattered = outcome == Outcome::Ack && sequences.runs().len() as u64 > REQUEUE_AT_ONCE;
        let sorted = is_scattered.then(|| sequences.sorted());
        let sequences = sorted.as_ref().unwrap_or(sequences);
        let count = self.settle_held(consumer, sequences, outcome);
        if consumer.is_mover() {
            return self.settle_moved(sequences, outcome);
        }
        if outcome == Outcome::Ack {
            self.tally.acknowledged += u64::from(count);
        }
        self.consumers.credit(consumer, count);
    }

    /// [`Machine::settle`] without the consumer's credit. Returns the number of deliveries that the consumer held.
    #[inline]
    pub(crate) fn settle_held(&mut self, consumer: ConsumerId, sequences: &Intervals, outcome: Outcome) -> u32 {
        let dead_letters = self.settings.dead_letters();
        self.release_held(consumer, sequences, |machine, sequence| match outcome {
            Outcome::Discard if dead_letters => machine.dispose(sequence, Reason::Rejected),
            Outcome::Ack if consumer.is_mover() && machine.may_have_dropped_copy(sequence) => {
                machine.make_ready_or_delayed(sequence);
            }
            Outcome::Ack | Outcome::Discard => drop(machine.discard(sequence)),
            // No client has seen what a mover returns.
            _ if consumer.is_mover() => machine.make_ready_or_delayed(sequence),
            Outcome::Requeue | Outcome::Fail => machine.requeue(sequence, outcome == Outcome::Fail),
        })
    }

    /// Unlinks those of the messages that `consumer` holds, and calls `next_state` for each. Returns their number.
    #[inline]
    pub(crate) fn release_held(
        &mut self,
        consumer: ConsumerId,
        sequences: &Intervals,
        mut next_state: impl FnMut(&mut Self, Sequence),
    ) -> u32 {
        let Some(holder) = self.holders.find(consumer) else { return 0 };
        let mut count = 0_u64;
        for sequence in sequences.iter() {
            if let Some(slot) = self.slots.get(sequence.0).filter(|it| it.state == State::Held && it.holder == holder) {
                count += 1;
                self.unacked_bytes -= u64::from(slot.body_bytes);
                next_state(self, sequence);
            }
        }
        self.unacked -= count;
        self.holders.release(holder, count, &self.slots);
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    /// Puts an unlinked message into its lane.
    pub(crate) fn make_ready(&mut self, sequence: Sequence) {
        let slot = self.slot_mut(sequence);
        slot.state = State::Ready;
        let slot = *slot;
        self.ready_bytes += u64::from(slot.body_bytes);
        self.ready.insert(self.key_of(sequence, &slot), sequence);
        self.update_group(sequence, Progress::Ready);
    }
}
