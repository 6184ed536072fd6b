//! Zones with too few nodes for their part of the data.

use std::collections::{BTreeMap, BTreeSet};

use cluster::MemberId;

use super::{Problem, Severity};
use crate::Admin;

/// A zone is reported if its nodes store at least this percentage of the average. Smaller differences also result from the sizes of shards.
const MIN_REPORTED_PERCENT: usize = 150;

/// The targets of all shards in one zone.
#[derive(Default)]
struct Zone {
    nodes: BTreeSet<MemberId>,
    replicas: usize,
}

impl Admin {
    /// The zone spread takes precedence over an even load, so the nodes of a small zone fill first.
    pub(super) fn uneven_zones(&self) -> Option<Problem> {
        let map = self.node.membership().shard_map();
        let (rules, mut zones) = (map.rules(), BTreeMap::<&str, Zone>::new());
        for node in rules.shards.values().flat_map(|record| &record.target) {
            // A node without a tag has its own warning.
            let zone = zones.entry(rules.zones.get(node)?).or_default();
            zone.nodes.insert(*node);
            zone.replicas += 1;
        }
        let percent_of_shards = |replicas: usize, nodes: usize| 100 * replicas / (nodes * rules.shards.len());
        let percent_per_node = |zone: &Zone| percent_of_shards(zone.replicas, zone.nodes.len());
        let (name, zone) = zones.iter().max_by_key(|(_, zone)| percent_per_node(zone))?;
        let (size, nodes) = (zone.nodes.len(), zones.values().map(|zone| zone.nodes.len()).sum::<usize>());
        let average = percent_of_shards(zones.values().map(|zone| zone.replicas).sum(), nodes);
        let (percent, is_small) = (percent_per_node(zone), size * zones.len() < nodes);
        (is_small && 100 * percent >= MIN_REPORTED_PERCENT * average).then(|| Problem {
            kind: "uneven_zones",
            severity: Severity::Note,
            object: ("cluster", None, self.node.cluster_name()),
            title: format!("Each node in zone {name} stores {percent}% of the shards, and the average node {average}%"),
            cause: format!(
                "Each shard is spread over the zones, and that zone has only {size} of the {nodes} nodes that store shards. Their disks \
                 fill first, and their disk alarm blocks all publishers"
            ),
            next_step: "Start or add nodes in that zone, or give its nodes larger disks".to_owned(),
            since_ms: None,
            weight: 0,
        })
    }
}
