//! Nodes that are named as the pods of a StatefulSet, and know nothing else of each other.

use std::fs;
use std::net::TcpStream;

use amq_protocol::protocol::{BasicProperties, confirm};
use tempfile::TempDir;
use warrenmq_tests::methods::{publish, queue_declare};
use warrenmq_tests::network::Network;
use warrenmq_tests::{Node, Setup, Starting, Wire, With, eventually};

/// Pods with their volumes.
struct Pods {
    network: Network,
    volumes: TempDir,
}

impl Pods {
    fn new(network: Network) -> Pods {
        network.name_hosts(&[0, 1, 2].map(host_name));
        Pods { network, volumes: tempfile::tempdir().expect("a temporary directory") }
    }

    /// Starts a pod, and waits until it serves clients.
    fn start(&self, number: usize) -> Node {
        Node::start_as(self.setup(number))
    }

    /// The configuration of a pod, as RabbitMQ's cluster operator writes it.
    fn setup(&self, number: usize) -> Setup {
        let config = "cluster_formation.peer_discovery_backend = rabbit_peer_discovery_k8s\n\
                      cluster_formation.k8s.host = kubernetes.default\n\
                      cluster_formation.k8s.address_type = hostname\n\
                      cluster_formation.target_cluster_size_hint = 3\n\
                      loopback_users.guest = false\n";
        let name = format!("rabbit@{}", host_name(number));
        Setup {
            data_dir: Some(self.volumes.path().join(number.to_string())),
            host: Some(self.network.host(number)),
            environment: vec![
                ("RABBITMQ_NODENAME".into(), name.into()),
                ("RABBITMQ_ERLANG_COOKIE".into(), "SWQOKODSQALRPCLNMEQG".into()),
            ],
            ..Setup::config(config)
        }
    }

    fn lose_volume(&self, number: usize) {
        fs::remove_dir_all(self.volumes.path().join(number.to_string())).expect("it was there");
    }
}

fn host_name(number: usize) -> String {
    format!("server-{number}.nodes.mq")
}

#[test]
fn pods_that_start_one_after_the_other_are_a_cluster_in_which_the_first_can_lose_its_disk() {
    let Some(network) = Network::new(3) else { return };
    let pods = Pods::new(network);
    let first = pods.start(0);
    let mut client = Wire::open(&first);
    client.call(queue_declare("q").with(|m| m.durable = true));
    client.call(confirm::Select::default());
    client.publish_with(publish("", "q"), BasicProperties::default().with_delivery_mode(2), "kept");
    client.all_confirmed(1..=1);
    let others = [pods.start(1), pods.start(2)];
    let has_all = |node: &Node| node.ctl(&["await_online_quorum_plus_one", "-t", "60"]).status.success();
    assert!(others.iter().all(has_all), "each node can be missed");

    drop(first);
    pods.lose_volume(0);
    let again = pods.start(0);
    assert_eq!(Wire::open(&again).take_text("q").as_deref(), Some("kept"));
}

#[test]
fn a_full_restart_with_ordered_ready_does_not_deadlock() {
    let Some(network) = Network::new(3) else { return };
    let pods = Pods::new(network);
    let nodes = [0, 1, 2].map(|number| pods.start(number));
    nodes[0].ctl_ok(&["add_vhost", "kept"]);
    nodes.iter().for_each(|node| _ = node.ctl_ok(&["await_online_quorum_plus_one", "-t", "60"]));
    let address = nodes[0].addr();
    drop(nodes);

    // Only pod 0 exists, so only its name resolves.
    pods.network.name_hosts(&[host_name(0)]);
    let first = Starting::begin(Setup { port: address.port(), ..pods.setup(0) });
    eventually("the probes of charts pass", || {
        ["check_running", "check_local_alarms"].iter().all(|check| first.ctl(&[check]).0 == 0)
            && TcpStream::connect(address).is_ok()
    });
    let (_, output) = first.ctl(&["check_running"]);
    assert!(output.contains("waiting for a majority"), "{output}");

    pods.network.name_hosts(&[0, 1].map(host_name));
    let second = pods.start(1);
    let first = first.end().expect("the first pod starts");
    assert!([first, second].iter().all(|node| node.ctl_ok(&["list_vhosts"]).contains("kept")));
}
