//! A restore while stream protocol and MQTT clients are connected.

use std::path::PathBuf;

use amq_protocol::protocol::BasicProperties;
use amq_protocol::types::{AMQPValue, FieldTable};
use stream_protocol::request::{Call, OffsetSpec};
use warrenmq_tests::methods::{publish, queue_bind, table, text};
use warrenmq_tests::mqtt::{self, Connect, Publish};
use warrenmq_tests::stream::{StreamClient, WITH_STREAMS};
use warrenmq_tests::{Node, Wire, eventually};

use crate::failures::{interrupt_after_definitions, interrupt_restore};
use crate::replacement::begin_replacement_after;
use crate::safeguards::back_up;
use crate::{assert_holds, declare, fails, fill, restore, succeeds};

fn writer(node: &Node, reference: &str) -> StreamClient {
    let mut client = StreamClient::open(node);
    client.publisher(1, reference, "s");
    client
}

fn stream_length(node: &Node) -> usize {
    node.ctl_ok(&["export_stream", "s"]).lines().count()
}

/// A node with the empty stream `s`, and a backup in which the publishers `early` and `absent` have each sent the ID 50.
fn recreated_stream() -> (Node, PathBuf) {
    let node = Node::start_with(WITH_STREAMS);
    StreamClient::open(&node).create("s");
    for reference in ["early", "absent"] {
        writer(&node, reference).publish(1, &[(50, "old")]);
    }
    let path = back_up(&node);
    node.ctl_ok(&["delete_queue", "s"]);
    eventually("the publishers are gone", || node.ctl_ok(&["list_stream_publishers", "-s"]).trim().is_empty());
    StreamClient::open(&node).create("s");
    (node, path)
}

#[test]
fn a_connected_publisher_keeps_its_publishing_id() {
    let (node, path) = recreated_stream();
    let mut early = writer(&node, "early");
    let notes = succeeds(restore(&node, &path, &["--if-exists", "append"]));
    early.publish(1, &[(1, "new")]);
    assert_eq!(stream_length(&node), 3);
    assert_eq!(early.number(&Call::QueryPublisherSequence { reference: "absent", stream: "s" }), 50);
    assert!(notes.contains("1 publishing IDs"), "{notes}");
}

#[test]
fn replace_lowers_publishing_ids_but_raises_none() {
    let (node, path) = recreated_stream();
    writer(&node, "early").publish(1, &[(1, "replaced")]);
    writer(&node, "absent").publish(1, &[(60, "replaced")]);
    succeeds(restore(&node, &path, &["--if-exists", "replace"]));
    let mut early = writer(&node, "early");
    early.publish(1, &[(2, "new")]);
    assert_eq!(stream_length(&node), 3);
    assert_eq!(early.number(&Call::QueryPublisherSequence { reference: "absent", stream: "s" }), 50);
}

#[test]
fn a_repeated_replace_raises_no_publishing_id() {
    let node = Node::start_with(WITH_STREAMS);
    StreamClient::open(&node).create("s");
    writer(&node, "early").publish(1, &[(50, "old")]);
    fill(&node, "s", 0..300, 20_000);
    let path = back_up(&node);
    node.ctl_ok(&["delete_queue", "s"]);
    eventually("the publisher is gone", || node.ctl_ok(&["list_stream_publishers", "-s"]).trim().is_empty());
    StreamClient::open(&node).create("s");
    writer(&node, "early").publish(1, &[(1, "replaced")]);
    interrupt_restore(&node, &path, &["--if-exists", "replace"]);
    let notes = succeeds(restore(&node, &path, &["--if-exists", "replace"]));
    writer(&node, "early").publish(1, &[(2, "new")]);
    assert_eq!(stream_length(&node), 302);
    assert!(notes.contains("1 publishing IDs"), "{notes}");
}

#[test]
fn skip_leaves_an_empty_stream_with_a_stream_protocol_consumer_alone() {
    let (node, path) = recreated_stream();
    let mut reader = StreamClient::open(&node);
    reader.subscribe(1, "s", OffsetSpec::Next, 10, &[]);
    succeeds(restore(&node, &path, &["--if-exists", "skip"]));
    assert_eq!(stream_length(&node), 0);
}

#[test]
fn a_publish_to_a_stream_does_not_stop_the_restore_of_queues() {
    let (source, target) = (Node::start_with(WITH_STREAMS), Node::start());
    StreamClient::open(&source).create("s");
    declare(&source, "q", FieldTable::default());
    for number in 0..10 {
        fill(&source, "s", number..number + 1, 400_000);
    }
    fill(&source, "q", 0..3, 0);
    let path = back_up(&source);
    interrupt_restore(&target, &path, &[]);
    fill(&target, "s", 0..1, 0);
    assert!(fails(restore(&target, &path, &[])).contains("rejected messages"));
    assert_eq!(target.ctl_ok(&["list_queues", "-s", "name", "messages"]).matches("q\t3\n").count(), 1);
    succeeds(restore(&target, &path, &["--queue", "s", "--if-exists", "replace"]));
    assert_eq!(stream_length(&target), 10);
    assert_holds(&target, "q", 0..3, 0);
}

#[test]
fn a_connected_mqtt_client_gets_no_other_subscriptions_and_none_of_their_messages() {
    let (source, target) = (mqtt::start(""), mqtt::start(""));
    let publish = |node, topic, text| Connect::clean("writer").to(node).publish(&Publish::new(topic, text, 1));
    for client_id in ["same", "changed", "idle"] {
        Connect::persistent(client_id).to(&source).subscribed("secret", 1).disconnect();
    }
    publish(&source, "secret", "old");
    let mut same = Connect::persistent("same").to(&target).subscribed("secret", 1);
    let mut changed = Connect::persistent("changed").to(&target).subscribed("public", 1);
    let idle = Connect::clean("idle").to(&target);
    let output = restore(&target, &back_up(&source), &["--if-exists", "append"]);
    let mut idle = idle.subscribed("public", 1);
    publish(&target, "secret", "new");
    publish(&target, "public", "permitted");
    assert_eq!([changed.receive().payload, idle.receive().payload], [b"permitted"; 2]);
    assert_eq!([same.receive().payload, same.receive().payload], [b"old", b"new"]);
    assert_eq!(fails(output).matches("MQTT client is connected").count(), 2);
}

#[test]
fn messages_of_an_ended_mqtt_subscription_do_not_bypass_topic_permissions() {
    let (source, target) = (mqtt::start(""), mqtt::start(""));
    let publish = |node, topic, text| Connect::clean("writer").to(node).publish(&Publish::new(topic, text, 1));
    let mut former = Connect::persistent("device").to(&source).subscribed("public", 1).subscribed("secret", 1);
    publish(&source, "secret", "forbidden");
    publish(&source, "public", "old");
    former.unsubscribe("secret");
    let path = back_up(&source);
    target.ctl_ok(&["set_topic_permissions", "guest", "amq.topic", ".*", "^public"]);
    let device = Connect::persistent("device").to(&target).subscribed("public", 1);
    assert!(fails(restore(&target, &path, &[])).contains("MQTT client is connected"));
    device.disconnect();
    let mut device = Connect::persistent("device").to(&target);
    succeeds(restore(&target, &path, &["--queue", "mqtt-subscription-deviceqos1"]));
    assert_eq!(device.receive().payload, b"old");
}

#[test]
fn an_mqtt_client_that_connects_during_a_restore_is_authorized_again() {
    let node = mqtt::start("");
    Connect::persistent("device").to(&node).subscribed("secret", 1).disconnect();
    let (_, _worker, child) = begin_replacement_after(&node, false, || {
        Connect::clean("device").to(&node).disconnect();
        node.ctl_ok(&["set_topic_permissions", "guest", "amq.topic", ".*", "^public"]);
    });
    let (mut device, code) = Connect::persistent("device").attempt(mqtt::address(&node));
    let notes = succeeds(child.wait_with_output().expect("it exits"));
    // On a busy machine, the client can connect after the import. It is then refused.
    if code == 0 {
        assert!(notes.contains("disconnected MQTT client 'device'"), "{notes}");
        device.closed();
    }
}

#[test]
fn an_offline_mqtt_session_gets_no_forbidden_subscription_and_leaves_no_shared_queue() {
    let (source, target) = (mqtt::start(""), mqtt::start(""));
    Connect::persistent("device").to(&source).subscribed("secret", 1).subscribed("$share/g/t", 1).disconnect();
    target.ctl_ok(&["set_topic_permissions", "guest", "amq.topic", ".*", "^public"]);
    Connect::persistent("device").to(&target).subscribed("public", 1).disconnect();
    Connect::clean("writer").to(&target).publish(&Publish::new("public", "live", 1));
    succeeds(restore(&target, &back_up(&source), &["--if-exists", "skip"]));
    assert_eq!(Connect::persistent("device").to(&target).receive().payload, b"live");
    assert_eq!(target.ctl_ok(&["list_queues", "-s", "name"]), "mqtt-subscription-deviceqos1\n");
}

#[test]
fn replace_keeps_an_mqtt_session_with_an_unacknowledged_message() {
    let node = mqtt::start("");
    let mut device = Connect::persistent("device").to(&node).subscribed("t", 1);
    let (path, mut writer) = (back_up(&node), Connect::clean("writer").to(&node));
    writer.publish(&Publish::new("t", "before", 1));
    device.peek();
    succeeds(restore(&node, &path, &["--if-exists", "replace"]));
    writer.publish(&Publish::new("t", "after", 1));
    assert_eq!(device.receive().payload, b"after");
}

#[test]
fn a_subscription_that_appears_during_a_restore_delivers_no_forbidden_topic() {
    let node = mqtt::start("");
    let path = back_up(&node);
    node.ctl_ok(&["add_user", "device", "password"]);
    node.ctl_ok(&["set_permissions", "device", ".*", ".*", ".*"]);
    node.ctl_ok(&["set_topic_permissions", "device", "amq.topic", ".*", "^public"]);
    let mut device = Connect::persistent("device").login("device", "password").to(&node).subscribed("public", 1);
    interrupt_after_definitions(&node, &path, || {
        Wire::open(&node).call(queue_bind("mqtt-subscription-deviceqos1", "amq.topic", "secret"));
        for topic in ["secret", "public"] {
            Connect::clean("writer").to(&node).publish(&Publish::new(topic, topic, 1));
        }
        assert_eq!(device.receive().payload, b"public");
    });
}

#[test]
fn a_client_that_connected_during_a_restore_receives_no_forbidden_topic_after_it() {
    let node = mqtt::start("");
    let path = back_up(&node);
    node.ctl_ok(&["add_user", "device", "password"]);
    node.ctl_ok(&["set_permissions", "device", ".*", ".*", ".*"]);
    node.ctl_ok(&["set_topic_permissions", "device", "amq.topic", ".*", "^public"]);
    let mut device = None;
    interrupt_after_definitions(&node, &path, || {
        device = Some(Connect::persistent("device").login("device", "password").to(&node).subscribed("public", 1));
    });
    // A restore leaves this binding if a failure prevents it from closing the connection.
    let mut client = Wire::open(&node);
    client.call(queue_bind("mqtt-subscription-deviceqos1", "amq.topic", "secret"));
    eventually("the restore has ended", || node.ctl_ok(&["problems"]).contains("restore was interrupted"));
    succeeds(restore(&node, &path, &["--if-exists", "skip"]));
    let copy =
        BasicProperties::default().with_headers(table([("CC", AMQPValue::FieldArray(vec![text("secret")].into()))]));
    client.publish_with(publish("amq.topic", "other"), copy, "copy");
    for topic in ["secret", "public"] {
        client.publish("amq.topic", topic, topic);
    }
    assert_eq!(device.expect("it has connected").receive().payload, b"public");
}
