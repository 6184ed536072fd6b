//! Decides whether the log thread may host connections.
//!
//! A hosted connection is not served during a sync, and all hosted connections share one core. Hosting therefore needs short
//! syncs and spare CPU time.

use std::time::Duration;

/// The interval between decisions.
pub(super) const WINDOW: Duration = Duration::from_millis(50);
/// Even a fast device takes longer for a large write. That delays a connection by much more than the wake-ups that hosting saves.
const LONG_SYNC: Duration = Duration::from_millis(2);
/// A thread that uses a larger share of a core limits the throughput.
const OVERLOAD: f64 = 0.9;
/// Overload counts after this many windows in a row, so that bursts do not.
const OVERLOAD_WINDOWS: u32 = 4;
/// The pause after an overload. The next attempt limits the throughput again for a fiftieth of this time.
const OVERLOAD_PAUSE: Duration = Duration::from_secs(10);

/// What the log thread has observed. It hosts nothing at first.
#[derive(Debug, Default)]
pub(super) struct Policy {
    /// The writer's class of the device at the last sync of the current window, if there was one.
    is_device_slow: Option<bool>,
    /// The total duration of the window's long syncs.
    long_sync_time: Duration,
    is_disk_fast: bool,
    overloaded_windows: u32,
    pause: Duration,
}

impl Policy {
    pub(super) fn synced(&mut self, elapsed: Duration, is_device_slow: bool) {
        self.is_device_slow = Some(is_device_slow);
        if elapsed > LONG_SYNC {
            self.long_sync_time += elapsed;
        }
    }

    /// Ends a window in which the thread has used `cpu_time`. Returns whether it may host connections in the next one.
    pub(super) fn end_window(&mut self, length: Duration, cpu_time: Duration) -> bool {
        if let Some(is_device_slow) = self.is_device_slow.take() {
            self.is_disk_fast = !is_device_slow && self.long_sync_time < length / 2;
        }
        self.long_sync_time = Duration::ZERO;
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
        syncs.iter().for_each(|elapsed| policy.synced(*elapsed, false));
        policy.end_window(WINDOW, WINDOW.mul_f64(cpu_share))
    }

    #[test]
    fn hosting_needs_a_fast_device_and_few_long_syncs() {
        let mut policy = Policy::default();
        assert!(!window(&mut policy, &[], 0.0), "nothing is known");
        assert!(window(&mut policy, &[SHORT, SHORT, WINDOW / 4], 0.5), "a single stall");
        assert!(window(&mut policy, &[], 0.0), "an idle log");
        assert!(!window(&mut policy, &[SHORT, SHORT, WINDOW * 3 / 4], 0.5), "a large write");
        assert!(window(&mut policy, &[SHORT], 0.5));
        assert!(window(&mut policy, &[LONG_SYNC / 2; 30], 0.4), "a busy CPU delays the syncs");
        policy.synced(LONG_SYNC / 2, true);
        assert!(!window(&mut policy, &[], 0.1), "a slow device");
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
