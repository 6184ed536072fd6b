//! The number and size of a queue's unindexed messages.
//!
//! A chunk records only the total size of its bodies. A new leader therefore has only an estimate for the messages that it finds. It
//! reads them before it applies a limit in bytes, so that no message is dropped because of the estimate.

use std::ops::Range;

use crate::host::{Context, Pause};
use crate::{Admission, ChunkKind, Machine, Sequence};

/// Each unindexed message is counted in exactly one of two pools, according to its number.
#[derive(Clone, Debug, Default)]
pub(crate) struct Unindexed {
    /// The numbers of the messages in `estimated`.
    unmeasured: Range<u64>,
    estimated: Pool,
    measured: Pool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Pool {
    count: u64,
    /// The body bytes. It is zero when `count` is, so no error outlasts the messages.
    bytes: u64,
}

impl Unindexed {
    /// `count` messages below `end`, whose size is about `bytes`.
    pub(crate) fn estimated(end: Sequence, count: u64, bytes: u64) -> Self {
        Self { unmeasured: 0..end.0, estimated: Pool { count, bytes }, measured: Pool::default() }
    }

    /// Counts the sizes of all messages as an estimate. `end` is above their numbers.
    pub(crate) fn mark_estimated(&mut self, end: Sequence) {
        *self = Self::estimated(end, self.count(), self.bytes());
    }

    #[inline]
    pub(crate) fn count(&self) -> u64 {
        self.estimated.count + self.measured.count
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.estimated.bytes.saturating_add(self.measured.bytes)
    }

    /// The body bytes, unless they include an estimate.
    pub(crate) fn measured_bytes(&self) -> Option<u64> {
        (self.estimated.count == 0).then_some(self.measured.bytes)
    }

    /// Whether the size of this message was counted as an estimate.
    pub(crate) fn is_estimated(&self, number: u64) -> bool {
        self.unmeasured.contains(&number)
    }

    #[inline]
    fn pool(&mut self, number: u64) -> &mut Pool {
        if self.is_estimated(number) { &mut self.estimated } else { &mut self.measured }
    }

    /// Adds messages that are in the same pool as `number`.
    #[inline]
    pub(crate) fn add(&mut self, number: u64, count: u64, bytes: u64) {
        let pool = self.pool(number);
        (pool.count, pool.bytes) = (pool.count + count, pool.bytes.saturating_add(bytes));
    }

    /// Subtracts messages that are in the same pool as `number`.
    pub(crate) fn subtract(&mut self, number: u64, count: u64, bytes: u64) {
        let pool = self.pool(number);
        pool.count -= count;
        pool.bytes = if pool.count == 0 { 0 } else { pool.bytes.saturating_sub(bytes) };
    }

    /// The average size in the pool of an unindexed message.
    pub(crate) fn average(&mut self, number: u64) -> u64 {
        let pool = self.pool(number);
        pool.bytes / pool.count
    }

    /// Subtracts the messages `first..=last` without knowing their sizes.
    pub(crate) fn subtract_unread(&mut self, mut first: u64, last: u64) {
        for end in [self.unmeasured.start, self.unmeasured.end, u64::MAX].map(|end| end.min(last + 1)) {
            if first < end {
                let bytes = self.average(first) * (end - first);
                self.subtract(first, end - first, bytes);
                first = end;
            }
        }
    }
}

impl Machine {
    /// Reads the chunk of `wanted`, and gives exact slots to the selected messages in it. It caches no bodies.
    ///
    /// Work without a time slice must use this instead of [`Self::load`], because eviction runs only after the turn.
    pub(crate) fn index_chunk<A: Admission>(
        &mut self,
        wanted: Sequence,
        is_selected: impl Fn(Sequence) -> bool,
        cx: &mut Context<'_, A>,
    ) -> Result<(), Pause> {
        let chunk = self.locations.find(wanted.0).expect("an uncached message has a location");
        for (sequence, loaded) in self.read(&chunk, cx)? {
            if is_selected(sequence) {
                self.index(sequence, &loaded, &chunk);
            }
        }
        Ok(())
    }

    /// Replaces the estimated sizes by exact ones. It reads the chunks whose total does not tell the size.
    pub(crate) fn measure<A: Admission>(&mut self, cx: &mut Context<'_, A>) -> Result<(), Pause> {
        while !self.unindexed.unmeasured.is_empty() {
            cx.spend(1)?;
            let Range { start, end } = self.unindexed.unmeasured;
            let Some(chunk) = self.chunks_from(start).next().filter(|chunk| chunk.first < end) else {
                self.unindexed.unmeasured.start = end;
                break;
            };
            let last = chunk.end() - 1;
            let is_whole = !matches!(chunk.kind, ChunkKind::Run { .. })
                && (start <= chunk.first && last < end)
                && self.ready.normal.within(chunk.first, last).next() == Some((chunk.first, last))
                && self.slots.first_within(chunk.first, last).is_none();
            let (mut count, mut bytes) = (u64::from(chunk.count), u64::from(chunk.body_bytes));
            if !is_whole {
                (count, bytes) = (0, 0);
                for (sequence, loaded) in self.read(&chunk, cx)? {
                    if self.slots.get(sequence.0).is_some() {
                        self.index(sequence, &loaded, &chunk);
                    } else if self.unindexed.is_estimated(sequence.0) {
                        (count, bytes) = (count + 1, bytes + loaded.message.body_len() as u64);
                    }
                }
            }
            self.unindexed.subtract(start, count, bytes);
            self.unindexed.unmeasured.start = chunk.end().min(end);
            self.unindexed.add(start, count, bytes);
        }
        Ok(())
    }
}
