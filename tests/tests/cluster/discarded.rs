//! A node saves what it alone has in its log, before the log of the restarted majority replaces it.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use amq_protocol::protocol::{BasicProperties, confirm};
use amq_protocol::types::{AMQPValue, FieldTable};
use rustix::process::Signal;
use serde_json::Value;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::disk::SmallDisk;
use warrenmq_tests::disk_faults::DiskFaults;
use warrenmq_tests::methods::{publish, queue_bind, queue_declare, table};
use warrenmq_tests::mqtt::{self, Connect, Publish};
use warrenmq_tests::node::binary;
use warrenmq_tests::{Node, Setup, Wire, With, eventually, eventually_within};

use crate::catch_up_and_repair::{CONFIG, await_compaction, files, flip, newest_log_file};

const NAMES: [&str; 3] = ["a", "b", "c"];
/// A leader without a majority steps down within this time, and then writes nothing.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of elections that a node remembers.
const REMEMBERED_ELECTIONS: usize = 64;

fn binary_headers() -> FieldTable {
    table([("key", AMQPValue::ByteArray(vec![0xFF, 0].into()))])
}

fn leader_term(node: &Node) -> Option<u64> {
    let log = node.log();
    log.lines().rfind(|line| line.contains("is now the metadata leader"))?.rsplit_once("term=")?.1.parse().ok()
}

fn is_logged(node: &Node, text: &str) -> bool {
    let has_text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).contains(text);
    files(&node.data_dir().join("log"), ".log").into_iter().filter_map(|path| fs::read(path).ok()).any(has_text)
}

/// A stopped cluster, and the one node that has a message, a queue and a retained message in its log. It is `None` if that node lost
/// its leadership too early.
fn try_stop_with_unreplicated_entries() -> Option<(Cluster, usize)> {
    let config = format!("{CONFIG}{}cluster.full_restart_timeout = 500\n", mqtt::LISTENERS);
    let mut cluster = Cluster::start_as(&config, |_, setup| mqtt::enable(setup));
    cluster.is_whole();
    let late = (0..3).max_by_key(|number| leader_term(cluster.node(*number)))?;
    let node = cluster.node(late);
    let (mut client, mut device) = (Wire::open(node), Connect::clean("device").to(node));
    client.call(queue_declare("q").with(|m| m.durable = true));
    eventually("the node leads the queue", || node.ctl(&["transfer_leadership", "q", NAMES[late]]).status.success());

    (1..3).for_each(|step| cluster.node((late + step) % 3).signal(Signal::STOP));
    client.publish_with(publish("", "q"), BasicProperties::default().with_headers(binary_headers()), "late message");
    client.send(queue_declare("late queue").with(|m| m.durable = true));
    device.send_message(&Publish::new("status", "late status", 1).retained());
    let (deadline, mut is_written) = (Instant::now() + STEP_DOWN_TIMEOUT, false);
    eventually("the node writes the entries or steps down", || {
        is_written = ["late message", "late queue", "late status"].iter().all(|text| is_logged(node, text));
        is_written || Instant::now() > deadline
    });
    (0..3).for_each(|step| cluster.kill((late + step) % 3));
    is_written.then_some((cluster, late))
}

/// The two other nodes run again.
fn continue_without_the_late_node() -> (Cluster, usize, [usize; 2]) {
    let (mut cluster, late) = (0..5).find_map(|_| try_stop_with_unreplicated_entries()).expect("a stable leader");
    let others = [1, 2].map(|step| (late + step) % 3);
    cluster.begin_to_start(others[0]);
    others.into_iter().rev().for_each(|number| cluster.start_one(number));
    (cluster, late, others)
}

/// Imports the node's discarded file with this suffix.
fn restore(node: &Node, suffix: &str, options: &[&str]) {
    let directory = node.data_dir().join("discarded");
    eventually("the file is saved", || directory.exists() && !files(&directory, suffix).is_empty());
    let file = files(&directory, suffix).remove(0);
    let name = file.file_name().and_then(|name| name.to_str()).expect("a name");
    eventually("it is reported", || node.ctl_ok(&["problems"]).contains(name));
    let mut command = Command::new(binary());
    command.args(["restore", "--from"]).arg(&file).arg("--data-dir").arg(node.data_dir()).args(options);
    assert!(command.status().expect("the command runs").success());
}

#[test]
fn a_late_node_saves_its_definitions_and_retained_messages() {
    let (mut cluster, late, [other, _]) = continue_without_the_late_node();
    cluster.start_one(late);
    restore(cluster.node(late), ".wmqbackup", &[]);
    Wire::open(cluster.node(other)).has_ready("late queue", 0);
    let name = files(&cluster.node(late).data_dir().join("discarded"), ".name").remove(0);
    assert_eq!(fs::read_to_string(name).expect("it is readable"), r#"["/","late queue"]"#);
    let mut device = Connect::clean("reader").to(cluster.node(other)).subscribed("status", 1);
    assert_eq!(device.receive().payload, b"late status");
}

#[test]
fn a_late_node_saves_its_messages_after_more_elections_than_the_others_remember() {
    let (mut cluster, late, others) = continue_without_the_late_node();
    let node = cluster.node(others[0]);
    for election in 0..REMEMBERED_ELECTIONS + 8 {
        let leader = NAMES[others[election % 2]];
        eventually("the queue moves", || node.ctl(&["transfer_leadership", "q", leader]).status.success());
    }
    warrenmq_tests::workers::fill(node, "q", true, (40, 100_000));
    others.into_iter().for_each(|number| await_compaction(cluster.node(number)));

    cluster.start_one(late);
    let mut client = Wire::open(cluster.node(late));
    client.call(queue_declare("found").with(|m| m.durable = true));
    restore(cluster.node(late), ".json", &["--queue", "found"]);
    let found = client.get("found").expect("a message");
    assert_eq!((found.text(), found.properties.headers()), ("late message", &Some(binary_headers())));
}

#[test]
fn a_late_node_with_a_corrupt_log_saves_its_messages_before_the_repair() {
    let (mut cluster, late, _) = continue_without_the_late_node();
    flip(&newest_log_file(cluster.setup(late).data_dir.as_ref().expect("each node has its own")), 20);
    cluster.start_one(late);
    assert!(cluster.node(late).data_dir().join("quarantine-1").exists());
    restore(cluster.node(late), ".json", &["--queue", "q"]);
    assert_eq!(Wire::open(cluster.node(late)).take_text("q").as_deref(), Some("late message"));
}

/// More than two log files.
const LARGE_MESSAGES: usize = 12;
/// On a busy machine, the leases of the node can end before it has read all messages.
const SETUP_ATTEMPTS: usize = 12;

fn large_body(number: usize) -> String {
    format!("<large {number}>{}", ".".repeat(250_000))
}

/// A stopped cluster in which only node a has the large messages. It is `None` if that node lost its leadership too early.
fn try_stop_with_large_unreplicated_entries(prepare: impl Fn(usize, &mut Setup), queues: usize) -> Option<Cluster> {
    let config = format!("{}cluster.election_timeout = 6000\n", CONFIG.replace("budget = 2MiB", "budget = 1GiB"));
    let mut cluster = Cluster::start_as(&config, prepare);
    cluster.is_whole();
    let node = cluster.node(0);
    let mut clients: Vec<Wire> = (0..LARGE_MESSAGES).map(|_| Wire::open(node)).collect();
    let names = std::iter::once("q".to_owned()).chain((1..queues).map(|number| format!("q{number}")));
    for name in names {
        clients[0].call(queue_declare(&name).with(|m| m.durable = true));
        clients[0].call(queue_bind(&name, "amq.fanout", ""));
    }
    eventually("the node leads the queue", || node.ctl(&["transfer_leadership", "q", "a"]).status.success());
    (1..3).for_each(|number| cluster.node(number).signal(Signal::STOP));
    clients
        .iter_mut()
        .enumerate()
        .for_each(|(number, client)| _ = client.publish("amq.fanout", "", large_body(number)));
    let (deadline, mut is_written) = (Instant::now() + 2 * STEP_DOWN_TIMEOUT, false);
    eventually("the node writes the entries or steps down", || {
        let logs = files(&node.data_dir().join("log"), ".log").into_iter().filter_map(|path| fs::read(path).ok());
        let numbers_in = |bytes: Vec<u8>| {
            let offsets = large_messages_in(&bytes).into_iter().map(|at| at as usize);
            offsets.map(|at| bytes[at..].iter().copied().take(10).collect::<Vec<u8>>()).collect::<Vec<_>>()
        };
        is_written = logs.flat_map(numbers_in).collect::<BTreeSet<_>>().len() == LARGE_MESSAGES;
        is_written || Instant::now() > deadline
    });
    (0..3).for_each(|number| cluster.kill(number));
    is_written.then_some(cluster)
}

/// The offsets of the large messages in a file.
fn large_messages_in(bytes: &[u8]) -> Vec<u64> {
    let starts = (0..bytes.len()).filter(|at| bytes[*at] == b'<' && bytes[*at..].starts_with(b"<large "));
    starts.map(|at| at as u64).collect()
}

/// Corrupts one large message of node a. The start reads only the newest log file, so it does not find that corruption.
fn corrupt_oldest_log_file(cluster: &Cluster, faults: Option<&mut DiskFaults>) -> PathBuf {
    let dir = cluster.setup(0).data_dir.clone().expect("each node has its own");
    let with_message = |path: PathBuf| {
        let start = large_messages_in(&fs::read(&path).expect("the file exists")).pop()?;
        Some((path, start + 100_000))
    };
    // The first file can end before the first large message.
    let (oldest, offset) =
        files(&dir.join("log"), ".log").into_iter().find_map(with_message).expect("a file has messages");
    match faults {
        Some(faults) => faults.add_bad_block(&oldest, offset),
        None => flip(&oldest, offset),
    }
    dir
}

#[test]
fn a_leader_that_cannot_send_a_corrupt_uncommitted_entry_repairs_itself() {
    let mut cluster = (0..SETUP_ATTEMPTS)
        .find_map(|_| try_stop_with_large_unreplicated_entries(|_, _| (), 1))
        .expect("a stable leader");
    let dir = corrupt_oldest_log_file(&cluster, None);
    // Node a has the longest log, and the first election waits for it.
    (0..3).for_each(|number| cluster.configure(number, "cluster.full_restart_timeout = 60000"));
    cluster.start_missing();
    eventually_within(Duration::from_secs(90), "the node repairs itself", || dir.join("quarantine-1").exists());
    let mut client = Wire::open(cluster.node(1));
    client.call(confirm::Select::default());
    client.publish("", "q", "later");
    client.all_confirmed(1..=1);
    // The intact messages before the corrupt one were replicated, and the node has saved those after it.
    let saved = files(&dir.join("discarded"), ".json").into_iter().map(|path| fs::read(path).expect("the file exists"));
    let mut bodies: BTreeSet<String> = std::iter::from_fn(|| client.take_text("q")).collect();
    for file in saved {
        let lines = serde_json::Deserializer::from_slice(&file).into_iter::<Value>().map(|line| line.expect("JSON"));
        bodies.extend(lines.map(|line| line["payload"].as_str().expect("text").to_owned()));
    }
    assert!(bodies.remove("later"));
    assert_eq!(bodies.len(), LARGE_MESSAGES - 1);
}

fn assert_saves_around_corruption(is_bad_block: bool) {
    let Some(mut faults) = DiskFaults::new() else { return };
    let mut cluster = (0..SETUP_ATTEMPTS)
        .find_map(|_| try_stop_with_large_unreplicated_entries(|_, setup| faults.attach(setup), 1))
        .expect("a stable leader");
    cluster.begin_to_start(1);
    [2, 1].into_iter().for_each(|number| cluster.start_one(number));
    let dir = corrupt_oldest_log_file(&cluster, is_bad_block.then_some(&mut faults));

    cluster.start_one(0);
    let node = cluster.node(0);
    if is_bad_block {
        eventually_within(Duration::from_secs(90), "the node waits", || node.log().contains("cannot save data"));
        node.ctl(&["scrub", "--accept-loss", "--timeout", "1"]);
    }
    eventually_within(Duration::from_secs(120), "all nodes have all data", || {
        cluster.status(1).matches("has all data").count() == 3
    });
    let saved = files(&dir.join("discarded"), ".json").into_iter().map(|path| fs::read(path).expect("the file exists"));
    assert_eq!(saved.map(|bytes| large_messages_in(&bytes).len()).sum::<usize>(), LARGE_MESSAGES - 1);
}

#[test]
fn a_late_node_skips_a_corrupt_entry_and_saves_the_others() {
    assert_saves_around_corruption(false);
}

#[test]
fn a_late_node_skips_an_entry_in_a_bad_block_when_the_loss_is_accepted() {
    assert_saves_around_corruption(true);
}

/// A copy for each queue would take 300 MB.
#[test]
fn a_late_node_saves_fanout_messages_without_filling_its_disk() {
    const QUEUES: usize = 100;
    let attempt = |_| {
        let disk = SmallDisk::mount(200)?;
        let prepare = |number, setup: &mut Setup| {
            setup.data_dir = setup.data_dir.take().filter(|_| number > 0).or(Some(disk.data_dir()))
        };
        Some(try_stop_with_large_unreplicated_entries(prepare, QUEUES).map(|cluster| (disk, cluster)))
    };
    let Some(stopped) = (0..SETUP_ATTEMPTS).map(attempt).find(|it| !matches!(it, Some(None))).expect("a stable leader")
    else {
        return;
    };
    let (_disk, mut cluster) = stopped.expect("the attempt has succeeded");
    cluster.begin_to_start(1);
    [2, 1, 0].into_iter().for_each(|number| cluster.start_one(number));
    eventually("all nodes have all data", || cluster.status(1).matches("has all data").count() == 3);

    let node = cluster.node(0);
    let mut problem = None;
    eventually("the messages of the queue are reported", || {
        let problems: Vec<Value> =
            serde_json::from_slice(&node.ctl(&["problems", "--formatter", "json"]).stdout).expect("JSON");
        assert!(problems.iter().all(|it| it["severity"] != "critical" || !it.to_string().contains("disk alarm")));
        problem = problems.into_iter().find(|it| it["cause"].as_str().is_some_and(|it| it.contains("queue 'q' in")));
        problem.is_some()
    });
    let problem = problem.expect("it is reported");
    let file = problem["cause"].as_str().and_then(|cause| cause.split(' ').next()).expect("a path");
    let text = problem.to_string();
    let id = text.split_once("--source-queue ").and_then(|(_, rest)| rest.split(' ').next()).expect("a queue ID");
    let import = |id: &str| {
        let mut command = Command::new(binary());
        command.args(["restore", "--queue", "q", "--from", file, "--source-queue", id, "--data-dir"]);
        command.arg(cluster.node(1).data_dir()).output().expect("the command runs")
    };
    assert!(String::from_utf8_lossy(&import("1").stderr).contains("no message of the queue with the ID 1"));
    assert!(import(id).status.success());
    let mut client = Wire::open(node);
    let found: BTreeSet<String> = std::iter::from_fn(|| client.take_text("q")).collect();
    assert!(!found.is_empty() && found.is_subset(&(0..LARGE_MESSAGES).map(large_body).collect()));
    assert_eq!(found.len(), fs::read_to_string(file).expect("the file exists").lines().count());
}
