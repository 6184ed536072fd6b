//! What can happen while `--if-exists replace` recreates queues.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use amq_protocol::protocol::{BasicProperties, basic, confirm};
use amq_protocol::types::{AMQPValue, FieldTable};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{
    consume, exchange_bind, exchange_declare, exchange_delete, exchange_unbind, publish, queue_bind, queue_declare,
    queue_delete, table, text,
};
use warrenmq_tests::{Node, Setup, Wire, With as _, eventually};

use crate::failures::through_proxy;
use crate::safeguards::{back_up, start};
use crate::{backup, body, command, declare, drain, fails, fill, publish_all, restore, succeeds};

/// Enough queues that a test can act between the first purge and the last. The test data has as many.
const QUEUES: usize = 40;
/// How often a test tries to act between the purges and the declarations.
const MAX_ATTEMPTS: usize = 10;
const REPLACE: [&str; 2] = ["--if-exists", "replace"];

fn spawn_replacement(node: &Node, path: &Path) -> Child {
    command("restore", &node.data_dir(), path, &REPLACE).stderr(Stdio::piped()).spawn().expect("it runs")
}

/// Starts to replace queues that have a consumer and a binding newer than the backup. Returns after the first one is recreated.
fn begin_replacement(node: &Node, auto_delete: bool) -> (PathBuf, Wire, Child) {
    begin_replacement_after(node, auto_delete, || {})
}

/// The same, with a step between the backup and the restore.
pub(crate) fn begin_replacement_after(node: &Node, auto_delete: bool, change: impl FnOnce()) -> (PathBuf, Wire, Child) {
    let (mut worker, names) = (Wire::open(node), Vec::from_iter((0..QUEUES).map(|number| format!("q{number}"))));
    for name in &names {
        worker.call(queue_declare(name).with(|m| (m.durable, m.auto_delete) = (true, auto_delete)));
        fill(node, name, 0..1, 0);
    }
    let path = back_up(node);
    change();
    for name in &names {
        worker.call(queue_bind(name, "amq.fanout", ""));
        worker.call(consume(name, name));
        worker.delivery();
    }
    let child = spawn_replacement(node, &path);
    worker.expect::<basic::Cancel>();
    (path, worker, child)
}

/// Starts a restore that purges many queues, and then declares the deleted queue `q`. Returns after the first purge.
fn begin_purges(node: &Node) -> (PathBuf, Child) {
    let mut client = Wire::open(node);
    for name in (0..QUEUES).map(|number| format!("q{number}")) {
        client.call(queue_declare(&name).with(|m| m.durable = true));
        client.call(queue_bind(&name, "amq.fanout", ""));
    }
    publish_all(node, "amq.fanout", "", [(BasicProperties::default(), Vec::new())]);
    let path = back_up(node);
    node.ctl_ok(&["delete_queue", "q"]);
    let mut child = spawn_replacement(node, &path);
    while client.ready("q0") > 0 && child.try_wait().expect("a status").is_none() {}
    (path, child)
}

/// Repeats a scenario until it returns `true`. It returns `false` if the restore has declared its queues before the test could act,
/// which happens on a busy machine.
#[track_caller]
fn until_ahead_of_restore(mut scenario: impl FnMut() -> bool) {
    assert!((0..MAX_ATTEMPTS).any(|_| scenario()), "the restore was always first");
}

#[track_caller]
fn assert_complete(node: &Node) {
    assert_eq!(node.ctl_ok(&["list_queues", "-s", "messages"]), "1\n".repeat(QUEUES));
    assert_eq!(node.ctl_ok(&["list_bindings"]).matches("amq.fanout").count(), QUEUES);
    assert!(!node.ctl_ok(&["problems"]).contains("restore was interrupted"));
}

/// The node was killed after it had deleted some queues. Each queue had bindings to `amq.fanout` and to an auto-delete exchange of its
/// own, which the backup lacks.
#[test]
fn the_first_format_of_pending_definitions_is_completed() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/data/interrupted-restore.tar.gz");
    assert!(
        Command::new("tar").args(["-xzf", archive, "-C"]).arg(directory.path()).status().expect("tar runs").success()
    );
    let node = Node::start_as(Setup::on(&directory.path().join("alone")));
    let newer = |command| node.ctl_ok(&[command]).matches("newer-").count();
    assert!(newer("list_exchanges") < QUEUES);
    eventually("the interruption is reported", || node.ctl_ok(&["problems"]).contains("while it changed definitions"));
    succeeds(restore(&node, &directory.path().join("all.wmqbackup"), &REPLACE));
    assert_complete(&node);
    assert_eq!(["list_exchanges", "list_bindings"].map(newer), [QUEUES; 2]);
}

#[test]
fn a_queue_that_is_deleted_meanwhile_does_not_stop_the_restore() {
    let node = Node::start();
    let (_, worker, child) = begin_replacement(&node, true);
    drop(worker);
    succeeds(child.wait_with_output().expect("it exits"));
    assert_complete(&node);
}

#[test]
fn bindings_that_are_created_meanwhile_stay() {
    let node = start(FieldTable::default());
    let (path, mut worker, mut client) = (back_up(&node), Wire::open(&node), Wire::open(&node));
    worker.call(consume("q", "worker"));
    let mut child = spawn_replacement(&node, &path);
    let mut count = 0;
    while child.try_wait().expect("a status").is_none() {
        client.call(queue_bind("q", "amq.direct", &count.to_string()));
        count += 1;
    }
    succeeds(child.wait_with_output().expect("it exits"));
    assert_eq!(node.ctl_ok(&["list_bindings"]).matches("amq.direct").count(), count);
}

/// `q` has a consumer, and is bound to an auto-delete exchange. A returned message fails the wait for its confirm.
#[test]
fn messages_are_routed_throughout_and_those_after_the_replacement_stay() {
    for is_changed in [false, true] {
        let node = start(FieldTable::default());
        let (path, mut worker, mut publisher) = (back_up(&node), Wire::open(&node), Wire::open(&node));
        if is_changed {
            node.ctl_ok(&["update_queue", "q", r#"{"x-queue-type": "quorum"}"#]);
        }
        publisher.call(exchange_declare("feed", "fanout").with(|m| m.auto_delete = true));
        publisher.call(queue_bind("q", "feed", ""));
        publisher.call(confirm::Select::default());
        node.ctl_ok(&["pause_queue", "q"]);
        worker.call(consume("q", "worker"));
        let mut child = spawn_replacement(&node, &path);
        // The backup has the numbers 0 to 2.
        let (mut next, mut first_after_cancellation, mut is_running) = (3, None, true);
        while is_running || first_after_cancellation.is_none() {
            is_running = child.try_wait().expect("a status").is_none();
            if first_after_cancellation.is_none() && (!is_running || worker.comes_within(Duration::from_millis(1))) {
                worker.expect::<basic::Cancel>();
                first_after_cancellation = Some(next);
            }
            let method = publish("feed", "").with(|m| m.mandatory = true);
            publisher.publish_with(method, BasicProperties::default(), body(next, 1000));
            publisher.all_confirmed(next as u64 - 2..=next as u64 - 2);
            next += 1;
        }
        succeeds(child.wait_with_output().expect("it exits"));
        node.ctl_ok(&["resume_queue", "q"]);
        let mut found = Vec::from_iter(drain(&node, "q").into_iter().map(|message| message.body));
        found.sort();
        let first_kept = next + 3 - found.len();
        assert!(Some(first_kept) <= first_after_cancellation, "{first_kept} and {first_after_cancellation:?}");
        assert!(found.into_iter().eq((0..3).chain(first_kept..next).map(|number| body(number, 1000))));
    }
}

#[test]
fn a_hashing_exchange_keeps_its_mapping() {
    let cluster = Cluster::start();
    cluster.is_whole();
    let (node, names) = (cluster.node(0), ["a", "b", "c"]);
    let mut client = Wire::open(node);
    client.call(exchange_declare("keys", "x-consistent-hash").with(|m| m.durable = true));
    for name in names {
        declare(node, name, FieldTable::default());
        client.call(queue_bind(name, "keys", "1"));
    }
    let path = back_up(node);
    let distribute = |node: &Node| {
        for key in 0..12 {
            publish_all(node, "keys", &key.to_string(), [(BasicProperties::default(), body(key, 0))]);
        }
        names.map(|name| Vec::from_iter(drain(node, name).into_iter().map(|message| message.body)))
    };
    let (before, mut worker) = (distribute(node), Wire::open(cluster.node(1)));
    fill(node, "a", 0..1, 0);
    worker.call(consume("a", "worker"));
    worker.delivery();
    succeeds(restore(node, &path, &REPLACE));
    worker.expect::<basic::Cancel>();
    assert_eq!(distribute(cluster.node(2)), before);
}

/// Only this position is the same on a node that has loaded a metadata snapshot and on one that has applied the log.
#[test]
fn a_queue_that_becomes_durable_stays_after_the_durable_queues_of_a_hash_ring() {
    let (node, names) = (Node::start(), ["a", "b", "c"]);
    for name in names {
        declare(&node, name, FieldTable::default());
    }
    let (path, mut client) = (back_up(&node), Wire::open(&node));
    client.call(queue_delete("a"));
    client.call(queue_declare("a"));
    client.call(exchange_declare("keys", "x-consistent-hash").with(|m| m.durable = true));
    for name in names {
        client.call(queue_bind(name, "keys", "1"));
    }
    let distribute = || {
        for key in 0..12 {
            publish_all(&node, "keys", &key.to_string(), [(BasicProperties::default(), body(key, 0))]);
        }
        names.map(|name| Vec::from_iter(drain(&node, name).into_iter().map(|message| message.body)))
    };
    let before = distribute();
    succeeds(restore(&node, &path, &REPLACE));
    client.call(queue_declare("a").with(|m| m.durable = true));
    assert_eq!(distribute(), before);
}

#[test]
fn a_crash_loses_no_route() {
    let mut node = Node::start();
    let mut client = Wire::open(&node);
    let (path, _worker, child) = begin_replacement_after(&node, false, || {
        client.call(exchange_declare("feed", "topic").with(|m| (m.durable, m.auto_delete) = (true, true)));
        client.call(queue_bind("q0", "feed", "#"));
    });
    node.kill();
    child.wait_with_output().expect("it exits");
    node.restart();
    assert!(node.ctl_ok(&["list_bindings", "source_name", "destination_name"]).contains("feed\tq0"));
    succeeds(restore(&node, &path, &REPLACE));
    assert_complete(&node);
}

#[test]
fn unrelated_routes_that_are_removed_meanwhile_stay_removed() {
    let node = Node::start();
    let mut client = Wire::open(&node);
    let (_, _worker, child) = begin_replacement_after(&node, false, || {
        client.call(exchange_declare("newer", "fanout").with(|m| m.auto_delete = true));
        client.call(exchange_bind("amq.match", "amq.topic", "#"));
    });
    client.call(exchange_unbind("amq.match", "amq.topic", "#"));
    client.call(exchange_delete("newer"));
    succeeds(child.wait_with_output().expect("it exits"));
    assert!(!node.ctl_ok(&["list_bindings"]).contains("amq.match"));
    assert!(!node.ctl_ok(&["list_exchanges"]).contains("newer"));
}

#[test]
fn a_paused_queue_stays_paused() {
    let node = start(FieldTable::default());
    let (path, mut worker) = (back_up(&node), Wire::open(&node));
    node.ctl_ok(&["pause_queue", "q"]);
    worker.call(consume("q", "worker"));
    succeeds(restore(&node, &path, &REPLACE));
    worker.expect::<basic::Cancel>();
    worker.call(consume("q", "again"));
    assert_eq!(node.ctl_ok(&["list_queues", "-s", "paused", "messages_ready"]), "true\t3\n");
}

#[test]
fn a_resumed_queue_is_not_paused_again() {
    let node = start(FieldTable::default());
    node.ctl_ok(&["pause_queue", "q"]);
    let path = back_up(&node);
    node.ctl_ok(&["resume_queue", "q"]);
    assert!(succeeds(restore(&node, &path, &REPLACE)).contains("paused only in the backup"));
    assert_eq!(node.ctl_ok(&["list_queues", "-s", "paused", "messages"]), "false\t3\n");
}

#[test]
fn the_default_queue_type_stays_while_a_newer_queue_needs_it() {
    let node = Node::start();
    let path = back_up(&node);
    node.ctl_ok(&["update_vhost_metadata", "/", "--default-queue-type", "quorum"]);
    declare(&node, "newer", FieldTable::default());
    succeeds(restore(&node, &path, &REPLACE));
    declare(&node, "newer", FieldTable::default());
    node.ctl_ok(&["delete_queue", "newer"]);
    succeeds(restore(&node, &path, &REPLACE));
    declare(&node, "newer", FieldTable::default());
    assert_eq!(node.ctl_ok(&["list_queues", "-s", "type"]), "classic\n");
}

#[test]
fn a_queue_that_a_client_declares_meanwhile_with_a_limit_is_reported() {
    declare_meanwhile("x-max-length", 1);
}

#[test]
fn a_queue_that_a_client_declares_meanwhile_with_a_queue_ttl_is_reported() {
    declare_meanwhile("x-expires", 3_600_000);
}

fn declare_meanwhile(argument: &str, value: i32) {
    until_ahead_of_restore(|| {
        let node = start(FieldTable::default());
        let mut client = Wire::open(&node);
        let (path, child) = begin_purges(&node);
        let arguments = table([(argument, AMQPValue::LongInt(value))]);
        client.send(queue_declare("q").with(|m| (m.durable, m.arguments) = (true, arguments)));
        let output = child.wait_with_output().expect("it exits");
        if !node.ctl_ok(&["list_queues", "arguments"]).contains(argument) {
            return false;
        }
        assert!(fails(output).contains("which a client has declared"));
        assert_eq!(backup(&node, &path, &[]).status.code(), Some(3));
        node.ctl_ok(&["delete_queue", "q"]);
        succeeds(restore(&node, &path, &["--queue", "q"]));
        assert_eq!(Wire::open(&node).ready("q"), 3);
        true
    });
}

#[test]
fn a_queue_that_a_client_declares_meanwhile_with_another_type_is_reported() {
    until_ahead_of_restore(|| {
        let node = start(table([("x-queue-type", text("quorum"))]));
        let mut client = Wire::open(&node);
        let (_, child) = begin_purges(&node);
        client.send(queue_declare("q").with(|m| m.durable = true));
        let output = child.wait_with_output().expect("it exits");
        if node.ctl_ok(&["list_queues", "-s", "type"]).contains("quorum") {
            return false;
        }
        let error = fails(output);
        assert!(error.contains("not restored: the definition of queue 'q'"), "{error}");
        assert_eq!(Wire::open(&node).ready("q"), 3);
        true
    });
}

/// The binding of the stream keeps the record of pending definitions until the restore ends.
#[test]
fn a_shovel_declares_no_queue_while_a_restore_has_pending_definitions() {
    let node = Node::start();
    declare(&node, "events", table([("x-queue-type", text("stream"))]));
    fill(&node, "events", 0..300, 20_000);
    Wire::open(&node).call(queue_bind("events", "amq.rabbitmq.trace", "#"));
    succeeds(through_proxy(&node, &back_up(&node), &REPLACE, |_| {
        let shovel = r#"{"src-uri": "amqp://", "src-queue": "jobs", "dest-uri": "amqp://", "dest-queue": "sent"}"#;
        node.ctl_ok(&["set_parameter", "shovel", "move", shovel]);
        eventually("the declaration is refused", || node.log().contains("while a restore declares queues"));
    }));
}

#[test]
fn a_reverted_definition_is_reported() {
    let limit = |length| ("x-max-length", AMQPValue::LongInt(length));
    let node = start(table([limit(10)]));
    let path = back_up(&node);
    for (length, drops_more) in [(100_000, true), (5, false)] {
        node.ctl_ok(&["delete_queue", "q"]);
        declare(&node, "q", table([("x-queue-type", text("quorum")), limit(length)]));
        fill(&node, "q", 0..1, 0);
        for options in [&["--if-exists", "replace", "--dry-run"][..], &REPLACE] {
            let notes = succeeds(restore(&node, &path, options));
            let current = format!(r#"Current: quorum with the arguments {{"x-max-length":{length}"#);
            assert!(notes.contains(&current), "{notes}");
            assert!(notes.contains(r#"Restored: classic with the arguments {"x-max-length":10"#), "{notes}");
            assert_eq!(notes.contains("can drop confirmed messages"), drops_more, "{notes}");
        }
    }
    assert!(!succeeds(restore(&node, &path, &REPLACE)).contains("warning"));
    node.ctl_ok(&["set_policy", "limit", "^q$", r#"{"max-length": 5}"#]);
    let path = back_up(&node);
    node.ctl_ok(&["clear_policy", "limit"]);
    assert!(succeeds(restore(&node, &path, &REPLACE)).contains("can drop confirmed messages"));
}

#[test]
fn a_queue_is_not_replaced_if_its_type_in_the_backup_cannot_have_its_bindings() {
    let node = start(table([("x-queue-type", text("quorum"))]));
    let (path, mut client) = (back_up(&node), Wire::open(&node));
    node.ctl_ok(&["update_queue", "q", r#"{"x-queue-type": "classic"}"#]);
    client.call(exchange_declare("requests", "x-local-random"));
    client.call(queue_bind("q", "requests", ""));
    for options in [&["--if-exists", "replace", "--dry-run"][..], &REPLACE] {
        assert!(fails(restore(&node, &path, options)).contains("its binding to exchange 'requests'"));
    }
    assert!(node.ctl_ok(&["list_bindings"]).contains("requests"));
}
