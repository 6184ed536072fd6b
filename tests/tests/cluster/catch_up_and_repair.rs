//! A returning node fetches only what it lacks, and a node with corrupt files repairs them from the other nodes.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use amq_protocol::protocol::{BasicProperties, confirm};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::http::Http;
use warrenmq_tests::methods::{ack, consume, publish, qos, queue_declare, table, text};
use warrenmq_tests::{Node, Setup, Wire, With, eventually, eventually_within};

use crate::one_history::copy;

/// Compaction starts after a few megabytes, and messages are delivered from disk. Only the command scrubs.
pub(crate) const CONFIG: &str = "message_log.file_size = 1MiB\nmessage_log.budget = 2MiB\nbody_budget.absolute = 0\nscrub.interval = 0\n\
    prometheus.tcp.ip = 127.0.0.1\nprometheus.tcp.port = 0\n";
pub(crate) const BODY_BYTES: usize = 20_000;
pub(crate) const NAMES: [&str; 2] = ["queue", "stream"];

pub(crate) fn body(number: usize) -> String {
    format!("{number:0BODY_BYTES$}")
}

pub(crate) fn declare(node: &Node) {
    let mut c = Wire::open(node);
    c.call(queue_declare("queue").with(|m| m.durable = true));
    c.call(
        queue_declare("stream").with(|m| (m.durable, m.arguments) = (true, table([("x-queue-type", text("stream"))]))),
    );
}

/// Publishes these messages to both the queue and the stream.
pub(crate) fn fill(node: &Node, numbers: std::ops::Range<usize>) {
    let mut c = Wire::open(node);
    c.call(confirm::Select::default());
    for (round, number) in (0..).zip(numbers) {
        for name in NAMES {
            c.publish_with(publish("", name), BasicProperties::default().with_delivery_mode(2), body(number));
        }
        c.all_confirmed(2 * round + 1..=2 * round + 2);
    }
}

pub(crate) fn assert_has_all(node: &Node, name: &str, count: usize) {
    let mut c = Wire::open(node);
    c.call(qos(50));
    let arguments = if name == "stream" { table([("x-stream-offset", text("first"))]) } else { table([]) };
    c.call(consume(name, "tag").with(|m| m.arguments = arguments));
    for number in 0..count {
        let message = c.delivery();
        assert!(message.text() == body(number), "message {number} of {name}");
        c.send(ack(message.method.delivery_tag));
    }
}

/// The two other nodes lose their disks in turn, and must fetch the data that `source` has.
pub(crate) fn assert_is_complete_source(cluster: &mut Cluster, source: usize, count: usize) {
    assert_has_all(cluster.node(source), "stream", count);
    let (wiped, stopped) = ((source + 1) % 3, (source + 2) % 3);
    cluster.kill(wiped);
    cluster.lose_disk(wiped);
    cluster.start_missing();
    cluster.is_whole();
    cluster.kill(stopped);
    NAMES.into_iter().for_each(|name| assert_has_all(cluster.node(wiped), name, count));
}

/// Runs a scrub that must succeed, and returns its report.
pub(crate) fn scrub(node: &Node) -> String {
    let output = node.ctl(&["scrub"]);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

pub(crate) fn metric(node: &Node, name: &str) -> usize {
    let metrics = Http::told(node, "metrics for Prometheus").ask("GET", "/metrics", "").body;
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("no metric {name}"))
}

/// The files of a directory whose names end with `suffix`, oldest first.
pub(crate) fn files(dir: &Path, suffix: &str) -> Vec<PathBuf> {
    let all = fs::read_dir(dir).expect("the directory exists").map(|entry| entry.expect("an entry").path());
    let mut found: Vec<PathBuf> = all.filter(|path| path.to_string_lossy().ends_with(suffix)).collect();
    found.sort();
    found
}

pub(crate) fn flip(path: &Path, offset: u64) {
    let (file, mut byte) = (File::options().read(true).write(true).open(path).expect("the file exists"), [0]);
    file.read_exact_at(&mut byte, offset).expect("the offset is in the file");
    file.write_all_at(&[byte[0] ^ 1], offset).expect("the file is writable");
}

/// Waits until compaction has ended, so that no file is deleted while the test changes it.
pub(crate) fn await_compaction(node: &Node) {
    eventually("compaction ends", || files(&node.data_dir().join("log"), ".log").len() <= 2);
}

#[test]
fn a_returning_node_receives_only_what_it_missed() {
    let mut cluster = Cluster::start_with(CONFIG);
    declare(cluster.node(0));
    fill(cluster.node(0), 0..250);
    cluster.is_whole();
    cluster.stop(2);
    fill(cluster.node(0), 250..350);
    (0..2).for_each(|number| await_compaction(cluster.node(number)));
    cluster.start_missing();
    cluster.is_whole();
    let received = metric(cluster.node(2), "warrenmq_catch_up_received_bytes_total");
    assert!((1..2 * 110 * BODY_BYTES).contains(&received), "{received} bytes");
    cluster.kill(2);
    cluster.start_missing();
    assert_is_complete_source(&mut cluster, 2, 350);
}

#[test]
fn an_outdated_catch_up_deletes_no_messages_that_arrived_through_the_log() {
    // Only node a compacts its log.
    let without_compaction = CONFIG.replace("budget = 2MiB", "budget = 1GiB");
    let mut cluster = Cluster::start_many(&[CONFIG.to_owned(), without_compaction.clone(), without_compaction], |_| ());
    let transfer = |cluster: &Cluster, to: &str| {
        for name in NAMES {
            eventually("the leadership moves", || {
                cluster.node(1).ctl(&["transfer_leadership", name, to]).status.success()
            });
        }
    };
    declare(cluster.node(0));
    cluster.is_whole();
    transfer(&cluster, "a");
    cluster.stop(2);
    fill(cluster.node(0), 0..150);
    await_compaction(cluster.node(0));
    cluster.configure(2, "catch_up.max_rate = 100KiB");
    cluster.start_one(2);
    let remaining = |cluster: &Cluster| metric(cluster.node(2), "warrenmq_catch_up_remaining_bytes");
    eventually("the catch-up begins", || remaining(&cluster) > 0);
    transfer(&cluster, "b");
    fill(cluster.node(1), 150..155);
    // If node b sends a snapshot instead of log entries, node c copies 6 MB at the limited rate, which takes a minute.
    let has_all_data = || cluster.status(1).matches("has all data").count() == 3;
    eventually_within(Duration::from_secs(120), "node c has received the log", has_all_data);

    let node = cluster.node(2);
    node.ctl_ok(&["set_disk_free_limit", "1000000GB"]);
    eventually("the catch-up ends, or runs short of space", || {
        remaining(&cluster) == 0 || node.log().contains("deleting obsolete messages")
    });
    node.ctl_ok(&["set_disk_free_limit", "1MB"]);
    transfer(&cluster, "c");
    NAMES.into_iter().for_each(|name| assert_has_all(node, name, 155));
}

#[test]
fn a_catch_up_does_not_reuse_the_messages_from_before_a_restore() {
    let mut cluster = Cluster::start_with(CONFIG);
    declare(cluster.node(0));
    cluster.is_whole();
    let (dirs, copies) = (cluster.nodes().map(Node::data_dir), tempfile::tempdir().expect("a temporary directory"));
    let (backup, old) = (|number: usize| copies.path().join(number.to_string()), copies.path().join("old"));
    (0..3).for_each(|number| cluster.stop(number));
    (0..3).for_each(|number| copy(&dirs[number], &backup(number)));
    cluster.start_missing();
    fill(cluster.node(0), 1000..1100);
    cluster.is_whole();
    await_compaction(cluster.node(2));
    (0..3).for_each(|number| cluster.stop(number));
    copy(&dirs[2], &old);
    for (number, dir) in dirs.iter().enumerate() {
        cluster.lose_disk(number);
        copy(&backup(number), dir);
    }
    // Node c gets the files that an interrupted catch-up leaves. A snapshot begins with the stream positions, as a checkpoint does.
    ["segments", "streams"].into_iter().for_each(|name| copy(&old.join(name), &dirs[2]));
    for snapshot in files(&old, ".snapshot") {
        let name = snapshot.file_name().expect("a file name").to_string_lossy().replace("replica", "incoming");
        copy(&snapshot, &dirs[2].join(name).with_extension("streams"));
    }
    let old_segments = files(&dirs[2].join("segments"), ".segment");
    assert!(!old_segments.is_empty());

    cluster.begin_to_start(0);
    cluster.start_one(1);
    cluster.start_one(0);
    fill(cluster.node(0), 0..150);
    (0..2).for_each(|number| await_compaction(cluster.node(number)));
    cluster.start_missing();
    cluster.is_whole();
    eventually("the old segments are deleted", || old_segments.iter().all(|file| !file.exists()));
    cluster.kill(0);
    NAMES.into_iter().for_each(|name| assert_has_all(cluster.node(2), name, 150));
}

#[test]
fn every_kind_of_file_is_repaired_while_the_node_runs() {
    let mut cluster = Cluster::start_with(CONFIG);
    declare(cluster.node(0));
    fill(cluster.node(0), 0..150);
    cluster.is_whole();
    let (node, dir) = (cluster.node(0), cluster.node(0).data_dir());
    await_compaction(node);
    assert!(scrub(node).contains("Corruption repaired: 0. Not repaired: 0"));

    let newest_log = files(&dir.join("log"), ".log").pop().expect("the log has a file");
    let corrupted = [
        (files(&dir.join("segments"), ".segment").remove(0), 10_000),
        (files(&dir.join("streams"), ".segment").remove(0), 10_000),
        (files(&dir.join("streams"), ".index").remove(0), 3),
        (files(&dir, ".snapshot").remove(0), 20),
        (dir.join("identity"), 20),
        (newest_log, 4100),
    ];
    corrupted.iter().for_each(|(path, offset)| flip(path, *offset));
    let report = scrub(node);
    // An index is rewritten only from a segment without corruption, so it can take a second scrub.
    let report = report + &scrub(node);
    for (path, _) in &corrupted {
        assert!(report.contains(&format!("Repaired: {}", path.display())), "{}: {report}", path.display());
    }
    assert_eq!(metric(node, "warrenmq_corruptions_repaired_total"), corrupted.len());
    assert!(cluster.node(1).ctl_ok(&["problems"]).contains("Node a has repaired corrupt data"));

    cluster.kill(0);
    cluster.start_missing();
    assert!(scrub(cluster.node(0)).contains("Corruption repaired: 0. Not repaired: 0"));
    assert_is_complete_source(&mut cluster, 0, 150);
}

/// Kills node `c`, applies `corrupt` to its data directory, and starts it. Returns when it has repaired itself.
fn restart_with_corruption(cluster: &mut Cluster, corrupt: impl FnOnce(&Path)) {
    let dir = cluster.node(2).data_dir();
    cluster.kill(2);
    corrupt(&dir);
    cluster.start_missing();
    eventually("the repair is complete", || cluster.node(2).log().contains("repaired corruption in stored data"));
    cluster.is_whole();
    assert_eq!(metric(cluster.node(2), "warrenmq_corruptions_repaired_total"), 1);
    assert!(cluster.node(0).ctl_ok(&["problems"]).contains("Node c has repaired corrupt data"));
}

pub(crate) fn newest_log_file(dir: &Path) -> PathBuf {
    files(&dir.join("log"), ".log").pop().expect("the log has a file")
}

/// A cluster in which node `c` has most of `count` messages in segments and in its snapshots.
fn compacted_cluster(count: usize) -> Cluster {
    let cluster = Cluster::start_with(CONFIG);
    declare(cluster.node(0));
    fill(cluster.node(0), 0..count);
    cluster.is_whole();
    await_compaction(cluster.node(2));
    cluster
}

#[test]
fn a_corrupt_log_is_repaired_at_startup_without_fetching_intact_data() {
    const COUNT: usize = 300;
    let mut cluster = compacted_cluster(COUNT);
    let mut quarantined = PathBuf::new();
    restart_with_corruption(&mut cluster, |dir| {
        let file = newest_log_file(dir);
        flip(&file, 20);
        quarantined = dir.join("quarantine-1/log").join(file.file_name().expect("a file name"));
    });
    assert!(quarantined.exists(), "{}", quarantined.display());
    // The queue and the stream each hold this much.
    let received = metric(cluster.node(2), "warrenmq_catch_up_received_bytes_total");
    assert!(received < COUNT * BODY_BYTES, "{received} bytes");
    assert!(scrub(cluster.node(2)).contains("Corruption repaired: 0. Not repaired: 0"));

    cluster.kill(2);
    cluster.start_missing();
    assert!(!cluster.node(2).log().contains("found corruption"), "{}", cluster.node(2).log());
    assert_is_complete_source(&mut cluster, 2, COUNT);
}

#[test]
fn a_repair_keeps_its_segments_after_an_election_and_a_compaction() {
    let mut cluster = Cluster::start_with(&format!("{CONFIG}cluster.full_restart_timeout = 500\n"));
    declare(cluster.node(0));
    eventually("the node leads the queue", || {
        cluster.node(2).ctl(&["transfer_leadership", "queue", "c"]).status.success()
    });
    fill(cluster.node(0), 0..100);
    cluster.is_whole();
    await_compaction(cluster.node(2));
    let dir = cluster.node(2).data_dir();
    cluster.kill(2);
    flip(&newest_log_file(&dir), 20);
    cluster.stop(1);
    cluster.start_one(1);
    fill(cluster.node(0), 100..200);
    (0..2).for_each(|number| await_compaction(cluster.node(number)));
    cluster.start_missing();
    cluster.is_whole();
    assert!(dir.join("quarantine-1/log").exists());
    assert!(!dir.join("quarantine-1/segments").exists(), "{}", cluster.node(2).log());
}

#[test]
fn a_truncated_or_missing_log_is_repaired_at_startup() {
    let mut cluster = compacted_cluster(100);
    restart_with_corruption(&mut cluster, |dir| {
        let file = File::options().write(true).open(newest_log_file(dir)).expect("the file exists");
        file.set_len(4100).expect("the file is writable");
    });
    assert!(cluster.node(2).log().contains("the file is truncated"), "{}", cluster.node(2).log());
    restart_with_corruption(&mut cluster, |dir| fs::remove_dir_all(dir.join("log")).expect("the directory exists"));
    assert!(cluster.node(2).log().contains("log files are missing"), "{}", cluster.node(2).log());
    assert_is_complete_source(&mut cluster, 2, 100);
}

#[test]
fn a_corrupt_node_keeps_its_log_while_the_majority_needs_a_node_that_is_catching_up() {
    let mut cluster = Cluster::start_with(CONFIG);
    declare(cluster.node(1));
    cluster.is_whole();
    cluster.stop(2);
    fill(cluster.node(1), 0..150);
    await_compaction(cluster.node(1));
    let dir = cluster.node(0).data_dir();
    cluster.stop(0);
    flip(&newest_log_file(&dir), 20);
    cluster.configure(2, "catch_up.max_rate = 1KiB");
    cluster.start_one(2);
    eventually("the catch-up is throttled", || metric(cluster.node(2), "warrenmq_catch_up_received_bytes_total") > 0);
    cluster.configure(0, "cluster_formation.discovery_retry_limit = 10");
    let refusal = Node::try_start(cluster.setup(0).clone()).err().expect("only one other node has the messages");
    assert!(refusal.reason().contains("are still catching up"), "{}", refusal.reason());
    assert!(!dir.join("quarantine-1").exists());
}

#[test]
fn a_member_that_returns_after_a_start_on_an_empty_directory_votes_again() {
    let mut cluster = compacted_cluster(150);
    // The second mistake would cost the majority if the first had left its node without a vote.
    for number in [2, 1] {
        cluster.stop(number);
        let empty = tempfile::tempdir().expect("a temporary directory");
        let mut mistaken = Setup { data_dir: Some(empty.path().join("data")), ..cluster.setup(number).clone() };
        mistaken.config.get_or_insert_default().push_str("catch_up.max_rate = 1KiB\n");
        let mistaken = Node::start_as(mistaken);
        eventually("the catch-up is throttled", || metric(&mistaken, "warrenmq_catch_up_received_bytes_total") > 0);
        drop(mistaken);
        cluster.start_one(number);
        cluster.is_whole();
    }
    cluster.kill(0);
    Wire::open(cluster.node(2)).call(queue_declare("new").with(|m| m.durable = true));
    NAMES.into_iter().for_each(|name| assert_has_all(cluster.node(2), name, 150));
}

#[test]
fn a_replaced_member_that_is_not_readmitted_is_not_ready() {
    let mut cluster = compacted_cluster(150);
    cluster.stop(2);
    let empty = tempfile::tempdir().expect("a temporary directory");
    let mut mistaken = Setup { data_dir: Some(empty.path().join("data")), ..cluster.setup(2).clone() };
    mistaken.config.get_or_insert_default().push_str("catch_up.max_rate = 1KiB\n");
    let mistaken = Node::start_as(mistaken);
    eventually("the catch-up is throttled", || metric(&mistaken, "warrenmq_catch_up_received_bytes_total") > 0);
    drop(mistaken);
    cluster.rename(2, "c");
    cluster.start_one(2);
    // The check must never pass. During an election, it gives another reason.
    eventually("the node reports its removal", || {
        cluster.node(2).ctl_fails(&["check_readiness"]).1.contains("removed or replaced")
    });
}

#[test]
fn a_corrupt_or_missing_shard_snapshot_is_repaired_at_startup() {
    let mut cluster = compacted_cluster(100);
    restart_with_corruption(&mut cluster, |dir| files(dir, ".snapshot").iter().for_each(|file| flip(file, 20)));
    restart_with_corruption(&mut cluster, |dir| {
        files(dir, ".snapshot").iter().for_each(|file| fs::remove_file(file).expect("the file exists"));
    });
    assert_is_complete_source(&mut cluster, 2, 100);
}

#[test]
fn a_corrupt_or_missing_identity_is_restored_at_startup() {
    let mut cluster = compacted_cluster(5);
    let dir = cluster.node(2).data_dir();
    let identity = fs::read(dir.join("identity")).expect("the file exists");
    restart_with_corruption(&mut cluster, |dir| flip(&dir.join("identity"), 20));
    assert!(dir.join("identity.damaged").exists());
    restart_with_corruption(&mut cluster, |dir| fs::remove_file(dir.join("identity")).expect("the file exists"));
    assert_eq!(fs::read(dir.join("identity")).expect("the file is restored"), identity);
    cluster.kill(0);
    NAMES.into_iter().for_each(|name| assert_has_all(cluster.node(2), name, 5));
}

#[test]
fn stream_messages_that_a_catch_up_gives_up_are_reported_also_after_a_restart() {
    let mut cluster = compacted_cluster(150);
    cluster.lose_disk(2);
    for number in [0, 1] {
        flip(&files(&cluster.node(number).data_dir().join("streams"), ".segment")[0], 10_000);
    }
    cluster.start_missing();
    cluster.is_whole();
    cluster.stop(2);
    cluster.start_one(2);
    let problems = String::from_utf8_lossy(&cluster.node(2).ctl(&["problems"]).stdout).into_owned();
    assert!(problems.contains("messages of a stream are corrupt on every replica"), "{problems}");
}

#[test]
fn a_single_node_reports_corruption_that_it_cannot_repair() {
    let node = Node::start_with(CONFIG);
    declare(&node);
    fill(&node, 0..5);
    let segment = files(&node.data_dir().join("streams"), ".segment").remove(0);
    flip(&segment, 10_000);
    let (_, report) = node.ctl_fails(&["scrub"]);
    assert!(report.contains(&format!("Not repaired: {}", segment.display())), "{report}");
    assert!(node.ctl_ok(&["problems"]).contains("has corrupt data"));
    assert_eq!(metric(&node, "warrenmq_corruptions_unrepaired"), 1);
}

#[test]
fn a_single_node_stops_writing_to_a_deleted_log_file() {
    let mut node = Node::start_with(CONFIG);
    declare(&node);
    let log = node.data_dir().join("log");
    fs::remove_file(newest_log_file(&node.data_dir())).expect("the file exists");
    node.ctl_fails(&["scrub"]);
    eventually("the node starts another log file", || !files(&log, ".log").is_empty());
    Wire::open(&node).call(queue_declare("later").with(|m| m.durable = true));
    let mut c = Wire::open(&node);
    c.call(confirm::Select::default());
    c.publish_with(publish("", "later"), BasicProperties::default().with_delivery_mode(2), body(0));
    c.all_confirmed(1..=1);
    let accepting = Setup { arguments: vec!["--accept-damage".into()], ..node.setup().clone() };
    node.restart_as(accepting).expect("the damage is accepted");
    assert_has_all(&node, "later", 1);
}
