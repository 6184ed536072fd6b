//! Transactions: publishes and acknowledgements held until commit.

use amq_protocol::protocol::{BasicProperties, basic, channel, tx};
use amq_protocol::types::AMQPValue;
use warrenmq_tests::methods::{ack, consume, publish, queue_bind, queue_declare, queue_delete, table, text};
use warrenmq_tests::stomp::{self, Stomp};
use warrenmq_tests::{Node, Wire, With, eventually};

/// A connection in tx mode with a queue `q`, and another connection that looks on.
fn in_transaction(node: &Node) -> (Wire, Wire) {
    let mut c = Wire::open(node);
    c.call(queue_declare("q"));
    c.call(tx::Select {});
    (c, Wire::open(node))
}

#[test]
fn publishes_are_seen_after_commit_only() {
    let node = Node::start();
    let (mut c, mut other) = in_transaction(&node);
    c.publish("", "q", "1").publish("", "q", "2");
    c.call(basic::Qos::default());
    assert_eq!(other.ready("q"), 0);
    c.call(tx::Commit {});
    assert_eq!(other.take_text("q").as_deref(), Some("1"));
    assert_eq!(other.take_text("q").as_deref(), Some("2"));
}

#[test]
fn rollback_drops_the_publishes() {
    let node = Node::start();
    let (mut c, mut other) = in_transaction(&node);
    c.publish("", "q", "dropped");
    c.call(tx::Rollback {});
    c.publish("", "q", "kept");
    c.call(tx::Commit {});
    assert_eq!(other.take_text("q").as_deref(), Some("kept"));
    assert!(other.get("q").is_none());
}

#[test]
fn acks_take_effect_at_commit() {
    let node = Node::start();
    let (mut c, mut other) = in_transaction(&node);
    other.publish("", "q", "1");
    other.has_ready("q", 1);
    let message = c.get("q").expect("the message");
    c.send(ack(message.method.delivery_tag));
    c.call(tx::Commit {});
    c.close();
    assert_eq!(other.ready("q"), 0);
}

/// Brokers were seen to let acknowledgements count that were rolled back.
#[test]
fn rollback_forgets_the_acks_but_requeues_nothing() {
    let node = Node::start();
    let (mut c, mut other) = in_transaction(&node);
    other.publish("", "q", "1");
    other.has_ready("q", 1);
    let tag = c.get("q").expect("the message").method.delivery_tag;
    c.send(ack(tag));
    c.call(tx::Rollback {});
    assert_eq!(other.ready("q"), 0, "still held by the channel");
    c.send(ack(tag));
    c.call(tx::Commit {});
    c.close();
    assert_eq!(other.ready("q"), 0, "acknowledged in the end");
}

#[test]
fn closing_the_channel_rolls_back() {
    let node = Node::start();
    let (mut c, mut other) = in_transaction(&node);
    other.publish("", "q", "stays");
    other.has_ready("q", 1);
    let tag = c.get("q").expect("the message").method.delivery_tag;
    c.send(ack(tag)).publish("", "q", "dropped");
    c.close_channel();
    let message = other.get("q").expect("the message is back");
    assert_eq!((message.text(), message.method.redelivered), ("stays", true));
    assert!(other.get("q").is_none());
}

#[test]
fn returns_come_before_commit_ok() {
    let node = Node::start();
    let (mut c, _) = in_transaction(&node);
    c.publish_with(publish("", "nowhere").with(|m| m.mandatory = true), Default::default(), "back");
    c.call(basic::Qos::default());
    c.send(tx::Commit {});
    assert_eq!(c.message::<basic::Return>().text(), "back");
    let _: tx::CommitOk = c.expect();
}

#[test]
fn deliveries_are_not_held() {
    let node = Node::start();
    let (mut c, mut other) = in_transaction(&node);
    c.call(consume("q", "tag"));
    other.publish("", "q", "now");
    assert_eq!(c.delivery().text(), "now");
}

#[test]
fn bad_ack_and_missing_exchange_fail_at_once() {
    let node = Node::start();
    let (mut c, mut other) = in_transaction(&node);
    c.publish("", "q", "1");
    c.send(ack(99));
    c.fails_with(406, "PRECONDITION_FAILED - unknown delivery tag 99", (60, 80));
    c.call(tx::Select {});
    c.publish("", "q", "2").publish("missing", "", "3");
    c.fails_with(404, "NOT_FOUND - no exchange 'missing' in vhost '/'", (60, 40));
    assert_eq!(other.ready("q"), 0);
}

#[test]
fn select_may_be_repeated() {
    let node = Node::start();
    let (mut c, mut other) = in_transaction(&node);
    c.publish("", "q", "1");
    c.call(tx::Select {});
    c.call(tx::Commit {});
    other.has_ready("q", 1);
}

#[test]
fn commit_and_rollback_need_select() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    c.send(tx::Commit {});
    c.fails_with(406, "PRECONDITION_FAILED - channel is not transactional", (90, 20));
    c.send(tx::Rollback {});
    c.fails_with(406, "PRECONDITION_FAILED - channel is not transactional", (90, 30));
}

/// The queue was looked up when the message was published, and messages for one that was declared again meanwhile went nowhere.
#[test]
fn queues_are_looked_up_at_commit() {
    let node = Node::start();
    let (mut c, mut other) = in_transaction(&node);
    c.publish("", "q", "for whoever has the name");
    let mandatory = || publish("", "gone").with(|m| m.mandatory = true);
    c.publish_with(mandatory(), Default::default(), "nobody is there");
    other.call(queue_delete("q"));
    other.call(queue_declare("q"));
    c.call(queue_declare("gone"));
    c.publish_with(mandatory(), Default::default(), "nobody is there any more");
    other.call(queue_delete("gone"));
    c.send(tx::Commit {});
    for body in ["nobody is there", "nobody is there any more"] {
        let returned = c.message::<basic::Return>();
        assert_eq!((returned.method.reply_code, returned.text()), (312, body));
    }
    let _: tx::CommitOk = c.expect();
    assert_eq!(other.take_text("q").as_deref(), Some("for whoever has the name"));
}

#[test]
fn a_commit_fails_and_acknowledges_nothing_if_a_queue_rejects_a_message() {
    let node = Node::start();
    for (name, durable) in [("transient", false), ("durable", true)] {
        let (mut c, mut other) = in_transaction(&node);
        let arguments = table([("x-max-length", AMQPValue::LongInt(1)), ("x-overflow", text("reject-publish"))]);
        c.call(queue_declare(name).with(|m| (m.durable, m.arguments) = (durable, arguments)));
        other.publish("", "q", "input").has_ready("q", 1);
        let input = c.get("q").expect("the input");
        c.send(ack(input.method.delivery_tag)).publish("", name, "fits").publish("", name, "rejected");
        c.send(tx::Commit {}).fails_with(406, "PRECONDITION_FAILED - partial tx completion", (90, 20));
        assert_eq!(other.ready(name), 1);
        assert_eq!(other.take_text("q").as_deref(), Some("input"));
        other.close();
    }
}

#[test]
fn a_direct_reply_is_sent_at_the_commit_only() {
    const REPLY_TO: &str = "amq.rabbitmq.reply-to";
    let node = Node::start();
    let (mut server, mut client) = in_transaction(&node);
    client.call(consume(REPLY_TO, "replies").with(|m| m.no_ack = true));
    client.publish_with(publish("", "q"), BasicProperties::default().with_reply_to(REPLY_TO.into()), "request");
    client.has_ready("q", 1);
    let address = server.get("q").expect("the request").properties.reply_to().clone().expect("an address");
    server.publish("", address.as_str(), "rolled back").call(tx::Rollback {});
    server.publish_with(
        publish("", address.as_str()).with(|m| m.mandatory = true),
        BasicProperties::default(),
        "committed",
    );
    server.call(tx::Commit {});
    assert_eq!(client.delivery().text(), "committed");
}

#[test]
fn a_transaction_is_refused_before_it_raises_the_memory_alarm() {
    let node = Node::start_with("vm_memory_high_watermark.absolute = 600MB\n");
    let (mut c, _) = in_transaction(&node);
    (0..46).for_each(|number| _ = c.publish("", "q", vec![number; 10_000_000]));
    assert!(c.expect::<channel::Close>().reply_text.as_str().contains("transactions exceed 450000000 bytes"));
}

#[test]
fn transactions_that_keep_the_memory_alarm_set_are_aborted() {
    let node = stomp::start("stomp.max_frame_size = 16777216\n");
    let idle_bytes = node.resident_bytes();
    let ((mut large, _), (mut small, _)) = (in_transaction(&node), in_transaction(&node));
    let mut client = Stomp::open(&node);
    client.call("BEGIN", "transaction:t");
    for _ in 0..12 {
        client.send("SEND", "transaction:t\ndestination:/amq/queue/q", vec![b'x'; 10_000_000]);
        large.publish("", "q", vec![1; 10_000_000]);
    }
    client.call("BEGIN", "transaction:u");
    large.call(queue_declare("q"));
    small.publish("", "q", "small").call(queue_declare("q"));
    node.ctl_ok(&["set_vm_memory_high_watermark", "absolute", &(idle_bytes + 160_000_000).to_string()]);
    assert!(large.expect::<channel::Close>().reply_text.as_str().contains("keep the memory alarm set"));
    client.error("Transaction limit exceeded");
    eventually("the alarm has cleared", || node.ctl(&["check_local_alarms"]).status.success());
    small.publish("", "q", "also small").call(tx::Commit {});
    small.has_ready("q", 2);
}

#[test]
fn a_blocked_stomp_commit_does_not_keep_the_memory_alarm_set() {
    let node = stomp::start("");
    let (mut owner, mut client) = (Wire::open(&node), Stomp::open(&node));
    for queue in (0..300).map(|number| format!("q{number}")) {
        owner.call(queue_declare(&queue).with(|m| m.durable = true));
        owner.call(queue_bind(&queue, "amq.fanout", ""));
    }
    let idle_bytes = node.resident_bytes();
    client.call("BEGIN", "transaction:t");
    for _ in 0..1200 {
        client.send("SEND", "transaction:t\ndestination:/exchange/amq.fanout", vec![b'x'; 100_000]);
    }
    client.call("BEGIN", "transaction:u");
    node.set_watermark(idle_bytes + 70_000_000);
    client.send("COMMIT", "transaction:t", "").error("Transaction limit exceeded");
    eventually("the alarm has cleared", || node.ctl(&["check_local_alarms"]).status.success());
}

#[test]
fn the_transactions_of_all_clients_and_protocols_share_one_limit() {
    let node = stomp::start("vm_memory_high_watermark.absolute = 600MB\nstomp.max_frame_size = 16777216\n");
    let ((mut holder, _), (mut other, _)) = (in_transaction(&node), in_transaction(&node));
    (0..44).for_each(|number| _ = holder.publish("", "q", vec![number; 10_000_000]));
    holder.call(queue_declare("q"));
    other.publish("", "q", "small").publish("", "q", "messages").call(tx::Commit {});

    let mut client = Stomp::open(&node);
    client.call("BEGIN", "transaction:t");
    (0..2).for_each(|_| _ = client.send("SEND", "transaction:t\ndestination:/amq/queue/q", vec![b'x'; 6_000_000]));
    client.error("Transaction limit exceeded");

    holder.call(tx::Rollback {});
    (0..3).for_each(|number| _ = other.publish("", "q", vec![number; 10_000_000]));
    other.call(tx::Commit {});
    other.has_ready("q", 5);
}

#[test]
fn small_messages_count_with_their_overhead_towards_the_limit() {
    let node = Node::start_with("vm_memory_high_watermark.absolute = 600MB\n");
    let ((mut holder, _), (mut client, _)) = (in_transaction(&node), in_transaction(&node));
    (0..44).for_each(|number| _ = holder.publish("", "q", vec![number; 10_000_000]));
    holder.call(queue_declare("q"));
    (0..20_000).for_each(|_| _ = client.publish("", "q", "small"));
    assert!(client.expect::<channel::Close>().reply_text.as_str().contains("transactions exceed"));
}

#[test]
fn the_trace_copies_of_a_transaction_can_exceed_a_log_entry() {
    let node = Node::start_with("vm_memory_high_watermark.absolute = 4GB\n");
    node.ctl_ok(&["trace_on"]);
    let mut client = Wire::open(&node);
    client.call(queue_declare("trace").with(|m| m.durable = true));
    client.call(queue_bind("trace", "amq.rabbitmq.trace", "#"));
    client.call(tx::Select::default());
    (0..38_000).for_each(|_| _ = client.publish("", "absent", [0; 15_000]));
    client.call(tx::Commit::default());
    assert_eq!(client.ready("trace"), 38_000);
}
