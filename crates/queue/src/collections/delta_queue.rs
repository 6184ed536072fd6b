//! A FIFO queue of ascending numbers that takes one byte for each small difference.

use std::collections::VecDeque;

/// Marks a byte that is not the last one of its difference.
const CONTINUES: u8 = 0x80;
/// A queue keeps this capacity, so that one that is often empty does not allocate for each number.
const KEPT_BYTES: usize = 16;

/// The queue.
#[derive(Debug, Default)]
pub(crate) struct DeltaQueue {
    first: Option<u64>,
    /// Valid if `first` is set.
    last: u64,
    /// The difference between each further number and its predecessor, in LEB128.
    deltas: VecDeque<u8>,
}

impl DeltaQueue {
    pub(crate) fn first(&self) -> Option<u64> {
        self.first
    }

    /// Appends a number that is greater than all others.
    pub(crate) fn push(&mut self, number: u64) {
        let previous = std::mem::replace(&mut self.last, number);
        if self.first.is_none() {
            self.first = Some(number);
            return;
        }
        let mut delta = number - previous;
        while delta >= CONTINUES.into() {
            self.deltas.push_back(delta as u8 | CONTINUES);
            delta >>= 7;
        }
        self.deltas.push_back(delta as u8);
    }

    /// Removes the first number.
    pub(crate) fn pop(&mut self) {
        let (mut delta, mut shift) = (0, 0);
        while let Some(byte) = self.deltas.pop_front() {
            delta |= u64::from(byte & !CONTINUES) << shift;
            shift += 7;
            if byte < CONTINUES {
                break;
            }
        }
        self.first = self.first.filter(|_| delta > 0).map(|first| first + delta);
        if self.deltas.capacity() > KEPT_BYTES.max(4 * self.deltas.len()) {
            self.deltas.shrink_to(2 * self.deltas.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_leave_in_order_whatever_their_distance() {
        let numbers = [0, 1, 128, 256, 16_640, 1 << 40, u64::MAX - 1];
        let mut queue = DeltaQueue::default();
        for _ in 0..2 {
            numbers.into_iter().for_each(|number| queue.push(number));
            let popped: Vec<u64> = std::iter::from_fn(|| queue.first().inspect(|_| queue.pop())).collect();
            assert_eq!(popped, numbers);
        }
    }
}
