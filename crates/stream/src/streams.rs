//! All streams of a node.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{Mutex, RwLock};
use rustc_hash::FxHashMap;
use storage::{FileSystem, StorageError};

use crate::bad_blocks::REPLACEMENT_SUFFIX;
use crate::files::{Files, Name, index_of, segment_of};
use crate::open_files::OpenedFiles;
use crate::repair::Repairs;
use crate::stream::{Stream, SyncState};
use crate::tracking::State;

/// Segments and their sizes. A missing segment, of which only the index is left, has size 0.
pub(crate) type Found = Vec<(Name, u64)>;

/// The streams of a node, in one directory.
pub struct Streams {
    fs: Arc<dyn FileSystem>,
    dir: Arc<Path>,
    dir_state: Arc<Mutex<SyncState>>,
    streams: RwLock<FxHashMap<u64, Arc<Stream>>>,
    /// What an earlier run left, until somebody says how far it is.
    pub(crate) found: Mutex<FxHashMap<u64, Found>>,
    /// Where the previous run began the segments of streams that the log will create again.
    replayed_starts: Mutex<FxHashMap<u64, Vec<u64>>>,
    /// The markers of the streams that have not been opened yet.
    starts: Mutex<FxHashMap<u64, Name>>,
    /// See [`Streams::note_lost_start`].
    pub(crate) lost_starts: Mutex<Vec<(u64, Name)>>,
    unwritten_bytes: Arc<AtomicUsize>,
    pub(crate) opened_files: Arc<OpenedFiles>,
    pub(crate) repairs: Arc<Repairs>,
}

impl std::fmt::Debug for Streams {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Streams").field("streams", &self.streams.read().len()).finish_non_exhaustive()
    }
}

impl Streams {
    /// Lists the segments in a directory, and creates the directory if it does not exist. Only empty segments are opened.
    ///
    /// # Errors
    /// The directory cannot be read or created, or the size of a segment is unknown.
    pub fn open(fs: Arc<dyn FileSystem>, dir: &Path) -> Result<Self, StorageError> {
        fs.create_dir(dir).map_err(StorageError::io("create", dir))?;
        let mut found: FxHashMap<u64, BTreeMap<Name, u64>> = FxHashMap::default();
        let files = fs.list(dir).map_err(StorageError::io("list", dir))?;
        for file in &files {
            if let Some((stream, name)) = segment_of(&file.name) {
                let mut bytes = file.bytes;
                if bytes == 0 {
                    // The inode may be unreadable. With a wrong size, readers would skip messages, and a restore would truncate them.
                    let path = dir.join(&file.name);
                    bytes = fs.open(&path).and_then(|file| file.size()).map_err(StorageError::io("open", &path))?;
                }
                found.entry(stream).or_default().insert(name, bytes);
            } else if let Some((stream, name)) = index_of(&file.name) {
                found.entry(stream).or_default().entry(name).or_insert(0);
            } else if file.name.ends_with(REPLACEMENT_SUFFIX) {
                let path = dir.join(&file.name);
                fs.remove(&path).map_err(StorageError::io("remove", path))?;
            }
        }
        let found = found.into_iter().map(|(stream, segments)| (stream, segments.into_iter().collect())).collect();
        Ok(Self {
            starts: Mutex::new(crate::start::load(&*fs, dir)),
            fs,
            dir: dir.into(),
            dir_state: Arc::default(),
            streams: RwLock::default(),
            found: Mutex::new(found),
            replayed_starts: Mutex::default(),
            lost_starts: Mutex::default(),
            unwritten_bytes: Arc::default(),
            opened_files: Arc::default(),
            repairs: Arc::default(),
        })
    }

    /// A stream. One that nobody knows is an empty one from now on.
    #[must_use]
    pub fn of(&self, stream: u64) -> Arc<Stream> {
        if let Some(found) = self.find(stream) {
            return found;
        }
        let new = || {
            let (unwritten_bytes, opened_files) = (Arc::clone(&self.unwritten_bytes), Arc::clone(&self.opened_files));
            let new = Stream::new(stream, self.files(stream), unwritten_bytes, opened_files, Arc::clone(&self.repairs));
            new.writer.lock().replayed_starts = self.replayed_starts.lock().remove(&stream).unwrap_or_default();
            *new.start.lock() = self.starts.lock().remove(&stream);
            Arc::new(new)
        };
        Arc::clone(self.streams.write().entry(stream).or_insert_with(new))
    }

    pub(crate) fn files(&self, stream: u64) -> Files {
        Files::new(Arc::clone(&self.fs), Arc::clone(&self.dir), Arc::clone(&self.dir_state), stream)
    }

    /// A stream that is known.
    #[must_use]
    pub fn find(&self, stream: u64) -> Option<Arc<Stream>> {
        self.streams.read().get(&stream).cloned()
    }

    /// All of them.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<Stream>> {
        self.streams.read().values().cloned().collect()
    }

    /// Whether chunks of any stream wait for the disk: no more messages are to be taken then.
    #[must_use]
    pub fn has_unwritten(&self) -> bool {
        self.unwritten_bytes.load(Ordering::Relaxed) > 0
    }

    /// Brings a stream to the state that was stored, after a start. What it has behind that is cut off: it comes again.
    ///
    /// # Errors
    /// The disk.
    pub fn restore(&self, stream: u64, state: State) -> io::Result<()> {
        let found = self.found.lock().remove(&stream).unwrap_or_default();
        self.of(stream).restore(&found, state)
    }

    /// Like [`Self::restore`], for a stream whose staged chunks were synced up to `staged_end`. They remain staged.
    ///
    /// # Errors
    /// A segment cannot be read or truncated.
    pub fn restore_with_staged(&self, stream: u64, state: State, staged_end: u64) -> io::Result<()> {
        let found = self.found.lock().remove(&stream).unwrap_or_default();
        let stream = self.of(stream);
        stream.restore_with_staged(&found, state, staged_end)?;
        stream.record_start(stream.staged.lock().as_ref());
        Ok(())
    }

    /// Whether an earlier run left streams that were not restored.
    #[must_use]
    pub fn has_found(&self) -> bool {
        !self.found.lock().is_empty()
    }

    /// All of a stream comes from the log again: files that an earlier run left of it are in the way. If it was restored, nothing happens.
    pub fn forget_found(&self, stream: u64) {
        let found = self.found.lock().remove(&stream);
        found.into_iter().for_each(|segments| self.remove(stream, &segments));
    }

    /// All that are still there were restored: files of others are not needed any more.
    pub fn forget_others(&self) {
        let found = std::mem::take(&mut *self.found.lock());
        found.into_iter().for_each(|(stream, segments)| self.remove(stream, &segments));
        for (stream, start) in self.starts.lock().drain() {
            _ = self.files(stream).move_start(Some(start), None);
        }
    }

    /// Removes the files of a previous run, and remembers where its segments began.
    fn remove(&self, stream: u64, segments: &Found) {
        let mut starts: Vec<u64> = segments.iter().map(|(name, _)| name.first_offset).collect();
        starts.sort_unstable();
        match self.find(stream) {
            Some(known) => known.writer.lock().replayed_starts = starts,
            None => drop(self.replayed_starts.lock().insert(stream, starts)),
        }
        let files = self.files(stream);
        segments.iter().for_each(|(name, _)| files.remove(*name));
    }

    /// The streams that have files from an earlier run, and have not been restored.
    #[must_use]
    pub fn unrestored(&self) -> Vec<u64> {
        self.found.lock().keys().copied().collect()
    }

    /// Restores a stream with all chunks of its files, because the log or the `stored` state cannot reproduce them. Until
    /// [`Stream::end_replay`], appends skip the chunks that the files already have. It has no effect on a restored stream.
    ///
    /// # Errors
    /// A segment cannot be read or truncated.
    pub fn keep_found(&self, stream: u64, stored: Option<State>) -> io::Result<()> {
        let Some(segments) = self.found.lock().remove(&stream) else { return Ok(()) };
        let generation = segments.iter().map(|(name, _)| name.generation).max().unwrap_or(0);
        self.of(stream).restore_all_chunks(&segments, stored.unwrap_or(State { generation, ..State::default() }))
    }

    /// Keeps the files of all streams that have not been restored.
    ///
    /// # Errors
    /// A segment cannot be read or truncated.
    pub fn keep_others(&self) -> io::Result<()> {
        for stream in self.unrestored() {
            self.keep_found(stream, None)?;
            self.of(stream).end_replay();
        }
        Ok(())
    }

    /// Deletes a stream: its files go, and readers hear of it.
    pub fn delete(&self, stream: u64) {
        let known = self.streams.write().remove(&stream);
        if let Some(known) = known {
            known.delete();
        }
    }

    /// Deletes a stream if it has no segments.
    pub fn forget_if_empty(&self, stream: u64) {
        if self.find(stream).is_some_and(|known| known.status().segments == 0) {
            self.delete(stream);
        }
    }

    /// Makes last all that was appended to these before the call.
    ///
    /// # Errors
    /// The disk. What it has is unknown then: the node has to read its log again. Later syncs of the affected streams fail too.
    pub fn sync(&self, streams: impl IntoIterator<Item = u64>) -> Result<(), StorageError> {
        let streams: Vec<_> = streams.into_iter().filter_map(|stream| self.find(stream)).collect();
        let Some(first) = streams.first() else { return Ok(()) };
        let synced = streams.iter().try_for_each(|stream| stream.sync());
        synced.and_then(|()| first.files.sync_dir_if_requested()).map_err(StorageError::io("sync", &*self.dir))
    }
}
