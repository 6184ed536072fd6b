//! Metrics for Prometheus: what dashboards and alerts see of a node on port 15692.

use std::collections::BTreeSet;

use amq_protocol::protocol::{BasicProperties, confirm};
use stream_protocol::request::OffsetSpec;
use warrenmq_tests::methods::{ack, consume, publish, queue_bind, queue_declare, reject, table, text};
use warrenmq_tests::mqtt::{self, Connect, Publish};
use warrenmq_tests::stomp::{self, Stomp};
use warrenmq_tests::stream::{StreamClient, WITH_STREAMS};
use warrenmq_tests::{Http, Node, Wire, With, eventually};

const WITH_METRICS: &str = "prometheus.tcp.ip = 127.0.0.1\nprometheus.tcp.port = 0\n";

/// The value of a metric with these labels, as they are written.
fn value(text: &str, name: &str) -> Option<f64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

#[test]
fn metrics_say_what_clients_did_and_what_waits() {
    let node = Node::start_with(WITH_METRICS);
    let metrics = Http::told(&node, "metrics for Prometheus");
    let mut c = Wire::open(&node);
    c.call(queue_declare("a \"b\"").with(|m| m.durable = true));
    c.call(queue_declare("other"));
    c.call(confirm::Select::default());
    (0..3).for_each(|_| _ = c.publish("", "a \"b\"", "four"));
    c.publish("", "nowhere", "");
    c.all_confirmed(1..=4);
    let mut reader = Wire::open(&node);
    reader.call(consume("other", "tag").with(|m| m.no_ack = true));
    c.publish("", "other", "x");
    reader.delivery();

    let mut text = String::new();
    eventually("connections have told their numbers", || {
        text = metrics.ask("GET", "/metrics", "").body;
        value(&text, "rabbitmq_channel_messages_published_total") == Some(5.0)
    });
    for (name, expected) in [
        ("rabbitmq_queue_messages_ready", 3.0),
        ("rabbitmq_queue_messages_bytes", 12.0),
        ("rabbitmq_queue_consumers", 1.0),
        ("rabbitmq_connections", 2.0),
        ("rabbitmq_channel_messages_unroutable_dropped_total", 1.0),
        ("rabbitmq_global_messages_routed_total{protocol=\"amqp091\"}", 4.0),
        ("rabbitmq_global_messages_delivered_total{protocol=\"amqp091\",queue_type=\"rabbit_classic_queue\"}", 1.0),
        ("rabbitmq_alarms_memory_used_watermark", 0.0),
    ] {
        assert_eq!(value(&text, name), Some(expected), "{name} in {text}");
    }
    assert!(text.contains("rabbitmq_endpoint=\"aggregated\"") && text.contains("# TYPE rabbitmq_queue_messages gauge"));

    let each = metrics.ask("GET", "/metrics/per-object", "").body;
    assert_eq!(value(&each, r#"rabbitmq_queue_messages{vhost="/",queue="a \"b\""}"#), Some(3.0), "{each}");
    let detailed = metrics.ask("GET", "/metrics/detailed?family=queue_coarse_metrics&vhost=/&queue=%5Eo", "").body;
    assert_eq!(
        value(&detailed, r#"rabbitmq_detailed_queue_messages{vhost="/",queue="other"}"#),
        Some(0.0),
        "{detailed}"
    );
    assert!(!detailed.contains("a \\") && !detailed.contains("consumers"), "{detailed}");
    assert_eq!(metrics.ask("GET", "/metrics/detailed?queue=(", "").status, 400);
    assert_eq!(metrics.ask("GET", "/other", "").status, 404);
}

/// The number of things in a histogram, and whether its classes add up to it.
fn observed(text: &str, name: &str, labels: &str) -> f64 {
    let of = |labels: String| if labels.is_empty() { labels } else { format!("{{{labels}}}") };
    let count = value(text, &format!("{name}_count{}", of(labels.to_owned()))).unwrap_or(-1.0);
    let comma = if labels.is_empty() { "" } else { "," };
    let all = value(text, &format!("{name}_bucket{}", of(format!("{labels}{comma}le=\"+Inf\""))));
    assert_eq!(all, Some(count), "{name} in {text}");
    count
}

#[test]
fn exchanges_channels_and_what_clients_wait_for_have_numbers_of_their_own() {
    let node = Node::start_with(WITH_METRICS);
    let metrics = Http::told(&node, "metrics for Prometheus");
    let mut c = Wire::open(&node);
    c.call(queue_declare("q").with(|m| m.durable = true));
    c.call(queue_bind("q", "amq.fanout", ""));
    c.call(queue_declare("dead"));
    let arguments = table([("x-dead-letter-exchange", text("")), ("x-dead-letter-routing-key", text("dead"))]);
    c.call(queue_declare("refused").with(|m| m.arguments = arguments));
    c.call(confirm::Select::default());
    (0..2).for_each(|_| _ = c.publish("amq.fanout", "", "four"));
    c.publish("", "q", "x".repeat(200));
    c.publish("", "refused", "");
    c.all_confirmed(1..=4);
    (0..2).for_each(|_| {
        let message = c.get("q").expect("there are three");
        c.send(ack(message.method.delivery_tag));
    });
    let message = c.get("refused").expect("there is one");
    c.send(reject(message.method.delivery_tag, false));
    eventually("the dead letter has arrived", || c.ready("dead") == 1);

    let mut each = String::new();
    let published = r#"rabbitmq_exchange_messages_published_total{vhost="/",exchange="amq.fanout"}"#;
    eventually("connections have told their numbers", || {
        each = metrics.ask("GET", "/metrics/per-object", "").body;
        value(&each, published) == Some(2.0)
    });
    let channel =
        each.lines().find_map(|line| line.strip_prefix("rabbitmq_channel_consumers{channel=\"")?.split('"').next());
    let channel = channel.expect("a channel");
    for (name, expected) in [
        (r#"rabbitmq_exchange_messages_confirmed_total{vhost="/",exchange="amq.fanout"}"#.to_owned(), 2.0),
        (r#"rabbitmq_exchange_messages_confirmed_total{vhost="/",exchange=""}"#.to_owned(), 2.0),
        (format!(r#"rabbitmq_channel_messages_published_total{{channel="{channel}",vhost="/",exchange="amq.fanout"}}"#), 2.0),
        (format!(r#"rabbitmq_channel_messages_acked_total{{channel="{channel}",vhost="/",queue="q"}}"#), 2.0),
        (r#"rabbitmq_queue_exchange_messages_published_total{vhost="/",exchange="amq.fanout",queue="q"}"#.to_owned(), 2.0),
        (r#"rabbitmq_queue_exchange_messages_published_total{vhost="/",exchange="",queue="q"}"#.to_owned(), 1.0),
        (format!(r#"rabbitmq_queue_messages_published_total{{channel="{channel}",queue_vhost="/",queue="q",exchange_vhost="/",exchange="amq.fanout"}}"#), 2.0),
        (r#"rabbitmq_global_messages_dead_lettered_rejected_total{queue_type="rabbit_classic_queue",dead_letter_strategy="at_most_once"}"#.to_owned(), 1.0),
        ("rabbitmq_global_publishers{protocol=\"amqp091\"}".to_owned(), 1.0),
    ] {
        assert_eq!(value(&each, &name), Some(expected), "{name} in {each}");
    }
    assert_eq!(observed(&each, "rabbitmq_message_size_bytes", "protocol=\"amqp091\""), 4.0);
    assert_eq!(value(&each, r#"rabbitmq_message_size_bytes_bucket{protocol="amqp091",le="100.0"}"#), Some(3.0));
    assert!(observed(&each, "warrenmq_publish_confirm_seconds", "") >= 1.0);
    assert!(observed(&each, "warrenmq_log_sync_seconds", "") >= 1.0);

    // What was published goes on being counted when the client is gone.
    c.close();
    eventually("the connection is gone", || {
        each = metrics.ask("GET", "/metrics/per-object", "").body;
        !each.contains("rabbitmq_channel_consumers{")
    });
    assert_eq!(value(&each, published), Some(2.0));
    let routed = r#"rabbitmq_queue_exchange_messages_published_total{vhost="/",exchange="amq.fanout",queue="q"}"#;
    assert_eq!(value(&each, routed), Some(2.0));
    let names = metrics.ask("GET", "/metrics/detailed?family=exchange_bindings&family=vhost_status", "").body;
    let bindings = r#"rabbitmq_cluster_exchange_bindings{vhost="/",exchange="amq.fanout",type="fanout"}"#;
    assert_eq!(value(&names, bindings), Some(1.0), "{names}");
    assert_eq!(value(&names, "rabbitmq_cluster_vhost_status{vhost=\"/\"}"), Some(1.0));
    let memory = metrics.ask("GET", "/metrics/memory-breakdown", "").body;
    assert!(value(&memory, "rabbitmq_memory_other_system_bytes") > Some(0.0), "{memory}");
}

#[test]
fn the_age_of_a_queue_is_that_of_its_first_message() {
    let node = Node::start_with(WITH_METRICS);
    let metrics = Http::told(&node, "metrics for Prometheus");
    let mut c = Wire::open(&node);
    c.call(queue_declare("q"));
    for timestamp in [99, 7] {
        c.publish_with(publish("", "q"), BasicProperties::default().with_timestamp(timestamp), "x");
    }
    c.has_ready("q", 2);
    let first = || {
        let each = metrics.ask("GET", "/metrics/per-object", "").body;
        value(&each, r#"rabbitmq_queue_head_message_timestamp{vhost="/",queue="q"}"#)
    };
    assert_eq!(first(), Some(99.0));
    c.take_text("q");
    eventually("the first one is gone", || first() == Some(7.0));
    c.take_text("q");
    eventually("both are gone", || first().is_some_and(f64::is_nan));
}

/// Names of metrics in the queries of a file.
fn metrics_in(queries: &str) -> BTreeSet<&str> {
    let words = queries.split(|letter: char| !(letter.is_ascii_alphanumeric() || letter == '_'));
    words.filter(|word| word.starts_with("rabbitmq_") || word.starts_with("warrenmq_")).collect()
}

#[test]
fn alerts_and_the_dashboard_ask_for_metrics_that_are_there() {
    let node = Node::start_with(WITH_METRICS);
    let text = Http::told(&node, "metrics for Prometheus").ask("GET", "/metrics", "").body;
    let there: BTreeSet<&str> =
        text.lines().filter_map(|line| line.trim_start_matches("# TYPE ").split(['{', ' ']).next()).collect();
    for file in [
        include_str!("../../../deploy/monitoring/alerts.yml"),
        include_str!("../../../deploy/monitoring/grafana-dashboard.json"),
    ] {
        let asked = metrics_in(file);
        assert!(asked.len() > 8);
        let missing: Vec<_> = asked.difference(&there).collect();
        assert_eq!(missing, Vec::<&&str>::new());
    }
}

#[test]
fn the_stream_protocol_has_series_of_its_own() {
    let node = Node::start_with(&format!("{WITH_METRICS}{WITH_STREAMS}"));
    let mut client = StreamClient::open(&node);
    client.create("clicks");
    client.publisher(0, "", "clicks");
    client.publish(0, &[(1, "one"), (2, "two")]);
    client.subscribe(0, "clicks", OffsetSpec::First, 10, &[]);
    client.messages(2);
    let sums = |protocol: &str| {
        let text = Http::told(&node, "metrics for Prometheus").ask("GET", "/metrics", "").body;
        let names = [
            "publishers",
            "consumers",
            "messages_received_total",
            "messages_confirmed_total",
            "messages_delivered_total",
        ];
        names.map(|name| {
            let start = format!("rabbitmq_global_{name}{{protocol=\"{protocol}\"");
            let values = text.lines().filter(|line| line.starts_with(&start)).filter_map(|line| line.rsplit_once(' '));
            values.map(|(_, value)| value.parse::<u64>().expect("a count")).sum::<u64>()
        })
    };
    eventually("the traffic is counted", || sums("stream") == [1, 1, 2, 2, 2]);
    assert_eq!(sums("amqp091"), [0; 5], "a sum over all protocols counts nothing twice");
    drop(client);
    eventually("the clients are gone", || sums("stream") == [0, 0, 2, 2, 2]);
}

/// The sum of the series of a metric that have this protocol.
fn of_protocol(node: &Node, name: &str, protocol: &str) -> u64 {
    let text = Http::told(node, "metrics for Prometheus").ask("GET", "/metrics", "").body;
    let start = format!("rabbitmq_{name}{{protocol=\"{protocol}\"");
    let values = text.lines().filter(|line| line.starts_with(&start)).filter_map(|line| line.rsplit_once(' '));
    values.map(|(_, value)| value.parse::<u64>().expect("a count")).sum()
}

/// Publishers, consumers, and the messages that were received, measured, delivered and acknowledged.
fn traffic(node: &Node, protocol: &str) -> [u64; 6] {
    let names = [
        "global_publishers",
        "global_consumers",
        "global_messages_received_total",
        "message_size_bytes_count",
        "global_messages_delivered_total",
        "global_messages_acknowledged_total",
    ];
    names.map(|name| of_protocol(node, name, protocol))
}

#[test]
fn each_mqtt_version_has_series_of_its_own() {
    let node = mqtt::start(WITH_METRICS);
    let mut subscriber = Connect { version: 5, ..Connect::clean("subscriber") }.to(&node).subscribed("a", 1);
    let mut publisher = Connect { version: 4, ..Connect::clean("publisher") }.to(&node);
    publisher.publish(&Publish::new("a", "one", 1));
    subscriber.receive();
    eventually("the delivery is counted", || traffic(&node, "mqtt50") == [0, 1, 0, 0, 1, 1]);
    assert_eq!(traffic(&node, "mqtt311"), [1, 0, 1, 1, 0, 0]);
    assert_eq!(traffic(&node, "amqp091"), [0; 6], "a sum over all protocols counts nothing twice");
    subscriber.disconnect();
    eventually("the counters outlive the connection and its queue", || traffic(&node, "mqtt50") == [0, 0, 0, 0, 1, 1]);
}

#[test]
fn stomp_has_series_of_its_own_for_each_queue_type() {
    let node = stomp::start(WITH_METRICS);
    let mut amqp = Wire::open(&node);
    amqp.call(
        queue_declare("q").with(|m| (m.durable, m.arguments) = (true, table([("x-queue-type", text("quorum"))]))),
    );
    let mut client = Stomp::open(&node);
    client.publish("/amq/queue/q", "one").publish("/amq/queue/q", "two");
    amqp.has_ready("q", 2);
    assert!(amqp.get("q").is_some());
    amqp.send(ack(1));
    client.call("SUBSCRIBE", "id:1\ndestination:/amq/queue/q").message();
    eventually("the traffic is counted", || traffic(&node, "STOMP 1.2")[..5] == [1, 1, 2, 2, 1]);
    eventually("the fetch is counted", || traffic(&node, "amqp091") == [0, 0, 0, 0, 1, 1]);
    let metrics = Http::told(&node, "metrics for Prometheus").ask("GET", "/metrics", "").body;
    for (name, protocol) in [("delivered", "STOMP 1.2"), ("acknowledged", "amqp091")] {
        let series = format!(
            "rabbitmq_global_messages_{name}_total{{protocol=\"{protocol}\",queue_type=\"rabbit_quorum_queue\"}}"
        );
        assert_eq!(value(&metrics, &series), Some(1.0), "{series}");
    }
}
