//! How long the writer has been waiting for the disk. A hung disk reports no error, so only this time reveals it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Written by the writer thread, and read by any thread.
#[derive(Debug)]
pub(super) struct AtDisk {
    opened: Instant,
    /// Microseconds since `opened`, plus one. Zero means that the writer does not wait.
    since_us: AtomicU64,
}

impl AtDisk {
    pub(super) fn new() -> AtDisk {
        AtDisk { opened: Instant::now(), since_us: AtomicU64::new(0) }
    }

    /// Sets the start of the oldest unfinished write or sync.
    pub(super) fn set(&self, since: Option<Instant>) {
        let micros = |since: Instant| u64::try_from((since - self.opened).as_micros() + 1).unwrap_or(u64::MAX);
        self.since_us.store(since.map_or(0, micros), Ordering::Relaxed);
    }

    /// The age of the oldest unfinished write or sync.
    pub(super) fn time(&self) -> Duration {
        match self.since_us.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            since => self.opened.elapsed().saturating_sub(Duration::from_micros(since - 1)),
        }
    }
}
