//! A set of sequence numbers whose memory follows the number of its intervals.

use super::SortedSet;

/// A set of numbers below `u64::MAX`.
#[derive(Clone, Debug, Default)]
pub(crate) struct IntervalSet {
    /// The first and last number of each interval, if there are several. No two intervals overlap or touch.
    intervals: SortedSet<(u64, u64)>,
    /// If `intervals` is empty, the members are the `len` numbers from this one on. That is the common case.
    start: u64,
    /// The number of members.
    len: u64,
}

impl IntervalSet {
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.intervals.memory_bytes()
    }

    #[inline]
    fn is_contiguous(&self) -> bool {
        self.intervals.len() == 0
    }

    /// The interval of a set that has exactly one.
    #[inline]
    fn only(&self) -> Option<(u64, u64)> {
        (self.is_contiguous() && self.len > 0).then(|| (self.start, self.start + self.len - 1))
    }

    #[inline]
    pub(crate) fn first(&self) -> Option<u64> {
        if self.is_contiguous() { self.only() } else { self.intervals.first() }.map(|(first, _)| first)
    }

    #[inline]
    pub(crate) fn last_interval(&self) -> Option<(u64, u64)> {
        if self.is_contiguous() { self.only() } else { self.intervals.last() }
    }

    /// The smallest member that is at least `from`.
    #[inline]
    pub(crate) fn first_from(&self, from: u64) -> Option<u64> {
        let (first, _) = match self.is_contiguous() {
            true => self.only().filter(|&(_, last)| from <= last)?,
            false => self.intervals.get(self.intervals.partition_point(|&(_, last)| last < from))?,
        };
        Some(first.max(from))
    }

    pub(crate) fn contains(&self, number: u64) -> bool {
        self.first_from(number) == Some(number)
    }

    /// Whether a member is in `first..end`.
    #[inline]
    pub(crate) fn intersects(&self, first: u64, end: u64) -> bool {
        self.first_from(first).is_some_and(|member| member < end)
    }

    pub(crate) fn intervals(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.only().into_iter().chain(self.intervals.iter())
    }

    /// The members in `first..=last`, as intervals.
    pub(crate) fn within(&self, first: u64, last: u64) -> impl Iterator<Item = (u64, u64)> + '_ {
        let overlapping = self.intervals.iter_at(self.intervals.partition_point(|&(_, to)| to < first));
        let overlapping = self.only().filter(|&(_, to)| to >= first).into_iter().chain(overlapping);
        overlapping.take_while(move |&(from, _)| from <= last).map(move |(from, to)| (from.max(first), to.min(last)))
    }

    /// The numbers in `first..=last` that are not members, as intervals.
    pub(crate) fn gaps_within(&self, first: u64, last: u64) -> Vec<(u64, u64)> {
        let (mut gaps, mut next) = (Vec::new(), first);
        for (from, to) in self.within(first, last) {
            if next < from {
                gaps.push((next, from - 1));
            }
            next = to + 1;
        }
        if next <= last {
            gaps.push((next, last));
        }
        gaps
    }

    /// Adds `first..=last`, none of which is a member.
    #[inline]
    pub(crate) fn insert(&mut self, first: u64, last: u64) {
        if self.len == 0 {
            self.start = first;
        } else if !self.is_contiguous() || self.start + self.len != first {
            self.with_intervals(|set| set.insert_interval(first, last));
        }
        self.len += last - first + 1;
    }

    /// Runs a change that works on `intervals`, also if the set has only one.
    #[inline(never)]
    fn with_intervals<T>(&mut self, change: impl FnOnce(&mut Self) -> T) -> T {
        if let Some(only) = self.only() {
            self.intervals.push(only);
        }
        let result = change(self);
        if let Some((first, _)) = self.intervals.first().filter(|_| self.intervals.len() == 1) {
            self.intervals.pop_first();
            self.start = first;
        }
        result
    }

    fn insert_interval(&mut self, first: u64, last: u64) {
        match self.intervals.last_mut() {
            Some((_, end)) if *end + 1 == first => *end = last,
            Some((_, end)) if *end >= first => self.insert_inside(first, last),
            _ => self.intervals.push((first, last)),
        }
    }

    fn insert_inside(&mut self, first: u64, mut last: u64) {
        let after = self.intervals.partition_point(|&(_, to)| to < first);
        let (from, to) = self.intervals.get(after).expect("an interval follows the new numbers");
        debug_assert!(last < from, "a number is inserted once");
        let before = self.intervals.partition_point(|&(_, to)| to + 1 < first);
        let touches_next = last + 1 == from;
        match self.intervals.get(before).filter(|&(_, end)| end + 1 == first) {
            Some((start, _)) => {
                if touches_next {
                    last = to;
                }
                self.intervals.set(before, (start, last));
                if touches_next {
                    self.intervals.remove_at(after);
                }
            }
            None if touches_next => self.intervals.set(after, (first, to)),
            None => self.intervals.insert((first, last)),
        }
    }

    /// Returns whether the number was a member.
    #[inline]
    pub(crate) fn remove(&mut self, number: u64) -> bool {
        self.remove_first_within(number, number).is_some()
    }

    /// Removes and returns the first interval of members in `first..=last`.
    #[inline]
    pub(crate) fn remove_first_within(&mut self, first: u64, last: u64) -> Option<(u64, u64)> {
        if self.is_contiguous() {
            let (from, to) = self.only().filter(|&(from, to)| first <= to && from <= last)?;
            if first <= from {
                let end = to.min(last) + 1;
                (self.start, self.len) = (end, self.len - (end - from));
                return Some((from, end - 1));
            }
        }
        self.with_intervals(|set| set.remove_interval(first, last))
    }

    fn remove_interval(&mut self, first: u64, last: u64) -> Option<(u64, u64)> {
        let front = self.intervals.first_mut()?;
        let (from, to) = *front;
        if last < from {
            return None;
        }
        if first > from {
            return self.remove_inside(first, last);
        }
        if last < to {
            front.0 = last + 1;
        } else {
            self.intervals.pop_first();
        }
        self.len -= to.min(last) - from + 1;
        Some((from, to.min(last)))
    }

    fn remove_inside(&mut self, first: u64, last: u64) -> Option<(u64, u64)> {
        let position = self.intervals.partition_point(|&(_, to)| to < first);
        let (from, to) = self.intervals.get(position).filter(|&(from, _)| from <= last)?;
        match (from < first, last < to) {
            (false, false) => self.intervals.remove_at(position),
            (false, true) => self.intervals.set(position, (last + 1, to)),
            (true, has_rest) => {
                self.intervals.set(position, (from, first - 1));
                if has_rest {
                    self.intervals.insert((last + 1, to));
                }
            }
        }
        let removed = (from.max(first), to.min(last));
        self.len -= removed.1 - removed.0 + 1;
        Some(removed)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn members(intervals: impl IntoIterator<Item = (u64, u64)>) -> Vec<u64> {
        intervals.into_iter().flat_map(|(first, last)| first..=last).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(20))]

        #[test]
        fn it_agrees_with_a_tree(steps in prop::collection::vec((any::<bool>(), 0u64..3000, 0u64..4), 0..3000)) {
            let (mut set, mut tree) = (IntervalSet::default(), BTreeSet::new());
            for (is_insert, first, length) in steps {
                let last = first + length;
                let present: Vec<u64> = tree.range(first..=last).copied().collect();
                prop_assert_eq!(members(set.within(first, last)), present.clone());
                if is_insert {
                    set.gaps_within(first, last).into_iter().for_each(|(first, last)| set.insert(first, last));
                    tree.extend(first..=last);
                } else {
                    prop_assert_eq!(members(std::iter::from_fn(|| set.remove_first_within(first, last))), present);
                    (first..=last).for_each(|number| _ = tree.remove(&number));
                }
                prop_assert_eq!(set.first_from(first), tree.range(first..).next().copied());
                prop_assert_eq!(set.len(), tree.len() as u64);
            }
            let intervals: Vec<_> = set.intervals().collect();
            prop_assert!(intervals.windows(2).all(|pair| pair[0].1 + 1 < pair[1].0));
            prop_assert!(members(intervals).into_iter().eq(tree));
        }
    }
}
