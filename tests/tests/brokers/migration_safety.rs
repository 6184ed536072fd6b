//! `warrenmq migrate` loses no messages, and exits with 0 only if the target has everything.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Stdio};

use amq_protocol::protocol::BasicProperties;
use amq_protocol::types::{AMQPValue, DecimalValue, FieldTable};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use warrenmq_tests::http::{Http, WITH_API};
use warrenmq_tests::methods::{
    ack, consume, exchange_declare, publish, queue_bind, queue_declare, queue_purge, table, text,
};
use warrenmq_tests::node::binary;
use warrenmq_tests::{Node, Wire, With, eventually};

use crate::migrating::{fill, migrate, run, said, two};

/// Does not wait for clients, and gives up on remaining messages at the first opportunity.
const GIVE_UP: &[&str] = &["--finish", "--drain-timeout", "0"];

/// The proxy exports this pattern as one that exceeds WarrenMQ's length limit.
const LONG_PATTERN: &str = "long-pattern";
/// The proxy rejects an import with this pattern.
const REJECTED_PATTERN: &str = "rejected-pattern";

/// Starts a proxy for a node's API that differs as RabbitMQ's does: it has no `/api/problems` and exports no internal exchanges.
/// It exports void arguments as strings, and deletes the topic permissions of the user `u` with their exchange.
fn rabbitmq_api(node: &Node) -> SocketAddr {
    let (listener, upstream) = (TcpListener::bind("127.0.0.1:0").expect("a free port"), Http::of(node).address);
    let address = listener.local_addr().expect("bound");
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            std::thread::spawn(move || proxy(&client, upstream));
        }
    });
    address
}

fn proxy(mut client: &TcpStream, upstream: SocketAddr) -> Option<()> {
    let (mut reader, mut head) = (BufReader::new(client), String::new());
    while reader.read_line(&mut head).ok()? > 2 {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body).ok()?;
    if String::from_utf8_lossy(&body).contains(REJECTED_PATTERN) {
        return client.write_all(b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\n\r\n").ok();
    }
    let head = head.replace("/api/problems", "/api/unknown").replacen("\r\n", "\r\nconnection: close\r\n", 1);
    let forward = |head: &str| {
        let (mut server, mut response) = (TcpStream::connect(upstream).ok()?, String::new());
        server.write_all(&[head.as_bytes(), &body].concat()).ok()?;
        server.read_to_string(&mut response).ok().map(|_| response)
    };
    let mut response = forward(&head)?;
    if let Some(rest) = head.strip_prefix("DELETE /api/exchanges/%2F/") {
        forward(&format!("DELETE /api/topic-permissions/%2F/u/{rest}"))?;
    }
    if head.starts_with("GET /api/definitions") {
        let mut document: Value = serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()?;
        document["exchanges"].as_array_mut()?.retain(|exchange| exchange["internal"] != true);
        document["bindings"] = document["bindings"].to_string().replace(":null", r#":"undefined""#).parse().ok()?;
        let document = document.to_string().replace(LONG_PATTERN, &"a".repeat(5000));
        response = format!("HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{document}");
    }
    client.write_all(response.as_bytes()).ok()
}

/// The command with an explicit URI and API for the old broker.
fn command(uri: &str, api: SocketAddr, new: &Node, more: &[&str]) -> Command {
    let mut command = Command::new(binary());
    let to_api = format!("http://{}", Http::of(new).address);
    command
        .args(["migrate", uri, "--api", &format!("http://{api}"), "--to", &new.url(), "--to-api", &to_api])
        .args(more);
    command
}

#[track_caller]
fn exits_with(command: &mut Command, code: i32) -> String {
    let output = command.output().expect("the command runs");
    assert_eq!(output.status.code(), Some(code), "{}", said(&output));
    said(&output)
}

fn declare(c: &mut Wire, queue: &str, arguments: FieldTable) {
    c.call(queue_declare(queue).with(|m| (m.durable, m.arguments) = (true, arguments)));
}

fn names(node: &Node, listing: &str) -> Vec<String> {
    node.ctl_ok(&[listing, "name", "-s"]).lines().map(str::to_owned).collect()
}

#[test]
fn routing_keys_and_internal_exchanges_survive_both_directions() {
    let [old, new] = two();
    let api = rabbitmq_api(&old);
    let mut c = Wire::open(&old);
    c.call(exchange_declare("jobs", "topic").with(|m| (m.durable, m.internal) = (true, true)));
    declare(&mut c, "work", FieldTable::default());
    declare(&mut c, "retry", table([("x-dead-letter-exchange", text("jobs"))]));
    c.call(queue_bind("work", "jobs", "order.*"));
    c.call(queue_bind("retry", "amq.fanout", ""));
    c.publish("amq.fanout", "order.paid", "1");
    c.has_ready("retry", 1);
    let exchanges = names(&old, "list_exchanges");
    exits_with(&mut command(&old.url(), api, &new, &["--finish"]), 0);
    assert!(names(&new, "list_exchanges").contains(&"jobs".to_owned()));
    assert_eq!(c.ready("retry"), 0);
    exits_with(&mut command(&old.url(), api, &new, &["--finish", "--back"]), 0);
    assert_eq!(names(&old, "list_exchanges"), exchanges, "the temporary exchange is deleted");
    // The message is dead-lettered by its routing key.
    old.ctl_ok(&["set_policy", "expire", "^retry$", r#"{"message-ttl": 0}"#]);
    c.has_ready("work", 1);
}

#[test]
fn unacknowledged_and_delayed_messages_keep_the_migration_incomplete() {
    let [old, new] = two();
    let mut worker = fill(&old, "tasks", 3);
    worker.call(consume("tasks", "c"));
    (0..3).for_each(|_| drop(worker.delivery()));
    let mut c = fill(&old, "other", 0);
    let delayed = table([("x-delayed-type", text("fanout"))]);
    c.call(exchange_declare("later", "x-delayed-message").with(|m| (m.durable, m.arguments) = (true, delayed)));
    let headers = table([("x-delay", AMQPValue::LongInt(86_400_000))]);
    c.publish_with(publish("later", ""), BasicProperties::default().with_headers(headers), "");
    c.all_confirmed(1..=1);
    let report = run(&old, &new, GIVE_UP, 3);
    assert!(report.contains("queue 'tasks': 3 messages left: they are unacknowledged"), "{report}");
    assert!(report.contains("exchange 'later': 1 message left: they are delayed"), "{report}");

    Http::of(&old).done("DELETE", "/api/exchanges/%2F/later", "");
    let mut command = migrate(&old, &new, &["--finish"]).stdout(Stdio::null()).spawn().expect("the command runs");
    let mut progress = BufReader::new(command.stderr.take().expect("piped")).lines().map_while(Result::ok);
    assert!(progress.any(|line| line.contains("waiting for queue 'tasks'")), "the command waits");
    worker.close();
    progress.for_each(drop);
    assert_eq!(command.wait().expect("it was started").code(), Some(0));
    assert_eq!(Wire::open(&new).ready("tasks"), 3);
}

#[test]
fn a_rollback_applies_changes_and_deletions_but_deletes_no_messages() {
    let [old, new] = two();
    let limit = |node: &Node, length: u32| {
        node.ctl_ok(&["set_policy", "limit", "^orders$", &json!({"max-length": length}).to_string()])
    };
    limit(&old, 1);
    for user in ["app", "leaver"] {
        old.ctl_ok(&["add_user", user, "first"]);
    }
    let mut c = Wire::open(&old);
    for queue in ["orders", "empty", "refilled", "redeclared"] {
        declare(&mut c, queue, FieldTable::default());
        c.call(queue_bind(queue, "amq.direct", queue));
    }
    run(&old, &new, &["--finish"], 0);

    limit(&new, 1000);
    new.ctl_ok(&["change_password", "app", "second"]);
    new.ctl_ok(&["delete_user", "leaver"]);
    for queue in ["empty", "refilled", "redeclared"] {
        new.ctl_ok(&["delete_queue", queue]);
    }
    let mut d = fill(&new, "orders", 20);
    declare(&mut d, "redeclared", table([("x-queue-type", text("quorum"))]));
    d.call(queue_bind("redeclared", "amq.direct", "redeclared"));
    old.ctl_ok(&["add_user", "newcomer", "first"]);
    c.publish("", "refilled", "kept");
    c.has_ready("refilled", 1);
    let report = run(&old, &new, &["--finish", "--back"], 3);
    assert!(report.contains("Not migrated: queue 'refilled': it cannot be deleted"), "{report}");
    old.ctl_ok(&["authenticate_user", "app", "second"]);
    let users = old.ctl_ok(&["list_users"]);
    assert!(users.contains("newcomer") && !users.contains("leaver"), "{users}");
    assert_eq!([c.ready("orders"), c.ready("refilled")], [20, 1]);
    assert!(!names(&old, "list_queues").contains(&"empty".to_owned()));
    assert_eq!(Http::of(&old).get("/api/queues/%2F/redeclared")["type"], "quorum");
    c.publish("amq.direct", "redeclared", "still bound");
    c.has_ready("redeclared", 1);
}

#[test]
fn messages_that_the_target_would_drop_stay_on_the_source() {
    let [old, new] = [Node::start_with(WITH_API), Node::start_with(&format!("{WITH_API}max_message_size = 1000\n"))];
    for node in [&old, &new] {
        node.ctl_ok(&["set_policy", "limit", "^bounded$", r#"{"max-length": 10}"#]);
    }
    let (mut c, mut d) = (fill(&old, "bounded", 8), fill(&new, "bounded", 7));
    fill(&old, "expiring", 2).close();
    declare(&mut d, "expiring", table([("x-message-ttl", AMQPValue::LongInt(0))]));
    let report = run(&old, &new, &["--finish"], 3);
    assert!(report.contains("queue 'bounded': 5 messages left: the queue has reached its length limit"), "{report}");
    assert!(report.contains("queue 'expiring': 2 messages left: the queue has a shorter message TTL"), "{report}");
    assert_eq!([c.ready("bounded"), d.ready("bounded"), c.ready("expiring")], [5, 10, 2]);

    // The target rejects this message. The attempt must not count as a failed delivery.
    let mut c = Wire::open(&old);
    declare(&mut c, "large", table([("x-queue-type", text("quorum")), ("x-delivery-limit", AMQPValue::LongInt(0))]));
    c.publish("", "large", vec![0; 300_000]).publish("", "large", "small");
    c.has_ready("large", 2);
    let mut command = migrate(&old, &new, &["--finish"]).stdout(Stdio::null()).spawn().expect("the command runs");
    eventually("the target has rejected the message", || new.log().contains("message size 300000 is larger"));
    kill_process(Pid::from_child(&command), Signal::TERM).expect("the command is running");
    assert_eq!(command.wait().expect("it was started").code(), Some(3));
    c.has_ready("large", 2);
}

#[test]
fn the_migration_does_not_interfere_with_exclusive_consumers_or_auto_delete_queues() {
    let [old, new] = two();
    let mut subscriber = Wire::open(&old);
    for queue in ["subscribed", "waiting"] {
        subscriber.call(queue_declare(queue).with(|m| (m.durable, m.auto_delete) = (true, true)));
    }
    subscriber.publish("", "waiting", "for its first consumer");
    subscriber.call(consume("subscribed", "c"));
    fill(&old, "alone", 1).close();
    let command = migrate(&old, &new, &[]).spawn().expect("the command runs");
    for queue in ["alone", "waiting"] {
        eventually("the message has moved", || {
            new.ctl_ok(&["list_queues", "name", "messages", "-s"]).contains(&format!("{queue}\t1"))
        });
    }
    let mut consumer = Wire::open(&old);
    consumer.call(consume("alone", "c").with(|m| m.exclusive = true));
    let delivery = consumer.delivery();
    consumer.send(ack(delivery.method.delivery_tag));
    consumer.close();
    subscriber.close();
    let output = command.wait_with_output().expect("the command exits after the last client");
    assert_eq!(output.status.code(), Some(0), "{}", said(&output));
    assert_eq!(names(&new, "list_queues"), ["alone", "waiting"]);
}

#[test]
fn messages_that_vanish_from_the_target_are_reported() {
    let [old, new] = two();
    let mut worker = fill(&old, "held", 1);
    worker.call(consume("held", "c"));
    let delivery = worker.delivery();
    fill(&old, "q", 5).close();
    let command = migrate(&old, &new, &["--finish", "--drain-timeout", "600"]).spawn().expect("the command runs");
    eventually("the messages have moved", || new.ctl_ok(&["list_queues", "name", "messages", "-s"]).contains("q\t5"));
    Wire::open(&new).call(queue_purge("q"));
    worker.send(ack(delivery.method.delivery_tag));
    let output = command.wait_with_output().expect("the command exits");
    assert_eq!(output.status.code(), Some(3), "{}", said(&output));
    assert!(said(&output).contains("queue 'q': 5 messages moved, but WarrenMQ has only 0"), "{}", said(&output));
}

#[test]
fn a_dry_run_checks_connections_and_reads_passwords_from_files_and_variables() {
    let [old, new] = two();
    let api = Http::of(&old).address;
    // The API's port accepts connections, but does not speak AMQP.
    let error = exits_with(&mut command(&format!("amqp://guest:guest@{api}"), api, &new, &["--dry-run"]), 1);
    assert!(error.contains("cannot open an AMQP connection"), "{error}");
    assert!(run(&old, &new, &["--dry-run", "-p", "typo"], 1).contains("has no virtual host 'typo'"));

    old.ctl_ok(&["add_user", "boss", "p@ss/word"]);
    old.ctl_ok(&["set_user_tags", "boss", "administrator"]);
    let (uri, mut file) = (format!("amqp://boss@{}", old.addr()), tempfile::NamedTempFile::new().expect("a file"));
    file.write_all("\u{feff}p@ss/word\r\n".as_bytes()).expect("written");
    exits_with(&mut command(&uri, api, &new, &["--dry-run"]), 1);
    exits_with(command(&uri, api, &new, &["--dry-run", "--password-file"]).arg(file.path()), 0);
    exits_with(command(&uri, api, &new, &["--dry-run"]).env("WARRENMQ_MIGRATE_PASSWORD", "p@ss/word"), 0);
}

/// The expected queues were recorded from RabbitMQ 4.3.6.
#[test]
fn a_migrated_hash_exchange_maps_keys_as_rabbitmq_does_also_after_a_restart() {
    let [old, mut new] = two();
    let bindings = [("c", "2"), ("a", "1"), ("d", "30"), ("b", "20")];
    let bind = |node: &Node, order: &mut dyn Iterator<Item = &(&str, &str)>| {
        let (mut c, arguments) = (Wire::open(node), table([("hash-property", text("timestamp"))]));
        c.call(exchange_declare("x", "x-consistent-hash").with(|m| (m.durable, m.arguments) = (true, arguments)));
        for (queue, weight) in order {
            declare(&mut c, queue, FieldTable::default());
            c.call(queue_bind(queue, "x", weight));
        }
        c.close();
    };
    bind(&old, &mut bindings.iter());
    // An earlier import has created some bindings in another order.
    bind(&new, &mut bindings.iter().rev().take(2));
    eventually("the client has left", || names(&new, "list_connections").is_empty());
    run(&old, &new, &["--finish"], 0);
    new.restart();
    let mut c = Wire::open(&new);
    for (second, queue) in (1_700_000_000..).zip("bbdddcbddddbbbddbbddbbdddddddb".chars()) {
        c.publish_with(publish("x", ""), BasicProperties::default().with_timestamp(second), second.to_string());
        c.has_ready(&queue.to_string(), 1);
        assert_eq!(c.take_text(&queue.to_string()), Some(second.to_string()));
    }
}

#[test]
fn a_shovel_does_not_use_up_the_delivery_limit_of_its_source() {
    let node = Node::start();
    let mut c = Wire::open(&node);
    declare(&mut c, "from", table([("x-queue-type", text("quorum")), ("x-delivery-limit", AMQPValue::LongInt(0))]));
    c.call(exchange_declare("closed", "fanout").with(|m| m.internal = true));
    for _ in 0..5 {
        c.publish("", "from", "");
    }
    c.has_ready("from", 5);
    let shovel = |key: &str, destination: &str, delete_after: Value| {
        let value = json!({"src-uri": "amqp://", "src-queue": "from", "dest-uri": "amqp://", key: destination,
            "src-delete-after": delete_after, "reconnect-delay": 0});
        node.ctl_ok(&["set_parameter", "shovel", destination, &value.to_string()]);
    };
    // The destination rejects the first publish.
    shovel("dest-exchange", "closed", "never".into());
    eventually("the shovel has failed", || node.ctl_ok(&["shovel_status"]).contains("terminated"));
    c.has_ready("from", 5);
    // The shovel prefetches more than it moves.
    shovel("dest-queue", "to", 1.into());
    eventually("the shovel has finished", || !node.ctl_ok(&["list_parameters"]).contains("dest-queue"));
    c.has_ready("from", 4);
}

#[test]
fn the_values_that_terraform_compares_survive_a_migration() {
    let [old, new] = two();
    let definitions = json!({
        "rabbit_version": "3.10.8",
        "vhosts": [{"name": "/", "metadata": {"default_queue_type": "quorum"}}],
        "users": [{"name": "u", "password": "p", "tags": "monitoring,management"}],
        "queues": [{"name": "q"}],
    });
    Http::of(&old).done("POST", "/api/definitions", &definitions.to_string());
    exits_with(&mut command(&old.url(), rabbitmq_api(&old), &new, &["--finish"]), 0);
    let http = Http::of(&new);
    assert_eq!(http.get("/api/users/u")["tags"], json!(["monitoring", "management"]));
    assert_eq!(http.get("/api/queues?columns=type,arguments"), json!([{"type": "classic", "arguments": {}}]));
}

#[test]
fn a_refused_topic_permission_denies_access_and_a_rollback_keeps_the_original() {
    let [old, new] = two();
    old.ctl_ok(&["add_user", "u", "p"]);
    old.ctl_ok(&["set_topic_permissions", "u", "amq.topic", LONG_PATTERN, ""]);
    let api = rabbitmq_api(&old);
    let output = command(&old.url(), api, &new, &["--finish"]).output().expect("the command runs");
    assert!(!output.status.success() && said(&output).contains("topic permissions of user 'u'"), "{}", said(&output));
    assert_eq!(new.ctl_ok(&["list_topic_permissions", "-s"]), "u\tamq.topic\t.^\t.^\n");
    exits_with(&mut command(&old.url(), api, &new, &["--back", "--finish"]), 0);
    assert_eq!(Http::of(&old).get("/api/topic-permissions")[0]["write"], LONG_PATTERN);
}

#[test]
fn a_user_has_topic_permissions_whenever_it_has_access() {
    let [old, new] = two();
    let assert_order = |node: &Node, actions: [&str; 2]| {
        let position = |action: &str| {
            let action = format!(r#"action="{action}""#);
            node.log().lines().position(|line| line.contains(&action) && line.contains("tenant"))
        };
        eventually("the audit trail has both changes", || actions.iter().all(|action| position(action).is_some()));
        assert!(position(actions[0]) < position(actions[1]), "expected the order {actions:?}");
    };
    old.ctl_ok(&["add_user", "tenant", "p"]);
    old.ctl_ok(&["set_permissions", "tenant", ".*", ".*", ".*"]);
    old.ctl_ok(&["set_topic_permissions", "tenant", "amq.topic", "^own", "^own"]);
    run(&old, &new, &["--finish"], 0);
    assert_order(&new, ["topic_permission.set", "permission.set"]);
    new.ctl_ok(&["delete_user", "tenant"]);
    run(&old, &new, &["--back", "--finish"], 0);
    assert_order(&old, ["permission.clear", "topic_permission.clear"]);
}

#[test]
fn a_rollback_does_not_widen_access_when_a_pattern_is_rejected() {
    let [old, new] = two();
    let api = rabbitmq_api(&old);
    let add = |node: &Node, user: &str, topics: &str| {
        node.ctl_ok(&["add_user", user, "p"]);
        node.ctl_ok(&["set_permissions", user, "", ".*", ""]);
        node.ctl_ok(&["set_topic_permissions", user, "amq.topic", topics, ""]);
    };
    add(&old, "narrowed", "^own");
    exits_with(&mut command(&old.url(), api, &new, &["--finish"]), 0);
    add(&new, "added", REJECTED_PATTERN);
    new.ctl_ok(&["set_permissions", "narrowed", "", REJECTED_PATTERN, ""]);
    new.ctl_ok(&["clear_topic_permissions", "narrowed"]);
    let state =
        || [old.ctl_ok(&["list_user_permissions", "added", "-s"]), old.ctl_ok(&["list_topic_permissions", "-s"])];
    exits_with(&mut command(&old.url(), api, &new, &["--back", "--finish"]), 3);
    assert_eq!(state(), ["", "narrowed\tamq.topic\t^own\t\n"]);

    new.ctl_ok(&["set_topic_permissions", "added", "amq.topic", "^own", ""]);
    new.ctl_ok(&["set_permissions", "narrowed", "", "", ""]);
    exits_with(&mut command(&old.url(), api, &new, &["--back", "--finish"]), 0);
    assert_eq!(state(), ["/\t\t.*\t\n", "added\tamq.topic\t^own\t\n"]);
}

#[test]
fn a_rollback_keeps_the_topic_permissions_of_deleted_and_replaced_exchanges() {
    let [old, new] = two();
    let api = rabbitmq_api(&old);
    old.ctl_ok(&["add_user", "u", "p"]);
    for name in ["deleted", "replaced"] {
        Wire::open(&old).call(exchange_declare(name, "topic").with(|m| m.durable = true));
        old.ctl_ok(&["set_topic_permissions", "u", name, "^own", "^own"]);
    }
    let before = old.ctl_ok(&["list_topic_permissions", "-s"]);
    exits_with(&mut command(&old.url(), api, &new, &["--finish"]), 0);
    for name in ["deleted", "replaced"] {
        Http::of(&new).done("DELETE", &format!("/api/exchanges/%2F/{name}"), "");
    }
    Wire::open(&new).call(exchange_declare("replaced", "topic").with(|m| (m.durable, m.auto_delete) = (true, true)));
    let output = command(&old.url(), api, &new, &["--back", "--finish"]).output().expect("the command runs");
    assert_eq!(old.ctl_ok(&["list_topic_permissions", "-s"]), before);
    assert!(said(&output).contains("Not migrated: exchange 'deleted'"), "{}", said(&output));
    assert_eq!(Http::of(&old).get("/api/exchanges/%2F/replaced")["auto_delete"], true);
}

#[test]
fn header_bindings_keep_their_conditions_or_are_reported() {
    let [old, new] = two();
    let api = rabbitmq_api(&old);
    let bind = |node: &Node, name: &str, value: AMQPValue| {
        Wire::open(node).call(queue_bind("q", "amq.headers", "").with(|m| m.arguments = table([(name, value)])));
    };
    let bindings = |node: &Node| Http::of(node).get("/api/bindings/%2F/e/amq.headers/q/q");
    let binary = || AMQPValue::ByteArray(vec![0xff].into());
    declare(&mut Wire::open(&old), "q", FieldTable::default());
    for (name, value) in [("a", AMQPValue::Void), ("b", AMQPValue::Void), ("a", text("undefined")), ("c", binary())] {
        bind(&old, name, value);
    }
    let array = |item: AMQPValue| AMQPValue::FieldArray(vec![item].into());
    bind(&old, "d", array(AMQPValue::LongInt(1)));
    bind(&old, "e", array(text("exact")));
    let decimal = || AMQPValue::DecimalValue(DecimalValue { scale: 1, value: 15 });
    bind(&old, "f", decimal());
    bind(&old, "g", AMQPValue::Double(1.5));
    let output = command(&old.url(), api, &new, &["--finish"]).output().expect("the command runs");
    bind(&new, "c", binary());
    bind(&new, "f", decimal());
    bind(&new, "d", array(AMQPValue::LongInt(1)));
    assert_eq!(bindings(&new), bindings(&old));
    assert!(said(&output).contains("JSON cannot represent its arguments"), "{}", said(&output));

    // This key identifies the binding with the void argument `a`.
    Http::of(&new).done("DELETE", "/api/bindings/%2F/e/amq.headers/q/q/~OfJhaA", "");
    exits_with(&mut command(&old.url(), api, &new, &["--back", "--finish"]), 0);
    assert_eq!(bindings(&old), bindings(&new));
}
