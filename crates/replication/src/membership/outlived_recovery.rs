//! Remembers the recovered clusters beside which this node has served with a majority.
//!
//! Such a node can have confirmed messages that those clusters lack. Neither a restart nor a later loss of its majority may let
//! them dismiss it. A later recovery has another cluster ID, and dismisses the node as usual.

use bytes::Bytes;
use cluster::MAX_MEMBERS;
use cluster::formation::Id;
use parking_lot::Mutex;
use storage::Snapshots;

/// The name of the snapshot. Its contents are the cluster IDs, oldest first.
const NAME: &str = "outlived-recovery";
/// Each other member can have been recovered separately, and each failover drill adds an ID. Beyond this number, the oldest is dropped.
const MAX_CLUSTERS: usize = 8 * MAX_MEMBERS;

pub(super) struct OutlivedRecovery {
    snapshots: Snapshots,
    clusters: Mutex<Vec<Id>>,
}

impl OutlivedRecovery {
    /// An unreadable record counts as missing. A dismissed node keeps its data.
    pub(super) fn load(snapshots: Snapshots) -> Self {
        let clusters = snapshots.load(NAME).ok().flatten().map(|loaded| loaded.contents.as_chunks().0.to_vec());
        Self { snapshots, clusters: Mutex::new(clusters.unwrap_or_default()) }
    }

    pub(super) fn is_of(&self, recovered: Id) -> bool {
        self.clusters.lock().contains(&recovered)
    }

    pub(super) fn record(&self, recovered: Id) {
        let mut clusters = self.clusters.lock();
        if clusters.contains(&recovered) {
            return;
        }
        let surplus = (clusters.len() + 1).saturating_sub(MAX_CLUSTERS);
        clusters.drain(..surplus);
        clusters.push(recovered);
        let contents = [Bytes::from(clusters.concat())];
        // The scrub repairs a corrupt generation from the other one.
        let store = || (0..2).try_for_each(|_| self.snapshots.store(NAME, &contents).map(drop));
        if let Err(error) = runtime::background::in_place(store) {
            tracing::warn!(%error, "cannot record the split from a recovered node; that node can dismiss this one after a restart");
        }
    }
}
