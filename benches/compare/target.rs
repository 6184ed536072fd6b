//! A running broker as the load generator and the counters see it, whether or not this benchmark has started it.

use std::str::FromStr;

use crate::broker::Kind;

/// More than the connections of any workload that is spread over the nodes.
const MAX_CLIENTS: usize = 512;

#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) name: String,
    pub(crate) kind: Kind,
    /// The AMQP address and the process of each node. The first node leads the queues.
    pub(crate) nodes: Vec<(String, u32)>,
    /// Empty if they are not known.
    pub(crate) inter_node_ports: Vec<u16>,
    /// The node of the first client if clients are spread over the nodes. Otherwise all connect to the first node.
    pub(crate) spread_from: Option<usize>,
}

impl Target {
    /// The same broker behind a round-robin load balancer that begins with this node.
    pub(crate) fn spread(&self, from: usize) -> Self {
        Self { spread_from: Some(from), ..self.clone() }
    }

    /// The value of `--uri`. The load generator declares its queues through the first address, and gives each client the next one.
    pub(crate) fn uris(&self) -> String {
        let clients = self.spread_from.into_iter().flat_map(|from| from..from + MAX_CLIENTS);
        let nodes = std::iter::once(0).chain(clients);
        nodes.map(|node| self.nodes[node % self.nodes.len()].0.as_str()).collect::<Vec<_>>().join(",")
    }

    /// The value of `--server-pid`.
    pub(crate) fn pids(&self) -> String {
        self.nodes.iter().map(|(_, pid)| pid.to_string()).collect::<Vec<_>>().join(",")
    }
}

impl FromStr for Target {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const USAGE: &str = "expected NAME=HOST:PORT@PID[,HOST:PORT@PID...]";
        let (name, nodes) = text.split_once('=').ok_or(USAGE)?;
        let node = |node: &str| node.rsplit_once('@').and_then(|(uri, pid)| Some((uri.to_owned(), pid.parse().ok()?)));
        Ok(Self {
            name: name.to_owned(),
            kind: match name.to_lowercase() {
                name if name.contains("rabbit") => Kind::Rabbit,
                name if name.contains("lavin") => Kind::Lavin,
                name if name.contains("warren") => Kind::Warren,
                _ => return Err("the name must contain RabbitMQ, LavinMQ or WarrenMQ"),
            },
            nodes: nodes.split(',').map(node).collect::<Option<_>>().ok_or(USAGE)?,
            inter_node_ports: Vec::new(),
            spread_from: None,
        })
    }
}
