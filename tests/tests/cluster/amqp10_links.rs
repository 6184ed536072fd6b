//! AMQP 1.0 links and other limited consumers whose queue is on another node: failover, credit and cancellation.

use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{ack, cancel, consume, qos, queue_declare, table, text};
use warrenmq_tests::wire10::{Client, NO, NULL, YES, ZERO, contains, frame, list, node_at, string};
use warrenmq_tests::{Wire, With};

const TRANSFER: u8 = 0x14;
const DISPOSITION: u8 = 0x15;

/// A message whose body is this text, as data.
fn message(text: &str) -> Vec<u8> {
    [&[0, 0x53, 0x75, 0xa0, text.len() as u8][..], text.as_bytes()].concat()
}

/// The node accepts the message with this number.
fn accepted(number: u8) -> Vec<u8> {
    let number: &[u8] = if number == 0 { ZERO } else { &[0x52, number] };
    list(DISPOSITION, &[YES, number, NULL, YES, b"\0\x53\x24\x45"])
}

/// The header of a message that nobody had before: not durable, no priority or time, the first acquirer, and a count of 0.
const FIRST: [&[u8]; 5] = [NO, NULL, NULL, YES, ZERO];

#[test]
fn links_outlive_the_leader_of_their_queue() {
    let mut cluster = Cluster::start();
    // A queue is led by the node whose client declares it.
    Wire::open(cluster.node(0)).call(queue_declare("q").with(|m| m.durable = true));
    let mut sender = Client::begin(cluster.node(1));
    sender.attach_sender("/queues/q");
    sender.frame();
    assert_eq!(sender.transfer_as(0, &message("one")), accepted(0));
    let mut receiver = Client::begin(cluster.node(2));
    receiver.attach_receiver("/queues/q");
    let one = receiver.next(TRANSFER);
    assert!(contains(&one, "one"));
    cluster.kill(0);

    assert_eq!(sender.transfer_as(1, &message("two")), accepted(1));
    let two = receiver.next(TRANSFER);
    assert!(contains(&two, "two"), "the first is still with its receiver");
    // It settles the second and goes, so the first comes again, and says so.
    receiver.send(&frame(0, &list(DISPOSITION, &[YES, b"\x52\x01", NULL, YES, b"\0\x53\x24\x45"])));
    receiver.send(&frame(0, b"\0\x53\x18\x45"));
    receiver.next(0x18);
    let mut other = Client::begin(cluster.node(1));
    other.attach_receiver("/queues/q");
    let again = other.next(TRANSFER);
    assert!(contains(&again, "one"));
    let is_first = |transfer: &[u8]| {
        let header = list(0x70, &FIRST);
        transfer.windows(header.len()).any(|window| window == header)
    };
    assert!(is_first(&one) && !is_first(&again), "{one:x?} {again:x?}");
}

#[test]
fn what_a_consumer_added_to_a_message_outlives_the_leader_of_its_queue() {
    let mut cluster = Cluster::start();
    let mut old = Wire::open(cluster.node(0));
    let arguments = table([("x-queue-type", text("quorum"))]);
    old.call(queue_declare("q").with(|m| (m.durable, m.arguments) = (true, arguments)));
    old.publish("", "q", "one");
    let mut receiver = Client::begin(cluster.node(1));
    receiver.attach_receiver("/queues/q");
    receiver.next(TRANSFER);
    let modified = list(0x27, &[YES, NO, b"\xc1\x0d\x02\xa3\x05x-why\xa1\x03bad"]);
    receiver.send(&frame(0, &list(DISPOSITION, &[YES, ZERO, NULL, YES, &modified])));
    assert!(contains(&receiver.next(TRANSFER), "x-why"));
    drop((old, receiver));
    cluster.kill(0);
    let mut other = Client::begin(cluster.node(2));
    other.attach_receiver("/queues/q");
    let again = other.next(TRANSFER);
    assert!(contains(&again, "x-why") && contains(&again, "bad"), "{}", again.escape_ascii());
}

#[test]
fn a_link_on_another_node_takes_no_more_than_its_credit() {
    const UNSETTLED: &[u8] = b"\x50\x00";
    const SETTLED: &[u8] = b"\x50\x01";
    let cluster = Cluster::start();
    let mut c = Wire::open(cluster.node(0));
    for (queue, durable, mode) in [("one", true, SETTLED), ("two", true, UNSETTLED), ("three", false, SETTLED)] {
        c.call(queue_declare(queue).with(|m| m.durable = durable));
        (0..100).for_each(|_| _ = c.publish("", queue, "job"));
        c.has_ready(queue, 100);
        let mut receiver = Client::begin(cluster.node(1));
        let (source, target) = (node_at(0x28, &format!("/queues/{queue}")), node_at(0x29, "here"));
        receiver.send(&frame(0, &list(0x12, &[&string("in"), b"\x52\x01", YES, mode, NULL, &source, &target])));
        receiver.next(0x12);
        receiver.give_credit();
        (0..10).for_each(|_| _ = receiver.next(TRANSFER));
        assert_eq!(c.ready(queue), 90, "{queue}");
    }
}

/// The race needs deliveries in flight between two nodes, so each test repeats it.
const CANCEL_ROUNDS: usize = 20;

#[test]
fn deliveries_in_flight_return_when_a_link_on_another_node_detaches() {
    const DETACH: u8 = 0x16;
    let cluster = Cluster::start();
    let mut c = Wire::open(cluster.node(0));
    for (queue, durable) in [("durable", true), ("transient", false)] {
        c.call(queue_declare(queue).with(|m| m.durable = durable));
        (0..4).for_each(|_| _ = c.publish("", queue, "job"));
        c.has_ready(queue, 4);
        for round in 0..CANCEL_ROUNDS {
            let mut receiver = Client::begin(cluster.node(1 + round % 2));
            receiver.attach_receiver(&format!("/queues/{queue}"));
            (0..4).for_each(|_| _ = receiver.next(TRANSFER));
            // The link has credit left, so the queue sends the released messages to it again.
            receiver.send(&frame(0, &list(DETACH, &[b"\x52\x01", YES])));
            receiver.next(DETACH);
            c.has_ready(queue, 4);
        }
    }
}

#[test]
fn deliveries_beyond_a_channel_limit_return_when_a_consumer_on_another_node_is_cancelled() {
    let cluster = Cluster::start();
    let mut c = Wire::open(cluster.node(0));
    c.call(queue_declare("jobs").with(|m| m.durable = false));
    c.publish("", "jobs", "first").has_ready("jobs", 1);
    let mut consumer = Wire::open(cluster.node(1));
    consumer.call(qos(1).with(|m| m.global = true));
    // The first message uses up the channel's limit.
    consumer.call(consume("jobs", "tag"));
    consumer.delivery();
    consumer.call(cancel("tag"));
    for round in 1..=CANCEL_ROUNDS as u32 {
        consumer.call(consume("jobs", "tag"));
        consumer.publish("", "jobs", "late").call(cancel("tag"));
        c.has_ready("jobs", round);
    }
}

#[test]
fn a_consumer_on_another_node_takes_no_more_than_its_channel_limit_from_the_queue() {
    const JOBS: u32 = 50;
    let cluster = Cluster::start();
    let mut c = Wire::open(cluster.node(0));
    for (queue, durable) in [("durable", true), ("transient", false)] {
        c.call(queue_declare(queue).with(|m| m.durable = durable));
        (0..JOBS).for_each(|_| _ = c.publish("", queue, "job"));
        c.has_ready(queue, JOBS);
        let mut worker = Wire::open(cluster.node(1));
        worker.call(qos(2).with(|m| m.global = true));
        worker.call(consume(queue, "tag"));
        (0..2).for_each(|_| _ = worker.delivery());
        assert_eq!(c.ready(queue), JOBS - 2);
        // Celery raises the limit for each scheduled task that it holds.
        worker.call(qos(3).with(|m| m.global = true));
        worker.delivery();
        assert_eq!(c.ready(queue), JOBS - 3);
        (1..=10).for_each(|tag| _ = worker.send(ack(tag)).delivery());
        assert_eq!(c.ready(queue), JOBS - 13);
        worker.call(qos(0).with(|m| m.global = true));
        (13..JOBS).for_each(|_| _ = worker.delivery());
    }
}
