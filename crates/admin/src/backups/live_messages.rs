//! Keeps a restore from removing the messages of queues that it does not replace, whether by a policy or at a length limit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context as _, bail};
use backup::definitions::items;
use backup::protocol::{IfExists, Report, RestorePlan};
use backup::{QueueEntry, QueueKind};
use queue::{Overflow, QueueLimits};
use serde_json::Value;
use topology::{QueueRecord, QueueSettings, Topology};

use super::forecast::{Forecast, Hop, POLICY_SECTIONS, RestoredPolicy, Routes, removes_more};
use super::plan::total;
use crate::Admin;

/// The part of a restore that concerns one virtual host.
#[derive(Default)]
struct Scope<'a> {
    /// The imported definitions, each with its section.
    added: Vec<(&'a str, &'a Value)>,
    /// The accepted entries that have messages, by the queue or delayed exchange that receives them.
    sources: BTreeMap<Hop, Vec<&'a QueueEntry>>,
    /// The existing queues that are not replaced.
    kept: BTreeMap<Box<str>, Arc<QueueRecord>>,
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

    fn report_omission(&mut self, text: String) {
        match self.plan.if_exists {
            IfExists::Skip => self.report.notes.push(format!("skipping {text}")),
            _ => self.report.problems.push(text),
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

fn drops_head(limits: &QueueLimits, (messages, bytes): (u64, u64)) -> bool {
    limits.overflow == Overflow::DropHead
        && (limits.max_length.is_some_and(|max| messages > max)
            || limits.max_length_bytes.is_some_and(|max| bytes > max))
}

fn scopes<'a>(document: &'a Value, entries: impl Iterator<Item = &'a QueueEntry>) -> BTreeMap<&'a str, Scope<'a>> {
    let mut scopes = BTreeMap::<_, Scope<'_>>::new();
    for section in POLICY_SECTIONS.into_iter().chain(["queues", "exchanges", "bindings"]) {
        for item in items(document, section) {
            scopes.entry(item["vhost"].as_str().unwrap_or_default()).or_default().added.push((section, item));
        }
    }
    for entry in entries {
        let hop = match entry.kind {
            QueueKind::Queue => Hop::Queue(entry.name.clone()),
            QueueKind::Delayed(_) => Hop::Exchange(entry.name.clone()),
            QueueKind::Stream => continue,
        };
        scopes.entry(&entry.vhost).or_default().sources.entry(hop).or_default().push(entry);
    }
    scopes
}

impl Admin {
    /// Removes the harmful policies from `document`, which is reconciled, and the harmful entries from the report's accepted ones.
    /// `replaced` has the virtual host and the name of each replaced queue.
    pub(super) async fn protect_live_messages(
        &mut self,
        plan: &RestorePlan,
        document: &mut Value,
        replaced: &BTreeSet<(&str, &str)>,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        let accepted: BTreeSet<u64> = report.accepted.iter().copied().collect();
        let entries = plan.manifest.queues.iter().filter(|it| accepted.contains(&it.id) && !it.live.is_empty());
        let scopes = scopes(document, entries);
        let (mut decisions, mut withheld) = (Decisions { plan, report, accepted }, Vec::new());
        for (name, mut scope) in scopes {
            let forecast = match self.node.vhost(name) {
                Some(vhost) => {
                    let current = vhost.read();
                    let kept = current.queues().filter(|queue| !replaced.contains(&(name, &*queue.name)));
                    scope.kept = kept.map(|queue| (Box::from(&*queue.name), Arc::clone(queue))).collect();
                    Forecast::new(&current, &scope.added)
                }
                None => Forecast::new(&Topology::new(name), &scope.added),
            };
            let mut policies: Vec<_> =
                scope.added.iter().filter_map(|(section, item)| RestoredPolicy::parse(section, item)).collect();
            let (intended, mut settings) = (forecast.settings(&policies), forecast.settings(&policies));
            // Without one policy, another can apply to further queues.
            while let Some(queue) = self.endangered_by(&policies, &settings, &scope).await? {
                for RestoredPolicy { author, policy } in policies.extract_if(.., |policy| policy.affects(&queue)) {
                    let [policy_name, vhost, queue] = [policy.name(), name, &queue.name].map(str::escape_debug);
                    decisions.report_omission(format!(
                        "policy '{policy_name}' in vhost '{vhost}', which could remove the messages of queue '{queue}'"
                    ));
                    withheld.push((name.to_owned(), author, policy.name().to_owned()));
                }
                settings = forecast.settings(&policies);
            }
            for (queue, _) in settings.iter().filter(|(queue, actual)| removes_more(&intended[*queue], actual)) {
                for entry in scope.sources.get(&Hop::Queue((*queue).into())).into_iter().flatten() {
                    let reason = "need a policy that could remove the messages of another queue; set that policy first";
                    decisions.reject(entry, false, reason)?;
                }
            }
            self.check_length_limits(&scope, &settings, &forecast.routes(&settings), &mut decisions).await?;
        }
        for section in POLICY_SECTIONS {
            let Some(Value::Array(items)) = document.get_mut(section) else { continue };
            items.retain(|item| {
                let author = || RestoredPolicy::parse(section, item).map(|policy| policy.author);
                !withheld.iter().any(|it| item["vhost"] == it.0 && item["name"] == it.2 && author() == Some(it.1))
            });
        }
        decisions.report.accepted.retain(|id| decisions.accepted.contains(id));
        Ok(())
    }

    /// A queue whose messages one of these policies could remove.
    async fn endangered_by(
        &mut self,
        policies: &[RestoredPolicy],
        settings: &BTreeMap<&str, QueueSettings>,
        scope: &Scope<'_>,
    ) -> anyhow::Result<Option<Arc<QueueRecord>>> {
        let is_stricter = |queue: &&Arc<QueueRecord>| {
            removes_more(&queue.settings, &settings[&*queue.name])
                && policies.iter().any(|policy| policy.affects(queue))
        };
        let queues: Vec<_> = scope.kept.values().filter(is_stricter).cloned().collect();
        let counts = self.counts(&queues).await?;
        Ok(queues.into_iter().zip(counts).find(|(_, counts)| total(&counts.unwrap_or_default()) > 0).map(|it| it.0))
    }

    /// Rejects the entries that could push live messages out of a queue. It assumes that each message takes every possible route.
    async fn check_length_limits(
        &mut self,
        scope: &Scope<'_>,
        settings: &BTreeMap<&str, QueueSettings>,
        routes: &Routes,
        decisions: &mut Decisions<'_>,
    ) -> anyhow::Result<()> {
        let limited: Vec<_> = settings.iter().filter(|(_, it)| drops_head(&it.limits, (u64::MAX, u64::MAX))).collect();
        let kept = |name: &str| scope.kept.get(name).filter(|queue| !queue.id.is_stream());
        let records: Vec<_> = limited.iter().filter_map(|(name, _)| kept(name)).cloned().collect();
        let figures = self.figures_of(&records).await;
        let may_omit = matches!(decisions.plan.if_exists, IfExists::Skip | IfExists::Merge);
        for (&name, QueueSettings { limits, .. }) in limited {
            let target = Hop::Queue(name.into());
            let own = scope.sources.get(&target).map_or(&[][..], Vec::as_slice);
            let current = kept(name).map_or(Some(Default::default()), |queue| figures.get(&queue.id).copied());
            // The messages of an interrupted restore are not live.
            let restored: u64 =
                own.iter().map(|it| it.live.count() - decisions.plan.remaining(it, decisions.report).0).sum();
            let is_only_restored =
                |counts| total(&counts) == 0 || (total(&counts) == restored && counts.consumers == 0);
            if current.is_some_and(|current| is_only_restored(current.counts)) {
                let excess = own.iter().filter(|it| drops_head(limits, (it.live.count(), decisions.plan.bytes_of(it))));
                let warn = |entry| format!("warning: {entry} can drop restored messages at its length limit");
                decisions.report.notes.extend(excess.map(warn));
                continue;
            }
            let upstream = routes.upstream_of(&target).into_iter().filter_map(|hop| scope.sources.get(hop));
            let mut entries: Vec<&QueueEntry> = upstream.flatten().copied().collect();
            entries.retain(|entry| decisions.incoming(&[entry]).0 > 0);
            if entries.is_empty() {
                continue;
            }
            let name = name.escape_debug();
            let current = current.with_context(|| format!("queue '{name}' does not respond"))?;
            let (messages, bytes) = decisions.incoming(&entries);
            let bytes = bytes.saturating_add(current.ready_bytes + current.unacked_bytes);
            if drops_head(limits, (messages.saturating_add(total(&current.counts)), bytes)) {
                let reason =
                    format!("could push those of queue '{name}' out; raise its length limit or drain it first");
                entries.into_iter().try_for_each(|entry| decisions.reject(entry, may_omit, &reason))?;
            }
        }
        Ok(())
    }
}
