//! Routing: from an exchange and routing keys to the queues that a message goes to.
//!
//! A message starts at one exchange. Each exchange on its way adds the queues and exchanges that its table names for the
//! message; one whose table names nothing hands the message to its alternate exchange. Every exchange is visited once
//! and every queue listed once, so circles of bindings or of alternates end, and bindings that overlap make no copies.

use std::sync::Arc;

use amqp::{Exception, ReplyCode};

use super::delays::{Delay, delay_of};
use super::duplicates::{Claim, Sight};
use super::exchange::{DEFAULT_EXCHANGE, ExchangeId};
use super::headers::HeaderSource;
use super::history::History;
use super::original::Original;
use super::queue_record::QueueRecord;
use super::routing_table::Scratch;
use super::unique_list::UniqueList;
use super::{ExchangeKind, Topology, method};

/// The queues that a message goes to, each once. Belongs to one caller and is used again and again, so that routing does
/// not allocate.
#[derive(Debug)]
pub struct RouteSet {
    found: Found,
    scratch: Scratch,
}

/// What routing tables have named so far.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) queues: UniqueList<Arc<QueueRecord>>,
    pub(super) exchanges: UniqueList<ExchangeId>,
    /// Another message with the same routing keys may go elsewhere.
    pub(super) varies: bool,
    /// What is to keep the message.
    histories: Vec<Arc<History>>,
    /// Exchanges that hold it back.
    delays: Vec<Delay>,
    /// Keys that it brought.
    claims: Vec<Claim>,
    /// An exchange dropped it as a duplicate.
    is_duplicate: bool,
    /// The messages that it duplicates, unless they are stored.
    originals: Vec<Original>,
}

impl Found {
    /// Whether the exchange has not seen the message before.
    fn is_new(&mut self, sight: Sight) -> bool {
        self.varies = true;
        match sight {
            Sight::New(claim) => self.claims.push(claim),
            Sight::Unknown => {}
            Sight::Duplicate(original) => {
                self.is_duplicate = true;
                self.originals.extend(original);
                return false;
            }
        }
        true
    }
}

impl Default for RouteSet {
    fn default() -> Self {
        Self::new()
    }
}

impl RouteSet {
    /// An empty set.
    #[must_use]
    pub fn new() -> Self {
        Self { found: Found::default(), scratch: Scratch::default() }
    }

    /// Empties the set, for the next message.
    #[inline]
    pub fn clear(&mut self) {
        self.found.queues.clear();
        self.found.varies = false;
        self.found.histories.clear();
        self.found.delays.clear();
        self.found.claims.clear();
        self.found.is_duplicate = false;
        self.found.originals.clear();
    }

    /// Whether another message with the same routing keys may go elsewhere: then the route is good for this one only.
    #[must_use]
    #[inline]
    pub fn varies(&self) -> bool {
        self.found.varies
    }

    /// The keys that the message brought to exchanges. One that is dropped without [`Claim::stored`] is forgotten.
    #[inline]
    pub fn take_claims(&mut self) -> Vec<Claim> {
        std::mem::take(&mut self.found.claims)
    }

    /// Whether an exchange dropped the message as a duplicate.
    #[inline]
    pub fn is_duplicate(&self) -> bool {
        self.found.is_duplicate
    }

    /// The messages in flight because of which an exchange dropped this one. Its confirm depends on their results.
    #[inline]
    pub fn take_originals(&mut self) -> Vec<Original> {
        std::mem::take(&mut self.found.originals)
    }

    /// Where the message is to wait. What is beyond such an exchange is not among the queues.
    #[inline]
    pub fn delays(&self) -> &[Delay] {
        &self.found.delays
    }

    /// What is to keep the message.
    #[inline]
    pub fn histories(&self) -> &[Arc<History>] {
        &self.found.histories
    }

    /// The queues, in a deterministic order.
    #[must_use]
    #[inline]
    pub fn as_slice(&self) -> &[Arc<QueueRecord>] {
        self.found.queues.as_slice()
    }

    /// Whether the message goes nowhere.
    #[must_use]
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of queues.
    #[must_use]
    #[inline]
    pub fn len(&self) -> usize {
        self.found.queues.len()
    }
}

impl Topology {
    /// Adds the queues that a client's message goes to. `headers` is only looked at by exchanges that route by more than the keys.
    ///
    /// # Errors
    /// A missing exchange (404), or an internal one (403).
    pub fn route(
        &self,
        exchange: &str,
        routing_key: &str,
        headers: &dyn HeaderSource,
        routes: &mut RouteSet,
    ) -> Result<(), Exception> {
        self.route_keys(exchange, &[routing_key], headers, routes)
    }

    /// The same for a message with several routing keys (its own and those of its headers `CC` and `BCC`). This is one
    /// question, not one per key: an alternate exchange gets the message only when none of the keys leads anywhere.
    ///
    /// # Errors
    /// A missing exchange (404), or an internal one (403).
    pub fn route_keys(
        &self,
        exchange: &str,
        routing_keys: &[&str],
        headers: &dyn HeaderSource,
        routes: &mut RouteSet,
    ) -> Result<(), Exception> {
        let Some(start) = self.exchanges.find(exchange) else {
            return Err(self.no_exchange(exchange, method::BASIC_PUBLISH));
        };
        if self.exchanges.get(start).internal {
            let text = format!("cannot publish to internal {}", self.exchange_text(exchange));
            return Err(Exception::new(ReplyCode::AccessRefused, text, method::BASIC_PUBLISH));
        }
        self.walk(start, routing_keys, headers, routes);
        Ok(())
    }

    /// The same for a message of the broker's own (a dead letter): internal exchanges take it, a missing one drops it.
    pub fn route_internally(
        &self,
        exchange: &str,
        routing_keys: &[&str],
        headers: &dyn HeaderSource,
        routes: &mut RouteSet,
    ) {
        if let Some(start) = self.exchanges.find(exchange) {
            self.walk(start, routing_keys, headers, routes);
        }
    }

    /// Adds the queues that a further key reaches, as far as their names start with `queue_prefix`.
    pub fn route_alias(
        &self,
        exchange: &str,
        routing_key: &str,
        queue_prefix: &str,
        headers: &dyn HeaderSource,
        routes: &mut RouteSet,
    ) {
        let Some(exchange) = self.exchanges.find(exchange).map(|id| self.exchanges.get(id)) else { return };
        let mut found = Found::default();
        exchange.table.collect(&[routing_key], headers, &mut routes.scratch, &mut found);
        for queue in found.queues.as_slice().iter().filter(|queue| queue.name.starts_with(queue_prefix)) {
            routes.found.queues.insert(queue);
        }
    }

    fn walk(&self, start: ExchangeId, keys: &[&str], headers: &dyn HeaderSource, routes: &mut RouteSet) {
        let RouteSet { found, scratch } = routes;
        if start == DEFAULT_EXCHANGE {
            self.collect_named(keys, found);
            return;
        }
        found.exchanges.clear();
        found.exchanges.insert(&start);
        let mut visited = 0;
        while let Some(&id) = found.exchanges.as_slice().get(visited) {
            visited += 1;
            let exchange = self.exchanges.get(id);
            if exchange.kind == ExchangeKind::Delayed {
                found.varies = true;
                if let (Some(ms), Some(ranges)) = (delay_of(headers), self.delays_of(&exchange.name)) {
                    found.delays.push(Delay { ranges: Arc::clone(ranges), ms });
                    continue;
                }
            }
            let any = if id == DEFAULT_EXCHANGE {
                self.collect_named(keys, found)
            } else if exchange.seen.as_ref().is_some_and(|seen| !found.is_new(seen.look(headers))) {
                false
            } else {
                exchange.table.collect(keys, headers, scratch, found)
            };
            found.histories.extend(exchange.history.clone());
            if !any
                && let Some(alternate) = &exchange.alternate
                && let Some(id) = self.exchanges.find(alternate)
            {
                found.exchanges.insert(&id);
            }
        }
        self.queues.refresh(found.queues.as_mut_slice());
    }

    /// The default exchange: the key is the queue's name.
    fn collect_named(&self, keys: &[&str], found: &mut Found) -> bool {
        let mut any = false;
        for key in keys {
            if let Some(record) = self.queues.find(key) {
                found.queues.insert(record);
                any = true;
            }
        }
        any
    }
}
