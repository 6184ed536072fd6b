//! Connections that the log thread hosts, and what the log writes with and without direct I/O.

use std::fs;

use amq_protocol::protocol::{basic, confirm};
use tempfile::TempDir;
use warrenmq_tests::methods::{ack, consume, queue_declare};
use warrenmq_tests::node::Setup;
use warrenmq_tests::power::{Failure, environment, shim};
use warrenmq_tests::{Http, Node, Wire, With, eventually};

/// A node whose syncs take no time, so that it hosts connections on any disk. They hang while the file `hang` exists.
fn node_with_fast_disk() -> Option<(Node, TempDir)> {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let data = directory.path().join("data");
    let failure = Failure { after: 0, seed: 1, some: false, delay_us: 0, lies: false };
    let mut environment = environment(shim()?, &data, &directory.path().join("attic"), &failure);
    environment.push(("PF_HANG_SYNC".into(), directory.path().join("hang").into()));
    let config =
        Setup::config("prometheus.tcp.ip = 127.0.0.1\nprometheus.tcp.port = 0\nmessage_log.direct_io = false\n");
    Some((Node::start_as(Setup { data_dir: Some(data), environment, ..config }), directory))
}

fn hosted_connections(node: &Node) -> u32 {
    let text = Http::told(node, "metrics for Prometheus").ask("GET", "/metrics", "").body;
    text.lines().find_map(|line| line.strip_prefix("warrenmq_log_hosted_connections ")?.parse().ok()).expect("a gauge")
}

/// Publishes to the durable queue `q` until the connection is hosted. Returns the number of messages.
fn publish_until_hosted(node: &Node, c: &mut Wire) -> u32 {
    let mut published = 0;
    eventually("the connection is hosted", || {
        for _ in 0..4 {
            c.publish("", "q", "body");
            let _: basic::Ack = c.expect();
            published += 1;
        }
        hosted_connections(node) == 1
    });
    published
}

fn publisher(node: &Node) -> Wire {
    let mut c = Wire::open(node);
    c.call(queue_declare("q").with(|m| m.durable = true));
    c.call(confirm::Select::default());
    c
}

#[test]
fn a_hosted_connection_is_served_while_the_disk_hangs() {
    let Some((node, directory)) = node_with_fast_disk() else { return };
    let mut c = publisher(&node);
    c.call(queue_declare("transient"));
    c.open_channel(2).on(2).call(consume("transient", "c").with(|m| m.no_ack = true));
    c.on(1);
    let published = publish_until_hosted(&node, &mut c);
    fs::write(directory.path().join("hang"), "").expect("the test's own file");
    c.publish("", "q", "waits for the disk");
    eventually("the connection is evicted", || hosted_connections(&node) == 0);
    c.on(2).publish("", "transient", "does not");
    assert_eq!(c.delivery().body, b"does not");
    fs::remove_file(directory.path().join("hang")).expect("the test's own file");
    let _: basic::Ack = c.on(1).expect();
    let again = publish_until_hosted(&node, &mut c);
    c.has_ready("q", published + 1 + again);
}

#[test]
fn a_hosted_connection_is_released_when_it_is_idle_and_when_it_ends() {
    let Some((node, _directory)) = node_with_fast_disk() else { return };
    let mut c = publisher(&node);
    let mut published = publish_until_hosted(&node, &mut c);
    eventually("the idle connection is evicted", || hosted_connections(&node) == 0);
    published += publish_until_hosted(&node, &mut c);
    c.call(consume("q", "c"));
    let tag = c.delivery().method.delivery_tag;
    c.send(ack(tag));
    (1..published).for_each(|_| _ = c.delivery());
    drop(c);
    Wire::open(&node).has_ready("q", published - 1);
    eventually("the closed connection is gone", || hosted_connections(&node) == 0);
}

#[test]
fn messages_of_all_sizes_survive_a_crash_with_and_without_direct_io() {
    const SIZES: [usize; 8] = [10, 5000, 20_000, 49_152, 3, 70_000, 3 << 20, 131_064];
    let body = |size: usize| (0..size).map(|at| (at % 251 + size) as u8).collect::<Vec<u8>>();
    for direct_io in [true, false] {
        let mut node = Node::start_with(&format!("message_log.direct_io = {direct_io}\n"));
        let mut c = publisher(&node);
        SIZES.iter().for_each(|size| _ = c.publish("", "q", body(*size)));
        c.all_confirmed(1..=SIZES.len() as u64);
        node.kill();
        node.restart();
        let mut c = Wire::open(&node);
        c.call(consume("q", "c"));
        for size in SIZES {
            assert!(c.delivery().body == body(size), "{size} bytes, direct_io = {direct_io}");
        }
    }
}
