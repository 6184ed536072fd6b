//! Reading what is durable: by place, by group and index, or a whole file. The unit of reading is a *chunk*, some hundred
//! kilobytes of whole frames, checked completely, and cached; so nothing unchecked is ever handed out, and a reader that
//! goes on where it stopped finds what it wants in memory.

use std::{
    io,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;

use super::{
    Log, Shared,
    block_sums::ChunkSums,
    files::LogFile,
    frame::{Frame, FrameFault, FrameHeader},
    header::{FileHeader, HEADER_BYTES},
    index::FramePlace,
    record::{EntryRecord, Record},
    spoilt::{self, Spoilt},
};
use crate::{
    bad_blocks::TolerantReader,
    cache::Chunk,
    error::StorageError,
    fs::{File, REFUSAL_INTERVAL, is_passing, read_up_to},
    types::{FileId, FileKind, FileNumber, GroupId, Index, Location, Term},
};

/// An entry as read from the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredEntry {
    /// Its index.
    pub index: Index,
    /// Its term.
    pub term: Term,
    /// As submitted.
    pub tag: u8,
    /// As submitted. Keeps the chunk it lies in in memory: copy what is kept long.
    pub payload: Bytes,
    /// Where the payload lies.
    pub location: Location,
    /// Set if it was lost in damage that was accepted: what is left of the payload, unchecked. The payload is empty then, and the tag 0.
    pub lost: Option<Bytes>,
}

/// So long entries are waited for that the system refuses to read. Others may take over the work of a node that waits, and it is there again when the shortage is over.
const ENTRIES_PATIENCE: Duration = Duration::from_secs(10);

/// What an entry that is lost counts for, in bytes, when many are read at once.
const LOST_ENTRY_BYTES: u64 = size_of::<StoredEntry>() as u64;

/// A read of less than one in this many bytes of a chunk uses [block checksums](super::block_sums) if the chunk has left the cache.
const SMALL_READ_SHARE: u32 = 4;

/// The chunk that contains a range.
enum Found {
    Cached(Chunk),
    OnDisk(StoredChunk),
}

/// A chunk that is not in the cache.
struct StoredChunk {
    header: FileHeader,
    start: u32,
    end: u32,
    /// Its block checksums, if they cover the range.
    sums: Option<ChunkSums>,
}

impl Log {
    /// The bytes at a place in the log. They keep the chunk they lie in in memory: copy what is kept long.
    ///
    /// # Errors
    /// `Gone` if the file left the log: the message is in a segment. `Damaged` if its checksum, or that of its frame, does not fit.
    /// `Unreadable` if the cause is a bad block.
    pub fn read(&self, location: Location) -> Result<Bytes, StorageError> {
        let FileKind::Log(number) = location.file.kind() else {
            return Err(StorageError::Gone { what: format!("{:?}, which is not a log file,", location.file) });
        };
        let chunk = match self.shared.find_chunk(number, location.offset, location.end())? {
            Found::Cached(chunk) => chunk,
            Found::OnDisk(stored) if location.length >= (stored.end - stored.start) / SMALL_READ_SHARE => {
                self.shared.load(number, &stored)?
            }
            Found::OnDisk(stored) => {
                if let Some(sums) = &stored.sums {
                    let read = sums.read(&*self.shared.open(number)?, location.offset, location.length);
                    // After a failure, the whole chunk shows what is corrupt.
                    if let Ok(Some(bytes)) = read {
                        return Ok(bytes);
                    }
                }
                let chunk = self.shared.load(number, &stored)?;
                if let Some(sums) = ChunkSums::of(&chunk)
                    && let Some(file) = self.shared.state.read().files.get(&number)
                {
                    file.block_sums.insert(sums);
                }
                chunk
            }
        };
        if let Some(spoilt) = chunk.spoilt_at(location.offset.into(), location.end()) {
            return Err(chunk.read_error.clone().unwrap_or_else(|| self.shared.damaged(number, spoilt)));
        }
        chunk.slice(location.offset, location.length).ok_or_else(|| StorageError::Gone {
            what: format!("range {}+{} in log file {number}", location.offset, location.length),
        })
    }

    /// Bytes from an offset of a file on, past the cache and unchecked: for bytes that the caller has checked before or checks itself.
    ///
    /// # Errors
    /// The file is gone or unreadable.
    pub fn read_unchecked(&self, file: FileId, offset: u32, end: u64) -> Result<Vec<u8>, StorageError> {
        let FileKind::Log(number) = file.kind() else {
            return Err(StorageError::Gone { what: format!("{file:?}, which is not a log file,") });
        };
        let file = self.shared.open(number)?;
        let path = self.shared.path(number);
        let length = end.saturating_sub(u64::from(offset)) as usize;
        read_up_to(&*file, u64::from(offset), length).map_err(StorageError::read(path, offset.into()))
    }

    /// The error for bytes that were good when they were read before.
    pub(crate) fn reads_differently(&self, location: Location) -> StorageError {
        let path = match location.file.kind() {
            FileKind::Log(number) => self.shared.path(number),
            FileKind::Segment(_) => self.shared.dir.clone(),
        };
        StorageError::damaged(path, u64::from(location.offset), "a message changed between two reads")
    }

    /// Durable entries of a group from an index on, as long as their payloads stay within `max_bytes`, but at least one.
    /// Empty beyond the last. One that was lost in damage that was accepted says so. Blocks for a while if the system refuses to read: without its entries a group cannot
    /// go on.
    ///
    /// # Errors
    /// `Gone` if the index is compacted; `Damaged` if a checksum does not fit.
    pub fn entries(&self, group: GroupId, from: Index, max_bytes: u64) -> Result<Vec<StoredEntry>, StorageError> {
        self.read_entries(group, from, max_bytes, false)
    }

    /// Like [`Self::entries`], but the result ends before an entry that cannot be read.
    ///
    /// # Errors
    /// The entry at `from` cannot be read.
    pub fn intact_entries(
        &self,
        group: GroupId,
        from: Index,
        max_bytes: u64,
    ) -> Result<Vec<StoredEntry>, StorageError> {
        self.read_entries(group, from, max_bytes, true)
    }

    fn read_entries(
        &self,
        group: GroupId,
        from: Index,
        max_bytes: u64,
        ends_at_error: bool,
    ) -> Result<Vec<StoredEntry>, StorageError> {
        let mut found: Vec<StoredEntry> = Vec::new();
        let (mut bytes, mut waits_until) = (0, None);
        let mut next = from;
        loop {
            let (place, until) = {
                let state = self.shared.state.read();
                let Some(log) = state.groups.get(&group) else { return Ok(found) };
                if next > log.last() {
                    return Ok(found);
                }
                if let Some(last) = log.lost_at(next) {
                    while next <= last && (bytes <= max_bytes || found.is_empty()) {
                        found.push(StoredEntry::lost(next, log.term(next).unwrap_or_default()));
                        bytes += LOST_ENTRY_BYTES;
                        next = next.next();
                    }
                    if next <= last {
                        return Ok(found);
                    }
                    continue;
                }
                match log.find(next) {
                    Some(found) => found,
                    None => return Err(StorageError::Gone { what: format!("entry {next} of Raft group {group}") }),
                }
            };
            let (mut full, mut damaged) = (false, None);
            let walked = self.shared.walk(place, |frame, chunk| {
                for (entry, offset) in group_entries(frame, group) {
                    if entry.index != next || next > until {
                        continue;
                    }
                    bytes += u64::from(entry.length);
                    full = bytes > max_bytes && !found.is_empty();
                    if full {
                        return false;
                    }
                    let location = Location { file: FileId::log(place.file), offset, length: entry.length };
                    let payload = chunk.slice(offset, entry.length).unwrap_or_default();
                    // A slice would keep the entries of all other groups in memory.
                    let payload =
                        if payload.len() < chunk.bytes.len() / 2 { Bytes::copy_from_slice(&payload) } else { payload };
                    let EntryRecord { index, term, tag, .. } = entry;
                    found.push(match chunk.spoilt_at(offset.into(), location.end()) {
                        None => StoredEntry { index, term, tag, payload, location, lost: None },
                        Some(_) if chunk.read_error.is_some() => {
                            damaged.clone_from(&chunk.read_error);
                            return false;
                        }
                        Some(spoilt) if self.shared.was_accepted_at_startup(place.file, &[*spoilt]) => {
                            StoredEntry { location, lost: Some(payload), ..StoredEntry::lost(index, term) }
                        }
                        Some(spoilt) => {
                            damaged = Some(self.shared.damaged(place.file, spoilt));
                            return false;
                        }
                    });
                    next = next.next();
                }
                next <= until
            });
            match walked.and(damaged.map_or(Ok(()), Err)) {
                Err(_) if ends_at_error && !found.is_empty() => return Ok(found),
                Err(error) if may_be_transient(&error) && waits_until.is_none_or(|until| Instant::now() < until) => {
                    if waits_until.is_none() {
                        tracing::warn!(%group, %error, "write-ahead log entries are temporarily unreadable; retrying");
                        waits_until = Some(Instant::now() + ENTRIES_PATIENCE);
                    }
                    thread::sleep(REFUSAL_INTERVAL);
                    continue;
                }
                walked => walked?,
            }
            if full || ends_at_error && next <= until && !found.is_empty() {
                return Ok(found);
            }
            if next <= until {
                let lost = format!("entry {next} of Raft group {group} is missing");
                return Err(StorageError::damaged(self.shared.path(place.file), u64::from(place.offset), lost));
            }
        }
    }
}

impl Log {
    /// Entries of a group that it has compacted, as far as their files are still there: the oldest first. For who has lost the state that contained them.
    ///
    /// # Errors
    /// A file cannot be read, or what `each` answers.
    pub fn compacted_entries<E: From<StorageError>>(
        &self,
        group: GroupId,
        mut each: impl FnMut(&StoredEntry) -> Result<(), E>,
    ) -> Result<(), E> {
        let (files, compacted) = {
            let state = self.shared.state.read();
            let compacted = state.groups.get(&group).map_or(Index(0), |log| log.compacted().0);
            (state.files.keys().copied().collect::<Vec<_>>(), compacted)
        };
        let (mut last, mut result) = (Index(0), Ok(()));
        for file in files {
            self.shared.walk(FramePlace { file, offset: HEADER_BYTES }, |frame, chunk| {
                for (EntryRecord { index, term, tag, length, .. }, offset) in group_entries(frame, group) {
                    let location = Location { file: FileId::log(file), offset, length };
                    let payload = chunk.slice(offset, length);
                    let is_good = chunk.spoilt_at(offset.into(), location.end()).is_none();
                    if let Some(payload) = payload.filter(|_| is_good && index > last && index <= compacted) {
                        last = index;
                        result = each(&StoredEntry { index, term, tag, payload, location, lost: None });
                    }
                    if result.is_err() {
                        return false;
                    }
                }
                true
            })?;
            if result.is_err() {
                break;
            }
        }
        result
    }
}

fn may_be_transient(error: &StorageError) -> bool {
    match error {
        StorageError::Io { source, .. } => is_passing(source),
        error => matches!(error, StorageError::Unreadable(_)),
    }
}

impl StoredEntry {
    fn lost(index: Index, term: Term) -> StoredEntry {
        let location = Location { file: FileId::log(FileNumber(0)), offset: 0, length: 0 };
        StoredEntry { index, term, tag: 0, payload: Bytes::new(), location, lost: Some(Bytes::new()) }
    }
}

/// A frame of a checked chunk, and where it lies in the file.
struct PlacedFrame {
    offset: u32,
    header: FrameHeader,
    records: Vec<Record>,
}

impl PlacedFrame {
    /// The entries with the offsets of their payloads.
    fn entries(&self) -> impl Iterator<Item = (EntryRecord, u32)> {
        let mut offset = self.offset + self.header.payload_start() as u32;
        self.records.iter().filter_map(move |record| {
            let Record::Entry(entry) = record else { return None };
            let at = offset;
            offset += entry.length;
            Some((*entry, at))
        })
    }
}

/// What a frame brings a group in the end: entries that it truncates or replaces itself are left out.
fn group_entries(frame: &PlacedFrame, group: GroupId) -> Vec<(EntryRecord, u32)> {
    let mut kept: Vec<(EntryRecord, u32)> = Vec::new();
    let mut entries = frame.entries();
    for record in &frame.records {
        let from = match record {
            Record::Entry(entry) => {
                let placed = entries.next().expect("one per entry record");
                if entry.group != group {
                    continue;
                }
                kept.retain(|(earlier, _)| earlier.index < entry.index);
                kept.push(placed);
                continue;
            }
            Record::Truncate { group: whose, from } if *whose == group => *from,
            Record::SnapshotMark { group: whose, .. } | Record::Forget { group: whose } if *whose == group => Index(0),
            _ => continue,
        };
        kept.retain(|(earlier, _)| earlier.index < from);
    }
    kept
}

impl Shared {
    fn path(&self, number: FileNumber) -> std::path::PathBuf {
        super::files::log_path(&self.dir, number)
    }

    /// Visits the frames of a file from a place on, until `visit` returns false or the file ends. Those that are damaged are passed over.
    fn walk(&self, place: FramePlace, mut visit: impl FnMut(&PlacedFrame, &Chunk) -> bool) -> Result<(), StorageError> {
        let mut offset = place.offset;
        loop {
            let end = match self.state.read().files.get(&place.file) {
                Some(file) => file.end,
                None => return Err(self.gone(place.file)),
            };
            if offset >= end {
                return Ok(());
            }
            let chunk = self.chunk(place.file, offset, u64::from(offset) + 1)?;
            if chunk.end() <= offset.into() {
                // The file was cut.
                return Ok(());
            }
            while u64::from(offset) < chunk.end() {
                if let Some(spoilt) = chunk.spoilt.iter().find(|spoilt| spoilt.from == offset) {
                    chunk.read_error.clone().map_or(Ok(()), Err)?;
                    offset = spoilt.to;
                    continue;
                }
                let bytes = &chunk.bytes[(offset - chunk.start) as usize..];
                let damaged =
                    |fault| self.damaged(place.file, &Spoilt { from: offset, to: offset, frame: offset, fault });
                let header = FrameHeader::decode(bytes).map_err(damaged)?;
                let records =
                    header.decode_records(&bytes[super::frame::FRAME_HEADER_BYTES as usize..]).map_err(damaged)?;
                let frame = PlacedFrame { offset, header, records };
                offset += header.frame_length() as u32;
                if !visit(&frame, &chunk) {
                    return Ok(());
                }
            }
        }
    }

    /// The checked chunk that holds an offset, reaching at least to `end`.
    fn chunk(&self, number: FileNumber, offset: u32, end: u64) -> Result<Chunk, StorageError> {
        match self.find_chunk(number, offset, end)? {
            Found::Cached(chunk) => Ok(chunk),
            Found::OnDisk(stored) => self.load(number, &stored),
        }
    }

    fn find_chunk(&self, number: FileNumber, offset: u32, end: u64) -> Result<Found, StorageError> {
        let state = self.state.read();
        let Some(listed) = state.files.get(&number) else { return Err(self.gone(number)) };
        let Some((start, chunk_end)) = listed.chunk(offset).filter(|&(_, chunk_end)| end <= u64::from(chunk_end))
        else {
            return Err(StorageError::Gone { what: format!("offset {offset} in log file {number}") });
        };
        if let Some(chunk) = self.cache.lock().get(FileId::log(number), start, end) {
            return Ok(Found::Cached(chunk));
        }
        let (header, sums) = (listed.header.clone(), listed.block_sums.get(start, end));
        Ok(Found::OnDisk(StoredChunk { header, start, end: chunk_end, sums }))
    }

    /// Reads, verifies and caches a chunk.
    fn load(&self, number: FileNumber, stored: &StoredChunk) -> Result<Chunk, StorageError> {
        let &StoredChunk { ref header, start, end: chunk_end, .. } = stored;
        let reader = TolerantReader::new(self.open(number)?, &self.path(number));
        let bytes = reader.read_up_to(u64::from(start), (chunk_end - start) as usize)?;
        let (mut at, mut spoilt) = (0, Vec::new());
        while at < (chunk_end - start) as usize {
            let checked = Frame::decode(bytes.get(at..).unwrap_or_default())
                .and_then(|frame| if frame.header.is_of(header) { Ok(frame) } else { Err(FrameFault::NotAFrame) });
            match checked {
                Ok(frame) => at += frame.header.frame_length() as usize,
                // It may have been recycled under our hands.
                Err(_) if !self.state.read().files.contains_key(&number) => return Err(self.gone(number)),
                // The others are good: what is damaged concerns only the read that wants it.
                Err(_) if at >= bytes.len() => {
                    let (from, fault) = (start + at as u32, FrameFault::Short);
                    spoilt.push(Spoilt { from, to: chunk_end, frame: from, fault });
                    break;
                }
                Err(fault) => at += spoilt::inspect(&bytes[at..], header, start + at as u32, fault, &mut spoilt),
            }
        }
        let read_error = reader.bad_block().filter(|_| !self.was_accepted_at_startup(number, &spoilt));
        let chunk = Chunk { start, bytes: Bytes::from(bytes), spoilt: spoilt.into(), read_error };
        match &chunk.read_error {
            Some(error) => self.note_read_error(number, error),
            None => self.cache.lock().put(FileId::log(number), chunk.clone()),
        }
        Ok(chunk)
    }

    /// `accept_damage` does not cover a later fault. A read error can be transient, and other nodes may have joined and have a copy.
    fn was_accepted_at_startup(&self, number: FileNumber, spoilt: &[Spoilt]) -> bool {
        let state = self.state.read();
        state.files.get(&number).is_some_and(|file| spoilt.iter().all(|it| file.accepted.contains(&it.frame)))
    }

    pub(super) fn note_read_error(&self, number: FileNumber, error: &StorageError) {
        if let Some(file) = self.state.read().files.get(&number) {
            file.note_read_error();
            self.read_errors.note(FileId::log(number), error);
        }
    }

    /// A file of the log, for reading.
    fn open(&self, number: FileNumber) -> Result<Arc<dyn File>, StorageError> {
        if let Some(file) = self.reading.lock().get(number) {
            return Ok(file);
        }
        let path = self.path(number);
        match self.fs.open(&path) {
            Ok(file) => {
                self.reading.lock().put(number, Arc::clone(&file));
                // Compaction may have released the file meanwhile. A cached descriptor would keep its disk space.
                if !self.state.read().files.contains_key(&number) {
                    self.reading.lock().forget(number);
                }
                Ok(file)
            }
            // It may just have left.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                match self.state.read().files.contains_key(&number) {
                    true => Err(StorageError::damaged(path, 0, "the file is missing")),
                    false => Err(self.gone(number)),
                }
            }
            Err(error) => Err(self.open_failed(number, error)),
        }
    }

    /// The error for a failed open. A read error is also recorded for repair.
    pub(super) fn open_failed(&self, number: FileNumber, error: io::Error) -> StorageError {
        let error = StorageError::open(&self.path(number), error);
        if error.damage().is_some() {
            self.note_read_error(number, &error);
        }
        error
    }

    fn gone(&self, number: FileNumber) -> StorageError {
        StorageError::Gone { what: format!("log file {number}") }
    }

    fn damaged(&self, number: FileNumber, spoilt: &Spoilt) -> StorageError {
        if let Some(file) = self.state.read().files.get(&number) {
            file.note_damage();
        }
        let Spoilt { frame: offset, fault, .. } = *spoilt;
        let lost = format!("a synced frame failed verification ({fault:?})");
        StorageError::damaged(self.path(number), u64::from(offset), lost)
    }
}

impl LogFile {
    /// Number and live bytes, for decisions about space.
    pub(super) fn number(&self) -> FileNumber {
        self.header.number
    }
}
