//! Saves the messages of a replica before the node deletes it, if `recover_shard` has fenced it or its shard has another history.
//!
//! The replica can have confirmed messages that the shard now lacks. Sequence numbers do not identify them, because the shard
//! reuses those. The files therefore hold all messages of the replica.

use std::collections::BTreeMap;
use std::sync::Arc;

use durable::{CapturedQueue, shard_group};
use queue::QueueId;
use storage::{Index, StorageError};
use topology::ShardId;

use crate::context::{ShardContext, blocking};
use crate::discarded::queue_files::{QueueFiles, directory_bytes, name_of};
use crate::discarded::{
    DIRECTORY, OMITTED_EXTENSION, RETRY_INTERVAL, by_queue, message_file, read, skip_if_lost, write_file,
};
use crate::shards::Shards;

/// Writes one file for each queue and stream of a replica. Returns `false` if the attempt must be repeated.
///
/// The files can be much larger than the replica, and a disk alarm would block all publishers. A queue is therefore omitted if the
/// `discarded` directory would become larger than the spare disk space that remains.
pub async fn save_replica(shards: &Arc<Shards>, shard: ShardId) -> bool {
    let turn = shards.replica_save.lock().await;
    let (context, pinned) = (Arc::clone(shards.context()), shards.pin_files());
    // The view precedes the capture, so that no entry is in neither part.
    let Some(view) = shards.groups().status(shard) else { return false };
    let Some(capture) = shards.start_captures(&[shard]).await.pop() else { return false };
    let Ok(captured) = blocking(move || capture.finish()).await else { return false };
    let result = blocking(move || write_queues(&context, shard, "-replica", captured, view.applied)).await;
    drop((pinned, turn));
    is_saved(shards, shard, result).await
}

/// As [`save_replica`], but only for the entries that the replica has not applied. The shard is known to have the others.
pub async fn save_unapplied(shards: &Arc<Shards>, shard: ShardId) -> bool {
    let turn = shards.replica_save.lock().await;
    let context = Arc::clone(shards.context());
    let Some(view) = shards.groups().status(shard) else { return false };
    let result = blocking(move || write_queues(&context, shard, "", BTreeMap::new(), view.applied)).await;
    drop(turn);
    is_saved(shards, shard, result).await
}

/// Reports a failed attempt, and waits before the next one.
async fn is_saved(shards: &Shards, shard: ShardId, result: Result<(), StorageError>) -> bool {
    let Err(error) = result else { return true };
    if !error.is_full() {
        shards.integrity().count_catch_up_error(&error);
    }
    tracing::error!(%shard, %error, "cannot save data that the cluster lacks; this replica waits until it can");
    tokio::time::sleep(RETRY_INTERVAL).await;
    false
}

/// `kind` is the end of each file's name, before its extension.
fn write_queues(
    context: &ShardContext,
    shard: ShardId,
    kind: &str,
    mut captured: BTreeMap<QueueId, CapturedQueue>,
    applied: Index,
) -> Result<(), StorageError> {
    let (store, group) = (context.store(), shard_group(shard));
    let Some(status) = store.log().status(group) else { return Ok(()) };
    let term = store.log().term(group, status.last).unwrap_or(status.compacted.1).0;
    // A follower does not know which of its last entries were committed.
    let (mut tail, unapplied) = (Vec::new(), (applied.max(status.compacted.0).next(), status.last));
    read(store.log(), group, unapplied, |error| skip_if_lost(context, error), &mut tail)?;
    let mut tail = by_queue(tail);
    // The metadata can lack a queue, because a restore has replaced it since the recovery.
    let mut queues: Vec<QueueId> = captured.keys().chain(tail.keys().map(|(queue, _)| queue)).copied().collect();
    queues.sort_by_key(|queue| (queue.is_stream(), *queue));
    queues.dedup();
    let mut saved_bytes = directory_bytes(store);
    for queue in queues {
        let stem = format!("queue-{}-{term}-{}{kind}", queue.0, status.last.0);
        let omission = format!("{stem}.{OMITTED_EXTENSION}");
        // It exists if an earlier attempt had no space.
        let _ = store.fs().remove(&store.dir().join(DIRECTORY).join(&omission));
        // An earlier attempt has saved this queue.
        if store.fs().open(&store.dir().join(DIRECTORY).join(message_file(&stem, false))).is_ok() {
            continue;
        }
        let mut output = QueueFiles::new(context, &stem, saved_bytes);
        let written = match captured.remove(&queue) {
            Some(_) if queue.is_stream() => output.write_stream(queue, u64::MAX),
            Some(contents) => output.write_queue(group, queue, &contents),
            None => Ok(()),
        };
        let mut lines = [false, true].into_iter().filter_map(|kind| tail.remove(&(queue, kind))).flatten();
        let written = written.and_then(|()| lines.try_for_each(|line| output.write(&line)));
        match written.and_then(|()| output.commit(queue, "saved the messages of a discarded replica")) {
            Err(error) if error.is_full() => {
                let (vhost, name) = name_of(context, queue).unwrap_or_default();
                tracing::error!(%shard, vhost, name, "no disk space to save a queue of a discarded replica");
                // The file is empty, so that thousands of them cannot raise the disk alarm. If it fails, the log is the only report.
                let _ = write_file(store, &omission, []);
            }
            result => saved_bytes = result?,
        }
    }
    Ok(())
}
