//! Passes the credit of AMQP 1.0 links on to the leader of their queues.
//!
//! The leader then delivers no more than a client has asked for. Without that, surplus deliveries would wait on this node: other
//! consumers would starve, and pre-settled messages would be lost when the link closes.

use std::sync::Arc;

use inboxes::LinkCredit;
use queue::ConsumerId;
use rustc_hash::FxHashMap;

/// The links of this node that consume from one shard.
#[derive(Default)]
pub(crate) struct LinkCredits(FxHashMap<ConsumerId, Link>);

struct Link {
    credit: Arc<LinkCredit>,
    /// Deliveries since the leader was first told the credit in this session; `None` before that. Wraps around.
    received: Option<u32>,
    /// Set when the connection has closed: the number of the first batch after its last one.
    closed_before: Option<u64>,
}

impl LinkCredits {
    pub(crate) fn add(&mut self, consumer: ConsumerId, credit: Arc<LinkCredit>) {
        self.0.insert(consumer, Link { credit, received: None, closed_before: None });
    }

    pub(crate) fn remove(&mut self, consumer: ConsumerId) {
        self.0.remove(&consumer);
    }

    /// A connection has closed, and all its batches precede `next_batch`. Its links have no credit from now on. They stay known while
    /// a batch of the connection is pending, because a new leader would otherwise deliver to them without a limit.
    pub(crate) fn close_connection(&mut self, connection: u64, next_batch: u64, first_pending: u64) {
        for (_, link) in self.0.iter_mut().filter(|(consumer, _)| consumer.connection == connection) {
            link.closed_before = Some(next_batch);
        }
        self.0.retain(|_, link| link.closed_before.is_none_or(|batch| batch > first_pending));
    }

    /// A session begins, in which the leader counts from zero. Returns the consumers.
    pub(crate) fn begin_session(&mut self) -> Vec<ConsumerId> {
        self.0.values_mut().for_each(|link| link.received = None);
        self.0.keys().copied().collect()
    }

    /// The leader has delivered a message in this session.
    #[inline]
    pub(crate) fn count(&mut self, consumer: ConsumerId) {
        if let Some(received) = self.0.get_mut(&consumer).and_then(|link| link.received.as_mut()) {
            *received = received.wrapping_add(1);
        }
    }

    /// The limit to tell the leader, if the consumer is a link. `waiting` deliveries have arrived and have not used credit yet.
    pub(crate) fn limit(&mut self, consumer: ConsumerId, waiting: usize) -> Option<u32> {
        let link = self.0.get_mut(&consumer)?;
        let waiting = u32::try_from(waiting).unwrap_or(u32::MAX);
        let left = if link.closed_before.is_some() { 0 } else { link.credit.left() };
        Some(link.received.get_or_insert(0).wrapping_add(left.saturating_sub(waiting)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_of_a_closed_connection_has_no_credit_until_its_last_batch_is_done() {
        let (mut credits, consumer) = (LinkCredits::default(), ConsumerId { connection: 1, local: 1 });
        let credit = Arc::new(LinkCredit::default());
        credit.set_limit(5);
        credits.add(consumer, credit);
        assert_eq!(credits.limit(consumer, 0), Some(5));
        credits.close_connection(1, 8, 7);
        assert_eq!(credits.begin_session(), [consumer]);
        assert_eq!(credits.limit(consumer, 0), Some(0));
        credits.close_connection(2, 9, 8);
        assert_eq!(credits.limit(consumer, 0), None);
    }
}
