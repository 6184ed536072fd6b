//! What queues do beyond keeping messages, in a cluster of three whose node that leads them is killed: all goes on from where it was.
//!
//! The queues are declared by a client of the first node, which then leads them; the others who use them are on the nodes that stay.

use std::collections::BTreeSet;

use amq_protocol::protocol::{BasicProperties, basic, confirm, tx};
use amq_protocol::types::{AMQPValue, FieldTable};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{
    ack, cancel, consume, exchange_declare, nack, publish, qos, queue_bind, queue_declare, reject, table, text,
};
use warrenmq_tests::wire::Message;
use warrenmq_tests::{Wire, With, eventually};

fn int(number: i32) -> AMQPValue {
    AMQPValue::LongInt(number)
}

fn persistent() -> BasicProperties {
    BasicProperties::default().with_delivery_mode(2)
}

fn quorum<const N: usize>(more: [(&str, AMQPValue); N]) -> FieldTable {
    table(more).with(|arguments| {
        arguments.insert("x-queue-type".into(), text("quorum"));
    })
}

/// The arguments of a queue whose dead letters go to the queue `to`, with some more.
fn letters_to<const N: usize>(to: &str, more: [(&str, AMQPValue); N]) -> FieldTable {
    table(more).with(|arguments| {
        arguments.insert("x-dead-letter-exchange".into(), text(""));
        arguments.insert("x-dead-letter-routing-key".into(), text(to));
    })
}

fn header<'a, M>(message: &'a Message<M>, name: &str) -> Option<&'a AMQPValue> {
    message.properties.headers().as_ref()?.inner().get(name)
}

/// The history of a dead letter: queue, reason and count of each entry, newest first.
fn deaths<M: std::fmt::Debug>(message: &Message<M>) -> Vec<String> {
    let Some(AMQPValue::FieldArray(deaths)) = header(message, "x-death") else { return Vec::new() };
    let entry = |death: &AMQPValue| {
        let AMQPValue::FieldTable(death) = death else { panic!("{death:?} is no table") };
        let field = |name: &str| match death.inner().get(name) {
            Some(AMQPValue::LongString(text)) => text.to_string(),
            Some(AMQPValue::LongLongInt(number)) => number.to_string(),
            other => panic!("{name} is {other:?}"),
        };
        format!("{} {} {}", field("queue"), field("reason"), field("count"))
    };
    deaths.as_slice().iter().map(entry).collect()
}

/// Takes a message as soon as there is one.
#[track_caller]
fn take(c: &mut Wire, queue: &str) -> Message<basic::GetOk> {
    let mut found = None;
    eventually(&format!("a message in {queue}"), || {
        found = c.get(queue);
        found.is_some()
    });
    found.expect("just found")
}

fn take_all(c: &mut Wire, queue: &str) -> Vec<String> {
    std::iter::from_fn(|| c.take_text(queue)).collect()
}

/// A client that has each message confirmed before it sends the next one.
struct Publisher {
    wire: Wire,
    published: u64,
}

impl Publisher {
    #[track_caller]
    fn open(cluster: &Cluster, node: usize) -> Self {
        let mut wire = Wire::open(cluster.node(node));
        wire.call(confirm::Select::default());
        Self { wire, published: 0 }
    }

    fn publish(&mut self, queue: &str, properties: BasicProperties, body: &str) -> u64 {
        self.wire.publish_with(publish("", queue), properties, body);
        self.published += 1;
        self.published
    }

    #[track_caller]
    fn send(&mut self, queue: &str, properties: BasicProperties, body: &str) {
        let number = self.publish(queue, properties, body);
        self.wire.all_confirmed(number..=number);
    }

    /// The queue is full.
    #[track_caller]
    fn is_refused(&mut self, queue: &str, body: &str) {
        let number = self.publish(queue, persistent(), body);
        assert_eq!(self.wire.expect::<basic::Nack>().delivery_tag, number);
    }
}

/// Has the first node declare queues, so that it leads them.
#[track_caller]
fn declare<const N: usize>(cluster: &Cluster, queues: [(&str, FieldTable); N]) {
    let mut a = Wire::open(cluster.node(0));
    for (name, arguments) in queues {
        a.call(queue_declare(name).with(|m| (m.durable, m.arguments) = (true, arguments)));
    }
}

#[test]
fn lengths_order_and_what_clients_hold_outlive_the_leader() {
    let mut cluster = Cluster::start();
    declare(
        &cluster,
        [
            ("short", table([("x-max-length", int(3))])),
            ("full", table([("x-max-length", int(2)), ("x-overflow", text("reject-publish"))])),
            ("by policy", FieldTable::default()),
            ("ranked", table([("x-max-priority", int(9))])),
            ("failing", quorum([("x-delivery-limit", int(3))])),
            ("held", FieldTable::default()),
            ("committed", FieldTable::default()),
        ],
    );
    cluster.node(1).ctl_ok(&["set_policy", "short", "^by policy$", r#"{"max-length":3}"#]);
    let mut b = Publisher::open(&cluster, 1);
    let mut c = Wire::open(cluster.node(2));
    for number in 1..=5 {
        for queue in ["short", "by policy", "held"] {
            b.send(queue, persistent(), &number.to_string());
        }
    }
    b.send("full", persistent(), "1");
    b.send("full", persistent(), "2");
    b.is_refused("full", "3");
    let ranked = |priority: u8| persistent().with_priority(priority);
    b.send("ranked", persistent(), "none");
    b.send("ranked", ranked(1), "1");
    b.send("ranked", ranked(5), "5");
    b.send("failing", persistent(), "poison");
    c.open_channel(2).on(2);
    for _ in 0..2 {
        let got = take(&mut c, "failing");
        c.send(reject(got.method.delivery_tag, true));
    }
    // What was settled on a channel is remembered when that is closed.
    c.close_channel();
    c.on(1);
    let held = [(); 3].map(|()| take(&mut c, "held").method.delivery_tag);
    let mut transaction = Wire::open(cluster.node(1));
    transaction.call(tx::Select::default());
    for body in ["1", "2", "3"] {
        transaction.publish_with(publish("", "committed"), persistent(), body);
    }

    cluster.kill(0);

    transaction.call(tx::Commit::default());
    c.has_ready("committed", 3);
    transaction.publish_with(publish("", "committed"), persistent(), "4");
    transaction.call(tx::Rollback::default());
    assert_eq!(take_all(&mut c, "committed"), ["1", "2", "3"]);

    c.send(ack(held[0]));
    c.call(basic::Recover { requeue: true });
    let back = take(&mut c, "held");
    assert_eq!((back.text(), back.method.redelivered), ("2", true));
    c.send(ack(back.method.delivery_tag));
    assert_eq!(take_all(&mut c, "held"), ["3", "4", "5"]);

    for queue in ["short", "by policy"] {
        b.send(queue, persistent(), "6");
        c.has_ready(queue, 3);
        assert_eq!(take_all(&mut c, queue), ["4", "5", "6"], "{queue}");
    }
    b.is_refused("full", "4");
    assert_eq!(c.take_text("full").as_deref(), Some("1"));
    b.send("full", persistent(), "5");
    assert_eq!(take_all(&mut c, "full"), ["2", "5"]);
    b.send("ranked", ranked(9), "9");
    b.send("ranked", ranked(3), "3");
    assert_eq!(take_all(&mut c, "ranked"), ["9", "5", "3", "1", "none"]);

    for count in 2..=3 {
        let got = take(&mut c, "failing");
        assert_eq!(header(&got, "x-delivery-count"), Some(&AMQPValue::LongLongInt(count)));
        c.send(reject(got.method.delivery_tag, true));
    }
    b.send("failing", persistent(), "next");
    assert_eq!(take_all(&mut c, "failing"), ["next"], "the other has failed more often than the limit");
    // A policy of any node counts for the new leader, too.
    cluster.node(2).ctl_ok(&["set_policy", "short", "^by policy$", r#"{"max-length":1}"#]);
    b.send("by policy", persistent(), "7");
    b.send("by policy", persistent(), "8");
    c.has_ready("by policy", 1);
}

/// A node that catches up goes through every policy that there was meanwhile.
#[test]
fn a_limit_that_was_lifted_while_a_node_was_away_takes_no_message_when_it_is_back() {
    const QUEUES: [&str; 2] = ["on disk", "in memory"];
    let mut cluster = Cluster::start();
    declare(&cluster, [("on disk", FieldTable::default())]);
    let mut a = Publisher::open(&cluster, 0);
    a.wire.call(queue_declare("in memory"));
    let mut meanwhile = |cluster: &Cluster| {
        cluster.node(0).ctl_ok(&["set_policy", "short", ".", r#"{"max-length":1}"#]);
        cluster.node(0).ctl_ok(&["clear_policy", "short"]);
        for queue in QUEUES {
            ["1", "2", "3"].into_iter().for_each(|body| a.send(queue, persistent(), body));
        }
    };
    // Its clients' questions follow what the node has told the queues.
    let left = |cluster: &Cluster| QUEUES.map(|queue| take_all(&mut Wire::open(cluster.node(2)), queue));

    cluster.node(2).freeze_while(|| meanwhile(&cluster));
    assert_eq!(left(&cluster), [["1", "2", "3"]; 2], "frozen");
    cluster.kill(2);
    meanwhile(&cluster);
    cluster.start_missing();
    assert_eq!(left(&cluster), [["1", "2", "3"]; 2], "killed");
}

/// That time goes on from where it was is tested with a clock of the test's own, in `crates/queue/tests`: here a node may pause for seconds.
#[test]
fn what_was_to_happen_later_does_though_the_leader_is_killed() {
    const LATER_MS: i32 = 3000;
    let mut cluster = Cluster::start();
    declare(
        &cluster,
        [
            ("dead", FieldTable::default()),
            ("timed", letters_to("dead", [("x-message-ttl", int(LATER_MS))])),
            ("plain", letters_to("dead", [])),
            (
                "late",
                quorum([
                    ("x-delayed-retry-type", text("all")),
                    ("x-delayed-retry-min", int(LATER_MS)),
                    ("x-delayed-retry-max", int(LATER_MS)),
                ]),
            ),
            ("unused", table([("x-expires", int(LATER_MS))])),
            ("consumed", table([("x-expires", int(LATER_MS))])),
        ],
    );
    let mut b = Publisher::open(&cluster, 1);
    let mut c = Wire::open(cluster.node(2));
    c.call(consume("consumed", "consumed"));
    b.send("late", persistent(), "held back");
    let got = take(&mut c, "late");
    c.send(nack(got.method.delivery_tag, true));
    b.send("timed", persistent(), "the queue's time");
    b.send("plain", persistent().with_expiration(LATER_MS.to_string().into()), "its own time");

    cluster.kill(0);

    let mut letters = Wire::open(cluster.node(1));
    for queue in ["dead", "late"] {
        letters.send(consume(queue, queue).with(|m| m.nowait = true));
    }
    let mut missing = BTreeSet::from(["held back", "its own time", "the queue's time"]);
    while !missing.is_empty() {
        // One that was on its way may come once more.
        missing.remove(letters.delivery().text());
    }
    let is_there = |name: &str| cluster.node(1).ctl_ok(&["list_queues", "name"]).lines().any(|line| line == name);
    eventually("unused queues go", || !is_there("unused"));
    assert!(is_there("consumed"), "a consumer is a use");
    c.call(cancel("consumed"));
    eventually("it is not used any more", || !is_there("consumed"));
}

#[test]
fn dead_letters_arrive_and_are_counted_on_though_the_leader_is_killed() {
    const LETTERS: usize = 2000;
    let mut cluster = Cluster::start();
    let strict = quorum([
        ("x-dead-letter-exchange", text("nobody yet")),
        ("x-dead-letter-strategy", text("at-least-once")),
        ("x-overflow", text("reject-publish")),
    ]);
    declare(
        &cluster,
        [
            // work refuses to wait, wait expires back to work.
            ("work", letters_to("wait", [])),
            ("wait", letters_to("work", [("x-message-ttl", int(20))])),
            ("many", letters_to("graveyard", [("x-message-ttl", int(500))])),
            ("strict", strict),
        ],
    );
    let mut b = Publisher::open(&cluster, 1);
    let mut c = Wire::open(cluster.node(2));
    b.wire.call(exchange_declare("nobody yet", "fanout").with(|m| m.durable = true));
    // Led by another node.
    b.wire.call(queue_declare("graveyard").with(|m| m.durable = true));
    b.send("strict", persistent(), "refused");
    let refused = take(&mut c, "strict");
    c.send(reject(refused.method.delivery_tag, false));
    b.send("work", persistent(), "job");
    let round = |c: &mut Wire, number: usize| {
        let got = take(c, "work");
        let expected = [format!("wait expired {number}"), format!("work rejected {number}")];
        assert_eq!(deaths(&got), if number > 0 { &expected[..] } else { &[] });
        c.send(reject(got.method.delivery_tag, false));
    };
    (0..3).for_each(|number| round(&mut c, number));
    let first = b.published + 1;
    for number in 0..LETTERS {
        b.publish("many", persistent(), &number.to_string());
    }
    b.wire.all_confirmed(first..=b.published);
    eventually("the first letters arrive", || b.wire.ready("graveyard") > 0);

    cluster.kill(0);

    (3..6).for_each(|number| round(&mut c, number));
    // One that was on its way may come twice, and none is lost.
    let mut missing: BTreeSet<String> = (0..LETTERS).map(|number| number.to_string()).collect();
    let mut gravedigger = Wire::open(cluster.node(1));
    gravedigger.call(consume("graveyard", "graveyard").with(|m| m.no_ack = true));
    while !missing.is_empty() {
        let letter = gravedigger.delivery();
        assert_eq!(deaths(&letter), ["many expired 1"]);
        missing.remove(letter.text());
    }
    // What a consumer has refused for good is nobody's, also while nobody takes the letter.
    b.send("strict", persistent(), "next");
    assert_eq!(take_all(&mut c, "strict"), ["next"]);
    c.call(queue_declare("found").with(|m| m.durable = true));
    c.call(queue_bind("found", "nobody yet", ""));
    let letter = take(&mut c, "found");
    assert_eq!((letter.text(), deaths(&letter)), ("refused", vec!["strict rejected 1".to_owned()]));
}

#[test]
fn consumers_keep_their_rights_though_the_leader_is_killed() {
    let mut cluster = Cluster::start();
    let single = || table([("x-single-active-consumer", true.into())]);
    declare(
        &cluster,
        [
            ("single", single()),
            ("alone", FieldTable::default()),
            ("by priority", FieldTable::default()),
            ("slow", quorum([])),
        ],
    );
    let mut publisher = Publisher::open(&cluster, 1);
    let mut zeroth = Wire::open(cluster.node(0));
    zeroth.call(qos(1));
    zeroth.call(consume("single", "zeroth"));
    // In this order, and not in that of their nodes.
    let mut others = [2, 1, 2, 1].map(|node| Wire::open(cluster.node(node)));
    for (c, tag) in others.iter_mut().zip(["first", "second", "third", "fourth"]) {
        c.call(consume("single", tag));
    }
    for number in 1..=5 {
        publisher.send("single", persistent(), &number.to_string());
    }
    assert_eq!(zeroth.delivery().text(), "1");

    let (mut b, mut c) = (Wire::open(cluster.node(1)), Wire::open(cluster.node(2)));
    b.call(consume("alone", "alone").with(|m| m.exclusive = true));
    b.call(consume("by priority", "low"));
    c.call(consume("by priority", "high").with(|m| m.arguments = table([("x-priority", int(5))])));
    let mut slow = Wire::open(cluster.node(2));
    slow.call(consume("slow", "slow").with(|m| m.arguments = table([("x-consumer-timeout", int(1500))])));
    publisher.send("slow", persistent(), "job");
    assert_eq!(slow.delivery().text(), "job");

    cluster.kill(0);

    for (c, tag) in others.iter_mut().zip(["first", "second", "third", "fourth"]) {
        // What the one before held comes back with it.
        let came: Vec<String> = (1..=5).map(|_| c.delivery()).map(|delivery| delivery.text().to_owned()).collect();
        assert_eq!(came, ["1", "2", "3", "4", "5"], "{tag}");
        c.call(cancel(tag));
        c.close_channel();
    }

    c.open_channel(2).on(2).send(consume("alone", "late"));
    c.fails_with(403, "ACCESS_REFUSED - queue 'alone' in vhost '/' in exclusive use", (60, 20));
    c.on(1);
    for number in 1..=3 {
        publisher.send("by priority", persistent(), &number.to_string());
        assert_eq!(c.delivery().method.consumer_tag.as_str(), "high");
    }
    publisher.send("alone", persistent(), "mine");
    assert_eq!(b.delivery().text(), "mine");

    assert_eq!(slow.expect::<basic::Cancel>().consumer_tag.as_str(), "slow");
    let again = take(&mut slow, "slow");
    assert_eq!((again.text(), again.method.redelivered), ("job", true));
}

#[test]
fn the_consumers_of_a_dead_node_keep_their_messages_for_the_disconnected_timeout() {
    let mut cluster = Cluster::start_with("consumer_disconnected_timeout = 3600000\n");
    let timeout = |ms| quorum([("x-consumer-disconnected-timeout", int(ms))]);
    let leaders = |cluster: &Cluster| cluster.node(0).ctl_ok(&["list_queues", "-s", "name", "leader"]);
    declare(&cluster, [("default", quorum([])), ("short", timeout(500)), ("policy", timeout(3_600_000))]);
    cluster.node(0).ctl_ok(&["set_policy", "p", "^policy$", r#"{"consumer-disconnected-timeout":500}"#]);
    let mut publisher = Publisher::open(&cluster, 0);
    let mut consumer = Wire::open(cluster.node(2));
    for queue in ["default", "short", "policy"] {
        publisher.send(queue, persistent(), "m");
        consumer.call(consume(queue, queue));
        consumer.delivery();
    }
    let single = || quorum([("x-single-active-consumer", true.into())]);
    declare(&cluster, [("single", single()), ("idle", single())]);
    let mut survivor = Wire::open(cluster.node(0));
    consumer.call(consume("idle", "dead and idle"));
    survivor.call(consume("idle", "successor"));
    survivor.call(consume("single", "active"));
    consumer.call(consume("single", "dead standby"));
    survivor.call(consume("single", "live standby"));
    let before = leaders(&cluster);
    cluster.kill(2);
    publisher.wire.has_ready("short", 1);
    publisher.wire.has_ready("policy", 1);
    eventually("the dead standby has ended", || {
        survivor.call(queue_declare("single").with(|m| m.passive = true)).consumer_count == 2
    });
    survivor.call(cancel("active"));
    publisher.send("single", persistent(), "m");
    assert_eq!(survivor.delivery().method.consumer_tag.as_str(), "live standby");
    publisher.send("idle", persistent(), "m");
    assert_eq!(survivor.delivery().method.consumer_tag.as_str(), "successor");
    // A leader change ends the wait.
    let is_held = publisher.wire.ready("default") == 0;
    assert!(is_held || leaders(&cluster) != before || before.contains("\tc"), "{before}");
    cluster.start_one(2);
    publisher.wire.has_ready("default", 1);
}

#[test]
fn a_transaction_for_a_transient_queue_on_another_node_can_exceed_an_inter_node_message() {
    let cluster = Cluster::start_with("vm_memory_high_watermark.absolute = 4GB\n");
    let mut owner = Wire::open(cluster.node(0));
    owner.call(queue_declare("q").with(|m| m.exclusive = true));
    let mut publisher = Wire::open(cluster.node(1));
    publisher.call(tx::Select::default());
    let body = vec![0; 1 << 20];
    (0..560).for_each(|_| _ = publisher.publish("", "q", &body));
    publisher.call(tx::Commit::default());
    assert_eq!(owner.ready("q"), 560);
}

#[test]
fn a_deleted_virtual_host_leaves_no_transient_queue_to_delete() {
    let mut cluster = Cluster::start();
    let (leader, message) = (crate::mqtt::metadata_leader(&cluster), "deleted the transient queues");
    let owner = (leader + 1) % 3;
    Wire::open(cluster.node(owner)).call(queue_declare("q").with(|m| m.auto_delete = true));
    cluster.node(leader).ctl_ok(&["delete_vhost", "/"]);
    cluster.node(leader).ctl_ok(&["add_vhost", "/"]);
    cluster.node(leader).ctl_ok(&["set_permissions", "guest", ".*", ".*", ".*"]);
    Wire::open(cluster.node(owner)).call(queue_declare("other").with(|m| m.auto_delete = true));
    cluster.kill(owner);
    eventually("the node's queues are deleted", || cluster.node(leader).log().contains(message));
    let log = cluster.node(leader).log();
    assert!(log.lines().filter(|line| line.contains(message)).all(|line| line.contains("queues=1")), "{log}");
}
