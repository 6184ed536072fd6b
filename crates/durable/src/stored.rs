//! Locates and reads a replica's stored messages by queue and sequence number.
//!
//! Every replica assigns the same sequence numbers, but stores the messages in different files. Catch-up and repair therefore
//! address messages by [`Span`], and exchange them in the form of segment records.

use bytes::Bytes;
use queue::{Chunk, ChunkKind, Machine, Marks, QueueId, Shard};
use storage::{FileId, FileKind, NewMessage, QueueKey, StorageError};

use crate::entry_reading::read_messages;
use crate::reader::{self, Reader};

/// One identification covers about this many bytes of messages. It reads those that are not references, and must end before the
/// requester's timeout.
const IDENTIFY_BYTES: u64 = 32 << 20;
/// The same limit in messages. It bounds the size of the response.
const IDENTIFY_MESSAGES: u64 = 1 << 14;
/// The same limit in chunks. Each chunk needs a read.
const IDENTIFY_CHUNKS: u64 = 1 << 10;

/// Consecutive sequence numbers of one queue. Lists of spans are sorted and disjoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span {
    /// The queue.
    pub queue: QueueId,
    /// The first sequence number.
    pub first: u64,
    /// The sequence number after the last.
    pub end: u64,
}

impl Span {
    /// The span of one message.
    #[must_use]
    pub fn of(message: &NewMessage) -> Self {
        Self { queue: QueueId(message.queue.0), first: message.sequence, end: message.sequence.saturating_add(1) }
    }

    /// The number of messages in a list.
    #[must_use]
    pub fn count(spans: &[Self]) -> u64 {
        spans.iter().fold(0, |count, span| count.saturating_add(span.end - span.first))
    }

    /// Appends the span to a list, and merges it with the last one if they touch.
    pub fn append_to(self, spans: &mut Vec<Self>) {
        match spans.last_mut() {
            _ if self.first >= self.end => {}
            Some(last) if last.queue == self.queue && last.end >= self.first => last.end = last.end.max(self.end),
            _ => spans.push(self),
        }
    }

    /// Makes a list of spans that may be unsorted or overlap.
    #[must_use]
    pub fn list(spans: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut all: Vec<Self> = spans.into_iter().collect();
        all.sort_unstable();
        let mut list = Vec::new();
        all.into_iter().for_each(|span| span.append_to(&mut list));
        list
    }

    /// The parts of this span that are in `list`.
    pub fn within(self, list: &[Self]) -> impl Iterator<Item = Self> {
        let start = list.partition_point(|other| (other.queue, other.end) <= (self.queue, self.first));
        let overlapping = list[start..].iter().take_while(move |it| it.queue == self.queue && it.first < self.end);
        overlapping.map(move |other| Self { first: other.first.max(self.first), end: other.end.min(self.end), ..self })
    }

    /// The parts of `spans` that are not in `removed`.
    #[must_use]
    pub fn subtract(spans: &[Self], removed: &[Self]) -> Vec<Self> {
        let mut rest = Vec::new();
        for &span in spans {
            let mut first = span.first;
            for gap in span.within(removed) {
                Self { first, end: gap.first, ..span }.append_to(&mut rest);
                first = gap.end;
            }
            Self { first, ..span }.append_to(&mut rest);
        }
        rest
    }
}

/// Live messages of one queue that are stored together.
#[derive(Clone, Debug)]
pub struct Stored {
    pub(crate) queue: QueueId,
    pub(crate) chunk: Chunk,
    pub(crate) live: Vec<Span>,
}

impl Stored {
    pub(crate) fn new(queue: QueueId, chunk: Chunk, live: impl IntoIterator<Item = (u64, u64)>) -> Self {
        Self {
            queue,
            chunk,
            live: live.into_iter().map(|(first, last)| Span { queue, first, end: last + 1 }).collect(),
        }
    }

    /// The parts of a list that are in `spans`.
    pub(crate) fn select(all: &[Self], spans: &[Span]) -> Vec<Self> {
        let part = |stored: &Self| Self {
            queue: stored.queue,
            chunk: stored.chunk,
            live: stored.live.iter().flat_map(|span| span.within(spans)).collect(),
        };
        all.iter().map(part).filter(|stored| !stored.live.is_empty()).collect()
    }

    /// The number of live messages in a list.
    #[must_use]
    pub fn count(all: &[Self]) -> u64 {
        all.iter().map(|stored| Span::count(&stored.live)).sum()
    }
}

/// The locations of a queue's messages from `first` on, in order.
pub(crate) fn stored_from(queue: QueueId, machine: &Machine, first: u64) -> impl Iterator<Item = Stored> {
    machine.chunks_from(first).map(move |chunk| Stored::new(queue, chunk, machine.live_in(&chunk)))
}

/// Locates the live messages in `spans`, up to about `max_bytes`. Also returns the start of the remainder, if there is one.
#[must_use]
pub fn locate(shard: &Shard, spans: &[Span], max_bytes: u64) -> (Vec<Stored>, Option<(QueueId, u64)>) {
    locate_up_to(shard, spans, max_bytes, |stored| u64::from(stored.chunk.bytes).max(1))
}

/// Like [`locate`], for one call of [`Reader::identify`].
#[must_use]
pub fn locate_to_identify(shard: &Shard, spans: &[Span]) -> (Vec<Stored>, Option<(QueueId, u64)>) {
    let cost = |stored: &Stored| {
        let messages = u64::from(stored.chunk.records()).max(IDENTIFY_MESSAGES / IDENTIFY_CHUNKS);
        u64::from(stored.chunk.bytes).max(messages * (IDENTIFY_BYTES / IDENTIFY_MESSAGES))
    };
    locate_up_to(shard, spans, IDENTIFY_BYTES, cost)
}

fn locate_up_to(
    shard: &Shard,
    spans: &[Span],
    max_cost: u64,
    cost: impl Fn(&Stored) -> u64,
) -> (Vec<Stored>, Option<(QueueId, u64)>) {
    let (mut found, mut total) = (Vec::<Stored>::new(), 0);
    for span in spans {
        let Some(machine) = shard.logged_queue(span.queue) else { continue };
        for mut stored in stored_from(span.queue, machine, span.first).take_while(|it| it.chunk.first < span.end) {
            stored.live = span.within(&stored.live).collect();
            let Some(&Span { first, .. }) = stored.live.first() else { continue };
            // A chunk is read once, however many spans it has.
            if let Some(last) = found.last_mut()
                && (last.queue, last.chunk.first) == (stored.queue, stored.chunk.first)
            {
                last.live.extend(stored.live);
                continue;
            }
            if total >= max_cost {
                return (found, Some((span.queue, first)));
            }
            total += cost(&stored);
            found.push(stored);
        }
    }
    (found, None)
}

/// Whether the file of a chunk is part of the store.
pub(crate) fn has_file(reader: &Reader, chunk: &Chunk) -> bool {
    match FileId::from_raw(chunk.file).kind() {
        FileKind::Log(file) => reader.log().has_file(file),
        FileKind::Segment(segment) => reader.segments().has(reader.group(), segment),
    }
}

/// The files in which a shard expects live messages, but which are not part of the store.
#[must_use]
pub fn missing_files(shard: &Shard, reader: &Reader) -> Vec<FileId> {
    let chunks = shard.queues().flat_map(|(_, machine)| machine.chunks()).filter(|chunk| !has_file(reader, chunk));
    let files: std::collections::BTreeSet<FileId> = chunks.map(|chunk| FileId::from_raw(chunk.file)).collect();
    files.into_iter().collect()
}

/// Whether a record from another node contains a message.
#[must_use]
pub fn is_valid_record(record: &Bytes) -> bool {
    reader::split(record).is_some_and(|(message, _)| message.resolve(std::slice::from_ref(record)).is_some())
}

/// The result of [`Reader::read_stored`].
#[derive(Debug)]
pub struct ReadMessages {
    /// The intact messages, in order.
    pub messages: Vec<NewMessage>,
    /// The other messages.
    pub unreadable: Vec<Span>,
    /// The files in which a read has met a bad block. Their unreadable messages are not known to be lost.
    pub read_errors: Vec<FileId>,
}

impl Reader {
    /// Reads located messages, and reports corruption and bad blocks.
    ///
    /// # Errors
    /// A file is temporarily unreadable, or compaction has moved the messages since they were located.
    pub fn read_stored(&self, located: &[Stored]) -> Result<ReadMessages, StorageError> {
        let (mut messages, mut rest, mut read_errors) = (Vec::new(), located, Vec::new());
        while let Some(first) = rest.first() {
            // Adjacent runs of a segment are read together.
            let unmarked = |stored: &Stored| Chunk { marks: Marks::default(), ..stored.chunk };
            let mut chunk = unmarked(first);
            let follows = |next: &&Stored| {
                next.queue == first.queue && next.chunk.first >= chunk.end() && chunk.absorb(&unmarked(next))
            };
            let together;
            (together, rest) = rest.split_at(1 + rest[1..].iter().take_while(follows).count());
            let live = Span::list(together.iter().flat_map(|stored| stored.live.iter().copied()));
            let (records, defect) = self.read_records(first.queue, &chunk)?;
            if let Some(error) = defect {
                let file = FileId::from_raw(chunk.file);
                self.report_corrupt(file, &error);
                read_errors.extend(error.is_refusal().then_some(file));
            }
            messages.extend(records.into_iter().filter(|record| Span::of(record).within(&live).next().is_some()));
        }
        let wanted = Span::list(located.iter().flat_map(|stored| stored.live.iter().copied()));
        let unreadable = Span::subtract(&wanted, &Span::list(messages.iter().map(Span::of)));
        Ok(ReadMessages { messages, unreadable, read_errors })
    }

    /// Returns the intact records, and the error for the others.
    fn read_records(
        &self,
        queue: QueueId,
        chunk: &Chunk,
    ) -> Result<(Vec<NewMessage>, Option<StorageError>), StorageError> {
        let record = |sequence, body| NewMessage { queue: QueueKey(queue.0), sequence, body, starts_run: false };
        let file = FileId::from_raw(chunk.file);
        let read = match (chunk.kind, file.kind()) {
            (ChunkKind::Run { .. }, FileKind::Segment(segment)) => {
                match self.segments().read_range(segment, QueueKey(queue.0), chunk.first..chunk.end()) {
                    // A rewrite has moved the messages, possibly just before a crash.
                    Err(StorageError::Gone { .. }) => {
                        let bytes = u64::from(chunk.bytes) + u64::from(chunk.count) * storage::HEAD_BYTES as u64;
                        self.segments()
                            .read_intact(self.group(), QueueKey(queue.0), chunk.first, bytes)
                            .map(|found| (found, None))
                    }
                    read => read,
                }
                .map(|(found, defect)| (found.into_iter().map(|it| record(it.sequence, it.body)).collect(), defect))
            }
            _ => read_messages(self.log(), queue, chunk).map(|messages| {
                let with_head = |(sequence, (message, _)): (u64, (queue::Message, u32))| {
                    let (envelope, properties) = (message.envelope(), message.properties());
                    let head = reader::head(envelope.len() as u16, properties.len() as u32, chunk.enqueued_at_ms);
                    record(sequence, [&head, envelope, properties, message.body_bytes()].concat().into())
                };
                ((chunk.first..).zip(messages.unwrap_or_default()).map(with_head).collect(), None)
            }),
        };
        read.or_else(|error| if error.damage().is_some() { Ok((Vec::new(), Some(error))) } else { Err(error) })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::btree_set;
    use proptest::prelude::*;

    use super::*;

    fn spans<'a>(messages: impl IntoIterator<Item = &'a (u64, u64)>) -> Vec<Span> {
        Span::list(messages.into_iter().map(|&(queue, first)| Span { queue: QueueId(queue), first, end: first + 1 }))
    }

    proptest! {
        #[test]
        fn lists_of_spans_agree_with_sets(
            left in btree_set((0u64..3, 0u64..20), 0..50),
            right in btree_set((0u64..3, 0u64..20), 0..50),
        ) {
            let (left, right): (BTreeSet<_>, BTreeSet<_>) = (left, right);
            let (one, other) = (spans(&left), spans(&right));
            prop_assert_eq!(Span::count(&one), left.len() as u64);
            prop_assert_eq!(Span::subtract(&one, &other), spans(left.difference(&right)));
            let common: Vec<Span> = one.iter().flat_map(|span| span.within(&other)).collect();
            prop_assert_eq!(common, spans(left.intersection(&right)));
        }
    }
}
