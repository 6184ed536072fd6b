//! The last section of a full transfer: the segments of the shard's streams.
//!
//! The sender reads each piece directly from a segment, and the receiver writes it directly to one. A stream of any
//! length therefore needs no buffer or temporary file.
//!
//! ```text
//! for each segment: MARK │ stream, first offset, bytes (u64 each, little-endian) │ the segment file
//! ```

use std::io;

use bytes::{Buf, Bytes, BytesMut};
use queue::QueueId;
use rustc_hash::FxHashMap;
use stream::{Arrived, ArrivingSegment, StreamCopy, Streams};

use crate::streams::states::StreamStates;

/// Starts a segment, in place of the length that starts the other parts.
pub(crate) const MARK: [u8; 4] = [0xFF; 4];
const HEADER_BYTES: usize = MARK.len() + 3 * 8;

/// The segments to send.
#[derive(Debug, Default)]
pub(crate) struct OutgoingStreams {
    copies: Vec<StreamCopy>,
    segments: Vec<OutgoingSegment>,
}

#[derive(Debug)]
struct OutgoingSegment {
    /// The index of its stream in `copies`.
    copy: usize,
    /// Its index within that stream.
    number: usize,
    header: [u8; HEADER_BYTES],
    /// The byte range of the header and the segment within this section.
    from: u64,
    to: u64,
}

impl OutgoingStreams {
    /// Records the current segments of these streams.
    pub(crate) fn of(streams: &Streams, ids: &[QueueId]) -> Self {
        let (mut copies, mut segments, mut end) = (Vec::new(), Vec::new(), 0);
        for id in ids {
            let Some(stream) = streams.find(id.0) else { continue };
            let copy = stream.copy();
            for (number, (first_offset, bytes)) in copy.segments().enumerate() {
                let mut header = [0xFF; HEADER_BYTES];
                for (place, field) in header[MARK.len()..].as_chunks_mut().0.iter_mut().zip([id.0, first_offset, bytes])
                {
                    *place = field.to_le_bytes();
                }
                let from = end;
                end += HEADER_BYTES as u64 + bytes;
                segments.push(OutgoingSegment { copy: copies.len(), number, header, from, to: end });
            }
            copies.push(copy);
        }
        Self { copies, segments }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    /// The piece at `offset`, and whether it is the last one. A piece never spans two segments.
    pub(crate) fn piece(&self, offset: u64, max_bytes: usize) -> io::Result<(Bytes, bool)> {
        let at = self.segments.partition_point(|segment| segment.to <= offset);
        let Some(segment) = self.segments.get(at) else { return Ok((Bytes::new(), true)) };
        let bytes = usize::try_from(segment.to - offset).unwrap_or(usize::MAX).min(max_bytes);
        let start = offset - segment.from;
        let header = usize::try_from(start).ok().and_then(|start| segment.header.get(start..)).unwrap_or_default();
        let header = &header[..header.len().min(bytes)];
        let position = start.max(HEADER_BYTES as u64) - HEADER_BYTES as u64;
        let rest = self.copies[segment.copy].read(segment.number, position, bytes - header.len())?;
        let is_last = at + 1 == self.segments.len() && offset + bytes as u64 == segment.to;
        Ok(([header, &rest].concat().into(), is_last))
    }
}

/// The received segments.
#[derive(Debug, Default)]
pub(crate) struct IncomingStreams {
    /// The index of the snapshot. It is part of the file names, which keeps them apart from the replica's current
    /// files.
    generation: u64,
    /// The incomplete segment, with its stream and its remaining bytes.
    current: Option<(QueueId, ArrivingSegment, u64)>,
    /// The complete segments of each stream, in order.
    arrived: FxHashMap<QueueId, Vec<Arrived>>,
}

impl IncomingStreams {
    pub(crate) fn new(generation: u64) -> Self {
        Self { generation, ..Self::default() }
    }

    /// Consumes a header or segment data from `input`. Returns `false` if it needs more input, or another kind of part
    /// follows.
    pub(crate) fn receive(&mut self, streams: &Streams, input: &mut BytesMut) -> io::Result<bool> {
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
        if !input.starts_with(&MARK) || input.len() < HEADER_BYTES {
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

    /// Whether a segment is incomplete.
    pub(crate) fn has_partial_segment(&self) -> bool {
        self.current.is_some()
    }

    /// Makes the received stream positions refer to the received files.
    pub(crate) fn set_generation(&self, states: &mut StreamStates) {
        states.iter_mut().for_each(|(_, state)| state.generation = self.generation);
    }

    /// Replaces the replica's streams with the received ones.
    pub(crate) fn install(mut self, streams: &Streams, states: &StreamStates) -> io::Result<()> {
        for (queue, state) in states {
            let arrived = self.arrived.remove(queue).unwrap_or_default();
            streams.install(queue.0, &arrived, state.clone())?;
        }
        Ok(())
    }

    /// Deletes the complete segments of an aborted transfer.
    pub(crate) fn discard(self, streams: &Streams) {
        self.arrived.iter().for_each(|(queue, arrived)| streams.discard(queue.0, arrived));
    }
}
