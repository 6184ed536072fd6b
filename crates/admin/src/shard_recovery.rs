//! `recover_shard`: brings back a shard that has lost its majority for good, while the rest of the cluster keeps running.
//!
//! The command chooses a founder. The metadata leader then gives the shard a new epoch, which fences its former replicas.

use std::time::Duration;

use cluster::placement::{Recovery, ShardRecord};
use cluster::{Configuration, MAX_EPOCH, MemberId, epoch_of};
use durable::shard_group;
use node::placement::{StoredPlacement, request_recovery};
use replication::{FeatureLevel, PeerRequest, request_directly};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use storage::Term;
use time::OffsetDateTime;
use tokio::time::{Instant, sleep, timeout};
use topology::ShardId;

use crate::request::Request;
use crate::{Admin, AdminError};

/// How long the running nodes have to describe their replicas.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a standby has to do so over a new connection. The handshake takes several round trips on a saturated network.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the command waits for the shard's new leader. The founder may have a long log to apply.
const LEADER_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The most queues that a report names.
const MAX_NAMED_QUEUES: usize = 100;

/// Asks a node where its replica of a shard ends.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ReplicaQuery {
    #[serde(with = "ShardNumber")]
    pub(crate) shard: ShardId,
}

/// Encodes a [`ShardId`] as a JSON number.
#[derive(Serialize, Deserialize)]
#[serde(remote = "ShardId")]
struct ShardNumber(u32);

/// The end of a replica's log.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct ReplicaEnd {
    term: u64,
    index: u64,
    /// The time of its newest entry, in milliseconds since 1970.
    written_ms: Option<u64>,
    /// The voters and the outgoing voters of its configuration.
    voters: [Vec<u64>; 2],
    /// All members of its configuration. Earlier releases do not report them.
    members: Option<Vec<u64>>,
}

/// Fails if another node reaches one of the nodes that this node does not.
fn ensure_down(unreachable: &[(MemberId, String)], is_reached: impl Fn(MemberId) -> bool) -> Result<(), String> {
    let Some((_, name)) = unreachable.iter().find(|(node, _)| is_reached(*node)) else { return Ok(()) };
    Err(format!(
        "node {name} is running, but is not connected to this node. Run the command on a node that reaches it, or stop it"
    ))
}

/// Nodes with their names.
type NamedNodes = Vec<(MemberId, String)>;

impl Admin {
    /// Makes the most advanced surviving replica the only voter of a shard, or creates the shard again without messages. Returns a
    /// report of what was lost.
    ///
    /// # Errors
    /// The shard does not exist or still has a majority; a node does not respond; or the loss was not accepted.
    pub async fn recover_shard(&mut self, number: u32, accepts_loss: bool) -> Result<String, AdminError> {
        let (shard, count) = (ShardId(number), self.node.shards().table().shard_count());
        let refused = |reason: String| AdminError::Refused(format!("shard {shard} was not recovered: {reason}"));
        if number >= count {
            return Err(AdminError::Invalid(format!("there is no shard {shard}; the shards are 0 to {}", count - 1)));
        }
        self.check_metadata_lease().await.map_err(|reason| AdminError::Unavailable(reason.to_string()))?;
        self.check_recovery_support(shard).map_err(refused)?;
        if self.node.membership().is_removed() {
            return Err(refused("this node was removed from the cluster. Run the command on a member".to_owned()));
        }
        // The record precedes the responses of the nodes. If another recovery begins in between, this request has no effect.
        let current =
            StoredPlacement::read(self.node.directory()).shards.remove(&shard_group(shard)).unwrap_or_default();
        let epoch = current.epoch + 1;
        let (running, down) = self.running_and_down_nodes();
        let survivor = self.most_advanced_replica(shard, &current, running, &down).await.map_err(refused)?;
        let loss = self.describe_loss(shard, survivor.as_ref());
        if !accepts_loss || epoch > MAX_EPOCH {
            return Err(refused(format!(
                "this needs --accept-loss. Start the nodes that are down instead, if you can: that loses nothing. {loss}"
            )));
        }
        let founder = survivor.map_or(self.node.peers().me(), |(member, _)| member);
        let record = self.audit("shard.recover", "", &shard.to_string()).with("founder", self.name_of(founder));
        self.invalidate_restore_progress(shard).await?;
        let recovery = Recovery { epoch, founder, down: down.into_iter().map(|(member, _)| member).collect() };
        self.change_placement(request_recovery(shard, Some(recovery.clone()))).await?;
        let deadline = Instant::now() + LEADER_TIMEOUT;
        if let Some(reason) = self.await_rejection(shard, &recovery, deadline).await {
            record.discard();
            return Err(refused(reason));
        }
        record.succeeded();
        while self.node.shards().table().announcement(shard).is_none_or(|it| epoch_of(it.status.term) < epoch) {
            if Instant::now() >= deadline {
                return Err(AdminError::Unavailable(format!(
                    "the recovery of shard {shard} has begun, but node {} does not lead it yet; read the log of that node",
                    self.name_of(founder)
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
        tracing::warn!(%shard, "recovered a shard that had lost its majority. {loss}");
        Ok(format!("Shard {shard} is available again. {loss}"))
    }

    /// Fails if a node that takes part in the recovery does not know epochs. A removed node that is down takes no part. It would block the
    /// command indefinitely, because it remains a voter until the shard has a majority again.
    fn check_recovery_support(&self, shard: ShardId) -> Result<(), String> {
        let (peers, level) = (self.node.peers(), FeatureLevel::PARTIAL_REPLICATION);
        if let Some(name) = peers.current_member_below(level) {
            return Err(format!(
                "node {name} runs a release that does not support recover_shard, or has not connected yet. Upgrade it. If its disk is \
                 lost, start an empty node of this release under its name, and repeat the command when that has joined"
            ));
        }
        let mut removed = self.leaving_replicas(shard).into_iter();
        let Some(node) = removed.find(|node| !peers.peer_supports(*node, level)) else { return Ok(()) };
        Err(format!(
            "the removed node {} runs a release that does not support recover_shard. Upgrade it, or stop it and keep its data directory",
            self.name_of(node)
        ))
    }

    /// Waits until the metadata leader has handled a stored request. Returns the reason if the request had no effect.
    async fn await_rejection(&self, shard: ShardId, recovery: &Recovery, deadline: Instant) -> Option<String> {
        let group = shard_group(shard);
        while Instant::now() < deadline {
            let stored = StoredPlacement::read(self.node.directory());
            if let Some(record) = stored.shards.get(&group).filter(|it| it.epoch >= recovery.epoch) {
                let other = record.founders.iter().find(|founder| **founder != recovery.founder)?;
                return Some(format!("a concurrent command has begun its recovery on node {}", self.name_of(*other)));
            }
            if !stored.recoveries.contains_key(&group) {
                return Some(
                    "its nodes have changed meanwhile. Repeat the command if `problems` still lists it".to_owned(),
                );
            }
            sleep(POLL_INTERVAL).await;
        }
        None
    }

    /// The other members that are running, and the members and removed nodes that are not. A removed node can have the only replica.
    fn running_and_down_nodes(&self) -> (NamedNodes, NamedNodes) {
        let (peers, mut running, mut down) = (self.node.peers(), Vec::new(), Vec::new());
        for node in self.node.membership().nodes().into_iter().filter(|node| node.member != peers.me()) {
            if node.is_running { &mut running } else { &mut down }.push((node.member, node.name));
        }
        let (mut removed, connected) = (peers.leaving(), peers.connected());
        removed.retain(|node| *node != peers.me() && !connected.contains(node));
        down.extend(removed.into_iter().map(|node| (node, self.name_of(node))));
        (running, down)
    }

    /// Asks all running nodes. Fails if one of them does not respond, because it may have the best replica, or if the shard
    /// can still have a leader.
    async fn most_advanced_replica(
        &mut self,
        shard: ShardId,
        record: &ShardRecord,
        mut running: NamedNodes,
        down: &[(MemberId, String)],
    ) -> Result<Option<(MemberId, ReplicaEnd)>, String> {
        let me = self.node.peers().me();
        ensure_down(down, |member| self.node.peers().is_reached_by_peer(member))?;
        let leaving = self.leaving_replicas(shard);
        running.extend(leaving.iter().map(|member| (*member, self.name_of(*member))));
        let request = Request::Replica(ReplicaQuery { shard });
        let mut responses = self.ask_nodes(running.clone(), &request, RESPONSE_TIMEOUT).await;
        for &(member, _) in &running {
            // A standby can have the newest replica, but its link can have a backlog of minutes.
            if self.node.peers().is_standby(member) && responses.iter().all(|(it, _)| *it != member) {
                let direct = request_directly(self.node.membership(), member, PeerRequest::Admin(request.encode()));
                let response = timeout(STANDBY_TIMEOUT, direct).await.ok().flatten();
                responses
                    .extend(response.and_then(|bytes| Some((member, serde_json::from_slice::<Value>(&bytes).ok()?))));
            }
        }
        responses.retain(|(_, response)| !response.is_null());
        if let Some((_, name)) = running.iter().find(|(member, _)| responses.iter().all(|(it, _)| it != member)) {
            return Err(format!(
                "node {name} did not describe its replica in time. Repeat the command. If you stop that node instead, the recovery does not use its replica"
            ));
        }
        let links: Vec<&Value> =
            responses.iter().filter_map(|(_, it)| it["standby_links"].as_array()).flatten().collect();
        ensure_down(down, |member| links.iter().any(|link| link.as_u64() == Some(member.raw())))?;
        responses.push((me, self.own_replica_end(shard)));
        // A node with a frozen disk still answers heartbeats, and its disk can resume at any time.
        let frozen_refusal = self.blocking_frozen_disks([shard_group(shard)]).map(|disks| {
            format!(
                "it has no majority without {disks}. Start the nodes that are down, or repair the frozen disks or the network. If that is \
                 impossible, first stop each node with a frozen disk, and then repeat this command"
            )
        });
        if responses.iter().any(|(_, response)| response["has_leader"] == true) {
            return Err(frozen_refusal.unwrap_or_else(|| "it has a leader, so it needs no recovery".to_owned()));
        }
        let end = |(member, mut response): (MemberId, Value)| {
            Some((member, serde_json::from_value(response["end"].take()).ok()?))
        };
        // A standby is usually far from the clients, so it is chosen only if it has more.
        let rank =
            |(member, end): &(MemberId, ReplicaEnd)| (end.term, end.index, !self.node.peers().is_standby(*member));
        let ends: Vec<(MemberId, ReplicaEnd)> = responses.into_iter().filter_map(end).collect();
        let is_running = |node: &&MemberId| **node == me || running.iter().any(|(member, _)| member == *node);
        // A founder that is about to lead would confirm messages, and a second recovery would discard them.
        let has_entered_epoch = |node: &MemberId| {
            ends.iter().any(|(member, end)| member == node && epoch_of(Term(end.term)) >= record.epoch)
        };
        if let Some(founder) = record.founders.iter().filter(is_running).find(|it| !has_entered_epoch(it)) {
            return Err(format!(
                "node {} is about to lead it. Wait for that. If its log shows that it cannot, stop that node and repeat this command",
                self.name_of(*founder)
            ));
        }
        let best = ends.iter().max_by_key(|it| rank(it));
        // An older replica can have a configuration whose members have left the group.
        let has_majority = best.is_some_and(|(_, end)| {
            let [voters, outgoing] =
                end.voters.clone().map(|it| it.into_iter().filter_map(MemberId::from_raw).collect());
            let configuration = Configuration { voters, outgoing, ..Configuration::default() };
            // A replica of an earlier epoch is fenced, and cannot vote.
            epoch_of(Term(end.term)) == self.node.membership().epoch(shard)
                && configuration.quorum(|voter| ends.iter().any(|(member, _)| *member == voter))
        });
        // Copies from before a move elect no leader while most of the recorded replicas are down.
        let may_elect = self.node.membership().shard_map().partial_record(shard).is_none_or(|record| {
            let is_current = |(_, end): &(MemberId, ReplicaEnd)| {
                let is_listed = |voter: &u64| record.replicas.iter().chain(&record.next).any(|it| it.raw() == *voter);
                let mut settled = record.replicas.iter().filter(|node| record.next.contains(node));
                end.voters[0].iter().all(is_listed)
                    && end.members.as_ref().is_none_or(|members| settled.all(|node| members.contains(&node.raw())))
            };
            best.is_some_and(is_current)
                || record.replicas.iter().filter(is_running).count() * 2 > record.replicas.len()
        });
        if has_majority && may_elect {
            return Err(frozen_refusal
                .unwrap_or_else(|| "a majority of its voters is running, so it needs no recovery".to_owned()));
        }
        let Some((member, end)) = best.filter(|(member, _)| leaving.contains(member)) else { return Ok(best.cloned()) };
        let is_equivalent = |(other, its): &&(MemberId, ReplicaEnd)| {
            !leaving.contains(other) && (its.term, its.index) == (end.term, end.index)
        };
        ends.iter().filter(is_equivalent).max_by_key(|it| rank(it)).cloned().map(Some).ok_or_else(|| {
            format!(
                "node {} has the newest replica, but is leaving the cluster. Start the nodes that are down. If they are lost, stop that \
                 node and keep its data directory, which `warrenmq recover` can open on an isolated host. Then repeat this command",
                self.name_of(*member)
            )
        })
    }

    /// The connected nodes that are no longer members, but can still have a replica of the shard. They cannot become its founder.
    fn leaving_replicas(&self, shard: ShardId) -> Vec<MemberId> {
        let (map, members) = (self.node.membership().shard_map(), self.node.peers().members());
        let configuration = self.node.groups().configuration(shard).unwrap_or_default();
        let is_recorded = |node| map.partial_record(shard).is_some_and(|record| record.replicas.contains(node));
        // After a restart, this node can lack both the configuration and the record.
        let (connected, removed) = (self.node.peers().connected(), self.node.peers().leaving());
        let may_have_replica = |node| removed.contains(node) || configuration.contains(*node) || is_recorded(node);
        let listed = connected.iter().filter(|node| may_have_replica(*node));
        listed.copied().filter(|node| !members.contains(node)).collect()
    }

    /// The response to [`Request::Replica`].
    pub(crate) fn own_replica_end(&self, shard: ShardId) -> Value {
        if shard.0 >= self.node.shards().table().shard_count() {
            return Value::Null;
        }
        let (log, peers) = (self.node.store().log(), self.node.peers());
        let group = shard_group(shard);
        let view = self.node.groups().view(group).filter(|view| !view.configuration.is_empty());
        let end = view.zip(log.status(group)).map(|(view, status)| ReplicaEnd {
            members: Some(view.configuration.members().iter().map(|it| it.raw()).collect()),
            voters: [view.configuration.voters, view.configuration.outgoing]
                .map(|it| it.iter().map(|it| it.raw()).collect()),
            term: log.term(group, status.last).unwrap_or(status.compacted.1).0,
            index: status.last.0,
            written_ms: node::recovery::last_write_ms(log, group).ok().flatten(),
        });
        // Every running node is asked, and a follower can remember a leader that has stepped down.
        let has_leader = self.node.groups().leader(shard) == Some(peers.me());
        // The other nodes report their links in their status.
        let links = self.node.is_standby().then(|| peers.connected().iter().map(|it| it.raw()).collect::<Vec<_>>());
        json!({"has_leader": has_leader, "end": end, "standby_links": links})
    }

    fn describe_loss(&self, shard: ShardId, survivor: Option<&(MemberId, ReplicaEnd)>) -> String {
        let text = match survivor {
            None => {
                "No connected node has a replica. Its queues keep their definitions and lose all messages.".to_owned()
            }
            Some((member, end)) => {
                let time = end.written_ms.and_then(|ms| OffsetDateTime::from_unix_timestamp((ms / 1000) as i64).ok());
                let time = time.map(|it| {
                    format!(", written at {} {:02}:{:02}:{:02} UTC", it.date(), it.hour(), it.minute(), it.second())
                });
                let announced = self.node.shards().table().announcement(shard);
                let missing = announced.map_or(0, |it| it.status.committed.0.saturating_sub(end.index));
                let missing = (missing > 0).then(|| format!(" At least {missing} later entries were committed."));
                let standby = self.node.peers().is_standby(*member).then_some(
                    " That node is a standby. It votes in this shard until the members have copied it, so keep it running until then.",
                );
                format!(
                    "The replica on node {} is kept. It ends with log entry {}{}.{} Messages that were confirmed after that entry are \
                     lost, and messages that were acknowledged after it are delivered again.{}",
                    self.name_of(*member),
                    end.index,
                    time.unwrap_or_default(),
                    missing.unwrap_or_default(),
                    standby.unwrap_or_default()
                )
            }
        };
        let absent = self.node.membership().nodes().into_iter().filter(|node| node.is_standby && !node.is_running);
        let absent: Vec<_> =
            absent.map(|node| format!(" Standby {} is down, and may have a newer replica.", node.name)).collect();
        format!("{text}{} {}", absent.concat(), self.queues_in_shard(shard, MAX_NAMED_QUEUES).1)
    }

    /// The number of a shard's queues and delayed exchanges, and a sentence that names up to `limit` of them.
    pub(crate) fn queues_in_shard(&self, shard: ShardId, limit: usize) -> (usize, String) {
        let (mut named, mut count) = (Vec::new(), 0);
        for vhost in self.node.directory().vhosts() {
            let topology = vhost.read();
            for queue in
                topology.queues().chain(topology.first_delays()).filter(|it| it.location.shard() == Some(shard))
            {
                count += 1;
                if named.len() < limit {
                    let kind = if queue.delays.is_some() { "the delayed messages of exchange " } else { "" };
                    named.push(format!(
                        "{kind}'{}' in vhost '{}'",
                        queue.name.escape_debug(),
                        vhost.name().escape_debug()
                    ));
                }
            }
        }
        named.extend((count > limit).then(|| format!("and {} more", count - limit)));
        (count, if count == 0 { "It has no queues".to_owned() } else { format!("Its queues: {}", named.join(", ")) })
    }
}
