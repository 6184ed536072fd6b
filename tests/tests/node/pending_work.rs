//! Messages that are in flight inside a node when something else happens.

use amq_protocol::protocol::{BasicProperties, basic, confirm};
use amq_protocol::types::AMQPValue;
use warrenmq_tests::methods::{exchange_declare, publish, queue_bind, queue_declare, table, text};
use warrenmq_tests::{Node, Wire, With, eventually};

fn durable(queue: &str) -> amq_protocol::protocol::queue::Declare {
    queue_declare(queue).with(|m| m.durable = true)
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
fn dead_letters_whose_policy_is_cleared_are_ready_again_after_a_restart() {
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
    Wire::open(&node).has_ready("work", MESSAGES + 1);
    node.restart();
    let mut c = Wire::open(&node);
    (0..=MESSAGES).for_each(|number| assert_eq!(c.take_text("work"), Some(number.to_string())));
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
