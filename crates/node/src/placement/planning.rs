//! Runs the planner on the metadata leader: collects its inputs, and turns its result into metadata changes.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::MemberId;
use cluster::placement::{Planner, Rules, ShardRecord, ShardReport};
use durable::{group_shard, shard_group};
use metadata::AdminOp;
use serde_json::{Value, json};
use shards::Shards;
use topology::ShardId;

use super::stored::{StoredPlacement, raw, request_recovery, request_replan, set_plan, set_record};
use super::{PublishedSettings, Scale};

/// The default number of shards per node, once the nodes outnumber the replication factor. Fewer would spread the load unevenly.
const SHARDS_PER_NODE: u32 = 4;
/// How long the planner waits for the zone of a node that has replaced a member. The node normally publishes it within a second.
const ZONE_TIMEOUT: Duration = Duration::from_secs(10);

/// The changes of one planning step. The caller leads the metadata, and has applied its earlier changes. The shards move away
/// from the `future_standbys`.
pub(crate) fn changes(
    shards: &Shards,
    stored: &StoredPlacement,
    published: &PublishedSettings,
    scale: &Scale,
    future_standbys: &[MemberId],
    disk_free_limit: u64,
) -> Vec<AdminOp> {
    let (peers, map) = (shards.peers(), shards.membership().shard_map());
    let mut members = map.rules().without_standbys(&peers.members());
    members.retain(|node| !future_standbys.contains(node));
    let is_large = members.len() > scale.factor;
    let default = if is_large && scale.has_default_shards { SHARDS_PER_NODE * members.len() as u32 } else { 0 };
    let count = scale.shards.max(default).min(ShardId::MAX_COUNT);
    let has_requests = !stored.recoveries.is_empty() || stored.is_replan_requested;
    let needs_records = members.len() + future_standbys.len() > scale.factor;
    if !needs_records && stored.shards.is_empty() && count <= shards.table().shard_count() && !has_requests {
        return Vec::new();
    }
    let connected: Vec<MemberId> = peers.connected().into_iter().chain([peers.me()]).collect();
    // A recovered shard must not wait for the nodes whose failure has caused the recovery.
    let planned = if stored.recoveries.is_empty() { stored.planned_nodes() } else { Vec::new() };
    let may_return = |node: &MemberId| planned.contains(node) && peers.downtime(*node) <= scale.replace_after;
    // A node that has just joined would count as a zone of its own, and a move to it would continue after it has published its zone.
    let has_known_zone = |node: &MemberId| map.rules().zones.is_empty() || published.0.contains_key(node);
    let is_eligible = |node: &MemberId| {
        !stored.shrunk.contains(node) && has_known_zone(node) && (connected.contains(node) || may_return(node))
    };
    let eligible: Vec<MemberId> = members.iter().copied().filter(is_eligible).collect();
    // A node with a frozen disk stays eligible, so that it keeps its replicas. It cannot take part in a move.
    let frozen = peers.frozen_nodes();
    let connected: Vec<MemberId> = connected.iter().copied().filter(|node| !frozen.contains(node)).collect();
    let mut successors = successors(shards, &members);
    successors.retain(|_, node| !stored.shrunk.contains(node) && peers.downtime(*node) <= scale.replace_after);
    // A plan without that node would rebalance the others, and the next plan would move their shards again.
    let awaits_zone = |node: &MemberId| !has_known_zone(node) && peers.is_new_within(*node, ZONE_TIMEOUT);
    if !has_requests && successors.values().any(awaits_zone) {
        return Vec::new();
    }
    let reports: BTreeMap<_, _> =
        shards.table().shard_ids().map(|shard| (shard_group(shard), report(shards, shard))).collect();
    let mut recoveries = stored.recoveries.clone();
    recoveries.retain(|group, recovery| {
        let record = stored.shards.get(group).cloned().unwrap_or_default();
        // A node that has returned can be connected to the founder without reaching this node.
        let has_returned = recovery.down.iter().any(|node| peers.is_reached_by_peer(*node));
        // A request can outlast its founder's membership, for example after a failover to a standby.
        !has_returned
            && peers.members().contains(&recovery.founder)
            && reports.get(group).is_some_and(|report| !recovery.is_obsolete(&record, report, &connected))
    });
    let mut planner = Planner {
        room: &peers.room_for_moves(disk_free_limit),
        rules: map.rules(),
        factor: scale.factor,
        shards: count,
        members: &members,
        future_standbys,
        eligible: &eligible,
        successors: &successors,
        connected: &connected,
        unresponsive: &peers.unresponsive_nodes(),
        partly_connected: &shards.membership().disconnected_pairs().into_iter().flatten().collect(),
        lost: &shards.membership().lost_members(),
        reports: &reports,
        recoveries: &recoveries,
        is_plan_outdated: stored.is_replan_requested,
    };
    let is_partial = planner.is_partial();
    let mut inputs = if is_partial { plan_inputs(map.rules(), scale.factor, &eligible) } else { Value::Null };
    if is_partial && eligible.len() < scale.factor {
        // The shrunk nodes that are running then receive replicas.
        inputs["reserves"] = members.iter().filter(|node| connected.contains(node)).count().into();
    }
    planner.is_plan_outdated |= inputs != stored.plan;
    let mut ops = Vec::new();
    let Some(records) = planner.next_records() else { return ops };
    for (shard, record) in records.iter().filter_map(|(group, record)| Some((group_shard(*group)?, record))) {
        let previous = stored.shards.get(&shard_group(shard)).cloned().unwrap_or_default();
        if *record != previous {
            log_move(shards, shard, &previous, record);
            ops.push(set_record(shard, record));
        }
    }
    ops.extend(stored.recoveries.keys().filter_map(|group| Some(request_recovery(group_shard(*group)?, None))));
    ops.extend(stored.is_replan_requested.then(|| request_replan(false)));
    ops.extend((inputs != stored.plan).then(|| set_plan(inputs)));
    ops
}

/// For each removed replica, the member that has its name.
fn successors(shards: &Shards, members: &[MemberId]) -> BTreeMap<MemberId, MemberId> {
    let peers = shards.peers();
    let successor = |removed: MemberId| {
        // A repaired node can lead the metadata without having seen the record of its former member.
        let is_own = shards.former_replicas().member() == Some(removed);
        let name = peers.any_name(if is_own { peers.me() } else { removed })?;
        let member = members.iter().find(|member| peers.member_name(**member).as_ref() == Some(&name))?;
        Some((removed, *member))
    };
    peers.leaving().into_iter().filter_map(successor).collect()
}

/// A change of any of these causes new targets.
fn plan_inputs(rules: &Rules, factor: usize, eligible: &[MemberId]) -> Value {
    let zones: Vec<_> = eligible.iter().map(|node| rules.zones.get(node).map(|zone| &**zone)).collect();
    let leaders: BTreeMap<_, _> = rules.leaders.iter().map(|(group, node)| (group.0.to_string(), node.raw())).collect();
    json!({"factor": factor, "nodes": raw(eligible), "zones": zones, "leaders": leaders})
}

/// Until its leader has announced a shard, the report comes from the local replica and starts no move.
fn report(shards: &Shards, shard: ShardId) -> ShardReport {
    let groups = shards.groups();
    // A shard that needs a frozen disk can keep its leader. Its move would occupy a slot of the receiver, and never commit.
    let can_commit = groups.leader(shard).is_some() && !shards.membership().needs_frozen_disk(shard_group(shard));
    if let Some(announced) = shards.table().announcement(shard) {
        let status = &announced.status;
        return ShardReport {
            epoch: can_commit.then(|| cluster::epoch_of(status.term)),
            configuration: status.configuration.clone(),
            lagging: status.lagging.clone(),
            queues: status.queues,
            bytes: status.bytes,
        };
    }
    ShardReport {
        epoch: None,
        configuration: groups.configuration(shard).unwrap_or_default(),
        lagging: Vec::new(),
        queues: shards.table().load(shard).queues(),
        bytes: shards.replica_bytes(shard).unwrap_or(0),
    }
}

fn log_move(shards: &Shards, shard: ShardId, previous: &ShardRecord, record: &ShardRecord) {
    if let Some(node) = record.incoming().filter(|node| previous.incoming() != Some(*node)) {
        tracing::info!(%shard, node = shards.peers().member_name(node), "copying a shard to another node");
    }
}
