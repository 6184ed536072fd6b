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
    /// The size hint.
    size: usize,
}

impl Pods {
    fn new(network: Network) -> Pods {
        Pods::of_size(network, 3)
    }

    fn of_size(network: Network, size: usize) -> Pods {
        network.name_hosts(&(0..size).map(host_name).collect::<Vec<_>>());
        Pods { network, volumes: tempfile::tempdir().expect("a temporary directory"), size }
    }

    /// Starts a pod, and waits until it serves clients.
    fn start(&self, number: usize) -> Node {
        Node::start_as(self.setup(number))
    }

    /// Starts a pod, and waits until its probes pass.
    fn start_until_probes_pass(&self, number: usize) -> Starting {
        let pod = Starting::begin(self.setup(number));
        eventually("the probe passes", || pod.ctl(&["check_running"]).0 == 0);
        pod
    }

    /// Starts all pods, each after the previous one has passed its probes.
    fn start_in_order(&self) -> [Node; 3] {
        let nodes = [0, 1, 2].map(|number| self.start_until_probes_pass(number));
        let nodes = nodes.map(|pod| pod.end().expect("the pod starts"));
        nodes.iter().for_each(|node| _ = node.ctl_ok(&["await_online_quorum_plus_one", "-t", "60"]));
        nodes
    }

    /// The configuration of a pod, as RabbitMQ's cluster operator writes it.
    fn setup(&self, number: usize) -> Setup {
        let config = "cluster_formation.peer_discovery_backend = rabbit_peer_discovery_k8s\n\
                      cluster_formation.k8s.host = kubernetes.default\n\
                      cluster_formation.k8s.address_type = hostname\n\
                      cluster.full_restart_timeout = 500\n\
                      loopback_users.guest = false\n";
        let name = format!("rabbit@{}", host_name(number));
        Setup {
            data_dir: Some(self.volumes.path().join(number.to_string())),
            host: Some(self.network.host(number)),
            environment: vec![
                ("RABBITMQ_NODENAME".into(), name.into()),
                ("RABBITMQ_ERLANG_COOKIE".into(), "SWQOKODSQALRPCLNMEQG".into()),
            ],
            ..Setup::config(&format!("{config}cluster_formation.target_cluster_size_hint = {}\n", self.size))
        }
    }

    fn lose_volume(&self, number: usize) {
        fs::remove_dir_all(self.volumes.path().join(number.to_string())).expect("it was there");
    }
}

fn host_name(number: usize) -> String {
    format!("server-{number}.nodes.mq")
}

fn publish_kept(node: &Node) {
    let mut client = Wire::open(node);
    client.call(queue_declare("q").with(|m| m.durable = true));
    client.call(confirm::Select::default());
    client.publish_with(publish("", "q"), BasicProperties::default().with_delivery_mode(2), "kept");
    client.all_confirmed(1..=1);
}

#[test]
fn pods_that_start_one_after_the_other_are_a_cluster_in_which_the_first_can_lose_its_disk() {
    let Some(network) = Network::new(3) else { return };
    let pods = Pods::new(network);
    let [first, _second, _third] = pods.start_in_order();
    publish_kept(&first);

    drop(first);
    pods.lose_volume(0);
    let again = pods.start(0);
    assert_eq!(Wire::open(&again).take_text("q").as_deref(), Some("kept"));
}

#[test]
fn pods_connect_after_outdated_dns_records_have_led_them_to_other_members() {
    let Some(network) = Network::new(4) else { return };
    let pods = Pods::of_size(network, 4);
    let start_all = || [0, 1, 2, 3].map(|number| Starting::begin(pods.setup(number)));
    let finish = |starting: [Starting; 4]| starting.map(|pod| pod.end().expect("the pod starts"));
    let sees_all = |node: &Node| node.ctl_ok(&["cluster_status"]).matches("has all data").count() == 4;
    let nodes = finish(start_all());
    eventually("the cluster is complete", || nodes.iter().all(sees_all));
    drop(nodes);

    // Only the outdated records of pods 0 and 1 exist. They have the addresses of pods 3 and 2.
    pods.network.name_hosts(&["unused".to_owned(), "unused".to_owned(), host_name(1), host_name(0)]);
    let starting = start_all();
    let has_link = |number| {
        let mut command = std::process::Command::new("ss");
        command.args(["--net", &pods.network.host(number).namespace, "-Htn", "state", "established", "dport = :25672"]);
        let sockets = command.output();
        !sockets.expect("ss runs").stdout.is_empty()
    };
    eventually("pods 0 and 1 reach other members", || has_link(0) && has_link(1));
    pods.network.name_hosts(&[0, 1, 2, 3].map(host_name));
    let nodes = finish(starting);
    eventually("all pods are connected", || nodes.iter().all(sees_all));
}

#[test]
fn a_first_pod_without_a_size_hint_rejoins_after_a_reset() {
    let Some(network) = Network::new(3) else { return };
    let pods = Pods::new(network);
    let [first, second, _third] = [0, 1, 2].map(|number| {
        let mut setup = pods.setup(number);
        setup.config = setup.config.map(|it| it.replace("cluster_formation.target_cluster_size_hint = 3\n", ""));
        Node::start_as(setup)
    });
    publish_kept(&second);
    eventually("all pods have all data", || first.ctl_ok(&["cluster_status"]).matches("has all data").count() == 3);
    for command in ["stop_app", "force_reset", "start_app"] {
        first.ctl_ok(&[command]);
    }
    eventually("the pod lists the queue", || first.ctl(&["list_queues", "-s", "name", "messages"]).stdout == b"q\t1\n");
}

#[test]
fn an_empty_first_pod_serves_no_clients_before_its_peers_return() {
    let Some(network) = Network::new(3) else { return };
    let pods = Pods::new(network);
    publish_kept(&pods.start_in_order()[0]);
    pods.lose_volume(0);

    let first = pods.start_until_probes_pass(0);
    eventually("the pod waits for its peers", || first.ctl(&["check_running"]).1.contains("2 nodes must join"));
    let others = [1, 2].map(|number| Starting::begin(pods.setup(number)));
    let _others = others.map(|pod| pod.end().expect("the pod starts"));
    let first = first.end().expect("the first pod starts");
    assert_eq!(Wire::open(&first).take_text("q").as_deref(), Some("kept"));
}

#[test]
fn an_empty_first_pod_that_restarts_joins_its_returned_peers() {
    let Some(network) = Network::new(3) else { return };
    let pods = Pods::new(network);
    publish_kept(&pods.start_in_order()[0]);
    pods.lose_volume(0);
    let first = pods.start_until_probes_pass(0);
    first.ctl(&["shutdown"]);
    assert!(first.end().is_err(), "it has served no clients");

    let others = [1, 2].map(|number| Starting::begin(pods.setup(number)));
    let _others = others.map(|pod| pod.end().expect("the pod starts"));
    // With a list, it asks its peers before it starts.
    let mut setup = pods.setup(0);
    let peers: Vec<_> = (0..3).map(|number| format!("rabbit@{0}={0}:25672", host_name(number))).collect();
    setup.arguments.extend(["--peers".into(), peers.join(",").into()]);
    let first = Starting::begin(setup);
    eventually("the pod has rejoined", || first.ctl(&["list_queues", "name", "messages"]).1.contains("q\t1"));
}

#[test]
fn two_empty_pods_of_five_rejoin_when_their_peers_return() {
    let Some(network) = Network::new(5) else { return };
    let pods = Pods::of_size(network, 5);
    let start =
        || [0, 1, 2, 3, 4].map(|number| pods.start_until_probes_pass(number)).map(|pod| pod.end().expect("it starts"));
    let nodes = start();
    publish_kept(&nodes[0]);
    let count_complete = || nodes[0].ctl_ok(&["cluster_status"]).matches("has all data").count();
    eventually("all pods have the data", || count_complete() == 5);
    drop(nodes);
    [0, 1].into_iter().for_each(|number| pods.lose_volume(number));

    let empty = [0, 1].map(|number| pods.start_until_probes_pass(number));
    let others = [2, 3, 4].map(|number| Starting::begin(pods.setup(number)));
    let _others = others.map(|pod| pod.end().expect("the pod starts"));
    let empty = empty.map(|pod| pod.end().expect("the empty pod starts"));
    empty.iter().for_each(|node| Wire::open(node).has_ready("q", 1));
}

#[test]
fn empty_pods_that_form_a_majority_report_the_pod_with_the_data() {
    let Some(network) = Network::new(3) else { return };
    let pods = Pods::new(network);
    publish_kept(&pods.start_in_order()[0]);
    [0, 1].into_iter().for_each(|number| pods.lose_volume(number));
    let empty = [0, 1].map(|number| Starting::begin(pods.setup(number)));
    let empty = empty.map(|pod| pod.end().expect("the pod starts"));

    let survivor = Starting::begin(pods.setup(2));
    for node in &empty {
        let problems = || String::from_utf8(node.ctl(&["problems"]).stdout).expect("text");
        eventually("the split is reported", || problems().contains("belong to different clusters"));
    }
    survivor.ctl(&["shutdown"]);
    assert!(survivor.end().is_err(), "it has no majority");
}

#[test]
fn a_full_restart_with_ordered_ready_does_not_deadlock() {
    let Some(network) = Network::new(3) else { return };
    let pods = Pods::new(network);
    let nodes = pods.start_in_order();
    nodes[0].ctl_ok(&["add_vhost", "kept"]);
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

#[test]
fn a_full_restart_with_ordered_ready_continues_past_a_pod_that_has_lost_its_volume() {
    let Some(network) = Network::new(3) else { return };
    let pods = Pods::new(network);
    publish_kept(&pods.start_in_order()[0]);
    pods.lose_volume(1);

    pods.network.name_hosts(&[0, 1].map(host_name));
    let [first, second] = [0, 1].map(|number| Starting::begin(pods.setup(number)));
    eventually("both probes pass", || [&first, &second].iter().all(|pod| pod.ctl(&["check_running"]).0 == 0));
    pods.network.name_hosts(&[0, 1, 2].map(host_name));
    let nodes = [first, second, Starting::begin(pods.setup(2))].map(|pod| pod.end().expect("the pod starts"));
    Wire::open(&nodes[1]).has_ready("q", 1);
}

#[test]
fn a_pod_that_was_added_to_a_cluster_in_use_does_not_give_way_to_empty_pods() {
    let Some(network) = Network::new(5) else { return };
    let mut pods = Pods::of_size(network, 5);
    pods.size = 1;
    let first = pods.start(0);
    publish_kept(&first);
    pods.size = 5;
    let second = pods.start(1);
    eventually("both pods have the data", || first.ctl_ok(&["cluster_status"]).matches("has all data").count() == 2);
    drop((first, second));
    pods.lose_volume(0);

    let empty = [0, 2, 3].map(|number| Starting::begin(pods.setup(number)));
    let empty = empty.map(|pod| pod.end().expect("the pod starts"));
    let survivor = Starting::begin(pods.setup(1));
    let problems = || String::from_utf8(empty[0].ctl(&["problems"]).stdout).expect("text");
    eventually("the split is reported", || problems().contains("belong to different clusters"));
    survivor.ctl(&["shutdown"]);
    assert!(survivor.end().is_err(), "it has no majority");
}

#[test]
fn a_waiting_pod_that_has_had_peers_keeps_its_data_when_it_gives_way() {
    let Some(network) = Network::new(5) else { return };
    let mut pods = Pods::of_size(network, 5);
    pods.size = 1;
    let first = pods.start(0);
    pods.size = 5;
    let second = pods.start_until_probes_pass(1);
    eventually("both pods have the data", || first.ctl_ok(&["cluster_status"]).matches("has all data").count() == 2);
    second.ctl(&["shutdown"]);
    assert!(second.end().is_err(), "it was still waiting");
    drop(first);
    pods.lose_volume(0);

    let empty = [0, 2, 3].map(|number| Starting::begin(pods.setup(number)));
    let _empty = empty.map(|pod| pod.end().expect("the pod starts"));
    let _second = pods.start(1);
    assert!(pods.volumes.path().join("1/before-reset-1").exists());
}
