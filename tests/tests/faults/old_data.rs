//! Data directories that earlier releases wrote open whole, of a node that was alone and of three nodes. All were ended by `kill -9`.
//!
//! `tests/data/COMMIT.tar.gz` was written by the release of that commit; docs/formats.md says when to add one. Each holds the directories `alone`, `a`, `b`
//! and `c`, with the same in them.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::UNIX_EPOCH;

use amq_protocol::types::AMQPValue;
use stream_protocol::request::{Call, OffsetSpec};
use warrenmq_tests::bytes::Options;
use warrenmq_tests::clock::FakeClock;
use warrenmq_tests::cluster::{Cluster, NAMES, free_address};
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::{consume, exchange_delete, qos, queue_declare, reject, table, text};
use warrenmq_tests::mqtt::{self, Connect, Publish};
use warrenmq_tests::stream::{StreamClient, WITH_STREAMS};
use warrenmq_tests::{Http, Node, Setup, Starting, Wire, With, eventually};

/// The releases whose data is tried, oldest first.
const RELEASES: [&str; 1] = ["7c1ad7d"];

/// Unpacks one of the directories of a release.
fn unpack(release: &str, name: &str, data_dir: &Path) {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("data/{release}.tar.gz"));
    fs::create_dir_all(data_dir).expect("a directory");
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(archive).arg("-C").arg(data_dir).args(["--strip-components=2", &format!("./{name}")]);
    assert!(tar.status().expect("tar runs").success(), "{name} of {release}");
}

/// All that the release had declared and confirmed is there, and nothing else.
#[track_caller]
fn is_whole(node: &Node) {
    // What was held back is due by now.
    eventually("the delayed message arrives", || {
        node.ctl_ok(&["list_queues", "-s", "name", "messages"]).contains("later\t1\n")
    });
    let listed = |words: &[&str]| {
        let mut lines: Vec<String> = node.ctl_ok(words).lines().map(str::to_owned).collect();
        lines.sort();
        lines.join("; ")
    };
    assert_eq!(
        listed(&["list_queues", "-s", "name", "messages", "policy"]),
        "dies\t0\t; flow\t0\t; later\t1\t; letters\t1\t; plain\t251\t; quorum\t10\t; ranked\t5\t; short\t3\tshort"
    );
    assert_eq!(listed(&["list_users", "-s"]), "anna\t[monitoring]; guest\t[administrator]");
    assert_eq!(listed(&["list_permissions", "-s", "-p", "v"]), "anna\t^a\t\t.*");
    assert_eq!(node.ctl_ok(&["list_user_limits", "--user", "anna"]), "{\"max-connections\":7}\n");
    let anna = Options { user: "anna", password: "secret", vhost: "v", ..Options::default() };
    Wire::open_with(node, &anna).close();

    let mut c = Wire::open(node);
    c.publish("x", "a.b", "by its binding");
    for number in 51..=300 {
        let message = c.get("plain").expect("it was confirmed");
        assert_eq!(message.text(), format!("{number}{}", ".".repeat(600)));
        let headers = message.properties.headers().clone().expect("it has one");
        assert_eq!(headers.inner().get("number"), Some(&AMQPValue::LongInt(number)));
    }
    assert_eq!(c.take_text("plain"), Some(format!("large{}", "x".repeat(200_000))));
    assert_eq!(c.take_text("plain").as_deref(), Some("by its binding"));
    let mut rest = |queue: &str| std::iter::from_fn(|| c.take_text(queue)).collect::<Vec<_>>().join(" ");
    assert_eq!(rest("ranked"), "5 4 3 2 1");
    assert_eq!(rest("short"), "8 9 10");
    assert_eq!(rest("quorum"), "1 2 3 4 5 6 7 8 9 10");
    assert_eq!(rest("later"), "late");
    let dead = c.get("letters").expect("it was dead-lettered");
    let headers = dead.properties.headers().clone().expect("its history");
    assert_eq!(headers.inner().get("x-first-death-queue"), Some(&AMQPValue::LongString("dies".into())));
}

/// Waits for the delayed message, and deletes its exchange. A crash could otherwise duplicate the message in transit.
fn finish_delayed_message(node: &Node) {
    let mut c = Wire::open(node);
    c.has_ready("later", 1);
    c.call(exchange_delete("late"));
}

#[test]
fn data_of_a_node_that_was_alone_opens_whole() {
    for release in RELEASES {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let data = directory.path().join("data");
        unpack(release, "alone", &data);
        is_whole(&Node::start_as(Setup::on(&data)));
    }
}

/// Written by the first release that keeps annotations: those of one message are in the state of its shard, those of the other in the log behind it.
#[test]
fn what_consumers_had_added_to_messages_is_there() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let data = directory.path().join("data");
    unpack("annotations", "alone", &data);
    let node = Node::start_as(Setup::on(&data));
    let mut c = Wire::open(&node);
    for (queue, why) in [("early", "state"), ("late", "log")] {
        eventually("the message is back", || c.ready(queue) == 1);
        let headers = c.get(queue).expect("a message").properties.headers().clone().expect("headers");
        assert_eq!(headers.inner().get("x-opt-why"), Some(&AMQPValue::LongString(why.into())));
    }
}

/// Interleaved frames made 41fb3ac store a message with malformed properties, one with a malformed envelope, and a log entry that
/// refers to bytes outside itself. Each queue is named after its case, and dead-letters to `dead`.
#[test]
fn corrupt_messages_stop_neither_the_node_nor_their_queues() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let data = directory.path().join("data");
    unpack("41fb3ac-interleaved", "alone", &data);
    let node = Node::start_as(Setup::on(&data));
    let mut c = Wire::open(&node);
    let large = "x".repeat(9000);
    for (queue, count, last) in [("properties", 4, "after"), ("envelope", 5, "after"), ("truncated", 2, &*large)] {
        let messages: Vec<_> = std::iter::from_fn(|| c.get(queue)).collect();
        assert_eq!(messages.len(), count, "{queue}");
        assert_eq!((messages[0].text(), messages[count - 1].text()), ("before", last));
        messages.iter().for_each(|message| _ = c.send(reject(message.method.delivery_tag, false)));
    }
    c.has_ready("dead", 11);
    assert_eq!(std::iter::from_fn(|| c.get("dead")).count(), 11);
    assert!(node.log().contains("stored message is corrupt"), "{}", node.log());
}

#[test]
fn data_of_a_node_that_was_alone_opens_in_a_cluster() {
    for release in RELEASES {
        let mut cluster = Cluster::start();
        (0..3).for_each(|number| cluster.lose_disk(number));
        unpack(release, "alone", cluster.setup(0).data_dir.as_ref().expect("each has its own"));
        cluster.start_one(0);
        cluster.start_missing();
        cluster.is_whole();
        finish_delayed_message(cluster.node(2));
        cluster.kill(0);
        is_whole(cluster.node(2));
    }
}

#[test]
fn data_of_three_nodes_opens_whole() {
    for release in RELEASES {
        let mut cluster = Cluster::start_as("", |number, setup| {
            unpack(release, NAMES[number], setup.data_dir.as_ref().expect("each has its own"));
        });
        cluster.is_whole();
        finish_delayed_message(cluster.node(2));
        cluster.kill(1);
        is_whole(cluster.node(2));
    }
}

/// Written by 41fb3ac, which committed a queue `deep` with arguments beyond the nesting limit and then aborted at every start. Three queues have two confirmed
/// messages each.
const NESTED_ARGUMENTS: &str = "41fb3ac-nested-arguments";

#[track_caller]
fn has_all_but_the_nested_queue(node: &Node) {
    eventually("the other queues have their messages", || {
        let listed = node.ctl_ok(&["list_queues", "-s", "name", "messages"]);
        let mut lines: Vec<&str> = listed.lines().collect();
        lines.sort_unstable();
        lines == ["classic\t2", "quorum\t2", "stream\t2"]
    });
    eventually("the log names the skipped entry", || {
        node.log()
            .lines()
            .any(|line| line.contains("skipped an invalid change in entry") && line.contains("queue \"deep\""))
    });
}

/// The name is free, and a change behind the skipped entry is applied.
fn declare_the_nested_queue(node: &Node) {
    let mut c = Wire::open(node);
    assert_eq!([c.take_text("classic"), c.take_text("quorum")], [Some("one".to_owned()), Some("one".to_owned())]);
    c.call(queue_declare("deep").with(|m| m.durable = true));
}

#[test]
fn a_node_that_committed_nested_arguments_starts_again() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let data = directory.path().join("data");
    unpack(NESTED_ARGUMENTS, "alone", &data);
    let mut node = Node::start_as(Setup::on(&data));
    has_all_but_the_nested_queue(&node);
    declare_the_nested_queue(&node);
    node.restart();
    assert_eq!(Wire::open(&node).ready("deep"), 0);
}

#[test]
fn a_cluster_that_committed_nested_arguments_starts_again() {
    let cluster = Cluster::start_as("", |number, setup| {
        unpack(NESTED_ARGUMENTS, NAMES[number], setup.data_dir.as_ref().expect("each has its own"));
    });
    cluster.nodes().into_iter().for_each(has_all_but_the_nested_queue);
    declare_the_nested_queue(cluster.node(1));
    cluster.nodes().into_iter().for_each(|node| assert_eq!(Wire::open(node).ready("deep"), 0));
}

/// The streams that 41fb3ac wrote are complete. `events` is partly in a snapshot and partly in the log, and retention had shortened `short`.
#[track_caller]
fn has_streams(node: &Node) {
    let mut c = Wire::open(node);
    for (stream, offsets, padding) in [("events", 0..110_u32, 50_000), ("short", 35..60, 10_000)] {
        c.has_ready(stream, offsets.end - offsets.start);
        let mut reader = Wire::open(node);
        reader.call(qos(200));
        reader.call(consume(stream, "t").with(|m| m.arguments = table([("x-stream-offset", text("first"))])));
        for offset in offsets {
            let message = reader.delivery();
            assert!(message.text() == format!("{offset}{}", ".".repeat(padding)), "{stream} at {offset}");
        }
    }
    c.has_ready("quorum", 10);

    let mut client = StreamClient::open(node);
    for (reference, offset) in [("early", 7), ("late", 105)] {
        assert_eq!(client.number(&Call::QueryOffset { reference, stream: "events" }), offset);
    }
    assert_eq!(client.number(&Call::QueryPublisherSequence { reference: "p", stream: "native" }), 3);
}

/// The publisher of 41fb3ac continues, and its repeated message is dropped.
#[track_caller]
fn continues_to_publish(node: &Node) {
    let mut client = StreamClient::open(node);
    client.publisher(1, "p", "native");
    client.publish(1, &[(3, "a duplicate"), (4, "new")]);
    client.subscribe(1, "native", OffsetSpec::First, 10, &[]);
    let messages = client.messages(4);
    assert!(messages[2].1.ends_with('3') && messages[3] == (3, "new".to_owned()), "{messages:?}");
}

#[test]
fn streams_of_a_single_node_open_complete() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let data = directory.path().join("data");
    unpack("41fb3ac-streams", "alone", &data);
    let node = Node::start_as(Setup { config: Some(WITH_STREAMS.to_owned()), ..Setup::on(&data) });
    has_streams(&node);
    continues_to_publish(&node);
}

#[test]
fn streams_of_three_nodes_open_complete() {
    let cluster = Cluster::start_as(WITH_STREAMS, |number, setup| {
        unpack("41fb3ac-streams", NAMES[number], setup.data_dir.as_ref().expect("each has its own"));
    });
    cluster.nodes().into_iter().for_each(has_streams);
    continues_to_publish(cluster.node(1));
}

/// Node `a` of a three-node cluster after `warrenmq recover`: `pending` before its next start, and `recovered` after that start and a restore.
/// `former-cluster` is `pending` after a start that stored the cluster's former ID in the metadata. `former-members` also names the removed nodes.
#[test]
fn data_of_a_recovered_node_opens_without_its_former_cluster() {
    for (archive, name, queues) in [
        ("c310cd6-recovered", "pending", &[("orders", 10)][..]),
        ("c310cd6-recovered", "recovered", &[("orders", 10), ("restored", 3)]),
        ("former-cluster", "alone", &[("orders", 10)]),
        ("former-members", "alone", &[("orders", 10)]),
    ] {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let data = directory.path().join("data");
        unpack(archive, name, &data);
        let node = Node::start_as(Setup::on(&data));
        let mut client = Wire::open(&node);
        client.has_ready("events", 5);
        for &(queue, count) in queues {
            client.has_ready(queue, count);
            let bodies: Vec<_> = std::iter::from_fn(|| client.take_text(queue)).collect();
            let expected: Vec<_> = (1..=count).map(|number| format!("{:x<3}", format!("{number} "))).collect();
            assert_eq!(bodies, expected, "{queue} in {name}");
        }
    }
}

/// Node `a` of a three-node cluster after `warrenmq recover --stop-links`, before its next start.
#[test]
fn a_pending_recovery_with_stop_links_stops_its_shovel() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    unpack("stop-links", "pending", directory.path());
    let advanced = tempfile::NamedTempFile::new().expect("a temporary file");
    let terms = r#"[{rabbitmq_shovel, [{shovels, [{fixed, [{source, [{uris, ["amqp://"]}, {queue, <<"a">>}]},
        {destination, [{uris, ["amqp://"]}]}]}]}]}]."#;
    fs::write(&advanced, terms).expect("the file is written");
    let mut with_static_shovel = Setup::on(directory.path());
    with_static_shovel.environment.push(("RABBITMQ_ADVANCED_CONFIG_FILE".into(), advanced.path().into()));
    let refusal = format!("{:?}", Node::try_start(with_static_shovel).err());
    assert!(refusal.contains("cannot stop the shovels of the configuration file"), "{refusal}");
    let node = Node::start_as(Setup::on(directory.path()));
    Wire::open(&node).has_ready("orders", 10);
    eventually("the shovel is stopped", || node.ctl_ok(&["shovel_status"]).contains("stopped by its definition"));
}

/// Three nodes in three zones. Twelve keys were published to a hash exchange, and the leadership of `left` was moved to node `c`.
#[test]
fn a_chosen_leader_and_the_mapping_of_a_hash_exchange_are_kept() {
    let cluster = Cluster::start_as("", |number, setup| {
        unpack("a12d8b2-placement", NAMES[number], setup.data_dir.as_ref().expect("each has its own"));
    });
    eventually("c leads the queue", || {
        cluster.node(0).ctl_ok(&["list_queues", "-s", "name", "leader"]).lines().any(|line| line == "left\tc")
    });
    let mut c = Wire::open(cluster.node(0));
    (0..12).map(|number| format!("key-{number}")).for_each(|key| _ = c.publish("hash", &key, &key));
    for (queue, numbers) in [("left", &[4, 5, 6, 8, 10][..]), ("right", &[0, 1, 2, 3, 7, 9, 11])] {
        let expected: Vec<_> = numbers.repeat(2).iter().map(|number| format!("key-{number}")).collect();
        c.has_ready(queue, expected.len() as u32);
        assert_eq!(std::iter::from_fn(|| c.take_text(queue)).collect::<Vec<_>>(), expected);
    }
}

/// Thirty queues share five messages, which were compacted into segments with reference records.
#[test]
fn segments_with_shared_bodies_are_read() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let data = directory.path().join("data");
    unpack("shared-bodies", "alone", &data);
    let node = Node::start_as(Setup::on(&data));
    let mut c = Wire::open(&node);
    let expected: Vec<String> = (0..5).map(|number| format!("message {number}").repeat(20)).collect();
    for queue in (0..30).map(|number| format!("subscriber-{number}")) {
        assert_eq!(std::iter::from_fn(|| c.take_text(&queue)).collect::<Vec<_>>(), expected, "{queue}");
    }
}

#[test]
fn the_recorded_end_of_the_log_is_read() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let [intact, zeroed] = ["intact", "zeroed"].map(|name| directory.path().join(name));
    [&intact, &zeroed].into_iter().for_each(|data| unpack("recorded-end", "alone", data));
    Wire::open(&Node::start_as(Setup::on(&intact))).has_ready("orders", 5);

    let path = zeroed.join("log/00000000000000000001.log");
    let mut log = fs::read(&path).expect("a log file");
    let offset = log.windows(7).position(|bytes| bytes == b"order 3").expect("a message");
    log[offset..].fill(0);
    fs::write(path, log).expect("the log is overwritten");
    let refusal = Node::try_start(Setup::on(&zeroed)).err().expect("confirmed messages are missing");
    let reason = refusal.reason();
    assert!(reason.contains("is corrupt at offset") && reason.contains("--accept-damage"), "{reason}");
}

#[test]
fn pauses_and_queue_updates_are_read_from_the_snapshot_and_the_log() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let data = directory.path().join("data");
    unpack("work-queues", "alone", &data);
    let node = Node::start_as(Setup::on(&data));
    for queue in ["in-snapshot", "in-log"] {
        warrenmq_tests::work_queues::assert_paused_and_updated(&node, queue);
    }
}

/// A restore has recreated a paused quorum queue with five messages as a classic queue with two.
#[test]
fn a_recreated_queue_is_read_from_the_log() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let data = directory.path().join("data");
    unpack("recreated-queue", "alone", &data);
    let node = Node::start_as(Setup::on(&data));
    assert_eq!(Wire::open(&node).ready("q"), 2);
    assert_eq!(node.ctl_ok(&["list_queues", "-s", "name", "type", "paused"]), "q\tclassic\ttrue\n");
    assert!(node.ctl_ok(&["list_bindings", "source_name", "destination_name"]).contains("feed\tq"));
}

#[test]
fn conditional_changes_are_read_from_the_log() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let data = directory.path().join("data");
    unpack("conditional-changes", "alone", &data);
    let node = Node::start_as(Setup::on(&data));
    node.ctl_ok(&["authenticate_user", "anna", "new"]);
    assert!(node.ctl_ok(&["list_users"]).contains("anna\t[monitoring]"));
    assert_eq!(node.ctl_ok(&["list_vhosts", "-s", "name", "protected_from_deletion"]), "/\tfalse\nkept\ttrue\n");
}

#[test]
fn implicit_queue_types_are_read_from_the_snapshot_and_the_log() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let data = directory.path().join("data");
    unpack("implicit-type", "alone", &data);
    let config = format!("{WITH_API}default_queue_type = quorum\n");
    let node = Node::start_as(Setup { config: Some(config), ..Setup::on(&data) });
    for name in ["in-snapshot", "in-log"] {
        let queue = Http::of(&node).get(&format!("/api/queues/%2F/{name}"));
        assert_eq!(queue["arguments"], serde_json::json!({"x-max-length": 5}), "{name}");
        assert_eq!(queue["type"], "classic", "{name}");
        assert_eq!(Wire::open(&node).take_text(name).as_deref(), Some(name));
    }
}

/// Node `c` missed an election and two messages. Node `a` was killed again after it had truncated a torn write.
#[test]
fn term_starts_and_the_record_of_a_truncation_are_read() {
    let cluster = Cluster::start_as("", |number, setup| {
        unpack("term-starts", NAMES[number], setup.data_dir.as_ref().expect("each has its own"));
    });
    Wire::open(cluster.node(2)).has_ready("orders", 5);
    let record = cluster.node(0).data_dir().join("snapshots/truncated.00000000000000000001.snapshot");
    eventually("the record is deleted after the first elections", || !record.exists());
    assert!(!cluster.node(0).log().contains("cannot read"), "{}", cluster.node(0).log());
}

/// Each of the three messages of `events` had its own segment. The first segment and its index were deleted on node `a`.
#[test]
fn the_recorded_start_of_a_stream_is_read() {
    let cluster = Cluster::start_as(WITH_STREAMS, |number, setup| {
        unpack("stream-starts", NAMES[number], setup.data_dir.as_ref().expect("each node has a directory"));
    });
    eventually("the node repairs the stream", || cluster.node(0).log().contains("repaired corrupt or missing"));
    let mut client = StreamClient::open(cluster.node(0));
    client.subscribe(0, "events", OffsetSpec::First, 10, &[]);
    assert_eq!(client.messages(3).iter().map(|(offset, _)| *offset).collect::<Vec<_>>(), [0, 1, 2]);
}

/// Four nodes kept three replicas per shard. Node `d` has a tombstone for the shard of `events`.
#[test]
fn closed_replicas_reopen_from_their_tombstones() {
    let cluster = Cluster::start_many(&vec![WITH_STREAMS.to_owned(); 4], |setup| {
        let data = setup.data_dir.as_ref().expect("each node has a directory");
        unpack("tombstones", &data.file_name().expect("it is named after its node").to_string_lossy(), data);
    });
    let opened = || (0..4).map(|node| cluster.node(node).log().matches("opened a replica").count()).sum::<usize>();
    eventually("each shard gets its fourth replica", || opened() == 12);
    eventually("the replicas catch up", || cluster.status(3).matches("has all data").count() == 4);
    Wire::open(cluster.node(3)).has_ready("orders", 3);
    // A stream consumer reads the replica of its own node.
    let mut client = StreamClient::open(cluster.node(3));
    client.subscribe(0, "events", OffsetSpec::First, 10, &[]);
    assert_eq!(client.messages(3).iter().map(|(offset, _)| *offset).collect::<Vec<_>>(), [0, 1, 2]);
}

/// Thirteen shards have three replicas each. Shard 0 was recovered, node `e` was shrunk, and `f` is a standby. Each queue has one message.
#[test]
fn shard_records_epochs_and_a_standby_are_kept() {
    let mut configs = vec!["cluster.replication_factor = 3\ncluster.shards = 13\n".to_owned(); 6];
    configs[5] += "cluster.standby = true\n";
    let cluster = Cluster::start_many(&configs, |setup| {
        let data = setup.data_dir.as_ref().expect("each node has a directory");
        unpack("shard-records", &data.file_name().expect("it is named after its node").to_string_lossy(), data);
    });
    let mut client = Wire::open(cluster.node(4));
    for queue in (0..13).map(|number| format!("q{number}")) {
        assert_eq!(std::iter::from_fn(|| client.take_text(&queue)).collect::<Vec<_>>(), [queue.as_str()]);
    }
    let listed = cluster.node(4).ctl_ok(&["list_shards", "--formatter", "json"]);
    assert!(
        listed.matches("\"shard\"").count() == 13 && !listed.contains("\"e\"") && !listed.contains("\"f\""),
        "{listed}"
    );
    assert!(cluster.node(4).ctl_ok(&["cluster_status"]).contains("Standby: f"));
}

/// The sessions `early` and `late` have the same state. That of the first is in the metadata snapshot, and that of the second in the log.
#[test]
fn mqtt_sessions_wills_and_retained_messages_are_restored() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let data = directory.path().join("data");
    unpack("mqtt", "alone", &data);
    let mut setup = Setup { config: Some(mqtt::LISTENERS.to_owned()), ..Setup::on(&data) };
    mqtt::enable(&mut setup);
    let node = Node::start_as(setup);
    for name in ["early", "late"] {
        let mut client = Connect::persistent(name).to(&node);
        assert!(client.session_present);
        // The broker has received this message, and awaits its release.
        client.publish(&Publish { id: 9, dup: true, ..Publish::new(&format!("{name}/a.b"), "once", 2) });
        let once = client.receive();
        assert_eq!((once.text(), once.qos, once.properties), (format!("{name}/a.b once"), 2, vec![1, 1]));
        assert_eq!(client.receive().text(), format!("{name}/will w"));
        client.publish(&Publish::new(&format!("shared/{name}"), "s", 1));
        assert_eq!(client.receive().text(), format!("shared/{name} s"));
        assert_eq!(client.subscribed(&format!("kept/{name}"), 1).receive().text(), format!("kept/{name} r"));
    }
}

/// The session `device` was imported with the binding `v1.0.cmd`. It then got a QoS 0 queue, which was deleted.
#[test]
fn the_queue_history_of_an_mqtt_session_is_restored() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let data = directory.path().join("data");
    unpack("mqtt-queue-history", "alone", &data);
    let mut setup = Setup { config: Some(mqtt::LISTENERS.to_owned()), ..Setup::on(&data) };
    mqtt::enable(&mut setup);
    let node = Node::start_as(setup);
    let mut device = Connect::persistent("device").to(&node);
    assert!(!device.session_present);
    device.publish(&Publish::new("v1.0/cmd", "open", 1));
    assert_eq!(device.receive().text(), "v1.0/cmd open");
}

/// The message with packet identifier 1 was purged before its PUBREC. The log also has the client's Maximum Packet Size.
#[test]
fn an_interrupted_qos_2_exchange_is_restored() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let data = directory.path().join("data");
    unpack("mqtt-interrupted", "alone", &data);
    let mut setup = Setup { config: Some(mqtt::LISTENERS.to_owned()), ..Setup::on(&data) };
    mqtt::enable(&mut setup);
    let node = Node::start_as(setup);
    let mut device = Connect::persistent("device").to(&node);
    device.send_message(&Publish::new("t", "next", 0));
    assert_eq!(device.expect(mqtt::kind::PUBREL), [0, 1]);
}

/// The user may read only the topic `own`, which was the message's `BCC` key.
#[test]
fn the_hidden_keys_of_a_message_are_restored() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let data = directory.path().join("data");
    unpack("mqtt-bcc", "alone", &data);
    let mut setup = Setup { config: Some(mqtt::LISTENERS.to_owned()), ..Setup::on(&data) };
    mqtt::enable(&mut setup);
    let node = Node::start_as(setup);
    assert_eq!(Connect::persistent("device").login("reader", "pw").to(&node).receive().text(), "all copy");
}

#[test]
fn a_restored_message_with_only_a_bcc_header_keeps_its_keys_and_its_empty_table() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let data = directory.path().join("data");
    unpack("only-bcc", "alone", &data);
    let node = Node::start_as(Setup::on(&data));
    let mut client = Wire::open(&node);
    let message = client.get("q").expect("the queue has a message");
    assert_eq!((message.text(), message.properties.headers()), ("blind", &Some(table([]))));
    client.send(reject(message.method.delivery_tag, false));
    client.has_ready("dead", 1);
}

#[test]
fn an_incomplete_mqtt_session_is_reported_once() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let data = directory.path().join("data");
    unpack("mqtt-incomplete", "alone", &data);
    let mut setup = Setup { config: Some(mqtt::LISTENERS.to_owned()), ..Setup::on(&data) };
    mqtt::enable(&mut setup);
    let node = Node::start_as(setup);
    for is_present in [false, true] {
        let mut client = Connect::persistent("device").to(&node);
        Connect::clean("publisher").to(&node).publish(&Publish::new("old", "kept", 1));
        assert_eq!((client.session_present, &*client.receive().text()), (is_present, "old kept"));
        client.disconnect();
    }
}

/// The log has a retained message of 4 bytes, and a replacement that exceeded the size limit.
#[test]
fn a_refused_retained_message_keeps_its_predecessor_in_a_replay() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let data = directory.path().join("data");
    unpack("mqtt-try-retain", "alone", &data);
    let node = Node::start_as(Setup::on(&data));
    assert_eq!(node.ctl_ok(&["list_retained_messages", "-s", "name", "payload_bytes"]), "t\t4\n");
}

/// The log has a fenced change of each kind. A retained message of 1 byte and a clean start were refused after a network partition.
#[test]
fn fenced_mqtt_changes_keep_their_outcome_in_a_replay() {
    let cluster = Cluster::start_as("", |number, setup| {
        unpack("mqtt-fenced", NAMES[number], setup.data_dir.as_ref().expect("each has its own"));
    });
    eventually("the log is replayed", || {
        cluster.node(0).ctl_ok(&["list_retained_messages", "-s", "name", "payload_bytes"]) == "state\t5\nwill\t7\n"
    });
    assert_eq!(cluster.node(0).ctl_ok(&["list_mqtt_sessions", "-s", "name", "subscriptions"]), "device\t1\n");
}

/// The results for the `early` queues are in the snapshots, and those for the `late` queues in the log.
#[test]
fn rejections_and_purges_keep_their_results() {
    let cluster = Cluster::start_as("", |number, setup| {
        unpack("batch-results", NAMES[number], setup.data_dir.as_ref().expect("each has its own"));
    });
    let mut c = Wire::open(cluster.node(0));
    for name in ["early", "late"] {
        for (queue, body) in [(format!("{name}-full"), "accepted"), (format!("{name}-purged"), "kept")] {
            c.has_ready(&queue, 1);
            assert_eq!(c.get(&queue).expect("it was confirmed").text(), body);
        }
    }
}

/// The state of `early` is in the snapshots, and that of `late` in the log. For each, a publisher's message was enqueued without a PUBREC,
/// and a member of a shared subscription has not answered another message.
#[test]
fn unfinished_qos_2_exchanges_and_the_users_of_sessions_are_restored() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let data = directory.path().join("data");
    unpack("mqtt-exactly-once", "alone", &data);
    let mut setup = Setup { config: Some(mqtt::LISTENERS.to_owned()), ..Setup::on(&data) };
    mqtt::enable(&mut setup);
    let node = Node::start_as(setup);
    node.ctl_ok(&["delete_user", "tenant"]);
    for name in ["early", "late"] {
        let connect = |role: &str| Connect::persistent(&format!("{name}-{role}")).to(&node);
        assert!(!connect("tenant").session_present);
        let mut publisher = connect("publisher");
        publisher.publish(&Publish { dup: true, ..Publish::new(name, "once", 2) });
        publisher.publish(&Publish::new(name, "next", 2));
        assert_eq!(connect("subscriber").texts(2), [format!("{name} once"), format!("{name} next")]);
        let assigned = connect("member").receive();
        assert_eq!((assigned.text(), assigned.dup), (format!("shared/{name} job"), true));
    }
}

/// The node has applied the file of a `-config` argument, and has one confirmed message.
#[test]
fn a_node_that_has_applied_a_config_argument_still_requires_its_file() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (data, file) = (directory.path().join("data"), directory.path().join("extra.config"));
    unpack("config-argument", "alone", &data);
    let mut setup = Setup::on(&data);
    setup.environment.push(("RABBITMQ_SERVER_START_ARGS".into(), format!("-config {}", file.display()).into()));
    let Err(refusal) = Node::try_start(setup.clone()) else { panic!("the node has started without its file") };
    assert!(refusal.reason().contains("extra.config"), "{refusal:?}");

    fs::write(&file, "[].").expect("written");
    let node = Node::start_as(setup);
    let mut c = Wire::open(&node);
    c.has_ready("q", 1);
    assert_eq!(c.take_text("q").as_deref(), Some("confirmed"));
}

/// Node `c` gave up a corrupt stream chunk. Node `a` was then recovered, while `b` and `c` kept serving and confirmed three messages.
#[test]
fn the_records_of_a_loss_and_of_an_outlived_recovery_are_read() {
    /// A few minutes after the loss, in seconds since 1970. `problems` lists a loss for a limited time.
    const WRITTEN_AT: i64 = 1_798_731_000;
    let Some(clock) = FakeClock::new() else { return };
    clock.set_error(WRITTEN_AT - UNIX_EPOCH.elapsed().expect("a later time").as_secs().cast_signed());
    let cluster = Cluster::start_many(&vec!["cluster.full_restart_timeout = 500\n".to_owned(); 3], |setup| {
        let data = setup.data_dir.as_ref().expect("each node has a directory");
        unpack("loss-and-split", &data.file_name().expect("the node's name").to_string_lossy(), data);
        clock.install(setup);
    });
    for text in ["belong to different clusters", "corrupt on every replica"] {
        eventually(text, || String::from_utf8_lossy(&cluster.node(2).ctl(&["problems"]).stdout).contains(text));
    }
    Wire::open(cluster.node(1)).has_ready("orders", 3);
}

/// Nodes `d` and `e` were each recovered, while `a`, `b` and `c` kept serving and confirmed three messages.
#[test]
fn the_record_of_two_outlived_recoveries_is_read() {
    let names = ["a", "b", "c", "d", "e"];
    let addresses = names.map(|_| free_address());
    let peers: Vec<String> = names.iter().zip(addresses).map(|(name, address)| format!("{name}={address}")).collect();
    let directory = tempfile::tempdir().expect("a temporary directory");
    let secret = directory.path().join("secret");
    fs::write(&secret, "the secret of a test cluster").expect("the file is written");
    let begin = |number: usize| {
        let mut setup = Setup::on(&directory.path().join(names[number]));
        unpack("two-splits", names[number], &directory.path().join(names[number]));
        let (listen, peers) = (addresses[number].to_string(), peers.join(","));
        let words =
            ["--node-name", names[number], "--cluster-listen", &listen, "--peers", &peers, "--cluster-secret-file"];
        setup.arguments.extend(words.into_iter().map(Into::into).chain([secret.clone().into()]));
        setup.config = Some("cluster.full_restart_timeout = 500\n".into());
        Starting::begin(setup)
    };
    let alone = begin(0);
    for number in [3, 4] {
        let recovered = begin(number).end().expect("the recovered node starts");
        eventually("node a is refused", || {
            alone.has_ended() || recovered.log().matches("before the recovery").count() >= 3
        });
    }
    let majority = [alone, begin(1), begin(2)].map(|node| node.end().expect("the node is not dismissed"));
    Wire::open(&majority[0]).has_ready("orders", 3);
}

/// The snapshots have the former route of five dead letters. The logs have the readmission of node `c`.
#[test]
fn a_former_dead_letter_route_and_a_readmission_are_read() {
    let cluster = Cluster::start_many(&vec![String::new(); 3], |setup| {
        let data = setup.data_dir.as_ref().expect("each node has a directory");
        unpack("readmitted", &data.file_name().expect("the node's name").to_string_lossy(), data);
    });
    cluster.is_whole();
    let mut c = Wire::open(cluster.node(2));
    c.has_ready("bulk", 300);
    c.call(queue_declare("dead").with(|m| m.durable = true));
    c.has_ready("dead", 5);
}

#[test]
fn a_node_that_has_left_its_cluster_does_not_start_as_a_provisional_one() {
    for has_left in [true, false] {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let data = directory.path().join("data");
        unpack("left-cluster", "alone", &data);
        if !has_left {
            fs::remove_file(data.join("left-cluster")).expect("the marker exists");
        }
        let mut setup = Setup::on(&data);
        setup.environment.push(("RABBITMQ_ERLANG_COOKIE".into(), "KQWMZNXBCVLAHSGDFJTY".into()));
        let _node = Node::start_as(setup);
        assert_eq!(data.join("founded-on-empty-disk").exists(), !has_left);
    }
}

/// The clock of node `a` was a day ahead of the two other nodes.
#[test]
fn the_record_of_a_clock_lead_is_read() {
    /// That clock shortly after the node's stop, in seconds since 1970.
    const STOPPED_AT: i64 = 1_798_868_300;
    let Some(clock) = FakeClock::new() else { return };
    clock.set_error(STOPPED_AT - UNIX_EPOCH.elapsed().expect("a later time").as_secs().cast_signed());
    let (directory, mut setup) = (tempfile::tempdir().expect("a temporary directory"), Setup::default());
    unpack("clock-lead", "a", directory.path());
    clock.install(&mut setup);
    let mut recover = Command::new(warrenmq_tests::node::binary());
    recover.args(["recover", "--dry-run", "--data-dir"]).arg(directory.path()).envs(setup.environment);
    let report = String::from_utf8(recover.output().expect("it runs").stdout).expect("UTF-8");
    assert!(report.contains("was 86399 seconds ahead"), "{report}");
}

/// Node `c` has missed two of five messages, and several elections that the other nodes have recorded.
#[test]
fn a_node_that_has_missed_recorded_elections_catches_up() {
    let cluster = Cluster::start_as("", |number, setup| {
        unpack("previous-terms", NAMES[number], setup.data_dir.as_ref().expect("each has its own"));
    });
    cluster.is_whole();
    Wire::open(cluster.node(2)).has_ready("q", 5);
    let log = cluster.node(0).log();
    assert!(!log.contains("cannot read the record of earlier elections"), "{log}");
}

/// Node `c` was killed during a catch-up that had deleted the expired segments of `s`. The last message of that stream has offset 79.
#[test]
fn a_catch_up_with_early_deletions_continues() {
    let marker = |data_dir: &Path| {
        let mut files = fs::read_dir(data_dir).expect("the data directory is readable").flatten();
        files.any(|file| file.file_name().to_string_lossy().contains(".deleted-"))
    };
    let cluster = Cluster::start_as(WITH_STREAMS, |number, setup| {
        let data_dir = setup.data_dir.as_ref().expect("each node has a directory");
        unpack("early-deletions", NAMES[number], data_dir);
        assert_eq!(marker(data_dir), number == 2);
    });
    cluster.is_whole();
    eventually("the marker is removed", || !marker(&cluster.node(2).data_dir()));
    let mut client = StreamClient::open(cluster.node(2));
    client.subscribe(0, "s", OffsetSpec::Offset(50), 100, &[]);
    assert!(client.messages(30).iter().map(|(offset, _)| *offset).eq(50..80));
}

/// The standby `d` has published an election timeout of 4000 ms. It stays down, so only the stored metadata has that value.
#[test]
fn a_published_election_timeout_is_read() {
    let cluster = Cluster::start_many(&vec![String::new(); 3], |setup| {
        let data = setup.data_dir.as_ref().expect("each node has a directory");
        unpack("election-timeouts", &data.file_name().expect("the node's name").to_string_lossy(), data);
    });
    eventually("the value is reported", || {
        cluster.node(0).ctl_ok(&["problems"]).contains("node d@localhost has 4000 ms")
    });
}

/// The files of a `discarded` directory: three fanout messages for three queues, and 284 messages of an incomplete catch-up.
#[test]
fn discarded_messages_are_listed_and_imported() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let node = Node::start_as(Setup::on(directory.path()));
    let discarded = directory.path().join("discarded");
    unpack("discarded-files", "files", &discarded);
    eventually("the files are listed", || {
        let problems = String::from_utf8(node.ctl(&["problems"]).stdout).expect("UTF-8");
        problems.matches("--source-queue").count() == 3 && problems.contains("partial.json has messages of queue 'q'")
    });
    let mut client = Wire::open(&node);
    for (queue, file, options, messages) in [
        ("fanout", "shared-3-8-1.jsonl", &["--source-queue", "655360"][..], 3),
        ("partial", "queue-327680-0-284-partial.json", &[], 284),
    ] {
        client.call(queue_declare(queue).with(|m| m.durable = true));
        let mut restore = Command::new(warrenmq_tests::node::binary());
        restore.args(["restore", "--queue", queue]).args(options).arg("--from").arg(discarded.join(file));
        let output = restore.arg("--data-dir").arg(directory.path()).output().expect("the command runs");
        assert!(output.status.success(), "{output:?}");
        client.has_ready(queue, messages);
    }
}
