//! Injects bad blocks into the files of running or stopped nodes, delays syncs, and crashes a node during compaction.

use std::path::Path;

use rustix::io::Errno;

use crate::model::shim::{Knob, Shim};
use crate::{Setup, power};

/// The faults of all nodes that [`DiskFaults::attach`] has prepared. They last across restarts.
#[derive(Debug)]
pub struct DiskFaults(Shim);

impl DiskFaults {
    /// Reports a skip and returns `None` if there is no C compiler.
    pub fn new() -> Option<DiskFaults> {
        power::shim().map(|_| DiskFaults(Shim::new()))
    }

    /// Makes a node subject to these faults.
    pub fn attach(&self, setup: &mut Setup) {
        self.0.attach(setup);
    }

    /// Makes reads of the block at an offset fail with EIO, even after the block is overwritten.
    pub fn add_bad_block(&mut self, path: &Path, offset: u64) {
        self.0.add_bad_block(path, offset).expect("the file exists");
    }

    /// Makes reads of bad blocks wait, as those of a disk that retries a sector do, or lets them fail.
    pub fn hang_bad_reads(&self, do_hang: bool) {
        self.0.set(Knob::HangBadReads, do_hang.into());
    }

    /// Makes every read of a queue segment fail with EIO, also of new segments, or ends that fault.
    pub fn fail_segment_reads(&self, do_fail: bool) {
        self.0.fail_segment_reads(do_fail);
    }

    /// Makes opening a file fail. The error also applies to the files of earlier calls.
    pub fn fail_open(&mut self, path: &Path, error: Errno) {
        self.0.add_bad_inode(path, error.raw_os_error(), false).expect("the file exists");
    }

    /// Makes open, stat, rename and unlink of a file fail with EIO, as ext4 does if it cannot read the inode.
    pub fn fail_lookup(&mut self, path: &Path) {
        self.0.add_bad_inode(path, Errno::IO.raw_os_error(), true).expect("the file exists");
    }

    /// Makes all blocks and inodes readable again.
    pub fn clear_bad_blocks(&mut self) {
        self.0.clear_bad_blocks();
    }

    /// Adds a delay to every sync.
    pub fn delay_syncs(&self, delay_ms: i64) {
        self.0.set(Knob::SyncDelayMs, delay_ms);
    }

    /// Kills the next node that deletes a segment, just after the deletion.
    pub fn crash_after_segment_deletion(&self) {
        self.0.set(Knob::CrashAfterSegmentDeletion, 1);
    }
}
