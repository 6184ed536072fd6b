//! Who belongs to a cluster: nodes join and leave it as operators tell them with `warrenmq ctl`.

use std::fs;
use std::time::{Duration, Instant};

use amq_protocol::protocol::{BasicProperties, confirm};
use warrenmq_tests::cluster::{Cluster, free_address};
use warrenmq_tests::methods::{exchange_declare, publish, queue_bind, queue_declare, table, text};
use warrenmq_tests::{Node, Setup, Starting, Wire, With, delayed, eventually};

use crate::catch_up_and_repair as backlog;
use crate::scaling::{FACTOR_3, await_placement, names, publish_to_all, shards};

/// A durable queue with messages from 1 to `count`, which are confirmed.
#[track_caller]
fn fill(node: &Node, queue: &str, count: u64) {
    let mut c = Wire::open(node);
    c.call(queue_declare(queue).with(|m| m.durable = true));
    c.call(confirm::Select::default());
    for number in 1..=count {
        c.publish_with(publish("", queue), BasicProperties::default().with_delivery_mode(2), format!("{number}"));
    }
    c.all_confirmed(1..=count);
}

/// What an operator does to have a node join another one's cluster.
#[track_caller]
fn join(node: &Node, address: &str) {
    node.ctl_ok(&["stop_app"]);
    node.ctl_ok(&["reset"]);
    node.ctl_ok(&["join_cluster", address]);
    node.ctl_ok(&["start_app"]);
}

/// Waits until a node says that these belong to the cluster, run, and have everything.
#[track_caller]
fn are_complete(node: &Node, names: &[&str]) {
    eventually("all nodes are there and have all data", || {
        let status = node.ctl_ok(&["cluster_status"]);
        are_running(&status, names) && status.matches("has all data").count() == names.len()
    });
}

/// Whether these nodes run and no others, by what `cluster_status` says.
fn are_running(status: &str, names: &[&str]) -> bool {
    let running = status.split("Running Nodes").nth(1).and_then(|rest| rest.split("Versions").next());
    running.is_some_and(|running| running.split_whitespace().eq(names.iter().copied()))
}

#[test]
fn a_reset_is_refused_while_a_single_node_restarts_in_cluster_mode() {
    let [a, b] = ["a@one", "b@two"].map(|name| {
        let address = free_address().to_string();
        let arguments = ["--node-name", name, "--cluster-listen", &address].map(Into::into).into();
        let environment = vec![("RABBITMQ_ERLANG_COOKIE".into(), "XNSAFQUYWKZPLMDJRHTV".into())];
        (Node::start_as(Setup { arguments, environment, ..Setup::default() }), address)
    });
    fill(&a.0, "q", 20);
    // It does not answer connection.close, which prolongs the restart.
    let _client = Wire::open(&a.0);
    std::thread::scope(|scope| {
        scope.spawn(|| join(&b.0, &a.1));
        eventually("the restart begins", || a.0.log().contains("restarting in cluster mode"));
        a.0.ctl_fails(&["reset"]);
    });
    Wire::open(&a.0).has_ready("q", 20);
}

/// Nodes that know of no others, started with Erlang's cookie as scripts for RabbitMQ have it: the first is a cluster when the second asks.
#[test]
fn others_join_a_node_that_was_alone_and_have_all_that_it_had() {
    let [mut a, b, c] = ["a@one", "b@two", "c@three"].map(|name| {
        let address = free_address().to_string();
        let arguments = ["--node-name", name, "--cluster-listen", &address].map(Into::into).into();
        let environment = vec![("RABBITMQ_ERLANG_COOKIE".into(), "XNSAFQUYWKZPLMDJRHTV".into())];
        (Node::start_as(Setup { arguments, environment, ..Setup::default() }), address)
    });
    fill(&a.0, "q", 20);
    for (node, _) in [&b, &c] {
        join(node, &a.1);
    }
    are_complete(&c.0, &["a@one", "b@two", "c@three"]);
    a.0.kill();
    let mut client = Wire::open(&b.0);
    for number in 1..=20 {
        assert_eq!(client.take_text("q"), Some(number.to_string()));
    }
    drop(client);

    // Out of the cluster it is alone again, and can be joined by others.
    c.0.ctl_ok(&["forget_cluster_node", "a@one"]);
    b.0.ctl_ok(&["stop_app"]);
    b.0.ctl_ok(&["reset"]);
    b.0.ctl_ok(&["start_app"]);
    let status = b.0.ctl_ok(&["cluster_status"]);
    assert!(are_running(&status, &["b@two"]), "{status}");
}

#[test]
fn a_fourth_node_joins_a_running_cluster_and_leaves_it_again() {
    let mut cluster = Cluster::start();
    fill(cluster.node(0), "q", 20);
    let d = cluster.start_single("d@four");
    join(cluster.node(d), cluster.address(1));
    are_complete(cluster.node(0), &["a", "b", "c", "d@four"]);
    let mut client = Wire::open(cluster.node(d));
    assert_eq!(client.take_text("q").as_deref(), Some("1"));
    client.close();

    // It finds the others again without being told, and they find it.
    cluster.kill(d);
    cluster.start_missing();
    are_complete(cluster.node(d), &["a", "b", "c", "d@four"]);

    let node = cluster.node(d);
    node.ctl_ok(&["stop_app"]);
    node.ctl_ok(&["reset"]);
    are_complete(cluster.node(0), &["a", "b", "c"]);
    node.ctl_ok(&["start_app"]);
    assert_eq!(node.ctl_ok(&["list_queues", "name"]).trim(), "", "it is a new node");
    assert_eq!(Wire::open(cluster.node(2)).take_text("q").as_deref(), Some("2"));
}

#[test]
fn the_last_member_replays_a_stream_once_after_a_membership_change() {
    let append = |node: &Node| {
        let (mut c, arguments) = (Wire::open(node), table([("x-queue-type", text("stream"))]));
        c.call(queue_declare("s").with(|m| (m.durable, m.arguments) = (true, arguments)));
        c.call(confirm::Select::default());
        c.publish_with(publish("", "s"), BasicProperties::default(), "m");
        c.all_confirmed(1..=1);
        c.ready("s")
    };
    let mut cluster = Cluster::empty();
    let (a, b) = (cluster.start_single("a@one"), cluster.start_single("b@two"));
    assert_eq!(append(cluster.node(a)), 1);
    join(cluster.node(b), cluster.address(a));
    are_complete(cluster.node(a), &["a@one", "b@two"]);
    cluster.node(b).ctl_ok(&["stop_app"]);
    cluster.node(b).ctl_ok(&["reset"]);
    assert_eq!(append(cluster.node(a)), 2);
    cluster.kill(a);
    cluster.start_one(a);
    assert_eq!(append(cluster.node(a)), 3);
}

#[test]
fn votes_of_lost_nodes_go_to_others_and_come_back() {
    let config = "cluster.lost_after = 1000\n";
    let mut cluster = Cluster::start_with(config);
    let d = cluster.start_single_with("d@four", config);
    join(cluster.node(d), cluster.address(0));
    are_complete(cluster.node(0), &["a", "b", "c", "d@four"]);
    fill(cluster.node(0), "q", 10);
    // Half of the nodes, one after the other: three that decided about anything would not have survived it.
    for (number, left) in [(2, &["a", "b", "d@four"][..]), (1, &["a", "d@four"])] {
        let is_safe = |node: &Node| node.ctl(&["check_if_node_is_quorum_critical"]).status.success();
        eventually("the others can do without one more", || [0, d].into_iter().all(|it| is_safe(cluster.node(it))));
        cluster.kill(number);
        // Who has not noticed counts on it.
        let knows = |node: &Node| are_running(&node.ctl_ok(&["cluster_status"]), left);
        eventually("the others know", || [0, d].into_iter().all(|it| knows(cluster.node(it))));
    }
    let mut client = Wire::open(cluster.node(d));
    client.has_ready("q", 10);
    client.close();
    fill(cluster.node(0), "new", 10);
    cluster.start_missing();
    are_complete(cluster.node(1), &["a", "b", "c", "d@four"]);
    Wire::open(cluster.node(2)).has_ready("new", 10);
}

#[test]
fn a_returning_node_gets_its_votes_back_while_another_one_stays_lost() {
    let mut cluster = Cluster::start_many(&vec!["cluster.lost_after = 1000\n".to_owned(); 5], |_| ());
    let have_voters = |cluster: &Cluster, count: usize| {
        let listing = cluster.node(0).ctl_ok(&["list_shards", "--formatter", "json"]);
        let shards: Vec<serde_json::Value> = serde_json::from_str(&listing).expect("JSON");
        shards.iter().all(|shard| shard["voters"].as_array().is_some_and(|voters| voters.len() == count))
    };
    eventually("all nodes vote", || have_voters(&cluster, 5));
    (3..5).for_each(|number| cluster.kill(number));
    eventually("the remaining nodes vote alone", || have_voters(&cluster, 3));
    cluster.start_one(3);
    eventually("the returning node votes", || have_voters(&cluster, 4));
}

#[test]
fn a_complete_replica_replaces_a_lost_voter_while_a_new_node_copies() {
    let config = "cluster.lost_after = 3000\nmessage_log.file_size = 1MiB\n";
    let mut cluster = Cluster::start_many(&vec![config.to_owned(); 4], |_| ());
    are_complete(cluster.node(1), &["a", "b", "c", "d"]);
    publish_to_all(cluster.node(1), 12, &"x".repeat(400_000));
    cluster.kill(0);
    cluster.lose_disk(0);
    // No catch-up completes at this rate.
    cluster.configure(0, "catch_up.max_rate = 1");
    cluster.begin_to_start(0);
    eventually("the complete replicas vote", || {
        shards(cluster.node(1)).iter().all(|shard| names(&shard["voters"]) == ["b", "c", "d"])
    });
    // A joint configuration still needs the previous voters.
    let is_dispensable = || cluster.node(1).ctl(&["check_if_node_is_quorum_critical"]).status.success();
    eventually("the changes are complete", is_dispensable);
    eventually("the complete nodes are reported as such", || cluster.status(1).matches("has all data").count() == 3);
    cluster.kill(1);
    publish_to_all(cluster.node(2), 12, "later");
}

#[test]
fn five_nodes_survive_a_third_failure_while_a_new_node_copies() {
    let config = "cluster.lost_after = 3000\nmessage_log.file_size = 1MiB\n";
    let mut cluster = Cluster::start_many(&vec![config.to_owned(); 5], |_| ());
    are_complete(cluster.node(1), &["a", "b", "c", "d", "e"]);
    publish_to_all(cluster.node(1), 12, &"x".repeat(400_000));
    cluster.kill(0);
    cluster.lose_disk(0);
    // No catch-up completes at this rate.
    cluster.configure(0, "catch_up.max_rate = 1");
    cluster.begin_to_start(0);
    eventually("the new node has joined", || cluster.status(4).contains("is catching up"));
    cluster.kill(1);
    eventually("only the complete replicas vote", || {
        shards(cluster.node(4)).iter().all(|shard| names(&shard["voters"]) == ["c", "d", "e"])
    });
    let is_dispensable = || cluster.node(2).ctl(&["check_if_node_is_quorum_critical"]).status.success();
    eventually("the changes are complete", is_dispensable);
    cluster.kill(2);
    publish_to_all(cluster.node(4), 12, "later");
}

/// Three nodes. Node c is a voter that needs a snapshot, and does not complete it.
fn cluster_with_lagging_voter() -> Cluster {
    let mut cluster = Cluster::start_with(backlog::CONFIG);
    backlog::declare(cluster.node(1));
    cluster.is_whole();
    cluster.stop(2);
    backlog::fill(cluster.node(1), 0..150);
    (0..2).for_each(|number| backlog::await_compaction(cluster.node(number)));
    cluster.configure(2, "catch_up.max_rate = 1KiB");
    cluster.start_one(2);
    eventually("the catch-up begins", || cluster.node(2).log().contains("receiving a snapshot"));
    cluster
}

#[test]
fn a_reset_is_refused_while_a_needed_voter_catches_up() {
    let cluster = cluster_with_lagging_voter();
    cluster.node(0).ctl_ok(&["stop_app"]);
    let (_, error) = cluster.node(0).ctl_fails(&["reset"]);
    assert!(error.contains("still receiving the cluster's data"), "{error}");
    cluster.node(0).ctl_ok(&["start_app"]);
    backlog::fill(cluster.node(1), 150..151);
}

#[test]
fn a_forgotten_node_keeps_its_vote_while_a_needed_voter_catches_up() {
    let cluster = cluster_with_lagging_voter();
    cluster.node(0).ctl_ok(&["stop_app"]);
    eventually("the node is removed", || cluster.node(1).ctl(&["forget_cluster_node", "a"]).status.success());
    cluster.node(0).ctl_ok(&["start_app"]);
    backlog::fill(cluster.node(1), 150..151);
}

#[test]
fn a_leaving_node_keeps_its_copy_while_a_remaining_replica_needs_a_snapshot() {
    let mut cluster = Cluster::start_many(&vec![backlog::CONFIG.to_owned(); 5], |_| ());
    backlog::declare(cluster.node(1));
    are_complete(cluster.node(1), &["a", "b", "c", "d", "e"]);
    cluster.stop(2);
    backlog::fill(cluster.node(1), 0..150);
    [0, 1, 3, 4].into_iter().for_each(|number| backlog::await_compaction(cluster.node(number)));
    cluster.configure(2, "catch_up.max_rate = 1KiB");
    cluster.start_one(2);
    eventually("the catch-up begins", || cluster.node(2).log().contains("receiving a snapshot"));
    cluster.node(0).ctl_ok(&["stop_app"]);
    let (_, error) = cluster.node(0).ctl_fails(&["reset"]);
    assert!(error.contains("Repeat reset until it succeeds"), "{error}");
    // The three complete replicas vote, so they survive one more failure.
    cluster.kill(1);
    backlog::fill(cluster.node(3), 150..151);
}

#[test]
fn the_running_nodes_keep_their_votes_when_five_nodes_become_four() {
    let mut cluster = Cluster::start_many(&vec!["cluster.lost_after = 600000\n".to_owned(); 5], |_| ());
    are_complete(cluster.node(1), &["a", "b", "c", "d", "e"]);
    cluster.stop(4);
    cluster.node(0).ctl_ok(&["stop_app"]);
    cluster.node(0).ctl_ok(&["reset"]);
    eventually("the running nodes vote", || {
        shards(cluster.node(1)).iter().all(|shard| names(&shard["voters"]) == ["b", "c", "d"])
    });
    cluster.start_one(4);
    are_complete(cluster.node(1), &["b", "c", "d", "e"]);
}

#[test]
fn a_new_node_of_another_installation_does_not_join_through_the_address_of_a_member() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    cluster.stop(2);
    let (directory, other) = (tempfile::tempdir().expect("a temporary directory"), free_address().to_string());
    let peers = format!("x={},y={other},z={}", cluster.address(2), free_address());
    let begin = |name: &str, address: &str| {
        let mut setup = Setup { data_dir: Some(directory.path().join(name)), ..cluster.setup(2).clone() };
        for (flag, value) in [("--node-name", name), ("--cluster-listen", address), ("--peers", &peers)] {
            let position = setup.arguments.iter().position(|it| it == flag).expect("the node has that flag");
            setup.arguments[position + 1] = value.into();
        }
        Starting::begin(setup)
    };
    let first = begin("x", cluster.address(2));
    let has_joined = || cluster.status(0).contains("x: ");
    let refusals = || cluster.node(0).log().matches("a new node with an unknown name").count();
    eventually("the node is contacted twice, or joins", || refusals() >= 2 || has_joined());
    let _running = [first, begin("y", &other)].map(|node| node.end().expect("the node starts"));
    assert!(!has_joined(), "{}", cluster.status(0));
}

#[test]
fn a_node_that_only_one_peer_reaches_loses_its_votes() {
    /// Many leader changes would fit into this time.
    const STABLE_FOR: Duration = Duration::from_secs(3);
    let (cluster, links) = Cluster::start_named_with_proxies(&["a", "b", "c", "d"], "cluster.lost_after = 1000\n");
    are_complete(cluster.node(3), &["a", "b", "c", "d"]);
    let others_vote = || shards(cluster.node(3)).iter().all(|shard| names(&shard["voters"]) == ["b", "c", "d"]);
    (1..3).for_each(|peer| links.sever(0, peer));
    eventually("the other nodes get the votes and keep them", || {
        let deadline = Instant::now() + STABLE_FOR;
        std::iter::repeat_with(others_vote).take_while(|_| Instant::now() < deadline).all(|is_kept| is_kept)
    });
}

#[test]
fn moves_wait_for_a_receiver_that_one_member_does_not_reach() {
    /// The planner starts a move well within this time.
    const STABLE_FOR: Duration = Duration::from_secs(3);
    let (mut cluster, links) = Cluster::start_named_with_proxies(&["a", "b", "c", "d"], FACTOR_3);
    await_placement(cluster.node(0), "abcd", 3);
    cluster.node(0).ctl_ok(&["shrink", "d"]);
    cluster.stop(3);
    links.sever(1, 3);
    cluster.start_one(3);
    let node = cluster.node(0);
    // The node can be ready before it has connected to a.
    eventually("a reaches d", || node.ctl(&["grow", "d", "all"]).status.success());
    let deadline = Instant::now() + STABLE_FOR;
    while Instant::now() < deadline {
        assert!(shards(node).iter().all(|shard| names(&shard["voters"]) == ["a", "b", "c"]));
    }
    let is_reported =
        || String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).contains("wait for inter-node connections");
    eventually("problems reports the moves", is_reported);
    let shrink = node.ctl_fails(&["shrink", "c"]).1;
    assert!(shrink.contains("These running nodes are not connected"), "{shrink}");
    node.ctl_ok(&["grow", "c", "all"]);
    links.unblock(&[(1, 3), (3, 1)]);
    await_placement(node, "abcd", 3);
}

#[test]
fn join_cluster_does_not_call_a_forgotten_node_a_member() {
    let cluster = Cluster::start();
    cluster.is_whole();
    let node = cluster.node(2);
    node.ctl_ok(&["stop_app"]);
    assert!(node.ctl_ok(&["join_cluster", "a"]).contains("already a member"));
    eventually("the node is removed", || cluster.node(0).ctl(&["forget_cluster_node", "c"]).status.success());
    let names_remedy = |target| {
        let output = node.ctl(&["join_cluster", target]);
        !output.status.success() && String::from_utf8_lossy(&output.stderr).contains("Run reset first")
    };
    // One target is a follower. Its metadata lease ends within an election timeout, because the cluster is idle.
    let mut correct_since = Instant::now();
    eventually("the command keeps naming the remedy", || {
        if !["a", "b"].into_iter().all(names_remedy) {
            correct_since = Instant::now();
        }
        correct_since.elapsed() > Duration::from_secs(2)
    });
}

#[test]
fn a_reset_completes_if_its_node_misses_the_commit_of_its_removal() {
    let (cluster, links) = Cluster::start_with_proxies("", |_| ());
    fill(cluster.node(0), "q", 5);
    cluster.is_whole();
    let (node, incoming) = (cluster.node(2), [(0, 2), (1, 2)]);
    node.ctl_ok(&["stop_app"]);
    incoming.iter().for_each(|direction| links.delay(*direction, Duration::from_millis(40)));
    std::thread::scope(|scope| {
        let reset = scope.spawn(|| node.ctl_ok(&["reset"]));
        // The node proposes its removal directly after it has written this file.
        while !node.data_dir().join("leaving").exists() && !reset.is_finished() {
            std::thread::sleep(Duration::from_millis(1));
        }
        links.block(&incoming);
        let has_left = || shards(cluster.node(0)).iter().all(|shard| !names(&shard["replicas"]).contains(&"c"));
        eventually("the others have removed the node", has_left);
        (0..2).for_each(|peer| links.sever(2, peer));
        links.unblock(&incoming);
        links.unblock(&[(0, 2), (1, 2), (2, 0), (2, 1)]);
    });
    are_complete(cluster.node(0), &["a", "b"]);
    Wire::open(cluster.node(0)).has_ready("q", 5);
}

#[test]
fn a_node_with_an_empty_disk_does_not_vote_as_who_it_was() {
    let mut cluster = Cluster::start_with("log.file = node.log\n");
    cluster.kill(2);
    fill(cluster.node(0), "late", 10);
    // One that lacks it and one that has nothing are two of three, and must not begin without the one that knows.
    cluster.kill(0);
    let log = cluster.setup(2).data_dir.clone().expect("each has its own").join("node.log");
    let links = || fs::read_to_string(&log).map_or(0, |log| log.matches("now linked to it node=\"b\"").count());
    let before = links();
    cluster.lose_disk(1);
    cluster.begin_to_start(1);
    cluster.begin_to_start(2);
    eventually("they know each other", || links() > before);
    // Time enough for an election that must not be won: nothing tells that there was none.
    std::thread::sleep(Duration::from_secs(3));
    cluster.start_missing();
    cluster.is_whole();
    for number in 0..3 {
        Wire::open(cluster.node(number)).has_ready("late", 10);
    }
}

#[test]
fn single_nodes_become_a_cluster_and_the_first_brings_its_data() {
    let mut cluster = Cluster::empty();
    for name in ["a@one", "b@two", "c@three"] {
        cluster.start_single(name);
    }
    fill(cluster.node(0), "q", 20);
    join(cluster.node(1), cluster.address(0));
    are_complete(cluster.node(0), &["a@one", "b@two"]);
    join(cluster.node(2), cluster.address(1));
    are_complete(cluster.node(2), &["a@one", "b@two", "c@three"]);
    cluster.kill(0);
    let mut c = Wire::open(cluster.node(2));
    for number in 1..=20 {
        assert_eq!(c.take_text("q"), Some(format!("{number}")));
    }
    // Two are left, of which one goes: it gives its vote away before.
    cluster.node(1).ctl_ok(&["forget_cluster_node", "a@one"]);
    are_complete(cluster.node(1), &["b@two", "c@three"]);
    cluster.node(1).ctl_ok(&["stop_app"]);
    cluster.node(1).ctl_ok(&["reset"]);
    are_complete(cluster.node(2), &["c@three"]);
    fill(cluster.node(2), "alone", 1);
}

/// A node that had begun alone could not bring its data into a cluster: it stayed alone, or did not start.
#[test]
fn a_node_that_was_alone_grows_into_a_cluster_with_all_that_it_has() {
    // Messages lie in the log and in segments, and hardly any in memory.
    let config = "message_log.file_size = 1MiB\nmessage_log.budget = 0\nbody_budget.absolute = 0\n";
    let mut cluster = Cluster::empty();
    let a = cluster.start_single_with("a@one", config);
    cluster.kill(a);
    let data = cluster.setup(a).data_dir.clone().expect("each has its own");
    fs::remove_dir_all(&data).expect("the data directory goes");

    let alone = Node::start_as(Setup { config: Some(config.to_owned()), ..Setup::on(&data) });
    alone.ctl_ok(&["add_user", "anna", "secret"]);
    alone.ctl_ok(&["set_permissions", "anna", ".*", ".*", "^q"]);
    alone.ctl_ok(&["set_policy", "short", "^short", r#"{"max-length":3}"#]);
    fill(&alone, "q", 3000);
    fill(&alone, "short", 10);
    let mut c = Wire::open(&alone);
    c.call(exchange_declare("x", "topic").with(|m| m.durable = true));
    c.call(queue_bind("q", "x", "a.#"));
    for number in 1..=10 {
        assert_eq!(c.take_text("q"), Some(format!("{number}")));
    }
    c.close();
    let of_all = |node: &Node| {
        let commands: [&[&str]; 5] = [
            &["list_queues", "name", "messages", "policy"],
            &["list_bindings"],
            &["list_users"],
            &["list_permissions"],
            &["list_policies"],
        ];
        commands.map(|command| node.ctl_ok(command))
    };
    let before = of_all(&alone);
    drop(alone);

    cluster.start_missing();
    assert_eq!(of_all(cluster.node(a)), before);
    for name in ["b@two", "c@three"] {
        let new = cluster.start_single_with(name, config);
        join(cluster.node(new), cluster.address(a));
    }
    are_complete(cluster.node(a), &["a@one", "b@two", "c@three"]);
    // What is new counts on all, and the first one is not needed any more. It finds its way back, too.
    Wire::open(cluster.node(1)).call(queue_declare("later").with(|m| m.durable = true));
    cluster.kill(a);
    let mut c = Wire::open(cluster.node(2));
    for number in 11..=3000 {
        assert_eq!(c.take_text("q"), Some(format!("{number}")));
    }
    c.close();
    cluster.start_missing();
    are_complete(cluster.node(1), &["a@one", "b@two", "c@three"]);
    assert_eq!(of_all(cluster.node(a))[2..], before[2..]);
    Wire::open(cluster.node(a)).has_ready("short", 3);
}

#[test]
fn new_nodes_of_a_list_join_the_one_with_data() {
    let mut cluster = Cluster::start();
    (0..3).for_each(|number| cluster.lose_disk(number));
    let alone = Node::start_as(Setup::on(cluster.setup(1).data_dir.as_ref().expect("each has its own")));
    fill(&alone, "q", 10);
    drop(alone);
    cluster.start_one(1);
    cluster.start_missing();
    are_complete(cluster.node(0), &["a", "b", "c"]);
    Wire::open(cluster.node(2)).has_ready("q", 10);
}

#[test]
fn a_node_leaves_without_the_others_only_by_force() {
    let mut cluster = Cluster::empty();
    let (a, b) = (cluster.start_single("a@one"), cluster.start_single("b@two"));
    join(cluster.node(b), cluster.address(a));
    are_complete(cluster.node(b), &["a@one", "b@two"]);
    fill(cluster.node(b), "q", 1);
    cluster.kill(a);
    let node = cluster.node(b);
    node.ctl_ok(&["stop_app"]);
    let (code, said) = node.ctl_fails(&["reset"]);
    assert!(
        code == 69 && said.contains("Start the other nodes (a@one)") && !said.contains("force_reset"),
        "{code} {said}"
    );
    node.ctl_ok(&["force_reset"]);
    node.ctl_ok(&["start_app"]);
    are_complete(node, &["b@two"]);
    assert_eq!(node.ctl_ok(&["list_queues", "name"]).trim(), "");
}

#[test]
fn a_join_is_refused_while_a_member_of_that_name_runs() {
    let mut cluster = Cluster::empty();
    let (a, b) = (cluster.start_single("a@one"), cluster.start_single("b@two"));
    join(cluster.node(b), cluster.address(a));
    are_complete(cluster.node(b), &["a@one", "b@two"]);
    let mut setup = Setup { data_dir: None, ..cluster.setup(b).clone() };
    let listen = setup.arguments.iter_mut().find(|word| *word == cluster.address(b)).expect("the node has an address");
    *listen = free_address().to_string().into();
    let (_, refusal) = Node::start_as(setup).ctl_fails(&["join_cluster", cluster.address(a), "--timeout", "20"]);
    assert!(refusal.contains("is running under this node's name"), "{refusal}");
}

/// On a cloned machine, the member's address leads to the clone. Only the other members know that the member is running.
#[test]
fn a_join_is_refused_while_a_member_of_that_name_runs_at_an_unreachable_address() {
    let mut cluster = Cluster::empty();
    let a = cluster.start_single("a@one");
    let clone_address = free_address().to_string();
    let setup = |listen: &str| {
        let mut setup = Setup { data_dir: None, ..cluster.setup(a).clone() };
        for (flag, value) in [("--node-name", "b@two"), ("--cluster-listen", listen)] {
            let position = setup.arguments.iter().position(|word| word == flag).expect("the node has this flag");
            setup.arguments[position + 1] = value.into();
        }
        setup
    };
    let mut member = setup(&free_address().to_string());
    member.arguments.extend(["--peers".into(), format!("b@two={clone_address}").into()]);
    let member = Node::start_as(member);
    join(&member, cluster.address(a));
    are_complete(cluster.node(a), &["a@one", "b@two"]);

    let clone = Node::start_as(setup(&clone_address));
    let (_, refusal) = clone.ctl_fails(&["join_cluster", cluster.address(a), "--timeout", "20"]);
    assert!(refusal.contains("is running under this node's name"), "{refusal}");
}

#[test]
fn a_reset_names_the_remedy_for_an_incomplete_join() {
    let mut cluster = Cluster::empty();
    let (a, b) = (cluster.start_single("a@one"), cluster.start_single("b@two"));
    cluster.node(b).ctl_ok(&["stop_app"]);
    cluster.node(b).ctl_ok(&["join_cluster", cluster.address(a)]);
    cluster.kill(a);
    cluster.node(b).ctl_fails(&["start_app", "--timeout", "3"]);
    cluster.node(b).ctl_ok(&["stop_app"]);
    let (_, refusal) = cluster.node(b).ctl_fails(&["reset"]);
    assert!(refusal.contains("Use force_reset"), "{refusal}");
}

/// A single node restarts for the first join request, which interrupts the requests of other nodes.
#[test]
fn a_join_waits_for_a_node_that_is_restarting() {
    let mut cluster = Cluster::empty();
    let (a, b) = (cluster.start_single("a@one"), cluster.start_single("b@two"));
    let (seed, node, address) = (cluster.node(a), cluster.node(b), cluster.address(a));
    seed.ctl_ok(&["stop_app"]);
    let listener = std::net::TcpListener::bind(address).expect("the port is free");
    std::thread::scope(|scope| {
        scope.spawn(|| join(node, address));
        drop(listener.accept().expect("the first request"));
        drop(listener);
        seed.ctl_ok(&["start_app"]);
    });
    are_complete(node, &["a@one", "b@two"]);
}

#[test]
fn what_cannot_join_is_told_why() {
    let mut cluster = Cluster::empty();
    let (a, b) = (cluster.start_single("a@one"), cluster.start_single("b@two"));
    let (node, address) = (cluster.node(b), cluster.address(a));
    let fails = |words: &[&str], code: i32, text: &str| {
        let (found, said) = node.ctl_fails(words);
        assert!(found == code && said.contains(text), "{words:?}: {found} {said}");
    };
    let running =
        "this command requires the 'rabbit' app to be stopped on the target node. Stop it with 'rabbitmqctl stop_app'.";
    fails(&["reset"], 64, running);
    let client = Wire::open(node);
    let closed = free_address();
    fails(&["join_cluster", &format!("rabbit@{closed}")], 69, "unable to perform an operation");
    fill(node, "q", 1);
    fails(&["join_cluster", address], 69, "this node has 1 durable queues");
    client.close();
    node.ctl_ok(&["stop_app"]);
    fails(&["list_queues"], 64, "requires the 'rabbit' app to be running");
    fails(&["check_running"], 69, "is not running or has not fully booted yet");
    node.ctl_ok(&["ping"]);
    fails(&["join_cluster", address], 69, "this node has 1 durable queues, which joining would delete");
    fails(&["join_cluster", "b@two"], 70, "cannot cluster node with itself: b@two");
    node.ctl_ok(&["reset"]);
    // Held, so that it stays nobody's.
    let nobody = std::net::UdpSocket::bind("127.0.0.1:0").and_then(|socket| socket.local_addr()).expect("a port");
    fails(
        &["join_cluster", &format!("rabbit@{nobody}")],
        69,
        "unable to perform an operation on node 'rabbit@127.0.0.1:",
    );
    let secret = node.setup().arguments.last().expect("the secret's file");
    let known = fs::read(secret).expect("a secret");
    fs::write(secret, "this is another one").expect("written");
    fails(&["join_cluster", address], 69, "has a different cluster secret");
    fs::write(secret, known).expect("written");
    node.ctl_ok(&["join_cluster", address]);
    node.ctl_ok(&["start_app"]);
    are_complete(node, &["a@one", "b@two"]);
}

#[test]
fn a_forgotten_node_that_comes_back_is_told_so_and_can_begin_anew() {
    let mut cluster = Cluster::start();
    let running = cluster.node(0).ctl_fails(&["forget_cluster_node", "c"]);
    assert_eq!(running.0, 69);
    let offline = cluster.node(0).ctl_fails(&["forget_cluster_node", "--offline", "c"]);
    assert!(offline.0 == 69 && offline.1.contains("Run this command without --offline"), "{}", offline.1);
    assert!(
        running.1.contains("must be stopped with 'rabbitmqctl -n c stop_app' before it can be removed"),
        "{}",
        running.1
    );
    cluster.kill(2);
    eventually("the others miss it", || cluster.node(0).ctl(&["forget_cluster_node", "c"]).status.success());
    are_complete(cluster.node(0), &["a", "b"]);
    let refusal = Node::try_start(cluster.setup(2).clone()).err().expect("it is not let in");
    assert!(refusal.reason().contains("disagrees: this node was removed from the cluster"), "{}", refusal.reason());
    fill(cluster.node(1), "q", 10);
    let data = cluster.setup(2).data_dir.clone().expect("each has its own");
    fs::remove_dir_all(data).expect("the data directory goes");
    cluster.start_missing();
    are_complete(cluster.node(2), &["a", "b", "c"]);
}

#[test]
fn a_reset_that_was_interrupted_is_ended_at_the_next_start() {
    let mut cluster = Cluster::start();
    fill(cluster.node(0), "q", 5);
    let data = cluster.setup(2).data_dir.clone().expect("each has its own");
    let identity = || fs::read(data.join("identity")).expect("it has one");
    let mut before = identity();
    // The power fails before the others have taken the node out, and then just after it.
    for was_taken_out in [false, true] {
        cluster.kill(2);
        if was_taken_out {
            eventually("the others miss it", || cluster.node(0).ctl(&["forget_cluster_node", "c"]).status.success());
        }
        fs::write(data.join("leaving"), "").expect("written");
        cluster.start_missing();
        are_complete(cluster.node(2), &["a", "b", "c"]);
        assert!(!data.join("leaving").exists());
        assert_ne!(std::mem::replace(&mut before, identity()), before, "it is another node");
        assert!(data.join("before-reset-1/log").exists(), "the data is kept");
    }
    cluster.kill(0);
    Wire::open(cluster.node(2)).has_ready("q", 5);
}

#[test]
fn an_interrupted_reset_is_cancelled_if_the_cluster_needs_the_node() {
    let mut cluster = Cluster::start();
    let marker = cluster.node(1).data_dir().join("leaving");
    (1..3).for_each(|number| cluster.kill(number));
    fs::write(&marker, "").expect("the directory is writable");
    cluster.start_one(1);
    fill(cluster.node(1), "q", 1);
    assert!(!marker.exists());
    assert!(cluster.status(0).contains("b: leads"));
}

#[test]
fn one_of_two_simultaneous_resets_keeps_its_data_if_one_node_remains() {
    let cluster = Cluster::start();
    fill(cluster.node(0), "q", 5);
    cluster.is_whole();
    let leaving = [cluster.node(1), cluster.node(2)];
    leaving.iter().for_each(|node| _ = node.ctl_ok(&["stop_app"]));
    std::thread::scope(|scope| {
        for node in leaving {
            scope.spawn(move || eventually("the reset succeeds", || node.ctl(&["reset"]).status.success()));
        }
    });
    assert!(leaving.iter().any(|node| node.data_dir().join("before-reset-1").exists()));
}

#[test]
fn a_node_that_serves_clients_again_cancels_its_reset() {
    let node = Node::start();
    node.ctl_ok(&["stop_app"]);
    let marker = node.data_dir().join("leaving");
    fs::write(&marker, "").expect("written");
    node.ctl_ok(&["start_app"]);
    assert!(!marker.exists());
}

#[test]
fn delayed_messages_prevent_a_join_and_survive_a_forced_reset() {
    let mut cluster = Cluster::empty();
    let (a, b) = (cluster.start_single("a@one"), cluster.start_single("b@two"));
    let (node, join) = (cluster.node(b), ["join_cluster", cluster.address(a)]);
    let schedule = |messages: &[(&str, i64)]| {
        delayed::schedule(node, messages.iter().copied());
        node.ctl_ok(&["delete_queue", "due"]);
    };
    schedule(&[("reminder", delayed::HOUR)]);
    assert!(node.ctl_fails(&join).1.contains("has delayed messages"));
    node.ctl_ok(&["stop_app"]);
    node.ctl_ok(&["force_reset"]);
    assert!(node.data_dir().join("before-reset-1").exists());
    node.ctl_ok(&["start_app"]);
    schedule(&[]);
    node.ctl_ok(&join);
}

#[test]
fn all_nodes_can_be_reset_at_once() {
    let cluster = Cluster::start();
    fill(cluster.node(0), "q", 5);
    let on_all = |command: &str| {
        std::thread::scope(|scope| {
            for node in cluster.nodes() {
                scope.spawn(move || node.ctl_ok(&[command]));
            }
        });
    };
    ["stop_app", "reset", "start_app"].into_iter().for_each(on_all);
    are_complete(cluster.node(0), &["a", "b", "c"]);
    assert_eq!(cluster.node(0).ctl_ok(&["list_queues", "name"]).trim(), "");
}

#[test]
fn a_node_is_stopped_and_started_without_a_trace() {
    /// Files that a broker opens when it first needs them: fewer than one for each start.
    const OPENED_LATER: usize = 4;
    let node = Node::start_as(Setup::default());
    fill(&node, "q", 3);
    let mut c = Wire::open(&node);
    let mut files = Vec::new();
    for _ in 0..8 {
        node.ctl_ok(&["stop_app"]);
        assert_eq!(c.connection_close().reply_code, 320);
        assert!(std::net::TcpStream::connect(node.addr()).is_err(), "nobody listens");
        node.ctl_ok(&["start_app"]);
        c = Wire::open(&node);
        c.has_ready("q", 3);
        files.push(node.open_files());
    }
    // One that the last broker had open for a moment may have been counted.
    let few = files[0].min(files[1]) + OPENED_LATER;
    eventually("nothing is left of the brokers before", || node.open_files() <= few);
}

#[test]
fn a_node_that_must_not_start_after_a_reset_can_join_a_cluster() {
    let [a, b] = ["a@one", "b@two"].map(|name| {
        let address = free_address().to_string();
        let arguments = ["--node-name", name, "--cluster-listen", &address].map(Into::into).into();
        let environment = vec![("RABBITMQ_ERLANG_COOKIE".into(), "XNSAFQUYWKZPLMDJRHTV".into())];
        let setup = Setup { arguments, environment, ..Setup::config("prevent_startup_if_node_was_reset = true\n") };
        (Node::start_as(setup), address)
    });
    join(&b.0, &a.1);
    are_complete(&b.0, &["a@one", "b@two"]);
}

#[test]
fn a_cluster_that_has_lost_its_data_does_not_start() {
    let mut cluster = Cluster::empty();
    let number = cluster.start_single_with("a@one", "prevent_startup_if_node_was_reset = true\n");
    let node = cluster.node(number);
    node.ctl_ok(&["stop_app"]);
    node.ctl_ok(&["reset"]);
    let (_, error) = node.ctl_fails(&["start_app"]);
    assert!(error.contains("database appears empty"), "{error}");
    // The refused start has created no cluster, so the next start is a first start.
    std::fs::remove_file(node.data_dir().join("node_initialized.marker")).expect("the marker exists");
    node.ctl_ok(&["start_app"]);
    node.ctl_ok(&["authenticate_user", "guest", "guest"]);
}

#[test]
fn a_listed_node_that_has_lost_its_data_only_joins_an_existing_cluster() {
    let mut cluster = Cluster::start_with("prevent_startup_if_node_was_reset = true\n");
    cluster.is_whole();
    (0..3).for_each(|number| cluster.kill(number));
    cluster.lose_disk(0);
    let data = cluster.setup(0).data_dir.clone().expect("each node has a data directory");
    std::fs::create_dir(&data).expect("a directory");
    std::fs::write(data.join("node_initialized.marker"), "").expect("the marker is written");
    let Err(refusal) = Node::try_start(cluster.setup(0).clone()) else { panic!("the node runs") };
    assert!(refusal.reason().contains("database appears empty"), "{}", refusal.reason());
    cluster.begin_to_start(1);
    cluster.start_one(2);
    cluster.start_missing();
    cluster.is_whole();
}

#[test]
fn a_new_node_joins_although_its_list_lacks_the_metadata_leader() {
    let cluster = Cluster::start();
    cluster.is_whole();
    cluster.node(0).ctl_ok(&["drain"]);
    let (directory, address) =
        (tempfile::tempdir().expect("a directory"), warrenmq_tests::cluster::free_address().to_string());
    let mut setup = warrenmq_tests::Setup { data_dir: Some(directory.path().join("d")), ..cluster.setup(0).clone() };
    let peers = format!("a={},d={address}", cluster.address(0));
    for (option, value) in [("--node-name", "d"), ("--cluster-listen", &address), ("--peers", &peers)] {
        let at = setup.arguments.iter().position(|word| word == option).expect("each node has the option");
        setup.arguments[at + 1] = value.into();
    }
    warrenmq_tests::Node::start_as(setup).ctl_ok(&["await_online_nodes", "4"]);
}

#[test]
fn members_with_the_same_name_are_reported_and_stay_connected() {
    let setup = |name: &str, address: &str| Setup {
        arguments: ["--node-name", name, "--cluster-listen", address].map(Into::into).into(),
        environment: vec![("RABBITMQ_ERLANG_COOKIE".into(), "XNSAFQUYWKZPLMDJRHTV".into())],
        ..Setup::default()
    };
    let addresses = [(); 3].map(|()| free_address().to_string());
    let [mut a, b, mut c] =
        [0, 1, 2].map(|at| Node::start_as(setup(["a@one", "b@two", "c@three"][at], &addresses[at])));
    [&b, &c].into_iter().for_each(|node| join(node, &addresses[0]));
    are_complete(&a, &["a@one", "b@two", "c@three"]);
    let is_reported =
        |node: &Node| String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).contains("have the name b");
    // After the first restart, the other nodes connect because they know the address under the old name.
    for _ in 0..2 {
        c.restart_as(setup("b@two", &addresses[2])).expect("the node starts");
        [&a, &b, &c].into_iter().for_each(|node| eventually("the name is reported", || is_reported(node)));
    }
    are_complete(&b, &["a@one", "b@two", "b@two"]);
    a.kill();
    fill(&b, "q", 1);
    c.restart_as(setup("c@three", &addresses[2])).expect("the node starts");
    eventually("the problem has ended", || !is_reported(&b));

    a.restart_as(setup("b@two", &addresses[0])).expect("the node starts");
    c.restart_as(setup("b@two", &addresses[2])).expect("the node starts");
    eventually("the metadata has all three names", || are_running(&b.ctl_ok(&["cluster_status"]), &["b@two"; 3]));
    a.restart();
    c.restart();
    [&a, &b, &c].into_iter().for_each(|node| are_complete(node, &["b@two"; 3]));
}
