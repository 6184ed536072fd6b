//! The description of messages that are stored together on disk.

use crate::Stamp;

/// A run in a segment is not merged with the next one beyond this size, because a chunk is read as a whole.
const MAX_RUN_BYTES: u32 = 512 * 1024;

/// What a [`Chunk`] refers to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ChunkKind {
    /// A log entry, which lists its own messages.
    #[default]
    Entry,
    /// The bytes of one message in the log.
    Message {
        /// The length of its envelope.
        envelope_bytes: u16,
        /// The length of its properties.
        properties_bytes: u32,
    },
    /// Records in a segment or a spill file, which are found by sequence number. A number without a record is not live.
    Run {
        /// The number of records, at least one.
        records: u32,
    },
}

/// What is known of the stamps in a chunk without reading it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    /// A message may have its own TTL.
    pub timed: bool,
    /// A message may have a priority.
    pub ranked: bool,
}

impl Marks {
    /// Nothing is known.
    pub const UNKNOWN: Self = Self { timed: true, ranked: true };
}

impl std::ops::BitOr for Marks {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self { timed: self.timed | other.timed, ranked: self.ranked | other.ranked }
    }
}

impl From<Stamp> for Marks {
    fn from(stamp: Stamp) -> Self {
        Self { timed: stamp.ttl_ms != Stamp::NO_TTL, ranked: stamp.priority.is_some() }
    }
}

/// A position in a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The file.
    pub file: u64,
    /// The offset in the file. It is 0 in a segment.
    pub offset: u32,
}

/// Messages of one queue that have consecutive sequence numbers and are read from disk together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Chunk {
    /// What it refers to.
    pub kind: ChunkKind,
    /// The first sequence number.
    pub first: u64,
    /// How many messages of the same queue precede it in its log entry.
    pub skip: u32,
    /// How many sequence numbers it covers, at least one.
    pub count: u32,
    /// The size of the messages, as their file counts it.
    pub bytes: u32,
    /// The file.
    pub file: u64,
    /// The offset of the entry or message.
    pub offset: u32,
    /// The length of the entry or message.
    pub length: u32,
    /// The size of the bodies if it is known, else `bytes`.
    pub body_bytes: u32,
    /// The enqueue time in milliseconds since the Unix epoch. In a run, each record has its own.
    pub enqueued_at_ms: u64,
    /// What is known of the stamps.
    pub marks: Marks,
}

impl Chunk {
    /// The sequence number after the last.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.first + u64::from(self.count)
    }

    /// The position of the chunk.
    #[must_use]
    pub fn place(&self) -> Place {
        Place { file: self.file, offset: self.offset }
    }

    /// The number of stored messages. It is less than `count` if some were removed before the chunk was written.
    #[must_use]
    pub fn records(&self) -> u32 {
        match self.kind {
            ChunkKind::Run { records } => records,
            ChunkKind::Entry | ChunkKind::Message { .. } => self.count,
        }
    }

    /// The messages `first..end` of the chunk, for a read. A run must have at least `records` of them, which is not zero.
    pub(crate) fn part(&self, first: u64, end: u64, records: u32) -> Self {
        let count = (end - first) as u32;
        let (kind, records) = match self.kind {
            ChunkKind::Run { .. } => (ChunkKind::Run { records }, records),
            kind => (kind, count),
        };
        let scale =
            |total: u32| (u64::from(total) * u64::from(records)).div_ceil(self.records().max(records).into()) as u32;
        let skip = if kind == ChunkKind::Entry { self.skip.saturating_add((first - self.first) as u32) } else { 0 };
        Self { kind, first, skip, count, bytes: scale(self.bytes), body_bytes: scale(self.body_bytes), ..*self }
    }

    /// Appends a later run of the same segment, unless the result would be too large. No live message may be between the
    /// two. Returns whether the run was appended.
    pub fn absorb(&mut self, next: &Self) -> bool {
        let (ChunkKind::Run { records }, ChunkKind::Run { records: more }) = (self.kind, next.kind) else {
            return false;
        };
        let Ok(count) = u32::try_from(next.end() - self.first) else { return false };
        // Chunks with different marks stay apart, so that a scan reads only those that it needs.
        if self.file != next.file || self.marks != next.marks || self.bytes.saturating_add(next.bytes) > MAX_RUN_BYTES {
            return false;
        }
        self.kind = ChunkKind::Run { records: records + more };
        self.count = count;
        self.bytes += next.bytes;
        self.body_bytes = self.body_bytes.saturating_add(next.body_bytes);
        true
    }

    /// The part of `total` that belongs to the messages `first..=last` if all have the same size. The parts of adjacent
    /// ranges add up without a rounding error.
    #[inline]
    pub(crate) fn share(&self, total: u32, first: u64, last: u64) -> u64 {
        let records = u64::from(self.records().max(1));
        if last - first + 1 == records && first == self.first {
            return total.into();
        }
        let up_to = |end: u64| u64::from(total) * (end - self.first) / records;
        up_to(last + 1) - up_to(first)
    }

    /// What the live messages `first..=last` retain in the chunk's file.
    #[inline]
    pub(crate) fn claim(&self, first: u64, last: u64) -> Release {
        Release { file: self.file, bytes: self.share(self.bytes, first, last), messages: last - first + 1, lost: false }
    }
}

/// A part of a file that a queue retains, or no longer needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release {
    /// The file.
    pub file: u64,
    /// The size. A log file counts this.
    pub bytes: u64,
    /// The number of messages. A segment or spill file counts this.
    pub messages: u64,
    /// The messages were unreadable. The log does not record their removal, so the file is needed until a snapshot without
    /// them is on disk.
    pub lost: bool,
}

impl Release {
    /// Appends it to a list. Neighbours in the same file are merged, because each release takes a lock of the log.
    #[inline]
    pub(crate) fn append_to(self, releases: &mut Vec<Self>) {
        match releases.last_mut().filter(|last| (last.file, last.lost) == (self.file, self.lost)) {
            Some(last) => {
                last.bytes = last.bytes.saturating_add(self.bytes);
                last.messages += self.messages;
            }
            None => releases.push(self),
        }
    }
}
