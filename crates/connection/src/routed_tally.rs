//! How many messages of a channel went from which exchange to which queue.
//!
//! A message counts for its route, which is one addition while the route stays the same, however many queues that has. The queues are only looked at when a channel
//! goes on to many other routes, and when somebody asks.

use std::sync::Arc;

use metadata::ByExchangeAndQueue;
use shards::Route;

/// Routes that are counted by themselves. A connection keeps as many ([`shards::RouteCache`]); beyond that they are new each time.
const MAX_ROUTES: usize = 16;
/// So many pairs of exchange and queue are told apart on a channel. Where a client uses others without end (a queue for each request, say) their numbers begin anew.
const MAX_PAIRS: usize = 1024;

/// The numbers of a channel.
#[derive(Debug, Default)]
pub(crate) struct RoutedTally {
    /// Exchange, route, and how many messages went there.
    recent: Vec<(Arc<str>, Arc<Route>, u64)>,
    /// The place of the route that the last message took.
    last: usize,
    /// What took other routes before.
    earlier: ByExchangeAndQueue,
}

impl RoutedTally {
    /// A message that was published to this exchange took this route.
    #[inline]
    pub(crate) fn count(&mut self, exchange: &Arc<str>, route: &Arc<Route>) {
        match self.recent.get_mut(self.last) {
            Some((_, known, messages)) if Arc::ptr_eq(known, route) => *messages += 1,
            _ => self.count_other(exchange, route),
        }
    }

    fn count_other(&mut self, exchange: &Arc<str>, route: &Arc<Route>) {
        if route.shards.is_empty() {
            return;
        }
        if let Some(place) = self.recent.iter().position(|(_, known, _)| Arc::ptr_eq(known, route)) {
            self.last = place;
            self.recent[place].2 += 1;
            return;
        }
        if self.recent.len() == MAX_ROUTES {
            if self.earlier.len() > MAX_PAIRS {
                self.earlier.clear();
            }
            self.recent.drain(..).for_each(|routed| add(&mut self.earlier, &routed));
        }
        self.last = self.recent.len();
        self.recent.push((Arc::clone(exchange), Arc::clone(route), 1));
    }

    /// All of it, by exchange and queue.
    pub(crate) fn by_exchange_and_queue(&self) -> ByExchangeAndQueue {
        let mut all = self.earlier.clone();
        self.recent.iter().for_each(|routed| add(&mut all, routed));
        all
    }
}

fn add(all: &mut ByExchangeAndQueue, (exchange, route, messages): &(Arc<str>, Arc<Route>, u64)) {
    for &queue in route.shards.iter().flat_map(|(_, targets)| targets.as_slice()) {
        *all.entry((Arc::clone(exchange), queue)).or_default() += messages;
    }
}

#[cfg(test)]
mod tests {
    use queue::QueueId;
    use queue::Targets;

    use super::*;

    fn route(queues: &[u64]) -> Arc<Route> {
        let queues: Vec<QueueId> = queues.iter().copied().map(QueueId).collect();
        let mut route = Route::default();
        route.shards.push((0, Targets::Many(queues.into())));
        Arc::new(route)
    }

    #[test]
    fn each_queue_of_a_route_has_its_messages() {
        let (logs, other): (Arc<str>, Arc<str>) = ("logs".into(), "".into());
        let (one, both) = (route(&[1]), route(&[1, 2]));
        let mut tally = RoutedTally::default();
        for (exchange, route) in [(&logs, &both), (&logs, &both), (&other, &one), (&logs, &one), (&logs, &both)] {
            tally.count(exchange, route);
        }
        tally.count(&logs, &Arc::new(Route::default()));
        let all = tally.by_exchange_and_queue();
        assert_eq!(all.get(&(logs.clone(), QueueId(2))), Some(&3));
        assert_eq!(all.values().sum::<u64>(), 8, "{all:?}");
    }

    #[test]
    fn a_client_that_uses_routes_without_end_takes_no_more_memory() {
        let exchange: Arc<str> = "".into();
        let mut tally = RoutedTally::default();
        (0..5 * MAX_PAIRS as u64).for_each(|queue| tally.count(&exchange, &route(&[queue])));
        let all = tally.by_exchange_and_queue();
        assert!(all.len() <= MAX_PAIRS + 2 * MAX_ROUTES, "{}", all.len());
        assert_eq!(all.get(&(exchange, QueueId(5 * MAX_PAIRS as u64 - 1))), Some(&1));
    }
}
