//! Names of files: all streams of a node are in one directory, so that one look at it finds all segments.
//!
//! `STREAM-GENERATION-OFFSET.segment` and `.index`. What a node has written itself is of one generation. What another node sent, because this one had been away for long, is of a
//! new one: the stored state says which counts, so that nothing need be renamed and a crash leaves one or the other.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use storage::{File, FileSystem, StorageError, TolerantReader};

use crate::segment::Segment;
use crate::stream::SyncState;

const SEGMENT: &str = "segment";
const INDEX: &str = "index";
const START: &str = "start";

/// Names a segment of a stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Name {
    pub(crate) generation: u64,
    pub(crate) first_offset: u64,
}

/// Where the files of a stream are.
#[derive(Clone)]
pub(crate) struct Files {
    pub(crate) fs: Arc<dyn FileSystem>,
    dir: Arc<Path>,
    /// Shared by all streams, and held during a sync of the directory. No other lock is taken meanwhile.
    dir_state: Arc<Mutex<SyncState>>,
    stream: u64,
}

impl Files {
    pub(crate) fn new(fs: Arc<dyn FileSystem>, dir: Arc<Path>, dir_state: Arc<Mutex<SyncState>>, stream: u64) -> Self {
        Self { fs, dir, dir_state, stream }
    }

    pub(crate) fn segment(&self, name: Name) -> PathBuf {
        self.dir.join(self.file_name(name, SEGMENT))
    }

    pub(crate) fn index(&self, name: Name) -> PathBuf {
        self.dir.join(self.file_name(name, INDEX))
    }

    /// The free disk space; `u64::MAX` if it is unknown.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.fs.free_bytes(&self.dir).unwrap_or(u64::MAX)
    }

    /// Opens a segment for reads that verify their data.
    pub(crate) fn read_segment(&self, segment: &Segment) -> io::Result<TolerantReader> {
        TolerantReader::open(&*self.fs, &self.segment(segment.name), Some(segment.bytes))
    }

    fn file_name(&self, name: Name, extension: &str) -> String {
        let Name { generation, first_offset } = name;
        format!("{}-{generation}-{first_offset:020}.{extension}", self.stream)
    }

    /// Creates, renames or removes the marker of the oldest segment. A rename is synced, because retention then deletes files.
    pub(crate) fn move_start(&self, from: Option<Name>, to: Option<Name>) -> io::Result<()> {
        let dir = crate::start::directory(&self.dir);
        let path = |name| dir.join(self.file_name(name, START));
        match (from.map(path), to.map(path)) {
            (None, None) => Ok(()),
            (None, Some(to)) => self.fs.create_dir(&dir).and_then(|()| self.create(&to)).map(drop),
            (Some(from), Some(to)) => self.fs.rename(&from, &to).and_then(|()| self.fs.sync_dir(&dir)),
            (Some(from), None) => self.fs.remove(&from),
        }
    }

    /// Makes a file, in place of one that a write which failed may have left.
    pub(crate) fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        match storage::fs::create_with_dir(&*self.fs, path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                self.fs.remove(path)?;
                self.fs.create(path)
            }
            created => created,
        }
    }

    pub(crate) fn sync_dir(&self) -> io::Result<()> {
        self.request_dir_sync();
        self.sync_dir_if_requested()
    }

    pub(crate) fn request_dir_sync(&self) {
        let mut state = self.dir_state.lock();
        if *state == SyncState::Clean {
            *state = SyncState::NeedsDirectory;
        }
    }

    /// Waits for a concurrent sync. Fails if any earlier sync of the directory has failed, whichever stream requested it.
    pub(crate) fn sync_dir_if_requested(&self) -> io::Result<()> {
        let mut state = self.dir_state.lock();
        match *state {
            SyncState::Clean => Ok(()),
            SyncState::Failed => Err(io::Error::other("an earlier sync of the directory has failed")),
            SyncState::NeedsDirectory => {
                let synced = self.fs.sync_dir(&self.dir);
                *state = if synced.is_ok() { SyncState::Clean } else { SyncState::Failed };
                synced
            }
        }
    }

    /// Removes a segment and its index. The index goes first: an index without a segment means that the segment was lost.
    pub(crate) fn remove(&self, name: Name) {
        for path in [self.index(name), self.segment(name)] {
            match self.fs.remove(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    tracing::warn!(path = %path.display(), %error, "cannot delete an obsolete stream file");
                }
                _ => {}
            }
        }
    }
}

/// Adds the path and the remedy to a read error from the replacement of a file. Other errors keep their kind.
pub(crate) fn cannot_replace(path: &Path, error: io::Error) -> io::Error {
    if storage::is_read_error(&error) { io::Error::other(StorageError::io("replace", path)(error)) } else { error }
}

/// The stream and the name of a segment, by its file's name.
pub(crate) fn segment_of(file: &str) -> Option<(u64, Name)> {
    name_of(file, SEGMENT)
}

/// The same of an index.
pub(crate) fn index_of(file: &str) -> Option<(u64, Name)> {
    name_of(file, INDEX)
}

/// The stream and the segment that a marker file names.
pub(crate) fn start_of(file: &str) -> Option<(u64, Name)> {
    name_of(file, START)
}

fn name_of(file: &str, extension: &str) -> Option<(u64, Name)> {
    let mut numbers = file.strip_suffix(extension)?.strip_suffix('.')?.split('-').map(|number| number.parse().ok());
    let (stream, generation, first_offset) = (numbers.next()??, numbers.next()??, numbers.next()??);
    numbers.next().is_none().then_some((stream, Name { generation, first_offset }))
}
