//! The part of a [quorum check](super::quorum_check) in which the leaders compare their logs with the readable part of a corrupt one.
//!
//! A majority proves that it has all committed entries only if none of its disks has gone back in time. A restore from a copy of a
//! running node leaves no other trace than the log.

use std::collections::BTreeMap;

use cluster::{MemberId, Position, StoredEnd};
use storage::{GroupId, Term};
use topology::ShardId;

use super::ShardMap;
use crate::groups::Groups;

/// Marks a group whose leader lacks an entry that the member knows to be committed.
pub(super) const DIVERGED_FLAG: u32 = 1 << 30;
/// Marks a group whose leader lacks the member's last entry.
pub(super) const SUPERSEDED_FLAG: u32 = 1 << 29;
/// Marks a group whose leader has committed the member's last entry. Earlier releases ignore the mark, and never send it.
pub(super) const VERIFIED_FLAG: u32 = 1 << 27;
/// Marks a shard that `recover_shard` has replaced since the member's last entry. Earlier releases ignore the mark, and never send it.
pub(super) const REPLACED_FLAG: u32 = 1 << 26;
/// The numbers in the record of one group: the group, and the three fields of two positions.
const RECORD_NUMBERS: usize = 7;

/// The ends of a stopped node's logs.
pub type LogEnds = BTreeMap<GroupId, StoredEnd>;

pub(super) fn encode(ends: &LogEnds) -> impl Iterator<Item = u8> {
    let record = |(group, StoredEnd { committed, last }): (&GroupId, &StoredEnd)| -> [u64; RECORD_NUMBERS] {
        [
            group.0.into(),
            committed.index,
            committed.min_term,
            committed.max_term,
            last.index,
            last.min_term,
            last.max_term,
        ]
    };
    ends.iter().flat_map(record).flat_map(u64::to_le_bytes)
}

pub(super) fn decode(bytes: &[u8]) -> LogEnds {
    let max_numbers = RECORD_NUMBERS * (1 + ShardId::MAX_COUNT as usize);
    let numbers: Vec<u64> = bytes.as_chunks().0.iter().take(max_numbers).copied().map(u64::from_le_bytes).collect();
    let record = |&[group, index, min_term, max_term, last, last_min, last_max]: &[u64; RECORD_NUMBERS]| {
        let last = Position { index: last, min_term: last_min, max_term: last_max };
        let end = StoredEnd { committed: Position { index, min_term, max_term }, last };
        Some((GroupId(u32::try_from(group).ok()?), end))
    };
    numbers.as_chunks().0.iter().filter_map(record).collect()
}

/// The marked number of a group that this node leads. `None` if the comparison with the log of `member` is inconclusive.
pub(super) fn compare(groups: &Groups, member: MemberId, group: GroupId, end: StoredEnd) -> Option<u32> {
    let lacks = |position| groups.inspect(|node| node.lacks(group, position)) == Some(true);
    // `recover_shard` removes the lost replicas, and gives up their entries on purpose.
    let is_replica = groups.view(group).is_some_and(|view| view.configuration.contains(member));
    // The term of the last entry is known more precisely.
    let committed = if end.last.index == end.committed.index { end.last } else { end.committed };
    if is_replica && lacks(committed) {
        return Some(DIVERGED_FLAG | group.0);
    }
    if lacks(end.last) {
        return Some(SUPERSEDED_FLAG | group.0);
    }
    groups.inspect(|node| node.has_committed_entry(group, end.last))?.then_some(VERIFIED_FLAG | group.0)
}

/// The marked numbers of the shards that `recover_shard` has replaced. A comparison could miss that, because the entries that the recovery
/// gave up can follow the corruption.
pub(super) fn replaced(map: &ShardMap, ends: &LogEnds) -> Vec<u32> {
    let is_replaced = |(group, end): &(&GroupId, &StoredEnd)| {
        end.last.index > 0
            && map
                .rules()
                .shards
                .get(group)
                .is_some_and(|record| record.epoch > cluster::epoch_of(Term(end.last.min_term)))
    };
    ends.iter().filter(is_replaced).map(|(group, _)| REPLACED_FLAG | group.0).collect()
}
