//! Waking up at a time, to the microsecond. The runtime's own timers count in milliseconds: at 1,000 messages a second they would send two or
//! three at once, and then the second waits for the first, which is not what a broker does with messages that come one by one.

use std::io;
use std::os::fd::AsFd as _;
use std::time::Instant;

use tokio::net::unix::pipe::Receiver;

/// A timer. Costs a file descriptor from its first use on, which the runtime reads like a pipe.
#[derive(Debug, Default)]
pub(crate) struct Alarm(Option<Receiver>);

impl Alarm {
    /// Returns at this time.
    ///
    /// # Errors
    /// No file descriptor was left.
    pub(crate) async fn wait_until(&mut self, at: Instant) -> io::Result<()> {
        let timer = match &mut self.0 {
            Some(timer) => timer,
            none => match platform::create_timer()? {
                Some(timer) => none.insert(Receiver::from_owned_fd_unchecked(timer)?),
                None => {
                    tokio::time::sleep_until(at.into()).await;
                    return Ok(());
                }
            },
        };
        platform::set_timer(timer.as_fd(), at.saturating_duration_since(Instant::now()))?;
        loop {
            timer.readable().await?;
            match timer.try_read(&mut [0; 8]) {
                // It was due before it was set again.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return read.map(drop),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn it_rings_at_its_time_and_not_before_and_can_be_set_again() {
        let mut alarm = Alarm::default();
        for _ in 0..3 {
            let at = Instant::now() + Duration::from_micros(300);
            alarm.wait_until(at).await.unwrap();
            assert!(Instant::now() >= at);
        }
        let far = Instant::now() + Duration::from_secs(3600);
        assert!(tokio::time::timeout(Duration::from_millis(1), alarm.wait_until(far)).await.is_err());
        alarm.wait_until(Instant::now()).await.unwrap();
    }
}
