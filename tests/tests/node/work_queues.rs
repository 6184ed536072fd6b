//! Message groups, delivery rates, pauses and queue updates on one node.

use std::process::Command;

use amq_protocol::protocol::{BasicProperties, channel, confirm};
use amq_protocol::types::{AMQPValue, FieldTable};
use serde_json::{Value, json};
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::{
    ack, consume, exchange_declare, publish, qos, queue_bind, queue_declare, queue_purge, reject, table, text,
};
use warrenmq_tests::mqtt::{self, Connect, Publish};
use warrenmq_tests::node::binary;
use warrenmq_tests::work_queues::{
    assert_eligible, assert_paused_and_updated, by_tenant, create_paused_and_updated, declare, enqueue,
};
use warrenmq_tests::{Http, Node, Wire, With, eventually, stomp, wire10};

const JOBS: &str = "/api/queues/%2F/jobs";

fn start(config: &str) -> (Node, Http) {
    let node = Node::start_with(&format!("{WITH_API}{config}"));
    let http = Http::of(&node);
    (node, http)
}

fn update(http: &Http, queue: &str, arguments: &Value) -> u16 {
    http.ask("PATCH", &format!("/api/queues/%2F/{queue}"), &json!({"arguments": arguments}).to_string()).status
}

#[track_caller]
fn assert_refused(node: &Node, arguments: FieldTable) {
    let mut client = Wire::open(node);
    client.send(queue_declare("jobs").with(|m| (m.durable, m.arguments) = (true, arguments)));
    assert_eq!(client.expect::<channel::Close>().reply_code, 406);
}

#[test]
fn a_policy_groups_the_backlog_and_operators_see_the_groups() {
    let (node, http) = start("prometheus.tcp.ip = 127.0.0.1\nprometheus.tcp.port = 0\n");
    for durable in [true, false] {
        let mut client = Wire::open(&node);
        client.call(queue_declare("jobs").with(|m| m.durable = durable));
        enqueue(&node, "jobs", "a:1 a:2 a:3 b:1 x y");
        assert_eq!(http.ask("GET", &format!("{JOBS}/groups"), "").status, 400);
        node.ctl_ok(&["set_policy", "fair", "jobs", r#"{"message-group-by": "header:tenant"}"#]);
        eventually("the backlog is indexed", || http.get(&format!("{JOBS}/groups"))["complete"] == true);
        assert_eligible(&mut client, "jobs", &["a:1", "b:1", "x", "y"]);
        let groups = json!([
            {"key": "a", "messages_ready": 2, "messages_unacknowledged": 1},
            {"key": null, "messages_ready": 0, "messages_unacknowledged": 2},
        ]);
        assert_eq!(
            http.get(&format!("{JOBS}/groups?count=2")),
            json!({"groups": groups, "group_count": 3, "complete": true})
        );
        assert_eq!(node.ctl_ok(&["list_message_groups", "-s", "jobs", "--count", "1"]), "a\t2\t1\n");

        (0..2).for_each(|_| http.done("PUT", &format!("{JOBS}/pause"), ""));
        client.call(consume("jobs", "worker"));
        client.send(reject(1, true));
        assert_eligible(&mut client, "jobs", &[]);
        eventually("the pause and the groups are reported", || {
            let metrics = Http::told(&node, "metrics for Prometheus").ask("GET", "/metrics", "").body;
            metrics.contains("\nwarrenmq_queue_paused 1\n")
                && metrics.contains("\nwarrenmq_queue_message_groups 3\n")
                && http.get("/api/problems").to_string().contains("queue_paused")
        });
        http.done("PUT", &format!("{JOBS}/resume"), "");
        assert_eq!(client.delivery().text(), "a:1");
        assert_eq!(client.send(ack(5)).delivery().text(), "a:2");
        http.done("DELETE", JOBS, "");
        http.done("DELETE", "/api/policies/%2F/fair", "");
    }
}

#[test]
fn rates_from_stomp_headers_and_operator_policies_limit_deliveries() {
    let node = stomp::start("");
    let headers = "x-message-group-by:header:tenant\nx-message-group-concurrency:-1\nx-message-group-rate:1/h";
    stomp::Stomp::open(&node).call_with("SEND", &format!("destination:/queue/jobs\ntenant:a\n{headers}"), "a:1");
    enqueue(&node, "jobs", "a:2 b:1");
    assert_eligible(&mut Wire::open(&node), "jobs", &["a:1", "b:1"]);

    node.ctl_ok(&["set_operator_policy", "slow", "mail", r#"{"delivery-rate": "1/h"}"#]);
    declare(&node, "mail", table([("x-delivery-rate", text("1000000/s"))]));
    enqueue(&node, "mail", "x y");
    assert_eligible(&mut Wire::open(&node), "mail", &["x"]);
}

#[test]
fn a_persistent_mqtt_session_keeps_its_order_under_a_group_policy() {
    let node = mqtt::start("");
    node.ctl_ok(&["set_policy", "fair", "", r#"{"message-group-by": "routing_key"}"#]);
    let _member = Connect::persistent("member").to(&node).subscribed("$share/workers/#", 1);
    let mut device = Connect::persistent("device").to(&node).subscribed("#", 2);
    let (mut publisher, bodies) = (Connect::clean("publisher").to(&node), ["a:1", "a:2", "b:1"]);
    for body in bodies {
        publisher.publish(&Publish::new(&body[..1], body, 2));
    }
    for body in bodies {
        assert_eq!(device.peek().payload, body.as_bytes());
    }
    eventually("the shared subscription has groups", || {
        node.ctl_ok(&["list_message_groups", "-s", "mqtt-subscription-$share/workers/#-shared"]) == "a\t1\t1\nb\t0\t1\n"
    });
}

#[test]
fn an_amqp10_drain_receives_the_eligible_messages_and_waits_for_no_others() {
    use wire10::{NULL, YES, ZERO, frame, list, node_at, string};
    let node = Node::start();
    declare(&node, "jobs", by_tenant());
    enqueue(&node, "jobs", "a:1 a:2");
    let (mut client, source) = (wire10::Client::begin(&node), node_at(0x28, "/queues/jobs"));
    let attach = frame(0, &list(0x12, &[&string("in"), ZERO, YES, NULL, NULL, &source, &node_at(0x29, "here")]));
    let drain = |limit: u8| {
        frame(0, &list(0x13, &[ZERO, b"\x52\x64", ZERO, b"\x52\x64", ZERO, ZERO, &[0x52, limit], NULL, YES]))
    };
    client.send(&[attach, drain(1)].concat());
    assert!(wire10::contains(&client.next(0x14), "a:1"));
    // These would take minutes if each waited for its timeout.
    client.send(&(2..=u8::MAX).flat_map(drain).chain(frame(0, &list(0x16, &[ZERO, YES]))).collect::<Vec<_>>());
    eventually("the link is detached", || node.ctl_ok(&["list_queues", "-s", "consumers"]) == "0\n");
}

#[test]
fn invalid_values_and_streams_are_refused() {
    let (node, http) = start("");
    for (key, values) in [
        ("message-group-by", json!(["", "header:", "tenant", 1, format!("header:{}", "h".repeat(256))])),
        ("message-group-concurrency", json!([0, -2, "1", 1.5])),
        ("message-group-rate", json!(["0/s", "1/d", 5])),
        ("delivery-rate", json!(["-1/s", "+1/s", "1.5/s", "/s", "1", "99999999999999999999/h"])),
    ] {
        for value in values.as_array().expect("a list") {
            let body = json!({"pattern": "", "definition": {key: value}});
            assert_eq!(http.ask("PUT", "/api/policies/%2F/p", &body.to_string()).status, 400, "{body}");
            let body = json!({"arguments": {format!("x-{key}"): value}});
            assert_eq!(http.ask("PUT", JOBS, &body.to_string()).status, 400, "{body}");
        }
    }
    assert_refused(&node, by_tenant().with(|all| _ = all.insert("x-queue-type".into(), text("stream"))));
    assert_eq!((http.ask("PUT", &format!("{JOBS}/pause"), "").status, update(&http, "jobs", &json!({}))), (404, 404));
    declare(&node, "jobs", table([("x-queue-type", text("stream"))]));
    assert_eq!(http.ask("PUT", &format!("{JOBS}/pause"), "").status, 400);
    assert_eq!(http.ask("GET", &format!("{JOBS}/groups"), "").status, 400);
    assert_eq!(update(&http, "jobs", &json!({"x-queue-type": null})), 400);
    assert_eq!(update(&http, "jobs", &json!({"x-max-age": "1D"})), 204);
}

#[test]
fn a_refused_update_changes_nothing() {
    let (node, http) = start("");
    let mut client = Wire::open(&node);
    declare(&node, "jobs", FieldTable::default());
    client.call(queue_declare("transient"));
    client.call(exchange_declare("nearby", "x-local-random"));
    client.call(queue_bind("jobs", "nearby", ""));
    client.call(consume("jobs", "only").with(|m| m.exclusive = true));
    let before = http.get("/api/definitions");
    assert_eq!(update(&http, "transient", &json!({"x-max-length": 1})), 400);
    for invalid in [
        json!([]),
        json!({"x-message-ttl": "soon"}),
        json!({"x-delivery-limit": 1}),
        json!({"x-queue-type": "stream"}),
        json!({"x-queue-type": "quorum"}),
        json!({"x-message-deduplication": true}),
        json!({"x-single-active-consumer": true}),
    ] {
        assert_eq!(update(&http, "jobs", &invalid), 400, "{invalid}");
    }
    node.ctl_ok(&["add_user", "anna", "p"]);
    node.ctl_ok(&["set_user_tags", "anna", "management"]);
    for [write, read] in [["", "jobs"], ["dead", ""]] {
        node.ctl_ok(&["set_permissions", "anna", "jobs", write, read]);
        assert_eq!(update(&http.by("anna:p"), "jobs", &json!({"x-dead-letter-exchange": "dead"})), 401);
    }
    assert_eq!(http.get("/api/definitions")["queues"], before["queues"]);
    assert_eq!(update(&http.by("anna:p"), "jobs", &json!({"x-max-length": 1})), 204);
}

#[test]
fn the_current_and_the_previous_declaration_succeed() {
    let length = |max| table([("x-max-length", AMQPValue::LongInt(max))]);
    let quorum = |max| length(max).with(|all| _ = all.insert("x-queue-type".into(), text("quorum")));
    for config in [
        "",
        "default_queue_type = classic\n",
        "quorum_queue.property_equivalence.relaxed_checks_on_redeclaration = true\n",
    ] {
        let (node, http) = start(config);
        declare(&node, "jobs", length(1));
        // The second update changes nothing.
        for _ in 0..2 {
            assert_eq!(update(&http, "jobs", &json!({"x-queue-type": "quorum", "x-max-length": 2})), 204);
            declare(&node, "jobs", quorum(2));
            declare(&node, "jobs", length(1));
            assert_refused(&node, quorum(1));
        }
        assert_eq!(update(&http, "jobs", &json!({"x-max-length": 3})), 204);
        assert_refused(&node, length(1));
    }
}

#[test]
fn concurrent_updates_are_all_merged() {
    let (node, http) = start("");
    declare(&node, "jobs", FieldTable::default());
    std::thread::scope(|scope| {
        for (name, http) in ["a", "b", "c", "d"].map(|name| (name, &http)) {
            scope.spawn(move || assert_eq!(update(http, "jobs", &json!({name: 1})), 204));
        }
    });
    assert_eq!(http.get(JOBS)["arguments"], json!({"a": 1, "b": 1, "c": 1, "d": 1, "x-queue-type": "classic"}));
}

#[test]
fn a_new_type_applies_to_the_backlog_on_disk_and_to_existing_consumers() {
    let (mut node, _) = start("");
    declare(&node, "jobs", FieldTable::default());
    let mut client = Wire::open(&node);
    client.call(confirm::Select::default());
    for priority in [1, 2, 9, 5] {
        client.publish_with(
            publish("", "jobs"),
            BasicProperties::default().with_priority(priority),
            priority.to_string(),
        );
    }
    client.all_confirmed(1..=4);
    node.ctl_ok(&["set_policy", "--apply-to", "quorum_queues", "once", "", r#"{"delivery-limit": 0}"#]);
    node.restart();
    let (mut client, http) = (Wire::open(&node), Http::of(&node));
    client.call(qos(1));
    client.call(consume("jobs", "worker"));
    assert_eq!(client.delivery().text(), "1");
    assert_eq!(update(&http, "jobs", &json!({"x-queue-type": "quorum"})), 204);
    assert_eq!(client.send(reject(1, true)).delivery().text(), "9");
    eventually("the consumer has the timeout of quorum queues", || {
        http.get("/api/consumers")[0]["consumer_timeout"] == 1_800_000
    });
    assert_eq!(update(&http, "jobs", &json!({"x-queue-type": null})), 204);
    assert_eligible(&mut client, "jobs", &["2", "5"]);
}

#[test]
fn routes_through_existing_bindings_have_the_new_overflow_behaviour() {
    let (node, http) = start("");
    declare(&node, "jobs", FieldTable::default());
    enqueue(&node, "jobs", "x y");
    Wire::open(&node).call(queue_bind("jobs", "amq.direct", "key"));
    assert_eq!(update(&http, "jobs", &json!({"x-max-length": 1, "x-overflow": "reject-publish"})), 204);
    let mut client = wire10::Client::begin(&node);
    client.attach_sender("/exchanges/amq.direct/key");
    client.frame();
    assert!(wire10::contains(&client.transfer(b"\0\x53\x75\xa0\x01z"), "exceeded maximum length"));
}

#[test]
fn events_name_the_user() {
    let (node, http) = start("");
    declare(&node, "jobs", FieldTable::default());
    let mut listener = Wire::open(&node);
    listener.call(queue_declare("events"));
    listener.call(consume("events", "listener"));
    listener.call(queue_bind("events", "amq.rabbitmq.event", "queue.*"));
    (0..2).for_each(|_| http.done("PUT", &format!("{JOBS}/pause"), ""));
    node.ctl_ok(&["resume_queue", "jobs"]);
    update(&http, "jobs", &json!({"x-max-length": 1}));
    Wire::open(&node).call(queue_purge("jobs"));
    node.ctl_ok(&["purge_queue", "jobs"]);
    for (key, user) in
        [("paused", "guest"), ("resumed", "rmq-cli"), ("updated", "guest"), ("purged", "guest"), ("purged", "rmq-cli")]
    {
        let event = listener.delivery();
        let headers = event.properties.headers().clone().unwrap_or_default();
        assert_eq!(event.method.routing_key.as_str(), format!("queue.{key}"));
        assert_eq!(headers.inner().get("user_who_performed_action"), Some(&text(user)), "{key}");
    }
}

#[test]
fn pauses_and_updates_survive_a_restart_a_restore_and_an_import() {
    let (mut node, http) = start("");
    create_paused_and_updated(&node, "in-snapshot");
    declare(&node, "filler", FieldTable::default());
    let mut number = 0;
    eventually("the metadata log is compacted", || {
        number += 1;
        assert_eq!(update(&http, "filler", &json!({"padding": format!("{number:60000}")})), 204);
        let files = std::fs::read_dir(node.data_dir().join("snapshots")).expect("a directory").flatten();
        let snapshots =
            files.map(|file| file.path()).filter(|path| path.extension().is_some_and(|it| it == "snapshot"));
        snapshots.flat_map(std::fs::read).any(|bytes| wire10::contains(&bytes, "filler"))
    });
    create_paused_and_updated(&node, "in-log");
    let definitions = http.get("/api/definitions/%2F").to_string();
    node.restart();

    let (restored, path) = (Node::start(), node.directory().join("backup"));
    for (words, node) in [(["backup", "--to"], &node), (["restore", "--from"], &restored)] {
        let output = Command::new(binary()).args(words).arg(&path).arg("--data-dir").arg(node.data_dir()).output();
        assert!(output.as_ref().is_ok_and(|output| output.status.success()), "{output:?}");
    }
    assert_paused_and_updated(&node, "in-snapshot");
    assert_paused_and_updated(&node, "in-log");
    assert_paused_and_updated(&restored, "in-log");

    node.ctl_ok(&["delete_queue", "in-log"]);
    Http::of(&node).done("POST", "/api/definitions/%2F", &definitions);
    enqueue(&node, "in-log", "a:1 a:2 b:1");
    assert_paused_and_updated(&node, "in-log");
    assert_eq!(
        Http::of(&node).get("/api/queues/%2F/in-snapshot")["paused"],
        false,
        "an import changes no existing queue"
    );
}
