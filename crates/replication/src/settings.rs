//! The cluster configuration of a node.

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::link_tls::LinkTls;

/// The cluster configuration of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterSettings {
    /// This node's name in `peers`.
    pub name: String,
    /// The address of the inter-node listener. `None` for a single node without links.
    pub listen: Option<SocketAddr>,
    /// A second port on which this node and its peers listen.
    pub alternate_port: Option<u16>,
    /// The address that this node announces, as `HOST:PORT`.
    pub address: String,
    /// The names and addresses of the initial members, including this node. If it is empty, the node forms a cluster of one.
    /// An address is resolved each time it is used.
    pub peers: Vec<(String, String)>,
    /// The node finds its peers through DNS, Consul, etcd or AWS.
    pub uses_discovery: bool,
    /// The peer that founds the cluster. With `None`, a majority founds it together.
    pub founder: Option<String>,
    /// How long new nodes wait for a connection from an existing cluster before they form one, in milliseconds.
    pub formation_delay_ms: u64,
    /// A file with the secret that all nodes know.
    pub secret_file: PathBuf,
    /// The certificates for inter-node TLS.
    pub tls: Option<LinkTls>,
    /// After this downtime in milliseconds, a member's votes move to other nodes, if there are more nodes than voters.
    pub lost_after_ms: u64,
    /// How long a majority waits for the remaining voters after a restart of all nodes, in milliseconds.
    pub full_restart_timeout_ms: u64,
    /// How long a leader may be silent before it is replaced, in milliseconds. Longer on links that are slow or lose much.
    pub election_timeout_ms: u64,
    /// `cluster.standby`: the node stores all data, but never votes, leads or serves clients.
    pub is_standby: bool,
}

impl ClusterSettings {
    /// The settings of a single node without links.
    pub fn alone(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            listen: None,
            alternate_port: None,
            address: String::new(),
            peers: Vec::new(),
            uses_discovery: false,
            founder: None,
            formation_delay_ms: 0,
            secret_file: PathBuf::new(),
            tls: None,
            lost_after_ms: 60_000,
            full_restart_timeout_ms: 0,
            election_timeout_ms: 1000,
            is_standby: false,
        }
    }

    /// Whether the node accepts inter-node connections.
    pub fn has_links(&self) -> bool {
        self.listen.is_some()
    }
}

/// Whether a list of peers means this node. It can name the node without its host.
#[must_use]
pub fn is_name_of(listed: &str, node: &str) -> bool {
    listed == node || node.split_once('@').is_some_and(|(short, _)| short == listed)
}
