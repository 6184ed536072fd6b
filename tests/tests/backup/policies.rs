//! Restored policies do not harm existing messages, and existing policies do not silently harm restored ones.

use amq_protocol::protocol::BasicProperties;
use amq_protocol::types::FieldTable;
use serde_json::{Value, json};
use warrenmq_tests::methods::{consume, queue_bind, queue_declare, queue_purge};
use warrenmq_tests::{Node, Wire, With as _};

use crate::safeguards::{back_up, start};
use crate::{assert_holds, body, declare, publish_all, restore, succeeds};

fn policy(name: &str, pattern: &str, priority: u32, definition: &Value) -> Value {
    json!({"vhost": "/", "name": name, "pattern": pattern, "priority": priority, "definition": definition})
}

fn set_policies(node: &Node, policies: &[Value]) {
    let path = node.directory().join("policies.json");
    std::fs::write(&path, json!({"policies": policies}).to_string()).expect("written");
    node.ctl_ok(&["import_definitions", path.to_str().expect("UTF-8")]);
}

/// Restores a backup that has only these policies, and returns the command's notes.
fn restore_policies(target: &Node, policies: &[Value]) -> String {
    let source = Node::start();
    set_policies(&source, policies);
    succeeds(restore(target, &back_up(&source), &["--if-exists", "skip"]))
}

#[test]
fn a_general_limit_is_restored_after_its_exemption() {
    let (target, limit) = (start(FieldTable::default()), json!({"max-length": 1}));
    let mut policies =
        vec![policy("all", ".*", 0, &limit), policy("z", "^q$", 1, &json!({"dead-letter-exchange": "amq.fanout"}))];
    // In the order of names, these put the two policies into different commits.
    policies.extend((0..600).map(|number| policy(&format!("m{number}"), "^other", 0, &limit)));
    assert!(!restore_policies(&target, &policies).contains("skipping"));
    assert_holds(&target, "q", 0..3, 1000);
}

#[test]
fn a_policy_for_another_queue_type_is_no_exemption() {
    let target = start(FieldTable::default());
    let policies = [
        policy("quorum", ".*", 1, &json!({"delivery-limit": 50})),
        policy("short", ".*", 0, &json!({"max-length": 1})),
    ];
    let notes = restore_policies(&target, &policies);
    assert!(notes.contains("skipping policy 'short'") && !notes.contains("skipping policy 'quorum'"), "{notes}");
    assert_holds(&target, "q", 0..3, 1000);
}

#[test]
fn dead_letter_routes_and_alternate_exchanges_stay() {
    let target = start(FieldTable::default());
    Wire::open(&target).call(queue_bind("q", "amq.fanout", ""));
    let current = json!({"dead-letter-exchange": "amq.topic", "alternate-exchange": "amq.fanout"});
    set_policies(&target, &[policy("current", "^(q|amq.direct)$", 0, &current)]);
    let retired = [
        policy("exchange", "^q$", 1, &json!({"dead-letter-exchange": "retired"})),
        policy("key", "^q$", 1, &json!({"dead-letter-exchange": "amq.topic", "dead-letter-routing-key": "retired"})),
        policy("alternate", "^amq", 1, &json!({"max-length": 9})),
    ];
    restore_policies(&target, &retired);
    assert_eq!(target.ctl_ok(&["list_queues", "-s", "policy"]), "current\n");
    publish_all(&target, "amq.direct", "unbound", [(BasicProperties::default(), body(3, 1000))]);
    assert_holds(&target, "q", 0..4, 1000);
}

#[test]
fn no_setting_of_a_protected_queue_or_exchange_changes() {
    let target = start(FieldTable::default());
    for queue in ["empty", "delay", "federated"] {
        declare(&target, queue, FieldTable::default());
    }
    let current = [
        policy("delay", "^delay$", 0, &json!({"message-ttl": 1000})),
        policy("federation", "^(federated|amq.topic)$", 0, &json!({"federation-upstream-set": "all"})),
    ];
    set_policies(&target, &current);
    let (before, harmless) = (target.ctl_ok(&["list_policies"]), json!({"dead-letter-exchange": "amq.fanout"}));
    let retired = [
        policy("reject", "^q$", 1, &json!({"max-length": 1, "overflow": "reject-publish"})),
        policy("timeout", "^q$", 1, &json!({"consumer-timeout": 60_000})),
        policy("limit", "^empty$", 1, &json!({"max-length": 1})),
        policy("expiry", "^empty$", 1, &json!({"expires": 1})),
        policy("hides-ttl", "^delay$", 1, &harmless),
        policy("hides-queue-link", "^federated$", 1, &harmless),
        policy("hides-exchange-link", "^amq.topic$", 1, &harmless),
    ];
    let notes = restore_policies(&target, &retired);
    assert_eq!(target.ctl_ok(&["list_policies"]), before);
    assert!(notes.contains(r#"{"expires":1}"#), "{notes}");
}

#[test]
fn clients_that_connect_before_the_restore_do_not_block_its_policies() {
    let (source, target) = (start(FieldTable::default()), Node::start());
    set_policies(&source, &[policy("all", ".*", 0, &json!({"max-length": 9}))]);
    declare(&target, "q", FieldTable::default());
    let (path, mut client) = (back_up(&source), Wire::open(&target));
    client.call(queue_declare("replies").with(|m| m.exclusive = true));
    client.call(consume("q", "worker"));
    assert!(succeeds(restore(&target, &path, &["--if-exists", "skip"])).contains("skipping policy 'all'"));
    succeeds(restore(&target, &path, &[]));
    assert_eq!(target.ctl_ok(&["list_queues", "-s", "policy"]), "all\nall\n");
}

#[test]
fn a_ttl_that_is_lower_than_in_the_backup_is_reported() {
    let node = start(FieldTable::default());
    set_policies(&node, &[policy("ttl", "^q$", 0, &json!({"message-ttl": 3_600_000}))]);
    let path = back_up(&node);
    Wire::open(&node).call(queue_purge("q"));
    let warns =
        || succeeds(restore(&node, &path, &["--queue", "q", "--dry-run"])).contains("can drop restored messages");
    assert!(!warns());
    set_policies(&node, &[policy("ttl", "^q$", 0, &json!({"message-ttl": 1}))]);
    assert!(warns());
}

#[test]
fn a_restored_virtual_host_gets_no_default_policies_and_no_unannounced_users() {
    let source = Node::start();
    source.ctl_ok(&["add_vhost", "v"]);
    let target = Node::start_with(
        "default_policies.operator.short.max_length = 1\ndefault_limits.vhosts.1.pattern = ^v\n\
         default_limits.vhosts.1.max_queues = 1\ndefault_users.former.vhost_pattern = ^v\ndefault_users.former.password = secret\n",
    );
    let path = back_up(&source);
    succeeds(restore(&target, &path, &["--no-users"]));
    assert!(!target.ctl_ok(&["list_users"]).contains("former"));
    target.ctl_ok(&["delete_vhost", "v"]);
    assert!(succeeds(restore(&target, &path, &[])).contains("gives user 'former' access to vhost 'v'"));
    assert!(target.ctl_ok(&["list_permissions", "-p", "v"]).contains("former"));
    for command in ["list_operator_policies", "list_vhost_limits"] {
        assert_eq!(target.ctl_ok(&[command, "-p", "v"]), source.ctl_ok(&[command, "-p", "v"]));
    }
}
