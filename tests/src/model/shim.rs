//! Controls `shim.c`, which injects clock and disk faults into the nodes that load it.

use crate::{Setup, power};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use tempfile::NamedTempFile;

/// The size of a bad block. The control file has the same size, which covers `struct faults`.
pub(crate) const BLOCK_BYTES: u64 = 4096;
/// The positions of `bad_block_count` and `bad_blocks` in `struct faults`, in 64-bit words.
const BAD_BLOCK_COUNT: u64 = 5;
const BAD_BLOCKS: u64 = 6;
/// The position of `inode_error`, which `lookups_fail` and `segment_reads_fail` follow.
const INODE_ERROR: u64 = BAD_BLOCKS + 3 * 64;

static LIBRARY: LazyLock<PathBuf> = LazyLock::new(|| power::compile_shim("src/model/shim.c", "warrenmq-faults"));

/// A field of `struct faults`. The discriminant is its position, and zero disables the fault.
#[derive(Clone, Copy)]
pub(crate) enum Knob {
    ClockOffsetSeconds,
    SyncDelayMs,
    /// The size of the disk that holds the data directory.
    DiskBytes,
    CrashAfterSegmentDeletion,
    /// While it is set, the read of a bad block does not return.
    HangBadReads,
}

/// The faults of all nodes that [`Shim::attach`] has prepared. They last across restarts.
#[derive(Debug)]
pub(crate) struct Shim {
    control: NamedTempFile,
    /// The files with bad blocks. While they are open, no new file gets their inode numbers.
    bad_files: Vec<File>,
}

impl Shim {
    /// A shim with all faults disabled.
    pub(crate) fn new() -> Shim {
        let control = NamedTempFile::new().expect("the control file is created");
        control.as_file().set_len(BLOCK_BYTES).expect("the control file is written");
        Shim { control, bad_files: Vec::new() }
    }

    /// Makes a node load the library.
    pub(crate) fn attach(&self, setup: &mut Setup) {
        setup.environment.push(("LD_PRELOAD".into(), LIBRARY.clone().into()));
        setup.environment.push(("WARRENMQ_FAULT_FILE".into(), self.control.path().into()));
        setup.environment.extend(setup.data_dir.clone().map(|path| ("WARRENMQ_FAULT_DISK".into(), path.into())));
    }

    pub(crate) fn set(&self, knob: Knob, value: i64) {
        self.write(knob as u64, value.cast_unsigned());
    }

    /// Makes reads of the block at an offset fail with EIO, even after the block is overwritten.
    pub(crate) fn add_bad_block(&mut self, path: &Path, offset: u64) -> io::Result<()> {
        self.add_bad_file(path, offset - offset % BLOCK_BYTES)
    }

    /// Makes opening a file fail. The error and `lookups_fail` also apply to the files of earlier calls.
    pub(crate) fn add_bad_inode(&mut self, path: &Path, errno: i32, lookups_fail: bool) -> io::Result<()> {
        self.write(INODE_ERROR, errno.unsigned_abs().into());
        self.write(INODE_ERROR + 1, lookups_fail.into());
        self.add_bad_file(path, BLOCK_BYTES.wrapping_neg())
    }

    /// Makes every read of a queue segment fail with EIO, or ends that fault.
    pub(crate) fn fail_segment_reads(&self, do_fail: bool) {
        self.write(INODE_ERROR + 2, do_fail.into());
    }

    fn add_bad_file(&mut self, path: &Path, start: u64) -> io::Result<()> {
        let file = File::open(path)?;
        let (metadata, count) = (file.metadata()?, self.bad_files.len() as u64);
        let block = [metadata.dev(), metadata.ino(), start];
        (BAD_BLOCKS + 3 * count..).zip(block).for_each(|(position, value)| self.write(position, value));
        self.write(BAD_BLOCK_COUNT, count + 1);
        self.bad_files.push(file);
        Ok(())
    }

    /// Makes all blocks readable again.
    pub(crate) fn clear_bad_blocks(&mut self) {
        self.write(BAD_BLOCK_COUNT, 0);
        self.bad_files.clear();
    }

    fn write(&self, position: u64, value: u64) {
        self.control.as_file().write_all_at(&value.to_ne_bytes(), 8 * position).expect("the control file is written");
    }
}
