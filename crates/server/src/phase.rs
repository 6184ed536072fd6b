//! How far the broker of this process is. Operators are answered in every phase, clients in the last one.

use std::sync::Arc;

use broker::Broker;
use serde_json::Value;

use crate::node::App;

/// How far the broker is.
#[derive(Clone, Debug, Default)]
pub(crate) enum Phase {
    /// There is none: an operator has stopped it.
    #[default]
    Stopped,
    /// It begins. The data directory may still be another node's.
    Beginning,
    /// It reads the data directory, which is its own now. It changes nothing that it could not change at its next start.
    Reading,
    /// It is there, and cannot serve clients yet.
    Waiting(Arc<Broker>, Need),
    /// It serves clients.
    Serving(Arc<App>),
}

/// What a broker needs before it can serve clients.
#[derive(Clone, Debug)]
pub(crate) enum Need {
    /// A majority of its cluster, from which it hears what was declared.
    Majority,
    /// The same, but Kubernetes creates the other pods only after this one passes its probes.
    LaterPods,
    /// This many members in a new cluster. Probes pass, as for `LaterPods`.
    Members(usize),
    /// What is in this file or directory.
    Definitions(String),
    /// The end of `listeners.startup_delay`.
    StartupDelay,
}

impl Phase {
    /// The broker, if it serves clients.
    pub(crate) fn app(&self) -> Option<&Arc<App>> {
        match self {
            Self::Serving(app) => Some(app),
            _ => None,
        }
    }

    /// The broker, as soon as it has read its data.
    pub(crate) fn broker(&self) -> Option<&Arc<Broker>> {
        match self {
            Self::Waiting(broker, _) => Some(broker),
            Self::Serving(app) => Some(&app.broker),
            _ => None,
        }
    }

    /// Whether the broker is there soon, and what is on its disk is not known before.
    pub(crate) fn is_early(&self) -> bool {
        matches!(self, Self::Beginning | Self::Reading)
    }

    /// What clients wait for, in words.
    pub(crate) fn awaited(&self) -> Option<String> {
        match self {
            Self::Stopped | Self::Serving(_) => None,
            Self::Beginning | Self::Reading => Some("its data directory to be loaded".to_owned()),
            Self::Waiting(_, Need::Definitions(origin)) => Some(format!("definitions to be imported from {origin}")),
            Self::Waiting(_, Need::StartupDelay) => Some("listeners.startup_delay to pass".to_owned()),
            Self::Waiting(_, Need::Members(count)) => {
                Some(format!("a majority of its expected cluster size: {count} nodes must join"))
            }
            Self::Waiting(broker, Need::Majority | Need::LaterPods)
                if broker.node().membership().formation().is_recovering() =>
            {
                Some(match broker.node().shards().recovery_save_error() {
                    None => "its recovery to complete".to_owned(),
                    Some(error) => format!(
                        "its recovery, which cannot save the messages that it would remove: {error}. Free disk space or repair the disk. \
                         To continue without saving them, restart the node with --accept-damage"
                    ),
                })
            }
            Self::Waiting(broker, Need::Majority | Need::LaterPods) => {
                let nodes = broker.admin().expected_nodes();
                let away = nodes.iter().filter(|node| node["running"] == false);
                let away: Vec<&str> = away.filter_map(|node| node["name"].as_str()).collect();
                Some(match away.as_slice() {
                    [] => "a majority of its cluster to elect leaders".to_owned(),
                    away => format!("a majority of its cluster: it is not connected to {}", away.join(", ")),
                })
            }
        }
    }

    /// What is known of the nodes of the cluster.
    pub(crate) fn nodes(&self) -> Value {
        let nodes = self.broker().map(|broker| broker.admin().expected_nodes());
        nodes.unwrap_or_default().into_iter().map(Value::Object).collect()
    }
}
