//! The replicated inputs of the placement of replicas, voters and leaders.
//!
//! They are runtime parameters of the internal component [`PLACEMENT`], so they are logged and stored like other metadata. Each node
//! publishes its own settings, and every node derives the same [`Rules`] from all of them. `docs/formats.md` has the layout.

pub(crate) mod planning;
mod stored;
mod zone_tag;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster::placement::{MIN_VOTERS, Rules};
use cluster::{MAX_MEMBERS, MemberId};
use durable::shard_group;
use metadata::{AdminOp, Directory, PLACEMENT};
use replication::{FeatureLevel, Peers};
use serde_json::{Value, json};
use topology::ShardId;

pub(crate) use self::stored::enable_default_factor;
pub use self::stored::{NodeFlag, StoredPlacement, request_recovery, request_replan, set_record};
pub use self::zone_tag::ZoneTag;

/// The default of `cluster.replication_factor`. Larger clusters tolerate as many failures as five nodes do.
pub const DEFAULT_REPLICATION_FACTOR: usize = 5;
/// The default of `cluster.replace_after`. It is longer than a reboot, because a replacement copies all data of the node.
const DEFAULT_REPLACE_AFTER_MS: u64 = 600_000;

/// A node's tags are published in one parameter of at most 64 KiB.
pub const MAX_NODE_TAGS: usize = 32;
/// The limit of a tag's name and of its value, for the same reason.
pub const MAX_NODE_TAG_BYTES: usize = 128;
/// The limit of the JSON list of a node's static shovels, for the same reason. A node with more counts as having every shovel.
const MAX_SHOVEL_LIST_BYTES: usize = 8 << 10;

const NODE_PREFIX: &str = "node-";
const LEADER_PREFIX: &str = "leader-";
const ELECTION_TIMEOUT_FIELD: &str = "election_timeout_ms";
const STATIC_SHOVELS_FIELD: &str = "static_shovels";

/// The placement settings of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementSettings {
    /// `node_tags.*`.
    pub tags: BTreeMap<String, String>,
    /// `quorum_queue.member_placement_tag`: the tag whose values are the zones.
    pub zone_tag: Option<String>,
    /// `quorum_queue.initial_cluster_size`.
    pub voters: Option<usize>,
    /// `cluster.replication_factor`.
    pub replication_factor: Option<usize>,
    /// `cluster.shards`.
    pub shards: Option<u32>,
    /// `cluster.replace_after`.
    pub replace_after_ms: Option<u64>,
    /// `cluster.election_timeout`. Only published settings have it, and earlier releases do not publish it.
    pub election_timeout_ms: Option<u64>,
    /// The names of the node's static shovels. The same applies to them.
    pub static_shovels: Option<BTreeSet<String>>,
}

/// The cluster's settings for partial replication. The largest value among the nodes applies, and a missing key counts as its default.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scale {
    /// The replicas per shard, if there are that many nodes.
    pub(crate) factor: usize,
    /// The largest configured number of shards, or 0.
    pub(crate) shards: u32,
    /// Some node has not configured that number.
    pub(crate) has_default_shards: bool,
    /// The downtime after which a node's replicas are rebuilt elsewhere.
    pub(crate) replace_after: Duration,
}

impl PlacementSettings {
    /// The replication factor of a new cluster whose nodes all have these settings.
    pub(crate) fn factor(&self) -> usize {
        self.replication_factor.unwrap_or(DEFAULT_REPLICATION_FACTOR).max(self.voters.unwrap_or(MIN_VOTERS))
    }

    /// Sets the static shovels, unless their list is too long to publish.
    pub(crate) fn set_static_shovels(&mut self, names: BTreeSet<String>) {
        self.static_shovels = Some(names).filter(|names| json!(names).to_string().len() <= MAX_SHOVEL_LIST_BYTES);
    }

    /// The change that publishes these settings as those of `member`.
    pub(crate) fn publish(&self, member: MemberId) -> AdminOp {
        let mut value = json!({"tags": self.tags, "zone_tag": self.zone_tag, "voters": self.voters});
        let optional = [
            ("replication_factor", self.replication_factor.map(|factor| factor as u64)),
            ("shards", self.shards.map(u64::from)),
            ("replace_after_ms", self.replace_after_ms),
            (ELECTION_TIMEOUT_FIELD, self.election_timeout_ms),
        ];
        optional
            .into_iter()
            .filter(|(_, number)| number.is_some())
            .for_each(|(key, number)| value[key] = number.into());
        if let Some(names) = &self.static_shovels {
            value[STATIC_SHOVELS_FIELD] = json!(names);
        }
        AdminOp::SetParameter { component: PLACEMENT.into(), name: node_key(member), value: value.to_string().into() }
    }

    /// Ignores fields that are missing or invalid.
    fn from_json(value: &Value) -> Self {
        let tags = value["tags"].as_object().into_iter().flatten();
        let nodes = |key| Some(usize::try_from(value.get(key)?.as_u64()?).ok()?.clamp(MIN_VOTERS, MAX_MEMBERS));
        Self {
            tags: tags.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned()))).collect(),
            zone_tag: value["zone_tag"].as_str().map(str::to_owned),
            voters: nodes("voters"),
            replication_factor: nodes("replication_factor"),
            shards: value["shards"].as_u64().map(|shards| shards.min(ShardId::MAX_COUNT.into()) as u32),
            replace_after_ms: value["replace_after_ms"].as_u64(),
            election_timeout_ms: value[ELECTION_TIMEOUT_FIELD].as_u64(),
            static_shovels: value[STATIC_SHOVELS_FIELD]
                .as_array()
                .map(|names| names.iter().filter_map(Value::as_str).map(str::to_owned).collect()),
        }
    }
}

fn node_key(member: MemberId) -> Box<str> {
    format!("{NODE_PREFIX}{member}").into()
}

fn leader_key(shard: ShardId) -> Box<str> {
    format!("{LEADER_PREFIX}{shard}").into()
}

/// The change that deletes the settings of a removed node; `None` if there are none.
pub(crate) fn unpublish(directory: &Directory, member: MemberId) -> Option<AdminOp> {
    let name = node_key(member);
    directory.parameters().get("", PLACEMENT, &name)?;
    Some(AdminOp::ClearParameter { component: PLACEMENT.into(), name })
}

/// The change that chooses the leader of a durable shard. `None` restores the default.
pub fn choose_leader(shard: ShardId, leader: Option<MemberId>) -> AdminOp {
    let (component, name) = (PLACEMENT.into(), leader_key(shard));
    match leader {
        Some(leader) => AdminOp::SetParameter { component, name, value: leader.raw().to_string().into() },
        None => AdminOp::ClearParameter { component, name },
    }
}

/// The placement settings that the current members have published.
#[derive(Debug)]
pub struct PublishedSettings(pub BTreeMap<MemberId, PlacementSettings>);

impl PublishedSettings {
    /// Reads them from the metadata.
    pub fn read(directory: &Directory, peers: &Peers) -> Self {
        let members = peers.members();
        let parameters = directory.parameters();
        let of =
            |member| Some((member, PlacementSettings::from_json(parameters.get("", PLACEMENT, &node_key(member))?)));
        Self(members.into_iter().filter_map(of).collect())
    }

    /// Whether a member is known to be configured without this static shovel.
    pub fn lacks_static_shovel(&self, member: MemberId, name: &str) -> bool {
        self.0.get(&member).and_then(|node| node.static_shovels.as_ref()).is_some_and(|names| !names.contains(name))
    }

    fn without_standbys(&self, stored: &StoredPlacement) -> Vec<&PlacementSettings> {
        self.0.iter().filter(|(it, _)| !stored.standbys.contains(it)).map(|(_, it)| it).collect()
    }

    /// The settings of a standby do not count. `own` applies until another node has published its settings.
    pub(crate) fn scale(&self, own: &PlacementSettings, stored: &StoredPlacement) -> Scale {
        let mut nodes = self.without_standbys(stored);
        if nodes.is_empty() {
            nodes.push(own);
        }
        let default = if stored.is_partial_by_default { DEFAULT_REPLICATION_FACTOR } else { MAX_MEMBERS };
        let factors = nodes.iter().map(|node| node.replication_factor.unwrap_or(default));
        let replace_after_ms = nodes.iter().map(|node| node.replace_after_ms.unwrap_or(DEFAULT_REPLACE_AFTER_MS));
        Scale {
            factor: factors.chain(self.0.values().filter_map(|node| node.voters)).fold(MIN_VOTERS, usize::max),
            shards: nodes.iter().filter_map(|node| node.shards).fold(0, u32::max),
            has_default_shards: nodes.iter().any(|node| node.shards.is_none()),
            replace_after: Duration::from_millis(replace_after_ms.fold(0, u64::max)),
        }
    }

    /// The rules for the voters and leaders. `own` applies until a node has published its settings, and while a member runs an earlier release:
    /// such a member would undo any other placement in the groups that it leads.
    pub(crate) fn rules(
        &self,
        zone_tag: Option<&str>,
        own: &PlacementSettings,
        shards: u32,
        directory: &Directory,
        peers: &Peers,
    ) -> Rules {
        let level = FeatureLevel::LARGE_CLUSTERS;
        // The level of a joining node is briefly unknown, which must not change the voters.
        let stays_enabled = !self.0.is_empty() && !peers.has_member_known_below(level);
        if !stays_enabled && !peers.all_support(level) {
            return Rules { voters: own.voters.or(Some(MIN_VOTERS)), leads_by_number: true, ..Rules::default() };
        }
        let zone = |(member, node): (&MemberId, &PlacementSettings)| {
            Some((*member, node.tags.get(zone_tag?)?.as_str().into()))
        };
        let parameters = directory.parameters();
        let leader = |shard| {
            let raw = parameters.get("", PLACEMENT, &leader_key(shard))?.as_u64()?;
            Some((shard_group(shard), MemberId::from_raw(raw)?))
        };
        Rules {
            voters: if self.0.is_empty() { own.voters } else { self.0.values().filter_map(|node| node.voters).max() },
            zones: self.0.iter().filter_map(zone).collect(),
            leaders: ShardId::all(shards).filter_map(leader).collect(),
            ..Rules::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_stable() {
        const STORED: &str = r#"{"tags":{"az":"a"},"zone_tag":"az","voters":5}"#;
        let stored: Value = serde_json::from_str(STORED).unwrap();
        let tags = [("az".to_owned(), "a".to_owned())].into();
        let settings =
            PlacementSettings { tags, zone_tag: Some("az".to_owned()), voters: Some(5), ..Default::default() };
        assert_eq!(PlacementSettings::from_json(&stored), settings);
        let member = MemberId::from_raw(0xab).unwrap();
        let AdminOp::SetParameter { name, value, .. } = settings.publish(member) else { panic!("not a parameter") };
        assert_eq!((&*name, serde_json::from_str::<Value>(&value).unwrap()), ("node-ab", stored));
        let chosen =
            AdminOp::SetParameter { component: "placement".into(), name: "leader-3".into(), value: "171".into() };
        assert_eq!(choose_leader(ShardId(3), Some(member)), chosen);
        assert_eq!(PlacementSettings::from_json(&json!({"tags": 1, "voters": "x"})), PlacementSettings::default());
    }

    #[test]
    fn the_published_election_timeouts_exclude_standbys_and_earlier_releases() {
        let mut stored = StoredPlacement::default();
        for (raw, election_timeout_ms) in [(0xab, Some(5000)), (2, None), (3, Some(200))] {
            let settings = PlacementSettings { election_timeout_ms, ..Default::default() };
            let op = settings.publish(MemberId::from_raw(raw).unwrap());
            let AdminOp::SetParameter { name, value, .. } = op else { panic!("not a parameter") };
            let value: Value = serde_json::from_str(&value).unwrap();
            assert_eq!(value["election_timeout_ms"].as_u64(), election_timeout_ms);
            assert_eq!(PlacementSettings::from_json(&value), settings);
            let _ = stored.add(&name, &value);
        }
        stored.add("standby-3", &json!(true)).unwrap();
        let expected = (MemberId::from_raw(0xab).unwrap(), Duration::from_secs(5));
        assert_eq!(stored.election_timeouts().collect::<Vec<_>>(), [expected]);
    }
}
