//! The replicas that a node had before its repair at startup.
//!
//! `recover_shard` can replace one of their shards before the node has caught up. Its kept files and its quarantined log can then have
//! the only copy of confirmed messages.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use cluster::{StoredEnd, epoch_of};
use durable::rejoin::PendingRepair;
use durable::{Store, shard_group};
use storage::{GroupId, Log, Term};
use topology::ShardId;

use crate::context::{ShardContext, blocking};

/// The epoch of each group that has entries in the quarantined log. `None` if that log is missing or unreadable.
type Epochs = Option<BTreeMap<GroupId, u64>>;

/// Reads the quarantined log once, and only if a shard has ever been recovered.
#[derive(Debug, Default)]
pub struct FormerReplicas(OnceLock<Epochs>);

impl FormerReplicas {
    /// Whether the shard was recovered after the last entry of this node's former replica. Without a readable log, that is assumed of
    /// every recovered shard.
    pub async fn is_replaced(&self, context: &ShardContext, shard: ShardId) -> bool {
        let epoch = context.membership().epoch(shard);
        epoch > 0 && self.former_epoch(context, shard).await.is_some_and(|former| former < epoch)
    }

    /// Whether this node's former replica had the shard's current epoch.
    pub async fn is_current(&self, context: &ShardContext, shard: ShardId) -> bool {
        self.former_epoch(context, shard).await == Some(context.membership().epoch(shard))
    }

    /// `None` if the node had no replica of the shard.
    async fn former_epoch(&self, context: &ShardContext, shard: ShardId) -> Option<u64> {
        let epochs = match self.0.get() {
            Some(epochs) => epochs,
            None => {
                let store = Arc::clone(context.store());
                let epochs = blocking(move || read_epochs(&store)).await;
                self.0.get_or_init(|| epochs)
            }
        };
        epochs.as_ref().map_or(Some(0), |epochs| epochs.get(&shard_group(shard)).copied())
    }
}

fn read_epochs(store: &Store) -> Epochs {
    let log = PendingRepair::load(&**store.fs(), store.dir())?.open_quarantined_log(store.fs(), store.dir())?;
    let epoch = |log: &Log, group| match StoredEnd::read(log, group) {
        Some(end) => (end.last.index > 0).then(|| epoch_of(Term(end.last.min_term))),
        None => Some(0),
    };
    let groups = log.groups();
    // Corruption can hide all groups.
    (!groups.is_empty()).then(|| groups.into_iter().filter_map(|group| Some((group, epoch(&log, group)?))).collect())
}
