//! Compaction and catch-up free disk space without losing messages or reporting corruption.

use std::ops::Range;
use std::time::{Duration, Instant};

use amq_protocol::protocol::{AMQPClass, BasicProperties, basic, confirm, tx};
use amq_protocol::types::AMQPValue;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::disk::SmallDisk;
use warrenmq_tests::disk_faults::DiskFaults;
use warrenmq_tests::methods::{ack, consume, exchange_declare, publish, qos, queue_declare, table, text};
use warrenmq_tests::wire::Next;
use warrenmq_tests::{Node, Setup, Starting, Wire, With, eventually};

use crate::catch_up_and_repair::{CONFIG, await_compaction, body, declare, files, flip, newest_log_file, scrub};
use crate::one_history::last_words;
use crate::placement::pin_leader;

const TINY_LOG: &str = "message_log.file_size = 1MiB\nmessage_log.direct_io = false\ndisk_free_limit.absolute = 1MB\n\
                        max_message_size = 33554432\n";

fn fill_one(node: &Node, name: &str, numbers: Range<usize>, body: impl Fn(usize) -> String) {
    let mut c = Wire::open(node);
    c.call(confirm::Select::default());
    for (tag, number) in (1..).zip(numbers) {
        c.publish_with(publish("", name), BasicProperties::default().with_delivery_mode(2), body(number));
        c.all_confirmed(tag..=tag);
    }
}

#[test]
fn a_crash_during_a_segment_rewrite_is_not_corruption() {
    let Some(faults) = DiskFaults::new() else { return };
    let mut cluster = Cluster::start_as(CONFIG, |number, setup| {
        if number == 0 {
            faults.attach(setup);
        }
    });
    declare(cluster.node(0));
    fill_one(cluster.node(0), "queue", 0..200, body);
    await_compaction(cluster.node(0));
    // Every segment keeps a quarter of its messages, so only a rewrite can delete it.
    faults.crash_after_segment_deletion();
    let mut c = Wire::open(cluster.node(1));
    c.call(qos(0));
    c.call(consume("queue", "tag"));
    let tags: Vec<u64> = (0..200).map(|_| c.delivery().method.delivery_tag).collect();
    tags.into_iter().filter(|tag| tag % 4 != 0).for_each(|tag| _ = c.send(ack(tag)));
    cluster.await_crash(0);
    cluster.start_missing();
    cluster.is_whole();
    scrub(cluster.node(0));
    assert!(!cluster.node(0).log().contains("found corruption"), "{}", cluster.node(0).log());
}

#[test]
fn segments_are_rewritten_although_the_disk_has_no_room_for_all_copies() {
    const COUNT: usize = 350;
    const BATCH: usize = 25;
    let Some(disk) = SmallDisk::mount(24) else { return };
    let config = format!("{CONFIG}disk_free_limit.absolute = 0\n");
    let node = Node::start_as(Setup { data_dir: Some(disk.data_dir()), ..Setup::config(&config) });
    declare(&node);
    // Each log file becomes one segment.
    for first in (0..COUNT).step_by(BATCH) {
        fill_one(&node, "queue", first..first + BATCH, body);
        await_compaction(&node);
    }
    let files = std::fs::read_dir(node.data_dir().join("segments")).expect("the directory exists").flatten();
    let segments: Vec<_> =
        files.map(|file| file.path()).filter(|path| path.extension().is_some_and(|it| it == "segment")).collect();
    let mut c = Wire::open(&node);
    c.call(qos(0));
    c.call(consume("queue", "tag"));
    let tags: Vec<u64> = (0..COUNT).map(|_| c.delivery().method.delivery_tag).collect();
    tags.into_iter().filter(|tag| tag % 5 > 1).for_each(|tag| _ = c.send(ack(tag)));
    eventually("a segment is rewritten", || {
        // The live messages of one segment fit.
        disk.fill(900_000);
        segments.iter().any(|path| !path.exists())
    });
}

#[test]
fn small_messages_do_not_keep_the_space_of_large_ones() {
    // A queue knows only the average size of the messages within a run of 512 KiB.
    const LARGE_BYTES: u64 = 600_000;
    let node = Node::start_with(CONFIG);
    declare(&node);
    fill_one(&node, "queue", 0..1, |_| "x".repeat(LARGE_BYTES as usize));
    fill_one(&node, "queue", 0..10, |number| number.to_string());
    let segment_bytes = || -> u64 {
        let files = std::fs::read_dir(node.data_dir().join("segments")).into_iter().flatten().flatten();
        files.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum()
    };
    let mut c = Wire::open(&node);
    c.call(
        queue_declare("churn")
            .with(|m| (m.durable, m.arguments) = (true, table([("x-max-length", AMQPValue::LongInt(0))]))),
    );
    eventually("the messages are in a segment", || {
        fill_one(&node, "churn", 0..10, body);
        segment_bytes() > LARGE_BYTES
    });
    assert_eq!(c.take_text("queue").map(|text| text.len() as u64), Some(LARGE_BYTES));
    eventually("the segment is rewritten", || segment_bytes() < LARGE_BYTES);
    assert_eq!(c.take_text("queue").as_deref(), Some("0"));
}

#[test]
fn a_full_disk_recovers_when_its_dead_files_are_behind_an_idle_backlog() {
    // The first limit lets the log run out of files. The second raises the alarm before that.
    ["0", "10MB"].into_iter().for_each(recovers_behind_an_idle_backlog);
}

fn recovers_behind_an_idle_backlog(free_limit: &str) {
    let Some(disk) = SmallDisk::mount(46) else { return };
    let config = &format!(
        "message_log.file_size = 2MiB\nmessage_log.direct_io = false\ndisk_free_limit.absolute = {free_limit}\n"
    );
    let node = Node::start_as(Setup { data_dir: Some(disk.data_dir()), ..Setup::config(config) });
    let large = |number| body(number).repeat(10);
    let mut c = Wire::open(&node);
    ["idle", "busy"].into_iter().for_each(|name| _ = c.call(queue_declare(name).with(|m| m.durable = true)));
    fill_one(&node, "idle", 0..100, large);
    let (mut publisher, is_full) = (Wire::open(&node), || node.log().contains("alarm set"));
    for count in (1..).take_while(|_| !is_full()) {
        publisher.publish("", "busy", large(count));
        eventually("the message is stored, or the disk is full", || is_full() || c.ready("busy") as usize == count);
    }
    node.ctl_ok(&["set_policy", "short", "^busy$", r#"{"max-length":1}"#]);
    let mut publisher = Wire::open(&node);
    publisher.call(confirm::Select::default());
    for number in 0..200 {
        publisher.publish("", "busy", large(number));
        // Notifications of the alarm can precede the confirm.
        while !matches!(publisher.try_next().expect("the connection is open"), Next::Method(AMQPClass::Basic(_))) {}
    }
    c.has_ready("idle", 100);
}

/// Node `c` has room for the old or the new contents of `name`, but not for both.
fn catches_up_on_a_small_disk(name: &str, replace: impl FnOnce(&Cluster)) {
    const COUNT: usize = 120;
    const BATCH: usize = 20;
    let Some(disk) = SmallDisk::mount(46) else { return };
    let config = format!("{CONFIG}disk_free_limit.absolute = 3MB\n");
    let mut cluster = Cluster::start_as(&config, |number, setup| {
        if number == 2 {
            setup.data_dir = Some(disk.data_dir());
        }
    });
    let large = |number| body(number).repeat(10);
    declare(cluster.node(0));
    cluster.node(0).ctl_ok(&["set_policy", "segments", "^stream$", r#"{"stream-max-segment-size-bytes": 1000000}"#]);
    // The disk cannot hold all messages both in the log and in segments, so compaction must keep up.
    for first in (0..COUNT).step_by(BATCH) {
        fill_one(cluster.node(0), name, first..first + BATCH, large);
        await_compaction(cluster.node(2));
    }
    cluster.is_whole();
    cluster.stop(2);
    replace(&cluster);
    fill_one(cluster.node(0), name, COUNT..2 * COUNT, large);
    (0..2).for_each(|number| await_compaction(cluster.node(number)));
    cluster.start_missing();
    cluster.is_whole();
    let log = cluster.node(2).log();
    assert!(log.contains("deleting obsolete messages") && !log.contains("alarm set"), "{log}");
    cluster.kill(2);
    cluster.start_missing();
    cluster.is_whole();
    assert!(scrub(cluster.node(2)).contains("Corruption repaired: 0. Not repaired: 0"));
}

#[test]
fn early_deletions_stop_a_node_only_if_the_history_lacks_them() {
    let mut cluster = Cluster::start_with(&format!("{CONFIG}catch_up.max_rate = 1MB\n"));
    declare(cluster.node(0));
    let policy = r#"{"stream-max-segment-size-bytes": 500000, "max-length-bytes": 4000000}"#;
    cluster.node(0).ctl_ok(&["set_policy", "segments", "^stream$", policy]);
    fill_one(cluster.node(0), "stream", 0..10, body);
    cluster.is_whole();
    let (dir, streams) = (cluster.node(2).data_dir(), [0, 1].map(|it| cluster.node(it).data_dir().join("streams")));
    let oldest = streams.map(|dir| files(&dir, ".segment").remove(0));
    cluster.stop(2);
    fill_one(cluster.node(0), "stream", 0..35, |number| body(number).repeat(10));
    (0..2).for_each(|number| await_compaction(cluster.node(number)));
    eventually("retention deletes the oldest segment", || oldest.iter().all(|file| !file.exists()));

    let marker = || files(&dir, "").into_iter().find(|file| file.to_string_lossy().contains(".deleted-"));
    let mut found = None;
    cluster.begin_to_start(2);
    eventually("the catch-up records its deletion", || {
        found = marker();
        found.is_some()
    });
    cluster.start_one(2);
    cluster.kill(2);
    cluster.start_missing();
    cluster.is_whole();
    eventually("the record is removed", || marker().is_none());

    // The next committed entry has a later term than this position, as after a restore of the other nodes.
    cluster.stop(2);
    let abandoned = found.expect("the marker was found").with_extension("deleted-1000000-1");
    std::fs::write(abandoned, "").expect("the directory is writable");
    fill_one(cluster.node(0), "stream", 0..1, |number| number.to_string());
    for _ in 0..2 {
        let said = last_words(cluster.setup(2));
        assert!(said.contains("an incomplete catch-up has deleted messages"), "{said}");
    }
}

#[test]
fn a_returning_node_needs_no_room_for_consumed_messages() {
    catches_up_on_a_small_disk("queue", |cluster| _ = cluster.node(0).ctl_ok(&["purge_queue", "queue"]));
}

#[test]
fn a_returning_node_needs_no_room_for_expired_stream_segments() {
    let policy = r#"{"stream-max-segment-size-bytes": 1000000, "max-length-bytes": 26000000}"#;
    catches_up_on_a_small_disk("stream", |cluster| {
        _ = cluster.node(0).ctl_ok(&["set_policy", "segments", "^stream$", policy])
    });
}

#[test]
fn a_catch_up_on_a_full_disk_backs_off() {
    let (Some(disk), Some(full)) = (SmallDisk::mount(32), SmallDisk::mount(16)) else { return };
    let mut cluster = Cluster::start_as(&format!("{CONFIG}disk_free_limit.absolute = 1MB\n"), |number, setup| {
        if number == 2 {
            setup.data_dir = Some(disk.data_dir());
        }
    });
    declare(cluster.node(0));
    cluster.is_whole();
    cluster.stop(2);
    fill_one(cluster.node(0), "queue", 0..16, large_body);
    (0..2).for_each(|number| await_compaction(cluster.node(number)));
    // Only the segments are on the full disk, so the node does not wait for its own compaction first.
    let segments = disk.data_dir().join("segments");
    std::fs::remove_dir(&segments).expect("the node has no segment");
    std::os::unix::fs::symlink(full.path(), &segments).expect("the data directory is writable");
    full.fill(0);
    let started = Instant::now();
    cluster.start_missing();
    let failures = || cluster.node(2).log().matches("cannot store data during catch-up").count();
    eventually("the catch-up fails four times", || failures() >= 4);
    // The delays are one, two and four seconds. The free space of the data directory does not grow.
    assert!(started.elapsed() >= Duration::from_secs(7));
    full.empty();
    cluster.is_whole();
}

/// Starts a cluster whose last node has a small disk.
fn start_with_small_disk(disk: &SmallDisk) -> Cluster {
    let config = "message_log.file_size = 1MiB\ndisk_free_limit.absolute = 1MB\n";
    let cluster = Cluster::start_as(config, |number, setup| {
        if number == 2 {
            setup.data_dir = Some(disk.data_dir());
        }
    });
    declare(cluster.node(0));
    cluster
}

fn large_body(_number: usize) -> String {
    "x".repeat(500_000)
}

#[test]
fn a_follower_with_a_full_log_applies_a_purge_that_follows_the_refused_entries() {
    let Some(disk) = SmallDisk::mount(14) else { return };
    let mut cluster = start_with_small_disk(&disk);
    fill_one(cluster.node(0), "queue", 0..16, large_body);
    cluster.is_whole();
    cluster.stop(2);
    // A single entry, so that the leader still has it in its log when the follower returns.
    fill_one(cluster.node(0), "queue", 0..1, |number| large_body(number).repeat(16));
    cluster.start_missing();
    eventually("the follower's log is full", || cluster.node(2).log().contains("write-ahead log cannot grow"));
    cluster.node(0).ctl_ok(&["purge_queue", "queue"]);
    (0..2).for_each(|number| await_compaction(cluster.node(number)));
    cluster.is_whole();
    cluster.kill(0);
    fill_one(cluster.node(2), "queue", 0..1, body);
    assert_eq!(Wire::open(cluster.node(2)).take_text("queue"), Some(body(0)));
}

#[test]
fn a_repair_at_startup_needs_no_room_for_two_logs() {
    const COUNT: usize = 40;
    let Some(disk) = SmallDisk::mount(38) else { return };
    let mut cluster = start_with_small_disk(&disk);
    fill_one(cluster.node(0), "queue", 0..COUNT, large_body);
    cluster.is_whole();
    cluster.stop(2);
    let files = std::fs::read_dir(disk.data_dir().join("log")).expect("the log exists");
    let files = files.map(|entry| entry.expect("the directory is readable").path());
    let newest = files.filter(|path| path.extension().is_some_and(|it| it == "log")).max();
    std::fs::write(newest.expect("the log has a file"), "corrupt".repeat(1000)).expect("the file is writable");
    cluster.start_missing();
    eventually("the repair ends", || cluster.node(2).log().contains("repaired corruption in stored data"));
    cluster.is_whole();
    cluster.kill(0);
    fill_one(cluster.node(2), "queue", 0..1, body);
    let mut c = Wire::open(cluster.node(2));
    assert_eq!(std::iter::from_fn(|| c.take_text("queue")).count(), COUNT + 1);
}

#[test]
fn a_repair_without_a_log_needs_no_room_for_two_copies_of_the_segments() {
    const COUNT: usize = 48;
    const BATCH: usize = 8;
    let Some(disk) = SmallDisk::mount(46) else { return };
    let config = format!("{CONFIG}disk_free_limit.absolute = 3MB\ncluster.full_restart_timeout = 500\n");
    let mut cluster = Cluster::start_as(&config, |number, setup| {
        if number == 2 {
            setup.data_dir = Some(disk.data_dir());
        }
    });
    declare(cluster.node(0));
    for first in (0..COUNT).step_by(BATCH) {
        fill_one(cluster.node(0), "queue", first..first + BATCH, large_body);
        await_compaction(cluster.node(2));
    }
    cluster.is_whole();
    cluster.stop(2);
    std::fs::remove_dir_all(disk.data_dir().join("log")).expect("the log exists");
    // The repair cannot distinguish this restart from a restore.
    cluster.stop(1);
    cluster.start_one(1);
    cluster.start_missing();
    assert!(!disk.data_dir().join("quarantine-1/segments").exists());
    cluster.is_whole();
    cluster.kill(0);
    fill_one(cluster.node(2), "queue", COUNT..COUNT + 1, large_body);
    let mut c = Wire::open(cluster.node(2));
    assert!(std::iter::from_fn(|| c.take_text("queue")).eq((0..=COUNT).map(large_body)));
}

#[test]
fn a_disk_alarm_names_the_quarantine_directories() {
    let node = Node::start_with(TINY_LOG);
    let segments = node.data_dir().join("quarantine-2/segments");
    std::fs::create_dir_all(&segments).expect("the data directory is writable");
    std::fs::write(segments.join("1.segment"), [0; 2048]).expect("the directory is writable");
    node.ctl_ok(&["set_disk_free_limit", "1000000GB"]);
    eventually("the problem names the directory", || {
        let output = String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).into_owned();
        output.contains("quarantine-2") && output.contains("(2.0")
    });
}

#[test]
fn a_message_for_which_the_followers_have_no_room_does_not_block_its_shard() {
    let (Some(first), Some(second)) = (SmallDisk::mount(24), SmallDisk::mount(24)) else { return };
    let cluster = Cluster::start_as(TINY_LOG, |number, setup| {
        if let Some(disk) = [None, Some(&first), Some(&second)][number] {
            setup.data_dir = Some(disk.data_dir());
        }
    });
    Wire::open(cluster.node(0)).call(queue_declare("queue").with(|m| m.durable = true));
    pin_leader(&cluster, "queue", 0);
    let mut c = Wire::open(cluster.node(1));
    c.call(confirm::Select::default());
    c.publish("", "queue", vec![0; 25 << 20]);
    c.expect::<basic::Nack>();
    c.publish("", "queue", vec![0; 2 << 20]);
    c.all_confirmed(2..=2);

    let arguments = table([("x-delayed-type", text("fanout"))]);
    c.call(exchange_declare("later", "x-delayed-message").with(|m| (m.durable, m.arguments) = (true, arguments)));
    let delayed = BasicProperties::default().with_headers(table([("x-delay", AMQPValue::LongInt(60_000))]));
    // The node that leads the delay queues closes the connection instead.
    for node in &cluster.nodes()[..2] {
        let mut c = Wire::open(node);
        c.call(confirm::Select::default());
        c.publish_with(publish("later", ""), delayed.clone(), vec![0; 25 << 20]);
        assert!(!matches!(c.try_next(), Some(Next::Method(AMQPClass::Basic(basic::AMQPMethod::Ack(_))))));
    }
}

#[test]
fn a_returning_node_without_room_for_a_message_reports_that() {
    reports_missing_space(TINY_LOG, |_| {});
}

#[test]
fn a_node_without_room_for_its_catch_up_reports_that() {
    reports_missing_space(&format!("{TINY_LOG}message_log.budget = 2MiB\n"), |cluster| {
        // Compaction removes the large entry from the logs, so the node needs a snapshot.
        fill_one(cluster.node(0), "stream", 0..6, large_body);
        (0..2).for_each(|number| await_compaction(cluster.node(number)));
    });
}

fn reports_missing_space(config: &str, before_return: impl FnOnce(&Cluster)) {
    let Some(disk) = SmallDisk::mount(12) else { return };
    let mut cluster = Cluster::start_as(config, |number, setup| {
        if number == 2 {
            setup.data_dir = Some(disk.data_dir());
        }
    });
    declare(cluster.node(0));
    cluster.stop(2);
    fill_one(cluster.node(0), "queue", 0..1, |_| "x".repeat(13 << 20));
    before_return(&cluster);
    cluster.start_one(2);
    let is_listed =
        || String::from_utf8_lossy(&cluster.node(2).ctl(&["problems"]).stdout).contains("has no disk space for");
    eventually("the problem is listed", is_listed);
    cluster.node(0).ctl_ok(&["purge_queue", "queue"]);
    eventually("the problem is cleared", || !is_listed());
}

/// A cluster node exits if its disk stays unreadable.
#[test]
fn a_compaction_without_space_is_not_a_read_failure() {
    let Some(disk) = SmallDisk::mount(24) else { return };
    let node = Node::start_as(Setup { data_dir: Some(disk.data_dir()), ..Setup::config(TINY_LOG) });
    for (name, count) in [("kept", 30), ("purged", 80)] {
        Wire::open(&node).call(queue_declare(name).with(|m| m.durable = true));
        fill_one(&node, name, 0..count, |_| "x".repeat(100_000));
    }
    disk.fill(200_000);
    node.ctl_ok(&["purge_queue", "purged"]);
    let is_unreadable = || node.log().contains("temporarily unreadable");
    eventually("compaction fails", || is_unreadable() || node.log().contains("cannot copy messages during compaction"));
    assert!(!is_unreadable(), "{}", node.log());
}

#[test]
fn a_purge_overtakes_entries_that_the_logs_of_a_majority_refuse() {
    let (Some(first), Some(second)) = (SmallDisk::mount(40), SmallDisk::mount(40)) else { return };
    let config = "message_log.file_size = 4MiB\nmessage_log.direct_io = false\ndisk_free_limit.absolute = 0\n";
    let cluster = Cluster::start_as(config, |number, setup| {
        if let Some(disk) = [None, Some(&first), Some(&second)][number] {
            setup.data_dir = Some(disk.data_dir());
        }
    });
    Wire::open(cluster.node(0)).call(queue_declare("queue").with(|m| m.durable = true));
    pin_leader(&cluster, "queue", 0);
    fill_one(cluster.node(0), "queue", 0..30, large_body);
    // The commits put all messages in flight before a node reports its full log.
    let mut publishers = [(); 16].map(|()| Wire::open(cluster.node(0)));
    for c in &mut publishers {
        c.call(tx::Select::default());
        c.publish("", "queue", vec![0; 900_000]).call(qos(0));
    }
    [&first, &second].into_iter().for_each(|disk| disk.fill(1_500_000));
    publishers.iter_mut().for_each(|c| _ = c.send(tx::Commit {}));
    let is_full = |number: usize| cluster.node(number).log().contains("write-ahead log cannot grow");
    eventually("the logs of both followers are full", || is_full(1) && is_full(2));
    cluster.node(1).ctl_ok(&["purge_queue", "queue", "--timeout", "30"]);
    [&first, &second].into_iter().for_each(SmallDisk::empty);
    publishers.iter_mut().for_each(|c| _ = c.expect::<tx::CommitOk>());
}

#[test]
fn the_first_start_repairs_a_corrupt_log_on_a_full_disk() {
    let Some(disk) = SmallDisk::mount(40) else { return };
    let mut cluster = Cluster::start_as(TINY_LOG, |number, setup| {
        if number == 0 {
            setup.data_dir = Some(disk.data_dir());
        }
    });
    declare(cluster.node(0));
    fill_one(cluster.node(0), "queue", 0..100, body);
    cluster.is_whole();
    cluster.stop(0);
    flip(&newest_log_file(&disk.data_dir()), 20);
    disk.fill(0);
    let starting = Starting::begin(cluster.setup(0).clone());
    eventually("the node quarantines its log", || {
        starting.has_ended() || disk.data_dir().join("quarantine-1").exists()
    });
    disk.empty();
    Wire::open(&starting.end().expect("the node starts")).has_ready("queue", 100);
}

#[test]
fn a_snapshot_that_a_standby_cannot_complete_does_not_raise_the_disk_alarm_of_the_leader() {
    const BACKLOG: usize = 100;
    let Some(disk) = SmallDisk::mount(80) else { return };
    let mut cluster = Cluster::empty();
    cluster.start_single_with("a", "message_log.file_size = 1MiB\ndisk_free_limit.absolute = 54MiB\n");
    cluster.stop(0);
    cluster.setup_mut(0).data_dir = Some(disk.data_dir());
    cluster.start_one(0);
    declare(cluster.node(0));
    fill_one(cluster.node(0), "queue", 0..BACKLOG, body);
    await_compaction(cluster.node(0));
    crate::scaling::join(&mut cluster, "b", "cluster.standby = true\ncatch_up.max_rate = 1KiB\n", 0);
    eventually("the catch-up begins", || cluster.node(1).log().contains("receiving a snapshot from the leader"));

    let mut client = Wire::open(cluster.node(0));
    // The snapshot keeps these unacknowledged messages.
    (0..BACKLOG).for_each(|_| assert!(client.get("queue").is_some()));
    client.call(confirm::Select::default());
    let newest = newest_log_file(&disk.data_dir());
    // These messages take more than half of the space above the limit, and less than all of it.
    for tag in 1..=3400 {
        client.publish("", "queue", "x".repeat(5000));
        client.all_confirmed(tag..=tag);
        assert!(client.take_text("queue").is_some());
    }
    eventually("the leader compacts its log", || !newest.exists());
    let log = cluster.node(0).log();
    assert!(!log.contains("disk resource limit alarm set"), "{log}");
}

#[test]
fn a_standby_that_joins_with_a_disk_alarm_blocks_no_publisher() {
    let mut cluster = Cluster::start();
    crate::scaling::join(&mut cluster, "d", "cluster.standby = true\ndisk_free_limit.absolute = 1000TB\n", 0);
    eventually("the standby has all data", || cluster.status(0).matches("has all data").count() == 4);
    for node in cluster.nodes() {
        assert!(!node.log().contains("disk resource limit alarm set"), "{}", node.log());
    }
}
