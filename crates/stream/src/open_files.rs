//! Limits the file descriptors of streams.
//!
//! A written file stays open until it is synced, which normally happens before a snapshot. A shard stores no snapshot while one of its
//! streams waits for a descriptor, so that wait must not depend on a snapshot.

use std::io;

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
