//! Incremental catch-up: a follower fetches the messages and stream chunks that a leader's manifest names and that it lacks.
//!
//! Messages go into uncounted segments, and chunks are staged after the end of their streams. The replica's state does not
//! refer to either until everything is durable and Raft has accepted the snapshot. A crash or a new leader therefore leaves
//! the old state intact, and the next catch-up reuses what was stored. On a small disk, `catch_up_space.rs` deletes obsolete
//! data first.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cluster::SnapshotId;
use durable::catch_up::{self, Fetched};
use durable::stored::Span;
use durable::{Reader, Store, follower_settings, snapshot};
use queue::{QueueId, Shard};
use storage::{NewMessage, StorageError};
use stream::{State, Stream, Supply};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::catch_up_space::DiskSpace;
use crate::fetch::{Fetcher, Remaining};
use crate::manifest::Manifest;
use crate::replica::Replica;
use crate::replica_snapshot::Restored;
use crate::shards::{Shards, blocking};
use crate::stream_states::{StreamStates, put_in_front, take_off};

/// Fetched data is made durable this often. A crash repeats at most this much of the transfer.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// Fetched messages are written to a segment when they take this much memory.
const MAX_BUFFERED_BYTES: usize = 24 << 20;
/// The delay before a step is repeated: the replica is busy, or no other replica has supplied the data.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The delay after a disk error.
const ERROR_DELAY: Duration = Duration::from_secs(1);
/// How often progress is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The file that records how far the staged chunks of a shard's streams are durable.
pub(crate) fn checkpoint_path(dir: &Path, durable_shard: u32) -> PathBuf {
    dir.join(format!("incoming-{durable_shard}.streams"))
}

/// Reads the checkpoint. Without a readable one, the staged chunks are fetched again.
pub(crate) fn read_checkpoint(store: &Store, durable_shard: u32) -> StreamStates {
    let bytes = store.fs().read(&checkpoint_path(store.dir(), durable_shard)).unwrap_or_default();
    take_off(&bytes).map(|(states, _)| states).unwrap_or_default()
}

/// Deletes the checkpoint, if there is one.
pub(crate) fn remove_checkpoint(store: &Store, durable_shard: u32) -> io::Result<()> {
    match store.fs().remove(&checkpoint_path(store.dir(), durable_shard)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| store.fs().sync_dir(store.dir())),
    }
}

/// What a catch-up does next.
enum Step {
    Fetch { spans: Vec<Span>, bytes: u64 },
    Wait,
    Done,
}

/// The task that catches up with one snapshot.
pub(crate) struct CatchUp {
    shards: Arc<Shards>,
    durable_shard: u32,
    snapshot: SnapshotId,
    reader: Reader,
    manifest: Arc<Manifest>,
    fetcher: Fetcher,
    space: DiskSpace,
    /// Closed when the replica no longer wants this snapshot.
    wanted: watch::Receiver<()>,
    /// Live messages of the manifest that need not be stored.
    absent: Vec<Span>,
    buffer: Vec<NewMessage>,
    buffered_bytes: usize,
    has_staged: bool,
    received_bytes: u64,
    remaining_bytes: u64,
    checkpoint_at: Instant,
    /// When progress was last logged, and `received_bytes` at that time.
    logged: (Instant, u64),
}

impl CatchUp {
    pub(crate) fn new(
        replica: &Replica,
        snapshot: SnapshotId,
        manifest: Manifest,
        wanted: watch::Receiver<()>,
    ) -> Self {
        let (shards, durable_shard, now) = (&replica.shards, replica.durable_shard, Instant::now());
        let (index, preferred) = (snapshot.index.0, Some(snapshot.maker));
        let manifest = Arc::new(manifest);
        Self {
            space: DiskSpace::new(Arc::clone(shards), durable_shard, snapshot, Arc::clone(&manifest)),
            shards: Arc::clone(shards),
            durable_shard,
            snapshot,
            reader: replica.reader.clone(),
            manifest,
            fetcher: Fetcher { shards: Arc::clone(shards), durable_shard, index, preferred },
            wanted,
            absent: Vec::new(),
            buffer: Vec::new(),
            buffered_bytes: 0,
            has_staged: false,
            received_bytes: 0,
            remaining_bytes: 0,
            checkpoint_at: now,
            logged: (now, 0),
        }
    }

    /// Runs until the snapshot is handed to Raft, or is no longer wanted.
    pub(crate) async fn run(mut self) {
        while self.is_wanted() {
            match self.attempt().await {
                Ok(true) => {
                    let (shard, received_bytes) = (self.durable_shard, self.received_bytes);
                    tracing::info!(shard, received_bytes, "catch-up has fetched all missing data");
                    break;
                }
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(shard = self.durable_shard, %error, "cannot store data during catch-up; retrying");
                    tokio::time::sleep(ERROR_DELAY).await;
                }
            }
        }
        self.shards.integrity().set_remaining(self.durable_shard, None);
    }

    fn is_wanted(&self) -> bool {
        self.wanted.has_changed().is_ok()
    }

    /// Compares the manifest with the local data, and fetches the difference. Returns `true` if there was none.
    async fn attempt(&mut self) -> Result<bool, StorageError> {
        let (shards, durable_shard, snapshot) = (Arc::clone(&self.shards), self.durable_shard, self.snapshot);
        let (manifest, reader) = (Arc::clone(&self.manifest), self.reader.clone());
        self.absent = Span::list(std::mem::take(&mut self.absent));
        let absent = self.absent.clone();
        let step = blocking(move || {
            let fetched = Fetched::read(&reader)?;
            // The replica's lock is then held only for a sync of later appends.
            sync_streams(&shards, &manifest.streams)?;
            let step = shards.with_replica(durable_shard, |it| it.next_step(snapshot, &manifest, &fetched, &absent));
            step.unwrap_or(Ok(Step::Wait))
        });
        match step.await? {
            Step::Done => return Ok(true),
            Step::Wait => tokio::time::sleep(RETRY_DELAY).await,
            Step::Fetch { spans, bytes } => {
                self.remaining_bytes = bytes;
                self.shards.integrity().set_remaining(durable_shard, Some(bytes));
                self.fetch_messages(Remaining::new(spans)).await?;
                for (id, state) in &Arc::clone(&self.manifest).streams {
                    self.fetch_stream(*id, state.next_offset).await?;
                }
                self.checkpoint().await?;
            }
        }
        Ok(false)
    }

    async fn fetch_messages(&mut self, mut spans: Remaining) -> Result<(), StorageError> {
        let shards = Arc::clone(&self.shards);
        while !spans.is_empty() && self.is_wanted() {
            if !self.space.make_room(self.buffered_bytes as u64).await {
                continue;
            }
            let permit = shards.integrity().catch_up_requests.acquire().await;
            let Some(batch) = self.fetcher.messages(&mut spans).await else {
                drop(permit);
                self.wait_for_source().await?;
                continue;
            };
            let bytes: usize = batch.messages.iter().map(|message| message.body.len()).sum();
            self.buffered_bytes += bytes;
            self.buffer.extend(batch.messages);
            self.absent.extend(batch.absent);
            self.count(bytes as u64).await;
            drop(permit);
            self.checkpoint_if_due().await?;
        }
        Ok(())
    }

    async fn fetch_stream(&mut self, id: QueueId, end: u64) -> Result<(), StorageError> {
        let shards = Arc::clone(&self.shards);
        while self.is_wanted() {
            let offset = staged_end(&shards, id);
            if offset >= end {
                break;
            }
            if !self.space.make_room(self.buffered_bytes as u64).await {
                continue;
            }
            let permit = shards.integrity().catch_up_requests.acquire().await;
            let supply = self.fetcher.chunks(id, offset).await;
            if let Supply::Chunks { bytes, .. } = &supply {
                self.count(bytes.len() as u64).await;
            }
            drop(permit);
            if !self.is_wanted() {
                break;
            }
            let stream = shards.store().streams().of(id.0);
            let staged = blocking(move || stage(&stream, offset, &supply, end)).await;
            if staged.map_err(StorageError::io("write streams in", shards.store().dir()))? {
                self.has_staged = true;
                self.checkpoint_if_due().await?;
            } else {
                self.wait_for_source().await?;
            }
        }
        Ok(())
    }

    async fn count(&mut self, bytes: u64) {
        self.received_bytes += bytes;
        self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes);
        let integrity = self.shards.integrity();
        integrity.count_received(bytes);
        integrity.set_remaining(self.durable_shard, Some(self.remaining_bytes));
        integrity.catch_up_rate.consume(bytes).await;
    }

    async fn wait_for_source(&mut self) -> Result<(), StorageError> {
        tokio::time::sleep(RETRY_DELAY).await;
        self.checkpoint_if_due().await
    }

    async fn checkpoint_if_due(&mut self) -> Result<(), StorageError> {
        if self.logged.0.elapsed() >= LOG_INTERVAL {
            let Self { durable_shard: shard, received_bytes, remaining_bytes, .. } = *self;
            if std::mem::replace(&mut self.logged, (Instant::now(), received_bytes)).1 == received_bytes {
                tracing::warn!(
                    shard,
                    remaining_bytes,
                    "catch-up is waiting for a node with an intact copy of the data"
                );
            } else {
                tracing::info!(shard, received_bytes, remaining_bytes, "catch-up is in progress");
            }
        }
        if self.buffered_bytes >= MAX_BUFFERED_BYTES || self.checkpoint_at.elapsed() >= CHECKPOINT_INTERVAL {
            self.checkpoint().await?;
        }
        Ok(())
    }

    /// Makes the fetched data durable.
    async fn checkpoint(&mut self) -> Result<(), StorageError> {
        let (messages, has_staged) = (std::mem::take(&mut self.buffer), std::mem::take(&mut self.has_staged));
        let (shards, manifest, durable_shard) =
            (Arc::clone(&self.shards), Arc::clone(&self.manifest), self.durable_shard);
        let group = self.reader.group();
        self.buffered_bytes = 0;
        let stored = blocking(move || {
            let store = shards.store();
            store.segments().store(group, &messages)?;
            if has_staged { store_checkpoint(&shards, durable_shard, &manifest) } else { Ok(()) }
        });
        let stored = stored.await;
        self.checkpoint_at = Instant::now();
        stored
    }
}

fn staged_end(shards: &Shards, id: QueueId) -> u64 {
    shards.store().streams().find(id.0).map_or(0, |stream| stream.staged_end())
}

/// Returns whether the staged end has advanced.
fn stage(stream: &Stream, offset: u64, supply: &Supply, end: u64) -> io::Result<bool> {
    match *supply {
        Supply::Chunks { ref bytes, starts_segment } => stream.stage(bytes, starts_segment, end),
        Supply::Expired(first) => stream.stage_from(first.min(end)).map(|()| true),
        Supply::Corrupt(next) => {
            let messages = next.min(end) - offset;
            tracing::error!(
                stream = stream.id(),
                offset,
                messages,
                "messages are corrupt on every replica and are lost"
            );
            stream.stage_gap(next.min(end)).map(|()| true)
        }
        Supply::Unavailable => Ok(false),
    }
}

/// A failure stops the node, because a later sync can succeed although the data is not on disk.
fn sync_streams(shards: &Shards, streams: &StreamStates) -> Result<(), StorageError> {
    let synced = shards.store().streams().sync(streams.iter().map(|(id, _)| id.0));
    synced.inspect_err(|error| shards.failure().give_up(error))
}

fn store_checkpoint(shards: &Shards, durable_shard: u32, manifest: &Manifest) -> Result<(), StorageError> {
    let store = shards.store();
    let position = |(id, _): &(QueueId, State)| {
        let stream = store.streams().find(id.0)?;
        Some((*id, State { next_offset: stream.staged_end(), generation: stream.generation(), ..State::default() }))
    };
    let positions: StreamStates = manifest.streams.iter().filter_map(position).collect();
    sync_streams(shards, &positions)?;
    let path = checkpoint_path(store.dir(), durable_shard);
    snapshot::store_at(&**store.fs(), store.dir(), &path, &put_in_front(&positions, Vec::new()))
}

impl Replica {
    /// Compares the manifest with the local data. If nothing is missing, stores the new state and hands the snapshot to Raft.
    fn next_step(
        &mut self,
        snapshot: SnapshotId,
        manifest: &Manifest,
        fetched: &Fetched,
        absent: &[Span],
    ) -> Result<Step, StorageError> {
        // An entry that is applied later would discard the staged chunks.
        let has_applied_all = self.cluster.view(self.group).is_some_and(|view| view.committed.0 <= self.applied);
        if !self.is_fetching(snapshot) || !has_applied_all || self.leading.is_some() {
            return Ok(Step::Wait);
        }
        let mut queues = manifest.queues.clone();
        let missing = catch_up::localize(&mut queues, &self.shard, &self.reader, fetched);
        let spans = Span::subtract(&missing.spans, absent);
        let behind = |(id, state): &(QueueId, State)| {
            let messages = state.next_offset.saturating_sub(staged_end(&self.shards, *id));
            (messages > 0).then(|| manifest.bytes_of(*id, messages))
        };
        let stream_bytes = manifest.streams.iter().filter_map(behind).reduce(u64::saturating_add);
        if !spans.is_empty() || stream_bytes.is_some() {
            // So would an entry that is replayed after a restart.
            self.save_soon();
            let message_bytes = if spans.is_empty() { 0 } else { missing.bytes };
            return Ok(Step::Fetch { spans, bytes: message_bytes.saturating_add(stream_bytes.unwrap_or(0)) });
        }
        if self.is_saving() || self.is_moving || !fetched.is_current(&self.reader) {
            return Ok(Step::Wait);
        }
        let (streams, mut states, mut shard) = (self.shards.store().streams(), manifest.streams.clone(), Shard::new());
        for (id, state) in &mut states {
            state.generation = streams.find(id.0).map_or(0, |stream| stream.generation());
        }
        sync_streams(&self.shards, &states)?;
        for queue in queues {
            shard.restore(queue.id, queue.into_machine(follower_settings()));
        }
        let restored = Restored { shard, runs: manifest.runs.clone(), streams: states, ..Restored::default() };
        Ok(if self.complete_catch_up(snapshot, restored)? { Step::Done } else { Step::Wait })
    }
}
