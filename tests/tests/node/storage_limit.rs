//! The storage limit of a virtual host.

use amq_protocol::protocol::{BasicProperties, connection};
use serde_json::json;
use stream_protocol::Code;
use stream_protocol::request::Call;
use warrenmq_tests::delayed::{HOUR, schedule};
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::{ack, publish, queue_bind, queue_declare, queue_delete, queue_purge, table, text};
use warrenmq_tests::mqtt::{self, Connect, Publish, kind};
use warrenmq_tests::stomp::{self, Stomp};
use warrenmq_tests::stream::{StreamClient, WITH_STREAMS};
use warrenmq_tests::{Http, Node, Wire, With, eventually, wire10};

const PUBLISH: &str = r#"{"routing_key": "q", "payload": "", "payload_encoding": "string", "properties": {}}"#;

fn usage(node: &Node) -> u64 {
    let mut bytes = None;
    eventually("the usage is known", || {
        bytes = Http::of(node).get("/api/vhosts/%2F")["storage_bytes"].as_u64();
        bytes.is_some()
    });
    bytes.expect("the condition was met")
}

fn is_reached(node: &Node) -> bool {
    Http::of(node).get("/api/vhosts/%2F")["storage_limit_reached"] == true
}

/// Sets a limit of 0, which is always reached, or removes the limit.
fn set_blocked(node: &Node, is_blocked: bool) {
    node.ctl_ok(&["set_vhost_limits", &json!({"max-storage-bytes": if is_blocked { 0 } else { -1 }}).to_string()]);
    eventually("the limit takes effect", || is_reached(node) == is_blocked);
}

fn await_blocked_connection(node: &Node) {
    eventually("the publisher is blocked", || node.ctl_ok(&["list_connections", "state"]).contains("blocked"));
}

#[test]
fn publishers_are_blocked_from_the_limit_until_usage_is_below_95_percent() {
    let metrics = "prometheus.tcp.ip = 127.0.0.1\nprometheus.tcp.port = 0\n";
    let mut node =
        Node::start_with(&format!("{WITH_API}{metrics}default_limits.vhosts.1.max_storage_bytes = 100000\n"));
    let mut client = Wire::open(&node);
    client.call(queue_declare("q").with(|m| m.durable = true));
    // The envelope and the property flags add 5 bytes.
    (0..100).for_each(|_| _ = client.publish("", "q", [0; 995]));
    eventually("the limit is reached", || is_reached(&node));
    node.kill();
    node.restart();
    eventually("the limit is reached after the restart", || is_reached(&node));

    let (http, mut publisher, mut consumer) = (Http::of(&node), Wire::open(&node), Wire::open(&node));
    publisher.publish("", "q", "held");
    assert_eq!(publisher.expect_on::<connection::Blocked>(0).reason.as_str(), "vhost storage limit");
    assert_eq!(http.ask("POST", "/api/exchanges/%2F/amq.default/publish", PUBLISH).status, 503);
    http.done("PUT", "/api/vhosts/other", "");
    assert_eq!(http.ask("POST", "/api/exchanges/other/amq.default/publish", PUBLISH).status, 200);
    assert!(http.get("/api/problems").to_string().contains("vhost_storage_limit"));
    let metrics = Http::told(&node, "metrics for Prometheus").ask("GET", "/metrics", "").body;
    assert!(metrics.contains("warrenmq_vhost_storage_bytes{vhost=\"/\"} 100000\n"));
    node.ctl_ok(&["check_alarms"]);

    (0..6).for_each(|_| assert!(consumer.get("q").is_some()));
    consumer.send(ack(5).with(|m| m.multiple = true));
    eventually("the usage is 95%", || usage(&node) == 95_000);
    assert!(is_reached(&node));
    consumer.send(ack(6));
    publisher.expect_on::<connection::Unblocked>(0);
    consumer.has_ready("q", 95);
}

#[test]
fn usage_counts_properties_and_unacknowledged_messages_once_per_queue() {
    for budget in ["0", "64MB"] {
        let node = Node::start_with(&format!("{WITH_API}body_budget.absolute = {budget}\n"));
        let mut client = Wire::open(&node);
        let has_copies = |count: u64| eventually("the usage matches", || usage(&node) / 10_000 == count);
        for (queue, durable) in [("durable", true), ("transient", false)] {
            client.call(queue_declare(queue).with(|m| m.durable = durable));
            client.call(queue_bind(queue, "amq.fanout", ""));
        }
        let properties = BasicProperties::default().with_headers(table([("large", text(&"h".repeat(10_000)))]));
        (0..3).for_each(|_| _ = client.publish_with(publish("amq.fanout", ""), properties.clone(), ""));
        has_copies(6);
        for queue in ["durable", "transient"] {
            assert!(client.get(queue).is_some());
            client.call(queue_purge(queue));
        }
        has_copies(2);
        client.send(ack(2)).call(queue_delete("durable"));
        eventually("nothing is left", || usage(&node) == 0);
        schedule(&node, [("m".repeat(200), HOUR)]);
        assert!(usage(&node) > 400);
    }
}

#[test]
fn mqtt_publishers_are_blocked() {
    let node = mqtt::start(WITH_API);
    let mut publisher = Connect::clean("p").to(&node);
    set_blocked(&node, true);
    publisher.send_message(&Publish::new("t", "held", 1));
    await_blocked_connection(&node);
    set_blocked(&node, false);
    publisher.expect(kind::PUBACK);
}

#[test]
fn stomp_publishers_are_blocked() {
    let node = stomp::start(WITH_API);
    let mut publisher = Stomp::open(&node);
    set_blocked(&node, true);
    publisher.send("SEND", "destination:/queue/q\nreceipt:r", "held");
    await_blocked_connection(&node);
    set_blocked(&node, false);
    publisher.receipt("r");
}

#[test]
fn amqp10_session_windows_are_closed() {
    // A flow frame starts with a descriptor, a list header and a `next-incoming-id` of 0. The incoming window follows.
    let is_closed = |client: &mut wire10::Client| client.next(0x13)[7..].starts_with(wire10::ZERO);
    let node = Node::start_with(WITH_API);
    let mut earlier = wire10::Client::begin(&node);
    set_blocked(&node, true);
    assert!(is_closed(&mut earlier));
    let mut later = wire10::Client::begin(&node);
    set_blocked(&node, false);
    assert!(!is_closed(&mut earlier) && !is_closed(&mut later));
}

#[test]
fn streams_count_and_their_publishers_are_blocked() {
    let node =
        Node::start_with(&format!("{WITH_API}{WITH_STREAMS}default_limits.vhosts.1.max_storage_bytes = 10KiB\n"));
    let mut client = StreamClient::open(&node);
    client.create("s");
    client.publisher(1, "", "s");
    client.publish(1, &[(0, &"m".repeat(20_000))]);
    eventually("the limit is reached", || is_reached(&node));
    assert_eq!(
        client.code(&Call::DeclarePublisher { publisher: 2, reference: "", stream: "s" }),
        Code::PreconditionFailed
    );
    client.publish(1, &[(1, "the last one")]);
    eventually("the publisher is blocked", || node.log().contains("stream publisher blocked"));
    set_blocked(&node, false);
    client.publish(1, &[(2, "released")]);
}

/// A waiting copy would count towards the node's limit of running actions, which all virtual hosts share.
#[test]
fn a_copy_stops_at_the_limit_and_a_move_continues() {
    let node = Node::start_with(WITH_API);
    let (http, mut client) = (Http::of(&node), Wire::open(&node));
    for queue in ["q", "target"] {
        client.call(queue_declare(queue).with(|m| m.durable = true));
    }
    client.publish("", "q", "m");
    client.has_ready("q", 1);
    set_blocked(&node, true);
    for (position, (action, state)) in [("copy", "stopped"), ("move", "done")].into_iter().enumerate() {
        let request = json!({"action": action, "filter": {}, "to": {"exchange": "", "routing_key": "target"}});
        assert_eq!(http.ask("POST", "/api/queues/%2F/q/messages/actions", &request.to_string()).status, 200);
        eventually("the action ends", || http.get("/api/message-actions")[position]["state"] == state);
    }
    assert_eq!(http.get("/api/message-actions")[0]["reason"], "vhost '/' has reached its storage limit");
    client.has_ready("target", 1);
}

#[test]
fn only_an_administrator_can_lift_the_limit() {
    const LIMITS: &str = "/api/parameters/vhost-limits/%2F/limits";
    let (node, body) = (Node::start_with(WITH_API), r#"{"value": {"max-queues": 5}}"#);
    node.ctl_ok(&["add_user", "tenant", "p"]);
    node.ctl_ok(&["set_user_tags", "tenant", "policymaker"]);
    node.ctl_ok(&["set_permissions", "tenant", ".*", ".*", ".*"]);
    let tenant = Http::of(&node).by("tenant:p");
    set_blocked(&node, true);
    for (method, path) in [("PUT", LIMITS), ("PUT", "/api/parameters/vhost-limits/%2F/other"), ("DELETE", LIMITS)] {
        assert_eq!(tenant.ask(method, path, body).status, 401, "{method} {path}");
    }
    Http::of(&node).done("DELETE", LIMITS, "");
    assert_eq!(tenant.ask("PUT", LIMITS, body).status, 201);
}

/// A snapshot also applies the parameter `other` after `limits`.
#[test]
fn a_parameter_with_another_name_does_not_lift_the_limit() {
    let node = Node::start_with(WITH_API);
    let is_limited = || {
        let problems = Http::of(&node).get("/api/problems");
        problems.to_string().contains("vhost_storage_limit")
    };
    set_blocked(&node, true);
    for value in [r#"{"max-queues": 5}"#, r#"{"max-storage-bytes": -1}"#] {
        node.ctl_ok(&["set_parameter", "vhost-limits", "other", value]);
        assert!(is_limited(), "{value}");
    }
    node.ctl_ok(&["clear_parameter", "vhost-limits", "other"]);
    assert!(is_limited());
}
