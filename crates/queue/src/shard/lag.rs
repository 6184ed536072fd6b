//! Detects queues whose TTL or length limit removes messages more slowly than publishers add them.
//!
//! Removals have a time slice, and enqueues have none. The shard's task therefore delays the completion of a batch while one of its
//! target queues *lags*. Only a lack of CPU time causes a lag, so it ends without the help of a client or of another queue.

use rustc_hash::FxHashMap;

use super::Shard;
use super::service::OP_ALLOWANCE;
use crate::expiry::TOLERATED_EXCESS;
use crate::{Machine, QueueId};

/// This many lagging queues may work beyond the time slice in each turn, so that their publishers do not wait for the long work of
/// all other queues.
const EXTENSIONS_PER_TURN: u32 = 4;

#[derive(Debug, Default)]
pub(super) struct Lag {
    /// The queues with a limit whose last service ran out of time. Each has its lowest length since it last finished its work.
    lowest_lengths: FxHashMap<QueueId, u64>,
    /// The extensions that were granted in this turn.
    extensions: u32,
    /// A queue has left `lowest_lengths` in this turn, so a batch may be able to complete.
    pub(super) has_caught_up: bool,
}

impl Lag {
    pub(super) fn begin_turn(&mut self) {
        (self.extensions, self.has_caught_up) = (0, false);
    }

    /// Records the result of serving a queue. A scan removes nothing, so publishers do not wait for it.
    #[inline]
    pub(super) fn update(&mut self, machine: &Machine, is_out_of_time: bool) {
        if is_out_of_time && machine.has_removal_rule() && machine.is_prepared() && !machine.is_indexing_groups() {
            let lowest = self.lowest_lengths.entry(machine.id).or_insert(u64::MAX);
            *lowest = machine.ready.len().min(*lowest);
        } else {
            self.remove(machine.id);
        }
    }

    #[inline]
    pub(super) fn remove(&mut self, queue: QueueId) {
        self.has_caught_up |= !self.lowest_lengths.is_empty() && self.lowest_lengths.remove(&queue).is_some();
    }

    #[inline]
    fn contains(&self, machine: &Machine) -> bool {
        self.lowest_lengths.get(&machine.id).is_some_and(|lowest| machine.ready.len() > lowest + TOLERATED_EXCESS)
    }

    /// The work that a queue may do after the time slice has ended.
    #[inline]
    pub(super) fn allowance(&mut self, machine: &Machine) -> u32 {
        if !self.contains(machine) || self.extensions == EXTENSIONS_PER_TURN {
            return 0;
        }
        self.extensions += 1;
        OP_ALLOWANCE
    }
}

impl Shard {
    /// `false` means that no queue [lags](Self::lags).
    #[inline]
    #[must_use]
    pub fn may_lag(&self) -> bool {
        !self.lag.lowest_lengths.is_empty()
    }

    /// Whether a queue has grown while its removals were behind. [`Shard::next_timer`] asks for turns until one after that has ended.
    #[must_use]
    pub fn lags(&self, queue: QueueId) -> bool {
        self.queue(queue).is_some_and(|machine| self.lag.contains(machine))
    }
}
