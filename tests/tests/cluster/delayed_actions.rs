//! Actions on delayed messages whose leader is on another node.

use std::collections::BTreeSet;
use std::thread;

use serde_json::json;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::delayed::{HOUR, act, schedule, waiting};
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::consume;
use warrenmq_tests::{Http, Wire, With, eventually};

#[test]
fn a_reschedule_handles_each_message_once_although_its_leader_is_killed() {
    const COUNT: usize = 3000;
    let mut cluster = Cluster::start_with(WITH_API);
    cluster.is_whole();
    schedule(cluster.node(0), (0..COUNT).map(|number| (number.to_string(), 2 * HOUR)));
    let http = Http::of(cluster.node(1));
    assert_eq!(act(&http, &json!({"action": "delete", "filter": {"message_id": "7"}}))["done"], 1);
    thread::scope(|scope| {
        let action = scope.spawn(|| act(&http, &json!({"action": "reschedule", "filter": {}, "delay": 3 * HOUR})));
        eventually("the action has started", || http.get("/api/message-actions")[1]["matched"].as_u64() > Some(0));
        cluster.kill(0);
        assert_eq!(action.join().expect("the action completes")["done"], COUNT - 1);
    });
    let http = Http::of(cluster.node(2));
    assert_eq!(waiting(&http, "count=1000").into_values().collect::<BTreeSet<_>>().len(), 1);
    assert_eq!(act(&http, &json!({"action": "reschedule", "filter": {}, "delay": 0}))["done"], COUNT - 1);
    let mut client = Wire::open(cluster.node(2));
    client.call(consume("due", "c").with(|m| m.no_ack = true));
    let mut routed = BTreeSet::new();
    while routed.len() < COUNT - 1 {
        routed.insert(client.delivery().text().to_owned());
    }
    assert!(!routed.contains("7"));
}
