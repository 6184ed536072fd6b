//! Streams of three nodes: the same offsets on all, whoever leads, and whoever was away.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use amq_protocol::protocol::{AMQPClass, basic, confirm, queue};
use amq_protocol::types::{AMQPValue, FieldTable};
use rustix::process::Signal;
use stream_protocol::answer::Answer;
use stream_protocol::request::{Call, OffsetSpec};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::{ack, consume, publish, qos, queue_declare, table, text};
use warrenmq_tests::stream::{StreamClient, WITH_STREAMS};
use warrenmq_tests::wire::Next;
use warrenmq_tests::{Http, Node, Wire, With, eventually};

use crate::scaling::{leader_of, shards};

fn stream(name: &str) -> queue::Declare {
    let small = AMQPValue::LongLongInt(50_000);
    let arguments = table([("x-queue-type", text("stream")), ("x-stream-max-segment-size-bytes", small)]);
    queue_declare(name).with(|m| (m.durable, m.arguments) = (true, arguments))
}

/// So many messages of a node's copy, by offset.
#[track_caller]
fn copy(node: &Node, name: &str, count: usize) -> BTreeMap<i64, String> {
    let mut c = Wire::open(node);
    c.call(qos(500));
    c.call(consume(name, "t").with(|m| m.arguments = table([("x-stream-offset", text("first"))])));
    let mut copy = BTreeMap::new();
    for _ in 0..count {
        let message = c.delivery();
        let headers = message.properties.headers().as_ref().map(FieldTable::inner);
        let Some(AMQPValue::LongLongInt(offset)) = headers.and_then(|it| it.get("x-stream-offset")) else {
            panic!("no offset: {message:?}")
        };
        assert!(copy.insert(*offset, message.text().to_owned()).is_none(), "offset {offset} comes once");
        c.send(ack(message.method.delivery_tag));
    }
    copy
}

fn length(node: &Node, name: &str) -> usize {
    Wire::open(node).ready(name) as usize
}

/// Publishes until all is confirmed or the connection ends. Answers what was confirmed.
fn publish_some(node: &Node, name: &str, prefix: &str, count: u64, at_half: impl FnOnce()) -> Vec<String> {
    let (mut c, mut confirmed, mut at_half) = (Wire::open(node), 0, Some(at_half));
    c.call(confirm::Select::default());
    let mut sent = 0;
    while confirmed < count {
        while sent < count && sent < confirmed + 100 {
            sent += 1;
            if c.try_publish_with(publish("", name), Default::default(), format!("{prefix}{sent}").as_bytes()).is_none()
            {
                break;
            }
        }
        if confirmed * 2 > count
            && let Some(at_half) = at_half.take()
        {
            at_half();
        }
        match c.try_next() {
            Some(Next::Method(AMQPClass::Basic(basic::AMQPMethod::Ack(ack)))) => {
                confirmed = confirmed.max(ack.delivery_tag)
            }
            Some(other) => panic!("{other:?}"),
            None => break,
        }
    }
    (1..=confirmed).map(|number| format!("{prefix}{number}")).collect()
}

#[test]
fn nothing_confirmed_is_lost_or_doubled_when_the_leader_is_killed() {
    let mut cluster = Cluster::start();
    Wire::open(cluster.node(0)).call(stream("s"));
    // The first node leads what was declared there. The publisher is on another one, and notices a pause only.
    let kill = || cluster.node(0).signal(Signal::KILL);
    let confirmed = publish_some(cluster.node(1), "s", "m", 4000, kill);
    assert_eq!(confirmed.len(), 4000);
    cluster.kill(0);
    eventually("both have all", || (1..3).all(|node| length(cluster.node(node), "s") == 4000));
    let copies = [1, 2].map(|node| copy(cluster.node(node), "s", 4000));
    assert_eq!(copies[0], copies[1]);
    assert!(copies[0].values().eq(&confirmed), "in order, each once");

    // Who was away gets the rest, and who has lost its disk gets everything.
    cluster.start_missing();
    eventually("the first is back", || length(cluster.node(0), "s") == 4000);
    assert_eq!(copy(cluster.node(0), "s", 4000), copies[0]);
    cluster.is_whole();
    cluster.lose_disk(2);
    cluster.start_missing();
    eventually("the third is whole", || length(cluster.node(2), "s") == 4000);
    assert_eq!(copy(cluster.node(2), "s", 4000), copies[0]);
}

#[test]
fn a_follower_answers_with_what_the_leader_has_taken() {
    let cluster = Cluster::start_with(&format!("{WITH_STREAMS}message_log.sync_delay = 20\n"));
    let [mut at_leader, mut at_follower] = [0, 2].map(|node| StreamClient::open(cluster.node(node)));
    at_leader.create("s");
    // The balancer can otherwise move the shard during the test.
    eventually("a leads the stream", || cluster.node(0).ctl(&["transfer_leadership", "s", "a"]).status.success());
    at_leader.publisher(1, "p", "s");
    for number in 1..=5 {
        at_leader.publish(1, &[(number, "m")]);
        assert_eq!(at_follower.number(&Call::QueryPublisherSequence { reference: "p", stream: "s" }), number);
        at_leader.store_offset("app", "s", number);
        let stored = at_follower.number(&Call::QueryOffset { reference: "app", stream: "s" });
        // Storing an offset has no response, so the query can overtake it while the leader changes.
        let has_moved = || cluster.node(0).log().contains("disk is slow; transferring leadership");
        assert!(stored == number || has_moved(), "{stored} instead of {number}");
    }
}

#[test]
fn a_lagging_follower_returns_current_data_to_operators_and_during_a_disk_alarm() {
    let mut cluster = Cluster::start_with(&format!("{WITH_API}{WITH_STREAMS}catch_up.max_rate = 1KiB\n"));
    let mut client = StreamClient::open(cluster.node(0));
    client.create("s");
    cluster.is_whole();
    cluster.stop(2);
    client.publisher(1, "p", "s");
    // The leader paces only the entries that have left its cache.
    (1..=40).for_each(|number| client.publish(1, &[(number, &"m".repeat(500_000))]));
    client.store_offset("app", "s", 5);
    client.publish(1, &[(41, "m")]);
    cluster.start_one(2);
    assert_eq!(cluster.node(2).ctl_ok(&["export_stream", "s", "--from", "39"]).lines().count(), 2);
    let http = Http::of(cluster.node(2));
    let page = http.get("/api/queues/%2F/s/messages?from=-1");
    assert_eq!((page["messages"][0]["sequence"].as_u64(), page["end"].as_u64()), (Some(40), Some(41)));
    assert_eq!(http.get("/api/stream/%2F/s/tracking")["offsets"]["app"], 5);
    cluster.node(2).ctl_ok(&["set_disk_free_limit", "1000000GB"]);
    eventually("the alarm is set", || !cluster.node(2).ctl(&["check_local_alarms"]).status.success());
    let mut client = StreamClient::open(cluster.node(2));
    assert_eq!(client.number(&Call::QueryPublisherSequence { reference: "p", stream: "s" }), 41);
    assert_eq!(client.number(&Call::QueryOffset { reference: "app", stream: "s" }), 5);
}

#[test]
fn a_current_follower_exports_its_own_replica() {
    const MESSAGE_BYTES: usize = 500_000;
    let (cluster, links) = Cluster::start_with_proxies(WITH_STREAMS, |_| {});
    cluster.is_whole();
    let mut client = StreamClient::open(cluster.node(0));
    client.create("s");
    client.publisher(1, "", "s");
    // The export has two pages.
    (1..=10).for_each(|number| client.publish(1, &[(number, &"m".repeat(MESSAGE_BYTES))]));
    for node in cluster.nodes() {
        eventually("the replica has the last message", || {
            !node.ctl(&["export_stream", "s", "--local", "--from", "9"]).stdout.is_empty()
        });
    }
    // A follower fetches a page from another replica during an election, or if its own read is slow.
    eventually("the exports use the local replicas", || {
        let before = links.sent_bytes();
        for node in cluster.nodes() {
            assert_eq!(node.ctl_ok(&["export_stream", "s"]).lines().count(), 10);
        }
        links.sent_bytes() - before < 10 * MESSAGE_BYTES
    });
}

#[test]
fn without_a_majority_only_a_local_export_succeeds_and_it_warns() {
    let mut cluster = Cluster::start_with(WITH_STREAMS);
    let mut client = StreamClient::open(cluster.node(0));
    client.create("s");
    client.publisher(1, "", "s");
    client.publish(1, &[(1, "m")]);
    assert_eq!(copy(cluster.node(0), "s", 1).len(), 1);
    cluster.kill(1);
    cluster.kill(2);
    // A leader serves reads until its lease expires.
    eventually("the export fails", || {
        let output = cluster.node(0).ctl(&["export_stream", "s"]);
        !output.status.success() && String::from_utf8_lossy(&output.stderr).contains("cannot reach a majority")
    });
    let output = cluster.node(0).ctl(&["export_stream", "s", "--local"]);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stdout).lines().count(), 1);
    assert!(String::from_utf8_lossy(&output.stderr).contains("can be incomplete"), "{output:?}");
}

#[test]
fn a_restart_of_a_stream_reaches_clients_of_all_nodes_and_keeps_its_messages() {
    let cluster = Cluster::start_with(WITH_STREAMS);
    let mut client = StreamClient::open(cluster.node(2));
    client.create("s");
    client.publisher(1, "", "s");
    client.publish(1, &[(1, "m")]);
    let writer = cluster.node(0).ctl_ok(&["restart_stream", "s", "-q"]);
    client.0.wait_for(|answer| matches!(answer, Answer::MetadataUpdate { stream: "s" }).then_some(())).expect("told");
    client.subscribe(1, "s", OffsetSpec::First, 1, &[]);
    assert_eq!(client.messages(1), [(0, "m".to_owned())]);
    cluster.node(0).ctl_ok(&["add_replica", "s", writer.trim()]);
    assert!(cluster.node(0).ctl_ok(&["coordinator_status"]).contains(writer.trim()));
}

#[test]
fn each_copy_is_shortened_by_the_retention_of_now_and_by_none_that_was_lifted() {
    let mut cluster = Cluster::start();
    let bound = ["set_policy", "short", ".", r#"{"max-length-bytes":1}"#];
    Wire::open(cluster.node(0)).call(stream("s"));
    cluster.node(0).ctl_ok(&bound);
    // A node that returns without the stream's definition can write its first chunks with the default segment size.
    eventually("the node has the policy", || cluster.node(2).ctl_ok(&["list_policies"]).contains("short"));
    cluster.stop(2);
    cluster.node(0).ctl_ok(&["clear_policy", "short"]);
    let confirmed = publish_some(cluster.node(0), "s", &"x".repeat(1000), 500, || ());
    cluster.start_missing();
    assert!(copy(cluster.node(2), "s", 500).values().eq(&confirmed));

    cluster.node(0).ctl_ok(&bound);
    for node in cluster.nodes() {
        eventually("the oldest messages go", || !copy(node, "s", 1).contains_key(&0));
    }
}

/// The response code of a metadata request for the stream `s`.
fn metadata_code(client: &mut StreamClient) -> u16 {
    let streams = stream_protocol::Reader::new(b"\0\0\0\x01\0\x01s").strings().expect("one name");
    let places = client.0.must(&Call::Metadata { streams }).expect("an answer");
    let mut fields = places.fields();
    for _node in 0..fields.u32().expect("a count") {
        let _ = (fields.u16(), fields.string(), fields.u32());
    }
    assert_eq!((fields.u32(), fields.string()), (Ok(1), Ok("s")));
    fields.u16().expect("a code")
}

#[test]
fn stream_metadata_omits_a_drained_node() {
    let cluster = Cluster::start_with(WITH_STREAMS);
    let mut client = StreamClient::open(cluster.node(0));
    client.create("s");
    cluster.node(2).ctl_ok(&["drain"]);
    eventually("two nodes are listed", || listed_nodes(&mut client) == 2);
    assert_eq!(metadata_code(&mut client), 1, "OK");
}

#[test]
fn stream_metadata_omits_nodes_without_a_stream_listener() {
    let configs = [WITH_STREAMS, "stream.listeners.tcp = none\n", "stream.listeners.tcp = none\n"];
    let cluster = Cluster::start_many(&configs.map(str::to_owned), |_| ());
    let mut client = StreamClient::open(cluster.node(0));
    client.create("s");
    assert_eq!(listed_nodes(&mut client), 1);
}

#[test]
fn stream_metadata_omits_nodes_with_only_a_tls_listener_for_a_plaintext_client() {
    let (file, key) = (tempfile::NamedTempFile::new().expect("a file"), rcgen::KeyPair::generate().expect("a key"));
    let parameters = rcgen::CertificateParams::new(["localhost".to_owned()]).expect("a valid name");
    let certificate = parameters.self_signed(&key).expect("a certificate");
    fs::write(&file, certificate.pem() + &key.serialize_pem()).expect("the file is written");
    let tls = format!(
        "stream.listeners.ssl.default = 127.0.0.1:0\nssl_options.certfile = {0}\nssl_options.keyfile = {0}\n",
        file.path().display()
    );
    let configs =
        [WITH_STREAMS.to_owned(), format!("{WITH_STREAMS}{tls}"), format!("stream.listeners.tcp = none\n{tls}")];
    let cluster = Cluster::start_many(&configs, |_| ());
    let mut client = StreamClient::open(cluster.node(0));
    client.create("s");
    eventually("the two nodes with a plaintext listener are listed", || listed_nodes(&mut client) == 2);
}

/// The number of nodes in the metadata response for the stream `s`.
fn listed_nodes(client: &mut StreamClient) -> u32 {
    let streams = stream_protocol::Reader::new(b"\0\0\0\x01\0\x01s").strings().expect("one name");
    client.0.must(&Call::Metadata { streams }).expect("a response").fields().u32().expect("a count")
}

#[test]
fn a_stream_is_available_while_a_future_standby_leads_it() {
    let (mut cluster, links) = Cluster::start_with_proxies(WITH_STREAMS, |_| ());
    StreamClient::open(cluster.node(0)).create("s");
    cluster.stop(2);
    cluster.configure(2, "cluster.standby = true");
    cluster.start_one(2);
    cluster.is_whole();
    links.block(&[(0, 1), (1, 0)]);
    eventually("the future standby leads all shards", || {
        shards(cluster.node(0)).iter().all(|shard| leader_of(shard) == Some(2))
    });
    assert_eq!(metadata_code(&mut StreamClient::open(cluster.node(0))), 1, "OK");
}

#[test]
fn a_client_that_asks_for_the_leader_during_an_election_is_told_its_result() {
    let mut cluster = Cluster::start_with(WITH_STREAMS);
    StreamClient::open(cluster.node(0)).create("s");
    let mut client = StreamClient::open(cluster.node(1));
    cluster.kill(0);
    for _ in 0..200 {
        assert_eq!(metadata_code(&mut client), 1, "OK");
    }
}

#[test]
fn the_first_stream_can_be_declared_after_a_restart_while_a_node_is_down() {
    let mut cluster = Cluster::start();
    cluster.stop(2);
    // Both forget what they had in memory, so neither can tell the other.
    (0..2).for_each(|number| cluster.kill(number));
    cluster.begin_to_start(1);
    (0..2).for_each(|number| cluster.start_one(number));
    Wire::open(cluster.node(0)).call(stream("s"));
}

fn segments(node: &Node) -> Vec<PathBuf> {
    let files = fs::read_dir(node.data_dir().join("streams")).expect("it exists").map(|it| it.expect("a file").path());
    let mut segments: Vec<_> = files.filter(|path| path.extension().is_some_and(|it| it == "segment")).collect();
    segments.sort();
    segments
}

#[test]
fn an_export_does_not_end_at_a_corrupt_chunk() {
    let cluster = Cluster::start();
    Wire::open(cluster.node(0)).call(stream("s"));
    publish_some(cluster.node(0), "s", &"x".repeat(1000), 600, || ());
    eventually("the replica is complete", || length(cluster.node(1), "s") == 600);
    let file = fs::File::options().write(true).open(&segments(cluster.node(1))[1]).expect("it exists");
    file.write_all_at(b"corruption", 10).expect("it is writable");
    let mut exported = 0;
    eventually("an export succeeds", || {
        let output = cluster.node(1).ctl(&["export_stream", "s", "--local"]);
        exported = String::from_utf8_lossy(&output.stdout).lines().count();
        output.status.success()
    });
    assert_eq!(exported, 600);
}

#[test]
fn corrupt_and_missing_chunks_are_fetched_from_other_nodes() {
    let cluster = Cluster::start();
    Wire::open(cluster.node(0)).call(stream("s"));
    let confirmed = publish_some(cluster.node(0), "s", &"x".repeat(1000), 600, || ());
    eventually("all replicas are complete", || cluster.nodes().iter().all(|node| length(node, "s") == 600));
    // No replica is intact, but each chunk is intact on two of them.
    for (number, node) in cluster.nodes().into_iter().enumerate() {
        let segments = segments(node);
        let file = fs::File::options().write(true).open(&segments[number]).expect("it exists");
        file.write_all_at(b"corruption", [10, 500, 30_000][number]).expect("it is writable");
    }
    fs::remove_file(&segments(cluster.node(0))[3]).expect("it exists");
    for node in cluster.nodes() {
        assert!(copy(node, "s", 600).values().eq(&confirmed));
        // A consumer can read the repaired chunks before the node has logged the repair.
        eventually("the repair is logged", || node.log().contains("repaired corrupt or missing stream chunks"));
    }
}

#[test]
fn next_is_after_all_confirmed_messages_on_a_node_that_is_behind() {
    // The slow disk delays when the third node applies an entry. The other two confirm without it.
    let cluster = Cluster::start_as(WITH_STREAMS, |number, setup| {
        if number == 2 {
            setup.config = Some(format!("{WITH_STREAMS}message_log.sync_delay = 100\n"));
        }
    });
    let [mut publisher, mut native] = [0, 2].map(|node| StreamClient::open(cluster.node(node)));
    publisher.create("s");
    publisher.publisher(1, "", "s");
    for round in 0..3 {
        let mut amqp = Wire::open(cluster.node(2));
        amqp.call(qos(10));
        publisher.publish(1, &[(1, "before")]);
        amqp.call(consume("s", "t"));
        publisher.publish(1, &[(2, "after")]);
        assert_eq!(amqp.delivery().text(), "after");

        publisher.publish(1, &[(3, "before")]);
        native.subscribe(round, "s", OffsetSpec::Next, 1, &[]);
        publisher.publish(1, &[(4, "after")]);
        assert_eq!(native.messages(1)[0].0, u64::from(round) * 4 + 3);
    }
}

#[test]
fn a_standby_takes_over_when_the_deciding_node_has_no_consumer() {
    let mut cluster = Cluster::start_with(WITH_STREAMS);
    StreamClient::open(cluster.node(0)).create("s");
    // The node that led the metadata last. Under load another may lead by now; the takeover must work then too.
    let led_at = |number: &usize| {
        let log = cluster.node(*number).log();
        log.lines().rfind(|line| line.contains("is now the metadata leader")).map(str::to_owned)
    };
    let deciding = (0..3).max_by_key(led_at).expect("there are nodes");
    let [dies, survives] = [1, 2].map(|step| (deciding + step) % 3);
    let group = [("single-active-consumer", "true"), ("name", "app")];
    let [mut active, mut standby] = [dies, survives].map(|number| StreamClient::open(cluster.node(number)));
    active.subscribe(1, "s", OffsetSpec::First, 1, &group);
    assert_eq!(active.consumer_update(None), (1, true));
    standby.subscribe(1, "s", OffsetSpec::First, 1, &group);
    cluster.kill(dies);
    assert_eq!(standby.consumer_update(None), (1, true));
}
