//! The replicas that a node had before its repair at startup.
//!
//! `recover_shard` can replace one of their shards before the node has caught up. Its kept files and its quarantined log can then have
//! the only copy of confirmed messages.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use cluster::{MemberId, StoredEnd, epoch_of};
use durable::rejoin::PendingRepair;
use durable::{Store, shard_group};
use storage::{GroupId, Log, Term};
use topology::ShardId;

use crate::context::{ShardContext, blocking};

/// The epoch of each group that has entries in the quarantined log. `None` if that log is missing or unreadable.
type Epochs = Option<BTreeMap<GroupId, u64>>;

/// What this node knows of the member that it was.
#[derive(Debug, Default)]
pub struct FormerReplicas {
    member: OnceLock<MemberId>,
    /// The quarantined log is read once, and only if a shard has ever been recovered.
    epochs: OnceLock<Epochs>,
}

impl FormerReplicas {
    /// This node's member ID before a repair that was pending at its start.
    pub fn member(&self) -> Option<MemberId> {
        self.member.get().copied()
    }

    pub(crate) fn set_member(&self, member: MemberId) {
        self.member.get_or_init(|| member);
    }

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
        let epochs = match self.epochs.get() {
            Some(epochs) => epochs,
            None => {
                let store = Arc::clone(context.store());
                let epochs = blocking(move || read_epochs(&store)).await;
                self.epochs.get_or_init(|| epochs)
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
