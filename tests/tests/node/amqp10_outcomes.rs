//! What a consumer of AMQP 1.0 says of a message when it gives it back, and what it hears of itself. Byte by byte, as in `amqp10.rs`.

use amq_protocol::protocol::confirm;
use amq_protocol::types::AMQPValue;
use warrenmq_tests::methods::{exchange_declare, queue_bind, queue_declare, table, text};
use warrenmq_tests::wire10::{Client, NO, YES, contains, frame, list};
use warrenmq_tests::{Node, Wire, With, eventually};

/// `modified` with an annotation.
fn modified(failed: &[u8], elsewhere: &[u8], name: &str, value: &[u8]) -> Vec<u8> {
    let length = |bytes: usize| u8::try_from(bytes).expect("short");
    let items = [&[0xa3, length(name.len())], name.as_bytes(), value].concat();
    let map = [&[0xc1, length(items.len() + 1), 2], &items[..]].concat();
    list(0x27, &[failed, elsewhere, &map])
}

/// Settles the delivery with this number.
fn settle(c: &mut Client, number: u8, state: &[u8]) {
    let number = [0x52, number];
    c.send(&frame(0, &list(0x15, &[YES, &number, &number, YES, state])));
}

/// Declares a quorum queue with one more argument.
fn quorum(c: &mut Wire, name: &str, argument: (&str, AMQPValue)) {
    let arguments = table([("x-queue-type", text("quorum")), argument]);
    c.call(queue_declare(name).with(|m| (m.durable, m.arguments) = (true, arguments)));
}

#[test]
fn what_a_consumer_adds_comes_with_the_next_delivery_also_after_a_restart() {
    let mut node = Node::start();
    let mut old = Wire::open(&node);
    quorum(&mut old, "q", ("x-delivery-limit", 10.into()));
    old.publish("", "q", "one");
    let mut c = Client::begin(&node);
    c.attach_receiver("/queues/q");
    assert!(c.next(0x14).ends_with(b"one"));
    settle(&mut c, 0, &modified(YES, NO, "x-why", b"\xa1\x07because"));
    let again = c.next(0x14);
    assert!(contains(&again, "x-why") && contains(&again, "because"), "{}", again.escape_ascii());
    assert!(again.ends_with(b"one"));
    settle(&mut c, 1, &modified(YES, NO, "x-who", b"\xa1\x02me"));
    let again = c.next(0x14);
    assert!(["x-why", "because", "x-who", "me"].iter().all(|part| contains(&again, part)));
    // What was said is in the log in front of what is confirmed now.
    old.call(confirm::Select::default());
    old.publish("", "q", "two").all_confirmed(1..=1);
    drop((c, old));
    node.restart();

    let mut old = Wire::open(&node);
    eventually("both messages are back", || old.ready("q") == 2);
    let got = old.get("q").expect("a message");
    let headers = got.properties.headers().clone().expect("headers");
    assert_eq!((headers.inner().get("x-why"), &got.body[..]), (Some(&text("because")), &b"one"[..]));
}

#[test]
fn a_dead_letter_is_routed_by_what_its_last_consumer_said() {
    let node = Node::start();
    let mut old = Wire::open(&node);
    quorum(&mut old, "q", ("x-dead-letter-exchange", text("fruit")));
    old.call(exchange_declare("fruit", "headers"));
    for fruit in ["apple", "banana"] {
        old.call(queue_declare(fruit));
        let arguments = table([("x-fruit", text(fruit)), ("x-match", text("any-with-x"))]);
        old.call(queue_bind(fruit, "fruit", "").with(|m| m.arguments = arguments));
    }
    old.publish("", "q", "one");
    let mut c = Client::begin(&node);
    c.attach_receiver("/queues/q");
    c.next(0x14);
    settle(&mut c, 0, &modified(NO, YES, "x-fruit", b"\xa1\x06banana"));
    eventually("the letter arrives", || old.ready("banana") == 1);
    assert_eq!(old.ready("apple"), 0);
    let mut c = Client::begin(&node);
    c.attach_receiver("/queues/banana");
    let letter = c.next(0x14);
    assert!(contains(&letter, "x-fruit"));
    // The end of the header, in front of the annotations: not its first acquirer, one failed delivery.
    assert!(contains(&letter, "\x42\x52\x01\0\x53\x72"), "{}", letter.escape_ascii());
}

#[test]
fn consumers_hear_which_of_them_is_the_active_one() {
    let node = Node::start();
    let mut old = Wire::open(&node);
    quorum(&mut old, "q", ("x-single-active-consumer", true.into()));
    let (active, waits) = (b"rabbitmq:active\x41", b"rabbitmq:active\x42");
    let says = |frame: &[u8], what: &[u8]| frame.windows(what.len()).any(|window| window == what);
    let mut first = Client::begin(&node);
    first.attach_receiver("/queues/q");
    assert!(says(&first.next(0x13), active));
    let mut second = Client::begin(&node);
    second.attach_receiver("/queues/q");
    assert!(says(&second.next(0x13), waits));
    old.publish("", "q", "one");
    assert!(first.next(0x14).ends_with(b"one"));
    drop(first);
    let news = second.frame();
    assert!(news.starts_with(b"\0\x53\x13") && says(&news, active), "it hears of it before the message");
    assert!(second.next(0x14).ends_with(b"one"));
}

#[test]
fn a_delivery_that_failed_waits_for_its_retry_and_a_released_one_does_not() {
    let node = Node::start();
    let mut old = Wire::open(&node);
    let arguments = table([
        ("x-queue-type", text("quorum")),
        ("x-delayed-retry-type", text("failed")),
        ("x-delayed-retry-min", 600_000.into()),
    ]);
    old.call(queue_declare("q").with(|m| (m.durable, m.arguments) = (true, arguments)));
    old.publish("", "q", "fails").publish("", "q", "released");
    let mut c = Client::begin(&node);
    c.attach_receiver("/queues/q");
    assert!(c.next(0x14).ends_with(b"fails") && c.next(0x14).ends_with(b"released"));
    settle(&mut c, 0, &list(0x27, &[YES]));
    settle(&mut c, 1, &list(0x26, &[]));
    assert!(c.next(0x14).ends_with(b"released"));
    old.publish("", "q", "later");
    assert!(c.next(0x14).ends_with(b"later"));
}
