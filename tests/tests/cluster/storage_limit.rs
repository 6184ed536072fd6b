//! The storage limit of a virtual host in a cluster.

use amq_protocol::protocol::connection;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::delayed::{HOUR, schedule};
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::{queue_declare, queue_purge};
use warrenmq_tests::power::skipped;
use warrenmq_tests::{Http, Node, Wire, With, eventually};

const SET_LIMIT: [&str; 2] = ["set_vhost_limits", r#"{"max-storage-bytes": 20000}"#];

fn await_limit(node: &Node, bytes: u64) {
    eventually("the node reports the usage and blocks publishers", || {
        let vhost = Http::of(node).get("/api/vhosts/%2F");
        vhost["storage_bytes"] == bytes && vhost["storage_limit_reached"] == true
    });
}

#[test]
fn every_node_blocks_publishers_through_a_failover_and_a_restart() {
    let mut cluster = Cluster::start_with(WITH_API);
    cluster.is_whole();
    for (number, queue, durable) in [(0, "d", true), (1, "t", false)] {
        let mut client = Wire::open(cluster.node(number));
        client.call(queue_declare(queue).with(|m| m.durable = durable));
        // The envelope and the property flags add 5 bytes.
        client.publish("", queue, [0; 95]).publish("", queue, [0; 9895]).has_ready(queue, 2);
    }
    eventually("the limit is accepted", || cluster.node(0).ctl(&SET_LIMIT).status.success());
    cluster.nodes().into_iter().for_each(|node| await_limit(node, 20_000));
    let mut publisher = Wire::open(cluster.node(2));
    publisher.publish("", "t", "held").expect_on::<connection::Blocked>(0);

    cluster.kill(0);
    let mut consumer = Wire::open(cluster.node(1));
    consumer.has_ready("d", 2);
    assert!(consumer.take_text("t").is_some());
    await_limit(cluster.node(2), 19_900);
    // The restarted node has not seen the usage at the limit.
    cluster.start_missing();
    await_limit(cluster.node(0), 19_900);
    consumer.call(queue_purge("d"));
    publisher.expect_on::<connection::Unblocked>(0);
    consumer.has_ready("t", 2);
}

/// `WARRENMQ_EARLIER_BIN` names the binary of a release without work queues.
#[test]
fn storage_limits_and_delayed_message_actions_need_all_members_upgraded() {
    let Some(earlier) = std::env::var_os("WARRENMQ_EARLIER_BIN") else {
        return skipped("no previous release to upgrade from: set WARRENMQ_EARLIER_BIN");
    };
    let mut cluster = Cluster::start_as("", |_, setup| setup.binary = Some(earlier.clone().into()));
    let commands: [&[&str]; 3] =
        [&SET_LIMIT, &["list_delayed_messages", "later"], &["reschedule_delayed_messages", "later", "--delay", "0"]];
    for number in 0..3 {
        cluster.stop(number);
        cluster.upgrade(number);
        cluster.start_missing();
        cluster.is_whole();
        if number == 0 {
            schedule(cluster.node(0), [("m", HOUR)]);
            for command in commands {
                assert!(cluster.node(0).ctl_fails(command).1.contains("does not support"), "{command:?}");
            }
        }
    }
    for command in commands {
        eventually("the node knows the others' release", || cluster.node(0).ctl(command).status.success());
    }
    Wire::open(cluster.node(0)).has_ready("due", 1);
}
