//! Shovels: messages go from one broker to another, or within one, and none is lost.

use std::collections::BTreeSet;

use amq_protocol::protocol::{BasicProperties, confirm};
use amq_protocol::types::AMQPValue;
use serde_json::{Value, json};
use warrenmq_tests::http::{Http, WITH_API};
use warrenmq_tests::methods::{consume, exchange_declare, publish, queue_bind, queue_declare, table, text};
use warrenmq_tests::{Node, Wire, With, eventually};

/// Enough that a shovel with a short prefetch is at work when something happens to it.
const MANY: u64 = 3000;

/// Defines a shovel.
#[track_caller]
fn shovel(node: &Node, name: &str, value: &Value) {
    node.ctl_ok(&["set_parameter", "shovel", name, &value.to_string()]);
}

/// The state of the only shovel.
fn state(node: &Node) -> String {
    let listed = node.ctl_ok(&["shovel_status", "--formatter", "json", "-q"]);
    let rows: Value = serde_json::from_str(&listed).expect("JSON");
    rows[0]["state"].as_str().unwrap_or_default().to_owned()
}

fn durable(node: &Node, queue: &str) -> Wire {
    let mut c = Wire::open(node);
    c.call(queue_declare(queue).with(|m| m.durable = true));
    c
}

/// How many messages are ready in a queue, which need not be there.
fn ready(node: &Node, queue: &str) -> usize {
    let listed = node.ctl_ok(&["list_queues", "name", "messages_ready", "-s"]);
    let count = listed.lines().find_map(|line| line.strip_prefix(queue)?.strip_prefix('\t')?.parse().ok());
    count.unwrap_or(0)
}

/// All bodies in a queue.
fn bodies(node: &Node, queue: &str) -> Vec<String> {
    let (mut c, count) = (Wire::open(node), ready(node, queue));
    c.call(consume(queue, "all"));
    (0..count).map(|_| c.delivery().text().to_owned()).collect()
}

#[test]
fn nothing_is_lost_when_either_end_is_killed() {
    let (mut from, mut to) = (Node::start(), Node::start());
    let mut c = durable(&from, "out");
    c.call(confirm::Select { nowait: false });
    for number in 1..=MANY {
        let persistent = BasicProperties::default().with_delivery_mode(2);
        c.publish_with(publish("", "out"), persistent, number.to_string());
    }
    c.all_confirmed(1..=MANY);
    let definition = |to: &Node| {
        json!({"src-uri": "amqp://", "src-queue": "out", "dest-uri": to.url(), "dest-queue": "in", "reconnect-delay": 0.1,
               "src-prefetch-count": 5})
    };
    shovel(&from, "s", &definition(&to));
    eventually("messages arrive", || ready(&to, "in") > 0);
    to.restart();
    shovel(&from, "s", &definition(&to));
    let before = ready(&to, "in");
    eventually("more arrive", || ready(&to, "in") > before);
    // Its shovel goes on by itself.
    from.restart();
    eventually("the source is empty", || ready(&from, "out") == 0 && state(&from) == "running");
    from.ctl_ok(&["delete_shovel", "s"]);
    let all: BTreeSet<u64> = bodies(&to, "in").iter().filter_map(|body| body.parse().ok()).collect();
    assert_eq!(all.len() as u64, MANY);
    assert_eq!(ready(&from, "out"), 0);
}

#[test]
fn a_shovel_that_moves_what_there_is_deletes_itself() {
    let node = Node::start();
    let mut c = durable(&node, "a");
    for number in 0..10 {
        c.publish("", "a", number.to_string());
    }
    c.has_ready("a", 10);
    let value = json!({"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp:///%2F", "dest-queue": "b",
                       "src-delete-after": "queue-length", "dest-add-forward-headers": true});
    shovel(&node, "s", &value);
    eventually("it is gone", || !node.ctl_ok(&["list_parameters"]).contains("shovel"));
    c.has_ready("b", 10);
    let message = c.get("b").expect("a message");
    let headers = format!("{:?}", message.properties.headers());
    for part in ["x-shovelled", "shovel-name", "src-queue", "dest-queue"] {
        assert!(headers.contains(part), "{part} in {headers}");
    }
    assert_eq!(c.ready("a"), 0);
}

/// A shovel that filled its prefetch at once was not woken by the confirms of its own node.
#[test]
fn a_backlog_moves_within_a_node() {
    let node = Node::start();
    let mut c = durable(&node, "a");
    for number in 0..MANY {
        c.publish("", "a", number.to_string());
    }
    let all = u32::try_from(MANY).expect("a few");
    c.has_ready("a", all);
    let value = json!({"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b", "src-prefetch-count": 100});
    shovel(&node, "s", &value);
    eventually("all are there", || ready(&node, "b") == all as usize);
}

#[test]
fn a_number_of_messages_is_moved_in_each_ack_mode() {
    for mode in ["on-confirm", "on-publish"] {
        let node = Node::start();
        let mut c = durable(&node, "a");
        for number in 0..10 {
            c.publish("", "a", number.to_string());
        }
        c.has_ready("a", 10);
        let value = json!({"src-uri": "amqp://", "src-queue": "a", "dest-uri": node.url(), "dest-queue": "b",
                           "src-delete-after": 4, "ack-mode": mode});
        shovel(&node, "s", &value);
        eventually("it is gone", || !node.ctl_ok(&["list_parameters"]).contains("shovel"));
        assert_eq!(bodies(&node, "b"), ["0", "1", "2", "3"], "{mode}");
        assert_eq!(bodies(&node, "a").len(), 6, "{mode}");
    }
}

#[test]
fn messages_of_an_exchange_go_to_another_with_a_key_and_properties() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    c.call(exchange_declare("x", "topic"));
    c.call(exchange_declare("y", "topic"));
    c.call(queue_declare("q"));
    c.call(queue_bind("q", "y", "new"));
    let value = json!({"src-uri": "amqp://", "src-exchange": "x", "src-exchange-key": "a.#", "dest-uri": "amqp://", "ack-mode": "no-ack",
                       "dest-exchange": "y", "dest-exchange-key": "new", "dest-publish-properties": {"app_id": "moved"}});
    shovel(&node, "s", &value);
    eventually("it runs", || state(&node) == "running");
    eventually("a message comes through", || {
        c.publish("x", "a.b", "large".repeat(100_000));
        c.ready("q") > 0
    });
    let message = c.get("q").expect("a message");
    assert_eq!(message.body.len(), 500_000);
    assert_eq!(message.properties.app_id().as_ref().map(|id| id.as_str()), Some("moved"));
}

#[test]
fn what_a_full_queue_refuses_stays_where_it_was() {
    let node = Node::start();
    let mut c = durable(&node, "a");
    let limits = table([("x-max-length", AMQPValue::LongInt(3)), ("x-overflow", text("reject-publish"))]);
    c.call(queue_declare("full").with(|m| {
        m.durable = true;
        m.arguments = limits;
    }));
    for number in 0..8 {
        c.publish("", "a", number.to_string());
    }
    c.has_ready("a", 8);
    shovel(&node, "s", &json!({"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "full"}));
    c.has_ready("full", 3);
    let mut moved = Vec::new();
    eventually("all come, as there is room for them", || {
        moved.extend(c.take_text("full"));
        moved.len() == 8
    });
    let all: BTreeSet<&String> = moved.iter().collect();
    assert_eq!(all.len(), 8, "{moved:?}");
}

#[test]
fn a_shovel_says_why_it_does_not_run_and_tries_again() {
    let node = Node::start_with(WITH_API);
    let http = Http::of(&node);
    let missing = node.url().replace("%2f", "missing");
    let value =
        json!({"src-uri": missing, "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b", "reconnect-delay": 0.1});
    let path = "/api/parameters/shovel/%2F/s";
    http.done("PUT", path, &json!({"value": value}).to_string());
    eventually("it has failed", || {
        http.get("/api/shovels/%2F")[0]["reason"].as_str().is_some_and(|it| it.contains("vhost missing not found"))
    });
    http.done("PUT", "/api/vhosts/missing", "");
    eventually("it runs", || http.get("/api/shovels")[0]["state"] == "running");
    let shown = &http.get("/api/shovels")[0];
    assert_eq!(
        (&shown["src_uri"], &shown["src_queue"], &shown["type"]),
        (&json!(missing.replace("guest:guest@", "")), &json!("a"), &json!("dynamic"))
    );
    http.done("DELETE", "/api/shovels/vhost/%2F/s/restart", "");
    eventually("it runs again", || http.get("/api/shovels")[0]["state"] == "running");
    http.done("DELETE", "/api/shovels/vhost/%2F/s", "");
    eventually("it is gone", || http.get("/api/shovels") == json!([]));
    assert_eq!(http.ask("DELETE", "/api/shovels/vhost/%2F/s/restart", "").status, 404);
}

#[test]
fn passwords_are_not_shown_and_nobody_shovels_out_of_what_is_not_theirs() {
    let node = Node::start_with(WITH_API);
    let http = Http::of(&node);
    node.ctl_ok(&["add_vhost", "secret"]);
    node.ctl_ok(&["add_user", "maker", "pw"]);
    node.ctl_ok(&["set_user_tags", "maker", "policymaker"]);
    node.ctl_ok(&["set_permissions", "maker", ".*", ".*", ".*"]);
    let value = |uri: &str| {
        json!({"value": {"src-uri": uri, "src-queue": "a", "dest-uri": "amqp://u:pw@localhost:1", "dest-queue": "b"}})
            .to_string()
    };
    let path = "/api/parameters/shovel/%2F/s";
    let refused = http.by("maker:pw").ask("PUT", path, &value("amqp:///secret"));
    assert_eq!(refused.reason(), "Validation failed\n\nuser \"maker\" may not connect to vhost \"secret\"\n");
    assert_eq!(http.by("maker:pw").ask("PUT", path, &value("amqp://guest@/%2F")).status, 400, "without the password");
    assert_eq!(http.by("maker:pw").ask("PUT", path, &value("amqp://")).status, 201);
    assert_eq!(http.get("/api/shovels/vhost/%2F/s")["value"]["dest-uri"], "amqp://localhost:1");
    assert_eq!(http.get(path)["value"]["dest-uri"], "amqp://u:pw@localhost:1");
}

#[test]
fn a_queue_that_is_deleted_under_a_shovel_is_made_again() {
    let node = Node::start();
    let mut c = durable(&node, "a");
    shovel(
        &node,
        "s",
        &json!({"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b", "reconnect-delay": 0.1}),
    );
    for queue in ["a", "b"] {
        eventually("it runs", || state(&node) == "running");
        node.ctl_ok(&["delete_queue", queue]);
        eventually("messages come through", || {
            c.publish("", "a", queue);
            ready(&node, "b") > 0 && bodies(&node, "b").iter().any(|body| body == queue)
        });
    }
}

/// A shovel from the queue `a` of one node to `b` of another, with AMQP 1.0 at the ends that are named.
fn over_amqp10(from: &Node, to: &Node, ends: &[&str], mut value: Value) -> Value {
    for (end, node, queue) in [("src", from, "a"), ("dest", to, "b")] {
        value[format!("{end}-uri")] = node.url().into();
        if ends.contains(&end) {
            value[format!("{end}-protocol")] = "amqp10".into();
            value[format!("{end}-address")] = format!("/queues/{queue}").into();
        } else {
            value[format!("{end}-queue")] = queue.into();
        }
    }
    value
}

#[test]
fn ends_of_amqp_1_0_move_so_many_messages_in_order_and_leave_the_rest() {
    let node = Node::start();
    durable(&node, "b");
    let mut c = durable(&node, "a");
    // Empty, in one frame, and in many; more than a link's first credit.
    let sent: Vec<String> =
        [String::new(), "x".repeat(3 << 20)].into_iter().chain((0..500).map(|n| n.to_string())).collect();
    for (ends, ack_mode) in [(&["src"][..], "on-confirm"), (&["dest"], "on-publish"), (&["src", "dest"], "on-confirm")]
    {
        let properties =
            BasicProperties::default().with_message_id("id".into()).with_headers(table([("colour", text("red"))]));
        for body in sent.iter().map(String::as_str).chain(["stays"]) {
            c.publish_with(publish("", "a"), properties.clone(), body);
        }
        shovel(
            &node,
            "s",
            &over_amqp10(&node, &node, ends, json!({"src-delete-after": sent.len(), "ack-mode": ack_mode})),
        );
        eventually("it is gone", || !node.ctl_ok(&["list_parameters"]).contains("shovel"));
        eventually("all are there", || ready(&node, "b") == sent.len() && ready(&node, "a") == 1);
        for body in &sent {
            let message = c.get("b").expect("a message");
            assert!(message.text() == body, "{ends:?}: {body:.10}");
            assert_eq!(message.properties.message_id(), properties.message_id());
            assert_eq!(
                message.properties.headers().as_ref().and_then(|all| all.inner().get("colour")),
                Some(&text("red"))
            );
        }
        assert_eq!(c.take_text("a").as_deref(), Some("stays"));
    }
}

#[test]
fn a_destination_of_amqp_1_0_that_is_missing_full_or_killed_loses_nothing() {
    let (from, mut to) = (Node::start(), Node::start());
    let mut c = durable(&from, "a");
    (1..=MANY).for_each(|number| _ = c.publish("", "a", number.to_string()));
    let define = |to: &Node| {
        let more = json!({"reconnect-delay": 0.1, "src-prefetch-count": 20, "dest-add-forward-headers": true,
                          "dest-properties": {"content_type": "text/plain", "unknown": 1}, "dest-application-properties": {"site": "north"}});
        shovel(&from, "s", &over_amqp10(&from, to, &["src", "dest"], more));
    };
    define(&to);
    eventually("it says why it does not run", || from.ctl_ok(&["shovel_status"]).contains("amqp:not-found"));
    to.ctl_ok(&["set_policy", "short", "b", r#"{"max-length": 100, "overflow": "reject-publish"}"#]);
    durable(&to, "b");
    eventually("the destination is full", || ready(&to, "b") == 100);
    to.ctl_ok(&["clear_policy", "short"]);
    eventually("more arrive", || ready(&to, "b") > 100);
    to.restart();
    define(&to);
    eventually("the source is empty", || from.ctl_ok(&["list_queues", "messages", "-s"]).trim() == "0");
    let mut c = Wire::open(&to);
    let first = c.get("b").expect("a message");
    let said = format!("{:?}", first.properties);
    assert!(["text/plain", "site", "x-opt-shovel-name"].iter().all(|part| said.contains(part)), "{said}");
    let all: BTreeSet<String> = bodies(&to, "b").into_iter().chain([first.text().to_owned()]).collect();
    assert_eq!(all.len() as u64, MANY);
}

#[test]
fn a_shovel_among_definitions_finds_their_queues_as_they_are_defined() {
    let node = Node::start_with("message_log.sync_delay = 20\n");
    let queue =
        |name, kind| json!({"name": name, "durable": true, "auto_delete": false, "arguments": {"x-queue-type": kind}});
    let value = json!({"src-uri": "amqp://", "src-queue": "from", "dest-uri": "amqp://", "dest-queue": "to",
                       "src-consumer-args": {"x-stream-offset": "first"}});
    let definitions = json!({
        "parameters": [{"component": "shovel", "name": "s", "value": value}],
        "policies": [{"name": "p", "pattern": "^other", "definition": {"max-length": 1}}],
        "queues": [queue("from", "stream"), queue("to", "quorum")],
    });
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("definitions.json");
    std::fs::write(&file, definitions.to_string()).expect("written");
    node.ctl_ok(&["import_definitions", file.to_str().expect("text")]);
    let listed = node.ctl_ok(&["list_queues", "-s", "name", "type"]);
    assert_eq!(listed.lines().collect::<BTreeSet<_>>(), ["from\tstream", "to\tquorum"].into());
    let mut c = Wire::open(&node);
    c.publish("", "from", "m");
    eventually("it is moved", || ready(&node, "to") == 1);
}

#[test]
fn an_auto_delete_source_stays_until_it_is_empty_and_its_shovel_is_deleted() {
    let node = Node::start();
    let mut client = Wire::open(&node);
    client.call(queue_declare("auto").with(|m| (m.durable, m.auto_delete) = (true, true)));
    client.publish("", "auto", "kept").has_ready("auto", 1);
    client.close();
    node.ctl_ok(&["pause_queue", "auto"]);
    let value = json!({"src-uri": "amqp://", "src-queue": "auto", "dest-uri": "amqp://", "dest-queue": "in", "reconnect-delay": 0.1});
    let consumers = || node.ctl_ok(&["list_queues", "name", "consumers"]);
    shovel(&node, "s", &value);
    for (runs, command) in
        (1..).zip([["restart_shovel", "s"], ["close_all_connections", "test"], ["delete_shovel", "s"]])
    {
        eventually("the shovel consumes", || {
            node.log().matches("shovel connected").count() >= runs && consumers().contains("auto\t1")
        });
        assert_eq!(ready(&node, "auto"), 1);
        node.ctl_ok(&command);
    }
    eventually("the shovel reports the queue", || node.log().contains("auto-delete source queue remains"));
    node.ctl_ok(&["resume_queue", "auto"]);
    shovel(&node, "s", &value);
    eventually("the message arrives", || ready(&node, "in") == 1);
    node.ctl_ok(&["delete_shovel", "s"]);
    eventually("the empty queue is deleted", || !consumers().contains("auto"));
}
