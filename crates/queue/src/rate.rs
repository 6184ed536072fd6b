//! Even pacing of deliveries (the generic cell rate algorithm).

const NANOS_PER_MS: u64 = 1_000_000;
/// A late turn makes up for at most this many milliseconds. Without that, the resolution of timers would lower every rate.
const CATCH_UP_MS: u64 = 15;

/// A limit of deliveries per time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    interval_ns: u64,
}

impl Rate {
    /// At most `count` deliveries in `period_ms` milliseconds. Returns `None` if `count` is zero.
    #[must_use]
    pub fn new(count: u64, period_ms: u64) -> Option<Self> {
        (count > 0).then(|| Self { interval_ns: period_ms.saturating_mul(NANOS_PER_MS).div_ceil(count) })
    }

    /// The time between two deliveries in nanoseconds. A lower rate has a longer interval.
    #[must_use]
    pub fn interval_ns(self) -> u64 {
        self.interval_ns
    }
}

/// The allowance of one queue or group. It does not store the rate, so a new rate applies at once.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pacer {
    /// When the last delivery was due, in nanoseconds since the Unix epoch; 0 before the first one.
    last_ns: u64,
}

impl Pacer {
    /// When the next delivery is allowed, in milliseconds since the Unix epoch.
    pub(crate) fn next_ms(self, rate: Option<Rate>) -> u64 {
        rate.map_or(0, |rate| self.next_ns(rate).div_ceil(NANOS_PER_MS))
    }

    fn next_ns(self, rate: Rate) -> u64 {
        if self.last_ns == 0 { 0 } else { self.last_ns.saturating_add(rate.interval_ns) }
    }

    /// Counts a delivery. `step_ms` is the time that the queue has skipped without being able to deliver.
    pub(crate) fn spend(&mut self, rate: Option<Rate>, now_ms: u64, step_ms: u64) {
        if let Some(rate) = rate {
            let catch_up_ms = if self.last_ns == 0 { 0 } else { CATCH_UP_MS + step_ms };
            let earliest_ns = now_ms.saturating_sub(catch_up_ms).saturating_mul(NANOS_PER_MS);
            self.last_ns = self.next_ns(rate).max(earliest_ns).max(1);
        }
    }
}
