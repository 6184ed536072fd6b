//! Status codes of the AMQP 1.0 `/management` address, and the details of `attach` that follow RabbitMQ 4.3.

use warrenmq_tests::methods::queue_declare;
use warrenmq_tests::wire10::{Client, NULL, contains, string};
use warrenmq_tests::{Node, Wire, With};

const EMPTY_MAP: &[u8] = b"\xc1\x01\x00";
const END: &[u8] = b"\0\x53\x17";

/// The encoded map `{key: value}`.
fn map(key: &str, value: &[u8]) -> Vec<u8> {
    let entry = [&string(key), value].concat();
    [&[0xc1, u8::try_from(entry.len() + 1).expect("a short entry"), 2], &entry[..]].concat()
}

#[track_caller]
fn assert_status(response: &[u8], status: &str) {
    let encoded = string(status);
    assert!(response.windows(encoded.len()).any(|bytes| bytes == encoded), "{}", response.escape_ascii());
}

#[test]
fn the_kind_of_a_refusal_does_not_depend_on_the_name() {
    let node = Node::start();
    node.ctl_ok(&["add_user", "anna", "anna"]);
    node.ctl_ok(&["set_permissions", "anna", ".*", "^$", "^$"]);
    node.ctl_ok(&["set_vhost_limits", r#"{"max-queues": 0}"#]);
    let with_dead_lettering = map("arguments", &map("x-dead-letter-exchange", &string("amq.direct")));
    for path in ["/queues/plain", "/queues/queue%20limit", "/queues/cannot%20declare%20queue%20"] {
        let request = |body| Client::log_in(&node, "anna", "anna").expect("a login").request("PUT", path, body);
        let refused = request(&with_dead_lettering);
        assert!(refused.starts_with(END) && contains(&refused, "amqp:unauthorized-access"), "{path}");
        assert_status(&request(EMPTY_MAP), "403");
    }
}

#[test]
fn the_exclusive_queue_of_another_connection_can_be_inspected_but_not_deleted() {
    let node = Node::start();
    let mut owner = Wire::open(&node);
    owner.call(queue_declare("q").with(|m| m.exclusive = true));
    assert_status(&Client::begin(&node).request("GET", "/queues/q", NULL), "200");
    assert_status(&Client::begin(&node).request("DELETE", "/queues/q", NULL), "400");
}

#[test]
fn a_link_to_a_stream_offers_filters_and_a_stream_cannot_be_purged() {
    let node = Node::start();
    let stream = map("arguments", &map("x-queue-type", &string("stream")));
    assert_status(&Client::begin(&node).request("PUT", "/queues/s", &stream), "201");
    assert!(contains(&Client::begin(&node).attach_sender("/queues/s"), "AMQP_FILTEX_SQL_V1_0"));
    assert!(contains(&Client::begin(&node).request("DELETE", "/queues/s/messages", NULL), "purge not supported by"));
    assert_eq!(node.ctl(&["purge_queue", "s"]).status.code(), Some(69));
}
