//! Streams and the command line: the load tool over the stream protocol, and export.

use std::process::Command;

use amq_protocol::protocol::BasicProperties;
use serde_json::{Value, json};
use warrenmq_tests::methods::{publish, table, text};
use warrenmq_tests::node::binary;
use warrenmq_tests::stream::{StreamClient, WITH_STREAMS};
use warrenmq_tests::stream_client::Message;
use warrenmq_tests::{Node, Wire};

/// Runs `warrenmq perf stream`, which must go well, and answers its JSON.
#[track_caller]
fn perf(node: &Node, words: &str) -> Value {
    let address = StreamClient::address(node).to_string();
    let mut command = Command::new(binary());
    command.args(["perf", "stream", "--json", "-i", "0", "--uri", &address]).args(words.split_ascii_whitespace());
    let output = command.output().expect("the binary runs");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{words}: {text}{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_str(&text).expect("JSON")
}

#[track_caller]
fn assert_counts(json: &Value, expected: &[(&str, u64)]) {
    for (key, count) in expected {
        assert_eq!(json[*key], *count, "{key} of {json}");
    }
}

#[test]
fn the_load_tool_gives_each_consumer_all_messages_and_counts_them() {
    let node = Node::start_with(WITH_STREAMS);
    for options in ["", "--batch-size 7 -c 50 -s 16-3000", "--batch-size 1 -c 1", "-s 2000 --framemax 10000"] {
        let json = perf(&node, &format!("-x 2 -y 3 -C 200 {options}"));
        assert_counts(&json, &[("published", 400), ("confirmed", 400), ("received", 1200), ("distinct", 1200)]);
        assert_counts(&json, &[("lost", 0), ("duplicated", 0), ("out_of_order", 0), ("foreign", 0), ("left_out", 0)]);
        assert_eq!(json["confirm_us"]["count"], 400);
    }
    assert_eq!(node.ctl_ok(&["list_queues", "name", "--no-table-headers"]), "", "streams of a run go with it");
}

#[test]
fn consumers_of_the_load_tool_begin_at_different_places_of_a_stream_that_is_there() {
    let node = Node::start_with(WITH_STREAMS);
    perf(&node, "--stream s -y 0 -C 1000 --batch-size 10");
    let json = perf(&node, "--stream s -x 0 -y 4 -D 200 --offset spread");
    assert_counts(&json, &[("received", 800), ("foreign", 800)]);
    let json = perf(&node, "--stream s -x 0 -D 10 --offset 990");
    assert_counts(&json, &[("received", 10)]);
}

/// The lines that `export_stream` writes.
#[track_caller]
fn export(node: &Node, words: &[&str]) -> Vec<Value> {
    let text = node.ctl_ok(&[&["export_stream", "s"], words].concat());
    text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

fn offsets(lines: &[Value]) -> Vec<u64> {
    lines.iter().map(|line| line["offset"].as_u64().expect("a number")).collect()
}

#[test]
fn a_stretch_of_a_stream_is_exported_as_lines_of_json() {
    let node = Node::start_with(WITH_STREAMS);
    let mut client = StreamClient::open(&node);
    client.create("s");
    assert_eq!(export(&node, &[]), Vec::<Value>::new());
    client.publisher(1, "", "s");
    client.publish(1, &[(1, "a"), (2, "b"), (3, "c")]);
    client.publish_filtered(1, vec![Message { id: 4, filter_value: None, body: b"\xff\0" }]);
    let mut c = Wire::open(&node);
    c.call(amq_protocol::protocol::confirm::Select::default());
    let headers = table([("k", text("v"))]);
    let properties = BasicProperties::default().with_headers(headers).with_message_id("m".into());
    c.publish_with(publish("amq.fanout", "s"), BasicProperties::default(), "nowhere");
    c.publish_with(publish("", "s"), properties, "ü");
    c.all_confirmed(1..=2);

    let all = export(&node, &[]);
    assert_eq!(offsets(&all), [0, 1, 2, 3, 4]);
    assert_eq!((&all[0]["payload"], &all[0]["payload_encoding"]), (&json!("a"), &json!("string")));
    assert_eq!((&all[3]["payload"], &all[3]["payload_encoding"]), (&json!("/wA="), &json!("base64")));
    let last = &all[4];
    assert_eq!((&last["routing_key"], &last["payload"]), (&json!("s"), &json!("ü")));
    assert_eq!(last["properties"], json!({"headers": {"k": "v"}, "message_id": "m"}));
    assert!(last["timestamp"].as_u64() >= all[0]["timestamp"].as_u64() && last["timestamp"].is_u64());

    for (words, expected) in [
        (&["--from", "1", "--to", "3"][..], &[1, 2, 3][..]),
        (&["--from", "1", "--count", "1"], &[1]),
        (&["--from", "last"], &[4]),
        (&["--from", "1h"], &[0, 1, 2, 3, 4]),
        (&["--to", "1h"], &[]),
        (&["--from", "2100-01-01T00:00:00Z"], &[]),
        (&["--to", "2100-01-01T00:00:00+01:00", "--count", "2"], &[0, 1]),
        (&["--from", "4", "--to", "2"], &[]),
        (&["--from", "70"], &[]),
    ] {
        assert_eq!(offsets(&export(&node, words)), expected, "{words:?}");
    }
    let (code, said) = node.ctl_fails(&["export_stream", "s", "--from", "soon"]);
    assert!(code == 64 && said.contains("expected an offset, a time or an age, got soon"), "{code}: {said}");
    assert_eq!(node.ctl_fails(&["export_stream", "t"]).0, 69);
}

/// A page has so many messages at most.
#[test]
fn a_long_stretch_comes_in_pages_without_a_gap() {
    let node = Node::start_with(WITH_STREAMS);
    perf(&node, "--stream s -y 0 -C 12000");
    let wanted = (17..11_517).collect::<Vec<_>>();
    assert_eq!(offsets(&export(&node, &["--from", "17", "--count", "11500"])), wanted);
}
