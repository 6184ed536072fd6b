//! Client and inter-node connections that the log threads of a cluster host.

use std::fs;

use amq_protocol::protocol::{basic, confirm};
use tempfile::TempDir;
use warrenmq_tests::cluster::{Cluster, NAMES};
use warrenmq_tests::methods::{ack, consume, queue_declare};
use warrenmq_tests::power::{Failure, environment, shim};
use warrenmq_tests::{Http, Node, Wire, With, eventually};

use crate::tls_between_nodes::Authority;

const CONFIG: &str = "prometheus.tcp.ip = 127.0.0.1\nprometheus.tcp.port = 0\nmessage_log.direct_io = false\n";

/// A cluster whose syncs take no time, so that it hosts connections on any disk. A node's syncs hang while a file with its name exists.
fn cluster_with_fast_disks(authority: Option<&Authority>) -> Option<(Cluster, TempDir)> {
    let (shim, directory) = (shim()?, tempfile::tempdir().expect("a temporary directory"));
    let cluster = Cluster::start_as(CONFIG, |number, setup| {
        let failure = Failure { after: 0, seed: 1, some: false, delay_us: 0, lies: false };
        let (data, attic) = (setup.data_dir.as_ref().expect("it is set"), format!("attic-{number}"));
        setup.environment = environment(shim, data, &directory.path().join(attic), &failure);
        setup.environment.push(("PF_HANG_SYNC".into(), directory.path().join(NAMES[number]).into()));
        if let Some(authority) = authority {
            setup.config.get_or_insert_default().push_str(&authority.certify(NAMES[number]));
        }
    });
    Some((cluster, directory))
}

fn hosted_connections(node: &Node) -> u32 {
    let text = Http::told(node, "metrics for Prometheus").ask("GET", "/metrics", "").body;
    text.lines().find_map(|line| line.strip_prefix("warrenmq_log_hosted_connections ")?.parse().ok()).expect("a gauge")
}

/// A client that publishes numbered messages to the durable queue `q`.
struct Publisher {
    wire: Wire,
    published: u32,
}

impl Publisher {
    fn open(node: &Node) -> Self {
        let mut wire = Wire::open(node);
        wire.call(queue_declare("q").with(|m| m.durable = true));
        wire.call(confirm::Select::default());
        Self { wire, published: 0 }
    }

    fn publish(&mut self, bytes: usize) {
        self.wire.publish("", "q", self.published.to_string() + &" ".repeat(bytes));
        let _: basic::Ack = self.wire.expect();
        self.published += 1;
    }

    fn publish_until_hosted(&mut self, node: &Node) {
        eventually("the node hosts a connection", || {
            (0..16).for_each(|_| self.publish(0));
            hosted_connections(node) > 0
        });
    }

    fn assert_all_arrive_in_order(&self, node: &Node) {
        let mut consumer = Wire::open(node);
        consumer.call(consume("q", "c"));
        for number in 0..self.published {
            let delivery = consumer.delivery();
            assert_eq!(delivery.body.trim_ascii(), number.to_string().as_bytes());
            consumer.send(ack(delivery.method.delivery_tag));
        }
    }
}

#[test]
fn an_inter_node_connection_moves_to_the_log_thread_and_back_without_a_reconnect() {
    for authority in [None, Some(Authority::new())] {
        let Some((cluster, _directory)) = cluster_with_fast_disks(authority.as_ref()) else { return };
        let (mut publisher, follower) = (Publisher::open(cluster.node(0)), cluster.node(1));
        let disconnects = || follower.log().matches("node down").count();
        let before = disconnects();
        // The follower has no clients, so only its inter-node connections count.
        publisher.publish_until_hosted(follower);
        eventually("the idle connection is evicted", || hosted_connections(follower) == 0);
        publisher.publish_until_hosted(follower);
        (0..4).for_each(|_| publisher.publish(2 << 20));
        publisher.assert_all_arrive_in_order(follower);
        assert_eq!(disconnects(), before, "{}", follower.log());
    }
}

#[test]
fn a_node_whose_disk_hangs_reads_its_inter_node_connections_again() {
    let Some((cluster, directory)) = cluster_with_fast_disks(None) else { return };
    let (mut publisher, follower) = (Publisher::open(cluster.node(0)), cluster.node(1));
    let mut consumer = Wire::open(follower);
    publisher.wire.call(queue_declare("transient"));
    consumer.call(consume("transient", "c").with(|m| m.no_ack = true));
    publisher.publish_until_hosted(follower);
    let hang = directory.path().join(NAMES[1]);
    fs::write(&hang, "").expect("the test's own file");
    publisher.publish(0);
    eventually("the connections are evicted", || hosted_connections(follower) == 0);
    publisher.wire.publish("", "transient", "needs no disk");
    assert_eq!(consumer.delivery().body, b"needs no disk");
    fs::remove_file(&hang).expect("the test's own file");
    publisher.assert_all_arrive_in_order(follower);
}

#[test]
fn a_shovel_leaves_a_node_whose_disk_hangs() {
    let Some((cluster, directory)) = cluster_with_fast_disks(None) else { return };
    let value = r#"{"src-uri": "amqp://", "src-queue": "out", "dest-uri": "amqp://", "dest-queue": "in"}"#;
    cluster.node(0).ctl_ok(&["set_parameter", "shovel", "s", value]);
    let runs_shovel = |number: &usize| cluster.node(*number).log().contains("shovel connected");
    let mut first = None;
    eventually("the shovel runs", || {
        first = (0..3).find(runs_shovel);
        first.is_some()
    });
    let first = first.expect("it runs");
    std::fs::write(directory.path().join(NAMES[first]), "").expect("the directory is writable");
    cluster.node((first + 1) % 3).ctl_ok(&["add_vhost", "written"]);
    eventually("another node runs it", || (0..3).filter(runs_shovel).count() > 1);
    std::fs::remove_file(directory.path().join(NAMES[first])).expect("the file exists");
}
