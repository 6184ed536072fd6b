//! The choice of shard leaders by load.

use std::cmp::Reverse;

use crate::member::MemberId;

/// Leaders move only if that narrows the gap between the nodes by more than this percentage of the mean load. Measured rates vary, and
/// each transfer pauses a shard.
const TOLERANCE_PERCENT: u64 = 5;

/// Returns a leader for each shard, so that the nodes carry similar loads.
///
/// `loads`, `default` and `current` have one element per shard. The default leaders are preferred if they are balanced well enough, and
/// then the current ones. Only a node for which `has_replica` holds can lead a shard.
pub fn rebalance(
    nodes: &[MemberId],
    loads: &[u64],
    default: &[MemberId],
    current: &[MemberId],
    has_replica: impl Fn(usize, MemberId) -> bool,
) -> Vec<MemberId> {
    let mut shards: Vec<usize> = (0..loads.len()).collect();
    shards.sort_by_key(|shard| Reverse(loads[*shard]));
    let (mut best, mut carried) = (current.to_vec(), vec![(0, 0); nodes.len()]);
    for shard in shards {
        let rank = |node: &usize| {
            let (load, count) = carried[*node];
            // Idle shards are spread by count, because new queues will use them.
            (if loads[shard] > 0 { load } else { 0 }, count, nodes[*node] != current[shard])
        };
        let replicas = (0..nodes.len()).filter(|node| has_replica(shard, nodes[*node]));
        let Some(node) = replicas.min_by_key(rank) else { continue };
        carried[node] = (carried[node].0 + loads[shard], carried[node].1 + 1);
        best[shard] = nodes[node];
    }
    let gap = |leaders: &[MemberId]| {
        let of_node = |node: &MemberId| -> u64 {
            leaders.iter().zip(loads).filter(|(leader, _)| *leader == node).map(|(_, load)| load).sum()
        };
        nodes.iter().map(of_node).max().unwrap_or(0) - nodes.iter().map(of_node).min().unwrap_or(0)
    };
    let mean = loads.iter().sum::<u64>() / nodes.len().max(1) as u64;
    let acceptable = gap(&best) + mean * TOLERANCE_PERCENT / 100;
    [default, current].into_iter().find(|leaders| gap(leaders) <= acceptable).map_or(best, <[MemberId]>::to_vec)
}
