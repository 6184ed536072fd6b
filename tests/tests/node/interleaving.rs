//! Frames of different channels and links may interleave in any order, and may be split at any byte.

use amq_protocol::protocol::{BasicProperties, basic, confirm};
use warrenmq_tests::bytes::publish_bytes;
use warrenmq_tests::methods::{publish, queue_declare};
use warrenmq_tests::wire10::{Client, NO, NULL, YES, ZERO, frame, list, node_at, string};
use warrenmq_tests::{Node, Wire, With};

const QUEUES: [&str; 2] = ["first", "second"];

/// The frames of a message on channel 1 or 2, to that channel's queue.
fn frames(channel: u16, properties: &BasicProperties, body: &[u8]) -> Vec<Vec<u8>> {
    let method = publish("", QUEUES[usize::from(channel) - 1]);
    let bytes = publish_bytes(channel, 131_072, method, properties.clone(), body);
    let (mut rest, mut frames) = (&bytes[..], Vec::new());
    while let [_, _, _, a, b, c, d, ..] = *rest {
        let (frame, after) = rest.split_at(u32::from_be_bytes([a, b, c, d]) as usize + 8);
        frames.push(frame.to_vec());
        rest = after;
    }
    frames
}

/// Publishes two messages in all 20 orders of their six frames, with the first write ending after each frame in turn.
fn publish_in_every_order(durable: bool, second_body_bytes: usize) {
    let node = Node::start();
    let mut c = Wire::open(&node);
    for queue in QUEUES {
        c.call(queue_declare(queue).with(|m| m.durable = durable));
    }
    c.call(confirm::Select::default());
    c.open_channel(2).call(confirm::Select::default());
    c.open_channel(3);
    for order in (0_u8..64).filter(|order| order.count_ones() == 3) {
        for first_write in 1..=6 {
            let case = format!("order {order:06b}, {first_write} frames in the first write");
            let messages = [
                (BasicProperties::default(), case.clone().into_bytes()),
                (BasicProperties::default().with_message_id(case.as_str().into()), vec![order; second_body_bytes]),
            ];
            let mut left = [1, 2].map(|channel| {
                let (properties, body) = &messages[usize::from(channel) - 1];
                frames(channel, properties, body).into_iter()
            });
            let sent: Vec<Vec<u8>> = (0..6).filter_map(|bit| left[usize::from(order >> bit & 1)].next()).collect();
            // The answer on a third channel shows that the node has processed the first write by itself.
            let mut first = sent[..first_write].concat();
            first.extend(warrenmq_tests::bytes::method_bytes(3, basic::Qos::default()));
            c.send_bytes(&first);
            let mut answers = vec![c.event().0];
            while !answers.contains(&3) {
                answers.push(c.event().0);
            }
            c.send_bytes(&sent[first_write..].concat());
            while answers.len() < 3 {
                answers.push(c.event().0);
            }
            for (queue, (properties, body)) in QUEUES.into_iter().zip(&messages) {
                let got = c.get(queue).unwrap_or_else(|| panic!("{case}: {queue} is empty"));
                assert_eq!((got.method.routing_key.as_str(), &got.properties), (queue, properties), "{case}");
                assert!(got.body == *body, "{case}: another body in {queue}");
            }
        }
    }
}

#[test]
fn interleaved_messages_reach_transient_queues_intact() {
    publish_in_every_order(false, 7);
}

#[test]
fn interleaved_messages_reach_durable_queues_intact() {
    publish_in_every_order(true, 9_000);
}

#[test]
fn interleaved_transfers_of_two_amqp10_links_arrive_intact() {
    let node = Node::start();
    let (mut c, mut client) = (Wire::open(&node), Client::begin(&node));
    for (handle, queue) in (0..).zip(QUEUES) {
        c.call(queue_declare(queue).with(|m| m.durable = true));
        let (source, target) = (node_at(0x28, "here"), node_at(0x29, &format!("/queues/{queue}")));
        let attach: [&[u8]; 10] = [&string(queue), &[0x52, handle], NO, NULL, NULL, &source, &target, NULL, NULL, ZERO];
        client.send(&frame(0, &list(0x12, &attach)));
        client.next(0x13);
    }
    let sections = [b"\0\x53\x75\xa0\x09for alice", b"\0\x53\x75\xa0\x09for bobby"];
    let mut bytes = Vec::new();
    for (range, more) in [(0..2, YES), (2..9, YES), (9..14, NO)] {
        for (handle, section) in (0..).zip(sections) {
            let transfer = list(0x14, &[&[0x52, handle], &[0x52, handle], b"\xa0\x01t", ZERO, NO, more]);
            bytes.extend(frame(0, &[&transfer, &section[range.clone()]].concat()));
        }
    }
    client.send(&bytes);
    for (queue, body) in QUEUES.into_iter().zip(["for alice", "for bobby"]) {
        c.has_ready(queue, 1);
        assert_eq!(c.take_text(queue).as_deref(), Some(body));
    }
}
