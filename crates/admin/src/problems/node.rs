//! Problems of a node: maintenance mode, alarms, file descriptors and certificates.

use std::path::Path;

use queue::{Figures, QueueId};

use super::{Problem, Severity, size};
use crate::Admin;

/// The share of the file descriptor limit, in percent, from which a warning is reported.
const FILES_PERCENT: u64 = 80;
/// A certificate is reported if it expires within this many seconds.
const CERTIFICATE_WARNING_S: i64 = 30 * 24 * 3600;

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
        if self.node.is_in_maintenance() {
            problems.push(problem(
                "maintenance",
                Severity::Warning,
                format!("Node {node} is in maintenance mode"),
                "The node was drained or is shutting down, and accepts no clients".to_owned(),
                "When the maintenance is complete, run on that node: rabbitmq-upgrade revive".to_owned(),
            ));
        } else if self.node.are_listeners_suspended() {
            problems.push(problem(
                "listeners_suspended",
                Severity::Warning,
                format!("The listeners of node {node} are suspended"),
                "The node accepts no new clients since suspend_listeners was run".to_owned(),
                "Run on that node: rabbitmqctl resume_listeners".to_owned(),
            ));
        }
        let alarms = self.local_alarms();
        let (alarm_severity, alarm_effect) = match self.node.peers().is_standby(self.node.peers().me()) {
            true => (Severity::Warning, "The standby can fall behind"),
            false if self.node.peers().leaving().contains(&self.node.peers().me()) => {
                (Severity::Warning, "A removed node can fall behind")
            }
            false => (Severity::Critical, "Publishers are blocked"),
        };
        if alarms.contains(&"memory") {
            let largest = self.largest(figures, |figures| figures.bodies_in_memory);
            problems.push(problem(
                "memory_alarm",
                alarm_severity,
                format!("{alarm_effect}: memory alarm on node {node}"),
                format!(
                    "The node uses {} and its limit is {}. Messages use {}{largest}",
                    size(number("mem_used")),
                    size(number("mem_limit")),
                    size(number("mem_of_messages")),
                ),
                "Add consumers or purge unneeded queues. If the host has spare memory: rabbitmqctl set_vm_memory_high_watermark 0.7".to_owned(),
            ));
        }
        if alarms.contains(&"disk") {
            let on_disk = |figures: &Figures| figures.ready_bytes + figures.unacked_bytes;
            let largest = self.largest(figures, on_disk);
            let (free, limit) = (number("disk_free"), number("disk_free_limit"));
            let reason = if free >= limit && self.node.store().is_full() {
                "which is not enough for the next write-ahead log file or stream segment".to_owned()
            } else if free >= limit && self.node.alarms().room_above_working_space(free) == 0 {
                "which the write-ahead log needs as working space (a lower message_log.file_size needs less)".to_owned()
            } else {
                format!("and the limit is {}", size(limit))
            };
            let (store, dir) =
                (self.node.store(), own.get("db_dir").and_then(serde_json::Value::as_str).unwrap_or_default());
            let cannot_create_file = free >= limit && store.is_full();
            let (cause, next_step) = if cannot_create_file && platform::lacks_inodes(store.dir()) {
                (
                    "The file system has no free inodes, so the node cannot create files".to_owned(),
                    format!(
                        "Delete files on the file system of {dir}. Look for streams with many small segments: rabbitmqctl list_queues name segments"
                    ),
                )
            } else if cannot_create_file && store.streams().lacks_descriptor() {
                (
                    "The node has no free file descriptors, so it cannot open stream files".to_owned(),
                    "Raise the limit (LimitNOFILE in systemd, or ulimit -n) and restart the node".to_owned(),
                )
            } else {
                (
                    format!("Free disk space is {}, {reason}{largest}", size(free)),
                    format!(
                        "Free space on the file system of {dir}: delete other files, or consume the queued messages"
                    ),
                )
            };
            let title = format!("{alarm_effect}: disk alarm on node {node}");
            let next_step = format!("{next_step}{}{}", quarantine_advice(store.dir()), discarded_advice(store));
            problems.push(problem("disk_alarm", alarm_severity, title, cause, next_step));
        } else if self.node.store().log().awaits_space() {
            problems.push(problem(
                "no_space_for_message",
                Severity::Critical,
                format!("Node {node} has no disk space for a large message"),
                format!(
                    "Free disk space is {}. The replica of the message's shard waits, and cannot help to confirm messages",
                    size(number("disk_free"))
                ),
                "Free disk space on that node, or consume the message".to_owned(),
            ));
        } else if self.integrity().catch_up_lacks_space() {
            problems.push(problem(
                "no_space_for_catch_up",
                Severity::Critical,
                format!("Node {node} has no disk space for the messages that it has missed"),
                format!(
                    "Free disk space is {}. A replica cannot catch up, and cannot help to confirm messages",
                    size(number("disk_free"))
                ),
                "Free disk space on that node, or consume the queued messages".to_owned(),
            ));
        }
        if let Some(error) = self.integrity().catch_up_error() {
            problems.push(problem(
                "disk_error_in_catch_up",
                Severity::Critical,
                format!("A replica on node {node} cannot catch up because of disk errors"),
                format!("Its disk returns errors, so the node reports no room for shards: {error}"),
                "Check the disk with dmesg, and its free inodes with df -i. Repair or replace it, or remove the node from the cluster".to_owned(),
            ));
        }
        if alarms.contains(&"frozen disk") {
            problems.push(problem(
                "frozen_disk",
                Severity::Critical,
                format!("The disk of node {node} is not responding"),
                "A write has been pending for more than 5 seconds. This node cannot store messages until it completes"
                    .to_owned(),
                "Check the disk or the storage network: dmesg, iostat -x 1".to_owned(),
            ));
        }
        let (files, most) = (number("fd_used"), number("fd_total"));
        if most > 0 && files.saturating_mul(100) >= most.saturating_mul(FILES_PERCENT) {
            problems.push(problem(
                "file_descriptors",
                Severity::Warning,
                format!("Node {node} is near its file descriptor limit"),
                format!("{files} of {most} file descriptors are in use. Each connection needs one, and new connections are refused at the limit"),
                "Raise the limit (LimitNOFILE in systemd, or ulimit -n) and restart the node. List the connections with: rabbitmqctl list_connections".to_owned(),
            ));
        }
        let certificates = self.shared.certificates.lock().clone();
        for (listener, acceptor) in &certificates {
            let Some(ending) = acceptor.ending(CERTIFICATE_WARNING_S) else { continue };
            let ends = |name: &str| ending[name].as_array().and_then(|ends| ends.first()?.as_str().map(str::to_owned));
            let (file, end) = match ends("certfile_expires_on") {
                Some(end) => (&ending["certfile"], end),
                None => (&ending["cacertfile"], ends("cacertfile_expires_on").unwrap_or_default()),
            };
            let file = file.as_str().unwrap_or_default();
            problems.push(problem(
                "certificate",
                Severity::Warning,
                format!("A certificate of node {node} expires soon or is invalid"),
                format!("{file}, for {listener}: {end}"),
                "Replace the certificate file. The node reloads it without a restart".to_owned(),
            ));
        }
        problems
    }

    /// A sentence that names the queue with the most bytes, or an empty string.
    fn largest(&self, figures: &[(QueueId, Figures)], bytes: impl Fn(&Figures) -> u64) -> String {
        let largest = figures.iter().max_by_key(|(_, figures)| bytes(figures));
        let found = largest.filter(|(_, figures)| bytes(figures) > 0).and_then(|(queue, figures)| {
            let vhost = self.node.directory().vhost_of(*queue)?;
            let name = vhost.read().find_queue_by_id(*queue)?.name.to_string();
            Some(format!(
                ". The largest queue is '{name}' in vhost '{}', with {} in {} messages",
                vhost.name(),
                size(bytes(figures)),
                figures.counts.ready + figures.counts.unacked
            ))
        });
        found.unwrap_or_default()
    }
}

/// A sentence that names the saved messages of a data directory, or an empty string.
fn discarded_advice(store: &durable::Store) -> String {
    match shards::discarded::directory_bytes(store) {
        0 => String::new(),
        bytes => {
            format!(". The directory discarded has {} of saved messages. Import them or move them away", size(bytes))
        }
    }
}

/// Sentences that name the quarantined files of a data directory, or an empty string.
fn quarantine_advice(dir: &Path) -> String {
    let mut quarantines = durable::rejoin::quarantines(dir);
    let segments = durable::rejoin::quarantined_stream_segments(dir);
    let scrub =
        if segments.is_empty() { "" } else { ". Delete a .damaged file only after `rabbitmqctl scrub` has succeeded" };
    quarantines.extend(segments);
    let listed: Vec<String> = quarantines.iter().map(|(name, bytes)| format!("{name} ({})", size(*bytes))).collect();
    if listed.is_empty() {
        return String::new();
    }
    format!(
        ". The data directory has files from before a repair: {}. Delete them if the other nodes are healthy, were not restored \
         from older copies, and have not run `recover_shard`. Otherwise move them to another file system{scrub}",
        listed.join(", ")
    )
}
