//! Postpones a `basic.get` from another node while the earlier replies to that node wait for the inter-node connection.
//!
//! The later batches of its connection wait too, to keep their order. Other connections are served meanwhile.

use std::collections::VecDeque;

use cluster::MemberId;
use queue::Op;
use rustc_hash::FxHashMap;

use super::forwarded::AcceptedBatch;

#[derive(Debug, Default)]
pub(super) struct PostponedGets {
    /// The accepted batches with their nodes, oldest first. The connections' own limits on unfinished batches bound their size.
    batches: VecDeque<(MemberId, AcceptedBatch)>,
    /// The number of those batches by connection. No count is zero.
    counts: FxHashMap<u64, usize>,
}

fn is_get(op: &Op) -> bool {
    matches!(op, Op::Get { .. })
}

impl PostponedGets {
    /// The ops of all postponed batches.
    pub(super) fn ops(&self) -> impl Iterator<Item = &Op> {
        self.batches.iter().flat_map(|(_, accepted)| &accepted.batch.ops)
    }

    /// Returns the batch unless it has to wait. `has_room` says whether the node's backlog of replies has room.
    #[inline]
    pub(super) fn admit(&mut self, node: MemberId, accepted: AcceptedBatch, has_room: bool) -> Option<AcceptedBatch> {
        let is_behind_others = || self.batches.iter().any(|(other, _)| *other == node);
        if !self.counts.contains_key(&accepted.batch.connection)
            && (!accepted.batch.ops.iter().any(is_get) || (has_room && !is_behind_others()))
        {
            return Some(accepted);
        }
        *self.counts.entry(accepted.batch.connection).or_default() += 1;
        self.batches.push_back((node, accepted));
        None
    }

    /// Removes the oldest batch of a node whose backlog of replies has room.
    #[inline]
    pub(super) fn next(&mut self, mut has_room: impl FnMut(MemberId) -> bool) -> Option<AcceptedBatch> {
        let at = self.batches.iter().position(|(node, _)| has_room(*node))?;
        self.remove(at)
    }

    /// Removes the oldest batch of a session that ends, or of one of its connections. The result has no `basic.get`, because its reply
    /// could not arrive. A forwarder repeats unanswered requests in its next session.
    pub(super) fn next_abandoned(&mut self, node: MemberId, connection: Option<u64>) -> Option<AcceptedBatch> {
        let is_selected = |accepted: &AcceptedBatch| connection.is_none_or(|id| id == accepted.batch.connection);
        let at = self.batches.iter().position(|(other, accepted)| *other == node && is_selected(accepted))?;
        let mut accepted = self.remove(at)?;
        accepted.batch.ops.retain(|op| !is_get(op));
        Some(accepted)
    }

    fn remove(&mut self, at: usize) -> Option<AcceptedBatch> {
        let (_, accepted) = self.batches.remove(at)?;
        if let Some(count @ 2..) = self.counts.remove(&accepted.batch.connection) {
            self.counts.insert(accepted.batch.connection, count - 1);
        }
        Some(accepted)
    }
}

#[cfg(test)]
mod tests {
    use queue::Batch;

    use super::*;
    use crate::test_support::{CONNECTION, CONSUMER, QUEUE, TOKEN, batch, member, publish};

    #[test]
    fn a_postponed_get_delays_only_its_own_connection() {
        let (mut postponed, node) = (PostponedGets::default(), member(2));
        let admit = |postponed: &mut PostponedGets, batch, has_room| {
            postponed.admit(node, AcceptedBatch { incarnation: 1, is_repeated: false, batch }, has_room)
        };
        let get = Op::Get { queue: QUEUE, holder: CONSUMER, no_ack: true, token: TOKEN };
        assert!(admit(&mut postponed, batch(1, [get.clone()]), false).is_none());
        assert!(admit(&mut postponed, batch(2, [publish(1), get]), true).is_none());
        assert!(admit(&mut postponed, Batch { connection: CONNECTION + 1, ..batch(3, []) }, false).is_some());
        assert!(postponed.next(|_| false).is_none());
        assert_eq!(postponed.next(|_| true).map(|it| it.batch.number), Some(1));
        assert!(admit(&mut postponed, batch(4, [publish(2)]), true).is_none());
        let abandoned = std::iter::from_fn(|| postponed.next_abandoned(node, None));
        assert_eq!(Vec::from_iter(abandoned.map(|it| (it.batch.number, it.batch.ops.len()))), [(2, 1), (4, 1)]);
        assert!(admit(&mut postponed, batch(5, [publish(3)]), false).is_some());
    }
}
