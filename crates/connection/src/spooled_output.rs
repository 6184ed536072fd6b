//! Moves the output of a client that does not read to disk during a memory alarm.
//!
//! Such a client can be waiting for a blocked publish on another connection. Its unread deliveries would then keep the alarm set.

use std::io;
use std::time::Instant;

use amqp::Outbox;
use durable::Spool;
use node::{Node, Reservation};

/// The size of one write or read. One block stays in memory.
const BLOCK_BYTES: usize = 32 * 1024;

/// The offloaded part of an outbox.
pub(crate) struct SpooledOutput {
    /// Its file is closed after each use, because the connection limit allows for only one file descriptor per client.
    spool: Spool,
    /// The disk space of `spool`.
    reservations: Vec<Reservation>,
    /// When [`Self::offload`] last ran.
    pub(crate) attempted_at: Instant,
}

impl SpooledOutput {
    pub(crate) fn new(node: &Node, now: Instant) -> Self {
        Self { spool: Spool::new(node.store().fs(), node.store().dir()), reservations: Vec::new(), attempted_at: now }
    }

    /// Whether the memory alarm is set, and offloading may free memory. The first offload has no minimum size, because the last
    /// unwritten bytes of a message keep its whole buffer allocated.
    #[inline]
    pub(crate) fn is_needed(node: &Node, outbox: &Outbox, spooled: Option<&Self>) -> bool {
        let has_offloaded = spooled.is_some_and(|it| !it.reservations.is_empty());
        let tolerated_bytes = if has_offloaded { 2 * BLOCK_BYTES } else { 0 };
        outbox.resident_bytes() > tolerated_bytes && node.alarms().is_memory_short() && !node.alarms().is_disk_short()
    }

    /// Moves the contents of the outbox to disk if there is room. [`Self::refill`] must follow.
    pub(crate) fn offload(&mut self, node: &Node, outbox: &mut Outbox, now: Instant) {
        self.attempted_at = now;
        let before = outbox.resident_bytes();
        let Some(reservation) = node.alarms().reserve_spool_space(before as u64) else { return };
        outbox.offload(BLOCK_BYTES, |block| self.spool.append(block));
        self.spool.close();
        if outbox.resident_bytes() < before {
            self.reservations.push(reservation);
        }
    }

    /// Reads the next block if the outbox needs it.
    pub(crate) fn refill(&mut self, outbox: &mut Outbox) -> io::Result<()> {
        if outbox.starts_offloaded() {
            outbox.reload(self.spool.read_block()?.into());
            self.spool.close();
        }
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.spool.unread_bytes() == 0
    }
}
