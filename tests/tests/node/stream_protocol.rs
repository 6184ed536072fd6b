//! Streams over their own protocol.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use stream_protocol::Code;
use stream_protocol::answer::Answer;
use stream_protocol::chunk::Chunk;
use stream_protocol::client::answer;
use stream_protocol::request::{Call, OffsetSpec, Request};
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::stream::{StreamClient, WITH_STREAMS};
use warrenmq_tests::stream_client::Message;
use warrenmq_tests::{Http, Node, PATIENCE, eventually};

fn node() -> Node {
    Node::start_with(WITH_STREAMS)
}

fn offsets(messages: Vec<(u64, String)>) -> Vec<u64> {
    messages.into_iter().map(|(offset, _)| offset).collect()
}

#[test]
fn messages_are_read_from_any_offset_as_often_as_one_likes() {
    let node = node();
    let mut client = StreamClient::open(&node);
    client.create("s");
    client.publisher(1, "", "s");
    client.publish(1, &[(1, "a"), (2, "b"), (3, "c")]);
    client.publish(1, &[(4, "d")]);
    let all = [(0, "a"), (1, "b"), (2, "c"), (3, "d")].map(|(offset, body)| (offset, body.to_owned()));
    for (subscription, from) in
        [OffsetSpec::First, OffsetSpec::Offset(0), OffsetSpec::Timestamp(0)].into_iter().enumerate()
    {
        client.subscribe(subscription as u8, "s", from, 10, &[]);
        assert_eq!(client.messages(4), all, "{from:?}");
    }
    client.subscribe(7, "s", OffsetSpec::Last, 10, &[]);
    assert_eq!(client.messages(1), all[3..]);
    client.subscribe(8, "s", OffsetSpec::Next, 10, &[]);
    for subscription in [0, 1, 2, 7] {
        assert_eq!(client.code(&Call::Unsubscribe { subscription }), Code::Ok);
    }
    client.publish(1, &[(5, "e")]);
    assert_eq!(client.messages(1), [(4, "e".to_owned())]);
}

#[test]
fn a_subscription_gets_a_chunk_for_each_credit() {
    let node = node();
    let mut client = StreamClient::open(&node);
    client.create("s");
    client.publisher(1, "", "s");
    for id in 0..4 {
        client.publish(1, &[(id, "m")]);
    }
    client.subscribe(1, "s", OffsetSpec::First, 2, &[]);
    assert_eq!(offsets(client.messages(2)), [0, 1]);
    // An answer to something else comes before the next chunk: there is none on its way.
    client.subscribe(2, "s", OffsetSpec::Last, 1, &[]);
    assert_eq!(offsets(client.messages(1)), [3]);
    client.credit(1, 2);
    assert_eq!(offsets(client.messages(2)), [2, 3]);
}

#[test]
fn what_a_publisher_sends_again_under_its_reference_is_confirmed_and_not_stored() {
    let node = node();
    let mut client = StreamClient::open(&node);
    client.create("s");
    client.publisher(1, "importer", "s");
    client.publish(1, &[(1, "a"), (2, "b")]);
    drop(client);
    let mut client = StreamClient::open(&node);
    let known = client.0.must(&Call::QueryPublisherSequence { reference: "importer", stream: "s" }).expect("known");
    assert_eq!(known.fields().u64(), Ok(2));
    client.publisher(1, "importer", "s");
    client.publish(1, &[(2, "b"), (3, "c")]);
    client.subscribe(1, "s", OffsetSpec::First, 10, &[]);
    let bodies: Vec<String> = client.messages(3).into_iter().map(|(_, body)| body).collect();
    assert_eq!(bodies, ["a", "b", "c"]);
}

#[test]
fn chunks_without_anything_for_a_filter_are_passed_over() {
    let node = node();
    let mut client = StreamClient::open(&node);
    client.create("s");
    client.publisher(1, "", "s");
    for (id, value) in [(0, Some("eu")), (1, Some("us")), (2, None), (3, Some("eu"))] {
        client.publish_filtered(1, vec![Message { id, filter_value: value, body: b"m" }]);
    }
    client.subscribe(1, "s", OffsetSpec::First, 10, &[("filter.0", "eu")]);
    assert_eq!(offsets(client.messages(2)), [0, 3]);
    client.subscribe(2, "s", OffsetSpec::First, 10, &[("filter.0", "us"), ("match-unfiltered", "true")]);
    assert_eq!(offsets(client.messages(2)), [1, 2]);
}

#[test]
fn an_offset_is_kept_under_a_name() {
    let node = node();
    let mut client = StreamClient::open(&node);
    client.create("s");
    let query = Call::QueryOffset { reference: "app", stream: "s" };
    assert_eq!(client.code(&query), Code::NoOffset);
    client.0.send(&Request::StoreOffset { reference: "app", stream: "s", offset: 42 }).expect("sent");
    assert_eq!(client.code(&query), Code::Ok, "who asks behind it finds it");
    assert_eq!(client.0.must(&query).expect("kept").fields().u64(), Ok(42));
}

#[test]
fn an_offset_that_is_not_synced_yet_is_found_by_another_connection() {
    let node = Node::start_with(&format!("{WITH_STREAMS}message_log.sync_delay = 50\n"));
    let (mut first, mut next) = (StreamClient::open(&node), StreamClient::open(&node));
    first.create("s");
    first.store_offset("app", "s", 42);
    assert_eq!(next.number(&Call::QueryOffset { reference: "app", stream: "s" }), 42);
}

#[test]
fn operators_list_and_reset_offsets() {
    let node = node();
    let mut client = StreamClient::open(&node);
    client.create("s");
    client.store_offset("app", "s", 7);
    client.publisher(1, "importer", "s");
    client.publish(1, &[(5, "m")]);
    let tracked = |which| node.ctl_ok(&["list_stream_tracking", "s", which, "-s", "--formatter", "table"]);
    assert_eq!(tracked("--all"), "writer\timporter\t5\noffset\tapp\t7\n");
    node.ctl_ok(&["reset_offset", "--stream", "s", "--reference", "app"]);
    assert_eq!(tracked("--offset"), "offset\tapp\t0\n");
    assert_eq!(node.ctl_fails(&["reset_offset", "--stream", "s", "--reference", "other"]).0, 69);
}

#[test]
fn the_first_chunks_of_a_publisher_are_small() {
    let node = node();
    let mut client = StreamClient::open(&node);
    client.create("s");
    client.publisher(1, "p", "s");
    for first in [0, 100] {
        client.publish(1, &(first..first + 100).map(|id| (id, "m")).collect::<Vec<_>>());
    }
    client.subscribe(1, "s", OffsetSpec::First, 10, &[]);
    assert_eq!([(); 4].map(|()| client.chunk().len()), [32, 64, 4, 100]);
}

#[test]
fn publishers_are_refused_by_the_disk_alarm_and_not_by_that_of_memory() {
    let node = node();
    let mut client = StreamClient::open(&node);
    client.create("s");
    node.ctl_ok(&["eval", "rabbit_alarm:set_alarm({{resource_limit, memory, node()}, []})."]);
    client.publisher(1, "", "s");
    (0..3).for_each(|id| client.publish(1, &[(id, &"m".repeat(100_000))]));
    node.ctl_ok(&["eval", "rabbit_alarm:set_alarm({{resource_limit, disk, node()}, []})."]);
    assert_eq!(node.ctl_ok(&["eval", "length(rabbit:alarms())."]), "2\n");
    let declare = Call::DeclarePublisher { publisher: 2, reference: "", stream: "s" };
    assert_eq!(client.code(&declare), Code::PreconditionFailed);
    node.ctl_ok(&["eval", "rabbit_alarm:clear_alarm({resource_limit, disk, node()})."]);
    assert_eq!(client.code(&declare), Code::Ok);
}

#[test]
fn a_sequence_query_waits_for_unconfirmed_messages_during_a_disk_alarm() {
    let node = Node::start_with(&format!("{WITH_STREAMS}message_log.sync_delay = 500\n"));
    let (mut publisher, mut other) = (StreamClient::open(&node), StreamClient::open(&node));
    publisher.create("s");
    publisher.publisher(1, "p", "s");
    publisher.0.publish(1, [Message { id: 7, filter_value: None, body: b"m" }]).expect("the message is sent");
    // The response shows that the node has read the message.
    assert_eq!(publisher.code(&Call::DeletePublisher { publisher: 2 }), Code::PublisherDoesNotExist);
    node.ctl_ok(&["eval", "rabbit_alarm:set_alarm({{resource_limit, disk, node()}, []})."]);
    assert_eq!(other.number(&Call::QueryPublisherSequence { reference: "p", stream: "s" }), 7);
}

#[test]
fn of_single_active_consumers_the_next_one_goes_on_where_it_likes() {
    let node = node();
    let (mut first, mut second) = (StreamClient::open(&node), StreamClient::open(&node));
    first.create("s");
    first.publisher(1, "", "s");
    first.publish(1, &[(0, "a")]);
    first.publish(1, &[(1, "b")]);
    let single = [("single-active-consumer", "true"), ("name", "app")];
    first.subscribe(1, "s", OffsetSpec::First, 10, &single);
    assert_eq!(first.consumer_update(None), (1, true));
    assert_eq!(offsets(first.messages(2)), [0, 1]);
    second.subscribe(5, "s", OffsetSpec::Next, 10, &single);
    drop(first);
    assert_eq!(second.consumer_update(Some(OffsetSpec::Offset(1))), (5, true));
    assert_eq!(offsets(second.messages(1)), [1]);
}

#[test]
fn partitions_of_a_super_stream_are_shared_out_among_consumers() {
    let node = node();
    let mut clients = [StreamClient::open(&node), StreamClient::open(&node)];
    let created = clients[0].0.create_super_stream("orders", &["orders-0", "orders-1"], &["0", "1"]);
    assert_eq!(created.expect("an answer").code, Ok(Code::Ok));
    let properties = [("single-active-consumer", "true"), ("name", "app"), ("super-stream", "orders")];
    for (subscription, stream) in [(0, "orders-0"), (1, "orders-1")] {
        clients[0].subscribe(subscription, stream, OffsetSpec::First, 10, &properties);
        assert_eq!(clients[0].consumer_update(None), (subscription, true), "it is alone");
    }
    for (subscription, stream) in [(0, "orders-0"), (1, "orders-1")] {
        clients[1].subscribe(subscription, stream, OffsetSpec::First, 10, &properties);
    }
    // The first one steps down from the second partition, and only then the other one begins.
    assert_eq!(clients[0].consumer_update(None), (1, false));
    assert_eq!(clients[1].consumer_update(None), (1, true));
}

#[test]
fn a_super_stream_routes_by_key_and_goes_as_a_whole() {
    let node = node();
    let mut client = StreamClient::open(&node);
    node.ctl_ok(&["add_super_stream", "orders", "--binding-keys", "eu,us"]);
    let names = |client: &mut StreamClient, call: &Call<'_>| -> Vec<String> {
        let reply = client.0.must(call).expect("known");
        reply.fields().strings().expect("names").map(str::to_owned).collect()
    };
    let partitions = Call::Partitions { super_stream: "orders" };
    assert_eq!(names(&mut client, &partitions), ["orders-eu", "orders-us"]);
    assert_eq!(names(&mut client, &Call::Route { routing_key: "us", super_stream: "orders" }), ["orders-us"]);
    assert!(names(&mut client, &Call::Route { routing_key: "x", super_stream: "orders" }).is_empty());
    assert_eq!(client.code(&Call::DeleteSuperStream { name: "orders" }), Code::Ok);
    assert_eq!(client.code(&partitions), Code::StreamDoesNotExist);
    assert_eq!(client.code(&Call::Delete { stream: "orders-eu" }), Code::StreamDoesNotExist);
}

#[test]
fn clients_are_told_when_their_stream_goes() {
    let node = node();
    let (mut publisher, mut consumer) = (StreamClient::open(&node), StreamClient::open(&node));
    publisher.create("s");
    publisher.publisher(1, "", "s");
    consumer.subscribe(1, "s", OffsetSpec::First, 10, &[]);
    node.ctl_ok(&["delete_queue", "s"]);
    for client in [&mut publisher, &mut consumer] {
        let told = client.0.wait_for(|answer| match answer {
            Answer::MetadataUpdate { stream } => Some(stream.to_owned()),
            _ => None,
        });
        assert_eq!(told.expect("told"), "s");
    }
    publisher.0.publish(1, [Message { id: 9, filter_value: None, body: b"late" }]).expect("sent");
    let refused = publisher.0.confirmed(1, 1).expect_err("there is no such publisher any more");
    assert!(refused.to_string().contains("PublisherDoesNotExist"), "{refused}");
}

#[test]
fn the_numbers_of_a_deleted_stream_are_free_at_once() {
    let node = Node::start_with(&format!("{WITH_STREAMS}message_log.sync_delay = 20\n"));
    let (mut operator, mut client) = (StreamClient::open(&node), StreamClient::open(&node));
    let streams = ["a", "b", "c"];
    streams.into_iter().for_each(|stream| operator.create(stream));
    for stream in streams {
        client.subscribe(1, stream, OffsetSpec::First, 1, &[]);
        client.publisher(1, "", stream);
        assert_eq!(operator.code(&Call::Delete { stream }), Code::Ok);
    }
}

#[test]
fn clients_connect_to_where_the_node_says_it_is() {
    let advertised = "stream.advertised_host = streams.example.com\nstream.advertised_port = 31000\n";
    let node = Node::start_with(&format!("{WITH_STREAMS}{advertised}"));
    let mut client = StreamClient::open(&node);
    assert_eq!(client.0.endpoint, ("streams.example.com".to_owned(), "31000".to_owned()));
    client.create("s");
    // One stream, by name.
    let names = b"\0\0\0\x01\0\x01s";
    let streams = stream_protocol::Reader::new(names).strings().expect("a list");
    let places = client.0.must(&Call::Metadata { streams }).expect("known");
    let mut fields = places.fields();
    assert_eq!((fields.u32(), fields.u16()), (Ok(1), Ok(0)), "one node, number 0");
    assert_eq!((fields.string(), fields.u32()), (Ok("streams.example.com"), Ok(31000)));
}

#[test]
fn who_may_not_write_cannot_publish() {
    let node = node();
    StreamClient::open(&node).create("s");
    node.ctl_ok(&["add_user", "reader", "secret"]);
    node.ctl_ok(&["set_permissions", "reader", "^$", "^$", ".*"]);
    let mut reader = StreamClient::log_in(&node, "reader", "secret").expect("let in");
    assert_eq!(reader.code(&Call::DeclarePublisher { publisher: 1, reference: "", stream: "s" }), Code::AccessRefused);
    assert_eq!(reader.code(&Call::Delete { stream: "s" }), Code::AccessRefused);
    reader.subscribe(1, "s", OffsetSpec::First, 1, &[]);
    let refused = StreamClient::log_in(&node, "reader", "wrong").err().expect("refused");
    assert!(refused.contains("AuthenticationFailure"), "{refused}");
}

#[test]
fn a_frame_beyond_the_limit_ends_the_connection_with_a_word() {
    let node = node();
    let mut client = StreamClient::open(&node);
    client.0.stream().write_all(&0x7fff_ffff_u32.to_be_bytes()).expect("sent");
    let closed = client.0.wait_for(|answer| match answer {
        Answer::Close { code, .. } => Some(code),
        _ => None,
    });
    assert_eq!(closed.expect("told"), Ok(Code::FrameTooLarge));
    // Before the login nobody gets an answer to that.
    let mut stranger = TcpStream::connect(StreamClient::address(&node)).expect("the node listens");
    stranger.set_read_timeout(Some(PATIENCE)).expect("a timeout");
    stranger.write_all(b"GET / HTTP/1.1\r\n\r\n").expect("sent");
    assert_eq!(stranger.read(&mut [0; 1]).unwrap_or(0), 0);
}

#[test]
fn operators_see_publishers_and_consumers() {
    let node = Node::start_with(&format!("{WITH_STREAMS}{WITH_API}"));
    let mut client = StreamClient::open(&node);
    client.create("s");
    client.publisher(1, "importer", "s");
    client.publish(1, &[(1, "a"), (2, "b")]);
    client.subscribe(4, "s", OffsetSpec::First, 10, &[("name", "app")]);
    client.messages(2);
    let api = Http::of(&node);
    let publishers = api.get("/api/stream/publishers");
    assert_eq!((&publishers[0]["reference"], &publishers[0]["confirmed"]), (&"importer".into(), &2.into()));
    let consumers = api.get("/api/stream/consumers/%2F");
    assert_eq!((&consumers[0]["subscription_id"], &consumers[0]["consumed"]), (&4.into(), &2.into()));
    assert_eq!(consumers[0]["queue"]["name"], "s");
    assert_eq!(api.get("/api/connections")[0]["protocol"], "stream");
    let listed = node.ctl_ok(&["list_stream_publishers", "stream", "reference", "--no-table-headers"]);
    assert_eq!(listed.trim(), "s\timporter");
    assert!(node.ctl_ok(&["list_stream_connections"]).contains("->"));
    let copies = node.ctl_ok(&["stream_status", "s", "--formatter", "json"]);
    let copies: serde_json::Value = serde_json::from_str(&copies).expect("JSON");
    assert_eq!((&copies[0]["role"], &copies[0]["committed_offset"]), (&"writer".into(), &1.into()));
}

/// The number of the node's file descriptors that refer to deleted segments.
fn open_deleted_segments(node: &Node) -> usize {
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", node.pid())).expect("the node runs");
    let targets = descriptors.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
    targets.filter(|target| target.to_string_lossy().ends_with(".segment (deleted)")).count()
}

#[test]
fn a_disk_alarm_closes_the_deleted_segment_of_a_consumer_without_credit() {
    let node = node();
    let (mut publisher, mut consumer) = (StreamClient::open(&node), StreamClient::open(&node));
    let limits = [("max-length-bytes", "1000"), ("stream-max-segment-size-bytes", "1000")];
    assert_eq!(publisher.0.create("s", &limits).expect("an answer").code, Ok(Code::Ok));
    publisher.publisher(1, "", "s");
    publisher.publish(1, &[(0, "first")]);
    consumer.subscribe(0, "s", OffsetSpec::First, 1, &[]);
    assert_eq!(offsets(consumer.messages(1)), [0]);
    publisher.publish(1, &[(1, &"x".repeat(2000))]);
    publisher.publish(1, &[(2, "in the second segment")]);
    eventually("retention deletes the consumer's segment", || open_deleted_segments(&node) > 0);
    node.ctl_ok(&["set_disk_free_limit", "1PB"]);
    eventually("the segment is closed", || open_deleted_segments(&node) == 0);
    consumer.credit(0, 1);
    assert_eq!(offsets(consumer.messages(1)), [2]);
}

#[test]
fn unsent_chunks_do_not_keep_a_deleted_segment_open_and_arrive_intact() {
    /// Together, the chunks exceed the socket buffers.
    const CHUNKS: u16 = 48;
    let node = node();
    let (mut publisher, mut consumer) = (StreamClient::open(&node), StreamClient::open(&node));
    publisher.create("s");
    publisher.publisher(1, "", "s");
    // A consumer at the end of the stream receives large chunks directly from the file.
    consumer.subscribe(0, "s", OffsetSpec::First, CHUNKS, &[]);
    let body = |id: u64| format!("{id:05}").repeat(50_000);
    (0..u64::from(CHUNKS)).for_each(|id| publisher.publish(1, &[(id, &body(id))]));
    assert_eq!(publisher.code(&Call::Delete { stream: "s" }), Code::Ok);
    let is_segment = |entry: std::fs::DirEntry| entry.path().extension().is_some_and(|it| it == "segment");
    let directory = node.data_dir().join("streams");
    eventually("the segment is deleted", || {
        !std::fs::read_dir(&directory).expect("the directory exists").flatten().any(is_segment)
    });
    eventually("the segment is closed", || open_deleted_segments(&node) == 0);
    let mut next_offset = 0;
    loop {
        let frame = consumer.0.next_frame().expect("the connection stays open");
        let Answer::Deliver { chunk, .. } = answer(&frame).expect("a valid frame") else { break };
        let chunk = Chunk::decode(chunk).expect("a valid chunk");
        for entry in chunk.entries() {
            let (offset, entry) = entry.expect("a valid entry");
            assert!(offset == next_offset && entry.data() == body(offset).as_bytes(), "offset {offset}");
            next_offset += 1;
        }
    }
    assert!(next_offset > 0);
}
