//! Turns publisher confirms into receipts, in the order of their frames.

use std::collections::{BTreeSet, VecDeque};

use session::Confirm;

/// The most publishes after the oldest unconfirmed one. It bounds the confirms that are remembered while one queue is slow.
const MAX_UNCONFIRMED: u64 = 65_536;
/// The memory of waiting receipts at which no more frames are read.
const MAX_WAITING_BYTES: usize = 4 << 20;

#[derive(Debug)]
struct Receipt {
    id: Box<str>,
    /// The last publish that precedes the receipt.
    after: u64,
    /// The receipt is that of publish `after` itself, and is dropped if a queue rejects the message.
    is_confirm: bool,
}

impl Receipt {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.id.len()
    }
}

/// The receipts that wait for confirms. A receipt is due when all earlier publishes have an outcome.
#[derive(Debug, Default)]
pub(super) struct Receipts {
    waiting: VecDeque<Receipt>,
    waiting_bytes: usize,
    /// The number of the last publish.
    published: u64,
    /// All publishes up to this number have an outcome.
    settled: u64,
    /// The later publishes that have an outcome.
    settled_early: BTreeSet<u64>,
    /// The highest number that a queue has rejected.
    last_rejected: u64,
}

impl Receipts {
    /// Records a publish, with the `receipt` header of its frame.
    pub(super) fn add_publish(&mut self, number: u64, id: Option<Box<str>>) {
        self.published = number;
        id.into_iter().for_each(|id| self.push(id, true));
    }

    /// Records the receipt of a frame other than SEND.
    pub(super) fn add(&mut self, id: Box<str>) {
        self.push(id, false);
    }

    fn push(&mut self, id: Box<str>, is_confirm: bool) {
        let receipt = Receipt { id, after: self.published, is_confirm };
        self.waiting_bytes += receipt.bytes();
        self.waiting.push_back(receipt);
    }

    pub(super) fn confirm(&mut self, confirm: Confirm) {
        let (Confirm::Ack { tag, multiple } | Confirm::Nack { tag, multiple }) = confirm;
        for number in if multiple { self.settled + 1 } else { tag }..=tag {
            let is_new = if number == self.settled + 1 {
                self.settled = number;
                !self.settled_early.remove(&number)
            } else {
                self.settled_early.insert(number)
            };
            if is_new && matches!(confirm, Confirm::Nack { .. }) {
                self.reject(number);
            }
        }
        while self.settled_early.remove(&(self.settled + 1)) {
            self.settled += 1;
        }
    }

    fn reject(&mut self, number: u64) {
        self.last_rejected = self.last_rejected.max(number);
        let index = self.waiting.partition_point(|receipt| receipt.after < number);
        if self.waiting.get(index).is_some_and(|receipt| receipt.after == number && receipt.is_confirm) {
            self.waiting_bytes -= self.waiting.remove(index).map_or(0, |receipt| receipt.bytes());
        }
    }

    /// Takes the next receipt that is due.
    pub(super) fn next_due(&mut self) -> Option<Box<str>> {
        let receipt = self.waiting.pop_front_if(|receipt| receipt.after <= self.settled)?;
        self.waiting_bytes -= receipt.bytes();
        Some(receipt.id)
    }

    /// The number of the last publish.
    pub(super) fn published(&self) -> u64 {
        self.published
    }

    /// Whether every publish has an outcome.
    pub(super) fn is_settled(&self) -> bool {
        self.settled == self.published
    }

    /// Whether a queue has rejected a publish after this one.
    pub(super) fn has_rejection_after(&self, number: u64) -> bool {
        self.last_rejected > number
    }

    pub(super) fn has_room(&self) -> bool {
        self.published - self.settled < MAX_UNCONFIRMED && self.waiting_bytes < MAX_WAITING_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn due(receipts: &mut Receipts) -> String {
        std::iter::from_fn(|| receipts.next_due()).collect()
    }

    #[test]
    fn receipts_keep_their_order_and_a_rejected_message_has_none() {
        let mut receipts = Receipts::default();
        for (number, id) in (1..).zip(["a", "b", "c", "d"]) {
            receipts.add_publish(number, Some(id.into()));
        }
        receipts.add("e".into());
        receipts.confirm(Confirm::Ack { tag: 3, multiple: false });
        assert_eq!(due(&mut receipts), "");
        receipts.confirm(Confirm::Ack { tag: 1, multiple: false });
        assert_eq!((&*due(&mut receipts), receipts.is_settled()), ("a", false));
        receipts.confirm(Confirm::Nack { tag: 4, multiple: true });
        assert_eq!((&*due(&mut receipts), receipts.is_settled()), ("ce", true));
        assert!(receipts.has_rejection_after(3) && !receipts.has_rejection_after(4));
    }
}
