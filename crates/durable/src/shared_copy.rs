//! Copies messages that several queues share, and reads or fetches each shared body once.
//!
//! A replica can list where the body of each message is stored without reading the bodies ([`Reader::identify`]). Files are never
//! overwritten, so messages with the same [`BodyId`] have the same record. A copy reads one of them, and writes the others as references.
//! A message without an identity is read by itself.

use std::collections::hash_map::Entry;

use bytes::Bytes;
use queue::{ChunkKind, QueueId};
use rustc_hash::{FxHashMap, FxHashSet};
use storage::{
    FileId, FileKind, Location, MAX_SHARED_BODIES, NewMessage, QueueKey, Run, SegmentBuilder, StorageError, StoredBody,
};

use crate::entry_reading::{location, read_references};
use crate::reader::Reader;
use crate::stored::{Span, Stored};

/// The store that a location refers to. The default is the local store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Origin {
    /// The member ID of another node.
    pub member: u64,
    /// Its incarnation. After a restart, the same location can have other contents.
    pub incarnation: u64,
}

/// Identifies the record of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct BodyId {
    /// The store.
    pub origin: Origin,
    /// The location of the body in that store.
    pub location: Location,
    /// The enqueue time of a message in the log, which is part of its record. 0 in a segment, where the location covers the time.
    pub enqueued_at_ms: u64,
}

/// A message and the identity of its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The queue.
    pub queue: QueueId,
    /// The sequence number.
    pub sequence: u64,
    /// The identity of the record.
    pub body: BodyId,
}

impl Identity {
    /// The span of the message.
    #[must_use]
    pub fn span(&self) -> Span {
        Span { queue: self.queue, first: self.sequence, end: self.sequence.saturating_add(1) }
    }
}

impl Reader {
    /// Lists the identities of located messages, in order. Omits the segments without shared messages, and the messages whose location
    /// is unreadable; a read of those messages reports the error. Blocks.
    #[must_use]
    pub fn identify(&self, located: &[Stored]) -> Vec<Identity> {
        let is_run = |stored: &Stored| matches!(stored.chunk.kind, ChunkKind::Run { .. });
        let are_adjacent_runs = |a: &Stored, b: &Stored| {
            is_run(a)
                && is_run(b)
                && (a.queue, a.chunk.file) == (b.queue, b.chunk.file)
                && b.chunk.first <= a.chunk.end()
        };
        let mut identities = Vec::new();
        for together in located.chunk_by(are_adjacent_runs) {
            let (queue, chunk) = (together[0].queue, together[0].chunk);
            let live = Span::list(together.iter().flat_map(|stored| stored.live.iter().copied()));
            let (Some(first), Some(last)) = (live.first(), live.last()) else { continue };
            let (locations, enqueued_at_ms) = match (is_run(&together[0]), FileId::from_raw(chunk.file).kind()) {
                (true, FileKind::Segment(segment)) => {
                    let found = self.segments().shared_locations(segment, QueueKey(queue.0), first.first..last.end);
                    (found.unwrap_or_default(), 0)
                }
                (false, FileKind::Log(_)) => {
                    let references = read_references(self.log(), queue, &chunk).ok().flatten().unwrap_or_default();
                    let locations = references.iter().map(|it| location(&chunk).slice(it.start, it.len));
                    ((chunk.first..).zip(locations).collect(), chunk.enqueued_at_ms)
                }
                _ => continue,
            };
            let all = locations.into_iter().map(|(sequence, location)| Identity {
                queue,
                sequence,
                body: BodyId { origin: Origin::default(), location, enqueued_at_ms },
            });
            identities.extend(all.filter(|identity| is_in(identity.span(), &live)));
        }
        identities
    }
}

fn is_in(message: Span, list: &[Span]) -> bool {
    message.within(list).next().is_some()
}

/// The input of one write, in any order.
#[derive(Debug, Default)]
pub struct CopyBatch {
    /// The messages that were read or fetched.
    pub messages: Vec<NewMessage>,
    /// A message can have an identity in several stores, or none.
    pub identities: Vec<Identity>,
}

impl CopyBatch {
    /// The identified bodies among the messages.
    fn bodies(&self) -> FxHashMap<BodyId, &Bytes> {
        let of_message: FxHashMap<(u64, u64), &Bytes> =
            self.messages.iter().map(|it| ((it.queue.0, it.sequence), &it.body)).collect();
        self.identities.iter().filter_map(|it| Some((it.body, *of_message.get(&(it.queue.0, it.sequence))?))).collect()
    }
}

/// Writes batches to a new segment, and remembers the identities of the first [`MAX_SHARED_BODIES`] bodies. The bodies do not stay in memory.
#[derive(Debug)]
pub struct SharedCopy {
    output: SegmentBuilder,
    written: FxHashMap<BodyId, StoredBody>,
}

impl SharedCopy {
    /// With `has_shared`, the segment can exceed the usual size. The caller then limits its input to the messages of one file.
    #[must_use]
    pub fn new(reader: &Reader, has_shared: bool) -> Self {
        Self { output: reader.segments().builder(reader.group(), has_shared), written: FxHashMap::default() }
    }

    /// The bytes of the bodies that were written so far.
    pub(crate) fn body_bytes(&self) -> u64 {
        self.output.body_bytes()
    }

    /// How many of the first `identities` need about `max_bytes` of new bodies. At least one, unless the list is empty.
    #[must_use]
    pub fn batch_length(&self, identities: &[Identity], max_bytes: u64) -> usize {
        let (mut new, mut bytes) = (FxHashSet::default(), 0);
        let last = identities.iter().position(|it| {
            if !self.written.contains_key(&it.body) && new.insert(it.body) {
                bytes += u64::from(it.body.location.length);
            }
            bytes >= max_bytes
        });
        last.map_or(identities.len(), |last| last + 1)
    }

    /// The messages that [`Self::add`] would write: those of the batch, and those whose body is in the batch or in the segment.
    pub(crate) fn available(&self, batch: &CopyBatch) -> Vec<Span> {
        let bodies = batch.bodies();
        let has_body = |it: &&Identity| self.written.contains_key(&it.body) || bodies.contains_key(&it.body);
        let shared = batch.identities.iter().filter(has_body).map(Identity::span);
        Span::list(batch.messages.iter().map(Span::of).chain(shared))
    }

    /// The messages of `wanted` to read next: one for each body that is not available yet.
    ///
    /// If such a message turns out to be absent, the caller removes it from `wanted` and asks again. Another queue can still have the body.
    #[must_use]
    pub fn to_read(&self, batch: &CopyBatch, wanted: &[Span]) -> Vec<Span> {
        let missing = Span::subtract(wanted, &self.available(batch));
        let (mut chosen, mut repeated) = (FxHashMap::default(), Vec::new());
        for identity in batch.identities.iter().filter(|it| is_in(it.span(), &missing)) {
            match chosen.entry(identity.body) {
                Entry::Vacant(entry) => _ = entry.insert(identity.span()),
                Entry::Occupied(_) => repeated.push(identity.span()),
            }
        }
        // A message with two identities can be both chosen and repeated.
        Span::subtract(&missing, &Span::subtract(&Span::list(repeated), &Span::list(chosen.into_values())))
    }

    /// Writes the available messages of a batch. They must follow those of the earlier batches in queue and sequence
    /// number. `starts_run` is called for each of them, in order. Blocks.
    ///
    /// # Errors
    /// A write failed. The caller must drop the copy, which deletes it.
    pub fn add(
        &mut self,
        mut batch: CopyBatch,
        mut starts_run: impl FnMut(QueueKey, u64) -> bool,
    ) -> Result<(), StorageError> {
        batch.messages.sort_unstable_by_key(Span::of);
        batch.identities.sort_unstable_by_key(Identity::span);
        let (available, bodies) = (self.available(&batch), batch.bodies());
        for (queue, sequence) in
            available.iter().flat_map(|span| (span.first..span.end).map(move |it| (span.queue, it)))
        {
            let later =
                &batch.identities[batch.identities.partition_point(|it| (it.queue, it.sequence) < (queue, sequence))..];
            let identities =
                &later[..later.iter().take_while(|it| (it.queue, it.sequence) == (queue, sequence)).count()];
            let queue = QueueKey(queue.0);
            let starts_run = starts_run(queue, sequence);
            let stored = if let Some(&body) = identities.iter().find_map(|it| self.written.get(&it.body)) {
                self.output.add_reference(queue, sequence, body, starts_run)?
            } else {
                let own = batch.messages.binary_search_by_key(&(queue, sequence), |it| (it.queue, it.sequence));
                let shared = || identities.iter().find_map(|it| bodies.get(&it.body).copied());
                let body = own.ok().map(|at| &batch.messages[at].body).or_else(shared);
                let body = body.expect("an available message has a body").clone();
                self.output.add(&NewMessage { queue, sequence, body, starts_run })?
            };
            for identity in identities {
                if self.written.len() < MAX_SHARED_BODIES || self.written.contains_key(&identity.body) {
                    self.written.insert(identity.body, stored);
                }
            }
        }
        Ok(())
    }

    /// Makes the segment durable, and returns its runs. Blocks.
    ///
    /// # Errors
    /// A write failed. Nothing was kept.
    pub fn finish(self) -> Result<Vec<Run>, StorageError> {
        self.output.finish()
    }
}
