//! Three nodes are one broker: whatever node a client talks to, and whichever of them dies.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::thread;
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, BasicProperties, basic, confirm};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::load::Books;
use warrenmq_tests::methods::{
    ack, cancel, consume, exchange_declare, publish, qos, queue_bind, queue_declare, queue_delete, reject, table, text,
};
use warrenmq_tests::random::Random;
use warrenmq_tests::wire::Payload;
use warrenmq_tests::{Node, Setup, Wire, With, eventually};

use crate::placement::pin_leader;

/// Rounds of killing under load; `WARRENMQ_KILL_ROUNDS` asks for more.
const KILL_ROUNDS: u64 = 6;

fn persistent() -> BasicProperties {
    BasicProperties::default().with_delivery_mode(2)
}

#[test]
fn a_queue_is_the_same_on_every_node() {
    let cluster = Cluster::start();
    let mut clients: Vec<Wire> = (0..3).map(|number| Wire::open(cluster.node(number))).collect();
    for (declaring, publishing, consuming) in [(0, 1, 2), (1, 2, 0), (2, 0, 1), (0, 0, 1), (1, 0, 1)] {
        let queue = format!("{declaring}{publishing}{consuming}");
        clients[declaring].call(queue_declare(&queue).with(|m| m.durable = true));
        let publisher = &mut clients[publishing];
        publisher.open_channel(2).on(2);
        publisher.call(confirm::Select::default());
        for number in 1..=20 {
            publisher.publish_with(publish("", &queue), persistent(), format!("{number}"));
        }
        publisher.all_confirmed(1..=20);
        publisher.close_channel();
        publisher.on(1);
        let consumer = &mut clients[consuming];
        consumer.has_ready(&queue, 20);
        consumer.call(qos(5));
        consumer.call(consume(&queue, &queue));
        for number in 1..=20 {
            let message = consumer.delivery();
            assert_eq!(message.text(), format!("{number}"));
            consumer.send(ack(message.method.delivery_tag));
        }
        consumer.call(basic::Cancel { consumer_tag: queue.as_str().into(), nowait: false });
        assert_eq!(clients[declaring].call(queue_delete(&queue)).message_count, 0);
        clients[publishing].send(queue_declare(&queue).with(|m| m.passive = true));
        clients[publishing].fails_with(404, &format!("NOT_FOUND - no queue '{queue}' in vhost '/'"), (50, 10));
    }
}

#[test]
fn queues_in_the_memory_of_a_node_are_reached_from_all_and_go_with_their_connection() {
    let cluster = Cluster::start();
    let (mut a, mut b) = (Wire::open(cluster.node(0)), Wire::open(cluster.node(1)));
    a.call(exchange_declare("news", "fanout"));
    a.call(queue_declare("mine").with(|m| m.exclusive = true));
    a.call(queue_bind("mine", "news", ""));
    a.call(consume("mine", "tag").with(|m| m.no_ack = true));
    b.publish("news", "", "to all").publish("", "mine", "to one");
    assert_eq!(a.delivery().text(), "to all");
    assert_eq!(a.delivery().text(), "to one");
    let owner = |number| cluster.node(number).ctl_ok(&["list_queues", "owner_pid"]);
    assert_eq!(owner(1), owner(0));
    b.send(queue_declare("mine").with(|m| m.passive = true));
    let locked = "RESOURCE_LOCKED - cannot obtain exclusive access to locked queue 'mine' in vhost '/'. It could be \
                  originally declared on another connection or the exclusive property value does not match that of the \
                  original declaration.";
    b.fails_with(405, locked, (50, 10));
    a.close();
    Wire::open(cluster.node(2)).call(queue_declare("mine").with(|m| m.exclusive = true));
}

#[test]
fn the_name_of_a_deleted_queue_is_free_on_all_nodes_at_once() {
    let cluster = Cluster::start();
    let mut clients: Vec<Wire> = cluster.nodes().into_iter().map(Wire::open).collect();
    // Each takes over from the one before it: hundreds of times, as one node is only a moment behind another.
    for turn in 0..600 {
        let client = &mut clients[turn % 3];
        client.call(queue_declare("mine").with(|m| m.exclusive = true));
        client.call(queue_delete("mine"));
    }
}

#[test]
fn what_is_lost_with_the_memory_of_a_node_is_not_confirmed() {
    let mut cluster = Cluster::start();
    let (mut a, mut b) = (Wire::open(cluster.node(0)), Wire::open(cluster.node(1)));
    a.call(queue_declare("passing"));
    b.call(queue_declare("kept").with(|m| m.durable = true));
    for queue in ["passing", "kept"] {
        b.call(queue_bind(queue, "amq.fanout", ""));
    }
    b.call(confirm::Select::default());
    b.publish("", "passing", "arrives").all_confirmed(1..=1);
    cluster.kill(0);
    b.publish_with(publish("", "passing").with(|m| m.mandatory = true), BasicProperties::default(), "lost");
    match b.event() {
        (1, Payload::Method(AMQPClass::Basic(basic::AMQPMethod::Nack(nack)))) => assert_eq!(nack.delivery_tag, 2),
        // It came when the queue's name was gone, too.
        (1, Payload::Method(AMQPClass::Basic(basic::AMQPMethod::Return(_)))) => return,
        other => panic!("{other:?}"),
    }
    // What another queue has is safe, and need not be sent again.
    b.publish("amq.fanout", "", "safe").all_confirmed(3..=3);
    assert_eq!(b.take_text("kept").as_deref(), Some("safe"));
}

#[test]
fn clients_of_other_nodes_notice_nothing_when_the_leader_is_killed() {
    let mut cluster = Cluster::start();
    // A queue is led by the node that declares it.
    Wire::open(cluster.node(0)).call(queue_declare("q").with(|m| m.durable = true));
    let (mut publisher, mut consumer) = (Wire::open(cluster.node(1)), Wire::open(cluster.node(2)));
    publisher.call(confirm::Select::default());
    consumer.call(qos(20));
    consumer.call(consume("q", "tag"));
    let publish_some = |publisher: &mut Wire, numbers: std::ops::RangeInclusive<u64>| {
        for number in numbers.clone() {
            publisher.publish_with(publish("", "q"), persistent(), format!("{number}"));
        }
        publisher.all_confirmed(numbers);
    };
    publish_some(&mut publisher, 1..=100);
    // Twenty are out with the consumer; half of them are acknowledged while nobody leads.
    let held: Vec<_> = (0..20).map(|_| consumer.delivery()).collect();
    cluster.kill(0);
    held[..10].iter().for_each(|message| _ = consumer.send(ack(message.method.delivery_tag)));
    publish_some(&mut publisher, 101..=200);
    held[10..].iter().for_each(|message| _ = consumer.send(ack(message.method.delivery_tag)));
    for number in 21..=200 {
        let message = consumer.delivery();
        assert_eq!((message.text(), message.method.redelivered), (format!("{number}").as_str(), false));
        consumer.send(ack(message.method.delivery_tag));
    }
    consumer.close();
    assert_eq!(publisher.ready("q"), 0, "nothing comes back");
}

/// As large as a frame of the links is long many times over: heartbeats have to get through meanwhile.
#[test]
fn a_large_message_is_on_all_nodes() {
    let mut cluster = Cluster::start();
    let mut a = Wire::open(cluster.node(0));
    a.call(queue_declare("large").with(|m| m.durable = true));
    a.call(confirm::Select::default());
    let body: Vec<u8> = (0..40_000_000u32).map(|at| (at >> 8) as u8).collect();
    a.publish_with(publish("", "large"), persistent(), &body).all_confirmed(1..=1);
    cluster.kill(0);
    let mut c = Wire::open(cluster.node(2));
    assert!(c.get("large").expect("it was confirmed").body == body, "the body is another");
}

#[test]
fn a_node_that_was_away_gets_what_it_missed_and_can_lead() {
    let mut cluster = Cluster::start();
    cluster.kill(2);
    let mut a = Wire::open(cluster.node(0));
    a.call(queue_declare("q").with(|m| m.durable = true));
    a.call(confirm::Select::default());
    for number in 1..=500 {
        a.publish_with(publish("", "q"), persistent(), format!("{number}"));
    }
    a.all_confirmed(1..=500);
    cluster.start_missing();
    Wire::open(cluster.node(2)).has_ready("q", 500);
    // With the one that has seen all from the beginning gone, the two others decide.
    cluster.kill(0);
    let mut c = Wire::open(cluster.node(2));
    for number in 1..=500 {
        assert_eq!(c.take_text("q"), Some(format!("{number}")));
    }
}

#[test]
fn what_is_declared_is_known_at_once_on_a_node_that_was_frozen() {
    let cluster = Cluster::start();
    let mut a = Wire::open(cluster.node(0));
    for round in 0..3 {
        // Long enough for the others to miss it.
        cluster.node(1).freeze(Duration::from_millis(2500));
        for number in 0..5 {
            let queue = format!("{round}.{number}");
            a.call(queue_declare(&queue).with(|m| m.durable = true));
            let mut b = Wire::open(cluster.node(1));
            b.call(confirm::Select::default());
            b.publish_with(publish("", &queue), persistent(), "routed");
            b.all_confirmed(1..=1);
            assert_eq!(a.take_text(&queue).as_deref(), Some("routed"), "{queue}");
        }
    }
}

#[test]
fn a_message_on_a_frozen_node_reaches_a_queue_that_was_declared_meanwhile() {
    let cluster = Cluster::start();
    let mut a = Wire::open(cluster.node(0));
    let mut b = Wire::open(cluster.node(1));
    b.call(confirm::Select::default());
    for round in 1..=5 {
        let queue = format!("{round}");
        cluster.node(1).freeze_while(|| {
            a.call(queue_declare(&queue).with(|m| m.durable = true));
            a.call(queue_bind(&queue, "amq.fanout", ""));
            b.publish_with(publish("amq.fanout", ""), persistent(), "routed");
        });
        b.all_confirmed(round..=round);
        for earlier in 1..=round {
            assert_eq!(a.take_text(&format!("{earlier}")).as_deref(), Some("routed"), "round {round}");
        }
    }
}

#[test]
fn nothing_confirmed_is_lost_when_nodes_are_killed_under_load() {
    let rounds = std::env::var("WARRENMQ_KILL_ROUNDS").ok().and_then(|text| text.parse().ok()).unwrap_or(KILL_ROUNDS);
    let mut random = Random::new(7);
    let mut cluster = Cluster::start();
    let mut books = Books::default();
    let mut confirmed = 0;
    for round in 0..rounds {
        let victim = random.below(3) as usize;
        let addr = cluster.node(victim).addr();
        books.declare(addr).expect("the node runs");
        let load = books.load(addr, &mut random);
        // When in the load's course it happens is left to chance.
        thread::sleep(Duration::from_millis(100 + random.below(700)));
        let victims: BTreeSet<usize> = if random.percent(25) { (0..3).collect() } else { [victim].into() };
        victims.iter().for_each(|&number| cluster.kill(number));
        books.close(load);
        if victims.len() == 3 {
            cluster.start_missing();
        }
        let witness = (victim + 1) % 3;
        cluster.has_all_back(witness);
        match books.check(cluster.node(witness), &mut random) {
            Ok(found) => confirmed += found.confirmed,
            Err(broken) => panic!("round {round}, killed {victims:?}: {broken}"),
        }
        cluster.start_missing();
    }
    assert!(confirmed > 0, "there was some load");
}

#[test]
fn a_node_that_lost_its_disk_comes_back_with_everything() {
    let mut cluster = Cluster::start();
    let mut a = Wire::open(cluster.node(0));
    a.call(exchange_declare("x", "topic").with(|m| m.durable = true));
    for queue in ["q1", "q2", "q3"] {
        a.call(queue_declare(queue).with(|m| m.durable = true));
        a.call(queue_bind(queue, "x", "#"));
    }
    a.call(confirm::Select::default());
    let body = |number: u64| format!("{number} {}", "x".repeat(number as usize * 10));
    for number in 1..=1000 {
        a.publish_with(publish("x", "key"), persistent(), body(number));
    }
    a.all_confirmed(1..=1000);
    for number in 1..=100 {
        assert_eq!(a.take_text("q2"), Some(body(number)));
    }
    cluster.lose_disk(2);
    cluster.start_missing();
    cluster.is_whole();
    // With another one gone, what it has is needed.
    cluster.kill(1);
    cluster.kill(0);
    cluster.start_missing();
    cluster.kill(0);
    let mut c = Wire::open(cluster.node(2));
    for (queue, first) in [("q1", 1), ("q2", 101), ("q3", 1)] {
        for number in first..=1000 {
            assert_eq!(c.take_text(queue), Some(body(number)), "{queue}");
        }
        assert_eq!(c.take_text(queue), None);
    }
}

/// An empty disk knows nothing of what its node has voted for and confirmed: counted as the old member it could elect a leader that lacks
/// messages.
#[test]
fn a_node_without_its_disk_does_not_make_a_majority() {
    let mut cluster = Cluster::start();
    let mut a = Wire::open(cluster.node(0));
    a.call(queue_declare("q").with(|m| m.durable = true));
    a.call(confirm::Select::default());
    cluster.kill(2);
    for number in 1..=200 {
        a.publish_with(publish("", "q"), persistent(), format!("{number}"));
    }
    a.all_confirmed(1..=200);
    cluster.kill(1);
    fs::remove_dir_all(cluster.setup(2).data_dir.as_ref().expect("each has its own")).expect("it is gone");
    let before = cluster.node(0).log().matches("now linked to it node=\"c\"").count();
    cluster.begin_to_start(2);
    eventually("it is there", || cluster.node(0).log().matches("now linked to it node=\"c\"").count() > before);
    a.publish_with(publish("", "q"), persistent(), "201");
    a.stays_silent(Duration::from_millis(1500));
    cluster.start_missing();
    a.all_confirmed(201..=201);
    cluster.is_whole();
    // What it has got is needed now.
    cluster.kill(0);
    let mut c = Wire::open(cluster.node(2));
    for number in 1..=201 {
        assert_eq!(c.take_text("q"), Some(format!("{number}")));
    }
}

#[test]
fn queues_in_the_memory_of_a_node_that_dies_leave_their_names_and_nothing_comes_back() {
    let mut cluster = Cluster::start();
    let queues = |cluster: &Cluster, number: usize| {
        let listed = cluster.node(number).ctl_ok(&["list_queues", "name", "-s"]);
        listed.lines().map(str::to_owned).collect::<BTreeSet<_>>()
    };
    let declare = |c: &mut Wire| {
        for queue in
            [queue_declare("e").with(|m| m.exclusive = true), queue_declare("a").with(|m| m.auto_delete = true)]
        {
            let name = queue.queue.to_string();
            c.declare_if_free(queue).then_some(())?;
            c.call(queue_bind(&name, "amq.fanout", ""));
            c.call(consume(&name, &name).with(|m| m.no_ack = true));
        }
        Some(())
    };
    let mut owner = Wire::open(cluster.node(1));
    declare(&mut owner).expect("the names are free");
    let own = owner.call(queue_declare("").with(|m| m.exclusive = true)).queue;
    owner.call(queue_bind(own.as_str(), "amq.fanout", ""));
    cluster.kill(1);

    let mut c = Wire::open(cluster.node(0));
    eventually("the names are free", || declare(&mut c).is_some());
    c.publish("amq.fanout", "", "m");
    assert_eq!([c.delivery(), c.delivery()].map(|message| message.text().to_owned()), ["m", "m"]);
    cluster.start_missing();
    cluster.is_whole();
    for number in 0..3 {
        assert_eq!(queues(&cluster, number), ["a", "e"].map(str::to_owned).into());
    }
    Wire::open(cluster.node(1)).publish("amq.fanout", "", "n");
    assert_eq!([c.delivery(), c.delivery()].map(|message| message.text().to_owned()), ["n", "n"]);
}

#[test]
fn what_comes_back_from_clients_of_another_node_keeps_its_place_and_its_count_though_the_leader_is_killed() {
    let mut cluster = Cluster::start();
    let mut guest = Wire::open(cluster.node(1));
    // A queue is led by the node that declares it.
    let limit = table([("x-queue-type", text("quorum")), ("x-delivery-limit", 2.into())]);
    Wire::open(cluster.node(0)).call(queue_declare("counted").with(|m| (m.durable, m.arguments) = (true, limit)));
    Wire::open(cluster.node(0)).call(queue_declare("q").with(|m| m.durable = true));
    // A leader change by the balancer marks the reserved messages too. A chosen leader does not move.
    let pin = |node: &Node, leader| {
        eventually("the queue has its leader", || node.ctl(&["transfer_leadership", "q", leader]).status.success());
    };
    pin(cluster.node(0), "a");
    guest.call(confirm::Select::default());
    guest.publish_with(publish("", "counted"), persistent(), "poison");
    (1..=10).for_each(|number| _ = guest.publish_with(publish("", "q"), persistent(), format!("{number}")));
    guest.all_confirmed(1..=11);
    for _ in 0..2 {
        let tag = guest.get("counted").expect("a message").method.delivery_tag;
        guest.send(reject(tag, true));
    }
    guest.call(qos(5));
    guest.call(consume("q", "tag"));
    let last = (0..5).map(|_| guest.delivery().method.delivery_tag).last().expect("some");
    guest.call(cancel("tag"));
    guest.send(basic::Nack { delivery_tag: last, multiple: true, requeue: true });
    // Answered when all that came back is in the log.
    guest.close();
    cluster.kill(0);
    pin(cluster.node(2), "c");
    let mut c = Wire::open(cluster.node(2));
    c.has_ready("q", 10);
    for number in 1..=10 {
        let message = c.get("q").expect("a message");
        assert_eq!((message.text(), message.method.redelivered), (format!("{number}").as_str(), number <= 5));
    }
    let poison = c.get("counted").expect("it has not failed too often yet");
    c.send(reject(poison.method.delivery_tag, true));
    assert_eq!(c.get("counted"), None, "it has failed more often than the limit");
}

#[test]
fn the_next_single_active_consumer_takes_over_when_the_node_of_the_first_is_killed() {
    let mut cluster = Cluster::start();
    let [mut first, mut next, mut c] = [0, 1, 2].map(|number| Wire::open(cluster.node(number)));
    let one = table([("x-single-active-consumer", true.into())]);
    c.call(queue_declare("q").with(|m| (m.durable, m.arguments) = (true, one)));
    // A leader change can mark further messages as redelivered.
    pin_leader(&cluster, "q", 2);
    for consumer in [&mut first, &mut next] {
        consumer.call(qos(2));
        consumer.call(consume("q", "tag"));
    }
    (1..=4).for_each(|number| _ = c.publish_with(publish("", "q"), persistent(), format!("{number}")));
    assert_eq!([first.delivery(), first.delivery()].map(|message| message.text().to_owned()), ["1", "2"]);
    cluster.kill(0);
    for number in 1..=4 {
        let message = next.delivery();
        assert_eq!((message.text(), message.method.redelivered), (format!("{number}").as_str(), number <= 2));
        next.send(ack(message.method.delivery_tag));
    }
}

#[test]
fn data_of_a_cluster_is_refused_by_a_node_alone_and_the_other_way_round() {
    let mut cluster = Cluster::start();
    cluster.kill(0);
    let refusal = |setup: Setup| Node::try_start(setup).err().expect("it does not start").reason().to_owned();
    let reason = refusal(Setup { arguments: Vec::new(), ..cluster.setup(0).clone() });
    assert!(reason.contains("this node is a cluster member"), "{reason}");

    let mut alone = Node::start();
    Wire::open(&alone).call(queue_declare("q").with(|m| m.durable = true));
    alone.kill();
    let reason = refusal(Setup { data_dir: Some(alone.data_dir()), ..cluster.setup(0).clone() });
    assert!(reason.contains("belongs to a standalone node"), "{reason}");
}

#[test]
fn the_consumers_on_every_node_receive_each_message_of_a_fanout() {
    const QUEUES: usize = 24;
    let cluster = Cluster::start();
    let mut clients: Vec<Wire> = (0..3).map(|number| Wire::open(cluster.node(number))).collect();
    let queues = Vec::from_iter((0..QUEUES).map(|number| format!("q{number}")));
    let mut publisher = Wire::open(cluster.node(0));
    for (number, queue) in queues.iter().enumerate() {
        publisher.call(queue_declare(queue).with(|m| m.durable = true));
        publisher.call(queue_bind(queue, "amq.fanout", ""));
        clients[number % 3].call(consume(queue, queue));
    }
    publisher.call(confirm::Select::default());
    let bodies = [("a", 1000), ("b", 1000), ("c", 10), ("d", 20_000)].map(|(fill, bytes)| fill.repeat(bytes));
    for body in &bodies {
        publisher.publish_with(publish("amq.fanout", ""), persistent(), body);
    }
    publisher.all_confirmed(1..=4);
    for client in &mut clients {
        let mut received = BTreeMap::<String, Vec<String>>::new();
        for _ in 0..QUEUES / 3 * bodies.len() {
            let message = client.delivery();
            received.entry(message.method.consumer_tag.to_string()).or_default().push(message.text().to_owned());
        }
        assert!(received.values().all(|it| *it == bodies), "a consumer has received other bodies");
    }
}
