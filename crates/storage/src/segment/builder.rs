//! Writes messages to new segments in batches. Equal messages of different queues share a body, also across batches.

use std::{
    collections::HashMap,
    fmt,
    hash::{BuildHasher as _, Hasher as _, RandomState},
};

use super::{
    NewMessage, Run, Segments,
    output::{Output, StoredBody},
};
use crate::{
    error::StorageError,
    types::{GroupId, QueueKey},
};

/// A 128-bit keyed hash that identifies a body, so that the bodies of earlier batches need not stay in memory.
type Digest = [u64; 2];

/// New segments that are being written. They are deleted unless [`Self::finish`] succeeds.
pub struct SegmentBuilder {
    output: Output,
    /// The key is random and is never stored, so a publisher cannot construct a collision.
    digest_key: RandomState,
    /// The latest copy of each body, and the queue that it was written for.
    bodies: HashMap<Digest, (QueueKey, StoredBody)>,
    body_bytes: u64,
}

impl Segments {
    /// Starts new, uncounted segments. With `has_shared`, a segment can exceed the usual size, because references cannot leave their
    /// segment. The caller must then limit its input.
    pub fn builder(&self, group: GroupId, has_shared: bool) -> SegmentBuilder {
        SegmentBuilder {
            output: Output::new(&self.shared, group, has_shared),
            digest_key: RandomState::new(),
            bodies: HashMap::new(),
            body_bytes: 0,
        }
    }
}

impl SegmentBuilder {
    /// Writes a batch. The messages of all batches together are sorted by queue and sequence number, without duplicates. Blocks.
    ///
    /// # Errors
    /// A write failed. The caller must drop the builder.
    pub fn add(&mut self, messages: &[NewMessage]) -> Result<(), StorageError> {
        for NewMessage { queue, sequence, body, starts_run } in messages {
            let digest = self.digest(body);
            let of_other_queue = self.bodies.get(&digest).filter(|(owner, _)| owner != queue).map(|&(_, body)| body);
            if !self.output.add_reference(*queue, *sequence, of_other_queue, *starts_run)? {
                let stored = self.output.add(*queue, *sequence, [&[], body], *starts_run)?;
                self.bodies.insert(digest, (*queue, stored));
                self.body_bytes += body.len() as u64;
            }
        }
        Ok(())
    }

    /// The bytes of the bodies that were written so far. A shared body counts once.
    pub fn body_bytes(&self) -> u64 {
        self.body_bytes
    }

    /// Makes the segments durable, and returns their runs. Blocks.
    ///
    /// # Errors
    /// A write failed. Nothing was kept.
    pub fn finish(self) -> Result<Vec<Run>, StorageError> {
        self.output.finish()
    }

    /// The hasher is SipHash, whose state has 256 bits. Two results of one pass therefore collide independently.
    fn digest(&self, body: &[u8]) -> Digest {
        let mut hasher = self.digest_key.build_hasher();
        hasher.write(body);
        let first = hasher.finish();
        hasher.write_u8(0);
        [first, hasher.finish()]
    }
}

impl fmt::Debug for SegmentBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SegmentBuilder").field("body_bytes", &self.body_bytes).finish_non_exhaustive()
    }
}
