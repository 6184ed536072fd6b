//! Chooses the faults of a run.

use super::{Group, Injection};
use crate::model::history::FaultKind::{
    self, Absence, BadBlocks, BitRot, ClockAtStartup, ClockSkew, ClockStep, Corruption, Departure, Drain, FullDisk,
    Isolation, Kill, MistakenRecovery, Partition, Pause, Rebalance, Replacement, Reset, Restart, RestoredSnapshot,
    Shrink, SlowDisk, SmallDisk, TornTail, Wipe, WipedMinority, ZeroedTail,
};
use crate::random::Random;
use std::fmt;
use std::mem::discriminant;
use std::str::FromStr;
use std::time::Duration;

/// Durations of faults in milliseconds: below the election timeout, above it, and above the 5 seconds after which
/// peers disconnect a silent node.
const DURATIONS_MS: [u64; 6] = [300, 1500, 1500, 4000, 7000, 10_000];
/// The longest clock step. A single node follows a step that lasts for 10 seconds.
const MAX_CLOCK_STEP: Duration = Duration::from_secs(2);
/// Durations of a clock skew in seconds. The longest is rare, because the workload ends long before it.
const CLOCK_SKEW_SECONDS: [u64; 8] = [15, 15, 15, 15, 15, 30, 30, 120];
/// The chance in percent that a fault overlaps with one more.
const OVERLAP_PERCENT: u64 = 40;
/// The largest number of faults in a run, not counting those that overlap with them.
const MAX_FAULTS: u64 = 3;

/// The properties of a cluster that decide which faults it can have.
#[derive(Clone, Copy, Debug)]
pub(in crate::model) struct Layout {
    /// The number of nodes that serve clients. The standby has this index.
    pub(in crate::model) nodes: usize,
    pub(in crate::model) small_log: bool,
    pub(in crate::model) partial: bool,
    pub(in crate::model) standby: bool,
}

impl Layout {
    fn members(self) -> usize {
        self.nodes + usize::from(self.standby)
    }

    fn permits(self, node: usize, kind: FaultKind) -> bool {
        (self.nodes > 1 || !needs_cluster(kind))
            && (self.small_log || kind != SmallDisk)
            && suits_replication(kind, self.partial)
            && (node < self.nodes || suits_standby(kind))
    }
}

/// The kinds of faults that runs inject.
#[derive(Clone, Copy, Debug)]
pub enum FaultSelection {
    /// All kinds.
    All,
    /// The kinds that end within about 10 seconds.
    Quick,
    /// One fault of this kind in each run. The run chooses the kind's fields.
    Only(FaultKind),
}

impl FaultSelection {
    /// Whether a single node cannot be tested with this selection.
    pub fn needs_cluster(self) -> bool {
        matches!(self, FaultSelection::Only(kind) if needs_cluster(kind))
    }

    /// Whether the selection has a fault for a cluster with this value of [`Options::partial`](crate::model::Options::partial).
    pub fn suits_replication(self, partial: bool) -> bool {
        !matches!(self, FaultSelection::Only(kind) if !suits_replication(kind, partial))
    }

    /// Whether the nodes of a seed have a small log. A quick run never does, and a small disk always does.
    pub(in crate::model) fn has_small_log(self, seed: u64) -> bool {
        match self {
            FaultSelection::Quick => false,
            FaultSelection::Only(SmallDisk) => true,
            _ => Random::new(seed).fork().percent(50),
        }
    }

    fn includes(self, kind: FaultKind) -> bool {
        match self {
            FaultSelection::All => true,
            FaultSelection::Quick => {
                !matches!(kind, ClockSkew | SmallDisk | TornTail | ZeroedTail | WipedMinority | Absence | Departure)
            }
            FaultSelection::Only(only) => discriminant(&only) == discriminant(&kind),
        }
    }
}

impl fmt::Display for FaultSelection {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FaultSelection::All => formatter.write_str("all"),
            FaultSelection::Quick => formatter.write_str("quick"),
            FaultSelection::Only(kind) => {
                formatter.write_str(format!("{kind:?}").split(' ').next().unwrap_or_default())
            }
        }
    }
}

impl FromStr for FaultSelection {
    type Err = String;

    fn from_str(name: &str) -> Result<FaultSelection, String> {
        let mut selections = vec![FaultSelection::All, FaultSelection::Quick];
        selections.extend(weighted_kinds(0, false).map(|(kind, _)| FaultSelection::Only(kind)));
        let names: Vec<_> = selections.iter().map(FaultSelection::to_string).collect();
        let position = names.iter().position(|other| other == name);
        position
            .map(|it| selections[it])
            .ok_or_else(|| format!("unknown fault '{name}'; use one of: {}", names.join(", ")))
    }
}

/// Each kind of fault with its relative frequency.
fn weighted_kinds(peer: usize, one_way: bool) -> [(FaultKind, usize); 27] {
    [
        (Kill, 3),
        (Restart, 1),
        (Pause, 2),
        (Drain, 1),
        (Isolation, 4),
        (Partition { peer, one_way }, 3),
        (Reset { peer }, 1),
        (ClockStep, 1),
        (ClockSkew, 1),
        (ClockAtStartup, 1),
        (SlowDisk, 1),
        (FullDisk, 1),
        (SmallDisk, 2),
        (Wipe, 1),
        (Corruption, 1),
        (BitRot, 2),
        (BadBlocks, 2),
        (Replacement, 1),
        (TornTail, 1),
        (ZeroedTail, 1),
        (RestoredSnapshot, 1),
        (WipedMinority, 1),
        (MistakenRecovery, 1),
        (Shrink, 10),
        (Rebalance, 2),
        (Absence, 5),
        (Departure, 4),
    ]
}

/// Whether the fault needs peers, or makes a single node lose messages by design.
fn needs_cluster(kind: FaultKind) -> bool {
    !matches!(
        kind,
        Kill | Restart | Pause | Drain | ClockStep | SlowDisk | FullDisk | BadBlocks | TornTail | ZeroedTail
    )
}

/// Whether the purpose of the fault is to move replicas.
fn starts_moves(kind: FaultKind) -> bool {
    matches!(kind, Shrink | Rebalance | Absence | Departure)
}

/// Moves need partial replication. The other listed faults need a node that stores the shard of every marker.
fn suits_replication(kind: FaultKind, partial: bool) -> bool {
    if partial { !matches!(kind, SmallDisk | TornTail | ZeroedTail) } else { !starts_moves(kind) }
}

/// The other faults connect a client to their node, or concern its votes.
fn suits_standby(kind: FaultKind) -> bool {
    matches!(
        kind,
        Kill | Restart | Pause | Isolation | Partition { .. } | Reset { .. } | ClockStep | SlowDisk | FullDisk
    ) || matches!(kind, Wipe | Corruption | BitRot | BadBlocks | Replacement | MistakenRecovery)
}

/// Whether no other fault may overlap with this one. For example, a stream consumer skips a corrupt chunk if no other node can
/// supply it, and `warrenmq recover` is right to proceed if no majority runs.
fn is_exclusive(kind: FaultKind) -> bool {
    matches!(kind, BitRot | BadBlocks | ClockAtStartup | SmallDisk | MistakenRecovery) || kind.stops_all_nodes()
}

/// Whether two overlapping faults can make a majority of the clocks wrong for long enough that the cluster follows them.
fn are_both_skews(a: FaultKind, b: FaultKind) -> bool {
    matches!((a, b), (ClockSkew, ClockSkew | ClockStep) | (ClockStep, ClockSkew))
}

/// A clean restart of a random node.
pub(in crate::model) fn restart(random: &mut Random, nodes: usize) -> Group {
    let node = random.below(nodes as u64) as usize;
    vec![Injection { kind: Restart, node, delay: Duration::ZERO, duration: Duration::ZERO, seed: 0 }]
}

/// The faults of one run. At most one of them destroys a node's data, because a second could destroy a majority.
pub(in crate::model) fn random_groups(random: &mut Random, layout: Layout, selection: FaultSelection) -> Vec<Group> {
    let (nodes, members) = (layout.nodes, layout.members());
    let is_single_fault = matches!(selection, FaultSelection::Only(_));
    let mut may_destroy = true;
    let mut groups = vec![Group::new(); if is_single_fault { 1 } else { 1 + random.below(MAX_FAULTS) as usize }];
    for group in &mut groups {
        let mut healthy: Vec<usize> = (0..if is_single_fault { nodes } else { members }).collect();
        // Moves always overlap with another fault.
        let only_moves = |group: &Group| matches!(group[..], [only] if starts_moves(only.kind));
        while !healthy.is_empty()
            && (group.is_empty() || (!is_single_fault && (only_moves(group) || random.percent(OVERLAP_PERCENT))))
        {
            let node = healthy.swap_remove(random.below(healthy.len() as u64) as usize);
            let kind = random_kind(random, node, members, |kind| {
                selection.includes(kind)
                    && layout.permits(node, kind)
                    && (may_destroy || !kind.destroys_data())
                    && group.iter().all(|other| !is_exclusive(kind) && !are_both_skews(kind, other.kind))
            });
            may_destroy &= !kind.destroys_data();
            let delay = Duration::from_millis(random.below(if group.is_empty() { 500 } else { 2000 }));
            let duration = match (kind, Duration::from_millis(*random.one_of(&DURATIONS_MS))) {
                (ClockStep, duration) => duration.min(MAX_CLOCK_STEP),
                (ClockSkew, _) => Duration::from_secs(*random.one_of(&CLOCK_SKEW_SECONDS)),
                (Kill | Restart, _) if nodes == 1 => Duration::ZERO,
                (_, duration) => duration,
            };
            group.push(Injection { kind, node, delay, duration, seed: random.number() });
            if is_exclusive(kind) {
                break;
            }
        }
    }
    groups
}

fn random_kind(random: &mut Random, node: usize, nodes: usize, is_allowed: impl Fn(FaultKind) -> bool) -> FaultKind {
    let peer = (node + 1 + random.below((nodes as u64 - 1).max(1)) as usize) % nodes;
    let allowed = weighted_kinds(peer, random.percent(33)).into_iter().filter(|&(kind, _)| is_allowed(kind));
    let kinds: Vec<_> = allowed.flat_map(|(kind, weight)| std::iter::repeat_n(kind, weight)).collect();
    *random.one_of(&kinds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selected_kind_is_the_only_fault_of_a_run() {
        for (kind, _) in weighted_kinds(0, false) {
            let selection: FaultSelection = FaultSelection::Only(kind).to_string().parse().expect("a known name");
            let (small_log, partial) = (selection.has_small_log(1), starts_moves(kind));
            let layout = Layout { nodes: 5, small_log, partial, standby: true };
            let faults = random_groups(&mut Random::new(1), layout, selection).concat();
            assert_eq!(Vec::from_iter(faults.iter().map(|it| discriminant(&it.kind))), [discriminant(&kind)]);
        }
    }

    #[test]
    fn random_runs_have_every_kind_and_stay_within_the_guarantees() {
        let mut missing = weighted_kinds(0, false).map(|(kind, _)| discriminant(&kind)).to_vec();
        for seed in 0..1000 {
            let partial = seed % 2 == 1;
            let layout = Layout { nodes: if partial { 7 } else { 3 }, small_log: true, partial, standby: partial };
            let groups = random_groups(&mut Random::new(seed), layout, FaultSelection::All);
            assert!(groups.concat().iter().filter(|it| it.kind.destroys_data()).count() <= 1, "{groups:?}");
            for group in groups {
                assert!(group.len() == 1 || !group.iter().any(|it| is_exclusive(it.kind)), "{group:?}");
                assert!(group.iter().filter(|it| it.kind == ClockSkew).count() <= 1, "{group:?}");
                assert!(group.len() > 1 || !starts_moves(group[0].kind), "{group:?}");
                missing.retain(|kind| group.iter().all(|it| discriminant(&it.kind) != *kind));
            }
        }
        assert_eq!(missing, []);
    }
}
