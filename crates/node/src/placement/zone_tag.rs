//! Chooses the node tag whose values are the zones. Replicas and voters are placed per shard, so one tag applies to all queues.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use metadata::Directory;
use topology::TagSource;

use super::{PlacementSettings, PublishedSettings, StoredPlacement};

/// The result of [`PublishedSettings::zone_tag`].
#[derive(Debug, Default)]
pub struct ZoneTag {
    /// The tag that applies.
    pub applied: Option<String>,
    /// The other node tags that queues name. It is empty if a node configures the tag.
    pub ignored: BTreeSet<String>,
}

impl PublishedSettings {
    /// The tag that most nodes configure, or else the node tag that queues name through the most privileged source. Of several, the first
    /// in alphabetical order applies. Standbys do not count.
    ///
    /// A queue argument does not count once the nodes outnumber the replication factor. Any user who can declare a queue could
    /// otherwise move the data of all virtual hosts.
    pub fn zone_tag(&self, directory: &Directory, own: &PlacementSettings) -> ZoneTag {
        let stored = StoredPlacement::read(directory);
        let nodes = self.without_standbys(&stored);
        let configured = || nodes.iter().filter_map(|node| node.zone_tag.as_ref());
        let applied = configured().min_by_key(|tag| (Reverse(configured().filter(|it| it == tag).count()), *tag));
        if applied.is_some() || nodes.iter().all(|node| node.tags.is_empty()) {
            return ZoneTag { applied: applied.cloned(), ignored: BTreeSet::new() };
        }
        let mut named: BTreeSet<(TagSource, &String)> = BTreeSet::new();
        let existing = |tag: &str| nodes.iter().find_map(|node| Some(node.tags.get_key_value(tag)?.0));
        for vhost in directory.vhosts() {
            let topology = vhost.read();
            named.extend(topology.member_placement_tags().filter_map(|(source, tag)| Some((source, existing(tag)?))));
        }
        let moves_data = nodes.len() > self.scale(own, &stored).factor;
        let first = named.first().filter(|(source, _)| *source != TagSource::Argument || !moves_data);
        let applied = first.map(|(_, tag)| *tag);
        let ignored = named.iter().map(|(_, tag)| *tag).filter(|tag| Some(*tag) != applied);
        ZoneTag { applied: applied.cloned(), ignored: ignored.cloned().collect() }
    }
}
