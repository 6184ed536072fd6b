//! Segments: where bodies live that outlived their log file.
//!
//! A segment belongs to a group and holds messages of its queues, sorted by queue and sequence; so all that a queue has in
//! a segment is one *run*, and an untouched backlog needs no record per message in memory. Messages arrive in two ways:
//! copied out of the oldest log files ([`Segments::copy_out`]), or out of segments that are mostly dead
//! ([`Segments::rewrite`]). Both write new files first; then the shard, at one moment of its own choosing, moves its queues
//! to the new places and says with [`Segments::adopt`] how much is alive in them. A segment with nothing alive is
//! deleted. A body that several queues share is stored once in a segment, and the other queues refer to it.
//!
//! After a start nothing is known to be alive: each shard restores its queues and calls [`Segments::recount`].

pub mod format;

mod builder;
mod copy_out;
mod cursor;
mod output;
mod owner;
mod reading;
mod references;
mod rewriting;
pub(crate) mod salvage;
mod scrub;
mod writer;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicBool},
};

use parking_lot::RwLock;

use crate::{
    bad_blocks::{ReadErrors, TolerantReader},
    error::{Damage, StorageError},
    fs::{File, FileSystem, free_name},
    interval::{self, Interval},
    sharing::Sharing,
    types::{GroupId, QueueKey, SegmentNumber},
};

pub use builder::{MAX_SHARED_BODIES, SegmentBuilder};
pub use copy_out::{HEAD_BYTES, Survivor, Survivors};
pub use format::IndexRun;
pub use output::{RUN_BYTES, StoredBody};
pub use owner::change_owner;
pub use reading::Message;
pub use rewriting::NewMessage;

use format::{SEGMENT_FORMAT, SEGMENT_HEADER_BYTES, SEGMENT_RECORD_BYTES, SegmentFault, SegmentHeader, SegmentIndex};
use references::ReferenceCounter;

/// How segments are written. Sizes in bytes.
#[derive(Clone, Debug)]
pub struct SegmentOptions {
    /// A segment ends when it has this size: large enough for few files (1,600 for 100 GB), small enough to rewrite at once.
    pub segment_bytes: u32,
    /// Segments smaller than a quarter of that are merged when a group has so many of them.
    pub merge_files: usize,
    /// Open in spite of damage; what is lost is reported.
    pub accept_damage: bool,
    /// Other nodes have the same messages. A corrupt segment is quarantined at startup, and the caller fetches its messages.
    pub is_replicated: bool,
    /// A majority of other nodes is known to have the messages. Otherwise a read error, which can be transient and affect all nodes,
    /// makes the open fail.
    pub has_healthy_peers: bool,
}

impl Default for SegmentOptions {
    fn default() -> SegmentOptions {
        SegmentOptions {
            segment_bytes: 64 << 20,
            merge_files: 8,
            accept_damage: false,
            is_replicated: false,
            has_healthy_peers: false,
        }
    }
}

/// Where runs of a queue are to begin, and which of its sequences are alive, when segments are rewritten.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Alive {
    /// Sequences, sorted and disjoint. Two that touch are two runs.
    pub intervals: Vec<Interval>,
    /// Sequences at which a run of its own begins, sorted.
    pub starts: Vec<u64>,
}

/// What a queue has in one segment, or a part of it: sequences from first to last, perhaps with gaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// The queue.
    pub queue: QueueKey,
    /// The lowest sequence.
    pub first: u64,
    /// The highest sequence.
    pub last: u64,
    /// Number of messages, dead ones included.
    pub count: u64,
    /// Bytes of their bodies.
    pub bytes: u64,
    /// The segment.
    pub segment: SegmentNumber,
}

/// What opening the segments found to mend or to report.
#[derive(Clone, Debug, Default)]
pub struct SegmentsRecovered {
    /// Segments.
    pub segments: usize,
    /// Files whose index was rebuilt from the records, without a loss.
    pub rebuilt: Vec<PathBuf>,
    /// Damage that was accepted.
    pub damage: Vec<Damage>,
}

/// The segments of a node. Cheap to clone.
#[derive(Clone)]
pub struct Segments {
    shared: Arc<Shared>,
}

struct Shared {
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    node: [u8; 16],
    options: SegmentOptions,
    state: RwLock<State>,
    /// A message could not be read since the start.
    has_lost: AtomicBool,
    read_errors: ReadErrors,
}

#[derive(Default)]
struct State {
    segments: BTreeMap<SegmentNumber, Segment>,
    /// Which segments have something of a queue.
    of_queue: BTreeMap<(GroupId, QueueKey), Vec<SegmentNumber>>,
    next_number: u64,
}

struct Segment {
    group: GroupId,
    records: u64,
    /// Messages alive; `None` until somebody has counted.
    live: Option<u64>,
    /// The sum of the sizes of its messages. A shared message counts once per queue.
    message_bytes: u64,
    /// An estimate of the live part of `message_bytes`. It only schedules rewrites.
    live_bytes: Option<u64>,
    bytes: u64,
    sharing: Sharing,
    runs: Vec<KnownRun>,
    /// A message in it did not read as it was written: the file is set aside, not deleted.
    is_damaged: bool,
}

/// A run as kept in memory.
struct KnownRun {
    run: Run,
    end: u32,
    points: Vec<(u64, u32)>,
}

/// `00000000000000000001.segment`
fn segment_path(dir: &Path, number: SegmentNumber) -> PathBuf {
    dir.join(format!("{:020}.segment", number.0))
}

/// Extension of a segment that was damaged and is kept for a tool that can read more out of it.
const ASIDE: &str = "damaged";

/// Higher numbers are not ours.
const MAX_SEGMENT_NUMBER: u64 = 1 << 62;

fn parse_name(name: &str) -> Option<SegmentNumber> {
    let digits = name.strip_suffix(".segment")?;
    let canonical = digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit());
    let number = digits.parse().ok().filter(|_| canonical)?;
    (number <= MAX_SEGMENT_NUMBER).then_some(SegmentNumber(number))
}

impl Segments {
    /// Opens the segments in `dir`, which the caller has locked. One whose damage is accepted is written anew with what is good of
    /// it, and kept as `*.damaged`, for a tool that can read more out of it.
    pub fn open(
        fs: Arc<dyn FileSystem>,
        dir: &Path,
        node: [u8; 16],
        options: SegmentOptions,
    ) -> Result<(Segments, SegmentsRecovered), StorageError> {
        fs.create_dir(dir).map_err(StorageError::io("create", dir))?;
        let mut recovered = SegmentsRecovered::default();
        let mut state = State { next_number: 1, ..State::default() };
        let mut replaced = Vec::new();
        for listed in fs.list(dir).map_err(StorageError::io("list", dir))? {
            let path = dir.join(&listed.name);
            if listed.name.ends_with(".new") {
                fs.remove(&path).map_err(StorageError::io("remove", &path))?;
                continue;
            }
            let Some(number) = parse_name(&listed.name) else { continue };
            state.next_number = state.next_number.max(number.0 + 1);
            let reader =
                TolerantReader::open_with_retries(&*fs, &path, None).map_err(StorageError::io("open", &path))?;
            let size = reader.size()?;
            let mut loaded = load(&reader, &path, number, size, node)?;
            // A later read never skips a bad block, so this is the only chance to discard it.
            if options.accept_damage && reader.find_bad_blocks().map_err(StorageError::io("read", &path))? {
                loaded.damage = loaded.damage.or_else(|| Some(Damage::clone(reader.bad_block()?.damage()?)));
            }
            if loaded.rebuilt {
                tracing::warn!(file = %path.display(), "rebuilt the index of a segment from its records");
                recovered.rebuilt.push(path.clone());
            }
            if let Some(damage) = loaded.damage {
                let is_replaceable =
                    options.is_replicated && (options.has_healthy_peers || reader.bad_block().is_none());
                if !options.accept_damage && is_replaceable {
                    quarantine_replicated(&*fs, &path, &damage)?;
                    continue;
                }
                if !options.accept_damage {
                    return Err(StorageError::Damaged(Arc::new(damage)));
                }
                tracing::error!(file = %path.display(), lost = %damage.lost, "segment is corrupt; skipped unreadable messages");
                recovered.damage.push(damage);
                let rewritten = salvage::rewrite_intact(&*fs, &reader, dir, node, number, loaded.group)?;
                if let (Some(group), Some((bytes, index))) = (loaded.group, rewritten) {
                    state.add(number, group, bytes, index);
                }
                continue;
            }
            // Earlier releases deleted the input of a rewrite at once, and recorded that in the output.
            replaced.extend_from_slice(&loaded.index.replaces);
            if let Some(group) = loaded.group {
                state.add(number, group, size, loaded.index);
            }
        }
        for number in replaced {
            if state.remove(number).is_some() {
                let path = segment_path(dir, number);
                fs.remove(&path).map_err(StorageError::io("remove", &path))?;
            }
        }
        recovered.segments = state.segments.len();
        let shared = Shared {
            fs,
            dir: dir.to_path_buf(),
            node,
            options,
            state: RwLock::new(state),
            has_lost: AtomicBool::new(false),
            read_errors: ReadErrors::default(),
        };
        Ok((Segments { shared: Arc::new(shared) }, recovered))
    }

    /// What a queue has in segments, by first sequence.
    pub fn runs(&self, group: GroupId, queue: QueueKey) -> Vec<Run> {
        let state = self.shared.state.read();
        let numbers = state.of_queue.get(&(group, queue)).map(Vec::as_slice).unwrap_or_default();
        let runs = numbers.iter().filter_map(|number| state.segments[number].run(queue).map(|known| known.run));
        let mut runs: Vec<Run> = runs.collect();
        runs.sort_by_key(|run| (run.first, run.segment));
        runs
    }

    /// The group's segments, oldest first.
    pub fn of_group(&self, group: GroupId) -> Vec<SegmentNumber> {
        let state = self.shared.state.read();
        state.segments.iter().filter(|(_, segment)| segment.group == group).map(|(&number, _)| number).collect()
    }

    /// Messages of a segment are dead. Ignored if the segment is gone or not counted yet.
    ///
    /// # Panics
    /// If more die than were alive: the next step would be to lose one.
    pub fn release(&self, segment: SegmentNumber, messages: u64) {
        let mut state = self.shared.state.write();
        if let Some(live) = state.segments.get_mut(&segment).and_then(|segment| segment.live.as_mut()) {
            assert!(*live >= messages, "segment {segment}: {messages} messages released of {live}");
            *live -= messages;
        }
    }

    /// Reports the size of the messages of [`Self::release`].
    pub fn release_bytes(&self, segment: SegmentNumber, bytes: u64) {
        let mut state = self.shared.state.write();
        if let Some(live) = state.segments.get_mut(&segment).and_then(|segment| segment.live_bytes.as_mut()) {
            *live = live.saturating_sub(bytes);
        }
    }

    /// Reports the size of the messages of [`Self::retain`].
    pub fn retain_bytes(&self, segment: SegmentNumber, bytes: u64) {
        if let Some(segment) = self.shared.state.write().segments.get_mut(&segment) {
            *segment.live_bytes.get_or_insert(0) += bytes;
        }
    }

    /// Counts what is alive in the group's segments: after a start, or whenever the shard wants to be sure. `live` says which
    /// sequences of a queue are alive *and* are to be found in segments, sorted and disjoint.
    pub fn recount(&self, group: GroupId, live: &mut dyn FnMut(QueueKey) -> Vec<Interval>) -> Result<(), StorageError> {
        self.count(&self.of_group(group), live)
    }

    /// Says how many messages are alive in segments, which are deletable from then on. Those of the caller's that are not
    /// named keep their count.
    pub fn adopt(&self, alive: impl IntoIterator<Item = (SegmentNumber, u64)>) {
        let mut state = self.shared.state.write();
        for (number, alive) in alive {
            if let Some(segment) = state.segments.get_mut(&number) {
                (segment.live, segment.live_bytes) = (Some(alive), Some(segment.message_bytes));
            }
        }
    }

    /// Adds to the live messages of a segment. The number of a missing segment is never assigned again.
    pub fn retain(&self, number: SegmentNumber, messages: u64) {
        let mut state = self.shared.state.write();
        state.next_number = state.next_number.max(number.0.min(MAX_SEGMENT_NUMBER) + 1);
        if let Some(segment) = state.segments.get_mut(&number) {
            *segment.live.get_or_insert(0) += messages;
        }
    }

    /// The group's segments that have no live count. They are neither deleted nor rewritten.
    pub fn uncounted(&self, group: GroupId) -> Vec<SegmentNumber> {
        let state = self.shared.state.read();
        let uncounted = state.segments.iter().filter(|(_, segment)| segment.group == group && segment.live.is_none());
        uncounted.map(|(&number, _)| number).collect()
    }

    /// Allows the group's uncounted segments to be deleted.
    pub fn release_uncounted(&self, group: GroupId) {
        self.uncounted(group).into_iter().for_each(|number| self.retain(number, 0));
    }

    /// Whether there is such a segment, of this group.
    pub fn has(&self, group: GroupId, number: SegmentNumber) -> bool {
        self.shared.state.read().segments.get(&number).is_some_and(|segment| segment.group == group)
    }

    /// A segment's index, read from disk: which sequences of which queues it has.
    ///
    /// # Errors
    /// `Gone` if there is no such segment; a file that cannot be read.
    pub fn index(&self, number: SegmentNumber) -> Result<SegmentIndex, StorageError> {
        self.shared.index(number)
    }

    fn count(
        &self,
        numbers: &[SegmentNumber],
        live: &mut dyn FnMut(QueueKey) -> Vec<Interval>,
    ) -> Result<(), StorageError> {
        for &number in numbers {
            let index = self.shared.index(number)?;
            let of_run = |run: &format::IndexRun| interval::common(&run.intervals, &live(run.queue));
            let alive = index.runs.iter().map(of_run).sum();
            if let Some(segment) = self.shared.state.write().segments.get_mut(&number) {
                segment.live = Some(alive);
            }
        }
        Ok(())
    }

    /// Whether there are segments with nothing alive.
    pub fn has_dead(&self) -> bool {
        self.shared.state.read().segments.values().any(|segment| segment.live == Some(0))
    }

    /// Deletes segments with nothing alive. Returns how many.
    pub fn delete_dead(&self) -> Result<usize, StorageError> {
        let dead: Vec<SegmentNumber> = {
            let state = self.shared.state.read();
            state.segments.iter().filter(|(_, segment)| segment.live == Some(0)).map(|(&number, _)| number).collect()
        };
        for &number in &dead {
            self.shared.delete(number)?;
        }
        Ok(dead.len())
    }

    /// The group leaves this node: its segments are deleted.
    pub fn forget(&self, group: GroupId) -> Result<(), StorageError> {
        self.of_group(group).into_iter().try_for_each(|number| self.shared.delete(number))
    }

    /// How many segments there are.
    pub fn number(&self) -> usize {
        self.shared.state.read().segments.len()
    }

    /// Bytes on disk, and messages alive where counted.
    pub fn usage(&self) -> (u64, u64) {
        let state = self.shared.state.read();
        let live = state.segments.values().filter_map(|segment| segment.live).sum();
        (state.segments.values().map(|segment| segment.bytes).sum(), live)
    }
}

impl Shared {
    fn delete(&self, number: SegmentNumber) -> Result<(), StorageError> {
        let Some(segment) = self.state.write().remove(number) else { return Ok(()) };
        let path = segment_path(&self.dir, number);
        if segment.is_damaged {
            let aside = free_name(&*self.fs, &path, ASIDE)?;
            match self.fs.rename(&path, &aside) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
                renamed => renamed.map_err(StorageError::io("rename", path))?,
            }
            tracing::warn!(file = %aside.display(), "quarantined a corrupt segment that is no longer needed; unless it was repaired, check it with `warrenmq salvage` before you delete it");
            return Ok(());
        }
        self.fs.remove(&path).map_err(StorageError::io("remove", path))
    }

    /// Opens a segment. A read error is also recorded for repair.
    fn open_file(&self, number: SegmentNumber, path: &Path) -> Result<Arc<dyn File>, StorageError> {
        let opened = self.fs.open(path).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => StorageError::Gone { what: format!("segment {number}") },
            _ => StorageError::open(path, error),
        });
        opened.inspect_err(|error| self.note_defect(number, error))
    }

    fn reader(&self, number: SegmentNumber) -> Result<TolerantReader, StorageError> {
        let path = segment_path(&self.dir, number);
        Ok(TolerantReader::new(self.open_file(number, &path)?, &path))
    }

    /// Reads a segment's index from disk: the intervals are not kept in memory.
    fn index(&self, number: SegmentNumber) -> Result<SegmentIndex, StorageError> {
        let reader = self.reader(number)?;
        let loaded = load(&reader, &segment_path(&self.dir, number), number, reader.size()?, self.node)?;
        // An index that was rebuilt without the records of a bad block is incomplete.
        reader.bad_block().filter(|_| loaded.damage.is_some()).map_or(Ok(loaded.index), Err)
    }
}

impl State {
    fn add(&mut self, number: SegmentNumber, group: GroupId, bytes: u64, index: SegmentIndex) {
        let mut runs = Vec::with_capacity(index.runs.len());
        for run in index.runs {
            self.of_queue.entry((group, run.queue)).or_default().push(number);
            let (queue, first, last, count) = (run.queue, run.first(), run.last(), run.count());
            let bytes = run.bytes.saturating_sub(count.saturating_mul(SEGMENT_RECORD_BYTES as u64));
            let run_known = Run { queue, first, last, count, bytes, segment: number };
            runs.push(KnownRun { run: run_known, end: run.end, points: run.points });
        }
        let records = runs.iter().map(|known| known.run.count).sum();
        let message_bytes = runs.iter().fold(0, |sum: u64, known| sum.saturating_add(known.run.bytes));
        self.segments.insert(
            number,
            Segment {
                group,
                records,
                live: None,
                message_bytes,
                live_bytes: None,
                bytes,
                sharing: index.sharing,
                runs,
                is_damaged: false,
            },
        );
    }

    fn remove(&mut self, number: SegmentNumber) -> Option<Segment> {
        let segment = self.segments.remove(&number)?;
        for known in &segment.runs {
            let key = (segment.group, known.run.queue);
            if let Some(numbers) = self.of_queue.get_mut(&key) {
                numbers.retain(|other| *other != number);
                if numbers.is_empty() {
                    self.of_queue.remove(&key);
                }
            }
        }
        Some(segment)
    }
}

impl Segment {
    fn run(&self, queue: QueueKey) -> Option<&KnownRun> {
        let at = self.runs.binary_search_by_key(&queue, |known| known.run.queue).ok()?;
        self.runs.get(at)
    }
}

/// Quarantines a segment whose messages other nodes have. A file that the file system cannot look up stays in place.
fn quarantine_replicated(fs: &dyn FileSystem, path: &Path, damage: &Damage) -> Result<(), StorageError> {
    let aside = free_name(fs, path, ASIDE)?;
    match fs.rename(path, &aside) {
        Ok(()) => {
            tracing::error!(file = %aside.display(), error = %damage, "quarantined a corrupt segment; its messages will be fetched from other nodes");
        }
        Err(error) if crate::is_read_error(&error) => {
            tracing::error!(file = %path.display(), %error, "cannot quarantine a corrupt segment; its messages will be fetched from other nodes. Repair the file system, and then delete the file");
        }
        Err(error) => return Err(StorageError::io("rename", path)(error)),
    }
    Ok(())
}

/// A segment as found on disk.
struct Loaded {
    /// `None` if nothing of it is readable.
    group: Option<GroupId>,
    index: SegmentIndex,
    rebuilt: bool,
    damage: Option<Damage>,
}

fn load(
    reader: &TolerantReader,
    path: &Path,
    number: SegmentNumber,
    size: u64,
    node: [u8; 16],
) -> Result<Loaded, StorageError> {
    let read = |offset, length| reader.read_up_to(offset, length);
    let header = match SegmentHeader::decode(&read(0, SEGMENT_HEADER_BYTES)?) {
        Ok(header) if header.node != node => return Err(StorageError::Foreign { file: path.to_path_buf() }),
        Ok(header) if header.number == number => header,
        Err(SegmentFault::Newer(found)) => {
            return Err(StorageError::NewerFormat { file: path.to_path_buf(), found, supported: SEGMENT_FORMAT });
        }
        _ => {
            let cause = if reader.is_unopened() { "the disk cannot open the file" } else { "the header is unreadable" };
            let lost = format!("{cause}, so the shard of its messages is unknown");
            let damage = Some(Damage { file: path.to_path_buf(), offset: 0, lost });
            return Ok(Loaded { group: None, index: SegmentIndex::default(), rebuilt: false, damage });
        }
    };
    let group = Some(header.group);
    let index_end = u64::from(header.records_end) + u64::from(header.index_length);
    if index_end <= size {
        let bytes = read(u64::from(header.records_end), header.index_length as usize)?;
        if crc32c::crc32c(&bytes) == header.index_crc
            && let Ok(index) = SegmentIndex::decode(&bytes)
            && index.count() == u64::from(header.records)
        {
            return Ok(Loaded { group, index, rebuilt: false, damage: None });
        }
    }
    // Rebuild from the records.
    let bytes = read(0, size.min(u64::from(header.records_end)) as usize)?;
    let mut index = SegmentIndex::default();
    let mut first_bad = None;
    let mut expected = SEGMENT_HEADER_BYTES;
    let mut counter = ReferenceCounter::default();
    for message in salvage::intact_messages(&bytes, number) {
        let (offset, length) = (message.offset as u32, message.length as u32);
        let is_added = index.add(message.queue, message.sequence, offset, length, message.extent.length);
        if message.offset > expected || !is_added {
            first_bad.get_or_insert(expected);
        }
        if message.is_reference {
            counter.add(message.extent);
        }
        expected = message.offset + message.length;
    }
    index.sharing = counter.sharing();
    let records = u32::try_from(index.count()).unwrap_or(u32::MAX);
    let missing = header.records - records.min(header.records);
    let damage = (missing > 0).then(|| Damage {
        file: path.to_path_buf(),
        offset: first_bad.unwrap_or(expected) as u64,
        lost: format!("{missing} of {} messages are unreadable", header.records),
    });
    Ok(Loaded { group, index, rebuilt: missing == 0, damage })
}
