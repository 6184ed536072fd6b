//! Reports members with different values of `cluster.election_timeout`.

use node::placement::PublishedSettings;

use super::{Problem, Severity};
use crate::Admin;

impl Admin {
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
