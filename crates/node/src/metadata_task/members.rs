//! Who belongs to the cluster: nodes that come, go, and are replaced.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cluster::placement::MIN_VOTERS;
use cluster::{GroupView, MAX_MEMBERS, MemberId};
use durable::METADATA;
use metadata::events::Cause;
use metadata::{Applied, Change, ClusterOp, NodeRecord, Op, OwnerNode};
use replication::{Dismissal, FeatureLevel, PeerState};

use super::ReplicatedMetadata;
use super::state::Replicated;
use crate::placement::{DEFAULT_REPLICATION_FACTOR, NodeFlag, enable_default_factor};

/// A new leader waits this long before it takes a disconnected node for dead. The leader may itself be returning from a network
/// partition, and not have reconnected to all nodes yet.
const RECONNECT_GRACE: Duration = Duration::from_secs(1);

impl ReplicatedMetadata {
    /// Lets nodes in that ask for it, and forgets those that are gone.
    pub(super) fn reconcile_members(&mut self) {
        self.shards.membership().release_removed_members(&self.state.forgotten);
        let peers = self.peers.list();
        for peer in peers.iter().filter(|peer| peer.is_up && self.state.forgotten.contains(&peer.member.raw())) {
            self.shards.membership().dismiss(peer.member);
        }
        self.peers.forget_unused(self.shards.table(), |member| {
            self.state.nodes.contains_key(&member) || self.state.homes.values().any(|home| home.member == member)
        });
        if !self.leads || self.shards.membership().formation().is_recovering() {
            return;
        }
        if self.state.nodes.is_empty() {
            return self.readmit_last_member();
        }
        if self.is_outdated_copy(&peers) {
            return self.shards.membership().dismiss_self(Dismissal::OutdatedCopy);
        }
        let homes: BTreeMap<u64, u64> = self.state.homes.values().map(|home| (home.run, home.member)).collect();
        let is_up = |member: u64| peers.iter().any(|peer| peer.member.raw() == member && peer.is_up);
        let could_reconnect = self.has_had_time_to_reconnect();
        let liveness = Arc::clone(&self.peers);
        let is_down = |node: OwnerNode| {
            let is_known = could_reconnect || is_up(node.member) || node.member == liveness.me().raw();
            is_known && liveness.has_ended(node)
        };
        for (run, member) in homes {
            if is_down(OwnerNode { run, member }) {
                self.conclude(ClusterOp::OwnerGone { run });
            }
        }
        self.reconcile_mqtt(is_down);
        let mut changes = Vec::new();
        let own_cluster = Some(self.shards.membership().formation().cluster_id());
        let there = peers.iter().filter(|peer| peer.is_up && peer.cluster == own_cluster);
        let there = there.map(|peer| {
            let node = NodeRecord { name: peer.name.as_str().into(), address: peer.address.clone() };
            (peer.member.raw(), node)
        });
        for (member, node) in there.chain([(self.peers.me().raw(), self.peers.own_record())]) {
            let known = self.state.nodes.get(&member);
            // Others say a little later where they are reached.
            let is_sure = known.is_none() || !node.address.is_empty() || member == self.peers.me().raw();
            let is_news = known != Some(&node) && is_sure;
            let is_removed = self.state.forgotten.contains(&member);
            if !is_news || is_removed && !self.may_readmit(member, &node) {
                continue;
            }
            if known.is_none() {
                // A node that returns without its data is a new member, and replaces the old member of the same name.
                let namesakes = || self.state.nodes.iter().filter(|(_, before)| before.name == node.name);
                let before = namesakes().find(|(old, _)| !is_up(**old) && **old != self.peers.me().raw());
                // After a power failure, the old member's connection stays open until it times out.
                if before.is_none() && namesakes().next().is_some() {
                    if self.refused.replace(member) != Some(member) {
                        tracing::warn!(
                            node = &*node.name,
                            "cannot add a node while a member with the same name is connected"
                        );
                    }
                    continue;
                }
                if before.is_none() && self.state.nodes.len() + changes.len() >= MAX_MEMBERS {
                    if self.refused.replace(member) != Some(member) {
                        tracing::error!(
                            node = &*node.name,
                            "refused to add a node: the cluster already has the maximum of {MAX_MEMBERS} nodes"
                        );
                    }
                    continue;
                }
                // Otherwise the old member's own vote would commit its removal, if it returns with its data.
                if before.is_some() && !self.is_majority_connected(is_up) {
                    continue;
                }
                let before = before.map(|(member, _)| *member);
                let is_standby = peers.iter().any(|it| it.member.raw() == member && it.wants_standby == Some(true))
                    && !before.is_some_and(|old| self.is_needed_voter(old));
                let size = self.state.nodes.len() + changes.len() + usize::from(before.is_none());
                if let Err(reason) = self.prepare_admission(member, is_standby, size) {
                    if self.refused.replace(member) != Some(member) {
                        tracing::error!(node = &*node.name, "refused to add a node: {reason}");
                    }
                    continue;
                }
                if before.and_then(MemberId::from_raw).is_some_and(|it| self.placement.stored.shrunk.contains(&it))
                    && let Some(member) = MemberId::from_raw(member)
                {
                    self.conclude_placement(NodeFlag::Shrunk.set(member, true));
                }
                if let Some(replacement) = before.filter(|_| is_removed) {
                    changes.push(ClusterOp::ReadmitNode { member, replacement });
                    continue;
                }
                changes.extend(before.map(|member| ClusterOp::RemoveNode { member }));
                tracing::info!(node = &*node.name, replaces = before.is_some(), "node joined the cluster");
            }
            changes.push(ClusterOp::AddNode { member, node });
        }
        // A later start, or a new member, could not tell that the cluster has moved. A member that returns announces its address again.
        let is_changed = |member| {
            changes.iter().any(|it| matches!(it, ClusterOp::RemoveNode { member: other } | ClusterOp::ReadmitNode { replacement: other, .. } if *other == member))
        };
        let absent = self
            .state
            .nodes
            .iter()
            .filter(|(member, _)| **member != self.peers.me().raw() && !is_up(**member) && !is_changed(**member));
        let superseded = absent.filter(|(_, node)| self.shards.membership().is_superseded(&node.address));
        let cleared = Vec::from_iter(superseded.map(|(&member, node)| ClusterOp::AddNode {
            member,
            node: NodeRecord { address: "".into(), ..node.clone() },
        }));
        changes.extend(cleared);
        // The groups must learn of a removal and its replacement together.
        self.in_one_entry(|task| changes.into_iter().for_each(|change| task.conclude(change)));
    }

    /// Whether a removed member has returned in place of its replacement, as it does after a start with a missing mount.
    ///
    /// It keeps its votes in the shards until the replacement has their data, but the replacement cannot run while it has the address. A
    /// member that no shard needs is about to be dismissed.
    fn may_readmit(&self, member: u64, node: &NodeRecord) -> bool {
        let replacement = self.state.nodes.iter().find(|(_, other)| *other == node);
        let replacement = replacement.and_then(|(raw, _)| MemberId::from_raw(*raw));
        let (Some(member), Some(replacement)) = (MemberId::from_raw(member), replacement) else { return false };
        let membership = self.shards.membership();
        // The replacement may have run an earlier release, and does not run again to announce its upgrade.
        let mut readers = self.peers.members().into_iter().filter(|other| *other != replacement).chain([member]);
        membership.configuration(METADATA).contains(member)
            // This leader can be a replacement too, and not know the members of a shard.
            && membership.may_be_in_shard(&membership.shard_map(), member)
            && self.has_had_time_to_reconnect()
            && !self.peers.is_reached_by_peer(replacement)
            && readers.all(|reader| self.peers.peer_supports(reader, FeatureLevel::READMISSION))
    }

    /// Applies [`ClusterOp::ReadmitNode`].
    pub(super) fn apply_readmission(&mut self, member: u64, replacement: u64, cause: Cause<'_>) -> Applied {
        let Replicated { nodes, forgotten, .. } = &mut self.state;
        let Some(node) = forgotten.contains(&member).then(|| nodes.remove(&replacement)).flatten() else {
            return Applied::Unchanged;
        };
        if !matches!(cause, Cause::Elsewhere) {
            tracing::warn!(
                node = &*node.name,
                "node has returned with its previous data directory, and is a member again"
            );
            crate::audit::Actor::internal().record("node.add", "", &node.name).succeeded();
        }
        forgotten.remove(&member);
        forgotten.insert(replacement);
        nodes.insert(member, node);
        self.tell_nodes();
        Applied::Changed
    }

    /// Whether this node and the connected ones are a majority of the metadata voters.
    fn is_majority_connected(&self, is_up: impl Fn(u64) -> bool) -> bool {
        let is_connected = |voter: MemberId| voter == self.peers.me() || is_up(voter.raw());
        self.shards.groups().view(METADATA).is_some_and(|view| view.configuration.quorum(is_connected))
    }

    /// Whether the replacement of this member must vote, even with `cluster.standby`. A promoted standby can still have that setting.
    fn is_needed_voter(&self, member: u64) -> bool {
        let is_voter = |raw: u64| !self.placement.stored.standbys.iter().any(|standby| standby.raw() == raw);
        is_voter(member) && self.state.nodes.keys().filter(|raw| is_voter(**raw)).count() <= MIN_VOTERS
    }

    /// Whether this leader can take a missing connection as evidence that a node is down.
    pub(super) fn has_had_time_to_reconnect(&self) -> bool {
        self.leads_since.elapsed() >= self.peers.timeouts().scale(RECONNECT_GRACE)
    }

    /// Asks for the changes of the placement that must precede a new member. The cluster then has `size` members.
    ///
    /// # Errors
    /// Why the node cannot join.
    fn prepare_admission(&mut self, member: u64, is_standby: bool, size: usize) -> Result<(), String> {
        let Some(member) = MemberId::from_raw(member) else { return Ok(()) };
        let (level, stored) = (FeatureLevel::PARTIAL_REPLICATION, &self.placement.stored);
        let is_upgraded = self.peers.peer_supports(member, level);
        if !self.peers.peer_supports(member, stored.admission_level()) {
            return Err("its release does not support this cluster's shard placement; upgrade it first".to_owned());
        }
        // It could not decode the logs, or would apply policies differently and drop messages.
        if self.peers.is_below_all_members(member) {
            return Err("it runs an earlier release than all members; upgrade it first".to_owned());
        }
        let outgrows_factor = self.state.nodes.len() <= DEFAULT_REPLICATION_FACTOR && size > DEFAULT_REPLICATION_FACTOR;
        if outgrows_factor && is_upgraded && !self.peers.has_member_known_below(level) {
            self.conclude_placement(enable_default_factor());
        }
        if is_standby {
            self.peers.require_level(level, "a standby")?;
            self.conclude_placement(NodeFlag::Standby.set(member, true));
        }
        Ok(())
    }

    /// Makes this leader the only member if all nodes have removed themselves at once. It then takes over their votes.
    fn readmit_last_member(&mut self) {
        // An outgoing voter is about to leave the group.
        let is_settled = self.shards.groups().view(METADATA).is_some_and(|view| !view.configuration.is_joint());
        let member = self.peers.me().raw();
        if is_settled && self.state.forgotten.contains(&member) {
            self.conclude(ClusterOp::AddNode { member, node: self.peers.own_record() });
        }
    }

    /// Whether this leader is the only voter, and a node that it has never admitted has the cluster's metadata. That node has joined after
    /// this data directory was copied. Admitting it would make it give up the newer history.
    fn is_outdated_copy(&self, peers: &[PeerState]) -> bool {
        let own_cluster = Some(self.shards.membership().formation().cluster_id());
        let is_unknown = |member| !self.state.nodes.contains_key(&member) && !self.state.forgotten.contains(&member);
        let is_sole_voter = |view: GroupView| view.configuration.quorum(|voter| voter == self.peers.me());
        peers.iter().any(|peer| peer.has_data && peer.cluster == own_cluster && is_unknown(peer.member.raw()))
            && self.shards.groups().view(METADATA).is_some_and(is_sole_voter)
    }

    /// All nodes were down, this only one: exchanges that are not durable are gone with the run before.
    pub(super) fn delete_transient_exchanges(&mut self) {
        for vhost in self.shards.directory().vhosts() {
            let names: Vec<Box<str>> = {
                let topology = vhost.read();
                topology.exchanges().filter(|it| !it.durable).map(|it| (*it.name).into()).collect()
            };
            for name in names {
                let op = Op::DeleteExchange { name, if_unused: false };
                self.keep(&Change { vhost: vhost.name().into(), op }, None);
            }
        }
    }

    /// Each node is told who belongs to the cluster: the leader of each group makes it so.
    pub(super) fn tell_nodes(&mut self) {
        // A standby must be known as one before it is a member.
        if self.placement.is_stale {
            self.apply_placement();
        }
        self.has_unpublished_removal = false;
        self.shards.membership().set_nodes(&self.state.nodes, &self.state.forgotten);
    }
}
