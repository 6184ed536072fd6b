//! Long work that must be finished before a queue's next delivery. It proceeds in steps, so that it delays only this queue.
//!
//! - A holder has requeued very many messages at once, or has gone.
//! - A new leader indexes the messages that the log lists as requeued or dead-lettered.
//! - A new leader scans the chunks that may have priorities, deadlines or deduplication keys. It keeps no bodies.

use std::collections::VecDeque;

use crate::host::{Context, Pause};
use crate::ready::Ready;
use crate::slot::State;
use crate::{Admission, ConsumerId, Intervals, Machine, Outcome, Sequence};

/// The most messages that one step requeues.
const REQUEUE_STEP: u64 = 256;

#[derive(Debug, Default)]
pub(crate) struct Preparation {
    /// In the order of their ops. Their messages stay in the state `Held` until their step.
    requeues: VecDeque<Requeue>,
    /// The number of messages in `requeues`.
    requeuing: u64,
    /// Messages from this number on may be unindexed although the log lists them as requeued or dead-lettered.
    restore_from: Option<u64>,
    /// Messages from this number on may be in the normal lane although they belong in another, and may lack their keys.
    scan_from: Option<u64>,
}

#[derive(Debug)]
struct Requeue {
    holder: ConsumerId,
    outcome: Outcome,
    /// The remaining messages, as inclusive intervals.
    intervals: VecDeque<(u64, u64)>,
    /// Their number.
    count: u64,
}

impl Machine {
    fn preparation(&mut self) -> &mut Preparation {
        &mut self.need_upkeep().preparation
    }

    #[inline]
    pub(crate) fn is_scanning(&self) -> bool {
        self.upkeep.as_ref().is_some_and(|upkeep| upkeep.preparation.scan_from.is_some())
    }

    /// Whether no work is pending.
    pub(crate) fn is_prepared(&self) -> bool {
        self.upkeep.as_ref().is_none_or(|upkeep| {
            let Preparation { requeues, restore_from, scan_from, .. } = &upkeep.preparation;
            requeues.is_empty() && restore_from.is_none() && scan_from.is_none()
        })
    }

    fn requeues(&self) -> impl Iterator<Item = &Requeue> {
        self.upkeep.iter().flat_map(|upkeep| &upkeep.preparation.requeues)
    }

    /// The number of held messages that are about to be requeued.
    pub(crate) fn requeuing(&self) -> u64 {
        self.upkeep.as_ref().map_or(0, |upkeep| upkeep.preparation.requeuing.min(self.unacked))
    }

    /// The messages that a holder is about to requeue, sorted.
    pub(crate) fn requeuing_of(&self, holder: ConsumerId) -> Intervals {
        let mut all = Intervals::default();
        let intervals = self.requeues().filter(|requeue| requeue.holder == holder).flat_map(|it| &it.intervals);
        intervals.for_each(|&(first, last)| all.push_run(first, last));
        all.sorted()
    }

    pub(crate) fn requeue_later(&mut self, holder: ConsumerId, sequences: &Intervals, outcome: Outcome) {
        let (intervals, count) = (sequences.runs().iter().copied().collect(), sequences.count());
        self.preparation().requeuing += count;
        self.preparation().requeues.push_back(Requeue { holder, outcome, intervals, count });
    }

    pub(crate) fn cancel_requeues(&mut self, holder: ConsumerId) {
        if let Some(upkeep) = &mut self.upkeep {
            let Preparation { requeues, requeuing, .. } = &mut upkeep.preparation;
            requeues.retain(|requeue| requeue.holder != holder);
            *requeuing = requeues.iter().map(|requeue| requeue.count).sum();
        }
    }

    /// Schedules the indexing that a new leader needs.
    pub(crate) fn begin_indexing(&mut self) {
        if self.returns.first_from(0).is_some() {
            self.preparation().restore_from = Some(0);
        }
        if !self.locations.live().is_empty() && self.settings.must_scan(self.locations.marks()) {
            self.preparation().scan_from = Some(0);
        }
    }

    /// Rebuilds the lanes after a change of the order. That happens if a leader learns a queue's settings after its election.
    pub(crate) fn reorder(&mut self) {
        let mut normal = std::mem::replace(&mut self.ready, Ready::new(&self.settings)).normal;
        let indexed = self.slots.iter().filter(|(_, slot)| slot.state == State::Ready);
        let indexed: Intervals = indexed.map(|(number, _)| Sequence(number)).collect();
        indexed.iter().for_each(|sequence| _ = normal.remove(sequence.0));
        (self.ready.normal, self.ready_bytes) = (normal, 0);
        indexed.iter().for_each(|sequence| self.make_ready(sequence));
        self.begin_indexing();
    }

    /// Does the pending work.
    #[inline]
    pub(crate) fn prepare<A: Admission>(&mut self, cx: &mut Context<'_, A>) -> Result<(), Pause> {
        if self.is_prepared() {
            return Ok(());
        }
        self.prepare_states(cx)?;
        self.scan(cx)
    }

    /// Does the pending work that changes the states of messages. It reads nothing from disk.
    pub(crate) fn prepare_states<A: Admission>(&mut self, cx: &mut Context<'_, A>) -> Result<(), Pause> {
        if self.is_prepared() {
            return Ok(());
        }
        while let Some(Requeue { holder, outcome, intervals, count }) = self.preparation().requeues.front_mut() {
            let Some(&(first, last)) = intervals.front() else {
                self.preparation().requeues.pop_front();
                continue;
            };
            let (holder, outcome, length) = (*holder, *outcome, (last - first + 1).min(REQUEUE_STEP));
            cx.spend(length as u32)?;
            (intervals[0].0, *count) = (first + length, *count - length);
            intervals.pop_front_if(|(first, last)| first > last);
            self.preparation().requeuing -= length;
            let step = (first..first + length).map(Sequence).collect();
            let requeued = self.settle_held(holder, &step, outcome);
            self.consumers.credit(holder, requeued);
        }
        while let Some(from) = self.preparation().restore_from {
            cx.spend(1)?;
            let next = self.returns.first_from(from);
            next.and_then(|number| self.ensure_slot(Sequence(number)));
            self.preparation().restore_from = next.map(|number| number + 1);
            if next.is_none() {
                self.need_upkeep().letters.put_retries_first();
            }
        }
        Ok(())
    }

    fn scan<A: Admission>(&mut self, cx: &mut Context<'_, A>) -> Result<(), Pause> {
        /// The chunks that are unpacked together.
        const BATCH: usize = 64;
        while let Some(from) = self.preparation().scan_from {
            let chunks: Vec<_> = self.chunks_from(from).take(BATCH).collect();
            if chunks.is_empty() {
                self.preparation().scan_from = None;
            }
            for chunk in chunks {
                cx.spend(1)?;
                let messages = if self.settings.must_scan(chunk.marks) { self.read(&chunk, cx)? } else { Vec::new() };
                for (sequence, loaded) in messages.into_iter().filter(|(sequence, _)| sequence.0 >= from) {
                    // An expired message can have given its key to a later one, and must still be dead-lettered.
                    let is_duplicate = !self.claim_key(sequence, &loaded.message, loaded.stamp, cx.now)
                        && self.lifetimes().deadline(sequence, loaded.stamp).is_none_or(|deadline| deadline > cx.now);
                    let has_own_lane = self.settings.lane_of(&loaded.stamp) != self.ready.normal_lane();
                    if is_duplicate || has_own_lane || self.slots.get(sequence.0).is_some() {
                        self.index(sequence, &loaded, &chunk);
                    }
                    if is_duplicate && self.slots.get(sequence.0).is_some_and(|slot| slot.state == State::Ready) {
                        self.unlink(sequence);
                        self.discard(sequence);
                    }
                }
                self.preparation().scan_from = Some(chunk.end());
            }
        }
        Ok(())
    }
}
