//! Messages that came before, by the key in their header `x-deduplication-header`.

use amq_protocol::protocol::{BasicProperties, basic, confirm, exchange, tx};
use amq_protocol::types::{AMQPValue, FieldTable};
use serde_json::json;
use warrenmq_tests::bytes::publish_bytes;
use warrenmq_tests::http::Http;
use warrenmq_tests::methods::{ack, exchange_bind, exchange_declare, publish, queue_bind, queue_declare, table, text};
use warrenmq_tests::{Node, Setup, Wire, With, eventually};

fn key(key: &str) -> FieldTable {
    table([("x-deduplication-header", text(key))])
}

fn send(c: &mut Wire, to: &str, headers: FieldTable, body: &str) {
    let (exchange, queue) = if to == "x" { ("x", "") } else { ("", to) };
    c.publish_with(publish(exchange, queue), BasicProperties::default().with_headers(headers), body);
}

fn declare_exchange() -> exchange::Declare {
    let size = table([("x-cache-size", AMQPValue::LongInt(100))]);
    exchange_declare("x", "x-message-deduplication").with(|m| m.arguments = size)
}

fn all(c: &mut Wire, queue: &str) -> Vec<String> {
    std::iter::from_fn(|| c.take_text(queue)).collect()
}

#[test]
fn an_exchange_routes_a_key_once() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    c.call(declare_exchange());
    for queue in ["a", "b"] {
        c.call(queue_declare(queue));
        c.call(queue_bind(queue, "x", queue));
    }
    for (headers, body) in [(key("1"), "1"), (key("1"), "again"), (key("2"), "2"), (table([]), "3"), (table([]), "3")] {
        send(&mut c, "x", headers, body);
    }
    for queue in ["a", "b"] {
        assert_eq!(all(&mut c, queue), ["1", "2", "3", "3"]);
    }
    let short = table([("x-deduplication-header", text("short")), ("x-cache-ttl", AMQPValue::LongInt(0))]);
    send(&mut c, "x", short.clone(), "4");
    send(&mut c, "x", short, "4");
    assert_eq!(all(&mut c, "a"), ["4", "4"], "it was remembered for no time");
}

#[test]
fn what_came_to_nothing_can_be_sent_again() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    c.call(declare_exchange());
    send(&mut c, "x", key("no queue"), "no queue");
    let full = table([("x-max-length", AMQPValue::LongInt(1)), ("x-overflow", text("reject-publish"))]);
    c.call(queue_declare("q").with(|m| m.arguments = full));
    c.call(queue_bind("q", "x", ""));
    c.call(tx::Select::default());
    send(&mut c, "x", key("rolled back"), "rolled back");
    c.call(tx::Rollback::default());
    c.open_channel(2).on(2);
    c.call(confirm::Select::default());
    for body in ["no queue", "rolled back"] {
        send(&mut c, "x", key(body), body);
    }
    assert_eq!(c.expect::<basic::Ack>().delivery_tag, 1);
    assert_eq!(c.expect::<basic::Nack>().delivery_tag, 2, "the queue is full");
    assert_eq!(all(&mut c, "q"), ["no queue"]);
    send(&mut c, "x", key("rolled back"), "at last");
    assert_eq!(c.expect::<basic::Ack>().delivery_tag, 3);
    assert_eq!(all(&mut c, "q"), ["at last"]);
}

#[test]
fn a_message_is_refused_together_with_the_one_whose_key_it_has() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    c.call(declare_exchange());
    let full = table([("x-max-length", AMQPValue::LongInt(1)), ("x-overflow", text("reject-publish"))]);
    c.call(queue_declare("q").with(|m| m.arguments = full));
    c.call(queue_bind("q", "x", ""));
    send(&mut c, "q", table([]), "in the way");
    c.has_ready("q", 1);
    c.call(confirm::Select::default());
    // In one piece, so that both are there before the queue has answered.
    let mut both = Vec::new();
    for body in ["1", "again"] {
        let properties = BasicProperties::default().with_headers(key("1"));
        both.extend(publish_bytes(1, 131_072, publish("x", ""), properties, body.as_bytes()));
    }
    c.send_bytes(&both);
    while c.expect::<basic::Nack>().delivery_tag < 2 {}
    assert_eq!(all(&mut c, "q"), ["in the way"]);
    send(&mut c, "x", key("1"), "once more");
    assert_eq!(c.expect::<basic::Ack>().delivery_tag, 3);
    assert_eq!(all(&mut c, "q"), ["once more"]);
}

#[test]
fn a_queue_has_a_key_once_at_a_time_also_after_a_restart() {
    let mut node = Node::start();
    let mut c = Wire::open(&node);
    let arguments = table([("x-message-deduplication", true.into())]);
    c.call(queue_declare("q").with(|m| (m.durable, m.arguments) = (true, arguments)));
    c.call(confirm::Select::default());
    for (number, body) in ["1", "2", "1"].into_iter().enumerate() {
        send(&mut c, "q", key(body), body);
        c.all_confirmed(number as u64 + 1..=number as u64 + 1);
    }
    c.has_ready("q", 2);
    node.kill();
    node.restart();
    let mut c = Wire::open(&node);
    c.call(confirm::Select::default());
    let got = c.get("q").expect("a message");
    assert_eq!(got.text(), "1");
    send(&mut c, "q", key("2"), "again");
    send(&mut c, "q", key("1"), "it is out");
    c.all_confirmed(1..=2);
    c.send(ack(got.method.delivery_tag));
    send(&mut c, "q", key("1"), "new");
    c.all_confirmed(3..=3);
    assert_eq!(all(&mut c, "q"), ["2", "new"]);
}

#[test]
fn a_key_of_an_open_transaction_does_not_confirm_another_message() {
    let node = Node::start();
    let [mut first, mut second] = [(); 2].map(|()| Wire::open(&node));
    first.call(declare_exchange());
    first.call(queue_declare("q").with(|m| m.durable = true));
    first.call(queue_bind("q", "x", ""));
    first.call(tx::Select::default());
    send(&mut first, "x", key("1"), "rolled back");
    first.has_ready("q", 0);
    second.call(confirm::Select::default());
    send(&mut second, "x", key("1"), "too early");
    second.expect::<basic::Nack>();
    first.call(tx::Rollback::default());
    send(&mut second, "x", key("1"), "retry");
    second.expect::<basic::Ack>();
    assert_eq!(all(&mut second, "q"), ["retry"]);
}

#[test]
fn the_key_of_a_rejected_message_without_a_confirm_is_forgotten() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    c.call(declare_exchange());
    let full = table([("x-max-length", AMQPValue::LongInt(1)), ("x-overflow", text("reject-publish"))]);
    c.call(queue_declare("q").with(|m| m.arguments = full));
    c.call(queue_bind("q", "x", ""));
    send(&mut c, "q", table([]), "in the way");
    send(&mut c, "x", key("1"), "rejected");
    assert_eq!(all(&mut c, "q"), ["in the way"]);
    c.call(confirm::Select::default());
    send(&mut c, "x", key("1"), "retry");
    c.expect::<basic::Ack>();
    assert_eq!(all(&mut c, "q"), ["retry"]);
}

#[test]
fn the_key_of_an_unroutable_dead_letter_is_forgotten() {
    let node = Node::start_as(Setup::config("prometheus.tcp.ip = 127.0.0.1\nprometheus.tcp.port = 0\n"));
    let mut c = Wire::open(&node);
    c.call(declare_exchange());
    let expiring = table([("x-message-ttl", AMQPValue::LongInt(0)), ("x-dead-letter-exchange", text("x"))]);
    c.call(queue_declare("source").with(|m| m.arguments = expiring));
    send(&mut c, "source", key("1"), "unroutable");
    let metrics = Http::told(&node, "metrics for Prometheus");
    let metric = "rabbitmq_global_messages_dead_lettered_expired_total";
    eventually("the message is dead-lettered", || {
        metrics.ask("GET", "/metrics", "").body.lines().any(|line| line.starts_with(metric) && line.ends_with(" 1"))
    });
    c.call(queue_declare("q"));
    c.call(queue_bind("q", "x", ""));
    c.call(confirm::Select::default());
    send(&mut c, "x", key("1"), "stored");
    c.expect::<basic::Ack>();
    assert_eq!(all(&mut c, "q"), ["stored"]);
}

#[test]
fn concurrent_publishers_of_the_same_keys_get_only_acks() {
    const KEYS: u64 = 100;
    let node = Node::start();
    let mut c = Wire::open(&node);
    c.call(declare_exchange());
    c.call(queue_declare("q").with(|m| m.durable = true));
    c.call(queue_bind("q", "x", ""));
    let mut publishers = [(); 4].map(|()| Wire::open(&node));
    let message = |number: u64| {
        let properties = BasicProperties::default().with_headers(key(&number.to_string()));
        publish_bytes(1, 131_072, publish("x", ""), properties, b"body")
    };
    let bytes: Vec<u8> = (0..KEYS).flat_map(message).collect();
    publishers.iter_mut().for_each(|c| _ = c.call(confirm::Select::default()));
    publishers.iter_mut().for_each(|c| c.send_bytes(&bytes));
    publishers.iter_mut().for_each(|c| c.all_confirmed(1..=KEYS));
    assert_eq!(u64::from(c.ready("q")), KEYS);
}

#[test]
fn a_key_outlives_a_publisher_that_disconnects_before_its_confirm() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    c.call(declare_exchange());
    c.call(queue_declare("q").with(|m| m.durable = true));
    c.call(queue_bind("q", "x", ""));
    send(&mut Wire::open(&node), "x", key("1"), "first");
    c.has_ready("q", 1);
    c.call(confirm::Select::default());
    send(&mut c, "x", key("1"), "retry");
    c.expect::<basic::Ack>();
    assert_eq!(all(&mut c, "q"), ["first"]);
}

#[test]
fn a_failed_commit_leaves_no_key_in_an_earlier_exchange() {
    let node = Node::start();
    let [mut holder, mut first, mut retry] = [(); 3].map(|()| Wire::open(&node));
    for name in ["x", "inner"] {
        retry.call(declare_exchange().with(|m| m.exchange = name.into()));
        retry.call(queue_declare(name).with(|m| m.durable = true));
        retry.call(queue_bind(name, name, ""));
    }
    retry.call(exchange_bind("inner", "x", ""));
    holder.call(tx::Select::default());
    holder.publish_with(publish("inner", ""), BasicProperties::default().with_headers(key("1")), "rolled back");
    holder.has_ready("inner", 0);
    first.call(tx::Select::default());
    send(&mut first, "x", key("1"), "too early");
    first.send(tx::Commit {}).fails_with(406, "PRECONDITION_FAILED - partial tx completion", (90, 20));
    holder.call(tx::Rollback::default());
    retry.call(confirm::Select::default());
    send(&mut retry, "x", key("1"), "retry");
    retry.expect::<basic::Ack>();
    assert_eq!(all(&mut retry, "inner"), ["retry"]);
}

#[test]
fn a_duplicate_is_confirmed_when_a_queue_with_a_limit_has_accepted_its_original() {
    let node = Node::start_with("message_log.sync_delay = 200\n");
    let [mut first, mut retry] = [(); 2].map(|()| Wire::open(&node));
    first.call(declare_exchange());
    let limit = table([("x-max-length", AMQPValue::LongInt(9)), ("x-overflow", text("reject-publish"))]);
    first.call(queue_declare("q").with(|m| (m.durable, m.arguments) = (true, limit)));
    first.call(queue_bind("q", "x", ""));
    retry.call(confirm::Select::default());
    send(&mut first, "x", key("1"), "first");
    first.call(basic::Qos::default());
    drop(first);
    send(&mut retry, "x", key("1"), "retry");
    retry.expect::<basic::Ack>();
    assert_eq!(all(&mut retry, "q"), ["first"]);
}

#[test]
fn a_transaction_with_its_own_duplicate_commits_with_and_without_a_route() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    c.call(declare_exchange());
    c.call(queue_declare("q").with(|m| m.durable = true));
    c.call(tx::Select::default());
    for body in ["unroutable", "routed"] {
        (0..2).for_each(|_| send(&mut c, "x", key("1"), body));
        c.call(tx::Commit {});
        c.call(queue_bind("q", "x", ""));
    }
    assert_eq!(all(&mut c, "q"), ["routed"]);
}

#[test]
fn a_shovel_keeps_a_message_that_routes_only_to_its_deduplicating_source() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    let arguments = table([("x-message-deduplication", true.into())]);
    c.call(queue_declare("q").with(|m| (m.durable, m.arguments) = (true, arguments)));
    c.call(queue_declare("out").with(|m| m.durable = true));
    for (exchange, queue) in [("amq.direct", "q"), ("amq.topic", "out")] {
        c.call(queue_bind(queue, exchange, "other"));
    }
    c.call(queue_bind("q", "amq.topic", "q"));
    send(&mut c, "q", key("1"), "returns");
    c.publish_with(publish("amq.direct", "other"), BasicProperties::default().with_headers(key("2")), "leaves");
    c.has_ready("q", 2);
    let shovel = r#"{"src-uri": "amqp://", "src-queue": "q", "dest-uri": "amqp://", "dest-exchange": "amq.topic"}"#;
    node.ctl_ok(&["set_parameter", "shovel", "s", shovel]);
    c.has_ready("out", 1);
    node.ctl_ok(&["clear_parameter", "shovel", "s"]);
    eventually("the message is back", || c.take_text("q").is_some_and(|body| body == "returns"));
}

#[test]
fn a_queue_keeps_a_copy_that_returns_while_a_shovel_holds_the_original() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    let remote = format!("amqp://guest:guest@{}", node.addr());
    for (name, protocol, uri) in [("a", "amqp091", "amqp://"), ("b", "amqp091", &remote), ("c", "amqp10", &remote)] {
        let [source, fanout] = ["source", "fanout"].map(|role| format!("{role}-{name}"));
        let deduplicates = table([("x-message-deduplication", true.into())]);
        c.call(queue_declare(&source).with(|m| (m.durable, m.arguments) = (true, deduplicates)));
        // The copy reaches the source before the shovel has its confirm. The second queue shows each round.
        let seen = format!("seen-{name}");
        let keeps_two = table([("x-max-length", AMQPValue::LongInt(2))]);
        c.call(queue_declare(&seen).with(|m| m.arguments = keeps_two));
        c.call(exchange_declare(&fanout, "fanout"));
        for queue in [&source, &seen] {
            c.call(queue_bind(queue, &fanout, ""));
        }
        send(&mut c, &source, key("1"), "circulates");
        c.has_ready(&source, 1);
        let mut shovel =
            json!({"src-protocol": protocol, "src-uri": uri, "dest-uri": "amqp://", "dest-exchange": fanout});
        shovel["src-consumer-name"] = "orders".into();
        match protocol {
            "amqp10" => shovel["src-address"] = format!("/queues/{source}").into(),
            _ => shovel["src-queue"] = source.as_str().into(),
        }
        node.ctl_ok(&["set_parameter", "shovel", name, &shovel.to_string()]);
        c.has_ready(&seen, 2);
        node.ctl_ok(&["clear_parameter", "shovel", name]);
        eventually("the message is in its source", || c.take_text(&source).is_some_and(|body| body == "circulates"));
    }
}
