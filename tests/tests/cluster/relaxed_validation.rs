//! Values that earlier releases reject, and their rule for policies, during a rolling upgrade.

use amq_protocol::protocol::channel;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::{queue_declare, table, text};
use warrenmq_tests::power::skipped;
use warrenmq_tests::{Wire, With, eventually};

const DEAD_LETTERING: &str = r#"{"dead-letter-exchange": "amq.fanout", "delivery-limit": 5}"#;
const SHOVEL: &str = r#"{"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", "src-consumer-name": "c"}"#;
const COMMANDS: [&[&str]; 4] = [
    &["set_policy", "negative", "^none$", r#"{"delivery-limit": -2}"#],
    &["set_permissions", "guest", r"\Qa\E|.*", ".*", ".*"],
    &["set_topic_permissions", "guest", "amq.topic", r"\Qa\E", ""],
    &["set_parameter", "shovel", "s", SHOVEL],
];

/// `WARRENMQ_EARLIER_BIN` names the binary of a release without relaxed validation.
#[test]
fn an_upgrade_keeps_stored_policies_and_refuses_new_values_until_it_is_complete() {
    let Some(earlier) = std::env::var_os("WARRENMQ_EARLIER_BIN") else {
        return skipped("no previous release to upgrade from: run `./test previous rust`, or set WARRENMQ_EARLIER_BIN");
    };
    let mut cluster = Cluster::start_as("", |_, setup| setup.binary = Some(earlier.clone().into()));
    cluster.node(0).ctl_ok(&["set_policy", "dlx", "^orders$", DEAD_LETTERING]);
    Wire::open(cluster.node(0)).call(queue_declare("orders").with(|m| m.durable = true));
    for number in 0..3 {
        cluster.stop(number);
        cluster.upgrade(number);
        cluster.start_missing();
        cluster.is_whole();
        if number == 0 {
            for command in COMMANDS {
                assert!(cluster.node(0).ctl_fails(command).1.contains("rejects this value"), "{command:?}");
            }
            let mut c = Wire::open(cluster.node(0));
            c.send(queue_declare("refused").with(|m| m.arguments = table([("x-queue-mode", text("Lazy"))])));
            let refusal = c.expect::<channel::Close>();
            assert!(refusal.reply_text.as_str().contains("rejects this value"), "{refusal:?}");
        }
    }
    for command in COMMANDS {
        eventually("the node knows the others' release", || cluster.node(0).ctl(command).status.success());
    }
    for node in cluster.nodes() {
        assert!(node.ctl_ok(&["list_queues", "name", "policy"]).contains("orders\tdlx"));
    }
}
