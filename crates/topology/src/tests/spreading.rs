//! Exchanges that send a message to one of what is bound to them.

use std::collections::{BTreeMap, BTreeSet};

use super::*;

const DECLARE: (u16, u16) = (40, 10);
const BIND: (u16, u16) = (50, 20);

fn with(kind: &'static str, arguments: &FieldTable) -> Result<Vhost, Exception> {
    let mut v = Vhost::new();
    v.topology.declare_exchange(&ExchangeDeclare { arguments, ..exchange("x", kind) })?;
    Ok(v)
}

fn bind(v: &mut Vhost, shares: &[(&str, &str)]) {
    for (queue, key) in shares {
        v.queue(queue);
        v.bind(queue, "x", key, &none());
    }
}

/// How many of so many messages with different keys each queue gets.
fn spread(v: &Vhost, messages: usize) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for n in 0..messages {
        let [queue] = &v.route("x", &format!("key-{n}"))[..] else { panic!("a message goes to one queue") };
        *counts.entry(queue.clone()).or_default() += 1;
    }
    counts
}

/// Asserts that a queue got its share of 10,000 messages, within five standard deviations of chance.
#[track_caller]
fn has_share(counts: &BTreeMap<String, usize>, queue: &str, share: f64) {
    let (expected, deviation) = (10_000.0 * share, (10_000.0 * share * (1.0 - share)).sqrt());
    let got = counts[queue] as f64;
    assert!((got - expected).abs() < 5.0 * deviation, "{queue} got {got} instead of {expected}");
}

#[test]
fn consistent_hash_gives_shares_by_weight() {
    let mut v = with("x-consistent-hash", &none()).expect("declared");
    bind(&mut v, &[("a", "1"), ("b", "2"), ("c", "7")]);
    let counts = spread(&v, 10_000);
    for (queue, share) in [("a", 0.1), ("b", 0.2), ("c", 0.7)] {
        has_share(&counts, queue, share);
    }
}

/// An exchange with RabbitMQ's mapping. The bindings are not in alphabetical order.
fn ring(kind: &'static str, mut arguments: FieldTable) -> Vhost {
    crate::select_hashing(kind, &mut arguments, true);
    let mut v = with(kind, &arguments).expect("declared");
    bind(&mut v, &[("c", "2"), ("a", "1"), ("d", "30"), ("b", "20")]);
    v
}

/// The queue of each of 61 routing keys.
fn queues_of_keys(v: &Vhost) -> String {
    let keys = (0..60).map(|n| format!("{}{n}", "k".repeat(n % 30))).chain([String::new()]);
    keys.flat_map(|key| v.route("x", &key)).collect()
}

/// The expected queues were recorded from RabbitMQ 4.3.6.
#[test]
fn hash_exchanges_choose_the_same_queues_as_rabbitmq() {
    let by_key = queues_of_keys(&ring("x-consistent-hash", none()));
    assert_eq!(by_key, "bbcbdddbdcddcbdbdbddddbdddbddddbbbdbbddddbdadbbddddbbdbbddbdb");
    let by_modulus = queues_of_keys(&ring("x-modulus-hash", none()));
    assert_eq!(by_modulus, "acdacbddcbadacbaacacbbddddaaaccbbbabdaccbddacdadddbadadcabdbb");
    let v = ring("x-consistent-hash", table([("hash-header", text("h"))]));
    let queue = |value| v.route_headers("x", "", &table([("h", value)])).concat();
    let others =
        [AMQPValue::Boolean(true), AMQPValue::Boolean(false), AMQPValue::Void, text("t1"), text("t2"), text("t3")];
    let by_header: String =
        (0..40).map(|n| AMQPValue::LongInt(n * 1_000_003 - 20_000_000)).chain(others).map(queue).collect();
    assert_eq!(by_header + &v.route("x", "").concat(), "ddbcbdbdcdddbdddddbddcddddddddddddbdddbbbbbdbbb");
    let by_time: String = (0..20).map(|n| AMQPValue::Timestamp(1_700_000_000 + n)).map(queue).collect();
    assert_eq!(by_time, "ddbddddbdbdbdddbdbdd");
}

#[test]
fn the_hashing_marker_is_stored_but_not_shown_and_cannot_be_forged() {
    let v = ring("x-consistent-hash", none());
    let exchange = v.topology.find_exchange("x").expect("declared");
    assert_eq!(exchange.arguments, none());
    let mut stored = exchange.declared_arguments();
    let mut restored = with("x-consistent-hash", &stored).expect("declared");
    bind(&mut restored, &[("c", "2"), ("a", "1"), ("d", "30"), ("b", "20")]);
    assert_eq!(queues_of_keys(&restored), queues_of_keys(&v));
    crate::select_hashing("x-consistent-hash", &mut stored, false);
    assert_eq!(stored, none());
}

/// The expected queues were recorded from the last release that had only this mapping.
#[test]
fn exchanges_of_earlier_releases_keep_their_mapping() {
    for (kind, expected) in [
        ("x-consistent-hash", "dbdbdbbdbcdddddddcddbbddddbddbbddbdddbbdcddbbdbbdbdbdbdddbbdb"),
        ("x-modulus-hash", "ddccccabacaccbbabbabaaccdbdbbbdbbbacdbccaaccdadbcccdaadcdddcb"),
    ] {
        let mut v = with(kind, &none()).expect("declared");
        bind(&mut v, &[("c", "2"), ("a", "1"), ("d", "30"), ("b", "20")]);
        assert_eq!(queues_of_keys(&v), expected);
    }
}

#[test]
fn consistent_hash_moves_only_messages_of_the_queue_that_goes() {
    let mut v = with("x-consistent-hash", &none()).expect("declared");
    bind(&mut v, &[("a", "1"), ("b", "1"), ("c", "1")]);
    let keys: Vec<String> = (0..1000).map(|n| format!("key-{n}")).collect();
    let before: Vec<Vec<String>> = keys.iter().map(|key| v.route("x", key)).collect();
    v.delete_queue("b");
    for (key, before) in keys.iter().zip(&before) {
        let after = v.route("x", key);
        assert!(after == *before || *before == ["b"], "{key} moved from {before:?} to {after:?}");
    }
    // The order in which they are bound means nothing.
    bind(&mut v, &[("b", "1")]);
    assert!(keys.iter().zip(before).all(|(key, before)| v.route("x", key) == before));
}

#[test]
fn of_several_bindings_to_one_queue_the_oldest_weight_counts() {
    let mut v = with("x-consistent-hash", &none()).expect("declared");
    bind(&mut v, &[("a", "1"), ("b", "1")]);
    v.bind("a", "x", "9", &none());
    has_share(&spread(&v, 10_000), "a", 0.5);
    v.unbind("a", "x", "1", &none());
    has_share(&spread(&v, 10_000), "a", 0.9);
}

#[test]
fn consistent_hash_can_go_by_a_header() {
    let mut v = with("x-consistent-hash", &table([("hash-header", text("tenant"))])).expect("declared");
    bind(&mut v, &[("a", "1"), ("b", "1"), ("c", "1")]);
    let route = |key: &str, headers: FieldTable| v.route_headers("x", key, &headers);
    for tenant in ["t1", "t2", "t3"] {
        let home = route("", table([("tenant", text(tenant))]));
        for n in 0..20 {
            assert_eq!(route(&format!("key-{n}"), table([("tenant", text(tenant)), ("other", int(n))])), home);
        }
    }
    let homes: std::collections::BTreeSet<_> = (0..50).map(|n| route("", table([("tenant", int(n))]))).collect();
    assert_eq!(homes.len(), 3);
    assert_eq!(route("a", none()), route("b", none()), "those without the header stay together");
}

#[test]
fn weights_and_arguments_of_consistent_hash_are_checked() {
    let mut v = with("x-consistent-hash", &none()).expect("declared");
    v.queue("q");
    for (key, reason) in [
        ("", "The binding key must be an integer: <<>>"),
        ("x", "The binding key must be an integer: <<\"x\">>"),
        ("1.5", "The binding key must be an integer: <<\"1.5\">>"),
        (" 2", "The binding key must be an integer: <<\" 2\">>"),
        ("0", "The binding key must be greater than 0"),
        ("-1", "The binding key must be greater than 0"),
    ] {
        let bound = v.topology.bind_queue("q", "x", key, &none(), ME);
        refused(bound, 406, &format!("PRECONDITION_FAILED - {reason}"), BIND);
    }
    v.bind("q", "x", &"9".repeat(255), &none());
    for (arguments, reason) in [
        (table([("hash-property", text("user_id"))]), "Unsupported property: user_id"),
        (
            table([("hash-property", text("message_id")), ("hash-header", text("h"))]),
            "hash-header and hash-property are mutually exclusive",
        ),
        (table([("hash-header", int(5))]), "invalid type 'signedint' for arg 'hash-header'"),
    ] {
        let declared = with("x-consistent-hash", &arguments);
        refused(declared.map(|_| ()), 406, &format!("PRECONDITION_FAILED - {reason}"), DECLARE);
    }
}

#[test]
fn random_exchanges_spread_by_chance_and_their_routes_are_good_once() {
    for kind in ["x-random", "x-local-random"] {
        let mut v = with(kind, &none()).expect("declared");
        bind(&mut v, &[("a", ""), ("b", "")]);
        has_share(&spread(&v, 10_000), "a", 0.5);
        let mut routes = RouteSet::new();
        let hits = (0..1000).filter(|_| {
            routes.clear();
            v.topology.route("x", "same", &NoHeaders, &mut routes).expect("it takes messages");
            assert!(routes.varies());
            names(&routes) == ["a"]
        });
        assert!((300..700).contains(&hits.count()));
    }
}

#[test]
fn local_random_leaves_out_what_is_in_the_memory_of_other_nodes() {
    let mut v = with("x-local-random", &none()).expect("declared");
    let mut reached_after_binding = |id, location, name| {
        v.topology.create_queue(QueueId(id), location, &queue(name));
        v.bind(name, "x", "", &none());
        let mut routes = RouteSet::new();
        let mut reached = BTreeSet::new();
        for _ in 0..200 {
            routes.clear();
            v.topology.route("x", "", &NoHeaders, &mut routes).expect("it takes messages");
            reached.extend(names(&routes));
        }
        reached.into_iter().collect::<Vec<_>>()
    };
    assert!(reached_after_binding(100, QueueLocation::RemoteMemory(7), "remote").is_empty());
    assert_eq!(reached_after_binding(101, QueueLocation::LocalMemory(0), "local"), ["local"]);
    assert_eq!(reached_after_binding(102, QueueLocation::Durable(ShardId(1)), "durable"), ["durable", "local"]);
}

#[test]
fn local_random_takes_classic_queues_without_a_key() {
    let mut v = with("x-local-random", &none()).expect("declared");
    v.queue("q");
    let quorum = table([("x-queue-type", text("quorum"))]);
    v.declare(QueueDeclare { durable: true, arguments: &quorum, ..queue("quorum") }).expect("declared");
    let bound = v.topology.bind_queue("q", "x", "k", &none(), ME);
    refused(bound, 406, "PRECONDITION_FAILED - Non empty binding 'k' key not permitted", BIND);
    let bound = v.topology.bind_queue("quorum", "x", "", &none(), ME);
    let text = "PRECONDITION_FAILED - Queue type rabbit_quorum_queue not valid for this exchange type";
    refused(bound, 406, text, BIND);
    let bound = v.topology.bind_exchange("amq.fanout", "x", "", &none());
    refused(bound, 406, "PRECONDITION_FAILED - Destination not found", (40, 30));
}

#[test]
fn modulus_hash_has_one_place_for_a_key() {
    let mut v = with("x-modulus-hash", &none()).expect("declared");
    assert!(v.route("x", "k").is_empty());
    bind(&mut v, &[("a", "1"), ("b", "1"), ("c", "1")]);
    let counts = spread(&v, 10_000);
    for queue in ["a", "b", "c"] {
        has_share(&counts, queue, 1.0 / 3.0);
    }
    assert_eq!(v.route("x", "k"), v.route("x", "k"));
    v.unbind("b", "x", "1", &none());
    assert_eq!(spread(&v, 100).len(), 2);
}

#[test]
fn recent_history_must_have_a_length() {
    for (length, shown) in [(int(0), "0"), (int(-1), "-1"), (text("5"), "<<\"5\">>")] {
        let declared = with("x-recent-history", &table([("x-recent-history-length", length)]));
        let text = format!(
            "PRECONDITION_FAILED - Invalid argument {shown}, 'x-recent-history-length' must be a positive integer"
        );
        refused(declared.map(|_| ()), 406, &text, DECLARE);
    }
}
