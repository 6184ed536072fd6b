//! A set of sequence numbers whose size follows its runs, not its members.

use std::collections::BTreeMap;

/// Sequence numbers, as intervals.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct IntervalSet {
    /// First to last, inclusive; no two touch.
    runs: BTreeMap<u64, u64>,
}

impl IntervalSet {
    #[cfg(test)]
    pub(crate) fn runs(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.runs.iter().map(|(&first, &last)| (first, last))
    }

    /// First and last of each interval, in order.
    pub(crate) fn into_runs(self) -> impl Iterator<Item = (u64, u64)> {
        self.runs.into_iter()
    }

    pub(crate) fn contains(&self, number: u64) -> bool {
        self.runs.range(..=number).next_back().is_some_and(|(_, &last)| number <= last)
    }

    /// The numbers of `first..=last` that are not in the set, as intervals.
    pub(crate) fn gaps_within(&self, first: u64, last: u64) -> Vec<(u64, u64)> {
        let mut gaps = Vec::new();
        let mut next = first;
        let before = self.runs.range(..first).next_back();
        for (&from, &to) in before.into_iter().chain(self.runs.range(first..=last)) {
            if from > next {
                gaps.push((next, from - 1));
            }
            next = next.max(to.saturating_add(1));
        }
        if next <= last {
            gaps.push((next, last));
        }
        gaps
    }

    /// Those of the numbers `first..=last` that are in the set.
    pub(crate) fn within(&self, first: u64, last: u64) -> Self {
        let before = self.runs.range(..first).next_back().filter(|&(_, &to)| to >= first);
        let runs = before.into_iter().chain(self.runs.range(first..=last));
        Self { runs: runs.map(|(&from, &to)| (from.max(first), to.min(last))).collect() }
    }

    /// How many numbers of `first..=last` are in the set.
    pub(crate) fn count_within(&self, first: u64, last: u64) -> u64 {
        let before = self.runs.range(..first).next_back();
        before
            .into_iter()
            .chain(self.runs.range(first..=last))
            .map(|(&from, &to)| (to.min(last) + 1).saturating_sub(from.max(first)))
            .sum()
    }

    /// Adds `first..=last`. Returns how many were not there before.
    pub(crate) fn insert(&mut self, first: u64, last: u64) -> u64 {
        let added = last - first + 1 - self.count_within(first, last);
        let (mut from, mut to) = (first, last);
        if let Some((&before, &end)) = self.runs.range(..first).next_back()
            && end + 1 >= first
        {
            from = before;
            to = to.max(end);
        }
        while let Some((&next, &end)) = self.runs.range(from..=to.saturating_add(1)).next() {
            to = to.max(end);
            self.runs.remove(&next);
        }
        self.runs.insert(from, to);
        added
    }

    /// Forgets all numbers below `end`.
    pub(crate) fn forget_below(&mut self, end: u64) {
        let keep = self.runs.split_off(&end);
        let crossing = self.runs.values().next_back().copied().filter(|&last| last >= end);
        self.runs = keep;
        if let Some(last) = crossing {
            self.runs.insert(end, last);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_merge_and_count() {
        let mut set = IntervalSet::default();
        assert_eq!(set.insert(5, 7), 3);
        assert_eq!(set.insert(10, 12), 3);
        assert_eq!(set.insert(8, 9), 2);
        assert_eq!(set.runs().collect::<Vec<_>>(), [(5, 12)]);
        assert_eq!(set.insert(1, 20), 12);
        assert!(set.contains(1) && set.contains(20) && !set.contains(21) && !set.contains(0));
        assert_eq!(set.count_within(15, 30), 6);
        set.forget_below(10);
        assert_eq!(set.runs().collect::<Vec<_>>(), [(10, 20)]);
    }

    #[test]
    fn gaps_are_what_is_not_in_the_set() {
        let mut set = IntervalSet::default();
        set.insert(3, 4);
        set.insert(8, 8);
        assert_eq!(set.gaps_within(0, 9), [(0, 2), (5, 7), (9, 9)]);
        assert_eq!(set.gaps_within(4, 8), [(5, 7)]);
        assert_eq!(set.gaps_within(3, 4), []);
        assert_eq!(set.gaps_within(20, 21), [(20, 21)]);
    }
}
