//! Limits the bytes of a connection that its shards have not applied yet. This slows publishers to the pace of their queues.

use node::{Alarms, Reservation};

/// The window of every connection. It keeps a shard busy while the next batches are prepared.
const BASE_BYTES: usize = 1 << 20;
/// The largest window. It covers a round trip of 64 ms.
const MAX_BYTES: usize = 16 << 20;
/// A window holds this many large batches, so that receiving, writing and delivering overlap.
const LARGE_BATCHES: usize = 3;
/// A window holds this much for each millisecond of the round trip between nodes. That is about the rate of one busy publisher.
const BYTES_PER_MS: usize = 256 << 10;

/// The bytes in flight, and their limit.
#[derive(Debug, Default)]
pub(crate) struct PublishWindow {
    in_flight_bytes: usize,
    /// The part of the window above [`BASE_BYTES`]. It is released when the base window has room again.
    extension: Option<Box<Reservation>>,
    /// A batch has been applied from a full base window since the last attempt to extend it. A stalled publisher makes no further attempt.
    was_full: bool,
}

impl PublishWindow {
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        let extension = || self.extension.as_ref().map_or(0, |extension| extension.bytes());
        self.in_flight_bytes.checked_sub(BASE_BYTES).is_some_and(|excess| excess as u64 >= extension())
    }

    /// Counts a batch that has been sent to a shard.
    #[inline]
    pub(crate) fn sent(&mut self, bytes: usize, alarms: &Alarms) {
        self.in_flight_bytes += bytes;
        if self.in_flight_bytes >= BASE_BYTES && self.extension.is_none() && std::mem::take(&mut self.was_full) {
            let wanted = extension_bytes(bytes, alarms.round_trip_ms());
            self.extension = wanted.and_then(|bytes| alarms.reserve_window(bytes as u64)).map(Box::new);
        }
    }

    /// Counts an applied batch. Returns whether nothing is in flight any more.
    #[inline]
    pub(crate) fn applied(&mut self, bytes: usize) -> bool {
        self.was_full |= self.in_flight_bytes >= BASE_BYTES;
        self.in_flight_bytes -= bytes;
        if self.in_flight_bytes < BASE_BYTES {
            self.extension = None;
        }
        self.in_flight_bytes == 0
    }
}

/// By how much a window should exceed [`BASE_BYTES`]. Returns `None` if that is enough, or if one batch fills the largest window.
fn extension_bytes(batch_bytes: usize, round_trip_ms: u64) -> Option<usize> {
    let for_network = usize::try_from(round_trip_ms).unwrap_or(usize::MAX).saturating_mul(BYTES_PER_MS);
    let window = batch_bytes.saturating_mul(LARGE_BATCHES).max(for_network).min(MAX_BYTES);
    (window > BASE_BYTES.max(batch_bytes)).then(|| window - BASE_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_batches_and_long_round_trips_extend_a_window() {
        assert_eq!(extension_bytes(128 << 10, 4), None);
        assert_eq!(extension_bytes(128 << 10, 20), Some(4 << 20));
        assert_eq!(extension_bytes(128 << 10, u64::MAX), Some(MAX_BYTES - BASE_BYTES));
        assert_eq!(extension_bytes(4 << 20, 0), Some(11 << 20));
        assert_eq!(extension_bytes(MAX_BYTES, 20), None);
    }
}
