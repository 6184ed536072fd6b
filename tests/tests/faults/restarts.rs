//! Starting again with much to remember, or in another place.

use amq_protocol::protocol::{BasicProperties, confirm};
use serde_json::{Value, json};
use std::ffi::OsString;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{consume, publish, queue_declare};
use warrenmq_tests::{Node, Setup, Wire, With, eventually};

const QUEUES: usize = 10_000;

fn name(number: usize) -> String {
    format!("q{number}")
}

fn persistent() -> BasicProperties {
    BasicProperties::default().with_delivery_mode(2)
}

/// Makes very many queues with two bindings each, and puts a message into some.
fn declare_many(node: &Node) {
    let queues: Vec<Value> = (0..QUEUES)
        .map(|n| json!({"name": name(n), "vhost": "/", "durable": true, "auto_delete": false, "arguments": {}}))
        .collect();
    let binding = |n: usize, source: &str| json!({"source": source, "vhost": "/", "destination": name(n), "destination_type": "queue", "routing_key": name(n), "arguments": {}});
    let bindings: Vec<Value> = (0..QUEUES).flat_map(|n| [binding(n, "amq.direct"), binding(n, "amq.topic")]).collect();
    let file = node.directory().join("definitions.json");
    let document = json!({"vhosts": [{"name": "/"}], "queues": queues, "bindings": bindings});
    std::fs::write(&file, document.to_string()).expect("the definitions are written");
    node.ctl_ok(&["import_definitions", file.to_str().expect("a path of text")]);

    let mut c = Wire::open(node);
    c.call(confirm::Select::default());
    for number in (0..QUEUES).step_by(20) {
        c.publish_with(publish("amq.direct", &name(number)), persistent(), name(number));
    }
    c.all_confirmed(1..=QUEUES as u64 / 20);
}

fn serves_them(node: &Node) {
    let mut c = Wire::open(node);
    c.call(confirm::Select::default());
    for (at, number) in (1..).zip((0..QUEUES).step_by(1000)) {
        c.publish_with(publish("amq.topic", &name(number)), persistent(), "after").all_confirmed(at..=at);
        assert_eq!(c.take_text(&name(number)), Some(name(number)));
        assert_eq!(c.take_text(&name(number)).as_deref(), Some("after"));
    }
}

/// RabbitMQ needed hours to start with tens of thousands of queues. Here a client is served at once, and the deadline of the tests is the limit.
#[test]
fn a_node_with_very_many_queues_and_bindings_serves_soon_after_a_kill() {
    let mut node = Node::start();
    declare_many(&node);
    node.restart();
    serves_them(&node);
}

#[test]
fn a_cluster_with_very_many_queues_and_bindings_serves_soon_after_all_nodes_were_killed() {
    let mut cluster = Cluster::start();
    declare_many(cluster.node(0));
    (0..3).for_each(|number| cluster.kill(number));
    cluster.start_missing();
    serves_them(cluster.node(1));
}

/// A container gets another host name with each start, and a volume may move to another machine.
#[test]
fn data_belongs_to_the_node_whatever_its_name_is_now() {
    let named = |name: &str| {
        let environment = vec![(OsString::from("RABBITMQ_NODENAME"), OsString::from(name))];
        Setup { environment, ..Setup::default() }
    };
    let mut node = Node::start_as(named("rabbit@pod-1"));
    let mut c = Wire::open(&node);
    c.call(queue_declare("q").with(|m| m.durable = true));
    c.call(confirm::Select::default());
    c.publish_with(publish("", "q"), persistent(), "kept");
    c.all_confirmed(1..=1);
    node.ctl_ok(&["add_user", "anna", "secret"]);
    node.restart_as(named("hare@pod-2.example")).expect("the name is not the identity");
    assert_eq!(Wire::open(&node).take_text("q").as_deref(), Some("kept"));
    assert!(node.ctl_ok(&["list_users"]).contains("anna"));
    let status = node.ctl_ok(&["cluster_status"]);
    assert!(status.contains("hare@pod-2.example") && !status.contains("pod-1"), "{status}");
}

#[test]
fn a_node_of_a_cluster_may_get_another_name_and_address() {
    let mut cluster = Cluster::start();
    let mut c = Wire::open(cluster.node(0));
    c.call(queue_declare("q").with(|m| m.durable = true));
    c.call(confirm::Select::default());
    c.publish_with(publish("", "q"), persistent(), "kept").all_confirmed(1..=1);
    cluster.stop(2);
    cluster.rename(2, "moved");
    cluster.start_missing();
    eventually("the others know it again", || {
        (0..3).map(|number| cluster.status(number)).all(|status| {
            status.contains("Running Nodes\n\na\nb\nmoved\n") && status.matches("has all data").count() == 3
        })
    });
    // It has a vote as before.
    cluster.kill(0);
    assert_eq!(Wire::open(cluster.node(2)).take_text("q").as_deref(), Some("kept"));
}

/// Each kept the whole frame of the log that it was read with, and so the backlog of all other queues.
#[test]
fn messages_that_are_read_back_take_no_more_memory_than_their_own() {
    const MESSAGES: u64 = 2000;
    let at_once = vec![("_RJEM_MALLOC_CONF".into(), "dirty_decay_ms:0".into())];
    let mut node = Node::start_as(Setup { environment: at_once, ..Setup::default() });
    let mut c = Wire::open(&node);
    for queue in ["small", "large"] {
        c.call(queue_declare(queue).with(|m| m.durable = true));
    }
    c.call(confirm::Select::default());
    let large = "x".repeat(100_000);
    for _ in 0..MESSAGES {
        c.publish("", "large", &large).publish("", "small", &large[..500]);
    }
    c.all_confirmed(1..=2 * MESSAGES);
    node.restart();
    let (mut c, before) = (Wire::open(&node), node.resident_bytes());
    c.call(consume("small", "holds"));
    (0..MESSAGES).for_each(|_| assert_eq!(c.delivery().body.len(), 500));
    let grown = node.resident_bytes().saturating_sub(before);
    assert!(grown < 100 << 20, "{grown} bytes for a megabyte of messages");
}

#[test]
fn a_queue_does_not_expire_while_its_node_waits_for_clients_to_close() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let node = Node::start_as(Setup::on(&directory.path().join("data")));
    let mut busy = Wire::open(&node);
    busy.call(queue_declare("q").with(|m| m.durable = true));
    busy.call(consume("q", "worker"));
    node.ctl_ok(&["set_policy", "unused", "^q", r#"{"expires":4000}"#]);
    busy.publish("", "q", "kept");
    busy.delivery();
    busy.call(queue_declare("q-polled").with(|m| m.durable = true));
    // The client does not answer the close, so the stop takes five seconds.
    ["stop_app", "start_app"].into_iter().for_each(|command| _ = node.ctl_ok(&[command]));
    let mut client = Wire::open(&node);
    client.has_ready("q", 1);
    client.has_ready("q-polled", 0);
}

#[test]
fn a_queue_gets_its_whole_expiry_after_maintenance_mode() {
    let node = Node::start();
    node.ctl_ok(&["set_policy", "unused", "^q$", r#"{"expires":8000}"#]);
    let mut client = Wire::open(&node);
    client.call(queue_declare("q").with(|m| m.durable = true));
    client.close();
    // Nothing may happen when the expiry has passed since the declaration.
    for (command, seconds) in [("drain", 6), ("revive", 3)] {
        node.ctl_ok(&[command]);
        std::thread::sleep(std::time::Duration::from_secs(seconds));
    }
    Wire::open(&node).has_ready("q", 0);
}
