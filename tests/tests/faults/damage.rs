//! A data directory whose bytes went bad on the medium: the broker starts with everything that was confirmed, or says with
//! file and offset what is lost and does not start. With `--accept-damage` it starts without that. It never panics, and
//! never loses a message without a word.
//!
//! `WARRENMQ_DAMAGE_CASES` asks for more random cases, `WARRENMQ_DAMAGE_SEED` for certain ones.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use amq_protocol::protocol::{BasicProperties, confirm};
use serde_json::Value;
use warrenmq_tests::methods::{ack, channel_close, consume, publish, qos, queue_declare, table};
use warrenmq_tests::node::binary;
use warrenmq_tests::random::{Random, fresh_seed, number_from};
use warrenmq_tests::wire::Next;
use warrenmq_tests::{Node, Setup, Wire, With, eventually};

/// Random cases in a run of `./test`.
const CASES: u64 = 12;
const QUEUES: [&str; 3] = ["a", "b", "c"];
/// Messages that are published to each queue, and how many of them are acknowledged.
const PUBLISHED: u64 = 3000;
const SETTLED: u64 = 1000;
/// Small files, so that a few megabytes fill several and old messages move to segments.
const CONFIG: &str = "message_log.file_size = 1MiB\nmessage_log.budget = 2MiB\n";
/// Longest damaged range.
const LONGEST_DAMAGE: u64 = 5000;

/// What is done to a file.
#[derive(Clone, Copy, Debug)]
enum Damage {
    /// It ends at this offset.
    Cut(u64),
    /// So many bytes from this offset on are zeros.
    Zeroed(u64, u64),
    /// A bit at this offset is turned over.
    Flipped(u64),
    /// It is not there.
    Removed,
    /// So many bytes are behind its end: zeros, or anything.
    Followed { bytes: usize, anything: bool },
}

/// A data directory with every kind of file in it; the broker that made it stopped in order.
struct Template {
    data: PathBuf,
    files: Vec<PathBuf>,
}

fn template() -> &'static Template {
    static TEMPLATE: OnceLock<Template> = OnceLock::new();
    TEMPLATE.get_or_init(make_template)
}

fn make_template() -> Template {
    // In the target directory: what is kept for all tests of a run is never dropped.
    let data = Path::new(env!("CARGO_TARGET_TMPDIR")).join("damage-template");
    let _ = fs::remove_dir_all(&data);
    let mut node = Node::start_as(Setup { data_dir: Some(data.clone()), ..Setup::config(CONFIG) });
    let mut c = Wire::open(&node);
    c.call(confirm::Select::default());
    let mut sent = 0;
    for queue in QUEUES {
        c.call(queue_declare(queue).with(|m| m.durable = true));
        for number in 0..PUBLISHED {
            c.publish_with(publish("", queue), BasicProperties::default().with_delivery_mode(2), text(queue, number));
            sent += 1;
        }
        c.all_confirmed(sent - PUBLISHED + 1..=sent);
    }
    for queue in QUEUES {
        c.open_channel(2).on(2);
        c.call(qos(500));
        c.call(consume(queue, queue));
        for _ in 0..SETTLED {
            let message = c.delivery();
            c.send(ack(message.method.delivery_tag));
        }
        c.try_call(channel_close()).expect("the channel is closed");
        c.on(1);
    }
    eventually("every kind of file to be there", || {
        let files = files_in(&data);
        ["log/", "segments/", "snapshots/replicated-metadata.", "replica-"]
            .iter()
            .all(|kind| of_kind(&files, kind).next().is_some())
    });
    // Until then, messages are in both a segment and the log, and return twice if their snapshot is lost.
    eventually("compaction ends", || of_kind(&files_in(&data), "log/0").count() <= 2);
    node.terminate();
    assert!(node.wait().success());
    let files = files_in(&data);
    Template { data, files }
}

fn text(queue: &str, number: u64) -> String {
    format!("{queue} {number} {}", "y".repeat(600))
}

/// Files below a directory, as relative paths, in order.
fn files_in(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut open = vec![PathBuf::new()];
    while let Some(below) = open.pop() {
        for entry in fs::read_dir(directory.join(&below)).into_iter().flatten().map_while(Result::ok) {
            let path = below.join(entry.file_name());
            match entry.file_type() {
                Ok(kind) if kind.is_dir() => open.push(path),
                _ => files.push(path),
            }
        }
    }
    files.sort();
    files
}

fn of_kind<'a>(files: &'a [PathBuf], kind: &'a str) -> impl DoubleEndedIterator<Item = &'a PathBuf> {
    files.iter().filter(move |path| {
        let path = path.to_str().expect("our names are ASCII");
        path.starts_with(kind) && !["lock", ".new"].iter().any(|end| path.ends_with(end)) && !path.contains("free-")
    })
}

fn copy(template: &Template, to: &Path) {
    for file in &template.files {
        let target = to.join(file);
        fs::create_dir_all(target.parent().expect("below the data directory")).expect("the test's own directory");
        fs::copy(template.data.join(file), target).expect("a copy");
    }
}

fn spoil(path: &Path, damage: Damage) {
    let file = File::options().read(true).write(true).open(path).expect("a file of the data directory");
    match damage {
        Damage::Cut(at) => file.set_len(at).expect("the file can be cut"),
        Damage::Zeroed(at, length) => {
            let size = file.metadata().expect("a file").len();
            let length = length.min(size.saturating_sub(at));
            file.write_all_at(&vec![0; length as usize], at).expect("the file can be written");
        }
        Damage::Flipped(at) => {
            let mut byte = [0];
            file.read_exact_at(&mut byte, at).expect("an offset in the file");
            file.write_all_at(&[byte[0] ^ 0x10], at).expect("the file can be written");
        }
        Damage::Removed => fs::remove_file(path).expect("the file can be removed"),
        Damage::Followed { bytes, anything } => {
            let mut random = Random::new(1);
            let behind: Vec<u8> = (0..bytes).map(|_| if anything { random.number() as u8 } else { 0 }).collect();
            file.write_all_at(&behind, file.metadata().expect("a file").len()).expect("the file can be written");
        }
    }
}

/// What a case came to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// Everything is there.
    Whole,
    /// It started, and said what is lost.
    LostWithAWord,
    /// It refused, and started when damage was accepted.
    Refused,
}

/// Damages a file and sees what the broker makes of it.
#[track_caller]
fn case(file: &Path, damage: Damage) -> Outcome {
    case_and_after(file, damage, false)
}

/// `case`; `after` says whether a node that accepted damage is looked at after its next start, too.
#[track_caller]
fn case_and_after(file: &Path, damage: Damage, after: bool) -> Outcome {
    let template = template();
    let directory = tempfile::tempdir().expect("a temporary directory");
    copy(template, directory.path());
    spoil(&directory.path().join(file), damage);
    let what = format!("{} {damage:?}", file.display());
    let setup = Setup { data_dir: Some(directory.path().to_owned()), ..Setup::config(CONFIG) };
    let mut refused = None;
    let mut node = match Node::try_start(setup.clone()) {
        Ok(node) => node,
        Err(refusal) => {
            let reason = refusal.reason().to_owned();
            assert!(reason.contains(directory.path().to_str().expect("ASCII")), "{what}: no file is named: {reason}");
            assert!(reason.contains("offset") || reason.contains("starts at entry"), "{what}: no place: {reason}");
            refused = Some(reason);
            let setup = Setup { arguments: vec!["--accept-damage".into()], ..setup.clone() };
            Node::try_start(setup).unwrap_or_else(|refusal| panic!("{what}: damage is not accepted: {refusal:?}"))
        }
    };
    let missing = missing(&node, &what, refused.is_some());
    let log = node.log();
    assert!(!log.contains("panicked"), "{what}:\n{log}");
    let said = log.contains("lost") || log.contains("missing") || log.contains("truncated an incomplete write");
    assert!(missing == 0 || said, "{what}: {missing} messages are lost without a word:\n{log}");
    if refused.is_some() {
        assert!(log.contains("ERROR") && said, "{what}: what is lost is not in the log:\n{log}");
    }
    if refused.is_none() || after {
        goes_on(&mut node, setup, &what);
    }
    match (refused, missing) {
        (Some(_), _) => Outcome::Refused,
        (None, 0) => Outcome::Whole,
        (None, _) => Outcome::LostWithAWord,
    }
}

/// How many messages are missing. What is there is in order, and none of it is back that was settled, unless the damage was accepted: the
/// settlement may be among what is lost.
#[track_caller]
fn missing(node: &Node, what: &str, accepted: bool) -> u64 {
    let mut missing = 0;
    let mut c = Wire::open(node);
    for queue in QUEUES {
        // After accepted damage the queue itself may be gone.
        c.call(queue_declare(queue).with(|m| m.durable = true));
        let mut expected = if accepted { 0 } else { SETTLED };
        c.call(confirm::Select::default());
        c.call(consume(queue, queue));
        // A message that cannot be read is missing in the end: another one behind them all says that this is the end.
        c.publish_with(publish("", queue), BasicProperties::default(), "end");
        let mut confirmed = false;
        let mut ended = false;
        while !(ended && confirmed) {
            match c.try_next() {
                Some(Next::Delivery(message)) if message.text() == "end" => ended = true,
                Some(Next::Delivery(message)) => {
                    let number = message.text().split(' ').nth(1).and_then(|number| number.parse().ok());
                    let number: u64 = number.unwrap_or_else(|| panic!("{what}: a changed message: {}", message.text()));
                    assert_eq!(message.text(), text(queue, number), "{what}: a changed message");
                    assert!(number >= expected, "{what}: {queue} {number} where {expected} or a later one was due");
                    missing += number.saturating_sub(expected.max(SETTLED));
                    expected = number + 1;
                }
                Some(Next::Method(_)) => confirmed = true,
                None => panic!("{what}: the broker ended"),
            }
        }
        missing += PUBLISHED - expected.max(SETTLED);
        c.try_call(channel_close()).expect("the channel is closed");
        c.open_channel(1);
    }
    missing
}

/// The broker works with what is left, and what it confirms now is there after a kill, without accepting damage again.
#[track_caller]
fn goes_on(node: &mut Node, setup: Setup, what: &str) {
    let mut c = Wire::open(node);
    c.call(confirm::Select::default());
    for queue in QUEUES {
        for _ in 0..30 {
            c.publish_with(publish("", queue), BasicProperties::default().with_delivery_mode(2), "new");
        }
    }
    c.all_confirmed(1..=90);
    node.restart_as(setup).unwrap_or_else(|refusal| panic!("{what}: it does not start again: {refusal:?}"));
    let mut c = Wire::open(node);
    for queue in QUEUES {
        c.call(consume(queue, "look"));
        // Of the messages before it some may turn out to be lost only now.
        c.publish_with(publish("", queue), BasicProperties::default(), "last");
        let mut new = 0;
        while let Some(next) = c.try_next() {
            match next {
                Next::Delivery(message) if message.text() == "last" => break,
                Next::Delivery(message) => new += usize::from(message.text() == "new"),
                Next::Method(other) => panic!("{what}: expected a delivery, got {other:?}"),
            }
        }
        assert_eq!(new, 30, "{what}: confirmed and lost after the damage, in {queue}");
        c.try_call(channel_close()).expect("the channel is closed");
        c.open_channel(1);
    }
}

/// The part of a file in which something is written.
fn used_bytes(path: &Path) -> u64 {
    let bytes = fs::read(path).expect("a file of the data directory");
    bytes.iter().rposition(|&byte| byte != 0).map_or(0, |last| last as u64 + 1)
}

/// The offset of the last published message in a log file of the template. A recycled file has stale bytes after its data.
fn end_of_messages(file: &Path) -> u64 {
    let path = template().data.join(file);
    let (bytes, last) = (fs::read(&path).expect("a file of the data directory"), text(QUEUES[2], PUBLISHED - 1));
    let found = bytes.windows(last.len()).position(|bytes| bytes == last.as_bytes());
    // A file without that message may have only a few frames after its header of 4,096 bytes. Half of this offset is in the first.
    found.map_or(2 * 4110, |offset| offset as u64)
}

fn newest(kind: &'static str) -> &'static Path {
    of_kind(&template().files, kind).next_back().expect("the template has such a file")
}

fn oldest(kind: &'static str) -> &'static Path {
    of_kind(&template().files, kind).next().expect("the template has such a file")
}

fn largest(kind: &'static str) -> &'static Path {
    let size = |path: &&PathBuf| fs::metadata(template().data.join(path)).expect("the file exists").len();
    of_kind(&template().files, kind).max_by_key(size).expect("the template has such a file")
}

#[test]
fn without_damage_everything_is_there() {
    let identity = newest("identity");
    // Bytes behind the end of the identity mean nothing.
    assert_eq!(case(identity, Damage::Zeroed(64, 0)), Outcome::Whole);
}

#[test]
fn a_corrupt_identity_is_restored_only_with_accept_damage() {
    let template = template();
    for damage in [Damage::Cut(10), Damage::Zeroed(0, 64), Damage::Flipped(20), Damage::Removed] {
        let directory = tempfile::tempdir().expect("a temporary directory");
        copy(template, directory.path());
        spoil(&directory.path().join("identity"), damage);
        let setup = Setup { data_dir: Some(directory.path().to_owned()), ..Setup::default() };
        let refusal = Node::try_start(setup.clone()).err().expect("a refusal");
        let (file, reason) = (directory.path().join("identity"), refusal.reason());
        assert!(reason.contains(&format!("{} is corrupt at offset 0", file.display())), "{reason}");
        let _node = Node::start_as(Setup { arguments: vec!["--accept-damage".into()], ..setup });
        let read = |dir: &Path| fs::read(dir.join("identity")).expect("the file exists");
        assert_eq!(read(directory.path()), read(&template.data));
    }
}

/// File systems that lose power leave files longer than what was written to them. Other servers did not start then. (A shard's snapshot has its
/// name only when all of it is on disk.)
#[test]
fn what_is_behind_the_end_of_a_file_means_nothing() {
    for kind in ["log/0", "segments/", "snapshots/replicated-metadata."] {
        for anything in [false, true] {
            let damage = Damage::Followed { bytes: 4096, anything };
            assert_eq!(case(newest(kind), damage), Outcome::Whole, "{kind} {damage:?}");
        }
    }
}

#[test]
fn damaged_log_files_are_refused_or_reported() {
    let newest = newest("log/0");
    let half = end_of_messages(newest) / 2;
    for damage in [Damage::Cut(half), Damage::Zeroed(0, 4096), Damage::Zeroed(half, 4096)] {
        assert_ne!(case(newest, damage), Outcome::Whole, "{damage:?}");
    }
    for damage in [Damage::Removed, Damage::Flipped(100), Damage::Flipped(4096 + 70)] {
        assert_eq!(case(newest, damage), Outcome::Refused, "{damage:?}");
    }
}

#[test]
fn a_log_whose_tail_is_zeroed_is_refused_after_a_graceful_stop_and_after_a_crash() {
    for is_graceful in [true, false] {
        let mut node = Node::start();
        let mut c = Wire::open(&node);
        c.call(queue_declare("orders").with(|m| m.durable = true));
        c.call(confirm::Select::default());
        (1..=20).for_each(|number| c.publish("", "orders", text("orders", number)).all_confirmed(number..=number));
        let path = node.data_dir().join("log/00000000000000000001.log");
        let lost = text("orders", 10).into_bytes();
        let mut head = vec![0; 1 << 20];
        File::open(&path).and_then(|log| log.read_exact_at(&mut head, 0)).expect("a log file");
        let offset = head.windows(lost.len()).position(|bytes| bytes == lost).expect("a message") as u64;
        if is_graceful {
            node.terminate();
            assert!(node.wait().success());
        } else {
            let recorded =
                || Some(u32::from_le_bytes(*fs::read(path.with_file_name("end")).ok()?.get(24..)?.first_chunk()?));
            eventually("the end is recorded", || recorded().is_some_and(|end| u64::from(end) > offset));
            node.kill();
        }
        spoil(&path, Damage::Zeroed(offset, 1 << 20));
        let setup = node.setup().clone();
        let refusal = node.restart_as(setup.clone()).expect_err("confirmed messages are missing");
        assert!(refusal.reason().contains("is corrupt at offset"), "{}", refusal.reason());
        node.restart_as(Setup { arguments: vec!["--accept-damage".into()], ..setup.clone() }).expect("it is accepted");
        node.restart_as(setup).expect("it need not be accepted again");
        Wire::open(&node).has_ready("orders", 9);
    }
}

#[test]
fn a_lost_file_of_the_metrics_history_is_not_reported_as_a_corrupt_configuration() {
    let mut node = Node::start_with(warrenmq_tests::http::WITH_API);
    let conf = node.data_dir().join("history/conf");
    eventually("the history exists", || fs::metadata(&conf).is_ok_and(|conf| conf.len() > 0));
    node.kill();
    spoil(&conf, Damage::Cut(0));
    node.restart();
    node.terminate();
    assert!(node.wait().success());
    assert!(!node.log().contains("corrupt configuration"), "{}", node.log());
}

/// All that a client has published in one go may be in one frame of the log, and hardly more.
const FRAME_MESSAGES: u64 = 500;

/// A data directory of three log files, with this damage to one of them: a node that accepts it, and how many messages are missing in its one queue.
#[track_caller]
fn accepted(file: usize, damage: impl FnOnce(&[u8]) -> Damage) -> (Node, u64, PathBuf) {
    let mut node = Node::start_with("message_log.file_size = 4MiB\n");
    let mut c = Wire::open(&node);
    c.call(queue_declare("orders").with(|m| m.durable = true));
    c.call(confirm::Select::default());
    for number in 0..12_000 {
        let properties = BasicProperties::default().with_delivery_mode(2);
        c.publish_with(publish("", "orders"), properties, format!("{number:0800}"));
    }
    c.all_confirmed(1..=12_000);
    drop(c);
    // Without the snapshot, the loss of the first file would also move the queue to another virtual host.
    eventually("a metadata snapshot contains the queue", || {
        let snapshots = files_in(&node.data_dir());
        let mut contents = of_kind(&snapshots, "snapshots/replicated-metadata")
            .filter_map(|path| fs::read(node.data_dir().join(path)).ok());
        contents.any(|bytes| bytes.windows(6).any(|name| name == b"orders"))
    });
    node.terminate();
    assert!(node.wait().success());
    let files = files_in(&node.data_dir());
    let path = node.data_dir().join(of_kind(&files, "log/0").nth(file).expect("three files"));
    spoil(&path, damage(&fs::read(&path).expect("a log file")));
    let arguments = vec!["--accept-damage".into()];
    let config = node.setup().clone();
    node.restart_as(Setup { arguments, ..config.clone() }).expect("it accepts the damage");
    let mut c = Wire::open(&node);
    let there = u64::from(c.ready("orders"));
    // What is there is what was published, in order.
    c.call(qos(0));
    c.call(consume("orders", "reader"));
    let mut last = None;
    for _ in 0..there {
        let number: u64 = c.delivery().text().parse().expect("a number");
        assert!(last < Some(number), "{number} after {last:?}");
        last = Some(number);
    }
    drop(c);
    node.restart_as(config).expect("it need not be accepted again");
    Wire::open(&node).has_ready("orders", u32::try_from(there).expect("a few"));
    (node, 12_000 - there, path)
}

/// It cost half of all messages: all that came later.
#[test]
fn a_flipped_bit_in_the_log_costs_its_frame_and_the_log_names_queue_and_number() {
    // The flip must hit a body. If it hits the list of an entry's messages, they cannot be counted.
    let in_a_body = |file: &[u8]| {
        let zeros = file[2_000_000..].windows(100).position(|bytes| bytes == [b'0'; 100]);
        Damage::Flipped(2_000_000 + zeros.expect("a body") as u64 + 50)
    };
    let (node, missing, path) = accepted(1, in_a_body);
    assert!((1..=FRAME_MESSAGES).contains(&missing), "{missing} messages are missing");
    let log = node.log();
    let said = log.lines().find(|line| line.contains("messages were lost to corruption"));
    let said = said.unwrap_or_else(|| panic!("nothing is said:\n{log}"));
    assert!(said.contains(r#"queue="orders""#) && said.contains(&format!("messages={missing}")), "{said}");
    assert!(path.exists(), "nothing is written over it");
}

#[test]
fn a_missing_log_file_costs_what_was_in_it() {
    for file in [0, 1] {
        let (_node, missing, _) = accepted(file, |_| Damage::Removed);
        assert!((1..=6000).contains(&missing), "file {file}: {missing} messages are missing");
    }
}

#[test]
fn a_single_node_does_not_start_empty_after_its_log_was_deleted() {
    let mut node = Node::start();
    Wire::open(&node).call(queue_declare("q").with(|m| m.durable = true));
    node.kill();
    fs::remove_dir_all(node.data_dir().join("log")).expect("the log exists");
    let refusal = Node::try_start(Setup::on(&node.data_dir())).err().expect("its data is missing");
    assert!(refusal.reason().contains("all write-ahead log files are missing"), "{}", refusal.reason());
}

#[test]
fn messages_in_a_file_that_was_set_aside_can_be_read() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let template = template();
    // The timing of compaction decides how many messages a segment has, and the oldest one can be nearly empty.
    let segment = largest("segments/");
    let renamed =
        [(oldest("log/0"), "00000000000000000009.log.lost".into()), (segment, segment.with_extension("damaged"))];
    for (file, name) in renamed {
        let aside = directory.path().join(name.file_name().expect("a name"));
        fs::copy(template.data.join(file), &aside).expect("a copy");
        let half = used_bytes(&aside) / 2;
        spoil(&aside, Damage::Zeroed(half, 100));
        let read = |arguments: &[&str]| {
            let output = Command::new(binary()).arg("salvage").args(arguments).arg(&aside).output().expect("it runs");
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).expect("text")
        };
        let lines = read(&["--json"]);
        let messages: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
        assert!(messages.len() > 100, "{}: {}", file.display(), messages.len());
        for message in messages.iter().filter(|message| message["damaged"] == false) {
            let (queue, body) = (message["routing_key"].as_str().expect("text"), &message["payload"]);
            let number = body.as_str().and_then(|body| body.split(' ').nth(1)).and_then(|number| number.parse().ok());
            assert_eq!(body, &text(queue, number.expect("a number")));
            assert_eq!(
                (&message["payload_encoding"], &message["properties"]["delivery_mode"]),
                (&"string".into(), &2.into())
            );
        }
        let queue = &messages[0]["queues"][0];
        let table = read(&["--queue", &queue.to_string()]);
        let of_queue = messages.iter().filter(|message| message["queues"][0] == *queue).count();
        assert_eq!(table.lines().count(), 1 + of_queue, "a line for each, and one above them");
    }
}

/// The file with lost messages goes when nothing else is in it; a state of their queue that still has them must not be left behind.
#[test]
fn a_node_that_lost_messages_starts_again_when_their_file_is_gone() {
    let template = template();
    let directory = tempfile::tempdir().expect("a temporary directory");
    copy(template, directory.path());
    let damaged = directory.path().join(oldest("segments/"));
    // Within a message, so that it shows only when that is read.
    let bytes = fs::read(&damaged).expect("a file of the data directory");
    let half = used_bytes(&damaged) as usize / 2;
    let within = bytes[half..].windows(100).position(|bytes| bytes.iter().all(|&byte| byte == b'y'));
    spoil(&damaged, Damage::Flipped((half + within.expect("messages of the template")) as u64));
    let setup = Setup { data_dir: Some(directory.path().to_owned()), ..Setup::config(CONFIG) };
    let mut node = Node::start_as(setup.clone());
    let mut c = Wire::open(&node);
    for queue in QUEUES {
        c.call(consume(queue, queue).with(|m| m.no_ack = true));
        c.publish_with(publish("", queue), BasicProperties::default(), "end");
        while c.delivery().text() != "end" {}
    }
    assert!(node.log().contains("lost on this node"), "{}", node.log());
    eventually("the damaged file to go", || !damaged.exists());
    node.restart_as(setup).expect("it starts without what is lost");
}

#[test]
fn a_node_that_accepted_the_damage_of_its_log_goes_on_and_need_not_accept_it_again() {
    let newest = newest("log/0");
    let within = end_of_messages(newest) / 2;
    for damage in [Damage::Cut(within), Damage::Removed, Damage::Flipped(100)] {
        assert_eq!(case_and_after(newest, damage, true), Outcome::Refused, "{damage:?}");
    }
}

#[test]
fn damaged_snapshot_of_the_metadata_is_passed_over_for_the_older_one() {
    let newest = newest("snapshots/replicated-metadata.");
    for damage in [Damage::Cut(70), Damage::Zeroed(0, 64), Damage::Flipped(80)] {
        assert_eq!(case(newest, damage), Outcome::Whole, "{damage:?}");
    }
}

#[test]
fn damaged_segments_are_refused_or_reported() {
    let segment = oldest("segments/");
    let size = fs::metadata(template().data.join(segment)).expect("it is there").len();
    for damage in [Damage::Cut(size / 2), Damage::Zeroed(size / 2, 100), Damage::Flipped(10), Damage::Removed] {
        assert_ne!(case_and_after(segment, damage, true), Outcome::Whole, "{damage:?}");
    }
}

#[test]
fn damaged_snapshots_of_shards_are_refused() {
    let largest = largest("replica-");
    for damage in [Damage::Cut(30), Damage::Zeroed(0, 20), Damage::Flipped(25), Damage::Removed] {
        assert_eq!(case_and_after(largest, damage, true), Outcome::Refused, "{damage:?}");
    }
}

#[test]
fn random_damage_is_never_a_silent_loss() {
    let cases = number_from("WARRENMQ_DAMAGE_CASES").unwrap_or(CASES);
    let first = number_from("WARRENMQ_DAMAGE_SEED").unwrap_or_else(fresh_seed);
    let kinds = ["log/0", "snapshots/", "segments/", "replica-"];
    for seed in first..first + cases {
        let mut random = Random::new(seed);
        let kind = *random.one_of(&kinds[..]);
        let candidates: Vec<_> = of_kind(&template().files, kind).collect();
        let file = *random.one_of(&candidates);
        let used = used_bytes(&template().data.join(file)).max(1);
        let at = random.below(used);
        let damage = match random.below(4) {
            0 => Damage::Cut(at),
            1 => Damage::Zeroed(at, 1 + random.below(LONGEST_DAMAGE)),
            _ => Damage::Flipped(at),
        };
        println!("WARRENMQ_DAMAGE_SEED={seed} WARRENMQ_DAMAGE_CASES=1: {} {damage:?}", file.display());
        println!("  {:?}", case(file, damage));
    }
}

#[test]
fn a_stream_whose_declaration_was_lost_with_the_whole_log_is_recreated() {
    let arguments = table([("x-queue-type", warrenmq_tests::methods::text("stream"))]);
    let mut node = Node::start();
    let mut client = Wire::open(&node);
    client.call(queue_declare("s").with(|m| (m.durable, m.arguments) = (true, arguments)));
    client.call(confirm::Select::default());
    client.publish("", "s", "kept").all_confirmed(1..=1);
    drop(client);
    node.terminate();
    node.wait();
    fs::remove_dir_all(node.data_dir().join("log")).expect("the log exists");
    let plain = node.setup().clone();
    let mut accepting = plain.clone();
    accepting.arguments.push("--accept-damage".into());
    for setup in [accepting, plain] {
        node.restart_as(setup).expect("it starts");
        let listed = node.ctl_ok(&["list_queues", "-s", "-p", "recovered", "type", "messages"]);
        assert_eq!(listed, "stream\t1\n");
    }
}

#[test]
fn an_interrupted_start_with_accept_damage_does_not_hide_missing_log_files() {
    interrupt_acceptance(|log| {
        let files = fs::read_dir(log).expect("the log exists").flatten().map(|file| file.path());
        let newest = files.filter(|path| path.extension().is_some_and(|it| it == "log")).max().expect("a log file");
        fs::remove_file(newest).expect("the file exists");
    });
    interrupt_acceptance(|log| fs::remove_dir_all(log).expect("the log exists"));
}

fn interrupt_acceptance(damage_log: impl Fn(&Path)) {
    const MESSAGES: u64 = 180;
    let arguments = table([("x-queue-type", warrenmq_tests::methods::text("stream"))]);
    let mut node = Node::start_with("message_log.file_size = 1MiB\n");
    let mut client = Wire::open(&node);
    client.call(queue_declare("s").with(|m| (m.durable, m.arguments) = (true, arguments)));
    client.call(confirm::Select::default());
    for number in 1..=MESSAGES {
        client.publish("", "s", "x".repeat(10_000)).all_confirmed(number..=number);
    }
    node.kill();
    damage_log(&node.data_dir().join("log"));
    let plain = node.setup().clone();
    let mut accepting = plain.clone();
    accepting.arguments.push("--accept-damage".into());
    // The start fails after it has opened the log.
    let (segments, moved) = (node.data_dir().join("segments"), node.directory().join("segments"));
    fs::rename(&segments, &moved).and_then(|()| fs::write(&segments, "")).expect("the directory is writable");
    node.restart_as(accepting.clone()).expect_err("the segments are no directory");
    fs::remove_file(&segments).and_then(|()| fs::rename(&moved, &segments)).expect("the directory is writable");
    node.restart_as(plain.clone()).expect_err("the corruption is not accepted yet");
    for setup in [accepting, plain] {
        node.restart_as(setup).expect("it starts");
        // A stream whose declaration is lost is recreated in another virtual host.
        let vhosts = node.ctl_ok(&["list_vhosts", "-s"]);
        let listed = vhosts.lines().map(|vhost| node.ctl_ok(&["list_queues", "-s", "-p", vhost, "messages"]));
        assert_eq!(listed.collect::<String>(), format!("{MESSAGES}\n"));
    }
}

#[test]
fn a_deleted_streams_directory_is_created_again() {
    let arguments = table([("x-queue-type", warrenmq_tests::methods::text("stream"))]);
    let node = Node::start();
    fs::remove_dir(node.data_dir().join("streams")).expect("the directory is empty");
    let mut client = Wire::open(&node);
    client.call(queue_declare("s").with(|m| (m.durable, m.arguments) = (true, arguments)));
    client.call(confirm::Select::default());
    client.publish("", "s", "kept").all_confirmed(1..=1);
    assert_eq!(node.ctl_ok(&["export_stream", "s"]).lines().count(), 1);
}
