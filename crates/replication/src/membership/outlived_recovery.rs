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
    state: Mutex<State>,
}

struct State {
    clusters: Vec<Id>,
    has_failed_write: bool,
}

impl OutlivedRecovery {
    /// An unreadable record counts as missing. A dismissed node keeps its data.
    pub(super) fn load(snapshots: Snapshots) -> Self {
        let clusters = snapshots.load(NAME).ok().flatten().map(|loaded| loaded.contents.as_chunks().0.to_vec());
        Self { snapshots, state: Mutex::new(State { clusters: clusters.unwrap_or_default(), has_failed_write: false }) }
    }

    pub(super) fn is_of(&self, recovered: Id) -> bool {
        self.state.lock().clusters.contains(&recovered)
    }

    /// A recovered node repeats its notice, so the next call retries a failed write.
    pub(super) fn record(&self, recovered: Id) {
        let State { clusters, has_failed_write } = &mut *self.state.lock();
        if !clusters.contains(&recovered) {
            clusters.drain(..(clusters.len() + 1).saturating_sub(MAX_CLUSTERS));
            clusters.push(recovered);
        } else if !*has_failed_write {
            return;
        }
        let contents = [Bytes::from(clusters.concat())];
        // The scrub repairs a corrupt generation from the other one.
        let store = || (0..2).try_for_each(|_| self.snapshots.store(NAME, &contents).map(drop));
        let result = runtime::background::in_place(store);
        if let (false, Err(error)) = (std::mem::replace(has_failed_write, result.is_err()), result) {
            tracing::warn!(%error, "cannot record the split from a recovered node; that node can dismiss this one after a restart");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use storage::SimFs;

    use super::*;

    #[test]
    fn a_record_that_a_full_disk_has_refused_is_stored_at_the_next_notice() {
        let (fs, recovered) = (SimFs::new(1), [9; 16]);
        let snapshots = Snapshots::open(Arc::new(fs.clone()), "snapshots".as_ref(), [7; 16]).expect("the disk works");
        let record = OutlivedRecovery::load(snapshots.clone());
        fs.set_capacity(fs.used_bytes());
        record.record(recovered);
        assert!(record.is_of(recovered) && !OutlivedRecovery::load(snapshots.clone()).is_of(recovered));
        fs.set_capacity(u64::MAX);
        record.record(recovered);
        assert!(OutlivedRecovery::load(snapshots).is_of(recovered));
    }
}
