//! Distributes sorted messages over new segments, and describes them as runs.

use std::sync::Arc;

use bytes::Bytes;

use super::{Run, Segments, Shared, format::SEGMENT_RECORD_BYTES, references::Extent, writer::SegmentWriter};
use crate::{
    error::StorageError,
    fs::FileSystem,
    log::header::MAX_FILE_BYTES,
    types::{FileId, GroupId, Location, QueueKey, SegmentNumber},
};

/// The runs that are reported are cut at this size, in bytes: what is brought back into memory at once.
pub const RUN_BYTES: u64 = 512 << 10;

/// A body in a new segment. Later messages can refer to it.
#[derive(Clone, Copy, Debug)]
pub struct StoredBody {
    segment: SegmentNumber,
    extent: Extent,
}

/// One or more segments in the making. Unless [`Self::finish`] succeeds, all are deleted.
pub(super) struct Output {
    shared: Arc<Shared>,
    group: GroupId,
    /// The size at which a segment ends.
    limit: u64,
    current: Option<SegmentWriter<Arc<dyn FileSystem>>>,
    finished: Vec<SegmentNumber>,
    runs: Vec<Run>,
}

impl Output {
    /// References cannot leave a segment, so each further segment would repeat the shared bodies. With `has_shared`, a segment can
    /// therefore exceed the usual size, and the caller limits its input instead.
    pub(super) fn new(shared: &Arc<Shared>, group: GroupId, has_shared: bool) -> Output {
        let limit = if has_shared { MAX_FILE_BYTES } else { shared.options.segment_bytes }.into();
        Output { shared: Arc::clone(shared), group, limit, current: None, finished: Vec::new(), runs: Vec::new() }
    }

    /// Adds a message with its own copy of the body.
    pub(super) fn add(
        &mut self,
        queue: QueueKey,
        sequence: u64,
        body: [&[u8]; 2],
        starts_run: bool,
    ) -> Result<StoredBody, StorageError> {
        let length = (SEGMENT_RECORD_BYTES + body[0].len() + body[1].len()) as u64;
        if self.current.as_ref().is_some_and(|current| current.length() + length > self.limit) {
            self.end_segment()?;
        }
        if self.current.is_none() {
            let number = {
                let mut state = self.shared.state.write();
                state.next_number += 1;
                SegmentNumber(state.next_number - 1)
            };
            let Shared { fs, dir, node, .. } = &*self.shared;
            self.current = Some(SegmentWriter::create(Arc::clone(fs), dir, *node, number, self.group)?);
        }
        let current = self.current.as_mut().expect("the value was created above");
        let stored = StoredBody { segment: current.number(), extent: current.add(queue, sequence, body)? };
        self.extend_runs(queue, sequence, stored, starts_run);
        Ok(stored)
    }

    /// Adds a message as a reference, if its body is in the current segment. Returns whether it did.
    pub(super) fn add_reference(
        &mut self,
        queue: QueueKey,
        sequence: u64,
        body: Option<StoredBody>,
        starts_run: bool,
    ) -> Result<bool, StorageError> {
        let (Some(current), Some(body)) = (&mut self.current, body) else { return Ok(false) };
        if current.number() != body.segment || current.length() > self.limit {
            return Ok(false);
        }
        current.add_reference(queue, sequence, body.extent)?;
        self.extend_runs(queue, sequence, body, starts_run);
        Ok(true)
    }

    /// Reads a body that [`Self::add_reference`] has refused. If its segment is the current one, that segment is full and ends.
    pub(super) fn read_back(&mut self, body: StoredBody) -> Result<Bytes, StorageError> {
        if self.current.as_ref().is_some_and(|current| current.number() == body.segment) {
            self.end_segment()?;
        }
        let Extent { offset, length } = body.extent;
        let location = Location { file: FileId::segment(body.segment), offset, length };
        Ok(Segments { shared: Arc::clone(&self.shared) }.read(location)?.body)
    }

    /// The number of messages so far.
    pub(super) fn count(&self) -> u64 {
        self.runs.iter().map(|run| run.count).sum()
    }

    fn extend_runs(&mut self, queue: QueueKey, sequence: u64, body: StoredBody, starts_run: bool) {
        let (segment, body_bytes) = (body.segment, u64::from(body.extent.length));
        match self.runs.last_mut() {
            Some(run)
                if !starts_run
                    && (run.queue, run.segment) == (queue, segment)
                    && run.bytes + body_bytes <= RUN_BYTES =>
            {
                run.last = sequence;
                run.count += 1;
                run.bytes += body_bytes;
            }
            _ => {
                self.runs.push(Run { queue, first: sequence, last: sequence, count: 1, bytes: body_bytes, segment });
            }
        }
    }

    fn end_segment(&mut self) -> Result<(), StorageError> {
        let Some(current) = self.current.take() else { return Ok(()) };
        let number = current.number();
        let (size, index) = current.finish()?;
        self.finished.push(number);
        self.shared.state.write().add(number, self.group, size, index);
        Ok(())
    }

    /// Ends the last segment. All segments are durable on return.
    pub(super) fn finish(mut self) -> Result<Vec<Run>, StorageError> {
        self.end_segment()?;
        self.finished.clear();
        Ok(std::mem::take(&mut self.runs))
    }
}

impl Drop for Output {
    /// After an error: what was written is superfluous.
    fn drop(&mut self) {
        for number in self.finished.drain(..) {
            if let Err(error) = self.shared.delete(number) {
                tracing::warn!(%error, "cannot delete an unused segment");
            }
        }
    }
}
