//! Remembers the recovered cluster beside which this node has served with a majority.
//!
//! Such a node can have confirmed messages that the recovered cluster lacks. Neither a restart nor a later loss of its majority may let
//! that cluster dismiss it. A later recovery has another cluster ID, and dismisses the node as usual.

use bytes::Bytes;
use cluster::formation::Id;
use parking_lot::Mutex;
use storage::Snapshots;

/// The name of the snapshot. Its contents are the cluster ID.
const NAME: &str = "outlived-recovery";

pub(super) struct OutlivedRecovery {
    snapshots: Snapshots,
    cluster: Mutex<Option<Id>>,
}

impl OutlivedRecovery {
    /// An unreadable record counts as missing. A dismissed node keeps its data.
    pub(super) fn load(snapshots: Snapshots) -> Self {
        let cluster = snapshots.load(NAME).ok().flatten().and_then(|loaded| loaded.contents[..].try_into().ok());
        Self { snapshots, cluster: Mutex::new(cluster) }
    }

    pub(super) fn is_of(&self, recovered: Id) -> bool {
        *self.cluster.lock() == Some(recovered)
    }

    pub(super) fn record(&self, recovered: Id) {
        let mut cluster = self.cluster.lock();
        if cluster.replace(recovered) == Some(recovered) {
            return;
        }
        let contents = [Bytes::copy_from_slice(&recovered)];
        // The scrub repairs a corrupt generation from the other one.
        let store = || (0..2).try_for_each(|_| self.snapshots.store(NAME, &contents).map(drop));
        if let Err(error) = runtime::background::in_place(store) {
            tracing::warn!(%error, "cannot record the split from a recovered node; that node can dismiss this one after a restart");
        }
    }
}
