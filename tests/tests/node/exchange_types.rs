//! Exchange types beyond the specification's four.

use std::collections::BTreeSet;

use amq_protocol::protocol::BasicProperties;
use amq_protocol::types::AMQPValue;
use warrenmq_tests::methods::{
    exchange_bind, exchange_declare, publish, queue_bind, queue_declare, queue_purge, table, text,
};
use warrenmq_tests::{Node, Wire, With};

const QUEUES: [&str; 3] = ["q0", "q1", "q2"];

/// An open connection to a node with a durable exchange, to which three durable queues are bound with this key.
fn bound(node: &Node, kind: &str, key: &str, arguments: amq_protocol::types::FieldTable) -> Wire {
    let mut c = Wire::open(node);
    c.call(exchange_declare("x", kind).with(|m| (m.durable, m.arguments) = (true, arguments)));
    for queue in QUEUES {
        c.call(queue_declare(queue).with(|m| m.durable = true));
        c.call(queue_bind(queue, "x", key));
    }
    c
}

fn counts(c: &mut Wire) -> Vec<u32> {
    QUEUES.map(|queue| c.ready(queue)).to_vec()
}

#[test]
fn spreading_exchanges_send_each_message_to_one_queue() {
    for (kind, key) in [("x-random", ""), ("x-local-random", ""), ("x-modulus-hash", ""), ("x-consistent-hash", "1")] {
        let node = Node::start();
        let mut c = bound(&node, kind, key, Default::default());
        for n in 0..200 {
            c.publish("x", &format!("key-{n}"), "");
        }
        let counts = counts(&mut c);
        assert_eq!(counts.iter().sum::<u32>(), 200, "{kind}: {counts:?}");
        assert!(counts.iter().all(|&count| count > 20), "{kind}: {counts:?}");
    }
}

#[test]
fn the_same_message_id_has_the_same_queue_also_after_a_restart() {
    let mut node = Node::start();
    let mut c = bound(&node, "x-consistent-hash", "1", table([("hash-property", text("message_id"))]));
    let homes = |c: &mut Wire| {
        let mut home = |id: usize| {
            for key in ["a", "b"] {
                let properties = BasicProperties::default().with_message_id(format!("id-{id}").into());
                c.publish_with(publish("x", key), properties, "");
            }
            let counts = counts(c);
            for queue in QUEUES {
                c.call(queue_purge(queue));
            }
            counts.iter().position(|&count| count == 2).expect("both went to one queue")
        };
        (0..12).map(&mut home).collect::<Vec<_>>()
    };
    let before = homes(&mut c);
    assert_eq!(before.iter().collect::<BTreeSet<_>>().len(), QUEUES.len());
    drop(c);
    node.restart();
    assert_eq!(homes(&mut Wire::open(&node)), before);
}

#[test]
fn pipelined_bindings_do_not_hold_a_copy_of_the_recent_history_each() {
    let node = Node::start();
    let mut client = Wire::open(&node);
    let length = table([("x-recent-history-length", AMQPValue::LongInt(800))]);
    client.call(exchange_declare("x", "x-recent-history").with(|m| (m.durable, m.arguments) = (true, length)));
    (0..800).for_each(|_| _ = client.publish("x", "", [0; 10_000]));
    client.call(queue_declare("q").with(|m| m.durable = true));
    (2..66).for_each(|channel| _ = client.open_channel(channel));
    let before = node.peak_resident_bytes();
    (2..66).for_each(|channel| _ = client.send_on(channel, queue_bind("q", "x", &channel.to_string())));
    (2..66).for_each(|_| _ = client.event());
    client.has_ready("q", 64 * 800);
    // The copies have 512 MB together.
    assert!(node.peak_resident_bytes() - before < 256 << 20, "{}", node.peak_resident_bytes() - before);
}

#[test]
fn what_is_bound_later_gets_the_recent_history() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    let length = table([("x-recent-history-length", AMQPValue::LongInt(2))]);
    c.call(exchange_declare("x", "x-recent-history").with(|m| (m.durable, m.arguments) = (true, length)));
    for body in ["1", "2", "3"] {
        c.publish("x", "k", body);
    }
    let hidden = BasicProperties::default().with_headers(table([("x-recent-history-no-store", true.into())]));
    c.publish_with(publish("x", "k"), hidden, "4");
    c.call(queue_declare("transient"));
    c.call(queue_declare("durable").with(|m| m.durable = true));
    for queue in ["transient", "durable"] {
        c.call(queue_bind(queue, "x", ""));
        c.call(queue_bind(queue, "x", ""));
        let got: Vec<String> = std::iter::from_fn(|| c.take_text(queue)).collect();
        assert_eq!(got, ["2", "3"], "{queue}: a binding that is there already brings nothing more");
    }
    c.call(queue_declare("behind"));
    c.call(queue_bind("behind", "amq.fanout", ""));
    c.call(exchange_bind("amq.fanout", "x", ""));
    c.has_ready("behind", 2);
    c.publish("x", "", "5");
    c.has_ready("behind", 3);
}
