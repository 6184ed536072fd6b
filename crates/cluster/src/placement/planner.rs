//! Decides the next state of each shard's stored record. The metadata leader runs it.
//!
//! A record only says what is desired. The shard's leader changes the Raft configuration, and a node deletes a replica only after
//! that leader has confirmed its removal. An outdated record can therefore cause a needless copy, but no loss.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use storage::GroupId;

use super::targets::{self, Shard};
use super::{Rules, ShardRecord};
use crate::member::{Configuration, MemberId};

/// The most shards that one node copies at a time. Further copies would compete with its clients for the disk and the network.
pub const MAX_INCOMING_MOVES: usize = 2;
/// A node receives a shard only if it has room for this many times the shard's messages. Its log also holds metadata and dead space.
pub const ROOM_PER_BYTE: u64 = 2;
/// The weight of all queues of the cluster together, and likewise of all stored bytes.
const WEIGHT_UNITS: u128 = 1 << 30;
/// Fewer stored bytes have a proportionally lower weight. A few waiting messages would otherwise weigh as much as all queues.
const FULL_WEIGHT_BYTES: u128 = 64 << 20;

/// The last known state of a shard.
#[derive(Clone, Debug, Default)]
pub struct ShardReport {
    /// The epoch of its last known leader. `None` if no leader is known, or if its majority needs a frozen disk.
    pub epoch: Option<u64>,
    /// Its committed configuration.
    pub configuration: Configuration,
    /// The members that have not caught up.
    pub lagging: Vec<MemberId>,
    /// The number of its queues.
    pub queues: u64,
    /// The size of its messages.
    pub bytes: u64,
}

/// An operator's request to give a shard a new founder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovery {
    /// The request is valid only if this is the shard's next epoch. Of two concurrent requests, the second has no effect.
    pub epoch: u64,
    /// The node that becomes the only voter.
    pub founder: MemberId,
    /// The nodes whose replicas the command could not compare with the founder's. An earlier release names none.
    pub down: Vec<MemberId>,
}

impl Recovery {
    /// Whether nodes have returned since the command chose the founder. They can have confirmed messages that the founder lacks.
    #[must_use]
    pub fn is_obsolete(&self, record: &ShardRecord, report: &ShardReport, connected: &[MemberId]) -> bool {
        // A node remembers a failed leader for a while.
        let is_led = report.epoch == Some(record.epoch) && report.configuration.quorum(|it| connected.contains(&it));
        let is_other_founder = |node: &MemberId| *node != self.founder && connected.contains(node);
        let has_returned = self.down.iter().any(|node| connected.contains(node));
        is_led || has_returned || record.epoch > 0 && record.founders.iter().any(is_other_founder)
    }
}

/// The inputs of one planning step.
#[derive(Debug)]
pub struct Planner<'a> {
    /// The current records, the zones and the chosen leaders.
    pub rules: &'a Rules,
    /// The replicas per shard.
    pub factor: usize,
    /// The wanted number of shards.
    pub shards: u32,
    /// All members except the present and future standbys.
    pub members: &'a [MemberId],
    /// The members that become standbys when their shards have moved.
    pub future_standbys: &'a [MemberId],
    /// The members that may receive replicas.
    pub eligible: &'a [MemberId],
    /// For each removed replica, the member that has taken its name. A node that has repaired itself is such a member.
    /// It receives the shards of that replica even if it is not eligible.
    pub successors: &'a BTreeMap<MemberId, MemberId>,
    /// The nodes that are running, except those with a frozen disk.
    pub connected: &'a [MemberId],
    /// The members that have a frozen disk, or have been down for so long that a required move does not wait for them.
    pub unresponsive: &'a BTreeSet<MemberId>,
    /// The running members that lack a connection to another running member. Nodes do not relay requests, so a shard on them can be
    /// unavailable elsewhere. They receive only the shards that lack a running replica.
    pub partly_connected: &'a BTreeSet<MemberId>,
    /// The members that have been down for so long that a move to them is cancelled.
    pub lost: &'a BTreeSet<MemberId>,
    /// The disk space that each node can use before its alarm, if that is known.
    pub room: &'a BTreeMap<MemberId, u64>,
    /// One element for each existing shard.
    pub reports: &'a BTreeMap<GroupId, ShardReport>,
    /// The pending recoveries.
    pub recoveries: &'a BTreeMap<GroupId, Recovery>,
    /// The targets are chosen again. A change of load alone does not cause that.
    pub is_plan_outdated: bool,
}

type Records = BTreeMap<GroupId, ShardRecord>;

/// The shards that one node is copying.
#[derive(Clone, Copy, Default)]
struct Incoming {
    /// The number of those that count towards [`MAX_INCOMING_MOVES`].
    moves: usize,
    /// Their total size.
    bytes: u64,
}

impl Incoming {
    fn add(&mut self, record: &ShardRecord, report: &ShardReport) {
        self.moves += usize::from(!has_only_its_founder(record));
        self.bytes = self.bytes.saturating_add(report.bytes);
    }
}

/// Whether a recovered shard needs its second replica. That copy waits for neither disk space nor other moves. It does not delay other
/// moves either, because it can wait indefinitely for an intact copy of a message that is corrupt on the founder.
fn has_only_its_founder(record: &ShardRecord) -> bool {
    record.epoch > 0 && record.replicas.len() == 1 && record.target.len() > 1
}

impl Planner<'_> {
    /// The record of a shard with a valid request for a recovery.
    fn recovered_record(&self, group: GroupId) -> Option<ShardRecord> {
        let epoch = self.rules.shards.get(&group).map_or(0, |record| record.epoch) + 1;
        let founders = vec![self.recoveries.get(&group).filter(|recovery| recovery.epoch == epoch)?.founder];
        let (replicas, next) = (founders.clone(), founders.clone());
        Some(ShardRecord { epoch, founders, replicas, next, target: Vec::new() })
    }

    /// The next record of every shard whose members are known. The first plan waits for all shards, to avoid needless copies, and the
    /// result is `None` meanwhile. A recovery ends that wait, because its shard has only one replica.
    pub fn next_records(&self) -> Option<Records> {
        let stored = |group: &GroupId| (*group, self.rules.shards.get(group).cloned().unwrap_or_default());
        let mut records: Records = self.reports.keys().map(stored).collect();
        let is_partial = self.is_partial();
        for (group, record) in &mut records {
            let report = &self.reports[group];
            if let Some(recovered) = self.recovered_record(*group) {
                *record = recovered;
            } else if report.epoch == Some(record.epoch) {
                record.founders.clear();
                self.complete_move(record, report);
            }
            if !is_partial {
                (record.replicas, record.next, record.target) = Default::default();
            } else if record.next.is_empty() {
                record.replicas = report.configuration.members();
                record.replicas.retain(|node| !self.rules.standbys.contains(node));
                record.next.clone_from(&record.replicas);
            }
        }
        records.retain(|_, record| !is_partial || !record.next.is_empty());
        if records.len() < self.reports.len() && records.values().all(|record| record.epoch == 0) {
            return None;
        }
        let must_plan = self.is_plan_outdated || records.values().any(|record| record.target.is_empty());
        let added = self.add_shards(&mut records, is_partial);
        if is_partial {
            if must_plan || !added.is_empty() {
                self.choose_targets(&mut records);
            }
            for (_, record) in records.iter_mut().filter(|(group, _)| added.contains(group)) {
                let target = &record.target;
                (record.founders, record.replicas, record.next) = (target.clone(), target.clone(), target.clone());
            }
            self.start_moves(&mut records);
        }
        Some(records)
    }

    /// Whether the records assign the replicas. Otherwise every member copies every shard at once, whatever its disk space.
    pub fn is_partial(&self) -> bool {
        // Only the records show that a future standby still has votes.
        let is_listed = |node| self.rules.shards.values().any(|record| record.replicas.contains(node));
        // The other nodes count it as a member. With more members than the factor, they change no replicas without records.
        self.members.len() + self.future_standbys.len() > self.factor
            || self.future_standbys.iter().any(is_listed)
            || self.lacks_room_for_all_shards()
    }

    /// Whether a node cannot store the shards that it lacks.
    fn lacks_room_for_all_shards(&self) -> bool {
        let records = || self.rules.shards.iter().filter(|(_, record)| !record.next.is_empty());
        let missing_bytes = |node: MemberId| {
            let missing = records().filter(|(_, record)| !record.replicas.contains(&node));
            missing.filter_map(|(group, _)| self.reports.get(group)).fold(0, |sum, it| it.bytes.saturating_add(sum))
        };
        // A node that is down reports no space, and would copy everything when it returns.
        let may_lack_room =
            |node: MemberId, bytes: u64| !self.fits(node, bytes) || (bytes > 0 && !self.connected.contains(&node));
        // After a restart, this node knows the size of a shard that it lacks only when that shard has a leader.
        let has_unknown_size = |(group, record): (&GroupId, &ShardRecord)| {
            self.reports.get(group).is_some_and(|report| report.epoch.is_none() && report.bytes == 0)
                && self.members.iter().any(|node| !record.replicas.contains(node))
        };
        records().any(has_unknown_size) || self.members.iter().any(|node| may_lack_room(*node, missing_bytes(*node)))
    }

    /// Records a move that the shard's leader has committed.
    fn complete_move(&self, record: &mut ShardRecord, report: &ShardReport) {
        let mut members = report.configuration.members();
        members.retain(|node| record.next.contains(node) || !self.rules.standbys.contains(node));
        let has_caught_up = record.incoming().is_none_or(|node| !report.lagging.contains(&node));
        if members == record.next && !report.configuration.is_joint() && has_caught_up {
            record.replicas = members;
        }
    }

    /// Adds empty shards. That waits while a node is down or partly connected, because a founder that is down would lower the fault tolerance.
    fn add_shards(&self, records: &mut Records, is_partial: bool) -> Vec<GroupId> {
        let founders = if is_partial { self.eligible } else { self.members };
        let are_running =
            founders.iter().all(|node| self.connected.contains(node) && !self.partly_connected.contains(node));
        if !are_running || founders.len() < self.factor.min(self.members.len()) {
            return Vec::new();
        }
        let added: Vec<GroupId> = (self.reports.len() as u32 + 1..=self.shards).map(GroupId).collect();
        let record = ShardRecord { founders: founders.to_vec(), ..ShardRecord::default() };
        records.extend(added.iter().map(|group| (*group, record.clone())));
        added
    }

    /// A shard weighs its share of the queues plus its share of the stored bytes.
    fn choose_targets(&self, records: &mut Records) {
        let share = |of: fn(&ShardReport) -> u64, min_total: u128, report: &ShardReport| {
            let total: u128 = self.reports.values().map(|report| u128::from(of(report))).sum();
            (u128::from(of(report)) * WEIGHT_UNITS).div_ceil(total.max(min_total)) as u64
        };
        let weight = |report| share(|it| it.queues, 1, report) + share(|it| it.bytes, FULL_WEIGHT_BYTES, report);
        let shard = |(group, record): (&GroupId, &ShardRecord)| Shard {
            group: *group,
            weight: self.reports.get(group).map_or(0, weight),
            nodes: record.next.clone(),
            successors: record.replicas.iter().filter_map(|node| self.successors.get(node).copied()).collect(),
        };
        let mut shards: Vec<Shard> = records.iter().map(shard).collect();
        let reserves: Vec<MemberId> = self.members.iter().copied().filter(|it| !self.eligible.contains(it)).collect();
        targets::choose(self.rules, self.factor, self.eligible, &reserves, self.connected, &mut shards);
        for (record, mut shard) in records.values_mut().zip(shards) {
            // A future standby keeps its replica while the members that could take it are down.
            let missing = self.factor.min(self.members.len()).saturating_sub(shard.nodes.len());
            let has_replica = |node: &&MemberId| record.replicas.contains(node) || record.next.contains(node);
            shard.nodes.extend(self.future_standbys.iter().filter(has_replica).take(missing));
            shard.nodes.sort_unstable();
            record.target = if shard.nodes.is_empty() { record.next.clone() } else { shard.nodes };
        }
    }

    /// Cancels the moves whose receivers have failed, and starts further ones. The shards with the fewest running replicas go first.
    fn start_moves(&self, records: &mut Records) {
        let mut incoming: BTreeMap<MemberId, Incoming> = BTreeMap::new();
        let mut idle = Vec::new();
        for (group, record) in records {
            // A shard without a leader cannot move, and must not delay the others.
            let Some(report) = self.reports.get(group).filter(|it| it.epoch == Some(record.epoch)) else { continue };
            self.replace_unresponsive_target(record, report.bytes);
            // A receiver reports no room if its disk fails or has filled up during the copy. The senders would keep their logs for it.
            let is_full = |node: MemberId| self.room.get(&node) == Some(&0) && report.bytes > 0;
            if record.incoming().is_some_and(is_full) && !self.has_last_replica(record) && !has_only_its_founder(record)
            {
                record.next.clone_from(&record.replicas);
            }
            let has_failed = |node: &MemberId| self.lost.contains(node) || !record.target.contains(node);
            // A step that only removes replicas can wait for a learner that has failed.
            let is_stuck = |node: &MemberId| !self.is_healthy(*node) && has_failed(node);
            let is_given_up = |node: &MemberId| self.is_healthy(*node) && !record.next.contains(node);
            // A replica has failed since the step began, so the step would keep it in place of a running one.
            let is_unsafe = record.next.iter().any(is_stuck) && record.replicas.iter().any(is_given_up);
            match record.incoming() {
                Some(node) if has_failed(&node) || is_unsafe || self.waits_for_successor(record, report, node) => {
                    record.next.clone_from(&record.replicas);
                }
                Some(node) => incoming.entry(node).or_default().add(record, report),
                None if record.next.iter().any(is_stuck) => record.next.clone_from(&record.replicas),
                None => {}
            }
            if record.founders.is_empty() && record.next == record.replicas {
                self.restore_zone_spread(*group, record, report.bytes);
                idle.push((record, report));
            }
        }
        // Among equals, a large shard goes first, because smaller ones could leave no node with room for it.
        let running = |record: &ShardRecord| record.replicas.iter().filter(|node| self.is_healthy(**node)).count();
        idle.sort_by_key(|(record, report)| (running(record), Reverse(report.bytes)));
        for (record, report) in idle {
            self.replace_full_target(record, report.bytes);
            let is_last_replica = self.has_last_replica(record);
            let copying = |node: &MemberId| incoming.get(node).copied().unwrap_or_default();
            let fits = |node: &MemberId| self.fits(*node, copying(node).bytes.saturating_add(report.bytes));
            let is_reachable = |node: &MemberId| running(record) < self.factor || !self.partly_connected.contains(node);
            let has_room = |node: &MemberId| {
                copying(node).moves < MAX_INCOMING_MOVES && (is_last_replica || fits(node)) && is_reachable(node)
            };
            let next = match has_only_its_founder(record) {
                true => self.next_step(record, report, fits).or_else(|| self.next_step(record, report, |_| true)),
                false => self.next_step(record, report, has_room),
            };
            if let Some(next) = next {
                record.next = next;
                record.incoming().into_iter().for_each(|node| incoming.entry(node).or_default().add(record, report));
            }
        }
    }

    /// Whether all other replicas were removed. The copy then does not wait for space, because a disk alarm is preferable to a single copy.
    fn has_last_replica(&self, record: &ShardRecord) -> bool {
        let is_member = |node: &&MemberId| self.members.contains(node) || self.future_standbys.contains(node);
        record.replicas.iter().filter(is_member).count() == 1 && record.replicas.len() > 1
    }

    fn fits(&self, node: MemberId, bytes: u64) -> bool {
        self.room.get(&node).is_none_or(|room| bytes <= room / ROOM_PER_BYTE)
    }

    /// Whether a shard lacks a replica or must leave a node.
    fn lacks_eligible_replica(&self, record: &ShardRecord) -> bool {
        record.replicas.iter().filter(|node| self.eligible.contains(node)).count() < self.factor
    }

    /// Whether the moves of a shard restore its factor or its zone spread. Other moves only even out the load.
    fn is_move_required(&self, record: &ShardRecord) -> bool {
        let crowding = |nodes: &[MemberId]| nodes.iter().map(|it| self.count_in_zone_of(*it, nodes)).sum::<usize>();
        self.lacks_eligible_replica(record) || crowding(&record.target) < crowding(&record.replicas)
    }

    /// Replaces a target that has no space for a required move. Other moves wait for the space instead. The zone spread is given up only
    /// to rebuild a replica.
    fn replace_full_target(&self, record: &mut ShardRecord, bytes: u64) {
        let is_complete = record.replicas.iter().filter(|node| self.is_healthy(**node)).count() >= self.factor;
        let (is_required, is_rebuild) =
            (self.is_move_required(record), !is_complete && self.lacks_eligible_replica(record));
        let ShardRecord { replicas, target, .. } = record;
        let is_full = |node: &MemberId| !replicas.contains(node) && !self.fits(*node, bytes);
        let Some(full) = target.iter().copied().find(is_full).filter(|_| is_required) else { return };
        let others: Vec<MemberId> = target.iter().copied().filter(|node| *node != full).collect();
        let in_same_zone = |node: MemberId| self.count_in_zone_of(node, &others);
        let candidates = self.eligible.iter().filter(|it| {
            let is_in_allowed_zone = is_rebuild || in_same_zone(**it) <= in_same_zone(full);
            !target.contains(it) && self.is_healthy(**it) && !is_full(it) && is_in_allowed_zone
        });
        let Some(&other) = candidates.min_by_key(|node| (in_same_zone(**node), Reverse(self.room.get(*node)))) else {
            return;
        };
        *target = [others, vec![other]].concat();
        target.sort_unstable();
    }

    /// Moves one replica of a shard that has reached its target to a zone with fewer of them. A full node or a successor can
    /// have required a worse spread until the shard had regained its factor. The move waits for disk space.
    fn restore_zone_spread(&self, group: GroupId, record: &mut ShardRecord, bytes: u64) {
        let ShardRecord { replicas, target, .. } = record;
        if self.rules.zones.is_empty() || replicas != target || !target.iter().all(|node| self.eligible.contains(node))
        {
            return;
        }
        let movable = target.iter().copied().filter(|node| self.rules.leaders.get(&group) != Some(node));
        let load = |node: &MemberId| self.rules.shards.values().filter(|it| it.target.contains(node)).count();
        let crowded = movable.filter(|node| self.count_in_zone_of(*node, target) > 0);
        let Some(from) = crowded.max_by_key(|node| (self.count_in_zone_of(*node, target), load(node))) else { return };
        let others: Vec<MemberId> = target.iter().copied().filter(|node| *node != from).collect();
        let in_same_zone = |node: &MemberId| self.count_in_zone_of(*node, &others);
        let better =
            self.eligible.iter().filter(|node| !target.contains(node) && in_same_zone(node) < in_same_zone(&from));
        let rank =
            |node: &&MemberId| (in_same_zone(node), !self.is_healthy(**node), !self.fits(**node, bytes), load(node));
        if let Some(&to) = better.min_by_key(rank) {
            *target = [others, vec![to]].concat();
            target.sort_unstable();
        }
    }

    /// Replaces an unresponsive target of a required move, unless the zone spread needs that target. Other moves wait for the node instead.
    fn replace_unresponsive_target(&self, record: &mut ShardRecord, bytes: u64) {
        let is_required = self.is_move_required(record);
        let ShardRecord { replicas, target, .. } = record;
        // A running replica is given up only if all remaining ones are running. An unresponsive replica then blocks the move too.
        let must_leave = |node: &MemberId| self.connected.contains(node) && !self.eligible.contains(node);
        let has_leaving_replica = replicas.iter().any(|node| must_leave(node) && !target.contains(node));
        let blocks_move = |node: &MemberId| {
            self.unresponsive.contains(node) && (has_leaving_replica || (is_required && !replicas.contains(node)))
        };
        let replacement = |blocking: MemberId| {
            let others: Vec<MemberId> = target.iter().copied().filter(|node| *node != blocking).collect();
            let in_same_zone = |node: MemberId| self.count_in_zone_of(node, &others);
            let is_candidate = |node: &MemberId| {
                !target.contains(node)
                    && self.is_healthy(*node)
                    && (replicas.contains(node) || self.fits(*node, bytes))
                    && in_same_zone(*node) <= in_same_zone(blocking)
            };
            let load = |node: &MemberId| self.rules.shards.values().filter(|it| it.target.contains(node)).count();
            let candidates = self.eligible.iter().copied().filter(is_candidate);
            let best = candidates.min_by_key(|node| (in_same_zone(*node), !replicas.contains(node), load(node)))?;
            Some([others, vec![best]].concat())
        };
        let replaced = target.iter().copied().filter(blocks_move).find_map(replacement);
        if let Some(nodes) = replaced {
            *target = nodes;
            target.sort_unstable();
        }
    }

    fn is_healthy(&self, node: MemberId) -> bool {
        self.connected.contains(&node) && self.members.contains(&node)
    }

    /// How many of `nodes` other than `node` are in its zone.
    fn count_in_zone_of(&self, node: MemberId, nodes: &[MemberId]) -> usize {
        let zone = self.rules.zone_of(node);
        nodes.iter().filter(|it| **it != node && zone.is_some() && self.rules.zone_of(**it) == zone).count()
    }

    /// Whether a successor must receive the shard before `receiver`. It can have the only intact copy of a message, for which any other
    /// receiver would wait.
    fn waits_for_successor(&self, record: &ShardRecord, report: &ShardReport, receiver: MemberId) -> bool {
        let successors = || record.replicas.iter().filter_map(|node| self.successors.get(node).copied());
        let can_receive = |node: MemberId| {
            let is_missing = record.target.contains(&node) && !record.replicas.contains(&node);
            is_missing && self.is_healthy(node) && self.fits(node, report.bytes)
        };
        successors().all(|node| node != receiver) && successors().any(can_receive)
    }

    /// The replicas after one step towards the target: a step copies the shard to at most one node. It gives up a running replica only
    /// if all remaining ones are running and have caught up. The next step can be much later, so each step keeps the zone spread.
    fn next_step(
        &self,
        record: &ShardRecord,
        report: &ShardReport,
        has_room: impl Fn(&MemberId) -> bool,
    ) -> Option<Vec<MemberId>> {
        let ShardRecord { replicas, target, .. } = record;
        let mut missing = target.iter().filter(|node| !replicas.contains(node)).peekable();
        let mut next = replicas.clone();
        if missing.peek().is_some() {
            let healthy: Vec<MemberId> = replicas.iter().copied().filter(|node| self.is_healthy(*node)).collect();
            let receivers = missing.copied().filter(|node| !self.waits_for_successor(record, report, *node));
            let receivers = receivers.filter(|node| self.is_healthy(*node) && has_room(node));
            next.push(receivers.min_by_key(|node| self.count_in_zone_of(*node, &healthy))?);
        }
        let mut surplus: Vec<MemberId> = replicas.iter().copied().filter(|node| !target.contains(node)).collect();
        surplus.sort_by_key(|node| {
            (self.connected.contains(node), self.members.contains(node), Reverse(self.count_in_zone_of(*node, &next)))
        });
        surplus.truncate(next.len().saturating_sub(target.len()));
        next.retain(|node| !surplus.contains(node));
        next.sort_unstable();
        let is_running = |node: &MemberId| self.connected.contains(node);
        let is_current =
            |node: &MemberId| is_running(node) && !(replicas.contains(node) && report.lagging.contains(node));
        (next.iter().all(is_current) || !surplus.iter().any(is_running)).then_some(next)
    }
}
