//! Flow control towards clients: progress with large deliveries, bounded output, fairness, and direct replies.

use std::io::Write;
use std::time::Duration;

use amq_protocol::protocol::{BasicProperties, confirm};
use stream_protocol::request::OffsetSpec;
use warrenmq_tests::bytes::publish_bytes;
use warrenmq_tests::methods::{ack, channel_close, consume, publish, qos, queue_declare, table, text};
use warrenmq_tests::mqtt::{self, Connect, Publish};
use warrenmq_tests::stomp::{self, Stomp};
use warrenmq_tests::stream::{StreamClient, WITH_STREAMS};
use warrenmq_tests::stream_client::Message;
use warrenmq_tests::wire10::{self, NULL, YES, ZERO, frame, list, node_at, string};
use warrenmq_tests::workers::{self, LARGE_BYTES, REPLY_BYTES, fill};
use warrenmq_tests::{Http, Node, Wire, With, eventually};

#[test]
fn a_worker_publishes_while_a_large_delivery_waits_for_it() {
    let node = Node::start();
    workers::work_on_large_jobs(&node, &node);
}

#[test]
fn a_worker_that_the_memory_alarm_blocks_finishes_its_publish_and_reads_its_next_job() {
    let node = Node::start();
    fill(&node, "jobs", false, (2, LARGE_BYTES));
    fill(&node, "results", false, (1, 0));
    let mut worker = Wire::open(&node);
    worker.call(consume("jobs", "worker"));
    let job = worker.delivery();
    node.ctl_ok(&["set_vm_memory_high_watermark", "0"]);
    eventually("the alarm is set", || node.ctl_ok(&["status"]).contains("emory alarm"));
    worker.socket().set_write_timeout(Some(Duration::from_secs(30))).expect("a TCP socket");
    worker.publish("", "results", &job.body);
    Wire::open(&node).has_ready("results", 2);
}

#[test]
fn a_stomp_client_publishes_while_a_large_delivery_waits_for_it() {
    let node = stomp::start("stomp.max_frame_size = 16777216\n");
    let mut client = Stomp::open(&node);
    client.call("SUBSCRIBE", "id:loop\ndestination:/topic/loop");
    let (headers, body) = (format!("destination:/topic/loop\ncontent-length:{LARGE_BYTES}"), vec![0; LARGE_BYTES]);
    (0..4).for_each(|_| _ = client.send("SEND", &headers, &body));
    (0..4).for_each(|_| assert_eq!(client.message().body.len(), LARGE_BYTES));
}

#[test]
fn an_mqtt_client_publishes_while_a_large_delivery_waits_for_it() {
    let node = mqtt::start("");
    let mut client = Connect::clean("echo").to(&node).subscribed("loop", 0);
    let message = Publish::new("loop", vec![0; LARGE_BYTES], 0);
    (0..4).for_each(|_| client.send_message(&message));
    (0..4).for_each(|_| assert_eq!(client.receive().payload.len(), LARGE_BYTES));
}

#[test]
fn a_client_that_never_reads_its_returns_is_not_read() {
    // With this watermark, the limit for unread returns grows by less than 50 MB.
    let node = Node::start_with("vm_memory_high_watermark.absolute = 400MB\n");
    fill(&node, "jobs", false, (2, LARGE_BYTES));
    let mut client = Wire::open(&node);
    client.call(consume("jobs", "worker"));
    let unroutable = publish("", "nowhere").with(|m| m.mandatory = true);
    let message = publish_bytes(1, 131_072, unroutable, BasicProperties::default(), &[0; 100_000]);
    let mut socket = client.socket();
    socket.set_write_timeout(Some(Duration::from_secs(3))).expect("a TCP socket");
    let written = (0..2000).take_while(|_| socket.write_all(&message).is_ok()).count();
    assert!(written < 1000, "the node took {written} messages");
}

#[test]
fn stream_consumers_without_credit_do_not_raise_the_memory_alarm() {
    const MESSAGES: u64 = 1000;
    let node = Node::start();
    let mut publisher = Wire::open(&node);
    publisher.call(
        queue_declare("s").with(|m| (m.durable, m.arguments) = (true, table([("x-queue-type", text("stream"))]))),
    );
    publisher.call(confirm::Select::default());
    let body = |number: u64| format!("{number:1000}").into_bytes();
    (1..=MESSAGES).for_each(|number| _ = publisher.publish("", "s", body(number)));
    publisher.all_confirmed(1..=MESSAGES);
    let subscribe = |client: &mut Wire, tag: &str| {
        client.call(consume("s", tag).with(|m| m.arguments = table([("x-stream-offset", text("first"))])));
        assert_eq!(client.delivery().body, body(1));
    };
    let (mut idle, mut reader) = (Wire::open(&node), Wire::open(&node));
    idle.call(qos(1));
    reader.call(qos(1));
    node.ctl_ok(&["set_vm_memory_high_watermark", "absolute", &(node.resident_bytes() + 80_000_000).to_string()]);
    (0..600).for_each(|number| subscribe(&mut idle, &number.to_string()));
    // All consumers read their chunks again at the same time.
    for number in 2..=10 {
        idle.send(ack(0).with(|m| m.multiple = true));
        (0..600).for_each(|_| assert_eq!(idle.delivery().body, body(number)));
    }
    assert!(!node.log().contains("resource limit alarm set"));
    // The budget is used up, so this consumer has only copies of its next messages. An alarm frees those too.
    subscribe(&mut reader, "reader");
    for number in 2..=MESSAGES {
        if number == MESSAGES - 300 {
            node.set_watermark(1);
        }
        reader.send(ack(number - 1));
        assert_eq!(reader.delivery().body, body(number));
    }
}

#[test]
fn stream_consumers_with_a_filter_do_not_keep_the_chunks_that_they_skip() {
    let node = Node::start_with(WITH_STREAMS);
    let mut publisher = StreamClient::open(&node);
    publisher.create("s");
    publisher.publisher(1, "", "s");
    for (id, (value, bytes)) in (0..80).zip([("rare", 10), ("bulk", 70_000)].into_iter().cycle()) {
        publisher.publish_filtered(1, vec![Message { id, filter_value: Some(value), body: &vec![b'x'; bytes] }]);
    }
    let (mut client, idle_bytes) = (Wire::open(&node), node.resident_bytes());
    client.call(qos(1));
    for number in 0..100 {
        let arguments = table([("x-stream-offset", text("first")), ("x-stream-filter", text("rare"))]);
        client.call(consume("s", &number.to_string()).with(|m| m.arguments = arguments));
        assert_eq!(client.delivery().body.len(), 10);
    }
    let grown_bytes = node.resident_bytes().saturating_sub(idle_bytes);
    assert!(grown_bytes < 100_000_000, "memory use grew by {grown_bytes} bytes");
}

#[test]
fn stream_consumers_that_do_not_read_their_socket_do_not_keep_the_memory_alarm_set() {
    const CONSUMERS: usize = 300;
    const MESSAGES: u64 = 5;
    let node = Node::start_with(WITH_STREAMS);
    let mut publisher = StreamClient::open(&node);
    publisher.create("s");
    publisher.publisher(1, "", "s");
    let bodies = Vec::from_iter((0..MESSAGES).map(|number| number.to_string().repeat(100_000)));
    publisher.publish(1, &Vec::from_iter((0..).zip(bodies.iter().map(String::as_str))));
    let (mut client, idle_bytes) = (Wire::open(&node), node.resident_bytes());
    client.call(qos(1));
    for number in 0..CONSUMERS {
        client.call(
            consume("s", &number.to_string()).with(|m| m.arguments = table([("x-stream-offset", text("first"))])),
        );
        client.delivery();
    }
    // All consumers get credit, but the socket has room only for some of their deliveries.
    client.send(ack(0).with(|m| m.multiple = true));
    client.socket().peek(&mut [0]).expect("a delivery");
    node.set_watermark(idle_bytes + 60_000_000);
    eventually("the alarm has cleared", || node.ctl(&["check_local_alarms"]).status.success());
    // The consumers continue in the middle of their chunk, also during an alarm.
    node.set_watermark(1);
    (0..CONSUMERS).for_each(|_| assert!(client.delivery().body == bodies[1].as_bytes()));
}

#[test]
fn idle_stream_protocol_subscriptions_do_not_keep_the_memory_alarm_set() {
    /// After this many small chunks, a reader has its largest buffer.
    const CREDIT: u16 = 7;
    let node = Node::start_with(WITH_STREAMS);
    let mut clients = [(); 6].map(|()| StreamClient::open(&node));
    clients[0].create("s");
    clients[0].publisher(1, "", "s");
    (0..CREDIT).for_each(|id| clients[0].publish(1, &[(id.into(), &"x".repeat(600))]));
    clients[0].publish(1, &[(CREDIT.into(), &"x".repeat(70_000))]);
    let idle_bytes = node.resident_bytes();
    for client in &mut clients {
        for subscription in 0..=u8::MAX {
            client.subscribe(subscription, "s", OffsetSpec::First, CREDIT, &[]);
            client.messages(CREDIT.into());
        }
    }
    node.set_watermark(idle_bytes + 50_000_000);
    eventually("the alarm has cleared", || node.ctl(&["check_local_alarms"]).status.success());
    clients[0].credit(0, 1);
    assert_eq!(clients[0].chunk()[0].0, u64::from(CREDIT));
}

#[test]
fn an_amqp10_worker_with_a_closed_window_may_publish_a_limited_amount_during_the_memory_alarm() {
    let node = Node::start();
    fill(&node, "jobs", false, (1, 300_000));
    node.set_watermark(1);
    let mut worker = wire10::Client::begin(&node);
    worker.attach_sender("/exchanges/amq.fanout");
    let (handle, source, target) = (b"\x52\x01", node_at(0x28, "/queues/jobs"), node_at(0x29, "here"));
    worker.send(&frame(0, &list(0x12, &[&string("in"), handle, YES, NULL, NULL, &source, &target])));
    worker.next(0x12);
    // The link gets credit, but the session's incoming window is zero.
    worker.send(&frame(0, &list(0x13, &[ZERO, ZERO, ZERO, b"\x52\x64", handle, ZERO, b"\x52\x0a"])));
    let is_open = |flow: Vec<u8>| flow.windows(5).any(|window| window == b"\x70\0\0\x01\x90");
    while !is_open(worker.next(0x13)) {}
    let result = [&b"\0\x53\x75\xb0"[..], &100_000_u32.to_be_bytes(), &[0; 100_000]].concat();
    for id in 0..13 {
        worker.send(&frame(0, &[&list(0x14, &[ZERO, &[0x52, id], b"\xa0\x01t", ZERO, YES])[..], &result].concat()));
    }
    assert!(!is_open(worker.next(0x13)), "the window closes after four times the size of the job");
}

#[test]
fn busy_queues_share_a_connection_fairly() {
    let node = Node::start();
    workers::consume_fairly(&[true, true, true, true, false, false, false].map(|durable| (&node, durable)), &node);
}

/// Offering each freed place to every consumer of the channel in turn would take 200 million round trips.
#[test]
fn idle_consumers_do_not_delay_a_shared_prefetch() {
    const MESSAGES: u64 = 20_000;
    let node = Node::start();
    fill(&node, "busy", false, (MESSAGES, 1));
    let mut client = Wire::open(&node);
    client.call(queue_declare("idle"));
    client.call(qos(1).with(|m| m.global = true));
    for number in 0..10_000 {
        client.call(consume("idle", &number.to_string()));
    }
    client.call(consume("busy", "busy"));
    for tag in 1..=MESSAGES {
        assert_eq!(client.delivery().method.delivery_tag, tag);
        client.send(ack(tag));
    }
}

/// Such an acknowledgement is applied in steps, and each step makes room for more deliveries.
#[test]
fn a_large_acknowledgement_covers_only_the_deliveries_before_it() {
    const PREFETCH: u16 = 60_000;
    const HELD: u64 = PREFETCH as u64;
    const MORE: u32 = 1000;
    for (durable, tag) in [(true, 0), (false, 0), (true, HELD)] {
        let node = Node::start();
        fill(&node, "jobs", durable, (HELD + u64::from(MORE), 1));
        let mut worker = Wire::open(&node);
        worker.call(qos(PREFETCH));
        worker.call(consume("jobs", "worker"));
        (0..HELD).for_each(|_| _ = worker.delivery());
        worker.send(ack(tag).with(|m| m.multiple = true));
        (0..MORE).for_each(|_| _ = worker.delivery());
        worker.call(channel_close());
        Wire::open(&node).has_ready("jobs", MORE);
    }
}

#[test]
fn a_slow_requester_receives_all_direct_replies() {
    let node = Node::start();
    workers::reply_to_a_slow_requester(&node, &node);
}

#[test]
fn a_slow_requester_does_not_hold_up_its_responder_until_it_has_caught_up() {
    const REPLIES: usize = 55;
    let node = Node::start_with("vm_memory_high_watermark.absolute = 256MiB\n");
    let (mut requester, mut responder, address) = workers::requester_and_responder(&node, &node);
    let mut idle = Wire::open(&node);
    let mut received = 0;
    std::thread::scope(|scope| {
        let responding = scope.spawn(|| workers::respond(&mut responder, &address, REPLIES));
        while !responding.is_finished() {
            requester.delivery();
            received += 1;
            // This paces the requester.
            idle.stays_silent(std::time::Duration::from_millis(500));
        }
    });
    assert!(received < REPLIES / 2, "the responder waited for {received} replies to be read");
    (received..REPLIES).for_each(|_| assert_eq!(requester.delivery().body.len(), REPLY_BYTES));
}

#[test]
fn direct_replies_to_a_stalled_requester_are_dropped_counted_and_logged() {
    const REPLIES: usize = 200;
    let node = Node::start_with("prometheus.tcp.ip = 127.0.0.1\nprometheus.tcp.port = 0\n");
    let (mut requester, mut responder, address) = workers::requester_and_responder(&node, &node);
    workers::respond(&mut responder, &address, REPLIES);
    let metrics = Http::told(&node, "metrics for Prometheus").ask("GET", "/metrics", "").body;
    let dropped = metrics.lines().find_map(|line| line.strip_prefix("warrenmq_direct_replies_dropped_total "));
    let dropped: usize = dropped.expect("the metric").parse().expect("a count");
    assert!(dropped > REPLIES / 2, "{dropped}");
    assert_eq!(node.log().matches("dropped a direct reply: the requester has stopped reading").count(), 1);

    (dropped..REPLIES).for_each(|_| assert_eq!(requester.delivery().body.len(), REPLY_BYTES));
    responder.publish("", &address, "it reads again");
    assert_eq!(requester.delivery().text(), "it reads again");
}
