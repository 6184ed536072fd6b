//! The limits on names and field tables are the same through every entry point. A node that panics fails a test when it is dropped.

use amq_protocol::types::AMQPValue;
use serde_json::{Value, json};
use stream_protocol::Code;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::{queue_declare, table};
use warrenmq_tests::stream::{StreamClient, WITH_STREAMS};
use warrenmq_tests::wire10::{Client, NO, NULL, YES, ZERO, contains, frame, long_list, long_string, string};
use warrenmq_tests::{Http, Node, Wire, With};

const MAX_DEPTH: usize = 64;

/// A table of this many levels.
fn nested_json(depth: usize) -> Value {
    (0..depth).fold(json!(1), |inner, _| json!({"a": inner}))
}

/// A list (0xd0), map (0xd1) or array (0xf0) of AMQP 1.0.
fn compound(code: u8, count: u32, items: &[u8]) -> Vec<u8> {
    let size = u32::try_from(items.len() + 4).expect("short");
    [&[code][..], &size.to_be_bytes(), &count.to_be_bytes(), items].concat()
}

fn map(key: &str, value: &[u8]) -> Vec<u8> {
    compound(0xd1, 2, &[&long_string(key), value].concat())
}

/// The response to a management request, which has the status as its subject.
fn manage(node: &Node, method: &str, path: &str, body: &[u8]) -> Vec<u8> {
    Client::begin(node).request(method, path, body)
}

fn has_status(response: &[u8], status: &str) -> bool {
    contains(response, &format!("\x03{status}"))
}

#[test]
fn the_nesting_limit_is_the_same_everywhere_and_the_deepest_table_can_be_listed() {
    let mut cluster = Cluster::start_with(WITH_API);
    let (node, http) = (cluster.node(0), Http::of(cluster.node(0)));
    for (depth, is_valid) in [(MAX_DEPTH, true), (MAX_DEPTH + 1, false), (100, false)] {
        let lists = (1..depth).fold(NULL.to_vec(), |inner, _| compound(0xd0, 1, &inner));
        let response = manage(node, "PUT", &format!("/queues/amqp10-{depth}"), &map("arguments", &map("a", &lists)));
        assert!(has_status(&response, if is_valid { "201" } else { "400" }), "{}", response.escape_ascii());
        let arguments = nested_json(depth);
        let imported = json!({"queues": [{"name": format!("imported-{depth}"), "arguments": arguments}]});
        for (method, path, body) in [
            ("PUT", format!("/api/queues/%2F/http-{depth}"), json!({"durable": true, "arguments": arguments})),
            ("POST", "/api/definitions".to_owned(), imported),
            ("PUT", "/api/global-parameters/p".to_owned(), json!({"value": arguments})),
        ] {
            let status = http.ask(method, &path, &body.to_string()).status;
            assert_eq!(status / 100, if is_valid { 2 } else { 4 }, "{path} with {depth} levels");
        }
    }
    let mut c = Wire::open(node);
    let deepest = (1..MAX_DEPTH).fold(AMQPValue::Void, |inner, _| AMQPValue::FieldTable(table([("a", inner)])));
    c.call(queue_declare("amqp091-64").with(|m| (m.durable, m.arguments) = (true, table([("a", deepest)]))));
    (0..3).for_each(|number| cluster.kill(number));
    cluster.start_missing();
    assert_eq!(cluster.node(1).ctl_ok(&["list_queues", "-s", "name", "arguments"]).lines().count(), 4);
    assert_eq!(Http::of(cluster.node(2)).get("/api/queues/%2F/http-64")["arguments"]["a"], nested_json(MAX_DEPTH - 1));
}

#[test]
fn values_that_are_small_on_the_wire_and_huge_in_memory_are_refused() {
    let node = Node::start();
    let deep = (0..5000).fold(NULL.to_vec(), |inner, _| compound(0xd0, 1, &inner));
    let arrays_of_nulls = compound(0xf0, 2000, &[&[0xf0], &b"\0\0\0\x05\0\0\x10\0\x40".repeat(2000)[..]].concat());
    let nulls = compound(0xd0, 100_000, &NULL.repeat(100_000));
    for value in [deep, arrays_of_nulls, nulls] {
        for body in [map("arguments", &map("a", &value)), map("unknown", &value)] {
            let response = manage(&node, "PUT", "/queues/q", &body);
            assert!(has_status(&response, "400") && response.len() < 4096, "{}", response.escape_ascii());
        }
    }
}

#[test]
fn a_name_of_256_bytes_is_refused_everywhere() {
    let node = Node::start_with(&format!("{WITH_API}{WITH_STREAMS}"));
    let long = "n".repeat(256);
    for (method, path, body) in [
        ("PUT", format!("/queues/{long}"), NULL.to_vec()),
        ("DELETE", format!("/exchanges/{long}"), NULL.to_vec()),
        ("PUT", "/exchanges/x".to_owned(), map("type", &long_string(&long))),
        ("PUT", "/queues/q".to_owned(), map("arguments", &map("a", &map(&long, NULL)))),
        ("POST", "/bindings".to_owned(), map("binding_key", &long_string(&long))),
        ("DELETE", format!("/bindings/src=x;dstq=q;key={long};args="), NULL.to_vec()),
    ] {
        let response = manage(&node, method, &path, &body);
        assert!(has_status(&response, "400") && contains(&response, "255 bytes"), "{}", response.escape_ascii());
    }
    for (role, prefix) in [(YES, "/queue/"), (YES, "/topic/"), (YES, "/queues/amq.rabbitmq.reply-to."), (NO, "/queue/")]
    {
        let [source, target] = [0x28, 0x29].map(|code| long_list(code, &[&long_string(&format!("{prefix}{long}"))]));
        let mut c = Client::begin(&node);
        c.send(&frame(
            0,
            &long_list(0x12, &[&string("l"), ZERO, role, NULL, NULL, &source, &target, NULL, NULL, ZERO]),
        ));
        assert!(contains(&c.next(0x16), "255 bytes"), "{prefix}");
    }
    let mut stream = StreamClient::open(&node);
    assert_eq!(stream.0.create(&long, &[]).expect("a response").code, Ok(Code::PreconditionFailed));
    let http = Http::of(&node);
    let shovel =
        json!({"src-uri": "amqp://", "src-exchange": "amq.topic", "src-exchange-key": long, "dest-uri": "amqp://"});
    for (path, body) in [
        (format!("/api/stream/super-streams/%2F/{long}"), json!({"partitions": 1})),
        ("/api/parameters/shovel/%2F/s".to_owned(), json!({"value": shovel})),
        ("/api/parameters/federation-upstream/%2F/u".to_owned(), json!({"value": {"uri": "amqp://", "queue": long}})),
        ("/api/queues/%2F/q".to_owned(), json!({"durable": true, "arguments": {"a": {&long: 1}}})),
    ] {
        assert_eq!(http.ask("PUT", &path, &body.to_string()).status, 400, "{path}");
    }
    node.ctl_fails(&["add_super_stream", &long]);
    assert_eq!(node.ctl_ok(&["list_queues", "-s"]), "");
}

#[test]
fn the_kind_of_a_refusal_does_not_depend_on_the_name() {
    let node = Node::start();
    node.ctl_ok(&["add_user", "reader", "secret"]);
    node.ctl_ok(&["set_permissions", "reader", ".*", "^$", "^$"]);
    let body = map("arguments", &map("x-dead-letter-exchange", &string("amq.direct")));
    for path in ["/queues/plain", "/queues/rate-limit"] {
        let response = Client::log_in(&node, "reader", "secret").expect("a login").request("PUT", path, &body);
        assert!(contains(&response, "amqp:unauthorized-access"), "{}", response.escape_ascii());
    }
}
