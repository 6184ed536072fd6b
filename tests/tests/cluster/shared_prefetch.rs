//! A channel's shared prefetch with queues on another node. Each consumer is offered the free places, so surplus deliveries wait on
//! the client's node.

use amq_protocol::protocol::{basic, confirm};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{ack, consume, qos, queue_bind, queue_declare, queue_delete, table, text};
use warrenmq_tests::{Node, Wire, With, eventually};

use crate::placement::pin_leader;

const QUEUES: usize = 12;
/// The surplus of one such message per queue exceeds a connection's delivery window.
const BODY_BYTES: usize = 100_000;

/// Declares queues that are led by the node of `admin`. Returns a client of `node` that holds one message on channel 1, while the
/// other messages are surplus deliveries.
fn worker_with_surplus(admin: &mut Wire, node: &Node, name: &str) -> Wire {
    let queues: Vec<String> = (0..QUEUES).map(|number| format!("{name}-{number}")).collect();
    let mut worker = Wire::open(node);
    worker.call(qos(1).with(|m| m.global = true));
    for queue in &queues {
        admin.call(queue_declare(queue).with(|m| m.durable = true));
        admin.call(queue_bind(queue, "amq.direct", name));
        worker.call(consume(queue, queue));
    }
    admin.publish("amq.direct", name, vec![0; BODY_BYTES]);
    worker.delivery();
    worker
}

#[test]
fn surplus_deliveries_do_not_stop_the_other_channels() {
    let cluster = Cluster::start();
    let mut admin = Wire::open(cluster.node(0));
    admin.call(queue_declare("other").with(|m| m.durable = true));
    for (name, is_closed) in [("open", false), ("closed", true)] {
        let mut worker = worker_with_surplus(&mut admin, cluster.node(1), name);
        if is_closed {
            worker.close_channel();
        }
        worker.open_channel(2).on(2).call(consume("other", "other").with(|m| m.no_ack = true));
        (0..20).for_each(|_| _ = admin.publish("", "other", vec![0; BODY_BYTES]));
        (0..20).for_each(|_| assert_eq!(worker.delivery().method.consumer_tag.as_str(), "other"));
        worker.close();
    }
}

#[test]
fn surplus_deliveries_arrive_after_the_clients_node_has_become_the_leader() {
    let mut cluster = Cluster::start();
    let mut admin = Wire::open(cluster.node(0));
    // Either node can win the election.
    let workers = [1, 2].map(|node| worker_with_surplus(&mut admin, cluster.node(node), &format!("node{node}")));
    // These confirms follow the earlier publishes, so those are replicated.
    admin.call(confirm::Select::default());
    admin.publish("", "node1-0", "last").publish("", "node2-0", "last").all_confirmed(1..=2);
    cluster.kill(0);
    for (mut worker, queue) in workers.into_iter().zip(["node1-0", "node2-0"]) {
        // The reply comes from the new leader.
        worker.ready(queue);
        (1..=QUEUES as u64).for_each(|tag| _ = worker.send(ack(tag)).delivery());
    }
}

#[test]
fn a_full_channel_does_not_fetch_a_large_message_from_each_of_its_queues() {
    const MANY: usize = 150;
    const LARGE_BYTES: usize = 1_000_000;
    let cluster = Cluster::start();
    let (mut admin, mut worker) = (Wire::open(cluster.node(0)), Wire::open(cluster.node(1)));
    worker.call(qos(1).with(|m| m.global = true));
    for queue in (0..MANY).map(|number| format!("q{number}")) {
        admin.call(queue_declare(&queue).with(|m| m.durable = true));
        admin.call(queue_bind(&queue, "amq.fanout", ""));
        worker.call(consume(&queue, &queue));
    }
    admin.call(confirm::Select::default());
    admin.publish("amq.fanout", "", vec![0; LARGE_BYTES]).all_confirmed(1..=1);
    worker.delivery();
    let fetched = || {
        let counts = cluster.node(0).ctl_ok(&["list_queues", "messages_unacknowledged", "--silent"]);
        counts.lines().filter(|&count| count == "1").count()
    };
    let mut earlier = [0; 10];
    eventually("the leader stops delivering", || {
        earlier.rotate_left(1);
        earlier[9] = fetched();
        earlier[0] > 0 && earlier[0] == earlier[9]
    });
    assert!(earlier[9] < MANY / 2, "{} messages were fetched", earlier[9]);
    (1..MANY as u64).for_each(|tag| _ = worker.send(ack(tag)).delivery());
}

#[test]
fn a_surplus_of_very_large_messages_returns_to_its_queues() {
    const NAMES: [&str; 4] = ["q0", "q1", "q2", "q3"];
    let cluster = Cluster::start();
    let (mut admin, mut worker) = (Wire::open(cluster.node(0)), Wire::open(cluster.node(1)));
    worker.call(qos(1).with(|m| m.global = true));
    for queue in NAMES {
        admin.call(queue_declare(queue).with(|m| m.durable = true));
        admin.call(queue_bind(queue, "amq.fanout", ""));
        worker.call(consume(queue, queue));
    }
    admin.call(confirm::Select::default());
    admin.publish("amq.fanout", "", vec![0; 9_000_000]).all_confirmed(1..=1);
    worker.delivery();
    eventually("the other messages are ready", || NAMES.iter().map(|queue| admin.ready(queue)).sum::<u32>() == 3);
    (1..4).for_each(|tag| _ = worker.send(ack(tag)).delivery());
}

#[test]
fn a_surplus_message_does_not_count_as_a_failed_delivery_when_its_worker_dies() {
    let cluster = Cluster::start();
    let mut admin = Wire::open(cluster.node(0));
    let arguments = table([("x-queue-type", text("quorum")), ("x-delivery-limit", 0.into())]);
    admin.call(queue_declare("slow").with(|m| m.durable = true));
    admin.call(queue_declare("mail").with(|m| (m.durable, m.arguments) = (true, arguments)));
    admin.call(confirm::Select::default());
    let mut worker = Wire::open(cluster.node(1));
    worker.call(qos(1).with(|m| m.global = true));
    ["slow", "mail"].into_iter().for_each(|queue| _ = worker.call(consume(queue, queue)));
    admin.publish("", "slow", "job").all_confirmed(1..=1);
    worker.delivery();
    admin.publish("", "mail", "letter").all_confirmed(2..=2);
    // The reply follows the surplus delivery on the link between the nodes.
    worker.ready("mail");
    drop(worker);
    admin.has_ready("mail", 1);
}

#[test]
fn the_surplus_of_a_deleted_queue_takes_no_place_in_the_prefetch() {
    let cluster = Cluster::start();
    let mut admin = Wire::open(cluster.node(0));
    let mut worker = worker_with_surplus(&mut admin, cluster.node(1), "deleted");
    admin.call(queue_declare("kept").with(|m| m.durable = true));
    worker.call(consume("kept", "kept"));
    for number in 0..QUEUES {
        admin.call(queue_delete(&format!("deleted-{number}")));
        worker.expect::<basic::Cancel>();
    }
    (0..3).for_each(|_| _ = admin.publish("", "kept", "job"));
    (1..=3).for_each(|tag| assert_eq!(worker.send(ack(tag)).delivery().text(), "job"));
}

#[test]
fn a_full_channel_neither_drains_nor_loses_the_queue_of_a_consumer_without_acknowledgements() {
    const EVENTS: u64 = 200;
    let cluster = Cluster::start();
    let mut admin = Wire::open(cluster.node(0));
    for queue in ["jobs", "events"] {
        admin.call(queue_declare(queue).with(|m| m.durable = true));
    }
    // Only a leader on another node has messages in flight.
    pin_leader(&cluster, "events", 0);
    let mut worker = Wire::open(cluster.node(1));
    worker.call(qos(1).with(|m| m.global = true));
    // This consumer gets its credit while the channel has room.
    worker.call(consume("events", "events").with(|m| m.no_ack = true));
    worker.call(consume("jobs", "jobs"));
    admin.call(confirm::Select::default());
    admin.publish("", "jobs", "job").all_confirmed(1..=1);
    worker.delivery();
    (0..EVENTS).for_each(|_| _ = admin.publish("", "events", vec![0; BODY_BYTES]));
    admin.all_confirmed(2..=EVENTS + 1);
    // The messages that were in flight arrive although the channel is full.
    worker.delivery();
    assert!(u64::from(admin.ready("events")) > EVENTS / 2);
    worker.send(ack(1));
    (1..EVENTS).for_each(|_| assert_eq!(worker.delivery().method.consumer_tag.as_str(), "events"));
}
