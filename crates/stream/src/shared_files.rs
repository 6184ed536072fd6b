//! Lets all readers of a segment share one file descriptor. With one each, enough consumers would leave none for the log.

use std::io;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use storage::{File, TolerantReader};

use crate::files::{Files, Name};
use crate::segment::Segment;

/// A segment, and the device and inode numbers of its file. The numbers alone are not enough, because retention can delete a segment
/// at any time, and a new one can then get them.
type FileId = (Name, (u64, u64));

/// The segment files that the readers of one stream have open. A file closes with its last reader.
#[derive(Default)]
pub(crate) struct SharedFiles(Mutex<FxHashMap<FileId, Weak<dyn File>>>);

impl SharedFiles {
    /// As [`Files::read_segment`]. It never returns a file that was replaced or deleted before the call.
    pub(crate) fn read_segment(&self, files: &Files, segment: &Segment) -> io::Result<TolerantReader> {
        let path = files.segment(segment.name);
        let current_id = || files.fs.inode(&path).ok().map(|inode| (segment.name, inode.id));
        let Some(id) = current_id() else { return files.read_segment(segment) };
        if let Some(file) = self.0.lock().get(&id).and_then(Weak::upgrade) {
            return Ok(TolerantReader::new(file, &path));
        }
        let reader = files.read_segment(segment)?;
        // A file that cannot be opened has a bad block from the start. A repair can have replaced the file during the open.
        if reader.bad_block().is_none() && current_id() == Some(id) {
            let mut open = self.0.lock();
            open.retain(|_, file| file.strong_count() > 0);
            open.insert(id, Arc::downgrade(reader.file()));
        }
        Ok(reader)
    }
}
