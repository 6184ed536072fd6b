//! Limits the bytes that a leader has proposed and not yet passed to the application.
//!
//! The `raft` crate's `max_uncommitted_size` is unsuitable for two reasons. It counts a configuration change when that is proposed, and
//! never subtracts it, because the log does not keep the counted encoding. An entry above the limit then waits for the rest of the term.
//! It also records a refused configuration change as pending, which blocks the next one in an idle group.

use std::collections::VecDeque;

/// The proposals of the current term that are in flight.
#[derive(Default)]
pub(super) struct Uncommitted {
    /// The index and the payload size of each, in log order.
    entries: VecDeque<(u64, u64)>,
    bytes: u64,
}

impl Uncommitted {
    /// Whether a further proposal fits. One that exceeds `limit` fits if it is the only one.
    pub(super) fn has_room(&self, bytes: u64, limit: u64) -> bool {
        self.entries.is_empty() || self.bytes + bytes <= limit
    }

    pub(super) fn add(&mut self, index: u64, bytes: u64) {
        self.entries.push_back((index, bytes));
        self.bytes += bytes;
    }

    /// Removes the proposals up to and including `index`.
    pub(super) fn release(&mut self, index: u64) {
        while let Some((_, bytes)) = self.entries.pop_front_if(|(proposed, _)| *proposed <= index) {
            self.bytes -= bytes;
        }
    }
}
