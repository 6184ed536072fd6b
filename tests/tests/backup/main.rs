//! `warrenmq backup` and `warrenmq restore`, against running nodes and clusters.

mod clusters;
mod connected_clients;
mod contents;
mod corruption;
mod failures;
mod federation;
mod imports;
mod live_clusters;
mod live_queues;
mod live_routes;
mod node_selection;
mod partitions;
mod policies;
mod reconnected_clients;
mod repetition;
mod replacement;
mod retained;
mod round_trip;
mod route_order;
mod safeguards;
mod storage_limit;
mod streams;
mod upgrades;
mod users;

use std::path::Path;
use std::process::{Command, Output};

use amq_protocol::protocol::{BasicProperties, basic, confirm};
use amq_protocol::types::FieldTable;
use serde_json::Value;
use warrenmq_tests::methods::{cancel, consume, publish, queue_declare};
use warrenmq_tests::node::binary;
use warrenmq_tests::wire::Message;
use warrenmq_tests::{Node, Wire, With as _};

/// `warrenmq backup --to PATH` or `warrenmq restore --from PATH` for the node in a data directory.
fn command(name: &str, data_dir: &Path, path: &Path, options: &[&str]) -> Command {
    let mut command = Command::new(binary());
    command.args([name, if name == "backup" { "--to" } else { "--from" }]).arg(path);
    command.arg("--data-dir").arg(data_dir).args(options);
    command
}

fn backup(node: &Node, path: &Path, options: &[&str]) -> Output {
    command("backup", &node.data_dir(), path, options).output().expect("the binary runs")
}

fn restore(node: &Node, path: &Path, options: &[&str]) -> Output {
    command("restore", &node.data_dir(), path, options).output().expect("the binary runs")
}

/// The standard error of a command that must succeed.
#[track_caller]
fn succeeds(output: Output) -> String {
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{}: {text}", output.status);
    text
}

/// The standard error of a command that must exit with 1.
#[track_caller]
fn fails(output: Output) -> String {
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{text}");
    text
}

/// The contents of a backup that must be valid.
#[track_caller]
fn verified(path: &Path) -> Value {
    let output =
        Command::new(binary()).args(["backup", "verify", "--json"]).arg(path).output().expect("the binary runs");
    succeeds(output.clone());
    serde_json::from_slice(&output.stdout).expect("JSON")
}

/// Declares a durable queue.
#[track_caller]
fn declare(node: &Node, queue: &str, arguments: FieldTable) {
    Wire::open(node).call(queue_declare(queue).with(|m| (m.durable, m.arguments) = (true, arguments)));
}

/// Publishes messages, and waits for their confirms.
#[track_caller]
fn publish_all(node: &Node, exchange: &str, key: &str, messages: impl IntoIterator<Item = (BasicProperties, Vec<u8>)>) {
    let (mut client, mut count) = (Wire::open(node), 0);
    client.call(confirm::Select::default());
    for (properties, body) in messages {
        client.publish_with(publish(exchange, key), properties, body);
        count += 1;
    }
    client.all_confirmed(1..=count);
}

/// The body of message `number`, padded to `bytes`.
fn body(number: usize, bytes: usize) -> Vec<u8> {
    format!("<{number:07}>").into_bytes().with(|body| body.resize(bytes.max(body.len()), b'a' + (number % 26) as u8))
}

/// Publishes numbered messages to a queue.
#[track_caller]
fn fill(node: &Node, queue: &str, numbers: std::ops::Range<usize>, bytes: usize) {
    publish_all(node, "", queue, numbers.map(|number| (BasicProperties::default(), body(number, bytes))));
}

/// Consumes all ready messages of a queue.
#[track_caller]
fn drain(node: &Node, queue: &str) -> Vec<Message<basic::Deliver>> {
    let mut client = Wire::open(node);
    let count = client.ready(queue);
    // A leader change can repeat deliveries with automatic acknowledgement.
    client.call(consume(queue, "drain"));
    let messages = (0..count).map(|_| client.delivery()).collect();
    client.call(cancel("drain"));
    client.send(basic::Ack { delivery_tag: 0, multiple: true });
    client.close();
    messages
}

/// Consumes a queue, and checks that it had exactly these numbered messages.
#[track_caller]
fn assert_holds(node: &Node, queue: &str, numbers: impl IntoIterator<Item = usize>, bytes: usize) {
    let found: Vec<_> = drain(node, queue).into_iter().map(|message| message.body).collect();
    let expected: Vec<_> = numbers.into_iter().map(|number| body(number, bytes)).collect();
    assert_eq!(found.len(), expected.len(), "the number of messages in {queue}");
    assert_eq!(found.iter().zip(&expected).position(|(found, expected)| found != expected), None, "in {queue}");
}
