//! The streams of a shard on their way to another node, behind its state and its messages.
//!
//! Nothing is copied before: pieces are read from the segments when they are asked for, and written to segments when they come. So a stream of any length needs no
//! memory, and no space but its own.
//!
//! ```text
//! u32 of ones │ stream, first offset, bytes (u64 each, little-endian) │ the segment as it lies on disk                     once for each segment
//! ```

use std::io;

use bytes::{Buf, Bytes, BytesMut};
use queue::QueueId;
use rustc_hash::FxHashMap;
use stream::{Arrived, ArrivingSegment, StreamCopy, Streams};

use crate::streams::states::StreamStates;

/// In place of the length that other parts have.
pub(crate) const MARK: [u8; 4] = [0xFF; 4];
const HEAD_BYTES: usize = MARK.len() + 3 * 8;

/// What goes to another node.
#[derive(Debug, Default)]
pub(crate) struct OutgoingStreams {
    copies: Vec<StreamCopy>,
    segments: Vec<OutgoingSegment>,
}

#[derive(Debug)]
struct OutgoingSegment {
    copy: usize,
    number: usize,
    head: [u8; HEAD_BYTES],
    /// Where head and segment begin and end in all that is sent.
    from: u64,
    to: u64,
}

impl OutgoingStreams {
    /// These streams as they are now.
    pub(crate) fn of(streams: &Streams, ids: &[QueueId]) -> Self {
        let (mut copies, mut segments, mut end) = (Vec::new(), Vec::new(), 0);
        for id in ids {
            let Some(stream) = streams.find(id.0) else { continue };
            let copy = stream.copy();
            for (number, (first_offset, bytes)) in copy.segments().enumerate() {
                let mut head = [0xFF; HEAD_BYTES];
                for (place, field) in head[MARK.len()..].chunks_exact_mut(8).zip([id.0, first_offset, bytes]) {
                    place.copy_from_slice(&field.to_le_bytes());
                }
                let from = end;
                end += HEAD_BYTES as u64 + bytes;
                segments.push(OutgoingSegment { copy: copies.len(), number, head, from, to: end });
            }
            copies.push(copy);
        }
        Self { copies, segments }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    /// Bytes from there on, of one segment, and whether they are the last of all.
    pub(crate) fn piece(&self, offset: u64, max_bytes: usize) -> io::Result<(Bytes, bool)> {
        let at = self.segments.partition_point(|segment| segment.to <= offset);
        let Some(segment) = self.segments.get(at) else { return Ok((Bytes::new(), true)) };
        let bytes = usize::try_from(segment.to - offset).unwrap_or(usize::MAX).min(max_bytes);
        let start = offset - segment.from;
        let head = usize::try_from(start).ok().and_then(|start| segment.head.get(start..)).unwrap_or_default();
        let head = &head[..head.len().min(bytes)];
        let position = start.max(HEAD_BYTES as u64) - HEAD_BYTES as u64;
        let rest = self.copies[segment.copy].read(segment.number, position, bytes - head.len())?;
        let is_last = at + 1 == self.segments.len() && offset + bytes as u64 == segment.to;
        Ok(([head, &rest].concat().into(), is_last))
    }
}

/// What comes from another node.
#[derive(Debug, Default)]
pub(crate) struct IncomingStreams {
    /// Names the files: the place of the state in the log.
    generation: u64,
    current: Option<(QueueId, ArrivingSegment, u64)>,
    arrived: FxHashMap<QueueId, Vec<Arrived>>,
}

impl IncomingStreams {
    pub(crate) fn new(generation: u64) -> Self {
        Self { generation, ..Self::default() }
    }

    /// Takes what belongs to a segment off the front. `false`: more has to come first, or something else follows.
    pub(crate) fn take(&mut self, streams: &Streams, input: &mut BytesMut) -> io::Result<bool> {
        if let Some((_, segment, left)) = &mut self.current {
            let bytes = usize::try_from(*left).unwrap_or(usize::MAX).min(input.len());
            segment.write(&input[..bytes])?;
            input.advance(bytes);
            *left -= bytes as u64;
            if *left > 0 {
                return Ok(false);
            }
            if let Some((queue, segment, _)) = self.current.take() {
                self.arrived.entry(queue).or_default().push(segment.finish()?);
            }
            return Ok(true);
        }
        if !input.starts_with(&MARK) || input.len() < HEAD_BYTES {
            return Ok(false);
        }
        input.advance(MARK.len());
        let [queue, first_offset, bytes] = [(); 3].map(|()| input.get_u64_le());
        let queue = QueueId(queue);
        if !queue.is_stream() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        self.current = Some((queue, streams.receive(queue.0, self.generation, first_offset)?, bytes));
        Ok(true)
    }

    /// Whether a segment is not complete.
    pub(crate) fn is_within(&self) -> bool {
        self.current.is_some()
    }

    /// The states that came, for the files that are here.
    pub(crate) fn name_files(&self, states: &mut StreamStates) {
        states.iter_mut().for_each(|(_, state)| state.generation = self.generation);
    }

    /// What came counts from now on.
    pub(crate) fn install(mut self, streams: &Streams, states: &StreamStates) -> io::Result<()> {
        for (queue, state) in states {
            let arrived = self.arrived.remove(queue).unwrap_or_default();
            streams.install(queue.0, &arrived, state.clone())?;
        }
        Ok(())
    }

    /// Nothing will come of it.
    pub(crate) fn discard(self, streams: &Streams) {
        self.arrived.iter().for_each(|(queue, arrived)| streams.discard(queue.0, arrived));
    }
}
