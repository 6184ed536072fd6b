//! The memory watermark: when an alarm takes effect, and how far a fan-out can exceed the limit.

use std::io::Write;
use std::net::Shutdown;
use std::thread;

use amq_protocol::protocol::{BasicProperties, basic, confirm, connection};
use warrenmq_tests::bytes::publish_bytes;
use warrenmq_tests::methods::{publish, queue_bind, queue_declare};
use warrenmq_tests::{Node, Wire, eventually};

#[test]
fn no_message_is_accepted_once_the_watermark_command_has_returned() {
    let node = Node::start();
    let (mut publisher, mut observer) = (Wire::open(&node), Wire::open(&node));
    publisher.call(queue_declare("q"));
    publisher.call(confirm::Select::default());
    for accepted in 0..5 {
        node.ctl_ok(&["set_vm_memory_high_watermark", "absolute", "1"]);
        publisher.publish("", "q", "held");
        publisher.expect_on::<connection::Blocked>(0);
        assert_eq!(observer.ready("q"), accepted);
        node.ctl_ok(&["set_vm_memory_high_watermark", "0.9"]);
        publisher.expect_on::<connection::Unblocked>(0);
        publisher.expect::<basic::Ack>();
        assert_eq!(observer.ready("q"), accepted + 1);
    }
}

#[test]
fn a_wide_fan_out_stays_below_one_and_a_half_times_the_watermark() {
    const WATERMARK_BYTES: u64 = 300_000_000;
    let node = Node::start_with(&format!("vm_memory_high_watermark.absolute = {WATERMARK_BYTES}\n"));
    // Eviction would only postpone the alarm. A file in the place of the spill directory prevents it.
    std::fs::write(node.data_dir().join("spill"), "").expect("a file");
    let mut owner = Wire::open(&node);
    for number in 0..1000 {
        let queue = format!("wide-{number}");
        owner.call(queue_declare(&queue));
        owner.call(queue_bind(&queue, "amq.fanout", ""));
    }
    let burst = publish_bytes(1, 131_072, publish("amq.fanout", ""), BasicProperties::default(), b"").repeat(5000);
    let mut publishers: Vec<Wire> = (0..10).map(|_| Wire::open(&node)).collect();
    let sockets: Vec<_> = publishers.iter().map(|c| c.socket().try_clone().expect("a second handle")).collect();
    let writers = sockets.into_iter().map(|mut socket| {
        let burst = burst.clone();
        // The write fails when the test shuts the socket down.
        thread::spawn(move || _ = socket.write_all(&burst))
    });
    let writers: Vec<_> = writers.collect();
    eventually("publishers are blocked", || {
        let resident = node.resident_bytes();
        assert!(resident < WATERMARK_BYTES * 3 / 2, "{resident} bytes are resident");
        // A count is answered after the batches that the shard has received.
        owner.ready("wide-0") > 0
            && node.resident_bytes() > WATERMARK_BYTES / 10 * 9
            && publishers.iter_mut().all(|c| c.comes_within(std::time::Duration::from_millis(1)))
    });
    assert!(node.resident_bytes() < WATERMARK_BYTES * 3 / 2, "{} bytes are resident", node.resident_bytes());
    for publisher in &mut publishers {
        publisher.expect_on::<connection::Blocked>(0);
        publisher.socket().shutdown(Shutdown::Both).expect("a connected socket");
    }
    writers.into_iter().for_each(|writer| writer.join().expect("a writer does not panic"));
}
