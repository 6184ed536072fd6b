//! Applies the placement rules: which members vote in each group, which one leads it, and where new queues go.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster::placement::{Assignment, Rules};
use cluster::{ClusterError, Configuration, EpochMembers, GroupStart, MemberId, Position};
use durable::{METADATA, group_shard, shard_group};
use inboxes::ShardInput;
use metadata::NodeRecord;
use storage::{GroupId, Index};
use tokio::sync::watch;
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
    /// It stores all data, but never votes, leads or serves clients.
    pub is_standby: bool,
    /// It has `cluster.standby`, and therefore serves no clients. It is not a standby while the cluster needs its votes.
    pub wants_standby: bool,
    /// The number of durable shards that it leads.
    pub leads: usize,
    /// It has its assigned role, voter or learner, in each of its Raft groups. This says nothing about its replication progress.
    pub has_assigned_roles: bool,
}

/// The members that have been unreachable for `cluster.lost_after`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LostMembers {
    /// This node does not reach them, so it cannot replicate to them.
    for_this_node: BTreeSet<MemberId>,
    /// Most nodes do not reach them, so they lose their votes. If each node used its own links for that, the nodes of a partial
    /// network partition would assign different voters, and each leader would undo the changes of the previous one.
    for_most_nodes: BTreeSet<MemberId>,
    /// The members that most nodes do not reach now, and since when.
    cut_off_at: BTreeMap<MemberId, Duration>,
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

    /// Reports each later change of the placement or of an epoch.
    pub fn watch_placement(&self) -> watch::Receiver<()> {
        let (sender, changes) = watch::channel(());
        self.placement_watchers.lock().push(sender);
        changes
    }

    fn notify_placement_watchers(&self) {
        self.placement_watchers.lock().retain(|watcher| watcher.send(()).is_ok());
    }

    /// Takes the standbys and the epochs from the applied metadata. Unlike the other rules, they apply before it is current: a replica
    /// of an earlier epoch must have stopped when this node gets its metadata lease.
    pub fn set_standbys_and_epochs(&self, standbys: &BTreeSet<MemberId>, epochs: BTreeMap<GroupId, u64>) {
        self.peers.set_standbys(standbys);
        self.groups.with_node(|node, _| node.set_standbys(standbys.clone()));
        let mut known = self.epochs.lock();
        let is_new = |(group, epoch): &(GroupId, u64)| known.get(group).is_none_or(|known| known < epoch);
        let mut raised: Vec<_> = epochs.into_iter().filter(is_new).collect();
        known.extend(raised.iter().copied());
        drop(known);
        if raised.is_empty() {
            return;
        }
        raised.retain(|(_, epoch)| *epoch > 0);
        self.fence_groups();
        for (shard, epoch) in raised.into_iter().filter_map(|(group, epoch)| Some((group_shard(group)?, epoch))) {
            self.groups.table().durable_mailbox(shard).send(ShardInput::Recovered(cluster::first_term(epoch)));
        }
        self.notify_placement_watchers();
    }

    /// Whether leaders announce their shards. That must not wait for current metadata: a node without a replica has only a short time to
    /// report its consumers to a new leader. The first plan needs announcements too, because a new node has no replicas.
    pub fn needs_announcements(&self) -> bool {
        let has_records = !self.epochs.lock().is_empty();
        has_records || self.shard_map().outnumbers_factor()
    }

    /// The number of forced recoveries of a shard.
    pub fn epoch(&self, shard: ShardId) -> u64 {
        self.epochs.lock().get(&shard_group(shard)).copied().unwrap_or(0)
    }

    /// The shards that were recovered, with their [epochs](Self::epoch).
    pub fn epochs(&self) -> BTreeMap<ShardId, u64> {
        let epochs = self.epochs.lock();
        epochs.iter().filter_map(|(group, &epoch)| Some((group_shard(*group).filter(|_| epoch > 0)?, epoch))).collect()
    }

    /// Whether a shard was recovered after an earlier call of [`Self::epochs`].
    pub fn was_recovered_since(&self, shard: ShardId, epochs: &BTreeMap<ShardId, u64>) -> bool {
        self.epoch(shard) > epochs.get(&shard).copied().unwrap_or(0)
    }

    pub(super) fn fence_groups(&self) {
        let epochs = self.epochs.lock();
        self.groups.with_node(|node, _| epochs.iter().for_each(|(group, epoch)| node.fence(*group, *epoch)));
    }

    /// Opens a shard's group. It keeps a stored state or tombstone. Otherwise it begins with the `founders` as voters. Without founders,
    /// the leader adds this node as a learner and sends it a snapshot.
    ///
    /// # Errors
    /// The stored state is corrupt.
    pub fn open_group(&self, shard: ShardId, founders: &[MemberId]) -> Result<(), ClusterError> {
        let start = GroupStart {
            group: shard_group(shard),
            applied: Index(0),
            bootstrap: Some(Configuration::of_voters(founders.iter().copied())),
            accept_damage: false,
            force_sole_voter: self.formation.is_recovering(),
        };
        let epochs = self.epochs.lock();
        let open = |node: &mut cluster::Node, now| {
            node.open_group(&start, now)
                .map(|()| node.fence(start.group, epochs.get(&start.group).copied().unwrap_or(0)))
        };
        self.groups.with_node(open).transpose()?;
        drop(epochs);
        self.groups.reschedule_tick();
        self.update_placement();
        Ok(())
    }

    /// Makes this node's fenced replica the only voter of a shard's new epoch. Returns `false` while the replica is busy.
    ///
    /// # Errors
    /// The stored state is corrupt.
    pub fn found_epoch(&self, shard: ShardId) -> Result<bool, ClusterError> {
        self.enter_epoch(|node, now| node.found_epoch(shard_group(shard), now))
    }

    /// Makes this node's fenced replica a learner of a shard's new epoch. See [`cluster::Node::join_epoch`].
    ///
    /// # Errors
    /// The stored state is corrupt.
    pub fn join_epoch(&self, shard: ShardId, members: &EpochMembers, verified: Position) -> Result<bool, ClusterError> {
        self.enter_epoch(|node, now| node.join_epoch(shard_group(shard), members, verified, now))
    }

    fn enter_epoch(
        &self,
        enter: impl FnOnce(&mut cluster::Node, Duration) -> Result<bool, ClusterError>,
    ) -> Result<bool, ClusterError> {
        let has_entered = self.groups.with_node(enter).transpose()?;
        // A later recovery may have been applied meanwhile.
        self.fence_groups();
        self.groups.reschedule_tick();
        self.update_placement();
        Ok(has_entered == Some(true))
    }

    /// The members of a group, as far as this node knows them. Without a replica or an announcement, they are the assigned ones. The
    /// result is empty if nothing is known.
    pub fn configuration(&self, group: GroupId) -> Configuration {
        let Some(shard) = group_shard(group) else {
            return self.groups.view(group).map(|view| view.configuration).unwrap_or_default();
        };
        let map = self.shard_map();
        // Until the founder of a recovery leads, replicas and announcements have the voters of the previous epoch.
        if self.epoch(shard) > 0 && !map.founders(shard).is_empty() {
            return Configuration::of_voters(map.founders(shard).iter().copied());
        }
        self.groups.configuration(shard).unwrap_or_else(|| map.assigned_voters(shard))
    }

    /// Whether this node is connected to the leader of a group, or to a majority of its voters.
    pub fn has_quorum(&self, group: GroupId) -> bool {
        let connected = self.peers.connected();
        let is_reachable = |member| member == self.peers.me() || connected.contains(&member);
        let leader = group_shard(group).map_or_else(|| self.groups.view(group)?.leader, |it| self.groups.leader(it));
        leader.is_some_and(is_reachable)
            || match self.configuration(group) {
                // Any replica of the metadata can be the only voter of a group that this node has not received.
                unknown if unknown.is_empty() => self
                    .groups
                    .view(METADATA)
                    .is_some_and(|it| it.configuration.members().into_iter().all(is_reachable)),
                configuration => configuration.quorum(is_reachable) && !self.may_have_lost_voters(group, is_reachable),
            }
    }

    /// Whether a group [has a quorum](Self::has_quorum) that does not [need a frozen disk](Self::needs_frozen_disk).
    pub fn has_writable_quorum(&self, group: GroupId) -> bool {
        self.has_quorum(group) && !self.needs_frozen_disk(group)
    }

    /// Whether a group has a voter with a frozen disk, and its other running voters are no majority or lack the links to form one. Such a
    /// group commits nothing. It can keep its leader, because the frozen voter still answers heartbeats.
    pub fn needs_frozen_disk(&self, group: GroupId) -> bool {
        let frozen = self.peers.frozen_nodes();
        if frozen.is_empty() {
            return false;
        }
        let configuration = self.configuration(group);
        configuration.voters.iter().chain(&configuration.outgoing).any(|voter| frozen.contains(voter))
            && !self.peers.has_connected_majority(&configuration, &frozen)
    }

    /// Whether a group has a connected majority only together with some of these nodes.
    pub fn needs_any_of(&self, nodes: &BTreeSet<MemberId>) -> bool {
        let needs = |configuration: Configuration| {
            self.peers.has_connected_majority(&configuration, &BTreeSet::new())
                && !self.peers.has_connected_majority(&configuration, nodes)
        };
        !nodes.is_empty() && self.groups.ids().map(|group| self.configuration(group)).any(needs)
    }

    /// Whether no leader has announced a shard, and its unreachable replicas can be most of its voters. The assigned voters
    /// replace lost nodes by learners, but a shard without a leader cannot.
    fn may_have_lost_voters(&self, group: GroupId, is_reachable: impl Fn(MemberId) -> bool) -> bool {
        let Some(shard) = group_shard(group).filter(|it| self.groups.configuration(*it).is_none()) else {
            return false;
        };
        let map = self.shard_map();
        let replicas = map.partial_record(shard).into_iter().flat_map(|record| &record.replicas);
        let unreachable = replicas.filter(|node| !is_reachable(**node)).count();
        self.peers.had_time_to_connect() && unreachable * 2 > map.voters(group).len()
    }

    /// The preferred leader of each durable shard; empty until the placement is known.
    pub fn preferred_leaders(&self) -> Vec<MemberId> {
        self.shard_map().assignments.iter().skip(1).map(|assignment| assignment.leader).collect()
    }

    /// The durable shards that can take a new queue, or all if none can.
    pub fn shards_for_new_queues(&self) -> Vec<ShardId> {
        let map = self.shard_map();
        let is_available = |shard| map.founders(shard).is_empty() && self.has_writable_quorum(shard_group(shard));
        // A shard can lack a leader although its assumed voters are running. A node that has just started does not know all leaders.
        let is_led =
            |shard| self.peers.had_time_to_connect() && self.groups.leader(shard).is_some() && is_available(shard);
        let all = || self.groups.table().shard_ids().collect();
        let reaches_majority = self.majority_check();
        self.select_shards(|shard| is_led(shard) && reaches_majority(shard))
            .or_else(|| self.select_shards(|shard| is_available(shard) && reaches_majority(shard)))
            .or_else(|| self.select_shards(is_available))
            .unwrap_or_else(all)
    }

    /// Tells whether this node receives messages from a majority of a shard's voters. A leader remains known for seconds after it has lost them.
    fn majority_check(&self) -> impl Fn(ShardId) -> bool {
        let mut connected = self.peers.connected();
        self.groups.inspect(|node| connected.retain(|peer| !node.is_silent(*peer)));
        let is_reachable = move |member| member == self.peers.me() || connected.contains(&member);
        let reaches_all = self.peers.members().into_iter().chain(self.peers.leaving()).all(&is_reachable);
        move |shard| reaches_all || self.configuration(shard_group(shard)).quorum(&is_reachable)
    }

    /// Chooses the durable shard for a new queue.
    pub fn shard_for_new_queue(&self, locator: LeaderLocator) -> ShardId {
        let (table, available) = (self.groups.table(), || self.shards_for_new_queues());
        let reaches_majority = self.majority_check();
        let leads = |shard| {
            self.groups.status(shard).is_some_and(|view| view.leading)
                && !self.needs_frozen_disk(shard_group(shard))
                && reaches_majority(shard)
        };
        table.assign_queue(self.peers.now(), || match locator {
            LeaderLocator::ClientLocal => table.next_in_turn(&self.select_shards(leads).unwrap_or_else(available)),
            LeaderLocator::Balanced => table.least_loaded_shard(&available(), &self.preferred_leaders()),
        })
    }

    /// `None` if no shard is wanted.
    fn select_shards(&self, is_wanted: impl Fn(ShardId) -> bool) -> Option<Vec<ShardId>> {
        let selected: Vec<ShardId> = self.groups.table().shard_ids().filter(|shard| is_wanted(*shard)).collect();
        (!selected.is_empty()).then_some(selected)
    }

    /// Recomputes the placement and passes it to the groups. Each group's leader acts on it.
    pub(super) fn update_placement(&self) {
        let mut map = self.shard_map.lock();
        let members = self.peers.members();
        let Some(rules) = self.rules.read().clone().filter(|_| !self.formation.is_recovering()) else { return };
        let lost = self.lost.read().clone();
        let assignments = rules.assign(rules.shard_count, &members, &lost.for_most_nodes);
        *map = Arc::new(ShardMap { assignments, members, rules });
        // A node cannot start without the metadata, and a removed member may have the only copy of a shard.
        let mut needed = self.removed_members();
        needed.retain(|&member| self.may_be_in_shard(&map, member));
        let metadata_replicas = [&map.members[..], &needed].concat();
        self.move_guard.update(&self.groups, &map, &needed);
        // A configured number of voters also sets the number of disks that a confirm covers.
        let absent = lost.for_most_nodes.iter().copied().chain(self.removed_members());
        let dispensable = absent.filter(|_| map.rules.voters.is_none()).collect();
        self.groups.with_node(|node, _| {
            node.set_lost(lost.for_this_node);
            node.set_dispensable(dispensable);
            node.set_shrunk(map.rules.shrunk.clone());
            for (group, Assignment { voters, leader }) in self.groups.ids().zip(&map.assignments) {
                let replicas = if group == METADATA { Some(metadata_replicas.clone()) } else { map.replicas(group) };
                if let Some(replicas) = replicas {
                    node.set_members(group, voters.clone(), replicas);
                    node.set_preferred_leader(group, *leader);
                }
            }
        });
        self.notify_placement_watchers();
    }

    /// Applies the timeout of the restricted elections after a restart. It is called periodically.
    pub(crate) fn poll_move_guard(&self) {
        let map = self.shard_map.lock();
        if map.is_partial() {
            self.move_guard.update(&self.groups, &map, &self.removed_members());
        }
    }

    /// Applies the timeouts of the [`RestartGuard`](super::restart_guard::RestartGuard). It is called at every tick.
    pub(crate) fn poll_restart_guard(&self) {
        self.restart_guard().poll(self.formation(), &self.move_guard);
    }

    /// The removed members that are still replicas of the metadata.
    fn removed_members(&self) -> Vec<MemberId> {
        let mut replicas = self.groups.view(METADATA).map(|view| view.configuration.members()).unwrap_or_default();
        let nodes = self.peers.member_records();
        replicas.retain(|member| !nodes.contains_key(&member.raw()));
        replicas
    }

    /// Whether a shard has this member, or has members that this node does not know yet. The assigned voters cannot tell: they have
    /// learners in place of lost nodes, and a shard without a leader cannot make that change.
    pub fn may_contain(&self, map: &ShardMap, shard: ShardId, member: MemberId) -> bool {
        match self.groups.configuration(shard) {
            Some(known) => known.is_empty() || known.contains(member),
            None => {
                let assigned = map.assigned_voters(shard);
                let is_recorded = map.partial_record(shard).is_some_and(|record| record.replicas.contains(&member));
                assigned.is_empty() || assigned.contains(member) || is_recorded
            }
        }
    }

    /// Whether [any shard](Self::may_contain) may have this member.
    pub fn may_be_in_shard(&self, map: &ShardMap, member: MemberId) -> bool {
        self.groups.table().shard_ids().any(|shard| self.may_contain(map, shard, member))
    }

    /// The removed members that can still vote. They stay replicas of the metadata for that time.
    pub(super) fn leaving_among(&self, removed: &BTreeSet<u64>) -> BTreeSet<u64> {
        let replicas = self.groups.view(METADATA).map(|view| view.configuration.members()).unwrap_or_default();
        replicas.into_iter().map(MemberId::raw).filter(|it| removed.contains(it)).collect()
    }

    /// Takes removed members out of the metadata group once no shard needs them. It is called periodically.
    pub fn release_removed_members(&self, removed: &BTreeSet<u64>) {
        self.peers.set_leaving(&self.leaving_among(removed));
        if self.groups.view(METADATA).is_some_and(|view| view.applied >= view.committed) {
            let members = removed.iter().copied().filter_map(MemberId::from_raw);
            self.peers.set_released(members.filter(|member| !self.is_needed(*member)).collect());
        }
        self.update_outgoing_nodes();
        self.update_missing_links();
        if !self.removed_members().is_empty() {
            self.update_placement();
        }
    }

    /// Tells the Raft groups which voters should not lead.
    fn update_outgoing_nodes(&self) {
        let me = self.peers.me();
        let future_standbys = self.peers.list().into_iter().filter(|peer| peer.wants_standby == Some(true));
        let mut outgoing: BTreeSet<_> = future_standbys.map(|peer| peer.member).chain(self.peers.leaving()).collect();
        outgoing.extend(self.wants_standby().then_some(me));
        // An earlier release would transfer the leadership back.
        if !self.peers.all_support(inboxes::FeatureLevel::FENCED_CHANGES) {
            outgoing.remove(&me);
        }
        if self.groups.inspect(|node| *node.outgoing_nodes() != outgoing) == Some(true) {
            self.groups.with_node(|node, _| node.set_outgoing_nodes(outgoing));
        }
    }

    /// Tells the Raft groups which connected peers do not reach each other. An earlier release does not report its links.
    fn update_missing_links(&self) {
        let (mut peers, mut missing) = (self.peers.list(), BTreeSet::new());
        peers.retain(|peer| peer.is_up);
        for peer in peers.iter().filter(|peer| !peer.links.is_empty()) {
            let others = peers.iter().map(|other| other.member);
            let unreached = others.filter(|other| *other != peer.member && !peer.links.contains(other));
            missing.extend(unreached.map(|other| (peer.member, other)));
        }
        if self.groups.inspect(|node| *node.missing_links() != missing) == Some(true) {
            self.groups.with_node(|node, _| node.set_missing_links(missing));
        }
    }

    /// Whether the cluster has removed this node. It keeps running while a shard needs it.
    pub fn is_removed(&self) -> bool {
        self.peers.leaving().contains(&self.peers.me())
    }

    /// Whether this node is not a member, or may have been readmitted. In that case it votes in a shard and lacks its assigned vote in
    /// the metadata group, which still contains a removed member.
    pub fn is_removed_or_returning(&self) -> bool {
        let (me, members) = (self.peers.me(), self.peers.members());
        let votes_in = |group| self.groups.view(group).is_some_and(|view| view.configuration.voters.contains(&me));
        let lacks_vote = self.shard_map().voters(METADATA).contains(&me) && !votes_in(METADATA);
        let is_returning = lacks_vote && !self.removed_members().is_empty() && self.groups.ids().any(votes_in);
        is_returning || !members.is_empty() && !members.contains(&me)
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

    /// Whether every connected node, including this one, has the votes that are assigned to it. It is `false` while that is unknown.
    pub fn are_assigned_voters_promoted(&self) -> bool {
        let (map, mut running) = (self.shard_map(), self.peers.connected());
        running.push(self.peers.me());
        let is_complete = |(group, assignment): (GroupId, &Assignment)| {
            let configuration = match group_shard(group) {
                Some(shard) => self.groups.configuration(shard),
                None => self.groups.view(group).map(|view| view.configuration),
            };
            let mut assigned = assignment.voters.iter().filter(|it| running.contains(it));
            configuration.is_some_and(|known| assigned.all(|it| known.voters.contains(it)))
        };
        !map.assignments.is_empty() && self.groups.ids().zip(&map.assignments).all(is_complete)
    }

    /// Moves the votes of members that have been down for too long to other nodes, and returns them after a reconnect.
    pub(crate) fn update_lost_voters(&self) {
        let timeout = Duration::from_millis(self.peers.settings().lost_after_ms);
        let (members, links, now) = (self.peers.members(), self.peers.links(), self.peers.now());
        let (mut lost, map) = (LostMembers::default(), self.shard_map());
        // The links to standbys and shrunk nodes do not count, because a majority should not depend on those nodes.
        let mut counted = map.rules.without_standbys(&members);
        counted.retain(|member| !map.rules.shrunk.contains(member));
        lost.for_this_node.extend(members.iter().filter(|member| self.peers.downtime(**member) > timeout));
        for member in members.into_iter().filter(|member| links.is_cut_off(*member, &counted)) {
            let since = self.lost.read().cut_off_at.get(&member).copied().unwrap_or(now);
            lost.cut_off_at.insert(member, since);
            let is_down = lost.for_this_node.contains(&member) && !links.is_running(member);
            if is_down || now.saturating_sub(since) > timeout {
                lost.for_most_nodes.insert(member);
            }
        }
        if *self.lost.read() != lost {
            *self.lost.write() = lost;
            self.update_placement();
        }
    }

    /// The pairs of running members that are not connected to each other. Standbys and shrunk nodes do not count, so `shrink` can
    /// empty a node that lacks connections.
    pub fn disconnected_pairs(&self) -> Vec<[MemberId; 2]> {
        let map = self.shard_map();
        let mut members = map.rules.without_standbys(&self.peers.members());
        members.retain(|member| !map.rules.shrunk.contains(member));
        self.peers.links().missing_between(&members)
    }

    /// The members that this node has not reached for `cluster.lost_after`.
    pub fn lost_members(&self) -> BTreeSet<MemberId> {
        self.lost.read().for_this_node.clone()
    }

    /// The members, sorted by name.
    pub fn nodes(&self) -> Vec<ClusterNode> {
        let map = self.shard_map();
        let with_roles = |group: GroupId| {
            // Until this node knows the placement, any non-voting replica may still be waiting for its vote.
            let voters =
                map.assignments.get(group.0 as usize).map_or_else(|| self.peers.members(), |it| it.voters.clone());
            // A node that a shard has yet to move to lacks its role.
            let target = map.rules.partial_record(group, &map.members).into_iter().flat_map(|it| it.target.clone());
            (
                self.configuration(group),
                voters,
                map.replicas(group).map(|it| it.into_iter().chain(target).collect::<Vec<_>>()),
            )
        };
        let groups: Vec<_> = self.groups.ids().map(with_roles).collect();
        let leaders: Vec<_> = self.groups.table().shard_ids().filter_map(|shard| self.groups.leader(shard)).collect();
        let up = self.peers.connected();
        let wishes = self.peers.list().into_iter().filter(|peer| peer.wants_standby == Some(true));
        let wishes: Vec<MemberId> =
            wishes.map(|peer| peer.member).chain(self.wants_standby().then_some(self.peers.me())).collect();
        let nodes = self.peers.member_records().clone();
        let has_role = |configuration: &Configuration, voters: &[MemberId], replicas: Option<&[MemberId]>, member| {
            // A joint configuration still depends on the outgoing voters.
            match replicas {
                Some(replicas) if !replicas.contains(&member) => true,
                _ if configuration.is_joint() => false,
                _ if voters.contains(&member) => configuration.voters.contains(&member),
                // A substitute votes until an assigned voter has returned or completed its copy.
                _ if configuration.voters.contains(&member) => {
                    !wishes.contains(&member) && voters.iter().any(|it| configuration.learners.contains(it))
                }
                _ => configuration.learners.contains(&member),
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
                is_standby: self.peers.is_standby(member),
                wants_standby: wishes.contains(&member),
                leads: leaders.iter().filter(|leader| is_running && **leader == member).count(),
                has_assigned_roles: (groups.iter()).all(|(configuration, voters, replicas)| {
                    has_role(configuration, voters, replicas.as_deref(), member)
                }),
            })
        };
        let mut nodes: Vec<ClusterNode> = nodes.iter().filter_map(node).collect();
        nodes.sort_by(|one, other| one.name.cmp(&other.name));
        nodes
    }
}
