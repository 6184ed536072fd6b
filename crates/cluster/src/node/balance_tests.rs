//! Leadership transfers among nodes with slow disks, frozen disks and long round trips.

use std::{collections::BTreeSet, time::Duration};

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

#[test]
fn a_disconnected_peer_keeps_its_drain_state_until_it_reconnects() {
    let mut cluster = balanced_cluster();
    cluster.nodes[2].drain();
    cluster.run_for(1);
    let (node, peer, now) = (&mut cluster.nodes[0], member(2), cluster.now);
    node.link_down(peer, true, now);
    assert!(node.has_announced_drain(peer) && !node.is_draining(peer));
    node.link_up(peer, now);
    assert!(!node.has_announced_drain(peer));
}

/// Three nodes, after the group has moved to its preferred leader.
fn balanced_cluster() -> Cluster {
    let mut cluster = Cluster::with_voters(3);
    cluster.run_for(9);
    cluster
}

fn terms(cluster: &Cluster) -> Vec<u64> {
    cluster.nodes.iter().map(|node| node.view(GROUP).unwrap().term.0).collect()
}

/// Simulates some seconds. In each, a host notes the peers for which `is_distant(host, peer)` holds.
fn run_with_distant_peers(cluster: &mut Cluster, seconds: u32, is_distant: impl Fn(usize, usize) -> bool) {
    for _ in 0..seconds {
        for (host, node) in cluster.nodes.iter_mut().enumerate() {
            for peer in (0..3).filter(|peer| *peer != host && is_distant(host, *peer)) {
                node.note_distant_peer(member(peer), cluster.now);
            }
        }
        cluster.run_for(1);
    }
}

#[test]
fn a_distant_node_does_not_lead_until_its_round_trips_recover() {
    for round_trip_ms in [900, 1500, 3000] {
        let mut cluster = balanced_cluster();
        let slow = leader(&cluster);
        cluster.latency = Some((member(slow), Duration::from_millis(round_trip_ms)));
        run_with_distant_peers(&mut cluster, 15, |host, peer| host == slow || peer == slow);
        assert_ne!(leader(&cluster), slow, "{round_trip_ms} ms");

        // A restarted node has no measurements.
        let before = terms(&cluster);
        cluster.nodes[slow].distant_peers.clear();
        run_with_distant_peers(&mut cluster, 8, |_, peer| peer == slow);
        assert_eq!(terms(&cluster), before, "{round_trip_ms} ms");

        cluster.latency = None;
        cluster.run_for(15);
        assert_eq!(leader(&cluster), slow, "{round_trip_ms} ms");
    }
}

#[test]
fn a_leader_stays_if_its_heartbeats_are_fast_or_no_node_is_closer() {
    let mut cluster = balanced_cluster();
    let (first, before) = (leader(&cluster), terms(&cluster));
    // The leader's connections are saturated, which does not delay heartbeats.
    run_with_distant_peers(&mut cluster, 8, |host, peer| host == first || peer == first);
    assert_eq!(terms(&cluster), before);

    // All nodes are distant, and the leader detects that two seconds before its peers.
    cluster.latency = Some((member(first), Duration::from_millis(600)));
    run_with_distant_peers(&mut cluster, 2, |host, _| host == first);
    run_with_distant_peers(&mut cluster, 8, |_, _| true);
    assert_eq!(terms(&cluster), before);

    // Only a follower is distant.
    cluster.latency = None;
    let slow = (first + 1) % 3;
    run_with_distant_peers(&mut cluster, 15, |host, peer| host == slow || peer == slow);
    assert_eq!(terms(&cluster), before);
}

#[test]
fn leadership_does_not_alternate_with_a_leaving_voter() {
    let mut cluster = balanced_cluster();
    let leaving = (leader(&cluster) + 1) % 3;
    let remaining = Vec::from_iter((0..3).filter(|host| *host != leaving).map(member));
    for (host, node) in cluster.nodes.iter_mut().enumerate() {
        let mut voters = remaining.clone();
        // The remaining voters report the lower reach of a catch-up, and wait for a receiver that only they know.
        if host != leaving {
            node.avoid_leadership();
            voters.push(member(3));
        }
        node.set_members(GROUP, voters, Vec::new());
    }
    cluster.stopped = Some(member(3));
    let before = terms(&cluster);
    cluster.run_for(10);
    assert_eq!(terms(&cluster), before);
}

#[test]
fn leader_balancing_waits_while_a_transfer_would_time_out() {
    let mut cluster = balanced_cluster();
    let first = leader(&cluster);
    let preferred = (first + 1) % 3;
    for step in 0..1200 {
        // An abrupt rise would cause an election.
        cluster.latency = Some((member(first), Duration::from_millis(4 * step.min(400))));
        if step == 600 {
            cluster.nodes.iter_mut().for_each(|node| node.set_preferred_leader(GROUP, member(preferred)));
        }
        assert!(cluster.nodes[first].propose(GROUP, vec![0; 100].into()).is_ok(), "step {step}");
        cluster.now += Duration::from_millis(10);
        (0..3).for_each(|host| cluster.step(host));
    }
    cluster.latency = None;
    cluster.run_for(9);
    assert_eq!(leader(&cluster), preferred);
}
