//! Keeps the recently synced directories open, so that they can be synced while clients hold all other file descriptors.
//!
//! A failed sync of the log's or the streams' directory stops the node.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use platform::Inode;

/// A node syncs about eight directories regularly.
const MAX_OPEN_DIRS: usize = 12;

/// A directory's device and inode numbers, and its descriptor.
type OpenDir = ((u64, u64), Arc<File>);

/// The least recently used directory is first.
static OPEN_DIRS: Mutex<VecDeque<OpenDir>> = Mutex::new(VecDeque::new());

/// Opens a directory. If that fails, returns an earlier descriptor of the directory that the path names now.
///
/// A new descriptor is preferred, because a shared one reports a failed write only to one of its users.
pub(crate) fn open(path: &Path) -> io::Result<Arc<File>> {
    let dir = match File::open(path) {
        Ok(dir) => Arc::new(dir),
        Err(error) => {
            let Ok(Inode { id, .. }) = platform::inode(path) else { return Err(error) };
            let known = OPEN_DIRS.lock().iter().find(|(known, _)| *known == id).map(|(_, dir)| Arc::clone(dir));
            return known.filter(|_| crate::fs::is_passing(&error)).ok_or(error);
        }
    };
    let id = dir.metadata().map(|metadata| (metadata.dev(), metadata.ino()))?;
    let mut dirs = OPEN_DIRS.lock();
    dirs.retain(|(known, _)| *known != id);
    if dirs.len() >= MAX_OPEN_DIRS {
        dirs.pop_front();
    }
    dirs.push_back((id, Arc::clone(&dir)));
    Ok(dir)
}
