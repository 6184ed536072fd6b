//! Fetches corrupt or missing stream chunks from other nodes, and serves their requests.
//!
//! A request is the stream id and the offset (`u64` each, little endian). The answer is chunks in their on-disk form,
//! or nothing. An older node answers with JSON, which is not a valid chunk.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cluster::MemberId;
use queue::QueueId;
use replication::PeerRequest;
use stream::{Defect, Patched, Stream, Supply, offset_after_chunks};
use topology::ShardId;

use crate::context::integrity_state::Subject;
use crate::fetch::{Fetcher, possible_replicas, replica_epoch};
use crate::shards::Shards;

/// How long a node may send no part of its response before the next node is asked. Readers wait meanwhile.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a starting node checks whether it has reached its cluster.
const START_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The error when every replica has reported that it has no intact copy. Readers skip a chunk after no other error.
const NO_INTACT_COPY: io::ErrorKind = io::ErrorKind::InvalidData;

/// Repairs the corruption that readers, transfers and the start have found. Runs for as long as the node does.
pub(crate) async fn repair_streams(shards: Arc<Shards>) {
    let streams = shards.store().streams();
    loop {
        let (id, offset) = poll_fn(|context| streams.poll_corrupt(context)).await;
        while !shards.directory().knows_metadata() {
            tokio::time::sleep(START_POLL_INTERVAL).await;
        }
        let error = match streams.find(id) {
            Some(stream) => repair(&shards, id, &stream, offset).await.err(),
            None => None,
        };
        let is_postponed = error.as_ref().is_some_and(|error| error.kind() != NO_INTACT_COPY);
        let is_change = streams.set_repair_postponed(id, offset, is_postponed);
        // Waiting readers request a postponed repair every second.
        if let Some(error) = error.filter(|_| is_change || !is_postponed) {
            tracing::error!(stream = id, offset, %error, "cannot repair a corrupt or missing stream chunk");
        }
        streams.end_repair(id, offset);
    }
}

async fn repair(shards: &Shards, id: u64, stream: &Arc<Stream>, offset: u64) -> io::Result<()> {
    let Some(mut defect) = blocking(stream, move |stream| stream.find_defect(offset)).await? else { return Ok(()) };
    let (first, path) = (defect.offset, stream.path_of(offset).unwrap_or_default());
    let subject = Subject::Stream { id, offset };
    if let Some(next) = end_of_unrepairable_start(shards, stream, first).await? {
        tracing::error!(
            stream = id,
            offset = first,
            "the oldest files of a stream are missing, and no other node retains their first messages; consumers skip them"
        );
        let stream = Arc::clone(stream);
        crate::context::blocking(move || stream.skip_lost_start(first, next)).await;
        shards.integrity().forget(&subject);
        return Ok(());
    }
    shards.integrity().found(subject.clone(), path.clone(), &describe_chunk(first, defect.is_unreadable));
    // The steps below read the whole segment, and waiting readers repeat their request every second.
    let missing_space = blocking(stream, move |stream| Ok(stream.missing_space(defect))).await?;
    shards.integrity().set_missing_space(&subject, missing_space);
    if missing_space > 0 {
        return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk has no space for a copy of the segment"));
    }
    if shards.integrity().is_loss_accepted(&path) {
        discard_unreadable_chunks(shards, stream, defect).await?;
        shards.integrity().end_acceptance(&path);
        defect.is_unreadable = false;
    }
    loop {
        let rest = match patch_from_any_node(shards, id, stream, defect).await? {
            // A patch ends at the next intact chunk, and another defect can follow before the requested offset.
            None => {
                blocking(stream, move |stream| stream.find_defect(offset)).await?.filter(|it| it.offset > defect.offset)
            }
            rest => rest,
        };
        let Some(rest) = rest else { break };
        defect = rest;
    }
    tracing::warn!(stream = id, offset = first, "repaired corrupt or missing stream chunks from another node");
    shards.integrity().resolved(&subject);
    Ok(())
}

/// Replaces a segment whose read errors an operator has declared permanent. For each unreadable chunk, one replica must supply it,
/// or all other replicas must report that they have no intact copy.
async fn discard_unreadable_chunks(shards: &Shards, stream: &Arc<Stream>, defect: Defect) -> io::Result<()> {
    let ranges = blocking(stream, move |stream| stream.unreadable_offsets(defect.offset)).await?;
    if ranges.is_empty() {
        return Ok(());
    }
    let id = QueueId(stream.id());
    let fetcher = fetcher_of(shards, id).ok_or(io::ErrorKind::NotConnected)?;
    let (mut offset, mut lost, mut first_lost) = (0_u64, 0_u64, None);
    for range in ranges {
        offset = range.start.max(offset);
        while offset < range.end {
            let next = match fetcher.chunks(id, offset).await {
                Supply::Chunks { bytes, .. } => offset_after_chunks(&bytes),
                Supply::Expired(first) => Some(first),
                Supply::Corrupt(next) => {
                    lost += next.min(range.end).saturating_sub(offset);
                    first_lost = first_lost.or(Some(offset));
                    Some(next.min(range.end))
                }
                Supply::Unavailable => None,
            };
            let Some(next) = next.filter(|next| *next > offset) else {
                let text = format!("a replica has not reported whether it has an intact copy of offset {offset}");
                return Err(io::Error::new(io::ErrorKind::NotConnected, text));
            };
            offset = next;
        }
    }
    blocking(stream, move |stream| stream.discard_unreadable(defect)).await?;
    if let Some(offset) = first_lost {
        tracing::error!(stream = id.0, offset, messages = lost, "messages are corrupt on every replica and are lost");
        let loss =
            format!("At least {lost} messages of a stream are corrupt on every replica, from offset {offset} on");
        shards.integrity().record_loss(loss);
    }
    Ok(())
}

/// If the oldest files of a stream are missing from `offset` on, and no member retains that offset, returns the next offset that a
/// member may have.
async fn end_of_unrepairable_start(shards: &Shards, stream: &Arc<Stream>, offset: u64) -> io::Result<Option<u64>> {
    if !blocking(stream, move |stream| Ok(stream.has_lost_start(offset))).await? {
        return Ok(None);
    }
    let (id, peers) = (QueueId(stream.id()), shards.peers());
    if peers.is_single_node() {
        return Ok(Some(u64::MAX));
    }
    let Some(fetcher) = fetcher_of(shards, id) else { return Ok(None) };
    Ok(match fetcher.chunks(id, offset).await {
        Supply::Expired(next) | Supply::Corrupt(next) => Some(next),
        Supply::Chunks { .. } | Supply::Unavailable => None,
    })
}

/// A fetcher for the local replica that has this stream, at its applied index.
fn fetcher_of(shards: &Shards, id: QueueId) -> Option<Fetcher> {
    let (shard_id, index) = shards.table().shard_ids().find_map(|shard_id| {
        shards
            .with_replica(shard_id, |it| it.state().queues.logged_queue(id).map(|_| (shard_id, it.state().applied)))?
    })?;
    Some(Fetcher { context: Arc::clone(shards.context()), shard_id, index, preferred: None })
}

/// Records a defect that the request of another node has revealed. The task in `repair.rs` then retries the repair with a backoff,
/// which further requests for that offset do not reset.
pub(super) async fn record_defect(shards: &Shards, stream: &Arc<Stream>, offset: u64) {
    if let Ok(Some(defect)) = blocking(stream, move |stream| stream.find_defect(offset)).await {
        let (subject, path) = (Subject::Stream { id: stream.id(), offset }, stream.path_of(offset).unwrap_or_default());
        shards.integrity().found(subject, path, &describe_chunk(defect.offset, defect.is_unreadable));
    }
}

/// The detail of a finding in a stream.
pub(crate) fn describe_chunk(offset: u64, is_unreadable: bool) -> String {
    match is_unreadable {
        true => format!("the disk cannot read the chunk at offset {offset}: I/O error"),
        false => format!("the chunk at offset {offset} is corrupt or missing"),
    }
}

/// Returns the rest of the defect.
async fn patch_from_any_node(
    shards: &Shards,
    id: u64,
    stream: &Arc<Stream>,
    defect: Defect,
) -> io::Result<Option<Defect>> {
    let peers = shards.peers();
    let replicas = shard_of(shards, id).map_or_else(|| peers.participants(), |shard| possible_replicas(shards, shard));
    let sources: Vec<MemberId> = peers.connected().into_iter().filter(|member| replicas.contains(member)).collect();
    let fetcher = fetcher_of(shards, QueueId(id));
    for &member in &sources {
        let Some(chunks) = request_chunks(shards, member, id, defect.offset).await else { continue };
        match patch(shards, &sources, stream, defect, chunks).await? {
            Patched::Completely => return Ok(None),
            Patched::UpTo(rest) => return Ok(Some(rest)),
            Patched::Nothing => {}
        }
    }
    // A replica also responds with nothing while it replays its log, or cannot read its file. Only this request reports the reason.
    let is_lost = match fetcher {
        _ if replicas.iter().all(|member| *member == peers.me()) => true,
        None => false,
        Some(fetcher) => match fetcher.chunks(QueueId(id), defect.offset).await {
            Supply::Chunks { bytes, .. } => match patch(shards, &sources, stream, defect, bytes).await? {
                Patched::Completely => return Ok(None),
                Patched::UpTo(rest) => return Ok(Some(rest)),
                Patched::Nothing => true,
            },
            Supply::Corrupt(_) | Supply::Expired(_) => true,
            Supply::Unavailable => false,
        },
    };
    let kind = if is_lost { NO_INTACT_COPY } else { io::ErrorKind::NotConnected };
    Err(io::Error::new(kind, format!("no connected node has an intact copy of offset {}", defect.offset)))
}

async fn request_chunks(shards: &Shards, member: MemberId, id: u64, offset: u64) -> Option<Vec<u8>> {
    let request = [id, offset, epoch_of_stream(shards, id)].map(u64::to_le_bytes).concat();
    shards.peers().request_data(member, PeerRequest::StreamChunks(request.into()), FETCH_TIMEOUT).await
}

/// Writes fetched chunks. A segment with bad blocks is replaced for that, so `sources` must have all its unreadable chunks. A read
/// error can be transient, and can hide the last intact copy.
async fn patch(
    shards: &Shards,
    sources: &[MemberId],
    stream: &Arc<Stream>,
    defect: Defect,
    chunks: Vec<u8>,
) -> io::Result<Patched> {
    if defect.is_unreadable && offset_after_chunks(&chunks).is_some() {
        // One response can cover many ranges.
        let mut supplied = 0;
        for range in blocking(stream, move |stream| stream.unreadable_offsets(defect.offset)).await? {
            while supplied < range.end {
                supplied = end_of_supply(shards, sources, stream.id(), supplied.max(range.start)).await?;
            }
        }
    }
    blocking(stream, move |stream| stream.patch(defect, &chunks)).await
}

/// The offset up to which one of the `sources` has supplied intact chunks from `offset` on.
async fn end_of_supply(shards: &Shards, sources: &[MemberId], id: u64, offset: u64) -> io::Result<u64> {
    for &member in sources {
        let chunks = request_chunks(shards, member, id, offset).await.unwrap_or_default();
        if let Some(end) = offset_after_chunks(&chunks).filter(|end| *end > offset) {
            return Ok(end);
        }
    }
    let text = format!("no connected node has an intact copy of offset {offset}, which is unreadable in the same file");
    Err(io::Error::new(io::ErrorKind::NotConnected, text))
}

/// Answers the request of another node.
pub(crate) async fn serve_chunks(shards: &Shards, request: &[u8]) -> Bytes {
    let request = decode_request(request).filter(|(id, _, epoch)| *epoch == epoch_of_stream(shards, *id));
    let wanted = request.and_then(|(id, offset, _)| Some((shards.store().streams().find(id)?, offset)));
    let Some((stream, offset)) = wanted else { return Bytes::new() };
    let chunks = blocking(&stream, move |stream| stream.intact_chunks(offset)).await;
    chunks
        .inspect_err(|error| tracing::warn!(%error, "cannot read stream chunks for another node"))
        .unwrap_or_default()
        .into()
}

/// The stream, the offset and the epoch. Earlier releases send no epoch.
fn decode_request(request: &[u8]) -> Option<(u64, u64, u64)> {
    let mut numbers = request.as_chunks().0.iter().copied().map(u64::from_le_bytes);
    Some((numbers.next()?, numbers.next()?, numbers.next().unwrap_or(0)))
}

fn shard_of(shards: &Shards, stream: u64) -> Option<ShardId> {
    shards.directory().queue_record(QueueId(stream))?.location.shard()
}

fn epoch_of_stream(shards: &Shards, stream: u64) -> u64 {
    shard_of(shards, stream).and_then(|shard| replica_epoch(shards, shard)).unwrap_or(0)
}

/// Runs disk I/O on a background thread.
async fn blocking<T: Send + 'static>(
    stream: &Arc<Stream>,
    work: impl FnOnce(&Stream) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let stream = Arc::clone(stream);
    crate::context::blocking(move || work(&stream)).await
}
