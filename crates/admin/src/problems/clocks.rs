//! Clocks that differ from those of the other nodes.

use replication::{CLOCK_TOLERANCE_MS, ClockStatus};

use super::{Problem, Severity};
use crate::Admin;

impl Admin {
    /// The problems of this node's system clock and cluster time.
    pub(super) fn problems_of_clock(&self) -> Vec<Problem> {
        let ClockStatus { skew_ms, uncertainty_ms, lead_ms, is_outlier } = self.node.time().clock_status();
        let node = self.own_name().unwrap_or_default();
        let mut problems = Vec::new();
        if skew_ms > CLOCK_TOLERANCE_MS {
            let avoids = if is_outlier { ", and it transfers its leadership to other nodes" } else { "" };
            let cause = format!("The node uses the time of the majority for TTLs, delays and retention{avoids}");
            problems.push(Problem { cause, ..clocks_apart(&node, skew_ms) });
        }
        if uncertainty_ms > 0 {
            problems.push(Problem {
                title: format!("Node {node} sees clocks that differ by {}", seconds(uncertainty_ms)),
                cause: "No majority of the nodes agrees on the time, so TTLs and delays are longer by the difference"
                    .to_owned(),
                ..clocks_apart(&node, uncertainty_ms)
            });
        }
        if lead_ms > CLOCK_TOLERANCE_MS {
            problems.push(Problem {
                kind: "cluster_time_ahead",
                title: format!("The cluster time of node {node} is {} ahead of the system clocks", seconds(lead_ms)),
                cause: "The system clocks were set back, and the cluster time does not step back".to_owned(),
                next_step:
                    "If the system clocks are correct, stop all nodes that have this problem and then start them"
                        .to_owned(),
                ..clocks_apart(&node, lead_ms)
            });
        }
        problems
    }
}

pub(super) fn clocks_apart(node: &str, distance_ms: u64) -> Problem {
    Problem {
        kind: "clocks_apart",
        severity: Severity::Warning,
        object: ("node", None, node.to_owned()),
        title: format!("The clock of node {node} differs by {}", seconds(distance_ms)),
        cause: "Messages with a TTL expire too early or too late when their queue's leader changes".to_owned(),
        next_step: "Synchronize the clocks with NTP. Check with: timedatectl status".to_owned(),
        since_ms: None,
        weight: distance_ms,
    }
}

fn seconds(ms: u64) -> String {
    format!("{:.1} s", ms as f64 / 1000.0)
}
