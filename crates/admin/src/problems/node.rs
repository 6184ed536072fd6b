//! A node that is short of something, or soon will be.

use queue::{Figures, QueueId};

use super::{Problem, Severity, size};
use crate::Admin;

/// Of the files that the process may have, this part in percent may be open.
const FILES_PERCENT: u64 = 80;
/// A certificate that ends within this time, in seconds, is told of: a month.
const CERTIFICATE_ENDS_S: i64 = 30 * 24 * 3600;

impl Admin {
    pub(super) fn problems_of_node(&self, figures: &[(QueueId, Figures)]) -> Vec<Problem> {
        let own = self.own_figures();
        let number = |name: &str| own.get(name).and_then(serde_json::Value::as_u64).unwrap_or(0);
        let node = self.own_name().unwrap_or_default();
        let problem = |kind, severity, title: String, cause: String, next_step: String| Problem {
            kind,
            severity,
            object: ("node", None, node.clone()),
            title,
            cause,
            next_step,
            since_ms: None,
            weight: 0,
        };
        let mut problems = Vec::new();
        let alarms = self.local_alarms();
        if alarms.contains(&"memory") {
            let largest = self.largest(figures, |figures| figures.bodies_in_memory);
            problems.push(problem(
                "memory_alarm",
                Severity::Critical,
                format!("Publishers are blocked: node {node} is short of memory"),
                format!(
                    "It uses {} of the {} that it may; messages take {}{largest}",
                    size(number("mem_used")),
                    size(number("mem_limit")),
                    size(number("mem_of_messages")),
                ),
                "Have consumers empty the queues, or purge what nobody needs. If the machine has more: rabbitmqctl set_vm_memory_high_watermark 0.7".to_owned(),
            ));
        }
        if alarms.contains(&"disk") {
            let on_disk = |figures: &Figures| figures.ready_bytes + figures.unacked_bytes;
            let largest = self.largest(figures, on_disk);
            problems.push(problem(
                "disk_alarm",
                Severity::Critical,
                format!("Publishers are blocked: node {node} is short of disk space"),
                format!(
                    "{} are free, and {} have to be{largest}",
                    size(number("disk_free")),
                    size(number("disk_free_limit"))
                ),
                format!(
                    "Make room on the disk of {}: delete other files, or have consumers empty the queues",
                    own.get("db_dir").and_then(serde_json::Value::as_str).unwrap_or_default()
                ),
            ));
        }
        if alarms.contains(&"frozen disk") {
            problems.push(problem(
                "frozen_disk",
                Severity::Critical,
                format!("The disk of node {node} does not answer"),
                "Writes have been on their way for more than 5 seconds: nothing durable is confirmed meanwhile"
                    .to_owned(),
                "Look at the machine's disk, or at the network to it: dmesg, iostat -x 1".to_owned(),
            ));
        }
        let (files, most) = (number("fd_used"), number("fd_total"));
        if most > 0 && files.saturating_mul(100) >= most.saturating_mul(FILES_PERCENT) {
            problems.push(problem(
                "file_descriptors",
                Severity::Warning,
                format!("Node {node} has nearly all files open that it may"),
                format!("{files} of {most}: each connection takes one, and new ones are refused when none is left"),
                "Raise the limit, LimitNOFILE in the unit of systemd or ulimit -n, and restart the node. See who is connected: rabbitmqctl list_connections".to_owned(),
            ));
        }
        for (listener, acceptor) in self.shared.certificates.get().into_iter().flatten() {
            let Some(ending) = acceptor.ending(CERTIFICATE_ENDS_S) else { continue };
            let ends = |name: &str| ending[name].as_array().and_then(|ends| ends.first()?.as_str().map(str::to_owned));
            let (file, end) = match ends("certfile_expires_on") {
                Some(end) => (&ending["certfile"], end),
                None => (&ending["cacertfile"], ends("cacertfile_expires_on").unwrap_or_default()),
            };
            let file = file.as_str().unwrap_or_default();
            problems.push(problem(
                "certificate",
                Severity::Warning,
                format!("A certificate of node {node} ends soon, or does not count"),
                format!("{file}, for {listener}: {end}"),
                "Put a new one in its place: the node reads it by itself, without a restart".to_owned(),
            ));
        }
        problems
    }

    /// The queue that has most of something, for the end of a sentence.
    fn largest(&self, figures: &[(QueueId, Figures)], bytes: impl Fn(&Figures) -> u64) -> String {
        let largest = figures.iter().max_by_key(|(_, figures)| bytes(figures));
        let found = largest.filter(|(_, figures)| bytes(figures) > 0).and_then(|(queue, figures)| {
            let vhost = self.node.directory().vhost_of(*queue)?;
            let name = vhost.read().find_queue_by_id(*queue)?.name.to_string();
            Some(format!(
                ". Most are in queue '{name}' in vhost '{}': {} in {} messages",
                vhost.name(),
                size(bytes(figures)),
                figures.counts.ready + figures.counts.unacked
            ))
        });
        found.unwrap_or_default()
    }
}
