//! Opens and closes this node's replicas to match the [`ShardMap`](replication::ShardMap).

use std::sync::Arc;
use std::time::Duration;

use cluster::{ClusterError, EpochMembers, MemberId, epoch_of};
use durable::shard_group;
use replication::ClosedGroup;
use runtime::abort_on_panic;
use shards::{Shards, save_partial_copy, save_replica, save_unapplied};
use topology::ShardId;

/// The delay before a manager repeats a step that had to wait.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a repaired node keeps the files of an unassigned shard while no shard is moving to it. The planner needs a few seconds to
/// assign shards to the new member. Without a limit, these files could take the disk space that a move waits for.
const KEEP_REPAIRED_FILES_FOR: Duration = Duration::from_secs(20);

/// Starts a manager for each shard, including those that are added later. The node must have opened its groups.
pub(crate) async fn manage_shards(shards: Arc<Shards>) {
    let (mut changes, mut managed) = (shards.membership().watch_placement(), 0);
    let is_repaired = durable::is_repairing(shards.store().dir());
    loop {
        for shard in shards.table().shard_ids().skip(managed) {
            let manager =
                ShardManager { shards: Arc::clone(&shards), shard, is_repaired, idle_since: None, saved_for_epoch: 0 };
            abort_on_panic::spawn(manager.run());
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
    /// This node has started as a new member after a repair, and can have the shard's segments and streams.
    is_repaired: bool,
    /// Since when no shard has been moving to this repaired node, on its clock.
    idle_since: Option<Duration>,
    /// The last epoch before which the node has saved the data of an incomplete catch-up.
    saved_for_epoch: u64,
}

/// What the local replica needs next.
enum Step {
    /// It opens, and begins the group with these voters if it has no stored state.
    Open(Vec<MemberId>),
    /// It is fenced, and becomes the only voter of the new epoch.
    FoundEpoch,
    /// It is fenced, and this node is to store the new epoch. It keeps its data if the new history includes its log.
    JoinEpoch,
    /// It is fenced, and the new epoch has a leader. Until then, it is kept as a candidate for another recovery.
    Discard,
    /// It closes when the leader has removed this node from the group.
    Close,
}

impl ShardManager {
    /// Runs until the node exits.
    async fn run(mut self) {
        let mut changes = self.shards.membership().watch_placement();
        loop {
            match self.next_step() {
                Some(Step::Close) if self.awaits_assignment() => tokio::time::sleep(RETRY_INTERVAL).await,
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
            true => founders.is_empty().then_some(if is_assigned { Step::JoinEpoch } else { Step::Discard }),
            false => (!is_assigned && !is_founder && !self.keeps_replicas()).then_some(Step::Close),
        }
    }

    /// Whether the replica is empty, apart from the files that a repair at startup has kept. They can have the only intact copy of a message.
    fn may_have_kept_files(&self) -> bool {
        self.is_repaired && !self.shards.groups().has_entries(shard_group(self.shard))
    }

    /// Whether this node can still be assigned a shard whose kept files its catch-up would reuse.
    fn awaits_assignment(&mut self) -> bool {
        if !self.may_have_kept_files() {
            return false;
        }
        let (peers, map) = (self.shards.peers(), self.shards.membership().shard_map());
        let is_receiving = map.rules().shards.values().any(|record| record.incoming() == Some(peers.me()));
        let since = self.idle_since.filter(|_| !is_receiving).unwrap_or(peers.now());
        self.idle_since = Some(since);
        peers.now() < since + peers.timeouts().scale(KEEP_REPAIRED_FILES_FOR)
    }

    /// Whether this node is leaving its cluster. `reset` decides at its end whether the data can be the only intact copy.
    fn keeps_replicas(&self) -> bool {
        durable::is_leaving(self.shards.store().dir())
    }

    /// Returns whether the step is done.
    async fn execute(&mut self, step: Step) -> Result<bool, ClusterError> {
        let epoch = self.shards.membership().epoch(self.shard);
        if matches!(step, Step::FoundEpoch | Step::JoinEpoch | Step::Discard) && self.saved_for_epoch < epoch {
            // The catch-up reuses the kept files of a repair that has followed the recovery.
            if !(self.may_have_kept_files() && self.shards.former_replicas().is_current(&self.shards, self.shard).await)
            {
                save_partial_copy(&self.shards, self.shard).await;
            }
            self.saved_for_epoch = epoch;
            // The shard can have been recovered again meanwhile, so the caller determines the step again.
            return Ok(true);
        }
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
            Step::JoinEpoch | Step::Discard if self.may_have_kept_files() => self.reopen_in_epoch().await?,
            Step::JoinEpoch => self.join_epoch().await?,
            Step::Discard => self.discard().await,
            Step::Close => match groups.leader(shard).filter(|leader| *leader != self.shards.peers().me()) {
                Some(leader) => {
                    let (all, tail) = (save_replica(&self.shards, shard), save_unapplied(&self.shards, shard));
                    self.delete_replica(group.close(leader, all, tail).await).await
                }
                None => false,
            },
        })
    }

    /// Moves an empty replica into the current epoch without deleting its files. Returns whether the step is done.
    async fn reopen_in_epoch(&self) -> Result<bool, ClusterError> {
        let Some(closed) = self.shards.groups().handle(shard_group(self.shard)).close_fenced() else {
            return Ok(false);
        };
        closed.write_tombstone().await;
        self.shards.membership().open_group(self.shard, &[])?;
        Ok(true)
    }

    /// Joins the new epoch with the replica's data, or discards that data if it may belong to another history. The replica stays fenced
    /// until the leader has added this node and the other members have responded. Returns whether the step is done.
    async fn join_epoch(&self) -> Result<bool, ClusterError> {
        let (shard, me, membership) = (self.shard, self.shards.peers().me(), self.shards.membership());
        let (group, epoch) = (self.shards.groups().handle(shard_group(shard)), membership.epoch(shard));
        let Some(last) = group.last_position() else { return Ok(self.discard().await) };
        let announced = self.shards.table().announcement(shard);
        let current = announced.filter(|it| epoch_of(it.status.term) == epoch && it.status.configuration.contains(me));
        let Some(current) = current else { return Ok(false) };
        let (configuration, configured_at) = (current.status.configuration.clone(), current.status.configured_at);
        // A voter of the new epoch has a fenced replica only on a restored disk.
        if !configuration.learners.contains(&me) {
            return Ok(self.discard().await);
        }
        // The founder can be restarting, so a standby waits for it. A future voter does not, because the shard needs its copy.
        let (connected, lost) = (self.shards.peers().connected(), membership.lost_members());
        let is_future_voter = membership.shard_map().voters(shard_group(shard)).contains(&me);
        let is_asked = |member: &MemberId| match is_future_voter {
            true => connected.contains(member) && configuration.voters.contains(member),
            false => !lost.contains(member),
        };
        let others = configuration.members().into_iter().filter(|it| *it != me && *it != current.leader);
        let members: Vec<MemberId> = [current.leader].into_iter().chain(others.filter(is_asked)).collect();
        match group.is_committed_in_epoch(epoch, last, &members).await {
            None => Ok(false),
            Some(false) => Ok(self.discard().await),
            // The new epoch can have given up messages that were corrupt on its founder. It asks the standbys before it does that.
            Some(true) if !self.shards.peers().is_standby(me) && !save_replica(&self.shards, shard).await => Ok(false),
            Some(true) => {
                let members = EpochMembers { epoch, configuration, configured_at };
                let has_joined = membership.join_epoch(shard, &members, last)?;
                if has_joined {
                    tracing::info!(%shard, "kept this node's replica of a recovered shard; fetching only the missing data");
                }
                Ok(has_joined)
            }
        }
    }

    /// Deletes a fenced replica. It saves the messages first, because the new epoch can lack any of them. Returns `false` if that has to wait.
    async fn discard(&self) -> bool {
        let group = self.shards.groups().handle(shard_group(self.shard));
        let is_deleted = self.may_discard()
            && (group.last_position().is_none() || save_replica(&self.shards, self.shard).await)
            // The save takes time, in which the shard can have been recovered again.
            && self.may_discard()
            && !matches!(self.next_step(), Some(Step::FoundEpoch) | None)
            && self.delete_replica(group.close_fenced()).await;
        if is_deleted {
            tracing::warn!(shard = %self.shard, "discarded this node's state of a shard that recover_shard has replaced");
        }
        is_deleted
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
