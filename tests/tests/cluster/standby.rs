//! A standby that lags behind the voters, which never wait for it.

use std::process::Command;
use std::time::{Duration, Instant};

use amq_protocol::protocol::confirm;
use rustix::process::Signal;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::disk::SmallDisk;
use warrenmq_tests::http::{Http, WITH_API};
use warrenmq_tests::limits::peak_resident_bytes;
use warrenmq_tests::methods::{queue_declare, queue_delete, table, text};
use warrenmq_tests::node::binary;
use warrenmq_tests::stomp::{self, Stomp};
use warrenmq_tests::{Wire, With, eventually, eventually_within};

use crate::scaling::{FACTOR_3, QUEUES, assert_all_have, await_placement, join, names, publish_to_all, shards, start};

const STANDBY: &str = "cluster.standby = true\n";
const CATCH_UP_LACKS_SPACE: &str = "catch-up needs disk space";

fn has_caught_up(cluster: &Cluster) -> bool {
    cluster.status(0).matches("has all data").count() == 4
}

#[test]
fn a_standby_refuses_a_user_whose_deletion_it_has_not_applied_yet() {
    /// The request races with the standby's copy of the deletion.
    const ROUNDS: usize = 10;
    let mut cluster = Cluster::start_with(WITH_API);
    join(&mut cluster, "d", &format!("{STANDBY}{WITH_API}"), 0);
    eventually("the standby has caught up", || has_caught_up(&cluster));
    let (voter, standby) = (Http::of(cluster.node(0)), Http::of(cluster.node(3)));
    for round in 0..ROUNDS {
        let user = format!("/api/users/former{round}");
        voter.done("PUT", &user, r#"{"password": "p", "tags": "administrator"}"#);
        let as_user = standby.by(&format!("former{round}:p"));
        let add_user = || as_user.ask("PUT", "/api/users/added", r#"{"password": "p", "tags": ""}"#).status;
        eventually("the standby accepts the user", || add_user() / 100 == 2);
        cluster.node(3).signal(Signal::STOP);
        voter.done("DELETE", &user, "");
        std::thread::scope(|scope| {
            let request = scope.spawn(add_user);
            // This request gives the other one the time to reach the paused node.
            voter.get("/api/users");
            cluster.node(3).signal(Signal::CONT);
            // The status is 503 if the standby gets no lease in time.
            let status = request.join().expect("the request is answered");
            assert!([401, 503].contains(&status), "status {status} in round {round}");
        });
    }
}

#[test]
fn a_standby_tells_a_stomp_client_that_it_accepts_no_connections() {
    let mut cluster = Cluster::empty();
    cluster.start_single("a");
    join(&mut cluster, "b", STANDBY, 0);
    cluster.stop(1);
    stomp::enable(cluster.setup_mut(1));
    cluster.start_one(1);
    eventually("the standby has caught up", || cluster.status(0).matches("has all data").count() == 2);
    let mut client = Stomp::connect(stomp::address(cluster.node(1)));
    let error = client.send("CONNECT", "login:guest\npasscode:guest", "").error("Bad CONNECT").text();
    assert!(error.contains("not accepting client connections"), "{error}");
}

#[test]
fn a_standby_fails_the_aliveness_test() {
    let mut cluster = Cluster::empty();
    cluster.start_single_with("a", WITH_API);
    join(&mut cluster, "b", &format!("{STANDBY}{WITH_API}"), 0);
    eventually("the standby has caught up", || cluster.status(0).matches("has all data").count() == 2);
    let status = |number| Http::of(cluster.node(number)).ask("GET", "/api/aliveness-test/%2F", "").status;
    assert_eq!([status(0), status(1)], [200, 503]);
}

#[test]
fn a_non_durable_queue_that_is_declared_on_a_standby_does_not_depend_on_it() {
    let mut cluster = Cluster::empty();
    cluster.start_single("a");
    join(&mut cluster, "b", &format!("{STANDBY}{WITH_API}"), 0);
    eventually("the standby has caught up", || cluster.status(0).matches("has all data").count() == 2);
    assert_non_durable_queues_outlive(&mut cluster, 1);
}

#[test]
fn a_non_durable_queue_does_not_depend_on_a_standby_that_still_votes() {
    let mut cluster = Cluster::start_with(WITH_API);
    cluster.stop(2);
    cluster.configure(2, STANDBY);
    cluster.start_one(2);
    cluster.is_whole();
    assert_non_durable_queues_outlive(&mut cluster, 2);
}

fn assert_non_durable_queues_outlive(cluster: &mut Cluster, number: usize) {
    let standby = Http::of(cluster.node(number));
    standby.done("PUT", "/api/queues/%2F/declared", r#"{"durable": false}"#);
    standby.done("POST", "/api/definitions", r#"{"queues": [{"name": "imported", "vhost": "/", "durable": false}]}"#);
    cluster.kill(number);
    let mut client = Wire::open(cluster.node(0));
    for queue in ["declared", "imported"] {
        client.publish("", queue, "kept").has_ready(queue, 1);
    }
}

#[test]
fn the_catch_up_of_a_standby_does_not_read_the_logs_of_all_shards_at_once() {
    const SHARDS: u64 = 48;
    const MESSAGE_BYTES: u64 = 9 << 20;
    let config = format!("cluster.shards = {SHARDS}\nqueue_leader_locator = balanced\nbody_budget.absolute = 1MB\n");
    let has_all_data = |cluster: &Cluster| cluster.status(0).matches("has all data").count() == 2;
    let mut cluster = Cluster::empty();
    cluster.start_single_with("a", &config);
    join(&mut cluster, "b", &format!("{STANDBY}{config}"), 0);
    eventually("all shards exist", || shards(cluster.node(0)).len() as u64 == SHARDS && has_all_data(&cluster));
    cluster.stop(1);
    let mut client = Wire::open(cluster.node(0));
    client.call(confirm::Select::default());
    let body = "x".repeat(MESSAGE_BYTES as usize);
    for number in 1..=SHARDS {
        let queue = format!("q{number}");
        client.call(queue_declare(&queue).with(|m| m.durable = true));
        client.publish("", &queue, &body).all_confirmed(number..=number);
    }
    let before = peak_resident_bytes(cluster.node(0).pid());
    cluster.start_one(1);
    eventually_within(Duration::from_secs(180), "the standby has caught up", || has_all_data(&cluster));
    let growth = peak_resident_bytes(cluster.node(0).pid()) - before;
    assert!(growth < SHARDS * MESSAGE_BYTES / 3, "{} MiB", growth >> 20);
}

/// A join changes each shard's configuration, as a move does.
#[test]
fn a_message_above_the_limit_of_uncommitted_bytes_is_confirmed_after_a_join() {
    let mut cluster = Cluster::start();
    join(&mut cluster, "d", STANDBY, 0);
    eventually("the standby has caught up", || has_caught_up(&cluster));
    publish_to_all(cluster.node(0), 1, &"x".repeat(65 << 20));
    publish_to_all(cluster.node(0), 12, "next");
}

#[test]
fn a_reset_does_not_count_a_standby_as_another_copy() {
    let mut cluster = Cluster::start();
    join(&mut cluster, "d", STANDBY, 0);
    eventually("the standby has caught up", || has_caught_up(&cluster));
    cluster.stop(3);
    publish_to_all(cluster.node(0), 1, "first");
    for (node, is_kept) in [(cluster.node(2), false), (cluster.node(1), true)] {
        node.ctl_ok(&["stop_app"]);
        let output = node.ctl_ok(&["reset"]);
        assert_eq!(output.contains("before-reset-1"), is_kept, "{output}");
    }
}

#[test]
fn problems_reports_a_cluster_in_which_all_nodes_but_one_are_standbys() {
    let mut cluster = Cluster::empty();
    cluster.start_single("a");
    let is_reported = |cluster: &Cluster| {
        String::from_utf8_lossy(&cluster.node(0).ctl(&["problems"]).stdout).contains("is the only voter")
    };
    join(&mut cluster, "b", STANDBY, 0);
    assert!(!is_reported(&cluster), "one node with one standby is a supported layout");
    join(&mut cluster, "c", STANDBY, 0);
    eventually("the only voter is reported", || is_reported(&cluster));
    join(&mut cluster, "d", "", 0);
    eventually("the problem ends with a second voter", || !is_reported(&cluster));
}

#[test]
fn a_standby_that_streams_have_filled_catches_up_after_their_deletion() {
    delete_streams_that_fill_the_standby(&["cannot grow", CATCH_UP_LACKS_SPACE]);
}

#[test]
fn a_standby_completes_a_catch_up_whose_streams_are_deleted_meanwhile() {
    delete_streams_that_fill_the_standby(&[CATCH_UP_LACKS_SPACE]);
}

/// Deletes the streams when the standby has logged one of `full_signs`.
fn delete_streams_that_fill_the_standby(full_signs: &[&str]) {
    const STREAMS: usize = 6;
    const MESSAGES: u64 = 450;
    /// A catch-up waits up to 30 s for space before each further deletion.
    const CATCH_UP_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(120);
    let Some(disk) = SmallDisk::mount(30) else { return };
    let config = "message_log.file_size = 2MiB\ndisk_free_limit.absolute = 2MiB\n";
    let configs = ["", "", "", STANDBY].map(|more| format!("{config}{more}"));
    let cluster = Cluster::start_many(&configs, |setup| {
        if setup.data_dir.as_ref().is_some_and(|dir| dir.ends_with("d")) {
            setup.data_dir = Some(disk.data_dir());
        }
    });
    let is_standby = || cluster.node(0).ctl_ok(&["cluster_status"]).contains("Standby: d");
    eventually("the node is a standby", || is_standby() && has_caught_up(&cluster));
    publish_to_all(cluster.node(0), 12, "first");
    let mut client = Wire::open(cluster.node(0));
    let streams: Vec<String> = (0..STREAMS).map(|number| format!("s{number}")).collect();
    for stream in &streams {
        let arguments = table([("x-queue-type", text("stream")), ("x-queue-leader-locator", text("balanced"))]);
        client.call(queue_declare(stream).with(|m| (m.durable, m.arguments) = (true, arguments)));
    }
    client.call(confirm::Select::default());
    let body = "x".repeat(100_000);
    for (number, stream) in (1..=MESSAGES).zip(streams.iter().cycle()) {
        client.publish("", stream, &*body);
        client.all_confirmed(number..=number);
    }
    eventually("the disk of the standby is full", || {
        full_signs.iter().any(|sign| cluster.node(3).log().contains(sign))
    });
    streams.iter().for_each(|stream| _ = client.call(queue_delete(stream)));
    publish_to_all(cluster.node(0), 12, "second");
    eventually_within(CATCH_UP_TIMEOUT, "the standby has caught up", || has_caught_up(&cluster));
}

#[test]
fn a_replaced_disk_is_filled_while_a_member_waits_to_become_a_standby() {
    let mut cluster = start(4, FACTOR_3);
    publish_to_all(cluster.node(0), QUEUES, "kept");
    cluster.node(0).ctl_ok(&["shrink", "d"]);
    cluster.stop(3);
    cluster.kill(1);
    cluster.configure(3, &format!("{STANDBY}cluster.shards = 20\ncluster.replication_factor = 5"));
    cluster.start_one(3);
    let problems = || String::from_utf8_lossy(&cluster.node(0).ctl(&["problems"]).stdout).into_owned();
    eventually("the setting is known", || problems().contains("cluster.standby"));
    assert!(!cluster.status(0).contains("d: leads 0 durable shards, has all data"));
    cluster.lose_disk(1);
    cluster.start_one(1);
    eventually("d is a standby", || {
        cluster.node(0).ctl_ok(&["cluster_status"]).contains("Standby: d") && has_caught_up(&cluster)
    });
    assert_eq!(await_placement(cluster.node(0), "abc", 3).len(), 12, "the settings of a future standby do not count");
    cluster.kill(0);
    assert_all_have(cluster.node(1), QUEUES, &["kept"]);
}

#[test]
fn the_pre_stop_hook_of_the_last_pod_does_not_wait_for_a_standby() {
    let mut cluster = Cluster::start();
    join(&mut cluster, "d", STANDBY, 0);
    eventually("the standby has caught up", || has_caught_up(&cluster));
    cluster.stop(0);
    cluster.node(1).ctl_ok(&["drain"]);
    // The mock of `sleep` makes the hook fail as soon as it would wait.
    let script = include_str!("../../../deploy/helm/warrenmq/files/pre-stop.sh")
        .replace("rabbitmq-upgrade", "ctl")
        .replace("rabbitmq-diagnostics", "ctl");
    let mocks = r#"ctl() { "$BROKER" ctl --data-dir "$DATA" "$@"; }; sleep() { exit 1; }"#;
    let mut hook = Command::new("sh");
    hook.args(["-c", &format!("{mocks}\n{script}")]).env("BROKER", binary()).env("DATA", cluster.node(2).data_dir());
    eventually("the hook ends", || hook.output().expect("sh runs").status.success());
}

#[test]
fn a_future_standby_keeps_its_replicas_while_no_running_member_can_take_them() {
    let mut cluster = start(5, FACTOR_3);
    publish_to_all(cluster.node(0), QUEUES, "kept");
    for (number, name) in [(3, "d"), (4, "e")] {
        cluster.node(0).ctl_ok(&["shrink", name]);
        cluster.stop(number);
    }
    cluster.stop(2);
    cluster.configure(2, STANDBY);
    cluster.start_one(2);
    // The planner acts well within this time.
    let deadline = Instant::now() + Duration::from_secs(6);
    while Instant::now() < deadline {
        assert!(shards(cluster.node(0)).iter().all(|shard| names(&shard["voters"]) == ["a", "b", "c"]));
    }
    cluster.start_missing();
    cluster.node(0).ctl_ok(&["grow", "d", "all"]);
    await_placement(cluster.node(0), "abd", 3);
    assert_all_have(cluster.node(0), QUEUES, &["kept"]);
}
