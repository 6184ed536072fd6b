//! Lists the shards with their replicas, and moves replicas away from a node or back.

use std::time::Duration;

use cluster::placement::{MIN_VOTERS, ROOM_PER_BYTE};
use cluster::{MAX_MEMBERS, MemberId};
use durable::{METADATA, shard_group};
use metadata::{AdminOp, Change};
use node::placement::{NodeFlag, PublishedSettings, StoredPlacement};
use replication::{ClusterNode, FeatureLevel};
use serde_json::Value;
use tokio::time::{Instant, sleep};
use topology::ShardId;

use crate::problems::size;
use crate::{Admin, AdminError, Row, row};

/// The fields of [`Admin::shards`].
pub const SHARD_FIELDS: &[&str] = &["shard", "leader", "replicas", "voters", "target", "queues", "bytes"];

/// How long `shrink` waits for the moves. It is below the lifetime of an HTTP connection.
const SHRINK_TIMEOUT: Duration = Duration::from_secs(600);
/// How long `shrink` waits while no move is possible. It covers an election, and the planner's choice of other targets.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(10);
/// How long `shrink` waits for the placement rules. A node has them within half a second after its start.
const RULES_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a leaving node waits for the shards' sizes and the other nodes' disk space. Both are reported every second or sooner.
const REPORTS_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The most missing connections that one message names. A cluster can lack hundreds.
const MAX_NAMED_CONNECTIONS: usize = 10;

/// The next step for moves that wait for inter-node connections.
pub(crate) const CONNECTION_REMEDY: &str =
    "Let every node reach the inter-node port of every other node, or shrink the unreachable nodes";
/// The next step for moves that wait for disk space.
pub(crate) const SPACE_REMEDY: &str = "Free disk space on that node, consume messages, or add a node";

/// Moves that wait for the same cause.
pub(crate) struct WaitingMoves {
    /// The number of their shards.
    pub(crate) shards: usize,
    /// A sentence about the cause.
    pub(crate) cause: String,
}

/// The nodes that store a shard, and those that will. Standbys are in neither list.
pub(crate) struct Replicas {
    pub(crate) current: Vec<MemberId>,
    pub(crate) target: Vec<MemberId>,
}

impl Admin {
    /// One row per durable shard. Its moves are complete when `replicas` equals `target`.
    #[must_use]
    pub fn shards(&self) -> Vec<Row> {
        let (shards, connected) = (self.node.shards(), self.node.peers().connected());
        let map = self.node.membership().shard_map();
        let describe = |shard: ShardId| {
            let Replicas { current, target } = self.listed_replicas(shard);
            let mut voters = self.node.membership().configuration(shard_group(shard)).voters;
            voters.retain(|node| self.exists(*node));
            let leader = self.node.groups().leader(shard);
            let leader = leader.filter(|leader| *leader == self.node.peers().me() || connected.contains(leader));
            // An added shard takes queues only when its record names no founders.
            let is_new = self.node.membership().epoch(shard) == 0 && !map.founders(shard).is_empty();
            let leader = leader.filter(|_| !is_new);
            let announced = shards.table().announcement(shard).map(|it| (it.status.queues, it.status.bytes));
            let own = || Some((shards.table().load(shard).queues(), shards.replica_bytes(shard)?));
            let (queues, bytes) =
                self.node.groups().has_current_replica(shard).then(own).flatten().or(announced).unzip();
            row([
                ("shard", shard.0.into()),
                ("leader", leader.map(|leader| self.name_of(leader)).into()),
                ("replicas", self.names_of(&current)),
                ("voters", self.names_of(&voters)),
                ("target", self.names_of(&target)),
                ("queues", queues.into()),
                ("bytes", bytes.into()),
            ])
        };
        shards.table().shard_ids().map(describe).collect()
    }

    /// For each shard, the number of its replicas, and whether it is not on its target nodes yet.
    #[must_use]
    pub fn shard_replica_counts(&self) -> Vec<(usize, bool)> {
        let all = self.node.shards().table().shard_ids().map(|shard| self.listed_replicas(shard));
        all.map(|Replicas { current, target }| (current.len(), current != target)).collect()
    }

    /// Whether a node is a member, or was removed and is still connected. A node with a replaced disk has a new ID.
    fn exists(&self, node: MemberId) -> bool {
        let peers = self.node.peers();
        node == peers.me() || peers.member_name(node).is_some() || peers.connected().contains(&node)
    }

    /// The replicas without incomplete copies, and without those that were lost with a removed member. A target that names such a member
    /// is about to be replaced, and is listed as unknown.
    fn listed_replicas(&self, shard: ShardId) -> Replicas {
        let Replicas { mut current, mut target } = self.replicas_of_shard(shard);
        let has_record = self.node.membership().shard_map().partial_record(shard).is_some();
        current.retain(|node| self.exists(*node) && (has_record || !self.awaits_vote(shard, *node)));
        if !target.iter().all(|node| self.exists(*node)) {
            target.clear();
        }
        Replicas { current, target }
    }

    /// Whether a node is meant to vote in a shard, but does not yet. It is a learner until it has copied the shard.
    fn awaits_vote(&self, shard: ShardId, node: MemberId) -> bool {
        let (membership, group) = (self.node.membership(), shard_group(shard));
        membership.shard_map().voters(group).contains(&node) && !membership.configuration(group).voters.contains(&node)
    }

    pub(crate) fn replicas_of_shard(&self, shard: ShardId) -> Replicas {
        let (map, peers) = (self.node.membership().shard_map(), self.node.peers());
        if let Some(record) = map.partial_record(shard) {
            return Replicas { current: record.replicas.clone(), target: record.target.clone() };
        }
        // The targets are unknown until the first plan, and until a starting node has the placement rules.
        let is_planned = map.replicas(shard_group(shard)).is_some();
        let target = if is_planned { map.rules().without_standbys(&peers.members()) } else { Vec::new() };
        let mut current = self.node.membership().configuration(shard_group(shard)).members();
        current.retain(|node| target.contains(node) || !peers.is_standby(*node));
        Replicas { current, target }
    }

    /// A node that was removed from the cluster can have only its ID.
    pub(crate) fn name_of(&self, member: MemberId) -> String {
        let peers = self.node.peers();
        peers.any_name(member).unwrap_or_else(|| member.to_string())
    }

    fn names_of(&self, members: &[MemberId]) -> Value {
        let mut names: Vec<String> = members.iter().map(|member| self.name_of(*member)).collect();
        names.sort_unstable();
        names.into()
    }

    /// Moves all replicas away from a node, and waits for that. The node keeps serving clients.
    ///
    /// # Errors
    /// The node is not a member or is a standby; too few nodes would remain; or the moves are blocked or have not ended in time.
    pub async fn shrink(&mut self, name: &str) -> Result<(), AdminError> {
        let refused = |reason: String| AdminError::Refused(format!("cannot shrink node {name}: {reason}"));
        self.check_metadata_lease().await.map_err(|reason| AdminError::Unavailable(reason.to_string()))?;
        let ClusterNode { member, is_standby, .. } = self.find_node(name)?;
        if is_standby {
            return Err(refused("it is a standby, which stores every shard".to_owned()));
        }
        self.node.peers().require_level(FeatureLevel::PARTIAL_REPLICATION, "shrink").map_err(refused)?;
        let Some(factor) = self.replication_factor().await else {
            return Err(refused("this node does not know the replication factor yet. Repeat the command".to_owned()));
        };
        let (remaining, frozen) =
            (self.remaining_nodes(member, factor).map_err(refused)?, self.node.peers().frozen_nodes());
        let running = remaining.iter().filter(|it| it.is_running && !frozen.contains(&it.member)).count();
        if running < factor {
            return Err(refused(format!(
                "only {running} of the other nodes are running, and each shard needs {factor} replicas. Start the nodes that are down. \
                 A node with a frozen disk counts as down"
            )));
        }
        let record = self.audit("node.shrink", "", name);
        if !StoredPlacement::read(self.node.directory()).shrunk.contains(&member) {
            self.change_placement(NodeFlag::Shrunk.set(member, true)).await?;
            // A concurrent command may have shrunk another node.
            if let Err(reason) = self.remaining_nodes(member, factor) {
                self.change_placement(NodeFlag::Shrunk.set(member, false)).await?;
                return Err(refused(reason));
            }
        }
        record.succeeded();
        let (deadline, mut unblocked_at) = (Instant::now() + SHRINK_TIMEOUT, Instant::now());
        loop {
            let (map, shards) = (self.node.membership().shard_map(), self.node.shards().table().shard_ids());
            let is_in_group = |shard| self.node.membership().configuration(shard_group(shard)).contains(member);
            let left: Vec<ShardId> =
                shards.filter(|it| map.has_replica(*it, member) != Some(false) || is_in_group(*it)).collect();
            let metadata = self.node.membership().configuration(METADATA);
            let has_vote = metadata.voters.contains(&member) || metadata.outgoing.contains(&member);
            if left.is_empty() && (!has_vote || map.voters(METADATA).contains(&member)) {
                return Ok(());
            }
            if !StoredPlacement::read(self.node.directory()).shrunk.contains(&member) {
                return Err(refused(
                    "it was grown or removed meanwhile, or has rejoined after a repair. Check cluster_status"
                        .to_owned(),
                ));
            }
            let too_few = self.remaining_nodes(member, map.rules().factor.unwrap_or(factor)).err();
            let obstacle = too_few.or_else(|| self.obstacle_to_moves(&left));
            if obstacle.is_none() {
                unblocked_at = Instant::now();
            }
            if Instant::now() >= deadline.min(unblocked_at + BLOCKED_TIMEOUT) {
                let state = match obstacle {
                    Some(obstacle) => format!(", which cannot move: {obstacle}. The moves then continue"),
                    None => ". The moves continue".to_owned(),
                };
                return Err(AdminError::Unavailable(match left.len() {
                    0 => format!(
                        "node {name} has no shards, but still votes on the metadata. Start the nodes that are down"
                    ),
                    count => format!("node {name} still has {count} shards{state}; follow them with list_shards"),
                }));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The nodes that can store replicas if `member` is shrunk. Fails if they are fewer than `factor`.
    fn remaining_nodes(&self, member: MemberId, factor: usize) -> Result<Vec<ClusterNode>, String> {
        let (mut nodes, shrunk) = (self.node.membership().nodes(), StoredPlacement::read(self.node.directory()).shrunk);
        nodes.retain(|it| it.member != member && !it.is_standby && !it.wants_standby && !shrunk.contains(&it.member));
        if nodes.len() < factor {
            if factor == MAX_MEMBERS && !self.has_configured_factor(factor) {
                let add_nodes = if nodes.len() < MIN_VOTERS { "Add nodes first. " } else { "" };
                return Err(format!(
                    "{} nodes would remain, and every node stores every shard because cluster.replication_factor is not set on all \
                     nodes. {add_nodes}Set it on every node to at least {MIN_VOTERS} and at most the number of remaining nodes, and \
                     restart the nodes one at a time. Alternatively, remove this node with reset or forget_cluster_node",
                    nodes.len()
                ));
            }
            return Err(format!(
                "{} nodes would remain, which is fewer than cluster.replication_factor ({factor}; the largest value on any node \
                 applies). Add a node first, or remove this one with reset or forget_cluster_node",
                nodes.len()
            ));
        }
        Ok(nodes)
    }

    /// Whether the configuration of some node contains this replication factor.
    fn has_configured_factor(&self, factor: usize) -> bool {
        let settings = PublishedSettings::read(self.node.directory(), self.node.peers());
        settings.0.values().any(|it| it.replication_factor == Some(factor))
    }

    /// Names the frozen disks without which one of these groups has no majority, as in "the frozen disk of node a".
    pub(crate) fn blocking_frozen_disks(&self, groups: impl IntoIterator<Item = storage::GroupId>) -> Option<String> {
        let membership = self.node.membership();
        let blocked = groups.into_iter().filter(|group| membership.needs_frozen_disk(*group));
        let blocked: Vec<_> = blocked.map(|group| membership.configuration(group)).collect();
        let mut frozen = self.node.peers().frozen_nodes();
        frozen.retain(|node| blocked.iter().any(|it| it.voters.contains(node) || it.outgoing.contains(node)));
        let names: Vec<_> = frozen.into_iter().map(|node| self.name_of(node)).collect();
        match names.as_slice() {
            [] => None,
            [name] => Some(format!("the frozen disk of node {name}")),
            _ => Some(format!("the frozen disks of nodes {}", names.join(", "))),
        }
    }

    /// Why none of these shards can move without an operator, and the remedy.
    fn obstacle_to_moves(&self, shards: &[ShardId]) -> Option<String> {
        let membership = self.node.membership();
        let (available, lost): (Vec<ShardId>, Vec<ShardId>) =
            shards.iter().copied().partition(|shard| membership.has_writable_quorum(shard_group(*shard)));
        if available.is_empty() {
            return lost.first().map(|shard| match self.blocking_frozen_disks([shard_group(*shard)]) {
                Some(disks) => format!(
                    "shard {shard} has no majority without {disks}. Start the nodes that are down, or repair the frozen disks"
                ),
                None => format!("shard {shard} has no majority. Start the nodes that are down"),
            });
        }
        let (map, unresponsive) = (membership.shard_map(), self.node.peers().unresponsive_nodes());
        // A move of any shard can free space, or let its receiver start another move.
        let is_moving = |shard| {
            let record = map.partial_record(shard).filter(|record| record.next != record.replicas);
            record.is_some_and(|record| record.incoming().is_none_or(|node| !unresponsive.contains(&node)))
                && membership.has_writable_quorum(shard_group(shard))
        };
        if self.node.shards().table().shard_ids().any(is_moving) {
            return None;
        }
        let awaited_node =
            |shard: ShardId| map.partial_record(shard)?.target.iter().copied().find(|node| unresponsive.contains(node));
        let others: Vec<ShardId> = available.iter().copied().filter(|shard| awaited_node(*shard).is_none()).collect();
        if !others.is_empty() {
            if let Some(missing) = self.missing_connections(&others).filter(|it| it.shards == others.len()) {
                return Some(format!("they wait for inter-node connections. {}. {CONNECTION_REMEDY}", missing.cause));
            }
            let shortage = self.space_shortage(&others).filter(|it| it.shards == others.len())?;
            return Some(format!("they wait for disk space. {}. {SPACE_REMEDY}", shortage.cause));
        }
        let node = available.into_iter().find_map(awaited_node)?;
        let (state, remedy) = if self.node.peers().frozen_nodes().contains(&node) {
            ("has a frozen disk", "Repair that disk")
        } else {
            ("is down", "Start that node")
        };
        Some(format!(
            "they wait for node {}, which {state}. No other running node has the zone and the disk space to replace it. {remedy}",
            self.name_of(node)
        ))
    }

    /// Describes those of the shards whose receivers all lack a connection to another member. A shard that lacks a running replica moves
    /// regardless.
    pub(crate) fn missing_connections(&self, shards: &[ShardId]) -> Option<WaitingMoves> {
        let membership = self.node.membership();
        let (pairs, map, nodes) = (membership.disconnected_pairs(), membership.shard_map(), membership.nodes());
        let is_running = |member: &&MemberId| nodes.iter().any(|node| node.is_running && node.member == **member);
        let is_waiting = |shard: &&ShardId| {
            let Some(record) = map.partial_record(**shard).filter(|it| it.next == it.replicas) else { return false };
            let mut receivers = record.target.iter().filter(|node| !record.replicas.contains(node)).peekable();
            receivers.peek().is_some()
                && receivers.all(|node| pairs.iter().any(|pair| pair.contains(node)))
                && record.replicas.iter().filter(is_running).count() >= record.target.len()
        };
        let count = shards.iter().filter(is_waiting).count();
        let named =
            pairs.iter().take(MAX_NAMED_CONNECTIONS).map(|pair| pair.map(|node| self.name_of(node)).join(" and "));
        let cause = format!("These running nodes are not connected: {}", named.collect::<Vec<_>>().join("; "));
        (count > 0).then_some(WaitingMoves { shards: count, cause })
    }

    /// Describes those of the shards whose next move waits for disk space.
    pub(crate) fn space_shortage(&self, shards: &[ShardId]) -> Option<WaitingMoves> {
        let map = self.node.membership().shard_map();
        let room = self.node.peers().room_for_moves(self.node.settings().disk_free_limit_bytes.bytes());
        let shortage = |&shard: &ShardId| {
            let record = map.partial_record(shard).filter(|record| record.next == record.replicas)?;
            let needed = self.node.shards().table().announcement(shard)?.status.bytes.saturating_mul(ROOM_PER_BYTE);
            let receivers = record.target.iter().filter(|node| !record.replicas.contains(node));
            let rooms = receivers.map(|node| (room.get(node).copied().unwrap_or(u64::MAX), *node));
            let (available, node) = rooms.max().filter(|(available, _)| *available < needed)?;
            Some((needed, shard, node, available))
        };
        let waiting: Vec<_> = shards.iter().filter_map(shortage).collect();
        let &(needed, shard, node, available) = waiting.iter().max()?;
        let cause = format!(
            "Shard {shard} needs {} on node {}, which has room for {} before its disk alarm{}",
            size(needed),
            self.name_of(node),
            size(available),
            if available == 0 { ", or has disk errors that problems lists" } else { "" }
        );
        Some(WaitingMoves { shards: waiting.len(), cause })
    }

    /// Checks that the other nodes have room for the shards of this node, which is about to leave the cluster. Its removal cannot be
    /// undone, and would otherwise wait indefinitely.
    ///
    /// # Errors
    /// A shard fits on no other node.
    pub async fn check_room_for_leaving(&mut self) -> Result<(), AdminError> {
        let is_large_enough = self.node.peers().members().len() > 2;
        if !is_large_enough || self.node.peers().member_below(FeatureLevel::PARTIAL_REPLICATION).is_some() {
            return Ok(());
        }
        let Some(factor) = self.replication_factor().await else { return Ok(()) };
        let (peers, table, map) = (self.node.peers(), self.node.shards().table(), self.node.membership().shard_map());
        let others: Vec<MemberId> =
            map.rules().without_standbys(&peers.members()).into_iter().filter(|it| *it != peers.me()).collect();
        // A shrunk node receives replicas only if too few others remain.
        let mut eligible = others.clone();
        let shrunk = StoredPlacement::read(self.node.directory()).shrunk;
        eligible.retain(|node| !shrunk.contains(node));
        let eligible = if eligible.len() < factor { &others } else { &eligible };
        let lacks_replica = |shard: ShardId| {
            let replicas = &map.partial_record(shard)?.next;
            let remaining = others.iter().filter(|node| replicas.contains(node)).count();
            (replicas.contains(&peers.me()) && remaining < factor.min(others.len())).then_some((shard, replicas))
        };
        let moving: Vec<(ShardId, &Vec<MemberId>)> = table.shard_ids().filter_map(lacks_replica).collect();
        // A node that has just started waits for the sizes and for the reports of the other nodes.
        let (deadline, limit) = (Instant::now() + REPORTS_TIMEOUT, self.node.settings().disk_free_limit_bytes.bytes());
        let is_known = |shard| {
            table.announcement(shard).is_some() && others.iter().all(|it| peers.room_for_moves(limit).contains_key(it))
        };
        while !moving.iter().all(|(shard, _)| is_known(*shard)) && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        let (mut room, connected) = (peers.room_for_moves(limit), peers.connected());
        let bytes_of = |shard| table.announcement(shard).map_or(0, |it| it.status.bytes);
        let mut by_size: Vec<_> =
            moving.into_iter().map(|(shard, replicas)| (bytes_of(shard), shard, replicas)).collect();
        by_size.sort_unstable();
        for (bytes, shard, replicas) in by_size.into_iter().rev() {
            let receivers = eligible.iter().filter(|node| !replicas.contains(node) && connected.contains(node));
            let Some((available, node)) = receivers.filter_map(|node| Some((*room.get(node)?, *node))).max() else {
                continue;
            };
            let needed = bytes.saturating_mul(ROOM_PER_BYTE);
            if available < needed {
                return Err(AdminError::Unavailable(format!(
                    "the other nodes have no room for this node's shards, so nothing was changed. Shard {shard} needs {} on node {}, \
                     which would have room for {} before its disk alarm. Run start_app. {SPACE_REMEDY}",
                    size(needed),
                    self.name_of(node),
                    size(available)
                )));
            }
            room.insert(node, available - bytes);
        }
        Ok(())
    }

    /// Lets a node receive replicas again after [`Self::shrink`]. It does not wait for the moves.
    ///
    /// # Errors
    /// The node is not a member, or the metadata cannot be changed.
    pub async fn grow(&mut self, name: &str) -> Result<(), AdminError> {
        // Outdated metadata can lack the node's shrink, and the command would then succeed without an effect.
        self.check_metadata_lease().await.map_err(|reason| AdminError::Unavailable(reason.to_string()))?;
        let member = self.find_node(name)?.member;
        if StoredPlacement::read(self.node.directory()).shrunk.contains(&member) {
            let record = self.audit("node.grow", "", name);
            self.change_placement(NodeFlag::Shrunk.set(member, false)).await?;
            record.succeeded();
        }
        Ok(())
    }

    /// The replication factor in force. A node that has just started waits for its placement rules.
    async fn replication_factor(&mut self) -> Option<usize> {
        let deadline = Instant::now() + RULES_TIMEOUT;
        loop {
            let factor = self.node.membership().shard_map().rules().factor;
            if factor.is_some() || Instant::now() >= deadline {
                return factor;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn find_node(&self, name: &str) -> Result<ClusterNode, AdminError> {
        let found = self.node.membership().nodes().into_iter().find(|node| node.name == name);
        found.ok_or_else(|| AdminError::NotFound(format!("node {name} is not a member of the cluster")))
    }

    pub(crate) async fn change_placement(&mut self, op: AdminOp) -> Result<(), AdminError> {
        self.link.change(Change { vhost: "".into(), op: op.into() }).await?;
        Ok(())
    }
}
