//! The time that queues use: milliseconds since 1970, which never go back while the node runs.
//!
//! It advances with the monotonic clock and follows the system clock forwards, so that an NTP correction after the start, or the
//! hours that a machine was suspended, also pass for messages. A large step is followed only after it has lasted for a while: time
//! cannot go back, so following a clock that is briefly wrong would expire messages for good.

use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::time::Sleep;

use crate::simulated;

/// Counts on when the system's clock is set back.
static START: OnceLock<Instant> = OnceLock::new();
static OFFSET: Offset = Offset::new();

/// A forward step of at most this size is followed at once. It is drift, or a small correction.
const SMALL_STEP_MS: u64 = 1000;
/// A larger step is followed after the system clock has kept it for this long.
const STEP_DELAY_MS: u64 = 10_000;

/// So often a task that waits for a time looks at the clock: a machine that slept does not wake those who count seconds.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// What time it is.
pub fn now_ms() -> u64 {
    if let Some(now_ms) = simulated::now_ms() {
        return now_ms;
    }
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let elapsed_ms = millis(START.get_or_init(Instant::now).elapsed());
    OFFSET.follow(elapsed_ms, millis(since))
}

/// The difference between this clock and the monotonic clock.
#[derive(Debug)]
pub(crate) struct Offset {
    /// Zero until the system clock is first read.
    ms: AtomicU64,
    /// The monotonic time at which a large step was first seen; zero if there is none.
    stepped_at_ms: AtomicU64,
}

impl Offset {
    pub(crate) const fn new() -> Self {
        Self { ms: AtomicU64::new(0), stepped_at_ms: AtomicU64::new(0) }
    }

    /// The time, given the monotonic and the system clock. Writes nothing while the two agree.
    pub(crate) fn follow(&self, elapsed_ms: u64, system_ms: u64) -> u64 {
        let (seen, mut offset) = (system_ms.saturating_sub(elapsed_ms), self.ms.load(Ordering::Relaxed));
        let stepped_at_ms = self.stepped_at_ms.load(Ordering::Relaxed);
        let is_step = offset != 0 && seen > offset + SMALL_STEP_MS;
        if is_step != (stepped_at_ms != 0) {
            self.stepped_at_ms.store(if is_step { elapsed_ms.max(1) } else { 0 }, Ordering::Relaxed);
        }
        let has_lasted = stepped_at_ms != 0 && elapsed_ms >= stepped_at_ms + STEP_DELAY_MS;
        if seen > offset && (!is_step || has_lasted) {
            offset = self.ms.fetch_max(seen, Ordering::Relaxed).max(seen);
        }
        elapsed_ms.saturating_add(offset)
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The timer of a task. It stays with the runtime between two waits: to move it to a later time costs nothing, where a new one is a system call.
#[derive(Debug)]
pub struct Timer(Pin<Box<Sleep>>);

impl Default for Timer {
    fn default() -> Self {
        Self(Box::pin(tokio::time::sleep(LOOK_INTERVAL)))
    }
}

impl Timer {
    /// Waits until then. The clock counts whole milliseconds, so it may be waited for one more.
    pub async fn sleep_until(&mut self, deadline_ms: u64) {
        while let left @ 1.. = deadline_ms.saturating_sub(now_ms()) {
            let left = Duration::from_millis(left);
            let wait = if simulated::is_on() { left } else { left.min(LOOK_INTERVAL) };
            self.0.as_mut().reset(tokio::time::Instant::now() + wait);
            self.0.as_mut().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 86_400_000;

    #[test]
    fn a_lasting_step_forwards_is_followed_and_time_never_goes_back() {
        let offset = Offset::new();
        assert_eq!(offset.follow(0, 1_000_000), 1_000_000);
        assert_eq!(offset.follow(5, 1_000_009), 1_000_009, "a small correction");
        assert_eq!(offset.follow(10, DAY_MS + 1_000_010), 1_000_014);
        let later = 10 + STEP_DELAY_MS;
        assert_eq!(offset.follow(later, DAY_MS + 1_000_000 + later), DAY_MS + 1_000_000 + later);
        assert_eq!(offset.follow(later + 10, 1_000_000), DAY_MS + 1_000_010 + later, "the clock is set back");
    }

    #[test]
    fn a_clock_that_is_wrong_for_two_seconds_has_no_effect() {
        let offset = Offset::new();
        for elapsed in (0..60_000).step_by(500) {
            let error = if elapsed % 20_000 >= 18_000 { DAY_MS } else { 0 };
            assert_eq!(offset.follow(elapsed, 1_000_000 + elapsed + error), 1_000_000 + elapsed);
        }
    }
}
