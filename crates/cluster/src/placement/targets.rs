//! Chooses the nodes that should store each shard, with few moves.
//!
//! The goals in order of priority: the replication factor, an even spread over the zones, and an even load.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use storage::GroupId;

use super::Rules;
use crate::member::MemberId;

/// A replica moves only between nodes whose loads differ by more than this percentage of the higher one. A move copies data.
const TOLERANCE_PERCENT: u64 = 10;

/// A shard whose replicas are being chosen.
#[derive(Clone, Debug)]
pub(super) struct Shard {
    pub(super) group: GroupId,
    /// 0 for a shard without queues. Such shards are spread by count, apart from the others, because new queues will use them.
    pub(super) weight: u64,
    /// The current replicas at first, and the target in the end.
    pub(super) nodes: Vec<MemberId>,
    /// The nodes that have replaced one of its replicas under the same name.
    pub(super) successors: Vec<MemberId>,
}

impl Shard {
    /// Selects the load that this shard adds to.
    fn class(&self) -> usize {
        usize::from(self.weight > 0)
    }

    fn cost(&self) -> u64 {
        self.weight.max(1)
    }
}

struct Targets<'a> {
    rules: &'a Rules,
    /// The load of each eligible node, by [`Shard::class`].
    loads: BTreeMap<MemberId, [u64; 2]>,
    running: &'a [MemberId],
    /// The shards that have fewer eligible replicas than the factor. They should not wait for a node that is down.
    incomplete: BTreeSet<GroupId>,
}

/// Gives each shard `factor` of the `eligible` nodes, sorted. If there are too few, it gets `reserves`: first those that are
/// `running`, and then its current replicas.
pub(super) fn choose(
    rules: &Rules,
    factor: usize,
    eligible: &[MemberId],
    reserves: &[MemberId],
    running: &[MemberId],
    shards: &mut [Shard],
) {
    let loads = eligible.iter().map(|node| (*node, [0; 2])).collect();
    let mut targets = Targets { rules, loads, running, incomplete: BTreeSet::new() };
    let mut fallbacks = Vec::new();
    for shard in shards.iter_mut() {
        let current = std::mem::take(&mut shard.nodes);
        for &node in eligible {
            if current.contains(&node) || targets.is_required(shard, node) {
                targets.add(shard, node);
            }
        }
        // A successor is not eligible until it has connected and published its zone. It gets no other shards meanwhile.
        shard.nodes.extend(reserves.iter().filter(|node| shard.successors.contains(node)));
        targets.incomplete.extend((shard.nodes.len() < factor).then_some(shard.group));
        let mut fallback: Vec<_> =
            reserves.iter().copied().filter(|it| running.contains(it) || current.contains(it)).collect();
        fallback.retain(|node| !shard.nodes.contains(node));
        fallback.sort_by_key(|node| (!running.contains(node), !current.contains(node)));
        fallbacks.push(fallback);
    }
    // One replica per round, so that each choice sees the effect of the earlier ones on all shards.
    while shards.iter_mut().map(|shard| usize::from(targets.approach_factor(shard, factor))).sum::<usize>() > 0 {}
    shards.iter_mut().for_each(|shard| while targets.improve_zones(shard) {});
    for class in [1, 0] {
        while targets.improve_balance(shards, class) {}
    }
    for (shard, fallback) in shards.iter_mut().zip(fallbacks) {
        shard.nodes.extend(fallback.into_iter().take(factor.saturating_sub(shard.nodes.len())));
        shard.nodes.sort_unstable();
    }
}

impl Targets<'_> {
    fn add(&mut self, shard: &mut Shard, node: MemberId) {
        shard.nodes.push(node);
        self.loads.entry(node).or_default()[shard.class()] += shard.cost();
    }

    fn remove(&mut self, shard: &mut Shard, node: MemberId) {
        shard.nodes.retain(|replica| *replica != node);
        self.loads.entry(node).or_default()[shard.class()] -= shard.cost();
    }

    /// Whether a node must store a shard: it is the chosen leader, or can still have the files of its predecessor.
    fn is_required(&self, shard: &Shard, node: MemberId) -> bool {
        self.rules.leaders.get(&shard.group) == Some(&node) || shard.successors.contains(&node)
    }

    /// The other replicas of a shard in a node's zone, without the one that is `leaving`.
    fn neighbours(&self, shard: &Shard, node: MemberId, leaving: Option<MemberId>) -> usize {
        let Some(zone) = self.rules.zone_of(node) else { return 0 };
        let others = shard.nodes.iter().filter(|replica| **replica != node && Some(**replica) != leaving);
        others.filter(|replica| self.rules.zone_of(**replica) == Some(zone)).count()
    }

    /// A node with a lower rank is a better place for a replica.
    fn rank(&self, shard: &Shard, node: MemberId, leaving: Option<MemberId>) -> (usize, u64) {
        (self.neighbours(shard, node, leaving), self.loads[&node][shard.class()])
    }

    fn best_addition(&self, shard: &Shard, leaving: Option<MemberId>) -> Option<MemberId> {
        let others = self.loads.keys().copied().filter(|node| !shard.nodes.contains(node));
        others.min_by_key(|node| {
            let (neighbours, load) = self.rank(shard, *node, leaving);
            (neighbours, self.would_delay(shard, *node), load)
        })
    }

    /// Whether a new replica on this node would delay the shard's return to the factor.
    fn would_delay(&self, shard: &Shard, node: MemberId) -> bool {
        self.incomplete.contains(&shard.group) && !self.running.contains(&node)
    }

    fn best_removal(&self, shard: &Shard) -> Option<MemberId> {
        let movable = shard.nodes.iter().copied().filter(|node| !self.is_required(shard, *node));
        movable.max_by_key(|node| self.rank(shard, *node, None))
    }

    /// Adds or removes one replica. Returns whether it did.
    fn approach_factor(&mut self, shard: &mut Shard, factor: usize) -> bool {
        if shard.nodes.len() > factor {
            return self.best_removal(shard).map(|node| self.remove(shard, node)).is_some();
        }
        let addition = self.best_addition(shard, None).filter(|_| shard.nodes.len() < factor);
        addition.map(|node| self.add(shard, node)).is_some()
    }

    /// Moves one replica to a zone with fewer of them. Returns whether it did.
    fn improve_zones(&mut self, shard: &mut Shard) -> bool {
        let Some(from) = self.best_removal(shard) else { return false };
        let is_better = |to: &MemberId| self.neighbours(shard, *to, Some(from)) < self.neighbours(shard, from, None);
        let Some(to) = self.best_addition(shard, Some(from)).filter(is_better) else { return false };
        self.remove(shard, from);
        self.add(shard, to);
        true
    }

    /// Moves one replica to a node with less load. Returns whether it did. Each move lowers the sum of the squared loads, so the
    /// moves end.
    fn improve_balance(&mut self, shards: &mut [Shard], class: usize) -> bool {
        let mut nodes: Vec<(u64, MemberId)> = self.loads.iter().map(|(node, load)| (load[class], *node)).collect();
        nodes.sort_unstable();
        let tolerance = |load: u64| if class == 0 { 1 } else { load * TOLERANCE_PERCENT / 100 };
        let mut pairs = nodes.iter().rev().flat_map(|&(high, from)| {
            let lighter = nodes.iter().take_while(move |(low, _)| low + tolerance(high) < high);
            lighter.map(move |&(low, to)| (from, to, high - low))
        });
        let found = pairs.find_map(|(from, to, gap)| {
            let may_move = |(_, shard): &(usize, &Shard)| {
                shard.class() == class
                    && shard.cost() < gap
                    && shard.nodes.contains(&from)
                    && !shard.nodes.contains(&to)
                    && !self.is_required(shard, from)
                    && !self.would_delay(shard, to)
                    && self.neighbours(shard, to, Some(from)) <= self.neighbours(shard, from, None)
            };
            let gain = |(_, shard): &(usize, &Shard)| Reverse(shard.cost().min(gap - shard.cost()));
            shards.iter().enumerate().filter(may_move).min_by_key(gain).map(|(at, _)| (at, from, to))
        });
        let Some((at, from, to)) = found else { return false };
        self.remove(&mut shards[at], from);
        self.add(&mut shards[at], to);
        true
    }
}
