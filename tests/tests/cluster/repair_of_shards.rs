//! A repair at startup, and a restart during a move, keep the node's segments and streams. They can have the only intact copy of a message.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::time::{Duration, Instant};

use amq_protocol::protocol::confirm;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{queue_declare, table, text};
use warrenmq_tests::{Wire, With, eventually};

use crate::bad_blocks::locate;
use crate::catch_up_and_repair::{
    self, CONFIG, NAMES, assert_has_all, await_compaction, body, declare, files, flip, newest_log_file, scrub,
};
use crate::scaling::{FACTOR_3, await_added_shards, await_placement, names, number_of, shards, start};

const QUEUES: usize = 24;
const MESSAGES: usize = 40;

/// Fills queues and streams in all shards, with many times the size of the log.
fn fill(cluster: &Cluster) {
    let mut client = Wire::open(cluster.node(0));
    let names: Vec<String> = (0..QUEUES).map(|number| format!("q{number}")).collect();
    for (number, name) in names.iter().enumerate() {
        let kind = if number < QUEUES / 2 { "quorum" } else { "stream" };
        let arguments = table([("x-queue-type", text(kind)), ("x-queue-leader-locator", text("balanced"))]);
        client.call(queue_declare(name).with(|m| (m.durable, m.arguments) = (true, arguments)));
    }
    client.call(confirm::Select::default());
    for number in 0..MESSAGES {
        names.iter().for_each(|name| _ = client.publish("", name, body(number)));
        client.all_confirmed((number * QUEUES + 1) as u64..=((number + 1) * QUEUES) as u64);
    }
}

/// Corrupts the log of a node, and checks the files that its repair has kept. `nodes` has the names of all members.
#[track_caller]
fn assert_repair_keeps_files(cluster: &mut Cluster, nodes: &str, number: usize) {
    let await_data = |cluster: &Cluster| {
        let placed = await_placement(cluster.node(number), nodes, 3);
        eventually("all nodes have all data", || cluster.status(number).matches("has all data").count() == nodes.len());
        placed.iter().map(|shard| names(&shard["replicas"]).into_iter().any(|it| number_of(it) == number)).collect()
    };
    let assigned: Vec<bool> = await_data(cluster);
    await_compaction(cluster.node(number));
    let dir = cluster.node(number).data_dir();
    cluster.kill(number);
    // An open file shows whether it was deleted, even if a new one has taken its name.
    let open = |path| File::open(path).expect("the file exists");
    let streams: Vec<File> = files(&dir.join("streams"), ".segment").into_iter().map(open).collect();
    flip(&newest_log_file(&dir), 20);
    cluster.start_one(number);
    eventually("the repair is complete", || cluster.node(number).log().contains("repaired corruption in stored data"));
    let inherited: Vec<bool> = await_data(cluster);
    assert!(assigned.iter().zip(&inherited).all(|(before, after)| after >= before), "{assigned:?}, then {inherited:?}");

    assert!(!dir.join("quarantine-1/segments").exists(), "the files were quarantined");
    let kept = streams.iter().filter(|file| file.metadata().is_ok_and(|it| it.nlink() > 0)).count();
    assert!(kept > 0 && kept == streams.len(), "{kept} of {} streams", streams.len());
    // Compaction can rewrite segments, so only the log shows whether they were reused.
    let (log, placed) = (cluster.node(number).log(), shards(cluster.node(number)));
    let parse = |line: &str| {
        let (shard, bytes) = line.split_once("all missing data shard=")?.1.split_once(" received_bytes=")?;
        Some((shard.parse::<usize>().ok()?, bytes.parse::<u64>().ok()?))
    };
    let fetched: Vec<_> = log.lines().filter_map(parse).filter(|(shard, _)| assigned[*shard]).collect();
    assert!(!fetched.is_empty(), "{log}");
    for (shard, bytes) in fetched {
        let stored = placed[shard]["bytes"].as_u64().expect("a size");
        assert!(
            stored == 0 || 10 * bytes < 9 * stored,
            "shard {shard} has {stored} bytes, and the node has fetched {bytes}"
        );
    }
    let report = scrub(cluster.node(number));
    assert!(report.contains("Corruption repaired: 0. Not repaired: 0"), "{report}");
    assert_has_all(cluster.node(number), "q0", MESSAGES);
}

#[test]
fn a_repair_keeps_the_files_of_added_shards() {
    let mut cluster = Cluster::start_with(&format!("{CONFIG}cluster.shards = {QUEUES}\n"));
    await_added_shards(cluster.node(0), QUEUES);
    fill(&cluster);
    assert_repair_keeps_files(&mut cluster, "abc", 2);
}

#[test]
fn a_repair_keeps_the_files_of_a_node_that_stores_some_shards() {
    let mut cluster = start(5, &format!("{CONFIG}{FACTOR_3}"));
    await_placement(cluster.node(0), "abcde", 3);
    fill(&cluster);
    assert_repair_keeps_files(&mut cluster, "abcde", 2);
}

/// The new member has never seen the record of its predecessor.
#[test]
fn a_repair_keeps_the_files_of_a_node_that_leads_the_metadata_at_once() {
    let mut cluster = start(5, &format!("{CONFIG}{FACTOR_3}"));
    await_placement(cluster.node(0), "abcde", 3);
    fill(&cluster);
    [0, 1, 3, 4].into_iter().for_each(|number| _ = cluster.node(number).ctl_ok(&["drain"]));
    assert_repair_keeps_files(&mut cluster, "abcde", 2);
}

#[test]
fn a_repair_keeps_the_files_of_a_node_in_a_zone() {
    let config = |zone| format!("{CONFIG}{FACTOR_3}node_tags.az = {zone}\nquorum_queue.member_placement_tag = az\n");
    let mut cluster = Cluster::start_many(&['x', 'x', 'y', 'y', 'z', 'z'].map(config), |_| ());
    await_placement(cluster.node(0), "abcdef", 3);
    fill(&cluster);
    assert_repair_keeps_files(&mut cluster, "abcdef", 2);
}

#[test]
fn a_repair_keeps_the_files_of_a_recovered_shard() {
    // Five metadata voters tolerate the two failures.
    let mut cluster = start(5, &format!("{CONFIG}{FACTOR_3}"));
    let voters = await_placement(cluster.node(0), "abcde", 3)[0]["voters"].clone();
    let [survivor, lost @ ..] = <[&str; 3]>::try_from(names(&voters)).expect("three voters").map(number_of);
    lost.into_iter().for_each(|node| cluster.kill(node));
    eventually("the shard is recovered", || {
        cluster.node(survivor).ctl(&["recover_shard", "0", "--accept-loss"]).status.success()
    });
    cluster.start_missing();
    // The return of the two nodes can move the shard away from the survivor.
    let repaired = number_of(names(&await_placement(cluster.node(0), "abcde", 3)[0]["replicas"])[0]);
    fill(&cluster);
    eventually("the shard has messages", || shards(cluster.node(0))[0]["bytes"] != 0);
    let reported = |cluster: &Cluster| {
        let problems = cluster.node(repaired).ctl(&["problems", "--formatter", "json"]).stdout;
        String::from_utf8_lossy(&problems).matches("discarded_messages").count()
    };
    let before = reported(&cluster);
    assert_repair_keeps_files(&mut cluster, "abcde", repaired);
    assert_eq!(reported(&cluster), before, "the recovery has preceded the repair, so the node saves nothing");
}

#[test]
fn the_other_replicas_wait_for_the_intact_copy_of_a_repaired_node() {
    const COUNT: usize = 200;
    let mut cluster = Cluster::start_with(CONFIG);
    declare(cluster.node(0));
    catch_up_and_repair::fill(cluster.node(0), 0..COUNT);
    cluster.is_whole();
    cluster.nodes().into_iter().for_each(await_compaction);
    let dir = cluster.node(2).data_dir();
    cluster.stop(2);
    flip(&newest_log_file(&dir), 20);
    for (node, directory) in [0, 1].into_iter().flat_map(|node| [(node, "segments"), (node, "streams")]) {
        let (path, offset) = locate(&cluster.node(node).data_dir().join(directory), ".segment", 17);
        flip(&path, offset);
    }
    let is_found = |node: usize| cluster.node(node).log().matches("found corruption").count() >= 2;
    for node in 0..2 {
        cluster.node(node).ctl(&["scrub", "--timeout", "1"]);
        eventually("the node has found both corrupt messages", || is_found(node));
    }
    // The catch-up outlasts the ten seconds in which the others wait for the former member.
    cluster.configure(2, "catch_up.max_rate = 1KiB");
    cluster.start_one(2);
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(15) {
        cluster.node(0).ctl_ok(&["ping"]);
        (0..2).map(|node| cluster.node(node).log()).for_each(|log| assert!(!log.contains("are lost"), "{log}"));
    }
    cluster.stop(2);
    cluster.configure(2, "catch_up.max_rate = 100MiB");
    cluster.start_one(2);
    cluster.is_whole();
    NAMES.into_iter().for_each(|name| assert_has_all(cluster.node(0), name, COUNT));
}

#[test]
fn a_restart_keeps_what_a_node_has_fetched_for_a_move() {
    let mut cluster = start(4, &format!("{CONFIG}{FACTOR_3}"));
    await_placement(cluster.node(0), "abcd", 3);
    cluster.node(0).ctl_ok(&["shrink", "d"]);
    let dir = cluster.node(3).data_dir();
    declare(cluster.node(0));
    catch_up_and_repair::fill(cluster.node(0), 0..300);
    (0..3).for_each(|number| await_compaction(cluster.node(number)));
    cluster.stop(3);
    cluster.configure(3, "catch_up.max_rate = 100KB");
    cluster.start_one(3);
    // The node must then store every shard.
    eventually("a reaches d", || cluster.node(0).ctl(&["grow", "d", "all"]).status.success());
    cluster.node(0).ctl(&["shrink", "c", "--timeout", "1"]);
    eventually("the node has fetched messages", || !files(&dir.join("segments"), ".segment").is_empty());
    cluster.stop(3);
    let fetched = files(&dir.join("segments"), ".segment");
    let oldest = File::open(&fetched[0]).expect("the file exists");
    cluster.start_one(3);
    assert!(oldest.metadata().is_ok_and(|it| it.nlink() > 0), "the start has deleted {fetched:?}");
}
