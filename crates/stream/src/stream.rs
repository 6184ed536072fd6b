//! One stream on this node: what is appended to it, and what is known of it.

use std::collections::{BTreeSet, VecDeque};
use std::io::{self, IoSlice};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Weak};
use std::task::Waker;

use parking_lot::Mutex;
use storage::File;
use storage::fs::{Inode, is_displaced};

use crate::chunk::{ChunkBuilder, Header};
use crate::error::ReadError;
use crate::files::{Files, Name};
use crate::index::{EVERY_BYTES, Place};
use crate::open_files::OpenedFiles;
use crate::reader::ReaderFile;
use crate::record::Record;
use crate::repair::Repairs;
use crate::segment::{FIRST_CHUNK, LastChunk, MAGIC, Segment};
use crate::shared_files::SharedFiles;
use crate::staging::Staged;
use crate::tracking::{State, Tracking};
use crate::unwritten::Unwritten;

/// How a stream is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// A segment with so many bytes is followed by a new one.
    pub segment_bytes: u64,
    /// The oldest segments go while there is more than this.
    pub max_bytes: Option<u64>,
    /// A segment goes when its last message is older than this, in milliseconds.
    pub max_age_ms: Option<u64>,
    /// Length of filters, 16 to 255.
    pub filter_bytes: u8,
}

impl Default for Settings {
    /// Those of RabbitMQ.
    fn default() -> Self {
        Self { segment_bytes: 500_000_000, max_bytes: None, max_age_ms: None, filter_bytes: 16 }
    }
}

/// A stream in numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The oldest offset that is left; that of the next message, if there is none.
    pub first_offset: u64,
    /// The offset that the next message gets.
    pub next_offset: u64,
    /// The id of the first chunk.
    pub first_chunk: Option<u64>,
    /// The id of the last chunk.
    pub last_chunk: Option<u64>,
    /// Messages that are left.
    pub messages: u64,
    /// Files.
    pub segments: u64,
    /// Bytes of these.
    pub bytes: u64,
}

/// A stream.
pub struct Stream {
    pub(crate) id: u64,
    pub(crate) files: Files,
    /// What waits for the disk, of all streams of the node.
    pub(crate) unwritten_bytes: Arc<AtomicUsize>,
    opened_files: Arc<OpenedFiles>,
    pub(crate) shared_files: SharedFiles,
    pub(crate) repairs: Arc<Repairs>,
    /// The chunks of a catch-up in progress. It is locked before `writer`.
    pub(crate) staged: Mutex<Option<Staged>>,
    /// The replica that appends has this, and then for a moment `view`.
    pub(crate) writer: Mutex<Writer>,
    /// The segment that the marker file names. It is locked after `writer` and before `view`.
    pub(crate) start: Mutex<Option<Name>>,
    pub(crate) view: Mutex<View>,
    pub(crate) tracking: Mutex<Tracking>,
    /// Held during a sync. A concurrent sync would find no unsynced files, and return before the data is durable.
    pub(crate) syncing: Mutex<SyncState>,
}

impl std::fmt::Debug for Stream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Stream").field("id", &self.id).field("status", &self.status()).finish_non_exhaustive()
    }
}

/// What the syncs of a stream's files have left to do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SyncState {
    #[default]
    Clean,
    /// The contents of the files are durable. Their directory still needs a sync.
    NeedsDirectory,
    /// A sync has failed. The system may have dropped the data and reports that only once, so all later syncs fail too.
    Failed,
}

impl SyncState {
    pub(crate) fn sync_files(&mut self, files: &[(Name, Arc<dyn File>)]) -> io::Result<()> {
        if *self == Self::Failed {
            return Err(io::Error::other("an earlier sync has failed"));
        }
        for (_, file) in files {
            file.sync().inspect_err(|_| *self = Self::Failed)?;
            *self = Self::NeedsDirectory;
        }
        Ok(())
    }
}

/// The files that are written. They are closed when they are synced and nothing came since, so that idle streams have none open.
#[derive(Default)]
pub(crate) struct Writer {
    pub(crate) active: Option<Active>,
    /// How many places the index of the last segment has, and where the last of these is.
    pub(crate) places: u64,
    pub(crate) indexed_at: u64,
    /// Written since the last sync. Each segment is followed by its index.
    pub(crate) unsynced: Vec<(Name, Arc<dyn File>)>,
    /// The segments that the replay at startup has written and closed, and that are not synced yet.
    pub(crate) closed_unsynced: BTreeSet<Name>,
    /// What the disk did not take yet, the oldest first.
    pub(crate) unwritten: VecDeque<Unwritten>,
    /// The last attempt to write the chunks in `unwritten` found no free file descriptor.
    pub(crate) lacks_descriptor: bool,
    /// The offsets at which the previous run began segments, ascending. The log is replayed before the stream's settings are known, and
    /// must produce the same segments.
    pub(crate) replayed_starts: Vec<u64>,
    /// The last chunk in the files, until the replay of a log with lost entries has passed it. Such a replay cannot compute offsets.
    pub(crate) skips_through: Option<Header>,
}

pub(crate) struct Active {
    name: Name,
    segment: Arc<dyn File>,
    index: Arc<dyn File>,
    /// What the path of the segment named when it was opened.
    inode: Option<Inode>,
    is_unsynced: bool,
}

impl Active {
    fn new(files: &Files, name: Name, segment: Arc<dyn File>, index: Arc<dyn File>) -> Self {
        Self { name, segment, index, inode: files.fs.inode(&files.segment(name)).ok(), is_unsynced: false }
    }
}

/// What readers look at.
#[derive(Default)]
pub(crate) struct View {
    /// The oldest first; the last one is written.
    pub(crate) segments: VecDeque<Segment>,
    /// Of which generation they are.
    pub(crate) generation: u64,
    /// Other nodes copy them: they stay.
    pub(crate) copies: u32,
    /// The segments of a deleted stream. Their files are removed when the last copy ends.
    deleted_segments: VecDeque<Segment>,
    pub(crate) next_offset: u64,
    pub(crate) last_chunk: Option<u64>,
    pub(crate) settings: Settings,
    pub(crate) is_deleted: bool,
    /// This node's replica is closing, so the stream receives no more messages.
    pub(crate) is_closed: bool,
    /// This node's replica is far behind its leader, so other nodes have newer messages.
    pub(crate) is_outdated: bool,
    /// A segment was begun behind another, and nobody has asked since.
    pub(crate) has_new_segment: bool,
    /// The wakers of the readers at the end. Each reader owns its waker, so an idle stream does not keep closed connections allocated.
    waiting: Vec<Weak<Waker>>,
    /// The open files of the readers. Each reader owns its file.
    reader_files: Vec<Weak<ReaderFile>>,
    /// How many segments a repair has replaced. If it changes while a reader opens a segment, the reader may have the old file.
    pub(crate) replacements: u64,
    /// How often those who waited were woken.
    pub(crate) wakes: u64,
}

/// Appends a weak reference. Removes the dead references before the list grows.
fn push_weak<T>(list: &mut Vec<Weak<T>>, value: &Arc<T>) {
    if list.len() == list.capacity() {
        list.retain(|value| value.strong_count() > 0);
        // The spare capacity amortizes this pass.
        list.reserve(list.len());
    }
    list.push(Arc::downgrade(value));
}

impl View {
    pub(crate) fn may_shrink(&self) -> bool {
        self.segments.len() > 1 && self.copies == 0
    }

    pub(crate) fn has(&self, name: Name) -> bool {
        self.segments.binary_search_by_key(&name, |known| known.name).is_ok()
    }

    pub(crate) fn add_waiting(&mut self, waker: &Arc<Waker>) {
        push_weak(&mut self.waiting, waker);
    }

    pub(crate) fn reader_files(&self) -> impl Iterator<Item = Arc<ReaderFile>> {
        self.reader_files.iter().filter_map(Weak::upgrade)
    }

    /// Registers a file to be closed when it is replaced or deleted. Fails if the stream is deleted.
    pub(crate) fn add_reader_file(&mut self, file: &Arc<ReaderFile>) -> Result<(), ReadError> {
        if self.is_deleted {
            return Err(ReadError::Deleted);
        }
        push_weak(&mut self.reader_files, file);
        Ok(())
    }

    pub(crate) fn take_waiting(&mut self) -> Vec<Waker> {
        self.wakes += 1;
        self.waiting.drain(..).filter_map(|waker| waker.upgrade().as_deref().cloned()).collect()
    }

    pub(crate) fn first_offset(&self) -> u64 {
        self.segments.front().map_or(self.next_offset, Segment::first_offset)
    }
}

impl Stream {
    pub(crate) fn new(
        id: u64,
        files: Files,
        unwritten_bytes: Arc<AtomicUsize>,
        opened_files: Arc<OpenedFiles>,
        repairs: Arc<Repairs>,
    ) -> Self {
        Self {
            id,
            files,
            unwritten_bytes,
            opened_files,
            shared_files: SharedFiles::default(),
            repairs,
            staged: Mutex::default(),
            writer: Mutex::default(),
            start: Mutex::default(),
            view: Mutex::default(),
            tracking: Mutex::default(),
            syncing: Mutex::default(),
        }
    }

    /// Says how it is to be kept from now on.
    pub fn configure(&self, settings: Settings) {
        self.view.lock().settings = settings;
    }

    /// How it is kept.
    #[must_use]
    pub fn settings(&self) -> Settings {
        self.view.lock().settings
    }

    /// The stream's ID.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The generation of the stream's files.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.view.lock().generation
    }

    /// The numbers of the stream.
    #[must_use]
    pub fn status(&self) -> Status {
        let view = self.view.lock();
        let first_offset = view.first_offset();
        Status {
            first_offset,
            next_offset: view.next_offset,
            first_chunk: (!view.segments.is_empty()).then_some(first_offset),
            last_chunk: view.last_chunk.filter(|_| !view.segments.is_empty()),
            messages: view.next_offset - first_offset,
            segments: view.segments.len() as u64,
            bytes: view.segments.iter().map(|segment| segment.bytes).sum(),
        }
    }

    /// What has to be known to go on from here. Not while it [`has_unwritten`](Self::has_unwritten) chunks.
    #[must_use]
    pub fn state(&self) -> State {
        let (next_offset, generation) = {
            let view = self.view.lock();
            (view.next_offset, view.generation)
        };
        State { next_offset, generation, tracking: self.tracking.lock().clone() }
    }

    /// The last publishing id under a reference.
    #[must_use]
    pub fn publisher_sequence(&self, reference: &str) -> Option<u64> {
        self.tracking.lock().publisher(reference.as_bytes())
    }

    /// The offset that a consumer had stored.
    #[must_use]
    pub fn stored_offset(&self, reference: &str) -> Option<u64> {
        self.tracking.lock().offset(reference.as_bytes())
    }

    /// Ends all readers as a deletion does, because this node's replica is closing. Returns `false` if they were ended before.
    pub fn close(&self) -> bool {
        let mut view = self.view.lock();
        let (was_closed, waiting) = (std::mem::replace(&mut view.is_closed, true), view.take_waiting());
        drop(view);
        waiting.into_iter().for_each(Waker::wake);
        !was_closed
    }

    /// Sets whether this node's replica is far behind its leader, and wakes the readers at the end.
    pub fn set_outdated(&self, is_outdated: bool) {
        let mut view = self.view.lock();
        view.is_outdated = is_outdated;
        let waiting = view.take_waiting();
        drop(view);
        waiting.into_iter().for_each(Waker::wake);
    }

    /// Whether the stream was deleted or closed.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        let view = self.view.lock();
        view.is_deleted || view.is_closed
    }

    /// Whether a backup or another node is copying the stream.
    #[must_use]
    pub fn is_being_copied(&self) -> bool {
        self.view.lock().copies > 0
    }

    /// Readers hear that there is nothing more to come.
    pub(crate) fn delete(&self) {
        let mut staged = self.staged.lock();
        staged.take().into_iter().flat_map(|it| it.segments).for_each(|segment| self.files.remove(segment.name));
        let waiting = {
            let mut writer = self.writer.lock();
            self.forget_unwritten(&mut writer);
            // Open files would keep their space.
            *writer = Writer::default();
            let mut view = self.view.lock();
            view.is_deleted = true;
            view.reader_files.drain(..).filter_map(|file| file.upgrade()).for_each(|file| file.close());
            view.copies += 1;
            let segments = std::mem::take(&mut view.segments);
            view.deleted_segments.extend(segments);
            view.take_waiting()
        };
        waiting.into_iter().for_each(Waker::wake);
        self.record_start(None);
        self.end_copy();
    }

    /// Releases one of [`View::copies`].
    pub(crate) fn end_copy(&self) {
        let mut view = self.view.lock();
        view.copies -= 1;
        let unused = if view.copies == 0 { std::mem::take(&mut view.deleted_segments) } else { VecDeque::new() };
        drop(view);
        unused.iter().for_each(|segment| self.files.remove(segment.name));
    }

    // ---- appending ----------------------------------------------------------------------------------------------------

    /// Does what a record of the log says. Its messages go into `chunk`, which is appended before, if it has no room for them.
    /// Returns `false` if the record has restored chunks that do not continue the stream.
    ///
    /// # Errors
    /// As [`Stream::append`].
    pub fn take(&self, record: Record, chunk: &mut ChunkBuilder, timestamp_ms: i64) -> io::Result<bool> {
        match record {
            Record::Offset { reference, offset } => self.tracking.lock().set_offset(&reference, offset),
            Record::Append(append) => {
                if !append.fits(chunk) {
                    self.append(std::mem::take(chunk), timestamp_ms)?;
                }
                append.add_to(chunk, &mut self.tracking.lock());
            }
            Record::Publisher { reference, id } => self.tracking.lock().set_publisher(&reference, id),
            Record::Chunks(data) => {
                self.append(std::mem::take(chunk), timestamp_ms)?;
                return self.append_restored(&data);
            }
        }
        Ok(true)
    }

    /// Writes a chunk behind the last one: readers have it when this returns. After an error nothing was appended, and the same may be tried again.
    pub(crate) fn write(&self, writer: &mut Writer, unwritten: &Unwritten) -> io::Result<()> {
        let Unwritten { ref chunk, timestamp_ms, settings } = *unwritten;
        if let Some(last) = writer.skips_through.take()
            && timestamp_ms <= last.timestamp_ms
            && chunk.restored.is_none()
        {
            let is_last = timestamp_ms == last.timestamp_ms && chunk.header(0, timestamp_ms, &[]).crc32 == last.crc32;
            writer.skips_through = (!is_last).then_some(last);
            return Ok(());
        }
        let (next_offset, generation, last) = {
            let view = self.view.lock();
            if view.is_deleted {
                return Ok(());
            }
            let last = view.segments.back().filter(|segment| !segment.is_sealed);
            let next_offset = chunk.restored.as_ref().map_or(view.next_offset, |restored| restored.0.first_offset);
            (next_offset, view.generation, last.map(|segment| (segment.name, segment.bytes)))
        };
        let began_here = writer.replayed_starts.binary_search(&next_offset).is_ok();
        let going_on = last.filter(|(name, bytes)| {
            *bytes < settings.segment_bytes && (!began_here || name.first_offset == next_offset)
        });
        let going_on = going_on.filter(|&(name, bytes)| !self.seal_if_displaced(writer, name, bytes));
        let (name, position) = match going_on {
            Some((name, position)) => {
                writer.open(&self.files, name)?;
                (name, position)
            }
            None => {
                let name = Name { generation, first_offset: next_offset };
                writer.begin(&self.files, name)?;
                (name, FIRST_CHUNK)
            }
        };
        if writer.active.as_ref().is_some_and(|active| !active.is_unsynced) {
            self.opened_files.count_segment();
        }
        let filter = chunk.filter(settings.filter_bytes);
        let header = chunk.header(next_offset, timestamp_ms, &filter);
        let place = Place { first_offset: next_offset, timestamp_ms, position };
        writer.write(&chunk.slices(&header.to_disk(&filter), &filter), place)?;
        let end = position + header.chunk_bytes();
        let waiting = {
            let mut view = self.view.lock();
            if going_on.is_none() {
                view.has_new_segment |= !view.segments.is_empty();
                view.segments.push_back(Segment::new(name, position));
            }
            let segment = view.segments.back_mut().expect("the stream has an active segment");
            (segment.bytes, segment.last_chunk) = (end, Some(LastChunk { position, timestamp_ms }));
            (view.next_offset, view.last_chunk) = (header.next_offset(), Some(next_offset));
            view.take_waiting()
        };
        waiting.into_iter().for_each(Waker::wake);
        Ok(())
    }

    /// Seals the last segment if another program has deleted, replaced or truncated its file, and returns whether it did. Chunks that
    /// were appended to that file would be lost with the next snapshot.
    fn seal_if_displaced(&self, writer: &mut Writer, name: Name, bytes: u64) -> bool {
        let (path, inode) = (self.files.segment(name), writer.active.as_ref().and_then(|active| active.inode));
        // The successor of a segment without chunks would have the same name.
        if bytes == FIRST_CHUNK || !is_displaced(&*self.files.fs, &path, inode, bytes) {
            return false;
        }
        tracing::error!(stream = self.id, path = %path.display(), "stream segment was deleted, replaced or truncated; starting a new one");
        writer.active = None;
        let last_chunk = {
            let mut view = self.view.lock();
            view.segments.back_mut().into_iter().for_each(|last| last.is_sealed = true);
            view.last_chunk
        };
        self.repairs.report(self.id, last_chunk.unwrap_or(name.first_offset));
        true
    }

    /// Syncs the written files, and requests a sync of their directory, which the caller must run.
    ///
    /// # Errors
    /// The disk. What it has is unknown then.
    pub(crate) fn sync(&self) -> io::Result<()> {
        let mut state = self.syncing.lock();
        self.sync_closed(&mut state)?;
        let mut unsynced = self.writer.lock().take_unsynced();
        unsynced.extend(self.staged.lock().iter_mut().flat_map(|staged| staged.writer.take_unsynced()));
        state.sync_files(&unsynced)?;
        self.record_start(self.staged.lock().as_ref());
        if std::mem::take(&mut *state) == SyncState::NeedsDirectory {
            self.files.request_dir_sync();
        }
        Ok(())
    }
}

impl Writer {
    /// A writer that continues a segment whose index has `places` entries, the last for the position `indexed_at`.
    pub(crate) fn at(places: u64, indexed_at: u64) -> Self {
        Self { places, indexed_at, ..Self::default() }
    }

    /// Closes the files of a segment that goes: while they are open they keep their space.
    pub(crate) fn close(&mut self, name: Name) {
        self.unsynced.retain(|(of, _)| *of != name);
    }

    /// Closes the old file of a segment that `copy` has replaced. The index of the segment still needs its sync.
    pub(crate) fn replace(&mut self, name: Name, copy: &Arc<dyn File>) {
        for (_, segment) in self.unsynced.iter_mut().step_by(2).filter(|(of, _)| *of == name) {
            *segment = Arc::clone(copy);
        }
    }

    /// Goes on with a segment that is there.
    pub(crate) fn open(&mut self, files: &Files, name: Name) -> io::Result<()> {
        if self.active.is_none() {
            let segment = files.fs.open(&files.segment(name))?;
            let index = match files.fs.open(&files.index(name)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => files.create(&files.index(name))?,
                opened => opened?,
            };
            self.active = Some(Active::new(files, name, segment, index));
        }
        Ok(())
    }

    /// Begins a segment.
    pub(crate) fn begin(&mut self, files: &Files, name: Name) -> io::Result<()> {
        let segment = files.create(&files.segment(name))?;
        segment.write_at(&[IoSlice::new(&MAGIC)], 0)?;
        let index = files.create(&files.index(name))?;
        self.active = Some(Active::new(files, name, segment, index));
        (self.places, self.indexed_at) = (0, 0);
        Ok(())
    }

    /// Writes a chunk there.
    pub(crate) fn write(&mut self, chunk: &[IoSlice<'_>], place: Place) -> io::Result<()> {
        let active = self.active.as_mut().expect("a segment was opened for it");
        if !std::mem::replace(&mut active.is_unsynced, true) {
            self.unsynced.extend([&active.segment, &active.index].map(|file| (active.name, Arc::clone(file))));
        }
        active.segment.write_at(chunk, place.position)?;
        if self.places == 0 || place.position >= self.indexed_at + EVERY_BYTES {
            place.write(&*active.index, self.places)?;
            (self.places, self.indexed_at) = (self.places + 1, place.position);
        }
        Ok(())
    }

    /// The files that were written since the last call. One that was not is closed.
    fn take_unsynced(&mut self) -> Vec<(Name, Arc<dyn File>)> {
        self.active.take_if(|active| !active.is_unsynced);
        if let Some(active) = &mut self.active {
            active.is_unsynced = false;
        }
        std::mem::take(&mut self.unsynced)
    }
}
