//! Keeps a restore from harming the queues that it does not replace, whether by a policy, by a shovel or at a length limit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context as _, bail};
use backup::definitions::{BROKER_EXCHANGE_PREFIX, items};
use backup::protocol::{IfExists, Report, RestorePlan};
use backup::{QueueEntry, QueueKind};
use inboxes::FeatureLevel;
use queue::{Figures, Overflow, QueueLimits};
use runtime::clock;
use serde_json::{Value, json};
use shovel::{SHOVEL, STOPPED, local_ends};
use tokio::task::block_in_place;
use topology::{DestinationKind, QueueRecord, QueueSettings, Topology};

use super::copies::{Copies, Routing};
use super::forecast::{
    Forecast, Hop, POLICY_SECTIONS, RestoredPolicy, Routes, removes_more, skips_unsupported_policies,
};
use super::live_queues::LiveQueues;
use super::live_routes::{Hazards, MissingBinding, has_length_limit, queues_with};
use super::plan::total;
use super::policy_order::{Candidate, PolicyContext, Targets};
use crate::Admin;
use crate::policy_selection::is_own_export;

/// A handover keeps its backup if a stream's messages take more than this fraction (1/N) of its `max-length-bytes`. Retention also counts
/// the overhead of segments, and the messages that clients publish during the handover.
const HANDOVER_SIZE_MARGIN: u64 = 2;

/// The part of a restore that concerns one virtual host.
#[derive(Default)]
struct Scope<'a> {
    /// The imported definitions, each with its section.
    added: Vec<(&'a str, &'a Value)>,
    /// The policies and the selected queues at the time of the backup.
    original: Vec<(&'a str, &'a Value)>,
    /// The accepted queues and streams that have messages.
    filled: Vec<&'a QueueEntry>,
    /// The exchanges that `replace` returns to the policies of the backup.
    replaced_exchanges: BTreeSet<&'a str>,
    /// The accepted entries that have messages, by the queue or delayed exchange that receives them.
    sources: BTreeMap<Hop, Vec<&'a QueueEntry>>,
    /// The existing queues that are not replaced.
    kept: BTreeMap<Box<str>, Arc<QueueRecord>>,
    /// The existing queues that are purged or declared again.
    replaced: Vec<Arc<QueueRecord>>,
    /// The existing bindings from the broker's own exchanges to other exchanges, each as its source and its destination.
    broker_bindings: BTreeSet<(String, String)>,
    /// The bindings that the cluster lacks, except those that the operator has selected or an interrupted restore has recorded.
    missing_bindings: Vec<MissingBinding<'a>>,
}

impl<'a> Scope<'a> {
    /// The imported policies. `kept` must be set.
    fn candidates(&self, current: &Topology) -> Vec<Candidate<'a>> {
        let candidates = self.added.iter().filter_map(|&(section, item)| Candidate::new(current, section, item));
        let without_replaced = |mut candidate: Candidate<'a>| {
            candidate.queues.retain(|queue| self.kept.contains_key(&*queue.name));
            candidate.exchanges.retain(|(name, ..)| !self.replaced_exchanges.contains(&**name));
            candidate
        };
        candidates.map(without_replaced).collect()
    }
}

/// The decisions so far.
struct Decisions<'a> {
    plan: &'a RestorePlan,
    report: &'a mut Report,
    /// The IDs of the entries whose messages are restored.
    accepted: BTreeSet<u64>,
}

impl Decisions<'_> {
    /// The messages that these entries will add, and their bytes.
    fn incoming(&self, entries: &[&QueueEntry]) -> (u64, u64) {
        let sizes =
            entries.iter().filter(|it| self.accepted.contains(&it.id)).map(|it| self.plan.remaining(it, self.report));
        sizes.fold((0, 0), |sum, size| (sum.0.saturating_add(size.0), sum.1.saturating_add(size.1)))
    }

    /// The same at the targets of `copies`, which a message can reach by several routes.
    fn arriving(&self, entries: &[&QueueEntry], mut copies: Copies<'_>) -> (u64, u64) {
        entries.iter().fold((0, 0), |sum: (u64, u64), &entry| {
            let (messages, bytes) = self.incoming(&[entry]);
            let count = source_of(entry).filter(|_| messages > 0).map_or(1, |hop| copies.of(&hop));
            (sum.0.saturating_add(messages.saturating_mul(count)), sum.1.saturating_add(bytes.saturating_mul(count)))
        })
    }

    fn report_omission(&mut self, text: String) {
        self.report.omit(self.plan.if_exists, text);
    }

    /// Warns about each queue whose settings are stricter than those under which its messages were backed up.
    fn warn_of_stricter_settings(&mut self, vhost: &str, scope: &Scope<'_>, settings: &BTreeMap<&str, QueueSettings>) {
        let skips = skips_unsupported_policies(&self.plan.policies, vhost);
        let original = Forecast::new(&Topology::new(vhost), &scope.original, skips);
        let original = original.settings(&scope.original);
        for entry in scope.filled.iter().filter(|entry| self.accepted.contains(&entry.id)) {
            let name = entry.name.as_str();
            if original.get(name).zip(settings.get(name)).is_some_and(|(old, new)| removes_more(old, new)) {
                if self.plan.if_exists == IfExists::Merge {
                    self.report
                        .at_risk
                        .push(format!("the messages of {entry}, if the cluster's stricter settings drop them"));
                }
                self.report.notes.push(format!(
                    "warning: {entry} can drop restored messages, because it has a lower TTL or limit, or another dead letter \
                     route, than in the backup; check its policies and arguments"
                ));
            } else if original.get(name).and(settings.get(name)).is_some_and(|new| self.lacks_route(entry, new)) {
                self.report.notes.push(format!(
                    "warning: {entry} no longer has a dead letter exchange, and drops its expired messages. To keep them, set a \
                     policy with that exchange before the restore"
                ));
            }
        }
    }

    /// Whether a queue had a dead letter exchange, and would now drop its restored messages when they expire. `--queue` and a merge
    /// have their own warnings.
    fn lacks_route(&self, entry: &QueueEntry, settings: &QueueSettings) -> bool {
        let can_expire = !self.plan.without_ttl.contains(&entry.id) || settings.limits.message_ttl_ms.is_some();
        let has_warning = self.plan.selects_queues || self.plan.if_exists == IfExists::Merge;
        let has_lost_exchange = entry.dead_letters && settings.dead_letter_exchange.is_none();
        has_lost_exchange && can_expire && !entry.live.is_empty() && !has_warning
    }

    /// Warns about each replaced queue that gets stricter settings than it has now, from its arguments or from a policy.
    fn warn_of_replaced_settings(&mut self, vhost: &str, scope: &Scope<'_>, settings: &BTreeMap<&str, QueueSettings>) {
        for queue in &scope.replaced {
            if settings.get(&*queue.name).is_some_and(|new| removes_more(&queue.settings, new)) {
                let [name, vhost] = [&*queue.name, vhost].map(str::escape_debug);
                self.report.notes.push(format!(
                    "warning: queue '{name}' in vhost '{vhost}' can drop confirmed messages that it keeps now, because the restore \
                     gives it a lower TTL or limit, or another dead letter route"
                ));
            }
        }
    }

    /// Reports each restored stream that its `max-length-bytes` can shorten. A handover deletes its backup unless a problem is reported.
    fn report_stream_size_limits(&mut self, scope: &Scope<'_>, settings: &BTreeMap<&str, QueueSettings>) {
        for entry in scope.filled.iter().filter(|it| it.kind == QueueKind::Stream && self.accepted.contains(&it.id)) {
            let limit = settings.get(entry.name.as_str()).and_then(|it| it.limits.max_length_bytes);
            let Some(max_bytes) = limit else { continue };
            let bytes = self.plan.bytes_of(entry);
            if self.plan.if_exists == IfExists::Merge && bytes.saturating_mul(HANDOVER_SIZE_MARGIN) > max_bytes {
                let problem = format!("the oldest messages of {entry}, if they exceed its max-length-bytes");
                self.report.problems.push(problem);
            } else if bytes > max_bytes {
                self.report.notes.push(format!("warning: {entry} can drop restored messages at its max-length-bytes"));
            }
        }
    }

    /// Describes what `max-age` leaves of each restored stream. Its messages keep their timestamps, so they age in the backup.
    fn warn_of_stream_retention(&mut self, scope: &Scope<'_>, settings: &BTreeMap<&str, QueueSettings>) {
        let age_ms = clock::latest_ms().saturating_sub(self.plan.manifest.created_ms);
        for entry in scope.filled.iter().filter(|it| it.kind == QueueKind::Stream && self.accepted.contains(&it.id)) {
            let Some(max_age_ms) = settings.get(entry.name.as_str()).and_then(|it| it.stream.max_age_ms) else {
                continue;
            };
            let (prefix, deleted) = match max_age_ms.saturating_sub(age_ms) {
                0 => ("warning: ", "all restored messages except those of the last segment".to_owned()),
                rest_ms => {
                    ("", format!("the messages that were older than {} s at the time of the backup", rest_ms / 1000))
                }
            };
            let [max_age, age] = [max_age_ms, age_ms].map(|ms| ms / 1000);
            self.report.notes.push(format!(
                "{prefix}{entry} has a max-age of {max_age} s, and the backup is {age} s old, so retention deletes {deleted}. \
                 To keep them, set a policy with a higher max-age before the restore"
            ));
        }
    }

    /// Warns about the restored queue with the lowest queue TTL. It runs while the operator keeps clients away.
    fn warn_of_queue_ttl(&mut self, scope: &Scope<'_>, settings: &BTreeMap<&str, QueueSettings>) {
        let entries = scope.filled.iter().filter(|it| !self.plan.is_import && self.accepted.contains(&it.id));
        let expiring: Vec<_> =
            entries.filter_map(|it| Some((settings.get(it.name.as_str())?.limits.expires_ms?, it))).collect();
        let Some((ttl_ms, entry)) = expiring.iter().min_by_key(|(ttl_ms, _)| ttl_ms) else { return };
        let others = match expiring.len() - 1 {
            0 => String::new(),
            count => format!(". {count} more restored queues of that vhost have a queue TTL that is at least as long"),
        };
        self.report.notes.push(format!(
            "warning: {entry} is deleted with its restored messages unless a client uses it within its queue TTL of {ttl_ms} ms{others}"
        ));
    }

    /// Refuses to restore a stream that the broker's events can reach through an existing binding. One event would end its restore.
    fn check_broker_routes(&self, scope: &Scope<'_>, routes: &Routes) -> anyhow::Result<()> {
        // A merge deletes no stream, and a handover has no operator who could remove the binding.
        if scope.broker_bindings.is_empty() || self.plan.if_exists == IfExists::Merge {
            return Ok(());
        }
        for entry in scope.filled.iter().filter(|it| it.kind == QueueKind::Stream && self.incoming(&[**it]).0 > 0) {
            let stream = Hop::Queue(entry.name.clone());
            let upstream = routes.upstream_of(&stream);
            let mut bindings = scope.broker_bindings.iter();
            if let Some((source, exchange)) = bindings.find(|(_, it)| upstream.contains(&Hop::Exchange(it.clone()))) {
                bail!(
                    "the broker can publish to {entry} during its restore. Remove the binding from '{source}' to exchange '{}' \
                     first, and create it again afterwards. Nothing has changed",
                    exchange.escape_debug()
                );
            }
        }
        Ok(())
    }

    /// Warns about each durable queue that is live and gets stricter settings.
    fn warn_of_limited_queues(
        &mut self,
        vhost: &str,
        scope: &Scope<'_>,
        settings: &BTreeMap<&str, QueueSettings>,
        live: &LiveQueues,
    ) {
        for queue in scope.kept.values().filter(|queue| queue.durable && live.contains(queue.id)) {
            if settings.get(&*queue.name).is_some_and(|new| removes_more(&queue.settings, new)) {
                let [name, vhost] = [&*queue.name, vhost].map(str::escape_debug);
                self.report.notes.push(format!(
                    "warning: a restored policy gives the existing queue '{name}' in vhost '{vhost}' a TTL, a limit or another \
                     dead letter route"
                ));
            }
        }
    }

    /// Warns about each source whose restored messages can reach a skipped queue without a consumer's action.
    fn warn_of_routes_to_skipped_queues(
        &mut self,
        scope: &Scope<'_>,
        settings: &BTreeMap<&str, QueueSettings>,
        routes: &Routes,
        targets: &Targets,
    ) {
        if self.plan.if_exists != IfExists::Skip {
            return;
        }
        let skipped = scope.kept.values().filter(|queue| !targets.contains(queue.id));
        let skipped: BTreeSet<Hop> = skipped.map(|queue| Hop::Queue(queue.name.to_string())).collect();
        for entries in routes.leading_to(&skipped).iter().filter_map(|hop| scope.sources.get(hop)) {
            let Some(&entry) = entries.first() else { continue };
            let has_ttl = !self.plan.without_ttl.contains(&entry.id)
                || settings.get(entry.name.as_str()).is_some_and(|it| it.limits.message_ttl_ms.is_some());
            if (entry.kind != QueueKind::Queue || has_ttl) && self.incoming(entries).0 > 0 {
                self.report.notes.push(format!(
                    "warning: the restored messages of {entry} can be routed to an existing queue that is not restored, and \
                     its consumers may have processed them already"
                ));
            }
        }
    }

    /// Leaves out the messages of an entry if `may_omit`, and else refuses the restore.
    fn reject(&mut self, entry: &QueueEntry, may_omit: bool, reason: &str) -> anyhow::Result<()> {
        if !may_omit {
            bail!("the messages of {entry} {reason}. Nothing has changed");
        }
        if self.accepted.remove(&entry.id) {
            self.report_omission(format!("the messages of {entry}, which {reason}"));
        }
        Ok(())
    }
}

fn exceeds(limits: &QueueLimits, (messages, bytes): (u64, u64)) -> bool {
    limits.max_length.is_some_and(|max| messages > max) || limits.max_length_bytes.is_some_and(|max| bytes > max)
}

fn drops_head(limits: &QueueLimits, size: (u64, u64)) -> bool {
    limits.overflow == Overflow::DropHead && exceeds(limits, size)
}

/// The messages and bytes of a queue after these are added.
fn size_with(current: &Figures, (messages, bytes): (u64, u64)) -> (u64, u64) {
    (messages.saturating_add(total(&current.counts)), bytes.saturating_add(current.ready_bytes + current.unacked_bytes))
}

/// The queue or delayed exchange that receives the messages of an entry. Those of a stream go no further.
fn source_of(entry: &QueueEntry) -> Option<Hop> {
    match entry.kind {
        QueueKind::Queue => Some(Hop::Queue(entry.name.clone())),
        QueueKind::Delayed(_) => Some(Hop::Exchange(entry.name.clone())),
        QueueKind::Stream => None,
    }
}

fn scopes<'a>(
    plan: &'a RestorePlan,
    document: &'a Value,
    entries: impl Iterator<Item = &'a QueueEntry>,
) -> BTreeMap<&'a str, Scope<'a>> {
    let mut scopes = BTreeMap::<_, Scope<'_>>::new();
    for section in POLICY_SECTIONS.into_iter().chain(["queues", "exchanges", "bindings"]) {
        for item in items(document, section) {
            scopes.entry(item["vhost"].as_str().unwrap_or_default()).or_default().added.push((section, item));
        }
    }
    let backup = &plan.manifest.definitions;
    if !plan.policies.is_null() {
        for (source, section) in [(&plan.policies, "policies"), (&plan.policies, "parameters"), (backup, "queues")] {
            for item in items(source, section) {
                scopes.entry(item["vhost"].as_str().unwrap_or_default()).or_default().original.push((section, item));
            }
        }
    }
    for item in items(backup, "exchanges").iter().filter(|_| plan.if_exists == IfExists::Replace) {
        let scope = scopes.entry(item["vhost"].as_str().unwrap_or_default()).or_default();
        scope.replaced_exchanges.extend(item["name"].as_str());
    }
    for entry in entries {
        let scope = scopes.entry(&entry.vhost).or_default();
        scope.filled.extend((!matches!(entry.kind, QueueKind::Delayed(_))).then_some(entry));
        let Some(hop) = source_of(entry) else { continue };
        scope.sources.entry(hop).or_default().push(entry);
    }
    scopes.retain(|_, scope| !scope.added.is_empty() || !scope.sources.is_empty() || !scope.filled.is_empty());
    scopes
}

impl Admin {
    /// Removes the harmful policies, bindings and shovels from `document`, which is reconciled, and the harmful entries from the report's accepted ones.
    /// It puts the other policies into a safe order. `replaced` has the virtual host and the name of each replaced queue.
    /// Returns the accepted bindings that a repetition could omit, because the queues that this run declares would then be live.
    pub(super) async fn protect_live_messages(
        &mut self,
        plan: &RestorePlan,
        document: &mut Value,
        replaced: &BTreeSet<(&str, &str)>,
        live: &LiveQueues,
        report: &mut Report,
    ) -> anyhow::Result<Vec<Value>> {
        let accepted: BTreeSet<u64> = report.accepted.iter().copied().collect();
        let entries = plan.manifest.queues.iter().filter(|it| accepted.contains(&it.id) && !it.live.is_empty());
        let scopes = scopes(plan, document, entries);
        let existing_id = |entry: &QueueEntry| Some(self.target_of(plan, entry)?.id);
        // A shared queue name does not prove that this cluster succeeds that of the backup. It can be an unrelated live cluster.
        let adopts = plan.if_exists == IfExists::Append && !self.is_own_cluster_id(&plan.manifest.cluster_id);
        let filled: BTreeSet<_> =
            plan.manifest.queues.iter().filter(|it| accepted.contains(&it.id)).filter_map(existing_id).collect();
        let targets = Targets {
            protected: filled
                .iter()
                .copied()
                .filter(|it| plan.if_exists != IfExists::Replace && live.contains(*it))
                .collect(),
            filled,
            adopted: plan.manifest.queues.iter().filter(|_| adopts).filter_map(existing_id).collect(),
        };
        let (mut decisions, mut ordered) =
            (Decisions { plan, report, accepted }, BTreeMap::<String, Vec<Value>>::new());
        let (recorded, mut omitted_bindings, mut bindings_to_record) =
            (self.pending_bindings(), BTreeSet::new(), Vec::new());
        for (name, mut scope) in scopes {
            let enables_skipping = self.node.peers().all_support(FeatureLevel::RELAXED_VALIDATION)
                && (skips_unsupported_policies(document, name) || !document.as_object().is_some_and(is_own_export));
            let (mut forecast, mut candidates, is_in_service) = {
                let (vhost, missing) = (self.node.vhost(name), Topology::new(name));
                let current = vhost.as_ref().map(|vhost| vhost.read());
                let current = current.as_deref().unwrap_or(&missing);
                for queue in current.queues() {
                    if replaced.contains(&(name, &*queue.name)) {
                        scope.replaced.push(Arc::clone(queue));
                    } else {
                        scope.kept.insert(Box::from(&*queue.name), Arc::clone(queue));
                    }
                }
                let of_broker = current.bindings().filter(|it| {
                    it.destination_kind == DestinationKind::Exchange && it.source.starts_with(BROKER_EXCHANGE_PREFIX)
                });
                scope.broker_bindings = of_broker.map(|it| (it.source.to_owned(), it.destination.to_owned())).collect();
                let is_in_service = live.is_in_service(name, current);
                let bindings = scope.added.iter().filter(|(section, _)| *section == "bindings" && !plan.selects_queues);
                let bindings = bindings.map(|(_, item)| *item).filter(|item| !recorded.contains(&item.to_string()));
                scope.missing_bindings = MissingBinding::select(current, bindings, live.is_own_backup || is_in_service);
                let candidates = scope.candidates(current);
                let forecast = Forecast::new(current, &scope.added, enables_skipping && !candidates.is_empty());
                (forecast, candidates, is_in_service)
            };
            let is_live = |queue: &str| scope.kept.get(queue).is_some_and(|it| live.protects_length(name, it.id));
            let mut refusals = Vec::new();
            candidates.retain(|it| it.refusal(&self.node).map(|refusal| refusals.push(refusal)).is_none());
            let before_live_limits = {
                let intended = forecast.settings(&scope.added);
                let limited = queues_with(&intended, |queue, limits| has_length_limit(limits) && is_live(queue));
                forecast.routes(&scope.added, &intended).leading_to(&limited)
            };
            let context = PolicyContext {
                // A refused policy can be the exemption from another one.
                is_rebuilt: live.is_rebuilt(name) && refusals.is_empty(),
                before_live_limits,
                would_start_links: is_in_service && self.has_active_upstream(name, None),
            };
            let (policies, omissions) =
                self.order_policies(&mut forecast.policies, candidates, &targets, &context).await?;
            for Candidate { section, item, .. } in policies {
                ordered.entry(section.to_owned()).or_default().push(item.clone());
            }
            let (intended, settings) = (forecast.settings(&scope.added), forecast.settings(&[]));
            for entry in &scope.filled {
                let queue = entry.name.as_str();
                if settings.get(queue).is_some_and(|actual| removes_more(&intended[queue], actual)) {
                    let omitted = [&refusals[..], &omissions[..]].concat().join("; ");
                    let reason = format!("need a policy that cannot be restored: {omitted}; set that policy first");
                    decisions.reject(entry, false, &reason)?;
                }
            }
            decisions.report.problems.append(&mut refusals);
            omissions.into_iter().for_each(|omission| decisions.report_omission(omission));
            let routes = forecast.routes(&[], &settings);
            decisions.check_broker_routes(&scope, &routes)?;
            self.check_length_limits(&scope, &forecast, &settings, &routes, &mut decisions).await?;
            decisions.warn_of_stricter_settings(name, &scope, &settings);
            decisions.warn_of_replaced_settings(name, &scope, &settings);
            decisions.report_stream_size_limits(&scope, &settings);
            decisions.warn_of_stream_retention(&scope, &settings);
            decisions.warn_of_queue_ttl(&scope, &settings);
            decisions.warn_of_limited_queues(name, &scope, &settings, live);
            decisions.warn_of_routes_to_skipped_queues(&scope, &settings, &routes, &targets);
            let hazards = Hazards::new(&settings, &routes, is_live);
            for binding in &scope.missing_bindings {
                if let Some(harm) = hazards.harm_of(binding) {
                    decisions.report_omission(format!("a binding that {harm} (the binding is {})", binding.item));
                    omitted_bindings.insert(binding.item.to_string());
                } else if !hazards.is_to_plain_queue(binding.item) {
                    bindings_to_record.push(binding.item.clone());
                }
            }
        }
        for section in POLICY_SECTIONS {
            let Some(Value::Array(items)) = document.get_mut(section) else { continue };
            items.retain(|item| RestoredPolicy::parse(section, item).is_none());
            items.extend(ordered.remove(section).unwrap_or_default());
        }
        if let Some(Value::Array(bindings)) = document.get_mut("bindings").filter(|_| !omitted_bindings.is_empty()) {
            bindings.retain(|binding| !omitted_bindings.contains(&binding.to_string()));
        }
        if let Some(Value::Array(parameters)) = document.get_mut("parameters") {
            // The first run can have accepted the shovel, before its queue received dead letters or publishes.
            let stops = live.is_repeated
                && plan.if_exists != IfExists::Skip
                && self.node.peers().all_support(FeatureLevel::RELAXED_VALIDATION);
            parameters.retain_mut(|item| {
                let Some(conflict) = self.shovel_conflict(item, &targets) else { return true };
                if stops {
                    item["value"][STOPPED] = true.into();
                    let warning = format!("warning: {conflict}, is restored stopped; restart_shovel starts it");
                    decisions.report.notes.push(warning);
                } else {
                    decisions.report_omission(format!("{conflict}; --stop-links restores it stopped"));
                }
                stops
            });
        }
        decisions.report.accepted.retain(|id| decisions.accepted.contains(id));
        Ok(bindings_to_record)
    }

    /// Describes a parameter if it starts a shovel from or to an existing queue that is not among the `targets` of the restore.
    fn shovel_conflict(&self, parameter: &Value, targets: &Targets) -> Option<String> {
        let (value, name, vhost) = (&parameter["value"], parameter["name"].as_str()?, parameter["vhost"].as_str()?);
        if parameter["component"] != SHOVEL || value[STOPPED] == true {
            return None;
        }
        let queue = [("src-uri", "src-queue"), ("dest-uri", "dest-queue")].into_iter().find_map(|(uri, queue)| {
            let (queue, ends) = (value[queue].as_str()?, local_ends(vhost, &json!({uri: value[uri]})));
            let mut vhosts = ends.iter().filter_map(|(vhost, _)| self.node.vhost(vhost));
            vhosts
                .any(|vhost| vhost.read().find_queue(queue).is_some_and(|it| !targets.contains(it.id)))
                .then_some(queue)
        })?;
        let [name, vhost, queue] = [name, vhost, queue].map(str::escape_debug);
        Some(format!("shovel '{name}' in vhost '{vhost}', which would move messages from or to queue '{queue}'"))
    }

    /// Rejects the entries that could push live messages out of a queue, or make it reject publishers. An import must not push them
    /// out of a stream either. It assumes that each message that can leave its queue without a consumer takes every possible route.
    async fn check_length_limits(
        &mut self,
        scope: &Scope<'_>,
        forecast: &Forecast,
        settings: &BTreeMap<&str, QueueSettings>,
        routes: &Routes,
        decisions: &mut Decisions<'_>,
    ) -> anyhow::Result<()> {
        let limited: Vec<_> = settings.iter().filter(|(_, it)| exceeds(&it.limits, (u64::MAX, u64::MAX))).collect();
        if limited.is_empty() {
            return Ok(());
        }
        let kept = |name: &str| scope.kept.get(name).filter(|queue| !queue.id.is_stream());
        let records: Vec<_> = limited.iter().filter_map(|(name, _)| kept(name)).cloned().collect();
        let figures = self.figures_of(&records).await;
        let may_omit = matches!(decisions.plan.if_exists, IfExists::Skip | IfExists::Merge);
        let figures_of =
            |name: &str| kept(name).map_or(Some(Figures::default()), |queue| figures.get(&queue.id).copied());
        let sources_of = |name: &str| -> Vec<&QueueEntry> {
            let target = Hop::Queue(name.into());
            routes
                .upstream_of(&target)
                .into_iter()
                .filter_map(|hop| scope.sources.get(hop))
                .flatten()
                .copied()
                .collect()
        };
        let all = Vec::from_iter(scope.sources.values().flatten().copied());
        let has_delayed_ttl =
            all.iter().any(|it| it.kind != QueueKind::Queue && !decisions.plan.without_ttl.contains(&it.id));
        let routing = block_in_place(|| Routing::new(forecast, routes, settings, has_delayed_ttl));
        let copies_to = |name: &str| routing.copies_to(BTreeSet::from([Hop::Queue(name.into())]));
        // A search of the routes can visit every queue. It is unnecessary for a queue that has room for all restored messages.
        let all_incoming = block_in_place(|| {
            decisions.arriving(&all, routing.copies_to(queues_with(settings, |_, limits| has_length_limit(limits))))
        });
        let mut inflows = BTreeMap::new();
        let mut stays_queued = |entry: &QueueEntry, decisions: &Decisions<'_>| {
            let Some(QueueSettings { limits, .. }) = settings.get(entry.name.as_str()) else { return false };
            let size =
                |added: (u64, u64)| figures_of(&entry.name).map_or((u64::MAX, u64::MAX), |it| size_with(&it, added));
            // Dead-lettered and delayed messages also count towards the queue's limit.
            let mut inflow = || {
                *inflows
                    .entry(entry.id)
                    .or_insert_with(|| decisions.arriving(&sources_of(&entry.name), copies_to(&entry.name)))
            };
            entry.kind == QueueKind::Queue
                && decisions.plan.without_ttl.contains(&entry.id)
                && limits.message_ttl_ms.is_none()
                && !(drops_head(limits, size(all_incoming)) && drops_head(limits, size(inflow())))
        };
        for (&name, QueueSettings { limits, .. }) in limited {
            if let Some(stream) = scope.kept.get(name).filter(|it| it.id.is_stream() && decisions.plan.is_import) {
                let mut entries = sources_of(name);
                entries.retain(|entry| entry.name == name || !stays_queued(entry, decisions));
                let (messages, bytes) = decisions.arriving(&entries, copies_to(name));
                let Some(max_bytes) = limits.max_length_bytes.filter(|_| messages > 0) else { continue };
                // Retention counts the size of the segments, and not only that of the bodies.
                let status = self.stream_status(stream).await?;
                let size = status.bytes.saturating_add(bytes).saturating_add(decisions.plan.overhead_bytes);
                if status.messages > 0 && size > max_bytes {
                    let name = name.escape_debug();
                    let reason = format!("could push those of stream '{name}' out; raise its max-length-bytes first");
                    entries.into_iter().try_for_each(|entry| decisions.reject(entry, may_omit, &reason))?;
                    continue;
                }
            }
            let target = Hop::Queue(name.into());
            let own = scope.sources.get(&target).map_or(&[][..], Vec::as_slice);
            let current = figures_of(name);
            // The messages of an interrupted restore are not live.
            let restored: u64 =
                own.iter().map(|it| it.live.count() - decisions.plan.remaining(it, decisions.report).0).sum();
            let is_only_restored =
                |counts| total(&counts) == 0 || (total(&counts) == restored && counts.consumers == 0);
            let has_no_live_messages = current.is_some_and(|current| is_only_restored(current.counts));
            // The limit can already have dropped messages of an interrupted restore.
            if has_no_live_messages || restored > 0 {
                let excess = own.iter().filter(|it| drops_head(limits, (it.live.count(), decisions.plan.bytes_of(it))));
                if decisions.plan.if_exists == IfExists::Merge {
                    // A handover deletes its backup unless a problem is reported.
                    let describe = |entry| format!("the messages of {entry} that exceed its length limit");
                    decisions.report.problems.extend(excess.map(describe));
                } else {
                    let warn = |entry| format!("warning: {entry} can drop restored messages at its length limit");
                    decisions.report.notes.extend(excess.map(warn));
                }
            }
            if has_no_live_messages
                || current.is_some_and(|current| !exceeds(limits, size_with(&current, all_incoming)))
            {
                continue;
            }
            // A queue that rejects publishes stays within its limit, except for its own restored messages.
            let rejects = limits.overflow != Overflow::DropHead;
            // With thousands of queues, the searches take seconds. The runtime can have only one worker thread.
            let entries = block_in_place(|| {
                let mut entries = if rejects { own.to_vec() } else { sources_of(name) };
                entries.retain(|entry| {
                    decisions.incoming(&[entry]).0 > 0 && (entry.name == name || !stays_queued(entry, decisions))
                });
                entries
            });
            if entries.is_empty() {
                continue;
            }
            let arriving = block_in_place(|| decisions.arriving(&entries, copies_to(name)));
            let name = name.escape_debug();
            let current = current.with_context(|| format!("queue '{name}' does not respond"))?;
            if exceeds(limits, size_with(&current, arriving)) {
                let harm = if rejects {
                    format!("would make queue '{name}' reject publishes")
                } else if exceeds(limits, size_with(&current, decisions.incoming(&entries))) {
                    format!("could push those of queue '{name}' out")
                } else {
                    format!("could push those of queue '{name}' out, because a message can reach it by several routes")
                };
                // A handover prefers confirmed messages to publishes that can be repeated.
                if rejects && decisions.plan.if_exists == IfExists::Merge {
                    decisions.report.notes.push(format!("warning: the restored messages {harm}"));
                    continue;
                }
                let reason = format!("{harm}; raise its length limit or drain it first");
                entries.into_iter().try_for_each(|entry| decisions.reject(entry, may_omit, &reason))?;
            }
        }
        Ok(())
    }
}
