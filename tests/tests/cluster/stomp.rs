//! STOMP clients of a cluster.

use std::collections::BTreeSet;

use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::stomp::{self, Stomp};

const DURABLE: &str = "id:d\ndestination:/topic/t\ndurable:true\nauto-delete:false\nack:client";

#[test]
fn messages_with_a_receipt_survive_the_failure_of_their_node() {
    let mut cluster = Cluster::start_as("", |_, setup| stomp::enable(setup));
    let mut subscriber = Stomp::open(cluster.node(0));
    subscriber.call("SUBSCRIBE", DURABLE);
    let mut publisher = Stomp::open(cluster.node(0));
    for number in 0..200 {
        publisher.send("SEND", &format!("destination:/topic/t\nreceipt:{number}"), number.to_string());
    }
    (0..100).for_each(|number| _ = publisher.receipt(&number.to_string()));
    // The subscriber holds messages that it has not acknowledged.
    subscriber.message();
    cluster.kill(0);

    let mut resumed = Stomp::open(cluster.node(1));
    resumed.call("SUBSCRIBE", DURABLE);
    Stomp::open(cluster.node(2)).publish("/topic/t", "after");
    let mut missing: BTreeSet<_> = (0..100).map(|number| number.to_string()).chain(["after".to_owned()]).collect();
    while !missing.is_empty() {
        missing.remove(&resumed.message().text());
    }
}
