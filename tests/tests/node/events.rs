//! `amq.rabbitmq.event` and `amq.rabbitmq.log`: what happens on a node, and what it logs, told to whoever is bound.

use amq_protocol::types::{AMQPValue, FieldTable};
use warrenmq_tests::bytes::Options;
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::{consume, exchange_declare, queue_bind, queue_declare, queue_delete, table, text};
use warrenmq_tests::{Http, Node, Setup, Wire, With, eventually};

/// The next message in a queue: its routing key, headers and body.
fn told(c: &mut Wire, queue: &str) -> (String, FieldTable, String) {
    let mut found = None;
    eventually("something is told", || {
        found = c.get(queue);
        found.is_some()
    });
    let message = found.expect("it came");
    let headers = message.properties.headers().clone().unwrap_or_default();
    (message.method.routing_key.to_string(), headers, message.text().to_owned())
}

fn listener(node: &Node, key: &str) -> Wire {
    let mut c = Wire::open(node);
    c.call(queue_declare("events"));
    c.call(queue_bind("events", "amq.rabbitmq.event", key));
    c
}

fn header(headers: &FieldTable, name: &str) -> String {
    match headers.inner().get(name) {
        Some(AMQPValue::LongString(text)) => text.to_string(),
        Some(AMQPValue::LongLongInt(number)) => number.to_string(),
        Some(AMQPValue::Boolean(is_true)) => is_true.to_string(),
        other => panic!("{name}: {other:?} in {headers:?}"),
    }
}

#[test]
fn what_clients_do_is_told_with_the_keys_and_headers_of_rabbitmq() {
    let node = Node::start();
    let mut c = listener(&node, "#");
    let mut other = Wire::open(&node);
    let (key, opened, _) = loop {
        let event = told(&mut c, "events");
        if event.0 == "connection.created" {
            break event;
        }
        assert_eq!((event.0.as_str(), header(&event.1, "name").as_str()), ("user.authentication.success", "guest"));
    };
    assert_eq!(
        (key.as_str(), header(&opened, "user"), header(&opened, "peer_host")),
        ("connection.created", "guest".into(), "{127,0,0,1}".into())
    );
    assert_eq!(told(&mut c, "events").0, "channel.created");
    other.call(exchange_declare("x", "topic"));
    other.call(queue_declare("q").with(|m| m.arguments = table([("x-max-length", AMQPValue::LongInt(5))])));
    other.call(queue_bind("q", "x", "a.*"));
    other.call(consume("q", "tag"));
    other.call(queue_delete("q"));
    let expected = [
        ("exchange.created", [("name", "x"), ("type", "topic"), ("vhost", "/")]),
        ("queue.created", [("name", "q"), ("type", "rabbit_classic_queue"), ("durable", "false")]),
        ("binding.created", [("source_name", "x"), ("destination_name", "q"), ("routing_key", "a.*")]),
        ("consumer.created", [("consumer_tag", "tag"), ("queue", "q"), ("ack_required", "true")]),
        ("binding.deleted", [("source_name", "x"), ("destination_name", "q"), ("routing_key", "a.*")]),
        ("queue.deleted", [("name", "q"), ("vhost", "/"), ("user_who_performed_action", "guest")]),
    ];
    let mut last_ms = 0;
    for (key, headers) in expected {
        let (found, facts, body) = loop {
            let event = told(&mut c, "events");
            // It may come before or after the queue's own end.
            if event.0 != "consumer.deleted" {
                break event;
            }
        };
        assert_eq!((found.as_str(), body.as_str()), (key, ""));
        for (name, value) in headers {
            assert_eq!(header(&facts, name), value, "{name} of {key}");
        }
        assert_eq!(header(&facts, "user_who_performed_action"), "guest", "{key}");
        let at_ms: u64 = header(&facts, "timestamp_in_ms").parse().expect("a number");
        assert!(at_ms >= last_ms);
        last_ms = at_ms;
        if key == "queue.created" {
            let Some(AMQPValue::FieldArray(arguments)) = facts.inner().get("arguments") else { panic!("{facts:?}") };
            assert_eq!(arguments.as_slice(), [text(r#"{<<"x-max-length">>,signedint,5}"#)]);
        }
    }
    other.close();
    let mut ends = vec![told(&mut c, "events").0, told(&mut c, "events").0];
    ends.retain(|key| key != "consumer.deleted");
    if ends.len() == 1 {
        ends.push(told(&mut c, "events").0);
    }
    assert_eq!(ends, ["channel.closed", "connection.closed"]);
}

#[test]
fn what_operators_do_is_told_with_their_names() {
    let node = Node::start_with(WITH_API);
    let http = Http::of(&node);
    let mut c = listener(&node, "#");
    let next = |c: &mut Wire, key: &str, name: &str, value: &str, user: &str| {
        let (found, facts, _) = told(c, "events");
        assert_eq!((found.as_str(), header(&facts, name).as_str()), (key, value), "{facts:?}");
        assert_eq!(header(&facts, "user_who_performed_action"), user, "{key}");
    };
    http.done("PUT", "/api/vhosts/v", "{}");
    next(&mut c, "vhost.created", "name", "v", "guest");
    next(&mut c, "permission.created", "vhost", "v", "guest");
    node.ctl_ok(&["add_user", "bob", "secret"]);
    next(&mut c, "user.created", "name", "bob", "rmq-cli");
    node.ctl_ok(&["set_user_tags", "bob", "management"]);
    next(&mut c, "user.tags.set", "name", "bob", "rmq-cli");
    node.ctl_ok(&["change_password", "bob", "other"]);
    next(&mut c, "user.password.changed", "name", "bob", "rmq-cli");
    http.done("PUT", "/api/policies/v/p", r#"{"pattern": "^a", "definition": {"max-length": 5}}"#);
    next(&mut c, "policy.set", "pattern", "^a", "guest");
    http.done("DELETE", "/api/policies/v/p", "");
    next(&mut c, "policy.cleared", "name", "p", "guest");
    node.ctl_ok(&["set_vhost_limits", "-p", "v", r#"{"max-queues": 7}"#]);
    next(&mut c, "vhost.limits.set", "max-queues", "7", "rmq-cli");
    node.ctl_ok(&["delete_user", "bob"]);
    next(&mut c, "user.deleted", "name", "bob", "rmq-cli");
    http.done("DELETE", "/api/vhosts/v", "");
    next(&mut c, "permission.deleted", "user", "guest", "guest");
    next(&mut c, "vhost.deleted", "name", "v", "guest");
    node.ctl_ok(&["set_disk_free_limit", "1000TB"]);
    let (key, facts, _) = told(&mut c, "events");
    assert_eq!((key.as_str(), header(&facts, "source")), ("alarm.set", "disk".to_owned()));
}

#[test]
fn log_lines_go_to_an_exchange_by_their_level() {
    let node = Node::start_with("log.exchange = true\nlog.exchange.level = warning\nlog.exchange.formatter = json\n");
    let mut c = Wire::open(&node);
    c.call(queue_declare("lines"));
    c.call(queue_bind("lines", "amq.rabbitmq.log", "#"));
    let mut other = Wire::open(&node);
    other.send(queue_declare("nothing").with(|m| m.passive = true));
    other.fails_with(404, "NOT_FOUND - no queue 'nothing' in vhost '/'", (50, 10));
    let (key, headers, line) = told(&mut c, "lines");
    assert_eq!(key, "warning");
    assert!(line.contains("channel exception") && line.starts_with('{'), "{line}");
    assert!(!header(&headers, "node").is_empty());
}

#[test]
fn a_flood_of_events_for_a_full_queue_holds_up_nobody() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    let arguments = table([("x-max-length", AMQPValue::LongInt(3)), ("x-overflow", text("reject-publish"))]);
    c.call(queue_declare("events").with(|m| m.arguments = arguments));
    c.call(queue_bind("events", "amq.rabbitmq.event", "queue.#"));
    for number in 0..500 {
        let name = format!("q{number}");
        c.call(queue_declare(&name));
        c.call(queue_delete(&name));
    }
    c.has_ready("events", 3);
    assert_eq!(told(&mut c, "events").0, "queue.created");
}

#[test]
fn events_are_published_only_in_the_configured_virtual_host_and_format() {
    let mut node = Node::start_with("event_exchange.vhost = audit\nevent_exchange.protocol = amqp_1_0\n");
    node.ctl_ok(&["set_permissions", "-p", "audit", "guest", ".*", ".*", ".*"]);
    let options = Options { vhost: "audit", ..Options::default() };
    let mut audit = Wire::open_with(&node, &options);
    audit.call(queue_declare("events").with(|m| m.durable = true));
    audit.call(queue_bind("events", "amq.rabbitmq.event", "exchange.created"));
    let mut default = listener(&node, "exchange.created");
    default.call(exchange_declare("x", "topic"));
    let (_, headers, _) = told(&mut audit, "events");
    assert_eq!(["x-opt-name", "x-opt-user-who-performed-action"].map(|name| header(&headers, name)), ["x", "guest"]);
    assert_eq!(default.ready("events"), 0);

    // The stored binding has no exchange without the key.
    assert!(node.restart_as(Setup { config: Some(String::new()), ..node.setup().clone() }).is_ok());
    Wire::open_with(&node, &options).call(queue_declare("events").with(|m| m.passive = true));
}
