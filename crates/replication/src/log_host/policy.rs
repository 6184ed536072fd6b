//! Decides whether the log thread may host connections.
//!
//! A hosted connection is not served during a sync, and all hosted connections share one core. Hosting therefore needs short
//! syncs and spare CPU time.

use std::time::Duration;

/// The interval between decisions.
pub(super) const WINDOW: Duration = Duration::from_millis(50);
/// A longer sync delays a connection by much more than the wake-ups that hosting saves.
const LONG_SYNC: Duration = Duration::from_micros(600);
/// A thread that uses a larger share of a core limits the throughput.
const OVERLOAD: f64 = 0.9;
/// Overload counts after this many windows in a row, so that bursts do not.
const OVERLOAD_WINDOWS: u32 = 4;
/// The pause after an overload. The next attempt limits the throughput again for a fiftieth of this time.
const OVERLOAD_PAUSE: Duration = Duration::from_secs(10);

/// What the log thread has observed. It hosts nothing at first.
#[derive(Debug, Default)]
pub(super) struct Policy {
    /// The syncs of the current window.
    short_syncs: u32,
    long_syncs: u32,
    long_sync_time: Duration,
    is_disk_fast: bool,
    overloaded_windows: u32,
    pause: Duration,
}

impl Policy {
    pub(super) fn synced(&mut self, elapsed: Duration) {
        if elapsed > LONG_SYNC {
            self.long_syncs = self.long_syncs.saturating_add(1);
            self.long_sync_time += elapsed;
        } else {
            self.short_syncs = self.short_syncs.saturating_add(1);
        }
    }

    /// Ends a window in which the thread has used `cpu_time`. Returns whether it may host connections in the next one.
    pub(super) fn end_window(&mut self, length: Duration, cpu_time: Duration) -> bool {
        if self.short_syncs > 0 || self.long_syncs > 0 {
            self.is_disk_fast = self.long_syncs < self.short_syncs && self.long_sync_time < length / 2;
        }
        (self.short_syncs, self.long_syncs, self.long_sync_time) = (0, 0, Duration::ZERO);
        let is_overloaded = cpu_time > length.mul_f64(OVERLOAD);
        self.overloaded_windows = if is_overloaded { OVERLOAD_WINDOWS.min(self.overloaded_windows + 1) } else { 0 };
        self.pause = if self.overloaded_windows == OVERLOAD_WINDOWS {
            OVERLOAD_PAUSE
        } else {
            self.pause.saturating_sub(length)
        };
        self.is_disk_fast && self.pause.is_zero()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Duration = Duration::from_micros(100);

    fn window(policy: &mut Policy, syncs: &[Duration], cpu_share: f64) -> bool {
        syncs.iter().for_each(|elapsed| policy.synced(*elapsed));
        policy.end_window(WINDOW, WINDOW.mul_f64(cpu_share))
    }

    #[test]
    fn hosting_needs_mostly_short_syncs() {
        let mut policy = Policy::default();
        assert!(!window(&mut policy, &[], 0.0), "nothing is known");
        assert!(window(&mut policy, &[SHORT, SHORT, WINDOW / 4], 0.5), "a single stall");
        assert!(window(&mut policy, &[], 0.0), "an idle log");
        assert!(!window(&mut policy, &[SHORT, SHORT, WINDOW * 3 / 4], 0.5), "a large write");
        assert!(window(&mut policy, &[SHORT], 0.5));
        assert!(!window(&mut policy, &[Duration::from_millis(2)], 0.1), "a slow device");
    }

    #[test]
    fn a_lasting_overload_pauses_hosting() {
        let mut policy = Policy::default();
        assert!((1..OVERLOAD_WINDOWS).all(|_| window(&mut policy, &[SHORT], 1.0)));
        assert!(window(&mut policy, &[SHORT], 0.8), "it was a burst");
        assert!((1..OVERLOAD_WINDOWS).all(|_| window(&mut policy, &[SHORT], 1.0)));
        assert!(!window(&mut policy, &[SHORT], 1.0));
        let paused = (1..).find(|_| window(&mut policy, &[SHORT], 0.1)).unwrap();
        assert_eq!(WINDOW * paused, OVERLOAD_PAUSE);
    }
}
