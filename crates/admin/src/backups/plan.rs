//! Checks a restore against the node's queues, and applies its definitions.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use backup::block::BLOCK_BYTES;
use backup::definitions::{items, reconcile};
use backup::protocol::{IfExists, Report, RestorePlan};
use backup::{QueueEntry, QueueKind};
use inboxes::FeatureLevel;
use queue::{Op, Reply};
use serde_json::Value;
use topology::QueueRecord;

use crate::Admin;

/// The most conflicts that an error names.
const MAX_LISTED_CONFLICTS: usize = 10;

impl Admin {
    /// The queue on this node that corresponds to an entry of the manifest.
    pub(super) fn target_of(&self, entry: &QueueEntry) -> Option<Arc<QueueRecord>> {
        let vhost = self.node.vhost(&entry.vhost)?;
        let topology = vhost.read();
        match entry.kind {
            QueueKind::Delayed(range) => topology.delays_of(&entry.name)?.get(usize::from(range)).cloned(),
            QueueKind::Queue | QueueKind::Stream => topology.find_queue(&entry.name).cloned(),
        }
    }

    /// Whether a queue can hold the messages of an entry.
    pub(super) fn is_compatible(&self, plan: &RestorePlan, entry: &QueueEntry, record: &QueueRecord) -> bool {
        self.node.shards().is_durable(record.shard)
            && (plan.is_import || record.id.is_stream() == (entry.kind == QueueKind::Stream))
    }

    /// The longest block that fits into a log entry.
    pub(super) fn max_block_bytes(&self) -> u64 {
        self.node.settings().max_message_bytes.saturating_add(BLOCK_BYTES as u64)
    }

    /// Resolves the conflicts with existing queues. Nothing changes if it fails on a conflict, or in a dry run.
    pub(super) async fn prepare_queues(&mut self, plan: &RestorePlan) -> anyhow::Result<Report> {
        plan.manifest.validate()?;
        if let Some(node) = self.node.cluster().member_below(FeatureLevel::RESTORE) {
            anyhow::bail!("node {node} runs a release that cannot restore backups, or has not connected yet");
        }
        let largest = plan.largest_block;
        ensure!(
            u64::from(largest) <= self.max_block_bytes(),
            "a message has about {largest} bytes; raise max_message_size"
        );
        ensure!(!self.node.alarms().is_disk_short(), "the disk alarm is set; free disk space first");
        self.read_barrier().await?;

        let entries = &plan.manifest.queues;
        let targets: Vec<_> = entries.iter().map(|entry| self.target_of(entry)).collect();
        let count = |record: &Arc<QueueRecord>| {
            let queue = record.id;
            (record.shard, move |token| Op::Count { queue, token })
        };
        let questions: Vec<_> = targets.iter().flatten().map(count).collect();
        let mut counts = self.link.ask(questions).await.into_iter();
        let (mut report, mut conflicts, mut replaced) = (Report::default(), Vec::new(), Vec::new());
        for (entry, target) in entries.iter().zip(targets) {
            let Some(record) = target else {
                ensure!(!plan.is_import, "{entry} does not exist; declare it first");
                report.accepted.push(entry.id);
                continue;
            };
            let messages = match counts.next().flatten().with_context(|| format!("{entry} does not respond"))? {
                _ if record.id.is_stream() => self.node.shards().stream(&record).status().messages,
                Reply::Counts(counts) => counts.ready + counts.unacked + counts.delayed,
                _ => 0,
            };
            let is_compatible = self.is_compatible(plan, entry, &record);
            let state = if is_compatible {
                format!("has {messages} messages")
            } else {
                "is transient or has another type".into()
            };
            match plan.if_exists {
                _ if is_compatible && messages == 0 => {}
                IfExists::Replace if record.exclusive_owner.is_none() => {
                    report.notes.push(format!("replacing {entry}, which {state}"));
                    replaced.push((entry, record));
                }
                IfExists::Skip => {
                    report.notes.push(format!("skipping {entry}, which {state}"));
                    continue;
                }
                _ if entry.live.0.is_empty() => continue,
                IfExists::Append if is_compatible && entry.kind != QueueKind::Stream => {
                    report.notes.push(format!("appending to {entry}, which {state}"));
                }
                _ => conflicts.push(format!("{entry} {state}")),
            }
            report.accepted.push(entry.id);
        }
        let more = conflicts.len().saturating_sub(MAX_LISTED_CONFLICTS);
        conflicts.truncate(MAX_LISTED_CONFLICTS);
        conflicts.extend((more > 0).then(|| format!("{more} more queues conflict")));
        ensure!(
            conflicts.is_empty(),
            "{}. Nothing has changed. Use --if-exists replace or skip, or append for a queue",
            conflicts.join("; ")
        );
        if !plan.is_dry_run {
            for (entry, record) in replaced {
                self.clear(entry, &record).await.with_context(|| format!("cannot replace {entry}"))?;
            }
        }
        Ok(report)
    }

    async fn clear(&mut self, entry: &QueueEntry, record: &QueueRecord) -> anyhow::Result<()> {
        if record.delays.is_some() {
            let queue = record.id;
            let purge = move |token| Op::Purge { queue, token: Some(token) };
            self.link.ask([(record.shard, purge)]).await.pop().flatten().context("its shard does not respond")?;
        } else {
            self.delete_queue(&entry.vhost, &entry.name, false, false).await?;
        }
        Ok(())
    }

    /// Removes the definitions that must not overwrite the node's. In a cluster without queues and exchanges, the backup's definitions
    /// take precedence, because the existing ones are those of a new installation.
    pub(super) fn reconcile_definitions(&self, document: &mut Value, if_exists: IfExists) -> Vec<String> {
        let existing = self.export_definitions();
        let is_empty = items(&existing, "queues").is_empty() && items(&existing, "exchanges").is_empty();
        reconcile(document, &existing, is_empty || if_exists == IfExists::Replace)
    }

    pub(super) async fn restore_definitions(&mut self, document: &Value, report: &mut Report) -> anyhow::Result<()> {
        let mut imported = self.import_document(document.clone()).await?;
        let unlisted = imported.failed - imported.problems.len();
        report.problems.append(&mut imported.problems);
        report.problems.extend((unlisted > 0).then(|| format!("{unlisted} more definitions")));
        report.notes.extend(imported.skipped.into_iter().map(|item| format!("skipped {item}")));
        Ok(())
    }
}
