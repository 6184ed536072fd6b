//! Helpers for the tests of message groups, pauses and queue updates. A message with the body `KEY:N` has the header `tenant: KEY`.

use amq_protocol::protocol::{BasicProperties, confirm};
use amq_protocol::types::FieldTable;

use crate::methods::{publish, queue_declare, table, text};
use crate::{Node, Wire, With, eventually};

/// The arguments that group a queue by tenant.
pub fn by_tenant() -> FieldTable {
    table([("x-message-group-by", text("header:tenant"))])
}

/// Declares a durable queue, which the node leads if it is new.
#[track_caller]
pub fn declare(node: &Node, queue: &str, arguments: FieldTable) {
    Wire::open(node).call(queue_declare(queue).with(|m| (m.durable, m.arguments) = (true, arguments)));
}

/// Publishes the bodies, which are separated by spaces, and waits for their confirms.
#[track_caller]
pub fn enqueue(node: &Node, queue: &str, bodies: &str) {
    let mut client = Wire::open(node);
    client.call(confirm::Select::default());
    for body in bodies.split(' ') {
        let headers = body.split_once(':').map(|(key, _)| table([("tenant", text(key))])).unwrap_or_default();
        client.publish_with(publish("", queue), BasicProperties::default().with_headers(headers), body);
    }
    client.all_confirmed(1..=bodies.split(' ').count() as u64);
}

/// Fetches messages without acknowledging them, and checks that the queue delivers exactly these.
#[track_caller]
pub fn assert_eligible(client: &mut Wire, queue: &str, expected: &[&str]) {
    let mut fetched = Vec::new();
    // The groups of a backlog are indexed in the background.
    eventually(&format!("{queue} delivers {expected:?}"), || {
        fetched.extend(std::iter::from_fn(|| client.get(queue)).map(|message| message.text().to_owned()));
        fetched.len() >= expected.len()
    });
    assert_eq!(fetched, expected, "in {queue}");
}

/// Creates a paused quorum queue with two groups, which was declared as a classic queue without arguments.
#[track_caller]
pub fn create_paused_and_updated(node: &Node, queue: &str) {
    declare(node, queue, FieldTable::default());
    enqueue(node, queue, "a:1 a:2 b:1");
    node.ctl_ok(&["pause_queue", queue]);
    node.ctl_ok(&["update_queue", queue, r#"{"x-queue-type": "quorum", "x-message-group-by": "header:tenant"}"#]);
}

/// Checks the state that [`create_paused_and_updated`] left, and resumes the queue.
#[track_caller]
pub fn assert_paused_and_updated(node: &Node, queue: &str) {
    declare(node, queue, FieldTable::default());
    declare(node, queue, by_tenant().with(|all| _ = all.insert("x-queue-type".into(), text("quorum"))));
    let mut client = Wire::open(node);
    assert_eligible(&mut client, queue, &[]);
    let listed = node.ctl_ok(&["list_queues", "name", "type", "paused"]);
    assert!(listed.contains(&format!("{queue}\tquorum\ttrue")), "{listed}");
    node.ctl_ok(&["resume_queue", queue]);
    assert_eligible(&mut client, queue, &["a:1", "b:1"]);
}
