//! Looking at the messages of a queue, over HTTP and on the command line: nobody notices, whatever state they are in.

use std::collections::BTreeSet;

use amq_protocol::protocol::{BasicProperties, basic, confirm};
use amq_protocol::types::{AMQPValue, FieldTable};
use serde_json::{Value, json};
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::{consume, publish, qos, queue_declare, table};
use warrenmq_tests::{Http, Node, Wire, With, eventually};

fn browse(http: &Http, queue: &str, query: &str) -> Value {
    http.get(&format!("/api/queues/%2F/{queue}/messages?{query}"))
}

fn payloads(page: &Value) -> Vec<&str> {
    page["messages"].as_array().expect("a list").iter().filter_map(|message| message["payload"].as_str()).collect()
}

/// All of a queue, page by page: sequence and payload.
fn walk(http: &Http, queue: &str, query: &str) -> Vec<(u64, String)> {
    let (mut all, mut from) = (Vec::new(), Some(0));
    while let Some(next) = from {
        let page = browse(http, queue, &format!("from={next}&{query}"));
        let found = page["messages"].as_array().expect("a list").iter();
        all.extend(found.map(|message| {
            let payload = message["payload"].as_str().expect("a text").to_owned();
            (message["sequence"].as_u64().expect("a number"), payload)
        }));
        from = page["next"].as_u64();
    }
    all
}

#[test]
fn messages_are_seen_as_they_are_and_stay_as_they_were() {
    let node = Node::start_with(WITH_API);
    let http = Http::of(&node);
    let mut client = Wire::open(&node);
    for durable in [false, true] {
        let queue = if durable { "durable" } else { "transient" };
        client.call(queue_declare(queue).with(|m| m.durable = durable));
        let mut headers = FieldTable::default();
        headers.insert("tenant".into(), AMQPValue::LongString("acme".into()));
        let properties = BasicProperties::default().with_headers(headers).with_expiration("600000".into());
        client
            .publish("", queue, "one")
            .publish_with(publish("", queue), properties, "zwei: ü")
            .publish("", queue, "three");
        client.has_ready(queue, 3);
        let got = client.get(queue).expect("there are some");
        let page = browse(&http, queue, "");
        assert_eq!(
            (payloads(&page), &page["next"], &page["examined"]),
            (vec!["one", "zwei: ü", "three"], &Value::Null, &json!(3))
        );
        let [first, second] = [&page["messages"][0], &page["messages"][1]];
        assert_eq!(
            (&first["state"], &first["routing_key"], &first["expires"]),
            (&json!("unacked"), &json!(queue), &Value::Null)
        );
        assert_eq!((&second["state"], &second["redelivered"]), (&json!("ready"), &json!(false)));
        assert_eq!(second["properties"], json!({"headers": {"tenant": "acme"}, "expiration": "600000"}));
        assert_eq!(second["expires"].as_u64(), second["timestamp"].as_u64().map(|came| came + 600_000));
        assert_eq!(payloads(&browse(&http, queue, "state=ready&count=1")), ["zwei: ü"]);
        assert_eq!(payloads(&browse(&http, queue, "header=tenant:acme&exchange=amq.default")), ["zwei: ü"]);
        assert_eq!(payloads(&browse(&http, queue, "text=three")), ["three"]);
        let cut = browse(&http, queue, "text=zwei&payload_bytes=7");
        assert_eq!(
            (payloads(&cut), &cut["messages"][0]["truncated"], &cut["messages"][0]["payload_bytes"]),
            (vec!["zwei: "], &json!(true), &json!(8))
        );
        let listed =
            node.ctl_ok(&["-q", "browse_messages", queue, "sequence", "payload", "--state", "ready", "--from", "2"]);
        assert_eq!(listed, "sequence\tpayload\n2\tthree\n");
        // Nothing was taken, marked or reordered.
        client.send(basic::Nack { delivery_tag: got.method.delivery_tag, multiple: false, requeue: true });
        let mut seen = Vec::new();
        while let Some(message) = client.get(queue) {
            seen.push((String::from_utf8_lossy(&message.body).into_owned(), message.method.redelivered));
        }
        let expected = [("one", true), ("zwei: ü", false), ("three", false)];
        assert_eq!(seen, expected.map(|(body, redelivered)| (body.to_owned(), redelivered)));
    }
}

#[test]
fn a_selection_does_not_apply_to_a_queue_that_was_declared_again() {
    let node = Node::start_with(WITH_API);
    let (http, mut client) = (Http::of(&node), Wire::open(&node));
    let mut declare = |body: &str| {
        client.call(queue_declare("q").with(|m| m.durable = true));
        client.publish("", "q", body).has_ready("q", 1);
        browse(&http, "q", "")["generation"].clone()
    };
    let delete = |generation: &Value| {
        let body = json!({"action": "delete", "sequences": [0], "generation": generation});
        http.ask("POST", "/api/queues/%2F/q/messages/actions", &body.to_string())
    };
    let old = declare("old");
    node.ctl_ok(&["delete_queue", "q"]);
    let new = declare("new");
    let refusal = delete(&old);
    assert!(refusal.status == 400 && refusal.body.contains("browse it again"), "{refusal:?}");
    assert_eq!(payloads(&browse(&http, "q", "")), ["new"]);
    assert_eq!(delete(&new).status / 100, 2);
    eventually("the message is deleted", || payloads(&browse(&http, "q", "")).is_empty());
}

#[test]
fn a_backlog_that_is_on_disk_only_is_walked_page_by_page_while_a_consumer_drains_it() {
    // Bodies do not stay in memory.
    let node = Node::start_with(&format!("{WITH_API}body_budget.absolute = 0\n"));
    let http = Http::of(&node);
    let mut client = Wire::open(&node);
    client.call(queue_declare("q").with(|m| m.durable = true));
    const MESSAGES: u64 = 5000;
    for number in 0..MESSAGES {
        client.publish("", "q", format!("message {number}"));
    }
    client.has_ready("q", MESSAGES as u32);
    let all = walk(&http, "q", "count=1000");
    let expected: Vec<(u64, String)> = (0..MESSAGES).map(|number| (number, format!("message {number}"))).collect();
    assert!(all == expected, "{} messages, each once and in order", all.len());
    assert_eq!(walk(&http, "q", "text=message%204321"), [(4321, "message 4321".to_owned())]);

    client.call(consume("q", "c").with(|m| m.no_ack = true));
    let mut delivered = 0;
    let mut seen = BTreeSet::new();
    while delivered < MESSAGES {
        let delivery = client.delivery();
        assert_eq!(
            (delivery.body.as_slice(), delivery.method.redelivered),
            (format!("message {delivered}").as_bytes(), false)
        );
        delivered += 1;
        if delivered % 1000 == 0 {
            seen.extend(walk(&http, "q", "count=100").into_iter().map(|(_, payload)| payload));
        }
    }
    assert!(seen.iter().all(|payload| payload.starts_with("message ")));
    eventually("nothing is left", || browse(&http, "q", "")["messages"] == json!([]));
}

#[test]
fn who_may_not_read_a_queue_does_not_see_its_messages() {
    let node = Node::start_with(WITH_API);
    let http = Http::of(&node);
    http.done("PUT", "/api/queues/%2F/q", "{}");
    http.done("PUT", "/api/users/anna", r#"{"password": "anna", "tags": "management"}"#);
    http.done("PUT", "/api/permissions/%2F/anna", r#"{"configure": ".*", "write": ".*", "read": "^own"}"#);
    let refused = http.by("anna:anna").ask("GET", "/api/queues/%2F/q/messages", "");
    let reason = "ACCESS_REFUSED - read access to queue 'q' in vhost '/' refused for user 'anna'";
    assert_eq!((refused.status, refused.reason().as_str()), (401, reason));
    assert_eq!(http.ask("GET", "/api/queues/%2F/none/messages", "").status, 404);
    for (query, reason) in [
        ("count=many", "count: expected an integer, got many"),
        ("state=new", "state: expected ready, unacked or all, got \"new\""),
        ("after=today", "after: expected a Unix timestamp in milliseconds, got \"today\""),
    ] {
        let wrong = http.ask("GET", &format!("/api/queues/%2F/q/messages?{query}"), "");
        assert_eq!((wrong.status, wrong.reason().as_str()), (400, reason));
    }
}

#[test]
fn a_stream_is_browsed_from_any_offset_and_time_and_says_who_is_behind() {
    let node = Node::start_with(WITH_API);
    let http = Http::of(&node);
    http.done("PUT", "/api/queues/%2F/s", r#"{"durable": true, "arguments": {"x-queue-type": "stream"}}"#);
    let mut client = Wire::open(&node);
    client.call(confirm::Select::default());
    for number in 0..30 {
        client.publish("", "s", format!("event {number}"));
    }
    client.all_confirmed(1..=30);
    let page = browse(&http, "s", "from=28");
    assert_eq!(payloads(&page), ["event 28", "event 29"]);
    assert_eq!((&page["next"], &page["end"], &page["first"]), (&Value::Null, &json!(30), &json!(0)));
    assert_eq!(payloads(&browse(&http, "s", "from=-1")), ["event 29"]);
    assert_eq!(payloads(&browse(&http, "s", "from=10&count=1")), ["event 10"]);
    assert_eq!(walk(&http, "s", "count=7").len(), 30);
    let first = browse(&http, "s", "count=1&text=9");
    let sent_at = first["messages"][0]["timestamp"].as_u64().expect("a time");
    assert_eq!((payloads(&first), &first["next"]), (vec!["event 9"], &json!(10)));
    assert_eq!(browse(&http, "s", &format!("before={}", sent_at - 60_000))["messages"], json!([]));
    assert_eq!(browse(&http, "s", &format!("after={}", sent_at + 60_000))["messages"], json!([]));
    assert_eq!(walk(&http, "s", &format!("after={}", sent_at - 60_000)).len(), 30);
    assert_eq!(http.get("/api/problems"), json!([]), "a stream needs no consumer");

    client.call(qos(10));
    client.call(consume("s", "slow").with(|m| m.arguments = table([("x-stream-offset", AMQPValue::LongInt(5))])));
    (0..10).for_each(|_| drop(client.delivery()));
    let reader = http.get("/api/queues/%2F/s")["consumer_details"][0].clone();
    assert_eq!((&reader["offset"], &reader["offset_lag"]), (&json!(14), &json!(15)));

    let actions = "/api/queues/%2F/s/messages/actions";
    let refused = http.ask("POST", actions, r#"{"action": "delete", "filter": {}}"#);
    assert_eq!(refused.reason(), "queue 's' is a stream: its messages can only be copied");
    http.done("PUT", "/api/queues/%2F/q", r#"{"durable": true}"#);
    let copy = r#"{"action": "copy", "sequences": [3, 4], "to": {"exchange": "", "routing_key": "q"}}"#;
    assert_eq!(http.ask("POST", actions, copy).json()["done"], 2);
    assert_eq!(payloads(&browse(&http, "q", "")), ["event 3", "event 4"]);
}
