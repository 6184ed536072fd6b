//! A compact set of message sequences.

use std::collections::{BTreeMap, VecDeque};

use queue::Sequence;

/// A page covers this many low bits. A removal shifts at most 16 KiB, and a page still amortizes its header if the set has only every
/// thousandth sequence, as for one of many competing consumers.
const PAGE_BITS: u32 = 14;

/// A set that takes two to four bytes per member in large pages.
#[derive(Clone, Debug, Default)]
pub(crate) struct SequenceSet {
    /// The ascending low bits of the members, by their high bits. No page is empty.
    pages: BTreeMap<u64, VecDeque<u16>>,
}

fn split(Sequence(sequence): Sequence) -> (u64, u16) {
    (sequence >> PAGE_BITS, u16::try_from(sequence & ((1 << PAGE_BITS) - 1)).expect("the low bits fit 16 bits"))
}

impl SequenceSet {
    pub(crate) fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.pages.clear();
    }

    #[inline]
    pub(crate) fn insert(&mut self, sequence: Sequence) {
        let (high, low) = split(sequence);
        let page = self.pages.entry(high).or_default();
        if page.back().is_none_or(|&last| last < low) {
            page.push_back(low);
        } else if let Err(position) = page.binary_search(&low) {
            page.insert(position, low);
        }
    }

    #[inline]
    pub(crate) fn remove(&mut self, sequence: Sequence) {
        let (high, low) = split(sequence);
        let Some(page) = self.pages.get_mut(&high) else { return };
        if page.front() == Some(&low) {
            page.pop_front();
        } else if let Ok(position) = page.binary_search(&low) {
            page.remove(position);
        }
        if page.is_empty() {
            self.pages.remove(&high);
        } else if page.len() < page.capacity() / 8 {
            page.shrink_to_fit();
        }
    }

    /// The members in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Sequence> {
        self.pages
            .iter()
            .flat_map(|(high, page)| page.iter().map(move |&low| Sequence(high << PAGE_BITS | u64::from(low))))
    }
}

impl Extend<Sequence> for SequenceSet {
    fn extend<I: IntoIterator<Item = Sequence>>(&mut self, sequences: I) {
        sequences.into_iter().for_each(|sequence| self.insert(sequence));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn it_behaves_like_a_sorted_set() {
        let (mut set, mut model) = (SequenceSet::default(), BTreeSet::new());
        for step in 0..50_000u64 {
            let sequence = (step * step % 4099 * 17).wrapping_sub(100);
            if step % 3 == 0 {
                set.remove(Sequence(sequence));
                model.remove(&sequence);
            } else {
                set.insert(Sequence(sequence));
                model.insert(sequence);
            }
        }
        assert!(set.iter().map(|sequence| sequence.0).eq(model.iter().copied()));
        model.into_iter().for_each(|sequence| set.remove(Sequence(sequence)));
        assert!(set.is_empty());
    }
}
