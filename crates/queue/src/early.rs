//! Delivery before the sync: a leader passes a message to a consumer while the message's log entry is still uncommitted.
//!
//! The replicated state is not involved. The leader keeps its proposed messages in a list beside the queue. When one of them commits,
//! it is enqueued as usual, and the leader then applies what its consumer has done with it in the meantime.
//!
//! An uncommitted message has no sequence number: if its entry is lost, the next leader gives that number to another message. An early
//! delivery therefore has an *alias*, which only the leader that made it can resolve. Any other leader ignores a settlement of the alias
//! and delivers the message again, so an acknowledgement never removes the wrong message.

use std::collections::VecDeque;

use rustc_hash::FxHashMap;

use crate::{
    Admission, Attempts, ConsumerId, Delivery, Effect, Intervals, Machine, Message, Order, Outcome, Sequence, Settings,
};

/// Set in every alias, and in no sequence number.
const ALIAS: u64 = 1 << 63;
/// The distance between the first aliases of consecutive terms: 2^62 divided by the golden ratio. Terms can jump, and this factor
/// keeps their aliases apart for every size of the jump.
const ALIASES_PER_TERM: u64 = 0x278D_DE6E_5FD2_9F05;

/// The source of a leader's aliases.
#[derive(Debug, Default)]
pub(crate) struct Aliases(u64);

impl Aliases {
    pub(crate) fn of_term(term: u64) -> Self {
        Self(term.wrapping_mul(ALIASES_PER_TERM))
    }

    /// An alias is never `u64::MAX`, because intervals add one to it.
    fn next(&mut self) -> Sequence {
        self.0 = self.0.wrapping_add(1) & (u64::MAX >> 2);
        Sequence(ALIAS | self.0)
    }
}

/// Identifies a message in the log: the incarnation and number of its batch, and its position among the batch's messages.
pub type Origin = (u64, u64, usize);

#[derive(Debug)]
enum State {
    /// No consumer has had room. It can be delivered early until this time.
    Waiting(Message, u64),
    /// It waits for its commit, and so do all messages behind it.
    Barrier,
    /// It has been delivered under this alias, and perhaps settled with this outcome.
    Delivered(ConsumerId, Sequence, Option<Outcome>),
}

/// The early deliveries of one queue.
#[derive(Debug, Default)]
pub(crate) struct Early {
    /// The uncommitted messages in log order.
    proposed: VecDeque<(Origin, State)>,
    /// How many of them, from the front, have been delivered.
    delivered: usize,
    /// How many of those have been returned. They precede later messages, so they stop early deliveries.
    returned: usize,
    /// Every uncommitted message of the queue that follows the last barrier is in `proposed`.
    is_complete: bool,
    /// The committed and unsettled early deliveries, by alias.
    committed: FxHashMap<Sequence, (ConsumerId, Sequence)>,
}

impl Settings {
    /// Priorities, groups, deduplication and delayed retries decide about a message by others that may not be committed yet.
    fn allows_early_delivery(&self, default: bool) -> bool {
        let is_plain = |limits: &crate::QueueLimits| {
            limits.order == Order::Arrival && limits.unique.is_none() && !limits.tracks_returns
        };
        self.deliver_before_sync.unwrap_or(default)
            && self.limits.as_deref().is_none_or(is_plain)
            && self.dispatch().is_none()
    }
}

impl Machine {
    /// Records a proposed message. `default` applies unless the settings decide.
    pub(crate) fn propose(&mut self, origin: Origin, message: &Message, now: u64, ttl_ms: Option<u64>, default: bool) {
        if !self.settings.allows_early_delivery(default) {
            return self.early.iter_mut().for_each(|early| early.is_complete = false);
        }
        let ttl_ms = ttl_ms.into_iter().chain(self.settings.rule(|limits| limits.message_ttl_ms)).min();
        let early = self.early.get_or_insert_default();
        // Earlier messages may be in flight unrecorded. They are all committed when this one is.
        let state = match std::mem::replace(&mut early.is_complete, true) {
            true => State::Waiting(message.clone(), ttl_ms.map_or(u64::MAX, |ttl_ms| now.saturating_add(ttl_ms))),
            false => State::Barrier,
        };
        early.proposed.push_back((origin, state));
    }

    /// Whether a proposed message waits while a consumer has room.
    pub(crate) fn can_deliver_early(&self) -> bool {
        self.early.as_ref().is_some_and(|early| early.delivered < early.proposed.len())
            && self.consumers.next().is_some()
            && self.dispatcher.is_none()
    }

    /// Whether consumers have received all proposed messages, and have returned none.
    pub fn has_delivered_proposed(&self) -> bool {
        let is_delivered = |early: &Early| early.delivered == early.proposed.len() && early.returned == 0;
        self.early.as_deref().is_some_and(|early| early.is_complete && is_delivered(early))
    }

    /// Delivers proposed messages if no committed one precedes them. Returns whether it stopped for the turn of other queues.
    pub(crate) fn pump_early<A: Admission>(
        &mut self,
        now: u64,
        aliases: &mut Aliases,
        admission: &mut A,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let (is_empty, next_sequence) = (self.ready.len() == 0 && self.is_prepared(), self.next_sequence());
        let Some(early) = self.early.as_mut().filter(|early| is_empty && early.returned == 0) else { return false };
        while let Some((_, state)) = early.proposed.get_mut(early.delivered)
            && let State::Waiting(message, expires_at) = state
            && now <= *expires_at
            // The reservation marks the message as redelivered after a crash.
            && self.reservation.covers(Sequence(next_sequence.0 + early.delivered as u64))
            && let Some(slot) = self.consumers.next()
        {
            let (consumer, no_ack) = (self.consumers.get(slot).id, self.consumers.get(slot).spec.no_ack);
            let is_admitted = admission.admit(consumer, message.len())
                || (now == *expires_at && admission.admit_expiring(consumer, message.len()));
            if !is_admitted {
                self.consumers.park(slot);
                continue;
            }
            let (queue, sequence, message, attempts) = (self.id, aliases.next(), message.clone(), Attempts::default());
            effects.push(Effect::Deliver(Delivery {
                consumer,
                queue,
                sequence,
                redelivered: false,
                attempts,
                message,
            }));
            *state = State::Delivered(consumer, sequence, no_ack.then_some(Outcome::Ack));
            early.delivered += 1;
            self.tally.handed_out(false, no_ack, false);
            self.consumers.served(slot);
            if admission.is_others_turn() {
                return true;
            }
        }
        false
    }

    /// Whether the message that commits next has been delivered. It must then be enqueued in memory, whatever the length limit.
    pub(crate) fn is_delivered_early(&self, origin: Origin) -> bool {
        let is_next = |early: &Early| early.proposed.front().is_some_and(|(first, _)| *first == origin);
        self.early.as_deref().is_some_and(|early| early.delivered > 0 && is_next(early))
    }

    /// A message has been committed as `sequence`. Applies what its consumer has done with it.
    pub(crate) fn commit_early(&mut self, origin: Origin, sequence: Sequence) {
        let Some(early) = &mut self.early else { return };
        let Some((_, state)) = early.proposed.pop_front_if(|(first, _)| *first == origin) else { return };
        early.delivered = early.delivered.saturating_sub(1);
        match state {
            State::Waiting(..) | State::Barrier => {}
            State::Delivered(consumer, alias, None) => {
                early.committed.insert(alias, (consumer, sequence));
                self.claim(sequence, consumer);
            }
            State::Delivered(consumer, _, Some(outcome)) => {
                early.returned -= usize::from(is_return(outcome));
                self.claim(sequence, consumer);
                // The consumer has had its credit already.
                self.settle_held(consumer, &Intervals::one(sequence), outcome);
            }
        }
    }

    /// Settles the uncommitted deliveries among `sequences`. Returns the sequence numbers of the others, and whether there were any
    /// uncommitted ones.
    pub(crate) fn settle_early(
        &mut self,
        consumer: ConsumerId,
        sequences: &Intervals,
        outcome: Outcome,
    ) -> (Intervals, bool) {
        let (mut resolved, mut count) = (Intervals::default(), 0);
        for sequence in sequences.iter() {
            let Some(early) = self.early.as_mut().filter(|_| sequence.0 & ALIAS != 0) else {
                resolved.push(sequence);
                continue;
            };
            if let Some(&(_, committed)) = early.committed.get(&sequence).filter(|(holder, _)| *holder == consumer) {
                early.committed.remove(&sequence);
                resolved.push(committed);
            } else {
                count += early.settle_one(consumer, sequence, outcome);
            }
        }
        self.tally.acknowledged += if outcome == Outcome::Ack { u64::from(count) } else { 0 };
        self.consumers.credit(consumer, count);
        (resolved, count > 0)
    }

    /// Returns a consumer's early deliveries to the queue, except for those in `kept`. The caller returns the committed ones: this only
    /// forgets their aliases.
    pub(crate) fn return_early(&mut self, consumer: ConsumerId, kept: impl Fn(Sequence) -> bool) {
        let Some(early) = &mut self.early else { return };
        early.committed.retain(|alias, (holder, _)| *holder != consumer || kept(*alias));
        let mut count = 0;
        for (_, state) in early.proposed.range_mut(..early.delivered) {
            if let State::Delivered(holder, alias, outcome @ None) = state
                && *holder == consumer
                && !kept(*alias)
            {
                *outcome = Some(Outcome::Requeue);
                count += 1;
            }
        }
        early.returned += count as usize;
        self.consumers.credit(consumer, count);
    }

    /// The sequence number for a committed alias. Anything else is returned unchanged.
    pub(crate) fn resolve(&self, sequence: Sequence) -> Sequence {
        self.early.as_ref().and_then(|early| early.committed.get(&sequence)).map_or(sequence, |(_, resolved)| *resolved)
    }

    /// The committed messages that their consumers know by an alias.
    pub(crate) fn aliased(&self) -> impl Iterator<Item = Sequence> {
        self.early.iter().flat_map(|early| early.committed.values().map(|(_, sequence)| *sequence))
    }

    /// The consumers that hold uncommitted messages.
    pub(crate) fn early_holders(&self) -> impl Iterator<Item = ConsumerId> {
        let states = self.early.iter().flat_map(|early| &early.proposed);
        states.filter_map(
            |(_, state)| if let State::Delivered(consumer, _, None) = state { Some(*consumer) } else { None },
        )
    }
}

impl Early {
    /// Returns the number of deliveries that were settled: one, or zero for an unknown alias.
    fn settle_one(&mut self, consumer: ConsumerId, alias: Sequence, outcome: Outcome) -> u32 {
        // Aliases increase along the list.
        let precedes = |(_, state): &(Origin, State)| matches!(state, State::Delivered(_, it, _) if *it < alias);
        let index = self.proposed.partition_point(precedes);
        let Some((_, State::Delivered(holder, it, slot @ None))) = self.proposed.get_mut(index) else { return 0 };
        if (*holder, *it) != (consumer, alias) {
            return 0;
        }
        *slot = Some(outcome);
        self.returned += usize::from(is_return(outcome));
        1
    }
}

fn is_return(outcome: Outcome) -> bool {
    matches!(outcome, Outcome::Requeue | Outcome::Fail)
}
