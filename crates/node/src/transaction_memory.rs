//! Limits the messages that the open transactions of a node hold.
//!
//! They cannot be evicted. If they raised the memory alarm, it would block the publishes that precede their commits, and never clear.
//! That can still happen below the limit if the node needs much other memory. The transactions are then aborted.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::Node;

/// The rest of the watermark is for the node's other memory.
const MAX_QUARTERS_OF_WATERMARK: u64 = 3;
/// A transaction may always hold this much, so that the large transactions of one client do not fail the small ones of others.
const GUARANTEED_BYTES: u64 = 1 << 20;
/// The memory of a held message beyond its contents: its route, its place in a growing list, and allocator overhead.
const MESSAGE_OVERHEAD_BYTES: u64 = 512;
/// How long transactions may hold the memory alarm. Their clients can still commit, and other memory can still be freed.
const ALARM_TIMEOUT: Duration = Duration::from_secs(10);

/// The size above which a transaction is aborted when transactions have held the alarm for this long. Large ones go first.
pub(crate) fn abort_threshold(held_for: Duration) -> u64 {
    match held_for.as_secs() / ALARM_TIMEOUT.as_secs() {
        0 => u64::MAX,
        1 => GUARANTEED_BYTES,
        _ => 0,
    }
}

/// One holder's part of the node's total. It is released when the value is dropped.
#[derive(Debug, Default)]
pub struct TransactionMemory {
    bytes: u64,
    /// Set by the first message.
    total: Option<Arc<AtomicU64>>,
}

impl TransactionMemory {
    /// Counts a message. The first one is always accepted, because its commit needs no further publish.
    ///
    /// # Errors
    /// The node's limit in bytes, if the message would exceed it. The message is not counted then.
    pub fn try_add(&mut self, node: &Node, bytes: u64) -> Result<(), u64> {
        let limit = node.settings().memory_high_watermark_bytes.bytes() / 4 * MAX_QUARTERS_OF_WATERMARK;
        let bytes = bytes + MESSAGE_OVERHEAD_BYTES;
        let is_guaranteed = self.bytes == 0 || self.bytes + bytes <= GUARANTEED_BYTES;
        let total = self.total.get_or_insert_with(|| Arc::clone(&node.alarms().transaction_bytes));
        let add = |total: u64| Some(total + bytes).filter(|sum| is_guaranteed || *sum <= limit);
        total.try_update(Ordering::Relaxed, Ordering::Relaxed, add).map_err(|_| limit)?;
        self.bytes += bytes;
        Ok(())
    }

    /// Stops counting a message that [`Self::try_add`] has accepted with this size.
    pub fn remove(&mut self, bytes: u64) {
        let bytes = (bytes + MESSAGE_OVERHEAD_BYTES).min(self.bytes);
        self.bytes -= bytes;
        if let Some(total) = &self.total {
            total.fetch_sub(bytes, Ordering::Relaxed);
        }
    }

    /// Whether the transaction must be aborted, so that the memory alarm can clear. [`inboxes::Event::Alarm`] announces a change.
    #[must_use]
    pub fn must_abort(&self, node: &Node) -> bool {
        self.bytes > node.alarms().transaction_abort_bytes.load(Ordering::Relaxed)
    }
}

impl Drop for TransactionMemory {
    fn drop(&mut self) {
        if let Some(total) = &self.total {
            total.fetch_sub(self.bytes, Ordering::Relaxed);
        }
    }
}
