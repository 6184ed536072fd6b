//! What the queues of a shard do after it has been without a majority, while the rest of the cluster has worked.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use amq_protocol::types::AMQPValue;
use serde_json::Value;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::http::{Http, WITH_API};
use warrenmq_tests::methods::{queue_declare, table, text};
use warrenmq_tests::{Node, Wire, With, eventually, eventually_within};

use crate::scaling::{FACTOR_3, QUEUES, await_placement, leader_of, names, number_of, publish_to_all, shards, start};

fn declare(node: &Node, name: &str, expiry: Duration) {
    let expiry = AMQPValue::LongLongInt(expiry.as_millis().try_into().expect("a short duration"));
    let arguments = table([("x-expires", expiry), ("x-queue-leader-locator", text("balanced"))]);
    Wire::open(node).call(queue_declare(name).with(|m| (m.durable, m.arguments) = (true, arguments)));
}

fn queues(node: &Node) -> Vec<String> {
    let listed = node.ctl_ok(&["list_queues", "--silent", "name"]);
    listed.lines().map(str::to_owned).collect()
}

/// Lets an unused queue expire, which measures time on the cluster's clock.
fn await_expiry(node: &Node, expiry: Duration) {
    declare(node, "timer", expiry);
    eventually_within(expiry + Duration::from_secs(60), "the queue expires", || {
        std::thread::sleep(Duration::from_millis(250));
        !queues(node).contains(&"timer".to_owned())
    });
}

/// Five nodes, of which two with a replica of shard 0 are down.
struct Outage {
    cluster: Cluster,
    lost: Vec<usize>,
    observer: usize,
    /// The queues without a majority.
    unavailable: Vec<String>,
}

impl Outage {
    /// Declares queues with an expiry, and returns when the outage has lasted for `duration`.
    fn begin(expiry: Duration, duration: Duration) -> Self {
        let mut cluster = start(5, FACTOR_3);
        let placed = await_placement(cluster.node(0), "abcde", 3);
        let mut lost: Vec<usize> = names(&placed[0]["replicas"]).into_iter().map(number_of).collect();
        let observer = (0..5).find(|node| !lost.contains(node)).expect("two nodes have no replica");
        lost.truncate(2);
        (0..QUEUES).for_each(|number| declare(cluster.node(observer), &format!("q{number}"), expiry));
        lost.iter().for_each(|node| cluster.kill(*node));
        let node = cluster.node(observer);
        let problems = || String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).into_owned();
        eventually("the shard is reported", || problems().contains("Shard 0 has "));
        await_expiry(node, duration);
        let (report, mut unavailable) = (problems(), queues(node));
        let is_reported = |queue: &String| {
            report.lines().any(|line| line.contains("\tShard ") && line.contains(&format!("'{queue}'")))
        };
        unavailable.retain(is_reported);
        assert!(!unavailable.is_empty(), "{report}");
        Self { cluster, lost, observer, unavailable }
    }

    /// Checks that the affected queues still exist `duration` after all shards have a leader.
    fn assert_queues_outlast(&self, duration: Duration) {
        let node = self.cluster.node(self.observer);
        eventually("all shards have a leader", || shards(node).iter().all(|shard| leader_of(shard).is_some()));
        await_expiry(node, duration);
        let (remaining, unavailable) = (queues(node), &self.unavailable);
        assert!(unavailable.iter().all(|queue| remaining.contains(queue)), "{remaining:?} of {unavailable:?}");
    }
}

#[test]
fn a_queue_does_not_expire_directly_after_the_outage_of_its_shard() {
    let mut outage = Outage::begin(Duration::from_secs(25), Duration::from_secs(25));
    outage.lost.iter().for_each(|node| outage.cluster.begin_to_start(*node));
    outage.assert_queues_outlast(Duration::from_secs(6));
}

#[test]
fn the_expiry_of_a_queue_starts_again_after_the_recovery_of_its_shard() {
    let outage = Outage::begin(Duration::from_secs(60), Duration::from_secs(28));
    let node = outage.cluster.node(outage.observer);
    let lost_voters =
        |shard: &Value| names(&shard["voters"]).into_iter().filter(|it| outage.lost.contains(&number_of(it))).count();
    for shard in shards(node).iter().filter(|shard| lost_voters(shard) == 2) {
        node.ctl_ok(&["recover_shard", &shard["shard"].to_string(), "--accept-loss"]);
    }
    // The grace period after an outage is 30 seconds.
    outage.assert_queues_outlast(Duration::from_secs(34));
}

#[test]
fn no_new_queue_goes_to_a_shard_whose_leader_has_just_lost_its_followers() {
    let mut cluster = start(5, FACTOR_3);
    let placed = await_placement(cluster.node(0), "abcde", 3);
    let mut lost: Vec<usize> = names(&placed[0]["replicas"]).into_iter().map(number_of).collect();
    let observer = (0..5).find(|node| !lost.contains(node)).expect("two nodes have no replica");
    lost.retain(|node| Some(*node) != leader_of(&placed[0]));
    let disconnects = |cluster: &Cluster| cluster.node(observer).log().matches("node down").count();
    let before = disconnects(&cluster);
    lost.iter().for_each(|node| cluster.kill(*node));
    eventually("the node has noticed both failures", || disconnects(&cluster) >= before + 2);
    publish_to_all(cluster.node(observer), 2 * QUEUES, "confirmed");
}

#[test]
fn no_new_queue_goes_to_a_shard_whose_followers_are_silent() {
    let cluster = start(5, FACTOR_3);
    let placed = await_placement(cluster.node(0), "abcde", 3);
    let mut lost: Vec<usize> = names(&placed[0]["replicas"]).into_iter().map(number_of).collect();
    let observer = cluster.node((0..5).find(|node| !lost.contains(node)).expect("two nodes have no replica"));
    lost.retain(|node| Some(*node) != leader_of(&placed[0]));
    cluster.node(lost[0]).freeze_while(|| {
        cluster.node(lost[1]).freeze_while(|| {
            // The fault is silence for more than an election timeout. The connections close only after five seconds.
            std::thread::sleep(Duration::from_secs(2));
            publish_to_all(observer, 2 * QUEUES, "confirmed");
        });
    });
}

#[test]
fn reads_of_an_unavailable_stream_do_not_block_its_recovery() {
    const READERS: usize = 32;
    let mut cluster = start(5, &format!("{FACTOR_3}{WITH_API}"));
    await_placement(cluster.node(0), "abcde", 3);
    let arguments = table([("x-queue-type", text("stream"))]);
    Wire::open(cluster.node(0)).call(queue_declare("s").with(|m| (m.durable, m.arguments) = (true, arguments)));
    let find_shard = || shards(cluster.node(0)).into_iter().find(|shard| shard["queues"] == 1);
    eventually("a shard reports the stream", || find_shard().is_some());
    let shard = find_shard().expect("it is reported");
    let replicas: Vec<usize> = names(&shard["replicas"]).into_iter().map(number_of).collect();
    replicas[1..].iter().for_each(|node| cluster.kill(*node));
    let node = cluster.node((0..5).find(|node| !replicas.contains(node)).expect("two nodes have no replica"));
    let id = shard["shard"].to_string();
    let describes_loss = || String::from_utf8_lossy(&node.ctl(&["recover_shard", &id]).stderr).contains("'s'");
    eventually("the shard has no majority", describes_loss);

    let (http, failed_reads, is_done) = (Http::of(node), AtomicUsize::new(0), AtomicBool::new(false));
    let output = std::thread::scope(|scope| {
        for _ in 0..READERS {
            scope.spawn(|| {
                // The limit ends the thread if the test fails.
                for _ in (0..30).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                    http.ask("GET", "/api/queues/%2F/s/messages", "");
                    failed_reads.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        eventually("each reader has failed twice", || failed_reads.load(Ordering::Relaxed) >= 2 * READERS);
        let output = node.ctl(&["recover_shard", &id, "--accept-loss"]);
        is_done.store(true, Ordering::Relaxed);
        output
    });
    assert!(output.status.success(), "{output:?}");
}
