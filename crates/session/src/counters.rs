//! The message counters of a channel, broken down by exchange or by queue.

use std::hash::Hash;

use metadata::Tally;
use queue::SmallMap;

/// The number of keys that a channel counts separately. For a client that keeps using new ones, such as a queue per request, the
/// separate counters restart. The total is unaffected.
const MAX_KEYS: usize = 1024;

/// Counters by key. The most recent key needs no lookup, because most channels use one for a long time.
#[derive(Debug)]
pub(crate) struct Breakdown<K> {
    entries: Vec<(K, Tally)>,
    indexes: SmallMap<K, usize>,
    selected: usize,
    /// Everything that is not counted separately. Most channels have none.
    rest: Option<Box<Tally>>,
    is_enabled: bool,
}

impl<K: Clone + Eq + Hash> Breakdown<K> {
    /// Unless `is_enabled`, only the total is counted.
    pub(crate) fn new(is_enabled: bool) -> Self {
        Self { entries: Vec::new(), indexes: SmallMap::default(), selected: 0, rest: None, is_enabled }
    }

    /// Selects a key and returns its counters. `key` is called only if the selected key does not match.
    #[inline(always)]
    pub(crate) fn select(&mut self, matches: impl Fn(&K) -> bool, key: impl FnOnce() -> K) -> &mut Tally {
        if self.is_enabled && !self.selected_key().is_some_and(matches) {
            self.look_up(key());
        }
        self.selected()
    }

    #[inline(always)]
    pub(crate) fn of(&mut self, key: K) -> &mut Tally {
        self.select(|selected| *selected == key, || key.clone())
    }

    #[inline]
    pub(crate) fn selected(&mut self) -> &mut Tally {
        self.counters_at(Some(self.selected))
    }

    /// The counters of an entry, or the rest if there is no such entry.
    #[inline]
    fn counters_at(&mut self, index: Option<usize>) -> &mut Tally {
        match index {
            Some(index) if index < self.entries.len() => &mut self.entries[index].1,
            _ => self.rest.get_or_insert_default().as_mut(),
        }
    }

    #[inline]
    pub(crate) fn selected_key(&self) -> Option<&K> {
        self.entries.get(self.selected).map(|(key, _)| key)
    }

    /// The counters of a key that was selected earlier.
    pub(crate) fn existing(&mut self, key: Option<&K>) -> &mut Tally {
        self.counters_at(key.and_then(|key| self.indexes.get(key)).copied())
    }

    #[cold]
    fn look_up(&mut self, key: K) {
        if let Some(&index) = self.indexes.get(&key) {
            self.selected = index;
            return;
        }
        if self.entries.len() == MAX_KEYS {
            let rest = self.rest.get_or_insert_default();
            self.entries.drain(..).for_each(|(_, counters)| rest.plus(&counters));
            self.indexes = SmallMap::default();
        }
        self.selected = self.entries.len();
        self.indexes.insert(key.clone(), self.selected);
        // Most channels use one key.
        self.entries.reserve_exact(usize::from(self.entries.is_empty()));
        self.entries.push((key, Tally::default()));
    }

    pub(crate) fn entries(&self) -> &[(K, Tally)] {
        &self.entries
    }

    pub(crate) fn total(&self) -> Tally {
        let mut total = self.rest.as_deref().copied().unwrap_or_default();
        self.entries.iter().for_each(|(_, counters)| total.plus(counters));
        total
    }
}

#[cfg(test)]
mod tests {
    use metadata::Counted;

    use super::*;

    #[test]
    fn keys_are_counted_separately_and_in_the_total() {
        let mut counters = Breakdown::new(true);
        for key in ["logs", "", "logs"] {
            counters.of(key).count(Counted::Publish);
        }
        counters.existing(Some(&"")).count(Counted::Confirm);
        let both = |counters: &Tally| (counters.get(Counted::Publish), counters.get(Counted::Confirm));
        let entries: Vec<_> = counters.entries().iter().map(|(key, counters)| (*key, both(counters))).collect();
        assert_eq!(entries, [("logs", (2, 0)), ("", (1, 1))]);
        assert_eq!(both(&counters.total()), (3, 1));
    }

    #[test]
    fn a_disabled_breakdown_keeps_only_the_total() {
        let mut counters = Breakdown::new(false);
        counters.of("logs").count(Counted::Publish);
        counters.existing(None).count(Counted::Publish);
        assert_eq!((counters.total().get(Counted::Publish), counters.entries().len()), (2, 0));
    }

    #[test]
    fn endless_new_keys_keep_the_total_in_bounded_memory() {
        let mut counters = Breakdown::new(true);
        let keys = 3 * MAX_KEYS as u64 + 5;
        (0..keys).for_each(|key| counters.of(key).count(Counted::Get));
        assert_eq!((counters.total().get(Counted::Get), counters.entries().len()), (keys, 5));
    }
}
