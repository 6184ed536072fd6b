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
}

impl LinkCredits {
    pub(crate) fn add(&mut self, consumer: ConsumerId, credit: Arc<LinkCredit>) {
        self.0.insert(consumer, Link { credit, received: None });
    }

    pub(crate) fn remove(&mut self, consumer: ConsumerId) {
        self.0.remove(&consumer);
    }

    pub(crate) fn remove_connection(&mut self, connection: u64) {
        self.0.retain(|consumer, _| consumer.connection != connection);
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
        Some(link.received.get_or_insert(0).wrapping_add(link.credit.left().saturating_sub(waiting)))
    }
}
