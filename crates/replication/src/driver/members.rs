//! The nodes of the cluster, as far as this one knows them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster::placement::{Assignment, Rules};
use cluster::{GroupView, MemberId, Node};
use durable::{METADATA, shard_group};
use metadata::NodeRecord;
use storage::GroupId;

use super::{Cluster, ClusterNode};

impl Cluster {
    /// The nodes that founded the cluster, if this is one of them.
    pub fn founders(&self) -> Vec<(MemberId, String)> {
        self.formation.founders()
    }

    /// Whether a member is stopping gracefully, or is in maintenance mode.
    pub fn is_draining(&self, member: MemberId) -> bool {
        self.node.read().as_ref().is_some_and(|node| node.is_draining(member))
    }

    /// Whether this node has neither created nor joined a cluster yet.
    pub fn is_forming(&self) -> bool {
        self.formation.is_forming()
    }

    /// Makes a new node create the cluster without a majority of its listed peers. The request lapses if a peer is
    /// connected. The caller must have established that no peer is running, or two clusters can result.
    pub fn form_without_peers(&self) {
        self.formation.allow_founding_alone();
    }

    /// Who belongs to the cluster.
    pub fn set_nodes(&self, nodes: &BTreeMap<u64, NodeRecord>) {
        self.nodes.write().clone_from(nodes);
        self.update_common_level();
        self.new_peers.notify_one();
        self.set_members();
    }

    /// Sets the placement rules. Until the first call this node changes no group's members, because its metadata may be out of date.
    pub fn set_placement_rules(&self, rules: Rules) {
        if self.rules.write().replace(rules.clone()) != Some(rules) {
            self.set_members();
        }
    }

    /// The placement rules in force on this node.
    pub fn placement_rules(&self) -> Rules {
        self.rules.read().clone().unwrap_or_default()
    }

    /// The preferred leader of each durable shard; empty until the placement is known.
    pub fn preferred_leaders(&self) -> Vec<MemberId> {
        self.assignments.lock().iter().skip(1).map(|assignment| assignment.leader).collect()
    }

    /// Recomputes the placement and passes it to the core, which acts on it in the groups that this node leads.
    pub(super) fn set_members(&self) {
        let mut assignments = self.assignments.lock();
        let members = self.members();
        let Some(rules) = self.rules.read().clone().filter(|_| !self.is_recovering()) else { return };
        *assignments = rules.assign(self.inboxes.durable_shards, &members, &self.lost.read());
        // A node cannot start without the metadata, and a removed member may have the only copy of a shard.
        let needed = self.removed_members().into_iter().filter(|&member| self.may_vote_in_shard(member));
        let metadata_replicas: Vec<MemberId> = members.iter().copied().chain(needed).collect();
        self.with(|node, _| {
            for (group, Assignment { voters, leader }) in (0..).map(GroupId).zip(assignments.iter()) {
                let replicas = if group == METADATA { &metadata_replicas } else { &members };
                node.set_members(group, voters.clone(), replicas.clone());
                node.set_preferred_leader(group, *leader);
            }
        });
    }

    /// The removed members that are still replicas of the metadata.
    fn removed_members(&self) -> Vec<MemberId> {
        let mut replicas = self.view(METADATA).map(|view| view.configuration.members()).unwrap_or_default();
        let nodes = self.nodes.read();
        replicas.retain(|member| !nodes.contains_key(&member.raw()));
        replicas
    }

    /// Whether a shard has this voter, or has voters that this node does not know yet.
    fn may_vote_in_shard(&self, member: MemberId) -> bool {
        let views = (0..self.inboxes.durable_shards).filter_map(|shard| self.view(shard_group(shard)));
        views
            .map(|view| view.configuration)
            .any(|it| it.is_empty() || it.voters.contains(&member) || it.outgoing.contains(&member))
    }

    /// Takes removed members out of the metadata group once no shard needs them. It is called periodically.
    pub fn release_removed_members(&self) {
        if !self.removed_members().is_empty() {
            self.set_members();
        }
    }

    /// Whether a group in which this node votes waits for a connected node to become a voter. That blocks every removal from the
    /// group. The result is also `true` while the placement is unknown.
    pub fn has_joining_voter(&self) -> bool {
        let (assignments, connected) = (self.assignments.lock().clone(), self.connected());
        let is_waiting = |(group, assignment): (u32, &Assignment)| {
            let voters = self.view(GroupId(group)).map(|view| view.configuration.voters).unwrap_or_default();
            voters.contains(&self.me)
                && assignment.voters.iter().any(|it| connected.contains(it) && !voters.contains(it))
        };
        assignments.is_empty() || (0..).zip(&assignments).any(is_waiting)
    }

    /// All nodes, this one too.
    pub fn members(&self) -> Vec<MemberId> {
        self.nodes.read().keys().copied().filter_map(MemberId::from_raw).collect()
    }

    /// Who is away for too long gives its votes to others, and gets them again when it is back.
    pub(super) fn update_lost_voters(&self) {
        let (now, patience) = (self.now(), Duration::from_millis(self.settings.lost_after_ms));
        let lost: BTreeSet<MemberId> = {
            let members = self.members();
            let peers = self.peers.read();
            let is_lost = |member: MemberId| match peers.iter().find(|peer| peer.member == member) {
                Some(peer) => !peer.is_up && now.saturating_sub(peer.seen_at) > patience,
                None => now > patience,
            };
            members.into_iter().filter(|&node| node != self.me && is_lost(node)).collect()
        };
        if *self.lost.read() != lost {
            *self.lost.write() = lost;
            self.set_members();
        }
    }

    /// The configured or former peers at whose addresses a node of another cluster is running.
    pub fn foreign_nodes(&self) -> Vec<Box<str>> {
        self.foreign_nodes.lock().iter().cloned().collect()
    }

    /// The names of those whose disks do not keep up.
    pub fn slow_disks(&self) -> Vec<String> {
        let stalled = self.node.read().as_ref().map(Node::stalled).unwrap_or_default();
        let peers = self.peers();
        let name = |member: MemberId| match peers.iter().find(|peer| peer.member == member) {
            Some(peer) => peer.name.clone(),
            None => self.settings.name.clone(),
        };
        stalled.into_iter().map(name).collect()
    }

    /// The names of the other members. Until a leader is elected, which applies the log, they may be known only from the
    /// time when this node founded or joined the cluster.
    pub fn others(&self) -> Vec<String> {
        let mut names: Vec<String> = self.nodes.read().values().map(|node| node.name.to_string()).collect();
        if names.is_empty() {
            names.extend(self.formation.founders().into_iter().map(|(_, name)| name));
            names.extend(self.formation.contacts().into_iter().map(|(name, _)| name.into()));
        }
        names.retain(|name| *name != self.settings.name);
        names.sort();
        names
    }

    /// The nodes of the cluster, by name.
    pub fn nodes(&self) -> Vec<ClusterNode> {
        let assignments = self.assignments.lock().clone();
        let with_voters = |group: GroupId| {
            let view = self.view(group)?;
            // Until this node knows the placement, any non-voting replica may still be waiting for its vote.
            let voters = assignments.get(group.0 as usize).map_or_else(|| self.members(), |it| it.voters.clone());
            Some((view, voters))
        };
        let groups: Vec<(GroupView, Vec<MemberId>)> =
            (0..=self.inboxes.durable_shards).map(GroupId).filter_map(with_voters).collect();
        let up = self.connected();
        let nodes = self.nodes.read();
        let has_its_part = |view: &GroupView, voters: &[MemberId], member: MemberId| {
            let GroupView { configuration, .. } = view;
            // While members change the old ones have a say, too, and another loss may be one too many.
            if configuration.is_joint() {
                return false;
            }
            if voters.contains(&member) {
                configuration.voters.contains(&member)
            } else {
                configuration.learners.contains(&member)
            }
        };
        let node = |(&raw, node): (&u64, &NodeRecord)| {
            let member = MemberId::from_raw(raw)?;
            let is_running = member == self.me || up.contains(&member);
            Some(ClusterNode {
                member,
                name: node.name.to_string(),
                is_running,
                is_draining: self.is_draining(member),
                leads: groups.iter().skip(1).filter(|(view, _)| is_running && view.leader == Some(member)).count(),
                has_assigned_roles: groups.iter().all(|(view, voters)| has_its_part(view, voters, member)),
            })
        };
        let mut nodes: Vec<ClusterNode> = nodes.iter().filter_map(node).collect();
        nodes.sort_by(|one, other| one.name.cmp(&other.name));
        nodes
    }
}
