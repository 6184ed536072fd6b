//! Bounds the time that a node needs to reach a host that has been down.
//!
//! The kernel doubles the interval between the SYN packets of one attempt. With a raised election timeout, an attempt lasts so long that
//! this interval exceeds `cluster.formation_delay`. Empty nodes would then form a second cluster before the first one contacts them.

use std::time::Duration;

use tokio::time::{sleep, timeout};

/// The age at which an attempt is repeated. Until then, its SYN packets are at most two seconds apart.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// Returns the result of the first attempt that ends. The initial attempt is never cancelled, because a slow link can need its time.
pub(super) async fn first_result<T, F: Future<Output = T>>(connect: impl Fn() -> F) -> T {
    let retries = async {
        sleep(RETRY_AFTER).await;
        loop {
            if let Ok(result) = timeout(RETRY_AFTER, connect()).await {
                return result;
            }
        }
    };
    tokio::select! {
        result = connect() => result,
        result = retries => result,
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    /// Sends SYN packets with the kernel's backoff until one arrives after `host_starts`.
    async fn connect(host_starts: Instant) {
        let mut backoff = Duration::from_secs(1);
        while Instant::now() < host_starts {
            sleep(backoff).await;
            backoff *= 2;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_returning_host_is_reached_within_two_seconds() {
        for downtime in 0..120 {
            let host_starts = Instant::now() + Duration::from_millis(500 * downtime);
            first_result(|| connect(host_starts)).await;
            assert!(host_starts.elapsed() <= Duration::from_secs(2), "after {downtime} half seconds");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_attempt_completes() {
        let connected = timeout(4 * RETRY_AFTER, first_result(|| sleep(3 * RETRY_AFTER))).await;
        assert!(connected.is_ok());
    }
}
