//! Detects that this process or its machine was suspended.
//!
//! After a pause, the sockets hold old events of a leader that may have been replaced, and the new leader may have
//! delivered the same messages elsewhere. The Raft timer ticks many times per second, so a gap between ticks shows a pause.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Detects pauses of at least `threshold`. The times are microseconds of the Raft clock, and never decrease.
#[derive(Debug)]
pub(crate) struct PauseDetector {
    threshold: AtomicU64,
    seen_running_at: AtomicU64,
    resumed_at: AtomicU64,
}

impl PauseDetector {
    /// `threshold` must exceed the interval between two ticks.
    pub(crate) fn new(threshold: Duration) -> Self {
        Self {
            threshold: AtomicU64::new(micros(threshold)),
            seen_running_at: AtomicU64::new(0),
            resumed_at: AtomicU64::new(0),
        }
    }

    /// Replaces the threshold of [`Self::new`].
    pub(crate) fn set_threshold(&self, threshold: Duration) {
        self.threshold.store(micros(threshold), Ordering::Relaxed);
    }

    /// Records that the node is running.
    pub(crate) fn record_tick(&self, now: Duration) {
        self.resumed_at(now);
        self.seen_running_at.fetch_max(micros(now), Ordering::AcqRel);
    }

    /// When the last pause ended; zero if there was none.
    pub(crate) fn resumed_at(&self, now: Duration) -> Duration {
        let now = micros(now);
        if now.saturating_sub(self.seen_running_at.load(Ordering::Acquire)) >= self.threshold.load(Ordering::Relaxed) {
            // A thread that sees the second update must also see the first.
            self.resumed_at.fetch_max(now, Ordering::AcqRel);
            self.seen_running_at.fetch_max(now, Ordering::AcqRel);
        }
        Duration::from_micros(self.resumed_at.load(Ordering::Acquire))
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_between_ticks_is_a_pause() {
        let ms = Duration::from_millis;
        let pauses = PauseDetector::new(ms(200));
        for now in (50..=1000).step_by(50) {
            pauses.record_tick(ms(now));
            assert_eq!(pauses.resumed_at(ms(now + 49)), ms(0));
        }
        assert_eq!(pauses.resumed_at(ms(1500)), ms(1500), "the first caller detects the pause");
        assert_eq!(pauses.resumed_at(ms(1510)), ms(1500));
        pauses.record_tick(ms(1520));
        assert_eq!(pauses.resumed_at(ms(1530)), ms(1500));
        pauses.record_tick(ms(2530));
        assert_eq!(pauses.resumed_at(ms(2540)), ms(2530));
    }

    #[test]
    fn a_lower_threshold_detects_shorter_pauses() {
        let ms = Duration::from_millis;
        let pauses = PauseDetector::new(ms(3750));
        pauses.record_tick(ms(1000));
        assert_eq!(pauses.resumed_at(ms(1000)), ms(0));
        pauses.set_threshold(ms(750));
        assert_eq!(pauses.resumed_at(ms(2000)), ms(2000));
    }
}
