//! What exchanges do beyond routing, in a cluster of three.

use amq_protocol::protocol::{AMQPClass, BasicProperties, basic, confirm};
use amq_protocol::types::{AMQPValue, FieldTable};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{
    exchange_declare, exchange_delete, publish, queue_bind, queue_declare, queue_delete, table, text,
};
use warrenmq_tests::wire::Payload;
use warrenmq_tests::{Wire, With, eventually};

fn send(c: &mut Wire, exchange: &str, key: &str, headers: FieldTable, body: &str) {
    c.publish_with(publish(exchange, key), BasicProperties::default().with_headers(headers), body);
}

fn delay(ms: i32) -> FieldTable {
    table([("x-delay", AMQPValue::LongInt(ms))])
}

fn consume(c: &mut Wire, queue: &str) {
    c.call(basic::Consume { queue: queue.into(), no_ack: true, ..Default::default() });
}

#[test]
fn what_is_held_back_comes_though_a_node_is_killed_meanwhile() {
    let mut cluster = Cluster::start();
    let mut a = Wire::open(cluster.node(0));
    let fanout = || table([("x-delayed-type", text("fanout"))]);
    a.call(exchange_declare("x", "x-delayed-message").with(|m| (m.durable, m.arguments) = (true, fanout())));
    a.call(exchange_declare("passing", "x-delayed-message").with(|m| m.arguments = fanout()));
    a.call(queue_declare("q").with(|m| m.durable = true));
    for exchange in ["x", "passing"] {
        a.call(queue_bind("q", exchange, ""));
    }
    a.call(confirm::Select::default());
    let mut b = Wire::open(cluster.node(1));
    b.call(confirm::Select::default());
    for c in [&mut a, &mut b] {
        for number in 1..=20 {
            send(c, if number % 2 == 0 { "x" } else { "passing" }, "", delay(1500 + number), &number.to_string());
        }
        c.all_confirmed(1..=20);
    }
    cluster.kill(0);
    let mut c = Wire::open(cluster.node(2));
    consume(&mut c, "q");
    let mut got: Vec<u32> = (0..40).map(|_| c.delivery().text().parse().expect("a number")).collect();
    got.sort_unstable();
    let expected: Vec<u32> = (1..=20).flat_map(|number| [number, number]).collect();
    assert_eq!(got, expected);
}

#[test]
fn a_queue_without_duplicates_is_that_for_the_clients_of_all_nodes() {
    let mut cluster = Cluster::start();
    let mut a = Wire::open(cluster.node(0));
    let unique = table([("x-message-deduplication", true.into())]);
    a.call(queue_declare("q").with(|m| (m.durable, m.arguments) = (true, unique)));
    let key = |key: &str| table([("x-deduplication-header", text(key))]);
    for node in [0, 1] {
        let mut c = Wire::open(cluster.node(node));
        c.call(confirm::Select::default());
        for (number, name) in ["1", "2"].into_iter().enumerate() {
            send(&mut c, "", "q", key(name), name);
            c.all_confirmed(number as u64 + 1..=number as u64 + 1);
        }
    }
    a.has_ready("q", 2);
    cluster.kill(0);
    let mut c = Wire::open(cluster.node(2));
    c.call(confirm::Select::default());
    send(&mut c, "", "q", key("1"), "again");
    c.all_confirmed(1..=1);
    eventually("only what there was before", || c.ready("q") == 2);
}

#[test]
fn a_key_has_the_same_queue_from_every_node() {
    let cluster = Cluster::start();
    let mut a = Wire::open(cluster.node(0));
    a.call(exchange_declare("x", "x-consistent-hash").with(|m| m.durable = true));
    let queues = ["q0", "q1", "q2"];
    for queue in queues {
        a.call(queue_declare(queue).with(|m| m.durable = true));
        a.call(queue_bind(queue, "x", "1"));
    }
    let homes = |node: usize| -> Vec<usize> {
        let mut c = Wire::open(cluster.node(node));
        c.call(confirm::Select::default());
        let home = |number: u64| {
            send(&mut c, "x", &format!("key-{number}"), table([]), "");
            c.all_confirmed(number..=number);
            queues.iter().position(|queue| c.take_text(queue).is_some()).expect("it is in a queue")
        };
        (1..=9).map(home).collect()
    };
    assert!(homes(0) == homes(1) && homes(1) == homes(2));
}

#[test]
fn a_direct_reply_finds_its_requester_on_another_node_and_comes_back_when_that_is_dead() {
    let mut cluster = Cluster::start();
    let (mut requester, mut responder) = (Wire::open(cluster.node(0)), Wire::open(cluster.node(1)));
    responder.call(queue_declare("service").with(|m| m.durable = true));
    consume(&mut requester, "amq.rabbitmq.reply-to");
    let request = BasicProperties::default().with_reply_to("amq.rabbitmq.reply-to".into());
    requester.publish_with(publish("", "service"), request, "?");
    consume(&mut responder, "service");
    let address = responder.delivery().properties.reply_to().clone().expect("an address").to_string();
    let mandatory = || publish("", &address).with(|m| m.mandatory = true);
    responder.publish_with(mandatory(), BasicProperties::default(), "!");
    assert_eq!(requester.delivery().text(), "!");
    responder.call(confirm::Select::default());
    cluster.kill(0);
    eventually("a reply to nobody comes back", || {
        responder.publish_with(mandatory(), BasicProperties::default(), "late");
        match responder.event().1 {
            Payload::Method(AMQPClass::Basic(basic::AMQPMethod::Return(_))) => true,
            Payload::Method(AMQPClass::Basic(basic::AMQPMethod::Ack(_))) => false,
            other => panic!("{other:?}"),
        }
    });
}

/// A client that publishes messages with keys, all different but for those that are published again.
struct Keys {
    wire: Wire,
    published: u64,
}

impl Keys {
    fn open(cluster: &Cluster, node: usize) -> Self {
        let mut wire = Wire::open(cluster.node(node));
        wire.call(confirm::Select::default());
        Self { wire, published: 0 }
    }

    /// Publishes a message with this key. Answers whether the exchange has let it through.
    fn passes(&mut self, key: u32) -> bool {
        let before = self.wire.ready("q");
        send(&mut self.wire, "unique", "", table([("x-deduplication-header", text(&key.to_string()))]), "");
        self.published += 1;
        self.wire.all_confirmed(self.published..=self.published);
        self.wire.ready("q") > before
    }
}

#[test]
fn what_an_exchange_remembers_is_known_to_the_nodes_that_stay_and_to_those_that_come_back() {
    const KEYS: u32 = 10;
    let mut cluster = Cluster::start();
    let mut a = Keys::open(&cluster, 0);
    let size = table([("x-cache-size", AMQPValue::LongInt(10_000))]);
    let unique = exchange_declare("unique", "x-message-deduplication");
    a.wire.call(unique.with(|m| (m.durable, m.arguments) = (true, size)));
    a.wire.call(exchange_declare("last", "x-recent-history").with(|m| m.durable = true));
    a.wire.call(queue_declare("q").with(|m| m.durable = true));
    a.wire.call(queue_bind("q", "unique", ""));
    for body in ["1", "2", "3"] {
        send(&mut a.wire, "last", "", table([]), body);
        a.published += 1;
    }
    a.wire.all_confirmed(1..=3);
    assert!((0..KEYS).all(|key| a.passes(key)));
    let mut next = KEYS;
    for node in [1, 2] {
        let mut other = Keys::open(&cluster, node);
        // Nodes hear of things in their order: whoever knows the last key knows all.
        eventually("the other node knows the key", || {
            next += 1;
            a.passes(next) && !other.passes(next)
        });
    }

    cluster.kill(0);

    let has_history = |cluster: &Cluster, node: usize, queue: &str| {
        let mut c = Wire::open(cluster.node(node));
        c.call(queue_declare(queue).with(|m| m.durable = true));
        c.call(queue_bind(queue, "last", ""));
        c.has_ready(queue, 3);
        assert_eq!(["1", "2", "3"].map(Some), [(); 3].map(|()| c.take_text(queue)).each_ref().map(Option::as_deref));
    };
    assert!(!(0..KEYS).any(|key| Keys::open(&cluster, 1).passes(key)));
    has_history(&cluster, 2, "late");
    cluster.start_missing();
    assert!(!(0..KEYS).any(|key| Keys::open(&cluster, 0).passes(key)));
    has_history(&cluster, 0, "later");
}

#[test]
fn a_recreated_exchange_does_not_inherit_keys_from_a_partitioned_node() {
    let (cluster, links) = Cluster::start_with_proxies("", |_| {});
    cluster.is_whole();
    let declare = |wire: &mut Wire| {
        let size = table([("x-cache-size", AMQPValue::LongInt(10_000))]);
        wire.call(
            exchange_declare("unique", "x-message-deduplication").with(|m| (m.durable, m.arguments) = (true, size)),
        );
        wire.call(queue_bind("q", "unique", ""));
    };
    let mut a = Keys::open(&cluster, 0);
    a.wire.call(queue_declare("q").with(|m| m.durable = true));
    declare(&mut a.wire);
    assert!(Keys::open(&cluster, 2).passes(0));

    (0..2).for_each(|node| links.sever(node, 2));
    a.wire.call(exchange_delete("unique"));
    declare(&mut a.wire);
    links.unblock(&[(0, 2), (2, 0), (1, 2), (2, 1)]);
    cluster.is_whole();

    // A new key does not overtake the first batch of the resync.
    let (mut c, mut key) = (Keys::open(&cluster, 2), 0);
    for node in [0, 1] {
        let mut other = Keys::open(&cluster, node);
        eventually("the node receives new keys from the partitioned node", || {
            key += 1;
            c.passes(key) && !other.passes(key)
        });
    }
    assert!(Keys::open(&cluster, 0).passes(0), "the new exchange has a key of the deleted one");
}

#[test]
fn recent_history_converges_after_a_network_partition() {
    let (cluster, links) = Cluster::start_with_proxies("", |_| {});
    cluster.is_whole();
    let mut a = Wire::open(cluster.node(0));
    let length = table([("x-recent-history-length", AMQPValue::LongInt(1))]);
    a.call(exchange_declare("last", "x-recent-history").with(|m| (m.durable, m.arguments) = (true, length)));
    a.call(confirm::Select::default());
    let mut queues = 0;
    let mut await_replay = |body: &str| {
        let mut c = Wire::open(cluster.node(2));
        eventually("a new binding receives the last message", || {
            queues += 1;
            let queue = format!("q{queues}");
            c.call(queue_declare(&queue).with(|m| m.exclusive = true));
            c.call(queue_bind(&queue, "last", ""));
            let replayed = c.take_text(&queue);
            c.call(queue_delete(&queue));
            replayed.as_deref() == Some(body)
        });
    };
    send(&mut a, "last", "", table([]), "old");
    a.all_confirmed(1..=1);
    await_replay("old");
    // The message needs several pieces.
    let new = "n".repeat(100_000);
    (0..2).for_each(|node| links.sever(node, 2));
    send(&mut a, "last", "", table([]), &new);
    a.all_confirmed(2..=2);
    links.unblock(&[(0, 2), (2, 0), (1, 2), (2, 1)]);
    cluster.is_whole();
    await_replay(&new);
}

#[test]
fn a_local_random_exchange_has_the_queues_of_its_publishers_node() {
    let cluster = Cluster::start();
    let mut consumers = [0, 1].map(|node| Wire::open(cluster.node(node)));
    for (c, queue) in consumers.iter_mut().zip(["of a", "of b"]) {
        c.call(exchange_declare("near", "x-local-random").with(|m| m.durable = true));
        c.call(queue_declare(queue).with(|m| m.exclusive = true));
        c.call(queue_bind(queue, "near", ""));
    }
    for (node, c, queue) in [(0, 0, "of a"), (1, 1, "of b")] {
        let mut publisher = Wire::open(cluster.node(node));
        publisher.call(confirm::Select::default());
        (0..20).for_each(|_| send(&mut publisher, "near", "", table([]), ""));
        publisher.all_confirmed(1..=20);
        consumers[c].has_ready(queue, 20);
    }
    let mut far = Wire::open(cluster.node(2));
    far.publish_with(publish("near", "").with(|m| m.mandatory = true), BasicProperties::default(), "nobody is near");
    assert_eq!(far.message::<basic::Return>().method.reply_text.as_str(), "NO_ROUTE");
}

#[test]
fn whoever_answers_on_another_node_can_see_whether_the_requester_still_waits() {
    const REPLIES: &str = "amq.rabbitmq.reply-to";
    let cluster = Cluster::start();
    let mut server = Wire::open(cluster.node(1));
    server.call(queue_declare("requests").with(|m| m.durable = true));
    let mut ask = |requester: &mut Wire| {
        requester.call(basic::Consume { queue: REPLIES.into(), no_ack: true, ..Default::default() });
        let properties = BasicProperties::default().with_reply_to(REPLIES.into());
        requester.publish_with(publish("", "requests"), properties, "?");
        let mut address = None;
        eventually("the request is there", || {
            let request = server.get("requests");
            address = request.and_then(|request| request.properties.reply_to().as_ref().map(ToString::to_string));
            address.is_some()
        });
        address.expect("just seen")
    };
    let (mut patient, mut hasty) = (Wire::open(cluster.node(0)), Wire::open(cluster.node(0)));
    let (of_patient, of_hasty) = (ask(&mut patient), ask(&mut hasty));
    let declared = server.call(queue_declare(&of_patient).with(|m| m.passive = true));
    assert_eq!((declared.queue.as_str(), declared.consumer_count), (of_patient.as_str(), 1));
    hasty.close_channel();
    server.send(queue_declare(&of_hasty).with(|m| m.passive = true));
    server.fails_with(404, &format!("NOT_FOUND - no queue '{of_hasty}' in vhost '/'"), (50, 10));
}

#[test]
fn a_direct_reply_address_exists_only_in_its_virtual_host() {
    const REPLIES: &str = "amq.rabbitmq.reply-to";
    let cluster = Cluster::start();
    cluster.node(0).ctl_ok(&["add_vhost", "other"]);
    cluster.node(0).ctl_ok(&["set_permissions", "-p", "other", "guest", ".*", ".*", ".*"]);
    let mut requester = Wire::open(cluster.node(0));
    requester.call(queue_declare("requests"));
    requester.call(basic::Consume { queue: REPLIES.into(), no_ack: true, ..Default::default() });
    requester.publish_with(publish("", "requests"), BasicProperties::default().with_reply_to(REPLIES.into()), "?");
    let address = requester.get("requests").expect("the request").properties.reply_to().clone().expect("an address");
    for node in [cluster.node(0), cluster.node(1)] {
        let options = warrenmq_tests::Options { vhost: "other", ..Default::default() };
        let mut stranger = Wire::open_with(node, &options);
        stranger.publish("", address.as_str(), "from another virtual host");
        stranger.send(queue_declare(address.as_str()).with(|m| m.passive = true));
        stranger.fails_with(404, &format!("NOT_FOUND - no queue '{address}' in vhost 'other'"), (50, 10));
        let mut responder = Wire::open(node);
        responder.publish("", address.as_str(), "!");
        assert_eq!(requester.delivery().text(), "!");
    }
}
