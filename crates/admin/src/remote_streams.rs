//! Administrative reads of a stream. A result reflects everything that was confirmed before the request.
//!
//! A node that does not lead the stream's shard sends the read to the leader, and then to the other replicas. Its own replica comes last.
//! The leader reads its own replica first, and asks the others if that read fails, for example because its disk is full.
//! Every replica passes a read barrier before it reads. A leader with a lease usually needs no log entry for that.
//!
//! An export on a follower first asks only for the offsets of its range, and reads its own replica if that has them (`stream_pages.rs`).

use std::sync::Arc;
use std::time::Duration;

use inboxes::FeatureLevel;
use queue::QueueId;
use replication::PeerRequest;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use stream::Status;
use topology::QueueRecord;

use crate::backups::has_majority;
use crate::browse::page_to_json;
use crate::message_filter::MessageFilter;
use crate::request::Request;
use crate::{Admin, AdminError, Browse, Stretch};

/// How long a replica may take to start its response. It exceeds the time limits of a read barrier and a page together.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a replica waits for its read barrier when another node asks. That node can then ask the next replica.
const REMOTE_BARRIER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long this node's replica waits for its read barrier. No other replica is left to ask, so the time includes an election.
const LOCAL_BARRIER_TIMEOUT: Duration = Duration::from_secs(10);

/// A read of a stream. The response is `null` if the node has no current replica, or cannot read it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum StreamQuery {
    Browse { from: u64, count: usize, payload_bytes: usize, filter: Value },
    Export(Stretch),
    Tracking,
    FirstTimestamp,
    Offsets,
}

fn no_replica(record: &QueueRecord) -> AdminError {
    AdminError::Unavailable(format!(
        "no replica of stream '{}' responds; check which nodes are running with 'rabbitmqctl cluster_status'",
        record.name
    ))
}

fn outdated_replica(record: &QueueRecord) -> AdminError {
    AdminError::Unavailable(format!(
        "cannot read the current state of stream '{}': this node is catching up or cannot reach a majority of the replicas; \
         'export_stream --local' exports this node's replica, which can be incomplete",
        record.name
    ))
}

impl Admin {
    /// Reads a stream from a replica that has everything that was confirmed before the call. `local_read` is `query` on this node's
    /// replica. It must not read before it is polled.
    pub(crate) async fn read_current<T>(
        &self,
        record: &QueueRecord,
        query: StreamQuery,
        decode: impl Fn(Value) -> Option<T>,
        local_read: impl Future<Output = Result<T, AdminError>>,
    ) -> Result<T, AdminError> {
        let has_replica = || !self.node.shards().is_remote_stream(record);
        let leader = record.location.shard().and_then(|shard| self.node.groups().leader(shard));
        let is_leader = leader == Some(self.node.peers().me());
        if !is_leader {
            let response = self.ask_replica(record, query.clone(), &decode).await;
            if response.is_ok() || !has_replica() {
                return response;
            }
        }
        if !self.pass_read_barrier(record, LOCAL_BARRIER_TIMEOUT).await {
            return Err(outdated_replica(record));
        }
        let result = match local_read.await {
            Err(error) if is_leader => return self.ask_replica(record, query, decode).await.map_err(|_| error),
            result => result?,
        };
        // A replica that has closed meanwhile has no data.
        has_replica().then_some(result).ok_or_else(|| no_replica(record))
    }

    /// Waits until this node's replica of a stream has applied everything that was confirmed before the call. Returns `false` on timeout.
    async fn pass_read_barrier(&self, record: &QueueRecord, timeout: Duration) -> bool {
        let shards = self.node.shards();
        let Some(shard) = record.location.shard().filter(|shard| !shards.is_current_leader(*shard)) else {
            return true;
        };
        let shard_ids = [shard];
        let barrier = shards.read_barrier(&shard_ids, || self.node.connections().new_id());
        tokio::time::timeout(timeout, barrier).await.unwrap_or(false)
    }

    /// The size and offsets of a stream, wherever it is stored. They are current if its shard has a majority.
    pub(crate) async fn stream_status(&self, record: &Arc<QueueRecord>) -> Result<Status, AdminError> {
        let is_local = || !self.node.shards().is_remote_stream(record);
        let needs_barrier = is_local() && record.location.shard().is_some_and(|it| has_majority(&self.node, it));
        if needs_barrier && !self.pass_read_barrier(record, LOCAL_BARRIER_TIMEOUT).await && is_local() {
            return Err(outdated_replica(record));
        }
        shards::status_of_stream(self.node.shards().context(), record).await.ok_or_else(|| no_replica(record))
    }

    /// Asks the replicas of a stream, the leader first, until `decode` accepts a response.
    pub(crate) async fn ask_replica<T>(
        &self,
        record: &QueueRecord,
        query: StreamQuery,
        decode: impl Fn(Value) -> Option<T>,
    ) -> Result<T, AdminError> {
        let request = PeerRequest::Admin(Request::ReadStream { stream: record.id.0, query }.encode());
        let replicas = record.location.shard().map(|shard| self.node.shards().connected_replicas(shard));
        let mut replicas = replicas.unwrap_or_default();
        // Earlier releases do not know the request.
        replicas.retain(|replica| self.node.peers().peer_supports(*replica, FeatureLevel::PARTIAL_REPLICATION));
        for replica in replicas {
            let response = self.node.peers().request_data(replica, request.clone(), RESPONSE_TIMEOUT).await;
            let response = response.and_then(|bytes| serde_json::from_slice::<Value>(&bytes).ok());
            if let Some(result) = response.filter(|it| !it.is_null()).and_then(&decode) {
                return Ok(result);
            }
        }
        Err(no_replica(record))
    }

    /// The record of a stream that has a replica on this node.
    fn local_stream_record(&self, stream: u64) -> Option<Arc<QueueRecord>> {
        let record = self.node.directory().queue_record(QueueId(stream));
        record.filter(|record| record.id.is_stream() && !self.node.shards().is_remote_stream(record))
    }

    /// Waits until this node's replica is current enough for [`Self::answer_stream_query`]. Returns `false` if it cannot answer.
    pub(crate) async fn prepare_stream_query(&self, stream: u64, query: &StreamQuery) -> bool {
        let Some(record) = self.local_stream_record(stream) else { return false };
        // The first timestamp is a statistic, which is also shown without a majority.
        *query == StreamQuery::FirstTimestamp || self.pass_read_barrier(&record, REMOTE_BARRIER_TIMEOUT).await
    }

    pub(crate) async fn answer_stream_query(&self, stream: u64, query: StreamQuery) -> Option<Value> {
        let record = self.local_stream_record(stream)?;
        let response = match query {
            StreamQuery::Browse { from, count, payload_bytes, filter } => {
                let filter = MessageFilter::read(filter.as_object()?).ok()?;
                page_to_json(
                    &self.browse_local_stream(&record, &Browse { from, count, payload_bytes, filter }).await.ok()?,
                )
            }
            StreamQuery::Export(stretch) => {
                serde_json::to_value(self.local_stream_page(&record, stretch).await.ok()?).ok()?
            }
            StreamQuery::Offsets => json!(self.local_stream_offsets(&record)),
            StreamQuery::Tracking => self.local_tracking(&record),
            StreamQuery::FirstTimestamp => self.local_first_timestamp_ms(&record).await.ok()?.into(),
        };
        // A replica that has closed meanwhile has no data.
        self.local_stream_record(stream).map(|_| response)
    }
}
