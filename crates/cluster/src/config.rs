//! What a node may use, and how patient it is.

use std::time::Duration;

/// The election timeout for which the failure-detection timeouts are specified.
const BASE_ELECTION_TIMEOUT_MS: u32 = 1000;

/// Scales a failure-detection timeout in proportion to the election timeout. The result is never shorter than `timeout`, which also
/// covers delays that do not depend on the network, such as reconnection intervals and scheduling.
pub fn scale_timeout(timeout: Duration, election_timeout: Duration) -> Duration {
    let election_ms = u32::try_from(election_timeout.as_millis()).unwrap_or(u32::MAX);
    timeout.saturating_mul(election_ms.max(BASE_ELECTION_TIMEOUT_MS)) / BASE_ELECTION_TIMEOUT_MS
}

/// The settings of a node's consensus. All nodes of a cluster should have the same timings.
#[derive(Clone, Debug)]
pub struct Config {
    /// The unit of raft's clock. 50 ms: an idle node does nothing else than look at its groups twenty times per second.
    pub tick: Duration,
    /// Ticks of silence after which a follower may stand for election: a second, with ticks of 50 ms. A group waits between
    /// one and two times this long, and up to 20 times while disks are slow.
    pub election_ticks: u32,
    /// Ticks between heartbeats. Far below the election timeout, so that lost ones do not matter.
    pub heartbeat_ticks: u32,
    /// How long a follower is bound to a leader that it heard of, when the network is quick: a tenth of a second. A leader that died is
    /// replaced no sooner; one that hears nothing for so long does nothing that needs a lease, so it is far above what a busy machine takes to answer.
    pub promise: Duration,
    /// Largest payload of an entry in bytes. Larger ones are refused; the log could not hold what is much larger.
    pub max_entry_bytes: usize,
    /// An append message is filled up to here, so that a heartbeat need not wait long behind one.
    pub append_bytes: u64,
    /// Append messages that a follower may have unanswered. With [`Config::append_bytes`] the limit of bytes in flight to
    /// each follower and group: 16 MiB.
    pub inflight_appends: usize,
    /// Bytes that a leader may have proposed in a group and not committed. Beyond, proposals are refused and publishers wait.
    pub uncommitted_bytes: u64,
    /// Bytes of committed entries that are emitted at once. It also bounds those that were read from disk and are not applied yet.
    pub handout_bytes: u64,
    /// Bytes of recent entries that a group keeps in memory, so that leaders do not read what they have just written.
    pub cache_bytes: usize,
    /// A disk is stalled if a write takes this much longer than its size explains. The node then transfers its leaderships.
    pub stall_after: Duration,
    /// A disk has recovered when it has not stalled for this long.
    pub recovered_after: Duration,
    /// The preferred leader of a group must have been healthy for this long before the group moves to it.
    pub balance_after: Duration,
    /// Seed of election timeouts. Each node needs another one; the simulator gives it, the product draws it.
    pub seed: u64,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            tick: Duration::from_millis(50),
            election_ticks: 20,
            heartbeat_ticks: 3,
            promise: Duration::from_millis(100),
            max_entry_bytes: 16 << 20,
            append_bytes: 256 << 10,
            inflight_appends: 64,
            uncommitted_bytes: 64 << 20,
            handout_bytes: 4 << 20,
            cache_bytes: 8 << 20,
            stall_after: Duration::from_millis(500),
            recovered_after: Duration::from_secs(10),
            balance_after: Duration::from_secs(5),
            seed: 0,
        }
    }
}

impl Config {
    /// The least time for which a follower that heard of its leader elects no other.
    pub fn election_timeout(&self) -> Duration {
        self.tick * self.election_ticks
    }

    /// See [`scale_timeout`].
    pub(crate) fn scaled(&self, timeout: Duration) -> Duration {
        scale_timeout(timeout, self.election_timeout())
    }

    /// The longest time for which a follower can be bound: then it may elect another. It counts ticks, and the first may come right after it
    /// heard of its leader.
    pub fn longest_promise(&self) -> Duration {
        self.tick * (self.election_ticks - 1)
    }
}
