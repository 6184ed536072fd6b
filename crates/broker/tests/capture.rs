//! A capture for a backup includes the messages that pass through a queue after its snapshot.

use std::net::Ipv4Addr;

use amqp::Name;
use bytes::Bytes;
use warrenmq_broker::admin::{QueueSpec, Settlement};
use warrenmq_broker::{Broker, Settings};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_capture_has_messages_that_were_enqueued_and_removed_after_its_snapshot() {
    let directory = tempfile::tempdir().expect("a directory");
    let settings = Settings { data_dir: directory.path().into(), shards: 2, durable_shards: 3, ..Settings::default() };
    let broker = Broker::start(settings).expect("the node starts");
    broker.ready().await.expect("the node is ready");
    let (node, body) = (broker.node(), Bytes::from_static(b"body"));
    let user = node.access().user("guest").cloned().expect("the default user");
    let mut client = broker.admin().client(&user, "/", Ipv4Addr::LOCALHOST.into()).expect("the default vhost");
    let queue = QueueSpec { name: Name::new("q").expect("a short name"), durable: true, ..QueueSpec::default() };
    client.declare_queue(&queue).await.expect("declared");
    let shards: Vec<_> = node.shards().table().shard_ids().collect();
    let barrier = async || assert!(node.shards().read_barrier(&shards, || node.connections().new_id()).await);

    // Message 0 is consumed before the snapshot, 1 is in it, and 2 arrives after it.
    for _ in 0..2 {
        client.publish("", "q", &[0, 0], &body).await.expect("confirmed");
    }
    assert_eq!(client.get("q", 1, Settlement::Ack, drop).await.expect("a message"), 1);
    barrier().await;
    let captures = node.shards().start_captures(&shards).await;
    client.publish("", "q", &[0, 0], &body).await.expect("confirmed");
    assert_eq!(client.get("q", 2, Settlement::Ack, drop).await.expect("messages"), 2);
    barrier().await;

    let queues = captures.iter().flat_map(|capture| capture.finish().expect("complete").into_values());
    let captured: Vec<_> = queues.map(|queue| (queue.live, queue.next_sequence)).collect();
    assert_eq!(captured, [(vec![(1, 3)], 3)]);
}
