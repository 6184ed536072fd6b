//! How far a follower is behind its leader. The number of missing entries alone says little, because their sizes and rates differ.

use raft::ProgressState;

use super::Group;
use crate::member::MemberId;

/// The samples of the log's indexes per election timeout.
const SAMPLES: usize = 4;
/// A backlog up to these limits is small. A follower with a long round trip or a slow sync needs only one of those to receive it.
const SMALL_BACKLOG_ENTRIES: u64 = 256;
const SMALL_BACKLOG_BYTES: usize = 256 << 10;

#[derive(Clone, Copy, Default)]
struct Sample {
    committed: u64,
    last: u64,
}

/// The recent history of the log's indexes, which measures a follower's lag in time.
#[derive(Default)]
pub(super) struct IndexHistory {
    /// The newest sample is first. A sample that has not been taken yet is 0.
    samples: [Sample; SAMPLES + 1],
    ticks_since_newest: u32,
}

impl IndexHistory {
    pub(super) fn tick(&mut self, committed: u64, last: u64, election_ticks: u32) {
        self.ticks_since_newest += 1;
        if self.ticks_since_newest >= election_ticks / SAMPLES as u32 {
            self.ticks_since_newest = 0;
            self.samples.rotate_right(1);
            self.samples[0] = Sample { committed, last };
        }
    }

    /// A sample that is at most half an election timeout old.
    fn recent(&self) -> Sample {
        self.samples[1]
    }

    /// A sample that is about one election timeout old.
    fn oldest(&self) -> Sample {
        self.samples[SAMPLES]
    }
}

impl Group {
    /// Whether a follower has the whole log, or is about to. The group is unavailable while a transferee catches up.
    pub(crate) fn can_take_over(&self, member: MemberId) -> bool {
        let progress = self.raft.raft.prs().get(member.raw());
        // After a reconnect, a follower stays in the probe state until the next append.
        progress.is_some_and(|it| {
            it.matched == self.last()
                || (it.state == ProgressState::Replicate && it.matched >= self.history.recent().committed)
        })
    }

    /// Whether a follower also keeps up with the uncommitted entries. A transfer waits for those too, and times out otherwise.
    pub(crate) fn can_take_over_quickly(&self, member: MemberId) -> bool {
        let required = self.history.oldest().last.min(self.last());
        self.can_take_over(member) && self.matched(member).is_some_and(|matched| matched >= required)
    }

    /// Whether a follower lacks a compacted entry. One that has acknowledged nothing counts, however short the log is.
    pub(super) fn needs_snapshot(&self, member: MemberId) -> bool {
        let compacted = self.raft.raft.raft_log.first_index() - 1;
        self.matched(member).is_some_and(|matched| matched < compacted.max(1))
    }

    /// Whether commits that depend on a follower would wait only briefly. It lacks only recent entries, or a small backlog.
    pub(crate) fn has_caught_up(&self, member: MemberId) -> bool {
        let is_recent = |matched| (1..=matched).contains(&self.history.oldest().committed);
        !self.needs_snapshot(member)
            && self.matched(member).is_some_and(|matched| is_recent(matched) || self.is_backlog_small(matched))
    }

    /// An entry that has left the cache is old, or is followed by many bytes.
    fn is_backlog_small(&self, matched: u64) -> bool {
        let (cache, committed) = (&self.raft.raft.store().cache, self.committed());
        let sizes = (matched + 1..=committed).map(|index| cache.get(index).map(|entry| entry.payload.len()));
        matched + SMALL_BACKLOG_ENTRIES >= committed
            && sizes.sum::<Option<usize>>().is_some_and(|bytes| bytes <= SMALL_BACKLOG_BYTES)
    }
}
