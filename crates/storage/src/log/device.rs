//! Classifies the device by its recent syncs, so that the writer can choose how to write.
//!
//! On a fast device, a sync costs mainly CPU time, which direct I/O reduces. On a slow device, it costs mainly latency,
//! which overlapping syncs reduce.

use std::time::Duration;

/// A sync of few bytes that takes longer is slow. Local SSDs are faster, and network block storage is slower.
const SLOW_SYNC: Duration = Duration::from_micros(600);
/// The allowance for each byte of a sync: 250 MB/s.
const TIME_PER_BYTE: Duration = Duration::from_nanos(4);
/// A sync within this larger allowance, 83 MB/s, does not count. It can have waited for bandwidth, which overlapping syncs do not add.
const MAX_TIME_PER_BYTE: Duration = Duration::from_nanos(12);
/// The class changes when the score has moved by this much. A slow sync adds one, so single stalls do not change it.
const HYSTERESIS: u8 = 32;
/// What a fast sync subtracts. A busy CPU delays most syncs of a fast device, but a slow device has almost no fast syncs.
const FAST_SYNC_WEIGHT: u8 = 4;
/// Syncs overlap until this many in a row have had no submission waiting behind them.
const CONTENTION_MEMORY: u8 = 32;

/// What the writer has observed. A device counts as fast at first.
#[derive(Debug, Default)]
pub(super) struct Device {
    /// From 0 (fast) to [`HYSTERESIS`] (slow).
    score: u8,
    is_slow: bool,
    /// The syncs that may still overlap without new contention.
    overlap_credit: u8,
}

impl Device {
    /// Records a completed sync. `is_contended`: another submission arrived before it completed.
    pub(super) fn record(&mut self, elapsed: Duration, bytes: u32, is_contended: bool) {
        if elapsed <= SLOW_SYNC + TIME_PER_BYTE * bytes {
            self.score = self.score.saturating_sub(FAST_SYNC_WEIGHT);
        } else if elapsed > SLOW_SYNC + MAX_TIME_PER_BYTE * bytes {
            self.score = HYSTERESIS.min(self.score + 1);
        }
        self.is_slow = if self.is_slow { self.score > 0 } else { self.score == HYSTERESIS };
        self.overlap_credit = if is_contended { CONTENTION_MEMORY } else { self.overlap_credit.saturating_sub(1) };
    }

    pub(super) fn is_slow(&self) -> bool {
        self.is_slow
    }

    /// Whether overlapping syncs would shorten the wait of submissions.
    pub(super) fn wants_overlap(&self) -> bool {
        self.is_slow && self.overlap_credit > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: Duration = Duration::from_micros(100);
    const SLOW: Duration = Duration::from_millis(2);

    fn record(device: &mut Device, times: u8, elapsed: Duration, bytes: u32, is_contended: bool) {
        (0..times).for_each(|_| device.record(elapsed, bytes, is_contended));
    }

    #[test]
    fn stalls_and_large_writes_do_not_make_a_device_slow() {
        let mut device = Device::default();
        for _ in 0..100 {
            record(&mut device, 3, Duration::from_secs(1), 1000, true);
            record(&mut device, 4, FAST, 1000, true);
        }
        record(&mut device, 100, SLOW, 1 << 20, true);
        assert!(!device.is_slow() && !device.wants_overlap());
    }

    #[test]
    fn syncs_that_bandwidth_explains_keep_the_class() {
        for is_slow in [false, true] {
            let mut device = Device::default();
            record(&mut device, HYSTERESIS, if is_slow { SLOW } else { FAST }, 1000, true);
            record(&mut device, 100, Duration::from_millis(32), 4 << 20, true);
            assert_eq!(device.is_slow(), is_slow);
        }
    }

    #[test]
    fn a_device_with_one_fast_sync_in_four_is_fast() {
        let mut device = Device::default();
        for _ in 0..100 {
            record(&mut device, 1, FAST, 1000, true);
            record(&mut device, 3, SLOW, 1000, true);
            assert!(!device.is_slow());
        }
    }

    #[test]
    fn syncs_overlap_only_while_the_device_is_slow_and_contended() {
        let mut device = Device::default();
        record(&mut device, HYSTERESIS, SLOW, 1000, false);
        assert!(device.is_slow() && !device.wants_overlap());
        record(&mut device, 1, SLOW, 1000, true);
        assert!(device.wants_overlap());
        record(&mut device, CONTENTION_MEMORY, SLOW, 1000, false);
        assert!(!device.wants_overlap());
        record(&mut device, HYSTERESIS / FAST_SYNC_WEIGHT - 1, FAST, 1000, true);
        assert!(device.wants_overlap());
        record(&mut device, 1, FAST, 1000, true);
        assert!(!device.is_slow() && !device.wants_overlap());
    }
}
