//! How frames reach the device: direct or buffered writes, and one sync at a time or several.

use std::{
    io,
    time::{Duration, Instant},
};

use super::{SHORTENING_BYTES, UnsyncedFrame, Writer};
use crate::log::builder::{Built, MAX_FILL_BYTES};

impl Writer {
    /// Writes a frame at the end of the file: directly if the device is fast, and otherwise through the page cache.
    pub(super) fn append(&mut self, built: &Built) -> io::Result<()> {
        if self.shared.options.direct_io && !self.device.is_slow() && self.overlapping.is_idle() {
            let started_at = Instant::now();
            if self.direct.append(&*self.shared.fs, &self.file, &built.parts(0), built.length)? {
                self.direct_time += started_at.elapsed();
                return Ok(());
            }
        } else {
            self.direct.close_file();
        }
        self.file.file.write_at(&built.slices(&self.file), u64::from(self.file.end))
    }

    /// Makes the frames written so far durable, and reports them.
    pub(super) fn sync(&mut self) {
        self.finish_overlapping(true);
        let frames = std::mem::take(&mut self.unsynced);
        if let Some(error) = self.stopped() {
            return self.fail_unsynced(frames, &error);
        }
        if self.file.synced < self.file.end {
            let started_at = Instant::now();
            let result = self.file.file.sync();
            let elapsed = started_at.elapsed() + std::mem::take(&mut self.direct_time);
            self.finish_sync(frames, self.file.end, result, elapsed);
        }
    }

    /// Writes the current frame, and leaves the sync to another thread.
    pub(super) fn start_overlapping(&mut self) {
        // The kernel writes a block only once at a time, so two syncs overlap only if they share no block.
        if !self.frame.is_empty() && self.fits(MAX_FILL_BYTES, SHORTENING_BYTES) {
            self.frame.fill_block(self.file.end);
        }
        self.flush();
        if !self.unsynced.is_empty() {
            self.overlapping.start(std::mem::take(&mut self.unsynced), self.file.end);
        }
    }

    /// Reports the overlapping syncs that have ended, oldest first. With `wait`, waits for all of them.
    pub(super) fn finish_overlapping(&mut self, wait: bool) {
        while let Some((sync, (result, elapsed))) = self.overlapping.take_oldest(&self.shared, wait) {
            self.finish_sync(sync.frames, sync.end, result, elapsed);
        }
    }

    /// Reports the frames of a sync that covered the file up to `end`. All earlier syncs have been reported.
    fn finish_sync(&mut self, frames: Vec<UnsyncedFrame>, end: u32, result: io::Result<()>, elapsed: Duration) {
        if let Some(error) = self.stopped().or_else(|| result.err().map(|error| self.stop("sync", &error))) {
            return self.fail_unsynced(frames, &error);
        }
        self.shared.activity.syncs.count(elapsed);
        let bytes = end - std::mem::replace(&mut self.file.synced, end);
        if frames.is_empty() {
            return;
        }
        self.publish(&frames);
        let is_contended = self.report(frames) || !self.overlapping.is_idle();
        if self.is_threaded {
            self.device.record(elapsed, bytes, is_contended);
        }
        if let Some(tenant) = &mut self.tenant {
            tenant.synced(elapsed, self.device.is_slow());
        }
    }
}
