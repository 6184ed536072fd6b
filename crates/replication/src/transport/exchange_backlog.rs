//! The exchange state that a link still has to send. It records one range of times per exchange, so its size does not depend on the
//! number of messages.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use topology::StateChange;

/// Further changed exchanges cause a resync. Otherwise, the names of deleted exchanges would accumulate while the peer is stalled.
const MAX_EXCHANGES: usize = 10_000;

#[derive(Debug, Default)]
pub(crate) struct ExchangeBacklog {
    /// The times of the new entries, by virtual host and exchange.
    changes: BTreeMap<Arc<str>, BTreeMap<Arc<str>, Range<u64>>>,
    exchange_count: usize,
    /// The peer needs the whole state.
    pub(crate) needs_resync: bool,
}

impl ExchangeBacklog {
    pub(crate) fn add(&mut self, vhost: &str, change: &StateChange) {
        let new = change.time..change.time.saturating_add(1);
        if let Some(times) = self.changes.get_mut(vhost).and_then(|exchanges| exchanges.get_mut(&change.exchange)) {
            *times = times.start.min(new.start)..times.end.max(new.end);
        } else if self.exchange_count < MAX_EXCHANGES {
            self.exchange_count += 1;
            self.changes.entry(vhost.into()).or_default().insert(Arc::clone(&change.exchange), new);
        } else {
            self.needs_resync = true;
        }
    }

    /// Removes the changes, and passes each to `each` with its virtual host and exchange.
    pub(crate) fn drain(&mut self, mut each: impl FnMut(&Arc<str>, Arc<str>, Range<u64>)) {
        self.exchange_count = 0;
        for (vhost, exchanges) in std::mem::take(&mut self.changes) {
            exchanges.into_iter().for_each(|(exchange, times)| each(&vhost, exchange, times));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_coalesced_and_an_overflow_causes_a_resync() {
        let mut backlog = ExchangeBacklog::default();
        for time in [5, 9, 3] {
            for number in 0..MAX_EXCHANGES {
                backlog.add("/", &StateChange { exchange: number.to_string().into(), time });
            }
        }
        assert!(!backlog.needs_resync);
        backlog.add("/", &StateChange { exchange: "other".into(), time: 1 });
        assert!(backlog.needs_resync);
        let mut ranges = Vec::new();
        backlog.drain(|_, _, times| ranges.push(times));
        assert_eq!(ranges.len(), MAX_EXCHANGES);
        assert!(ranges.iter().all(|times| *times == (3..10)));
    }
}
