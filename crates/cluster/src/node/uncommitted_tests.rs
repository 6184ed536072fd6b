//! The limit on a leader's uncommitted bytes.

use super::closing_tests::{Cluster, GROUP, member};
use super::*;

const LIMIT: usize = 1000;

/// Three voters, of which node 0 leads.
fn start() -> Cluster {
    let config = Config { uncommitted_bytes: LIMIT as u64, append_bytes: 100, ..Config::default() };
    let mut cluster = Cluster::with_config(3, &config);
    cluster.resize(3);
    cluster
}

fn propose(cluster: &mut Cluster, bytes: usize) -> Result<Proposed, ProposeError> {
    cluster.nodes[0].propose(GROUP, vec![1; bytes].into())
}

#[test]
fn a_proposal_above_the_limit_waits_until_the_earlier_ones_are_committed() {
    let mut cluster = start();
    propose(&mut cluster, LIMIT - 1).unwrap();
    propose(&mut cluster, 1).unwrap();
    assert_eq!(propose(&mut cluster, 1), Err(ProposeError::Busy));
    cluster.run();
    propose(&mut cluster, 2 * LIMIT).unwrap();
    assert_eq!(propose(&mut cluster, 1), Err(ProposeError::Busy));
}

#[test]
fn an_entry_above_the_limit_is_accepted_after_a_configuration_change() {
    let mut cluster = start();
    cluster.resize(2);
    let proposed = propose(&mut cluster, 2 * LIMIT).unwrap();
    cluster.run();
    assert_eq!(cluster.nodes[1].view(GROUP).unwrap().applied, proposed.index);
}

#[test]
fn a_configuration_change_proceeds_while_the_limit_is_reached() {
    let mut cluster = start();
    // The entry stays uncommitted for a few ticks, in which the leader proposes the change.
    cluster.stopped = Some(member(2));
    cluster.latency = Some((member(1), Duration::from_millis(200)));
    cluster.nodes[0].set_members(GROUP, vec![member(0), member(1)], Vec::new());
    propose(&mut cluster, 2 * LIMIT).unwrap();
    cluster.run();
    assert_eq!(cluster.nodes[0].view(GROUP).unwrap().configuration.voters, [member(0), member(1)]);
}

#[test]
fn discarded_proposals_do_not_count_in_a_later_term() {
    let mut cluster = start();
    cluster.stopped = Some(member(0));
    // The followers elect a leader that lacks these entries. Its log stays shorter than they reach.
    (0..10).for_each(|_| _ = propose(&mut cluster, LIMIT / 10).unwrap());
    cluster.latency = Some((member(0), Duration::from_secs(3600)));
    cluster.run();
    cluster.stopped = None;
    cluster.run();
    cluster.latency = None;
    cluster.run_for(30);
    let view = cluster.nodes[0].view(GROUP).unwrap();
    assert!(view.leading && view.last < Index(10), "{view:?}");
    propose(&mut cluster, LIMIT).unwrap();
}
