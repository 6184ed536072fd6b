//! What a queue needs from the task that runs it: flow control, disk access, and a bound on the length of a turn.

use std::sync::Arc;

use bytes::Bytes;

use crate::{Chunk, ConsumerId, GroupBudget, Message, Place, QueueId, Release, Sequence, Stamp};

/// Long work stops after this many milliseconds and continues in the next turn, so that other queues are served.
const SLICE_MS: u64 = 10;
/// The clock is read once per this many units of work. A unit is one message, or about 100 ns.
const UNITS_PER_CHECK: u32 = 2048;
/// The slice also ends when it has added this many intervals to the queues' removals. Their commit is applied within one turn, and
/// applying an interval takes several times as long as deciding on it.
const MAX_REMOVAL_INTERVALS: usize = 16 * 1024;
/// The units that a read or write counts for.
pub(crate) const DISK_UNITS: u32 = 512;
/// Once late and large reads add up to this many bytes, nothing more is read for consumers in the turn. A read is late after the end of
/// the slice: each op has its own allowance, and a turn can have any number of ops.
const MAX_LIMITED_READ_BYTES: u32 = 4 << 20;
/// A read of this size is large. Within its slice, each shard could otherwise load several large messages before any connection can move
/// one to disk.
const LARGE_READ_BYTES: u32 = 2 << 20;

/// A message that was read from disk.
#[derive(Clone, Debug)]
pub struct LoadedMessage {
    /// The message.
    pub message: Message,
    /// Its enqueue time, TTL and priority.
    pub stamp: Stamp,
    /// Where it begins in its log file; 0 in other files.
    pub offset: u32,
}

/// A message of a non-durable queue that is about to be written to disk.
#[derive(Clone, Copy, Debug)]
pub struct SpilledMessage<'a> {
    /// Its sequence number.
    pub sequence: Sequence,
    /// The message.
    pub message: &'a Message,
    /// Its enqueue time, TTL and priority.
    pub stamp: Stamp,
}

/// The environment of a shard's queues.
pub trait Admission {
    /// Whether the connection of `consumer` can take a message of `bytes`. After `false`, the consumer receives nothing until it
    /// is resumed. The messages of a slow reader therefore wait in the queue, not in front of its socket.
    fn admit(&mut self, consumer: ConsumerId, bytes: usize) -> bool;

    /// A second chance for a refused message that would expire at the end of this turn, as with a TTL of 0. The host admits it if the
    /// refusal was not caused by the consumer's own connection.
    fn admit_expiring(&mut self, _consumer: ConsumerId, _bytes: usize) -> bool {
        false
    }

    /// Like [`Admission::admit`], but counts no message. It precedes a read, so that no body is loaded only to be evicted again.
    fn has_room(&mut self, _consumer: ConsumerId) -> bool {
        true
    }

    /// Whether a `basic.get` of this connection may take a message now. After `false`, the host retries the op later.
    fn may_get(&mut self, _connection: u64) -> bool {
        true
    }

    /// A `basic.get` of this connection has taken a message of `bytes`.
    fn count_get(&mut self, _connection: u64, _bytes: usize) {}

    /// Whether other queues have their turn after the message that was just admitted, because their consumers share a limit
    /// with its consumer.
    fn is_others_turn(&self) -> bool {
        false
    }

    /// Reads a chunk. The result has one element for each of its numbers, which is `None` if the record is absent or lost.
    /// Returns `None` if the disk is temporarily unreadable; the queue then retries.
    fn read_chunk(&mut self, _queue: QueueId, _chunk: &Chunk) -> Option<Vec<Option<LoadedMessage>>> {
        None
    }

    /// Reads bytes of a log file without verifying them. After `None`, the queue reads their chunk instead.
    fn read_unchecked(&mut self, _place: Place, _length: u32) -> Option<Bytes> {
        None
    }

    /// Whether [`Admission::spill`] is worth calling.
    fn can_spill(&self) -> bool {
        true
    }

    /// Writes messages of a non-durable queue, in sequence order, to temporary storage. Returns the [`Chunk::file`] by which
    /// they are read and released, or `None` if the write failed.
    fn spill(&mut self, _messages: &[SpilledMessage<'_>]) -> Option<u64> {
        None
    }

    /// Appends later messages of the same queue to a chunk that [`Admission::spill`] has written. After `false`, the chunk is unchanged.
    fn extend_spilled(&mut self, _file: u64, _messages: &[SpilledMessage<'_>]) -> bool {
        false
    }

    /// A consumer has ended, or could not be attached. It receives no further delivery.
    fn consumer_ended(&mut self, _consumer: ConsumerId) {}

    /// Why a connection releases its consumers and deliveries.
    fn departure(&self, _connection: u64) -> Departure {
        Departure::Client
    }

    /// A monotonic time in milliseconds that also advances within a turn. With a constant time, turns are unbounded.
    fn clock_ms(&self) -> u64 {
        0
    }
}

/// Why a connection releases its consumers and deliveries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Departure {
    /// The client's node keeps running, or has failed. The deliveries count as failed, unless [`Op::Detach`](crate::Op::Detach) reports a
    /// bulk close.
    #[default]
    Client,
    /// The client's node stops or is drained. The client can reconnect to another node.
    OtherNodeStops,
    /// This node stops or is drained, and no other node has taken the queue over. The client cannot reconnect yet.
    ThisNodeStops,
}

/// Why a queue has left work undone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pause {
    /// The time slice is over. The queue continues in the next turn.
    SliceOver,
    /// The disk is unreadable. The queue retries after a delay.
    Unreadable,
}

/// The time that all queues of a shard share for long work in one turn.
#[derive(Debug, Default)]
pub(crate) struct Slice {
    /// The units since the clock was last read.
    units: u32,
    /// When the clock was first read in this slice.
    began_ms: Option<u64>,
    is_over: bool,
    /// The bytes of its late and large reads.
    limited_read_bytes: u32,
    /// The intervals that TTLs and length limits have added to the queues' removals.
    removal_intervals: usize,
}

/// The node's memory budgets, as of the end of the last turn. The default is unlimited.
#[derive(Debug, Default)]
pub(crate) struct Budgets {
    pub(crate) is_cache_full: bool,
    pub(crate) groups: Option<Arc<GroupBudget>>,
}

/// What a queue uses while it is served.
pub(crate) struct Context<'a, A> {
    pub(crate) host: &'a mut A,
    /// Collects the disk space that queues no longer need.
    pub(crate) releases: &'a mut Vec<Release>,
    pub(crate) slice: &'a mut Slice,
    pub(crate) budgets: &'a Budgets,
    /// The length of the letters in flight of all queues of the shard.
    pub(crate) letter_bytes: &'a mut usize,
    /// Units that may be spent although the slice is over.
    pub(crate) allowance: u32,
    /// The time of the turn in milliseconds since the Unix epoch.
    pub(crate) now: u64,
    /// A read of this queue has failed. No further read is tried before its retry timer, because a failure can be slow.
    pub(crate) is_unreadable: &'a mut bool,
}

impl<A: Admission> Context<'_, A> {
    /// Accounts for work that is about to be done.
    ///
    /// # Errors
    /// The slice is over.
    #[inline]
    pub(crate) fn spend(&mut self, units: u32) -> Result<(), Pause> {
        if self.slice.is_over {
            self.allowance = self.allowance.checked_sub(units).ok_or(Pause::SliceOver)?;
            return Ok(());
        }
        self.slice.units += units;
        if self.slice.units >= UNITS_PER_CHECK {
            let now = self.host.clock_ms();
            self.slice.units = 0;
            self.slice.is_over = now >= *self.slice.began_ms.get_or_insert(now) + SLICE_MS;
        }
        Ok(())
    }

    /// Accounts for intervals that were added to a queue's removals.
    #[inline]
    pub(crate) fn count_removal_intervals(&mut self, intervals: usize) {
        self.slice.removal_intervals += intervals;
        self.slice.is_over |= self.slice.removal_intervals >= MAX_REMOVAL_INTERVALS;
    }

    /// Precedes a read for a consumer.
    ///
    /// # Errors
    /// The turn has reached [`MAX_LIMITED_READ_BYTES`].
    pub(crate) fn check_read_limit(&self) -> Result<(), Pause> {
        if self.slice.limited_read_bytes < MAX_LIMITED_READ_BYTES { Ok(()) } else { Err(Pause::SliceOver) }
    }

    /// Reads a chunk within the slice.
    pub(crate) fn read(&mut self, queue: QueueId, chunk: &Chunk) -> Result<Vec<Option<LoadedMessage>>, Pause> {
        if *self.is_unreadable {
            return Err(Pause::Unreadable);
        }
        self.spend(DISK_UNITS)?;
        let messages = self.host.read_chunk(queue, chunk);
        *self.is_unreadable = messages.is_none();
        let units = chunk.records().saturating_add(chunk.bytes / 1024);
        // A large chunk makes the next call of `spend` read the clock.
        self.slice.units += units.min(UNITS_PER_CHECK);
        if self.slice.is_over {
            self.allowance = self.allowance.saturating_sub(units);
        }
        if self.slice.is_over || chunk.bytes >= LARGE_READ_BYTES {
            self.slice.limited_read_bytes = self.slice.limited_read_bytes.saturating_add(chunk.bytes);
        }
        messages.ok_or(Pause::Unreadable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A host whose reads take no time.
    struct FastDisk;

    impl Admission for FastDisk {
        fn admit(&mut self, _: ConsumerId, _: usize) -> bool {
            true
        }

        fn read_chunk(&mut self, _: QueueId, _: &Chunk) -> Option<Vec<Option<LoadedMessage>>> {
            Some(Vec::new())
        }
    }

    #[test]
    fn large_reads_for_consumers_stop_before_the_slice_is_over() {
        for (bytes, expected_reads) in [(1 << 20, 10), (2 << 20, 2), (8 << 20, 1)] {
            let mut cx = Context {
                host: &mut FastDisk,
                releases: &mut Vec::new(),
                slice: &mut Slice::default(),
                budgets: &Budgets::default(),
                letter_bytes: &mut 0,
                allowance: 0,
                now: 0,
                is_unreadable: &mut false,
            };
            let chunk = Chunk { count: 1, bytes, ..Chunk::default() };
            let reads = (0..10).take_while(|_| cx.check_read_limit().is_ok() && cx.read(QueueId(1), &chunk).is_ok());
            assert_eq!(reads.count(), expected_reads);
        }
    }
}
