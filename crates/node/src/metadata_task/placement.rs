//! Publishes this node's placement settings, and passes the cluster's rules to the Raft groups.

use cluster::MemberId;
use cluster::placement::MIN_VOTERS;
use metadata::{AdminOp, Change};
use replication::FeatureLevel;
use storage::Index;

use super::ReplicatedMetadata;
use crate::placement::{NodeFlag, PublishedSettings, StoredPlacement, planning, unpublish};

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
        membership.set_standbys_and_epochs(&stored.standbys, epochs);
        membership.set_former_members(crate::recovery::former_members(directory));
        if directory.knows_metadata() {
            let published = PublishedSettings::read(directory, &self.peers);
            let (zone_tag, own) = (self.placement.zone_tag.1.as_deref(), &self.settings.placement);
            let shards = self.shards.table().shard_count();
            let mut rules = published.rules(zone_tag, own, shards, directory, &self.peers);
            (rules.shard_count, rules.standbys, rules.shards) =
                (shards, stored.standbys.clone(), stored.shards.clone());
            rules.factor = (!self.peers.has_member_known_below(FeatureLevel::PARTIAL_REPLICATION))
                .then(|| published.scale(own, &stored).factor);
            // The first rules must have the zones.
            if self.placement.zone_tag.0 > Index(0) {
                membership.set_placement_rules(rules);
            }
        }
        (self.placement.stored, self.placement.is_stale) = (stored, false);
    }

    /// Called periodically.
    pub(super) fn update_placement(&mut self) {
        if !self.shards.directory().knows_metadata() {
            return;
        }
        let published = PublishedSettings::read(self.shards.directory(), &self.peers);
        if self.placement.zone_tag.0 != self.state.applied {
            self.placement.zone_tag = (self.state.applied, published.zone_tag(self.shards.directory()));
        }
        self.apply_placement();

        let is_pending = self.kept.front().is_some_and(|kept| kept.number <= self.placement.last_change);
        if is_pending || !self.peers.all_support(FeatureLevel::LARGE_CLUSTERS) {
            return;
        }
        let (me, own) = (self.peers.me(), &self.settings.placement);
        let is_member = self.state.nodes.contains_key(&me.raw());
        let is_needed = self.state.nodes.len() > 1 || published.0.contains_key(&me);
        if is_member && is_needed && published.0.get(&me) != Some(own) {
            self.placement.last_change = self.next;
            return self.keep(&Change { vhost: "".into(), op: own.publish(me).into() }, None);
        }
        if !self.leads || self.shards.membership().formation().is_recovering() {
            return;
        }
        let mut ops = self.settings_of_removed_members();
        if self.peers.all_support(FeatureLevel::PARTIAL_REPLICATION) && self.has_had_time_to_reconnect() {
            ops.extend(self.standby_change());
            if ops.is_empty() {
                let (own, stored) = (&self.settings.placement, &self.placement.stored);
                let disk_free_limit = self.settings.disk_free_limit_bytes.bytes();
                ops =
                    planning::changes(&self.shards, stored, &published, &published.scale(own, stored), disk_free_limit);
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

    /// The change for one member that was restarted with another `cluster.standby`.
    fn standby_change(&mut self) -> Option<AdminOp> {
        let (members, standbys) = (self.peers.members(), &self.placement.stored.standbys);
        let peers = self.peers.list().into_iter().filter(|peer| peer.is_up);
        let own = (self.peers.me(), self.shards.membership().wants_standby());
        let wishes = peers.filter_map(|peer| Some((peer.member, peer.wants_standby?))).chain([own]);
        let differing = wishes.filter(|(member, wish)| members.contains(member) && standbys.contains(member) != *wish);
        let (member, is_standby) = differing.min_by_key(|(_, is_standby)| *is_standby)?;
        let voters = members.iter().filter(|it| !standbys.contains(it)).count();
        if is_standby && voters <= MIN_VOTERS {
            if members.len() > 1 && self.placement.refused_standby.replace(member) != Some(member) {
                tracing::error!(
                    node = self.peers.member_name(member),
                    "a node with cluster.standby keeps its votes, because fewer than {MIN_VOTERS} other voters would remain; add a \
                     node, or reset this one and join it again"
                );
            }
            return None;
        }
        Some(NodeFlag::Standby.set(member, is_standby))
    }
}
