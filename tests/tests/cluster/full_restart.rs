//! The first election after all nodes have stopped must not prefer a log that has lost confirmed messages.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::process::Command;

use amq_protocol::protocol::confirm;
use warrenmq_tests::clock::FakeClock;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{queue_declare, queue_delete};
use warrenmq_tests::node::binary;
use warrenmq_tests::{Node, Starting, Wire, With, eventually};

use crate::catch_up_and_repair::{CONFIG, await_compaction, files, flip, newest_log_file};
use crate::one_history::{copy, last_words};
use crate::scaling::{self, await_placement, join, names, number_of};

/// No test lasts this long.
const NO_TIMEOUT: &str = "cluster.full_restart_timeout = 600000\nlog.file = node.log\n";

fn publish(node: &Node, body: &str) {
    let mut client = Wire::open(node);
    client.call(queue_declare("q").with(|m| m.durable = true));
    client.call(confirm::Select::default());
    client.publish("", "q", body);
    client.all_confirmed(1..=1);
}

fn data_dir(cluster: &Cluster, number: usize) -> PathBuf {
    cluster.setup(number).data_dir.clone().expect("each node has its own")
}

fn await_log(cluster: &Cluster, number: usize, text: &str) {
    let path = data_dir(cluster, number).join("node.log");
    eventually(text, || fs::read_to_string(&path).is_ok_and(|log| log.contains(text)));
}

/// Stops all nodes. The second message is confirmed, but only node 0 has it: node 1 is restored from a copy without it.
fn stop_with_a_restored_node(config: &str) -> Cluster {
    let mut cluster = Cluster::start_with(config);
    publish(cluster.node(0), "first");
    cluster.is_whole();
    cluster.kill(2);
    let (copy, original) = (tempfile::tempdir().expect("a temporary directory"), data_dir(&cluster, 1));
    let copy = copy.path().join("copy");
    let copy_directory = |from, to| {
        assert!(Command::new("cp").arg("-a").args([from, to]).status().expect("cp runs").success());
    };
    cluster.node(1).freeze_while(|| copy_directory(&original, &copy));
    publish(cluster.node(0), "second");
    cluster.kill(0);
    cluster.lose_disk(1);
    copy_directory(&copy, &original);
    cluster
}

/// Leaves traces of an incomplete write after the last frame of a node's log.
fn tear_last_write(cluster: &Cluster, number: usize) {
    let files = fs::read_dir(data_dir(cluster, number).join("log")).expect("the log exists");
    let logs = files.map(|entry| entry.expect("it is readable").path());
    let newest = logs.filter(|path| path.extension().is_some_and(|it| it == "log")).max().expect("a log file");
    let end = fs::read(&newest).expect("it is readable").iter().rposition(|byte| *byte != 0).expect("a header");
    let file = fs::File::options().write(true).open(newest).expect("it is writable");
    file.write_all_at(&[0xAB; 64], end as u64 + 8192).expect("the file is preallocated");
}

#[test]
fn a_majority_waits_for_the_voter_with_the_newest_log() {
    let mut cluster = stop_with_a_restored_node(NO_TIMEOUT);
    let begin = |number| Starting::begin(cluster.setup(number).clone());
    let waiting = [1, 2].map(|number| (number, begin(number)));
    await_log(&cluster, 1, "waiting for the remaining voters");
    // A restart does not end the wait.
    let waiting = waiting.map(|(number, node)| {
        node.ctl(&["shutdown"]);
        assert!(node.end().is_err(), "it has not become ready");
        fs::remove_file(data_dir(&cluster, number).join("node.log")).expect("the node has logged");
        let node = begin(number);
        await_log(&cluster, number, "waiting for the remaining voters");
        node
    });
    cluster.start_one(0);
    let nodes = waiting.map(|node| node.end().expect("the node starts"));
    Wire::open(&nodes[1]).has_ready("q", 2);
}

#[test]
fn a_running_standby_does_not_end_the_wait_for_the_voters() {
    let mut cluster = Cluster::start_with(NO_TIMEOUT);
    publish(cluster.node(0), "first");
    join(&mut cluster, "d", "cluster.standby = true\n", 0);
    eventually("the standby has all data", || cluster.status(0).matches("has all data").count() == 4);
    (0..3).for_each(|number| cluster.stop(number));
    [1, 2].into_iter().for_each(|number| cluster.begin_to_start(number));
    await_log(&cluster, 1, "waiting for the remaining voters");
    cluster.start_missing();
    Wire::open(cluster.node(1)).has_ready("q", 1);
}

/// The others continue without node 0. With `compacts`, they then compact their logs and restart.
fn continue_without_the_newest_log(compacts: bool) -> Cluster {
    let config = format!("{CONFIG}cluster.full_restart_timeout = 500\nlog.file = node.log\n");
    let mut cluster = stop_with_a_restored_node(&config);
    let start_others = |cluster: &mut Cluster| {
        cluster.begin_to_start(1);
        [2, 1].into_iter().for_each(|number| cluster.start_one(number));
    };
    start_others(&mut cluster);
    if compacts {
        (0..40).for_each(|_| publish(cluster.node(1), &"x".repeat(100_000)));
        [1, 2].into_iter().for_each(|number| await_compaction(cluster.node(number)));
        [1, 2].into_iter().for_each(|number| cluster.kill(number));
        start_others(&mut cluster);
    }
    cluster
}

/// Starts node 0. It must save the message that the others lack, or stop if it had recorded the commit before it was killed.
fn assert_keeps_second_message(cluster: &Cluster) {
    let mut node = Node::try_start(cluster.setup(0).clone()).ok();
    let log = || fs::read_to_string(data_dir(cluster, 0).join("node.log")).unwrap_or_default();
    let has_saved = || log().contains("saved messages that the cluster lacks");
    eventually("the node stops or saves the message", || has_saved() || log().contains("diverges"));
    let Some(node) = node.as_mut().filter(|_| has_saved()) else { return };
    let file = files(&data_dir(cluster, 0).join("discarded"), ".json").remove(0);
    eventually("it is reported", || node.ctl_ok(&["problems"]).contains("queue 'q' in virtual host '/'"));
    let mut client = Wire::open(node);
    client.call(queue_declare("found").with(|m| m.durable = true));
    let mut restore = Command::new(binary());
    restore.args(["restore", "--queue", "found", "--from"]).arg(file).arg("--data-dir").arg(node.data_dir());
    assert!(restore.status().expect("the command runs").success());
    assert_eq!(std::iter::from_fn(|| client.take_text("found")).collect::<Vec<_>>(), ["second"]);
}

#[test]
fn a_late_node_keeps_a_message_that_a_restored_majority_lacks() {
    assert_keeps_second_message(&continue_without_the_newest_log(false));
}

#[test]
fn a_late_node_keeps_such_a_message_after_the_others_have_compacted_their_logs() {
    assert_keeps_second_message(&continue_without_the_newest_log(true));
}

/// Confirms 40 large messages of one letter, and waits until these nodes have moved them to segments.
fn publish_and_compact(cluster: &Cluster, letter: &str, nodes: &[usize]) {
    (0..40).for_each(|_| publish(cluster.node(nodes[0]), &letter.repeat(100_000)));
    for &number in nodes {
        await_compaction(cluster.node(number));
    }
}

/// Restores nodes 1 and 2 from copies that were taken while they ran. They lose 40 large messages that node 0 has.
/// `isolate` must stop node 0, or disconnect it.
fn restore_majority(cluster: &mut Cluster, isolate: impl FnOnce(&mut Cluster)) {
    publish(cluster.node(0), "first");
    cluster.is_whole();
    let copies = tempfile::tempdir().expect("a temporary directory");
    let copy_of = |number: usize| copies.path().join(number.to_string());
    for number in [1, 2] {
        cluster.node(number).freeze_while(|| copy(&data_dir(cluster, number), &copy_of(number)));
    }
    // A compacted entry is known to be committed.
    publish_and_compact(cluster, "x", &[0]);
    isolate(cluster);
    for number in [1, 2] {
        cluster.lose_disk(number);
        copy(&copy_of(number), &data_dir(cluster, number));
    }
    cluster.begin_to_start(1);
    [2, 1].into_iter().for_each(|number| cluster.start_one(number));
}

/// Node 0 is stopped, and has 40 large messages that the running nodes lack, because they were restored.
fn restore_majority_from_running_copies() -> Cluster {
    let mut cluster = Cluster::start_with(CONFIG);
    restore_majority(&mut cluster, |cluster| cluster.kill(0));
    cluster
}

/// Asserts that the repaired node 0 delivers the `count` messages of the restored nodes, and has quarantined its own.
fn assert_has_new_history(node: &Node, count: usize) {
    eventually("the node leads the queue", || node.ctl(&["transfer_leadership", "q", "a"]).status.success());
    let mut client = Wire::open(node);
    let initials: String = std::iter::from_fn(|| client.take_text("q")?.chars().next()).collect();
    assert_eq!(initials, format!("f{}", "y".repeat(count)));
    assert!(!files(&node.data_dir().join("quarantine-1/segments"), ".segment").is_empty());
}

fn repair_without_log(cluster: &mut Cluster) {
    fs::remove_dir_all(data_dir(cluster, 0).join("log")).expect("the log exists");
    cluster.start_one(0);
    cluster.is_whole();
}

#[test]
fn a_node_without_its_log_does_not_reuse_the_segments_of_another_history() {
    let mut cluster = restore_majority_from_running_copies();
    publish_and_compact(&cluster, "y", &[1, 2]);
    repair_without_log(&mut cluster);
    assert_has_new_history(cluster.node(0), 40);
}

#[test]
fn a_node_that_has_met_the_restored_nodes_does_not_reuse_its_segments() {
    let config = format!("{CONFIG}cluster.full_restart_timeout = 500\n");
    let (mut cluster, proxies) = Cluster::start_with_proxies(&config, |_| {});
    restore_majority(&mut cluster, |_| (1..3).for_each(|number| proxies.sever(0, number)));
    publish_and_compact(&cluster, "y", &[1, 2]);
    proxies.unblock(&[(0, 1), (1, 0), (0, 2), (2, 0)]);
    let log = cluster.gives_up(0);
    assert!(log.contains("diverges"), "{log}");
    repair_without_log(&mut cluster);
    assert_has_new_history(cluster.node(0), 40);
}

#[test]
fn a_return_to_a_late_nodes_history_keeps_the_messages_of_a_queue_that_the_others_have_deleted() {
    let mut cluster = restore_majority_from_running_copies();
    Wire::open(cluster.node(1)).call(queue_delete("q"));
    // With each start, the node can receive the deletion before it notices the other history.
    for _ in 0..3 {
        let log = last_words(cluster.setup(0));
        assert!(log.contains("diverges") && log.contains("warrenmq recover"), "{log}");
    }
    [1, 2].into_iter().for_each(|number| cluster.lose_disk(number));
    let mut recover = Command::new(binary());
    recover.args(["recover", "--yes", "--data-dir"]).arg(data_dir(&cluster, 0));
    let peers = cluster.setup(0).arguments.iter().skip_while(|word| *word != "--peers");
    let output = recover.args(peers).output().expect("the command runs");
    assert!(output.status.success(), "{output:?}");
    cluster.start_one(0);
    cluster.start_missing();
    let mut client = Wire::open(cluster.node(0));
    if client.call(queue_declare("q").with(|m| m.durable = true)).message_count == 0 {
        let file = files(&data_dir(&cluster, 0).join("discarded"), "-recovery.json").remove(0);
        let mut restore = Command::new(binary());
        restore.args(["restore", "--queue", "q", "--from"]).arg(file).arg("--data-dir").arg(data_dir(&cluster, 0));
        assert!(restore.status().expect("the command runs").success());
    }
    client.has_ready("q", 41);
}

#[test]
fn a_late_node_stops_under_a_leader_that_has_received_the_restored_history_as_a_snapshot() {
    // The new node gets a vote when node 0 counts as lost.
    let config = format!("{CONFIG}cluster.full_restart_timeout = 500\ncluster.lost_after = 4000\n");
    let mut cluster = Cluster::start_with(&config);
    restore_majority(&mut cluster, |cluster| cluster.kill(0));
    (0..3).for_each(|_| publish_and_compact(&cluster, "y", &[1, 2]));
    join(&mut cluster, "d@localhost", &config, 1);
    let transfer = ["transfer_leadership", "q", "d@localhost"];
    eventually("the new node leads", || cluster.node(3).ctl(&transfer).status.success());
    // A supervisor restarts the node while the leader still offers the same snapshot.
    for start in 0..6 {
        let log = last_words(cluster.setup(0));
        assert!(log.contains("diverges"), "start {start}: {log}");
    }
}

#[test]
fn a_late_node_that_has_made_a_catch_up_does_not_replace_the_messages_of_a_restored_majority() {
    let Some(clock) = FakeClock::new() else { return };
    let config = format!("{CONFIG}cluster.full_restart_timeout = 500\nlog.file = node.log\n");
    let mut cluster = Cluster::start_as(&config, |_, setup| clock.install(setup));
    restore_majority(&mut cluster, |cluster| {
        // Node 0 misses these elections.
        cluster.kill(0);
        for _ in 0..3 {
            (1..3).for_each(|number| cluster.kill(number));
            cluster.begin_to_start(1);
            [2, 1].into_iter().for_each(|number| cluster.start_one(number));
            publish(cluster.node(1), "forgotten");
        }
        publish_and_compact(cluster, "z", &[1, 2]);
        cluster.start_missing();
        cluster.is_whole();
        cluster.kill(0);
        // Only the order of the terms protects a node whose record of elections does not reach back to the copies.
        let records = files(&data_dir(cluster, 0).join("snapshots"), ".snapshot").into_iter();
        records
            .filter(|file| file.to_string_lossy().contains("/term-starts."))
            .for_each(|file| fs::remove_file(file).expect("it exists"));
        // The restore takes an hour.
        clock.set_error(3600);
    });
    publish(cluster.node(1), "new");

    (1..3).for_each(|number| cluster.stop(number));
    let late = Starting::begin(cluster.setup(0).clone());
    cluster.begin_to_start(1);
    [2, 1].into_iter().for_each(|number| cluster.start_one(number));
    let mut client = Wire::open(cluster.node(1));
    client.has_ready("q", 2);
    assert_eq!(std::iter::from_fn(|| client.take_text("q")).collect::<Vec<_>>(), ["first", "new"]);
    await_log(&cluster, 0, "diverges");
    drop(late.end());
}

#[test]
fn a_corrupt_node_does_not_reuse_its_segments_if_the_restored_nodes_have_an_earlier_term() {
    let Some(clock) = FakeClock::new() else { return };
    let config = format!("{CONFIG}cluster.full_restart_timeout = 500\n");
    let mut cluster = Cluster::start_as(&config, |_, setup| clock.install(setup));
    restore_majority(&mut cluster, |cluster| {
        (0..3).for_each(|number| cluster.kill(number));
        // The first term after a restart follows the time.
        clock.set_error(3600);
        cluster.start_missing();
        cluster.is_whole();
        cluster.stop(0);
        clock.set_error(0);
    });
    (0..2).for_each(|_| publish_and_compact(&cluster, "y", &[1, 2]));
    let dir = data_dir(&cluster, 0);
    // The run histories would reveal the restore before the logs are compared.
    for file in files(&dir.join("snapshots"), ".snapshot") {
        if file.file_name().is_some_and(|name| name.to_string_lossy().starts_with("runs.")) {
            fs::remove_file(file).expect("the file exists");
        }
    }
    flip(&newest_log_file(&dir), 20);
    // The result depends on the terms, and on the commit index that the node has stored.
    match Node::try_start(cluster.setup(0).clone()) {
        Ok(node) => assert_has_new_history(&node, 80),
        Err(refusal) => {
            assert!(refusal.reason().contains("committed data that the other nodes lack"), "{}", refusal.reason());
        }
    }
}

#[test]
fn a_corrupt_node_is_not_repaired_from_nodes_that_lack_its_committed_entries() {
    let cluster = restore_majority_from_running_copies();
    flip(&newest_log_file(&data_dir(&cluster, 0)), 20);
    let refusal = Node::try_start(cluster.setup(0).clone()).err().expect("it has the only copy");
    assert!(refusal.reason().contains("committed data that the other nodes lack"), "{}", refusal.reason());
    assert!(!refusal.reason().contains("empty data directory"), "{}", refusal.reason());
    assert!(!data_dir(&cluster, 0).join("quarantine-1").exists());
}

#[test]
fn a_start_that_fails_does_not_hide_a_truncation() {
    let mut cluster = Cluster::start_with(NO_TIMEOUT);
    cluster.is_whole();
    (0..3).for_each(|number| cluster.kill(number));
    tear_last_write(&cluster, 0);
    // The node opens this directory after its log.
    let (segments, moved) = (data_dir(&cluster, 0).join("segments"), data_dir(&cluster, 0).join("moved"));
    fs::rename(&segments, &moved).and_then(|()| fs::write(&segments, "")).expect("it is writable");
    assert!(Node::try_start(cluster.setup(0).clone()).is_err());
    await_log(&cluster, 0, "truncated an incomplete write");
    fs::remove_file(&segments).and_then(|()| fs::rename(&moved, &segments)).expect("it is writable");
    fs::remove_file(data_dir(&cluster, 0).join("node.log")).expect("the node has logged");
    [0, 1].into_iter().for_each(|number| cluster.begin_to_start(number));
    await_log(&cluster, 0, "timeout_s=1800");
    cluster.start_missing();
}

#[test]
fn a_voter_that_returns_after_a_truncated_log_has_voted_keeps_its_entries() {
    let mut cluster = stop_with_a_restored_node("cluster.full_restart_timeout = 500\nlog.file = node.log\n");
    tear_last_write(&cluster, 1);
    cluster.begin_to_start(1);
    cluster.start_one(2);
    cluster.start_one(1);
    await_log(&cluster, 1, "truncated an incomplete write");
    publish(cluster.node(1), "third");
    assert_keeps_second_message(&cluster);
}

#[test]
fn a_late_node_that_has_nothing_new_rejoins_after_a_truncation_and_a_compaction() {
    let mut cluster = Cluster::start_with(&format!("{CONFIG}cluster.full_restart_timeout = 200\n"));
    publish(cluster.node(0), "first");
    cluster.is_whole();
    cluster.stop(2);
    [0, 1].into_iter().for_each(|number| cluster.kill(number));
    tear_last_write(&cluster, 0);
    cluster.begin_to_start(0);
    [1, 0].into_iter().for_each(|number| cluster.start_one(number));
    (0..40).for_each(|_| publish(cluster.node(1), &"x".repeat(100_000)));
    [0, 1].into_iter().for_each(|number| await_compaction(cluster.node(number)));
    cluster.start_missing();
    cluster.is_whole();
    Wire::open(cluster.node(2)).has_ready("q", 41);
}

#[test]
fn a_restart_beside_a_running_node_waits_only_after_a_truncation() {
    let mut cluster = Cluster::start_with(NO_TIMEOUT);
    publish(cluster.node(0), "first");
    cluster.is_whole();
    [0, 2].into_iter().for_each(|number| cluster.stop(number));
    cluster.start_one(2);
    Wire::open(cluster.node(2)).has_ready("q", 1);

    // A leader that kept running would end the wait.
    eventually("the node leads the queue", || {
        cluster.node(2).ctl(&["transfer_leadership", "q", "c"]);
        cluster.node(2).ctl_ok(&["list_queues", "-s", "leader"]) == "c\n"
    });
    cluster.kill(2);
    tear_last_write(&cluster, 2);
    // The report opens the log, and must not hide the truncation from the next start.
    Command::new(binary())
        .args(["recover", "--dry-run", "--data-dir"])
        .arg(data_dir(&cluster, 2))
        .output()
        .expect("it runs");
    cluster.begin_to_start(2);
    await_log(&cluster, 2, "waiting for the remaining voters");
    cluster.start_missing();
    Wire::open(cluster.node(2)).has_ready("q", 1);
}

#[test]
fn all_nodes_can_change_their_names_and_addresses_at_once() {
    let (mut cluster, names) = (Cluster::start(), ["x", "y", "z"]);
    publish(cluster.node(0), "first");
    cluster.is_whole();
    (0..3).for_each(|number| cluster.stop(number));
    (0..3).for_each(|number| cluster.rename(number, names[number]));
    (0..3).for_each(|number| cluster.update_peers(number, &names));
    cluster.start_missing();
    publish(cluster.node(1), "second");
    cluster.node(2).ctl_ok(&["await_online_nodes", "3"]);
    Wire::open(cluster.node(2)).has_ready("q", 2);
}

#[test]
fn a_node_that_is_repaired_under_a_new_name_replaces_its_former_member() {
    let mut cluster = Cluster::start();
    publish(cluster.node(0), "first");
    cluster.is_whole();
    cluster.stop(2);
    cluster.rename(2, "z");
    flip(&newest_log_file(&data_dir(&cluster, 2)), 20);
    cluster.start_one(2);
    eventually("the cluster has three members", || {
        let status = cluster.status(0);
        status.starts_with("\n\na\nb\nz\n") && status.matches("has all data").count() == 3
    });
}

/// Begins to start four nodes. Of them, only node 0 has the messages that `fill` publishes. Node 4 stays down.
fn restart_four_of_five_with_a_restored_node(cluster: &mut Cluster, fill: impl FnOnce(&Node)) {
    eventually("all nodes have the data", || cluster.status(0).matches("has all data").count() == 5);
    [1, 3].into_iter().for_each(|number| cluster.stop(number));
    let (directory, original) = (tempfile::tempdir().expect("a temporary directory"), data_dir(cluster, 2));
    let copy = directory.path().join("copy");
    let copy_directory = |from, to| {
        assert!(Command::new("cp").arg("-a").args([from, to]).status().expect("cp runs").success());
    };
    cluster.node(2).freeze_while(|| copy_directory(&original, &copy));
    fill(cluster.node(0));
    [4, 0].into_iter().for_each(|number| cluster.kill(number));
    cluster.lose_disk(2);
    copy_directory(&copy, &original);
    (0..4).for_each(|number| cluster.begin_to_start(number));
}

#[test]
fn the_newest_log_wins_after_the_wait_has_timed_out() {
    let mut cluster = Cluster::start_many(&vec!["cluster.full_restart_timeout = 3000\n".to_owned(); 5], |_| ());
    let queues = Vec::from_iter((0..8).map(|number| format!("q{number}")));
    let fill = |node: &Node| {
        let mut client = Wire::open(node);
        client.call(confirm::Select::default());
        for queue in &queues {
            client.call(queue_declare(queue).with(|m| m.durable = true));
        }
        for queue in &queues {
            client.publish("", queue, "body");
        }
        client.all_confirmed(1..=8);
    };
    fill(cluster.node(0));
    restart_four_of_five_with_a_restored_node(&mut cluster, fill);
    (0..4).for_each(|number| cluster.start_one(number));
    let mut client = Wire::open(cluster.node(1));
    for queue in &queues {
        client.has_ready(queue, 2);
    }
}

#[test]
fn a_node_that_has_kept_only_its_identity_returns_as_a_new_member() {
    let mut cluster = Cluster::start();
    publish(cluster.node(0), "first");
    let dir = data_dir(&cluster, 2);
    for has_other_data in [false, true] {
        cluster.is_whole();
        let before = fs::read(dir.join("identity")).expect("it exists");
        cluster.lose_disk(2);
        fs::create_dir_all(dir.join("segments")).expect("it is writable");
        fs::write(dir.join("identity"), &before).expect("it is writable");
        if has_other_data {
            fs::write(dir.join("segments/kept"), "data").expect("it is writable");
        }
        // No leader can tell the node that it has lost its log.
        [0, 1].into_iter().for_each(|number| cluster.kill(number));
        cluster.begin_to_start(2);
        eventually("it has a new identity", || fs::read(dir.join("identity")).is_ok_and(|now| now != before));
        cluster.start_missing();
        assert_eq!(dir.join("before-reset-1/segments/kept").exists(), has_other_data);
    }
    Wire::open(cluster.node(2)).has_ready("q", 1);
}

#[test]
fn any_voter_is_elected_if_the_one_with_the_newest_log_cannot_be() {
    // Node 0 supports no candidate, not even itself, while it waits for node 4.
    let mut configs = vec!["cluster.full_restart_timeout = 200\nlog.file = node.log\n".to_owned(); 5];
    configs[0] = NO_TIMEOUT.to_owned();
    let mut cluster = Cluster::start_many(&configs, |_| ());
    publish(cluster.node(0), "first");
    restart_four_of_five_with_a_restored_node(&mut cluster, |node| publish(node, "second"));
    (1..4).for_each(|number| cluster.start_one(number));
    assert_eq!(Wire::open(cluster.node(1)).take_text("q").as_deref(), Some("first"));
    let log = |number| fs::read_to_string(data_dir(&cluster, number).join("node.log")).expect("the node has logged");
    assert!((1..4).any(|number| log(number).contains("electing any voter")));
}

#[test]
fn the_standby_of_a_restored_single_node_stops_instead_of_mixing_the_histories() {
    let mut cluster = Cluster::empty();
    cluster.start_single("a");
    publish(cluster.node(0), "first");
    join(&mut cluster, "b", "cluster.standby = true\n", 0);
    let await_standby = |cluster: &Cluster| {
        eventually("the standby has all data", || cluster.status(0).matches("has all data").count() == 2)
    };
    await_standby(&cluster);
    let backup = tempfile::tempdir().expect("a temporary directory");
    let backup = backup.path().join("copy");
    cluster.stop(0);
    copy(&data_dir(&cluster, 0), &backup);
    cluster.start_one(0);
    publish(cluster.node(0), "discarded");
    await_standby(&cluster);

    cluster.lose_disk(0);
    copy(&backup, &data_dir(&cluster, 0));
    let _restored = cluster.node(1).freeze_while(|| {
        let restored = Node::start_as(cluster.setup(0).clone());
        (0..5).for_each(|_| publish(&restored, "new"));
        restored
    });
    eventually("the standby stops", || cluster.node(1).log().contains("diverges"));
}

#[test]
fn a_late_node_saves_a_replica_that_a_restored_majority_has_rebuilt_elsewhere() {
    let config = format!("{}cluster.lost_after = 3000\ncluster.replace_after = 3000\n", scaling::FACTOR_3);
    let mut cluster = scaling::start(5, &config);
    await_placement(cluster.node(0), "abcde", 3);
    publish(cluster.node(0), "first");
    let mut shard = None;
    eventually("a shard reports the queue", || {
        shard = scaling::shards(cluster.node(0)).into_iter().find(|shard| shard["queues"] == 1);
        shard.is_some()
    });
    let shard = shard.expect("it was found");
    let replicas: Vec<usize> = names(&shard["voters"]).into_iter().map(number_of).collect();
    let (late, restored) = (replicas[0], &replicas[1..]);
    let copies = tempfile::tempdir().expect("a temporary directory");
    let copy_of = |number: usize| copies.path().join(number.to_string());
    for &number in restored {
        cluster.node(number).freeze_while(|| copy(&data_dir(&cluster, number), &copy_of(number)));
    }
    publish(cluster.node(late), "only on the late node");
    cluster.stop(late);
    (0..5).filter(|number| *number != late).for_each(|number| cluster.kill(number));
    for &number in restored {
        cluster.lose_disk(number);
        copy(&copy_of(number), &data_dir(&cluster, number));
    }
    let others: Vec<usize> = (0..5).filter(|number| *number != late).collect();
    others.iter().for_each(|number| cluster.begin_to_start(*number));
    others.iter().for_each(|number| cluster.start_one(*number));
    let running: String = others.iter().map(|number| char::from(b"abcde"[*number])).collect();
    await_placement(cluster.node(others[0]), &running, 3);

    // It stops instead if it is assigned the shard again, or if another group diverges first. It must then still have the replica.
    let deletion = format!("no longer needs shard={}\n", shard["shard"]);
    let node = Node::try_start(cluster.setup(late).clone());
    let discarded = data_dir(&cluster, late).join("discarded");
    eventually("the node saves the replica or stops", || match &node {
        Ok(node) => {
            let has_stopped = node.log().contains("diverges") && !node.log().contains(&deletion);
            // The file has the whole replica, or only its tail if the node had not stored that the message is committed.
            let has_message = |file| fs::read_to_string(file).is_ok_and(|text| text.contains("only on the late node"));
            has_stopped || discarded.exists() && files(&discarded, ".json").into_iter().any(has_message)
        }
        Err(refusal) => refusal.reason().contains("diverges"),
    });
}
