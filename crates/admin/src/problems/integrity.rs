//! Problems with the stored data of a node: corruption, recent repairs and a catch-up in progress.

use runtime::clock;
use serde_json::Value;

use super::{Problem, Severity, size};
use crate::Admin;
use crate::request::Request;

/// A repair is listed for this many milliseconds, because it can be the first sign of a failing disk.
const REPAIR_LISTED_MS: u64 = 24 * 3600 * 1000;
/// A loss is listed for this many milliseconds, so that it outlasts a long catch-up and a weekend.
const LOSS_LISTED_MS: u64 = 7 * 24 * 3600 * 1000;

/// The kind of problem for corruption that waits for a repair.
const CORRUPTION: &str = "corruption";

impl Admin {
    /// The name of each other node that responds, with its reports of corrupt data that waits for a repair.
    pub async fn corruption_on_others(&mut self) -> Vec<(String, Vec<Value>)> {
        let report = |answer: &Value| {
            let pending = answer["problems"].as_array()?.iter().filter(|problem| problem["kind"] == CORRUPTION);
            Some((answer["node"].as_str()?.to_owned(), pending.map(|problem| problem["cause"].clone()).collect()))
        };
        self.ask_others(&Request::Problems).await.iter().filter_map(report).collect()
    }

    pub(super) fn problems_of_stored_data(&self) -> Vec<Problem> {
        let (integrity, node) = (self.integrity(), self.own_name().unwrap_or_default());
        let problem = |kind, severity, title: String, cause: String, next_step: &str, since_ms| Problem {
            kind,
            severity,
            object: ("node", None, node.clone()),
            title,
            cause,
            next_step: next_step.to_owned(),
            since_ms,
            weight: 0,
        };
        let next_step = match self.node.peers().participants().len() {
            ..=1 => {
                "No other node has a copy of the data. Check the disk, and restore a backup if the messages are needed. \
                 To discard data that the disk cannot read, restart the node once with --accept-damage"
            }
            _ => {
                "The node repairs the file from another replica. Start all nodes that are down, and check the disk. If a read error \
                 is permanent and the repair does not finish, keep the data directory, and run `warrenmq ctl scrub --accept-loss` on each \
                 node that reports a read error. That discards the unreadable messages of which no replica has an intact copy; see \
                 \"Read errors\" in docs/data-integrity.md. A stream \
                 chunk that is corrupt on all replicas stays listed until retention removes it"
            }
        };
        let mut problems = Vec::new();
        for corruption in integrity.unrepaired() {
            let title = format!("Node {node} has corrupt data");
            let cause = format!("{}: {}", corruption.file.display(), corruption.detail);
            let next_step = match corruption.missing_space {
                0 => next_step.to_owned(),
                bytes => format!(
                    "The repair waits for disk space for a copy of the data. Free at least {} on the file system of the data \
                     directory, or enlarge it. The repair then continues automatically",
                    size(bytes)
                ),
            };
            problems.push(problem(
                CORRUPTION,
                Severity::Critical,
                title,
                cause,
                &next_step,
                Some(corruption.found_at_ms),
            ));
        }
        let has_skipped = self.node.peers().is_single_node() && self.node.store().segments().has_lost();
        let skipped = has_skipped.then(|| ("A read has skipped corrupt messages in a queue segment".to_owned(), None));
        let loss = integrity.last_loss().filter(|loss| loss.at_ms > clock::system_ms().saturating_sub(LOSS_LISTED_MS));
        problems.extend(loss.map(|loss| (loss.description, Some(loss.at_ms))).or(skipped).map(|(cause, since_ms)| {
            problem(
                "corruption_not_repaired",
                Severity::Warning,
                format!("Node {node} may have lost messages to corruption"),
                cause,
                "Check the disk. Read the corrupt or quarantined file with `warrenmq salvage`, or restore a backup. This problem is listed for up to seven days",
                since_ms,
            )
        }));
        let mut repaired = integrity.repaired();
        repaired
            .retain(|corruption| corruption.repaired_at_ms > Some(clock::system_ms().saturating_sub(REPAIR_LISTED_MS)));
        if let Some(last) = repaired.last() {
            problems.push(problem(
                "corruption_repaired",
                Severity::Note,
                format!("Node {node} has repaired corrupt data"),
                format!(
                    "Repairs in the last 24 hours: {}. The last was {}: {}",
                    repaired.len(),
                    last.file.display(),
                    last.detail
                ),
                "Check the disk: dmesg, smartctl -a. Verify all data of the node with: rabbitmqctl scrub",
                last.repaired_at_ms,
            ));
        }
        if let Some(remaining) = integrity.catch_up_remaining_bytes() {
            let received = size(integrity.counts().catch_up_received_bytes);
            problems.push(problem(
                "catch_up",
                Severity::Note,
                format!("Node {node} is fetching the data that it missed"),
                format!("It has received {received}, and about {} remain", size(remaining)),
                "Wait until it has finished. The setting catch_up.max_rate limits its speed",
                None,
            ));
        }
        problems
    }
}
