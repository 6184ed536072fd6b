//! Operations examine only the items that they affect, and their indexes do not change any result.

use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::policy::{Author, Policy};
use crate::work::examined_by;

const MANY: usize = 300;

fn policy(name: &str, pattern: &str, priority: i64) -> Policy {
    let value = json!({"pattern": pattern, "priority": priority, "definition": {"max-length": 1}});
    Policy::from_value(name, &value, Author::User).expect("the policy is valid")
}

#[test]
fn a_policy_change_examines_only_the_names_with_its_prefix() {
    let mut v = Vhost::new();
    for number in 0..MANY {
        let name = format!("app.{number}.jobs");
        v.queue(&name);
        v.exchange(&name, "direct");
        v.topology.set_policy(Author::User, policy(&name, &format!(r"^app\.{number}\.(jobs|mail)$"), 0));
    }
    let set = examined_by(|| {
        assert_eq!(v.topology.set_policy(Author::User, policy("new", r"^app\.7\.", 1)).queues.len(), 1);
    });
    let declare = examined_by(|| _ = v.queue("app.299.mail"));
    let clear = examined_by(|| assert_eq!(v.topology.clear_policy(Author::User, "new").queues.len(), 1));
    assert!(set.max(declare).max(clear) < 10, "{set}, {declare} and {clear} patterns were tried");
}

#[test]
fn a_policy_change_reports_whether_a_consumer_timeout_changed() {
    let mut v = Vhost::new();
    v.queue("q");
    let value = json!({"pattern": "q", "definition": {"consumer-timeout": 60_000}});
    let timeout = Policy::from_value("timeout", &value, Author::User).expect("the policy is valid");
    let changes = [
        v.topology.set_policy(Author::User, policy("length", "q", -1)),
        v.topology.set_policy(Author::User, timeout),
        v.topology.set_policy(Author::User, policy("length", "q", 1)),
        v.topology.clear_policy(Author::User, "timeout"),
    ];
    assert_eq!(changes.map(|change| change.changes_consumer_timeouts), [false, true, true, false]);
}

#[test]
fn routing_by_headers_examines_only_the_bindings_that_can_match() {
    for mode in ["all", "any"] {
        let mut v = Vhost::new();
        v.queue("q");
        let headers = |number: usize| {
            let shared = if mode == "all" { text("order") } else { int(number as i32) };
            table([("kind", shared), ("tenant", text(&number.to_string())), ("x-match", text(mode))])
        };
        (0..MANY).for_each(|number| v.bind("q", "amq.headers", "", &headers(number)));
        let examined = examined_by(|| assert_eq!(v.route_headers("amq.headers", "", &headers(7)), ["q"]));
        assert!(examined <= 2, "{examined} bindings were evaluated with x-match {mode}");
    }
}

#[test]
fn the_bindings_with_one_key_are_found_without_a_scan() {
    let mut v = Vhost::new();
    for queue in ["q", "other"] {
        v.queue(queue);
        (0..MANY).for_each(|number| v.bind(queue, "amq.topic", &number.to_string(), &none()));
    }
    v.bind("q", "amq.topic", "2", &table([("qos", int(1))]));
    v.bind("q", "amq.direct", "2", &none());
    let examined = examined_by(|| assert_eq!(v.topology.bindings_with_key("amq.topic", "q", "2").count(), 2));
    assert_eq!(examined, 3);
}

const PATTERNS: [&str; 16] = [
    "", "a", "^a", "^ab", "^ab$", "^ab?", "^ab*c", "^ab|c", "^ab|^ac", "(?i)^AB", "^[ab]c", "^(?!ab)", "^é", r"^\xC3",
    r"^a\p{L}", "^a{0}b",
];
const NAMES: [&str; 9] = ["a", "ab", "abc", "ac", "b", "bc", "c", "é", "aé"];

fn header_value() -> impl Strategy<Value = AMQPValue> {
    use AMQPValue::{Boolean, ByteArray, Double, Timestamp, Void};
    let nested = AMQPValue::FieldTable(table([("a", int(1))]));
    let numbers = [int(0), int(1), Double(-0.0), Double(1.0), Double(1.5), Timestamp(1)];
    let others = [text("1"), ByteArray(b"1"[..].into()), Boolean(true), Void, nested];
    proptest::sample::select([&numbers[..], &others].concat())
}

fn headers() -> impl Strategy<Value = FieldTable> {
    let entries = proptest::collection::btree_map("[abc]".prop_map(ShortString::from), header_value(), 0..3);
    entries.prop_map(FieldTable::from)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn the_best_matching_policy_applies_after_every_change(
        changes in proptest::collection::vec((0..4_u8, proptest::option::weighted(0.8, (0..PATTERNS.len(), 0..2_i64))), 1..12),
    ) {
        let mut v = Vhost::new();
        for name in NAMES {
            v.queue(name);
            v.exchange(name, "direct");
        }
        let mut model = std::collections::BTreeMap::new();
        for (number, change) in changes {
            let name = number.to_string();
            if let Some((pattern, priority)) = change {
                v.topology.set_policy(Author::User, policy(&name, PATTERNS[pattern], priority));
                model.insert(name, (auth::Pattern::of_policy(PATTERNS[pattern]).expect("it is valid"), priority));
            } else {
                v.topology.clear_policy(Author::User, &name);
                model.remove(&name);
            }
            for name in NAMES {
                let matching = model.iter().filter(|(_, (pattern, _))| pattern.matches(name));
                let expected = matching.min_by_key(|(_, (_, priority))| -priority).map(|(policy, _)| policy.as_str());
                let (queue, exchange) = (v.topology.find_queue(name), v.topology.find_exchange(name));
                for applied in [&queue.expect("it exists").policies, &exchange.expect("it exists").policies] {
                    prop_assert_eq!(applied.policy.as_deref().map(Policy::name), expected, "{}", name);
                }
            }
        }
    }

    /// Each binding is also the only one of another exchange, which does not use the index.
    #[test]
    fn many_header_bindings_match_as_each_does_alone(
        bindings in proptest::collection::vec((headers(), any::<bool>()), 20..40),
        messages in proptest::collection::vec(headers(), 8),
    ) {
        let mut v = Vhost::new();
        let mut names: Vec<String> = (0..bindings.len()).map(|number| number.to_string()).collect();
        for (name, (mut arguments, is_any)) in names.iter().zip(bindings) {
            arguments.insert("x-match".into(), text(if is_any { "any" } else { "all" }));
            v.queue(name);
            v.exchange(name, "headers");
            v.bind(name, name, "", &arguments);
            v.bind(name, "amq.headers", "", &arguments);
        }
        names.drain(..2).for_each(|name| v.delete_queue(&name));
        names.sort();
        for message in &messages {
            let expected: Vec<String> = names.iter().flat_map(|name| v.route_headers(name, "", message)).collect();
            prop_assert_eq!(v.route_headers("amq.headers", "", message), expected);
        }
    }
}
