//! Opening the log: which frames are good, where the log ends, and whether what is missing was ever synced.
//!
//! The rules, for a frame that is bad or absent where one is expected:
//! - in a file that has a successor: the successor's header says where the file ended when it was complete and synced, so
//!   anything bad before that is *damage*;
//! - in the newest file, if a frame further on says that this place was synced when it was written, or if the
//!   [recorded end](super::recorded_end) is further on: *damage*;
//! - in the newest file, if the place is in a bad block: *damage*, because the block can hold synced frames;
//! - in the newest file otherwise: the *end of the log*. If there are traces of a frame there (its header, frames behind it
//!   that prove nothing, bytes in a part of the file that was never written before) it was a torn tail, and is cut off
//!   with a warning. Nothing of it was ever reported as written.
//!
//! The next session numbers its frames with a higher session, which makes leftovers behind the end invalid.
//!
//! Damage is refused, or accepted, which is remembered if the owner of the log says so (`accepted.rs`). Then the log goes on with the next good frame, in the same file or in the next one
//! that is there, and each group notes which of its entries are lost. Nothing is written over a damaged file: the log goes on in a new one if it was the
//! newest, and each is set aside when it is needed no more.

use std::{
    collections::BTreeMap,
    fmt,
    io::IoSlice,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::{Condvar, Mutex, RwLock};

use super::{
    Completion, Inbox, Log, LogOptions, Shared, State, Verify, Writer,
    accepted::{self, Accepted},
    activity::Activity,
    aside,
    at_disk::AtDisk,
    files::{ASIDE, LogFile, log_path, parse_name},
    frame::{FRAME_HEADER_BYTES, FrameHeader},
    header::{FileHeader, HEADER_BYTES, HeaderFault, LOG_FORMAT, MAX_FILE_BYTES, UnverifiedHeader},
    index::{FramePlace, GroupIndex},
    pool::Pool,
    record::Record,
    recorded_end::RecordedEnd,
    scan::{PartlyGood, Scan},
    writer::{CurrentFile, salt, start_file},
};
use crate::{
    bad_blocks::{ReadErrors, TolerantReader},
    cache::ChunkCache,
    error::{Damage, StorageError},
    fs::{BLOCK_BYTES, File, FileSystem, free_name, read_up_to},
    identity::Identity,
    types::{FileId, FileNumber, FrameNumber},
};

/// What opening found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    /// Frames of the log.
    pub frames: u64,
    /// The torn frame at the end that was cut off, if there were traces of one.
    pub torn: Option<TornTail>,
    /// Damage that was accepted at this opening, because the options say so.
    pub damage: Vec<Damage>,
}

/// A write at the end of the log that had not been synced. Nothing of it was reported as written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The file.
    pub file: PathBuf,
    /// Where the log ends now.
    pub offset: u64,
    /// Bytes cut off, as far as there are traces of them.
    pub dropped_bytes: u64,
}

impl fmt::Display for TornTail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TornTail { file, offset, dropped_bytes } = self;
        write!(f, "{}: truncated {dropped_bytes} unsynced bytes at offset {offset}", file.display())
    }
}

pub(super) fn open(
    fs: Arc<dyn FileSystem>,
    dir: &Path,
    identity: Identity,
    options: LogOptions,
    completion: Arc<dyn Completion>,
) -> Result<(Log, Writer, Recovered), StorageError> {
    assert!(options.reserve_bytes >= 2 * HEADER_BYTES && options.file_bytes > options.reserve_bytes);
    assert!(options.file_bytes <= MAX_FILE_BYTES);
    fs.create_dir(dir).map_err(StorageError::io("create", dir))?;
    let pool = Pool::open(fs.clone(), dir, options.clone())?;
    let mut recovery = Recovery::new(&*fs, dir, &pool, identity, &options)?;
    recovery.read_all()?;
    recovery.check_newest_file()?;
    recovery.check_pending_acceptance()?;
    let end = recovery.finish()?;
    let Recovery { state, recovered, accepted, read_errors, .. } = recovery;
    if let Some(torn) = &recovered.torn {
        let TornTail { file, offset, dropped_bytes } = torn;
        tracing::warn!(file = %file.display(), offset, dropped_bytes, "truncated an incomplete write at the end of the write-ahead log");
    }
    for Damage { file, offset, lost } in &recovered.damage {
        tracing::error!(file = %file.display(), offset, lost, "write-ahead log is corrupt; skipped unreadable entries");
    }
    let accepted = (!recovered.damage.is_empty()).then_some(accepted);
    let shared = Arc::new(Shared {
        accepted: Mutex::new(accepted),
        ..shared(fs, dir, options, identity, state, pool, read_errors)
    });
    let writer = Writer::new(shared.clone(), completion, end.file, end.next_frame, end.session);
    Ok((Log { shared }, writer, recovered))
}

fn shared(
    fs: Arc<dyn FileSystem>,
    dir: &Path,
    options: LogOptions,
    identity: Identity,
    state: State,
    pool: Pool,
    read_errors: ReadErrors,
) -> Shared {
    Shared {
        fs,
        dir: dir.to_path_buf(),
        cache: Mutex::new(ChunkCache::new(options.cache_bytes)),
        options,
        identity,
        inbox: Mutex::new(Inbox::default()),
        wake_writer: Condvar::new(),
        state: RwLock::new(state),
        pool,
        is_switching: false.into(),
        reading: Mutex::default(),
        read_errors,
        accepted: Mutex::new(None),
        stopped: RwLock::new(None),
        maintenance: Mutex::new(true),
        wake_maintenance: Condvar::new(),
        end_recorder: Mutex::default(),
        at_disk: AtDisk::new(),
        activity: Activity::default(),
    }
}

impl Log {
    /// Opens the readable part of a log that may be corrupt, and changes no log file. The log has no writer. Also returns whether it is
    /// corrupt or missing.
    ///
    /// # Errors
    /// The log cannot be opened even if its corruption is accepted.
    pub fn open_read_only(
        fs: Arc<dyn FileSystem>,
        dir: &Path,
        identity: Identity,
        options: LogOptions,
    ) -> Result<(Log, bool), StorageError> {
        let options = LogOptions { accept_damage: true, verify: Verify::Newest, ..options };
        fs.create_dir(dir).map_err(StorageError::io("create", dir))?;
        let pool = Pool::empty(fs.clone(), dir, options.clone());
        let mut recovery = Recovery { is_read_only: true, ..Recovery::new(&*fs, dir, &pool, identity, &options)? };
        recovery.read_all()?;
        recovery.check_newest_file()?;
        recovery.check_pending_acceptance()?;
        let Recovery { state, recovered, read_errors, end, .. } = recovery;
        let shared = Arc::new(shared(fs, dir, options, identity, state, pool, read_errors));
        Ok((Log { shared }, end.is_none() || !recovered.damage.is_empty()))
    }

    /// Erases the traces of a torn tail, so that the next opening does not report it. It must precede the first write.
    ///
    /// Opening does this itself unless the log [is replicated](LogOptions::is_replicated). A replica must first record the truncation.
    ///
    /// # Errors
    /// The file cannot be written. The log is usable nevertheless.
    pub fn erase_torn_tail(&self, torn: &TornTail) -> Result<(), StorageError> {
        let Shared { fs, pool, .. } = &*self.shared;
        let file = fs.open(&torn.file).map_err(StorageError::io("open", &torn.file))?;
        let erased = pool.overwrite(|| wipe(&*file, torn.offset, torn.dropped_bytes)).and_then(|()| file.sync());
        erased.map_err(StorageError::io("clear the tail of", &torn.file))
    }
}

/// Where writing goes on.
struct End {
    file: CurrentFile,
    next_frame: FrameNumber,
    session: u32,
}

struct Recovery<'a> {
    fs: &'a dyn FileSystem,
    dir: &'a Path,
    pool: &'a Pool,
    options: &'a LogOptions,
    identity: Identity,
    state: State,
    /// The highest number of any file in the directory, or of one that was there.
    highest: FileNumber,
    next_frame: FrameNumber,
    session: u32,
    /// Where the last file that was read ends.
    end: Option<CurrentFile>,
    recovered: Recovered,
    /// Files that were announced as superfluous, and that a crash kept from leaving.
    superfluous: Vec<FileNumber>,
    /// Damage that was accepted, now or before.
    accepted: Accepted,
    recorded_end: Option<RecordedEnd>,
    /// Bad blocks in data that the opening does not need.
    read_errors: ReadErrors,
    /// Something before this place is lost: groups may go on with a later entry than the next one.
    has_lost: bool,
    /// The newest file is damaged, or the one behind it is missing: nothing more is written there.
    ends_in_damage: bool,
    /// Unreadable files and a torn tail stay as they are.
    is_read_only: bool,
}

/// A header, or what is wrong with it.
type Header = Result<FileHeader, &'static str>;
type Headers = BTreeMap<FileNumber, Header>;

impl<'a> Recovery<'a> {
    fn new(
        fs: &'a dyn FileSystem,
        dir: &'a Path,
        pool: &'a Pool,
        identity: Identity,
        options: &'a LogOptions,
    ) -> Result<Recovery<'a>, StorageError> {
        Ok(Recovery {
            fs,
            dir,
            pool,
            options,
            identity,
            state: State::new(options.chunk_bytes),
            highest: FileNumber(0),
            next_frame: FrameNumber(1),
            session: 0,
            end: None,
            recovered: Recovered::default(),
            superfluous: Vec::new(),
            accepted: accepted::load(fs, dir)?,
            recorded_end: RecordedEnd::load(fs, dir, &identity),
            read_errors: ReadErrors::default(),
            has_lost: false,
            ends_in_damage: false,
            is_read_only: false,
        })
    }

    fn read_all(&mut self) -> Result<(), StorageError> {
        let mut headers = Headers::new();
        for listed in self.fs.list(self.dir).map_err(StorageError::io("list", self.dir))? {
            if let Some(number) = parse_name(&listed.name) {
                headers.insert(number, self.read_header(number)?);
            }
        }
        let Some((&newest, _)) = headers.last_key_value() else { return Ok(()) };
        self.highest = newest;
        let chain = chain(&headers);
        let aside = self.read_files(&headers, &chain)?;
        let oldest = self.state.oldest;
        // Without any other file or a readable frame, nothing shows whether the log had older files.
        let is_unknown = oldest.0 == 0 && headers.len() == 1 && headers[&chain[0]].is_err();
        let before = if is_unknown { FileNumber(0) } else { previous(&headers, chain[0]) };
        if before.0 > 0 && before >= oldest {
            let lost = format!("log files {} to {before} are missing", oldest.0.max(1));
            self.damage(before, 0, lost)?;
            // Files before the missing ones are good for what is in them.
            self.state = State::new(self.options.chunk_bytes);
            (self.end, self.session, self.recovered.frames) = (None, 0, 0);
            let is_there = |number: &FileNumber| *number >= oldest && !aside.contains(number);
            self.read_files(&headers, &headers.keys().copied().filter(is_there).collect::<Vec<_>>())?;
        }
        if let Some((group, _)) = self.state.groups.iter().find(|(_, log)| !log.is_complete()) {
            let lost = format!("entries of Raft group {group} before this file are missing");
            let missing = if before.0 > 0 { before } else { chain[0] };
            // A loss that was accepted at an earlier file is found again after the following files have left the log.
            if !self.accepted.iter().any(|&(file, _)| file <= missing) {
                self.damage(missing, 0, lost)?;
            }
            self.state.groups.values_mut().filter(|log| !log.is_complete()).for_each(GroupIndex::lose_beginning);
        }
        self.superfluous.extend(headers.keys().filter(|&&number| number < self.state.oldest));
        Ok(())
    }

    /// Notices that the newest files are missing, even if the seal of the file before them is lost too.
    fn check_newest_file(&mut self) -> Result<(), StorageError> {
        let Some(RecordedEnd { file, .. }) = self.recorded_end.filter(|end| end.file > self.highest) else {
            return Ok(());
        };
        (self.highest, self.ends_in_damage) = (file, true);
        self.damage(file, 0, "the newest log file is missing".into())
    }

    /// An earlier opening has continued the log after its corruption, and its owner has not completed the start. The log can look intact.
    fn check_pending_acceptance(&mut self) -> Result<(), StorageError> {
        if !self.recovered.damage.is_empty() || !accepted::is_pending(self.fs, self.dir)? {
            return Ok(());
        }
        let file = self.dir.join(accepted::PENDING_NAME);
        let lost = "log entries are missing, and the start that accepted this has not completed".to_owned();
        if !self.options.accept_damage {
            return Err(StorageError::damaged(file, 0, lost));
        }
        self.recovered.damage.push(Damage { file, offset: 0, lost });
        Ok(())
    }

    /// Precedes a change after which a later opening may not find the newly accepted corruption again.
    fn mark_pending_acceptance(&self) -> Result<(), StorageError> {
        if self.recovered.damage.is_empty() { Ok(()) } else { accepted::mark_pending(self.fs, self.dir) }
    }

    fn open_file(&self, number: FileNumber) -> Result<TolerantReader, StorageError> {
        let path = log_path(self.dir, number);
        // Accepted bad blocks must not delay every start.
        let is_known = self.accepted.iter().any(|&(file, _)| file == number) && !self.options.accept_damage;
        // An earlier acceptance does not cover a failed open, which can be transient.
        let reader = match is_known {
            true => self.fs.open(&path).map(|file| TolerantReader::new(file, &path)),
            false => TolerantReader::open_with_retries(self.fs, &path, None),
        };
        reader.map_err(|error| StorageError::open(&path, error))
    }

    fn read_header(&self, number: FileNumber) -> Result<Header, StorageError> {
        let path = log_path(self.dir, number);
        let file = self.open_file(number)?;
        let bytes = file.read_up_to(0, HEADER_BYTES as usize)?;
        Ok(match UnverifiedHeader::decode(&bytes) {
            Ok(header) => match header.verify(&self.identity) {
                Some(header) if header.number == number => Ok(header),
                Some(_) => Err("the header belongs to another file"),
                None => return Err(StorageError::Foreign { file: path }),
            },
            Err(HeaderFault::Newer(found)) => {
                return Err(StorageError::NewerFormat { file: path, found, supported: LOG_FORMAT });
            }
            Err(_) if file.is_unopened() => Err("the disk cannot open the file"),
            Err(_) => Err("the header is unreadable"),
        })
    }

    /// Reads files that follow one another, oldest first. Returns which had to be set aside.
    fn read_files(&mut self, headers: &Headers, numbers: &[FileNumber]) -> Result<Vec<FileNumber>, StorageError> {
        let mut aside = Vec::new();
        for (at, &number) in numbers.iter().enumerate() {
            let next = numbers.get(at + 1).and_then(|next| headers[next].as_ref().ok());
            let successor = next.filter(|next| next.previous == number);
            let is_newest = at + 1 == numbers.len();
            let path = log_path(self.dir, number);
            let file = self.open_file(number)?;
            let header = match &headers[&number] {
                Ok(header) => header.clone(),
                Err(lost) => {
                    self.damage(number, 0, (*lost).into())?;
                    self.ends_in_damage |= is_newest;
                    let Some(header) = self.guess_header(number, &file, successor)? else {
                        if !self.is_read_only {
                            self.mark_pending_acceptance()?;
                            self.set_aside(number)?;
                        }
                        aside.push(number);
                        continue;
                    };
                    header
                }
            };
            self.read_file(&file, &path, &header, successor, is_newest)?;
            if let Some(error) = file.bad_block() {
                let listed = &self.state.files[&number];
                listed.note_read_error();
                self.ends_in_damage |= is_newest;
                if listed.accepted.is_empty() {
                    self.read_errors.note(FileId::log(number), &error);
                }
            }
        }
        Ok(aside)
    }

    /// Puts a header together that is lost. Only the salt matters, and that is taken from frames where no client can have written one: the first of the file,
    /// and the seal behind its last one.
    fn guess_header(
        &self,
        number: FileNumber,
        file: &TolerantReader,
        successor: Option<&FileHeader>,
    ) -> Result<Option<FileHeader>, StorageError> {
        let size = file.size()?;
        for offset in std::iter::once(HEADER_BYTES).chain(successor.map(|successor| successor.previous_end)) {
            let bytes = file.read_up_to(offset.into(), FRAME_HEADER_BYTES as usize)?;
            if let Ok(frame) = FrameHeader::decode(&bytes)
                && frame.file == number
            {
                let is_first = offset == HEADER_BYTES;
                let (first_frame, session) = (self.next_frame, self.session);
                let header = aside::guess(&frame, size);
                return Ok(Some(if is_first { header } else { FileHeader { first_frame, session, ..header } }));
            }
        }
        Ok(None)
    }

    /// Reads a file's frames.
    fn read_file(
        &mut self,
        reader: &TolerantReader,
        path: &Path,
        header: &FileHeader,
        successor: Option<&FileHeader>,
        is_newest: bool,
    ) -> Result<(), StorageError> {
        let (number, file) = (header.number, reader.file());
        if self.end.is_none() || header.first_frame > self.next_frame {
            // What is missing in between was found at the end of the file before.
            self.has_lost |= self.end.is_some();
            self.next_frame = header.first_frame;
        }
        self.session = self.session.max(header.session);
        let known = self.accepted.range((number, 0)..=(number, u32::MAX)).map(|&(_, offset)| offset);
        let mut listed = LogFile::new(path.to_path_buf(), header.clone());
        listed.accepted = known.collect();
        self.state.files.insert(number, listed);
        let verify = is_newest || self.options.verify == Verify::All;
        let mut scan = Scan::new(reader, header, verify)?;
        let mut offset = HEADER_BYTES;
        let mut proven = HEADER_BYTES;
        let mut sealed = None;
        while successor.is_none_or(|successor| successor.previous_end != offset) {
            let place = FramePlace { file: number, offset };
            if let Some((frame, records)) = scan.frame(offset, self.next_frame, self.session)? {
                if let [Record::Sealed { next }] = records[..] {
                    sealed = Some(next);
                    break;
                }
                self.take_frame(place, &frame, &records)?;
                proven = proven.max(frame.synced);
                offset += frame.frame_length() as u32;
                continue;
            }
            let end = successor.map(|successor| successor.previous_end);
            let read_error = scan.read_error_at(offset)?;
            let is_damage = match end {
                Some(end) => offset < end,
                None if read_error.is_some() => true,
                None if self.recorded_end.is_some_and(|end| end.file == number && offset < end.offset) => true,
                None if is_newest => scan.traces(offset, self.next_frame, self.session)?.synced_beyond,
                // The header that would say where it ends is missing or damaged, too.
                None => scan.next_frame(offset, self.next_frame, self.session, None)?.is_some(),
            };
            if !is_damage {
                break;
            }
            let mut lost = format!("synced frame {} is missing or failed verification", self.next_frame);
            let size = file.size().map_err(StorageError::io("read", path))?;
            if size < u64::from(header.capacity) {
                lost += &format!("; the file is truncated to {size} bytes");
            }
            if let Some(block) = read_error.as_ref().and_then(StorageError::damage) {
                lost += &format!("; {}", block.lost);
            }
            self.damage(number, offset, lost)?;
            self.ends_in_damage |= is_newest;
            if let Some(found) = scan.frame_with_bad_payloads(offset, Some((self.next_frame, self.session)))? {
                let PartlyGood { header: frame, records, spoilt } = found;
                self.take_frame(place, &frame, &records)?;
                self.note_lost(number, spoilt.iter().map(|spoilt| (spoilt.from, spoilt.to)));
                offset += frame.frame_length() as u32;
                continue;
            }
            self.has_lost = true;
            let Some((next, frame, session)) = scan.next_frame(offset, self.next_frame, self.session, end)? else {
                self.note_lost(number, [(offset, end.unwrap_or(header.capacity))]);
                break;
            };
            self.note_lost(number, [(offset, next)]);
            (offset, self.next_frame, self.session) = (next, frame, session);
        }
        self.end = Some(CurrentFile {
            number,
            file: file.clone(),
            path: path.to_path_buf(),
            salt: header.salt,
            capacity: header.capacity,
            end: offset,
            synced: proven.min(offset),
        });
        if let Some(successor) = successor {
            if successor.previous_end != offset || successor.first_frame != self.next_frame {
                let lost = format!("synced frames up to offset {} are missing", successor.previous_end);
                self.damage(number, offset, lost)?;
            }
            return Ok(());
        }
        if !is_newest {
            // Its successor is missing or has a damaged header, which is known or found next.
            return Ok(());
        }
        if let Some(next) = sealed {
            self.damage(next, 0, format!("the next log file, {next}, is missing"))?;
            self.highest = self.highest.max(next);
            self.ends_in_damage = true;
            return Ok(());
        }
        let traces = scan.traces(offset, self.next_frame, self.session)?;
        self.session = traces.session;
        if self.options.is_replicated && !self.ends_in_damage {
            // Files are preallocated, so no crash shortens one. Truncation of the unused part loses nothing.
            let size = file.size().map_err(StorageError::io("read", path))?;
            let is_within_frames = traces.end > u64::from(offset) || size < u64::from(offset + FRAME_HEADER_BYTES);
            if size < u64::from(header.capacity) && is_within_frames {
                self.damage(number, offset, format!("the file is truncated to {size} bytes"))?;
                self.ends_in_damage = true;
            }
        }
        if traces.end > u64::from(offset) && !self.ends_in_damage && !self.is_read_only {
            let dropped_bytes = traces.end - u64::from(offset);
            if !self.options.is_replicated {
                self.pool
                    .overwrite(|| wipe(&**file, u64::from(offset), dropped_bytes))
                    .map_err(StorageError::io("clear the tail of", path))?;
            }
            self.recovered.torn = Some(TornTail { file: path.to_path_buf(), offset: u64::from(offset), dropped_bytes });
        }
        Ok(())
    }

    fn take_frame(&mut self, place: FramePlace, frame: &FrameHeader, records: &[Record]) -> Result<(), StorageError> {
        self.next_frame.0 = self.next_frame.0.saturating_add(1);
        self.session = frame.session;
        self.recovered.frames += 1;
        self.state.note_frame(place, frame.frame_length() as u32);
        for record in records {
            if self.has_lost {
                self.state.bridge(record);
            }
            let Err(gap) = self.state.apply(record, place) else { continue };
            let lost = format!("a record is out of sequence ({} after {})", gap.got, gap.last);
            let damaged = StorageError::damaged(log_path(self.dir, place.file), u64::from(place.offset), lost);
            if !self.has_lost {
                return Err(damaged);
            }
            tracing::error!(error = %damaged, "skipped a write-ahead log record that follows lost entries");
        }
        Ok(())
    }

    fn note_lost(&mut self, number: FileNumber, places: impl IntoIterator<Item = (u32, u32)>) {
        let file = self.state.files.get_mut(&number).expect("the file is open");
        places.into_iter().for_each(|(from, to)| file.note_lost(from, to));
    }

    /// Notes damage if it is accepted, now or before, and refuses otherwise.
    fn damage(&mut self, number: FileNumber, offset: u32, lost: String) -> Result<(), StorageError> {
        let file = log_path(self.dir, number);
        if self.accepted.contains(&(number, offset)) {
            return Ok(());
        }
        if !self.options.accept_damage {
            return Err(StorageError::damaged(file, offset.into(), lost));
        }
        self.accepted.insert((number, offset));
        if let Some(file) = self.state.files.get_mut(&number) {
            file.accepted.push(offset);
        }
        self.recovered.damage.push(Damage { file, offset: offset.into(), lost });
        Ok(())
    }

    /// A file of which nothing can be read is kept for inspection under another name, but no longer belongs to the log.
    fn set_aside(&mut self, number: FileNumber) -> Result<(), StorageError> {
        let path = log_path(self.dir, number);
        let aside = free_name(self.fs, &path, ASIDE)?;
        self.fs.rename(&path, &aside).map_err(StorageError::io("rename", &path))?;
        tracing::error!(file = %aside.display(), "quarantined an unreadable write-ahead log file; you can salvage its messages, then delete it");
        Ok(())
    }

    /// A file is preallocated before it gets its name, so a shorter one was cut, and nobody can say what is missing.
    fn warn_if_shortened(&self, file: &CurrentFile) -> Result<(), StorageError> {
        let size = file.file.size().map_err(StorageError::io("read", &file.path))?;
        if size < u64::from(file.capacity) {
            let missing_bytes = u64::from(file.capacity) - size;
            tracing::warn!(file = %file.path.display(), size, missing_bytes, "the newest write-ahead log file was truncated");
        }
        Ok(())
    }

    /// Makes what was read durable (a killed process may have left it in the page cache) and says where to go on: behind
    /// it, or in a new file if there is none or damage was accepted.
    fn finish(&mut self) -> Result<End, StorageError> {
        self.fs.sync_dir(self.dir).map_err(StorageError::io("sync", self.dir))?;
        if self.ends_in_damage {
            self.mark_pending_acceptance()?;
        }
        let session = self.session.saturating_add(1);
        let next_frame = self.next_frame;
        let mut left = self.end.take();
        if let Some(left) = &mut left {
            self.pool
                .overwrite(|| rewrite(&*left.file, left.synced, left.end))
                .map_err(StorageError::io("write", &left.path))?;
            left.file.sync().map_err(StorageError::io("sync", &left.path))?;
            left.synced = left.end;
        }
        // They are not to be read again: their survivors are in segments, whatever an older state snapshot says. They leave
        // only now that the announcement is surely durable.
        for number in std::mem::take(&mut self.superfluous) {
            if self.state.files.remove(&number).is_some_and(|file| file.is_damaged()) {
                self.set_aside(number)?;
                continue;
            }
            let path = log_path(self.dir, number);
            crate::remove_obsolete(self.fs, &path).map_err(StorageError::io("remove", path))?;
        }
        if let (Some(mut file), false) = (left.as_ref().map(CurrentFile::again), self.ends_in_damage) {
            self.warn_if_shortened(&file)?;
            file.capacity =
                lengthen(&*file.file, file.capacity, file.end).map_err(StorageError::io("allocate", &file.path))?;
            return Ok(End { file, next_frame, session });
        }
        let number = self.highest.next();
        let free = self.pool.take(false, self.state.files.len())?;
        let fail = |(what, error)| StorageError::io(what, log_path(self.dir, number))(error);
        let header = FileHeader {
            identity: self.identity,
            number,
            salt: salt(self.fs).map_err(fail)?,
            first_frame: next_frame,
            capacity: free.capacity,
            previous: left.as_ref().map_or(FileNumber(0), |left| left.number),
            previous_end: left.as_ref().map_or(0, |left| left.end),
            session,
            dirty_end: free.dirty_end,
        };
        let (file, listed) = start_file(self.fs, self.dir, self.pool, free, header).map_err(fail)?;
        if left.is_none() {
            self.state.oldest = number;
        }
        self.state.files.insert(number, listed);
        Ok(End { file, next_frame, session })
    }
}

/// The files that follow one another up to the newest, oldest first. A file whose header is bad is in the chain, so that its
/// damage is found.
fn chain(headers: &Headers) -> Vec<FileNumber> {
    let mut chain = Vec::new();
    let mut next = headers.keys().next_back().copied();
    while let Some(number) = next {
        chain.push(number);
        // Numbers fall, so a damaged header cannot lead in a circle.
        next = Some(previous(headers, number)).filter(|previous| *previous < number && headers.contains_key(previous));
    }
    chain.reverse();
    chain
}

/// The file before another one. Without a header, that is the previous number, even if no such file exists.
fn previous(headers: &Headers, number: FileNumber) -> FileNumber {
    headers[&number].as_ref().map_or(FileNumber(number.0.saturating_sub(1)), |header| header.previous)
}

/// Writes again what nothing proves to be synced. If the last sync failed and only the process was restarted, these bytes
/// may be in the page cache, clean, and nowhere else: a sync alone would not bring them to the disk.
fn rewrite(file: &dyn File, from: u32, to: u32) -> std::io::Result<()> {
    // The start of a block in the middle of the range, if the range has more than one.
    let middle = (from + (to - from) / 2).next_multiple_of(BLOCK_BYTES);
    let middle = [middle, middle.saturating_sub(BLOCK_BYTES)].into_iter().find(|at| from < *at && *at < to);
    match (read_up_to(file, u64::from(from), (to - from) as usize), middle) {
        (Err(error), Some(middle)) if crate::is_read_error(&error) => {
            rewrite(file, from, middle).and_then(|()| rewrite(file, middle, to))
        }
        // A bad block is not in the page cache.
        (Err(error), None) if crate::is_read_error(&error) => Ok(()),
        (Ok(bytes), _) if bytes.is_empty() => Ok(()),
        (bytes, _) => file.write_at(&[IoSlice::new(&bytes?)], u64::from(from)),
    }
}

/// Overwrites a torn tail with zeros, so that it is not reported again.
fn wipe(file: &dyn File, offset: u64, bytes: u64) -> std::io::Result<()> {
    static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
    let mut at = offset;
    let end = offset + bytes;
    while at < end {
        let length = (end - at).min(ZEROS.len() as u64);
        file.write_at(&[IoSlice::new(&ZEROS[..length as usize])], at)?;
        at += length;
    }
    Ok(())
}

/// Restores the length of a file that was cut. On a full disk the file just ends earlier.
fn lengthen(file: &dyn File, capacity: u32, end: u32) -> std::io::Result<u32> {
    let size = file.size()?;
    if size >= u64::from(capacity) {
        return Ok(capacity);
    }
    match file.preallocate(u64::from(capacity)) {
        Ok(()) => Ok(capacity),
        Err(error) if crate::error::is_full(&error) => Ok(end.max(u32::try_from(size).unwrap_or(capacity))),
        Err(error) => Err(error),
    }
}
