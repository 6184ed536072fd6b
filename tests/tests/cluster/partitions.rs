//! Three nodes in a network that breaks between them, while their clients reach them all.

use std::thread;
use std::time::Duration;

use amq_protocol::protocol::{BasicProperties, basic, channel, confirm};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::load::Books;
use warrenmq_tests::methods::{ack, consume, publish, qos, queue_declare, queue_delete, queue_purge};
use warrenmq_tests::network::Network;
use warrenmq_tests::random::{Random, number_from};
use warrenmq_tests::{Wire, With, eventually};

use crate::stale_decisions::Roles;

/// Times that the network breaks under load; `WARRENMQ_CUTS` asks for more.
const CUTS: u64 = 12;
/// How long nothing may come, where nothing must.
const SILENCE: Duration = Duration::from_millis(500);

fn durable(queue: &str) -> amq_protocol::protocol::queue::Declare {
    queue_declare(queue).with(|m| m.durable = true)
}

fn send(c: &mut Wire, queue: &str, numbers: std::ops::RangeInclusive<u64>) {
    for number in numbers {
        let persistent = BasicProperties::default().with_delivery_mode(2);
        c.publish_with(publish("", queue), persistent, format!("{number}"));
    }
}

#[test]
fn a_node_that_is_cut_off_confirms_nothing_while_the_others_go_on() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    // Each in turn, so that whoever leads the metadata is among them.
    for number in 0..3 {
        let (queue, new, late) = (format!("q{number}"), format!("new{number}"), format!("late{number}"));
        let mut cut = Wire::open(cluster.node(number));
        let mut other = Wire::open(cluster.node((number + 1) % 3));
        // A queue is led by the node that declares it.
        cut.call(durable(&queue));
        for c in [&mut cut, &mut other] {
            c.call(confirm::Select::default());
            send(c, &queue, 1..=20);
            c.all_confirmed(1..=20);
        }
        let mut declaring = Wire::open(cluster.node(number));

        network.isolate(number);
        send(&mut cut, &queue, 21..=40);
        declaring.send(durable(&late));
        send(&mut other, &queue, 21..=40);
        other.all_confirmed(21..=40);
        Wire::open(cluster.node((number + 2) % 3)).call(durable(&new));
        cut.stays_silent(SILENCE);
        declaring.stays_silent(SILENCE);

        network.heal();
        cut.all_confirmed(21..=40);
        declaring.expect::<amq_protocol::protocol::queue::DeclareOk>();
        cluster.is_whole();
        for node in 0..3 {
            let mut c = Wire::open(cluster.node(node));
            assert_eq!([&queue, &new, &late].map(|queue| c.ready(queue)), [80, 0, 0], "on node {node}");
        }
    }
}

/// Each of the two reaches the third node, so neither is cut off; but what one of them leads is out of reach for clients of the other.
#[test]
fn clients_are_served_where_a_node_reaches_all_but_the_leader_of_a_queue() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    for (number, both_ways) in [(0, true), (1, false), (2, true)] {
        let (leader, other) = (number, (number + 1) % 3);
        let queue = format!("q{number}");
        let (mut near, mut far) = (Wire::open(cluster.node(leader)), Wire::open(cluster.node(other)));
        // A queue is led by the node that declares it.
        near.call(durable(&queue));
        for c in [&mut near, &mut far] {
            c.call(confirm::Select::default());
            send(c, &queue, 1..=10);
            c.all_confirmed(1..=10);
        }
        network.cut(leader, other);
        if both_ways {
            network.cut(other, leader);
        }
        for c in [&mut far, &mut near] {
            send(c, &queue, 11..=20);
            c.all_confirmed(11..=20);
        }
        far.call(durable(&format!("new{number}")));
        // The command omits a node that responds late.
        eventually("a reachable node is listed as the leader", || {
            cluster.node(other).ctl_ok(&["quorum_status", &queue]).contains("leader")
        });
        network.heal();
        cluster.is_whole();
        let mut c = Wire::open(cluster.node(other));
        assert_eq!(c.ready(&queue), 40);
    }
}

#[test]
fn requests_for_a_non_durable_queue_name_its_unreachable_node() {
    let (cluster, links) = Cluster::start_with_proxies("", |_| {});
    cluster.is_whole();
    let Roles { owner, far, .. } = Roles::of(&cluster);
    let mut producer = Wire::open(cluster.node(owner));
    producer.call(queue_declare("orders"));
    producer.publish("", "orders", "kept").has_ready("orders", 1);
    let mut clients = [(); 4].map(|()| Wire::open(cluster.node(far)));
    assert_eq!(clients[0].ready("orders"), 1);

    links.sever(owner, far);
    clients[0].send(queue_declare("orders"));
    clients[1].send(queue_delete("orders"));
    clients[2].send(queue_purge("orders"));
    clients[3].send(consume("orders", "tag"));
    for mut client in clients {
        let close = client.expect::<channel::Close>();
        assert!(close.reply_code == 404 && close.reply_text.as_str().ends_with("is inaccessible"), "{close:?}");
    }
    let (_, error) = cluster.node(far).ctl_fails(&["delete_queue", "orders"]);
    assert!(error.contains("cannot reach the queue's node"), "{error}");
    assert_eq!(producer.take_text("orders").as_deref(), Some("kept"));
}

/// If the leader changes again while the partition heals, both consumers claim the messages, and either claim may win. That is correct,
/// because the first consumer has acknowledged them. It happens on a loaded machine, so the test makes several attempts.
#[test]
fn late_acks_of_a_node_that_was_cut_off_do_not_settle_what_another_consumer_has() {
    let Some(network) = Network::new(3) else { return };
    let expected: Vec<String> = (6..=10).map(|number| number.to_string()).collect();
    let left = (0..3).map(|_| left_after_late_acks(&network)).find(|left| !left.is_empty());
    assert_eq!(left, Some(expected));
}

/// Two consumers receive ten messages on different sides of a partition. The one in the majority acknowledges five, and the other one all.
fn left_after_late_acks(network: &Network) -> Vec<String> {
    let cluster = Cluster::start_in(network);
    let (mut first, mut second) = (Wire::open(cluster.node(0)), Wire::open(cluster.node(1)));
    first.call(durable("q"));
    first.call(confirm::Select::default());
    send(&mut first, "q", 1..=10);
    first.all_confirmed(1..=10);
    first.call(qos(10));
    first.call(consume("q", "first"));
    let held: Vec<u64> = (0..10).map(|_| first.delivery().method.delivery_tag).collect();

    network.isolate(0);
    second.call(qos(10));
    second.call(consume("q", "second"));
    for number in 1..=10 {
        let message = second.delivery();
        assert_eq!(message.text(), format!("{number}"));
        if number <= 5 {
            second.send(ack(message.method.delivery_tag));
        }
    }
    held.iter().for_each(|&tag| _ = first.send(ack(tag)));
    network.heal();
    // Answered when the acks are done with.
    first.call(basic::Cancel { consumer_tag: "first".into(), nowait: false });
    first.close();
    second.close();
    let mut c = Wire::open(cluster.node(2));
    std::iter::from_fn(|| c.take_text("q")).collect()
}

#[test]
fn nothing_confirmed_is_lost_when_the_network_breaks_again_and_again() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    let cuts = number_from("WARRENMQ_CUTS").unwrap_or(CUTS);
    let mut random = Random::new(11);
    let mut books = Books::default();
    books.declare(cluster.node(0).addr()).expect("the node runs");
    let loads = [0, 1, 2].map(|number| books.long_load(cluster.node(number).addr(), &mut random));
    for _ in 0..cuts {
        let (one, other) = (random.below(3) as usize, 1 + random.below(2) as usize);
        let other = (one + other) % 3;
        match random.below(3) {
            0 => network.isolate(one),
            1 => network.cut(one, other),
            _ => {
                network.cut(one, other);
                network.cut(other, one);
            }
        }
        // Shorter and longer than the patience of those who wait for a leader.
        thread::sleep(Duration::from_millis(300 + random.below(1200)));
        network.heal();
        thread::sleep(Duration::from_millis(random.below(300)));
    }
    loads.into_iter().for_each(|load| books.finish(load));
    cluster.is_whole();
    let queues = |node: usize| {
        let listed = cluster.node(node).ctl_ok(&["list_queues", "name"]);
        let mut names: Vec<String> = listed.lines().map(str::to_owned).collect();
        names.sort_unstable();
        names
    };
    assert!(queues(0) == queues(1) && queues(1) == queues(2), "all nodes know the same queues");
    cluster.has_all_back(0);
    let found = books.check(cluster.node(1), &mut random).unwrap_or_else(|broken| panic!("{broken}"));
    assert!(found.confirmed > 0 && found.settled > 0 && found.declared > 0, "there was some load: {found:?}");
}
