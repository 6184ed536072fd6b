//! The uncommitted entries of a leader. An entry has a Raft index only when it is proposed, so the leader numbers them from 1.

use std::collections::VecDeque;

use cluster::{ProposeError, Proposed};
use durable::BatchId;
use inboxes::Payload;
use queue::{Batch, Journal, QueueId};

use super::Environment;
use super::entry_builder::{EntryBuilder, is_entry_by_itself};

#[derive(Default)]
pub(super) struct Proposals {
    /// The open entry. Its number follows those in `closed`.
    pub(super) entry: EntryBuilder,
    /// The entries that Raft has not accepted yet. Their numbers follow those in `proposed`.
    closed: VecDeque<Payload>,
    /// The log positions of the entries after `last_committed`.
    proposed: VecDeque<Proposed>,
    last_committed: u64,
}

impl Proposals {
    pub(super) fn last_committed(&self) -> u64 {
        self.last_committed
    }

    fn last_closed(&self) -> u64 {
        self.last_committed + (self.proposed.len() + self.closed.len()) as u64
    }

    /// The last entry that is certain to be proposed. No later one has messages yet.
    pub(super) fn last_needed(&self) -> u64 {
        self.last_closed() + u64::from(self.entry.is_needed())
    }

    /// Adds the messages of a batch to an entry, and returns its number.
    pub(super) fn add_messages(&mut self, id: BatchId, batch: &Batch, may_defer: bool, env: &impl Environment) -> u64 {
        // All messages of an entry have the same enqueue time, so restored messages do not share one.
        let is_by_itself = is_entry_by_itself(batch) || batch.restored_time().is_some();
        if is_by_itself || self.entry.is_full() {
            self.close_entry(env);
        }
        self.entry.add(id, batch, may_defer, || batch.restored_time().unwrap_or_else(|| env.entry_time_ms()));
        if is_by_itself { self.close_entry(env) } else { self.last_closed() + 1 }
    }

    /// Adds the changes of the queues. Annotations can fill several entries. All other changes are in the entry that stays open.
    pub(super) fn add_journals(&mut self, mut journals: Vec<(QueueId, Journal)>, env: &impl Environment) {
        for (queue, journal) in journals.iter_mut().filter(|(_, journal)| !journal.annotated.is_empty()) {
            if self.entry.has_too_many_ops() {
                self.close_entry(env);
            }
            let annotations = Journal { annotated: std::mem::take(&mut journal.annotated), ..Journal::default() };
            self.entry.ops(env).journal(*queue, &annotations);
        }
        journals.iter().for_each(|(queue, journal)| self.entry.ops(env).journal(*queue, journal));
    }

    /// Closes the open entry unless it is empty. Returns the number of the last closed entry.
    pub(super) fn close_entry(&mut self, env: &impl Environment) -> u64 {
        self.closed.extend(std::mem::take(&mut self.entry).finish(env));
        self.last_closed()
    }

    pub(super) fn propose(
        &mut self,
        propose: impl FnOnce(&mut VecDeque<Payload>, &mut VecDeque<Proposed>) -> Result<(), ProposeError>,
    ) -> Result<(), ProposeError> {
        if self.closed.is_empty() { Ok(()) } else { propose(&mut self.closed, &mut self.proposed) }
    }

    /// Records a commit. Returns the entry's number if this leader has proposed it.
    pub(super) fn commit(&mut self, position: Proposed) -> Option<u64> {
        self.proposed.pop_front_if(|next| *next == position)?;
        self.last_committed += 1;
        Some(self.last_committed)
    }
}

#[cfg(test)]
mod tests {
    use queue::{AnnotationRules, Annotations, Intervals, Sequence};

    use super::*;
    use crate::test_support::FakeNode;

    #[test]
    fn the_annotations_of_many_queues_are_split_into_bounded_entries() {
        static RULES: AnnotationRules =
            AnnotationRules { merge: |_, new| new.to_vec(), apply: |message, _| message.clone() };
        let annotations = Annotations { bytes: vec![0; 5 << 20].into(), rules: &RULES };
        let annotated = vec![(annotations, Intervals::one(Sequence(0)))];
        let journal = |id| (QueueId(id), Journal { annotated: annotated.clone(), ..Journal::default() });
        let (mut proposals, node) = (Proposals::default(), FakeNode::default());
        proposals.add_journals((0..5).map(journal).collect(), &&node);
        proposals.close_entry(&&node);
        assert_eq!(Vec::from_iter(proposals.closed.iter().map(|entry| entry.ops.len() >> 20)), [10, 10, 5]);
    }
}
