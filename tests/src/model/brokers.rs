//! Starts and controls the brokers under test, and reads their logs.

use super::Options;
use super::faults::Injection;
use super::history::{Fault, FaultKind, History, NEVER, Rule, Violation};
use super::proxy::Proxies;
use crate::Node;
use crate::cluster::{Cluster, NAMES};
use std::net::SocketAddr;

/// The default of 10 seconds closes connections when an overloaded machine does not schedule the test.
const CONFIG: &str = "handshake_timeout = 600000\n";
/// The log field that appears when a node loses its link to a peer.
const LINK_LOST: &str = "closed_by_peer";
/// The log field that appears when a node becomes a leader.
const NEW_LEADER: &str = "term=";

/// One broker or one cluster.
pub enum Brokers {
    /// Nodes that are already running and accept the user `guest`. Runs do not restart them or read their logs.
    Running(Vec<SocketAddr>),
    /// One node of the binary under test.
    Single(Box<Node>),
    /// Three nodes of the binary under test. They reach each other through proxies if runs inject faults.
    Cluster(Cluster, Option<Proxies>),
}

impl Brokers {
    /// Starts one node or, with `clustered`, three.
    pub fn start(clustered: bool, options: Options) -> Brokers {
        if !clustered {
            return Brokers::Single(Box::new(Node::start_with(CONFIG)));
        }
        let proxies = options.faults.then(Proxies::start);
        let cluster = Cluster::start_as(CONFIG, |node, setup| {
            let Some(proxies) = &proxies else { return };
            let value_of = |option: &str| {
                1 + setup.arguments.iter().position(|word| word == option).expect("an option of every node")
            };
            let (listen, peers) = (value_of("--cluster-listen"), value_of("--peers"));
            proxies.set_target(node, setup.arguments[listen].to_string_lossy().parse().expect("a socket address"));
            setup.arguments[peers] = proxies.peers().into();
        });
        Brokers::Cluster(cluster, proxies)
    }

    fn nodes(&self) -> Vec<&Node> {
        match self {
            Brokers::Running(_) => Vec::new(),
            Brokers::Single(node) => vec![node],
            Brokers::Cluster(cluster, _) => cluster.nodes().into(),
        }
    }

    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        match self {
            Brokers::Running(addresses) => addresses.clone(),
            _ => self.nodes().into_iter().map(Node::addr).collect(),
        }
    }

    /// The log of each node.
    pub fn logs(&self) -> Vec<String> {
        self.nodes().into_iter().map(Node::log).collect()
    }

    /// Applies a fault, and ends it after its duration. Panics if a node does not stop cleanly or does not recover.
    pub(super) fn inject(&mut self, Injection { kind, node: number, duration }: Injection) {
        let (cluster, proxies) = match self {
            Brokers::Running(_) => unreachable!("the test does not control these nodes"),
            Brokers::Single(node) => {
                if kind == FaultKind::Restart {
                    node.terminate();
                    assert!(node.wait().success(), "the node did not stop cleanly");
                }
                return node.restart();
            }
            Brokers::Cluster(cluster, proxies) => (cluster, proxies.as_ref()),
        };
        let partition = |directions| {
            let proxies = proxies.expect("partitions need a cluster that was started for faults");
            proxies.block(directions);
            std::thread::sleep(duration);
            proxies.block(Vec::new());
        };
        match kind {
            FaultKind::Restart | FaultKind::Kill => {
                if kind == FaultKind::Kill {
                    cluster.kill(number)
                } else {
                    cluster.stop(number)
                }
                std::thread::sleep(duration);
                cluster.start_one(number);
            }
            FaultKind::Pause => cluster.node(number).freeze(duration),
            FaultKind::Isolation => {
                partition((0..NAMES.len()).flat_map(|peer| [(number, peer), (peer, number)]).collect())
            }
            FaultKind::Partition { peer, one_way: true } => partition(vec![(number, peer)]),
            FaultKind::Partition { peer, one_way: false } => partition(vec![(number, peer), (peer, number)]),
            FaultKind::Stall | FaultKind::Election => unreachable!("{kind:?} is observed, not injected"),
        }
        if proxies.is_some() {
            cluster.is_whole();
        }
    }

    /// The panics that the nodes have logged.
    pub(super) fn panics(&self) -> Vec<Violation> {
        let logs = self.logs();
        let lines = logs.iter().flat_map(|log| log.lines()).filter(|line| line.contains("panicked"));
        lines.map(|line| Violation { rule: Rule::Crash, text: line.to_owned() }).collect()
    }

    /// Records the elections since the logs were `earlier`, and the lost links that no injected fault explains.
    pub(super) fn review_logs(&self, earlier: &[String], options: Options, history: &mut History) {
        let logs = self.logs();
        let new_lines = |node: usize| logs[node].strip_prefix(earlier[node].as_str()).unwrap_or(&logs[node]).lines();
        if logs.len() > 1 && (0..logs.len()).flat_map(new_lines).any(|line| line.contains(NEW_LEADER)) {
            history.failover_possible = true;
            // A run with faults tests elections, and a strict run expects none outside its restart.
            if !options.faults && !options.strict && !history.has_elections() {
                history.faults.push(Fault { kind: FaultKind::Election, node: 0, from: 0, to: NEVER });
            }
        }
        let healthy: Vec<_> =
            (0..logs.len()).filter(|&node| !history.faults.iter().any(|fault| fault.affects(node))).collect();
        let names_healthy_node =
            |line: &str| healthy.iter().any(|&node| line.contains(&format!("node=\"{}\"", NAMES[node])));
        if healthy.iter().copied().flat_map(new_lines).any(|line| line.contains(LINK_LOST) && names_healthy_node(line))
        {
            history.faults.extend(healthy.into_iter().map(|node| Fault {
                kind: FaultKind::Stall,
                node,
                from: 0,
                to: NEVER,
            }));
        }
    }
}
