//! An ordered set in blocks. It takes about half the memory of a `BTreeSet` when elements arrive in order, and both of its
//! ends are accessed in constant time.

use std::collections::VecDeque;

/// The largest block. An insertion moves at most half a block.
const BLOCK_LEN: usize = 256;

/// The index of a block, and of an element in it. The index of the element can be the length of the last block.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position(usize, usize);

/// An ordered set.
#[derive(Clone, Debug)]
pub(crate) struct SortedSet<T> {
    /// In ascending order. A block is empty only if it is the only one, which keeps its allocation for reuse.
    blocks: VecDeque<VecDeque<T>>,
    /// The total length of the blocks.
    len: usize,
}

impl<T> Default for SortedSet<T> {
    fn default() -> Self {
        Self { blocks: VecDeque::new(), len: 0 }
    }
}

impl<T: Ord + Copy> SortedSet<T> {
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The approximate heap memory in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.len * size_of::<T>() + self.blocks.len() * size_of::<VecDeque<T>>()
    }

    #[inline]
    pub(crate) fn first(&self) -> Option<T> {
        self.blocks.front()?.front().copied()
    }

    #[inline]
    pub(super) fn first_mut(&mut self) -> Option<&mut T> {
        self.blocks.front_mut()?.front_mut()
    }

    #[inline]
    pub(super) fn last(&self) -> Option<T> {
        self.blocks.back()?.back().copied()
    }

    #[inline]
    pub(super) fn last_mut(&mut self) -> Option<&mut T> {
        self.blocks.back_mut()?.back_mut()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = T> + '_ {
        self.blocks.iter().flatten().copied()
    }

    /// The first element that is not less than `bound`.
    pub(crate) fn first_from(&self, bound: T) -> Option<T> {
        self.get(self.partition_point(|element| *element < bound))
    }

    /// Adds an element that is not in the set.
    pub(crate) fn insert(&mut self, element: T) {
        if self.last().is_none_or(|last| last < element) {
            return self.push(element);
        }
        let position = self.partition_point(|other| *other < element);
        debug_assert!(self.get(position) != Some(element), "an element is inserted once");
        self.insert_at(position, element);
    }

    /// Returns whether the element was in the set.
    pub(crate) fn remove(&mut self, element: T) -> bool {
        let is_first = self.first() == Some(element);
        let position = if is_first { Position(0, 0) } else { self.partition_point(|other| *other < element) };
        let is_found = self.get(position) == Some(element);
        if is_found {
            self.remove_at(position);
        }
        is_found
    }

    /// Adds an element that is greater than all others.
    #[inline]
    pub(super) fn push(&mut self, element: T) {
        self.len += 1;
        match self.blocks.back_mut() {
            Some(block) if block.len() < BLOCK_LEN => block.push_back(element),
            _ => self.blocks.push_back(VecDeque::from([element])),
        }
    }

    #[inline]
    pub(super) fn pop_first(&mut self) {
        self.remove_at(Position(0, 0));
    }

    /// The position of the first element for which `precedes` is false.
    pub(super) fn partition_point(&self, precedes: impl Fn(&T) -> bool) -> Position {
        let block = self.blocks.partition_point(|block| block.back().is_some_and(&precedes));
        let block = block.min(self.blocks.len().saturating_sub(1));
        Position(block, self.blocks.get(block).map_or(0, |block| block.partition_point(precedes)))
    }

    pub(super) fn get(&self, Position(block, index): Position) -> Option<T> {
        self.blocks.get(block)?.get(index).copied()
    }

    /// Replaces an element by one that has the same place in the order.
    pub(super) fn set(&mut self, Position(block, index): Position, element: T) {
        self.blocks[block][index] = element;
    }

    pub(super) fn iter_at(&self, Position(block, index): Position) -> impl Iterator<Item = T> + '_ {
        let first = self.blocks.get(block).into_iter().flat_map(move |block| block.range(index..));
        first.chain(self.blocks.range((block + 1).min(self.blocks.len())..).flatten()).copied()
    }

    /// Inserts an element in front of an existing one.
    fn insert_at(&mut self, Position(mut block, mut index): Position, element: T) {
        if self.blocks[block].len() == BLOCK_LEN {
            let upper = self.blocks[block].split_off(BLOCK_LEN / 2);
            self.blocks[block].shrink_to_fit();
            self.blocks.insert(block + 1, upper);
            if index > BLOCK_LEN / 2 {
                (block, index) = (block + 1, index - BLOCK_LEN / 2);
            }
        }
        let block = &mut self.blocks[block];
        if block.len() == block.capacity() {
            // Doubling would leave the blocks half empty under random insertions.
            block.reserve_exact(block.len() / 8 + 1);
        }
        block.insert(index, element);
        self.len += 1;
    }

    #[inline]
    pub(super) fn remove_at(&mut self, Position(block, index): Position) {
        const SMALL_CAPACITY: usize = 16;
        let is_only_block = self.blocks.len() == 1;
        let elements = &mut self.blocks[block];
        if index == 0 {
            elements.pop_front();
        } else {
            elements.remove(index);
        }
        self.len -= 1;
        if elements.is_empty() && !is_only_block {
            self.blocks.remove(block);
            if self.blocks.len() * 4 < self.blocks.capacity() {
                self.blocks.shrink_to(self.blocks.len() * 2);
            }
        } else if elements.capacity() > SMALL_CAPACITY && elements.len() * 4 < elements.capacity() {
            elements.shrink_to(elements.len() * 2);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(20))]

        #[test]
        fn it_agrees_with_a_tree(steps in prop::collection::vec((prop::bool::weighted(0.7), 0u32..1500), 0..4000)) {
            let (mut set, mut tree) = (SortedSet::default(), BTreeSet::new());
            for (is_insert, element) in steps {
                if !is_insert {
                    prop_assert_eq!(set.remove(element), tree.remove(&element));
                } else if tree.insert(element) {
                    set.insert(element);
                }
                prop_assert_eq!(set.first_from(element), tree.range(element..).next().copied());
            }
            prop_assert!(set.iter().eq(tree.iter().copied()));
            for element in tree {
                prop_assert_eq!(set.first(), Some(element));
                prop_assert!(set.remove(element));
            }
            prop_assert!(set.len() == 0 && set.first().is_none());
        }
    }
}
