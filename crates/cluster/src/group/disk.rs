//! Estimates the write latency of this node's disk from the log's completions. All groups of the node share the estimate.
//!
//! A large write does not indicate a slow disk. Each write therefore has a due time, at which a disk with a low throughput would have
//! written all bytes submitted so far. Only the time after that counts as delay.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// The assumed throughput of the slowest healthy disk: a hard disk that also has other work.
const MIN_BYTES_PER_SECOND: u64 = 16 << 20;

/// The estimate. Times are in microseconds, on the clock that is given to the node.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    /// When all submitted bytes would be written at [`MIN_BYTES_PER_SECOND`].
    busy_until: AtomicU64,
    /// The recent maximum delay. Each faster write reduces it by one eighth.
    delay: AtomicU64,
}

impl Disk {
    /// Records a submitted write, and returns its due time.
    pub(crate) fn submit(&self, bytes: usize, now: Duration) -> Duration {
        let busy = Duration::from_micros(self.busy_until.load(Ordering::Relaxed)).max(now);
        let until = busy + Duration::from_micros(bytes as u64 * 1_000_000 / MIN_BYTES_PER_SECOND);
        self.busy_until.store(micros(until), Ordering::Relaxed);
        until
    }

    /// Records a write that completed this long after its due time.
    pub(crate) fn took(&self, late: Duration) {
        let before = self.delay.load(Ordering::Relaxed);
        self.delay.store(micros(late).max(before - before / 8), Ordering::Relaxed);
    }

    /// The recent maximum latency of a small write.
    pub(crate) fn delay(&self) -> Duration {
        Duration::from_micros(self.delay.load(Ordering::Relaxed))
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_is_what_the_bytes_do_not_explain() {
        let (ms, disk) = (Duration::from_millis, Disk::default());
        assert_eq!(disk.submit(0, ms(1000)), ms(1000));
        let large = disk.submit(32 << 20, ms(1000));
        assert_eq!(large, ms(3000));
        assert_eq!(disk.submit(0, ms(1500)), ms(3000), "it waits behind the large one");
        assert_eq!(disk.submit(0, ms(4000)), ms(4000));
        disk.took(ms(80));
        disk.took(ms(0));
        assert_eq!(disk.delay(), ms(70));
        disk.took(ms(90));
        assert_eq!(disk.delay(), ms(90));
    }
}
