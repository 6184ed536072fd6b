//! What is too much or too old goes, in whole segments. The one that is written stays.

use std::io;
use std::ops::ControlFlow;

use crate::segment::{self, FIRST_CHUNK, Segment};
use crate::stream::Stream;

impl Stream {
    /// Lets go of the oldest segments, as its settings want it. Returns how many went. Reads the disk, and removes files.
    ///
    /// # Errors
    /// The disk cannot be read at present.
    pub fn retain(&self, now_ms: u64) -> io::Result<usize> {
        let mut gone = 0;
        while let Some(oldest) = self.oldest_beyond_size()? {
            gone += usize::from(self.let_go(&oldest));
        }
        while let Some(oldest) = self.oldest_beyond_age(now_ms)? {
            gone += usize::from(self.let_go(&oldest));
        }
        Ok(gone)
    }

    /// Whether a segment became full since the last call: that is when the oldest may have to go.
    pub fn take_new_segment(&self) -> bool {
        std::mem::take(&mut self.view.lock().has_new_segment)
    }

    fn oldest_beyond_size(&self) -> io::Result<Option<Segment>> {
        let view = self.view.lock();
        let Some(max_bytes) = view.settings.max_bytes.filter(|_| view.may_shrink()) else { return Ok(None) };
        let bytes: u64 = view.segments.iter().map(|segment| segment.bytes).sum();
        Ok(view.segments.front().filter(|_| bytes > max_bytes).cloned())
    }

    fn oldest_beyond_age(&self, now_ms: u64) -> io::Result<Option<Segment>> {
        let (oldest, max_age_ms) = {
            let view = self.view.lock();
            let Some(max_age_ms) = view.settings.max_age_ms.filter(|_| view.may_shrink()) else { return Ok(None) };
            (view.segments.front().cloned(), max_age_ms)
        };
        let Some(oldest) = oldest else { return Ok(None) };
        let last = match oldest.last_timestamp_ms {
            Some(last) => last,
            None => self.look_up_last_time(&oldest)?,
        };
        let oldest_to_stay = now_ms.saturating_sub(max_age_ms);
        Ok(Some(oldest).filter(|_| u64::try_from(last).unwrap_or(0) < oldest_to_stay))
    }

    /// The time of the last chunk of a segment that an earlier run of the node has written.
    fn look_up_last_time(&self, segment: &Segment) -> io::Result<i64> {
        let file = self.files.fs.open(&self.files.segment(segment.name))?;
        let mut last = 0;
        segment::walk(
            &*file,
            segment::look_from(&self.files, segment, |_| true).max(FIRST_CHUNK),
            segment.bytes,
            |_, header| {
                last = header.timestamp_ms;
                ControlFlow::Continue(())
            },
        )?;
        let mut view = self.view.lock();
        if let Some(oldest) = view.segments.front_mut().filter(|oldest| oldest.name == segment.name) {
            oldest.last_timestamp_ms = Some(last);
        }
        Ok(last)
    }

    /// Removes the first segment, if it still is this one.
    fn let_go(&self, segment: &Segment) -> bool {
        let is_first = {
            let mut view = self.view.lock();
            let first = view.segments.pop_front_if(|first| first.name == segment.name);
            first.is_some()
        };
        if is_first {
            self.writer.lock().close(segment.name);
            self.files.remove(segment.name);
        }
        is_first
    }
}
