//! The storage limit of a virtual host in a cluster.

use amq_protocol::protocol::connection;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::delayed::{HOUR, schedule};
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::{queue_declare, queue_purge};
use warrenmq_tests::power::skipped;
use warrenmq_tests::{Http, Node, Options, Wire, With, eventually};

use crate::scaling::{FACTOR_3, await_placement, names, number_of, shards, start};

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

#[test]
fn a_shard_without_a_majority_blocks_a_virtual_host_only_until_its_deletion() {
    let mut cluster = start(5, &format!("{WITH_API}{FACTOR_3}"));
    await_placement(cluster.node(0), "abcde", 3);
    let create = |node: &Node| {
        node.ctl_ok(&["add_vhost", "v"]);
        node.ctl_ok(&["set_permissions", "-p", "v", "guest", ".*", ".*", ".*"]);
        node.ctl_ok(&[SET_LIMIT[0], "-p", "v", SET_LIMIT[1]]);
    };
    let await_usage = |node: &Node, bytes: u64| {
        eventually(&format!("the virtual host uses {bytes} bytes"), || {
            let vhost = Http::of(node).get("/api/vhosts/v");
            vhost["storage_bytes"] == bytes && vhost["storage_limit_reached"] == (bytes > 0)
        });
    };
    // Without another limit, the deletion would discard all reports.
    eventually("the limit is accepted", || cluster.node(0).ctl(&SET_LIMIT).status.success());
    create(cluster.node(0));
    let mut client = Wire::open_with(cluster.node(0), &Options { vhost: "v", ..Options::default() });
    client.call(queue_declare("d").with(|m| m.durable = true));
    client.publish("", "d", [0; 19_995]);
    (0..5).for_each(|number| await_usage(cluster.node(number), 20_000));
    let mut voters = Vec::new();
    eventually("the queue's shard is listed", || {
        let used = shards(cluster.node(0)).into_iter().find(|shard| shard["queues"] == 1);
        voters = used.iter().flat_map(|shard| names(&shard["voters"])).map(number_of).collect();
        voters.len() == 3
    });
    voters[1..].iter().for_each(|&number| cluster.kill(number));
    let node = cluster.node(voters[0]);
    eventually("the queue is unavailable", || Http::of(node).get("/api/queues/v/d")["state"] == "minority");
    await_usage(node, 20_000);

    node.ctl_ok(&["delete_vhost", "v"]);
    create(node);
    await_usage(node, 0);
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
