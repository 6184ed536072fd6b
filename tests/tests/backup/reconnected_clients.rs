//! A restore into a new cluster whose applications have already reconnected.

use amq_protocol::types::{AMQPValue, FieldTable};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{table, text};
use warrenmq_tests::{Node, eventually};

use crate::safeguards::{back_up, start};
use crate::{assert_holds, declare, fails, fill, restore, succeeds};

#[test]
fn early_messages_and_new_queues_get_the_policy_of_the_backup() {
    let (source, cluster) = (start(FieldTable::default()), Cluster::start());
    cluster.is_whole();
    let definition = r#"{"max-length": 9, "message-ttl": 3600000, "dead-letter-exchange": "amq.fanout"}"#;
    source.ctl_ok(&["set_policy", "all", ".*", definition]);
    let (path, target) = (back_up(&source), cluster.node(0));
    for queue in ["q", "instance"] {
        declare(target, queue, FieldTable::default());
    }
    fill(target, "q", 3..4, 1000);
    // At least one of these nodes does not lead the queue. If its statistics arrive late, the restore refuses and changes nothing.
    eventually("the restore is accepted", || {
        restore(cluster.node(1), &path, &["--if-exists", "append", "--dry-run"]).status.success()
    });
    eventually("the restore is accepted", || restore(target, &path, &["--if-exists", "append"]).status.success());
    assert_eq!(target.ctl_ok(&["list_queues", "-s", "policy"]), "all\nall\n");
    assert_holds(target, "q", [3, 0, 1, 2], 1000);
}

#[test]
fn early_messages_beyond_a_limit_block_its_policy_and_those_of_lower_priority() {
    let (target, source) = (start(FieldTable::default()), Node::start());
    declare(&source, "shared", FieldTable::default());
    declare(&target, "shared", FieldTable::default());
    source.ctl_ok(&["set_policy", "general", "^q", r#"{"max-length": 9}"#]);
    for key in ["max-length", "max-length-bytes", "message-ttl", "expires"] {
        source.ctl_ok(&["set_policy", "--priority", "1", "own", "^q$", &format!(r#"{{"{key}": 1}}"#)]);
        let error = fails(restore(&target, &back_up(&source), &[]));
        assert!(error.contains("policy 'own'") && error.contains("policy 'general'"), "{key}: {error}");
    }
    assert_holds(&target, "q", 0..3, 1000);
}

#[test]
fn early_messages_do_not_block_the_shovel_of_their_queue() {
    let (source, target) = (Node::start(), start(FieldTable::default()));
    declare(&source, "q", FieldTable::default());
    let shovel = r#"{"src-uri": "amqp://", "src-queue": "q", "dest-uri": "amqp://", "dest-queue": "sent"}"#;
    source.ctl_ok(&["set_parameter", "shovel", "forward", shovel]);
    succeeds(restore(&target, &back_up(&source), &[]));
    assert!(target.ctl_ok(&["list_parameters"]).contains("forward"));
}

#[test]
fn a_full_dead_letter_queue_blocks_only_messages_that_expire_or_overflow() {
    let (source, target) = (Node::start(), start(table([("x-max-length", AMQPValue::LongInt(3))])));
    declare(&source, "work", table([("x-dead-letter-exchange", text("")), ("x-dead-letter-routing-key", text("q"))]));
    fill(&source, "work", 0..5, 0);
    let path = back_up(&source);
    for definition in [r#"{"max-length": 4}"#, r#"{"message-ttl": 1000}"#] {
        target.ctl_ok(&["set_policy", "work", "^work$", definition]);
        assert!(fails(restore(&target, &path, &[])).contains("could push those of queue 'q' out"));
    }
    target.ctl_ok(&["set_policy", "work", "^work$", r#"{"max-length": 5}"#]);
    succeeds(restore(&target, &path, &["--if-exists", "merge"]));
    assert_holds(&target, "work", 0..5, 0);
    assert_holds(&target, "q", 0..3, 1000);
}

#[test]
fn a_stream_is_not_restored_without_its_exemption_from_a_limit() {
    let (source, target) = (Node::start(), start(FieldTable::default()));
    source.ctl_ok(&["set_policy", "--priority", "1", "large", ".*", r#"{"max-length-bytes": 1000000000}"#]);
    source.ctl_ok(&["set_policy", "small", "^events", r#"{"max-age": "1s"}"#]);
    declare(&source, "events", table([("x-queue-type", text("stream"))]));
    fill(&source, "events", 0..3, 0);
    assert!(fails(restore(&target, &back_up(&source), &["--if-exists", "skip"])).contains("set that policy first"));
}
