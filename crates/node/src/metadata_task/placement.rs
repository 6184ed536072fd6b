//! Publishes this node's placement settings, and passes the cluster's rules to the Raft groups.

use cluster::MemberId;
use cluster::placement::MIN_VOTERS;
use metadata::{AdminOp, Change};
use replication::FeatureLevel;
use storage::Index;

use super::ReplicatedMetadata;
use crate::placement::{NodeFlag, PlacementSettings, PublishedSettings, StoredPlacement, planning, unpublish};

/// What the metadata task remembers between two updates.
#[derive(Debug, Default)]
pub(super) struct PlacementState {
    /// The placement parameters, as of the last [`ReplicatedMetadata::apply_placement`].
    pub(super) stored: StoredPlacement,
    /// An applied change has made `stored` out of date.
    pub(super) is_stale: bool,
    /// The zone tag, and the metadata index at which it was determined. Determining it can scan all queues.
    zone_tag: (Index, Option<String>),
    /// The number of this node's last change to the placement.
    last_change: u64,
    /// The last member that could not become a standby. Its refusal has been logged.
    refused_standby: Option<MemberId>,
}

impl ReplicatedMetadata {
    /// Passes the applied placement to the shards and the Raft groups. A node that is still replaying its log sets no rules, because it
    /// would restore an earlier placement.
    pub(super) fn apply_placement(&mut self) {
        let (directory, membership) = (self.shards.directory(), self.shards.membership());
        let stored = StoredPlacement::read(directory);
        shards::add_shards(&self.shards, stored.shard_count());
        let epochs = stored.shards.iter().map(|(group, record)| (*group, record.epoch)).collect();
        self.peers.set_admission_level(stored.admission_level());
        membership.set_standbys_and_epochs(&stored.standbys, epochs);
        let (former_ids, former_members) = crate::recovery::former_clusters(directory);
        membership.set_former_clusters(former_ids, former_members);
        if directory.knows_metadata() {
            let published = PublishedSettings::read(directory, &self.peers);
            let (zone_tag, own) = (self.placement.zone_tag.1.as_deref(), &self.settings.placement);
            let shards = self.shards.table().shard_count();
            let mut rules = published.rules(zone_tag, own, shards, directory, &self.peers);
            (rules.shard_count, rules.standbys, rules.shards) =
                (shards, stored.standbys.clone(), stored.shards.clone());
            rules.shrunk.clone_from(&stored.shrunk);
            rules.factor = (!self.peers.has_member_known_below(FeatureLevel::PARTIAL_REPLICATION))
                .then(|| published.scale(own, &stored).factor);
            // The first rules must have the zones.
            if self.placement.zone_tag.0 > Index(0) {
                membership.set_placement_rules(rules);
            }
        }
        (self.placement.stored, self.placement.is_stale) = (stored, false);
        self.peers.set_election_timeouts(self.election_timeouts());
    }

    /// Called periodically.
    pub(super) fn update_placement(&mut self) {
        if !self.shards.directory().knows_metadata() {
            return;
        }
        let published = PublishedSettings::read(self.shards.directory(), &self.peers);
        if self.placement.zone_tag.0 != self.state.applied {
            let zone_tag = published.zone_tag(self.shards.directory(), &self.settings.placement);
            self.placement.zone_tag = (self.state.applied, zone_tag.applied);
        }
        self.apply_placement();

        let is_pending = self.kept.front().is_some_and(|kept| kept.number <= self.placement.last_change);
        if is_pending || !self.peers.all_support(FeatureLevel::LARGE_CLUSTERS) {
            return;
        }
        let (me, election_timeout_ms) =
            (self.peers.me(), u64::try_from(self.peers.election_timeout().as_millis()).ok());
        let mut own = PlacementSettings { election_timeout_ms, ..self.settings.placement.clone() };
        own.set_static_shovels(self.settings.shovels.iter().map(|shovel| shovel.name.clone()).collect());
        // The values of a standby do not count. Those of a future standby would, and added shards are permanent.
        let is_future_standby =
            self.shards.membership().wants_standby() && !self.placement.stored.standbys.contains(&me);
        if let Some(previous) = published.0.get(&me).filter(|_| is_future_standby) {
            (own.replication_factor, own.shards, own.replace_after_ms) =
                (previous.replication_factor, previous.shards, previous.replace_after_ms);
        }
        let is_member = self.state.nodes.contains_key(&me.raw());
        let is_needed = self.state.nodes.len() > 1 || published.0.contains_key(&me);
        if is_member && is_needed && published.0.get(&me) != Some(&own) {
            self.placement.last_change = self.next;
            return self.keep(&Change { vhost: "".into(), op: own.publish(me).into() }, None);
        }
        if !self.leads || self.shards.membership().formation().is_recovering() {
            return;
        }
        let mut ops = self.settings_of_removed_members();
        if self.peers.all_support(FeatureLevel::PARTIAL_REPLICATION) && self.has_had_time_to_reconnect() {
            let future_standbys = self.future_standbys();
            ops.extend(self.standby_change(&future_standbys));
            if ops.is_empty() {
                let (own, stored) = (&self.settings.placement, &self.placement.stored);
                let disk_free_limit = self.settings.disk_free_limit_bytes.bytes();
                let scale = published.scale(own, stored);
                ops = planning::changes(&self.shards, stored, &published, &scale, &future_standbys, disk_free_limit);
            }
        }
        for op in ops {
            self.placement.last_change = self.next;
            self.conclude_placement(op);
        }
    }

    /// Asks for a change of the placement that is valid only while this node leads.
    pub(super) fn conclude_placement(&mut self, op: AdminOp) {
        self.conclude_change(&Change { vhost: "".into(), op: op.into() });
    }

    /// The changes that delete them.
    fn settings_of_removed_members(&self) -> Vec<AdminOp> {
        let (stored, mut ops) = (&self.placement.stored, Vec::new());
        for member in self.state.forgotten.iter().copied().filter_map(MemberId::from_raw) {
            ops.extend(unpublish(self.shards.directory(), member));
            ops.extend(stored.standbys.contains(&member).then(|| NodeFlag::Standby.set(member, false)));
            ops.extend(stored.shrunk.contains(&member).then(|| NodeFlag::Shrunk.set(member, false)));
        }
        ops
    }

    /// The running members whose `cluster.standby` has this value, and whose stored flag differs from it. The list is sorted.
    fn members_with_changed_standby_setting(&self, setting: bool) -> Vec<MemberId> {
        let (mut members, standbys) = (self.peers.members(), &self.placement.stored.standbys);
        let peers = self.peers.list();
        let has_setting = |member: MemberId| match member == self.peers.me() {
            true => self.shards.membership().wants_standby() == setting,
            false => peers.iter().any(|it| it.member == member && it.is_up && it.wants_standby == Some(setting)),
        };
        members.retain(|member| standbys.contains(member) != setting && has_setting(*member));
        members.sort_unstable();
        members
    }

    /// The members that become standbys when their shards have moved. Nothing is stored before that, so a member that withdraws
    /// its setting receives shards again.
    fn future_standbys(&mut self) -> Vec<MemberId> {
        let (members, standbys) = (self.peers.members(), &self.placement.stored.standbys);
        let spare_voters = members.iter().filter(|it| !standbys.contains(it)).count().saturating_sub(MIN_VOTERS);
        let mut candidates = self.members_with_changed_standby_setting(true);
        if let Some(&member) = candidates.get(spare_voters)
            && members.len() > 1
            && self.placement.refused_standby.replace(member) != Some(member)
        {
            tracing::error!(
                node = self.peers.member_name(member),
                "a node with cluster.standby keeps its votes, because fewer than {MIN_VOTERS} other voters would remain; add a \
                 node, or reset this one and join it again"
            );
        }
        candidates.truncate(spare_voters);
        candidates
    }

    /// The change for one member that was restarted with another `cluster.standby`. A member can vote and lead while a shard record
    /// lists it, so the cluster must not ignore its alarms and its lease until then.
    fn standby_change(&self, future_standbys: &[MemberId]) -> Option<AdminOp> {
        if let Some(&member) = self.members_with_changed_standby_setting(false).first() {
            return Some(NodeFlag::Standby.set(member, false));
        }
        let is_listed = |member: MemberId| {
            let records = self.placement.stored.shards.values();
            records.flat_map(|it| [&it.founders, &it.replicas, &it.next, &it.target]).any(|list| list.contains(&member))
        };
        let member = future_standbys.iter().copied().find(|member| !is_listed(*member))?;
        // A member that is down, has a frozen disk or is still catching up cannot take over the votes.
        let (writable, standbys) = (self.shards.groups().writable_peers(), &self.placement.stored.standbys);
        let is_ready = |it: &MemberId| *it == self.peers.me() || writable.contains(it) || standbys.contains(it);
        (self.peers.members().iter().all(is_ready) && self.shards.membership().are_assigned_voters_promoted())
            .then(|| NodeFlag::Standby.set(member, true))
    }
}
