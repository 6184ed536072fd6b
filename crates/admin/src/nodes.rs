//! The nodes of a cluster: who is there, who leads what, and taking them out of the way.

use std::time::{Duration, Instant};

use cluster::{Configuration, MemberId};
use durable::{METADATA, shard_group};
use metadata::{Applied, Change, ClusterOp};
use node::Node;
use replication::ClusterNode;
use serde_json::Value;
use shards::Place;
use storage::GroupId;
use topology::auth::Pattern;
use topology::{QueueKind, QueueRecord};

use crate::health::{Availability, availability};
use crate::request::Request;
use crate::{Admin, AdminError, Row, row};

/// How long a node that is drained waits for others to take over what it leads.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a drained node waits for its connections to end. A connection ends its consumers before its client responds to the close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// A queue without a leader for so long is reported: as long as RabbitMQ waits for a leader's answer.
const ELECTION_PATIENCE: Duration = Duration::from_secs(5);
/// Until then it is looked at so often.
const ELECTION_POLL: Duration = Duration::from_millis(50);
/// How long the removal of a node waits for the Raft groups. That takes longer only if a new voter is down or has to catch up.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a removal waits for the other nodes to notice that the node has stopped.
const LINK_REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// The reason that clients are given, in RabbitMQ's words.
const MAINTENANCE: &str = "Node was put into maintenance mode";
/// Queues that are named when a node must not stop: people need to know some, not all.
const MAX_NAMED: usize = 100;

/// The fields of [`Admin::replicas`], in the words of `rabbitmq-queues quorum_status`.
pub const REPLICA_FIELDS: &[&str] = &[
    "Node Name",
    "Raft State",
    "Membership",
    LAST_INDEX,
    "Last Written",
    "Last Applied",
    "Commit Index",
    "Snapshot Index",
    "Term",
    "Machine Version",
];
/// Where a replica's log ends.
const LAST_INDEX: &str = "Last Log Index";
/// The same in the answers of nodes of older versions, and in those to them.
const LAST_INDEX_BEFORE: &str = "Log Index";
/// The fields of [`Admin::leaders`], in the words of `rabbitmq-queues rebalance`. The last one is of a cluster, where classic queues are replicated, too.
pub const LEADER_FIELDS: &[&str] =
    &["Node name", "Number of quorum queues", "Number of streams", "Number of replicated classic queues"];

impl Admin {
    /// The cluster's nodes, sorted by name, as far as this node knows them without asking. A single node lists itself.
    #[must_use]
    pub fn nodes(&self) -> Vec<Row> {
        self.node.membership().nodes().iter().map(|node| self.node_row(node)).collect()
    }

    /// The number of members that count towards the size hint, and how many of them are running. Current and future standbys do not count.
    #[must_use]
    pub fn cluster_size(&self) -> (usize, usize) {
        let mut nodes = self.node.membership().nodes();
        nodes.retain(|node| !node.is_standby && !node.wants_standby);
        (nodes.len(), nodes.iter().filter(|node| node.is_running).count())
    }

    fn node_row(&self, node: &ClusterNode) -> Row {
        row([
            ("name", node.name.as_str().into()),
            ("running", node.is_running.into()),
            ("maintenance", node.is_draining.into()),
            ("standby", node.is_standby.into()),
            ("durable_shards_led", node.leads.into()),
            ("is_self", (node.member == self.node.peers().me()).into()),
        ])
    }

    /// The rows of [`Self::nodes`] with replication progress. `replication_lag` and `has_all_data` are null if unknown.
    pub async fn nodes_with_progress(&mut self) -> Vec<Row> {
        let progress = self.settled_progress().await;
        let metadata_leader = self.node.groups().view(METADATA).and_then(|view| view.leader);
        let is_rebuilding = self.has_replicas_on_removed_nodes();
        let described = |node: &ClusterNode| {
            let has_all_data = progress.has_all_data(node.member).filter(|_| node.is_running);
            // A future standby gives up its shards, and copies them again only when it has become a standby.
            let lacks_shards =
                node.wants_standby && !node.is_standby && self.node.membership().shard_map().is_partial();
            let has_all_data =
                has_all_data.map(|has_all| has_all && node.has_assigned_roles && !is_rebuilding && !lacks_shards);
            let mut described = self.node_row(node);
            described.extend(row([
                ("leads_metadata", (node.is_running && metadata_leader == Some(node.member)).into()),
                ("replication_lag", progress.lag(node.member, node.is_running).into()),
                ("has_all_data", has_all_data.into()),
                ("is_complete", (has_all_data == Some(true)).into()),
            ]));
            described
        };
        self.node.membership().nodes().iter().map(described).collect()
    }

    /// Whether a shard has yet to replace the replica of a removed node. Any node can receive that replica, so none has all its data.
    fn has_replicas_on_removed_nodes(&self) -> bool {
        let (map, members) = (self.node.membership().shard_map(), self.node.peers().members());
        let mut records = self.node.shards().table().shard_ids().filter_map(|shard| map.partial_record(shard));
        records.any(|record| record.replicas.iter().any(|node| !members.contains(node)))
    }

    /// The name of each node, and the committed log entries that it lacks, if that is known.
    pub async fn replication_lags(&mut self) -> Vec<(String, Option<u64>)> {
        let progress = self.progress().await;
        let nodes = self.node.membership().nodes().into_iter();
        nodes.map(|node| (node.name, progress.lag(node.member, node.is_running))).collect()
    }

    /// The names of the other members of this node's cluster, whether it is ready or not.
    #[must_use]
    pub fn other_members(&self) -> Vec<String> {
        self.node.membership().others()
    }

    /// The nodes that a cluster will have, or has, as one of them knows it before it is ready: by name, and whether there is a link.
    #[must_use]
    pub fn expected_nodes(&self) -> Vec<Row> {
        let peers = self.node.peers().list();
        let is_linked = |name: &str| peers.iter().any(|peer| peer.is_up && peer.name == name);
        let others = self.node.membership().neighbours().into_keys().map(|name| (is_linked(&name), false, name));
        let mut nodes: Vec<_> = others.chain([(true, true, self.node.peers().own_record().name)]).collect();
        nodes.sort_by(|one, other| one.2.cmp(&other.2));
        let row = |(is_linked, is_self, name): (bool, bool, Box<str>)| {
            row([("name", Value::from(&*name)), ("running", is_linked.into()), ("is_self", is_self.into())])
        };
        nodes.into_iter().map(row).collect()
    }

    /// Takes a node that is not running out of the cluster. It does not come back as who it was.
    ///
    /// # Errors
    /// There is no such node, it is running, or this node is alone.
    pub async fn forget_node(&mut self, name: &str) -> Result<(), AdminError> {
        let nodes = self.node.membership().nodes();
        let not_there = "{:not_a_cluster_node, 'The node selected is not in the cluster.'}";
        // Two members can have the same name.
        let found = nodes.into_iter().filter(|node| node.name == name).min_by_key(|node| node.is_running);
        let ClusterNode { member, is_running, .. } = found.ok_or_else(|| AdminError::NotFound(not_there.to_owned()))?;
        if is_running {
            return Err(AdminError::Refused(format!(
                "RabbitMQ on node {name} must be stopped with 'rabbitmqctl -n {name} stop_app' before it can be removed"
            )));
        }
        let deadline = Instant::now() + LINK_REPORT_TIMEOUT;
        while self.node.peers().is_reached_by_peer(member) {
            if Instant::now() >= deadline {
                return Err(AdminError::Refused(format!(
                    "node {name} is running: this node cannot reach it, but another one does. Repair the network, or stop {name} first"
                )));
            }
            tokio::time::sleep(ELECTION_POLL).await;
        }
        // A shard cannot change its members without a majority, and a removed node could never return to restore it.
        let membership = self.node.membership();
        let map = membership.shard_map();
        let is_elsewhere = |group| {
            let shard = durable::group_shard(group).filter(|_| self.is_partial());
            shard.is_some_and(|shard| !membership.may_contain(&map, shard, member))
        };
        let (me, connected) = (self.node.peers().me(), self.node.peers().connected());
        // A connected leader is not enough: it keeps its role for a moment after it has lost its majority.
        let has_majority = |group| match membership.configuration(group) {
            _ if membership.needs_frozen_disk(group) => false,
            unknown if unknown.is_empty() => membership.has_quorum(group),
            // No leader has announced the shard, so these are only its assigned voters.
            _ if durable::group_shard(group).is_some_and(|it| self.node.groups().configuration(it).is_none()) => false,
            configuration => configuration.quorum(|voter| voter == me || connected.contains(&voter)),
        };
        let blocked: Vec<_> = self.groups().filter(|group| !has_majority(*group) && !is_elsewhere(*group)).collect();
        if !blocked.is_empty() {
            let reason =
                self.frozen_disk_outage_of(blocked).unwrap_or_else(|| crate::NotReady::ShardWithoutQuorum.to_string());
            return Err(AdminError::Unavailable(format!("node {name} was not removed, because {reason}")));
        }
        let record = self.audit("node.remove", "", name);
        let applied = self.forget(member).await?;
        let membership = self.node.membership();
        // The previous member of that name can have returned meanwhile, and have taken this one's place.
        if applied == Applied::Unchanged && membership.nodes().iter().any(|node| node.name == name) {
            return Err(AdminError::Unavailable(format!("node {name} was not removed, because it is running again")));
        }
        record.succeeded();
        // A group that still counts the node as a voter loses its majority if the operator stops the next node.
        let deadline = Instant::now() + REMOVAL_TIMEOUT;
        let has_vote = |it: Configuration| it.outgoing.contains(&member) || it.voters.contains(&member);
        // The node can start again while it is a replica of the metadata.
        let has_metadata = || membership.configuration(METADATA).contains(member);
        while has_metadata() || self.groups().map(|group| membership.configuration(group)).any(has_vote) {
            if Instant::now() >= deadline {
                tracing::warn!(
                    node = name,
                    "removed node is still a replica of some shards; run check_if_node_is_quorum_critical before you stop another node"
                );
                break;
            }
            tokio::time::sleep(ELECTION_POLL).await;
        }
        Ok(())
    }

    /// Removes a member from the cluster.
    ///
    /// # Errors
    /// A node whose clock is ahead could become the only voter, or the metadata cannot be changed.
    pub async fn forget(&mut self, member: MemberId) -> Result<Applied, AdminError> {
        let peers = self.node.peers();
        let mut voters = peers.members();
        voters.retain(|it| !peers.is_standby(*it));
        // Several nodes can leave at once, so a node that removes itself cannot know how many will remain.
        let may_leave_one = voters.contains(&member) && (voters.len() == 2 || member == peers.me());
        let mut others = voters.into_iter().filter(|it| may_leave_one && *it != member);
        if let Some((remaining, lead)) = others.find_map(|it| Some((it, self.node.time().clock_lead(it)?))) {
            return Err(AdminError::Refused(format!(
                "the clock of node {} is {} seconds ahead of the cluster time, so nothing was changed. As the only node, it would expire \
                 messages early. Synchronize the clocks first",
                peers.member_name(remaining).unwrap_or_default(),
                lead.as_secs()
            )));
        }
        let op = ClusterOp::RemoveNode { member: member.raw() }.into();
        Ok(self.link.change(Change { vhost: "".into(), op }).await?)
    }

    /// Puts the node into maintenance mode: transfers its leaderships, closes its connections and waits for their consumers to end.
    /// `stop_listeners` runs first, after any concurrent `drain` or `revive` has finished.
    pub async fn drain(&self, stop_listeners: impl FnOnce()) {
        let _guard = self.shared.maintenance.lock().await;
        stop_listeners();
        self.node.close_to_clients(true);
        self.node.groups().drain(DRAIN_TIMEOUT).await;
        let closed = self.node.connections().close(MAINTENANCE, |_| true);
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.node.await_no_connections()).await;
        if !self.node.await_detachments().await {
            tracing::warn!(
                "some queue leaders have not ended this node's consumers; if the node stops now and such a queue changes its leader, an \
                 auto-delete queue can be deleted"
            );
        }
        tracing::warn!(
            closed_connections = closed,
            "node is in maintenance (drain) mode: it accepts no clients, and leads only queues that no other node can take over"
        );
    }

    /// Ends maintenance mode. `start_listeners` runs last, before any concurrent `drain` starts.
    pub async fn revive(&self, start_listeners: impl FnOnce()) {
        let _guard = self.shared.maintenance.lock().await;
        self.node.close_to_clients(false);
        self.node.groups().revive();
        start_listeners();
        if self.node.is_standby() {
            tracing::info!("node was revived from maintenance (drain) mode; as a standby, it accepts no clients");
        } else {
            tracing::info!("node was revived from maintenance (drain) mode and accepts clients again");
        }
    }

    /// The queues that would lose their quorum if this node stopped, one per line. Only voters that have caught up and are connected
    /// to a possible leader count towards a quorum. Empty on a single node.
    pub async fn endangered(&mut self) -> Vec<String> {
        self.endangered_rows().await.iter().filter_map(|row| row["reason"].as_str().map(str::to_owned)).collect()
    }

    /// The result of [`Self::endangered`] with RabbitMQ's fields. The `reason` field has the line.
    pub async fn endangered_rows(&mut self) -> Vec<Row> {
        if !self.has_other_nodes() {
            return Vec::new();
        }
        let progress = self.settled_progress().await;
        // The match index of a node with a frozen disk stays current while its group commits nothing.
        let frozen = self.node.peers().frozen_nodes();
        let is_critical = |group: GroupId| {
            let (configuration, me) = (self.node.membership().configuration(group), self.node.peers().me());
            let is_unaffected = (self.is_partial() || self.node.peers().is_standby(me) || configuration.is_empty())
                && !configuration.voters.contains(&me)
                && !configuration.outgoing.contains(&me);
            let is_unknown = self.node.groups().view(METADATA).is_none();
            let unusable = configuration
                .members()
                .into_iter()
                .filter(|it| *it == me || frozen.contains(it) || !progress.is_caught_up(group, *it));
            is_unknown
                || !is_unaffected && !self.node.peers().has_connected_majority(&configuration, &unusable.collect())
        };
        let node = &self.node.settings().node_name;
        let component = |name: &str, reason: String| {
            row([
                ("name", name.into()),
                ("readable_name", name.into()),
                ("virtual_host", "(not applicable)".into()),
                ("type", "process".into()),
                ("reason", reason.into()),
            ])
        };
        let mut rows = Vec::new();
        if is_critical(METADATA) {
            let reason = format!("the metadata store would lose quorum if node {node} is stopped");
            rows.push(component("rabbitmq_metadata", reason));
        }
        let critical: Vec<bool> =
            self.node.shards().table().shard_ids().map(|shard| is_critical(shard_group(shard))).collect();
        let is_endangered = |record: &QueueRecord| {
            record.location.shard().and_then(|shard| critical.get(shard.index())).is_some_and(|critical| *critical)
        };
        // Upgrade scripts search the list for quorum queues, so classic queues must not displace them.
        for kind in [QueueKind::Quorum, QueueKind::Stream, QueueKind::Classic] {
            for vhost in self.node.directory().vhosts() {
                let topology = vhost.read();
                let queues = topology.queues().filter(|record| record.kind == kind && is_endangered(record));
                let describe = |record: &std::sync::Arc<QueueRecord>| {
                    let queue = format!("queue '{}' in vhost '{}'", record.name, vhost.name());
                    row([
                        ("name", Value::from(&*record.name)),
                        ("readable_name", queue.as_str().into()),
                        ("virtual_host", vhost.name().to_string().into()),
                        ("type", kind.module().into()),
                        ("reason", format!("{queue} would lose quorum if node {node} is stopped").into()),
                    ])
                };
                rows.extend(queues.map(describe).take(MAX_NAMED.saturating_sub(rows.len())));
            }
        }
        if rows.is_empty() && critical.contains(&true) {
            rows.push(component("durable_shards", format!("new queues could lack a quorum if node {node} is stopped")));
        }
        rows
    }

    /// Returns the virtual host and a description of each matching durable queue that has no leader. Without `vhost`, it searches all
    /// virtual hosts. It first waits for running elections.
    ///
    /// # Errors
    /// The virtual host does not exist, or the pattern is invalid.
    pub async fn leaderless(&self, vhost: Option<&str>, pattern: &str) -> Result<Vec<(String, String)>, AdminError> {
        let deadline = Instant::now() + ELECTION_PATIENCE;
        loop {
            let lines = self.leaderless_now(vhost, pattern)?;
            if lines.is_empty() || Instant::now() >= deadline {
                return Ok(lines);
            }
            tokio::time::sleep(ELECTION_POLL).await;
        }
    }

    fn leaderless_now(&self, vhost: Option<&str>, pattern: &str) -> Result<Vec<(String, String)>, AdminError> {
        // As in a policy, an empty pattern matches all names.
        let pattern = Pattern::of_policy(pattern).map_err(|error| AdminError::Invalid(error.to_string()))?;
        let vhosts = match vhost {
            Some(name) => vec![self.node.vhost(name).ok_or_else(|| AdminError::NoSuchVhost(name.to_owned()))?],
            None => self.node.directory().vhosts(),
        };
        let places = self.places();
        let is_led = |record: &QueueRecord| {
            places.get(self.node.shards().slot(record).index()).map(availability) == Some(Availability::Running)
        };
        let mut lines = Vec::new();
        for vhost in vhosts {
            let topology = vhost.read();
            let queues = topology.queues().filter(|record| record.durable && pattern.matches(&record.name));
            let line = |record: &std::sync::Arc<QueueRecord>| {
                let (queue, vhost) = (&record.name, vhost.name());
                let text = format!(
                    "queue '{queue}' in vhost '{vhost}' does not have an elected leader replica or the replica was unresponsive"
                );
                (vhost.to_string(), text)
            };
            let left = MAX_NAMED.saturating_sub(lines.len());
            lines.extend(queues.filter(|record| !is_led(record)).map(line).take(left));
        }
        Ok(lines)
    }

    /// The replicas of a durable queue, as each node sees its own.
    ///
    /// # Errors
    /// There is no such queue, or it is in the memory of one node.
    pub async fn replicas(&mut self, vhost: &str, queue: &str) -> Result<Vec<Row>, AdminError> {
        let found = self.node.vhost(vhost).ok_or_else(|| AdminError::NoSuchVhost(vhost.to_owned()))?;
        let record =
            found.read().find_queue(queue).cloned().ok_or_else(|| AdminError::NotFound("not_found".to_owned()))?;
        let shard = record.location.shard();
        let in_memory =
            || AdminError::Refused("Cannot get quorum status of a non-durable or exclusive queue".to_owned());
        let shard = shard.ok_or_else(in_memory)?;
        Ok(self.replicas_of(shard_group(shard)).await)
    }

    /// The replicas of what was declared, as each node sees its own.
    pub async fn metadata_replicas(&mut self) -> Vec<Row> {
        self.replicas_of(METADATA).await
    }

    async fn replicas_of(&mut self, group: GroupId) -> Vec<Row> {
        let own = self.own_replica(group).into_iter().collect();
        let mut rows = self.with_others(own, &Request::Group { group: group.0 }).await;
        for row in &mut rows {
            if let (None, Some(last)) = (row.get(LAST_INDEX), row.get(LAST_INDEX_BEFORE).cloned()) {
                row.insert(LAST_INDEX.to_owned(), last);
            }
        }
        rows.sort_by(|one, other| one["Node Name"].as_str().cmp(&other["Node Name"].as_str()));
        rows
    }

    /// How this node stands in a group of the log.
    pub(crate) fn own_replica(&self, group: GroupId) -> Option<Row> {
        let status = self.node.store().log().status(group);
        let status = status.as_ref();
        let last = status.map_or(0, |status| status.last.0);
        let compacted = status.map_or(0, |status| status.compacted.0.0);
        let peers = self.node.peers();
        let view = self.node.groups().view(group)?;
        let state = match &view {
            view if view.leading => "leader",
            view if view.configuration.learners.contains(&peers.me()) => "learner",
            _ => "follower",
        };
        let (name, committed, term) = (peers.own_record().name, view.committed.0, view.term.0);
        let membership = if state == "learner" { "non_voter" } else { "voter" };
        Some(row([
            ("Node Name", (*name).into()),
            ("Raft State", state.into()),
            ("Membership", membership.into()),
            (LAST_INDEX, last.into()),
            (LAST_INDEX_BEFORE, last.into()),
            // What is in the log was written, and what was committed is applied in the same turn.
            ("Last Written", last.into()),
            ("Last Applied", committed.into()),
            ("Commit Index", committed.into()),
            ("Snapshot Index", compacted.into()),
            ("Term", term.into()),
            ("Machine Version", durable::entry::FORMAT.into()),
        ]))
    }

    /// How many queues each node leads.
    #[must_use]
    pub fn leaders(&self) -> Vec<Row> {
        let places = self.places();
        let mut counts: Vec<(String, [usize; 3])> =
            self.nodes().iter().map(|node| (node["name"].as_str().unwrap_or_default().to_owned(), [0; 3])).collect();
        for vhost in self.node.directory().vhosts() {
            for record in vhost.read().queues().filter(|record| record.durable) {
                let leader =
                    places.get(self.node.shards().slot(record).index()).and_then(|place| place.leader.as_ref());
                if let Some((_, counts)) = counts.iter_mut().find(|(name, _)| Some(name) == leader) {
                    let column = match record.kind {
                        QueueKind::Quorum => 0,
                        QueueKind::Stream => 1,
                        QueueKind::Classic => 2,
                    };
                    counts[column] += 1;
                }
            }
        }
        let row = |(name, [quorum, streams, classic]): (String, [usize; 3])| {
            let values: [Value; 4] = [name.into(), quorum.into(), streams.into(), classic.into()];
            LEADER_FIELDS.iter().map(|field| (*field).to_owned()).zip(values).collect()
        };
        counts.into_iter().map(row).collect()
    }

    /// See [`places`].
    pub(crate) fn places(&self) -> Vec<Place> {
        places(&self.node)
    }
}

/// Where each shard's queues are, indexed by shard. A leader that this node cannot reach is omitted.
pub(crate) fn places(node: &Node) -> Vec<Place> {
    let mut places = node.shards().places();
    let nodes = node.membership().nodes();
    let is_down = |name: &String| nodes.iter().any(|node| node.name == *name && !node.is_running);
    for place in &mut places {
        place.online.retain(|name| !is_down(name));
        place.leader.take_if(|name| is_down(name));
    }
    places
}
