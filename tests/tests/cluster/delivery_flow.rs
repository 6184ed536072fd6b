//! Flow control towards clients whose queues or responders are on other nodes.

use amq_protocol::protocol::{basic, confirm};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{consume, get, queue_bind, queue_declare};
use warrenmq_tests::{Wire, With, eventually, workers};

/// The sockets hold only a small part of a message.
const SMALL_SOCKETS: &str = "tcp_listen_options.sndbuf = 65536\n";
const BODY_BYTES: usize = 4 << 20;

/// Starts a consumer or a `basic.get` on the second node for each queue, and waits until all have begun to receive a message.
fn stalled_clients(cluster: &Cluster, queues: &[String]) -> Vec<Wire> {
    let mut clients = Vec::from_iter(queues.iter().map(|_| Wire::open(cluster.node(1))));
    for (number, (client, queue)) in clients.iter_mut().zip(queues).enumerate() {
        if number % 2 == 0 {
            client.send(consume(queue, "worker").with(|m| m.nowait = true));
        } else {
            client.send(get(queue));
        }
    }
    clients.iter().for_each(|client| _ = client.socket().peek(&mut [0]).expect("a message"));
    clients
}

/// The bodies that [`stalled_clients`] receive.
fn bodies(clients: &mut [Wire]) -> impl Iterator<Item = Vec<u8>> {
    let body = |(number, client): (usize, &mut Wire)| match number % 2 {
        0 => client.delivery().body,
        _ => client.message::<basic::GetOk>().body,
    };
    clients.iter_mut().enumerate().map(body)
}

#[test]
fn the_clients_of_a_node_share_a_large_forwarded_message() {
    let cluster = Cluster::start_with(SMALL_SOCKETS);
    cluster.is_whole();
    let (mut publisher, body) = (Wire::open(cluster.node(0)), vec![7; BODY_BYTES]);
    let queues = Vec::from_iter((0..32).map(|number| format!("q{number}")));
    for (number, queue) in queues.iter().enumerate() {
        publisher.call(queue_declare(queue).with(|m| m.durable = number < 8));
        publisher.call(queue_bind(queue, "amq.fanout", ""));
    }
    publisher.call(confirm::Select::default());
    publisher.publish("amq.fanout", "", &body).all_confirmed(1..=1);
    let limit = cluster.node(1).resident_bytes() + (queues.len() * BODY_BYTES / 2) as u64;
    let mut clients = stalled_clients(&cluster, &queues);
    eventually("the copies are freed", || cluster.node(1).resident_bytes() < limit);
    assert_eq!(cluster.node(1).spilled_bytes(), 0);
    assert!(bodies(&mut clients).all(|received| received == body));
}

#[test]
fn forwarded_messages_beyond_their_budget_wait_on_disk() {
    const MESSAGES: u8 = 24;
    /// A quarter of it is the budget.
    const WATERMARK: u64 = 300_000_000;
    let cluster = Cluster::start_with(SMALL_SOCKETS);
    cluster.is_whole();
    cluster.node(1).set_watermark(WATERMARK);
    let (mut publisher, queues) =
        (Wire::open(cluster.node(0)), Vec::from_iter((0..MESSAGES).map(|it| format!("q{it}"))));
    for (number, queue) in (0..).zip(&queues) {
        publisher.call(queue_declare(queue));
        publisher.publish("", queue, vec![number; BODY_BYTES]).has_ready(queue, 1);
    }
    let (node, mut clients) = (cluster.node(1), stalled_clients(&cluster, &queues));
    eventually("the excess is on disk", || node.spilled_bytes() > 0 && node.buffer_bytes() <= WATERMARK / 4);
    node.ctl_ok(&["check_local_alarms"]);
    assert!(bodies(&mut clients).zip(0..).all(|(received, number)| received == vec![number; BODY_BYTES]));
}

#[test]
fn a_stalled_consumer_receives_no_further_window_from_a_new_leader() {
    const MESSAGES: u64 = 10;
    let cluster = Cluster::start_with(SMALL_SOCKETS);
    cluster.is_whole();
    let node = cluster.node(2);
    let transfer = |leader: &str| {
        eventually("the queue moves", || node.ctl(&["transfer_leadership", "jobs", leader]).status.success());
    };
    workers::fill(cluster.node(0), "jobs", true, (MESSAGES, BODY_BYTES));
    transfer("a");
    let (mut stalled, mut observer) = (Wire::open(node), Wire::open(node));
    stalled.send(consume("jobs", "worker").with(|m| m.nowait = true));
    stalled.socket().peek(&mut [0]).expect("a message");
    for leader in ["b", "a", "b", "a", "b", "a"] {
        transfer(leader);
        // One message fills the connection's window, and one the leader's.
        assert!(u64::from(observer.ready("jobs")) >= MESSAGES - 2);
    }
    for tag in 1..=MESSAGES {
        assert_eq!(stalled.delivery().method.delivery_tag, tag);
    }
}

#[test]
fn a_worker_publishes_while_a_large_forwarded_delivery_waits_for_it() {
    let cluster = Cluster::start();
    cluster.is_whole();
    workers::work_on_large_jobs(cluster.node(0), cluster.node(1));
}

#[test]
fn busy_queues_of_all_nodes_share_a_connection_fairly() {
    let cluster = Cluster::start();
    cluster.is_whole();
    let [own, second, third] = cluster.nodes();
    // The transient queues of a node are in one shard.
    let mut queues = vec![(second, false); 5];
    queues.extend([(own, false), (own, true), (second, true), (third, false)]);
    workers::consume_fairly(&queues, own);
}

#[test]
fn a_slow_requester_receives_all_direct_replies_from_another_node() {
    let cluster = Cluster::start();
    cluster.is_whole();
    workers::reply_to_a_slow_requester(cluster.node(0), cluster.node(1));
}
