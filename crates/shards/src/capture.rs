//! Captures durable shards for a backup, without pausing them. One replica of each shard takes part, and they can be on different nodes.
//!
//! The replicas take their snapshots at different moments, and each can be behind its leader. A message that moves between two shards
//! could therefore be in neither snapshot. To prevent that, each replica also records the messages that it enqueues after its
//! snapshot. The recording ends after a read barrier that starts when the snapshots of all nodes exist.
//!
//! At that moment, a moving message is committed in at least one queue, because it is removed from its source only after its target has
//! committed it. The replica of that queue has not applied its removal before the snapshot, and has applied its enqueue by the end of
//! the barrier. The message is thus in the snapshot or in the recording. It can also be captured in two queues.

use std::sync::Arc;
use std::time::Duration;

use durable::Capture;
use inboxes::ReplicaInput;
use queue::QueueId;
use storage::FileNumber;
use tokio::sync::oneshot;
use topology::{ConnectionId, ShardId};

use crate::shards::Shards;

/// The target of a barrier's empty record. No stream has this ID, so the record has no effect.
const NO_STREAM: QueueId = QueueId(0);
/// How often a leader with a full log checks whether it has applied all committed entries.
const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// After this time without a commit, the log is taken to be waiting for disk space.
const STALLED_AFTER: Duration = Duration::from_secs(5);

/// While this value exists, no log file or segment is deleted or compacted.
#[derive(Debug)]
pub struct PinnedFiles {
    shards: Arc<Shards>,
    /// The retained log files. Newer files stay as long as these do.
    files: std::ops::Range<u64>,
}

impl Drop for PinnedFiles {
    fn drop(&mut self) {
        self.files.clone().for_each(|file| self.shards.store().log().release(FileNumber(file), 1));
        *self.shards.pins.lock() -= 1;
    }
}

impl Shards {
    /// Pins the files. A capture that starts afterwards can be read until the result is dropped.
    pub fn pin_files(self: &Arc<Self>) -> PinnedFiles {
        *self.pins.lock() += 1;
        let log = self.store().log();
        // The oldest files may be about to be deleted, so all of them are retained.
        let files = log.oldest_file().0..log.end().0.0 + 1;
        files.clone().for_each(|file| log.retain(FileNumber(file), 1));
        PinnedFiles { shards: Arc::clone(self), files }
    }

    /// Starts a capture on this node's replica of each of these shards, and waits for the snapshots. The caller passes
    /// [`Shards::read_barrier`] before it finishes the captures.
    pub async fn start_captures(&self, shard_ids: &[ShardId]) -> Vec<Arc<Capture>> {
        let start = |shard_id: &ShardId| {
            let (capture, (done, started)) = (Arc::<Capture>::default(), oneshot::channel());
            self.table().send_to_replica(*shard_id, ReplicaInput::Capture(Arc::downgrade(&capture), done));
            (capture, started)
        };
        let (captures, responses): (Vec<_>, Vec<_>) = shard_ids.iter().map(start).unzip();
        for started in responses {
            // A capture that has not started fails when it is finished.
            let _ = started.await;
        }
        captures
    }

    /// Waits until this node's replicas of these shards have applied everything that was committed before the call. `new_id` returns
    /// unused connection IDs. Returns `false` on timeout, or if a replica is not open.
    pub async fn read_barrier(self: &Arc<Self>, shard_ids: &[ShardId], new_id: impl Fn() -> ConnectionId) -> bool {
        let mut barriers = tokio::task::JoinSet::new();
        for &shard_id in shard_ids {
            let (shards, id) = (Arc::clone(self), new_id());
            barriers.spawn(async move {
                tokio::select! {
                    is_passed = shards.stream_barrier(id, shards.table().durable_slot(shard_id), NO_STREAM.of_stream()) => is_passed,
                    () = shards.caught_up_with_full_log(shard_id) => true,
                }
            });
        }
        while let Some(result) = barriers.join_next().await {
            if !result.unwrap_or(false) {
                return false;
            }
        }
        true
    }

    /// A full log accepts no barrier record. A leader with a lease knows the commit index without one, so a node with a full disk can
    /// still be backed up.
    async fn caught_up_with_full_log(&self, shard_id: ShardId) {
        let started = tokio::time::Instant::now();
        loop {
            tokio::time::sleep(APPLY_POLL_INTERVAL).await;
            if (self.is_log_full() || started.elapsed() > STALLED_AFTER) && self.is_current_leader(shard_id) {
                return;
            }
        }
    }
}
