//! A standby that lags behind the voters, which never wait for it.

use amq_protocol::protocol::confirm;
use rustix::process::Signal;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::disk::SmallDisk;
use warrenmq_tests::http::{Http, WITH_API};
use warrenmq_tests::methods::{queue_declare, queue_delete, table, text};
use warrenmq_tests::{Wire, With, eventually, eventually_within};

use crate::scaling::{join, publish_to_all};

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
