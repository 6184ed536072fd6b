//! Deliveries of a channel that the client has not settled, in the order of their tags.

use std::collections::VecDeque;

use queue::{QueueId, Sequence};

/// An unsettled delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Unacked {
    pub(super) tag: u64,
    pub(super) queue: QueueId,
    pub(super) shard: u32,
    /// The consumer, or the channel's holder for a message that was fetched without one.
    pub(super) consumer: u32,
    pub(super) sequence: Sequence,
    /// The delivery time, in milliseconds since the connection was created.
    pub(super) at_ms: u64,
}

impl Unacked {
    /// Replaces the time of a requeued delivery. The client may still settle it, without effect.
    const RETURNED: u64 = u64::MAX;

    /// Whether the message was requeued after a consumer timeout.
    pub(super) fn is_returned(&self) -> bool {
        self.at_ms == Self::RETURNED
    }
}

/// The table of unsettled deliveries. Its tags increase.
#[derive(Debug, Default)]
pub(super) struct UnackedTable {
    entries: VecDeque<Unacked>,
}

impl UnackedTable {
    #[inline]
    pub(super) fn push(&mut self, entry: Unacked) {
        debug_assert!(self.entries.back().is_none_or(|last| last.tag < entry.tag), "delivery tags increase");
        self.entries.push_back(entry);
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Unacked> {
        self.entries.iter()
    }

    /// Marks a consumer's deliveries as requeued, and returns them.
    pub(super) fn return_all(&mut self, consumer: u32) -> Vec<Unacked> {
        let held = self.entries.iter_mut().filter(|entry| entry.consumer == consumer && !entry.is_returned());
        held.map(|entry| {
            let returned = *entry;
            entry.at_ms = Unacked::RETURNED;
            returned
        })
        .collect()
    }

    /// Restarts the timeout of all deliveries.
    pub(super) fn restart(&mut self, now_ms: u64) {
        self.entries.iter_mut().filter(|entry| !entry.is_returned()).for_each(|entry| entry.at_ms = now_ms);
    }

    /// Takes what an ack, nack or reject of `tag` settles, oldest first, into `taken`. Tag 0 with `multiple` is all.
    /// `false` when the tag is unknown.
    pub(super) fn take(&mut self, tag: u64, multiple: bool, taken: &mut Vec<Unacked>) -> bool {
        if multiple && tag == 0 {
            taken.extend(self.entries.drain(..));
            self.shrink();
            return true;
        }
        // Most acknowledgements arrive in order.
        let found = match self.entries.front() {
            Some(first) if first.tag == tag => Ok(0),
            _ => self.entries.binary_search_by_key(&tag, |entry| entry.tag),
        };
        match (found, multiple) {
            (Ok(0), _) => taken.extend(self.entries.pop_front()),
            (Ok(at), false) => taken.extend(self.entries.remove(at)),
            (Ok(at), true) => taken.extend(self.entries.drain(..=at)),
            (Err(_), _) => return false,
        }
        self.shrink();
        true
    }

    /// Takes all that have tags from `first` to `last`, oldest first.
    pub(super) fn take_range(&mut self, first: u64, last: u64) -> Vec<Unacked> {
        let from = self.entries.partition_point(|entry| entry.tag < first);
        let to = self.entries.partition_point(|entry| entry.tag <= last).max(from);
        let taken = self.entries.drain(from..to).collect();
        self.shrink();
        taken
    }

    /// Removes a consumer's deliveries.
    pub(super) fn forget(&mut self, consumer: u32) {
        self.entries.retain(|entry| entry.consumer != consumer);
        self.shrink();
    }

    /// Reinserts deliveries that were taken.
    pub(super) fn restore(&mut self, taken: Vec<Unacked>) {
        self.entries.extend(taken);
        self.entries.make_contiguous().sort_by_key(|entry| entry.tag);
    }

    /// Frees the memory of a large table when it becomes empty.
    fn shrink(&mut self) {
        const KEEP: usize = 1024;
        if self.entries.is_empty() && self.entries.capacity() > KEEP {
            self.entries.shrink_to(KEEP);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(tags: &[u64]) -> UnackedTable {
        let mut table = UnackedTable::default();
        for &tag in tags {
            table.push(Unacked { tag, queue: QueueId(1), shard: 0, consumer: 0, sequence: Sequence(tag), at_ms: 0 });
        }
        table
    }

    fn take(table: &mut UnackedTable, tag: u64, multiple: bool) -> Option<Vec<u64>> {
        let mut taken = Vec::new();
        table.take(tag, multiple, &mut taken).then(|| taken.iter().map(|entry| entry.tag).collect())
    }

    #[test]
    fn tags_settle_once_alone_or_up_to() {
        let mut table = table(&[1, 3, 4, 7, 9]);
        assert_eq!(take(&mut table, 4, false), Some(vec![4]));
        assert_eq!(take(&mut table, 4, false), None);
        assert_eq!(take(&mut table, 8, true), None, "a tag that was never out is unknown");
        assert_eq!(take(&mut table, 7, true), Some(vec![1, 3, 7]));
        assert_eq!(take(&mut table, 0, false), None);
        assert_eq!(take(&mut table, 0, true), Some(vec![9]));
        assert_eq!(take(&mut table, 0, true), Some(vec![]), "all of nothing is fine");
    }

    #[test]
    fn a_range_takes_only_unsettled_tags() {
        let mut table = table(&[1, 3, 4, 7, 9]);
        let mut tags = |first, last| table.take_range(first, last).iter().map(|entry| entry.tag).collect::<Vec<_>>();
        assert_eq!(tags(2, 4), [3, 4]);
        assert!(tags(2, 6).is_empty());
        assert!(tags(9, 1).is_empty(), "nothing is between these");
        assert_eq!(tags(0, u64::MAX), [1, 7, 9]);
    }

    #[test]
    fn restored_deliveries_keep_their_order() {
        let mut table = table(&[1, 2, 3, 4]);
        let mut taken = Vec::new();
        assert!(table.take(2, false, &mut taken) && table.take(4, false, &mut taken));
        table.restore(taken);
        assert_eq!(table.iter().map(|entry| entry.tag).collect::<Vec<_>>(), [1, 2, 3, 4]);
    }
}
