//! Reads streams of which this node has no current replica.
//!
//! A consumer's whole state is its next offset, so any replica can answer its next read. The leader is asked first, because it has the
//! newest messages. The consumers at the end of a stream share one long poll.

pub(crate) mod protocol;
pub(crate) mod server;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use queue::QueueId;
use rustc_hash::FxHashMap;
use storage::varint;
use stream::Status;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use topology::{QueueRecord, ShardId};

use self::protocol::{
    ANSWERED, FetchedChunks, MAX_STREAMS, Request, StreamLookup, StreamRead, take_optional, take_status,
};
use crate::context::ShardContext;
use crate::context::outdated_replicas::POLL_INTERVAL;

/// The pause after no replica has answered.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The longest pause between two reads. A read that keeps failing, for example at a missing segment, must not load the replicas.
const MAX_READ_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// During a catch-up, a full read is followed by a pause of this many times its duration. Consumers then use about a tenth of a
/// saturated connection.
const CATCH_UP_PAUSE_FACTOR: u32 = 12;
/// How long a listing waits for the status of remote streams.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Asks each replica once, until `decode` accepts a response. This node counts, because its replica can open at any time.
async fn ask_replicas<T>(
    context: &ShardContext,
    shard: ShardId,
    request: Request,
    decode: impl Fn(&[u8]) -> Option<T>,
) -> Option<T> {
    let (encoded, decode) = (request.encode(shard), |bytes: &[u8]| decode(bytes.strip_prefix(&[ANSWERED])?));
    if let Some(answer) = server::respond(context, shard, request).await.and_then(|bytes| decode(&bytes)) {
        return Some(answer);
    }
    for replica in context.connected_replicas(shard) {
        if let Some(answer) = super::request(context, replica, Bytes::clone(&encoded)).await.and_then(|it| decode(&it))
        {
            return Some(answer);
        }
    }
    None
}

/// The status of the streams among these queues, wherever they are stored. A stream is missing if no replica responds in time.
pub async fn stream_statuses(context: &Arc<ShardContext>, records: &[Arc<QueueRecord>]) -> FxHashMap<QueueId, Status> {
    let mut by_shard: BTreeMap<ShardId, Vec<QueueId>> = BTreeMap::new();
    for record in records.iter().filter(|record| record.id.is_stream()) {
        record.location.shard().into_iter().for_each(|shard| by_shard.entry(shard).or_default().push(record.id));
    }
    let (mut statuses, mut requests) = (FxHashMap::default(), JoinSet::new());
    for (shard, streams) in by_shard {
        if context.reads_locally(shard) {
            statuses.extend(streams.into_iter().filter_map(|id| Some((id, context.stream_status(id)?))));
            continue;
        }
        for streams in streams.chunks(MAX_STREAMS).map(<[QueueId]>::to_vec) {
            let context = Arc::clone(context);
            requests.spawn(timeout(STATUS_TIMEOUT, async move {
                let decode = |mut input: &[u8]| -> Option<Vec<_>> {
                    streams.iter().map(|id| Some((*id, take_status(&mut input)?))).collect()
                };
                ask_replicas(&context, shard, Request::Status(streams.clone()), decode).await
            }));
        }
    }
    statuses.extend(requests.join_all().await.into_iter().flatten().flatten().flatten());
    statuses
}

/// [`stream_statuses`] for one stream.
pub async fn status_of_stream(context: &Arc<ShardContext>, record: &Arc<QueueRecord>) -> Option<Status> {
    stream_statuses(context, std::slice::from_ref(record)).await.remove(&record.id)
}

/// Asks a stream's leader for a number. It waits for an election, so the caller needs a timeout. The outer `None` means that the
/// stream was deleted.
pub async fn look_up_in_stream(
    context: &ShardContext,
    record: &QueueRecord,
    lookup: StreamLookup,
) -> Option<Option<u64>> {
    let (shard, request) = (record.location.shard()?, Request::Lookup(record.id, lookup));
    while context.directory().vhost_of(record.id).is_some() {
        if let Some(number) = ask_replicas(context, shard, request.clone(), |mut input| take_optional(&mut input)).await
        {
            return Some(number);
        }
        sleep(RETRY_INTERVAL).await;
    }
    None
}

/// Reads about 256 KiB of a stream. It tries until a replica responds. The two permits limit the memory of the connection's and the
/// node's reads. Neither is held between attempts.
pub async fn fetch_stream_chunks<'a>(
    context: &'a Arc<ShardContext>,
    shard: ShardId,
    read: StreamRead,
    connection_permits: &'a Semaphore,
) -> (FetchedChunks, impl Send + use<'a>, impl Send + use<'a>) {
    let (stream, offset, request) = (read.stream, read.offset, Request::Read(read));
    // A replica that is behind would make the consumer read again at once.
    let known_end = context.remote_streams.ends.lock().get(&stream).map_or(0, |end| *end.borrow());
    let decode = |input: &[u8]| FetchedChunks::decode(input).filter(|read| read.end > offset || known_end <= offset);
    let mut retry_interval = RETRY_INTERVAL;
    loop {
        let connection_permit = connection_permits.acquire().await;
        // A read does not wait for the outage permit, because it would block the connection's reads of other shards.
        let is_unavailable = context.outages().contains(context.table().durable_slot(shard));
        if let Ok(_outage_permit) =
            is_unavailable.then(|| context.remote_streams.outage_permit.try_acquire()).transpose()
        {
            let leader_permit = context.remote_streams.permits_of(context.groups().leader(shard)).acquire_owned().await;
            let node_permit = context.remote_streams.read_permits.acquire().await;
            let started = Instant::now();
            if let Some(read) = ask_replicas(context, shard, request.clone(), decode).await {
                if context.has_outdated_replicas() {
                    let (context, end) =
                        (Arc::clone(context), Instant::now() + pause_for_catch_up(&read, started.elapsed()));
                    tokio::spawn(async move {
                        while Instant::now() < end && context.has_outdated_replicas() {
                            sleep_until(end.min(Instant::now() + POLL_INTERVAL)).await;
                        }
                        drop(leader_permit);
                    });
                }
                return (read, connection_permit, node_permit);
            }
        }
        drop(connection_permit);
        sleep(retry_interval).await;
        retry_interval = (retry_interval + RETRY_INTERVAL).min(MAX_READ_RETRY_INTERVAL);
    }
}

/// How long a read keeps its permit while this node catches up. Each consumer fetches its own copy, so a few of them could otherwise
/// slow the catch-up below the publish rate, and it would never end. The pause has no upper limit, because a chunk can be large.
fn pause_for_catch_up(read: &FetchedChunks, duration: Duration) -> Duration {
    let bytes: usize = read.chunks.iter().map(|(_, data)| data.len()).sum();
    let share_of_full_read = (bytes as f64 / server::READ_BYTES as f64).min(1.0);
    (duration * CATCH_UP_PAUSE_FACTOR).mul_f64(share_of_full_read)
}

/// Waits until a stream has a message with this offset.
pub async fn await_stream_offset(context: &Arc<ShardContext>, shard: ShardId, stream: QueueId, offset: u64) {
    let start_polling = || {
        let end = watch::Sender::new(offset);
        tokio::spawn(poll_stream_end(Arc::clone(context), shard, stream, offset, end.clone()));
        end
    };
    let mut end = context.remote_streams.ends.lock().entry(stream).or_insert_with(start_polling).subscribe();
    let _ = end.wait_for(|end| *end > offset).await;
}

/// Runs for as long as consumers wait for the stream.
async fn poll_stream_end(
    context: Arc<ShardContext>,
    shard: ShardId,
    stream: QueueId,
    mut offset: u64,
    end: watch::Sender<u64>,
) {
    loop {
        let request = Request::Wait { stream, offset };
        let reported = ask_replicas(&context, shard, request, |mut input| varint::take(&mut input)).await;
        reported.into_iter().for_each(|reported| _ = end.send_replace(reported));
        if reported.is_none() {
            sleep(RETRY_INTERVAL).await;
        }
        offset = reported.unwrap_or(offset);
        let mut ends = context.remote_streams.ends.lock();
        if end.receiver_count() == 0 {
            ends.remove(&stream);
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_after_a_slow_read_keeps_its_proportion() {
        let read = FetchedChunks { chunks: vec![(0, vec![0; 4 << 20].into())], next_offset: 1, end: 2 };
        let duration = Duration::from_secs(8);
        assert!(pause_for_catch_up(&read, duration) >= duration * 9);
    }
}
