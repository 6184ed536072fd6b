//! Disk use when one message waits in many queues.

use std::fs;
use std::ops::Range;

use amq_protocol::protocol::confirm;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{queue_bind, queue_declare, queue_delete};
use warrenmq_tests::{Http, Node, Wire, With, eventually};

const SMALL_LOG: &str = "message_log.file_size = 1MiB\n";
const METRICS: &str = "prometheus.tcp.ip = 127.0.0.1\nprometheus.tcp.port = 0\n";
const QUEUES: usize = 120;
const MESSAGES: usize = 10;
const BODY_BYTES: usize = 20_000;
/// Each of up to twelve shards stores its own copy.
const STORED_BYTES: u64 = (12 * MESSAGES * BODY_BYTES) as u64;

fn body(number: usize) -> String {
    format!("{number:04}").repeat(BODY_BYTES / 4)
}

fn subscriber(number: usize) -> String {
    format!("subscriber-{number}")
}

fn publish_backlog(node: &Node) {
    let mut c = Wire::open(node);
    for name in (0..QUEUES).map(subscriber) {
        c.call(queue_declare(&name).with(|m| m.durable = true));
        c.call(queue_bind(&name, "amq.fanout", ""));
    }
    c.call(confirm::Select::default());
    (0..MESSAGES).for_each(|number| _ = c.publish("amq.fanout", "", body(number)));
    c.all_confirmed(1..=MESSAGES as u64);
}

/// Writes 16 MB that are no longer needed to the log. That is less than the backlog would be with one copy for each queue.
fn pass_traffic(node: &Node) {
    let mut c = Wire::open(node);
    c.call(queue_declare("traffic").with(|m| m.durable = true));
    c.call(confirm::Select::default());
    for number in 1..=80 {
        c.publish("", "traffic", vec![0; 200_000]).all_confirmed(number..=number);
    }
    c.call(queue_delete("traffic"));
}

fn await_compaction(node: &Node) {
    // The backlog was written to the first few files.
    let has_left = |number: u32| !node.data_dir().join(format!("log/{number:020}.log")).exists();
    eventually("the backlog leaves the log", || (1..=8).all(has_left));
    // A lagging node can have copied some of the traffic, which a later compaction removes.
    eventually("the segments store each message once", || (1..STORED_BYTES * 5 / 4).contains(&segment_bytes(node)));
}

fn segment_bytes(node: &Node) -> u64 {
    let segments = fs::read_dir(node.data_dir().join("segments")).expect("the directory exists");
    segments.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum()
}

fn received_bytes(node: &Node) -> u64 {
    let metrics = Http::told(node, "metrics for Prometheus").ask("GET", "/metrics", "").body;
    let value = metrics.lines().find_map(|line| line.strip_prefix("warrenmq_catch_up_received_bytes_total "));
    value.and_then(|value| value.parse().ok()).expect("the node has the metric")
}

fn assert_backlog(node: &Node, queues: Range<usize>) {
    let mut c = Wire::open(node);
    for name in queues.map(subscriber) {
        assert!(std::iter::from_fn(|| c.take_text(&name)).eq((0..MESSAGES).map(body)), "{name}");
    }
}

#[test]
fn a_backlog_from_before_a_restart_is_compacted_once_for_each_shard() {
    let mut node = Node::start_with(SMALL_LOG);
    publish_backlog(&node);
    node.restart();
    pass_traffic(&node);
    await_compaction(&node);
    assert_backlog(&node, 0..QUEUES / 4);
    node.restart();
    assert_backlog(&node, QUEUES / 4..QUEUES);
}

#[test]
fn every_replica_compacts_and_fetches_a_backlog_once_for_each_shard() {
    // The rate limit spreads the responses of a shard over several checkpoints, as a large backlog does.
    let mut cluster = Cluster::start_with(&format!("{SMALL_LOG}catch_up.max_rate = 4MiB\n{METRICS}"));
    publish_backlog(cluster.node(0));
    pass_traffic(cluster.node(0));
    cluster.nodes().into_iter().for_each(await_compaction);

    cluster.kill(2);
    cluster.lose_disk(2);
    cluster.start_missing();
    cluster.is_whole();
    let (node, one_copy) = (cluster.node(2), (MESSAGES * BODY_BYTES) as u64);
    // One copy for each queue would be ten times `STORED_BYTES`. A leader change can repeat a part of the transfer.
    let received = received_bytes(node);
    assert!((one_copy..3 * STORED_BYTES).contains(&received), "{received} bytes received");
    eventually("the new replicas store each message once", || {
        (one_copy..STORED_BYTES * 5 / 4).contains(&segment_bytes(node))
    });
    // The new replicas take over a part of the shards.
    cluster.kill(0);
    assert_backlog(cluster.node(2), 0..QUEUES);
}

#[test]
fn a_catch_up_keeps_its_shared_messages_while_the_leader_is_disconnected() {
    // The rate limit delays each shard's messages for most of a second after they have arrived.
    let config = format!("{SMALL_LOG}catch_up.max_rate = 256KiB\n{METRICS}");
    let (mut cluster, links) = Cluster::start_with_proxies(&config, |_| {});
    publish_backlog(cluster.node(0));
    pass_traffic(cluster.node(0));
    cluster.nodes().into_iter().for_each(await_compaction);

    cluster.kill(2);
    cluster.lose_disk(2);
    cluster.start_missing();
    let node = cluster.node(2);
    eventually("the catch-up has fetched messages", || received_bytes(node) >= (MESSAGES * BODY_BYTES) as u64);
    [0, 1].into_iter().for_each(|peer| links.sever(2, peer));
    eventually("the node notices the network partition", || !node.ctl(&["check_readiness"]).status.success());
    links.unblock(&[(2, 0), (0, 2), (2, 1), (1, 2)]);
    cluster.is_whole();
    // A new leader starts a new catch-up, which fetches an incomplete segment again. The limit therefore applies to each catch-up.
    let log = node.log();
    let completed = log.lines().filter(|line| line.contains("catch-up has fetched all missing data"));
    let largest = completed.filter_map(|line| line.split_once("received_bytes=")?.1.parse::<usize>().ok()).max();
    let largest = largest.expect("a catch-up has completed");
    assert!(largest < MESSAGES * BODY_BYTES * 3 / 2, "a catch-up received {largest} bytes");
}
