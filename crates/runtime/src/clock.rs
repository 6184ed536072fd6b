//! The time that queues are given: milliseconds since 1970, which never go back while the node runs.
//!
//! It follows the system's clock forwards: what NTP corrects after the start, and the hours that a machine slept, have passed for messages, too.
//! When the system's clock is set back, time goes on from where it was. Messages that were given a time by a clock that was ahead are looked
//! after where queues begin (`queue::Machine`).

use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::time::Sleep;

use crate::simulated;

/// Counts on when the system's clock is set back.
static START: OnceLock<Instant> = OnceLock::new();
/// What the system's clock was ahead of that at most, in milliseconds.
static AHEAD_MS: AtomicU64 = AtomicU64::new(0);

/// So often a task that waits for a time looks at the clock: a machine that slept does not wake those who count seconds.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// What time it is.
pub fn now_ms() -> u64 {
    if let Some(now_ms) = simulated::now_ms() {
        return now_ms;
    }
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let elapsed_ms = millis(START.get_or_init(Instant::now).elapsed());
    follow(&AHEAD_MS, elapsed_ms, millis(since))
}

/// The later of the system's time and the one that was counted on from the latest before.
fn follow(ahead_ms: &AtomicU64, elapsed_ms: u64, system_ms: u64) -> u64 {
    let ahead = system_ms.saturating_sub(elapsed_ms);
    // Most of the time nothing has changed, and nothing is written.
    let known = ahead_ms.load(Ordering::Relaxed);
    let latest = if ahead > known { ahead_ms.fetch_max(ahead, Ordering::Relaxed).max(ahead) } else { known };
    elapsed_ms.saturating_add(latest)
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

    /// The node started before NTP had set the clock: messages with an hour to live died at the next restart, a day older than they were.
    #[test]
    fn time_follows_the_system_forwards_and_never_goes_back() {
        let ahead = AtomicU64::new(0);
        assert_eq!(follow(&ahead, 0, 1_000_000), 1_000_000);
        assert_eq!(follow(&ahead, 5, 1_000_005), 1_000_005);
        assert_eq!(follow(&ahead, 10, 87_400_010), 87_400_010, "the clock is put right");
        assert_eq!(follow(&ahead, 20, 1_000_020), 87_400_020, "it is set back, and time goes on");
        assert_eq!(follow(&ahead, 30, 87_400_031), 87_400_031);
    }
}
