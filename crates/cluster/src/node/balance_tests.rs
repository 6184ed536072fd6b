//! Leadership transfers among nodes with slow and frozen disks.

use std::collections::BTreeSet;

use super::closing_tests::{Cluster, GROUP, member};

fn leader(cluster: &Cluster) -> usize {
    cluster.nodes.iter().position(|node| node.view(GROUP).unwrap().leading).expect("the group has a leader")
}

#[test]
fn a_frozen_leader_yields_to_a_slow_voter_while_another_voter_is_frozen() {
    let mut cluster = Cluster::with_voters(5);
    cluster.run();
    let (first, start) = (leader(&cluster), cluster.now);
    let followers = || (0..5).filter(move |host| *host != first);
    // A node reports a stall for ten seconds, which covers the rest of the test.
    followers().for_each(|host| cluster.nodes[host].stalled_at = Some(start));
    cluster.run();
    // Among equal followers, a leader prefers the one with the lowest ID.
    let frozen = followers().map(member).min().unwrap();
    let (node, now) = (&mut cluster.nodes[first], cluster.now);
    node.note_blocked_peers(&BTreeSet::new(), BTreeSet::from([frozen]), now);
    node.stalled_at = Some(now);
    node.balance(now);
    assert!(!node.groups[&GROUP].lock().is_transferring(), "a slow leader stays among slow voters");
    node.is_frozen = true;
    node.balance(now);
    assert!(node.groups[&GROUP].lock().is_transferring());
    cluster.run();
    assert!(![member(first), frozen].contains(&member(leader(&cluster))));
}

#[test]
fn a_peer_that_has_recovered_is_no_longer_blocked_while_another_stays_frozen() {
    let mut cluster = Cluster::with_voters(3);
    cluster.run();
    let (node, start, [recovered, frozen]) = (&mut cluster.nodes[0], cluster.now, [1, 2].map(member));
    node.note_blocked_peers(&BTreeSet::new(), BTreeSet::from([recovered, frozen]), start);
    let later = start + node.config.recovered_after * 2;
    node.note_blocked_peers(&BTreeSet::new(), BTreeSet::from([frozen]), later);
    node.watch_disk(later);
    assert_eq!(Vec::from_iter(node.blocked_peers.keys().copied()), [frozen]);
}
