//! `rebalance` and `transfer_leadership`. Both record their choice of shard leaders in the metadata, and the current leaders act on it.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::MemberId;
use cluster::placement::{Rules, rebalance};
use durable::shard_group;
use metadata::Change;
use node::placement::{StoredPlacement, choose_leader, request_replan};
use replication::FeatureLevel;
use tokio::time::{Instant, sleep};
use topology::ShardId;

use crate::{Admin, AdminError};

/// How long `rebalance` measures the publish rates.
const SAMPLE_TIME: Duration = Duration::from_secs(1);
/// A total publish rate below this, per sample, has proportionally less weight, so that a few messages do not decide the placement.
const SIGNIFICANT_MESSAGES: u64 = 100;
/// The load that all queues of the cluster contribute together, and likewise all published messages.
const LOAD_UNITS: u64 = 1 << 30;
/// How long a command waits for the transfers. After one slow write, a node receives no leadership for 15 seconds.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(20);
/// The first transfer records the leaders of all shards. A concurrent one does the same, so each repeats its own choice after this delay.
const CONCURRENT_CHOICE_DELAY: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Admin {
    /// Spreads the shard leaders over the nodes by load, and waits for the transfers to running nodes. Does nothing on a single node,
    /// and while a member runs a release that balances only by shard count. With partial replication, it also starts to spread the replicas.
    ///
    /// # Errors
    /// The metadata cannot be changed.
    pub async fn rebalance(&mut self) -> Result<(), AdminError> {
        let peers = self.node.peers();
        if peers.members().len() < 2 || !peers.all_support(FeatureLevel::LARGE_CLUSTERS) {
            return Ok(());
        }
        if self.is_partial() {
            self.replan().await?;
        }
        let loads = self.shard_loads().await;
        let (shards, current) = (loads.len() as u32, self.node.membership().preferred_leaders());
        let mut rules = Rules { leaders: BTreeMap::new(), ..self.node.membership().placement_rules() };
        // The leaders are chosen for the time after the moves.
        rules.shards.values_mut().for_each(|record| record.next.clone_from(&record.target));
        let nodes = rules.without_standbys(&self.node.peers().members());
        let default: Vec<MemberId> =
            rules.assign(shards, &nodes, &[].into()).iter().skip(1).map(|group| group.leader).collect();
        let current = if current.len() == default.len() { &current } else { &default };
        let has_replica = |shard: usize, node| {
            let record = rules.partial_record(shard_group(ShardId(shard as u32)), &nodes);
            record.is_none_or(|record| record.target.contains(&node))
        };
        let is_valid = current.iter().enumerate().all(|(shard, leader)| has_replica(shard, *leader));
        let leaders = rebalance(&nodes, &loads, &default, if is_valid { current } else { &default }, has_replica);
        // Without a recorded choice, the leaders adapt when a node joins.
        let choices =
            (0..).map(ShardId).zip(&leaders).map(|(shard, leader)| (shard, (leaders != default).then_some(*leader)));
        self.choose_leaders(choices.collect()).await?;
        self.await_leaders(&(0..).map(ShardId).zip(leaders).collect::<Vec<_>>()).await;
        Ok(())
    }

    /// Makes the metadata leader choose new targets for the replicas, and waits for them. A chosen leader would keep its replica.
    async fn replan(&mut self) -> Result<(), AdminError> {
        self.choose_leaders(self.node.shards().table().shard_ids().map(|shard| (shard, None)).collect()).await?;
        self.change_placement(request_replan(true)).await?;
        let deadline = Instant::now() + TRANSFER_TIMEOUT;
        while StoredPlacement::read(self.node.directory()).is_replan_requested && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Makes a node the leader of a durable queue or stream, and of the other queues in its shard.
    ///
    /// # Errors
    /// The queue or the node does not exist, the queue is transient, or the node does not take over.
    pub async fn transfer_leadership(&mut self, vhost: &str, queue: &str, node: &str) -> Result<(), AdminError> {
        let record = self.find_queue(vhost, queue)?;
        let refused =
            |reason: &str| AdminError::Refused(format!("cannot transfer leadership to node {node}: {reason}"));
        let shard = record.location.shard();
        let shard = shard.ok_or_else(|| refused("a non-durable or exclusive queue stays on its node"))?;
        let nodes = self.node.membership().nodes();
        let target = nodes.iter().find(|it| it.name == node).ok_or_else(|| refused("it is not a cluster member"))?;
        if nodes.len() == 1 {
            return Ok(());
        }
        if !target.is_running || target.is_draining {
            return Err(refused("it is down or in maintenance mode"));
        }
        if target.is_standby || StoredPlacement::read(self.node.directory()).shrunk.contains(&target.member) {
            return Err(refused("it is a standby, or was shrunk"));
        }
        if let Some(old) = self.node.peers().member_below(FeatureLevel::LARGE_CLUSTERS) {
            return Err(refused(&format!("node {old} must be upgraded first")));
        }
        let (before, stored) = (self.node.membership().preferred_leaders(), self.chosen_leaders());
        let before: BTreeMap<ShardId, MemberId> = (0..).map(ShardId).zip(before).collect();
        // The other shards keep their leaders, although the default would compensate for this one.
        let mut choices = before.clone();
        choices.retain(|other, leader| stored.get(other) != Some(leader));
        choices.insert(shard, target.member);
        self.choose_leaders(choices.iter().map(|(shard, leader)| (*shard, Some(*leader))).collect()).await?;
        if choices.len() > 1 {
            sleep(CONCURRENT_CHOICE_DELAY).await;
            self.choose_leaders([(shard, Some(target.member))].into()).await?;
        }
        if self.await_leaders(&[(shard, target.member)]).await {
            return Ok(());
        }
        let mut written = stored.clone();
        written.extend(&choices);
        let current = self.chosen_leaders();
        let earlier = if current == written {
            choices.into_keys().map(|shard| (shard, stored.get(&shard).copied())).collect()
        } else if current.get(&shard) == Some(&target.member) {
            // Another command has changed the choices since, and relies on those of the other shards.
            [(shard, stored.get(&shard).or(before.get(&shard)).copied())].into()
        } else {
            return Err(refused("a later command has chosen another leader"));
        };
        self.choose_leaders(earlier).await?;
        Err(refused(
            "it did not take over in time; check its replication lag, disk and network, and whether the shard is being copied",
        ))
    }

    /// The load of each durable shard: its share of all queues plus its share of the publish rate.
    async fn shard_loads(&self) -> Vec<u64> {
        let table = self.node.shards().table();
        let loads: Vec<_> = table.shard_ids().map(|shard| table.load(shard)).collect();
        let before: Vec<u64> = loads.iter().map(|load| load.messages()).collect();
        sleep(SAMPLE_TIME).await;
        let samples: Vec<(u64, u64)> =
            loads.iter().zip(before).map(|(load, before)| (load.queues(), load.messages() - before)).collect();
        let all_queues = samples.iter().map(|(queues, _)| queues).sum::<u64>().max(1);
        let all_messages = samples.iter().map(|(_, messages)| messages).sum::<u64>().max(SIGNIFICANT_MESSAGES);
        let load = |(queues, messages)| queues * LOAD_UNITS / all_queues + messages * LOAD_UNITS / all_messages;
        samples.into_iter().map(load).collect()
    }

    /// The choices in the metadata.
    fn chosen_leaders(&self) -> BTreeMap<ShardId, MemberId> {
        let leaders = self.node.membership().placement_rules().leaders.into_iter();
        leaders.filter_map(|(group, leader)| Some((durable::group_shard(group)?, leader))).collect()
    }

    async fn choose_leaders(&mut self, choices: BTreeMap<ShardId, Option<MemberId>>) -> Result<(), AdminError> {
        let change = |(shard, leader)| Change { vhost: "".into(), op: choose_leader(shard, leader).into() };
        for result in self.link.changes(choices.into_iter().map(change).collect()).await {
            result?;
        }
        Ok(())
    }

    /// Waits until each shard is led by its node, or that node is unavailable. Returns whether all shards are led by their nodes.
    async fn await_leaders(&self, leaders: &[(ShardId, MemberId)]) -> bool {
        let deadline = Instant::now() + TRANSFER_TIMEOUT;
        loop {
            let is_led = |(shard, leader): &&(ShardId, MemberId)| self.node.groups().leader(*shard) == Some(*leader);
            let pending: Vec<MemberId> = leaders.iter().filter(|it| !is_led(it)).map(|(_, leader)| *leader).collect();
            let nodes = self.node.membership().nodes();
            let can_progress = nodes.iter().any(|it| pending.contains(&it.member) && it.is_running && !it.is_draining);
            if !can_progress || Instant::now() >= deadline {
                return pending.is_empty();
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
