//! Clients that disconnect while a network partition stalls their input. Nothing may remove later messages on their behalf.

use std::io::Write as _;

use amq_protocol::protocol::confirm;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{ack, consume, get, queue_declare, queue_delete, queue_purge};
use warrenmq_tests::network::Network;
use warrenmq_tests::{Options, Wire, With, eventually};

const MESSAGES: u32 = 100;
const DISCARDED: &str = "client closed its connection while a request was waiting";

/// Node 0 leads the queue, and the clients use node 2.
fn declare(cluster: &Cluster, queue: &str, auto_delete: bool) {
    Wire::open(cluster.node(0)).call(queue_declare(queue).with(|m| (m.durable, m.auto_delete) = (true, auto_delete)));
}

fn client(cluster: &Cluster) -> Wire {
    let mut client = Wire::open(cluster.node(2));
    client.ready("orders");
    client
}

fn isolate(network: &Network, cluster: &Cluster) {
    network.isolate(2);
    eventually("the node has lost its peers", || cluster.status(2).contains("Running Nodes\n\nc\n"));
}

fn fill(cluster: &Cluster) {
    let mut publisher = Wire::open(cluster.node(0));
    publisher.call(confirm::Select::default());
    (0..MESSAGES).for_each(|_| _ = publisher.publish("", "orders", "order"));
    publisher.all_confirmed(1..=MESSAGES.into());
}

/// Ends the partition, and waits until the node has handled the input of all earlier connections.
fn heal(network: &Network, cluster: &Cluster) {
    network.heal();
    cluster.is_whole();
    eventually("the connections have ended", || cluster.node(2).ctl_ok(&["list_connections", "-s"]).trim().is_empty());
}

#[test]
fn requests_of_clients_that_disconnected_in_a_partition_remove_nothing() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    declare(&cluster, "orders", true);
    let mut clients = [(); 4].map(|()| client(&cluster));
    isolate(&network, &cluster);
    clients[0].send(consume("orders", "late"));
    clients[1].send(get("orders").with(|m| m.no_ack = true));
    clients[2].send(queue_purge("orders"));
    clients[3].send(queue_delete("orders"));
    drop(clients);
    fill(&cluster);
    await_noticed(&cluster, 4);
    heal(&network, &cluster);
    assert_eq!(Wire::open(cluster.node(2)).ready("orders"), MESSAGES);
    assert!(cluster.node(2).log().contains(DISCARDED));
}

#[test]
fn a_consumer_that_disconnected_behind_its_publishes_takes_nothing_and_keeps_them() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    declare(&cluster, "orders", false);
    declare(&cluster, "results", false);
    let mut worker = client(&cluster);
    worker.call(consume("orders", "worker").with(|m| m.no_ack = true));
    isolate(&network, &cluster);
    (0..3).for_each(|_| _ = worker.publish("", "results", "result"));
    drop(worker);
    let consumers =
        || Wire::open(cluster.node(0)).call(queue_declare("orders").with(|m| m.passive = true)).consumer_count;
    eventually("the majority has ended the consumer", || consumers() == 0);
    fill(&cluster);
    await_noticed(&cluster, 1);
    heal(&network, &cluster);
    let mut observer = Wire::open(cluster.node(2));
    observer.has_ready("results", 3);
    assert_eq!(observer.ready("orders"), MESSAGES);
}

#[test]
fn a_late_acknowledgement_of_all_messages_covers_no_later_delivery() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    declare(&cluster, "orders", false);
    let mut worker = client(&cluster);
    worker.call(consume("orders", "worker"));
    isolate(&network, &cluster);
    worker.publish("", "nowhere", "result").send(ack(0).with(|m| m.multiple = true));
    drop(worker);
    fill(&cluster);
    await_noticed(&cluster, 1);
    heal(&network, &cluster);
    Wire::open(cluster.node(2)).has_ready("orders", MESSAGES);
}

#[test]
fn a_close_behind_unsent_data_is_noticed() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    declare(&cluster, "orders", false);
    let mut cleaner =
        Wire::open_with(cluster.node(2), &Options { tune: |it| it.heartbeat = 600, ..Options::default() });
    isolate(&network, &cluster);
    cleaner.send(queue_purge("orders"));
    // Heartbeat frames fill the buffers of both sockets.
    let mut socket = cleaner.socket();
    socket.set_nonblocking(true).expect("the socket is open");
    while socket.write(&[8, 0, 0, 0, 0, 0, 0, 0xCE].repeat(8192)).is_ok() {}
    drop(cleaner);
    fill(&cluster);
    await_noticed(&cluster, 1);
    heal(&network, &cluster);
    assert_eq!(Wire::open(cluster.node(2)).ready("orders"), MESSAGES);
}

fn await_noticed(cluster: &Cluster, clients: usize) {
    let noticed = || cluster.node(2).log().matches("client closed its connection while").count();
    eventually("the node has noticed the disconnects", || noticed() >= clients);
}
