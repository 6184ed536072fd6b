//! One wrong system clock makes nothing expire early.

use std::cell::Cell;

use amq_protocol::protocol::{BasicProperties, confirm};
use amq_protocol::types::{AMQPValue, FieldTable};
use rustix::process::Signal;
use warrenmq_tests::clock::FakeClock;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{consume, exchange_declare, publish, qos, queue_bind, queue_declare, table, text};
use warrenmq_tests::mqtt::{self, Connect, Publish};
use warrenmq_tests::{Node, PATIENCE, Setup, Starting, Wire, With, eventually};

const HOUR_MS: i32 = 3_600_000;
/// The error of a wrong clock. It exceeds every duration of the fixture.
pub(crate) const DAY_SECONDS: i64 = 86_400;
/// Longer than the 10 seconds after which a node follows a step of the majority.
const LASTING_STEP_MS: i32 = 13_000;
/// The queues of the fixture that have one message each.
const QUEUES: [&str; 3] = ["queue-ttl", "message-ttl", "expires"];

/// Three nodes. Node `a` has the fake clock.
fn start(clock: &FakeClock) -> Cluster {
    Cluster::start_as(mqtt::LISTENERS, |number, setup| {
        mqtt::enable(setup);
        if number == 0 {
            clock.install(setup);
        }
    })
}

fn declare(c: &mut Wire, queue: &str, arguments: FieldTable) {
    c.call(queue_declare(queue).with(|m| (m.durable, m.arguments) = (true, arguments)));
}

fn expiring(ms: i32) -> BasicProperties {
    BasicProperties::default().with_expiration(ms.to_string().into())
}

/// Stores messages through `node` that each kind of deadline keeps for an hour.
pub(crate) fn fill(node: &Node) {
    let mut c = Wire::open(node);
    let hour = |name| table([(name, AMQPValue::LongInt(HOUR_MS))]);
    declare(&mut c, "queue-ttl", hour("x-message-ttl"));
    declare(&mut c, "message-ttl", FieldTable::default());
    declare(&mut c, "expires", hour("x-expires"));
    declare(&mut c, "delayed", FieldTable::default());
    let (kind, segment) = (text("stream"), AMQPValue::LongInt(1000));
    let retention = [("x-queue-type", kind), ("x-max-age", text("1h")), ("x-stream-max-segment-size-bytes", segment)];
    declare(&mut c, "stream", table(retention));
    let direct = table([("x-delayed-type", text("direct"))]);
    c.call(exchange_declare("later", "x-delayed-message").with(|m| (m.durable, m.arguments) = (true, direct)));
    c.call(queue_bind("delayed", "later", ""));

    c.call(confirm::Select::default());
    c.publish("", "queue-ttl", "").publish("", "expires", "");
    c.publish_with(publish("", "message-ttl"), expiring(HOUR_MS), "");
    c.publish_with(publish("later", ""), BasicProperties::default().with_headers(hour("x-delay")), "");
    c.all_confirmed(1..=4);
    for number in 5..10 {
        c.publish("", "stream", format!("{number:<2000}")).all_confirmed(number..=number);
    }
}

/// Checks through `node` that no deadline of [`fill`] has passed.
fn check(node: &Node) {
    assert_eq!(Wire::open(node).ready("delayed"), 0);
    check_stored(node);
}

/// Checks through `node` that no message of [`fill`] has expired.
pub(crate) fn check_stored(node: &Node) {
    let mut c = Wire::open(node);
    for queue in QUEUES {
        assert_eq!(c.ready(queue), 1, "{queue}");
    }
    c.call(qos(1));
    c.call(consume("stream", "t").with(|m| m.arguments = table([("x-stream-offset", text("first"))])));
    assert_eq!(c.delivery().text().trim(), "5");
}

/// Returns when a message with this TTL has expired in a queue of `node`.
pub(crate) fn await_expiry(node: &Node, ttl_ms: i32) {
    let mut c = Wire::open(node);
    c.call(queue_declare("timer").with(|m| m.exclusive = true));
    c.publish_with(publish("", "timer"), expiring(ttl_ms), "");
    c.has_ready("timer", 0);
    c.close();
}

fn has_problem(node: &Node, title: &str) -> bool {
    String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).contains(title)
}

fn await_outlier(cluster: &Cluster) {
    eventually("the wrong clock is listed", || has_problem(cluster.node(1), "The clock of node a differs by 86"));
    eventually("its node leads nothing", || cluster.status(1).contains("a: leads 0 "));
}

fn await_correction(cluster: &Cluster) {
    eventually("the clock is no longer listed", || !has_problem(cluster.node(1), "clock"));
    eventually("its node leads its share again", || cluster.status(1).contains("a: leads 4 "));
}

#[test]
fn a_node_that_starts_with_a_clock_ahead_expires_nothing() {
    let Some(clock) = FakeClock::new() else { return };
    let mut cluster = start(&clock);
    fill(cluster.node(0));
    Connect::persistent("device").to(cluster.node(0)).subscribed("t", 1).disconnect();
    Connect::clean("publisher").to(cluster.node(1)).publish(&Publish::new("t", "kept", 1));
    cluster.stop(0);
    clock.set_error(DAY_SECONDS);
    cluster.start_missing();
    assert_eq!(Connect::persistent("device").to(cluster.node(0)).receive().text(), "t kept");
    await_outlier(&cluster);
    clock.set_error(0);
    await_correction(&cluster);
    cluster.nodes().into_iter().for_each(check);
}

#[test]
fn a_node_that_starts_with_a_clock_behind_writes_correct_timestamps() {
    let Some(clock) = FakeClock::new() else { return };
    let mut cluster = start(&clock);
    cluster.stop(0);
    clock.set_error(-DAY_SECONDS);
    cluster.start_missing();
    await_outlier(&cluster);
    Connect::persistent("device").to(cluster.node(0)).subscribed("t", 1).disconnect();
    // A node with a wrong clock leads if the other nodes must not.
    (1..3).for_each(|number| _ = cluster.node(number).ctl_ok(&["drain"]));
    eventually("the remaining node leads", || cluster.status(0).contains("a: leads 12 "));
    fill(cluster.node(0));
    (1..3).for_each(|number| _ = cluster.node(number).ctl_ok(&["revive"]));
    await_outlier(&cluster);
    check(cluster.node(1));
    assert!(Connect::persistent("device").to(cluster.node(1)).session_present);
}

#[test]
fn a_lasting_step_of_one_clock_expires_nothing() {
    let Some(clock) = FakeClock::new() else { return };
    let cluster = start(&clock);
    fill(cluster.node(0));
    let mut owner = Wire::open(cluster.node(0));
    owner.call(queue_declare("transient"));
    owner.publish_with(publish("", "transient"), expiring(HOUR_MS), "").has_ready("transient", 1);
    clock.set_error(DAY_SECONDS);
    await_expiry(cluster.node(1), LASTING_STEP_MS);
    assert_eq!(owner.ready("transient"), 1);
    await_outlier(&cluster);
    cluster.nodes().into_iter().for_each(check);
}

#[test]
fn a_node_with_a_wrong_clock_adopts_the_time_of_the_only_other_running_node() {
    let Some(clock) = FakeClock::new() else { return };
    let mut cluster = start(&clock);
    fill(cluster.node(0));
    cluster.is_whole();
    cluster.kill(2);
    cluster.stop(0);
    clock.set_error(DAY_SECONDS);
    cluster.start_one(0);
    // The time is certain, so a TTL is not prolonged.
    await_expiry(cluster.node(0), 1500);
    (0..2).for_each(|number| check(cluster.node(number)));
    await_outlier(&cluster);
}

#[test]
fn two_nodes_that_disagree_from_their_start_expire_nothing_early() {
    for error in [DAY_SECONDS, -DAY_SECONDS] {
        let Some(clock) = FakeClock::new() else { return };
        let is_first = Cell::new(true);
        let mut cluster = Cluster::start_many(&[String::new(), String::new()], |setup| {
            if is_first.replace(false) {
                clock.install(setup);
            }
        });
        // The node that is ahead must not expire old messages, and the node that is behind must not backdate new ones.
        if error > 0 {
            fill(cluster.node(0));
        }
        (0..2).for_each(|number| cluster.kill(number));
        clock.set_error(error);
        cluster.start_missing();
        if error < 0 {
            fill(cluster.node(0));
        }
        (0..2).for_each(|number| check(cluster.node(number)));
        assert!(has_problem(cluster.node(1), "sees clocks that differ by 86"));
        clock.set_error(0);
        eventually("the clocks agree", || !has_problem(cluster.node(1), "clock"));
        await_expiry(cluster.node(0), 1500);
        (0..2).for_each(|number| check(cluster.node(number)));
    }
}

#[test]
fn a_node_whose_time_stays_ahead_adopts_the_time_of_nodes_that_have_restarted() {
    let Some(clock) = FakeClock::new() else { return };
    clock.set_error(DAY_SECONDS);
    let mut cluster = Cluster::start_as("", |_, setup| clock.install(setup));
    cluster.is_whole();
    clock.set_error(0);
    cluster.node(0).signal(Signal::STOP);
    (1..3).for_each(|number| cluster.kill(number));
    cluster.start_missing();
    cluster.node(0).signal(Signal::CONT);
    eventually("the node restarts", || cluster.node(0).log().contains("restarting to adopt their time"));
    eventually("it serves clients again", || cluster.node(0).ctl(&["await_startup"]).status.success());
    eventually("all nodes have one time", || !has_problem(cluster.node(1), "clock"));
}

#[test]
fn a_node_adopts_an_earlier_time_during_its_startup_delay() {
    let Some(clock) = FakeClock::new() else { return };
    clock.set_error(DAY_SECONDS);
    let (mut cluster, proxies) = Cluster::start_with_proxies("", |setup| clock.install(setup));
    cluster.is_whole();
    cluster.stop(0);
    let logs = tempfile::tempdir().expect("a temporary directory");
    let log = logs.path().join("node.log");
    cluster.configure(0, &format!("listeners.startup_delay = 3600\nlog.file = {}", log.display()));
    let delayed = Starting::begin(Setup { ready_timeout: Some(PATIENCE * 5), ..cluster.setup(0).clone() });
    let has_logged = |text| std::fs::read_to_string(&log).is_ok_and(|log| log.contains(text));
    eventually("the delay begins", || has_logged("waiting for listeners.startup_delay"));
    (1..3).for_each(|number| proxies.sever(0, number));
    (1..3).for_each(|number| cluster.kill(number));
    clock.set_error(0);
    (1..3).for_each(|number| cluster.configure(number, "cluster.full_restart_timeout = 500"));
    (1..3).for_each(|number| cluster.begin_to_start(number));
    (1..3).for_each(|number| cluster.start_one(number));
    proxies.unblock(&[(0, 1), (1, 0), (0, 2), (2, 0)]);
    eventually("the broker restarts", || has_logged("restarting to adopt their time"));
    eventually("the delay begins again", || delayed.ctl(&["list_queues"]).1.contains("listeners.startup_delay"));
    delayed.ctl(&["stop"]);
    assert!(delayed.end().is_err(), "the node stops without having served clients");
}

/// Corrects a clock that is a day behind, and publishes through `node` before the cluster time has followed.
fn publishes_after_a_step(clock: &FakeClock, node: &Node, await_samples: impl FnOnce()) {
    let mut c = Wire::open(node);
    for queue in ["before", "after"] {
        c.call(queue_declare(queue).with(|m| m.exclusive = true));
    }
    c.publish_with(publish("", "before"), expiring(HOUR_MS), "").has_ready("before", 1);
    clock.set_error(0);
    await_samples();
    c.publish_with(publish("", "after"), expiring(HOUR_MS), "").has_ready("after", 1);
    fill(node);
    // The first message expires when the cluster time follows the step.
    c.has_ready("before", 0);
    // Stream retention runs once per second.
    await_expiry(node, 1500);
    assert_eq!(c.ready("after"), 1);
    check(node);
}

fn start_single(clock: &FakeClock) -> Node {
    let mut setup = Setup::default();
    clock.install(&mut setup);
    Node::start_as(setup)
}

fn has_seen_step(node: &Node) -> bool {
    node.log().contains("system clocks have stepped forwards")
}

#[test]
fn messages_that_follow_a_forward_step_of_a_single_node_do_not_age_by_it() {
    let Some(clock) = FakeClock::new() else { return };
    clock.set_error(-DAY_SECONDS);
    publishes_after_a_step(&clock, &start_single(&clock), || {});
}

#[test]
fn messages_that_follow_a_forward_step_of_all_nodes_do_not_age_by_it() {
    let Some(clock) = FakeClock::new() else { return };
    clock.set_error(-DAY_SECONDS);
    let cluster = Cluster::start_as("", |_, setup| clock.install(setup));
    let await_samples = || eventually("all nodes see the step", || cluster.nodes().into_iter().all(has_seen_step));
    publishes_after_a_step(&clock, cluster.node(0), await_samples);
}

#[test]
fn a_message_that_is_released_during_a_forward_step_arrives_when_the_step_is_undone() {
    let Some(clock) = FakeClock::new() else { return };
    let node = start_single(&clock);
    fill(&node);
    // An action skips messages that can be due already.
    clock.set_error(120);
    eventually("the node sees the step", || has_seen_step(&node));
    std::thread::scope(|scope| {
        scope.spawn(|| node.ctl_ok(&["reschedule_delayed_messages", "later", "--delay", "0"]));
        eventually("the action starts", || node.log().contains("messages.reschedule"));
        clock.set_error(0);
    });
    Wire::open(&node).has_ready("delayed", 1);
}

#[test]
fn a_forward_step_that_is_undone_postpones_no_expiry_in_a_durable_queue() {
    let Some(clock) = FakeClock::new() else { return };
    let node = start_single(&clock);
    let mut c = Wire::open(&node);
    declare(&mut c, "short", table([("x-message-ttl", AMQPValue::LongInt(100))]));
    c.call(confirm::Select::default());
    clock.set_error(DAY_SECONDS);
    c.publish("", "short", "");
    c.call(qos(0));
    eventually("the node sees the step", || has_seen_step(&node));
    clock.set_error(0);
    c.all_confirmed(1..=1);
    c.has_ready("short", 0);
}

/// Node `a` runs with a clock that is ahead, and has the messages of [`fill`].
fn start_with_outlier(clock: &FakeClock) -> Cluster {
    let mut cluster = start(clock);
    fill(cluster.node(0));
    cluster.stop(0);
    clock.set_error(DAY_SECONDS);
    cluster.start_missing();
    await_outlier(&cluster);
    cluster.is_whole();
    cluster
}

#[test]
fn a_reset_does_not_leave_a_node_with_a_clock_ahead_alone() {
    let Some(clock) = FakeClock::new() else { return };
    let cluster = start_with_outlier(&clock);
    cluster.node(2).ctl_ok(&["stop_app"]);
    let (_, error) = cluster.node(2).ctl_fails(&["reset"]);
    assert!(error.contains("the clock of node a is 86"), "{error}");
    clock.set_error(0);
    for (number, command) in [(2, "reset"), (1, "stop_app"), (1, "reset")] {
        cluster.node(number).ctl_ok(&[command]);
    }
    check(cluster.node(0));
}

#[test]
fn recover_refuses_until_a_clock_that_was_ahead_is_corrected() {
    let Some(clock) = FakeClock::new() else { return };
    let mut cluster = start_with_outlier(&clock);
    let (data_dir, setup) = (cluster.node(0).data_dir(), cluster.setup(0).clone());
    eventually("the lead is recorded", || {
        let files = crate::catch_up_and_repair::files(&data_dir.join("snapshots"), "");
        files.iter().any(|file| file.to_string_lossy().contains("clock-lead"))
    });
    (0..3).for_each(|number| cluster.kill(number));
    let recover = |options: &[&str]| {
        let mut command = std::process::Command::new(warrenmq_tests::node::binary());
        command.args(["recover", "--data-dir"]).arg(&data_dir).args(options).envs(setup.environment.clone());
        command.args(setup.arguments.iter().skip_while(|word| *word != "--peers")).output().expect("it runs")
    };
    let error = String::from_utf8(recover(&["--yes"]).stderr).expect("UTF-8");
    assert!(error.contains("seconds ahead") && error.contains("--accept-clock"), "{error}");
    assert!(String::from_utf8_lossy(&recover(&["--dry-run"]).stdout).contains("Warning: the clock"));
    clock.set_error(0);
    assert!(recover(&["--yes"]).status.success());
    cluster.start_one(0);
    check(cluster.node(0));
}

#[test]
fn a_copy_from_before_the_other_members_does_not_pass_on_its_wrong_time() {
    let Some(clock) = FakeClock::new() else { return };
    let (mut cluster, directory) = (Cluster::empty(), tempfile::tempdir().expect("a temporary directory"));
    cluster.start_single("a");
    let (original, copy) = (cluster.node(0).data_dir(), directory.path().join("a"));
    cluster.stop(0);
    crate::one_history::copy(&original, &copy);
    cluster.start_one(0);
    ["b", "c"].into_iter().for_each(|name| crate::scaling::join(&mut cluster, name, "", 0));
    eventually("all nodes have the data", || cluster.status(0).matches("has all data").count() == 3);
    fill(cluster.node(0));
    eventually("all nodes have the data", || cluster.status(0).matches("has all data").count() == 3);
    (0..3).for_each(|number| cluster.kill(number));
    let mut outdated = Setup { data_dir: Some(copy), ..cluster.setup(0).clone() };
    clock.set_error(DAY_SECONDS);
    clock.install(&mut outdated);
    let mut outdated = Node::start_as(outdated);
    // With a third node, the correct clocks could agree first.
    cluster.begin_to_start(1);
    eventually("the copy meets a member and stops", || outdated.has_exited());
    [2, 1].into_iter().for_each(|number| cluster.start_one(number));
    await_expiry(cluster.node(1), 1);
    check(cluster.node(1));
}
