//! A sync that the device refuses (EIO) is final: what the device holds is unknown from then on, and later syncs prove nothing. So nothing more is
//! confirmed, and the node ends with an error, for a service manager to see. Its next start reads what is there.

use std::fs;
use std::path::PathBuf;

use amq_protocol::protocol::{AMQPClass, BasicProperties, basic, confirm};
use warrenmq_tests::methods::{publish, queue_declare};
use warrenmq_tests::power::{Failure, environment, shim};
use warrenmq_tests::wire::Payload;
use warrenmq_tests::{Node, Setup, Wire, With};

fn persistent() -> BasicProperties {
    BasicProperties::default().with_delivery_mode(2)
}

/// A broker whose syncs fail while a file is there, and that file's path. `None`: no shim can be made here.
fn node_with_failing_syncs() -> Option<(Node, PathBuf)> {
    let shim = shim()?;
    let mut node = Node::start();
    let failing = node.directory().join("syncs fail while this is here");
    let failure = Failure { after: 0, seed: 1, some: false, delay_us: 0, lies: false };
    let mut variables = environment(shim, &node.data_dir(), &node.directory().join("attic"), &failure);
    variables.push(("PF_FAIL_SYNC".into(), failing.clone().into()));
    node.restart_as(Setup { environment: variables, ..Setup::default() }).expect("a sound data directory");
    Some((node, failing))
}

#[test]
fn a_node_ends_with_an_error_when_a_sync_fails_and_has_everything_that_it_confirmed() {
    let Some((mut node, failing)) = node_with_failing_syncs() else { return };
    let mut c = Wire::open(&node);
    for queue in ["a", "b", "c", "d"] {
        c.call(queue_declare(queue).with(|m| m.durable = true));
    }
    c.call(confirm::Select::default());
    for n in 0..100 {
        c.publish_with(publish("", ["a", "b", "c", "d"][n % 4]), persistent(), format!("confirmed {n}"));
    }
    c.all_confirmed(1..=100);

    fs::write(&failing, "").expect("the test's own file");
    for n in 0..8 {
        c.publish_with(publish("", ["a", "b", "c", "d"][n % 4]), persistent(), format!("unconfirmed {n}"));
    }
    while let Some((_, payload)) = c.frame_or_end() {
        let is_confirm = matches!(payload, Payload::Method(AMQPClass::Basic(basic::AMQPMethod::Ack(_))));
        assert!(!is_confirm, "confirmed without a sync");
    }
    assert_eq!(node.wait().code(), Some(1));
    let log = node.log();
    let said = |text: &str| log.lines().filter(|line| line.contains(text)).count();
    assert_eq!(said("accepts no more writes"), 1, "once:\n{log}");
    assert_eq!(said("warrenmq: this node has failed: the write-ahead log has stopped: cannot sync"), 1, "{log}");

    node.restart_as(Setup::default()).expect("a sound data directory");
    let mut c = Wire::open(&node);
    for (number, queue) in ["a", "b", "c", "d"].into_iter().enumerate() {
        for n in (number..100).step_by(4) {
            assert_eq!(c.take_text(queue), Some(format!("confirmed {n}")));
        }
        // What was not confirmed may be there, behind it, and once.
        let mut rest: Vec<String> = std::iter::from_fn(|| c.take_text(queue)).collect();
        assert!(rest.iter().all(|text| text.starts_with("unconfirmed")), "{rest:?}");
        rest.dedup();
        assert!(rest.len() <= 3, "{rest:?}");
    }
    c.call(confirm::Select::default());
    c.publish_with(publish("", "a"), persistent(), "again");
    c.expect::<basic::Ack>();
}
