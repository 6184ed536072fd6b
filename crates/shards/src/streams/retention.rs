//! Streams, as the broker has them: which record means which log, and how its messages come from AMQP and go to it.
//!
//! A stream is a queue like others in the topology, and its shard's [`queue::Machine`] knows its consumers, so that listings, exclusive use and deletion are as with all
//! queues. Its messages are no affair of that machine: replicas append them to files (`crates/shards/src/stream_appends.rs`), and consumers read these by themselves, each on
//! its own node (`crates/connection/src/stream_consumer.rs`). [`StreamClient`] publishes without AMQP.

use std::sync::Arc;
use std::time::Duration;

use amqp::{AMQPValue, Exception, FieldTable, MethodId, ReplyCode};
use metadata::Vhost;
use queue::QueueId;
use runtime::{background, clock};
use stream::{Settings, Status, Stream};
use topology::{QueueKind, QueueRecord, StreamSettings};

use crate::lease_check::LeaseCheck;
use crate::shards::Shards;

/// How often it is looked whether the oldest messages of streams are to go, if no segment becomes full before.
const RETENTION_INTERVAL: Duration = Duration::from_secs(1);

/// How a stream is kept that has this record.
fn settings_of(record: &QueueRecord) -> Settings {
    let StreamSettings { max_age_ms, segment_bytes, filter_bytes } = record.settings.stream;
    let default = Settings::default();
    Settings {
        segment_bytes: segment_bytes.unwrap_or(default.segment_bytes),
        max_bytes: record.settings.limits.max_length_bytes,
        max_age_ms,
        filter_bytes: filter_bytes.unwrap_or(default.filter_bytes),
    }
}

impl Shards {
    /// The log of a stream on this node.
    #[must_use]
    pub fn stream(&self, record: &QueueRecord) -> Arc<Stream> {
        debug_assert!(record.kind == QueueKind::Stream, "the queue is a stream");
        self.store().streams().of(record.id.0)
    }

    /// Whether there may be a new queue with these arguments: a stream only where all nodes know what that is. Where there is one already, they did.
    ///
    /// # Errors
    /// 406, with the name of a node that has to be upgraded first.
    pub(crate) fn check_new_stream(&self, name: &str, arguments: &FieldTable) -> Result<(), Exception> {
        let kind = arguments.inner().get("x-queue-type");
        let is_stream =
            matches!(kind, Some(AMQPValue::LongString(kind)) if kind.as_bytes() == QueueKind::Stream.name().as_bytes());
        let Some(node) = is_stream.then(|| self.cluster().member_below(inboxes::FeatureLevel::STREAMS)).flatten()
        else {
            return Ok(());
        };
        let has_stream = |vhost: &Arc<Vhost>| vhost.read().queues().any(|record| record.kind == QueueKind::Stream);
        if self.directory().vhosts().iter().any(has_stream) {
            return Ok(());
        }
        let text = format!(
            "cannot declare stream '{name}': node {node} runs a release without stream support, or has not \
                 connected yet"
        );
        Err(Exception::new(ReplyCode::PreconditionFailed, text, MethodId::QUEUE_DECLARE))
    }

    /// A queue is there, or is to be kept in another way. If it is a stream, that begins now.
    pub fn configure_stream(&self, record: &QueueRecord) {
        if record.kind == QueueKind::Stream {
            self.stream(record).configure(settings_of(record));
        }
    }

    /// The numbers of a stream.
    pub fn stream_status(&self, queue: QueueId) -> Option<Status> {
        self.store().streams().find(queue.0).map(|stream| stream.status())
    }
}

/// Lets go of what streams need not keep any more, and writes what waited for the disk. Runs for as long as the node does.
pub async fn keep_streams(shards: Arc<Shards>) {
    let store = shards.store();
    let mut lease = LeaseCheck::default();
    loop {
        _ = tokio::time::timeout(RETENTION_INTERVAL, shards.retention_is_due.notified()).await;
        let is_bounded = |stream: &Arc<Stream>| {
            let Settings { max_bytes, max_age_ms, .. } = stream.settings();
            max_bytes.is_some() || max_age_ms.is_some()
        };
        let mut bounded: Vec<_> = store.streams().all().into_iter().filter(is_bounded).collect();
        // Not even a full disk justifies deleting messages under a limit that may have been raised.
        if !bounded.is_empty() && !knows_policies(&shards, &mut lease).await {
            bounded.clear();
        }
        if bounded.is_empty() && !store.streams().has_unwritten() {
            continue;
        }
        let (done, finished) = tokio::sync::oneshot::channel();
        let shards = Arc::clone(&shards);
        background::run(move || {
            for stream in bounded {
                match stream.retain(clock::now_ms()) {
                    Ok(0) => {}
                    Ok(segments) => tracing::debug!(?stream, segments, "stream retention deleted the oldest segments"),
                    Err(error) => {
                        tracing::warn!(?stream, %error, "cannot apply stream retention: the age of the messages is unreadable")
                    }
                }
            }
            write_unwritten(&shards);
            let _ = done.send(());
        });
        // Gone with the runtime, if the node stops.
        let _ = finished.await;
    }
}

/// Whether the retention limits that this node knows are current.
async fn knows_policies(shards: &Shards, lease: &mut LeaseCheck) -> bool {
    shards.directory().knows_metadata()
        && tokio::time::timeout(RETENTION_INTERVAL, lease.wait(shards.cluster())).await.is_ok()
}

fn write_unwritten(shards: &Shards) {
    let streams = shards.store().streams();
    if !streams.has_unwritten() {
        return;
    }
    if let Err(error) = streams.all().iter().try_for_each(|stream| stream.write_unwritten()) {
        shards.failure().give_up(&format!("cannot write stream messages to disk: {error}"));
    } else if !streams.has_unwritten() {
        tracing::info!("streams accept messages again");
        shards.wake_replicas();
    }
}
