//! Each node's version and commit are visible from every node.

use std::process::Command;

use warrenmq_tests::cluster::{Cluster, NAMES};
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::node::binary;
use warrenmq_tests::{Http, eventually};

#[test]
fn every_interface_shows_the_version_and_commit_of_the_binary() {
    let output = Command::new(binary()).arg("--version").output().expect("the binary runs").stdout;
    let output = String::from_utf8(output).expect("UTF-8");
    let build = output.trim().trim_start_matches("warrenmq ");
    let (version, commit) = build.trim_end_matches(')').split_once(" (").expect("a commit in parentheses");

    let cluster = Cluster::start_with(&format!("{WITH_API}prometheus.tcp.ip = 127.0.0.1\nprometheus.tcp.port = 0\n"));
    let node = cluster.node(0);
    let metrics = Http::told(node, "metrics for Prometheus").ask("GET", "/metrics", "").body;
    assert!(metrics.contains(&format!("warrenmq_build_info{{version=\"{version}\",commit=\"{commit}\"}} 1")));
    assert!(node.log().contains(&format!("starting WarrenMQ {build}")));
    eventually("cluster_status lists all versions", || {
        node.ctl_ok(&["cluster_status"]).matches(&format!(" on WarrenMQ {build}\n")).count() == NAMES.len()
    });
    let has_build = |it: &serde_json::Value| it["warrenmq_version"] == version && it["warrenmq_commit"] == commit;
    eventually("its JSON lists all versions", || {
        let status = node.ctl_ok(&["cluster_status", "--formatter", "json"]);
        let status: serde_json::Value = serde_json::from_str(&status).expect("JSON");
        NAMES.iter().all(|name| has_build(&status["versions"][name]))
    });
    let http = Http::of(node);
    eventually("the HTTP API lists all versions", || {
        let nodes = http.get("/api/nodes");
        (0..NAMES.len()).all(|index| has_build(&nodes[index]))
    });
}
