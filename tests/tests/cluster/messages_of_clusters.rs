//! Messages that are looked at and moved in a cluster: from any node, and also while the one that leads the queue dies.

use std::thread;

use serde_json::json;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::{consume, queue_declare};
use warrenmq_tests::{Http, Wire, With, eventually};

#[test]
fn any_node_shows_and_moves_messages_and_none_is_lost_with_the_queues_leader() {
    const MESSAGES: usize = 10_000;
    let mut cluster = Cluster::start_with(WITH_API);
    cluster.is_whole();
    let mut client = Wire::open(cluster.node(0));
    for queue in ["from", "to"] {
        client.call(queue_declare(queue).with(|m| m.durable = true));
    }
    // In the memory of the first node.
    client.call(queue_declare("transient"));
    client.publish("", "transient", "0");
    for number in 0..MESSAGES {
        client.publish("", "from", number.to_string());
    }
    client.has_ready("from", MESSAGES as u32);
    client.has_ready("transient", 1);
    for node in cluster.nodes() {
        let http = Http::of(node);
        let page = http.get("/api/queues/%2F/from/messages?from=4999&count=2");
        assert_eq!((&page["messages"][0]["payload"], &page["next"]), (&json!("4999"), &json!(5001)));
        assert_eq!(http.get("/api/queues/%2F/transient/messages")["messages"][0]["payload"], "0");
        assert_eq!(http.get("/api/search?q=trans")[0]["name"], "transient");
    }
    client.close();

    // The first node leads the queue, as it was declared there; the second moves its messages.
    let http = Http::of(cluster.node(1));
    thread::scope(|scope| {
        scope.spawn(|| {
            let action = json!({"action": "move", "filter": {}, "to": {"exchange": "", "routing_key": "to"}});
            let answer = http.ask("POST", "/api/queues/%2F/from/messages/actions", &action.to_string());
            assert_eq!(answer.status, 200, "{answer:?}");
        });
        eventually("some are moved", || {
            http.get("/api/message-actions")[0]["done"].as_u64().is_some_and(|done| done > 0)
        });
    });
    cluster.kill(0);
    eventually("the action ends", || http.get("/api/message-actions")[0]["state"] == "done");
    let is_down = |problem: &serde_json::Value| problem["kind"] == "node_down";
    eventually("the node is reported as down", || {
        http.get("/api/problems").as_array().expect("a list").iter().any(is_down)
    });
    let mut client = Wire::open(cluster.node(2));
    let mut seen = vec![0; MESSAGES];
    for queue in ["from", "to"] {
        let ready = client.ready(queue);
        client.call(consume(queue, queue).with(|m| m.no_ack = true));
        for _ in 0..ready {
            seen[client.delivery().text().parse::<usize>().expect("a number")] += 1;
        }
    }
    assert!(seen.iter().all(|count| *count >= 1), "all are there");
    assert!(seen.iter().filter(|count| **count > 1).count() <= 1000, "few are there twice");
}
