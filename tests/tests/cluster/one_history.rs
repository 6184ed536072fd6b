//! One cluster has one history, also when a node loses its disk or is restored from an older copy.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use amq_protocol::protocol::confirm;
use rustix::process::Signal;
use stream_protocol::request::Call;
use tempfile::TempDir;
use warrenmq_tests::clock::FakeClock;
use warrenmq_tests::cluster::{Cluster, free_address};
use warrenmq_tests::methods::{queue_declare, table, text};
use warrenmq_tests::model::proxy::Proxies;
use warrenmq_tests::mqtt::{self, Connect, Publish, number_property};
use warrenmq_tests::stream::{StreamClient, WITH_STREAMS};
use warrenmq_tests::{Node, Setup, Starting, Wire, With, eventually};

use crate::{catch_up_and_repair, clocks};

fn fill(node: &Node, count: u64) {
    let mut c = Wire::open(node);
    c.call(queue_declare("q").with(|m| m.durable = true));
    c.call(confirm::Select::default());
    (0..count).for_each(|number| _ = c.publish("", "q", format!("{number}")));
    c.all_confirmed(1..=count);
}

fn await_complete(node: &Node, members: usize) {
    eventually("all members have all data", || {
        node.ctl_ok(&["cluster_status"]).matches("has all data").count() == members
    });
}

/// Starts a node that must stop by itself, before or after it reports that it is ready. Returns what it wrote.
pub(crate) fn last_words(setup: &Setup) -> String {
    match Node::try_start(setup.clone()) {
        Ok(mut node) => {
            assert_eq!(node.wait().code(), Some(1), "{}", node.log());
            node.log()
        }
        Err(refusal) => refusal.reason().to_owned(),
    }
}

/// Three nodes that were joined with `join_cluster` and have no list of peers. They share a secret file, or only an Erlang cookie.
fn joined_nodes(has_secret_file: bool) -> (TempDir, [Node; 3]) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (secret, secret_file) = ("KQWMZNXBCVLAHSGDFJTY", directory.path().join("secret"));
    fs::write(&secret_file, secret).expect("the directory is writable");
    let addresses = [(); 3].map(|()| free_address().to_string());
    let nodes = [0, 1, 2].map(|number| {
        let name = format!("node{number}@localhost");
        let mut setup = Setup::on(&directory.path().join(&name));
        setup.arguments = ["--node-name", &name, "--cluster-listen", &addresses[number]].map(Into::into).into();
        if has_secret_file {
            setup.arguments.extend(["--cluster-secret-file".into(), secret_file.clone().into()]);
        } else {
            setup.environment.push(("RABBITMQ_ERLANG_COOKIE".into(), secret.into()));
        }
        setup.config = Some(format!("{}cluster.full_restart_timeout = 500\n", mqtt::LISTENERS));
        mqtt::enable(&mut setup);
        let node = Node::start_as(setup);
        if number > 0 {
            for words in [&["stop_app"][..], &["reset"], &["join_cluster", &addresses[0]], &["start_app"]] {
                node.ctl_ok(words);
            }
        }
        node
    });
    await_complete(&nodes[0], 3);
    (directory, nodes)
}

#[test]
fn a_provisional_cluster_hands_over_its_data_and_rejoins() {
    for has_secret_file in [true, false] {
        let (_directory, [mut a, mut b, mut c]) = joined_nodes(has_secret_file);
        fill(&a, 20);
        a.ctl_ok(&["add_user", "operator", "established"]);
        a.ctl_ok(&["delete_user", "guest"]);
        await_complete(&b, 3);

        // Its peers are down, so it cannot know of them.
        [&mut a, &mut b, &mut c].into_iter().for_each(Node::kill);
        fs::remove_dir_all(c.data_dir()).expect("the data directory exists");
        let c = Node::start_as(c.setup().clone());
        fill(&c, 3);
        Connect::clean("device").to(&c).publish(&Publish::new("status", "on", 1).retained());
        c.ctl_ok(&["add_vhost", "provisional"]);
        c.ctl_ok(&["add_user", "operator", "provisional"]);
        let has_privileged_definitions = has_secret_file;
        if has_privileged_definitions {
            c.ctl_ok(&["add_user", "visitor", "provisional"]);
            c.ctl_ok(&["set_permissions", "operator", ".*", ".*", ".*"]);
            c.ctl_ok(&["set_policy", "short", ".*", r#"{"max-length":10}"#]);
        }

        let returning = [&a, &b].map(|node| Starting::begin(node.setup().clone()));
        let [a, _b] = returning.map(|node| node.end().unwrap_or_else(|refusal| panic!("{}", refusal.reason())));
        eventually("the handover is complete", || c.log().contains("handed over the definitions and messages"));
        await_complete(&a, 3);
        eventually("the queue has the messages of both clusters", || {
            a.ctl_ok(&["list_queues", "name", "messages"]).contains("q\t23")
        });
        assert!(a.ctl_ok(&["list_vhosts"]).contains("provisional"));
        assert_eq!(a.ctl_ok(&["list_users", "-s"]), "operator\t[]\n", "the default user stays deleted");
        assert_eq!(a.ctl_ok(&["list_permissions", "-s"]) + &a.ctl_ok(&["list_policies", "-s"]), "");
        assert_eq!(c.ctl_ok(&["problems"]).contains("not-handed-over.wmqbackup"), has_privileged_definitions);
        a.ctl_ok(&["authenticate_user", "operator", "established"]);
        a.ctl_ok(&["set_permissions", "operator", ".*", ".*", ".*"]);
        let reader = Connect::clean("reader").login("operator", "established").to(&a);
        assert_eq!(reader.subscribed("status", 1).receive().payload, b"on");
    }
}

#[test]
fn a_removed_node_does_not_give_way_to_a_member_that_missed_the_removal() {
    for has_secret_file in [true, false] {
        let (_directory, [mut a, mut b, mut c]) = joined_nodes(has_secret_file);
        let [mut d, mut e] = ["d@localhost", "e@localhost"].map(|name| {
            let mut setup = Setup { data_dir: Some(a.data_dir().with_file_name(name)), ..a.setup().clone() };
            (setup.arguments[1], setup.arguments[3]) = (name.into(), free_address().to_string().into());
            let node = Node::start_as(setup);
            node.ctl_ok(&["join_cluster", a.setup().arguments[3].to_str().expect("it is an address")]);
            node
        });
        await_complete(&b, 5);
        b.kill();
        ["stop_app", "reset"].into_iter().for_each(|command| _ = c.ctl_ok(&[command]));
        [&mut a, &mut c, &mut d, &mut e].into_iter().for_each(Node::kill);
        fs::remove_dir_all(c.data_dir()).expect("the data directory exists");
        let c = Node::start_as(c.setup().clone());
        fill(&c, 3);

        let outdated = Starting::begin(b.setup().clone());
        let is_reported = || String::from_utf8_lossy(&c.ctl(&["problems"]).stdout).contains("lists it as a member");
        eventually("the claim arrives", || c.log().contains("rejoining it") || is_reported());
        assert!(!c.log().contains("rejoining it"), "{}", c.log());
        let _cluster = [
            Starting::begin(a.setup().clone()),
            Starting::begin(d.setup().clone()),
            Starting::begin(e.setup().clone()),
            outdated,
        ]
        .map(|node| node.end().unwrap_or_else(|refusal| panic!("{}", refusal.reason())));
        eventually("the claim is withdrawn", || !is_reported());
        // A caller can make the single node restart in cluster mode.
        eventually("the node has its messages", || {
            String::from_utf8_lossy(&c.ctl(&["list_queues", "name", "messages"]).stdout).contains("q\t3")
        });
        assert!(!c.log().contains("rejoining it"), "{}", c.log());
    }
}

#[test]
fn a_node_that_has_left_does_not_give_way_to_an_older_copy_of_its_cluster() {
    let (_directory, mut nodes) = joined_nodes(true);
    let start = |setups: &[Setup]| -> Vec<Node> {
        let starting: Vec<_> = setups.iter().cloned().map(Starting::begin).collect();
        starting.into_iter().map(|node| node.end().unwrap_or_else(|refusal| panic!("{}", refusal.reason()))).collect()
    };
    nodes.iter_mut().for_each(Node::kill);
    let copies = [&nodes[0], &nodes[1]].map(|node| {
        let copy = node.data_dir().with_extension("copy");
        assert!(Command::new("cp").arg("-a").arg(node.data_dir()).arg(&copy).status().expect("cp runs").success());
        Setup { data_dir: Some(copy), ..node.setup().clone() }
    });
    let mut nodes = start(&nodes.map(|node| node.setup().clone()));
    await_complete(&nodes[0], 3);
    ["stop_app", "reset"].into_iter().for_each(|command| _ = nodes[2].ctl_ok(&[command]));
    nodes.iter_mut().for_each(Node::kill);
    let left = Node::start_as(nodes[2].setup().clone());
    fill(&left, 3);

    let restored = start(&copies);
    let refusals = || left.log().matches("belongs to another cluster").count();
    let before = refusals();
    eventually("both nodes connect again", || left.log().contains("rejoining it") || refusals() > before + 3);
    assert!(!left.log().contains("rejoining it"), "{}", left.log());
    assert_eq!(restored[0].ctl_ok(&["list_queues", "-s"]), "");
}

#[test]
fn a_node_without_a_list_hands_over_when_the_survivor_that_claimed_it_is_recovered() {
    for has_secret_file in [true, false] {
        let (_directory, [mut a, mut b, mut c]) = joined_nodes(has_secret_file);
        [&mut a, &mut b, &mut c].into_iter().for_each(Node::kill);
        fs::remove_dir_all(c.data_dir()).expect("the data directory exists");
        let c = Node::start_as(c.setup().clone());
        fill(&c, 3);
        let survivor = Starting::begin(b.setup().clone());
        eventually("the claim arrives", || c.log().contains("may have this node as a member"));
        b.ctl_ok(&["stop"]);
        assert!(survivor.end().is_err(), "it has no majority");
        let mut recover = Command::new(warrenmq_tests::node::binary());
        recover.args(["recover", "--yes", "--data-dir"]).arg(b.data_dir()).args(&b.setup().arguments[4..]);
        let output = recover.envs(b.setup().environment.clone()).output().expect("the binary runs");
        assert!(output.status.success(), "{output:?}");
        let b = Node::start_as(b.setup().clone());
        eventually("the handover is complete", || c.log().contains("handed over the definitions and messages"));
        Wire::open(&b).has_ready("q", 3);
    }
}

#[test]
fn a_new_queue_keeps_the_dead_letter_route_of_its_policy_in_a_handover() {
    let (_directory, [mut a, mut b, mut c]) = joined_nodes(true);
    [&mut a, &mut b, &mut c].into_iter().for_each(Node::kill);
    fs::remove_dir_all(c.data_dir()).expect("the data directory exists");
    let c = Node::start_as(c.setup().clone());
    fill(&c, 3);
    Wire::open(&c).call(queue_declare("dead").with(|m| m.durable = true));
    c.ctl_ok(&["set_policy", "retry", "^q", r#"{"dead-letter-exchange":"","dead-letter-routing-key":"dead"}"#]);
    let returning = [&a, &b].map(|node| Starting::begin(node.setup().clone()));
    let [a, _b] = returning.map(|node| node.end().unwrap_or_else(|refusal| panic!("{}", refusal.reason())));
    eventually("the handover is complete", || c.log().contains("handed over the definitions and messages"));
    a.ctl_ok(&["set_operator_policy", "expire", "^q", r#"{"max-length":0}"#]);
    let mut client = Wire::open(&a);
    client.has_ready("dead", 3);
    client.call(queue_declare("q2").with(|m| m.durable = true));
    assert!(a.ctl_ok(&["list_queues", "-s", "name", "policy"]).contains("q2\t\n"), "other queues get no policy");
}

#[test]
fn a_handover_keeps_its_backup_for_dead_letters_on_a_removed_route() {
    let (_directory, [mut a, mut b, mut c]) = joined_nodes(true);
    [&mut a, &mut b, &mut c].into_iter().for_each(Node::kill);
    fs::remove_dir_all(c.data_dir()).expect("the data directory exists");
    let c = Node::start_as(c.setup().clone());
    let mut client = Wire::open(&c);
    client.call(
        queue_declare("q").with(|m| (m.durable, m.arguments) = (true, table([("x-queue-type", text("quorum"))]))),
    );
    client.publish("", "q", "waits").has_ready("q", 1);
    let policy = r#"{"message-ttl":1,"dead-letter-exchange":"amq.direct","dead-letter-strategy":"at-least-once",
        "overflow":"reject-publish"}"#;
    c.ctl_ok(&["set_policy", "short", "^q", policy]);
    client.has_ready("q", 0);
    c.ctl_ok(&["clear_policy", "short"]);
    drop(client);
    let _returned = [&a, &b].map(|node| Starting::begin(node.setup().clone())).map(Starting::end);
    eventually("the handover is complete", || c.log().contains("handed over the definitions and messages"));
    assert!(c.data_dir().join("before-reset-1/not-handed-over.wmqbackup").exists(), "{}", c.log());
}

#[test]
fn an_mqtt_session_is_handed_over_only_with_its_subscriptions() {
    for (key, is_kept) in [("dead-letter-exchange", true), ("alternate-exchange", false)] {
        let (_directory, [mut a, mut b, mut c]) = joined_nodes(true);
        a.ctl_ok(&["set_policy", "other", "^unrelated$", &format!(r#"{{"{key}":"x"}}"#)]);
        [&mut a, &mut b, &mut c].into_iter().for_each(Node::kill);
        fs::remove_dir_all(c.data_dir()).expect("the data directory exists");
        let c = Node::start_as(c.setup().clone());
        drop(Connect::persistent("device").to(&c).subscribed("status", 1));
        let returning = [&a, &b].map(|node| Starting::begin(node.setup().clone()));
        let [a, _b] = returning.map(|node| node.end().unwrap_or_else(|refusal| panic!("{}", refusal.reason())));
        eventually("the handover is complete", || c.log().contains("handed over the definitions and messages"));
        assert_eq!(a.ctl_ok(&["list_bindings"]).contains("status"), is_kept);
        assert_eq!(a.ctl_ok(&["export_definitions", "-"]).contains("device"), is_kept);
        assert_eq!(c.log().contains("with exceptions"), !is_kept);
    }
}

#[test]
fn an_mqtt_client_with_a_session_on_both_sides_of_a_handover_subscribes_again() {
    let (_directory, [mut a, mut b, mut c]) = joined_nodes(true);
    let filters = [("own", "new"), ("shared", "$share/group/new"), ("same", "old")];
    for (id, _) in filters {
        Connect::persistent(id).to(&a).subscribed("old", 1).subscribed("status", 0).disconnect();
    }
    Connect::clean("publisher").to(&a).publish(&Publish::new("old", "kept", 1));
    [&mut a, &mut b, &mut c].into_iter().for_each(Node::kill);
    fs::remove_dir_all(c.data_dir()).expect("the data directory exists");
    let c = Node::start_as(c.setup().clone());
    for (id, filter) in filters {
        Connect::persistent(id).to(&c).subscribed(filter, 1).disconnect();
    }
    let returning = [&a, &b].map(|node| Starting::begin(node.setup().clone()));
    let [a, _b] = returning.map(|node| node.end().unwrap_or_else(|refusal| panic!("{}", refusal.reason())));
    eventually("the handover is complete", || c.log().contains("handed over the definitions and messages"));
    for (id, filter) in filters {
        let mut client = Connect::persistent(id).to(&a);
        assert_eq!((client.session_present, client.receive().text()), (id == "same", "old kept".to_owned()), "{id}");
        client.subscribed(filter, 1).disconnect();
        assert!(Connect::persistent(id).to(&a).session_present, "{id}");
    }
}

#[test]
fn a_handover_renews_mqtt_sessions_and_keeps_the_publishing_ids_of_its_publishers() {
    let (_directory, [mut a, mut b, mut c]) = joined_nodes(true);
    let mut setup = c.setup().clone();
    setup.config = setup.config.map(|config| config + WITH_STREAMS);
    c.restart_as(setup).expect("the node starts");
    let publish = |node: &Node, id| {
        let mut client = StreamClient::open(node);
        client.create("s");
        client.publisher(1, "p", "s");
        client.publish(1, &[(id, "message")]);
    };
    publish(&c, 500);
    for id in ["renewed", "expired"] {
        let connect = Connect { properties: number_property(17, 15), ..Connect::persistent(id) };
        connect.to(&a).subscribed("commands", 1).disconnect();
    }
    [&mut a, &mut b, &mut c].into_iter().for_each(Node::kill);
    fs::remove_dir_all(c.data_dir()).expect("the data directory exists");
    let c = Node::start_as(c.setup().clone());
    publish(&c, 1);
    Connect::persistent("renewed").to(&c).subscribed("commands", 1).disconnect();
    Connect::clean("publisher").to(&c).publish(&Publish::new("commands", "kept", 1));
    let returning = [&a, &b].map(|node| Starting::begin(node.setup().clone()));
    let [a, _b] = returning.map(|node| node.end().unwrap_or_else(|refusal| panic!("{}", refusal.reason())));
    eventually("the handover is complete", || c.log().contains("handed over the definitions and messages"));
    let last_id = StreamClient::open(&c).number(&Call::QueryPublisherSequence { reference: "p", stream: "s" });
    eventually("the other session expires", || !a.ctl_ok(&["list_queues", "name"]).contains("expired"));
    let mut client = Connect::persistent("renewed").to(&a);
    assert_eq!((last_id, client.session_present), (1, true));
    assert_eq!(client.receive().text(), "commands kept");
}

#[test]
fn a_handover_keeps_its_backup_if_a_policy_of_the_same_name_lacks_the_dead_letter_route() {
    let (_directory, [mut a, mut b, mut c]) = joined_nodes(true);
    a.ctl_ok(&["set_policy", "all", ".*", r#"{"max-length":1000}"#]);
    [&mut a, &mut b, &mut c].into_iter().for_each(Node::kill);
    fs::remove_dir_all(c.data_dir()).expect("the data directory exists");
    let c = Node::start_as(c.setup().clone());
    c.ctl_ok(&["set_policy", "all", ".*", r#"{"max-length":1000,"dead-letter-exchange":"amq.direct"}"#]);
    fill(&c, 3);
    let _returned = [&a, &b].map(|node| Starting::begin(node.setup().clone())).map(Starting::end);
    eventually("the handover is complete", || c.log().contains("handed over the definitions and messages"));
    assert!(c.data_dir().join("before-reset-1/not-handed-over.wmqbackup").exists(), "{}", c.log());
}

#[test]
fn messages_keep_their_age_in_a_handover_from_a_slow_clock() {
    let Some(clock) = FakeClock::new() else { return };
    let (_directory, [mut a, mut b, mut c]) = joined_nodes(true);
    [&mut a, &mut b, &mut c].into_iter().for_each(Node::kill);
    fs::remove_dir_all(c.data_dir()).expect("the data directory exists");
    let mut setup = c.setup().clone();
    clock.install(&mut setup);
    clock.set_error(-clocks::DAY_SECONDS);
    let c = Node::start_as(setup);
    clocks::fill(&c);
    let expiring = Publish { properties: number_property(2, 3600), ..Publish::new("status", "on", 1).retained() };
    Connect::clean("device").to(&c).publish(&expiring);
    let returning = [&a, &b].map(|node| Starting::begin(node.setup().clone()));
    let [a, _b] = returning.map(|node| node.end().unwrap_or_else(|refusal| panic!("{}", refusal.reason())));
    eventually("the handover is complete", || c.log().contains("handed over the definitions and messages"));
    assert_eq!(Connect::clean("reader").to(&a).subscribed("status", 1).receive().payload, b"on");
    // Stream retention runs once per second.
    clocks::await_expiry(&a, 1500);
    clocks::check_stored(&a);
}

#[test]
fn a_handover_keeps_its_backup_if_a_length_limit_drops_messages() {
    let (_directory, [mut a, mut b, mut c]) = joined_nodes(true);
    a.ctl_ok(&["set_policy", "short", ".*", r#"{"max-length":1}"#]);
    [&mut a, &mut b, &mut c].into_iter().for_each(Node::kill);
    fs::remove_dir_all(c.data_dir()).expect("the data directory exists");
    let c = Node::start_as(c.setup().clone());
    fill(&c, 3);
    let _returned = [&a, &b].map(|node| Starting::begin(node.setup().clone())).map(Starting::end);
    eventually("the handover is complete", || c.log().contains("handed over the definitions and messages"));
    assert!(c.data_dir().join("before-reset-1/not-handed-over.wmqbackup").exists(), "{}", c.log());
}

#[test]
fn a_handover_keeps_its_backup_if_a_stream_exceeds_its_size_limit() {
    let (_directory, [mut a, mut b, mut c]) = joined_nodes(true);
    a.ctl_ok(&["set_policy", "short", "^stream$", r#"{"max-length-bytes":1000}"#]);
    [&mut a, &mut b, &mut c].into_iter().for_each(Node::kill);
    fs::remove_dir_all(c.data_dir()).expect("the data directory exists");
    let c = Node::start_as(c.setup().clone());
    catch_up_and_repair::declare(&c);
    catch_up_and_repair::fill(&c, 0..10);
    let _returned = [&a, &b].map(|node| Starting::begin(node.setup().clone())).map(Starting::end);
    eventually("the handover is complete", || c.log().contains("handed over the definitions and messages"));
    assert!(c.log().contains("if they exceed its max-length-bytes"), "{}", c.log());
    assert!(c.data_dir().join("before-reset-1/not-handed-over.wmqbackup").exists());
}

#[test]
fn a_stream_that_gets_a_publish_during_a_handover_is_left_out() {
    let (_directory, [mut a, mut b, mut c]) = joined_nodes(true);
    [&mut a, &mut b, &mut c].into_iter().for_each(Node::kill);
    fs::remove_dir_all(c.data_dir()).expect("the data directory exists");
    let c = Node::start_as(c.setup().clone());
    catch_up_and_repair::declare(&c);
    catch_up_and_repair::fill(&c, 0..10);
    // The merge needs several syncs between the declaration of the stream and its first message.
    let returning = [&a, &b].map(|node| {
        let mut slow = node.setup().clone();
        slow.config.get_or_insert_default().push_str("message_log.sync_delay = 50\n");
        Starting::begin(slow)
    });
    let [a, _b] = returning.map(|node| node.end().unwrap_or_else(|refusal| panic!("{}", refusal.reason())));
    let mut client = Wire::open(&a);
    client.call(confirm::Select::default());
    eventually("the node gives way", || c.data_dir().join("before-reset-1").exists());
    eventually("the merge begins", || c.log().contains("restore started"));
    eventually("the handover is complete", || {
        client.publish("", "stream", "published to the cluster");
        c.log().contains("handed over the definitions and messages")
    });
    assert!(!c.log().contains("--if-exists replace"), "{}", c.log());
    let problems = String::from_utf8_lossy(&c.ctl(&["problems"]).stdout).into_owned();
    assert!(!problems.contains("was interrupted"), "{problems}");
    // On a busy host, the merge can end before the first publish.
    assert_eq!(problems.contains("not-handed-over.wmqbackup"), c.log().contains("with exceptions"), "{problems}");
}

#[test]
fn a_handover_continues_after_a_disk_alarm() {
    let (_directory, [mut a, mut b, mut c]) = joined_nodes(true);
    [&mut a, &mut b, &mut c].into_iter().for_each(Node::kill);
    fs::remove_dir_all(c.data_dir()).expect("the data directory exists");
    let c = Node::start_as(c.setup().clone());
    fill(&c, 3);
    let mut short_of_space = a.setup().clone();
    short_of_space.config.get_or_insert_default().push_str("disk_free_limit.absolute = 90000GB\n");
    let returning = [short_of_space, b.setup().clone()].map(Starting::begin);
    let [a, _b] = returning.map(|node| node.end().unwrap_or_else(|refusal| panic!("{}", refusal.reason())));
    eventually("an attempt has failed", || c.log().contains("cannot hand over"));
    a.ctl_ok(&["set_disk_free_limit", "50MB"]);
    eventually("the handover is complete", || c.log().contains("handed over the definitions and messages"));
    Wire::open(&a).has_ready("q", 3);
}

#[test]
fn a_listed_node_starts_over_if_the_cluster_that_it_was_joining_is_dissolved() {
    let mut cluster = Cluster::empty();
    let [a, b, c] = ["a", "b", "c"].map(|name| cluster.start_single(name));
    fill(cluster.node(a), 3);
    let join = |cluster: &Cluster, node: usize, member: usize| {
        for words in [&["stop_app"][..], &["force_reset"], &["join_cluster", cluster.address(member)]] {
            cluster.node(node).ctl_ok(words);
        }
    };
    join(&cluster, c, b);
    cluster.stop(c);
    join(&cluster, b, a);
    cluster.node(b).ctl_ok(&["start_app"]);

    let mut listed = cluster.setup(c).clone();
    let peers = format!("a={},b={},c={}", cluster.address(a), cluster.address(b), cluster.address(c));
    listed.arguments.extend(["--peers".into(), peers.into()]);
    let c = Node::start_as(listed);
    assert!(c.log().contains("the cluster that this node was joining no longer exists"), "{}", c.log());
    await_complete(cluster.node(a), 3);
    Wire::open(&c).has_ready("q", 3);
}

#[test]
fn a_provisional_node_admits_no_member_while_it_gives_way() {
    let (directory, [mut a, mut b, mut c]) = joined_nodes(true);
    [&mut a, &mut b, &mut c].into_iter().for_each(Node::kill);
    fs::remove_dir_all(c.data_dir()).expect("the data directory exists");
    let c = Node::start_as(c.setup().clone());
    fill(&c, 3);
    let mut setup = Setup { data_dir: Some(directory.path().join("late")), ..c.setup().clone() };
    (setup.arguments[1], setup.arguments[3]) = ("late@localhost".into(), free_address().to_string().into());
    let mut late = Node::start_as(setup);
    let address = c.setup().arguments[3].to_str().expect("it is an address");
    for words in [&["stop_app"][..], &["reset"], &["join_cluster", address]] {
        late.ctl_ok(words);
    }
    late.kill();
    let mut listed = Setup { ready_timeout: Some(Duration::from_secs(60)), ..late.setup().clone() };
    let entry =
        |node: &Node| format!("{}={}", node.setup().arguments[1].display(), node.setup().arguments[3].display());
    listed.arguments.extend(["--peers".into(), [&a, &b, &c, &late].map(entry).join(",").into()]);

    // This client does not answer the close, so the node takes five seconds to stop.
    let _idle = Wire::open(&c);
    let returning = [&a, &b].map(|node| Starting::begin(node.setup().clone()));
    eventually("the node gives way", || c.log().contains("stopping: closing listeners"));
    let late = Starting::begin(listed);
    let [a, _b] = returning.map(|node| node.end().unwrap_or_else(|refusal| panic!("{}", refusal.reason())));
    eventually("the node rejoins", || c.log().contains("rejoining it"));
    eventually("the handover is complete", || c.log().contains("handed over the definitions and messages"));
    Wire::open(&a).has_ready("q", 3);
    let late = late.end().unwrap_or_else(|refusal| panic!("{}", refusal.reason()));
    assert!(late.log().contains("the cluster that this node was joining no longer exists"), "{}", late.log());
    await_complete(&a, 4);
}

#[test]
fn a_handover_with_a_corrupt_message_needs_accept_damage() {
    let (_directory, [mut a, mut b, mut c]) = joined_nodes(true);
    [&mut a, &mut b, &mut c].into_iter().for_each(Node::kill);
    fs::remove_dir_all(c.data_dir()).expect("the data directory exists");
    let mut setup = c.setup().clone();
    setup.config.get_or_insert_default().push_str("message_log.file_size = 1MiB\nmessage_log.budget = 2MiB\n");
    let mut c = Node::start_as(setup.clone());
    catch_up_and_repair::declare(&c);
    catch_up_and_repair::fill(&c, 0..100);
    catch_up_and_repair::await_compaction(&c);
    c.kill();
    let segments = catch_up_and_repair::files(&c.data_dir().join("streams"), ".segment");
    catch_up_and_repair::flip(&segments[0], 5000);

    let returning = [&a, &b].map(|node| Starting::begin(node.setup().clone()));
    let [a, _b] = returning.map(|node| node.end().unwrap_or_else(|refusal| panic!("{}", refusal.reason())));
    assert!(last_words(&setup).contains("start the node once with --accept-damage"));
    assert!(!c.data_dir().join("handover.wmqbackup").exists());
    setup.arguments.push("--accept-damage".into());
    let c = Node::start_as(setup);
    eventually("the handover is complete", || c.log().contains("of the provisional cluster, with exceptions"));
    Wire::open(&a).has_ready("queue", 100);
    Wire::open(&a).has_ready("stream", 99);

    // The option does not apply to the next start of the broker, which is now a cluster member.
    ["stop_app", "start_app"].into_iter().for_each(|command| _ = c.ctl_ok(&[command]));
    Wire::open(&c).has_ready("queue", 100);
}

#[test]
fn the_last_member_of_a_cluster_does_not_give_way_to_its_emptied_former_peers() {
    let mut cluster = Cluster::start();
    fill(cluster.node(2), 3);
    cluster.is_whole();
    for number in [0, 1] {
        ["stop_app", "reset"].into_iter().for_each(|command| _ = cluster.node(number).ctl_ok(&[command]));
        cluster.lose_disk(number);
    }
    cluster.stop(2);
    cluster.begin_to_start(0);
    [1, 0].into_iter().for_each(|number| cluster.start_one(number));
    [0, 1].into_iter().for_each(|number| cluster.stop(number));

    cluster.start_one(2);
    cluster.start_missing();
    let last = cluster.node(2);
    eventually("the clusters meet", || {
        ["another cluster lists it", "belongs to another cluster"].iter().any(|text| last.log().contains(text))
    });
    assert!(!last.log().contains("rejoining it"), "{}", last.log());
    Wire::open(last).has_ready("q", 3);
}

#[test]
fn a_single_node_keeps_its_data_beside_a_newer_cluster_that_lists_it() {
    let mut cluster = Cluster::empty();
    let single = cluster.start_single("a");
    fill(cluster.node(single), 3);
    cluster.stop(single);
    let [b, c] = [(); 2].map(|()| warrenmq_tests::cluster::free_address());
    let peers = format!("a={},b={b},c={c}", cluster.address(single));
    let secret = &cluster.setup(single).arguments[4..];
    let directory = tempfile::tempdir().expect("a temporary directory");
    let newer = [("b", b), ("c", c)].map(|(name, address)| {
        let words = ["--node-name", name, "--cluster-listen", &address.to_string(), "--peers", &peers].map(Into::into);
        Starting::begin(Setup { arguments: [&words, secret].concat(), ..Setup::on(&directory.path().join(name)) })
    });
    let _newer = newer.map(|node| node.end().unwrap_or_else(|refusal| panic!("{}", refusal.reason())));
    cluster.start_missing();
    eventually("the other cluster is refused", || cluster.node(single).log().contains("belongs to another cluster"));
    Wire::open(cluster.node(single)).has_ready("q", 3);

    // A list that it receives later does not make it provisional.
    cluster.stop(single);
    let mut listed = cluster.setup(single).clone();
    listed.arguments.extend(["--peers".into(), peers.into()]);
    assert!(last_words(&listed).contains("belongs to a standalone node"));
}

/// The first node has no stored addresses outside its metadata, so it depends on its peers to connect.
#[test]
fn a_node_without_a_list_of_peers_repairs_a_missing_log() {
    let (_directory, [mut a, b, _c]) = joined_nodes(false);
    fill(&a, 20);
    await_complete(&b, 3);
    a.kill();
    fs::remove_dir_all(a.data_dir().join("log")).expect("the directory exists");
    a.restart();
    eventually("the repair is complete", || a.log().contains("repaired corruption in stored data"));
    await_complete(&b, 3);
    Wire::open(&a).has_ready("q", 20);
}

fn data_dir(cluster: &Cluster, number: usize) -> PathBuf {
    cluster.setup(number).data_dir.clone().expect("each node has its own")
}

pub(crate) fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().expect("cp runs").success());
}

#[test]
fn a_node_that_was_outvoted_by_a_restored_peer_stops_and_keeps_its_messages() {
    let mut cluster = Cluster::start();
    fill(cluster.node(0), 1);
    cluster.is_whole();
    let backups = tempfile::tempdir().expect("a temporary directory");
    let backup = |number: usize| backups.path().join(number.to_string());
    let restore = |cluster: &mut Cluster, number: usize| {
        cluster.lose_disk(number);
        copy(&backup(number), &data_dir(cluster, number));
    };
    cluster.kill(2);
    copy(&data_dir(&cluster, 2), &backup(2));
    cluster.start_missing();
    cluster.is_whole();
    cluster.kill(1);
    copy(&data_dir(&cluster, 1), &backup(1));
    fill(cluster.node(0), 100);
    // After a crash the node does not know that its last entries are committed.
    cluster.kill(0);
    restore(&mut cluster, 2);
    cluster.begin_to_start(1);
    cluster.start_one(2);
    cluster.start_one(1);
    fill(cluster.node(1), 1);

    // The second start must find the same: the first one has overwritten nothing.
    for _ in 0..2 {
        let said = last_words(cluster.setup(0));
        assert!(said.contains("diverges") && said.contains("empty data directory"), "{said}");
    }

    // The other choice in the message: the peers go back to their backups, and the node with the newest data starts first.
    restore(&mut cluster, 1);
    restore(&mut cluster, 2);
    cluster.begin_to_start(0);
    cluster.start_one(1);
    cluster.start_one(0);
    Wire::open(cluster.node(0)).has_ready("q", 101);
}

#[test]
fn a_node_that_is_restored_from_before_the_others_joined_stops_and_they_continue() {
    let mut cluster = Cluster::empty();
    let a = cluster.start_single("a");
    fill(cluster.node(a), 1);
    cluster.stop(a);
    let backup = tempfile::tempdir().expect("a temporary directory");
    let backup = backup.path().join("a");
    copy(&data_dir(&cluster, a), &backup);
    let others = ["b", "c"].map(|name| cluster.start_single(name));
    others.iter().for_each(|&other| _ = cluster.node(other).ctl_ok(&["join_cluster", cluster.address(a)]));
    fill(cluster.node(a), 20);
    cluster.nodes().into_iter().for_each(|node| await_complete(node, 3));
    others.into_iter().for_each(|other| cluster.kill(other));
    cluster.lose_disk(a);
    copy(&backup, &data_dir(&cluster, a));

    cluster.start_one(a);
    fill(cluster.node(a), 2);
    cluster.start_missing();
    assert!(cluster.gives_up(a).contains("older than the other nodes"));
    Wire::open(cluster.node(others[0])).has_ready("q", 21);

    // It does not serve clients again, until its operator wants its messages.
    others.into_iter().for_each(|other| cluster.kill(other));
    let refusal = Node::try_start(cluster.setup(a).clone()).err().expect("it does not start");
    assert!(refusal.reason().contains("older than the other nodes"), "{}", refusal.reason());
    fs::remove_file(data_dir(&cluster, a).join("dismissed")).expect("the reason is stored");
    cluster.start_one(a);
    Wire::open(cluster.node(a)).has_ready("q", 3);
}

#[test]
fn old_copies_of_removed_nodes_do_not_stop_the_remaining_node() {
    assert_copies_of_removed_nodes_are_dismissed(false);
}

#[test]
fn old_copies_of_removed_nodes_do_not_stop_a_node_that_starts_after_a_crash() {
    assert_copies_of_removed_nodes_are_dismissed(true);
}

#[test]
fn old_copies_of_removed_nodes_do_not_dismiss_the_remaining_node() {
    let (mut cluster, proxies) = start_copies_of_removed_nodes(false);
    eventually("the copies forget it", || cluster.node(1).ctl(&["forget_cluster_node", "a"]).status.success());
    // A running copy accepts a dismissal from node 0 until its next periodic check.
    (1..3).for_each(|number| cluster.stop(number));
    cluster.begin_to_start(1);
    [2, 1].into_iter().for_each(|number| cluster.start_one(number));
    proxies.unblock(&[(0, 1), (1, 0), (0, 2), (2, 0)]);
    eventually("the split is logged", || cluster.node(0).log().contains("a removed node runs as a separate cluster"));
    fill(cluster.node(0), 1);
    Wire::open(cluster.node(0)).has_ready("q", 12);
}

/// Removes nodes 1 and 2, and starts their old copies, which cannot reach node 0. With `crashes`, that node is down.
fn start_copies_of_removed_nodes(crashes: bool) -> (Cluster, Proxies) {
    let (mut cluster, proxies) = Cluster::start_with_proxies("cluster.full_restart_timeout = 500\n", |_| {});
    fill(cluster.node(0), 1);
    cluster.is_whole();
    let copies = tempfile::tempdir().expect("a temporary directory");
    let copy_of = |number: usize| copies.path().join(number.to_string());
    for number in [1, 2] {
        cluster.node(number).freeze_while(|| copy(&data_dir(&cluster, number), &copy_of(number)));
    }
    for number in [1, 2] {
        cluster.node(number).ctl_ok(&["stop_app"]);
        eventually("the node has left", || cluster.node(number).ctl(&["reset"]).status.success());
        cluster.lose_disk(number);
        copy(&copy_of(number), &data_dir(&cluster, number));
        proxies.sever(0, number);
    }
    fill(cluster.node(0), 10);
    if crashes {
        cluster.kill(0);
    }
    cluster.begin_to_start(1);
    [2, 1].into_iter().for_each(|number| cluster.start_one(number));
    (cluster, proxies)
}

fn assert_copies_of_removed_nodes_are_dismissed(crashes: bool) {
    let (mut cluster, proxies) = start_copies_of_removed_nodes(crashes);
    proxies.unblock(&[(0, 1), (1, 0), (0, 2), (2, 0)]);
    cluster.start_missing();
    for number in [1, 2] {
        eventually("the copy is dismissed", || data_dir(&cluster, number).join("dismissed").exists());
    }
    Wire::open(cluster.node(0)).has_ready("q", 11);
}

#[test]
fn a_renamed_copy_of_a_running_node_stops() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    (0..3).for_each(|number| cluster.kill(number));
    let (original, directory) = (cluster.setup(0).clone(), tempfile::tempdir().expect("a directory"));
    let original = Setup { data_dir: Some(directory.path().join("a")), ..original };
    copy(&data_dir(&cluster, 0), &directory.path().join("a"));
    let (original, address) = (Starting::begin(original), cluster.address(0).to_owned());
    eventually("the original listens for peers", || std::net::TcpStream::connect(&address).is_ok());
    cluster.rename(0, "x");
    // The copy knows its former address only if it has applied its log.
    let mut renamed = cluster.setup(0).clone();
    let flag = renamed.arguments.iter().position(|it| it == "--peers").expect("the node has peers");
    renamed.arguments[flag + 1].push(format!(",a={address}"));
    let refusal = Node::try_start(renamed).err().expect("the copy does not start");
    assert!(refusal.reason().contains("has a copy of the data directory of node a"), "{}", refusal.reason());
    original.ctl(&["shutdown"]);
    assert!(original.end().is_err(), "it has no majority");
}

#[test]
fn a_node_with_the_archive_of_another_member_stops_and_names_it() {
    let mut cluster = Cluster::start();
    fill(cluster.node(0), 3);
    cluster.is_whole();
    (0..3).for_each(|number| cluster.kill(number));
    cluster.lose_disk(1);
    copy(&data_dir(&cluster, 0), &data_dir(&cluster, 1));
    cluster.begin_to_start(0);
    let copied = Starting::begin(cluster.setup(1).clone());
    eventually("the node with the copy stops", || copied.has_ended());
    let refusal = copied.end().err().expect("it does not start");
    assert!(refusal.reason().contains("has a copy of the data directory of node a"), "{}", refusal.reason());
    [2, 0].into_iter().for_each(|number| cluster.start_one(number));
    Wire::open(cluster.node(0)).has_ready("q", 3);
}

fn await_split(node: &Node, other: &str) {
    eventually("the split is reported", || {
        String::from_utf8_lossy(&node.ctl(&["problems"]).stdout)
            .contains(&format!("{other} belong to different clusters"))
    });
}

#[test]
fn an_empty_majority_without_a_node_list_reports_the_node_with_the_data() {
    let (_directory, mut nodes) = joined_nodes(true);
    fill(&nodes[0], 3);
    nodes.iter_mut().for_each(Node::kill);
    for node in &mut nodes[1..] {
        fs::remove_dir_all(node.data_dir()).expect("the directory exists");
        node.restart();
    }
    let address = nodes[1].setup().arguments[3].to_string_lossy().into_owned();
    nodes[2].ctl_ok(&["join_cluster", &address]);
    await_complete(&nodes[1], 2);
    let survivor = Starting::begin(nodes[0].setup().clone());
    nodes[1..].iter().for_each(|node| await_split(node, "node0@localhost"));
    survivor.ctl(&["shutdown"]);
    assert!(survivor.end().is_err(), "it has no majority");

    // A corrupt founder has the addresses only in its metadata.
    catch_up_and_repair::flip(&catch_up_and_repair::newest_log_file(&nodes[0].data_dir()), 20);
    let mut corrupt = nodes[0].setup().clone();
    corrupt.config.get_or_insert_default().push_str("cluster_formation.discovery_retry_limit = 2\n");
    let refusal = Node::try_start(corrupt).err().expect("no node can repair it");
    assert!(refusal.reason().contains("Keep this data directory"), "{}", refusal.reason());
}

#[test]
fn the_emptied_founders_of_a_grown_cluster_rejoin_it() {
    /// Without a delay, connected founders form their cluster well within this time.
    const WAITS_FOR: Duration = Duration::from_secs(1);
    let mut cluster = Cluster::start_many(&[String::new(), String::new()], |_| ());
    for name in ["c", "d", "e"] {
        let number = cluster.start_single(name);
        cluster.node(number).ctl_ok(&["join_cluster", cluster.address(0)]);
        await_complete(cluster.node(0), number + 1);
    }
    fill(cluster.node(0), 3);
    let logs = [0, 1].map(|number| data_dir(&cluster, number).with_extension("log"));
    let founders = [0, 1].map(|number| {
        cluster.lose_disk(number);
        cluster.configure(number, &format!("log.file = {}", logs[number].display()));
        // A slow machine must not end the delay.
        cluster.configure(number, "cluster.formation_delay = 600000");
        cluster.setup(number).clone()
    });
    (2..5).for_each(|number| cluster.node(number).signal(Signal::STOP));
    let founders = founders.map(Starting::begin);
    eventually("the founders are connected", || {
        logs.iter().all(|path| fs::read_to_string(path).is_ok_and(|log| log.contains("node up")))
    });
    let deadline = Instant::now() + WAITS_FOR;
    while Instant::now() < deadline {
        let log = fs::read_to_string(&logs[0]).expect("the log exists");
        assert!(!log.contains("cluster formed"), "{log}");
    }
    (2..5).for_each(|number| cluster.node(number).signal(Signal::CONT));
    for founder in founders.map(|it| it.end().expect("it starts")) {
        Wire::open(&founder).has_ready("q", 3);
    }
}

#[test]
fn an_empty_majority_reports_a_corrupt_node_with_the_data() {
    let mut cluster = Cluster::start();
    fill(cluster.node(0), 3);
    cluster.is_whole();
    cluster.kill(2);
    [0, 1].into_iter().for_each(|number| cluster.lose_disk(number));
    cluster.begin_to_start(0);
    [1, 0].into_iter().for_each(|number| cluster.start_one(number));
    catch_up_and_repair::flip(&catch_up_and_repair::newest_log_file(&data_dir(&cluster, 2)), 20);
    cluster.configure(2, "cluster_formation.discovery_retry_limit = 10");
    let survivor = Starting::begin(cluster.setup(2).clone());
    await_split(cluster.node(0), "c");
    let refusal = survivor.end().err().expect("no node can repair it");
    assert!(refusal.reason().contains("Keep this data directory"), "{}", refusal.reason());
}

#[test]
fn a_node_that_was_killed_while_it_deleted_its_data_rejoins() {
    let (_directory, mut nodes) = joined_nodes(true);
    fill(&nodes[0], 3);
    nodes[2].kill();
    fs::write(nodes[2].data_dir().join("erasing"), "").expect("the directory is writable");
    nodes[2].restart();
    await_complete(&nodes[2], 3);
    Wire::open(&nodes[2]).has_ready("q", 3);
}
