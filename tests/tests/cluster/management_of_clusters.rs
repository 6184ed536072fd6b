//! The management HTTP API of a cluster: every node answers for all.

use serde_json::json;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::queue_declare;
use warrenmq_tests::{Http, Wire, With, eventually};

#[test]
fn any_node_answers_for_all_also_while_one_is_away() {
    let mut cluster = Cluster::start_with(WITH_API);
    cluster.is_whole();
    let mut client = Wire::open(cluster.node(0));
    client.call(queue_declare("q").with(|m| m.durable = true));
    client.publish("", "q", "one");
    client.has_ready("q", 1);
    for node in cluster.nodes() {
        let http = Http::of(node);
        // The API omits the data of a node or a shard that responds late.
        eventually("the queue is listed", || {
            http.get("/api/queues?columns=name,messages") == json!([{"name": "q", "messages": 1}])
        });
        eventually("the connection is listed", || http.get("/api/connections").as_array().map(Vec::len) == Some(1));
        eventually("all nodes report their memory", || {
            let nodes = http.get("/api/nodes");
            let all = nodes.as_array().expect("a list").iter();
            all.filter(|node| node["running"] == true && node["mem_used"].is_u64()).count() == 3
        });
    }
    drop(client);
    cluster.kill(2);
    let http = Http::of(cluster.node(0));
    eventually("one node is away, and the queue is there", || {
        let nodes = http.get("/api/nodes?columns=running");
        let away = nodes.as_array().expect("a list").iter().filter(|node| node["running"] == false).count();
        away == 1 && http.get("/api/queues?columns=messages") == json!([{"messages": 1}])
    });
}

#[test]
fn a_node_with_a_long_listing_is_not_omitted() {
    const CHANNELS: u16 = 200;
    let (cluster, links) =
        Cluster::start_with_proxies(&format!("{WITH_API}cluster.election_timeout = 10000\n"), |_| {});
    cluster.is_whole();
    let mut client = Wire::open(cluster.node(1));
    (2..=CHANNELS).for_each(|number| _ = client.open_channel(number));
    // The listing then takes about two seconds, which is more than the API allows a stalled node.
    links.limit_bandwidth(50_000);
    assert_eq!(Http::of(cluster.node(0)).get("/api/channels?page=1&page_size=1")["total_count"], CHANNELS);
}
