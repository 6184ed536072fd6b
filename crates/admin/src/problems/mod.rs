//! Current problems, each with a cause and a next step.
//!
//! Each node checks the queues that it leads ([`queues`]), its clients ([`consumers`]) and itself ([`node`]). The node that serves the
//! request merges the results and adds what it observes of the cluster. All checks use existing counters, so they are cheap.

mod clocks;
mod consumers;
mod discarded;
mod election_timeouts;
mod formation;
mod integrity;
mod node;
mod policies;
pub(crate) mod queues;
mod restores;
mod shards;
mod storage_limits;
mod zones;

use durable::{METADATA, shard_group};
use replication::CLOCK_TOLERANCE_MS;
use runtime::clock;
use serde_json::{Value, json};

use self::clocks::clocks_apart;
use crate::Admin;
use crate::request::Request;

/// How many problems of one kind are listed, worst first. The rest are summarized.
const MAX_PER_KIND: usize = 20;
/// Kinds that are listed first, because they cause most other problems.
const ROOT_CAUSES: [&str; 3] = ["node_down", "quorum_lost", "shard_unavailable"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Severity {
    /// Clients are blocked, or messages are at risk.
    Critical,
    /// The problem becomes critical if it is ignored.
    Warning,
    /// No action is needed yet.
    Note,
}

impl Severity {
    fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Note => "note",
        }
    }
}

#[derive(Clone, Debug)]
struct Problem {
    kind: &'static str,
    severity: Severity,
    /// The type, virtual host and name of the affected object.
    object: (&'static str, Option<String>, String),
    title: String,
    cause: String,
    next_step: String,
    /// When the problem began, in milliseconds since 1970, if known.
    since_ms: Option<u64>,
    /// Orders problems of one kind: higher is worse.
    weight: u64,
}

impl Problem {
    fn to_json(&self) -> Value {
        let (kind, vhost, name) = &self.object;
        json!({
            "kind": self.kind,
            "severity": self.severity.name(),
            "object": {"type": kind, "vhost": vhost, "name": name},
            "title": self.title,
            "cause": self.cause,
            "next_step": self.next_step,
            "since": self.since_ms,
        })
    }
}

/// The worst problems of each kind, and a summary of the rest.
fn worst(mut problems: Vec<Problem>) -> Vec<Value> {
    problems
        .sort_by(|one, other| (one.kind, one.severity, other.weight).cmp(&(other.kind, other.severity, one.weight)));
    let mut listed = Vec::new();
    for of_kind in problems.chunk_by(|one, other| one.kind == other.kind) {
        listed.extend(of_kind.iter().take(MAX_PER_KIND).map(Problem::to_json));
        let more = of_kind.len().saturating_sub(MAX_PER_KIND);
        if more > 0 {
            let first = &of_kind[MAX_PER_KIND];
            let summary = Problem {
                object: ("cluster", None, String::new()),
                title: format!("{more} more: {}", first.title),
                cause: format!("{more} more objects have the same problem"),
                ..first.clone()
            };
            listed.push(summary.to_json());
        }
    }
    listed
}

/// Formats a size with a binary unit.
pub(crate) fn size(bytes: u64) -> String {
    let (mut value, mut units) = (bytes as f64, ["bytes", "KiB", "MiB", "GiB", "TiB"].into_iter());
    let mut unit = units.next().unwrap_or_default();
    for next in units {
        if value < 1024.0 {
            break;
        }
        (value, unit) = (value / 1024.0, next);
    }
    if unit == "bytes" { format!("{bytes} bytes") } else { format!("{value:.1} {unit}") }
}

fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// The shell-quoted CLI arguments that select a queue.
fn arguments(vhost: &str, queue: &str) -> String {
    if vhost == "/" { quoted(queue) } else { format!("-p {} {}", quoted(vhost), quoted(queue)) }
}

impl Admin {
    /// The problems of the whole cluster, most severe first.
    pub async fn problems(&mut self) -> Vec<Value> {
        let mut all = self.own_problems().await;
        all.extend(worst(self.problems_of_cluster().await));
        // A node of an earlier release does not check its own clock.
        let (has_time, asked_at_ms) = (self.node.time().has_time(), clock::now_ms());
        let answers = self.ask_others(&Request::Problems).await;
        let answered_at_ms = clock::now_ms();
        let mut apart = Vec::new();
        for answer in answers {
            all.extend(answer["problems"].as_array().cloned().unwrap_or_default());
            let (Some(node), Some(now_ms)) = (answer["node"].as_str(), answer["now"].as_u64()) else { continue };
            let distance_ms = asked_at_ms.saturating_sub(now_ms).max(now_ms.saturating_sub(answered_at_ms));
            if has_time && distance_ms > CLOCK_TOLERANCE_MS {
                apart.push(clocks_apart(node, distance_ms));
            }
        }
        all.extend(worst(apart));
        all.sort_by_key(rank);
        all
    }

    /// The problems of one queue, most severe first. [`Self::problems`] can omit them if other queues are worse.
    pub async fn queue_problems(&mut self, vhost: &str, queue: &str) -> Vec<Value> {
        let Ok(record) = self.find_queue(vhost, queue) else { return Vec::new() };
        let own = self.own_queue_problems(vhost, queue).await;
        let mut all = self.with_others(own, &Request::QueueProblems { vhost: vhost.into(), queue: queue.into() }).await;
        // The other nodes have resolved the name when the request arrived.
        if self.find_same_queue(vhost, &record).is_err() {
            return Vec::new();
        }
        all.extend(self.unavailable_queue(vhost, &record));
        all.sort_by_key(rank);
        all
    }

    /// The problems that this node sees as the queue's leader, or as the node of a consumer.
    pub(crate) async fn own_queue_problems(&mut self, vhost: &str, queue: &str) -> Vec<Value> {
        let Ok(record) = self.find_queue(vhost, queue) else { return Vec::new() };
        let figures = self.own_queue_figures(Some([record.id].into())).await;
        let mut problems = self.problems_of_queues(&figures, Some(record.id));
        problems.extend(self.problems_of_consumers().await);
        problems.retain(|Problem { object: (_, its_vhost, name), .. }| {
            its_vhost.as_deref() == Some(vhost) && name == queue
        });
        worst(problems)
    }

    /// The response to another node.
    pub(crate) async fn answer_problems(&mut self) -> Value {
        let problems = self.own_problems().await;
        let now_ms = self.node.time().has_time().then(clock::now_ms);
        json!({"node": self.own_name(), "problems": problems, "now": now_ms})
    }

    /// The problems of this node, its clients and the queues that it leads.
    async fn own_problems(&mut self) -> Vec<Value> {
        let figures = self.own_queue_figures(None).await;
        let mut problems = self.problems_of_queues(&figures, None);
        problems.extend(self.problems_of_consumers().await);
        problems.extend(self.problems_of_node(&figures));
        problems.extend(self.problems_of_stored_data());
        problems.extend(self.problems_of_formation());
        problems.extend(self.problems_of_discarded_data());
        problems.extend(self.problems_of_clock());
        problems.extend(self.distant_node());
        worst(problems)
    }

    /// The problems that this node observes in the cluster.
    async fn problems_of_cluster(&mut self) -> Vec<Problem> {
        let progress = self.settled_progress().await;
        let nodes = self.node.membership().nodes();
        let groups = self.node.shards().table().shard_ids().map(shard_group).chain([METADATA]);
        // On a single node, `frozen_disk` describes the outage.
        let frozen_disks = self.blocking_frozen_disks(groups).filter(|_| nodes.len() > 1);
        let has_quorum = self.has_quorum() && frozen_disks.is_none();
        let mut problems = self.problems_of_restores();
        problems.extend(self.problems_of_backups());
        problems.extend(self.problems_of_storage_limits());
        problems.extend(self.problems_of_policies());
        problems.extend(self.problems_of_shards());
        problems.extend(self.uneven_zones());
        problems.extend(self.election_timeout_mismatch());
        for node in &nodes {
            if !node.is_running {
                // No client depends on a standby.
                let severity = if node.is_standby { Severity::Warning } else { Severity::Critical };
                problems.push(Problem { severity, ..node_down(&node.name, has_quorum) });
            } else if progress.has_all_data(node.member) == Some(false) {
                let (lag, groups) = (progress.lag(node.member, true), progress.unacknowledged_groups(node.member));
                let mut problem = replication_lag(&node.name, lag, groups);
                if node.is_standby {
                    "A failover to this standby would lose what it lacks. Check its link and its disk"
                        .clone_into(&mut problem.next_step);
                }
                problems.push(problem);
            }
            if node.wants_standby && !node.is_standby {
                problems.push(voting_standby(&node.name));
            }
        }
        problems.extend(self.node.alarms().blocking_removed_nodes().into_iter().map(|name| Problem {
            kind: "disk_alarm",
            severity: Severity::Critical,
            title: format!("Publishers are blocked: disk alarm on the removed node {name}"),
            object: ("node", None, name),
            cause: "Its write-ahead log is full, and a shard or the metadata has no majority without it".to_owned(),
            next_step: "Free disk space on that node, or start the nodes that are down".to_owned(),
            since_ms: None,
            weight: 0,
        }));
        let namesakes = nodes.chunk_by(|one, other| one.name == other.name).filter(|nodes| nodes.len() > 1);
        problems.extend(namesakes.map(|nodes| duplicate_name(&nodes[0].name, nodes.len())));
        let placement = self.placement();
        let warnings = placement["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str);
        problems.extend(warnings.map(|warning| Problem {
            kind: "zone_placement",
            severity: Severity::Warning,
            object: ("cluster", None, self.node.cluster_name()),
            title: warning.to_owned(),
            cause: "Queues and the metadata survive the loss of a zone only if a majority of their voters is in other zones"
                .to_owned(),
            next_step: "Run nodes in at least three zones, tag every node, and free disk space for moves that wait. Check that \
                quorum_queue.initial_cluster_size leaves fewer than half of the voters in each zone. List the zones with: rabbitmqctl cluster_status"
                .to_owned(),
            since_ms: None,
            weight: 0,
        }));
        let has_metadata_leader = self.node.groups().view(METADATA).is_some_and(|view| view.leader.is_some());
        if !has_quorum || !has_metadata_leader || self.shard_leaders().contains(&None) {
            let running = nodes.iter().filter(|node| node.is_running).count();
            let next_step = match has_quorum {
                true => "Wait for the leader election. If it does not complete, check the nodes' disks and network",
                // The same condition enables `shard_unavailable`, so the report names only one recovery command.
                false if self.node.membership().has_writable_quorum(METADATA) => {
                    "Follow the next step for each shard that has lost its majority. The metadata has a majority, and needs no recovery"
                }
                false => {
                    "Start the nodes that are down, or repair the network. If they or their disks are permanently lost, stop the \
                     surviving node with the newest data, and run on it: warrenmq recover"
                }
            };
            let (frozen_cause, frozen_remedy) = match &frozen_disks {
                Some(disks) => (
                    format!(", but a majority needs {disks}"),
                    ". Repairing the frozen disks can also restore the majority. Before a recovery, stop each node with a frozen disk",
                ),
                None => (String::new(), ""),
            };
            let voters = self.metadata_voters();
            let voters_cause = match self.node.membership().has_quorum(METADATA) || voters.len() == nodes.len() {
                true => String::new(),
                false => format!(". The metadata needs a majority of its voters: {}", voters.join(", ")),
            };
            let outage = Outage {
                queues: self.unavailable_queue_count(),
                has_quorum,
                has_metadata_leader,
                has_frozen_disk: frozen_disks.is_some(),
            };
            let (severity, title) = outage.summary();
            problems.push(Problem {
                kind: "quorum_lost",
                severity,
                object: ("cluster", None, self.node.cluster_name()),
                title,
                cause: format!(
                    "This node can reach {running} of {} nodes{frozen_cause}{voters_cause}. A queue needs a majority of its replicas to accept or deliver messages. The remaining replicas keep their messages",
                    nodes.len()
                ),
                next_step: format!("{next_step}{frozen_remedy}"),
                since_ms: None,
                weight: 0,
            });
        }
        problems
    }
}

/// The state of a cluster in which a Raft group lacks a leader or a majority.
#[derive(Clone, Copy)]
struct Outage {
    /// The number of unavailable queues.
    queues: usize,
    has_quorum: bool,
    has_metadata_leader: bool,
    has_frozen_disk: bool,
}

impl Outage {
    /// The severity and the title of the problem.
    fn summary(self) -> (Severity, String) {
        let title = match self.queues {
            0 if !self.has_metadata_leader => "The cluster's metadata has no leader".to_owned(),
            0 if self.has_frozen_disk => "A frozen disk blocks the majority".to_owned(),
            0 if self.has_quorum => return (Severity::Warning, "A shard without queues has no leader".to_owned()),
            0 => "This node cannot reach a majority of the voters".to_owned(),
            count if self.has_frozen_disk => format!("{count} queues have no majority"),
            count => format!("{count} queues have no leader"),
        };
        (Severity::Critical, title)
    }
}

/// The sort key of a problem.
fn rank(problem: &Value) -> [usize; 2] {
    let position = |order: &[&str], field| order.iter().position(|it| problem[field] == *it).unwrap_or(order.len());
    let severities = [Severity::Critical, Severity::Warning, Severity::Note].map(Severity::name);
    [position(&ROOT_CAUSES, "kind"), position(&severities, "severity")]
}

fn voting_standby(node: &str) -> Problem {
    Problem {
        kind: "standby_keeps_votes",
        severity: Severity::Warning,
        object: ("node", None, node.to_owned()),
        title: format!("Node {node} has cluster.standby, but still votes"),
        cause: "A member becomes a standby only if three other voters remain, all of them run, and its shards have moved to them. \
                Until then, confirms can wait for it, it serves no clients, and it can lack the data for a failover"
            .to_owned(),
        next_step: "Follow the moves with list_shards. If they cannot complete, add a node or disk space, or restart this node \
                    without cluster.standby".to_owned(),
        since_ms: None,
        weight: 0,
    }
}

fn node_down(node: &str, has_quorum: bool) -> Problem {
    let mut next_step = "Start the node, or check the network".to_owned();
    if has_quorum {
        next_step += &format!(". If it is permanently lost: rabbitmqctl forget_cluster_node {}", quoted(node));
    }
    Problem {
        kind: "node_down",
        severity: Severity::Critical,
        object: ("node", None, node.to_owned()),
        title: format!("Node {node} is down"),
        cause: "The node is stopped, or a network partition separates it from this node".to_owned(),
        next_step,
        since_ms: None,
        weight: 0,
    }
}

fn duplicate_name(node: &str, count: usize) -> Problem {
    Problem {
        kind: "duplicate_node_name",
        severity: Severity::Critical,
        object: ("node", None, node.to_owned()),
        title: format!("{count} members have the name {node}"),
        cause: "A member was restarted under the name of another one. Commands cannot tell them apart, and some nodes may not connect"
            .to_owned(),
        next_step: "Restart the renamed node with a unique name. Keep its data directory".to_owned(),
        since_ms: None,
        weight: 0,
    }
}

fn replication_lag(node: &str, entries: Option<u64>, unacknowledged_groups: usize) -> Problem {
    let amount = entries.map_or_else(|| "some".to_owned(), |entries| entries.to_string());
    let detail = match unacknowledged_groups {
        0 => "It has just started, or its disk or network is slow".to_owned(),
        count => format!(
            "It has no current copy of {count} Raft groups. Those replicas are outdated or missing, so it can also lack old messages"
        ),
    };
    Problem {
        kind: "replication_lag",
        severity: Severity::Warning,
        object: ("node", None, node.to_owned()),
        title: format!("Node {node} is catching up"),
        cause: format!("It lacks {amount} committed log entries. {detail}"),
        next_step: "Do not stop another node until it has all data: rabbitmqctl cluster_status".to_owned(),
        since_ms: None,
        weight: entries.unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_election_is_critical_only_if_it_affects_a_queue() {
        let election = Outage { queues: 0, has_quorum: true, has_metadata_leader: true, has_frozen_disk: false };
        assert_eq!(election.summary(), (Severity::Warning, "A shard without queues has no leader".to_owned()));
        assert_eq!(
            Outage { queues: 2, ..election }.summary(),
            (Severity::Critical, "2 queues have no leader".to_owned())
        );
        assert_eq!(Outage { has_quorum: false, ..election }.summary().0, Severity::Critical);
    }

    #[test]
    fn the_worst_of_a_kind_are_listed_and_the_rest_counted() {
        let all = (0..100).map(|number| clocks_apart(&format!("n{number}"), 2000 + number)).collect();
        let listed = worst(all);
        assert_eq!(listed.len(), MAX_PER_KIND + 1);
        assert_eq!(listed[0]["object"]["name"], "n99");
        assert!(listed[MAX_PER_KIND]["title"].as_str().is_some_and(|title| title.starts_with("80 more: ")));
    }

    #[test]
    fn a_node_that_is_down_comes_before_other_critical_problems() {
        let of_kind = |kind, severity| Problem { kind, severity, ..clocks_apart("n", 2000) }.to_json();
        let mut all = [
            of_kind("backlog", Severity::Note),
            replication_lag("n", None, 0).to_json(),
            of_kind("memory_alarm", Severity::Critical),
            of_kind("quorum_lost", Severity::Critical),
            node_down("n", true).to_json(),
        ];
        all.sort_by_key(rank);
        let kinds = all.map(|problem| problem["kind"].clone());
        assert_eq!(kinds, ["node_down", "quorum_lost", "memory_alarm", "replication_lag", "backlog"]);
    }

    #[test]
    fn commands_can_be_pasted() {
        assert_eq!(arguments("/", "it's"), r"'it'\''s'");
        assert_eq!(arguments("v", "q"), "-p 'v' 'q'");
        assert_eq!((size(1023), size(1536)), ("1023 bytes".to_owned(), "1.5 KiB".to_owned()));
    }
}
