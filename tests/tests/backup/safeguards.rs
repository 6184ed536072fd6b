//! A restore does not harm what it was not asked to replace.

use std::path::PathBuf;

use amq_protocol::protocol::BasicProperties;
use amq_protocol::types::{AMQPValue, FieldTable};
use warrenmq_tests::methods::{
    consume, exchange_declare, exchange_delete, queue_bind, queue_declare, queue_delete, queue_purge, table, text,
};
use warrenmq_tests::{Node, Wire, With as _, eventually};

use crate::{assert_holds, backup, body, declare, fails, fill, publish_all, restore, succeeds};

pub(crate) fn back_up(node: &Node) -> PathBuf {
    let path = node.directory().join("all.wmqbackup");
    succeeds(backup(node, &path, &[]));
    path
}

/// A node whose queue `q` has three messages.
pub(crate) fn start(arguments: FieldTable) -> Node {
    let node = Node::start();
    declare(&node, "q", arguments);
    fill(&node, "q", 0..3, 1000);
    node
}

/// Binds `q` to the auto-delete delayed exchange `later`, and publishes a message to that.
fn delay(node: &Node, delay_ms: i64) {
    let (mut client, arguments) = (Wire::open(node), table([("x-delayed-type", text("fanout"))]));
    let declare = exchange_declare("later", "x-delayed-message");
    client.call(declare.with(|m| (m.durable, m.auto_delete, m.arguments) = (true, true, arguments)));
    client.call(queue_bind("q", "later", ""));
    let properties = BasicProperties::default().with_headers(table([("x-delay", AMQPValue::LongLongInt(delay_ms))]));
    publish_all(node, "later", "", [(properties, body(3, 1000))]);
}

#[test]
fn a_message_counts_at_a_length_limit_once_for_each_route_that_it_can_take() {
    let node = start(table([("x-max-length", AMQPValue::LongInt(4))]));
    let mut client = Wire::open(&node);
    for (kind, keys, is_refused) in [
        ("fanout", ["", ""], true),
        ("direct", ["a", "a"], true),
        ("direct", ["a", "b"], false),
        ("topic", ["a.*", "#.b"], true),
        ("topic", ["a.*", "b.#"], false),
    ] {
        let declaration = exchange_declare("later", "x-delayed-message");
        let arguments = table([("x-delayed-type", text(kind))]);
        client.call(declaration.with(|m| (m.durable, m.arguments) = (true, arguments)));
        for (name, key) in ["one", "two"].into_iter().zip(keys) {
            let (exchange, dead_letter_key) =
                (("x-dead-letter-exchange", text("")), ("x-dead-letter-routing-key", text("q")));
            declare(&node, name, table([("x-message-ttl", AMQPValue::LongInt(1)), exchange, dead_letter_key]));
            client.call(queue_bind(name, "later", key));
        }
        let properties = BasicProperties::default().with_headers(table([("x-delay", AMQPValue::LongInt(600_000))]));
        publish_all(&node, "later", "a", [(properties, body(3, 10))]);
        let path = node.directory().join(format!("{kind}-{is_refused}.wmqbackup"));
        succeeds(backup(&node, &path, &[]));
        client.call(exchange_delete("later"));
        let output = restore(&node, &path, &["--if-exists", "skip", "--dry-run"]);
        let notes = String::from_utf8_lossy(&output.stderr) + String::from_utf8_lossy(&output.stdout);
        assert_eq!(notes.contains("could push those of queue 'q' out"), is_refused, "{kind} {keys:?}: {notes}");
    }
}

#[test]
fn many_queues_before_a_dead_letter_cycle_do_not_inflate_the_count_at_a_length_limit() {
    let exchange = || ("x-dead-letter-exchange", text("amq.topic"));
    let node = start(table([("x-max-length", AMQPValue::LongInt(20)), exchange()]));
    let bindings = (0..2000).map(|number| {
        let key = format!("{number}.*");
        serde_json::json!({"source": "amq.topic", "destination": "q", "destination_type": "queue", "routing_key": key})
    });
    let file = node.directory().join("bindings.json");
    std::fs::write(&file, serde_json::json!({"bindings": Vec::from_iter(bindings)}).to_string()).expect("written");
    node.ctl_ok(&["import_definitions", file.to_str().expect("UTF-8")]);
    for name in (0..10).map(|number| format!("waiting{number}")) {
        declare(&node, &name, table([("x-message-ttl", AMQPValue::LongInt(3_600_000)), exchange()]));
        fill(&node, &name, 0..1, 0);
    }
    let path = back_up(&node);
    succeeds(restore(&node, &path, &["--if-exists", "append", "--dry-run"]));
    fill(&node, "q", 3..8, 0);
    assert!(fails(restore(&node, &path, &["--if-exists", "append", "--dry-run"])).contains("of queue 'q' out"));
}

#[test]
fn a_cleared_policy_does_not_return_to_remove_messages() {
    for kind in ["policy", "operator_policy"] {
        let node = start(FieldTable::default());
        node.ctl_ok(&[&format!("set_{kind}"), "short", "^q$", r#"{"max-length": 3}"#]);
        node.ctl_ok(&[&format!("set_{kind}"), "unrelated", "^other$", r#"{"max-length": 3}"#]);
        let path = back_up(&node);
        for name in ["short", "unrelated"] {
            node.ctl_ok(&[&format!("clear_{kind}"), name]);
        }
        fill(&node, "q", 3..9, 1000);
        let notes = succeeds(restore(&node, &path, &["--if-exists", "skip"]));
        assert!(notes.contains("skipping policy 'short'") && !notes.contains("skipping policy 'unrelated'"), "{notes}");
        assert_holds(&node, "q", 0..9, 1000);
    }
}

#[test]
fn a_shovel_of_a_skipped_queue_is_restored_only_stopped() {
    let (source, target) = (Node::start(), start(FieldTable::default()));
    for (name, from, to) in [("drain", "q", "a"), ("feed", "b", "q"), ("unrelated", "c", "d")] {
        let value =
            serde_json::json!({"src-uri": "amqp://", "src-queue": from, "dest-uri": "amqp://", "dest-queue": to});
        source.ctl_ok(&["set_parameter", "shovel", name, &value.to_string()]);
    }
    let path = back_up(&source);
    let restored = || ["drain", "feed", "unrelated"].map(|name| target.ctl_ok(&["list_parameters"]).contains(name));
    succeeds(restore(&target, &path, &["--if-exists", "skip"]));
    assert_eq!(restored(), [false, false, true]);
    succeeds(restore(&target, &path, &["--if-exists", "skip", "--stop-links"]));
    assert_eq!(restored(), [true; 3]);
    assert_holds(&target, "q", 0..3, 1000);
}

#[test]
fn active_shovels_and_upstreams_stay_unchanged() {
    let node = start(FieldTable::default());
    let set = |component, value| node.ctl_ok(&["set_parameter", component, "link", value]);
    set("shovel", r#"{"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"}"#);
    set("federation-upstream", r#"{"uri": "amqp://"}"#);
    set("federation-upstream-set", r#"[{"upstream": "retired"}]"#);
    let path = back_up(&node);
    set("federation-upstream-set", r#"[{"upstream": "link"}]"#);
    let before = node.ctl_ok(&["list_parameters"]);
    let kept = |output: String| output.matches("stays active").count();
    assert_eq!(kept(fails(restore(&node, &path, &["--if-exists", "replace"]))), 1);
    assert_eq!(kept(fails(restore(&node, &path, &["--if-exists", "replace", "--stop-links"]))), 3);
    assert_eq!(kept(succeeds(restore(&node, &path, &["--if-exists", "skip", "--stop-links"]))), 3);
    assert_eq!(node.ctl_ok(&["list_parameters"]), before);
    node.ctl_ok(&["clear_parameter", "federation-upstream-set", "link"]);
    set("federation-upstream", r#"{"uri": "amqp://", "stopped": true}"#);
    succeeds(restore(&node, &path, &["--if-exists", "replace"]));
    let after = node.ctl_ok(&["list_parameters"]);
    assert!(after.contains("retired") && !after.contains("stopped"), "{after}");
}

#[test]
fn revoked_access_can_be_left_out() {
    let node = start(FieldTable::default());
    node.ctl_ok(&["add_user", "former", "password"]);
    let path = back_up(&node);
    node.ctl_ok(&["delete_user", "former"]);
    assert!(succeeds(restore(&node, &path, &["--if-exists", "skip", "--dry-run"])).contains("'former'"));
    succeeds(restore(&node, &path, &["--if-exists", "skip", "--no-users"]));
    assert!(!node.ctl_ok(&["list_users"]).contains("former"));
}

#[test]
fn added_messages_push_no_live_ones_out_of_a_queue() {
    for (key, limit) in [("x-max-length", 5), ("x-max-length-bytes", 5000)] {
        let node = start(table([(key, AMQPValue::LongLongInt(limit))]));
        let path = back_up(&node);
        Wire::open(&node).call(queue_purge("q"));
        fill(&node, "q", 3..6, 1000);
        for mode in ["append", "merge"] {
            let error = fails(restore(&node, &path, &["--if-exists", mode]));
            assert!(error.contains("length limit"), "{error}");
        }
        assert_holds(&node, "q", 3..6, 1000);
    }
}

#[test]
fn only_a_merge_fills_a_live_queue_until_it_rejects_publishes() {
    let node = start(table([("x-max-length", AMQPValue::LongInt(5)), ("x-overflow", text("reject-publish"))]));
    let path = back_up(&node);
    assert!(fails(restore(&node, &path, &["--if-exists", "append"])).contains("reject publishes"));
    assert!(succeeds(restore(&node, &path, &["--if-exists", "merge"])).contains("reject publishes"));
    assert_holds(&node, "q", (0..3).chain(0..3), 1000);
}

#[test]
fn replacing_a_queue_deletes_no_delayed_messages() {
    let node = start(FieldTable::default());
    let path = back_up(&node);
    delay(&node, 3_600_000);
    let mut worker = Wire::open(&node);
    worker.call(consume("q", "worker"));
    succeeds(restore(&node, &path, &["--queue", "q", "--if-exists", "replace"]));
    assert_eq!(crate::verified(&back_up(&node))["messages"], 4);
}

#[test]
fn skip_adds_nothing_to_a_delayed_exchange_with_messages_of_any_delay() {
    let (source, target) = (start(FieldTable::default()), start(FieldTable::default()));
    delay(&source, 86_400_000);
    delay(&target, 100_000);
    let report = succeeds(restore(&target, &back_up(&source), &["--if-exists", "skip"]));
    assert!(report.contains("Restored 0 messages"), "{report}");
}

#[test]
fn a_selected_queue_that_depends_on_a_policy_is_named() {
    let (source, target) = (start(FieldTable::default()), Node::start());
    source.ctl_ok(&["set_policy", "retry", "^q$", r#"{"dead-letter-exchange": "amq.fanout"}"#]);
    let warnings = succeeds(restore(&target, &back_up(&source), &["--queue", "q", "--dry-run"]));
    assert!(warnings.contains("--queue restores no policies"), "{warnings}");
}

#[test]
fn replace_restores_no_policy_that_harms_a_newer_queue() {
    for definition in [r#"{"max-length": 3}"#, r#"{"consumer-timeout": 600000}"#] {
        let node = start(FieldTable::default());
        node.ctl_ok(&["set_policy", "all", ".*", definition]);
        let path = back_up(&node);
        node.ctl_ok(&["set_policy", "all", ".*", r#"{"dead-letter-exchange": "amq.fanout"}"#]);
        declare(&node, "newer", FieldTable::default());
        fill(&node, "newer", 0..9, 0);
        let error = fails(restore(&node, &path, &["--if-exists", "replace"]));
        assert!(error.contains("would change the settings of queue 'newer'"), "{error}");
        assert_holds(&node, "newer", 0..9, 0);
        assert_holds(&node, "q", 0..3, 1000);
    }
}

#[test]
fn a_queue_is_not_restored_without_the_policy_that_gives_it_a_dead_letter_exchange() {
    let (source, target) = (start(FieldTable::default()), Node::start());
    source.ctl_ok(&["set_policy", "all", ".*", r#"{"max-length": 3, "dead-letter-exchange": "amq.fanout"}"#]);
    declare(&target, "live", FieldTable::default());
    fill(&target, "live", 0..9, 0);
    let error = fails(restore(&target, &back_up(&source), &["--if-exists", "skip"]));
    assert!(error.contains("set that policy first. Nothing has changed"), "{error}");
}

#[test]
fn delayed_and_dead_lettered_messages_push_no_live_ones_out_of_a_queue() {
    let (source, target) = (Node::start(), start(table([("x-max-length", AMQPValue::LongInt(3))])));
    declare(&source, "q", FieldTable::default());
    delay(&source, 3_600_000);
    Wire::open(&source).call(queue_bind("q", "amq.direct", "upstream"));
    for name in ["upstream", "unrelated"] {
        declare(
            &source,
            name,
            table([("x-dead-letter-exchange", text("amq.direct")), ("x-dead-letter-routing-key", text(name))]),
        );
        fill(&source, name, 0..2, 0);
    }
    source.ctl_ok(&["set_policy", "ttl", "^u", r#"{"message-ttl": 3600000}"#]);
    let path = back_up(&source);
    assert!(fails(restore(&target, &path, &["--dry-run"])).contains("could push those of queue 'q' out"));
    assert!(succeeds(restore(&target, &path, &["--if-exists", "skip"])).contains("Restored 2 messages"));
    assert_holds(&target, "unrelated", 0..2, 0);
}

#[test]
fn a_length_limit_that_drops_restored_messages_is_reported() {
    let node = start(FieldTable::default());
    let path = back_up(&node);
    Wire::open(&node).call(queue_delete("q"));
    node.ctl_ok(&["set_policy", "short", "^q$", r#"{"max-length": 2}"#]);
    assert!(succeeds(restore(&node, &path, &["--dry-run"])).contains("can drop restored messages"));
}

#[test]
fn replace_purges_nothing_if_an_exchange_type_or_an_alarm_would_stop_it() {
    let node = start(FieldTable::default());
    delay(&node, 3_600_000);
    let (path, mut client) = (back_up(&node), Wire::open(&node));
    fill(&node, "q", 3..5, 1000);
    client.call(exchange_delete("later"));
    client.call(exchange_declare("later", "fanout"));
    assert!(fails(restore(&node, &path, &["--if-exists", "replace"])).contains("another type"));
    client.call(exchange_delete("later"));
    node.ctl_ok(&["set_vm_memory_high_watermark", "absolute", "1"]);
    eventually("the alarm is set", || !node.ctl(&["check_local_alarms"]).status.success());
    assert!(fails(restore(&node, &path, &["--if-exists", "replace"])).contains("alarm is set"));
    assert_holds(&node, "q", 0..5, 1000);
}

#[test]
fn existing_access_and_settings_change_only_as_announced() {
    let node = start(FieldTable::default());
    ["former", "app"].into_iter().for_each(|user| _ = node.ctl_ok(&["add_user", user, "old"]));
    let (path, mut client) = (back_up(&node), Wire::open(&node));
    node.ctl_ok(&["delete_user", "former"]);
    node.ctl_ok(&["change_password", "app", "new"]);
    node.ctl_ok(&["update_vhost_metadata", "/", "--description", "newer"]);
    assert!(succeeds(restore(&node, &path, &["--if-exists", "replace", "--dry-run"])).contains("'former'"));
    succeeds(restore(&node, &path, &["--if-exists", "replace", "--queue", "q"]));
    assert!(node.ctl_ok(&["list_vhosts", "description"]).contains("newer"));
    // A node with only an exclusive queue is no new installation.
    client.call(queue_delete("q"));
    client.call(queue_declare("replies").with(|m| m.exclusive = true));
    succeeds(restore(&node, &path, &["--if-exists", "skip"]));
    node.ctl_ok(&["authenticate_user", "app", "new"]);
}

#[test]
fn a_cluster_without_queues_lists_returning_users_and_keeps_the_virtual_host_of_a_selected_queue() {
    let node = start(FieldTable::default());
    node.ctl_ok(&["add_user", "former", "password"]);
    let path = back_up(&node);
    node.ctl_ok(&["delete_user", "former"]);
    node.ctl_ok(&["delete_queue", "q"]);
    node.ctl_ok(&["update_vhost_metadata", "/", "--description", "newer"]);
    assert!(succeeds(restore(&node, &path, &["--dry-run"])).contains("'former'"));
    succeeds(restore(&node, &path, &["--queue", "q"]));
    assert!(node.ctl_ok(&["list_vhosts", "description"]).contains("newer"));
}

#[test]
fn messages_that_are_dead_lettered_with_their_own_key_push_no_live_ones_out_of_a_queue() {
    let (source, target) = (Node::start(), start(table([("x-max-length", AMQPValue::LongInt(3))])));
    declare(&source, "retry", table([("x-dead-letter-exchange", text(""))]));
    Wire::open(&source).call(queue_bind("retry", "amq.fanout", ""));
    publish_all(
        &source,
        "amq.fanout",
        "q",
        [(BasicProperties::default().with_expiration("3600000".into()), body(0, 0))],
    );
    assert!(fails(restore(&target, &back_up(&source), &[])).contains("could push those of queue 'q' out"));
}

#[test]
fn the_access_that_only_the_new_installation_grants_is_reported() {
    let (source, target) = (Node::start(), Node::start());
    assert!(!succeeds(restore(&target, &back_up(&source), &[])).contains("keeps its access"));
    source.ctl_ok(&["clear_permissions", "guest"]);
    assert!(succeeds(restore(&target, &back_up(&source), &[])).contains("'guest' keeps its access to vhost '/'"));
}

#[test]
fn a_queue_ttl_is_reported() {
    let source = start(table([("x-expires", AMQPValue::LongInt(600_000))]));
    declare(&source, "empty", table([("x-expires", AMQPValue::LongInt(300_000))]));
    let notes = succeeds(restore(&Node::start(), &back_up(&source), &["--dry-run"]));
    assert!(notes.contains("warning: queue 'q' in vhost '/' is deleted") && notes.contains("600000 ms\n"), "{notes}");
}

#[test]
fn a_dry_run_reports_a_binding_that_the_current_exchange_refuses() {
    let node = start(FieldTable::default());
    let mut client = Wire::open(&node);
    client.call(exchange_declare("in", "direct"));
    client.call(queue_bind("q", "in", "orders"));
    let path = back_up(&node);
    client.call(exchange_delete("in"));
    client.call(exchange_declare("in", "x-consistent-hash"));
    for options in [&["--if-exists", "replace", "--dry-run"][..], &["--if-exists", "replace"]] {
        assert!(fails(restore(&node, &path, options)).contains("The binding key must be an integer"));
    }
}

#[test]
fn a_dry_run_reports_a_binding_to_a_queue_that_is_now_exclusive() {
    let node = start(FieldTable::default());
    let mut client = Wire::open(&node);
    client.call(queue_bind("q", "amq.direct", "orders"));
    let path = back_up(&node);
    client.call(queue_delete("q"));
    client.call(queue_declare("q").with(|m| m.exclusive = true));
    for options in [&["--if-exists", "skip", "--dry-run"][..], &["--if-exists", "skip"]] {
        assert!(fails(restore(&node, &path, options)).contains("exclusive"));
    }
}

#[test]
fn an_empty_queue_beyond_the_queue_limit_is_reported() {
    let (source, target) = (Node::start(), Node::start_with("cluster_queue_limit = 1\n"));
    for name in ["one", "two"] {
        declare(&source, name, FieldTable::default());
    }
    let path = back_up(&source);
    for options in [&["--dry-run"][..], &[]] {
        assert!(fails(restore(&target, &path, options)).contains("limit"));
    }
}
