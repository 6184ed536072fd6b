//! Backups and restores while one node of a cluster runs release 0.1.0. `WARRENMQ_EARLIER_BIN` names its binary.

use std::process::Command;

use amq_protocol::types::{AMQPValue, FieldTable};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::table;
use warrenmq_tests::power::skipped;
use warrenmq_tests::{Node, eventually};

use crate::failures::interrupt_restore;
use crate::safeguards::back_up;
use crate::{assert_holds, backup, command, declare, fails, fill, restore, succeeds, verified};

/// A cluster whose node 2 runs the earlier release.
fn mixed_cluster() -> Option<Cluster> {
    let Some(earlier) = std::env::var_os("WARRENMQ_EARLIER_BIN") else {
        skipped("no previous release to upgrade from: run `./test previous rust`, or set WARRENMQ_EARLIER_BIN");
        return None;
    };
    let mut cluster = Cluster::start_as("", |_, setup| setup.binary = Some(earlier.clone().into()));
    for number in 0..2 {
        cluster.stop(number);
        cluster.upgrade(number);
        cluster.start_one(number);
        cluster.is_whole();
    }
    Some(cluster)
}

#[test]
fn a_restore_does_not_rely_on_definitions_that_the_cluster_refuses() {
    let Some(cluster) = mixed_cluster() else { return };
    let (source, target) = (Node::start(), cluster.node(0));
    let ttl = |ms| table([("x-message-ttl", AMQPValue::LongLongInt(ms))]);
    source.ctl_ok(&["set_policy", "limit", "^q$", r#"{"max-length": 1}"#]);
    source.ctl_ok(&["set_policy", "exemption", "^q$", r#"{"message-ttl": 5000000000}"#, "--priority", "1"]);
    source.ctl_ok(&["set_topic_permissions", "guest", "amq.topic", r"\Qa\E", ""]);
    declare(&source, "long", ttl(5_000_000_000));
    declare(target, "q", ttl(3_600_000));
    fill(target, "q", 0..3, 0);
    let path = back_up(&source);

    assert!(fails(restore(target, &path, &[])).contains("nothing has changed. Use --no-users"));
    let error = fails(restore(target, &path, &["--no-users", "--dry-run"]));
    assert!(
        error.contains("'long' in vhost '/' cannot be declared") && error.contains("the cluster refuses"),
        "{error}"
    );
    fails(restore(target, &path, &["--no-users"]));
    assert_holds(target, "q", 0..3, 0);
}

#[test]
fn the_earlier_release_neither_replaces_a_backup_nor_duplicates_messages_after_an_interruption() {
    let Some(cluster) = mixed_cluster() else { return };
    let [node, _, earlier] = cluster.nodes();
    declare(node, "q", FieldTable::default());
    fill(node, "q", 0..200, 20_000);
    let path = back_up(node);
    node.ctl_ok(&["delete_queue", "q"]);
    interrupt_restore(node, &path, &[]);
    eventually("the interruption is reported", || node.ctl_ok(&["problems"]).contains("may lack messages"));

    assert_eq!(backup(earlier, &path, &[]).status.code(), Some(3));
    assert_eq!(verified(&path)["messages"], 200);
    let mut earlier_command = Command::new(cluster.setup(2).binary.as_ref().expect("the earlier release"));
    succeeds(
        earlier_command.args(command("restore", &node.data_dir(), &path, &[]).get_args()).output().expect("it runs"),
    );
    assert_holds(node, "q", 0..200, 20_000);
}
