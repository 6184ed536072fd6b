//! Writes messages to new segments one by one. Equal messages of different queues share a body.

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

/// The most bodies that one copy remembers in order to share them. That covers a file of messages of 1 KiB, and takes a few megabytes.
/// A file can have a million smaller messages. The later ones are stored once for each queue.
pub const MAX_SHARED_BODIES: usize = 100_000;

/// A 128-bit keyed hash that identifies a body, so that earlier bodies need not stay in memory.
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
    /// Writes a message, which must follow the previous one in queue and sequence number. Returns where its body is. Blocks.
    ///
    /// # Errors
    /// A write failed. The caller must drop the builder.
    pub fn add(&mut self, message: &NewMessage) -> Result<StoredBody, StorageError> {
        let &NewMessage { queue, sequence, ref body, starts_run } = message;
        let digest = self.digest(body);
        if let Some(&(owner, stored)) = self.bodies.get(&digest)
            && owner != queue
            && self.output.add_reference(queue, sequence, Some(stored), starts_run)?
        {
            return Ok(stored);
        }
        let stored = self.output.add(queue, sequence, [&[], body], starts_run)?;
        if self.bodies.len() < MAX_SHARED_BODIES {
            self.bodies.insert(digest, (queue, stored));
        }
        self.body_bytes += body.len() as u64;
        Ok(stored)
    }

    /// Like [`Self::add`], for a message whose body this builder has already written. The body is copied if its segment is full.
    ///
    /// # Errors
    /// A write or a read failed. The caller must drop the builder.
    pub fn add_reference(
        &mut self,
        queue: QueueKey,
        sequence: u64,
        body: StoredBody,
        starts_run: bool,
    ) -> Result<StoredBody, StorageError> {
        if self.output.add_reference(queue, sequence, Some(body), starts_run)? {
            return Ok(body);
        }
        let body = self.output.read_back(body)?;
        self.add(&NewMessage { queue, sequence, body, starts_run })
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
