//! Estimates the network round-trip time to a peer.

use std::time::Duration;

/// A peer is sampled once per second. Load delays single samples, but rarely this many in a row.
const SAMPLES: usize = 5;
/// The longest round trip of a leader, in percent of the election timeout. A Raft lease ends at most 85% of that timeout after its
/// heartbeat was sent, so a longer round trip leaves the leader without a lease most of the time.
const MAX_LEADER_ROUND_TRIP_PERCENT: u32 = 75;

/// The last samples in milliseconds, newest first. A missing one counts as 0.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RoundTrips([u64; SAMPLES]);

impl RoundTrips {
    pub(crate) fn add(&mut self, round_trip_ms: u64) {
        self.0.rotate_right(1);
        self.0[0] = round_trip_ms;
    }

    /// The shortest sample, which has the least queueing delay.
    pub(crate) fn network_ms(&self) -> u64 {
        self.0.into_iter().min().unwrap_or(0)
    }

    /// Whether all samples are too long for a Raft lease that depends on this peer.
    pub(crate) fn is_too_long_for_lease(&self, election_timeout: Duration) -> bool {
        Duration::from_millis(self.network_ms()) > election_timeout * MAX_LEADER_ROUND_TRIP_PERCENT / 100
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_delay_counts() {
        let mut round_trips = RoundTrips::default();
        (1..SAMPLES).for_each(|_| round_trips.add(900));
        assert_eq!(round_trips.network_ms(), 0);
        round_trips.add(20);
        assert_eq!(round_trips.network_ms(), 20);
    }

    #[test]
    fn only_a_lasting_delay_is_too_long_for_a_lease() {
        let (mut round_trips, election_timeout) = (RoundTrips::default(), Duration::from_secs(1));
        for _ in 0..SAMPLES {
            assert!(!round_trips.is_too_long_for_lease(election_timeout));
            round_trips.add(900);
        }
        assert!(round_trips.is_too_long_for_lease(election_timeout));
        assert!(!round_trips.is_too_long_for_lease(election_timeout * 2));
        round_trips.add(600);
        assert!(!round_trips.is_too_long_for_lease(election_timeout));
    }
}
