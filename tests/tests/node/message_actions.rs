//! Moving messages from queue to queue, over HTTP and on the command line: none is lost, whatever happens meanwhile.

use std::collections::BTreeMap;
use std::thread;

use amq_protocol::protocol::{BasicProperties, basic};
use amq_protocol::types::AMQPValue;
use serde_json::{Value, json};
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::{consume, publish, qos, queue_declare, reject, table, text};
use warrenmq_tests::{Http, Node, Wire, With, eventually};

fn start() -> (Node, Http, Wire) {
    let node = Node::start_with(WITH_API);
    let (http, client) = (Http::of(&node), Wire::open(&node));
    (node, http, client)
}

fn durable(client: &mut Wire, queue: &str) {
    client.call(queue_declare(queue).with(|m| m.durable = true));
}

/// Begins an action and waits for its end.
#[track_caller]
fn act(http: &Http, queue: &str, action: &Value) -> Value {
    let answer = http.ask("POST", &format!("/api/queues/%2F/{queue}/messages/actions"), &action.to_string());
    assert_eq!(answer.status, 200, "{answer:?}");
    let mut action = answer.json();
    let path = format!("/api/message-actions/{}", action["id"].as_str().expect("an id"));
    eventually("the action ends", || {
        action = http.get(&path);
        action["state"] != "running"
    });
    action
}

/// Takes all that is ready: payloads in order, with whether they say that they were delivered before.
fn take_all(client: &mut Wire, queue: &str) -> Vec<(String, bool)> {
    let mut all = Vec::new();
    while let Some(message) = client.get(queue) {
        client.send(basic::Ack { delivery_tag: message.method.delivery_tag, multiple: false });
        all.push((message.text().to_owned(), message.method.redelivered));
    }
    all
}

fn fresh(payloads: &[&str]) -> Vec<(String, bool)> {
    payloads.iter().map(|payload| ((*payload).to_owned(), false)).collect()
}

#[test]
fn an_action_does_not_continue_on_a_later_queue_of_the_same_name() {
    let (node, http, mut client) = start();
    ["from", "to"].into_iter().for_each(|queue| durable(&mut client, queue));
    node.set_watermark(1);
    eventually("the alarm is set", || !node.ctl(&["check_local_alarms"]).status.success());
    let action = json!({"action": "move", "filter": {}, "to": {"exchange": "", "routing_key": "to"}});
    let begun = http.ask("POST", "/api/queues/%2F/from/messages/actions", &action.to_string()).json();
    assert_eq!(begun["state"], "running");
    http.done("DELETE", "/api/queues/%2F/from", "");
    http.done("PUT", "/api/queues/%2F/from", r#"{"durable": true}"#);
    node.set_watermark(1 << 40);
    let path = format!("/api/message-actions/{}", begun["id"].as_str().expect("an id"));
    eventually("the action ends", || http.get(&path)["state"] != "running");
    assert!(http.get(&path).to_string().contains("queue 'from' was deleted"));
}

#[test]
fn messages_move_with_all_they_say_and_what_a_consumer_has_stays() {
    let (node, http, mut client) = start();
    for (from, to) in [("a", "b"), ("b2", "a2")] {
        let is_durable = from == "a";
        client.call(queue_declare(from).with(|m| m.durable = is_durable));
        client.call(queue_declare(to).with(|m| m.durable = !is_durable));
        let properties =
            BasicProperties::default().with_headers(table([("tenant", text("acme"))])).with_correlation_id("7".into());
        for body in ["one", "two", "three", "four"] {
            client.publish_with(publish("", from), properties.clone(), body);
        }
        client.has_ready(from, 4);
        let held = client.get(from).expect("there are some");
        let to_other = json!({"exchange": "", "routing_key": to});
        let trial = act(&http, from, &json!({"action": "move", "filter": {}, "to": to_other, "dry_run": true}));
        assert_eq!((&trial["state"], &trial["matched"], &trial["done"]), (&json!("done"), &json!(3), &json!(0)));
        assert_eq!(trial["examples"][0]["payload"], "two");
        let moved = act(&http, from, &json!({"action": "move", "filter": {"text": "t"}, "to": to_other}));
        assert_eq!((&moved["state"], &moved["done"], &moved["failed"]), (&json!("done"), &json!(2), &json!([])));
        let first = client.get(to).expect("it was moved");
        assert_eq!((first.text(), first.properties.clone(), first.method.redelivered), ("two", properties, false));
        client.send(basic::Ack { delivery_tag: first.method.delivery_tag, multiple: false });
        assert_eq!(take_all(&mut client, to), fresh(&["three"]));
        client.send(basic::Nack { delivery_tag: held.method.delivery_tag, multiple: false, requeue: true });
        assert_eq!(take_all(&mut client, from), [("one".to_owned(), true), ("four".to_owned(), false)]);
    }
    assert!(node.ctl_ok(&["list_message_actions"]).contains("\tdone\tmove\t/\ta\t2\t2\t0\t"));
}

#[test]
fn what_cannot_arrive_stays_where_it_was_and_unmarked() {
    let (node, http, mut client) = start();
    durable(&mut client, "from");
    let full = table([("x-max-length", AMQPValue::LongInt(1)), ("x-overflow", text("reject-publish"))]);
    client.call(queue_declare("full").with(|m| (m.durable, m.arguments) = (true, full)));
    client.publish("", "from", "one").publish("", "from", "two").publish("", "from", "three");
    client.has_ready("from", 3);
    let moved =
        act(&http, "from", &json!({"action": "move", "filter": {}, "to": {"exchange": "", "routing_key": "full"}}));
    assert_eq!((&moved["done"], &moved["failed_count"]), (&json!(1), &json!(2)));
    assert_eq!(
        moved["failed"][0],
        json!({"sequence": 1, "reason": "a destination queue is full and rejected the message"})
    );
    let nowhere = act(
        &http,
        "from",
        &json!({"action": "move", "sequences": [1, 99], "to": {"exchange": "amq.direct", "routing_key": "x"}}),
    );
    assert_eq!((&nowhere["done"], &nowhere["failed_count"]), (&json!(0), &json!(2)));
    assert_eq!(take_all(&mut client, "from"), fresh(&["two", "three"]));
    let wrong =
        http.ask("POST", "/api/queues/%2F/from/messages/actions", r#"{"action": "delete", "filter": {"txt": "a"}}"#);
    assert!(wrong.status == 400 && wrong.reason().starts_with("unknown condition 'txt'"), "{wrong:?}");
    let (code, error) = node.ctl_fails(&["delete_messages", "from"]);
    assert!(code == 64 && error.contains("use purge_queue to delete all"), "{code} {error}");
}

#[test]
fn dead_letters_go_back_to_where_they_died_first() {
    let (node, http, mut client) = start();
    let letters = table([("x-dead-letter-exchange", text("")), ("x-dead-letter-routing-key", text("graveyard"))]);
    client.call(queue_declare("orders").with(|m| (m.durable, m.arguments) = (true, letters)));
    durable(&mut client, "graveyard");
    client.publish("", "orders", "17").publish("", "orders", "18").publish("", "graveyard", "no letter");
    client.has_ready("orders", 2);
    for _ in 0..2 {
        let message = client.get("orders").expect("there are some");
        client.send(reject(message.method.delivery_tag, false));
    }
    client.has_ready("graveyard", 3);
    let problems = http.get("/api/problems");
    let of_letters = problems.as_array().expect("a list").iter().find(|problem| problem["kind"] == "dead_letters");
    assert_eq!(
        of_letters.expect("they are told of")["object"],
        json!({"type": "queue", "vhost": "/", "name": "graveyard"})
    );
    let returned =
        act(&http, "graveyard", &json!({"action": "return", "filter": {"reason": "rejected", "text": "17"}}));
    assert_eq!((&returned["matched"], &returned["done"]), (&json!(1), &json!(1)));
    let back = client.get("orders").expect("it came back");
    assert_eq!((back.text(), back.method.routing_key.as_str()), ("17", "orders"));
    // It may die again, and its history begins anew.
    client.send(reject(back.method.delivery_tag, false));
    client.has_ready("graveyard", 3);
    let listed = node.ctl_ok(&["-q", "return_messages", "graveyard"]);
    assert!(listed.contains("\t3\t2\t1\t") && listed.contains("was not dead-lettered"), "{listed}");
    assert_eq!(client.ready("orders"), 2);
}

#[test]
fn who_may_not_read_here_or_write_there_moves_nothing() {
    let (_node, http, mut client) = start();
    durable(&mut client, "from");
    durable(&mut client, "to");
    client.publish("", "from", "one");
    client.has_ready("from", 1);
    http.done("PUT", "/api/users/anna", r#"{"password": "anna", "tags": "management"}"#);
    let anna = http.by("anna:anna");
    let path = "/api/queues/%2F/from/messages/actions";
    let action = json!({"action": "move", "filter": {}, "to": {"exchange": "", "routing_key": "to"}}).to_string();
    for (read, write, reason) in [
        ("^to", ".*", "ACCESS_REFUSED - read access to queue 'from' in vhost '/' refused for user 'anna'"),
        (".*", "^to", "ACCESS_REFUSED - write access to exchange 'amq.default' in vhost '/' refused for user 'anna'"),
    ] {
        let permissions = json!({"configure": "", "write": write, "read": read}).to_string();
        http.done("PUT", "/api/permissions/%2F/anna", &permissions);
        let refused = anna.ask("POST", path, &action);
        assert_eq!((refused.status, refused.reason().as_str()), (401, reason));
    }
    assert_eq!((client.ready("from"), client.ready("to")), (1, 0));
    // What others have done is theirs.
    act(&http, "from", &json!({"action": "copy", "filter": {}, "to": {"exchange": "", "routing_key": "to"}}));
    assert_eq!(anna.get("/api/message-actions"), json!([]));
    assert_eq!((client.ready("from"), client.ready("to")), (1, 1));
}

#[test]
fn while_clients_publish_and_consume_each_message_is_moved_or_consumed_once() {
    const MESSAGES: u32 = 3000;
    let (node, http, mut client) = start();
    durable(&mut client, "busy");
    durable(&mut client, "other");
    for number in 0..MESSAGES / 2 {
        client.publish("", "busy", number.to_string());
    }
    client.has_ready("busy", MESSAGES / 2);
    let mut seen: BTreeMap<String, u32> = BTreeMap::new();
    thread::scope(|scope| {
        let publisher = scope.spawn(|| {
            let mut client = Wire::open(&node);
            for number in MESSAGES / 2..MESSAGES {
                client.publish("", "busy", number.to_string());
            }
            client.close();
        });
        let moving = scope.spawn(|| {
            let to = json!({"exchange": "", "routing_key": "other"});
            act(&http, "busy", &json!({"action": "move", "filter": {}, "to": to}))
        });
        client.call(qos(50));
        client.call(consume("busy", "c"));
        for _ in 0..500 {
            let delivery = client.delivery();
            client.send(basic::Ack { delivery_tag: delivery.method.delivery_tag, multiple: false });
            *seen.entry(delivery.text().to_owned()).or_default() += 1;
        }
        let moved = moving.join().expect("it moves");
        assert!(moved["done"].as_u64().is_some_and(|done| done > 0), "{moved}");
        publisher.join().expect("it publishes");
    });
    client.close();
    let mut client = Wire::open(&node);
    eventually("all have come", || {
        let left = client.ready("busy") + client.ready("other");
        seen.len() as u32 + left == MESSAGES
    });
    for queue in ["busy", "other"] {
        take_all(&mut client, queue).into_iter().for_each(|(payload, _)| *seen.entry(payload).or_default() += 1);
    }
    assert_eq!(seen.len() as u32, MESSAGES);
    assert!(seen.values().all(|count| *count == 1), "none is there twice");
}

#[test]
fn a_node_that_is_killed_in_the_middle_of_a_move_loses_nothing() {
    const MESSAGES: usize = 20_000;
    let (mut node, http, mut client) = start();
    durable(&mut client, "from");
    durable(&mut client, "to");
    for number in 0..MESSAGES {
        client.publish("", "from", number.to_string());
    }
    client.has_ready("from", MESSAGES as u32);
    drop(client);
    thread::scope(|scope| {
        // Nobody answers it any more.
        scope.spawn(|| {
            let action = r#"{"action": "move", "filter": {}, "to": {"exchange": "", "routing_key": "to"}}"#;
            let head = "POST /api/queues/%2F/from/messages/actions HTTP/1.1\r\nhost: x\r\nauthorization: Basic Z3Vlc3Q6Z3Vlc3Q=\r\n";
            http.raw(format!("{head}content-length: {}\r\n\r\n{action}", action.len()).as_bytes());
        });
        eventually("some are moved, and others not", || {
            let action = &http.get("/api/message-actions")[0];
            assert_ne!(action["state"], "done", "it is killed too late");
            action["done"].as_u64().is_some_and(|done| done > 0)
        });
        node.kill();
    });
    node.restart();
    let mut client = Wire::open(&node);
    let mut seen = vec![0; MESSAGES];
    for queue in ["from", "to"] {
        let ready = client.ready(queue);
        client.call(consume(queue, queue).with(|m| m.no_ack = true));
        for _ in 0..ready {
            seen[client.delivery().text().parse::<usize>().expect("a number")] += 1;
        }
    }
    assert!(seen.iter().all(|count| (1..=2).contains(count)), "all are there");
    // Those that were just on their way may be in both.
    assert!(seen.iter().filter(|count| **count == 2).count() <= 1000);
}

#[test]
fn a_move_into_the_same_deduplicating_queue_keeps_the_messages() {
    let (_node, http, mut client) = start();
    let arguments = table([("x-message-deduplication", true.into())]);
    client.call(queue_declare("q").with(|m| (m.durable, m.arguments) = (true, arguments)));
    client.publish("", "q", "without a key");
    let keyed = BasicProperties::default().with_headers(table([("x-deduplication-header", text("1"))]));
    client.publish_with(publish("", "q"), keyed, "with a key");
    client.has_ready("q", 2);
    let moved = act(&http, "q", &json!({"action": "move", "filter": {}, "to": {"exchange": "", "routing_key": "q"}}));
    assert!(moved["done"] == 1 && moved["failed"].to_string().contains("its own message"), "{moved}");
    assert_eq!(take_all(&mut client, "q"), fresh(&["with a key", "without a key"]));
}
