//! Reports values of `cluster.election_timeout` that differ between members, or are too short for the network.

use node::placement::PublishedSettings;

use super::{Problem, Severity};
use crate::Admin;

/// The recommended election timeout, in round trips.
const RECOMMENDED_ROUND_TRIPS: u64 = 10;
/// The largest value that the configuration accepts.
const MAX_ELECTION_TIMEOUT_MS: u64 = 60_000;

impl Admin {
    /// Reports this node if its round trips to a majority are too long for a leader lease.
    pub(super) fn distant_node(&self) -> Option<Problem> {
        let round_trip_ms = self.node.groups().distant_round_trip_ms()?;
        let node = self.own_name().unwrap_or_default();
        Some(Problem {
            kind: "distant_node",
            severity: Severity::Warning,
            title: format!("Node {node} has a round trip of {round_trip_ms} ms to a majority of the nodes"),
            object: ("node", None, node),
            cause: format!(
                "The round trip is too long for a leader lease with cluster.election_timeout = {}. The node transfers its leadership to \
                 closer nodes. If there are none, its queues can be unavailable",
                self.node.peers().election_timeout().as_millis()
            ),
            next_step: format!(
                "Check the node's network. If the latency is expected, raise cluster.election_timeout to {} on all nodes",
                round_trip_ms.saturating_mul(RECOMMENDED_ROUND_TRIPS).min(MAX_ELECTION_TIMEOUT_MS)
            ),
            since_ms: None,
            weight: round_trip_ms,
        })
    }

    pub(super) fn election_timeout_mismatch(&self) -> Option<Problem> {
        let published = PublishedSettings::read(self.node.directory(), self.node.peers());
        let timeouts = published.0.iter().filter_map(|(member, it)| Some((it.election_timeout_ms?, *member)));
        let ((shortest_ms, shortest), (longest_ms, longest)) = (timeouts.clone().min()?, timeouts.max()?);
        (shortest_ms != longest_ms).then(|| Problem {
            kind: "election_timeout_mismatch",
            severity: Severity::Note,
            object: ("cluster", None, self.node.cluster_name()),
            title: "The nodes have different values of cluster.election_timeout".to_owned(),
            cause: format!(
                "Node {} has {shortest_ms} ms, and node {} has {longest_ms} ms. This is expected during a rolling change",
                self.name_of(shortest),
                self.name_of(longest)
            ),
            next_step: "Set the same value on all nodes, and restart the changed nodes one at a time".to_owned(),
            since_ms: None,
            weight: 0,
        })
    }
}
