//! Streams, administration, backups and repairs through a node that has no replica of a shard.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use amq_protocol::protocol::{BasicProperties, confirm};
use amq_protocol::types::{AMQPValue, FieldTable};
use serde_json::{Value, json};
use stream_protocol::Code;
use stream_protocol::answer::Answer;
use stream_protocol::read::Pairs;
use stream_protocol::request::{Call, OffsetSpec};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::delayed::{HOUR, act, schedule, waiting};
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::{ack, consume, publish, qos, queue_declare, queue_delete, table, text};
use warrenmq_tests::node::binary;
use warrenmq_tests::stomp::{self, Stomp};
use warrenmq_tests::stream::{StreamClient, WITH_STREAMS};
use warrenmq_tests::{Http, Node, Wire, With, eventually, wire10};

use crate::catch_up_and_repair::{
    BODY_BYTES, CONFIG, assert_has_all, await_compaction, body, declare, files, fill, metric,
};
use crate::scaling;

/// The node from which [`cluster_with_empty_node`] has moved all replicas.
const EMPTY: usize = 3;

fn start(nodes: usize, config: &str) -> Cluster {
    let config = format!("cluster.replication_factor = 3\n{WITH_API}{WITH_STREAMS}{config}");
    let cluster = Cluster::start_many(&vec![config; nodes], stomp::enable);
    await_placement(&cluster, |shard| shard["replicas"].as_array().is_some_and(|replicas| replicas.len() == 3));
    cluster
}

fn shards(node: &Node) -> Vec<Value> {
    Http::of(node).get("/api/shards").as_array().expect("a list").clone()
}

/// Waits until all moves are complete, and every shard meets a condition.
fn await_placement(cluster: &Cluster, condition: impl Fn(&Value) -> bool) {
    let is_placed =
        |shard: &Value| shard["replicas"] == shard["target"] && !shard["leader"].is_null() && condition(shard);
    eventually("the shards are placed", || shards(cluster.node(EMPTY)).iter().all(is_placed));
}

fn has_name(names: &Value, name: &str) -> bool {
    names.as_array().is_some_and(|names| names.contains(&name.into()))
}

fn shrink(cluster: &Cluster) {
    cluster.node(0).ctl_ok(&["shrink", "d"]);
    await_placement(cluster, |shard| !has_name(&shard["replicas"], "d"));
    eventually("the files are deleted", || stream_files(cluster.node(EMPTY)) == 0);
}

fn stream_files(node: &Node) -> usize {
    files(&node.data_dir().join("streams"), ".segment").len()
}

fn cluster_with_empty_node(config: &str) -> Cluster {
    let cluster = start(4, config);
    shrink(&cluster);
    cluster
}

fn declare_stream(node: &Node, name: &str) {
    let arguments = table([("x-queue-type", text("stream"))]);
    Wire::open(node).call(queue_declare(name).with(|m| (m.durable, m.arguments) = (true, arguments)));
}

/// Publishes each number in a chunk of its own, with `even` or `odd` as its filter value.
fn publish_numbers(node: &Node, queue: &str, numbers: Range<usize>) {
    let mut client = Wire::open(node);
    client.call(confirm::Select::default());
    for (count, number) in (1..).zip(numbers) {
        let headers = table([("x-stream-filter-value", text(["even", "odd"][number % 2]))]);
        client.publish_with(publish("", queue), BasicProperties::default().with_headers(headers), number.to_string());
        client.all_confirmed(count..=count);
    }
}

fn subscribe(node: &Node, queue: &str, arguments: FieldTable) -> Wire {
    let mut client = Wire::open(node);
    client.call(qos(2));
    client.call(consume(queue, "tag").with(|m| m.arguments = arguments));
    client
}

fn from(offset: AMQPValue) -> FieldTable {
    table([("x-stream-offset", offset)])
}

#[track_caller]
fn receive(client: &mut Wire, numbers: impl IntoIterator<Item = usize>) {
    for number in numbers {
        let message = client.delivery();
        assert_eq!(message.text(), number.to_string());
        client.send(ack(message.method.delivery_tag));
    }
}

fn node_number(name: &Value) -> usize {
    usize::from(name.as_str().expect("a node name").as_bytes()[0] - b'a')
}

fn queue_details(node: &Node, queue: &str) -> Value {
    Http::of(node).get(&format!("/api/queues/%2F/{queue}"))
}

fn transfer(name: &str, node: &Node, path: &Path, options: &[&str]) -> Command {
    let mut command = Command::new(binary());
    command.args([name, if name == "backup" { "--to" } else { "--from" }]).arg(path);
    command.arg("--data-dir").arg(node.data_dir()).args(options);
    command
}

/// The standard error of a command that must exit with this code.
#[track_caller]
fn exits_with(code: i32, mut command: Command) -> String {
    let Output { status, stderr, .. } = command.output().expect("the binary runs");
    let stderr = String::from_utf8_lossy(&stderr).into_owned();
    assert_eq!(status.code(), Some(code), "{stderr}");
    stderr
}

#[test]
fn clients_and_operators_use_a_node_without_replicas() {
    let cluster = cluster_with_empty_node("");
    let node = cluster.node(EMPTY);
    declare_stream(node, "s");
    check_consumers(node);
    check_stream_protocol(node);
    check_stream_administration(node);
    check_queue_actions(node);
    assert_eq!(stream_files(node), 0);
}

/// Leaves the messages 0 to 10 in the stream `s`.
fn check_consumers(node: &Node) {
    let mut of_empty_stream = subscribe(node, "s", from(text("first")));
    publish_numbers(node, "s", 0..10);
    let filtered = table([("x-stream-offset", text("first")), ("x-stream-filter", text("even"))]);
    let starts =
        [(text("first"), 0), (text("last"), 9), (text("next"), 10), (AMQPValue::LongLongInt(4), 4), (text("1h"), 0)];
    let consumers = starts.map(|(offset, first)| (subscribe(node, "s", from(offset)), first));
    let mut amqp10 = wire10::Client::begin(node);
    amqp10.attach_receiver("/queues/s");
    publish_numbers(node, "s", 10..11);

    receive(&mut of_empty_stream, 0..11);
    consumers.into_iter().for_each(|(mut client, first)| receive(&mut client, first..11));
    receive(&mut subscribe(node, "s", filtered), (0..11).step_by(2));
    assert!(amqp10.next(0x14).ends_with(b"10"));
    let mut client = Stomp::open(node);
    client.call("SUBSCRIBE", "id:s\ndestination:/amq/queue/s\nack:client\nprefetch-count:1\nx-stream-offset:offset=7");
    assert_eq!(client.message().text(), "7");
    assert_eq!(Wire::open(node).ready("s"), 11);

    // This stream needs several reads.
    declare(node);
    fill(node, 0..60);
    assert_has_all(node, "stream", 60);
}

fn check_stream_protocol(node: &Node) {
    let (mut client, mut other) = (StreamClient::open(node), StreamClient::open(node));
    client.create("p");
    client.publisher(0, "writer", "p");
    client.publish(0, &[(41, "first"), (42, "second")]);
    assert_eq!(other.number(&Call::QueryPublisherSequence { reference: "writer", stream: "p" }), 42);
    assert_eq!(other.code(&Call::QueryOffset { reference: "reader", stream: "p" }), Code::NoOffset);
    client.store_offset("reader", "p", 1);
    assert_eq!(other.number(&Call::QueryOffset { reference: "reader", stream: "p" }), 1);
    let stats = other.0.must(&Call::StreamStats { stream: "s" }).expect("a response");
    let mut fields = stats.fields();
    assert_eq!((fields.u32(), fields.string(), fields.u64()), (Ok(4), Ok("first_chunk_id"), Ok(0)));
    assert_eq!((fields.string(), fields.u64()), (Ok("last_chunk_id"), Ok(10)));
    let response = other.0.subscribe(1, "p", OffsetSpec::First, 1, &[]).expect("a response");
    assert_eq!(response.code, Ok(Code::StreamNotAvailable));

    assert_eq!(
        Http::of(node).get("/api/stream/%2F/p/tracking"),
        json!({"offsets": {"reader": 1}, "writers": {"writer": 42}})
    );
    node.ctl_ok(&["reset_offset", "--stream", "p", "--reference", "reader"]);
    assert_eq!(other.number(&Call::QueryOffset { reference: "reader", stream: "p" }), 0);
    Wire::open(node).call(queue_delete("p"));
    await_metadata_update(&mut client);
}

#[track_caller]
fn await_metadata_update(client: &mut StreamClient) {
    let update = client.0.wait_for(|answer| matches!(answer, Answer::MetadataUpdate { .. }).then_some(()));
    update.expect("a metadata update");
}

fn check_stream_administration(node: &Node) {
    let page = Http::of(node).get("/api/queues/%2F/s/messages?from=-2");
    assert_eq!((&page["messages"][0]["payload"], &page["first"], &page["end"]), (&json!("9"), &json!(0), &json!(11)));
    assert!(queue_details(node, "s")["first_timestamp"].as_i64() > Some(0));
    assert_eq!(node.ctl_ok(&["export_stream", "s", "--from", "3"]).lines().count(), 8);
    let listing = node.ctl_ok(&["list_queues", "-s", "name", "messages", "segments", "committed_offset"]);
    assert!(listing.lines().any(|line| line == "s\t11\t1\t10"), "{listing}");
}

fn check_queue_actions(node: &Node) {
    let http = Http::of(node);
    schedule(node, [("one", HOUR), ("two", HOUR)]);
    assert_eq!(waiting(&http, "").len(), 2);
    assert_eq!(act(&http, &json!({"action": "reschedule", "filter": {}, "delay": 0}))["done"], 2);
    eventually("the messages are routed", || Wire::open(node).ready("due") == 2);
    assert_eq!(http.get("/api/queues/%2F/due/messages")["messages"][1]["payload"], "two");
    let request = json!({"action": "delete", "filter": {"message_id": "one"}}).to_string();
    assert_eq!(http.ask("POST", "/api/queues/%2F/due/messages/actions", &request).status, 200);
    eventually("the message is deleted", || Wire::open(node).ready("due") == 1);
}

#[test]
fn a_stream_publisher_continues_when_its_node_loses_the_replica() {
    let cluster = start(4, "");
    eventually("the node leads a shard", || shards(cluster.node(EMPTY)).iter().any(|shard| shard["leader"] == "d"));
    let arguments = table([("x-queue-type", text("stream")), ("x-queue-leader-locator", text("client-local"))]);
    Wire::open(cluster.node(EMPTY)).call(queue_declare("s").with(|m| (m.durable, m.arguments) = (true, arguments)));
    let mut client = StreamClient::open(cluster.node(EMPTY));
    client.publisher(0, "writer", "s");
    client.publish(0, &[(1, "before")]);
    shrink(&cluster);
    client.publish(0, &[(2, "after")]);
    assert_eq!(client.number(&Call::QueryPublisherSequence { reference: "writer", stream: "s" }), 2);
    Wire::open(cluster.node(0)).call(queue_delete("s"));
    await_metadata_update(&mut client);
}

#[test]
fn stream_queries_succeed_while_their_node_loses_the_replica() {
    /// Code 6 is the documented response after this time.
    const QUERY_TIMEOUT: Duration = Duration::from_secs(4);
    let cluster = start(4, "");
    let node = cluster.node(EMPTY);
    let arguments = table([("x-queue-type", text("stream")), ("x-queue-leader-locator", text("balanced"))]);
    let mut clients = Vec::from_iter((0..12).map(|number| {
        let (name, mut client) = (format!("s{number}"), StreamClient::open(node));
        Wire::open(node).call(queue_declare(&name).with(|m| (m.durable, m.arguments) = (true, arguments.clone())));
        client.publisher(0, "writer", &name);
        client.publish(0, &[(7, "only")]);
        client.store_offset("reader", &name, 0);
        (name, client)
    }));
    std::thread::scope(|scope| {
        let moves = scope.spawn(|| {
            shrink(&cluster);
            cluster.node(0).ctl_ok(&["grow", "d", "all"]);
            eventually("the node has a stream", || stream_files(node) > 0);
            shrink(&cluster);
        });
        while !moves.is_finished() {
            std::thread::scope(|queries| {
                for (stream, client) in &mut clients {
                    queries.spawn(|| {
                        let sequence = Call::QueryPublisherSequence { reference: "writer", stream };
                        let offset = |reference| Call::QueryOffset { reference, stream };
                        let first =
                            Call::ResolveOffsetSpec { stream, offset: OffsetSpec::First, properties: Pairs::default() };
                        let calls = [
                            (sequence, Code::Ok),
                            (offset("reader"), Code::Ok),
                            (offset("other"), Code::NoOffset),
                            (first, Code::Ok),
                        ];
                        for (call, expected) in calls.iter().cycle().take(20) {
                            let (started, code) = (Instant::now(), client.code(call));
                            let has_timed_out = code == Code::StreamNotAvailable && started.elapsed() >= QUERY_TIMEOUT;
                            assert!(code == *expected || has_timed_out, "{call:?}: {code:?}");
                        }
                    });
                }
            });
        }
    });
    for (stream, client) in &mut clients {
        assert_eq!(client.number(&Call::QueryPublisherSequence { reference: "writer", stream }), 7);
    }
}

#[test]
fn a_stream_consumer_survives_moves_and_the_failure_of_its_source() {
    let mut cluster = start(4, "");
    // A queue is created on a shard that its node leads, if the locator says so.
    eventually("the node leads a shard", || shards(cluster.node(EMPTY)).iter().any(|shard| shard["leader"] == "d"));
    let arguments = table([("x-queue-type", text("stream")), ("x-queue-leader-locator", text("client-local"))]);
    Wire::open(cluster.node(EMPTY)).call(queue_declare("s").with(|m| (m.durable, m.arguments) = (true, arguments)));
    publish_numbers(cluster.node(0), "s", 0..10);
    let [mut at_end, mut behind] = [(); 2].map(|()| subscribe(cluster.node(EMPTY), "s", from(text("first"))));
    receive(&mut at_end, 0..10);
    receive(&mut behind, 0..1);
    let [mut native, mut filtered, mut active, mut waiting] = [(); 4].map(|()| StreamClient::open(cluster.node(EMPTY)));
    native.subscribe(0, "s", OffsetSpec::First, 1, &[]);
    receive_chunks(&mut native, 0..3);
    filtered.subscribe(0, "s", OffsetSpec::Next, 100, &[("filter.0", "odd")]);
    let group = [("single-active-consumer", "true"), ("name", "app")];
    active.subscribe(0, "s", OffsetSpec::Next, 1, &group);
    assert_eq!(active.consumer_update(None), (0, true));
    waiting.subscribe(0, "s", OffsetSpec::Next, 1, &group);

    shrink(&cluster);
    publish_numbers(cluster.node(0), "s", 10..20);
    receive_chunks(&mut native, 3..15);
    receive_chunks(&mut filtered, (11..20).step_by(2));
    receive_chunks(&mut active, 10..12);
    drop(active);
    assert_eq!(waiting.consumer_update(Some(OffsetSpec::Offset(12))), (0, true));
    receive_chunks(&mut waiting, 12..20);
    receive(&mut at_end, 10..20);
    receive(&mut behind, 1..15);

    let leader = node_number(&queue_details(cluster.node(EMPTY), "s")["node"]);
    cluster.kill(leader);
    publish_numbers(cluster.node(EMPTY), "s", 20..30);
    receive(&mut at_end, 20..30);
    receive_chunks(&mut waiting, 20..30);

    // Every shard moves to the empty node when another one is shrunk.
    cluster.start_missing();
    cluster.node(0).ctl_ok(&["await_online_nodes", "4", "-t", "30"]);
    cluster.node(0).ctl_ok(&["grow", "d", "all"]);
    cluster.node(0).ctl_ok(&["shrink", "a"]);
    await_placement(&cluster, |shard| has_name(&shard["replicas"], "d"));
    publish_numbers(cluster.node(0), "s", 30..40);
    receive(&mut at_end, 30..40);
    receive(&mut behind, 15..40);
    receive_chunks(&mut waiting, 30..40);
    receive_chunks(&mut native, 15..40);
    Wire::open(cluster.node(0)).call(queue_delete("s"));
    await_metadata_update(&mut native);
}

/// Expects one chunk for each offset in subscription 0, and grants credit for the next one.
#[track_caller]
fn receive_chunks(client: &mut StreamClient, offsets: impl IntoIterator<Item = u64>) {
    for expected in offsets {
        assert_eq!(Vec::from_iter(client.chunk().into_iter().map(|(offset, _)| offset)), [expected]);
        client.credit(0, 1);
    }
}

#[test]
fn a_node_without_a_replica_accepts_subscriptions_while_all_replicas_are_drained() {
    let cluster = cluster_with_empty_node("");
    let node = cluster.node(EMPTY);
    declare_stream(node, "s");
    publish_numbers(node, "s", 0..3);
    (0..EMPTY).for_each(|number| _ = cluster.node(number).ctl_ok(&["drain"]));
    let mut client = StreamClient::open(node);
    // The node caches the endpoints of its peers for some seconds.
    eventually("the subscription is accepted", || {
        client.0.subscribe(0, "s", OffsetSpec::Offset(1), 1, &[]).expect("a response").code == Ok(Code::Ok)
    });
    publish_numbers(node, "s", 3..5);
    receive_chunks(&mut client, 1..5);
}

#[test]
fn a_replaced_disk_is_listed_as_a_replica_only_after_its_copy() {
    let mut cluster = Cluster::start_with(&format!("{WITH_API}{CONFIG}catch_up.max_rate = 1\n"));
    declare(cluster.node(0));
    fill(cluster.node(0), 0..100);
    cluster.is_whole();
    cluster.lose_disk(2);
    cluster.start_one(2);
    let mut filled = Vec::new();
    eventually("the node has copied the empty shards", || {
        let empty;
        (empty, filled) = shards(cluster.node(0)).into_iter().partition(|shard| shard["queues"] == 0);
        let is_planned = |shard: &Value| has_name(&shard["target"], "c");
        filled.iter().all(is_planned) && empty.iter().all(|shard| has_name(&shard["voters"], "c"))
    });
    assert!(filled.iter().any(|shard| shard["replicas"] == json!(["a", "b"])), "{filled:?}");
}

#[test]
fn a_non_voting_node_is_listed_as_a_replica() {
    let cluster = Cluster::start_many(&vec![WITH_API.to_owned(); 4], |_| ());
    await_placement(&cluster, |shard| {
        shard["replicas"] == json!(["a", "b", "c", "d"]) && shard["voters"].as_array().is_some_and(|it| it.len() == 3)
    });
}

/// No catch-up completes at the configured rate. The logs are not compacted, because a metadata snapshot would close the clients.
#[test]
fn readers_do_not_wait_for_the_catch_up_of_their_node() {
    let (cluster, links) = Cluster::start_with_proxies(&format!("{WITH_STREAMS}catch_up.max_rate = 1\n"), |_| {});
    let (leader, follower) = (cluster.node(0), cluster.node(2));
    let receive_bodies = |client: &mut Wire, numbers: Range<usize>| {
        for number in numbers {
            let message = client.delivery();
            assert!(message.text() == body(number), "message {number}");
            client.send(ack(message.method.delivery_tag));
        }
    };
    declare(leader);
    fill(leader, 0..2);
    let mut existing = subscribe(follower, "stream", from(text("first")));
    receive_bodies(&mut existing, 0..2);
    let mut native = StreamClient::open(follower);
    let response = native.0.subscribe(0, "stream", OffsetSpec::Next, 1, &[]).expect("a response");
    assert_eq!(response.code, Ok(Code::Ok));
    [0, 1].into_iter().for_each(|peer| links.sever(2, peer));
    // The backlog exceeds the leader's entry cache, to which the rate limit does not apply.
    fill(leader, 2..700);
    links.unblock(&[(2, 0), (0, 2), (2, 1), (1, 2)]);
    receive_bodies(&mut existing, 2..700);
    let mut new = subscribe(follower, "stream", from(text("next")));
    fill(leader, 700..702);
    receive_bodies(&mut new, 700..702);
    receive_bodies(&mut existing, 700..702);
    receive_chunks(&mut native, 2..702);
    exits_with(0, transfer("backup", follower, &follower.directory().join("all.wmqbackup"), &[]));
}

#[test]
fn stream_consumers_leave_most_of_a_slow_link_to_the_catch_up() {
    const MESSAGES: usize = 600;
    let (mut cluster, links) = Cluster::start_with_proxies(CONFIG, |_| {});
    declare_stream(cluster.node(0), "s");
    cluster.is_whole();
    cluster.stop(2);
    let mut publisher = Wire::open(cluster.node(0));
    publisher.call(confirm::Select::default());
    for number in 1..=MESSAGES as u64 {
        publisher.publish("", "s", body(0));
        publisher.all_confirmed(number..=number);
    }
    (0..2).for_each(|number| await_compaction(cluster.node(number)));
    links.limit_bandwidth(1 << 20);
    cluster.start_one(2);
    let (node, delivered, is_measured) = (cluster.node(2), AtomicUsize::new(0), AtomicBool::new(false));
    let fetched = || metric(node, "warrenmq_catch_up_received_bytes_total");
    let most_bytes = MESSAGES * BODY_BYTES * 4 / 5;
    let delivered_bytes = std::thread::scope(|scope| {
        for _ in 0..6 {
            scope.spawn(|| {
                let mut client = subscribe(node, "s", from(text("first")));
                for _ in (0..MESSAGES).take_while(|_| !is_measured.load(Ordering::Relaxed)) {
                    let tag = client.delivery().method.delivery_tag;
                    client.send(ack(tag));
                    delivered.fetch_add(BODY_BYTES, Ordering::Relaxed);
                }
            });
        }
        eventually("the catch-up has most of the stream", || fetched() >= most_bytes);
        is_measured.store(true, Ordering::Relaxed);
        delivered.load(Ordering::Relaxed)
    });
    assert!(delivered_bytes < most_bytes, "the consumers fetched {delivered_bytes} bytes");
}

#[test]
fn a_restore_spreads_large_queues_over_the_nodes() {
    const NODES: usize = 6;
    const LARGE_QUEUES: usize = 12;
    let (source, cluster) = (Node::start(), start(NODES, "queue_leader_locator = client-local\n"));
    let mut client = Wire::open(&source);
    client.call(confirm::Select::default());
    // A distribution by number would give all large queues to one leader.
    for number in 0..LARGE_QUEUES * NODES {
        let queue = format!("q{number:02}");
        client.call(queue_declare(&queue).with(|m| m.durable = true));
        client.publish("", &queue, vec![0; if number % NODES == 0 { 100_000 } else { 1 }]);
        client.all_confirmed(number as u64 + 1..=number as u64 + 1);
    }
    let file = source.directory().join("all.wmqbackup");
    exits_with(0, transfer("backup", &source, &file, &[]));
    let node = cluster.node(0);
    scaling::await_placement(node, "abcdef", 3);
    exits_with(0, transfer("restore", node, &file, &[]));
    let large_queues = |shard: &Value| shard["bytes"].as_u64().unwrap_or(0) as usize / 100_000;
    eventually("the sizes are listed", || shards(node).iter().map(large_queues).sum::<usize>() == LARGE_QUEUES);
    let placed = shards(node);
    for name in ["a", "b", "c", "d", "e", "f"] {
        let stored: usize = placed.iter().filter(|it| has_name(&it["replicas"], name)).map(large_queues).sum();
        assert!(stored <= LARGE_QUEUES * 2 / 3, "{name} stores {stored} large queues: {placed:?}");
    }
}

#[test]
fn any_node_backs_up_all_shards_that_have_a_majority() {
    let (mut cluster, directory) = (start(5, ""), tempfile::tempdir().expect("a directory"));
    let (path, names) = (directory.path().join("backup"), Vec::from_iter((0..20).map(|number| format!("q{number}"))));
    for name in &names {
        Wire::open(cluster.node(0)).call(queue_declare(name).with(|m| m.durable = true));
        publish_numbers(cluster.node(0), name, 0..2);
    }
    declare(cluster.node(0));
    fill(cluster.node(0), 0..100);
    let replicas = |queue: &str| queue_details(cluster.node(0), queue)["members"].clone();
    let of_stream = replicas("stream");
    let number = (0..5).find(|number| !has_name(&of_stream, &"abcde"[*number..=*number])).expect("two nodes");
    let node = cluster.node(number);
    assert!(exits_with(0, transfer("backup", node, &path, &[])).contains("Copied 240 new messages"));
    fill(node, 100..110);
    assert!(exits_with(0, transfer("backup", node, &path, &[])).contains("Copied 20 new messages"));

    let all = names.iter().map(String::as_str).chain(["queue", "stream"]);
    all.for_each(|name| _ = Wire::open(node).call(queue_delete(name)));
    exits_with(0, transfer("restore", node, &path, &[]));
    assert_has_all(node, "stream", 110);
    assert!(names.iter().all(|name| Wire::open(node).ready(name) == 2));

    // Two replicas of the first queue fail. The other queues of this backup have at least two.
    let members = Vec::from_iter(names.iter().map(|name| replicas(name)));
    let down = [members[0][0].clone(), members[0][1].clone()];
    let is_lost = |members: &Value| down.iter().all(|name| members.as_array().expect("a list").contains(name));
    let down_numbers = down.each_ref().map(node_number);
    down_numbers.into_iter().for_each(|number| cluster.kill(number));
    let node = cluster.node((0..5).find(|number| !down_numbers.contains(number)).expect("three nodes"));
    let warnings = exits_with(3, transfer("backup", node, &path, &[]));
    assert!(!members.iter().all(is_lost));
    let target = Node::start();
    exits_with(0, transfer("restore", &target, &path.join("incomplete"), &[]));
    for (name, members) in names.iter().zip(&members) {
        assert_eq!(warnings.contains(&format!("lacks all messages of queue '{name}'")), is_lost(members), "{warnings}");
        assert_eq!(Wire::open(&target).ready(name), if is_lost(members) { 0 } else { 2 });
    }
    publish_numbers(&target, "q0", 0..1);
    exits_with(0, transfer("restore", &target, &path.join("incomplete"), &["--if-exists", "replace"]));
    assert_eq!(Wire::open(&target).ready("q0"), 1, "a queue that the backup lacks is not replaced");
}

/// Overwrites a byte of a message in a node's queue segments.
fn corrupt(node: &Node, number: usize) {
    let end = &body(number).into_bytes()[BODY_BYTES - 20..];
    // Compaction can delete a file at any time.
    let overwrite = |path: &Path| {
        let at = fs::read(path).ok()?.windows(end.len()).position(|window| window == end)?;
        File::options().write(true).open(path).ok()?.write_all_at(b"x", at as u64).ok()
    };
    eventually("the message is in a segment", || {
        files(&node.data_dir().join("segments"), ".segment").iter().filter_map(|path| overwrite(path)).count() > 0
    });
}

#[test]
fn a_failed_node_without_replicas_neither_pins_files_nor_blocks_a_repair() {
    let mut cluster = cluster_with_empty_node(CONFIG);
    declare(cluster.node(0));
    fill(cluster.node(0), 0..150);
    (0..3).for_each(|number| await_compaction(cluster.node(number)));

    // The command stops after its first bytes, because nothing reads its output.
    let mut backup = transfer("backup", cluster.node(EMPTY), Path::new("-"), &[]);
    let mut backup = backup.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("the binary runs");
    std::io::Read::read_exact(backup.stdout.as_mut().expect("a pipe"), &mut [0; 20_000]).expect("the copy has begun");
    cluster.kill(EMPTY);
    drop(backup.stdout.take());
    assert!(!backup.wait().expect("the command exits").success());
    let leader = node_number(&queue_details(cluster.node(0), "queue")["node"]);
    eventually("the session expires", || cluster.node(leader).log().contains("released the files of a backup"));

    (0..3).for_each(|number| corrupt(cluster.node(number), 77));
    let mut client = subscribe(cluster.node(0), "queue", table([]));
    for number in (0..150).filter(|number| *number != 77) {
        let message = client.delivery();
        assert!(message.text() == body(number), "message {number}");
        client.send(ack(message.method.delivery_tag));
    }
}
