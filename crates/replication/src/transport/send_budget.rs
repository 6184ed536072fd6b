//! Limits the data that a heartbeat cannot overtake on an inter-node connection.
//!
//! That data is the write in progress, and the unsent part of the kernel's send buffer. One budget limits each of them. A fixed
//! budget would either delay heartbeats on a slow connection or reduce the throughput of a fast one, so it follows the measured rate.
//! Data in flight does not count, so the budget does not limit the TCP window.

use std::time::Duration;

use cluster::link::FRAGMENT_BYTES;
use tokio::time::Instant;

/// The budget is at most the data that the connection transfers in this time. It is a small part of a metadata lease, and longer
/// than the usual scheduling delay of the writer task.
const TARGET_DELAY: Duration = Duration::from_millis(20);
/// The minimum duration of a measurement. It must be several times [`TARGET_DELAY`]: a larger budget makes the socket accept more data
/// at once, which must not increase the budget again.
const INTERVAL: Duration = Duration::from_millis(100);
/// One TLS record. Smaller writes would only add overhead.
const MIN_BYTES: usize = 16 << 10;
/// Linux's default maximum for a send buffer, so a fast connection has no additional limit.
const MAX_BYTES: usize = 4 << 20;

/// The budget of one connection.
#[derive(Debug)]
pub(super) struct SendBudget {
    /// A power of two, so that small changes of the rate cause no system call.
    bytes: usize,
    /// The start of the current measurement.
    started_at: Instant,
    /// The bytes written during the measurement.
    written: usize,
    /// How long the socket was full during the measurement.
    blocked_for: Duration,
    /// When the write in progress first found the socket full.
    blocked_since: Option<Instant>,
}

impl SendBudget {
    pub(super) fn new(now: Instant) -> Self {
        Self { bytes: FRAGMENT_BYTES, started_at: now, written: 0, blocked_for: Duration::ZERO, blocked_since: None }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that the socket is full.
    pub(super) fn record_blocked(&mut self, now: Instant) {
        self.blocked_since.get_or_insert(now);
    }

    /// Records a completed write. Returns whether the budget has changed.
    pub(super) fn record_write(&mut self, bytes: usize, now: Instant) -> bool {
        self.written = self.written.saturating_add(bytes);
        if let Some(since) = self.blocked_since.take() {
            self.blocked_for += now.saturating_duration_since(since);
        }
        let (previous, elapsed) = (self.bytes, now.saturating_duration_since(self.started_at));
        // During a measurement this is a lower bound, so the budget of a fast connection grows without waiting for its end.
        let measured = (self.written as f64 * TARGET_DELAY.div_duration_f64(elapsed.max(INTERVAL))) as usize;
        let measured: usize = 1 << measured.clamp(MIN_BYTES, MAX_BYTES).ilog2();
        self.bytes = previous.max(measured);
        if elapsed >= INTERVAL {
            // A low rate proves a slow connection only if the socket was full. Other connections keep writing whole fragments.
            let is_saturated = self.blocked_for >= elapsed / 2;
            self.bytes = if is_saturated { measured } else { measured.max(previous.min(FRAGMENT_BYTES)) };
            (self.started_at, self.written, self.blocked_for) = (now, 0, Duration::ZERO);
        }
        self.bytes != previous
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes to a full socket that drains at `rate` bytes per second, for one second. Returns how often the budget has changed.
    fn saturate(budget: &mut SendBudget, now: &mut Instant, rate: u32) -> usize {
        let (end, mut changes) = (*now + Duration::from_secs(1), 0);
        while *now < end {
            let bytes = budget.bytes().min(FRAGMENT_BYTES);
            budget.record_blocked(*now);
            *now += Duration::from_secs(bytes as u64) / rate;
            changes += usize::from(budget.record_write(bytes, *now));
        }
        changes
    }

    #[test]
    fn the_budget_follows_the_rate_of_a_saturated_connection() {
        let mut now = Instant::now();
        let mut budget = SendBudget::new(now);
        for (rate, bytes) in [(1_000_000, MIN_BYTES), (1_000_000_000, MAX_BYTES), (12_500_000, 128 << 10)] {
            saturate(&mut budget, &mut now, rate);
            assert_eq!(budget.bytes(), bytes);
            assert_eq!(saturate(&mut budget, &mut now, rate), 0, "a constant rate causes no system call");
        }
    }

    #[test]
    fn an_idle_connection_returns_to_whole_fragments_unless_it_was_slow() {
        for (rate, bytes) in [(1_000_000_000, FRAGMENT_BYTES), (1_000_000, MIN_BYTES)] {
            let mut now = Instant::now();
            let mut budget = SendBudget::new(now);
            saturate(&mut budget, &mut now, rate);
            for _ in 0..3 {
                now += Duration::from_secs(1);
                budget.record_write(100, now);
            }
            assert_eq!(budget.bytes(), bytes);
        }
    }
}
