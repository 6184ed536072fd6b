//! Streams on their way to a node that lacks them: one that is new, or was away for long. Segments go as they lie on disk.

use std::io::{self, IoSlice};
use std::sync::Arc;

use storage::{File, TolerantReader};

use crate::files::{Files, Name};
use crate::segment::{self, Segment, Verified};
use crate::stream::Stream;
use crate::streams::Streams;
use crate::tracking::State;

/// A stream as it was at one moment. Its segments stay until this is dropped, whatever its settings want, and also if it is deleted.
pub struct StreamCopy {
    pub(crate) stream: Arc<Stream>,
    pub(crate) segments: Vec<Segment>,
    pub(crate) next_offset: u64,
}

impl std::fmt::Debug for StreamCopy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StreamCopy").field("stream", &self.stream.id).field("segments", &self.segments.len()).finish()
    }
}

impl Stream {
    /// What is here now, for another node.
    #[must_use]
    pub fn copy(self: &Arc<Self>) -> StreamCopy {
        let mut view = self.view.lock();
        view.copies += 1;
        StreamCopy {
            stream: Arc::clone(self),
            segments: view.segments.iter().cloned().collect(),
            next_offset: view.next_offset,
        }
    }
}

impl Drop for StreamCopy {
    fn drop(&mut self) {
        self.stream.end_copy();
    }
}

impl StreamCopy {
    /// First offsets and sizes of the segments.
    pub fn segments(&self) -> impl Iterator<Item = (u64, u64)> {
        self.segments.iter().map(|segment| (segment.first_offset(), segment.bytes))
    }

    /// Reads a part of the segment with this number. Missing bytes are sent as zeros: the receiver verifies all chunks, and fetches
    /// corrupt ones from any node that has them.
    ///
    /// # Errors
    /// The disk cannot be read.
    pub fn read(&self, segment: usize, position: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let (name, mut buffer) = (self.segments[segment].name, vec![0; bytes]);
        match self.stream.files.fs.open(&self.stream.files.segment(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.stream.view.lock().has(name) => {}
            opened => _ = opened?.read_at(&mut buffer, position)?,
        }
        Ok(buffer)
    }
}

/// A segment that comes from another node. One that is not finished is removed.
pub struct ArrivingSegment {
    files: Files,
    name: Name,
    file: Arc<dyn File>,
    written: u64,
    is_finished: bool,
}

/// A segment that has come from another node, and counts when a state says so.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Arrived {
    name: Name,
    bytes: u64,
    verified: Verified,
}

impl std::fmt::Debug for ArrivingSegment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ArrivingSegment")
            .field("name", &self.name)
            .field("written", &self.written)
            .finish_non_exhaustive()
    }
}

impl ArrivingSegment {
    /// Adds what came next.
    ///
    /// # Errors
    /// The disk.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(&[IoSlice::new(bytes)], self.written)?;
        self.written += bytes.len() as u64;
        Ok(())
    }

    /// Verifies the complete segment and syncs it.
    ///
    /// # Errors
    /// The disk.
    pub fn finish(mut self) -> io::Result<Arrived> {
        let index = self.files.create(&self.files.index(self.name))?;
        let reader = TolerantReader::new(Arc::clone(&self.file), &self.files.segment(self.name));
        let verified = segment::verify_and_index(&Segment::new(self.name, self.written), &reader, &*index)?;
        self.file.sync()?;
        index.sync()?;
        self.files.sync_dir()?;
        self.is_finished = true;
        Ok(Arrived { name: self.name, bytes: self.written, verified })
    }
}

impl Drop for ArrivingSegment {
    fn drop(&mut self) {
        if !self.is_finished {
            self.files.remove(self.name);
        }
    }
}

impl Streams {
    /// Begins to take a segment. `generation`: another one than that of the files that are here.
    ///
    /// # Errors
    /// The disk.
    pub fn receive(&self, stream: u64, generation: u64, first_offset: u64) -> io::Result<ArrivingSegment> {
        let (files, name) = (self.files(stream), Name { generation, first_offset });
        let file = files.create(&files.segment(name))?;
        Ok(ArrivingSegment { files, name, file, written: 0, is_finished: false })
    }

    /// What came counts in place of what was here. Readers go on where they were.
    ///
    /// # Errors
    /// The disk.
    pub fn install(&self, stream: u64, arrived: &[Arrived], state: State) -> io::Result<()> {
        let known = self.of(stream);
        known.discard_staged()?;
        let old: Vec<Name> = known.view.lock().segments.iter().map(|segment| segment.name).collect();
        let found: Vec<(Name, u64)> = arrived.iter().map(|arrived| (arrived.name, arrived.bytes)).collect();
        known.restore_with_known_end(&found, state)?;
        for (number, Arrived { verified, .. }) in arrived.iter().enumerate() {
            // `restore` has checked the end of the last segment.
            let is_short = arrived.get(number + 1).is_some_and(|next| verified.next_offset < next.name.first_offset);
            for &offset in verified.corrupt.iter().chain(is_short.then_some(&verified.next_offset)) {
                tracing::error!(stream, offset, "another node sent a corrupt or incomplete stream segment");
                self.repairs.report(stream, offset);
            }
        }
        old.into_iter()
            .filter(|name| found.iter().all(|(kept, _)| kept != name))
            .for_each(|name| known.files.remove(name));
        Ok(())
    }

    /// It does not count after all.
    pub fn discard(&self, stream: u64, arrived: &[Arrived]) {
        arrived.iter().for_each(|arrived| self.files(stream).remove(arrived.name));
    }
}
