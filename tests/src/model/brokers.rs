//! The brokers under test, and the faults that a run injects into them.

use super::clients::Clients;
use super::history::{Fault, FaultKind, History, NEVER, Rule, Violation};
use crate::Node;
use crate::cluster::{Cluster, NAMES};
use std::net::SocketAddr;
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};
use std::thread::Scope;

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
    /// Three nodes of the binary under test.
    Cluster(Cluster),
}

impl Brokers {
    /// Starts one node or, with `clustered`, three.
    pub fn start(clustered: bool) -> Brokers {
        if clustered {
            Brokers::Cluster(Cluster::start_with(CONFIG))
        } else {
            Brokers::Single(Box::new(Node::start_with(CONFIG)))
        }
    }

    fn nodes(&self) -> Vec<&Node> {
        match self {
            Brokers::Running(_) => Vec::new(),
            Brokers::Single(node) => vec![node],
            Brokers::Cluster(cluster) => cluster.nodes().into(),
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

    /// Stops a node with SIGTERM and starts it again. Panics if it does not stop cleanly or does not start.
    fn restart(&mut self, number: usize) {
        match self {
            Brokers::Running(_) => unreachable!("the test does not control these nodes"),
            Brokers::Single(node) => {
                node.terminate();
                assert!(node.wait().success(), "the node did not stop cleanly");
                node.restart();
            }
            Brokers::Cluster(cluster) => {
                cluster.stop(number);
                cluster.start_one(number);
            }
        }
    }

    /// The panics that the nodes have logged.
    pub(super) fn panics(&self) -> Vec<Violation> {
        let logs = self.logs();
        let lines = logs.iter().flat_map(|log| log.lines()).filter(|line| line.contains("panicked"));
        lines.map(|line| Violation { rule: Rule::Crash, text: line.to_owned() }).collect()
    }

    /// Records the elections and lost links that the nodes have logged since `earlier` and that no restart explains.
    pub(super) fn review_logs(&self, earlier: &[String], history: &mut History) {
        let restarted: Vec<_> = history.faults.iter().map(|fault| format!("node=\"{}\"", NAMES[fault.node])).collect();
        let logs = self.logs();
        let new_lines =
            || logs.iter().zip(earlier).flat_map(|(log, old)| log.strip_prefix(old.as_str()).unwrap_or(log).lines());
        history.failover_possible |= logs.len() > 1 && new_lines().any(|line| line.contains(NEW_LEADER));
        if new_lines().any(|line| line.contains(LINK_LOST) && !restarted.iter().any(|name| line.contains(name))) {
            history.faults.extend((0..logs.len()).map(|node| Fault {
                kind: FaultKind::Stall,
                node,
                from: 0,
                to: NEVER,
            }));
        }
    }
}

/// Injects faults on a thread of its own, so that the workload continues meanwhile.
pub(super) struct Faults {
    /// Takes the number of the node to restart. `None` if the test does not control the nodes.
    commands: Option<Sender<usize>>,
    /// The addresses of all nodes after each recovery.
    recoveries: Receiver<Vec<SocketAddr>>,
    /// The node that is being restarted.
    unavailable: Option<usize>,
}

impl Faults {
    /// Starts the thread. It ends when the returned value is dropped.
    pub(super) fn start<'scope>(scope: &'scope Scope<'scope, '_>, brokers: &'scope mut Brokers) -> Faults {
        let ((commands, received), (recovered, recoveries)) = (mpsc::channel(), mpsc::channel());
        let commands = (!matches!(brokers, Brokers::Running(_))).then_some(commands);
        scope.spawn(move || {
            for node in received {
                brokers.restart(node);
                let _ = recovered.send(brokers.addresses());
            }
        });
        Faults { commands, recoveries, unavailable: None }
    }

    pub(super) fn unavailable(&self) -> Option<usize> {
        self.unavailable
    }

    /// Starts a clean restart of a node.
    pub(super) fn restart(&mut self, history: &mut History, node: usize) {
        if let Some(commands) = self.commands.as_ref().filter(|_| self.unavailable.is_none()) {
            let from = history.now();
            history.faults.push(Fault { kind: FaultKind::Restart, node, from, to: NEVER });
            self.unavailable = commands.send(node).ok().map(|()| node);
        }
    }

    /// Returns whether the unavailable node has just recovered.
    pub(super) fn poll(&mut self, clients: &mut Clients) -> bool {
        match self.recoveries.try_recv() {
            Ok(addresses) => {
                let now = clients.history.now();
                clients.history.faults.last_mut().expect("a fault precedes its recovery").to = now;
                (clients.addresses, self.unavailable) = (addresses, None);
                true
            }
            Err(TryRecvError::Disconnected) if self.unavailable.is_some() => panic!("a node did not restart"),
            Err(_) => false,
        }
    }

    /// Serves the connections until all nodes are available. Returns whether one was not.
    pub(super) fn await_recovery(&mut self, clients: &mut Clients) -> bool {
        let was_unavailable = self.unavailable.is_some();
        while self.unavailable.is_some() && !self.poll(clients) {
            clients.poll_or_sleep();
        }
        was_unavailable
    }
}
