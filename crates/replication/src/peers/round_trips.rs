//! Estimates the network round-trip time to a peer.

/// A peer is sampled once per second. Load delays single samples, but rarely this many in a row.
const SAMPLES: usize = 5;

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
}
