//! A block or inode that fails with EIO is corruption: a cluster repairs it. If no intact copy exists, only an operator discards it.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use amq_protocol::protocol::basic;
use rustix::io::Errno;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::disk::SmallDisk;
use warrenmq_tests::disk_faults::DiskFaults;
use warrenmq_tests::methods::{ack, consume, qos, queue_declare, table, text};
use warrenmq_tests::{Node, Setup, Wire, With, eventually};

use crate::catch_up_and_repair::{
    BODY_BYTES, CONFIG, NAMES, assert_has_all, assert_is_complete_source, await_compaction, body, declare, files, fill,
    flip, newest_log_file, scrub,
};
use crate::scaling;

const COUNT: usize = 150;

/// A cluster with most of its messages in segments.
fn cluster(faults: &DiskFaults) -> Cluster {
    let cluster = Cluster::start_as(CONFIG, |_, setup| faults.attach(setup));
    declare(cluster.node(0));
    fill(cluster.node(0), 0..COUNT);
    cluster.is_whole();
    cluster.nodes().into_iter().for_each(await_compaction);
    cluster
}

/// The file in `dir` that has a message, and an offset in the middle of that message.
pub(crate) fn locate(dir: &Path, suffix: &str, number: usize) -> (PathBuf, u64) {
    // A longer number can start with the same digits, but its message is stored later.
    let end = format!("{number:030}");
    let find = |path: PathBuf| {
        let bytes = fs::read(&path).ok()?;
        Some((path, (bytes.windows(end.len()).position(|window| window == end.as_bytes())? - BODY_BYTES / 2) as u64))
    };
    let mut found = None;
    eventually("the message is in such a file", || {
        found = files(dir, suffix).into_iter().find_map(find);
        found.is_some()
    });
    found.expect("it was found")
}

#[test]
fn a_bad_block_in_every_kind_of_file_is_repaired_while_the_node_runs() {
    let Some(mut faults) = DiskFaults::new() else { return };
    let mut cluster = cluster(&faults);
    let (node, dir) = (cluster.node(0), cluster.node(0).data_dir());
    let bad = [
        locate(&dir.join("segments"), ".segment", 17),
        locate(&dir.join("streams"), ".segment", 17),
        (files(&dir.join("streams"), ".index").remove(0), 0),
        (files(&dir, ".snapshot").remove(0), 0),
        (dir.join("identity"), 0),
        (newest_log_file(&dir), 4096),
    ];
    bad.iter().for_each(|(path, offset)| faults.add_bad_block(path, *offset));
    // An index is rewritten only from an intact segment, so it can take a second scrub.
    scrub(node);
    scrub(node);
    assert!(scrub(node).contains("Corruption repaired: 0. Not repaired: 0"));
    let log = node.log();
    for (path, _) in &bad {
        let is_repair = |line: &str| line.contains("repaired corruption") && line.contains(&*path.to_string_lossy());
        assert!(log.lines().any(is_repair), "{}: {log}", path.display());
    }
    assert!(node.ctl_ok(&["problems"]).contains("Node a has repaired corrupt data"));
    fill(node, COUNT..COUNT + 5);
    cluster.kill(0);
    cluster.start_missing();
    assert_is_complete_source(&mut cluster, 0, COUNT + 5);
}

#[test]
fn a_repair_waits_for_disk_space_and_reports_the_amount() {
    let Some(mut faults) = DiskFaults::new() else { return };
    let cluster = cluster(&faults);
    let node = cluster.node(0);
    let (path, offset) = locate(&node.data_dir().join("streams"), ".segment", 17);
    node.ctl_ok(&["set_disk_free_limit", "1000000GB"]);
    let problems = || String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).into_owned();
    eventually("the limit applies", || problems().contains("disk alarm"));
    faults.add_bad_block(&path, offset);
    let mut c = Wire::open(node);
    c.call(qos(COUNT as u16));
    c.call(consume("stream", "tag").with(|m| m.arguments = table([("x-stream-offset", text("first"))])));
    eventually("the problem names the missing space", || problems().contains("The repair waits for disk space"));
    assert!(!node.log().contains("replaced a stream segment"));
    node.ctl_ok(&["set_disk_free_limit", "1MB"]);
    (0..COUNT).for_each(|number| assert!(c.delivery().text() == body(number), "message {number}"));
}

#[test]
fn a_leader_whose_read_hangs_transfers_its_leadership() {
    let Some(mut faults) = DiskFaults::new() else { return };
    let cluster = cluster(&faults);
    let leader = cluster.node(0);
    let (path, offset) = locate(&leader.data_dir().join("segments"), ".segment", 17);
    // A slow write or the balancer can have moved the leadership.
    eventually("a leads the queue", || leader.ctl(&["transfer_leadership", "queue", "a"]).status.success());
    faults.hang_bad_reads(true);
    faults.add_bad_block(&path, offset);
    let mut c = Wire::open(cluster.node(1));
    c.call(qos(COUNT as u16));
    c.send(consume("queue", "tag").with(|m| m.nowait = true));
    // A stall that begins during an earlier one is not logged again.
    eventually("the leader notices the read", || {
        let log = leader.log();
        log.rfind("disk is slow") > log.rfind("disk latency is back to normal")
    });
    let mut bodies = BTreeSet::new();
    while bodies.len() < COUNT {
        let delivery = c.delivery();
        bodies.insert(delivery.text().to_owned());
        c.send(ack(delivery.method.delivery_tag));
    }
    assert!(bodies == (0..COUNT).map(body).collect());
    faults.hang_bad_reads(false);
}

#[test]
fn a_reset_keeps_the_data_while_another_node_waits_for_a_repair() {
    let Some(mut faults) = DiskFaults::new() else { return };
    let cluster = cluster(&faults);
    let [node, leaving, _] = cluster.nodes();
    let (path, offset) = locate(&node.data_dir().join("streams"), ".segment", 17);
    // The repair waits for disk space.
    node.ctl_ok(&["set_disk_free_limit", "1000000GB"]);
    let problems = || String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).into_owned();
    eventually("the limit applies", || problems().contains("disk alarm"));
    faults.add_bad_block(&path, offset);
    let mut c = Wire::open(node);
    c.call(qos(COUNT as u16));
    c.call(consume("stream", "tag").with(|m| m.arguments = table([("x-stream-offset", text("first"))])));
    eventually("the corruption is reported", || problems().contains("Node a has corrupt data"));
    leaving.ctl_ok(&["stop_app"]);
    let output = leaving.ctl_ok(&["reset"]);
    assert!(output.contains("before-reset-1") && output.contains("corrupt data on a"), "{output}");
    locate(&leaving.data_dir().join("before-reset-1/streams"), ".segment", 17);
}

/// The first attempt has recorded the incomplete repair, and has timed out after the removal.
#[test]
fn a_repeated_reset_keeps_the_data_for_a_repair_that_its_first_attempt_found() {
    let Some(faults) = DiskFaults::new() else { return };
    let cluster = cluster(&faults);
    let [node, leaving, _] = cluster.nodes();
    leaving.ctl_ok(&["stop_app"]);
    std::fs::write(leaving.data_dir().join("leaving"), "The corrupt data on a is not repaired yet.\n")
        .expect("the directory is writable");
    eventually("the node is removed", || node.ctl(&["forget_cluster_node", "b"]).status.success());
    let output = leaving.ctl_ok(&["reset"]);
    assert!(output.contains("before-reset-1") && output.contains("corrupt data on a"), "{output}");
    locate(&leaving.data_dir().join("before-reset-1/streams"), ".segment", 17);
}

#[test]
fn a_reset_keeps_the_data_if_only_one_other_copy_remains() {
    let Some(faults) = DiskFaults::new() else { return };
    let cluster = cluster(&faults);
    for (node, is_kept) in [(cluster.node(2), false), (cluster.node(1), true)] {
        node.ctl_ok(&["stop_app"]);
        let output = node.ctl_ok(&["reset"]);
        assert_eq!(output.contains("before-reset-1"), is_kept, "{output}");
    }
    locate(&cluster.node(1).data_dir().join("before-reset-1/segments"), ".segment", 17);
}

#[test]
fn deleted_directories_are_repaired_while_the_node_runs() {
    let Some(faults) = DiskFaults::new() else { return };
    let mut cluster = cluster(&faults);
    let dir = cluster.node(0).data_dir();
    // A rename cannot race with the creation of a file.
    for name in ["segments", "snapshots"] {
        let deleted = dir.join(format!("deleted-{name}"));
        fs::rename(dir.join(name), &deleted).and_then(|()| fs::remove_dir_all(deleted)).expect("it exists");
    }
    eventually("a scrub succeeds", || cluster.node(0).ctl(&["scrub"]).status.success());
    locate(&dir.join("segments"), ".segment", 17);
    cluster.stop(0);
    cluster.start_one(0);
    assert!(!dir.join("quarantine-1").exists());
    assert_has_all(cluster.node(0), "queue", COUNT);
}

#[test]
fn a_move_waits_for_the_repair_of_a_corrupt_message() {
    let Some(faults) = DiskFaults::new() else { return };
    let cluster = cluster(&faults);
    let (path, offset) = locate(&cluster.node(0).data_dir().join("segments"), ".segment", 17);
    flip(&path, offset);
    Wire::open(cluster.node(0)).call(queue_declare("new").with(|m| m.durable = true));
    // An attempt fails if the repair or an election is slow.
    eventually("the move succeeds", || {
        let report = cluster.node(1).ctl_ok(&["move_messages", "queue", "new"]);
        !["is corrupt", "has no leader"].iter().any(|text| report.contains(text))
    });
    assert_eq!(Wire::open(cluster.node(0)).ready("new") as usize, COUNT);
}

#[test]
fn a_move_on_a_single_node_reports_a_corrupt_message() {
    let mut cluster = Cluster::empty();
    cluster.start_single_with("a", CONFIG);
    let node = cluster.node(0);
    declare(node);
    fill(node, 0..COUNT);
    await_compaction(node);
    let (path, offset) = locate(&node.data_dir().join("segments"), ".segment", 17);
    flip(&path, offset);
    Wire::open(node).call(queue_declare("new").with(|m| m.durable = true));
    let listing = node.ctl_ok(&["-q", "browse_messages", "queue", "sequence", "state", "--from", "17", "--count", "1"]);
    assert!(listing.contains("17\tunreadable"), "{listing}");
    let report = node.ctl_ok(&["move_messages", "queue", "new"]);
    assert!(report.contains("message 17: the message is corrupt"), "{report}");
}

#[test]
fn consumers_receive_everything_although_each_node_has_a_bad_block() {
    let Some(mut faults) = DiskFaults::new() else { return };
    let cluster = cluster(&faults);
    for (node, number) in cluster.nodes().into_iter().zip([11, 13, 15]) {
        for part in ["segments", "streams"] {
            let (path, offset) = locate(&node.data_dir().join(part), ".segment", number);
            faults.add_bad_block(&path, offset);
        }
    }
    assert_has_all(cluster.node(0), "queue", COUNT);
    cluster.nodes().into_iter().for_each(|node| assert_has_all(node, "stream", COUNT));
}

#[test]
fn a_node_keeps_the_only_intact_copy_through_a_long_read_error() {
    /// Exceeds the minute after which a node leaves unreadable messages to the other replicas.
    const READ_ERROR: Duration = Duration::from_secs(70);
    let Some(mut faults) = DiskFaults::new() else { return };
    let cluster = cluster(&faults);
    let places = cluster.nodes().map(|node| locate(&node.data_dir().join("segments"), ".segment", 17));
    places[1..].iter().for_each(|(path, offset)| flip(path, *offset));
    faults.add_bad_block(&places[0].0, places[0].1);
    let mut c = Wire::open(cluster.node(0));
    c.call(qos(0));
    c.call(consume("queue", "tag"));
    let started = Instant::now();
    while started.elapsed() < READ_ERROR {
        for log in cluster.nodes().map(Node::log) {
            assert!(!log.contains("are lost") && !log.contains("unreadable for a minute"), "{log}");
        }
        std::thread::sleep(Duration::from_secs(1));
    }
    faults.clear_bad_blocks();
    (0..COUNT).for_each(|number| assert!(c.delivery().text() == body(number), "message {number}"));
}

#[test]
fn a_node_that_finds_bad_blocks_at_startup_repairs_itself() {
    let Some(mut faults) = DiskFaults::new() else { return };
    let mut cluster = cluster(&faults);
    let dir = cluster.node(2).data_dir();
    cluster.kill(2);
    faults.add_bad_block(&newest_log_file(&dir), 4096);
    faults.add_bad_block(&files(&dir.join("segments"), ".segment")[0], 0);
    faults.add_bad_block(&files(&dir.join("streams"), ".index")[0], 0);
    cluster.start_missing();
    eventually("the repair is complete", || cluster.node(2).log().contains("repaired corruption in stored data"));
    cluster.is_whole();
    assert_is_complete_source(&mut cluster, 2, COUNT);
}

#[test]
fn transient_read_errors_on_all_nodes_at_startup_destroy_nothing() {
    let Some(mut faults) = DiskFaults::new() else { return };
    let mut cluster = cluster(&faults);
    let dirs = cluster.nodes().map(Node::data_dir);
    (0..3).for_each(|number| cluster.stop(number));
    for file in dirs.iter().flat_map(|dir| files(&dir.join("segments"), ".segment")) {
        faults.add_bad_block(&file, 0);
    }
    for number in 0..3 {
        let mut setup = cluster.setup(number).clone();
        setup.config.get_or_insert_default().push_str("cluster_formation.discovery_retry_limit = 1\n");
        let refusal = Node::try_start(setup).err().expect("the node cannot read its data");
        assert!(refusal.reason().contains("cannot repair this node from its peers"), "{}", refusal.reason());
    }
    faults.clear_bad_blocks();
    cluster.start_missing();
    assert_is_complete_source(&mut cluster, 2, COUNT);
}

/// A stopped single node whose messages are in these places: the log, a queue segment and a stream segment.
fn single_node(faults: &DiskFaults) -> (Node, [(PathBuf, u64); 3]) {
    let mut setup = Setup::config(CONFIG);
    faults.attach(&mut setup);
    let mut node = Node::start_as(setup);
    declare(&node);
    fill(&node, 0..COUNT);
    await_compaction(&node);
    node.terminate();
    assert!(node.wait().success());
    let dir = node.data_dir();
    let log = locate(&dir.join("log"), ".log", COUNT - 1);
    (node, [log, locate(&dir.join("segments"), ".segment", 17), locate(&dir.join("streams"), ".segment", 17)])
}

#[test]
fn a_single_node_keeps_its_messages_through_transient_read_errors() {
    let Some(mut faults) = DiskFaults::new() else { return };
    let (mut node, [_, segments @ ..]) = single_node(&faults);
    faults.add_bad_block(&newest_log_file(&node.data_dir()), 4096);
    let refusal = node.restart_as(node.setup().clone()).expect_err("the log is unreadable");
    assert!(refusal.reason().contains("the disk cannot read"), "{refusal:?}");
    faults.clear_bad_blocks();
    node.restart();

    segments.iter().for_each(|(path, offset)| faults.add_bad_block(path, *offset));
    let mut c = Wire::open(&node);
    c.call(qos(0));
    c.call(consume("queue", "tag"));
    eventually("the queue waits", || node.log().contains("temporarily unreadable"));
    let mut reader = Wire::open(&node);
    reader.call(qos(u16::MAX));
    reader.call(consume("stream", "tag").with(|m| m.arguments = table([("x-stream-offset", text("first"))])));
    eventually("the stream consumer waits", || node.log().contains("cannot read a stream"));
    node.ctl_fails(&["scrub"]);
    let problems = node.ctl_ok(&["problems"]);
    assert!(segments.iter().all(|(path, _)| problems.contains(&*path.to_string_lossy())), "{problems}");

    faults.clear_bad_blocks();
    (0..COUNT).for_each(|number| assert!(c.delivery().text() == body(number), "message {number}"));
    (0..COUNT).for_each(|number| assert!(reader.delivery().text() == body(number), "offset {number}"));
    eventually("the findings are removed", || node.ctl(&["scrub"]).status.success());
}

#[test]
fn accept_damage_discards_only_the_messages_in_bad_blocks() {
    let Some(mut faults) = DiskFaults::new() else { return };
    let (mut node, bad) = single_node(&faults);
    bad.iter().for_each(|(path, offset)| faults.add_bad_block(path, *offset));
    faults.add_bad_block(&node.data_dir().join("identity"), 0);
    let plain = node.setup().clone();
    let accepting = Setup { arguments: vec!["--accept-damage".into()], ..plain.clone() };
    node.restart_as(accepting).expect("the damage is accepted");
    node.restart_as(plain).expect("the acceptance is stored");
    fill(&node, COUNT..COUNT + 1);
    for name in NAMES {
        let mut c = Wire::open(&node);
        c.call(qos(50));
        let arguments = if name == "stream" { table([("x-stream-offset", text("first"))]) } else { table([]) };
        c.call(basic::Consume { arguments, ..consume(name, "tag") });
        let mut missing: Vec<usize> = (0..=COUNT).collect();
        while missing.last() == Some(&COUNT) {
            let message = c.delivery();
            missing.retain(|number| message.text().parse() != Ok(*number));
            c.send(ack(message.method.delivery_tag));
        }
        assert!(missing == [17] || missing == [17, COUNT - 1], "{name} lacks {missing:?}");
    }
}

#[test]
fn files_that_cannot_be_opened_are_repaired_while_the_node_runs() {
    let Some(mut faults) = DiskFaults::new() else { return };
    let mut cluster = cluster(&faults);
    let (node, dir) = (cluster.node(0), cluster.node(0).data_dir());
    let segments = ["segments", "streams"].map(|part| locate(&dir.join(part), ".segment", 17).0);
    let bad = [&segments[..], &[newest_log_file(&dir)]].concat();
    bad.iter().for_each(|path| faults.fail_open(path, Errno::BADMSG));
    scrub(node);
    let log = node.log();
    for path in &bad {
        let is_repair = |line: &str| line.contains("repaired corruption") && line.contains(&*path.to_string_lossy());
        assert!(log.lines().any(is_repair), "{}: {log}", path.display());
    }
    assert_is_complete_source(&mut cluster, 0, COUNT);
}

#[test]
fn a_node_with_unreadable_inodes_rejoins_as_a_new_member() {
    let Some(mut faults) = DiskFaults::new() else { return };
    let mut cluster = cluster(&faults);
    let dir = cluster.node(2).data_dir();
    let segment = locate(&dir.join("segments"), ".segment", 17).0;
    cluster.kill(2);
    let identity = fs::read(dir.join("identity")).expect("the node has an identity");
    files(&dir.join("log"), "").iter().chain([&segment]).for_each(|path| faults.fail_lookup(path));
    cluster.start_missing();
    assert_ne!(fs::read(dir.join("identity")).ok(), Some(identity), "the old member must not vote without its log");
    eventually("the repair is complete", || cluster.node(2).log().contains("repaired corruption in stored data"));
    cluster.is_whole();
    assert_is_complete_source(&mut cluster, 2, COUNT);
}

#[test]
fn a_single_node_gives_up_a_file_that_it_cannot_open_only_if_that_is_accepted_and_safe() {
    let Some(mut faults) = DiskFaults::new() else { return };
    let (mut node, [_, (segment, _), (stream, _)]) = single_node(&faults);
    let contents = fs::read(&segment).expect("the segment exists");
    let plain = node.setup().clone();
    let accepting = Setup { arguments: vec!["--accept-damage".into()], ..plain.clone() };
    let mut assert_refuses = |setup: &Setup, text: &str| {
        let refusal = node.restart_as(setup.clone()).expect_err(text);
        assert!(refusal.reason().contains(text), "{}", refusal.reason());
    };
    faults.fail_lookup(&stream);
    assert_refuses(&accepting, "repair the file system");
    faults.clear_bad_blocks();
    faults.fail_open(&segment, Errno::ACCESS);
    assert_refuses(&accepting, "Permission denied");
    faults.fail_open(&segment, Errno::IO);
    assert_refuses(&plain, "--accept-damage");

    node.restart_as(accepting).expect("the damage is accepted");
    node.restart_as(plain).expect("the segment is quarantined");
    assert!(fs::read(segment.with_extension("damaged")).ok() == Some(contents));
    assert_has_all(&node, "stream", COUNT);
}

/// A later start would find the marker, and would remove the messages that the node has confirmed since.
#[test]
fn a_node_does_not_serve_clients_while_an_io_error_hides_a_marker() {
    let Some(mut faults) = DiskFaults::new() else { return };
    let mut setup = Setup::default();
    faults.attach(&mut setup);
    let mut node = Node::start_as(setup.clone());
    node.kill();
    for name in ["erasing", "retiring", "rejoin", "awaiting-nodes", "dismissed", "leaving"] {
        let marker = node.data_dir().join(name);
        fs::write(&marker, "").expect("the marker is created");
        faults.fail_lookup(&marker);
        let refusal = node.restart_as(setup.clone()).expect_err(name);
        assert!(refusal.reason().contains(name), "{}", refusal.reason());
        faults.clear_bad_blocks();
        fs::remove_file(marker).expect("the marker exists");
    }
    node.restart_as(setup).expect("the node starts");
}

#[test]
fn a_stream_consumer_waits_for_the_only_replica_with_an_intact_chunk() {
    let Some(faults) = DiskFaults::new() else { return };
    let mut cluster = cluster(&faults);
    cluster.stop(2);
    for number in [0, 1] {
        let (path, offset) = locate(&cluster.node(number).data_dir().join("streams"), ".segment", 17);
        let file = fs::File::options().write(true).open(path).expect("the segment exists");
        file.write_all_at(b"?", offset).expect("it is writable");
    }
    let mut reader = Wire::open(cluster.node(0));
    reader.call(qos(u16::MAX));
    reader.call(consume("stream", "tag").with(|m| m.arguments = table([("x-stream-offset", text("first"))])));
    eventually("the repair fails", || cluster.node(0).log().contains("no connected node has an intact copy"));
    cluster.start_one(2);
    (0..COUNT).for_each(|number| assert!(reader.delivery().text() == body(number), "offset {number}"));
}

#[test]
fn a_stream_consumer_waits_for_replicas_that_respond_but_cannot_read_their_chunk() {
    let Some(mut faults) = DiskFaults::new() else { return };
    let cluster = cluster(&faults);
    let chunks = cluster.nodes().map(|node| locate(&node.data_dir().join("streams"), ".segment", 17));
    chunks[1..].iter().for_each(|(path, offset)| faults.add_bad_block(path, *offset));
    let file = fs::File::options().write(true).open(&chunks[0].0).expect("the segment exists");
    file.write_all_at(b"?", chunks[0].1).expect("it is writable");
    let mut reader = Wire::open(cluster.node(0));
    reader.call(qos(u16::MAX));
    reader.call(consume("stream", "tag").with(|m| m.arguments = table([("x-stream-offset", text("first"))])));
    eventually("the repair fails", || cluster.node(0).log().contains("no connected node has an intact copy"));
    faults.clear_bad_blocks();
    (0..COUNT).for_each(|number| assert!(reader.delivery().text() == body(number), "offset {number}"));
}

#[test]
fn a_corrupt_stream_chunk_before_a_bad_block_is_repaired() {
    let Some(mut faults) = DiskFaults::new() else { return };
    let cluster = Cluster::start_as(CONFIG, |_, setup| faults.attach(setup));
    declare(cluster.node(0));
    // Each message is a chunk. The pairs have different distances from the index entry at which the search for a defect starts.
    (0..60).for_each(|number| fill(cluster.node(0), number..number + 1));
    cluster.is_whole();
    let place = |number| locate(&cluster.node(0).data_dir().join("streams"), ".segment", number);
    for (number, first) in [5, 18, 31, 44].into_iter().enumerate() {
        let ((path, offset), bad) = (place(first), place(first + 2));
        flip(&path, offset);
        faults.add_bad_block(&bad.0, bad.1);
        assert_has_all(cluster.node(0), "stream", 60);
        assert!(scrub(cluster.node(0)).contains("Not repaired: 0"), "pair {number}");
    }
}

#[test]
fn a_stream_repair_keeps_a_chunk_that_no_node_can_read_at_present() {
    let Some(mut faults) = DiskFaults::new() else { return };
    let cluster = cluster(&faults);
    let places =
        cluster.nodes().into_iter().zip([11, 13, 15]).flat_map(|(node, own)| {
            [own, 17].map(|number| locate(&node.data_dir().join("streams"), ".segment", number))
        });
    Vec::from_iter(places).iter().for_each(|(path, offset)| faults.add_bad_block(path, *offset));
    // Each scrub waits for its repairs to time out.
    std::thread::scope(|scope| _ = cluster.nodes().map(|node| scope.spawn(move || node.ctl_fails(&["scrub"]))));
    faults.clear_bad_blocks();
    cluster.nodes().into_iter().for_each(|node| assert_has_all(node, "stream", COUNT));
}

#[test]
fn accept_loss_discards_only_the_messages_that_no_replica_can_read() {
    const LOST: usize = 17;
    const INTACT_ON_STOPPED_NODE: usize = 19;
    let Some(mut faults) = DiskFaults::new() else { return };
    let mut cluster = cluster(&faults);
    let dirs = cluster.nodes().map(Node::data_dir);
    cluster.stop(2);
    let mut bad = Vec::new();
    for part in ["segments", "streams"] {
        for dir in &dirs[..2] {
            bad.extend([LOST, INTACT_ON_STOPPED_NODE].map(|number| locate(&dir.join(part), ".segment", number)));
        }
        let (path, offset) = locate(&dirs[2].join(part), ".segment", LOST);
        flip(&path, offset);
    }
    bad.iter().for_each(|(path, offset)| faults.add_bad_block(path, *offset));
    // Each scrub waits for its repairs to time out.
    let running = [cluster.node(0), cluster.node(1)];
    std::thread::scope(|scope| {
        _ = running.map(|node| scope.spawn(move || node.ctl_fails(&["scrub", "--accept-loss"])))
    });
    let problems = |node: &Node| String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).into_owned();
    let waiting = problems(cluster.node(0));
    assert!(waiting.contains("--accept-loss") && !waiting.contains("may have lost messages"), "{waiting}");

    cluster.start_one(2);
    for name in NAMES {
        let mut c = Wire::open(cluster.node(0));
        c.call(qos(50));
        let arguments = if name == "stream" { table([("x-stream-offset", text("first"))]) } else { table([]) };
        c.call(basic::Consume { arguments, ..consume(name, "tag") });
        for number in (0..COUNT).filter(|number| *number != LOST) {
            let message = c.delivery();
            assert!(message.text() == body(number), "message {number} of {name}");
            c.send(ack(message.method.delivery_tag));
        }
    }
    eventually("the loss is reported", || problems(cluster.node(0)).contains("may have lost messages"));
}

#[test]
fn a_node_starts_if_a_read_error_ends_during_its_repair() {
    let Some(mut faults) = DiskFaults::new() else { return };
    let mut cluster = cluster(&faults);
    let dir = cluster.node(2).data_dir();
    cluster.stop(2);
    faults.add_bad_block(&files(&dir.join("segments"), ".segment")[0], 0);
    cluster.begin_to_start(2);
    eventually("the node has a new identity", || dir.join("quarantine-1").exists());
    faults.clear_bad_blocks();
    cluster.start_missing();
    cluster.is_whole();
    assert_is_complete_source(&mut cluster, 2, COUNT);
}

#[test]
fn a_catch_up_from_a_corrupt_source_does_not_wait_for_a_replaced_disk() {
    let mut cluster = Cluster::start_with(CONFIG);
    declare(cluster.node(1));
    cluster.is_whole();
    cluster.stop(2);
    fill(cluster.node(1), 0..COUNT);
    await_compaction(cluster.node(1));
    cluster.lose_disk(0);
    let (path, offset) = locate(&cluster.node(1).data_dir().join("segments"), ".segment", 17);
    let file = fs::File::options().write(true).open(path).expect("the segment exists");
    file.write_all_at(b"?", offset).expect("it is writable");
    cluster.start_missing();
    cluster.is_whole();
    let problems = String::from_utf8_lossy(&cluster.node(2).ctl(&["problems"]).stdout).into_owned();
    assert!(problems.contains("may have lost messages"), "{problems}");
}

/// A node of a new cluster can be ready before it has connected to all others. `shrink` counts those as down.
#[track_caller]
fn shrink_new_node(node: &Node, name: &str) {
    eventually("the node is shrunk", || node.ctl(&["shrink", name]).status.success());
}

#[test]
fn a_receiver_that_cannot_read_its_segments_keeps_one_copy_and_is_replaced() {
    let Some(faults) = DiskFaults::new() else { return };
    let mut cluster = scaling::start(5, &format!("{CONFIG}{}", scaling::FACTOR_3));
    for name in ["d", "e"] {
        shrink_new_node(cluster.node(0), name);
    }
    cluster.stop(3);
    faults.attach(cluster.setup_mut(3));
    cluster.start_one(3);
    let node = cluster.node(0);
    declare(node);
    fill(node, 0..COUNT);
    // Until then a leader can reuse the empty snapshot of the last shrink, and the receiver writes no segment.
    (0..3).for_each(|number| await_compaction(cluster.node(number)));
    faults.fail_segment_reads(true);
    node.ctl_ok(&["grow", "d", "all"]);
    node.ctl_fails(&["shrink", "c", "--timeout", "1"]);
    eventually("problems names the disk", || {
        let segments = files(&cluster.node(3).data_dir().join("segments"), ".segment");
        let bytes: u64 = segments.iter().filter_map(|path| Some(fs::metadata(path).ok()?.len())).sum();
        assert!(bytes < (4 * COUNT * BODY_BYTES) as u64, "the receiver stores {bytes} bytes");
        String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).contains("Its disk returns errors")
    });
    let refusal = node.ctl_fails(&["shrink", "c", "--timeout", "40"]).1;
    assert!(refusal.contains("has disk errors"), "{refusal}");
    node.ctl_ok(&["grow", "e", "all"]);
    node.ctl_ok(&["shrink", "c", "--timeout", "60"]);
    assert_has_all(node, "queue", COUNT);
}

#[test]
fn the_copies_to_a_node_without_free_inodes_are_cancelled() {
    let Some(disk) = SmallDisk::mount(200) else { return };
    let config = format!("{CONFIG}{}disk_free_limit.absolute = 2MiB\n", scaling::FACTOR_3);
    let cluster = Cluster::start_many(&vec![config; 4], |setup| {
        if setup.data_dir.as_ref().is_some_and(|dir| dir.ends_with("d")) {
            setup.data_dir = Some(disk.data_dir());
        }
    });
    let node = cluster.node(0);
    shrink_new_node(node, "d");
    declare(node);
    fill(node, 0..COUNT);
    await_compaction(node);
    disk.exhaust_inodes();
    node.ctl_ok(&["grow", "d", "all"]);
    eventually("the moves wait", || {
        String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).contains("room for 0 bytes before its disk alarm")
    });
}
