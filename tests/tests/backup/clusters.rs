//! Backups of clusters under load, and restores into clusters of another size.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use amq_protocol::types::{AMQPValue, FieldTable};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{consume, qos, reject, table, text};
use warrenmq_tests::{Node, Wire, eventually};

use crate::{assert_holds, backup, body, declare, drain, fill, restore, succeeds, verified};

/// Stops the load when the test ends or panics.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// The numbers of the messages in a backup file or in bodies.
fn numbers_in(bytes: &[u8]) -> impl Iterator<Item = usize> {
    let marks = bytes.windows(9).filter(|mark| mark[0] == b'<' && mark[8] == b'>');
    marks.filter_map(|mark| std::str::from_utf8(&mark[1..8]).ok()?.parse().ok())
}

#[test]
fn three_nodes_under_load_are_restored_to_one() {
    const MOVING: std::ops::Range<usize> = 1_000_000..1_000_200;
    let cluster = Cluster::start();
    cluster.is_whole();
    let [a, b, c] = cluster.nodes();
    // A consumer rejects each message of hop-0. It expires from the other queues immediately, and returns to hop-0. The queues are on
    // different shards, so each message constantly moves between replicas that are captured at different moments.
    let hops: Vec<String> = (0..6).map(|hop| format!("hop-{hop}")).collect();
    for (hop, queue) in hops.iter().enumerate() {
        let next = text(&hops[(hop + 1) % hops.len()]);
        let mut arguments = table([("x-dead-letter-exchange", text("")), ("x-dead-letter-routing-key", next)]);
        if hop > 0 {
            arguments.insert("x-message-ttl".into(), AMQPValue::LongInt(hop as i32 - 1));
        }
        declare(a, queue, arguments);
    }
    declare(a, "growing", FieldTable::default());
    declare(a, "stream", table([("x-queue-type", text("stream"))]));
    fill(a, "hop-0", MOVING, 0);

    let (directory, file) = (a.directory().join("backup"), a.directory().join("moving.wmqbackup"));
    let (is_done, confirmed, rejected) = (AtomicBool::new(false), AtomicUsize::new(0), AtomicUsize::new(0));
    let confirmed_before = std::thread::scope(|scope| {
        let _stop = Stop(&is_done);
        scope.spawn(|| {
            let mut consumer = Wire::open(b);
            consumer.call(qos(20));
            consumer.call(consume("hop-0", "consumer"));
            while !is_done.load(Ordering::Relaxed) {
                if consumer.comes_within(Duration::from_millis(50)) {
                    let tag = consumer.delivery().method.delivery_tag;
                    consumer.send(reject(tag, false));
                    rejected.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        scope.spawn(|| {
            for first in (0..).step_by(10).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                ["growing", "stream"].into_iter().for_each(|queue| fill(c, queue, first..first + 10, 100));
                confirmed.store(first + 10, Ordering::Relaxed);
            }
        });
        let mut confirmed_before = 0;
        for node in [a, b, c, a, b, c] {
            let (moved, published) = (rejected.load(Ordering::Relaxed), confirmed_before);
            eventually("the load continues", || {
                confirmed_before = confirmed.load(Ordering::Relaxed);
                confirmed_before > published && rejected.load(Ordering::Relaxed) > moved + 20
            });
            succeeds(backup(node, &directory, &[]));
            succeeds(backup(node, &file, &[]));
            let found: BTreeSet<usize> = numbers_in(&std::fs::read(&file).expect("a file")).collect();
            assert_eq!(MOVING.filter(|number| !found.contains(number)).collect::<Vec<_>>(), [0; 0], "missing");
        }
        confirmed_before
    });
    let stream = c.ctl_ok(&["export_stream", "stream"]);

    let target = Node::start();
    succeeds(restore(&target, &directory, &[]));
    let growing = Wire::open(&target).ready("growing") as usize;
    assert!(growing >= confirmed_before, "{growing} of {confirmed_before} confirmed messages");
    assert_holds(&target, "growing", 0..growing, 100);
    let restored = target.ctl_ok(&["export_stream", "stream"]);
    assert!(restored.lines().count() >= confirmed_before && stream.starts_with(&restored));
    let mut missing: BTreeSet<Vec<u8>> = MOVING.map(|number| body(number, 0)).collect();
    let mut client = Wire::open(&target);
    client.call(consume("hop-0", "consumer"));
    while !missing.is_empty() {
        missing.remove(&client.delivery().body);
    }
}

#[test]
fn one_node_is_restored_to_three() {
    let source = Node::start();
    let (path, queues) = (source.directory().join("backup"), ["q0", "q1", "q2", "q3", "q4", "q5"]);
    for queue in queues {
        declare(&source, queue, table([("x-message-ttl", AMQPValue::LongInt(3_600_000))]));
        fill(&source, queue, 0..200, 3000);
    }
    for stream in ["s0", "s1", "s2"] {
        declare(&source, stream, table([("x-queue-type", text("stream"))]));
        (0..3).for_each(|part| fill(&source, stream, part * 100..(part + 1) * 100, 3000));
    }
    succeeds(backup(&source, &path, &[]));
    let mut cluster = Cluster::start();
    cluster.is_whole();
    succeeds(restore(cluster.node(0), &path, &[]));
    cluster.kill(0);
    for stream in ["s0", "s1", "s2"] {
        let export = |node: &Node| node.ctl_ok(&["export_stream", stream]);
        eventually("the replica has the stream", || export(cluster.node(2)) == export(&source));
    }
    for queue in queues {
        assert_holds(cluster.node(1), queue, 0..200, 3000);
        assert_eq!(drain(&source, queue).len(), 200, "a backup consumes nothing");
    }
}

#[test]
fn a_node_that_is_catching_up_backs_up_all_shards() {
    let mut cluster = Cluster::start_with("message_log.file_size = 1MiB\ncatch_up.max_rate = 32KiB\n");
    cluster.is_whole();
    declare(cluster.node(0), "q", FieldTable::default());
    (0..20).for_each(|batch| fill(cluster.node(0), "q", batch * 50..(batch + 1) * 50, 10_000));
    cluster.lose_disk(2);
    cluster.start_one(2);
    let path = cluster.node(2).directory().join("all.wmqbackup");
    succeeds(backup(cluster.node(2), &path, &[]));
    assert_eq!(verified(&path)["messages"], 1000);
}
