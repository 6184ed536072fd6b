//! A message from each protocol passes each path through the broker, and arrives intact through each protocol.

use std::process::Command;

use amq_protocol::protocol::{BasicProperties, confirm};
use amq_protocol::types::AMQPValue;
use serde_json::{Value, json};
use warrenmq_tests::methods::{consume, exchange_bind, publish, queue_bind, reject, table, text};
use warrenmq_tests::mqtt::{self, Connect, Publish};
use warrenmq_tests::node::binary;
use warrenmq_tests::stomp::{self, Stomp};
use warrenmq_tests::wire10::{self, contains};
use warrenmq_tests::{Http, Node, Setup, Wire, With};

/// The bodies of the messages. Each has the header `unit: kelvin`, and a delay.
const SOURCES: [&str; 4] = ["from amqp091", "from amqp10", "from mqtt", "from stomp"];
const SINKS: [&str; 4] = ["amqp091", "amqp10", "stomp", "mqtt-subscription-sinkqos1"];

fn start() -> Node {
    let mut setup = Setup::config(&format!(
        "{}management.tcp.ip = 127.0.0.1\nmanagement.tcp.port = 0\nmessage_log.file_size = 1MiB\n",
        mqtt::LISTENERS
    ));
    stomp::enable(&mut setup);
    let plugins = "rabbitmq_web_mqtt,rabbitmq_web_stomp,rabbitmq_management,rabbitmq_shovel,rabbitmq_federation";
    setup.environment = vec![("RABBITMQ_ENABLED_PLUGINS".into(), plugins.into())];
    Node::start_as(setup)
}

/// A node whose exchange `out` leads to a queue for each protocol.
fn start_with_sinks() -> Node {
    let node = start();
    Http::of(&node).done("PUT", "/api/exchanges/%2F/out", r#"{"type": "fanout", "durable": true}"#);
    Connect::persistent("sink").to(&node).subscribed("unused", 1).disconnect();
    SINKS[..3].iter().for_each(|queue| declare(&node, queue, &json!({})));
    SINKS.iter().for_each(|queue| _ = Wire::open(&node).call(queue_bind(queue, "out", "")));
    node
}

fn declare(node: &Node, queue: &str, arguments: &Value) {
    Http::of(node).done(
        "PUT",
        &format!("/api/queues/%2F/{queue}"),
        &json!({"durable": true, "arguments": arguments}).to_string(),
    );
}

/// Publishes a confirmed message with each protocol to `amq.topic`.
fn publish_all(node: &Node, key: &str) {
    let mut client = Wire::open(node);
    client.call(confirm::Select::default());
    let headers = table([("unit", text("kelvin")), ("x-delay", AMQPValue::LongInt(50))]);
    client.publish_with(publish("amq.topic", key), BasicProperties::default().with_headers(headers), SOURCES[0]);
    client.all_confirmed(1..=1);

    let mut client = wire10::Client::begin(node);
    client.attach_sender(&format!("/exchanges/amq.topic/{key}"));
    client.frame();
    let annotations = b"\0\x53\x72\xc1\x0c\x02\xa3\x07x-delay\x54\x32";
    let properties = b"\0\x53\x74\xc1\x0f\x02\xa1\x04unit\xa1\x06kelvin";
    let outcome =
        client.transfer(&[&annotations[..], properties, b"\0\x53\x75\xa0\x0b", SOURCES[1].as_bytes()].concat());
    assert!(outcome.ends_with(b"\0\x53\x24\x45"), "{outcome:x?} is not accepted");

    let user = |name, value| [vec![0x26], mqtt::string(name), mqtt::string(value)].concat();
    let properties = [user("unit", "kelvin"), user("x-delay", "50")].concat();
    assert_eq!(
        Connect::clean("source").to(node).publish(&Publish { properties, ..Publish::new(key, SOURCES[2], 1) }),
        0
    );

    Stomp::open(node).call_with("SEND", &format!("destination:/topic/{key}\nunit:kelvin\nx-delay:50"), SOURCES[3]);
}

/// Checks the messages of one protocol. Each is given as text that contains its body and its headers.
#[track_caller]
fn assert_intact(what: &str, mut next: impl FnMut() -> Vec<u8>) {
    let messages = SOURCES.map(|_| next());
    for source in SOURCES {
        let is_intact = |message: &Vec<u8>| [source, "unit", "kelvin"].iter().all(|part| contains(message, part));
        assert!(
            messages.iter().any(is_intact),
            "{what}: the message {source} is not in {:?}",
            messages.map(|it| it.escape_ascii().to_string())
        );
    }
    assert!(
        !messages.iter().any(|message| contains(message, "x-amqp-1.0-sections")),
        "{what} shows an internal header"
    );
}

/// Consumes the four messages with each protocol, and then empties the queues.
fn receive_all(node: &Node, path: &str) {
    let mut client = Wire::open(node);
    SINKS.iter().for_each(|queue| {
        warrenmq_tests::eventually(&format!("{path}: {queue} is filled"), || client.ready(queue) == 4)
    });
    let http = Http::of(node);
    let got = http.ask(
        "POST",
        "/api/queues/%2F/stomp/get",
        r#"{"count": 4, "ackmode": "ack_requeue_true", "encoding": "auto"}"#,
    );
    let mut got = got.json().as_array().cloned().expect("a list").into_iter();
    assert_intact(&format!("{path}, HTTP get"), || got.next().expect("a message").to_string().into());
    assert_eq!(
        http.get("/api/queues/%2F/amqp091/messages").to_string().matches(r#""unit":"kelvin""#).count(),
        4,
        "{path}, browse"
    );

    client.call(consume("amqp091", "sink").with(|m| m.no_ack = true));
    assert_intact(&format!("{path}, AMQP 0-9-1"), || {
        let message = client.delivery();
        let headers = message.properties.headers().iter().flat_map(|headers| headers.inner());
        let headers = headers.map(|(name, value)| {
            format!("{name}={}", value.as_long_string().map(ToString::to_string).unwrap_or_default())
        });
        format!("{} {}", message.text(), headers.collect::<String>()).into()
    });
    let mut client = wire10::Client::begin(node);
    client.attach_receiver("/queues/amqp10");
    assert_intact(&format!("{path}, AMQP 1.0"), || client.next(0x14));
    let mut client = Stomp::open(node);
    client.call("SUBSCRIBE", "destination:/amq/queue/stomp\nid:1");
    assert_intact(&format!("{path}, STOMP"), || {
        let message = client.message();
        format!("{} unit={}", message.text(), message.get("unit").unwrap_or_default()).into()
    });
    let mut client = Connect::persistent("sink").to(node);
    assert_intact(&format!("{path}, MQTT"), || {
        let message = client.receive();
        [message.payload, message.properties].concat()
    });
}

/// Passes the messages through a queue with these arguments.
fn pass_through_queue(path: &str, arguments: &Value, shovel: Option<Value>) {
    let node = start_with_sinks();
    fill_path(&node, arguments);
    if let Some(consumer_arguments) = shovel {
        let value = json!({
            "src-uri": "amqp://", "src-queue": "path", "src-consumer-args": consumer_arguments, "dest-uri": "amqp://",
            "dest-exchange": "out", "dest-add-timestamp-header": true,
        });
        node.ctl_ok(&["set_parameter", "shovel", "path", &value.to_string()]);
    }
    receive_all(&node, path);
}

#[test]
fn through_a_delayed_exchange() {
    let node = start_with_sinks();
    let delayed = json!({"type": "x-delayed-message", "durable": true, "arguments": {"x-delayed-type": "fanout"}});
    Http::of(&node).done("PUT", "/api/exchanges/%2F/later", &delayed.to_string());
    let mut client = Wire::open(&node);
    client.call(exchange_bind("later", "amq.topic", "key"));
    client.call(exchange_bind("out", "later", ""));
    publish_all(&node, "key");
    receive_all(&node, "delay");
}

#[test]
fn through_dead_lettering_from_a_priority_queue() {
    let arguments = json!({"x-max-priority": 5, "x-message-ttl": 1, "x-dead-letter-exchange": "out"});
    pass_through_queue("dead-lettering", &arguments, None);
}

#[test]
fn through_a_quorum_queue_and_a_shovel() {
    pass_through_queue("shovel", &json!({"x-queue-type": "quorum"}), Some(json!({})));
}

#[test]
fn messages_of_all_protocols_have_the_same_group_key() {
    let (node, sources) = (start(), [("kelvin", "header:unit"), ("key", "routing_key")]);
    for (key, source) in sources {
        declare(&node, key, &json!({"x-message-group-by": source}));
        Wire::open(&node).call(queue_bind(key, "amq.topic", "key"));
    }
    publish_all(&node, "key");
    for (key, source) in sources {
        warrenmq_tests::eventually(source, || {
            node.ctl_ok(&["list_message_groups", "-s", key]) == format!("{key}\t4\t0\n")
        });
    }
}

#[test]
fn through_a_stream() {
    pass_through_queue("stream", &json!({"x-queue-type": "stream"}), Some(json!({"x-stream-offset": "first"})));
}

#[test]
fn through_a_restart_and_a_backup() {
    let (mut node, restored) = (start_with_sinks(), start());
    Wire::open(&node).call(exchange_bind("out", "amq.topic", "key"));
    publish_all(&node, "key");
    node.restart();
    let path = node.directory().join("backup");
    for (words, node) in [(["backup", "--to"], &node), (["restore", "--from"], &restored)] {
        let output = Command::new(binary()).args(words).arg(&path).arg("--data-dir").arg(node.data_dir()).output();
        assert!(output.as_ref().is_ok_and(|output| output.status.success()), "{output:?}");
    }
    receive_all(&node, "restart");
    receive_all(&restored, "backup");
}

/// Fills the queue `path` with the four messages.
fn fill_path(node: &Node, arguments: &Value) {
    declare(node, "path", arguments);
    Wire::open(node).call(queue_bind("path", "amq.topic", "key"));
    publish_all(node, "key");
}

#[test]
fn through_a_delayed_retry() {
    let node = start_with_sinks();
    let arguments = json!({
        "x-queue-type": "quorum", "x-delayed-retry-type": "all", "x-delayed-retry-min": 50, "x-delivery-limit": 1,
        "x-dead-letter-exchange": "out",
    });
    fill_path(&node, &arguments);
    let mut worker = Wire::open(&node);
    worker.call(consume("path", "worker"));
    for _ in 0..2 * SOURCES.len() {
        let tag = worker.delivery().method.delivery_tag;
        worker.send(reject(tag, true));
    }
    receive_all(&node, "retry");
}

#[test]
fn through_a_federated_exchange() {
    let (upstream, node) = (start_with_sinks(), start_with_sinks());
    node.ctl_ok(&["set_global_parameter", "cluster_name", r#""downstream""#]);
    node.ctl_ok(&["set_parameter", "federation-upstream", "up", &json!({"uri": upstream.url()}).to_string()]);
    node.ctl_ok(&["set_policy", "federate", "^out$", r#"{"federation-upstream": "up"}"#]);
    warrenmq_tests::eventually("the link is bound", || {
        upstream.ctl_ok(&["list_bindings", "-s", "source_name", "destination_name"]).contains("out\tfederation")
            && Http::of(&node).get("/api/federation-links")[0]["status"] == "running"
    });
    Wire::open(&upstream).call(exchange_bind("out", "amq.topic", "key"));
    publish_all(&upstream, "key");
    receive_all(&node, "federation");
}

#[test]
fn through_a_move_and_a_copy() {
    let node = start_with_sinks();
    fill_path(&node, &json!({}));
    node.ctl_ok(&["move_messages", "path", SINKS[0]]);
    SINKS[1..].iter().for_each(|queue| _ = node.ctl_ok(&["copy_messages", SINKS[0], queue]));
    receive_all(&node, "move");
}

#[test]
fn through_salvage() {
    let (mut source, node) = (start(), start_with_sinks());
    fill_path(&source, &json!({}));
    source.kill();
    let log = source.data_dir().join("log/00000000000000000001.log");
    let salvaged = Command::new(binary()).args(["salvage", "--json"]).arg(log).output().expect("the binary runs");
    let path = node.directory().join("messages.json");
    std::fs::write(&path, salvaged.stdout).expect("the file is written");
    for queue in SINKS {
        let output = Command::new(binary())
            .args(["restore", "--queue", queue, "--from"])
            .arg(&path)
            .arg("--data-dir")
            .arg(node.data_dir())
            .output();
        assert!(output.as_ref().is_ok_and(|output| output.status.success()), "{output:?}");
    }
    receive_all(&node, "salvage");
}
