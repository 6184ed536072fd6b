//! A publisher that finds a restored exchange also finds its routes.

use std::process::{Child, Stdio};

use amq_protocol::protocol::{AMQPClass, confirm};
use amq_protocol::types::FieldTable;
use serde_json::{Value, json};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{consume, exchange_declare, queue_bind};
use warrenmq_tests::mqtt::{self, Connect};
use warrenmq_tests::wire::Payload;
use warrenmq_tests::{Node, Wire, With as _, eventually};

use crate::safeguards::back_up;
use crate::{command, declare, restore, succeeds};

fn binding(source: &str, destination: &str, kind: &str, key: &str) -> Value {
    json!({"source": source, "destination": destination, "destination_type": kind, "routing_key": key})
}

/// A message with the key `last` passes a binding between exchanges, an alternate exchange and a dead letter exchange to reach `end`.
/// The other bindings of `entry` exceed the usual size of a log entry.
fn source() -> Node {
    let exchange = |name: &str, kind: &str| json!({"name": name, "type": kind});
    let mut bindings = Vec::from_iter((0..1500).map(|key| binding("entry", "end", "queue", &format!("{key:0250}"))));
    bindings.extend([
        binding("entry", "inner", "exchange", "last"),
        binding("alternate", "expiring", "queue", ""),
        binding("dead", "end", "queue", ""),
    ]);
    let definitions = json!({
        "policies": [
            {"name": "a", "pattern": "^inner$", "definition": {"alternate-exchange": "alternate"}},
            {"name": "d", "pattern": "^expiring$", "definition": {"dead-letter-exchange": "dead", "message-ttl": 0}},
        ],
        "queues": [{"name": "expiring"}, {"name": "end"}],
        "exchanges": [
            exchange("entry", "direct"),
            exchange("inner", "direct"),
            exchange("alternate", "fanout"),
            exchange("dead", "fanout"),
        ],
        "bindings": bindings,
    });
    let node = Node::start();
    import(&node, &definitions);
    node
}

fn import(node: &Node, definitions: &Value) {
    let path = node.directory().join("definitions.json");
    std::fs::write(&path, definitions.to_string()).expect("written");
    node.ctl_ok(&["import_definitions", path.to_str().expect("UTF-8")]);
}

/// Starts a restore on `restoring`. Returns as soon as a client of `serving` finds the exchange `entry`.
fn restore_until_entry(source: &Node, restoring: &Node, serving: &Node) -> (Child, Wire) {
    let mut running = command("restore", &restoring.data_dir(), &back_up(source), &[]);
    let mut running = running.stderr(Stdio::piped()).spawn().expect("it runs");
    let client = loop {
        let has_exited = running.try_wait().expect("a status").is_some();
        let mut client = Wire::open(serving);
        client.call(confirm::Select::default());
        client.send(exchange_declare("entry", "direct").with(|m| m.passive = true));
        if let (_, Payload::Method(AMQPClass::Exchange(_))) = client.event() {
            break client;
        }
        assert!(!has_exited, "the restore has not created the exchange");
    };
    (running, client)
}

/// Enough bindings that an import waits for their commit before it proposes the next change.
fn batch_of_bindings(source: &str, queue: &str) -> Vec<Value> {
    Vec::from_iter((0..4096).map(|key| binding(source, queue, "queue", &key.to_string())))
}

#[test]
fn a_restored_exchange_routes_its_first_message() {
    let (source, cluster) = (source(), Cluster::start());
    cluster.is_whole();
    let [_, restoring, serving] = cluster.nodes();
    let (running, mut client) = restore_until_entry(&source, restoring, serving);
    client.publish("entry", "last", "first").all_confirmed(1..=1);
    succeeds(running.wait_with_output().expect("it exits"));
    client.has_ready("end", 1);
}

#[test]
fn a_crash_does_not_separate_a_queue_from_its_pause() {
    let (source, mut target) = (Node::start(), Node::start());
    let definitions = json!({
        "queues": [{"name": "q", "paused": true, "arguments": {"x-dead-letter-exchange": "entry"}}],
        "exchanges": [{"name": "entry", "type": "direct"}],
        "bindings": batch_of_bindings("entry", "q"),
    });
    import(&source, &definitions);
    let (running, _client) = restore_until_entry(&source, &target, &target);
    target.restart();
    running.wait_with_output().expect("it exits");
    assert_eq!(target.ctl_ok(&["list_queues", "-s", "paused"]), "true\n");
}

#[test]
fn a_clean_mqtt_session_that_begins_during_a_restore_keeps_no_restored_subscription() {
    let (source, target) = (mqtt::start(""), mqtt::start(""));
    Connect::persistent("device").to(&source).subscribed("secret", 1).disconnect();
    // Each exchange precedes the one that is bound to it, so the subscription is restored several batches after `entry`.
    let chain = ["entry", "second", "third", "fourth", "amq.topic"];
    let mut bindings = Vec::new();
    for pair in chain.windows(2) {
        bindings.extend(batch_of_bindings(pair[0], "q"));
        bindings.push(binding(pair[1], pair[0], "exchange", "unused"));
    }
    let exchanges = Vec::from_iter(chain[..4].iter().map(|name| json!({"name": name, "type": "direct"})));
    import(&source, &json!({"queues": [{"name": "q"}], "exchanges": exchanges, "bindings": bindings}));
    let (running, _client) = restore_until_entry(&source, &target, &target);
    let mut device = Connect::clean("device").to(&target);
    // The restore can close the connection before its SUBACK.
    device.send(&mqtt::packet(0x82, &[&[0, 1, 0][..], &mqtt::string("public"), &[1]].concat()));
    running.wait_with_output().expect("it exits");
    eventually("the restored subscription is gone", || !target.ctl_ok(&["list_bindings"]).contains("secret"));
}

#[test]
fn a_user_gains_access_after_the_bindings_are_restored() {
    let (source, target) = (Node::start(), Node::start());
    declare(&source, "q", FieldTable::default());
    Wire::open(&source).call(queue_bind("q", "amq.topic", "#"));
    source.ctl_ok(&["add_user", "app", "secret"]);
    source.ctl_ok(&["set_permissions", "app", ".*", ".*", ".*"]);
    declare(&target, "events", FieldTable::default());
    let mut client = Wire::open(&target);
    client.call(queue_bind("events", "amq.rabbitmq.event", "permission.created"));
    client.call(queue_bind("events", "amq.rabbitmq.event", "binding.created"));
    client.call(consume("events", "observer").with(|m| m.no_ack = true));
    succeeds(restore(&target, &back_up(&source), &[]));
    let mut has_binding = false;
    loop {
        let event = client.delivery();
        if event.method.routing_key.as_str() == "permission.created" {
            break;
        }
        has_binding |= String::from_utf8_lossy(&event.raw_properties).contains("amq.topic");
    }
    assert!(has_binding);
}
