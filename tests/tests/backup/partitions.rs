//! Replacements in a cluster whose nodes learn of changes late.

use std::process::Stdio;

use amq_protocol::protocol::BasicProperties;
use warrenmq_tests::cluster::{Cluster, NAMES};
use warrenmq_tests::methods::{queue_bind, queue_declare};
use warrenmq_tests::{Wire, With as _, eventually};

use crate::safeguards::back_up;
use crate::{command, publish_all, restore};

const REPLACE: [&str; 2] = ["--if-exists", "replace"];

#[test]
fn a_partitioned_restore_does_not_purge_the_queues_of_its_successor() {
    /// Enough queues that the partition begins between the first purge and the last.
    const QUEUES: usize = 30;
    const PARTITION: [(usize, usize); 4] = [(0, 1), (1, 0), (0, 2), (2, 0)];
    let (cluster, links) = Cluster::start_with_proxies("", |_| {});
    cluster.is_whole();
    let (isolated, other) = (cluster.node(0), cluster.node(1));
    let names = Vec::from_iter((0..QUEUES).map(|number| format!("q{number:02}")));
    let mut client = Wire::open(other);
    for name in &names {
        client.call(queue_declare(name).with(|m| m.durable = true));
        client.call(queue_bind(name, "amq.fanout", ""));
    }
    let publish = || publish_all(other, "amq.fanout", "", [(BasicProperties::default(), Vec::new())]);
    publish();
    let path = back_up(other);
    let mut first =
        command("restore", &isolated.data_dir(), &path, &REPLACE).stderr(Stdio::null()).spawn().expect("it runs");
    while client.ready(&names[0]) > 0 && first.try_wait().expect("its status").is_none() {}
    links.block(&PARTITION);
    eventually("another node takes over", || restore(other, &path, &REPLACE).status.success());
    publish();
    links.unblock(&PARTITION);
    first.wait().expect("it exits");
    assert_eq!(Vec::from_iter(names.iter().map(|name| client.ready(name))), [2; QUEUES]);
}

/// An appending restore does not declare the queues again, so new queue IDs do not protect its messages.
#[test]
fn a_partitioned_restore_does_not_resend_its_last_purge() {
    const QUEUES: usize = 30;
    let (cluster, links) = Cluster::start_with_proxies("", |_| {});
    cluster.is_whole();
    let names = Vec::from_iter((0..QUEUES).map(|number| format!("q{number:02}")));
    // The metadata leader can check its claim without the node that leads the last queue. Only a purge waits for that node.
    let status = cluster.node(0).ctl_ok(&["metadata_store_status"]);
    let leader = status.lines().find(|line| line.contains("leader")).expect("a leader");
    let first =
        NAMES.iter().position(|name| leader.split([' ', '\t', '@']).any(|word| word == *name)).expect("its name");
    let (second, third) = ((first + 1) % 3, (first + 2) % 3);
    let (other, mut client) = (cluster.node(second), Wire::open(cluster.node(second)));
    for name in &names {
        client.call(queue_declare(name).with(|m| m.durable = true));
        client.call(queue_bind(name, "amq.fanout", ""));
    }
    let transfer = ["transfer_leadership", &names[QUEUES - 1], NAMES[second]];
    eventually("the second node leads the last queue", || other.ctl(&transfer).status.success());
    publish_all(other, "amq.fanout", "", [(BasicProperties::default(), Vec::new())]);
    let path = back_up(other);
    let mut replacement = command("restore", &cluster.node(first).data_dir(), &path, &REPLACE);
    let mut replacement = replacement.stderr(Stdio::null()).spawn().expect("it runs");
    while client.ready(&names[0]) > 0 && replacement.try_wait().expect("its status").is_none() {}
    links.block(&[(first, second)]);
    let mut lengths = || Vec::from_iter(names.iter().map(|name| client.ready(name)));
    let rest = [(second, first), (first, third), (third, first)];
    let purges = || cluster.node(first).log().matches("queue.purge").count();
    eventually("the purges have stalled", || {
        let before = purges();
        cluster.node(third).ctl_ok(&["list_users"]);
        purges() == before
    });
    links.block(&rest);
    eventually("another node takes over", || restore(other, &path, &["--if-exists", "append"]).status.success());
    let restored = lengths();
    links.unblock(&rest);
    links.unblock(&[(first, second)]);
    replacement.wait().expect("it exits");
    assert_eq!(lengths(), restored);
}

/// A caller of `delete_queue` must then find the name free.
/// The queue's node also requests the removal of its record. In one round, that request waits on the link to the metadata leader.
#[test]
fn a_deletion_removes_the_record_itself() {
    let (cluster, links) = Cluster::start_with_proxies("cluster.election_timeout = 10000\n", |_| {});
    cluster.is_whole();
    let elections = || cluster.nodes().map(|node| node.log().matches("is now the metadata leader").count());
    let first_elections = elections();
    for (near, far, third) in [(0, 1, 2), (1, 2, 0), (2, 0, 1)] {
        let (node, mut client) = (cluster.node(near), Wire::open(cluster.node(far)));
        client.call(queue_declare("q"));
        client.call(queue_bind("q", "amq.fanout", ""));
        let is_bound = || node.ctl_ok(&["list_bindings"]).contains("amq.fanout");
        std::thread::scope(|scope| {
            links.block(&[(far, third)]);
            let deletion = scope.spawn(|| node.ctl_ok(&["delete_queue", "q"]));
            eventually("the record is removed", || !is_bound());
            assert_eq!(elections(), first_elections, "only a new metadata leader has removed the record");
            links.unblock(&[(far, third)]);
            deletion.join().expect("it succeeds");
        });
    }
}
