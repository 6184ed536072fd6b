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
        if !bounded.is_empty() && !knows_policies(&context, &mut lease).await {
            bounded.clear();
        }
        let context = Arc::clone(&context);
        blocking(move || {
            for stream in bounded {
                match stream.retain(clock::now_ms()) {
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

/// Whether the retention limits that this node knows are current.
async fn knows_policies(context: &ShardContext, lease: &mut LeaseCheck) -> bool {
    context.directory().knows_metadata()
        && tokio::time::timeout(RETENTION_INTERVAL, lease.wait(context.metadata())).await.is_ok()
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
