//! A restore does not damage a running cluster, and a backup does not replace a better one.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use amq_protocol::protocol::{BasicProperties, basic};
use amq_protocol::types::{AMQPValue, FieldTable};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{consume, exchange_declare, queue_bind, queue_declare, table, text};
use warrenmq_tests::mqtt::{self, Connect, Publish};
use warrenmq_tests::{Node, Wire, With as _, eventually};

use crate::{assert_holds, backup, body, command, declare, fails, fill, publish_all, restore, succeeds, verified};

/// A node whose queues have three messages each, and its backup.
fn backed_up(queues: &[&str]) -> (Node, PathBuf) {
    let node = Node::start();
    for queue in queues {
        declare(&node, queue, FieldTable::default());
        fill(&node, queue, 0..3, 0);
    }
    let path = node.directory().join("all.wmqbackup");
    succeeds(backup(&node, &path, &[]));
    (node, path)
}

#[test]
fn replace_removes_nothing_if_a_queue_limit_prevents_a_declaration() {
    let (node, path) = backed_up(&["a", "b", "c", "d"]);
    fill(&node, "a", 3..5, 0);
    node.ctl_ok(&["delete_queue", "d"]);
    node.ctl_ok(&["set_vhost_limits", r#"{"max-queues": 2}"#]);
    let mut worker = Wire::open(&node);
    worker.call(consume("b", "worker"));
    for dry_run in [&["--dry-run"][..], &[]] {
        let error = fails(restore(&node, &path, &[&["--if-exists", "replace"], dry_run].concat()));
        assert!(error.contains("max-queues limit is 2"), "{error}");
    }
    assert_holds(&node, "a", 0..5, 0);
    // Neither a purged nor a recreated queue adds to the count.
    succeeds(restore(&node, &path, &["--queue", "b", "--queue", "c", "--if-exists", "replace"]));

    succeeds(backup(&node, &path, &[]));
    let empty = Node::start();
    succeeds(restore(&empty, &path, &[]));
    assert_holds(&empty, "c", 0..3, 0);
    assert_eq!(empty.ctl_ok(&["list_vhost_limits"]), node.ctl_ok(&["list_vhost_limits"]));
}

#[test]
fn replace_keeps_newer_bindings_and_their_auto_delete_exchanges() {
    let (node, path) = backed_up(&["idle", "consumed"]);
    let mut client = Wire::open(&node);
    for queue in ["idle", "consumed"] {
        client.call(exchange_declare(queue, "fanout").with(|m| (m.durable, m.auto_delete) = (true, true)));
        client.call(queue_bind(queue, queue, ""));
    }
    client.call(consume("consumed", "worker"));
    succeeds(restore(&node, &path, &["--if-exists", "replace"]));
    for queue in ["idle", "consumed"] {
        publish_all(&node, queue, "", [(BasicProperties::default(), body(3, 0))]);
        assert_holds(&node, queue, 0..4, 0);
    }
}

#[test]
fn replace_declares_a_quorum_queue_with_consumers_again() {
    let (node, path) = backed_up(&[]);
    declare(&node, "q", table([("x-queue-type", text("quorum"))]));
    fill(&node, "q", 0..3, 0);
    succeeds(backup(&node, &path, &[]));
    let mut worker = Wire::open(&node);
    worker.call(consume("q", "worker"));
    succeeds(restore(&node, &path, &["--queue", "q", "--if-exists", "replace"]));
    assert_eq!(node.ctl_ok(&["list_queues", "-s", "type"]), "quorum\n");
    assert_holds(&node, "q", 0..3, 0);
}

#[test]
fn skip_leaves_an_empty_queue_with_a_consumer_alone() {
    let (node, path) = backed_up(&["q"]);
    assert_holds(&node, "q", 0..3, 0);
    let mut worker = Wire::open(&node);
    worker.call(consume("q", "worker"));
    assert!(succeeds(restore(&node, &path, &["--if-exists", "skip"])).contains("skipping queue 'q'"));
    fill(&node, "q", 7..8, 0);
    let next: warrenmq_tests::wire::Message<basic::Deliver> = worker.delivery();
    assert_eq!(next.body, body(7, 0));
}

#[test]
fn simultaneous_restores_on_all_nodes_add_each_message_once() {
    let ((_source, path), cluster) = (backed_up(&["q"]), Cluster::start());
    cluster.is_whole();
    let start = |node: &Node| command("restore", &node.data_dir(), &path, &["--quiet"]).stderr(Stdio::null()).spawn();
    let commands = cluster.nodes().map(|node| start(node).expect("it runs"));
    let results = commands.map(|mut command| command.wait().expect("it exits").success());
    assert_eq!(results.iter().filter(|is_success| **is_success).count(), 1, "{results:?}");
    assert_holds(cluster.node(0), "q", 0..3, 0);
}

#[test]
fn links_to_other_brokers_are_named_and_can_be_left_out() {
    let ((source, path), target) = (backed_up(&[]), Node::start());
    for (name, uri) in [("remote", "amqp://127.0.0.1:1"), ("local", "amqp://")] {
        let value = format!(r#"{{"src-uri": "{uri}", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"}}"#);
        source.ctl_ok(&["set_parameter", "shovel", name, &value]);
    }
    succeeds(backup(&source, &path, &[]));
    let warnings = succeeds(restore(&target, &path, &["--dry-run"]));
    assert!(warnings.contains("shovel (name 'remote'") && !warnings.contains("shovel (name 'local'"), "{warnings}");
    succeeds(restore(&target, &path, &["--no-links"]));
    assert!(!target.ctl_ok(&["list_parameters"]).contains("shovel"));
}

#[test]
fn stopped_links_take_no_messages_until_they_are_restarted() {
    let (partner, (mut source, path), mut target) = (Node::start(), backed_up(&[]), Node::start());
    let uri = format!("amqp://guest:guest@{}", partner.addr());
    let shovel = format!(r#"{{"src-uri": "{uri}", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "a"}}"#);
    source.ctl_ok(&["set_parameter", "shovel", "s", &shovel]);
    source.ctl_ok(&["set_parameter", "federation-upstream", "u", &format!(r#"{{"uri": "{uri}"}}"#)]);
    source.ctl_ok(&["set_policy", "p", "^amq.fanout$", r#"{"federation-upstream": "u"}"#]);
    let both = |node: &Node, state: &str| {
        ["shovel_status", "federation_status"].iter().all(|command| node.ctl_ok(&[command]).contains(state))
    };
    eventually("the links run", || both(&source, "running"));
    succeeds(backup(&source, &path, &[]));
    source.kill();
    fill(&partner, "a", 0..3, 0);

    assert!(!succeeds(restore(&target, &path, &["--stop-links"])).contains("warning"));
    target.restart();
    eventually("the links are stopped", || both(&target, "stopped by its"));
    assert_eq!(Wire::open(&partner).ready("a"), 3);
    let links: serde_json::Value =
        serde_json::from_str(&target.ctl_ok(&["federation_status", "--formatter", "json"])).expect("JSON");
    target.ctl_ok(&["restart_federation_link", links[0]["id"].as_str().expect("an ID")]);
    target.ctl_ok(&["restart_shovel", "s"]);
    eventually("the links run", || both(&target, "running"));
    Wire::open(&target).has_ready("a", 3);
}

/// Checks a node that was restored from the backup of the next test.
fn assert_has_exact_definitions(target: &Node) {
    let headers = table([("tenant", AMQPValue::ByteArray(vec![0x9F, 0].into()))]);
    publish_all(target, "amq.headers", "", [(BasicProperties::default().with_headers(headers), body(0, 0))]);
    assert_holds(target, "tenant", 0..1, 0);
    let mut worker = Connect::persistent("worker").to(target);
    Connect::clean("p").to(target).publish(&Publish::new("jobs", "job", 1));
    assert_eq!((worker.session_present, worker.receive().text()), (true, "jobs job".to_owned()));
    let queues = target.ctl_ok(&["list_queues", "name"]);
    assert!(!queues.contains("transient") && !queues.contains("debug"), "{queues}");
}

#[test]
fn binary_arguments_and_shared_subscriptions_return_and_transient_queues_do_not() {
    let (source, target) = (mqtt::start(""), mqtt::start(""));
    let mut client = Wire::open(&source);
    declare(&source, "tenant", FieldTable::default());
    let arguments = table([("tenant", AMQPValue::ByteArray(vec![0x9F, 0].into()))]);
    client.call(queue_bind("tenant", "amq.headers", "").with(|m| m.arguments = arguments));
    client.call(queue_declare("transient").with(|m| m.auto_delete = true));
    client.call(queue_bind("transient", "amq.topic", "#"));
    Connect::persistent("worker").to(&source).subscribed("$share/workers/jobs", 1).disconnect();
    let _visitor = Connect::clean("visitor").to(&source).subscribed("$share/debug/jobs", 1);
    let path = source.directory().join("exact.wmqbackup");
    succeeds(backup(&source, &path, &[]));
    succeeds(restore(&target, &path, &[]));
    assert_has_exact_definitions(&target);
}

#[test]
fn the_first_backup_format_with_encoded_arguments_and_sessions_is_restored() {
    let target = mqtt::start("");
    succeeds(restore(&target, &Path::new(env!("CARGO_MANIFEST_DIR")).join("data/exact.wmqbackup"), &[]));
    assert_has_exact_definitions(&target);
}

#[test]
fn the_backup_of_an_empty_node_does_not_replace_a_file() {
    let ((_source, path), empty) = (backed_up(&["q"]), Node::start());
    assert!(fails(backup(&empty, &path, &[])).contains("another cluster"));
    assert_eq!(verified(&path)["messages"], 3);
    succeeds(backup(&empty, &path, &["--replace"]));
}

#[test]
fn a_stream_that_is_deleted_during_a_backup_is_included() {
    let (node, path) = backed_up(&["q"]);
    declare(&node, "stream", table([("x-queue-type", text("stream"))]));
    fill(&node, "stream", 0..5, 0);
    fill(&node, "q", 3..50, 100_000);
    let mut backup = command("backup", &node.data_dir(), Path::new("-"), &["--quiet"]);
    let mut backup = backup.stdout(Stdio::piped()).spawn().expect("it runs");
    let (mut pipe, mut bytes) = (backup.stdout.take().expect("a pipe"), vec![0; 100_000]);
    pipe.read_exact(&mut bytes).expect("the backup has started");
    node.ctl_ok(&["delete_queue", "stream"]);
    pipe.read_to_end(&mut bytes).expect("readable");
    assert!(backup.wait().expect("it exits").success());
    std::fs::write(&path, bytes).expect("written");
    assert_eq!(verified(&path)["messages"], 55);
}
