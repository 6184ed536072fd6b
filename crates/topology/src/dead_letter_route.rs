//! Where a queue sends its dead letters.
//!
//! A message that has left its queue follows the queue's last route, even if a policy or an update has removed the exchange since.

use std::sync::Arc;

use crate::{DeadLetterStrategy, QueueRecord, QueueSettings, Topology};

/// A dead letter exchange with its routing key and strategy. `Text` is `&str` in a route that borrows from a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeadLetterRoute<Text = Box<str>> {
    /// The exchange. It need not exist.
    pub exchange: Text,
    /// Without it, the messages keep their own routing keys.
    pub routing_key: Option<Text>,
    /// The queue keeps a message until all targets have it.
    pub is_at_least_once: bool,
}

impl QueueRecord {
    /// The current route, or else the one that the queue had before its exchange was removed.
    #[must_use]
    pub fn last_dead_letter_route(&self) -> Option<DeadLetterRoute<&str>> {
        let current = self.settings.dead_letter_exchange.as_deref().map(|exchange| DeadLetterRoute {
            exchange,
            routing_key: self.settings.dead_letter_routing_key.as_deref(),
            is_at_least_once: self.settings.dead_letter_strategy == Some(DeadLetterStrategy::AtLeastOnce),
        });
        current.or_else(|| {
            let DeadLetterRoute { exchange, routing_key, is_at_least_once } = self.former_route.as_deref()?;
            Some(DeadLetterRoute { exchange, routing_key: routing_key.as_deref(), is_at_least_once: *is_at_least_once })
        })
    }

    /// A copy of this record with other settings.
    pub(crate) fn with_settings(&self, settings: Arc<QueueSettings>) -> Self {
        let last = self.last_dead_letter_route().filter(|_| settings.dead_letter_exchange.is_none());
        let former_route = last.map(|DeadLetterRoute { exchange, routing_key, is_at_least_once }| {
            let (exchange, routing_key) = (exchange.into(), routing_key.map(Into::into));
            Arc::new(DeadLetterRoute { exchange, routing_key, is_at_least_once })
        });
        Self { settings, former_route, ..self.clone() }
    }
}

impl Topology {
    /// Sets the former route of a queue from a snapshot. It has no effect if the queue does not exist, or if the route does not fit
    /// into AMQP short strings.
    pub fn restore_former_route(&mut self, name: &str, route: &DeadLetterRoute) {
        let is_valid = route.routing_key.iter().chain([&route.exchange]).all(|text| u8::try_from(text.len()).is_ok());
        if let Some(record) = self.find_queue(name).filter(|_| is_valid) {
            let record = QueueRecord { former_route: Some(Arc::new(route.clone())), ..QueueRecord::clone(record) };
            self.replace_queue(&Arc::new(record));
        }
    }
}
