//! Answers the requests of other nodes from this node's current data.
//!
//! Nothing is copied or pinned for a requester. A request that races with compaction gets an empty response and is repeated.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cluster::MemberId;
use durable::shared_copy::Origin;
use durable::stored::{self, ReadMessages, Span, Stored};
use queue::QueueId;
use replication::PeerRequest;
use runtime::abort_on_panic;
use stream::Supply;
use tokio::sync::Semaphore;
use topology::ShardId;

use super::stream_repair::{record_defect, serve_chunks};
use crate::context::blocking;
use crate::fetch::protocol::{Data, Request, Response, Wanted};
use crate::fetch::{replica_epoch, streams};
use crate::replica_snapshot;
use crate::shards::Shards;

/// A response has about this many bytes of messages, so that other traffic between the nodes is not delayed.
const RESPONSE_BYTES: u64 = 1 << 20;
/// The requests with data that are served at the same time. It bounds the memory of their responses.
const MAX_CONCURRENT_REQUESTS: usize = 32;
/// The same for one node; it exceeds what a node has in flight. A node on a slow link repeats its requests after a timeout, and must not
/// take all permits. Its further requests get an empty response.
const MAX_REQUESTS_PER_NODE: usize = 14;
/// How long after its start a repaired node keeps the others from giving up corrupt messages. Its catch-up can itself depend on that
/// decision, if the corruption keeps the leader from making a snapshot.
const KEPT_FILES_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs for as long as the node does. `is_repaired` is set if a repair has preceded its start.
pub(crate) async fn serve(shards: Arc<Shards>, is_repaired: bool) {
    let kept_until = is_repaired.then(|| shards.peers().now() + KEPT_FILES_TIMEOUT);
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS));
    let mut node_permits: BTreeMap<MemberId, Arc<Semaphore>> = BTreeMap::new();
    while let Some(incoming) = shards.peers().next_data_request().await {
        let of_consumer = match &incoming.request {
            PeerRequest::Fetch(body) => streams::protocol::Request::decode(body),
            _ => None,
        };
        let permit = match &of_consumer {
            Some((_, request)) if !request.is_read() => None,
            _ => {
                node_permits.retain(|_, permits| permits.available_permits() < MAX_REQUESTS_PER_NODE);
                let of_node =
                    node_permits.entry(incoming.from).or_insert_with(|| Semaphore::new(MAX_REQUESTS_PER_NODE).into());
                let Ok(of_node) = Arc::clone(of_node).try_acquire_owned() else {
                    shards.peers().respond(&incoming, Bytes::new()).await;
                    continue;
                };
                Some((of_node, Arc::clone(&permits).acquire_owned().await))
            }
        };
        let shards = Arc::clone(&shards);
        abort_on_panic::spawn(async move {
            let response = match (of_consumer, &incoming.request) {
                (Some((shard, request)), _) => {
                    streams::server::respond(&shards, shard, request).await.unwrap_or_default().into()
                }
                (None, PeerRequest::StreamChunks(body)) => serve_chunks(&shards, body).await,
                (None, fetch) => respond(&shards, fetch.body(), kept_until)
                    .await
                    .map_or_else(Bytes::new, |response| response.encode()),
            };
            shards.peers().respond(&incoming, response).await;
            drop(permit);
        });
    }
}

async fn respond(shards: &Shards, request: &[u8], kept_until: Option<Duration>) -> Option<Response> {
    let Request { shard_id, index, wanted, epoch } = Request::decode(request)?;
    let loss_record = || Data::HasLossRecord(shards.integrity().last_loss().is_some());
    if wanted == Wanted::LossRecord {
        return Some(Response { is_current: true, data: loss_record() });
    }
    if wanted == Wanted::KeptFiles {
        kept_until.filter(|until| shards.peers().now() < *until)?;
        return has_kept_files(shards, shard_id)
            .await
            .then_some(Response { is_current: false, data: Data::HasKeptFiles });
    }
    // The replacement of a failed disk has nothing to supply. A requester that waited for it could keep the shard from adding it.
    let is_empty = shards.groups().status(shard_id)?.configuration.is_empty();
    replica_epoch(shards, shard_id).filter(|own| is_empty || *own == epoch)?;
    let state = shards.with_replica(shard_id, |replica| {
        let (state, transfers) = (replica.state(), replica.transfers());
        (state.applied >= index && !transfers.has_deleted_live_data(state), transfers.is_catching_up())
    });
    // A replica that is behind, but follows the log, may have the data in entries that it has not applied yet.
    let (is_current, _) = state.filter(|(is_current, is_catching_up)| *is_current || *is_catching_up || is_empty)?;
    let data = match wanted {
        Wanted::Messages(spans) => read_messages(shards, shard_id, &spans).await?,
        Wanted::LossRecord => loss_record(),
        Wanted::KeptFiles => return None,
        Wanted::Identities(spans) => identify(shards, shard_id, &spans).await?,
        Wanted::Chunks { stream, offset } => Data::Chunks(read_chunks(shards, shard_id, stream, offset).await?),
    };
    Some(Response { is_current, data })
}

/// Whether an empty replica has segments or stream chunks that its catch-up can reuse.
async fn has_kept_files(shards: &Shards, shard_id: ShardId) -> bool {
    let (group, store) = (durable::shard_group(shard_id), Arc::clone(shards.store()));
    let has_files =
        move || !store.segments().uncounted(group).is_empty() || replica_snapshot::has_staged_streams(&store, shard_id);
    !shards.groups().has_entries(group) && blocking(has_files).await
}

async fn read_messages(shards: &Shards, shard_id: ShardId, spans: &[Span]) -> Option<Data> {
    let locate = |spans: &[Span], max_bytes| {
        shards.with_replica(shard_id, |it| {
            (stored::locate(&it.state().queues, spans, max_bytes), it.state().reader.clone())
        })
    };
    let ((located, rest), reader) = locate(spans, RESPONSE_BYTES)?;
    let ReadMessages { mut messages, unreadable, read_errors } =
        blocking(move || reader.read_stored(&located)).await.ok()?;
    if let Some(first) = unreadable.first().filter(|_| shards.integrity().may_be_transient(&read_errors)) {
        // The requester drops a message that all replicas report as unreadable, but a read error can be transient.
        // The response therefore ends before that message, and the requester asks another replica for it.
        messages.retain(|message| Span::of(message) < *first);
        let rest = Some((first.queue, first.first));
        return (!messages.is_empty()).then_some(Data::Messages { rest, unreadable: Vec::new(), messages });
    }
    if !unreadable.is_empty() {
        shards.wake_replicas();
        // Messages that were removed during the read are not corrupt.
        let ((located, _), _) = locate(&unreadable, u64::MAX)?;
        if Stored::count(&located) != Span::count(&unreadable) {
            return None;
        }
    }
    Some(Data::Messages { rest, unreadable, messages })
}

async fn identify(shards: &Shards, shard_id: ShardId, spans: &[Span]) -> Option<Data> {
    let ((located, rest), reader) = shards.with_replica(shard_id, |it| {
        (stored::locate_to_identify(&it.state().queues, spans), it.state().reader.clone())
    })?;
    let identities = blocking(move || reader.identify(&located)).await;
    let origin = Origin { member: shards.peers().me().raw(), incarnation: shards.peers().incarnation() };
    Some(Data::Identities { rest, origin, identities })
}

async fn read_chunks(shards: &Shards, shard_id: ShardId, id: QueueId, offset: u64) -> Option<Supply> {
    if !shards.with_replica(shard_id, |replica| replica.state().queues.logged_queue(id).is_some())? {
        // The stream was deleted, and none of its offsets is needed.
        return Some(Supply::Expired(u64::MAX));
    }
    let Some(stream) = shards.store().streams().find(id.0) else { return Some(Supply::Unavailable) };
    let is_loss_accepted = stream.path_of(offset).is_some_and(|path| shards.integrity().is_loss_accepted(&path));
    let source = Arc::clone(&stream);
    let supply = blocking(move || source.supply_or_report_loss(offset, is_loss_accepted)).await;
    if matches!(supply, Ok(Supply::Corrupt(_)) | Err(_)) {
        record_defect(shards, &stream, offset).await;
    }
    supply.inspect_err(|error| tracing::debug!(%error, "cannot read stream chunks for another node")).ok()
}
