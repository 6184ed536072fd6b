//! The failure-detection timeouts. All grow in proportion to `cluster.election_timeout`, so their order is the same for every setting.

use std::time::Duration;

use queue::FailoverTimeouts;

/// Twice the time after which a peer has tried to reconnect.
const CLOSED: Duration = Duration::from_millis(600);
/// A running node sends a status message every second.
const SILENCE: Duration = Duration::from_secs(5);
/// Forwarders learn of a new leader at about the same time as the leader itself.
const FORWARDER_HELLO: Duration = Duration::from_millis(300);

/// The timeouts for one election timeout.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    pub(crate) election: Duration,
}

impl Timeouts {
    /// Scales a timeout that is specified for the default election timeout.
    pub fn scale(self, timeout: Duration) -> Duration {
        cluster::scale_timeout(timeout, self.election)
    }

    /// An inter-node connection on which nothing arrives for this time is closed.
    pub fn silence(self) -> Duration {
        self.scale(SILENCE)
    }

    /// A node whose connection has ended is considered dead after this time. Its transient queues are deleted, and its clients'
    /// messages are requeued. A silent node gets more time, because the network may recover with its clients still connected.
    /// So does a node whose exit the other nodes do not confirm.
    pub(crate) fn node_dead(self, closed_by_peer: bool) -> Duration {
        self.scale(if closed_by_peer { CLOSED } else { SILENCE })
    }

    /// A new shard leader waits at most this long for the connected nodes to report their consumers.
    pub fn forwarder_hello(self) -> Duration {
        self.scale(FORWARDER_HELLO)
    }

    /// Its queues wait at most this long for a late report. A node that was silent at the election is considered dead by then.
    pub fn late_report(self) -> Duration {
        self.silence() + self.node_dead(false)
    }

    /// The timeouts that queues apply after a leader change.
    pub fn of_queues(self) -> FailoverTimeouts {
        let scale = |ms| u64::try_from(self.scale(Duration::from_millis(ms)).as_millis()).unwrap_or(u64::MAX);
        let FailoverTimeouts { consumers_return_ms, dead_letters_arrive_ms } = FailoverTimeouts::DEFAULT;
        FailoverTimeouts {
            consumers_return_ms: scale(consumers_return_ms),
            dead_letters_arrive_ms: scale(dead_letters_arrive_ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_grow_with_the_election_timeout_and_never_shrink() {
        let of = |ms| Timeouts { election: Duration::from_millis(ms) };
        assert_eq!([200, 1000, 2500].map(|ms| of(ms).silence().as_millis()), [5000, 5000, 12_500]);
        assert_eq!([true, false].map(|closed| of(3000).node_dead(closed).as_millis()), [1800, 15_000]);
        assert_eq!(of(3000).of_queues().consumers_return_ms, 18_000);
    }
}
