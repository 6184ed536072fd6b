//! Retention by size and by age. It deletes whole segments, oldest first, and never the segment that is being written.

use std::io;
use std::ops::ControlFlow;
use std::time::Duration;

use crate::reader::first_time;
use crate::segment::{self, FIRST_CHUNK, LastChunk, Segment};
use crate::stream::{Settings, Stream, View};

impl LastChunk {
    fn is_expired(self, now_ms: u64, max_age_ms: u64) -> bool {
        u64::try_from(self.timestamp_ms).unwrap_or(0) < now_ms.saturating_sub(max_age_ms)
    }
}

impl View {
    /// Whether the oldest segment has exceeded the maximum age and blocks the deletion of a later, expired segment. Its own timestamp
    /// is ignored, because the clock may have been ahead when it was written.
    ///
    /// The later timestamp alone proves nothing, because the clock may have been behind instead. The monotonic clock must confirm the age.
    fn oldest_blocks_expiry(&self, now_ms: u64) -> bool {
        let (Some(max_age_ms), Some(next)) = (self.settings.max_age_ms, self.segments.get(1)) else { return false };
        let mut later = self.segments.iter().skip(1).filter_map(|segment| segment.last_chunk);
        next.known_since.elapsed() > Duration::from_millis(max_age_ms)
            && later.any(|last| last.is_expired(now_ms, max_age_ms))
    }
}

impl Stream {
    /// Deletes the segments that exceed the limits, and returns their number. Reads the disk and removes files.
    ///
    /// The limits apply as of `time_ms`, when the stream ended at `end_offset`. A segment that has grown since then does not
    /// count towards the size limit.
    ///
    /// # Errors
    /// The disk cannot be read.
    pub fn retain_as_of(&self, time_ms: u64, end_offset: u64) -> io::Result<usize> {
        let mut deleted = 0;
        while let Some(oldest) = self.oldest_beyond_limits(time_ms, end_offset)? {
            deleted += usize::from(self.delete_oldest(&oldest));
        }
        Ok(deleted)
    }

    /// An offset from which on retention deletes nothing until `time_ms`, if the stream grows by at most `added_bytes`. It is the start of a
    /// segment, the end of the stream, or 0.
    ///
    /// # Errors
    /// The disk cannot be read.
    pub fn first_retained_offset(&self, time_ms: u64, added_bytes: u64) -> io::Result<u64> {
        let (segments, settings, end) = {
            let view = self.view.lock();
            (Vec::from(view.segments.clone()), view.settings, view.next_offset)
        };
        let (mut bytes, mut first) = (segments.iter().map(|segment| segment.bytes).sum::<u64>() + added_bytes, 0);
        for (segment, next) in segments.iter().zip(segments.iter().skip(1)) {
            if self.exceeds_limits(segment, next, bytes, settings, time_ms)? {
                first = next.first_offset();
            }
            bytes -= segment.bytes;
        }
        // The added messages can start a segment, which lets retention delete the last one too.
        let deletes_last = added_bytes > 0 && settings.max_bytes.is_some_and(|max_bytes| bytes > max_bytes);
        Ok(if deletes_last { end } else { first })
    }

    /// Whether a segment became full since the last call, so that retention is due.
    pub fn take_new_segment(&self) -> bool {
        std::mem::take(&mut self.view.lock().has_new_segment)
    }

    fn oldest_beyond_limits(&self, now_ms: u64, end_offset: u64) -> io::Result<Option<Segment>> {
        let (oldest, next, bytes, settings) = {
            let view = self.view.lock();
            if !view.may_shrink() {
                return Ok(None);
            }
            if view.oldest_blocks_expiry(now_ms) {
                return Ok(view.segments.front().cloned());
            }
            let ends = view.segments.iter().skip(1).map(Segment::first_offset).chain([view.next_offset]);
            let counted = view.segments.iter().zip(ends).filter(|(_, end)| *end <= end_offset);
            let bytes: u64 = counted.map(|(segment, _)| segment.bytes).sum();
            (view.segments[0].clone(), view.segments[1].clone(), bytes, view.settings)
        };
        Ok(self.exceeds_limits(&oldest, &next, bytes, settings, now_ms)?.then_some(oldest))
    }

    /// Whether retention deletes a segment when it is the oldest of a stream with this many bytes.
    fn exceeds_limits(
        &self,
        oldest: &Segment,
        next: &Segment,
        bytes: u64,
        settings: Settings,
        now_ms: u64,
    ) -> io::Result<bool> {
        let Settings { segment_bytes, max_bytes, max_age_ms, .. } = settings;
        let exceeded_bytes = max_bytes.filter(|max_bytes| bytes > *max_bytes);
        if exceeded_bytes.is_none() && max_age_ms.is_none() {
            return Ok(false);
        }
        let last = match oldest.last_chunk {
            Some(last) => last,
            None => self.look_up_last_chunk(oldest, next)?,
        };
        // A segment that was written before the stream's settings were known can be far larger than they allow. It stays until the
        // later segments hold as much as retention would have kept with segments of the configured size.
        let is_oversized = last.position > FIRST_CHUNK && last.position >= segment_bytes;
        let regular_bytes = segment_bytes.saturating_add(oldest.bytes.saturating_sub(last.position));
        let rest_suffices = |max_bytes| bytes.saturating_sub(oldest.bytes).saturating_add(regular_bytes) > max_bytes;
        let is_too_much = exceeded_bytes.is_some_and(|max_bytes| !is_oversized || rest_suffices(max_bytes));
        let is_too_old = max_age_ms.is_some_and(|max_age_ms| last.is_expired(now_ms, max_age_ms));
        Ok(is_too_much || is_too_old)
    }

    /// Reads the last chunk of the oldest segment. If that is corrupt, unreadable or missing, the start of the next segment bounds its age.
    fn look_up_last_chunk(&self, oldest: &Segment, next: &Segment) -> io::Result<LastChunk> {
        let last = match self.files.read_segment(oldest) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            opened => {
                let (from, mut last, mut end) = (segment::look_from(&self.files, oldest, |_| true), None, 0);
                let stopped = segment::walk(&opened?, from, oldest.bytes, |position, header| {
                    last = Some(LastChunk { position, timestamp_ms: header.timestamp_ms });
                    end = header.next_offset();
                    ControlFlow::Continue(())
                })?;
                // The file of a segment that is being repaired ends early, at older messages.
                last.filter(|_| !stopped.is_damaged && end >= next.first_offset())
            }
        };
        let Some(last) = last else {
            let next_ms = first_time(&self.files, next).ok().filter(|ms| *ms != i64::MIN);
            return Ok(LastChunk { position: FIRST_CHUNK, timestamp_ms: next_ms.unwrap_or(i64::MAX) });
        };
        let mut view = self.view.lock();
        if let Some(first) = view.segments.front_mut().filter(|first| first.name == oldest.name) {
            first.last_chunk = Some(last);
        }
        Ok(last)
    }

    /// Deletes a segment if it is still the oldest and no transfer has begun meanwhile.
    fn delete_oldest(&self, segment: &Segment) -> bool {
        let is_deleted = {
            let mut view = self.view.lock();
            view.may_shrink() && view.segments.pop_front_if(|first| first.name == segment.name).is_some()
        };
        if is_deleted {
            self.record_start(None);
            self.writer.lock().close(segment.name);
            self.files.remove(segment.name);
        }
        is_deleted
    }
}
