//! Detects that a client has disconnected while its socket is not read.

use std::io;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use socket2::{SockRef, TcpKeepalive};
use tokio::io::Interest;
use tokio::net::TcpStream;

/// The time before the first check, and between checks. A shorter alarm discards no input of a client that has closed its socket.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The idle time before a TCP keepalive probe. A FIN cannot arrive while the receive buffer is full, so only a probe or other output
/// finds out that the client's socket no longer exists.
const KEEPALIVE_TIME: Duration = Duration::from_secs(10);
/// Input is stalled after this time without progress. Ordinary backpressure ends sooner, so it has no effect on the last requests of a
/// client that closes its socket without waiting.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The time between the checks for a disconnect while the input is stalled.
pub const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Exists while a socket is not read.
#[derive(Debug)]
pub struct DisconnectWatch {
    next_check: Instant,
    /// Whether the socket had keepalive before the first check, and its idle time.
    original_keepalive: Option<(bool, Duration)>,
}

impl DisconnectWatch {
    /// Begins a watch. It makes no system call before the first check.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self { next_check: now + CHECK_INTERVAL, original_keepalive: None }
    }

    /// When the next check is due.
    #[must_use]
    pub fn next_check(&self) -> Instant {
        self.next_check
    }

    /// Returns whether a check is due, and schedules the next one if it is.
    pub fn take_due(&mut self, now: Instant) -> bool {
        let is_due = self.next_check <= now;
        if is_due {
            self.next_check = now + CHECK_INTERVAL;
        }
        is_due
    }

    /// Whether the client has closed or reset the connection. Its unread input stays in the socket.
    pub fn is_closed(&mut self, stream: &TcpStream) -> bool {
        if self.original_keepalive.is_none() {
            self.original_keepalive = replace_keepalive(stream, (true, KEEPALIVE_TIME)).ok();
        }
        is_read_closed(stream)
    }

    /// Restores the socket's options, because it is read again.
    pub fn end(&self, stream: &TcpStream) {
        if let Some(original) = self.original_keepalive {
            // This fails only for a broken socket, which the next read reports.
            let _ = replace_keepalive(stream, original);
        }
    }
}

/// Whether the runtime has seen the peer close or reset the connection. This reads no input and makes no system call.
#[must_use]
pub fn is_read_closed(stream: &TcpStream) -> bool {
    let readiness = pin!(stream.ready(Interest::READABLE)).poll(&mut Context::from_waker(Waker::noop()));
    matches!(readiness, Poll::Ready(Ok(ready)) if ready.is_read_closed())
}

fn replace_keepalive(stream: &TcpStream, (is_enabled, time): (bool, Duration)) -> io::Result<(bool, Duration)> {
    let socket = SockRef::from(stream);
    let previous = (socket.keepalive()?, socket.tcp_keepalive_time()?);
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(time))?;
    socket.set_keepalive(is_enabled)?;
    Ok(previous)
}
