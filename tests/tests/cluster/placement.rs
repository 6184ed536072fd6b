//! The placement of voters and leaders: five nodes, zones, leader locators, `rebalance` and `transfer_leadership`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use amq_protocol::protocol::{BasicProperties, confirm, queue};
use amq_protocol::types::FieldTable;
use serde_json::{Value, json};
use warrenmq_tests::cluster::{Cluster, NAMES};
use warrenmq_tests::methods::{publish, queue_declare, table, text};
use warrenmq_tests::power::skipped;
use warrenmq_tests::{Node, Wire, With, eventually};

use crate::scaling::declare_on_every_shard;

const SHARDS: usize = 12;

fn durable(name: &str, arguments: FieldTable) -> queue::Declare {
    queue_declare(name).with(|m| (m.durable, m.arguments) = (true, arguments))
}

fn balanced() -> FieldTable {
    table([("x-queue-leader-locator", text("balanced"))])
}

/// Declares the queues `PREFIX0`, `PREFIX1` and so on.
#[track_caller]
fn declare(node: &Node, prefix: &str, count: usize, arguments: &FieldTable) {
    let mut client = Wire::open(node);
    for number in 0..count {
        client.call(durable(&format!("{prefix}{number}"), arguments.clone()));
    }
}

#[track_caller]
fn ctl_json(node: &Node, words: &[&str]) -> Value {
    serde_json::from_str(&node.ctl_ok(&[words, &["--formatter", "json"]].concat())).expect("JSON")
}

/// Waits until all nodes have all data, every group has this many voters, and the leaders are spread.
#[track_caller]
fn await_voters(node: &Node, voters: usize) {
    eventually("the placement is complete", || {
        let status = ctl_json(node, &["cluster_status"]);
        let nodes = status["nodes"].as_array().expect("a list");
        status["placement"]["voters"] == voters
            && nodes.iter().all(|node| node["is_complete"] == true && node["durable_shards_led"] != 0)
    });
}

/// How many of the queues with this prefix each of the nodes `a`, `b` and `c` leads.
#[track_caller]
fn led(node: &Node, prefix: &str) -> [usize; 3] {
    let leaders = leaders(node);
    ["a", "b", "c"]
        .map(|node| leaders.iter().filter(|(queue, leader)| queue.starts_with(prefix) && *leader == node).count())
}

#[track_caller]
fn leaders(node: &Node) -> BTreeMap<String, String> {
    let listed = node.ctl_ok(&["list_queues", "-s", "name", "leader"]);
    listed.lines().filter_map(|line| line.split_once('\t')).map(|(queue, node)| (queue.into(), node.into())).collect()
}

#[track_caller]
fn balanced_cluster(config: &str) -> Cluster {
    let cluster = Cluster::start_with(config);
    eventually("each node leads four shards", || cluster.status(0).matches("leads 4 durable shards").count() == 3);
    cluster
}

/// Makes a node the assigned leader of a queue's shard. The node that declares a queue can lead that shard only because it has won the first
/// election, and the balancer then moves the shard within seconds.
#[track_caller]
pub(crate) fn pin_leader(cluster: &Cluster, queue: &str, number: usize) {
    let command = ["transfer_leadership", queue, NAMES[number]];
    eventually("the node leads the queue", || cluster.node(number).ctl(&command).status.success());
}

/// Publishes one confirmed message to each queue `qN`, and changes the metadata.
#[track_caller]
fn use_all_queues(node: &Node, count: usize, new_queue: &str) {
    let mut client = Wire::open(node);
    client.call(confirm::Select::default());
    for number in 0..count {
        client.publish_with(publish("", &format!("q{number}")), BasicProperties::default().with_delivery_mode(2), "m");
    }
    client.all_confirmed(1..=count as u64);
    client.call(durable(new_queue, FieldTable::default()));
}

fn in_zones(zones: &str, config: &str) -> Cluster {
    let configs: Vec<String> = zones.chars().map(|zone| format!("node_tags.az = {zone}\n{config}")).collect();
    Cluster::start_many(&configs, |_| ())
}

#[test]
fn five_nodes_survive_two_simultaneous_failures() {
    let mut cluster = Cluster::start_many(&vec![String::new(); 5], |_| ());
    await_voters(cluster.node(0), 5);
    declare(cluster.node(0), "q", 2 * SHARDS, &balanced());
    use_all_queues(cluster.node(0), 2 * SHARDS, "before");
    assert_eq!(ctl_json(cluster.node(0), &["cluster_status"])["placement"]["tolerated_node_failures"], 2);
    cluster.kill(0);
    cluster.kill(3);
    use_all_queues(cluster.node(1), 2 * SHARDS, "after");
    Wire::open(cluster.node(4)).has_ready("q0", 2);
}

#[test]
fn a_shard_without_a_majority_fails_readiness_and_prevents_removals() {
    let mut cluster = Cluster::start_many(&vec![String::new(); 4], |_| ());
    let mut reasons = String::new();
    // The metadata has three voters, so it survives the loss of exactly one of these pairs.
    for (down, name, observer) in [([0, 1], "a", 2), ([2, 3], "c", 0)] {
        cluster.start_missing();
        await_voters(cluster.node(observer), 3);
        down.into_iter().for_each(|number| cluster.kill(number));
        let node = cluster.node(observer);
        eventually("the node notices", || {
            let status = ctl_json(node, &["cluster_status"]);
            status["nodes"].as_array().expect("a list").iter().filter(|node| node["running"] == false).count() == 2
        });
        let (_, refusal) = node.ctl_fails(&["forget_cluster_node", name]);
        assert!(refusal.contains("was not removed") && refusal.contains("`problems`"), "{refusal}");
        eventually("one recovery command is advised", || {
            let problems = String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).into_owned();
            problems.contains("warrenmq recover") != problems.contains("recover_shard")
        });
        eventually("readiness fails", || {
            let output = node.ctl(&["check_readiness"]);
            reasons += &String::from_utf8_lossy(&[output.stdout, output.stderr].concat());
            !output.status.success()
        });
    }
    assert!(reasons.contains("lost the majority of their replicas"), "{reasons}");
}

/// `WARRENMQ_EARLIER_BIN` names the binary of an earlier release.
#[test]
fn five_nodes_have_five_voters_after_a_rolling_upgrade() {
    let Some(earlier) = std::env::var_os("WARRENMQ_EARLIER_BIN") else {
        return skipped("no previous release to upgrade from: run `./test previous rust`, or set WARRENMQ_EARLIER_BIN");
    };
    let mut cluster = Cluster::start_many(&vec![String::new(); 5], |setup| setup.binary = Some(earlier.clone().into()));
    // A release that reports no placement has three voters.
    let earlier_voters = if ctl_json(cluster.node(0), &["cluster_status"])["placement"].is_null() { 3 } else { 5 };
    declare(cluster.node(0), "q", SHARDS, &FieldTable::default());
    for number in 0..5 {
        cluster.stop(number);
        use_all_queues(cluster.node((number + 1) % 5), SHARDS, &format!("during{number}"));
        cluster.upgrade(number);
        cluster.start_missing();
        await_voters(cluster.node(number), if number < 4 { earlier_voters } else { 5 });
    }
    cluster.kill(1);
    cluster.kill(2);
    use_all_queues(cluster.node(0), SHARDS, "after");
    Wire::open(cluster.node(4)).has_ready("q0", 6);
}

/// With three voters, only their placement keeps the groups available.
#[test]
fn queues_survive_the_loss_of_each_zone() {
    let mut cluster =
        in_zones("xxyyz", "quorum_queue.member_placement_tag = az\nquorum_queue.initial_cluster_size = 3\n");
    for (round, zone) in [&[0, 1][..], &[2, 3], &[4]].into_iter().enumerate() {
        let survivor = if round == 0 { 4 } else { 0 };
        eventually("the voters are spread over the zones", || {
            let status = ctl_json(cluster.node(survivor), &["cluster_status"]);
            let is_complete = status["nodes"].as_array().expect("a list").iter().all(|it| it["is_complete"] == true);
            is_complete && status["placement"]["voters"] == 3 && status["placement"]["warnings"] == json!([])
        });
        declare(cluster.node(survivor), "q", 2 * SHARDS, &balanced());
        zone.iter().for_each(|number| cluster.kill(*number));
        use_all_queues(cluster.node(survivor), 2 * SHARDS, &format!("new{round}"));
        cluster.start_missing();
    }
    Wire::open(cluster.node(1)).has_ready("q0", 3);
}

#[test]
fn a_zone_with_a_majority_is_reported_once_a_policy_names_the_tag() {
    let cluster = in_zones("xxy", "");
    let node = cluster.node(2);
    declare(node, "q", 1, &FieldTable::default());
    let warning = "The cluster cannot survive the loss of zone az=x";
    assert!(!node.ctl_ok(&["cluster_status"]).contains("Warning"));
    node.ctl_ok(&["set_policy", "zones", ".*", r#"{"member-placement-tag": "az"}"#]);
    eventually("cluster_status warns", || {
        let status = node.ctl_ok(&["cluster_status"]);
        status.contains(warning) && status.contains("Node: c, zone: az=y") && status.matches("Warning").count() == 1
    });
    assert!(String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).contains(warning));
    assert!(!node.ctl_ok(&["list_global_parameters"]).contains("zone_tag"), "the records are internal");
}

#[test]
fn the_leader_locator_comes_from_the_policy_the_argument_or_the_configuration() {
    let cluster = balanced_cluster("queue_leader_locator = balanced\n");
    let node = cluster.node(0);
    let local = table([("x-queue-leader-locator", text("client-local"))]);
    let is_fair = |counts: [usize; 3], total: usize| counts.iter().all(|led| (total / 4..=total * 2 / 5).contains(led));
    declare(node, "config", 60, &FieldTable::default());
    eventually("the queues are spread", || is_fair(led(node, "config"), 60));

    // A slow disk can move leaders away from the node for a while.
    let mut total = 60;
    eventually("the declaring node leads its queues", || {
        let prefix = format!("argument{total}-");
        declare(node, &prefix, SHARDS, &local);
        total += SHARDS;
        led(node, &prefix)[0] == SHARDS
    });

    node.ctl_ok(&["set_policy", "spread", "^policy", r#"{"queue-leader-locator": "balanced"}"#]);
    declare(node, "policy", 2 * total, &local);
    eventually("the totals are even again", || is_fair(led(node, ""), 3 * total));
}

#[test]
fn concurrent_transfers_do_not_undo_each_other() {
    let cluster = balanced_cluster("");
    declare(cluster.node(0), "q", SHARDS, &balanced());
    let before = leaders(cluster.node(0));
    let moved: Vec<_> = before.iter().filter(|(_, leader)| *leader != "c").map(|(queue, _)| queue).take(4).collect();
    thread::scope(|scope| {
        for queue in &moved {
            scope.spawn(|| cluster.node(0).ctl_ok(&["transfer_leadership", queue, "c"]));
        }
    });
    eventually("c leads all four queues", || {
        let after = leaders(cluster.node(0));
        moved.iter().all(|queue| after[*queue] == "c")
    });
}

#[test]
fn a_transferred_leader_stays_until_a_rebalance() {
    let mut cluster = balanced_cluster("");
    declare_on_every_shard(cluster.node(0));
    // The first elections can give each node four shards that are not its own. A rebalance waits for the assigned leaders.
    eventually("the leaders are the assigned ones", || cluster.node(0).ctl(&["rebalance", "all"]).status.success());
    let before = leaders(cluster.node(0));
    let (queue, _) = before.iter().find(|(_, leader)| *leader != "c").expect("the queues are spread");
    eventually("c takes over", || cluster.node(0).ctl(&["transfer_leadership", queue, "c"]).status.success());
    eventually("c leads the queue", || leaders(cluster.node(1))[queue] == "c");

    cluster.stop(2);
    eventually("a node that is down is refused", || !cluster.status(0).contains("Running Nodes\n\na\nb\nc\n"));
    let mut owner = Wire::open(cluster.node(0));
    owner.call(queue_declare("transient").with(|m| m.exclusive = true));
    for (queue, node, reason) in
        [(&**queue, "c", "is down"), (queue, "x", "not a cluster member"), ("transient", "b", "non-durable")]
    {
        let (_, error) = cluster.node(0).ctl_fails(&["transfer_leadership", queue, node]);
        assert!(error.contains(reason), "{error}");
    }
    cluster.start_missing();
    eventually("the choice outlasts a restart", || {
        cluster.status(0).contains("c: leads 5 durable shards") && leaders(cluster.node(0))[queue] == "c"
    });
    cluster.node(1).ctl_ok(&["rebalance", "all"]);
    eventually("the shards are even again", || cluster.status(0).matches("leads 4 durable shards").count() == 3);
}

#[test]
fn rebalance_spreads_queues_by_count_and_by_publish_rate() {
    let cluster = balanced_cluster("");
    let node = cluster.node(0);
    // One queue per shard is balanced by count, so only the publish rate separates two queues of one node.
    declare_on_every_shard(node);
    let mut busy: Vec<String> = Vec::new();
    eventually("a leads four queues", || {
        busy = leaders(node).into_iter().filter(|(_, leader)| leader == "a").map(|(queue, _)| queue).collect();
        busy.len() == 4
    });
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut client = Wire::open(node);
            client.call(confirm::Select::default());
            let deadline = std::time::Instant::now() + 2 * warrenmq_tests::PATIENCE;
            for round in (0..).take_while(|_| !is_done.load(Ordering::Relaxed) && std::time::Instant::now() < deadline)
            {
                (0..100).for_each(|number| _ = client.publish("", &busy[number % 2], "m"));
                client.all_confirmed(round * 100 + 1..=round * 100 + 100);
                thread::sleep(Duration::from_millis(20));
            }
        });
        eventually("the busy queues have different leaders", || {
            node.ctl_ok(&["rebalance", "all"]);
            let leaders = leaders(node);
            leaders[&busy[0]] != leaders[&busy[1]]
        });
        is_done.store(true, Ordering::Relaxed);
    });

    eventually("an idle cluster returns to four shards per node", || {
        node.ctl_ok(&["rebalance", "all"]);
        led(node, "q") == [4; 3]
    });
    declare(node, "local", 60, &FieldTable::default());
    node.ctl_ok(&["rebalance", "all"]);
    eventually("the queues of one node are spread", || led(node, "local").iter().all(|led| *led <= 30));
}

/// With the default election timeout, a node that is silent for five seconds is disconnected and loses its exclusive queues.
#[test]
fn a_longer_election_timeout_tolerates_a_longer_pause() {
    let cluster = Cluster::start_many(&vec!["cluster.election_timeout = 3000\n".to_owned(); 3], |_| ());
    let mut client = Wire::open(cluster.node(0));
    client.call(queue_declare("exclusive").with(|m| m.exclusive = true));
    cluster.node(0).freeze(Duration::from_millis(6500));
    client.has_ready("exclusive", 0);
    for number in [1, 2] {
        let log = cluster.node(number).log();
        assert!(!log.lines().any(|line| line.contains("node down") && line.contains("closed_by_peer=false")), "{log}");
    }
}
