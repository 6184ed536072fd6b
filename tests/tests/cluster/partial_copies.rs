//! A node that is catching up saves the messages that it already has, if all complete replicas of their shard are lost.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use amq_protocol::protocol::confirm;
use serde_json::Value;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::disk_faults::DiskFaults;
use warrenmq_tests::methods::{queue_declare, table, text};
use warrenmq_tests::node::binary;
use warrenmq_tests::{Node, Wire, With, eventually};

use crate::catch_up_and_repair::{BODY_BYTES, CONFIG, await_compaction, body, files, flip, newest_log_file};
use crate::scaling::{FACTOR_3, await_placement, join, names, number_of, publish_to_all, recover, shards, start};

/// Several times the size of the log.
const MESSAGES: usize = 400;

fn fill(node: &Node, kind: &str) {
    let mut client = Wire::open(node);
    client.call(queue_declare("q").with(|m| (m.durable, m.arguments) = (true, table([("x-queue-type", text(kind))]))));
    client.call(confirm::Select::default());
    for (tag, number) in (1..).zip(0..MESSAGES) {
        client.publish("", "q", body(number));
        client.all_confirmed(tag..=tag);
    }
}

/// The numbers of the messages in JSON lines.
fn numbers(lines: &[u8]) -> Vec<usize> {
    let messages = serde_json::Deserializer::from_slice(lines).into_iter::<Value>().map(|it| it.expect("JSON"));
    messages.map(|it| it["payload"].as_str().and_then(|body| body.parse().ok()).expect("a number")).collect()
}

/// Waits until `problems` names a path before this text.
#[track_caller]
fn reported_path(node: &Node, text: &str) -> PathBuf {
    let mut path = None;
    eventually(&format!("a problem has '{text}'"), || {
        let output = node.ctl(&["problems", "--formatter", "json"]).stdout;
        let problems: Vec<Value> = serde_json::from_slice(&output).unwrap_or_default();
        path = problems.iter().find_map(|it| Some(it["cause"].as_str()?.split_once(text)?.0.into()));
        path.is_some()
    });
    path.expect("it is reported")
}

/// Checks that the saved file has the first messages, and that `restore` imports it. Returns their number.
#[track_caller]
fn assert_has_saved_prefix(node: &Node) -> usize {
    let file = reported_path(node, " has messages of queue 'q' in virtual host '/'. The node was catching up");
    let saved = numbers(&std::fs::read(&file).expect("the file exists"));
    assert!(!saved.is_empty() && saved.iter().copied().eq(0..saved.len()), "{saved:?}");
    let target = Node::start();
    let mut client = Wire::open(&target);
    client.call(queue_declare("found").with(|m| m.durable = true));
    let mut restore = Command::new(binary());
    restore.args(["restore", "--queue", "found", "--from"]).arg(file).arg("--data-dir").arg(target.data_dir());
    assert!(restore.status().expect("the command runs").success());
    (0..saved.len()).for_each(|number| assert!(client.take_text("found") == Some(body(number)), "message {number}"));
    saved.len()
}

fn assert_repaired_node_keeps_all_messages(kind: &str) {
    let mut cluster = start(5, &format!("{CONFIG}{FACTOR_3}"));
    await_placement(cluster.node(0), "abcde", 3);
    fill(cluster.node(0), kind);
    let mut shard = None;
    eventually("a shard reports the queue", || {
        shard = shards(cluster.node(0)).into_iter().find(|shard| shard["queues"] == 1);
        shard.is_some()
    });
    let shard = shard.expect("it is reported");
    let [repaired, lost @ ..] = <[&str; 3]>::try_from(names(&shard["voters"])).expect("three voters").map(number_of);
    let await_all_data = |cluster: &Cluster| {
        eventually("all nodes have all data", || cluster.status(repaired).matches("has all data").count() == 5);
    };
    await_all_data(&cluster);
    await_compaction(cluster.node(repaired));
    let dir = cluster.node(repaired).data_dir();
    cluster.stop(repaired);
    flip(&newest_log_file(&dir), 20);
    // The catch-up of the queue would take many minutes.
    cluster.configure(repaired, "catch_up.max_rate = 1KiB");
    cluster.start_one(repaired);
    let group = format!("receiving a snapshot from the leader group={}", shard["shard"].as_u64().expect("an ID") + 1);
    eventually("the catch-up begins", || cluster.node(repaired).log().contains(&format!("{group} ")));
    assert!(!dir.join("quarantine-1/segments").exists(), "the repair has kept the segments in place");
    eventually("the metadata tolerates two failures", || {
        let status = cluster.node(repaired).ctl_ok(&["cluster_status", "--formatter", "json"]);
        let status: Value = serde_json::from_str(&status).expect("JSON");
        status["placement"]["metadata_voters"].as_array().is_some_and(|voters| voters.len() == 5)
    });

    lost.into_iter().for_each(|node| cluster.kill(node));
    let node = cluster.node(repaired);
    eventually("the shard is recovered", || {
        node.ctl(&["recover_shard", &shard["shard"].to_string(), "--accept-loss"]).status.success()
    });
    let saved = assert_has_saved_prefix(node);
    let quarantine = reported_path(node, " can have confirmed messages that the cluster lacks");
    let mut salvage = Command::new(binary());
    salvage.args(["salvage", "--json", "--streams"]).args(files(&quarantine.join("log"), ".log"));
    let logged = numbers(&salvage.output().expect("the command runs").stdout);
    assert_eq!((0..saved).chain(logged).collect::<BTreeSet<_>>(), (0..MESSAGES).collect());
}

#[test]
fn a_repaired_node_keeps_the_queue_messages_of_a_shard_that_is_recovered_during_its_catch_up() {
    assert_repaired_node_keeps_all_messages("quorum");
}

#[test]
fn a_repaired_node_keeps_the_stream_messages_of_a_shard_that_is_recovered_during_its_catch_up() {
    assert_repaired_node_keeps_all_messages("stream");
}

#[test]
fn a_failover_saves_the_messages_that_the_standby_has_fetched() {
    assert_failover_saves_fetched_messages("quorum", &[]);
}

#[test]
fn a_failover_with_accept_damage_saves_the_messages_that_the_standby_has_fetched() {
    assert_failover_saves_fetched_messages("quorum", &["--accept-damage"]);
}

#[test]
fn a_failover_with_accept_damage_saves_the_stream_chunks_that_the_standby_has_fetched() {
    assert_failover_saves_fetched_messages("stream", &["--accept-damage"]);
}

fn assert_failover_saves_fetched_messages(kind: &str, options: &[&str]) {
    const STANDBY: usize = 3;
    let mut cluster = Cluster::start_with(CONFIG);
    fill(cluster.node(0), kind);
    cluster.nodes().into_iter().for_each(await_compaction);
    join(&mut cluster, "d", &format!("{CONFIG}cluster.standby = true\ncatch_up.max_rate = 200KB\n"), 0);
    let dir = cluster.node(STANDBY).data_dir();
    eventually("the standby has fetched messages", || {
        !files(&dir.join("segments"), ".segment").is_empty() || !files(&dir, ".streams").is_empty()
    });
    (0..STANDBY).for_each(|node| cluster.kill(node));
    cluster.stop(STANDBY);

    let (succeeded, output) = recover(&cluster, STANDBY, &["--accept-loss"]);
    assert!(succeeded, "{output}");
    cluster.setup_mut(STANDBY).arguments.extend(options.iter().map(Into::into));
    cluster.start_one(STANDBY);
    assert!(assert_has_saved_prefix(cluster.node(STANDBY)) < MESSAGES, "the catch-up was incomplete");
}

/// A replica deletes the data of an earlier catch-up after ten seconds. The slow syncs make the save take longer.
#[test]
fn a_slow_save_does_not_lose_the_data_of_the_later_shards() {
    const QUEUES: usize = 144;
    const STANDBY: usize = 1;
    let Some(faults) = DiskFaults::new() else { return };
    let mut cluster = Cluster::empty();
    cluster.start_single_with("a", CONFIG);
    (0..8).for_each(|number| publish_to_all(cluster.node(0), QUEUES, &body(number)));
    await_compaction(cluster.node(0));
    join(&mut cluster, "b", &format!("{CONFIG}cluster.standby = true\ncatch_up.max_rate = 2MiB\n"), 0);
    let dir = cluster.node(STANDBY).data_dir();
    let fetched = || {
        let segments = files(&dir.join("segments"), ".segment").into_iter().filter_map(|path| path.metadata().ok());
        segments.map(|file| file.len() as usize / BODY_BYTES).sum::<usize>()
    };
    eventually("the standby has fetched half of the messages", || fetched() >= 4 * QUEUES);
    cluster.kill(0);
    cluster.stop(STANDBY);
    let fetched = fetched();

    let (succeeded, output) = recover(&cluster, STANDBY, &["--accept-loss"]);
    assert!(succeeded, "{output}");
    faults.attach(cluster.setup_mut(STANDBY));
    faults.delay_syncs(50);
    cluster.setup_mut(STANDBY).ready_timeout = Some(Duration::from_secs(180));
    cluster.start_one(STANDBY);
    let lines = |path| numbers(&std::fs::read(path).expect("the file exists")).len();
    let saved: usize = files(&dir.join("discarded"), "-partial.json").into_iter().map(lines).sum();
    let listed = cluster.node(STANDBY).ctl_ok(&["list_queues", "--silent", "messages"]);
    let queued: usize = listed.lines().map(|count| count.parse::<usize>().expect("a number")).sum();
    // The estimate includes the headers and the indexes of the segments.
    assert!(100 * (saved + queued) >= 90 * fetched, "{saved} saved and {queued} queued of about {fetched}");
}
