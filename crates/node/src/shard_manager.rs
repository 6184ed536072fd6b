//! Opens and closes this node's replicas to match the [`ShardMap`](replication::ShardMap).

use std::sync::Arc;
use std::time::Duration;

use cluster::{ClusterError, MemberId, epoch_of};
use durable::shard_group;
use replication::ClosedGroup;
use runtime::abort_on_panic;
use shards::Shards;
use topology::ShardId;

/// The delay before a manager repeats a step that had to wait.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Starts a manager for each shard, including those that are added later. The node must have opened its groups.
pub(crate) async fn manage_shards(shards: Arc<Shards>) {
    let (mut changes, mut managed) = (shards.membership().watch_placement(), 0);
    loop {
        for shard in shards.table().shard_ids().skip(managed) {
            abort_on_panic::spawn(ShardManager { shards: Arc::clone(&shards), shard }.run());
            managed += 1;
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Manages one durable shard. Each shard has its own task, because closing a replica can wait for a backup.
struct ShardManager {
    shards: Arc<Shards>,
    shard: ShardId,
}

/// What the local replica needs next.
enum Step {
    /// It opens, and begins the group with these voters if it has no stored state.
    Open(Vec<MemberId>),
    /// It is fenced, and becomes the only voter of the new epoch.
    FoundEpoch,
    /// It is fenced, and the new epoch has a leader. Until then, it is kept as a candidate for another recovery.
    Discard,
    /// It closes when the leader has removed this node from the group.
    Close,
}

impl ShardManager {
    /// Runs until the node exits.
    async fn run(self) {
        let mut changes = self.shards.membership().watch_placement();
        loop {
            match self.next_step() {
                Some(step) => match self.execute(step).await {
                    Ok(true) => {}
                    Ok(false) => tokio::time::sleep(RETRY_INTERVAL).await,
                    Err(error) => return self.shards.failure().give_up(&error),
                },
                None if changes.changed().await.is_err() => return,
                None => {}
            }
        }
    }

    fn next_step(&self) -> Option<Step> {
        let (shard, me, membership) = (self.shard, self.shards.peers().me(), self.shards.membership());
        let (map, epoch) = (membership.shard_map(), membership.epoch(shard));
        // `warrenmq recover` makes this node the founder of every shard.
        let (founders, is_assigned) = if membership.formation().is_recovering() {
            (vec![me], true)
        } else {
            // The map follows a new epoch in a moment.
            let record_epoch = map.rules().shards.get(&shard_group(shard)).map_or(0, |record| record.epoch);
            (map.founders(shard).to_vec(), map.has_replica(shard, me).filter(|_| record_epoch == epoch)?)
        };
        let is_founder = founders.contains(&me);
        let Some(view) = self.shards.groups().status(shard) else {
            let begins_group = is_founder && (epoch == 0 || membership.formation().is_recovering());
            return (is_assigned || is_founder).then(|| Step::Open(if begins_group { founders } else { Vec::new() }));
        };
        match epoch_of(view.term) < epoch {
            true if is_founder => Some(Step::FoundEpoch),
            true => founders.is_empty().then_some(Step::Discard),
            false => (!is_assigned && !is_founder).then_some(Step::Close),
        }
    }

    /// Returns whether the step is done.
    async fn execute(&self, step: Step) -> Result<bool, ClusterError> {
        let (shard, groups, membership) = (self.shard, self.shards.groups(), self.shards.membership());
        let group = groups.handle(shard_group(shard));
        Ok(match step {
            Step::Open(founders) => {
                shards::open_replica(&self.shards, shard);
                membership.open_group(shard, &founders)?;
                tracing::info!(%shard, "opened a replica");
                true
            }
            Step::FoundEpoch => {
                let is_founded = membership.found_epoch(shard)?;
                if is_founded {
                    tracing::warn!(%shard, "recovered a shard; this node is its only voter until others have copied it");
                }
                is_founded
            }
            Step::Discard if !self.may_discard() => false,
            Step::Discard => {
                let is_deleted = self.delete_replica(group.close_fenced()).await;
                if is_deleted {
                    tracing::warn!(%shard, "discarded this node's state of a shard that recover_shard has replaced");
                }
                is_deleted
            }
            Step::Close => match groups.leader(shard).filter(|leader| *leader != self.shards.peers().me()) {
                Some(leader) => self.delete_replica(group.close(leader).await).await,
                None => false,
            },
        })
    }

    /// A fenced replica stays while the founder has the only copy of the new epoch, unless this node is to receive the second one.
    fn may_discard(&self) -> bool {
        let (membership, group) = (self.shards.membership(), shard_group(self.shard));
        let announced = self.shards.table().announcement(self.shard);
        let current = announced.filter(|it| epoch_of(it.status.term) == membership.epoch(self.shard));
        current.is_some_and(|it| it.status.configuration.voters.len() > 1)
            || membership.shard_map().voters(group).contains(&self.shards.peers().me())
    }

    async fn delete_replica(&self, closed: Option<ClosedGroup>) -> bool {
        let Some(closed) = closed else { return false };
        // A node that joins begins with an empty replica of each initial shard.
        let has_data = self.shards.store().log().status(shard_group(self.shard)).is_some_and(|it| it.last.0 > 0);
        shards::close_replica(&self.shards, self.shard, closed.write_tombstone()).await;
        if has_data {
            tracing::info!(shard = %self.shard, "deleted a replica that this node no longer needs");
        }
        true
    }
}
