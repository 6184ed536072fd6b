//! Repairs the corruption that reads and scrubs have found.
//!
//! | Corrupt data | Repair |
//! |---|---|
//! | Queue segment | The live messages move to a new segment. The unreadable ones are fetched from other replicas. |
//! | Write-ahead log file | The same, and the log compacts past the file. |
//! | Stream chunk | `stream_repair.rs` fetches it and overwrites it. A segment with a bad block is replaced by a copy first. |
//! | Snapshot | It is stored again from memory. |
//!
//! The move is the one that compaction uses, so the old file stays until a snapshot with the new locations is durable.

use std::sync::Arc;
use std::time::Duration;

use durable::moving::{LocalBatch, Repair};
use durable::shared_copy::CopyBatch;
use durable::stored::{Span, missing_files};
use durable::{Guard, Reader};
use inboxes::{MetadataInput, ReplicaInput};
use storage::{FileId, FileKind, StorageError};
use tokio::time::Instant;
use topology::ShardId;

use super::scrubber::verify_shard_snapshot;
use super::{can_repair, forget_transient_read_errors};
use crate::context::blocking;
use crate::context::integrity_state::Subject;
use crate::fetch::{Fetcher, OwnCopy, Remaining};
use crate::replica::Replica;
use crate::shards::Shards;

/// The delay after the first attempt. It doubles with each further one.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// How often the task checks for corruption that log reads have found, and for the leftovers of a catch-up.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The repair task.
pub(crate) async fn run(shards: Arc<Shards>) {
    let integrity = shards.integrity();
    let (mut delay, mut attempt_at, mut peers) = (MIN_RETRY_DELAY, Instant::now(), 0);
    loop {
        let is_idle = integrity.open_subjects().is_empty();
        let wait = if is_idle { POLL_INTERVAL } else { attempt_at.duration_since(Instant::now()).min(POLL_INTERVAL) };
        let is_new = tokio::time::timeout(wait, integrity.new_finding.notified()).await.is_ok();
        // A node that has returned may have the data.
        let connected = shards.peers().connected().len();
        if std::mem::replace(&mut peers, connected) < connected || is_new {
            (delay, attempt_at) = (MIN_RETRY_DELAY, Instant::now());
        }
        poll(&shards).await;
        let is_due = Instant::now() >= attempt_at;
        if is_due && !is_idle {
            let shards = Arc::clone(&shards);
            blocking(move || forget_transient_read_errors(&shards)).await;
        }
        for subject in integrity.open_subjects() {
            match (is_resolved(&shards, &subject).await, can_repair(&shards, &subject)) {
                (true, true) => integrity.resolved(&subject),
                (true, false) => integrity.release(&subject),
                (false, true) if is_due => repair(&shards, &subject).await,
                (false, false) if is_due => stop_writing_to(&shards, &subject),
                (false, _) => {}
            }
        }
        if is_due {
            (attempt_at, delay) = (Instant::now() + delay, (delay * 2).min(MAX_RETRY_DELAY));
        }
    }
}

async fn poll(shards: &Arc<Shards>) {
    let log = shards.store().log();
    for (file, error) in log.take_read_errors().into_iter().chain(shards.store().segments().take_read_errors()) {
        shards.integrity().found_in(Subject::Messages(file), &error);
    }
    for file in log.corrupt_files() {
        let detail = "a synced frame failed verification";
        shards.integrity().found(Subject::Messages(FileId::log(file)), log.path_of(file), detail);
    }
    for shard_id in shards.table().shard_ids() {
        if shards.with_replica(shard_id, |replica| replica.transfers().has_leftovers()) == Some(true) {
            let shards = Arc::clone(shards);
            blocking(move || shards.with_replica(shard_id, Replica::delete_leftovers)).await;
        }
    }
}

async fn is_resolved(shards: &Arc<Shards>, subject: &Subject) -> bool {
    let (shards, subject) = (Arc::clone(shards), subject.clone());
    blocking(move || {
        let store = shards.store();
        match subject {
            Subject::Messages(file) => match file.kind() {
                FileKind::Log(number) if store.log().has_file(number) => false,
                FileKind::Segment(number) if store.segments().numbers().contains(&number) => false,
                _ => shards.table().shard_ids().all(|shard_id| {
                    let is_needed =
                        |it: &mut Replica| missing_files(&it.state().queues, &it.state().reader).contains(&file);
                    shards.with_replica(shard_id, is_needed) != Some(true)
                }),
            },
            Subject::Stream { id, offset } => {
                store.streams().find(id).is_none_or(|stream| matches!(stream.find_defect(offset), Ok(None)))
            }
            Subject::ShardSnapshot(shard_id) => verify_shard_snapshot(&shards, shard_id).is_ok(),
            Subject::Snapshot(name) => store.snapshots().verify(&name).is_ok(),
            Subject::Startup | Subject::Other(_) => false,
        }
    })
    .await
}

async fn repair(shards: &Arc<Shards>, subject: &Subject) {
    match *subject {
        Subject::Messages(file) => {
            if let FileKind::Log(number) = file.kind() {
                shards.store().log().retire(number);
            }
            let mut missing_space = 0;
            for shard_id in shards.table().shard_ids() {
                missing_space += move_messages(shards, shard_id, file).await;
            }
            shards.integrity().set_missing_space(subject, missing_space);
        }
        Subject::Stream { id, offset } => shards.store().streams().request_repair(id, offset),
        Subject::ShardSnapshot(shard_id) => _ = shards.with_replica(shard_id, Replica::request_snapshot),
        Subject::Snapshot(ref name) => {
            let (snapshots, name) = (shards.store().snapshots().clone(), name.clone());
            match blocking(move || snapshots.restore(&name)).await {
                Ok(true) => {}
                Ok(false) => shards.metadata().send(MetadataInput::StoreSnapshot),
                Err(error) => tracing::warn!(%error, "cannot repair corruption yet; retrying"),
            }
        }
        Subject::Startup | Subject::Other(_) => {}
    }
}

/// Keeps new messages out of a log file that cannot be repaired. If that file was deleted, a restart would lose them.
fn stop_writing_to(shards: &Shards, subject: &Subject) {
    if let Subject::Messages(file) = *subject
        && let FileKind::Log(number) = file.kind()
    {
        shards.store().log().stop_writing_to(number);
    }
}

/// The disk space that must be freed before `bytes` of queue messages can be copied without setting the disk alarm.
///
/// If the reserve is already in use, the copy can take half of the free space. Consumers and compaction need the repair to free the disk.
fn missing_space_for(bytes: u64, free_bytes: u64, reserved_bytes: u64) -> u64 {
    if free_bytes <= reserved_bytes && bytes <= free_bytes / 2 {
        return 0;
    }
    bytes.saturating_add(reserved_bytes).saturating_sub(free_bytes)
}

/// Moves a shard's live messages out of a corrupt file. Returns the disk space that must be freed first, or 0.
async fn move_messages(shards: &Arc<Shards>, shard_id: ShardId, file: FileId) -> u64 {
    let Some((mut repair, reader, index)) = shards.with_replica(shard_id, |it| it.start_repair(file)).flatten() else {
        return 0;
    };
    let fetcher = Fetcher { context: Arc::clone(shards.context()), shard_id, index, preferred: None };
    let mut missing_space;
    let is_complete = loop {
        let store = shards.store();
        let free_bytes = store.fs().free_bytes(store.dir()).unwrap_or(u64::MAX);
        missing_space = missing_space_for(repair.remaining_bytes(), free_bytes, store.streams().reserved_bytes());
        if missing_space > 0 {
            reader.set_repair_blocked(file, true);
            break false;
        }
        let copied;
        (repair, copied) = copy_batch(repair, &reader, &fetcher).await;
        if !matches!(copied, Ok(Copied::Batch)) {
            reader.set_repair_blocked(file, matches!(copied, Ok(Copied::NoSource) | Err(StorageError::Full { .. })));
        }
        match copied {
            Ok(Copied::Batch) => {}
            Ok(Copied::All) => break true,
            Ok(Copied::NoSource | Copied::Released) => break false,
            Err(error) => {
                tracing::warn!(%error, "cannot repair corruption yet; retrying");
                break false;
            }
        }
    };
    let local = reader.clone();
    // An incomplete repair deletes its copy when it is dropped.
    let finished = blocking(move || is_complete.then(|| repair.finish(&local)).transpose()).await;
    let moved = finished.unwrap_or_else(|error| {
        reader.set_repair_blocked(file, error.is_full());
        tracing::warn!(%error, "cannot repair corruption yet; retrying");
        None
    });
    shards.table().send_to_replica(shard_id, ReplicaInput::Moved { moved, guard: Guard::default() });
    missing_space
}

enum Copied {
    Batch,
    All,
    /// No connected replica has an intact copy at present.
    NoSource,
    /// The queues have released the file meanwhile.
    Released,
}

async fn copy_batch(mut repair: Repair, reader: &Reader, fetcher: &Fetcher) -> (Repair, Result<Copied, StorageError>) {
    let local = reader.clone();
    let (mut repair, read) = blocking(move || {
        let read = repair.read_batch(&local);
        (repair, read)
    })
    .await;
    let LocalBatch { mut batch, unreadable, read_errors } = match read {
        Ok(Some(read)) => read,
        Ok(None) => return (repair, Ok(Copied::All)),
        Err(StorageError::Gone { .. }) => return (repair, Ok(Copied::Released)),
        Err(error) => return (repair, Err(error)),
    };
    let may_be_intact = fetcher.context.integrity().may_be_transient(&read_errors);
    let own_copy = if may_be_intact { OwnCopy::MayBeIntact } else { OwnCopy::Absent };
    let mut unreadable = Remaining::new(unreadable);
    while !unreadable.is_empty() {
        let Some(fetched) = fetch_part(&repair, &mut unreadable, fetcher, own_copy).await else {
            return (repair, Ok(Copied::NoSource));
        };
        batch.messages.extend(fetched.messages);
        batch.identities.extend(fetched.identities);
    }
    blocking(move || {
        let stored = repair.store(batch);
        (repair, stored.map(|()| Copied::Batch))
    })
    .await
}

/// Fetches the front of `spans`, except for the bodies that the repair has copied. Returns `None` if no replica can supply it at present.
async fn fetch_part(repair: &Repair, spans: &mut Remaining, fetcher: &Fetcher, own_copy: OwnCopy) -> Option<CopyBatch> {
    let identified = if repair.may_have_shared() { fetcher.identities(spans).await } else { None };
    let (mut wanted, identities) = identified.unwrap_or_else(|| (spans.take_all(), Vec::new()));
    let mut batch = CopyBatch { messages: Vec::new(), identities };
    loop {
        let (mut to_read, mut absent) = (Remaining::new(repair.output().to_read(&batch, &wanted)), Vec::new());
        if to_read.is_empty() {
            return Some(batch);
        }
        while !to_read.is_empty() {
            let fetched = fetcher.messages(&mut to_read, own_copy).await?;
            batch.messages.extend(fetched.messages);
            absent.extend(fetched.absent);
        }
        wanted = Span::subtract(&wanted, &Span::list(absent));
    }
}

#[cfg(test)]
mod tests {
    use super::missing_space_for;

    #[test]
    fn a_copy_of_messages_neither_sets_the_disk_alarm_nor_waits_for_it_to_clear() {
        assert_eq!(missing_space_for(50, 150, 100), 0);
        assert_eq!(missing_space_for(60, 150, 100), 10);
        assert_eq!(missing_space_for(40, 80, 100), 0);
        assert_eq!(missing_space_for(41, 80, 100), 61);
        assert_eq!(missing_space_for(0, 0, 100), 0);
    }
}
