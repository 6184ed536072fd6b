//! The contents of a durable shard for a backup: a snapshot, and every message that is enqueued while the capture is open.
//!
//! A capture holds locations, not messages. `shards::PinnedFiles` keeps the locations valid.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use queue::{Attempts, Chunk, ChunkKind, MessageRef, QueueId, Returned, Sequence, Shard};

use crate::salvage::follower_settings;
use crate::snapshot;

/// Limits the recorded locations of one shard to 16 MiB. A capture is open for one Raft round trip.
const MAX_RECORDED_MESSAGES: usize = 256 * 1024;

/// Why a capture is unusable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CaptureError {
    /// The replica was replaced by a snapshot from another node.
    Interrupted,
    /// More than `MAX_RECORDED_MESSAGES` messages arrived while the capture was open.
    Overflow,
}

/// A capture that a replica fills and a backup reads.
#[derive(Debug, Default)]
pub struct Capture(Mutex<Contents>);

#[derive(Debug, Default)]
struct Contents {
    snapshot: Vec<u8>,
    recorded: Vec<(QueueId, Chunk)>,
    error: Option<CaptureError>,
}

/// The captured messages of one queue.
#[derive(Debug, Default)]
pub struct CapturedQueue {
    /// The sequence number after the last captured one.
    pub next_sequence: u64,
    /// The locations, in sequence order. A chunk can also cover removed messages.
    pub chunks: Vec<Chunk>,
    /// The captured sequence numbers, as sorted half-open ranges.
    pub live: Vec<(u64, u64)>,
    /// The returned messages, as sorted half-open ranges with equal attempts.
    pub attempts: Vec<(u64, u64, Attempts)>,
    /// The messages that are being dead-lettered.
    pub leaving: BTreeSet<u64>,
}

impl CapturedQueue {
    fn add_live(&mut self, first: u64, end: u64) {
        match self.live.last_mut() {
            Some(last) if last.1 == first => last.1 = end,
            _ => self.live.push((first, end)),
        }
    }
}

impl Capture {
    /// Takes the snapshot.
    pub fn start(&self, shard: &Shard) {
        self.0.lock().snapshot = snapshot::encode(shard, 0);
    }

    /// Records a message of the log entry `entry` that the replica is about to enqueue.
    #[cold]
    pub fn record(&self, shard: &Shard, targets: &[QueueId], entry: &Chunk, message: &MessageRef) {
        let MessageRef { start, len, envelope_bytes, properties_bytes, .. } = *message;
        let kind = ChunkKind::Message { envelope_bytes, properties_bytes };
        let chunk = Chunk { kind, offset: entry.offset + start, length: len, ..*entry };
        let mut contents = self.0.lock();
        for &queue in targets {
            if contents.recorded.len() == MAX_RECORDED_MESSAGES {
                contents.error = Some(CaptureError::Overflow);
            } else if let Some(machine) = shard.queue(queue) {
                contents.recorded.push((queue, Chunk { first: machine.next_sequence().0, ..chunk }));
            }
        }
    }

    /// Reports that the replica has skipped log entries.
    pub fn interrupt(&self) {
        self.0.lock().error = Some(CaptureError::Interrupted);
    }

    /// Takes the contents.
    ///
    /// # Errors
    /// The capture is incomplete.
    pub fn finish(&self) -> Result<BTreeMap<QueueId, CapturedQueue>, CaptureError> {
        let Contents { snapshot, recorded, error } = std::mem::take(&mut *self.0.lock());
        if let Some(error) = error {
            return Err(error);
        }
        let (_, saved) = snapshot::decode(&snapshot).ok_or(CaptureError::Interrupted)?;
        let mut queues: BTreeMap<QueueId, CapturedQueue> = BTreeMap::new();
        for saved in saved {
            let queue = queues.entry(saved.id).or_default();
            let machine = saved.into_machine(follower_settings());
            queue.next_sequence = machine.next_sequence().0;
            queue.leaving = machine.leaving().map(|(Sequence(number), _)| number).collect();
            for (Sequence(number), Returned { attempts, .. }) in machine.returned() {
                match queue.attempts.last_mut() {
                    Some(last) if (last.1, last.2) == (number, attempts) => last.1 += 1,
                    _ => queue.attempts.push((number, number + 1, attempts)),
                }
            }
            for chunk in machine.chunks() {
                queue.chunks.push(chunk);
                machine.live_in(&chunk).into_iter().for_each(|(first, last)| queue.add_live(first, last + 1));
            }
        }
        for (id, chunk) in recorded {
            let queue = queues.entry(id).or_default();
            queue.chunks.push(chunk);
            queue.add_live(chunk.first, chunk.end());
            queue.next_sequence = chunk.end();
        }
        Ok(queues)
    }
}
