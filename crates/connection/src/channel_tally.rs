//! What happened to the messages of a channel, by the exchange that they were published to and by the queue that they came from.

use std::hash::Hash;
use std::sync::Arc;

use metadata::{ByExchangeAndQueue, Counted, Tally};
use queue::QueueId;
use rustc_hash::FxHashMap;
use shards::Route;

use crate::routed_tally::RoutedTally;

/// So many exchanges, and so many queues, are counted apart on a channel. Where a client uses others without end (a queue for each request, say) their numbers
/// begin anew; those of the whole channel go on.
const MAX_APART: usize = 1024;

/// Numbers by key. The last key that was asked for is found at once: most channels use one for long.
#[derive(Debug)]
struct Apart<K> {
    all: Vec<(K, Tally)>,
    places: FxHashMap<K, usize>,
    last: usize,
}

impl<K> Default for Apart<K> {
    fn default() -> Self {
        Self { all: Vec::new(), places: FxHashMap::default(), last: 0 }
    }
}

impl<K: Clone + Eq + Hash> Apart<K> {
    /// Makes a key the last one. What is counted apart no more is added to `rest`.
    #[inline]
    fn select(&mut self, is_it: impl Fn(&K) -> bool, key: impl FnOnce() -> K, rest: &mut Tally) {
        if !self.all.get(self.last).is_some_and(|(known, _)| is_it(known)) {
            self.find(key(), rest);
        }
    }

    fn find(&mut self, key: K, rest: &mut Tally) {
        if let Some(&place) = self.places.get(&key) {
            self.last = place;
            return;
        }
        if self.all.len() == MAX_APART {
            self.all.drain(..).for_each(|(_, tally)| rest.plus(&tally));
            self.places.clear();
        }
        self.last = self.all.len();
        self.places.insert(key.clone(), self.last);
        self.all.push((key, Tally::default()));
    }
}

/// The numbers of a channel.
#[derive(Debug, Default)]
pub(crate) struct ChannelTally {
    exchanges: Apart<Arc<str>>,
    queues: Apart<QueueId>,
    /// Where messages went from the exchanges.
    routed: RoutedTally,
    /// Of what is not counted apart.
    rest: Tally,
    /// Nothing is counted apart: the name that stands for all exchanges.
    together: Option<Arc<str>>,
}

impl ChannelTally {
    /// One that does not look at exchanges and queues.
    pub(crate) fn together() -> Self {
        Self { together: Some(Arc::from("")), ..Self::default() }
    }

    /// A message with this envelope is being published: what is counted of publishes from now on is of its exchange.
    #[inline]
    pub(crate) fn publishes(&mut self, envelope: &[u8]) {
        if self.together.is_some() {
            return;
        }
        let name = &envelope[1..=usize::from(envelope[0])];
        let key = || Arc::from(String::from_utf8_lossy(name));
        self.exchanges.select(|known| known.as_bytes() == name, key, &mut self.rest);
    }

    /// The exchange that was named last. Comes after [`Self::publishes`].
    pub(crate) fn exchange(&self) -> &Arc<str> {
        self.together.as_ref().unwrap_or_else(|| &self.exchanges.all[self.exchanges.last].0)
    }

    /// Something happened to messages that are published to the exchange that [`Self::publishes`] named last.
    #[inline]
    pub(crate) fn of_publish(&mut self, what: Counted, messages: u64) {
        let exchange = self.exchanges.all.get_mut(self.exchanges.last);
        exchange.map_or(&mut self.rest, |(_, tally)| tally).add(what, messages);
    }

    /// The message that is being published goes this way.
    #[inline]
    pub(crate) fn routed(&mut self, route: &Arc<Route>) {
        if let Some((exchange, _)) = self.exchanges.all.get(self.exchanges.last) {
            self.routed.count(exchange, route);
        }
    }

    /// Messages that were published to an exchange are confirmed.
    pub(crate) fn confirmed(&mut self, exchange: &Arc<str>, messages: u64) {
        let place = self.exchanges.places.get(exchange);
        let tally = place.map_or(&mut self.rest, |&place| &mut self.exchanges.all[place].1);
        tally.add(Counted::Confirm, messages);
    }

    /// What happens to messages from a queue.
    #[inline]
    pub(crate) fn of_queue(&mut self, queue: QueueId) -> &mut Tally {
        if self.together.is_some() {
            return &mut self.rest;
        }
        self.queues.select(|known| *known == queue, || queue, &mut self.rest);
        &mut self.queues.all[self.queues.last].1
    }

    /// All together.
    pub(crate) fn total(&self) -> Tally {
        let mut total = self.rest;
        self.exchanges().for_each(|(_, tally)| total.plus(tally));
        self.queues().for_each(|(_, tally)| total.plus(tally));
        total
    }

    /// By exchange.
    pub(crate) fn exchanges(&self) -> impl Iterator<Item = &(Arc<str>, Tally)> {
        self.exchanges.all.iter()
    }

    /// What went from which exchange to which queue.
    pub(crate) fn by_exchange_and_queue(&self) -> ByExchangeAndQueue {
        self.routed.by_exchange_and_queue()
    }

    /// By queue.
    pub(crate) fn queues(&self) -> impl Iterator<Item = &(QueueId, Tally)> {
        self.queues.all.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn envelope(exchange: &str) -> Vec<u8> {
        [&[u8::try_from(exchange.len()).expect("short")], exchange.as_bytes(), &[0]].concat()
    }

    #[test]
    fn exchanges_and_queues_are_counted_apart_and_together() {
        let mut tally = ChannelTally::default();
        for exchange in ["logs", "", "logs"] {
            tally.publishes(&envelope(exchange));
            tally.of_publish(Counted::Publish, 1);
        }
        tally.confirmed(&"".into(), 1);
        tally.of_queue(QueueId(7)).count(Counted::Ack);
        let of = |name: &str| tally.exchanges().find(|(exchange, _)| **exchange == *name).map(|(_, tally)| *tally);
        assert_eq!(of("logs").map(|of| (of.get(Counted::Publish), of.get(Counted::Confirm))), Some((2, 0)));
        assert_eq!(of("").map(|of| (of.get(Counted::Publish), of.get(Counted::Confirm))), Some((1, 1)));
        let total = tally.total();
        assert_eq!([Counted::Publish, Counted::Confirm, Counted::Ack].map(|what| total.get(what)), [3, 1, 1]);
    }

    #[test]
    fn what_is_not_counted_apart_is_in_the_sum() {
        let mut tally = ChannelTally::together();
        tally.publishes(&envelope("logs"));
        tally.of_publish(Counted::Publish, 1);
        tally.confirmed(&tally.exchange().clone(), 1);
        tally.of_queue(QueueId(7)).count(Counted::Ack);
        assert_eq!([Counted::Publish, Counted::Confirm, Counted::Ack].map(|what| tally.total().get(what)), [1; 3]);
        assert_eq!(tally.exchanges().count() + tally.queues().count(), 0);
    }

    #[test]
    fn a_client_that_uses_queues_without_end_keeps_its_sum_and_takes_no_more_memory() {
        let mut tally = ChannelTally::default();
        let queues = 3 * MAX_APART as u64 + 5;
        (0..queues).for_each(|queue| tally.of_queue(QueueId(queue)).count(Counted::Get));
        assert_eq!((tally.total().get(Counted::Get), tally.queues().count()), (queues, 5));
    }
}
