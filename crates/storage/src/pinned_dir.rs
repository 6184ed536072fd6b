//! Keeps a running node out of a directory that has replaced its data directory.
//!
//! The node addresses its files by path. After a late mount, a rename or a changed symbolic link, those paths name the files
//! of another directory, which compaction would delete or overwrite.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use crate::fs::{DiskFs, File, FileSystem, Inode, Listed, Lock};

/// The data directory of a server process. The open descriptor keeps the system from reusing its inode number.
static DATA_DIR: OnceLock<(PinnedDir, std::fs::File)> = OnceLock::new();

/// Records which directory `dir` names, for the rest of the process's life. See [`check_data_dir`].
pub fn pin_data_dir(dir: &Path) {
    // Opening the store reports an unusable directory.
    if let (Ok(open), Ok(inode)) = (std::fs::File::open(dir), DiskFs.inode(dir)) {
        let _ = DATA_DIR.set((PinnedDir { below: Arc::new(DiskFs), dir: dir.to_owned(), inode }, open));
    }
}

/// Guards a change of a data directory that has no open store. The process may have decided on that change long before, for example
/// because the directory was empty when peer discovery began.
///
/// # Errors
/// `dir` names another directory than it did in [`pin_data_dir`], or none.
pub fn check_data_dir(dir: &Path) -> io::Result<()> {
    DATA_DIR.get().filter(|(pinned, _)| pinned.dir == dir).map_or(Ok(()), |(pinned, _)| pinned.checked().map(drop))
}

/// Wraps a file system so that every operation fails once `dir` names another directory, or none.
///
/// The caller must hold a file in `dir` open, so that the system cannot reuse the directory's inode number.
pub fn pin_directory(fs: Arc<dyn FileSystem>, dir: &Path) -> Arc<dyn FileSystem> {
    match fs.inode(dir) {
        Ok(inode) => Arc::new(PinnedDir { below: fs, dir: dir.to_owned(), inode }),
        Err(_) => fs,
    }
}

struct PinnedDir {
    below: Arc<dyn FileSystem>,
    dir: PathBuf,
    inode: Inode,
}

impl PinnedDir {
    fn checked(&self) -> io::Result<&dyn FileSystem> {
        let is_replaced = match self.below.inode(&self.dir) {
            Ok(inode) => inode.id != self.inode.id,
            // The operation itself reports any other error.
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        if is_replaced {
            // The kind is not `NotFound`, which callers treat as a missing file.
            return Err(io::Error::other(format!(
                "the directory {} was moved, deleted or replaced while the node was running; restart the node",
                self.dir.display()
            )));
        }
        Ok(&*self.below)
    }
}

impl FileSystem for PinnedDir {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.checked()?.create(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.checked()?.open(path)
    }

    fn open_direct(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.checked()?.open_direct(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<Listed>> {
        self.checked()?.list(dir)
    }

    fn inode(&self, path: &Path) -> io::Result<Inode> {
        self.below.inode(path)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.checked()?.create_dir(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.checked()?.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.checked()?.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.checked()?.sync_dir(dir)
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        self.checked()?.free_bytes(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Lock>> {
        self.checked()?.lock(path)
    }

    fn random(&self) -> io::Result<[u8; 16]> {
        self.below.random()
    }
}
