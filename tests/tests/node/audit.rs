//! The audit trail of a single node.

use std::process::Command;

use serde_json::json;
use warrenmq_tests::audit::{AuditTrail, WITH_AUDIT_FILE, summaries};
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::node::binary;
use warrenmq_tests::{Http, Node, eventually};

const SECRET: &str = "hunter2";
const MESSAGE: &str = r#"{"routing_key": "q", "payload": "hunter2", "payload_encoding": "string", "properties": {}}"#;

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
    assert_eq!(summaries(&AuditTrail::of(&node).take()), ["vhost.create v"]);
}
