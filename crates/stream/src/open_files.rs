//! Limits the file descriptors of streams, and the disk space that open files keep allocated.
//!
//! A written file stays open until it is synced, which normally happens before a snapshot. A shard stores no snapshot while one of its
//! streams waits for a descriptor, so that wait must not depend on a snapshot.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::stream::Stream;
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
    /// Syncs and closes the files of all streams if appends may keep more than `limit` open. It is cheap otherwise.
    ///
    /// # Errors
    /// A sync has failed.
    pub fn close_files_beyond(&self, limit: u64) -> io::Result<()> {
        let OpenedFiles { count, closing } = &*self.opened_files;
        let _closing = closing.lock();
        if count.load(Ordering::Relaxed) <= limit {
            return Ok(());
        }
        count.store(0, Ordering::Relaxed);
        self.all().iter().try_for_each(|stream| stream.close_files())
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
