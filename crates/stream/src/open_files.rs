//! Limits the file descriptors of streams, and the disk space that open files keep allocated.
//!
//! A written file stays open until it is synced, which normally happens before a snapshot. A shard stores no snapshot while one of its
//! streams waits for a descriptor, so that wait must not depend on a snapshot.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::stream::{Stream, SyncState};
use crate::streams::Streams;

/// A stream with more unsynced files is synced early. A segment has two files, so only small segments reach this limit.
const MAX_UNSYNCED_FILES: usize = 64;

/// An upper bound of the files that the appends of all streams keep open.
#[derive(Default)]
pub(crate) struct OpenedFiles {
    /// The files that were opened since the last [`Streams::close_files_beyond`] closed all.
    count: AtomicU64,
    /// Held while all files are closed, so that other threads open no further ones.
    closing: Mutex<()>,
}

impl OpenedFiles {
    /// Counts a segment and its index.
    pub(crate) fn count_segment(&self) {
        self.count.fetch_add(2, Ordering::Relaxed);
    }
}

impl Streams {
    /// Closes the files of all streams if appends may keep more than `limit` open. It is cheap otherwise. It syncs nothing, because a
    /// replay can open the same files again for each entry. [`Self::sync_closed_files`] must follow.
    pub fn close_files_beyond(&self, limit: u64) {
        let OpenedFiles { count, closing } = &*self.opened_files;
        let _closing = closing.lock();
        if count.load(Ordering::Relaxed) <= limit {
            return;
        }
        count.store(0, Ordering::Relaxed);
        for stream in self.all() {
            let (_syncing, mut writer) = (stream.syncing.lock(), stream.writer.lock());
            writer.active = None;
            let unsynced = std::mem::take(&mut writer.unsynced);
            writer.closed_unsynced.extend(unsynced.into_iter().map(|(name, _)| name));
        }
    }

    /// Syncs the files that [`Self::close_files_beyond`] has closed, so that no later sync needs a free descriptor.
    ///
    /// # Errors
    /// A file cannot be opened or synced.
    pub fn sync_closed_files(&self) -> io::Result<()> {
        self.all().iter().try_for_each(|stream| stream.sync_closed(&mut stream.syncing.lock()))
    }

    /// Whether a stream waits for a file descriptor.
    #[must_use]
    pub fn lacks_descriptor(&self) -> bool {
        self.has_unwritten() && self.all().iter().any(|it| it.writer.lock().lacks_descriptor)
    }

    /// Syncs and closes the files of streams that have many open. If a stream waits for a descriptor, it does so for all streams.
    ///
    /// # Errors
    /// A sync has failed. The node has to replay its log.
    pub fn close_excess_files(&self) -> io::Result<()> {
        let is_exhausted = self.lacks_descriptor();
        for stream in self.all() {
            if is_exhausted || stream.writer.lock().unsynced.len() > MAX_UNSYNCED_FILES {
                stream.close_files()?;
            }
        }
        Ok(())
    }

    /// Closes the deleted segments of readers that have been idle for `idle_timeout`. Call it periodically. Those readers continue with
    /// the oldest chunk.
    ///
    /// A deletion does not close them itself. If a segment exceeds the size limit, retention deletes it as soon as it is full, and even a
    /// reader near the end of the stream would lose messages.
    pub fn close_deleted_segments(&self, now: Instant, idle_timeout: Duration) {
        for stream in self.all() {
            let view = stream.view.lock();
            let deleted: Vec<_> = view.reader_files().filter(|file| !view.has(file.name)).collect();
            drop(view);
            deleted.iter().for_each(|file| file.close_if_idle(now, idle_timeout));
        }
    }
}

impl Stream {
    /// Opens and syncs the files that were closed without a sync, one at a time.
    pub(crate) fn sync_closed(&self, state: &mut SyncState) -> io::Result<()> {
        let names = self.writer.lock().closed_unsynced.clone();
        for &name in &names {
            for path in [self.files.segment(name), self.files.index(name)] {
                match self.files.fs.open(&path) {
                    // The stream was deleted.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    file => state.sync_files(&[(name, file?)])?,
                }
            }
            self.writer.lock().closed_unsynced.remove(&name);
        }
        Ok(())
    }

    fn close_files(&self) -> io::Result<()> {
        let mut state = self.syncing.lock();
        let unsynced = {
            let mut writer = self.writer.lock();
            writer.active = None;
            std::mem::take(&mut writer.unsynced)
        };
        state.sync_files(&unsynced)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use bytes::Bytes;
    use storage::SimFs;

    use super::*;
    use crate::ChunkBuilder;

    #[test]
    fn a_replay_syncs_each_closed_file_once() {
        let fs = SimFs::new(1);
        let streams = Streams::open(Arc::new(fs.clone()), Path::new("data/streams")).expect("the disk works");
        let before = fs.syncs();
        for id in (1..=5).cycle().take(100) {
            let mut chunk = ChunkBuilder::default();
            chunk.message(&[&Bytes::from_static(b"message")], b"");
            streams.of(id).append(chunk, 0).expect("the disk works");
            streams.close_files_beyond(1);
        }
        streams.sync_closed_files().expect("the disk works");
        assert_eq!(fs.syncs() - before, 2 * 5, "a segment and an index per stream");
    }
}
