//! Publishes this node's placement settings, and passes the cluster's rules to the Raft groups.

use cluster::MemberId;
use metadata::{AdminOp, Change};
use replication::FeatureLevel;
use storage::Index;

use super::ReplicatedMetadata;
use crate::placement::{PublishedSettings, unpublish};

/// What the metadata task remembers between two updates.
#[derive(Debug, Default)]
pub(super) struct PlacementState {
    /// The zone tag, and the metadata index at which it was determined. Determining it can scan all queues.
    zone_tag: (Index, Option<String>),
    /// The number of this node's last change to the published settings.
    last_change: u64,
}

impl ReplicatedMetadata {
    /// Called periodically. A node that is still replaying its log does nothing, because it would restore an earlier placement.
    pub(super) fn update_placement(&mut self) {
        let directory = self.shards.directory();
        if !directory.knows_metadata() {
            return;
        }
        let published = PublishedSettings::read(directory, &self.peers);
        if self.placement.zone_tag.0 != self.state.applied {
            self.placement.zone_tag = (self.state.applied, published.zone_tag(directory));
        }
        let (zone_tag, own) = (self.placement.zone_tag.1.as_deref(), &self.settings.placement);
        let mut rules = published.rules(zone_tag, own, self.settings.durable_shards, directory, &self.peers);
        rules.is_partial =
            self.settings.partial_replication && !self.peers.has_member_known_below(FeatureLevel::OPTIONAL_REPLICAS);
        self.shards.membership().set_placement_rules(rules);

        let is_pending = self.kept.front().is_some_and(|kept| kept.number <= self.placement.last_change);
        if is_pending || !self.peers.all_support(FeatureLevel::LARGE_CLUSTERS) {
            return;
        }
        let me = self.peers.me();
        let is_member = self.state.nodes.contains_key(&me.raw());
        let is_needed = self.state.nodes.len() > 1 || published.0.contains_key(&me);
        let is_stale = is_member && is_needed && published.0.get(&me) != Some(own);
        let removed = self.state.forgotten.iter().copied().filter(|_| self.leads).filter_map(MemberId::from_raw);
        let removals = removed.filter_map(|member| unpublish(directory, member));
        let ops: Vec<AdminOp> = removals.chain(is_stale.then(|| own.publish(me))).collect();
        for op in ops {
            self.placement.last_change = self.next;
            self.keep(&Change { vhost: "".into(), op: op.into() }, None);
        }
    }
}
