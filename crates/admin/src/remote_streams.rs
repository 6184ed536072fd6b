//! Administrative reads of a stream of which this node has no replica. A replica runs the read and returns its result.

use std::sync::Arc;
use std::time::Duration;

use queue::QueueId;
use replication::PeerRequest;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use stream::Status;
use topology::QueueRecord;

use crate::browse::page_to_json;
use crate::message_filter::MessageFilter;
use crate::request::Request;
use crate::{Admin, AdminError, Browse, Stretch};

/// How long a replica may take to start its response. It exceeds the time limit of a page.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A read of a stream. The response is `null` if the node has no current replica, or cannot read it.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum StreamQuery {
    Browse { from: u64, count: usize, payload_bytes: usize, filter: Value },
    Export(Stretch),
    Tracking,
    FirstTimestamp,
}

fn no_replica(record: &QueueRecord) -> AdminError {
    AdminError::Unavailable(format!(
        "no replica of stream '{}' responds; check which nodes are running with 'rabbitmqctl cluster_status'",
        record.name
    ))
}

impl Admin {
    /// The size and offsets of a stream, wherever it is stored.
    pub(crate) async fn stream_status(&self, record: &Arc<QueueRecord>) -> Result<Status, AdminError> {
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
        for replica in replicas.unwrap_or_default() {
            let response = self.node.peers().request_data(replica, request.clone(), RESPONSE_TIMEOUT).await;
            let response = response.and_then(|bytes| serde_json::from_slice::<Value>(&bytes).ok());
            if let Some(result) = response.filter(|it| !it.is_null()).and_then(&decode) {
                return Ok(result);
            }
        }
        Err(no_replica(record))
    }

    pub(crate) async fn answer_stream_query(&self, stream: u64, query: StreamQuery) -> Option<Value> {
        let is_local = |record: &QueueRecord| record.id.is_stream() && !self.node.shards().is_remote_stream(record);
        let record = self.node.directory().queue_record(QueueId(stream)).filter(|record| is_local(record))?;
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
            StreamQuery::Tracking => self.local_tracking(&record),
            StreamQuery::FirstTimestamp => self.local_first_timestamp_ms(&record).await.ok()?.into(),
        };
        // A replica that has closed meanwhile has no data.
        is_local(&record).then_some(response)
    }
}
