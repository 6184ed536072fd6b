//! Passes the credit of AMQP 1.0 links and the free prefetch of channels on to the leader of their queues.
//!
//! The leader then delivers no more than a client has asked for. Without that, surplus deliveries would wait on this node: other
//! consumers would starve, and pre-settled messages would be lost when the link closes.
//!
//! A channel's prefetch is shared by consumers whose queues can have different leaders. Each of them is offered all free places, so
//! a channel with several consumers can still receive a surplus. The forwarder withdraws their credit when that grows large.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

use inboxes::{Limit, Limiter, Share};
use queue::ConsumerId;

/// The credit of a channel without a limit. Counts wrap around, so a credit must stay below half of their range.
const MAX_CREDIT: u32 = 1 << 30;

/// All consumer IDs of a connection.
pub(crate) fn of_connection(connection: u64) -> RangeInclusive<ConsumerId> {
    ConsumerId { connection, local: 0 }..=ConsumerId { connection, local: u32::MAX }
}

/// The limited consumers of this node that consume from one shard.
#[derive(Default)]
pub(crate) struct Credits {
    consumers: BTreeMap<ConsumerId, Consumer>,
    /// The consumers of closed connections, each with the number of the first batch after its connection's last one. These ascend.
    closed: VecDeque<(u64, ConsumerId)>,
    /// The length of `consumers` after it was last pruned.
    pruned_len: usize,
}

struct Consumer {
    share: Share,
    /// Deliveries since the leader was first told the credit in this session; `None` before that. Wraps around.
    received: Option<u32>,
    /// The count up to which the leader was last allowed to deliver.
    granted: u32,
    /// Its connection has closed, or its detachment is pending.
    is_closed: bool,
}

impl Credits {
    pub(crate) fn add(&mut self, consumer: ConsumerId, share: &Share) {
        if self.consumers.len() > 2 * self.pruned_len {
            // A leader on this node does not report the links that it refuses or cancels. Nothing else refers to their credit.
            let has_ended =
                |it: &Consumer| matches!(&it.share.limit, Limit::Link(credit) if Arc::strong_count(credit) == 1);
            self.consumers.retain(|_, consumer| consumer.is_closed || !has_ended(consumer));
            self.pruned_len = self.consumers.len();
        }
        self.consumers
            .insert(consumer, Consumer { share: share.clone(), received: None, granted: 0, is_closed: false });
    }

    pub(crate) fn remove(&mut self, consumer: ConsumerId) {
        self.consumers.remove(&consumer);
    }

    /// A consumer is about to be detached. It has no credit from now on.
    pub(crate) fn close(&mut self, consumer: ConsumerId) {
        self.consumers.entry(consumer).and_modify(|consumer| consumer.is_closed = true);
    }

    /// A connection has closed, and all its batches precede `next_batch`. Its consumers have no credit from now on. They stay known
    /// while a batch of the connection is pending, because a new leader would otherwise deliver to them without a limit.
    pub(crate) fn close_connection(&mut self, connection: u64, next_batch: u64, first_pending: u64) {
        for (&id, consumer) in self.consumers.range_mut(of_connection(connection)) {
            consumer.is_closed = true;
            self.closed.push_back((next_batch, id));
        }
        while let Some((_, id)) = self.closed.pop_front_if(|(batch, _)| *batch <= first_pending) {
            self.consumers.remove(&id);
        }
    }

    /// A session begins, in which the leader counts from zero. Returns the consumers.
    pub(crate) fn begin_session(&mut self) -> Vec<ConsumerId> {
        self.consumers.values_mut().for_each(|consumer| consumer.received = None);
        self.consumers.keys().copied().collect()
    }

    /// The leader has delivered a message in this session. Returns whether the caller must renew the credit.
    ///
    /// A client renews the credit of a link itself. A channel resumes its consumers only after one has found it full.
    #[inline]
    pub(crate) fn count(&mut self, consumer: ConsumerId) -> bool {
        let Some(Consumer { share, received: Some(received), granted, .. }) = self.consumers.get_mut(&consumer) else {
            return false;
        };
        *received = received.wrapping_add(1);
        received == granted && matches!(share.limit, Limit::Channel(_))
    }

    /// The prefetch that a consumer shares with the others of its channel.
    pub(crate) fn limiter(&self, consumer: ConsumerId) -> Option<&Arc<Limiter>> {
        match &self.consumers.get(&consumer)?.share.limit {
            Limit::Channel(limiter) => Some(limiter),
            Limit::Link(_) => None,
        }
    }

    /// Whether a consumer has a share in this prefetch.
    pub(crate) fn shares(&self, consumer: ConsumerId, limiter: &Arc<Limiter>) -> bool {
        self.limiter(consumer).is_some_and(|other| Arc::ptr_eq(other, limiter))
    }

    /// The consumers that share a prefetch with `consumer` and have unused credit.
    pub(crate) fn with_credit_beside(&self, consumer: ConsumerId) -> Vec<ConsumerId> {
        let Some(limiter) = self.limiter(consumer) else { return Vec::new() };
        let has_credit = |other: &Consumer| other.received.is_some_and(|received| received != other.granted);
        let others = self.consumers.range(of_connection(consumer.connection));
        others.filter(|&(&id, other)| has_credit(other) && self.shares(id, limiter)).map(|(&id, _)| id).collect()
    }

    /// The limit to tell the leader, if the consumer has one. `waiting` deliveries have arrived and have not used credit yet.
    pub(crate) fn limit(&mut self, id: ConsumerId, waiting: usize) -> Option<u32> {
        let consumer = self.consumers.get_mut(&id)?;
        let waiting = u32::try_from(waiting).unwrap_or(u32::MAX);
        let left = match &consumer.share.limit {
            _ if consumer.is_closed => 0,
            Limit::Link(credit) => credit.left().saturating_sub(waiting),
            Limit::Channel(limiter) => match limiter.room_after(id.local, waiting) {
                // Deliveries without acknowledgement need a free place, but do not take it.
                1.. if consumer.share.no_ack => MAX_CREDIT,
                room => room.min(MAX_CREDIT),
            },
        };
        consumer.granted = consumer.received.get_or_insert(0).wrapping_add(left);
        Some(consumer.granted)
    }
}

#[cfg(test)]
mod tests {
    use inboxes::LinkCredit;

    use super::*;

    const CONSUMER: ConsumerId = ConsumerId { connection: 1, local: 1 };

    #[test]
    fn a_link_of_a_closed_connection_has_no_credit_until_its_last_batch_is_done() {
        let (mut credits, credit) = (Credits::default(), Arc::new(LinkCredit::default()));
        credit.set_limit(5);
        credits.add(CONSUMER, &Share { limit: Limit::Link(credit), no_ack: true });
        assert_eq!(credits.limit(CONSUMER, 0), Some(5));
        credits.close_connection(1, 8, 7);
        assert_eq!(credits.begin_session(), [CONSUMER]);
        assert_eq!(credits.limit(CONSUMER, 0), Some(0));
        credits.close_connection(2, 9, 8);
        assert_eq!(credits.limit(CONSUMER, 0), None);
    }

    #[test]
    fn a_consumer_of_a_full_channel_is_resumed_by_the_next_acknowledgement() {
        let (mut credits, limiter) = (Credits::default(), Limiter::new(2, 0));
        let share = Share { limit: Limit::Channel(Arc::clone(&limiter)), no_ack: false };
        credits.add(CONSUMER, &share);
        assert_eq!(credits.limit(CONSUMER, 0), Some(2));
        assert_eq!([(); 2].map(|()| share.take(1) && credits.count(CONSUMER)), [false, true]);
        assert_eq!(credits.limit(CONSUMER, 0), Some(2));
        limiter.give_back(1);
        assert_eq!(limiter.take_parked(0), Some(CONSUMER.local));
        assert_eq!(credits.limit(CONSUMER, 0), Some(3));
    }
}
