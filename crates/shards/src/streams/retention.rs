//! The task that applies stream retention.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use runtime::clock;
use stream::{Settings, Stream};

use crate::context::{ShardContext, blocking};
use crate::lease_check::LeaseCheck;

/// How often retention is applied. A new segment also triggers it.
const RETENTION_INTERVAL: Duration = Duration::from_secs(1);
/// How long an idle reader may keep a deleted segment open. It exceeds the usual pauses of a consumer that still makes progress.
const READER_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster time, and where the streams with limits ended at that time.
#[derive(Debug, Default)]
struct Position {
    time_ms: u64,
    end_offsets: BTreeMap<u64, u64>,
}

/// Deletes expired segments, closes excess files, and writes the chunks that had to wait. Runs for as long as the node does.
pub async fn keep_streams(context: Arc<ShardContext>) {
    let store = context.store();
    let mut lease = LeaseCheck::default();
    loop {
        _ = tokio::time::timeout(RETENTION_INTERVAL, context.retention_is_due.notified()).await;
        let is_bounded = |stream: &Arc<Stream>| {
            let Settings { max_bytes, max_age_ms, .. } = stream.settings();
            max_bytes.is_some() || max_age_ms.is_some()
        };
        let streams = store.streams().all();
        if streams.is_empty() {
            continue;
        }
        let bounded: Vec<_> = streams.into_iter().filter(is_bounded).collect();
        // Not even a full disk justifies deleting messages under a limit that may have been raised.
        let as_of = if bounded.is_empty() { None } else { policies_as_of(&context, &mut lease, &bounded).await };
        let has_valid_lease = context.metadata().is_up_to_date();
        let context = Arc::clone(&context);
        blocking(move || {
            for stream in bounded {
                let Some(as_of) = &as_of else { break };
                // An expired lease does not cover the publishes that followed its request.
                let end_offset =
                    if has_valid_lease { u64::MAX } else { as_of.end_offsets.get(&stream.id()).copied().unwrap_or(0) };
                match stream.retain_as_of(as_of.time_ms, end_offset) {
                    Ok(0) => {}
                    Ok(segments) => tracing::debug!(?stream, segments, "stream retention deleted the oldest segments"),
                    Err(error) => {
                        tracing::warn!(?stream, %error, "cannot apply stream retention: the age of the messages is unreadable")
                    }
                }
            }
            // A full disk blocks all publishers, so active readers lose their deleted segments too.
            let idle_timeout = if context.body_cache().is_disk_short() { Duration::ZERO } else { READER_IDLE_TIMEOUT };
            context.store().streams().close_deleted_segments(Instant::now(), idle_timeout);
            if let Err(error) = context.store().streams().close_excess_files() {
                context.failure().give_up(&format!("cannot write stream messages to disk: {error}"));
                return;
            }
            write_unwritten(&context);
        })
        .await;
    }
}

/// The position as of which this node's retention limits are known to be current.
async fn policies_as_of(
    context: &ShardContext,
    lease: &mut LeaseCheck<Arc<Position>>,
    streams: &[Arc<Stream>],
) -> Option<Arc<Position>> {
    if !context.directory().knows_metadata() {
        return None;
    }
    let end_offsets = streams.iter().map(|stream| (stream.id(), stream.status().next_offset)).collect();
    let now = Arc::new(Position { time_ms: clock::now_ms(), end_offsets });
    tokio::time::timeout(RETENTION_INTERVAL, lease.wait(context.metadata(), now)).await.ok()
}

fn write_unwritten(context: &ShardContext) {
    let streams = context.store().streams();
    if !streams.has_unwritten() {
        return;
    }
    if let Err(error) = streams.all().iter().try_for_each(|stream| stream.write_unwritten()) {
        context.failure().give_up(&format!("cannot write stream messages to disk: {error}"));
    } else if !streams.has_unwritten() {
        tracing::info!("streams accept messages again");
        context.wake_replicas();
    }
}
