//! Matches another replica's snapshot with the messages that this node already stores.
//!
//! The snapshot names the live messages of each queue, but its locations refer to the other node's files. A message can
//! be local in two ways: the current replica still has it, or it is in an *uncounted* segment, which an earlier step of
//! the catch-up has written. Everything else must be fetched. The Raft log does not cover uncounted segments, so the catch-up
//! first compares a [`sample`] of each with another replica.

use std::collections::BTreeMap;

use queue::{Chunk, ChunkKind, Intervals, Message, QueueId, Shard};
use rustc_hash::FxHashSet;
use storage::{FileId, FileKind, GroupId, NewMessage, QueueKey, SegmentNumber, Segments, StorageError};

use crate::reader::{self, Reader};
use crate::sharing;
use crate::snapshot::SavedQueue;
use crate::stored::{Span, has_file, stored_from};

/// The contents of a shard's uncounted segments.
#[derive(Debug, Default)]
pub struct Fetched {
    /// Sorted and disjoint.
    spans: Vec<Span>,
    /// The segment of each span.
    segments: Vec<SegmentNumber>,
}

impl Fetched {
    /// Reads the indexes of the uncounted segments.
    ///
    /// # Errors
    /// A segment is unreadable or corrupt.
    pub fn read(reader: &Reader) -> Result<Self, StorageError> {
        let mut all = Vec::new();
        for segment in reader.segments().uncounted(reader.group()) {
            let index = match reader.segments().index(segment) {
                Err(StorageError::Gone { .. }) => continue,
                index => index?,
            };
            for run in index.runs {
                let span =
                    |it: &storage::Interval| Span { queue: QueueId(run.queue.0), first: it.first, end: it.last + 1 };
                all.extend(run.intervals.iter().map(|interval| (span(interval), segment)));
            }
        }
        Ok(Self::of(all))
    }

    fn of(mut all: Vec<(Span, SegmentNumber)>) -> Self {
        all.sort_unstable();
        let mut fetched = Self::default();
        for (mut span, segment) in all {
            // A message can be in two segments.
            if let Some(last) = fetched.spans.last().filter(|last| last.queue == span.queue) {
                span.first = span.first.max(last.end);
            }
            if span.first < span.end {
                fetched.spans.push(span);
                fetched.segments.push(segment);
            }
        }
        fetched
    }

    /// Whether compaction has left all these segments alone since they were read.
    #[must_use]
    pub fn is_current(&self, reader: &Reader) -> bool {
        let uncounted = reader.segments().uncounted(reader.group());
        self.segments.iter().all(|segment| uncounted.binary_search(segment).is_ok())
    }

    fn segment_of(&self, span: Span) -> SegmentNumber {
        self.segments[self.spans.partition_point(|other| (other.queue, other.end) <= (span.queue, span.first))]
    }
}

/// The end of each queue's sequence numbers in the uncounted segments of a group, and the error of a segment whose index is unreadable.
#[must_use]
pub fn fetched_ends(segments: &Segments, group: GroupId) -> (BTreeMap<QueueId, u64>, Option<StorageError>) {
    let (mut ends, mut unreadable) = (BTreeMap::new(), None);
    for segment in segments.uncounted(group) {
        match segments.index(segment) {
            Ok(index) => {
                for run in index.runs {
                    let end: &mut u64 = ends.entry(QueueId(run.queue.0)).or_default();
                    *end = run.intervals.iter().fold(*end, |end, interval| end.max(interval.last + 1));
                }
            }
            Err(StorageError::Gone { .. }) => {}
            Err(error) => unreadable = Some(error),
        }
    }
    (ends, unreadable)
}

/// Reads about `max_bytes` of a queue's intact messages in segments, live or not, from a sequence number on. Returns them with the next
/// sequence number, or `None` after the last one.
///
/// # Errors
/// A segment is unreadable.
pub fn read_fetched(
    segments: &Segments,
    group: GroupId,
    queue: QueueId,
    from: u64,
    max_bytes: u64,
) -> Result<Option<(Vec<Message>, u64)>, StorageError> {
    let records = segments.read_intact(group, QueueKey(queue.0), from, max_bytes)?;
    let Some(next) = records.last().map(|last| last.sequence + 1) else { return Ok(None) };
    let decode = |record: storage::Message| reader::split(&record.body)?.0.resolve(&[record.body]);
    Ok(Some((records.into_iter().filter_map(decode).collect(), next)))
}

/// The live messages in `queues`, which are sorted by ID.
#[must_use]
pub fn live_messages(queues: &[SavedQueue]) -> Vec<Span> {
    queues.iter().flat_map(live_spans).collect()
}

/// Reads the newest live message of each queue in a segment. `live` are the [`live_messages`] of `queues`. A message that several queues
/// share is read for the first of them, so the sample is not larger than the segment.
///
/// A record contains its enqueue time. If another replica has the same record, both have applied the same log entry, and therefore
/// the same earlier entries. Returns `None` if no sample can verify the segment.
///
/// # Errors
/// The segment is temporarily unreadable.
pub fn sample(
    reader: &Reader,
    segment: SegmentNumber,
    queues: &[SavedQueue],
    live: &[Span],
) -> Result<Option<Vec<NewMessage>>, StorageError> {
    let read = || -> Result<Option<Vec<NewMessage>>, StorageError> {
        let (mut sample, mut sampled_bodies) = (Vec::new(), FxHashSet::default());
        for run in reader.segments().index(segment)?.runs {
            let queue = QueueId(run.queue.0);
            let spans = run.intervals.iter().map(|it| Span { queue, first: it.first, end: it.last + 1 });
            // Compaction would mistake such a record for the message that later gets its sequence number.
            if spans.clone().any(|span| is_after_snapshot(queues, span)) {
                return Ok(None);
            }
            let Some(Span { end, .. }) = spans.rev().find_map(|span| span.within(live).last()) else { continue };
            let shared = reader.segments().shared_locations(segment, run.queue, end - 1..end)?;
            if shared.first().is_some_and(|&(_, location)| !sampled_bodies.insert(location)) {
                continue;
            }
            let (mut found, _) = reader.segments().read_range(segment, run.queue, end - 1..end)?;
            let Some(storage::Message { queue, sequence, body, .. }) = found.pop() else { return Ok(None) };
            // A slice would keep the whole read buffer in memory.
            sample.push(NewMessage { queue, sequence, body: body.to_vec().into(), starts_run: false });
        }
        Ok(Some(sample))
    };
    match read() {
        Err(StorageError::Gone { .. } | StorageError::Damaged(_) | StorageError::Unreadable(_)) => Ok(None),
        sample => sample,
    }
}

/// Whether entries after the snapshot can assign sequence numbers in `span`.
fn is_after_snapshot(queues: &[SavedQueue], span: Span) -> bool {
    let declaration = |id: QueueId| id.0 & ((1 << topology::RANGE_SHIFT) - 1);
    match queues.binary_search_by_key(&span.queue, |saved| saved.id) {
        Ok(at) => span.end > queues[at].next.0,
        // IDs increase, apart from their flags. A newer queue therefore shows that this one was deleted.
        Err(_) => queues.iter().rev().all(|saved| declaration(saved.id) <= declaration(span.queue)),
    }
}

/// The live messages of a snapshot that this node does not store.
#[derive(Debug, Default)]
pub struct Missing {
    /// The messages.
    pub spans: Vec<Span>,
    /// An estimate of their size.
    pub bytes: u64,
}

/// Changes the locations in `queues`, which are sorted by ID, to this node's. Missing messages become removed ones. The result
/// is therefore valid only if the log removes all of them after the snapshot.
///
/// If `trusts_removals`, the log also removes the live messages that `local` has already removed. Otherwise they are missing.
pub fn localize(
    queues: &mut [SavedQueue],
    local: &Shard,
    reader: &Reader,
    fetched: &Fetched,
    trusts_removals: bool,
) -> Missing {
    let mut missing = Missing::default();
    for saved in queues {
        localize_queue(saved, local, |chunk| has_file(reader, chunk), fetched, trusts_removals, &mut missing);
    }
    missing
}

/// The `missing` messages that several queues may share, with one list for each file of the other node. `queues` are sorted by ID.
#[must_use]
pub fn by_shared_file(queues: &[SavedQueue], missing: &[Span]) -> Vec<Vec<Span>> {
    let shared_logs = sharing::by_file(queues.iter().map(|saved| saved.chunks()));
    let may_be_shared = |chunk: &Chunk| match FileId::from_raw(chunk.file).kind() {
        FileKind::Log(file) => shared_logs.contains_key(&file),
        // A snapshot does not show which messages of a segment are references.
        FileKind::Segment(_) => true,
    };
    let mut files: BTreeMap<u64, Vec<Span>> = BTreeMap::new();
    for saved in queues {
        for chunk in saved.chunks().filter(may_be_shared) {
            for span in (Span { queue: saved.id, first: chunk.first, end: chunk.end() }).within(missing) {
                span.append_to(files.entry(chunk.file).or_default());
            }
        }
    }
    files.into_values().filter(|spans| spans.iter().any(|span| span.queue != spans[0].queue)).collect()
}

/// Removes the local messages that are no longer live in `queues`, which are sorted by ID. Committed entries that this
/// replica has not applied yet remove them too, and it must apply those entries before it can lead.
pub fn remove_obsolete(queues: &[SavedQueue], local: &mut Shard) {
    let obsolete = |(queue, machine)| {
        let remote = queues.binary_search_by_key(&queue, |saved| saved.id).map(|at| live_spans(&queues[at]));
        let own = Span::list(stored_from(queue, machine, 0).flat_map(|stored| stored.live));
        (queue, Span::subtract(&own, &remote.unwrap_or_default()))
    };
    for (queue, spans) in local.logged_queues().map(obsolete).collect::<Vec<_>>() {
        let mut sequences = Intervals::default();
        spans.iter().for_each(|span| sequences.push_run(span.first, span.end - 1));
        local.remove(queue, &sequences);
    }
}

fn live_spans(saved: &SavedQueue) -> Vec<Span> {
    let queue = saved.id;
    let stored = Span::list(saved.chunks().map(|chunk| Span { queue, first: chunk.first, end: chunk.end() }));
    Span::subtract(
        &stored,
        &Span::list(saved.removed.iter().map(|&(first, last)| Span { queue, first, end: last + 1 })),
    )
}

fn localize_queue(
    saved: &mut SavedQueue,
    local: &Shard,
    has_file: impl Fn(&Chunk) -> bool,
    fetched: &Fetched,
    trusts_removals: bool,
    missing: &mut Missing,
) {
    let queue = saved.id;
    let span_of = |chunk: &Chunk| Span { queue, first: chunk.first, end: chunk.end() };
    let live = live_spans(saved);

    // A local chunk is kept or fetched as a whole.
    let (mut chunks, mut present) = (Vec::new(), Vec::new());
    let own = local.logged_queue(queue).into_iter().flat_map(|machine| stored_from(queue, machine, 0));
    for stored in own.filter(|stored| has_file(&stored.chunk)) {
        let before = present.len();
        present.extend(stored.live.iter().flat_map(|span| span.within(&live)));
        if !trusts_removals {
            let expected: Vec<Span> = span_of(&stored.chunk).within(&live).collect();
            if Span::count(&present[before..]) < Span::count(&expected) {
                present.truncate(before);
            }
        }
        chunks.extend((present.len() > before).then_some(stored.chunk));
    }

    let wanted = Span::subtract(&live, &Span::list(chunks.iter().map(span_of)));
    for remote in saved.chunks() {
        let remote = &remote;
        for span in span_of(remote).within(&wanted) {
            let found: Vec<Span> = span.within(&fetched.spans).collect();
            chunks.extend(found.iter().map(|&piece| part_of(remote, piece, fetched.segment_of(piece))));
            for gap in Span::subtract(&[span], &found) {
                missing.bytes += u64::from(share(remote, remote.bytes, gap));
                gap.append_to(&mut missing.spans);
            }
            present.extend(found);
        }
    }

    chunks.sort_unstable_by_key(|chunk| chunk.first);
    chunks.dedup_by(|next, last| last.absorb(next));
    let absent = Span::subtract(&Span::list(chunks.iter().map(span_of)), &Span::list(present));
    saved.removed = absent.into_iter().map(|span| (span.first, span.end - 1)).collect();
    saved.set_chunks(chunks);
}

/// The chunk for a part of another node's chunk that is in a local segment.
fn part_of(remote: &Chunk, part: Span, segment: SegmentNumber) -> Chunk {
    let count = u32::try_from(part.end - part.first).expect("a part is not longer than its chunk");
    Chunk {
        kind: ChunkKind::Run { records: count },
        first: part.first,
        count,
        bytes: share(remote, remote.bytes, part),
        body_bytes: share(remote, remote.body_bytes, part),
        file: FileId::segment(segment).to_raw(),
        marks: remote.marks,
        ..Chunk::default()
    }
}

/// The share of a chunk's `bytes` that a part of it has, if all its messages have the same size.
fn share(chunk: &Chunk, bytes: u32, part: Span) -> u32 {
    let share = u64::from(bytes) * (part.end - part.first) / u64::from(chunk.records().max(1));
    u32::try_from(share).map_or(bytes, |share| share.min(bytes))
}

#[cfg(test)]
mod tests {
    use queue::{Intervals, Machine, Sequence};

    use super::*;
    use crate::{follower_settings, snapshot};

    const QUEUE: QueueId = QueueId(5);

    /// A queue of log entries with ten messages each.
    fn shard(file: u64, entries: u32, removed: impl IntoIterator<Item = u64>) -> Shard {
        let mut machine = Machine::new(QUEUE, follower_settings());
        for offset in 0..entries {
            machine.enqueue_stored(Chunk { count: 10, bytes: 1000, file, offset, ..Chunk::default() });
        }
        machine.remove(&removed.into_iter().map(Sequence).collect::<Intervals>(), &mut Vec::new());
        let mut shard = Shard::new();
        shard.restore(QUEUE, machine);
        shard
    }

    fn span(first: u64, end: u64) -> Span {
        Span { queue: QUEUE, first, end }
    }

    #[test]
    fn only_messages_that_are_neither_local_nor_fetched_are_missing() {
        let (remote, local) = (shard(9, 5, (0..12).chain([33])), shard(1, 2, 0..3));
        let fetched = Fetched::of(vec![(span(15, 26), SegmentNumber(7)), (span(24, 36), SegmentNumber(8))]);
        let mut saved = snapshot::decode(&snapshot::encode(&remote, 1)).unwrap().1.remove(0);
        let mut missing = Missing::default();
        localize_queue(&mut saved, &local, |_| true, &fetched, true, &mut missing);
        assert_eq!((missing.spans, missing.bytes), (vec![span(36, 50)], 1400));

        let machine = saved.into_machine(follower_settings());
        let segment = |number| FileId::segment(SegmentNumber(number)).to_raw();
        let chunks: Vec<_> = machine.chunks().map(|it| (it.first, it.end(), it.records(), it.file)).collect();
        assert_eq!(chunks, [(10, 20, 10, 1), (20, 26, 6, segment(7)), (26, 36, 9, segment(8))]);
        let live: Vec<_> = machine.chunks().flat_map(|chunk| machine.live_in(&chunk)).collect();
        assert_eq!(live, [(12, 19), (20, 25), (26, 32), (34, 35)]);
        assert_eq!(machine.next_sequence(), Sequence(50));
    }

    #[test]
    fn only_messages_that_the_snapshot_no_longer_has_are_obsolete() {
        let (_, remote) = snapshot::decode(&snapshot::encode(&shard(9, 5, (0..12).chain([15])), 1)).unwrap();
        let live = |shard: &Shard| {
            stored_from(QUEUE, shard.queue(QUEUE).unwrap(), 0).flat_map(|it| it.live).collect::<Vec<_>>()
        };
        let mut local = shard(1, 2, 0..3);
        remove_obsolete(&remote, &mut local);
        assert_eq!(live(&local), [span(12, 15), span(16, 20)]);
        assert_eq!(local.queue(QUEUE).unwrap().next_sequence(), Sequence(20));
        remove_obsolete(&[], &mut local);
        assert_eq!(live(&local), []);
    }

    #[test]
    fn unassigned_sequence_numbers_and_newer_queues_are_after_a_snapshot() {
        let (_, queues) = snapshot::decode(&snapshot::encode(&shard(9, 5, 0..12), 1)).unwrap();
        assert!(!is_after_snapshot(&queues, span(0, 50)));
        assert!(is_after_snapshot(&queues, span(0, 51)));
        assert!(!is_after_snapshot(&queues, Span { queue: QueueId(4), ..span(0, 1) }));
        assert!(is_after_snapshot(&queues, Span { queue: QueueId(6), ..span(0, 1) }));
    }

    #[test]
    fn a_chunk_with_an_untrusted_removal_is_fetched_again() {
        for (trusts_removals, first_missing) in [(true, 20), (false, 10)] {
            let mut saved = snapshot::decode(&snapshot::encode(&shard(9, 3, 0..2), 1)).unwrap().1.remove(0);
            let (local, mut missing) = (shard(1, 2, [0, 15]), Missing::default());
            localize_queue(&mut saved, &local, |_| true, &Fetched::default(), trusts_removals, &mut missing);
            assert_eq!(missing.spans, [span(first_missing, 30)]);
        }
    }

    #[test]
    fn messages_in_a_missing_local_file_are_missing() {
        let mut saved = snapshot::decode(&snapshot::encode(&shard(9, 3, []), 1)).unwrap().1.remove(0);
        let mut missing = Missing::default();
        localize_queue(&mut saved, &shard(1, 2, []), |chunk| chunk.first > 0, &Fetched::default(), true, &mut missing);
        assert_eq!(missing.spans, [span(0, 10), span(20, 30)]);
    }
}
