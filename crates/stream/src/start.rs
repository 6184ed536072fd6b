//! Records which segment is the oldest of a stream, so that a replica can tell lost files from retention.
//!
//! The record is the name of an empty marker file, `STREAM-GENERATION-OFFSET.start`. Retention renames the marker before it deletes
//! a segment. Without a marker, the stream starts with its oldest file.

use std::io;
use std::path::{Path, PathBuf};

use rustc_hash::FxHashMap;
use storage::FileSystem;

use crate::files::{Name, start_of};
use crate::segment::Segment;
use crate::staging::Staged;
use crate::stream::Stream;
use crate::streams::Streams;

/// The directory of the markers. It is next to the directory of the segments, so that it survives their manual deletion.
pub const STARTS_DIRECTORY: &str = "stream-starts";

pub(crate) fn directory(segments_dir: &Path) -> PathBuf {
    segments_dir.with_file_name(STARTS_DIRECTORY)
}

/// Reads the markers of all streams. If a stream has several, the newest counts.
pub(crate) fn load(fs: &dyn FileSystem, segments_dir: &Path) -> FxHashMap<u64, Name> {
    let (dir, mut starts) = (directory(segments_dir), FxHashMap::default());
    let files = fs.list(&dir).unwrap_or_default();
    let mut markers: Vec<_> = files.iter().filter_map(|file| Some((start_of(&file.name)?, &file.name))).collect();
    markers.sort_unstable();
    for ((stream, name), file) in markers.into_iter().rev() {
        if *starts.entry(stream).or_insert(name) != name {
            _ = fs.remove(&dir.join(file));
        }
    }
    starts
}

impl Streams {
    /// Registers the offsets between a stream's marker and its oldest file as a missing segment, which other replicas can repair.
    /// Call it before the stream is restored up to the offset `end`.
    pub fn detect_lost_start(&self, stream: u64, generation: u64, end: u64) {
        if let Some((start, position)) = self.find_lost_start(stream, generation, end) {
            self.found.lock().entry(stream).or_default().insert(position, (start, 0));
        }
    }

    /// Like [`Self::detect_lost_start`], for a stream without other replicas. The stream starts with its oldest remaining file, and
    /// [`Self::take_lost_starts`] reports the loss.
    pub fn note_lost_start(&self, stream: u64, generation: u64, end: u64) {
        if let Some((start, _)) = self.find_lost_start(stream, generation, end) {
            self.lost_starts.lock().push((stream, start));
        }
    }

    /// The path and first offset of each noted segment whose stream still exists.
    #[must_use]
    pub fn take_lost_starts(&self) -> Vec<(PathBuf, u64)> {
        let lost = std::mem::take(&mut *self.lost_starts.lock());
        lost.into_iter()
            .filter_map(|(id, name)| Some((self.find(id)?.files.segment(name), name.first_offset)))
            .collect()
    }

    /// The segment that a stream's marker names, if its files are missing, and its position among the found segments.
    fn find_lost_start(&self, stream: u64, generation: u64, end: u64) -> Option<(Name, usize)> {
        let start = *self.of(stream).start.lock();
        let start = start.filter(|it| it.generation == generation && it.first_offset < end)?;
        let found = self.found.lock();
        let segments = found.get(&stream).map_or(&[][..], Vec::as_slice);
        let position = segments.partition_point(|(name, _)| name.generation < generation);
        segments.get(position).is_none_or(|(oldest, _)| *oldest > start).then_some((start, position))
    }
}

impl Stream {
    /// Moves the marker to the oldest segment. The caller must not hold the lock of the view.
    pub(crate) fn record_start(&self, staged: Option<&Staged>) {
        let mut recorded = self.start.lock();
        let oldest = self.view.lock().segments.front().or_else(|| staged?.segments.first()).map(|it| it.name);
        if *recorded == oldest {
            return;
        }
        let previous = std::mem::replace(&mut *recorded, oldest);
        if let Err(error) = self.files.move_start(previous, oldest) {
            // Retention must work on a full disk. The next sync creates the marker again.
            tracing::debug!(stream = self.id, %error, "cannot record the first offset of a stream");
            _ = self.files.move_start(previous, None);
            _ = self.files.move_start(recorded.take(), None);
        }
    }

    /// Registers the offsets from `offset` to the start of the stream as a [lost start](Self::has_lost_start), and requests its repair.
    /// Returns `false` if there are none. A catch-up's staged chunks of this stream must be committed first.
    #[must_use]
    pub fn repair_start_from(&self, offset: u64) -> bool {
        let (staged, _writer) = (self.staged.lock(), self.writer.lock());
        let mut view = self.view.lock();
        if staged.is_some() || view.is_deleted || offset >= view.first_offset() {
            return false;
        }
        let mut lost = Segment::new(Name { generation: view.generation, first_offset: offset }, 0);
        lost.is_sealed = true;
        view.segments.push_front(lost);
        drop(view);
        self.record_start(None);
        self.repairs.report(self.id, offset);
        true
    }

    /// Whether the oldest segment starts at `offset`, and both of its files are missing.
    #[must_use]
    pub fn has_lost_start(&self, offset: u64) -> bool {
        let oldest = self.view.lock().segments.front().map(|it| it.name).filter(|name| name.first_offset == offset);
        let is_missing =
            |path: PathBuf| self.files.fs.open(&path).is_err_and(|it| it.kind() == io::ErrorKind::NotFound);
        oldest.is_some_and(|name| is_missing(self.files.segment(name)) && is_missing(self.files.index(name)))
    }

    /// Gives up the offsets of a [lost start](Self::has_lost_start) from `offset` to `next`, because no replica supplies them.
    /// Requests the repair of the rest of that segment.
    pub fn skip_lost_start(&self, offset: u64, next: u64) {
        let (staged, mut writer) = (self.staged.lock(), self.writer.lock());
        // A catch-up has its own list of the segments. The repair is attempted again later.
        if staged.is_some() || !self.has_lost_start(offset) {
            return;
        }
        let mut view = self.view.lock();
        let Some(lost) = view.segments.pop_front_if(|oldest| oldest.first_offset() == offset) else { return };
        if next < view.first_offset() {
            let mut rest = Segment::new(Name { first_offset: next, ..lost.name }, 0);
            rest.is_sealed = true;
            view.segments.push_front(rest);
            self.repairs.report(self.id, next);
        }
        drop(view);
        writer.close(lost.name);
        self.record_start(None);
    }
}
