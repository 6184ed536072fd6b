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

use durable::moving::{self, Repair};
use durable::stored::missing_files;
use durable::{Guard, Reader};
use inboxes::{FeatureLevel, MetadataInput, ShardInput};
use storage::{FileId, FileKind, StorageError};
use tokio::time::Instant;

use crate::fetch::{Fetcher, Remaining};
use crate::integrity::Subject;
use crate::replica::Replica;
use crate::scrubber::verify_shard_snapshot;
use crate::shards::{Shards, blocking};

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
        let connected = shards.cluster().connected().len();
        if std::mem::replace(&mut peers, connected) < connected || is_new {
            (delay, attempt_at) = (MIN_RETRY_DELAY, Instant::now());
        }
        poll(&shards).await;
        let is_due = Instant::now() >= attempt_at;
        if is_due && !is_idle {
            let shards = Arc::clone(&shards);
            blocking(move || shards.forget_transient_read_errors()).await;
        }
        for subject in integrity.open_subjects() {
            match (is_resolved(&shards, &subject).await, shards.can_repair(&subject)) {
                (true, true) => integrity.resolved(&subject),
                (true, false) => integrity.forget(&subject),
                (false, true) if is_due => repair(&shards, &subject).await,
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
    for durable_shard in 0..shards.settings().durable_shards {
        if shards.with_replica(durable_shard, |replica| replica.has_leftovers()) == Some(true) {
            let shards = Arc::clone(shards);
            blocking(move || shards.with_replica(durable_shard, Replica::delete_leftovers)).await;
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
                _ => (0..shards.settings().durable_shards).all(|durable_shard| {
                    let is_needed = |it: &mut Replica| missing_files(&it.shard, &it.reader).contains(&file);
                    shards.with_replica(durable_shard, is_needed) == Some(false)
                }),
            },
            Subject::Stream { id, offset } => {
                store.streams().find(id).is_none_or(|stream| matches!(stream.find_defect(offset), Ok(None)))
            }
            Subject::ShardSnapshot(durable_shard) => verify_shard_snapshot(&shards, durable_shard).is_ok(),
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
            for durable_shard in 0..shards.settings().durable_shards {
                move_messages(shards, durable_shard, file).await;
            }
        }
        Subject::Stream { id, offset } => shards.store().streams().request_repair(id, offset),
        Subject::ShardSnapshot(durable_shard) => _ = shards.with_replica(durable_shard, Replica::save_again),
        Subject::Snapshot(ref name) => {
            let (snapshots, name) = (shards.store().snapshots().clone(), name.clone());
            match blocking(move || snapshots.restore(&name)).await {
                Ok(true) => {}
                Ok(false) => shards.cluster().metadata().send(MetadataInput::StoreSnapshot),
                Err(error) => tracing::warn!(%error, "cannot repair corruption yet; retrying"),
            }
        }
        Subject::Startup | Subject::Other(_) => {}
    }
}

/// Moves a shard's live messages out of a corrupt file.
async fn move_messages(shards: &Arc<Shards>, durable_shard: u32, file: FileId) {
    let Some((mut repair, reader, index)) = shards.with_replica(durable_shard, |it| it.start_repair(file)).flatten()
    else {
        return;
    };
    let fetcher = Fetcher { shards: Arc::clone(shards), durable_shard, index, preferred: None };
    let is_complete = loop {
        let copied;
        (repair, copied) = copy_batch(repair, &reader, &fetcher).await;
        match copied {
            Ok(Copied::Batch) => {}
            Ok(Copied::All) => break true,
            Ok(Copied::NoSource) => break false,
            Err(error) => {
                tracing::warn!(%error, "cannot repair corruption yet; retrying");
                break false;
            }
        }
    };
    let moved = repair.finish();
    if !is_complete {
        moving::discard(&reader, &moved);
    }
    let moved = ShardInput::Moved { moved: is_complete.then_some(moved), guard: Guard::default() };
    shards.shard(shards.durable_shard(durable_shard)).send(moved);
}

enum Copied {
    Batch,
    All,
    /// No connected replica has an intact copy at present.
    NoSource,
}

async fn copy_batch(mut repair: Repair, reader: &Reader, fetcher: &Fetcher) -> (Repair, Result<Copied, StorageError>) {
    let (batch, local) = (repair.next_batch(), reader.clone());
    if batch.is_empty() {
        return (repair, Ok(Copied::All));
    }
    let (mut messages, mut unreadable) = match blocking(move || local.read_stored(&batch)).await {
        Ok(read) => (read.messages, Remaining::new(read.unreadable)),
        // The queues have released the file meanwhile.
        Err(StorageError::Gone { .. }) => return (repair, Ok(Copied::NoSource)),
        Err(error) => return (repair, Err(error)),
    };
    while !unreadable.is_empty() {
        let Some(fetched) = fetcher.messages(&mut unreadable).await else { return (repair, Ok(Copied::NoSource)) };
        messages.extend(fetched.messages);
    }
    let reader = reader.clone();
    blocking(move || {
        let stored = repair.store(&reader, messages);
        (repair, stored.map(|()| Copied::Batch))
    })
    .await
}

impl Replica {
    /// Lists the messages in a corrupt file, and returns them with the applied index. A [`ShardInput::Moved`] must follow.
    fn start_repair(&mut self, file: FileId) -> Option<(Repair, Reader, u64)> {
        if self.is_moving || self.transfers.has_arrived() {
            return None;
        }
        let repair = Repair::of(&self.shard, file)?;
        self.withdraw_full_transfer();
        (self.is_moving, self.is_listed) = (true, true);
        Some((repair, self.reader.clone(), self.applied))
    }

    /// Passes on the corruption that reads of this shard have found.
    pub(crate) fn report_defects(&mut self) {
        let defects = self.reader.take_defects();
        let mut is_corrupt = false;
        for (file, error) in &defects {
            is_corrupt |= self.shards.integrity().found_in(Subject::Messages(*file), error) && !error.is_refusal();
        }
        if defects.values().any(|error| matches!(error, StorageError::Gone { .. })) {
            is_corrupt |= self.report_missing_files();
        }
        if is_corrupt && self.leading.is_some() && self.has_only_older_peers() {
            self.shards.failure().give_up(
                &"stored messages are unreadable, but other nodes have them; start this node with an empty data directory",
            );
        }
    }

    /// Whether all other members run a release that cannot supply messages. One of them must then take over the queues.
    fn has_only_older_peers(&self) -> bool {
        let mut others = self.cluster.members();
        others.retain(|member| *member != self.cluster.me());
        !others.is_empty() && !others.iter().any(|it| self.cluster.peer_supports(*it, FeatureLevel::LARGE_CLUSTERS))
    }

    /// Reports the files that hold live messages but were missing at startup. Returns whether there are any.
    pub(crate) fn report_missing_files(&self) -> bool {
        // A move in progress may be replacing the missing file.
        if self.is_moving || !self.has_replayed_log() {
            return false;
        }
        let (store, missing) = (self.shards.store(), missing_files(&self.shard, &self.reader));
        for &file in &missing {
            let path = match file.kind() {
                FileKind::Log(number) => store.log().path_of(number),
                FileKind::Segment(number) => store.segments().path_of(number),
            };
            self.shards.integrity().found(Subject::Messages(file), path, "the file is missing");
        }
        !missing.is_empty()
    }

    /// Whether the replica has a leader, and has applied the entries that it had at startup.
    pub(crate) fn has_replayed_log(&self) -> bool {
        let view = self.cluster.view(self.group);
        view.is_some_and(|view| view.leader.is_some() && self.applied >= self.replay_end.min(view.last.0))
    }
}
