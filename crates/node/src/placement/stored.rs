//! The parameters of the placement that the metadata leader and the operator's commands write. `docs/formats.md` has their layout.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster::placement::{Recovery, ShardRecord};
use cluster::{MAX_EPOCH, MAX_MEMBERS, MemberId};
use durable::{group_shard, shard_group};
use metadata::{AdminOp, Directory, PLACEMENT};
use replication::FeatureLevel;
use serde_json::{Value, json};
use storage::GroupId;
use topology::ShardId;

use super::{ELECTION_TIMEOUT_FIELD, NODE_PREFIX};

const SHARD: &str = "shard";
const RECOVERY: &str = "recover";
const PLAN: &str = "plan";
const REPLAN: &str = "replan";
const PARTIAL_BY_DEFAULT: &str = "partial_by_default";

/// A property of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeFlag {
    /// It stores all data, but never votes, leads or serves clients.
    Standby,
    /// `shrink` has moved its replicas away.
    Shrunk,
}

impl NodeFlag {
    fn prefix(self) -> &'static str {
        match self {
            Self::Standby => "standby",
            Self::Shrunk => "shrunk",
        }
    }

    /// The change that sets or clears this flag.
    pub fn set(self, member: MemberId, is_set: bool) -> AdminOp {
        change(format!("{}-{member}", self.prefix()), is_set.then_some(true.into()))
    }
}

/// The stored placement. Parameters that are invalid count as missing.
#[derive(Debug, Default)]
pub struct StoredPlacement {
    /// The records of the shards. A record is never deleted, so the highest one gives the number of shards.
    pub shards: BTreeMap<GroupId, ShardRecord>,
    /// The members with [`NodeFlag::Standby`].
    pub standbys: BTreeSet<MemberId>,
    /// The members with [`NodeFlag::Shrunk`].
    pub shrunk: BTreeSet<MemberId>,
    /// The requests of `recover_shard` that the metadata leader has not handled yet.
    pub recoveries: BTreeMap<GroupId, Recovery>,
    /// The inputs from which the current targets were chosen.
    pub(crate) plan: Value,
    /// `rebalance` has asked for new targets.
    pub is_replan_requested: bool,
    /// The default replication factor applies. That is not so in a cluster that had more nodes than that factor before its upgrade.
    pub(crate) is_partial_by_default: bool,
    /// The `cluster.election_timeout` that each node has published.
    pub(crate) election_timeouts: BTreeMap<MemberId, Duration>,
}

impl StoredPlacement {
    /// Reads it from the metadata.
    pub fn read(directory: &Directory) -> Self {
        let mut stored = Self::default();
        directory.parameters().of_component(PLACEMENT).for_each(|(_, name, value)| _ = stored.add(name, value));
        stored
    }

    /// Takes one parameter.
    pub(crate) fn add(&mut self, name: &str, value: &Value) -> Option<()> {
        let (kind, subject) = name.split_once('-').unwrap_or((name, ""));
        let group = || subject.parse().ok().filter(|id| *id < ShardId::MAX_COUNT).map(ShardId).map(shard_group);
        let member = || MemberId::from_raw(u64::from_str_radix(subject, 16).ok()?);
        let epoch = || value["epoch"].as_u64().filter(|epoch| *epoch <= MAX_EPOCH);
        match kind {
            SHARD => {
                let [founders, replicas, next, target] =
                    ["founders", "replicas", "next", "target"].map(|field| members(&value[field]));
                self.shards.insert(group()?, ShardRecord { epoch: epoch()?, founders, replicas, next, target });
            }
            RECOVERY => {
                let founder = MemberId::from_raw(value["founder"].as_u64()?)?;
                self.recoveries.insert(group()?, Recovery { epoch: epoch()?, founder, down: members(&value["down"]) });
            }
            PLAN => self.plan = value.clone(),
            REPLAN => self.is_replan_requested = true,
            PARTIAL_BY_DEFAULT => self.is_partial_by_default = true,
            _ if kind == NodeFlag::Standby.prefix() => _ = self.standbys.insert(member()?),
            _ if kind == NodeFlag::Shrunk.prefix() => _ = self.shrunk.insert(member()?),
            _ if name.starts_with(NODE_PREFIX) => {
                let timeout = Duration::from_millis(value[ELECTION_TIMEOUT_FIELD].as_u64()?);
                self.election_timeouts.insert(member()?, timeout);
            }
            _ => {}
        }
        Some(())
    }

    /// The published election timeouts, except those of standbys. A standby never leads, and no change waits for its lease.
    pub(crate) fn election_timeouts(&self) -> impl Iterator<Item = (MemberId, Duration)> {
        let all = self.election_timeouts.iter().map(|(member, timeout)| (*member, *timeout));
        all.filter(|(member, _)| !self.standbys.contains(member))
    }

    /// The lowest feature level with which a node can take part in this placement. A request for a recovery counts, because the planner
    /// must handle it although the shard's lost voters ran an earlier release.
    pub(crate) fn admission_level(&self) -> FeatureLevel {
        let is_unused = self.shards.is_empty() && self.standbys.is_empty() && self.recoveries.is_empty();
        if is_unused { FeatureLevel::BASE } else { FeatureLevel::PARTIAL_REPLICATION }
    }

    /// The number of shards up to the last one with a record.
    pub fn shard_count(&self) -> u32 {
        self.shards.keys().next_back().and_then(|group| group_shard(*group)).map_or(0, |shard| shard.0 + 1)
    }

    /// The number of forced recoveries of all shards.
    pub(crate) fn completed_recoveries(&self) -> u64 {
        self.shards.values().map(|record| record.epoch).sum()
    }

    /// The changes that remove all nodes from the records. Each record keeps its epoch.
    pub(crate) fn clear_node_lists(&self) -> Vec<AdminOp> {
        let clear = |(group, record): (&GroupId, &ShardRecord)| {
            Some(set_record(group_shard(*group)?, &ShardRecord { epoch: record.epoch, ..ShardRecord::default() }))
        };
        self.shards.iter().filter_map(clear).collect()
    }

    /// The members that could receive replicas when the current targets were chosen.
    pub(crate) fn planned_nodes(&self) -> Vec<MemberId> {
        members(&self.plan["nodes"])
    }
}

/// Reads a list of members, and sorts it.
fn members(list: &Value) -> Vec<MemberId> {
    let raw = list.as_array().into_iter().flatten().take(MAX_MEMBERS);
    raw.filter_map(|raw| MemberId::from_raw(raw.as_u64()?)).collect::<BTreeSet<_>>().into_iter().collect()
}

pub(crate) fn raw(members: &[MemberId]) -> Vec<u64> {
    members.iter().map(|member| member.raw()).collect()
}

fn change(name: impl Into<Box<str>>, value: Option<Value>) -> AdminOp {
    let (component, name) = (PLACEMENT.into(), name.into());
    match value {
        Some(value) => AdminOp::SetParameter { component, name, value: value.to_string().into() },
        None => AdminOp::ClearParameter { component, name },
    }
}

/// Only the metadata leader writes records.
#[must_use]
pub fn set_record(shard: ShardId, record: &ShardRecord) -> AdminOp {
    let ShardRecord { epoch, founders, replicas, next, target } = record;
    let value = json!({
        "epoch": epoch, "founders": raw(founders), "replicas": raw(replicas), "next": raw(next), "target": raw(target),
    });
    change(format!("{SHARD}-{shard}"), Some(value))
}

pub(crate) fn set_plan(inputs: Value) -> AdminOp {
    change(PLAN, Some(inputs))
}

pub(crate) fn enable_default_factor() -> AdminOp {
    change(PARTIAL_BY_DEFAULT, Some(true.into()))
}

/// The change that makes or withdraws a request for new targets.
pub fn request_replan(is_requested: bool) -> AdminOp {
    change(REPLAN, is_requested.then_some(true.into()))
}

/// The change that makes or withdraws a request to recover a shard.
pub fn request_recovery(shard: ShardId, recovery: Option<Recovery>) -> AdminOp {
    let encode = |it: Recovery| json!({"epoch": it.epoch, "founder": it.founder.raw(), "down": raw(&it.down)});
    change(format!("{RECOVERY}-{shard}"), recovery.map(encode))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_without_its_nodes_keeps_the_epoch() {
        let mut stored = StoredPlacement::default();
        stored.add("shard-20", &json!({"epoch": 2, "replicas": [1, 2], "next": [1, 2], "target": [1, 3]})).unwrap();
        let cleared = ShardRecord { epoch: 2, ..ShardRecord::default() };
        assert_eq!(stored.clear_node_lists(), vec![set_record(ShardId(20), &cleared)]);
    }

    #[test]
    fn the_stored_form_is_stable() {
        let [one, two] = [0xab, 2].map(|raw| MemberId::from_raw(raw).unwrap());
        let record =
            ShardRecord { epoch: 1, founders: vec![one], replicas: vec![one], next: vec![two, one], target: vec![two] };
        let recovery = Recovery { epoch: 2, founder: two, down: vec![one] };
        let changes = [
            (
                set_record(ShardId(20), &record),
                "shard-20",
                json!({"epoch": 1, "founders": [171], "replicas": [171], "next": [2, 171], "target": [2]}),
            ),
            (
                request_recovery(ShardId(0), Some(recovery.clone())),
                "recover-0",
                json!({"epoch": 2, "founder": 2, "down": [171]}),
            ),
            (NodeFlag::Standby.set(one, true), "standby-ab", json!(true)),
            (NodeFlag::Shrunk.set(two, true), "shrunk-2", json!(true)),
            (enable_default_factor(), "partial_by_default", json!(true)),
        ];
        let mut stored = StoredPlacement::default();
        for (op, expected_name, expected) in changes {
            let AdminOp::SetParameter { name, value, .. } = op else { panic!("not a parameter") };
            assert_eq!((&*name, &serde_json::from_str::<Value>(&value).unwrap()), (expected_name, &expected));
            stored.add(&name, &expected).unwrap();
        }
        assert!(stored.add("shard-256", &json!({"epoch": 0})).is_none(), "there are at most 256 shards");
        assert_eq!((stored.shard_count(), &stored.shards[&GroupId(21)]), (21, &record));
        assert_eq!(stored.recoveries[&GroupId(1)], recovery);
        stored.add("recover-0", &json!({"epoch": 2, "founder": 2})).expect("an earlier release writes this form");
        assert_eq!(stored.recoveries[&GroupId(1)], Recovery { down: Vec::new(), ..recovery });
        assert_eq!((stored.standbys, stored.shrunk, stored.is_partial_by_default), ([one].into(), [two].into(), true));
    }
}
