//! What JMS clients rely on in AMQP 1.0: delivery counts, and the refusal of links whose semantics a node does not provide.

use amq_protocol::protocol::confirm;
use warrenmq_tests::methods::{queue_declare, table, text};
use warrenmq_tests::wire10::{Client, NO, NULL, YES, ZERO, contains, frame, list, node_at, string};
use warrenmq_tests::{Node, Wire, With, eventually};

const RECEIVER: &[u8] = b"\x52\x01";

fn declare(c: &mut Wire, name: &str, kind: &str) {
    c.call(queue_declare(name).with(|m| (m.durable, m.arguments) = (true, table([("x-queue-type", text(kind))]))));
}

fn symbol(name: &str) -> Vec<u8> {
    [&[0xa3, u8::try_from(name.len()).expect("short")][..], name.as_bytes()].concat()
}

/// The last field of the header, which precedes the message annotations.
fn delivery_count(transfer: &[u8]) -> u8 {
    let end = transfer.windows(3).position(|window| window == b"\0\x53\x72").expect("annotations");
    match transfer[..end] {
        [.., 0x52, count] => count,
        [.., 0x43] => 0,
        _ => panic!("no delivery count in {}", transfer.escape_ascii()),
    }
}

fn detach(c: &mut Client) {
    c.send(&frame(0, &list(0x16, &[RECEIVER, YES])));
    c.next(0x16);
}

/// Receives the first message of a queue on a new connection. Returns its delivery count.
fn receive(node: &Node, queue: &str) -> (Client, u8) {
    let mut c = Client::begin(node);
    c.attach_receiver(&format!("/queues/{queue}"));
    let count = delivery_count(&c.next(0x14));
    (c, count)
}

#[test]
fn detaching_a_link_does_not_count_against_the_delivery_limit() {
    let node = Node::start();
    let mut old = Wire::open(&node);
    let arguments = table([("x-queue-type", text("quorum")), ("x-delivery-limit", 1.into())]);
    old.call(queue_declare("q").with(|m| (m.durable, m.arguments) = (true, arguments)));
    old.publish("", "q", "one").publish("", "q", "two");
    for _ in 0..5 {
        let (mut c, count) = receive(&node, "q");
        assert_eq!(count, 0);
        detach(&mut c);
        // The deliveries of this link are still in flight when its detach arrives.
        let mut c = Client::begin(&node);
        c.attach_receiver("/queues/q");
        detach(&mut c);
    }
    eventually("both messages are ready", || old.ready("q") == 2);
}

#[test]
fn a_classic_queue_counts_every_delivery_that_was_not_settled() {
    let node = Node::start();
    let mut old = Wire::open(&node);
    declare(&mut old, "q", "classic");
    old.publish("", "q", "one");
    let (mut c, count) = receive(&node, "q");
    assert_eq!(count, 0);
    c.send(&frame(0, &list(0x15, &[YES, ZERO, ZERO, YES, &list(0x26, &[])])));
    assert_eq!(delivery_count(&c.next(0x14)), 0, "after the outcome released");
    detach(&mut c);
    let (mut c, count) = receive(&node, "q");
    assert_eq!(count, 1, "after a detach");
    c.send(&frame(0, &list(0x17, &[])));
    c.next(0x17);
    let (c, count) = receive(&node, "q");
    assert_eq!(count, 2, "after the end of a session");
    drop(c);
    assert_eq!(receive(&node, "q").1, 3, "after the loss of a connection");
}

#[test]
fn a_message_that_was_delivered_before_a_crash_has_a_delivery_count() {
    let mut node = Node::start();
    let mut old = Wire::open(&node);
    old.call(confirm::Select::default());
    for (number, kind) in (1..).zip(["classic", "quorum"]) {
        declare(&mut old, kind, kind);
        old.publish("", kind, "one").all_confirmed(number..=number);
    }
    let holders = [receive(&node, "classic"), receive(&node, "quorum")];
    node.kill();
    drop(holders);
    node.restart();
    assert_eq!([receive(&node, "classic").1, receive(&node, "quorum").1], [1, 1]);
}

/// A source with a distribution mode, a filter and a capability, each of which may be [`NULL`].
fn source(address: &str, [mode, filter, capability]: [&[u8]; 3]) -> Vec<u8> {
    list(0x28, &[&string(address), NULL, NULL, NULL, NULL, NULL, mode, filter, NULL, NULL, capability])
}

fn filter(descriptor: &[u8], expression: &str) -> Vec<u8> {
    let items = [&symbol("sql-filter")[..], &[0], descriptor, &string(expression)].concat();
    [&[0xc1, u8::try_from(items.len() + 1).expect("short"), 2], &items[..]].concat()
}

/// Attaches a link and detaches it. Returns the `detach` of the node, which has an error if the link was refused.
fn try_link(node: &Node, role: &[u8], source: &[u8], target: &[u8]) -> Vec<u8> {
    let mut c = Client::begin(node);
    c.send(&frame(0, &list(0x12, &[&string("l"), RECEIVER, role, NULL, NULL, source, target, NULL, NULL, ZERO])));
    c.next(0x12);
    c.send(&frame(0, &list(0x16, &[RECEIVER, YES])));
    c.next(0x16)
}

#[test]
fn browsers_selectors_and_topics_are_refused_where_messages_would_be_lost() {
    let node = Node::start();
    let mut old = Wire::open(&node);
    declare(&mut old, "q", "classic");
    declare(&mut old, "s", "stream");
    let (copy, topic, here) = (symbol("copy"), symbol("topic"), node_at(0x29, "here"));
    let selector = filter(b"\x80\0\0\x46\x8c\0\0\0\x04", "a = 1");
    let named_selector = |expression| filter(&symbol("apache.org:selector-filter:string"), expression);
    let sql = filter(&symbol("amqp:sql-filter"), "a = 1");
    let cases: [(_, [&[u8]; 3], _); 13] = [
        ("/queues/q", [&copy, NULL, NULL], Some("Browsing")),
        ("q", [&copy, NULL, NULL], Some("Browsing")),
        ("/amq/queue/q", [&copy, NULL, NULL], Some("Browsing")),
        ("/queues/s", [&copy, NULL, NULL], None),
        ("/queues/q", [NULL, &selector, NULL], Some("selectors")),
        ("/queues/s", [NULL, &selector, NULL], Some("selectors")),
        ("/topic/news", [NULL, &named_selector("a = 1"), NULL], Some("selectors")),
        ("/queues/q", [NULL, &named_selector(""), NULL], None),
        ("/queues/q", [NULL, &sql, NULL], Some("streams only")),
        ("/queues/s", [NULL, &sql, NULL], None),
        ("news", [NULL, NULL, &topic], Some("JMS topics")),
        ("/queues/q", [NULL, NULL, &topic], Some("JMS topics")),
        ("/topic/news", [NULL, NULL, &topic], None),
    ];
    for (address, fields, refusal) in cases {
        let detach = try_link(&node, YES, &source(address, fields), &here);
        let shown = detach.escape_ascii();
        assert_eq!(contains(&detach, "amqp:not-implemented"), refusal.is_some(), "{address}: {shown}");
        assert!(refusal.is_none_or(|text| contains(&detach, text)), "{address}: {shown}");
    }
    for (address, is_refused) in [("news", true), ("/exchanges/amq.topic/news", false)] {
        let target = list(0x29, &[&string(address), NULL, NULL, NULL, NULL, NULL, &topic]);
        let detach = try_link(&node, NO, &node_at(0x28, "here"), &target);
        assert_eq!(contains(&detach, "JMS topics"), is_refused, "{address}");
    }
}
