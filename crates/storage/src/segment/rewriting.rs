//! New segments from messages in memory, and from segments that are mostly dead or too small.

use std::{
    cmp::Ordering,
    collections::{BinaryHeap, HashMap},
};

use super::{
    Alive, Run, Segment, Segments, Shared,
    cursor::{Cursor, Item},
    output::{Output, StoredBody},
    reading::Skipped,
};
use crate::{
    error::StorageError,
    interval,
    types::{GroupId, Location, QueueKey, SegmentNumber},
};

/// Segments rewritten at once.
const REWRITE_FILES: usize = 8;

/// A message for [`Segments::store`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewMessage {
    /// Its queue.
    pub queue: QueueKey,
    /// Its sequence number.
    pub sequence: u64,
    /// The body of its record.
    pub body: bytes::Bytes,
    /// A new run starts with this message.
    pub starts_run: bool,
}

impl Segments {
    /// Writes messages to new, uncounted segments, which are durable on return. The messages are sorted by queue and
    /// sequence number, without duplicates. Equal messages of different queues share a body.
    ///
    /// # Errors
    /// A write failed. Nothing was kept.
    pub fn store(&self, group: GroupId, messages: &[NewMessage]) -> Result<Vec<Run>, StorageError> {
        let mut builder = self.builder(group, false);
        for message in messages {
            builder.add(message)?;
        }
        builder.finish()
    }

    /// Segments of a group that are due to be rewritten: less than half alive, or too many small ones. With each how many messages are
    /// alive: one that is being drained is better left alone, for soon there will be none.
    pub fn rewrite_due(&self, group: GroupId) -> Vec<(SegmentNumber, u64)> {
        let state = self.shared.state.read();
        let options = &self.shared.options;
        let mut due = Vec::new();
        let mut small = Vec::new();
        for (&number, segment) in state.segments.iter().filter(|(_, segment)| segment.group == group) {
            match segment.live {
                None | Some(0) => {}
                Some(live) if segment.is_mostly_dead(live) => due.push((number, live)),
                Some(live) if segment.bytes < u64::from(options.segment_bytes / 4) => small.push((number, live)),
                Some(_) => {}
            }
        }
        if small.len() >= options.merge_files {
            due.extend(small);
        }
        due.truncate(REWRITE_FILES);
        if due.iter().any(|(number, _)| !state.segments[number].sharing.is_empty()) {
            // They become a single segment.
            let mut bytes = 0;
            let fitting = due.iter().take_while(|(number, _)| {
                bytes += state.segments[number].bytes;
                bytes <= u64::from(options.segment_bytes)
            });
            due.truncate(fitting.count().max(1));
        }
        due
    }

    /// The bytes of these segments on disk, which is the most that their rewrite needs.
    pub fn file_bytes(&self, segments: &[SegmentNumber]) -> u64 {
        let state = self.shared.state.read();
        segments.iter().filter_map(|number| state.segments.get(number)).map(|segment| segment.bytes).sum()
    }

    /// The first of these segments that is less than half live. A rewrite of that segment alone frees space.
    pub fn first_mostly_dead(&self, segments: &[SegmentNumber]) -> Option<SegmentNumber> {
        let state = self.shared.state.read();
        let is_mostly_dead = |segment: &Segment| segment.live.is_some_and(|live| segment.is_mostly_dead(live));
        segments.iter().copied().find(|number| state.segments.get(number).is_some_and(is_mostly_dead))
    }

    /// Writes what is alive in segments of a group into new ones. `alive` is asked now, so messages that die meanwhile
    /// are copied. Corrupt messages are reported and omitted.
    ///
    /// The shard counts the new segments with [`Segments::adopt`] once its queues have moved. It releases the old ones when
    /// a snapshot with the new locations is durable, so that no stored state refers to a deleted segment.
    pub fn rewrite(
        &self,
        group: GroupId,
        segments: &[SegmentNumber],
        alive: &mut dyn FnMut(QueueKey) -> Alive,
    ) -> Result<Vec<Run>, StorageError> {
        self.rewrite_at_least(group, segments, alive, 0)
    }

    /// Like [`Segments::rewrite`], but changes nothing and returns `Damaged` if it finds fewer than `messages` live messages.
    /// `messages` is zero or the number of all live messages. In the second case no message can be lost, so no loss is reported.
    pub fn rewrite_at_least(
        &self,
        group: GroupId,
        segments: &[SegmentNumber],
        alive: &mut dyn FnMut(QueueKey) -> Alive,
        messages: u64,
    ) -> Result<Vec<Run>, StorageError> {
        // Each segment is sorted by queue and sequence, so they are merged; one message of each is in memory at a time.
        let mut sources = BinaryHeap::new();
        let skipped = if messages == 0 { Skipped::Lost } else { Skipped::Kept };
        for &segment in segments {
            if let Some(cursor) = self.shared.cursor_over(segment)? {
                sources.extend(Source::next_of(&self.shared, cursor, skipped)?);
            }
        }
        let sharing: Vec<SegmentNumber> = {
            let state = self.shared.state.read();
            let has_shared =
                |number: &SegmentNumber| state.segments.get(number).is_some_and(|it| !it.sharing.is_empty());
            segments.iter().copied().filter(has_shared).collect()
        };
        let mut output = Output::new(&self.shared, group, !sharing.is_empty());
        // The new place of each body that further messages may refer to.
        let mut moved: HashMap<Location, StoredBody> = HashMap::new();
        let mut of_queue: Option<(QueueKey, Alive)> = None;
        let mut last = None;
        while let Some(Source { item, mut cursor }) = sources.pop() {
            let (queue, sequence, location) = (item.queue, item.sequence, cursor.location(item.extent));
            let (_, known) = match &mut of_queue {
                Some(known) if known.0 == queue => known,
                other => other.insert((queue, alive(queue))),
            };
            // A crash may have left a message in two segments.
            if last < Some((queue, sequence)) && interval::contains(&known.intervals, sequence) {
                // The first message of a run can be corrupt. The next intact one then starts it.
                let run_of = |sequence: u64| known.starts.partition_point(|start| *start <= sequence);
                let starts_run = last.is_none_or(|(of, previous)| of != queue || run_of(previous) != run_of(sequence));
                let load = |cursor: &mut Cursor, corruption: &mut _| self.shared.load_intact(cursor, item, corruption);
                if output.add_reference(queue, sequence, moved.get(&location).copied(), starts_run)? {
                    last = Some((queue, sequence));
                } else if let Some(message) = self.shared.skipping_corruption(&mut cursor, skipped, load)? {
                    last = Some((queue, sequence));
                    let stored = output.add(queue, sequence, [&[], &message.body], starts_run)?;
                    if sharing.contains(&cursor.segment) {
                        moved.insert(location, stored);
                    }
                }
            }
            sources.extend(Source::next_of(&self.shared, cursor, skipped)?);
        }
        if output.count() < messages {
            return Err(StorageError::damaged(&self.shared.dir, 0, "live messages are unreadable"));
        }
        output.finish()
    }
}

impl Segment {
    /// Whether fewer than half of its bodies, or of their bytes, are live at this number of live messages.
    fn is_mostly_dead(&self, live: u64) -> bool {
        let has_few_bytes = self.live_bytes.is_some_and(|bytes| bytes < self.message_bytes / 2);
        self.sharing.occupied(live).saturating_mul(2) < self.sharing.occupied(self.records)
            || (live < self.records && has_few_bytes)
    }
}

/// A segment that is merged with others: its next message. The lowest one is the greatest, for the heap.
struct Source {
    item: Item,
    cursor: Cursor,
}

impl Source {
    fn next_of(shared: &Shared, mut cursor: Cursor, skipped: Skipped) -> Result<Option<Source>, StorageError> {
        let next = |cursor: &mut Cursor, corruption: &mut _| shared.next_item(cursor, corruption);
        let item = shared.skipping_corruption(&mut cursor, skipped, next)?;
        Ok(item.map(|item| Source { item, cursor }))
    }

    fn place(&self) -> (QueueKey, u64, Location) {
        (self.item.queue, self.item.sequence, self.cursor.location(self.item.extent))
    }
}

impl Ord for Source {
    fn cmp(&self, other: &Source) -> Ordering {
        other.place().cmp(&self.place())
    }
}

impl PartialOrd for Source {
    fn partial_cmp(&self, other: &Source) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Source {
    fn eq(&self, other: &Source) -> bool {
        self.place() == other.place()
    }
}

impl Eq for Source {}
