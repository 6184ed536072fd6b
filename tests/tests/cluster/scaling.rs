//! Shards on subsets of nodes: growing, shrinking, replacing a node, recovering a shard, added shards and the standby.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use amq_protocol::protocol::confirm;
use amq_protocol::types::AMQPValue;
use rustix::process::Signal;
use serde_json::{Value, json};
use warrenmq_tests::cluster::{Cluster, free_address};
use warrenmq_tests::disk::SmallDisk;
use warrenmq_tests::http::{Http, WITH_API};
use warrenmq_tests::methods::{
    ack, consume, queue_bind, queue_declare, queue_delete, queue_purge, reject, table, text,
};
use warrenmq_tests::node::binary;
use warrenmq_tests::power::{Failure, environment, shim, skipped};
use warrenmq_tests::{Node, Setup, Starting, Wire, With, eventually, eventually_within};

use crate::catch_up_and_repair::files;

/// Twelve shards keep the tests short.
pub(crate) const FACTOR_3: &str = "cluster.replication_factor = 3\ncluster.shards = 12\n";
const WITH_METRICS: &str = "prometheus.tcp.ip = 127.0.0.1\nprometheus.tcp.port = 0\n";
pub(crate) const QUEUES: usize = 12;

pub(crate) fn start(nodes: usize, config: &str) -> Cluster {
    Cluster::start_many(&vec![config.to_owned(); nodes], |_| ())
}

pub(crate) fn number_of(name: &str) -> usize {
    usize::from(name.as_bytes()[0] - b'a')
}

pub(crate) fn shards(node: &Node) -> Vec<Value> {
    serde_json::from_str(&node.ctl_ok(&["list_shards", "--formatter", "json"])).expect("JSON")
}

/// The CLI prints an empty name for a shard without a leader.
pub(crate) fn leader_of(shard: &Value) -> Option<usize> {
    shard["leader"].as_str().filter(|name| !name.is_empty()).map(number_of)
}

/// Returns the first listing in which `count` shards have a leader.
#[track_caller]
fn await_leaders(node: &Node, count: usize) -> Vec<Value> {
    let mut all = Vec::new();
    eventually("all shards have a leader", || {
        all = shards(node);
        all.iter().filter(|shard| leader_of(shard).is_some()).count() == count
    });
    all
}

/// Waits until an added shard takes queues. Its record then names no founders.
#[track_caller]
pub(crate) fn await_added_shards(node: &Node, count: usize) {
    await_leaders(node, count);
    let (mut client, mut probes) = (Wire::open(node), 0..);
    eventually("added shards take new queues", || {
        let name = format!("probe{}", probes.next().expect("a number"));
        let arguments = table([("x-queue-leader-locator", text("balanced"))]);
        client.call(queue_declare(&name).with(|m| (m.durable, m.arguments) = (true, arguments)));
        shards(node)[12..].iter().any(|shard| shard["queues"] != 0)
    });
}

/// The node names without their hosts.
pub(crate) fn names(list: &Value) -> Vec<&str> {
    list.as_array().expect("a list").iter().map(|name| &name.as_str().expect("a name")[..1]).collect()
}

/// Waits until all moves are complete, and exactly the nodes with these one-letter names have replicas.
#[track_caller]
pub(crate) fn await_placement(node: &Node, nodes: &str, factor: usize) -> Vec<Value> {
    let is_placed = |all: &[Value]| {
        let used: BTreeSet<&str> = all.iter().flat_map(|shard| names(&shard["replicas"])).collect();
        let is_done = |shard: &Value| {
            shard["replicas"] == shard["target"]
                && names(&shard["replicas"]).len() == factor
                && names(&shard["voters"]).len() >= factor.min(3)
                && leader_of(shard).is_some()
        };
        used.into_iter().collect::<String>() == nodes && all.iter().all(is_done)
    };
    let mut all = shards(node);
    // The timeout applies to each step of progress, because the number of moves varies.
    while !is_placed(&all) {
        let before = all.clone();
        eventually(&format!("the placement changes from {before:?}"), || {
            all = shards(node);
            let layout = |it: &Value| ["replicas", "target", "voters"].map(|field| it[field].clone());
            is_placed(&all) || !all.iter().map(layout).eq(before.iter().map(layout))
        });
    }
    all
}

/// Declares the queues `q0`, `q1` and so on with the locator `balanced`.
#[track_caller]
fn declare_balanced(client: &mut Wire, queues: usize) -> Vec<String> {
    let names: Vec<String> = (0..queues).map(|number| format!("q{number}")).collect();
    for queue in &names {
        let arguments = table([("x-queue-leader-locator", text("balanced"))]);
        client.call(queue_declare(queue).with(|m| (m.durable, m.arguments) = (true, arguments)));
    }
    names
}

/// Waits until the shards report `total` queues. Returns the number of queues in each shard.
#[track_caller]
fn await_queue_counts(node: &Node, total: usize) -> Vec<u64> {
    let mut counts: Vec<u64> = Vec::new();
    eventually("the shards report their queues", || {
        counts = shards(node).iter().map(|shard| shard["queues"].as_u64().unwrap_or(0)).collect();
        counts.iter().sum::<u64>() == total as u64
    });
    counts
}

/// Declares the queues `q0` to `q11` until their numbers per shard meet a condition. A new queue avoids a shard whose leader is changing,
/// so that can take several attempts.
#[track_caller]
fn declare_until(node: &Node, what: &str, condition: impl Fn(&[u64]) -> bool) {
    let mut client = Wire::open(node);
    eventually(what, || {
        let names = declare_balanced(&mut client, QUEUES);
        let is_met = condition(&await_queue_counts(node, QUEUES));
        if !is_met {
            names.iter().for_each(|queue| _ = client.call(queue_delete(queue)));
            await_queue_counts(node, 0);
        }
        is_met
    });
}

/// Declares the queues `q0` to `q11`, one on each shard. The cluster must have no other queues.
#[track_caller]
pub(crate) fn declare_on_every_shard(node: &Node) {
    declare_until(node, "each shard has one queue", |counts| !counts.contains(&0));
}

/// Declares the queues `q0` to `q11`, at least one of them on shard 0. The cluster must have no other queues.
#[track_caller]
pub(crate) fn declare_with_first_shard(node: &Node) {
    declare_until(node, "shard 0 has a queue", |counts| counts[0] > 0);
}

/// Declares the queues `q0`, `q1` and so on, usually one per shard in a new cluster, and publishes `body` to each.
#[track_caller]
pub(crate) fn publish_to_all(node: &Node, queues: usize, body: &str) {
    let mut client = Wire::open(node);
    let names = declare_balanced(&mut client, queues);
    client.call(confirm::Select::default());
    names.iter().for_each(|queue| _ = client.publish("", queue, body));
    client.all_confirmed(1..=queues as u64);
}

#[track_caller]
fn drain(node: &Node, queue: &str) -> Vec<String> {
    let mut client = Wire::open(node);
    let bodies = std::iter::from_fn(|| client.take_text(queue)).collect();
    client.close();
    bodies
}

#[track_caller]
pub(crate) fn assert_all_have(node: &Node, queues: usize, bodies: &[&str]) {
    (0..queues).for_each(|number| assert_eq!(drain(node, &format!("q{number}")), bodies, "q{number}"));
}

#[track_caller]
pub(crate) fn join(cluster: &mut Cluster, name: &str, config: &str, seed: usize) {
    let number = cluster.start_one_single(name, config);
    for command in [&["stop_app"][..], &["reset"], &["join_cluster", cluster.address(seed)], &["start_app"]] {
        cluster.node(number).ctl_ok(command);
    }
}

/// Runs `warrenmq recover` for a stopped node. Returns whether it succeeded, and its output.
pub(crate) fn recover(cluster: &Cluster, number: usize, options: &[&str]) -> (bool, String) {
    let setup = cluster.setup(number);
    let secret = setup.arguments.iter().skip_while(|word| *word != "--cluster-secret-file").take(2);
    let mut command = Command::new(binary());
    command.args(["recover", "--yes", "--data-dir"]).arg(setup.data_dir.as_ref().expect("it has one"));
    let output = command.args(secret).args(options).output().expect("the binary runs");
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8"))
}

#[test]
fn imported_queues_are_spread_before_the_last_listed_node_has_joined() {
    const IMPORTED: u64 = 24;
    let queue = |number: u64| json!({"name": format!("q{number}"), "vhost": "/", "durable": true});
    let queues: Vec<Value> = (0..IMPORTED).map(queue).collect();
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let definitions = json!({"vhosts": [{"name": "/"}], "queues": queues});
    std::fs::write(file.path(), definitions.to_string()).expect("the file is written");
    let mut configs = vec![FACTOR_3.to_owned(); 3];
    configs[0] = format!("{FACTOR_3}load_definitions = {}\n", file.path().display());
    let absent = format!(",d={}", free_address());
    let cluster = Cluster::start_many(&configs, |setup| {
        let flag = setup.arguments.iter().position(|word| word == "--peers").expect("the node has peers");
        setup.arguments[flag + 1].push(&absent);
    });

    let mut counts: Vec<u64> = Vec::new();
    eventually("the shards report all queues", || {
        counts = shards(cluster.node(0)).iter().filter_map(|shard| shard["queues"].as_u64()).collect();
        counts.iter().sum::<u64>() == IMPORTED
    });
    // One node leads at most four of the twelve shards.
    assert!(counts.iter().filter(|count| **count > 0).count() > 6, "{counts:?}");
}

#[test]
fn a_cluster_grows_and_shrinks_while_a_consumer_keeps_its_delivery() {
    let mut cluster = start(3, &format!("cluster.replication_factor = 3\n{WITH_API}"));
    await_placement(cluster.node(0), "abc", 3);
    publish_to_all(cluster.node(0), QUEUES, "first");
    // A node is ready shortly before it knows the factor.
    cluster.stop(0);
    cluster.start_one(0);
    let mut refusal = String::new();
    eventually("a is connected to all nodes", || {
        refusal = cluster.node(0).ctl_fails(&["shrink", "c"]).1;
        refusal.contains("would remain")
    });
    assert!(refusal.contains("fewer than cluster.replication_factor (3;"), "{refusal}");
    let mut consumer = Wire::open(cluster.node(2));
    consumer.call(queue_declare("held").with(|m| m.durable = true));
    consumer.call(consume("held", "worker"));
    consumer.publish("", "held", "during the moves");
    assert_eq!(consumer.delivery().text(), "during the moves");

    join(&mut cluster, "d", "cluster.replication_factor = 3\n", 0);
    eventually("shards are added", || shards(cluster.node(3)).len() == 16);
    await_placement(cluster.node(3), "abcd", 3);
    publish_to_all(cluster.node(3), QUEUES, "second");
    cluster.node(0).ctl_ok(&["shrink", "c"]);
    assert_eq!(Http::of(cluster.node(1)).get("/api/shards").as_array().map(Vec::len), Some(16));
    await_placement(cluster.node(2), "abd", 3);
    let is_snapshot = |file: std::fs::DirEntry| file.file_name().to_string_lossy().starts_with("replica-");
    eventually("c deletes its replicas", || !cluster.node(2).data_dir().read_dir().unwrap().flatten().any(is_snapshot));

    consumer.send(ack(1)).publish("", "held", "after the moves");
    assert_eq!(consumer.delivery().text(), "after the moves");
    consumer.send(ack(2));
    consumer.close();
    publish_to_all(cluster.node(2), QUEUES, "third");
    for command in ["stop_app", "reset"] {
        cluster.node(2).ctl_ok(&[command]);
    }
    cluster.kill(2);
    cluster.kill(0);
    assert_all_have(cluster.node(3), QUEUES, &["first", "second", "third"]);
    assert!(drain(cluster.node(1), "held").is_empty());
}

#[test]
fn the_replicas_of_an_absent_node_are_rebuilt_and_it_gets_some_back() {
    let mut cluster = start(4, &format!("{FACTOR_3}cluster.replace_after = 1000\n"));
    await_placement(cluster.node(0), "abcd", 3);
    publish_to_all(cluster.node(0), QUEUES, "first");
    cluster.kill(1);
    await_placement(cluster.node(0), "acd", 3);
    publish_to_all(cluster.node(0), QUEUES, "second");
    cluster.start_missing();
    await_placement(cluster.node(1), "abcd", 3);
    cluster.kill(0);
    assert_all_have(cluster.node(1), QUEUES, &["first", "second"]);
}

#[test]
fn a_node_with_a_new_disk_has_all_data_only_when_the_lost_replicas_are_rebuilt() {
    let mut cluster = start(4, FACTOR_3);
    await_placement(cluster.node(0), "abcd", 3);
    cluster.lose_disk(1);
    cluster.start_one(1);
    let is_complete = |line: &str| line.starts_with("b:") && line.ends_with("has all data");
    // A node without a name would be listed with its ID.
    let is_member = |name: &Value| name.as_str().is_some_and(|name| name.len() == 1);
    eventually("b has all data", || {
        for shard in shards(cluster.node(0)) {
            let mut lists = ["replicas", "voters", "target"].into_iter().filter_map(|field| shard[field].as_array());
            assert!(lists.all(|list| list.iter().all(is_member)), "{shard}");
        }
        cluster.status(1).lines().any(is_complete)
    });
    for shard in shards(cluster.node(1)) {
        assert!(names(&shard["replicas"]).len() >= 3, "{shard}");
    }
}

#[test]
fn a_lost_shard_stays_local_and_its_former_replicas_are_fenced_after_its_recovery() {
    let mut cluster = start(5, FACTOR_3);
    let placed = await_placement(cluster.node(0), "abcde", 3);
    declare_with_first_shard(cluster.node(0));
    publish_to_all(cluster.node(0), QUEUES, "first");
    let (_, refusal) = cluster.node(0).ctl_fails(&["recover_shard", "0", "--accept-loss"]);
    assert!(refusal.contains("needs no recovery"), "{refusal}");
    let replicas: Vec<usize> = names(&placed[0]["replicas"]).into_iter().map(number_of).collect();
    let observer = (0..5).find(|node| !replicas.contains(node)).expect("two nodes have no replica");
    let (lost, survivor) = (&replicas[..2], replicas[2]);
    let mut holder = Wire::open(cluster.node(observer));
    // The survivor misses an entry that the others commit.
    cluster.stop(survivor);
    publish_to_all(cluster.node(observer), QUEUES, "second");
    let queues: Vec<String> = (0..QUEUES).map(|number| format!("q{number}")).collect();
    queues.iter().for_each(|queue| _ = holder.get(queue));
    lost.iter().for_each(|node| cluster.kill(*node));
    cluster.start_one(survivor);

    let node = cluster.node(observer);
    eventually("the shard is reported", || node.ctl(&["problems"]).stdout.windows(12).any(|it| it == b"Shard 0 has "));
    eventually("the node stays ready", || node.ctl(&["check_readiness"]).status.success());
    let mut client = Wire::open(node);
    client.call(queue_declare("new").with(|m| m.durable = true));
    client.publish("", "new", "on a working shard").has_ready("new", 1);
    let mut report = String::new();
    eventually("the loss must be accepted", || {
        report = node.ctl_fails(&["recover_shard", "0"]).1;
        report.contains("--accept-loss")
    });
    let queue = queues.iter().find(|queue| report.contains(&format!("'{queue}'"))).expect("the shard has a queue");
    assert!(node.ctl_ok(&["recover_shard", "0", "--accept-loss"]).contains("is kept"));
    assert!(holder.connection_close().reply_text.as_str().contains("recovered"));
    client.call(confirm::Select::default());
    client.publish("", queue, "third").all_confirmed(1..=1);

    cluster.start_missing();
    await_placement(cluster.node(lost[0]), "abcde", 3);
    cluster.kill(survivor);
    assert_eq!(drain(cluster.node(lost[0]), queue), ["first", "third"]);
}

#[test]
fn late_dead_letters_of_a_former_leader_remove_nothing_from_a_recovered_shard() {
    let mut cluster = start(5, FACTOR_3);
    await_placement(cluster.node(0), "abcde", 3);
    let arguments = table([("x-dead-letter-exchange", text("amq.fanout"))]);
    Wire::open(cluster.node(0)).call(queue_declare("source").with(|m| (m.durable, m.arguments) = (true, arguments)));
    let (mut all, has_queue) = (Vec::new(), |shard: &Value| shard["queues"] == 1 && leader_of(shard).is_some());
    eventually("a shard has the queue", || {
        all = await_placement(cluster.node(0), "abcde", 3);
        all.iter().any(has_queue)
    });
    let number = all.iter().position(has_queue).expect("a shard has the queue");
    let leader = leader_of(&all[number]).expect("the shard has a leader");
    let replicas: Vec<usize> = names(&all[number]["replicas"]).into_iter().map(number_of).collect();
    let (followers, others): (Vec<usize>, Vec<usize>) =
        (0..5).filter(|node| *node != leader).partition(|node| replicas.contains(node));
    let [mut observer, _paused] = [("observed", others[0]), ("paused", others[1])].map(|(queue, node)| {
        let mut client = Wire::open(cluster.node(node));
        client.call(queue_declare(queue).with(|m| m.exclusive = true));
        client.call(queue_bind(queue, "amq.fanout", ""));
        client
    });
    // The survivor misses the first message, so the recovered queue reuses its sequence number.
    cluster.stop(followers[0]);
    let mut client = Wire::open(cluster.node(leader));
    client.call(confirm::Select::default());
    client.publish("", "source", "first").all_confirmed(1..=1);
    let tag = client.get("source").expect("the message is confirmed").method.delivery_tag;
    cluster.node(others[1]).freeze_while(|| {
        client.send(reject(tag, false));
        eventually("one target has the letter", || observer.ready("observed") > 0);
        cluster.node(leader).signal(Signal::STOP);
    });
    cluster.kill(followers[1]);
    cluster.start_one(followers[0]);
    let recover_shard = ["recover_shard", &number.to_string(), "--accept-loss"];
    eventually("the shard is recovered", || cluster.node(others[0]).ctl(&recover_shard).status.success());
    let mut client = Wire::open(cluster.node(others[0]));
    client.call(confirm::Select::default());
    client.publish("", "source", "second").all_confirmed(1..=1);

    cluster.node(leader).signal(Signal::CONT);
    eventually("the former leader is ready", || cluster.node(leader).ctl(&["check_readiness"]).status.success());
    // These messages follow the letter and its removal.
    let mut client = Wire::open(cluster.node(leader));
    client.call(confirm::Select::default());
    client.publish("amq.fanout", "", "probe").all_confirmed(1..=1);
    client.publish("", "source", "third").all_confirmed(2..=2);
    assert_eq!(drain(cluster.node(others[0]), "source"), ["second", "third"]);
}

#[test]
fn a_shard_is_recovered_while_its_former_leader_and_a_non_voting_replica_run() {
    let mut cluster = start(4, "");
    eventually("all nodes have their roles", || cluster.status(0).matches("has all data").count() == 4);
    publish_to_all(cluster.node(0), QUEUES, "first");
    let voters = |shard: &Value| names(&shard["voters"]).into_iter().map(number_of).collect::<Vec<_>>();
    let non_voter = |shard: &Value| (0..4).find(|node| !voters(shard).contains(node)).expect("three nodes vote");
    // The votes move after the replicas are complete.
    let mut all = Vec::new();
    eventually("the votes and the leaders are spread", || {
        all = await_placement(cluster.node(0), "abcd", 4);
        let leads = |node| all.iter().filter(|it| leader_of(it) == Some(node)).count();
        all.iter().all(|shard| voters(shard).len() == 3)
            && (0..4).all(|node| all.iter().filter(|it| non_voter(it) == node).count() == 3 && leads(node) == 3)
    });
    // The first shard has the voters of the metadata, which must keep its majority.
    let spare = non_voter(&all[0]);
    let leader = |shard: &Value| leader_of(shard).expect("a leader");
    let number = all.iter().position(|it| non_voter(it) != spare && leader(it) != spare).expect("leaders are spread");
    let (leader, learner) = (leader(&all[number]), non_voter(&all[number]));
    (0..4).filter(|node| ![leader, learner].contains(node)).for_each(|node| cluster.kill(node));
    let has_no_leader = |node| leader_of(&shards(cluster.node(node))[number]).is_none();
    eventually("neither node lists a leader", || has_no_leader(leader) && has_no_leader(learner));
    // The command fails during a metadata election, and while a peer still reports a killed node as connected.
    eventually("the shard is recovered", || {
        let output = cluster.node(leader).ctl(&["recover_shard", &number.to_string(), "--accept-loss"]);
        output.status.success() && String::from_utf8_lossy(&output.stdout).contains("is available again")
    });
}

#[test]
fn a_node_is_not_forgotten_while_the_leader_of_its_shard_has_just_lost_the_majority() {
    let mut cluster = start(5, &format!("{FACTOR_3}{WITH_API}"));
    let shard = await_placement(cluster.node(0), "abcde", 3).remove(0);
    let leader = leader_of(&shard).expect("the shard has a leader");
    let voters = shard["voters"].as_array().expect("a list").iter().map(|name| name.as_str().expect("a name"));
    let followers: Vec<&str> = voters.filter(|name| number_of(name) != leader).collect();
    let http = Http::of(cluster.node(leader));
    for name in &followers {
        // A stopping node transfers its leaderships, so every shard keeps a connected leader.
        cluster.stop(number_of(name));
        let is_down = |node: &Value| node["name"] == *name && node["running"] == false;
        eventually("the node is down", || http.get("/api/nodes").as_array().expect("a list").iter().any(is_down));
    }
    let (_, refusal) = cluster.node(leader).ctl_fails(&["forget_cluster_node", followers[1]]);
    assert!(!refusal.contains("must be stopped"), "{refusal}");
}

/// Five nodes, of which two were killed. Queues `q0` to `q11` exist.
struct Outage {
    cluster: Cluster,
    /// A running node.
    observer: usize,
    killed: Vec<usize>,
    /// A queue whose shard has no majority.
    lost: String,
    /// A queue whose shard has a majority.
    working: String,
}

impl Outage {
    fn start(config: &str) -> Self {
        Self::start_with_survivor(config, false)
    }

    /// With `is_leader`, the observer has led the shard. Otherwise it is any replica.
    fn start_with_survivor(config: &str, is_leader: bool) -> Self {
        let mut cluster = start(5, &format!("{FACTOR_3}{WITH_API}{config}"));
        await_placement(cluster.node(0), "abcde", 3);
        publish_to_all(cluster.node(0), QUEUES, "first");
        let http = Http::of(cluster.node(0));
        let members = |queue: &String| -> Vec<usize> {
            names(&http.get(&format!("/api/queues/%2F/{queue}"))["members"]).into_iter().map(number_of).collect()
        };
        let mut queues = (0..QUEUES).map(|number| format!("q{number}"));
        let lost = queues.next().expect("a queue");
        let mut replicas = members(&lost);
        if is_leader {
            let leader = leader_of(&http.get(&format!("/api/queues/%2F/{lost}")));
            replicas.sort_by_key(|node| Some(*node) == leader);
        }
        let (killed, observer) = (&replicas[..2], replicas[2]);
        let works = |queue: &String| members(queue).iter().filter(|node| killed.contains(node)).count() < 2;
        let working = queues.find(works).expect("the shards have different replicas");
        killed.iter().for_each(|node| cluster.kill(*node));
        Self { cluster, observer, killed: killed.to_vec(), lost, working }
    }

    fn node(&self) -> &Node {
        self.cluster.node(self.observer)
    }
}

#[test]
fn uncommitted_entries_of_a_lost_shard_keep_no_log_files_and_are_committed_later() {
    let mut cluster =
        start(5, &format!("{FACTOR_3}{WITH_API}message_log.file_size = 1MiB\nmessage_log.budget = 2MiB\n"));
    await_placement(cluster.node(0), "abcde", 3);
    publish_to_all(cluster.node(0), QUEUES, "first");
    let http = Http::of(cluster.node(0));
    let describe = |queue: usize| http.get(&format!("/api/queues/%2F/q{queue}"));
    let members = |queue| Vec::from_iter(names(&describe(queue)["members"]).into_iter().map(number_of));
    let mut outages = (0..QUEUES).flat_map(|lost| (0..QUEUES).map(move |working| (lost, working)));
    let outage = outages.find_map(|(lost, working)| {
        let (survivor, mut killed, others) = (leader_of(&describe(lost))?, members(lost), members(working));
        killed.retain(|node| *node != survivor);
        let keeps_majority = others.contains(&survivor) && !killed.iter().all(|node| others.contains(node));
        keeps_majority.then(|| (format!("q{lost}"), format!("q{working}"), survivor, killed))
    });
    let (lost, working, survivor, killed) = outage.expect("the shards have different replicas");

    // The leader does not notice frozen followers at once, so it appends entries that it cannot commit.
    let mut publisher = Wire::open(cluster.node(survivor));
    publisher.call(confirm::Select::default());
    publisher.publish("", &lost, "confirmed").all_confirmed(1..=1);
    killed.iter().for_each(|node| cluster.node(*node).signal(Signal::STOP));
    publisher.publish("", &lost, "uncommitted").comes_within(Duration::from_secs(1));
    killed.iter().for_each(|node| cluster.kill(*node));
    // After the restart, the entries are only on disk.
    for _ in 0..2 {
        let mut client = Wire::open(cluster.node(survivor));
        client.call(confirm::Select::default());
        for number in 1..=20 {
            client.publish("", &working, vec![0; 500_000]).all_confirmed(number..=number);
        }
        client.call(queue_purge(&working));
        let log = cluster.node(survivor).data_dir().join("log");
        // The metadata keeps its entries for the disconnected nodes for up to 20 s.
        eventually_within(Duration::from_secs(90), "most of the ten new log files are deleted", || {
            files(&log, ".log").len() <= 4
        });
        cluster.kill(survivor);
        cluster.start_one(survivor);
    }

    // The survivor wins the election if its log is longer. On a busy machine it can have lost its leadership before the last publish.
    cluster.start_one(killed[0]);
    let bodies = drain(cluster.node(survivor), &lost);
    assert!(bodies == ["first", "confirmed", "uncommitted"] || bodies == ["first", "confirmed"], "{bodies:?}");
}

#[test]
fn a_lost_shard_limits_the_messages_of_closed_connections_and_keeps_the_others() {
    let mut outage = Outage::start(
        "vm_memory_high_watermark.absolute = 256MB\nprometheus.tcp.ip = 127.0.0.1\nprometheus.tcp.port = 0\n",
    );
    let mut open = Wire::open(outage.node());
    open.call(confirm::Select::default());
    // Together the messages exceed one eighth of the watermark. Each is too small to pause its connection, so the node reads the close.
    let closed = 50;
    for _ in 0..closed {
        Wire::open(outage.node()).publish("", &outage.lost, vec![0; 768 << 10]);
    }
    eventually("messages are dropped", || outage.node().log().contains("dropping the newest"));
    open.publish("", &outage.lost, "second");
    let mut other = Wire::open(outage.node());
    other.call(confirm::Select::default());
    other.publish("", &outage.working, "second").all_confirmed(1..=1);
    let metrics = Http::told(outage.node(), "metrics for Prometheus").ask("GET", "/metrics", "").body;
    assert!(metrics.contains("\nwarrenmq_has_quorum 0") && metrics.contains("\nrabbitmq_queue_messages_ready "));
    outage.cluster.start_missing();
    open.all_confirmed(1..=1);
    assert!((2..2 + closed).contains(&open.ready(&outage.lost)));
}

#[test]
fn the_former_leader_of_a_lost_shard_keeps_no_messages_of_other_nodes() {
    let outage = Outage::start_with_survivor("vm_memory_high_watermark.absolute = 256MB\n", true);
    let other = (0..5).find(|node| *node != outage.observer && !outage.killed.contains(node));
    let other = outage.cluster.node(other.expect("two nodes have no replica"));
    let publish = |count| (0..count).for_each(|_| _ = Wire::open(other).publish("", &outage.lost, vec![0; 768 << 10]));
    publish(50);
    eventually("the node limits its own copies", || other.log().contains("dropping the newest"));
    // Together these messages exceed the watermark.
    publish(400);
    let mut client = Wire::open(other);
    client.call(confirm::Select::default());
    client.publish("", &outage.working, "second").all_confirmed(1..=1);
    outage.node().ctl_ok(&["check_local_alarms"]);
}

#[test]
fn all_nodes_of_a_partially_replicated_cluster_can_be_reset_at_once() {
    let cluster = start(5, FACTOR_3);
    await_placement(cluster.node(0), "abcde", 3);
    publish_to_all(cluster.node(0), QUEUES, &"x".repeat(100_000));
    for command in ["stop_app", "reset"] {
        std::thread::scope(|scope| {
            for node in (0..5).map(|number| cluster.node(number)) {
                scope.spawn(move || node.ctl_ok(&[command]));
            }
        });
    }
}

#[test]
fn a_super_stream_is_not_reported_as_deleted_while_a_partition_is_unavailable() {
    let mut cluster = start(5, &format!("{FACTOR_3}{WITH_API}"));
    await_placement(cluster.node(0), "abcde", 3);
    cluster.node(0).ctl_ok(&["add_super_stream", "s", "--partitions", "1"]);
    let partition = Http::of(cluster.node(0)).get("/api/queues/%2F/s-0");
    let replicas: Vec<usize> = names(&partition["members"]).into_iter().map(number_of).collect();
    replicas[1..].iter().for_each(|node| cluster.kill(*node));
    let refusal = cluster.node(replicas[0]).ctl(&["delete_super_stream", "s"]).stderr;
    assert!(String::from_utf8_lossy(&refusal).contains("cannot delete the partition s-0"));
    cluster.start_missing();
    eventually("the deletion is repeated", || cluster.node(0).ctl(&["delete_super_stream", "s"]).status.success());
}

#[test]
fn a_trace_queue_on_a_lost_shard_blocks_no_other_queue() {
    let outage = Outage::start("");
    let mut client = Wire::open(outage.node());
    client.call(queue_bind(&outage.lost, "amq.rabbitmq.trace", "#"));
    outage.node().ctl_ok(&["trace_on"]);
    eventually("a publish is confirmed after the node has detected the outage", || {
        let mut publisher = Wire::open(outage.node());
        publisher.call(confirm::Select::default());
        publisher.publish("", &outage.working, "second").comes_within(Duration::from_secs(1))
    });
}

#[test]
fn a_connection_that_waits_for_a_lost_shard_ends_when_its_client_disconnects() {
    let outage = Outage::start("");
    let mut observer = Wire::open(outage.node());
    observer.publish("", &outage.working, "second").has_ready(&outage.working, 2);
    let [mut publisher, mut requester] = [(); 2].map(|()| Wire::open(outage.node()));
    assert!(publisher.get(&outage.working).is_some() && requester.get(&outage.working).is_some());
    // The first message pauses the connection, so the second is handled only after the disconnect.
    publisher.publish("", &outage.lost, vec![0; 1 << 20]).publish("", &outage.working, "third");
    // The second request waits for the answer to the first.
    (0..2).for_each(|_| _ = requester.send(queue_declare(&outage.lost).with(|m| m.passive = true)));
    drop((publisher, requester));
    eventually("the deliveries are requeued", || observer.ready(&outage.working) == 3);
}

#[test]
fn queues_are_listed_while_most_replicas_of_a_shard_have_new_disks() {
    let mut outage = Outage::start("");
    outage.killed.iter().for_each(|node| outage.cluster.lose_disk(*node));
    outage.cluster.start_missing();
    let (http, path) = (Http::of(outage.node()), format!("/api/queues/%2F/{}", outage.lost));
    eventually("the new members replace the old ones", || names(&http.get(&path)["members"]).len() == 1);
    eventually("the queue is in a minority", || http.get(&path)["state"] == "minority");
    assert!(outage.node().ctl_ok(&["list_queues", "name", "messages"]).contains(&outage.working));
}

#[test]
fn a_management_user_sees_the_unavailable_queues_of_its_virtual_hosts() {
    let outage = Outage::start("");
    let (node, http) = (outage.node(), Http::of(outage.node()));
    for user in ["member", "stranger"] {
        node.ctl_ok(&["add_user", user, "secret"]);
        node.ctl_ok(&["set_user_tags", user, "management"]);
    }
    node.ctl_ok(&["set_permissions", "member", ".*", ".*", ".*"]);
    let lists = |user: &str, query: &str, queue: &str| {
        let problems = http.by(&format!("{user}:secret")).get(&format!("/api/problems{query}"));
        let is_about_queue = |it: &Value| it["kind"] == "queue_unavailable" && it["object"]["name"] == queue;
        problems.as_array().expect("a list").iter().any(is_about_queue)
    };
    eventually("the queue is listed", || lists("member", "", &outage.lost));
    assert!(!lists("member", "", &outage.working) && !lists("stranger", "", &outage.lost));
    let on_its_page = |user, queue: &str| lists(user, &format!("?queue={queue}"), queue);
    assert!(on_its_page("member", &outage.lost));
    assert!(!on_its_page("member", &outage.working) && !on_its_page("stranger", &outage.lost));
}

#[test]
fn a_listing_completes_if_a_shard_loses_its_majority_meanwhile() {
    let mut outage = Outage::start("");
    outage.cluster.start_missing();
    Wire::open(outage.node()).has_ready(&outage.lost, 1);
    let [first, second] = [0, 1].map(|at| outage.cluster.node(outage.killed[at]));
    let list = || outage.node().ctl_ok(&["list_queues", "name", "messages"]);
    assert!(first.freeze_while(|| second.freeze_while(list)).contains(&outage.working));
}

/// Covers the ten seconds after which a disk counts as frozen, and the moves that follow.
const FROZEN_TIMEOUT: Duration = Duration::from_secs(90);

/// A node's syncs hang while this file exists.
pub(crate) fn freeze_file(setup: &Setup) -> PathBuf {
    setup.data_dir.as_ref().expect("it is set").with_extension("frozen")
}

/// Gives a node's disk a [`freeze_file`].
pub(crate) fn make_freezable(setup: &mut Setup, shim: &Path) {
    let failure = Failure { after: 0, seed: 1, some: false, delay_us: 0, lies: false };
    let (data, file) = (setup.data_dir.as_ref().expect("it is set"), freeze_file(setup));
    setup.environment = environment(shim, data, &data.with_extension("attic"), &failure);
    setup.environment.push(("PF_HANG_SYNC".into(), file.into()));
}

/// Starts five nodes whose disks have a [`freeze_file`], with one queue per shard.
fn start_with_freezable_disks() -> Option<Cluster> {
    let shim = shim()?;
    let cluster = Cluster::start_many(&vec![format!("{FACTOR_3}{WITH_API}"); 5], |setup| make_freezable(setup, shim));
    await_placement(cluster.node(0), "abcde", 3);
    publish_to_all(cluster.node(0), QUEUES, "first");
    Some(cluster)
}

#[test]
fn a_shard_with_a_frozen_and_a_stopped_voter_is_reported_and_gets_no_new_queues() {
    let Some(mut cluster) = start_with_freezable_disks() else { return };
    let queue = Http::of(cluster.node(0)).get("/api/queues/%2F/q0");
    let voters: Vec<usize> = names(&queue["members"]).into_iter().map(number_of).collect();
    let file = freeze_file(cluster.setup(voters[0]));
    std::fs::write(&file, "").expect("the directory exists");
    publish_to_all(cluster.node(voters[2]), QUEUES, "second");
    cluster.kill(voters[1]);
    let node = cluster.node(voters[2]);
    eventually_within(FROZEN_TIMEOUT, "the shard is reported", || {
        String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).contains("are down or have a frozen disk")
    });
    let http = Http::of(node);
    let is_in_minority = || http.get("/api/queues/%2F/q0")["state"] == "minority";
    eventually("the queue is in a minority", is_in_minority);
    assert_eq!(http.get("/api/overview")["cluster"]["has_quorum"], false);
    let mut client = Wire::open(node);
    let names = Vec::from_iter((0..QUEUES).map(|number| format!("new{number}")));
    names.iter().for_each(|name| _ = client.call(queue_declare(name).with(|m| m.durable = true)));
    client.call(confirm::Select::default());
    names.iter().for_each(|name| _ = client.publish("", name, "first"));
    client.all_confirmed(1..=QUEUES as u64);
    let [frozen, stopped] = [0, 1].map(|voter| ["a", "b", "c", "d", "e"][voters[voter]]);
    let cause = format!("has no majority without the frozen disk of node {frozen}");
    let problems = String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).into_owned();
    let mut suffixes = problems.split("recover_shard ").skip(1);
    let shard = suffixes.find_map(|it| it.split_whitespace().next()?.parse::<u32>().ok()).expect("a shard is named");
    let remedy = "first stop each node with a frozen disk";
    assert!(problems.contains(remedy), "{problems}");
    // The refusal has another cause during a metadata election.
    eventually("the refusal names the remedy", || {
        node.ctl_fails(&["recover_shard", &shard.to_string()]).1.contains(remedy)
    });
    // The command names this cause only after all other shards have moved.
    eventually_within(FROZEN_TIMEOUT, "only the blocked shards remain", || {
        node.ctl_fails(&["shrink", stopped, "--timeout", "30"]).1.contains(&cause)
    });
    std::fs::remove_file(&file).expect("the file exists");
    eventually("the queue has a majority again", || !is_in_minority());
}

#[test]
fn a_shrink_does_not_wait_for_a_frozen_disk() {
    let Some(cluster) = start_with_freezable_disks() else { return };
    let (node, file) = (cluster.node(0), freeze_file(cluster.setup(2)));
    std::fs::write(&file, "").expect("the directory exists");
    publish_to_all(node, QUEUES, "second");
    eventually_within(FROZEN_TIMEOUT, "b has no replicas and no vote", || {
        node.ctl(&["shrink", "b", "--timeout", "5"]).status.success()
    });
    std::fs::remove_file(&file).expect("the file exists");
    assert_all_have(node, QUEUES, &["first", "second"]);
}

#[test]
fn a_backup_is_cancelled_if_it_keeps_a_shard_from_returning_to_its_node() {
    let cluster = start(4, FACTOR_3);
    let node = cluster.node(0);
    await_placement(node, "abcd", 3);
    publish_to_all(node, QUEUES, &"x".repeat(500_000));
    // The backup stalls, because its output is not read.
    let mut command = Command::new(binary());
    command
        .args(["backup", "--to", "-", "--data-dir"])
        .arg(node.data_dir())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut backup = command.spawn().expect("the command runs");
    backup.stdout.as_mut().expect("it is piped").read_exact(&mut [0]).expect("the copy has started");
    node.ctl_ok(&["shrink", "a"]);
    await_placement(node, "bcd", 3);
    node.ctl_ok(&["grow", "a", "all"]);
    await_placement(node, "abcd", 3);
    eventually("the cause is reported", || node.log().contains("it must store a shard again"));
    assert!(!backup.wait_with_output().expect("the command ends").status.success());
}

#[test]
fn dead_letters_for_a_lost_shard_do_not_delay_others() {
    let mut outage = Outage::start("");
    let mut client = Wire::open(outage.node());
    let mut dead_letter = |source: &str, target: &str, body: Vec<u8>| {
        let arguments = table([
            ("x-message-ttl", AMQPValue::LongInt(0)),
            ("x-dead-letter-exchange", text("")),
            ("x-dead-letter-routing-key", text(target)),
        ]);
        client.call(queue_declare(source).with(|m| (m.exclusive, m.arguments) = (true, arguments)));
        client.publish("", source, body);
    };
    // Together they exceed the window of the node.
    (0..3).for_each(|number| dead_letter(&format!("source{number}"), &outage.lost, vec![0; 6 << 20]));
    dead_letter("other", &outage.working, vec![0]);
    eventually("the last letter arrives", || client.ready(&outage.working) == 2);
    outage.cluster.start_missing();
    eventually("the other letters arrive", || client.ready(&outage.lost) >= 4);
    assert_eq!((client.ready(&outage.lost), client.ready(&outage.working)), (4, 2));
}

/// Corrupts the membership record of the stopped node `a` for one run of `warrenmq recover`.
fn assert_corrupt_copy_needs_accept_loss(cluster: &Cluster) {
    let records = crate::recovery::membership_records(cluster.setup(0).data_dir.as_ref().expect("it has one"));
    let intact: Vec<_> = records.iter().map(|path| (path, std::fs::read(path).expect("it is readable"))).collect();
    records.iter().for_each(|path| std::fs::write(path, "corrupt").expect("it is writable"));
    let (succeeded, report) = recover(cluster, 0, &["--peers", &format!("b={}", cluster.address(1))]);
    assert!(!succeeded && report.contains("The data is corrupt") && report.contains("--accept-loss"), "{report}");
    intact.into_iter().for_each(|(path, bytes)| std::fs::write(path, bytes).expect("it is writable"));
}

#[test]
fn recovery_from_a_node_without_every_shard_names_the_missing_queues() {
    let mut cluster = start(4, FACTOR_3);
    await_placement(cluster.node(0), "abcd", 3);
    declare_on_every_shard(cluster.node(0));
    publish_to_all(cluster.node(0), QUEUES, "first");
    eventually("a has its data", || cluster.status(0).matches("has all data").count() == 4);
    eventually("a has deleted the other shards", || cluster.node(0).log().matches("deleted a replica").count() >= 3);
    (0..4).for_each(|node| cluster.kill(node));
    assert_corrupt_copy_needs_accept_loss(&cluster);
    let (succeeded, report) = recover(&cluster, 0, &[]);
    assert!(!succeeded && report.contains("--accept-loss"), "{report}");
    assert!(recover(&cluster, 0, &["--accept-loss"]).0);
    cluster.start_one(0);
    publish_to_all(cluster.node(0), QUEUES, "second");
    assert_eq!(report.matches("Missing: ").count(), 3, "{report}");
    for queue in (0..QUEUES).map(|number| format!("q{number}")) {
        let is_missing = report.contains(&format!("Missing: queue '{queue}'"));
        assert_eq!(drain(cluster.node(0), &queue), ["first", "second"][usize::from(is_missing)..], "{queue}");
    }
}

#[test]
fn a_standby_is_not_recovered_while_the_metadata_has_a_majority() {
    let mut cluster = start(5, FACTOR_3);
    let placed = await_placement(cluster.node(0), "abcde", 3);
    join(&mut cluster, "f", "cluster.standby = true\n", 0);
    eventually("the standby has all data", || cluster.status(0).matches("has all data").count() == 6);
    cluster.stop(5);
    names(&placed[0]["voters"])[..2].iter().for_each(|name| cluster.kill(number_of(name)));
    let (succeeded, report) = recover(&cluster, 5, &[]);
    assert!(!succeeded && report.contains("recover_shard"), "{report}");
    let survivor = cluster.node(number_of(names(&placed[0]["voters"])[2]));
    eventually("the dry run names the standby", || {
        let (_, report) = survivor.ctl_fails(&["recover_shard", "0"]);
        report.contains("Standby f@") && report.contains("is down, and may have a newer replica")
    });
}

#[test]
fn a_recovered_standby_does_not_start_beside_a_voter_that_has_had_a_majority_since() {
    let mut cluster = start(3, "");
    join(&mut cluster, "d", "cluster.standby = true\n", 0);
    eventually("the standby has all data", || cluster.status(0).matches("has all data").count() == 4);
    (0..4).for_each(|number| cluster.kill(number));
    let (succeeded, report) = recover(&cluster, 3, &[]);
    assert!(succeeded, "{report}");
    (0..3).for_each(|number| cluster.begin_to_start(number));
    (0..3).for_each(|number| cluster.start_one(number));
    publish_to_all(cluster.node(0), 1, "first");
    (1..3).for_each(|number| cluster.kill(number));
    let refusal = Node::try_start(cluster.setup(3).clone()).err().expect("the voter has newer data");
    assert!(refusal.reason().contains("the other members have a majority again"), "{}", refusal.reason());
}

#[test]
fn a_node_that_reaches_only_the_standby_loses_its_exclusive_queues() {
    let (mut cluster, proxies) = Cluster::start_with_proxies("", |_| {});
    join(&mut cluster, "d", "cluster.standby = true\n", 0);
    eventually("the standby reaches all nodes", || {
        (0..3).all(|node| cluster.status(node).matches("has all data").count() == 4)
    });
    let mut owner = Wire::open(cluster.node(2));
    owner.call(queue_declare("mine").with(|m| m.exclusive = true));
    let exists = || cluster.node(0).ctl_ok(&["list_bindings"]).contains("mine");
    assert!(exists());
    (0..2).for_each(|other| proxies.sever(2, other));
    eventually("the exclusive queue is deleted", || !exists());
}

#[test]
fn a_shard_is_not_recovered_on_a_node_that_cannot_ask_a_running_member() {
    let (cluster, proxies) = Cluster::start_with_proxies("", |_| {});
    proxies.sever(0, 2);
    eventually("the refusal names the member", || {
        let (_, refusal) = cluster.node(0).ctl_fails(&["recover_shard", "0", "--accept-loss"]);
        refusal.contains("node c is running, but is not connected to this node")
    });
}

#[test]
fn a_shard_is_not_recovered_while_only_the_standby_reaches_a_member() {
    let (mut cluster, proxies) = Cluster::start_with_proxies("", |_| {});
    join(&mut cluster, "d", "cluster.standby = true\n", 0);
    eventually("the standby reaches all nodes", || {
        (0..3).all(|node| cluster.status(node).matches("has all data").count() == 4)
    });
    let mut owner = Wire::open(cluster.node(2));
    owner.call(queue_declare("mine").with(|m| m.exclusive = true));
    (0..2).for_each(|other| proxies.sever(2, other));
    eventually("no voter reaches the node", || !cluster.node(0).ctl_ok(&["list_bindings"]).contains("mine"));
    eventually("the refusal names the member", || {
        let (_, refusal) = cluster.node(0).ctl_fails(&["recover_shard", "0", "--accept-loss"]);
        refusal.contains("node c is running, but is not connected to this node")
    });
}

#[test]
fn a_single_node_adds_shards_and_keeps_them() {
    let mut node = Node::start_with("cluster.shards = 20\n");
    await_added_shards(&node, 20);
    publish_to_all(&node, 40, "first");
    node.kill();
    let setup = Setup { config: Some(String::new()), ..node.setup().clone() };
    node.restart_as(setup).expect("it starts");
    assert_eq!(shards(&node).len(), 20);
    assert_all_have(&node, 40, &["first"]);
}

#[test]
fn added_shards_elect_a_leader_if_most_voters_are_restored_from_older_copies() {
    // A timeout in another group would end the wait of all groups.
    let mut cluster = start(3, "cluster.full_restart_timeout = 600000\n");
    let copies = tempfile::tempdir().expect("a temporary directory");
    publish_to_all(cluster.node(0), 1, "first");
    drain(cluster.node(0), "q0");
    cluster.is_whole();
    (0..3).for_each(|node| cluster.stop(node));
    let data_dir = |node| cluster.setup(node).data_dir.clone().expect("each node has its own");
    let paths = [1, 2].map(|node| [data_dir(node), copies.path().join(node.to_string())]);
    let copy = |from, to| assert!(Command::new("cp").arg("-a").args([from, to]).status().expect("cp runs").success());
    paths.iter().for_each(|[original, saved]| copy(original, saved));
    (0..3).for_each(|node| cluster.configure(node, "cluster.shards = 14"));
    cluster.start_missing();
    await_added_shards(cluster.node(0), 14);
    publish_to_all(cluster.node(0), 14, "first");
    cluster.is_whole();
    cluster.kill(0);
    (1..3).for_each(|node| cluster.lose_disk(node));
    paths.iter().for_each(|[original, saved]| copy(saved, original));
    cluster.start_missing();
    await_leaders(cluster.node(0), 14);
    assert_all_have(cluster.node(1), 14, &["first"]);
}

/// Whether a sample that starts with `prefix` has this value.
fn has_metric(node: &Node, prefix: &str, value: &str) -> bool {
    let metrics = Http::told(node, "metrics for Prometheus").ask("GET", "/metrics", "").body;
    metrics.lines().any(|line| line.starts_with(prefix) && line.split(' ').next_back() == Some(value))
}

#[test]
fn the_metrics_identify_a_standby_and_report_its_connection() {
    let connected = r#"warrenmq_standby_connected{member="d"#;
    let mut cluster = start(3, WITH_METRICS);
    join(&mut cluster, "d", &format!("cluster.standby = true\n{WITH_METRICS}"), 0);
    eventually("the standby identifies itself", || has_metric(cluster.node(3), "warrenmq_standby ", "1"));
    eventually("a voter reports the connection", || has_metric(cluster.node(0), connected, "1"));
    assert!(has_metric(cluster.node(0), "warrenmq_standby ", "0"));
    cluster.kill(3);
    eventually("a voter reports the disconnection", || has_metric(cluster.node(0), connected, "0"));
}

#[test]
fn a_standby_serves_no_clients_slows_nothing_and_is_promoted_by_recover() {
    let mut cluster = start(3, "");
    publish_to_all(cluster.node(0), QUEUES, "first");
    join(&mut cluster, "d", &format!("cluster.standby = true\n{WITH_API}"), 0);
    eventually("the standby has all data", || cluster.status(0).matches("has all data").count() == 4);
    assert!(await_placement(cluster.node(0), "abc", 3).iter().all(|shard| names(&shard["voters"]) == ["a", "b", "c"]));
    // A node is ready shortly before it has the placement rules.
    cluster.stop(1);
    cluster.start_one(1);
    assert!(shards(cluster.node(1)).iter().all(|shard| !names(&shard["replicas"]).contains(&"d")));
    assert!(cluster.node(3).ctl_fails(&["check_readiness"]).1.contains("standby"));
    assert!(Wire::try_open(cluster.node(3).addr()).is_none());
    let message = r#"{"routing_key": "q0", "payload": "x", "payload_encoding": "string", "properties": {}}"#;
    let answer = Http::of(cluster.node(3)).ask("POST", "/api/exchanges/%2F/amq.default/publish", message);
    assert!(answer.status == 503 && answer.body.contains("standby"), "{answer:?}");

    cluster.node(3).ctl_ok(&["set_vm_memory_high_watermark", "absolute", "1"]);
    eventually("the standby has an alarm", || !cluster.node(3).ctl(&["check_local_alarms"]).status.success());
    let problems = cluster.node(3).ctl_ok(&["problems"]);
    assert!(problems.contains("memory alarm on node d") && !problems.contains("Publishers are blocked"), "{problems}");
    publish_to_all(cluster.node(1), QUEUES, "second");
    cluster.node(3).signal(Signal::STOP);
    publish_to_all(cluster.node(2), QUEUES, "third");
    let listing = cluster.node(0).ctl(&["list_connections"]);
    assert!(listing.status.success() && listing.stderr.is_empty(), "{listing:?}");
    cluster.node(3).signal(Signal::CONT);
    eventually("the standby catches up", || cluster.status(0).matches("has all data").count() == 4);

    (0..4).for_each(|node| cluster.kill(node));
    let (succeeded, report) = recover(&cluster, 3, &[]);
    assert!(succeeded, "{report}");
    cluster.start_one(3);
    publish_to_all(cluster.node(3), QUEUES, "fourth");

    // Failback.
    for name in ["e", "f", "g"] {
        join(&mut cluster, name, "", 3);
    }
    eventually("the new nodes have all data", || cluster.status(3).matches("has all data").count() == 4);
    for command in [&["stop_app"][..], &["reset"], &["join_cluster", cluster.address(4)], &["start_app"]] {
        cluster.node(3).ctl_ok(command);
    }
    assert!(cluster.node(3).ctl_fails(&["check_readiness"]).1.contains("standby"));
    await_placement(cluster.node(4), "efg", 3);
    assert_all_have(cluster.node(4), QUEUES, &["first", "second", "third", "fourth"]);
}

#[test]
fn the_first_region_fails_back_with_its_original_node_list() {
    let mut cluster = start(3, "");
    publish_to_all(cluster.node(0), 1, "first");
    join(&mut cluster, "d", "cluster.standby = true\n", 0);
    eventually("the standby has all data", || cluster.status(0).matches("has all data").count() == 4);
    (0..4).for_each(|node| cluster.kill(node));
    let (succeeded, report) = recover(&cluster, 3, &[]);
    assert!(succeeded, "{report}");
    cluster.start_one(3);
    // After a restart, the recovered node no longer contacts its former members.
    cluster.stop(3);
    cluster.start_one(3);
    (0..3).for_each(|node| cluster.lose_disk(node));
    cluster.start_missing();
    cluster.is_whole();
    for node in 0..3 {
        for command in [&["stop_app"][..], &["reset"], &["join_cluster", cluster.address(3)], &["start_app"]] {
            cluster.node(node).ctl_ok(command);
        }
    }
    eventually("all nodes have all data", || cluster.status(3).matches("has all data").count() == 4);
    assert_all_have(cluster.node(0), 1, &["first"]);
}

/// Fills every shard, and adds a standby that takes hours to fetch that data.
fn join_slow_standby(cluster: &mut Cluster, name: &str) {
    publish_to_all(cluster.node(0), QUEUES, &"x".repeat(100_000));
    join(cluster, name, "cluster.standby = true\ncatch_up.max_rate = 1\n", 0);
    let offers = || cluster.node(number_of(name)).log().matches("receiving a snapshot from the leader").count();
    eventually("the standby receives all shards", || offers() >= QUEUES);
}

#[test]
fn a_slow_standby_does_not_delay_moves() {
    let mut cluster = start(4, FACTOR_3);
    await_placement(cluster.node(0), "abcd", 3);
    join_slow_standby(&mut cluster, "e");
    cluster.node(0).ctl_ok(&["shrink", "d"]);
    let is_snapshot = |file: std::fs::DirEntry| file.file_name().to_string_lossy().starts_with("replica-");
    eventually("d deletes its replicas", || !cluster.node(3).data_dir().read_dir().unwrap().flatten().any(is_snapshot));
    cluster.node(0).ctl_ok(&["grow", "d", "all"]);
    await_placement(cluster.node(0), "abcd", 3);
}

#[test]
fn a_shard_is_recovered_while_a_node_receives_its_first_snapshot() {
    let mut cluster = start(5, FACTOR_3);
    await_placement(cluster.node(0), "abcde", 3);
    join_slow_standby(&mut cluster, "f");
    let mut shard = Value::Null;
    eventually("the shard has a leader", || {
        shard = shards(cluster.node(0)).swap_remove(0);
        leader_of(&shard).is_some()
    });
    let leader = leader_of(&shard).expect("the shard has a leader");
    let followers = names(&shard["voters"]).into_iter().map(number_of).filter(|node| *node != leader);
    followers.for_each(|node| cluster.kill(node));
    eventually("the shard is recovered", || {
        cluster.node(leader).ctl(&["recover_shard", "0", "--accept-loss"]).status.success()
    });
}

#[test]
fn a_standby_keeps_its_copy_of_a_recovered_shard_until_it_has_caught_up() {
    let mut cluster = start(5, FACTOR_3);
    let placed = await_placement(cluster.node(0), "abcde", 3);
    let body = "x".repeat(100_000);
    // With this limit, the standby cannot fetch the messages a second time. It receives them through the log.
    join(&mut cluster, "f", "cluster.standby = true\ncatch_up.max_rate = 1\n", 0);
    let await_standby = |cluster: &Cluster| {
        eventually("the standby has all data", || cluster.status(0).matches("has all data").count() == 6);
    };
    await_standby(&cluster);
    publish_to_all(cluster.node(0), QUEUES, &body);
    await_standby(&cluster);
    let voters: Vec<usize> = names(&placed[0]["voters"]).into_iter().map(number_of).collect();
    voters[..2].iter().for_each(|node| cluster.kill(*node));
    eventually("the shard is recovered", || {
        cluster.node(voters[2]).ctl(&["recover_shard", "0", "--accept-loss"]).status.success()
    });
    let has_logged = |text: &str| cluster.node(5).log().contains(text);
    let discarded = "discarded this node's state";
    eventually("the standby has compared its log", || has_logged("kept this node's replica") || has_logged(discarded));
    assert!(!has_logged(discarded));

    (0..6).filter(|node| !voters[..2].contains(node)).for_each(|node| cluster.kill(node));
    let (succeeded, report) = recover(&cluster, 5, &[]);
    assert!(succeeded, "{report}");
    cluster.start_one(5);
    assert_all_have(cluster.node(5), QUEUES, &[body.as_str()]);
}

#[test]
fn a_returning_standby_waits_for_the_founder_of_a_recovered_shard() {
    let mut cluster = start(5, FACTOR_3);
    let placed = await_placement(cluster.node(0), "abcde", 3);
    join(&mut cluster, "f", "cluster.standby = true\n", 0);
    publish_to_all(cluster.node(0), QUEUES, "first");
    eventually("the standby has all data", || cluster.status(0).matches("has all data").count() == 6);
    let voters = names(&placed[0]["voters"]);
    let (lost, founder) = (&voters[..2], number_of(voters[2]));
    ["f", lost[0], lost[1]].into_iter().for_each(|name| cluster.kill(number_of(name)));
    let succeeds = |command: &[&str]| cluster.node(founder).ctl(command).status.success();
    for shard in placed.iter().filter(|it| lost.iter().all(|name| names(&it["voters"]).contains(name))) {
        let number = shard["shard"].to_string();
        eventually("the shard is recovered", || succeeds(&["recover_shard", &number, "--accept-loss"]));
    }
    // With three nodes left, the shard cannot move away from its founder.
    lost.iter().for_each(|name| eventually("the node is removed", || succeeds(&["forget_cluster_node", name])));
    await_placement(cluster.node(founder), &"abcde".replace(lost[0], "").replace(lost[1], ""), 3);

    // The other voters began the new epoch with a snapshot, so they cannot prove the standby's last entry.
    cluster.kill(founder);
    cluster.start_one(5);
    eventually("the standby knows the new leader", || {
        leader_of(&shards(cluster.node(5))[0]).is_some_and(|leader| leader != founder)
    });
    cluster.start_one(founder);
    let has_logged = |text: &str| cluster.node(5).log().contains(text);
    let discarded = "discarded this node's state";
    eventually("the standby has compared its log", || has_logged("kept this node's replica") || has_logged(discarded));
    assert!(!has_logged(discarded));
}

#[test]
fn recovery_from_an_incomplete_standby_names_the_missing_queues() {
    let mut cluster = start(3, "");
    join_slow_standby(&mut cluster, "d");
    (0..4).for_each(|node| cluster.kill(node));
    let (succeeded, report) = recover(&cluster, 3, &[]);
    assert!(!succeeded && report.contains("--accept-loss") && report.contains("Missing: queue 'q"), "{report}");
    assert!(recover(&cluster, 3, &["--accept-loss"]).0);
}

#[test]
fn moves_that_would_set_the_disk_alarm_of_their_receiver_wait_and_are_reported() {
    const SHARD_BYTES: usize = 2_200_000;
    let Some(disk) = SmallDisk::mount(14) else { return };
    let configs = ["1MiB", "1MiB", "1MiB", "8MiB"]
        .map(|limit| format!("{FACTOR_3}message_log.file_size = 1MiB\ndisk_free_limit.absolute = {limit}\n"));
    let cluster = Cluster::start_many(&configs, |setup| {
        if setup.data_dir.as_ref().is_some_and(|dir| dir.ends_with("d")) {
            setup.data_dir = Some(disk.data_dir());
        }
    });
    let (node, small) = (cluster.node(0), cluster.node(3));
    await_placement(node, "abcd", 3);
    node.ctl_ok(&["shrink", "d"]);
    declare_on_every_shard(node);
    // This message is larger than the disk of the node without replicas.
    publish_to_all(node, 1, &"x".repeat(15 << 20));
    node.ctl_ok(&["purge_queue", "q0"]);
    publish_to_all(node, QUEUES, &"x".repeat(SHARD_BYTES));
    let is_filled = |shard: &Value| shard["bytes"].as_u64() >= Some(SHARD_BYTES as u64);
    eventually("the leaders announce the sizes", || shards(small).iter().all(is_filled));

    node.ctl_ok(&["grow", "d", "all"]);
    let problems = || String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).into_owned();
    eventually("the moves wait", || problems().contains("wait for disk space"));
    let (_, failure) = node.ctl_fails(&["shrink", "a"]);
    assert!(failure.contains("wait for disk space") && failure.contains("on node d"), "{failure}");
    node.ctl_ok(&["stop_app"]);
    let (_, failure) = node.ctl_fails(&["reset"]);
    assert!(failure.contains("no room for this node's shards, so nothing was changed"), "{failure}");
    node.ctl_ok(&["start_app"]);
    assert!(!small.log().contains("disk resource limit alarm set"), "{}", small.log());
    (0..QUEUES).for_each(|number| _ = node.ctl_ok(&["purge_queue", &format!("q{number}")]));
    await_placement(node, "bcd", 3);
}

#[test]
fn a_disk_without_working_space_receives_small_shards() {
    // The disk has the size of the working space and one further log file.
    let Some(disk) = SmallDisk::mount(32) else { return };
    let config = format!("{FACTOR_3}message_log.file_size = 8MiB\ndisk_free_limit.absolute = 1MiB\n");
    let cluster = Cluster::start_many(&vec![config; 4], |setup| {
        if setup.data_dir.as_ref().is_some_and(|dir| dir.ends_with("d")) {
            setup.data_dir = Some(disk.data_dir());
        }
    });
    let node = cluster.node(0);
    await_placement(node, "abcd", 3);
    node.ctl_ok(&["shrink", "d"]);
    declare_on_every_shard(node);
    publish_to_all(node, QUEUES, "first");
    let is_filled = |shard: &Value| shard["bytes"].as_u64() > Some(0);
    eventually("the leaders announce the sizes", || shards(cluster.node(3)).iter().all(is_filled));
    node.ctl_ok(&["grow", "d", "all"]);
    await_placement(node, "abcd", 3);
}

#[test]
fn a_member_becomes_a_standby_only_when_its_shards_have_moved() {
    let mut cluster = start(4, FACTOR_3);
    await_placement(cluster.node(0), "abcd", 3);
    declare_on_every_shard(cluster.node(0));
    publish_to_all(cluster.node(0), QUEUES, "first");
    let is_filled = |shard: &Value| shard["bytes"].as_u64() > Some(0);
    eventually("the sizes are announced", || (0..4).all(|node| shards(cluster.node(node)).iter().all(is_filled)));
    // Node a has no room for the shards that it lacks.
    cluster.node(0).ctl_ok(&["set_disk_free_limit", "1000000GB"]);
    eventually("the alarm is announced", || {
        (1..4).all(|node| !cluster.node(node).ctl(&["check_alarms"]).status.success())
    });
    for is_standby in [true, false, true] {
        cluster.stop(3);
        cluster.configure(3, &format!("cluster.standby = {is_standby}"));
        cluster.start_one(3);
        let node = cluster.node(0);
        eventually("the targets follow the setting", || {
            shards(node).iter().any(|shard| names(&shard["target"]).contains(&"d")) != is_standby
        });
        assert!(!node.ctl_ok(&["cluster_status"]).contains("Standby: d"));
    }
    let node = cluster.node(0);
    let problems = || String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).into_owned();
    eventually("the votes are reported", || problems().contains("d has cluster.standby, but still votes"));
    node.ctl_ok(&["set_disk_free_limit", "50MB"]);
    await_placement(node, "abc", 3);
    eventually("d is a standby", || node.ctl_ok(&["cluster_status"]).contains("Standby: d"));
}

#[test]
fn a_member_becomes_a_standby_only_while_the_other_voters_run() {
    let mut cluster = Cluster::start_many(&vec![String::new(); 4], |_| ());
    await_placement(cluster.node(0), "abcd", 4);
    cluster.stop(1);
    cluster.stop(3);
    cluster.configure(3, "cluster.standby = true");
    cluster.start_one(3);
    let is_standby = |cluster: &Cluster| cluster.node(0).ctl_ok(&["cluster_status"]).contains("Standby: d");
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(4) {
        assert!(!is_standby(&cluster));
    }
    cluster.start_one(1);
    eventually("d is a standby", || is_standby(&cluster));
}

#[test]
fn a_standby_that_must_keep_its_votes_gets_no_shovels_and_leads_nothing() {
    let mut cluster = start(3, "");
    cluster.stop(2);
    cluster.configure(2, "cluster.standby = true");
    cluster.start_one(2);
    let node = cluster.node(0);
    for number in 0..QUEUES {
        let shovel = format!(
            r#"{{"src-uri": "amqp://", "src-queue": "q{number}", "dest-uri": "amqp://", "dest-queue": "out"}}"#
        );
        node.ctl_ok(&["set_parameter", "shovel", &format!("s{number}"), &shovel]);
    }
    eventually("all shovels run", || {
        let rows: Vec<Value> =
            serde_json::from_str(&node.ctl_ok(&["shovel_status", "--formatter", "json"])).expect("JSON");
        rows.iter().filter(|row| row["state"] == "running").count() == QUEUES
    });
    eventually("the other nodes lead", || shards(node).iter().all(|shard| matches!(leader_of(shard), Some(0 | 1))));
    assert!(
        String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).contains("c has cluster.standby, but still votes")
    );
}

#[test]
fn the_replacement_of_one_of_three_voters_votes_despite_the_standby_setting() {
    let mut cluster = start(3, "");
    cluster.lose_disk(2);
    cluster.configure(2, "cluster.standby = true");
    cluster.start_one(2);
    eventually("the replacement votes", || {
        let problems = cluster.node(0).ctl(&["problems"]).stdout;
        String::from_utf8_lossy(&problems).contains("c has cluster.standby, but still votes")
    });
}

/// `WARRENMQ_EARLIER_BIN` names the binary of an earlier release.
#[test]
fn an_upgraded_cluster_of_seven_nodes_keeps_all_copies_until_the_factor_is_set() {
    let Some(earlier) = std::env::var_os("WARRENMQ_EARLIER_BIN") else {
        return skipped("no previous release to upgrade from: run `./test previous rust`, or set WARRENMQ_EARLIER_BIN");
    };
    let mut cluster = Cluster::start_many(&vec![String::new(); 7], |setup| setup.binary = Some(earlier.clone().into()));
    publish_to_all(cluster.node(0), QUEUES, "first");
    for number in 0..7 {
        cluster.stop(number);
        cluster.upgrade(number);
        if number > 0 {
            cluster.configure(number, FACTOR_3);
        }
        cluster.start_one(number);
        if number == 3 {
            // Node 6 still runs the earlier release.
            publish_to_all(cluster.node(6), QUEUES, "mixed");
        }
    }
    publish_to_all(cluster.node(0), QUEUES, "second");
    await_placement(cluster.node(0), "abcdefg", 7);
    assert!(
        cluster.node(0).ctl_fails(&["shrink", "b"]).1.contains("cluster.replication_factor is not set on all nodes")
    );
    cluster.stop(0);
    cluster.configure(0, FACTOR_3);
    cluster.start_one(0);
    await_placement(cluster.node(0), "abcdefg", 3);
    assert_all_have(cluster.node(6), QUEUES, &["first", "mixed", "second"]);
}

#[test]
fn a_standby_joins_only_when_all_nodes_are_upgraded() {
    let Some(earlier) = std::env::var_os("WARRENMQ_EARLIER_BIN") else {
        return skipped("no previous release to upgrade from: run `./test previous rust`, or set WARRENMQ_EARLIER_BIN");
    };
    let mut cluster = Cluster::start_many(&vec![String::new(); 3], |setup| setup.binary = Some(earlier.clone().into()));
    let standby = cluster.start_one_single("d", "cluster.standby = true\n");
    cluster.node(standby).ctl_ok(&["stop_app"]);
    for number in 0..3 {
        let (_, failure) = cluster.node(standby).ctl_fails(&["join_cluster", cluster.address(0)]);
        assert!(failure.contains("a release without standbys"), "{failure}");
        cluster.stop(number);
        cluster.upgrade(number);
        cluster.start_one(number);
    }
    let join = || cluster.node(standby).ctl(&["join_cluster", cluster.address(0)]).status.success();
    eventually("the standby joins", join);
}

#[test]
fn a_future_standby_runs_the_shovels_that_an_earlier_release_assigns_to_it() {
    let Some(earlier) = std::env::var_os("WARRENMQ_EARLIER_BIN") else {
        return skipped("no previous release to upgrade from: run `./test previous rust`, or set WARRENMQ_EARLIER_BIN");
    };
    let mut cluster = Cluster::start_as("", |_, setup| setup.binary = Some(earlier.clone().into()));
    cluster.is_whole();
    cluster.stop(2);
    cluster.upgrade(2);
    cluster.configure(2, "cluster.standby = true");
    cluster.start_one(2);
    cluster.is_whole();
    let node = cluster.node(0);
    publish_to_all(node, QUEUES, "first");
    for number in 0..QUEUES {
        let shovel = format!(
            r#"{{"src-uri": "amqp://", "src-queue": "q{number}", "dest-uri": "amqp://", "dest-queue": "out"}}"#
        );
        node.ctl_ok(&["set_parameter", "shovel", &format!("s{number}"), &shovel]);
    }
    let expected = format!("out\t{QUEUES}");
    eventually("all shovels have moved their messages", || {
        node.ctl_ok(&["list_queues", "-s", "name", "messages"]).lines().any(|line| line == expected)
    });
}

#[test]
fn a_node_of_an_earlier_release_is_admitted_only_beside_a_member_of_that_release() {
    let Some(earlier) = std::env::var_os("WARRENMQ_EARLIER_BIN") else {
        return skipped("no previous release to upgrade from: run `./test previous rust`, or set WARRENMQ_EARLIER_BIN");
    };
    let mut cluster = Cluster::start_as("", |_, setup| setup.binary = Some(earlier.clone().into()));
    let upgrade = |cluster: &mut Cluster, number| {
        cluster.is_whole();
        cluster.stop(number);
        cluster.upgrade(number);
        cluster.start_one(number);
    };
    (0..2).for_each(|number| upgrade(&mut cluster, number));
    cluster.is_whole();
    cluster.lose_disk(2);
    cluster.start_one(2);
    upgrade(&mut cluster, 2);
    cluster.is_whole();

    cluster.lose_disk(2);
    let (binary, ready_timeout) = (Some(earlier.into()), Some(Duration::from_secs(120)));
    let config = Some("vm_memory_high_watermark.absolute = 1MB\n".to_owned());
    let refused = Starting::begin(Setup { binary, ready_timeout, config, ..cluster.setup(2).clone() });
    eventually("the node is refused", || {
        (0..2).any(|it| cluster.node(it).log().contains("it runs an earlier release than all members"))
    });
    // Neither its release nor its memory alarm restricts the cluster.
    let mut client = Wire::open(cluster.node(0));
    client.call(queue_declare("q").with(|m| m.durable = true));
    cluster.node(0).ctl_ok(&["pause_queue", "q"]);
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(2) {
        cluster.node(0).ctl_ok(&["check_alarms"]);
        publish_to_all(cluster.node(0), 1, "first");
    }
    eventually("the node stops", || refused.has_ended() || refused.ctl(&["stop"]).0 == 0);
    assert!(refused.end().is_err(), "the node has not served clients");
}

/// Adds node `d`, whose catch-up does not complete. The first three nodes therefore keep their votes.
fn join_slow_voter(cluster: &mut Cluster) {
    publish_to_all(cluster.node(0), QUEUES, &"x".repeat(100_000));
    join(cluster, "d", "catch_up.max_rate = 1\n", 0);
}

#[test]
fn a_future_standby_leaves_the_leadership_to_the_only_other_running_voter() {
    let mut cluster = Cluster::start();
    cluster.stop(2);
    cluster.configure(2, "cluster.standby = true");
    cluster.start_one(2);
    cluster.is_whole();
    cluster.kill(1);
    let mut since = Instant::now();
    eventually("the member leads all shards for six seconds", || {
        if shards(cluster.node(0)).iter().any(|shard| leader_of(shard) != Some(0)) {
            since = Instant::now();
        }
        since.elapsed() > Duration::from_secs(6)
    });
}

#[test]
fn a_future_standby_leads_while_the_other_voters_cannot_reach_each_other() {
    let (mut cluster, links) = Cluster::start_with_proxies("", |_| ());
    cluster.stop(2);
    cluster.configure(2, "cluster.standby = true");
    cluster.start_one(2);
    cluster.is_whole();
    links.block(&[(0, 1), (1, 0)]);
    eventually("the future standby leads all shards", || {
        shards(cluster.node(0)).iter().all(|shard| leader_of(shard) == Some(2))
    });
    // The metadata also needs a leader that both reach.
    for (number, user) in ["anna", "ben"].into_iter().enumerate() {
        cluster.node(number).ctl_ok(&["add_user", user, "secret", "--timeout", "25"]);
    }
}

#[test]
fn a_member_does_not_become_a_standby_while_its_successor_catches_up() {
    let mut cluster = Cluster::start();
    join_slow_voter(&mut cluster);
    cluster.stop(2);
    cluster.configure(2, "cluster.standby = true");
    cluster.start_one(2);
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(4) {
        assert!(!cluster.node(0).ctl_ok(&["cluster_status"]).contains("Standby: c"));
    }
}

#[test]
fn a_removed_voter_restricts_the_features_but_its_alarm_blocks_no_publisher() {
    let Some(earlier) = std::env::var_os("WARRENMQ_EARLIER_BIN") else {
        return skipped("no previous release to upgrade from: run `./test previous rust`, or set WARRENMQ_EARLIER_BIN");
    };
    let mut cluster = Cluster::start_as("", |_, setup| setup.binary = Some(earlier.clone().into()));
    for number in 0..2 {
        cluster.stop(number);
        cluster.upgrade(number);
        cluster.start_one(number);
        cluster.is_whole();
    }
    join_slow_voter(&mut cluster);
    cluster.stop(2);
    eventually("the node is removed", || {
        cluster.node(0).ctl(&["forget_cluster_node", "c", "--timeout", "2"]);
        !cluster.status(0).contains("c: leads")
    });
    let (_, failure) = cluster.node(0).ctl_fails(&["pause_queue", "q0"]);
    assert!(failure.contains("(removed, but still a replica)"), "{failure}");
    let policy = r#"{"delivery-limit": 5, "max-length": 0}"#;
    let (_, failure) = cluster.node(0).ctl_fails(&["set_policy", "limits", "^q", policy]);
    assert!(failure.contains("do not support 'delivery-limit'"), "{failure}");
    cluster.node(0).ctl_ok(&["set_policy", "--apply-to", "quorum_queues", "limits", "^q", policy]);

    cluster.upgrade(2);
    cluster.configure(2, "vm_memory_high_watermark.absolute = 1MB");
    let removed = Starting::begin(Setup { ready_timeout: Some(Duration::from_secs(120)), ..cluster.setup(2).clone() });
    eventually("its upgrade enables the feature", || cluster.node(0).ctl(&["pause_queue", "q0"]).status.success());
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(2) {
        cluster.node(0).ctl_ok(&["check_alarms"]);
    }
    eventually("the node stops", || removed.has_ended() || removed.ctl(&["stop"]).0 == 0);
    drop(removed.end());
}

/// The leader of a shard and another of its voters.
fn majority_of(shard: &Value) -> [usize; 2] {
    let leader = leader_of(shard).expect("it has a leader");
    let other = names(&shard["voters"]).into_iter().map(number_of).find(|voter| *voter != leader);
    [leader, other.expect("it has three voters")]
}

#[test]
fn restored_copies_of_former_replicas_elect_no_leader() {
    let config = format!("{FACTOR_3}cluster.full_restart_timeout = 500\n");
    // The ready timeout also covers the time in which no leader may be elected.
    let ready_timeout = Duration::from_secs(60);
    let mut cluster = Cluster::start_many(&vec![config; 5], |setup| setup.ready_timeout = Some(ready_timeout));
    let former = majority_of(&await_placement(cluster.node(0), "abcde", 3)[0]);
    let others: Vec<usize> = (0..5).filter(|number| !former.contains(number)).collect();
    let (observer, name) = (others[0], |number: usize| &"abcde"[number..=number]);
    publish_to_all(cluster.node(observer), QUEUES, "first");
    let directories = former.map(|number| {
        let dir = cluster.node(number).data_dir().to_owned();
        cluster.stop(number);
        assert!(
            Command::new("cp").arg("-a").arg(&dir).arg(dir.with_extension("old")).status().expect("cp runs").success()
        );
        cluster.start_one(number);
        dir
    });
    for number in former {
        eventually("the node is shrunk", || cluster.node(observer).ctl(&["shrink", name(number)]).status.success());
    }
    await_placement(cluster.node(observer), &others.iter().map(|it| name(*it)).collect::<String>(), 3);
    publish_to_all(cluster.node(observer), QUEUES, "second");
    (0..5).for_each(|number| cluster.kill(number));
    for (number, dir) in former.into_iter().zip(directories) {
        std::fs::remove_dir_all(&dir).expect("it exists");
        std::fs::rename(dir.with_extension("old"), dir).expect("the copy exists");
        cluster.begin_to_start(number);
    }
    // Nothing may happen during several election timeouts.
    std::thread::sleep(Duration::from_secs(6));
    cluster.start_missing();
    assert_all_have(cluster.node(observer), QUEUES, &["first", "second"]);
}

#[test]
fn a_leader_without_the_metadata_majority_keeps_the_consumers_of_other_nodes() {
    let cluster = start(5, FACTOR_3);
    let minority = majority_of(&await_placement(cluster.node(0), "abcde", 3)[0]);
    let majority: Vec<&Node> = (0..5).filter(|it| !minority.contains(it)).map(|it| cluster.node(it)).collect();
    let mut consumer = Wire::open(majority[0]);
    for queue in (0..QUEUES).map(|number| format!("q{number}")) {
        consumer.call(queue_declare(&queue).with(|m| (m.durable, m.auto_delete) = (true, true)));
        consumer.call(consume(&queue, &queue));
    }
    // Nothing may happen when the timeout of ten seconds for silent nodes has passed.
    let wait = || std::thread::sleep(Duration::from_secs(13));
    majority[0].freeze_while(|| majority[1].freeze_while(|| majority[2].freeze_while(wait)));
    await_leaders(majority[0], QUEUES);
    for queue in (0..QUEUES).map(|number| format!("q{number}")) {
        consumer.publish("", &queue, "kept");
        consumer.delivery();
    }
}

#[test]
fn a_zone_whose_only_node_stores_everything_is_reported() {
    let common = format!("{FACTOR_3}cluster.replace_after = 2000\nquorum_queue.member_placement_tag = az\n");
    let config = |zone| format!("{common}node_tags.az = {zone}\n");
    let mut cluster = Cluster::start_many(&['x', 'x', 'y', 'y', 'z'].map(config), |_| ());
    let problems = |cluster: &Cluster| String::from_utf8_lossy(&cluster.node(0).ctl(&["problems"]).stdout).into_owned();
    let title = "Each node in zone z stores 100% of the shards, and the average node 60%";
    eventually("the zone is reported", || problems(&cluster).contains(title));
    join(&mut cluster, "f", &config('z'), 0);
    eventually("the zones are even", || !problems(&cluster).contains("Each node in zone"));
    cluster.kill(5);
    eventually("the absent node does not count", || problems(&cluster).contains(title));
}

#[test]
fn a_node_that_reaches_most_nodes_names_the_missing_metadata_voters() {
    let mut cluster = start(7, "cluster.shards = 12\n");
    await_placement(cluster.node(0), "abcdefg", 5);
    let mut voters = String::new();
    eventually("the metadata has five voters", || {
        let status = cluster.node(0).ctl_ok(&["cluster_status"]);
        status.lines().find_map(|line| line.strip_prefix("Metadata voters: ")).unwrap_or("").clone_into(&mut voters);
        voters.split(", ").count() == 5 && status.matches("has all data").count() == 7
    });
    let numbers: Vec<usize> = voters.split(", ").map(number_of).collect();
    numbers[..3].iter().for_each(|number| cluster.kill(*number));
    let cause = format!("can reach 4 of 7 nodes. The metadata needs a majority of its voters: {voters}");
    let problems = || String::from_utf8_lossy(&cluster.node(numbers[3]).ctl(&["problems"]).stdout).into_owned();
    eventually("the voters are named", || problems().contains(&cause));
}

#[test]
fn a_command_that_stop_app_interrupts_says_that_it_may_have_taken_effect() {
    let cluster = start(4, &format!("{FACTOR_3}catch_up.max_rate = 100KiB\n"));
    await_placement(cluster.node(0), "abcd", 3);
    // The moves take minutes at this rate.
    let body = "x".repeat(100_000);
    (0..30).for_each(|_| publish_to_all(cluster.node(0), QUEUES, &body));
    let (code, error) = std::thread::scope(|scope| {
        let shrink = scope.spawn(|| cluster.node(0).ctl_fails(&["shrink", "d"]));
        let has_begun = || shards(cluster.node(1)).iter().all(|shard| names(&shard["target"]) == ["a", "b", "c"]);
        eventually("the moves have begun", has_begun);
        cluster.node(0).ctl_ok(&["stop_app"]);
        shrink.join().expect("the command fails")
    });
    assert!(code == 69 && error.contains("may have taken effect"), "{code}: {error}");
}

#[test]
fn concurrent_resets_keep_the_majority_of_a_shard_that_moves_slowly() {
    let cluster = start(5, &format!("{FACTOR_3}catch_up.max_rate = 100KiB\n"));
    let leaving = majority_of(&await_placement(cluster.node(0), "abcde", 3)[0]);
    let remaining = cluster.node((0..5).find(|it| !leaving.contains(it)).expect("three nodes remain"));
    let body = "x".repeat(50_000);
    (0..30).for_each(|_| publish_to_all(remaining, QUEUES, &body));
    let nodes = leaving.map(|number| cluster.node(number));
    let outputs = std::thread::scope(|scope| {
        let resets = nodes.map(|node| {
            node.ctl_ok(&["stop_app"]);
            // The command can time out, or ask for a repetition.
            scope.spawn(move || node.ctl(&["reset", "--timeout", "26"]))
        });
        resets.map(|reset| reset.join().expect("the command runs"))
    });
    // Each node refuses if it finds the other one stopped. Both then stay stopped.
    if outputs.iter().all(|it| String::from_utf8_lossy(&it.stderr).contains("nothing was changed")) {
        nodes.into_iter().for_each(|node| _ = node.ctl_ok(&["start_app"]));
    }
    publish_to_all(remaining, QUEUES, "after");
}

#[test]
fn grow_fails_on_a_node_without_a_majority() {
    let mut cluster = start(3, "");
    (1..3).for_each(|node| cluster.kill(node));
    eventually("the command fails", || !cluster.node(0).ctl(&["grow", "a", "all"]).status.success());
}

#[test]
fn a_recovered_node_is_no_longer_shrunk() {
    let mut cluster = start(4, FACTOR_3);
    await_placement(cluster.node(0), "abcd", 3);
    cluster.node(3).ctl_ok(&["shrink", "d"]);
    (0..4).rev().for_each(|node| cluster.stop(node));
    let (succeeded, report) = recover(&cluster, 3, &["--accept-loss"]);
    assert!(succeeded, "{report}");
    cluster.start_one(3);
    let status = cluster.node(3).ctl_ok(&["cluster_status", "--formatter", "json"]);
    let status: Value = serde_json::from_str(&status).expect("JSON");
    assert_eq!(status["placement"]["shrunk"], json!([]));
}

#[test]
fn shrunk_nodes_can_be_stopped_together() {
    let mut cluster = start(6, FACTOR_3);
    await_placement(cluster.node(0), "abcdef", 3);
    publish_to_all(cluster.node(0), 12, "first");
    ["d", "e", "f"].into_iter().for_each(|node| _ = cluster.node(0).ctl_ok(&["shrink", node]));
    // Without the shrunk nodes, the others tolerate one more failure.
    (2..6).for_each(|number| cluster.kill(number));
    cluster.node(0).ctl_ok(&["add_vhost", "later"]);
    publish_to_all(cluster.node(0), 12, "second");
    assert_all_have(cluster.node(1), 12, &["first", "second"]);
}

#[test]
fn a_shrunk_node_stays_shrunk_with_a_new_disk() {
    let mut cluster = start(4, FACTOR_3);
    await_placement(cluster.node(0), "abcd", 3);
    cluster.node(0).ctl_ok(&["shrink", "d"]);
    cluster.lose_disk(3);
    cluster.start_one(3);
    eventually("the node has rejoined", || cluster.status(3).matches("has all data").count() == 4);
    assert!(cluster.node(0).ctl_ok(&["cluster_status"]).contains("Shrunk: d"));
    let (_, refusal) = cluster.node(3).ctl_fails(&["shrink", "a"]);
    assert!(refusal.contains("replication"), "{refusal}");
    cluster.node(0).ctl_ok(&["grow", "d", "all"]);
    await_placement(cluster.node(0), "abcd", 3);
}

/// Waits until the third voter of a shard knows no leader. While it leads, it tells each node that connects who the voters are.
#[track_caller]
fn await_no_leader(cluster: &Cluster, number: usize, shard: &Value) {
    let voter = cluster.node(number_of(names(&shard["voters"])[2]));
    eventually("the shard has no leader", || leader_of(&shards(voter)[number]).is_none());
}

#[test]
fn a_restarted_node_reports_a_lost_shard_whose_learner_runs() {
    let mut cluster = start(5, "cluster.replication_factor = 4\ncluster.shards = 12\ncluster.lost_after = 4000\n");
    await_placement(cluster.node(0), "abcde", 4);
    eventually("all nodes have their roles", || cluster.status(0).matches("has all data").count() == 5);
    let shard = await_placement(cluster.node(0), "abcde", 4).remove(0);
    let replicas: Vec<usize> = names(&shard["replicas"]).into_iter().map(number_of).collect();
    let observer = (0..5).find(|node| !replicas.contains(node)).expect("one node has no replica");
    names(&shard["voters"])[..2].iter().for_each(|name| cluster.kill(number_of(name)));
    cluster.kill(observer);
    await_no_leader(&cluster, 0, &shard);
    cluster.start_one(observer);
    let node = cluster.node(observer);
    eventually("the learner is assigned a vote", || shards(node)[0]["voters"] != shard["voters"]);
    let problems = || String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).into_owned();
    eventually("the shard is reported", || problems().contains("Shard 0 has lost its majority"));
}

#[test]
fn a_restarted_node_does_not_forget_a_voter_of_a_lost_shard_whose_learner_runs() {
    let mut cluster = start(7, "cluster.replication_factor = 4\ncluster.shards = 12\ncluster.lost_after = 4000\n");
    await_placement(cluster.node(0), "abcdefg", 4);
    eventually("all nodes have their roles", || cluster.status(0).matches("has all data").count() == 7);
    let placed = await_placement(cluster.node(0), "abcdefg", 4);
    // The observer must have no replica of a shard that loses its majority.
    let needs = |shard: &Value, lost: &[&str]| lost.iter().all(|name| names(&shard["voters"]).contains(name));
    let choose = |(number, shard)| {
        let lost = names(&Value::as_object(shard)?["voters"])[..2].to_vec();
        let informed = placed.iter().filter(|it| needs(it, &lost)).flat_map(|it| names(&it["replicas"]));
        let informed: BTreeSet<usize> = informed.map(number_of).collect();
        Some((number, lost, (0..7).find(|node| !informed.contains(node))?))
    };
    let (number, lost, observer) = placed.iter().enumerate().find_map(choose).expect("such a node exists");
    lost.iter().for_each(|name| cluster.kill(number_of(name)));
    cluster.kill(observer);
    await_no_leader(&cluster, number, &placed[number]);
    cluster.start_one(observer);
    let node = cluster.node(observer);
    eventually("the learner is assigned a vote", || shards(node)[number]["voters"] != placed[number]["voters"]);
    for name in lost {
        let (_, error) = node.ctl_fails(&["forget_cluster_node", name]);
        assert!(error.contains("was not removed"), "{error}");
    }
}

#[test]
fn added_shards_take_queues_as_soon_as_their_leaders_are_listed() {
    const SHARDS: usize = 24;
    let cluster = start(3, &format!("cluster.shards = {SHARDS}\n"));
    let node = cluster.node(0);
    let before = await_leaders(node, SHARDS);
    publish_to_all(node, SHARDS, "first");
    let after = shards(node);
    let counts = await_queue_counts(node, SHARDS);
    for (number, (before, after)) in before.iter().zip(&after).enumerate() {
        // A new queue avoids a shard whose leader is changing.
        let has_changed = leader_of(before) != leader_of(after);
        assert!(counts[number] > 0 || has_changed, "shard {number} has no queue: {counts:?}");
    }
}
