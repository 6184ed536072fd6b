//! What passes: a disk that cannot be read for a moment, a process without file descriptors. Clients wait, nothing is lost, and work goes on when it
//! is over.

use std::fs;
use std::net::TcpStream;
use std::path::PathBuf;
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, BasicProperties, basic, confirm, connection};
use amq_protocol::types::AMQPValue;
use warrenmq_tests::methods::{ack, consume, publish, qos, queue_bind, queue_declare, table, text};
use warrenmq_tests::power::{Failure, environment, shim};
use warrenmq_tests::wire::Payload;
use warrenmq_tests::{Node, Setup, Wire, With, eventually};

/// How long nothing may come, where nothing must.
const SILENCE: Duration = Duration::from_millis(700);
/// Together they are more than the broker's cache of what it read last.
const MESSAGES: u64 = 4000;
/// Messages are on disk only, in files of 1 MiB.
const IN_THE_LOG: &str = "message_log.file_size = 1MiB\nbody_budget.absolute = 0\n";
/// The same, and they soon move to segments.
const IN_SEGMENTS: &str = "message_log.file_size = 1MiB\nbody_budget.absolute = 0\nmessage_log.budget = 0\n";

fn publish_all(c: &mut Wire, queue: &str) {
    c.call(confirm::Select::default());
    // At a start the beginning of the log is read once more: the queue's messages are not to be there.
    for queue in ["before", queue] {
        c.call(queue_declare(queue).with(|m| m.durable = true));
    }
    publish_numbers(c, "before", 100);
    c.all_confirmed(1..=100);
    for number in 0..MESSAGES {
        let properties = BasicProperties::default().with_delivery_mode(2);
        c.publish_with(publish("", queue), properties, format!("{number:06000}"));
    }
    c.all_confirmed(101..=100 + MESSAGES);
}

/// The oldest messages go first.
fn is_in_segments(node: &Node) -> bool {
    let files = fs::read_dir(node.data_dir().join("segments")).expect("a directory of the broker");
    files.flatten().any(|file| file.path().extension().is_some_and(|extension| extension == "segment"))
}

/// The next message has this number. It is acknowledged if it is of the first half.
fn next_is(c: &mut Wire, number: u64) {
    let message = c.delivery();
    assert_eq!(message.text().parse(), Ok(number));
    if number < MESSAGES / 2 {
        c.send(ack(message.method.delivery_tag));
    }
}

/// All messages from the first on come, in order, half of all are acknowledged, and the others are there after a restart.
fn everything_is_there(node: &mut Node, mut c: Wire, queue: &str, first: u64) {
    (first..MESSAGES).for_each(|number| next_is(&mut c, number));
    drop(c);
    node.terminate();
    assert!(node.wait().success());
    node.restart();
    Wire::open(node).has_ready(queue, u32::try_from(MESSAGES / 2).expect("a few"));
    assert_eq!(node.log().matches(" lost").count(), 0, "{}", node.log());
}

/// A broker that cannot read messages while a file is there, and that file's path. `None`: no shim can be made here.
fn node_with_failing_reads(config: &str) -> Option<(Node, PathBuf)> {
    let shim = shim()?;
    let mut node = Node::start_with(config);
    let failing = node.directory().join("reads fail while this is here");
    let failure = Failure { after: 0, seed: 1, some: false, delay_us: 0, lies: false };
    let mut variables = environment(shim, &node.data_dir(), &node.directory().join("attic"), &failure);
    variables.push(("PF_FAIL_READ".into(), failing.clone().into()));
    node.restart_as(Setup { environment: variables, ..Setup::config(config) }).expect("a sound data directory");
    Some((node, failing))
}

/// All of a backlog counted as lost, and its files were deleted, when the disk said EIO for a second.
#[test]
fn messages_wait_on_a_disk_that_cannot_be_read_for_a_while() {
    for config in [IN_THE_LOG, IN_SEGMENTS] {
        let Some((mut node, failing)) = node_with_failing_reads(config) else { return };
        let mut c = Wire::open(&node);
        publish_all(&mut c, "q");
        if config == IN_SEGMENTS {
            eventually("messages to be in segments", || is_in_segments(&node));
        }
        // What was just written is still in the cache.
        node.restart();
        let mut c = Wire::open(&node);
        fs::write(&failing, "").expect("the test's own file");
        c.call(qos(0));
        c.call(consume("q", "reader"));
        // Some may have been read a moment ago, because they were to be moved.
        let mut came = 0;
        while c.comes_within(SILENCE) {
            next_is(&mut c, came);
            came += 1;
        }
        assert!(came < MESSAGES / 2, "{came} were in memory");
        c.open_channel(2).on(2).has_ready("q", u32::try_from(MESSAGES - came).expect("a few"));
        c.on(1);
        fs::remove_file(&failing).expect("the test's own file");
        everything_is_there(&mut node, c, "q", came);
        let log = node.log();
        let told = |what: &str| log.lines().filter(|line| line.contains(what)).count();
        // Once for each shard that wants something.
        assert!((1..=2).contains(&told("temporarily unreadable")), "{log}");
        assert!(told("readable again") > 0, "{log}");
    }
}

/// It was answered that the queue is empty.
#[test]
fn a_get_waits_for_a_message_that_cannot_be_read_for_a_while() {
    let Some((mut node, failing)) = node_with_failing_reads(IN_THE_LOG) else { return };
    publish_all(&mut Wire::open(&node), "q");
    node.restart();
    fs::write(&failing, "").expect("the test's own file");
    let mut c = Wire::open(&node);
    c.send(basic::Get { queue: "q".into(), no_ack: true });
    c.stays_silent(SILENCE);
    fs::remove_file(&failing).expect("the test's own file");
    let answer = c.event();
    assert!(matches!(&answer, (_, Payload::Method(AMQPClass::Basic(basic::AMQPMethod::GetOk(_))))), "{answer:?}");
}

/// The same came of a process that had as many files and sockets open as it may.
#[test]
fn messages_wait_for_a_file_descriptor() {
    for config in [IN_THE_LOG, IN_SEGMENTS] {
        let mut node = Node::start_with(config);
        let mut c = Wire::open(&node);
        publish_all(&mut c, "q");
        if config == IN_SEGMENTS {
            eventually("messages to be in segments", || is_in_segments(&node));
        }
        node.restart();
        let mut c = Wire::open(&node);
        node.without_descriptors(|| {
            c.call(qos(0));
            c.call(consume("q", "reader"));
            c.comes_within(SILENCE);
        });
        everything_is_there(&mut node, c, "q", 0);
    }
}

fn publish_numbers(c: &mut Wire, queue: &str, count: u64) {
    for _ in 0..count {
        c.publish_with(publish("", queue), BasicProperties::default().with_delivery_mode(2), "x".repeat(8000));
    }
}

/// Reads until this publish is confirmed. Publishers may be told to wait meanwhile.
fn is_confirmed(c: &mut Wire, number: u64) {
    loop {
        match c.event() {
            (_, Payload::Method(AMQPClass::Basic(basic::AMQPMethod::Ack(ack)))) if ack.delivery_tag >= number => return,
            (_, Payload::Method(AMQPClass::Basic(basic::AMQPMethod::Ack(_)))) => {}
            (0, Payload::Method(AMQPClass::Connection(connection::AMQPMethod::Blocked(_)))) => {}
            (0, Payload::Method(AMQPClass::Connection(connection::AMQPMethod::Unblocked(_)))) => {}
            (_, other) => panic!("expected a confirm or a notice, got {other:?}"),
        }
    }
}

/// Publishers waited for good when the log had no descriptor for its next file, also when there were some again.
#[test]
fn publishers_go_on_when_the_log_can_make_a_file_again() {
    let node = Node::start_with("message_log.file_size = 1MiB\n");
    let mut c = Wire::open(&node);
    c.call(queue_declare("q").with(|m| m.durable = true));
    c.call(confirm::Select::default());
    publish_numbers(&mut c, "q", 10);
    c.all_confirmed(1..=10);
    node.without_descriptors(|| {
        publish_numbers(&mut c, "q", 500);
        eventually("the log to say that it waits", || node.log().contains("write-ahead log cannot grow"));
    });
    is_confirmed(&mut c, 510);
    publish_numbers(&mut c, "q", 1);
    is_confirmed(&mut c, 511);
    let log = node.log();
    assert!(log.contains("Too many open files") && log.contains("write-ahead log accepts messages again"), "{log}");
}

#[test]
fn the_log_changes_to_its_spare_file_without_a_free_descriptor() {
    let node = Node::start_with("message_log.file_size = 1MiB\n");
    let mut c = Wire::open(&node);
    c.call(queue_declare("q").with(|m| m.durable = true));
    c.call(confirm::Select::default());
    publish_numbers(&mut c, "q", 100);
    c.all_confirmed(1..=100);
    let files = || fs::read_dir(node.data_dir().join("log")).expect("the log exists").flatten();
    let is_spare = |file: fs::DirEntry| {
        let name = file.file_name().to_string_lossy().into_owned();
        name.strip_prefix("free-").is_some_and(|number| number.parse::<u64>().is_ok())
    };
    eventually("the log has a spare file", || files().any(is_spare));
    node.without_descriptors(|| {
        publish_numbers(&mut c, "q", 50);
        is_confirmed(&mut c, 150);
    });
}

#[test]
fn clients_cannot_take_the_descriptors_that_the_log_needs() {
    const LIMIT: usize = 120;
    let config = Setup::config("message_log.file_size = 1MiB\n");
    let node = Node::start_as(Setup { open_files: Some(LIMIT as u64), ..config });
    let mut c = Wire::open(&node);
    c.call(queue_declare("q").with(|m| m.durable = true));
    c.call(confirm::Select::default());
    let others: Vec<TcpStream> = (0..LIMIT).map_while(|_| TcpStream::connect(node.addr()).ok()).collect();
    eventually("the broker to say that it has no room", || node.log().contains("file descriptor limit reached"));
    assert!(node.open_files() < LIMIT);
    publish_numbers(&mut c, "q", 1000);
    c.all_confirmed(1..=1000);
    drop(others);
    eventually("others to be let in again", || Wire::try_open(node.addr()).is_some());
}

#[test]
fn the_consumers_of_a_stream_segment_share_a_descriptor() {
    const LIMIT: usize = 120;
    let node = Node::start_as(Setup { open_files: Some(LIMIT as u64), ..Setup::config("") });
    let (mut publisher, mut c) = (Wire::open(&node), Wire::open(&node));
    let arguments = table([("x-queue-type", text("stream"))]);
    publisher.call(queue_declare("s").with(|m| (m.durable, m.arguments) = (true, arguments)));
    publisher.call(confirm::Select::default());
    publisher.publish("", "s", "first");
    is_confirmed(&mut publisher, 1);
    let before = node.open_files();
    c.call(qos(10));
    for number in 0..2 * LIMIT {
        c.call(consume("s", &number.to_string()).with(|m| m.arguments = table([("x-stream-offset", text("first"))])));
        assert_eq!(c.delivery().text(), "first");
    }
    assert!(node.open_files() < before + 10, "{} descriptors after {before}", node.open_files());
    publisher.publish("", "s", "second");
    (0..2 * LIMIT).for_each(|_| assert_eq!(c.delivery().text(), "second"));
}

#[test]
fn streams_close_their_files_when_descriptors_run_out_and_at_a_restart() {
    const LIMIT: u64 = 120;
    // Each segment has two files. A stream begins a segment for each message.
    for (streams, messages) in [(1, LIMIT), (LIMIT / 2 + 20, 3)] {
        let mut node = Node::start_as(Setup { open_files: Some(LIMIT), ..Setup::config("") });
        let mut c = Wire::open(&node);
        for name in (0..streams).map(|number| format!("s{number}")) {
            let arguments = table([
                ("x-queue-type", text("stream")),
                ("x-stream-max-segment-size-bytes", AMQPValue::LongInt(1000)),
            ]);
            c.call(queue_declare(&name).with(|m| (m.durable, m.arguments) = (true, arguments)));
            c.call(queue_bind(&name, "amq.fanout", ""));
        }
        c.call(confirm::Select::default());
        for number in 1..=messages {
            c.publish_with(publish("amq.fanout", ""), BasicProperties::default(), "x".repeat(2000));
            is_confirmed(&mut c, number);
        }
        node.restart();
        let expected = format!("s{}\t{messages}", streams - 1);
        eventually("the stream has its messages", || {
            node.ctl_ok(&["list_queues", "name", "messages"]).contains(&expected)
        });
    }
}

#[test]
fn the_control_socket_appears_when_it_can_be_created() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let obstacle = directory.path().join(".ctl");
    std::fs::write(&obstacle, "").expect("a file");
    let node = Node::start_as(warrenmq_tests::Setup::on(directory.path()));
    assert!(!node.ctl(&["list_queues"]).status.success());
    std::fs::remove_file(obstacle).expect("the file is removed");
    warrenmq_tests::eventually("the CLI reaches the node", || node.ctl(&["list_queues"]).status.success());
}

/// Makes the snapshot fail that follows a compaction. Returns `false` if that snapshot was faster than the test.
fn frees_the_log_after_a_failed_snapshot() -> bool {
    let node = Node::start_with("message_log.file_size = 1MiB\nmessage_log.budget = 2MiB\n");
    let mut c = Wire::open(&node);
    c.call(queue_declare("quiet").with(|m| m.durable = true));
    let mut shard = None;
    eventually("one shard has the queue", || {
        let shards = node.ctl_ok(&["list_shards", "--formatter", "json"]);
        let shards: Vec<serde_json::Value> = serde_json::from_str(&shards).expect("JSON");
        shard = shards.iter().position(|shard| shard["queues"] == 1);
        shard.is_some()
    });
    let shard = shard.expect("it was found");
    let [snapshot, temporary] = ["snapshot", "new"].map(|end| node.data_dir().join(format!("replica-{shard}.{end}")));
    let one_message = table([("x-max-length", AMQPValue::LongInt(1))]);
    c.call(queue_declare("bulk").with(|m| (m.durable, m.arguments) = (true, one_message)));
    c.call(confirm::Select::default());
    c.publish("", "quiet", "kept").all_confirmed(1..=1);
    let (first_file, mut tags) = (node.data_dir().join("log/00000000000000000001.log"), 2..);
    let mut publish_until = |what, is_done: &dyn Fn() -> bool| {
        eventually(what, || {
            let tag = tags.next().expect("a number");
            c.publish("", "bulk", vec![0; 50_000]).all_confirmed(tag..=tag);
            is_done()
        });
    };
    // The compaction needs an earlier snapshot. The next one fails if it cannot remove its temporary file.
    publish_until("the shard has a snapshot", &|| snapshot.exists() && fs::create_dir(&temporary).is_ok());
    let has_failed = || node.log().contains("cannot write a shard snapshot");
    publish_until("the messages are compacted", &|| is_in_segments(&node) && has_failed() || !first_file.exists());
    let is_blocked = first_file.exists();
    fs::remove_dir(&temporary).expect("the directory exists");
    publish_until("the oldest log file is deleted", &|| !first_file.exists());
    assert_eq!(c.take_text("quiet").as_deref(), Some("kept"));
    is_blocked
}

#[test]
fn the_log_shrinks_again_after_a_snapshot_has_failed() {
    assert!((0..20).any(|_| frees_the_log_after_a_failed_snapshot()), "no snapshot has failed");
}
