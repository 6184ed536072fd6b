//! Reports which failures the current voters tolerate.

use std::collections::{BTreeMap, BTreeSet};

use cluster::Configuration;
use node::placement::{PublishedSettings, StoredPlacement, ZoneTag};
use serde_json::{Value, json};

use crate::Admin;

impl Admin {
    /// The placement for `cluster_status`: `voters` of the smallest Raft group, `tolerated_node_failures`, `zone_tag`, the `zones` and
    /// `node_tags` by node name, and `warnings`. Also the `replication_factor` (null with full replication), the numbers of `shards` and
    /// `pending_moves`, the `metadata_voters`, the `standbys` and the `shrunk` nodes.
    #[must_use]
    pub fn placement(&self) -> Value {
        let membership = self.node.membership();
        let directory = self.node.directory();
        let published = PublishedSettings::read(directory, self.node.peers());
        let (nodes, rules) = (membership.nodes(), membership.placement_rules());
        let ZoneTag { applied: zone_tag, ignored } = published.zone_tag(directory, &self.node.settings().placement);
        let groups: Vec<Configuration> = self.groups().map(|group| membership.configuration(group)).collect();
        let voters = groups.iter().map(|group| group.voters.len()).min().unwrap_or(0);

        let mut warnings = Vec::new();
        if let Some(tag) = zone_tag.as_ref().filter(|_| nodes.len() > 1) {
            let critical: BTreeSet<&str> = groups.iter().flat_map(|group| rules.critical_zones(group)).collect();
            warnings.extend(critical.into_iter().map(|zone| {
                format!("The cluster cannot survive the loss of zone {tag}={zone}: the other zones lack a majority of the voters")
            }));
            let untagged = nodes.iter().filter(|node| !node.is_standby && !rules.zones.contains_key(&node.member));
            warnings.extend(
                untagged.map(|node| format!("The zone of node {} is unknown: node_tags.{tag} is not set", node.name)),
            );
        }
        warnings.extend(ignored.iter().map(|tag| {
            format!("Queues name the placement tag {tag}, which does not apply: set quorum_queue.member_placement_tag to choose the tag of the zones")
        }));
        let zones: BTreeMap<&str, &str> =
            nodes.iter().filter_map(|node| Some((node.name.as_str(), &**rules.zones.get(&node.member)?))).collect();
        let tags = nodes.iter().filter_map(|node| {
            let own = (node.member == self.node.peers().me()).then_some(&self.node.settings().placement);
            Some((node.name.as_str(), &own.or(published.0.get(&node.member))?.tags))
        });
        let shrunk = StoredPlacement::read(directory).shrunk;
        json!({
            "voters": voters,
            "metadata_voters": self.metadata_voters(),
            "tolerated_node_failures": voters.saturating_sub(1) / 2,
            "replication_factor": rules.factor.filter(|_| self.is_partial()),
            "shards": self.node.shards().table().shard_count(),
            "pending_moves": self.shard_replica_counts().iter().filter(|(_, is_moving)| *is_moving).count(),
            "standbys": nodes.iter().filter(|node| node.is_standby).map(|node| &node.name).collect::<Vec<_>>(),
            "shrunk": nodes.iter().filter(|node| shrunk.contains(&node.member)).map(|node| &node.name).collect::<Vec<_>>(),
            "zone_tag": zone_tag,
            "zones": zones,
            "node_tags": tags.collect::<BTreeMap<_, _>>(),
            "warnings": warnings,
        })
    }

    /// The sorted names of the nodes whose majority the metadata needs.
    pub(crate) fn metadata_voters(&self) -> Vec<String> {
        let voters = self.node.membership().configuration(durable::METADATA).voters;
        let mut names: Vec<String> = voters.into_iter().map(|voter| self.name_of(voter)).collect();
        names.sort_unstable();
        names
    }
}
