//! The audit trail of a single node.

use std::process::Command;

use serde_json::json;
use warrenmq_tests::audit::{AuditTrail, WITH_AUDIT_FILE, summaries};
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::node::binary;
use warrenmq_tests::{Http, Node, eventually};

const SECRET: &str = "hunter2";
const MESSAGE: &str = r#"{"routing_key": "q", "payload": "hunter2", "payload_encoding": "string", "properties": {}}"#;
const DELAYED_EXCHANGE: &str =
    r#"{"type": "x-delayed-message", "durable": true, "arguments": {"x-delayed-type": "direct"}}"#;
const DELAYED_MESSAGE: &str = r#"{"routing_key": "q", "payload": "hunter2", "payload_encoding": "string",
    "properties": {"headers": {"x-delay": 3600000}}}"#;

fn start() -> (Node, Http) {
    let node = Node::start_with(&format!("{WITH_API}{WITH_AUDIT_FILE}"));
    let http = Http::of(&node);
    (node, http)
}

#[test]
fn each_http_operation_is_logged_once_with_its_user_and_without_secrets() {
    let (node, http) = start();
    let mut trail = AuditTrail::of(&node);
    let publish = ("POST", "exchanges/v/amq.default/publish", MESSAGE, &[][..]);
    let requests: &[(&str, &str, &str, &[&str])] = &[
        ("PUT", "users/u", r#"{"password": "hunter2", "tags": "administrator"}"#, &["user.create u"]),
        ("PUT", "users/u", r#"{"password": "hunter22", "tags": ""}"#, &["user.update u"]),
        ("PUT", "vhosts/v", "{}", &["vhost.create v", "permission.set guest"]),
        ("PUT", "permissions/v/u", r#"{"configure": "", "write": "", "read": ".*"}"#, &["permission.set u"]),
        (
            "PUT",
            "topic-permissions/v/u",
            r#"{"exchange": "amq.topic", "write": "", "read": ""}"#,
            &["topic_permission.set u"],
        ),
        ("PUT", "user-limits/u/max-channels", r#"{"value": 1}"#, &["user_limits.set u"]),
        ("PUT", "policies/v/p", r#"{"pattern": "^x", "definition": {"max-length": 5}}"#, &["policy.set p"]),
        ("DELETE", "policies/v/p", "", &["policy.clear p"]),
        (
            "PUT",
            "parameters/federation-upstream/v/f",
            r#"{"value": {"uri": "amqp://u:hunter2@"}}"#,
            &["parameter.set f"],
        ),
        ("PUT", "global-parameters/g", r#"{"value": "hunter2"}"#, &["global_parameter.set g"]),
        ("POST", "definitions", r#"{"users": [{"name": "i", "password": "hunter2", "tags": []}]}"#, &["user.create i"]),
        ("GET", "definitions", "", &["definitions.export"]),
        ("PUT", "queues/v/q", r#"{"durable": true}"#, &[]),
        ("PUT", "queues/v/q/pause", "", &["queue.pause q"]),
        ("PUT", "queues/v/q/pause", "", &[]),
        ("PUT", "queues/v/q/resume", "", &["queue.resume q"]),
        ("PATCH", "queues/v/q", r#"{"arguments": {"x-max-length": 9}}"#, &["queue.update q"]),
        ("PUT", "exchanges/v/d", DELAYED_EXCHANGE, &[]),
        ("POST", "exchanges/v/d/publish", DELAYED_MESSAGE, &[]),
        ("GET", "exchanges/v/d/messages", "", &["messages.browse d"]),
        (
            "POST",
            "exchanges/v/d/messages/actions",
            r#"{"action": "reschedule", "filter": {"text": "hunter2"}, "delay": 7200000}"#,
            &["messages.reschedule d"],
        ),
        publish,
        ("GET", "queues/v/q/messages", "", &["messages.browse q"]),
        (
            "POST",
            "queues/v/q/get",
            r#"{"count": 1, "ackmode": "ack_requeue_false", "encoding": "auto"}"#,
            &["messages.get q"],
        ),
        publish,
        ("DELETE", "queues/v/q/contents", "", &["queue.purge q"]),
        publish,
        (
            "POST",
            "queues/v/q/messages/actions",
            r#"{"action": "delete", "filter": {"text": "hunter2"}}"#,
            &["messages.delete q"],
        ),
        ("PUT", "exchanges/v/e", r#"{"type": "direct"}"#, &[]),
        ("POST", "bindings/v/e/e/q/q", r#"{"routing_key": "k"}"#, &[]),
        ("DELETE", "bindings/v/e/e/q/q/k", "", &["binding.delete q"]),
        ("DELETE", "exchanges/v/e", "", &["exchange.delete e"]),
        ("DELETE", "queues/v/q", "", &["queue.delete q"]),
        ("DELETE", "permissions/v/u", "", &["permission.clear u"]),
        ("DELETE", "vhosts/v", "", &["vhost.delete v"]),
        ("DELETE", "users/u", "", &["user.delete u"]),
    ];
    for (method, path, body, _) in requests {
        let answer = http.ask(method, &format!("/api/{path}"), body);
        assert!(answer.status < 300, "{method} {path}: {}", answer.body);
    }
    let records = trail.take();
    assert_eq!(summaries(&records), Vec::from_iter(requests.iter().flat_map(|request| request.3.iter().copied())));
    for record in &records {
        assert_eq!(
            json!([record["user"], record["source"], record["entry_point"]]),
            json!(["guest", "127.0.0.1", "http"])
        );
        assert_ne!(record["outcome"], "unknown", "{record}");
        assert!(!record.to_string().contains(SECRET), "{record}");
    }
    assert_eq!(records[0]["details"], r#"{"password":"set","tags":["administrator"]}"#);
    let purge = records.iter().find(|record| record["action"] == "queue.purge").expect("it is listed above");
    assert_eq!(json!([purge["vhost"], purge["details"]]), json!(["v", r#"{"messages":1}"#]));
}

#[test]
fn cli_operations_name_the_system_user_and_refusals_are_not_logged() {
    let (node, http) = start();
    let mut trail = AuditTrail::of(&node);
    http.done("PUT", "/api/queues/%2F/q", r#"{"durable": true}"#);
    http.done("PUT", "/api/exchanges/%2F/e", r#"{"type": "direct"}"#);
    assert_eq!(http.ask("POST", "/api/exchanges/%2F/amq.default/publish", MESSAGE).status, 200);
    assert_eq!(http.ask("DELETE", "/api/queues/%2F/q?if-empty=true", "").status, 400);
    node.ctl_fails(&["delete_queue", "q", "--if-empty"]);
    node.ctl(&["delete_user", "missing"]);
    node.ctl_fails(&["reset"]);
    let transfer = |words: &[&str]| {
        let mut command = Command::new(binary());
        command.args(words).arg(node.directory().join("backup")).arg("--data-dir").arg(node.data_dir());
        assert!(command.output().expect("the binary runs").status.success());
    };
    transfer(&["backup", "--to"]);
    node.ctl_ok(&["purge_queue", "q"]);
    node.ctl_ok(&["delete_queue", "q"]);
    transfer(&["restore", "--if-exists", "skip", "--from"]);
    node.ctl_ok(&["eval", r#"rabbit_exchange:delete({resource, <<"/">>, exchange, <<"e">>}, false, <<"x">>)."#]);
    let records = trail.take();
    assert_eq!(
        summaries(&records),
        ["backup.create", "queue.purge q", "queue.delete q", "backup.restore", "exchange.delete e"]
    );
    let actor = json!(["rmq-cli", format!("uid {}", rustix::process::geteuid().as_raw()), "cli"]);
    for record in &records {
        assert_eq!(json!([record["user"], record["source"], record["entry_point"]]), actor);
    }
}

#[test]
fn a_name_cannot_forge_a_field_or_a_line() {
    let node = Node::start();
    node.ctl_ok(&["add_user", "x\" user=\"root\"\naudit", SECRET]);
    eventually("the name is escaped", || node.log().contains(r#"name="x\" user=\"root\"\naudit""#));
    assert!(!node.log().contains("user=\"root\""));
}

#[test]
fn a_configured_audit_level_overrides_the_log_level_and_set_log_level() {
    let node = Node::start_with(&format!("{WITH_AUDIT_FILE}log.file.level = error\nlog.audit.level = info\n"));
    node.ctl_ok(&["set_log_level", "none"]);
    node.ctl_ok(&["add_vhost", "v"]);
    assert_eq!(summaries(&AuditTrail::of(&node).take()), ["log_level.set", "vhost.create v"]);
}

#[test]
fn set_log_level_marks_both_ends_of_a_gap_in_the_trail() {
    let (node, _) = start();
    node.ctl_ok(&["set_log_level", "none"]);
    node.ctl_ok(&["set_log_level", "info"]);
    let details = Vec::from_iter(AuditTrail::of(&node).take().iter().map(|record| record["details"].clone()));
    assert_eq!(details, [r#"{"level":"none"}"#, r#"{"level":"info"}"#]);
}

#[test]
fn reading_the_examples_of_another_users_dry_run_is_logged() {
    let (node, http) = start();
    http.done("PUT", "/api/users/u", r#"{"password": "p", "tags": "monitoring"}"#);
    http.done("PUT", "/api/permissions/%2F/u", r#"{"configure": "", "write": "", "read": ".*"}"#);
    http.done("PUT", "/api/queues/%2F/q", r#"{"durable": true}"#);
    assert_eq!(http.ask("POST", "/api/exchanges/%2F/amq.default/publish", MESSAGE).status, 200);
    let dry_run = r#"{"action": "delete", "filter": {}, "dry_run": true}"#;
    let action = http.ask("POST", "/api/queues/%2F/q/messages/actions", dry_run).json();
    let path = format!("/api/message-actions/{}", action["id"].as_str().expect("an ID"));
    let mut trail = AuditTrail::of(&node);
    trail.take();

    eventually("the dry run has an example", || http.get(&path).to_string().contains(SECRET));
    let reads_payload = |path: &str| http.by("u:p").get(path).to_string().contains(SECRET);
    assert!(reads_payload(&path) && reads_payload("/api/message-actions"));
    assert!(!reads_payload("/api/message-actions?examples=false"));
    let records = trail.take();
    assert_eq!(summaries(&records), ["messages.browse q"; 2]);
    assert!(records.iter().all(|record| record["user"] == "u"));
}

#[test]
fn records_have_the_tags_of_a_virtual_host_and_the_scope_of_an_export() {
    let (node, http) = start();
    node.ctl_ok(&["set_vhost_tags", "/", "production"]);
    assert_ne!(http.ask("GET", "/api/definitions/missing", "").status, 200);
    http.get("/api/definitions/%2F");
    let records = AuditTrail::of(&node).take();
    assert_eq!(summaries(&records), ["vhost.update /", "definitions.export"]);
    assert!(records[0]["details"].to_string().contains("production"));
    assert_eq!(records[1]["vhost"], "/");
}
