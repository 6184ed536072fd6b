//! What a former replica or a standby keeps of a shard that `recover_shard` has replaced.

use std::path::{Path, PathBuf};
use std::process::Command;

use amq_protocol::protocol::{BasicProperties, confirm};
use rustix::process::Signal;
use serde_json::{Value, json};
use stream_protocol::Code;
use stream_protocol::request::{Call, Request};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::disk_faults::DiskFaults;
use warrenmq_tests::http::{Http, WITH_API};
use warrenmq_tests::methods::{exchange_declare, publish, queue_bind, queue_declare, table, text};
use warrenmq_tests::node::binary;
use warrenmq_tests::stream::{StreamClient, WITH_STREAMS};
use warrenmq_tests::{Node, Wire, With, eventually};

use crate::bad_blocks::locate;
use crate::catch_up_and_repair as backlog;
use crate::scaling::{await_placement, declare_with_first_shard, join, names, number_of, publish_to_all, shards};

const CONFIG: &str = "cluster.replication_factor = 3\ncluster.shards = 12\n";
const SHARDS: usize = 12;
const STANDBY: usize = 5;
const DISCARDED: &str = "discarded this node's state";

/// Five nodes and a standby. Returns the voters of shard 0.
fn start() -> (Cluster, Vec<usize>) {
    start_with("")
}

fn start_with(config: &str) -> (Cluster, Vec<usize>) {
    let mut cluster = Cluster::start_many(&vec![format!("{CONFIG}{config}"); 5], |_| ());
    let placed = await_placement(cluster.node(0), "abcde", 3);
    join(&mut cluster, "f", "cluster.standby = true\n", 0);
    (cluster, names(&placed[0]["voters"]).into_iter().map(number_of).collect())
}

fn await_all_data(cluster: &Cluster, observer: usize, nodes: usize) {
    eventually("the nodes have all data", || cluster.status(observer).matches("has all data").count() == nodes);
}

/// Declares one stream for each shard, and publishes `body` to each.
fn publish_to_streams(node: &Node, body: &str) {
    let mut client = Wire::open(node);
    client.call(confirm::Select::default());
    let streams: Vec<String> = (0..SHARDS).map(|number| format!("s{number}")).collect();
    for stream in &streams {
        let arguments = table([("x-queue-type", text("stream")), ("x-queue-leader-locator", text("balanced"))]);
        client.call(queue_declare(stream).with(|m| (m.durable, m.arguments) = (true, arguments)));
    }
    streams.iter().for_each(|stream| _ = client.publish("", stream, body));
    client.all_confirmed(1..=SHARDS as u64);
}

/// Recovers shard 0 from a voter that has missed the message "second". Returns the number of a node that kept running,
/// and a queue of the shard.
fn recover_from_outdated_voter(cluster: &mut Cluster, voters: &[usize]) -> (usize, String) {
    recover_after(cluster, voters, |_| ())
}

/// Like [`recover_from_outdated_voter`]. `prepare` runs before the message "second" is published.
fn recover_after(cluster: &mut Cluster, voters: &[usize], prepare: impl FnOnce(&mut Cluster)) -> (usize, String) {
    let observer = (0..5).find(|node| !voters.contains(node)).expect("two nodes have no replica");
    let publish = |node: &Node, body| {
        publish_to_all(node, SHARDS, body);
        publish_to_streams(node, body);
    };
    declare_with_first_shard(cluster.node(observer));
    publish_to_all(cluster.node(observer), SHARDS, "consumed");
    let mut client = Wire::open(cluster.node(observer));
    publish(cluster.node(observer), "first");
    (0..SHARDS).for_each(|number| assert_eq!(client.take_text(&format!("q{number}")).as_deref(), Some("consumed")));
    client.close();
    await_all_data(cluster, observer, 6);
    prepare(cluster);
    await_all_data(cluster, observer, 6);
    cluster.stop(voters[2]);
    publish(cluster.node(observer), "second");
    await_all_data(cluster, observer, 5);
    voters[..2].iter().for_each(|node| cluster.kill(*node));
    // A running standby would become the source of the recovery.
    cluster.kill(STANDBY);
    cluster.start_one(voters[2]);
    let mut report = String::new();
    eventually("the shard is recovered", || {
        let output = cluster.node(observer).ctl(&["recover_shard", "0", "--accept-loss"]);
        report = String::from_utf8_lossy(&output.stdout).into_owned();
        output.status.success()
    });
    let queue = (0..SHARDS).map(|number| format!("q{number}")).find(|queue| report.contains(&format!("'{queue}'")));
    (observer, queue.expect("the shard has a queue"))
}

/// The queue or stream with this prefix in shard 0, which must lack its majority.
fn name_in_shard(node: &Node, prefix: &str) -> String {
    let mut name = None;
    eventually("the report names it", || {
        let report = String::from_utf8_lossy(&node.ctl(&["recover_shard", "0"]).stderr).into_owned();
        name = (0..SHARDS).map(|number| format!("{prefix}{number}")).find(|it| report.contains(&format!("'{it}'")));
        name.is_some()
    });
    name.expect("it is named")
}

fn saved_files(node: &Node) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(node.data_dir().join("discarded")).into_iter().flatten();
    let paths = entries.map(|entry| entry.expect("it is readable").path());
    paths.filter(|path| path.extension().is_some_and(|it| it == "json")).collect()
}

fn await_discard(node: &Node) {
    eventually("the replica is discarded", || node.log().contains(DISCARDED));
}

#[test]
fn former_replicas_and_a_standby_save_the_messages_that_a_recovery_has_given_up() {
    let (mut cluster, voters) = start();
    // A killed node may not have stored that the removal of "consumed" is committed, and would then save that message too.
    let (observer, _) = recover_after(&mut cluster, &voters, |cluster| {
        for node in [voters[0], voters[1], STANDBY] {
            cluster.stop(node);
            cluster.start_one(node);
        }
    });
    cluster.start_missing();
    await_placement(cluster.node(observer), "abcde", 3);
    await_all_data(&cluster, observer, 6);
    let mut client = Wire::open(cluster.node(observer));
    client.call(queue_declare("found").with(|m| m.durable = true));
    for node in [voters[0], voters[1], STANDBY].map(|number| cluster.node(number)) {
        await_discard(node);
        let (files, problems) = (saved_files(node), node.ctl(&["problems", "--formatter", "json"]).stdout);
        let problems = serde_json::from_slice::<Value>(&problems).expect("JSON").to_string();
        for prefix in ["messages of queue 'q", "messages of queue 's"] {
            assert!(problems.contains(prefix), "{problems}");
        }
        // Each file has a record of its queue's name.
        let all_files = std::fs::read_dir(node.data_dir().join("discarded")).expect("it exists").count();
        assert!(files.len() >= 2 && all_files == 2 * files.len(), "{files:?}");
        for file in files {
            let mut command = Command::new(binary());
            command.args(["restore", "--queue", "found", "--from"]).arg(&file);
            let command = command.arg("--data-dir").arg(cluster.node(observer).data_dir());
            assert!(command.status().expect("the command runs").success());
            let bodies: Vec<String> = std::iter::from_fn(|| client.take_text("found")).collect();
            assert_eq!(bodies, ["first", "second"], "{}", file.display());
        }
    }
}

#[test]
fn an_offset_that_was_stored_during_the_outage_does_not_reach_the_recovered_stream() {
    let (mut cluster, voters) = start_with(WITH_STREAMS);
    let observer = (0..5).find(|node| !voters.contains(node)).expect("two nodes have no replica");
    publish_to_streams(cluster.node(observer), "first");
    await_all_data(&cluster, observer, 6);
    voters[..2].iter().for_each(|node| cluster.kill(*node));
    let node = cluster.node(observer);
    let (stream, mut client) = (name_in_shard(node, "s"), StreamClient::open(node));
    let query = Call::QueryOffset { reference: "app", stream: &stream };
    client.store_offset("app", &stream, 1000);
    assert_eq!(client.number(&query), 1000, "the node has received the offset");
    eventually("the shard is recovered", || node.ctl(&["recover_shard", "0", "--accept-loss"]).status.success());
    // A client repeats its offset periodically.
    client.0.send(&Request::StoreOffset { reference: "app", stream: &stream, offset: 1000 }).expect("it is sent");
    eventually("the connection is closed", || node.log().contains("stored an offset after the recovery"));
    // The node forwards this message after the offset.
    let mut publisher = Wire::open(node);
    publisher.call(confirm::Select::default());
    publisher.publish("", &stream, "second");
    publisher.all_confirmed(1..=1);
    assert_eq!(StreamClient::open(node).code(&query), Code::NoOffset);
}

#[test]
fn a_message_action_does_not_continue_in_a_recovered_queue() {
    let mut cluster = Cluster::start_many(&vec![format!("{CONFIG}{WITH_API}"); 5], |_| ());
    await_placement(cluster.node(0), "abcde", 3);
    publish_to_all(cluster.node(0), 1, "first");
    await_all_data(&cluster, 0, 5);
    let mut found = None;
    eventually("the queue's shard is listed", || {
        found = shards(cluster.node(0)).into_iter().find(|shard| shard["queues"] == 1);
        found.is_some()
    });
    let (shard, http) = (found.expect("it is listed"), Http::of(cluster.node(0)));
    // The alarm pauses the action before its first page.
    cluster.node(0).set_watermark(1);
    eventually("the alarm is set", || !cluster.node(0).ctl(&["check_local_alarms"]).status.success());
    let action = json!({"action": "move", "filter": {}, "to": {"exchange": "", "routing_key": "q0"}});
    let answer = http.ask("POST", "/api/queues/%2F/q0/messages/actions", &action.to_string());
    assert_eq!(answer.status / 100, 2, "{answer:?}");
    let others = names(&shard["voters"]).into_iter().map(number_of).filter(|voter| *voter != 0);
    others.take(2).for_each(|voter| cluster.kill(voter));
    let (node, number) = (cluster.node(0), shard["shard"].to_string());
    eventually("the shard is recovered", || node.ctl(&["recover_shard", &number, "--accept-loss"]).status.success());
    node.set_watermark(1 << 30);
    let has_failed = || http.get("/api/message-actions").to_string().contains("was recovered during the action");
    eventually("the action fails", has_failed);
    // The message stays beside its copy.
    Wire::open(node).has_ready("q0", 2);
}

#[test]
fn a_recovery_invalidates_deduplication_keys_and_selections() {
    let (mut cluster, voters) = start();
    let observer = (0..5).find(|node| !voters.contains(node)).expect("two nodes have no replica");
    let queues = Vec::from_iter((0..SHARDS).map(|number| format!("q{number}")));
    let publish_once = |node: &Node| {
        let mut client = Wire::open(node);
        client.call(confirm::Select::default());
        let properties = BasicProperties::default().with_headers(table([("x-deduplication-header", text("key"))]));
        client.publish_with(publish("once", ""), properties, "order");
        client.all_confirmed(1..=1);
    };
    let generation = |node: &Node, queue: &str| {
        let listing = node.ctl_ok(&["-q", "browse_messages", queue, "generation", "--count", "1"]);
        listing.lines().last().expect("the queue has a message").to_owned()
    };
    declare_with_first_shard(cluster.node(observer));
    publish_to_all(cluster.node(observer), SHARDS, "first");
    let mut client = Wire::open(cluster.node(observer));
    let arguments = table([("x-cache-size", 9.into())]);
    client.call(
        exchange_declare("once", "x-message-deduplication").with(|m| (m.durable, m.arguments) = (true, arguments)),
    );
    queues.iter().for_each(|queue| _ = client.call(queue_bind(queue, "once", "")));
    await_all_data(&cluster, observer, 6);
    cluster.kill(STANDBY);
    cluster.stop(voters[2]);
    publish_once(cluster.node(observer));
    let before = Vec::from_iter(queues.iter().map(|queue| generation(cluster.node(observer), queue)));
    voters[..2].iter().for_each(|node| cluster.kill(*node));
    cluster.start_one(voters[2]);
    let node = cluster.node(observer);
    let queue = name_in_shard(node, "q");
    eventually("the shard is recovered", || node.ctl(&["recover_shard", "0", "--accept-loss"]).status.success());
    client.has_ready(&queue, 1);

    // The other shards of the killed nodes must not delay the confirm.
    for other in queues.iter().filter(|other| **other != queue) {
        let (queue, exchange) = (other.as_str().into(), "once".into());
        client.call(amq_protocol::protocol::queue::Unbind { queue, exchange, ..Default::default() });
    }
    publish_once(node);
    client.has_ready(&queue, 2);

    let stale = &before[queues.iter().position(|it| *it == queue).expect("it is listed")];
    let (_, report) = node.ctl_fails(&["delete_messages", &queue, "--sequences", "1", "--generation", stale]);
    assert!(report.contains("browse it again"), "{report}");
    client.has_ready(&queue, 2);
}

#[test]
fn a_recovered_shard_gets_a_second_voter_while_its_third_is_down() {
    let mut cluster = Cluster::start_many(&vec!["cluster.lost_after = 3000\n".to_owned(); 4], |_| ());
    let voters = |node: &Node| -> Vec<Vec<usize>> {
        shards(node).iter().map(|shard| names(&shard["voters"]).into_iter().map(number_of).collect()).collect()
    };
    await_all_data(&cluster, 0, 4);
    let mut all = Vec::new();
    eventually("the votes are spread", || {
        all = voters(cluster.node(0));
        all.iter().all(|it| it.len() == 3) && (0..4).all(|node| all.iter().any(|it| !it.contains(&node)))
    });
    // The metadata has the voters of shard 0, and keeps its majority.
    let down = [all[0][0], (0..4).find(|node| !all[0].contains(node)).expect("one node has no vote")];
    let shard = all.iter().position(|it| down.iter().all(|node| it.contains(node))).expect("both vote in a shard");
    down.into_iter().for_each(|node| cluster.kill(node));
    let node = cluster.node(all[0][1]);
    eventually("the shard is recovered", || {
        node.ctl(&["recover_shard", &shard.to_string(), "--accept-loss"]).status.success()
    });
    eventually("both running nodes vote", || voters(node)[shard] == all[0][1..]);
}

#[test]
fn a_former_replica_saves_a_queue_that_was_deleted_after_the_recovery() {
    let (mut cluster, voters) = start();
    let (observer, queue) = recover_from_outdated_voter(&mut cluster, &voters);
    cluster.node(observer).ctl_ok(&["delete_queue", &queue]);
    cluster.start_one(voters[0]);
    let node = cluster.node(voters[0]);
    await_discard(node);
    let problems = String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).into_owned();
    assert!(problems.contains("has messages of a queue that the cluster does not have"), "{problems}");
}

#[test]
fn a_former_replica_saves_a_message_that_was_corrupt_on_the_survivor() {
    const MARKED: &str = "the marked message";
    let mut cluster = Cluster::start_many(&vec![format!("{CONFIG}{}", backlog::CONFIG); 5], |_| ());
    let placed = await_placement(cluster.node(0), "abcde", 3);
    let voters: Vec<usize> = names(&placed[0]["voters"]).into_iter().map(number_of).collect();
    let observer = (0..5).find(|node| !voters.contains(node)).expect("two nodes have no replica");
    declare_with_first_shard(cluster.node(observer));
    publish_to_all(cluster.node(observer), SHARDS, MARKED);
    // These move the marked messages from the log to segments.
    (0..4).for_each(|_| publish_to_all(cluster.node(observer), SHARDS, &"x".repeat(200_000)));
    await_all_data(&cluster, observer, 5);
    backlog::await_compaction(cluster.node(voters[2]));
    voters[..2].iter().for_each(|node| cluster.kill(*node));
    for path in backlog::files(&cluster.node(voters[2]).data_dir().join("segments"), ".segment") {
        let contents = std::fs::read(&path).expect("the segment is readable");
        let marks = (0..).zip(contents.windows(MARKED.len())).filter(|(_, bytes)| *bytes == MARKED.as_bytes());
        marks.for_each(|(offset, _)| backlog::flip(&path, offset));
    }
    let succeeds = |command: &[&str]| cluster.node(observer).ctl(command).status.success();
    eventually("the shard is recovered", || succeeds(&["recover_shard", "0", "--accept-loss"]));
    let mut running = (0..5).filter(|node| !voters[..2].contains(node)).cycle();
    eventually("the message is lost", || {
        running.next().is_some_and(|node| cluster.node(node).log().contains("corrupt on every replica"))
    });

    // The node with the record of that loss can be down, removed or replaced when the former replica returns.
    for number in (0..5).filter(|node| !voters[..2].contains(node)) {
        let snapshots = cluster.node(number).data_dir().join("snapshots");
        cluster.stop(number);
        let is_loss_record =
            |path: &&PathBuf| path.file_name().is_some_and(|it| it.as_encoded_bytes().starts_with(b"last-loss."));
        for record in backlog::files(&snapshots, ".snapshot").iter().filter(is_loss_record) {
            std::fs::remove_file(record).expect("the file exists");
        }
    }
    cluster.start_missing();
    let node = cluster.node(voters[0]);
    eventually("the node has compared its log", || {
        [DISCARDED, "kept this node's replica"].iter().any(|text| node.log().contains(text))
    });
    await_placement(cluster.node(observer), "abcde", 3);
    let mut client = Wire::open(cluster.node(observer));
    client.call(queue_declare("found").with(|m| m.durable = true));
    let [file, ..] = &saved_files(node)[..] else { panic!("the node has saved no file") };
    let mut command = Command::new(binary());
    command.args(["restore", "--queue", "found", "--from"]).arg(file);
    assert!(command.arg("--data-dir").arg(cluster.node(observer).data_dir()).status().expect("it runs").success());
    assert_eq!(client.take_text("found").as_deref(), Some(MARKED));
}

#[test]
fn a_former_replica_that_repairs_itself_at_startup_keeps_the_messages_that_a_recovery_has_given_up() {
    const BODY_BYTES: usize = 200_000;
    let mut cluster = Cluster::start_many(&vec![format!("{CONFIG}message_log.file_size = 1MiB\n"); 5], |_| ());
    let placed = await_placement(cluster.node(0), "abcde", 3);
    let voters: Vec<usize> = names(&placed[0]["voters"]).into_iter().map(number_of).collect();
    let observer = (0..5).find(|node| !voters.contains(node)).expect("two nodes have no replica");
    declare_with_first_shard(cluster.node(observer));
    publish_to_all(cluster.node(observer), SHARDS, "first");
    await_all_data(&cluster, observer, 5);
    cluster.stop(voters[2]);
    publish_to_all(cluster.node(observer), SHARDS, "given up");
    // These move the messages out of the newest log file, which every repair keeps.
    publish_to_all(cluster.node(observer), SHARDS, &"x".repeat(BODY_BYTES));
    cluster.stop(voters[0]);
    cluster.kill(voters[1]);
    cluster.start_one(voters[2]);
    let succeeds = |command: &[&str]| cluster.node(observer).ctl(command).status.success();
    eventually("the shard is recovered", || succeeds(&["recover_shard", "0", "--accept-loss"]));
    cluster.start_one(voters[1]);
    await_all_data(&cluster, observer, 4);

    let dir = cluster.setup(voters[0]).data_dir.clone().expect("each node has its own");
    let copies = |dir: &Path| {
        let files = [backlog::files(&dir.join("log"), ".log"), backlog::files(&dir.join("segments"), ".segment")];
        let salvage = Command::new(binary()).arg("salvage").args(files.concat()).arg("--json").output();
        String::from_utf8_lossy(&salvage.expect("the command runs").stdout).matches("given up").count()
    };
    let stored = copies(&dir);
    assert!(stored > 0);
    backlog::flip(&backlog::newest_log_file(&dir), 20);
    cluster.start_one(voters[0]);
    eventually("the repair is complete", || dir.join("quarantine-1").exists() && !dir.join("repairing").exists());
    assert_eq!(copies(&dir.join("quarantine-1")), stored);
    let problems = String::from_utf8_lossy(&cluster.node(voters[0]).ctl(&["problems"]).stdout).into_owned();
    assert!(problems.contains("a replica from before `recover_shard`"), "{problems}");
}

#[test]
fn a_standby_without_disk_space_for_the_files_still_copies_the_recovered_shard() {
    let (mut cluster, voters) = start();
    let (observer, _) = recover_from_outdated_voter(&mut cluster, &voters);
    cluster.configure(STANDBY, "disk_free_limit.absolute = 1000000GB");
    cluster.start_missing();
    let standby = cluster.node(STANDBY);
    await_discard(standby);
    assert!(standby.log().contains("no disk space to save a queue"));
    assert_eq!(saved_files(standby), Vec::<PathBuf>::new());
    let problems = String::from_utf8_lossy(&standby.ctl(&["problems"]).stdout).into_owned();
    assert!(problems.contains("deleted its copy of queue 'q"), "{problems}");
    standby.ctl_ok(&["set_disk_free_limit", "50MB"]);
    await_all_data(&cluster, observer, 6);
}

#[test]
fn the_saved_files_take_at_most_half_of_the_spare_disk_space() {
    let (mut cluster, voters) = start();
    recover_from_outdated_voter(&mut cluster, &voters);
    // A sparse file stands for the files of earlier saves. It is larger than the free space.
    let directory = cluster.setup(STANDBY).data_dir.as_ref().expect("each node has its own").join("discarded");
    std::fs::create_dir(&directory).expect("it is new");
    let size = rustix::fs::statvfs(&directory).map(|it| it.f_blocks * it.f_frsize).expect("it exists");
    std::fs::File::create(directory.join("earlier")).and_then(|file| file.set_len(size)).expect("it is sparse");
    cluster.start_missing();
    await_discard(cluster.node(STANDBY));
    assert!(cluster.node(STANDBY).log().contains("no disk space to save a queue"));
    assert_eq!(saved_files(cluster.node(STANDBY)), Vec::<PathBuf>::new());
}

#[test]
fn a_former_replica_waits_for_an_unreadable_queue_message_before_it_is_deleted() {
    save_with_bad_block("queue", "segments", false);
}

#[test]
fn a_former_replica_waits_for_an_unreadable_stream_chunk_before_it_is_deleted() {
    save_with_bad_block("stream", "streams", false);
}

#[test]
fn a_former_replica_saves_its_readable_queue_messages_after_accept_loss() {
    save_with_bad_block("queue", "segments", true);
}

#[test]
fn a_former_replica_saves_its_readable_stream_chunks_after_accept_loss() {
    save_with_bad_block("stream", "streams", true);
}

/// Recovers the shard of a queue or stream from an outdated voter. One former replica returns with a bad block in `directory`.
fn save_with_bad_block(name: &str, directory: &str, is_permanent: bool) {
    const COUNT: usize = 150;
    let Some(mut faults) = DiskFaults::new() else { return };
    let config = format!("{CONFIG}{WITH_API}{}", backlog::CONFIG);
    let mut cluster = Cluster::start_many(&vec![config; 5], |setup| faults.attach(setup));
    await_placement(cluster.node(0), "abcde", 3);
    let arguments = table([("x-queue-type", text(if name == "stream" { "stream" } else { "quorum" }))]);
    Wire::open(cluster.node(0)).call(queue_declare(name).with(|m| (m.durable, m.arguments) = (true, arguments)));
    let mut shard = None;
    eventually("the shard is listed", || {
        shard = shards(cluster.node(0)).into_iter().find(|shard| shard["queues"] == 1);
        shard.is_some()
    });
    let shard = shard.expect("it is listed");
    let voters: Vec<usize> = names(&shard["voters"]).into_iter().map(number_of).collect();
    let observer = (0..5).find(|node| !voters.contains(node)).expect("two nodes have no replica");
    cluster.stop(voters[2]);
    backlog::fill(cluster.node(observer), 0..COUNT);
    backlog::await_compaction(cluster.node(voters[0]));
    let (path, offset) = locate(&cluster.node(voters[0]).data_dir().join(directory), ".segment", 5);
    cluster.node(voters[0]).signal(Signal::STOP);
    cluster.kill(voters[1]);
    cluster.start_one(voters[2]);
    let recover = ["recover_shard", &shard["shard"].to_string(), "--accept-loss"].map(str::to_owned);
    eventually("the shard is recovered", || {
        cluster.node(observer).ctl(&recover.each_ref().map(String::as_str)).status.success()
    });
    faults.add_bad_block(&path, offset);
    let node = cluster.node(voters[0]);
    node.signal(Signal::CONT);
    eventually("the replica waits", || node.log().contains("this replica waits until it can"));
    assert!(path.exists() && saved_files(node).is_empty());
    if is_permanent {
        eventually("the messages are saved", || {
            node.ctl(&["scrub", "--accept-loss", "--timeout", "2"]);
            !saved_files(node).is_empty()
        });
    } else {
        faults.clear_bad_blocks();
        eventually("the messages are saved", || !saved_files(node).is_empty());
    }
    let lines = std::fs::read_to_string(&saved_files(node)[0]).expect("the file is readable").lines().count();
    assert!(if is_permanent { (COUNT / 2..COUNT).contains(&lines) } else { lines == COUNT }, "{lines} messages");
}
