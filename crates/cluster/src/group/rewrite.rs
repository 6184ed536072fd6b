//! Writes a group's uncommitted entries again at the end of the log, so that their old files can be deleted.
//!
//! All groups share the log, and its files leave in order. A group without a majority can neither commit its last entries nor drop them,
//! because they may be committed elsewhere. Without a rewrite they would keep every later file, and other groups would fill the disk.
//!
//! The rewrite is one atomic write of the same indexes and terms, so it changes only the locations of the entries. The group takes no
//! `Ready` until it is on disk. The application therefore never receives an old location, whose file can disappear.

use std::time::Duration;

use raft::{StateRole, eraftpb::Entry};
use storage::{Admission, FileNumber, Index};

use super::{
    Group,
    cache::{self, Cached},
    withdrawal::MIN_DISCARDED_BYTES,
    writes::Write,
};

/// A longer tail is not rewritten, because it must be in memory. This allows for a message of the default maximum size.
const MAX_TAIL_BYTES: usize = 256 << 20;
/// The average rate of a group's rewrites. Large rewrites fill log files themselves, and could cause each other without a pause.
const BYTES_PER_SECOND: f64 = (4 << 20) as f64;
/// The pause after a rewrite that has failed. Each attempt delays the group's elections.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// The size of one read of a tail that is not in memory.
const READ_BYTES: u64 = 4 << 20;

/// The state of a group's rewrites.
#[derive(Clone, Copy, Default)]
pub(super) struct Rewrite {
    /// The ID of the write that is in progress.
    pub(super) write: Option<u64>,
    not_before: Duration,
}

impl Rewrite {
    /// The state after the group has discarded its refused writes.
    pub(super) fn after_refusal(self, now: Duration) -> Self {
        Self { write: None, not_before: if self.write.is_some() { now + RETRY_AFTER } else { self.not_before } }
    }
}

impl Group {
    /// Starts a rewrite if the group's log has only uncommitted entries, and other groups have written later files. Returns whether it did.
    pub(crate) fn rewrite_uncommitted(&mut self, now: Duration) -> bool {
        let (first, last) = (self.compacted() + 1, self.last());
        let is_idle = self.writes.is_empty() && !self.raft.has_ready() && self.raft.snap().is_none();
        let is_following =
            matches!(self.raft.raft.state, StateRole::Follower | StateRole::PreCandidate) && !self.is_sole_voter();
        let has_only_uncommitted = self.committed() < first && first <= last;
        if self.failed || !is_idle || !is_following || !has_only_uncommitted || now < self.rewrite.not_before {
            return false;
        }
        let log = self.log();
        // A whole file after the last entry shows that the group is not merely between two leaders.
        let distance = if log.must_free_dead_space() { 1 } else { 2 };
        let is_old = |file: FileNumber| file.0 + distance <= log.end().0.0;
        if !log.newest_file_of(self.id).is_some_and(is_old) {
            return false;
        }
        let Some(tail) = self.tail(first, last) else {
            self.rewrite.not_before = now + RETRY_AFTER;
            return false;
        };
        let bytes: usize = tail.iter().map(|entry| cache::payload(entry).len()).sum();
        if bytes > MAX_TAIL_BYTES || bytes > MIN_DISCARDED_BYTES && log.admission() != Admission::Open {
            self.rewrite.not_before = now + RETRY_AFTER;
            return false;
        }
        let mut write = Write::default();
        tail.iter().for_each(|entry| self.append(entry, &mut write));
        let not_before = now + Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND);
        self.rewrite = Rewrite { write: Some(self.writes.next_id()), not_before };
        self.writes.add(&log, write, now);
        true
    }

    /// The entries from `first` to `last`. Returns `None` if one is unreadable, or if too many bytes would have to be read.
    fn tail(&self, first: u64, last: u64) -> Option<Vec<Entry>> {
        let store = self.raft.raft.store();
        let (mut tail, mut bytes, mut next) = (Vec::new(), 0, first);
        while next <= last && store.cache.get(next).is_none() {
            let read = store.log().entries(self.id, Index(next), READ_BYTES).ok().filter(|it| !it.is_empty())?;
            for entry in read {
                bytes += entry.payload.len();
                if entry.lost.is_some() || bytes > MAX_TAIL_BYTES {
                    return None;
                }
                tail.push(cache::raft_entry(next, entry.term.0, cache::kind(entry.tag)?, entry.payload));
                next += 1;
            }
        }
        for index in next..=last {
            let Cached { term, kind, payload, .. } = store.cache.get(index)?;
            tail.push(cache::raft_entry(index, *term, *kind, payload.clone()));
        }
        Some(tail)
    }
}
