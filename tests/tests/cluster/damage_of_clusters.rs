//! A node of a cluster has data that went bad on the medium. Others have all of it: nothing is lost, and nobody is told less than there is. Where there are no
//! others, what the damage touched is lost, and nothing else.

use std::collections::HashSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use amq_protocol::protocol::{BasicProperties, confirm};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{ack, consume, publish, qos, queue_declare};
use warrenmq_tests::{Node, Setup, Starting, Wire, With, eventually};

use crate::catch_up_and_repair as backlog;

/// Small files, so that a few megabytes fill several, and most messages are on disk only.
const CONFIG: &str = "message_log.file_size = 1MiB\nbody_budget.absolute = 100kB\n";
const MESSAGES: usize = 3000;

/// A queue with messages, led by this node.
fn fill(node: &Node) {
    let mut c = Wire::open(node);
    c.call(queue_declare("q").with(|m| m.durable = true));
    c.call(confirm::Select::default());
    for number in 0..MESSAGES {
        c.publish_with(publish("", "q"), BasicProperties::default().with_delivery_mode(2), text(number));
    }
    c.all_confirmed(1..=MESSAGES as u64);
}

fn text(number: usize) -> String {
    format!("{number} {}", "x".repeat(1000))
}

/// Files of the log, the oldest first.
fn log_files(cluster: &Cluster, number: usize) -> Vec<PathBuf> {
    let directory = cluster.setup(number).data_dir.as_ref().expect("each has its own").join("log");
    let files = fs::read_dir(directory).expect("it is there").map(|entry| entry.expect("a file").path());
    let mut files: Vec<PathBuf> = files.filter(|path| path.extension().is_some_and(|end| end == "log")).collect();
    files.sort();
    files
}

fn flip(path: &Path, offsets: impl Iterator<Item = u64>) {
    let file = File::options().read(true).write(true).open(path).expect("a file of the log");
    for at in offsets {
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).expect("an offset in the file");
        file.write_all_at(&[byte[0] ^ 0x10], at).expect("the file can be written");
    }
}

/// All messages are there, for a client of this node, whoever got some of them before.
fn has_everything(node: &Node) {
    let mut c = Wire::open(node);
    c.call(qos(100));
    c.call(consume("q", "tag"));
    let mut missing: Vec<bool> = vec![true; MESSAGES];
    while missing.contains(&true) {
        let message = c.delivery();
        let number: usize = message.text().split(' ').next().and_then(|number| number.parse().ok()).expect("a number");
        assert_eq!(message.text(), text(number), "a changed message");
        missing[number] = false;
        c.send(ack(message.method.delivery_tag));
    }
}

/// Waits until the node has logged the end of a repair. The repair can restart its broker.
fn await_repair(node: &Node) {
    eventually("the node has repaired its data", || node.log().contains("repaired corruption in stored data"));
    eventually("the broker runs", || node.ctl(&["check_running"]).status.success());
}

/// The start verifies only the newest file. The node finds this corruption later, when it replays the entries.
#[test]
fn a_node_that_cannot_replay_its_log_repairs_itself() {
    let mut cluster = Cluster::start_with(CONFIG);
    fill(cluster.node(0));
    cluster.is_whole();
    cluster.kill(2);
    let oldest = log_files(&cluster, 2).remove(0);
    let (bytes, message) = (fs::read(&oldest).expect("the file exists"), text(100));
    let offset = bytes.windows(message.len()).position(|window| window == message.as_bytes());
    flip(&oldest, [offset.expect("the message is in the oldest file") as u64 + 500].into_iter());

    let mut accepting = cluster.setup(2).clone();
    accepting.arguments.push("--accept-damage".into());
    let refusal = Node::try_start(accepting).err().expect("a member must not discard acknowledged entries");
    assert!(refusal.reason().contains("not allowed on a cluster member"), "{}", refusal.reason());

    cluster.start_missing();
    await_repair(cluster.node(2));
    cluster.is_whole();
    cluster.kill(0);
    has_everything(cluster.node(2));
}

#[test]
fn a_corrupt_majority_refuses_to_start_and_keeps_its_data() {
    const HEADER_OFFSET: u64 = 20;
    let mut cluster = Cluster::start_with(CONFIG);
    fill(cluster.node(0));
    cluster.is_whole();
    let corrupt = [1, 2].map(|number| {
        cluster.kill(number);
        let file = log_files(&cluster, number).pop().expect("the log has a file");
        flip(&file, [HEADER_OFFSET].into_iter());
        file
    });
    let contents = |number| log_files(&cluster, number).iter().map(|file| fs::read(file).ok()).collect::<Vec<_>>();
    let before = [1, 2].map(contents);
    let starts = [1, 2].map(|number| {
        let config = Some(format!("{CONFIG}cluster_formation.discovery_retry_limit = 3\n"));
        Starting::begin(Setup { config, ..cluster.setup(number).clone() })
    });
    // A reset does not delete the data of a node that waits for its repair.
    std::thread::scope(|scope| {
        for start in &starts {
            scope.spawn(move || {
                eventually("the node exits", || {
                    let (code, said) = start.ctl(&["reset"]);
                    assert_ne!(code, 0, "{said}");
                    start.has_ended()
                });
            });
        }
    });
    for (start, file) in starts.into_iter().zip(&corrupt) {
        let refusal = start.end().err().expect("the only intact node is no majority");
        for expected in ["cannot repair this node", file.to_str().expect("ASCII"), "`warrenmq recover`"] {
            assert!(refusal.reason().contains(expected), "{}", refusal.reason());
        }
    }
    assert!([1, 2].map(contents) == before, "the logs have changed");

    // With one file restored, two nodes are a majority. The third waits for them.
    flip(&corrupt[0], [HEADER_OFFSET].into_iter());
    cluster.start_missing();
    await_repair(cluster.node(2));
    cluster.is_whole();
    cluster.kill(0);
    has_everything(cluster.node(2));
}

#[test]
fn a_node_that_waits_for_its_repair_answers_commands() {
    let mut cluster = Cluster::start_with(CONFIG);
    cluster.is_whole();
    (1..3).for_each(|number| cluster.stop(number));
    log_files(&cluster, 2).into_iter().for_each(|file| fs::remove_file(file).expect("the file exists"));
    let config = Some(format!("{CONFIG}cluster_formation.discovery_retry_limit = 1000\n"));
    let waiting = Starting::begin(Setup { config, ..cluster.setup(2).clone() });
    eventually("the node answers", || waiting.ctl(&["ping"]).0 == 0);
    assert_ne!(waiting.ctl(&["force_reset"]).0, 0);
    cluster.start_one(1);
    await_repair(&waiting.end().unwrap_or_else(|refusal| panic!("{}", refusal.reason())));
}

/// Old files are not read when a node starts. Who finds out that messages are damaged is the leader that wants to deliver them.
#[test]
fn what_a_leader_cannot_read_any_more_comes_from_the_others() {
    let mut cluster = Cluster::start_with(CONFIG);
    fill(cluster.node(0));
    let files = log_files(&cluster, 0);
    for file in &files[..files.len() - 1] {
        flip(file, (50_000..1_000_000).step_by(50_000));
    }
    has_everything(cluster.node(1));
    eventually("the corrupt files have left the log", || files[..files.len() - 1].iter().all(|file| !file.exists()));
    cluster.stop(0);
    cluster.start_missing();
    cluster.is_whole();
}

/// Entries of the log number their messages as if all before them were there: what is settled behind the damage must not be taken for something else.
#[test]
fn the_only_node_of_a_cluster_loses_what_the_damage_touched() {
    const BETWEEN_CONFIRMS: usize = 100;
    const SETTLED: usize = 1000;
    let mut cluster = Cluster::empty();
    let a = cluster.start_single_with("a", "");
    let mut c = Wire::open(cluster.node(a));
    c.call(queue_declare("q").with(|m| m.durable = true));
    c.call(confirm::Select::default());
    for first in (0..MESSAGES).step_by(BETWEEN_CONFIRMS) {
        for number in first..first + BETWEEN_CONFIRMS {
            c.publish_with(publish("", "q"), BasicProperties::default().with_delivery_mode(2), text(number));
        }
        c.all_confirmed(first as u64 + 1..=(first + BETWEEN_CONFIRMS) as u64);
    }
    for number in 0..SETTLED {
        assert_eq!(c.take_text("q"), Some(text(number)));
    }
    cluster.kill(a);

    let log = log_files(&cluster, a).remove(0);
    let bytes = fs::read(&log).expect("the log");
    let place_of = |number: usize| {
        let begin = format!("{number} xxx");
        bytes.windows(begin.len()).position(|window| window == begin.as_bytes()).expect("it is in the log") as u64
    };
    let touched = [700, 2500];
    flip(&log, touched.into_iter().map(place_of));
    let refusal = Node::try_start(cluster.setup(a).clone()).err().expect("damage is not accepted without a word");
    assert!(refusal.reason().contains("--accept-damage"), "{}", refusal.reason());
    let mut setup = cluster.setup(a).clone();
    setup.arguments.push("--accept-damage".into());
    drop(Node::try_start(setup).expect("it is accepted"));

    let node = Node::start_as(cluster.setup(a).clone());
    let mut c = Wire::open(&node);
    let mut left = std::iter::from_fn(|| c.take_text("q")).peekable();
    // The last acknowledgements may not have come to the disk.
    while left.next_if(|found| (0..SETTLED).any(|number| *found == text(number))).is_some() {}
    let left: Vec<String> = left.collect();
    let is_near = |number: usize| touched.iter().any(|touched| number.abs_diff(*touched) < BETWEEN_CONFIRMS);
    let mut expected = (SETTLED..MESSAGES).map(text).enumerate().peekable();
    for found in &left {
        while let Some((place, _)) = expected.next_if(|(_, text)| text != found) {
            assert!(is_near(SETTLED + place), "{} is lost", SETTLED + place);
        }
        expected.next().expect("what was published, in order");
    }
    assert!(expected.next().is_none() && left.len() < MESSAGES - SETTLED, "{} are left", left.len());
}

/// The only node of a cluster with messages in several queues, killed. Its log has files of 1 MiB.
fn only_node_with(queues: &[&str], messages: usize) -> (Cluster, usize) {
    let mut cluster = Cluster::empty();
    let a = cluster.start_single_with("a", CONFIG);
    let mut c = Wire::open(cluster.node(a));
    c.call(confirm::Select::default());
    let mut published = 0;
    for queue in queues {
        c.call(queue_declare(queue).with(|m| m.durable = true));
        for number in 0..messages {
            let properties = BasicProperties::default().with_delivery_mode(2);
            c.publish_with(publish("", queue), properties, text(number));
        }
        c.all_confirmed(published + 1..=published + messages as u64);
        published += messages as u64;
    }
    (cluster, a)
}

/// It does not start without a word, and does when the damage was accepted, once.
pub(crate) fn accepting_once(cluster: &Cluster, number: usize) -> Node {
    let setup = cluster.setup(number);
    let refusal = Node::try_start(setup.clone()).err().expect("damage is not accepted without a word");
    assert!(refusal.reason().contains("--accept-damage"), "{}", refusal.reason());
    let mut accepting = setup.clone();
    accepting.arguments.push("--accept-damage".into());
    drop(Node::try_start(accepting).expect("it is accepted"));
    Node::start_as(setup.clone())
}

#[test]
fn a_queue_of_the_only_node_comes_back_when_its_declaration_is_lost() {
    const QUEUES: [&str; 4] = ["first", "second", "third", "fourth"];
    // What is declared last has nothing behind it in the log of what was declared.
    for spoilt in ["second", "fourth"] {
        let (mut cluster, a) = only_node_with(&QUEUES, 20);
        cluster.kill(a);
        let log = log_files(&cluster, a).remove(0);
        let bytes = fs::read(&log).expect("the log");
        let declared = bytes.windows(spoilt.len()).position(|window| window == spoilt.as_bytes());
        flip(&log, [declared.expect("it was declared") as u64].into_iter());
        let node = accepting_once(&cluster, a);
        let mut c = Wire::open(&node);
        for queue in QUEUES {
            for number in 0..20 {
                assert_eq!(c.take_text(queue), Some(text(number)), "{queue}, when that of {spoilt} is lost");
            }
        }
        c.call(queue_declare("new").with(|m| m.durable = true));
        c.has_ready("new", 0);
    }
}

#[test]
fn the_only_node_does_without_a_damaged_state_of_its_queues() {
    let (mut cluster, a) = only_node_with(&["q"], MESSAGES);
    let data = cluster.setup(a).data_dir.clone().expect("it has one");
    let states = || {
        let files = fs::read_dir(&data).expect("the data directory").map(|entry| entry.expect("a file").path());
        let is_state =
            |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("replica-"));
        files.filter(is_state).collect::<Vec<_>>()
    };
    let mut c = Wire::open(cluster.node(a));
    c.call(queue_declare("passing").with(|m| m.durable = true));
    let mut file_of_state = None;
    eventually("the log has gone on in another file since there is a state that lets it forget", || {
        // What is gone soon makes the log longer than it need be: a file of it with each round.
        for number in 0..10 {
            let body = text(number).repeat(100);
            c.publish_with(publish("", "passing"), BasicProperties::default().with_delivery_mode(2), body.clone());
            assert_eq!(c.take_text("passing"), Some(body));
        }
        let newest = log_files(&cluster, a).pop();
        !states().is_empty() && *file_of_state.get_or_insert(newest.clone()) != newest
    });
    cluster.kill(a);
    for state in states() {
        flip(&state, [fs::metadata(&state).expect("it is there").len() / 2].into_iter());
    }
    let node = accepting_once(&cluster, a);
    let mut c = Wire::open(&node);
    // What was being copied out of the log is found in both places. Nothing says which messages a consumer has had.
    let mut seen = HashSet::new();
    while let Some(message) = c.get("q") {
        assert!(message.method.redelivered, "message {} is not marked", seen.len());
        if seen.insert(message.text().to_owned()) {
            assert_eq!(message.text(), text(seen.len() - 1));
        }
        c.send(ack(message.method.delivery_tag));
    }
    assert_eq!(seen.len(), MESSAGES);
}

#[test]
fn the_only_node_goes_on_without_the_end_of_its_log() {
    let (mut cluster, a) = only_node_with(&["q"], MESSAGES);
    cluster.kill(a);
    fs::remove_file(log_files(&cluster, a).pop().expect("several")).expect("it is removed");
    let node = accepting_once(&cluster, a);
    let mut c = Wire::open(&node);
    let left = std::iter::from_fn(|| c.take_text("q")).enumerate().all(|(number, found)| found == text(number));
    assert!(left, "what is left is what came first");
    c.call(confirm::Select::default());
    c.publish_with(publish("", "q"), BasicProperties::default().with_delivery_mode(2), "new");
    c.all_confirmed(1..=1);
    assert_eq!(c.take_text("q"), Some("new".into()));
}

#[test]
fn a_stream_of_the_only_node_survives_the_loss_of_the_log_or_of_all_snapshots() {
    const COUNT: usize = 150;
    for loses_log in [true, false] {
        let mut cluster = Cluster::empty();
        let a = cluster.start_single_with("a", backlog::CONFIG);
        let dir = cluster.node(a).data_dir();
        backlog::declare(cluster.node(a));
        backlog::fill(cluster.node(a), 0..COUNT - 5);
        backlog::await_compaction(cluster.node(a));
        backlog::fill(cluster.node(a), COUNT - 5..COUNT);
        cluster.stop(a);
        if loses_log {
            fs::remove_dir_all(dir.join("log")).expect("the log exists");
        } else {
            let snapshots = [dir.join("snapshots"), dir].map(|dir| backlog::files(&dir, ".snapshot")).concat();
            snapshots.iter().for_each(|file| flip(file, 0..1));
        }
        let node = accepting_once(&cluster, a);
        let vhost = if loses_log { "/" } else { "recovered" };
        let listed = || node.ctl_ok(&["list_queues", "-s", "-p", vhost, "type", "messages"]);
        eventually("the stream has each message once", || listed().contains(&format!("stream\t{COUNT}\n")));
    }
}

#[test]
fn a_start_that_fails_on_a_corrupt_log_keeps_the_files_of_a_stream() {
    const COUNT: usize = 150;
    let mut cluster = Cluster::empty();
    let a = cluster.start_single_with("a", CONFIG);
    backlog::declare(cluster.node(a));
    backlog::fill(cluster.node(a), 0..COUNT);
    backlog::assert_has_all(cluster.node(a), "stream", COUNT);
    cluster.kill(a);
    // Only the replay of the shards reads a file in the middle. The range has messages of the queue and of the stream.
    flip(&log_files(&cluster, a)[3], (500_000..600_000).step_by(10_000));
    backlog::assert_has_all(&accepting_once(&cluster, a), "stream", COUNT);
}
