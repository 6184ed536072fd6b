//! What is wrong, why, and what to do next: for people who look after a cluster and do not know it by heart.
//!
//! Each node looks at what it decides about: its queues ([`queues`]), its clients ([`consumers`]) and itself ([`node`]). The one that is asked puts the answers
//! together, and adds what it sees of the others. All of it comes from numbers that are there anyway, so a look costs little, also with 100,000 queues.

mod consumers;
mod node;
pub(crate) mod queues;

use durable::{METADATA, shard_group};
use runtime::clock;
use serde_json::{Value, json};

use crate::Admin;

/// Of each kind so many are told, the worst first; of the others how many there are.
const TOLD_OF_A_KIND: usize = 20;
/// Clocks of nodes may be so far apart, in milliseconds, beside the time that question and answer took.
const CLOCK_TOLERANCE_MS: u64 = 1000;

/// How bad it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Severity {
    /// Clients are held up, or messages may be lost.
    Critical,
    /// They soon will be, if nobody does anything.
    Warning,
    /// Good to know.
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

/// Something that is wrong.
#[derive(Clone, Debug)]
struct Problem {
    kind: &'static str,
    severity: Severity,
    /// Type, virtual host (if it is in one) and name of what it is about.
    object: (&'static str, Option<String>, String),
    title: String,
    cause: String,
    next_step: String,
    /// Since when, in milliseconds since 1970, if that is known.
    since_ms: Option<u64>,
    /// Of two of a kind the one with more is worse.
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

/// The worst of each kind, and how many others there are.
fn worst(mut problems: Vec<Problem>) -> Vec<Value> {
    problems
        .sort_by(|one, other| (one.kind, one.severity, other.weight).cmp(&(other.kind, other.severity, one.weight)));
    let mut told = Vec::new();
    for of_kind in problems.chunk_by(|one, other| one.kind == other.kind) {
        told.extend(of_kind.iter().take(TOLD_OF_A_KIND).map(Problem::to_json));
        let more = of_kind.len().saturating_sub(TOLD_OF_A_KIND);
        if more > 0 {
            let first = &of_kind[TOLD_OF_A_KIND];
            let summary = Problem {
                object: ("cluster", None, String::new()),
                title: format!("{more} more: {}", first.title),
                cause: format!("{more} others have the same problem, and fewer messages"),
                ..first.clone()
            };
            told.push(summary.to_json());
        }
    }
    told
}

/// Bytes for people.
fn size(bytes: u64) -> String {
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

/// A queue as the tools take it.
fn arguments(vhost: &str, queue: &str) -> String {
    let quoted = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
    if vhost == "/" { quoted(queue) } else { format!("-p {} {}", quoted(vhost), quoted(queue)) }
}

impl Admin {
    /// What is wrong in the whole cluster, the worst first.
    pub async fn problems(&mut self) -> Vec<Value> {
        let mut all = self.own_problems().await;
        all.extend(worst(self.problems_of_cluster()));
        let asked_at_ms = clock::now_ms();
        let answers = self.ask_others(json!({"about": "problems"})).await;
        let answered_at_ms = clock::now_ms();
        let mut apart = Vec::new();
        for answer in answers {
            all.extend(answer["problems"].as_array().cloned().unwrap_or_default());
            let (Some(node), Some(now_ms)) = (answer["node"].as_str(), answer["now"].as_u64()) else { continue };
            let distance_ms = asked_at_ms.saturating_sub(now_ms).max(now_ms.saturating_sub(answered_at_ms));
            if distance_ms > CLOCK_TOLERANCE_MS {
                apart.push(clocks_apart(node, distance_ms));
            }
        }
        all.extend(worst(apart));
        let order = ["critical", "warning", "note"];
        all.sort_by_key(|problem| order.iter().position(|severity| problem["severity"] == *severity));
        all
    }

    /// What another node is answered.
    pub(crate) async fn answer_problems(&mut self) -> Value {
        let problems = self.own_problems().await;
        json!({"node": self.own_name(), "problems": problems, "now": clock::now_ms()})
    }

    /// What this node decides about.
    async fn own_problems(&mut self) -> Vec<Value> {
        let figures = self.own_queue_figures(None).await;
        let mut problems = self.problems_of_queues(&figures);
        problems.extend(self.problems_of_consumers().await);
        problems.extend(self.problems_of_node(&figures));
        worst(problems)
    }

    /// What this node sees of the others.
    fn problems_of_cluster(&self) -> Vec<Problem> {
        let cluster = self.node.cluster();
        let nodes = cluster.nodes();
        let mut problems: Vec<Problem> = nodes
            .iter()
            .filter(|node| !node.is_running)
            .map(|node| Problem {
                kind: "node_down",
                severity: Severity::Warning,
                object: ("node", None, node.name.clone()),
                title: format!("Node {} is down", node.name),
                cause: "It is stopped, or the other nodes cannot reach it".to_owned(),
                next_step: format!(
                    "Start it, or look at the network. If it is gone for good: rabbitmqctl forget_cluster_node {}",
                    node.name
                ),
                since_ms: None,
                weight: 0,
            })
            .collect();
        let has_no_leader = |shard: u32| cluster.view(shard_group(shard)).is_none_or(|view| view.leader.is_none());
        let leaderless: Vec<u32> =
            (0..self.node.settings().durable_shards).filter(|&shard| has_no_leader(shard)).collect();
        let cannot_declare = cluster.view(METADATA).is_none_or(|view| view.leader.is_none());
        if cannot_declare || !leaderless.is_empty() {
            let first = self.node.shards().durable_shard(0);
            let is_stopped = |shard: u32| shard.checked_sub(first).is_some_and(|shard| leaderless.contains(&shard));
            let vhosts = self.node.directory().vhosts();
            let queues: usize = vhosts
                .iter()
                .map(|vhost| vhost.read().queues().filter(|record| is_stopped(record.shard)).count())
                .sum();
            let running = nodes.iter().filter(|node| node.is_running).count();
            problems.push(Problem {
                kind: "quorum_lost",
                severity: Severity::Critical,
                object: ("cluster", None, self.node.cluster_name()),
                title: format!("{queues} durable queues have no leader"),
                cause: format!(
                    "{running} of {} nodes are connected to this one; a majority has to be there before messages are taken or delivered",
                    nodes.len()
                ),
                next_step: "Start the nodes that are down: rabbitmqctl cluster_status names them".to_owned(),
                since_ms: None,
                weight: 0,
            });
        }
        problems
    }
}

fn clocks_apart(node: &str, distance_ms: u64) -> Problem {
    let seconds = distance_ms as f64 / 1000.0;
    Problem {
        kind: "clocks_apart",
        severity: Severity::Warning,
        object: ("node", None, node.to_owned()),
        title: format!("The clock of {node} is {seconds:.1} s off"),
        cause: "Messages with a time to live expire earlier or later when another node leads their queue".to_owned(),
        next_step: "Have the machines keep their time by NTP: timedatectl status".to_owned(),
        since_ms: None,
        weight: distance_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_of_a_kind_are_told_and_the_others_counted() {
        let all = (0..100).map(|number| clocks_apart(&format!("n{number}"), 2000 + number)).collect();
        let told = worst(all);
        assert_eq!(told.len(), TOLD_OF_A_KIND + 1);
        assert_eq!(told[0]["object"]["name"], "n99");
        assert!(told[TOLD_OF_A_KIND]["title"].as_str().is_some_and(|title| title.starts_with("80 more: ")));
    }

    #[test]
    fn commands_can_be_pasted() {
        assert_eq!(arguments("/", "it's"), r"'it'\''s'");
        assert_eq!(arguments("v", "q"), "-p 'v' 'q'");
        assert_eq!((size(1023), size(1536)), ("1023 bytes".to_owned(), "1.5 KiB".to_owned()));
    }
}
