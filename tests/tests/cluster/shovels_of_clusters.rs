//! A shovel of a cluster runs on one node, and goes on with another when that is killed.

use std::collections::BTreeSet;
use std::time::Duration;

use amq_protocol::protocol::{BasicProperties, confirm};
use rustix::process::Signal;
use serde_json::{Value, json};
use warrenmq_tests::clock::FakeClock;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::http::{Http, WITH_API};
use warrenmq_tests::methods::{consume, publish, queue_declare};
use warrenmq_tests::power::skipped;
use warrenmq_tests::{Node, Wire, With, eventually, eventually_within};

const MESSAGES: u64 = 5000;

/// The nodes on which the shovel runs, as one of them says it.
fn places(node: &Node) -> Vec<String> {
    let listed = node.ctl_ok(&["shovel_status", "--formatter", "json", "-q"]);
    let rows: Value = serde_json::from_str(&listed).expect("JSON");
    let running = rows.as_array().into_iter().flatten().filter(|row| row["state"] == "running");
    running.filter_map(|row| row["node"].as_str().map(str::to_owned)).collect()
}

#[test]
fn a_shovel_moves_when_its_node_is_killed_and_loses_nothing() {
    let mut cluster = Cluster::start();
    let mut c = Wire::open(cluster.node(0));
    c.call(queue_declare("out").with(|m| m.durable = true));
    let value = json!({"src-uri": "amqp://", "src-queue": "out", "dest-uri": "amqp://", "dest-queue": "in", "reconnect-delay": 0.2});
    cluster.node(0).ctl_ok(&["set_parameter", "shovel", "s", &value.to_string()]);
    eventually("it runs on one node", || places(cluster.node(0)).len() == 1);
    let before = places(cluster.node(0)).remove(0);
    let names = cluster.nodes().map(|node| node.ctl_ok(&["eval", "node()."]).trim().trim_matches('\'').to_owned());
    let killed = names.iter().position(|name| *name == before).expect("one of the three");
    let left = (killed + 1) % 3;
    let mut c = Wire::open(cluster.node(left));
    c.call(confirm::Select { nowait: false });
    for number in 1..=MESSAGES {
        let persistent = BasicProperties::default().with_delivery_mode(2);
        c.publish_with(publish("", "out"), persistent, number.to_string());
        if number == MESSAGES / 2 {
            cluster.kill(killed);
        }
    }
    eventually("it runs elsewhere", || {
        let places = places(cluster.node(left));
        places.len() == 1 && places[0] != before
    });
    let mut c = Wire::open(cluster.node(left));
    eventually("all messages arrive", || {
        let listed = cluster.node(left).ctl_ok(&["list_queues", "name", "messages", "-s"]);
        listed.lines().any(|line| line == "out\t0")
    });
    // Those that were on their way when the node was killed may have come twice.
    let count = c.ready("in");
    c.call(consume("in", "all"));
    let arrived: BTreeSet<String> = (0..count).map(|_| c.delivery().text().to_owned()).collect();
    assert_eq!(arrived.len() as u64, MESSAGES);
}

#[test]
fn a_shovel_runs_on_two_of_four_nodes_that_are_a_majority_of_the_voters() {
    let mut cluster =
        Cluster::start_many(&vec!["cluster.lost_after = 4000\ncluster.replication_factor = 4\n".to_owned(); 4], |_| ());
    eventually("all nodes have their roles", || cluster.status(0).matches("has all data").count() == 4);
    cluster.kill(3);
    eventually("the remaining nodes are the voters", || {
        let listed = cluster.node(2).ctl_ok(&["list_shards", "--formatter", "json"]);
        let shards: Vec<Value> = serde_json::from_str(&listed).expect("JSON");
        let mut voters = shards.iter().filter_map(|shard| shard["voters"].as_array()).flatten();
        !voters.any(|name| name.as_str().is_some_and(|name| name.starts_with('d')))
            && cluster.node(2).ctl(&["check_if_node_is_quorum_critical"]).status.success()
    });
    cluster.kill(2);
    let (node, value) =
        (cluster.node(0), json!({"src-uri": "amqp://", "src-queue": "out", "dest-uri": "amqp://", "dest-queue": "in"}));
    eventually("the shovel is defined", || {
        node.ctl(&["set_parameter", "shovel", "s", &value.to_string()]).status.success()
    });
    eventually("it runs on one node", || places(node).len() == 1);
}

#[test]
fn a_shovel_takes_no_message_while_its_local_destination_has_no_queue() {
    let (source, node) = (Node::start(), Node::start());
    let mut publisher = Wire::open(&source);
    publisher.call(queue_declare("out").with(|m| m.durable = true));
    publisher.publish("", "out", "order");
    publisher.has_ready("out", 1);
    let value = json!({"src-uri": source.url(), "src-queue": "out", "dest-uri": "amqp://", "dest-exchange": "", "dest-exchange-key": "in"});
    node.ctl_ok(&["set_parameter", "shovel", "s", &value.to_string()]);
    eventually("the shovel waits", || node.log().contains("its destination has no queues"));
    assert_eq!(publisher.ready("out"), 1);
    let mut consumer = Wire::open(&node);
    consumer.call(queue_declare("in").with(|m| m.durable = true));
    consumer.has_ready("in", 1);
}

#[test]
fn a_shovel_does_not_wait_for_a_queue_behind_a_delayed_exchange() {
    let (source, node) = (Node::start(), Node::start_with(WITH_API));
    let mut publisher = Wire::open(&source);
    publisher.call(queue_declare("out").with(|m| m.durable = true));
    publisher.publish("", "out", "order").has_ready("out", 1);
    let exchange = json!({"type": "x-delayed-message", "durable": true, "arguments": {"x-delayed-type": "fanout"}});
    Http::of(&node).done("PUT", "/api/exchanges/%2F/later", &exchange.to_string());
    let value = json!({"src-uri": source.url(), "src-queue": "out", "dest-uri": "amqp://", "dest-exchange": "later"});
    node.ctl_ok(&["set_parameter", "shovel", "s", &value.to_string()]);
    publisher.has_ready("out", 0);
}

#[test]
fn a_node_runs_no_shovel_during_its_reset() {
    let cluster = Cluster::start();
    let value = json!({"src-uri": "amqp://", "src-queue": "out", "dest-uri": "amqp://", "dest-queue": "in"});
    (0..12)
        .for_each(|it| _ = cluster.node(0).ctl_ok(&["set_parameter", "shovel", &format!("s{it}"), &value.to_string()]));
    let node = cluster.node(2);
    eventually("the node runs a shovel", || node.log().contains("Shovel s"));
    node.ctl_ok(&["stop_app"]);
    let logged = node.log().len();
    node.ctl_ok(&["reset"]);
    assert!(!node.log()[logged..].contains("Shovel s"), "{}", node.log());
}

#[test]
fn a_new_node_does_not_take_over_a_shovel_with_a_temporary_source_queue() {
    const SHOVELS: usize = 24;
    const COUNT: u64 = 20;
    let mut cluster = Cluster::start();
    let node = cluster.node(0);
    node.ctl_ok(&["set_policy", "full", "^in", r#"{"max-length":1,"overflow":"reject-publish"}"#]);
    for number in 0..SHOVELS {
        let value = json!({"src-uri": "amqp://", "src-exchange": "amq.fanout", "dest-uri": "amqp://", "dest-queue": format!("in{number}")});
        node.ctl_ok(&["set_parameter", "shovel", &format!("exchange{number}"), &value.to_string()]);
        // These shovels move, which shows that all nodes have applied the new placement.
        let value = json!({"src-uri": "amqp://", "src-queue": format!("from{number}"), "dest-uri": "amqp://", "dest-queue": "to"});
        node.ctl_ok(&["set_parameter", "shovel", &format!("queue{number}"), &value.to_string()]);
    }
    eventually("all shovels run", || places(node).len() == 2 * SHOVELS);
    let mut client = Wire::open(node);
    client.call(confirm::Select::default());
    (0..COUNT).for_each(|number| _ = client.publish("amq.fanout", "", number.to_string()));
    client.all_confirmed(1..=COUNT);

    crate::scaling::join(&mut cluster, "d", "", 0);
    let node = cluster.node(0);
    eventually("the other shovels have moved", || {
        let places = places(node);
        places.len() == 2 * SHOVELS && places.iter().any(|place| place.starts_with('d'))
    });
    node.ctl_ok(&["clear_policy", "full"]);
    for number in 0..SHOVELS {
        eventually("the backlog arrives", || u64::from(client.ready(&format!("in{number}"))) >= COUNT);
    }

    cluster.kill(1);
    eventually("the shovels of a failed node move", || {
        let places = places(cluster.node(0));
        places.len() == 2 * SHOVELS && !places.iter().any(|place| place.starts_with('b'))
    });
}

#[test]
fn a_static_shovel_runs_on_one_of_the_nodes_that_have_it() {
    const SHOVELS: usize = 24;
    let shovel = |number| {
        format!(
            r#"{{s{number}, [{{source, [{{uris, ["amqp://"]}}, {{queue, <<"from">>}}]}}, {{destination, [{{uris, ["amqp://"]}}]}}, {{reconnect_delay, 1}}]}}"#
        )
    };
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let shovels: Vec<String> = (0..SHOVELS).map(shovel).collect();
    std::fs::write(&file, format!("[{{rabbitmq_shovel, [{{shovels, [{}]}}]}}].", shovels.join(","))).expect("written");
    let mut cluster = Cluster::start_as("", |number, setup| {
        setup.environment.extend((number < 2).then(|| ("RABBITMQ_ADVANCED_CONFIG_FILE".into(), file.path().into())));
    });
    Wire::open(cluster.node(2)).call(queue_declare("from").with(|m| m.durable = true));
    eventually("each shovel runs once", || places(cluster.node(2)).len() == SHOVELS);
    cluster.kill(0);
    eventually("all shovels run on the other node that has them", || {
        let places = places(cluster.node(2));
        places.len() == SHOVELS && places.iter().all(|place| place.starts_with('b'))
    });
}

#[test]
fn a_slow_node_does_not_delay_the_move_of_a_shovel_with_a_temporary_source_queue() {
    const SHOVELS: usize = 24;
    let (mut cluster, proxies) = Cluster::start_with_proxies("cluster.election_timeout = 4000\n", |_| {});
    let value = json!({"src-uri": "amqp://", "src-exchange": "amq.fanout", "dest-uri": "amqp://", "dest-queue": "to"});
    for number in 0..SHOVELS {
        cluster.node(0).ctl_ok(&["set_parameter", "shovel", &format!("s{number}"), &value.to_string()]);
        eventually("the shovel runs", || places(cluster.node(0)).len() == number + 1);
    }
    proxies.delay((2, 0), Duration::from_millis(800));
    cluster.stop(1);
    eventually("the shovels of the stopped node move", || places(cluster.node(0)).len() == SHOVELS);
}

/// Defines shovels with a temporary source queue, and waits until they run.
fn start_exchange_shovels(node: &Node, count: usize) {
    for number in 0..count {
        let value = json!({"src-uri": "amqp://", "src-exchange": "amq.fanout", "dest-uri": "amqp://", "dest-queue": format!("in{number}")});
        node.ctl_ok(&["set_parameter", "shovel", &format!("exchange{number}"), &value.to_string()]);
    }
    eventually("all shovels run", || places(node).len() == count);
}

#[test]
fn the_age_of_a_shovel_does_not_depend_on_the_clock_of_its_node() {
    let Some(clock) = FakeClock::new() else { return };
    let cluster = Cluster::start_as("", |number, setup| {
        if number == 0 {
            clock.install(setup);
        }
    });
    clock.set_error(-1000 * crate::clocks::DAY_SECONDS);
    start_exchange_shovels(cluster.node(1), 24);
    let listed = cluster.node(1).ctl_ok(&["shovel_status", "--formatter", "json", "-q"]);
    let rows: Vec<Value> = serde_json::from_str(&listed).expect("JSON");
    let years =
        rows.iter().map(|row| row["last_changed"].as_str().and_then(|it| it[..4].parse().ok()).expect("a year"));
    let years: BTreeSet<u32> = years.collect();
    assert!(years.last().zip(years.first()).is_some_and(|(last, first)| last - first <= 1), "{listed}");
}

#[test]
fn a_shovel_with_a_temporary_source_queue_runs_once_beside_an_earlier_release() {
    const SHOVELS: usize = 24;
    let Some(earlier) = std::env::var_os("WARRENMQ_EARLIER_BIN") else {
        return skipped("no previous release to upgrade from: run `./test previous rust`, or set WARRENMQ_EARLIER_BIN");
    };
    let mut cluster =
        Cluster::start_as("", |number, setup| setup.binary = (number == 1).then(|| earlier.clone().into()));
    cluster.stop(1);
    start_exchange_shovels(cluster.node(0), SHOVELS);
    cluster.start_one(1);
    eventually("the earlier release has taken over its shovels", || {
        let places = places(cluster.node(0));
        places.len() == SHOVELS && places.iter().any(|place| place.starts_with('b'))
    });
}

#[test]
fn a_shovel_on_a_node_with_outdated_metadata_does_not_displace_the_working_one() {
    const SHOVELS: usize = 24;
    const COUNT: u64 = 20;
    const NAMES: [&str; 4] = ["a", "b", "c", "d"];
    /// Longer than a comparison interval and the conflict that stops an instance.
    const PARTITION: Duration = Duration::from_secs(18);
    let (cluster, proxies) = Cluster::start_named_with_proxies(&NAMES, "");
    eventually("all nodes have their roles", || cluster.status(0).matches("has all data").count() == 4);
    cluster.node(0).ctl_ok(&["set_policy", "full", "^in", r#"{"max-length":1,"overflow":"reject-publish"}"#]);
    start_exchange_shovels(cluster.node(0), SHOVELS);
    let leader = crate::mqtt::metadata_leader_of(&cluster, NAMES.len());
    let [paused, second, third] = [1, 2, 3].map(|step| (leader + step) % NAMES.len());
    let node = cluster.node(leader);
    cluster.node(paused).signal(Signal::STOP);
    proxies.sever(paused, leader);
    eventually_within(Duration::from_secs(90), "the shovels of the paused node have moved", || {
        let queues = node.ctl(&["list_queues", "name", "--silent"]);
        let temporary = String::from_utf8_lossy(&queues.stdout).matches("amq.gen-").count();
        temporary == SHOVELS && places(node).len() == SHOVELS
    });
    let mut client = Wire::open(node);
    client.call(confirm::Select::default());
    (0..COUNT).for_each(|number| _ = client.publish("amq.fanout", "", number.to_string()));
    client.all_confirmed(1..=COUNT);

    // Each node then lacks one link, so no other node takes over the metadata.
    proxies.sever(second, third);
    cluster.node(paused).signal(Signal::CONT);
    // The duration is the fault. Nothing observable may happen in that time.
    std::thread::sleep(PARTITION);
    proxies.unblock(&[(paused, leader), (leader, paused), (second, third), (third, second)]);
    eventually("the policy is cleared", || node.ctl(&["clear_policy", "full"]).status.success());
    for number in 0..SHOVELS {
        eventually("the backlog arrives", || u64::from(client.ready(&format!("in{number}"))) >= COUNT);
    }
}

#[test]
fn an_election_starts_no_second_instance_of_a_shovel() {
    const SHOVELS: usize = 36;
    let mut cluster = Cluster::start_with("cluster.election_timeout = 3000\n");
    cluster.is_whole();
    let restarted = (crate::mqtt::metadata_leader(&cluster) + 1) % 3;
    cluster.stop(restarted);
    start_exchange_shovels(cluster.node((restarted + 1) % 3), SHOVELS);
    cluster.start_one(restarted);
    cluster.is_whole();
    let leader = crate::mqtt::metadata_leader(&cluster);
    let healthy: Vec<&Node> = (0..3).filter(|it| *it != leader).map(|it| cluster.node(it)).collect();
    let connections = || healthy.iter().map(|node| node.log().matches("shovel connected").count()).sum::<usize>();
    cluster.node(leader).signal(Signal::STOP);
    eventually_within(Duration::from_secs(90), "the shovels of the leader have moved", || connections() >= SHOVELS);
    eventually_within(Duration::from_secs(90), "each shovel runs once", || places(healthy[0]).len() == SHOVELS);
    assert_eq!(connections(), SHOVELS);
}

#[test]
fn a_restarted_node_starts_no_shovel_of_a_member_that_it_reaches_late() {
    const SHOVELS: usize = 24;
    let (mut cluster, proxies) = Cluster::start_with_proxies("", |_| {});
    cluster.is_whole();
    let leader = crate::mqtt::metadata_leader(&cluster);
    let [restarted, late] = [1, 2].map(|step| (leader + step) % 3);
    cluster.stop(restarted);
    start_exchange_shovels(cluster.node(leader), SHOVELS);
    let link = [(restarted, late), (late, restarted)];
    proxies.block(&link);
    cluster.start_one(restarted);
    assert_eq!(places(cluster.node(leader)).len(), SHOVELS);
    proxies.unblock(&link);
    cluster.is_whole();
    cluster.stop(late);
    eventually("the restarted node runs shovels", || {
        let places = places(cluster.node(leader));
        places.len() == SHOVELS && places.iter().collect::<BTreeSet<_>>().len() == 2
    });
}
