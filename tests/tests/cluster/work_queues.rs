//! Message groups, pauses and queue updates through failovers, network partitions and upgrades.

use std::time::Duration;

use amq_protocol::protocol::{basic, channel};
use amq_protocol::types::FieldTable;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::{ack, consume, qos, queue_declare, table, text};
use warrenmq_tests::network::Network;
use warrenmq_tests::power::skipped;
use warrenmq_tests::work_queues::{
    assert_eligible, assert_paused_and_updated, by_tenant, create_paused_and_updated, declare, enqueue,
};
use warrenmq_tests::{Http, Wire, With, eventually};

use crate::stale_decisions::Roles;

#[test]
fn every_node_manages_a_queue_and_its_state_survives_the_loss_of_its_leader() {
    let mut cluster = Cluster::start();
    create_paused_and_updated(cluster.node(0), "paused");
    let mut worker = Wire::open(cluster.node(1));
    for (queue, durable) in [("jobs", true), ("transient", false)] {
        Wire::open(cluster.node(0))
            .call(queue_declare(queue).with(|m| (m.durable, m.arguments) = (durable, by_tenant())));
        enqueue(cluster.node(2), queue, "a:1 a:2 b:1");
        cluster.node(2).ctl_ok(&["pause_queue", queue]);
        assert_eligible(&mut worker, queue, &[]);
        cluster.node(1).ctl_ok(&["resume_queue", queue]);
        assert_eligible(&mut worker, queue, &["a:1", "b:1"]);
        for node in cluster.nodes() {
            assert_eq!(node.ctl_ok(&["list_message_groups", "-s", queue]), "a\t1\t1\nb\t0\t1\n");
        }
    }
    cluster.kill(0);
    assert_paused_and_updated(cluster.node(2), "paused");
    let mut other = Wire::open(cluster.node(2));
    enqueue(cluster.node(2), "jobs", "c:1");
    assert_eligible(&mut other, "jobs", &["c:1"]);
    worker.send(ack(1));
    assert_eligible(&mut other, "jobs", &["a:2"]);
}

#[test]
fn an_http_get_removes_several_messages_of_one_group() {
    let cluster = Cluster::start_with(WITH_API);
    let node = cluster.node(0);
    Wire::open(node).call(queue_declare("q").with(|m| (m.durable, m.arguments) = (false, by_tenant())));
    enqueue(node, "q", "a:1 a:2 a:3");
    let request = r#"{"count": 3, "ackmode": "ack_requeue_false", "encoding": "auto"}"#;
    let messages = Http::of(node).ask("POST", "/api/queues/%2F/q/get", request).json();
    assert_eq!(messages.as_array().map(Vec::len), Some(3));
}

#[test]
fn a_leader_that_is_cut_off_from_the_metadata_ignores_no_pause_and_no_groups() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    let Roles { owner, far, near } = Roles::of(&cluster);
    let node = cluster.node(near);
    declare(cluster.node(owner), "paused", FieldTable::default());
    enqueue(node, "paused", "x");
    network.cut(owner, far);
    network.cut(far, owner);
    // The pause can complete only if one of the two leaders has moved.
    if node.ctl(&["pause_queue", "paused", "--timeout", "1"]).status.success() {
        assert_eligible(&mut Wire::open(node), "paused", &[]);
    }
    // Some of these queues get a leader that has not applied their declaration.
    let queues = Vec::from_iter((0..6).map(|number| format!("jobs-{number}")));
    for queue in &queues {
        declare(node, queue, by_tenant().with(|all| _ = all.insert("x-queue-leader-locator".into(), text("balanced"))));
        enqueue(node, queue, "a:1 a:2 b:1");
    }
    let subscribe = |queue: &String| {
        let mut worker = Wire::open(node);
        worker.call(qos(2));
        worker.send(consume(queue, "worker")).comes_within(Duration::from_millis(200));
        worker
    };
    let workers = Vec::from_iter(queues.iter().map(subscribe));
    network.heal();
    for mut worker in workers {
        worker.expect::<basic::ConsumeOk>();
        assert_eq!([worker.delivery().text(), worker.delivery().text()], ["a:1", "b:1"]);
    }
}

/// `WARRENMQ_EARLIER_BIN` names the binary of a release without work queues.
#[test]
fn an_upgrade_enables_stored_arguments_and_new_requests_when_it_is_complete() {
    const COMMANDS: [&[&str]; 5] = [
        &["set_policy", "p", "^none$", r#"{"message-group-by": "type"}"#],
        &["set_operator_policy", "p", "^none$", r#"{"delivery-rate": "1/s"}"#],
        &["list_message_groups", "jobs"],
        &["pause_queue", "early"],
        &["update_queue", "early", r#"{"x-max-length": 5}"#],
    ];
    let Some(earlier) = std::env::var_os("WARRENMQ_EARLIER_BIN") else {
        return skipped("no previous release to upgrade from: run `./test night`, or set WARRENMQ_EARLIER_BIN");
    };
    let mut cluster = Cluster::start_as("", |_, setup| setup.binary = Some(earlier.clone().into()));
    let invalid = table([("x-message-group-by", text("tenant")), ("x-delivery-rate", text("0/s"))]);
    for (queue, arguments) in [("early", by_tenant()), ("jobs", by_tenant()), ("invalid", invalid)] {
        declare(cluster.node(0), queue, arguments);
        enqueue(cluster.node(0), queue, "a:1 a:2 b:1");
    }
    for number in 0..3 {
        cluster.stop(number);
        if number == 2 {
            for command in COMMANDS {
                eventually(command[0], || cluster.node(0).ctl_fails(command).1.contains("node c runs a release"));
            }
            let mut client = Wire::open(cluster.node(0));
            assert_eligible(&mut client, "early", &["a:1", "a:2", "b:1"]);
            client.send(queue_declare("new").with(|m| m.arguments = by_tenant()));
            assert_eq!(client.expect::<channel::Close>().reply_code, 406);
        }
        cluster.upgrade(number);
        cluster.start_missing();
        cluster.is_whole();
    }
    for command in COMMANDS {
        eventually(command[0], || cluster.node(0).ctl(command).status.success());
    }
    let mut client = Wire::open(cluster.node(2));
    assert_eligible(&mut client, "jobs", &["a:1", "b:1"]);
    assert_eligible(&mut client, "invalid", &["a:1", "a:2", "b:1"]);
}
