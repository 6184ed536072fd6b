//! The definitions that a restore adds do not act on live queues.

use std::path::{Path, PathBuf};

use amq_protocol::protocol::BasicProperties;
use amq_protocol::types::{AMQPValue, FieldTable};
use serde_json::{Value, json};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{
    consume, exchange_bind, exchange_declare, exchange_unbind, queue_bind, queue_delete, queue_purge, queue_unbind,
    table, text,
};
use warrenmq_tests::{Node, Wire, With as _, eventually};

use crate::failures::{interrupt_restore, recover, through_proxy};
use crate::safeguards::{back_up, start};
use crate::{assert_holds, body, declare, fails, fill, publish_all, restore, succeeds};

const APPEND: [&str; 2] = ["--if-exists", "append"];

/// Creates the shovel `move` between local ends, unless `ends` has other URIs.
fn set_shovel(node: &Node, mut ends: Value) {
    for key in ["src-uri", "dest-uri"] {
        ends.as_object_mut().expect("an object").entry(key).or_insert("amqp://".into());
    }
    node.ctl_ok(&["set_parameter", "shovel", "move", &ends.to_string()]);
}

fn has_stopped_link(node: &Node) -> bool {
    let parameters = node.ctl_ok(&["list_parameters"]);
    assert!(parameters.contains("amqp://"), "{parameters}");
    parameters.contains("stopped")
}

/// A backup in which the paused queue `q` has 300 large messages and a shovel.
fn backup_with_shovel(node: &Node) -> PathBuf {
    declare(node, "q", FieldTable::default());
    node.ctl_ok(&["pause_queue", "q"]);
    fill(node, "q", 0..300, 20_000);
    set_shovel(node, json!({"src-queue": "q", "dest-exchange": "amq.fanout"}));
    back_up(node)
}

#[test]
fn a_removed_link_returns_stopped() {
    let node = Node::start();
    declare(&node, "q", FieldTable::default());
    set_shovel(&node, json!({"src-queue": "q", "dest-exchange": "amq.fanout"}));
    node.ctl_ok(&["set_parameter", "federation-upstream", "up", r#"{"uri": "amqp://"}"#]);
    node.ctl_ok(&["set_policy", "federate", "^other$", r#"{"federation-upstream": "up"}"#]);
    let path = back_up(&node);
    for mode in ["fail", "skip", "append", "replace"] {
        node.ctl_ok(&["clear_parameter", "shovel", "move"]);
        node.ctl_ok(&["clear_parameter", "federation-upstream", "up"]);
        eventually("the shovel has ended", || node.ctl_ok(&["list_queues", "-s", "consumers"]) == "0\n");
        let notes = succeeds(restore(&node, &path, &["--if-exists", mode]));
        assert_eq!(notes.matches("is restored stopped").count(), 2, "{mode}: {notes}");
        assert_eq!(node.ctl_ok(&["list_parameters"]).matches("stopped").count(), 2, "{mode}");
    }
    fill(&node, "q", 0..3, 0);
    node.ctl_ok(&["restart_shovel", "move"]);
    eventually("the operator has started it", || Wire::open(&node).ready("q") == 0);
}

#[test]
fn a_shovel_of_another_cluster_starts_unless_it_can_remove_live_messages() {
    let (source, target) = (Node::start(), start(table([("x-max-length", AMQPValue::LongInt(3))])));
    declare(&source, "q", FieldTable::default());
    declare(&source, "plain", FieldTable::default());
    declare(&target, "plain", FieldTable::default());
    fill(&target, "plain", 0..1, 0);
    let own_address = format!("amqp://{}", target.addr());
    let with_hostname = format!("{own_address}/other?hostname=vhost:/");
    // The shovels with a host connect to the target while they run on the source.
    target.ctl_ok(&["pause_queue", "q"]);
    for (ends, is_stopped) in [
        (json!({"src-queue": "q", "dest-queue": "sent"}), true),
        (json!({"src-queue": "new", "dest-queue": "q"}), true),
        (json!({"src-queue": "new", "dest-exchange": "amq.fanout"}), true),
        (json!({"src-queue": "new", "dest-queue": "plain"}), false),
        (json!({"src-uri": own_address, "src-queue": "q", "dest-queue": "sent"}), true),
        (
            json!({"src-protocol": "amqp10", "src-uri": own_address, "src-address": "/queues/%71", "dest-queue": "sent"}),
            true,
        ),
        (
            json!({"src-protocol": "amqp10", "src-uri": with_hostname, "src-address": "/queues/q", "dest-queue": "sent"}),
            true,
        ),
    ] {
        set_shovel(&source, ends.clone());
        succeeds(restore(&target, &back_up(&source), &APPEND));
        assert_eq!(has_stopped_link(&target), is_stopped, "{ends}");
        target.ctl_ok(&["clear_parameter", "shovel", "move"]);
    }
}

#[test]
fn a_repeated_restore_decides_about_shovels_as_the_first_one() {
    let source = Node::start();
    let path = backup_with_shovel(&source);
    let is_stopped_after_repeat = |target: &Node, path: &Path, options: &[&str]| {
        interrupt_restore(target, path, options);
        succeeds(restore(target, path, options));
        has_stopped_link(target)
    };
    assert!(!is_stopped_after_repeat(&Node::start(), &path, &[]));
    for mode in ["append", "replace"] {
        source.ctl_ok(&["clear_parameter", "shovel", "move"]);
        assert!(is_stopped_after_repeat(&source, &path, &["--if-exists", mode]), "{mode}");
    }
}

#[test]
fn a_restore_names_a_queue_whose_dead_letters_waited_for_a_removed_exchange() {
    let (source, target) = (Node::start(), Node::start());
    let policy = r#"{"dead-letter-exchange": "amq.fanout", "dead-letter-strategy": "at-least-once", "overflow": "reject-publish"}"#;
    let set_route = |node: &Node| node.ctl_ok(&["set_policy", "route", "^q$", policy]);
    set_route(&source);
    declare(&source, "q", table([("x-queue-type", text("quorum")), ("x-message-ttl", AMQPValue::LongInt(1))]));
    fill(&source, "q", 0..3, 1000);
    eventually("the messages expire", || source.ctl_ok(&["list_queues", "-s", "messages_dlx"]).trim() == "3");
    source.ctl_ok(&["clear_policy", "route"]);
    let path = back_up(&source);
    let notes = succeeds(restore(&target, &path, &["--dry-run"]));
    assert!(notes.contains("queue 'q' in vhost '/' no longer has a dead letter exchange"), "{notes}");

    set_route(&target);
    declare(&target, "dead", FieldTable::default());
    Wire::open(&target).call(queue_bind("dead", "amq.fanout", ""));
    let notes = succeeds(restore(&target, &path, &[]));
    assert!(!notes.contains("no longer has"), "{notes}");
    Wire::open(&target).has_ready("dead", 3);
}

#[test]
fn removed_policies_and_limits_do_not_return_to_an_empty_queue() {
    let node = start(FieldTable::default());
    node.ctl_ok(&["set_policy", "short", "^q$", r#"{"max-length": 3}"#]);
    node.ctl_ok(&["set_vhost_limits", r#"{"max-queues": 1}"#]);
    let path = back_up(&node);
    node.ctl_ok(&["clear_policy", "short"]);
    node.ctl_ok(&["clear_vhost_limits"]);
    Wire::open(&node).call(queue_purge("q"));
    let error = fails(restore(&node, &path, &APPEND));
    assert!(error.contains("policy 'short'") && error.contains("the limits of vhost '/'"), "{error}");
    fill(&node, "q", 3..9, 1000);
    assert_holds(&node, "q", 0..9, 1000);
    let notes = succeeds(restore(&node, &path, &["--if-exists", "replace"]));
    assert!(notes.contains("a restored policy gives the existing queue 'q'"), "{notes}");
    assert!(node.ctl_ok(&["list_vhost_limits"]).contains("max-queues"));
}

#[test]
fn a_removed_binding_does_not_divert_live_messages_to_a_queue_that_drops_them() {
    let node = Node::start();
    let mut client = Wire::open(&node);
    let alternate = table([("alternate-exchange", text("amq.fanout"))]);
    client.call(exchange_declare("in", "direct").with(|m| (m.durable, m.arguments) = (true, alternate)));
    for (queue, exchange) in [("q", "amq.fanout"), ("plain", "in")] {
        declare(&node, queue, FieldTable::default());
        client.call(queue_bind(queue, exchange, queue));
    }
    let without_route = ("x-dead-letter-exchange", text("amq.direct"));
    declare(&node, "retired", table([("x-max-length", AMQPValue::LongInt(1)), without_route]));
    client.call(queue_bind("retired", "in", "retired"));
    let path = back_up(&node);
    for queue in ["retired", "plain"] {
        client.call(queue_delete(queue));
    }
    assert!(succeeds(restore(&node, &path, &["--if-exists", "skip"])).contains("would divert live messages"));
    let publish = |key| publish_all(&node, "in", key, (0..3).map(|it| (BasicProperties::default(), body(it, 0))));
    for (key, queue) in [("retired", "q"), ("plain", "plain")] {
        publish(key);
        assert_holds(&node, queue, 0..3, 0);
    }
    succeeds(restore(&node, &path, &["--queue", "retired"]));
    publish("retired");
    assert_holds(&node, "retired", [2], 0);
}

#[test]
fn a_removed_full_queue_does_not_reject_the_publishes_of_a_live_one() {
    let node = start(FieldTable::default());
    declare(&node, "full", table([("x-max-length", AMQPValue::LongInt(1)), ("x-overflow", text("reject-publish"))]));
    fill(&node, "full", 0..1, 0);
    let mut client = Wire::open(&node);
    for queue in ["q", "full"] {
        client.call(queue_bind(queue, "amq.fanout", ""));
    }
    let path = back_up(&node);
    client.call(queue_delete("full"));
    let notes = succeeds(restore(&node, &path, &["--if-exists", "skip"]));
    publish_all(&node, "amq.fanout", "", (3..6).map(|it| (BasicProperties::default(), body(it, 1000))));
    assert!(notes.contains("reject live publishes"), "{notes}");
}

#[test]
fn a_full_queue_behind_an_exchange_does_not_reject_live_publishes() {
    let node = start(FieldTable::default());
    declare(&node, "full", table([("x-max-length", AMQPValue::LongInt(1)), ("x-overflow", text("reject-publish"))]));
    fill(&node, "full", 0..1, 0);
    let mut client = Wire::open(&node);
    client.call(queue_bind("q", "amq.fanout", ""));
    client.call(queue_bind("full", "amq.direct", ""));
    client.call(exchange_bind("amq.direct", "amq.fanout", ""));
    let path = back_up(&node);
    let assert_omitted = || {
        let notes = succeeds(restore(&node, &path, &["--if-exists", "skip"]));
        assert!(notes.contains("reject live publishes"), "{notes}");
        publish_all(&node, "amq.fanout", "", [(BasicProperties::default(), Vec::new())]);
    };
    client.call(exchange_unbind("amq.direct", "amq.fanout", ""));
    assert_omitted();
    client.call(exchange_bind("amq.direct", "amq.fanout", ""));
    client.call(queue_delete("full"));
    assert_omitted();
}

#[test]
fn a_removed_binding_does_not_push_messages_out_of_a_live_queue() {
    let node = start(table([("x-max-length", AMQPValue::LongInt(3))]));
    let mut client = Wire::open(&node);
    client.call(queue_bind("q", "amq.fanout", ""));
    let path = back_up(&node);
    client.call(queue_unbind("q", "amq.fanout", ""));
    let notes = succeeds(restore(&node, &path, &["--if-exists", "skip"]));
    publish_all(&node, "amq.fanout", "", [(BasicProperties::default(), Vec::new())]);
    assert_holds(&node, "q", 0..3, 1000);
    assert!(notes.contains("could push live messages out"), "{notes}");
}

#[test]
fn a_removed_shovel_of_a_vhost_without_queues_returns_stopped() {
    let node = start(FieldTable::default());
    node.ctl_ok(&["add_vhost", "links"]);
    let ends = json!({"src-uri": "amqp://", "src-exchange": "amq.direct", "src-exchange-key": "k", "dest-uri": "amqp://", "dest-exchange": "amq.fanout"});
    node.ctl_ok(&["set_parameter", "-p", "links", "shovel", "move", &ends.to_string()]);
    let path = back_up(&node);
    node.ctl_ok(&["clear_parameter", "-p", "links", "shovel", "move"]);
    succeeds(restore(&node, &path, &["--if-exists", "skip"]));
    assert!(node.ctl_ok(&["list_parameters", "-p", "links"]).contains("stopped"));
}

#[test]
fn a_repeated_restore_omits_the_policy_that_the_first_one_has_omitted() {
    let node = Node::start();
    for queue in ["q", "large"] {
        declare(&node, queue, FieldTable::default());
    }
    fill(&node, "large", 0..300, 20_000);
    node.ctl_ok(&["set_policy", "short", "^q$", r#"{"max-length": 3}"#]);
    let path = back_up(&node);
    node.ctl_ok(&["clear_policy", "short"]);
    Wire::open(&node).call(queue_delete("large"));
    interrupt_restore(&node, &path, &["--if-exists", "skip"]);
    succeeds(restore(&node, &path, &["--if-exists", "skip"]));
    assert!(!node.ctl_ok(&["list_policies"]).contains("short"));
}

#[test]
fn every_node_recognizes_a_backup_from_before_a_recovery() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    declare(cluster.node(0), "q", FieldTable::default());
    cluster.node(0).ctl_ok(&["set_policy", "ttl", "^q$", r#"{"message-ttl": 3600000}"#]);
    let path = back_up(cluster.node(0));
    cluster.node(0).ctl_ok(&["clear_policy", "ttl"]);
    (1..3).for_each(|number| cluster.lose_disk(number));
    recover(&cluster, 0);
    cluster.start_one(1);
    fill(cluster.node(0), "q", 0..1, 0);
    assert!(fails(restore(cluster.node(1), &path, &APPEND)).contains("policy 'ttl'"));
    assert!(!cluster.node(1).ctl_ok(&["list_policies"]).contains("ttl"));
}

#[test]
fn a_queue_ttl_does_not_run_during_a_restore() {
    let (source, target) = (Node::start(), Node::start());
    // A redeclaration does not count as a use of a quorum queue that has its TTL from a policy.
    declare(&source, "q", table([("x-queue-type", text("quorum"))]));
    fill(&source, "q", 0..300, 20_000);
    let mut worker = Wire::open(&source);
    source.ctl_ok(&["pause_queue", "q"]);
    worker.call(consume("q", "worker"));
    source.ctl_ok(&["set_policy", "expiry", "^q$", r#"{"expires": 3000}"#]);
    let mut consumer = Wire::open(&target);
    succeeds(through_proxy(&target, &back_up(&source), &[], |_| {
        declare(&target, "clock", table([("x-expires", AMQPValue::LongInt(3500))]));
        eventually("a longer TTL has passed", || !target.ctl_ok(&["list_queues", "name"]).contains("clock"));
    }));
    assert_eq!(consumer.ready("q"), 300);
}

#[test]
fn a_void_argument_does_not_hide_the_ttl_and_the_dead_letter_route_of_a_queue() {
    let (source, target) = (Node::start(), start(table([("x-max-length", AMQPValue::LongInt(3))])));
    let (exchange, key) = (("x-dead-letter-exchange", text("")), ("x-dead-letter-routing-key", text("q")));
    let ttl = ("x-message-ttl", AMQPValue::LongInt(3_600_000));
    declare(&source, "retry", table([exchange, key, ttl, ("owner", AMQPValue::Void)]));
    fill(&source, "retry", 0..3, 0);
    assert!(fails(restore(&target, &back_up(&source), &[])).contains("could push those of queue 'q' out"));
}

#[test]
fn a_refusal_recommends_only_modes_that_resolve_it() {
    let (source, target) = (Node::start(), Node::start());
    for node in [&source, &target] {
        declare(node, "events", table([("x-queue-type", text("stream"))]));
        fill(node, "events", 0..1, 0);
    }
    let error = fails(restore(&target, &back_up(&source), &APPEND));
    assert!(error.contains("Use --if-exists replace or skip or merge, or"), "{error}");
}
