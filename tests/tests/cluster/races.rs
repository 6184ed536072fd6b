//! Requests that race with each other, or with the end of their connection, on healthy nodes.

use std::sync::Barrier;
use std::thread;
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, BasicProperties, basic, channel, confirm, connection, queue};
use warrenmq_tests::bytes::{method_bytes, publish_bytes};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::disk_faults::DiskFaults;
use warrenmq_tests::methods::{
    ack, channel_close, connection_close, consume, get, nack, publish, queue_bind, queue_declare,
};
use warrenmq_tests::wire::Payload;
use warrenmq_tests::{Node, Wire, With, eventually};

fn confirming(node: &Node) -> Wire {
    let mut c = Wire::open(node);
    c.call(confirm::Select::default());
    c
}

#[test]
fn a_get_through_a_node_that_was_paused_takes_one_message() {
    let cluster = Cluster::start();
    let (mut owner, mut getter) = (confirming(cluster.node(0)), Wire::open(cluster.node(1)));
    for (queue, durable) in [("transient", false), ("durable", true)] {
        owner.call(queue_declare(queue).with(|m| m.durable = durable));
        for body in ["1", "2"] {
            owner.publish("", queue, body).expect::<basic::Ack>();
        }
        cluster.node(1).freeze(Duration::from_millis(300));
        getter.send(get(queue).with(|m| m.no_ack = true));
        assert_eq!(getter.message::<basic::GetOk>().text(), "1", "{queue}");
        assert_eq!(owner.ready(queue), 1, "{queue}");
    }
}

#[test]
fn a_get_is_answered_before_the_connection_closes() {
    let node = Node::start();
    let mut c = confirming(&node);
    c.call(queue_declare("q").with(|m| m.durable = true));
    c.publish("", "q", "only copy").expect::<basic::Ack>();
    c.send_bytes(&[method_bytes(1, get("q").with(|m| m.no_ack = true)), method_bytes(0, connection_close())].concat());
    assert_eq!(c.message::<basic::GetOk>().text(), "only copy");
    c.expect_on::<connection::CloseOk>(0);
}

/// Closes a channel with an auto-ack consumer, behind a publish that keeps the shard busy, and then requeues a message.
fn closed_consumer_receives_nothing(home: &Node, other: &Node, durable: bool, closing: &[u8]) {
    let mut holder = confirming(home);
    for round in 0..10 {
        let name = format!("jobs-{round}");
        holder.call(queue_declare(&name).with(|m| m.durable = durable));
        holder.publish("", &name, "order").expect::<basic::Ack>();
        let tag = holder.get(&name).expect("it was confirmed").method.delivery_tag;
        let mut leaving = Wire::open(other);
        leaving.call(consume(&name, "leaving").with(|m| m.no_ack = true));
        leaving.open_channel(2);
        let busy = publish_bytes(2, 131_072, publish("", &name), BasicProperties::default(), &[0; 20_000]);
        leaving.send_bytes(&[&busy, closing].concat());
        let is_end = |payload: &Payload| {
            use channel::AMQPMethod::{Close, CloseOk};
            matches!(
                payload,
                Payload::Method(AMQPClass::Channel(Close(_) | CloseOk(_)))
                    | Payload::Method(AMQPClass::Connection(connection::AMQPMethod::CloseOk(_)))
            )
        };
        while !is_end(&leaving.frame().1) {}
        holder.send(nack(tag, true));
        let left: Vec<Vec<u8>> = std::iter::from_fn(|| holder.get(&name)).map(|got| got.body).collect();
        assert!(left.iter().any(|body| body == b"order"), "round {round}: the closed consumer took the message");
    }
}

#[test]
fn a_consumer_receives_nothing_after_its_channel_or_connection_has_closed() {
    // The client closes the channel, the node closes it because of an unknown delivery tag, the client closes the connection.
    let ends = [method_bytes(1, channel_close()), method_bytes(1, ack(77)), method_bytes(0, connection_close())];
    for closing in &ends {
        let node = Node::start();
        closed_consumer_receives_nothing(&node, &node, true, closing);
    }
    let cluster = Cluster::start();
    closed_consumer_receives_nothing(cluster.node(0), cluster.node(2), false, &ends[0]);
}

#[test]
fn concurrent_declares_on_all_nodes_keep_the_queue() {
    const WORKERS: usize = 9;
    const ROUNDS: usize = 100;
    let cluster = Cluster::start();
    let start = Barrier::new(WORKERS);
    let failed = std::sync::Mutex::new(Vec::new());
    thread::scope(|scope| {
        for worker in 0..WORKERS {
            let (mut c, start, failed) = (confirming(cluster.node(worker % 3)), &start, &failed);
            scope.spawn(move || {
                for round in 0..ROUNDS {
                    start.wait();
                    let (name, key) = (format!("jobs-{round}"), format!("{round}-{worker}"));
                    // A failure must not end the thread: the others would wait at the barrier.
                    let work = std::panic::AssertUnwindSafe(|| {
                        c.call(queue_declare(&name));
                        c.call(queue_bind(&name, "amq.direct", &key));
                        c.publish("amq.direct", &key, "hello").expect::<basic::Ack>();
                    });
                    if failed.lock().expect("not poisoned").is_empty() && std::panic::catch_unwind(work).is_err() {
                        failed.lock().expect("not poisoned").push(key);
                    }
                }
            });
        }
    });
    assert_eq!(failed.into_inner().expect("not poisoned"), Vec::<String>::new());
    let mut c = Wire::open(cluster.node(0));
    for round in 0..ROUNDS {
        assert_eq!(c.ready(&format!("jobs-{round}")) as usize, WORKERS, "round {round}");
    }
}

#[test]
fn a_passive_declare_that_overtakes_the_owner_node_keeps_the_queue() {
    let cluster = Cluster::start();
    for round in 0..30 {
        let name = format!("jobs-{round}");
        let mut owner = confirming(cluster.node(round % 3));
        let mut asker = Wire::open(cluster.node((round + 1) % 3));
        owner.send(queue_declare(&name));
        while !owner.comes_within(Duration::from_micros(1)) {
            asker.send(queue_declare(&name).with(|m| m.passive = true));
            if let (_, Payload::Method(AMQPClass::Channel(_))) = asker.event() {
                asker.send(channel::CloseOk {}).open_channel(1);
            }
        }
        owner.expect::<queue::DeclareOk>();
        owner.publish("", &name, "order").expect::<basic::Ack>();
        assert_eq!(asker.ready(&name), 1, "round {round}");
    }
}

#[test]
fn a_restarted_node_keeps_the_transient_queues_of_another_node() {
    let mut cluster = Cluster::start();
    Wire::open(cluster.node(0)).call(queue_declare("of an earlier incarnation"));
    cluster.stop(0);
    cluster.start_one(0);
    let mut owner = confirming(cluster.node(0));
    owner.call(queue_declare("jobs"));
    owner.publish("", "jobs", "order").expect::<basic::Ack>();
    for restarted in [1, 2, 1, 2] {
        cluster.stop(restarted);
        cluster.start_one(restarted);
        assert_eq!(Wire::open(cluster.node(restarted)).ready("jobs"), 1);
        cluster.is_whole();
    }
}

#[test]
fn an_exclusive_queue_ends_with_a_connection_that_closes_during_the_declare() {
    let (single, cluster) = (Node::start(), Cluster::start());
    for node in [&single, cluster.node(0), cluster.node(1)] {
        for round in 0..10 {
            let declare = queue_declare(&format!("worker-{round}")).with(|m| m.exclusive = true);
            // The socket closes without `connection.close`, and before the answer.
            Wire::open(node).send(declare.clone().with(|m| m.queue = format!("dropped-{round}").as_str().into()));

            let mut closing = Wire::open(node);
            closing.send_bytes(&[method_bytes(1, declare.clone()), method_bytes(0, connection_close())].concat());
            closing.expect::<queue::DeclareOk>();
            closing.expect_on::<connection::CloseOk>(0);
            let mut next = Wire::open(node);
            next.call(declare);
            next.close();
        }
        eventually("no queue is left", || node.ctl_ok(&["list_queues", "-s", "name"]).trim().is_empty());
    }
}

#[test]
fn a_declaration_waits_for_the_deletion_of_the_exclusive_queue_of_a_failed_connection() {
    let Some(faults) = DiskFaults::new() else { return };
    let cluster = Cluster::start_as("", |_, setup| faults.attach(setup));
    cluster.is_whole();
    let declare = || queue_declare("mine").with(|m| m.exclusive = true);
    let (mut first, mut second) = (Wire::open(cluster.node(0)), Wire::open(cluster.node(0)));
    first.call(declare());
    // Slow syncs keep the deletion pending.
    faults.delay_syncs(200);
    first.send_frame(9, 1, &[]);
    let _: connection::Close = first.expect_on(0);

    second.call(declare());
    second.publish("", "mine", "new");
    assert_eq!(second.get("mine").expect("the message").text(), "new");
}
