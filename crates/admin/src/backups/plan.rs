//! Checks a restore against the node's queues, and applies its definitions. All checks precede the first change.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use backup::block::BLOCK_BYTES;
use backup::definitions::{
    describe_cluster_rename, describe_extra_access, describe_extra_users, describe_queue_change, items,
    keep_cluster_name, keep_default_queue_types, reconcile, withhold_link_changes,
};
use backup::protocol::{IfExists, Report, RestorePlan};
use backup::{QueueEntry, QueueKind};
use inboxes::FeatureLevel;
use queue::{Counts, Op, Reply};
use serde_json::Value;
use shovel::STOPPED;
use topology::QueueRecord;

use super::live_queues::LiveQueues;
use super::merged_policies::restrict_to_merge;
use super::mqtt_sessions::MqttPlan;
use super::pending_definitions::default_binding;
use super::record::{Claim, Incomplete, Progress};
use super::replacement::Replaced;
use crate::Admin;
use crate::definitions::VhostDefaults;
use crate::parameters::check_relaxed;

/// The most conflicts that an error names.
const MAX_LISTED_CONFLICTS: usize = 10;

/// The value of [`Progress::backup`] for a plan. An import has none, and cannot be resumed.
pub(super) fn backup_id(plan: &RestorePlan) -> Option<String> {
    let backup::Manifest { cluster_id, created_ms, .. } = &plan.manifest;
    (!plan.is_import).then(|| format!("{:08x}-{created_ms}", crc32c::crc32c(cluster_id.as_bytes())))
}

/// The queues of a definitions document, by virtual host and name.
pub(super) fn queues_of(document: &Value) -> BTreeMap<(&str, &str), &Value> {
    let queues = items(document, "queues").iter();
    queues.filter_map(|queue| Some(((queue["vhost"].as_str()?, queue["name"].as_str()?), queue))).collect()
}

pub(super) fn total(counts: &Counts) -> u64 {
    counts.ready + counts.unacked + counts.delayed
}

impl Admin {
    /// The queue on this node that corresponds to an entry of the manifest.
    pub(super) fn target_of(&self, plan: &RestorePlan, entry: &QueueEntry) -> Option<Arc<QueueRecord>> {
        let vhost = self.node.vhost(&entry.vhost)?;
        let topology = vhost.read();
        match entry.kind {
            QueueKind::Delayed(range) => topology.delays_of(&entry.name)?.get(usize::from(range)).cloned(),
            QueueKind::Queue | QueueKind::Stream => {
                let delayed = || topology.delays_of(&entry.name).filter(|_| plan.is_import)?.first();
                topology.find_queue(&entry.name).or_else(delayed).cloned()
            }
        }
    }

    /// Whether a queue can hold the messages of an entry.
    pub(super) fn is_compatible(&self, plan: &RestorePlan, entry: &QueueEntry, record: &QueueRecord) -> bool {
        record.location.is_durable() && (plan.is_import || record.id.is_stream() == (entry.kind == QueueKind::Stream))
    }

    /// The longest block that this node accepts. A stream chunk can hold many messages, so `max_message_size` does not
    /// bound it. A plan with a stream therefore gets at least the limit that every cluster can replicate.
    pub(super) fn max_block_bytes(&self, plan: &RestorePlan) -> u64 {
        let has_chunks = plan.manifest.queues.iter().any(|it| it.kind == QueueKind::Stream && !it.live.is_empty());
        let chunk_bytes = if has_chunks { replication::MAX_MESSAGE_BYTES } else { 0 };
        self.node.settings().max_message_bytes.max(chunk_bytes).saturating_add(BLOCK_BYTES as u64)
    }

    /// Checks what does not depend on the node's queues.
    pub(super) fn check_plan(&self, plan: &RestorePlan) -> anyhow::Result<()> {
        plan.manifest.validate()?;
        if let Some(node) = self.node.peers().member_below(FeatureLevel::RESTORE) {
            anyhow::bail!("node {node} runs a release that cannot restore backups, or has not connected yet");
        }
        let parameters = items(&plan.manifest.definitions, "parameters");
        let has_stopped_link = parameters.iter().any(|parameter| parameter["value"][STOPPED] == true);
        check_relaxed(&self.node, has_stopped_link.then_some(STOPPED))?;
        let largest = plan.largest_block;
        ensure!(
            u64::from(largest) <= self.max_block_bytes(plan),
            "a message has about {largest} bytes; raise max_message_size"
        );
        ensure!(!self.node.alarms().is_disk_short(), "the disk alarm is set; free disk space first");
        Ok(())
    }

    /// Decides about each queue, and changes nothing. `existing` has the node's definitions.
    pub(super) async fn plan_queues<'a>(
        &mut self,
        plan: &'a RestorePlan,
        existing: &Value,
        incomplete: &Incomplete,
        mqtt: &MqttPlan,
    ) -> anyhow::Result<(Report, Replaced<'a>, LiveQueues)> {
        let (current, wanted, backup) = (queues_of(existing), queues_of(&plan.manifest.definitions), backup_id(plan));
        let (omitted, entries): (Vec<_>, Vec<_>) =
            plan.manifest.queues.iter().partition(|it| mqtt.withheld.contains_key(&it.id));
        let stream_consumers = self.count_stream_consumers(plan).await;
        let targets: Vec<_> = entries.iter().map(|entry| self.target_of(plan, entry)).collect();
        let count = |record: &Arc<QueueRecord>| {
            let queue = record.id;
            (self.node.shards().slot(record), move |token| Op::Count { queue, token })
        };
        let questions: Vec<_> = targets.iter().flatten().map(count).collect();
        let mut replies = self.link.ask(questions).await.into_iter();
        // The messages of a delayed exchange move between its internal queues, so they are counted together.
        let (mut all_counts, mut delayed) = (Vec::new(), BTreeMap::<_, u64>::new());
        for (entry, _) in entries.iter().zip(&targets).filter(|(_, target)| target.is_some()) {
            let counts = match replies.next().flatten().with_context(|| format!("{entry} does not respond"))? {
                Reply::Counts(counts) => counts,
                _ => Counts::default(),
            };
            if let QueueKind::Delayed(_) = entry.kind {
                *delayed.entry((entry.vhost.as_str(), entry.name.as_str())).or_default() += total(&counts);
            }
            all_counts.push(counts);
        }
        let mut counts = all_counts.into_iter();
        // What will fail after the first change. A real restore reports these itself.
        let mut obstacles = Vec::new();
        let has_remote_interruption =
            self.nodes_with_pending_definitions().any(|node| node != self.node.settings().node_name);
        let (mut report, mut conflicts, mut replaced) = (Report::default(), Vec::new(), Replaced::default());
        // The modes that resolve all conflicts so far.
        let mut modes = vec!["replace", "skip", "merge", "append"];
        let (mut live, recorded) = (self.live_queues(plan, incomplete), self.pending_bindings());
        for entry in omitted {
            report.omit(plan.if_exists, format!("{entry}, {}", mqtt.withheld[&entry.id]));
        }
        for (entry, target) in entries.iter().copied().zip(targets) {
            let Some(record) = target else {
                ensure!(!plan.is_import, "{entry} does not exist; declare it first");
                let is_taken =
                    || self.node.vhost(&entry.vhost).is_some_and(|it| it.read().find_exchange(&entry.name).is_some());
                if matches!(entry.kind, QueueKind::Delayed(_)) && !entry.live.is_empty() && is_taken() {
                    obstacles.push(format!("{entry} exists with another type; delete it first"));
                }
                if let Some(definition) = wanted.get(&(entry.vhost.as_str(), entry.name.as_str()))
                    && self.has_vhost(&entry.vhost)
                    && let Err(error) = self.check_queue_definition(definition)
                {
                    obstacles.push(format!("{entry} cannot be declared: {error}"));
                }
                report.accepted.push(entry.id);
                continue;
            };
            ensure!(
                !(plan.has_ordinary_messages && record.delays.is_some()),
                "'{}' is a delayed exchange, which takes only its own discarded messages. Nothing has changed",
                entry.name.escape_debug()
            );
            let (counts, key) = (counts.next().unwrap_or_default(), (entry.vhost.as_str(), entry.name.as_str()));
            let messages = match entry.kind {
                _ if record.id.is_stream() => self.stream_status(&record).await?.messages,
                QueueKind::Delayed(_) => delayed[&key],
                QueueKind::Queue | QueueKind::Stream => total(&counts),
            };
            let (id, is_compatible) = (record.id, self.is_compatible(plan, entry, &record));
            let consumers = u64::from(counts.consumers) + stream_consumers.get(&entry.id).unwrap_or(&0);
            live.note_existing(&entry.vhost, consumers);
            let state = if is_compatible {
                format!("has {messages} messages and {consumers} consumers")
            } else {
                "is transient or has another type".into()
            };
            let progress = incomplete.get(&record.id.0).filter(|progress| Some(&progress.backup) == backup.as_ref());
            if progress.is_some() {
                live.note_resumed(&entry.vhost);
            }
            // An empty queue without consumers may have been purged, so it gets all messages again.
            let is_continued = |progress: &&Progress| {
                (progress.is_replace || plan.if_exists != IfExists::Replace) && (messages > 0 || counts.consumers > 0)
            };
            let resume_from = progress.filter(is_continued).and_then(|progress| progress.next);
            let is_in_use = consumers > 0 && plan.if_exists == IfExists::Skip;
            // Batches of a restore on an unreachable node can still arrive. A recreated queue rejects them.
            let has_unknown_progress = incomplete.get(&record.id.0).is_some_and(|progress| progress.next.is_none());
            // Its last purge or recreation can arrive too. An empty queue with another definition keeps that definition.
            let may_be_cleared = has_remote_interruption && current.get(&key) == wanted.get(&key);
            // An interrupted restore has selected the queue for recreation, and it still has another definition.
            let is_redeclared =
                current.get(&key) != wanted.get(&key) && recorded.contains(&default_binding(entry).to_string());
            let needs_new_id =
                (has_unknown_progress || may_be_cleared || is_redeclared) && plan.if_exists == IfExists::Replace;
            match plan.if_exists {
                _ if let Some(next) = resume_from => {
                    report.notes.push(format!("completing {entry} after an interrupted restore"));
                    report.resume_from.insert(entry.id, next);
                }
                _ if is_compatible && messages == 0 && !is_in_use && !needs_new_id => {}
                IfExists::Replace if record.exclusive_owner.is_none() => {
                    report.notes.push(format!("replacing {entry}, which {state}"));
                    let is_idle = counts.consumers == 0 && counts.ready == messages && !record.id.is_stream();
                    let is_unchanged = is_compatible && current.get(&key) == wanted.get(&key);
                    let is_of_session = is_compatible
                        && !record.id.is_stream()
                        && mqtt.session_queues.contains(&[key.0.into(), key.1.into()]);
                    if record.delays.is_some() || is_of_session || is_unchanged && is_idle && !needs_new_id {
                        replaced.purged.push((entry, record));
                    } else {
                        let definition =
                            wanted.get(&key).with_context(|| format!("the backup does not define {entry}"))?;
                        let note = self.check_recreation(entry, &record, definition)?;
                        if let Some(change) = current.get(&key).and_then(|it| describe_queue_change(it, definition)) {
                            report.notes.push(format!(
                                "warning: {entry} differs from the backup, and gets the definition of the backup. {change}"
                            ));
                        }
                        report.notes.extend(note);
                        replaced.recreated.push(entry);
                    }
                }
                IfExists::Fail | IfExists::Skip if progress.is_some() => {
                    let remedies = if record.id.is_stream() { &["replace"][..] } else { &["replace", "append"] };
                    modes.retain(|mode| remedies.contains(mode));
                    conflicts.push(format!(
                        "{entry} has an unknown part of this backup's messages, which only {} completes",
                        remedies.join(" or ")
                    ));
                }
                IfExists::Skip => {
                    report.notes.push(format!("skipping {entry}, which {state}"));
                    continue;
                }
                _ if entry.live.0.is_empty() => continue,
                IfExists::Append | IfExists::Merge if is_compatible && entry.kind != QueueKind::Stream => {
                    report.notes.push(format!("appending to {entry}, which {state}"));
                }
                IfExists::Merge => {
                    report.problems.push(format!("the messages of {entry}, which {state}"));
                    continue;
                }
                _ => {
                    modes.retain(|mode| match *mode {
                        "replace" => record.exclusive_owner.is_none(),
                        "append" => is_compatible && entry.kind != QueueKind::Stream,
                        "skip" => progress.is_none(),
                        _ => true,
                    });
                    conflicts.push(format!("{entry} {state}"));
                }
            }
            live.note_filled(id, messages, consumers, progress.is_some());
            report.accepted.push(entry.id);
        }
        let more = conflicts.len().saturating_sub(MAX_LISTED_CONFLICTS);
        conflicts.truncate(MAX_LISTED_CONFLICTS);
        conflicts.extend((more > 0).then(|| format!("{more} more queues conflict")));
        let advice = match modes.is_empty() {
            true => "Restore".to_owned(),
            false => format!("Use --if-exists {}, or restore", modes.join(" or ")),
        };
        ensure!(
            conflicts.is_empty(),
            "{}. Nothing has changed. {advice} the queues separately with --queue",
            conflicts.join("; ")
        );
        obstacles.extend(self.exceeded_queue_limit(plan, &current).map(|limit| format!("{limit}; raise it first")));
        if !replaced.recreated.is_empty() || !replaced.purged.is_empty() {
            obstacles.extend(
                self.node.alarms().block_publishers().then(|| "a resource alarm is set; clear it first".into()),
            );
            ensure!(obstacles.is_empty(), "{}. Nothing has changed", obstacles.join(". "));
        }
        if plan.is_dry_run {
            report.problems.extend(obstacles.iter().map(|obstacle| format!("some queues, because {obstacle}")));
        }
        Ok((report, replaced, live))
    }

    /// Describes a queue limit under which the queues of the plan cannot all be declared.
    fn exceeded_queue_limit(&self, plan: &RestorePlan, current: &BTreeMap<(&str, &str), &Value>) -> Option<String> {
        let document = &plan.manifest.definitions;
        // The number of new queues, for each virtual host in which a queue is declared.
        let mut added: BTreeMap<&str, u64> = BTreeMap::new();
        for (vhost, _) in queues_of(document).into_keys().filter(|key| !current.contains_key(key)) {
            *added.entry(vhost).or_default() += 1;
        }
        let total = self.node.directory().queue_count() + added.values().sum::<u64>();
        if let Some(limit) = self.node.settings().limits.queues.filter(|limit| !added.is_empty() && total > *limit) {
            return Some(format!("the cluster would have {total} queues, and its limit is {limit}"));
        }
        let limits = items(document, "parameters").iter().filter(|it| it["component"] == metadata::VHOST_LIMITS);
        let overwritten: BTreeMap<_, _> = (limits.filter(|_| plan.if_exists == IfExists::Replace))
            .filter_map(|it| Some((it["vhost"].as_str()?, it["value"]["max-queues"].as_u64())))
            .collect();
        added.into_iter().find_map(|(name, added)| {
            let vhost = self.node.vhost(name)?;
            let (total, current) = (vhost.read().queue_count() as u64 + added, vhost.limits().max_queues?);
            let limit = overwritten.get(name).copied().unwrap_or(Some(current)).filter(|limit| total > *limit)?;
            Some(format!(
                "vhost '{}' would have {total} queues, and its max-queues limit is {limit}",
                name.escape_debug()
            ))
        })
    }

    /// Removes the definitions that must not overwrite the node's. In a cluster without queues and exchanges, the backup's definitions
    /// take precedence, because the existing ones are those of a new installation. Returns the bindings that a repetition must create
    /// whatever it finds.
    pub(super) async fn reconcile_definitions(
        &mut self,
        document: &mut Value,
        mut existing: Value,
        replaced: &Replaced<'_>,
        live: &LiveQueues,
        plan: &RestorePlan,
        report: &mut Report,
    ) -> anyhow::Result<Vec<Value>> {
        let if_exists = plan.if_exists;
        let is_empty = self.node.directory().queue_count() == 0 && items(&existing, "exchanges").is_empty();
        let may_overwrite =
            (is_empty && if_exists != IfExists::Merge || if_exists == IfExists::Replace) && !plan.selects_queues;
        let cluster_name = self.node.cluster_name();
        if !is_empty {
            report.notes.extend(keep_cluster_name(document, &existing, &cluster_name));
            for link in withhold_link_changes(document, &existing) {
                if may_overwrite {
                    report.problems.push(format!(
                        "{link}, which stays active with its current definition; delete it first, or use --no-links"
                    ));
                } else {
                    report.notes.push(format!("warning: the existing {link} stays active with its current definition"));
                }
            }
        }
        let recreated = replaced.recreated_names();
        if let Some(queues) = existing["queues"].as_array_mut() {
            queues.retain(|it| {
                !it["vhost"].as_str().zip(it["name"].as_str()).is_some_and(|key| recreated.contains(&key))
            });
        }
        if may_overwrite {
            report.notes.extend(keep_default_queue_types(document, &existing, self.default_queue_type()));
        }
        let is_of_other_cluster = plan.manifest.cluster_id != self.cluster_id();
        let is_new_installation = is_empty && is_of_other_cluster;
        if is_of_other_cluster {
            report.notes.extend(describe_extra_access(document, &existing));
        }
        if is_new_installation {
            report.notes.extend(describe_extra_users(document, &existing));
        }
        report.notes.extend(reconcile(document, &existing, may_overwrite));
        replaced.add_broker_bindings(document, &existing);
        let purged = replaced.purged.iter().filter(|(entry, _)| entry.kind == QueueKind::Queue);
        let emptied = purged.map(|(entry, _)| (entry.vhost.as_str(), entry.name.as_str())).chain(recreated).collect();
        if if_exists == IfExists::Merge {
            report.problems.extend(restrict_to_merge(document, &plan.policies, &existing));
            // Any definition of the cluster can end their route.
            let is_routed_later = |it: &&QueueEntry| {
                !it.live.0.is_empty()
                    && (it.dead_letters || matches!(it.kind, QueueKind::Delayed(_)))
                    && self.node.vhost(&it.vhost).is_some()
            };
            let describe = |entry| format!("the messages of {entry}, if their later route in this cluster drops them");
            report.at_risk.extend(plan.manifest.queues.iter().filter(is_routed_later).map(describe));
        }
        if is_of_other_cluster {
            let backup::Manifest { definitions, cluster_name: original, .. } = &plan.manifest;
            report.notes.extend(describe_cluster_rename(definitions, document, original, &cluster_name));
        }
        self.check_restored_topic_permissions(document)?;
        let bindings = self.protect_live_messages(plan, document, &emptied, live, report).await?;
        // A new installation has no live queues in a repetition either, and its backup can have very many bindings.
        let mut bindings = if is_new_installation { Vec::new() } else { bindings };
        bindings.extend(replaced.recreated.iter().map(|entry| default_binding(entry)));
        self.protect_live_clients(plan, document, live, report);
        if !plan.omits_users {
            report.notes.extend(self.describe_default_access(document)?);
        }
        if if_exists != IfExists::Merge && (!is_new_installation || plan.is_dry_run) {
            let mut missing = document.clone();
            reconcile(&mut missing, &existing, false);
            let added = restrict_to_merge(&mut missing, &plan.policies, &existing).into_iter();
            report.notes.extend(added.map(|item| format!("adding {item}, which can affect existing queues or access")));
        }
        Ok(bindings)
    }

    pub(super) async fn restore_definitions(
        &mut self,
        claim: &Claim,
        plan: &RestorePlan,
        document: &Value,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        claim.check().await?;
        // A default policy or limit that was changed before the backup could drop restored messages or refuse queues.
        let defaults = if plan.omits_users { VhostDefaults::None } else { VhostDefaults::Users };
        let mut imported = self.import_document(document.clone(), defaults).await?;
        let unlisted = imported.failed - imported.problems.len();
        report.problems.append(&mut imported.problems);
        report.problems.extend((unlisted > 0).then(|| format!("{unlisted} more definitions")));
        report.notes.extend(imported.skipped.into_iter().map(|item| format!("skipped {item}")));
        Ok(())
    }
}
