//! Details of the HTTP API that tools written for RabbitMQ 4.3 depend on.

use serde_json::{Value, json};
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::consume;
use warrenmq_tests::{Http, Node, Wire, eventually};

const PUBLISH: &str = "/api/exchanges/%2F/amq.default/publish";
const QUORUM: &str = r#"{"durable": true, "arguments": {"x-queue-type": "quorum"}}"#;

fn start() -> (Node, Http) {
    let node = Node::start_with(WITH_API);
    let http = Http::of(&node);
    (node, http)
}

fn post(http: &Http, path: &str, body: &str) {
    let response = http.ask("POST", path, body);
    assert_eq!(response.status, 200, "{response:?}");
}

fn message(queue: &str, payload: &str) -> String {
    json!({"routing_key": queue, "properties": {}, "payload": payload, "payload_encoding": "string"}).to_string()
}

#[test]
fn errors_have_the_status_and_reason_of_rabbitmq() {
    let (_node, http) = start();
    let permissions = r#"{"configure": "", "write": "", "read": ""}"#;
    for (method, path, body, status, reason) in [
        ("PUT", "/api/permissions/%2F/nobody", permissions, 400, "vhost_or_user_not_found"),
        ("PUT", "/api/permissions/nowhere/guest", permissions, 400, "vhost_or_user_not_found"),
        ("PUT", "/api/topic-permissions/nowhere/guest", "{}", 400, "vhost_or_user_not_found"),
        ("PUT", "/api/vhosts/v", r#"{"default_queue_type": "odd"}"#, 400, "odd is not a valid queue type"),
        ("PUT", "/api/queues/%2F/q", r#"{"node": "a@b"}"#, 400, "Node a@b is not a cluster member"),
        ("PUT", "/api/exchanges/%2F/e", r#"{"type": "x-odd"}"#, 400, "unknown exchange type 'x-odd'"),
        ("PUT", "/api/queues/%2F/q", r#"{"passive": true}"#, 404, "no queue 'q' in vhost '/'"),
        ("PUT", "/api/exchanges/%2F/e", r#"{"passive": true}"#, 404, "no exchange 'e' in vhost '/'"),
        ("POST", "/api/queues/%2F/none/actions", "{}", 404, "queue_not_found"),
    ] {
        let response = http.ask(method, path, body);
        assert_eq!((response.status, response.reason().as_str()), (status, reason), "{method} {path}");
    }
    assert_eq!(http.ask("GET", "/api/queues/%2F/%zz", "").status, 400);
    assert_eq!(http.ask("POST", "/api/unknown", "").status, 405);
    assert_eq!(http.get("/api/exchanges/%2F/none/bindings/source"), json!([]));
}

#[test]
fn conditional_requests_use_the_entity_tag_and_the_existence_of_the_target() {
    let (_node, http) = start();
    let first = http.ask("GET", "/api/definitions", "");
    let condition = format!("if-none-match: {}\r\n", first.header("etag").expect("an entity tag"));
    assert_eq!(http.ask_with("GET", "/api/definitions", &condition, "").status, 304);
    let put = |condition| http.ask_with("PUT", "/api/queues/%2F/q", condition, "{}").status;
    assert_eq!([put("if-match: *\r\n"), put("if-none-match: *\r\n"), put("if-none-match: *\r\n")], [412, 201, 412]);
    assert_eq!(http.ask_with("GET", "/api/definitions", &condition, "").status, 200);
}

#[test]
fn a_quorum_queue_reports_its_limits_clients_and_requeued_messages() {
    let (node, http) = start();
    http.done("PUT", "/api/queues/%2F/q", QUORUM);
    let mut client = Wire::open(&node);
    client.publish("", "q", "one");
    client.has_ready("q", 1);
    post(&http, "/api/queues/%2F/q/get", r#"{"count": 1, "ackmode": "ack_requeue_true", "encoding": "auto"}"#);
    let fields = "/api/queues/%2F/q?columns=delivery_limit,delayed_retry,messages_ready_returned,publishers";
    let expected =
        json!({"delivery_limit": 20, "delayed_retry": "disabled", "messages_ready_returned": 1, "publishers": 1});
    eventually("the requeued message is counted", || http.get(fields) == expected);

    let tag = || http.get("/api/queues/detailed")[0]["single_active_consumer_tag"].clone();
    assert_eq!(tag(), Value::Null);
    client.call(consume("q", "reader"));
    eventually("the detailed listing names the consumer", || tag() == "reader");
}

#[test]
fn unconfirmed_dead_letters_are_counted() {
    let (_node, http) = start();
    let arguments = json!({
        "x-queue-type": "quorum", "x-dead-letter-exchange": "missing", "x-dead-letter-strategy": "at-least-once",
        "x-overflow": "reject-publish",
    });
    http.done("PUT", "/api/queues/%2F/q", &json!({"durable": true, "arguments": arguments}).to_string());
    post(&http, PUBLISH, &message("q", "12345"));
    post(&http, "/api/queues/%2F/q/get", r#"{"count": 1, "ackmode": "reject_requeue_false", "encoding": "auto"}"#);
    eventually("the message waits for its exchange", || {
        http.get("/api/queues/%2F/q?columns=messages_dlx,message_bytes_dlx")
            == json!({"messages_dlx": 1, "message_bytes_dlx": 5})
    });
}

#[test]
fn publishing_is_refused_during_a_resource_alarm() {
    let (node, http) = start();
    http.done("PUT", "/api/queues/%2F/q", "{}");
    let alarms = || http.ask("GET", "/api/health/checks/alarms", "").status;
    node.ctl_ok(&["set_vm_memory_high_watermark", "0"]);
    eventually("the alarm is set", || alarms() == 503);
    assert_eq!(http.ask("POST", PUBLISH, &message("q", "refused")).status, 503);
    node.ctl_ok(&["set_vm_memory_high_watermark", "0.9"]);
    eventually("the alarm is cleared", || alarms() == 200);
    post(&http, PUBLISH, &message("q", "accepted"));
    assert_eq!(http.get("/api/queues/%2F/q")["messages"], 1);
}

#[test]
fn a_new_user_gets_its_limits_and_permissions_and_can_be_protected() {
    let (node, http) = start();
    let mut user = json!({
        "password": "anna", "tags": "management,protected", "limits": {"max-channels": 3},
        "permissions": {"/": {"configure": "[", "write": "", "read": ""}},
    });
    assert_eq!(http.ask("PUT", "/api/users/anna", &user.to_string()).status, 400);
    assert_eq!(http.ask("GET", "/api/users/anna", "").status, 404, "an invalid request creates nothing");
    user["permissions"]["/"]["configure"] = "^a".into();
    http.done("PUT", "/api/users/anna", &user.to_string());
    assert_eq!(http.get("/api/permissions/%2F/anna")["configure"], "^a");
    let anna = http.by("anna:anna");
    assert_eq!(anna.get("/api/user-limits/anna")[0]["value"], user["limits"]);
    assert_eq!(anna.ask("GET", "/api/user-limits/guest", "").status, 401);

    assert_eq!(http.ask("PUT", "/api/users/anna", r#"{"tags": ""}"#).status, 400);
    assert_eq!(http.ask("DELETE", "/api/users/anna", "").status, 400);
    http.done("POST", "/api/users/bulk-delete", r#"{"users": ["anna"]}"#);
    assert_eq!(anna.get("/api/whoami")["name"], "anna");
    node.ctl_ok(&["delete_user", "anna"]);
    assert_eq!(http.ask("GET", "/api/users/anna", "").status, 404);
}

#[test]
fn virtual_host_limits_are_exported_as_parameters() {
    let (_node, http) = start();
    http.done("PUT", "/api/vhost-limits/%2F/max-queues", r#"{"value": 7}"#);
    let parameter = json!({"vhost": "/", "component": "vhost-limits", "name": "limits", "value": {"max-queues": 7}});
    assert_eq!(http.get("/api/definitions")["parameters"], json!([parameter]));
}
