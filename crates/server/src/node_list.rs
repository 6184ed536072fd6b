//! Cluster formation from `cluster_formation.classic_config.nodes` when the nodes start one at a time.
//!
//! A majority of the listed nodes normally forms the cluster. Deployment tools that wait for each node before they start
//! the next never provide one. After a timeout, a new node therefore creates the cluster alone, but only with evidence
//! that no peer is running. A peer that does not respond may be behind a network partition, so the node keeps waiting.

use std::convert::Infallible;
use std::io::ErrorKind;
use std::time::Duration;

use broker::Broker;
use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::config::Config;

/// The other nodes wait this many times as long as the first listed node, so that it normally creates the cluster.
const LATER_NODE_FACTOR: u32 = 3;
/// The timeout for connecting to one address.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two rounds of probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// What a connection attempt shows about a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Probe {
    /// The peer's host refuses the connection.
    Refused,
    /// The peer's host name does not exist, as for a container that was not created yet.
    Unresolved,
    /// The peer accepts the connection, its host is unreachable, or DNS is unavailable.
    MayBeRunning,
}

impl Probe {
    /// Whether the peer counts as down. A missing DNS zone looks the same on all nodes, so only one of them may act on it.
    fn is_down(self, is_first_node: bool) -> bool {
        self == Self::Refused || (self == Self::Unresolved && is_first_node)
    }
}

/// Makes a new node create the cluster once the timeout has passed and all its peers are down. Runs until it is dropped.
pub(crate) async fn form_alone_if_peers_are_down(broker: &Broker, config: &Config) -> Infallible {
    let formation = broker.node().membership().formation();
    if let (Some(wait), Some(own)) = (config.cluster.form_alone_after, &broker.settings().cluster) {
        let is_first = own.peers.first().is_some_and(|(name, _)| *name == own.name);
        sleep(if is_first { wait } else { wait.saturating_mul(LATER_NODE_FACTOR) }).await;
        let mut logged = None;
        while formation.is_forming() {
            let mut probes = JoinSet::new();
            for (name, address) in own.peers.iter().filter(|(name, _)| *name != own.name).cloned() {
                probes.spawn(async move { (name, probe(&address).await) });
            }
            let uncertain = probes.join_all().await.into_iter().filter(|(_, probe)| !probe.is_down(is_first));
            let mut uncertain: Vec<String> = uncertain.map(|(name, _)| name).collect();
            uncertain.sort();
            let is_new = logged.as_ref() != Some(&uncertain) && formation.is_forming();
            if uncertain.is_empty() {
                if is_new {
                    tracing::warn!("no other listed node is running; creating the cluster with this node alone");
                }
                formation.form_without_peers();
            } else if is_new {
                let nodes = uncertain.join(", ");
                tracing::warn!(nodes, "still waiting to form the cluster: other listed nodes may be running");
            }
            logged = Some(uncertain);
            sleep(PROBE_INTERVAL).await;
        }
    }
    std::future::pending().await
}

/// Connects to every address of a peer.
async fn probe(address: &str) -> Probe {
    let addresses = match lookup_host(address).await {
        Ok(addresses) => addresses,
        Err(error) if discovery::is_no_such_name(&error) => return Probe::Unresolved,
        Err(_) => return Probe::MayBeRunning,
    };
    let mut result = Probe::Unresolved;
    for address in addresses {
        match timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => result = Probe::Refused,
            // This host cannot use the address family, as in a container without IPv6.
            Ok(Err(error)) if error.kind() == ErrorKind::AddrNotAvailable => {}
            _ => return Probe::MayBeRunning,
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_peer_that_accepts_connections_is_never_down() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap().to_string();
        let _listener = socket.listen(1).unwrap();
        assert!(!probe(&address).await.is_down(true));
    }

    #[test]
    fn only_the_first_node_acts_on_names_that_do_not_resolve() {
        assert!(Probe::Unresolved.is_down(true) && !Probe::Unresolved.is_down(false));
        assert!(Probe::Refused.is_down(false));
    }
}
