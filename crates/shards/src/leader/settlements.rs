//! Settlements that the queues have applied and that are not committed. Each settling batch is in exactly one of the lists.

use std::collections::VecDeque;

use durable::BatchId;
use queue::{Journal, QueueId, Shard};

use super::Environment;

#[derive(Default)]
pub(super) struct Settlements {
    /// The changes for the next entry.
    journals: Vec<(QueueId, Journal)>,
    /// Batches that settled a message before its commit, each with the entry after whose commit the settlement can be logged.
    /// Later settling batches queue behind them, because a close relies on its batch for all earlier settlements.
    early: VecDeque<(u64, BatchId)>,
    /// Batches whose settlements go into the next entry.
    unlogged: Vec<BatchId>,
    /// Batches whose settlements are in an entry, by ascending entry number.
    logged: VecDeque<(u64, Vec<BatchId>)>,
    /// Since when settlements or deferred messages have waited for an entry, and when it is due.
    waiting_ms: Option<(u64, u64)>,
    /// The entry must be closed in this turn.
    pub(super) is_urgent: bool,
}

impl Settlements {
    /// Adds a batch. If it has settled uncommitted messages, `after` is the last entry that can contain them.
    pub(super) fn add(&mut self, id: BatchId, is_urgent: bool, after: Option<u64>) {
        if let Some(entry) = after.or(self.early.back().map(|(entry, _)| *entry)) {
            return self.early.push_back((entry, id));
        }
        self.unlogged.push(id);
        self.is_urgent |= is_urgent;
    }

    pub(super) fn collect_journals(&mut self, queues: &mut Shard, env: &impl Environment) {
        queues.take_journals(|queue, journal| {
            self.is_urgent |= journal.is_urgent();
            self.journals.push((queue, journal));
        });
        // The removals of several time slices would otherwise be applied in one turn.
        self.is_urgent |= queues.has_unfinished_work() && !self.journals.is_empty() && !env.is_log_full();
    }

    /// Sets the time at which the next entry is due, if settlements or deferred messages wait for it. `due_ms` derives that time from the
    /// start of the wait.
    pub(super) fn schedule(&mut self, now_ms: u64, has_deferred: bool, due_ms: impl FnOnce(u64) -> u64) {
        let since = self.waiting_ms.map_or(now_ms, |(since, _)| since);
        let is_waiting = has_deferred || !self.unlogged.is_empty() || !self.journals.is_empty();
        self.waiting_ms = is_waiting.then(|| (since, due_ms(since)));
    }

    pub(super) fn due_at_ms(&self) -> Option<u64> {
        self.waiting_ms.map(|(_, due)| due)
    }

    /// Returns the changes for an entry. [`Self::logged`] must follow.
    pub(super) fn take_journals(&mut self) -> Vec<(QueueId, Journal)> {
        (self.waiting_ms, self.is_urgent) = (None, false);
        std::mem::take(&mut self.journals)
    }

    /// Makes the unlogged batches wait for the last closed entry, even if they changed nothing. Returns whether there were any.
    pub(super) fn logged(&mut self, entry: u64) -> bool {
        let has_batches = !self.unlogged.is_empty();
        self.logged.extend(has_batches.then(|| (entry, std::mem::take(&mut self.unlogged))));
        has_batches
    }

    /// An entry is committed, so the settlements of its messages can be logged.
    pub(super) fn committed(&mut self, committed: u64, is_urgent: impl Fn(BatchId) -> bool) {
        while let Some((_, id)) = self.early.pop_front_if(|(entry, _)| *entry <= committed) {
            self.is_urgent |= is_urgent(id);
            self.unlogged.push(id);
        }
    }

    /// Whether [`Self::take_committed`] has a batch to remove.
    pub(super) fn has_committed(&self, committed: u64) -> bool {
        self.logged.front().is_some_and(|(entry, _)| *entry <= committed)
    }

    /// Removes the batches whose settlements are committed.
    pub(super) fn take_committed(&mut self, committed: u64) -> impl Iterator<Item = BatchId> {
        std::iter::from_fn(move || self.logged.pop_front_if(|(entry, _)| *entry <= committed)).flat_map(|(_, ids)| ids)
    }
}
