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
        let dir = &self.node.settings().data_dir;
        let quarantines = durable::rejoin::quarantines(dir).into_iter().map(|(name, _)| dir.join(name));
        for quarantine in quarantines.filter(|it| durable::rejoin::has_replaced_shard(it)) {
            problems.push(problem(
                "discarded_messages",
                Severity::Warning,
                format!("Node {own} has quarantined a replica from before `recover_shard`"),
                format!("{} can have confirmed messages that the cluster lacks", quarantine.display()),
                "If you need them, read its log files and segments with `warrenmq salvage --streams`. Then delete the directory",
            ));
        }
        for (queue, file) in shards::discarded::files(&self.node.settings().data_dir) {
            let Some(queue) = queue else {
                problems.push(problem(
                    "discarded_messages",
                    Severity::Warning,
                    format!("Node {own} has discarded definitions or retained MQTT messages that the cluster lacks"),
                    format!(
                        "{} has them. They can have been acknowledged if another node has lost its last writes, or was restored",
                        file.display()
                    ),
                    "If in doubt, import the file with `warrenmq restore --from FILE`. Then delete it",
                ));
                continue;
            };
            let current = || {
                let vhost = self.node.directory().vhost_of(queue)?;
                let name = vhost.read().find_queue_by_id(queue)?.name.to_string();
                Some((vhost.name().to_owned(), name))
            };
            let origin = match shards::discarded::read_name(&self.node.settings().data_dir, queue).or_else(current) {
                Some((vhost, name)) => format!("queue '{name}' in virtual host '{vhost}'"),
                None => "a queue that the cluster does not have".to_owned(),
            };
            if let Some(shared) = shards::discarded::shared_file_of(&file) {
                problems.push(problem(
                    "discarded_messages",
                    Severity::Warning,
                    format!("Node {own} has discarded messages that the cluster lacks"),
                    format!(
                        "{} has messages of {origin}, among those of other queues. They can be confirmed messages if another node has \
                         lost its last writes or was restored from an older copy",
                        shared.display()
                    ),
                    &format!(
                        "If in doubt, import them with `warrenmq restore --from FILE --source-queue {} --vhost VHOST --queue QUEUE`. Then \
                         delete {}. Delete the shared file after its last queue",
                        queue.0,
                        file.display()
                    ),
                ));
                continue;
            }
            let is_omitted = file.extension().is_some_and(|it| it == shards::discarded::OMITTED_EXTENSION);
            if file.file_name().is_some_and(|name| name.to_string_lossy().contains("-recovery")) {
                let (verb, record, next_step) = match is_omitted {
                    true => (
                        "could not save",
                        "stands for",
                        "Restore the queue from a backup if it lacks messages. Then delete the file",
                    ),
                    false => (
                        "has saved",
                        "has",
                        "Review the queues, policies and bindings. If none was outdated, delete the file. Otherwise correct them, and \
                         first import it with `warrenmq restore --from FILE --vhost VHOST --queue QUEUE`",
                    ),
                };
                problems.push(problem(
                    "discarded_messages",
                    Severity::Warning,
                    format!("Node {own} {verb} messages that its definitions remove after a recovery"),
                    format!(
                        "{} {record} messages of {origin}. At the recovery, they lacked a queue, or were about to expire, exceed a \
                         limit or be dead-lettered. The recovered node can have missed a declaration or a policy change",
                        file.display()
                    ),
                    next_step,
                ));
                continue;
            }
            if file.file_name().is_some_and(|name| name.to_string_lossy().contains("-partial")) {
                let (verb, record, next_step) = match is_omitted {
                    true => (
                        "could not save all",
                        "stands for",
                        "Restore the queue from a backup if it lacks messages. Then delete the file",
                    ),
                    false => (
                        "has saved",
                        "has",
                        "If the queue lacks messages, import the file with `warrenmq restore --from FILE --vhost VHOST --queue QUEUE`. \
                         It can include messages that were consumed. Then delete the file",
                    ),
                };
                problems.push(problem(
                    "discarded_messages",
                    Severity::Warning,
                    format!("Node {own} {verb} messages of an incomplete replica"),
                    format!(
                        "{} {record} messages of {origin}. The node was catching up when their shard was recovered, and the recovered \
                         shard can lack them",
                        file.display()
                    ),
                    next_step,
                ));
                continue;
            }
            if is_omitted {
                problems.push(problem(
                    "discarded_messages",
                    Severity::Warning,
                    format!("Node {own} had no disk space to save discarded messages"),
                    format!(
                        "{} records that the node deleted its copy of {origin} after `recover_shard`. The copy can have had confirmed \
                         messages that the cluster lacks",
                        file.display()
                    ),
                    "Import the files of another former replica or a backup, if you have one. Then delete the record",
                ));
                continue;
            }
            let is_replica = file.file_name().is_some_and(|name| name.to_string_lossy().contains("-replica"));
            let next_step = if is_replica {
                "Start all former replicas. Of their files queue-ID-TERM-INDEX-replica.json for this queue, import the one with the \
                 highest term, and then index: `warrenmq restore --from FILE --vhost VHOST --queue QUEUE`. Then check the queue, and \
                 delete the files"
            } else {
                "If in doubt, import the file with `warrenmq restore --from FILE --vhost VHOST --queue QUEUE`. Then delete it"
            };
            problems.push(problem(
                "discarded_messages",
                Severity::Warning,
                format!("Node {own} has discarded messages that the cluster lacks"),
                format!(
                    "{} has messages of {origin}. They can be confirmed messages after `recover_shard`, or if another node has lost its \
                     last writes or was restored from an older copy",
                    file.display()
                ),
                next_step,
            ));
        }
        problems
    }
}
