//! One of three nodes is away for a while, as planned or not, while clients are at work: restarts, a process that is stopped, a disk that hangs.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use amq_protocol::protocol::{BasicProperties, confirm};
use tempfile::TempDir;
use warrenmq_tests::bytes::Options;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::load::Books;
use warrenmq_tests::methods::{channel_close, consume, publish, qos, queue_declare};
use warrenmq_tests::power::{Failure, environment, shim, skipped};
use warrenmq_tests::random::Random;
use warrenmq_tests::{Wire, With, eventually, eventually_within};

use crate::catch_up_and_repair::CONFIG;

/// Longer than the patience of those who wait for a leader, and shorter than that of those who wait for clients of a node.
const ASLEEP: Duration = Duration::from_millis(2500);

/// Checks all promises, on a node, once nobody holds anything.
fn check(books: &mut Books, cluster: &Cluster, node: usize, random: &mut Random) {
    cluster.is_whole();
    cluster.has_all_back(node);
    let found = books.check(cluster.node(node), random).unwrap_or_else(|broken| panic!("{broken}"));
    assert!(found.confirmed > 0 && found.settled > 0 && found.declared > 0, "there was some load: {found:?}");
}

/// So briefly that nobody else takes over, and long enough for the node to begin anew with the others.
const STALLED: Duration = Duration::from_millis(400);

#[test]
fn a_consumer_without_acknowledgements_gets_everything_though_its_node_has_stalled() {
    // More than is sent ahead to a consumer.
    const MESSAGES: usize = 3000;
    let cluster = Cluster::start();
    for durable in [true, false] {
        let queue = format!("durable: {durable}");
        let mut publisher = Wire::open(cluster.node(0));
        publisher.call(queue_declare(&queue).with(|m| m.durable = durable));
        publisher.call(confirm::Select::default());
        let mut consumer = Wire::open(cluster.node(1));
        consumer.call(consume(&queue, "tag").with(|m| m.no_ack = true));
        let mut publish_all = |first: usize| {
            for number in first..first + MESSAGES {
                publisher.publish("", &queue, format!("{number} {}", "x".repeat(1000)));
            }
            publisher.all_confirmed(first as u64 + 1..=(first + MESSAGES) as u64);
        };
        cluster.node(1).freeze_while(|| {
            publish_all(0);
            std::thread::sleep(STALLED);
        });
        publish_all(MESSAGES);
        let mut next = 0;
        while next < 2 * MESSAGES {
            let message = consumer.delivery();
            let found: usize = message.text().split(' ').next().and_then(|it| it.parse().ok()).expect("a number");
            // An election on a busy machine repeats the deliveries whose removal was not committed.
            if !(message.method.redelivered && found < next) {
                assert_eq!(found, next, "{queue}");
                next += 1;
            }
        }
    }
}

#[test]
fn a_rolling_restart_loses_nothing_and_clients_of_the_other_nodes_go_on() {
    restart_one_by_one(Cluster::start());
}

/// `WARRENMQ_EARLIER_BIN` names the binary of an earlier release.
#[test]
fn a_cluster_is_upgraded_node_by_node_and_loses_nothing() {
    let Some(earlier) = std::env::var_os("WARRENMQ_EARLIER_BIN") else {
        return skipped("no previous release to upgrade from: run `./test previous rust`, or set WARRENMQ_EARLIER_BIN");
    };
    restart_one_by_one(Cluster::start_as("", |_, setup| setup.binary = Some(earlier.clone().into())));
}

fn restart_one_by_one(mut cluster: Cluster) {
    let mut random = Random::new(3);
    let mut books = Books::default();
    books.declare(cluster.node(0).addr()).expect("the node runs");
    for number in 0..3 {
        let others = [(number + 1) % 3, (number + 2) % 3];
        let loads = others.map(|other| books.long_load(cluster.node(other).addr(), &mut random));
        cluster.stop(number);
        cluster.upgrade(number);
        cluster.start_missing();
        cluster.is_whole();
        eventually("the restarted node lists the version of each node", || {
            let status = cluster.node(number).ctl_ok(&["cluster_status"]);
            status.split(" on WarrenMQ ").skip(1).filter(|rest| rest.starts_with(char::is_numeric)).count() == 3
        });
        loads.into_iter().for_each(|load| books.finish(load));
    }
    check(&mut books, &cluster, 0, &mut random);
    eventually("each node leads its share again", || cluster.status(0).matches("leads 4 durable shards").count() == 3);
}

#[test]
fn nothing_is_lost_when_a_node_sleeps_under_load() {
    let cluster = Cluster::start();
    let mut random = Random::new(5);
    let mut books = Books::default();
    books.declare(cluster.node(0).addr()).expect("the node runs");
    // Each leads some of the queues, and one the metadata.
    let loads = [0, 1, 2].map(|number| books.long_load(cluster.node(number).addr(), &mut random));
    cluster.nodes().iter().for_each(|node| node.freeze(ASLEEP));
    loads.into_iter().for_each(|load| books.finish(load));
    check(&mut books, &cluster, 1, &mut random);
}

/// A cluster whose first node has a disk that misbehaves while a file is there, and that file. `how` is the variable of the shim that names it.
fn with_bad_disk(how: &str) -> Option<(Cluster, TempDir, PathBuf)> {
    configured_with_bad_disk("", how)
}

fn configured_with_bad_disk(config: &str, how: &str) -> Option<(Cluster, TempDir, PathBuf)> {
    let shim = shim()?;
    let directory = tempfile::tempdir().expect("a temporary directory");
    let trouble = directory.path().join("while this is here");
    let cluster = Cluster::start_as(config, |number, setup| {
        if number == 0 {
            let failure = Failure { after: 0, seed: 1, some: false, delay_us: 0, lies: false };
            let data = setup.data_dir.as_ref().expect("each has its own");
            setup.environment = environment(shim, data, &directory.path().join("attic"), &failure);
            setup.environment.push((how.into(), trouble.clone().into()));
            // One blocked worker then stops the node.
            setup.environment.push(("TOKIO_WORKER_THREADS".into(), "1".into()));
        }
    });
    Some((cluster, directory, trouble))
}

/// Publishes so many to each queue; all must be confirmed.
fn publish_to(c: &mut Wire, queues: &[&str], count: u64) {
    c.open_channel(2).on(2).call(confirm::Select::default());
    for number in 0..count {
        for queue in queues {
            let persistent = BasicProperties::default().with_delivery_mode(2);
            c.publish_with(publish("", queue), persistent, format!("{number}"));
        }
    }
    c.all_confirmed(1..=count * queues.len() as u64);
    c.call(channel_close());
    c.on(1);
}

#[test]
fn a_node_whose_disk_hangs_hands_over_and_keeps_nobody_else_waiting() {
    let Some((cluster, _directory, hanging)) = with_bad_disk("PF_HANG_SYNC") else { return };
    let [mut own, mut c] = [0, 1].map(|number| Wire::open(cluster.node(number)));
    // A queue is led by the node that declares it: of one the node leads, of the other it follows.
    own.call(queue_declare("led").with(|m| m.durable = true));
    c.call(queue_declare("followed").with(|m| m.durable = true));
    own.call(confirm::Select::default());
    fs::write(&hanging, "").expect("the test's own file");
    publish_to(&mut c, &["followed", "led"], 20);
    eventually("it leads nothing", || cluster.status(1).contains("a: leads 0 durable shards"));
    let check = |number: usize| cluster.node(number).ctl(&["-q", "check_local_alarms"]);
    let said = || String::from_utf8(check(0).stderr).expect("text");
    eventually("it says why", || said().contains("frozen disk alarm on node"));
    eventually("so do others", || cluster.node(1).ctl_ok(&["cluster_status"]).contains("frozen disk"));
    assert!(check(1).status.success(), "that is not its own");
    // Its own clients may have to wait for it.
    for queue in ["followed", "led"] {
        own.publish_with(publish("", queue), BasicProperties::default().with_delivery_mode(2), "late");
    }
    fs::remove_file(&hanging).expect("the test's own file");
    own.all_confirmed(1..=2);
    cluster.is_whole();
    eventually("the alarm ends", || check(0).status.success());
    ["led", "followed"].iter().for_each(|queue| own.has_ready(queue, 21));
}

#[test]
fn a_node_whose_disk_hangs_answers_clients_after_it_is_offered_a_snapshot() {
    let Some((cluster, _directory, hanging)) = configured_with_bad_disk(CONFIG, "PF_HANG_SYNC") else { return };
    let [mut own, mut other] = [0, 1].map(|number| Wire::open(cluster.node(number)));
    other.call(queue_declare("load").with(|m| m.durable = true));
    other.call(confirm::Select::default());
    cluster.is_whole();
    fs::write(&hanging, "").expect("the test's own file");
    let mut tag = 0;
    eventually("the leader has compacted its log", || {
        tag += 1;
        other.publish("", "load", "x".repeat(500_000)).all_confirmed(tag..=tag);
        assert!(other.take_text("load").is_some());
        cluster.node(0).log().contains("receiving a snapshot from the leader")
    });
    eventually("the alarm is set", || cluster.node(0).log().contains("frozen disk alarm set"));
    // Most requests can wait for the metadata, which needs the disk. This one needs only a worker.
    for _ in 0..100 {
        tag += 1;
        other.publish("", "load", "kept").all_confirmed(tag..=tag);
        own.call(qos(1));
    }
    fs::remove_file(&hanging).expect("the test's own file");
    cluster.is_whole();
    // The node has closed `own` if it has needed a metadata snapshot too.
    Wire::open(cluster.node(0)).has_ready("load", 100);
}

#[test]
fn a_snapshot_for_a_frozen_disk_does_not_keep_the_leader_from_freeing_space() {
    let Some((cluster, _directory, hanging)) = configured_with_bad_disk(CONFIG, "PF_HANG_SYNC") else { return };
    // The client gets no `connection.blocked`.
    let mut client = Wire::open_with(cluster.node(1), &Options { capabilities: &[], ..Options::default() });
    client.call(queue_declare("load").with(|m| m.durable = true));
    client.call(confirm::Select::default());
    cluster.is_whole();
    fs::write(&hanging, "").expect("the test's own file");
    let healthy = [1, 2].map(|number| cluster.node(number));
    // The first compaction starts a snapshot transfer, which cannot end.
    for round in 0..2 {
        for tag in round * 60 + 1..=(round + 1) * 60 {
            client.publish("", "load", "x".repeat(500_000)).all_confirmed(tag..=tag);
            assert!(client.take_text("load").is_some());
        }
        for node in healthy {
            node.ctl_ok(&["set_disk_free_limit", "1000000GB"]);
            let files = || fs::read_dir(node.data_dir().join("log")).expect("the log exists").flatten();
            // The metadata group keeps its entries for a lagging node for some time.
            eventually_within(Duration::from_secs(120), "the consumed messages are freed", || {
                files().filter_map(|file| Some(file.metadata().ok()?.len())).sum::<u64>() < 15 << 20
            });
            node.ctl_ok(&["set_disk_free_limit", "50MB"]);
        }
    }
    fs::remove_file(&hanging).expect("the test's own file");
    cluster.is_whole();
}

#[test]
fn missed_entries_are_not_throttled_while_the_other_follower_has_a_frozen_disk() {
    let config = "catch_up.max_rate = 1KiB\n";
    let Some((mut cluster, _directory, hanging)) = configured_with_bad_disk(config, "PF_HANG_SYNC") else { return };
    let mut client = Wire::open(cluster.node(1));
    client.call(queue_declare("q").with(|m| m.durable = true));
    client.call(confirm::Select::default());
    cluster.is_whole();
    eventually("node b leads", || cluster.node(1).ctl(&["transfer_leadership", "q", "b"]).status.success());
    cluster.stop(2);
    (1..=40).for_each(|tag| client.publish("", "q", "x".repeat(500_000)).all_confirmed(tag..=tag));
    cluster.start_one(2);
    fs::write(&hanging, "").expect("the test's own file");
    client.publish("", "q", "needs node c").all_confirmed(41..=41);
}

#[test]
fn a_reset_does_not_leave_a_majority_that_needs_a_frozen_disk() {
    let Some((mut cluster, _directory, hanging)) = with_bad_disk("PF_HANG_SYNC") else { return };
    let mut client = Wire::open(cluster.node(1));
    client.call(queue_declare("q").with(|m| m.durable = true));
    cluster.is_whole();
    fs::write(&hanging, "").expect("the test's own file");
    publish_to(&mut client, &["q"], 1);
    eventually("the alarm is known", || cluster.node(1).ctl_ok(&["cluster_status"]).contains("frozen disk"));
    eventually("it leads nothing", || cluster.status(1).contains("a: leads 0 durable shards"));
    let leaving = cluster.node(2);
    leaving.ctl_ok(&["stop_app"]);
    let (_, refusal) = leaving.ctl_fails(&["reset", "--timeout", "20"]);
    assert!(refusal.contains("nothing was changed"), "{refusal}");
    leaving.ctl_ok(&["start_app"]);
    publish_to(&mut Wire::open(cluster.node(1)), &["q"], 1);
    cluster.kill(2);
    eventually("the outage is reported, and no removal is recommended", || {
        let problems = String::from_utf8_lossy(&cluster.node(1).ctl(&["problems"]).stdout).into_owned();
        problems.contains("a majority needs the frozen disk of node a") && !problems.contains("forget_cluster_node")
    });
    let node = cluster.node(1);
    let names_disk =
        |text: &str| text.contains("a majority needs the frozen disk of node a") && !text.contains("recover");
    eventually("the status names the disk", || names_disk(&node.ctl_ok(&["cluster_status"])));
    let (_, refusal) = node.ctl_fails(&["forget_cluster_node", "c"]);
    assert!(refusal.contains("was not removed") && names_disk(&refusal), "{refusal}");
    let (_, reason) = node.ctl_fails(&["check_readiness"]);
    assert!(reason.contains("a majority needs a node with a frozen disk"), "{reason}");
    fs::remove_file(&hanging).expect("the test's own file");
}

#[test]
fn a_connected_node_that_lags_does_not_count_towards_a_quorum() {
    let Some((cluster, _directory, hanging)) = with_bad_disk("PF_HANG_SYNC") else { return };
    let node = cluster.node(1);
    let mut client = Wire::open(node);
    client.call(queue_declare("q").with(|m| m.durable = true));
    cluster.is_whole();
    fs::write(&hanging, "").expect("the test's own file");
    publish_to(&mut client, &["q"], 20);
    eventually("the lag is reported", || {
        let status = node.ctl_ok(&["cluster_status", "--formatter", "json"]);
        let lagging = &serde_json::from_str::<serde_json::Value>(&status).expect("JSON")["nodes"][0];
        lagging["running"] == true && lagging["has_all_data"] == false && lagging["replication_lag"].as_u64() > Some(0)
    });
    let (code, output) = node.ctl_fails(&["check_if_node_is_quorum_critical"]);
    assert!(code == 69 && output.contains("queue 'q'"), "{output}");
    assert_eq!(node.ctl_fails(&["await_online_quorum_plus_one", "-t", "0.1"]).0, 69);
    fs::remove_file(&hanging).expect("the test's own file");
    node.ctl_ok(&["await_online_quorum_plus_one", "-t", "30"]);
}

/// After a sync that failed nobody knows what is on the device. A node that is alone goes on with consumers; here its clients have other nodes, and
/// would wait for ever at this one.
#[test]
fn a_node_whose_disk_fails_ends_and_the_others_go_on() {
    let Some((mut cluster, _directory, failing)) = with_bad_disk("PF_FAIL_SYNC") else { return };
    let [mut lost, mut c] = [0, 1].map(|number| Wire::open(cluster.node(number)));
    for (c, queue) in [(&mut lost, "led"), (&mut c, "followed")] {
        c.call(queue_declare(queue).with(|m| m.durable = true));
        publish_to(c, &[queue], 20);
    }
    fs::write(&failing, "").expect("the test's own file");
    publish_to(&mut c, &["followed", "led"], 20);
    assert_eq!(lost.connection_close().reply_code, 320);
    let said = cluster.gives_up(0);
    assert!(said.contains("warrenmq: this cluster node has failed: the write-ahead log has stopped"), "{said}");
    publish_to(&mut c, &["followed", "led"], 20);
    fs::remove_file(&failing).expect("the test's own file");
    cluster.start_missing();
    cluster.is_whole();
    let mut back = Wire::open(cluster.node(0));
    ["led", "followed"].iter().for_each(|queue| back.has_ready(queue, 60));
}
