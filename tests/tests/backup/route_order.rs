//! A publisher that finds a restored exchange also finds its routes.

use std::process::Stdio;

use amq_protocol::protocol::{AMQPClass, confirm};
use serde_json::{Value, json};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::exchange_declare;
use warrenmq_tests::wire::Payload;
use warrenmq_tests::{Node, Wire, With as _};

use crate::safeguards::back_up;
use crate::{command, succeeds};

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
    let path = node.directory().join("definitions.json");
    std::fs::write(&path, definitions.to_string()).expect("written");
    node.ctl_ok(&["import_definitions", path.to_str().expect("UTF-8")]);
    node
}

#[test]
fn a_restored_exchange_routes_its_first_message() {
    let (source, cluster) = (source(), Cluster::start());
    cluster.is_whole();
    let [_, restoring, serving] = cluster.nodes();
    let mut restore = command("restore", &restoring.data_dir(), &back_up(&source), &[]);
    let mut restore = restore.stderr(Stdio::piped()).spawn().expect("it runs");
    let mut client = loop {
        let has_exited = restore.try_wait().expect("a status").is_some();
        let mut client = Wire::open(serving);
        client.call(confirm::Select::default());
        client.send(exchange_declare("entry", "direct").with(|m| m.passive = true));
        if let (_, Payload::Method(AMQPClass::Exchange(_))) = client.event() {
            break client;
        }
        assert!(!has_exited, "the restore has not created the exchange");
    };
    client.publish("entry", "last", "first").all_confirmed(1..=1);
    succeeds(restore.wait_with_output().expect("it exits"));
    client.has_ready("end", 1);
}
