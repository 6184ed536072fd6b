//! MQTT wills whose queue is on a shard without a majority.

use std::time::{Duration, Instant};

use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::{queue_bind, queue_declare};
use warrenmq_tests::mqtt::{Connect, LISTENERS, Publish, address, enable};
use warrenmq_tests::{Http, Wire, With, eventually, eventually_within};

use crate::scaling::{await_placement, names, number_of};

const QUOTA_EXCEEDED: u8 = 0x97;

/// Starts five nodes, and stops most replicas of a queue that is bound to `lost/#`. Also returns the remaining replica.
fn start_with_lost_queue(config: &str) -> (Cluster, usize) {
    let config = format!("{LISTENERS}{WITH_API}cluster.replication_factor = 3\n{config}");
    let mut cluster = Cluster::start_many(&vec![config; 5], enable);
    await_placement(cluster.node(0), "abcde", 3);
    let mut client = Wire::open(cluster.node(0));
    client.call(queue_declare("lost").with(|m| m.durable = true));
    client.call(queue_bind("lost", "amq.topic", "lost.#"));
    client.close();
    let queue = Http::of(cluster.node(0)).get("/api/queues/%2F/lost");
    let replicas: Vec<usize> = names(&queue["members"]).into_iter().map(number_of).collect();
    replicas[1..].iter().for_each(|node| cluster.kill(*node));
    (cluster, replicas[0])
}

#[test]
fn the_retry_of_a_will_keeps_a_newer_retained_message() {
    // A new metadata leader would store the will again.
    let (cluster, survivor) = start_with_lost_queue("cluster.election_timeout = 2000\n");
    let node = cluster.node(survivor);
    let has_retained = || node.ctl_ok(&["list_retained_messages", "-s", "name"]).contains("lost/device");
    Connect::clean("device").will("lost/device", 0).to(node).hang_up();
    eventually("the will is retained", has_retained);
    let mut successor = Connect::clean("successor").to(node);
    successor.send_message(&Publish::new("lost/device", "", 0).retained());
    eventually("the retained will is deleted", || !has_retained());
    let deleted_at = Instant::now();
    eventually_within(Duration::from_secs(60), "the confirm timeout of the will has elapsed", || {
        assert!(!has_retained());
        deleted_at.elapsed() > Duration::from_secs(35)
    });
}

#[test]
fn waiting_wills_have_a_limit_and_delay_no_other_virtual_host() {
    let (cluster, survivor) = start_with_lost_queue("mqtt.max_pending_will_bytes = 0\n");
    let node = cluster.node(survivor);
    let is_refused = |number: usize| {
        let device = Connect::clean(&number.to_string()).will("lost/a", 0);
        Connect { will_payload: Some("x".repeat(60_000)), ..device }.attempt(address(node)).1 == QUOTA_EXCEEDED
    };
    assert!((0..1500).any(is_refused));
    for vhost in ["a", "b", "c", "d", "e", "f"] {
        node.ctl_ok(&["add_vhost", vhost]);
        node.ctl_ok(&["set_permissions", "-p", vhost, "guest", ".*", ".*", ".*"]);
        let client = |id| Connect::clean(id).login(&format!("{vhost}:guest"), "guest");
        let mut observer = client("observer").to(node).subscribed("status", 0);
        client("device").will("status", 0).to(node).hang_up();
        assert_eq!(observer.receive().text(), "status device");
    }
}
