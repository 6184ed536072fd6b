//! The deliveries of a channel that the client has not settled, in the order of their tags.
//!
//! A consumer without a prefetch can hold millions of deliveries and settle them in any order. An entry therefore takes 16 bytes, and
//! the entries are stored in small blocks, so that a removal moves few of them.

use std::collections::VecDeque;

use inboxes::ShardSlot;
use queue::{QueueId, Sequence};
use rustc_hash::FxHashMap;

/// The entries of a full block. They take 8 KiB, which is cheap to shift and makes the block's header negligible.
const BLOCK_ENTRIES: usize = 512;
/// Unused sources are removed only from a table that has at least this many.
const MIN_SOURCES_TO_SWEEP: usize = 16;

/// An unsettled delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Unacked {
    pub(super) tag: u64,
    pub(super) queue: QueueId,
    pub(super) shard: ShardSlot,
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

/// A consumer and its queue, which all their deliveries share.
#[derive(Clone, Copy, Debug)]
pub(super) struct Source {
    pub(super) queue: QueueId,
    pub(super) shard: ShardSlot,
    pub(super) consumer: u32,
    /// The number of entries that refer to it.
    pub(super) deliveries: usize,
}

#[derive(Debug, Default)]
struct Sources {
    slots: Vec<Source>,
    /// The slots that are not in `index`.
    free: Vec<u32>,
    index: FxHashMap<(u32, QueueId), u32>,
    /// The slot that was last acquired. It is not free.
    last: usize,
    /// The size of `index` at which the sources without deliveries are removed.
    sweep_at: usize,
}

impl Sources {
    /// Counts a delivery, and returns the slot of its source.
    #[inline]
    fn acquire(&mut self, delivery: &Unacked) -> u32 {
        let is_same = |last: &Source| (last.consumer, last.queue) == (delivery.consumer, delivery.queue);
        if !self.slots.get(self.last).is_some_and(is_same) {
            self.last = self.find_or_add(delivery) as usize;
        }
        self.slots[self.last].deliveries += 1;
        u32::try_from(self.last).expect("slots have 32 bits")
    }

    #[inline(never)]
    fn find_or_add(&mut self, &Unacked { queue, shard, consumer, .. }: &Unacked) -> u32 {
        if let Some(&slot) = self.index.get(&(consumer, queue)) {
            return slot;
        }
        if self.index.len() >= self.sweep_at.max(MIN_SOURCES_TO_SWEEP) {
            let unused = self.index.extract_if(|_, slot| self.slots[*slot as usize].deliveries == 0);
            self.free.extend(unused.map(|(_, slot)| slot));
            self.sweep_at = (2 * self.index.len()).max(self.slots.len());
        }
        let source = Source { queue, shard, consumer, deliveries: 0 };
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(source);
            u32::try_from(self.slots.len() - 1).expect("the source count fits 32 bits")
        });
        self.slots[slot as usize] = source;
        self.index.insert((consumer, queue), slot);
        slot
    }
}

/// A delivery, relative to its block.
#[derive(Clone, Copy, Debug)]
struct Entry {
    sequence: Sequence,
    source: u32,
    tag_offset: u16,
    /// Milliseconds, or [`Entry::RETURNED`].
    time_offset: u16,
}

impl Entry {
    const RETURNED: u16 = u16::MAX;
}

#[derive(Debug)]
struct Block {
    /// No entry has a lower tag, and all entries of earlier blocks do.
    base_tag: u64,
    base_ms: u64,
    /// In the order of their tags.
    entries: VecDeque<Entry>,
}

impl Block {
    fn new(first: &Unacked) -> Self {
        Self {
            base_tag: first.tag,
            base_ms: if first.is_returned() { 0 } else { first.at_ms },
            entries: VecDeque::new(),
        }
    }

    /// Whether the block has room for a delivery after its last one, and can represent its tag and time.
    #[inline]
    fn can_append(&self, delivery: &Unacked) -> bool {
        self.entries.len() < BLOCK_ENTRIES
            && delivery.tag - self.base_tag <= u16::MAX.into()
            && delivery.at_ms.saturating_sub(self.base_ms) < Entry::RETURNED.into()
    }

    #[inline]
    fn pack(&self, delivery: &Unacked, source: u32) -> Entry {
        let tag_offset = u16::try_from(delivery.tag - self.base_tag).expect("the block covers the tag");
        let elapsed = u16::try_from(delivery.at_ms.saturating_sub(self.base_ms)).unwrap_or(u16::MAX);
        let time_offset = if delivery.is_returned() { Entry::RETURNED } else { elapsed.min(Entry::RETURNED - 1) };
        Entry { sequence: delivery.sequence, source, tag_offset, time_offset }
    }

    #[inline]
    fn unpack(&self, entry: &Entry, sources: &Sources) -> Unacked {
        let Source { queue, shard, consumer, .. } = sources.slots[entry.source as usize];
        let at_ms = match entry.time_offset {
            Entry::RETURNED => Unacked::RETURNED,
            offset => self.base_ms + u64::from(offset),
        };
        Unacked { tag: self.tag_of(entry), queue, shard, consumer, sequence: entry.sequence, at_ms }
    }

    #[inline]
    fn tag_of(&self, entry: &Entry) -> u64 {
        self.base_tag + u64::from(entry.tag_offset)
    }

    /// The position of the first entry with at least this tag.
    #[inline]
    fn position(&self, tag: u64) -> usize {
        // Most acknowledgements arrive in order.
        if self.entries.front().is_none_or(|first| self.tag_of(first) >= tag) {
            return 0;
        }
        self.entries.partition_point(|entry| self.tag_of(entry) < tag)
    }
}

/// The tags of each consumer. It is built on demand, so that deliveries and settlements do not pay for it.
#[derive(Debug, Default)]
struct ConsumerIndex {
    /// Ascending tags, some of which may have been settled since.
    tags: FxHashMap<u32, Vec<u64>>,
    /// The number of tags that were ever added.
    added: usize,
    /// All unsettled deliveries with a lower tag are in `tags`.
    end: u64,
}

/// The table of unsettled deliveries.
#[derive(Debug, Default)]
pub(super) struct UnackedTable {
    /// In the order of their tags. Only the last one can be empty.
    blocks: VecDeque<Block>,
    /// The number of entries in all blocks.
    len: usize,
    sources: Sources,
    by_consumer: Option<Box<ConsumerIndex>>,
}

impl UnackedTable {
    /// Adds a delivery whose tag is higher than all earlier ones.
    #[inline(always)]
    pub(super) fn push(&mut self, delivery: Unacked) {
        let source = self.sources.acquire(&delivery);
        let last = match self.blocks.back_mut() {
            Some(last) if last.entries.is_empty() => {
                (last.base_tag, last.base_ms) = (delivery.tag, delivery.at_ms);
                last
            }
            Some(last) if last.can_append(&delivery) => last,
            _ => self.blocks.push_back_mut(Block::new(&delivery)),
        };
        last.entries.push_back(last.pack(&delivery, source));
        self.len += 1;
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Unacked> {
        self.blocks.iter().flat_map(|block| block.entries.iter().map(|entry| block.unpack(entry, &self.sources)))
    }

    /// The consumers and queues that have unsettled deliveries.
    pub(super) fn sources(&self) -> impl Iterator<Item = &Source> {
        self.sources.slots.iter().filter(|source| source.deliveries > 0)
    }

    /// The block that has or would have this tag. It is the first block if the tag precedes all of them.
    #[inline]
    fn block_of(&self, tag: u64) -> usize {
        if self.blocks.get(1).is_none_or(|second| tag < second.base_tag) {
            return 0;
        }
        self.blocks.partition_point(|block| block.base_tag <= tag) - 1
    }

    /// The block of an unsettled delivery, and its position there.
    #[inline]
    fn find(&self, tag: u64) -> Option<(usize, usize)> {
        let index = self.block_of(tag);
        let block = self.blocks.get(index)?;
        let position = block.position(tag);
        (block.tag_of(block.entries.get(position)?) == tag).then_some((index, position))
    }

    #[inline]
    pub(super) fn contains(&self, tag: u64) -> bool {
        self.find(tag).is_some()
    }

    /// Removes a delivery. Returns `None` if its tag is unknown.
    #[inline]
    pub(super) fn take(&mut self, tag: u64) -> Option<Unacked> {
        let (index, position) = self.find(tag)?;
        let block = &mut self.blocks[index];
        let entry = if position == 0 { block.entries.pop_front() } else { block.entries.remove(position) }?;
        let delivery = block.unpack(&entry, &self.sources);
        self.sources.slots[entry.source as usize].deliveries -= 1;
        self.removed(index, 1);
        Some(delivery)
    }

    /// Removes the oldest deliveries with tags from `first` to `last`, at most one block of them. Returns `None` if none is left.
    pub(super) fn take_some(&mut self, first: u64, last: u64) -> Option<Vec<Unacked>> {
        let start = self.block_of(first);
        for index in start..self.blocks.len().min(start + 2) {
            let block = &mut self.blocks[index];
            let from = block.position(first);
            let end = block.entries.partition_point(|entry| block.tag_of(entry) <= last);
            if from < end {
                let mut taken = Vec::with_capacity(end - from);
                block.entries.range(from..end).for_each(|entry| {
                    taken.push(block.unpack(entry, &self.sources));
                    self.sources.slots[entry.source as usize].deliveries -= 1;
                });
                block.entries.drain(from..end);
                self.removed(index, taken.len());
                return Some(taken);
            }
        }
        None
    }

    /// Frees the memory that `count` entries of a block no longer need.
    #[inline]
    fn removed(&mut self, index: usize, count: usize) {
        self.len -= count;
        self.by_consumer.take_if(|it| it.added > 2 * self.len);
        if index + 1 == self.blocks.len() {
            return;
        }
        let entries = &mut self.blocks[index].entries;
        if entries.is_empty() {
            self.blocks.remove(index);
            if self.blocks.len() < self.blocks.capacity() / 8 {
                self.blocks.shrink_to(2 * self.blocks.len());
            }
        } else if index > 0 && entries.len() < entries.capacity() / 4 {
            entries.shrink_to_fit();
        }
    }

    /// The tags of a consumer's deliveries. Some of them may have been settled.
    fn tags_of(&mut self, consumer: u32) -> &mut Vec<u64> {
        let start = self.block_of(self.by_consumer.as_ref().map_or(0, |index| index.end));
        let index = self.by_consumer.get_or_insert_default();
        for block in self.blocks.range(start..) {
            for entry in block.entries.range(block.position(index.end)..) {
                let delivery = block.unpack(entry, &self.sources);
                index.tags.entry(delivery.consumer).or_default().push(delivery.tag);
                (index.added, index.end) = (index.added + 1, delivery.tag + 1);
            }
        }
        index.tags.entry(consumer).or_default()
    }

    /// Marks a consumer's deliveries as requeued, and returns those that were not marked before.
    pub(super) fn return_all(&mut self, consumer: u32) -> Vec<Unacked> {
        let mut returned = Vec::new();
        for tag in self.tags_of(consumer).clone() {
            let Some((index, position)) = self.find(tag) else { continue };
            let block = &mut self.blocks[index];
            returned.extend(Some(block.unpack(&block.entries[position], &self.sources)).filter(|it| !it.is_returned()));
            block.entries[position].time_offset = Entry::RETURNED;
        }
        returned
    }

    /// Removes a consumer's deliveries, and returns them lazily, oldest first. The caller must exhaust the iterator.
    pub(super) fn take_all(&mut self, consumer: u32) -> impl Iterator<Item = Unacked> {
        let tags = std::mem::take(self.tags_of(consumer));
        if let Some(index) = &mut self.by_consumer {
            index.tags.remove(&consumer);
        }
        tags.into_iter().filter_map(|tag| self.take(tag))
    }

    /// Restarts the timeout of all deliveries.
    pub(super) fn restart(&mut self, now_ms: u64) {
        for block in &mut self.blocks {
            block.base_ms = now_ms;
            block.entries.iter_mut().filter(|it| it.time_offset != Entry::RETURNED).for_each(|it| it.time_offset = 0);
        }
    }

    /// Reinserts deliveries that were taken.
    pub(super) fn restore(&mut self, mut taken: Vec<Unacked>) {
        self.by_consumer = None;
        self.blocks.pop_back_if(|last| last.entries.is_empty());
        taken.sort_unstable_by_key(|delivery| delivery.tag);
        for delivery in taken {
            let mut index = self.block_of(delivery.tag);
            match self.blocks.get(index).filter(|block| block.base_tag <= delivery.tag) {
                Some(block) if block.position(delivery.tag) < block.entries.len() || block.can_append(&delivery) => {}
                preceding => {
                    index += usize::from(preceding.is_some());
                    self.blocks.insert(index, Block::new(&delivery));
                }
            }
            let block = &mut self.blocks[index];
            let entry = block.pack(&delivery, self.sources.acquire(&delivery));
            block.entries.insert(block.position(delivery.tag), entry);
            self.len += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn delivery(tag: u64, consumer: u32, at_ms: u64) -> Unacked {
        Unacked {
            tag,
            queue: QueueId(consumer.into()),
            shard: ShardSlot::from_index(consumer as usize % 3),
            consumer,
            sequence: Sequence(!tag),
            at_ms,
        }
    }

    fn take_range(table: &mut UnackedTable, first: u64, last: u64) -> Vec<Unacked> {
        std::iter::from_fn(|| table.take_some(first, last)).flatten().collect()
    }

    #[test]
    fn the_table_behaves_like_a_map() {
        let mut state = 1u64;
        let mut below = |end: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % end
        };
        let (mut table, mut model) = (UnackedTable::default(), BTreeMap::new());
        let (mut next_tag, mut now_ms, mut uncommitted) = (1, 0, Vec::new());
        for step in 0..6000 {
            let consumer = u32::try_from(step / 100 + below(5)).expect("it is small");
            let tag = model.range(below(next_tag)..).next().map_or(next_tag, |(tag, _)| *tag) + below(2);
            match below(20) {
                0..4 => {
                    for _ in 0..below(300) {
                        table.push(delivery(next_tag, consumer, now_ms));
                        model.insert(next_tag, delivery(next_tag, consumer, now_ms));
                        (next_tag, now_ms) = (next_tag + 1 + below(2), now_ms + below(3));
                    }
                }
                4 => (next_tag, now_ms) = (next_tag + below(2) * 40_000, now_ms + below(2) * 40_000),
                5..8 => {
                    let last = tag + below(3000);
                    let taken = take_range(&mut table, tag, last);
                    assert!(taken.iter().copied().eq(model.extract_if(tag..=last, |_, _| true).map(|(_, it)| it)));
                    uncommitted.extend(taken);
                }
                8 => uncommitted.clear(),
                9 => {
                    model.extend(uncommitted.iter().map(|it: &Unacked| (it.tag, *it)));
                    table.restore(std::mem::take(&mut uncommitted));
                }
                10 => {
                    let expected = model.extract_if(.., |_, it| it.consumer == consumer).map(|(_, it)| it);
                    assert!(table.take_all(consumer).eq(expected));
                }
                11 => {
                    let held = model.values_mut().filter(|it| it.consumer == consumer && !it.is_returned());
                    let expected = held.map(|it| std::mem::replace(it, Unacked { at_ms: Unacked::RETURNED, ..*it }));
                    assert_eq!(table.return_all(consumer), expected.collect::<Vec<_>>());
                }
                _ => assert_eq!((table.contains(tag), table.take(tag)), (model.contains_key(&tag), model.remove(&tag))),
            }
            assert_eq!(table.len(), model.len());
            assert_eq!(table.sources().map(|source| source.deliveries).sum::<usize>(), model.len());
        }
        assert!(table.iter().eq(model.values().copied()));
        table.restart(now_ms);
        assert!(table.iter().all(|it| it.at_ms == now_ms || model[&it.tag].is_returned()));
        assert!(take_range(&mut table, 9, 1).is_empty());
        assert_eq!(take_range(&mut table, 0, u64::MAX).len(), model.len());
    }

    #[test]
    fn a_delivery_takes_less_than_17_bytes() {
        const COUNT: usize = 300_000;
        let mut table = UnackedTable::default();
        (0..100).cycle().zip(1..).take(COUNT).for_each(|(consumer, tag)| table.push(delivery(tag, consumer, tag)));
        let entries: usize = table.blocks.iter().map(|block| block.entries.capacity()).sum();
        assert!(entries * size_of::<Entry>() + table.blocks.capacity() * size_of::<Block>() < 17 * COUNT);
    }

    /// Shifting the whole table for each of them would take hours.
    #[test]
    fn deliveries_are_settled_out_of_order_in_linear_time() {
        const COUNT: u64 = 1 << 20;
        let mut table = UnackedTable::default();
        (0..COUNT).for_each(|tag| table.push(delivery(tag, 1, 0)));
        (0..COUNT).for_each(|step| assert!(table.take(step * 648_047 % COUNT).is_some()));
        assert_eq!((table.len(), table.blocks.len()), (0, 1));
    }

    /// A scan per consumer would take hours.
    #[test]
    fn consumers_leave_in_linear_time() {
        const CONSUMERS: u32 = 100_000;
        let mut table = UnackedTable::default();
        (1..=300_000).zip((0..CONSUMERS).cycle()).for_each(|(tag, consumer)| table.push(delivery(tag, consumer, 0)));
        (0..CONSUMERS).for_each(|consumer| assert_eq!(table.take_all(consumer).count(), 3));
        assert!(table.blocks.len() == 1 && table.by_consumer.is_none());
    }

    #[test]
    fn consumers_that_have_settled_everything_are_forgotten() {
        let mut table = UnackedTable::default();
        for consumer in 1..1000 {
            table.push(delivery(consumer.into(), consumer, 0));
            assert!(table.take(consumer.into()).is_some());
        }
        assert!(table.sources.slots.len() <= MIN_SOURCES_TO_SWEEP);
    }
}
