//! Limits that an operator may move while the node runs. They begin as configured, and are so again at the next start.

use std::sync::atomic::{AtomicU64, Ordering};

/// A limit in bytes that is looked at again and again.
#[derive(Debug)]
pub struct Threshold(AtomicU64);

impl Threshold {
    /// The limit in force, in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Moves it. It applies from the next alarm check on.
    pub fn set(&self, bytes: u64) {
        self.0.store(bytes, Ordering::Relaxed);
    }
}

impl From<u64> for Threshold {
    fn from(bytes: u64) -> Self {
        Self(AtomicU64::new(bytes))
    }
}

impl Clone for Threshold {
    /// One of its own: the settings of one node are not another's.
    fn clone(&self) -> Self {
        self.bytes().into()
    }
}
