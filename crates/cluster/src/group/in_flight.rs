//! Counts the bytes of the entries that a leader has sent and a follower has not acknowledged.
//!
//! A follower keeps those entries in memory until they are on its disk. The `raft` crate limits only the number of their messages.

use raft::ProgressState;
use raft::eraftpb::Message;

use super::Group;

/// An append message with entries.
pub(super) struct SentAppend {
    /// The Raft ID of the receiver.
    follower: u64,
    last_index: u64,
    bytes: usize,
}

impl Group {
    pub(super) fn record_sent_append(&mut self, append: &Message) {
        if let Some(last) = append.entries.last() {
            let bytes = append.entries.iter().map(|entry| entry.data.len() + entry.context.len()).sum();
            self.sent_appends.push(SentAppend { follower: append.to, last_index: last.index, bytes });
        }
    }

    /// The receiver and the size of each unacknowledged append. Forgets the appends that were acknowledged or rejected.
    pub(crate) fn appends_in_flight(&mut self) -> impl Iterator<Item = (u64, usize)> {
        let (is_leader, followers) = (self.is_leader(), self.raft.raft.prs());
        self.sent_appends.retain(|sent| {
            followers.get(sent.follower).is_some_and(|progress| {
                let is_awaited = (progress.matched + 1..progress.next_idx).contains(&sent.last_index);
                is_leader && progress.state == ProgressState::Replicate && is_awaited
            })
        });
        self.sent_appends.iter().map(|sent| (sent.follower, sent.bytes))
    }

    /// Allows only one append in flight to a follower that `is_throttled`. With none, the entries of one group could block those that
    /// free the follower's disk in another.
    pub(crate) fn throttle_followers(&mut self, is_throttled: impl Fn(u64) -> bool) {
        if self.is_leader() {
            for (&follower, progress) in self.raft.raft.mut_prs().iter_mut() {
                progress.ins.set_cap(if is_throttled(follower) { 1 } else { self.config.inflight_appends });
            }
        }
    }
}
