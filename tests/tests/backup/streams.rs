//! Restores of streams that the broker publishes to, or that have a `max-age` or large chunks.

use amq_protocol::protocol::{BasicProperties, tx};
use amq_protocol::types::FieldTable;
use warrenmq_tests::methods::{exchange_bind, exchange_unbind, publish, queue_bind, table, text};
use warrenmq_tests::{Node, Wire, eventually};

use crate::failures::interrupt_restore;
use crate::safeguards::back_up;
use crate::{body, declare, fails, fill, restore, succeeds};

const EVENTS: &str = "amq.rabbitmq.event";
const REPLACE: [&str; 2] = ["--if-exists", "replace"];

fn node_with_a_stream() -> Node {
    let node = Node::start();
    declare(&node, "s", table([("x-queue-type", text("stream"))]));
    fill(&node, "s", 0..3, 0);
    node
}

#[track_caller]
fn assert_restored_and_bound(node: &Node) {
    assert!(node.ctl_ok(&["export_stream", "s"]).lines().next().is_some_and(|line| line.contains("<0000000>")));
    assert!(node.ctl_ok(&["list_bindings"]).contains(EVENTS));
    eventually("the restore is complete", || !node.ctl_ok(&["problems"]).contains("restore was interrupted"));
}

/// The restore itself causes `binding.created` events.
#[test]
fn events_do_not_reach_a_stream_before_its_messages() {
    for is_direct in [true, false] {
        let (source, target) = (node_with_a_stream(), Node::start());
        let mut client = Wire::open(&source);
        if is_direct {
            client.call(queue_bind("s", EVENTS, "#"));
        } else {
            client.call(exchange_bind("amq.fanout", EVENTS, "#"));
            client.call(queue_bind("s", "amq.fanout", ""));
        }
        client.call(queue_bind("s", "amq.topic", "other"));
        let path = back_up(&source);
        succeeds(restore(&target, &path, &[]));
        assert_restored_and_bound(&target);
    }
}

#[test]
fn a_newer_event_binding_survives_an_interrupted_replacement() {
    let node = node_with_a_stream();
    declare(&node, "q", FieldTable::default());
    fill(&node, "q", 0..300, 10_000);
    node.ctl_ok(&["add_vhost", "other"]);
    let path = back_up(&node);
    Wire::open(&node).call(queue_bind("s", EVENTS, "#"));
    interrupt_restore(&node, &path, &REPLACE);
    assert!(!node.ctl_ok(&["list_bindings"]).contains(EVENTS), "only the record of the restore has the binding");
    succeeds(restore(&node, &path, &["--vhost", "other"]));
    succeeds(restore(&node, &path, &REPLACE));
    assert_restored_and_bound(&node);
}

#[test]
fn a_stream_that_events_reach_through_an_exchange_is_not_deleted() {
    let node = node_with_a_stream();
    let mut client = Wire::open(&node);
    client.call(queue_bind("s", "amq.fanout", ""));
    client.call(exchange_bind("amq.fanout", "amq.topic", "#"));
    client.call(exchange_bind("amq.topic", EVENTS, "user.#"));
    client.call(exchange_bind("amq.direct", EVENTS, "#"));
    let path = back_up(&node);
    fill(&node, "s", 3..4, 0);
    for options in [&["--if-exists", "replace", "--dry-run"][..], &REPLACE] {
        let error = fails(restore(&node, &path, options));
        assert!(error.contains("from 'amq.rabbitmq.event' to exchange 'amq.topic'"), "{error}");
    }
    assert!(node.ctl_ok(&["export_stream", "s"]).contains("<0000003>"));
    client.call(exchange_unbind("amq.topic", EVENTS, "user.#"));
    succeeds(restore(&node, &path, &REPLACE));
    assert_restored_and_bound(&node);
}

#[test]
fn a_backup_older_than_max_age_is_reported() {
    let (source, target) = (Node::start(), Node::start());
    declare(&source, "s", table([("x-queue-type", text("stream")), ("x-max-age", text("1s"))]));
    fill(&source, "s", 0..3, 0);
    let path = back_up(&source);
    let warns =
        |options| succeeds(restore(&target, &path, options)).contains("warning: stream 's' in vhost '/' has a max-age");
    eventually("the dry run warns", || warns(&["--dry-run"]));
    assert!(warns(&[]));
    target.ctl_ok(&["set_policy", "keep", "^s$", r#"{"max-age": "1D"}"#]);
    assert!(!warns(&REPLACE));
}

/// The messages of this transaction form one chunk.
#[test]
fn a_chunk_of_small_messages_can_exceed_max_message_size() {
    let node = Node::start_with("max_message_size = 8000\n");
    declare(&node, "s", table([("x-queue-type", text("stream"))]));
    let mut client = Wire::open(&node);
    client.call(tx::Select {});
    for number in 0..100 {
        client.publish_with(publish("", "s"), BasicProperties::default(), body(number, 8000));
    }
    client.call(tx::Commit {});
    succeeds(restore(&node, &back_up(&node), &REPLACE));
    assert_eq!(node.ctl_ok(&["export_stream", "s"]).lines().count(), 100);
}
