//! Two of five nodes are the majority of a shard, but not of the metadata. `recover_shard` could replace that shard at any time.

use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::queue_declare;
use warrenmq_tests::stream::{StreamClient, WITH_STREAMS};
use warrenmq_tests::stream_client::Message;
use warrenmq_tests::{Http, Wire, eventually};

use crate::scaling::{await_placement, leader_of, names, number_of, shards};

/// How long a test waits for a confirm or a removal that must not happen.
const SILENCE: Duration = Duration::from_secs(2);

/// Five nodes with the stream `events`, and two of its three voters.
struct Minority {
    cluster: Cluster,
    leader: usize,
    follower: usize,
}

impl Minority {
    fn start() -> Self {
        let config = format!("cluster.replication_factor = 3\ncluster.shards = 12\n{WITH_API}{WITH_STREAMS}");
        let cluster = Cluster::start_many(&vec![config; 5], |_| ());
        await_placement(cluster.node(0), "abcde", 3);
        StreamClient::open(cluster.node(0)).create("events");
        let shard = || shards(cluster.node(0)).into_iter().find(|it| it["queues"] == 1).unwrap_or_default();
        let mut voters = Value::Null;
        eventually("the stream is listed", || {
            voters = shard()["voters"].clone();
            voters.is_array()
        });
        let [leader, follower, _] = names(&voters)[..] else { panic!("the shard has three voters") };
        // The balancer does not move a leader that an operator has chosen.
        eventually("the shard has its leader", || {
            cluster.node(0).ctl(&["transfer_leadership", "events", leader]).status.success()
                && leader_of(&shard()) == Some(number_of(leader))
        });
        Self { leader: number_of(leader), follower: number_of(follower), cluster }
    }

    fn kill_others(&mut self) {
        (0..5).filter(|node| ![self.leader, self.follower].contains(node)).for_each(|node| self.cluster.kill(node));
        let leader = self.cluster.node(self.leader);
        eventually("the node has no majority", || !leader.ctl(&["check_readiness"]).status.success());
    }
}

#[test]
fn a_stream_publisher_waits_for_the_majority() {
    let mut minority = Minority::start();
    let mut client = StreamClient::open(minority.cluster.node(minority.leader));
    client.publisher(0, "", "events");
    client.publish(0, &[(1, "first")]);
    minority.kill_others();

    let socket = client.0.stream().try_clone().expect("a socket");
    let timeout = socket.read_timeout().expect("an option");
    socket.set_read_timeout(Some(SILENCE)).expect("an option");
    client.0.publish(0, [Message { id: 2, filter_value: None, body: b"second" }]).expect("sent");
    assert!(client.0.confirmed(0, 1).is_err());

    socket.set_read_timeout(timeout).expect("an option");
    minority.cluster.start_missing();
    assert_eq!(client.0.confirmed(0, 1).expect("a confirm"), [2]);
}

#[test]
fn a_move_removes_no_message_without_the_majority() {
    let mut minority = Minority::start();
    let (leader, http) = (minority.leader, Http::of(minority.cluster.node(minority.leader)));
    let set_watermark =
        |cluster: &Cluster, value| cluster.node(leader).ctl_ok(&["set_vm_memory_high_watermark", value]);
    let mut client = Wire::open(minority.cluster.node(leader));
    client.call(queue_declare("source"));
    client.publish("", "source", "kept").has_ready("source", 1);

    // An action pauses during an alarm.
    set_watermark(&minority.cluster, "0");
    eventually("the alarm is set", || !minority.cluster.node(leader).ctl(&["check_alarms"]).status.success());
    let action = json!({"action": "move", "filter": {}, "to": {"exchange": "", "routing_key": "events"}});
    assert_eq!(http.ask("POST", "/api/queues/%2F/source/messages/actions", &action.to_string()).status, 200);
    assert_eq!(http.get("/api/message-actions")[0]["state"], "running");
    // The action starts with a metadata barrier, which this later change follows.
    minority.cluster.node(leader).ctl_ok(&["add_user", "barrier", "p"]);
    minority.kill_others();
    set_watermark(&minority.cluster, "0.6");
    let is_stored = || shards(minority.cluster.node(leader)).iter().any(|shard| shard["bytes"] != 0);
    eventually("the stream has the copy", is_stored);
    thread::sleep(SILENCE);
    let listed = minority.cluster.node(leader).ctl_ok(&["list_queues", "-s", "name", "messages"]);
    assert!(listed.contains("source\t1"), "{listed}");
}
