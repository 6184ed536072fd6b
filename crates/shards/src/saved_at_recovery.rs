//! Saves the messages that a node would remove according to its metadata after `warrenmq recover`.
//!
//! The Raft groups replicate independently, so the survivor's metadata can be older than its shards, and nothing on its disk shows that. It
//! can lack a queue's declaration, the removal of a limit or TTL, or the binding that a delayed message needs.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use durable::{CapturedQueue, Store, shard_group};
use queue::{Chunk, Overflow, QueueId, QueueLimits};
use runtime::clock;
use storage::{GroupId, StorageError};
use topology::ShardId;

use crate::context::{ShardContext, blocking};
use crate::discarded::file::TEMPORARY_EXTENSION;
use crate::discarded::queue_files::{QueueFiles, directory_bytes, name_of, read_live};
use crate::discarded::{DIRECTORY, Line, OMITTED_EXTENSION, RETRY_INTERVAL, write_file};
use crate::shards::Shards;

/// The files include the messages that expire within this time. An operator needs it to review the policies.
const REVIEW_PERIOD_MS: u64 = 10 * 60 * 1000;

/// An amount of dead-lettered and delayed messages. The bytes are those of their files, which exceed those of the bodies.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Traffic {
    messages: u64,
    bytes: u64,
}

/// The messages that the queues of each virtual host can forward.
type TrafficByVhost = BTreeMap<String, Traffic>;

/// The traffic that a later pass over the shards assumes.
#[derive(Default)]
struct Pass {
    previous: TrafficByVhost,
    arriving: TrafficByVhost,
}

/// Writes a file for each queue and stream with such messages. The replicas have applied their logs, and no leader has started.
///
/// After an error, it waits and tries again. With `accepts_loss`, it omits the affected queue instead.
pub async fn save_messages_at_risk(shards: &Arc<Shards>, accepts_loss: bool) {
    let _turn = shards.replica_save.lock().await;
    // All shards are saved again, because further messages expire during the wait.
    while let Err(error) = save_all(shards, accepts_loss).await {
        tracing::error!(
            %error,
            "cannot save the messages that the recovery would remove, so the node waits. Free disk space or repair the disk. To continue \
             without saving them, restart the node with --accept-damage"
        );
        *shards.recovery_save_error.lock() = Some(error);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    *shards.recovery_save_error.lock() = None;
}

/// The forwarded messages can reach any queue of their virtual host, and displace its messages, which it can forward in turn. Each
/// further pass saves the queues that the traffic so far can overflow.
///
/// The files get their names at the end. The shards still have the messages of an incomplete attempt, so the next one deletes its files.
async fn save_all(shards: &Arc<Shards>, accepts_loss: bool) -> Result<(), String> {
    let _pinned = shards.pin_files();
    let (store, same_store) = (Arc::clone(shards.store()), Arc::clone(shards.store()));
    blocking(move || staged_files(&store)?.iter().try_for_each(|path| store.fs().remove(path)))
        .await
        .map_err(|error| format!("cannot delete the files of an earlier attempt: {error}"))?;
    let (mut previous, mut arriving) = (TrafficByVhost::new(), save_shards(shards, accepts_loss, None).await?);
    while arriving != previous {
        let pass = Pass { previous, arriving: arriving.clone() };
        let total = save_shards(shards, accepts_loss, Some(Arc::new(pass))).await?;
        previous = std::mem::replace(&mut arriving, total);
    }
    blocking(move || commit_staged_files(&same_store))
        .await
        .map_err(|error| format!("cannot rename the files: {error}"))
}

fn staged_files(store: &Store) -> io::Result<Vec<PathBuf>> {
    let directory = store.dir().join(DIRECTORY);
    let files = match store.fs().list(&directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        files => files?,
    };
    let paths = files.iter().filter(|file| file.name.contains("-recovery")).map(|file| directory.join(&file.name));
    Ok(paths.filter(|path| path.extension().is_some_and(|it| it == TEMPORARY_EXTENSION)).collect())
}

fn commit_staged_files(store: &Store) -> io::Result<()> {
    let paths = staged_files(store)?;
    paths.iter().try_for_each(|path| store.fs().rename(path, &path.with_extension("json")))?;
    if paths.is_empty() { Ok(()) } else { store.fs().sync_dir(&store.dir().join(DIRECTORY)) }
}

/// A later `pass` saves only the queues and streams whose limits its traffic can exceed. Returns the traffic of all passes so far.
async fn save_shards(
    shards: &Arc<Shards>,
    accepts_loss: bool,
    pass: Option<Arc<Pass>>,
) -> Result<TrafficByVhost, String> {
    let mut forwarded = pass.as_ref().map(|pass| pass.arriving.clone()).unwrap_or_default();
    for shard in shards.table().shard_ids().collect::<Vec<_>>() {
        // A shard that has failed, or that this node does not store, gets no leader with messages.
        if shards.groups().status(shard).is_none_or(|view| view.failed) {
            continue;
        }
        let Some(capture) = shards.start_captures(&[shard]).await.pop() else { continue };
        let mut captured =
            blocking(move || capture.finish()).await.map_err(|_| format!("cannot read shard {shard}"))?;
        let (context, pass) = (Arc::clone(shards.context()), pass.clone());
        let saved = blocking(move || {
            if let Some(pass) = &pass {
                captured.retain(|&queue, contents| can_displace(&context, queue, contents, pass));
            }
            save_queues(&context, shard, &captured, accepts_loss, &pass.unwrap_or_default().arriving, &mut forwarded)
                .map(|()| forwarded)
        });
        forwarded = saved.await.map_err(|error| match error {
            StorageError::Full { .. } => {
                "the files may use only half of the free disk space that exceeds disk_free_limit and two log files"
                    .to_owned()
            }
            error => error.to_string(),
        })?;
    }
    Ok(forwarded)
}

fn traffic_to(context: &ShardContext, queue: QueueId, arriving: &TrafficByVhost) -> Traffic {
    context.directory().vhost_of(queue).and_then(|vhost| arriving.get(vhost.name()).copied()).unwrap_or_default()
}

/// `None` if the metadata does not have the queue.
fn limits_of(context: &ShardContext, queue: QueueId) -> Option<QueueLimits> {
    context.directory().queue_record(queue).map(|record| *record.machine_settings().limits.unwrap_or_default())
}

/// The end of the messages that the stream's retention can delete.
fn end_of_retention(context: &ShardContext, stream: QueueId, arriving: Traffic) -> io::Result<u64> {
    let Some(record) = context.directory().queue_record(stream) else { return Ok(u64::MAX) };
    context.configure_stream(&record);
    context.stream(&record).first_retained_offset(review_end_ms(), arriving.bytes)
}

fn review_end_ms() -> u64 {
    clock::bounds_ms().1.saturating_add(REVIEW_PERIOD_MS)
}

/// Whether the traffic of a pass makes a limit remove messages that the traffic of the previous pass did not.
fn can_displace(context: &ShardContext, queue: QueueId, contents: &CapturedQueue, pass: &Pass) -> bool {
    let [before, now] = [&pass.previous, &pass.arriving].map(|traffic| traffic_to(context, queue, traffic));
    if queue.is_stream() {
        return end_of_retention(context, queue, now).ok() != end_of_retention(context, queue, before).ok();
    }
    limits_of(context, queue)
        .is_some_and(|limits| can_overflow(contents, &limits, now) && !can_overflow(contents, &limits, before))
}

/// Whether the queue belongs to MQTT sessions that are all about to expire. The node can have missed a later connection of a client.
fn has_expiring_sessions(context: &ShardContext, queue: QueueId) -> bool {
    let (Some(vhost), Some((_, name))) = (context.directory().vhost_of(queue), name_of(context, queue)) else {
        return false;
    };
    let state = vhost.mqtt();
    let sessions = state.sessions_of_queue(&name);
    !sessions.is_empty()
        && sessions.iter().all(|session| session.expires_within(clock::bounds_ms().1, REVIEW_PERIOD_MS))
}

/// Whether the queue has the messages of an auto-delete delayed exchange. The removal of the former members deletes their queues, which can
/// have the last bindings that this node knows.
fn has_auto_delete_exchange(context: &ShardContext, queue: QueueId) -> bool {
    let record = context.directory().queue_record(queue).filter(|record| record.delays.is_some());
    let (Some(record), Some(vhost)) = (record, context.directory().vhost_of(queue)) else { return false };
    vhost.read().find_exchange(&record.name).is_some_and(|exchange| exchange.auto_delete)
}

fn save_queues(
    context: &ShardContext,
    shard: ShardId,
    captured: &BTreeMap<QueueId, CapturedQueue>,
    accepts_loss: bool,
    arriving: &TrafficByVhost,
    forwarded: &mut TrafficByVhost,
) -> Result<(), StorageError> {
    let (store, group) = (context.store(), shard_group(shard));
    let Some(status) = store.log().status(group) else { return Ok(()) };
    let term = store.log().term(group, status.last).unwrap_or(status.compacted.1).0;
    let stem = |queue: QueueId| format!("queue-{}-{term}-{}-recovery", queue.0, status.last.0);
    let mut saved_bytes = directory_bytes(store);
    for (&queue, contents) in captured {
        let mut files = QueueFiles::new(context, &stem(queue), saved_bytes);
        let written = write_at_risk(context, &mut files, group, queue, contents, traffic_to(context, queue, arriving));
        let messages = files.lines();
        match written.and_then(|()| files.stage(queue, "saved messages that the recovered definitions can remove")) {
            Err(error) if accepts_loss => {
                let (vhost, name) = name_of(context, queue).unwrap_or_default();
                tracing::error!(%shard, vhost, name, %error, "cannot save messages that the recovered definitions can remove");
                // If this fails too, the log is the only report.
                let _ = write_file(store, &format!("{}.{OMITTED_EXTENSION}", stem(queue)), []);
            }
            result => {
                let earlier_bytes = std::mem::replace(&mut saved_bytes, result?);
                let forwards =
                    !contents.leaving.is_empty() || limits_of(context, queue).is_some_and(|it| it.dead_letters);
                if let Some(vhost) = context.directory().vhost_of(queue).filter(|_| forwards && messages > 0) {
                    let traffic = forwarded.entry(vhost.name().to_owned()).or_default();
                    traffic.messages += messages;
                    traffic.bytes += saved_bytes - earlier_bytes;
                }
            }
        }
    }
    Ok(())
}

fn write_at_risk(
    context: &ShardContext,
    files: &mut QueueFiles<'_>,
    group: GroupId,
    queue: QueueId,
    contents: &CapturedQueue,
    arriving: Traffic,
) -> Result<(), StorageError> {
    if queue.is_stream() {
        let end = end_of_retention(context, queue, arriving);
        return files.write_stream(queue, end.map_err(StorageError::io("read a stream in", context.store().dir()))?);
    }
    let can_remove_any = |limits: &QueueLimits| {
        limits.expires_ms.is_some_and(|ms| ms <= REVIEW_PERIOD_MS)
            || limits.delivery_limit == Some(0)
            || can_overflow(contents, limits, arriving)
            || has_expiring_sessions(context, queue)
            || has_auto_delete_exchange(context, queue)
    };
    let Some(limits) = limits_of(context, queue).filter(|limits| !can_remove_any(limits)) else {
        return files.write_queue(group, queue, contents);
    };
    // A dead letter is dropped if it has no route, or its target rejects it. The loss of a consumer counts as a failed delivery.
    let is_at_limit = |failed| limits.delivery_limit.is_some_and(|limit| failed >= limit);
    let at_limit = contents.attempts.iter().filter(|(.., attempts)| is_at_limit(attempts.failed));
    let mut leaving = contents.leaving.clone();
    leaving.extend(at_limit.flat_map(|&(first, end, _)| first..end));
    let until_ms = review_end_ms();
    // Restored messages keep their age, so the queue's TTL can affect any chunk.
    for chunk in &contents.chunks {
        let can_expire = !limits.ignores_ttl && (limits.message_ttl_ms.is_some() || chunk.marks.timed);
        if !can_expire && leaving.range(chunk.first..chunk.end()).next().is_none() {
            continue;
        }
        for (sequence, message, mut stamp) in read_live(context, group, queue, contents, chunk)? {
            // A new leader treats an enqueue time in the future as its start time.
            stamp.enqueued_at_ms = stamp.enqueued_at_ms.min(until_ms - REVIEW_PERIOD_MS);
            let expires = stamp.deadline(limits.message_ttl_ms).is_some_and(|deadline| deadline <= until_ms);
            if can_expire && expires || leaving.contains(&sequence) {
                files.write(&Line::Message(message))?;
            }
        }
    }
    Ok(())
}

/// Whether a length limit can drop a message. Priorities, groups and returns decide which one, so any of them can be affected.
fn can_overflow(contents: &CapturedQueue, limits: &QueueLimits, arriving: Traffic) -> bool {
    let messages: u64 = contents.live.iter().map(|(first, end)| end - first).sum();
    let has_live_messages = |chunk: &&Chunk| {
        let next = contents.live.get(contents.live.partition_point(|(_, end)| *end <= chunk.first));
        next.is_some_and(|(first, _)| *first < chunk.end())
    };
    // The size of a chunk includes its removed messages, so the sum is an upper bound.
    let bytes: u64 = contents.chunks.iter().filter(has_live_messages).map(|chunk| u64::from(chunk.body_bytes)).sum();
    limits.overflow == Overflow::DropHead
        && (limits.max_length.is_some_and(|max| messages + arriving.messages > max)
            || limits.max_length_bytes.is_some_and(|max| bytes + arriving.bytes > max))
}
