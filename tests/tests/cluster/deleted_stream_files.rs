//! A node whose oldest stream files were deleted by hand does not take that for retention.

use std::fs;

use amq_protocol::protocol::confirm;
use amq_protocol::types::AMQPValue;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{consume, qos, queue_declare, table, text};
use warrenmq_tests::{Node, Wire, With, eventually};

use crate::catch_up_and_repair::{BODY_BYTES, CONFIG, assert_has_all, await_compaction, body, files, scrub};

const MESSAGES_PER_SEGMENT: usize = 10;
const COUNT: usize = 160;

fn start() -> Cluster {
    let cluster = Cluster::start_with(CONFIG);
    let size = AMQPValue::LongLongInt((MESSAGES_PER_SEGMENT * BODY_BYTES) as i64);
    let arguments = table([("x-queue-type", text("stream")), ("x-stream-max-segment-size-bytes", size)]);
    // Every node must know the segment size before the first message.
    for node in cluster.nodes() {
        Wire::open(node).call(queue_declare("stream").with(|m| (m.durable, m.arguments) = (true, arguments.clone())));
    }
    cluster
}

fn fill(node: &Node) {
    let mut client = Wire::open(node);
    client.call(confirm::Select::default());
    for first in (0..COUNT).step_by(MESSAGES_PER_SEGMENT) {
        let end = first + MESSAGES_PER_SEGMENT;
        (first..end).for_each(|number| _ = client.publish("", "stream", body(number)));
        client.all_confirmed(first as u64 + 1..=end as u64);
    }
}

fn restart_without_segments(cluster: &mut Cluster, node: usize, segments: usize) {
    let dir = cluster.node(node).data_dir().join("streams");
    cluster.stop(node);
    files(&dir, "").iter().take(2 * segments).for_each(|path| fs::remove_file(path).expect("the file exists"));
    cluster.start_one(node);
}

#[test]
fn the_files_are_fetched_from_other_nodes() {
    let mut cluster = start();
    fill(cluster.node(0));
    await_compaction(cluster.node(0));
    for segments in [3, COUNT] {
        restart_without_segments(&mut cluster, 0, segments);
        eventually("the node repairs the stream", || cluster.node(0).log().contains("repaired corrupt or missing"));
        assert_has_all(cluster.node(0), "stream", COUNT);
    }
}

#[test]
fn only_the_messages_that_every_node_lacks_are_skipped() {
    let mut cluster = start();
    fill(cluster.node(0));
    let is_complete = |node: &Node| Wire::open(node).ready("stream") as usize == COUNT;
    eventually("all replicas are complete", || cluster.nodes().into_iter().all(is_complete));
    await_compaction(cluster.node(0));
    for node in [1, 2] {
        let all = files(&cluster.node(node).data_dir().join("streams"), "");
        all[..2].iter().for_each(|path| fs::remove_file(path).expect("the file exists"));
    }
    restart_without_segments(&mut cluster, 0, 3);
    let node = cluster.node(0);
    eventually("the node repairs the stream", || node.log().contains("repaired corrupt or missing"));
    let mut client = Wire::open(node);
    client.call(qos(1));
    client.call(consume("stream", "tag").with(|m| m.arguments = table([("x-stream-offset", text("first"))])));
    assert_eq!(client.delivery().text().parse(), Ok(MESSAGES_PER_SEGMENT));
    assert!(scrub(node).contains("Not repaired: 0"));
}

#[test]
fn a_single_node_reports_a_missing_directory() {
    let mut node = Node::start_with(CONFIG);
    let arguments = table([("x-queue-type", text("stream"))]);
    Wire::open(&node).call(queue_declare("stream").with(|m| (m.durable, m.arguments) = (true, arguments)));
    fill(&node);
    await_compaction(&node);
    let is_reported = |node: &Node| {
        String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).contains("files of a stream are missing")
    };
    node.kill();
    node.restart();
    assert!(!is_reported(&node));
    node.kill();
    fs::remove_dir_all(node.data_dir().join("streams")).expect("the directory exists");
    node.restart();
    assert!(is_reported(&node), "{}", node.log());
}

#[test]
fn a_file_that_was_moved_and_linked_is_not_missing() {
    let mut node = Node::start_with(CONFIG);
    let arguments = table([("x-queue-type", text("stream"))]);
    Wire::open(&node).call(queue_declare("stream").with(|m| (m.durable, m.arguments) = (true, arguments)));
    fill(&node);
    await_compaction(&node);
    node.kill();
    let elsewhere = tempfile::tempdir().expect("a temporary directory");
    for path in files(&node.data_dir().join("streams"), ".segment") {
        let target = elsewhere.path().join(path.file_name().expect("a file has a name"));
        fs::copy(&path, &target).and_then(|_| fs::remove_file(&path)).expect("the file can be moved");
        std::os::unix::fs::symlink(target, path).expect("the directory is writable");
    }
    node.restart();
    assert_has_all(&node, "stream", COUNT);
}
