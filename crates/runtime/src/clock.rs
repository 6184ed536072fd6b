//! The cluster time: milliseconds since the Unix epoch, for TTLs, delays, expiry and retention.
//!
//! The cluster time is the monotonic clock plus an offset. The `replication` crate derives the offset from the system clocks of a
//! majority of the voters and calls [`set_offsets`]. A process that runs no node uses the system clock at its first reading.
//!
//! A deadline is computed from [`latest_ms`] and compared with [`now_ms`]. The two differ only while the voters' clocks disagree, or
//! have just stepped forwards. Both can therefore delay the expiry of a new message, but cannot advance it.

use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::time::Sleep;

use crate::simulated;

/// The origin of [`monotonic_ms`].
static START: OnceLock<Instant> = OnceLock::new();
static OFFSETS: Offsets = Offsets::new();

/// The longest sleep of a [`Timer`]. The cluster time can step forwards while a task sleeps.
const MAX_SLEEP: Duration = Duration::from_secs(1);

/// A system clock that is ahead of the cluster time by more than this many milliseconds has stepped. Less is drift or rounding.
const MIN_STEP_MS: u64 = 1000;

/// The cluster time. It is close to the epoch until a cluster node has learned the time, so no deadline is due before that.
///
/// A correction can set it back by one millisecond.
pub fn now_ms() -> u64 {
    agreed_bounds_ms().0
}

/// The latest time that it can be. Timestamps from which deadlines are computed use it.
pub fn latest_ms() -> u64 {
    bounds_ms().1
}

/// [`now_ms`] and [`latest_ms`] from one reading of the clock.
pub fn bounds_ms() -> (u64, u64) {
    let (now, latest) = agreed_bounds_ms();
    // The offsets follow a step only at their next update.
    let system = with_offsets(|offsets| offsets.is_sole_voter.load(Ordering::Relaxed)).then(system_ms);
    (now, system.filter(|system| system.saturating_sub(latest) > MIN_STEP_MS).unwrap_or(latest))
}

fn agreed_bounds_ms() -> (u64, u64) {
    simulated::with_clock(simulated::Clock::bounds_ms).unwrap_or_else(|| OFFSETS.bounds_ms(elapsed_ms(), system_ms))
}

/// The system clock of this machine, in milliseconds since the Unix epoch. It can be wrong, and must not decide an expiry.
pub fn system_ms() -> u64 {
    simulated::with_clock(simulated::Clock::system_ms)
        .unwrap_or_else(|| millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()))
}

/// The monotonic clock, in milliseconds since its first reading.
pub fn monotonic_ms() -> u64 {
    simulated::with_clock(simulated::Clock::monotonic_ms).unwrap_or_else(elapsed_ms)
}

/// Sets by how much [`now_ms`] and [`latest_ms`] exceed [`monotonic_ms`].
pub fn set_offsets(now_ms: u64, latest_ms: u64) {
    with_offsets(|offsets| offsets.set(now_ms, latest_ms));
}

/// Stops [`now_ms`] at this time until the next call, so that a jump of the monotonic clock expires nothing. Call it after
/// [`set_offsets`].
pub fn set_ceiling(time_ms: u64) {
    with_offsets(|offsets| offsets.ceiling_ms.store(time_ms, Ordering::Release));
}

/// Keeps [`now_ms`] at this time or later, so that it stands still after a lower offset instead of stepping back. Call it before
/// [`set_offsets`].
pub fn set_floor(time_ms: u64) {
    with_offsets(|offsets| offsets.floor_ms.store(time_ms, Ordering::Relaxed));
}

/// Sets whether this node's system clock alone decides the cluster time. [`latest_ms`] then follows a forward step at once.
pub fn set_sole_voter(is_sole_voter: bool) {
    with_offsets(|offsets| offsets.is_sole_voter.store(is_sole_voter, Ordering::Relaxed));
}

fn with_offsets<T>(call: impl Fn(&Offsets) -> T) -> T {
    simulated::with_clock(|clock| call(&clock.offsets)).unwrap_or_else(|| call(&OFFSETS))
}

/// The differences between the cluster time and the monotonic clock.
#[derive(Debug)]
pub(crate) struct Offsets {
    /// Zero until the first reading or the first call of [`Offsets::set`].
    now_ms: AtomicU64,
    latest_ms: AtomicU64,
    /// A cluster time; see [`set_ceiling`].
    ceiling_ms: AtomicU64,
    /// A cluster time; see [`set_floor`].
    floor_ms: AtomicU64,
    is_sole_voter: AtomicBool,
}

impl Offsets {
    pub(crate) const fn new() -> Self {
        Self {
            now_ms: AtomicU64::new(0),
            latest_ms: AtomicU64::new(0),
            ceiling_ms: AtomicU64::new(u64::MAX),
            floor_ms: AtomicU64::new(0),
            is_sole_voter: AtomicBool::new(false),
        }
    }

    fn set(&self, now_ms: u64, latest_ms: u64) {
        // A reader that sees a lower offset also sees the floor.
        self.now_ms.store(now_ms.max(1), Ordering::Release);
        // A reader that sees a lower upper bound also sees the step that justifies it.
        self.latest_ms.store(latest_ms, Ordering::Release);
    }

    pub(crate) fn bounds_ms(&self, monotonic_ms: u64, system_ms: impl FnOnce() -> u64) -> (u64, u64) {
        // A reader that sees a raised ceiling also sees the offset that was corrected before.
        let ceiling = self.ceiling_ms.load(Ordering::Acquire);
        let latest = self.latest_ms.load(Ordering::Acquire);
        let mut now = self.now_ms.load(Ordering::Acquire);
        if now == 0 {
            let initial = system_ms().saturating_sub(monotonic_ms).max(1);
            now =
                self.now_ms.compare_exchange(0, initial, Ordering::Relaxed, Ordering::Relaxed).err().unwrap_or(initial);
        }
        let floor = self.floor_ms.load(Ordering::Relaxed);
        let (now, latest) = (monotonic_ms.saturating_add(now), monotonic_ms.saturating_add(latest.max(now)));
        (now.max(floor).min(ceiling), latest.max(floor))
    }
}

fn elapsed_ms() -> u64 {
    millis(START.get_or_init(Instant::now).elapsed())
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The timer of a task. It stays registered between two waits, because postponing a timer is free and a new one costs a system call.
#[derive(Debug)]
pub struct Timer(Pin<Box<Sleep>>);

impl Default for Timer {
    fn default() -> Self {
        Self(Box::pin(tokio::time::sleep(MAX_SLEEP)))
    }
}

impl Timer {
    /// Waits until [`now_ms`] reaches the deadline. The clock has a resolution of one millisecond, so the wait can be that much longer.
    pub async fn sleep_until(&mut self, deadline_ms: u64) {
        while let left @ 1.. = deadline_ms.saturating_sub(now_ms()) {
            let left = Duration::from_millis(left);
            let wait = if simulated::is_on() { left } else { left.min(MAX_SLEEP) };
            self.0.as_mut().reset(tokio::time::Instant::now() + wait);
            self.0.as_mut().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_system_clock_is_read_once_until_offsets_are_set() {
        let offsets = Offsets::new();
        assert_eq!(offsets.bounds_ms(10, || 5000), (5000, 5000));
        assert_eq!(offsets.bounds_ms(20, || 9000), (5010, 5010));
        offsets.set(0, 0);
        assert_eq!(offsets.bounds_ms(30, || 9000), (31, 31));
        offsets.set(7000, 8000);
        assert_eq!(offsets.bounds_ms(40, || 9000), (7040, 8040));
    }

    #[test]
    fn the_time_stands_still_after_a_lower_offset() {
        let offsets = Offsets::new();
        offsets.floor_ms.store(7100, Ordering::Relaxed);
        offsets.set(6984, 6984);
        assert_eq!([100, 116, 120].map(|ms| offsets.bounds_ms(ms, || 0)), [(7100, 7100), (7100, 7100), (7104, 7104)]);
    }

    #[test]
    fn the_ceiling_stops_only_the_lower_bound() {
        let offsets = Offsets::new();
        offsets.set(7000, 7000);
        offsets.ceiling_ms.store(7100, Ordering::Relaxed);
        assert_eq!(offsets.bounds_ms(40, || 0), (7040, 7040));
        assert_eq!(offsets.bounds_ms(5000, || 0), (7100, 12_000));
    }
}
