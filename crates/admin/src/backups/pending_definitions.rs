//! Records in the metadata that a restore is changing definitions.
//!
//! The record of incomplete queues cannot cover this phase, because some of the queues do not exist. The missing bindings that the plan
//! has accepted are recorded too, and the deferred ones. After a crash, the next restore creates them without another check.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use backup::QueueEntry;
use backup::definitions::{add_routes, items};
use backup::protocol::{IfExists, RestorePlan};
use metadata::RESTORE_DEFINITIONS_PREFIX as PREFIX;
use serde_json::{Value, json};

use super::live_queues::text;
use super::record::Claim;
use crate::Admin;

/// The prefix of the records of all restores that select the same queues.
fn prefix_of(plan: &RestorePlan) -> String {
    let names: BTreeSet<_> = plan.manifest.queues.iter().map(|entry| (&entry.vhost, &entry.name)).collect();
    format!("{PREFIX}{:08x}/", crc32c::crc32c(json!(names).to_string().as_bytes()))
}

/// The part of a record's name that all records of its selection have in common.
fn selection_of(name: &str) -> &str {
    name.rsplit_once('/').map_or(name, |(selection, _)| selection)
}

/// The binding of a queue to the default exchange. Its record marks a queue that a restore has selected for recreation.
pub(super) fn default_binding(entry: &QueueEntry) -> Value {
    let (vhost, name) = (&entry.vhost, &entry.name);
    json!({"vhost": vhost, "source": "", "destination": name, "destination_type": "queue", "routing_key": name, "arguments": {}})
}

impl Admin {
    /// The bindings that interrupted restores have recorded, in JSON.
    pub(super) fn pending_bindings(&self) -> BTreeSet<String> {
        let records = self.restore_parameters(PREFIX);
        records.iter().filter_map(|(_, value)| value.get("bindings")).map(Value::to_string).collect()
    }

    /// The nodes on which a restore has begun to change definitions and has not finished.
    pub(crate) fn nodes_with_pending_definitions(&self) -> impl Iterator<Item = String> + use<> {
        self.restore_parameters(PREFIX).into_iter().filter_map(|(_, value)| value["node"].as_str().map(str::to_owned))
    }

    /// Adds the routes that an interrupted restore has recorded for the queues of a plan. Only earlier releases record exchanges. Such
    /// an exchange existed before that restore, so it replaces the backup's exchange of the same name.
    pub(super) fn add_pending_routes(&self, plan: &mut RestorePlan) {
        let records = self.restore_parameters(PREFIX);
        if records.is_empty() || plan.is_import {
            return;
        }
        let section = |name: &str| {
            let recorded = records.iter().filter_map(|(_, value)| value.get(name));
            // The declaration of a queue creates its default binding.
            Vec::from_iter(recorded.filter(|item| item["source"] != "").cloned())
        };
        let routes = json!({"exchanges": section("exchanges"), "bindings": section("bindings")});
        let queues = plan.manifest.queues.iter().map(|entry| (entry.vhost.as_str(), entry.name.as_str())).collect();
        let added = add_routes(&mut plan.manifest.definitions, &routes, &queues);
        let key = |exchange: &Value| ["vhost", "name"].map(|field| text(exchange, field).to_owned());
        let added = added.iter().filter(|(section, _)| *section == "exchanges");
        let recorded: BTreeMap<[String; 2], &Value> = added.map(|(_, exchange)| (key(exchange), exchange)).collect();
        if let Some(Value::Array(exchanges)) = plan.manifest.definitions.get_mut("exchanges") {
            exchanges.retain(|exchange| recorded.get(&key(exchange)).is_none_or(|it| **it == *exchange));
        }
    }

    /// Records the start of the phase, and these bindings.
    pub(super) async fn begin_definitions(
        &mut self,
        claim: &Claim,
        plan: &RestorePlan,
        bindings: Vec<Value>,
    ) -> anyhow::Result<()> {
        if plan.is_import {
            return Ok(());
        }
        let prefix = prefix_of(plan);
        let mut records = vec![(format!("{prefix}node"), Some(json!({"node": self.node.settings().node_name})))];
        for (number, binding) in (self.restore_parameters(&prefix).len()..).zip(bindings) {
            records.push((format!("{prefix}{number:06}"), Some(json!({"bindings": binding}))));
        }
        self.store_records(claim, records).await.context("cannot record the restore")
    }

    /// Removes the records of this selection. A restore that names no queues and is no merge supersedes the earlier ones, except
    /// those with a binding of an existing virtual host that it does not contain.
    pub(super) async fn end_definitions(&mut self, claim: &Claim, plan: &RestorePlan) -> anyhow::Result<()> {
        if plan.is_import {
            return Ok(());
        }
        let (is_partial, own) = (plan.selects_queues || plan.if_exists == IfExists::Merge, prefix_of(plan));
        let records = self.restore_parameters(if is_partial { &own } else { PREFIX });
        let vhosts = items(&plan.manifest.definitions, "vhosts").iter().filter_map(|vhost| vhost["name"].as_str());
        let vhosts: BTreeSet<_> = vhosts.collect();
        let is_unrestored = |record: &Value| {
            record["bindings"]["vhost"].as_str().is_some_and(|vhost| !vhosts.contains(vhost) && self.has_vhost(vhost))
        };
        let pending = records.iter().filter(|(name, record)| !name.starts_with(&own) && is_unrestored(record));
        let pending: BTreeSet<_> = pending.map(|(name, _)| selection_of(name)).collect();
        let superseded = records.iter().filter(|(name, _)| !pending.contains(selection_of(name)));
        let records = superseded.map(|(name, _)| (name.clone(), None)).collect();
        self.store_records(claim, records).await.context("cannot record the progress of the restore")
    }
}
