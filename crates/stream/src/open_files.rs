//! Limits the file descriptors of streams, and the disk space that open files keep allocated.
//!
//! A written file stays open until it is synced, which normally happens before a snapshot. A shard stores no snapshot while one of its
//! streams waits for a descriptor, so that wait must not depend on a snapshot.

use std::io;
use std::time::{Duration, Instant};

use crate::stream::Stream;
use crate::streams::Streams;

/// A stream with more unsynced files is synced early. A segment has two files, so only small segments reach this limit.
const MAX_UNSYNCED_FILES: usize = 64;

impl Streams {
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
