//! Clients that load the flow control of their connections. The tests of a single node and of a cluster share them.

use std::collections::BTreeMap;
use std::io::Write;
use std::thread;

use amq_protocol::protocol::{BasicProperties, basic, confirm};

use crate::bytes::publish_bytes;
use crate::methods::{ack, consume, publish, qos, queue_declare};
use crate::{Node, Wire, With};

/// The size of a message that exceeds the node's output limit and the socket buffers together.
pub const LARGE_BYTES: usize = 15 * 1024 * 1024;
/// The size of the replies of [`respond`].
pub const REPLY_BYTES: usize = 1024 * 1024;
const REPLY_TO: &str = "amq.rabbitmq.reply-to";

/// Declares a queue on this node, which then leads or owns it, and fills it.
pub fn fill(node: &Node, queue: &str, durable: bool, (count, bytes): (u64, usize)) {
    let mut client = Wire::open(node);
    client.call(queue_declare(queue).with(|m| m.durable = durable));
    client.call(confirm::Select::default());
    let message = publish_bytes(1, 131_072, publish("", queue), BasicProperties::default(), &vec![b'x'; bytes]);
    (0..count).for_each(|_| client.send_bytes(&message));
    client.all_confirmed(1..=count);
}

/// Takes large jobs and publishes a large result for each, without reading while it writes.
pub fn work_on_large_jobs(queue_node: &Node, worker_node: &Node) {
    fill(queue_node, "jobs", false, (3, LARGE_BYTES));
    let mut worker = Wire::open(worker_node);
    worker.call(consume("jobs", "worker"));
    for _ in 0..3 {
        let job = worker.delivery();
        worker.publish("", "results", vec![0; 2 * LARGE_BYTES / 3]).publish("", "results", &job.body);
        worker.send(ack(job.method.delivery_tag));
    }
    worker.close();
}

/// Fills the queues equally, each on its node, and reads half of all messages slowly. Asserts that every queue had half its share.
pub fn consume_fairly(queues: &[(&Node, bool)], worker_node: &Node) {
    const MESSAGES: u64 = 300;
    let names: Vec<String> = (0..queues.len()).map(|number| format!("tenant {number}")).collect();
    for (name, &(node, durable)) in names.iter().zip(queues) {
        fill(node, name, durable, (MESSAGES, 30_000));
    }
    let mut worker = Wire::open(worker_node);
    let mut pacers: Vec<Wire> = queues.iter().map(|(node, _)| Wire::open(node)).collect();
    for name in &names {
        worker.send(consume(name, name).with(|m| m.nowait = true));
    }
    let mut shares: BTreeMap<&str, u64> = names.iter().map(|name| (name.as_str(), 0)).collect();
    for _ in 0..MESSAGES * names.len() as u64 / 2 {
        let delivery = worker.delivery().method;
        *shares.get_mut(delivery.consumer_tag.as_str()).expect("a consumer") += 1;
        worker.send(ack(delivery.delivery_tag));
        // These round trips make the worker slower than every node that has a queue.
        pacers.iter_mut().for_each(|pacer| _ = pacer.call(qos(0)));
    }
    assert!(shares.values().all(|&share| share >= MESSAGES / 4), "{shares:?}");
}

/// Opens a requester on one node and a responder on another. Also returns the requester's address.
pub fn requester_and_responder(requester_node: &Node, responder_node: &Node) -> (Wire, Wire, String) {
    let (mut requester, mut responder) = (Wire::open(requester_node), Wire::open(responder_node));
    responder.call(queue_declare("rpc"));
    responder.call(consume("rpc", "requests").with(|m| m.no_ack = true));
    requester.call(consume(REPLY_TO, "replies").with(|m| m.no_ack = true));
    requester.publish_with(publish("", "rpc"), BasicProperties::default().with_reply_to(REPLY_TO.into()), "");
    let address = responder.delivery().properties.reply_to().as_ref().expect("an address").to_string();
    (requester, responder, address)
}

/// Publishes large replies as fast as the node takes them.
pub fn respond(responder: &mut Wire, address: &str, count: usize) {
    let reply = publish_bytes(1, 131_072, publish("", address), BasicProperties::default(), &vec![0; REPLY_BYTES]);
    let mut socket = responder.socket();
    socket.set_write_timeout(None).expect("a TCP socket");
    (0..count).for_each(|_| socket.write_all(&reply).expect("the node takes the replies"));
    responder.send(qos(0)).expect::<basic::QosOk>();
}

/// Sends more replies than the node may buffer to a requester that is slower than its responder. Asserts that all arrive.
pub fn reply_to_a_slow_requester(requester_node: &Node, responder_node: &Node) {
    const REPLIES: usize = 400;
    let (mut requester, mut responder, address) = requester_and_responder(requester_node, responder_node);
    let (mut other, before) = (Wire::open(requester_node), requester_node.resident_bytes());
    thread::scope(|scope| {
        scope.spawn(|| respond(&mut responder, &address, REPLIES));
        for _ in 0..REPLIES {
            assert_eq!(requester.delivery().body.len(), REPLY_BYTES);
            // These round trips make the requester slower than the responder.
            (0..50).for_each(|_| _ = other.call(qos(0)));
            let growth = requester_node.resident_bytes().saturating_sub(before);
            assert!(growth < 250 * REPLY_BYTES as u64, "the node has grown by {growth} bytes");
        }
    });
}
