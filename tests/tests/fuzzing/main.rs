//! Structure-aware fuzzing of running nodes through every entry point: AMQP 0-9-1, AMQP 1.0, the stream protocol, STOMP, MQTT, the HTTP API, definitions and `ctl`.
//!
//! A round starts new nodes and sends them requests that are mostly valid and have extreme or wrongly typed fields. All entry points use the same few queues
//! and exchanges, so what one protocol stores another one reads. The nodes are then killed and restarted from their logs. A round fails if a node panics,
//! also in the task of one connection, or if it cannot list its objects before or after the restart.
//!
//! | variable | meaning |
//! |---|---|
//! | `WARRENMQ_FUZZ_SECONDS` | how long each test starts new rounds; 10 by default |
//! | `WARRENMQ_FUZZ_SEED` | the seed of the first round; 0 by default |
//! | `WARRENMQ_FUZZ_ENTRY` | use only this entry point |

mod amqp091;
mod amqp10;
mod ctl;
mod exchange;
mod http;
mod mqtt;
mod stomp;
mod stream;
mod values;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::random::{Random, number_from};
use warrenmq_tests::stream::{StreamClient, WITH_STREAMS};
use warrenmq_tests::{Http, Node, Setup};

use crate::values::Generator;

/// Connections and commands in a round.
const STEPS: usize = 250;

/// Sends one connection's worth of requests. Returns whether the node accepted one of them.
type EntryPoint = fn(&mut Generator, &Target<'_>) -> bool;

/// The entry points, each with its share of the steps.
const ENTRY_POINTS: [(&str, EntryPoint, usize); 8] = [
    ("amqp091", amqp091::run, 5),
    ("amqp10", amqp10::run, 5),
    ("stream", stream::run, 3),
    ("stomp", stomp::run, 3),
    ("mqtt", mqtt::run, 3),
    ("http", http::run, 10),
    ("definitions", http::import, 2),
    ("ctl", ctl::run, 1),
];

/// The queues, exchanges and bindings that a round starts with.
const TOPOLOGY: &str = r#"{
    "vhosts": [{"name": "v0"}],
    "users": [{"name": "u0", "password": "secret", "tags": "management"}],
    "permissions": [{"user": "guest", "vhost": "v0", "configure": ".*", "write": ".*", "read": ".*"}],
    "queues": [
        {"name": "q0", "arguments": {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "q1", "x-max-priority": 5}},
        {"name": "q1", "arguments": {"x-queue-type": "quorum", "x-dead-letter-exchange": "x0", "x-delivery-limit": 1}},
        {"name": "s0", "arguments": {"x-queue-type": "stream"}}
    ],
    "exchanges": [{"name": "x0", "type": "fanout"}, {"name": "x1", "type": "x-delayed-message", "arguments": {"x-delayed-type": "topic"}}],
    "bindings": [
        {"source": "x0", "destination": "s0", "destination_type": "queue", "routing_key": ""},
        {"source": "x1", "destination": "q0", "destination_type": "queue", "routing_key": "*"},
        {"source": "amq.headers", "destination": "q1", "destination_type": "queue", "routing_key": "", "arguments": {"a": 1, "x-match": "any"}},
        {"source": "amq.rabbitmq.trace", "destination": "s0", "destination_type": "queue", "routing_key": "publish.*"}
    ]
}"#;

/// A node and the addresses of its listeners.
struct Target<'a> {
    node: &'a Node,
    http: Http,
    stream: SocketAddr,
    stomp: SocketAddr,
    mqtt: SocketAddr,
}

impl<'a> Target<'a> {
    fn of(node: &'a Node) -> Self {
        Self {
            node,
            http: Http::of(node),
            stream: StreamClient::address(node),
            stomp: warrenmq_tests::stomp::address(node),
            mqtt: warrenmq_tests::mqtt::address(node),
        }
    }

    /// Whatever the node has accepted can be listed and exported, as JSON that a parser with the usual nesting limit reads.
    fn assert_lists_everything(&self) {
        for listing in ["queues", "exchanges", "bindings", "connections", "consumers", "parameters", "definitions"] {
            self.http.get(&format!("/api/{listing}"));
        }
        for listing in ["list_queues", "list_exchanges", "list_bindings"] {
            self.node.ctl_ok(&[listing, "arguments"]);
        }
        assert_no_panic(self.node);
    }
}

fn assert_no_panic(node: &Node) {
    let log = node.log();
    if let Some(at) = log.find("panicked at").or_else(|| log.find("overflowed its stack")) {
        panic!("the node {}", log[at..].chars().take(400).collect::<String>());
    }
}

/// By entry point: how many steps ran, and in how many of them the node accepted a request.
type Counts = BTreeMap<&'static str, (u64, u64)>;

fn send_requests(nodes: &[&Node], seed: u64, counts: &mut Counts) {
    let only = std::env::var("WARRENMQ_FUZZ_ENTRY").ok();
    let wanted = ENTRY_POINTS.iter().filter(|(name, ..)| only.as_deref().is_none_or(|only| only == *name));
    let shares: Vec<_> = wanted.flat_map(|&(name, run, share)| std::iter::repeat_n((name, run), share)).collect();
    assert!(!shares.is_empty(), "WARRENMQ_FUZZ_ENTRY names no entry point");
    let targets: Vec<_> = nodes.iter().map(|node| Target::of(node)).collect();
    targets[0].http.done("POST", "/api/definitions", TOPOLOGY);
    let mut random = Random::new(seed);
    for _ in 0..STEPS {
        let (&(name, run), target) = (random.one_of(&shares), random.one_of(&targets));
        let is_accepted = run(&mut Generator::new(random.fork()), target);
        let (steps, accepted) = counts.entry(name).or_default();
        (*steps, *accepted) = (*steps + 1, *accepted + u64::from(is_accepted));
        assert_no_panic(target.node);
    }
    nodes.iter().for_each(|node| assert_no_panic(node));
    targets.iter().for_each(Target::assert_lists_everything);
}

fn enable_plugins(setup: &mut Setup) {
    warrenmq_tests::stomp::enable(setup);
    setup.config.get_or_insert_default().push_str(warrenmq_tests::mqtt::LISTENERS);
    // The last value of a variable applies.
    setup.environment.push(("RABBITMQ_ENABLED_PLUGINS".into(), "rabbitmq_web_stomp,rabbitmq_mqtt".into()));
}

fn run_rounds(round: impl Fn(&str, u64, &mut Counts)) {
    let end = Instant::now() + Duration::from_secs(number_from("WARRENMQ_FUZZ_SECONDS").unwrap_or(10));
    let mut counts = Counts::new();
    for seed in number_from("WARRENMQ_FUZZ_SEED").unwrap_or(0).. {
        println!("WARRENMQ_FUZZ_SEED={seed}");
        round(&format!("{WITH_API}{WITH_STREAMS}"), seed, &mut counts);
        if Instant::now() >= end {
            break;
        }
    }
    println!("steps, and steps with an accepted request: {counts:?}");
    assert!(counts.values().all(|&(_, accepted)| accepted > 0), "an entry point accepted nothing: {counts:?}");
}

#[test]
fn no_request_makes_a_node_panic_or_keeps_it_from_restarting() {
    run_rounds(|config, seed, counts| {
        let mut setup = Setup::config(config);
        enable_plugins(&mut setup);
        let mut node = Node::start_as(setup);
        send_requests(&[&node], seed, counts);
        node.restart();
        Target::of(&node).assert_lists_everything();
    });
}

#[test]
fn no_request_makes_a_cluster_panic_or_keeps_it_from_restarting() {
    run_rounds(|config, seed, counts| {
        let mut cluster = Cluster::start_as(config, |_, setup| enable_plugins(setup));
        send_requests(&cluster.nodes(), seed, counts);
        (0..3).for_each(|number| cluster.kill(number));
        cluster.start_missing();
        cluster.nodes().iter().for_each(|node| Target::of(node).assert_lists_everything());
    });
}
