//! Incremental catch-up: a follower fetches the messages and stream chunks that a leader's manifest names and that it lacks.
//!
//! Messages go into uncounted segments, and chunks are staged after the end of their streams. The replica's state does not
//! refer to either until everything is durable and Raft has accepted the snapshot. A crash or a new leader therefore leaves
//! the old state intact, and the next catch-up reuses what was stored. On a small disk, `space.rs` deletes obsolete
//! data first.
//!
//! The Raft log does not cover the data of an earlier catch-up or of a repair at startup. After a restore of the other nodes, the same
//! sequence numbers and offsets name other messages. A catch-up therefore verifies that data before it reuses or extends it.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cluster::{SnapshotId, epoch_of};
use durable::catch_up::{self, Fetched};
use durable::shared_copy::{CopyBatch, Identity, SharedCopy};
use durable::stored::Span;
use durable::{Reader, follower_settings, snapshot};
use queue::{QueueId, Shard};
use storage::{NewMessage, SegmentNumber, StorageError};
use stream::{State, Stream, Supply};
use tokio::sync::watch;
use tokio::time::Instant;
use topology::ShardId;

use super::manifest::Manifest;
use super::space::DiskSpace;
use super::{Follower, Transfers};
use crate::context::{ShardContext, blocking};
use crate::fetch::{Batch, Fetcher, OwnCopy, Remaining, replica_epoch};
use crate::replica_snapshot::{Restored, checkpoint_path, mark_reopened};
use crate::replica_state::ReplicaState;
use crate::streams::states::{StreamStates, prepend_states};

/// Fetched data is made durable this often. A crash repeats at most this much of the transfer, or one file with shared messages.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// Fetched messages are written to a segment when they take this much memory.
const MAX_BUFFERED_BYTES: usize = 24 << 20;
/// The bodies of a file with shared messages are written when they take this much memory.
const SHARED_BATCH_BYTES: u64 = 4 << 20;
/// The typical size of an identity in a response, for the rate limit and the metrics.
const IDENTITY_BYTES: u64 = 8;
/// The delay before a step is repeated: the replica is busy, or no other replica has supplied the data.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The delay after a disk error. It doubles with each further error, because every attempt fetches data.
const ERROR_DELAY: Duration = Duration::from_secs(1);
/// The longest such delay. Attempts must continue on a full disk, because the missing messages may have been consumed.
const MAX_ERROR_DELAY: Duration = Duration::from_secs(16);
/// How often progress is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// What a catch-up does next.
enum Step {
    Fetch { spans: Vec<Span>, bytes: u64 },
    Wait,
    Done,
}

/// The task that catches up with one snapshot.
pub(crate) struct CatchUp {
    context: Arc<ShardContext>,
    shard_id: ShardId,
    snapshot: SnapshotId,
    follower: Weak<dyn Follower>,
    reader: Reader,
    manifest: Arc<Manifest>,
    fetcher: Fetcher,
    space: DiskSpace,
    /// Closed when the replica no longer wants this snapshot.
    wanted: watch::Receiver<()>,
    /// The incarnation of the leader when the stored data was verified. A restart of the leader can be a restore.
    verified_incarnation: Option<u64>,
    /// Live messages of the manifest that need not be stored.
    absent: Vec<Span>,
    /// The fetched messages that the next checkpoint writes to a segment.
    buffer: Vec<NewMessage>,
    buffered_bytes: usize,
    /// The delay after the next disk error.
    error_delay: Duration,
    /// Stream chunks were staged since the last checkpoint.
    has_staged: bool,
    received_bytes: u64,
    remaining_bytes: u64,
    checkpoint_at: Instant,
    /// When progress was last logged, and `received_bytes` at that time.
    logged: (Instant, u64),
}

impl CatchUp {
    pub(crate) fn new(
        state: &ReplicaState,
        follower: Weak<dyn Follower>,
        snapshot: SnapshotId,
        manifest: Manifest,
        wanted: watch::Receiver<()>,
    ) -> Self {
        let (context, shard_id, now) = (&state.context, state.id, Instant::now());
        let (index, preferred) = (snapshot.index.0, Some(snapshot.maker));
        let manifest = Arc::new(manifest);
        Self {
            space: DiskSpace::new(Arc::clone(context), shard_id, snapshot, Arc::clone(&manifest), follower.clone()),
            follower,
            context: Arc::clone(context),
            shard_id,
            snapshot,
            reader: state.reader.clone(),
            manifest,
            fetcher: Fetcher { context: Arc::clone(context), shard_id, index, preferred },
            wanted,
            verified_incarnation: None,
            absent: Vec::new(),
            buffer: Vec::new(),
            buffered_bytes: 0,
            error_delay: ERROR_DELAY,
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
            let result = self.attempt().await;
            self.context.integrity().set_lacks_space(self.shard_id, result.as_ref().is_err_and(StorageError::is_full));
            match result {
                Ok(true) => {
                    let (shard, received_bytes) = (self.shard_id.0, self.received_bytes);
                    tracing::info!(shard, received_bytes, "catch-up has fetched all missing data");
                    break;
                }
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(shard = self.shard_id.0, %error, "cannot store data during catch-up; retrying");
                    // The free bytes that this node reports do not show a lack of inodes.
                    if !error.is_full() || platform::lacks_inodes(self.context.store().dir()) {
                        self.context.integrity().count_catch_up_error(&error);
                    }
                    if !error.is_full() {
                        // The verification deletes the segments that this node cannot read. Each attempt would otherwise add a copy.
                        self.verified_incarnation = None;
                    }
                    self.back_off().await;
                }
            }
        }
        self.context.integrity().set_remaining(self.shard_id, None);
        self.context.integrity().set_lacks_space(self.shard_id, false);
    }

    /// Discards the data that was not stored, and waits for the next attempt. New disk space ends the wait.
    async fn back_off(&mut self) {
        (self.buffer, self.buffered_bytes) = (Vec::new(), 0);
        self.space.allow_deletion();
        let (retry_at, free_bytes) = (Instant::now() + self.error_delay, self.space.free_bytes());
        self.error_delay = MAX_ERROR_DELAY.min(2 * self.error_delay);
        loop {
            tokio::time::sleep(ERROR_DELAY).await;
            if Instant::now() >= retry_at || !self.is_wanted() || self.space.has_grown_from(free_bytes) {
                return;
            }
        }
    }

    /// A replica that has joined a later epoch fetches from another history, even before its task has cancelled this catch-up.
    fn is_wanted(&self) -> bool {
        self.wanted.has_changed().is_ok()
            && replica_epoch(&self.context, self.shard_id) == Some(epoch_of(self.snapshot.term))
    }

    /// Whether fetched data is wanted, and has the same history as the stored data.
    fn may_store(&self) -> bool {
        let incarnation = self.context.peers().incarnation_of(self.snapshot.maker);
        self.is_wanted() && incarnation.is_some() && incarnation == self.verified_incarnation
    }

    /// As [`Self::may_store`], but waits while the leader is disconnected. A copy of shared messages would otherwise fetch its bodies
    /// again after each connection reset.
    async fn may_continue(&mut self) -> Result<bool, StorageError> {
        loop {
            match self.context.peers().incarnation_of(self.snapshot.maker) {
                _ if !self.is_wanted() => return Ok(false),
                Some(incarnation) => return Ok(self.verified_incarnation == Some(incarnation)),
                None => self.wait_for_source().await?,
            }
        }
    }

    /// Deletes the uncounted segments and the staged chunks that may belong to another history than the leader's.
    async fn verify(&mut self) -> Result<(), StorageError> {
        let Some(incarnation) = self.context.peers().incarnation_of(self.snapshot.maker) else {
            return self.wait_for_source().await;
        };
        if self.verified_incarnation == Some(incarnation) {
            return Ok(());
        }
        self.verified_incarnation = None;
        self.absent.clear();
        self.verify_segments().await?;
        for (id, state) in &Arc::clone(&self.manifest).streams {
            self.verify_stream(*id, state.next_offset).await?;
        }
        self.checkpoint().await?;
        self.verified_incarnation = Some(incarnation);
        Ok(())
    }

    async fn verify_segments(&mut self) -> Result<(), StorageError> {
        let segments = self.reader.segments().uncounted(self.reader.group());
        if segments.is_empty() {
            return Ok(());
        }
        let manifest = Arc::clone(&self.manifest);
        let live = Arc::new(blocking(move || catch_up::live_messages(&manifest.queues)).await);
        let mut rejected = Vec::new();
        for segment in segments {
            if !self.is_wanted() {
                return Ok(());
            }
            let (reader, manifest, live) = (self.reader.clone(), Arc::clone(&self.manifest), Arc::clone(&live));
            match blocking(move || catch_up::sample(&reader, segment, &manifest.queues, &live)).await? {
                Some(sample) => rejected.extend((!self.matches_replicas(&sample).await?).then_some(segment)),
                None => rejected.push(segment),
            }
        }
        while !rejected.is_empty() && self.is_wanted() {
            let (follower, snapshot) = (self.follower.upgrade(), self.snapshot);
            rejected = blocking(move || {
                if let Some(follower) = follower {
                    follower.between_turns(&mut |it, state| it.release_segments(snapshot, &mut rejected, state));
                }
                rejected
            })
            .await;
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Ok(())
    }

    /// Whether the other replicas have these sorted messages. A message that is corrupt on them counts as equal, because this node
    /// can have the only intact copy of its segment.
    async fn matches_replicas(&mut self, own: &[NewMessage]) -> Result<bool, StorageError> {
        let (context, mut spans) = (Arc::clone(&self.context), Remaining::new(Span::list(own.iter().map(Span::of))));
        let is_own = |message: &NewMessage| {
            own.binary_search_by_key(&Span::of(message), Span::of).is_ok_and(|at| own[at].body == message.body)
        };
        while !spans.is_empty() && self.is_wanted() {
            let permit = context.integrity().catch_up_requests.acquire().await;
            let Some(batch) = self.fetcher.messages(&mut spans, OwnCopy::Intact).await else {
                drop(permit);
                self.wait_for_source().await?;
                continue;
            };
            self.count(batch.bytes() as u64).await;
            if !batch.absent.is_empty() || !batch.messages.iter().all(is_own) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Discards the staged chunks of a stream, unless the other replicas have the last one before `end`, or only corrupt copies of it.
    async fn verify_stream(&mut self, id: QueueId, end: u64) -> Result<(), StorageError> {
        let context = Arc::clone(&self.context);
        let stream = context.store().streams().find(id.0);
        let Some(stream) = stream.filter(|it| it.staged_end() > it.status().next_offset) else { return Ok(()) };
        let own = Arc::clone(&stream);
        let last = blocking(move || own.last_staged_chunk(end)).await;
        let last = last.map_err(StorageError::io("read streams in", context.store().dir()))?;
        while let Some(last) = last.filter(|_| self.is_wanted()) {
            let permit = context.integrity().catch_up_requests.acquire().await;
            let Some(supply) = self.fetcher.current_chunks(id, last.first_offset).await else {
                drop(permit);
                self.wait_for_source().await?;
                continue;
            };
            if let Supply::Chunks { bytes, .. } = &supply {
                self.count(bytes.len() as u64).await;
            }
            if supply.starts_with(&last) || matches!(supply, Supply::Corrupt(_)) {
                return Ok(());
            }
            break;
        }
        if !self.is_wanted() {
            return Ok(());
        }
        tracing::info!(shard = self.shard_id.0, stream = id.0, "catch-up cannot reuse stream chunks; deleting them");
        // The stored checkpoint must not cover the unsynced chunks that replace them.
        self.has_staged = true;
        let follower = self.follower.upgrade();
        // A discard writes back the stream's consumer offsets and publishing IDs, so no entry may be applied meanwhile.
        let discarded = blocking(move || {
            let mut discarded = Ok(());
            follower.inspect(|it| it.between_turns(&mut |_, _| discarded = stream.discard_staged()));
            discarded
        })
        .await;
        discarded.map_err(StorageError::io("write streams in", context.store().dir()))
    }

    /// Compares the manifest with the local data, and fetches the difference. Returns `true` if there was none.
    async fn attempt(&mut self) -> Result<bool, StorageError> {
        if !self.may_store() {
            return self.verify().await.map(|()| false);
        }
        let (context, shard_id, snapshot) = (Arc::clone(&self.context), self.shard_id, self.snapshot);
        let (manifest, reader) = (Arc::clone(&self.manifest), self.reader.clone());
        self.absent = Span::list(std::mem::take(&mut self.absent));
        let (absent, follower) = (self.absent.clone(), self.follower.clone());
        let step = blocking(move || {
            let fetched = Fetched::read(&reader)?;
            // The replica's lock is then held only for a sync of later appends.
            sync_streams(&context, &manifest.streams)?;
            let mut step = Ok(Step::Wait);
            if let Some(follower) = follower.upgrade() {
                follower
                    .between_turns(&mut |it, state| step = it.next_step(snapshot, &manifest, &fetched, &absent, state));
            }
            step
        });
        match step.await? {
            Step::Done => return Ok(true),
            Step::Wait => tokio::time::sleep(RETRY_DELAY).await,
            Step::Fetch { spans, bytes } => {
                self.remaining_bytes = bytes;
                self.context.integrity().set_remaining(shard_id, Some(bytes));
                let spans = self.fetch_shared(spans).await?;
                self.fetch_messages(Remaining::new(spans)).await?;
                for (id, state) in &Arc::clone(&self.manifest).streams {
                    self.fetch_stream(*id, state.next_offset).await?;
                }
                self.checkpoint().await?;
            }
        }
        Ok(false)
    }

    /// Fetches the messages that several queues share, with one segment for each of the leader's files. Returns the messages to fetch
    /// queue by queue. After an interruption, the next attempt fetches the rest of the shared ones.
    async fn fetch_shared(&mut self, spans: Vec<Span>) -> Result<Vec<Span>, StorageError> {
        let manifest = Arc::clone(&self.manifest);
        let (files, mut unshared) = blocking(move || {
            let files = catch_up::by_shared_file(&manifest.queues, &spans);
            let unshared = Span::subtract(&spans, &Span::list(files.iter().flatten().copied()));
            (files, unshared)
        })
        .await;
        for file in files {
            unshared.extend(self.fetch_shared_file(Remaining::new(file)).await?);
        }
        Ok(Span::list(unshared))
    }

    /// Stores the messages that have an identity, and returns those that have none. References cannot leave their segment, so the
    /// segment is synced only at the end.
    async fn fetch_shared_file(&mut self, mut spans: Remaining) -> Result<Vec<Span>, StorageError> {
        let (context, mut unidentified) = (Arc::clone(&self.context), Vec::<Span>::new());
        let mut copy = SharedCopy::new(&self.reader, true);
        while !spans.is_empty() && self.may_continue().await? {
            let permit = context.integrity().catch_up_requests.acquire().await;
            let Some((covered, identities)) = self.fetcher.identities(&mut spans).await else {
                drop(permit);
                self.wait_for_source().await?;
                continue;
            };
            if !identities.is_empty() {
                self.count(identities.len() as u64 * IDENTITY_BYTES).await;
            }
            drop(permit);
            unidentified.extend(Span::subtract(&covered, &Span::list(identities.iter().map(Identity::span))));
            let mut rest = identities.as_slice();
            while !rest.is_empty() {
                let (part, later) = rest.split_at(copy.batch_length(rest, SHARED_BATCH_BYTES));
                rest = later;
                let Some(batch) = self.fetch_bodies(&copy, part).await? else { break };
                copy = blocking(move || copy.add(batch, |_, _| false).map(|()| copy)).await?;
                self.checkpoint_if_due().await?;
            }
        }
        if !blocking(move || copy.finish()).await?.is_empty() {
            self.reset_error_delay();
        }
        Ok(unidentified)
    }

    /// Fetches one message for each body that `copy` lacks. Returns `None` if the data may no longer be stored.
    async fn fetch_bodies(
        &mut self,
        copy: &SharedCopy,
        identities: &[Identity],
    ) -> Result<Option<CopyBatch>, StorageError> {
        // The estimate counts a shared message once for each queue.
        let counted_bytes: u64 = identities.iter().map(|it| u64::from(it.body.location.length)).sum();
        let remaining_bytes = self.remaining_bytes.saturating_sub(counted_bytes);
        let mut wanted = Span::list(identities.iter().map(Identity::span));
        let (mut batch, mut bytes) = (CopyBatch { messages: Vec::new(), identities: identities.to_vec() }, 0);
        loop {
            let mut to_read = Remaining::new(copy.to_read(&batch, &wanted));
            if to_read.is_empty() {
                self.remaining_bytes = remaining_bytes;
                return Ok(self.may_continue().await?.then_some(batch));
            }
            while !to_read.is_empty() {
                let Some(fetched) = self.fetch_batch(&mut to_read, bytes).await? else { return Ok(None) };
                bytes += fetched.bytes();
                wanted = Span::subtract(&wanted, &fetched.absent);
                batch.messages.extend(fetched.messages);
                self.absent.extend(fetched.absent);
            }
        }
    }

    async fn fetch_messages(&mut self, mut spans: Remaining) -> Result<(), StorageError> {
        while !spans.is_empty()
            && let Some(batch) = self.fetch_batch(&mut spans, self.buffered_bytes).await?
        {
            self.buffered_bytes += batch.bytes();
            self.buffer.extend(batch.messages);
            self.absent.extend(batch.absent);
            self.checkpoint_if_due().await?;
        }
        Ok(())
    }

    /// Fetches the front of `spans`, and waits for disk space and a source if necessary. `unwritten_bytes` were fetched earlier.
    /// Returns `None` if the data may no longer be stored.
    async fn fetch_batch(
        &mut self,
        spans: &mut Remaining,
        unwritten_bytes: usize,
    ) -> Result<Option<Batch>, StorageError> {
        let context = Arc::clone(&self.context);
        while self.may_continue().await? {
            if !self.space.make_room(unwritten_bytes as u64).await? {
                continue;
            }
            let permit = context.integrity().catch_up_requests.acquire().await;
            let Some(batch) = self.fetcher.messages(spans, OwnCopy::Absent).await else {
                drop(permit);
                self.wait_for_source().await?;
                continue;
            };
            // Other shards need the permit while this one waits for its leader.
            let _permit = self.may_store().then_some(permit);
            if !self.may_continue().await? {
                break;
            }
            self.count(batch.bytes() as u64).await;
            return Ok(Some(batch));
        }
        Ok(None)
    }

    async fn fetch_stream(&mut self, id: QueueId, end: u64) -> Result<(), StorageError> {
        let context = Arc::clone(&self.context);
        while self.may_store() {
            let offset = staged_end(&context, id);
            if offset >= end {
                break;
            }
            if !self.space.make_room(self.buffered_bytes as u64).await? {
                continue;
            }
            let permit = context.integrity().catch_up_requests.acquire().await;
            let supply = self.fetcher.chunks(id, offset).await;
            if let Supply::Chunks { bytes, .. } = &supply {
                self.count(bytes.len() as u64).await;
            }
            drop(permit);
            if !self.may_store() {
                break;
            }
            if matches!(supply, Supply::Expired(_)) && !self.record_deletion().await? {
                self.wait_for_source().await?;
                continue;
            }
            let stream = context.store().streams().of(id.0);
            let staging_context = Arc::clone(&context);
            let staged = blocking(move || stage(&staging_context, &stream, offset, &supply, end)).await;
            if staged.map_err(StorageError::io("write streams in", context.store().dir()))? {
                self.has_staged = true;
                self.checkpoint_if_due().await?;
            } else {
                self.wait_for_source().await?;
            }
        }
        Ok(())
    }

    /// Returns whether the data that the snapshot no longer has may be deleted.
    async fn record_deletion(&self) -> Result<bool, StorageError> {
        let (follower, snapshot) = (self.follower.upgrade(), self.snapshot);
        blocking(move || {
            let mut recorded = Ok(false);
            if let Some(follower) = follower {
                follower.between_turns(&mut |it, state| recorded = it.record_deletion(snapshot, state));
            }
            recorded
        })
        .await
    }

    async fn count(&mut self, bytes: u64) {
        self.received_bytes += bytes;
        self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes);
        let integrity = self.context.integrity();
        integrity.count_received(bytes);
        integrity.set_remaining(self.shard_id, Some(self.remaining_bytes));
        integrity.catch_up_rate.consume(bytes).await;
    }

    async fn wait_for_source(&mut self) -> Result<(), StorageError> {
        tokio::time::sleep(RETRY_DELAY).await;
        self.checkpoint_if_due().await
    }

    async fn checkpoint_if_due(&mut self) -> Result<(), StorageError> {
        if self.logged.0.elapsed() >= LOG_INTERVAL {
            let Self { shard_id: ShardId(shard), received_bytes, remaining_bytes, .. } = *self;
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
        let (context, manifest, shard_id) = (Arc::clone(&self.context), Arc::clone(&self.manifest), self.shard_id);
        let group = self.reader.group();
        let has_data = has_staged || !messages.is_empty();
        self.buffered_bytes = 0;
        let stored = blocking(move || {
            let store = context.store();
            store.segments().store(group, &messages)?;
            if has_staged { store_checkpoint(&context, shard_id, &manifest) } else { mark_reopened(store, shard_id) }
        });
        let stored = stored.await;
        self.checkpoint_at = Instant::now();
        if stored.is_ok() && has_data {
            self.reset_error_delay();
        }
        stored
    }

    /// Data was stored. That is no progress on a failing disk, which may be unable to read the data.
    fn reset_error_delay(&mut self) {
        if self.context.integrity().catch_up_error().is_none() {
            self.error_delay = ERROR_DELAY;
        }
    }
}

fn staged_end(context: &ShardContext, id: QueueId) -> u64 {
    context.store().streams().find(id.0).map_or(0, |stream| stream.staged_end())
}

/// Writes the unwritten chunks of a stream, which block staging, into the space of its segments before `first_retained`.
fn expire_unwritten(stream: &Stream, first_retained: u64) -> io::Result<()> {
    let mut written_end = None;
    while stream.has_unwritten() && written_end != Some(stream.status().next_offset) {
        written_end = Some(stream.status().next_offset);
        stream.expire_before(first_retained);
        stream.write_unwritten()?;
    }
    Ok(())
}

/// Returns whether the staged end has advanced.
fn stage(context: &ShardContext, stream: &Stream, offset: u64, supply: &Supply, end: u64) -> io::Result<bool> {
    match *supply {
        Supply::Chunks { ref bytes, starts_segment } => stream.stage(bytes, starts_segment, end),
        Supply::Expired(first) => {
            expire_unwritten(stream, first.min(end))?;
            stream.stage_from(first.min(end)).map(|()| true)
        }
        Supply::Corrupt(next) => {
            let messages = next.min(end) - offset;
            tracing::error!(
                stream = stream.id(),
                offset,
                messages,
                "messages are corrupt on every replica and are lost"
            );
            let loss = format!(
                "At least {messages} messages of a stream are corrupt on every replica, from offset {offset} on"
            );
            context.integrity().record_loss(loss);
            stream.stage_gap(next.min(end)).map(|()| true)
        }
        Supply::Unavailable => Ok(false),
    }
}

/// A failure stops the node, because a later sync can succeed although the data is not on disk.
fn sync_streams(context: &ShardContext, streams: &StreamStates) -> Result<(), StorageError> {
    let synced = context.store().streams().sync(streams.iter().map(|(id, _)| id.0));
    synced.inspect_err(|error| context.failure().give_up(error))
}

fn store_checkpoint(context: &ShardContext, shard_id: ShardId, manifest: &Manifest) -> Result<(), StorageError> {
    let store = context.store();
    let position = |(id, _): &(QueueId, State)| {
        let stream = store.streams().find(id.0)?;
        Some((*id, State { next_offset: stream.staged_end(), generation: stream.generation(), ..State::default() }))
    };
    let positions: StreamStates = manifest.streams.iter().filter_map(position).collect();
    sync_streams(context, &positions)?;
    let path = checkpoint_path(store.dir(), shard_id);
    snapshot::store_at(&**store.fs(), store.dir(), &path, &prepend_states(&positions, Vec::new()))
}

impl Transfers {
    /// Releases those of `segments` that are still uncounted, and clears the list. Does nothing during a compaction, because its output
    /// is uncounted too.
    fn release_segments(&self, snapshot: SnapshotId, segments: &mut Vec<SegmentNumber>, state: &ReplicaState) {
        if !self.is_fetching(snapshot) || state.is_moving() {
            return;
        }
        let uncounted = state.reader.segments().uncounted(state.reader.group());
        segments.retain(|segment| uncounted.binary_search(segment).is_ok());
        tracing::info!(shard = state.id.0, count = segments.len(), "catch-up cannot reuse segments; deleting them");
        segments.drain(..).for_each(|segment| state.reader.segments().retain(segment, 0));
    }

    /// Compares the manifest with the local data. If nothing is missing, stores the new state and hands the snapshot to Raft.
    fn next_step(
        &mut self,
        snapshot: SnapshotId,
        manifest: &Manifest,
        fetched: &Fetched,
        absent: &[Span],
        state: &mut ReplicaState,
    ) -> Result<Step, StorageError> {
        // An entry that is applied later would discard the staged chunks.
        let has_applied_all = state.group.view().is_some_and(|view| state.has_applied_all(&view));
        // The syncs below hold the lock that this node's clients of the shard need.
        if !self.is_fetching(snapshot) || !has_applied_all || state.reader.log().is_stalled() {
            return Ok(Step::Wait);
        }
        let mut queues = manifest.queues.clone();
        // After a restore of the other nodes, the snapshot can have data that an earlier catch-up has deleted.
        let trusts_removals = self.deletions.are_included_in(snapshot, state.applied);
        let missing = catch_up::localize(&mut queues, &state.queues, &state.reader, fetched, trusts_removals);
        let spans = Span::subtract(&missing.spans, absent);
        let behind = |(id, stream_state): &(QueueId, State)| {
            let messages = stream_state.next_offset.saturating_sub(staged_end(&state.context, *id));
            (messages > 0).then(|| manifest.bytes_of(*id, messages))
        };
        let stream_bytes = manifest.streams.iter().filter_map(behind).reduce(u64::saturating_add);
        if !spans.is_empty() || stream_bytes.is_some() {
            // An entry that is replayed after a restart would also discard the staged chunks.
            state.request_snapshot_if_changed();
            let message_bytes = if spans.is_empty() { 0 } else { missing.bytes };
            return Ok(Step::Fetch { spans, bytes: message_bytes.saturating_add(stream_bytes.unwrap_or(0)) });
        }
        if state.is_storing_snapshot() || state.is_moving() || !fetched.is_current(&state.reader) {
            return Ok(Step::Wait);
        }
        let (streams, mut states, mut shard) =
            (state.context.store().streams(), manifest.streams.clone(), Shard::new());
        for (id, stream_state) in &mut states {
            stream_state.generation = streams.find(id.0).map_or(0, |stream| stream.generation());
        }
        sync_streams(&state.context, &states)?;
        for queue in queues {
            shard.restore(queue.id, queue.into_machine(follower_settings()));
        }
        let restored = Restored { shard, runs: manifest.runs.clone(), streams: states, ..Restored::default() };
        let unverified = manifest.streams.iter().filter(|_| !trusts_removals);
        let first_offsets = unverified.map(|(id, _)| (*id, manifest.first_offset(*id))).collect();
        Ok(if self.complete_catch_up(snapshot, restored, first_offsets, state)? { Step::Done } else { Step::Wait })
    }
}
