//! Makes room for a catch-up on a disk that cannot hold both the replica's old data and the data that it fetches.
//!
//! The manifest shows which local messages have been consumed, expired or deleted since. The replica deletes those before
//! the catch-up ends, but only if it needs the space: an operator can still recover them if the other nodes are lost.
//! `early_deletions.rs` detects a restore that undoes those removals.

use std::sync::{Arc, Weak};
use std::time::Duration;

use cluster::SnapshotId;
use durable::catch_up;
use storage::StorageError;
use tokio::time::Instant;
use topology::ShardId;

use super::manifest::Manifest;
use super::{Follower, Transfers};
use crate::context::{ShardContext, blocking};
use crate::replica_state::ReplicaState;
use crate::streams::states::streams_of;

/// Free space that covers the responses in flight.
const MARGIN_BYTES: u64 = 4 << 20;
/// The write-ahead log creates its next file only if this many files fit.
const SPARE_LOG_FILES: u64 = 2;
/// How long a catch-up waits for compaction to free space. After that, the live data does not fit, and the disk alarm is justified.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a waiting catch-up checks the free space.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Watches the free disk space during one catch-up.
pub(crate) struct DiskSpace {
    context: Arc<ShardContext>,
    shard_id: ShardId,
    snapshot: SnapshotId,
    manifest: Arc<Manifest>,
    has_deleted_obsolete: bool,
    follower: Weak<dyn Follower>,
    waiting_since: Option<Instant>,
}

impl DiskSpace {
    pub(crate) fn new(
        context: Arc<ShardContext>,
        shard_id: ShardId,
        snapshot: SnapshotId,
        manifest: Arc<Manifest>,
        follower: Weak<dyn Follower>,
    ) -> Self {
        Self { context, shard_id, snapshot, manifest, has_deleted_obsolete: false, follower, waiting_since: None }
    }

    /// The free disk space; `u64::MAX` if it is unknown.
    pub(crate) fn free_bytes(&self) -> u64 {
        let store = self.context.store();
        store.fs().free_bytes(store.dir()).unwrap_or(u64::MAX)
    }

    /// Whether the free space exceeds an earlier value by enough for further responses.
    pub(crate) fn has_grown_from(&self, free_bytes: u64) -> bool {
        self.free_bytes() > free_bytes.saturating_add(MARGIN_BYTES)
    }

    /// Permits another deletion after a failed attempt. Unwritten stream chunks can have taken the space, and can be obsolete too.
    pub(crate) fn allow_deletion(&mut self) {
        self.has_deleted_obsolete = false;
    }

    /// Returns whether the next request may be sent. Otherwise it has waited briefly, because the response would set the disk alarm.
    /// `buffered_bytes` are fetched, but not written yet.
    pub(crate) async fn make_room(&mut self, buffered_bytes: u64) -> Result<bool, StorageError> {
        let (context, shard_id, snapshot) = (Arc::clone(&self.context), self.shard_id, self.snapshot);
        let (integrity, free_bytes) = (self.context.integrity(), self.free_bytes());
        let limit = integrity.disk_free_limit();
        let spare = free_bytes.saturating_sub(limit).saturating_sub(buffered_bytes + MARGIN_BYTES);
        let log_bytes = SPARE_LOG_FILES * u64::from(self.context.settings().log_file_bytes);
        let needed = integrity.catch_up_remaining_bytes().unwrap_or(0).saturating_add(log_bytes);
        if spare < needed && !self.has_deleted_obsolete {
            let manifest = Arc::clone(&self.manifest);
            tracing::info!(
                shard = shard_id.0,
                free_bytes,
                "catch-up needs disk space; deleting obsolete messages first"
            );
            if let Some(follower) = self.follower.upgrade() {
                blocking(move || {
                    let mut deleted = Ok(());
                    follower.between_turns(&mut |it, state| deleted = it.delete_obsolete(snapshot, &manifest, state));
                    deleted
                })
                .await?;
            }
            self.has_deleted_obsolete = true;
            return Ok(false);
        }
        if spare > 0 || self.waiting_since.get_or_insert_with(Instant::now).elapsed() > COMPACTION_TIMEOUT {
            return Ok(true);
        }
        if let Err(error) = blocking(move || context.store().log().release_free_files()).await {
            tracing::debug!(%error, "cannot delete spare write-ahead log files");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(false)
    }
}

impl Transfers {
    /// Deletes the queue messages and stream segments that the leader no longer has. Blocks.
    fn delete_obsolete(
        &mut self,
        snapshot: SnapshotId,
        manifest: &Manifest,
        state: &mut ReplicaState,
    ) -> Result<(), StorageError> {
        if !self.record_deletion(snapshot, state)? {
            return Ok(());
        }
        for id in streams_of(&state.queues).into_iter().chain(manifest.streams.iter().map(|(id, _)| *id)) {
            if let Some(stream) = state.context.store().streams().find(id.0) {
                stream.expire_before(manifest.first_offset(id));
            }
        }
        state.remove_unlogged(|shard| catch_up::remove_obsolete(&manifest.queues, shard));
        Ok(())
    }
}
