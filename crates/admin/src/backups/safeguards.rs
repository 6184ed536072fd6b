//! Keeps a restore from harming what it was not asked to replace: the disks, and the messages of other queues.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use backup::QueueEntry;
use backup::protocol::{IfExists, Report, RestorePlan};
use queue::Overflow;
use serde_json::Value;
use topology::policy::{Author, OPERATOR_POLICY, Policy};
use topology::{DestinationKind, QueueRecord, Topology};

use crate::Admin;

/// The policy keys that remove messages from a queue.
const REMOVING_KEYS: [&str; 6] =
    ["message-ttl", "expires", "max-length", "max-length-bytes", "max-age", "delivery-limit"];

/// The policy that an item of a definitions document defines, if it can remove messages.
fn removing_policy(section: &str, item: &Value) -> Option<Policy> {
    let (value, author) = match section {
        "policies" => {
            let mut fields = item.as_object()?.clone();
            fields.retain(|key, _| matches!(key.as_str(), "pattern" | "apply-to" | "definition"));
            (fields.into(), Author::User)
        }
        _ if item["component"] == OPERATOR_POLICY => (item["value"].clone(), Author::Operator),
        _ => return None,
    };
    let policy = Policy::from_value(item["name"].as_str()?, &value, author).ok()?;
    REMOVING_KEYS.iter().any(|key| policy.definition().contains_key(*key)).then_some(policy)
}

/// The auto-delete exchanges that the deletion of a queue can delete.
fn dependent_exchanges(topology: &Topology, queue: &QueueRecord) -> BTreeSet<String> {
    let is_auto_delete = |name: &&str| topology.find_exchange(name).is_some_and(|exchange| exchange.auto_delete);
    let sources = topology.bindings_to_queue(queue.id).map(|binding| binding.source).filter(is_auto_delete);
    let (mut found, mut unvisited) = (BTreeSet::new(), Vec::from_iter(sources));
    while let Some(name) = unvisited.pop() {
        if found.insert(name.to_owned()) {
            let bindings = topology.bindings_to(DestinationKind::Exchange, name);
            unvisited.extend(bindings.map(|binding| binding.source).filter(is_auto_delete));
        }
    }
    found
}

impl Admin {
    /// Refuses a restore that would raise the disk alarm on a node. The space of replaced messages does not count, because it is freed later.
    pub(super) async fn check_disk_space(&mut self, plan: &RestorePlan, report: &Report) -> anyhow::Result<()> {
        let accepted: BTreeSet<u64> = report.accepted.iter().copied().collect();
        let remaining_bytes = |entry: &QueueEntry| {
            let remaining = entry.live.count_within(report.resume_from.get(&entry.id).copied().unwrap_or(0), u64::MAX);
            (plan.bytes_of(entry) / entry.live.count().max(1)).saturating_mul(remaining)
        };
        let entries = plan.manifest.queues.iter().filter(|entry| accepted.contains(&entry.id));
        let needed = entries.map(remaining_bytes).fold(0, u64::saturating_add);
        for node in self.node_figures().await {
            let number = |field: &str| node.get(field).and_then(Value::as_u64);
            let Some((free, limit)) = number("disk_free").zip(number("disk_free_limit")) else { continue };
            let (name, available) = (node["name"].as_str().unwrap_or_default(), free.saturating_sub(limit));
            ensure!(
                needed <= available,
                "the messages need {needed} bytes of disk space, and node {name} has {available} above its limit. Free disk space, \
                 for example by purging the queues to be replaced, or select fewer queues. Nothing has changed"
            );
        }
        Ok(())
    }

    /// Whether appending the messages of an entry would make a queue drop messages from its head.
    pub(super) async fn would_drop_head(
        &mut self,
        plan: &RestorePlan,
        entry: &QueueEntry,
        record: &Arc<QueueRecord>,
        messages: u64,
    ) -> anyhow::Result<bool> {
        let limits = &record.settings.limits;
        if limits.overflow != Overflow::DropHead || record.id.is_stream() {
            return Ok(false);
        }
        if let Some(max) = limits.max_length_bytes {
            let figures = self.figures_of(std::slice::from_ref(record)).await;
            let figures = figures.get(&record.id).with_context(|| format!("{entry} does not respond"))?;
            if (figures.ready_bytes + figures.unacked_bytes).saturating_add(plan.bytes_of(entry)) > max {
                return Ok(true);
            }
        }
        Ok(limits.max_length.is_some_and(|max| messages.saturating_add(entry.live.count()) > max))
    }

    /// Checks that a queue can be deleted and declared again. Returns a note if that changes the routing of other queues.
    pub(super) async fn check_redeclaration(
        &mut self,
        entry: &QueueEntry,
        record: &QueueRecord,
        replaced_exchanges: &BTreeSet<(&str, &str)>,
    ) -> anyhow::Result<Option<String>> {
        let Some(vhost) = self.node.vhost(&entry.vhost) else { return Ok(None) };
        let exchanges = dependent_exchanges(&vhost.read(), record);
        for name in exchanges.iter().filter(|name| !replaced_exchanges.contains(&(&entry.vhost, name))) {
            ensure!(
                self.delayed_messages(&entry.vhost, name).await.unwrap_or(0) == 0,
                "replacing {entry} would delete the auto-delete exchange '{}' with its delayed messages. Stop the queue's consumers, \
                 or wait for these messages. Nothing has changed",
                name.escape_debug()
            );
        }
        let topology = vhost.read();
        let is_hashing = |name: &&str| topology.find_exchange(name).is_some_and(|it| it.kind.name().ends_with("-hash"));
        let hashing = topology.bindings_to_queue(record.id).map(|binding| binding.source).find(is_hashing);
        Ok(hashing.map(|name| {
            format!(
                "exchange '{}' can map keys to other queues, because {entry} is declared again",
                name.escape_debug()
            )
        }))
    }

    /// Removes the new policies that could remove messages which existing queues have now. `document` is reconciled.
    pub(super) async fn withhold_removing_policies(
        &mut self,
        document: &mut Value,
        if_exists: IfExists,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        if if_exists == IfExists::Replace {
            return Ok(());
        }
        for section in ["policies", "parameters"] {
            let Some(Value::Array(items)) = document.get_mut(section) else { continue };
            for item in std::mem::take(items) {
                let vhost = item["vhost"].as_str().and_then(|name| self.node.vhost(name));
                let Some((vhost, policy)) = vhost.zip(removing_policy(section, &item)) else {
                    items.push(item);
                    continue;
                };
                let matching: Vec<_> = vhost.read().queues().filter(|it| policy.matches_queue(it)).cloned().collect();
                let counts = self.counts(&matching).await?.into_iter().map(Option::unwrap_or_default);
                let Some((queue, _)) =
                    matching.iter().zip(counts).find(|(_, it)| it.ready + it.unacked + it.delayed > 0)
                else {
                    items.push(item);
                    continue;
                };
                let text = format!(
                    "policy '{}' in vhost '{}', which could remove the messages of queue '{}'",
                    policy.name().escape_debug(),
                    vhost.name().escape_debug(),
                    queue.name.escape_debug()
                );
                match if_exists {
                    IfExists::Skip => report.notes.push(format!("skipping {text}")),
                    _ => report.problems.push(text),
                }
            }
        }
        Ok(())
    }
}
