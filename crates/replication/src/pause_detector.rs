//! Whether this node was stopped for a while: its process, or the machine below it.
//!
//! Who was stopped does not notice it. In its sockets it finds what others said long ago, in the order in which they said it, so it hears from
//! a former host before it hears that there is another, which may have given the same messages to others. So a task that relies on what comes in
//! asks when the node last began to run again. The core's time is kept by a task that wakes up many times a second: if it did not for long, nobody ran.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// PauseDetector that took so long or longer. Times are in microseconds, as the core has them.
#[derive(Debug)]
pub(crate) struct PauseDetector {
    least: Duration,
    seen_running_at: AtomicU64,
    resumed_at: AtomicU64,
}

impl PauseDetector {
    /// That is to be more than between two ticks of the core.
    pub(crate) fn of(least: Duration) -> Self {
        Self { least, seen_running_at: AtomicU64::new(0), resumed_at: AtomicU64::new(0) }
    }

    /// The node runs: said with each tick of the core.
    pub(crate) fn runs(&self, now: Duration) {
        self.last(now);
        self.seen_running_at.fetch_max(micros(now), Ordering::AcqRel);
    }

    /// When the node last went on after such a stop; zero if there was none.
    pub(crate) fn last(&self, now: Duration) -> Duration {
        let now = micros(now);
        if now.saturating_sub(self.seen_running_at.load(Ordering::Acquire)) >= micros(self.least) {
            // In this order: a thread that sees that the node runs also sees since when.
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
    fn a_node_that_was_stopped_knows_since_when_it_runs_again() {
        let ms = Duration::from_millis;
        let pauses = PauseDetector::of(ms(200));
        for now in (50..=1000).step_by(50) {
            pauses.runs(ms(now));
            assert_eq!(pauses.last(ms(now + 49)), ms(0));
        }
        assert_eq!(pauses.last(ms(1500)), ms(1500), "whoever asks first finds it out");
        assert_eq!(pauses.last(ms(1510)), ms(1500));
        pauses.runs(ms(1520));
        assert_eq!(pauses.last(ms(1530)), ms(1500));
        pauses.runs(ms(2530));
        assert_eq!(pauses.last(ms(2540)), ms(2530));
    }
}
