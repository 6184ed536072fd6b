//! Configuration keys that change what a running node does, and input files with a byte order mark.

use std::fs;
use std::io::Write as _;
use std::process::{Command, Stdio};

use amq_protocol::protocol::BasicProperties;
use amq_protocol::types::AMQPValue;
use serde_json::json;
use warrenmq_tests::http::{Http, WITH_API};
use warrenmq_tests::methods::{publish, queue_declare, table, text};
use warrenmq_tests::node::binary;
use warrenmq_tests::{Node, Setup, Wire, With, eventually};

/// Text as PowerShell writes it to a file.
fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn unchanged_definitions_are_imported_once() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("definitions.json");
    let write = |password: &str| {
        fs::write(&file, utf16(&json!({"users": [{"name": "app", "password": password}]}).to_string())).unwrap();
    };
    write("first");
    let mut node =
        Node::start_with(&format!("load_definitions = {}\ndefinitions.skip_if_unchanged = true\n", file.display()));
    node.ctl_ok(&["change_password", "app", "changed"]);
    node.restart();
    node.ctl_ok(&["authenticate_user", "app", "changed"]);
    assert!(!node.ctl_ok(&["export_definitions", "-"]).contains("definitions_hash"));

    write("second");
    node.restart();
    node.ctl_ok(&["authenticate_user", "app", "second"]);
}

#[test]
fn a_node_without_users_logs_a_warning() {
    let empty = tempfile::tempdir().expect("a directory");
    let node = Node::start_with(&format!("load_definitions = {}\n", empty.path().display()));
    eventually("the warning is logged", || node.log().contains("the node has no users"));
}

#[test]
fn a_relaxed_redeclaration_matches_a_quorum_queue() {
    let declare = |kind: &str, durable: bool, max_length: i32| {
        queue_declare("q").with(|m| {
            m.durable = durable;
            m.arguments = table([("x-queue-type", text(kind)), ("x-max-length", AMQPValue::LongInt(max_length))]);
        })
    };
    let node = Node::start_with("quorum_queue.property_equivalence.relaxed_checks_on_redeclaration = true\n");
    let mut client = Wire::open(&node);
    client.call(declare("quorum", true, 5));
    client.call(declare("classic", false, 5));
    let inequivalent = "PRECONDITION_FAILED - inequivalent arg 'x-max-length' for queue 'q' in vhost '/': received '6' \
                        but current is '5'";
    client.send(declare("classic", true, 6)).fails_with(406, inequivalent, (50, 10));
}

#[test]
fn interceptors_add_headers_and_overwrite_only_if_configured() {
    let node = Node::start_with(
        "message_interceptors.incoming.set_header_timestamp.overwrite = false\n\
         message_interceptors.incoming.set_header_routing_node.overwrite = true\n",
    );
    let mut client = Wire::open(&node);
    client.call(queue_declare("q"));
    // The second message has a cached route.
    client.publish("", "q", "plain").publish("", "q", "plain");
    let own = table([("timestamp_in_ms", AMQPValue::LongLongInt(7000)), ("x-routed-by", text("forged"))]);
    client.publish_with(publish("", "q"), BasicProperties::default().with_timestamp(7).with_headers(own), "own");
    client.has_ready("q", 3);
    for is_own in [false, false, true] {
        let properties = client.get("q").expect("a message").properties;
        let (seconds, headers) = (properties.timestamp().unwrap(), properties.headers().clone().unwrap());
        let milliseconds = headers.inner()["timestamp_in_ms"].as_long_long_int().unwrap();
        assert_eq!((milliseconds.unsigned_abs() / 1000, seconds == 7), (seconds, is_own));
        assert!(headers.inner()["x-routed-by"].as_long_string().unwrap().to_string().contains('@'));
    }
}

#[test]
fn the_http_api_follows_the_path_prefix_and_reports_cluster_tags() {
    let node = Node::start_with(&format!("{WITH_API}management.path_prefix = /mq\ncluster_tags.region = west\n"));
    let http = Http::of(&node);
    let root = http.ask("GET", "/", "");
    assert_eq!((root.status, root.header("location")), (301, Some("/mq/")));
    assert_eq!(http.get("/mq/api/overview")["cluster_tags"], json!({"region": "west"}));
}

#[test]
fn uploaded_definitions_may_have_a_byte_order_mark_and_a_priority_with_a_fraction() {
    let node = Node::start_with(WITH_API);
    let http = Http::of(&node);
    let policy = json!({"vhost": "/", "name": "p", "pattern": "", "priority": 2.0, "definition": {"max-length": 1}});
    http.done("POST", "/api/definitions", &format!("\u{feff}{}", json!({"policies": [policy]})));
    assert_eq!(http.get("/api/policies/%2F/p")["priority"], 2);
}

#[test]
fn a_byte_order_mark_is_not_part_of_a_password() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("password");
    fs::write(&file, "\u{feff}secret\r\n").unwrap();
    let node = Node::start_as(Setup::config(&format!("default_pass = $(<{})\n", file.display())));
    node.ctl_ok(&["authenticate_user", "guest", "secret"]);

    let mut command = Command::new(binary());
    command.args(["ctl", "--data-dir"]).arg(node.data_dir()).args(["add_user", "app"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("the CLI starts");
    child.stdin.take().unwrap().write_all(&utf16("pässword\r\n")).unwrap();
    assert!(child.wait().unwrap().success());
    node.ctl_ok(&["authenticate_user", "app", "pässword"]);
}

#[test]
fn reverse_dns_lookups_list_a_client_by_its_host_name() {
    let hosts = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
    let mut entries = hosts.lines().map(str::split_whitespace);
    let Some(name) = entries.find_map(|mut words| words.next().filter(|it| *it == "127.0.0.1").and(words.next()))
    else {
        return warrenmq_tests::power::skipped("/etc/hosts has no name for 127.0.0.1");
    };
    let node = Node::start_with("reverse_dns_lookups = true\n");
    let _client = Wire::open(&node);
    eventually("the name is listed", || node.ctl_ok(&["-s", "list_connections", "peer_host"]).trim() == name);
}
