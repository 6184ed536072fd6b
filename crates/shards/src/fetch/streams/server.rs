//! Answers stream requests from this node's replica. It keeps no state for a requester.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use durable::shard_group;
use queue::QueueId;
use storage::varint;
use stream::{OffsetSpec, ReadError, Reader, Stream};
use tokio::time::{sleep, timeout};
use topology::ShardId;

use super::protocol::{ANSWERED, FetchedChunks, Request, StreamLookup, StreamRead, put_optional, put_status};
use crate::context::{ShardContext, blocking};

/// A read ends at this many bytes or chunks, which bounds the memory of a consumer.
pub(super) const READ_BYTES: usize = 256 * 1024;
const READ_CHUNKS: usize = 256;
/// How long a request waits for new messages, a repair or the log. It is half of the requester's shortest timeout.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// How often a leader checks whether it has applied its log.
const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(2);

impl Request {
    /// Whether the request reads messages from disk. Other requests have small responses, and can wait in large numbers.
    pub(crate) fn is_read(&self) -> bool {
        matches!(self, Self::Read(_))
    }
}

/// Returns `None` if this node cannot answer at present.
pub(crate) async fn respond(context: &ShardContext, shard: ShardId, request: Request) -> Option<Vec<u8>> {
    if !context.table().shard_ids().any(|known| known == shard) {
        return None;
    }
    let mut out = vec![ANSWERED];
    match request {
        Request::Status(streams) => {
            streams.into_iter().for_each(|id| put_status(&mut out, context.stream_status(id).unwrap_or_default()));
            context.has_readable_replica(shard).then_some(())?;
        }
        Request::Read(request) => read(&open(context, shard, request.stream)?, request).await?.put(&mut out),
        Request::Wait { stream, offset } => {
            let stream = open(context, shard, stream)?;
            await_readable(&mut stream.reader(OffsetSpec::Offset(offset), None).ok()?).await;
            varint::put(&mut out, stream.status().next_offset);
        }
        Request::Lookup(stream, lookup) => {
            timeout(MAX_WAIT, apply_log_as_leader(context, shard)).await.ok()??;
            let stream = open(context, shard, stream)?;
            let number = blocking(move || lookup.in_stream(&stream).ok().filter(|_| !stream.has_ended())).await?;
            put_optional(&mut out, number);
        }
    }
    Some(out)
}

/// The replica is checked last, because a stream is empty after its replica has closed.
fn open(context: &ShardContext, shard: ShardId, id: QueueId) -> Option<Arc<Stream>> {
    let stream = context.store().streams().find(id.0).filter(|stream| !stream.has_ended())?;
    context.has_readable_replica(shard).then_some(stream)
}

/// Waits until this node has applied all entries that it has proposed. Returns `None` if it does not lead under a lease.
async fn apply_log_as_leader(context: &ShardContext, shard: ShardId) -> Option<()> {
    let groups = context.groups();
    groups.has_lease(shard_group(shard)).then_some(())?;
    let last = groups.status(shard)?.last;
    while groups.status(shard).filter(|view| view.leading)?.applied < last {
        sleep(APPLY_POLL_INTERVAL).await;
    }
    Some(())
}

impl StreamLookup {
    /// Looks the number up in this node's replica. It can wait for the disk.
    fn in_stream(self, stream: &Arc<Stream>) -> std::io::Result<Option<u64>> {
        Ok(match self {
            Self::Position(position) => Some(stream.resolve(position)?),
            Self::Chunk(position, filter) => Some(stream.reader(position, filter)?.first_match()),
            Self::StoredOffset(reference) => stream.stored_offset(&reference),
            Self::PublishingId(reference) => stream.publisher_sequence(&reference),
        })
    }
}

async fn await_readable(reader: &mut Reader) -> bool {
    timeout(MAX_WAIT, poll_fn(|context| reader.poll_readable(context))).await.is_ok()
}

async fn read(stream: &Arc<Stream>, request: StreamRead) -> Option<FetchedChunks> {
    let StreamRead { offset, filter, with_headers, .. } = request;
    let end = stream.status().next_offset;
    if offset >= end {
        return Some(FetchedChunks { chunks: Vec::new(), next_offset: offset, end });
    }
    let mut reader = stream.reader(OffsetSpec::Offset(offset), filter).ok()?;
    // The reader of a corrupt chunk waits for its repair. The same reader must try again, because it skips the chunk if that has failed.
    for _ in 0..2 {
        let chunks;
        (reader, chunks) = blocking(move || {
            let chunks = read_chunks(&mut reader, with_headers);
            (reader, chunks)
        })
        .await;
        let chunks =
            chunks.inspect_err(|error| tracing::warn!(%error, "cannot read stream chunks for another node")).ok()?;
        // A reader of deleted files starts at the end of the stream.
        (!stream.has_ended()).then_some(())?;
        if reader.next_offset() > offset {
            let end = stream.status().next_offset;
            return Some(FetchedChunks { chunks, next_offset: reader.next_offset(), end });
        }
        await_readable(&mut reader).await.then_some(())?;
    }
    None
}

fn read_chunks(reader: &mut Reader, with_headers: bool) -> Result<Vec<(u64, bytes::Bytes)>, ReadError> {
    let (mut chunks, mut bytes) = (Vec::new(), 0);
    while bytes < READ_BYTES && chunks.len() < READ_CHUNKS {
        let chunk = match reader.next_chunk() {
            Ok(Some(chunk)) => chunk,
            Err(error) if chunks.is_empty() => return Err(error),
            // The next request reports the error.
            Ok(None) | Err(_) => break,
        };
        bytes += chunk.header().data_bytes as usize;
        let (header, data) = (chunk.header(), chunk.read()?);
        chunks.push((
            header.first_offset,
            if with_headers { [&header.to_wire()[..], &data].concat().into() } else { data },
        ));
    }
    Ok(chunks)
}
