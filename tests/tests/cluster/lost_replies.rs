//! A request whose reply is lost between two nodes keeps its first result, and so does its retry.

use amq_protocol::protocol::{BasicProperties, basic, confirm, queue, tx};
use amq_protocol::types::AMQPValue;
use warrenmq_tests::cluster::{Cluster, NAMES};
use warrenmq_tests::methods::{
    self, exchange_declare, qos, queue_bind, queue_declare, queue_delete, queue_purge, table, text,
};
use warrenmq_tests::network::Network;
use warrenmq_tests::{Node, Wire, With, eventually};

use crate::placement::pin_leader;
use crate::stale_decisions::Roles;

fn declare(node: &Node, queue: &str) {
    Wire::open(node).call(queue_declare(queue).with(|m| m.durable = true));
}

fn publish(node: &Node, queue: &str) -> Wire {
    let mut c = Wire::open(node);
    c.call(confirm::Select::default());
    c.publish("", queue, "order");
    c.all_confirmed(1..=1);
    c
}

fn limit_to_one(node: &Node, pattern: &str) {
    node.ctl_ok(&["set_policy", "short", pattern, r#"{"max-length":1,"overflow":"reject-publish"}"#]);
}

#[test]
fn the_next_leader_repeats_a_nack_a_purge_ok_and_a_delete_ok() {
    let Some(network) = Network::new(3) else { return };
    let mut cluster = Cluster::start_in(&network);
    let Roles { owner, far, near } = Roles::of(&cluster);
    let queues = ["full", "purged", "deleted"];
    queues.into_iter().for_each(|queue| declare(cluster.node(owner), queue));
    limit_to_one(cluster.node(near), "^full$");
    let [mut publisher, mut purger, mut deleter] = queues.map(|queue| publish(cluster.node(far), queue));
    let held = publisher.get("full").expect("the queue has a message").method.delivery_tag;
    publisher.publish("", "full", "order").all_confirmed(2..=2);

    // The requests still reach the leader. The acknowledgement shows that the publish before it has arrived.
    network.cut(owner, far);
    publisher.publish("", "full", "rejected").send(methods::ack(held));
    purger.send(queue_purge("purged"));
    deleter.send(queue_delete("deleted"));
    eventually("the leader has served the requests", || {
        let listed = cluster.node(near).ctl_ok(&["list_queues", "-s", "name", "messages"]);
        listed.contains("full\t1") && listed.contains("purged\t0") && !listed.contains("deleted")
    });
    network.isolate(far);
    cluster.node(near).ctl_ok(&["clear_policy", "short"]);
    declare(cluster.node(near), "deleted");
    for queue in queues {
        publish(cluster.node(near), queue);
    }
    cluster.kill(owner);
    network.heal();

    assert_eq!(purger.expect::<queue::PurgeOk>().message_count, 1);
    assert_eq!(deleter.expect::<queue::DeleteOk>().message_count, 1);
    assert_eq!(publisher.expect::<basic::Nack>().delivery_tag, 3);
    assert_eq!(queues.map(|queue| publisher.ready(queue)), [2, 1, 1]);
}

#[test]
fn the_next_leader_confirms_what_a_queue_that_rejects_publishes_has_accepted() {
    for overflow in ["reject-publish", "reject-publish-dlx"] {
        let Some(network) = Network::new(3) else { return };
        let mut cluster = Cluster::start_in(&network);
        let Roles { owner, far, near } = Roles::of(&cluster);
        let arguments = table([("x-max-length", AMQPValue::LongInt(2)), ("x-overflow", text(overflow))]);
        Wire::open(cluster.node(owner))
            .call(queue_declare("orders").with(|m| (m.durable, m.arguments) = (true, arguments)));
        let mut publisher = publish(cluster.node(far), "orders");

        // The publish still reaches the leader, but its confirm is lost.
        network.cut(owner, far);
        publisher.publish("", "orders", "accepted");
        Wire::open(cluster.node(near)).has_ready("orders", 2);
        cluster.kill(owner);
        network.heal();

        publisher.all_confirmed(2..=2);
        assert_eq!(publisher.ready("orders"), 2);
    }
}

#[test]
fn an_auto_ack_delivery_arrives_after_its_leader_has_transferred_the_queue() {
    // The long election timeout keeps the delayed inter-node connection open.
    let (cluster, links) = Cluster::start_with_proxies("cluster.election_timeout = 10000\n", |_| {});
    cluster.is_whole();
    let Roles { owner, far, near } = Roles::of(&cluster);
    declare(cluster.node(owner), "orders");
    let transfer = |to: usize| {
        let command = ["transfer_leadership", "orders", NAMES[to]];
        eventually("the queue has its leader", || cluster.node(far).ctl(&command).status.success());
    };
    let [mut consumer, mut observer] = [(); 2].map(|()| Wire::open(cluster.node(near)));
    consumer.call(methods::consume("orders", "tag").with(|m| m.no_ack = true));
    // When the delivery arrives, the consumer's node forwards to another leader, or is the leader.
    for (late, leaders) in [("forwarder", &[far][..]), ("leader", &[far, near])] {
        transfer(owner);
        let mut publisher = Wire::open(cluster.node(owner));
        publisher.call(confirm::Select::default());
        publisher.publish("", "orders", "first").all_confirmed(1..=1);
        while consumer.delivery().text() != "first" {}
        links.block(&[(owner, near)]);
        publisher.publish("", "orders", late).all_confirmed(2..=2);
        // The removal of the delivered message is committed with the next message.
        publisher.publish("", "orders", "order").all_confirmed(3..=3);
        leaders.iter().for_each(|leader| transfer(*leader));
        observer.ready("orders");
        links.unblock(&[(owner, near)]);
        let delivery = std::iter::repeat_with(|| consumer.delivery()).find(|it| it.text() == late);
        assert!(delivery.is_some_and(|it| it.method.redelivered));
    }
}

#[test]
fn a_failed_deletion_of_a_non_durable_queue_spares_a_newer_queue() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    let Roles { owner, far, near } = Roles::of(&cluster);
    Wire::open(cluster.node(owner)).call(queue_declare("orders"));
    let mut deleter = publish(cluster.node(near), "orders");

    network.cut(owner, near);
    deleter.send(queue_delete("orders"));
    eventually("the owner has deleted the queue", || {
        !cluster.node(far).ctl_ok(&["list_queues", "name"]).contains("orders")
    });
    declare(cluster.node(far), "orders");
    let mut c = publish(cluster.node(far), "orders");
    deleter.expect::<queue::DeleteOk>();
    assert_eq!(c.ready("orders"), 1);
}

/// Runs `publish_first` with two clients whose node cannot reach the leader of the queue `orders`, which is bound to a deduplicating
/// exchange. The queue gets a limit before the partition ends, and rejects their messages. Also returns the clients' node.
fn reject_after_partition<T>(
    network: &Network,
    cluster: &Cluster,
    publish_first: impl FnOnce([Wire; 2]) -> T,
) -> (T, usize) {
    let Roles { owner, far, near } = Roles::of(cluster);
    declare(cluster.node(owner), "orders");
    pin_leader(cluster, "orders", owner);
    let mut clients = [(); 2].map(|()| publish(cluster.node(near), "orders"));
    let arguments = table([("x-cache-size", AMQPValue::LongInt(9))]);
    clients[0].call(exchange_declare("once", "x-message-deduplication").with(|m| m.arguments = arguments));
    clients[0].call(queue_bind("orders", "once", ""));

    network.cut(near, owner);
    let result = publish_first(clients);
    // The queue's leadership could otherwise move to a node that the messages reach.
    network.cut(near, far);
    limit_to_one(cluster.node(far), "^orders$");
    network.heal();
    (result, near)
}

fn publish_with_key(c: &mut Wire) {
    c.publish_with(methods::publish("once", ""), keyed(), "order");
}

fn keyed() -> BasicProperties {
    BasicProperties::default().with_headers(table([("x-deduplication-header", text("key"))]))
}

#[test]
fn a_dropped_duplicate_is_nacked_with_its_original() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    let (clients, _) = reject_after_partition(&network, &cluster, |mut clients| {
        for c in &mut clients {
            publish_with_key(c);
            c.call(qos(0));
        }
        clients
    });
    for mut c in clients {
        c.expect::<basic::Nack>();
    }
}

#[test]
fn a_dropped_duplicate_is_nacked_with_an_original_whose_publisher_has_gone() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    let (mut duplicate, _) = reject_after_partition(&network, &cluster, |mut clients| {
        for c in &mut clients {
            publish_with_key(c);
            c.call(qos(0));
        }
        let [_original, duplicate] = clients;
        duplicate
    });
    duplicate.expect::<basic::Nack>();
}

#[test]
fn the_key_of_a_message_that_is_rejected_after_its_publisher_has_gone_is_forgotten() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    let (mut other, near) = reject_after_partition(&network, &cluster, |[mut first, other]| {
        publish_with_key(&mut first);
        first.call(qos(0));
        other
    });
    other.publish("", "orders", "follows the first message");
    other.expect::<basic::Nack>();
    cluster.node(near).ctl_ok(&["clear_policy", "short"]);
    publish_with_key(&mut other);
    other.expect::<basic::Ack>();
    assert_eq!(other.ready("orders"), 3);
}

#[test]
fn a_duplicate_is_not_committed_if_a_non_durable_queue_rejects_its_original() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    let Roles { owner: home, near, .. } = Roles::of(&cluster);
    let [mut owner, mut first, mut duplicate] = [home, near, near].map(|number| Wire::open(cluster.node(number)));
    let arguments = table([("x-cache-size", AMQPValue::LongInt(9))]);
    owner.call(exchange_declare("once", "x-message-deduplication").with(|m| m.arguments = arguments));
    let full = table([("x-max-length", AMQPValue::LongInt(1)), ("x-overflow", text("reject-publish"))]);
    owner.call(queue_declare("orders").with(|m| (m.exclusive, m.arguments) = (true, full)));
    owner.publish("", "orders", "occupant").has_ready("orders", 1);
    owner.call(queue_bind("orders", "once", ""));
    duplicate.call(tx::Select::default());

    network.cut(near, home);
    for c in [&mut first, &mut duplicate] {
        publish_with_key(c);
        c.call(qos(0));
    }
    duplicate.send(tx::Commit {});
    network.heal();
    duplicate.fails_with(406, "PRECONDITION_FAILED - partial tx completion", (90, 20));
}

#[test]
fn a_dead_lettered_duplicate_outlives_its_rejected_original() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    let Roles { owner, far, near } = Roles::of(&cluster);
    declare(cluster.node(owner), "orders");
    pin_leader(&cluster, "orders", owner);
    let [mut first, mut other] = [(); 2].map(|()| publish(cluster.node(near), "orders"));
    let arguments = table([("x-cache-size", AMQPValue::LongInt(9))]);
    other.call(exchange_declare("once", "x-message-deduplication").with(|m| m.arguments = arguments));
    other.call(queue_bind("orders", "once", ""));
    let arguments = table([
        ("x-queue-type", text("quorum")),
        ("x-dead-letter-exchange", text("once")),
        ("x-dead-letter-strategy", text("at-least-once")),
        ("x-overflow", text("reject-publish")),
        ("x-message-ttl", AMQPValue::LongInt(0)),
    ]);
    other.call(queue_declare("source").with(|m| (m.durable, m.arguments) = (true, arguments)));
    pin_leader(&cluster, "source", near);

    network.cut(near, owner);
    publish_with_key(&mut first);
    first.call(qos(0));
    other.publish_with(methods::publish("", "source"), keyed(), "dead letter").all_confirmed(2..=2);
    other.publish("", "source", "routed after the first letter").all_confirmed(3..=3);
    network.cut(near, far);
    limit_to_one(cluster.node(far), "^orders$");
    network.heal();
    first.expect::<basic::Nack>();
    cluster.node(far).ctl_ok(&["clear_policy", "short"]);
    other.has_ready("orders", 4);
}
