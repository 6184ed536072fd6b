//! The limits and timeouts of a node's Raft groups.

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
    /// The unit of Raft's logical clock. An idle node wakes once per tick.
    pub tick: Duration,
    /// The ticks without a message from the leader after which a follower may campaign. A group waits between
    /// one and two times this long, and up to 20 times while disks are slow.
    pub election_ticks: u32,
    /// The ticks between heartbeats. Several fit into the election timeout, so that a lost one causes no election.
    pub heartbeat_ticks: u32,
    /// How long a follower promises, with each heartbeat response, not to support another leader. It is the lease duration on a fast
    /// network, and a failover waits for the rest of it. It must exceed the renewal interval by more than the response time of a busy machine.
    pub promise: Duration,
    /// Largest payload of an entry in bytes. Larger ones are refused, because the log limits the size of a record.
    pub max_entry_bytes: usize,
    /// The target size of an append message. It bounds the time that a heartbeat waits behind one.
    pub append_bytes: u64,
    /// The unacknowledged append messages per follower and group. A message has at least one entry, whatever its size.
    pub inflight_appends: usize,
    /// The bytes that all groups of a leader may have in flight to one follower, which keeps them in memory until they are on its disk.
    /// Beyond that, each group has one append in flight. The default is the window for about 300 MB/s at a round trip of 100 ms.
    pub inflight_bytes: usize,
    /// Bytes that a leader may have proposed in a group and not committed. Further proposals are refused, and publishers wait.
    /// A larger entry is accepted when no other is in flight.
    pub uncommitted_bytes: u64,
    /// Bytes of committed entries that are emitted at once. It also bounds those that were read from disk and are not applied yet.
    pub handout_bytes: u64,
    /// Bytes of recent entries that a group keeps in memory, so that leaders do not read what they have just written.
    pub cache_bytes: usize,
    /// The same for all groups together. The default does not restrict twelve shards.
    pub node_cache_bytes: usize,
    /// A disk is stalled if a write takes this much longer than its size explains. The node then transfers its leaderships.
    pub stall_after: Duration,
    /// A disk has recovered when it has not stalled for this long.
    pub recovered_after: Duration,
    /// The preferred leader of a group must have been healthy for this long before the group moves to it.
    pub balance_after: Duration,
    /// The seed of the election jitter. It is random in production, and fixed in the simulator.
    pub seed: u64,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            tick: Duration::from_millis(50),
            election_ticks: 20,
            heartbeat_ticks: 3,
            promise: Duration::from_millis(115),
            max_entry_bytes: 16 << 20,
            append_bytes: 256 << 10,
            inflight_appends: 64,
            inflight_bytes: 32 << 20,
            uncommitted_bytes: 64 << 20,
            handout_bytes: 4 << 20,
            cache_bytes: 8 << 20,
            node_cache_bytes: 96 << 20,
            stall_after: Duration::from_millis(500),
            recovered_after: Duration::from_secs(10),
            balance_after: Duration::from_secs(5),
            seed: 0,
        }
    }
}

impl Config {
    /// The minimum time from a leader's last message until its follower campaigns.
    pub fn election_timeout(&self) -> Duration {
        self.tick * self.election_ticks
    }

    /// See [`scale_timeout`].
    pub(crate) fn scaled(&self, timeout: Duration) -> Duration {
        scale_timeout(timeout, self.election_timeout())
    }

    /// The longest promise that a follower can keep. It is one tick less than the election timeout, because the first tick can directly
    /// follow the leader's message.
    pub fn longest_promise(&self) -> Duration {
        self.tick * (self.election_ticks - 1)
    }
}
