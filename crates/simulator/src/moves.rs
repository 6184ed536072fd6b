//! Moves replicas between hosts.
//!
//! The production [`Planner`] runs outside the hosts, in place of the metadata leader. Each host acts on its own copy of the
//! records, which can be outdated. It opens and closes its replicas in the same steps as the broker's shard manager. Group 0 is on
//! every host, like the broker's metadata group.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use cluster::{
    AckMark, GroupView, MemberId, Removal,
    placement::{Planner, Rules, ShardReport},
};
use storage::GroupId;

use crate::{
    move_checker::MoveChecker,
    world::{Happening, World},
};

/// The replicas per group, without the standby.
pub(crate) const FACTOR: usize = 3;
const PLAN_INTERVAL: Duration = Duration::from_millis(100);
/// While faults are injected, a host crashes directly after one in this many steps.
const STEPS_PER_CRASH: u64 = 12;

/// A step of a move, on one host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MoveStep {
    /// The host has opened an empty replica on its tombstone.
    Reopened,
    /// It is the first to apply a configuration with a new learner.
    LearnerAdded,
    /// It has installed a snapshot.
    SnapshotInstalled,
    /// It is the first to apply a joint configuration.
    JointEntered,
    /// It is the first to apply the end of a joint configuration.
    JointLeft,
    /// It leads, and has confirmed the removal of another host.
    RemovalConfirmed,
    /// It has stopped a group, and has submitted the tombstone.
    Closed,
    /// Its tombstone is on disk, and so are the replica's files.
    TombstoneWritten,
}

impl MoveStep {
    /// All steps, in the order of a move.
    pub const ALL: [Self; 8] = [
        Self::Reopened,
        Self::LearnerAdded,
        Self::SnapshotInstalled,
        Self::JointEntered,
        Self::JointLeft,
        Self::RemovalConfirmed,
        Self::Closed,
        Self::TombstoneWritten,
    ];
}

/// The part of the metadata that decides the placement.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Metadata {
    /// Sorted, with the standby.
    members: Vec<MemberId>,
    rules: Rules,
}

impl Metadata {
    /// The desired replicas of a group, with the standby. `None` before the first plan.
    fn replicas(&self, group: GroupId) -> Option<Vec<MemberId>> {
        if group == GroupId(0) {
            return Some(self.members.clone());
        }
        let record = self.rules.partial_record(group, &self.members)?;
        Some(record.next.iter().chain(&self.rules.standbys).copied().collect())
    }
}

/// A host's request for the confirmation of its removal, or the leader's response.
#[derive(Clone, Copy)]
pub(crate) struct RemovalMessage {
    group: GroupId,
    /// The requester's process, and the mark that it took.
    life: u64,
    mark: AckMark,
    response: Option<Removal>,
}

/// The placement of a world with moves.
#[derive(Default)]
pub(crate) struct Moves {
    pub(crate) metadata: Metadata,
    pub(crate) checker: MoveChecker,
    /// The steps that a crash has followed.
    pub(crate) crashes: BTreeSet<MoveStep>,
    /// The eligible nodes of the last plan. Other ones cause a new plan.
    pub(crate) planned_for: Vec<MemberId>,
    /// A host was down when the targets were last chosen, so they may avoid it.
    pub(crate) needs_rebalance: bool,
    standby: Option<usize>,
    pub(crate) shrunk: Option<usize>,
    /// Each host's copy of the metadata, and the time before which it receives no update.
    copies: BTreeMap<usize, (Metadata, Duration)>,
}

impl World {
    pub(crate) fn start_moves(&mut self) {
        let last = self.hosts.len() - 1;
        let standby = (last > FACTOR && !self.rng.one_in(3)).then_some(last);
        self.moves = Some(Moves { standby, ..Moves::default() });
        self.after(PLAN_INTERVAL, Happening::Plan);
        (0..=last).for_each(|host| self.after(PLAN_INTERVAL, Happening::Manage { host }));
    }

    pub(crate) fn moves_mut(&mut self) -> &mut Moves {
        self.moves.as_mut().expect("the world has moves")
    }

    pub(crate) fn view(&self, host: usize, group: GroupId) -> Option<GroupView> {
        self.hosts[host].process.as_ref()?.node.view(group)
    }

    /// The hosts that consider themselves the leader of a group.
    fn leaders(&self, group: GroupId) -> impl Iterator<Item = (usize, GroupView)> {
        (0..self.hosts.len()).filter_map(move |host| Some((host, self.view(host, group).filter(|it| it.leading)?)))
    }

    /// Runs the planner once. An operator shrinks and grows random hosts until the faults end.
    pub(crate) fn plan(&mut self) {
        self.after(PLAN_INTERVAL, Happening::Plan);
        if !self.calm && self.rng.one_in(8) {
            let host = self.rng.below(self.hosts.len() as u64 + 1) as usize;
            self.moves_mut().shrunk = (host < self.hosts.len()).then_some(host);
        }
        let report = |group| {
            let Some((_, view)) = self.leaders(group).max_by_key(|(_, view)| view.term) else {
                return ShardReport { queues: 1, ..ShardReport::default() };
            };
            let lagging = view.lagging;
            ShardReport { epoch: Some(0), configuration: view.configuration, lagging, queues: 1, bytes: 0 }
        };
        let reports = (1..self.groups).map(GroupId).map(|group| (group, report(group))).collect();
        let (hosts, moves) = (&self.hosts, self.moves.as_mut().expect("the world has moves"));
        let select = |is_wanted: &dyn Fn(usize) -> bool| {
            let members: BTreeSet<_> =
                (0..hosts.len()).filter(|it| is_wanted(*it)).map(|it| hosts[it].member).collect();
            Vec::from_iter(members)
        };
        let Moves { standby, shrunk, .. } = *moves;
        let eligible = select(&|host| ![standby, shrunk].contains(&Some(host)));
        moves.metadata.members = select(&|_| true);
        moves.metadata.rules.standbys = standby.map(|host| hosts[host].member).into_iter().collect();
        let planner = Planner {
            future_standbys: &[],
            successors: &BTreeMap::new(),
            rules: &moves.metadata.rules,
            factor: FACTOR,
            shards: 0,
            members: &select(&|host| Some(host) != standby),
            eligible: &eligible,
            connected: &select(&|host| hosts[host].process.is_some()),
            lost: &select(&|host| hosts[host].process.is_none()).into_iter().collect(),
            unresponsive: &BTreeSet::new(),
            partly_connected: &BTreeSet::new(),
            room: &BTreeMap::new(),
            reports: &reports,
            recoveries: &BTreeMap::new(),
            is_plan_outdated: eligible != moves.planned_for,
        };
        if let Some(records) = planner.next_records() {
            if planner.is_plan_outdated {
                moves.needs_rebalance = hosts.iter().any(|host| host.process.is_none());
            }
            (moves.metadata.rules.shards, moves.planned_for) = (records, eligible);
        }
    }

    /// Updates a host's metadata, and takes the next step for each of its groups.
    pub(crate) fn manage(&mut self, host: usize) {
        let delay = self.below_ms(100);
        self.after(delay, Happening::Manage { host });
        if self.hosts[host].process.is_none() {
            return;
        }
        let metadata = self.metadata_of(host);
        let assignments = metadata.rules.assign(self.groups - 1, &metadata.members, &BTreeSet::new());
        let (me, life) = (self.hosts[host].member, self.hosts[host].life);
        for (group, assignment) in (0..).map(GroupId).zip(assignments) {
            let Some(replicas) = metadata.replicas(group) else { continue };
            let is_assigned = replicas.contains(&me);
            self.with(host, life, |process, now| {
                process.manage(group, is_assigned, now);
                process.node.set_standbys(metadata.rules.standbys.clone());
                process.node.set_members(group, assignment.voters, replicas);
                process.node.set_preferred_leader(group, assignment.leader);
            });
            // The turn above has sent all acknowledgements.
            let process = self.hosts[host].process.as_ref().filter(|_| !is_assigned);
            let Some(mark) = process.and_then(|it| it.node.ack_mark(group)) else { continue };
            // A deposed leader is asked too.
            for leader in self.leaders(group).map(|(leader, _)| leader).collect::<Vec<_>>() {
                self.send_removal(host, leader, RemovalMessage { group, life, mark, response: None });
            }
        }
    }

    fn metadata_of(&mut self, host: usize) -> Metadata {
        let (now, is_calm) = (self.now, self.calm);
        let lag = if self.rng.one_in(30) { self.below_ms(2500) } else { Duration::ZERO };
        let Moves { metadata, copies, .. } = self.moves_mut();
        let (copy, outdated_until) = copies.entry(host).or_default();
        if is_calm || *outdated_until <= now {
            (*copy, *outdated_until) = (metadata.clone(), now + lag);
        }
        copy.clone()
    }

    pub(crate) fn receive_removal(&mut self, from: usize, to: usize, message: RemovalMessage) {
        let RemovalMessage { group, life, mark, response } = message;
        if let Some(removal) = response {
            return self.with(to, life, |process, _| process.close(group, mark, removal));
        }
        let Some(leader) = &self.hosts[to].process else { return };
        if let Some(removal) = leader.node.removal_of(group, self.hosts[from].member) {
            self.send_removal(to, from, RemovalMessage { response: Some(removal), ..message });
            self.after_step(to, MoveStep::RemovalConfirmed);
        }
    }

    /// Checks a host's replicas after its turn.
    pub(crate) fn check_moves(&mut self, host: usize) {
        for group in (0..self.groups).map(GroupId) {
            let it = &self.hosts[host];
            let (Some(moves), Some(process)) = (&mut self.moves, &it.process) else { return };
            let standbys = &moves.metadata.rules.standbys;
            if let Some(step) = moves.checker.observe(group, it.member, process, standbys) {
                self.after_step(host, step);
            }
        }
    }

    /// Sometimes crashes a host that has just taken a step.
    pub(crate) fn after_step(&mut self, host: usize, step: MoveStep) {
        if self.moves.is_some() && !self.calm && self.rng.one_in(STEPS_PER_CRASH) {
            self.moves_mut().crashes.insert(step);
            let (life, power) = (self.hosts[host].life, self.rng.one_in(2));
            self.after(Duration::ZERO, Happening::Crash { host, life, power });
        }
    }

    /// The voters of a group, and all its replicas, if its record has reached the target. Both are sorted.
    pub(crate) fn final_placement(&self, group: GroupId) -> Option<(Vec<MemberId>, Vec<MemberId>)> {
        let Some(Moves { metadata, shrunk, .. }) = &self.moves else {
            let members = Vec::from_iter(self.hosts.iter().map(|host| host.member).collect::<BTreeSet<_>>());
            return Some((members.clone(), members));
        };
        if group == GroupId(0) {
            let assignment = metadata.rules.assign(0, &metadata.members, &BTreeSet::new()).pop()?;
            return Some((assignment.voters, metadata.members.clone()));
        }
        let record = metadata.rules.shards.get(&group)?;
        let hosts = self.hosts.iter().enumerate().filter(|(_, host)| record.target.contains(&host.member));
        let eligible = hosts.filter(|(host, _)| Some(*host) != *shrunk).count();
        let is_final = record.replicas == record.target && record.next == record.target && eligible == FACTOR;
        let mut replicas = metadata.replicas(group).filter(|_| is_final)?;
        replicas.sort_unstable();
        Some((record.target.clone(), replicas))
    }
}

impl std::fmt::Debug for Moves {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "standby {:?}, shrunk {:?}, {:?}", self.standby, self.shrunk, self.metadata.rules.shards)
    }
}
