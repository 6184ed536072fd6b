//! QoS 2 messages of shared subscriptions, and QoS 2 across a crash.

use std::collections::BTreeSet;

use warrenmq_tests::methods::{queue_bind, queue_declare};
use warrenmq_tests::mqtt::{Client, Connect, Publish, address, kind, number_property, packet, start, string};
use warrenmq_tests::{Node, Wire, With, eventually};

const SHARED: &str = "$share/tills/payments";

fn pay(node: &Node, payload: impl AsRef<[u8]>, qos: u8) {
    assert_eq!(Connect::clean("publisher").to(node).publish(&Publish::new("payments", payload, qos)), 0);
}

/// Checks that the only connected member has no message before a new one.
#[track_caller]
fn assert_no_backlog(node: &Node, mut member: Client) {
    pay(node, "next", 2);
    assert_eq!(member.receive().text(), "payments next");
    member.disconnect();
}

#[test]
fn a_shared_message_stays_with_its_member_across_a_lost_connection_and_a_crash() {
    let mut node = start("mqtt.durable_queue_type = quorum\n");
    for crashes in [false, true] {
        let mut first = Connect::persistent("first").to(&node).subscribed(SHARED, 2);
        let sent = ["1", "2", "3"].map(|payload| {
            pay(&node, payload, 2);
            first.peek()
        });
        if crashes {
            node.restart()
        } else {
            first.hang_up()
        }
        assert_no_backlog(&node, Connect::persistent("second").to(&node).subscribed(SHARED, 2));

        let receive_maximum = [33, 0, 1];
        let mut first = Connect::persistent("first").with(|it| it.properties.extend(receive_maximum)).to(&node);
        for message in sent {
            assert_eq!(first.receive(), Publish { dup: true, ..message });
            assert_eq!(first.arrived(), 0, "the window has one place");
        }
        first.disconnect();
        assert_no_backlog(&node, Connect::persistent("first").to(&node));
    }
}

#[test]
fn a_disconnect_directly_after_the_pubrec_does_not_requeue_a_shared_message() {
    let node = start("");
    Connect::persistent("second").to(&node).subscribed(SHARED, 2).disconnect();
    let mut first = Connect::persistent("first").to(&node).subscribed(SHARED, 2);
    pay(&node, "charge", 2);
    let sent = first.peek();
    first.send(&[packet(kind::PUBREC, &sent.id.to_be_bytes()), vec![0xE0, 0]].concat());
    first.closed();
    // The clean start deletes the session's record of the message.
    Connect::clean("first").to(&node).disconnect();
    assert_no_backlog(&node, Connect::persistent("second").to(&node));
}

#[test]
fn a_member_with_a_full_window_drops_a_shared_message_that_another_has_received() {
    let node = start("");
    let mut first = Connect::persistent("first").to(&node).subscribed(SHARED, 2);
    pay(&node, "charge", 2);
    let sent = first.peek();
    let receive_maximum = [33, 0, 1];
    let second = Connect::persistent("second").with(|it| it.properties.extend(receive_maximum)).to(&node);
    let mut second = second.subscribed(SHARED, 2).subscribed("own", 1);
    assert_eq!(second.publish(&Publish::new("own", "unacknowledged", 1)), 0);
    let own = second.peek();

    // The connection ends before the PUBREC is saved, so the message is requeued.
    first.send(&[packet(kind::PUBREC, &sent.id.to_be_bytes()), packet(kind::DISCONNECT, &[])].concat());
    first.closed();
    eventually("the requeued message is dropped", || {
        node.ctl_ok(&["list_queues", "-s", "name", "messages"]).contains("-shared\t0\n")
    });
    Connect::clean("first").to(&node).disconnect();
    second.send_ack(kind::PUBACK, own.id);
    assert_no_backlog(&node, second);
}

#[test]
fn a_shared_message_of_a_session_that_ends_is_dead_lettered() {
    let node = start("");
    node.ctl_ok(&["set_policy", "keep", "shared$", r#"{"dead-letter-exchange": "amq.fanout"}"#]);
    let mut operator = Wire::open(&node);
    operator.call(queue_declare("unfinished").with(|m| m.durable = true));
    operator.call(queue_bind("unfinished", "amq.fanout", ""));
    let mut first = Connect::clean("first").to(&node).subscribed(SHARED, 2);
    pay(&node, "charge", 2);
    first.peek();
    let second = Connect::clean("second").to(&node).subscribed(SHARED, 2);
    first.hang_up();
    assert_no_backlog(&node, second);
    operator.has_ready("unfinished", 1);
}

#[test]
fn shared_messages_keep_their_order_and_those_that_are_not_stored_are_requeued() {
    let node = start("");
    Connect::persistent("first").to(&node).subscribed(SHARED, 2).disconnect();
    let messages = [(1, 2), (2, 1), (3, 2), (1_100_000, 2)];
    messages.iter().for_each(|&(bytes, qos)| pay(&node, vec![0; bytes], qos));
    let mut first = Connect::persistent("first").to(&node);
    assert_eq!(messages.map(|_| first.peek()).map(|it| (it.payload.len(), it.qos)), messages);
    first.hang_up();
    let mut second = Connect::persistent("second").to(&node).subscribed(SHARED, 2);
    assert_eq!([(); 2].map(|()| second.receive().payload.len()), [2, 1_100_000]);
}

#[test]
fn a_stored_shared_message_needs_its_topic_permission_after_the_subscription_has_ended() {
    let node = start("");
    node.ctl_ok(&["add_user", "stranger", "pw"]);
    node.ctl_ok(&["set_permissions", "stranger", ".*", ".*", ".*"]);
    node.ctl_ok(&["set_topic_permissions", "stranger", "amq.topic", "^own", "^own"]);
    let mut member = Connect::persistent("member").to(&node).subscribed(SHARED, 2);
    pay(&node, "charge", 2);
    member.peek();
    member.unsubscribe(SHARED);
    member.disconnect();
    assert_eq!(Connect::persistent("member").login("stranger", "pw").attempt(address(&node)).1, 0x87);
    assert_eq!(Connect::persistent("member").to(&node).receive().text(), "payments charge");
}

#[test]
fn equal_messages_with_the_same_packet_identifier_are_all_delivered_to_a_quorum_session_queue() {
    let mut node = start("mqtt.durable_queue_type = quorum\n");
    Connect::persistent("counter").to(&node).subscribed("pulses", 2).disconnect();
    assert_eq!(node.ctl_ok(&["list_queues", "-s", "type"]), "quorum\n");
    for _ in 0..2 {
        let mut meter = Connect::persistent("meter").to(&node);
        (0..2).for_each(|_| _ = meter.publish(&Publish { dup: true, ..Publish::new("pulses", "+1", 2) }));
        node.restart();
    }
    assert_eq!(Connect::persistent("counter").to(&node).texts(4), ["pulses +1"; 4]);
}

#[test]
fn a_rejected_message_is_accepted_when_it_is_sent_again() {
    let node = start("");
    node.ctl_ok(&["set_policy", "short", "qos1$", r#"{"max-length": 1, "overflow": "reject-publish"}"#]);
    Connect::persistent("counter").to(&node).subscribed("pulses", 2).disconnect();
    let mut meter = Connect::persistent("meter").to(&node);
    assert_eq!(["1", "2"].map(|payload| meter.publish(&Publish::new("pulses", payload, 2))), [0, 0x97]);
    node.ctl_ok(&["clear_policy", "short"]);
    let mut counter = Connect::persistent("counter").to(&node);
    assert_eq!(counter.receive().text(), "pulses 1");
    meter.send_message(&Publish::new("pulses", "2", 2));
    assert_eq!(meter.expect(kind::PUBREC), [0, 1]);
    assert_eq!(counter.receive().text(), "pulses 2");
}

/// Routes all payments to a queue that rejects them.
fn bind_full_queue(node: &Node) {
    node.ctl_ok(&["set_policy", "full", "^full$", r#"{"max-length": 1, "overflow": "reject-publish"}"#]);
    let mut operator = Wire::open(node);
    operator.call(queue_declare("full").with(|m| m.durable = true));
    operator.call(queue_bind("full", "amq.topic", "payments"));
    pay(node, "fill", 1);
}

#[test]
fn the_retransmission_of_a_rejected_message_is_not_acknowledged() {
    let node = start("");
    bind_full_queue(&node);
    for connect in [Connect::clean("clean"), Connect::persistent("persistent")] {
        let (mut client, message) = (connect.to(&node), Publish::new("payments", "charge", 2));
        client.send(&[message.bytes(5), Publish { dup: true, ..message }.bytes(5)].concat());
        assert_eq!(
            [client.expect(kind::PUBREC)[2..].first(), client.expect(kind::PUBREC)[2..].first()],
            [Some(&0x97); 2]
        );
    }
}

#[test]
fn a_full_queue_does_not_duplicate_a_message_for_another_subscriber() {
    let node = start("");
    bind_full_queue(&node);
    let mut subscriber = Connect::clean("subscriber").to(&node).subscribed("payments", 2);
    let (connect, message) =
        (Connect { version: 4, ..Connect::persistent("till") }, Publish::new("payments", "charge", 2));
    let mut till = connect.to(&node);
    till.send_message(&message);
    // Responses are ordered, so this one follows the rejection.
    till.publish(&Publish { id: 2, ..Publish::new("other", "", 1) });
    node.ctl_ok(&["clear_policy", "full"]);
    connect.to(&node).publish(&Publish { dup: true, ..message });
    assert_eq!(subscriber.receive().text(), "payments charge");
    assert_no_backlog(&node, subscriber);
    Wire::open(&node).has_ready("full", 3);
}

#[test]
fn the_exchange_of_a_message_that_has_left_its_queue_is_released() {
    const QUEUE: &str = "mqtt-subscription-tillqos1";
    let node = start("");
    let connect = Connect::persistent("till").with(|it| it.properties.extend([33, 0, 1]));
    let mut till = connect.to(&node).subscribed("payments", 2);
    pay(&node, "purged", 2);
    let purged = till.peek();
    till.hang_up();
    Wire::open(&node).has_ready(QUEUE, 1);
    node.ctl_ok(&["purge_queue", QUEUE]);
    connect.to(&node).disconnect();
    let mut till = connect.to(&node);
    pay(&node, "next", 2);
    assert_eq!(till.expect(kind::PUBREL), purged.id.to_be_bytes());
    till.ping();
    assert_eq!(till.arrived(), 0, "the window has one place");
    till.send_ack(kind::PUBCOMP, purged.id);
    assert_eq!(till.receive().text(), "payments next");
}

#[test]
fn a_repeated_message_keeps_its_qos_after_its_subscription_has_changed() {
    let mut node = start("");
    let changes = [(2, None), (2, Some(1)), (2, Some(0)), (1, Some(0))].map(|change| (change, false));
    for ((old_qos, new_qos), crashes) in changes.into_iter().chain([((2, None), true), ((2, Some(1)), true)]) {
        let mut till = Connect::persistent("till").to(&node).subscribed("payments", old_qos);
        pay(&node, "charge", 2);
        let sent = till.peek();
        match new_qos {
            Some(qos) => till.try_subscribe("payments", qos),
            None => till.unsubscribe("payments"),
        };
        if crashes {
            node.restart()
        } else {
            till.hang_up()
        }
        let mut till = Connect::persistent("till").to(&node);
        assert_eq!(till.receive(), Publish { dup: true, ..sent });
        till.disconnect();
    }
}

#[test]
fn pipelined_requests_record_the_exchanges_in_progress_once() {
    const REQUESTS: usize = 2000;
    let node = start("");
    let last_log_index = || -> u64 {
        let status = node.ctl_ok(&["metadata_store_status", "--formatter", "csv"]);
        let column = status.lines().last().and_then(|row| row.split(',').nth(3)).expect("a row");
        column.trim_matches('"').parse().expect("an index")
    };
    let mut publisher = Connect::clean("publisher").to(&node);
    let mut till = Connect::persistent("till").to(&node).subscribed("payments", 2);
    for _ in 0..4 {
        assert_eq!(publisher.publish(&Publish::new("payments", "charge", 2)), 0);
        till.peek();
        let before = last_log_index();
        till.send(&packet(0xA2, &[&[0, 1, 0][..], &string("refunds")].concat()).repeat(REQUESTS));
        for _ in 0..REQUESTS {
            till.expect(kind::UNSUBACK);
        }
        assert_eq!(last_log_index(), before + 1);
    }
}

#[test]
fn a_pubrec_that_precedes_the_repeated_publish_does_not_duplicate_the_message() {
    let mut node = start("");
    for crashes in [false, true] {
        let mut till = Connect::persistent("till").to(&node).subscribed("payments", 2);
        let mut unreleased = BTreeSet::from(["1", "2"].map(|payload| {
            pay(&node, payload, 2);
            till.peek().id
        }));
        if crashes {
            node.restart()
        } else {
            till.hang_up()
        }
        // The window delays the second PUBLISH.
        let mut till = Connect::persistent("till").with(|it| it.properties.extend([33, 0, 1])).to(&node);
        till.send_ack(kind::PUBREC, *unreleased.last().expect("two identifiers"));
        pay(&node, "next", 2);
        let mut delivered = Vec::new();
        while delivered.is_empty() || !unreleased.is_empty() {
            till.serve_exactly_once(&mut unreleased, |message| delivered.push(message.text()));
        }
        assert_eq!(delivered, ["payments next"]);
        till.disconnect();
    }
}

#[test]
fn a_pubrec_that_arrives_while_its_repeated_publish_is_stored_gets_no_early_pubrel() {
    let node = start("message_log.sync_delay = 100\n");
    let mut till = Connect::persistent("till").to(&node).subscribed("payments", 2);
    pay(&node, "1", 1);
    // A message with a TTL is not stored while it follows an unacknowledged one.
    let expiring = Publish { properties: number_property(2, 3600), ..Publish::new("payments", "2", 2) };
    Connect::clean("publisher").to(&node).publish(&expiring);
    let [_, id] = [(); 2].map(|()| till.peek().id);
    till.hang_up();
    let mut till = Connect::persistent("till").with(|it| it.properties.extend([33, 0, 1])).to(&node);
    till.receive();
    till.ping();
    till.send_ack(kind::PUBREC, id);
    let mut unreleased = BTreeSet::from([id]);
    while !unreleased.is_empty() {
        till.serve_exactly_once(&mut unreleased, |message| panic!("{message:?} is a duplicate"));
    }
    pay(&node, "next", 1);
    assert_eq!(till.receive().text(), "payments next");
}

/// A restored session can have an exchange that its client has completed.
#[test]
fn a_new_message_with_the_identifier_of_an_inherited_exchange_is_published() {
    let node = start("");
    let mut subscriber = Connect::clean("subscriber").to(&node).subscribed("payments", 2);
    let mut till = Connect::persistent("till").to(&node);
    till.send_message(&Publish::new("payments", "first", 2));
    till.expect(kind::PUBREC);
    till.disconnect();
    Connect::persistent("till").to(&node).publish(&Publish::new("payments", "second", 2));
    assert_eq!(subscriber.texts(2), ["payments first", "payments second"]);
}
