//! Keeps a restore from harming what it was not asked to replace: storage limits and permissions.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use backup::definitions::items;
use backup::protocol::{IfExists, Report, RestorePlan};
use metadata::mqtt::QUEUE_PREFIX;
use metadata::{AdminOp, Op};
use queue::QueueId;
use serde_json::Value;
use topology::{QueueKind, check_binding, values};

use super::forecast::removes_more;
use super::live_queues::text;
use super::plan::queues_of;
use super::replacement::Replaced;
use crate::Admin;
use crate::definitions::item_arguments;
use crate::vhost_storage::VhostSelection;

impl Admin {
    /// Refuses a restore that would block the publishers of a virtual host at its current storage limit.
    pub(super) async fn check_storage_limits(
        &mut self,
        plan: &RestorePlan,
        replaced: &Replaced<'_>,
        is_repeated: bool,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        let accepted: BTreeSet<u64> = report.accepted.iter().copied().collect();
        let usage = self.vhost_storage_bytes(&VhostSelection::Limited).await;
        for vhost in self.node.directory().vhosts() {
            let (name, Some(limit)) = (vhost.name(), vhost.limits().max_storage_bytes) else { continue };
            let entries = plan.manifest.queues.iter().filter(|it| it.vhost == name && accepted.contains(&it.id));
            let added = entries.map(|entry| plan.remaining(entry, report).1).fold(0, u64::saturating_add);
            let emptied: Vec<_> =
                replaced.entries().filter(|it| it.vhost == name).filter_map(|it| self.target_of(plan, it)).collect();
            let figures = self.figures_of(&emptied).await;
            let streams = shards::stream_statuses(self.node.shards().context(), &emptied).await;
            let sizes = emptied.iter().map(|record| match record.id.is_stream() {
                true => streams.get(&record.id).map_or(0, |it| it.bytes),
                false => figures.get(&record.id).map_or(0, |it| it.ready_bytes + it.unacked_bytes),
            });
            let growth = added.saturating_sub(sizes.sum());
            let total = usage.get(name).unwrap_or(&0).saturating_add(growth);
            if growth > 0 && total >= limit {
                let name = name.escape_debug();
                let risk = format!(
                    "vhost '{name}' would store about {total} bytes, and its max-storage-bytes limit blocks publishers at {limit}"
                );
                // The first run can have set the limit of the backup. A handover has no operator who could raise a limit.
                let is_of_backup = items(&plan.manifest.definitions, "parameters")
                    .iter()
                    .any(|it| it["vhost"] == vhost.name() && it["value"]["max-storage-bytes"] == limit);
                ensure!(
                    (is_repeated && is_of_backup) || plan.if_exists == IfExists::Merge,
                    "{risk}; raise it first. Nothing has changed"
                );
                report.notes.push(format!("warning: {risk}"));
            }
        }
        Ok(())
    }

    /// Refuses a restore whose topic permissions the cluster would refuse. A user without them has access to all topics.
    pub(super) fn check_restored_topic_permissions(&self, document: &Value) -> anyhow::Result<()> {
        items(document, "topic_permissions").iter().try_for_each(|item| {
            let [vhost, user, write, read] = ["vhost", "user", "write", "read"].map(|key| item[key].as_str().unwrap_or_default());
            self.check_topic_syntax(vhost, user, [write, read]).with_context(|| {
                let user = user.escape_debug();
                format!("nothing has changed. Use --no-users, because the cluster refuses the topic permissions of user '{user}'")
            })
        })
    }

    /// Describes the bindings of a reconciled document that an existing exchange refuses, because it has another type than in the backup,
    /// and those whose queue is now exclusive.
    pub(super) fn describe_refused_bindings(&self, document: &Value) -> Vec<String> {
        let declared = queues_of(document);
        let describe = |binding: &Value| {
            let [vhost_name, destination] = ["vhost", "destination"].map(|field| text(binding, field));
            let vhost = self.node.vhost(vhost_name)?;
            let topology = vhost.read();
            let kind = match declared.get(&(vhost_name, destination)) {
                _ if binding["destination_type"] != "queue" => None,
                _ if topology.find_queue(destination).is_some_and(|queue| queue.exclusive_owner.is_some()) => {
                    return Some(format!("a binding to a queue that is now exclusive (the binding is {binding})"));
                }
                Some(queue) => QueueKind::from_name(text(queue, "type").as_bytes()),
                None => Some(topology.find_queue(destination)?.kind),
            };
            let source = topology.find_exchange(text(binding, "source"))?;
            let arguments = item_arguments(binding.as_object()?).ok()?;
            let reason = check_binding(source, kind, text(binding, "routing_key"), &arguments).err()?;
            Some(format!("a binding that its exchange refuses: {reason} (the binding is {binding})"))
        };
        items(document, "bindings").iter().filter_map(describe).collect()
    }

    /// Describes the access that the configuration grants in the new virtual hosts of a document, beyond the document's permissions.
    pub(super) fn describe_default_access(&self, document: &Value) -> anyhow::Result<Vec<String>> {
        let names = items(document, "vhosts").iter().filter_map(|vhost| vhost["name"].as_str());
        let mut notes = Vec::new();
        for vhost in names.filter(|name| !self.has_vhost(name)) {
            for change in self.vhost_defaults(vhost)? {
                if let Op::Admin(op) = &change.op
                    && let AdminOp::SetPermissions { user, .. } = &**op
                    && !items(document, "permissions").iter().any(|it| it["vhost"] == vhost && it["user"] == **user)
                {
                    let (user, vhost) = (user.escape_debug(), vhost.escape_debug());
                    notes.push(format!(
                        "warning: default_users gives user '{user}' access to vhost '{vhost}'; --no-users prevents that"
                    ));
                }
            }
        }
        Ok(notes)
    }

    /// The queues of an imported document that a client has declared first, with another type or other settings. The value is `true`
    /// if the queue can drop more messages. The checks of the plan have assumed the arguments of the document.
    pub(super) fn queues_declared_differently(&self, document: &Value) -> BTreeMap<QueueId, bool> {
        let different = |item: &Value| {
            let vhost = self.node.vhost(item["vhost"].as_str()?)?;
            let topology = vhost.read();
            let queue = topology.find_queue(item["name"].as_str()?)?;
            if queue.auto_delete && item["auto_delete"] == false {
                return Some((queue.id, true));
            }
            if values::object(&queue.arguments) == item["arguments"] {
                return None;
            }
            let arguments = item_arguments(item.as_object()?).ok()?;
            let mut planned = topology.settings_for(queue.kind, &queue.name, &arguments);
            // Each MQTT connection sets the expiry of its queues.
            if queue.name.starts_with(QUEUE_PREFIX) {
                planned.limits.expires_ms = queue.settings.limits.expires_ms;
                planned.limits.expires_though_declared = queue.settings.limits.expires_though_declared;
            }
            let differs = item["type"] != queue.kind.name() || planned != *queue.settings;
            differs.then(|| (queue.id, removes_more(&planned, &queue.settings)))
        };
        items(document, "queues").iter().filter_map(different).collect()
    }
}
