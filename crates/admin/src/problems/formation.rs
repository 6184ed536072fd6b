//! Problems that an empty disk, a restored disk or a recovery can leave behind: two clusters, missing voters, or data that has not reached
//! the established cluster.

use durable::{HANDOVER, HANDOVER_INCOMPLETE, retired_files};

use super::{Problem, Severity};
use crate::Admin;

impl Admin {
    pub(super) fn problems_of_formation(&self) -> Vec<Problem> {
        let own = &self.node.settings().node_name;
        let problem = |kind, severity, title: String, cause: String, next_step: &str| Problem {
            kind,
            severity,
            object: ("node", None, own.clone()),
            title,
            cause,
            next_step: next_step.to_owned(),
            since_ms: None,
            weight: 0,
        };
        let mut problems = Vec::new();
        for other in self.node.driver().foreign_nodes() {
            problems.push(problem(
                "split_cluster",
                Severity::Critical,
                format!("Nodes {own} and {other} belong to different clusters, or have different secrets"),
                "`warrenmq recover` was run on a node that could not reach the others, nodes with empty disks formed a new cluster while \
                 the node with the data was down, or that node has an outdated disk"
                    .to_owned(),
                "Do not reset a node. If the secrets are the same, follow \"Two clusters\" in the disaster recovery guide",
            ));
        }
        if let Some(other) = self.node.membership().unconfirmed_claim() {
            problems.push(problem(
                "split_cluster",
                Severity::Critical,
                format!("Node {own} runs alone, but {other} lists it as a member of another cluster"),
                "That cluster has no majority that can confirm the membership. This node has lost its disk, or that node has missed its removal"
                    .to_owned(),
                "Start the other members of that cluster. If their data is lost, run `warrenmq recover` on the survivor",
            ));
        }
        let members = self.node.membership().nodes();
        // One node with one standby is a deliberate layout. Three nodes are enough for a replicated cluster.
        let standbys = members.iter().filter(|node| node.is_standby).count();
        if standbys > 1
            && members.len() == standbys + 1
            && members.iter().any(|node| node.name == *own && !node.is_standby)
        {
            problems.push(problem(
                "single_voter",
                Severity::Warning,
                format!("Node {own} is the only voter of {} nodes", members.len()),
                "The other nodes are standbys. A confirm covers only this node's disk, and no node takes over if it fails".to_owned(),
                "Restart two standbys without cluster.standby, or add two nodes without that setting",
            ));
        }
        let listed = self.node.settings().cluster.iter().flat_map(|own| &own.peers).map(|(name, _)| name);
        let expects_peers = members.len() > 1 || listed.clone().count() > 1;
        let peers = self.node.peers();
        let with_replicas: Vec<String> = peers.participants().into_iter().filter_map(|it| peers.any_name(it)).collect();
        for name in
            listed.filter(|name| expects_peers && !with_replicas.iter().any(|it| replication::is_name_of(name, it)))
        {
            problems.push(problem(
                "listed_node_missing",
                Severity::Warning,
                format!("Node {name} is in the node list of {own}, but is not a cluster member"),
                "That node stores no replica. If it ran before this cluster was formed, it can have messages that the cluster lacks".to_owned(),
                "Start that node and read its log, or remove it from the list. A list from peer discovery changes at the next restart",
            ));
        }
        let kinds = [
            (HANDOVER, Severity::Warning, "is waiting to be merged", "If this persists, the node's log has the reason"),
            (
                HANDOVER_INCOMPLETE,
                Severity::Critical,
                "has definitions or messages that were not added to this cluster",
                "The node's log lists what was left out. Restore the file into another broker to get what you need, and then delete it",
            ),
        ];
        for (name, severity, state, next_step) in kinds {
            for file in retired_files(&self.node.settings().data_dir, name) {
                let title = format!("Node {own} has data from the time when it ran alone");
                let cause = format!("{} {state}", file.display());
                problems.push(problem("handover", severity, title, cause, next_step));
            }
        }
        problems
    }
}
