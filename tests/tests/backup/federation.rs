//! A restore must not lose the backlog of a federation link or a shovel, or change the cluster name in an upstream queue's name unnoticed.

use amq_protocol::types::FieldTable;
use warrenmq_tests::methods::{exchange_declare, queue_bind};
use warrenmq_tests::{Node, Wire, With as _, eventually};

use crate::failures::interrupt_after_definitions;
use crate::replacement::begin_replacement_after;
use crate::safeguards::{back_up, start};
use crate::{restore, succeeds};

fn add_upstream(node: &Node) {
    node.ctl_ok(&["set_parameter", "federation-upstream", "u", r#"{"uri": "amqp://"}"#]);
}

#[test]
fn a_federated_cluster_keeps_its_name() {
    let (source, target) = (Node::start(), start(FieldTable::default()));
    source.ctl_ok(&["set_cluster_name", "staging"]);
    let path = back_up(&source);
    let is_renamed_by = |mode| {
        succeeds(restore(&target, &path, &["--if-exists", mode]));
        target.ctl_ok(&["list_global_parameters"]).contains("staging")
    };
    add_upstream(&target);
    assert!(!is_renamed_by("skip") && !is_renamed_by("replace"));
    target.ctl_ok(&["clear_parameter", "federation-upstream", "u"]);
    assert!(is_renamed_by("replace"));
}

#[test]
fn upstreams_under_another_cluster_name_are_reported() {
    let (source, target) = (Node::start_with("cluster_name = lost\n"), Node::start());
    add_upstream(&source);
    let path = back_up(&source);
    let warns = |options: &[&str]| succeeds(restore(&target, &path, options)).contains("set_cluster_name 'lost'");
    assert!(warns(&["--dry-run"]) && !warns(&["--dry-run", "--stop-links"]));
    target.ctl_ok(&["set_cluster_name", "lost"]);
    assert!(!warns(&[]));
}

#[test]
fn the_upstream_queue_of_an_auto_delete_exchange_stays_during_a_replacement() {
    let node = Node::start();
    let mut client = Wire::open(&node);
    // Returns the link's row when the link is consuming.
    let upstream_queue = || {
        let is_consumed = |row: &&str| row.starts_with("federation: ") && row.ends_with("\t1");
        let mut found = None;
        eventually("the link runs", || {
            let rows = node.ctl_ok(&["list_queues", "-s", "name", "paused", "consumers"]);
            found = rows.lines().find(is_consumed).map(str::to_owned);
            found.is_some()
        });
        found.expect("a row")
    };
    let (_, _worker, child) = begin_replacement_after(&node, false, || {
        client.call(exchange_declare("feed", "fanout").with(|m| m.auto_delete = true));
        client.call(queue_bind("q0", "feed", ""));
        node.ctl_ok(&["set_parameter", "federation-upstream", "u", r#"{"uri": "amqp://", "exchange": "amq.topic"}"#]);
        node.ctl_ok(&["set_policy", "federated", "^feed$", r#"{"federation-upstream": "u"}"#]);
        node.ctl_ok(&["pause_queue", upstream_queue().split('\t').next().expect("a name")]);
    });
    succeeds(child.wait_with_output().expect("it exits"));
    assert!(upstream_queue().ends_with("\ttrue\t1"), "the link has declared a new queue");
}

#[test]
fn no_link_of_an_existing_upstream_starts_while_definitions_are_restored() {
    let (source, target) = (Node::start(), Node::start());
    Wire::open(&source).call(exchange_declare("feed", "fanout").with(|m| m.durable = true));
    source.ctl_ok(&["set_policy", "federated", "^feed$", r#"{"federation-upstream": "u"}"#]);
    target.ctl_ok(&["set_parameter", "federation-upstream", "u", r#"{"uri": "amqp://", "exchange": "amq.topic"}"#]);
    let has_link = || target.ctl_ok(&["federation_status"]).contains("feed");
    // A restore without messages stays in the phase of the definitions until it ends.
    interrupt_after_definitions(&target, &back_up(&source), || {
        // The pass that lists this shovel would also start the link.
        let shovel =
            r#"{"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b", "stopped": true}"#;
        target.ctl_ok(&["set_parameter", "shovel", "marker", shovel]);
        eventually("the shovel is listed", || target.ctl_ok(&["shovel_status"]).contains("marker"));
        assert!(!has_link());
    });
    eventually("the link starts", has_link);
}

#[test]
fn a_shovel_keeps_its_backlog_while_definitions_are_restored() {
    let (source, target) = (Node::start(), start(FieldTable::default()));
    interrupt_after_definitions(&target, &back_up(&source), || {
        let shovel =
            r#"{"src-uri": "amqp://", "src-queue": "q", "dest-uri": "amqp://", "dest-exchange": "amq.fanout"}"#;
        target.ctl_ok(&["set_parameter", "shovel", "forward", shovel]);
        eventually("the shovel waits", || target.log().contains("shovel waits for the definitions of a restore"));
        assert_eq!(Wire::open(&target).ready("q"), 3);
    });
    eventually("the shovel continues", || Wire::open(&target).ready("q") == 0);
}
