//! A disk that gets full: publishers are held up, nobody is refused, consumers go on and make space, publishing goes on
//! without a restart, and what was confirmed is there after `kill -9`.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, BasicProperties, basic, confirm, connection, queue, tx};
use amq_protocol::types::{AMQPValue, FieldTable};
use rustix::process::Signal;
use warrenmq_tests::bytes::header_bytes;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::disk::SmallDisk;
use warrenmq_tests::methods::{consume, publish, qos, queue_declare, queue_delete, reject, table, text};
use warrenmq_tests::mqtt::{self, Connect};
use warrenmq_tests::wire::{Next, Payload};
use warrenmq_tests::{Node, Setup, Wire, With, eventually};

/// Size of the disk in MiB: room for a few files of the log and little else.
const DISK_MIB: u32 = 200;
const BODY_BYTES: usize = 32 * 1024;
/// Without an answer for so long, a publisher whose window is full publishes all the same.
const HELD_UP: Duration = Duration::from_millis(200);
/// A publisher that has so many unconfirmed waits for confirms.
const WINDOW: usize = 64;

fn persistent() -> BasicProperties {
    BasicProperties::default().with_delivery_mode(2)
}

fn setup(disk: &SmallDisk, config: &str) -> Setup {
    Setup { config: Some(config.to_owned()), ..Setup::on(&disk.data_dir()) }
}

fn body(number: u64) -> String {
    format!("{number:010} {}", "x".repeat(BODY_BYTES))
}

fn number_in(body: &[u8]) -> u64 {
    std::str::from_utf8(&body[..10]).expect("digits").parse().expect("digits")
}

/// It waited for space that there will never be, and everybody else with it.
#[test]
fn a_message_for_which_the_disk_has_no_room_is_refused_and_others_are_taken() {
    let Some(disk) = SmallDisk::mount(64) else { return };
    let node = Node::start_as(setup(&disk, "message_log.file_size = 4MiB\ndisk_free_limit.absolute = 1MB\n"));
    let mut c = Wire::open(&node);
    c.call(queue_declare("q").with(|m| m.durable = true));
    c.call(confirm::Select::default());
    let mut other = Wire::open(&node);
    other.call(confirm::Select::default());
    c.publish_with(publish("", "q"), persistent(), "x".repeat(80 << 20));
    let close = c.connection_close();
    assert_eq!(close.reply_code, 320);
    assert!(close.reply_text.as_str().contains("not enough disk space for a message of 8388"), "{close:?}");
    other.publish_with(publish("", "q"), persistent(), "small");
    other.expect::<basic::Ack>();
    assert_eq!(other.take_text("q").as_deref(), Some("small"));
}

/// The disk alarm would block the only client that can free the file.
#[test]
fn the_spooled_input_of_a_blocked_client_does_not_raise_the_disk_alarm() {
    const ROOM_BYTES: u64 = 4_000_000;
    let Some(disk) = SmallDisk::mount(64) else { return };
    let node = Node::start_as(setup(&disk, "message_log.file_size = 1MiB\ndisk_free_limit.absolute = 1MB\n"));
    let mut client = Wire::open(&node);
    client.send_on(1, publish("", "q"));
    client.send_bytes(&header_bytes(1, BasicProperties::default(), 8_000_001));
    (0..80).for_each(|_| client.send_frame(3, 1, &[0; 100_000]));
    client.open_channel(2);
    node.ctl_ok(&["set_disk_free_limit", &(disk.free_bytes() - ROOM_BYTES).to_string()]);
    node.ctl_ok(&["eval", "rabbit_alarm:set_alarm({{resource_limit, memory, node()}, []})."]);
    client.send_on(2, publish("", "q"));
    eventually("the client is blocked", || node.ctl_ok(&["list_connections", "state"]).contains("blocked"));
    assert!(node.spilled_bytes() < ROOM_BYTES);
}

/// Stores a message of 3 MiB in the queue `source`, which dead-letters to the queue `target`.
fn store_large_message(node: &Node) {
    let mut c = Wire::open(node);
    let arguments = table([("x-dead-letter-exchange", text("")), ("x-dead-letter-routing-key", text("target"))]);
    c.call(queue_declare("source").with(|m| (m.durable, m.arguments) = (true, arguments)));
    c.call(queue_declare("target").with(|m| m.durable = true));
    c.call(confirm::Select::default());
    c.publish_with(publish("", "source"), persistent(), "x".repeat(3 << 20));
    c.expect::<basic::Ack>();
}

fn reject_large_message(node: &Node) -> Wire {
    let mut c = Wire::open(node);
    let got = c.get("source").expect("the message is stored");
    c.send(reject(got.method.delivery_tag, false));
    c
}

#[test]
fn a_large_dead_letter_waits_until_the_disk_has_room() {
    let Some(disk) = SmallDisk::mount(64) else { return };
    let node = Node::start_as(setup(&disk, "message_log.file_size = 1MiB\ndisk_free_limit.absolute = 1MB\n"));
    store_large_message(&node);
    node.ctl_ok(&["set_policy", "bounded", "^target$", r#"{"max-length":1,"overflow":"reject-publish"}"#]);
    disk.fill(5 << 19);
    let mut c = reject_large_message(&node);
    eventually("the dead letter is rejected", || node.log().contains("not enough disk space for a message"));
    disk.empty();
    c.has_ready("target", 1);
}

#[test]
fn a_large_dead_letter_does_not_wait_for_a_full_queue() {
    let node = Node::start_as(Setup::config("message_log.file_size = 1MiB\n"));
    store_large_message(&node);
    node.ctl_ok(&["set_policy", "bounded", "^target$", r#"{"max-length":0,"overflow":"reject-publish"}"#]);
    let _client = reject_large_message(&node);
    eventually("the dead letter is dropped", || {
        node.ctl_ok(&["list_queues", "-s", "name", "messages"]).contains("source\t0")
    });
}

#[test]
fn a_large_dead_letter_is_stored_although_max_message_size_was_lowered() {
    let mut node = Node::start();
    store_large_message(&node);
    assert!(node.restart_as(Setup::config("max_message_size = 1MiB\n")).is_ok());
    reject_large_message(&node).has_ready("target", 1);
}

#[test]
fn dead_letters_that_fill_the_disk_reach_their_consumer() {
    let Some(disk) = SmallDisk::mount(26) else { return };
    let node = Node::start_as(setup(&disk, "message_log.file_size = 4MiB\ndisk_free_limit.absolute = 1MB\n"));
    let (mut c, mut publisher) = (Wire::open(&node), Wire::open(&node));
    let arguments = table([("x-dead-letter-exchange", text("")), ("x-dead-letter-routing-key", text("target"))]);
    c.call(queue_declare("source").with(|m| (m.durable, m.arguments) = (true, arguments)));
    c.call(queue_declare("target").with(|m| m.durable = true));
    let is_blocked = || node.log().contains("alarm set");
    for count in (1..).take_while(|_| !is_blocked()) {
        publisher.publish("", "source", "x".repeat(100_000));
        eventually("the message is stored, or the disk is full", || is_blocked() || c.ready("source") == count);
    }
    let count = c.ready("source");
    node.ctl_ok(&["set_policy", "due", "^source$", r#"{"message-ttl":1}"#]);
    c.call(consume("target", "tag").with(|m| m.no_ack = true));
    (0..count).for_each(|_| _ = c.delivery());
    eventually("the alarm clears", || node.log().contains("alarm cleared"));
}

/// The backlog leaves 3.2 log files of space, so the log alternates between two files.
#[test]
fn a_backlog_on_a_small_disk_does_not_block_other_queues() {
    let Some(disk) = SmallDisk::mount(32) else { return };
    let mut node = Node::start_as(setup(&disk, "message_log.file_size = 8MiB\ndisk_free_limit.absolute = 1MB\n"));
    let pass_messages = |node: &Node, count: u64| {
        let mut publisher = Publisher::with_arguments(node, "flow", table([("x-max-length", AMQPValue::LongInt(1))]));
        while publisher.next <= count {
            publisher.publish_until_blocked(4);
            publisher.finish();
        }
    };
    let mut parked = Publisher::new(&node, "parked");
    // A short alarm can interrupt the publisher.
    while parked.next <= 200 {
        parked.publish_until_blocked(201 - parked.next);
        parked.finish();
    }
    pass_messages(&node, 600);
    // An idle node deletes its spare file, and must be able to create it again.
    node.kill();
    let files = std::fs::read_dir(disk.data_dir().join("log")).expect("the log exists").flatten();
    for spare in files.filter(|file| file.file_name().to_string_lossy().starts_with("free-")) {
        std::fs::remove_file(spare.path()).expect("the spare file is deleted");
    }
    node.restart();
    pass_messages(&node, 400);
    assert_eq!(numbers_in(&node, "parked"), (1..=200).collect::<Vec<_>>());
}

#[test]
fn a_backlog_in_larger_log_files_does_not_block_other_queues() {
    let Some(disk) = SmallDisk::mount(62) else { return };
    let with_size = |size| setup(&disk, &format!("message_log.file_size = {size}\ndisk_free_limit.absolute = 1MB\n"));
    let publish_all = |mut publisher: Publisher, count: u64| {
        while publisher.next <= count {
            publisher.publish_until_blocked(4);
            publisher.finish();
        }
    };
    let mut node = Node::start_as(with_size("8MiB"));
    publish_all(Publisher::new(&node, "parked"), 980);
    node.restart_as(with_size("1MiB")).expect("the node starts");
    publish_all(Publisher::with_arguments(&node, "flow", table([("x-max-length", AMQPValue::LongInt(1))])), 1200);
    assert_eq!(numbers_in(&node, "parked"), (1..=980).collect::<Vec<_>>());
}

/// A publisher of numbered messages.
struct Publisher {
    c: Wire,
    queue: String,
    next: u64,
    open: BTreeSet<u64>,
    blocked: bool,
}

impl Publisher {
    fn new(node: &Node, queue: &str) -> Publisher {
        Publisher::with_arguments(node, queue, FieldTable::default())
    }

    fn with_arguments(node: &Node, queue: &str, arguments: FieldTable) -> Publisher {
        let mut c = Wire::open(node);
        c.call(queue_declare(queue).with(|m| (m.durable, m.arguments) = (true, arguments)));
        c.call(confirm::Select::default());
        Publisher { c, queue: queue.to_owned(), next: 1, open: BTreeSet::new(), blocked: false }
    }

    /// Publishes until the broker holds it up, at most `limit` messages. Messages are numbered as their confirms are.
    fn publish_until_blocked(&mut self, limit: u64) {
        let end = self.next + limit;
        while !self.blocked && self.next < end {
            // Held up with its window full, it hears of it with the next publish.
            if self.open.len() < WINDOW || !self.c.comes_within(HELD_UP) {
                let sent = self.c.try_publish_with(publish("", &self.queue), persistent(), body(self.next).as_bytes());
                sent.expect("the broker takes bytes");
                self.open.insert(self.next);
                self.next += 1;
            } else {
                self.take();
            }
        }
    }

    /// Takes in one method of the broker.
    fn take(&mut self) {
        match self.c.event() {
            (_, Payload::Method(AMQPClass::Basic(basic::AMQPMethod::Ack(ack)))) if ack.multiple => {
                self.open = self.open.split_off(&(ack.delivery_tag + 1));
            }
            (_, Payload::Method(AMQPClass::Basic(basic::AMQPMethod::Ack(ack)))) => {
                assert!(self.open.remove(&ack.delivery_tag), "{} is confirmed once", ack.delivery_tag);
            }
            (0, Payload::Method(AMQPClass::Connection(connection::AMQPMethod::Blocked(blocked)))) => {
                assert_eq!(blocked.reason.as_str(), "low on disk");
                self.blocked = true;
            }
            (0, Payload::Method(AMQPClass::Connection(connection::AMQPMethod::Unblocked(_)))) => self.blocked = false,
            (_, other) => panic!("expected a confirm or a notice, got {other:?}"),
        }
    }

    /// What was published before may still be confirmed, and nothing else is said.
    fn stays_blocked(&mut self) {
        while self.c.comes_within(HELD_UP * 2) {
            self.take();
        }
        assert!(self.blocked, "not every disk has space");
    }

    /// Waits until publishing goes on and all is confirmed.
    fn finish(&mut self) {
        while self.blocked || !self.open.is_empty() {
            self.take();
        }
    }

    /// Numbers that were confirmed.
    fn confirmed(&self) -> BTreeSet<u64> {
        (1..self.next).filter(|number| !self.open.contains(number)).collect()
    }
}

/// Consumes and acknowledges `count` messages, which must come in order from `first` on.
fn drain(node: &Node, queue: &str, first: u64, count: u64) {
    let mut c = Wire::open(node);
    c.call(qos(100));
    c.call(consume(queue, "drain"));
    for number in first..first + count {
        let message = c.delivery();
        assert_eq!(number_in(&message.body), number, "in order");
        c.send(basic::Ack { delivery_tag: message.method.delivery_tag, multiple: false });
    }
    c.close();
}

/// What is in a queue.
fn numbers_in(node: &Node, queue: &str) -> Vec<u64> {
    let mut c = Wire::open(node);
    let count = c.ready(queue);
    c.call(consume(queue, "look"));
    (0..count)
        .map(|_| match c.try_next() {
            Some(Next::Delivery(message)) => number_in(&message.body),
            other => panic!("expected a delivery, got {other:?}"),
        })
        .collect()
}

/// A full disk made other servers lose what they had confirmed, or kept them from starting again.
#[test]
fn publishers_are_held_up_at_the_limit_and_go_on_when_consumers_have_made_space() {
    let Some(disk) = SmallDisk::mount(DISK_MIB) else { return };
    let setup = setup(&disk, "disk_free_limit.absolute = 80MB\nmessage_log.file_size = 4MiB\n");
    let mut node = Node::start_as(setup.clone());
    let mut publisher = Publisher::new(&node, "q");
    publisher.publish_until_blocked(u64::MAX / 2);
    let before = publisher.confirmed().len() as u64;
    assert!(before > 0, "some fitted");

    drain(&node, "q", 1, before);
    publisher.finish();
    publisher.publish_until_blocked(200);
    publisher.finish();
    let confirmed = publisher.confirmed();
    assert!(confirmed.len() as u64 >= before + WINDOW as u64, "publishing went on");

    node.restart_as(setup).expect("a sound data directory");
    let there = numbers_in(&node, "q");
    assert!(there.is_sorted(), "in order");
    let there: BTreeSet<u64> = there.into_iter().collect();
    let lost: Vec<_> = confirmed.iter().filter(|&&number| number > before && !there.contains(&number)).collect();
    assert!(lost.is_empty(), "confirmed and lost: {lost:?}");
}

#[test]
fn a_log_without_space_holds_publishers_up_and_goes_on_when_consumers_have_made_some() {
    let Some(disk) = SmallDisk::mount(DISK_MIB) else { return };
    log_runs_into_the_end_of_a_disk(&disk, setup(&disk, WITHOUT_LIMIT));
}

/// There, what consumers settle comes behind messages in the log for which there is no room.
#[test]
fn a_log_without_space_goes_on_when_consumers_have_made_some_in_a_cluster_too() {
    let Some(disk) = SmallDisk::mount(DISK_MIB) else { return };
    let directory = tempfile::tempdir().expect("a temporary directory");
    let secret = directory.path().join("secret");
    std::fs::write(&secret, "nobody else knows this").expect("the secret is written");
    // What is on its way when the disk is full has room in the last file.
    let mut setup = setup(&disk, &WITHOUT_LIMIT.replace("4MiB", "32MiB"));
    setup.arguments =
        ["--cluster-listen".into(), "127.0.0.1:0".into(), "--cluster-secret-file".into(), secret.into()].into();
    log_runs_into_the_end_of_a_disk(&disk, setup);
}

/// The log itself runs into the end of the disk.
const WITHOUT_LIMIT: &str = "disk_free_limit.absolute = 0\nmessage_log.file_size = 4MiB\n";

fn log_runs_into_the_end_of_a_disk(disk: &SmallDisk, setup: Setup) {
    let mut node = Node::start_as(setup.clone());
    let queues: Vec<String> = (0..6).map(|n| format!("q{n}")).collect();
    let publishers: Vec<_> = queues
        .iter()
        .map(|queue| {
            let mut publisher = Publisher::new(&node, queue);
            thread::spawn(move || {
                publisher.publish_until_blocked(u64::MAX / 2);
                publisher
            })
        })
        .collect();
    let mut publishers: Vec<Publisher> = publishers.into_iter().map(|thread| thread.join().expect("blocked")).collect();

    // Not even a snapshot finds space, without which the log cannot forget anything: all that comes back is its own.
    disk.fill(0);
    let before: Vec<u64> = publishers.iter().map(|publisher| publisher.confirmed().len() as u64).collect();
    for (queue, &count) in queues.iter().zip(&before) {
        drain(&node, queue, 1, count);
    }
    for publisher in &mut publishers {
        publisher.finish();
        publisher.publish_until_blocked(20);
        publisher.finish();
    }
    node.restart_as(setup).expect("a sound data directory");
    for ((queue, publisher), before) in queues.iter().zip(&publishers).zip(before) {
        let there = numbers_in(&node, queue);
        assert!(there.is_sorted(), "in order");
        let there: BTreeSet<u64> = there.into_iter().collect();
        let confirmed = publisher.confirmed();
        let lost: Vec<_> = confirmed.iter().filter(|&&number| number > before && !there.contains(&number)).collect();
        assert!(lost.is_empty(), "{queue}: confirmed and lost: {lost:?}");
    }
}

#[test]
fn another_process_that_fills_the_disk_holds_publishers_up_until_it_makes_space() {
    let Some(disk) = SmallDisk::mount(DISK_MIB) else { return };
    let setup = setup(&disk, "disk_free_limit.absolute = 20MB\nmessage_log.file_size = 4MiB\n");
    let mut node = Node::start_as(setup.clone());
    let mut publisher = Publisher::new(&node, "q");
    publisher.publish_until_blocked(100);
    for _ in 0..3 {
        disk.fill(0);
        publisher.publish_until_blocked(u64::MAX / 2);
        let mut c = Wire::open(&node);
        c.get("q").expect("consumers go on");
        disk.empty();
        publisher.finish();
    }
    publisher.publish_until_blocked(100);
    publisher.finish();
    let confirmed = publisher.confirmed();
    node.restart_as(setup.clone()).expect("a sound data directory");
    assert_eq!(numbers_in(&node, "q"), confirmed.into_iter().collect::<Vec<_>>());

    // Full to the last byte, it still starts, and acknowledgements still count.
    disk.fill(0);
    node.restart_as(setup.clone()).expect("a full disk is no reason not to start");
    let mut c = Wire::open(&node);
    c.call(tx::Select {});
    let message = c.get("q").expect("the first message");
    c.send(basic::Ack { delivery_tag: message.method.delivery_tag, multiple: false });
    c.call(tx::Commit {});
    node.restart_as(setup).expect("a sound data directory");
    assert_eq!(numbers_in(&node, "q").first(), Some(&2), "the acknowledged message is gone");
}

#[test]
fn declarations_on_a_full_disk_leave_room_for_acknowledgements() {
    let Some(disk) = SmallDisk::mount(16) else { return };
    let node = Node::start_as(setup(&disk, "disk_free_limit.absolute = 0\nmessage_log.file_size = 1MiB\n"));
    let (mut declarer, mut worker) = (Wire::open(&node), Wire::open(&node));
    worker.call(queue_declare("old").with(|m| m.durable = true));
    let mut publisher = Publisher::new(&node, "q");
    publisher.publish_until_blocked(40);
    publisher.finish();
    disk.fill(0);
    let arguments = table([("x-note", text(&"x".repeat(1000)))]);
    let is_limited = || node.log().contains("further changes of this kind are blocked");
    let declare = |name: &str| queue_declare(name).with(|m| (m.durable, m.arguments) = (true, arguments.clone()));
    loop {
        declarer.send(declare("churn"));
        eventually("the declaration is answered or blocked", || declarer.comes_within(HELD_UP) || is_limited());
        if is_limited() {
            break;
        }
        declarer.expect::<queue::DeclareOk>();
        declarer.call(queue_delete("churn"));
    }
    // A client that disconnects with input behind its blocked declaration releases its messages.
    let mut leaver = Wire::open(&node);
    let delivery_tag = leaver.get("q").expect("a message").method.delivery_tag;
    leaver.send(declare("abandoned")).send(basic::Reject { delivery_tag, requeue: true });
    drop(leaver);
    worker.has_ready("q", u32::try_from(publisher.next - 1).expect("a few messages"));
    let mut declarer = Wire::open(&node);
    declarer.send(declare("blocked"));
    worker.call(queue_declare("q").with(|m| m.durable = true));
    worker.call(queue_delete("old"));
    node.ctl_ok(&["set_policy", "short", "^q$", r#"{"max-length":1000}"#]);
    // Compaction can free a log file at any time, which also ends the wait.
    let is_declared = node.ctl_ok(&["list_queues", "name"]).contains("blocked");
    assert!(!is_declared || node.log().contains("write-ahead log accepts messages again"));
    drain(&node, "q", 1, 5);
    disk.empty();
    declarer.expect::<queue::DeclareOk>();
}

#[test]
fn reconnecting_mqtt_devices_do_not_lock_out_a_subscriber_on_a_full_disk() {
    let Some(disk) = SmallDisk::mount(16) else { return };
    let mut setup =
        setup(&disk, &format!("{}disk_free_limit.absolute = 0\nmessage_log.file_size = 1MiB\n", mqtt::LISTENERS));
    mqtt::enable(&mut setup);
    let node = Node::start_as(setup);
    Connect::persistent("subscriber").to(&node).subscribed("readings", 1).disconnect();
    let mut publisher = Publisher::new(&node, "q");
    publisher.publish_until_blocked(40);
    publisher.finish();
    disk.fill(0);
    let (address, is_limited) =
        (mqtt::address(&node), || node.log().contains("further changes of this kind are blocked"));
    while !is_limited() {
        let mut device = TcpStream::connect(address).expect("a connection");
        device.set_read_timeout(Some(HELD_UP)).expect("a read timeout");
        device.write_all(&Connect::clean("device").bytes()).expect("CONNECT is sent");
        eventually("the connection is answered or blocked", || device.peek(&mut [0]).is_ok() || is_limited());
    }
    assert!(Connect::persistent("subscriber").to(&node).session_present);
}

/// With one full disk of three the others could go on; with two they could not, and consumers could hardly make space. So all nodes wait for all.
#[test]
fn publishers_of_all_nodes_are_held_up_until_no_disk_of_a_cluster_is_full() {
    let disks = [(); 2].map(|()| SmallDisk::mount(DISK_MIB));
    let [Some(one), Some(other)] = &disks else { return };
    let config = "disk_free_limit.absolute = 20MB\nmessage_log.file_size = 4MiB\n";
    let cluster = Cluster::start_as(config, |number, setup| {
        if let Some(disk) = [one, other].get(number) {
            setup.data_dir = Some(disk.data_dir());
        }
    });
    let queues = ["q0", "q1", "q2"];
    let mut publishers: Vec<Publisher> =
        cluster.nodes().iter().zip(queues).map(|(node, queue)| Publisher::new(node, queue)).collect();
    publishers.iter_mut().for_each(|publisher| publisher.publish_until_blocked(50));
    for disk in [one, other] {
        disk.fill(0);
        publishers.iter_mut().for_each(|publisher| publisher.publish_until_blocked(u64::MAX / 2));
    }
    // Consumers go on.
    for (node, queue) in cluster.nodes().iter().zip(queues) {
        drain(node, queue, 1, 10);
    }
    // The first alarm has blocked the publishers, so that does not show that the second one is set.
    for node in cluster.nodes() {
        eventually("the second alarm is reported", || {
            String::from_utf8_lossy(&node.ctl(&["alarms"]).stdout).contains("Free disk space alarm on node b")
        });
    }
    one.empty();
    publishers.iter_mut().for_each(Publisher::stays_blocked);
    other.empty();
    for (publisher, queue) in publishers.iter_mut().zip(queues) {
        publisher.finish();
        publisher.publish_until_blocked(20);
        publisher.finish();
        let there = numbers_in(cluster.node(2), queue);
        assert_eq!(there, (11..publisher.next).collect::<Vec<_>>(), "{queue}");
    }
}

/// The log had room in its file, the stream's own file had none, and the node ended.
#[test]
fn a_stream_waits_for_a_disk_that_is_full_to_the_last_byte_and_keeps_every_offset() {
    for is_killed in [false, true] {
        let Some(disk) = SmallDisk::mount(DISK_MIB) else { return };
        let mut node = Node::start_as(setup(&disk, "disk_free_limit.absolute = 0\n"));
        let mut publisher = Publisher::with_arguments(&node, "s", table([("x-queue-type", text("stream"))]));
        publisher.publish_until_blocked(10);
        publisher.finish();
        disk.fill(0);
        publisher.publish_until_blocked(1000);
        publisher.stays_blocked();
        eventually("the node logs the cause", || node.log().contains("stream cannot grow"));
        read_stream(&node, 10);
        assert_export_reports_unwritten_messages(&node);
        if is_killed {
            node.kill();
            disk.empty();
            node.restart();
        } else {
            disk.empty();
            publisher.finish();
        }
        let confirmed = publisher.confirmed().len() as u64;
        assert!(confirmed > 10, "some were in the log only");
        read_stream(&node, confirmed);
    }
}

#[test]
fn a_node_that_starts_without_free_inodes_has_a_control_socket() {
    let Some(disk) = SmallDisk::mount(DISK_MIB) else { return };
    let mut node = Node::start_as(setup(&disk, "message_log.file_size = 1MiB\n"));
    for signal in [Signal::TERM, Signal::KILL] {
        node.signal(signal);
        node.wait();
        disk.exhaust_inodes();
        node.restart();
        node.ctl_ok(&["list_queues"]);
    }
}

/// An export of the stream `s` has the written messages, and fails unless its range ends before the others.
fn assert_export_reports_unwritten_messages(node: &Node) {
    let output = node.ctl(&["export_stream", "s"]);
    let (written, errors) =
        (String::from_utf8_lossy(&output.stdout).lines().count(), String::from_utf8_lossy(&output.stderr));
    assert!(written >= 10 && !output.status.success(), "{written}: {errors}");
    assert!(errors.contains(&format!("lacks offsets {written} to")) && errors.contains("disk space"), "{errors}");
    assert_eq!(node.ctl_ok(&["export_stream", "s", "--from", "8", "--to", "9"]).lines().count(), 2);
    assert_eq!(node.ctl_ok(&["export_stream", "s", "--from", "2100-01-01T00:00:00Z"]), "");
}

/// Reads so many messages from the beginning of the stream `s`: each is at the offset of its number.
fn read_stream(node: &Node, count: u64) {
    let mut c = Wire::open(node);
    c.call(qos(2000));
    c.call(consume("s", "t").with(|m| m.arguments = table([("x-stream-offset", text("first"))])));
    for offset in 0..count {
        let message = c.delivery();
        let said = message.properties.headers().as_ref().and_then(|headers| headers.inner().get("x-stream-offset"));
        assert_eq!((said, number_in(&message.body)), (Some(&AMQPValue::LongLongInt(offset.cast_signed())), offset + 1));
    }
}

#[test]
fn a_volume_that_is_too_small_for_a_new_node_is_explained() {
    let Some(disk) = SmallDisk::mount(100) else { return };
    let refusal = Node::try_start(setup(&disk, "")).err().expect("the log does not fit");
    assert!(refusal.reason().contains("message_log.file_size"), "{}", refusal.reason());
    Wire::open(&Node::start_as(setup(&disk, "message_log.file_size = 16MiB\n")));
}
