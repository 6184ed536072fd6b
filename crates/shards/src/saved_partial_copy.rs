//! Saves the messages that an incomplete catch-up has fetched, or that a repair at startup has kept, when the shard is recovered.
//!
//! No replica state refers to that data, so `recover_shard` and `warrenmq recover` continue without it, and the node deletes it later.
//! It can be the only copy of confirmed messages.

use std::collections::BTreeMap;
use std::sync::Arc;

use durable::catch_up::{fetched_ends, read_fetched};
use durable::shard_group;
use queue::QueueId;
use storage::StorageError;
use topology::ShardId;

use crate::context::{ShardContext, blocking};
use crate::discarded::queue_files::{QueueFiles, directory_bytes, name_of};
use crate::discarded::{DIRECTORY, Line, OMITTED_EXTENSION, RETRY_INTERVAL, message_file, write_file};
use crate::shards::Shards;

/// A transient disk error gets this many attempts. The recovery of the shard waits meanwhile, and no other node can repair this data.
const MAX_ATTEMPTS: u32 = 3;
/// The messages of a queue are read in parts of this size.
const READ_BYTES: u64 = 4 << 20;

/// What the state of the replica already has.
struct KnownData {
    /// The next sequence number of each queue.
    next: BTreeMap<QueueId, u64>,
    /// The metadata index of the newest declaration. An older queue that `next` lacks was deleted.
    last_declaration: Option<u64>,
    /// The streams that can have staged chunks.
    streams: Vec<QueueId>,
}

/// Writes one file for each queue and stream with such messages. An empty file records a queue that does not fit on the disk, or that
/// is not completely readable.
pub async fn save_partial_copy(shards: &Arc<Shards>, shard: ShardId) {
    // The recovery of this shard must not wait for the save of another without a reason.
    let has_staged_streams = shards.with_replica(shard, |it| it.transfers().staged_streams().next().is_some());
    if has_staged_streams != Some(true) && shards.store().segments().uncounted(shard_group(shard)).is_empty() {
        return;
    }
    let (_turn, _pinned) = (shards.replica_save.lock().await, shards.pin_files());
    for attempt in 1..=MAX_ATTEMPTS {
        let Some(known) = known_data(shards, shard) else { return };
        let context = Arc::clone(shards.context());
        let Err(error) = blocking(move || write_queues(&context, shard, &known, attempt == MAX_ATTEMPTS)).await else {
            return;
        };
        tracing::warn!(%shard, %error, "cannot save the messages of an incomplete replica; retrying");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn known_data(shards: &Shards, shard: ShardId) -> Option<KnownData> {
    let last_declaration = shards.last_declaration(shard);
    shards.with_replica(shard, |replica| {
        let queues = replica.state().queues.logged_queues();
        let next = queues.map(|(queue, machine)| (queue, machine.next_sequence().0)).collect();
        KnownData { next, last_declaration, streams: replica.transfers().staged_streams().collect() }
    })
}

/// The last attempt does not fail. It saves what is readable.
fn write_queues(
    context: &ShardContext,
    shard: ShardId,
    known: &KnownData,
    is_last_attempt: bool,
) -> Result<(), StorageError> {
    let (store, epoch) = (context.store(), context.membership().epoch(shard));
    let (mut ends, unreadable) = fetched_ends(store.segments(), shard_group(shard));
    match unreadable {
        Some(error) if is_last_attempt => {
            tracing::error!(%shard, %error, "cannot save a segment of an incomplete replica")
        }
        Some(error) => return Err(error),
        None => {}
    }
    ends.retain(|queue, end| match known.next.get(queue) {
        Some(next) => *end > *next,
        None => Some(metadata::index_of(*queue)) > known.last_declaration,
    });
    let staged_end = |id: &QueueId| {
        let stream = store.streams().find(id.0).filter(|it| it.staged_end() > it.status().next_offset)?;
        Some((*id, stream.staged_end()))
    };
    let streams: Vec<_> = known.streams.iter().filter_map(staged_end).collect();
    let mut saved_bytes = directory_bytes(store);
    // Streams are last, because they are more likely to exceed the spare disk space.
    for (queue, end) in ends.into_iter().chain(streams) {
        let stem = format!("queue-{}-{epoch}-{end}-partial", queue.0);
        if store.fs().open(&store.dir().join(DIRECTORY).join(message_file(&stem, false))).is_ok() {
            continue;
        }
        let mut output = QueueFiles::new(context, &stem, saved_bytes);
        let written = match queue.is_stream() {
            true => output.write_staged_chunks(queue),
            false => write_queue(context, &mut output, shard, queue, known.next.get(&queue).copied().unwrap_or(0)),
        };
        let saved = match written {
            Err(error) if error.is_full() || !is_last_attempt => Err(error),
            written => output.commit(queue, "saved the messages of an incomplete replica").and_then(|bytes| {
                saved_bytes = bytes;
                written
            }),
        };
        match saved {
            Err(error) if error.is_full() || is_last_attempt => {
                let (vhost, name) = name_of(context, queue).unwrap_or_default();
                tracing::error!(%shard, vhost, name, %error, "cannot save a queue of an incomplete replica");
                // If this fails too, the log is the only report.
                let _ = write_file(store, &format!("{stem}.{OMITTED_EXTENSION}"), []);
            }
            saved => saved?,
        }
    }
    Ok(())
}

fn write_queue(
    context: &ShardContext,
    output: &mut QueueFiles<'_>,
    shard: ShardId,
    queue: QueueId,
    mut from: u64,
) -> Result<(), StorageError> {
    while let Some((messages, next)) =
        read_fetched(context.store().segments(), shard_group(shard), queue, from, READ_BYTES)?
    {
        messages.into_iter().try_for_each(|message| output.write(&Line::Message(message)))?;
        from = next;
    }
    Ok(())
}
