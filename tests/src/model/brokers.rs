//! Starts the brokers under test, applies faults to them, and reads their logs.

use super::Options;
use super::faults::{self, Context, Injection};
use super::history::{Fault, FaultKind, History, NEVER, Rule, Violation};
use super::member::{Endpoint, Member, Membership, NAMES};
use super::placement;
use super::proxy::Proxies;
use super::scenarios::Markers;
use crate::cluster::free_address;
use crate::eventually;
use std::net::SocketAddr;
use std::thread;
use tempfile::TempDir;

/// The log field that appears when a node loses its link to a peer.
const LINK_LOST: &str = "closed_by_peer";
/// The log field that appears when a node becomes a leader.
const NEW_LEADER: &str = "term=";

/// One broker or one cluster.
pub struct Brokers {
    /// The nodes that serve clients.
    addresses: Vec<SocketAddr>,
    /// Those nodes, followed by the standby. Empty if the test does not control the nodes.
    members: Vec<Member>,
    /// See [`Options::partial`].
    is_partial: bool,
    proxies: Proxies,
    /// Holds the data directories. It is dropped after the nodes.
    _directory: Option<TempDir>,
}

impl Brokers {
    /// Nodes that are already running and accept the user `guest`. Runs do not restart them or read their logs.
    pub fn running(addresses: Vec<SocketAddr>) -> Brokers {
        Brokers {
            addresses,
            members: Vec::new(),
            is_partial: false,
            proxies: Proxies::direct(Vec::new()),
            _directory: None,
        }
    }

    /// Starts one node, or a cluster of up to nine and its standby.
    pub fn start(nodes: usize, options: Options) -> Brokers {
        let directory = tempfile::Builder::new().prefix("warrenmq-model-").tempdir().expect("a temporary directory");
        let secret = &directory.path().join("secret");
        std::fs::write(secret, "the secret of a test cluster").expect("the secret is written");
        let targets: Vec<_> = (0..nodes + usize::from(options.standby)).map(|_| free_address()).collect();
        let proxies =
            if options.faults.is_some() { Proxies::start(targets.clone()) } else { Proxies::direct(targets.clone()) };
        let members: Vec<Member> = thread::scope(|scope| {
            let starting = targets.into_iter().zip(NAMES).map(|(listen, name)| {
                let is_standby = name == NAMES[nodes];
                let membership = (nodes > 1).then_some(Membership { listen, proxies: &proxies, secret, is_standby });
                let directory = directory.path();
                scope.spawn(move || Member::start(directory, name, membership, options))
            });
            starting.collect::<Vec<_>>().into_iter().map(|thread| thread.join().expect("the node starts")).collect()
        });
        let addresses = members[..nodes].iter().map(|member| member.endpoint.amqp).collect();
        let brokers = Brokers { addresses, members, is_partial: options.partial, proxies, _directory: Some(directory) };
        brokers.await_connected();
        brokers
    }

    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.addresses.clone()
    }

    /// The nodes that the test controls and that serve clients.
    pub(super) fn endpoints(&self) -> Vec<Endpoint> {
        self.members.iter().take(self.addresses.len()).map(|member| member.endpoint.clone()).collect()
    }

    /// The log of each node.
    pub fn logs(&self) -> Vec<String> {
        self.members.iter().map(|member| member.node.log()).collect()
    }

    fn await_connected(&self) {
        let count = self.members.len().to_string();
        for member in &self.members {
            eventually("all nodes are connected", || {
                member.endpoint.ctl(&["await_online_nodes", &count, "--timeout", "1"])
            });
        }
    }

    /// Applies faults to different nodes at the same time, and returns when all have ended and the nodes are connected.
    /// Panics if a node does not stop cleanly or does not recover.
    pub(super) fn inject(&mut self, group: &[Injection], markers: Markers<'_>) {
        let (members, is_partial) = (self.members.len(), self.is_partial);
        let context = Context { endpoints: &self.endpoints(), members, is_partial, proxies: &self.proxies, markers };
        faults::apply(group, &mut self.members, context);
        self.await_connected();
    }

    /// Checks that the moves end after the last fault, and that the standby catches up.
    pub(super) fn verify_placement(&self, options: Options) -> Option<Violation> {
        let endpoints = (options.partial || options.standby).then(|| self.endpoints())?;
        let result = placement::await_completion(&endpoints, self.members.len(), options);
        result.err().map(|text| Violation { rule: Rule::Placement, text })
    }

    /// The panics that the nodes have logged, and the nodes that have exited.
    pub(super) fn crashes(&mut self) -> Vec<Violation> {
        let logs = self.logs();
        let panics = logs.iter().flat_map(|log| log.lines()).filter(|line| line.contains("panicked"));
        let members = self.members.iter_mut().zip(NAMES);
        let exits =
            members.filter_map(|(member, name)| member.node.has_exited().then(|| format!("node {name} exited")));
        panics.map(str::to_owned).chain(exits).map(|text| Violation { rule: Rule::Crash, text }).collect()
    }

    /// Records the elections since the logs were `earlier`, and the lost links that no injected fault explains.
    pub(super) fn review_logs(&self, earlier: &[String], options: Options, history: &mut History) {
        let logs = self.logs();
        let new_lines = |node: usize| logs[node].strip_prefix(earlier[node].as_str()).unwrap_or(&logs[node]).lines();
        if logs.len() > 1 && (0..logs.len()).flat_map(new_lines).any(|line| line.contains(NEW_LEADER)) {
            history.failover_possible = true;
            // A run with faults tests elections, and a strict run expects none outside its restart.
            if options.faults.is_none() && !options.strict && !history.has_elections() {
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
