//! Health checks and statistics of a node that cannot serve clients.

use std::time::Duration;

use amq_protocol::protocol::confirm;
use serde_json::{Value, json};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::queue_declare;
use warrenmq_tests::{Http, Node, Wire, With, eventually, eventually_within};

const WITH_METRICS: &str = "prometheus.tcp.port = 0\nprometheus.tcp.ip = 127.0.0.1\n";

/// The results of the readiness command and the two readiness routes.
fn readiness(node: &Node) -> [bool; 3] {
    let passes = |check: &str| Http::of(node).ask("GET", &format!("/api/health/checks/{check}"), "").status == 200;
    assert!(node.ctl(&["check_running"]).status.success(), "a liveness probe must not restart the node");
    [node.ctl(&["check_readiness"]).status.success(), passes("is-in-service"), passes("ready-to-serve-clients")]
}

/// The value of the sample with this name and labels.
fn metric(node: &Node, name: &str) -> Option<String> {
    let body = Http::told(node, "metrics for Prometheus").ask("GET", "/metrics", "").body;
    body.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(' ')?.to_owned()))
}

#[test]
fn a_node_without_a_majority_is_not_ready_and_reports_unknown_numbers() {
    let mut cluster = Cluster::start_with(&format!("{WITH_API}{WITH_METRICS}"));
    let mut client = Wire::open(cluster.node(0));
    client.call(queue_declare("q").with(|m| m.durable = true));
    client.call(confirm::Select::default());
    client.publish("", "q", "one").all_confirmed(1..=1);
    let http = Http::of(cluster.node(0));
    let newest_sample = || {
        let queue = http.get("/api/queues/%2F/q?lengths_age=60&lengths_incr=1");
        queue["messages_details"]["samples"][0]["sample"].clone()
    };
    eventually("all nodes have all data and no lag", || {
        let expected = json!({"has_all_data": true, "replication_lag": 0});
        http.get("/api/nodes?columns=has_all_data,replication_lag") == json!([expected, expected, expected])
    });

    let peer_states = |node: &Node| {
        let body = Http::told(node, "metrics for Prometheus").ask("GET", "/metrics", "").body;
        let samples = body.lines().filter(|line| line.starts_with("erlang_vm_dist_node_state{peer="));
        samples.filter_map(|line| line.chars().last()).collect::<String>()
    };
    eventually("both peers are up", || peer_states(cluster.node(0)) == "33");

    cluster.kill(1);
    cluster.kill(2);
    let node = cluster.node(0);
    eventually("both peers are down", || peer_states(node) == "11");
    eventually("the queue has no quorum", || http.get("/api/queues/%2F/q")["state"] == "minority");
    eventually("no group has a leader", || cluster.status(0).contains("a: leads 0 durable shards"));
    eventually("readiness fails", || readiness(node) == [false; 3]);
    assert!(node.ctl(&["ping"]).status.success(), "the node is alive");
    assert_eq!(http.ask("GET", "/api/aliveness-test/%2F", "").status, 503);

    let overview = http.get("/api/overview");
    assert_eq!(overview["cluster"], json!({"serving_node": "a", "has_quorum": false, "nodes": 3, "running_nodes": 1}));
    assert_eq!(overview["queue_totals"]["unavailable_queues"], 1);
    let (queue, vhost) = (http.get("/api/queues/%2F/q"), http.get("/api/vhosts/%2F"));
    for (object, field) in [
        (&overview["queue_totals"], "messages"),
        (&overview["object_totals"], "consumers"),
        (&overview["object_totals"], "connections"),
        (&vhost, "messages_ready"),
        (&queue, "messages"),
        (&http.get("/api/exchanges/%2F/amq.topic")["message_stats"]["publish_in_details"], "rate"),
        (&queue["messages_details"], "rate"),
        (&http.get("/api/nodes/a"), "replication_lag"),
    ] {
        assert_eq!(object.get(field), Some(&Value::Null), "{field} in {object}");
    }
    eventually("the chart has a gap", || newest_sample().is_null());
    assert_eq!(node.ctl_ok(&["list_queues", "-s", "name", "state", "messages"]), "q\tminority\t\n");
    assert!(!cluster.status(0).contains("has all data"));
    let problems = http.get("/api/problems");
    assert_eq!([0, 1, 2].map(|at| problems[at]["kind"].clone()), ["node_down", "node_down", "quorum_lost"]);
    assert_eq!(metric(node, "warrenmq_has_quorum").as_deref(), Some("0"));
    assert_eq!(metric(node, "warrenmq_unavailable_queues").as_deref(), Some("1"));
    assert_eq!(metric(node, "rabbitmq_queue_messages"), None);

    cluster.start_one(1);
    eventually("the node is ready again", || readiness(cluster.node(0)) == [true; 3]);
    eventually("the total is known again", || http.get("/api/overview")["queue_totals"]["messages"] == 1);
    eventually("the chart continues", || newest_sample() == 1);
    assert!(metric(cluster.node(0), "rabbitmq_queue_messages").is_some());
}

#[test]
fn readiness_fails_while_a_node_accepts_no_clients() {
    let node = Node::start_with(&format!("{WITH_API}connection_max = 1\n"));
    for (close, open) in [("drain", "revive"), ("suspend_listeners", "resume_listeners")] {
        node.ctl_ok(&[close]);
        assert_eq!(readiness(&node), [false; 3], "{close}");
        node.ctl_ok(&[open]);
        assert_eq!(readiness(&node), [true; 3], "{open}");
    }
    let mut client = None;
    eventually("the listener is open", || {
        client = Wire::try_open(node.addr());
        client.is_some()
    });
    assert_eq!(readiness(&node), [true, true, false], "at the connection limit");
}

#[test]
fn a_node_that_is_too_distant_for_a_lease_is_a_problem() {
    /// The node needs five samples of its round trips, one per second, and each request for the problems crosses the slow connections.
    const TIMEOUT: Duration = Duration::from_secs(60);
    let (cluster, links) = Cluster::start_with_proxies("cluster.election_timeout = 1000\n", |_| {});
    cluster.is_whole();
    for peer in [0, 1] {
        links.delay((peer, 2), Duration::from_millis(800));
    }
    eventually_within(TIMEOUT, "the distant node is reported", || {
        let problems = cluster.node(0).ctl_ok(&["problems"]);
        problems.contains("Node c has a round trip of") && problems.contains("raise cluster.election_timeout")
    });
}
