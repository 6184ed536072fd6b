//! How many connections are let in within a second (`connection_rate`). Those beyond wait in the system's line for the port, and come in when it is their turn: a wave of
//! clients that come back together does not take the processor from those that are there.

use std::num::NonZero;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// A pause that is shorter is not worth a timer.
const SHORTEST_PAUSE: Duration = Duration::from_millis(1);

/// The turns of all listeners together.
#[derive(Debug)]
pub(crate) struct ConnectionRate {
    /// From one turn to the next.
    interval: Duration,
    /// When the next turn would be, if all came evenly.
    next: Mutex<Instant>,
}

impl ConnectionRate {
    pub(crate) fn new(per_second: NonZero<u32>) -> Self {
        Self { interval: Duration::from_secs(1) / per_second.get(), next: Mutex::new(Instant::now()) }
    }

    /// Returns when another connection may come in. A second's worth may come at once.
    pub(crate) async fn turn(&self) {
        let now = Instant::now();
        let begin = self.reserve(now);
        if begin > now + SHORTEST_PAUSE {
            sleep_until(begin).await;
        }
    }

    /// When the next turn is, for a caller now.
    fn reserve(&self, now: Instant) -> Instant {
        let mut next = self.next.lock();
        *next = (*next).max(now) + self.interval;
        next.checked_sub(Duration::from_secs(1)).map_or(now, |begin| begin.max(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_second_has_comes_at_once_and_others_evenly() {
        let rate = ConnectionRate::new(NonZero::new(10).expect("10"));
        let now = Instant::now() + Duration::from_secs(5);
        let times: Vec<_> = (0..13).map(|_| (rate.reserve(now) - now).as_millis()).collect();
        assert_eq!(times, [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 100, 200, 300]);
        let later = now + Duration::from_secs(60);
        assert_eq!(rate.reserve(later), later);
    }
}
