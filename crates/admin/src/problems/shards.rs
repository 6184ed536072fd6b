//! Shards that have lost their majority while the rest of the cluster works, shards that too few voters protect, and moves that wait.

use cluster::placement::MIN_VOTERS;
use durable::{METADATA, shard_group};
use serde_json::Value;
use topology::{QueueRecord, ShardId};

use super::{Problem, Severity, worst};
use crate::Admin;
use crate::shard_placement::{CONNECTION_REMEDY, SPACE_REMEDY};

/// The most queues that one problem names. `list_queues name state` shows all of them.
const MAX_NAMED_QUEUES: usize = 10;

impl Admin {
    pub(super) fn problems_of_shards(&self) -> Vec<Problem> {
        // Without the metadata, the whole cluster is unavailable.
        if !self.node.membership().has_writable_quorum(METADATA) {
            return Vec::new();
        }
        let shards: Vec<ShardId> = self.node.shards().table().shard_ids().collect();
        let shortage = self.space_shortage(&shards).map(|shortage| Problem {
            kind: "no_space_for_move",
            severity: Severity::Warning,
            object: ("cluster", None, self.node.cluster_name()),
            title: format!("The moves of {} shards wait for disk space", shortage.shards),
            cause: format!("{}. A shard that has lost a replica stays without it meanwhile", shortage.cause),
            next_step: SPACE_REMEDY.to_owned(),
            since_ms: None,
            weight: 0,
        });
        let unreachable = self.missing_connections(&shards).map(|missing| Problem {
            kind: "no_connection_for_move",
            severity: Severity::Warning,
            object: ("cluster", None, self.node.cluster_name()),
            title: format!("The moves of {} shards wait for inter-node connections", missing.shards),
            cause: missing.cause,
            next_step: CONNECTION_REMEDY.to_owned(),
            since_ms: None,
            weight: 0,
        });
        shards.iter().filter_map(|shard| self.problem_of_shard(*shard)).chain(shortage).chain(unreachable).collect()
    }

    /// The unavailable queues of these virtual hosts. It is for users who may not see the problems of shards, which name other queues too.
    pub fn problems_of_unavailable_queues(&self, vhosts: &[String]) -> Vec<Value> {
        let mut shards: Vec<ShardId> = self.node.shards().table().shard_ids().collect();
        shards.retain(|shard| self.is_shard_unavailable(*shard));
        let mut problems = Vec::new();
        for vhost in vhosts.iter().filter(|_| !shards.is_empty()).filter_map(|name| self.node.directory().vhost(name)) {
            let is_unavailable = |queue: &&QueueRecord| queue.location.shard().is_some_and(|it| shards.contains(&it));
            let topology = vhost.read();
            let queues = topology.queues().map(|queue| &**queue).filter(is_unavailable);
            problems.extend(queues.map(|queue| queue_unavailable(vhost.name(), queue)));
        }
        worst(problems)
    }

    /// The problem of a queue whose shard is unavailable.
    pub(super) fn unavailable_queue(&self, vhost: &str, queue: &QueueRecord) -> Option<Value> {
        self.is_shard_unavailable(queue.location.shard()?).then(|| queue_unavailable(vhost, queue).to_json())
    }

    fn is_shard_unavailable(&self, shard: ShardId) -> bool {
        !self.node.membership().has_writable_quorum(shard_group(shard))
    }

    fn problem_of_shard(&self, shard: ShardId) -> Option<Problem> {
        let (membership, group) = (self.node.membership(), shard_group(shard));
        let voters = membership.configuration(group).voters;
        let names = || voters.iter().map(|voter| self.name_of(*voter)).collect::<Vec<_>>().join(", ");
        let problem = |kind, severity, title, cause, next_step| Problem {
            kind,
            severity,
            object: ("cluster", None, self.node.cluster_name()),
            title,
            cause,
            next_step,
            since_ms: None,
            weight: 0,
        };
        if self.is_shard_unavailable(shard) {
            let is_frozen = membership.needs_frozen_disk(group);
            let (members, nodes) = (self.node.peers().members(), membership.nodes());
            let has_replaced_voter = voters.iter().any(|voter| !members.contains(voter));
            let has_stopped_voter = nodes.iter().any(|node| !node.is_running && voters.contains(&node.member));
            let (state, remedy) = match (is_frozen, has_replaced_voter, has_stopped_voter) {
                (true, ..) => (
                    "are down or have a frozen disk, or cannot reach each other",
                    "Start the nodes that are down, and repair the frozen disks and the network. If they are permanently lost, \
                     first stop each node with a frozen disk, and then run",
                ),
                (false, false, _) => ("are down", "Start those nodes. If they are permanently lost"),
                (false, true, true) => (
                    "are down, or were replaced before the shard was copied",
                    "Start the nodes that are down. If some have started on empty directories, restart one at a time with its \
                     previous data. If that data is permanently lost",
                ),
                (false, true, false) => (
                    "were replaced before the shard was copied. A node that starts on an empty directory is a new member",
                    "Restart the replaced nodes one at a time with their previous data. If that data is permanently lost",
                ),
            };
            let voters =
                self.node.groups().configuration(shard).map_or_else(String::new, |_| format!(" ({})", names()));
            let (count, queues) = self.queues_in_shard(shard, MAX_NAMED_QUEUES);
            return Some(problem(
                "shard_unavailable",
                Severity::Critical,
                format!("Shard {shard} has lost its majority, and {count} queues are unavailable"),
                format!("Most of its voters{voters} {state}. {queues}"),
                format!("{remedy}: rabbitmq-queues recover_shard {shard} --accept-loss"),
            ));
        }
        let wanted =
            membership.shard_map().rules().without_standbys(&self.node.peers().members()).len().min(MIN_VOTERS);
        (membership.epoch(shard) > 0 && voters.len() < wanted).then(|| {
            problem(
                "shard_under_replicated",
                Severity::Warning,
                format!("Shard {shard} has only {} voters since its recovery", voters.len()),
                format!("A confirm covers only the disks of {}, until other nodes have copied the shard", names()),
                "Remove the lost nodes with forget_cluster_node, and add new ones. Follow the copies with list_shards"
                    .to_owned(),
            )
        })
    }
}

fn queue_unavailable(vhost: &str, queue: &QueueRecord) -> Problem {
    Problem {
        kind: "queue_unavailable",
        severity: Severity::Critical,
        object: ("queue", Some(vhost.to_owned()), queue.name.to_string()),
        title: format!("Queue '{}' is unavailable", queue.name),
        cause: "Most of the nodes that store it are down or cannot write. Its publishers and consumers wait".to_owned(),
        next_step: "An operator finds the nodes and the remedy with: rabbitmq-diagnostics problems".to_owned(),
        since_ms: None,
        weight: 0,
    }
}
