//! A queue with indexed access that never moves its elements to grow. A short one costs the same as a `VecDeque`.

use std::collections::VecDeque;

/// The length of a full block.
const BLOCK_LEN: usize = 4096;

#[derive(Debug)]
pub(super) struct BlockDeque<T> {
    /// The first elements, at most `BLOCK_LEN`. It is empty only if `rest` is.
    front: VecDeque<T>,
    /// The other elements. All blocks but the last are full, and none is empty.
    rest: VecDeque<Vec<T>>,
    len: usize,
}

impl<T> Default for BlockDeque<T> {
    fn default() -> Self {
        Self { front: VecDeque::new(), rest: VecDeque::new(), len: 0 }
    }
}

impl<T> BlockDeque<T> {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn capacity(&self) -> usize {
        self.front.capacity() + self.rest.len() * BLOCK_LEN
    }

    #[inline]
    pub(super) fn get(&self, index: usize) -> Option<&T> {
        let Some(index) = index.checked_sub(self.front.len()) else { return self.front.get(index) };
        self.rest.get(index / BLOCK_LEN)?.get(index % BLOCK_LEN)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, index: usize) -> Option<&mut T> {
        let Some(index) = index.checked_sub(self.front.len()) else { return self.front.get_mut(index) };
        self.rest.get_mut(index / BLOCK_LEN)?.get_mut(index % BLOCK_LEN)
    }

    #[inline]
    pub(super) fn push_back(&mut self, element: T) {
        self.len += 1;
        match self.rest.back_mut() {
            None if self.front.len() < BLOCK_LEN => self.front.push_back(element),
            Some(block) if block.len() < BLOCK_LEN => block.push(element),
            _ => self.push_block(element),
        }
    }

    #[cold]
    fn push_block(&mut self, first: T) {
        let mut block = Vec::with_capacity(BLOCK_LEN);
        block.push(first);
        self.rest.push_back(block);
    }

    #[inline]
    pub(super) fn pop_front(&mut self) -> Option<T> {
        let element = self.front.pop_front()?;
        self.len -= 1;
        if self.front.is_empty() && self.len > 0 {
            self.next_block();
        }
        Some(element)
    }

    #[cold]
    fn next_block(&mut self) {
        self.front = self.rest.pop_front().expect("elements remain").into();
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.front.iter_mut().chain(self.rest.iter_mut().flatten())
    }

    /// The elements from an index on.
    pub(super) fn iter_from(&self, index: usize) -> impl Iterator<Item = &T> {
        let in_rest = index.saturating_sub(self.front.len());
        let mut blocks = self.rest.range((in_rest / BLOCK_LEN).min(self.rest.len())..);
        let first = blocks.next().and_then(|block| block.get(in_rest % BLOCK_LEN..)).unwrap_or_default();
        self.front.range(index.min(self.front.len())..).chain(first).chain(blocks.flatten())
    }

    /// Releases the capacity that a short queue does not use.
    pub(super) fn shrink(&mut self) {
        if self.len * 4 < self.front.capacity() {
            self.front.shrink_to(self.len * 2);
            self.rest.shrink_to_fit();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_agrees_with_a_plain_deque_across_blocks() {
        let (mut blocks, mut plain, mut next) = (BlockDeque::default(), VecDeque::new(), 0);
        for (pushes, pops) in
            [(10, 3), (3 * BLOCK_LEN, BLOCK_LEN), (5, BLOCK_LEN + 9), (BLOCK_LEN, 9 * BLOCK_LEN), (2, 1)]
        {
            for _ in 0..pushes {
                next += 1;
                blocks.push_back(next);
                plain.push_back(next);
            }
            (0..pops).for_each(|_| assert_eq!(blocks.pop_front(), plain.pop_front()));
            blocks.shrink();
            assert_eq!((blocks.len(), blocks.get(usize::MAX)), (plain.len(), None));
            (0..=plain.len()).for_each(|index| assert_eq!(blocks.get_mut(index), plain.get_mut(index)));
            for index in (0..plain.len() + BLOCK_LEN).step_by(BLOCK_LEN / 8 - 1).chain([plain.len()]) {
                assert!(blocks.iter_from(index).eq(plain.iter().skip(index)), "from {index}");
                assert_eq!(blocks.get(index), plain.get(index));
            }
        }
    }
}
