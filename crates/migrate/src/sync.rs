//! Keeps the target's definitions in step with the source's for the duration of a run.

use std::collections::{BTreeMap, BTreeSet};

use shovel::Inspector;

use crate::api::ApiError;
use crate::baseline::Baseline;
use crate::changes::{Changes, Comparison, Problems};
use crate::definitions::{Definitions, Key, Section};
use crate::hash_order::{self, Order};
use crate::side::{CONNECTION_NAME, Side, Sockets};
use crate::survey::Survey;
use crate::{MigrateArgs, apply, listing, safety};

/// The state of the synchronization.
#[derive(Debug)]
pub(crate) struct Synchronizer<'a> {
    args: &'a MigrateArgs,
    network: Sockets,
    baseline: Baseline,
    is_first: bool,
    /// The objects that were still missing or different after the last pass. They are not tried again until something changes.
    remaining: Definitions,
    /// The reasons that the target gave for rejecting objects.
    rejected: Problems,
    /// Objects that could not be deleted.
    undeleted: Problems,
    /// Consistent-hash exchanges that map keys differently.
    misordered: Problems,
    /// Consistent-hash exchanges whose order could not be measured.
    pub(crate) unmeasured: Problems,
    /// The auto-delete queues that this run has created.
    auto_delete_copies: BTreeSet<Key>,
}

impl<'a> Synchronizer<'a> {
    /// Loads the baseline. This changes nothing on the brokers.
    pub(crate) async fn new(
        args: &'a MigrateArgs,
        network: Sockets,
        sides: &[Side; 2],
        survey: &Survey,
    ) -> anyhow::Result<Self> {
        let [rabbit, warren] = if args.back { [&sides[1], &sides[0]] } else { [&sides[0], &sides[1]] };
        let mut baseline = Baseline::load(&warren.api, &rabbit.facts.cluster_id).await?;
        if !args.back {
            baseline.adopt_legacy_run(&survey.source.all(), &survey.target.all());
        }
        Ok(Self {
            args,
            network,
            baseline,
            is_first: true,
            remaining: Definitions::default(),
            rejected: Problems::new(),
            undeleted: Problems::new(),
            misordered: Problems::new(),
            unmeasured: Problems::new(),
            auto_delete_copies: BTreeSet::new(),
        })
    }

    /// What the next pass would change.
    pub(crate) fn changes(&self, survey: &Survey, target: &Side) -> Changes {
        let comparison = Comparison {
            source: &survey.source.definitions,
            target: &survey.target.definitions,
            baseline: &self.baseline,
            is_rollback: self.args.back,
            is_first: self.is_first,
            has_messages: &|queue| survey.source.messages(queue) > 0,
            supports_type: &|kind| target.facts.supports_exchange_type(kind),
        };
        let mut changes = comparison.changes();
        // These still exist on the source, although the survey does not list them among its definitions.
        changes.delete.take(|key| survey.client_queues.contains(key) || survey.client_bindings.contains(key));
        safety::withhold_destructive_policies(&survey.target, &mut changes);
        changes
    }

    /// Applies the differences. Returns the state afterwards, and whether the target was changed.
    pub(crate) async fn pass(&mut self, sides: &mut [Side; 2]) -> anyhow::Result<(Survey, bool)> {
        let mut survey = self.survey(sides).await?;
        let mut changes = self.changes(&survey, &sides[1]);
        let has_work = self.is_first || !changes.put.0.keys().eq(self.remaining.0.keys());
        if has_work {
            let mut orders = BTreeMap::new();
            self.delete(sides, &survey, &changes).await?;
            let is_reordered = self.align_hash_exchanges(sides, &survey, &changes, &mut orders).await?;
            if is_reordered || !changes.delete.0.is_empty() {
                survey = self.survey(sides).await?;
                changes = self.changes(&survey, &sides[1]);
            }
            // Later passes do not delete, so withheld deletions are recorded now.
            self.undeleted.extend(changes.conflicts.extract_if(.., |key, _| !survey.source.definitions.contains(key)));
            let mut deferred = changes.delete.take(|key| awaits_permissions(key, &changes.put));
            self.put(sides, &survey, changes.put, &orders).await?;
            deferred
                .take(|key| key.restricts().is_some_and(|[permissions, _]| self.rejected.contains_key(&permissions)));
            self.delete(sides, &survey, &Changes { delete: deferred, ..Changes::default() }).await?;
            self.is_first = false;
            survey = self.survey(sides).await?;
            changes = self.changes(&survey, &sides[1]);
        }
        self.remaining = changes.put;
        self.baseline.update([&survey.source.all(), &survey.target.all()]);
        self.store_baseline(sides).await?;
        Ok((survey, has_work))
    }

    async fn store_baseline(&mut self, sides: &[Side; 2]) -> Result<(), ApiError> {
        self.baseline.store(&sides[usize::from(!self.args.back)].api).await
    }

    async fn survey(&self, sides: &mut [Side; 2]) -> anyhow::Result<Survey> {
        for side in sides.iter_mut() {
            side.grant_access(&self.args.vhosts).await?;
        }
        Survey::take(&self.network, sides, &self.args.vhosts).await
    }

    async fn put(
        &mut self,
        sides: &[Side; 2],
        survey: &Survey,
        mut put: Definitions,
        orders: &BTreeMap<Key, Order>,
    ) -> anyhow::Result<()> {
        for (key, item) in &mut put.0 {
            if let Some(order) = key.ends().and_then(|[exchange, _]| orders.get(&exchange)) {
                item.position = order.iter().position(|name| name == item.text("destination")).unwrap_or(usize::MAX);
            }
            if key.section == Section::Queues && item.flag("auto_delete") {
                self.auto_delete_copies.insert(key.clone());
            }
            // If the import fails, the object must not look as if it had been deleted on purpose.
            if !survey.target.definitions.contains(key) {
                self.baseline.forget(key);
            }
        }
        self.store_baseline(sides).await?;
        let rejected = apply::put(&sides[1], &put, &survey.source.definitions).await?;
        for (key, reason) in rejected.iter().filter(|(key, _)| !self.rejected.contains_key(key)) {
            eprintln!("Cannot migrate {key}: {reason}");
        }
        self.rejected.extend(rejected);
        Ok(())
    }

    /// Deletes objects from the target. A queue that has messages or consumers stays, with its bindings and its virtual host.
    async fn delete(&mut self, sides: &[Side; 2], survey: &Survey, changes: &Changes) -> anyhow::Result<()> {
        let target = &sides[1];
        let mut kept = self.queues_in_use(target, survey, &changes.delete).await?;
        if !target.facts.is_warren {
            kept.extend(restricted_exchanges(survey, &changes.delete));
        }
        let needs = |kept: &Problems, key: &Key| match key.section {
            Section::Bindings => key.ends().is_some_and(|[_, queue]| kept.contains_key(&queue)),
            Section::Vhosts => {
                let mut queues = survey.target.queues.keys().filter(|queue| queue.vhost() == key.vhost());
                queues.any(|queue| kept.contains_key(queue) || !changes.delete.contains(queue))
            }
            _ => false,
        };
        for (key, item) in changes.delete.0.iter().rev() {
            if key.section == Section::Users && key.user() == Some(target.login()) {
                kept.insert(key.clone(), "the command was started with this account".to_owned());
            } else if needs(&kept, key) {
                kept.insert(key.clone(), "a queue that remains on the target depends on it".to_owned());
            } else if key.restricts().is_some_and(|[permissions, _]| kept.contains_key(&permissions)) {
                kept.insert(key.clone(), "the user still has permissions there".to_owned());
            } else if !kept.contains_key(key) && !awaits_permissions(key, &changes.put) {
                match apply::delete(&target.api, key, item).await {
                    Ok(()) => self.baseline.forget(key),
                    Err(error) if error.is_unavailable() => return Err(error.into()),
                    Err(error) => drop(kept.insert(key.clone(), error.to_string())),
                }
            }
        }
        // A binding that still exists on the source was only going to be created again.
        kept.retain(|key, _| key.section != Section::Bindings || !survey.source.definitions.contains(key));
        self.undeleted.extend(
            kept.into_iter().map(|(key, why)| (key, format!("it cannot be deleted from {}: {why}", target.name))),
        );
        Ok(())
    }

    /// The queues among `objects` that have messages or consumers on the target, or whose state is unknown.
    async fn queues_in_use(&self, target: &Side, survey: &Survey, objects: &Definitions) -> anyhow::Result<Problems> {
        let queues: Vec<&Key> = objects.section(Section::Queues).map(|(key, _)| key).collect();
        let mut used = Problems::new();
        for group in queues.chunk_by(|a, b| a.vhost() == b.vhost()) {
            let mut inspector =
                Inspector::connect(&self.network, &target.quiet_uris(&group[0].parts[0]), CONNECTION_NAME).await?;
            let counts = inspector.counts(&group.iter().map(|key| key.parts[1].as_str()).collect::<Vec<_>>()).await?;
            inspector.close().await;
            for (&key, counts) in group.iter().zip(counts) {
                if counts != Some(shovel::Counts::default()) || survey.target.messages(key) > 0 {
                    used.insert(key.clone(), "it has messages or consumers".to_owned());
                }
            }
        }
        Ok(used)
    }

    /// Measures the binding order of consistent-hash exchanges on the source, and deletes the target's bindings if they cannot end up
    /// in that order. Returns whether it deleted any.
    async fn align_hash_exchanges(
        &mut self,
        sides: &[Side; 2],
        survey: &Survey,
        changes: &Changes,
        orders: &mut BTreeMap<Key, Order>,
    ) -> anyhow::Result<bool> {
        let [from, to] = sides;
        let mut is_reordered = false;
        for exchange in hash_order::exchanges(&survey.source.definitions) {
            let added = hash_order::bindings(exchange, &changes.put);
            if !self.is_first && added.is_empty() {
                continue;
            }
            let measured = async {
                let wanted =
                    hash_order::order(&self.network, from, &survey.source, &survey.client_bindings, exchange).await?;
                let mut target = survey.target.clone();
                target.definitions.take(|key| key.section == Section::Bindings && changes.delete.contains(key));
                let existing = hash_order::bindings(exchange, &target.definitions);
                // A probe needs the ring as it is, and the deleted bindings have already left it.
                let mut expected = match existing.len() {
                    0 | 1 => existing.iter().map(|(_, item)| item.text("destination").to_owned()).collect(),
                    _ => hash_order::order(&self.network, to, &target, &Definitions::default(), exchange).await?,
                };
                let appended: Order = wanted.iter().filter(|name| !expected.contains(name)).cloned().collect();
                expected.extend(
                    appended.into_iter().filter(|name| added.iter().any(|(_, item)| item.text("destination") == name)),
                );
                anyhow::Ok((hash_order::agree(&wanted, &expected), wanted))
            };
            let (agrees, wanted) = match measured.await {
                Ok(measured) => measured,
                Err(error) => {
                    self.unmeasured.insert(exchange.clone(), format!("{error:#}"));
                    continue;
                }
            };
            orders.insert(exchange.clone(), wanted);
            if agrees {
                continue;
            }
            // Messages that are published while the bindings are missing would be unroutable.
            if !to.clients(&exchange.parts[..1], &Definitions::default()).await?.is_empty() {
                let reason = "its bindings are in another order on the target, so keys map to other queues. Run the command while no client is connected there";
                self.misordered.insert(exchange.clone(), reason.to_owned());
                continue;
            }
            let bindings = hash_order::bindings(exchange, &survey.target.definitions);
            let bindings: Vec<_> =
                bindings.into_iter().filter(|(key, _)| survey.source.definitions.contains(key)).collect();
            // If the command is killed now, the next run must create the bindings again.
            bindings.iter().for_each(|(key, _)| self.baseline.forget(key));
            self.store_baseline(sides).await?;
            for (key, item) in bindings {
                apply::delete(&to.api, key, item).await?;
                is_reordered = true;
            }
        }
        Ok(is_reordered)
    }

    /// Deletes the copies of auto-delete queues whose originals have since been deleted. They would never have a consumer.
    pub(crate) async fn delete_orphans(&mut self, sides: &[Side; 2], survey: &Survey) -> anyhow::Result<()> {
        let mut orphans = survey.target.definitions.clone();
        orphans.take(|key| !self.auto_delete_copies.contains(key) || survey.source.queues.contains_key(key));
        let used = self.queues_in_use(&sides[1], survey, &orphans).await?;
        let consumers = if used.is_empty() {
            BTreeMap::new()
        } else {
            listing::statistics(&sides[1].api, &self.args.vhosts).await?
        };
        for (key, item) in orphans.iter() {
            if !used.contains_key(key) {
                apply::delete(&sides[1].api, key, item).await?;
            } else if consumers.get(key).is_some_and(|listed| listed.consumers == Some(0) && listed.messages > Some(0))
            {
                let reason = "the original was auto-deleted, and the copy has messages but no consumer. Consume or delete the copy";
                self.undeleted.insert(key.clone(), reason.to_owned());
            }
        }
        Ok(())
    }

    /// Everything that differs on the target although it should not.
    pub(crate) fn problems(&self, survey: &Survey, changes: &Changes) -> Problems {
        let mut all = changes.conflicts.clone();
        for (key, _) in changes.put.iter() {
            let state = if survey.target.definitions.contains(key) {
                "it is different on the target"
            } else {
                "it is missing on the target"
            };
            all.insert(key.clone(), self.rejected.get(key).map_or(state, String::as_str).to_owned());
        }
        all.extend(self.undeleted.clone());
        all.extend(self.misordered.clone());
        all
    }
}

/// Whether the object is a topic permission that must restrict its user until the user's permissions are updated.
fn awaits_permissions(key: &Key, put: &Definitions) -> bool {
    key.restricts().is_some_and(|[permissions, _]| put.contains(&permissions))
}

/// The exchanges among `deleted` that have topic permissions on the target which the source cannot restore.
fn restricted_exchanges(survey: &Survey, deleted: &Definitions) -> Problems {
    const REASON: &str =
        "its topic permissions would be deleted too. Clear them on both brokers if they are no longer needed";
    let (source, mut found) = (&survey.source.definitions, Problems::new());
    for (key, item) in survey.target.definitions.section(Section::TopicPermissions) {
        let Some([_, exchange]) = key.restricts() else { continue };
        let is_restored =
            source.contains(&exchange) && source.get(key).is_some_and(|it| it.fingerprint == item.fingerprint);
        if deleted.contains(&exchange) && !deleted.contains(key) && !is_restored {
            found.insert(exchange, REASON.to_owned());
        }
    }
    found
}
