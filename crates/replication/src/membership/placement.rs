//! Applies the placement rules: which members vote in each group, which one leads it, and where new queues go.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cluster::placement::{Assignment, Rules};
use cluster::{ClusterError, GroupStart, GroupView, MemberId};
use durable::{METADATA, shard_group};
use metadata::NodeRecord;
use storage::{GroupId, Index};
use topology::{LeaderLocator, ShardId};

use super::{Membership, ShardMap};

/// A member, as this node sees it.
#[derive(Clone, Debug)]
pub struct ClusterNode {
    /// Its identity in Raft groups.
    pub member: MemberId,
    /// Its node name.
    pub name: String,
    /// It is this node, or is connected to it.
    pub is_running: bool,
    /// It is stopping or in maintenance mode, and transfers its leaderships.
    pub is_draining: bool,
    /// The number of durable shards that it leads.
    pub leads: usize,
    /// It has its assigned role, voter or learner, in every Raft group. This says nothing about its replication progress.
    pub has_assigned_roles: bool,
}

impl Membership {
    /// Sets the placement rules. Until the first call this node changes no group's members, because its metadata may be out of date.
    pub fn set_placement_rules(&self, rules: Rules) {
        if self.rules.write().replace(rules.clone()) != Some(rules) {
            self.update_placement();
        }
    }

    /// The placement rules in force on this node.
    pub fn placement_rules(&self) -> Rules {
        self.rules.read().clone().unwrap_or_default()
    }

    /// The current placement.
    pub fn shard_map(&self) -> Arc<ShardMap> {
        Arc::clone(&self.shard_map.lock())
    }

    /// Opens a shard's group on its tombstone. The leader then adds this node as a learner, and sends it a snapshot.
    ///
    /// # Errors
    /// The tombstone is missing or corrupt.
    pub fn reopen_group(&self, shard: ShardId) -> Result<(), ClusterError> {
        let start = GroupStart {
            group: shard_group(shard),
            applied: Index(0),
            bootstrap: None,
            accept_damage: false,
            force_sole_voter: false,
        };
        self.groups.with_node(|node, now| node.open_group(&start, now)).transpose()?;
        self.update_placement();
        Ok(())
    }

    /// The preferred leader of each durable shard; empty until the placement is known.
    pub fn preferred_leaders(&self) -> Vec<MemberId> {
        self.shard_map().assignments.iter().skip(1).map(|assignment| assignment.leader).collect()
    }

    /// Chooses the durable shard for a new queue.
    pub fn shard_for_new_queue(&self, locator: LeaderLocator) -> ShardId {
        let table = self.groups.table();
        let leads = |shard: &ShardId| self.groups.status(*shard).is_some_and(|view| view.leading);
        table.assign_queue(self.peers.now(), || match locator {
            LeaderLocator::ClientLocal => table.next_led_shard(leads),
            LeaderLocator::Balanced => table.least_loaded_shard(&self.preferred_leaders()),
        })
    }

    /// Recomputes the placement and passes it to the groups. Each group's leader acts on it.
    pub(super) fn update_placement(&self) {
        let mut map = self.shard_map.lock();
        let members = self.peers.members();
        let Some(rules) = self.rules.read().clone().filter(|_| !self.formation.is_recovering()) else { return };
        let assignments = rules.assign(self.groups.table().shard_ids().len() as u32, &members, &self.lost.read());
        // A node cannot start without the metadata, and a removed member may have the only copy of a shard.
        let needed = self.removed_members().into_iter().filter(|&member| self.may_vote_in_shard(member));
        let metadata_replicas: Vec<MemberId> = members.iter().copied().chain(needed).collect();
        *map = Arc::new(ShardMap { assignments, members, is_partial: rules.is_partial });
        self.groups.with_node(|node, _| {
            for (group, Assignment { voters, leader }) in self.groups.ids().zip(&map.assignments) {
                let replicas =
                    if group == METADATA { &metadata_replicas } else { map.replicas(group).unwrap_or_default() };
                node.set_members(group, voters.clone(), replicas.to_vec());
                node.set_preferred_leader(group, *leader);
            }
        });
    }

    /// The removed members that are still replicas of the metadata.
    fn removed_members(&self) -> Vec<MemberId> {
        let mut replicas = self.groups.view(METADATA).map(|view| view.configuration.members()).unwrap_or_default();
        let nodes = self.peers.member_records();
        replicas.retain(|member| !nodes.contains_key(&member.raw()));
        replicas
    }

    /// Whether a shard has this voter, or has voters that this node does not know yet.
    fn may_vote_in_shard(&self, member: MemberId) -> bool {
        let views = self.groups.table().shard_ids().filter_map(|shard| self.groups.status(shard));
        views
            .map(|view| view.configuration)
            .any(|it| it.is_empty() || it.voters.contains(&member) || it.outgoing.contains(&member))
    }

    /// Takes removed members out of the metadata group once no shard needs them. It is called periodically.
    pub fn release_removed_members(&self) {
        if !self.removed_members().is_empty() {
            self.update_placement();
        }
    }

    /// Whether a group in which this node votes waits for a connected node to become a voter. That blocks every removal from the
    /// group. The result is also `true` while the placement is unknown.
    pub fn has_joining_voter(&self) -> bool {
        let (assignments, connected) = (self.shard_map().assignments.clone(), self.peers.connected());
        let is_waiting = |(group, assignment): (GroupId, &Assignment)| {
            let voters = self.groups.view(group).map(|view| view.configuration.voters).unwrap_or_default();
            voters.contains(&self.peers.me())
                && assignment.voters.iter().any(|it| connected.contains(it) && !voters.contains(it))
        };
        assignments.is_empty() || self.groups.ids().zip(&assignments).any(is_waiting)
    }

    /// Moves the votes of members that have been down for too long to other nodes, and returns them after a reconnect.
    pub(crate) fn update_lost_voters(&self) {
        let timeout = Duration::from_millis(self.peers.settings().lost_after_ms);
        let is_lost = |member: &MemberId| *member != self.peers.me() && self.peers.downtime(*member) > timeout;
        let lost: BTreeSet<MemberId> = self.peers.members().into_iter().filter(is_lost).collect();
        if *self.lost.read() != lost {
            *self.lost.write() = lost;
            self.update_placement();
        }
    }

    /// The members, sorted by name.
    pub fn nodes(&self) -> Vec<ClusterNode> {
        let map = self.shard_map();
        let with_voters = |group: GroupId| {
            let view = self.groups.view(group)?;
            // Until this node knows the placement, any non-voting replica may still be waiting for its vote.
            let voters =
                map.assignments.get(group.0 as usize).map_or_else(|| self.peers.members(), |it| it.voters.clone());
            Some((group, view, voters))
        };
        let groups: Vec<(GroupId, GroupView, Vec<MemberId>)> = self.groups.ids().filter_map(with_voters).collect();
        let up = self.peers.connected();
        let nodes = self.peers.member_records().clone();
        let has_role = |group: GroupId, view: &GroupView, voters: &[MemberId], member: MemberId| {
            let GroupView { configuration, .. } = view;
            // A joint configuration still depends on the outgoing voters.
            if configuration.is_joint() {
                return false;
            }
            if voters.contains(&member) {
                configuration.voters.contains(&member)
            } else {
                configuration.learners.contains(&member) || map.is_partial && group != METADATA
            }
        };
        let node = |(&raw, node): (&u64, &NodeRecord)| {
            let member = MemberId::from_raw(raw)?;
            let is_running = member == self.peers.me() || up.contains(&member);
            Some(ClusterNode {
                member,
                name: node.name.to_string(),
                is_running,
                is_draining: self.groups.is_draining(member),
                leads: groups.iter().skip(1).filter(|(_, view, _)| is_running && view.leader == Some(member)).count(),
                has_assigned_roles: groups.iter().all(|(group, view, voters)| has_role(*group, view, voters, member)),
            })
        };
        let mut nodes: Vec<ClusterNode> = nodes.iter().filter_map(node).collect();
        nodes.sort_by(|one, other| one.name.cmp(&other.name));
        nodes
    }
}
