//! A map from sequence numbers to values.
//!
//! The newest entries are in a ring that is indexed by number, which makes the common operations as cheap as those of a
//! `VecDeque`. Older entries are in pages without holes. One long-lived message therefore does not stretch the ring.

use std::collections::{BTreeMap, VecDeque};

use super::block_deque::BlockDeque;

/// A ring of at most this length may have any number of holes.
const SHORT_RING: usize = 256;
/// A longer ring may have only a few holes, because they would exceed the memory per message that the manual states.
const LONG_RING: usize = 64 * 1024;
/// How many numbers a change moves to the pages while a long ring has too many holes. More would concentrate that work in one turn.
const THINNING_STEP: usize = 8;
/// The longest ring. It bounds the time that it takes to move the whole ring to the pages.
const MAX_RING: usize = 2 * 1024 * 1024;
/// The ring is padded over a gap of at most this many numbers, or an eighth of a long ring. A larger gap starts a new ring.
const MAX_GAP: u64 = 8;
/// The numbers that one page covers.
const PAGE_LEN: u64 = 64;

/// The entries with the numbers `PAGE_LEN * n..PAGE_LEN * (n + 1)`.
#[derive(Debug)]
struct Page<T> {
    /// One bit for each number that has an entry. Never zero.
    present: u64,
    /// The values in the order of the bits.
    values: VecDeque<T>,
}

impl<T> Page<T> {
    /// The index that the value of a number has or would have, and whether it exists.
    fn locate(&self, number: u64) -> (usize, bool) {
        let bit = 1 << (number % PAGE_LEN);
        ((self.present & (bit - 1)).count_ones() as usize, self.present & bit != 0)
    }
}

/// The numbers of the bits that are set in the mask of a page.
fn numbers(page: u64, mut present: u64) -> impl Iterator<Item = u64> {
    std::iter::from_fn(move || {
        let offset = (present != 0).then(|| present.trailing_zeros())?;
        present &= present - 1;
        Some(page * PAGE_LEN + u64::from(offset))
    })
}

/// The map. Its keys are below `u64::MAX`.
#[derive(Debug)]
pub(crate) struct SequenceMap<T> {
    /// The number of `ring[0]`. All numbers in `pages` are lower.
    base: u64,
    /// Its first element is not a hole.
    ring: BlockDeque<Option<T>>,
    /// The number of holes in `ring`.
    holes: usize,
    pages: BTreeMap<u64, Page<T>>,
    /// The number of entries in `pages`.
    paged: usize,
}

impl<T> Default for SequenceMap<T> {
    fn default() -> Self {
        Self { base: 0, ring: BlockDeque::default(), holes: 0, pages: BTreeMap::new(), paged: 0 }
    }
}

impl<T> SequenceMap<T> {
    pub(crate) fn len(&self) -> usize {
        self.ring.len() - self.holes + self.paged
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.ring.is_empty() && self.paged == 0
    }

    /// The approximate heap memory in bytes, without what the values point to.
    pub(crate) fn memory_bytes(&self) -> usize {
        let pages = self.pages.len() * 2 * size_of::<(u64, Page<T>)>();
        self.ring.capacity() * size_of::<Option<T>>() + self.paged * size_of::<T>() + pages
    }

    /// The index of a number in the ring. It is beyond the end for a number outside of the ring.
    #[inline]
    fn index(&self, number: u64) -> usize {
        usize::try_from(number.wrapping_sub(self.base)).unwrap_or(usize::MAX)
    }

    #[inline]
    pub(crate) fn get(&self, number: u64) -> Option<&T> {
        match self.ring.get(self.index(number)) {
            Some(entry) => entry.as_ref(),
            None if self.paged == 0 => None,
            None => self.get_paged(number),
        }
    }

    #[inline(never)]
    fn get_paged(&self, number: u64) -> Option<&T> {
        let page = self.pages.get(&(number / PAGE_LEN))?;
        let (index, exists) = page.locate(number);
        exists.then(|| &page.values[index])
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, number: u64) -> Option<&mut T> {
        let index = self.index(number);
        if let Some(entry) = self.ring.get_mut(index) {
            return entry.as_mut();
        }
        Self::get_paged_mut(&mut self.pages, number)
    }

    #[inline(never)]
    fn get_paged_mut(pages: &mut BTreeMap<u64, Page<T>>, number: u64) -> Option<&mut T> {
        let page = pages.get_mut(&(number / PAGE_LEN))?;
        let (index, exists) = page.locate(number);
        exists.then(|| &mut page.values[index])
    }

    /// Adds or replaces an entry.
    #[inline]
    pub(crate) fn insert(&mut self, number: u64, value: T) {
        if self.index(number) == self.ring.len() && self.ring.len() < MAX_RING {
            self.ring.push_back(Some(value));
        } else {
            self.insert_elsewhere(number, value);
        }
    }

    #[inline(never)]
    fn insert_elsewhere(&mut self, number: u64, value: T) {
        let index = self.index(number);
        if let Some(entry) = self.ring.get_mut(index) {
            self.holes -= usize::from(entry.replace(value).is_none());
            return;
        }
        if number < self.base {
            let last_paged = self.pages.last_key_value().and_then(|(&page, it)| numbers(page, it.present).last());
            if !self.ring.is_empty() || last_paged.is_some_and(|last| number <= last) {
                return self.insert_paged(number, value);
            }
        } else {
            let end = self.base + self.ring.len() as u64;
            let max_gap = if self.ring.len() > LONG_RING { self.ring.len() as u64 / 8 } else { MAX_GAP };
            let kept = if number - end > max_gap { 0 } else { MAX_RING - PAGE_LEN as usize };
            self.page_out_while(|map| map.ring.len() > kept);
        }
        if self.ring.is_empty() {
            self.base = number;
        }
        while self.index(number) > self.ring.len() {
            self.ring.push_back(None);
            self.holes += 1;
        }
        self.ring.push_back(Some(value));
        self.thin();
    }

    fn insert_paged(&mut self, number: u64, value: T) {
        let page = self.pages.entry(number / PAGE_LEN).or_insert(Page { present: 0, values: VecDeque::new() });
        match page.locate(number) {
            (index, true) => page.values[index] = value,
            (index, false) => {
                page.present |= 1 << (number % PAGE_LEN);
                page.values.insert(index, value);
                self.paged += 1;
            }
        }
    }

    #[inline(always)]
    pub(crate) fn remove(&mut self, number: u64) -> Option<T> {
        if number != self.base {
            return if self.is_empty() { None } else { self.remove_elsewhere(number) };
        }
        let value = self.ring.pop_front()?;
        self.base += 1;
        if self.holes > 0 {
            self.drop_leading_holes();
        }
        value
    }

    #[inline(never)]
    fn remove_elsewhere(&mut self, number: u64) -> Option<T> {
        let index = self.index(number);
        if let Some(entry) = self.ring.get_mut(index) {
            let value = entry.take()?;
            self.holes += 1;
            self.thin();
            return Some(value);
        }
        let page = self.pages.get_mut(&(number / PAGE_LEN))?;
        let (index, true) = page.locate(number) else { return None };
        page.present &= !(1 << (number % PAGE_LEN));
        let value = page.values.remove(index);
        self.paged -= 1;
        if page.present == 0 {
            self.pages.remove(&(number / PAGE_LEN));
        } else if page.values.len() * 4 < page.values.capacity() {
            page.values.shrink_to_fit();
        }
        value
    }

    /// Removes all entries in `first..=last`.
    #[inline]
    pub(crate) fn remove_within(&mut self, first: u64, last: u64) {
        let mut from = first;
        while let Some(number) = self.first_within(from, last) {
            self.remove(number);
            from = number + 1;
        }
    }

    /// The lowest number in `first..=last` that has an entry.
    #[inline]
    pub(crate) fn first_within(&self, first: u64, last: u64) -> Option<u64> {
        if self.paged == 0 && (self.ring.is_empty() || last < self.base) {
            return None;
        }
        self.range(first, last).next().map(|(number, _)| number)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        self.range(0, u64::MAX)
    }

    /// The entries in `first..=last`, in order.
    pub(crate) fn range(&self, first: u64, last: u64) -> impl Iterator<Item = (u64, &T)> {
        let pages = (first < self.base && first <= last).then(|| self.pages.range(first / PAGE_LEN..=last / PAGE_LEN));
        let paged = pages.into_iter().flatten().flat_map(move |(&number, page)| {
            let skipped = if number == first / PAGE_LEN { (1 << (first % PAGE_LEN)) - 1 } else { 0 };
            let values = page.values.range((page.present & skipped).count_ones() as usize..);
            numbers(number, page.present & !skipped).zip(values)
        });
        let clamp = |number: u64| self.index(number.max(self.base)).min(self.ring.len());
        let (start, end) = (clamp(first), clamp(last.saturating_add(1)));
        let ring = (self.base + start as u64..self.base + end as u64).zip(self.ring.iter_from(start));
        let ring = ring.filter_map(|(number, entry)| Some((number, entry.as_ref()?)));
        paged.take_while(move |&(number, _)| number <= last).chain(ring)
    }

    /// Keeps the entries for which `keep` returns true. Visits them in order.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(u64, &T) -> bool) {
        self.pages.retain(|&number, page| {
            let mut numbers = numbers(number, page.present);
            page.values.retain(|value| {
                let number = numbers.next().expect("each value has a bit");
                let is_kept = keep(number, value);
                page.present &= !(u64::from(!is_kept) << (number % PAGE_LEN));
                self.paged -= usize::from(!is_kept);
                is_kept
            });
            if page.present != 0 {
                page.values.shrink_to_fit();
            }
            page.present != 0
        });
        for (number, entry) in (self.base..).zip(self.ring.iter_mut()) {
            self.holes += usize::from(entry.take_if(|value| !keep(number, value)).is_some());
        }
        self.drop_leading_holes();
        self.thin();
    }

    /// Releases the unused capacity of the ring, and the holes of a short ring that consists mostly of holes.
    pub(crate) fn shrink(&mut self) {
        if self.ring.len() <= SHORT_RING {
            self.page_out_while(|map| map.holes > MAX_GAP as usize && map.holes * 2 > map.ring.len());
        }
        self.ring.shrink();
    }

    fn drop_leading_holes(&mut self) {
        while self.holes > 0 && self.ring.get(0).is_some_and(Option::is_none) {
            self.ring.pop_front();
            (self.base, self.holes) = (self.base + 1, self.holes - 1);
        }
    }

    /// Moves the old end of a ring with too many holes to the pages, that of a long ring in steps. An entry moves at most once.
    #[inline]
    fn thin(&mut self) {
        if self.ring.len() > LONG_RING {
            if self.holes * 4 > self.ring.len() {
                let kept = self.ring.len() - THINNING_STEP;
                self.page_out_while(|map| map.ring.len() > kept);
            }
        } else if self.ring.len() > SHORT_RING && self.holes * 4 > self.ring.len() * 3 {
            self.page_out_while(|map| map.ring.len() > SHORT_RING && map.holes * 2 > map.ring.len());
        }
    }

    fn page_out_while(&mut self, goes_on: impl Fn(&Self) -> bool) {
        while goes_on(self)
            && let Some(entry) = self.ring.pop_front()
        {
            match entry {
                Some(value) => self.insert_paged(self.base, value),
                None => self.holes -= 1,
            }
            self.base += 1;
        }
        self.drop_leading_holes();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(40))]

        #[test]
        fn it_agrees_with_a_tree(steps in prop::collection::vec((0u8..200, 0u64..700), 0..3000)) {
            let (mut map, mut tree, mut next) = (SequenceMap::default(), BTreeMap::new(), 1000);
            for (step, (choice, distance)) in steps.into_iter().enumerate() {
                let old = next - distance;
                match choice {
                    0 => {
                        map.retain(|number, _| number % 7 == distance % 7);
                        tree.retain(|number, _| number % 7 == distance % 7);
                    }
                    1..3 => {
                        map.remove_within(old, old + 90);
                        tree.retain(|number, _| !(old..=old + 90).contains(number));
                    }
                    3 => map.shrink(),
                    4..70 => prop_assert_eq!(map.remove(old), tree.remove(&old)),
                    _ => {
                        next += if choice == 70 { distance } else { distance % 7 };
                        let number = if choice > 180 { old } else { next };
                        map.insert(number, step);
                        tree.insert(number, step);
                    }
                }
                prop_assert_eq!((map.get(old), map.len()), (tree.get(&old), tree.len()));
                prop_assert!(map.range(old, old + 70).eq(tree.range(old..=old + 70).map(|(&key, value)| (key, value))));
            }
            prop_assert!(map.iter().eq(tree.iter().map(|(&key, value)| (key, value))));
        }
    }

    #[test]
    fn one_old_entry_does_not_stretch_the_ring() {
        let mut map = SequenceMap::default();
        map.insert(0, 0);
        for number in 1..200_000 {
            map.insert(number, number);
            assert_eq!(map.remove(number), Some(number));
        }
        assert!(map.ring.len() <= SHORT_RING + 1, "{}", map.ring.len());
        assert!(map.iter().eq([(0, &0)]));
    }

    #[test]
    fn a_long_ring_takes_gaps_and_sheds_holes() {
        let numbers = || (0..200_000).chain(210_000..300_000);
        let mut map = SequenceMap::default();
        numbers().for_each(|number| map.insert(number, number));
        assert_eq!(map.paged, 0);
        assert!(numbers().filter(|number| number % 3 > 0).all(|number| map.remove(number) == Some(number)));
        assert!(map.ring.len() <= LONG_RING, "{}", map.ring.len());
        let kept = numbers().filter(|number| number % 3 == 0);
        assert!(map.iter().map(|(number, &value)| (number, value)).eq(kept.map(|number| (number, number))));
    }

    #[test]
    fn the_oldest_entries_of_the_longest_ring_move_to_pages() {
        let (mut map, count) = (SequenceMap::default(), MAX_RING as u64 + 1000);
        (0..count).for_each(|number| map.insert(number, number));
        assert!(map.ring.len() <= MAX_RING);
        assert!((0..count).all(|number| map.remove(number) == Some(number)) && map.is_empty());
    }
}
