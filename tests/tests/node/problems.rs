//! What is wrong, and where something is: the answers of `problems` and `search`.

use amq_protocol::protocol::basic;
use amq_protocol::types::AMQPValue;
use serde_json::{Value, json};
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::{consume, exchange_declare, qos, queue_declare, table, text};
use warrenmq_tests::{Http, Node, Wire, With, eventually};

fn find(http: &Http, kind: &str, name: &str) -> Option<Value> {
    let problems = http.get("/api/problems");
    let found = problems.as_array()?.iter().find(|it| it["kind"] == kind && it["object"]["name"] == name);
    found.cloned()
}

#[test]
fn problems_name_their_cause_and_the_next_step_and_go_with_it() {
    let node = Node::start_with(WITH_API);
    let http = Http::of(&node);
    assert_eq!(http.get("/api/problems"), json!([]));
    assert!(String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).ends_with("\nNo problems found\n"));
    assert_eq!(node.ctl_ok(&["problems"]), "", "scripts test for empty output");
    let mut client = Wire::open(&node);
    let arguments = table([
        ("x-max-length", AMQPValue::LongInt(2)),
        ("x-overflow", text("reject-publish")),
        ("x-dead-letter-exchange", text("nowhere")),
    ]);
    client.call(queue_declare("q").with(|m| (m.durable, m.arguments) = (true, arguments)));
    client.publish("", "q", "one");
    client.has_ready("q", 1);
    assert_eq!(find(&http, "no_consumers", "q").expect("nobody consumes")["severity"], "note");
    client.publish("", "q", "two");
    client.has_ready("q", 2);
    let backlog = find(&http, "no_consumers", "q").expect("nobody consumes");
    assert_eq!(
        (&backlog["severity"], &backlog["title"]),
        (&json!("warning"), &json!("Queue 'q' has 2 messages and no consumers"))
    );
    assert!(backlog["next_step"].as_str().is_some_and(|step| step.contains("rabbitmqctl purge_queue 'q'")));
    let full = find(&http, "queue_full", "q").expect("it is full");
    assert_eq!(
        (&full["severity"], &full["cause"]),
        (&json!("critical"), &json!("Its length limit is 2 messages, and it holds 2"))
    );
    let lost = find(&http, "missing_dead_letter_exchange", "q").expect("there is none");
    assert_eq!(lost["cause"], "Its dead-letter exchange 'nowhere' does not exist");
    assert!(
        node.ctl_ok(&["-q", "problems"]).starts_with("severity\ttitle\tcause\tnext_step\ncritical\tQueue 'q' is full")
    );

    client.call(exchange_declare("nowhere", "fanout"));
    client.call(qos(2));
    client.call(consume("q", "stuck"));
    let last = [client.delivery(), client.delivery()].map(|delivery| delivery.method.delivery_tag)[1];
    let mut stuck = None;
    eventually("a consumer that does nothing is told of", || {
        stuck = find(&http, "stuck_consumer", "q");
        stuck.is_some()
    });
    let stuck = stuck.expect("just found");
    assert!(
        stuck["cause"]
            .as_str()
            .is_some_and(|cause| cause.contains("Consumer 'stuck' of user 'guest' on connection 127.0.0.1:"))
    );
    assert!(stuck["since"].is_u64());
    client.send(basic::Ack { delivery_tag: last, multiple: true });
    eventually("nothing is wrong any more", || http.get("/api/problems") == json!([]));
}

#[test]
fn things_are_found_by_a_part_of_their_names_by_who_may_see_them() {
    let node = Node::start_with(WITH_API);
    let http = Http::of(&node);
    http.done("PUT", "/api/vhosts/shop", "");
    http.done("PUT", "/api/permissions/shop/guest", r#"{"configure": ".*", "write": ".*", "read": ".*"}"#);
    http.done("PUT", "/api/queues/shop/orders", "{}");
    http.done("PUT", "/api/queues/%2F/eu.Orders.new", "{}");
    http.done("PUT", "/api/exchanges/%2F/preorder", r#"{"type": "topic"}"#);
    http.done("PUT", "/api/users/order-clerk", r#"{"password": "x", "tags": "management"}"#);
    http.done("PUT", "/api/permissions/shop/order-clerk", r#"{"configure": "", "write": "", "read": ""}"#);
    let names = |http: &Http, text: &str| -> Vec<String> {
        let finds = http.get(&format!("/api/search?q={text}"));
        let name =
            |find: &Value| format!("{} {}", find["type"].as_str().unwrap_or("?"), find["name"].as_str().unwrap_or("?"));
        finds.as_array().expect("a list").iter().map(name).collect()
    };
    assert_eq!(names(&http, "ORDER"), ["queue orders", "user order-clerk", "queue eu.Orders.new", "exchange preorder"]);
    assert_eq!(names(&http.by("order-clerk:x"), "order"), ["queue orders"]);
    assert_eq!(
        http.get("/api/search?q=order&limit=1")[0],
        json!({"type": "queue", "vhost": "shop", "name": "orders", "detail": "classic, transient"})
    );
    assert_eq!(names(&http, ""), [""; 0]);
    assert!(node.ctl_ok(&["-q", "search", "preorder"]).contains("exchange\t/\tpreorder\ttopic"));
}

#[test]
fn the_problems_of_one_queue_are_listed_although_other_queues_are_worse() {
    let node = Node::start_with(WITH_API);
    let (http, mut client) = (Http::of(&node), Wire::open(&node));
    for length in 1..=21 {
        let queue = format!("q{length}");
        client.call(queue_declare(&queue));
        (0..length).for_each(|_| _ = client.publish("", &queue, "x"));
        client.has_ready(&queue, length);
    }
    eventually("the full list omits the shortest queue", || find(&http, "no_consumers", "q1").is_none());
    let path = "/api/problems?vhost=%2F&queue=q1";
    eventually("its own list has only its problem", || {
        let problems = http.get(path);
        problems[0]["object"]["name"] == "q1" && problems[1].is_null()
    });
    http.done("PUT", "/api/users/outsider", r#"{"password": "x", "tags": "management"}"#);
    assert_eq!(http.by("outsider:x").get(path), json!([]));
}
