//! Durations that do not fit into 32 bits of milliseconds, between nodes and during an upgrade.

use amq_protocol::protocol::{BasicProperties, channel, confirm};
use amq_protocol::types::AMQPValue;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{publish, queue_declare, table};
use warrenmq_tests::power::skipped;
use warrenmq_tests::{Node, Wire, With, eventually};

/// Becomes 1 ms if it is truncated to 32 bits.
const WRAPS_MS: i64 = (1 << 32) + 1;
const POLICY: [&str; 4] = ["set_policy", "long", "^kept", r#"{"message-ttl": 4294967297}"#];

/// Publishes through `publisher` to queues of every node, and checks that a long `expiration` outlasts a short one.
fn check_forwarded_expirations(cluster: &Cluster, publisher: &Node, prefix: &str) {
    let mut c = Wire::open(publisher);
    c.call(confirm::Select::default());
    let mut published = 0;
    for (number, node) in cluster.nodes().into_iter().enumerate() {
        for durable in [false, true] {
            let name = format!("{prefix}-{number}-{durable}");
            Wire::open(node).call(queue_declare(&name).with(|m| m.durable = durable));
            for ms in [100, WRAPS_MS] {
                let properties = BasicProperties::default().with_expiration(ms.to_string().into());
                c.publish_with(publish("", &name), properties, ms.to_string());
            }
            c.all_confirmed(published + 1..=published + 2);
            published += 2;
            c.has_ready(&name, 1);
            assert_eq!(c.take_text(&name), Some(WRAPS_MS.to_string()));
        }
    }
}

fn check_long_settings(cluster: &Cluster) {
    let arguments = table([("x-message-ttl", AMQPValue::LongLongInt(WRAPS_MS))]);
    for (number, node) in cluster.nodes().into_iter().enumerate() {
        for durable in [false, true] {
            let declare = queue_declare(&format!("kept-{number}-{durable}"));
            Wire::open(node).call(declare.with(|m| (m.durable, m.arguments) = (durable, arguments.clone())));
        }
    }
    for node in cluster.nodes() {
        assert_eq!(node.ctl_ok(&["list_queues", "arguments"]).matches("4294967297").count(), 6);
        assert!(node.ctl_ok(&["list_policies"]).contains("4294967297"));
    }
}

#[test]
fn long_ttls_reach_the_queues_of_other_nodes() {
    let cluster = Cluster::start();
    cluster.node(0).ctl_ok(&POLICY);
    check_long_settings(&cluster);
    check_forwarded_expirations(&cluster, cluster.node(0), "own");
}

/// `WARRENMQ_EARLIER_BIN` names the binary of a release whose TTLs have 32 bits.
#[test]
fn long_settings_are_refused_until_every_node_is_upgraded() {
    let Some(earlier) = std::env::var_os("WARRENMQ_EARLIER_BIN") else {
        return skipped("no previous release to upgrade from: run `./test previous rust`, or set WARRENMQ_EARLIER_BIN");
    };
    let mut cluster = Cluster::start_as("", |_, setup| setup.binary = Some(earlier.clone().into()));
    for number in 0..3 {
        cluster.stop(number);
        cluster.upgrade(number);
        cluster.start_missing();
        cluster.is_whole();
        if number == 0 {
            let node = cluster.node(0);
            assert!(node.ctl_fails(&POLICY).1.contains("does not support longer durations"));
            let arguments = table([("x-expires", AMQPValue::LongLongInt(WRAPS_MS))]);
            let mut c = Wire::open(node);
            c.send(queue_declare("refused").with(|m| m.arguments = arguments));
            let refusal = c.expect::<channel::Close>();
            assert!(refusal.reply_text.as_str().contains("does not support longer durations"), "{refusal:?}");
            let arguments = table([("x-ignore-message-ttl", AMQPValue::Boolean(true))]);
            let mut c = Wire::open(node);
            c.send(queue_declare("refused").with(|m| m.arguments = arguments));
            let refusal = c.expect::<channel::Close>();
            assert!(refusal.reply_text.as_str().contains("does not support x-ignore-message-ttl"), "{refusal:?}");
            check_forwarded_expirations(&cluster, node, "mixed");
        }
    }
    eventually("every node knows the others' release", || {
        cluster.nodes().iter().all(|node| node.ctl(&POLICY).status.success())
    });
    check_long_settings(&cluster);
}
