//! The choice of the node tag whose values are the zones. It applies to all virtual hosts.

use serde_json::{Value, json};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{queue_declare, table, text};
use warrenmq_tests::{Node, Wire, With, eventually};

use crate::scaling::{FACTOR_3, await_placement, join};

const TAGS: &str = "node_tags.arch = x\nnode_tags.rack = 1\nnode_tags.zone = a\n";

fn placement(node: &Node) -> Value {
    let status: Value = serde_json::from_str(&node.ctl_ok(&["cluster_status", "--formatter", "json"])).expect("JSON");
    status["placement"].clone()
}

/// Waits until the node reports this tag, and warns about exactly the `ignored` ones.
#[track_caller]
fn await_tag(node: &Node, applied: Option<&str>, ignored: &[&str]) {
    eventually(&format!("the tag is {applied:?}, and not {ignored:?}"), || {
        let placement = placement(node);
        let warnings = placement["warnings"].as_array().expect("a list").iter().filter_map(Value::as_str);
        let named = warnings.filter_map(|it| it.strip_prefix("Queues name the placement tag ")?.split(',').next());
        placement["zone_tag"] == json!(applied) && named.eq(ignored.iter().copied())
    });
}

#[test]
fn a_queue_argument_overrides_no_policy_and_moves_no_data() {
    let config = format!("{FACTOR_3}{TAGS}");
    let mut cluster = Cluster::start_with(&config);
    let mut client = Wire::open(cluster.node(0));
    let arguments = table([("x-member-placement-tag", text("arch"))]);
    client.call(queue_declare("tenant").with(|m| (m.durable, m.arguments) = (true, arguments)));
    for name in ["first", "second"] {
        client.call(queue_declare(name).with(|m| m.durable = true));
    }
    await_tag(cluster.node(0), Some("arch"), &[]);

    join(&mut cluster, "d", &config, 0);
    let node = cluster.node(0);
    await_tag(node, None, &["arch"]);
    await_placement(node, "abcd", 3);
    node.ctl_ok(&["set_policy", "racks", "^first$", r#"{"member-placement-tag": "rack"}"#]);
    await_tag(node, Some("rack"), &["arch"]);
    node.ctl_ok(&["set_operator_policy", "zones", "^second$", r#"{"member-placement-tag": "zone"}"#]);
    await_tag(node, Some("zone"), &["arch", "rack"]);
}

#[test]
fn standbys_and_a_minority_of_the_nodes_do_not_change_the_configured_tag() {
    let config = |tag| format!("{TAGS}quorum_queue.member_placement_tag = {tag}\n");
    let mut cluster = Cluster::start_many(&["zone", "zone", "rack"].map(config), |_| ());
    for name in ["d", "e"] {
        join(&mut cluster, name, &format!("{}cluster.standby = true\n", config("arch")), 0);
    }
    eventually("all nodes have published their settings", || {
        let placement = placement(cluster.node(0));
        placement["node_tags"].as_object().is_some_and(|nodes| nodes.len() == 5)
            && placement["standbys"].as_array().is_some_and(|nodes| nodes.len() == 2)
    });
    assert_eq!(placement(cluster.node(0))["zone_tag"], "zone");
}
