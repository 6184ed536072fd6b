//! `warrenmq migrate`: another broker's queues come here with all that they have, whoever stops in between, and go back.
//!
//! The other broker is a WarrenMQ, too, which has the same API: what is asked of it is what a RabbitMQ has.

use std::collections::BTreeSet;
use std::process::{Child, Command, Output, Stdio};

use amq_protocol::protocol::{BasicProperties, confirm};
use amq_protocol::types::AMQPValue;
use warrenmq_tests::bytes::Options;
use warrenmq_tests::http::{Http, WITH_API};
use warrenmq_tests::methods::{ack, consume, exchange_declare, publish, qos, queue_bind, queue_declare, table, text};
use warrenmq_tests::mqtt::{self, Connect, Publish};
use warrenmq_tests::node::binary;
use warrenmq_tests::stomp::{self, Stomp};
use warrenmq_tests::{Node, Wire, With, eventually};

/// The command for these two, with further arguments.
pub(crate) fn migrate(old: &Node, new: &Node, more: &[&str]) -> Command {
    let api = |node: &Node| format!("http://{}", Http::of(node).address);
    let mut command = Command::new(binary());
    command.args(["migrate", &old.url(), "--api", &api(old), "--to", &new.url(), "--to-api", &api(new)]).args(more);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

pub(crate) fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

/// Runs it to its end, which must be this one.
#[track_caller]
pub(crate) fn run(old: &Node, new: &Node, more: &[&str], code: i32) -> String {
    let output = migrate(old, new, more).output().expect("the command runs");
    assert_eq!(output.status.code(), Some(code), "{}", said(&output));
    said(&output)
}

pub(crate) fn two() -> [Node; 2] {
    [Node::start_with(WITH_API), Node::start_with(WITH_API)]
}

/// A durable queue with numbered messages, confirmed.
pub(crate) fn fill(node: &Node, queue: &str, messages: u64) -> Wire {
    let mut c = Wire::open(node);
    c.call(queue_declare(queue).with(|m| m.durable = true));
    c.call(confirm::Select { nowait: false });
    for number in 1..=messages {
        let persistent = BasicProperties::default().with_delivery_mode(2);
        c.publish_with(publish("", queue), persistent, number.to_string());
    }
    c.all_confirmed(1..=messages);
    c
}

#[test]
fn queues_come_over_as_they_are_and_go_back() {
    let [old, new] = two();
    old.ctl_ok(&["add_user", "anna", "her secret"]);
    old.ctl_ok(&["set_policy", "long", "^q", r#"{"max-length": 1000}"#]);
    let mut there = Wire::open(&old);
    there.call(exchange_declare("x", "topic").with(|m| m.durable = true));
    for kind in ["classic", "quorum"] {
        there.call(queue_declare(kind).with(|m| {
            m.durable = true;
            m.arguments = table([("x-queue-type", text(kind))]);
        }));
        there.call(queue_bind(kind, "x", "key.#"));
    }
    for number in 0..50 {
        let headers = table([("number", AMQPValue::LongInt(number)), ("CC", AMQPValue::FieldArray(Vec::new().into()))]);
        let properties = BasicProperties::default().with_headers(headers).with_user_id("guest".into());
        there.publish_with(publish("x", &format!("key.{number}")), properties, number.to_string());
    }
    there.has_ready("quorum", 50);
    there.close();

    let plan = run(&old, &new, &["--dry-run"], 0);
    assert!(
        plan.contains("100 messages") && plan.contains("2 queues") && plan.contains("Nothing was changed"),
        "{plan}"
    );
    assert!(!new.ctl_ok(&["list_users"]).contains("anna"));

    let report = run(&old, &new, &[], 0);
    assert!(report.contains("100 messages moved. 0 left in RabbitMQ"), "{report}");
    new.ctl_ok(&["authenticate_user", "anna", "her secret"]);
    assert!(new.ctl_ok(&["list_policies"]).contains("max-length"));
    assert_eq!(old.ctl_ok(&["list_users", "-s"]), new.ctl_ok(&["list_users", "-s"]), "the command's own user is gone");
    let mut here = Wire::open(&new);
    for queue in ["classic", "quorum"] {
        for number in 0..50 {
            let message = here.get(queue).expect("a message");
            assert_eq!(message.text(), number.to_string());
            assert_eq!(
                (message.method.exchange.as_str(), message.method.routing_key.as_str()),
                ("x", &*format!("key.{number}"))
            );
            let properties = format!("{:?}", message.properties);
            assert!(properties.contains("guest") && properties.contains("number"), "{properties}");
            assert!(!message.method.redelivered && !properties.contains("x-redelivered"), "{properties}");
        }
        assert!(here.get(queue).is_none(), "no queue has the messages of another");
    }
    // They were only looked at.
    here.close();
    drop(fill(&new, "later", 3));
    let report = run(&old, &new, &["--back"], 0);
    assert!(report.contains("103 messages moved. 0 left in WarrenMQ"), "{report}");
    let mut there = Wire::open(&old);
    assert_eq!(there.take_text("quorum").as_deref(), Some("0"));
    assert_eq!([there.ready("classic"), there.ready("later")], [50, 3]);
}

/// Kills the command, and then a broker under the next one.
#[test]
fn nothing_is_lost_when_the_command_or_a_broker_is_killed() {
    const MANY: u64 = 20_000;
    let [old, mut new] = two();
    fill(&old, "q", MANY).close();
    let begin = |new: &Node| -> Child {
        migrate(&old, new, &[]).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it runs")
    };
    let some_came = |new: &Node| {
        let before = new.ctl_ok(&["list_queues", "messages", "-s"]);
        eventually("messages come", || new.ctl_ok(&["list_queues", "messages", "-s"]) != before);
    };
    let mut command = begin(&new);
    some_came(&new);
    command.kill().expect("it runs");
    command.wait().expect("it was killed");
    let mut command = begin(&new);
    eventually("it has begun", || new.ctl_ok(&["list_connections", "name", "user", "-s"]).contains("warrenmq-migrate"));
    new.restart();
    // The API of a node that is started again is elsewhere.
    command.kill().expect("it runs");
    command.wait().expect("it was killed");
    run(&old, &new, &[], 0);
    let mut here = Wire::open(&new);
    let count = here.ready("q");
    here.call(consume("q", "all"));
    let (mut seen, mut last) = (BTreeSet::new(), 0);
    for _ in 0..count {
        let message = here.delivery();
        let number: u64 = message.text().parse().expect("a number");
        if seen.insert(number) {
            assert_eq!(number, last + 1, "in order");
            last = number;
        } else {
            let properties = format!("{:?}", message.properties);
            assert!(properties.contains("x-redelivered"), "{number} came twice: {properties}");
        }
    }
    assert_eq!(seen.len() as u64, MANY);
}

/// Publishes numbers to a stream, which is made if it is not there.
fn publish_to_stream(node: &Node, numbers: std::ops::Range<u64>) {
    let mut c = Wire::open(node);
    let arguments = table([("x-queue-type", text("stream"))]);
    c.call(queue_declare("s").with(|m| (m.durable, m.arguments) = (true, arguments)));
    c.call(confirm::Select { nowait: false });
    let count = numbers.end - numbers.start;
    for number in numbers {
        c.publish("", "s", number.to_string());
    }
    c.all_confirmed(1..=count);
    c.close();
}

#[track_caller]
fn has_stream(node: &Node, messages: u64) {
    let mut c = Wire::open(node);
    assert_eq!(u64::from(c.ready("s")), messages);
    c.call(qos(1000));
    c.call(consume("s", "all").with(|m| m.arguments = table([("x-stream-offset", text("first"))])));
    for number in 0..messages {
        let message = c.delivery();
        assert_eq!(message.text(), number.to_string());
        c.send(ack(message.method.delivery_tag));
    }
    c.close();
}

#[test]
fn streams_are_copied_once_whoever_is_killed_and_only_what_is_new_goes_back() {
    let [old, new] = two();
    publish_to_stream(&old, 0..20_000);
    let mut command = migrate(&old, &new, &[]).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it runs");
    eventually("messages come", || {
        new.ctl_ok(&["list_queues", "messages", "-s"])
            .lines()
            .any(|messages| messages.parse().is_ok_and(|it: u64| it > 0))
    });
    command.kill().expect("it runs");
    command.wait().expect("it was killed");
    run(&old, &new, &[], 0);
    has_stream(&new, 20_000);
    publish_to_stream(&new, 20_000..20_003);
    let report = run(&old, &new, &["--back"], 0);
    assert!(report.contains("3 messages moved"), "{report}");
    has_stream(&old, 20_003);
    publish_to_stream(&old, 20_003..20_005);
    run(&old, &new, &[], 0);
    has_stream(&new, 20_005);
}

#[test]
fn clients_change_over_one_by_one() {
    let [old, new] = two();
    let mut publisher = fill(&old, "q", 0);
    let mut consumer = Wire::open(&old);
    consumer.call(qos(10));
    consumer.call(consume("q", "c"));
    let command = migrate(&old, &new, &[]).spawn().expect("it runs");
    eventually("the queue is there", || new.ctl_ok(&["list_queues", "name", "-s"]).lines().any(|name| name == "q"));
    publisher.publish("", "q", "old to old");
    assert_eq!(consumer.delivery().text(), "old to old");
    // The publisher first: its messages come to the consumer, who is still at the old broker.
    publisher.close();
    let mut publisher = Wire::open(&new);
    publisher.publish("", "q", "new to old");
    assert_eq!(consumer.delivery().text(), "new to old");
    // Then the consumer, and somebody publishes at the old one once more.
    consumer.close();
    let mut consumer = Wire::open(&new);
    consumer.call(qos(10));
    consumer.call(consume("q", "c"));
    let mut late = Wire::open(&old);
    late.publish("", "q", "old to new");
    let moved = loop {
        // What was not acknowledged may come first.
        let text = consumer.delivery().text().to_owned();
        if text == "old to new" {
            break text;
        }
    };
    assert_eq!(moved, "old to new");
    late.close();
    let output = command.wait_with_output().expect("it ends by itself when the last client has left");
    assert_eq!(output.status.code(), Some(0), "{}", said(&output));
}

/// A broker that was killed is back before its clients are. Whoever then started the command again had it take messages away from consumers that were just connecting.
#[test]
fn clients_of_a_broker_that_was_just_started_find_their_messages() {
    let [mut old, new] = two();
    fill(&old, "q", 100).close();
    old.restart();
    let mut command = migrate(&old, &new, &[]).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it runs");
    eventually("the queue is there", || new.ctl_ok(&["list_queues", "name", "-s"]).lines().any(|name| name == "q"));
    let mut consumer = Wire::open(&old);
    consumer.call(consume("q", "c"));
    for number in 1..=100 {
        assert_eq!(consumer.delivery().text(), number.to_string());
    }
    command.kill().expect("it runs");
    command.wait().expect("it was killed");
}

/// A command that is killed leaves messages in its sockets. They would come between those of the next one, without the header that says they may be there twice.
#[test]
fn connections_of_a_killed_command_end_before_the_next_one_moves_anything() {
    let [old, new] = two();
    let waits_for_this = fill(&old, "q", 0);
    new.ctl_ok(&["add_user", "warrenmq-migrate", "secret"]);
    new.ctl_ok(&["set_permissions", "warrenmq-migrate", ".*", ".*", ".*"]);
    let left = Wire::open_with(&new, &Options { user: "warrenmq-migrate", password: "secret", ..Options::default() });
    let mut command = migrate(&old, &new, &[]).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it runs");
    left.breaks_with(320, "CONNECTION_FORCED - user 'warrenmq-migrate' is deleted", (0, 0));
    assert!(command.try_wait().expect("a child").is_none(), "it is still at work");
    command.kill().expect("it runs");
    command.wait().expect("it was killed");
    drop(waits_for_this);
}

#[test]
fn shovels_change_over_with_their_queues() {
    let [old, new] = two();
    fill(&old, "from", 0).close();
    let shovel = r#"{"src-uri": "amqp://", "src-queue": "from", "dest-uri": "amqp://", "dest-queue": "to"}"#;
    old.ctl_ok(&["set_parameter", "shovel", "s", shovel]);
    eventually("it runs", || old.ctl_ok(&["shovel_status"]).contains("running"));
    run(&old, &new, &[], 0);
    assert!(!old.ctl_ok(&["list_parameters"]).contains("shovel"), "two at once would bring messages twice");
    let mut here = Wire::open(&new);
    here.publish("", "from", "hello");
    eventually("it runs here", || here.take_text("to").as_deref() == Some("hello"));
}

#[test]
fn a_command_that_cannot_begin_says_what_to_do() {
    let [old, new] = two();
    let error = run(&old, &old, &[], 1);
    assert!(error.contains("both URIs refer to the same broker") && error.contains("--to"), "{error}");
    let wrong = format!("amqp://guest:wrong@{}", old.addr());
    let api = format!("http://{}", Http::of(&old).address);
    let output = Command::new(binary()).args(["migrate", &wrong, "--api", &api]).output().expect("it runs");
    assert!(
        output.status.code() == Some(1) && said(&output).contains("Specify an administrator in the URI"),
        "{}",
        said(&output)
    );
    // Only those who may speak for others put messages where they want.
    new.ctl_ok(&["set_user_tags", "guest", "administrator"]);
    let mut c = fill(&new, "q", 0);
    c.send(queue_declare("q").with(|m| {
        m.passive = true;
        m.arguments = table([("x-moves-here", AMQPValue::Boolean(true))]);
    }));
    let refused = "ACCESS_REFUSED - x-moves-here requires the 'impersonator' tag, which user 'guest' does not have";
    c.fails_with(403, refused, (50, 10));
}

#[test]
fn a_durable_stomp_subscription_resumes_on_the_target() {
    const DURABLE: &str = "id:d\ndestination:/topic/t.*\ndurable:true\nauto-delete:false";
    let [old, new] = [(); 2].map(|()| stomp::start(WITH_API));
    Stomp::open(&old).call("SUBSCRIBE", DURABLE).disconnect();
    Stomp::open(&old).publish("/topic/t.a", "before").disconnect();
    let without_stomp = Node::start_with(WITH_API);
    let plan = said(&migrate(&old, &without_stomp, &["--dry-run"]).output().expect("the command runs"));
    assert!(plan.contains("Clients that use STOMP cannot switch"), "{plan}");

    run(&old, &new, &[], 0);
    let mut client = Stomp::open(&new);
    client.publish("/topic/t.b", "after").call("SUBSCRIBE", DURABLE);
    let [first, second] = [(); 2].map(|()| client.message());
    assert_eq!([first.text(), second.text()], ["before", "after"]);
}

#[test]
fn a_persistent_mqtt_session_resumes_on_the_target() {
    let [old, new] = [(); 2].map(|()| mqtt::start(WITH_API));
    // QoS 2 and No Local.
    Connect::persistent("c").to(&old).subscribed("t/+", 6).disconnect();
    let mut publisher = Connect::clean("p").to(&old);
    publisher.publish(&Publish::new("t/a", "before", 1));
    publisher.disconnect();
    let plan = run(&old, &new, &["--dry-run"], 0);
    assert!(plan.contains("MQTT retained messages and pending wills are not migrated"), "{plan}");

    run(&old, &new, &[], 0);
    let mut client = Connect::persistent("c").to(&new);
    assert!(client.session_present);
    client.publish(&Publish::new("t/b", "own", 1));
    Connect::clean("p").to(&new).publish(&Publish::new("t/c", "after", 2));
    let messages = [(); 2].map(|()| client.receive()).map(|message| (message.text(), message.qos));
    assert_eq!(messages, [("t/a before".to_owned(), 1), ("t/c after".to_owned(), 2)]);
    let mut client = client.subscribed("t/+", 6);
    assert_eq!(Connect::clean("p").to(&new).publish(&Publish::new("t/d", "", 1)), 0, "the binding remains");
    assert_eq!([client.unsubscribe("t/+"), client.publish(&Publish::new("t/e", "", 1))], [0, 0x10]);
}
