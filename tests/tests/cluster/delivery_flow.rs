//! Flow control towards clients whose queues or responders are on other nodes.

use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::workers;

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
