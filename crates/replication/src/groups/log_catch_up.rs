//! Reads old log entries for followers that are behind, at a limited rate.
//!
//! The limit applies on top of the rate at which the group's log grows, so a follower catches up under any load. It does not
//! apply while commits depend on the follower. While the limit delays a group's reads, compaction keeps the entries that a follower
//! lacks, because it would otherwise need a snapshot. That does not apply to a standby, or while this node is short of disk space.
//!
//! Reads also wait for a congested connection. Its outbox would drop an append, and the follower would reject all entries behind that one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cluster::MemberId;
use durable::METADATA;
use parking_lot::Mutex;
use runtime::background;
use storage::{GroupId, Index, StorageError};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::Groups;

/// Reads are not delayed until they exceed the limit by this much time, so that a short lag disappears at once.
const BURST: Duration = Duration::from_millis(250);
/// A group that has read nothing for this long starts a new catch-up. Its earlier growth is the backlog, and is not exempt.
const IDLE_TIME: Duration = Duration::from_secs(1);
/// How often a delayed read checks whether commits have come to depend on it.
const RECHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A read returns at least one entry of any size, and congests a connection only when it has ended. Without this limit, all groups would
/// read at once.
const MAX_CONCURRENT_READS: usize = 4;
/// The delay before entries that were unreadable are requested again.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a leader waits for the followers that already have a corrupt entry to commit it.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

/// The rate limit that all groups of a node share.
pub(super) struct CatchUpLimit {
    /// 0 means unlimited.
    bytes_per_second: AtomicU64,
    /// For each group, the proposed bytes that no read has used as an exemption yet.
    growth: Box<[AtomicU64]>,
    times: Mutex<Times>,
    reads: Arc<Semaphore>,
}

struct Times {
    /// When the reads so far are within the limit.
    paid_until: Duration,
    /// For each group, when its current catch-up counts as ended.
    active_until: Vec<Duration>,
    /// For each group, until when the limit counts as delaying its catch-up.
    delayed_until: Vec<Duration>,
}

impl CatchUpLimit {
    pub(super) fn new(groups: usize) -> Self {
        let never = vec![Duration::ZERO; groups];
        let times = Mutex::new(Times { paid_until: Duration::ZERO, active_until: never.clone(), delayed_until: never });
        let growth = (0..groups).map(|_| AtomicU64::new(0)).collect();
        Self {
            bytes_per_second: AtomicU64::new(0),
            growth,
            times,
            reads: Arc::new(Semaphore::new(MAX_CONCURRENT_READS)),
        }
    }

    pub(super) fn count_proposed(&self, group: GroupId, bytes: usize) {
        self.growth[group.0 as usize].fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Counts a read for one of the group's `followers` that are behind. Each of them needs a copy of the growth.
    fn count_read(&self, group: GroupId, bytes: u64, followers: u64, now: Duration) {
        let (mut times, growth) = (self.times.lock(), &self.growth[group.0 as usize]);
        if now >= times.active_until[group.0 as usize] {
            growth.store(0, Ordering::Relaxed);
        }
        let exempt = growth.load(Ordering::Relaxed).min(bytes / followers);
        growth.fetch_sub(exempt, Ordering::Relaxed);
        let micros = (bytes - exempt * followers).saturating_mul(1_000_000);
        let cost = micros.checked_div(self.bytes_per_second.load(Ordering::Relaxed)).unwrap_or(0);
        times.paid_until = times.paid_until.max(now) + Duration::from_micros(cost);
        times.active_until[group.0 as usize] = times.paid_until + IDLE_TIME;
        if times.paid_until > now + BURST {
            times.delayed_until[group.0 as usize] = times.paid_until + IDLE_TIME;
        }
    }

    /// Lets the group be compacted although the limit delays its reads.
    fn allow_compaction(&self, group: GroupId) {
        self.times.lock().delayed_until[group.0 as usize] = Duration::ZERO;
    }

    /// Whether the limit is slowing a follower of the group. Such a follower gains on its leader, so this state ends.
    fn is_delaying(&self, group: GroupId, now: Duration) -> bool {
        now < self.times.lock().delayed_until[group.0 as usize]
    }

    fn next_read_at(&self) -> Duration {
        self.times.lock().paid_until.saturating_sub(BURST)
    }
}

/// The index up to which a group is compacted.
///
/// A delayed follower gains on its leader, so the entries that it lacks take less and less space. Its catch-up therefore does not
/// cause the shortage that would make it restart from a snapshot.
pub(super) fn compaction_index(requested: Index, delayed_follower: Option<Index>, must_free_space: bool) -> Index {
    match delayed_follower {
        Some(matched) if !must_free_space => requested.min(matched),
        _ => requested,
    }
}

impl Groups {
    /// The matched index of the slowest connected follower, if the limit is delaying the group's reads. Standbys do not count.
    pub(super) fn delayed_follower_index(&self, group: GroupId) -> Option<Index> {
        if !self.catch_up_limit.is_delaying(group, self.peers.now()) {
            return None;
        }
        let (view, connected) = (self.view(group)?, self.peers.connected());
        let is_protected = |member: &MemberId| connected.contains(member) && !self.peers.is_standby(*member);
        view.matched.iter().filter(|(member, _)| is_protected(member)).map(|(_, matched)| *matched).min()
    }

    /// Limits the bytes per second of old log entries that this node sends. 0 means unlimited.
    pub fn limit_log_catch_up(&self, bytes_per_second: u64) {
        self.catch_up_limit.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Reads entries and passes them to the group. The delay precedes the read, because entries can be overwritten meanwhile.
    pub(super) async fn read_for_follower(self: Arc<Self>, group: GroupId, from: Index, max_bytes: u64) {
        let (read_at, mut permit) = (self.catch_up_limit.next_read_at(), None);
        let (followers, are_standbys) = loop {
            let followers = self.limited_followers(group, from);
            let is_congested = |member: &MemberId| self.peers.link(*member).is_some_and(|link| link.is_congested());
            let delay = match followers.iter().all(is_congested) {
                true => RECHECK_INTERVAL,
                false => read_at.saturating_sub(self.peers.now()),
            };
            if followers.is_empty() || delay.is_zero() && permit.is_some() {
                break (followers.len() as u64, followers.iter().all(|it| self.peers.is_standby(*it)));
            }
            if delay.is_zero() {
                let acquired = Arc::clone(&self.catch_up_limit.reads).acquire_owned();
                permit = timeout(RECHECK_INTERVAL, acquired).await.ok().and_then(Result::ok);
            } else {
                // A congested follower must not delay the reads for the others.
                permit = None;
                tokio::time::sleep(delay.min(RECHECK_INTERVAL)).await;
            }
        };
        background::run(move || match self.log.intact_entries(group, from, max_bytes) {
            Err(error) if error.is_refusal() || matches!(error, StorageError::Damaged(_)) => {
                self.retry_later(group, from, error);
            }
            entries => {
                if followers > 0 {
                    let bytes = entries.iter().flatten().map(|entry| entry.payload.len() as u64).sum();
                    self.catch_up_limit.count_read(group, bytes, followers, self.peers.now());
                    if are_standbys {
                        self.catch_up_limit.allow_compaction(group);
                    }
                }
                self.with_node(|node, _| node.fetched(group, from, entries));
                drop(permit);
            }
        });
    }

    /// The connected followers that are behind, or none if the limit does not apply to a read at `from`.
    fn limited_followers(&self, group: GroupId, from: Index) -> Vec<MemberId> {
        let Some(view) = self.view(group).filter(|view| group != METADATA && from <= view.committed) else {
            return Vec::new();
        };
        let connected = self.peers.connected();
        let followers = view.matched.iter().filter(|(member, _)| connected.contains(member));
        let (current, behind): (Vec<_>, Vec<_>) = followers.partition(|(_, matched)| *matched >= view.committed);
        // The commit index stops with a follower whose disk is stalled or full, so that follower looks current.
        let stalled = self.inspect(|node| node.stalled()).unwrap_or_default();
        let is_current = |voter: MemberId| {
            voter == self.peers.me() || current.iter().any(|(member, _)| *member == voter) && !stalled.contains(&voter)
        };
        if view.configuration.quorum(is_current) {
            behind.iter().map(|(member, _)| *member).collect()
        } else {
            Vec::new()
        }
    }

    /// Reports an empty read after a delay. The group repeats the request if it still needs the entries. The log retires a corrupt file,
    /// and the follower then receives a snapshot instead.
    ///
    /// No snapshot covers an uncommitted entry, and no later entry can be committed without it. If such an entry is corrupt, the group
    /// fails on this node, which then repairs itself from the others.
    fn retry_later(self: Arc<Self>, group: GroupId, from: Index, error: StorageError) {
        tracing::debug!(%group, %error, "Raft entries for another node are temporarily unreadable");
        let runtime = self.runtime.clone();
        runtime.spawn(async move {
            let blocked_term = || {
                let view =
                    self.view(group).filter(|view| view.leader == Some(self.peers.me()) && from > view.committed);
                view.filter(|_| error.damage().is_some()).map(|view| view.term)
            };
            let (term, deadline) = (blocked_term(), self.peers.now() + self.peers.timeouts().scale(COMMIT_TIMEOUT));
            let result = loop {
                tokio::time::sleep(RETRY_DELAY).await;
                if term.is_none() || blocked_term() != term {
                    break Ok(Vec::new());
                } else if self.peers.now() >= deadline {
                    break Err(error.clone());
                }
            };
            self.with_node(|node, _| node.fetched(group, from, result));
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compaction_keeps_only_what_a_delayed_follower_lacks_unless_space_is_short() {
        assert_eq!(compaction_index(Index(90), Some(Index(40)), false), Index(40));
        assert_eq!(compaction_index(Index(90), Some(Index(95)), false), Index(90));
        assert_eq!(compaction_index(Index(90), Some(Index(40)), true), Index(90));
        assert_eq!(compaction_index(Index(90), None, false), Index(90));
    }

    #[test]
    fn only_growth_during_the_catch_up_is_exempt_from_the_limit() {
        let (limit, group, at) = (CatchUpLimit::new(2), GroupId(1), Duration::from_secs);
        limit.count_read(group, 1 << 30, 1, at(1));
        assert!(limit.next_read_at() <= at(1), "0 means unlimited");
        assert!(!limit.is_delaying(group, at(1)));

        limit.bytes_per_second.store(1000, Ordering::Relaxed);
        limit.count_proposed(group, 1 << 30);
        limit.count_read(group, 2000, 1, at(10));
        assert_eq!(limit.next_read_at(), at(12) - BURST);
        limit.count_proposed(group, 5000);
        limit.count_read(group, 6000, 2, at(12));
        assert_eq!(limit.next_read_at(), at(12) - BURST);
        limit.count_read(group, 5000, 2, at(12));
        assert_eq!(limit.next_read_at(), at(13) - BURST);
        assert!(limit.is_delaying(group, at(13)) && !limit.is_delaying(group, at(13) + IDLE_TIME));
    }
}
