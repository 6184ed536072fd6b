//! Limits the byte rate of background work.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Time that was spent on the work itself counts towards the delay, up to this much.
const MAX_CREDIT: Duration = Duration::from_millis(100);

/// A limit that any number of tasks can share.
#[derive(Debug)]
pub(crate) struct RateLimit {
    /// 0 means unlimited.
    bytes_per_second: u64,
    /// When the bytes so far are within the limit.
    paid_until: Mutex<Option<Instant>>,
}

impl RateLimit {
    pub(crate) fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second, paid_until: Mutex::new(None) }
    }

    /// Counts bytes that were processed, and waits until the average rate is within the limit again.
    pub(crate) async fn consume(&self, bytes: u64) {
        if let Some(until) = self.delay_until(bytes, Instant::now()) {
            tokio::time::sleep_until(until).await;
        }
    }

    fn delay_until(&self, bytes: u64, now: Instant) -> Option<Instant> {
        let cost = Duration::from_micros(bytes.saturating_mul(1_000_000).checked_div(self.bytes_per_second)?);
        let mut paid_until = self.paid_until.lock();
        let start = paid_until.map_or(now, |until| until.max(now.checked_sub(MAX_CREDIT).unwrap_or(now)));
        Some(*paid_until.insert(start + cost)).filter(|until| *until > now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_add_up_and_idle_time_earns_little_credit() {
        let (limit, start) = (RateLimit::new(1000), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        assert_eq!(limit.delay_until(500, start), Some(at(500)));
        assert_eq!(limit.delay_until(500, start), Some(at(1000)));
        assert_eq!(limit.delay_until(500, at(60_000)), Some(at(60_400)));
        assert_eq!(RateLimit::new(0).delay_until(u64::MAX, start), None);
    }
}
