//! Messages that are in flight inside a node when something else happens.

use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, BasicProperties, basic, confirm};
use amq_protocol::types::{AMQPValue, FieldTable};
use warrenmq_tests::methods::{
    consume, exchange_declare, publish, queue_bind, queue_declare, queue_delete, table, text,
};
use warrenmq_tests::wire::Next;
use warrenmq_tests::{Node, Setup, Wire, With, eventually};

fn durable(queue: &str) -> amq_protocol::protocol::queue::Declare {
    queue_declare(queue).with(|m| m.durable = true)
}

#[test]
fn dead_letters_arrive_although_their_queue_is_deleted_meanwhile() {
    const MESSAGES: u32 = 1500;
    let node = Node::start();
    let mut observer = Wire::open(&node);
    observer.call(durable("dead"));
    let arguments = table([("x-dead-letter-exchange", text("")), ("x-dead-letter-routing-key", text("dead"))]);
    let kinds = [(true, true, false), (false, true, false), (false, false, true), (false, false, false)];
    for (round, flags) in (1..).zip(kinds) {
        let (mut c, name) = (Wire::open(&node), format!("work {round}"));
        let declare = queue_declare(&name).with(|m| m.arguments = arguments.clone());
        c.call(declare.with(|m| (m.durable, m.auto_delete, m.exclusive) = flags));
        (0..MESSAGES).for_each(|number| _ = c.publish("", &name, format!("{number:5000}")));
        c.call(consume(&name, "worker"));
        let last = (0..MESSAGES).map(|_| c.delivery().method.delivery_tag).last().expect("some");
        c.send(basic::Nack { delivery_tag: last, multiple: true, requeue: false });
        if flags == (false, false, false) {
            c.call(queue_delete(&name));
        }
        c.close();
        observer.has_ready("dead", round * MESSAGES);
        eventually("the queue is deleted", || node.ctl_ok(&["list_queues", "-s", "name"]) == "dead\n");
    }
}

#[test]
fn a_queue_that_expires_during_a_pause_first_dead_letters_its_expired_messages() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    c.call(durable("dead"));
    let (exchange, key) = (("x-dead-letter-exchange", text("")), ("x-dead-letter-routing-key", text("dead")));
    let arguments = table([exchange, key, ("x-message-ttl", 1500.into()), ("x-expires", 3000.into())]);
    c.call(confirm::Select::default());
    c.call(durable("delay").with(|m| m.arguments = arguments));
    (0..10).for_each(|_| _ = c.publish("", "delay", "job"));
    c.all_confirmed(1..=10);
    node.freeze(Duration::from_millis(3500));
    c.has_ready("dead", 10);
    eventually("the queue expires", || node.ctl_ok(&["list_queues", "-s", "name"]) == "dead\n");
}

#[test]
fn dead_letters_arrive_although_their_policy_is_cleared_meanwhile() {
    const MESSAGES: u32 = 20_000;
    // A slow disk keeps dead letters in flight for longer than a command takes.
    let node = Node::start_with("message_log.sync_delay = 50\n");
    let mut c = Wire::open(&node);
    c.call(durable("work"));
    c.call(durable("dead"));
    (0..MESSAGES).for_each(|_| _ = c.publish("", "work", "job"));
    c.has_ready("work", MESSAGES);
    let policy = r#"{"max-length":1,"dead-letter-exchange":"","dead-letter-routing-key":"dead"}"#;
    for _ in 0..5 {
        node.ctl_ok(&["set_policy", "short", "^work$", policy]);
        node.ctl_ok(&["clear_policy", "short"]);
    }
    eventually("every message is in one of the queues", || c.ready("work") + c.ready("dead") == MESSAGES);
}

#[test]
fn dead_letters_that_wait_for_a_full_target_are_kept_when_their_policy_is_cleared() {
    const MESSAGES: u32 = 5;
    let node = Node::start();
    let mut c = Wire::open(&node);
    c.call(durable("work").with(|m| m.arguments = table([("x-queue-type", text("quorum"))])));
    let one_message = table([("x-max-length", AMQPValue::LongInt(1)), ("x-overflow", text("reject-publish"))]);
    c.call(durable("dead").with(|m| m.arguments = one_message));
    (0..MESSAGES).for_each(|number| _ = c.publish("", "work", number.to_string()));
    c.has_ready("work", MESSAGES);
    let policy = r#"{"message-ttl":1,"dead-letter-exchange":"","dead-letter-routing-key":"dead",
        "dead-letter-strategy":"at-least-once","overflow":"reject-publish"}"#;
    node.ctl_ok(&["set_policy", "short", "^work$", policy]);
    c.has_ready("work", 0);
    node.ctl_ok(&["clear_policy", "short"]);
    for number in 0..MESSAGES {
        c.has_ready("dead", 1);
        assert_eq!(c.take_text("dead"), Some(number.to_string()));
    }
}

#[test]
fn dead_letters_whose_policy_is_cleared_follow_a_new_one_after_a_restart() {
    const MESSAGES: u32 = 5;
    let mut node = Node::start();
    let mut c = Wire::open(&node);
    c.call(durable("work").with(|m| m.arguments = table([("x-queue-type", text("quorum"))])));
    (0..MESSAGES).for_each(|number| _ = c.publish("", "work", number.to_string()));
    c.has_ready("work", MESSAGES);
    let policy = r#"{"message-ttl":1,"dead-letter-exchange":"","dead-letter-routing-key":"missing",
        "dead-letter-strategy":"at-least-once","overflow":"reject-publish"}"#;
    node.ctl_ok(&["set_policy", "short", "^work$", policy]);
    c.has_ready("work", 0);
    node.ctl_ok(&["clear_policy", "short"]);
    // The confirm shows that the log has recorded the earlier messages as dead letters.
    c.call(confirm::Select::default());
    c.publish("", "work", MESSAGES.to_string());
    let _: basic::Ack = c.expect();

    // The second restart shows that the first has not logged a removal.
    node.restart();
    Wire::open(&node).has_ready("work", 1);
    node.restart();
    let mut c = Wire::open(&node);
    c.has_ready("work", 1);
    eventually("the messages are reported", || {
        node.ctl_ok(&["problems"]).contains("Queue 'work' holds 5 dead-lettered messages")
    });
    c.call(durable("dead"));
    node.ctl_ok(&["set_policy", "new", "^work$", r#"{"dead-letter-exchange":"","dead-letter-routing-key":"dead"}"#]);
    c.has_ready("dead", MESSAGES);
}

#[test]
fn dead_letters_keep_their_removed_route_across_a_metadata_snapshot() {
    const MESSAGES: u32 = 5;
    let directory = tempfile::tempdir().expect("a temporary directory");
    let config = Some("message_log.file_size = 1MiB\nmessage_log.budget = 2MiB\n".to_owned());
    let mut node = Node::start_as(Setup { config, ..Setup::on(directory.path()) });
    let mut c = Wire::open(&node);
    c.call(durable("work").with(|m| m.arguments = table([("x-queue-type", text("quorum"))])));
    c.call(durable("bulk").with(|m| m.arguments = table([("x-max-length", AMQPValue::LongInt(1))])));
    (0..MESSAGES).for_each(|number| _ = c.publish("", "work", number.to_string()));
    c.has_ready("work", MESSAGES);
    let policy = r#"{"message-ttl":1,"dead-letter-exchange":"","dead-letter-routing-key":"dead",
        "dead-letter-strategy":"at-least-once","overflow":"reject-publish"}"#;
    node.ctl_ok(&["set_policy", "short", "^work$", policy]);
    c.has_ready("work", 0);
    node.ctl_ok(&["clear_policy", "short"]);
    c.call(confirm::Select::default());
    eventually("the metadata has a snapshot", || {
        c.publish("", "bulk", "x".repeat(500_000));
        let _: basic::Ack = c.expect();
        let mut snapshots = std::fs::read_dir(directory.path().join("snapshots")).expect("the directory exists");
        snapshots.any(|file| {
            let name = file.expect("the directory is readable").file_name().to_string_lossy().into_owned();
            name.starts_with("replicated-metadata.") && name.ends_with(".snapshot")
        })
    });

    node.restart();
    let mut c = Wire::open(&node);
    c.call(durable("dead"));
    c.has_ready("dead", MESSAGES);
}

/// A quorum queue with at-least-once dead-lettering to this exchange and the routing key `dead`.
fn at_least_once(queue: &str, exchange: &str, more: FieldTable) -> amq_protocol::protocol::queue::Declare {
    let mut arguments = more;
    for (name, value) in [
        ("x-queue-type", "quorum"),
        ("x-overflow", "reject-publish"),
        ("x-dead-letter-strategy", "at-least-once"),
        ("x-dead-letter-exchange", exchange),
        ("x-dead-letter-routing-key", "dead"),
    ] {
        arguments.insert(name.into(), text(value));
    }
    durable(queue).with(|m| m.arguments = arguments)
}

fn expiring() -> BasicProperties {
    BasicProperties::default().with_expiration("1".into())
}

fn exists(node: &Node, queue: &str) -> bool {
    node.ctl_ok(&["list_queues", "-s", "name"]).lines().any(|name| name == queue)
}

#[test]
fn a_queue_expires_only_after_its_dead_letters_have_arrived() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    let expires = |ms| table([("x-expires", AMQPValue::LongInt(ms))]);
    c.call(at_least_once("work", "", FieldTable::default()));
    c.call(confirm::Select::default());
    c.publish_with(publish("", "work"), expiring(), "kept");
    let _: basic::Ack = c.expect();
    c.has_ready("work", 0);
    node.ctl_ok(&["set_policy", "unused", "^work$", r#"{"expires":100}"#]);
    c.call(durable("timer").with(|m| m.arguments = expires(500)));
    eventually("a later expiry has happened", || !exists(&node, "timer"));
    c.call(durable("dead"));
    c.has_ready("dead", 1);
    eventually("the queue expires", || !exists(&node, "work"));
}

#[test]
fn a_full_queue_keeps_a_bounded_number_of_rejected_messages_for_a_missing_target() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    let mut declare = at_least_once("work", "", table([("x-max-length", AMQPValue::LongInt(1))]));
    declare.arguments.insert("x-overflow".into(), text("reject-publish-dlx"));
    c.call(declare);
    for _ in 0..50 {
        (0..100).for_each(|_| _ = c.publish("", "work", "job"));
        c.has_ready("work", 1);
    }
    let messages: u32 = node.ctl_ok(&["list_queues", "-s", "messages"]).trim().parse().expect("a number");
    assert!((1000..2500).contains(&messages), "{messages}");
}

#[test]
fn a_retry_loop_of_full_queues_continues() {
    const MESSAGES: u32 = 1200;
    let node = Node::start();
    let mut c = Wire::open(&node);
    let limit = |length| table([("x-max-length", AMQPValue::LongInt(length))]);
    c.call(at_least_once("work", "amq.fanout", limit(1200)));
    c.call(at_least_once("retry", "amq.direct", limit(1)));
    c.call(queue_bind("work", "amq.direct", "dead"));
    (0..MESSAGES).for_each(|_| _ = c.publish("", "work", "job"));
    c.has_ready("work", MESSAGES);
    let delivery_tag = (0..MESSAGES).map(|_| c.get("work").expect("a message").method.delivery_tag).max().unwrap();
    c.send(basic::Nack { delivery_tag, multiple: true, requeue: false });
    c.call(confirm::Select::default());
    eventually("the letters fill the queue", || {
        c.publish_with(publish("", "work"), expiring(), "new");
        matches!(c.try_next(), Some(Next::Method(AMQPClass::Basic(basic::AMQPMethod::Nack(_)))))
    });
    c.publish_with(publish("", "retry"), expiring(), "retried");
    let _: basic::Ack = c.expect();
    eventually("the message returns", || c.take_text("work").is_some_and(|text| text == "retried"));
}

#[test]
fn a_get_reaches_a_message_behind_expired_ones_that_wait_for_their_target() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    c.call(at_least_once("work", "", FieldTable::default()));
    (0..1500).for_each(|_| _ = c.publish_with(publish("", "work"), expiring(), "expired"));
    c.publish("", "work", "live");
    eventually("the live message is returned", || c.take_text("work").is_some_and(|text| text == "live"));
}

#[test]
fn at_least_once_keeps_a_message_in_a_cycle_and_drops_a_duplicate() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    c.call(at_least_once("cycle", "amq.direct", FieldTable::default()));
    c.call(queue_bind("cycle", "amq.direct", "dead"));
    c.publish_with(publish("", "cycle"), expiring(), "kept");
    let cache = table([("x-cache-size", AMQPValue::LongInt(100))]);
    c.call(exchange_declare("unique", "x-message-deduplication").with(|m| m.arguments = cache));
    c.call(at_least_once("work", "unique", FieldTable::default()));
    c.call(durable("dead"));
    c.call(queue_bind("dead", "unique", ""));
    let repeated = expiring().with_headers(table([("x-deduplication-header", text("same"))]));
    (0..3).for_each(|_| _ = c.publish_with(publish("", "work"), repeated.clone(), "repeated"));
    c.has_ready("dead", 1);
    eventually("the duplicates are dropped", || node.ctl_ok(&["list_queues", "name", "messages"]).contains("work\t0"));
    c.call(queue_bind("dead", "amq.direct", "dead"));
    c.has_ready("dead", 2);
}

#[test]
fn a_dead_letter_that_one_target_rejects_reaches_the_others_once() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    let limit = table([("x-max-length", AMQPValue::LongInt(1)), ("x-overflow", text("reject-publish"))]);
    c.call(durable("full").with(|m| m.arguments = limit));
    c.call(durable("audit"));
    for queue in ["full", "audit"] {
        c.call(queue_bind(queue, "amq.fanout", ""));
    }
    let arguments = table([
        ("x-queue-type", text("quorum")),
        ("x-dead-letter-exchange", text("amq.fanout")),
        ("x-dead-letter-strategy", text("at-least-once")),
        ("x-overflow", text("reject-publish")),
        ("x-message-ttl", AMQPValue::LongInt(0)),
    ]);
    c.call(durable("work").with(|m| m.arguments = arguments));
    c.publish("", "full", "occupant").has_ready("full", 1);
    c.publish("", "work", "letter").has_ready("audit", 1);
    assert_eq!(c.take_text("full").as_deref(), Some("occupant"));
    c.has_ready("full", 1);
    assert_eq!(c.ready("audit"), 1);
}

#[test]
fn a_deduplicated_retry_is_confirmed_after_the_first_attempt_is_stored() {
    let node = Node::start_with("message_log.sync_delay = 200\n");
    let (mut first, mut retry) = (Wire::open(&node), Wire::open(&node));
    let arguments = table([("x-cache-size", AMQPValue::LongInt(10))]);
    first.call(exchange_declare("once", "x-message-deduplication").with(|m| m.arguments = arguments));
    first.call(durable("orders"));
    first.call(queue_bind("orders", "once", ""));
    retry.call(confirm::Select::default());
    let properties = BasicProperties::default().with_headers(table([("x-deduplication-header", text("order-1"))]));
    first.publish_with(publish("once", ""), properties.clone(), "order").call(basic::Qos::default());
    retry.publish_with(publish("once", ""), properties, "order").expect::<basic::Ack>();
    assert_eq!(retry.ready("orders"), 1);
}
