//! Other work that the writer thread does while it waits for submissions.

use std::{
    task::{Context, Poll},
    time::Duration,
};

/// Uses the writer thread between its turns. Submissions that it makes there need no wake-up.
pub trait Tenant: Send {
    /// Reports the duration of a completed sync, and whether the writer now treats the device as slow.
    fn synced(&mut self, elapsed: Duration, is_device_slow: bool);

    /// Works until `poll_writer` is ready or `timeout` has passed. Returns `false` at once if it has no work, and the
    /// writer then sleeps until a submission or [`Log::interrupt`](super::Log::interrupt).
    fn run(&mut self, poll_writer: &dyn Fn(&mut Context<'_>) -> Poll<()>, timeout: Duration) -> bool;
}
