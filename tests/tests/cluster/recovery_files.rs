//! After `warrenmq recover`, a node saves the messages that its possibly outdated definitions remove.

use std::process::Command;

use amq_protocol::protocol::{BasicProperties, basic, confirm};
use serde_json::Value;
use warrenmq_tests::clock::FakeClock;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{exchange_declare, publish, queue_bind, queue_declare, table, text};
use warrenmq_tests::mqtt::{self, Connect, Publish};
use warrenmq_tests::node::binary;
use warrenmq_tests::{Node, Options, Setup, Starting, Wire, With, eventually};

use crate::recovery::{assert_recovers, await_logged, data_dir, fill};
use crate::stale_decisions::Roles;

const UNKNOWN_QUEUE: &str = "a queue that the cluster does not have";

fn set_policy(node: &Node, queue: &str, definition: &str) {
    node.ctl_ok(&["set_policy", queue, &format!("^{queue}$"), definition]);
}

/// The paths of the files that `problems` lists with this text.
fn reported_files(node: &Node, text: &str) -> Vec<String> {
    let problems: Vec<Value> =
        serde_json::from_slice(&node.ctl(&["problems", "--formatter", "json"]).stdout).expect("JSON");
    let causes = problems.iter().filter_map(|problem| problem["cause"].as_str());
    let causes = causes.filter(|cause| cause.contains("At the recovery") && cause.contains(text));
    causes.filter_map(|cause| cause.split(' ').next().map(str::to_owned)).collect()
}

/// Imports those files, and returns the bodies of their messages.
fn saved_bodies(node: &Node, text: &str) -> Vec<String> {
    let mut client = Wire::open(node);
    client.call(queue_declare("found").with(|m| m.durable = true));
    for file in reported_files(node, text) {
        let mut command = Command::new(binary());
        command.args(["restore", "--queue", "found", "--from", &file, "--data-dir"]).arg(node.data_dir());
        assert!(command.status().expect("the command runs").success());
    }
    std::iter::from_fn(|| client.take_text("found")).collect()
}

fn numbers(count: u64) -> Vec<String> {
    (1..=count).map(|number| number.to_string()).collect()
}

/// Ends all nodes when they have the same data, and recovers the first. Returns its setup.
fn recover_first(cluster: &mut Cluster) -> Setup {
    fill(cluster.node(0), "last", "classic", 1);
    cluster.is_whole();
    (0..3).for_each(|number| cluster.kill(number));
    assert_recovers(cluster, data_dir(cluster, 0));
    cluster.setup(0).clone()
}

#[test]
fn a_survivor_saves_the_messages_that_its_missed_definitions_would_have_kept() {
    // The long election timeout keeps the leaders in place.
    let (mut cluster, links) = Cluster::start_with_proxies("cluster.election_timeout = 10000\n", |_| {});
    cluster.is_whole();
    let Roles { owner: survivor, far, near } = Roles::of(&cluster);
    let node = cluster.node(near);
    let policies = [
        ("by-length", r#"{"max-length":2}"#),
        ("by-bytes", r#"{"max-length-bytes":2}"#),
        ("by-ttl", r#"{"message-ttl":1}"#),
    ];
    for (queue, policy) in policies {
        set_policy(node, queue, policy);
        Wire::open(node).call(queue_declare(queue).with(|m| m.durable = true));
    }
    await_logged(&cluster, survivor, "^by-ttl$");
    cluster.is_whole();
    links.block(&[(far, survivor)]);
    for (queue, _) in policies {
        node.ctl_ok(&["clear_policy", queue]);
        // Each message gets its own log entry.
        let mut client = Wire::open(node);
        client.call(confirm::Select::default());
        for number in 1..=9 {
            client.publish("", queue, number.to_string());
            client.all_confirmed(number..=number);
        }
    }
    fill(node, "undeclared-queue", "classic", 3);
    fill(node, "undeclared-stream", "stream", 4);
    fill(node, "undeclared-last", "classic", 1);
    await_logged(&cluster, survivor, "undeclared-last");
    [survivor, near, far].into_iter().for_each(|number| cluster.kill(number));

    assert_recovers(&cluster, data_dir(&cluster, survivor));
    let recovered = Node::start_as(cluster.setup(survivor).clone());
    if recovered.ctl_ok(&["list_queues", "name"]).contains("undeclared") {
        return warrenmq_tests::power::skipped("the survivor received the definitions before it was killed");
    }
    let mut unknown = saved_bodies(&recovered, UNKNOWN_QUEUE);
    unknown.sort();
    assert_eq!(unknown, ["1", "1", "1", "2", "2", "3", "3", "4"]);
    for (queue, _) in policies {
        // A limit can drop any message, because returned ones go first.
        assert_eq!(saved_bodies(&recovered, &format!("'{queue}'")), numbers(9), "{queue}");
        let mut client = Wire::open(&recovered);
        let kept = Vec::from_iter(std::iter::from_fn(|| client.take_text(queue)));
        assert!(kept.len() <= 2, "the outdated policy applies to {queue}: {kept:?}");
    }
}

#[test]
fn accepted_damage_does_not_put_the_queues_of_a_missed_virtual_host_into_another() {
    let (mut cluster, links) = Cluster::start_with_proxies("cluster.election_timeout = 10000\n", |_| {});
    cluster.is_whole();
    let Roles { owner: survivor, far, near } = Roles::of(&cluster);
    links.block(&[(far, survivor)]);
    let node = cluster.node(near);
    node.ctl_ok(&["add_vhost", "tenant"]);
    node.ctl_ok(&["set_permissions", "-p", "tenant", "guest", ".*", ".*", ".*"]);
    let mut client = Wire::open_with(node, &Options { vhost: "tenant", ..Options::default() });
    client.call(queue_declare("private").with(|m| m.durable = true));
    client.call(confirm::Select::default());
    client.publish("", "private", "the tenant's message");
    client.all_confirmed(1..=1);
    await_logged(&cluster, survivor, "the tenant's message");
    [survivor, near, far].into_iter().for_each(|number| cluster.kill(number));

    assert_recovers(&cluster, data_dir(&cluster, survivor));
    let mut setup = cluster.setup(survivor).clone();
    setup.arguments.push("--accept-damage".into());
    let recovered = Node::start_as(setup);
    if recovered.ctl_ok(&["list_vhosts"]).contains("tenant") {
        return warrenmq_tests::power::skipped("the survivor received the definitions before it was killed");
    }
    assert_eq!(recovered.ctl_ok(&["list_queues", "--silent", "name"]).trim(), "");
    assert_eq!(recovered.ctl_ok(&["list_queues", "--silent", "-p", "recovered", "messages"]).trim(), "1");
}

#[test]
fn a_recovery_saves_only_the_messages_that_are_about_to_expire() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    let node = cluster.node(0);
    let queues = [
        ("short-ttl", r#"{"message-ttl":300000}"#, 3),
        ("long-ttl", r#"{"message-ttl":3600000}"#, 0),
        ("short-expiry", r#"{"expires":300000}"#, 3),
        ("long-expiry", r#"{"expires":3600000}"#, 0),
        ("full", r#"{"max-length":3}"#, 0),
    ];
    for (queue, policy, _) in queues {
        set_policy(node, queue, policy);
        fill(node, queue, "classic", 3);
    }
    for (stream, age) in [("short-age", "5m"), ("long-age", "1h")] {
        set_policy(node, stream, &format!(r#"{{"max-age":"{age}","stream-max-segment-size-bytes":1}}"#));
        (0..3).for_each(|_| fill(node, stream, "stream", 1));
    }
    let mut client = Wire::open(node);
    client.call(queue_declare("own-ttl").with(|m| m.durable = true));
    client.call(confirm::Select::default());
    for ttl in ["3600000", "300000"] {
        client.publish_with(publish("", "own-ttl"), BasicProperties::default().with_expiration(ttl.into()), ttl);
    }
    client.all_confirmed(1..=2);

    let recovered = Node::start_as(recover_first(&mut cluster));
    for (queue, _, count) in queues {
        assert_eq!(saved_bodies(&recovered, &format!("'{queue}'")), numbers(count), "{queue}");
        assert_eq!(Wire::open(&recovered).ready(queue), 3, "{queue}");
    }
    assert_eq!(saved_bodies(&recovered, "'own-ttl'"), ["300000"]);
    // Retention never deletes the last segment.
    assert!((2..=3).contains(&saved_bodies(&recovered, "'short-age'").len()));
    assert_eq!(reported_files(&recovered, "").len(), 4);
}

#[test]
fn a_recovery_saves_the_messages_that_dead_letters_can_displace() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    let node = cluster.node(0);
    let queues = [
        ("source", r#"{"message-ttl":300000,"dead-letter-exchange":"amq.fanout"}"#, "classic", true),
        ("by-length", r#"{"max-length":3}"#, "classic", true),
        ("by-bytes", r#"{"max-length-bytes":3}"#, "classic", true),
        ("with-room", r#"{"max-length":100}"#, "classic", false),
        ("rejecting", r#"{"max-length":3,"overflow":"reject-publish"}"#, "classic", false),
        ("small-stream", r#"{"max-length-bytes":300}"#, "stream", true),
        ("large-stream", r#"{"max-length-bytes":1000000}"#, "stream", false),
    ];
    for (queue, policy, kind, _) in queues {
        set_policy(node, queue, policy);
        fill(node, queue, kind, 3);
    }

    let recovered = Node::start_as(recover_first(&mut cluster));
    for (queue, _, _, is_saved) in queues {
        assert_eq!(saved_bodies(&recovered, &format!("'{queue}'")), numbers(3 * u64::from(is_saved)), "{queue}");
    }
}

#[test]
fn a_recovery_saves_the_messages_that_displaced_ones_can_displace() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    let queues = [
        ("first", r#"{"message-ttl":300000,"dead-letter-exchange":"amq.fanout"}"#, 1),
        ("second", r#"{"max-length-bytes":40,"dead-letter-exchange":"amq.direct"}"#, 9),
        ("third", r#"{"max-length":5}"#, 3),
    ];
    for (queue, policy, count) in queues {
        set_policy(cluster.node(0), queue, policy);
        fill(cluster.node(0), queue, "classic", count);
    }

    let recovered = Node::start_as(recover_first(&mut cluster));
    assert_eq!(saved_bodies(&recovered, "'third'"), numbers(3));
}

#[test]
fn a_recovery_saves_the_queue_of_an_mqtt_session_that_is_about_to_expire() {
    let config = format!("{}mqtt.max_session_expiry_interval_seconds = 300\n", mqtt::LISTENERS);
    let mut cluster = Cluster::start_as(&config, |_, setup| mqtt::enable(setup));
    cluster.is_whole();
    Connect::persistent("device").to(cluster.node(0)).subscribed("t", 1).disconnect();
    Connect::persistent("worker").to(cluster.node(0)).subscribed("$share/group/t", 1).disconnect();
    Connect::clean("publisher").to(cluster.node(0)).publish(&Publish::new("t", "kept", 1));

    let recovered = Node::start_as(recover_first(&mut cluster));
    assert_eq!(saved_bodies(&recovered, "device"), ["kept"]);
    assert_eq!(saved_bodies(&recovered, "$share/group/t"), ["kept"]);
}

#[test]
fn a_recovery_saves_the_delayed_messages_of_an_auto_delete_exchange() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    let mut client = Wire::open(cluster.node(1));
    client.call(queue_declare("private").with(|m| m.exclusive = true));
    client.call(confirm::Select::default());
    for (number, name, auto_delete) in [(1, "temporary", true), (2, "permanent", false)] {
        let arguments = table([("x-delayed-type", text("fanout"))]);
        let declare = exchange_declare(name, "x-delayed-message");
        client.call(declare.with(|m| (m.durable, m.auto_delete, m.arguments) = (true, auto_delete, arguments)));
        client.call(queue_bind("private", name, ""));
        let headers = table([("x-delay", text("7200000"))]);
        client.publish_with(publish(name, ""), BasicProperties::default().with_headers(headers), name);
        client.all_confirmed(number..=number);
    }

    let recovered = Node::start_as(recover_first(&mut cluster));
    let files = reported_files(&recovered, "");
    let contents: Vec<String> = files.iter().map(|file| std::fs::read_to_string(file).expect("a file")).collect();
    assert!(matches!(contents.as_slice(), [file] if file.contains("temporary")), "{contents:?}");
}

#[test]
fn a_recovery_saves_waiting_dead_letters_and_messages_at_their_delivery_limit() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    let node = cluster.node(0);
    let waits =
        r#"{"dead-letter-exchange":"missing","dead-letter-strategy":"at-least-once","overflow":"reject-publish"}"#;
    let queues = [("waiting", waits, false), ("at-limit", r#"{"delivery-limit":1}"#, true)];
    for (queue, policy, requeue) in queues {
        set_policy(node, queue, policy);
        fill(node, queue, "quorum", 3);
        let mut client = Wire::open(node);
        assert_eq!(client.get(queue).map(|message| message.body), Some(b"1".to_vec()));
        client.send(basic::Reject { delivery_tag: 1, requeue });
        client.close();
    }

    let recovered = Node::start_as(recover_first(&mut cluster));
    for (queue, ..) in queues {
        assert_eq!(saved_bodies(&recovered, &format!("'{queue}'")), ["1"], "{queue}");
    }
}

#[test]
fn a_recovery_saves_old_restored_messages_behind_newer_ones() {
    let Some(clock) = FakeClock::new() else { return };
    let mut setup = Setup::default();
    clock.install(&mut setup);
    clock.set_error(-3300);
    let mut source = Node::start_as(setup);
    fill(&source, "orders", "classic", 3);
    source.kill();
    clock.set_error(0);
    source.restart();
    let backup = tempfile::tempdir().expect("a temporary directory");
    let run = |node: &Node, words: &[&str]| {
        let status =
            Command::new(binary()).args(words).arg(backup.path()).arg("--data-dir").arg(node.data_dir()).status();
        assert!(status.expect("the command runs").success(), "{words:?}");
    };
    run(&source, &["backup", "--to"]);
    let mut cluster = Cluster::start();
    cluster.is_whole();
    set_policy(cluster.node(0), "orders", r#"{"message-ttl":3600000}"#);
    fill(cluster.node(0), "orders", "classic", 2);
    run(cluster.node(0), &["restore", "--queue", "orders", "--if-exists", "append", "--from"]);

    let recovered = Node::start_as(recover_first(&mut cluster));
    assert_eq!(saved_bodies(&recovered, "'orders'"), numbers(3));
}

#[test]
fn a_recovery_replaces_the_files_of_an_interrupted_attempt() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    set_policy(cluster.node(0), "orders", r#"{"message-ttl":300000}"#);
    fill(cluster.node(0), "orders", "classic", 3);
    let setup = recover_first(&mut cluster);
    let directory = data_dir(&cluster, 0).join("discarded");
    let incomplete = directory.join("queue-1-1-1-recovery.new");
    std::fs::create_dir_all(&directory).expect("the directory is created");
    std::fs::write(&incomplete, "{\"payl").expect("the file is written");

    let recovered = Node::start_as(setup);
    assert_eq!(saved_bodies(&recovered, ""), numbers(3));
    assert!(!incomplete.exists());
}

#[test]
fn a_recovery_without_room_for_the_files_waits_until_the_loss_is_accepted() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    set_policy(cluster.node(0), "orders", r#"{"message-ttl":300000}"#);
    fill(cluster.node(0), "orders", "classic", 3);
    let mut setup = recover_first(&mut cluster);
    let log = tempfile::NamedTempFile::new().expect("a temporary file");
    let settings = format!("\ndisk_free_limit.absolute = 1000000GB\nlog.file = {}\n", log.path().display());
    setup.config.get_or_insert_default().push_str(&settings);

    let waiting = Starting::begin(setup.clone());
    eventually("the node reports the lack of space", || {
        std::fs::read_to_string(log.path()).is_ok_and(|log| log.contains("cannot save the messages that the recovery"))
    });
    eventually("the readiness check names the remedy", || {
        format!("{:?}", waiting.ctl(&["check_readiness"])).contains("--accept-damage")
    });
    assert_eq!(waiting.ctl(&["shutdown"]).0, 0);
    assert!(waiting.end().is_err(), "the node has not served clients");
    setup.arguments.push("--accept-damage".into());
    let recovered = Node::start_as(setup);
    let files = reported_files(&recovered, "'orders'");
    assert!(matches!(files.as_slice(), [file] if file.ends_with("-recovery.omitted")), "{files:?}");
    Wire::open(&recovered).has_ready("orders", 3);
}
