//! The limits on the memory of entries, with many groups.

use super::closing_tests::{Cluster, member};
use super::*;

const GROUPS: u32 = 8;
const ENTRY_BYTES: usize = 1000;
const LIMIT: usize = 20 * ENTRY_BYTES;

/// Three voters with [`GROUPS`] groups.
fn start(config: &Config) -> Cluster {
    let mut cluster = Cluster::with_config(3, config);
    for (node, group) in (0..3).flat_map(|node| (1..GROUPS).map(move |group| (node, GroupId(group)))) {
        let bootstrap = Some(Configuration::of_voters((0..3).map(member)));
        let start = GroupStart { group, applied: Index(0), bootstrap, accept_damage: false, force_sole_voter: false };
        cluster.nodes[node].open_group(&start, cluster.now).unwrap();
    }
    cluster.run_for(5);
    cluster
}

/// Proposes one entry per tick in each of these groups, on the node that leads it.
fn propose(cluster: &mut Cluster, groups: u32, entries: usize) {
    for _ in 0..entries {
        for (node, group) in (0..3).flat_map(|node| (0..groups).map(move |group| (node, GroupId(group)))) {
            let _ = cluster.nodes[node].propose(group, vec![1; ENTRY_BYTES].into());
        }
        cluster.run_steps(5);
    }
}

fn cached_bytes(node: &Node) -> usize {
    node.groups.values().map(|group| group.lock().cached_bytes()).sum()
}

#[test]
fn a_follower_with_a_frozen_disk_receives_a_limited_amount_and_catches_up_later() {
    let mut cluster = start(&Config { inflight_bytes: LIMIT, cache_bytes: 0, ..Config::default() });
    cluster.frozen_disk = Some(member(2));
    cluster.run_for(5);
    let last = |node: &Node| (0..GROUPS).map(|group| node.view(GroupId(group)).unwrap().last.0).sum::<u64>();
    let before = last(&cluster.nodes[0]);
    propose(&mut cluster, GROUPS, 40);
    assert!(last(&cluster.nodes[0]) > before + u64::from(30 * GROUPS), "the other nodes continue");
    // Each of two leaders can exceed the limit by the entries of one tick.
    assert!(cached_bytes(&cluster.nodes[2]) < 4 * LIMIT, "{} bytes", cached_bytes(&cluster.nodes[2]));

    cluster.frozen_disk = None;
    cluster.run();
    assert_eq!(last(&cluster.nodes[2]), last(&cluster.nodes[0]));
}

#[test]
fn the_caches_of_all_groups_share_a_limit_of_which_one_busy_group_gets_most() {
    let mut cluster = start(&Config { node_cache_bytes: LIMIT, ..Config::default() });
    let largest = |cluster: &Cluster| cluster.nodes.iter().map(cached_bytes).max().unwrap();
    propose(&mut cluster, 1, 40);
    assert!(largest(&cluster) > LIMIT / 2, "{} bytes", largest(&cluster));
    propose(&mut cluster, GROUPS, 40);
    assert!(largest(&cluster) < 2 * LIMIT, "{} bytes", largest(&cluster));
}

#[test]
fn heartbeats_queue_nothing_behind_a_frozen_disk() {
    let mut cluster = start(&Config { inflight_bytes: ENTRY_BYTES, ..Config::default() });
    let queued = |node: &Node| node.groups.values().map(|group| group.lock().unwritten()).sum::<usize>();
    cluster.frozen_disk = Some(member(2));
    propose(&mut cluster, GROUPS, 20);
    cluster.run_for(20);
    let before = queued(&cluster.nodes[2]);
    cluster.run_for(20);
    assert_eq!(queued(&cluster.nodes[2]), before);

    cluster.frozen_disk = None;
    cluster.run();
    for group in (0..GROUPS).map(GroupId) {
        assert_eq!(cluster.nodes[2].last_position(group), cluster.nodes[0].last_position(group));
    }
}
