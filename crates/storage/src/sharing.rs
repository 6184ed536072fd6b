//! Estimates how much of a file is live when several queues share a message.
//!
//! Every queue retains and releases a message by itself, so a file's live count includes a shared message once per queue. That count
//! decides exactly when the file is unused. It does not say how much a compaction would copy, and a release does not say whether it was
//! the message's last one.

/// The bytes that one more queue adds to a stored message: its ID in a log entry, or its reference in a segment.
const REFERENCE_BYTES: u64 = 3;

/// The shared messages that were written to a file. The unit is that of the file's live count: bytes in the log, messages in a segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sharing {
    /// What they occupy in the file. At most `counted`.
    pub(crate) stored: u64,
    /// What they add to the live count while all their queues hold them.
    pub(crate) counted: u64,
}

impl Sharing {
    /// Adds messages in the log that have `bytes` bytes, and that were retained `references` times with `retained_bytes` in total.
    #[inline]
    pub fn add(&mut self, bytes: u64, references: u64, retained_bytes: u64) {
        self.stored += (bytes + references * REFERENCE_BYTES).min(retained_bytes);
        self.counted += retained_bytes;
    }

    /// Whether no message is shared.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.counted == 0
    }

    /// The least that the live messages can occupy at this live count, if all shared messages have equally many queues.
    ///
    /// The result is exact if no message is shared, and while all queues hold all shared messages. Otherwise it is too low, so that a
    /// compaction can come early, but dead data never counts as live.
    pub(crate) fn occupied(&self, live: u64) -> u64 {
        if live >= self.counted {
            return live - self.counted + self.stored;
        }
        (u128::from(live) * u128::from(self.stored)).div_ceil(self.counted.into()) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_message_counts_once_and_others_count_in_full() {
        assert_eq!(Sharing::default().occupied(700), 700);
        let mut sharing = Sharing::default();
        (0..2).for_each(|_| sharing.add(1000, 100, 100_000));
        assert_eq!(sharing.occupied(200_000 + 700), 2 * 1300 + 700);
        assert_eq!(sharing.occupied(100_000), 1300, "all queues have released one of the two messages");
        assert_eq!((sharing.occupied(1), sharing.occupied(0)), (1, 0));
    }
}
