//! A failed or incomplete backup, a running restore, and the queues that an interrupted one has left incomplete.

use runtime::clock;
use serde_json::Value;

use super::{Problem, Severity};
use crate::Admin;

/// How long the result of a backup is a problem. A daily job renews it in time, and that of a single attempt ends.
const BACKUP_PROBLEM_MS: u64 = 48 * 3_600_000;

impl Admin {
    pub(super) fn problems_of_backups(&self) -> Option<Problem> {
        let status = self.backup_status();
        let problem = |kind, record: &Value, title: &str, cause: String, next_step: &str| {
            let since_ms =
                record["time"].as_u64().filter(|time| clock::now_ms().saturating_sub(*time) < BACKUP_PROBLEM_MS)?;
            let (object, since_ms) = (("node", None, record["node"].as_str()?.to_owned()), Some(since_ms));
            let (title, next_step) = (title.to_owned(), next_step.to_owned());
            Some(Problem { kind, severity: Severity::Warning, object, title, cause, next_step, since_ms, weight: 0 })
        };
        let (stored, failure) = (&status["last_stored"], &status["last_failure"]);
        if let Some(error) = failure["error"].as_str() {
            let next_step = "Read the output of `warrenmq backup`, and repeat it";
            return problem("backup_failed", failure, "The last backup has failed", error.to_owned(), next_step);
        }
        let missing = stored["missing_messages"].as_u64().filter(|missing| *missing > 0)?;
        let (cause, next_step) =
            (format!("{missing} messages are corrupt on this node"), "Keep older backups, and back up on another node");
        problem("backup_incomplete", stored, "The last backup is incomplete", cause, next_step)
    }

    pub(super) fn problems_of_restores(&self) -> Vec<Problem> {
        if let Some(node) = self.restoring_node() {
            return vec![Problem {
                kind: "restore_running",
                severity: Severity::Note,
                title: format!("A restore is running on node {node}"),
                object: ("node", None, node),
                cause: "Queues have only part of their messages until it ends".to_owned(),
                next_step: "Keep clients away from the restored queues".to_owned(),
                since_ms: None,
                weight: 0,
            }];
        }
        let problem = |queue| {
            let (vhost, record) =
                self.node.directory().vhost_of(queue).zip(self.node.directory().queue_record(queue))?;
            Some(Problem {
                kind: "restore_interrupted",
                severity: Severity::Critical,
                object: ("queue", Some(vhost.name().to_owned()), record.name.to_string()),
                title: format!("Queue '{}' may lack messages of its backup", record.name),
                cause: "A restore was interrupted".to_owned(),
                next_step: "Repeat the `warrenmq restore` command. Replacing or deleting the queue also clears this problem, but removes \
                            the messages that clients have published to it".to_owned(),
                since_ms: None,
                weight: 0,
            })
        };
        let of_definitions = self.nodes_with_pending_definitions().next().map(|node| Problem {
            kind: "restore_interrupted",
            severity: Severity::Critical,
            object: ("node", None, node),
            title: "Queues, bindings and messages of a backup may be missing".to_owned(),
            cause: "A restore was interrupted while it changed definitions".to_owned(),
            next_step: "Repeat the `warrenmq restore` command".to_owned(),
            since_ms: None,
            weight: 0,
        });
        self.incompletely_restored().filter_map(problem).chain(of_definitions).collect()
    }
}
