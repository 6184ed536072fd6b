//! Delivery before the sync. One connection publishes and consumes, so the order of a delivery and its confirm shows whether the
//! delivery waited for the sync.

use amq_protocol::protocol::{basic, confirm, tx};
use warrenmq_tests::methods::{ack, consume, qos, queue_declare, table, text};
use warrenmq_tests::wire::Next;
use warrenmq_tests::{Node, Wire, With};

/// A connection in confirm mode that consumes from a new durable queue, which is named after its type.
fn consumer(node: &Node, kind: &str) -> Wire {
    let mut c = Wire::open(node);
    c.call(queue_declare(kind).with(|m| (m.durable, m.arguments) = (true, table([("x-queue-type", text(kind))]))));
    c.call(confirm::Select::default());
    c.call(qos(10));
    c.call(consume(kind, "c"));
    c
}

/// Publishes and acknowledges five messages, one at a time. Returns how many were delivered before their confirms.
fn early_deliveries(c: &mut Wire, queue: &str) -> usize {
    let is_early = |_: &u32| {
        c.publish("", queue, "body");
        let (is_early, delivery) = match c.try_next().expect("the connection is open") {
            Next::Delivery(delivery) => (true, *delivery),
            Next::Method(_) => (false, c.delivery()),
        };
        if is_early {
            let _: basic::Ack = c.expect();
        }
        c.send(ack(delivery.method.delivery_tag));
        is_early
    };
    (0..5).filter(is_early).count()
}

#[test]
fn a_policy_switches_early_delivery_on_and_off_for_classic_queues_only() {
    let node = Node::start();
    let (mut classic, mut quorum) = (consumer(&node, "classic"), consumer(&node, "quorum"));
    assert_eq!(early_deliveries(&mut classic, "classic"), 0);
    node.ctl_ok(&["set_policy", "p", ".", r#"{"deliver-before-sync": true}"#]);
    assert!(early_deliveries(&mut classic, "classic") >= 3);
    assert_eq!(early_deliveries(&mut quorum, "quorum"), 0);
    node.ctl_ok(&["clear_policy", "p"]);
    assert_eq!(early_deliveries(&mut classic, "classic"), 0);
    let (_, error) = node.ctl_fails(&["set_policy", "p", ".", r#"{"deliver-before-sync": "yes"}"#]);
    assert!(error.contains("Must be true or false"), "{error}");
}

#[test]
fn a_policy_overrides_the_default_of_the_node() {
    let node = Node::start_with("classic_queue.deliver_before_sync = true\n");
    let mut c = consumer(&node, "classic");
    assert!(early_deliveries(&mut c, "classic") >= 3);
    node.ctl_ok(&["set_policy", "p", ".", r#"{"deliver-before-sync": false}"#]);
    assert_eq!(early_deliveries(&mut c, "classic"), 0);
}

#[test]
fn a_committed_acknowledgement_of_an_unsynced_message_survives_a_crash() {
    let mut node = Node::start_with("classic_queue.deliver_before_sync = true\nmessage_log.sync_delay = 100\n");
    let mut publisher = Wire::open(&node);
    publisher.call(queue_declare("q").with(|m| m.durable = true));
    let mut c = Wire::open(&node);
    c.call(tx::Select {});
    c.call(consume("q", "c"));
    for _ in 0..3 {
        publisher.publish("", "q", "body");
        let tag = c.delivery().method.delivery_tag;
        c.send(ack(tag));
        c.call(tx::Commit {});
    }
    node.kill();
    node.restart();
    assert_eq!(Wire::open(&node).ready("q"), 0);
}

#[test]
fn an_early_delivery_without_a_confirm_is_logged_although_nothing_follows_it() {
    let mut node = Node::start_with("classic_queue.deliver_before_sync = true\n");
    let mut c = consumer(&node, "classic");
    assert!(early_deliveries(&mut c, "classic") >= 3);
    let mut publisher = Wire::open(&node);
    publisher.publish("", "classic", "unconfirmed");
    c.delivery();
    // A listing counts only committed messages, and does not hurry the log.
    let held = || node.ctl_ok(&["-q", "list_queues", "messages_unacknowledged", "--no-table-headers"]);
    warrenmq_tests::eventually("the message is committed", || held().trim() == "1");
    node.kill();
    node.restart();
    assert_eq!(Wire::open(&node).ready("classic"), 1);
}
