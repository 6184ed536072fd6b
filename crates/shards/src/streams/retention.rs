//! The task that applies stream retention.

use std::sync::Arc;
use std::time::Duration;

use runtime::clock;
use stream::{Settings, Stream};

use crate::context::{ShardContext, blocking};
use crate::lease_check::LeaseCheck;

/// How often retention is applied. A new segment also triggers it.
const RETENTION_INTERVAL: Duration = Duration::from_secs(1);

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
        let mut bounded: Vec<_> = streams.into_iter().filter(is_bounded).collect();
        // Not even a full disk justifies deleting messages under a limit that may have been raised.
        let as_of_ms = if bounded.is_empty() { None } else { policies_as_of_ms(&context, &mut lease).await };
        // An expired lease does not cover the later publishes that may have exceeded a size limit.
        if as_of_ms.is_some() && !context.metadata().is_up_to_date() {
            bounded.retain(|stream| stream.settings().max_bytes.is_none());
        }
        let context = Arc::clone(&context);
        blocking(move || {
            for stream in bounded {
                let Some(as_of_ms) = as_of_ms else { break };
                match stream.retain(as_of_ms) {
                    Ok(0) => {}
                    Ok(segments) => tracing::debug!(?stream, segments, "stream retention deleted the oldest segments"),
                    Err(error) => {
                        tracing::warn!(?stream, %error, "cannot apply stream retention: the age of the messages is unreadable")
                    }
                }
            }
            if let Err(error) = context.store().streams().close_excess_files() {
                context.failure().give_up(&format!("cannot write stream messages to disk: {error}"));
                return;
            }
            write_unwritten(&context);
        })
        .await;
    }
}

/// The cluster time as of which this node's retention limits are known to be current.
async fn policies_as_of_ms(context: &ShardContext, lease: &mut LeaseCheck<u64>) -> Option<u64> {
    if !context.directory().knows_metadata() {
        return None;
    }
    tokio::time::timeout(RETENTION_INTERVAL, lease.wait(context.metadata(), clock::now_ms())).await.ok()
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
